//! What a node and a proxy exchange besides commands and their replies.
//!
//! A proxy uses the framed protocol, and starts each connection with `PROXY ATTACH`. On such a
//! connection, the payload of a reply or a push may start with a [`Note`], which the proxy removes
//! before it forwards the rest. A note starts with `@`, which no RESP value does.

use raftkv_base::types::Revision;

use super::admin::{decode_args, encode_args};
use super::args::Args;

/// Precedes an error that a pooled session has counted and cached, such as `WRONGTYPE`. An error
/// without it means that this copy of the command was not executed. A script cannot imitate a
/// refusal, because its errors get the prefix too.
pub const EXECUTED: &str = "EXECUTED ";

/// The reply to a blocking command that has taken nothing, and ends because its proxy has closed
/// the sending side.
pub const CANCELLED: &str = "UNBLOCKED the client has closed its connection";

/// A point in the sequence of changes and messages. It means the same on every node.
///
/// A change of a key is at its own revision, with the message number 0. A message shares the
/// revision of the previous change, and has a number that grows with the index of its log entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Cursor {
    /// Changes up to this revision precede the cursor.
    pub revision: Revision,
    /// Messages of that revision up to this number precede it too.
    pub message: u64,
}

impl Cursor {
    /// Its form in a note or an argument.
    pub fn encode(self) -> [u8; 16] {
        (u128::from(self.revision.0) << 64 | u128::from(self.message)).to_be_bytes()
    }

    /// The inverse of [`Cursor::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Cursor> {
        let number = u128::from_be_bytes(bytes.try_into().ok()?);
        Some(Cursor { revision: Revision((number >> 64) as u64), message: number as u64 })
    }
}

/// The position in the reply to `PROXY STATUS` of the lineage that `RAFT UNFENCE` has overruled.
pub const UNFENCED_FROM: usize = 6;
/// The same for the [`Introduction`](crate::introduction::Introduction), which only a cluster with
/// restored data sends.
pub const INTRODUCTION: usize = 11;

/// The index and the time of a committed entry.
///
/// Times never decrease along a log. A cluster whose disks were reverted to copies appends entries
/// at indexes that it has used before, with other times. The first entry of its new term therefore
/// contradicts the last entry of the lost history, however far the log has grown since.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Landmark {
    /// Zero if the entry is not known.
    pub index: u64,
    /// The cluster time in milliseconds.
    pub time: u64,
}

impl Landmark {
    /// Whether the two entries cannot be in one log.
    pub fn contradicts(self, other: Landmark) -> bool {
        let [first, second] = [self.min(other), self.max(other)];
        first.index > 0
            && (first.time > second.time || first.index == second.index && self != other)
    }
}

/// The name that a proxy gives a link in `PROXY ATTACH`, and asks about in `PROXY CHECK`. Half of
/// it is the proxy's secret, so other clients cannot ask about the link. The last two bytes count
/// the links of one client, and wrap around.
pub type LinkName = [u8; 16];

/// The names of all links of the same client.
pub fn related_links(name: LinkName) -> std::ops::RangeInclusive<LinkName> {
    let name = u128::from_be_bytes(name);
    (name & !0xffff).to_be_bytes()..=(name | 0xffff).to_be_bytes()
}

/// The position of a link among those of its client, from 1.
pub fn link_number(name: LinkName) -> u16 {
    u128::from_be_bytes(name) as u16
}

/// The most links in one `PROXY CHECK`. A busy node still reads a command of that size.
pub const CHECKED_LINKS: usize = 480;

/// A node's view of one link. The proxy compares it with its own, to find lost data.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LinkState {
    /// Whether the node has a connection with this name.
    pub is_known: bool,
    /// Whether the node has an unanswered command from it.
    pub has_command: bool,
    /// The replies and pushes that the node has sent on it. The count wraps around.
    pub messages: u32,
    /// This number changes while parts of a long command arrive.
    pub parts: u32,
}

impl LinkState {
    /// The size of its encoding.
    pub const BYTES: usize = 9;

    /// The two flags in one byte, and the two counts (little-endian).
    pub fn encode(self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_known) | u8::from(self.has_command) << 1);
        out.extend([self.messages, self.parts].map(u32::to_le_bytes).as_flattened());
    }

    /// The inverse of [`LinkState::encode`].
    pub fn decode(&[flags, a, b, c, d, parts @ ..]: &[u8; LinkState::BYTES]) -> LinkState {
        LinkState {
            is_known: flags & 1 != 0,
            has_command: flags & 2 != 0,
            messages: u32::from_le_bytes([a, b, c, d]),
            parts: u32::from_le_bytes(parts),
        }
    }
}

/// What a node tells a proxy about one client connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Note<'a> {
    /// With the messages in this payload, the client has all of its messages up to the cursor.
    /// Shard channels have a cursor of their own.
    Delivered {
        /// Whether this concerns the shard channels.
        is_sharded: bool,
        /// Where to resume.
        cursor: Cursor,
    },
    /// The subscriptions that this reply confirms start at this cursor.
    Subscribed(Cursor),
    /// Each of the client's watches has all changes up to this revision.
    Watched(Revision),
    /// The blocked command waits with these arguments, in which `$` has become an ID.
    Rewritten(Args<'a>),
    /// `CLIENT KILL` or a limit closes this connection, so the proxy must not replace it.
    Killed,
    /// Where the `WATCH` that this reply confirms has started: the store's revision, and that of
    /// each key (u64, little-endian). `PROXY REWATCH` takes the same bytes. Only a link with a name
    /// gets this note.
    Watching(&'a [u8]),
    /// This error is the result of a read-only script, even if it looks like a node's refusal.
    ScriptError,
}

const MARKER: u8 = b'@';

impl<'a> Note<'a> {
    /// The marker, the kind (u8), the length of the body (u32, little-endian) and the body.
    pub fn encode(self) -> Vec<u8> {
        let (kind, body): (u8, &[u8]) = match self {
            Note::Delivered { is_sharded, cursor } => (u8::from(is_sharded), &cursor.encode()),
            Note::Subscribed(cursor) => (2, &cursor.encode()),
            Note::Watched(revision) => (3, &revision.0.to_le_bytes()),
            Note::Rewritten(args) => (4, &encode_args(args)),
            Note::Killed => (5, &[]),
            Note::Watching(revisions) => (6, revisions),
            Note::ScriptError => (7, &[]),
        };
        [&[MARKER, kind][..], &(body.len() as u32).to_le_bytes(), body].concat()
    }

    /// Splits a payload into its note, if it has one, and the rest. A note of an unknown kind is
    /// skipped. Returns `None` if the note is malformed.
    pub fn split(payload: &'a [u8]) -> Option<(Option<Note<'a>>, &'a [u8])> {
        let [MARKER, rest @ ..] = payload else { return Some((None, payload)) };
        let (&[kind, length @ ..], rest) = rest.split_first_chunk::<5>()?;
        let (body, rest) = rest.split_at_checked(u32::from_le_bytes(length) as usize)?;
        let note = match kind {
            0 | 1 => Note::Delivered { is_sharded: kind == 1, cursor: Cursor::decode(body)? },
            2 => Note::Subscribed(Cursor::decode(body)?),
            3 => Note::Watched(Revision(u64::from_le_bytes(body.try_into().ok()?))),
            4 => Note::Rewritten(decode_args(body)?),
            5 => Note::Killed,
            6 => Note::Watching(body),
            7 => Note::ScriptError,
            _ => return Some((None, rest)),
        };
        Some((Some(note), rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_round_trip_and_truncated_ones_are_rejected() {
        let cursor = Cursor { revision: Revision(7), message: u64::MAX };
        for note in [
            Note::Delivered { is_sharded: false, cursor },
            Note::Delivered { is_sharded: true, cursor },
            Note::Subscribed(cursor),
            Note::Watched(Revision(9)),
            Note::Rewritten(Args::new(1, b"\x01\0\0\0a")),
            Note::Killed,
            Note::Watching(&[7; 16]),
            Note::ScriptError,
        ] {
            let encoded = note.encode();
            let payload = [&encoded[..], b"+OK\r\n"].concat();
            assert_eq!(Note::split(&payload), Some((Some(note), &b"+OK\r\n"[..])));
            assert!((1..encoded.len()).all(|length| Note::split(&encoded[..length]).is_none()));
        }
        assert_eq!(Note::split(b":1\r\n"), Some((None, &b":1\r\n"[..])));
    }
}

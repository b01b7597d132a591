//! A gateway's batch of write commands: the payload of a batch entry.
//!
//! The gateway encodes a batch once, and it is forwarded, replicated, logged and applied in that
//! form. Its ID consists of the gateway, the gateway's boot and a sequence number, so it is applied
//! once however often it is sent. All integers are little-endian:
//!
//! ```text
//! server u64 | incarnation u64 | admitted u64 | epoch u64 | seq u64 | status u8 | count u32
//! if the status has the flag 0x80: length u32 | the user of the commands that name none
//! then for each command: code u16 | arguments u32 | bytes u32 | the encoded arguments
//! ```

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{BatchSeq, Boot, Incarnation, LogIndex, ServerId};

use crate::args::Args;
use crate::empty_payload::EmptyPayload;
use crate::entry::{Entry, EntryKind};
use crate::message::{BatchId, GatewayId};

const STATUS_AT: usize = 40;
const COUNT_AT: usize = 41;
const HEADER_BYTES: usize = 45;
const COMMAND_HEADER_BYTES: usize = 10;
/// A flag in the status, from command set 10.
const STATES_USER: u8 = 0x80;

/// The code of commands that never enter the log.
pub const NEVER_LOGGED: u16 = 0;

/// The code of the command that changes users. Recovery looks for it, so it is never wrapped.
pub const ACL_CODE: u16 = 104;

/// Whether a batch still has its commands, and why not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum BatchStatus {
    /// The batch has its commands.
    Whole = 0,
    /// The gateway abandoned the batch and emptied it, keeping its sequence number.
    GivenUp = 1,
    /// The batch was emptied on append, because no majority has free disk space.
    RefusedDisk = 2,
    /// The batch was emptied on append, because the leader reached its memory limit.
    RefusedMemory = 3,
}

/// A batch, borrowed from its payload.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// Its ID.
    pub id: BatchId,
    /// Whether it still has its commands.
    pub standing: BatchStatus,
    /// The user of the commands that name none, in the form of a wrapper. Empty for an anonymous one.
    pub user: &'a [u8],
    count: u32,
    commands: &'a [u8],
}

/// One command of a batch: its code in the command table, and its arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchCommand<'a> {
    /// The command's code.
    pub code: u16,
    /// Its arguments, its name first.
    pub args: Args<'a>,
}

impl<'a> Batch<'a> {
    /// Decodes and validates a payload. Returns `None` if it is malformed.
    pub fn decode(payload: &'a [u8]) -> Option<Batch<'a>> {
        Batch::decode_again(payload).filter(Batch::is_well_formed)
    }

    /// In constant time, for a payload that [`Batch::decode`] has accepted.
    #[inline]
    pub fn decode_again(payload: &'a [u8]) -> Option<Batch<'a>> {
        let header = payload.get(..HEADER_BYTES)?;
        let number = |at: usize| LittleEndian::read_u64(&header[at..at + 8]);
        let gateway = GatewayId {
            server: ServerId(number(0)),
            incarnation: Incarnation(number(8)),
            admitted: LogIndex(number(16)),
        };
        let id = BatchId { gateway, epoch: Boot(number(24)), seq: BatchSeq(number(32)) };
        let status = match header[STATUS_AT] & !STATES_USER {
            0 => BatchStatus::Whole,
            1 => BatchStatus::GivenUp,
            2 => BatchStatus::RefusedDisk,
            3 => BatchStatus::RefusedMemory,
            _ => return None,
        };
        let count = LittleEndian::read_u32(&header[COUNT_AT..]);
        let (user, commands) = split_user(payload)?;
        Some(Batch { id, standing: status, user, count, commands })
    }

    /// How many commands it carries.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether it has no commands.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Its commands, in order. All of them were checked when it was decoded.
    pub fn commands(&self) -> impl Iterator<Item = BatchCommand<'a>> + use<'a> {
        let mut rest = self.commands;
        std::iter::from_fn(move || {
            let (code, arguments, encoded) = next_command(&mut rest)?;
            Some(BatchCommand { code, args: Args::new(arguments, encoded) })
        })
    }

    /// The payload of a batch with the same ID and no commands.
    pub fn emptied(&self, status: BatchStatus) -> Bytes {
        let builder = BatchBuilder { status: Some(status), ..BatchBuilder::default() };
        builder.finish(self.id)
    }

    fn is_well_formed(&self) -> bool {
        let mut rest = self.commands;
        let mut count = 0;
        while let Some((_, arguments, encoded)) = next_command(&mut rest) {
            if Args::checked(arguments, encoded).is_none() {
                return false;
            }
            count += 1;
        }
        rest.is_empty() && count == self.count
    }
}

/// The user that a payload states, and its encoded commands.
#[inline]
fn split_user(payload: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = payload.get(HEADER_BYTES..)?;
    if payload[STATUS_AT] & STATES_USER == 0 {
        return Some((&[], rest));
    }
    let (length, rest) = rest.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize).filter(|(user, _)| !user.is_empty())
}

/// The user that a batch's payload states, or an empty name.
#[inline]
pub fn user_of(payload: &[u8]) -> &[u8] {
    split_user(payload).unwrap_or_default().0
}

/// Takes the next command from `rest`: its code, declared argument count and encoded arguments.
/// Leaves `rest` unchanged if there is no complete command.
fn next_command<'a>(rest: &mut &'a [u8]) -> Option<(u16, u32, &'a [u8])> {
    let header = rest.get(..COMMAND_HEADER_BYTES)?;
    let code = LittleEndian::read_u16(header);
    let arguments = LittleEndian::read_u32(&header[2..]);
    let length = LittleEndian::read_u32(&header[6..]) as usize;
    let encoded = rest[COMMAND_HEADER_BYTES..].get(..length)?;
    *rest = &rest[COMMAND_HEADER_BYTES + length..];
    Some((code, arguments, encoded))
}

/// Builds a batch. The batch gets its ID last, when it is first sent or appended.
#[derive(Debug, Default)]
pub struct BatchBuilder {
    /// Empty until the header is needed, so that a batch of one command takes one allocation.
    bytes: Vec<u8>,
    count: u32,
    status: Option<BatchStatus>,
}

impl BatchBuilder {
    /// A batch whose commands run as `user` unless they name another; see [`Batch::user`].
    pub fn of_user(user: &[u8]) -> BatchBuilder {
        let mut builder = BatchBuilder::default();
        if !user.is_empty() {
            builder.reserve(size_of::<u32>() + user.len());
            builder.bytes[STATUS_AT] = STATES_USER;
            crate::args::push_arg(&mut builder.bytes, user);
        }
        builder
    }

    /// Makes space for more bytes after the header.
    #[inline]
    fn reserve(&mut self, bytes: usize) {
        if self.bytes.is_empty() {
            self.bytes = Vec::with_capacity(HEADER_BYTES + bytes);
            self.bytes.extend_from_slice(&[0; HEADER_BYTES]);
        }
        self.bytes.reserve(bytes);
    }

    /// The user that it states.
    #[inline]
    pub fn user(&self) -> &[u8] {
        user_of(&self.bytes)
    }

    /// Adds a command.
    pub fn push(&mut self, code: u16, args: &Args<'_>) {
        let encoded = args.encoded();
        let length = u32::try_from(encoded.len()).expect("limits::COMMAND_BYTES is below 4 GiB");
        self.reserve(COMMAND_HEADER_BYTES + encoded.len());
        self.bytes.extend_from_slice(&code.to_le_bytes());
        self.bytes.extend_from_slice(&(args.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(&length.to_le_bytes());
        self.bytes.extend_from_slice(encoded);
        self.count += 1;
    }

    /// Whether the payload stays within [`limits::BATCH_BYTES`] with this command too.
    pub fn fits(&self, args: &Args<'_>) -> bool {
        let command_bytes = COMMAND_HEADER_BYTES + args.encoded().len();
        self.bytes() + command_bytes <= limits::BATCH_BYTES
    }

    /// How many commands it has.
    #[expect(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> usize {
        self.count as usize
    }

    pub fn commands(&self) -> impl Iterator<Item = BatchCommand<'_>> {
        commands_of(&self.bytes)
    }

    /// The payload's length so far.
    pub fn bytes(&self) -> usize {
        self.bytes.len().max(HEADER_BYTES)
    }

    /// Returns the payload, with `id` in its header.
    pub fn finish(mut self, id: BatchId) -> Bytes {
        self.reserve(0);
        let BatchBuilder { mut bytes, count, status } = self;
        let gateway = id.gateway;
        let numbers =
            [gateway.server.0, gateway.incarnation.0, gateway.admitted.0, id.epoch.0, id.seq.0];
        for (position, number) in numbers.into_iter().enumerate() {
            LittleEndian::write_u64(&mut bytes[position * 8..], number);
        }
        bytes[STATUS_AT] |= status.unwrap_or(BatchStatus::Whole) as u8;
        LittleEndian::write_u32(&mut bytes[COUNT_AT..], count);
        // The payload stays in the log for a long time, so release the spare capacity.
        bytes.shrink_to_fit();
        Bytes::from(bytes)
    }
}

/// Whether an entry changes users.
pub fn changes_users(entry: &Entry) -> bool {
    let (_, mut rest) = split_user(&entry.payload).unwrap_or_default();
    entry.kind == EntryKind::Batch
        && std::iter::from_fn(|| next_command(&mut rest)).any(|(code, ..)| code == ACL_CODE)
        || matches!(EmptyPayload::of(entry), Some(EmptyPayload::PasswordRequired))
}

/// The commands of a payload that is known to be a valid batch.
pub fn commands_of(payload: &[u8]) -> impl Iterator<Item = BatchCommand<'_>> {
    let (_, mut rest) = split_user(payload).unwrap_or_default();
    std::iter::from_fn(move || next_command(&mut rest))
        .map(|(code, count, encoded)| BatchCommand { code, args: Args::new(count, encoded) })
}

/// A batch's ID as numbers. Its sequence number is first, which decides most comparisons.
pub type BatchKey = [u64; STATUS_AT / size_of::<u64>()];

pub fn key_of(payload: &[u8]) -> BatchKey {
    let numbers = payload[..STATUS_AT].as_chunks().0;
    std::array::from_fn(|at| u64::from_le_bytes(numbers[numbers.len() - 1 - at]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::push_arg;

    fn id(seq: u64) -> BatchId {
        let gateway =
            GatewayId { server: ServerId(2), incarnation: Incarnation(77), admitted: LogIndex(1) };
        BatchId { gateway, epoch: Boot(3), seq: BatchSeq(seq) }
    }

    fn sample() -> Bytes {
        let mut builder = BatchBuilder::of_user(b"app");
        for key in [&b"a"[..], b"bb"] {
            let mut encoded = Vec::new();
            push_arg(&mut encoded, b"incr");
            push_arg(&mut encoded, key);
            builder.push(7, &Args::new(2, &encoded));
        }
        builder.finish(id(9))
    }

    #[test]
    fn decode_returns_what_the_builder_wrote() {
        let payload = sample();
        let batch = Batch::decode(&payload).expect("built just now");
        assert_eq!((batch.id, batch.user), (id(9), &b"app"[..]));
        assert_eq!(batch.standing, BatchStatus::Whole);
        let keys: Vec<_> = batch.commands().map(|c| (c.code, c.args.get(1))).collect();
        assert_eq!(keys, [(7, Some(&b"a"[..])), (7, Some(&b"bb"[..]))]);
    }

    #[test]
    fn emptied_keeps_only_the_id() {
        let payload = sample();
        let batch = Batch::decode(&payload).expect("built just now");
        let emptied = batch.emptied(BatchStatus::GivenUp);
        let emptied = Batch::decode(&emptied).expect("built just now");
        assert_eq!((emptied.id, emptied.standing), (id(9), BatchStatus::GivenUp));
        assert!(emptied.is_empty() && emptied.commands().next().is_none());
    }

    #[test]
    fn fits_counts_every_byte_of_the_payload() {
        let mut builder = BatchBuilder::default();
        let largest = limits::BATCH_BYTES - HEADER_BYTES - COMMAND_HEADER_BYTES;
        let (mut exact, mut over) = (Vec::new(), Vec::new());
        push_arg(&mut exact, &vec![b'v'; largest - 4]);
        push_arg(&mut over, &vec![b'v'; largest - 3]);
        assert!(!builder.fits(&Args::new(1, &over)));
        assert!(builder.fits(&Args::new(1, &exact)));
        builder.push(1, &Args::new(1, &exact));
        assert_eq!(builder.finish(id(1)).len(), limits::BATCH_BYTES);
    }

    #[test]
    fn decode_rejects_every_truncation_and_a_wrong_count() {
        let payload = sample();
        for length in 0..payload.len() {
            assert!(Batch::decode(&payload[..length]).is_none(), "cut at {length}");
        }
        let mut miscounted = payload.to_vec();
        miscounted[COUNT_AT] = 3;
        assert!(Batch::decode(&miscounted).is_none());
    }
}

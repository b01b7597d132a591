//! Administrative requests such as `RAFT ADD`, and their answers.
//!
//! A request is forwarded to the leader as its arguments, so the leader parses it as if one of its
//! own clients had sent it.

use bytes::Bytes;
use raftkv_base::types::{Boot, Lineage, ServerId};

use crate::args::Args;

/// A member's addresses, which always change together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Addresses {
    /// The peer address, as `host:port`.
    pub peer: String,
    /// The client address.
    pub client: String,
    /// The HTTP address, or empty if there is none.
    pub http: String,
}

/// A request, and whether it is a dry run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Admin {
    /// The requested change.
    pub request: AdminRequest,
    /// If set, nothing changes and the answer describes what would.
    pub dry_run: bool,
}

/// A requested change of the membership, of the leader, or of a pause.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminRequest {
    /// `RAFT ADD`: a new member, or one that lost its disk.
    Add {
        /// Its id.
        id: ServerId,
        /// Its addresses, or `None` for an existing member, which keeps its own.
        addresses: Option<Addresses>,
        /// Whether it stays a learner.
        learner: bool,
    },
    /// `RAFT REMOVE`
    Remove {
        /// Its id.
        id: ServerId,
        /// Whether to proceed even if the change risks losing quorum.
        force: bool,
    },
    /// `RAFT PROMOTE`
    Promote {
        /// The learner's id.
        id: ServerId,
    },
    /// `RAFT REPLACE`: a new member in the place of another.
    Replace {
        /// The member to remove.
        old: ServerId,
        /// Its replacement.
        new: ServerId,
        /// The replacement's addresses.
        addresses: Addresses,
    },
    /// `RAFT MOVE`: changes a member's addresses.
    Move {
        /// The member's ID.
        id: ServerId,
        /// Its new addresses.
        addresses: Addresses,
        /// Whether its HTTP address stays, because the command has none.
        keeps_http: bool,
    },
    /// `RAFT TRANSFER`: transfers leadership.
    Transfer {
        /// The new leader, or `None` for the voter that can serve soonest.
        to: Option<ServerId>,
    },
    /// `CLIENT PAUSE ... WRITE`, or `CLIENT UNPAUSE`.
    Pause {
        /// Its length, or `None` to end it.
        ms: Option<u64>,
    },
    /// `RAFT FENCE` during a pause, in which the leader appends no batch.
    Fence {
        /// The cluster that has replaced this one.
        successor: Lineage,
    },
}

impl AdminRequest {
    /// The addresses that it gives to a member.
    pub fn addresses(&self) -> Option<&Addresses> {
        match self {
            Self::Add { addresses, .. } => addresses.as_ref(),
            Self::Replace { addresses, .. } | Self::Move { addresses, .. } => Some(addresses),
            Self::Remove { .. }
            | Self::Promote { .. }
            | Self::Transfer { .. }
            | Self::Pause { .. }
            | Self::Fence { .. } => None,
        }
    }
}

/// A request's ID. It includes the boot counter, so a late answer cannot match a later process's
/// request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AdminId {
    /// The requesting process's boot.
    pub boot: Boot,
    /// 1, 2, 3 ... in this boot.
    pub number: u64,
}

/// The result of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The change was made, or was already in effect.
    Done,
    /// A human-readable report of a dry run.
    Text(String),
    /// The request was refused with this error line.
    Refused(String),
}

impl Answer {
    /// Its code and its text.
    pub(crate) fn parts(&self) -> (u8, &str) {
        match self {
            Answer::Done => (0, ""),
            Answer::Text(text) => (1, text),
            Answer::Refused(text) => (2, text),
        }
    }

    /// The answer for a code and a text, or `None` if they are invalid.
    pub(crate) fn from_parts(code: u8, text: &str) -> Option<Answer> {
        match code {
            0 if text.is_empty() => Some(Answer::Done),
            1 => Some(Answer::Text(text.to_owned())),
            2 => Some(Answer::Refused(text.to_owned())),
            _ => None,
        }
    }
}

/// Encodes a command's arguments for transfer: their count (u32, little-endian), then their bytes.
pub fn encode_args(args: Args<'_>) -> Bytes {
    let count = u32::try_from(args.len()).expect("limits::ARGS bounds it");
    let mut bytes = count.to_le_bytes().to_vec();
    bytes.extend_from_slice(args.encoded());
    Bytes::from(bytes)
}

/// Decodes the output of [`encode_args`], or returns `None` if it is malformed.
pub fn decode_args(packed: &[u8]) -> Option<Args<'_>> {
    let (count, encoded_args) = packed.split_first_chunk::<4>()?;
    Args::checked(u32::from_le_bytes(*count), encoded_args)
}

//! Facts about time that a leader logs as the payload of an otherwise empty entry.
//!
//! They exist from command set 2. The payload is a tag byte and a little-endian 64-bit number.

use bytes::Bytes;

use super::entry::{Entry, EntryKind};
use crate::types::ClusterTime;

const LEADER_LAST_SEEN: u8 = 1;
const WALL_OFFSET: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClockNote {
    /// In a term's first entry: the previous leader was serving until this time.
    LeaderLastSeen(ClusterTime),
    /// The cluster clock is this many milliseconds ahead of a majority's wall clocks.
    WallOffset(i64),
}

impl ClockNote {
    pub fn encode(self) -> Bytes {
        let (tag, number) = match self {
            ClockNote::LeaderLastSeen(time) => (LEADER_LAST_SEEN, time.0.to_le_bytes()),
            ClockNote::WallOffset(ms) => (WALL_OFFSET, ms.to_le_bytes()),
        };
        std::iter::once(tag).chain(number).collect()
    }

    /// The note that `entry` carries, if any.
    pub fn of(entry: &Entry) -> Option<ClockNote> {
        let (tag, number) =
            entry.payload.split_first().filter(|_| entry.kind == EntryKind::Empty)?;
        let number = u64::from_le_bytes(number.try_into().ok()?);
        match *tag {
            LEADER_LAST_SEEN => Some(ClockNote::LeaderLastSeen(ClusterTime(number))),
            WALL_OFFSET => Some(ClockNote::WallOffset(number.cast_signed())),
            _ => None,
        }
    }
}

//! The log entry at which nodes hash their contents in order to compare them.
//!
//! It exists from command set 6. It is the payload of an otherwise empty entry, beside those of
//! [`super::clock_note`]: the tag 6, then 1 if an operator asked for the comparison, or else 0.

use bytes::Bytes;

use super::entry::{Entry, EntryKind};

const TAG: u8 = 6;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CompareNote {
    /// A node takes part in a requested comparison even if it has turned off the periodic ones.
    pub is_requested: bool,
}

impl CompareNote {
    pub fn encode(self) -> Bytes {
        Bytes::from(vec![TAG, u8::from(self.is_requested)])
    }

    /// The note that `entry` carries, if any.
    #[inline]
    pub fn of(entry: &Entry) -> Option<CompareNote> {
        match (entry.kind, &entry.payload[..]) {
            (EntryKind::Empty, [TAG, flag]) => Some(CompareNote { is_requested: *flag != 0 }),
            _ => None,
        }
    }
}

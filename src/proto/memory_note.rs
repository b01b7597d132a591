//! The memory limit, which a leader logs so that every replica refuses the same commands.
//!
//! It exists from command set 4. It is the payload of an otherwise empty entry, beside those of
//! [`super::clock_note`] and [`super::part`]: the tag 4, then the limit in bytes as a little-endian
//! `u64`, where 0 means none.

use bytes::Bytes;

use super::entry::{Entry, EntryKind};

const TAG: u8 = 4;

pub fn encode(limit: u64) -> Bytes {
    std::iter::once(TAG).chain(limit.to_le_bytes()).collect()
}

/// The limit that `entry` sets, if it sets one.
#[inline]
pub fn of(entry: &Entry) -> Option<u64> {
    let limit = entry.payload.strip_prefix(&[TAG]).filter(|_| entry.kind == EntryKind::Empty)?;
    Some(u64::from_le_bytes(limit.try_into().ok()?))
}

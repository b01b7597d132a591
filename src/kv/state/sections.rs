//! Snapshot sections for the session and lease tables.
//!
//! Each section starts with the table's counter and contains only whole rows.

use std::collections::VecDeque;
use std::sync::Arc;

use byteorder::{ByteOrder, LittleEndian};

use crate::limits;

/// A row of such a table.
pub(in crate::kv) trait Row {
    /// Appends the row, under its number, as numbers of eight bytes and the bytes that they count.
    fn encode(&self, id: u64, out: &mut Vec<u8>);
}

/// The rows of a table as they were when a snapshot began. They are shared, not copied.
#[derive(Clone, Debug)]
pub(in crate::kv) struct Captured<T> {
    folded: u64,
    is_begun: bool,
    left: VecDeque<(u64, Arc<T>)>,
}

impl<T> Captured<T> {
    pub(in crate::kv) fn new(
        folded: u64,
        rows: impl Iterator<Item = (u64, Arc<T>)>,
    ) -> Captured<T> {
        Captured { folded, is_begun: false, left: rows.collect() }
    }
}

impl<T: Row> Iterator for Captured<T> {
    type Item = Vec<u8>;

    /// The next section, of some [`limits::SNAPSHOT_BLOCK_BYTES`]. Where there is no row but was one, a
    /// section says so.
    fn next(&mut self) -> Option<Vec<u8>> {
        let is_told = std::mem::replace(&mut self.is_begun, true) || self.folded == 0;
        if self.left.is_empty() && is_told {
            return None;
        }
        let mut out = self.folded.to_le_bytes().to_vec();
        while out.len() < limits::SNAPSHOT_BLOCK_BYTES
            && let Some((id, row)) = self.left.pop_front()
        {
            row.encode(id, &mut out);
        }
        Some(out)
    }
}

/// The table's running number behind something that happened to it: nodes whose tables differ have
/// different ones.
pub(in crate::kv) fn fold(folded: u64, number: u64) -> u64 {
    // Never 0 again: the multiplier is odd, and so is what is multiplied.
    let mixed = folded.rotate_left(7) ^ number;
    (mixed | 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Takes a number off a section; `None` where there is none.
pub(in crate::kv) fn take_number(rest: &mut &[u8]) -> Option<u64> {
    rest.split_off(..8).map(LittleEndian::read_u64)
}

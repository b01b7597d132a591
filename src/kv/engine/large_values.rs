//! Tracks the size of the largest stored value, which decides how long one command can take.

use std::collections::BTreeMap;

use crate::limits::VALUE_BYTES;

/// The number of values of each size above [`VALUE_BYTES`].
#[derive(Clone, Default, Debug)]
pub(super) struct LargeValues(BTreeMap<usize, usize>);

impl LargeValues {
    /// Records that a value has changed its size. A missing value has the size 0.
    #[inline]
    pub fn resize(&mut self, before: usize, after: usize) {
        if after > VALUE_BYTES {
            *self.0.entry(after).or_default() += 1;
        }
        if before > VALUE_BYTES
            && let Some(count @ 2..) = self.0.remove(&before)
        {
            self.0.insert(before, count - 1);
        }
    }

    pub fn largest_bytes(&self) -> usize {
        self.0.last_key_value().map_or(0, |(bytes, _)| *bytes)
    }
}

//! Replaces a range of a node or a root with other bytes, which are copied only once.

use std::ops::Range;

use raftkv_proto::varint;

use super::node::Pair;

/// The capacity that a copy has beyond its length. It lets a root grow by a few entries, and a node
/// become a padded page, without another copy.
const SPARE_BYTES: usize = 320;

/// Space for the two lengths that start an entry.
pub(super) type Lengths = [u8; 2 * varint::MOST_BYTES];

/// New bytes, which are the concatenation of these parts.
#[derive(Clone, Copy, Default)]
pub(super) struct Parts<'a>([&'a [u8]; 3]);

impl<'a> Parts<'a> {
    #[inline(always)]
    pub(super) fn of(bytes: &'a [u8]) -> Parts<'a> {
        Parts([bytes, &[], &[]])
    }

    /// The encoding of one entry.
    #[inline(always)]
    pub(super) fn of_entry((key, value): Pair<'a>, lengths: &'a mut Lengths) -> Parts<'a> {
        let middle = varint::write(lengths, 0, key.len());
        let end = varint::write(lengths, middle, value.len());
        Parts([&lengths[..end], key, value])
    }

    #[inline(always)]
    pub(super) fn len(&self) -> usize {
        self.0[0].len() + self.0[1].len() + self.0[2].len()
    }

    #[inline(always)]
    pub(super) fn equals(&self, mut bytes: &[u8]) -> bool {
        // Entries of one size usually differ in their values.
        bytes.len() == self.len()
            && self.0.iter().rev().all(|part| {
                bytes.split_off(bytes.len() - part.len()..).is_some_and(|end| end == *part)
            })
    }

    /// Overwrites the start of `target`.
    #[inline(always)]
    pub(super) fn write(&self, mut target: &mut [u8]) {
        for part in self.0 {
            if !part.is_empty() {
                let start;
                (start, target) = std::mem::take(&mut target).split_at_mut(part.len());
                start.copy_from_slice(part);
            }
        }
    }

    /// Replaces `old` in the first `used` bytes of `buffer`, which must have space for the result.
    #[inline]
    pub(super) fn splice(&self, buffer: &mut [u8], used: usize, old: Range<usize>) {
        if old.end < used && old.len() != self.len() {
            buffer.copy_within(old.end..used, old.start + self.len());
        }
        self.write(&mut buffer[old.start..]);
    }

    /// A copy of `bytes` in which they replace `old`.
    pub(super) fn spliced(&self, bytes: &[u8], old: Range<usize>) -> Vec<u8> {
        let mut copy = Vec::with_capacity(bytes.len() - old.len() + self.len() + SPARE_BYTES);
        for part in [&bytes[..old.start], self.0[0], self.0[1], self.0[2], &bytes[old.end..]] {
            if !part.is_empty() {
                copy.extend_from_slice(part);
            }
        }
        copy
    }
}

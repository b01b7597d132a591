//! Script outcomes that are too large for their batch's entry, and are logged before it in parts.
//!
//! A part exists from command set 4. It is the payload of an otherwise empty entry, beside those of
//! [`super::clock_note`]. Integers are little-endian:
//!
//! ```text
//! tag u8 = 3 | offset u64 | total u64 | bytes
//! ```

use super::entry::{Entry, EntryKind};

const TAG: u8 = 3;

#[derive(Debug, Clone, Copy)]
pub struct Part<'a> {
    /// The offset of `bytes` in the outcomes, and the outcomes' total length.
    pub offset: u64,
    pub total: u64,
    pub bytes: &'a [u8],
}

impl Part<'_> {
    /// The start of a payload, to which the part's bytes are appended.
    pub fn header(offset: usize, total: usize) -> Vec<u8> {
        [&[TAG][..], &(offset as u64).to_le_bytes(), &(total as u64).to_le_bytes()].concat()
    }

    #[inline]
    pub fn of(entry: &Entry) -> Option<Part<'_>> {
        let payload =
            entry.payload.strip_prefix(&[TAG]).filter(|_| entry.kind == EntryKind::Empty)?;
        let (offset, rest) = payload.split_first_chunk()?;
        let (total, bytes) = rest.split_first_chunk()?;
        Some(Part { offset: u64::from_le_bytes(*offset), total: u64::from_le_bytes(*total), bytes })
    }
}

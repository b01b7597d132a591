//! Parses the IDs of stream entries, and checks the names of groups and consumers.

use core::fmt::NumBuffer;

use raftkv_base::limits;

use crate::prelude::*;

/// Milliseconds in the upper half, and a sequence number in the lower.
pub type Id = u128;

/// `ms-sequence`
#[inline]
pub fn format_id(id: Id) -> String {
    // An ID from the clock fits, so the text is not moved as it grows.
    let (mut high, mut low) = (NumBuffer::new(), NumBuffer::new());
    let parts =
        [((id >> 64) as u64).format_into(&mut high), "-", (id as u64).format_into(&mut low)];
    // With the exact capacity, it becomes a reply without another allocation.
    let mut text = String::with_capacity(parts[0].len() + 1 + parts[2].len());
    text.extend(parts);
    text
}

/// The ID `ms-sequence`.
pub fn id(ms: u64, sequence: u64) -> Id {
    Id::from(ms) << 64 | Id::from(sequence)
}

/// A stream command's ID; `sequence` completes one that has only milliseconds.
pub fn parse_id(word: &[u8], sequence: u64) -> Outcome<Id> {
    let text = String::from_utf8_lossy(word);
    let (ms, sequence) = text
        .split_once('-')
        .map_or((&*text, Ok(sequence)), |(ms, sequence)| (ms, sequence.parse()));
    let (ms, sequence) = ms
        .parse::<u64>()
        .ok()
        .zip(sequence.ok())
        .ok_or("ERR Invalid stream ID specified as stream command argument")?;
    Ok(id(ms, sequence))
}

/// Group and consumer names are repeated in every pending entry.
pub fn check_name(name: &[u8]) -> Outcome<()> {
    ensure(name.len() <= limits::KEY_BYTES, "ERR a group or consumer name has at most 65536 bytes")
}

//! The layout of a small record in its slot: header, key and value, stored contiguously.
//!
//! Absent fields take no space: with a short key and value, a 32-bit revision and no deadline, the
//! header is six bytes. The slab passes revisions relative to a base, so that most fit 32 bits. The
//! format never leaves the process, so it may change between versions.
//!
//! ```text
//! short   key length u8 (below 248), value length u8, revision u32
//! long    248 + flags u8, two lengths (u8 or u16 each), revision (u32 or u64), deadline u64 if any
//! ```

use byteorder::{ByteOrder, LittleEndian};
use raftkv_base::types::{ClusterTime, Revision};

use super::record::{NEVER, RecordRef};

const SHORT_HEADER_BYTES: usize = 6;

/// A first byte of at least this value is not a key length: it holds a long header's flags.
const LONG: u8 = 0xf8;
const HAS_DEADLINE: u8 = 1;
const WIDE_REVISION: u8 = 2;
const WIDE_LENGTHS: u8 = 4;

/// The decoded header that precedes a record's key.
struct Header {
    bytes: usize,
    key_bytes: usize,
    value_bytes: usize,
    revision: Revision,
    deadline: ClusterTime,
}

/// The encoded length of a record. Its key and value must each be shorter than 2^16 bytes.
#[inline]
pub(crate) fn length(record: &RecordRef<'_>) -> usize {
    let header_bytes =
        if is_short(record) { SHORT_HEADER_BYTES } else { header_bytes(flags(record)) };
    header_bytes + record.key.len() + record.value.len()
}

/// Writes a record at the start of `bytes`, which must be large enough.
#[inline]
pub(crate) fn write(bytes: &mut [u8], record: &RecordRef<'_>) {
    let (key, rest) = write_header(bytes, record).split_at_mut(record.key.len());
    key.copy_from_slice(record.key);
    rest[..record.value.len()].copy_from_slice(record.value);
}

/// Like `write`, over a record with the same key. The key usually need not be rewritten.
#[inline]
pub(crate) fn overwrite(bytes: &mut [u8], record: &RecordRef<'_>) {
    if bytes[0] < LONG && is_short(record) {
        let rest = write_short_header(bytes, record);
        rest[record.key.len()..][..record.value.len()].copy_from_slice(record.value);
    } else {
        write(bytes, record);
    }
}

/// Replaces part of the value and the revision of the record at the beginning of `bytes`. Returns
/// false, having done nothing, if the record's length would change.
pub(crate) fn patch(bytes: &mut [u8], offset: usize, patch: &[u8], revision: Revision) -> bool {
    let header = read_header(bytes);
    let is_done = offset + patch.len() <= header.value_bytes && set_revision(bytes, revision);
    if is_done {
        bytes[header.bytes + header.key_bytes + offset..][..patch.len()].copy_from_slice(patch);
    }
    is_done
}

/// Like `patch`, for the revision alone.
#[inline(always)]
pub(crate) fn set_revision(bytes: &mut [u8], revision: Revision) -> bool {
    let (start, is_wide) = match bytes[0] {
        short if short < LONG => (2, false),
        long => (if long & WIDE_LENGTHS == 0 { 3 } else { 5 }, long & WIDE_REVISION != 0),
    };
    match (u32::try_from(revision.0), is_wide) {
        (Ok(narrow), false) => LittleEndian::write_u32(&mut bytes[start..], narrow),
        (Err(_), true) => LittleEndian::write_u64(&mut bytes[start..], revision.0),
        _ => return false,
    }
    true
}

/// The key of the record at the beginning of `bytes`.
#[inline]
pub(crate) fn key(bytes: &[u8]) -> &[u8] {
    let (start, length) = match bytes[0] {
        short if short < LONG => (SHORT_HEADER_BYTES, short.into()),
        long if long & WIDE_LENGTHS == 0 => (header_bytes(long), bytes[1].into()),
        long => (header_bytes(long), usize::from(LittleEndian::read_u16(&bytes[1..]))),
    };
    &bytes[start..][..length]
}

/// The record at the beginning of `bytes`, and the offset of its value.
#[inline(always)]
pub(crate) fn read(bytes: &[u8]) -> (RecordRef<'_>, usize) {
    let Header { bytes: header_bytes, key_bytes, value_bytes, revision, deadline } =
        read_header(bytes);
    let start = header_bytes + key_bytes;
    let (key, value) = bytes[header_bytes..start + value_bytes].split_at(key_bytes);
    (RecordRef { key, value, revision, deadline }, start)
}

/// Whether the record fits the short header.
#[inline]
fn is_short(record: &RecordRef<'_>) -> bool {
    let RecordRef { key, value, revision, deadline } = record;
    // `&` avoids a branch per condition; nearly always all of them hold.
    (key.len() < LONG.into())
        & (value.len() <= u8::MAX.into())
        & (revision.0 <= u32::MAX.into())
        & (*deadline == NEVER)
}

/// The flags of a long header.
fn flags(record: &RecordRef<'_>) -> u8 {
    let RecordRef { key, value, revision, deadline } = record;
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    flag(*deadline != NEVER, HAS_DEADLINE)
        | flag(revision.0 > u32::MAX.into(), WIDE_REVISION)
        | flag(key.len().max(value.len()) > u8::MAX.into(), WIDE_LENGTHS)
}

/// The length of a long header.
fn header_bytes(flags: u8) -> usize {
    let lengths = if flags & WIDE_LENGTHS == 0 { 2 } else { 4 };
    let revision = if flags & WIDE_REVISION == 0 { 4 } else { 8 };
    let deadline = if flags & HAS_DEADLINE == 0 { 0 } else { 8 };
    1 + lengths + revision + deadline
}

/// Writes a record's header and returns the bytes after it.
#[inline]
fn write_header<'a>(bytes: &'a mut [u8], record: &RecordRef<'_>) -> &'a mut [u8] {
    match is_short(record) {
        true => write_short_header(bytes, record),
        false => write_long_header(bytes, record),
    }
}

#[inline]
fn write_short_header<'a>(bytes: &'a mut [u8], record: &RecordRef<'_>) -> &'a mut [u8] {
    let (header, rest) = bytes.split_at_mut(SHORT_HEADER_BYTES);
    header[0] = record.key.len() as u8;
    header[1] = record.value.len() as u8;
    LittleEndian::write_u32(&mut header[2..], record.revision.0 as u32);
    rest
}

fn write_long_header<'a>(bytes: &'a mut [u8], record: &RecordRef<'_>) -> &'a mut [u8] {
    let RecordRef { key, value, revision, deadline } = record;
    let flags = flags(record);
    let (header, rest) = bytes.split_at_mut(header_bytes(flags));
    header[0] = LONG | flags;
    let fields = if flags & WIDE_LENGTHS == 0 {
        (header[1], header[2]) = (key.len() as u8, value.len() as u8);
        &mut header[3..]
    } else {
        LittleEndian::write_u16(&mut header[1..], key.len() as u16);
        LittleEndian::write_u16(&mut header[3..], value.len() as u16);
        &mut header[5..]
    };
    let fields = if flags & WIDE_REVISION == 0 {
        LittleEndian::write_u32(fields, revision.0 as u32);
        &mut fields[4..]
    } else {
        LittleEndian::write_u64(fields, revision.0);
        &mut fields[8..]
    };
    if flags & HAS_DEADLINE != 0 {
        LittleEndian::write_u64(fields, deadline.0);
    }
    rest
}

#[inline(always)]
fn read_header(bytes: &[u8]) -> Header {
    if bytes[0] >= LONG {
        return read_long_header(bytes);
    }
    Header {
        bytes: SHORT_HEADER_BYTES,
        key_bytes: bytes[0].into(),
        value_bytes: bytes[1].into(),
        revision: Revision(LittleEndian::read_u32(&bytes[2..]).into()),
        deadline: NEVER,
    }
}

#[inline(always)]
fn read_long_header(bytes: &[u8]) -> Header {
    let flags = bytes[0] & !LONG;
    let wide = |at: usize| LittleEndian::read_u16(&bytes[at..]).into();
    let (key_bytes, value_bytes, fields) = match flags & WIDE_LENGTHS {
        0 => (bytes[1].into(), bytes[2].into(), &bytes[3..]),
        _ => (wide(1), wide(3), &bytes[5..]),
    };
    let (revision, fields) = match flags & WIDE_REVISION {
        0 => (Revision(LittleEndian::read_u32(fields).into()), &fields[4..]),
        _ => (Revision(LittleEndian::read_u64(fields)), &fields[8..]),
    };
    let deadline = match flags & HAS_DEADLINE {
        0 => NEVER,
        _ => ClusterTime(LittleEndian::read_u64(fields)),
    };
    Header { bytes: header_bytes(flags), key_bytes, value_bytes, revision, deadline }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records on both sides of every boundary between header formats.
    fn records() -> impl Iterator<Item = (Vec<u8>, Vec<u8>, Revision, ClusterTime)> {
        let lengths = [0, 1, 18, 247, 248, 255, 256, 2000];
        let revisions = [0, 1, u64::from(u32::MAX), 1 << 32, 1 << 40, u64::MAX];
        let deadlines = [0, 1, u64::MAX - 1, NEVER.0];
        lengths.into_iter().flat_map(move |key| {
            lengths.into_iter().flat_map(move |value| {
                revisions.into_iter().flat_map(move |revision| {
                    deadlines.into_iter().map(move |deadline| {
                        let (key, value) = (vec![0xfe; key], vec![0xff; value]);
                        (key, value, Revision(revision), ClusterTime(deadline))
                    })
                })
            })
        })
    }

    #[test]
    fn read_returns_what_was_written_and_nothing_beyond_is_touched() {
        for (key, value, revision, deadline) in records() {
            let record = RecordRef { key: &key, value: &value, revision, deadline };
            let mut bytes = vec![0xaa; length(&record) + 3];
            write(&mut bytes, &record);
            assert_eq!(read(&bytes).0, record);
            assert_eq!(super::key(&bytes), key);
            assert_eq!(bytes[length(&record)..], [0xaa; 3]);
        }
    }

    #[test]
    fn overwrite_matches_write_for_any_old_record() {
        for (key, old_value, revision, deadline) in records() {
            if key.len() % 247 > 8 {
                continue;
            }
            let old = RecordRef { key: &key, value: &old_value, revision, deadline };
            for (_, value, revision, deadline) in records().step_by(7) {
                let new = RecordRef { key: &key, value: &value, revision, deadline };
                let mut bytes = vec![0xaa; length(&old).max(length(&new))];
                write(&mut bytes, &old);
                overwrite(&mut bytes, &new);
                assert_eq!(read(&bytes).0, new);
            }
        }
    }

    #[test]
    fn patch_matches_write_unless_the_length_changes() {
        for (key, value, revision, deadline) in records().step_by(5) {
            let old = RecordRef { key: &key, value: &value, revision, deadline };
            for next in [Revision(2), Revision(1 << 33)] {
                let patched = [&[7], value.get(1..).unwrap_or_default()].concat();
                let new = RecordRef { value: &patched, revision: next, ..old };
                let mut bytes = vec![0; length(&old)];
                write(&mut bytes, &old);
                let is_done = patch(&mut bytes, 0, &[7], next);
                assert!(is_done || value.is_empty() || length(&new) != length(&old));
                assert_eq!(read(&bytes).0, if is_done { new } else { old });
            }
        }
    }

    #[test]
    fn typical_header_is_six_bytes() {
        let (key, value, revision) = (&[1; 18][..], &[2; 100][..], Revision(4_000_000_000));
        let record = RecordRef { key, value, revision, deadline: NEVER };
        assert_eq!(length(&record), 124);
        let expiring = RecordRef { deadline: ClusterTime(7), ..record };
        let late = RecordRef { revision: Revision(1 << 40), ..record };
        let long = RecordRef { value: &[2; 256], ..record };
        assert_eq!([length(&expiring), length(&late), length(&long)], [133, 129, 18 + 256 + 9]);
    }
}

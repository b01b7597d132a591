//! Decodes and validates a snapshot file from chunks of any size.
//!
//! [`super::snapshot`] describes the format. The decoder holds one block at a time, plus the state
//! of `super::snapshot_order`, and never allocates based on a declared length.

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian};
use raftkv_base::limits;
use raftkv_base::types::{ClusterTime, Revision};

use super::snapshot::{
    BLOCK_HEADER_BYTES, FOOTER_BYTES, HAS_DEADLINE, IS_EARLY, KIND_FOOTER, KIND_HEADER,
    KIND_RECORDS, KIND_SECTION, MAGIC, RECORD_PREFIX_BYTES, Section, SnapshotEnd, SnapshotError,
    SnapshotFault, SnapshotHeader, SnapshotRecord, checksum,
};
use super::snapshot_order::KeyOrder;

/// What a decoder finds, in this order: one header, any number of sections, any number of records,
/// one end.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotItem<'a> {
    /// The header; always the first.
    Header(SnapshotHeader),
    /// State other than records, from a validated block. Sections precede all records.
    Section(Section, &'a [u8]),
    /// A record from a validated block. Only `End` proves that no record is missing.
    Record(SnapshotRecord<'a>),
    /// The footer agrees with everything before it.
    End(SnapshotEnd),
}

/// Decodes a snapshot file into items, starting at its first byte. The file is complete once
/// [`End`](SnapshotItem::End) has been returned and no input is left.
#[derive(Debug, Default)]
pub struct SnapshotDecoder {
    /// The block that is being buffered, or whose records are being returned.
    block: Vec<u8>,
    /// The offset of the next record in `block`, or 0 while the block is incomplete.
    at: usize,
    /// The offset of the last returned record.
    record_at: usize,
    /// The offset in the file of the first byte of `block`.
    offset: u64,
    stage: Stage,
    /// The checksum of the last block.
    last_checksum: u32,
    blocks: u64,
    records: u64,
    /// The header's revision: no record has a higher one.
    revision: Revision,
    keys: KeyOrder,
    /// An error is permanent, because later block boundaries cannot be trusted.
    failed: Option<SnapshotError>,
}

/// Which blocks may come next.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Stage {
    #[default]
    BeforeHeader,
    AmongRecords,
    AfterFooter,
}

/// An item whose record is given as ranges in the block.
enum Found {
    Header(SnapshotHeader),
    Section(Section),
    Record(FoundRecord),
    End(SnapshotEnd),
}

struct FoundRecord {
    key: Range<usize>,
    value: Range<usize>,
    revision: Revision,
    deadline: Option<ClusterTime>,
    is_early: bool,
}

impl SnapshotDecoder {
    /// A decoder at the first byte of a file.
    pub fn new() -> SnapshotDecoder {
        SnapshotDecoder::default()
    }

    /// A decoder for a caller that detects repeated keys itself. It does not track early keys, but
    /// still checks the key order.
    pub fn of_store() -> SnapshotDecoder {
        SnapshotDecoder { keys: KeyOrder::of_store(), ..SnapshotDecoder::default() }
    }

    /// Rejects the file because of the last record.
    pub fn reject_record(&mut self, fault: SnapshotFault) -> SnapshotError {
        let error = self.error_at(self.record_at, fault);
        self.failed = Some(error);
        error
    }

    /// Consumes `input` until an item is complete. Call it with the same `input` until it returns
    /// `None`, which means that all input was consumed and, unless the file has ended, more is
    /// needed.
    ///
    /// # Errors
    /// The bytes are not a valid snapshot. After an error, every call returns that error.
    pub fn decode<'a>(
        &'a mut self,
        input: &mut &[u8],
    ) -> Result<Option<SnapshotItem<'a>>, SnapshotError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        let found = self.find(input).inspect_err(|error| self.failed = Some(*error))?;
        Ok(found.map(|found| match found {
            Found::Header(header) => SnapshotItem::Header(header),
            Found::End(end) => SnapshotItem::End(end),
            Found::Section(section) => {
                SnapshotItem::Section(section, &self.block[BLOCK_HEADER_BYTES + 1..])
            }
            Found::Record(record) => SnapshotItem::Record(SnapshotRecord {
                key: &self.block[record.key],
                value: &self.block[record.value],
                revision: record.revision,
                deadline: record.deadline,
                is_early: record.is_early,
            }),
        }))
    }

    /// Checks that the snapshot is complete. Call it at the end of the file.
    ///
    /// # Errors
    /// The footer is missing, or decoding has already failed.
    pub fn finish(&self) -> Result<SnapshotEnd, SnapshotError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        let bytes = self.bytes();
        if self.stage != Stage::AfterFooter {
            return Err(SnapshotError { offset: bytes, fault: SnapshotFault::Cut });
        }
        Ok(SnapshotEnd { records: self.records, bytes })
    }

    /// The number of bytes consumed.
    pub fn bytes(&self) -> u64 {
        self.offset + self.block.len() as u64
    }

    fn find(&mut self, input: &mut &[u8]) -> Result<Option<Found>, SnapshotError> {
        if self.at > 0 {
            // A section's block has already been returned in full.
            if self.at < self.block.len() {
                return self.next_record().map(|record| Some(Found::Record(record)));
            }
            self.forget_block();
        }
        if self.stage == Stage::AfterFooter {
            return if input.is_empty() {
                Ok(None)
            } else {
                Err(self.error_at(0, SnapshotFault::TrailingBytes))
            };
        }
        let Some(kind) = self.buffer_block(input).map_err(|fault| self.error_at(0, fault))? else {
            return Ok(None);
        };
        self.check_block().map_err(|fault| self.error_at(0, fault))?;
        let found = match kind {
            KIND_HEADER => self.take_header().map(Found::Header),
            KIND_FOOTER => self.take_footer().map(Found::End),
            KIND_SECTION => {
                let section = self.section().map_err(|fault| self.error_at(0, fault))?;
                self.at = self.block.len();
                return Ok(Some(Found::Section(section)));
            }
            _ => {
                self.at = BLOCK_HEADER_BYTES;
                return self.next_record().map(|record| Some(Found::Record(record)));
            }
        };
        let found = found.map_err(|fault| self.error_at(0, fault))?;
        self.forget_block();
        Ok(Some(found))
    }

    /// Buffers the next block, and returns its kind once it is complete.
    fn buffer_block(&mut self, input: &mut &[u8]) -> Result<Option<u8>, SnapshotFault> {
        take(&mut self.block, BLOCK_HEADER_BYTES, input);
        let Some(head) = self.block.first_chunk::<BLOCK_HEADER_BYTES>() else {
            return Ok(None);
        };
        let (kind, length) = check_head(head, self.stage, self.blocks as u32)?;
        take(&mut self.block, BLOCK_HEADER_BYTES + length, input);
        Ok((self.block.len() == BLOCK_HEADER_BYTES + length).then_some(kind))
    }

    /// Validates and counts the buffered block.
    fn check_block(&mut self) -> Result<(), SnapshotFault> {
        let (head, payload) =
            self.block.split_first_chunk().expect("buffer_block() waited for the whole block");
        if self.stage == Stage::BeforeHeader && !payload.starts_with(&MAGIC) {
            return Err(SnapshotFault::BadMagic);
        }
        let sum = checksum(self.last_checksum, head, &[payload]);
        if LittleEndian::read_u32(&head[4..8]) != sum {
            return Err(SnapshotFault::BadChecksum);
        }
        self.last_checksum = sum;
        self.blocks += 1;
        Ok(())
    }

    fn take_header(&mut self) -> Result<SnapshotHeader, SnapshotFault> {
        let header = SnapshotHeader::decode(&self.block[BLOCK_HEADER_BYTES..])?;
        self.revision = header.revision;
        self.stage = Stage::AmongRecords;
        Ok(header)
    }

    /// Which section the block is.
    fn section(&self) -> Result<Section, SnapshotFault> {
        if self.records > 0 {
            return Err(SnapshotFault::BadKind(KIND_SECTION));
        }
        Section::from_code(self.block[BLOCK_HEADER_BYTES]).ok_or(SnapshotFault::BadSection)
    }

    fn take_footer(&mut self) -> Result<SnapshotEnd, SnapshotFault> {
        let payload = &self.block[BLOCK_HEADER_BYTES..];
        let blocks = LittleEndian::read_u64(&payload[0..8]);
        let records = LittleEndian::read_u64(&payload[8..16]);
        // The footer was counted as well.
        if (blocks + 1, records) != (self.blocks, self.records) {
            return Err(SnapshotFault::BadCount);
        }
        self.stage = Stage::AfterFooter;
        Ok(SnapshotEnd { records, bytes: self.bytes() })
    }

    /// Parses the record at `at` and advances past it.
    fn next_record(&mut self) -> Result<FoundRecord, SnapshotError> {
        let at = self.at;
        let record = parse_record(&self.block, at)
            .filter(|record| self.is_possible(record))
            .ok_or_else(|| self.error_at(at, SnapshotFault::BadRecord))?;
        let key = &self.block[record.key.clone()];
        self.keys.check(key, record.is_early).map_err(|fault| self.error_at(at, fault))?;
        (self.record_at, self.at) = (at, record.value.end);
        self.records += 1;
        Ok(record)
    }

    /// Whether the record is valid in this snapshot. An oversized record must be alone in its
    /// block.
    fn is_possible(&self, record: &FoundRecord) -> bool {
        let is_alone = self.at == BLOCK_HEADER_BYTES && record.value.end == self.block.len();
        let fits = self.block.len() <= BLOCK_HEADER_BYTES + limits::SNAPSHOT_BLOCK_BYTES;
        (is_alone || fits)
            && record.revision > Revision::ZERO
            && record.revision.0 & !super::snapshot::COLLECTION_FLAG <= self.revision.0
            && record.deadline != Some(ClusterTime(u64::MAX))
    }

    fn forget_block(&mut self) {
        self.offset += self.block.len() as u64;
        self.at = 0;
        self.block.clear();
        if self.block.capacity() > 2 * limits::SNAPSHOT_BLOCK_BYTES {
            self.block = Vec::new();
        }
    }

    fn error_at(&self, at: usize, fault: SnapshotFault) -> SnapshotError {
        SnapshotError { offset: self.offset + at as u64, fault }
    }
}

/// Validates a block header as far as possible without the payload. Returns the kind and the
/// payload's length.
fn check_head(
    head: &[u8; BLOCK_HEADER_BYTES],
    stage: Stage,
    number: u32,
) -> Result<(u8, usize), SnapshotFault> {
    let (kind, declared) = (head[8], LittleEndian::read_u32(&head[0..4]));
    let lengths = match (kind, stage) {
        (KIND_HEADER, Stage::BeforeHeader) => MAGIC.len()..=limits::SNAPSHOT_HEADER_BYTES,
        (KIND_RECORDS, Stage::AmongRecords) => {
            RECORD_PREFIX_BYTES..=limits::SNAPSHOT_RECORD_BYTES_MAX
        }
        (KIND_SECTION, Stage::AmongRecords) => 2..=limits::SNAPSHOT_RECORD_BYTES,
        (KIND_FOOTER, Stage::AmongRecords) => FOOTER_BYTES..=FOOTER_BYTES,
        _ => return Err(SnapshotFault::BadKind(kind)),
    };
    if !lengths.contains(&(declared as usize)) {
        return Err(SnapshotFault::BadLength(declared));
    }
    if head[9..12] != [0; 3] {
        return Err(SnapshotFault::NotZero);
    }
    let declared_number = LittleEndian::read_u32(&head[12..16]);
    if declared_number != number {
        return Err(SnapshotFault::BadNumber(declared_number));
    }
    Ok((kind, declared as usize))
}

/// Parses the record at `at`, or returns `None` if it extends past the block.
fn parse_record(block: &[u8], at: usize) -> Option<FoundRecord> {
    let mut rest = &block[at..];
    let prefix = rest.split_off(..RECORD_PREFIX_BYTES)?;
    let key_length = LittleEndian::read_u32(&prefix[0..4]);
    let value_bytes = LittleEndian::read_u32(&prefix[4..8]) as usize;
    let deadline = match key_length & HAS_DEADLINE {
        0 => None,
        _ => Some(ClusterTime(LittleEndian::read_u64(rest.split_off(..8)?))),
    };
    let key_start = block.len() - rest.len();
    rest.split_off(..(key_length & !(HAS_DEADLINE | IS_EARLY)) as usize)?;
    let value_start = block.len() - rest.len();
    rest.split_off(..value_bytes)?;
    Some(FoundRecord {
        key: key_start..value_start,
        value: value_start..value_start + value_bytes,
        revision: Revision(LittleEndian::read_u64(&prefix[8..16])),
        deadline,
        is_early: key_length & IS_EARLY != 0,
    })
}

/// Moves bytes from `input` to `block` until it holds `wanted` bytes.
fn take(block: &mut Vec<u8>, wanted: usize, input: &mut &[u8]) {
    let missing = wanted.saturating_sub(block.len());
    let (taken, rest) = input.split_at(missing.min(input.len()));
    block.extend_from_slice(taken);
    *input = rest;
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftkv_base::types::{
        BatchSeq, Boot, ClusterId, CommandSet, Incarnation, LogIndex, ServerId, SnapshotId, Term,
    };

    use super::*;
    use crate::message::GatewayId;
    use crate::snapshot::BLOCK_HEADER_BYTES;
    use crate::snapshot_encoder::SnapshotEncoder;

    fn header() -> SnapshotHeader {
        let gateway = |id| GatewayId {
            server: ServerId(id),
            incarnation: Incarnation(id * 11),
            admitted: LogIndex(1),
        };
        SnapshotHeader {
            ancestry: Default::default(),
            cluster: ClusterId(7),
            id: SnapshotId { index: LogIndex(1234), term: Term(5) },
            membership_index: LogIndex(3),
            membership: Bytes::from_static(b"a membership"),
            clock: ClusterTime(1_700_000_000_000),
            revision: Revision(99),
            digest: 0x0123_4567_89ab_cdef,
            used_bytes: 77,
            command_set: CommandSet::FIRST,
            gateways: vec![(gateway(1), Boot(2), BatchSeq(3)), (gateway(2), Boot(4), BatchSeq(5))],
        }
    }

    type OwnedRecord = (Vec<u8>, Vec<u8>, u64, Option<u64>);

    fn encoded(records: &[OwnedRecord]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut encoder = SnapshotEncoder::new(&header(), &mut out);
        for (key, value, revision, deadline) in records {
            let (deadline, is_early) = (deadline.map(ClusterTime), false);
            let revision = Revision(*revision);
            let record = SnapshotRecord { key, value, revision, deadline, is_early };
            encoder.record(record, &mut out);
            assert_eq!(encoder.bytes(), out.len() as u64);
        }
        let end = encoder.finish(&mut out);
        let (records, bytes) = (records.len() as u64, out.len() as u64);
        assert_eq!(end, SnapshotEnd { records, bytes });
        out
    }

    fn few_records() -> Vec<OwnedRecord> {
        vec![
            (b"".to_vec(), b"an empty key".to_vec(), 50, Some(u64::MAX - 1)),
            (b"a".to_vec(), b"1".to_vec(), 1, None),
            (b"b".to_vec(), b"".to_vec(), 99, Some(0)),
        ]
    }

    /// Decodes a file in chunks, checks its header and totals, and returns its records.
    fn decode(file: &[u8], chunk_bytes: usize) -> Result<Vec<OwnedRecord>, SnapshotError> {
        let mut decoder = SnapshotDecoder::new();
        let mut records = Vec::new();
        let mut seen_header = None;
        for mut chunk in file.chunks(chunk_bytes) {
            while let Some(item) = decoder.decode(&mut chunk)? {
                match item {
                    SnapshotItem::Header(header) => seen_header = Some(header),
                    SnapshotItem::Section(..) => panic!("these files have no sections"),
                    SnapshotItem::Record(record) => records.push((
                        record.key.to_vec(),
                        record.value.to_vec(),
                        record.revision.0,
                        record.deadline.map(|deadline| deadline.0),
                    )),
                    SnapshotItem::End(end) => assert_eq!(end.records, records.len() as u64),
                }
            }
            assert!(chunk.is_empty(), "`None` means that all input was consumed");
        }
        assert_eq!(decoder.bytes(), file.len() as u64);
        let end = decoder.finish()?;
        assert_eq!(seen_header, Some(header()));
        assert_eq!(end, SnapshotEnd { records: records.len() as u64, bytes: file.len() as u64 });
        Ok(records)
    }

    #[test]
    fn decode_accepts_sections_only_before_the_records() {
        let section = |bytes: &[u8]| (Section::Leases, bytes.to_vec());
        let (mut file, mut sections) = (Vec::new(), Vec::new());
        let mut encoder = SnapshotEncoder::new(&header(), &mut file);
        encoder.section(Section::Leases, b"one", &mut file);
        encoder.section(Section::Leases, &[7; 100_000], &mut file);
        let key = SnapshotRecord {
            key: b"a",
            value: b"1",
            revision: Revision(1),
            deadline: None,
            is_early: false,
        };
        encoder.record(key, &mut file);
        encoder.finish(&mut file);
        // 1. Chunks of any size.
        for chunk_bytes in [1, 13, file.len()] {
            let mut decoder = SnapshotDecoder::new();
            sections.clear();
            for mut chunk in file.chunks(chunk_bytes) {
                while let Some(item) = decoder.decode(&mut chunk).unwrap() {
                    if let SnapshotItem::Section(kind, bytes) = item {
                        sections.push((kind, bytes.to_vec()));
                    }
                }
            }
            assert_eq!(decoder.finish().map(|end| end.records), Ok(1));
            assert_eq!(sections, [section(b"one"), section(&[7; 100_000])]);
        }
        // 2. An unknown section, and a section after a record.
        for (is_after_record, fault) in
            [(false, SnapshotFault::BadSection), (true, SnapshotFault::BadKind(KIND_SECTION))]
        {
            let mut out = Vec::new();
            let mut encoder = SnapshotEncoder::new(&header(), &mut out);
            if is_after_record {
                encoder.record(key, &mut out);
            }
            encoder.unknown_section(&mut out);
            encoder.finish(&mut out);
            let mut decoder = SnapshotDecoder::new();
            let mut bytes = &out[..];
            let found = loop {
                match decoder.decode(&mut bytes) {
                    Ok(Some(_)) => {}
                    Ok(None) => panic!("the section was not rejected"),
                    Err(error) => break error.fault,
                }
            };
            assert_eq!(found, fault);
        }
    }

    #[test]
    fn decode_round_trips_in_chunks_of_any_size() {
        let large = |length| (vec![b'k'; length], vec![b'v'; length], 7, Some(8));
        let block = limits::SNAPSHOT_BLOCK_BYTES;
        let mut many = few_records();
        // One that just fits into a block, one that just doesn't, and one of many blocks.
        many.extend([block / 2 - 12, block / 2 - 11, block * 5].map(large));
        many.extend(
            (0..3000).map(|n| (format!("z{n:05}").into_bytes(), vec![b'x'; 50], n % 99 + 1, None)),
        );
        for records in [Vec::new(), few_records(), many] {
            let file = encoded(&records);
            for chunk_bytes in [1, 7, 4096, 100_000, file.len()] {
                assert_eq!(decode(&file, chunk_bytes), Ok(records.clone()));
            }
        }
    }

    #[test]
    fn decode_rejects_every_flipped_bit_at_its_block() {
        let file = encoded(&few_records());
        for at in 0..file.len() {
            for bit in 0..8 {
                let mut damaged = file.clone();
                damaged[at] ^= 1 << bit;
                let error = decode(&damaged, file.len()).expect_err("a flipped bit is found");
                // An increased length can extend past the end of the file, which looks truncated.
                let is_found_before_end = error.fault == SnapshotFault::Cut;
                assert!(error.offset <= at as u64 || is_found_before_end, "{at} {bit} {error}");
            }
        }
    }

    #[test]
    fn decode_rejects_every_truncation_and_trailing_bytes() {
        let file = encoded(&few_records());
        for length in 0..file.len() {
            let offset = length as u64;
            let cut = SnapshotError { offset, fault: SnapshotFault::Cut };
            assert_eq!(decode(&file[..length], file.len().max(1)), Err(cut));
        }
        let mut longer = file.clone();
        longer.push(0);
        let offset = file.len() as u64;
        let trailing = SnapshotError { offset, fault: SnapshotFault::TrailingBytes };
        for chunk_bytes in [1, longer.len()] {
            assert_eq!(decode(&longer, chunk_bytes), Err(trailing));
        }
    }

    #[test]
    fn decode_rejects_blocks_of_another_file_or_in_another_order() {
        let value = vec![b'v'; limits::SNAPSHOT_BLOCK_BYTES];
        let record = |key: &[u8]| (key.to_vec(), value.clone(), 1, None);
        let (file, other) = (
            encoded(&[record(b"a"), record(b"b"), record(b"c")]),
            encoded(&[record(b"A"), record(b"b"), record(b"c")]),
        );
        let block = BLOCK_HEADER_BYTES + RECORD_PREFIX_BYTES + 1 + value.len();
        let first = file.len() - (BLOCK_HEADER_BYTES + FOOTER_BYTES) - 3 * block;
        // 1. A block from the same position of a file whose earlier blocks differ.
        let mut mixed = file.clone();
        mixed[first + block..].copy_from_slice(&other[first + block..]);
        let offset = (first + block) as u64;
        let bad_checksum = SnapshotError { offset, fault: SnapshotFault::BadChecksum };
        assert_eq!(decode(&mixed, mixed.len()), Err(bad_checksum));
        // 2. A block that is missing, and one that comes twice.
        let missing = [&file[..first], &file[first + block..]].concat();
        let offset = first as u64;
        let bad_number = SnapshotError { offset, fault: SnapshotFault::BadNumber(2) };
        assert_eq!(decode(&missing, missing.len()), Err(bad_number));
        let twice = [&file[..first + block], &file[first..]].concat();
        let offset = (first + block) as u64;
        let bad_number = SnapshotError { offset, fault: SnapshotFault::BadNumber(1) };
        assert_eq!(decode(&twice, twice.len()), Err(bad_number));
    }

    #[test]
    fn decode_reserves_nothing_for_a_declared_length() {
        let value = vec![b'v'; 1024 * 1024];
        let file = encoded(&[(b"a".to_vec(), value, 1, None)]);
        let mut decoder = SnapshotDecoder::new();
        let mut head = &file[..1000];
        assert!(matches!(decoder.decode(&mut head), Ok(Some(SnapshotItem::Header(_)))));
        assert_eq!(decoder.decode(&mut head), Ok(None));
        assert!(decoder.block.capacity() < 4096, "{}", decoder.block.capacity());
        // The buffer is freed after a large block has been read.
        let mut rest = &file[1000..];
        assert!(matches!(decoder.decode(&mut rest), Ok(Some(SnapshotItem::Record(_)))));
        assert!(matches!(decoder.decode(&mut rest), Ok(Some(SnapshotItem::End(_)))));
        assert!(decoder.block.capacity() < 4096, "{}", decoder.block.capacity());
    }

    #[test]
    fn decode_repeats_its_first_error() {
        let mut file = encoded(&few_records());
        file[20] ^= 1;
        let mut decoder = SnapshotDecoder::new();
        let bad_magic = Err(SnapshotError { offset: 0, fault: SnapshotFault::BadMagic });
        assert_eq!(decoder.decode(&mut &file[..]), bad_magic);
        assert_eq!(decoder.decode(&mut &encoded(&[])[..]), bad_magic);
        assert_eq!(decoder.finish().map(|_| None), bad_magic);
    }

    #[test]
    fn decode_reports_a_newer_version() {
        let mut file = encoded(&[]);
        let (head, payload) = file.split_at_mut(BLOCK_HEADER_BYTES);
        payload[8] = 2;
        let payload_bytes = LittleEndian::read_u32(&head[0..4]) as usize;
        let mut sealed = *head.first_chunk().unwrap();
        let sum = checksum(0, &sealed, &[&payload[..payload_bytes]]);
        LittleEndian::write_u32(&mut sealed[4..8], sum);
        head.copy_from_slice(&sealed);
        let newer = SnapshotError { offset: 0, fault: SnapshotFault::UnknownVersion(2) };
        assert_eq!(decode(&file, file.len()), Err(newer));
    }
}

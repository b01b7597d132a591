//! The snapshot file format.
//!
//! [`super::snapshot_encoder`] writes it and [`super::snapshot_decoder`] reads it. Neither does I/O
//! or allocates based on a declared length.
//!
//! A file consists of blocks, each a 16-byte header and a payload. Integers are little-endian:
//!
//! ```text
//! length u32, crc32 u32, kind u8, zero [u8; 3], number u32 (0, 1, 2 ..., wrapping), payload
//! ```
//!
//! A block's checksum covers the previous block's checksum (0 for the first) and then the block
//! except its checksum field, so the last checksum covers the whole file. The first block is the
//! header, and the last is the footer (the counts of preceding blocks and of records, u64 each).
//! Each record block between them holds at least one record.
//!
//! *Sections* may follow the header. These blocks hold state other than records: a code (u8), then
//! a payload that `kv/` defines. A version that does not know a section rejects the file, and empty
//! sections are omitted.
//!
//! A record is `key length u32`, `value length u32`, `revision u64`, an optional `deadline u64`,
//! the key and the value. The key length's top bit indicates a deadline, and the next bit marks an
//! *early* record. Records are sorted by key, except that early ones come before their sorted
//! position, never after it (see `kv/state/capture.rs`). Keys are unique.

use std::fmt;

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{
    Ancestry, BatchSeq, Boot, ClusterId, ClusterTime, CommandSet, Incarnation, Lineage, LogIndex,
    Revision, ServerId, SnapshotId, Term,
};

use super::message::GatewayId;
use super::wall_offset::WallOffset;

/// What a header's payload begins with.
pub const MAGIC: [u8; 8] = *b"RKVSNAP\n";

/// The format version. The block layout and this number's position are the same in every version.
pub(crate) const FORMAT_VERSION: u32 = 1;

/// Bytes of a block before its payload.
pub const BLOCK_HEADER_BYTES: usize = 16;

pub(super) const KIND_HEADER: u8 = 1;
pub(super) const KIND_RECORDS: u8 = 2;
pub(super) const KIND_FOOTER: u8 = 3;
pub(super) const KIND_SECTION: u8 = 4;

/// Set in a record's revision if its value is the root of a collection.
pub const COLLECTION_FLAG: u64 = 1 << 63;

/// The kind of state that a section holds. The number is its code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Section {
    /// What commands in flight depend on: client sessions, from command set 5 the keys that were
    /// created last, and from command set 7 the parts of uploads. A restore drops it.
    Sessions = 1,
    /// Leases.
    Leases = 2,
}

impl Section {
    /// The section that has this code.
    pub(super) fn from_code(code: u8) -> Option<Section> {
        match code {
            1 => Some(Section::Sessions),
            2 => Some(Section::Leases),
            _ => None,
        }
    }
}

/// Set in a record's key length if a deadline follows.
pub(super) const HAS_DEADLINE: u32 = 1 << 31;

/// Set in a record's key length if the record precedes its sorted position.
pub(super) const IS_EARLY: u32 = 1 << 30;

/// Bytes of a record before its deadline and its key.
pub(super) const RECORD_PREFIX_BYTES: usize = 16;

/// Bytes of a footer's payload.
pub(super) const FOOTER_BYTES: usize = 16;

/// The sizes of the header's fields before the membership, and of each gateway after it.
const HEADER_PREFIX_BYTES: usize = 84;
const GATEWAY_BYTES: usize = 40;

/// The gateway rows that hold a backup's cluster name have this server, which no member can be.
/// Each has its number as the incarnation, and then this many bytes of the name.
const NAME_ROWS: ServerId = ServerId(u64::MAX);
const NAME_ROW_BYTES: usize = 24;

/// The same for the ancestry, with three lineages in a row. A release that lacks command set 10 can
/// thus still read the header, and report that it is too old.
const ANCESTRY_ROWS: ServerId = ServerId(u64::MAX - 1);

const _: () = assert!(2 * limits::FRAME_BYTES < IS_EARLY as usize);

/// A snapshot's header: all state except the records and sections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotHeader {
    /// The cluster.
    pub cluster: ClusterId,
    /// The last entry that it includes.
    pub id: SnapshotId,
    /// The index of the membership entry in effect at that entry, or 0 if there is none.
    pub membership_index: LogIndex,
    /// That membership, encoded as in its entry.
    pub membership: Bytes,
    /// The state machine's clock.
    pub clock: ClusterTime,
    /// The number of the last mutation.
    pub revision: Revision,
    /// The running digest of everything applied.
    pub digest: u64,
    /// The memory that the records take, by the store's own estimate, in bytes.
    pub used_bytes: u64,
    /// The active command set version.
    pub command_set: CommandSet,
    /// The newest batch of every member's gateway, ordered by gateway.
    pub gateways: Vec<(GatewayId, Boot, BatchSeq)>,
    /// Empty for a bootstrapped cluster, and before command set 10.
    pub ancestry: Ancestry,
}

/// One key with its value and what the store knows about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotRecord<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
    /// The number of the last mutation of this key; 1 and up, at most the header's.
    pub revision: Revision,
    /// The key's expiry time on the cluster clock. It may be in the past: an expired key is part of
    /// the state until it is removed.
    pub deadline: Option<ClusterTime>,
    /// Whether the record precedes its sorted position. This does not affect the state.
    pub is_early: bool,
}

/// The totals of a complete snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SnapshotEnd {
    /// The number of records.
    pub records: u64,
    /// Its length in bytes.
    pub bytes: u64,
}

/// Where and why a snapshot is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("at byte {offset}: {fault}")]
pub struct SnapshotError {
    /// The file offset: usually of the corrupt block, otherwise of the invalid field.
    pub offset: u64,
    /// The problem at that offset.
    pub fault: SnapshotFault,
}

/// What can be wrong with a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotFault {
    /// A declared length exceeds its limit, or is invalid for the block's kind.
    BadLength(u32),
    /// A block's kind is unknown, or is not allowed at this position.
    BadKind(u8),
    /// A field that has to be zero isn't.
    NotZero,
    /// A block's number does not match its position.
    BadNumber(u32),
    /// The first block lacks the magic number.
    BadMagic,
    /// This block or an earlier one is corrupt.
    BadChecksum,
    /// The format version is unsupported.
    UnknownVersion(u32),
    /// The checksum matches, but the header's fields are invalid.
    BadHeader,
    /// The checksum matches, but a record is malformed.
    BadRecord,
    /// The checksum matches, but a section is not one that this version knows.
    BadSection,
    /// A key occurs twice.
    DuplicateKey,
    /// A key is out of order.
    OutOfOrder,
    /// The footer's block or record count is wrong.
    BadCount,
    /// The file ends before its footer does.
    Cut,
    /// Bytes follow the footer.
    TrailingBytes,
}

impl fmt::Display for SnapshotFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotFault::BadLength(length) => {
                write!(f, "invalid block length {length} for its kind")
            }
            SnapshotFault::BadKind(kind) => write!(f, "unexpected block kind {kind}"),
            SnapshotFault::NotZero => f.write_str("reserved field is not zero"),
            SnapshotFault::BadNumber(number) => write!(f, "unexpected block number {number}"),
            SnapshotFault::BadMagic => f.write_str("not a raftkv snapshot"),
            SnapshotFault::BadChecksum => f.write_str("block checksum mismatch"),
            SnapshotFault::UnknownVersion(version) => {
                write!(f, "snapshot format {version}, expected {FORMAT_VERSION}")
            }
            SnapshotFault::BadHeader => f.write_str("invalid header fields"),
            SnapshotFault::BadSection => f.write_str("unknown or malformed section"),
            SnapshotFault::BadRecord => f.write_str("malformed record"),
            SnapshotFault::DuplicateKey => f.write_str("duplicate key"),
            SnapshotFault::OutOfOrder => f.write_str("keys out of order"),
            SnapshotFault::BadCount => f.write_str("footer counts do not match the contents"),
            SnapshotFault::Cut => f.write_str("the snapshot is truncated"),
            SnapshotFault::TrailingBytes => f.write_str("trailing bytes after the snapshot"),
        }
    }
}

impl SnapshotRecord<'_> {
    /// How many bytes it takes in its block.
    pub fn encoded_len(&self) -> usize {
        let deadline = if self.deadline.is_some() { 8 } else { 0 };
        RECORD_PREFIX_BYTES + deadline + self.key.len() + self.value.len()
    }
}

impl SnapshotHeader {
    /// Appends the payload of the header's block.
    ///
    /// # Panics
    /// The membership or the gateway list exceeds the cluster size limit.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.gateways.len() <= limits::MEMBERS + 1, "only members have gateways");
        let start = out.len();
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        let SnapshotHeader { cluster, id, membership_index, clock, revision, .. } = self;
        for number in [cluster.0, id.index.0, id.term.0, membership_index.0, clock.0, revision.0] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.digest.to_le_bytes());
        out.extend_from_slice(&self.used_bytes.to_le_bytes());
        out.extend_from_slice(&self.command_set.0.to_le_bytes());
        let length = u32::try_from(self.membership.len()).expect("limits::MEMBERS bounds it");
        out.extend_from_slice(&length.to_le_bytes());
        assert_eq!(out.len() - start, HEADER_PREFIX_BYTES);
        out.extend_from_slice(&self.membership);
        let names = self.gateways.partition_point(|(id, ..)| id.server < ANCESTRY_ROWS);
        let (before, after) = self.gateways.split_at(names);
        let ancestry = (0..).zip(self.ancestry.lineages().chunks(3)).map(|(number, lineages)| {
            let [a, b, c] = [0, 1, 2].map(|at| lineages.get(at).map_or(0, |it| it.0));
            let (incarnation, admitted) = (Incarnation(number), LogIndex(a));
            (GatewayId { server: ANCESTRY_ROWS, incarnation, admitted }, Boot(b), BatchSeq(c))
        });
        for (gateway, boot, seq) in before.iter().copied().chain(ancestry).chain(after.to_vec()) {
            let GatewayId { server, incarnation, admitted } = gateway;
            for number in [server.0, incarnation.0, admitted.0, boot.0, seq.0] {
                out.extend_from_slice(&number.to_le_bytes());
            }
        }
        let is_bounded = out.len() - start <= limits::SNAPSHOT_HEADER_BYTES;
        assert!(is_bounded, "limits::MEMBERS bounds it");
    }

    /// Decodes a payload that starts with [`MAGIC`] and has a valid checksum.
    pub(super) fn decode(payload: &[u8]) -> Result<SnapshotHeader, SnapshotFault> {
        let version = payload.get(8..12).map(LittleEndian::read_u32);
        let version = version.ok_or(SnapshotFault::BadHeader)?;
        if version != FORMAT_VERSION {
            return Err(SnapshotFault::UnknownVersion(version));
        }
        let (prefix, rest) =
            payload.split_at_checked(HEADER_PREFIX_BYTES).ok_or(SnapshotFault::BadHeader)?;
        let number = |at: usize| LittleEndian::read_u64(&prefix[at..at + 8]);
        let membership_bytes = LittleEndian::read_u32(&prefix[80..84]) as usize;
        let (membership, rest) =
            rest.split_at_checked(membership_bytes).ok_or(SnapshotFault::BadHeader)?;
        let command_set = CommandSet(LittleEndian::read_u32(&prefix[76..80]));
        let mut gateways = decode_gateways(rest)?;
        let ancestry = gateways
            .extract_if(.., |(id, ..)| id.server == ANCESTRY_ROWS && command_set.records_ancestry())
            .flat_map(|(id, boot, seq)| [id.admitted.0, boot.0, seq.0].map(Lineage));
        let ancestry = Ancestry::new(ancestry);
        if gateways.len() > limits::MEMBERS + 1 {
            return Err(SnapshotFault::BadHeader);
        }
        Ok(SnapshotHeader {
            cluster: ClusterId(number(12)),
            id: SnapshotId { index: LogIndex(number(20)), term: Term(number(28)) },
            membership_index: LogIndex(number(36)),
            membership: Bytes::copy_from_slice(membership),
            clock: ClusterTime(number(44)),
            revision: Revision(number(52)),
            digest: number(60),
            used_bytes: number(68),
            command_set,
            gateways,
            ancestry,
        })
    }
}

fn decode_gateways(bytes: &[u8]) -> Result<Vec<(GatewayId, Boot, BatchSeq)>, SnapshotFault> {
    let (rows, rest) = bytes.as_chunks::<GATEWAY_BYTES>();
    if !rest.is_empty() {
        return Err(SnapshotFault::BadHeader);
    }
    let gateway = |row: &[u8; GATEWAY_BYTES]| {
        let number = |at: usize| LittleEndian::read_u64(&row[at..at + 8]);
        let id = GatewayId {
            server: ServerId(number(0)),
            incarnation: Incarnation(number(8)),
            admitted: LogIndex(number(16)),
        };
        (id, Boot(number(24)), BatchSeq(number(32)))
    };
    let gateways: Vec<_> = rows.iter().map(gateway).collect();
    let is_ordered = gateways.is_sorted_by(|a, b| a.0 < b.0);
    is_ordered.then_some(gateways).ok_or(SnapshotFault::BadHeader)
}

/// A block's checksum. `before` is the previous block's checksum, `head` is the header, whose
/// checksum field is skipped, and `payload` is the payload in any number of parts.
pub(super) fn checksum(before: u32, head: &[u8; BLOCK_HEADER_BYTES], payload: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&before.to_le_bytes());
    hasher.update(&head[0..4]);
    hasher.update(&head[8..]);
    payload.iter().for_each(|part| hasher.update(part));
    hasher.finalize()
}

/// Cluster-wide state that a header stores as the gateway row of server 0, which no member can be.
/// It exists from command set 2, so the header's layout is the same in both versions.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ClusterRecord {
    /// The identity of a bootstrapped cluster, or zero.
    pub identity: Lineage,
    /// Its lag is zero before command set 5.
    pub wall_offset: WallOffset,
    /// The state has ACL users, so nothing may be served before it is loaded.
    pub has_users: bool,
    /// The logged memory limit in bytes, from command set 4; 0 means none.
    pub memory_limit: u64,
}

impl ClusterRecord {
    /// Its row, which sorts first; none if there is nothing to record.
    pub fn row(self) -> Option<(GatewayId, Boot, BatchSeq)> {
        let id = GatewayId {
            server: ServerId::ZERO,
            incarnation: Incarnation(self.identity.0),
            admitted: LogIndex(self.memory_limit),
        };
        (self != ClusterRecord::default()).then_some((
            id,
            Boot(self.wall_offset.lag_ms << 1 | u64::from(self.has_users)),
            BatchSeq(self.wall_offset.ms.cast_unsigned()),
        ))
    }
}

/// The last row of an incomplete copy. Release 0.4.0 reads it as the end of the cluster's name.
const INCOMPLETE_ROW: (GatewayId, Boot, BatchSeq) = (
    GatewayId { server: NAME_ROWS, incarnation: Incarnation(u64::MAX), admitted: LogIndex::ZERO },
    Boot::ZERO,
    BatchSeq::ZERO,
);

impl SnapshotHeader {
    pub fn cluster_record(&self) -> ClusterRecord {
        let Some(&row @ (id, flags, offset)) = self.gateways.first() else {
            return ClusterRecord::default();
        };
        let record = ClusterRecord {
            identity: Lineage(id.incarnation.0),
            wall_offset: WallOffset { ms: offset.0.cast_signed(), lag_ms: flags.0 >> 1 },
            has_users: flags.0 & 1 == 1,
            memory_limit: id.admitted.0,
        };
        if record.row() == Some(row) { record } else { ClusterRecord::default() }
    }

    /// All that it says about its cluster's lineage and earlier ones.
    pub fn known_ancestry(&self) -> Ancestry {
        match self.ancestry.lineages() {
            [] => Ancestry::new([self.cluster_record().identity]),
            _ => self.ancestry.clone(),
        }
    }

    /// The rows of `gateways` that belong to members.
    pub fn member_gateways(&self) -> &[(GatewayId, Boot, BatchSeq)] {
        let rows = &self.gateways[usize::from(self.cluster_record().row().is_some())..];
        &rows[..rows.partition_point(|(id, ..)| id.server != NAME_ROWS)]
    }

    /// The cluster's name, which only backups have.
    pub fn cluster_name(&self) -> Option<String> {
        let rows = self.gateways.iter().filter(|(id, ..)| id.server == NAME_ROWS);
        let words = rows.flat_map(|(id, boot, seq)| [id.admitted.0, boot.0, seq.0]);
        let name: Vec<_> = words.flat_map(u64::to_le_bytes).take_while(|byte| *byte != 0).collect();
        String::from_utf8(name).ok().filter(|name| !name.is_empty())
    }

    /// Whether this is a copy of a node's state that may lack acknowledged writes.
    pub fn is_incomplete(&self) -> bool {
        self.gateways.last() == Some(&INCOMPLETE_ROW)
    }

    /// Marks this as such a copy. A restore discards the gateways, so one may make way for the
    /// mark.
    pub fn mark_incomplete(&mut self) {
        self.gateways.truncate(limits::MEMBERS);
        self.gateways.push(INCOMPLETE_ROW);
    }

    /// Stores the cluster's name in rows after those of the members, if there is space for them.
    pub fn set_cluster_name(&mut self, name: &str) {
        self.gateways.retain(|(id, ..)| id.server != NAME_ROWS);
        let chunks = name.as_bytes().chunks(NAME_ROW_BYTES);
        if self.gateways.len() + chunks.len() > limits::MEMBERS + 1 {
            return;
        }
        for (number, chunk) in (0..).zip(chunks) {
            let mut row = [0; NAME_ROW_BYTES];
            row[..chunk.len()].copy_from_slice(chunk);
            let word = |at: usize| LittleEndian::read_u64(&row[at..]);
            let (incarnation, admitted) = (Incarnation(number), LogIndex(word(0)));
            let id = GatewayId { server: NAME_ROWS, incarnation, admitted };
            self.gateways.push((id, Boot(word(8)), BatchSeq(word(16))));
        }
    }
}

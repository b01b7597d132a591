//! Converts a snapshot to an RDB file, holding one key in memory at a time.
//!
//! A snapshot has the pages of all collections after their roots. The first pass therefore copies
//! the pages to a scratch file, from which the second pass loads those of each root that it meets.

use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::Range;

use raftkv_base::limits;
use raftkv_base::types::Revision;
use raftkv_proto::rdb;
use raftkv_proto::rdb::file::opcode;
use raftkv_proto::rdb::primitives::{push_length, push_string};
use raftkv_proto::rdb::{primitives, tag};
use raftkv_proto::snapshot::{Section, SnapshotHeader, SnapshotRecord};
use raftkv_proto::snapshot_decoder::{SnapshotDecoder, SnapshotItem};

use super::commands::collections::dump::export;
use super::commands::collections::dump::export::Exporter;
use super::engine::record::untagged;
use super::state::collection::Collection;
use super::state::functions::Library;
use super::state::scope::{ETCD_VERSIONS, FIELD_DEADLINES, LIBRARIES, PAGES, USERS};
use super::state::store::{RootHeader, Store};

const BUFFER_BYTES: usize = 256 * 1024;

/// What a file has, and what it cannot express.
#[derive(Debug, Default, Clone, Copy)]
pub struct Exported {
    /// The keys written.
    pub keys: u64,
    /// The function libraries written.
    pub libraries: u64,
    /// The keys whose lease became a TTL.
    pub leased_keys: u64,
    /// The ACL users, which are left out.
    pub users: u64,
    /// Whether etcd's API has keys, which are left out too.
    pub has_etcd_keys: bool,
}

/// Reads a snapshot from its start, and tells `progress` the size of each part that it has read.
fn each_item(
    snapshot: &mut (impl Read + Seek),
    progress: &mut impl FnMut(u64),
    mut visit: impl FnMut(SnapshotItem<'_>) -> io::Result<()>,
) -> io::Result<()> {
    snapshot.rewind()?;
    let (mut decoder, mut buffer) = (SnapshotDecoder::new(), vec![0; BUFFER_BYTES]);
    loop {
        let count = snapshot.read(&mut buffer)?;
        if count == 0 {
            return decoder.finish().map(drop).map_err(io::Error::other);
        }
        let mut bytes = &buffer[..count];
        while let Some(item) = decoder.decode(&mut bytes).map_err(io::Error::other)? {
            visit(item)?;
        }
        progress(count as u64);
    }
}

/// What the first pass finds.
#[derive(Default)]
struct Survey {
    header: Option<SnapshotHeader>,
    /// Has the snapshot's clock and leases, and no records.
    store: Store,
    /// Where the pages of each collection are in the scratch file, as pairs of strings.
    extents: BTreeMap<Vec<u8>, Vec<Range<u64>>>,
    has_field_deadlines: bool,
}

impl Survey {
    fn take(
        snapshot: &mut (impl Read + Seek),
        scratch: impl Write,
        progress: &mut impl FnMut(u64),
    ) -> io::Result<Survey> {
        let (mut survey, mut scratch, mut end) = (Survey::default(), BufWriter::new(scratch), 0);
        each_item(snapshot, progress, |item| {
            match item {
                SnapshotItem::Header(header) => {
                    if header.command_set > raftkv_base::types::CommandSet::NEWEST {
                        return Err(io::Error::other("the snapshot is from a newer release"));
                    }
                    (survey.store, survey.header) = (Store::of_snapshot(&header), Some(header));
                }
                SnapshotItem::Section(Section::Leases, bytes) => {
                    let restored = survey.store.leases.restore(bytes);
                    restored.ok_or(io::Error::other("the snapshot's leases are malformed"))?;
                }
                SnapshotItem::Record(record) => match survey.store.split(record.key) {
                    (FIELD_DEADLINES, _) => survey.has_field_deadlines = true,
                    (PAGES, key) => {
                        let mut pair = Vec::new();
                        push_string(&mut pair, record.key);
                        push_string(&mut pair, record.value);
                        scratch.write_all(&pair)?;
                        let id = key.iter().copied().take(RootHeader::ID.len()).collect();
                        let (extents, start) = (survey.extents.entry(id).or_default(), end);
                        end += pair.len() as u64;
                        match extents.last_mut() {
                            Some(last) if last.end == start => last.end = end,
                            _ => extents.push(start..end),
                        }
                    }
                    _ => {}
                },
                _ => {}
            }
            Ok(())
        })?;
        scratch.flush().map(|()| survey)
    }

    /// A store with the pages of one collection.
    fn load_pages(&self, id: &[u8], scratch: &mut (impl Read + Seek)) -> io::Result<Store> {
        let mut store = Store::of_snapshot(self.header.as_ref().expect("it precedes the records"));
        for extent in self.extents.get(id).into_iter().flatten() {
            scratch.seek(SeekFrom::Start(extent.start))?;
            let mut pairs = BufReader::new(scratch.take(extent.end - extent.start));
            while pairs.get_ref().limit() > 0 || !pairs.buffer().is_empty() {
                let mut next =
                    || primitives::string(&mut pairs, usize::MAX).map_err(io::Error::other);
                let (key, value, revision) = (&next()?, &next()?, Revision(1));
                store.restore(SnapshotRecord {
                    key,
                    value,
                    revision,
                    deadline: None,
                    is_early: false,
                });
            }
        }
        store.finish_restore();
        Ok(store)
    }
}

/// The file that is being written.
struct Output<W> {
    file: W,
    pending: Vec<u8>,
    checksum: rdb::Checksum,
    database: Option<u8>,
    exported: Exported,
}

impl<W: Write> Output<W> {
    fn flush_beyond(&mut self, bytes: usize) -> io::Result<()> {
        if self.pending.len() > bytes {
            self.checksum.update(&self.pending);
            self.file.write_all(&self.pending)?;
            self.pending.clear();
        }
        Ok(())
    }

    fn push_key(
        &mut self,
        survey: &Survey,
        record: SnapshotRecord<'_>,
        scratch: &mut (impl Read + Seek),
    ) -> io::Result<()> {
        let (store, (database, name)) = (&survey.store, survey.store.split(record.key));
        let lease = store.leases().of_key(record.key);
        let lease_end = lease.map(|id| store.leases().get(id, store.clock()).map(|it| it.deadline));
        let ends = [record.deadline, lease_end.map(|end| end.unwrap_or(store.clock()))];
        let deadline = ends.into_iter().flatten().min();
        if deadline.is_some_and(|deadline| deadline <= store.clock()) {
            return Ok(());
        }
        let is_root = record.revision != untagged(record.revision);
        let tree = is_root.then(|| Collection::decode(record.value));
        let is_paged = is_root && record.value[RootHeader::TAG] & RootHeader::HAS_PAGES != 0;
        let pages = is_paged.then(|| survey.load_pages(&record.value[RootHeader::ID], scratch));
        let pages = pages.transpose()?;
        let pages = pages.as_ref().unwrap_or(store);
        if tree.as_ref().is_some_and(|tree| tree.expired_fields(pages) == tree.stored_fields()) {
            return Ok(());
        }
        if self.database.replace(database) != Some(database) {
            self.pending.push(opcode::SELECT);
            push_length(&mut self.pending, database.into());
        }
        if let Some(deadline) = deadline {
            self.pending.push(opcode::EXPIRES_MS);
            self.pending.extend(store.unix_time(deadline).min(i64::MAX as u64).to_le_bytes());
        }
        self.pending.push(tree.as_ref().map_or(tag::STRING, export::tag));
        push_string(&mut self.pending, name);
        if let Some(tree) = &tree {
            let mut exporter = Exporter::new();
            while exporter.advance(pages, tree, &mut self.pending) {
                self.flush_beyond(BUFFER_BYTES)?;
            }
        } else {
            push_string(&mut self.pending, record.value);
        }
        self.exported.keys += 1;
        self.exported.leased_keys += u64::from(lease.is_some());
        Ok(())
    }
}

/// Writes the keys and libraries of `snapshot` to `file`. `scratch` must be empty. `progress` gets
/// sizes that add up to twice the snapshot's.
pub fn export(
    snapshot: &mut (impl Read + Seek),
    scratch: &mut (impl Read + Write + Seek),
    file: impl Write,
    mut progress: impl FnMut(u64),
) -> io::Result<Exported> {
    let survey = Survey::take(snapshot, &mut *scratch, &mut progress)?;
    let newest_tag = if survey.has_field_deadlines { tag::HASH_TTLS } else { tag::STREAM_3 };
    let pending = format!("REDIS{:04}", rdb::version_for(newest_tag)).into_bytes();
    let (checksum, exported) = (rdb::checksum(), Exported::default());
    let mut output = Output { file, pending, checksum, database: None, exported };
    each_item(snapshot, &mut progress, |item| {
        let SnapshotItem::Record(record) = item else { return Ok(()) };
        match survey.store.split(record.key).0 {
            ..limits::DATABASES => output.push_key(&survey, record, scratch)?,
            LIBRARIES => {
                let library = Library::decode(record.value).ok_or(io::ErrorKind::InvalidData)?;
                output.pending.push(tag::LIBRARY);
                push_string(&mut output.pending, library.source);
                output.exported.libraries += 1;
            }
            USERS => output.exported.users += 1,
            ETCD_VERSIONS => output.exported.has_etcd_keys = true,
            _ => {}
        }
        output.flush_beyond(BUFFER_BYTES)
    })?;
    output.pending.push(opcode::END);
    output.flush_beyond(0)?;
    output.file.write_all(&output.checksum.finalize().to_le_bytes())?;
    output.file.flush().map(|()| output.exported)
}

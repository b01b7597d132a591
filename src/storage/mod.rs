//! The data directory: durable WAL, snapshots and metadata, and their recovery after any stop.
//!
//! `wal` holds the log and `snapshot` the snapshot files; both use the disk abstraction in `io`.
//! [`recovery`] reads them at startup, [`quarantine`] handles a corrupt directory, [`restore`]
//! builds one from a snapshot, and [`inspection`] checks one without modifying it. `scrub`
//! rereads the files while the node runs.
//!
//! A failed write or sync is fatal: the process reports it and exits. It is never retried, and
//! corruption is never repaired silently.

pub mod error;
pub mod inspection;
pub mod io;
pub mod lock;
pub mod meta;
mod presence;
pub mod quarantine;
pub mod recovery;
pub mod restore;
mod scrub;
pub mod snapshot;
#[cfg(test)]
pub(crate) mod tests;
mod upkeep;
pub mod wal;

use std::os::fd::BorrowedFd;
use std::path::PathBuf;

use bytes::Bytes;
pub use error::{DiskError, StorageError};
use io::disk::{Disk, Done, Open, Token};
use io::real::RealDisk;
use meta::{DirectoryState, Meta};
use recovery::Place;
use snapshot::catalog::SnapshotCatalog;
pub use snapshot::files::SnapshotEvent;
use snapshot::files::Snapshots;
pub use snapshot::reader::ChunkRead;
use wal::compaction::Compaction;
use wal::preallocate::Preallocator;
use wal::segment::{FIRST_RECORD, Owner};
use wal::writer::Writer;

use crate::config::SyncMode;
use crate::limits::{self, scaled};
use crate::proto::entry::{LogWrite, Recovered};
use crate::proto::stored_log::RecoveredPrefix;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::{
    Boot, ClusterId, DiskSpace, DispensableLog, Divergence, Identity, Lineage, LogIndex, LogSpace,
    Nonce, ServerId, SnapshotId, SnapshotKind, WalSeq,
};

/// The directory to open, and its expected owner.
#[derive(Clone, Debug)]
pub struct Options {
    /// The data directory, which is created if it is missing.
    pub dir: PathBuf,
    /// The cluster's name.
    pub cluster: String,
    /// This node's ID.
    pub server: ServerId,
    /// Whether the configuration lists other nodes, as initial members or to join. They may hold
    /// the data that a corrupt directory has lost.
    pub has_others: bool,
    /// How a write becomes durable.
    pub sync: SyncMode,
    /// The size of a new segment, rounded up to a block.
    pub segment_bytes: u64,
}

/// What a directory is opened for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    /// Run a node.
    Serve,
    /// Build the directory from a snapshot.
    Restore,
    /// Read its data to seed a new cluster.
    Rescue,
    /// Like `Serve`, but most of the log stays on disk.
    Stream,
}

/// An open data directory.
pub struct Storage {
    disk: Box<dyn Disk>,
    dir: PathBuf,
    meta: Meta,
    writer: Writer,
    snapshots: Snapshots,
    done: Vec<Done>,
    engine: (&'static str, String),
    /// A fatal error from a method that could not return it. The next call returns it.
    failed: Option<StorageError>,
    upkeep: upkeep::Upkeep,
    /// See [`Storage::remove_log_early`].
    removed_log: Option<DispensableLog>,
    scrub: scrub::Scrub,
    prefix: RecoveredPrefix,
    /// `None` on a simulated disk.
    presence: Option<presence::Presence>,
    /// Held until the storage is closed or the process exits. Declared after `disk` to drop last.
    _lock: Option<lock::Lock>,
}

impl Storage {
    /// Locks the directory, reads or creates its meta file, finds the newest snapshot, recovers the
    /// log, and durably increments the boot counter.
    ///
    /// # Errors
    /// The directory cannot be used as it is. It is left unchanged, except that an unacknowledged
    /// write may have been truncated.
    pub fn open(options: &Options) -> Result<(Storage, Recovered), StorageError> {
        Storage::open_for(options, Purpose::Serve)
    }

    /// Opens the directory on `disk`, or on the real one, and leaves most of the log on disk.
    pub(crate) fn open_streaming(
        disk: Option<Box<dyn Disk>>,
        options: &Options,
    ) -> Result<(Storage, Recovered), StorageError> {
        match disk {
            Some(disk) => Storage::recover_on(disk, options, Purpose::Stream),
            None => Storage::open_for(options, Purpose::Stream),
        }
    }

    /// Opens the last surviving directory of a cluster. Nothing is quarantined, even if it is an
    /// old copy or has diverged ([`Recovered::recovering`] reports that), and corruption is an
    /// error.
    ///
    /// # Errors
    /// As [`Storage::open`].
    pub fn open_to_rescue(options: &Options) -> Result<(Storage, Recovered), StorageError> {
        Storage::open_for(options, Purpose::Rescue)
    }

    fn open_for(options: &Options, purpose: Purpose) -> Result<(Storage, Recovered), StorageError> {
        // The directory must exist before it can be locked.
        io::real::make_directory(&options.dir)?;
        let lock = lock::acquire(&options.dir)?;
        let mut disk = RealDisk::open(options.sync, &options.dir, &lock.file)?;
        restore::put_back(&mut disk, &options.dir)?;
        let engine = disk.engine();
        let (mut storage, recovered) = Storage::recover_on(Box::new(disk), options, purpose)?;
        storage.engine = engine;
        storage.presence = presence::Presence::new(&options.dir);
        storage._lock = Some(lock);
        Ok((storage, recovered))
    }

    /// Like [`Storage::open`], but on the given disk and without a lock.
    ///
    /// # Errors
    /// As [`Storage::open`].
    pub fn open_on(
        disk: Box<dyn Disk>,
        options: &Options,
    ) -> Result<(Storage, Recovered), StorageError> {
        Storage::recover_on(disk, options, Purpose::Serve)
    }

    fn recover_on(
        mut disk: Box<dyn Disk>,
        options: &Options,
        purpose: Purpose,
    ) -> Result<(Storage, Recovered), StorageError> {
        let serves = matches!(purpose, Purpose::Serve | Purpose::Stream);
        let disk_mut = &mut *disk;
        disk_mut.create_directory(&options.dir)?;
        let mut meta = own_meta(disk_mut, options)
            .map_err(|error| quarantine::unknown_owner(options, error))?;
        if purpose != Purpose::Restore && meta.standing == DirectoryState::Unfinished {
            return Err(StorageError::Unfinished { file: meta::path(&options.dir) });
        }
        let mut rejection = quarantine::rejection_reason(&meta);
        if let Some(why) = rejection.as_deref().filter(|_| serves) {
            quarantine::begin_rejected(disk_mut, options, &mut meta, why)?;
        }
        match quarantine::pending_reason(disk_mut, options, &meta)? {
            Some(why) if purpose == Purpose::Rescue => rejection = Some(why),
            _ => quarantine::finish(disk_mut, options, &mut meta)?,
        }
        let (mut catalog, place, (mut found, prefix, reader)) =
            match read_files(disk_mut, options, &meta, purpose) {
                Err(error @ StorageError::Corrupt { .. }) if serves => {
                    quarantine::begin(disk_mut, options, &mut meta, error)?;
                    read_files(disk_mut, options, &meta, purpose)?
                }
                read => read?,
            };
        catalog.put_aside(disk_mut)?;
        let newest = catalog.newest.as_ref().map(|(header, _)| &header.membership[..]);
        let recovering = quarantine::recovering(
            &mut meta,
            options,
            newest,
            &[&prefix.markers[..], &found.entries].concat(),
        );
        let recovering = recovering.or(rejection.filter(|_| purpose == Purpose::Rescue));
        meta.boot = meta.boot.next();
        if !is_on(Mutation::BootNotSaved) || meta.boot == Boot::ZERO.next() {
            meta.replace(disk_mut, &options.dir)?;
        }
        meta.keep_spare(disk_mut, &options.dir)?;
        let identity = Identity {
            cluster: meta.cluster,
            server: meta.server,
            incarnation: meta.incarnation,
            boot: meta.boot,
            nonce: Nonce(disk_mut.random()?),
        };
        let recovered = Recovered {
            identity,
            lineage: meta.lineage,
            hard_state: wal::replay::with_term(found.hard_state, catalog.newest_id()),
            snapshot: catalog.newest.clone(),
            entries: std::mem::take(&mut found.entries),
            known_peers: meta.peers.clone(),
            recovering,
        };
        let Place { log, names, owner, segment_bytes, .. } = place;
        let mut compaction = Compaction::new(log.clone(), names, std::mem::take(&mut found.passed));
        compaction.reader = reader;
        let preallocator = Preallocator::new(log, names, owner, segment_bytes, found.next.take());
        let mut storage = Storage {
            writer: Writer::new(found, preallocator, compaction),
            snapshots: Snapshots::new(catalog),
            done: Vec::new(),
            disk,
            dir: options.dir.clone(),
            meta,
            engine: ("simulated", String::new()),
            failed: None,
            upkeep: upkeep::Upkeep::default(),
            removed_log: None,
            scrub: scrub::Scrub::default(),
            prefix,
            presence: None,
            _lock: None,
        };
        storage.begin()?;
        Ok((storage, recovered))
    }

    /// Finishes the previous process's work before the first write. A pending reset becomes durable
    /// before anything that depends on it is acknowledged; on a full disk, it stays first in the
    /// queue. Obsolete files are removed, because no node has their contents in memory any more.
    /// Preallocation starts, and continues with each completion.
    fn begin(&mut self) -> Result<(), StorageError> {
        self.snapshots.go_on_sweeping(&mut *self.disk)?;
        self.compact(self.snapshots.covered())?;
        self.writer.submit(&mut *self.disk)?;
        self.complete()?;
        while self.writer.is_reset_due() && self.writer.is_under_way() {
            self.disk.wait()?;
            self.complete()?;
        }
        Ok(())
    }

    /// Queues a write for the next disk write, without doing I/O. `seq` must increase.
    pub fn append(&mut self, seq: WalSeq, write: &LogWrite) {
        self.writer.append(seq, write);
    }

    /// Starts a disk write of everything queued, unless one is in flight.
    ///
    /// # Errors
    /// Any error is fatal: see [`StorageError`].
    pub fn submit(&mut self) -> Result<(), StorageError> {
        self.check()?;
        self.writer.submit(&mut *self.disk)
    }

    /// Returns a deferred error, if any. An error that occurs after the turn's completions must
    /// still end the turn before anything is sent.
    ///
    /// # Errors
    /// Any error is fatal: see [`StorageError`].
    pub fn check(&mut self) -> Result<(), StorageError> {
        self.failed.take().map_or(Ok(()), Err)
    }

    /// Readable when [`Storage::complete`] has work to do. The caller must not read from it.
    pub fn completion_fd(&self) -> BorrowedFd<'_> {
        self.disk
            .completion_fd()
            .expect("only a simulated disk has no descriptor, and the simulator does not use it")
    }

    /// Whether [`complete`](Storage::complete) has work to do. The descriptor alone is not enough:
    /// it is also readable when only a part of an operation has completed.
    ///
    /// # Errors
    /// Any error is fatal: see [`StorageError`].
    pub fn has_completion(&mut self) -> Result<bool, StorageError> {
        self.disk.reap(&mut self.done)?;
        Ok(self.failed.is_some() || !self.done.is_empty())
    }

    /// Processes completions. If more writes became durable, returns the last of them; all earlier
    /// ones are durable too.
    ///
    /// # Errors
    /// Any error is fatal: see [`StorageError`].
    pub fn complete(&mut self) -> Result<Option<WalSeq>, StorageError> {
        self.check()?;
        let mut through = None;
        let mut done = std::mem::take(&mut self.done);
        self.disk.reap(&mut done)?;
        for Done { token, result } in done.drain(..) {
            self.upkeep.note_completion(token);
            let disk = &mut *self.disk;
            match token {
                Token::Snapshot(kind) => self.snapshots.ended(disk, kind, result)?,
                Token::Sweep => self.snapshots.swept(disk, result)?,
                Token::Read if self.scrub.is_in_flight => self.scrub_read_ended(result)?,
                Token::Read => self.snapshots.read_ended(disk, result)?,
                Token::Compact if self.writer.compaction.reader.is_busy() => {
                    self.writer.compaction.read_ended(disk, result?)?
                }
                Token::Log | Token::Fill | Token::Prepare | Token::Compact => {
                    let result = result.map(|_| ());
                    through = self.writer.ended(disk, token, result)?.or(through);
                }
            }
        }
        self.done = done;
        self.release_obsolete_file();
        self.writer.go_on(&mut *self.disk)?;
        Ok(through)
    }

    /// The oldest pending snapshot event. Drain these in every turn, after [`Storage::complete`]. A
    /// read of a removed snapshot produces an event without any I/O, so only
    /// [`has_snapshot_event`](Storage::has_snapshot_event) reveals it.
    pub fn next_snapshot_event(&mut self) -> Option<SnapshotEvent> {
        self.snapshots.next_event()
    }

    /// Whether a snapshot event is pending.
    pub fn has_snapshot_event(&self) -> bool {
        self.snapshots.has_event()
    }

    /// Queues snapshot bytes, which are written in the background but not yet made durable. Offset
    /// 0 starts a new file and abandons an unfinished one of the same kind; any other `offset` must
    /// continue the previous write. Bytes of an abandoned snapshot are ignored.
    ///
    /// # Errors
    /// Any [`StorageError`] is fatal. A full disk is reported as [`SnapshotEvent::Full`] instead.
    ///
    /// # Panics
    /// More than [`limits::SNAPSHOT_QUEUE_BYTES`] are queued and not yet reported as
    /// [`SnapshotEvent::Written`].
    pub fn write_snapshot(
        &mut self,
        kind: SnapshotKind,
        id: SnapshotId,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), StorageError> {
        self.snapshots.write(&mut *self.disk, kind, id, offset, bytes)
    }

    /// Makes a complete snapshot of `length` bytes durable under its final name, then reports
    /// [`SnapshotEvent::Durable`] and removes all but the newest two snapshots.
    ///
    /// # Errors
    /// Any [`StorageError`] is fatal. A full disk is reported as [`SnapshotEvent::Full`] instead.
    pub fn finish_snapshot(
        &mut self,
        kind: SnapshotKind,
        id: SnapshotId,
        length: u64,
    ) -> Result<(), StorageError> {
        self.snapshots.finish(&mut *self.disk, kind, id, length)
    }

    /// Abandons the unfinished snapshot of this kind, if any. No event follows, except that a
    /// snapshot that was about to become durable may still do so.
    ///
    /// # Errors
    /// Any error is fatal: see [`StorageError`].
    pub fn abandon_snapshot(&mut self, kind: SnapshotKind) -> Result<(), StorageError> {
        self.snapshots.abandon(&mut *self.disk, kind)
    }

    /// Reads a chunk of a durable snapshot in the background, and reports [`SnapshotEvent::Read`].
    /// Duplicate requests are merged, and those beyond [`limits::SNAPSHOT_READS`] are dropped.
    ///
    /// # Errors
    /// Any error is fatal: see [`StorageError`].
    pub fn read_snapshot(&mut self, chunk: ChunkRead) -> Result<(), StorageError> {
        self.snapshots.read(&mut *self.disk, chunk)
    }

    /// The durable snapshots, oldest first, at most two, with their lengths in bytes.
    pub fn snapshots(&self) -> impl Iterator<Item = (SnapshotId, u64)> {
        self.snapshots.kept()
    }

    /// Removes whole segments up to `through` in the background. The log after the second newest
    /// snapshot is kept, so that this snapshot can replace a corrupt newest one. If there is only
    /// one snapshot, it is the bound.
    ///
    /// # Errors
    /// Any error is fatal: see [`StorageError`].
    pub fn compact(&mut self, through: LogIndex) -> Result<(), StorageError> {
        let through = match is_on(Mutation::CompactsPastSnapshot) {
            true => LogIndex(u64::MAX),
            false => through.min(self.snapshots.covered()),
        };
        self.writer.compact(&mut *self.disk, through)
    }

    /// The free space left for the log.
    pub fn log_space(&self) -> LogSpace {
        match self.missing_log() {
            Some(_) => LogSpace { state: DiskSpace::Exhausted, entry_bytes: 0 },
            None => self.writer.log_space(),
        }
    }

    /// Retries allocation on a full disk. Call it about once a second while space is not ample.
    pub fn retry_allocation(&mut self) {
        // The space of a log that was removed early is for the snapshot, unless a vote needs it.
        if self.missing_log().is_some() && !self.writer.is_stuck() {
            return;
        }
        if let Err(error) = self.writer.retry_allocation(&mut *self.disk) {
            self.failed = Some(error);
        }
    }

    /// The I/O engine, `uring` or `thread`, and why it was chosen.
    pub fn engine(&self) -> (&'static str, String) {
        self.engine.clone()
    }

    /// Durably records a peer's newest process in the meta file, blocking only if it has changed.
    /// Returns `false` if the disk is full and nothing was recorded.
    ///
    /// # Errors
    /// Any error is fatal: see [`StorageError`].
    pub fn record_peer(&mut self, peer: Identity) -> Result<bool, StorageError> {
        assert_eq!(peer.cluster, self.meta.cluster);
        let before = self.meta.peers.clone();
        if !self.meta.note_peer(&self.dir, peer)? {
            return Ok(true);
        }
        let is_kept = self.meta.replace_unless_full(&mut *self.disk, &self.dir)?;
        if !is_kept {
            self.meta.peers = before;
        }
        Ok(is_kept)
    }

    /// Durably records that the cluster of `lineage` has admitted this empty directory. Blocks only
    /// if the lineage changes.
    ///
    /// # Errors
    /// A disk operation failed. The error is fatal.
    pub fn adopt_lineage(&mut self, lineage: Lineage) -> Result<(), StorageError> {
        if self.meta.lineage == lineage {
            return Ok(());
        }
        self.meta.adopt(lineage);
        self.meta.replace(&mut *self.disk, &self.dir)
    }

    /// Durably marks the directory as an old copy, after a peer has seen a later boot of it.
    /// Otherwise, repeated restarts could raise its boot counter past what the peers remember, and
    /// it would pass for the original. The next open quarantines its files.
    ///
    /// # Errors
    /// A disk operation failed. The error is fatal.
    pub fn note_old_copy(&mut self) -> Result<(), StorageError> {
        if self.meta.standing == DirectoryState::OldCopy {
            return Ok(());
        }
        self.meta.standing = DirectoryState::OldCopy;
        self.meta.replace(&mut *self.disk, &self.dir)
    }

    /// Durably records that this node's state diverged from the majority's, so that it does not
    /// restart with the same state.
    ///
    /// # Errors
    /// Always fails, with [`StorageError::Diverged`] or a disk error.
    pub fn note_divergence(&mut self, divergence: Divergence) -> Result<(), StorageError> {
        self.meta.standing = DirectoryState::Contradicted(divergence);
        self.meta.replace(&mut *self.disk, &self.dir)?;
        Err(StorageError::Diverged { file: meta::path(&self.dir), divergence })
    }

    /// Shuts down cleanly: writes the queue, waits for operations in flight, and seals the log.
    ///
    /// # Errors
    /// A disk operation failed. The log is then in the same state as after a crash.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.report_unrepaired();
        if self.missing_log().is_some() {
            log::warn!(
                "stopping without a snapshot of the log that was removed to make space; the next \
                 start will quarantine the data directory, and this node must then be readmitted"
            );
        }
        self.writer.stop();
        self.snapshots.stop();
        self.submit()?;
        while self.writer.is_under_way() || self.snapshots.is_under_way() {
            self.disk.wait()?;
            self.complete()?;
            self.submit()?;
        }
        if !self.writer.seal(&mut *self.disk, self.meta.boot)? {
            return Ok(());
        }
        while self.writer.is_under_way() {
            self.disk.wait()?;
            self.complete()?;
        }
        self.writer.sync(&mut *self.disk)
    }
}

fn segment_size(configured: u64) -> u64 {
    let bounded = configured.clamp(limits::SEGMENT_BYTES_MIN, limits::SEGMENT_BYTES_MAX);
    bounded.next_multiple_of(FIRST_RECORD)
}

/// Reads the snapshots and the log.
fn read_files(
    disk: &mut dyn Disk,
    options: &Options,
    meta: &Meta,
    purpose: Purpose,
) -> Result<(SnapshotCatalog, Place, recovery::Found), StorageError> {
    let log = options.dir.join("log");
    disk.create_directory(&log)?;
    let catalog = SnapshotCatalog::open(disk, &options.dir, meta.cluster)?;
    let names = disk.open(&log, Open::Directory)?;
    let segment_bytes = segment_size(options.segment_bytes);
    let place = Place { log, names, owner: Owner::of(meta), boot: meta.boot, segment_bytes };
    let kept_bytes = (purpose == Purpose::Stream)
        .then_some(scaled(limits::LOG_TAIL_BYTES).min(segment_bytes / 32) as usize);
    match recovery::recover_keeping(disk, &place, &catalog, kept_bytes) {
        Ok(found) => Ok((catalog, place, found)),
        Err(error) => {
            disk.close(names);
            disk.close(catalog.names);
            Err(error)
        }
    }
}

/// Checks that a directory belongs to the configured node and cluster.
///
/// # Errors
/// [`StorageError::Foreign`] if it does not.
pub fn check_owner(meta: &Meta, options: &Options) -> Result<(), StorageError> {
    let path = meta::path(&options.dir);
    let named = ClusterId::from_name(&options.cluster);
    let cluster_name: String = options.cluster.escape_debug().collect();
    if meta.named != named || meta.cluster_name != cluster_name {
        let what = format!("cluster {:?}, not {:?}", meta.cluster_name, cluster_name);
        return Err(StorageError::foreign(&path, 0, what));
    }
    if meta.server != options.server {
        let what = format!("server {}, not {}", meta.server, options.server);
        return Err(StorageError::foreign(&path, 0, what));
    }
    Ok(())
}

/// Reads the meta file, or creates it if the directory has no log or snapshot.
fn own_meta(disk: &mut dyn Disk, options: &Options) -> Result<Meta, StorageError> {
    let path = meta::path(&options.dir);
    if let Some(meta) = Meta::read(disk, &options.dir)? {
        check_owner(&meta, options)?;
        if meta.boot == Boot::ZERO {
            // The first start was killed, perhaps before this file's name was durable. The log,
            // which is created next, must never exist without it.
            meta::sync_directory(disk, &options.dir)?;
        }
        return Ok(meta);
    }
    for (held, what) in [
        (!wal::segment::numbers(disk, &options.dir.join("log"))?.is_empty(), "a log"),
        (!snapshot::catalog::ids(disk, &options.dir.join("snap"))?.is_empty(), "a snapshot"),
    ] {
        if held {
            let what = format!("the file is missing, but {what} exists");
            return Err(StorageError::corrupt(&path, 0, what));
        }
    }
    let meta = Meta::new(disk, options, Lineage::ZERO, DirectoryState::Sound)?;
    meta.replace(disk, &options.dir)?;
    Ok(meta)
}

//! Builds a data directory from a snapshot, for a restore or after permanent loss of quorum.
//!
//! The directory is marked unfinished until the snapshot is durable under its final name, so
//! startup cannot mistake an interrupted restore for an empty directory. Previous contents are
//! quarantined, never deleted. These operations block and require the node to be stopped.
//!
//! If the new contents are not finished, the previous ones are put back: by the tool, or after a
//! crash when the directory is next opened. An empty file beside the previous contents shows whose
//! files `log` and `snap` hold, so that this can itself be interrupted and repeated. On one mount, it
//! only renames and removes files, and so works on a full disk.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{
    ClusterId, Identity, Incarnation, Lineage, SnapshotId, SnapshotKind, WalSeq,
};
use raftkv_proto::entry::{Entry, HardState, LogWrite};

use super::error::{DiskError, StorageError};
use super::io::disk::{Disk, FileKind, Open};
use super::io::real;
use super::io::real::RealDisk;
use super::meta::{DirectoryState, Meta, sync_directory};
use super::quarantine::move_files;
use super::snapshot::files::SnapshotEvent;
use super::{Options, Purpose, Storage, lock, meta, sync_record};

/// The empty file that marks a directory whose data will come from a restored node.
pub const AWAITS_RESTORE: &str = "awaits-restore";

/// The name of the empty file in `before-*` while `log` and `snap` have only old files.
const MOVING: &str = "moving";

/// Builds a data directory from a snapshot.
pub struct DirectoryBuilder {
    storage: Storage,
    identity: Identity,
    id: SnapshotId,
    queued: u64,
    written: u64,
    /// The directory's metadata from before, if the node keeps its identity.
    kept: Option<Meta>,
    /// The term, the vote and the entries after the snapshot, if the log continues.
    log: Option<(HardState, Vec<Entry>)>,
}

/// Whether a directory that contains `name` can still count as empty.
fn is_ignorable(name: &str) -> bool {
    name == "LOCK" || name == "lost+found" || name == AWAITS_RESTORE
}

impl DirectoryBuilder {
    /// Starts building a directory of `lineage`. The directory must be missing or empty.
    ///
    /// # Errors
    /// [`StorageError::NotEmpty`], a lock error or a disk error.
    pub fn begin(options: &Options, lineage: Lineage) -> Result<DirectoryBuilder, StorageError> {
        real::make_directory(&options.dir)?;
        // Check before locking too, so that no lock file is created in an unrelated directory.
        expect_empty(&options.dir)?;
        let lock = lock::acquire(&options.dir)?;
        expect_empty(&options.dir)?;
        let mut disk = RealDisk::open(options.sync, &options.dir, &lock.file)?;
        let meta = Meta::new(&mut disk, options, lineage, DirectoryState::Unfinished)?;
        meta.replace(&mut disk, &options.dir)?;
        DirectoryBuilder::open_storage(disk, options, lock)
    }

    /// Checks that `directory` is missing or empty.
    ///
    /// # Errors
    /// [`StorageError::NotEmpty`], or a disk error.
    pub fn check_empty(directory: &Path) -> Result<(), StorageError> {
        if directory.exists() { expect_empty(directory) } else { Ok(()) }
    }

    /// Starts building a directory of `lineage` in place of an open one. The old files move to a
    /// subdirectory, whose path is also returned. With `keeps_identity`, the node stays the member that
    /// it was, so the caller must [continue its log](DirectoryBuilder::continue_with).
    ///
    /// # Errors
    /// A disk operation failed. Once the meta file is replaced, the directory is marked unfinished.
    pub fn begin_over(
        mut old: Storage,
        options: &Options,
        (lineage, keeps_identity): (Lineage, bool),
    ) -> Result<(DirectoryBuilder, PathBuf), StorageError> {
        let lock = old._lock.take();
        let old_meta = old.meta.clone();
        old.close()?;
        let lock = match lock {
            Some(lock) => lock,
            None => lock::acquire(&options.dir)?,
        };
        let mut disk = RealDisk::open(options.sync, &options.dir, &lock.file)?;
        let backup = backup_path(&options.dir, lineage);
        disk.create_directory(&backup)?;
        let mark = disk.open(&backup.join(MOVING), Open::New)?;
        disk.close(mark);
        old_meta.write_copy(&mut disk, &backup)?;
        let mut meta = Meta::new(&mut disk, options, lineage, DirectoryState::Unfinished)?;
        let kept = keeps_identity.then_some(old_meta);
        if let Some(kept) = &kept {
            meta.incarnation = kept.incarnation;
            // The record describes the old log. A directory without one is still usable.
            disk.remove(&options.dir.join(sync_record::NAME))?;
        }
        meta.replace(&mut disk, &options.dir)?;
        for name in ["log", "snap"] {
            move_files(&mut disk, &options.dir.join(name), &backup.join(name), &|_| true)?;
        }
        let moved = moved_mark(&mut disk, &backup)?;
        disk.rename(&backup.join(MOVING), &moved)?;
        sync_directory(&mut disk, &backup)?;
        sync_directory(&mut disk, &options.dir)?;
        Ok((
            DirectoryBuilder { kept, ..DirectoryBuilder::open_storage(disk, options, lock)? },
            backup,
        ))
    }

    fn open_storage(
        disk: RealDisk,
        options: &Options,
        lock: lock::Lock,
    ) -> Result<DirectoryBuilder, StorageError> {
        let (mut storage, recovered) =
            Storage::recover_on(Box::new(disk), options, Purpose::Restore)?;
        storage._lock = Some(lock);
        let (identity, id) = (recovered.identity, SnapshotId::default());
        Ok(DirectoryBuilder { storage, identity, id, queued: 0, written: 0, kept: None, log: None })
    }

    /// The directory's cluster.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Its lineage.
    pub fn lineage(&self) -> Lineage {
        self.storage.meta.lineage
    }

    /// The directory's random ID.
    pub fn incarnation(&self) -> Incarnation {
        self.identity.incarnation
    }

    /// Appends bytes to the snapshot.
    ///
    /// # Errors
    /// A disk error or [`StorageError::NoSpace`].
    pub fn write(&mut self, id: SnapshotId, bytes: Vec<u8>) -> Result<(), StorageError> {
        self.id = id;
        let mut bytes = Bytes::from(bytes);
        while !bytes.is_empty() {
            let chunk = bytes.split_to(bytes.len().min(limits::SNAPSHOT_WRITE_BYTES));
            let (offset, length) = (self.queued, chunk.len() as u64);
            self.storage.write_snapshot(SnapshotKind::Received, id, offset, chunk)?;
            self.queued += length;
            while self.queued - self.written > limits::SNAPSHOT_WRITE_AHEAD_BYTES {
                self.wait()?;
            }
        }
        Ok(())
    }

    /// Makes [`DirectoryBuilder::finish`] write this term, vote and log after the snapshot.
    pub fn continue_with(&mut self, hard_state: HardState, entries: Vec<Entry>) {
        self.log = Some((hard_state, entries));
    }

    fn write_log(
        &mut self,
        hard_state: HardState,
        entries: Vec<Entry>,
    ) -> Result<(), StorageError> {
        let mut entries = entries.into_iter().peekable();
        let mut write =
            LogWrite { reset: Some(self.id), hard_state: Some(hard_state), ..LogWrite::default() };
        for seq in (1..).map(WalSeq) {
            self.storage.append(seq, &std::mem::take(&mut write));
            self.storage.submit()?;
            while self.storage.complete()? != Some(seq) {
                self.storage.submit()?;
                if self.storage.writer.is_stuck() {
                    return Err(StorageError::NoSpace { directory: self.storage.dir.clone() });
                }
                self.storage.disk.wait()?;
            }
            let mut bytes = 0;
            while let Some(entry) = entries.next_if(|_| bytes < limits::SNAPSHOT_WRITE_BYTES) {
                bytes += size_of::<Entry>() + entry.payload.len();
                write.entries.push(entry);
            }
            if write.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Makes the snapshot durable and marks the directory as usable.
    ///
    /// # Errors
    /// As [`DirectoryBuilder::write`].
    pub fn finish(mut self) -> Result<(), StorageError> {
        let (kind, id, length) = (SnapshotKind::Received, self.id, self.queued);
        self.storage.finish_snapshot(kind, id, length)?;
        while !self.wait()? {}
        self.log
            .take()
            .map_or(Ok(()), |(hard_state, entries)| self.write_log(hard_state, entries))?;
        if let Some(mut kept) = self.kept.take() {
            kept.adopt(self.storage.meta.lineage);
            self.storage.meta = kept;
        }
        self.storage.meta.standing = DirectoryState::Sound;
        let Storage { meta, disk, dir, .. } = &mut self.storage;
        meta.replace(&mut **disk, dir)?;
        // The mark has no meaning in a finished directory, and a restore has none.
        let mark = moved_mark(&mut **disk, &backup_path(dir, meta.lineage));
        let _best_effort = mark.and_then(|mark| disk.remove(&mark));
        self.storage.close()
    }

    /// Waits for snapshot events. Returns whether the snapshot is durable.
    fn wait(&mut self) -> Result<bool, StorageError> {
        let mut is_durable = false;
        loop {
            let mut has_event = false;
            while let Some(event) = self.storage.next_snapshot_event() {
                has_event = true;
                match event {
                    SnapshotEvent::Written { through, .. } => self.written = through,
                    SnapshotEvent::Durable { .. } => is_durable = true,
                    SnapshotEvent::Read { .. } => {}
                    SnapshotEvent::Full { .. } => {
                        return Err(StorageError::NoSpace { directory: self.storage.dir.clone() });
                    }
                }
            }
            if has_event {
                return Ok(is_durable);
            }
            if self.storage.snapshots.is_under_way() || self.storage.writer.is_under_way() {
                self.storage.disk.wait()?;
            }
            self.storage.complete()?;
        }
    }
}

fn backup_path(directory: &Path, lineage: Lineage) -> PathBuf {
    directory.join(format!("before-{:016x}", lineage.0))
}

/// The path of the empty file in `before-*` while `log` and `snap` have only new files. It includes
/// the number of old files, and so no longer matches once an operator has moved one of them back.
fn moved_mark(disk: &mut dyn Disk, backup: &Path) -> Result<PathBuf, DiskError> {
    let mut count = 0;
    for folder in ["log", "snap"].map(|name| backup.join(name)) {
        count += if disk.kind(&folder)?.is_some() { disk.list(&folder)?.len() } else { 0 };
    }
    Ok(backup.join(format!("moved-{count}")))
}

/// Puts the old files back if [`DirectoryBuilder::begin_over`] was not followed by a successful
/// [`DirectoryBuilder::finish`]. Returns whether that was the case.
///
/// # Errors
/// A lock error or a disk error.
pub fn undo_unfinished(directory: &Path) -> Result<bool, StorageError> {
    let mut disk = RealDisk::blocking(directory)?;
    if unfinished_backup(&mut disk, directory).is_none() {
        return Ok(false);
    }
    let _lock = lock::acquire(directory)?;
    put_back(&mut disk, directory)
}

/// Where the old files are, if the directory is unfinished. Opening it reports any other problem.
fn unfinished_backup(disk: &mut dyn Disk, directory: &Path) -> Option<PathBuf> {
    let meta = Meta::read(disk, directory).ok()??;
    (meta.standing == DirectoryState::Unfinished).then(|| backup_path(directory, meta.lineage))
}

/// [`undo_unfinished`] for a caller that holds the lock.
pub(super) fn put_back(disk: &mut dyn Disk, directory: &Path) -> Result<bool, StorageError> {
    let Some(backup) = unfinished_backup(disk, directory) else { return Ok(false) };
    let folders = ["log", "snap"].map(|name| (backup.join(name), directory.join(name)));
    let moved = moved_mark(disk, &backup)?;
    if disk.kind(&meta::path(&backup))?.is_none() {
        return Ok(false);
    }
    if disk.kind(&moved)?.is_some() {
        for (_, folder) in &folders {
            for (name, _) in disk.list(folder)?.iter().filter(|it| it.1 == FileKind::Regular) {
                disk.remove(&folder.join(name))?;
            }
            sync_directory(disk, folder)?;
        }
        disk.rename(&moved, &backup.join(MOVING))?;
    }
    // Releases before 0.6.0 leave no mark.
    if disk.kind(&backup.join(MOVING))?.is_none() {
        return Ok(false);
    }
    sync_directory(disk, &backup)?;
    folders.iter().try_for_each(|(old, folder)| move_files(disk, old, folder, &|_| true))?;
    disk.rename(&meta::path(&backup), &meta::path(directory))?;
    sync_directory(disk, directory)?;
    disk.remove(&backup.join(MOVING))?;
    for empty in folders.iter().map(|(old, _)| old).chain([&backup]) {
        disk.remove_directory(empty);
    }
    log::warn!(
        "a recovery of this data directory was interrupted; its old files are back in place"
    );
    Ok(true)
}

fn expect_empty(directory: &Path) -> Result<(), StorageError> {
    let failed = |source| DiskError::new("list", directory, source);
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        let path = directory.join(&name);
        // These two may be mount points.
        if matches!(&*name, "log" | "snap") && path.is_dir() && expect_empty(&path).is_ok() {
            continue;
        }
        if !is_ignorable(&name) {
            return Err(StorageError::NotEmpty { directory: directory.to_path_buf(), name });
        }
    }
    Ok(())
}

//! Builds a data directory from a snapshot, for a restore or after permanent loss of quorum.
//!
//! The directory is marked unfinished until the snapshot is durable under its final name, so
//! startup cannot mistake an interrupted restore for an empty directory. Previous contents are
//! quarantined, never deleted. These operations block and require the node to be stopped.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::error::{DiskError, StorageError};
use super::io::disk::Disk;
use super::io::real;
use super::io::real::RealDisk;
use super::meta::{DirectoryState, Meta, sync_directory};
use super::snapshot::files::SnapshotEvent;
use super::{Options, Purpose, Storage, lock};
use crate::limits;
use crate::types::{ClusterId, Identity, Incarnation, Lineage, SnapshotId, SnapshotKind};

/// The empty file that marks a directory whose data will come from a restored node.
#[doc(hidden)]
pub const AWAITS_RESTORE: &str = "awaits-restore";

/// Builds a data directory from a snapshot.
pub struct DirectoryBuilder {
    storage: Storage,
    identity: Identity,
    id: SnapshotId,
    queued: u64,
    written: u64,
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
    /// subdirectory, whose path is also returned.
    ///
    /// # Errors
    /// A disk operation failed. Once the meta file is replaced, the directory is marked unfinished.
    pub fn begin_over(
        mut old: Storage,
        options: &Options,
        lineage: Lineage,
    ) -> Result<(DirectoryBuilder, PathBuf), StorageError> {
        let lock = old._lock.take();
        let old_meta = old.meta.clone();
        old.close()?;
        let lock = match lock {
            Some(lock) => lock,
            None => lock::acquire(&options.dir)?,
        };
        let mut disk = RealDisk::open(options.sync, &options.dir, &lock.file)?;
        let backup = options.dir.join(format!("before-{:016x}", lineage.0));
        disk.create_directory(&backup)?;
        old_meta.replace(&mut disk, &backup)?;
        let meta = Meta::new(&mut disk, options, lineage, DirectoryState::Unfinished)?;
        meta.replace(&mut disk, &options.dir)?;
        for name in ["log", "snap"] {
            super::quarantine::move_files(&mut disk, &options.dir.join(name), &backup.join(name))?;
        }
        sync_directory(&mut disk, &backup)?;
        sync_directory(&mut disk, &options.dir)?;
        Ok((DirectoryBuilder::open_storage(disk, options, lock)?, backup))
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
        Ok(DirectoryBuilder { storage, identity, id, queued: 0, written: 0 })
    }

    /// The directory's cluster.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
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

    /// Makes the snapshot durable and marks the directory as usable.
    ///
    /// # Errors
    /// As [`DirectoryBuilder::write`].
    pub fn finish(mut self) -> Result<(), StorageError> {
        let (kind, id, length) = (SnapshotKind::Received, self.id, self.queued);
        self.storage.finish_snapshot(kind, id, length)?;
        while !self.wait()? {}
        self.storage.meta.standing = DirectoryState::Sound;
        let Storage { meta, disk, dir, .. } = &mut self.storage;
        meta.replace(&mut **disk, dir)?;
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

// Released names, kept for compatibility.
#[doc(hidden)]
pub use self::DirectoryBuilder as Founding;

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
use super::meta::{Meta, Standing, sync_names};
use super::snapshot::files::SnapshotEvent;
use super::{Options, Purpose, Storage, lock};
use crate::limits;
use crate::types::{ClusterId, Identity, Incarnation, Lineage, SnapshotId, SnapshotKind};

/// A data directory that is being made.
pub struct Founding {
    storage: Storage,
    identity: Identity,
    id: SnapshotId,
    handed: u64,
    written: u64,
}

/// What may be in a directory that counts as empty.
fn counts_for_nothing(name: &str) -> bool {
    name == "LOCK" || name == "lost+found"
}

impl Founding {
    /// Makes a directory of that lineage where there is none, or an empty one.
    ///
    /// # Errors
    /// [`StorageError::NotEmpty`]; the lock's; the disk's.
    pub fn begin(options: &Options, lineage: Lineage) -> Result<Founding, StorageError> {
        real::make_directory(&options.dir)?;
        // Looked at first: a directory that is somebody else's doesn't even get a lock file.
        expect_empty(&options.dir)?;
        let lock = lock::acquire(&options.dir)?;
        expect_empty(&options.dir)?;
        let mut disk = RealDisk::open(options.sync, &options.dir, &lock.file)?;
        let meta = Meta::new(&mut disk, options, lineage, Standing::Unfinished)?;
        meta.replace(&mut disk, &options.dir)?;
        Founding::go_on(disk, options, lock)
    }

    /// Checks that `directory` is missing or empty.
    ///
    /// # Errors
    /// [`StorageError::NotEmpty`], or a disk error.
    pub fn check_empty(directory: &Path) -> Result<(), StorageError> {
        if directory.exists() { expect_empty(directory) } else { Ok(()) }
    }

    /// Makes a directory of that lineage in the place of an open one, whose files are kept in a
    /// directory inside it, which is returned too.
    ///
    /// # Errors
    /// The disk's. From the moment on that the meta file is replaced, the directory is unfinished.
    pub fn begin_over(
        mut old: Storage,
        options: &Options,
        lineage: Lineage,
    ) -> Result<(Founding, PathBuf), StorageError> {
        let lock = old._lock.take();
        let old_meta = old.meta.clone();
        old.close()?;
        let lock = match lock {
            Some(lock) => lock,
            None => lock::acquire(&options.dir)?,
        };
        let mut disk = RealDisk::open(options.sync, &options.dir, &lock.file)?;
        let aside = options.dir.join(format!("before-{:016x}", lineage.0));
        disk.create_directory(&aside)?;
        old_meta.replace(&mut disk, &aside)?;
        let meta = Meta::new(&mut disk, options, lineage, Standing::Unfinished)?;
        meta.replace(&mut disk, &options.dir)?;
        for name in ["log", "snap"] {
            super::quarantine::move_files(&mut disk, &options.dir.join(name), &aside.join(name))?;
        }
        sync_names(&mut disk, &aside)?;
        sync_names(&mut disk, &options.dir)?;
        Ok((Founding::go_on(disk, options, lock)?, aside))
    }

    fn go_on(
        disk: RealDisk,
        options: &Options,
        lock: lock::Lock,
    ) -> Result<Founding, StorageError> {
        let (mut storage, recovered) =
            Storage::recover_on(Box::new(disk), options, Purpose::Found)?;
        storage._lock = Some(lock);
        let (identity, id) = (recovered.identity, SnapshotId::default());
        Ok(Founding { storage, identity, id, handed: 0, written: 0 })
    }

    /// The directory's cluster.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// The directory's random number.
    pub fn incarnation(&self) -> Incarnation {
        self.identity.incarnation
    }

    /// Writes the next bytes of the snapshot that the directory is to hold.
    ///
    /// # Errors
    /// The disk's; [`StorageError::NoSpace`].
    pub fn write(&mut self, id: SnapshotId, bytes: Vec<u8>) -> Result<(), StorageError> {
        self.id = id;
        let mut bytes = Bytes::from(bytes);
        while !bytes.is_empty() {
            let piece = bytes.split_to(bytes.len().min(limits::SNAPSHOT_WRITE_BYTES));
            let (offset, length) = (self.handed, piece.len() as u64);
            self.storage.write_snapshot(SnapshotKind::Received, id, offset, piece)?;
            self.handed += length;
            while self.handed - self.written > limits::SNAPSHOT_WRITE_AHEAD_BYTES {
                self.wait()?;
            }
        }
        Ok(())
    }

    /// All was written: makes it durable, and the directory one that a node can start from.
    ///
    /// # Errors
    /// As [`Founding::write`].
    pub fn finish(mut self) -> Result<(), StorageError> {
        let (kind, id, length) = (SnapshotKind::Received, self.id, self.handed);
        self.storage.finish_snapshot(kind, id, length)?;
        while !self.wait()? {}
        self.storage.meta.standing = Standing::Sound;
        let Storage { meta, disk, dir, .. } = &mut self.storage;
        meta.replace(&mut **disk, dir)?;
        self.storage.close()
    }

    /// Waits for the disk; whether the snapshot is durable.
    fn wait(&mut self) -> Result<bool, StorageError> {
        let mut is_durable = false;
        loop {
            let mut has_moved = false;
            while let Some(event) = self.storage.next_snapshot_event() {
                has_moved = true;
                match event {
                    SnapshotEvent::Written { through, .. } => self.written = through,
                    SnapshotEvent::Durable { .. } => is_durable = true,
                    SnapshotEvent::Read { .. } => {}
                    SnapshotEvent::Full { .. } => {
                        return Err(StorageError::NoSpace { directory: self.storage.dir.clone() });
                    }
                }
            }
            if has_moved {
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
        if !counts_for_nothing(&name) {
            return Err(StorageError::NotEmpty { directory: directory.to_path_buf(), name });
        }
    }
    Ok(())
}

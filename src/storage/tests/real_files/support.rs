//! Shared helpers for storage tests: directories, log writes and waiting for the disk.

use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use raftkv_base::types::{
    ClusterId, ClusterTime, CommandSet, LogIndex, Revision, ServerId, SnapshotId, SnapshotKind,
    Term, WalSeq,
};
use raftkv_config::SyncMode;
use raftkv_proto::entry::{Entry, EntryKind, HardState, LogWrite, Recovered};
use raftkv_proto::snapshot::{SnapshotHeader, SnapshotRecord};
use raftkv_proto::snapshot_encoder::SnapshotEncoder;

use crate::{Options, SnapshotEvent, Storage, StorageError};

/// The I/O engines that work on this machine. Tests of io_uring alone are ignored with that reason.
pub fn engines() -> Vec<SyncMode> {
    let dir = tempfile::tempdir().unwrap();
    let has_uring = Storage::open(&options(dir.path(), SyncMode::Uring, 64 * 1024)).is_ok();
    has_uring.then_some(SyncMode::Uring).into_iter().chain([SyncMode::Thread]).collect()
}

pub fn options(dir: &Path, sync: SyncMode, segment_bytes: u64) -> Options {
    Options {
        dir: dir.to_path_buf(),
        cluster: "test".to_owned(),
        server: ServerId(1),
        has_others: false,
        sync,
        segment_bytes,
    }
}

pub fn entry(index: u64, term: u64, payload: &[u8]) -> Entry {
    Entry {
        index: LogIndex(index),
        term: Term(term),
        time: ClusterTime(1000 + index),
        kind: EntryKind::Batch,
        payload: Bytes::copy_from_slice(payload),
    }
}

pub fn state(term: u64, voted_for: u64) -> HardState {
    HardState { current_term: Term(term), voted_for: Some(ServerId(voted_for)) }
}

pub fn entries(entries: Vec<Entry>) -> LogWrite {
    LogWrite { entries, ..LogWrite::default() }
}

/// Blocks until an operation has completed since the last call, with either engine. It drains the
/// descriptor, because the io_uring engine leaves it readable for an edge-triggered loop.
pub fn wait_readable(storage: &Storage) {
    let fd = storage.completion_fd();
    let mut polled = [rustix::event::PollFd::new(&fd, rustix::event::PollFlags::IN)];
    let timeout = rustix::event::Timespec { tv_sec: 10, tv_nsec: 0 };
    let ready = rustix::event::poll(&mut polled, Some(&timeout)).unwrap();
    assert_eq!(ready, 1, "no completion within ten seconds");
    rustix::io::read(fd, &mut [0; 8]).expect("the descriptor is readable and has no other reader");
}

/// Writes one log write and waits until it is durable.
pub fn persist(storage: &mut Storage, seq: u64, write: &LogWrite) -> Result<(), StorageError> {
    storage.append(WalSeq(seq), write);
    storage.submit()?;
    wait_for(storage, seq)
}

/// Waits until everything up to `seq` is durable.
pub fn wait_for(storage: &mut Storage, seq: u64) -> Result<(), StorageError> {
    loop {
        wait_readable(storage);
        if storage.complete()?.is_some_and(|through| through >= WalSeq(seq)) {
            return Ok(());
        }
        storage.submit()?;
    }
}

pub fn open(options: &Options) -> (Storage, Recovered) {
    Storage::open(options).unwrap_or_else(|error| panic!("{error}"))
}

/// A snapshot of the first term.
pub fn id(index: u64) -> SnapshotId {
    SnapshotId { index: LogIndex(index), term: Term(1) }
}

/// The snapshot's path within the data directory.
pub fn name(index: u64) -> String {
    format!("snap/{index:016}-1.snap")
}

/// A snapshot file of about `length` bytes.
pub fn snapshot(id: SnapshotId, length: usize) -> (SnapshotHeader, Bytes) {
    let header = SnapshotHeader {
        ancestry: Default::default(),
        cluster: ClusterId::from_name("test"),
        id,
        membership_index: LogIndex(1),
        membership: Bytes::from_static(b"members"),
        clock: ClusterTime(7),
        revision: Revision(u64::MAX),
        digest: 9,
        used_bytes: 0,
        command_set: CommandSet::FIRST,
        gateways: Vec::new(),
    };
    let mut bytes = Vec::new();
    let mut encoder = SnapshotEncoder::new(&header, &mut bytes);
    let value = &vec![id.index.0 as u8; 1000][..];
    for number in 0..length / 1000 {
        let key = format!("key{number:08}");
        let (key, revision) = (key.as_bytes(), Revision(number as u64 + 1));
        let (deadline, is_early) = (None, false);
        let record = SnapshotRecord { key, value, revision, deadline, is_early };
        encoder.record(record, &mut bytes);
    }
    encoder.finish(&mut bytes);
    (header, Bytes::from(bytes))
}

/// Writes a snapshot one slice at a time, with log entries in between. Returns true once it is
/// durable, or false if the disk is full.
pub fn make(storage: &mut Storage, seq: &mut u64, id: SnapshotId, bytes: &Bytes) -> bool {
    const SLICE: usize = 300_000;
    let mut handed = 0;
    let mut through = 0;
    loop {
        if through == handed as u64 && handed < bytes.len() {
            let slice = bytes.slice(handed..bytes.len().min(handed + SLICE));
            storage.write_snapshot(SnapshotKind::Own, id, handed as u64, slice.clone()).unwrap();
            handed += slice.len();
            if handed == bytes.len() {
                storage.finish_snapshot(SnapshotKind::Own, id, handed as u64).unwrap();
            }
            *seq += 1;
            persist(storage, *seq, &entries(vec![entry(*seq, 1, &[2; 500])])).unwrap();
        } else {
            wait_readable(storage);
            storage.complete().unwrap();
        }
        while let Some(event) = storage.next_snapshot_event() {
            match event {
                SnapshotEvent::Written { through: written, .. } => through = written,
                SnapshotEvent::Durable { id: durable, .. } => {
                    assert_eq!((durable, through), (id, bytes.len() as u64));
                    return true;
                }
                SnapshotEvent::Full { .. } => return false,
                SnapshotEvent::Read { .. } => panic!("no read was requested"),
            }
        }
    }
}

/// A size-limited tmpfs, unmounted on drop.
pub struct SmallFilesystem {
    directory: tempfile::TempDir,
}

impl SmallFilesystem {
    /// Mounts the filesystem, which needs root.
    pub fn mount(megabytes: u32) -> SmallFilesystem {
        let directory = tempfile::tempdir().unwrap();
        let size = format!("size={megabytes}m");
        let arguments = ["-t", "tmpfs", "-o", &size, "tmpfs"];
        let mounted = Command::new("mount").args(arguments).arg(directory.path()).status();
        assert!(mounted.unwrap().success(), "cannot mount a tmpfs");
        SmallFilesystem { directory }
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Mounts it again, read-only, at another path. A remount would fail while a file is open for
    /// writing, and a process that another test is starting holds copies of this one's descriptors.
    pub fn read_only(&self) -> SmallFilesystem {
        let directory = tempfile::tempdir().unwrap();
        let paths = [self.path(), directory.path()];
        let mounted = Command::new("mount").args(["-o", "bind,ro"]).args(paths).status();
        assert!(mounted.unwrap().success(), "cannot mount the tmpfs again");
        SmallFilesystem { directory }
    }

    /// Makes it larger or smaller.
    pub fn resize(&self, megabytes: u32) {
        let size = format!("remount,size={megabytes}m");
        let resized = Command::new("mount").args(["-o", &size]).arg(self.path()).status();
        assert!(resized.unwrap().success());
    }
}

impl Drop for SmallFilesystem {
    fn drop(&mut self) {
        // Lazily: a failed test may have left files open.
        let _unmounted = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}

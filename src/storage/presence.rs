//! Notices that the files of a running node have been deleted, moved or replaced.
//!
//! Writes and syncs of a deleted file succeed, so nothing else would show it before the next start.

use std::io::ErrorKind::{NotADirectory, NotFound};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::snapshot::catalog;
use super::wal::segment;
use super::{Storage, meta};
use crate::types::LogIndex;

/// The device and inode of a directory. No other gets them while it is open.
pub(super) type DirectoryId = (u64, u64);

pub(super) fn log_directory_id(data_dir: &Path) -> Option<DirectoryId> {
    data_dir.join("log").metadata().ok().map(|status| (status.dev(), status.ino()))
}

/// Any other error proves nothing.
fn is_missing(path: &Path) -> bool {
    path.metadata().is_err_and(|error| matches!(error.kind(), NotFound | NotADirectory))
}

impl Storage {
    /// A file that is gone although the next start would need it. Always `None` on a simulated disk.
    pub(crate) fn missing_file(&self) -> Option<PathBuf> {
        let (opened, log) = (self.log_directory?, self.dir.join("log"));
        if log_directory_id(&self.dir).is_some_and(|found| found != opened) {
            return Some(log);
        }
        let path_of = |id| catalog::path(&self.dir.join("snap"), id);
        let ids = || self.snapshots.kept().map(|(id, _)| id);
        // The log reaches back to the older snapshot, so either is enough.
        let covered = match ids().filter(|id| !is_missing(&path_of(*id))).max() {
            Some(id) => id.index,
            None if ids().next().is_some() => return ids().max().map(path_of),
            None => LogIndex::ZERO,
        };
        // The log may lack a start that this snapshot covers, but it may have no hole.
        let closed = self.writer.compaction.kept().skip_while(|closed| {
            closed.highest <= covered && is_missing(&segment::path(&log, closed.number))
        });
        let numbers = closed.map(|closed| closed.number).chain([self.writer.active_segment()]);
        let segments = numbers.map(|number| segment::path(&log, number));
        [meta::path(&self.dir)].into_iter().chain(segments).find(|path| is_missing(path))
    }
}

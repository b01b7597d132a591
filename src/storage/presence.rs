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

/// A device and an inode. No other file gets them while this one is open.
type FileId = (u64, u64);

/// The identities of the open files that a copy could replace under the same name.
pub(super) struct Presence {
    log_directory: FileId,
    /// The active segment's number, as of the last check.
    active: Option<(u64, FileId)>,
}

impl Presence {
    pub fn new(data_dir: &Path) -> Option<Presence> {
        Some(Presence { log_directory: id_of(&data_dir.join("log"))?, active: None })
    }
}

fn id_of(path: &Path) -> Option<FileId> {
    path.metadata().ok().map(|status| (status.dev(), status.ino()))
}

/// Any other error proves nothing.
fn is_missing(path: &Path) -> bool {
    path.metadata().is_err_and(|error| matches!(error.kind(), NotFound | NotADirectory))
}

impl Storage {
    /// A file that is gone although the next start would need it. Always `None` on a simulated disk.
    pub(crate) fn missing_file(&mut self) -> Option<PathBuf> {
        let (presence, log) = (self.presence.as_mut()?, self.dir.join("log"));
        if id_of(&log).is_some_and(|found| found != presence.log_directory) {
            return Some(log);
        }
        let number = self.writer.active_segment();
        let active = segment::path(&log, number);
        if let Some(found) = id_of(&active)
            && presence
                .active
                .replace((number, found))
                .is_some_and(|(n, id)| n == number && id != found)
        {
            return Some(active);
        }
        let newest = self.snapshots.kept().map(|(id, _)| id).max_by_key(|id| id.index);
        // The log may lack a start that this snapshot covers, but it may have no hole.
        let closed = self.writer.compaction.kept().skip_while(|closed| {
            closed.highest <= newest.map_or(LogIndex::ZERO, |id| id.index)
                && is_missing(&segment::path(&log, closed.number))
        });
        let closed = closed.map(|closed| segment::path(&log, closed.number));
        let snapshot = newest.map(|id| catalog::path(&self.dir.join("snap"), id));
        let mut needed = [meta::path(&self.dir), active].into_iter().chain(snapshot).chain(closed);
        needed.find(|path| is_missing(path))
    }
}

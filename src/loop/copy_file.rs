//! Remembers across a restart that a node's state is an unconfirmed copy of a leader's.
//!
//! The file `unconfirmed-copy` holds the index of the received snapshot; see
//! `node/integrity/hashes.rs`. The loop must not wait for a sync of it. It is created before the
//! snapshot is synced, so a journaling file system keeps at least its name through a power loss.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::sys::owner;
use crate::types::LogIndex;

#[derive(Debug)]
pub(super) struct CopyFile {
    path: PathBuf,
    /// The index in the file, or 0 if there is no file.
    pub index: LogIndex,
}

impl CopyFile {
    /// `newest` is the index of the node's newest snapshot, or 0. It replaces an index that is
    /// unreadable, or whose snapshot never became durable.
    pub fn open(directory: &Path, newest: LogIndex) -> CopyFile {
        let path = directory.join("unconfirmed-copy");
        let index = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => LogIndex::ZERO,
            text => text.unwrap_or_default().trim().parse().map_or(newest, LogIndex).min(newest),
        };
        CopyFile { path, index }
    }

    /// Stores the index if it has changed.
    #[inline]
    pub fn update(&mut self, index: LogIndex) {
        if std::mem::replace(&mut self.index, index) != index
            && let Err(error) = self.write()
        {
            log::warn!("cannot update {}: {error}", self.path.display());
        }
    }

    fn write(&self) -> io::Result<()> {
        if self.index == LogIndex::ZERO {
            return fs::remove_file(&self.path);
        }
        fs::write(&self.path, format!("{}\n", self.index))?;
        owner::inherit(&fs::File::open(&self.path)?, &self.path);
        Ok(())
    }
}

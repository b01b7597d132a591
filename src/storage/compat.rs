//! Paths and names of release 0.1.0, kept so that programs written against it still compile.

use std::path::Path;

use super::meta::Meta;
use super::{Storage, StorageError};
pub use crate::storage::io::{buffer, disk, read_only, real, thread, uring};
pub use crate::storage::snapshot::reader::PieceRead;
pub use crate::storage::snapshot::{
    catalog as shelf, cleanup as sweep, files as snapshots, reader as snapshot_reads,
};
pub use crate::storage::wal::{
    compaction, preallocate as ahead, replay, scan, segment, terms, writer,
};
pub use crate::storage::{quarantine as aside, restore as founding};
pub use crate::sys::{allocator, pages};
use crate::types::LogSpace;

impl Storage {
    #[doc(hidden)]
    pub fn room(&self) -> LogSpace {
        self.log_space()
    }

    #[doc(hidden)]
    pub fn retry_room(&mut self) {
        self.retry_allocation()
    }
}

impl writer::Writer {
    #[doc(hidden)]
    pub fn room(&self) -> LogSpace {
        self.log_space()
    }

    #[doc(hidden)]
    pub fn retry_room(&mut self, disk: &mut dyn disk::Disk) -> Result<(), StorageError> {
        self.retry_allocation(disk)
    }
}

impl Meta {
    #[doc(hidden)]
    pub fn replace_if_room(
        &self,
        disk: &mut dyn disk::Disk,
        directory: &Path,
    ) -> Result<bool, StorageError> {
        self.replace_unless_full(disk, directory)
    }
}

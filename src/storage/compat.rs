//! Paths of release 0.1.0, kept so that programs written against it still compile.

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

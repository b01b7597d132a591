//! Snapshot files: the catalog read at start-up, and writing, reading and removal at run time.

pub mod catalog;
pub mod cleanup;
pub mod files;
pub mod reader;

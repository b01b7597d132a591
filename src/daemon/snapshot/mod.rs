//! `raftkvd snapshot`: offline operations on a backup.
//!
//! `restore` creates a data directory from a backup and `inspect` summarizes one. Both verify every
//! checksum in a file before using its contents. `raftkv::backup` reads the files.

pub mod awaiting;
pub mod inspect;
pub mod restore;
pub mod state;

//! Errors of the data directory.
//!
//! All are fatal and never retried: after a failed sync, the kernel may have dropped the dirty
//! pages and would report success.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use crate::types::{CommandSet, Divergence};

/// A file operation that failed.
#[derive(Debug)]
pub struct DiskError {
    /// The system call, or a description of the operation.
    pub operation: &'static str,
    /// The affected file.
    pub file: PathBuf,
    /// The operating system's error.
    pub source: io::Error,
}

impl DiskError {
    /// An error of `operation` on `file`.
    pub fn new(operation: &'static str, file: &Path, source: io::Error) -> DiskError {
        DiskError { operation, file: file.to_path_buf(), source }
    }

    /// Whether the disk is full or the user's quota is exceeded.
    pub fn is_full(&self) -> bool {
        matches!(self.source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }

    /// Whether the filesystem does not support the operation.
    pub fn is_unsupported(&self) -> bool {
        self.source.kind() == io::ErrorKind::Unsupported
    }
}

impl fmt::Display for DiskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = self.file.display();
        write!(f, "{} failed on {file}: {}", self.operation, self.source)
    }
}

impl std::error::Error for DiskError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.source)
    }
}

/// Why a data directory cannot be opened or written. Every error is fatal.
#[derive(Debug)]
pub enum StorageError {
    /// A file operation failed.
    Disk(DiskError),
    /// A file is corrupt. It is never repaired, truncated or skipped.
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// The offset of the first bad byte.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// A file is intact, but belongs to another cluster or node, or has a newer format.
    Foreign {
        /// The foreign file.
        file: PathBuf,
        /// The offset of the mismatching field.
        offset: u64,
        /// The value found and the value expected.
        what: String,
    },
    /// This node's state differs from that of a majority of the voters.
    Diverged {
        /// The meta file, which records the divergence.
        file: PathBuf,
        /// The log index and the digests that were compared.
        divergence: Divergence,
    },
    /// The log or a snapshot uses a newer command set than this build supports.
    Outdated {
        /// The active version.
        in_force: CommandSet,
        /// The newest version that this build supports.
        known: CommandSet,
    },
    /// A restore or quorum recovery was interrupted.
    Unfinished {
        /// The meta file, which marks the directory as unfinished.
        file: PathBuf,
    },
    /// A directory that must be empty is not.
    NotEmpty {
        /// The directory.
        directory: PathBuf,
        /// The name of one of its entries.
        name: String,
    },
    /// The disk has no space for the snapshot being restored.
    NoSpace {
        /// The data directory.
        directory: PathBuf,
    },
    /// Another process uses the data directory.
    Locked {
        /// The lock file.
        file: PathBuf,
        /// The process ID recorded in the lock file, if any.
        pid: Option<u32>,
    },
    /// More than [`KNOWN_PEERS`](crate::limits::KNOWN_PEERS) peers.
    TooManyPeers {
        /// The meta file.
        file: PathBuf,
    },
}

impl StorageError {
    pub(super) fn corrupt(file: &Path, offset: u64, what: impl fmt::Display) -> StorageError {
        StorageError::Corrupt { file: file.to_path_buf(), offset, what: what.to_string() }
    }

    pub(super) fn foreign(file: &Path, offset: u64, what: impl fmt::Display) -> StorageError {
        StorageError::Foreign { file: file.to_path_buf(), offset, what: what.to_string() }
    }
}

impl From<DiskError> for StorageError {
    fn from(error: DiskError) -> StorageError {
        StorageError::Disk(error)
    }
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StorageError::Disk(error) => error.fmt(f),
            StorageError::Corrupt { file, offset, what } => {
                write!(f, "{} is corrupt at offset {offset}: {what}", file.display())
            }
            StorageError::Foreign { file, offset, what } => {
                let file = file.display();
                write!(f, "{file} does not belong to this node (offset {offset}): {what}")
            }
            StorageError::Locked { file, pid } => {
                write!(f, "{} is held by ", file.display())?;
                match pid {
                    Some(pid) => write!(f, "process {pid}: the data directory is in use"),
                    None => f.write_str("another process: the data directory is in use"),
                }
            }
            StorageError::Diverged { file, divergence } => {
                let Divergence { index, own, majority } = divergence;
                write!(
                    f,
                    "DIVERGENCE: at entry {index} this node's state digest is {own:016x}, but the \
                     majority's is {majority:016x}: nothing in its data directory can be trusted, \
                     as recorded in {}. The next start quarantines the files and starts empty: \
                     then run RAFT ADD with this server's ID on any member. If it happens again, \
                     check this machine's memory",
                    file.display()
                )
            }
            StorageError::Outdated { in_force, known } => write!(
                f,
                "version {in_force} of the command set is active in this cluster, and this build \
                 of raftkvd supports up to version {known}: start a newer one. Nothing is lost"
            ),
            StorageError::Unfinished { file } => write!(
                f,
                "{} shows that a restore or recover-quorum was interrupted. If the directory has no \
                 folder before-*, empty it and restore again. Otherwise that folder has the old \
                 data: run the recovery again or start the node, which puts it back. If they print \
                 this too, replace meta, log and snap with those in the newest before-*",
                file.display()
            ),
            StorageError::NotEmpty { directory, name } => {
                write!(f, "{} is not empty: it has {name:?}", directory.display())
            }
            StorageError::NoSpace { directory } => {
                write!(f, "no space left in {}", directory.display())
            }
            StorageError::TooManyPeers { file } => {
                write!(f, "{} cannot record more peers", file.display())
            }
        }
    }
}

impl std::error::Error for StorageError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            StorageError::Disk(error) => Some(error),
            _ => None,
        }
    }
}

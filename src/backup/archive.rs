//! The files of a continuous backup of one cluster lineage.
//!
//! | name | contents |
//! |---|---|
//! | `snapshot-INDEX.rkv` | a snapshot that ends with this entry |
//! | `log-FIRST-LAST.rkvlog` | these entries; see [`log_archive`] |
//! | `log-FIRST.tmp` | the newest entries; a crash may tear its end |
//!
//! Only files that end in `.tmp` ever change.

use std::io;
use std::path::{Path, PathBuf};

use crate::proto::entry::Entry;
use crate::proto::log_archive;
use crate::types::LogIndex;

/// A file of consecutive entries.
#[derive(Debug, Clone)]
pub struct LogFile {
    /// Where it is.
    pub path: PathBuf,
    /// Its first entry.
    pub first: LogIndex,
    /// Its last entry, or the one before `first` if it has none.
    pub last: LogIndex,
    /// The size of its intact entries, if it is still being written.
    pub open_bytes: Option<u64>,
}

/// The contents of a directory, in the order of the log.
#[derive(Debug, Default)]
pub struct Archive {
    /// The last entry and the path of each snapshot.
    pub snapshots: Vec<(LogIndex, PathBuf)>,
    /// The log files.
    pub logs: Vec<LogFile>,
}

/// The name of a snapshot's file.
pub fn snapshot_name(index: LogIndex) -> String {
    format!("snapshot-{:020}.rkv", index.0)
}

/// The name of a log file. Without `last` it is still being written.
pub fn log_name(first: LogIndex, last: Option<LogIndex>) -> String {
    match last {
        Some(last) => format!("log-{:020}-{:020}.rkvlog", first.0, last.0),
        None => format!("log-{:020}.tmp", first.0),
    }
}

fn named(path: &Path, error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

/// The intact, consecutive entries at the start of a file, and their size.
fn read_prefix(path: &Path, first: LogIndex) -> io::Result<(Vec<Entry>, usize)> {
    let bytes = std::fs::read(path).map_err(|error| named(path, error))?;
    let (mut entries, mut rest, mut size) = (Vec::new(), &bytes[..], 0);
    while let Some(entry) = log_archive::take(&mut rest)
        && entry.index == first.plus(entries.len() as u64)
    {
        entries.push(entry);
        size = bytes.len() - rest.len();
    }
    Ok((entries, size))
}

impl LogFile {
    /// Reads and verifies its entries.
    pub fn entries(&self) -> io::Result<Vec<Entry>> {
        let (mut entries, size) = read_prefix(&self.path, self.first)?;
        let count = (self.last.next().0 - self.first.0) as usize;
        if entries.len() < count {
            return Err(named(&self.path, format!("corrupt or truncated at offset {size}")));
        }
        entries.truncate(count);
        Ok(entries)
    }
}

impl Archive {
    /// Lists a directory. Other files in it are ignored.
    pub fn open(directory: &Path) -> io::Result<Archive> {
        let mut archive = Archive::default();
        for file in std::fs::read_dir(directory).map_err(|error| named(directory, error))? {
            let file = file.map_err(|error| named(directory, error))?;
            let (name, path) = (file.file_name().to_string_lossy().into_owned(), file.path());
            let index = |digits: &str| digits.parse().ok().filter(|it| *it > 0).map(LogIndex);
            let parts: Vec<_> = name.split(['-', '.']).collect();
            match (&parts[..], parts.get(1).and_then(|digits| index(digits))) {
                (["snapshot", _, "rkv"], Some(last)) => archive.snapshots.push((last, path)),
                (["log", _, last, "rkvlog"], Some(first)) => {
                    let last = index(last).filter(|last| *last >= first);
                    archive.logs.extend(last.map(|last| LogFile {
                        path,
                        first,
                        last,
                        open_bytes: None,
                    }));
                }
                (["log", _, "tmp"], Some(first)) => {
                    let (entries, size) = read_prefix(&path, first)?;
                    let last = first.plus(entries.len() as u64).prev();
                    archive.logs.push(LogFile { path, first, last, open_bytes: Some(size as u64) });
                }
                _ => {}
            }
        }
        archive.snapshots.sort();
        archive.logs.sort_by_key(|log| (log.first, log.last));
        Ok(archive)
    }

    /// The files that continue the log after `index` without a gap. A copy of the directory may
    /// have files that overlap.
    pub fn logs_after(&self, mut index: LogIndex) -> impl Iterator<Item = &LogFile> {
        self.logs.iter().filter(move |log| {
            let continues = (log.first..=log.last).contains(&index.next());
            if continues {
                index = log.last;
            }
            continues
        })
    }

    /// The last entry that can be reached from `index`.
    pub fn reach(&self, index: LogIndex) -> LogIndex {
        self.logs_after(index).last().map_or(index, |log| log.last)
    }
}

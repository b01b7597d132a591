//! The files of a continuous backup of one cluster lineage.
//!
//! | name | contents |
//! |---|---|
//! | `snapshot-INDEX.rkv` | a snapshot that ends with this entry |
//! | `log-FIRST-LAST.rkvlog` | these entries; see [`log_archive`] |
//! | `log-FIRST.tmp` | the newest entries; a crash may tear its end |
//!
//! A name determines the file's contents, because the committed log never changes. So two writers
//! cannot harm each other's files, and log files may overlap.

use super::location::{Listed, Location};
use super::{Error, ErrorKind, Result};
use crate::proto::entry::Entry;
use crate::proto::{log_archive, record};
use crate::types::LogIndex;

/// A snapshot in a listing.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    /// The last entry that it includes.
    pub index: LogIndex,
    /// Its name, size and age.
    pub file: Listed,
}

/// A file of consecutive entries in a listing.
#[derive(Clone, Debug)]
pub struct LogFile {
    /// Its first entry.
    pub first: LogIndex,
    /// Its last entry. For an open file that has not been read, it is the one before `first`.
    pub last: LogIndex,
    /// Its name, size and age.
    pub file: Listed,
}

/// What a log file holds.
#[derive(Clone, Debug)]
pub struct LogContents {
    /// The intact entries at its start.
    pub entries: Vec<Entry>,
    /// Their size in the file.
    pub bytes: u64,
    /// The last entry that the file should have.
    pub last: LogIndex,
    /// Why `entries` ends before that one.
    pub damage: Option<Error>,
}

/// A listing of one lineage's directory, in the order of the log.
#[derive(Clone, Debug)]
pub struct Archive {
    /// The directory.
    pub location: Location,
    /// The snapshots.
    pub snapshots: Vec<SnapshotFile>,
    /// The log files, both complete and open.
    pub logs: Vec<LogFile>,
}

/// The name of a lineage's directory.
pub fn directory_name(lineage: u64) -> String {
    format!("{lineage:016x}")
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

impl LogFile {
    /// Whether it is still being written, or was when its writer stopped.
    pub fn is_open(&self) -> bool {
        self.file.name.ends_with(".tmp")
    }
}

impl Archive {
    /// Lists a directory, and ignores other files in it. One that does not exist is empty.
    pub fn list(location: Location) -> Result<Archive> {
        let files = match location.list() {
            Err(error) if error.kind == ErrorKind::Missing => Vec::new(),
            listing => listing?.files,
        };
        let mut archive = Archive { location, snapshots: Vec::new(), logs: Vec::new() };
        for file in files {
            let index = |digits: &str| {
                let is_index = |it: &u64| (1..1 << 63).contains(it) && digits.len() == 20;
                digits.parse().ok().filter(is_index).map(LogIndex)
            };
            let parts: Vec<_> = file.name.split(['-', '.']).collect();
            match (&parts[..], parts.get(1).and_then(|digits| index(digits))) {
                (["snapshot", _, "rkv"], Some(index)) => {
                    archive.snapshots.push(SnapshotFile { index, file });
                }
                (["log", _, last, "rkvlog"], Some(first)) => {
                    let last = index(last).filter(|last| *last >= first);
                    archive.logs.extend(last.map(|last| LogFile { first, last, file }));
                }
                (["log", _, "tmp"], Some(first)) => {
                    archive.logs.push(LogFile { first, last: first.prev(), file });
                }
                _ => {}
            }
        }
        archive.snapshots.sort_by_key(|snapshot| snapshot.index);
        archive.logs.sort_by_key(|log| (log.first, log.last));
        Ok(archive)
    }

    /// Where one of its files is.
    pub fn locate(&self, file: &Listed) -> Location {
        self.location.join(&file.name)
    }

    /// The newest entry that any file shows to have been committed.
    pub fn end(&self) -> Option<LogIndex> {
        let snapshots = self.snapshots.iter().map(|snapshot| snapshot.index);
        snapshots.chain(self.logs.iter().map(|log| log.last)).max()
    }

    /// The files that continue the log after `index` without a gap, going by their names.
    pub fn logs_after(&self, mut index: LogIndex) -> impl Iterator<Item = &LogFile> {
        self.logs.iter().filter(move |log| {
            let continues = (log.first..=log.last).contains(&index.next());
            if continues {
                index = log.last;
            }
            continues
        })
    }

    /// The last entry of those files, or `index` if there are none.
    pub fn reach(&self, index: LogIndex) -> LogIndex {
        self.logs_after(index).last().map_or(index, |log| log.last)
    }

    /// Reads and verifies a log file.
    pub fn read_log(&self, log: &LogFile) -> Result<LogContents> {
        let location = self.locate(&log.file);
        let (bytes, mut damage) = match location.read() {
            Err(error) if error.kind == ErrorKind::Damaged => (Vec::new(), Some(error)),
            bytes => (bytes?, None),
        };
        let (mut entries, mut size, mut next) = (Vec::new(), 0, log.first);
        let mut rest = &bytes[..];
        while (log.is_open() || next <= log.last)
            && let Some(entry) = log_archive::take(&mut rest).filter(|entry| entry.index == next)
        {
            entries.push(entry);
            (size, next) = (bytes.len() - rest.len(), next.next());
        }
        // The end of an open file may be incomplete. If an intact entry follows, it is corrupt.
        let offsets = (size..if log.is_open() { bytes.len() } else { size }).step_by(record::ALIGN);
        let later = offsets.rev().find_map(|offset| log_archive::take(&mut &bytes[offset..]));
        let last = later.map_or(log.last, |entry| entry.index).max(next.prev());
        if last >= next {
            let problem = format!("corrupt or truncated at offset {size}, in entry {next}");
            damage.get_or_insert(Error::new(ErrorKind::Damaged, location, problem));
        }
        Ok(LogContents { entries, bytes: size as u64, last, damage })
    }
}

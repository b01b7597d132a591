//! Verifies the destination's files for the audit. Each is read once, and again if its size or time
//! changes.

use std::collections::{BTreeMap, BTreeSet};

use raftkv::backup::archive::{Archive, LogFile, SnapshotFile};
use raftkv::backup::location::{Listed, Location};
use raftkv::backup::{Error, ErrorKind, Result, snapshot};

use super::status::{Stored, log};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Intact,
    Damaged,
    /// The bucket has it, but has archived it or does not let this process read it.
    Unreadable,
}

#[derive(Default)]
pub struct Verdicts(BTreeMap<Listed, Verdict>);

impl Verdicts {
    /// Forgets the files that are gone, and trusts those that this process has `stored`.
    pub fn update(&mut self, archive: &Archive, stored: &BTreeMap<String, Stored>) {
        let snapshots = archive.snapshots.iter().map(|snapshot| &snapshot.file);
        let files: BTreeSet<_> =
            snapshots.chain(archive.logs.iter().map(|log| &log.file)).collect();
        self.0.retain(|file, _| files.contains(file));
        for file in files.into_iter().filter(|_| !stored.is_empty()) {
            let own = stored.get(&archive.locate(file).to_string());
            if own.is_some_and(|own| own.bytes == file.bytes) {
                self.0.insert(file.clone(), Verdict::Intact);
            }
        }
    }

    fn of(
        &mut self,
        archive: &Archive,
        file: &Listed,
        verify: impl FnOnce() -> Result<()>,
    ) -> Result<Verdict> {
        if let Some(verdict) = self.0.get(file) {
            return Ok(*verdict);
        }
        let is_remote = matches!(archive.location, Location::Remote(..));
        let verdict = match verify() {
            Err(error) if error.kind == ErrorKind::Damaged => {
                log(&format!("DAMAGED: {error}"));
                Verdict::Damaged
            }
            Err(error) if is_remote && error.is_withheld() => {
                log(&format!("warning: a file cannot be verified: {error}"));
                Verdict::Unreadable
            }
            result => result.map(|()| Verdict::Intact)?,
        };
        self.0.insert(file.clone(), verdict);
        Ok(verdict)
    }

    pub fn of_snapshot(&mut self, archive: &Archive, it: &SnapshotFile) -> Result<Verdict> {
        let location = archive.locate(&it.file);
        self.of(archive, &it.file, || match snapshot::verify(&location, None)?.header.id.index {
            index if index == it.index => Ok(()),
            _ => Err(Error::new(ErrorKind::Damaged, &location, "its name has the wrong entry")),
        })
    }

    fn of_log(&mut self, archive: &Archive, log: &LogFile) -> Result<Verdict> {
        self.of(archive, &log.file, || archive.read_log(log)?.damage.map_or(Ok(()), Err))
    }

    /// Verifies the newest snapshot and the log after it. Removes from the listing every file that
    /// is known not to be intact.
    pub fn drop_unusable(&mut self, archive: &mut Archive) -> Result<()> {
        while let Some(newest) = archive.snapshots.last()
            && self.of_snapshot(archive, newest)? != Verdict::Intact
        {
            archive.snapshots.pop();
        }
        let start = archive.snapshots.last().map(|newest| newest.index);
        let is_needed = |log: &&LogFile| start.is_some_and(|start| log.last > start);
        for log in archive.logs.iter().filter(is_needed).filter(|log| !log.is_open()) {
            self.of_log(archive, log)?;
        }
        let may_be_intact =
            |file: &Listed| self.0.get(file).is_none_or(|it| *it == Verdict::Intact);
        archive.snapshots.retain(|it| may_be_intact(&it.file));
        archive.logs.retain(|it| may_be_intact(&it.file));
        Ok(())
    }
}

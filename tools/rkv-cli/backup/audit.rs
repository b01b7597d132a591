//! Checks again and again what the destination can restore, and acts on the answer.
//!
//! An audit lists the destination, and finds the *base*: the newest intact snapshot. It then
//! follows the log from there. Each of those files is read once to verify it, and again if its size
//! or time changes. If the log reaches all that has been recorded, the backup is complete up to the
//! newest barrier in it. Otherwise there is a gap, and a new snapshot becomes the next base.
//!
//! That one rule covers a deleted directory, a lifecycle rule in the bucket, a truncated file and a
//! log that the nodes have compacted. Retention deletes only what precedes a verified snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use raftkv::backup::archive::{Archive, LogFile, SnapshotFile, directory_name};
use raftkv::backup::location::{Listed, Location};
use raftkv::backup::{Error, ErrorKind, Result, snapshot};
use raftkv::types::LogIndex;

use super::Backup;
use super::snapshots::Snapshots;
use super::status::{Position, Problems, log};

/// A snapshot is due after this much log, or `SNAPSHOT_FACTOR` times the last one's size if that is
/// more. That bounds the replay of a restore.
const SNAPSHOT_LOG_BYTES: u64 = 1024 * 1024 * 1024;
const SNAPSHOT_FACTOR: u64 = 4;
const TICK: Duration = Duration::from_millis(50);
/// The pause between audits is this many times the duration of a listing, within `LOCAL_PAUSES`.
const PAUSE_FACTOR: u32 = 100;
const LOCAL_PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// A bucket charges for each listing. It is also audited after each upload.
const REMOTE_PAUSE: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The snapshot from which the log is complete.
struct Base {
    file: Listed,
    /// The size of the log after it.
    log_bytes: u64,
}

/// The audits of one lineage.
struct Audit {
    backup: Arc<Backup>,
    lineage: u64,
    snapshots: Snapshots,
    /// Whether each file that has been read is intact.
    verdicts: BTreeMap<Listed, bool>,
    /// The last audit's result; `None` before the first.
    finding: Option<Finding>,
    next_at: Instant,
}

struct Finding {
    base: Option<Base>,
    /// The last entry before each gap.
    gaps: BTreeSet<LogIndex>,
}

pub fn run(backup: &Arc<Backup>) {
    let (mut current, mut problems) = (None::<Audit>, Problems::default());
    loop {
        std::thread::sleep(TICK);
        let Some(position) = backup.shared.lock().position else { continue };
        current.take_if(|audit| audit.lineage != position.lineage);
        let audit = current.get_or_insert_with(|| Audit {
            backup: Arc::clone(backup),
            lineage: position.lineage,
            snapshots: Snapshots::new(backup, position.lineage),
            verdicts: BTreeMap::new(),
            finding: None,
            next_at: Instant::now(),
        });
        audit.snapshots.poll();
        if Instant::now() >= audit.next_at || !backup.shared.lock().stored.is_empty() {
            match audit.check(position) {
                Ok(()) => problems.clear("the backup can be checked again"),
                // Another writer's retention has deleted a file since the listing.
                Err(error) if error.kind == ErrorKind::Missing => audit.next_at = Instant::now(),
                Err(error) => {
                    backup.shared.note_failure(&error);
                    problems.log(format!("cannot check the backup, and will retry: {error}"));
                    std::thread::sleep(RETRY_PAUSE);
                    audit.next_at = Instant::now();
                    continue;
                }
            }
        }
        if audit.needs_snapshot() {
            audit.snapshots.start();
        }
    }
}

fn unix_ms(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}

impl Audit {
    fn needs_snapshot(&self) -> bool {
        let Some(finding) = &self.finding else { return false };
        finding.base.as_ref().is_none_or(|Base { file, log_bytes }| {
            // On an idle cluster, a new snapshot equals the old one and does not replace its file.
            // The file's age would then make a snapshot due forever.
            let age = file.modified.elapsed().unwrap_or_default();
            let age = self.snapshots.stored_at.map_or(age, |at| at.elapsed());
            age >= self.backup.arguments.snapshot_every
                || *log_bytes >= SNAPSHOT_LOG_BYTES.max(SNAPSHOT_FACTOR * file.bytes)
        })
    }

    /// Audits the destination once. `position` must have been read before the destination is
    /// listed, so that an intact listing has every entry up to that position.
    fn check(&mut self, position: Position) -> Result<()> {
        let (backup, name) = (Arc::clone(&self.backup), directory_name(self.lineage));
        let mut expected = position.synced;
        if backup.is_remote() {
            let spool = Archive::list(Location::Local(backup.local.join(&name)))?;
            let waiting = spool.logs.iter().filter(|log| !log.is_open());
            expected = waiting.map(|log| log.first.prev()).fold(position.sealed, LogIndex::min);
        }
        let (stored, started) = (backup.shared.lock().stored.clone(), Instant::now());
        let mut archive = Archive::list(backup.destination.join(&name))?;
        let pause = (started.elapsed() * PAUSE_FACTOR).clamp(LOCAL_PAUSES.0, LOCAL_PAUSES.1);
        self.next_at = Instant::now() + if backup.is_remote() { REMOTE_PAUSE } else { pause };
        self.update_verdicts(&archive, &stored);
        let everything = archive.clone();
        for log in
            archive.logs.iter_mut().filter(|it| it.is_open() && it.first == position.sealed.next())
        {
            // The recorder checks this file whenever it syncs it.
            log.last = if backup.is_remote() { log.last } else { position.synced };
        }
        self.drop_damaged(&mut archive)?;
        let end = archive.snapshots.last().map(|newest| archive.reach(newest.index));
        let restorable = end.filter(|end| *end >= expected);
        let base = archive.snapshots.last().filter(|_| restorable.is_some()).map(|newest| Base {
            file: newest.file.clone(),
            log_bytes: archive.logs_after(newest.index).map(|log| log.file.bytes).sum(),
        });
        self.note_gaps(&archive, base, expected);
        self.snapshots.set_log_end(restorable);
        let mut status = backup.shared.lock();
        if status.position.is_some_and(|position| position.lineage == self.lineage) {
            while let Some(barrier) = status.barriers.front().copied()
                && Some(barrier.index) <= restorable
            {
                status.complete_ms = Some(barrier.unix_ms);
                status.barriers.pop_front();
            }
        }
        // A backup that has stopped must keep what it has, however long that lasts.
        let now_ms = status.complete_ms.unwrap_or(0).min(unix_ms(SystemTime::now()));
        drop(status);
        self.prune(&everything, now_ms)
    }

    /// Forgets the files that are gone, and trusts those that this process has `stored`.
    fn update_verdicts(&mut self, archive: &Archive, stored: &BTreeMap<String, u64>) {
        let snapshots = archive.snapshots.iter().map(|snapshot| &snapshot.file);
        let files: BTreeSet<_> =
            snapshots.chain(archive.logs.iter().map(|log| &log.file)).collect();
        self.verdicts.retain(|file, _| files.contains(file));
        for file in files.into_iter().filter(|_| !stored.is_empty()) {
            if stored.get(&archive.locate(file).to_string()) == Some(&file.bytes) {
                self.verdicts.insert(file.clone(), true);
            }
        }
        self.backup.shared.lock().stored.retain(|location, _| !stored.contains_key(location));
    }

    fn verdict(&mut self, file: &Listed, verify: impl FnOnce() -> Result<()>) -> Result<bool> {
        if let Some(is_intact) = self.verdicts.get(file) {
            return Ok(*is_intact);
        }
        let is_intact = match verify() {
            Err(error) if error.kind == ErrorKind::Damaged => {
                log(&format!("DAMAGED: {error}"));
                false
            }
            result => result.map(|()| true)?,
        };
        self.verdicts.insert(file.clone(), is_intact);
        Ok(is_intact)
    }

    fn is_intact_snapshot(&mut self, archive: &Archive, it: &SnapshotFile) -> Result<bool> {
        let location = archive.locate(&it.file);
        self.verdict(&it.file, || match snapshot::verify(&location, None)?.header.id.index {
            index if index == it.index => Ok(()),
            _ => Err(Error::new(ErrorKind::Damaged, &location, "its name has the wrong entry")),
        })
    }

    fn is_intact_log(&mut self, archive: &Archive, log: &LogFile) -> Result<bool> {
        Ok(log.is_open()
            || self.verdict(&log.file, || archive.read_log(log)?.damage.map_or(Ok(()), Err))?)
    }

    /// Verifies the newest snapshot and the log after it, and removes every damaged file from the
    /// listing.
    fn drop_damaged(&mut self, archive: &mut Archive) -> Result<()> {
        while let Some(newest) = archive.snapshots.last()
            && !self.is_intact_snapshot(archive, newest)?
        {
            archive.snapshots.pop();
        }
        let start = archive.snapshots.last().map(|newest| newest.index);
        for log in archive.logs.iter().filter(|log| start.is_some_and(|start| log.last > start)) {
            self.is_intact_log(archive, log)?;
        }
        archive.snapshots.retain(|it| self.verdicts.get(&it.file) != Some(&false));
        archive.logs.retain(|it| self.verdicts.get(&it.file) != Some(&false));
        Ok(())
    }

    /// Records the finding. A gap that the previous audit has not seen is logged and reported.
    fn note_gaps(&mut self, archive: &Archive, base: Option<Base>, expected: LogIndex) {
        let (mut gaps, mut reached) = (BTreeMap::new(), None);
        for snapshot in archive.snapshots.iter() {
            if reached < Some(snapshot.index) {
                gaps.extend(reached.map(|reached| (reached, snapshot.file.modified)));
                reached = Some(archive.reach(snapshot.index));
            }
        }
        gaps.extend(reached.filter(|_| base.is_none()).map(|reached| (reached, SystemTime::now())));
        // Another writer's snapshot can arrive before the entries that are still in this spool.
        gaps.retain(|reached, _| *reached < expected);
        if self.finding.is_none() && reached.is_none() {
            log(&format!(
                "{} has no snapshot yet, so it can restore nothing before now",
                archive.location
            ));
        }
        let found_at = match &self.finding {
            // The gap was closed, and reported, when the snapshot after it was stored.
            None => gaps.values().max().copied(),
            Some(last) => {
                let is_new = gaps.keys().any(|gap| !last.gaps.contains(gap));
                (is_new || last.base.is_some() && base.is_none()).then(SystemTime::now)
            }
        };
        if let Some(time) = found_at {
            self.backup.shared.lock().gap_ms = Some(unix_ms(time));
            let place = gaps.keys().last().map(|reached| format!("the log after entry {reached}"));
            log(&format!(
                "GAP: {} lacks {}; `raftkvd snapshot inspect` lists what it can restore",
                archive.location,
                place.as_deref().unwrap_or("an intact snapshot")
            ));
        }
        self.finding = Some(Finding { base, gaps: gaps.into_keys().collect() });
    }

    /// Keeps the newest intact snapshot from before the retention period, and all that follows it.
    fn prune(&mut self, archive: &Archive, now_ms: i64) -> Result<()> {
        let keep_ms = self.backup.arguments.keep.as_millis().try_into().unwrap_or(i64::MAX);
        let is_old =
            |it: &&SnapshotFile| unix_ms(it.file.modified) <= now_ms.saturating_sub(keep_ms);
        for oldest in archive.snapshots.iter().rev().filter(is_old) {
            let snapshots = archive.snapshots.iter().filter(|it| it.index < oldest.index);
            let logs = archive.logs.iter().filter(|it| it.last <= oldest.index && !it.is_open());
            let mut unneeded =
                snapshots.map(|it| &it.file).chain(logs.map(|it| &it.file)).peekable();
            if unneeded.peek().is_none() {
                break;
            }
            if self.is_intact_snapshot(archive, oldest)? {
                // Snapshots go first, so that a reader never finds one without the log after it.
                return unneeded.try_for_each(|file| archive.locate(file).remove());
            }
        }
        Ok(())
    }
}

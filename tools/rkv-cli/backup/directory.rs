//! The backup's files for one lineage: appending to the log, taking snapshots, and retention.
//! `raftkv::storage::archive` describes the files.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use raftkv::client::Options;
use raftkv::proto::log_archive;
use raftkv::storage::archive::{Archive, log_name, snapshot_name};
use raftkv::types::LogIndex;
use rustix::fs::{FlockOperation, flock};

use super::log;
use crate::save;

/// A log file is completed at this size.
const LOG_FILE_BYTES: u64 = 64 * 1024 * 1024;
/// A snapshot is due after this much log, or `SNAPSHOT_FACTOR` times the last one's size if that is
/// more. That bounds the replay of a restore.
const SNAPSHOT_LOG_BYTES: u64 = 1024 * 1024 * 1024;
const SNAPSHOT_FACTOR: u64 = 4;
const SNAPSHOT_RETRY: Duration = Duration::from_secs(5);
const DOWNLOAD: &str = "snapshot.tmp";

#[derive(Clone, Copy)]
pub struct Schedule {
    pub keep: Duration,
    pub snapshot_every: Duration,
    pub seal_every: Duration,
}

struct OpenLog {
    file: File,
    first: LogIndex,
    bytes: u64,
    since: Instant,
}

/// The newest snapshot, from which the log is complete.
struct Base {
    taken: SystemTime,
    bytes: u64,
    /// The size of the log after it.
    log_bytes: u64,
}

pub struct Directory {
    pub lineage: u64,
    path: PathBuf,
    schedule: Schedule,
    /// The next entry; `None` until the log starts, or starts again after a gap.
    next: Option<LogIndex>,
    /// The first entry since then.
    start: LogIndex,
    open: Option<OpenLog>,
    base: Option<Base>,
    download: Option<JoinHandle<Result<LogIndex, String>>>,
    next_attempt: Instant,
}

fn named(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

fn create_file(path: &Path) -> Result<File, String> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600).open(path).map_err(named(path))
}

fn create_directory(path: &Path) -> Result<(), String> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(named(path))
}

fn sync_directory(path: &Path) -> Result<(), String> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(named(path))
}

/// Creates the backup's directory, and keeps other processes out of it until the result is dropped.
pub fn lock(root: &Path) -> Result<File, String> {
    create_directory(root)?;
    let file = create_file(&root.join("lock.tmp"))?;
    let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
    locked.map(|()| file).or(Err(format!("{}: another backup is using it", root.display())))
}

impl Directory {
    /// Continues where an earlier process has stopped.
    pub fn open(root: &Path, lineage: u64, schedule: Schedule) -> Result<Directory, String> {
        let path = root.join(format!("{lineage:016x}"));
        create_directory(&path)?;
        sync_directory(root)?;
        log(&format!("writing to {}", path.display()));
        let (start, next_attempt) = (LogIndex::ZERO, Instant::now());
        let (next, open, base, download) = (None, None, None, None);
        let mut directory =
            Directory { lineage, path, schedule, next, start, open, base, download, next_attempt };
        for log in directory.archive()?.logs {
            let Some(bytes) = log.open_bytes else { continue };
            let file = OpenOptions::new().write(true).open(&log.path);
            let file = file
                .and_then(|file| file.set_len(bytes).map(|()| file))
                .map_err(named(&log.path))?;
            directory.open = Some(OpenLog { file, first: log.first, bytes, since: Instant::now() });
            directory.next = Some(log.last.next());
            directory.seal()?;
        }
        let archive = directory.archive()?;
        let last_logged = archive.logs.iter().map(|log| log.last).max();
        directory.next = last_logged.map(LogIndex::next);
        if let Some((index, path)) = archive.snapshots.last()
            && Some(archive.reach(*index)) >= last_logged
        {
            let sizes = archive.logs_after(*index).filter_map(|log| log.path.metadata().ok());
            let log_bytes = sizes.map(|log| log.len()).sum();
            directory.base = Some(Base { log_bytes, ..Base::of(path)? });
            directory.next = Some(archive.reach(*index).next());
        }
        Ok(directory)
    }

    fn archive(&self) -> Result<Archive, String> {
        Archive::open(&self.path).map_err(|error| error.to_string())
    }

    /// The next entry, which is `first` if the log has not started.
    pub fn start_at(&mut self, first: LogIndex) -> LogIndex {
        if self.next.is_none() {
            self.start = first;
        }
        *self.next.get_or_insert(first)
    }

    /// Gives up the entries that no node has any more.
    pub fn skip_gap(&mut self) -> Result<(), String> {
        self.seal()?;
        if let Some(next) = self.next.take() {
            log(&format!(
                "GAP: no node has entry {next} any more; the time from there to the next snapshot \
                 cannot be restored"
            ));
        }
        self.base = None;
        Ok(())
    }

    /// Verifies and appends encoded entries. Returns the last entry of the log.
    pub fn append(&mut self, bytes: &[u8]) -> Result<LogIndex, String> {
        let first = self.next.expect("the log has started");
        let (mut rest, mut next) = (bytes, first);
        while !rest.is_empty() {
            let entry = log_archive::take(&mut rest).filter(|entry| entry.index == next);
            next = entry.ok_or(format!("entry {next} arrived corrupt"))?.index.next();
        }
        if next > first {
            if self.open.is_none() {
                let file = create_file(&self.path.join(log_name(first, None)))?;
                sync_directory(&self.path)?;
                self.open = Some(OpenLog { file, first, bytes: 0, since: Instant::now() });
            }
            let open = self.open.as_mut().expect("it was just created");
            open.file.write_all(bytes).map_err(named(&self.path))?;
            open.bytes += bytes.len() as u64;
            self.base.iter_mut().for_each(|base| base.log_bytes += bytes.len() as u64);
            self.next = Some(next);
        }
        Ok(next.prev())
    }

    /// Makes the log durable. Returns whether its end can be restored.
    pub fn sync(&mut self) -> Result<bool, String> {
        self.open.iter().try_for_each(|open| open.file.sync_data()).map_err(named(&self.path))?;
        Ok(self.base.is_some())
    }

    /// Gives the open log file its final name.
    pub fn seal(&mut self) -> Result<(), String> {
        self.sync()?;
        let Some((open, next)) = self.open.take().zip(self.next) else { return Ok(()) };
        let path = self.path.join(log_name(open.first, None));
        let result = match open.bytes {
            0 => fs::remove_file(&path),
            _ => fs::rename(&path, self.path.join(log_name(open.first, Some(next.prev())))),
        };
        result.map_err(named(&path)).and_then(|()| sync_directory(&self.path))
    }

    /// Completes the log file, takes a snapshot and deletes old files, each if it is due.
    pub fn maintain(&mut self, endpoint: &str, options: &Options) -> Result<(), String> {
        let is_full = |open: &OpenLog| {
            open.bytes >= LOG_FILE_BYTES || open.since.elapsed() >= self.schedule.seal_every
        };
        if self.open.as_ref().is_some_and(is_full) {
            self.seal()?;
            self.prune()?;
        }
        if let Some(download) = self.download.take_if(|download| download.is_finished()) {
            self.next_attempt = Instant::now() + SNAPSHOT_RETRY.min(self.schedule.snapshot_every);
            match download.join().expect("the download does not panic") {
                Ok(index) => self.adopt_snapshot(index)?,
                Err(problem) => {
                    log(&format!("the snapshot failed, and will be retried: {problem}"))
                }
            }
        }
        let is_due = self.base.as_ref().is_none_or(|base| {
            base.taken.elapsed().is_ok_and(|age| age >= self.schedule.snapshot_every)
                || base.log_bytes >= SNAPSHOT_LOG_BYTES.max(SNAPSHOT_FACTOR * base.bytes)
        });
        if is_due && self.download.is_none() && Instant::now() >= self.next_attempt {
            let options = Options { endpoints: vec![endpoint.to_owned()], ..options.clone() };
            let (path, lineage) = (self.path.join(DOWNLOAD), self.lineage);
            // A download of an earlier run may still have the old file open.
            let _ = fs::remove_file(&path);
            let mut file = create_file(&path)?;
            self.download = Some(std::thread::spawn(move || {
                let index = save::download_quietly(&options, lineage, &mut file)?;
                file.sync_all().map_err(named(&path)).map(|()| index)
            }));
        }
        Ok(())
    }

    fn adopt_snapshot(&mut self, index: LogIndex) -> Result<(), String> {
        let (download, path) = (self.path.join(DOWNLOAD), self.path.join(snapshot_name(index)));
        let result =
            if path.exists() { fs::remove_file(&download) } else { fs::rename(&download, &path) };
        result.map_err(named(&path)).and_then(|()| sync_directory(&self.path))?;
        log(&format!("saved {}", path.display()));
        // A gap may have opened after it was taken.
        if index.next() >= self.start {
            self.base = Some(Base { taken: SystemTime::now(), ..Base::of(&path)? });
        }
        Ok(())
    }

    /// Keeps the newest snapshot from before the retention period, and all that follows it.
    fn prune(&self) -> Result<(), String> {
        let archive = self.archive()?;
        let is_old = |path: &Path| {
            Base::of(path)
                .is_ok_and(|it| it.taken.elapsed().is_ok_and(|age| age >= self.schedule.keep))
        };
        let Some(oldest) = archive.snapshots.iter().rposition(|(_, path)| is_old(path)) else {
            return Ok(());
        };
        let snapshots = archive.snapshots[..oldest].iter().map(|(_, path)| path);
        let logs = archive.logs.iter().filter(|log| log.last <= archive.snapshots[oldest].0);
        let mut unneeded = snapshots.chain(logs.map(|log| &log.path));
        unneeded.try_for_each(|path| fs::remove_file(path).map_err(named(path)))
    }
}

impl Base {
    fn of(snapshot: &Path) -> Result<Base, String> {
        let status = snapshot.metadata().and_then(|status| Ok((status.modified()?, status.len())));
        status.map(|(taken, bytes)| Base { taken, bytes, log_bytes: 0 }).map_err(named(snapshot))
    }
}

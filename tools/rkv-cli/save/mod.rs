//! `rkv-cli snapshot save FILE`: backs up a running cluster from any node.
//!
//! A linearizable read first ensures that the node has applied every acknowledged write. The node
//! then takes a snapshot, which is downloaded and verified in chunks. The file gets its final name
//! only once it is complete and durable. Only a few chunks are held in memory.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal, Seek as _, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use raftkv::client::{Connection, Options, Wire};
use raftkv::limits;
use raftkv::proto::reply_decoder::Value;
use raftkv::proto::snapshot::SnapshotEnd;
use raftkv::proto::snapshot_decoder::{SnapshotDecoder, SnapshotItem};
use raftkv::types::{LogIndex, SnapshotId, Term};
use rustix::fs::{CWD, FlockOperation, RenameFlags, flock, renameat_with};
use rustix::io::Errno;

use crate::connect::connector;

/// The number of chunk requests in flight.
const CHUNKS_IN_FLIGHT: usize = 4;
/// The polling interval while waiting for the snapshot.
const INTERVAL: Duration = Duration::from_millis(50);
/// Give up if the node's snapshot makes no progress for this long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit on downloads, each of which fails if a newer snapshot replaces the one being read.
const ATTEMPTS: u32 = 3;

/// The arguments of `snapshot save`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Save {
    pub file: PathBuf,
    /// Overwrite the file.
    pub force: bool,
    /// Save the node's local state without confirming with a quorum that it is current.
    pub stale: bool,
}

impl Save {
    pub fn is_stdout(&self) -> bool {
        self.file == Path::new("-")
    }
}

/// Parses `snapshot save FILE [--force] [--stale]`. Returns `None` for any other command.
pub fn parse(args: &[Vec<u8>]) -> Option<Result<Save, String>> {
    let is = |index: usize, word: &[u8]| {
        args.get(index).is_some_and(|arg: &Vec<u8>| arg.eq_ignore_ascii_case(word))
    };
    if !is(0, b"snapshot") {
        return None;
    }
    let usage = "usage: rkv-cli snapshot save FILE [--force] [--stale]".to_owned();
    if !is(1, b"save") {
        return Some(Err(usage));
    }
    let mut save = Save { file: PathBuf::new(), force: false, stale: false };
    for arg in &args[2..] {
        match arg.as_slice() {
            b"--force" => save.force = true,
            b"--stale" => save.stale = true,
            option if option.starts_with(b"--") => return Some(Err(usage)),
            _ if !save.file.as_os_str().is_empty() => return Some(Err(usage)),
            name => save.file = PathBuf::from(OsString::from_vec(name.to_vec())),
        }
    }
    let has_file = !save.file.as_os_str().is_empty();
    Some(if has_file { Ok(save) } else { Err(usage) })
}

/// An error message.
type Problem = String;

/// A snapshot that a node has on its disk.
#[derive(Clone, Copy, Debug)]
struct Source {
    id: SnapshotId,
    bytes: u64,
}

/// Takes a backup from the first reachable node. Returns a summary to print.
///
/// # Errors
/// A one-line message.
pub fn save(
    endpoints: &[String],
    wire: Wire,
    timeout: Duration,
    wanted: &Save,
) -> Result<String, Problem> {
    let path = &wanted.file;
    if wanted.is_stdout() && io::stdout().is_terminal() {
        return Err("stdout is a terminal; redirect it or name a file".to_owned());
    }
    if !wanted.force && !wanted.is_stdout() && path.symlink_metadata().is_ok() {
        return Err(format!("{} already exists; --force overwrites it", path.display()));
    }
    let mut node = Node::connect(endpoints, wire, timeout)?;
    let (index, SnapshotEnd { records, bytes }) = match wanted.is_stdout() {
        true => node.download(wanted.stale, None)?,
        false => {
            let mut target = Target::begin(wanted)?;
            let saved = node.download(wanted.stale, Some((&mut target.file, &target.temporary)))?;
            target.finish().map(|()| saved)?
        }
    };
    let file = path.display();
    Ok(format!("saved {records} records, {bytes} bytes, up to entry {index}, to {file}"))
}

/// Downloads a current snapshot into a temporary file.
pub fn download(options: &Options, file: &mut File) -> Result<(), Problem> {
    let mut node = Node::connect(&options.endpoints, options.wire, options.reply_timeout)?;
    node.download(false, Some((file, Path::new(TEMPORARY)))).map(drop)
}

/// Like [`download`], but only from this lineage and without showing progress. Returns the
/// snapshot's last entry.
pub fn download_quietly(
    options: &Options,
    lineage: u64,
    file: &mut File,
) -> Result<LogIndex, Problem> {
    let mut node = Node::connect(&options.endpoints, options.wire, options.reply_timeout)?;
    if node.connection.lineage() != Some(lineage) {
        return Err(format!("{}: it belongs to another cluster now", node.endpoint));
    }
    node.is_quiet = true;
    node.download(false, Some((file, Path::new(TEMPORARY)))).map(|(index, _)| index)
}

const TEMPORARY: &str = "the temporary file";

/// A file and its name; `None` is stdout.
type Destination<'a> = Option<(&'a mut File, &'a Path)>;

/// Downloads the snapshot. Returns `None` if the node no longer has it.
fn fetch(
    node: &mut Node,
    source: Source,
    to: &mut Destination<'_>,
) -> Result<Option<SnapshotEnd>, Problem> {
    if let Some((file, name)) = to {
        file.set_len(0).and_then(|()| file.rewind()).map_err(|error| named(name, &error))?;
    }
    let mut decoder = SnapshotDecoder::new();
    let progress = (!node.is_quiet).then(|| Progress::new(source.bytes));
    let mut requested = 0;
    let mut in_flight = VecDeque::new();
    let mut done = 0;
    while done < source.bytes {
        while in_flight.len() < CHUNKS_IN_FLIGHT && requested < source.bytes {
            let length = (source.bytes - requested).min(limits::EXPORT_CHUNK_BYTES as u64);
            node.request_chunk(source.id, requested, length)?;
            in_flight.push_back(length);
            requested += length;
        }
        let length = in_flight.pop_front().expect("something is left to be read");
        let Some(chunk) = node.receive_chunk(length)? else {
            // Drain the outstanding replies, because the connection is reused.
            in_flight.into_iter().try_for_each(|length| node.receive_chunk(length).map(drop))?;
            return Ok(None);
        };
        check(&mut decoder, &chunk, source.id).map_err(|problem| {
            format!("{}: the received snapshot is corrupt: {problem}", node.endpoint)
        })?;
        match to {
            Some((file, name)) => file.write_all(&chunk).map_err(|error| named(name, &error))?,
            None => io::stdout()
                .write_all(&chunk)
                .and_then(|()| io::stdout().flush())
                .map_err(|error| format!("stdout: {error}"))?,
        }
        done += length;
        progress.iter().for_each(|progress| progress.at(done));
    }
    let end = decoder.finish().map_err(|error| format!("{}: {error}", node.endpoint))?;
    progress.iter().for_each(Progress::end);
    Ok(Some(end))
}

/// Verifies a chunk before it is written, including that the header names the expected snapshot.
fn check(decoder: &mut SnapshotDecoder, mut chunk: &[u8], id: SnapshotId) -> Result<(), Problem> {
    while let Some(item) = decoder.decode(&mut chunk).map_err(|error| error.to_string())? {
        if let SnapshotItem::Header(header) = item
            && header.id != id
        {
            return Err(format!("it is an unexpected snapshot, at entry {}", header.id.index));
        }
    }
    Ok(())
}

/// The node that the backup comes from.
struct Node {
    endpoint: String,
    connection: Connection,
    timeout: Duration,
    is_quiet: bool,
}

impl Node {
    /// Downloads a snapshot, and returns its last entry and its totals.
    fn download(
        &mut self,
        stale: bool,
        mut to: Destination<'_>,
    ) -> Result<(LogIndex, SnapshotEnd), Problem> {
        // Stdout cannot start again.
        for _ in 0..if to.is_some() { ATTEMPTS } else { 1 } {
            let source = self.snapshot(stale)?;
            if let Some(end) = fetch(self, source, &mut to)? {
                return Ok((source.id.index, end));
            }
        }
        let text = "snapshots are being replaced faster than they can be downloaded";
        Err(format!("{}: {text}", self.endpoint))
    }

    fn connect(endpoints: &[String], wire: Wire, timeout: Duration) -> Result<Node, Problem> {
        let mut problems = Vec::new();
        for endpoint in endpoints {
            match connector().open(endpoint, wire, timeout) {
                Ok(connection) => {
                    return Ok(Node {
                        endpoint: endpoint.clone(),
                        connection,
                        timeout,
                        is_quiet: false,
                    });
                }
                Err(error) => problems.push(format!("{endpoint}: {error}")),
            }
        }
        Err(problems.join("; "))
    }

    fn call(&mut self, words: &[&str]) -> Result<Value, Problem> {
        let reply = self.connection.call(words, self.timeout);
        if let Ok(Value::Error(text)) = &reply
            && (text.starts_with("NOAUTH") || text.starts_with("NOPERM") && words[0] != "CLIENT")
        {
            return Err(format!("{}: {text}", self.endpoint));
        }
        reply.map_err(|error| format!("{}: {error}", self.endpoint))
    }

    /// A durable snapshot that includes everything that was acknowledged before.
    fn snapshot(&mut self, stale: bool) -> Result<Source, Problem> {
        if !stale {
            // A linearizable read waits until the node has applied everything committed before it.
            // DBSIZE names no key, so it is never redirected to the leader.
            self.call(&["CLIENT", "READMODE", "linearizable"])?;
            if let Value::Error(text) = self.call(&["DBSIZE"])? {
                let advice = "--stale saves this node's local state, which may lack recent writes";
                return Err(format!("{}: {text} ({advice})", self.endpoint));
            }
        }
        let info = self.info()?;
        let wanted = number(&info, "raft_applied_index")?;
        let mut since = Instant::now();
        let mut last = String::new();
        loop {
            let info = self.info()?;
            let index = number(&info, "raft_snapshot_index")?;
            if index >= wanted && index > 0 {
                let id = SnapshotId {
                    index: LogIndex(index),
                    term: Term(number(&info, "raft_snapshot_term")?),
                };
                return Ok(Source { id, bytes: number(&info, "raft_snapshot_bytes")? });
            }
            let state = value(&info, "raft_snapshot_state")?.to_owned();
            if state == "idle" {
                self.call(&["RAFT", "SNAPSHOT"])?;
            }
            if state != last && state != "idle" {
                since = Instant::now();
            }
            last = state;
            if since.elapsed() > PROGRESS_TIMEOUT {
                let seconds = PROGRESS_TIMEOUT.as_secs();
                let text =
                    "the node has not completed a snapshot; check its log and free disk space";
                return Err(format!("{}: after {seconds} seconds, {text}", self.endpoint));
            }
            std::thread::sleep(INTERVAL);
        }
    }

    fn info(&mut self) -> Result<String, Problem> {
        match self.call(&["INFO", "raft"])? {
            Value::Bulk(text) | Value::Text(text) => Ok(String::from_utf8_lossy(&text).into()),
            Value::Error(text) => Err(format!("{}: {text}", self.endpoint)),
            _ => Err(format!("{}: not a raftkv server", self.endpoint)),
        }
    }

    fn request_chunk(&mut self, id: SnapshotId, offset: u64, length: u64) -> Result<(), Problem> {
        let numbers = [id.index.0, id.term.0, offset, length].map(|number| number.to_string());
        let [index, term, offset, length] = &numbers;
        self.connection.queue(&["RAFT", "EXPORT", index, term, offset, length]);
        let sent = self.connection.flush(Instant::now() + self.timeout);
        sent.map_err(|error| format!("{}: {error}", self.endpoint))
    }

    fn receive_chunk(&mut self, length: u64) -> Result<Option<Vec<u8>>, Problem> {
        let reply = self.connection.receive(Instant::now() + self.timeout);
        match reply.map_err(|error| format!("{}: {error}", self.endpoint))? {
            Value::Bulk(chunk) if chunk.len() as u64 == length => Ok(Some(chunk)),
            Value::Nil => Ok(None),
            Value::Error(text) => Err(format!("{}: {text}", self.endpoint)),
            _ => Err(format!("{}: snapshot chunk has an unexpected length", self.endpoint)),
        }
    }
}

fn value<'a>(info: &'a str, name: &str) -> Result<&'a str, Problem> {
    let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.ok_or_else(|| format!("the node does not report {name}: it runs a different version"))
}

fn number(info: &str, name: &str) -> Result<u64, Problem> {
    let text = value(info, name)?;
    text.trim().parse().map_err(|_| format!("the node reports {name}:{text}"))
}

/// The output file, which has a temporary name until it is complete.
pub struct Target {
    path: PathBuf,
    temporary: PathBuf,
    pub file: File,
    force: bool,
    is_done: bool,
}

impl Target {
    pub fn begin(wanted: &Save) -> Result<Target, Problem> {
        let path = wanted.file.clone();
        let mut name = path.as_os_str().to_owned();
        name.push(".tmp");
        let temporary = PathBuf::from(name);
        let mut options = OpenOptions::new();
        options.write(true).mode(0o600);
        match wanted.force {
            true => options.create(true).truncate(false),
            false => options.create_new(true),
        };
        let file = options.open(&temporary).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => format!(
                "{} exists: another backup is in progress, or one was killed; --force overwrites \
                 it",
                temporary.display()
            ),
            _ => named(&temporary, &error),
        })?;
        if !try_lock(&file, &temporary).map_err(|error| named(&temporary, &error))? {
            return Err(format!("{}: another backup is in progress", temporary.display()));
        }
        file.set_len(0).map_err(|error| named(&temporary, &error))?;
        Ok(Target { path, temporary, file, force: wanted.force, is_done: false })
    }

    /// Syncs the file, renames it and syncs the directory.
    pub fn finish(mut self) -> Result<(), Problem> {
        self.file.sync_all().map_err(|error| named(&self.temporary, &error))?;
        let flags = if self.force { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
        let renamed = match renameat_with(CWD, &self.temporary, CWD, &self.path, flags) {
            // NFS and others lack RENAME_NOREPLACE, but a hard link also fails if the name exists.
            Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) if !self.force => {
                std::fs::hard_link(&self.temporary, &self.path)
                    .and_then(|()| std::fs::remove_file(&self.temporary))
            }
            renamed => renamed.map_err(io::Error::from),
        };
        renamed.map_err(|error| named(&self.path, &error))?;
        self.is_done = true;
        let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        let synced = File::open(parent).and_then(|names| names.sync_all());
        synced.map_err(|error| named(parent, &error))
    }
}

/// Locks the file until it is closed. Returns false if another process holds the lock or has
/// renamed the file in the meantime.
fn try_lock(file: &File, path: &Path) -> io::Result<bool> {
    match flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(Errno::WOULDBLOCK) => return Ok(false),
        Err(errno) => return Err(errno.into()),
    }
    let there = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        there => there?,
    };
    let locked = file.metadata()?;
    Ok((there.dev(), there.ino()) == (locked.dev(), locked.ino()))
}

impl Drop for Target {
    fn drop(&mut self) {
        if !self.is_done {
            // A partial file is useless. If removal fails, the next backup reports it.
            let _ignored = std::fs::remove_file(&self.temporary);
        }
    }
}

fn named(path: &Path, error: &io::Error) -> Problem {
    format!("{}: {error}", path.display())
}

/// A progress bar on a terminal, or else a line per 10%.
struct Progress {
    total: u64,
    bar: Option<ProgressBar>,
    tenths: std::cell::Cell<u64>,
}

impl Progress {
    fn new(total: u64) -> Progress {
        let bar = io::stderr().is_terminal().then(|| {
            let template = "[{bar:30}] {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
            let style = ProgressStyle::with_template(template);
            let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr());
            bar.with_style(style.expect("the progress template is valid"))
        });
        Progress { total, bar, tenths: std::cell::Cell::new(u64::MAX) }
    }

    fn at(&self, done: u64) {
        if let Some(bar) = &self.bar {
            return bar.set_position(done);
        }
        let tenths = done * 10 / self.total.max(1);
        if self.tenths.replace(tenths) != tenths {
            // The backup continues even if stderr is closed.
            let _ = writeln!(io::stderr(), "saving: {:3}% of {} bytes", tenths * 10, self.total);
        }
    }

    fn end(&self) {
        if let Some(bar) = &self.bar {
            bar.finish();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<Vec<u8>> {
        line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
    }

    #[test]
    fn parse_reads_the_file_and_options_in_any_order() {
        let save = |force, stale| Some(Ok(Save { file: PathBuf::from("f"), force, stale }));
        assert_eq!(parse(&words("snapshot save f")), save(false, false));
        assert_eq!(parse(&words("SNAPSHOT SAVE --force f --stale")), save(true, true));
        assert_eq!(parse(&words("get snapshot")), None);
        for line in ["snapshot", "snapshot save", "snapshot save a b", "snapshot save a --x"] {
            assert!(matches!(parse(&words(line)), Some(Err(_))), "{line}");
        }
    }

    #[test]
    fn finish_does_not_overwrite_a_file_created_meanwhile() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup");
        let wanted = Save { file: file.clone(), force: false, stale: false };
        let mut target = Target::begin(&wanted).unwrap();
        assert!(Target::begin(&wanted).is_err(), "two at once");
        target.file.write_all(b"ours").unwrap();
        std::fs::write(&file, b"theirs").unwrap();
        assert!(target.finish().is_err());
        assert_eq!(std::fs::read(&file).unwrap(), b"theirs");
        assert!(!directory.path().join("backup.tmp").exists());
    }

    #[test]
    fn force_does_not_overwrite_a_backup_in_progress() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup");
        let wanted = Save { file: file.clone(), force: true, stale: false };
        // A leftover from a killed backup does not block a new one.
        std::fs::write(directory.path().join("backup.tmp"), b"the rest of an older one").unwrap();
        let mut target = Target::begin(&wanted).unwrap();
        target.file.write_all(b"whole").unwrap();
        assert!(Target::begin(&wanted).is_err(), "two at once");
        target.finish().unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"whole");
        Target::begin(&wanted).unwrap();
    }
}

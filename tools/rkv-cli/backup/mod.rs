//! `rkv-cli backup DIR`: keeps snapshots and the committed log in a directory, until it is stopped.
//!
//! It reads the log from any node that can confirm with a quorum that it is current, and moves on
//! when that one fails. It is only a client, so it never holds up the cluster: if it falls too far
//! behind, it reports a gap and starts again from a new snapshot.

mod directory;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use clap::Parser;
use raftkv::client::{Connection, Options, Wire};
use raftkv::proto::reply_decoder::Value;
use raftkv::types::LogIndex;

use crate::Outcome;
use crate::connect::connector;
use directory::{Directory, Schedule};

/// The pause after a reply that was not full. Longer pauses cost the node less.
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// The pause while the node reads entries from its disk.
const FETCH_PAUSE: Duration = Duration::from_millis(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How often the node must prove that it is current, and the log is synced.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How often the other nodes learn the position, so that they keep their logs readable.
const RESERVE_INTERVAL: Duration = Duration::from_secs(2);
/// How often the cluster learns how current the backup is.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 2 * 1024 * 1024;

/// Keep snapshots and the committed log in a directory, for restores to any point in time
#[derive(Parser)]
struct Arguments {
    /// The directory. Files in it never change, except those that end in .tmp
    directory: PathBuf,

    /// Delete what is not needed to restore any point in this period
    #[arg(long, value_name = "PERIOD", default_value = "7d", value_parser = humantime::parse_duration)]
    keep: Duration,

    /// Take a snapshot at least this often; heavy writing causes more
    #[arg(long, value_name = "PERIOD", default_value = "24h", value_parser = humantime::parse_duration)]
    snapshot_every: Duration,

    /// Complete a log file at least this often, so that it can be copied elsewhere
    #[arg(long, value_name = "PERIOD", default_value = "1m", value_parser = humantime::parse_duration)]
    seal_every: Duration,
}

fn log(text: &str) {
    eprintln!("{} {text}", humantime::format_rfc3339_millis(SystemTime::now()));
}

/// Why reading from a node has ended.
enum Stop {
    /// Another node may work.
    Node(String),
    /// The node no longer has the next entry.
    Compacted,
    /// The directory cannot be written.
    Fatal(String),
}

/// What the thread that talks to all nodes needs, and what it finds.
#[derive(Default)]
struct Shared {
    endpoints: Vec<String>,
    /// The lineage, and the next entry to read.
    position: Option<(u64, LogIndex)>,
    /// The cluster's time up to which the backup is complete and durable.
    complete_ms: Option<i64>,
}

struct Backup {
    arguments: Arguments,
    options: Options,
    directory: Option<Directory>,
    shared: Arc<Mutex<Shared>>,
    is_stopping: Arc<AtomicBool>,
    /// The last problem that was logged.
    problem: String,
}

pub fn handles(command: &[Vec<u8>]) -> bool {
    command.first().is_some_and(|name| name.eq_ignore_ascii_case(b"backup"))
}

pub fn run(options: &Options, command: &[Vec<u8>]) -> Outcome {
    use std::os::unix::ffi::OsStrExt as _;
    let arguments =
        Arguments::parse_from(command.iter().map(|arg| std::ffi::OsStr::from_bytes(arg)));
    // Only the framed protocol tells the cluster's lineage.
    let options = Options { wire: Wire::Frames, sessions: false, ..options.clone() };
    let shared = Shared { endpoints: options.endpoints.clone(), ..Shared::default() };
    let (shared, is_stopping, problem) = (Arc::new(shared.into()), Arc::default(), String::new());
    match (Backup { arguments, options, directory: None, shared, is_stopping, problem }).run() {
        Ok(()) => Outcome::Done,
        Err(problem) => {
            eprintln!("rkv-cli: {problem}");
            Outcome::Failed
        }
    }
}

fn is_denial(problem: &str) -> bool {
    ["NOAUTH", "NOPERM", "WRONGPASS"].iter().any(|prefix| problem.contains(prefix))
}

fn lock(shared: &Mutex<Shared>) -> std::sync::MutexGuard<'_, Shared> {
    shared.lock().expect("no holder panics")
}

impl Backup {
    fn run(mut self) -> Result<(), String> {
        let _lock = directory::lock(&self.arguments.directory)?;
        for signal in [signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT] {
            signal_hook::flag::register(signal, Arc::clone(&self.is_stopping))
                .map_err(|it| it.to_string())?;
        }
        let (options, shared) = (self.options.clone(), Arc::clone(&self.shared));
        std::thread::spawn(move || inform_members(&options, &shared));
        while !self.is_stopping.load(Ordering::Relaxed) {
            let (endpoints, mut is_compacted) = (lock(&self.shared).endpoints.clone(), false);
            let before = lock(&self.shared).position;
            for endpoint in &endpoints {
                match self.read_from(endpoint) {
                    Ok(()) => break,
                    Err(Stop::Compacted) => is_compacted = true,
                    Err(Stop::Fatal(problem)) => return Err(problem),
                    // Retrying would look like a running backup that has never saved anything.
                    Err(Stop::Node(problem)) if before.is_none() && is_denial(&problem) => {
                        return Err(format!("{endpoint}: {problem}"));
                    }
                    Err(Stop::Node(problem)) => self.log_problem(format!("{endpoint}: {problem}")),
                }
            }
            let is_stuck = is_compacted && before == lock(&self.shared).position;
            match &mut self.directory {
                Some(directory) if is_stuck => directory.skip_gap()?,
                _ if is_compacted => {}
                _ => std::thread::sleep(RETRY_PAUSE),
            }
        }
        self.directory.as_mut().map_or(Ok(()), Directory::seal)
    }

    /// Logs a problem once, however often it recurs before the next success.
    fn log_problem(&mut self, problem: String) {
        if !self.problem.contains(&problem) {
            log(&problem);
            self.problem += &problem;
        }
    }

    /// Reads from one node until that fails or the process is asked to stop.
    fn read_from(&mut self, endpoint: &str) -> Result<(), Stop> {
        let mut node = Node::open(endpoint, &self.options)?;
        node.call(&["CLIENT", "READMODE", "linearizable"])?;
        let mut goal = Some(node.barrier()?);
        let lineage =
            node.connection.lineage().ok_or(Stop::Node("it has no cluster yet".into()))?;
        if self.directory.as_ref().is_none_or(|directory| directory.lineage != lineage) {
            self.directory.as_mut().map_or(Ok(()), Directory::seal).map_err(Stop::Fatal)?;
            let Arguments { directory, keep, snapshot_every, seal_every } = &self.arguments;
            let schedule =
                Schedule { keep: *keep, snapshot_every: *snapshot_every, seal_every: *seal_every };
            self.directory =
                Some(Directory::open(directory, lineage, schedule).map_err(Stop::Fatal)?);
            lock(&self.shared).complete_ms = None;
        }
        let directory = self.directory.as_mut().expect("it was just opened");
        let (mut synced, mut is_announced) = (Instant::now(), false);
        while !self.is_stopping.load(Ordering::Relaxed) {
            let next = directory.start_at(goal.map_or(LogIndex::ZERO, |(index, _)| index.next()));
            lock(&self.shared).position = Some((lineage, next));
            let (committed, _, bytes) = node.read(next, READ_BYTES)?;
            if !std::mem::replace(&mut is_announced, true) {
                log(&format!("reading from {endpoint} at entry {next}"));
                self.problem.clear();
            }
            let last = directory.append(&bytes).map_err(Stop::Fatal)?;
            if let Some((_, ms)) = goal.take_if(|(index, _)| last >= *index) {
                if directory.sync().map_err(Stop::Fatal)? {
                    lock(&self.shared).complete_ms = Some(ms);
                }
                synced = Instant::now();
            }
            directory.maintain(endpoint, &self.options).map_err(Stop::Fatal)?;
            if goal.is_none() && synced.elapsed() >= SYNC_INTERVAL {
                goal = Some(node.barrier()?);
            } else if last >= committed {
                std::thread::sleep(POLL_PAUSE);
            } else if bytes.is_empty() {
                std::thread::sleep(FETCH_PAUSE);
            }
        }
        Ok(())
    }
}

struct Node {
    connection: Connection,
    timeout: Duration,
    /// The entry to read next, or 0.
    next: LogIndex,
}

impl Node {
    fn open(endpoint: &str, options: &Options) -> Result<Node, Stop> {
        let connection = connector().open(endpoint, options.wire, options.connect_timeout);
        let connection = connection.map_err(|error| Stop::Node(error.to_string()))?;
        Ok(Node { connection, timeout: options.reply_timeout, next: LogIndex::ZERO })
    }

    fn call(&mut self, command: &[&str]) -> Result<Value, Stop> {
        match self.connection.call(command, self.timeout) {
            Ok(Value::Error(text)) => Err(Stop::Node(text)),
            reply => reply.map_err(|error| Stop::Node(error.to_string())),
        }
    }

    /// The commit index, the cluster's time, and encoded entries from `from` on.
    fn read(&mut self, from: LogIndex, bytes: usize) -> Result<(LogIndex, i64, Vec<u8>), Stop> {
        self.next = from;
        let Value::Array(parts) =
            self.call(&["RAFT", "LOG", &from.to_string(), &bytes.to_string()])?
        else {
            return Err(Stop::Compacted);
        };
        match <[_; 3]>::try_from(parts) {
            Ok([Value::Integer(committed), Value::Integer(ms), Value::Bulk(entries)]) => {
                Ok((LogIndex(committed as u64), ms, entries))
            }
            _ => Err(Stop::Node("unexpected reply to RAFT LOG".into())),
        }
    }

    /// An entry that follows every write acknowledged before the returned time.
    fn barrier(&mut self) -> Result<(LogIndex, i64), Stop> {
        let (_, ms, _) = self.read(self.next, 0)?;
        // DBSIZE names no key, so it is never redirected to the leader.
        self.call(&["DBSIZE"])?;
        Ok((self.read(self.next, 0)?.0, ms))
    }
}

/// Finds the members, reserves the position on each, and reports the backup's state to the cluster.
/// All of it is best effort, and on a thread of its own, so that a silent node does not delay the log.
fn inform_members(options: &Options, shared: &Mutex<Shared>) {
    let mut client = connector().client(options.clone());
    let quick = Options { reply_timeout: options.connect_timeout, ..options.clone() };
    let (mut nodes, mut next_report, mut has_warned) = (BTreeMap::new(), Instant::now(), false);
    loop {
        let _ = client.discover();
        let (position, complete_ms) = {
            let mut shared = lock(shared);
            shared.endpoints = client.endpoints().to_vec();
            (shared.position, shared.complete_ms)
        };
        for endpoint in client.endpoints() {
            let node = nodes.remove(endpoint).or_else(|| Node::open(endpoint, &quick).ok());
            let Some((mut node, (lineage, next))) = node.zip(position) else { continue };
            if node.connection.lineage() != Some(lineage)
                || matches!(node.read(next, 0), Err(Stop::Node(_)))
            {
                continue;
            }
            if let Some(ms) = complete_ms.filter(|_| Instant::now() >= next_report) {
                if let Err(Stop::Node(problem)) = node.call(&["RAFT", "BACKEDUP", &ms.to_string()])
                {
                    if !std::mem::replace(&mut has_warned, true) {
                        log(&format!("{endpoint}: cannot report the backup's age: {problem}"));
                    }
                    continue;
                }
                (next_report, has_warned) = (Instant::now() + REPORT_INTERVAL, false);
            }
            nodes.insert(endpoint.clone(), node);
        }
        std::thread::sleep(RESERVE_INTERVAL);
    }
}

//! A live import: `--follow` mirrors a Redis server, and `--finish` cuts over.
//!
//! The cluster stores the position in the source's command stream with each group of writes, so any
//! process can resume, and the two commands need no other channel.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use indicatif::ProgressStyle;
use raftkv::kv::command::{self, NEVER_LOGGED};
use raftkv::limits;
use raftkv::proto::args::{Args, push_arg};
use raftkv::proto::reply_decoder::Value;

use super::load::Survey;
use super::replica::{Forbidden, Replica, Start};
use super::server::{ByteStrings, Result, Server, byte_strings, info_field};
use super::writer::{Position, Superseded, Writer};
use super::{Remote, Report, describe_key};

/// How often the lag is measured, and an idle follower looks for the cut-over.
const TICK: Duration = Duration::from_millis(250);
/// How often the lag is printed if there is no terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// The cut-over needs the source to take no write for this long.
const QUIET: Duration = Duration::from_millis(500);
/// It fails if the source is written, or the follower makes no progress, for this long.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);

/// An error of the connection to the source, after which the import reconnects.
#[derive(Debug)]
struct Lost(String);

impl std::fmt::Display for Lost {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "the source: {}", self.0)
    }
}

impl std::error::Error for Lost {}

fn lost(error: impl std::fmt::Display) -> Lost {
    Lost(error.to_string())
}

fn check_source(remote: &Remote) -> Result<Server> {
    if remote.database.is_some() {
        return Err("a live import copies all databases; remove the /N from the URL".into());
    }
    let mut source = remote.server();
    source.refuse_cluster().map(|()| source)
}

pub fn run(
    mut cluster: Server,
    remote: &Remote,
    replaces: bool,
    report: &mut Report,
) -> Result<String> {
    let source = check_source(remote)?;
    let position = Position::read(&mut cluster)?;
    if position.is_none()
        && !replaces
        && !(cluster.databases()?.is_empty() && cluster.libraries()?.is_empty())
    {
        return Err("the cluster is not empty; --replace deletes all its keys and functions".into());
    }
    report.problems = position.as_ref().map_or(0, |position| position.problems);
    let mut writer = Writer::new(cluster, report);
    (writer.committed, writer.position) = (position.clone(), position);
    let (lag, mut was_connected) = (&mut Lag::new(source), false);
    loop {
        let error = match follow(&mut writer, remote, lag, &mut was_connected) {
            Err(error) if error.is::<Lost>() && was_connected => error,
            Err(error) if matches!(error.downcast_ref(), Some(Superseded(None))) => {
                return ended(&writer);
            }
            Err(error) => return Err(error),
        };
        if !std::mem::replace(&mut lag.has_warned, true) {
            writer.report.note(&format!("reconnecting to {error}"));
        }
        std::thread::sleep(RECONNECT_PAUSE);
        if let Err(error) = check_position(&mut writer) {
            return if error.0.is_none() { ended(&writer) } else { Err(error.into()) };
        }
    }
}

/// The result of a follower that has found no import in progress. A cut-over needs a complete copy.
fn ended(writer: &Writer<'_>) -> Result<String> {
    match writer.committed.as_ref().is_some_and(|position| position.replication_id.is_some()) {
        true => Ok("the import has ended".into()),
        false => Err(Superseded(None).into()),
    }
}

/// Fails if the cluster is known to have another position than this process has written.
fn check_position(writer: &mut Writer<'_>) -> std::result::Result<(), Superseded> {
    match Position::read(&mut writer.cluster) {
        Ok(found) if found != writer.committed => Err(Superseded(found)),
        _ => Ok(()),
    }
}

/// Follows the source for as long as one connection lasts.
fn follow(
    writer: &mut Writer<'_>,
    remote: &Remote,
    lag: &mut Lag,
    was_connected: &mut bool,
) -> Result<std::convert::Infallible> {
    writer.flush()?;
    let after =
        writer.position.as_ref().and_then(|it| Some((it.replication_id.as_deref()?, it.offset)));
    let (mut replica, start) = Replica::connect(remote, after)
        .map_err(|error| if error.is::<Forbidden>() { error } else { lost(error).into() })?;
    (*was_connected, lag.has_warned) = (true, false);
    let mut position = match (start, writer.position.clone()) {
        (Start::Snapshot(id, offset), _) => {
            let database = copy_snapshot(&mut replica, writer)?;
            Position { replication_id: Some(id), offset, database, problems: 0 }
        }
        (Start::Continue(id), Some(old)) => {
            writer.report.note(&format!("resuming at offset {}", old.offset));
            Position { replication_id: id.or(old.replication_id.clone()), ..old }
        }
        (Start::Continue(_), None) => return Err(lost("it sent no snapshot").into()),
    };
    writer.position = Some(position.clone());
    lag.restart(writer.report);
    loop {
        let is_idle = !replica.is_ready(Duration::ZERO);
        if is_idle || lag.is_due() {
            writer.flush()?;
            replica.acknowledge(position.offset);
            lag.update(position.offset, writer.report);
        }
        if is_idle && !replica.is_ready(TICK) {
            check_position(writer)?;
            continue;
        }
        let (command, bytes) = replica.command().map_err(lost)?;
        apply(command, &mut position.database, writer)?;
        position.offset += bytes;
        let stored = writer.position.as_mut().expect("it was set above");
        (stored.offset, stored.database) = (position.offset, position.database);
    }
}

/// Replaces the cluster's contents, once the whole snapshot has arrived intact. Returns the database
/// in which the stream continues.
fn copy_snapshot(replica: &mut Replica, writer: &mut Writer<'_>) -> Result<u64> {
    let (size, again) = replica.begin_snapshot().map_err(lost)?;
    writer.report.note("copying all keys");
    (writer.report.problems, writer.report.keys) = Default::default();
    writer.report.begin("receiving".into(), size.unwrap_or(0), true);
    let survey = Survey::take(&mut replica.input, writer.report, |_, _| Ok(()));
    let survey = survey.map_err(|error| match replica.has_failed() {
        true => lost(error).into(),
        false => Box::<dyn std::error::Error>::from(format!("the source's snapshot: {error}")),
    })?;
    if size.is_none() {
        replica.skip_end_mark().map_err(lost)?;
    }
    replica.acknowledge(0);
    // A random start keeps the positions of two copies apart.
    let offset = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ()) >> 2;
    writer.position = Some(Position { replication_id: None, offset, database: 0, problems: 0 });
    writer.push_all(vec![byte_strings(&[b"FLUSHALL"]), byte_strings(&[b"FUNCTION", b"FLUSH"])])?;
    // Expiry is suspended only from the end of this group on.
    writer.flush()?;
    for source in &survey.libraries {
        writer.push(&[b"FUNCTION", b"LOAD", source])?;
    }
    let copied = survey.load(again, writer, false)?;
    writer.report.note(&format!("copied {copied} keys"));
    Ok(survey.stream_database)
}

/// Adds a command of the source's stream to the open group.
fn apply(command: ByteStrings, database: &mut u64, writer: &mut Writer<'_>) -> Result<()> {
    let name = command.first().map_or(Vec::new(), |name| name.to_ascii_lowercase());
    let commands = match (&name[..], &command[..]) {
        (b"select", [_, number]) => {
            *database = String::from_utf8_lossy(number).parse()?;
            return Ok(());
        }
        // None of these changes a key. Nothing reads the cluster yet, so transactions may be split.
        (b"ping" | b"replconf" | b"multi" | b"exec" | b"publish" | b"spublish", _) => return Ok(()),
        (b"hsetex", _) => set_fields(&command).unwrap_or_else(|| vec![command]),
        _ => vec![command],
    };
    let is_global = matches!(&name[..], b"flushall" | b"swapdb" | b"function" | b"script");
    let own = if is_global { 0 } else { *database };
    if own >= limits::DATABASES.into() {
        writer.report.key_problem(own, b"*", "not copied: no such database");
        return Ok(());
    }
    if let Some(problem) = commands.iter().find_map(|command| obstacle(command)) {
        let key = commands[0].get(1).map_or(&[][..], |key| key);
        let text =
            format!("{} was not applied: {problem}", name.to_ascii_uppercase().escape_ascii());
        writer.report.problem(&describe_key(own, key, &text));
        return Ok(());
    }
    match is_global || matches!(&name[..], b"move" | b"copy" | b"eval" | b"evalsha") {
        true => writer.select_in_order(own)?,
        false => writer.select(own)?,
    }
    writer.push_all(commands)
}

/// Why the cluster would refuse a whole group that has this command.
fn obstacle(command: &[Vec<u8>]) -> Option<String> {
    let mut encoded = Vec::new();
    command.iter().for_each(|arg| push_arg(&mut encoded, arg));
    let is_too_large = encoded.len() > limits::COMMAND_BYTES - limits::KEY_BYTES
        || command.len() > limits::ARGS - limits::COMMAND_ARGS
        || command.iter().any(|arg| arg.len() > limits::VALUE_BYTES);
    if is_too_large {
        return Some("it exceeds the size limits".into());
    }
    match command::resolve(Args::new(command.len() as u32, &encoded)) {
        Ok(found) => (found.code == NEVER_LOGGED).then(|| "it is not a data command".into()),
        Err(error) => Some(error.message().into_owned()),
    }
}

/// `HSETEX` of Redis 8 and Valkey 9, as older commands. A source sends it only if its conditions
/// held, and with an absolute time.
fn set_fields(command: &[Vec<u8>]) -> Option<Vec<ByteStrings>> {
    let is = |arg: &[u8], word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
    let (key, rest) = (command.get(1)?, command.get(2..)?);
    let (options, rest) = rest.split_at(rest.iter().position(|arg| is(arg, "fields"))?);
    let (count, pairs) = (rest.get(1)?, rest.get(2..)?);
    let options: Vec<_> = options
        .iter()
        .filter(|arg| !["fnx", "fxx", "nx", "xx"].iter().any(|it| is(arg, it)))
        .collect();
    let set = [&byte_strings(&[b"HSET", key]), pairs].concat();
    match options[..] {
        [] => Some(vec![set]),
        [option, time] if is(option, "pxat") => {
            let mut expire = byte_strings(&[b"HPEXPIREAT", key, time, b"FIELDS", count]);
            expire.extend(pairs.iter().step_by(2).cloned());
            Some(vec![set, expire])
        }
        [option] if is(option, "keepttl") => {
            let mut script = byte_strings(&[b"EVAL", SET_KEEPING_TTLS.as_bytes(), b"1", key]);
            script.extend_from_slice(pairs);
            Some(vec![script])
        }
        _ => None,
    }
}

const SET_KEEPING_TTLS: &str = "for at = 1, #ARGV, 2 do
  local time = redis.call('HPEXPIRETIME', KEYS[1], 'FIELDS', 1, ARGV[at])[1]
  redis.call('HSET', KEYS[1], ARGV[at], ARGV[at + 1])
  if time > 0 then redis.call('HPEXPIREAT', KEYS[1], time, 'FIELDS', 1, ARGV[at]) end
end";

/// Measures and shows how far the cluster is behind.
struct Lag {
    source: Server,
    /// The source's offsets that have not been reached, and when each was seen.
    ahead: VecDeque<(u64, Instant)>,
    measured: Instant,
    logged: Option<Instant>,
    has_caught_up: bool,
    has_warned: bool,
}

impl Lag {
    fn new(source: Server) -> Lag {
        let (ahead, measured) = (VecDeque::new(), Instant::now());
        Lag { source, ahead, measured, logged: None, has_caught_up: false, has_warned: false }
    }

    fn restart(&mut self, report: &Report) {
        (self.ahead, self.has_caught_up) = Default::default();
        report.bar.set_style(ProgressStyle::with_template("{msg}").expect("the template is valid"));
    }

    fn is_due(&self) -> bool {
        self.measured.elapsed() >= TICK
    }

    fn update(&mut self, offset: u64, report: &Report) {
        if !self.is_due() {
            return;
        }
        let was_measured = !self.ahead.is_empty();
        self.ahead.retain(|(target, _)| *target > offset);
        let is_caught_up = was_measured && self.ahead.is_empty();
        let info = self.source.info().ok();
        self.measured = Instant::now();
        let Some(target) =
            info.and_then(|info| info_field(&info, "master_repl_offset")?.parse().ok())
        else {
            return;
        };
        self.ahead.push_back((target, self.measured));
        let (bytes, seconds) =
            (target.saturating_sub(offset), self.ahead[0].1.elapsed().as_secs_f64());
        let text = format!("lag: {bytes} bytes, {seconds:.1} s, problems: {}", report.problems);
        if is_caught_up && !std::mem::replace(&mut self.has_caught_up, true) {
            report.note(
                "caught up; to cut over, stop the writers and run `rkv-cli import URL --finish`",
            );
        }
        if report.bar.is_hidden() && self.logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            report.note(&text);
            self.logged = Some(self.measured);
        }
        report.bar.set_message(text);
    }
}

/// The source's replication ID and offset, and a value that changes with each client's write. An
/// expiry or a ping moves only the offset.
fn source_state(source: &mut Server) -> Result<(String, u64, String)> {
    let info = source.info()?;
    let field = |name| info_field(&info, name).ok_or(format!("the source's INFO has no {name}"));
    let offset = field("master_repl_offset")?;
    let writes = field("rdb_changes_since_last_save").unwrap_or(offset);
    let saved = field("rdb_last_save_time").unwrap_or_default();
    Ok((field("master_replid")?.to_owned(), offset.parse()?, format!("{writes} {saved}")))
}

const NO_IMPORT: &str = "no live import is in progress";

pub fn finish(mut cluster: Server, remote: &Remote, report: &mut Report) -> Result<String> {
    let mut source = check_source(remote)?;
    let (started, mut state) = (Instant::now(), source_state(&mut source)?);
    let (mut quiet_since, mut progress) = (Instant::now(), (None, Instant::now()));
    loop {
        let position = Position::read(&mut cluster)?.ok_or(NO_IMPORT)?;
        let latest = source_state(&mut source)?;
        if (&latest.0, &latest.2) != (&state.0, &state.2) {
            if started.elapsed() > FINISH_TIMEOUT {
                return Err(
                    "the source is still being written; stop its writers and try again".into()
                );
            }
            (state, quiet_since) = (latest, Instant::now());
        }
        let is_reached =
            position.replication_id.as_ref() == Some(&state.0) && position.offset >= state.1;
        if is_reached && quiet_since.elapsed() >= QUIET && end(&mut cluster, &position)? {
            report.problems = position.problems;
            return Ok(format!(
                "caught up at offset {}; the cluster now takes writes",
                position.offset
            ));
        }
        if progress.0.as_ref() != Some(&position) {
            progress = (Some(position), Instant::now());
        } else if !is_reached && progress.1.elapsed() > FINISH_TIMEOUT {
            return Err(
                "the import has not caught up, and is not advancing; is --follow running?".into()
            );
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Ends the import if it is still at this position.
fn end(cluster: &mut Server, position: &Position) -> Result<bool> {
    let txn = [Position::guard(Some(position)), byte_strings(&[b"THEN", b"2", b"MIRROR", b"END"])];
    let reply = cluster.0.command(&txn.concat())?;
    Ok(matches!(reply, Value::Array(parts) if parts.first() == Some(&Value::Integer(1))))
}

pub fn abort(mut cluster: Server) -> Result<String> {
    if cluster.0.command(&["MIRROR", "GET"])? == Value::Nil {
        return Err(NO_IMPORT.into());
    }
    // A follower that sees this position fails, where it would take a plain end for the cut-over.
    let aborted = Position { replication_id: None, offset: 0, database: 0, problems: 0 };
    cluster.0.command(&["MIRROR", "SET", &aborted.encode()])?;
    std::thread::sleep(2 * RECONNECT_PAUSE);
    cluster.0.command(&["MIRROR", "END"])?;
    Ok("the import was aborted; the copy may be incomplete".into())
}

//! `EVAL` and `SCRIPT`. A script runs in a trial or as a read, and is replayed from the log.

use bytes::Bytes;

use super::cache::{self, Change};
use super::host::{Host, Script};
use super::lua::Run;
use super::outcome::Replay;
use super::{Stop, Timer, Usage, shebang};
use crate::kv::commands::call::{self, Call, Outcome, Words, ensure};
use crate::kv::commands::collections::syntax::counted_keys;
use crate::kv::commands::data::scoped;
use crate::kv::commands::dispatch::{Executor, Progress, Resume, SliceResult};
use crate::kv::commands::{self, Flags, Group, Keys, Spec};
use crate::kv::error::CommandError;
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::{Reply, escape_echo};
use crate::types::Revision;

/// The commands that have an outcome.
pub(super) const CODES: std::ops::RangeInclusive<u16> = 110..=114;
pub(in crate::kv) const RESOLVED_CODE: u16 = 117;

const fn scripting(spec: Spec) -> Spec {
    spec.keys(Keys::NONE)
        .group(Group::Scripting)
        .with(Flags::NOSCRIPT)
        .complexity("Depends on the script.")
}

const BY_SOURCE: &str = "script numkeys [key ...] [arg ...]";
const BY_DIGEST: &str = "sha1 numkeys [key ...] [arg ...]";
const RESULT: &str = "The script's result.";

pub const COMMANDS: &[Spec] =
    &[
        scripting(call::sliced_write("eval", 110, -3, run))
            .targets(counted_keys::<2, true>)
            .doc(BY_SOURCE, "Run a Lua script atomically", RESULT)
            .differs("A script that exceeds a limit or is killed has no effect."),
        scripting(call::sliced_write("evalsha", 111, -3, run))
            .targets(counted_keys::<2, true>)
            .doc(BY_DIGEST, "Run a cached script", RESULT)
            .errors("`NOSCRIPT ...`"),
        scripting(call::sliced_read("eval_ro", 112, -3, run))
            .targets(counted_keys::<2, false>)
            .doc(BY_SOURCE, "Run a read-only script on this node", RESULT)
            .differs("The script is not cached."),
        scripting(call::sliced_read("evalsha_ro", 113, -3, run))
            .targets(counted_keys::<2, false>)
            .doc(BY_DIGEST, "Run a cached read-only script on this node", RESULT),
    ];
pub const LOAD: Spec = scripting(call::sliced_write("script|load", 114, 3, run))
    .doc("script", "Cache a script on all nodes", "Its SHA-1 digest.")
    .differs("The cache is durable.");
pub const EXISTS: Spec = scripting(call::read("script|exists", 115, -3, exists)).doc(
    "sha1 [sha1 ...]",
    "Test whether scripts are cached",
    "1 or 0 per digest.",
);
pub const FLUSH: Spec = scripting(call::write("script|flush", 116, -2, flush)).doc(
    "[ASYNC | SYNC]",
    "Empty the script cache",
    "`OK`",
);
/// A command together with the outcomes of its scripts.
pub const INTERNAL: &[Spec] = &[Spec::wrapper("script|resolved", RESOLVED_CODE, resolved)];

fn exists(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    Ok(Reply::Array(
        args[1..]
            .iter()
            .map(|digest| {
                Reply::Integer(
                    cache::source(call.store(), &digest.to_ascii_lowercase()).is_some().into(),
                )
            })
            .collect(),
    ))
}

fn flush(call: &mut Call<'_, '_>, args: Words<'_>) -> Outcome {
    let is_valid = args.len() <= 2
        && args[1..].iter().all(|mode| call::is(mode, "sync") || call::is(mode, "async"));
    ensure(is_valid, "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
    cache::clear(call.store_mut());
    Ok(Reply::OK)
}

/// A script command that continues in a later turn.
#[derive(Debug)]
pub struct InProgress(State);

#[derive(Debug)]
enum State {
    /// The script's digest, and the store's revision before it.
    Running(Host, String, Revision),
    Replaying(Replay),
}

/// The arguments of `EVAL`, `EVALSHA` or `SCRIPT LOAD`.
struct Invocation<'a> {
    /// The source, or the digest for `EVALSHA`.
    name: &'a [u8],
    is_by_digest: bool,
    is_read_only: bool,
    /// The number of keys, and the keys and arguments; `None` for `SCRIPT LOAD`.
    arguments: Option<(usize, Args<'a>)>,
}

impl<'a> Invocation<'a> {
    fn parse(spec: &Spec, args: Args<'a>) -> Result<Invocation<'a>, Reply> {
        let (command, error) = (&spec.command, |text: &'static str| Reply::Error(text.into()));
        let (Some(first), Some(second), true) =
            (args.get(1), args.get(2), command.takes(args.len()))
        else {
            return Err(CommandError::WrongArity(command.name).reply());
        };
        let (is_by_digest, is_read_only) =
            (command.name.starts_with("evalsha"), !command.is_write());
        if command.code == LOAD.command.code {
            return Ok(Invocation { name: second, is_by_digest, is_read_only, arguments: None });
        }
        let keys = parse_integer(second).ok_or_else(|| CommandError::NotAnInteger.reply())?;
        let keys = usize::try_from(keys).or(Err(error("ERR Number of keys can't be negative")))?;
        if keys > args.len() - 3 {
            return Err(error("ERR Number of keys can't be greater than number of args"));
        }
        let arguments = Some((keys, args.behind(3)));
        Ok(Invocation { name: first, is_by_digest, is_read_only, arguments })
    }

    fn digest(&self) -> String {
        match self.is_by_digest {
            true => escape_echo(self.name, 41).to_ascii_lowercase(),
            false => cache::digest(self.name),
        }
    }

    fn change_cache(&self, store: &mut Store, change: Change) {
        match change {
            Change::None => {}
            Change::Add => cache::add(store, self.name, self.arguments.is_none()),
            Change::Refresh => cache::refresh(store, self.digest().as_bytes()),
        }
    }
}

fn run(
    executor: &mut Executor<'_>,
    spec: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    let invocation = match Invocation::parse(spec, args) {
        Ok(invocation) => invocation,
        Err(error) => return Ok(Some(error)),
    };
    let (revision, mut started) = (executor.store().revision(), None);
    let is_replay = executor.store_mut().is_ok_and(|store| store.scripts.recording.is_none());
    let mut state = match resume.take().and_then(|progress| progress.script) {
        Some(in_progress) => in_progress.0,
        None if is_replay => {
            match Replay::take(&mut executor.store_mut()?.scripts.outcomes, revision) {
                Some(replay) => State::Replaying(replay),
                None => return Ok(Some(NO_OUTCOME)),
            }
        }
        None => {
            let digest = invocation.digest();
            match start(executor, &invocation, &digest) {
                Ok((host, run)) => {
                    started = Some(run);
                    State::Running(host, digest, revision)
                }
                Err(error) => {
                    return Ok(Some(record(executor, revision, Change::None, error, Vec::new())));
                }
            }
        }
    };
    let reply = match &mut state {
        State::Replaying(replay) => match replay.advance(executor) {
            None => Some(NO_OUTCOME),
            Some(false) => None,
            Some(true) => {
                invocation.change_cache(executor.store_mut()?, replay.change);
                Some(std::mem::replace(&mut replay.reply, Reply::Nil))
            }
        },
        State::Running(host, digest, revision) => host.advance(executor, started).map(|result| {
            let mut change = Change::None;
            if let (Ok(store), Ok(_)) = (executor.store_mut(), &result) {
                change =
                    cache::change_for(store, digest.as_bytes(), invocation.arguments.is_none());
                invocation.change_cache(store, change);
            }
            let reply = result.unwrap_or_else(brief_error);
            record(executor, *revision, change, reply, std::mem::take(&mut host.writes))
        }),
    };
    if reply.is_none() {
        let script = Some(Box::new(InProgress(state)));
        *resume = Some(Box::new(Progress { script, ..Progress::default() }));
    }
    Ok(reply)
}

const NO_OUTCOME: Reply = Reply::Error(std::borrow::Cow::Borrowed(
    "ERR the script was not run: the leader recorded no outcome for it",
));

fn brief_error(text: String) -> Reply {
    Reply::Error(format!("{text:.400}").into())
}

/// Returns the reply if the script does not start.
fn start(
    executor: &mut Executor<'_>,
    invocation: &Invocation<'_>,
    digest: &str,
) -> Result<(Host, Run), Reply> {
    let recording = executor.store_mut().ok().and_then(|store| store.scripts.recording.as_mut());
    if let Some(error) = recording.and_then(|recording| recording.forced_error.take()) {
        return Err(brief_error(error));
    }
    let (store, scripts) = (executor.store(), &executor.store().scripts);
    scripts.usage.update(|usage| Usage { has_script: true, ..usage });
    if scripts.is_stopped() {
        return Err(Reply::Nil);
    }
    // The same work whether or not this process has compiled it before.
    store.work().add(8 * invocation.name.len() + 8 * limits::LOOKUP_WORK);
    let source = match invocation.is_by_digest {
        true => cache::source(store, digest.as_bytes())
            .ok_or(Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into()))?,
        false => invocation.name,
    };
    let (mut flags, body) = shebang::split(source).map_err(brief_error)?;
    flags.is_read_only |= invocation.is_read_only;
    if let Some(refusal) = scripts.refusal() {
        // A script that declares its flags is refused before it starts.
        let grows = match invocation.arguments {
            Some(_) => flags.has_shebang && !flags.is_read_only && !flags.may_grow,
            None => cache::source(store, digest.as_bytes()).is_none() && cache::is_full(store),
        };
        if grows {
            if refusal.is_disk_full {
                scripts.stop(Stop::DiskFull);
            }
            return Err(refusal.reply.clone());
        }
    }
    let room = scripts.recording.as_ref().map_or(scripts.limits.effects_bytes, |recording| {
        recording.room.saturating_sub(recording.outcomes.len())
    });
    let run = Run::new(&Script {
        digest,
        body,
        arguments: invocation.arguments,
        is_resp3: store.scope().is_resp3,
        seed: executor.seed(),
        counts_steps: matches!(scripts.timer, Timer::Steps(_)),
        memory_bytes: scripts.limits.memory_bytes,
        room,
    });
    Ok((Host::new(store.scope(), flags, room), run))
}

/// Records the outcome in a trial, and returns the reply. The trial rolls back if a script stopped.
fn record(
    executor: &mut Executor<'_>,
    revision: Revision,
    change: Change,
    reply: Reply,
    writes: Vec<u8>,
) -> Reply {
    if let Some(error) = executor.store().scripts.stop_error() {
        return Reply::Error(error.into());
    }
    if let Ok(Store { scripts, .. }) = executor.store_mut()
        && let Some(recording) = &mut scripts.recording
    {
        let is_first = recording.outcomes.is_empty();
        recording.outcomes.push(revision, change, &reply, writes);
        // The host has checked a single script, whose framing does not count.
        if !is_first && recording.outcomes.len() > recording.room {
            scripts.stop(Stop::Effects);
        }
    }
    reply
}

fn resolved(
    executor: &mut Executor<'_>,
    _: &'static Spec,
    args: Args<'_>,
    resume: &mut Resume,
) -> SliceResult {
    let (outcomes, inner) = scoped::unwrap(args)
        .filter(|(_, inner)| inner.code != RESOLVED_CODE)
        .ok_or(CommandError::Syntax)?;
    let spec = commands::spec_by_code(inner.code).ok_or(CommandError::Syntax)?;
    if resume.is_none() {
        executor.store_mut()?.scripts.outcomes = Bytes::copy_from_slice(outcomes);
    }
    let reply = executor.run(spec, inner.args, resume);
    if reply.is_some() {
        executor.store_mut()?.scripts.outcomes = Bytes::new();
    }
    Ok(reply)
}

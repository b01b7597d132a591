//! `EVAL` and `SCRIPT`. A script runs in a trial or as a read, and is replayed from the log.

use bytes::Bytes;

use super::cache::{self, Change};
use super::host::{Host, Script};
use super::lua::Run;
use super::outcome::{self, Replay};
use super::{Timer, shebang};
use crate::kv::dispatch::Executor;
use crate::kv::dispatch::logged::{self, Logged};
use crate::kv::dispatch::prelude::*;
use crate::kv::state::scripts::{Halt, Usage};
use crate::kv::state::store::Store;
use crate::limits;
use crate::proto::reply::escape_echo;
use crate::types::Revision;

pub const EVAL: u16 = 110;

pub const COMMANDS: &[Spec] = &[
    Spec::new("eval", -3, Write(EVAL, SET_3, |call, args| run(call, args, Named::BySource)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .targets(counted_keys::<2, true>)
        .marked(Trait::RunsScript)
        .marked(Trait::ParsesFirst)
        .marked(Trait::MovableKeys)
        .doc(
            "script numkeys [key ...] [arg ...]",
            "Run a Lua script atomically",
            "The script's result.",
        )
        .complexity("Depends on the script.")
        .differs("A script that exceeds a limit or is killed has no effect."),
    Spec::new("evalsha", -3, Write(111, SET_3, |call, args| run(call, args, Named::ByDigest)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .targets(counted_keys::<2, true>)
        .marked(Trait::RunsScript)
        .marked(Trait::ParsesFirst)
        .marked(Trait::MovableKeys)
        .doc("sha1 numkeys [key ...] [arg ...]", "Run a cached script", "The script's result.")
        .complexity("Depends on the script.")
        .errors("`NOSCRIPT ...`"),
    Spec::new("eval_ro", -3, Read(112, SET_3, |call, args| run(call, args, Named::BySource)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .targets(counted_keys::<2, false>)
        .marked(Trait::RunsScript)
        .marked(Trait::MovableKeys)
        .doc(
            "script numkeys [key ...] [arg ...]",
            "Run a read-only script on this node",
            "The script's result.",
        )
        .complexity("Depends on the script.")
        .differs("The script is not cached."),
    Spec::new("evalsha_ro", -3, Read(113, SET_3, |call, args| run(call, args, Named::ByDigest)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .targets(counted_keys::<2, false>)
        .marked(Trait::RunsScript)
        .marked(Trait::MovableKeys)
        .doc(
            "sha1 numkeys [key ...] [arg ...]",
            "Run a cached read-only script on this node",
            "The script's result.",
        )
        .complexity("Depends on the script."),
];
pub const LOAD: Spec =
    Spec::new("script|load", 3, Write(114, SET_3, |call, args| run(call, args, Named::ToLoad)))
        .group(Group::Scripting)
        .with(&[Flags::NOSCRIPT])
        .marked(Trait::RunsScript)
        .doc("script", "Cache a script on all nodes", "Its SHA-1 digest.")
        .complexity("Depends on the script.")
        .differs("The cache is durable.");
pub const EXISTS: Spec = Spec::new("script|exists", -3, Read(115, SET_3, exists))
    .group(Group::Scripting)
    .with(&[Flags::NOSCRIPT])
    .doc("sha1 [sha1 ...]", "Test whether scripts are cached", "1 or 0 per digest.")
    .complexity("Depends on the script.");
pub const FLUSH: Spec = Spec::new("script|flush", -2, Write(116, SET_3, flush))
    .group(Group::Scripting)
    .with(&[Flags::NOSCRIPT])
    .marked(Trait::ParsesFirst)
    .doc("[ASYNC | SYNC]", "Empty the script cache", "`OK`")
    .complexity("Depends on the script.");
/// A command together with the outcomes of its scripts.
pub const INTERNAL: &[Spec] =
    &[Spec::new("script|resolved", -1, Write(logged::RESOLVED, SET_3, resolved))];

fn exists(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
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

fn flush(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let is_valid =
        args.len() <= 2 && args[1..].iter().all(|mode| is(mode, "sync") || is(mode, "async"));
    ensure(is_valid, "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
    call.require_store()?;
    cache::clear(call.store_mut());
    Ok(Reply::OK)
}

/// How a command names its script.
#[derive(Clone, Copy, PartialEq)]
enum Named {
    BySource,
    ByDigest,
    /// By its source, to cache it without running it.
    ToLoad,
}

/// A script command that continues in a later turn.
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
    fn parse(call: &Call<'_>, args: Args<'a>, named: Named) -> Outcome<Invocation<'a>> {
        let (Some(first), Some(second), true) =
            (args.get(1), args.get(2), call.spec.takes(args.len()))
        else {
            return Err(call.wrong_arity());
        };
        let (is_by_digest, is_read_only) = (named == Named::ByDigest, !call.spec.is_write());
        if named == Named::ToLoad {
            return Ok(Invocation { name: second, is_by_digest, is_read_only, arguments: None });
        }
        let keys =
            usize::try_from(integer(second)?).or(Err("ERR Number of keys can't be negative"))?;
        ensure(keys <= args.len() - 3, "ERR Number of keys can't be greater than number of args")?;
        let arguments = Some((keys, args.skip(3)));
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

fn run(call: &mut Call<'_>, args: Args<'_>, named: Named) -> Outcome {
    let invocation = Invocation::parse(call, args, named)?;
    call.require_store()?;
    let paused = call.job.is_resumed.then(|| call.job.state::<Option<State>>().take()).flatten();
    let executor = &mut call.executor;
    let (revision, mut started) = (executor.store().revision(), None);
    let is_replay = executor.logged_store().is_some_and(|store| store.scripts.recording.is_none());
    let mut state = match paused {
        Some(state) => state,
        None if is_replay => {
            match Replay::take(&mut executor.store_mut().scripts.outcomes, revision) {
                Some(replay) => State::Replaying(replay),
                None => return Ok(NO_OUTCOME),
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
                    return Ok(record(executor, revision, Change::None, error, Vec::new()));
                }
            }
        }
    };
    let reply = match &mut state {
        State::Replaying(replay) => match replay.advance(executor) {
            None => Some(NO_OUTCOME),
            Some(false) => None,
            Some(true) => {
                invocation.change_cache(executor.store_mut(), replay.change);
                Some(std::mem::replace(&mut replay.reply, Reply::Nil))
            }
        },
        State::Running(host, digest, revision) => host.advance(executor, started).map(|result| {
            let mut change = Change::None;
            if let (Some(store), Ok(_)) = (executor.logged_store(), &result) {
                change =
                    cache::change_for(store, digest.as_bytes(), invocation.arguments.is_none());
                invocation.change_cache(store, change);
            }
            let reply = result.unwrap_or_else(brief_error);
            record(executor, *revision, change, reply, std::mem::take(&mut host.writes))
        }),
    };
    reply.ok_or_else(|| {
        *call.job.state() = Some(state);
        Stop::Pause
    })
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
    let recording = executor.logged_store().and_then(|store| store.scripts.recording.as_mut());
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
                scripts.stop(Halt::DiskFull);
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
    if let Some(Store { scripts, .. }) = executor.logged_store()
        && let Some(recording) = &mut scripts.recording
    {
        let is_first = recording.outcomes.is_empty();
        outcome::push(&mut recording.outcomes, revision, change, &reply, writes);
        // The host has checked a single script, whose framing does not count.
        if !is_first && recording.outcomes.len() > recording.room {
            scripts.stop(Halt::Effects);
        }
    }
    reply
}

fn resolved(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let Logged::Resolved { outcomes, inner } = Logged::decode(call.spec.logged(args)) else {
        return Err(SYNTAX);
    };
    let spec = call.table.by_code(inner.code).filter(|_| inner.code != logged::RESOLVED);
    let spec = spec.ok_or(SYNTAX)?;
    if !call.job.is_resumed {
        call.store_mut().scripts.outcomes = Bytes::copy_from_slice(outcomes);
    }
    let reply = call.run_nested(spec, inner.args)?;
    call.store_mut().scripts.outcomes = Bytes::new();
    Ok(reply)
}

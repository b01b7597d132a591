//! Drives a command that runs Lua: in a trial or as a read it runs, and from the log it is
//! replayed.

use raftkv_commands::logged::Owned;
use raftkv_commands::script::eval::READS;
use raftkv_commands::{Outcome, Scope, Stop, TABLE};
use raftkv_proto::args::Args;
use raftkv_proto::reply::Reply;

use super::cache::{Change, Digest};
use super::host::{Host, Program, Role, Script};
use super::lua::Run;
use super::outcome::{Replay, StateId};
use super::shebang::Flags;
use super::{Timer, outcome};
use crate::dispatch::{Call, Executor};
use crate::state::reads::Reads;
use crate::state::scripts::{Halt, Usage};
use crate::state::store::Store;

/// What differs between the commands that run Lua.
pub(super) trait Invocation {
    /// Identifies the code in the script cache, if it belongs there.
    fn digest(&self) -> Digest {
        Digest::new()
    }

    /// Finds the code and its flags, or returns the command's reply.
    fn prepare<'a>(&'a self, store: &'a Store, digest: &'a [u8]) -> Result<Prepared<'a>, Reply>;

    /// Completes a run that has ended with `reply`. It may add to the `writes` that are logged.
    fn finish(
        &self,
        _executor: &mut Executor<'_>,
        _digest: &[u8],
        reply: Reply,
        _writes: &mut Vec<u8>,
    ) -> (Change, Reply) {
        (Change::None, reply)
    }

    /// Repeats the change to the script cache that `finish` has made.
    fn change_cache(&self, _store: &mut Store, _change: Change) {}
}

pub(super) struct Prepared<'a> {
    pub(crate) program: Program<'a>,
    pub(crate) flags: Flags,
    /// Whether it is refused before it starts while the store may not grow.
    pub(crate) grows: bool,
}

/// A command that continues in a later turn.
#[derive(Debug)]
enum State {
    /// The script's digest, and the state in which it started.
    Running(Host, Digest, StateId),
    Replaying(Replay),
}

pub(super) fn run(call: &mut Call<'_>, invocation: &impl Invocation) -> Outcome {
    call.require_store()?;
    let paused = call.job.is_resumed.then(|| call.job.state::<Option<State>>().take()).flatten();
    let executor = &mut call.executor;
    let (before, mut started) = (StateId::of(executor.store()), None);
    let is_replay = executor.logged_store().is_some_and(|store| store.scripts.recording.is_none());
    let mut state = match paused {
        Some(state) => state,
        None if is_replay => match Replay::take(&mut executor.store_mut().scripts, before) {
            Some(replay) => State::Replaying(replay),
            None => return Ok(NO_OUTCOME),
        },
        None => {
            if let Some(Store { scripts, .. }) = executor.logged_store()
                && let Some(hint) = scripts.recording.as_mut().and_then(|it| it.cache_hints.pop())
            {
                scripts.last_cached = hint;
            }
            let digest = invocation.digest();
            match start(executor, invocation, &digest) {
                Ok((host, run)) => {
                    started = Some(run);
                    State::Running(host, digest, before)
                }
                Err(error) => {
                    return Ok(record(executor, before, Change::None, error, Vec::new()));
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
        State::Running(host, digest, before) => host.advance(executor, started).map(|result| {
            let scripts = &executor.store().scripts;
            scripts.times.borrow_mut().end(scripts.usage.get().time);
            let mut writes = std::mem::take(&mut host.writes);
            let (change, reply) = match result {
                Ok(reply) => invocation.finish(executor, digest, reply, &mut writes),
                Err(text) => (Change::None, brief_error(text)),
            };
            report_reads(executor, &host.reads, &mut writes);
            record(executor, *before, change, reply, writes)
        }),
    };
    reply.ok_or_else(|| {
        *call.job.state() = Some(state);
        Stop::Pause
    })
}

/// Passes a script's reads to its client's node: through the log, or directly if this is that node.
fn report_reads(executor: &mut Executor<'_>, reads: &Reads, writes: &mut Vec<u8>) {
    if reads.is_empty() {
        return;
    }
    let command = Owned::new(TABLE.known(READS), reads.encode());
    if executor.logged_store().is_none() {
        add_reads(executor.store(), command.args());
    } else {
        outcome::push_write(writes, Scope::default(), READS, command.args());
    }
}

pub(super) fn add_reads(store: &Store, args: Args<'_>) {
    store.work().add(4 * args.encoded().len());
    let mut reads = store.scripts.reads.borrow_mut();
    args.iter().for_each(|arg| reads.add_encoded(arg));
}

const NO_OUTCOME: Reply = Reply::Error(std::borrow::Cow::Borrowed(
    "ERR the script was not run: the leader recorded no outcome for it",
));

pub(super) fn brief_error(text: String) -> Reply {
    Reply::Error(format!("{text:.400}").into())
}

/// Returns the reply if the script does not start.
fn start(
    executor: &mut Executor<'_>,
    invocation: &impl Invocation,
    digest: &[u8],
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
    let Prepared { program, flags, grows } = invocation.prepare(store, digest)?;
    if let Some(refusal) = scripts.refusal().filter(|_| grows) {
        if refusal.is_disk_full {
            scripts.stop(Halt::DiskFull);
        }
        return Err(refusal.reply.clone());
    }
    let budget_bytes =
        scripts.recording.as_ref().map_or(scripts.limits().effects_bytes, |recording| {
            recording.budget_bytes.saturating_sub(recording.outcomes.len())
        });
    let name = match program.role {
        Role::Function(name) => name,
        Role::Script if program.arguments.is_some() => digest,
        Role::Script | Role::Libraries => b"",
    };
    scripts.times.borrow_mut().begin(name, scripts.usage.get().time);
    let script = Script {
        program,
        is_resp3: store.scope().is_resp3,
        seed: executor.seed(),
        counts_steps: matches!(scripts.timer(), Timer::Steps(_)),
        memory_bytes: scripts.limits().memory_bytes,
        budget_bytes,
    };
    Ok((Host::new(store, &script, flags), Run::new(&script)))
}

/// Records the outcome in a trial, and returns the reply. The trial rolls back if a script stopped.
fn record(
    executor: &mut Executor<'_>,
    before: StateId,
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
        let omitted = outcome::OMITTED_REPLY;
        let logged = match &reply {
            Reply::Encoded(encoded) if encoded.len() < recording.unlogged_reply_bytes => {
                recording.unlogged_reply = Some(encoded.clone());
                &omitted
            }
            reply => reply,
        };
        outcome::push(&mut recording.outcomes, before, change, logged, writes);
        // The host has checked a single script, whose framing does not count.
        if !is_first && recording.outcomes.len() > recording.budget_bytes {
            scripts.stop(Halt::Effects);
        }
    }
    reply
}

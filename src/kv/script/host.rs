//! Drives a running script: executes its calls, records its writes and enforces its limits.
#![cfg_attr(not(feature = "lua"), allow(dead_code))]

use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_commands::args::abbreviate;
use raftkv_commands::error::CommandError;
use raftkv_commands::{Flags, Group, Kind, Scope, Spec, TABLE, Trait};
use raftkv_proto::args::Args;
use raftkv_proto::integer::parse_integer;
use raftkv_proto::reply::Reply;

use super::lua::{Event, Run, Ticket};
use super::outcome::{COPY_BYTES, push_write_head};
use super::{Halt, Timer, shebang};
use crate::acl;
use crate::acl::Denial;
use crate::dispatch::audience::{count_receivers, describe};
use crate::dispatch::{Executor, Resume, sizes};
use crate::state::buffer;
use crate::state::reads::Reads;
use crate::state::scripts::{Activity, Question, Usage};
use crate::state::store::Store;

/// A script that has written may add this much more while disks are full, so that a consumer can
/// still move a job from one queue to another.
const FULL_DISK_GROWTH_BYTES: usize = 16 * 1024;

/// A line of `MONITOR` is at least this much longer than the encoded arguments of a short command.
const MONITOR_LINE_BYTES: usize = 24;

/// The largest `XADD`, unless a client's command may be larger. A stream entry is one record of a
/// snapshot.
const STREAM_ENTRY_BYTES: usize = limits::SNAPSHOT_RECORD_BYTES - 1024 * 1024;

/// The script time that one [`Question`] counts as.
const QUESTION_TIME: Duration = Duration::from_micros(200);

/// What a run does with its code.
#[derive(Clone, Copy)]
pub(crate) enum Role<'a> {
    Script,
    /// Calls this function of the library.
    Function(&'a [u8]),
    /// Finds the functions of the libraries whose code is in the arguments.
    Libraries,
}

/// The time that loading may take per library, as in Redis.
const LOAD_TIME: Duration = Duration::from_millis(500);

pub(crate) struct Program<'a> {
    pub(crate) role: Role<'a>,
    /// Identifies `body` among compiled code.
    pub(crate) digest: &'a [u8],
    pub(crate) body: &'a [u8],
    /// The number of keys, and the keys and arguments; `None` to only compile it.
    pub(crate) arguments: Option<(usize, Args<'a>)>,
}

pub(crate) struct Script<'a> {
    pub(crate) program: Program<'a>,
    pub(crate) is_resp3: bool,
    pub(crate) seed: u64,
    /// Its steps measure its time, so they must not depend on earlier scripts.
    pub(crate) counts_steps: bool,
    pub(crate) memory_bytes: usize,
    /// The limit on the writes and the reply together.
    pub(crate) budget_bytes: usize,
}

/// A `redis.call`.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) count: u32,
    pub(crate) encoded: Vec<u8>,
    pub(crate) is_resp3: bool,
    /// Only checks the permissions.
    pub(crate) is_dry_run: bool,
}

#[derive(Debug)]
pub(crate) struct Host {
    /// The script, between two slices.
    parked: Option<Ticket>,
    /// The scope of the script's calls, which `SELECT` and `redis.setresp` change.
    scope: Scope,
    flags: shebang::Flags,
    /// The command that the script waits for.
    call: Option<(&'static Spec, Request, Resume)>,
    /// It waits for the node to answer a [`Question`] instead.
    awaits_answer: bool,
    /// The bytes at the end of that command that are not in `writes` yet.
    unrecorded: usize,
    budget_bytes: usize,
    /// The command's script time at which loading libraries fails.
    load_deadline: Option<Duration>,
    pub(crate) writes: Vec<u8>,
    pub(crate) reads: Reads,
    /// It is reported when the script ends, so a run that is abandoned and repeated shows once.
    activity: Vec<Activity>,
    activity_bytes: usize,
}

impl Host {
    pub(crate) fn new(store: &Store, script: &Script<'_>, flags: shebang::Flags) -> Host {
        let (Program { role, arguments, .. }, budget_bytes) =
            (&script.program, script.budget_bytes);
        let libraries = arguments.filter(|_| matches!(role, Role::Libraries));
        let load_deadline = libraries.map(|(_, bodies)| {
            store.scripts.usage.get().time + LOAD_TIME * bodies.len().max(1) as u32
        });
        let scope = Scope { database: store.scope().database, ..Scope::default() };
        Host {
            parked: None,
            scope,
            flags,
            call: None,
            awaits_answer: false,
            unrecorded: 0,
            budget_bytes,
            load_deadline,
            writes: Vec::new(),
            reads: Reads::default(),
            activity: Vec::new(),
            activity_bytes: 0,
        }
    }

    /// Runs `started`, or else the parked script, until it ends or the turn's budget is spent. The
    /// result is meaningless if the script was stopped, and `Err` if it did not compile.
    pub(crate) fn advance(
        &mut self,
        executor: &mut Executor<'_>,
        started: Option<Run>,
    ) -> Option<Result<Reply, String>> {
        let Some(mut run) = started.or_else(|| self.parked.take()?.take()) else {
            executor.store().scripts.stop(Halt::Killed);
            return Some(Ok(Reply::Nil));
        };
        let (timer, load_deadline) = (executor.store().scripts.timer(), self.load_deadline);
        let mut read_at = if let Timer::Clock(clock) = timer { clock() } else { Duration::ZERO };
        let mut charge = |executor: &Executor<'_>, steps: u32| {
            let time = match timer {
                Timer::Steps(step) => step * steps,
                Timer::Clock(clock) => {
                    let now = clock();
                    now - std::mem::replace(&mut read_at, now)
                }
            };
            spend(executor, time, load_deadline);
        };
        // A command always runs to its end, because a half-edited collection is not valid.
        while self.finish_call(executor, &run) {
            if executor.store().scripts.is_stopped() {
                run.stop();
            }
            match run.resume(executor.store().scripts.usage.get().time) {
                Event::Step => charge(executor, 1),
                Event::Pause if matches!(timer, Timer::Steps(_)) => continue,
                Event::Pause => charge(executor, 0),
                Event::Exceeded(limit) => {
                    executor.store().scripts.stop(limit);
                    run.stop();
                }
                Event::Call(request) => self.begin_call(executor, &run, request),
                Event::Done(result) => {
                    charge(executor, 0);
                    executor.store().scripts.activity.borrow_mut().append(&mut self.activity);
                    if self.writes.len() + result.as_ref().map_or(0, Reply::held_bytes)
                        > self.budget_bytes
                    {
                        executor.store().scripts.stop(Halt::Effects);
                    }
                    return Some(result);
                }
            }
            if executor.is_spent() {
                break;
            }
        }
        charge(executor, 0);
        self.parked = Some(run.park());
        None
    }

    fn begin_call(&mut self, executor: &Executor<'_>, run: &Run, request: Request) {
        let args = Args::new(request.count, &request.encoded);
        self.scope.is_resp3 = request.is_resp3;
        if request.is_dry_run {
            return run.answer(match TABLE.named(args) {
                Ok(command) => Reply::count(usize::from(
                    command.takes(args.len()) && self.permit(executor, command, args).is_ok(),
                )),
                Err(_) => Reply::Error("Invalid command passed to redis.acl_check_cmd()".into()),
            });
        }
        let command = match self.admit(executor, args) {
            Ok(command) => command,
            Err(refusal) => return run.answer(refusal),
        };
        if executor.store().scripts.is_monitored() {
            self.report_call(args);
        }
        if !command.is_data() {
            if let Some(reply) = self.local(executor, command, args) {
                return run.answer(reply);
            }
            // It takes a turn of the node, which must count towards the time limit.
            spend(executor, QUESTION_TIME, None);
            let question = Question::Asked(request.count, request.encoded, self.scope);
            *executor.store().scripts.question.borrow_mut() = Some(question);
            self.awaits_answer = true;
            return;
        }
        if command.is_write() {
            if self.writes.len() + request.encoded.len() > self.budget_bytes {
                return executor.store().scripts.stop(Halt::Effects);
            }
            push_write_head(&mut self.writes, self.scope, command.code, args);
            self.unrecorded = request.encoded.len();
        } else if executor.store().scope().tracks_reads {
            let revisions = [executor.store().revision(); 2];
            TABLE
                .visit_read_keys((command, args), false, &mut |key| self.reads.add(key, revisions));
        }
        self.call = Some((command, request, None));
    }

    fn report_call(&mut self, args: Args<'_>) {
        let (count, encoded) = match args.encoded().len() > scaled(limits::COMMAND_BYTES) {
            true => (3, abbreviate(args)),
            false => (args.len(), args.encoded().to_vec()),
        };
        let bytes = encoded.len();
        self.report(Activity::Call(self.scope.database, count as u32, encoded), bytes);
    }

    /// Beyond the limit, every monitor is disconnected for the output that it has already.
    fn report(&mut self, activity: Activity, bytes: usize) {
        if self.activity_bytes <= scaled(limits::PUSH_LIMIT_BYTES_HIGH) / 4 * 5 {
            self.activity_bytes += bytes + MONITOR_LINE_BYTES;
            self.activity.push(activity);
        }
    }

    /// Continues the command that the script waits for. Returns whether none is left.
    fn finish_call(&mut self, executor: &mut Executor<'_>, run: &Run) -> bool {
        if self.awaits_answer {
            let Some(reply) = executor.store().scripts.take_answer() else { return false };
            self.awaits_answer = false;
            run.answer(reply);
        }
        let Some((spec, request, resume)) = &mut self.call else { return true };
        while self.unrecorded > 0 {
            let rest = &request.encoded[request.encoded.len() - self.unrecorded..];
            let chunk = &rest[..rest.len().min(COPY_BYTES)];
            buffer::prepare(&mut self.writes);
            self.writes.extend_from_slice(chunk);
            self.unrecorded -= chunk.len();
            if self.unrecorded > 0 {
                executor.store().work().add(chunk.len());
                if executor.is_spent() {
                    return false;
                }
            }
        }
        // The reply to a write must be the same when it is replayed under other limits.
        if !spec.is_write() {
            executor.extra_reply_bytes = executor.store().scripts.limits().memory_bytes;
        }
        let outer = executor.store().enter(self.scope);
        let mut nested = executor.nested();
        nested.is_in_script = true;
        let args = Args::new(request.count, &request.encoded);
        let reply = nested.run_inside(spec, args, resume);
        executor.store().enter(outer);
        executor.extra_reply_bytes = 0;
        let Some(mut reply) = reply else { return false };
        if spec.channels.is_some() {
            executor.ask_audience(|audience, steps| {
                let mut count =
                    |is_sharded, name: &[u8]| audience.receivers(is_sharded, name, steps);
                count_receivers(&TABLE, spec.logged(args), &mut reply, &mut count)
            });
        }
        run.answer(reply);
        self.call = None;
        true
    }

    fn permit(
        &self,
        executor: &Executor<'_>,
        command: &Spec,
        args: Args<'_>,
    ) -> Result<(), Denial> {
        let (table, store) = (&TABLE, executor.store());
        let context = acl::Context { table, store, scope: self.scope };
        executor.user.as_ref().map_or(Ok(()), |user| context.check(user, command, args))
    }

    fn admit(&mut self, executor: &Executor<'_>, args: Args<'_>) -> Result<&'static Spec, Reply> {
        let error = |text: &'static str| Reply::Error(text.into());
        let command =
            TABLE.named(args).map_err(|_| error("ERR Unknown Redis command called from script"))?;
        if !command.takes(args.len()) {
            return Err(error("ERR Wrong number of args calling Redis command from script"));
        }
        let is_data = command.is_data() && !command.flags.contains(Flags::NOSCRIPT);
        if !is_data && !command.has(Trait::InScripts) {
            return Err(error("ERR This Redis command is not allowed from script"));
        }
        if args.encoded().len() > scaled(limits::VALUE_BYTES) {
            check_sizes(executor.store(), command, args)
                .map_err(|text| Reply::Error(text.into()))?;
        }
        TABLE.check_named(command, args).map_err(|invalid| invalid.reply())?;
        let (needed, in_force) = (command.version, executor.store().command_set());
        if needed > in_force {
            return Err(CommandError::NotYet { name: command.name, needed, in_force }.reply());
        }
        if let (Err(denial), Some(user)) = (self.permit(executor, command, args), &executor.user) {
            let (reply, Denial { reason, object }) = (denial.logged_reply(), denial);
            let bytes = object.len();
            self.report(Activity::Denied { user: user.name.clone(), reason, object }, bytes);
            return Err(reply);
        }
        if self.flags.is_read_only && command.is_write() {
            return Err(error("ERR Write commands are not allowed from read-only scripts."));
        }
        let scripts = &executor.store().scripts;
        let Some(refusal) = scripts.refusal().filter(|_| TABLE.grows(command, args)) else {
            return Ok(command);
        };
        // As in Redis, a script that has written is not stopped halfway for lack of memory.
        let may_grow = self.flags.may_grow || !self.writes.is_empty();
        let is_small = self.writes.len() + args.encoded().len() <= FULL_DISK_GROWTH_BYTES;
        if may_grow && (is_small || !refusal.is_disk_full) {
            return Ok(command);
        }
        if refusal.is_disk_full {
            scripts.stop(Halt::DiskFull);
        }
        Err(refusal.reply.clone())
    }

    /// Answers a local command that scripts may call, or returns `None` if only the node can.
    fn local(&mut self, executor: &Executor<'_>, command: &Spec, args: Args<'_>) -> Option<Reply> {
        Some(match (command.name, args.get(1)) {
            ("time", _) => {
                let ms = executor.unix_ms();
                Reply::Array(
                    [ms / 1000, ms % 1000 * 1000]
                        .map(|part| Reply::Bulk(part.to_string().into()))
                        .into(),
                )
            }
            ("select", number) => {
                self.scope.database = number.and_then(parse_integer).unwrap_or(0) as u8;
                Reply::OK
            }
            _ if command.group == Group::PubSub => {
                executor.ask_audience(|audience, steps| describe(audience, command, args, steps))
            }
            ("ping" | "echo", message) => message.map_or(Reply::Simple("PONG"), Reply::bulk),
            _ if executor.may_pause() => return None,
            _ => Reply::Error("LOADING this node is installing a snapshot".into()),
        })
    }
}

/// Refuses a call whose arguments, or whose stream entry, the store cannot hold.
fn check_sizes(store: &Store, command: &Spec, args: Args<'_>) -> Result<(), String> {
    let value_bytes = store.sizes().value_bytes;
    if args.iter().any(|arg| arg.len() > value_bytes) {
        let remedy = sizes::value_remedy(store);
        return Err(format!("ERR an argument exceeds {} MiB{remedy}", value_bytes >> 20));
    }
    let entry_bytes = STREAM_ENTRY_BYTES.max(store.sizes().command_bytes);
    let adds_entry = command.kind == Some(Kind::Stream) && command.has(Trait::Pushes);
    if adds_entry && args.encoded().len() > entry_bytes {
        let remedy = sizes::remedy(store);
        return Err(format!("ERR a stream entry exceeds {} MiB{remedy}", entry_bytes >> 20));
    }
    Ok(())
}

/// Counts time against the turn's work budget and the command's time limit.
fn spend(executor: &Executor<'_>, time: Duration, load_deadline: Option<Duration>) {
    let (store, scripts) = (executor.store(), &executor.store().scripts);
    store.work().add(time.as_nanos() as usize / 2);
    scripts.usage.update(|usage| Usage { time: usage.time + time, ..usage });
    if load_deadline.is_some_and(|deadline| scripts.usage.get().time > deadline) {
        scripts.stop(Halt::LoadTime);
    }
    if scripts.usage.get().time > scripts.limits().time {
        scripts.stop(Halt::Time);
    }
}

//! Runs a batch on the leader's store before it is logged, records what its scripts do, and rolls
//! it back.
//!
//! A Lua script need not be deterministic, and may hit a time limit on one node but not on another.
//! So only the leader runs it, and the log carries its *outcome*: its writes and its reply. For
//! example, the store has `n = 1`, and the log ends with an `INCR n` that is not applied yet:
//!
//! ```text
//! Trial::begin     opens a savepoint                                      n = 1
//! Trial::replay    runs the unapplied INCR n                              n = 2
//! Trial::start     takes a batch with a script that doubles n
//! Trial::advance   runs it, and returns the batch with "SET n 4" added    n = 4
//! Trial::end       rolls back to the savepoint                            n = 1
//! ```
//!
//! Every node, the leader included, later applies the `INCR` and then the recorded `SET n 4`.
//! Because of the replay, the script need not wait for earlier entries to commit.
//! `replica/sequencer.rs` decides when trials run, and appends their results. `abridge.rs` leaves
//! out what no replica needs.
//!
//! This is correct only if the trial sees exactly the state that applying the log will produce. A
//! trial therefore runs commands through the same code, with its own copy of the deduplication
//! table and of the running digest. From command set 5, each outcome records that digest as a
//! safeguard: if the applied state differs from the trial's, every node replies with an error
//! instead of applying the outcome.
//!
//! A command that exceeds a limit, or whose script is killed, is *void*: it must have no effect.
//! Savepoints do not nest, so the whole trial is rolled back, and the batch is tried again with an
//! error in place of that command.
//!
//! The cost is that the leader runs the replayed entries and the script's writes twice and also
//! undoes them, and that its clients cannot read the store until the rollback ends.

mod abridge;
mod growth;
pub(crate) mod rerun;

use std::collections::BTreeMap;

use bytes::Bytes;
pub use growth::Growth;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{ClusterTime, LogIndex, Term};
use raftkv_commands::error::OUT_OF_MEMORY;
use raftkv_commands::logged::{Logged, Owned};
use raftkv_commands::script::eval::EVAL;
use raftkv_commands::{Scope, TABLE, Trait, logged};
use raftkv_proto::batch::{
    Batch, BatchBuilder, BatchCommand, BatchStatus, changes_users, commands_of,
};
use raftkv_proto::empty_payload::EmptyPayload;
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::reply::Reply;
use raftkv_proto::upload::UploadStep;
use smallvec::SmallVec;

use super::state::uploads::Uploaded;
use crate::acl::RECOVERY;
use crate::dispatch::{Audience, Task, during};
use crate::engine::work::Until;
use crate::machine::StateMachine;
use crate::panic_site::REFUSAL;
use crate::state::dedup::{Gateways, Verdict};
use crate::state::digest::Digest;
use crate::state::scripts::{Outcomes, Recording, Refusal, ScriptSettings};
use crate::state::store::Store;

/// The limit on a batch together with the outcomes inside it. The remaining megabyte of a frame is
/// left for headers and wrappers.
const ENTRY_BYTES: usize = limits::FRAME_BYTES - 1024 * 1024;
/// The limit on a batch's outcomes while disks are full.
const FULL_DISK_BYTES: usize = limits::LOG_SCARCE_BYTES as usize / 3;

/// Whether the command runs or loads a script, directly or inside a transaction.
#[inline]
pub fn has_script(command: BatchCommand<'_>) -> bool {
    TABLE.may_contain(command, |spec| spec.has(Trait::RunsScript)) && carries_script(command)
}

/// Stops at the first script, because a transaction can have a million statements.
fn carries_script(command: BatchCommand<'_>) -> bool {
    let sent = logged::sent(command);
    if logged::is_exec(sent.code) {
        return logged::statements(sent.args)
            .any(|inner| !logged::is_exec(inner.code) && has_script(inner));
    }
    let mut found = false;
    TABLE.visit_sent(command, &mut |spec, _| found |= spec.has(Trait::RunsScript));
    found
}

pub fn has_scripts(payload: &[u8]) -> bool {
    commands_of(payload).any(has_script)
}

/// Whether a trial can replay an entry before it is applied. An entry that changes users cannot be
/// replayed: permission checks read the user table during a trial, and would see the uncommitted
/// change. Parts, memberships, command sets and lists of cache keys change state that a savepoint
/// does not cover. So do the steps of uploads, but a trial can skip those that only add or drop bytes.
pub fn is_replayable(entry: &Entry) -> bool {
    match entry.kind {
        _ if changes_users(entry) => false,
        EntryKind::Empty => !matches!(
            EmptyPayload::of(entry),
            Some(
                EmptyPayload::Part(_)
                    | EmptyPayload::CacheKeys(_)
                    | EmptyPayload::Lineage(_)
                    | EmptyPayload::Pause(_)
            )
        ),
        EntryKind::Batch => {
            !matches!(upload_step(entry), Some(UploadStep::Run { .. } | UploadStep::Limit(_)))
        }
        EntryKind::Membership | EntryKind::CommandSet => false,
    }
}

/// The step of an upload that an entry has.
pub fn upload_step(entry: &Entry) -> Option<UploadStep<'_>> {
    let batch = (entry.kind == EntryKind::Batch).then_some(&entry.payload)?;
    logged::upload_step(commands_of(batch).next()?)
}

/// A batch to be tried as the next entry.
#[derive(Debug)]
pub struct Attempt {
    pub payload: Bytes,
    pub term: Term,
    pub time: ClusterTime,
    /// Set if the leader now refuses to add data, for lack of disk space or memory.
    pub refusal: Option<Refusal>,
    /// The memory limit, if the leader can evict keys. No command may add more than that.
    pub eviction_limit: Option<u64>,
    /// The commands that earlier attempts found to be void, by their position in the batch. Each
    /// gets the recorded error instead of running.
    pub voided: BTreeMap<usize, String>,
    /// The largest outcomes that stay in the batch's entry. Larger ones are logged before it, in
    /// parts.
    pub inline_bytes: usize,
    /// The leader can keep a reply of fewer bytes outside the log. It is 0 for another node's batch.
    pub unlogged_reply_bytes: usize,
    pub settings: ScriptSettings,
}

/// The result of [`Trial::advance`].
#[derive(Debug)]
pub enum Step {
    /// The turn's budget is spent.
    Paused,
    /// The command at this position must have no effect, and fails with this error. The caller must
    /// end the trial, add the command to [`Attempt::voided`] and try the batch again.
    Void(usize, String),
    /// The batch has run.
    Resolved {
        /// The payload to append.
        payload: Bytes,
        /// The outcomes to append before it in parts; empty if the payload contains them.
        outcomes: Outcomes,
        /// The encoded reply, if the log omits it.
        reply: Option<Bytes>,
    },
    /// The batch with its outcomes is too large for an entry. The caller must end the trial and
    /// append this payload, which is the batch without its commands.
    Refused(Bytes),
}

/// The progress of the batch that a trial is running.
#[derive(Debug)]
struct Running {
    attempt: Attempt,
    /// Whether the batch will take effect when it is applied. A duplicate or out-of-order batch
    /// will not, so it is not run here either.
    is_admitted: bool,
    /// For each command that has run, the bytes of its outcomes.
    outcome_bytes: SmallVec<usize, 1>,
    /// The sum of `outcome_bytes`.
    recorded_bytes: usize,
    /// The running command is void if the store, plus the replies that a transaction holds beyond
    /// their limit, grows larger than this many bytes.
    ceiling: u64,
    /// If the store and the cache of large replies were both full before that command: their sizes.
    full_sizes: Option<(usize, usize)>,
    /// The commands that are run and logged in place of void ones, by position.
    substitutes: BTreeMap<usize, Owned>,
}

/// An open savepoint on the store, and the state outside the store that running entries would
/// change.
#[derive(Debug)]
pub struct Trial {
    /// A copy of the deduplication table, which the savepoint does not cover.
    gateways: Gateways,
    /// The term of the last entry that has run.
    term: Term,
    /// The digest up to the last entry that has run.
    digest: Digest,
    /// Whether the last applied entry is a part and nothing has run since. If the next entry is a
    /// batch, its outcomes are in those parts, where a replay cannot get them.
    follows_parts: bool,
    running: Option<Running>,
    #[cfg(feature = "testing")]
    fingerprint: u32,
}

impl Trial {
    /// Opens a savepoint. The machine must not be in the middle of an entry.
    pub fn begin(machine: &mut StateMachine) -> Trial {
        let trial = Trial {
            gateways: machine.gateways.clone(),
            term: machine.last_term(),
            digest: Digest::of_snapshot(machine.digest()),
            follows_parts: machine.has_staged_parts() && !is_on(Mutation::TrialDropsParts),
            running: None,
            #[cfg(feature = "testing")]
            fingerprint: machine.store.fingerprint(),
        };
        machine.store.open_savepoint();
        trial
    }

    /// Whether a batch has started and not ended.
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    fn begin_entry(&mut self, store: &mut Store, entry: &Entry) {
        store.scripts.begin_entry(self.digest.value(store), Bytes::new());
        store.begin_entry(entry, entry.term > self.term);
        (self.term, self.follows_parts) = (entry.term, false);
    }

    /// Adds the entry that has just run to the trial's digest. For a new batch the caller does this
    /// after appending it, because the digest covers the entry's index and final payload.
    pub fn note_entry(&mut self, machine: &StateMachine, entry: &Entry) {
        self.digest = Digest::begin(machine.store.scripts.base, entry);
    }

    /// Runs the log's next unapplied entry. Returns `false` if the budget runs out, or if the
    /// entry's outcomes are in parts. The caller must then end the trial, and wait until the entry
    /// is applied.
    pub fn replay(&mut self, machine: &mut StateMachine, entry: &Entry, until: Until) -> bool {
        if self.follows_parts && entry.kind == EntryKind::Batch {
            return false;
        }
        self.begin_entry(&mut machine.store, entry);
        self.note_entry(machine, entry);
        let batch = (entry.kind == EntryKind::Batch).then_some(&entry.payload);
        let batch = batch.and_then(|payload| Batch::decode(payload));
        let is_within = |machine: &StateMachine| !machine.store.work().is_over(until);
        batch.filter(|batch| self.gateways.admit(batch.id) == Verdict::Apply).is_none_or(|batch| {
            batch.commands().all(|command| {
                machine.execute_slice(command, until).is_some() && is_within(machine)
            })
        })
    }

    /// Starts a new batch. The caller must append it directly after the last entry that has run in
    /// this trial.
    pub fn start(&mut self, machine: &mut StateMachine, attempt: Attempt) {
        let Attempt { term, time, ref payload, .. } = attempt;
        let (store, kind) = (&mut machine.store, EntryKind::Batch);
        self.begin_entry(
            store,
            &Entry { index: LogIndex::ZERO, term, time, kind, payload: Bytes::new() },
        );
        let mut budget_bytes = attempt.settings.limits.effects_bytes;
        if attempt.is_disk_full() {
            budget_bytes = budget_bytes.min(FULL_DISK_BYTES);
        }
        let is_full = || Refusal { is_disk_full: false, reply: Reply::Error(OUT_OF_MEMORY.into()) };
        let refusal = attempt.refusal.clone().or_else(|| store.refuses_growth().then(is_full));
        let batch = Batch::decode_again(payload).expect("it was checked when it arrived");
        store.batch_user.state(batch.user);
        let omits_reply = abridge::may_omit_reply(batch);
        store.scripts.recording = Some(Recording {
            outcomes: Outcomes::default(),
            budget_bytes,
            refusal,
            forced_error: None,
            unlogged_reply_bytes: if omits_reply { attempt.unlogged_reply_bytes } else { 0 },
            unlogged_reply: None,
            cache_hints: Vec::new(),
        });
        self.running = Some(Running {
            is_admitted: self.gateways.admit(batch.id) == Verdict::Apply,
            attempt,
            outcome_bytes: SmallVec::new(),
            recorded_bytes: 0,
            ceiling: u64::MAX,
            full_sizes: None,
            substitutes: BTreeMap::new(),
        });
    }

    /// Continues the batch that was started.
    pub fn advance(
        &mut self,
        machine: &mut StateMachine,
        until: Until,
        audience: &dyn Audience,
    ) -> Step {
        let running = self.running.as_mut().expect("a batch was started");
        let step = running.advance(machine, until, audience);
        if !matches!(step, Step::Paused) {
            self.abandon_batch(machine);
        }
        step
    }

    /// Drops the running batch, if there is one. Its changes stay in the store, so after an
    /// unfinished batch the caller must end the trial.
    pub fn abandon_batch(&mut self, machine: &mut StateMachine) {
        (self.running, machine.unfinished, machine.store.scripts.recording) = (None, None, None);
        machine.store.scripts.outcomes = Bytes::new();
    }

    /// Rolls back until the budget is spent. Returns whether the trial is over.
    pub fn end(&mut self, machine: &mut StateMachine, until: Until) -> bool {
        self.abandon_batch(machine);
        let is_over = machine.store.roll_back(until);
        #[cfg(feature = "testing")]
        assert!(
            !is_over || machine.store.fingerprint() == self.fingerprint,
            "state-machine-safety: a trial run left a trace"
        );
        is_over
    }
}

impl Attempt {
    fn is_disk_full(&self) -> bool {
        self.refusal.as_ref().is_some_and(|refusal| refusal.is_disk_full)
    }
}

fn recording(machine: &mut StateMachine) -> &mut Recording {
    machine.store.scripts.recording.as_mut().expect("a batch is running")
}

impl Running {
    fn advance(
        &mut self,
        machine: &mut StateMachine,
        until: Until,
        audience: &dyn Audience,
    ) -> Step {
        let payload = self.attempt.payload.clone();
        if !self.is_admitted {
            return Step::Resolved { payload, outcomes: Outcomes::default(), reply: None };
        }
        let first = self.outcome_bytes.len();
        for (position, command) in commands_of(&payload).enumerate().skip(first) {
            let uploaded = machine.uploaded(command);
            let whole = uploaded.as_ref().map_or(command, Uploaded::command);
            if machine.unfinished.is_none() {
                if position > first && machine.store.work().is_over(until) {
                    return Step::Paused;
                }
                self.begin_command(machine, position, whole);
            }
            let substitute = self.substitutes.get(&position).map(Owned::logged);
            let (command, whole) = (substitute.unwrap_or(command), substitute.unwrap_or(whole));
            let reply = during(Task::Try(whole), || machine.try_slice(command, until, audience));
            // A transaction never drops the reply of a pop, so its replies can exceed their limit.
            // The excess counts as memory that the command uses.
            let replies = machine.unfinished.as_ref().map_or(0, |job| job.reply_bytes());
            let excess = replies.saturating_sub(
                machine.store.sizes().reply_bytes(scaled(limits::TRANSACTION_REPLY_BYTES)),
            );
            if (machine.store.used_bytes() + excess) as u64 > self.ceiling {
                return Step::Void(position, OUT_OF_MEMORY.to_owned());
            }
            if reply.is_none() {
                return Step::Paused;
            }
            // The leader can then evict keys and try again.
            if self.attempt.eviction_limit.is_some()
                && self.attempt.voided.is_empty()
                && matches!(&reply, Some(Reply::Error(text)) if text == OUT_OF_MEMORY)
                && !has_script(whole)
            {
                return Step::Void(position, OUT_OF_MEMORY.to_owned());
            }
            if let Some(error) = machine.store.scripts.stop_error() {
                return Step::Void(position, void_error(whole, error));
            }
            // A script's long reply is always cached, so it must have freed about as much.
            if let Some((used_bytes, cached_bytes)) = self.full_sizes
                && machine.store.sessions.large_bytes() > cached_bytes
                && machine.store.used_bytes() > used_bytes + limits::KEY_BYTES
            {
                return Step::Void(position, OUT_OF_MEMORY.to_owned());
            }
            let recorded = recording(machine).outcomes.len();
            self.outcome_bytes
                .push(recorded - std::mem::replace(&mut self.recorded_bytes, recorded));
        }
        let outcomes = std::mem::take(&mut recording(machine).outcomes);
        let reply = recording(machine).unlogged_reply.take();
        self.resolve(outcomes, reply)
    }

    /// Resets the limits for the command at `position`. If the command is void, arranges for it to
    /// fail without running.
    fn begin_command(
        &mut self,
        machine: &mut StateMachine,
        position: usize,
        command: BatchCommand<'_>,
    ) {
        machine.store.scripts.begin_command(&self.attempt.settings);
        // A consumer must be able to drain a full store of large elements too.
        let store = &machine.store;
        let element_bytes = if store.is_full() { store.largest_value_bytes() } else { 0 };
        self.ceiling = store
            .allowance()
            .max(2 * element_bytes as u64)
            .min(self.attempt.eviction_limit.unwrap_or(u64::MAX))
            .saturating_add(store.used_bytes() as u64);
        let cached_bytes = store.sessions.large_bytes();
        let is_full = cached_bytes >= store.sizes().command_bytes && store.is_full();
        self.full_sizes = is_full.then(|| (store.used_bytes(), cached_bytes));
        let error = self.attempt.voided.get(&position).cloned();
        // A void script is normally logged as itself, so that an older gateway's slow log can show
        // it. An empty script replaces it if it did not fit the memory limit, if disks are full
        // or if it has caused a panic. Any other void command is always replaced, because only a
        // script can be made to fail through `forced_error`.
        if error.as_deref() == Some(OUT_OF_MEMORY) {
            // This substitute has no session wrapper: like every other refusal for lack of memory,
            // it must not use up the command's sequence number.
            self.substitutes.insert(position, permitted(&machine.store, empty_script()));
        } else if error.as_deref().is_some_and(|error| {
            is_transaction(command) || self.attempt.is_disk_full() || error == REFUSAL
        }) {
            self.substitutes.insert(position, permitted(&machine.store, substitute(command)));
        }
        recording(machine).forced_error = error;
    }

    /// Builds the payload to append: the batch with its substitutes and, unless they go into parts,
    /// with its outcomes.
    fn resolve(&self, mut outcomes: Outcomes, reply: Option<Bytes>) -> Step {
        let batch =
            Batch::decode_again(&self.attempt.payload).expect("it was checked when it arrived");
        let is_inline = self.attempt.is_disk_full()
            || outcomes.len() <= self.attempt.inline_bytes && batch.len() == 1;
        let mut builder = BatchBuilder::of_user(batch.user);
        for (position, command) in batch.commands().enumerate() {
            let command = self.substitutes.get(&position).map_or(command, Owned::logged);
            let (has_outcomes, mut buffer) = (self.outcome_bytes[position] > 0, None);
            let command = match has_outcomes {
                true => abridge::without_arguments(command, &mut buffer),
                false => command,
            };
            if is_inline && has_outcomes {
                let own = outcomes.take(self.outcome_bytes[position]);
                let wrapped = Logged::Resolved { outcomes: &own, inner: command }.encode(&TABLE);
                builder.push(wrapped.spec.code, &wrapped.args());
            } else {
                builder.push(command.code, &command.args);
            }
        }
        match builder.bytes() <= ENTRY_BYTES + (limits::FRAME_BYTES - ENTRY_BYTES) / 2 {
            true => Step::Resolved { payload: builder.finish(batch.id), outcomes, reply },
            false if self.attempt.is_disk_full() => {
                Step::Refused(batch.emptied(BatchStatus::RefusedDisk))
            }
            false => Step::Refused(batch.emptied(BatchStatus::RefusedMemory)),
        }
    }
}

/// Whether a command is anything other than a script itself, such as a transaction that
/// contains one.
fn is_transaction(command: BatchCommand<'_>) -> bool {
    !TABLE.by_code(logged::sent(command).code).is_some_and(|spec| spec.has(Trait::RunsScript))
}

fn void_error(command: BatchCommand<'_>, error: String) -> String {
    if !is_transaction(command) {
        return error;
    }
    let reason = error.strip_prefix("ERR ").unwrap_or(&error);
    format!("EXECABORT Transaction discarded because of: {reason}")
}

fn empty_script() -> Owned {
    Owned::new(TABLE.known(EVAL), ["EVAL", "", "0"])
}

/// Wraps a substitute so that it runs as the recovery user. Otherwise it would be checked as an
/// anonymous write when it is applied, and could be denied.
fn permitted(store: &Store, substitute: Owned) -> Owned {
    if store.users().is_empty() {
        return substitute;
    }
    let (scope, user) = (Scope::default(), RECOVERY.as_bytes());
    Logged::Scoped { scope, user, inner: substitute.logged() }.encode(&TABLE)
}

/// An empty script that replaces a void command. It keeps the command's session and sequence
/// number, if it has them.
fn substitute(command: BatchCommand<'_>) -> Owned {
    let script = empty_script();
    let Some(mark) = logged::mark(command) else { return script };
    Logged::InSession { mark, inner: script.logged() }.encode(&TABLE)
}

//! A leader's trial run of batches. It must see exactly what applying them will see.
//!
//! A trial starts at the applied state and first replays the entries that are not applied yet, so a
//! script need not wait for them to commit. The store is hidden until all of it is rolled back.
//!
//! The trial keeps the same running digest as the state machine, and each outcome records it. If the
//! trial's state ever differed from the applied one, no node would apply the outcome.

mod growth;
pub(crate) mod rerun;

use std::collections::BTreeMap;

use bytes::Bytes;
pub use growth::Growth;

use crate::kv::acl::RECOVERY;
use crate::kv::dispatch::Trait;
use crate::kv::dispatch::logged::{self, Logged, Owned};
use crate::kv::engine::work::Until;
use crate::kv::error::OUT_OF_MEMORY;
use crate::kv::machine::StateMachine;
use crate::kv::script::commands::EVAL;
use crate::kv::state::dedup::{Gateways, Verdict};
use crate::kv::state::digest::Digest;
use crate::kv::state::scope::Scope;
use crate::kv::state::scripts::{Outcomes, Recording, Refusal, ScriptSettings};
use crate::kv::state::store::Store;
use crate::kv::table::TABLE;
use crate::limits;
use crate::proto::batch::{
    Batch, BatchBuilder, BatchCommand, BatchStatus, changes_users, commands_of,
};
use crate::proto::entry::{Entry, EntryKind};
use crate::proto::part::Part;
use crate::proto::reply::Reply;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::{ClusterTime, CommandSet, LogIndex, Term};

/// The size of a batch with its outcomes. The rest of a frame is for their framing.
const ENTRY_BYTES: usize = limits::FRAME_BYTES - 1024 * 1024;
/// The limit on a batch's outcomes while disks are full.
const FULL_DISK_BYTES: usize = limits::LOG_SCARCE_BYTES as usize / 3;

#[inline]
pub fn has_script(command: BatchCommand<'_>) -> bool {
    let mut found = false;
    if TABLE.may_contain(command.code, |spec| spec.has(Trait::RunsScript)) {
        TABLE.visit_sent(command, &mut |spec, _| found |= spec.has(Trait::RunsScript));
    }
    found
}

pub fn has_scripts(payload: &[u8]) -> bool {
    commands_of(payload).any(has_script)
}

/// Whether a trial can replay an entry before it is applied. An entry that changes users cannot be
/// replayed: permission checks read the user table during a trial, and would see the uncommitted
/// change. Parts, memberships and command sets change state that a savepoint does not cover.
pub fn is_replayable(entry: &Entry) -> bool {
    match entry.kind {
        EntryKind::Empty => Part::of(entry).is_none(),
        EntryKind::Batch => !changes_users(entry),
        EntryKind::Membership | EntryKind::CommandSet => false,
    }
}

/// A batch to be tried as the next entry.
#[derive(Debug)]
pub struct Attempt {
    pub payload: Bytes,
    pub term: Term,
    pub time: ClusterTime,
    pub refusal: Option<Refusal>,
    /// The commands that an earlier attempt found void, by position, with their errors.
    pub voided: BTreeMap<usize, String>,
    /// Outcomes of more bytes are logged before the batch, in parts.
    pub inline_bytes: usize,
    pub settings: ScriptSettings,
}

#[derive(Debug)]
pub enum Step {
    /// The turn's budget is spent.
    Paused,
    /// The command at this position must have no effect. The trial must end, and the batch be tried
    /// again with that command voided.
    Void(usize, String),
    /// The entry's payload, and the outcomes that it does not contain.
    Resolved(Bytes, Outcomes),
    /// No entry can hold the batch. The trial must end, and this be appended instead.
    Refused(Bytes),
}

#[derive(Debug)]
struct Running {
    attempt: Attempt,
    /// Whether deduplication has admitted the batch.
    is_admitted: bool,
    /// For each command that has run, the bytes of its outcomes.
    outcome_bytes: Vec<usize>,
    recorded_bytes: usize,
    /// The size of the store and of retained replies at which the running command is refused.
    ceiling: u64,
    /// What is logged in place of void commands.
    substitutes: BTreeMap<usize, Owned>,
}

#[derive(Debug)]
pub struct Trial {
    gateways: Gateways,
    /// The term of the last entry that has run.
    term: Term,
    /// The digest up to the last entry that has run.
    digest: Digest,
    /// Whether the next entry follows applied parts, which hold its outcomes if it is a batch.
    follows_parts: bool,
    running: Option<Running>,
    #[cfg(feature = "testing")]
    fingerprint: u32,
}

impl Trial {
    /// The machine must be between two entries.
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

    /// Records the log entry that the last replayed or resolved batch is.
    pub fn note_entry(&mut self, machine: &StateMachine, entry: &Entry) {
        self.digest = Digest::begin(machine.store.scripts.base, entry);
    }

    /// Runs the log's next entry. Returns `false` if the budget is too small, or if the entry's
    /// outcomes are in parts. The trial must end then, and the entry be applied first.
    pub fn replay(&mut self, machine: &mut StateMachine, entry: &Entry, until: Until) -> bool {
        if self.follows_parts && entry.kind == EntryKind::Batch {
            return false;
        }
        self.begin_entry(&mut machine.store, entry);
        self.note_entry(machine, entry);
        let batch = Some(&entry.payload).filter(|_| entry.kind == EntryKind::Batch);
        let batch = batch.and_then(|payload| Batch::decode(payload));
        let is_within = |machine: &StateMachine| !machine.store.work().is_over(until);
        batch.filter(|batch| self.gateways.admit(batch.id) == Verdict::Apply).is_none_or(|batch| {
            batch.commands().all(|command| {
                machine.execute_slice(command, until).is_some() && is_within(machine)
            })
        })
    }

    /// Starts a batch, which must become the entry after those that have run.
    pub fn start(&mut self, machine: &mut StateMachine, attempt: Attempt) {
        let Attempt { term, time, ref payload, .. } = attempt;
        let (store, kind) = (&mut machine.store, EntryKind::Batch);
        self.begin_entry(
            store,
            &Entry { index: LogIndex::ZERO, term, time, kind, payload: Bytes::new() },
        );
        let mut budget_bytes = attempt.settings.limits.effects_bytes;
        if store.command_set() < CommandSet::FOURTH {
            budget_bytes = budget_bytes.min(ENTRY_BYTES.saturating_sub(payload.len()));
        }
        if attempt.is_disk_full() {
            budget_bytes = budget_bytes.min(FULL_DISK_BYTES);
        }
        let is_full = || Refusal { is_disk_full: false, reply: Reply::Error(OUT_OF_MEMORY.into()) };
        let refusal = attempt.refusal.clone().or_else(|| store.is_full().then(is_full));
        store.scripts.recording = Some(Recording {
            outcomes: Outcomes::default(),
            budget_bytes,
            refusal,
            forced_error: None,
        });
        let batch = Batch::decode(payload).expect("it was checked when it arrived");
        self.running = Some(Running {
            is_admitted: self.gateways.admit(batch.id) == Verdict::Apply,
            attempt,
            outcome_bytes: Vec::new(),
            recorded_bytes: 0,
            ceiling: u64::MAX,
            substitutes: BTreeMap::new(),
        });
    }

    /// Continues the batch that was started.
    pub fn advance(&mut self, machine: &mut StateMachine, until: Until) -> Step {
        let running = self.running.as_mut().expect("a batch was started");
        let step = running.advance(machine, until);
        if !matches!(step, Step::Paused) {
            self.abandon_batch(machine);
        }
        step
    }

    /// If a batch was running, the trial must end.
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
    fn advance(&mut self, machine: &mut StateMachine, until: Until) -> Step {
        let payload = self.attempt.payload.clone();
        if !self.is_admitted {
            return Step::Resolved(payload, Outcomes::default());
        }
        let first = self.outcome_bytes.len();
        for (position, command) in commands_of(&payload).enumerate().skip(first) {
            if machine.unfinished.is_none() {
                if position > first && machine.store.work().is_over(until) {
                    return Step::Paused;
                }
                self.begin_command(machine, position, command);
            }
            let command = self.substitutes.get(&position).map_or(command, Owned::logged);
            let reply = machine.execute_slice(command, until);
            // The replies of pops are never dropped, so they can exceed the limit on replies.
            let replies = machine.unfinished.as_ref().map_or(0, |job| job.reply_bytes());
            let excess = replies.saturating_sub(limits::TRANSACTION_REPLY_BYTES);
            if (machine.store.used_bytes() + excess) as u64 > self.ceiling {
                return Step::Void(position, OUT_OF_MEMORY.to_owned());
            }
            if reply.is_none() {
                return Step::Paused;
            }
            if let Some(error) = machine.store.scripts.stop_error() {
                return Step::Void(position, void_error(command, error));
            }
            let recorded = recording(machine).outcomes.len();
            self.outcome_bytes
                .push(recorded - std::mem::replace(&mut self.recorded_bytes, recorded));
        }
        let outcomes = std::mem::take(&mut recording(machine).outcomes);
        self.resolve(outcomes, machine.command_set())
    }

    fn begin_command(
        &mut self,
        machine: &mut StateMachine,
        position: usize,
        command: BatchCommand<'_>,
    ) {
        machine.store.scripts.begin_command(&self.attempt.settings);
        self.ceiling = machine.store.allowance().saturating_add(machine.store.used_bytes() as u64);
        let error = self.attempt.voided.get(&position).cloned();
        // The arguments of a void script are logged for the slow log, if there is space.
        if error.as_deref() == Some(OUT_OF_MEMORY) {
            // Like every other refusal for memory, it uses no number of a session.
            self.substitutes.insert(position, permitted(&machine.store, empty_script()));
        } else if error.is_some() && (is_transaction(command) || self.attempt.is_disk_full()) {
            self.substitutes.insert(position, permitted(&machine.store, substitute(command)));
        }
        recording(machine).forced_error = error;
    }

    fn resolve(&self, mut outcomes: Outcomes, command_set: CommandSet) -> Step {
        let batch = Batch::decode(&self.attempt.payload).expect("it was checked when it arrived");
        let is_inline = command_set < CommandSet::FOURTH
            || self.attempt.is_disk_full()
            || outcomes.len() <= self.attempt.inline_bytes && batch.len() == 1;
        let mut builder = BatchBuilder::default();
        for (position, command) in batch.commands().enumerate() {
            let command = self.substitutes.get(&position).map_or(command, Owned::logged);
            if is_inline && self.outcome_bytes[position] > 0 {
                let mut own = Vec::new();
                outcomes.drain_into(self.outcome_bytes[position], &mut own);
                let wrapped = Logged::Resolved { outcomes: &own, inner: command }.encode(&TABLE);
                builder.push(wrapped.spec.code, &wrapped.args());
            } else {
                builder.push(command.code, &command.args);
            }
        }
        match builder.bytes() <= ENTRY_BYTES + (limits::FRAME_BYTES - ENTRY_BYTES) / 2 {
            true => Step::Resolved(builder.finish(batch.id), outcomes),
            false if self.attempt.is_disk_full() => {
                Step::Refused(batch.emptied(BatchStatus::RefusedDisk))
            }
            false => Step::Refused(batch.emptied(BatchStatus::RefusedMemory)),
        }
    }
}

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

/// Gives a substitute a user that may run it. Without one, the log would check it as anonymous.
fn permitted(store: &Store, substitute: Owned) -> Owned {
    if store.users().is_empty() || store.command_set() < CommandSet::FIFTH {
        return substitute;
    }
    let (scope, user) = (Scope::default(), RECOVERY.as_bytes());
    Logged::Scoped { scope, user, inner: substitute.logged() }.encode(&TABLE)
}

/// An empty script, which takes the place of a void command and its number in a session.
fn substitute(command: BatchCommand<'_>) -> Owned {
    let script = empty_script();
    let Some(mark) = logged::mark(command) else { return script };
    Logged::InSession { mark, inner: script.logged() }.encode(&TABLE)
}

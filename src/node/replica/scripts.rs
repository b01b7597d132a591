//! Decides when a leader runs the scripts in a batch, and appends the batch with their outcomes.
//!
//! The log carries what a script did, so that followers need not run Lua. The leader therefore has
//! to run the script before it appends the batch, in a [`Trial`] on the state at the end of its
//! log. For example, the log ends at entry 12, entry 10 is applied, and an `EVAL` arrives, followed
//! by a `SET`:
//!
//! 1. Both batches are *held* in a queue. The `SET` needs no trial, but must keep its place.
//! 2. A trial replays entries 11 and 12, and runs the script.
//! 3. The `EVAL` becomes entry 13, with its outcome and the time at which it started to run. The
//!    `SET` becomes entry 14.
//! 4. The trial is rolled back. The store changes when the entries are applied, as usual.
//!
//! By Raft's log matching property, every node that applies entry 13 has applied the same entries
//! before it, so it has the state in which the script ran. This requires that nothing is appended
//! between steps 2 and 3. If something is, the run is discarded and repeated. If the leader is
//! deposed, it drops the held batches, and their gateways resend them.
//!
//! Outcomes that are too large for the batch's entry are appended before it, in several entries
//! called *parts*. A batch that might exceed the memory limit also runs in a trial; see [`Growth`].
//! One that needs an eviction waits in the same queue; see `eviction.rs`.
//!
//! The cost is that all writes wait while a script runs, and that the leader executes the replayed
//! entries twice. To replay less, one trial runs a burst of batches over several turns, and the next
//! begins only once those of them that are committed have been applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::{Omitted, Replica};
use crate::kv::dispatch::{Audience, Task, during};
use crate::kv::engine::work::Until;
use crate::kv::error::OUT_OF_MEMORY;
use crate::kv::machine::StateMachine;
use crate::kv::panic_site::REFUSAL;
use crate::kv::script::{Outcomes, Refusal, Timer};
use crate::kv::state::uploads::Uploaded;
use crate::kv::trial::{Attempt, Growth, Step, Trial, has_scripts, is_replayable, upload_step};
use crate::limits;
use crate::node::flow::{OutcomeWindow, PARTS_IN_FLIGHT, PartSizes};
use crate::node::replies::refusal;
use crate::proto::batch::{Batch, BatchKey, BatchStatus, commands_of, key_of};
use crate::proto::empty_payload::Part;
use crate::proto::entry::EntryKind;
use crate::proto::message::BatchId;
use crate::proto::message::GrowthRefusal;
use crate::proto::upload::UploadStep;
use crate::testing::bugs::{Mutation, is_on};
use crate::testing::recount;
use crate::types::{ClusterTime, Instant, LogIndex, Term};

/// A trial replays at most this many bytes of unapplied entries. If there are more, it waits until
/// the older ones are applied.
const REPLAYED_BYTES: usize = 256 * 1024;
/// A trial starts no further batch after this many turns, or after this time, because reads and
/// committed entries wait for its end.
const TRIAL_TURNS: u32 = 8;
const TRIAL_TIME: Duration = Duration::from_millis(10);
/// The largest part. Outcomes of up to this size stay in their batch's entry, if they do not exceed
/// the [`OutcomeWindow`].
const PART_BYTES: usize = 1024 * 1024;
/// A batch of more bytes takes long to assemble or receive, and long again to start. Heartbeats are
/// sent in between.
const HUGE_BATCH_BYTES: usize = 1024 * 1024;

/// A batch that waits for its own trial, or for that of an earlier batch.
#[derive(Debug)]
struct Held {
    payload: Bytes,
    needs_trial: bool,
    /// See [`Attempt::voided`].
    voided: BTreeMap<usize, String>,
    /// The memory to free before the next trial, because an earlier one has run out of it.
    wanted_bytes: u64,
}

/// A trial that has begun and is not fully rolled back yet. It can run several batches in a row.
#[derive(Debug)]
struct OpenTrial {
    trial: Trial,
    /// The last log entry whose effects the trial's state includes.
    through: LogIndex,
    since: Instant,
    /// The earlier turns in which it has run.
    turns: u32,
    /// The time of the batch that is running.
    time: ClusterTime,
    /// The size of the store before that batch.
    used_bytes: usize,
    /// Whether the trial must be rolled back before another batch starts.
    is_ending: bool,
    /// The last batch that has started with a command that may still cause a panic, and the
    /// position of that command. A panic during the rollback is attributed to it.
    suspect: Option<(Bytes, usize)>,
}

impl OpenTrial {
    fn may_start_batch(&self, now: Instant) -> bool {
        !self.is_ending && self.turns < TRIAL_TURNS && now.since(self.since) < TRIAL_TIME
    }

    /// Rolls back until the budget is spent. Returns whether the trial is over.
    fn roll_back(&mut self, machine: &mut StateMachine, until: Until) -> bool {
        let command = self.suspect.as_ref().and_then(|(batch, at)| commands_of(batch).nth(*at));
        let uploaded = command.and_then(|command| machine.uploaded(command));
        let command = uploaded.as_ref().map(Uploaded::command).or(command);
        during(command.map_or(Task::Replay(self.through), Task::Try), || {
            #[cfg(feature = "testing")]
            crate::testing::panics::trip("rollback", command.iter().flat_map(|it| it.args.iter()));
            self.trial.end(machine, until)
        })
    }
}

/// A batch that has run, and whose outcomes are being appended in parts. It stays first in the
/// queue until its last part is appended.
#[derive(Debug)]
struct Spill {
    payload: Bytes,
    time: ClusterTime,
    outcomes: Outcomes,
    /// What the batch adds to the store.
    growth: u64,
    /// The reply, if the outcomes omit it.
    reply: Option<Bytes>,
    total_bytes: usize,
    sizes: PartSizes,
    /// The entry that the next part must follow.
    after: LogIndex,
}

/// A leader's queue of held batches, and its progress with the first of them.
#[derive(Debug, Default)]
pub(super) struct Sequencer {
    /// The batches in order of arrival. A resent batch is not queued twice, so the gateways' send
    /// windows bound the length.
    held: VecDeque<Held>,
    /// The IDs of the held batches.
    keys: BTreeSet<BatchKey>,
    /// The term to which the batches and log indexes here belong. Another leader may remove the
    /// entries, so a later term must not wait for them.
    term: Term,
    trial: Option<OpenTrial>,
    spill: Option<Spill>,
    window: OutcomeWindow,
    /// No trial begins before this entry is applied.
    awaits_applied: LogIndex,
    /// No trial begins before this entry is synced or committed. The script's own entry could not
    /// be synced any earlier, and the scripts that arrive meanwhile share one replay.
    awaits_synced: LogIndex,
    /// The last entry that a trial has appended. Those that are committed are applied before the
    /// next trial begins, because replaying them would be wasted work.
    last_tried: LogIndex,
    /// The last entry that may have grown the store by much more than its own size.
    last_large_growth: LogIndex,
    /// The last entry that may have moved keys without a trial. Any batch that was held counts.
    last_move: LogIndex,
    /// The last entry that a trial has appended and that is too large to be replayed.
    last_large_entry: LogIndex,
    /// Whether a huge batch was queued in this turn.
    is_turn_spent: bool,
    /// When a script last ran, a part was appended, or an outcome was committed.
    progressed: Instant,
    /// The batches whose scripts have taken long in this turn, for their gateways' slow logs.
    costly: Vec<(BatchId, Duration)>,
    /// Overrides [`PART_BYTES`].
    part_bytes: Option<usize>,
}

impl Sequencer {
    fn pop(&mut self) -> Bytes {
        let payload = self.held.pop_front().expect("a batch is held").payload;
        self.keys.remove(&key_of(&payload));
        payload
    }

    fn is_running(&self) -> bool {
        self.trial.as_ref().is_some_and(|open| open.trial.is_running())
    }

    fn part_bytes(&self) -> usize {
        self.part_bytes.unwrap_or(PART_BYTES)
    }

    pub fn recount(&self) {
        let keys = self.held.iter().map(|held| key_of(&held.payload)).collect();
        recount::same("the set of held batches", &self.keys, &keys);
        recount::same("the number of held batches", self.keys.len(), self.held.len());
        self.window.recount();
    }
}

impl Replica {
    /// Queues the batch if it needs a trial or an eviction, or if other batches are held. Otherwise
    /// returns it, and the caller appends it at once.
    pub(super) fn hold(&mut self, payload: Bytes) -> Option<Bytes> {
        self.check_held();
        let needs_trial = match UploadStep::in_batch(&payload) {
            Some(UploadStep::Run { needs_trial, .. }) => {
                self.scripts.last_large_growth = self.raft.log().last_index().next();
                needs_trial
            }
            _ => {
                has_scripts(&payload)
                    || self.may_not_fit(&payload)
                    || self.is_evicting() && self.needs_trial_to_evict(&payload)
            }
        };
        let lacks_memory = self.is_evicting()
            && (self.exceeds_memory(&payload) || self.lacks_memory_for(self.growth_of(&payload)));
        let scripts = &mut self.scripts;
        if scripts.held.is_empty() {
            if !needs_trial && !lacks_memory {
                return Some(payload);
            }
            scripts.awaits_synced = self.raft.log().last_index();
        }
        if scripts.keys.insert(key_of(&payload)) {
            scripts.is_turn_spent |= payload.len() > HUGE_BATCH_BYTES;
            scripts.held.push_back(Held {
                payload,
                needs_trial,
                voided: BTreeMap::new(),
                wanted_bytes: 0,
            });
        }
        None
    }

    /// Whether a batch could exceed the memory limit by so much that it needs a trial. A batch that
    /// makes a single copy needs none while the store is far below the limit.
    fn may_not_fit(&mut self, payload: &[u8]) -> bool {
        let limit = self.logged_memory_limit();
        let growth = if limit == 0 { Growth::Small } else { Growth::of_batch(payload) };
        if growth == Growth::Small {
            return false;
        }
        // The applied size is a safe estimate only if no held or unapplied batch can multiply it.
        // Unapplied entries of earlier terms might, and this leader has not examined them.
        let (applied, term) = (self.last_applied(), self.raft.current_term());
        let is_size_known = !self.holds_batches()
            && applied >= self.scripts.last_large_growth
            && self.raft.log().term_at(applied) == Some(term);
        self.scripts.last_large_growth = self.raft.log().last_index().next();
        let size = (self.store().committed_bytes() + payload.len()) as u64;
        !(growth == Growth::OneCopy && is_size_known && size * (Growth::COPY_FACTOR + 1) < limit)
    }

    fn needs_trial_to_evict(&mut self, payload: &[u8]) -> bool {
        let mut moves_keys = false;
        let may_have_moved = self.holds_batches()
            || self.last_applied() < self.scripts.last_move.max(self.scripts.last_large_growth);
        let is_unknown = self.has_unknown_growth(payload, &mut moves_keys)
            || may_have_moved && self.has_unknown_growth(payload, &mut true);
        if moves_keys {
            self.scripts.last_move = self.raft.log().last_index().next();
        }
        is_unknown
    }

    /// The memory that the first held batch needs.
    pub(super) fn held_growth(&self) -> u64 {
        let first = self.scripts.held.front().filter(|it| !self.exceeds_memory(&it.payload));
        first.map_or(0, |first| self.growth_of(&first.payload).max(first.wanted_bytes))
    }

    #[inline]
    fn awaits_eviction(&self) -> bool {
        self.is_evicting() && self.lacks_memory_for(self.held_growth())
    }

    pub fn holds_batches(&self) -> bool {
        !self.scripts.held.is_empty()
    }

    /// Whether a trial is open. The store then has uncommitted changes, so clients must not read it
    /// and no entry may be applied.
    pub fn is_in_trial(&self) -> bool {
        self.scripts.trial.is_some()
    }

    /// Whether a script has started and not ended.
    pub fn is_running_script(&self) -> bool {
        self.scripts.is_running() && self.store().scripts.has_script()
    }

    /// The batch that is running in a trial.
    pub fn running_batch(&self) -> Option<BatchId> {
        let first = self.scripts.held.front().filter(|_| self.scripts.is_running())?;
        Some(Batch::decode_again(&first.payload)?.id)
    }

    pub fn take_costly_script(&mut self) -> Option<(BatchId, Duration)> {
        self.scripts.costly.pop()
    }

    /// Whether the next log index is reserved for a batch that is running in a trial, or for its
    /// parts. Appending any other entry would force that batch to run again.
    pub(super) fn is_log_reserved(&self) -> bool {
        self.scripts.is_running() || self.scripts.spill.is_some()
    }

    /// Whether batches are held, and have made progress recently. While they wait for large entries
    /// to commit, that may have been up to `commit_time` ago. The last of those batches has waited
    /// longest, so its own commit counts too.
    pub fn is_sequencing(&self, now: Instant, commit_time: impl FnOnce() -> Duration) -> bool {
        if !self.holds_batches() {
            return self.scripts.last_large_entry > self.raft.commit_index()
                && now.since(self.scripts.progressed) < commit_time();
        }
        let Sequencer { spill, awaits_applied, progressed, .. } = &self.scripts;
        let awaits_commit = spill.is_some() || *awaits_applied > self.raft.commit_index();
        let idle = now.since(*progressed);
        idle < limits::LONG_WORK || awaits_commit && idle < commit_time()
    }

    pub fn set_part_bytes(&mut self, bytes: Option<usize>) {
        self.scripts.part_bytes = bytes;
    }

    /// Must run in every turn, so that the [`OutcomeWindow`] sees when entries are committed. It
    /// precedes [`Replica::is_sequencing`], for which a commit must not look like an idle moment.
    #[inline]
    pub fn measure_outcomes(&mut self, now: Instant, request_timeout: Duration) {
        if self.scripts.window.committed(now, self.raft.commit_index(), request_timeout) {
            self.scripts.progressed = now;
        }
    }

    /// Whether [`Replica::advance_scripts`] has something to do.
    #[inline]
    pub fn can_advance_scripts(&self, is_store_free: bool) -> bool {
        let Some(first) = self.scripts.held.front() else { return self.is_in_trial() };
        self.is_in_trial()
            || self.raft.accepts_proposals()
                && match &self.scripts.spill {
                    Some(spill) => self.may_append_part(spill),
                    None if self.awaits_eviction() => false,
                    None => !first.needs_trial || is_store_free && self.may_begin_trial(),
                }
    }

    fn may_append_part(&self, spill: &Spill) -> bool {
        spill.after < self.raft.commit_index().plus(PARTS_IN_FLIGHT)
    }

    fn may_begin_trial(&self) -> bool {
        let synced = self.raft.durable_index().max(self.raft.commit_index());
        !self.is_mid_entry()
            && !self.is_outdated()
            // A contradicted leader learns from its first commit whether another can take over.
            && (!self.raft.is_contradicted() || self.raft.is_ready())
            && self.last_applied() >= self.scripts.awaits_applied
            && self.last_applied() >= self.scripts.last_tried.min(self.raft.commit_index())
            && synced >= self.scripts.awaits_synced
    }

    /// Rolls back the open trial completely, ignoring the work budget.
    pub fn abort_trial(&mut self) {
        if let Some(mut open) = self.scripts.trial.take() {
            open.roll_back(&mut self.machine, Until::UNLIMITED);
        }
    }

    /// Abandons the running batch, and marks the trial for [`Replica::advance_scripts`] to roll
    /// back.
    fn end_trial(&mut self) {
        if let Some(open) = &mut self.scripts.trial {
            open.trial.abandon_batch(&mut self.machine);
            open.is_ending = true;
        }
    }

    /// Discards work that can no longer be appended. A node that has lost the leadership drops all
    /// held batches, and their gateways resend them. If another entry was appended since the trial
    /// began, or the leader accepts no proposals, the trial ends and the batch stays queued.
    #[inline]
    pub fn check_held(&mut self) {
        let term = self.raft.current_term();
        if !self.holds_batches() && self.scripts.term == term {
            return;
        }
        let (scripts, last) = (&mut self.scripts, self.raft.log().last_index());
        if !self.raft.is_leader() || scripts.term != term {
            let (trial, part_bytes) = (scripts.trial.take(), scripts.part_bytes);
            *scripts = Sequencer { term, trial, part_bytes, ..Sequencer::default() };
            // This frees the state of an earlier term.
            self.leading.get_mut(&self.raft);
            return self.end_trial();
        }
        // If another entry has interrupted the parts, or disks are full, the batch must run again.
        // The parts that are already in the log are harmless: applying the next entry discards
        // them.
        let is_disk_full = self.raft.growth_refusal() == Some(GrowthRefusal::Disk);
        scripts.spill.take_if(|spill| spill.after != last || is_disk_full);
        let is_overtaken = scripts.trial.as_ref().is_some_and(|open| open.through != last);
        if is_overtaken || !self.raft.accepts_proposals() {
            self.end_trial();
        }
    }

    /// Does one turn's work on the held batches: appends them, runs their trials, and rolls back.
    /// `is_store_free` is false while a long read or the loading of a snapshot uses the store.
    pub fn advance_scripts(
        &mut self,
        now: Instant,
        turn_work: u64,
        is_store_free: bool,
        audience: &dyn Audience,
    ) {
        self.check_held();
        if std::mem::take(&mut self.scripts.is_turn_spent) {
            return;
        }
        // The budget starts after the first replay, which has its own. Otherwise the replay could
        // use it up, and the script would not start in this turn.
        let mut until = None;
        self.scripts.trial.iter_mut().for_each(|open| open.turns = open.turns.saturating_add(1));
        loop {
            if !self.scripts.is_running() {
                if !self.append_held(now) || !is_store_free {
                    break;
                }
                if until.is_some_and(|until| self.store().work().is_over(until)) {
                    match self.scripts.trial.as_ref().is_some_and(|it| it.may_start_batch(now)) {
                        true => return,
                        false => break,
                    }
                }
                if !self.start_batch(now, turn_work) {
                    break;
                }
            }
            let until = *until.get_or_insert(self.store().work().until(turn_work));
            if !self.run_batch_trial(now, until, audience) {
                return;
            }
        }
        let until = self.store().work().until(turn_work);
        if let Some(open) = &mut self.scripts.trial {
            open.is_ending = true;
            if open.roll_back(&mut self.machine, until) {
                self.scripts.trial = None;
                if !self.is_log_reserved() {
                    self.remove_dead_keys(now);
                }
            }
        }
    }

    /// Appends up to two pending parts, and the held batches that need no trial. Returns whether it
    /// stopped at a batch that needs one.
    fn append_held(&mut self, now: Instant) -> bool {
        let mut parts = 0;
        while self.raft.accepts_proposals() {
            if let Some(spill) = &self.scripts.spill {
                if parts == 2 || !self.may_append_part(spill) {
                    break;
                }
                self.append_part(now);
                parts += 1;
                continue;
            }
            let Some(first) = self.scripts.held.front().filter(|_| !self.awaits_eviction()) else {
                break;
            };
            let too_large = self.exceeds_memory(&first.payload).then_some(GrowthRefusal::Memory);
            let (refusal, first) = (self.batch_refusal().or(too_large), &mut self.scripts.held[0]);
            if let Some(emptied) = super::without_growth(&first.payload, refusal) {
                (first.payload, first.needs_trial) = (emptied, false);
            }
            if first.needs_trial {
                return true;
            }
            let payload = self.scripts.pop();
            match is_on(Mutation::EarlyTimestamp) {
                true => self.raft.append_at(self.raft.log().last_time(), EntryKind::Batch, payload),
                false => self.propose_batch(now, payload),
            }
            self.scripts.last_move = self.raft.log().last_index();
        }
        false
    }

    /// Appends the next part. After the last part it appends the batch in the same call, so that no
    /// other batch can follow the complete parts and be applied with their outcomes.
    fn append_part(&mut self, now: Instant) {
        let mut spill = self.scripts.spill.take().expect("the caller has checked");
        let mut part = Part::header(spill.total_bytes - spill.outcomes.len(), spill.total_bytes);
        spill.outcomes.drain_into(spill.sizes.next(now, self.scripts.part_bytes()), &mut part);
        self.scripts.window.appended(now, spill.after.next(), part.len());
        self.raft.append_at(spill.time, EntryKind::Empty, part.into());
        self.scripts.progressed = now;
        if spill.outcomes.is_empty() {
            self.raft.append_at(spill.time, EntryKind::Batch, spill.payload);
            self.pop_tried(spill.reply, spill.growth);
            self.scripts.awaits_applied = self.raft.log().last_index();
            self.scripts.last_large_growth = self.scripts.awaits_applied;
        } else {
            self.scripts.spill = Some(Spill { after: self.raft.log().last_index(), ..spill });
        }
    }

    /// Removes the first held batch, whose entry was just appended, and keeps the reply that the
    /// entry omits.
    fn pop_tried(&mut self, reply: Option<Bytes>, growth: u64) {
        self.note_growth(growth);
        let entry = (self.raft.log().last_index(), self.raft.current_term());
        self.omissions.add(entry, Omitted { batch: self.scripts.pop(), reply });
    }

    /// Opens a trial if there is none, replays the log up to its end, and starts the first held
    /// batch. Returns `false` if the batch must wait, for example for an entry that cannot be
    /// replayed.
    fn start_batch(&mut self, now: Instant, turn_work: u64) -> bool {
        if !self.scripts.trial.as_ref().map_or(self.may_begin_trial(), |it| it.may_start_batch(now))
        {
            return false;
        }
        let (log, applied, refused) = (self.raft.log(), self.last_applied(), self.batch_refusal());
        let through = self.scripts.trial.as_ref().map_or(applied, |open| open.through);
        let unapplied = (through.0 + 1..=log.last_index().0).map(LogIndex);
        let mut bytes = 0;
        let obstacle = unapplied.clone().rev().find(|index| {
            log.entry(*index).is_none_or(|entry| {
                bytes += entry.payload.len();
                bytes > REPLAYED_BYTES
                    || !is_replayable(entry)
                    || self.panics.forbids_replay(*index)
            })
        });
        // A trial sees the uploads as they were applied, so one that runs an upload waits for its parts.
        let runs_upload = UploadStep::in_batch(&self.scripts.held[0].payload).is_some();
        let last_step = || {
            (applied.0 + 1..=log.last_index().0)
                .map(LogIndex)
                .rfind(|index| log.entry(*index).is_none_or(|entry| upload_step(entry).is_some()))
        };
        let awaited = obstacle.max(runs_upload.then(last_step).flatten());
        if let Some(index) = awaited.max(self.scripts.window.awaited(now)) {
            self.scripts.awaits_applied = index;
            return false;
        }
        let eviction_limit = self.is_evicting().then_some(self.memory_limit);
        let open = self.scripts.trial.get_or_insert_with(|| OpenTrial {
            trial: Trial::begin(&mut self.machine),
            through,
            since: now,
            turns: 0,
            time: log.last_time(),
            used_bytes: 0,
            is_ending: false,
            suspect: None,
        });
        let until = self.machine.store().work().until(turn_work);
        for index in unapplied {
            let entry = log.entry(index).expect("it was just checked");
            if !is_on(Mutation::TrialSkipsUnapplied)
                && !during(Task::Replay(index), || {
                    open.trial.replay(&mut self.machine, entry, until)
                })
            {
                self.scripts.awaits_applied = index;
                return false;
            }
        }
        open.through = log.last_index();
        open.time =
            self.raft.cluster_time(now).expect("a leader knows the time").max(log.last_time());
        let first = &mut self.scripts.held[0];
        for (position, command) in commands_of(&first.payload).enumerate() {
            let uploaded = self.machine.uploaded(command);
            match self.panics.forbids_trial(uploaded.as_ref().map_or(command, Uploaded::command)) {
                true => _ = first.voided.insert(position, REFUSAL.to_owned()),
                false => open.suspect = Some((first.payload.clone(), position)),
            }
        }
        // If the last panic was in the rollback of several batches, the wrong one may be refused.
        // With one batch per trial, the next panic finds the right one.
        open.is_ending |= self.panics.refusals().next().is_some();
        let part_bytes = self.scripts.part_bytes.unwrap_or(PART_BYTES);
        let sender = Batch::decode_again(&first.payload).map(|batch| batch.id.gateway.server);
        let attempt = Attempt {
            payload: first.payload.clone(),
            term: self.scripts.term,
            time: open.time,
            refusal: refused.map(|refused| Refusal {
                is_disk_full: refused == GrowthRefusal::Disk,
                reply: refusal(refused),
            }),
            eviction_limit,
            voided: first.voided.clone(),
            inline_bytes: part_bytes.min(first.payload.len() + self.scripts.window.bytes()),
            unlogged_reply_bytes: match sender == Some(self.id) {
                true => self.omissions.free_bytes().min(part_bytes),
                false => 0,
            },
            settings: self.script_settings,
        };
        open.trial.start(&mut self.machine, attempt);
        open.used_bytes = self.machine.store().used_bytes();
        true
    }

    /// Makes a command fail in the next trial of its batch, unless an eviction could make it fit.
    /// `growth` is what the batch had added when it was stopped.
    fn void_or_evict(&mut self, position: usize, error: String, growth: u64) {
        let (limit, slack) = (self.memory_limit, limits::eviction_slack(self.memory_limit));
        let may_fit = error == OUT_OF_MEMORY && self.is_evicting() && growth <= limit;
        let first = &mut self.scripts.held[0];
        if may_fit && first.wanted_bytes < limit {
            first.wanted_bytes =
                growth.max(slack).max(first.wanted_bytes).saturating_mul(2).min(limit);
        } else {
            first.voided.insert(position, error);
        }
    }

    /// Continues the batch that is running. Returns `false` if it needs another turn.
    fn run_batch_trial(&mut self, now: Instant, until: Until, audience: &dyn Audience) -> bool {
        let applied = self.last_applied();
        self.scripts.progressed = now;
        let open = self.scripts.trial.as_mut().expect("a batch is running");
        let (time, is_long) = (open.time, now.since(open.since) >= limits::LONG_WORK);
        // No entry is applied during a trial, so the clients of the replayed entries would wait for
        // the whole of a long script. End the trial, and run the script again once those entries
        // are applied. A script that has already been stopped is about to end anyway.
        if is_long && applied < open.through && !self.machine.store().scripts.is_stopped() {
            self.scripts.awaits_applied = open.through;
            self.end_trial();
            return true;
        }
        let step = open.trial.advance(&mut self.machine, until, audience);
        let growth = self.machine.store().used_bytes().saturating_sub(open.used_bytes) as u64;
        let script_time = self.machine.store().scripts.usage.get().time;
        // A count of steps is no time that the slow log could show.
        let is_measured = matches!(self.script_settings.timer, Timer::Clock(_));
        if is_measured && script_time >= limits::COSTLY_TIME && !matches!(step, Step::Paused) {
            let batch = Batch::decode_again(&self.scripts.held[0].payload);
            self.scripts.costly.extend(batch.map(|batch| (batch.id, script_time)));
        }
        let (payload, reply) = match step {
            Step::Paused => return false,
            Step::Void(position, error) => {
                open.is_ending = true;
                self.void_or_evict(position, error, growth);
                return true;
            }
            Step::Resolved { payload, outcomes, reply } if !outcomes.is_empty() => {
                let (total_bytes, after) = (outcomes.len(), open.through);
                let sizes = PartSizes::default();
                self.scripts.spill = Some(Spill {
                    payload,
                    time,
                    outcomes,
                    growth,
                    reply,
                    total_bytes,
                    sizes,
                    after,
                });
                open.is_ending = true;
                return true;
            }
            Step::Resolved { payload, reply, .. } if self.raft.has_space_for(payload.len()) => {
                (payload, reply)
            }
            Step::Resolved { payload, .. } => {
                open.is_ending = true;
                let batch = Batch::decode(&payload).expect("the trial built it");
                (batch.emptied(BatchStatus::RefusedDisk), None)
            }
            Step::Refused(payload) => {
                open.is_ending = true;
                (payload, None)
            }
        };
        self.raft.append_at(time, EntryKind::Batch, payload);
        open.through = self.raft.log().last_index();
        let entry = self.raft.log().entry(open.through).expect("it was just appended");
        open.trial.note_entry(&self.machine, entry);
        let added_bytes = entry.payload.len().saturating_sub(self.scripts.held[0].payload.len());
        self.scripts.window.appended(now, open.through, added_bytes);
        if entry.payload.len() > REPLAYED_BYTES {
            self.scripts.last_large_entry = open.through;
        }
        (self.scripts.last_tried, self.scripts.last_large_growth) = (open.through, open.through);
        if is_long {
            // The next script is probably long too, and would be restarted to let this entry be
            // applied. Wait for that before starting it.
            self.scripts.awaits_applied = open.through;
        }
        self.pop_tried(reply, growth);
        true
    }
}

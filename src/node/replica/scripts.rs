//! Orders batches that contain scripts into a leader's log.
//!
//! Such a batch, and every later one, is held until it has run in a [`Trial`] on the state at the
//! end of the log. It is then appended with its outcomes, and with the time at which it started to
//! run. Log matching guarantees that every replica applies it to the state that it was tried on.
//!
//! A batch that might not fit the memory limit takes the same path; see [`Growth`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::Replica;
use crate::kv::engine::work::Until;
use crate::kv::script::{Outcomes, Refusal};
use crate::kv::trial::{Attempt, Growth, Step, Trial, has_scripts, is_replayable};
use crate::limits;
use crate::node::replies::refusal;
use crate::proto::batch::{Batch, BatchKey, BatchStatus, key_of};
use crate::proto::entry::EntryKind;
use crate::proto::message::GrowthRefusal;
use crate::proto::part::Part;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::{ClusterTime, Instant, LogIndex, Term};

/// Unapplied entries of more bytes than this are waited for instead of replayed.
const REPLAYED_BYTES: usize = 256 * 1024;
/// Parts that may be uncommitted. A disk that fills up is then noticed while it still has space.
const PARTS_IN_FLIGHT: u64 = 8;
/// The size of a part, and of the largest outcomes that stay in their batch's entry.
const PART_BYTES: usize = 1024 * 1024;

#[derive(Debug)]
struct Held {
    payload: Bytes,
    needs_trial: bool,
    /// See [`Attempt::voided`].
    voided: BTreeMap<usize, String>,
}

#[derive(Debug)]
struct OpenTrial {
    trial: Trial,
    /// The last entry that has run in it.
    through: LogIndex,
    since: Instant,
    /// The time of the batch that is running.
    time: ClusterTime,
    /// It runs no further batch.
    is_ending: bool,
}

/// The first held batch, which has run, while its outcomes are appended in parts.
#[derive(Debug)]
struct Spill {
    payload: Bytes,
    time: ClusterTime,
    outcomes: Outcomes,
    total_bytes: usize,
    /// The entry that the next part must follow.
    after: LogIndex,
}

#[derive(Debug, Default)]
pub(super) struct Sequencer {
    /// Without duplicates, so the gateways' windows bound it.
    held: VecDeque<Held>,
    keys: BTreeSet<BatchKey>,
    term: Term,
    trial: Option<OpenTrial>,
    spill: Option<Spill>,
    /// No trial begins before this entry is applied.
    awaits_applied: LogIndex,
    /// Nor before this one is synced. A later entry would wait for that anyway, and the scripts
    /// that arrive meanwhile share one replay.
    awaits_synced: LogIndex,
    /// The last entry that may have grown the store by much more than its own size.
    last_large_growth: LogIndex,
    /// When a script last ran, or a part was appended.
    progressed: Instant,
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
}

impl Replica {
    /// Returns the batch if it can be appended at once.
    pub(super) fn hold(&mut self, payload: Bytes) -> Option<Bytes> {
        self.check_held();
        let needs_trial = has_scripts(&payload) || self.may_not_fit(&payload);
        let scripts = &mut self.scripts;
        if scripts.held.is_empty() {
            if !needs_trial {
                return Some(payload);
            }
            scripts.term = self.raft.current_term();
            scripts.awaits_synced = self.raft.log().last_index();
        }
        if scripts.keys.insert(key_of(&payload)) {
            scripts.held.push_back(Held { payload, needs_trial, voided: BTreeMap::new() });
        }
        None
    }

    fn may_not_fit(&mut self, payload: &[u8]) -> bool {
        let limit = self.logged_memory_limit();
        let growth = if limit == 0 { Growth::Small } else { Growth::of_batch(payload) };
        if growth == Growth::Small {
            return false;
        }
        // The store's size is only known if the log holds no other batch that can multiply it.
        let (applied, term) = (self.last_applied(), self.raft.current_term());
        let is_size_known = !self.holds_batches()
            && applied >= self.scripts.last_large_growth
            && self.raft.log().term_at(applied) == Some(term);
        self.scripts.last_large_growth = self.raft.log().last_index().next();
        let size = (self.store().committed_bytes() + payload.len()) as u64;
        !(growth == Growth::OneCopy && is_size_known && size * (Growth::COPY_FACTOR + 1) < limit)
    }

    pub fn holds_batches(&self) -> bool {
        !self.scripts.held.is_empty()
    }

    /// Whether the store is hidden, and nothing may be applied.
    pub fn is_in_trial(&self) -> bool {
        self.scripts.trial.is_some()
    }

    /// Whether a script has started and not ended.
    pub fn is_running_script(&self) -> bool {
        self.scripts.is_running() && self.store().scripts.has_script()
    }

    /// Whether another entry now would waste a script's run.
    pub(super) fn is_log_reserved(&self) -> bool {
        self.scripts.is_running() || self.scripts.spill.is_some()
    }

    /// Whether batches are held, and have advanced `within` this time.
    pub fn is_sequencing(&self, now: Instant, within: Duration) -> bool {
        self.holds_batches() && now.since(self.scripts.progressed) < within
    }

    pub fn set_part_bytes(&mut self, bytes: usize) {
        self.scripts.part_bytes = Some(bytes);
    }

    /// Whether [`Replica::advance_scripts`] has something to do.
    #[inline]
    pub fn can_advance_scripts(&self, is_store_free: bool) -> bool {
        let Some(first) = self.scripts.held.front() else { return self.is_in_trial() };
        self.is_in_trial()
            || self.raft.accepts_proposals()
                && match &self.scripts.spill {
                    Some(spill) => self.may_append_part(spill),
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
            && self.last_applied() >= self.scripts.awaits_applied
            && synced >= self.scripts.awaits_synced
    }

    /// Ends a trial at once, however long that takes.
    pub fn abort_trial(&mut self) {
        if let Some(mut open) = self.scripts.trial.take() {
            open.trial.end(&mut self.machine, Until::UNLIMITED);
        }
    }

    fn end_trial(&mut self) {
        if let Some(open) = &mut self.scripts.trial {
            open.trial.abandon_batch(&mut self.machine);
            open.is_ending = true;
        }
    }

    /// Gives up a run whose entries can no longer be next. Gateways resend to a new leader.
    #[inline]
    pub fn check_held(&mut self) {
        if !self.holds_batches() {
            return;
        }
        let (scripts, last) = (&mut self.scripts, self.raft.log().last_index());
        if !self.raft.is_leader() || scripts.term != self.raft.current_term() {
            let (trial, part_bytes) = (scripts.trial.take(), scripts.part_bytes);
            *scripts = Sequencer { trial, part_bytes, ..Sequencer::default() };
            return self.end_trial();
        }
        // The batch runs again. The entry that comes next discards its parts.
        let is_disk_full = self.raft.growth_refusal() == Some(GrowthRefusal::Disk);
        scripts.spill.take_if(|spill| spill.after != last || is_disk_full);
        let is_overtaken = scripts.trial.as_ref().is_some_and(|open| open.through != last);
        if is_overtaken || !self.raft.accepts_proposals() {
            self.end_trial();
        }
    }

    /// Appends held batches, and runs their scripts, for one turn.
    pub fn advance_scripts(&mut self, now: Instant, turn_work: u64, is_store_free: bool) {
        self.check_held();
        // Replaying has a budget of its own, so that a script starts in the same turn.
        let mut until = None;
        while self.scripts.is_running()
            || self.append_held(now)
                && until.is_none_or(|until| !self.store().work().is_over(until))
                && is_store_free
                && self.start_batch(now, turn_work)
        {
            let until = *until.get_or_insert(self.store().work().until(turn_work));
            if !self.run_batch_trial(now, until) {
                return;
            }
        }
        let until = self.store().work().until(turn_work);
        if let Some(open) = &mut self.scripts.trial {
            open.is_ending = true;
            if open.trial.end(&mut self.machine, until) {
                self.scripts.trial = None;
                if !self.is_log_reserved() {
                    self.remove_dead_keys(now);
                }
            }
        }
    }

    /// Appends what needs no trial. Returns whether a batch with scripts is next, and can be
    /// appended.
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
            let refusal = self.batch_refusal();
            let Some(first) = self.scripts.held.front_mut() else { break };
            if let Some(emptied) = super::without_growth(&first.payload, refusal) {
                (first.payload, first.needs_trial) = (emptied, false);
            }
            if first.needs_trial {
                return true;
            }
            let payload = self.scripts.pop();
            match is_on(Mutation::EarlyTimestamp) {
                true => self.raft.append_at(self.raft.log().last_time(), EntryKind::Batch, payload),
                false => _ = self.raft.propose(now, EntryKind::Batch, payload),
            }
        }
        false
    }

    /// The batch follows its last part at once, so complete parts never meet another batch.
    fn append_part(&mut self, now: Instant) {
        let mut spill = self.scripts.spill.take().expect("the caller has checked");
        let mut part = Part::header(spill.total_bytes - spill.outcomes.len(), spill.total_bytes);
        spill.outcomes.drain_into(self.scripts.part_bytes(), &mut part);
        self.raft.append_at(spill.time, EntryKind::Empty, part.into());
        self.scripts.progressed = now;
        if spill.outcomes.is_empty() {
            self.scripts.pop();
            self.raft.append_at(spill.time, EntryKind::Batch, spill.payload);
            self.scripts.awaits_applied = self.raft.log().last_index();
            self.scripts.last_large_growth = self.scripts.awaits_applied;
        } else {
            self.scripts.spill = Some(Spill { after: self.raft.log().last_index(), ..spill });
        }
    }

    /// Brings a trial to the end of the log and starts the first held batch, if that is possible
    /// now.
    fn start_batch(&mut self, now: Instant, turn_work: u64) -> bool {
        if self.scripts.trial.as_ref().map_or(!self.may_begin_trial(), |open| open.is_ending) {
            return false;
        }
        let (log, applied, refused) = (self.raft.log(), self.last_applied(), self.batch_refusal());
        let through = self.scripts.trial.as_ref().map_or(applied, |open| open.through);
        let unapplied = (through.0 + 1..=log.last_index().0).map(LogIndex);
        let mut bytes = 0;
        let obstacle = unapplied.clone().rev().find(|index| {
            log.entry(*index).is_none_or(|entry| {
                bytes += entry.payload.len();
                bytes > REPLAYED_BYTES || !is_replayable(entry)
            })
        });
        if let Some(index) = obstacle {
            self.scripts.awaits_applied = index;
            return false;
        }
        let open = self.scripts.trial.get_or_insert_with(|| OpenTrial {
            trial: Trial::begin(&mut self.machine),
            through,
            since: now,
            time: log.last_time(),
            is_ending: false,
        });
        let until = self.machine.store().work().until(turn_work);
        for index in unapplied {
            let entry = log.entry(index).expect("it was just checked");
            if !is_on(Mutation::TrialSkipsUnapplied)
                && !open.trial.replay(&mut self.machine, entry, until)
            {
                self.scripts.awaits_applied = index;
                return false;
            }
        }
        open.through = log.last_index();
        open.time =
            self.raft.cluster_time(now).expect("a leader knows the time").max(log.last_time());
        let first = &self.scripts.held[0];
        let attempt = Attempt {
            payload: first.payload.clone(),
            term: self.scripts.term,
            time: open.time,
            refusal: refused.map(|refused| Refusal {
                is_disk_full: refused == GrowthRefusal::Disk,
                reply: refusal(refused),
            }),
            voided: first.voided.clone(),
            inline_bytes: self.scripts.part_bytes.unwrap_or(PART_BYTES),
            settings: self.script_settings,
        };
        open.trial.start(&mut self.machine, attempt);
        true
    }

    /// Continues the batch that is running. Returns `false` if it needs another turn.
    fn run_batch_trial(&mut self, now: Instant, until: Until) -> bool {
        let applied = self.last_applied();
        self.scripts.progressed = now;
        let open = self.scripts.trial.as_mut().expect("a batch is running");
        let (time, is_long) = (open.time, now.since(open.since) >= limits::LONG_WORK);
        // Entries that a long script has overtaken could not be applied, or answered, until it
        // ends.
        if is_long && applied < open.through && !self.machine.store().scripts.is_stopped() {
            self.scripts.awaits_applied = open.through;
            self.end_trial();
            return true;
        }
        let payload = match open.trial.advance(&mut self.machine, until) {
            Step::Paused => {
                // Reads and committed entries get their turn before the next batch.
                open.is_ending = true;
                return false;
            }
            Step::Void(position, error) => {
                self.scripts.held[0].voided.insert(position, error);
                open.is_ending = true;
                return true;
            }
            Step::Resolved(payload, outcomes) if !outcomes.is_empty() => {
                let (total_bytes, after) = (outcomes.len(), open.through);
                self.scripts.spill = Some(Spill { payload, time, outcomes, total_bytes, after });
                open.is_ending = true;
                return true;
            }
            Step::Resolved(payload, _) if self.raft.has_space_for(payload.len()) => payload,
            Step::Resolved(payload, _) => {
                open.is_ending = true;
                Batch::decode(&payload)
                    .expect("the trial built it")
                    .emptied(BatchStatus::RefusedDisk)
            }
            Step::Refused(payload) => {
                open.is_ending = true;
                payload
            }
        };
        self.raft.append_at(time, EntryKind::Batch, payload);
        open.through = self.raft.log().last_index();
        let entry = self.raft.log().entry(open.through).expect("it was just appended");
        open.trial.note_entry(&self.machine, entry);
        self.scripts.last_large_growth = open.through;
        if is_long {
            // The next script is probably long too.
            self.scripts.awaits_applied = open.through;
        }
        self.scripts.pop();
        true
    }
}

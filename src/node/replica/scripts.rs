//! A leader holds a batch that has scripts, and all later ones, until its whole log is applied. It
//! then tries them and appends them with their outcomes. Log matching guarantees that every replica
//! applies them to the state they were tried on.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Replica;
use crate::kv::script::{Trial, has_scripts};
use crate::limits;
use crate::node::replies::refusal;
use crate::proto::batch::is_same_batch;
use crate::types::{Instant, LogIndex, Term};

/// The batches of one trial run.
const TRIAL_BATCHES: usize = 32;

#[derive(Debug, Default)]
pub(super) struct HeldBatches {
    /// Without duplicates, so the gateways' windows bound it.
    batches: VecDeque<Bytes>,
    term: Term,
    /// The run in progress, and the log's last index when it began.
    trial: Option<(Trial, LogIndex)>,
}

impl Replica {
    /// Returns the batch if it can be appended at once.
    pub(super) fn hold(&mut self, payload: Bytes) -> Option<Bytes> {
        self.check_trial();
        if self.held.batches.is_empty() && !has_scripts(&payload) {
            return Some(payload);
        }
        self.held.term = self.raft.current_term();
        if !self.held.batches.iter().any(|held| is_same_batch(held, &payload)) {
            self.held.batches.push_back(payload);
        }
        None
    }

    pub fn holds_batches(&self) -> bool {
        !self.held.batches.is_empty()
    }

    pub fn is_in_trial(&self) -> bool {
        self.held.trial.is_some()
    }

    pub fn can_try_scripts(&self) -> bool {
        self.holds_batches() && self.is_timekeeper()
    }

    pub fn abort_trial(&mut self) {
        if let Some((trial, _)) = self.held.trial.take() {
            trial.end(&mut self.machine);
        }
    }

    /// Ends a run whose entries can no longer be next. Gateways resend to a new leader.
    pub fn check_trial(&mut self) {
        if self.holds_batches()
            && (!self.raft.is_leader() || self.held.term != self.raft.current_term())
        {
            self.held.batches.clear();
        }
        if self.held.trial.as_ref().is_some_and(|(_, last)| {
            *last != self.raft.log().last_index() || !self.can_try_scripts()
        }) {
            self.abort_trial();
        }
    }

    /// Continues the trial run for one turn.
    pub fn try_scripts(&mut self, now: Instant, turn_work: u64) {
        self.check_trial();
        if !self.can_try_scripts() {
            return;
        }
        let (trial, _) = self.held.trial.get_or_insert_with(|| {
            let worth_trying =
                self.held.batches.iter().take(TRIAL_BATCHES).take_while(|payload| {
                    payload.len() <= limits::TRIAL_BYTES || has_scripts(payload)
                });
            let mut batches: Vec<Bytes> = worth_trying.cloned().collect();
            while batches.pop_if(|payload| !has_scripts(payload)).is_some() {}
            let log = self.raft.log();
            let time =
                self.raft.cluster_time(now).expect("a leader knows the time").max(log.last_time());
            (
                Trial::begin(
                    &mut self.machine,
                    time,
                    batches,
                    self.raft.growth_refusal().map(refusal),
                ),
                log.last_index(),
            )
        });
        let until = self.machine.store().work().until(turn_work);
        if !trial.advance(&mut self.machine, until) {
            return;
        }
        let (time, resolved) =
            self.held.trial.take().expect("it just ran").0.end(&mut self.machine);
        for payload in resolved {
            self.held.batches.pop_front();
            self.raft.append_batch_at(time, payload);
        }
        let plain = self.held.batches.iter().take_while(|payload| !has_scripts(payload)).count();
        // These may have arrived after the trial began, so they must not get its time.
        for payload in self.held.batches.drain(..plain) {
            self.raft.propose(now, crate::proto::entry::EntryKind::Batch, payload);
        }
        self.remove_dead_keys(now);
    }
}

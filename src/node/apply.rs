//! Applying committed entries, and answering this node's own clients from them.
//!
//! Design 2-client-path §1: a gateway answers when its own node applies the batch. Called by
//! `node.rs` at the end of a turn; bounded in each, so that a node with much to catch up on still
//! answers its peers.

use std::cell::Cell;
use std::time::Duration;

use super::Effect;
use super::clients::Origin;
use super::gateway::Pending;
use super::latencies::Took;
use super::node::Node;
use super::pipeline::refusal;
use super::snapshots::gateways;
use crate::kv::commands::data::session;
use crate::kv::commands::server::pubsub;
use crate::kv::commands::{ReadContext, by_code};
use crate::kv::engine::work::Until;
use crate::kv::state::dedup::Verdict;
use crate::limits;
use crate::proto::batch::{Batch, BatchCommand, Standing};
use crate::proto::entry::{Entry, EntryKind};
use crate::proto::message::GrowthRefusal;
use crate::proto::reply::Reply;
use crate::raft::membership::Membership;
use crate::testing::{Mark, Mutation, is_on, reached};
use crate::types::{ClusterTime, Instant, LogIndex, Revision};

/// A batch that takes more than a turn: the rest of it goes on in the next one.
///
/// A batch is no transaction, so its commands may be seen one by one; but the entry has taken effect
/// only as a whole ([`Node::last_applied`]), and nothing else is applied before.
#[derive(Debug)]
pub(super) struct Interrupted {
    entry: Entry,
    /// The state machine's clock before the entry.
    clock: ClusterTime,
    progress: Progress,
}

/// How far a batch was carried out.
#[derive(Default, Debug)]
struct Progress {
    /// So many of its commands have taken effect.
    position: usize,
    /// What this node's own clients wait for in it, if it is theirs.
    own: Option<Pending>,
    /// The next of their reads that is to be released.
    next_read: usize,
}

impl Node {
    /// Applies what is committed, within this turn's bound.
    pub(super) fn apply_committed(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        if std::mem::take(&mut self.has_overrun) {
            // Whoever came meanwhile is answered first.
            reached(Mark::TurnBehindLongOne);
            return;
        }
        let mut bytes = 0;
        let work = self.config.limits.turn_work;
        let until = self.machine.store().work().until(work);
        let far_beyond = self.machine.store().work().until(2 * work);
        self.machine.bound_history(self.clients.listeners.reads_history());
        while self.has_unapplied()
            && !self.is_outdated()
            && bytes < limits::APPLY_BYTES
            && self.may_apply()
            && !self.machine.store().work().is_over(until)
        {
            if self.interrupted.is_some() {
                self.go_on_applying(now, until, effects);
                continue;
            }
            let index = self.machine.last_applied().next();
            let entry = self.raft.log().entry(index).expect("a committed entry is in the log");
            let mut entry = entry.clone();
            if is_on(Mutation::ExpiryByOwnClock) {
                entry.time = self.estimate(now);
            }
            bytes += entry.payload.len();
            self.apply_entry(now, entry, until, effects);
        }
        self.has_overrun = self.machine.store().work().is_over(far_beyond);
    }

    fn apply_entry(&mut self, now: Instant, entry: Entry, until: Until, effects: &mut Vec<Effect>) {
        let clock = self.machine.store().clock();
        self.snapshots.note_applied(&entry);
        self.machine.begin(&entry);
        let left = match entry.kind {
            EntryKind::Empty => None,
            EntryKind::CommandSet => {
                self.apply_command_set(&entry);
                None
            }
            EntryKind::Membership => {
                self.apply_membership(&entry, effects);
                None
            }
            EntryKind::Batch => self.apply_batch(now, &entry, until, effects),
        };
        self.end_or_interrupt(now, entry, clock, left, effects);
    }

    /// Carries on with the batch that the last turn has left in its middle.
    fn go_on_applying(&mut self, now: Instant, until: Until, effects: &mut Vec<Effect>) {
        let Some(Interrupted { entry, clock, progress }) = self.interrupted.take() else {
            return;
        };
        let batch = Batch::decode(&entry.payload).expect("it was begun");
        let left = self.carry_out_batch(now, entry.index, batch, progress, until, effects);
        self.end_or_interrupt(now, entry, clock, left, effects);
    }

    fn end_or_interrupt(
        &mut self,
        now: Instant,
        entry: Entry,
        clock: ClusterTime,
        left: Option<Progress>,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(progress) = left {
            reached(Mark::BatchInterrupted);
            self.interrupted = Some(Interrupted { entry, clock, progress });
            return;
        }
        self.note_checkpoint(clock, effects);
        self.feed_listeners_early(now, effects);
    }

    /// Ends what was begun, however long that takes: the state machine is about to be replaced.
    pub(super) fn end_interrupted(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        let until = self.machine.store().work().until(u64::MAX);
        self.go_on_applying(now, until, effects);
    }

    /// `lastApplied` (figure 3.1): entries up to here have taken effect, each as a whole.
    pub fn last_applied(&self) -> LogIndex {
        let last = self.machine.last_applied();
        if self.interrupted.is_some() { last.prev() } else { last }
    }

    /// Whether something committed has not been applied.
    pub(super) fn has_unapplied(&self) -> bool {
        self.last_applied() < self.raft.commit_index()
    }

    fn apply_membership(&mut self, entry: &Entry, effects: &mut Vec<Effect>) {
        let membership = Membership::decode(&entry.payload)
            .expect("consensus adopted it when it entered the log");
        let gateways = gateways(&membership);
        let identity = &self.identity;
        let own = gateways.clone().find(|gateway| {
            (gateway.server, gateway.incarnation) == (identity.server, identity.incarnation)
        });
        self.gateway.rename(own, true, &mut self.clients, effects);
        self.machine.set_members(gateways);
    }

    /// Returns what the turn has left of it.
    fn apply_batch(
        &mut self,
        now: Instant,
        entry: &Entry,
        until: Until,
        effects: &mut Vec<Effect>,
    ) -> Option<Progress> {
        // No leader of this version appends what it can't read; whatever it is, it has no effect on
        // any node.
        let batch = Batch::decode(&entry.payload)?;
        let is_own = self.gateway.is_own(batch.id);
        let mut progress = Progress::default();
        match self.machine.admit(batch.id) {
            Verdict::Apply if is_own => {
                let pending = self.gateway.applied(now, batch.id.seq);
                self.begin_own(batch, &pending, effects);
                progress.own = Some(pending);
            }
            Verdict::Apply if is_on(Mutation::LosesForeignWrite) && self.identity.server.0 == 1 => {
                return None;
            }
            Verdict::Apply => {}
            Verdict::Gap if is_own => {
                self.gateway.note_gap(now);
                return None;
            }
            Verdict::Gap | Verdict::Duplicate | Verdict::Stranger => return None,
        }
        self.carry_out_batch(now, entry.index, batch, progress, until, effects)
    }

    /// Carries out a batch from where it stands, as far as this turn goes. Returns how far that was,
    /// if something is left.
    fn carry_out_batch(
        &mut self,
        now: Instant,
        index: LogIndex,
        batch: Batch<'_>,
        mut progress: Progress,
        until: Until,
        effects: &mut Vec<Effect>,
    ) -> Option<Progress> {
        let took = progress.own.as_ref().map_or(Duration::ZERO, |own| now.since(own.since));
        let took = Took::of(took);
        let mut rest = batch.commands().skip(progress.position);
        let mut near = Vec::with_capacity(batch.len().min(limits::WARMED_KEYS));
        while self.bring_near(&mut rest, &mut near) {
            for command in near.iter().copied() {
                if self.machine.store().work().is_over(until) {
                    return Some(progress);
                }
                if !self.release_beside(now, &mut progress, until, effects) {
                    return Some(progress);
                }
                match &progress.own {
                    None => {
                        self.machine.execute(command);
                    }
                    Some(own) => {
                        let origin = own.origins.get(progress.position).copied();
                        self.carry_out_own(command, origin, took, effects);
                    }
                }
                progress.position += 1;
            }
        }
        progress.position = usize::MAX;
        if !self.release_beside(now, &mut progress, until, effects) {
            return Some(progress);
        }
        if let Some(own) = progress.own {
            self.end_own(now, index, batch, own);
        }
        None
    }

    /// Takes the next commands of a batch, and brings near what they will look up. Whether there
    /// are any.
    fn bring_near<'a>(
        &self,
        rest: &mut impl Iterator<Item = BatchCommand<'a>>,
        near: &mut Vec<BatchCommand<'a>>,
    ) -> bool {
        near.clear();
        near.extend(rest.take(limits::WARMED_KEYS));
        self.machine.warm(near);
        !near.is_empty()
    }

    /// A batch of this node's own clients takes effect: each command, and each read in its place
    /// between them, is answered; at once, where the leader has emptied it.
    fn begin_own(&mut self, batch: Batch<'_>, pending: &Pending, effects: &mut Vec<Effect>) {
        if pending.is_given_up {
            let is_whole = batch.standing == Standing::Whole;
            reached(if is_whole { Mark::GivenUpTookEffect } else { Mark::EmptiedTookEffect });
        }
        let refused = match batch.standing {
            Standing::Whole | Standing::GivenUp => None,
            Standing::RefusedDisk => Some(GrowthRefusal::Disk),
            Standing::RefusedMemory => Some(GrowthRefusal::Memory),
        };
        if let Some(refused) = refused {
            for origin in &pending.origins {
                self.clients.answer(*origin, refusal(refused), effects);
            }
        }
    }

    /// Answers the reads that come before the batch's next command. Whether the turn had time for all.
    fn release_beside(
        &mut self,
        now: Instant,
        progress: &mut Progress,
        until: Until,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(Pending { reads, .. }) = &progress.own else { return true };
        if !reads.is_due(progress.next_read, progress.position) {
            return true;
        }
        let (store, estimate) = (self.machine.store(), self.estimate(now));
        let context = ReadContext { store, now: estimate, luck: &self.luck, is_logged: false };
        let (next, position) = (progress.next_read, progress.position);
        progress.next_read =
            reads.release(next, position, until, &context, &mut self.clients, None, effects);
        !reads.is_due(progress.next_read, position)
    }

    /// Carries out a command, and answers it. One of a batch that was given up has no origin left: its
    /// client was told INDOUBT.
    fn carry_out_own(
        &mut self,
        command: BatchCommand<'_>,
        origin: Option<Origin>,
        took: Took,
        effects: &mut Vec<Effect>,
    ) {
        let before = self.machine.store().revision();
        let sent = session::sent(command);
        let reply = self.execute_own(command, sent);
        if let Some(origin) = origin {
            self.note_tracked(origin, sent, before);
            self.operations.slowlog.latencies.count(sent.code, took);
            self.clients.answer(origin, reply, effects);
        }
    }

    /// All of it is answered.
    fn end_own(&mut self, now: Instant, index: LogIndex, batch: Batch<'_>, own: Pending) {
        let Pending { origins, reads, since, .. } = own;
        let (took, estimate) = (now.since(since), self.estimate(now));
        self.note_slow_batch(took, estimate, &batch, &origins);
        let slowlog = &mut self.operations.slowlog;
        reads.note_time(took, estimate, &mut self.clients, slowlog);
        for origin in origins.iter().copied().chain(reads.origins()) {
            self.clients.write_applied(origin.client, index);
        }
    }

    /// Carries out a command of this node's own clients, who have sent it as `sent`.
    fn execute_own(&mut self, command: BatchCommand<'_>, sent: BatchCommand<'_>) -> Reply {
        let mut reply = self.machine.execute(command);
        let subscribers = &self.clients.listeners.subscribers;
        if !subscribers.is_empty() {
            let steps = Cell::new(0);
            let receivers = |channel: &[u8]| {
                let mut taken = steps.get();
                let count = subscribers.receivers(channel, &mut taken);
                steps.set(taken);
                count
            };
            pubsub::count_receivers(sent.code, sent.args, &mut reply, &receivers);
            self.machine.store().work().add(steps.get());
        }
        reply
    }

    /// Notes a batch's commands in the slow log, if it took so long until they were answered.
    fn note_slow_batch(
        &mut self,
        took: Duration,
        at: ClusterTime,
        batch: &Batch<'_>,
        origins: &[Origin],
    ) {
        let slowlog = &mut self.operations.slowlog;
        if !slowlog.is_slow(took) {
            return;
        }
        let passed = slowlog.note_all(at, took, origins.len());
        for (command, origin) in batch.commands().zip(origins).skip(passed) {
            let sent = session::sent(command);
            let Some(command) = by_code(sent.code) else { continue };
            slowlog.note(at, took, *origin, (command, sent.args), &mut self.clients);
        }
    }

    /// For clients that track what they have read: this one's transaction may have read something,
    /// and what has changed behind `before` is its own doing.
    fn note_tracked(&mut self, origin: Origin, command: BatchCommand<'_>, before: Revision) {
        let trackers = &mut self.clients.listeners.trackers;
        if trackers.is_empty() {
            return;
        }
        trackers.note_author(before, self.machine.store().revision(), origin.client);
        if let Some(row) = by_code(command.code) {
            trackers.note_read(origin, row, command.args);
        }
    }
}

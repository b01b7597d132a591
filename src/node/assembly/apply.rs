//! Passes committed entries and installed snapshots to each component in the required order.
//!
//! The work per turn is bounded, so a node that is catching up still answers its peers.

use raftkv_base::types::{Instant, ServerId};
use raftkv_etcd::messages::ResponseHeader;
use raftkv_kv::dispatch::during;
use raftkv_kv::engine::work::Until;
use raftkv_proto::batch::Batch;
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::snapshot::SnapshotHeader;
use raftkv_raft::membership::Membership;
use raftkv_replica::{Applying, gateways};

use super::backend::Backend;
use crate::Node;
use crate::effect::Effect;
use crate::snapshots::snapshot_of;
use crate::subscriptions::Delivery;

impl Node {
    /// Applies committed entries within this turn's budget.
    pub(crate) fn apply_committed(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        let Some(mut budget) =
            self.backend.replica.open_budget(self.backend.config.limits.turn_work)
        else {
            return;
        };
        let is_followed = self.backend.subscriptions.needs_history()
            || self.backend.subscriptions.reads.need_history()
            || self.backend.clients.watches_absent_keys();
        let has_many_waiters = self.frontend.waits.blocking.is_large();
        self.backend.replica.machine_mut().bound_history(is_followed || has_many_waiters);
        let history = self.backend.replica.machine_mut().history_mut();
        history.expire_large(now);
        self.backend.subscriptions.prepare_history(&self.backend.config, history);
        while self.backend.replica.can_apply(&budget)
            && !self.frontend.data.has_long_read()
            && self.backend.snapshots.may_apply(&self.backend.replica)
        {
            match self.backend.replica.take_interrupted() {
                Some(applying) => during(applying.task, || {
                    self.resume_entry(now, applying, budget.until, effects)
                }),
                None => {
                    if !self.frontend.waits.barriers.is_empty() {
                        self.backend.subscriptions.note_next_entry(&self.backend.replica);
                    }
                    let applying = self.backend.replica.begin_entry(now, &mut budget);
                    during(applying.task, || {
                        self.apply_entry(now, applying, budget.until, effects)
                    });
                }
            }
            // A read in the batch may wait for memory, which the driver prepares between turns.
            let replica = &self.backend.replica;
            if replica.is_mid_entry() && replica.outline().work().copy_memory.is_missing() {
                break;
            }
        }
        self.backend.replica.close_budget(&budget);
    }

    /// Keeps an unfinished entry for the next turn. A command that changes much must not wait with
    /// its messages until the history has dropped them.
    fn interrupt_entry(&mut self, applying: Applying, effects: &mut Vec<Effect>) {
        self.backend.replica.interrupt(applying);
        self.evict_excess_history();
        let Backend { config, replica, subscriptions, clients, .. } = &mut self.backend;
        if replica.machine().is_mid_command()
            && subscriptions.is_falling_behind(replica.outline().history())
        {
            subscriptions.deliver_early(config, replica, clients, effects);
        }
    }

    #[inline]
    fn evict_excess_history(&mut self) {
        let history = self.backend.replica.machine_mut().history_mut();
        if history.has_excess() {
            self.backend.subscriptions.evict_excess(history);
        }
    }

    fn apply_entry(
        &mut self,
        now: Instant,
        mut applying: Applying,
        until: Until,
        effects: &mut Vec<Effect>,
    ) {
        let entry = &applying.entry;
        self.backend.snapshots.note_applied(entry);
        self.backend.subscriptions.note_applied(entry);
        self.backend.replica.note_offset(entry.index);
        match entry.kind {
            EntryKind::Empty => {
                self.backend.review_limit();
                self.backend.report_cache_keys(entry);
            }
            EntryKind::CommandSet => {
                self.backend.replica.apply_command_set(&mut self.backend.notices, entry);
                self.backend.review_limit();
            }
            EntryKind::Membership => self.apply_membership(entry, effects),
            EntryKind::Batch => {
                // A batch that cannot be decoded has no effect on any node.
                if let Some(batch) = Batch::decode(&entry.payload)
                    && self.frontend.data.admit_batch(&mut self.backend, now, batch, effects)
                    && !self.frontend.data.apply_batch(
                        &mut self.backend,
                        now,
                        batch,
                        &mut applying.position,
                        until,
                        effects,
                    )
                {
                    return self.interrupt_entry(applying, effects);
                }
            }
        }
        self.finish_entry(now, &applying, effects);
    }

    fn apply_membership(&mut self, entry: &Entry, effects: &mut Vec<Effect>) {
        let membership = Membership::decode(&entry.payload)
            .expect("consensus adopted it when it entered the log");
        self.frontend.data.rename_gateway(&mut self.backend, gateways(&membership), true, effects);
        self.backend.replica.machine_mut().set_members(gateways(&membership));
    }

    /// Replaces the log and the state with a received snapshot that is verified and durable.
    pub(crate) fn install(
        &mut self,
        now: Instant,
        header: &SnapshotHeader,
        total: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Backend { replica, snapshots, .. } = &mut self.backend;
        replica.abort_trial();
        let has_replaced_log = replica.raft_mut().install(now, &snapshot_of(header, total));
        // A new snapshot lets storage remove the files that the state is still being built from.
        let is_newer = snapshots.loading_index().is_some_and(|index| header.id.index > index);
        // Evicted entries that the snapshot covers are about to be removed from disk.
        let is_replaying = snapshots.consumed_index(replica)
            < header.id.index.min(replica.raft().log().memory_base().last.index);
        if !has_replaced_log && !is_newer && !is_replaying {
            return;
        }
        replica.adopt_snapshot(header);
        replica.expect_command_set((header.id, header.command_set));
        self.backend.auth.await_snapshot(header);
        self.frontend.data.abort_long_read(&mut self.backend.clients, effects);
        if let Some(applying) = self.backend.replica.take_interrupted() {
            during(applying.task, || self.resume_entry(now, applying, Until::UNLIMITED, effects));
        }
        self.backend.snapshots.begin_loading(&mut self.backend.replica, header, total, effects);
        self.backend.replay.fall_behind();
        self.frontend.data.overtaken_by(&mut self.backend.clients, header, effects);
    }

    /// Invalidates the watches on missing keys that have been created. It also runs before a parked
    /// WATCH or EXEC: the changes applied so far precede that WATCH, and may have been read before
    /// that EXEC.
    pub(crate) fn check_absent_watches(&mut self) {
        let backend = &mut self.backend;
        if !backend.snapshots.is_loading() {
            backend.clients.check_absent_keys(backend.replica.outline().history());
        }
    }

    fn resume_entry(
        &mut self,
        now: Instant,
        mut applying: Applying,
        until: Until,
        effects: &mut Vec<Effect>,
    ) {
        let batch =
            Batch::decode_again(&applying.entry.payload).expect("it decoded when it was started");
        match self.frontend.data.apply_batch(
            &mut self.backend,
            now,
            batch,
            &mut applying.position,
            until,
            effects,
        ) {
            true => self.finish_entry(now, &applying, effects),
            false => self.interrupt_entry(applying, effects),
        }
    }

    fn finish_entry(&mut self, now: Instant, applying: &Applying, effects: &mut Vec<Effect>) {
        self.frontend.follow_users(&mut self.backend, now, effects);
        let Backend { comparison, config, replica, .. } = &mut self.backend;
        comparison.note_applied(config, replica, &applying.entry, applying.clock);
        if self.backend.replica.note_checkpoint(applying.clock) {
            for member in self.backend.replica.raft().membership().members() {
                if member.id != self.backend.replica.id()
                    && self.backend.replica.raft().has_link(member.id)
                {
                    self.send_checkpoint(member.id, effects);
                }
            }
            effects.extend(
                self.backend
                    .replica
                    .compare_checkpoint(&mut self.backend.notices, applying.entry.index)
                    .map(Effect::Diverged),
            );
        }
        self.evict_excess_history();
        let Backend { replica, subscriptions, .. } = &self.backend;
        if subscriptions.events.is_outdated(replica.outline()) {
            // Earlier changes are delivered under the setting that was in force for them.
            self.publish_changes(now, effects);
            let Backend { config, replica, subscriptions, .. } = &mut self.backend;
            subscriptions.events.follow(replica);
            subscriptions.prepare_history(config, replica.machine_mut().history_mut());
        } else if subscriptions.is_falling_behind(replica.outline().history())
            || !subscriptions.etcd.is_empty()
                && replica.store().is_some_and(|it| subscriptions.etcd.is_overtaken(it))
        {
            self.publish_changes(now, effects);
        }
    }

    pub(crate) fn send_checkpoint(&self, peer: ServerId, effects: &mut Vec<Effect>) {
        let backend = &self.backend;
        if let Some(message) = backend.replica.checkpoint_for(peer) {
            backend.members.send(&backend.replica, peer, message, effects);
        }
    }

    /// Notifies subscribers of everything applied since the last call.
    pub(crate) fn publish_changes(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        if self.backend.has_visible_state() {
            self.frontend.follow_users(&mut self.backend, now, effects);
            self.check_absent_watches();
            self.backend.subscriptions.deliver(
                &self.backend.config,
                &self.backend.replica,
                &mut self.backend.clients,
                now,
                effects,
            );
            if !self.backend.subscriptions.etcd.is_empty() {
                self.deliver_etcd_events(now, effects);
            }
        }
    }

    fn deliver_etcd_events(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        let Backend { config, replica, members, subscriptions, clients, .. } = &mut self.backend;
        let Some(store) = replica.store() else { return };
        let identity = ResponseHeader {
            cluster_id: members.lineage().0,
            member_id: replica.id().0,
            revision: 0,
            raft_term: replica.raft().current_term().0,
        };
        subscriptions.etcd.deliver(
            Delivery { store, identity, clients, effects },
            now,
            config.limits.turn_work,
        );
    }

    /// Resumes service after the state machine was rebuilt from a snapshot.
    pub(crate) fn snapshot_loaded(
        &mut self,
        now: Instant,
        header: &SnapshotHeader,
        effects: &mut Vec<Effect>,
    ) {
        let backend = &mut self.backend;
        self.frontend.follow_users(backend, now, effects);
        self.frontend.waits.blocking.mark_all(backend.replica.outline().history());
        backend.subscriptions.reset(&backend.replica, &mut backend.clients, effects);
        backend.clients.reset_absent_keys(backend.replica.outline().history());
        self.frontend.data.rename_gateway(
            backend,
            header.member_gateways().iter().map(|(gateway, ..)| *gateway),
            false,
            effects,
        );
    }
}

//! The order of work at the end of a turn.

use raftkv_base::types::{DiskSpace, Instant, SnapshotReader};
use raftkv_kv::panic_site::Maintenance;
use raftkv_proto::peer_note::PeerNote;
use raftkv_raft::Action;

use super::backend::{Backend, notes};
use crate::Node;
use crate::effect::Effect;
use crate::frontend::report_scripts;
use crate::subscriptions::Reachable;

impl Node {
    /// Does the work that this turn's inputs have made possible. Each phase states why it has its
    /// place in the order.
    pub(crate) fn end_turn(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        self.update_store(now, effects);
        self.resume_clients(now, effects);
        self.submit_requests(now, effects);
        self.maintain_store(now, effects);
        self.run_trial(now, effects);
        self.flush_raft(now, effects);
        self.finish_replies(now, effects);
    }

    /// Applies committed entries. This comes first so that every later phase sees the newest state.
    /// A trial that can no longer be appended and a long read both keep entries from being applied,
    /// so they get their chance to end beforehand.
    fn update_store(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        self.note_leadership(now, effects);
        self.backend.replica.check_held();
        self.backend.snapshots.compact_log(&mut self.backend.replica, now);
        self.frontend.answer_script(&mut self.backend, now, effects);
        self.frontend.data.advance_long_read(&mut self.backend, now, effects);
        self.apply_committed(now, effects);
        self.backend.advance_eviction(now);
        self.backend.replica.review_panics(now);
        if self.backend.replay.is_behind() {
            self.backend.track_replay(now);
            self.frontend.data.refuse_while_replaying(&mut self.backend, now, effects);
        }
        self.backend.replica.raft_mut().hand_over_contradicted(now);
        self.backend.members.adopt_ancestry(self.backend.replica.machine().ancestry());
        self.backend.replica.lineage = self.backend.members.lineage();
        if let Some(in_force) = self.backend.replica.unsupported_command_set() {
            let known = self.backend.replica.known_command_set();
            effects.push(Effect::Outdated { in_force, known });
        }
    }

    /// Continues the commands that waited for the new state, and then those parked after them. A
    /// parked `EXEC` must see its watches invalidated first. All of these may add writes and reads,
    /// so this precedes [`Self::submit_requests`].
    fn resume_clients(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        self.frontend.follow_pause(&mut self.backend, now);
        self.frontend.release_reads(&mut self.backend, now, effects);
        self.check_absent_watches();
        let is_stopping = self.stopping.has_begun();
        if self.backend.health.is_due(now) && self.backend.check_health(now, is_stopping, effects) {
            self.frontend.disconnect_listeners(&mut self.backend, effects);
        }
        self.frontend.waits.advance(
            &mut self.frontend.data,
            &mut self.backend,
            now,
            is_stopping,
            effects,
        );
        self.frontend.run_scheduled(&mut self.backend, now, effects);
        self.frontend.data.advance_listings(&mut self.backend, now, effects);
        let Backend { subscriptions, config, clients, .. } = &mut self.backend;
        subscriptions.advance_changes(config, clients, effects);
    }

    /// Passes this turn's writes, reads and admin requests to the leader. Raft must first know
    /// whether disk or memory is full, and whether to hand over, because both decide which writes
    /// the leader appends.
    fn submit_requests(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        self.backend.replica.measure_outcomes(now, self.backend.config.client.request_timeout);
        self.frontend.data.observe_work(&mut self.backend, now, effects);
        let is_paused = self.frontend.waits.pause.holds(now, true);
        self.frontend.data.advance_uploads(&mut self.backend, now, is_paused, effects);
        self.frontend.seal_turn(&mut self.backend, now);
        let log_space = if self.backend.snapshots.is_loading_full(&self.backend.replica) {
            DiskSpace::Exhausted.into()
        } else {
            self.backend.replica.log_space()
        };
        let is_over_quota = self.backend.enforce_memory_limit(now);
        self.backend.replica.raft_mut().set_disk_space(now, log_space, is_over_quota);
        // Before a handover, which refuses proposals.
        self.backend.members.raise_command_set(
            &self.backend.config,
            &mut self.backend.replica,
            now,
        );
        self.backend.replica.log_lineage(now);
        self.backend.record_required_password(now);
        self.backend.record_fence(now);
        if self.stopping.has_begun()
            || self.backend.snapshots.is_loading_full(&self.backend.replica)
        {
            self.backend.replica.raft_mut().hand_over(now);
            let why = if self.stopping.has_begun() {
                "it is stopping"
            } else {
                "it is loading a snapshot"
            };
            self.backend.replica.raft_mut().explain_transfer(why);
        }
        self.frontend.data.send_batches(&mut self.backend, now, effects);
        self.frontend.data.ask_for_reads(&mut self.backend, now, effects);
        self.backend.members.progress_admin(
            &self.backend.config,
            &mut self.backend.replica,
            &mut self.backend.clients,
            now,
            effects,
        );
        self.backend.announce_choice(now, effects);
    }

    /// Runs a slice of each background task. Expiry follows the writes, because any new entry also
    /// expires keys. These tasks use the store, so they run before a new trial hides it.
    fn maintain_store(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        self.backend.replica.expire_keys(now);
        self.backend.snapshots.advance(
            &self.backend.config,
            &mut self.backend.replica,
            &self.backend.members,
            now,
            effects,
        );
        let turn_work = self.backend.config.limits.turn_work;
        if !self.backend.replica.panics().postpones(Maintenance::Compaction) {
            self.compactor.advance(self.backend.replica.machine_mut(), now, turn_work);
        }
        self.backend.advance_comparison(now, effects);
    }

    /// Runs a slice of the leader's script. A trial ends if any other entry is appended, so it
    /// starts after this turn's writes and background entries.
    fn run_trial(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        let is_store_free = self.is_store_free();
        if self.backend.replica.can_advance_scripts(is_store_free)
            && !self.backend.large_data.take_has_risen()
        {
            // A trial run can hide the store for several turns.
            self.publish_changes(now, effects);
            let Backend { config, replica, subscriptions, contacts, .. } = &mut self.backend;
            let audience = Reachable { subscriptions, contacts };
            let turn_work = config.limits.turn_work;
            replica.advance_scripts(now, turn_work, is_store_free, &audience);
            while let Some((batch, time)) = self.backend.replica.take_costly_script() {
                if self.frontend.data.gateway.is_own(batch) {
                    self.frontend.data.gateway.set_script_time(batch.seq, time);
                } else if self.backend.telemetry.slowlog().reaches_threshold(time) {
                    notes::send(
                        &self.backend,
                        batch.gateway.server,
                        &PeerNote::ScriptTime(batch.seq, time),
                        effects,
                    );
                }
            }
        }
    }

    /// Emits Raft's log writes and messages. Doing so once, after every phase that appends, gives
    /// all entries of the turn one sync. The log on disk is compacted only after those writes.
    fn flush_raft(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        let backend = &mut self.backend;
        let mut actions = std::mem::take(&mut self.actions);
        backend.replica.raft_mut().flush(now, &mut actions);
        for action in actions.drain(..) {
            match action {
                Action::Persist { seq, write } => effects.push(Effect::Persist { seq, write }),
                Action::Send { to, message } => {
                    backend.members.send(&backend.replica, to, message, effects)
                }
                Action::ReadSnapshot { to, snapshot: id, offset, length } => {
                    let reader = SnapshotReader::Peer(to);
                    effects.push(Effect::ReadSnapshot { id, offset, length, reader });
                }
                Action::WriteSnapshot(chunk) => backend.receive_snapshot_chunk(chunk, effects),
                Action::AbandonSnapshot => backend.snapshots.abandon_received(effects),
            }
        }
        self.actions = actions;
        notes::announce_synced(backend, now, effects);
        backend.snapshots.compact_covered(effects);
    }

    /// Adds the last replies and notifications. `prevent_resends` and the telemetry examine all
    /// effects of the turn, so no reply may follow them.
    fn finish_replies(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        // If this node is a majority by itself, the read round that just started is already
        // confirmed.
        self.frontend.release_reads(&mut self.backend, now, effects);
        self.stopping.advance(now);
        if self.stopping.is_refusing() {
            self.frontend.data.refuse_long_reads(&mut self.backend.clients, effects);
        }
        self.publish_changes(now, effects);
        report_scripts(&mut self.backend, now, effects);
        notes::announce_audience(&mut self.backend, effects);
        self.backend.clients.prevent_resends(effects);
        self.backend.notices.append(&mut self.backend.clients.notices);
        self.review_shortages(now);
        self.backend.clients.end_turn();
        self.backend.observe_turn(now, effects);
    }

    /// Resends all pending requests when the leader or the term has changed.
    fn note_leadership(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        let backend = &mut self.backend;
        let follows = (backend.replica.raft().current_term(), backend.replica.raft().leader());
        if follows == self.followed {
            return;
        }
        self.followed = follows;
        if backend.replica.raft().is_leader() {
            backend.priorities.note_election(now, follows.0);
        }
        self.frontend.leader_changed(&backend.replica);
        backend.subscriptions.announce_leader(
            &backend.config,
            &backend.replica,
            &mut backend.clients,
            effects,
        );
    }
}

//! Passes each input to the component that handles it.

use bytes::Bytes;
use raftkv_base::types::{
    Incarnation, Instant, LogIndex, ServerId, SnapshotId, SnapshotReader, Term,
};
use raftkv_kv::commands::server::connection::default_read_mode;
use raftkv_proto::message::{Message, Packet};
use raftkv_proto::peer_note::PeerNote;

use super::backend::{Backend, notes};
use super::input::Input;
use super::lost_files;
use crate::effect::Effect;
use crate::facts::ClientInfo;
use crate::frontend::{Frontend, access};
use crate::{Node, clients};

impl Node {
    /// Passes a snapshot chunk to its reader. `bytes` is `None` if the file no longer exists.
    fn snapshot_read(
        &mut self,
        now: Instant,
        id: SnapshotId,
        offset: u64,
        bytes: Option<Bytes>,
        reader: SnapshotReader,
        effects: &mut Vec<Effect>,
    ) {
        match reader {
            SnapshotReader::Peer(to) => {
                self.backend.replica.raft_mut().snapshot_read(now, to, id, offset, bytes)
            }
            SnapshotReader::Client => self.backend.snapshots.export_read(
                &mut self.backend.clients,
                id,
                offset,
                bytes,
                effects,
            ),
            SnapshotReader::Load => {
                if let Some(header) =
                    self.backend.snapshots.load_chunk(&mut self.backend.replica, id, offset, bytes)
                {
                    self.snapshot_loaded(now, &header, effects);
                }
            }
        }
    }

    /// Handles one input and appends the resulting effects, most of them at [`Input::EndOfTurn`].
    /// It cannot fail: decoders reject malformed input earlier, and a disk error ends the process.
    pub fn handle(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        if self.has_lost_files() && lost_files::ignores(&input) {
            return;
        }
        let before = std::mem::replace(&mut self.backend.clients.now, now);
        if raftkv_commands::abandoned::Abandoned::may_have_stalled(before, now) {
            let due = self.deadline(before);
            self.backend.clients.abandoned.note_pause(before, due, now);
        }
        match input {
            Input::Tick { wall } => {
                self.backend.replica.raft_mut().tick(now, wall);
                self.time_out(now, effects);
                if self.size_keys_at <= now {
                    self.size_keys_at = self.backend.search_largest_keys(now);
                }
            }
            Input::WallClock { wall } => {
                let Backend { replica, members, notices, .. } = &mut self.backend;
                if let Some((leader, report)) = replica.observe_wall(notices, now, wall) {
                    members.send(replica, leader, report, effects);
                }
            }
            Input::HelloRefused { peer, refused } => {
                let Backend { members, replica, notices, health, .. } = &mut self.backend;
                members.hello_refused(replica, notices, now, peer, &refused);
                health.check_soon();
            }
            Input::HelloUnrecorded { verdict } => self.backend.members.take_back(&verdict),
            Input::PeerUp { peer, incarnation } => {
                self.peer_up(now, peer, incarnation);
                self.backend.contacts.peer_up(now, peer);
                self.backend.replica.set_cache_keys_of(peer, None);
                // The peer must know that this node is a copy before it counts the checkpoint.
                if self.backend.copied_at().0 > 0 || !self.backend.replica.raft().can_serve(peer) {
                    self.backend.share_hashes(effects);
                }
                self.send_checkpoint(peer, effects);
                self.frontend.waits.blocking.peer_up(&self.backend, peer, effects);
                notes::restart_audience(&mut self.backend, peer, effects);
                self.backend.replica.raft_mut().set_respects_lease(peer, false);
                notes::promise_lease(&self.backend, peer, effects);
            }
            Input::PeerDown { peer } => {
                self.backend.replica.raft_mut().peer_down(now, peer);
                self.frontend.waits.blocking.peer_down(&mut self.frontend.waits.timers, peer);
                self.backend.subscriptions.peers.forget(peer);
                self.backend.contacts.peer_down(peer);
                self.backend.priorities.peer_down(peer);
                self.frontend.waits.census.peer_down(peer);
                self.backend.replica.set_cache_keys_of(peer, None);
                self.backend.health.check_soon();
            }
            Input::Receive { packet } => self.receive(now, packet, effects),
            Input::ReceivePart { peer } => {
                self.backend.heard_from(now, peer);
                self.backend.replica.raft_mut().receive_part(now, peer);
            }
            Input::ClientArrived { client, info } => {
                let raft = self.backend.replica.raft();
                let members = raft.membership().members().iter().map(|member| member.id);
                let id = clients::numbers::client_id(raft.id(), members, info.id);
                self.backend.clients.arrive(now, client, ClientInfo { id, ..info });
                if let Some(client) = self.backend.clients.find(client) {
                    client.settings.read_mode = default_read_mode(&self.backend.config);
                }
            }
            Input::Certified { client, name } => access::certify(&mut self.backend, client, name),
            Input::Requests { mut batch } => {
                if self.stopping.is_refusing() {
                    batch = self.stopping.refuse(&batch);
                }
                self.frontend.handle_requests(&mut self.backend, now, &batch, effects)
            }
            Input::Drained { client, bytes } => {
                self.backend.clients.drained(client, bytes);
                self.backend.subscriptions.drained(client);
            }
            Input::Behind { client, is_behind } => {
                self.frontend.client_behind(&mut self.backend.clients, now, client, is_behind);
            }
            Input::Throttled { client } => {
                if !self.stopping.has_begun() || self.stopping.finishes_pipeline(client) {
                    self.backend.clients.note_throttled(now, client);
                }
            }
            Input::Shortage { client, limit } => {
                self.backend.clients.note_shortage(limit, client);
                self.review_shortages(now);
            }
            Input::Traffic { client, traffic } => {
                if let Some(client) = self.backend.clients.find(client) {
                    client.profile.traffic = traffic;
                }
            }
            Input::LargeCommand { bytes } => self.backend.expect_copy(bytes),
            Input::CopyMemory { is_ready } => {
                self.backend.replica.outline().work().copy_memory.begin_turn(is_ready)
            }
            Input::PipelineEnded { client } => self.stopping.end_pipeline(client),
            Input::HalfClosed { client } => {
                self.frontend.client_half_closed(&mut self.backend, now, client, effects)
            }
            Input::ClientGone { client } => {
                self.frontend.client_gone(&mut self.backend, now, client, effects)
            }
            Input::Persisted { through } => {
                self.backend.replica.raft_mut().persisted(now, through);
                self.backend
                    .telemetry
                    .timings
                    .fsync
                    .record(self.backend.replica.raft().last_sync_time());
            }
            Input::SnapshotWritten { kind, id, through } => {
                self.backend.snapshots.snapshot_written(
                    &mut self.backend.replica,
                    kind,
                    id,
                    through,
                );
            }
            Input::SnapshotDurable { kind, id } => {
                if let Some((header, total)) = self.backend.snapshots.snapshot_durable(
                    &mut self.backend.replica,
                    now,
                    kind,
                    id,
                ) {
                    self.install(now, &header, total, effects);
                    self.backend.mark_copied(id.index);
                    // The members in the snapshot must learn that this node is a copy.
                    self.backend.share_hashes(effects);
                }
            }
            Input::SnapshotFull { kind, id } => self.backend.snapshots.snapshot_full(
                &self.backend.config,
                &mut self.backend.replica,
                now,
                kind,
                id,
            ),
            Input::SnapshotRead { id, offset, bytes, reader } => {
                self.snapshot_read(now, id, offset, bytes, reader, effects);
            }
            Input::LogSpace { space } => self.backend.replica.set_disk_space(space),
            Input::SpareDisk { bytes } => {
                let Backend { snapshots, scrubber, config, .. } = &mut self.backend;
                snapshots.set_spare_disk(bytes);
                if let Some(log) = snapshots.take_dispensable_log() {
                    effects.push(Effect::RemoveLog { log });
                }
                if let Some(order) = scrubber.next_order(now, config.scrub_interval) {
                    effects.push(Effect::Scrub { order });
                }
            }
            Input::LogRead { entries } => {
                let consumed = self.backend.snapshots.consumed_index(&self.backend.replica);
                let raft = self.backend.replica.raft_mut();
                if let Some(entries) = entries {
                    raft.fetched(consumed, entries);
                }
                if let Some(from) = raft.next_fetch(consumed) {
                    effects.push(Effect::ReadLog { from });
                }
            }
            Input::LogRemoved => self.backend.snapshots.log_removed(now),
            Input::Scrubbed { status } => self.backend.observe_scrub(now, *status),
            Input::FilesLost => self.lose_files(now, effects),
            Input::Reloaded { settings } => self.reload(settings.map(|it| *it), effects),
            Input::Trusted { trust } => self.backend.telemetry.trust = trust.map(|it| *it),
            Input::Measured { host } => self.measure(now, *host, effects),
            Input::TurnBegan => self.backend.telemetry.tracer.turn_start = now,
            Input::TurnTook { time } => self.backend.telemetry.timings.turn.record(time),
            Input::Paused { pause, wall } => {
                self.backend.telemetry.events.observe_pause(wall.0, pause)
            }
            Input::Observed { facts } => self.observe(now, facts, effects),
            Input::EndOfTurn => {
                self.end_turn(now, effects);
                self.save_for_restart(effects);
                self.emit_records(effects);
                if self.has_lost_files() {
                    lost_files::withhold(effects);
                }
                if self.recounts.is_due() {
                    self.recount();
                }
            }
            Input::Drain => self.backend.health.is_draining = true,
            Input::Stop => {
                let is_held = |id| self.read_allowance(id, 0, 0) == 0;
                let pipelines = self.backend.clients.interrupted_pipelines(now, is_held).collect();
                self.stopping.begin(now, pipelines);
                self.frontend.stop(now);
                self.backend.clients.audit.end_period();
                // The successor must know of the stop before it leads, or it might hand back.
                self.backend.contacts.notify_soon();
                self.backend.health.check_soon();
            }
        }
        self.backend.replica.check_monotone();
    }

    fn peer_up(&mut self, now: Instant, peer: ServerId, incarnation: Incarnation) {
        let backend = &mut self.backend;
        backend.replica.raft_mut().peer_up(now, peer, incarnation);
        backend.members.peer_up(peer);
        // A link that is replaced within one turn makes Raft forget its leader only briefly.
        if [backend.replica.raft().leader(), self.followed.1].contains(&Some(peer)) {
            self.frontend.data.resend_all(&backend.replica);
        }
    }

    fn receive(&mut self, now: Instant, packet: Packet, effects: &mut Vec<Effect>) {
        let backend = &mut self.backend;
        let Packet { envelope, message } = packet;
        if !backend.members.is_for_us(&backend.replica, envelope, &message) {
            backend.telemetry.count_misdirected();
            return;
        }
        let from = envelope.from;
        backend.heard_from(now, from);
        backend.members.note_admission(&mut backend.replica, &mut backend.notices, from, &message);
        match message {
            Message::Forward { batch } => backend.replica.receive_forward(now, from, batch),
            Message::ReadIndex { id } if backend.replica.raft().is_leader() => {
                self.frontend.data.reads.remote_asks(from, id)
            }
            Message::ReadIndex { .. } => {}
            Message::ReadIndexResponse { id, index } => {
                self.frontend.data.reads.answered(id, index)
            }
            Message::Admin { term: Term::ZERO, words, .. } => {
                if let Some(note) = PeerNote::decode(&words) {
                    self.receive_note(now, from, note, effects);
                }
            }
            Message::Admin { id, term, words } => {
                if backend.replica.raft().is_leader()
                    && term == backend.replica.raft().current_term()
                {
                    backend.members.enqueue_admin(
                        &backend.replica,
                        &mut backend.clients,
                        now,
                        (from, id),
                        &words,
                        effects,
                    );
                }
            }
            Message::AdminResponse { id, answer } => {
                backend.members.receive_admin_response(&mut backend.clients, id, &answer, effects);
            }
            Message::Checkpoint { index: LogIndex::ZERO, digest } => {
                backend.replica.skew_reported(now, from, digest.cast_signed());
            }
            Message::Checkpoint { index, digest } => {
                effects.extend(
                    backend
                        .replica
                        .receive_checkpoint(&mut backend.notices, from, index, digest)
                        .map(Effect::Diverged),
                );
            }
            message => backend.replica.raft_mut().receive(now, from, message),
        }
    }

    fn receive_note(
        &mut self,
        now: Instant,
        from: ServerId,
        note: PeerNote<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let backend = &mut self.backend;
        let Frontend { data, waits, .. } = &mut self.frontend;
        match note {
            PeerNote::Alive(alive) => backend.receive_alive(from, alive),
            PeerNote::Synced { term, index } => {
                backend.replica.raft_mut().receive_announcement(from, term, index)
            }
            PeerNote::Lease { wait_ms } => notes::receive_lease_promise(backend, from, wait_ms),
            PeerNote::Lags(lags) => notes::receive_progress(backend, from, lags),
            PeerNote::Report(json) => backend.telemetry.peer_reports.receive(now, from, json),
            PeerNote::Priority(priority) => backend.receive_priority(now, from, priority),
            PeerNote::CacheKeys(keys) => backend.replica.set_cache_keys_of(from, Some(keys)),
            PeerNote::CacheReads(hashes) => backend.replica.note_cache_reads(hashes),
            PeerNote::Ping(time) => notes::send(backend, from, &PeerNote::Pong(time), effects),
            PeerNote::Pong(time) => {
                backend.telemetry.history.record_round_trip(from, Instant::ZERO.after(time), now)
            }
            PeerNote::ScriptTime(seq, time) => data.gateway.set_script_time(seq, time),
            PeerNote::Fit { admitted } => {
                backend.replica.raft_mut().receive_fitness(from, admitted)
            }
            PeerNote::Chosen => backend.receive_choice(now),
            PeerNote::Compare { after } => {
                backend.comparison.serve_request(&mut backend.replica, now, after)
            }
            PeerNote::Extend { through } => backend.extend_log(now, through),
            PeerNote::AskLogEnd { boot } => backend.answer_log_end(from, boot, effects),
            PeerNote::LogEnd { boot, end } => backend.receive_log_end(from, boot, end),
            PeerNote::Contents(hashes) => backend.receive_hashes(from, hashes),
            PeerNote::YourContents(hashes) => backend.receive_hashes(backend.replica.id(), hashes),
            PeerNote::Audience { number, counts } => {
                notes::receive_audience(backend, from, number, counts, effects)
            }
            PeerNote::AudienceLost => notes::restart_audience(backend, from, effects),
            PeerNote::Links(names) => notes::receive_links(backend, names, effects),
            PeerNote::Waiters(waiters) => waits.blocking.receive_announcements(from, &waiters),
            PeerNote::Yield(other) => {
                backend.members.rivals.yield_to(other);
                backend.health.check_soon();
            }
            PeerNote::Busy { holds_writes } => {
                waits.leader_is_busy(data, backend, now, from, holds_writes)
            }
            PeerNote::Kill { number } => {
                waits.kills.requested(data, backend, from, number, effects)
            }
            PeerNote::Killed { number, has_killed } => {
                let (timers, clients) = (&mut waits.timers, &mut backend.clients);
                waits.kills.answer(timers, clients, number, Some(has_killed), effects)
            }
            PeerNote::Census(chunk) => {
                self.frontend.receive_census(backend, now, from, chunk, effects)
            }
        }
    }
}

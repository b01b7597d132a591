//! A node: Raft, the state machine and client handling, without any I/O.
//!
//! A driver passes each [`Input`] to [`Node::handle`] and executes the resulting [`Effect`]s in
//! order. [`Node`] only routes inputs and sequences a turn. The state belongs to components with
//! private fields, which borrow their collaborators as arguments. Each depends only on those before
//! it: `clients`, `telemetry`, `replica`, `membership`, `snapshots`, `integrity`, `subscriptions`,
//! `backend`, `frontend`.

mod api;
mod apply;
mod auth;
mod backend;
mod bulk_limit;
mod clients;
mod compaction;
mod contacts;
mod effect;
mod frontend;
mod input;
mod integrity;
mod lost_files;
mod membership;
mod notices;
mod panics;
mod priority;
mod queues;
mod recount;
mod replica;
mod replies;
mod requests;
mod shutdown;
mod snapshots;
mod status;
mod subscriptions;
mod telemetry;
mod turn;
mod write_window;

use backend::{Backend, notes};
use bytes::Bytes;
use clients::Clients;
pub(crate) use clients::Traffic;
pub use effect::Effect;
use frontend::Frontend;
pub use input::{ClientInfo, Facts, Input};
use membership::Members;
pub use membership::Verdict;
pub(crate) use membership::loopback_warnings;
pub(crate) use notices::CLUSTER_MISMATCH;
use notices::Notices;
#[doc(hidden)]
pub use panics::Panics;
pub use queues::Queue;
pub(crate) use replica::Omitted;
use replica::{Replica, recovered_command_set, recovered_wall_offset};
pub(crate) use requests::HttpContext;
pub use requests::{Request, Requests};
use shutdown::Stopping;
#[doc(hidden)]
pub use snapshots::restore;
#[doc(hidden)]
pub use snapshots::restore as refound;
use snapshots::{Snapshots, log_tail_bytes, snapshot_of};
pub use status::{Peer, PeersStamp, Role, Status};
use subscriptions::Subscriptions;
use telemetry::Telemetry;
pub(crate) use telemetry::events::Pause;
pub(crate) use telemetry::metrics::{HostMetrics, PeerTraffic};
pub(crate) use telemetry::tracer::Trace;

use crate::config::{Config, Settings};
use crate::kv::commands::server::connection::ReadMode;
use crate::proto::entry::Recovered;
use crate::proto::message::{Message, Packet};
use crate::proto::peer_note::PeerNote;
use crate::proto::stored_log::RecoveredPrefix;
use crate::raft::{Action, InitialMember, Raft, Setup};
use crate::testing::recount::Schedule;
pub use crate::types::SnapshotReader;
use crate::types::{Incarnation, Instant, LogIndex, ServerId, SnapshotId, Term};

/// One node of the cluster.
#[derive(Debug)]
pub struct Node {
    frontend: Frontend,
    backend: Backend,
    stopping: Stopping,
    /// The term and leader that pending requests were sent to.
    followed: (Term, Option<ServerId>),
    /// Reused buffer for Raft's output.
    actions: Vec<Action>,
    compactor: compaction::Compactor,
    recounts: Schedule,
}

impl Node {
    /// A node that starts from what its data directory holds.
    pub fn recover(config: &Config, recovered: Recovered, seed: u64, now: Instant) -> Node {
        Node::with_settings(&config.clone().into(), recovered, seed, now)
    }

    /// Like [`recover`](Node::recover), with the settings that [`Config`] does not hold.
    pub fn with_settings(config: &Settings, recovered: Recovered, seed: u64, now: Instant) -> Node {
        Node::with_prefix(config, recovered, None, seed, now)
    }

    /// With a `prefix`, the node keeps only the end of its log in memory, and the driver must call
    /// `driver::align` in every turn.
    pub(crate) fn with_prefix(
        config: &Settings,
        recovered: Recovered,
        prefix: Option<RecoveredPrefix>,
        seed: u64,
        now: Instant,
    ) -> Node {
        let initial_member = |node: &crate::config::NodeConfig| InitialMember {
            id: node.id,
            peer: node.peer.clone(),
            client: node.client.clone(),
            http: node.http.clone().unwrap_or_default(),
        };
        // Don't bootstrap when joining a cluster, awaiting a restore or after losing persistent
        // state. Otherwise a cluster whose disks are all corrupt would bootstrap an empty one.
        let may_bootstrap =
            config.join.is_empty() && !config.awaits_restore && recovered.recovering.is_none();
        let initial_members = config.cluster.nodes.iter().filter(|_| may_bootstrap);
        let identity = recovered.identity;
        let mut snapshots = Snapshots::new(recovered.snapshot.as_ref());
        let markers = prefix.as_ref().map_or(&[][..], |prefix| &prefix.markers);
        let wall_offset = recovered_wall_offset(&recovered, markers);
        let command_set = recovered_command_set(&recovered, markers);
        let auth = auth::Auth::new(&recovered, markers);
        let saved_set = recovered.snapshot.as_ref().map(|(header, _)| header.command_set);
        let snapshot = recovered.snapshot.map(|(header, bytes)| snapshot_of(&header, bytes));
        let setup = Setup {
            id: identity.server,
            incarnation: identity.incarnation,
            config: config.raft.clone(),
            founders: initial_members.map(initial_member).collect(),
            hard_state: recovered.hard_state,
            snapshot,
            log_tail_bytes: log_tail_bytes(config),
            entries: recovered.entries,
            seed,
        };
        let mut replica = Replica::new(Raft::with_prefix(setup, prefix, now));
        replica.raft_mut().clock.recover_offset(wall_offset.0, wall_offset.1);
        replica.expect_command_set(command_set);
        // A snapshot from a newer release may have sections that this one cannot load.
        replica.note_in_force(saved_set.unwrap_or_default());
        snapshots.note_log_bytes(replica.raft().log().total_bytes() as u64);
        let mut members = Members::new(identity, recovered.lineage, recovered.known_peers);
        if let Some(reason) = recovered.recovering {
            members.lost_disk(&mut replica, now, reason);
        }
        replica.configure_scripts(config);
        let backend = Backend {
            config: config.clone(),
            replica,
            members,
            snapshots,
            scrubber: integrity::Scrubber::new(now),
            comparison: Default::default(),
            subscriptions: Subscriptions::default(),
            clients: Clients::new(config),
            telemetry: Telemetry::new(now, config, seed),
            notices: Notices::default(),
            auth,
            contacts: Default::default(),
            priorities: Default::default(),
            health: Default::default(),
            replay: Default::default(),
            memory: Default::default(),
            shortages: Default::default(),
            large_data: Default::default(),
        };
        Node {
            frontend: Frontend::new(config, identity.boot, seed),
            backend,
            stopping: Stopping::default(),
            followed: (Term::ZERO, None),
            actions: Vec::new(),
            compactor: Default::default(),
            recounts: Schedule::default(),
        }
    }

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
        match input {
            Input::Tick { wall } => {
                self.backend.replica.raft_mut().tick(now, wall);
                self.time_out(now, effects);
            }
            Input::PeerUp { peer, incarnation } => {
                self.peer_up(peer, incarnation);
                self.backend.contacts.peer_up(now, peer);
                self.backend.replica.set_cache_keys_of(peer, None);
                // The peer must know that this node is a copy before it counts the checkpoint.
                if self.copied_at().0 > 0 || !self.backend.replica.raft().can_serve(peer) {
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
                    client.settings.read_mode = ReadMode::of_node(&self.backend.config);
                }
            }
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
            Input::ClientGone { client } => {
                self.frontend.client_gone(&mut self.backend, client, effects)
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
            Input::LogRoom { room: space } => self.backend.replica.set_disk_space(space),
            Input::Observed { facts } => {
                self.backend.telemetry.observe(now, facts);
                notes::confirm_audience(&mut self.backend, effects);
                notes::repeat_lease_promises(&self.backend, effects);
                self.backend.maintain_checks(now, effects);
                self.backend.announce_priority(now, self.stopping.has_begun(), effects);
                if !self.stopping.has_begun() {
                    self.backend.regain_lease(now);
                }
                let Backend { members, config, replica, notices, .. } = &mut self.backend;
                members.check_own_addresses(config, replica, notices, now);
                members.log_missing_join(config, replica, notices);
            }
            Input::EndOfTurn => {
                self.end_turn(now, effects);
                if self.has_lost_files() {
                    lost_files::withhold(effects);
                }
                if self.recounts.is_due() {
                    self.recount();
                }
            }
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

    fn peer_up(&mut self, peer: ServerId, incarnation: Incarnation) {
        let backend = &mut self.backend;
        backend.replica.raft_mut().peer_up(peer, incarnation);
        backend.members.peer_up(peer);
        if backend.replica.raft().leader() == Some(peer) {
            self.frontend.data.resend_all(backend);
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
                backend.replica.receive_checkpoint(
                    &mut backend.notices,
                    from,
                    index,
                    digest,
                    effects,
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
            PeerNote::Chosen => backend.receive_choice(now),
            PeerNote::Compare { after } => {
                backend.comparison.serve_request(&mut backend.replica, now, after)
            }
            PeerNote::Extend { through } => backend.extend_log(now, through),
            PeerNote::Contents(hashes) => backend.receive_hashes(from, hashes),
            PeerNote::YourContents(hashes) => backend.receive_hashes(backend.replica.id(), hashes),
            PeerNote::Audience { number, counts } => {
                notes::receive_audience(backend, from, number, counts, effects)
            }
            PeerNote::AudienceLost => notes::restart_audience(backend, from, effects),
            PeerNote::Links(names) => notes::receive_links(backend, names, effects),
            PeerNote::Waiters(waiters) => waits.blocking.receive_announcements(from, &waiters),
            PeerNote::Busy { holds_writes } => {
                waits.leader_is_busy(data, backend, now, from, holds_writes)
            }
            PeerNote::Kill { number } => {
                waits.kills.requested(data, backend, from, number, effects)
            }
            PeerNote::Killed { number, has_killed } => {
                waits.kills.answered(&mut waits.timers, backend, number, has_killed, effects)
            }
            PeerNote::Census(chunk) => {
                self.frontend.receive_census(backend, now, from, chunk, effects)
            }
        }
    }
}

//! The components that the frontend dispatches to, and the decisions that need several of them:
//! whether this node can serve ([`readiness`]) and whether the store may grow ([`memory`]).

mod availability;
pub(crate) mod health;
mod integrity;
mod large_data;
mod leadership;
mod memory;
pub(crate) mod notes;
mod operations;
mod protection;
pub(crate) mod readiness;
mod refusals;
pub(crate) mod repairs;
mod replay;
mod shortages;

use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::types::{Instant, ServerId};
use raftkv_commands::Scope;
use raftkv_config::Settings;
use raftkv_kv::state::store::Store;
use raftkv_proto::message::Message;
use raftkv_proto::peer_note::PeerNote;
use raftkv_raft::RoleName;
use raftkv_replica::{Notices, Replica};

use crate::clients::Clients;
use crate::effect::Effect;
use crate::integrity::{Comparison, Scrubber};
use crate::membership::Members;
use crate::snapshots::Snapshots;
use crate::status::{Role, Status};
use crate::subscriptions::Subscriptions;
use crate::telemetry::Telemetry;
use crate::telemetry::history::Sample;
use crate::telemetry::metrics::{ClientMetrics, MemberMetrics, Metrics, RaftMetrics, StoreMetrics};

/// The components that serve requests. Each keeps its own state private.
///
/// The frontend sees only the first group of fields. It learns about the rest through
/// `availability.rs`, and acts on it through `operations.rs`.
#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) config: Settings,
    pub(crate) replica: Replica,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) clients: Clients,
    pub(crate) telemetry: Telemetry,
    pub(crate) auth: crate::auth::Auth,
    pub(crate) contacts: crate::contacts::Contacts,

    pub(super) members: Members,
    pub(super) snapshots: Snapshots,
    pub(super) scrubber: Scrubber,
    pub(super) comparison: Comparison,
    pub(super) notices: Notices,
    pub(super) priorities: crate::priority::Priorities,
    pub(super) health: health::Health,
    pub(super) repairs: repairs::Repairs,
    pub(super) replay: replay::Replay,
    pub(super) memory: memory::MemoryLimit,
    pub(super) large_data: large_data::LargeData,
    pub(super) shortages: shortages::Shortages,
}

impl Backend {
    #[inline]
    pub(crate) fn send(&self, to: ServerId, message: Message, effects: &mut Vec<Effect>) {
        self.members.send(&self.replica, to, message, effects);
    }

    /// The other members to which this node has a connection.
    pub(crate) fn linked_members(&self) -> impl Iterator<Item = ServerId> {
        let raft = self.replica.raft();
        raft.membership().members().iter().map(|member| member.id).filter(|id| raft.has_link(*id))
    }

    pub(crate) fn role(&self) -> Role {
        match self.replica.raft().role() {
            _ if self.replica.raft().is_recovering() => Role::Recovering,
            _ if self.health.has_lost_files => Role::Follower,
            RoleName::Follower if self.members.is_replaying_to_admission(&self.replica) => {
                Role::Learner
            }
            RoleName::Follower | RoleName::PreCandidate if self.replica.was_removed() => {
                Role::Removed
            }
            RoleName::Follower if self.replica.is_learner() => Role::Learner,
            RoleName::Follower => Role::Follower,
            RoleName::PreCandidate => Role::PreCandidate,
            RoleName::Candidate => Role::Candidate,
            RoleName::Leader => Role::Leader,
        }
    }

    /// See [`Node::status`](crate::Node::status).
    pub(in crate::assembly) fn status(&self) -> Status {
        Status {
            server: self.replica.id(),
            incarnation: self.members.identity().incarnation,
            role: self.role(),
            current_term: self.replica.raft().current_term(),
            leader: self.replica.raft().leader(),
            commit_index: self.replica.raft().commit_index(),
            last_applied: self.replica.last_applied(),
            last_log_index: self.replica.raft().log().last_index(),
            first_log_index: self.replica.raft().log().first_index(),
            snapshot: self.snapshots.newest(&self.replica),
            receiving: self.replica.raft().receiving(),
            loading_percent: self.snapshots.loading_percent(),
        }
    }

    /// How long a data command may stay undecided. It is short on a node that cannot learn the
    /// outcome.
    #[inline]
    pub(crate) fn decision_timeout(&self) -> Duration {
        let timeout = self.config.client.request_timeout;
        let is_cut_off = self.replica.raft().is_left_behind()
            || self.members.is_outside(&self.config, &self.replica);
        if is_cut_off { timeout.min(self.config.raft.election_timeout.1) } else { timeout }
    }

    /// The store, unless it is hidden or a snapshot is being loaded into it.
    #[inline]
    pub(crate) fn visible_store(&self) -> Option<&Store> {
        self.replica.store().filter(|_| !self.snapshots.is_loading())
    }

    /// Whether the store holds a state that clients may see.
    pub(crate) fn has_visible_state(&self) -> bool {
        self.visible_store().is_some()
    }

    /// Updates the telemetry at the end of a turn.
    pub(in crate::assembly) fn observe_turn(&mut self, now: Instant, effects: &[Effect]) {
        let raft = self.replica.raft();
        self.telemetry.timings.observe_log(now, raft.log().last_index(), raft.commit_index());
        self.telemetry.events.observe(raft, || raft.clock.wall(now).map_or(0, |wall| wall.0));
        self.telemetry.tracer.collect(&self.clients, effects);
        while let Some(read) = self.clients.costly_reads.pop_front() {
            self.telemetry.slowlog().note_read(self.replica.unix_time(now), read, &self.clients);
        }
    }

    /// Adds to the history, and starts to measure a round trip to each peer. Runs once a second.
    pub(in crate::assembly) fn sample(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        let raft = self.replica.raft();
        for member in self.linked_members().filter(|_| !raft.is_recovering()) {
            notes::send(self, member, &PeerNote::Ping(now.since(Instant::ZERO)), effects);
        }
        let unix_ms = raft.clock.wall(now).map_or(0, |wall| wall.0);
        let sample = Sample::of(&self.metrics_from_totals(now), now, unix_ms);
        let Telemetry { history, events, .. } = &mut self.telemetry;
        history.record(sample);
        events.observe_syncs(now, unix_ms, history.speed().sync_us.unwrap_or(0));
        self.clients.audit.tick(now);
    }

    /// Collects the metrics of all components. `blocked` is the frontend's count of blocked
    /// clients.
    pub(crate) fn metrics(&self, now: Instant, blocked: usize) -> Metrics<'_> {
        let databases: Vec<_> = (0..limits::DATABASES)
            .zip(self.replica.outline().totals().databases)
            .map(|(database, (keys, expiring))| match self.replica.store().filter(|_| keys > 0) {
                Some(store) => {
                    (store.within(Scope { database, ..Scope::default() }, || store.len()), expiring)
                }
                None => (keys, expiring),
            })
            .collect();
        let mut metrics = self.metrics_from_totals(now);
        metrics.clients.blocked = blocked;
        metrics.store.keys = databases.iter().map(|(keys, _)| keys).sum();
        metrics.store.databases = databases;
        metrics
    }

    /// The metrics without key counts and blocked clients. It reads no keys, so it also works
    /// while the store is hidden.
    pub(crate) fn metrics_from_totals(&self, now: Instant) -> Metrics<'_> {
        let (raft, totals) = (self.replica.raft(), self.replica.outline().totals());
        let (channels, patterns) = self.subscriptions.subscribers().totals();
        let cache = &self.replica.outline().cache();
        Metrics {
            config: &self.config,
            is_for_proxy: false,
            commands: &self.clients.stats,
            limits_reached: &self.clients.hits.totals,
            scripts: &self.replica.outline().scripts().times,
            identity: self.members.identity(),
            status: self.status(),
            process: self.telemetry.metrics(now),
            clients: ClientMetrics {
                connected: self.clients.len(),
                blocked: 0,
                channels,
                patterns,
                watches: self.subscriptions.watch_count(),
            },
            store: StoreMetrics {
                keys: 0,
                databases: Vec::new(),
                expiring_hashes: totals.expiring_hashes,
                expiring: totals.expiring,
                expired: totals.expired.saturating_sub(self.clients.stats.expired_baseline),
                discarded: self.replica.outline().discarded_collections(),
                evicted: cache.evicted.saturating_sub(self.clients.stats.evicted_baseline),
                evictable_bytes: self.replica.evictable_bytes(),
                cache_keys: cache.keys.clone(),
                leases: totals.leases,
                etcd: totals.etcd,
                is_mirror: self.replica.outline().is_mirror(),
                backup_time_ms: self.replica.outline().backup_time(),
                backup_lag_ms: self.replica.outline().backup_lag_ms(),
                backup_gap_ms: self.replica.outline().backup_gap_time(),
                is_backup_unread: self.replica.outline().is_backup_unread(),
                used_bytes: totals.used_bytes as u64,
                reclaimable_bytes: self.replica.outline().reclaimable_bytes() as u64,
                limit_bytes: self.memory_limit(),
                sessions: totals.sessions,
                session_bytes: totals.session_bytes,
                upload_bytes: self.replica.outline().uploads().bytes(),
                sizes: self.replica.outline().sizes(),
                revision: totals.revision,
                offset: self.replica.machine().last_applied(),
            },
            raft: RaftMetrics {
                is_joint: raft.membership().is_joint(),
                durable_index: raft.durable_index(),
                log_bytes: raft.log_bytes_after_snapshot(),
                command_set: self.replica.machine().command_set(),
                known_command_set: self.replica.known_command_set(),
                awaited_for_upgrade: self.members.awaited_for_upgrade(&self.replica),
                holding_upgrade: self.members.holding_upgrade(&self.config, &self.replica),
                lineage: self.members.lineage(),
                cluster_time: self.replica.unix_time(now),
                clock_skew_ms: self.replica.clock_skew_ms(now),
                staleness: raft.staleness(now),
                refused_messages: raft.refused_messages(),
                malformed_messages: self.replica.malformed_batches()
                    + self.members.malformed_requests(),
                diverging_peers: self.replica.diverging_peers(),
                is_pinned: self.priorities.is_in_use()
                    && self.priorities.is_pinned(raft.current_term()),
                has_quorum: self.has_quorum(now),
                is_available: self.impairment(now).is_none() && !self.replay.is_behind(),
                replay_percent: self.replay_percent(),
                is_disk_stalled: raft.is_disk_stalled(now) && !self.health.has_lost_files,
                recovering_reason: self.members.recovering_reason(),
                halted_by: self.replica.halt_cause(),
                halted_members: raft.halted_members(),
                halted_after: self.replica.panics().halt().map(|(after, _)| after.index),
                refused_after: self.replica.panics().refusals().collect(),
                refused: self.replica.panics().describe_refusal(),
                postponed_after: self.replica.panics().postponements().collect(),
                claimed_by: self.members.meetings.claimed_by,
                rival: self.members.rivals.current(),
                fenced_for: self.fenced_for(),
            },
            members: self.member_metrics(now),
            integrity: self.integrity_metrics(),
            snapshots: self.snapshots.metrics(&self.config, &self.replica),
        }
    }

    fn member_metrics(&self, now: Instant) -> Vec<MemberMetrics<'_>> {
        let raft = self.replica.raft();
        let matches = raft.match_indexes();
        let members = self.shown_members().iter().map(|member| {
            let id = member.id;
            let is_self = id == self.replica.id();
            // A connected member is healthy even if another process also uses its id.
            let is_stray = self.members.is_stray(now, id) && !raft.has_link(id);
            MemberMetrics {
                member,
                is_connected: is_self || raft.has_link(id),
                is_reachable: self.is_reachable(id),
                is_recovering: is_self && raft.is_recovering() || is_stray,
                wrong_node: self.members.wrong_node(now, id).filter(|_| !raft.has_link(id)),
                match_index: if is_self {
                    Some(raft.durable_index())
                } else {
                    matches.get(&id).copied()
                },
                last_contact: raft.last_contact(now, id),
                lag: match raft.is_leader() {
                    true if is_self => Some(0),
                    true => raft.lag_of(id),
                    false => raft.leader().and(self.telemetry.reported_lags.get(&id).copied()),
                },
            }
        });
        members.collect()
    }
}

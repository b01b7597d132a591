//! Whether this node can serve, and for how long it could not.
//!
//! One diagnosis drives the health check, the decision to hold writes back and the disconnection of
//! waiting clients, so they cannot disagree. It never depends on how long a command runs.

use std::fmt;
use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::meeting::Standing;
use raftkv_base::types::{Instant, LogEnd, LogIndex, ServerId};
use raftkv_kv::commands::server::fence;
use raftkv_kv::panic_site::Site;
use raftkv_proto::peer_note::{Alive, PeerNote};
use raftkv_proto::unready::{FILES_LOST, FOREIGN_PEERS, HALTED, LAGGING, REPAIRING};
use raftkv_replica::CLUSTER_MISMATCH;

use super::{Backend, notes};
use crate::effect::Effect;
use crate::membership::STRAY;
use crate::status::Role;

/// Why a node cannot serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Impairment {
    /// It runs on a data directory that has not been admitted.
    Inactive,
    Removed,
    /// Its files have been deleted since it started.
    FilesLost,
    ForeignPeers,
    /// Its cluster has bootstrapped and has no data, and another cluster counts it as a member.
    Claimed,
    /// It does not apply the entry with this index, which has made it panic.
    Halted(LogIndex),
    /// It does not load its snapshot, which has made it panic.
    CannotLoad,
    /// Its log has lost entries, ends at this index, and must reach this end again.
    Repairing(LogIndex, LogEnd),
    NoLeader,
    NoQuorum(ServerId),
    /// It receives this leader's messages, but the leader does not receive this node's.
    Unheard(ServerId),
    DiskFull,
    DiskStalled,
    /// It lacks entries that were committed a while ago.
    Lagging,
}

impl Impairment {
    /// Whether the cause is something other than a missing leader.
    pub(crate) fn is_local(self) -> bool {
        !matches!(self, Impairment::NoLeader | Impairment::NoQuorum(_))
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Impairment::Inactive => f.write_str("this node is inactive"),
            Impairment::Removed => f.write_str("this node was removed from the cluster"),
            Impairment::FilesLost => f.write_str(FILES_LOST),
            Impairment::ForeignPeers => f.write_str(FOREIGN_PEERS),
            Impairment::Claimed => {
                write!(f, "another cluster has added this node, but this node {STRAY}")
            }
            Impairment::Halted(index) => {
                write!(f, "{HALTED} because applying entry {index} makes it panic")
            }
            Impairment::CannotLoad => {
                write!(f, "{HALTED} because loading a snapshot makes it panic")
            }
            Impairment::Repairing(last, needs) => write!(
                f,
                "{REPAIRING}: it has the entries up to {last}, and needs a leader's log up to {needs}"
            ),
            Impairment::NoLeader => f.write_str("this node knows no leader"),
            Impairment::NoQuorum(leader) => write!(
                f,
                "no contact with a majority within an election timeout; the last leader was \
                 server {leader}"
            ),
            Impairment::Unheard(leader) => {
                write!(f, "the leader, server {leader}, does not receive this node's messages")
            }
            Impairment::DiskFull => f.write_str("this node's disk is full and it can't replicate"),
            Impairment::DiskStalled => f.write_str("this node's disk is stalled"),
            Impairment::Lagging => f.write_str(LAGGING),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Health {
    checked_at: Instant,
    next_check: Instant,
    /// The last check's diagnosis, and since when every check has had one.
    impaired: Option<(Impairment, Instant)>,
    /// The diagnosis has lasted for longer than an election takes.
    is_out_of_service: bool,
    /// Why no new batch is sent, if none is.
    holds_writes: Option<Impairment>,
    /// A commit index that the leader announced, and by when this node should reach it. It is
    /// renewed once it has.
    lag_marker: (LogIndex, Instant),
    next_disconnect: Instant,
    /// The last check has found none of the reasons in `refusals.rs`.
    pub(super) serves_data: bool,
    pub(super) has_logged_refusal: bool,
    pub(crate) is_draining: bool,
    /// See `node/assembly/lost_files.rs`.
    pub(crate) has_lost_files: bool,
}

impl Health {
    /// Makes this turn end with a check.
    pub(crate) fn check_soon(&mut self) {
        (self.next_check, self.serves_data) = (Instant::ZERO, false);
    }

    #[inline]
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.next_check || self.holds_writes.is_some() || !self.serves_data
    }

    /// Whether this node has been unable to serve for so long that waiting is unlikely to help.
    pub(crate) fn is_out_of_service(&self) -> bool {
        self.is_out_of_service
    }

    /// A write that is sent now would probably run without this node seeing its result.
    #[inline]
    pub(crate) fn holds_writes(&self) -> Option<Impairment> {
        self.holds_writes
    }
}

impl Backend {
    pub(in crate::assembly) fn impairment(&self, now: Instant) -> Option<Impairment> {
        let raft = self.replica.raft();
        match self.role() {
            _ if self.health.has_lost_files => return Some(Impairment::FilesLost),
            Role::Recovering => return Some(Impairment::Inactive),
            Role::Removed => return Some(Impairment::Removed),
            _ if self.replica.cannot_load() => return Some(Impairment::CannotLoad),
            _ => {}
        }
        if let Some(index) = self.replica.halt_cause().and_then(Site::applied_index) {
            return Some(Impairment::Halted(LogIndex(index)));
        }
        if self.members.meetings.has_foreign_peers {
            return Some(Impairment::ForeignPeers);
        }
        if self.members.meetings.is_claimed {
            return Some(Impairment::Claimed);
        }
        if let Some(repairing) = self.repairing() {
            return Some(repairing);
        }
        let Some(leader) = raft.leader() else { return Some(Impairment::NoLeader) };
        let (marker, due) = self.health.lag_marker;
        if !self.has_quorum(now) {
            Some(Impairment::NoQuorum(leader))
        } else if self.contacts.is_deaf(leader) {
            Some(Impairment::Unheard(leader))
        } else if raft.is_left_behind() {
            Some(Impairment::DiskFull)
        } else if raft.disk_stall(now) > self.stall_limit() {
            Some(Impairment::DiskStalled)
        } else if raft.commit_index() < marker && now >= due {
            Some(Impairment::Lagging)
        } else {
            None
        }
    }

    pub(crate) fn repairing(&self) -> Option<Impairment> {
        let raft = self.replica.raft();
        Some(Impairment::Repairing(raft.log().last_index(), raft.repair_target()?))
    }

    fn stall_limit(&self) -> Duration {
        limits::STALL.max(2 * self.config.raft.election_timeout.1) + self.replica.raft().patience()
    }

    /// Whether this node leads a majority, or is in contact with a leader.
    pub(in crate::assembly) fn has_quorum(&self, now: Instant) -> bool {
        let raft = self.replica.raft();
        let is_connected = |id| id == raft.id() || raft.has_link(id);
        raft.has_quorum_contact(now)
            && (!raft.is_leader() || raft.membership().is_quorum(is_connected))
    }

    pub(crate) fn is_reachable(&self, member: ServerId) -> bool {
        member == self.replica.id() || self.contacts.is_reachable(member)
    }

    /// Renews the diagnosis. Returns whether to disconnect blocked and subscribed clients.
    ///
    /// It needs no deadline: a heartbeat or an election timeout starts a turn often enough.
    pub(in crate::assembly) fn check_health(
        &mut self,
        now: Instant,
        is_stopping: bool,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let checked_at = std::mem::replace(&mut self.health.checked_at, now);
        let was_paused = now.since(checked_at) > self.stall_limit() && !self.replay.is_behind();
        self.health.next_check = now.after(self.config.raft.heartbeat / 2);
        self.members.rivals.overrule(self.replica.outline().unfenced_from());
        self.members.review_meetings(&self.config, &self.replica, &mut self.notices, now);
        self.members.review_address(&self.config, &mut self.replica, &mut self.notices, now);
        if self.replica.raft().leader().is_some() {
            self.replica.raft_mut().await_members(Instant::ZERO);
        }
        let boot = self.members.identity().boot;
        let backlog =
            if self.health.is_draining || is_stopping { u64::MAX } else { self.backlog() };
        let large = self.check_large_data(now);
        let shares_cache_keys = self.replica.review_cache(now, &self.config.cache_keys);
        for (peer, note) in
            self.contacts.check(&self.config, self.replica.raft(), boot, backlog, large, now)
        {
            notes::send(self, peer, &PeerNote::Alive(note), effects);
            if let Some(other) = self.pending_fence() {
                notes::send(self, peer, &PeerNote::Yield(other), effects);
            }
            if shares_cache_keys {
                let keys = self.config.cache_keys.clone();
                notes::send(self, peer, &PeerNote::CacheKeys(keys), effects);
            }
        }
        self.review_repairs(effects);
        self.review_promotions(effects);
        self.report_cache_reads(effects);
        self.update_memory_limit();
        let raft = self.replica.raft();
        if raft.commit_index() >= self.health.lag_marker.0 {
            // A node that was cut off is not ready until it has caught up.
            let allowed = match self.health.impaired {
                Some((Impairment::Lagging, _)) | None => {
                    self.stall_limit().max(self.config.client.request_timeout / 2)
                }
                Some(_) => Duration::ZERO,
            };
            self.health.lag_marker = (raft.leader_commit(), now.after(allowed));
        }
        let impairment = self.impairment(now);
        let timeout = self.config.raft.election_timeout.1;
        let health = &mut self.health;
        let since = health.impaired.map_or(now, |(_, since)| since);
        health.impaired = impairment.map(|impairment| (impairment, since));
        health.is_out_of_service = impairment.is_some() && now.since(since) >= 2 * timeout;
        // The leader stops sending to a follower whose disk is stalled long before the check fails.
        let stalling =
            (raft.disk_stall(now) > timeout + raft.patience()).then_some(Impairment::DiskStalled);
        health.holds_writes = impairment.or(stalling);
        if was_paused || health.is_out_of_service || impairment == Some(Impairment::Lagging) {
            self.replay.fall_behind();
        }
        self.report_health(now, impairment, now.since(since));
        self.review_refusal();
        self.review_rivals(now, impairment);
        let has_outage =
            impairment.is_some() && now.since(since) >= limits::UNAVAILABLE_GRACE.max(4 * timeout);
        let is_wrong = self.fenced_for().is_some() || self.replica.raft().is_contradicted();
        let must_disconnect = (has_outage || is_wrong) && now >= self.health.next_disconnect;
        if must_disconnect {
            self.health.next_disconnect = now.after(limits::UNAVAILABLE_DISCONNECT_INTERVAL);
        }
        must_disconnect
    }

    #[inline]
    pub(in crate::assembly) fn heard_from(&mut self, now: Instant, peer: ServerId) {
        if self.contacts.heard(now, peer) {
            self.health.check_soon();
        }
    }

    pub(in crate::assembly) fn receive_alive(&mut self, from: ServerId, note: Alive) {
        let was_deaf = self.contacts.is_deaf(from);
        self.contacts.receive(from, note, self.replica.logged_default());
        self.update_patience();
        if from != self.replica.id() {
            self.replica.raft_mut().set_halted(from, note.is_halted);
            self.replica.raft_mut().set_backlog(from, note.backlog);
        }
        let (holds, boot) = note.hold;
        self.members.note_hold(from, boot, holds);
        if self.contacts.is_deaf(from) != was_deaf {
            self.health.check_soon();
        }
    }

    /// A learner tells its leader when it could serve as a voter. It has then applied the log up to its
    /// admission, so a wrong address or an entry that halts it has shown by now.
    fn review_promotions(&mut self, effects: &mut Vec<Effect>) {
        let is_required = self.replica.machine().command_set().confirms_promotions();
        self.replica.raft_mut().require_fitness(is_required);
        let raft = self.replica.raft();
        if is_required
            && let Some(own) = raft.membership().member(raft.id())
            && own.is_awaiting_promotion()
            && self.replica.last_applied() >= own.admitted
            && !raft.is_halted()
            && !raft.is_contradicted()
            && self.members.misplacement(&self.config, &self.replica).is_none()
            && let Some(leader) = raft.leader().filter(|id| *id != own.id)
        {
            notes::send(self, leader, &PeerNote::Fit { admitted: own.admitted }, effects);
        }
    }

    fn review_rivals(&mut self, now: Instant, impairment: Option<Impairment>) {
        let standing = match (self.fenced_for(), impairment) {
            (Some(_), _) => Standing::Fenced,
            _ if self.replica.raft().membership().waiting_founder().is_some() => {
                Standing::Unavailable
            }
            // A node that replays its log may not have reached a fence yet.
            (None, None) if !self.replay.is_behind() => Standing::Serving,
            // It only stands back for the old cluster, whose operator must still choose between them.
            (None, Some(Impairment::ForeignPeers))
                if self.members.lineage().is_restored()
                    && self.replica.raft().leader().is_some()
                    && self.has_quorum(now) =>
            {
                Standing::Serving
            }
            (None, _) => Standing::Unavailable,
        };
        if let Some(rival) = self.members.rivals.review(self.members.lineage(), standing) {
            self.notices.push(format!(
                "{CLUSTER_MISMATCH}: lineage {} runs beside this cluster, which has lineage \
                 {}; stop or fence one of them, as `rkv-cli status` explains",
                rival.hex(),
                self.members.lineage().hex()
            ));
        }
    }

    fn report_health(&mut self, now: Instant, impairment: Option<Impairment>, lasted: Duration) {
        let (raft, fenced_for) = (self.replica.raft(), self.fenced_for());
        let time_ms = raft.clock.wall(now).map_or(0, |wall| wall.0);
        let events = &mut self.telemetry.events;
        let peers = raft.membership().members().iter().filter(|member| member.id != raft.id());
        let peers = peers.map(|member| (member.id, self.contacts.is_reachable(member.id)));
        if !events.has_just_paused(now) {
            events.observe_peers(time_ms, peers);
        }
        if let Some(successor) = fenced_for {
            events.observe_availability(time_ms, Some(&fence::cause(successor)));
        } else if impairment.is_none() || lasted >= self.config.raft.election_timeout.1 {
            // An ordinary election is shorter, and has an event of its own.
            events.observe_availability(time_ms, impairment.as_ref().map(|cause| cause as _));
        }
    }
}

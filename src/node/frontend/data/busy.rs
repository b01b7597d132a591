//! Distinguishes a busy cluster from a failed one.
//!
//! Suppose that the leader runs a script for 20 s. Without this file, every command on every node
//! would time out after `client.request_timeout`, although nothing has failed. So a node that has
//! had unfinished work for [`limits::LONG_WORK`] and is in contact with a majority postpones its
//! timeouts. If it is the leader, it also sends its followers a `busy` note with each heartbeat,
//! and they do the same.
//!
//! During a long script, new writes also stay on their own node instead of going to the leader.
//! There they can still be dropped if their client [gives up](raftkv_commands::abandoned), so that its
//! resend succeeds.

use std::collections::BTreeSet;
use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::types::{ClientId, Instant, ServerId};
use raftkv_config::Settings;
use raftkv_proto::peer_note::PeerNote;

use super::DataPath;
use super::gateway::withdrawn;
use super::uploads::Outgoing;
use crate::assembly::backend::{Backend, notes};
use crate::clients::Clients;
use crate::effect::Effect;

#[derive(Debug, Default)]
pub(crate) struct Busy {
    /// Since when this node has had unfinished work at the end of every turn.
    working_since: Option<Instant>,
    /// Since when a script has been running at the end of every turn.
    script_since: Option<Instant>,
    /// When this node or its leader was last known to do long work while a majority was reachable.
    seen: Option<Instant>,
    /// Whether the leader has asked this node to hold new writes back. A timer resets it.
    pub(crate) is_held_by_leader: bool,
    /// Whether `CLIENT PAUSE` holds the cluster's writes. Those that have left this node wait too.
    pub(crate) is_paused: bool,
    holds_writes: bool,
    /// When this leader last sent a note, and whether that note asked followers to hold writes
    /// back.
    announced: (Instant, bool),
    /// The clients that have given up in this turn. Their unsent writes are dropped before any
    /// command is routed, because the copy of a dropped write must not be refused as a resend.
    pub(crate) given_up: BTreeSet<ClientId>,
}

impl Busy {
    /// Whether new batches stay on this node.
    #[inline]
    pub(crate) fn holds_writes(&self) -> bool {
        self.holds_writes
    }

    /// Whether long work has kept batches waiting in this turn.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        self.seen == Some(now)
    }

    /// No command times out before this.
    #[inline]
    pub(crate) fn grace_until(&self, config: &Settings, timeout: Duration) -> Instant {
        let Some(seen) = self.seen.filter(|_| !config.has_explicit_timeout) else {
            return Instant::ZERO;
        };
        seen.after(timeout - uncertainty(config, timeout))
    }

    /// Records a `busy` note from the leader.
    pub(crate) fn leader_is_busy(&mut self, now: Instant, holds_writes: bool) {
        (self.seen, self.is_held_by_leader) = (Some(now), holds_writes);
    }

    /// Whether [`Busy::track`] must run even in a turn that leaves no work.
    #[inline]
    pub(super) fn is_tracking(&self) -> bool {
        self.working_since.is_some()
            || self.is_held_by_leader
            || self.holds_writes
            || self.is_paused
    }

    /// Decides at the end of a turn whether to postpone timeouts and to hold writes back.
    pub(super) fn track(
        &mut self,
        backend: &Backend,
        now: Instant,
        is_working: bool,
        runs_script: bool,
        effects: &mut Vec<Effect>,
    ) {
        let raft = backend.replica.raft();
        let is_live = raft.has_quorum_contact(now)
            && raft.leader().is_some_and(|id| raft.is_leader() || raft.has_link(id));
        let is_long = has_lasted(&mut self.working_since, is_working, now) && is_live;
        let is_long_script = has_lasted(&mut self.script_since, runs_script, now);
        self.holds_writes = is_long_script || self.is_held_by_leader || self.is_paused;
        if is_long || self.is_paused && is_live {
            self.seen = Some(now);
        }
        // A read-only script on the leader does not stop it from appending the writes of other
        // nodes. They are held back only if the leader itself holds batches for a trial run.
        let holds = is_long && is_long_script && backend.replica.holds_batches();
        let (sent, held) = self.announced;
        if holds != held || is_long && now.since(sent) >= backend.config.raft.heartbeat {
            self.announced = (now, holds);
            let timeout = backend.config.raft.election_timeout.1;
            // A follower whose messages do not reach this leader must let its commands time out.
            let is_heard =
                |id: &ServerId| raft.last_contact(now, *id).is_some_and(|ago| ago < timeout);
            for id in raft.match_indexes().into_keys().filter(is_heard) {
                notes::send(backend, id, &PeerNote::Busy { holds_writes: holds }, effects);
            }
        }
    }
}

impl DataPath {
    /// Drops the unsent writes of the clients that have given up in this turn.
    #[inline]
    pub(crate) fn drop_abandoned_writes(
        &mut self,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        if !self.busy.given_up.is_empty() {
            let given_up = std::mem::take(&mut self.busy.given_up);
            self.drop_writes_of(given_up, clients, effects);
            clients.forget_departed();
        }
    }

    fn drop_writes_of(
        &mut self,
        closed: BTreeSet<ClientId>,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        self.gateway.withdraw(|id| closed.contains(&id), clients, effects);
        if self.busy.holds_writes {
            let is_closed = |it: &Outgoing| closed.contains(&it.origin.client);
            self.uploader.refuse(is_closed, &withdrawn(), clients, effects);
        }
        for id in closed {
            clients.take_parked(id);
            clients.close(id, effects);
        }
    }
}

/// For how long the cluster may still count as busy after a majority has stopped committing.
pub(super) fn uncertainty(config: &Settings, timeout: Duration) -> Duration {
    (2 * config.raft.election_timeout.1 + config.raft.heartbeat).min(timeout / 2)
}

/// Updates the start of a period, and returns whether that period has become long.
fn has_lasted(since: &mut Option<Instant>, continues: bool, now: Instant) -> bool {
    *since = since.or(Some(now)).filter(|_| continues);
    since.is_some_and(|since| now.since(since) >= limits::LONG_WORK)
}

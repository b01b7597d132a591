//! Distinguishes a busy cluster from a failed one.
//!
//! A command that waits for long work, on this node or on the leader, is slow but does not time out
//! while a majority is reachable. During a long script new writes stay on their own node, where
//! they can still be dropped: a client that gives up and sends them again would otherwise run them
//! twice.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Frontend;
use crate::config::Settings;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::clients::Clients;
use crate::node::effect::Effect;
use crate::node::notes;
use crate::types::{ClientId, Instant, ServerId};

#[derive(Debug, Default)]
pub struct Busy {
    /// Since when this node has had unfinished work at the end of every turn.
    working_since: Option<Instant>,
    /// The same for one script.
    script_since: Option<Instant>,
    /// When this node or its leader was last seen at long work, with a majority.
    seen: Option<Instant>,
    /// Until when the leader's last note holds writes back.
    leader_holds_until: Option<Instant>,
    holds_writes: bool,
    /// When this leader last sent a note, and whether that held writes back.
    announced: (Instant, bool),
    /// The clients that have closed their connection in this turn, while writes were held back.
    closed: BTreeSet<ClientId>,
}

impl Busy {
    /// Whether new batches stay on this node.
    #[inline]
    pub fn holds_writes(&self) -> bool {
        self.holds_writes
    }

    pub fn deadline(&self) -> Instant {
        self.leader_holds_until.unwrap_or(Instant::NEVER)
    }

    /// No command times out before this.
    #[inline]
    pub fn grace_until(&self, config: &Settings, timeout: Duration) -> Instant {
        let Some(seen) = self.seen.filter(|_| !config.has_explicit_timeout) else {
            return Instant::ZERO;
        };
        // The majority may have been lost this much earlier, without this node knowing.
        let uncertainty = 2 * config.raft.election_timeout.1 + config.raft.heartbeat;
        seen.after(timeout - uncertainty.min(timeout / 2))
    }

    pub fn leader_changed(&mut self) {
        self.leader_holds_until = None;
    }

    pub fn client_closed(&mut self, id: ClientId) {
        if self.holds_writes {
            self.closed.insert(id);
        }
    }
}

/// Updates the start of a period, and returns whether that has become long.
fn has_lasted(since: &mut Option<Instant>, continues: bool, now: Instant) -> bool {
    *since = since.or(Some(now)).filter(|_| continues);
    since.is_some_and(|since| now.since(since) >= limits::LONG_WORK)
}

impl Frontend {
    pub fn holds_writes(&self) -> bool {
        self.busy.holds_writes
    }

    pub fn leader_is_busy(&mut self, backend: &Backend, now: Instant, from: ServerId, holds: bool) {
        if backend.replica.raft().leader() == Some(from) {
            let until = now.after(backend.config.raft.election_timeout.1);
            (self.busy.seen, self.busy.leader_holds_until) = (Some(now), holds.then_some(until));
        }
    }

    /// Must run before batches are sent.
    #[inline]
    pub fn observe_work(&mut self, backend: &mut Backend, now: Instant, effects: &mut Vec<Effect>) {
        let is_working = self.is_store_busy(backend)
            || backend.replica.is_sequencing(now, limits::LONG_WORK)
            || backend.replica.has_entry_ready() && backend.snapshots.may_apply(&backend.replica);
        let busy = &self.busy;
        if is_working
            || busy.working_since.or(busy.leader_holds_until).is_some()
            || busy.holds_writes
        {
            self.track_work(backend, now, is_working, effects);
        }
    }

    fn track_work(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        is_working: bool,
        effects: &mut Vec<Effect>,
    ) {
        self.drop_writes_of_closed(&mut backend.clients, effects);
        let runs_script = self.runs_script(backend);
        let (busy, raft) = (&mut self.busy, backend.replica.raft());
        let is_live = raft.has_quorum_contact(now)
            && raft.leader().is_some_and(|id| raft.is_leader() || raft.has_link(id));
        let is_long = has_lasted(&mut busy.working_since, is_working, now) && is_live;
        let is_long_script = has_lasted(&mut busy.script_since, runs_script, now);
        busy.leader_holds_until.take_if(|until| now >= *until);
        busy.holds_writes = is_long_script || busy.leader_holds_until.is_some();
        if is_long {
            busy.seen = Some(now);
        }
        // A leader's read does not delay the writes of other nodes, unless a script waits for it.
        let holds = is_long && is_long_script && backend.replica.holds_batches();
        let (sent, held) = busy.announced;
        if holds != held || is_long && now.since(sent) >= backend.config.raft.heartbeat {
            busy.announced = (now, holds);
            let timeout = backend.config.raft.election_timeout.1;
            // A follower whose messages do not reach this leader must let its commands time out.
            let is_heard =
                |id: &ServerId| raft.last_contact(now, *id).is_some_and(|ago| ago < timeout);
            for id in raft.match_indexes().into_keys().filter(is_heard) {
                notes::send(backend, id, &[b"busy", &[u8::from(holds)]], effects);
            }
        }
    }

    fn drop_writes_of_closed(&mut self, clients: &mut Clients, effects: &mut Vec<Effect>) {
        let closed = std::mem::take(&mut self.busy.closed);
        if closed.is_empty() {
            return;
        }
        self.gateway.withdraw(|id| closed.contains(&id), clients, effects);
        for id in closed {
            self.drop_parked(clients, id);
            clients.close(id, effects);
        }
    }
}

//! Routes client commands and holds them until they can be answered.

pub(super) mod access;
mod barrier;
mod blocked;
mod busy;
mod gateway;
mod listings;
mod local;
mod long_read;
mod multi;
mod parking;
mod pending_reads;
mod pipeline;
mod reads;
mod rivals;
mod script_kill;
mod waiters;
mod writes;

use std::time::Duration;

use blocked::Holding;
use gateway::Gateway;
use listings::Listings;
use long_read::LongRead;
use parking::ParkedBytes;
use reads::Reads;
use writes::OwnBatch;

use super::backend::Backend;
use super::effect::Effect;
use super::queues::{Queue, TURN_AT_MOST, queue};
use super::replies::not_executed;
use crate::config::Settings;
use crate::kv::engine::work::Until;
use crate::kv::rng::Rng;
use crate::limits;
use crate::node::clients::Clients;
use crate::node::clients::Origin;
use crate::proto::message::ReadId;
use crate::types::{Boot, ClientId, Instant, LogIndex, ServerId};

/// All client commands between their arrival and their reply.
#[derive(Debug)]
pub struct Frontend {
    gateway: Gateway,
    /// This node's own batch, while it is being applied.
    own_batch: Option<OwnBatch>,
    reads: Reads,
    barriers: barrier::Barriers,
    listings: Listings,
    long_read: Option<LongRead>,
    holding: Holding,
    parked_bytes: ParkedBytes,
    /// This turn's work budget for commands that are answered immediately.
    immediate_until: Until,
    /// The same for those that are answered while the store is hidden.
    busy_until: Until,
    rng: Rng,
    /// The ceiling for `CONFIG SET maxclients`: descriptors were reserved for this many.
    most_clients: usize,
    /// Whether a client has sent SHUTDOWN.
    is_asked_to_stop: bool,
    /// The `CONFIG RELOAD` commands that wait for the driver; `None` if it cannot reload.
    reloads: Option<Vec<Origin>>,
    /// Whether this node has ever known its cluster's state up to its own admission.
    was_admitted: bool,
    waiters: waiters::Waiters,
    busy: busy::Busy,
    kills: script_kill::Kills,
    /// The last command that was taken has filled its client's window of scripts.
    has_filled_window: bool,
}

impl Frontend {
    pub fn new(config: &Settings, boot: Boot, seed: u64) -> Frontend {
        Frontend {
            gateway: Gateway::new(boot),
            own_batch: None,
            waiters: Default::default(),
            barriers: Default::default(),
            busy: Default::default(),
            kills: Default::default(),
            has_filled_window: false,
            was_admitted: false,
            reloads: None,
            long_read: None,
            reads: Reads::new(boot, config.limits.turn_work),
            listings: Listings::default(),
            holding: Holding::default(),
            parked_bytes: ParkedBytes::default(),
            immediate_until: Until::default(),
            busy_until: Until::default(),
            rng: Rng::new(seed),
            most_clients: config.limits.max_clients,
            is_asked_to_stop: false,
        }
    }

    /// Whether more commands may be read from sockets.
    pub fn has_capacity(&self) -> bool {
        self.gateway.has_capacity() && self.reads.has_capacity() && self.parked_bytes.has_capacity()
    }

    /// Whether no client is waiting for a reply.
    pub fn is_idle(&self) -> bool {
        self.gateway.is_idle()
            && self.reads.is_idle()
            && self.listings.is_empty()
            && !self.has_long_read()
            && self.holding.len() == 0
            && self.waiters.is_empty()
            && self.kills.deadline() == Instant::NEVER
    }

    pub fn is_asked_to_stop(&self) -> bool {
        self.is_asked_to_stop
    }

    /// The node is shutting down: commands held by CLIENT PAUSE will never run.
    pub fn stop(&mut self, now: Instant) {
        self.holding.keep_paused(now);
    }

    pub fn read_index_requested(&mut self, from: ServerId, id: ReadId) {
        self.reads.remote_asks(from, id);
    }

    pub fn read_index_received(&mut self, id: ReadId, index: LogIndex) {
        self.reads.answered(id, index);
    }

    /// When a command can make progress, times out or must be resent.
    pub fn deadline(&self, backend: &Backend, is_stopping: bool) -> Instant {
        let wants_store = self.reads.is_cut_short() && !backend.snapshots.is_loading()
            || backend.clients.has_unparked()
            || !backend.clients.attempts.is_empty()
            || !self.listings.is_empty();
        if wants_store && !self.is_store_busy(backend)
            || self.has_long_read()
            || is_stopping && self.holding.len() > 0
        {
            return Instant::ZERO;
        }
        let timeout = decision_timeout(backend);
        let grace = self.busy.grace_until(&backend.config, timeout);
        let verdicts = self.gateway.deadline(timeout).min(self.reads.deadline(timeout)).max(grace);
        let resends = self
            .resend_deadline(backend)
            .min(self.reads.resend_deadline(backend.config.resend_after()));
        let others = self.holding.deadline().min(self.waiters.deadline());
        verdicts.min(resends).min(others).min(self.busy.deadline()).min(self.kills.deadline())
    }

    /// Answers commands that stayed undecided for too long, or all of them if `is_exiting`.
    pub fn time_out(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        is_exiting: bool,
        effects: &mut Vec<Effect>,
    ) {
        let timeout = if is_exiting { Duration::ZERO } else { decision_timeout(backend) };
        if is_exiting || now >= self.busy.grace_until(&backend.config, timeout) {
            let cause = backend.health.holds_writes().filter(|_| !is_exiting);
            // When the cause is a lost majority, the default error is just as precise.
            if let Some(cause) = cause.filter(|cause| cause.is_local()) {
                let reply = || not_executed(cause);
                self.gateway.refuse_unsent(now, timeout, reply, &mut backend.clients, effects);
            }
            self.gateway.time_out(now, timeout, &mut backend.clients, effects);
            self.reads.time_out(now, timeout, &mut backend.clients, effects);
            self.release_barriers(backend, effects);
        }
        self.kills.time_out(backend, if is_exiting { Instant::NEVER } else { now }, effects);
        self.reads.ask_overdue_again(now, backend.config.resend_after());
        if now >= self.resend_deadline(backend) {
            self.gateway.resend_unanswered();
        }
    }

    /// Schedules everything pending to be sent to the leader again.
    pub fn resend_all(&mut self, backend: &Backend) {
        self.gateway.resend();
        self.reads.start_over(backend.replica.raft().commit_index());
    }

    /// The leader or the term has changed.
    pub fn leader_changed(&mut self, backend: &Backend) {
        self.resend_all(backend);
        self.reads.forget_remote();
        self.busy.leader_changed();
    }

    /// A client's unread replies crossed the backpressure threshold, in either direction.
    pub fn client_behind(
        &mut self,
        clients: &mut Clients,
        now: Instant,
        client: ClientId,
        is_behind: bool,
    ) {
        clients.note_behind(client, is_behind);
        self.reassign_parked(clients, now, client, is_behind);
        if !is_behind {
            self.reads.resume(now, client);
        }
    }

    /// Disconnects blocked, subscribed and tracking clients, because this node sees no changes.
    pub fn disconnect_listeners(&mut self, backend: &mut Backend, effects: &mut Vec<Effect>) {
        self.disconnect_waiters(&mut backend.clients, |_| true, effects);
        backend.subscriptions.invalidate_caches(&mut backend.clients, effects);
        let subscriptions = &backend.subscriptions;
        let listens = |id: &ClientId| subscriptions.has(*id) || subscriptions.trackers().has(*id);
        let ids = backend.clients.iter_with_ids().map(|(id, _)| id);
        for id in ids.filter(listens).collect::<Vec<_>>() {
            backend.clients.close(id, effects);
        }
    }

    pub fn client_gone(&mut self, backend: &mut Backend, client: ClientId) {
        self.reads.forget(client);
        self.waiters.remove(client);
        self.holding.remove(client);
        self.busy.client_closed(client);
        self.drop_parked(&mut backend.clients, client);
        backend.subscriptions.leave(client);
        backend.clients.leave(client);
    }

    /// Closes this turn's write batch and read group.
    pub fn seal_turn(&mut self, backend: &mut Backend, now: Instant) {
        if !backend.clients.logins.is_empty() {
            self.confirm_logins(backend, now);
        }
        if !self.keeps_batch_open(backend) {
            self.gateway.end_batch();
        }
        self.reads.end_turn(backend.replica.last_applied());
    }

    pub fn queues(&self, backend: &Backend) -> [Queue; 11] {
        let (batches, batch_bytes) = self.gateway.pending_held();
        let (waiting, waiting_bytes) = self.gateway.waiting_held();
        let (groups, group_bytes, remote) = self.reads.held();
        // All parked commands may be released in one turn.
        let waiting_most = 2 * (limits::GATEWAY_WAITING_BYTES + TURN_AT_MOST);
        // Each script is a batch. A turn takes commands from sockets and from parked ones.
        let waiting_batches_most =
            limits::GATEWAY_WINDOW_BATCHES + limits::TURN_BYTES / limits::ARG_COST_BYTES;
        let window_most = limits::GATEWAY_WINDOW_BYTES + TURN_AT_MOST;
        let (parked, clients) = (&self.parked_bytes, &backend.clients);
        [
            queue("GATEWAY_WINDOW_BATCHES", batches, limits::GATEWAY_WINDOW_BATCHES),
            queue("GATEWAY_WINDOW_BYTES", batch_bytes, window_most),
            queue("GATEWAY_WINDOW_BATCHES (waiting)", waiting, waiting_batches_most),
            queue("GATEWAY_WAITING_BYTES", waiting_bytes + parked.by_node(), waiting_most),
            queue("HELD_BYTES", parked.by_clients(), limits::HELD_BYTES),
            queue("GATEWAY_READ_GROUPS", groups, limits::GATEWAY_READ_GROUPS),
            queue("GATEWAY_WAITING_BYTES (reads)", group_bytes, waiting_most),
            queue("LEADER_READ_REQUESTS", remote, limits::LEADER_READ_REQUESTS),
            // Each client may receive one turn's changes beyond the limit.
            queue("PUSHED_BYTES", clients.pushed_bytes(), 2 * limits::PUSHED_BYTES),
            queue("TRANSACTIONS_BYTES", clients.block_bytes(), limits::TRANSACTIONS_BYTES),
            // Each client waits for one thing at a time.
            queue(
                "WAITING_CLIENTS",
                self.holding.len(),
                clients.len().min(limits::WAITING_CLIENTS),
            ),
        ]
    }
}

/// How long a data command may stay undecided. It is short on a node that cannot learn the outcome.
fn decision_timeout(backend: &Backend) -> Duration {
    let timeout = backend.config.client.request_timeout;
    match backend.replica.raft().is_left_behind()
        || backend.members.is_outside(&backend.config, &backend.replica)
    {
        true => timeout.min(backend.config.raft.election_timeout.1),
        false => timeout,
    }
}

//! Takes client commands from their arrival to their reply.
//!
//! A command passes through these parts, each of which imports only from those after it:
//!
//! 1. [`pipeline`] keeps each connection's commands in order, and parks those that must wait.
//!    [`chain`] sends some parked pops ahead.
//! 2. [`dispatch`] opens a command's reply slot, and passes it to its handler.
//! 3. [`local`] runs the commands that are not data commands, such as `PING`, `INFO` and `MULTI`.
//! 4. [`admission`] gives `pipeline` the verdict on each command, which `dispatch` acts on.
//! 5. [`waiting`] holds the commands that wait for an event, such as `BLPOP`, with their timers.
//! 6. [`data`] sends writes through the log and reads through a read index.
//!
//! For example, `GET a` is admitted and goes through `dispatch` to `data`, which answers it a few
//! turns later. `BLPOP a 0` stays in `waiting`, which sends an attempt to `data` whenever the key
//! has an element.
//!
//! This file has the events that concern several parts.

pub(super) mod access;
mod admission;
pub(crate) mod blockers;
mod chain;
mod client_list;
mod data;
mod dispatch;
mod local;
mod monitor;
mod pipeline;
mod resolved;
mod transaction;
mod waiting;

use std::time::Duration;

use data::DataPath;
use local::ProcessControl;
pub(super) use local::config::finish_reload;
pub(super) use local::raft::share_report;
pub(super) use monitor::report_scripts;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::{Boot, ClientId, Instant, ServerId};
use raftkv_config::Settings;
use raftkv_proto::peer_note::CensusChunk;
use raftkv_replica::{Queue, Replica, TURN_AT_MOST, queue};
use waiting::{Cause, Timer, Waits, barrier};

use super::assembly::backend::Backend;
use super::effect::Effect;
use crate::clients::Clients;

/// All client commands between their arrival and their reply.
#[derive(Debug)]
pub(crate) struct Frontend {
    pub(crate) data: DataPath,
    pub(crate) waits: Waits,
    pub(crate) process: ProcessControl,
    /// Whether this node has, since it started, applied the entry that made it a member.
    was_admitted: bool,
}

impl Frontend {
    pub(crate) fn new(config: &Settings, boot: Boot, seed: u64) -> Frontend {
        let most_clients = config.limits.max_clients;
        Frontend {
            data: DataPath::new(config, boot, seed),
            waits: Waits::new(seed),
            process: ProcessControl { most_clients, reloads: None },
            was_admitted: false,
        }
    }

    /// Whether more commands may be read from sockets.
    pub(crate) fn has_capacity(&self, clients: &Clients) -> bool {
        self.data.gateway.has_capacity()
            && self.data.reads.has_capacity()
            && clients.parked_bytes().by_node < scaled(limits::GATEWAY_WAITING_BYTES)
    }

    /// Whether no client is waiting for a reply.
    pub(crate) fn is_idle(&self) -> bool {
        self.data.is_idle() && self.waits.is_idle()
    }

    /// Whether a refusal would be decided on the local state now, without a read barrier.
    pub(crate) fn skips_barriers(&self, backend: &Backend) -> bool {
        barrier::refuses_at_once(&self.data, backend)
    }

    /// Fails the commands that have been undecided for too long, or all of them if `is_exiting`.
    pub(crate) fn time_out(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        is_exiting: bool,
        effects: &mut Vec<Effect>,
    ) {
        if self.data.time_out(backend, now, is_exiting, effects) {
            self.waits.barriers.release(&mut self.data, backend, effects);
        }
        if is_exiting {
            self.waits.kills.time_out_all(&mut self.waits.timers, &mut backend.clients, effects);
        }
    }

    /// Answers confirmed reads, and releases the commands that have waited for a barrier.
    #[inline]
    pub(crate) fn release_reads(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        if self.data.reads.has_pending() {
            let readable = self.waits.blocking.readable_through(backend.replica.last_applied());
            self.data.answer_reads(backend, now, readable, effects);
        }
        self.waits.barriers.release(&mut self.data, backend, effects);
    }

    /// Answers a paused script's call of a command about this node, such as `INFO`.
    #[inline]
    pub(crate) fn answer_script(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let Frontend { data, waits, process, .. } = self;
        local::scripts::answer_script((data, waits, process), backend, now, effects);
    }

    /// Closes this turn's write batch and read group.
    pub(crate) fn seal_turn(&mut self, backend: &mut Backend, now: Instant) {
        if !backend.clients.logins.is_empty() {
            self.waits.barriers.confirm_logins(&mut self.data, backend, now);
        }
        self.data.seal_turn(&backend.replica, now);
    }

    /// Enforces a change of users. It runs after each applied entry, before its changes are
    /// delivered.
    #[inline(always)]
    pub(crate) fn follow_users(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let gateway = &mut self.data.gateway;
        if backend.auth.follow(&backend.replica) {
            if gateway.id().is_none() {
                // These writes were accepted before the node knew that the cluster has users.
                gateway.time_out(now, Duration::ZERO, &mut backend.clients, effects);
            }
            access::enforce(backend, effects);
        }
        if !self.was_admitted {
            access::cut_off_early_listeners(backend, effects);
            self.was_admitted = gateway.id().is_some() && backend.repairing().is_none();
        }
    }

    /// Handles a `census` note, and answers a peer's question once it is complete.
    pub(crate) fn receive_census(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        from: ServerId,
        chunk: CensusChunk<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let waits = &mut self.waits;
        if let Some(query) = waits.census.receive(&mut waits.timers, from, chunk)
            && let Some(args) = query.args()
            && let Some(reply) = local::answer_peer(waits, backend, now, args, effects)
        {
            query.answer(backend, from, reply, effects);
        }
    }

    /// The leader or the term has changed.
    pub(crate) fn leader_changed(&mut self, replica: &Replica) {
        self.data.resend_all(replica);
        self.data.reads.forget_remote();
        self.data.busy.is_held_by_leader = false;
        self.waits.timers.stop(&Timer::LeaderBusy);
        self.waits.blocking.restart_deferrals(&mut self.waits.timers);
    }

    /// The node is shutting down, so the commands that `CLIENT PAUSE` holds will never run.
    pub(crate) fn stop(&mut self, now: Instant) {
        self.waits.pause.make_permanent(&mut self.waits.timers, now);
    }

    /// Disconnects blocked, subscribed and tracking clients, because this node sees no changes.
    pub(crate) fn disconnect_listeners(
        &mut self,
        backend: &mut Backend,
        effects: &mut Vec<Effect>,
    ) {
        self.waits.cancel_all(backend, Cause::Unavailable, effects);
        backend.subscriptions.invalidate_caches(&mut backend.clients, effects);
        backend.subscriptions.etcd.report_outage(&mut backend.clients, effects);
        for id in backend.clients.select(|id, _| backend.subscriptions.is_listener(id)) {
            backend.clients.close(id, effects);
        }
    }

    /// A client's unread replies have crossed the backpressure threshold, in either direction.
    pub(crate) fn client_behind(
        &mut self,
        clients: &mut Clients,
        now: Instant,
        id: ClientId,
        is_behind: bool,
    ) {
        clients.note_behind(id, is_behind);
        clients.reassign_parked(id, self.waits.pause.holds(now, true));
        if !is_behind {
            self.data.reads.resume(now, id);
        }
    }

    /// Follows the cluster's `CLIENT PAUSE`. Its end releases the batches that the leader has dropped.
    #[inline]
    pub(crate) fn follow_pause(&mut self, backend: &mut Backend, now: Instant) {
        let (Backend { clients, replica, .. }, waits) = (backend, &mut self.waits);
        let has_ended = waits.pause.follow_cluster(&mut waits.timers, clients, replica, now);
        if replica.take_resumption(now) || has_ended {
            self.data.resend_all(replica);
        }
        self.data.busy.is_paused = waits.pause.covers_cluster(now);
    }

    /// A client has closed its side of the connection.
    pub(crate) fn client_half_closed(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        effects: &mut Vec<Effect>,
    ) {
        let has_given_up = backend.clients.note_departure(now, id, true);
        backend.clients.resume_copy(id);
        if let Some(client) = backend.clients.find(id) {
            client.is_half_closed = true;
        }
        if has_given_up {
            backend.clients.take_parked(id);
            backend.clients.close(id, effects);
        }
        self.waits.cancel(backend, id, Cause::HalfClosed, effects);
        self.data.busy.given_up.extend(has_given_up.then_some(id));
    }

    pub(crate) fn client_gone(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        effects: &mut Vec<Effect>,
    ) {
        let has_given_up = backend.clients.note_departure(now, id, false);
        self.data.busy.given_up.extend(has_given_up.then_some(id));
        self.waits.cancel(backend, id, Cause::Disconnected, effects);
        self.data.reads.forget(id);
        backend.subscriptions.leave(id);
        backend.clients.leave(id);
    }

    pub(crate) fn queues(&self, clients: &Clients) -> [Queue; 11] {
        let (batches, batch_bytes) = self.data.gateway.pending_held();
        let (waiting, waiting_bytes) = self.data.gateway.waiting_held();
        let (groups, group_bytes, remote) = self.data.reads.held();
        // All parked commands may be released in one turn.
        let waiting_most = 2 * (scaled(limits::GATEWAY_WAITING_BYTES) + TURN_AT_MOST);
        // Each script is a batch. A turn takes commands from sockets and from parked ones.
        let waiting_batches_most =
            limits::GATEWAY_WINDOW_BATCHES + scaled(limits::TURN_BYTES) / limits::ARG_COST_BYTES;
        let window_most = scaled(limits::GATEWAY_WINDOW_BYTES) + TURN_AT_MOST;
        let (parked, clients) = (clients.parked_bytes(), clients);
        [
            queue("GATEWAY_WINDOW_BATCHES", batches, limits::GATEWAY_WINDOW_BATCHES),
            queue("GATEWAY_WINDOW_BYTES", batch_bytes, window_most),
            queue("GATEWAY_WINDOW_BATCHES (waiting)", waiting, waiting_batches_most),
            queue("GATEWAY_WAITING_BYTES", waiting_bytes + parked.by_node, waiting_most),
            queue("HELD_BYTES", parked.by_clients, scaled(limits::HELD_BYTES)),
            queue("GATEWAY_READ_GROUPS", groups, limits::GATEWAY_READ_GROUPS),
            queue("GATEWAY_WAITING_BYTES (reads)", group_bytes, waiting_most),
            queue("LEADER_READ_REQUESTS", remote, limits::LEADER_READ_REQUESTS),
            // Each client may receive one turn's changes beyond the limit.
            queue("PUSHED_BYTES", clients.pushed_bytes(), 2 * scaled(limits::PUSHED_BYTES)),
            queue("TRANSACTIONS_BYTES", clients.block_bytes(), clients.most_block_bytes()),
            // Each client waits for one thing at a time.
            queue(
                "WAITING_CLIENTS",
                self.waits.progress.len(),
                clients.len().min(limits::WAITING_CLIENTS),
            ),
        ]
    }
}

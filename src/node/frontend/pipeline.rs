//! Routes each connection's commands in order, and parks those that cannot be routed yet.
//!
//! The commands that a connection has sent in one turn are a *run*. A run that contains a write
//! joins the open batch whole, reads included, and so does a read after an unapplied write. A run
//! of reads takes a read index instead. A write that arrives while such a read is unanswered is
//! parked, because the read could otherwise see it.
//!
//! Some commands divide a run into *segments*, which are routed or parked separately. For example,
//! `SET a 1`, `WAIT 1 0`, `GET a` has three: `WAIT` must know the write's log index, so it is
//! parked until `SET` is answered, and then it blocks the connection, so `GET` is parked again.

use std::ops::Range;

use smallvec::SmallVec;

use super::dispatch::{Known, is_ordinary};
use super::gate::{Gate, awaits_messages, gate, is_watch};
use super::resolved::{Resolved, resolve};
use super::transaction::has_write;
use super::{Frontend, access};
use crate::kv::dispatch::{Flags, ReadMode, Task, Trait, during};
use crate::limits::{self, scaled};
use crate::node::backend::Backend;
use crate::node::clients::{Client, Clients, Obstacle, State, large_pop_bytes};
use crate::node::effect::Effect;
use crate::node::requests::Requests;
use crate::proto::message::GrowthRefusal;
use crate::testing::bugs::{Mutation, is_on};
use crate::testing::{Mark, reached};
use crate::types::{ClientId, Instant};

impl Frontend {
    /// Handles all client requests of a turn.
    pub fn handle_requests(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        batch: &Requests,
        effects: &mut Vec<Effect>,
    ) {
        self.data.renew_budget(backend);
        self.hidden_store_until = backend.replica.store().work().until(limits::TURN_WORK * 4);
        for (id, context) in batch.http_contexts() {
            let Some(client) = backend.clients.find(*id) else { continue };
            client.is_http = true;
            client.settings.database = context.database;
            client.settings.read_mode =
                context.read_mode.unwrap_or(ReadMode::of_node(&backend.config));
            backend.telemetry.tracer.set_parent(*id, context.trace_parent);
            access::log_in_http(backend, now, *id, context.credentials.as_deref());
        }
        batch.incomplete().iter().for_each(|id| backend.clients.note_part(*id));
        self.route_requests(backend, now, batch, effects);
    }

    /// Routes the parked commands of the scheduled connections, up to one turn's input limit.
    #[inline]
    pub fn run_scheduled(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        // A fresh budget guarantees progress, whatever this turn has already done.
        self.data.renew_budget(backend);
        if !backend.clients.has_scheduled() {
            return;
        }
        let mut scheduled = backend.clients.take_scheduled().into_iter();
        let mut cost = 0;
        while cost < scaled(limits::TURN_BYTES)
            && !self.data.is_budget_spent(backend)
            && let Some(id) = scheduled.next()
        {
            let mut parked = backend.clients.take_parked(id);
            let rest = parked.split_off_excess(scaled(limits::TURN_BYTES) - cost);
            cost += parked.cost();
            self.route_requests(backend, now, &parked, effects);
            if !rest.is_empty() {
                reached(Mark::ParkedInParts);
                backend.clients.postpone(id, (&rest, 0..rest.len()), &mut backend.notices, effects);
            }
        }
        backend.clients.reschedule(scheduled);
    }

    /// Whether a local command must wait for a later turn.
    fn lacks_budget(&self, backend: &Backend, request: &Resolved<'_>) -> bool {
        match self.data.is_store_busy(backend) && request.ignores_store(backend) {
            // Such a command has a larger budget of its own. A long read has usually spent the
            // ordinary one, and a parked command would not be routed before the store is free
            // again.
            true => backend.replica.store().work().is_over(self.hidden_store_until),
            false => self.data.is_budget_spent(backend),
        }
    }

    /// Splits a batch of requests into runs and routes each.
    fn route_requests(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        batch: &Requests,
        effects: &mut Vec<Effect>,
    ) {
        for (client, run) in batch.runs() {
            backend.clients.note_arrival(now, client);
            self.route_run(backend, now, client, batch, run, effects);
        }
    }

    /// Routes one connection's run. It is split into segments before a command that depends on
    /// earlier ones, and after one that may block.
    fn route_run(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        batch: &Requests,
        run: Range<usize>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(client) = backend.clients.find(id) else {
            return;
        };
        if client.closing {
            return;
        }
        client.profile.active = now;
        let resolved: SmallVec<Resolved<'_>, 1> = run
            .clone()
            .map(|position| resolve(batch, position, backend.replica.panics()))
            .collect();
        if self.data.gateway.has_load() && is_light(client, &resolved, now) {
            self.data.gateway.note_light_client(now);
        }
        let mut begin = 0;
        while begin < resolved.len() {
            let rest = &resolved[begin..];
            let cuts = |pair: &[Resolved<'_>]| {
                // Consecutive commands that unsubscribe, or that watch, share one read barrier.
                pair[0].affects_later()
                    || pair[1].has(Trait::AwaitsEarlier)
                        && !pair.iter().all(|it| it.has(Trait::Unsubscribes))
                        && !pair.iter().all(|it| it.command().is_some_and(is_watch))
            };
            let count = rest.windows(2).position(cuts).map_or(rest.len(), |last| last + 1);
            let places = run.start + begin..run.start + begin + count;
            self.route_segment(backend, now, id, &rest[..count], (batch, places), effects);
            begin += count;
        }
    }

    /// Routes or parks one segment of a run.
    fn route_segment(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        resolved: &[Resolved<'_>],
        (batch, places): (&Requests, Range<usize>),
        effects: &mut Vec<Effect>,
    ) {
        // With full disks, a write that grows the store is refused without the log. It must not
        // count as a write here, or the reads beside it would wait for a batch that cannot be
        // appended.
        let growth_refusal = backend.growth_refusal();
        let is_disk_full = growth_refusal == Some(GrowthRefusal::Disk);
        let is_node_usual = growth_refusal.is_none()
            && !backend.is_halted()
            && backend.replica.accepts_every_command()
            && access::is_unchecked(backend, id)
            && !backend.subscriptions.has_unfinished_changes();
        let taken = resolved.iter().filter(|request| !(is_disk_full && request.grows()));
        let Some(client) = backend.clients.find(id) else {
            return;
        };
        let has_write = client.is_proxied && taken.clone().any(Resolved::is_numbered_by_proxy)
            || has_write(client, taken.filter_map(Resolved::command));
        client.burst.may_park_write |=
            has_write && !resolved.iter().any(|request| matches!(request, Resolved::InSession(..)));
        let is_paused = self.waits.pause.holds(now, has_write)
            && !resolved.iter().all(|it| it.has(Trait::Probes));
        let obstacle = find_obstacle(client, &resolved[0], has_write, is_paused);
        if obstacle.is_some() || client.state() != State::Ready {
            let obstacle = obstacle.unwrap_or(Obstacle::EarlierReads);
            return backend.clients.park(
                id,
                (batch, places),
                obstacle,
                &mut backend.notices,
                effects,
            );
        }
        let follows_write = client.writing > 0 && !is_on(Mutation::ReadOvertakesWrite);
        if follows_write && !has_write {
            reached(Mark::ReadJoinsBatch);
        }
        let in_batch = has_write || follows_write;
        // In the usual case no data command needs a barrier, so the gate is skipped. Any other
        // command may change that, for example by logging in.
        let mut skips_gate = is_node_usual && client.barrier.is_none();
        let is_ordinary = skips_gate && is_ordinary(backend, id);
        let known = Known { is_permitted: true, is_ordinary, growth_refusal: None };
        let may_pop_large = has_write && backend.replica.store().largest_value_bytes() > 0;
        for (position, request) in places.clone().zip(resolved) {
            let rest = position..places.end;
            if request.needs_budget() && self.lacks_budget(backend, request)
                || !skips_gate && awaits_subscriptions(backend, id, request)
            {
                return backend.clients.postpone(id, (batch, rest), &mut backend.notices, effects);
            }
            if may_pop_large && !reserve_reply(backend, id, request) {
                // The node causes the wait for a commit, so that must not get the client closed.
                let obstacle = match backend.clients.get(id).is_some_and(|it| it.writing > 0) {
                    true => Obstacle::EarlierCommands,
                    false => Obstacle::LargePop,
                };
                let notices = &mut backend.notices;
                return backend.clients.park(id, (batch, rest), obstacle, notices, effects);
            }
            if let Resolved::Command(command, args) = request
                && skips_gate
                && command.is_data()
            {
                debug_assert!(matches!(
                    gate(&self.data, backend, id, (command, *args)),
                    Gate::Open { .. }
                ));
                backend.telemetry.count_command();
                let call = (*command, *args);
                during(Task::Serve(*args), || {
                    self.dispatch(backend, now, (id, known), call, in_batch, effects)
                });
            } else if request.has(Trait::Unsubscribes) && awaits_messages(backend, id) {
                return backend.clients.postpone(id, (batch, rest), &mut backend.notices, effects);
            } else if let Err(reason) = during(request.task(), || {
                self.route_request(backend, now, id, request, in_batch, effects)
            }) {
                self.waits.barriers.begin(&mut self.data, backend, now, id, Some(reason));
                let obstacle = Obstacle::Barrier { commands: rest.len() };
                return backend.clients.park(
                    id,
                    (batch, rest),
                    obstacle,
                    &mut backend.notices,
                    effects,
                );
            } else {
                skips_gate = false;
                if request.has(Trait::OpensTransaction) {
                    close_if_proxied_multi_failed(&mut backend.clients, id, effects);
                }
            }
            if self.data.has_filled_window {
                self.data.has_filled_window = false;
                let rest = position + 1..places.end;
                if !rest.is_empty() {
                    let (obstacle, notices) = (Obstacle::ScriptWindow, &mut backend.notices);
                    backend.clients.park(id, (batch, rest), obstacle, notices, effects);
                }
                return;
            }
        }
    }
}

/// Whether a run has a few small commands on data, and is not the end of a long pipeline.
fn is_light(client: &Client, run: &[Resolved<'_>], now: Instant) -> bool {
    let bytes = |request: &Resolved<'_>| match request {
        Resolved::Command(command, args) | Resolved::InSession(_, command, args) => {
            usize::from(command.is_data()) * args.encoded().len()
        }
        _ => 0,
    };
    client.writing == 0
        && !client.burst.was_throttled(now)
        && run.len() <= 8
        && (1..=limits::LIGHT_REQUEST_BYTES).contains(&run.iter().map(bytes).sum())
}

/// Whether a command must wait until an earlier change of subscriptions is complete.
#[inline]
fn awaits_subscriptions(backend: &Backend, id: ClientId, request: &Resolved<'_>) -> bool {
    let call = match request {
        Resolved::Command(command, args) | Resolved::InSession(_, command, args) => {
            Some((*command, *args))
        }
        _ => None,
    };
    backend.subscriptions.has_unfinished_changes() && backend.subscriptions.delays(id, call)
}

/// Reserves memory for the large elements that a command may pop. Returns `false` if it must wait.
#[cold]
fn reserve_reply(backend: &mut Backend, id: ClientId, request: &Resolved<'_>) -> bool {
    let (call, may_block) = match request {
        Resolved::Command(command, args) => ((*command, *args), true),
        Resolved::InSession(mark, command, args) => ((*command, *args), mark.session.is_pooled()),
        _ => return true,
    };
    let Some(client) = backend.clients.get(id) else { return true };
    let (store, scope) = (backend.replica.store(), client.scope());
    let bytes: usize = match &client.block.transaction {
        Some(queued) if request.has(Trait::RunsTransaction) => {
            queued.valid_commands().map(|call| large_pop_bytes(store, scope, call)).sum()
        }
        Some(_) => 0,
        // A waiter reserves memory for each of its attempts.
        None if may_block && call.0.flags.contains(Flags::BLOCKING) => 0,
        None => large_pop_bytes(store, scope, call),
    };
    bytes == 0 || backend.clients.reserve_pop(id, bytes)
}

/// A proxy numbers only the `EXEC` of a transaction. If `MULTI` is refused, the commands after it
/// must therefore not run.
fn close_if_proxied_multi_failed(clients: &mut Clients, id: ClientId, effects: &mut Vec<Effect>) {
    let has_failed = clients.get(id).is_some_and(|it| it.is_proxied && it.block.queued().is_none());
    if has_failed && !is_on(Mutation::ProxiedMultiMayFail) {
        clients.close(id, effects);
    }
}

/// What keeps a segment that starts with `first` from being routed now, if its connection is ready.
#[inline]
fn find_obstacle(
    client: &Client,
    first: &Resolved<'_>,
    has_write: bool,
    is_paused: bool,
) -> Option<Obstacle> {
    if is_paused {
        Some(Obstacle::Pause)
    } else if client.reading == 0 && client.writing == 0 {
        None
    } else if client.scripts.is_full() {
        Some(Obstacle::ScriptWindow)
    } else if first.has(Trait::AwaitsEarlier) || client.is_uploading {
        Some(Obstacle::EarlierCommands)
    } else {
        let follows_read = has_write && client.reading > 0 && !is_on(Mutation::WriteOvertakesRead);
        follows_read.then_some(Obstacle::EarlierReads)
    }
}

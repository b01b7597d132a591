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

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached};
use raftkv_base::types::{ClientId, Instant};
use raftkv_commands::{Flags, Trait};
use raftkv_kv::commands::server::connection::default_read_mode;
use raftkv_kv::dispatch::during;
use raftkv_proto::message::GrowthRefusal;
use smallvec::SmallVec;

use super::admission::{Admission, Condition, Modes, Verdict, Wait, is_watch};
use super::resolved::{Resolved, resolve};
use super::transaction::has_write;
use super::waiting::Timer;
use super::{Frontend, access};
use crate::assembly::backend::Backend;
use crate::clients::{Barrier, Client, Clients, Obstacle, State, large_pop_bytes};
use crate::effect::Effect;
use crate::requests::Requests;

impl Frontend {
    /// Handles all client requests of a turn.
    pub(crate) fn handle_requests(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        batch: &Requests,
        effects: &mut Vec<Effect>,
    ) {
        self.data.renew_budget(backend);
        self.data.renew_hidden_store_budget(backend.replica.outline());
        for (id, context) in batch.http_contexts() {
            let Some(client) = backend.clients.find(*id) else { continue };
            client.is_http = true;
            client.settings.database = context.database;
            client.settings.read_mode =
                context.read_mode.unwrap_or(default_read_mode(&backend.config));
            backend.telemetry.tracer.set_parent(*id, context.trace_parent);
            access::log_in_http(backend, now, *id, context.credentials.as_ref());
        }
        batch.incomplete().iter().for_each(|id| backend.clients.note_part(*id));
        backend.clients.note_batch(now, batch);
        self.route_requests(backend, now, batch, effects);
    }

    /// Routes the parked commands of the scheduled connections, up to one turn's input limit.
    #[inline]
    pub(crate) fn run_scheduled(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        // A fresh budget guarantees progress, whatever this turn has already done.
        self.data.renew_budget(backend);
        while let Some(id) = backend.clients.resumed_copies.pop() {
            if backend.clients.get(id).is_some_and(|it| it.state() == State::Parked(Obstacle::Copy))
            {
                let parked = backend.clients.take_parked(id);
                self.data.renew_hidden_store_budget(backend.replica.outline());
                self.route_requests(backend, now, &parked, effects);
            }
        }
        if !backend.clients.has_scheduled() {
            return;
        }
        let mut scheduled = backend.clients.take_scheduled().into_iter();
        let mut cost = 0;
        while cost < scaled(limits::TURN_BYTES)
            && !self.data.is_budget_spent(&backend.replica)
            && let Some(id) = scheduled.next()
        {
            let answered = backend.clients.get(id).map_or(0, Client::answered_in_chain);
            (0..answered).for_each(|_| backend.telemetry.count_command());
            let mut parked = backend.clients.take_parked(id);
            let rest = parked.split_off_excess(scaled(limits::TURN_BYTES) - cost);
            cost += parked.cost();
            self.route_requests(backend, now, &parked, effects);
            if !rest.is_empty() {
                reached(Mark::ParkedInParts);
                backend.clients.park(id, (&rest, 0..rest.len()), Obstacle::Turn, effects);
            }
        }
        backend.clients.reschedule(scheduled);
    }

    /// Splits a batch of requests into runs, and those into segments: before a command that depends
    /// on earlier ones, and after one that may block.
    fn route_requests(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        batch: &Requests,
        effects: &mut Vec<Effect>,
    ) {
        self.data.drop_abandoned_writes(&mut backend.clients, effects);
        let mut condition = Condition::of(backend, self.was_admitted);
        let mut resolved = SmallVec::<Resolved<'_>, 1>::new();
        for (id, run) in batch.runs() {
            backend.clients.note_arrival(now, id);
            let Some(client) = backend.clients.find(id).filter(|client| !client.closing) else {
                continue;
            };
            client.profile.active = now;
            resolved.clear();
            resolved.reserve(run.len());
            for position in run.clone() {
                resolved.push(resolve(batch, position, backend.replica.panics()));
            }
            if self.data.gateway.has_load() && is_light(client, &resolved, now) {
                self.data.gateway.note_light_client(now);
            }
            let mut start = run.start;
            for segment in resolved.chunk_by(share_segment) {
                let mut rest = segment;
                let wait = self.route_segment(backend, now, id, &mut rest, &mut condition, effects);
                start += segment.len();
                let waiting = start - rest.len()..start;
                let obstacle = match wait {
                    None => continue,
                    Some(Wait::For(obstacle)) => {
                        self.chain_pop(backend, now, id, &rest[0], &condition, effects);
                        obstacle
                    }
                    Some(Wait::Barrier(reason)) => {
                        self.waits.barriers.begin(&mut self.data, backend, now, id, Some(reason));
                        Obstacle::Barrier {
                            commands: covered(&resolved[waiting.start - run.start..]),
                        }
                    }
                };
                backend.clients.park(id, (batch, waiting), obstacle, effects);
            }
        }
    }

    /// Routes a segment's commands and removes them from `rest`, until one must wait.
    fn route_segment(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        rest: &mut &[Resolved<'_>],
        condition: &mut Condition,
        effects: &mut Vec<Effect>,
    ) -> Option<Wait> {
        // With full disks, a write that grows the store is refused without the log. It must not
        // count as a write here, or the reads beside it would wait for a batch that cannot be
        // appended.
        let is_disk_full = condition.growth_refusal == Some(GrowthRefusal::Disk);
        let taken = rest.iter().filter(|request| !(is_disk_full && request.grows()));
        let client = backend.clients.find(id)?;
        let has_write = client.is_proxied && taken.clone().any(Resolved::is_numbered_by_proxy)
            || has_write(client, taken.filter_map(Resolved::command));
        client.burst.may_park_write |= has_write && rest.iter().all(|it| it.mark().is_none());
        let is_paused =
            self.waits.pause.holds(now, has_write) && !rest.iter().all(|it| it.has(Trait::Probes));
        if let Some(obstacle) = find_obstacle(client, &rest[0], has_write, is_paused) {
            return Some(Wait::For(obstacle));
        }
        let follows_write = client.writing > 0 && !is_on(Mutation::ReadOvertakesWrite);
        if follows_write && !has_write {
            reached(Mark::ReadJoinsBatch);
        }
        let in_batch = has_write || follows_write;
        let may_pop_large = has_write && backend.replica.outline().largest_value_bytes() > 0;
        let mut modes = None;
        while let [request, later @ ..] = *rest {
            let client = backend.clients.get(id).filter(|client| !client.closing)?;
            debug_assert_eq!(*condition, Condition::of(backend, self.was_admitted));
            let known = *modes.get_or_insert_with(|| Modes::of(backend, id, client));
            let wait = during(request.task(), || {
                let (client, data) = (backend.clients.get(id)?, &self.data);
                let admission = Admission { backend, data, condition, id, client, modes: known };
                let verdict = admission.admit(request);
                let obstacle = match verdict {
                    Verdict::Wait(wait) => return Some(wait),
                    Verdict::Local | Verdict::Data
                        if !backend.clients.abandoned.is_empty()
                            && let Resolved::Command(call, None) = request
                            && let Some(until) = backend.clients.holds_copy(now, id, *call) =>
                    {
                        self.waits.timers.set(Timer::Copy(id), until);
                        Some(Obstacle::Copy)
                    }
                    Verdict::Local if request.has(Trait::Unsubscribes) => {
                        await_messages(backend, id)
                    }
                    Verdict::Local | Verdict::Data if may_pop_large => {
                        reserve_reply(backend, id, request)
                    }
                    _ => None,
                };
                if obstacle.is_none() {
                    self.dispatch(backend, now, id, (request, verdict), in_batch, effects);
                }
                obstacle.map(Wait::For)
            });
            if wait.is_some() {
                return wait;
            }
            if !request.command().is_some_and(|command| command.is_data()) {
                (*condition, modes) = (Condition::of(backend, self.was_admitted), None);
                if request.has(Trait::OpensTransaction) {
                    close_if_proxied_multi_failed(&mut backend.clients, id, effects);
                }
            }
            *rest = later;
        }
        None
    }
}

#[inline]
fn share_segment(one: &Resolved<'_>, next: &Resolved<'_>) -> bool {
    // Consecutive commands that unsubscribe share one read barrier.
    !one.affects_later()
        && (!next.has(Trait::AwaitsEarlier)
            || [one, next].iter().all(|it| it.has(Trait::Unsubscribes)))
}

/// How many commands share the read barrier of the first: its segment and, after a `WATCH`, the
/// following segments that start with one.
fn covered(commands: &[Resolved<'_>]) -> usize {
    let watches = |it: &Resolved<'_>| it.command().is_some_and(is_watch);
    let is_covered = |[one, next]: &&[Resolved<'_>; 2]| {
        share_segment(one, next) || !one.affects_later() && watches(&commands[0]) && watches(next)
    };
    1 + commands.array_windows().take_while(is_covered).count()
}

/// Whether a run has a few small commands on data, and is not the end of a long pipeline.
fn is_light(client: &Client, run: &[Resolved<'_>], now: Instant) -> bool {
    let calls = run.iter().filter_map(Resolved::call).filter(|(command, _)| command.is_data());
    client.writing == 0
        && !client.burst.was_throttled(now)
        && run.len() <= 8
        && (1..=limits::LIGHT_REQUEST_BYTES)
            .contains(&calls.map(|(_, args)| args.encoded().len()).sum())
}

/// Makes a command that ends subscriptions, and that has passed its barrier, wait for the delivery of
/// the messages before it.
fn await_messages(backend: &mut Backend, id: ClientId) -> Option<Obstacle> {
    let has_messages = backend.has_visible_state() && backend.subscriptions.is_subscriber(id);
    let client = backend.clients.find(id).filter(|_| has_messages)?;
    let (Barrier::Passed(index), _) = client.barrier? else { return None };
    // All commands that need the same entries share one position, so that later messages cannot
    // prolong the wait.
    let (index, history) = (index.max(client.last_write), backend.replica.outline().history());
    let kept = client.unsubscribes_at.filter(|(needed, _)| *needed == index);
    let (_, end) = *client.unsubscribes_at.insert(kept.unwrap_or((index, history.end())));
    (backend.subscriptions.delivered_to(id, history) < end).then_some(Obstacle::Turn)
}

/// Reserves memory for the large elements that a command may pop, or else makes it wait.
#[cold]
fn reserve_reply(backend: &mut Backend, id: ClientId, request: &Resolved<'_>) -> Option<Obstacle> {
    let (call, client) = request.call().zip(backend.clients.get(id))?;
    let may_block = request.mark().is_none_or(|mark| mark.session.is_pooled());
    // The node causes the wait for a commit, so that must not get the client closed.
    let obstacle = if client.writing > 0 { Obstacle::EarlierCommands } else { Obstacle::LargePop };
    let (store, scope) = (backend.replica.uncommitted_store(), client.scope());
    let bytes: usize = match &client.block.transaction {
        Some(queued) if request.has(Trait::RunsTransaction) => {
            queued.valid_commands().map(|call| large_pop_bytes(store, scope, call)).sum()
        }
        Some(_) => 0,
        // A waiter reserves memory for each of its attempts.
        None if may_block && call.0.flags.contains(Flags::BLOCKING) => 0,
        None => large_pop_bytes(store, scope, call),
    };
    (bytes > 0 && !backend.clients.reserve_pop(id, bytes)).then_some(obstacle)
}

/// A proxy numbers only the `EXEC` of a transaction. If `MULTI` is refused, the commands after it
/// must therefore not run.
fn close_if_proxied_multi_failed(clients: &mut Clients, id: ClientId, effects: &mut Vec<Effect>) {
    let has_failed = clients.get(id).is_some_and(|it| it.is_proxied && it.block.queued().is_none());
    if has_failed && !is_on(Mutation::ProxiedMultiMayFail) {
        clients.close(id, effects);
    }
}

/// What keeps a segment that starts with `first` from being routed now.
#[inline]
fn find_obstacle(
    client: &Client,
    first: &Resolved<'_>,
    has_write: bool,
    is_paused: bool,
) -> Option<Obstacle> {
    if is_paused {
        Some(Obstacle::Pause)
    } else if client.state() != State::Ready {
        Some(Obstacle::EarlierReads)
    } else if client.reading == 0 && client.writing == 0 {
        None
    } else if first.has(Trait::AwaitsEarlier) || client.has_full_window() {
        Some(Obstacle::EarlierCommands)
    } else {
        let follows_read = has_write && client.reading > 0 && !is_on(Mutation::WriteOvertakesRead);
        follows_read.then_some(Obstacle::EarlierReads)
    }
}

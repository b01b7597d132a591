//! Acts on the verdict on a command: opens its reply slot, and refuses it, queues it or passes it to
//! its handler.

use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{ClientId, Instant};
use raftkv_commands::{CommandArgs, Flags, Trait};
use raftkv_kv::HANDLERS;
use raftkv_kv::dispatch::{Executor, ReadContext};
use raftkv_kv::engine::work::Until;
use raftkv_kv::panic_site::REFUSAL;
use raftkv_proto::reply::Reply;

use super::admission::{Refusal, Verdict};
use super::data::Routing;
use super::local::NodeCall;
use super::monitor::{show_invalid, show_monitors};
use super::resolved::Resolved;
use super::transaction::{queue_command, queue_invalid, refuse_in_transaction};
use super::waiting::{Cause, Waits};
use super::{Frontend, access};
use crate::assembly::backend::Backend;
use crate::clients::Origin;
use crate::effect::Effect;

/// The reply to a proxy's pop that was not chained, or has found nothing; see `chain.rs`.
const NOT_CHAINED: &str = "SESSIONGAP the pop has to wait; the command was not executed";
const PANICKED_IN_DOUBT: &str = "INDOUBT this command has crashed a node, so it is refused; an \
    earlier copy may have been executed";

impl Frontend {
    /// Handles a request that need not wait. See [`Routing::in_batch`].
    #[inline(always)]
    pub(super) fn dispatch(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        (request, verdict): (&Resolved<'_>, Verdict),
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) {
        backend.telemetry.count_command();
        if let Resolved::Malformed("") = request {
            return backend.clients.close(id, effects);
        }
        #[cfg(feature = "testing")]
        raftkv_base::testing::panics::trip(
            "route",
            request.call().iter().flat_map(|it| it.1.iter()),
        );
        let (origin, barrier) = backend.clients.open_slot(id, request.call());
        // As in Redis, a refused command uses up a `CLIENT CACHING` too. In a transaction, `EXEC` does.
        if !backend.subscriptions.trackers.is_empty()
            && !request.has(Trait::KeepsCachingChoice)
            && let Some(client) = backend.clients.get(id)
            && (client.block.transaction.is_none() || request.has(Trait::NeverQueued))
        {
            backend.subscriptions.trackers.note_command(origin, client.oldest());
        }
        if let Verdict::Refuse(refusal) = verdict {
            return refuse(backend, now, origin, (request, refusal), effects);
        }
        let call @ (command, args) = request.call().expect("it was admitted");
        let routing = &Routing { mark: request.mark(), in_batch, barrier };
        backend.note_needs(id, call, routing.mark.is_some());
        match verdict {
            Verdict::Data
                if command.flags.contains(Flags::BLOCKING)
                    && backend.clients.get(id).is_some_and(|it| request.must_be_chained(it))
                    && !is_on(Mutation::UnchainedPopWaits) =>
            {
                let refusal = Refusal::Error(Reply::Error(NOT_CHAINED.into()));
                return refuse(backend, now, origin, (request, refusal), effects);
            }
            Verdict::Data => self.route_data(backend, now, origin, call, routing, effects),
            Verdict::Queue => {
                let reply = queue_command(backend, id, call, routing.mark.is_some());
                return backend.clients.answer(origin, reply, effects);
            }
            _ => {
                let Frontend { data, waits, process, .. } = self;
                let (slot, backend, effects) = (Some(origin), &mut *backend, &mut *effects);
                let mut call = NodeCall {
                    data,
                    waits,
                    process,
                    backend,
                    now,
                    id,
                    origin: slot,
                    routing,
                    effects,
                };
                if let Some(reply) = call.run(command, args) {
                    backend.replica.outline().work().add(reply.held_bytes());
                    backend.clients.answer(origin, reply, effects);
                }
            }
        }
        // This comes last, so that a client does not see the command that ended its own MONITOR.
        if !backend.subscriptions.monitors.is_empty() {
            show_monitors(backend, now, id, command, args, effects);
        }
    }

    #[inline(always)]
    fn route_data(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        call @ (command, args): CommandArgs<'_>,
        routing: &Routing,
        effects: &mut Vec<Effect>,
    ) {
        // Invalid arguments are refused here instead of in the log. A command in a session must be
        // logged anyway, so that it uses up its sequence number.
        if command.is_prechecked() && routing.mark.is_none() {
            let (store, now) = (backend.replica.uncommitted_store(), backend.replica.estimate(now));
            let context = ReadContext { store, now, rng: &self.data.rng, is_logged: false };
            let executor = Executor::for_read(&HANDLERS, &context, Until::UNLIMITED);
            if let Some(error) = executor.precheck(command, args) {
                return backend.clients.answer(origin, error, effects);
            }
        }
        let (Waits { blocking, timers, .. }, data) = (&mut self.waits, &mut self.data);
        if command.flags.contains(Flags::BLOCKING)
            && blocking.begin(timers, data, backend, now, (origin, call, routing), effects)
        {
            if backend.clients.get(origin.client).is_some_and(|client| client.is_half_closed) {
                self.waits.cancel(backend, origin.client, Cause::HalfClosed, effects);
            }
            return;
        }
        data.route(backend, now, origin, call, routing, effects);
        // An upload is not in the open batch, so no pop can follow it there.
        if !blocking.is_empty()
            && !command.flags.contains(Flags::BLOCKING)
            && backend.clients.get(origin.client).is_some_and(|client| !client.is_uploading)
        {
            blocking.hand_off(timers, data, backend, now, (origin.scope.database, call), effects);
        }
    }
}

#[cold]
fn refuse(
    backend: &mut Backend,
    now: Instant,
    origin: Origin,
    (request, refusal): (&Resolved<'_>, Refusal),
    effects: &mut Vec<Effect>,
) {
    let (id, call) = (origin.client, request.call().or_else(|| request.invalid_call()));
    let mut command = call.map(|(command, _)| command);
    let error = match (refusal, request) {
        (Refusal::Denied(denial), _) => access::deny(backend, now, id, denial),
        (Refusal::Error(reply), _) => reply,
        (Refusal::Invalid(error), _) => {
            let reply =
                queue_invalid(&mut backend.clients, id, error, call.expect("it is valid").1);
            return backend.clients.answer(origin, reply, effects);
        }
        (Refusal::Unresolved, Resolved::Invalid(error, args)) => {
            backend.clients.stats.count_invalid(*args, error.is_found_early());
            let is_queued = backend.clients.get(id).is_some_and(|it| it.block.queued().is_some());
            let reply = queue_invalid(&mut backend.clients, id, error.clone(), *args);
            backend.clients.answer(origin, reply, effects);
            if !is_queued {
                show_invalid(backend, now, id, error, *args, effects);
            }
            return;
        }
        (Refusal::Unresolved, Resolved::Panicked(_, panicked)) => {
            command = Some(panicked);
            Reply::Error(REFUSAL.into())
        }
        (Refusal::Unresolved, Resolved::Refused(error) | Resolved::Malformed(error)) => {
            Reply::Error((*error).to_owned().into())
        }
        (Refusal::Unresolved, Resolved::Command(..)) => unreachable!("a command is resolved"),
    };
    let mut reply = refuse_in_transaction(&mut backend.clients, id, command, error);
    // An earlier copy may have run through another node. A proxy finds that out from the log, but
    // other clients with a session take an error as final.
    if let Resolved::Panicked(Some(mark), command) = request
        && !mark.session.is_pooled()
        && (command.is_write() || command.has(Trait::RunsTransaction))
    {
        reply = Reply::Error(PANICKED_IN_DOUBT.into());
    }
    backend.clients.answer(origin, reply, effects);
    if let Resolved::Malformed(_) = request {
        backend.clients.close(id, effects);
    }
}

//! Checks one command and passes it to its handler.
//!
//! The order of the checks decides which error a client sees if several apply. First come those
//! that Redis makes before it queues a command in a transaction, such as permissions and
//! redirections. The command is then queued if a transaction is open. Otherwise it must pass the
//! checks on this node's condition, such as loading and the memory limit. A data command then takes
//! the [data path](super::data), and any other runs [locally](super::local).

use super::gate::{Gate, gate, size_error};
use super::local::NodeCall;
use super::monitor::{show_invalid, show_monitors};
use super::redirect::{may_redirect, redirection};
use super::resolved::Resolved;
use super::transaction::{abort_transaction, queue_command, queue_invalid, refuse_in_transaction};
use super::waiting::barrier::Reason;
use super::waiting::{Cause, Waits};
use super::{Frontend, access};
use crate::diagnosis::limits::SESSIONS;
use crate::kv::commands::data::mirror;
use crate::kv::dispatch::{CommandArgs, Executor, Expansion, Flags, ReadMode, Trait};
use crate::kv::engine::work::Until;
use crate::kv::error::CommandError;
use crate::kv::panic_site::REFUSAL;
use crate::kv::table::TABLE;
use crate::limits::{self, scaled};
use crate::node::backend::Backend;
use crate::node::clients::{Barrier, Clients, Origin};
use crate::node::effect::Effect;
use crate::node::replies::{left_behind, refusal};
use crate::proto::message::GrowthRefusal;
use crate::proto::reply::Reply;
use crate::testing::{Mark, reached};
use crate::types::{ClientId, Instant};

const PANICKED_IN_DOUBT: &str = "INDOUBT this command has crashed a node, so it is refused; an \
    earlier copy may have been executed";

/// What has been decided about a command before it is dispatched.
#[derive(Clone, Copy)]
pub(super) struct Known {
    pub is_permitted: bool,
    /// See [`is_ordinary`].
    pub is_ordinary: bool,
    pub growth_refusal: Option<GrowthRefusal>,
}

/// Whether a client's data commands need no check for the rare states of a connection or a node.
/// A data command cannot change that, so it is decided once for a pipeline.
pub(super) fn is_ordinary(backend: &Backend, id: ClientId) -> bool {
    backend.replica.accepts_every_command()
        && !backend.subscriptions.has(id)
        && !may_redirect(backend, id)
        && !backend.replica.store().is_mirror()
        && backend.refusal().is_none()
}

impl Frontend {
    /// Routes one request, unless it must wait for a read barrier.
    pub(super) fn route_request(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        request: &Resolved<'_>,
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Reason> {
        if request.command().is_none() {
            begin_request(backend, id);
        }
        match request {
            Resolved::Command(command, args) => {
                self.route_command(backend, now, id, (command, *args), in_batch, effects)?;
            }
            Resolved::InSession(mark, command, args) => {
                if let Some(client) = backend.clients.find(id) {
                    client.mark = Some(*mark);
                }
                let routed =
                    self.route_command(backend, now, id, (command, *args), in_batch, effects);
                if let Some(client) = backend.clients.find(id) {
                    client.mark = None;
                }
                routed?;
            }
            Resolved::Invalid(error, args) => {
                // As in Redis, a missing permission is reported before invalid arguments.
                if !access::is_unchecked(backend, id)
                    && let Ok(command) = TABLE.named(*args)
                    && command.takes(args.len())
                    && let Err(denied) = access::admit(
                        backend,
                        now,
                        id,
                        (command, *args),
                        (ReadMode::Linearizable, self.was_admitted),
                    )
                {
                    answer_now(&mut backend.clients, id, denied, effects);
                    return Ok(());
                }
                backend.clients.stats.count_invalid(*args, error.is_found_early());
                let is_queued =
                    backend.clients.find(id).is_some_and(|c| c.block.queued().is_some());
                let reply = queue_invalid(&mut backend.clients, id, error.clone(), *args);
                answer_now(&mut backend.clients, id, reply, effects);
                if !is_queued {
                    show_invalid(backend, now, id, error, *args, effects);
                }
            }
            Resolved::Panicked(mark, command) => {
                let refusal = Reply::Error(REFUSAL.into());
                let mut reply = refuse_in_transaction(&mut backend.clients, id, command, refusal);
                // An earlier copy may have run through another node. A proxy finds that out from
                // the log, but other clients with a session take an error as final.
                let writes = command.is_write() || command.has(Trait::RunsTransaction);
                if writes && mark.is_some_and(|mark| !mark.session.is_pooled()) {
                    reply = Reply::Error(PANICKED_IN_DOUBT.into());
                }
                answer_now(&mut backend.clients, id, reply, effects);
            }
            Resolved::Refused(error) => {
                // Like any other error at queueing time, this aborts the transaction.
                if let Some(client) = backend.clients.find(id) {
                    client.block.abort();
                }
                answer_now(
                    &mut backend.clients,
                    id,
                    Reply::Error((*error).to_owned().into()),
                    effects,
                );
            }
            Resolved::Malformed(error) => {
                if !error.is_empty() {
                    answer_now(
                        &mut backend.clients,
                        id,
                        Reply::Error((*error).to_owned().into()),
                        effects,
                    );
                }
                backend.clients.close(id, effects);
            }
        }
        Ok(())
    }

    #[inline]
    fn route_command(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        call: CommandArgs<'_>,
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Reason> {
        match gate(&self.data, backend, id, call) {
            Gate::Wait(reason) => return Err(reason),
            Gate::Open { is_permitted } => {
                if let Some(client) = backend.clients.find(id) {
                    client.is_covered = matches!(client.barrier, Some((Barrier::Passed(_), _)));
                }
                begin_request(backend, id);
                let growth_refusal =
                    backend.clients.get(id).and_then(|it| backend.growth_refusal_of(it, call));
                let known = Known { is_permitted, is_ordinary: false, growth_refusal };
                self.dispatch(backend, now, (id, known), call, in_batch, effects);
                backend.clients.find(id).into_iter().for_each(|it| it.is_covered = false);
            }
            Gate::Refuse(reply) => {
                begin_request(backend, id);
                backend.clients.find(id).into_iter().for_each(|it| it.block.note_keys(call));
                let reply = refuse_in_transaction(&mut backend.clients, id, call.0, reply);
                if let Some(origin) = backend.clients.open_command(id, Some(call.0)) {
                    if call.0.is_audited(call.1) {
                        backend.clients.audit(origin, call);
                    }
                    backend.clients.answer(origin, reply, effects);
                }
            }
        }
        Ok(())
    }

    /// Checks a command that need not wait, and passes it to its handler.
    pub(super) fn dispatch(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        (id, known): (ClientId, Known),
        (command, args): CommandArgs<'_>,
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) {
        let Known { is_permitted, is_ordinary, growth_refusal } = known;
        #[cfg(feature = "testing")]
        crate::testing::panics::trip("route", args.iter());
        let Some(client) = backend.clients.find(id) else {
            return;
        };
        if client.closing {
            return;
        }
        client.profile.last_command = command.name;
        client.block.note_keys((command, args));
        let read_mode = client.settings.read_mode;
        let is_in_session = client.mark.is_some();
        let Some(origin) = backend.clients.open_command(id, Some(command)) else {
            return;
        };
        if command.is_audited(args) {
            backend.clients.audit(origin, (command, args));
        }
        if (!is_permitted || !self.was_admitted)
            && let Err(denied) =
                access::admit(backend, now, id, (command, args), (read_mode, self.was_admitted))
        {
            return backend.clients.answer(origin, denied, effects);
        }
        if is_ordinary && args.encoded().len() <= scaled(limits::VALUE_BYTES) {
            debug_assert!(refuse_early(backend, id, (command, args)).is_none());
        } else if let Some(reply) = refuse_early(backend, id, (command, args)) {
            return backend.clients.answer(origin, reply, effects);
        }
        if let Some(Expansion::Padding(bytes)) = command.expansion.map(|expansion| expansion(args))
            && bytes <= scaled(limits::LARGE_VALUE_BYTES) as u64
        {
            backend.expect_copy(bytes as usize);
        }
        if command.has(Trait::Allocates) {
            backend.note_allocation(id, command);
        }
        if (is_in_session || command.has(Trait::NamesSession))
            && backend.replica.store().sessions().lacks_space_for_replies()
        {
            backend.clients.note_shortage(&SESSIONS, id);
        }
        if let Some(queued) = queue_command(backend, id, command, args) {
            backend.clients.answer(origin, queued, effects);
            return;
        }
        if !command.has(Trait::KeepsCachingChoice) {
            let oldest = backend.clients.find(id).map_or(0, |client| client.oldest());
            backend.subscriptions.trackers_mut().note_command(origin, oldest);
        }
        if command.is_data()
            && let Some(loading) = backend.loading_refusal(read_mode, command.is_write())
        {
            return backend.clients.answer(origin, loading, effects);
        }
        if command.is_data() && backend.replica.is_out_of_reach(read_mode, command.is_write()) {
            return backend.clients.answer(origin, left_behind(), effects);
        }
        if let Some(refused) =
            growth_refusal.filter(|_| command.is_data() && TABLE.grows(command, args))
        {
            reached(Mark::GrowthRefused);
            return backend.clients.answer(origin, refusal(refused), effects);
        }
        // A proxy holds a write until it has a session, so its client would only see a timeout.
        // While the log has any space, sessions are still needed for deletions.
        if growth_refusal == Some(GrowthRefusal::Disk)
            && command.name == "proxy|open"
            && backend.replica.raft().log_is_full()
        {
            return backend.clients.answer(origin, refusal(GrowthRefusal::Disk), effects);
        }
        // Invalid arguments are refused here instead of in the log. A command in a session must be
        // logged anyway, so that it uses up its sequence number.
        if command.is_prechecked() && !is_in_session {
            let context = backend.replica.read_context(now, &self.data.rng);
            let executor = Executor::for_read(&TABLE, &context, Until::UNLIMITED);
            if let Some(error) = executor.precheck(command, args) {
                backend.clients.answer(origin, error, effects);
                return show_monitors(backend, now, id, command, args, effects);
            }
        }
        if !command.is_data() {
            let call = self.node_call(backend, now, id, effects);
            let reply = NodeCall { origin: Some(origin), in_batch, ..call }.run(command, args);
            if let Some(reply) = reply {
                backend.replica.store().work().add(reply.held_bytes());
                backend.clients.answer(origin, reply, effects);
            }
        } else if command.flags.contains(Flags::BLOCKING) {
            self.route_blocking(backend, now, origin, (command, args), in_batch, effects);
        } else {
            self.data.route(backend, now, origin, (command, args), in_batch, effects);
            let Waits { blocking, timers, .. } = &mut self.waits;
            if !blocking.is_empty() && !self.data.has_filled_window {
                let push = (origin.scope.database, (command, args));
                blocking.hand_off(timers, &mut self.data, backend, now, push, effects);
            }
        }
        // This comes last, so that a client does not see the command that ended its own MONITOR.
        show_monitors(backend, now, id, command, args, effects);
    }

    fn route_blocking(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        command: CommandArgs<'_>,
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) {
        let Waits { blocking, timers, .. } = &mut self.waits;
        if !blocking.begin(
            timers,
            &mut self.data,
            backend,
            now,
            (origin, command, in_batch),
            effects,
        ) {
            self.data.route(backend, now, origin, command, in_batch, effects);
        } else if backend.clients.get(origin.client).is_some_and(|client| client.is_half_closed) {
            self.waits.cancel(backend, origin.client, Cause::HalfClosed, effects);
        }
    }

    /// The context for a local command that must reply at once.
    fn node_call<'a>(
        &'a mut self,
        backend: &'a mut Backend,
        now: Instant,
        id: ClientId,
        effects: &'a mut Vec<Effect>,
    ) -> NodeCall<'a> {
        let Frontend { data, waits, process, .. } = self;
        NodeCall { data, waits, process, backend, now, id, origin: None, in_batch: false, effects }
    }
}

/// The reply to a command that must not be queued or run. [`is_ordinary`] excludes every case
/// but that of a large command.
#[inline(never)]
fn refuse_early(
    backend: &mut Backend,
    id: ClientId,
    (command, args): CommandArgs<'_>,
) -> Option<Reply> {
    let error = if !command.has(Trait::WhileSubscribed)
        && backend.subscriptions.listens_in_resp2(&mut backend.clients, id)
    {
        Some(CommandError::WhileSubscribed(command.name))
    } else if command.is_data() && backend.subscriptions.monitors().has(id) {
        Some(CommandError::WhileMonitoring)
    } else {
        redirection(backend, id, command, args).or_else(|| backend.replica.not_yet(command, args))
    };
    if let Some(error) = error {
        return Some(queue_invalid(&mut backend.clients, id, error, args));
    }
    let refusal = if args.encoded().len() > scaled(limits::VALUE_BYTES)
        && let Some(error) = size_error(backend, (command, args))
    {
        Reply::Error(error.into())
    } else if backend.replica.store().is_mirror() && mirror::is_refused(command, args) {
        Reply::Error(mirror::REFUSAL.into())
    } else {
        let reads_stale = backend.clients.get(id)?.settings.read_mode == ReadMode::Stale;
        let why = backend.refusal_of(command, reads_stale && !command.is_write());
        why.filter(|_| command.is_data() || command.has(Trait::WatchesKeys))?.reply()
    };
    abort_transaction(&mut backend.clients, id);
    Some(refusal)
}

/// Counts a request that is about to be routed. If a read barrier has covered it, that barrier now
/// covers one request less.
#[inline]
fn begin_request(backend: &mut Backend, id: ClientId) {
    backend.telemetry.count_command();
    if let Some(client) = backend.clients.find(id)
        && let Some((barrier, count)) = client.barrier
    {
        client.barrier = (count > 1).then(|| (barrier, count - 1));
        client.barrier_index =
            if let Barrier::Passed(index) = barrier { Some(index) } else { None };
    }
}

fn answer_now(clients: &mut Clients, id: ClientId, reply: Reply, effects: &mut Vec<Effect>) {
    let is_closing = clients.find(id).is_none_or(|client| client.closing);
    if !is_closing && let Some(origin) = clients.open_slot(id) {
        clients.answer(origin, reply, effects);
    }
}

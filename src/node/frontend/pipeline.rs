//! Routes each command to the write batch, the read group or a local handler, in connection order.
//!
//! A connection's commands of one turn are a *run*. A run with a write joins the batch whole, as
//! does a read after an unapplied write. A write after a pending read is parked.

use std::ops::Range;

use bytes::Bytes;

use super::Frontend;
use super::access;
use super::barrier::{Gate, Reason};
use super::local::acl;
use super::local::cluster::redirection;
use super::multi::{
    abort_transaction, has_write, queue_command, queue_invalid, refuse_in_transaction,
};
use super::pending_reads::Responder;
use crate::kv::commands::data::{mirror, session};
use crate::kv::commands::server::clients::ClientCommand;
use crate::kv::commands::server::connection::ReadMode;
use crate::kv::commands::server::general::ServerCommand;
use crate::kv::commands::server::monitor;
use crate::kv::dispatch::logged::Logged;
use crate::kv::dispatch::{ConnectionCommand, Extension, Flags, Handler, Spec};
use crate::kv::dispatch::{Executor, Trait};
use crate::kv::engine::work::Until;
use crate::kv::error::CommandError;
use crate::kv::table::TABLE;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::census;
use crate::node::clients::Clients;
use crate::node::clients::{Barrier, Login, Origin};
use crate::node::effect::Effect;
use crate::node::replies::{left_behind, loading, refusal};
use crate::node::requests::{Request, Requests};
use crate::proto::args::Args;
use crate::proto::frame::SessionMark;
use crate::proto::message::GrowthRefusal;
use crate::proto::reply::Reply;
use crate::testing::bugs::{Mutation, is_on};
use crate::testing::{Mark, reached};
use crate::types::{ClientId, CommandSet, Instant};

const WAIT: ConnectionCommand = ConnectionCommand::Server(ServerCommand::Wait);
const SAVE: ConnectionCommand = ConnectionCommand::Server(ServerCommand::Save);
const BGSAVE: ConnectionCommand = ConnectionCommand::Server(ServerCommand::BackgroundSave);
const DEBUG: ConnectionCommand = ConnectionCommand::Server(ServerCommand::Debug);

/// A request after the command lookup.
enum Resolved<'a> {
    Command(&'static Spec, Args<'a>),
    InSession(SessionMark, &'static Spec, Args<'a>),
    Invalid(CommandError, Args<'a>),
    Refused(&'a str),
    Malformed(&'a str),
}

/// A command with its arguments.
pub type Call<'a> = (&'static Spec, Args<'a>);

impl Resolved<'_> {
    fn command(&self) -> Option<&'static Spec> {
        match self {
            Resolved::Command(command, _) | Resolved::InSession(_, command, _) => Some(command),
            _ => None,
        }
    }

    fn connection_command(&self) -> Option<ConnectionCommand> {
        self.command()?.local()
    }

    /// Whether it depends on the earlier commands of its connection, which must be answered first.
    fn depends_on_earlier(&self) -> bool {
        use ConnectionCommand::{RaftSnapshot, Server, Watch};
        self.command().is_some_and(|command| command.extension().is_some())
            || matches!(
                self.connection_command(),
                Some(
                    Watch
                        | WAIT
                        | SAVE
                        | BGSAVE
                        | RaftSnapshot
                        | Server(
                            ServerCommand::Nothing
                                | ServerCommand::Auth
                                | ServerCommand::ConfigSet
                                | ServerCommand::FunctionStats
                        )
                )
            )
    }

    /// Whether it is a write that may make the store grow.
    fn grows(&self) -> bool {
        match self {
            Resolved::Command(command, args) | Resolved::InSession(_, command, args) => {
                command.is_write() && TABLE.grows(command, *args)
            }
            _ => false,
        }
    }

    /// Whether it is a local command that may be slow, and so needs some of the turn's budget.
    fn may_take_long(&self) -> bool {
        // WATCH must not see the revisions of a trial run.
        self.command().is_some_and(|command| {
            let is_watch = command.local() == Some(ConnectionCommand::Watch);
            !command.is_data() && (is_watch || !command.flags.contains(Flags::FAST))
        })
    }

    /// Whether it can be answered while the store is hidden: health checks, and what a client needs
    /// to connect, to find the leader and to kill a script.
    fn ignores_store(&self, backend: &Backend) -> bool {
        use ConnectionCommand as C;
        match self.connection_command() {
            Some(C::RaftHealth | C::Hello | C::ClientSetInfo | C::ClientSetName | C::ClientId) => {
                true
            }
            Some(C::Role | C::RaftInfo | C::RaftNodes | C::RaftAdmin | C::Cluster(_)) => true,
            Some(C::ClientReadMode | C::ConfigGet | C::Server(ServerCommand::Shutdown)) => true,
            // These show the totals from before a trial, but would show half of an applied command.
            Some(C::Info) => !backend.replica.is_mid_entry(),
            _ => match self.command().and_then(Spec::extension) {
                Some(Extension::Report) => !backend.replica.is_mid_entry(),
                extension => matches!(extension, Some(Extension::ScriptKill | Extension::RaftLog)),
            },
        }
    }

    /// Whether it may block the commands after it, or change their meaning, as an invalid EXEC does
    /// by ending a transaction.
    fn holds(&self) -> bool {
        let command = self.connection_command();
        let ends = matches!(self, Resolved::Invalid(CommandError::WrongArity("exec"), _));
        let may_hold =
            matches!(command, Some(SAVE | DEBUG | ConnectionCommand::Client(ClientCommand::Pause)));
        may_hold
            || ends
            || self.command().is_some_and(|command| {
                command.has(Trait::ListsKeys)
                    || command.has(Trait::Waits)
                    || command.flags.contains(Flags::BLOCKING)
            })
    }
}

impl Frontend {
    /// Handles all client requests of a turn.
    pub fn handle_requests(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        batch: &Requests,
        effects: &mut Vec<Effect>,
    ) {
        self.immediate_until =
            backend.replica.store().work().until(backend.config.limits.turn_work);
        self.busy_until = backend.replica.store().work().until(limits::TURN_WORK * 4);
        for (id, context) in batch.http_contexts() {
            let Some(client) = backend.clients.find(*id) else { continue };
            client.is_http = true;
            client.database = context.database;
            client.read_mode =
                if context.is_stale { ReadMode::Stale } else { ReadMode::Linearizable };
            backend.telemetry.tracer.set_parent(*id, context.trace_parent);
            access::log_in_http(backend, now, *id, context.credentials.as_deref());
        }
        self.route_requests(backend, now, batch, effects);
    }

    /// Whether immediate commands have used up this turn's budget, or the store is busy.
    pub(super) fn is_budget_spent(&self, backend: &Backend) -> bool {
        backend.replica.store().work().is_over(self.immediate_until) || self.is_store_busy(backend)
    }

    fn must_wait(&self, backend: &Backend, request: &Resolved<'_>) -> bool {
        match self.is_store_busy(backend) && request.ignores_store(backend) {
            // A parked command would wait for the store. An unfinished read has used up one budget.
            true => backend.replica.store().work().is_over(self.busy_until),
            false => self.is_budget_spent(backend),
        }
    }

    /// Splits a batch of requests into runs and routes each.
    pub(super) fn route_requests(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        batch: &Requests,
        effects: &mut Vec<Effect>,
    ) {
        let mut start = 0;
        while let Some((client, _)) = batch.get(start) {
            let mut end = start + 1;
            while batch.get(end).is_some_and(|(other, _)| other == client) {
                end += 1;
            }
            backend.clients.note_arrival(client);
            self.route_run(backend, now, client, batch, start..end, effects);
            start = end;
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
        let resolved: Vec<Resolved<'_>> =
            run.clone().map(|position| resolve(batch, position)).collect();
        let mut begin = 0;
        while begin < resolved.len() {
            let rest = &resolved[begin..];
            let cuts = |pair: &[Resolved<'_>]| pair[0].holds() || pair[1].depends_on_earlier();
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
        // A refused write must avoid the log, which may be full, and so must the reads beside it.
        let growth_refusal = backend.growth_refusal();
        let is_disk_full = growth_refusal == Some(GrowthRefusal::Disk);
        let is_node_usual = growth_refusal.is_none()
            && backend.replica.has_newest_command_set()
            && access::is_unprotected(backend);
        let taken = resolved.iter().filter(|request| !(is_disk_full && request.grows()));
        let Some(client) = backend.clients.find(id) else {
            return;
        };
        let has_write = has_write(client, taken.filter_map(Resolved::command));
        client.burst.may_park_write |=
            has_write && !resolved.iter().any(|request| matches!(request, Resolved::InSession(..)));
        let follows_read = client.reading > 0 && has_write;
        let depends_on_earlier =
            resolved.first().is_some_and(Resolved::depends_on_earlier) || client.scripts.is_full();
        let has_earlier_pending = depends_on_earlier && (client.reading > 0 || client.writing > 0);
        let must_park = follows_read && !is_on(Mutation::WriteOvertakesRead) || has_earlier_pending;
        let is_held = client.is_held || self.holding.is_paused(now, has_write);
        if !client.parked.requests.is_empty() || must_park || is_held {
            return self.park(backend, id, (batch, places), depends_on_earlier, is_held, effects);
        }
        let follows_write = client.writing > 0 && !is_on(Mutation::ReadOvertakesWrite);
        if follows_write && !has_write {
            reached(Mark::ReadJoinsBatch);
        }
        let in_batch = has_write || follows_write;
        // While this holds, the gate is open to data commands, and they cannot change that.
        let mut skips_gate =
            is_node_usual && client.login != Login::Rejected && client.parked.barrier.is_none();
        for (position, request) in places.clone().zip(resolved) {
            if request.may_take_long() && self.must_wait(backend, request) {
                self.park(backend, id, (batch, position..places.end), false, false, effects);
                // It waits for the next turn, or for earlier reads, which will unpark it.
                return backend.clients.unpark(id);
            }
            if let Resolved::Command(command, args) = request
                && skips_gate
                && command.is_data()
            {
                debug_assert!(matches!(
                    self.gate(backend, id, (command, *args)),
                    Gate::Open { .. }
                ));
                backend.telemetry.count_command();
                self.dispatch(backend, now, (id, true, None), (command, *args), in_batch, effects);
            } else if let Err(reason) =
                self.route_request(backend, now, id, request, in_batch, effects)
            {
                self.await_barrier(backend, now, id, (reason, places.end - position));
                return self.park(backend, id, (batch, position..places.end), true, false, effects);
            } else {
                skips_gate = false;
            }
            if self.has_filled_window {
                self.has_filled_window = false;
                let rest = position + 1..places.end;
                if !rest.is_empty() {
                    self.park(backend, id, (batch, rest), true, false, effects);
                }
                return;
            }
        }
    }

    /// Routes one request, unless it must wait for a read barrier.
    fn route_request(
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
                if !access::is_unprotected(backend)
                    && let Ok(command) = TABLE.named(*args)
                    && command.takes(args.len())
                    && let Err(denied) =
                        self.admit(backend, now, id, (command, *args), ReadMode::Linearizable)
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
        call: Call<'_>,
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Reason> {
        match self.gate(backend, id, call) {
            Gate::Wait(reason) => return Err(reason),
            Gate::Open { is_permitted } => {
                begin_request(backend, id);
                let refusal = backend.clients.get(id).and_then(|it| backend.growth_refusal_for(it));
                self.dispatch(backend, now, (id, is_permitted, refusal), call, in_batch, effects);
            }
            Gate::Refuse(reply) => {
                begin_request(backend, id);
                let reply = refuse_in_transaction(&mut backend.clients, id, call.0, reply);
                if let Some(origin) = backend.clients.open_command(id, Some(call.0)) {
                    backend.clients.answer(origin, reply, effects);
                }
            }
        }
        Ok(())
    }

    /// Checks a command that need not wait, and passes it to its handler.
    fn dispatch(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        (id, is_permitted, growth_refusal): (ClientId, bool, Option<GrowthRefusal>),
        (command, args): Call<'_>,
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) {
        let loading_percent = backend.snapshots.loading_percent();
        let Some(client) = backend.clients.find(id) else {
            return;
        };
        if client.closing {
            return;
        }
        client.profile.last_command = command.name;
        let (read_mode, is_http) = (client.read_mode, client.is_http);
        let is_in_session = client.mark.is_some();
        let Some(origin) = backend.clients.open_command(id, Some(command)) else {
            return;
        };
        let own = match command.handler {
            _ if command.changes_shard_subscriptions() => Some(ConnectionCommand::Subscribe),
            Handler::Extended(_) => Some(ConnectionCommand::Server(ServerCommand::Nothing)),
            Handler::Local(command) => Some(command),
            _ => None,
        };
        if (!is_permitted || !self.was_admitted)
            && let Err(denied) = self.admit(backend, now, id, (command, args), read_mode)
        {
            return backend.clients.answer(origin, denied, effects);
        }
        if backend.subscriptions.is_restricted(&mut backend.clients, id, own) {
            let error = CommandError::WhileSubscribed(command.name);
            let reply = queue_invalid(&mut backend.clients, id, error, args);
            return backend.clients.answer(origin, reply, effects);
        }
        if own.is_none() && backend.subscriptions.monitors().has(id) {
            let reply =
                queue_invalid(&mut backend.clients, id, CommandError::WhileMonitoring, args);
            return backend.clients.answer(origin, reply, effects);
        }
        if let Some(elsewhere) = redirection(backend, id, command, args) {
            let reply = queue_invalid(&mut backend.clients, id, elsewhere, args);
            return backend.clients.answer(origin, reply, effects);
        }
        // An HTTP read never enters the log.
        if let Some(early) = backend.replica.not_yet(command, args)
            && (!is_http || command.is_write())
        {
            let reply = match command.fallback.and_then(|fallback| fallback(args)) {
                Some(spec) => queue_command(backend, id, spec, args).unwrap_or_else(|| {
                    let local = spec.local().expect("a fallback is a local command");
                    self.connection_command(backend, now, id, local, args, effects)
                }),
                None => queue_invalid(&mut backend.clients, id, early, args),
            };
            return backend.clients.answer(origin, reply, effects);
        }
        if backend.replica.store().is_mirror() && mirror::is_refused(command, args) {
            abort_transaction(&mut backend.clients, id);
            return backend.clients.answer(origin, Reply::Error(mirror::REFUSAL.into()), effects);
        }
        if origin.scope.database > 0
            && let Some(early) = backend.replica.requires(CommandSet::THIRD, "select")
        {
            return backend.clients.answer(origin, early.reply(), effects);
        }
        if let Some(queued) = queue_command(backend, id, command, args) {
            backend.clients.answer(origin, queued, effects);
            return;
        }
        use ConnectionCommand as C;
        if !matches!(own, Some(C::Multi | C::ClientCaching)) {
            let oldest = backend.clients.find(id).map_or(0, |client| client.oldest());
            backend.subscriptions.trackers_mut().note_command(origin, oldest);
        }
        if let Some(percent) = loading_percent.filter(|_| own.is_none()) {
            return backend.clients.answer(origin, loading(percent), effects);
        }
        if own.is_none() && backend.replica.is_out_of_reach(read_mode, command.is_write()) {
            return backend.clients.answer(origin, left_behind(), effects);
        }
        if let Some(refused) =
            growth_refusal.filter(|_| own.is_none() && TABLE.grows(command, args))
        {
            reached(Mark::GrowthRefused);
            return backend.clients.answer(origin, refusal(refused), effects);
        }
        // A session's command uses its sequence number even if it fails.
        if command.version >= CommandSet::THIRD && !is_in_session {
            let context = backend.replica.read_context(now, &self.rng);
            let executor = Executor::for_read(&TABLE, &context, Until::UNLIMITED);
            if let Some(error) = executor.precheck(command, args) {
                backend.clients.answer(origin, error, effects);
                return show_monitors(backend, now, id, command, args, effects);
            }
        }
        match command.handler {
            _ if command.flags.contains(Flags::BLOCKING) => {
                self.begin_blocking(backend, now, origin, (command, args), in_batch, effects)
            }
            Handler::Write(..) | Handler::Read(..) => {
                self.route_store_command(backend, now, origin, (command, args), in_batch, effects);
                if !self.waiters.is_empty() {
                    self.hand_off(backend, now, origin.scope.database, (command, args), effects);
                }
            }
            _ if census::kind(command).is_some() => {
                census::begin(backend, now, origin, args, effects)
            }
            _ if acl::is_change((command, args)) => {
                self.handle_acl_change(backend, now, origin, (command, args), effects)
            }
            Handler::Local(ConnectionCommand::RaftAdmin) => {
                backend.members.submit_admin(&mut backend.clients, now, origin, args, effects);
            }
            Handler::Local(ConnectionCommand::RaftExport) => {
                backend.snapshots.begin_export(&mut backend.clients, now, origin, args, effects);
            }
            Handler::Local(ConnectionCommand::Exec) => {
                self.handle_exec(backend, now, origin, in_batch, effects);
            }
            Handler::Local(ConnectionCommand::Server(server)) => {
                self.handle_server_command(backend, now, origin, server, args, effects)
            }
            Handler::Extended(extension) => {
                self.handle_extension(backend, now, origin, (extension, args), effects)
            }
            Handler::Local(command) => {
                // In Redis these confirmations are pushes, which CLIENT REPLY does not suppress.
                if matches!(
                    command,
                    C::Subscribe | C::PSubscribe | C::Unsubscribe | C::PUnsubscribe
                ) && let Some(client) = backend.clients.find(id)
                {
                    client.force_reply();
                }
                let reply = self.connection_command(backend, now, id, command, args, effects);
                backend.replica.store().work().add(reply.held_bytes());
                backend.clients.answer(origin, reply, effects);
            }
            Handler::Container => unreachable!("resolve returns no container"),
        }
        // Last, so that a client does not see the command that ended its own MONITOR.
        show_monitors(backend, now, id, command, args, effects);
    }

    /// Routes a data command: into the write batch, beside it, or to the read group.
    pub(super) fn route_store_command(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        (command, args): Call<'_>,
        in_batch: bool,

        effects: &mut Vec<Effect>,
    ) {
        backend.telemetry.tracer.begin(now, origin, command);
        if command.is_write() {
            count_in_batch(&mut backend.clients, origin.client);
            match backend.clients.find(origin.client).and_then(|client| client.mark.take()) {
                None => {
                    backend.clients.note_write(origin);
                    self.push_scoped(backend, now, origin, (command, args), command);
                }
                Some(mark) => {
                    let marked =
                        Logged::InSession { mark, inner: command.logged(args) }.encode(&TABLE);
                    self.push_scoped(backend, now, origin, (marked.spec, marked.args()), command);
                }
            }
        } else if in_batch {
            count_in_batch(&mut backend.clients, origin.client);
            self.gateway.push_read(now, origin, command, args);
        } else {
            self.route_read(backend, now, origin, (command, args), effects);
        }
        if command.has(Trait::ListsKeys) {
            backend.clients.note_listing(origin);
        }
    }

    /// Routes a read that follows no unapplied write on its connection.
    fn route_read(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        (command, args): Call<'_>,

        effects: &mut Vec<Effect>,
    ) {
        // An earlier pending read will see a later state, so this one must not overtake it.
        let Some(client) = backend.clients.get(origin.client) else { return };
        let (follows_read, read_mode) = (client.reading > 0, client.read_mode);
        let is_at_once = match read_mode {
            ReadMode::Linearizable => false,
            ReadMode::Lease => {
                backend.replica.raft_mut().note_lease_read(now);
                let is_current =
                    !backend.replica.has_unapplied() && backend.replica.overdue(now).is_none();
                !follows_read && backend.replica.raft().has_lease(now) && is_current
            }
            ReadMode::Stale => true,
        };
        if is_at_once && read_mode == ReadMode::Lease {
            reached(Mark::LeaseRead);
        }
        // The connection's deferred reads go first.
        let has_time = !follows_read && !self.is_budget_spent(backend);
        if is_at_once && has_time {
            let context = backend.replica.read_context(now, &self.rng);
            let mut responder = Responder {
                clients: &mut backend.clients,
                subscriptions: &mut backend.subscriptions,
                listings: &mut self.listings,
                long_read: &mut self.long_read,
                slice_work: backend.config.limits.turn_work,
                script_settings: *backend.replica.script_settings(),
                effects,
            };
            responder.answer(origin, command, &context, args);
        } else {
            if let Some(client) = backend.clients.find(origin.client) {
                client.reading += 1;
            }
            match is_at_once {
                true => self.reads.defer(now, origin, command, args),
                false => self.reads.push(now, origin, command, args),
            }
        }
    }
}

/// Counts a request that is about to be routed, also against the barrier that has covered it.
#[inline]
fn begin_request(backend: &mut Backend, id: ClientId) {
    backend.telemetry.count_command();
    if let Some(client) = backend.clients.find(id)
        && let Some((barrier, count)) = client.parked.barrier
    {
        client.parked.barrier = (count > 1).then(|| (barrier, count - 1));
        client.barrier_index =
            if let Barrier::Passed(index) = barrier { Some(index) } else { None };
    }
}

fn count_in_batch(clients: &mut Clients, id: ClientId) {
    if let Some(client) = clients.find(id) {
        client.writing += 1;
    }
}

fn answer_now(clients: &mut Clients, id: ClientId, reply: Reply, effects: &mut Vec<Effect>) {
    let is_closing = clients.find(id).is_none_or(|client| client.closing);
    if !is_closing && let Some(origin) = clients.open_slot(id) {
        clients.answer(origin, reply, effects);
    }
}

/// Shows monitors a command that failed validation. As in Redis, unknown commands and wrong arities
/// are not shown.
pub(super) fn show_invalid(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    error: &CommandError,
    args: Args<'_>,
    effects: &mut Vec<Effect>,
) {
    if backend.subscriptions.monitors().is_empty() || error.is_found_early() {
        return;
    }
    if let Ok(command) = TABLE.named(args) {
        show_monitors(backend, now, id, command, args, effects);
    }
}

/// Shows all monitors a command that this node has accepted.
pub(super) fn show_monitors(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    command: &Spec,
    args: Args<'_>,
    effects: &mut Vec<Effect>,
) {
    let monitors = backend.subscriptions.monitors();
    if monitors.is_empty() || !monitor::is_shown(command) || backend.snapshots.is_loading() {
        return;
    }
    let Some(client) = backend.clients.get(id) else {
        return;
    };
    let line = monitor::line(
        client.database,
        backend.replica.unix_time(now),
        client.info.address,
        command,
        args,
    );
    monitors.show(&Bytes::from(line), &mut backend.clients, effects);
}

#[inline]
fn resolve(batch: &Requests, position: usize) -> Resolved<'_> {
    let (_, request) = batch.get(position).expect("a run lies within its batch");
    let found = |mark: Option<SessionMark>, args| match (TABLE.resolve(args), mark) {
        (Ok(command), Some(mark)) => Resolved::InSession(mark, command, args),
        (Ok(command), None) => Resolved::Command(command, args),
        (Err(error), _) => Resolved::Invalid(error, args),
    };
    match request {
        Request::InSession(mark, args) => found(Some(mark), args),
        Request::Command(args) => match session::parse_do(args) {
            Some((mark, inner)) => found(Some(mark), inner),
            None => found(None, args),
        },
        Request::Refused(error) => Resolved::Refused(error),
        Request::Malformed(error) => Resolved::Malformed(error),
    }
}

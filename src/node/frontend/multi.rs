//! MULTI, WATCH and EXEC. EXEC turns the queued commands into one write or one read.
//!
//! WATCH records local revisions. On a lagging node EXEC may abort needlessly, but never misses a
//! change. For a missing key, `clients/absent_keys.rs` detects a creation up to the state that this
//! node has applied, and `kv/state/creations.rs` from there to the transaction's entry.

use super::Frontend;
use super::access;
use super::local::acl;
use super::pipeline::{show_invalid, show_monitors};
use crate::kv::commands::server::clients::ClientCommand;
use crate::kv::commands::server::general::ServerCommand;
use crate::kv::dispatch::logged::Composite;
use crate::kv::dispatch::logged::{self, Logged, Watched};
use crate::kv::dispatch::{ConnectionCommand, Handler, Spec};
use crate::kv::error::CommandError;
use crate::kv::table::TABLE;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::clients::Clients;
use crate::node::clients::transaction::{Block, Queued, Transaction, watched_bytes};
use crate::node::clients::{Client, Origin};
use crate::node::effect::Effect;
use crate::node::replica::Replica;
use crate::node::replies::{left_behind, loading, refusal};
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::testing::bugs::{Mutation, is_on};
use crate::types::{ClientId, CommandSet, Instant, Revision};

/// Whether a command runs immediately even inside MULTI.
fn is_never_queued(command: &Spec) -> bool {
    use ConnectionCommand as C;
    let Handler::Local(command) = command.handler else {
        return false;
    };
    let resets = command == C::Server(ServerCommand::Reset);
    resets || matches!(command, C::Multi | C::Exec | C::Discard | C::Watch | C::Quit)
}

/// Whether a command is forbidden in a transaction, because its reply is deferred or pushes follow
/// it.
fn is_forbidden_in_multi(command: &Spec) -> bool {
    use ConnectionCommand as C;
    use ServerCommand as S;
    let Handler::Local(command) = command.handler else {
        return false;
    };
    let ends = matches!(command, C::Server(S::Debug | S::Save | S::Shutdown));
    // A suppressed reply cannot be an element of EXEC's array.
    let is_silent = command == C::Client(ClientCommand::Reply);
    let has_pushes = matches!(
        command,
        C::KWatch | C::KUnwatch | C::Subscribe | C::PSubscribe | C::Unsubscribe | C::PUnsubscribe
    );
    ends || is_silent || has_pushes || matches!(command, C::RaftAdmin | C::RaftExport)
}

impl Frontend {
    /// Handles EXEC. `origin` is its reply slot.
    pub(super) fn handle_exec(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) {
        let refused =
            backend.clients.get(origin.client).and_then(|it| backend.growth_refusal_for(it));
        let loading_percent = backend.snapshots.loading_percent();
        let Some(client) = backend.clients.find(origin.client) else {
            return;
        };
        let read_mode = client.read_mode;
        if client.block.transaction.is_none() {
            backend.clients.answer(origin, CommandError::ExecWithoutMulti.reply(), effects);
            return;
        }
        if !backend.snapshots.is_loading() {
            backend.clients.check_absent_keys(backend.replica.store().history());
        }
        let mut block = backend.clients.take_block(origin.client);
        let transaction = block.transaction.take().expect("just seen");
        let grows = transaction.effect == logged::Effect::Grows;
        let writes = transaction.effect != logged::Effect::Reads;
        // The state machine is incomplete while a snapshot is loading.
        let loads = loading_percent.filter(|_| transaction.uses_store()).map(loading);
        let unable = loads
            .or_else(|| backend.replica.is_out_of_reach(read_mode, writes).then(left_behind))
            .or_else(|| refused.filter(|_| grows).map(refusal));
        // Permissions may have changed since the commands were queued.
        let unable = unable.or_else(|| {
            let mut queued = transaction.queued.iter().take(if access::is_unprotected(backend) {
                0
            } else {
                usize::MAX
            });
            queued.find_map(|Queued { command, count, start, end }| {
                access::authorize(
                    backend,
                    now,
                    origin.client,
                    (command.as_ref().ok()?, Args::new(*count, &transaction.arena[*start..*end])),
                )
                .err()
            })
        });
        let problem = match unable {
            _ if transaction.is_aborted => CommandError::Aborted.reply(),
            Some(why) => abort_because(&why),
            None => {
                let id = origin.client;
                let composite =
                    self.build_composite(backend, now, id, &transaction, &block, effects);
                backend.subscriptions.trackers_mut().note_exec(origin);
                let (spec, args) = (TABLE.exec(transaction.effect), composite.args());
                if args.encoded().len() <= limits::COMMAND_BYTES {
                    self.route_store_command(backend, now, origin, (spec, args), in_batch, effects);
                    // A transaction that may abort would cost a waiter its place.
                    let queued = transaction.queued.iter().filter(|_| block.watched.is_empty());
                    for Queued { command, count, start, end } in queued {
                        if let Ok(command) = command
                            && !self.waiters.is_empty()
                        {
                            let call =
                                (*command, Args::new(*count, &transaction.arena[*start..*end]));
                            self.hand_off(backend, now, origin.scope.database, call, effects);
                        }
                    }
                    return;
                }
                CommandError::TransactionTooLong.reply()
            }
        };
        backend.clients.answer(origin, problem, effects);
    }

    /// Encodes the transaction as one command. Local commands in it are executed now.
    fn build_composite(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        transaction: &Transaction,
        block: &Block,
        effects: &mut Vec<Effect>,
    ) -> Composite {
        let mut composite = Composite::watching(requirements(&backend.replica, block));
        let scope_of =
            |backend: &Backend| backend.clients.get(id).map(Client::scope).unwrap_or_default();
        let database = scope_of(backend).database;
        let until = backend.replica.store().work().until(limits::TRANSACTION_WORK);
        let mut encoded = Vec::new();
        for Queued { command, count, start, end } in &transaction.queued {
            let args = Args::new(*count, &transaction.arena[*start..*end]);
            let reply = match command {
                Err(error) => {
                    show_invalid(backend, now, id, error, args, effects);
                    error.reply()
                }
                Ok(spec) => {
                    show_monitors(backend, now, id, spec, args, effects);
                    match spec.handler {
                        Handler::Local(ConnectionCommand::Monitor) => {
                            CommandError::MonitorInMulti.reply()
                        }
                        Handler::Local(_) | Handler::Extended(_)
                            if backend.replica.store().work().is_over(until) =>
                        {
                            CommandError::TransactionTakesLong.reply()
                        }
                        Handler::Local(command) => {
                            self.connection_command(backend, now, id, command, args, effects)
                        }
                        Handler::Extended(extension) => {
                            self.extension_command(backend, now, id, extension, args)
                        }
                        _ if scope_of(backend).database != database => {
                            let (scope, inner) = (scope_of(backend), spec.logged(args));
                            let wrapped = Logged::Scoped { scope, user: b"", inner }.encode(&TABLE);
                            composite.push(wrapped.logged());
                            continue;
                        }
                        _ => {
                            composite.push(spec.logged(args));
                            continue;
                        }
                    }
                }
            };
            let protocol =
                backend.clients.find(id).map(|client| client.protocol).unwrap_or_default();
            encoded.clear();
            reply.encode(protocol, &mut encoded);
            backend.replica.store().work().add(encoded.len());
            composite.push_reply(&encoded);
            if composite.args().encoded().len() > limits::COMMAND_BYTES {
                // It is already too long, and further replies would only use memory.
                break;
            }
        }
        composite
    }
}

/// What the transaction requires of each watched key. The watches on missing keys must have been
/// checked against everything that this node has applied.
fn requirements<'a>(
    replica: &Replica,
    block: &'a Block,
) -> impl ExactSizeIterator<Item = (&'a [u8], Watched)> + use<'a> {
    let checked = replica.store().committed_revision();
    let log_knows_creations = replica.machine().command_set() >= CommandSet::FIFTH
        && !is_on(Mutation::WatchMissesCreation);
    block.watched.iter().map(move |(key, revision)| {
        let required = match *revision {
            // The abort must still be decided in the log, because a retried EXEC in a session may
            // already have been executed.
            _ if block.has_changed => Watched::Changed,
            Revision::ZERO if log_knows_creations => Watched::MissingSince(checked),
            revision => Watched::At(revision),
        };
        (&**key, required)
    })
}

/// Queues a command if the client has an open transaction. Returns `None` if it has none, or if the
/// command is never queued.
#[inline]
pub(super) fn queue_command(
    backend: &mut Backend,
    id: ClientId,
    command: &'static Spec,
    args: Args<'_>,
) -> Option<Reply> {
    backend.clients.get(id)?.block.transaction.as_ref()?;
    queue_in_transaction(backend, id, command, args)
}

#[inline(never)]
fn queue_in_transaction(
    backend: &mut Backend,
    id: ClientId,
    command: &'static Spec,
    args: Args<'_>,
) -> Option<Reply> {
    let refused =
        backend.growth_refusal_for(backend.clients.get(id)?).filter(|_| TABLE.grows(command, args));
    let loading_percent = backend.snapshots.loading_percent();
    let queued = backend.clients.find(id)?.block.transaction.as_ref()?;
    let queued_bytes = queued.arena.len();
    // A watched key costs EXEC as much as an argument.
    let queued_args = queued.args + backend.clients.get(id)?.block.watched.len();
    if is_never_queued(command) {
        return None;
    }
    let is_wide = queued_args + args.len() > limits::COMMAND_ARGS;
    let too_early = backend.replica.refuses_many_args("multi").filter(|_| is_wide);
    let problem = match (loading_percent, refused) {
        (Some(percent), _) if command.is_data() => Some(loading(percent)),
        (_, Some(refused)) => Some(refusal(refused)),
        _ if is_forbidden_in_multi(command)
            || command.changes_shard_subscriptions()
            || acl::is_change((command, args)) =>
        {
            Some(CommandError::NotInMulti.reply())
        }
        _ if queued_bytes + args.encoded().len() > limits::COMMAND_BYTES => {
            Some(CommandError::TransactionTooLong.reply())
        }
        _ if queued_args + args.len() > limits::ARGS => {
            Some(CommandError::TransactionTooWide.reply())
        }
        _ if too_early.is_some() => too_early.map(|error| error.reply()),
        _ => reserve(&mut backend.clients, args.encoded().len()).err().map(|error| error.reply()),
    };
    let transaction = backend.clients.find(id)?.block.transaction.as_mut()?;
    match problem {
        Some(problem) => {
            transaction.is_aborted = true;
            Some(problem)
        }
        None => {
            transaction.push(Ok(command), args);
            Some(Reply::Simple("QUEUED"))
        }
    }
}

/// Reserves memory for one more queued command with `args_bytes` of arguments.
fn reserve(clients: &mut Clients, args_bytes: usize) -> Result<(), CommandError> {
    match clients.reserve_block(args_bytes + size_of::<Queued>()) {
        true => Ok(()),
        false => Err(CommandError::TransactionsFull),
    }
}

/// Handles an invalid command, which is queued or aborts the transaction if one is open.
pub(super) fn queue_invalid(
    clients: &mut Clients,
    id: ClientId,
    error: CommandError,
    args: Args<'_>,
) -> Reply {
    // As in Redis, an invalid EXEC aborts the transaction, even if none is open.
    if error == CommandError::WrongArity("exec") {
        clients.take_block(id);
        return abort_because(&error.reply());
    }
    let is_open = clients.find(id).is_some_and(|c| c.block.transaction.is_some());
    if !is_open {
        return error.reply();
    }
    let refused = match error.is_found_early() {
        true => Some(error.clone()),
        false => reserve(clients, args.encoded().len()).err(),
    };
    let Some(transaction) = clients.find(id).and_then(|client| client.block.transaction.as_mut())
    else {
        return error.reply();
    };
    match refused {
        Some(refused) => {
            transaction.is_aborted = true;
            refused.reply()
        }
        None => {
            transaction.push(Err(error), args);
            Reply::Simple("QUEUED")
        }
    }
}

/// Executes MULTI, DISCARD, WATCH and UNWATCH.
pub(super) fn transaction_command(
    backend: &mut Backend,
    id: ClientId,
    command: ConnectionCommand,
    args: Args<'_>,
) -> Reply {
    let Some(client) = backend.clients.find(id) else {
        return Reply::OK;
    };
    let is_open = client.block.transaction.is_some();
    match command {
        ConnectionCommand::Multi if is_open => return CommandError::NestedMulti.reply(),
        ConnectionCommand::Multi => client.block.transaction = Some(Box::default()),
        ConnectionCommand::Discard if !is_open => {
            return CommandError::DiscardWithoutMulti.reply();
        }
        ConnectionCommand::Discard | ConnectionCommand::Unwatch => {
            backend.clients.take_block(id);
        }
        ConnectionCommand::Watch if is_open => return CommandError::WatchInMulti.reply(),
        ConnectionCommand::Watch => return watch(backend, id, args),
        _ => unreachable!("the pipeline sends only these here"),
    }
    Reply::OK
}

fn watch(backend: &mut Backend, id: ClientId, args: Args<'_>) -> Reply {
    if let Some(percent) = backend.snapshots.loading_percent() {
        return loading(percent);
    }
    let (store, scope) =
        (backend.replica.store(), backend.clients.get(id).map(Client::scope).unwrap_or_default());
    for key in args.iter().skip(1) {
        let key = &*store.within(scope, || store.locate(key));
        let watched = backend.clients.get(id).map(|client| &client.block.watched);
        let is_new = watched.is_some_and(|watched| !watched.contains_key(key));
        if is_new && watched.is_some_and(|watched| watched.len() >= limits::LOCAL_COMMAND_ARGS) {
            return CommandError::WatchTooWide.reply();
        }
        if is_new && !backend.clients.reserve_block(watched_bytes(key)) {
            return CommandError::TransactionsFull.reply();
        }
        let revision = store.revision_of_stored(key);
        if let Some(client) = backend.clients.find(id).filter(|_| is_new) {
            client.block.watched.insert(key.into(), revision);
            if revision == Revision::ZERO {
                backend.clients.watch_absent(key, id);
            }
        }
    }
    Reply::OK
}

/// Redis's error for a transaction that EXEC refuses as a whole.
fn abort_because(refused: &Reply) -> Reply {
    let Reply::Error(reason) = refused else {
        return CommandError::Aborted.reply();
    };
    let reason = reason.strip_prefix("ERR ").unwrap_or(reason);
    Reply::Error(format!("EXECABORT Transaction discarded because of: {reason}").into())
}

/// Whether a run of commands uses the log: it has a write, or the EXEC of a transaction with one.
pub fn has_write<'a>(client: &Client, commands: impl Iterator<Item = &'a Spec>) -> bool {
    let mut open = client.block.transaction.as_ref().map(|t| t.effect > logged::Effect::Reads);
    for command in commands {
        match (command.local(), &mut open) {
            (Some(ConnectionCommand::Multi), None) => open = Some(false),
            (Some(ConnectionCommand::Exec), Some(true)) => return true,
            (Some(ConnectionCommand::Exec | ConnectionCommand::Discard), _) => open = None,
            (Some(ConnectionCommand::Server(ServerCommand::Reset)), _) => open = None,
            (_, Some(writes)) => *writes |= command.is_write(),
            (_, None) if command.is_write() => return true,
            _ => {}
        }
    }
    false
}

/// The reply to a command that is refused with `error`, which also ends or aborts a transaction.
pub(super) fn refuse_in_transaction(
    clients: &mut Clients,
    id: ClientId,
    command: &Spec,
    error: Reply,
) -> Reply {
    let is_open = clients.get(id).is_some_and(|client| client.block.transaction.is_some());
    if is_open && command.local() == Some(ConnectionCommand::Exec) {
        clients.take_block(id);
        return abort_because(&error);
    }
    abort_transaction(clients, id);
    error
}

/// Makes an open transaction fail at `EXEC`, because one of its commands was refused.
pub(super) fn abort_transaction(clients: &mut Clients, id: ClientId) {
    if let Some(transaction) = clients.find(id).and_then(|client| client.block.transaction.as_mut())
    {
        transaction.is_aborted = true;
    }
}

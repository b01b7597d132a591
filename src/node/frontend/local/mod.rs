//! Runs the commands that a node handles itself. Most need no log. A few, such as `EXEC` and
//! `ACL SETUSER`, build a command for it.
//!
//! All of them are declared in `raftkv-commands`, with every property that affects their routing.
//! Those that are declared as `Local` have their handler in `kv/commands`. The files here hold the
//! handlers of those that are declared as `Node`, because they need Raft, other connections or a
//! later reply.
//! Each file lists its handlers by name, as in:
//!
//! ```text
//! ("slowlog|len", |call, _| Ok(call.backend.telemetry.slowlog().len())),
//! ```
//!
//! A handler usually returns its reply. It can instead pass [`NodeCall::origin`] to a component
//! that answers later, and return [`LATER`].

mod acl;
mod client;
mod cluster;
mod cluster_view;
pub(super) mod config;
mod connection;
mod etcd;
mod locks;
mod proxy;
pub(super) mod raft;
pub(super) mod scripts;
mod server;
mod subscriptions;
mod transaction;

use std::collections::BTreeMap;
use std::sync::LazyLock;

pub(super) use cluster_view::answer_peer;
use raftkv_base::types::{ClientId, Instant};
use raftkv_commands::error::CommandError;
use raftkv_commands::{Execution, Outcome, Spec, Stop, TABLE};
use raftkv_kv::dispatch::{ConnectionSettings, LocalCall, RunLocal};
use raftkv_proto::args::Args;
use raftkv_proto::reply::Reply;

use super::access;
use super::data::{DataPath, Routing};
use super::waiting::Waits;
use super::waiting::progress::Goal;
use crate::assembly::backend::Backend;
use crate::clients::{Client, Origin};
use crate::effect::Effect;
use crate::telemetry::metrics::Metrics;

/// The arguments start with the command's name, and have passed its check.
type RunOnNode = fn(&mut NodeCall<'_>, Args<'_>) -> Outcome;

/// The handlers of one file, by command name.
type Handlers = &'static [(&'static str, RunOnNode)];

const FILES: [Handlers; 13] = [
    acl::HANDLERS,
    client::HANDLERS,
    cluster::HANDLERS,
    cluster_view::HANDLERS,
    config::HANDLERS,
    connection::HANDLERS,
    etcd::HANDLERS,
    locks::HANDLERS,
    proxy::HANDLERS,
    raft::HANDLERS,
    server::HANDLERS,
    subscriptions::HANDLERS,
    transaction::HANDLERS,
];

/// The length comes first in the key, so that most comparisons need not look at the text.
static BY_NAME: LazyLock<BTreeMap<(usize, &str), RunOnNode>> = LazyLock::new(|| {
    FILES.into_iter().flatten().map(|(name, run)| ((name.len(), *name), *run)).collect()
});

/// The result of a handler that has left the reply to another component.
const LATER: Outcome = Err(Stop::Pause);

/// The result of a handler whose component returns the reply only if it need not wait.
fn now_or_later(reply: Option<Reply>) -> Outcome {
    reply.ok_or(Stop::Pause)
}

/// What local commands ask of the process around the node.
#[derive(Debug)]
pub(crate) struct ProcessControl {
    /// The ceiling for `CONFIG SET maxclients`: descriptors were reserved for this many.
    pub(crate) most_clients: usize,
    /// The `CONFIG RELOAD` commands that wait for the driver; `None` if it cannot reload.
    pub(crate) reloads: Option<Vec<Origin>>,
}

/// What the handler of a local command can see and change.
pub(crate) struct NodeCall<'a> {
    pub(crate) data: &'a mut DataPath,
    pub(crate) waits: &'a mut Waits,
    pub(crate) process: &'a mut ProcessControl,
    pub(crate) backend: &'a mut Backend,
    pub(crate) now: Instant,
    pub(crate) id: ClientId,
    /// The command's reply slot. It is `None` if the reply is needed at once, as in a transaction.
    pub(crate) origin: Option<Origin>,
    pub(crate) routing: &'a Routing,
    pub(crate) effects: &'a mut Vec<Effect>,
}

impl NodeCall<'_> {
    /// Runs a local command. Returns its reply, unless that comes later.
    pub(crate) fn run(&mut self, command: &Spec, args: Args<'_>) -> Option<Reply> {
        let outcome = match command.execution {
            Execution::Local => self.run_local(raftkv_kv::HANDLERS.local(command), args),
            _ => BY_NAME[&(command.name.len(), command.name)](self, args),
        };
        match outcome {
            Ok(reply) => Some(reply),
            Err(Stop::Invalid(error)) => Some(error.reply()),
            Err(Stop::Error(text)) => Some(Reply::Error(text)),
            Err(Stop::Pause) => None,
        }
    }

    fn run_local(&mut self, run: RunLocal, args: Args<'_>) -> Outcome {
        let memory_limit = self.backend.memory_limit();
        let Backend { replica, config, clients, subscriptions, .. } = &mut *self.backend;
        let (connection, client_id, user) = if self.id == scripts::NO_CLIENT {
            (&mut ConnectionSettings::default(), 0, "")
        } else {
            let client = clients.find(self.id).expect("a client leaves only between commands");
            (&mut client.settings, client.info.id, client.login.user())
        };
        let mut call = LocalCall {
            store: replica.uncommitted_store(),
            config,
            memory_limit,
            keyspace_events: subscriptions.events.flags(config),
            connection,
            client_id,
            user,
            unix_time: replica.unix_time(self.now),
        };
        run(&mut call, args)
    }

    /// Whether the client has the permission for the command with this name.
    fn may_run(&self, name: &[u8], args: Args<'_>) -> bool {
        let call = (TABLE.find(name).expect("it is declared"), args);
        let client = self.backend.clients.get(self.id);
        client.is_some_and(|client| access::check(self.backend, client, call).is_ok())
    }

    /// The connection that has sent the command.
    fn client(&mut self) -> &mut Client {
        self.backend.clients.find(self.id).expect("a client leaves only between commands")
    }

    /// The reply slot of a command that cannot run in a transaction.
    fn slot(&self) -> Outcome<Origin> {
        Ok(self.origin.ok_or(CommandError::NotInMulti)?)
    }

    /// Blocks the connection until it has reached `goal`, or times out at `until`.
    fn block(&mut self, origin: Origin, goal: Goal, until: Instant) -> Outcome {
        let Waits { progress, timers, .. } = &mut *self.waits;
        progress.begin(timers, &mut self.backend.clients, origin, goal, until);
        LATER
    }

    fn metrics(&self) -> Metrics<'_> {
        let metrics = self.backend.metrics(self.now, self.waits.blocked_count());
        Metrics { is_for_proxy: self.backend.clients.is_proxied(self.id), ..metrics }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_declared_for_the_node_has_exactly_one_handler() {
        let declared =
            TABLE.with_subcommands().filter(|it| matches!(it.execution, Execution::Node));
        let mut declared: Vec<_> = declared.map(|spec| spec.name).collect();
        let mut handled: Vec<_> = FILES.into_iter().flatten().map(|(name, _)| *name).collect();
        declared.sort_unstable();
        handled.sort_unstable();
        assert_eq!(declared, handled);
    }
}

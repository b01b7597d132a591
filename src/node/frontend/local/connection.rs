//! Dispatches local commands, and handles those that change the calling connection.

use bytes::Bytes;

use super::client::{client_info, version_number};
use super::cluster::cluster_command;
use super::config::config_get;
use crate::config::Redirect;
use crate::kv::commands::server::connection::{
    ClientAttribute, ReadMode, client_attribute, hello, hello_with_credentials, read_mode,
};
use crate::kv::dispatch::ConnectionCommand;
use crate::kv::error::CommandError;
use crate::kv::introspection;
use crate::node::backend::Backend;
use crate::node::clients::Client;
use crate::node::effect::Effect;
use crate::node::frontend::multi::transaction_command;
use crate::node::frontend::{Frontend, access};
use crate::node::status::Role;
use crate::node::telemetry::info;
use crate::node::telemetry::info::REDIS_VERSION;
use crate::proto::args::Args;
use crate::proto::integer::parse_integer;
use crate::proto::reply::Reply;
use crate::types::{ClientId, Instant};

impl Frontend {
    /// Executes a command whose arguments are already validated.
    pub(in crate::node::frontend) fn connection_command(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        command: ConnectionCommand,
        args: Args<'_>,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        use ConnectionCommand as C;
        match command {
            C::Ping if backend.subscriptions.listens_in_resp2(&mut backend.clients, id) => {
                let message = args.get(1).unwrap_or_default();
                Reply::Array(vec![Reply::Word("pong"), Reply::bulk(message)])
            }
            C::Ping => args.get(1).map_or(Reply::Simple("PONG"), Reply::bulk),
            C::Echo => Reply::bulk(args.get(1).unwrap_or_default()),
            C::Select => {
                if let Some(client) = backend.clients.find(id) {
                    client.database = args.get(1).and_then(parse_integer).unwrap_or(0) as u8;
                }
                Reply::OK
            }
            C::Quit => {
                backend.clients.close(id, effects);
                Reply::OK
            }
            C::Command => introspection::commands(),
            // The pipeline unwraps the outer SESSION DO, so this one is nested.
            C::SessionDo => CommandError::Syntax.reply(),
            C::Help => introspection::help(args),
            C::CommandCount => introspection::count(),
            C::CommandInfo => introspection::info(args),
            C::CommandDocs => introspection::docs(args),
            C::CommandList => {
                let mut steps = 0;
                let names = introspection::list(args, &mut steps);
                backend.replica.store().work().add(steps);
                names
            }
            C::CommandGetKeys => {
                introspection::get_keys(args).unwrap_or_else(|error| error.reply())
            }
            C::ConfigGet => config_get(backend, args),
            C::Info => info::render(&backend.metrics(now, self.blocked_count()), args),
            C::Role => info::role(&backend.metrics(now, self.blocked_count())),
            C::RaftInfo => Reply::Text(Bytes::from(info::raft_section(
                &backend.metrics(now, self.blocked_count()),
            ))),
            C::RaftNodes => info::nodes(&backend.metrics(now, self.blocked_count())),
            C::RaftHealth => self.raft_health(backend, now),
            C::RaftAdmin => unreachable!("the pipeline hands it to the leader"),
            C::RaftSnapshot => backend.snapshots.raft_snapshot(),
            C::RaftExport => unreachable!("the pipeline starts the export"),
            C::Client(command) => {
                self.client_admin_command(backend, now, id, command, args, effects)
            }
            C::Server(command) => self.server_command(backend, now, id, command, args),
            C::Cluster(command) => cluster_command(backend, command, args),
            C::Multi | C::Discard | C::Watch | C::Unwatch => {
                transaction_command(backend, id, command, args)
            }
            C::Subscribe
            | C::PSubscribe
            | C::Unsubscribe
            | C::PUnsubscribe
            | C::PubSubChannels
            | C::PubSubNumSub
            | C::PubSubNumPat => backend.subscriptions.subscription_command(
                &backend.replica,
                &mut backend.clients,
                id,
                (command, false),
                args,
            ),
            C::ClientTracking | C::ClientCaching => {
                backend.subscriptions.tracking_command(&backend.clients, id, command, args)
            }
            C::Monitor => backend.subscriptions.begin_monitor(id),
            C::KWatch => match backend.unavailable_error() {
                Some(refused) => refused,
                None => backend.subscriptions.watch_command(
                    &backend.replica,
                    now,
                    (id, backend.clients.get(id).map_or(0, |client| client.database)),
                    command,
                    args,
                ),
            },
            C::KUnwatch => backend.subscriptions.watch_command(
                &backend.replica,
                now,
                (id, backend.clients.get(id).map_or(0, |client| client.database)),
                command,
                args,
            ),
            C::ClientInfo => client_info(backend, now, id),
            C::Exec => unreachable!("the pipeline handles EXEC"),
            C::Hello => {
                let credentials =
                    hello_with_credentials(args).ok().and_then(|(_, credentials)| credentials);
                access::log_in(backend, now, id, credentials)
                    .err()
                    .unwrap_or_else(|| client_command(backend, id, command, args))
            }
            C::ReadOnly
            | C::ReadWrite
            | C::ClientId
            | C::ClientSetName
            | C::ClientGetName
            | C::ClientSetInfo
            | C::ClientReadMode => client_command(backend, id, command, args),
        }
    }
}

/// Commands about the settings of the connection that sends them.
fn client_command(
    backend: &mut Backend,
    id: ClientId,
    command: ConnectionCommand,
    args: Args<'_>,
) -> Reply {
    use ConnectionCommand as C;
    let has_leases = backend.config.raft.lease;
    let leads = backend.status().role == Role::Leader || backend.config.always_primary;
    let is_moved = backend.config.client.redirect == Redirect::Moved;
    let mode = if is_moved { "cluster" } else { "standalone" };
    let Some(client) = backend.clients.find(id) else {
        return Reply::OK;
    };
    match command {
        C::Hello => return hello_reply(client, leads, mode, args),
        C::ReadOnly => client.read_mode = ReadMode::Stale,
        C::ReadWrite => client.read_mode = ReadMode::Linearizable,
        C::ClientReadMode => match read_mode(args) {
            Ok(ReadMode::Lease) if !has_leases => {
                let text = "ERR lease reads are off: set 'lease = true' under [raft] in every \
                            node's configuration";
                return Reply::Error(text.into());
            }
            Ok(mode) => client.read_mode = mode,
            Err(error) => return error.reply(),
        },
        C::ClientId => return Reply::Integer(client.info.id as i64),
        C::ClientGetName if client.profile.name.is_empty() => return Reply::Nil,
        C::ClientGetName => return Reply::bulk(client.profile.name.as_bytes()),
        C::ClientSetName => client.profile.name = text(args.get(2).unwrap_or_default()),
        C::ClientSetInfo => match client_attribute(args) {
            Ok(ClientAttribute::LibraryName(name)) => client.profile.library_name = text(name),
            Ok(ClientAttribute::LibraryVersion(version)) => {
                client.profile.library_version = text(version);
            }
            Err(error) => return error.reply(),
        },
        _ => unreachable!("connection_command sends only these here"),
    }
    Reply::OK
}

/// `HELLO`, answered in the version that it requests.
fn hello_reply(client: &mut Client, leads: bool, mode: &'static str, args: Args<'_>) -> Reply {
    let wanted = match hello(args) {
        Ok(wanted) => wanted,
        Err(error) => return error.reply(),
    };
    if let Some(name) = wanted.name {
        client.profile.name = text(name);
    }
    client.protocol = wanted.protocol.unwrap_or(client.protocol);
    client.retag_last_slot();
    let version = version_number(client.protocol);
    let role = if leads { "master" } else { "replica" };
    Reply::Map(vec![
        (Reply::Word("server"), Reply::Word("redis")),
        (Reply::Word("version"), Reply::Word(REDIS_VERSION)),
        (Reply::Word("proto"), Reply::Integer(version)),
        (Reply::Word("id"), Reply::Integer(client.info.id as i64)),
        (Reply::Word("mode"), Reply::Word(mode)),
        (Reply::Word("role"), Reply::Word(role)),
        (Reply::Word("modules"), Reply::Array(Vec::new())),
    ])
}

/// Validation has only let printable characters through.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

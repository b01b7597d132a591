//! Authentication, and the permission check that every command passes.

use std::time::Duration;

use super::Frontend;
use super::local::client::client_line;
use super::pipeline::Call;
use crate::config::PasswordHash;
use crate::kv::acl::{self, DEFAULT, Denial, RECOVERY};
use crate::kv::commands::server::connection::{Credentials, ReadMode};
use crate::kv::dispatch::ConnectionCommand;
use crate::kv::dispatch::{Flags, Group, NEVER_LOGGED};
use crate::kv::error::CommandError;
use crate::kv::table::TABLE;
use crate::limits;
use crate::node::auth::LoggedDenial;
use crate::node::backend::Backend;
use crate::node::clients::Clients;
use crate::node::clients::{Client, Login};
use crate::node::effect::Effect;
use crate::proto::args::Args;
use crate::proto::reply::{Reply, escape_echo};
use crate::types::{ClientId, Instant, LogIndex};

const USERS_UNKNOWN: &str = "LOADING this node has not loaded the cluster's users yet";

pub fn is_authenticated(backend: &Backend, client: &Client) -> bool {
    match client.login {
        Login::Anonymous => backend.auth.is_open(&backend.config, backend.replica.store().users()),
        Login::Rejected => false,
        Login::User(_) => true,
    }
}

/// Whether the cluster uses neither passwords nor ACLs, so that nothing needs checking.
#[inline]
pub fn is_unprotected(backend: &Backend) -> bool {
    backend.auth.knows_users()
        && backend.config.auth.password.is_none()
        && backend.replica.store().users().is_empty()
}

pub(super) fn unauthenticated(backend: &Backend, client: &Client) -> Reply {
    match client.login {
        _ if !backend.auth.knows_users() => Reply::Error(USERS_UNKNOWN.into()),
        Login::Rejected => CommandError::WrongPassword.reply(),
        _ => Reply::Error("NOAUTH Authentication required.".into()),
    }
}

fn verify(backend: &Backend, [name, password]: [&[u8]; 2]) -> Option<Login> {
    let (secrets, password) = (&backend.config.auth, PasswordHash::of(password));
    if name == b"recovery" && secrets.recovery_password == Some(password) {
        return Some(Login::User(RECOVERY.into()));
    }
    let user = backend
        .replica
        .store()
        .users()
        .get(name)
        .filter(|_| backend.auth.knows_users() && name != RECOVERY.as_bytes())?;
    // Any password logs in to an open default user, which must not outlast a password being set.
    let is_anonymous = *user.name == *DEFAULT && user.is_open(secrets.password);
    user.accepts(password, secrets.password)
        .then(|| if is_anonymous { Login::Anonymous } else { Login::User(user.name.clone()) })
}

fn set_login(clients: &mut Clients, id: ClientId, login: Login) {
    if let Some(client) = clients.find(id) {
        client.login = login;
    }
}

/// `AUTH` and `HELLO`. Without credentials, the connection must be authenticated already.
pub(super) fn log_in(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    credentials: Credentials<'_>,
) -> Result<(), Reply> {
    let Some(credentials @ [name, _]) = credentials else {
        let refused = backend.clients.get(id).filter(|client| !is_authenticated(backend, client));
        return refused.map_or(Ok(()), |client| Err(unauthenticated(backend, client)));
    };
    if let Some(login) = verify(backend, credentials) {
        set_login(&mut backend.clients, id, login);
        return Ok(());
    }
    if !backend.auth.knows_users() {
        return Err(Reply::Error(USERS_UNKNOWN.into()));
    }
    log_denial(backend, now, id, Some(name), Denial { reason: "auth", object: "AUTH".to_owned() });
    Err(CommandError::WrongPassword.reply())
}

pub(super) fn auth(backend: &mut Backend, now: Instant, id: ClientId, args: Args<'_>) -> Reply {
    let first = args.get(1).unwrap_or_default();
    let credentials = match args.get(2) {
        Some(password) => [first, password],
        None if backend.auth.is_open(&backend.config, backend.replica.store().users()) => {
            return CommandError::NoPassword.reply();
        }
        None => [DEFAULT.as_bytes(), first],
    };
    log_in(backend, now, id, Some(credentials)).err().unwrap_or(Reply::OK)
}

/// Every HTTP request is authenticated again, by `user:password` or the default user's password.
pub(super) fn log_in_http(backend: &mut Backend, now: Instant, id: ClientId, token: Option<&[u8]>) {
    let Some(token) = token else { return set_login(&mut backend.clients, id, Login::Anonymous) };
    let whole = [DEFAULT.as_bytes(), token];
    let credentials = match token.iter().position(|byte| *byte == b':') {
        Some(0) => [whole[0], &token[1..]],
        Some(at) if !matches!(verify(backend, whole), Some(Login::User(_))) => {
            [&token[..at], &token[at + 1..]]
        }
        _ => whole,
    };
    if log_in(backend, now, id, Some(credentials)).is_err() {
        set_login(&mut backend.clients, id, Login::Rejected);
    }
}

fn log_denial(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    user: Option<&[u8]>,
    denial: Denial,
) {
    let Some(client) = backend.clients.get(id) else { return };
    let user = escape_echo(user.unwrap_or(client.user().as_bytes()), limits::ECHO_BYTES);
    let context = if client.block.queued().is_some() { "multi" } else { "toplevel" };
    let client = client_line(backend, id, client, now).trim_end().to_owned();
    backend.auth.log(LoggedDenial { denial, user, context, client, at: now, count: 1 });
}

pub(super) fn authorize(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    (command, args): Call<'_>,
) -> Result<(), Reply> {
    let Some(client) = backend.clients.get(id) else { return Ok(()) };
    if command.flags.contains(Flags::NO_AUTH)
        || command.local() == Some(ConnectionCommand::RaftHealth)
        || client.user() == RECOVERY
    {
        return Ok(());
    }
    if !is_authenticated(backend, client) || !backend.auth.knows_users() {
        return Err(unauthenticated(backend, client));
    }
    let store = backend.replica.store();
    let user = store.users().get(client.user().as_bytes());
    acl::Context { table: &TABLE, store, scope: client.scope() }
        .check_enabled(user, command, args)
        .and_then(|()| user.map_or(Ok(()), |user| user.check_session_use(&TABLE, command)))
        .map_err(|denial| {
            let reply = denial.reply();
            log_denial(backend, now, id, None, denial);
            reply
        })
}

/// Closes the connections that the current users and password files no longer allow.
pub(super) fn enforce(backend: &mut Backend, effects: &mut Vec<Effect>) {
    let users = backend.replica.store().users();
    let is_revoked = |(id, client): &(ClientId, &Client)| match users.get(client.user().as_bytes())
    {
        _ if client.user() == RECOVERY => backend.config.auth.recovery_password.is_none(),
        // An idle one gets NOAUTH for its next command.
        _ if !is_authenticated(backend, client) => {
            client.reading + client.writing > 0
                || client.is_held
                || backend.subscriptions.has(*id)
                || backend.subscriptions.trackers().has(*id)
        }
        Some(user) if user.is_enabled => !backend.subscriptions.are_permitted(*id, user),
        _ => true,
    };
    let revoked: Vec<_> =
        backend.clients.iter_with_ids().filter(is_revoked).map(|(id, _)| id).collect();
    for id in revoked {
        backend.subscriptions.leave(id);
        backend.clients.cut_off(id, effects);
    }
}

impl Frontend {
    /// Runs after each applied entry, before its changes are delivered to anyone.
    pub fn follow_users(&mut self, backend: &mut Backend, now: Instant, effects: &mut Vec<Effect>) {
        if backend.auth.follow(&backend.replica) {
            if self.gateway.id().is_none() {
                // These writes were accepted before the node knew that the cluster has users.
                self.gateway.time_out(now, Duration::ZERO, &mut backend.clients, effects);
            }
            enforce(backend, effects);
        }
        self.was_admitted |= self.gateway.id().is_some();
    }

    /// A refusal also aborts the client's transaction.
    pub(super) fn admit(
        &self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        call: Call<'_>,
        read_mode: ReadMode,
    ) -> Result<(), Reply> {
        let mut result = authorize(backend, now, id, call);
        if result.is_ok()
            && !self.was_admitted
            && self.is_refused_while_joining(backend, call, read_mode)
        {
            result = Err(backend.unavailable_error().unwrap_or(Reply::Error(
                "CLUSTERDOWN this node is still joining the cluster".into(),
            )));
        }
        if let (Err(_), Some(client)) = (&result, backend.clients.find(id)) {
            client.block.abort();
        }
        result
    }

    /// A node that is catching up to its admission has data, but maybe not yet the users. It
    /// refuses whatever would not wait for them.
    fn is_refused_while_joining(
        &self,
        backend: &Backend,
        (command, _): Call<'_>,
        read_mode: ReadMode,
    ) -> bool {
        let raft = backend.replica.raft();
        let own = || {
            backend
                .replica
                .member(raft.id())
                .filter(|member| member.incarnation == backend.members.identity().incarnation)
        };
        let is_joining = || {
            own().is_none_or(|member| {
                member.admitted > LogIndex(1)
                    && member.admitted > backend.replica.last_applied()
                    && raft.leader().is_some()
            })
        };
        let is_immediate = match command.code {
            NEVER_LOGGED => {
                command.flags.contains(Flags::ADMIN)
                    && (command.group == Group::Raft || !backend.replica.is_blank())
            }
            _ => read_mode == ReadMode::Stale,
        };
        let listens = command.group == Group::PubSub
            || matches!(
                command.local(),
                Some(ConnectionCommand::Monitor | ConnectionCommand::ClientTracking)
            );
        (is_immediate || listens)
            && !backend.snapshots.is_loading()
            && (!backend.config.join.is_empty() || raft.leader().is_some() || raft.is_recovering())
            && is_joining()
    }
}

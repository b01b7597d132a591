//! Authentication, and the permission check that every command passes.

use std::time::Duration;

use super::Frontend;
use super::local::client::client_line;
use super::pipeline::Call;
use crate::config::PasswordHash;
use crate::kv::acl::{self, DEFAULT, Denial, Proof, RECOVERY};
use crate::kv::commands::server::connection::{ReadMode, hello_with_credentials};
use crate::kv::commands::server::general::ServerCommand;
use crate::kv::dispatch::ConnectionCommand;
use crate::kv::dispatch::{Flags, Group, NEVER_LOGGED};
use crate::kv::error::CommandError;
use crate::kv::table::TABLE;
use crate::limits;
use crate::node::auth::LoggedDenial;
use crate::node::backend::Backend;
use crate::node::clients::{Client, Confirmation, Credentials, Login};
use crate::node::effect::Effect;
use crate::proto::args::Args;
use crate::proto::reply::{Reply, escape_echo};
use crate::types::{ClientId, Instant, LogIndex};

const AUTH: ConnectionCommand = ConnectionCommand::Server(ServerCommand::Auth);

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

fn verify(backend: &Backend, name: &[u8], password: PasswordHash) -> Option<Login> {
    let secrets = &backend.config.auth;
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

/// The first candidate that names a user with its password, or else the verdict on the last.
fn verify_any(backend: &Backend, candidates: &[(Box<[u8]>, PasswordHash)]) -> Option<Login> {
    let mut logins = candidates.iter().map(|(name, password)| verify(backend, name, *password));
    let named = logins.clone().flatten().find(|login| *login != Login::Anonymous);
    named.or_else(|| logins.next_back()?)
}

/// Records the verdict on `candidates`. The recovery user does not depend on replicated state, and an
/// anonymous client is checked with every command. Any other verdict needs to be confirmed.
fn set_login(
    backend: &mut Backend,
    id: ClientId,
    login: Login,
    candidates: Vec<(Box<[u8]>, PasswordHash)>,
) {
    let (users, file) = (backend.replica.store().users(), backend.config.auth.password);
    let proof = candidates.iter().find_map(|(name, password)| {
        let user = users.get(name).filter(|user| login == Login::User(user.name.clone()))?;
        user.accepts(*password, file).then(|| Proof::of(user, *password, file))
    });
    let Some(client) = backend.clients.find(id) else { return };
    client.login = login;
    let is_local = client.login == Login::Anonymous || client.user() == RECOVERY;
    let credentials = Credentials { candidates, proof, confirmation: Confirmation::Needed };
    client.credentials = (!is_local).then(|| Box::new(credentials));
    backend.clients.note_login(id);
}

/// Checks a login again after the read barrier with this number has passed.
pub(super) fn confirm(
    backend: &mut Backend,
    id: ClientId,
    barrier: u64,
    effects: &mut Vec<Effect>,
) {
    let credentials = backend.clients.get(id).and_then(|client| client.credentials.as_ref());
    let is_due =
        |it: &Credentials| matches!(it.confirmation, Confirmation::Awaits(n) if n <= barrier);
    let Some(credentials) = credentials.filter(|it| is_due(it)) else { return };
    let login = verify_any(backend, &credentials.candidates).unwrap_or(Login::Rejected);
    let Some(client) = backend.clients.find(id) else { return };
    client.credentials.iter_mut().for_each(|it| it.confirmation = Confirmation::Done);
    if std::mem::replace(&mut client.login, login) != client.login {
        enforce_on(backend, [id], effects);
    }
}

/// The user name and password of `AUTH` or `HELLO`, if the command is a login.
fn credentials_of<'a>((command, args): Call<'a>) -> Option<[&'a [u8]; 2]> {
    match (command.local()?, args.get(2)) {
        (AUTH, Some(password)) => Some([args.get(1)?, password]),
        (AUTH, None) => Some([DEFAULT.as_bytes(), args.get(1)?]),
        (ConnectionCommand::Hello, _) => hello_with_credentials(args).ok()?.1,
        _ => None,
    }
}

/// Whether the command is a login that this node's state refuses.
pub(super) fn is_failing_login(backend: &Backend, call @ (command, args): Call<'_>) -> bool {
    let is_open = || backend.auth.is_open(&backend.config, backend.replica.store().users());
    match (command.local(), credentials_of(call)) {
        (Some(AUTH), _) if args.len() == 2 && is_open() => true,
        (_, Some([name, password])) => verify(backend, name, PasswordHash::of(password)).is_none(),
        _ => false,
    }
}

/// `AUTH` and `HELLO`. Without credentials, the connection must be authenticated already.
pub(super) fn log_in(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    credentials: Option<[&[u8]; 2]>,
) -> Result<(), Reply> {
    let Some([name, password]) = credentials else {
        let refused = backend.clients.get(id).filter(|client| !is_authenticated(backend, client));
        return refused.map_or(Ok(()), |client| Err(unauthenticated(backend, client)));
    };
    let password = PasswordHash::of(password);
    let Some(login) = verify(backend, name, password) else {
        return Err(refuse_login(backend, now, id, name));
    };
    set_login(backend, id, login, vec![(name.into(), password)]);
    Ok(())
}

fn refuse_login(backend: &mut Backend, now: Instant, id: ClientId, name: &[u8]) -> Reply {
    if !backend.auth.knows_users() {
        return Reply::Error(USERS_UNKNOWN.into());
    }
    log_denial(backend, now, id, Some(name), Denial { reason: "auth", object: "AUTH".to_owned() });
    CommandError::WrongPassword.reply()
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
/// Credentials that were confirmed on this connection need no further barrier.
pub(super) fn log_in_http(backend: &mut Backend, now: Instant, id: ClientId, token: Option<&[u8]>) {
    let candidate = |name: &[u8], password| (name.into(), PasswordHash::of(password));
    let default = DEFAULT.as_bytes();
    let candidates =
        token.map_or(Vec::new(), |token| match token.iter().position(|byte| *byte == b':') {
            Some(0) => vec![candidate(default, &token[1..])],
            Some(at) => vec![candidate(default, token), candidate(&token[..at], &token[at + 1..])],
            None => vec![candidate(default, token)],
        });
    let login = match (verify_any(backend, &candidates), candidates.last()) {
        (Some(login), _) => login,
        (None, None) => Login::Anonymous,
        (None, Some((name, _))) => {
            refuse_login(backend, now, id, name);
            Login::Rejected
        }
    };
    let Some(client) = backend.clients.find(id) else { return };
    let is_repeated = client.credentials.as_ref().is_some_and(|it| it.candidates == candidates);
    if !is_repeated || login != client.login || login == Login::Rejected {
        set_login(backend, id, login, candidates);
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

/// Checks a command against this node's users. The error is `None` if the client is not logged in.
pub(super) fn check(
    backend: &Backend,
    client: &Client,
    (command, args): Call<'_>,
) -> Result<(), Option<Denial>> {
    if command.flags.contains(Flags::NO_AUTH)
        || command.local() == Some(ConnectionCommand::RaftHealth)
        || client.user() == RECOVERY
    {
        return Ok(());
    }
    if !is_authenticated(backend, client) || !backend.auth.knows_users() {
        return Err(None);
    }
    let store = backend.replica.store();
    let user = store.users().get(client.user().as_bytes());
    acl::Context { table: &TABLE, store, scope: client.scope() }
        .check_enabled(user, command, args)
        .and_then(|()| user.map_or(Ok(()), |user| user.check_session_use(&TABLE, command)))
        .map_err(Some)
}

/// Like [`check`], but logs a denial and returns its error.
pub(super) fn authorize(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    call: Call<'_>,
) -> Result<(), Reply> {
    let Some(client) = backend.clients.get(id) else { return Ok(()) };
    let Err(denial) = check(backend, client, call) else { return Ok(()) };
    let Some(denial) = denial else { return Err(unauthenticated(backend, client)) };
    let reply = denial.reply();
    log_denial(backend, now, id, None, denial);
    Err(reply)
}

/// Closes the connections that the current users and password files no longer allow.
pub(super) fn enforce(backend: &mut Backend, effects: &mut Vec<Effect>) {
    let ids: Vec<_> = backend.clients.iter_with_ids().map(|(id, _)| id).collect();
    enforce_on(backend, ids, effects);
}

fn enforce_on(
    backend: &mut Backend,
    ids: impl IntoIterator<Item = ClientId>,
    effects: &mut Vec<Effect>,
) {
    for id in ids {
        if backend.clients.get(id).is_some_and(|client| is_revoked(backend, id, client)) {
            backend.subscriptions.leave(id);
            backend.clients.cut_off(id, effects);
        }
    }
}

fn is_revoked(backend: &Backend, id: ClientId, client: &Client) -> bool {
    match backend.replica.store().users().get(client.user().as_bytes()) {
        _ if client.user() == RECOVERY => backend.config.auth.recovery_password.is_none(),
        // An idle one gets NOAUTH for its next command. After a rejected login, so do pending ones.
        _ if !is_authenticated(backend, client) => {
            client.reading + client.writing > 0 && client.login != Login::Rejected
                || client.is_held
                || backend.subscriptions.has(id)
                || backend.subscriptions.trackers().has(id)
        }
        Some(user) if user.is_enabled => !backend.subscriptions.are_permitted(id, user),
        _ => true,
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

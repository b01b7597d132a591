//! Authentication, and the permission check that every command passes.
//!
//! Users are replicated, and this node's copy may be behind. Suppose that alice's password was
//! changed through another node a moment ago, and a client logs in here with the old one. The login
//! succeeds at once, but stays *unconfirmed* until it has been checked again after a read barrier.
//! Until then, each of the client's reads and writes carries a proof of the password, which is
//! checked where the command takes effect. The old password therefore gives no access to data, and
//! a login costs no round trip.
//!
//! In protected mode, a client on another host needs a secret: a password or a verified certificate.
//! A user without a password therefore admits only local clients, and those with a certificate.

use raftkv_base::limits;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{ClientId, Instant, LogIndex};
use raftkv_commands::error::CommandError;
use raftkv_commands::server::connection::ReadMode;
use raftkv_commands::{CommandArgs, Flags, Group, Scope, Spec, TABLE, Trait};
use raftkv_config::{PasswordHash, Settings};
use raftkv_kv::acl;
use raftkv_kv::acl::{DEFAULT, Denial, Proof, RECOVERY};
use raftkv_proto::args::Args;
use raftkv_proto::batch::NEVER_LOGGED;
use raftkv_proto::reply::{Reply, escape_echo};

use super::client_list::client_line;
use crate::assembly::backend::Backend;
use crate::assembly::backend::readiness::NotReady;
use crate::auth::LoggedDenial;
use crate::clients::{
    Candidate, Client, Clients, Confirmation, Credentials, Login, Secret, Source,
};
use crate::effect::Effect;
use crate::requests::HttpCredentials;

/// The error of a node that has not applied the last change of users in its log.
fn users_unknown(backend: &Backend) -> Reply {
    let mut text = "LOADING this node has not loaded the cluster's users yet".to_owned();
    match backend.repairing() {
        Some(repairing) => text += &format!("; {repairing}"),
        None if backend.replica.raft().leader().is_none() && !backend.is_loading() => {
            text += ", and knows no leader";
        }
        None => {}
    }
    backend.halt().map_or(Reply::Error(text.into()), NotReady::reply)
}

/// Whether protected mode keeps this client from acting as a user that has no password. If
/// certificates name users, one admits its holder only as that user.
#[inline]
pub(crate) fn needs_password(config: &Settings, client: &Client) -> bool {
    let Settings { auth, tls, .. } = config;
    match client.source {
        Source::Local => false,
        Source::Remote => {
            auth.is_protected && (client.certificate.is_none() || tls.certificate_login)
        }
        Source::RemoteByProxy => true,
    }
}

fn admits_anonymous(backend: &Backend, client: &Client) -> bool {
    backend.auth.is_open(&backend.config, backend.replica.outline().users())
        && !needs_password(&backend.config, client)
}

pub(crate) fn is_authenticated(backend: &Backend, client: &Client) -> bool {
    match client.login {
        Login::Anonymous => admits_anonymous(backend, client),
        Login::Rejected => false,
        Login::User(_) => true,
    }
}

/// Whether nothing needs checking, because the cluster uses neither passwords nor ACLs and this
/// client may rely on that.
#[inline]
pub(crate) fn is_unchecked(backend: &Backend, client: &Client) -> bool {
    backend.auth.knows_users()
        && backend.config.auth.password.is_none()
        && backend.replica.outline().users().is_empty()
        && !matches!(client.login, Login::Rejected)
        && !needs_password(&backend.config, client)
}

/// Whether [`check`] would pass every command of this client.
#[inline]
pub(crate) fn may_do_anything(backend: &Backend, client: &Client) -> bool {
    let Login::User(name) = &client.login else { return false };
    let user = backend.replica.uncommitted_store().users().get(name.as_bytes());
    backend.auth.knows_users() && user.is_some_and(|user| user.may_do_anything(&TABLE))
}

/// The error of protected mode, if that is why the client cannot act as this user.
fn protected_refusal(backend: &Backend, client: &Client, name: &[u8]) -> Option<Reply> {
    let user = backend.replica.outline().users().get(name)?;
    (needs_password(&backend.config, client) && user.is_open(backend.config.auth.password))
        .then(|| NotReady::NoSecret.reply())
}

pub(super) fn unauthenticated(backend: &Backend, client: &Client) -> Reply {
    match client.credentials.as_ref().and_then(|it| it.candidates.last()) {
        _ if !backend.auth.knows_users() => users_unknown(backend),
        Some((name, None)) => {
            let name = escape_echo(name, limits::ECHO_BYTES);
            let text = format!(
                "WRONGPASS the client certificate's name '{name}' is not an enabled user; create \
                 that user, or log in with a password"
            );
            Reply::Error(text.into())
        }
        Some((name, _)) if client.login == Login::Rejected => {
            protected_refusal(backend, client, name)
                .unwrap_or_else(|| CommandError::WrongPassword.reply())
        }
        _ => protected_refusal(backend, client, DEFAULT.as_bytes())
            .unwrap_or_else(|| Reply::Error("NOAUTH Authentication required.".into())),
    }
}

/// Without a password, `name` is that in the client's certificate.
fn verify(
    backend: &Backend,
    id: ClientId,
    name: &[u8],
    password: Option<PasswordHash>,
) -> Option<Login> {
    let secrets = &backend.config.auth;
    if name == b"recovery" && password.is_some() && secrets.recovery_password == password {
        return Some(Login::User(RECOVERY.into()));
    }
    let users = backend.replica.outline().users();
    let user =
        users.get(name).filter(|_| backend.auth.knows_users() && name != RECOVERY.as_bytes())?;
    let named = Login::User(user.name.clone());
    match password {
        None => user.is_enabled.then_some(named),
        Some(password) if !user.is_open(secrets.password) => {
            user.accepts(password, secrets.password).then_some(named)
        }
        Some(_) if needs_password(&backend.config, backend.clients.get(id)?) => None,
        // A default user without a password accepts any. Such a login counts as anonymous, so that
        // it ends when a password is set.
        Some(_) => Some(if *user.name == *DEFAULT { Login::Anonymous } else { named }),
    }
}

/// The hash of a candidate's password. A token reveals it only to a node that has the hash already.
fn password_of(backend: &Backend, (name, secret): &Candidate) -> Option<PasswordHash> {
    Some(match secret.as_ref()? {
        Secret::Password(hash) => *hash,
        Secret::Token(token) => {
            let (user, files) = (backend.replica.outline().users().get(name), &backend.config.auth);
            let stored = user.into_iter().flat_map(|user| user.passwords.iter().copied());
            token.password(stored.chain(files.password).chain(files.recovery_password))
        }
    })
}

/// An HTTP token can be `user:password` or the default user's password, so there are several
/// candidates. One that logs in as a named user wins. Otherwise the last one decides, so
/// `user:wrong` is refused although the default user accepts any password.
fn verify_any(backend: &Backend, id: ClientId, candidates: &[Candidate]) -> Option<Login> {
    let mut last = None;
    for candidate in candidates {
        last = verify(backend, id, &candidate.0, password_of(backend, candidate));
        if matches!(last, Some(Login::User(_))) {
            break;
        }
    }
    last
}

/// Records the verdict on `candidates`. The recovery user does not depend on replicated state, and
/// an anonymous client is checked with every command. Any other verdict needs to be confirmed.
fn set_login(backend: &mut Backend, id: ClientId, login: Login, candidates: Vec<Candidate>) {
    let (users, file) = (backend.replica.outline().users(), backend.config.auth.password);
    let proof = candidates.iter().find_map(|candidate| {
        let user =
            users.get(&candidate.0).filter(|user| login == Login::User(user.name.clone()))?;
        password_of(backend, candidate)
            .filter(|it| user.accepts(*it, file))
            .map(|it| Proof::of(user, it, file))
    });
    let Some(client) = backend.clients.find(id) else { return };
    client.login = login;
    let confirmation =
        if client.user() == RECOVERY { Confirmation::Done } else { Confirmation::Needed };
    let credentials = Credentials { candidates, proof, confirmation };
    client.credentials = (client.login != Login::Anonymous).then(|| Box::new(credentials));
    backend.clients.note_login(id);
}

/// The login that the client's certificate offers.
fn certified(config: &Settings, clients: &Clients, id: ClientId) -> Option<Candidate> {
    let client = clients.get(id).filter(|_| config.tls.certificate_login)?;
    Some((client.certificate.clone()?, None))
}

/// Records the name in a client's verified certificate.
pub(crate) fn certify(backend: &mut Backend, id: ClientId, name: Box<[u8]>) {
    backend.clients.find(id).into_iter().for_each(|client| client.certificate = Some(name.clone()));
    reset_login(backend, id);
}

/// Gives a connection the login that it has before any `AUTH`: its certificate's user, or none.
pub(super) fn reset_login(backend: &mut Backend, id: ClientId) {
    let candidates = Vec::from_iter(certified(&backend.config, &backend.clients, id));
    let otherwise = if candidates.is_empty() { Login::Anonymous } else { Login::Rejected };
    set_login(backend, id, verify_any(backend, id, &candidates).unwrap_or(otherwise), candidates);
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
    let login = verify_any(backend, id, &credentials.candidates).unwrap_or(Login::Rejected);
    let Some(client) = backend.clients.find(id) else { return };
    client.credentials.iter_mut().for_each(|it| it.confirmation = Confirmation::Done);
    if std::mem::replace(&mut client.login, login) != client.login {
        enforce_on(backend, [id], effects);
    }
}

/// Whether the command is a login that this node's state refuses.
pub(super) fn is_failing_login(
    backend: &Backend,
    id: ClientId,
    (command, args): CommandArgs<'_>,
) -> bool {
    let credentials = command.credentials.and_then(|credentials| credentials(args));
    credentials.is_some_and(|[name, password]| {
        has_needless_password(backend, id, args)
            || verify(backend, id, name, Some(PasswordHash::of(password))).is_none()
    })
}

/// Whether a login is `AUTH password` although the default user has none, which Redis reports as an
/// error.
pub(super) fn has_needless_password(backend: &Backend, id: ClientId, args: Args<'_>) -> bool {
    args.len() == 2 && backend.clients.get(id).is_some_and(|it| admits_anonymous(backend, it))
}

/// `AUTH` and `HELLO`. Without credentials, the connection must be authenticated already.
pub(super) fn log_in(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    credentials: raftkv_commands::Credentials<'_>,
) -> Result<(), Reply> {
    let Some([name, password]) = credentials else {
        let refused = backend.clients.get(id).filter(|client| !is_authenticated(backend, client));
        return refused.map_or(Ok(()), |client| Err(unauthenticated(backend, client)));
    };
    let password = Some(PasswordHash::of(password));
    let Some(login) = verify(backend, id, name, password) else {
        return Err(refuse_login(backend, now, id, name));
    };
    set_login(backend, id, login, vec![(name.into(), password.map(Secret::Password))]);
    Ok(())
}

fn refuse_login(backend: &mut Backend, now: Instant, id: ClientId, name: &[u8]) -> Reply {
    // A node that repairs its log may have lost the entry that created the user.
    if !backend.auth.knows_users() || backend.repairing().is_some() {
        return users_unknown(backend);
    }
    log_denial(backend, now, id, Some(name), Denial { reason: "auth", object: "AUTH".to_owned() });
    let denied =
        backend.clients.get(id).and_then(|client| protected_refusal(backend, client, name));
    denied.unwrap_or_else(|| CommandError::WrongPassword.reply())
}

/// Every HTTP request is authenticated again, by its credentials or the certificate. Credentials
/// that were confirmed on this connection need no further barrier.
pub(super) fn log_in_http(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    credentials: Option<&HttpCredentials>,
) {
    let candidate =
        |name: &[u8], password| (name.into(), Some(Secret::Password(PasswordHash::of(password))));
    let default = DEFAULT.as_bytes();
    let candidates = match credentials {
        None => Vec::from_iter(certified(&backend.config, &backend.clients, id)),
        Some(HttpCredentials::Token(token)) => {
            vec![(token.name().into(), Some(Secret::Token(token.clone())))]
        }
        Some(HttpCredentials::Password(text)) => match text.iter().position(|byte| *byte == b':') {
            Some(0) => vec![candidate(default, &text[1..])],
            Some(at) => vec![candidate(default, text), candidate(&text[..at], &text[at + 1..])],
            None => vec![candidate(default, text)],
        },
    };
    let login = match (verify_any(backend, id, &candidates), candidates.last()) {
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
    let line = client_line(&backend.clients, &backend.subscriptions, (id, client), now, false);
    // A client's name can be as large as a value.
    let client = format!("{:.4096}", line.trim_end());
    backend.auth.log(LoggedDenial { denial, user, context, client, at: now, count: 1 });
}

/// Checks a command against this node's users. The error is `None` if the client is not logged in.
pub(super) fn check(
    backend: &Backend,
    client: &Client,
    call: CommandArgs<'_>,
) -> Result<(), Option<Denial>> {
    check_in(backend, client, client.next_database(), call)
}

fn check_in(
    backend: &Backend,
    client: &Client,
    database: u8,
    (command, args): CommandArgs<'_>,
) -> Result<(), Option<Denial>> {
    if command.flags.contains(Flags::NO_AUTH)
        || command.has(Trait::NeedsNoLogin)
        || client.user() == RECOVERY
    {
        return Ok(());
    }
    if !backend.auth.knows_users() {
        // Libraries ignore an error from `DISCARD`, and would reuse the connection in a transaction.
        let discards = command.name == "discard" && client.block.queued().is_some();
        return if discards { Ok(()) } else { Err(None) };
    }
    if !is_authenticated(backend, client) {
        return Err(None);
    }
    let store = backend.replica.uncommitted_store();
    let user = store.users().get(client.user().as_bytes());
    acl::Context { table: &TABLE, store, scope: Scope { database, ..client.scope() } }
        .check_enabled(user, command, args)
        .and_then(|()| user.map_or(Ok(()), |user| user.check_on_arrival(&TABLE, command)))
        .map_err(Some)
}

/// Like [`check`], but logs a denial and returns its error.
pub(super) fn authorize(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    database: u8,
    call: CommandArgs<'_>,
) -> Result<(), Reply> {
    let Some(client) = backend.clients.get(id) else { return Ok(()) };
    check_in(backend, client, database, call).map_err(|denial| deny(backend, now, id, denial))
}

/// Logs the result of a failed [`check`], and returns its error.
pub(super) fn deny(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    denial: Option<Denial>,
) -> Reply {
    let client = backend.clients.get(id).expect("it has just been checked");
    let Some(denial) = denial else { return unauthenticated(backend, client) };
    let reply = denial.reply(&escape_echo(client.user().as_bytes(), limits::ECHO_BYTES));
    log_denial(backend, now, id, None, denial);
    reply
}

/// Closes the connections that the current users and settings no longer allow. A certificate that
/// has not logged its holder in gets another try.
pub(super) fn enforce(backend: &mut Backend, effects: &mut Vec<Effect>) {
    let awaits_user = |_, client: &Client| {
        !matches!(client.login, Login::User(_))
            && client.certificate.is_some()
            && client.credentials.as_ref().is_none_or(|it| it.is_certificate())
    };
    for id in backend.clients.select(awaits_user) {
        reset_login(backend, id);
    }
    let store = backend.replica.outline();
    backend.subscriptions.etcd.enforce(store.users(), store.totals().etcd.revision);
    enforce_on(backend, backend.clients.select(|_, _| true), effects);
}

fn enforce_on(
    backend: &mut Backend,
    ids: impl IntoIterator<Item = ClientId>,
    effects: &mut Vec<Effect>,
) {
    for id in ids {
        if backend.clients.get(id).is_some_and(|client| is_revoked(backend, id, client)) {
            backend.subscriptions.cut_off(&mut backend.clients, id, effects);
        }
    }
}

fn is_revoked(backend: &Backend, id: ClientId, client: &Client) -> bool {
    let is_active = client.reading + client.writing > 0
        || client.blocked_on().is_some()
        || backend.subscriptions.is_listener(id);
    // The next HTTP request logs in again, and one with an unconfirmed login gets its own refusal.
    let has_removed_password = client.credentials.as_ref().is_some_and(|it| {
        matches!(client.login, Login::User(_))
            && !it.is_certificate()
            && (!client.is_http || is_active && client.unconfirmed_proof().is_none())
            && verify_any(backend, id, &it.candidates).is_none()
            && !is_on(Mutation::LoginIsNotConfirmed)
    });
    let is_outdated = |it: &Credentials| {
        it.is_certificate() && !backend.config.tls.certificate_login
            || it.proof == Some(Proof::NoPassword) && needs_password(&backend.config, client)
    };
    let has_outdated_login = client.credentials.as_deref().is_some_and(is_outdated);
    // Each gRPC call has a login of its own, which may differ from the connection's last one.
    let has_revoked_stream = backend.subscriptions.etcd.logins(id).any(|login| match login {
        Some(it) => is_outdated(it) || verify_any(backend, id, &it.candidates).is_none(),
        None => !admits_anonymous(backend, client),
    });
    match backend.replica.outline().users().get(client.user().as_bytes()) {
        _ if has_outdated_login || has_removed_password || has_revoked_stream => true,
        _ if client.user() == RECOVERY => backend.config.auth.recovery_password.is_none(),
        // An idle client stays connected, and gets NOAUTH for its next command. So does one whose
        // login was rejected, because each of its pending commands fails by itself.
        _ if !is_authenticated(backend, client) => {
            client.reading + client.writing > 0 && client.login != Login::Rejected
                || client.blocked_on().is_some()
                || backend.subscriptions.is_listener(id)
        }
        Some(user) if user.is_enabled => !backend.subscriptions.are_permitted(id, user),
        _ => true,
    }
}

/// The error for a command that is refused while this node is catching up to the entry that
/// admitted it. Such a node has some data, but may lack the users that protect it. Commands that go
/// through the log or a read index are checked again there. Stale reads, subscriptions and admin
/// commands are not.
pub(super) fn joining_refusal(
    backend: &Backend,
    command: &Spec,
    read_mode: ReadMode,
) -> Option<Reply> {
    let is_immediate = match command.code {
        NEVER_LOGGED => {
            command.flags.contains(Flags::ADMIN)
                && (command.group == Group::Raft || !backend.replica.is_blank())
        }
        _ => read_mode == ReadMode::Stale,
    };
    let listens = command.group == Group::PubSub || command.has(Trait::Listens);
    ((is_immediate || listens) && is_joining(backend)).then(|| {
        let joining = Reply::Error("CLUSTERDOWN this node is still joining the cluster".into());
        backend.check_following().map_or_else(NotReady::reply, |()| joining)
    })
}

/// Whether this node knows that it has yet to reach the entry that admits it to a cluster. One that
/// repairs its log counts too, because it may have lost a change of users.
fn is_joining(backend: &Backend) -> bool {
    let raft = backend.replica.raft();
    if raft.repair_target().is_some() {
        return true;
    }
    let incarnation = backend.identity().incarnation;
    let own = backend.replica.member(raft.id()).filter(|it| it.incarnation == incarnation);
    !backend.is_loading()
        && (!backend.config.join.is_empty() || raft.leader().is_some() || raft.is_recovering())
        && own.is_none_or(|member| {
            member.admitted > LogIndex(1)
                && member.admitted > backend.replica.last_applied()
                && raft.leader().is_some()
        })
}

/// Closes the connections that started to listen before this node knew that it is joining.
///
/// A member that has lost its disk looks like a new, open node until it reaches a peer. A watch
/// from that time would receive the replayed log, up to the entry that protects the cluster.
pub(super) fn cut_off_early_listeners(backend: &mut Backend, effects: &mut Vec<Effect>) {
    let subscriptions = &backend.subscriptions;
    let has_none = subscriptions.is_empty()
        && subscriptions.monitors.is_empty()
        && subscriptions.etcd.is_empty();
    if has_none || !is_joining(backend) {
        return;
    }
    for id in backend.clients.select(|id, _| subscriptions.is_listener(id)) {
        backend.subscriptions.cut_off(&mut backend.clients, id, effects);
    }
}

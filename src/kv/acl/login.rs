//! Checks a login again in the state in which its command runs.
//!
//! A node accepts a login on its own state. That state may lack an acknowledged change, such as the
//! removal of that password, or the first password of the default user. Until the node has
//! confirmed the login, each command therefore carries the [`Proof`] on which the login was
//! accepted. A read is checked when it is evaluated. From command set 5 on, a write is checked at
//! its position in the log.
//!
//! An anonymous client is never confirmed. Its proof is that the default user has no password.

use std::sync::Arc;

use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_commands::error::CommandError;
use raftkv_commands::logged::Logged;
use raftkv_commands::{CommandArgs, Scope, Table, logged};
use raftkv_config::PasswordHash;
use raftkv_proto::batch::ACL_CODE;
use raftkv_proto::reply::Reply;

use super::{Context, DEFAULT, RECOVERY, User};
use crate::state::store::Store;

/// Stands for an anonymous client in the log: no name, and [`Proof::NoPassword`].
pub const ANONYMOUS: &str = " ";

/// Why a login was accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Proof {
    NoPassword,
    /// The node's password file, whose content never enters the log.
    File,
    Password(PasswordHash),
}

impl Proof {
    /// The reason for which `user` has accepted `password`.
    pub fn of(user: &User, password: PasswordHash, file: Option<PasswordHash>) -> Proof {
        match user.passwords.contains(&password) {
            true => Proof::Password(password),
            false if user.is_open(file) => Proof::NoPassword,
            false => Proof::File,
        }
    }

    pub fn holds_for(self, user: &User) -> bool {
        user.has_no_password
            || is_on(Mutation::LoginIsNotConfirmed)
            || match self {
                Proof::NoPassword => false,
                Proof::File => user.uses_file,
                Proof::Password(password) => user.passwords.contains(&password),
            }
    }

    /// A user's name with this proof, as the log carries them. Only the recovery user's name
    /// contains a space, and that user never has a proof.
    pub fn after_name(self, name: &str) -> String {
        match self {
            Proof::NoPassword => format!("{name} "),
            Proof::File => format!("{name} file"),
            Proof::Password(password) => format!("{name} {}", password.to_hex()),
        }
    }
}

/// The user that the log names, or the error if the name has a proof that no longer holds.
pub(crate) fn logged_user<'a>(
    store: &'a Store,
    logged: &[u8],
) -> Result<Option<&'a Arc<User>>, Reply> {
    let space = logged.iter().position(|byte| *byte == b' ');
    let Some(at) = space.filter(|_| logged != RECOVERY.as_bytes()) else {
        return Ok(store.users().get(logged));
    };
    let (name, refusal) = match &logged[..at] {
        [] => (DEFAULT.as_bytes(), Reply::Error("NOAUTH Authentication required.".into())),
        name => (name, CommandError::WrongPassword.reply()),
    };
    let proof = match &logged[at + 1..] {
        b"file" => Proof::File,
        text => {
            let password = str::from_utf8(text).ok().and_then(PasswordHash::from_hex);
            password.map_or(Proof::NoPassword, Proof::Password)
        }
    };
    let user = store.users().get(name);
    if user.is_none_or(|user| proof.holds_for(user)) { Ok(user) } else { Err(refusal) }
}

/// The name in the log of the user whose commands have no wrapper with a name.
fn unnamed_user(store: &Store) -> &[u8] {
    Some(store.batch_user.name()).filter(|name| !name.is_empty()).unwrap_or(ANONYMOUS.as_bytes())
}

/// Checks a logged command that names no user as one of its batch's user, or else as an anonymous one.
/// Returns the user that it runs as, or `None` if the command carries its own.
#[inline]
pub(crate) fn check_unnamed(
    table: &'static Table,
    store: &mut Store,
    (mut spec, mut args): CommandArgs<'_>,
    is_resumed: bool,
) -> Result<Option<Arc<User>>, Reply> {
    if spec.code == logged::RESOLVED
        && let Logged::Resolved { inner, .. } = Logged::decode(spec.logged(args))
    {
        // The handler refuses an unknown command.
        (spec, args) = table.by_code(inner.code).map_or((spec, args), |it| (it, inner.args));
    }
    let is_named = matches!(spec.code, logged::SCOPED | logged::SCOPED_GROWS)
        || store.batch_user.name().is_empty() && is_on(Mutation::AnonymousWriteUnchecked);
    if is_named || spec.code == ACL_CODE || !store.command_set().checks_logins_in_log() {
        return Ok(None);
    }
    if store.batch_user.decision.is_none() {
        let decision = logged_user(store, unnamed_user(store)).map(Option::<&_>::cloned);
        store.batch_user.decision = Some(decision);
    }
    let Some(decision) = &store.batch_user.decision else { unreachable!("it was just made") };
    let user = decision.as_ref().map_err(Reply::clone)?.as_ref();
    if !is_resumed {
        let context = Context { table, store, scope: Scope::default() };
        context.check_enabled(user, spec, args).map_err(|denial| denial.logged_reply())?;
    }
    Ok(user.cloned())
}

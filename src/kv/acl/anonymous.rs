//! The rights of writes from clients that have not logged in, from command set 5 on.
//!
//! A node accepts such a write while the default user has no password in its own state. That state
//! may lack an acknowledged `ACL SETUSER default >password`, or any user at all. The write is therefore
//! checked again at its position in the log.

use std::sync::Arc;

use super::{Context, DEFAULT, User};
use crate::kv::dispatch::Table;
use crate::kv::dispatch::logged::Logged;
use crate::kv::state::scope::Scope;
use crate::kv::state::store::Store;
use crate::proto::batch::{ACL_CODE, BatchCommand};
use crate::proto::reply::Reply;
use crate::testing::{Defect, has_defect};
use crate::types::CommandSet;

/// Stands for such a client in the log. No user's name contains a space.
pub const ANONYMOUS: &str = " ";

/// The default user, or the error for an anonymous client if that user needs a login.
pub(in crate::kv) fn anonymous_user(store: &Store) -> Result<&Arc<User>, &'static str> {
    let is_open =
        |user: &&Arc<User>| user.is_open(None) || has_defect(Defect::AnonymousWriteUnchecked);
    store.users().get(DEFAULT.as_bytes()).filter(is_open).ok_or("NOAUTH Authentication required.")
}

/// Checks a logged command that names no user as an anonymous one, in a store that has users. Returns
/// the user that it runs as, or `None` if the command carries its own.
#[inline(never)]
pub(in crate::kv) fn check_unnamed(
    table: &'static Table,
    store: &Store,
    mut command: BatchCommand<'_>,
    is_resumed: bool,
) -> Result<Option<Arc<User>>, Reply> {
    if let Logged::Resolved { inner, .. } = Logged::decode(command) {
        command = inner;
    }
    let is_named = matches!(Logged::decode(command), Logged::Scoped { .. })
        || has_defect(Defect::AnonymousWriteUnchecked);
    if is_named || command.code == ACL_CODE || store.command_set() < CommandSet::FIFTH {
        return Ok(None);
    }
    let user = anonymous_user(store).map_err(|text| Reply::Error(text.into()))?;
    if let Some(spec) = table.by_code(command.code).filter(|_| !is_resumed) {
        let context = Context { table, store, scope: Scope::default() };
        context.check(user, spec, command.args).map_err(|denial| denial.reply())?;
    }
    Ok(Some(Arc::clone(user)))
}

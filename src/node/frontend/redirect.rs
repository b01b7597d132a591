//! Redirects clients to the leader.
//!
//! Any node serves any client, so redirection only saves a hop and is opt-in: `-MOVED` with
//! `client.redirect = "moved"`, or `-REDIRECT` after `CLIENT CAPA redirect`.

use crate::config::Redirect;
use crate::kv::commands::server::cluster::key_slot;
use crate::kv::dispatch::{ReadMode, Spec};
use crate::kv::error::CommandError;
use crate::node::backend::Backend;
use crate::node::replies::split_address;
use crate::proto::args::Args;
use crate::types::ClientId;

/// Whether this node is not the leader, and the client wants to be redirected.
pub fn may_redirect(backend: &Backend, id: ClientId) -> bool {
    !backend.replica.raft().is_leader()
        && backend.fenced_for().is_none()
        && backend.clients.get(id).is_some_and(|client| {
            let is_moved = backend.config.client.redirect == Redirect::Moved;
            (is_moved || client.settings.takes_redirects) && !client.is_http && !client.is_proxied
        })
}

/// The redirection to the leader, if the client wants one. Commands without a key run locally.
pub fn redirection(
    backend: &Backend,
    id: ClientId,
    command: &Spec,
    args: Args<'_>,
) -> Option<CommandError> {
    if !command.is_data() || !may_redirect(backend, id) {
        return None;
    }
    if backend.clients.get(id)?.settings.read_mode == ReadMode::Stale && !command.is_write() {
        return None;
    }
    let key = command.keys.of(args).next()?;
    // Without a leader the command waits for one here.
    let (host, port) = split_address(&backend.replica.leader_member()?.client);
    // As in Redis, an IPv6 address has no brackets.
    let leader = format!("{host}:{port}");
    Some(if backend.config.client.redirect == Redirect::Moved {
        CommandError::Moved(key_slot(key), leader)
    } else {
        CommandError::Redirect(leader)
    })
}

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

/// The redirection to the leader, if this node is not the leader and the client wants one. Commands
/// without a key run locally.
pub fn redirection(
    backend: &mut Backend,
    id: ClientId,
    command: &Spec,
    args: Args<'_>,
) -> Option<CommandError> {
    if !command.is_data() || backend.replica.raft().is_leader() {
        return None;
    }
    let is_moved = backend.config.client.redirect == Redirect::Moved;
    let client = backend.clients.find(id)?;
    let reads_here = client.settings.read_mode == ReadMode::Stale && !command.is_write();
    if reads_here
        || client.is_http
        || client.is_proxied
        || !(is_moved || client.settings.takes_redirects)
    {
        return None;
    }
    let key = command.keys.of(args).next()?;
    // Without a leader the command waits for one here.
    let (host, port) = split_address(&backend.replica.leader_member()?.client);
    // As in Redis, an IPv6 address has no brackets.
    let leader = format!("{host}:{port}");
    Some(match is_moved {
        true => CommandError::Moved(key_slot(key), leader),
        false => CommandError::Redirect(leader),
    })
}

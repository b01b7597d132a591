//! Shows the commands that this node accepts to the clients in `MONITOR`.

use bytes::Bytes;

use crate::kv::commands::server::monitor;
use crate::kv::dispatch::Spec;
use crate::kv::error::CommandError;
use crate::kv::table::TABLE;
use crate::node::backend::Backend;
use crate::node::effect::Effect;
use crate::proto::args::Args;
use crate::types::{ClientId, Instant};

/// Shows monitors a command that failed validation. As in Redis, unknown commands and wrong arities
/// are not shown.
pub fn show_invalid(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    error: &CommandError,
    args: Args<'_>,
    effects: &mut Vec<Effect>,
) {
    if backend.subscriptions.monitors().is_empty() || error.is_found_early() {
        return;
    }
    if let Ok(command) = TABLE.named(args) {
        show_monitors(backend, now, id, command, args, effects);
    }
}

/// Shows all monitors a command that this node has accepted.
pub fn show_monitors(
    backend: &mut Backend,
    now: Instant,
    id: ClientId,
    command: &Spec,
    args: Args<'_>,
    effects: &mut Vec<Effect>,
) {
    let monitors = backend.subscriptions.monitors();
    if monitors.is_empty() || !monitor::is_shown(command) || backend.snapshots.is_loading() {
        return;
    }
    let Some(client) = backend.clients.get(id) else {
        return;
    };
    let line = monitor::line(
        client.settings.database,
        backend.replica.unix_time(now),
        client.info.address,
        command,
        args,
    );
    monitors.show(&Bytes::from(line), &mut backend.clients, effects);
}

//! Shows the commands that this node accepts to the clients in `MONITOR`, and reports what scripts
//! have done.

use bytes::Bytes;

use super::client_list::script_line;
use crate::kv::acl::Denial;
use crate::kv::commands::server::monitor;
use crate::kv::dispatch::Spec;
use crate::kv::error::CommandError;
use crate::kv::state::scripts::Activity;
use crate::kv::table::TABLE;
use crate::node::auth::LoggedDenial;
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
        backend.clients.show_source(client),
        command,
        args,
    );
    monitors.show(&Bytes::from(line), &mut backend.clients, effects);
}

/// Passes what the scripts that ended in this turn have done to the monitors and to `ACL LOG`.
#[inline]
pub fn report_scripts(backend: &mut Backend, now: Instant, effects: &mut Vec<Effect>) {
    backend.replica.set_monitored(backend.subscriptions.has_monitors());
    for activity in backend.replica.store().scripts.activity.take() {
        match activity {
            Activity::Call(database, count, encoded) => {
                let (args, time) = (Args::new(count, &encoded), backend.replica.unix_time(now));
                let command = TABLE.named(args).expect("the script has called it");
                let line = monitor::line(database, time, "lua", command, args).into();
                backend.subscriptions.monitors().show(&line, &mut backend.clients, effects);
            }
            Activity::Denied { user, reason, object } => backend.auth.log(LoggedDenial {
                denial: Denial { reason, object },
                client: script_line(&user),
                user: user.to_string(),
                context: "lua",
                at: now,
                count: 1,
            }),
        }
    }
}

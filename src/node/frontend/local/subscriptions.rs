//! The commands that start, end and inspect subscriptions, watches, tracking and monitors.

use raftkv_commands::Outcome;
use raftkv_commands::error::CommandError;
use raftkv_commands::server::watches::{ChangeRead, parse_read};
use raftkv_proto::args::Args;
use raftkv_proto::reply::Reply;

use super::{Handlers, NodeCall, now_or_later};
use crate::assembly::backend::Backend;
use crate::frontend::waiting::progress::{Goal, deadline};
use crate::replies::visible_store;
use crate::subscriptions::Kind::{Channel, Pattern};
use crate::subscriptions::{Action, Kind, Read, check_revision};

pub(crate) const HANDLERS: Handlers = &[
    ("subscribe", |call, args| change(call, PLAIN, true, args)),
    ("psubscribe", |call, args| change(call, PATTERNS, true, args)),
    ("ssubscribe", |call, args| change(call, SHARDED, true, args)),
    ("unsubscribe", |call, args| change(call, PLAIN, false, args)),
    ("punsubscribe", |call, args| change(call, PATTERNS, false, args)),
    ("sunsubscribe", |call, args| change(call, SHARDED, false, args)),
    ("kwatch", watch),
    ("kunwatch", unwatch),
    ("kread", read_changes),
    ("monitor", monitor),
    ("client|tracking", track),
    ("client|caching", choose_caching),
    ("client|getredir", |call, _| {
        Ok(Reply::Integer(call.backend.subscriptions.trackers.redirection(call.id)))
    }),
    ("client|trackinginfo", |call, _| {
        Ok(call.backend.subscriptions.trackers.tracking_info(&call.backend.clients, call.id))
    }),
];

/// What a command's arguments name, and whether those are shard channels.
const PLAIN: (Kind, bool) = (Channel, false);
const PATTERNS: (Kind, bool) = (Pattern, false);
const SHARDED: (Kind, bool) = (Channel, true);

fn change(call: &mut NodeCall<'_>, names: (Kind, bool), is_start: bool, args: Args<'_>) -> Outcome {
    // In Redis the confirmations are pushes, which CLIENT REPLY does not suppress.
    call.client().force_reply();
    let (origin, action) = (call.slot()?, Action { kind: names.0, is_sharded: names.1, is_start });
    let Backend { subscriptions, replica, clients, .. } = &mut *call.backend;
    let (change, barrier) = ((action, args), call.routing.barrier);
    now_or_later(subscriptions.change_subscriptions(replica, clients, origin, change, barrier))
}

fn watch(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.backend.check_following()?;
    let database = call.client().settings.database;
    let client = (call.id, call.client().is_proxied, call.routing.barrier.is_some());
    let Backend { subscriptions, replica, .. } = &mut *call.backend;
    subscriptions.begin_watch(replica, call.now, client, database, args)
}

fn read_changes(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let waited_ms = std::mem::take(&mut call.client().waited_ms);
    let ChangeRead { prefix, after, count, block_ms, shows_commits } = parse_read(args)?;
    let (origin, is_current) = (call.slot()?, call.routing.barrier.is_some());
    call.backend.check_following()?;
    check_revision(visible_store(&call.backend.replica)?, after, is_current)?;
    let prefix = [&[origin.scope.database], prefix].concat().into();
    let blocks = block_ms.is_some() && !call.client().is_half_closed;
    let read = Read { prefix, after, count, blocks, last_change: shows_commits.then_some(after) };
    call.backend.subscriptions.reads.begin(call.id, read);
    call.block(origin, Goal::Changes, deadline(call.now, block_ms.unwrap_or(0), waited_ms))
}

fn unwatch(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let database = call.client().settings.database;
    let Backend { subscriptions, replica, .. } = &mut *call.backend;
    Ok(Reply::count(subscriptions.end_watches(replica, call.id, database, args)))
}

fn monitor(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    call.origin.ok_or(CommandError::MonitorInMulti)?;
    call.backend.replica.set_monitored(true);
    call.backend.subscriptions.monitors.begin(call.id)
}

fn track(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.backend.subscriptions.trackers.track(&call.backend.clients, call.id, args)?;
    Ok(Reply::OK)
}

fn choose_caching(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.backend.subscriptions.trackers.note_caching(call.id, args)?;
    Ok(Reply::OK)
}

//! The commands that start, end and inspect subscriptions, watches, tracking and monitors.

use std::time::Duration;

use super::{Handlers, NodeCall, now_or_later};
use crate::kv::commands::server::watches::{ChangeRead, parse_read};
use crate::kv::dispatch::Outcome;
use crate::kv::error::CommandError;
use crate::node::backend::Backend;
use crate::node::frontend::waiting::Waits;
use crate::node::subscriptions::Kind::{self, Channel, Pattern};
use crate::node::subscriptions::{Action, Read, refuse_unknown_revision};
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::Instant;

pub const HANDLERS: Handlers = &[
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
        Ok(Reply::Integer(call.backend.subscriptions.trackers().redirection(call.id)))
    }),
    ("client|trackinginfo", |call, _| {
        Ok(call.backend.subscriptions.trackers().tracking_info(&call.backend.clients, call.id))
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
    now_or_later(subscriptions.change_subscriptions(
        replica,
        clients,
        origin,
        (action, args),
        call.routing.barrier,
    ))
}

fn watch(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    if let Err(why) = call.backend.check_following() {
        return Ok(why.reply());
    }
    let database = call.client().settings.database;
    let client = (call.id, call.client().is_proxied, call.routing.barrier.is_some());
    let Backend { subscriptions, replica, .. } = &mut *call.backend;
    Ok(subscriptions.begin_watch(replica, call.now, client, database, args))
}

fn read_changes(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let waited_ms = std::mem::take(&mut call.client().waited_ms);
    let ChangeRead { prefix, after, count, block_ms } = parse_read(args)?;
    let (origin, is_current) = (call.slot()?, call.routing.barrier.is_some());
    if let Err(why) = call.backend.check_following() {
        return Ok(why.reply());
    }
    if let Some(refusal) = refuse_unknown_revision(call.backend.replica.store(), after, is_current)
    {
        return Ok(refusal);
    }
    let prefix = [&[origin.scope.database], prefix].concat().into();
    let blocks = block_ms.is_some() && !call.client().is_half_closed;
    let until = match block_ms {
        None | Some(0) => Instant::NEVER,
        Some(ms) => call.now.after(Duration::from_millis(ms.saturating_sub(waited_ms).max(1))),
    };
    let Waits { progress, timers, .. } = &mut *call.waits;
    progress.begin_read(timers, call.backend, origin, Read { prefix, after, count, blocks }, until);
    now_or_later(None)
}

fn unwatch(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let database = call.client().settings.database;
    let Backend { subscriptions, replica, .. } = &mut *call.backend;
    Ok(Reply::count(subscriptions.end_watches(replica, call.id, database, args)))
}

fn monitor(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    call.origin.ok_or(CommandError::MonitorInMulti)?;
    call.backend.replica.set_monitored(true);
    Ok(call.backend.subscriptions.begin_monitor(call.id))
}

fn track(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.backend.subscriptions.track(&call.backend.clients, call.id, args)?;
    Ok(Reply::OK)
}

fn choose_caching(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    call.backend.subscriptions.note_caching(call.id, args)?;
    Ok(Reply::OK)
}

//! The `RAFT` commands: this node's state and health, membership changes, and reads for a backup.

use bytes::Bytes;

use super::{Handlers, LATER, NodeCall};
use crate::kv::dispatch::Outcome;
use crate::node::backend::Backend;
use crate::node::backend::health::Impairment;
use crate::node::frontend::data::DataPath;
use crate::node::replies::{DRAINING, left_behind, refusal};
use crate::node::snapshots::log_export;
use crate::node::telemetry::{info, report};
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::Instant;

pub const HANDLERS: Handlers = &[
    ("raft|info", |call, _| Ok(Reply::Text(Bytes::from(info::raft_section(&call.metrics()))))),
    ("raft|nodes", |call, _| Ok(info::nodes(&call.metrics()))),
    ("raft|health", |call, _| Ok(health(call.data, call.backend, call.now))),
    ("raft|report", |call, args| {
        Ok(report::render(&call.metrics(), args.get(2).unwrap_or_default()))
    }),
    ("raft|snapshot", |call, _| Ok(call.backend.snapshots.raft_snapshot())),
    ("raft|export", export_snapshot),
    ("raft|log", export_log),
    ("raft|add", send_to_leader),
    ("raft|remove", send_to_leader),
    ("raft|promote", send_to_leader),
    ("raft|replace", send_to_leader),
    ("raft|move", send_to_leader),
    ("raft|transfer", send_to_leader),
];

fn send_to_leader(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let (origin, Backend { members, clients, .. }) = (call.slot()?, &mut *call.backend);
    members.submit_admin(clients, call.now, origin, args, call.effects);
    LATER
}

fn export_snapshot(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let (origin, Backend { snapshots, clients, .. }) = (call.slot()?, &mut *call.backend);
    snapshots.begin_export(clients, call.now, origin, args, call.effects);
    LATER
}

fn export_log(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let reader = call.client().info.id;
    Ok(log_export::read(&mut call.backend.replica, call.now, reader, args))
}

/// `RAFT HEALTH`: whether this node can serve a linearizable write now.
fn health(data: &DataPath, backend: &Backend, now: Instant) -> Reply {
    let refused = |text: String| Reply::Error(text.into());
    if let Some(why) = backend.unavailable_error() {
        return why;
    }
    if backend.health.is_draining {
        return refused(DRAINING.to_owned());
    }
    match (backend.impairment(now), backend.replica.raft().bootstrap_problem()) {
        (Some(cause @ Impairment::NoLeader), Some(problem)) => {
            return refused(format!("CLUSTERDOWN {cause}: {problem}"));
        }
        (Some(cause @ Impairment::NoLeader), None)
            if backend.config.awaits_restore && backend.replica.is_blank() =>
        {
            let problem = "this node was prepared for a restore, and waits for the node with \
                               the lowest ID to be restored and started";
            return refused(format!("CLUSTERDOWN {cause}: {problem}"));
        }
        (Some(Impairment::DiskFull), _) => return left_behind(),
        (Some(cause), _) => return refused(format!("CLUSTERDOWN {cause}")),
        (None, _) => {}
    }
    if backend.replica.raft().is_leader() && !backend.replica.raft().is_ready() {
        let text = "CLUSTERDOWN this leader has not committed an entry of its term yet";
        return refused(text.to_owned());
    }
    if data.gateway.id().is_none() {
        return refused("CLUSTERDOWN this node has not applied its admission yet".to_owned());
    }
    if let Some(why) = backend.growth_refusal() {
        return refusal(why);
    }
    Reply::OK
}

//! The `RAFT` commands: this node's state and health, membership changes, and reads for a backup.

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::Instant;
use raftkv_commands::server::membership;
use raftkv_commands::{Outcome, Target};
use raftkv_kv::commands::server::fence;
use raftkv_proto::args::Args;
use raftkv_proto::peer_note::PeerNote;
use raftkv_proto::reply::Reply;

use super::{Handlers, LATER, NodeCall};
use crate::assembly::backend::readiness::NotReady;
use crate::assembly::backend::{Backend, notes};
use crate::diagnosis::Report;
use crate::effect::Effect;
use crate::frontend::blockers;
use crate::frontend::data::DataPath;
use crate::frontend::waiting::Waits;
use crate::snapshots::log_export;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::{info, report};

pub(crate) const HANDLERS: Handlers = &[
    ("raft|info", |call, _| Ok(Reply::Text(Bytes::from(info::raft_section(&call.metrics()))))),
    ("raft|nodes", |call, _| Ok(info::nodes(&call.metrics()))),
    ("raft|health", |call, _| Ok(health(call.data, call.backend, call.now))),
    ("raft|report", render_report),
    ("raft|snapshot", |call, _| Ok(call.backend.request_snapshot())),
    ("raft|retry", |call, _| Ok(Reply::count(call.backend.replica.retry_after_panics()))),
    ("raft|scrub", request_scrub),
    ("raft|compare", request_comparison),
    ("raft|export", export_snapshot),
    ("raft|log", export_log),
    ("raft|add", send_to_leader),
    ("raft|remove", send_to_leader),
    ("raft|promote", send_to_leader),
    ("raft|replace", send_to_leader),
    ("raft|move", send_to_leader),
    ("raft|transfer", send_to_leader),
    ("raft|fence", log_fence),
    ("raft|unfence", log_fence),
];

fn render_report(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let (metrics, peers) = (call.metrics(), &call.backend.telemetry.peer_reports);
    let client = call.backend.clients.get(call.id);
    let shows_clients = call.may_run(b"client|list", args);
    let user =
        client.and_then(|it| call.backend.replica.outline().users().get(it.user().as_bytes()));
    let permitted = |mut report: Report| {
        if !shows_clients {
            report.hide_client_details();
        }
        if let Some(keys) = &mut report.largest_keys {
            keys.prefix.take_if(|it| {
                !user.is_some_and(|user| user.may_see(keys.database, Target::Prefix(it)))
            });
        }
        report
    };
    let own = || own_report(call.data, call.waits, call.backend, call.now, &metrics);
    Ok(report::render(&metrics, args.get(2).unwrap_or_default(), own, (peers, call.now), permitted))
}

fn own_report(
    data: &DataPath,
    waits: &Waits,
    backend: &Backend,
    now: Instant,
    metrics: &Metrics<'_>,
) -> Report {
    // A node that is behind may not have the cluster's users yet.
    let is_current = backend.auth.knows_users() && metrics.raft.is_available;
    let is_open = backend.auth.is_open(&backend.config, backend.replica.outline().users());
    let mut report = report::node(metrics, &health(data, backend, now));
    report.blockers = blockers::find(data, waits, backend, now);
    backend.complete_report(&mut report, now);
    if backend.replica.raft().membership().is_empty() {
        let others = backend.config.cluster.nodes.iter().filter(|it| it.id != backend.replica.id());
        report.configured = others.map(|node| node.client.clone()).collect();
    }
    Report {
        is_open: is_current.then_some(is_open),
        trust: backend.telemetry.trust.clone(),
        ..report
    }
}

/// Sends this node's report to the members that it can reach, for their dashboards.
pub(crate) fn share_report(
    data: &DataPath,
    waits: &Waits,
    backend: &Backend,
    now: Instant,
    effects: &mut Vec<Effect>,
) {
    let own = backend.replica.id();
    let members = backend.replica.raft().membership().members().iter().map(|member| member.id);
    let peers: Vec<_> = members.filter(|id| *id != own && backend.is_reachable(*id)).collect();
    if peers.is_empty() || backend.replica.raft().is_recovering() {
        return;
    }
    let metrics = backend.metrics_from_totals(now);
    let mut report = own_report(data, waits, backend, now, &metrics);
    loop {
        let json = serde_json::to_vec(&report).expect("a report has only string keys");
        // A peer closes the connection if a note, with its name and lengths, is too long.
        if json.len() + 64 <= limits::ADMIN_BYTES {
            let note = PeerNote::Report(&json);
            return peers.into_iter().for_each(|id| notes::send(backend, id, &note, effects));
        }
        if report.shortages.pop().is_none() {
            return;
        }
    }
}

fn request_scrub(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    if let Some(why) = call.backend.halt().filter(|_| call.backend.has_lost_files()) {
        return Ok(why.reply());
    }
    call.backend.request_scrub();
    Ok(Reply::OK)
}

fn request_comparison(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    let backend = &mut *call.backend;
    backend.check_following()?;
    backend.request_comparison();
    backend.repeat_compare_request(call.now, call.effects);
    Ok(Reply::OK)
}

fn send_to_leader(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    if let Some(addresses) = membership::parse(args)?.request.addresses() {
        call.backend.config.check_peer(&addresses.peer).map_err(|why| format!("ERR {why}"))?;
    }
    let origin = call.slot()?;
    call.backend.submit_admin(call.now, origin, args, call.effects);
    LATER
}

/// Logs `RAFT FENCE` or `RAFT UNFENCE`, if it is meant for this cluster.
fn log_fence(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let (origin, own) = (call.slot()?, call.backend.lineage());
    let (named, successor) = fence::parse(args)?;
    call.backend.check_following()?;
    if named != own {
        return Err(format!(
            "ERR this cluster has the lineage {}, not {}; send the command to a node of the \
             cluster that it names first",
            own.hex(),
            named.hex()
        )
        .into());
    }
    if successor == Some(own) {
        return Err(
            "ERR the second lineage must be that of the cluster that has replaced this one".into(),
        );
    }
    if successor.is_some() && call.waits.pause.covers_cluster(call.now) {
        call.backend.submit_admin(call.now, origin, args, call.effects);
        return LATER;
    }
    let (backend, logged) =
        (&mut *call.backend, (&raftkv_commands::server::fence::STORE_FENCE, args));
    call.data.route(backend, call.now, origin, logged, call.routing, call.effects);
    LATER
}

fn export_snapshot(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let origin = call.slot()?;
    call.backend.begin_export(call.now, origin, args, call.effects);
    LATER
}

fn export_log(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let reader = call.client().info.id;
    Ok(log_export::read(&mut call.backend.replica, call.now, reader, args))
}

/// `RAFT HEALTH`: whether this node can serve a linearizable write now, and does not drain.
fn health(data: &DataPath, backend: &Backend, now: Instant) -> Reply {
    let verdict = if backend.is_draining() {
        backend.check_following().and(Err(NotReady::Draining))
    } else {
        match backend.readiness(now, data.gateway.id().is_some()) {
            serving @ (Ok(()) | Err(NotReady::Full(_))) => backend.check_listeners().and(serving),
            unready => unready,
        }
    };
    verdict.map_or_else(NotReady::reply, |()| Reply::OK)
}

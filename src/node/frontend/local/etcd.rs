//! The `ETCD` commands that need the node: watch streams, and the report on the cluster.

use raftkv_commands::Outcome;
use raftkv_config::TlsMode;
use raftkv_etcd::VERSION;
use raftkv_etcd::messages::*;
use raftkv_kv::commands::etcd::{request, respond};
use raftkv_proto::args::Args;

use super::{Handlers, NodeCall};
use crate::replies::visible_store;

pub(crate) const HANDLERS: Handlers = &[
    ("etcd|watch", watch),
    ("etcd|flow", set_flow),
    ("etcd|status", report),
    ("etcd|login", |_, _| respond(&())),
];

fn watch(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let StreamRequest { stream, request, .. } = request(args)?;
    call.backend.check_following()?;
    let client = call.backend.clients.get(call.id).expect("its command is running");
    let (store, watches) =
        (visible_store(&call.backend.replica)?, &mut call.backend.subscriptions.etcd);
    watches.request(store, (call.id, stream), client, request.unwrap_or_default())?;
    respond(&())
}

fn set_flow(call: &mut NodeCall<'_>, args: Args<'_>) -> Outcome {
    let StreamRequest { stream, is_paused, is_closed, .. } = request(args)?;
    match is_closed {
        true => call.backend.subscriptions.etcd.close((call.id, stream)),
        false => call.backend.subscriptions.etcd.pause((call.id, stream), is_paused),
    }
    respond(&())
}

fn report(call: &mut NodeCall<'_>, _: Args<'_>) -> Outcome {
    let (config, replica) = (&call.backend.config, &call.backend.replica);
    let (raft, head) = (replica.raft(), replica.outline().totals().etcd);
    let urls = |mode, address: &str| {
        let scheme =
            if config.tls.cert_file.is_some() && mode != TlsMode::Off { "https" } else { "http" };
        Vec::from_iter((!address.is_empty()).then(|| format!("{scheme}://{address}")))
    };
    let members = raft.membership().members().iter().map(|member| Member {
        id: member.id.0,
        name: format!("node{}", member.id),
        peer_urls: urls(config.tls.peer, &member.peer),
        client_urls: urls(config.tls.http, &member.http),
        is_learner: !member.voter,
    });
    let is_full = call.backend.growth_refusal().is_some();
    let alarms = [(is_full, alarm::NOSPACE), (raft.is_contradicted(), alarm::CORRUPT)];
    let alarms = alarms.into_iter().filter(|(is_raised, _)| *is_raised);
    let status = StatusResponse {
        header: ResponseHeader::at(head.revision),
        version: VERSION.into(),
        db_size: head.bytes,
        db_size_in_use: head.bytes,
        leader: raft.leader().map_or(0, |id| id.0),
        raft_index: raft.commit_index().0,
        raft_term: raft.current_term().0,
        raft_applied_index: replica.last_applied().0,
        errors: Vec::from_iter(raft.leader().is_none().then(|| "etcdserver: no leader".into())),
        is_learner: raft.membership().member(raft.id()).is_some_and(|own| !own.voter),
    };
    respond(&Report {
        status: Some(status),
        members: members.collect(),
        alarms: alarms.map(|(_, alarm)| AlarmMember { member_id: raft.id().0, alarm }).collect(),
    })
}

//! CLUSTER, SENTINEL and redirections to the leader.
//!
//! Any node serves any client, so redirection only saves a hop and is opt-in: `-MOVED` with
//! `client.redirect = "moved"`, or `-REDIRECT` after `CLIENT CAPA redirect`.

use std::fmt::Write as _;

use bytes::Bytes;

use crate::config::Redirect;
use crate::kv::commands::server::cluster::{ClusterCommand, SLOTS, key_slot};
use crate::kv::commands::server::connection::ReadMode;
use crate::kv::dispatch::{Handler, Spec};
use crate::kv::error::CommandError;
use crate::node::backend::Backend;
use crate::node::replies::split_address;
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::raft::membership::Member;
use crate::types::{ClientId, Incarnation, ServerId};

/// The redirection to the leader, if this node is not the leader and the client wants one. Commands
/// without a key run locally.
pub(in crate::node::frontend) fn redirection(
    backend: &mut Backend,
    id: ClientId,
    command: &Spec,
    args: Args<'_>,
) -> Option<CommandError> {
    let uses_store = matches!(command.handler, Handler::Write(..) | Handler::Read(..));
    if !uses_store || backend.replica.raft().is_leader() {
        return None;
    }
    let is_moved = backend.config.client.redirect == Redirect::Moved;
    let client = backend.clients.find(id)?;
    let reads_here = client.read_mode == ReadMode::Stale && !command.is_write();
    if reads_here || client.is_http || !(is_moved || client.takes_redirects) {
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

/// Answers CLUSTER and SENTINEL.
pub(super) fn cluster_command(backend: &Backend, command: ClusterCommand, args: Args<'_>) -> Reply {
    use ClusterCommand as C;
    if command.is_cluster() && backend.config.client.redirect == Redirect::None {
        return Reply::Error("ERR This instance has cluster support disabled".into());
    }
    match command {
        C::Info => cluster_info(backend),
        C::MyId => {
            backend.replica.member(backend.replica.id()).map_or(Reply::Nil, |own| text(name(own)))
        }
        C::Nodes => cluster_nodes(backend),
        C::Slots => cluster_slots(backend),
        C::Shards => cluster_shards(backend),
        C::KeySlot => Reply::Integer(key_slot(args.get(2).unwrap_or_default()).into()),
        C::Masters => Reply::Array(
            backend.replica.leader_member().map(|_| sentinel_master(backend)).into_iter().collect(),
        ),
        C::MasterAddress if !is_named(backend, args) => Reply::NilArray,
        C::MasterAddress => backend.replica.leader_member().map_or(Reply::NilArray, |leader| {
            let (host, port) = split_address(&leader.client);
            Reply::Array(vec![text(host), text(port.to_string())])
        }),
        _ if !is_named(backend, args) => Reply::Error("ERR No such master with that name".into()),
        C::Master => sentinel_master(backend),
        C::Replicas => other_members(backend, backend.replica.raft().leader(), "slave"),
        C::Sentinels => other_members(backend, Some(backend.replica.id()), "sentinel"),
    }
}

/// Whether a SENTINEL command names this cluster.
fn is_named(backend: &Backend, args: Args<'_>) -> bool {
    args.get(2).is_some_and(|name| name == backend.config.cluster.name.as_bytes())
}

fn all_members(backend: &Backend) -> &[Member] {
    backend.replica.raft().membership().members()
}

/// The node that CLUSTER reports as the master of all slots: the leader, or else this node, where
/// commands wait for the next leader. Clients give up if no master is reported.
fn slots_master(backend: &Backend) -> Option<&Member> {
    backend.replica.leader_member().or_else(|| backend.replica.member(backend.replica.id()))
}

fn is_master(backend: &Backend, member: &Member) -> bool {
    slots_master(backend).is_some_and(|master| master.id == member.id)
}

fn is_up(backend: &Backend, member: &Member) -> bool {
    backend.is_reachable(member.id)
}

fn cluster_info(backend: &Backend) -> Reply {
    let has_leader = backend.replica.raft().leader().is_some();
    let (state, slots) = if has_leader { ("ok", SLOTS) } else { ("fail", 0) };
    let (term, known) = (backend.replica.raft().current_term(), all_members(backend).len());
    let lines = format!(
        "cluster_enabled:1\r\ncluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\n\
             cluster_slots_ok:{slots}\r\ncluster_slots_pfail:0\r\ncluster_slots_fail:0\r\n\
             cluster_known_nodes:{known}\r\ncluster_size:1\r\ncluster_current_epoch:{term}\r\n\
             cluster_my_epoch:{term}\r\n"
    );
    Reply::Text(Bytes::from(lines))
}

/// A line for each member, as Redis Cluster writes it.
fn cluster_nodes(backend: &Backend) -> Reply {
    let leader = slots_master(backend).map_or("-".to_owned(), name);
    let term = backend.replica.raft().current_term();
    let mut lines = String::new();
    for member in all_members(backend) {
        let (host, port) = split_address(&member.client);
        let (_, peer_port) = split_address(&member.peer);
        let own = if member.id == backend.replica.id() { "myself," } else { "" };
        let (role, master, slots) = match is_master(backend, member) {
            true => ("master", "-", format!(" 0-{}", SLOTS - 1)),
            false => ("slave", leader.as_str(), String::new()),
        };
        let link = if is_up(backend, member) { "connected" } else { "disconnected" };
        let id = name(member);
        let _ = writeln!(
            lines,
            "{id} {host}:{port}@{peer_port} {own}{role} {master} 0 0 {term} {link}{slots}"
        );
    }
    Reply::Text(Bytes::from(lines))
}

/// The leader first, then the other reachable members, as one range of slots.
fn cluster_slots(backend: &Backend) -> Reply {
    let Some(leader) = slots_master(backend) else {
        return Reply::Array(Vec::new());
    };
    let node = |member: &Member| {
        let (host, port) = split_address(&member.client);
        let name = text(name(member));
        Reply::Array(vec![text(host), Reply::Integer(port.into()), name, Reply::Array(vec![])])
    };
    let mut range = vec![Reply::Integer(0), Reply::Integer((SLOTS - 1).into()), node(leader)];
    let is_replica = |member: &&Member| !is_master(backend, member) && is_up(backend, member);
    range.extend(all_members(backend).iter().filter(is_replica).map(node));
    Reply::Array(vec![Reply::Array(range)])
}

fn cluster_shards(backend: &Backend) -> Reply {
    let node = |member: &Member| {
        let (host, port) = split_address(&member.client);
        let role = if is_master(backend, member) { "master" } else { "replica" };
        let health = if is_up(backend, member) { "online" } else { "fail" };
        Reply::Map(vec![
            (Reply::Word("id"), text(name(member))),
            (Reply::Word("port"), Reply::Integer(port.into())),
            (Reply::Word("ip"), text(host.clone())),
            (Reply::Word("endpoint"), text(host)),
            (Reply::Word("role"), Reply::Word(role)),
            (Reply::Word("replication-offset"), Reply::Integer(0)),
            (Reply::Word("health"), Reply::Word(health)),
        ])
    };
    let slots = match slots_master(backend) {
        Some(_) => vec![Reply::Integer(0), Reply::Integer((SLOTS - 1).into())],
        None => Vec::new(),
    };
    let nodes = all_members(backend).iter().map(node).collect();
    Reply::Array(vec![Reply::Map(vec![
        (Reply::Word("slots"), Reply::Array(slots)),
        (Reply::Word("nodes"), Reply::Array(nodes)),
    ])])
}

/// The fields of Sentinel's master description that clients use.
fn sentinel_master(backend: &Backend) -> Reply {
    let Some(leader) = backend.replica.leader_member() else {
        return Reply::Error("ERR this node knows no leader".into());
    };
    let others = all_members(backend).len().saturating_sub(1);
    let quorum = backend.replica.raft().membership().voters().count() / 2 + 1;
    let mut fields = sentinel_fields(backend.config.cluster.name.clone(), leader, "master");
    fields.extend([
        (Reply::Word("num-slaves"), text(others.to_string())),
        (Reply::Word("num-other-sentinels"), text(others.to_string())),
        (Reply::Word("quorum"), text(quorum.to_string())),
    ]);
    Reply::Map(fields)
}

/// All members except `but`, as Sentinel lists them.
fn other_members(backend: &Backend, but: Option<ServerId>, kind: &'static str) -> Reply {
    let fields = |member: &Member| {
        let (down, link) = if is_up(backend, member) { ("", "ok") } else { (",s_down", "err") };
        let flags = format!("{kind}{down}");
        let mut fields = sentinel_fields(member.client.clone(), member, &flags);
        let leader = backend.replica.leader_member().map(|leader| split_address(&leader.client));
        let (host, port) = leader.unwrap_or_default();
        fields.extend([
            (Reply::Word("master-link-status"), Reply::Word(link)),
            (Reply::Word("master-host"), text(host)),
            (Reply::Word("master-port"), text(port.to_string())),
        ]);
        Reply::Map(fields)
    };
    let others = all_members(backend).iter().filter(|member| Some(member.id) != but);
    Reply::Array(others.map(fields).collect())
}

fn sentinel_fields(title: String, member: &Member, flags: &str) -> Vec<(Reply, Reply)> {
    let (host, port) = split_address(&member.client);
    vec![
        (Reply::Word("name"), text(title)),
        (Reply::Word("ip"), text(host)),
        (Reply::Word("port"), text(port.to_string())),
        (Reply::Word("runid"), text(name(member))),
        (Reply::Word("flags"), text(flags.to_owned())),
    ]
}

/// A node name of 40 hex digits, as clients expect: the incarnation followed by the ID.
fn name(member: &Member) -> String {
    let Incarnation(incarnation) = member.incarnation;
    format!("{incarnation:016x}{:024x}", member.id.0)
}

fn text(text: String) -> Reply {
    Reply::Bulk(Bytes::from(text))
}

//! The list of exported metrics. A name that ends in `_total` is a counter.

use std::collections::BTreeMap;

use super::latencies::Histogram;
use super::metrics::{MemberMetrics, Metrics};
use crate::diagnosis::limits::LIMITS;

pub(crate) enum Sample {
    Integer(u64),
    Float(f64),
    Histogram(Box<Histogram>),
}

pub(crate) struct Family {
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
    pub(crate) label: Option<&'static str>,
    /// Each sample with the value of its label.
    pub(crate) samples: Vec<(String, Sample)>,
}

fn single(name: &'static str, help: &'static str, sample: Sample) -> Family {
    Family { name, help, label: None, samples: vec![(String::new(), sample)] }
}

fn labelled(
    name: &'static str,
    help: &'static str,
    label: &'static str,
    values: impl IntoIterator<Item = (impl ToString, u64)>,
) -> Family {
    let samples = values.into_iter().map(|(key, value)| (key.to_string(), Sample::Integer(value)));
    Family { name, help, label: Some(label), samples: samples.collect() }
}

pub(crate) fn all(metrics: &Metrics<'_>) -> impl Iterator<Item = Family> {
    let expiry = metrics.process.host.certificate_expiry.map(|at| {
        single(
            "certificate_expiry_timestamp_seconds",
            "When this node's certificate expires.",
            Sample::Integer(at),
        )
    });
    let backup_age = metrics.backup_age_seconds().map(|seconds| {
        single(
            "backup_age_seconds",
            "How far the continuous backup was behind at its last report, plus the time since.",
            Sample::Integer(seconds),
        )
    });
    let backup_gap = metrics.store.backup_gap_ms.map(|ms| {
        single(
            "backup_gap_timestamp_seconds",
            "When the continuous backup last found a period that it cannot restore.",
            Sample::Integer(ms / 1000),
        )
    });
    scalars(metrics)
        .into_iter()
        .chain(expiry)
        .chain(backup_age)
        .chain(backup_gap)
        .chain(breakdowns(metrics))
        .chain(durations(metrics))
}

fn scalars(metrics: &Metrics<'_>) -> Vec<Family> {
    let Metrics { status, process, raft, store, clients, integrity, .. } = metrics;
    let (scrub, contents) = (integrity.scrub, &integrity.contents);
    let facts = &process.facts;
    [
        ("term", "The current Raft term.", status.current_term.0),
        ("is_leader", "Whether this node leads.", metrics.is_leader().into()),
        ("has_leader", "Whether this node knows a leader.", status.leader.is_some().into()),
        (
            "has_quorum",
            "Whether this node hears a leader, or leads a majority.",
            raft.has_quorum.into(),
        ),
        ("available", "Whether this node can serve commands.", raft.is_available.into()),
        ("elections_total", "Terms in which this node saw a leader.", process.events.elections),
        ("commit_index", "The last committed log index.", status.commit_index.0),
        ("applied_index", "The last applied log index.", status.last_applied.0),
        ("last_log_index", "The last log index.", status.last_log_index.0),
        ("log_bytes", "The size of the log since the last snapshot.", raft.log_bytes as u64),
        (
            "voters",
            "Voting members.",
            metrics.members.iter().filter(|peer| peer.member.voter).count() as u64,
        ),
        ("diverging_peers", "Peers whose state digest differs.", raft.diverging_peers as u64),
        (
            "halted",
            "Whether applying a committed entry makes this node panic.",
            u64::from(raft.halted_by.is_some()),
        ),
        (
            "panicked_commands",
            "Commands that this node refuses because they have made it panic.",
            raft.refused_after.len() as u64,
        ),
        (
            "panicked_tasks",
            "Background tasks, such as snapshots, that this node postpones after a panic.",
            raft.postponed_after.len() as u64,
        ),
        ("halted_members", "Members that are known to be halted.", raft.halted_members as u64),
        ("rival", "Whether another lineage serves beside this one.", raft.rival.is_some().into()),
        ("fenced", "Whether the cluster is fenced.", raft.fenced_for.is_some().into()),
        ("revision", "The store revision.", store.revision.0),
        ("keys", "Keys in all databases.", store.keys as u64),
        ("expiring_keys", "Keys with a TTL.", store.expiring as u64),
        ("expired_keys_total", "Keys that expired.", store.expired),
        ("evicted_keys_total", "Cache keys that were evicted.", store.evicted),
        ("keyspace_hits_total", "Lookups by reads that found a key.", metrics.commands.hits),
        ("keyspace_misses_total", "Lookups by reads that found no key.", metrics.commands.misses),
        (
            "mirror",
            "Whether a live import suspends expiry and other writes.",
            store.is_mirror.into(),
        ),
        ("leases", "Leases.", store.leases as u64),
        ("etcd_keys", "The keys of etcd's API.", store.etcd.keys as u64),
        ("etcd_bytes", "The size of those keys with their old revisions.", store.etcd.bytes as u64),
        ("etcd_revision", "The revision of etcd's API.", store.etcd.revision as u64),
        (
            "etcd_compacted_revision",
            "Its oldest readable revision.",
            store.etcd.compacted.max(0) as u64,
        ),
        ("sessions", "Client sessions.", store.sessions as u64),
        ("memory_used_bytes", "The size of the data.", store.used_bytes),
        ("memory_evictable_bytes", "The estimated size of the cache keys.", store.evictable_bytes),
        ("memory_limit_bytes", "The memory limit in force; 0 means none.", store.limit_bytes),
        ("memory_resident_bytes", "The resident set size.", facts.resident_bytes),
        ("disk_free_bytes", "Free space for the data directory.", process.host.disk_free_bytes),
        ("disk_needed_bytes", "Free space that the node needs.", process.host.disk_needed_bytes),
        ("disk_stalled", "Whether a log write is overdue.", raft.is_disk_stalled.into()),
        ("snapshots_total", "Snapshots taken or received.", process.events.snapshots),
        (
            "snapshot_bytes",
            "The size of the newest snapshot.",
            status.snapshot.map_or(0, |(_, bytes)| bytes),
        ),
        (
            "snapshot_failing",
            "Whether the last snapshot lacked space.",
            metrics.snapshots.lacks_space.into(),
        ),
        ("scrubs_total", "Completed scrubs of this node's files.", scrub.passes),
        (
            "damaged_files",
            "Damaged files that are not repaired yet.",
            scrub.damaged.len() as u64 + u64::from(integrity.log_damage.is_some()),
        ),
        (
            "repaired_files_total",
            "Damaged files that were repaired.",
            scrub.repairs + integrity.repaired.len() as u64,
        ),
        (
            "follower_losses_total",
            "Times that a follower lacked entries which it had confirmed.",
            integrity.follower_losses,
        ),
        (
            "comparisons_total",
            "Comparisons for which this node hashed its contents.",
            integrity.hashes,
        ),
        (
            "contents_mismatch",
            "Whether a comparison has found replicas with different contents.",
            u64::from(contents.differing.len() + contents.undecided.len() > 0),
        ),
        (
            "loading",
            "Whether a snapshot is loading or the log is being replayed.",
            status.loading_percent.or(metrics.raft.replay_percent).is_some().into(),
        ),
        ("clients", "Open client connections.", clients.connected as u64),
        ("clients_limit", "limits.max_clients.", metrics.config.limits.max_clients as u64),
        ("clients_blocked", "Clients in a blocking command.", clients.blocked as u64),
        ("script_running_seconds", "How long the current script has run.", process.script_seconds),
        ("watchers", "Active watches.", clients.watches as u64),
        ("connections_total", "Accepted client connections.", facts.connections_accepted),
        ("connections_refused_total", "Connections over the limit.", facts.connections_refused),
        ("received_bytes_total", "Bytes read from clients.", facts.client_input_bytes),
        ("sent_bytes_total", "Bytes written to clients.", facts.client_output_bytes),
        ("protocol_violations_total", "Connections closed as invalid.", facts.peer_rejects),
        ("log_lines_dropped_total", "Log lines that were dropped.", process.host.dropped_log_lines),
        ("spans_dropped_total", "Spans that were not exported.", process.host.dropped_spans),
        ("uptime_seconds", "The time since the process started.", process.uptime.as_secs()),
    ]
    .map(|(name, help, value)| single(name, help, Sample::Integer(value)))
    .into()
}

fn breakdowns(metrics: &Metrics<'_>) -> Vec<Family> {
    let by_peer = |name, help, value: &dyn Fn(&MemberMetrics<'_>) -> Option<u64>| {
        let peers = metrics.members.iter().filter(|peer| peer.member.id != metrics.status.server);
        labelled(name, help, "peer", peers.filter_map(|peer| Some((peer.member.id, value(peer)?))))
    };
    let traffic = |peer: &MemberMetrics<'_>| {
        metrics.process.host.peers.get(&peer.member.id).copied().unwrap_or_default()
    };
    let commands = || metrics.commands.commands();
    // These start at zero so that a rate shows their first occurrence.
    let mut errors = BTreeMap::from_iter(
        ["ERR", "CLUSTERDOWN", "INDOUBT", "OOM", "MISCONF", "WRONGPASS"].map(|prefix| (prefix, 0)),
    );
    errors.extend(metrics.commands.errors.iter().map(|(prefix, count)| (prefix.as_str(), *count)));
    vec![
        labelled(
            "build_info",
            "The server's version.",
            "version",
            [(env!("CARGO_PKG_VERSION"), 1)],
        ),
        labelled(
            "limit_reached_total",
            "Times that a client has reached a limit which all clients share.",
            "limit",
            LIMITS.iter().map(|it| (it.name, *metrics.limits_reached.get(it.name).unwrap_or(&0))),
        ),
        labelled("role", "This node's current role.", "role", [(metrics.status.role.name(), 1)]),
        labelled(
            "member_contents_differ",
            "Whether the member's contents differ from the majority's.",
            "member",
            (metrics.members.iter().map(|peer| peer.member.id))
                .map(|id| (id, metrics.integrity.contents.differing.contains(&id).into())),
        ),
        by_peer("peer_connected", "Whether the peer is connected.", &|peer| {
            Some(peer.is_connected.into())
        }),
        by_peer("peer_reachable", "Whether messages pass to and from the peer.", &|peer| {
            Some(peer.is_reachable.into())
        }),
        by_peer("peer_lag_entries", "Committed entries that the peer lacks.", &|peer| peer.lag),
        by_peer("peer_messages_sent_total", "Messages sent to the peer.", &|peer| {
            Some(traffic(peer).sent)
        }),
        by_peer("peer_messages_received_total", "Messages from the peer.", &|peer| {
            Some(traffic(peer).received)
        }),
        by_peer("peer_transport_errors_total", "Failed dials and lost connections.", &|peer| {
            Some(traffic(peer).errors)
        }),
        labelled(
            "commands_total",
            "Commands received.",
            "command",
            commands().map(|(name, calls)| (name, calls.calls)),
        ),
        labelled(
            "command_errors_total",
            "Commands that got an error.",
            "command",
            commands().map(|(name, calls)| (name, calls.failed + calls.rejected)),
        ),
        labelled("errors_total", "Error replies by prefix.", "error", errors),
    ]
}

fn durations(metrics: &Metrics<'_>) -> Vec<Family> {
    let Metrics { process, raft, .. } = metrics;
    let histogram = |histogram| Sample::Histogram(Box::new(histogram));
    let cpu_us = process.facts.cpu_user_us + process.facts.cpu_system_us;
    vec![
        single(
            "cpu_seconds_total",
            "User and system CPU time.",
            Sample::Float(cpu_us as f64 / 1e6),
        ),
        single(
            "clock_skew_seconds",
            "The wall clock's offset from the cluster's.",
            Sample::Float(raft.clock_skew_ms as f64 / 1e3),
        ),
        single(
            "commit_duration_seconds",
            "From appending an entry to its commit.",
            histogram(process.timings.commit),
        ),
        single(
            "fsync_duration_seconds",
            "From a log write's start until it is durable.",
            histogram(process.timings.fsync),
        ),
        single(
            "loop_turn_duration_seconds",
            "One turn of the event loop.",
            histogram(process.timings.turn),
        ),
        Family {
            name: "command_duration_seconds",
            help: "From receiving a data command to its reply.",
            label: Some("command"),
            samples: process
                .latencies
                .by_name()
                .map(|(name, counts)| (name.to_owned(), histogram(counts)))
                .collect(),
        },
    ]
}

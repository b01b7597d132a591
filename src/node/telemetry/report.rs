//! `RAFT REPORT`: the metrics snapshot as Prometheus text and as JSON.

use prometheus::{TextEncoder, proto};
use raftkv_base::types::{Instant, Lineage, ServerId};
use raftkv_commands::error::CommandError;
use raftkv_kv::commands::server::latency::bucket_end_us;
use raftkv_proto::reply::Reply;
use serde_json::{Map, Value, json};

use super::families::{Family, Sample};
use super::latencies::Histogram;
use super::metrics::Metrics;
use super::peer_reports::PeerReports;
use super::{families, info, peer_reports};
use crate::diagnosis;
use crate::diagnosis::report::{Integrity, Listed};
use crate::diagnosis::{Diagnosis, Report};

/// `own` builds this node's report. `permitted` removes from a report what the asker may not see.
pub(crate) fn render(
    metrics: &Metrics<'_>,
    name: &[u8],
    own: impl FnOnce() -> Report,
    (peers, now): (&PeerReports, Instant),
    permitted: impl Fn(Report) -> Report + Copy,
) -> Reply {
    let own = || permitted(own());
    let peers = peers.recent(now, metrics).map(|(address, report)| (address, permitted(report)));
    let document = match &name.to_ascii_lowercase()[..] {
        b"metrics" => {
            let families: Vec<_> = families::all(metrics)
                .filter(|family| !family.samples.is_empty())
                .map(prometheus_family)
                .collect();
            return Reply::Text(
                TextEncoder::new()
                    .encode_to_string(&families)
                    .expect("every family has a name and a sample")
                    .into(),
            );
        }
        b"stats" => Value::Object(families::all(metrics).map(json_family).collect()),
        b"status" => status(metrics),
        b"cluster" => cluster(metrics, &peer_reports::diagnose(metrics, own(), peers)),
        b"history" => return Reply::Text(metrics.process.history.to_json(now).into()),
        b"node" => json!(own().with_relayed(peers.map(|(_, it)| it).collect())),
        _ => return CommandError::Syntax.reply(),
    };
    Reply::Text(format!("{document}\n").into())
}

fn status(Metrics { status, .. }: &Metrics<'_>) -> Value {
    json!({
        "id": status.server.0,
        "state": status.role.name(),
        "term": status.current_term.0,
        "leader": status.leader.map(|id| id.0),
        "commit_index": status.commit_index.0,
        "applied_index": status.last_applied.0,
        "version": env!("CARGO_PKG_VERSION"),
    })
}

/// This node's input to a diagnosis. `health` is its reply to `RAFT HEALTH`.
pub(crate) fn node(metrics: &Metrics<'_>, health: &Reply) -> Report {
    let Metrics { config, status, raft, store, integrity, process, .. } = metrics;
    let settings = config.effective_values().filter(|(key, _)| diagnosis::is_compared(key));
    let settings = settings.map(|(key, value)| {
        let is_derived = key == "limits.max_memory" && !config.has_explicit_max_memory;
        (key.to_owned(), if is_derived { "unset".to_owned() } else { value })
    });
    let members = metrics.members.iter().map(|peer| Listed {
        id: peer.member.id.0,
        role: metrics.role_of(peer).to_owned(),
        client: peer.member.client.clone(),
        vote: metrics.vote_of(peer).to_owned(),
        promote: peer.member.promote && !peer.member.voter,
        is_reachable: peer.is_reachable,
        lag: peer.lag,
        found: peer.wrong_node.map(str::to_owned),
    });
    let ids = |ids: &[ServerId]| ids.iter().map(|id| id.0).collect();
    Report {
        id: status.server.0,
        cluster: config.cluster.name.clone(),
        lineage: (raft.lineage != Lineage::ZERO).then(|| raft.lineage.hex()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        role: status.role.name().to_owned(),
        term: status.current_term.0,
        leader: status.leader.map(|id| id.0),
        commit_index: status.commit_index.0,
        applied_index: status.last_applied.0,
        staleness_ms: raft.staleness.as_millis() as u64,
        is_available: raft.is_available,
        health_error: if let Reply::Error(text) = health { Some(text.to_string()) } else { None },
        snapshot_state: info::snapshot_state(metrics),
        is_snapshot_failing: metrics.snapshots.lacks_space,
        is_disk_stalled: raft.is_disk_stalled,
        is_mirror: store.is_mirror,
        diverging_peers: raft.diverging_peers as u64,
        etcd: (store.etcd.revision > 1).then_some(crate::diagnosis::EtcdKeys {
            keys: store.etcd.keys as u64,
            bytes: store.etcd.bytes as u64,
            revision: store.etcd.revision as u64,
        }),
        memory_used_bytes: store.used_bytes,
        memory_evictable_bytes: store.evictable_bytes,
        memory_limit_bytes: store.limit_bytes,
        disk_free_bytes: process.host.disk_free_bytes,
        disk_needed_bytes: process.host.disk_needed_bytes,
        clients: metrics.clients.connected as u64,
        clients_limit: config.limits.max_clients as u64,
        clock_offset_ms: raft.clock_skew_ms,
        certificate_expiry: process.host.certificate_expiry,
        is_ca_expiry: process.host.is_ca_expiry,
        backup_gap: store.backup_gap_ms.map(|ms| ms / 1000),
        backup_age_seconds: metrics.backup_age_seconds(),
        backup_lag_seconds: store.backup_lag_ms.map(|ms| ms / 1000),
        is_backup_unread: store.is_backup_unread,
        command_set: raft.command_set.0.into(),
        known_command_set: raft.known_command_set.0.into(),
        upgrade_held_by: ids(&raft.holding_upgrade),
        claimed_by: raft.claimed_by.map(|id| id.0),
        rival: raft.rival.map(|it| it.hex()),
        fenced_for: raft.fenced_for.map(|it| it.hex()),
        leader_priority: config.leader_priority,
        is_pinned: raft.is_pinned,
        halted_by: raft.halted_by.map(info::describe_site),
        refusing_after: raft.refused_after.last().copied().map(info::describe_site),
        refusing: raft.refused.map(str::to_owned),
        postponing_after: info::describe_panics(&raft.postponed_after),
        log_bytes: raft.log_bytes as u64,
        members: members.collect(),
        settings: settings.collect(),
        integrity: Integrity {
            is_scrubbing: integrity.is_scrubbing && integrity.scrub.damaged.is_empty(),
            damage: integrity.scrub.damaged.first().map(|it| info::one_line(it)),
            repaired: integrity.last_repaired().map(|it| info::one_line(it)),
            log_damage: integrity.log_damage.map(|it| info::one_line(it)),
            losing_followers: ids(&integrity.losing_followers),
            is_comparing: integrity.is_comparing,
            differing: ids(&integrity.contents.differing),
            undecided: ids(&integrity.contents.undecided),
        },
        speed: process.history.speed(),
        ..Report::default()
    }
}

fn cluster(metrics: &Metrics<'_>, diagnosis: &Diagnosis) -> Value {
    let members = metrics.members.iter().map(|peer| {
        let member = peer.member;
        json!({
            "id": member.id.0,
            "role": metrics.role_of(peer),
            "peer": member.peer,
            "client": member.client,
            "http": Some(&member.http).filter(|http| !http.is_empty()),
            "reachable": peer.is_reachable,
            "lag": peer.lag,
        })
    });
    json!({
        "id": metrics.status.server.0,
        "name": metrics.config.cluster.name,
        "leader": metrics.status.leader.map(|id| id.0),
        "term": metrics.status.current_term.0,
        "members": members.collect::<Value>(),
        "events": metrics.process.events.recent,
        "status": diagnosis,
    })
}

/// Upper bounds in seconds with cumulative counts, from 16 µs to 9 s.
fn buckets(histogram: &Histogram) -> impl Iterator<Item = (f64, u64)> {
    (4..24).map(|bucket| {
        (bucket_end_us(bucket) as f64 / 1e6, histogram.counts[..=bucket].iter().sum())
    })
}

fn json_family(family: Family) -> (String, Value) {
    let value = |sample| match sample {
        Sample::Integer(value) => json!(value),
        Sample::Float(value) => json!(value),
        Sample::Histogram(histogram) => {
            let buckets: Vec<_> = buckets(&histogram).collect();
            json!({"count": histogram.count(), "sum": histogram.sum_us as f64 / 1e6, "buckets": buckets})
        }
    };
    let mut samples: Map<_, _> =
        family.samples.into_iter().map(|(key, sample)| (key, value(sample))).collect();
    (family.name.to_owned(), samples.remove("").unwrap_or(Value::Object(samples)))
}

fn prometheus_family(family: Family) -> proto::MetricFamily {
    let mut encoded = proto::MetricFamily::default();
    encoded.set_name(format!("raftkv_{}", family.name));
    encoded.set_help(family.help.to_owned());
    encoded.set_field_type(match family.samples[0].1 {
        Sample::Histogram(_) => proto::MetricType::HISTOGRAM,
        _ if family.name.ends_with("_total") => proto::MetricType::COUNTER,
        _ => proto::MetricType::GAUGE,
    });
    for (key, sample) in family.samples {
        let mut metric = prometheus_sample(sample);
        if let Some(name) = family.label {
            let mut label = proto::LabelPair::default();
            label.set_name(name.to_owned());
            label.set_value(key);
            metric.set_label(vec![label]);
        }
        encoded.mut_metric().push(metric);
    }
    encoded
}

fn prometheus_sample(sample: Sample) -> proto::Metric {
    let mut metric = proto::Metric::default();
    let value = match sample {
        Sample::Integer(value) => value as f64,
        Sample::Float(value) => value,
        Sample::Histogram(histogram) => {
            let mut encoded = proto::Histogram::default();
            encoded.set_sample_count(histogram.count());
            encoded.set_sample_sum(histogram.sum_us as f64 / 1e6);
            let bucket = |(bound, count)| {
                let mut bucket = proto::Bucket::default();
                bucket.set_upper_bound(bound);
                bucket.set_cumulative_count(count);
                bucket
            };
            encoded.set_bucket(buckets(&histogram).map(bucket).collect());
            metric.set_histogram(encoded);
            return metric;
        }
    };
    // The encoder reads the field that the family's type names.
    let (mut gauge, mut counter) = (proto::Gauge::default(), proto::Counter::default());
    gauge.set_value(value);
    counter.set_value(value);
    metric.set_gauge(gauge);
    metric.set_counter(counter);
    metric
}

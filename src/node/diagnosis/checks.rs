//! The checks of resources, backups, settings and changes in progress.
//!
//! The thresholds are those of deploy/monitoring/alerts.yml.

use std::collections::{BTreeMap, BTreeSet};

use raftkv_proto::trust::Trust;
use raftkv_proto::unready::Unready;

use super::members::Cluster;
use super::remedy::{Remedy, cli, cli_at, command, remedy};
use super::report::Report;
use super::{AWAIT_PAGES, Findings, duration, nodes, quoted, size};

const CLOCK_OFFSET_MS: u64 = 1000;
const CERTIFICATE_SECONDS: u64 = 14 * 86_400;
const BACKUP_AGE_SECONDS: u64 = 300;
const BACKUP_GAP_SECONDS: u64 = 3600;

/// Prefixes of the settings whose difference is a problem, because the cluster's behaviour would
/// depend on which node leads. Other differences are notes.
const MUST_AGREE: [&str; 5] =
    ["raft.", "limits.cache_keys", "cluster.readmit", "limits.max_memory", "scripts.time_limit_ms"];

pub(super) fn run(cluster: &Cluster<'_>, now_seconds: u64, found: &mut Findings) {
    space(cluster, found);
    for member in &cluster.evidence {
        if let Ok(report) = member.report {
            node(report, &member.listed.client, now_seconds, found);
        }
    }
    backup(cluster.view, now_seconds, found);
    settings(cluster, found);
    security(cluster, found);
    upgrade(cluster, found);
    changes(cluster, found);
}

fn is_near(used: u64, limit: u64) -> bool {
    limit > 0 && u128::from(used) * 10 > u128::from(limit) * 9
}

/// Every node stores all data, so a lack of memory is reported once.
fn space(cluster: &Cluster<'_>, found: &mut Findings) {
    let largest = cluster.reports().find_map(|it| it.largest_keys.as_ref());
    let consumer = largest.map_or(String::new(), |keys| format!("; {keys}"));
    let search = largest
        .map_or(remedy!["in each database, ", cli("-n NUMBER --bigkeys")], |keys| {
            cluster.command(format!("-n {} --bigkeys", keys.database))
        });
    let add_memory = remedy![
        "delete keys (",
        search,
        " finds the largest), or add memory, list a cache in limits.cache_keys or raise \
         limits.max_memory on every node and run ",
        cluster.command_on_each("CONFIG RELOAD")
    ];
    let refusal = cluster.reports().filter(|it| it.is_available).find_map(|it| {
        Some((
            it.id,
            it.health_error.as_deref().filter(|error| Unready::of(error).is_lack_of_space())?,
        ))
    });
    let kept = |it: &Report| it.memory_used_bytes.saturating_sub(it.memory_evictable_bytes);
    let tight = cluster.reports().filter(|it| is_near(kept(it), it.memory_limit_bytes));
    if let Some((id, error)) = refusal {
        let action = match Unready::of(error) {
            Unready::MemoryFull => add_memory,
            _ => remedy![
                "enlarge the full disks, or delete keys or unrelated files; ",
                command("df"),
                " shows them"
            ],
        };
        let message = format!("node {id} refuses commands that add data: {error}");
        let message = message.trim_end_matches('.').to_owned() + &consumer;
        found.problem("writes_refused", None, message, action);
    } else if let Some(report) = tight.min_by_key(|it| it.memory_limit_bytes) {
        let (used, limit) = (size(kept(report)), size(report.memory_limit_bytes));
        let data =
            if report.memory_evictable_bytes > 0 { "data outside the cache" } else { "data" };
        let message = format!("the {data} takes {used} of the memory limit of {limit}{consumer}");
        found.problem("memory_low", None, message, add_memory);
    }
}

fn node(report: &Report, address: &str, now_seconds: u64, found: &mut Findings) {
    let id = report.id;
    let mut problem =
        |code, message, action: Remedy| found.problem(code, Some(id), message, action);
    let needed = report.disk_needed_bytes;
    let free = size(report.disk_free_bytes);
    let add_disk = remedy![
        "enlarge the disk or delete unrelated files, then confirm with ",
        cli_at(address, "SAVE")
    ];
    if report.is_snapshot_failing {
        let message = format!("node {id} has no disk space for a snapshot; {free} is free");
        problem("snapshot_failing", message, add_disk);
    } else if report.disk_free_bytes < needed {
        let message = format!("node {id} has {free} of free disk space; it needs {}", size(needed));
        problem("disk_low", message, add_disk);
    }
    if report.is_disk_stalled {
        let message = format!("a disk write on node {id} does not complete");
        let action = remedy![
            "on its host, check the disk with ",
            command("dmesg"),
            " and ",
            command("iostat -x 1"),
            " (package sysstat); the node resumes when the write completes. If the disk has \
             failed, replace the node; see docs/MEMBERSHIP.md"
        ];
        problem("disk_stalled", message, action);
    }
    if let Some(site) = &report.refusing_after {
        let refused = report.refusing.as_deref().unwrap_or("that command");
        problem(
            "command_panicked",
            format!("node {id} has panicked while {site}, and refuses {refused}"),
            remedy![
                "report the panic in its log as a bug, and stop sending the command; ",
                cli_at(address, "RAFT RETRY"),
                " ends the refusal"
            ],
        );
    }
    if let Some(site) = &report.postponing_after {
        let mut message = format!("node {id} has panicked while {site}, and postpones that work");
        let mut action =
            Remedy::from("report the panic in its log as a bug, and install a binary without it");
        if site.contains("snapshot") {
            message +=
                &format!("; its log has grown to {}, and {free} is free", size(report.log_bytes));
        }
        let checks = [("snapshot", "SAVE"), ("comparison", "RAFT COMPARE")];
        if let Some((_, check)) = checks.iter().find(|(task, _)| site.contains(task)) {
            action = remedy![
                action,
                "; or stop it, find the key with ",
                command("raftkvd verify -c FILE --replay"),
                format!(", start it, delete that key, {AWAIT_PAGES}, and run "),
                cli_at(address, "RAFT RETRY"),
                format!("; then confirm with {check}")
            ];
        }
        problem("task_panicked", message, action);
    }
    if report.diverging_peers > 0 {
        problem(
            "diverged",
            format!("the data of node {id} differs from that of a peer"),
            remedy![
                "start any node that is down, so that a majority decides and the diverged node \
                 exits; ",
                command("grep DIVERGENCE"),
                " in the logs names it. Back up another node with ",
                cli_at("ADDRESS", "snapshot save FILE"),
                "; then restart the diverged node and readmit it. If no node exits, see \
                 docs/RECOVERY.md#when-no-majority-decides"
            ],
        );
    }
    if is_near(report.clients, report.clients_limit) {
        problem(
            "clients_near_limit",
            format!(
                "node {id} has {} clients, and its limit is {}",
                report.clients, report.clients_limit
            ),
            remedy![
                "look for leaked connections with ",
                cli_at(address, "CLIENT LIST"),
                ", or raise limits.max_clients and restart it"
            ],
        );
    }
    if report.clock_offset_ms.unsigned_abs() > CLOCK_OFFSET_MS {
        let offset = report.clock_offset_ms;
        let message = format!("the clock of node {id} is {offset:+} ms from the cluster's time");
        let action = remedy![
            "compare ",
            command("date -u"),
            " on every node, because the cluster's time follows the majority, which may be wrong; \
             turn on NTP where it is off, as with ",
            command("timedatectl set-ntp true")
        ];
        problem("clock_offset", message, action);
    }
    let soon = now_seconds.saturating_add(CERTIFICATE_SECONDS);
    if let Some(expiry) = report.certificate_expiry.filter(|at| *at < soon) {
        let when = match expiry.checked_sub(now_seconds) {
            Some(left) => format!("expires in {}", duration(left)),
            None => format!("expired {} ago", duration(now_seconds - expiry)),
        };
        if report.is_ca_expiry {
            return problem(
                "certificate_expiring",
                format!("the CA of node {id}'s certificate {when}"),
                "append a new CA to tls.ca_file on every node and give it to the clients, and then \
                 replace the certificates; see docs/SECURITY.md".into(),
            );
        }
        problem(
            "certificate_expiring",
            format!("a certificate of node {id} {when}"),
            remedy![
                format!(
                    "replace its files; with raftkv's own CA, move node{id}.pem and node{id}.key \
                     out of the directory that has ca.key, run "
                ),
                command("raftkvd cert -c FILE --dir ."),
                " in that directory, and copy the new files to the node"
            ],
        );
    }
}

/// Uses only the best informed node, because one that is cut off misses the backup's reports.
fn backup(view: &Report, now_seconds: u64, found: &mut Findings) {
    if let Some(age) = view.backup_age_seconds.filter(|age| *age > BACKUP_AGE_SECONDS) {
        found.problem(
            "backup_stale",
            None,
            format!("the continuous backup is {} behind", duration(age)),
            remedy![
                "read its log, and restart ",
                cli("backup DIR"),
                "; if it has ended for good, ",
                cli("RAFT BACKEDUP 0")
            ],
        );
    }
    if view.is_backup_unread {
        let message =
            "the continuous backup could not read anything back, so its files are unverified";
        let action = remedy![
            "let its key read the bucket, or check the backup with another key and ",
            command("raftkvd snapshot inspect URL")
        ];
        found.note("backup_unread", message.to_owned(), Some(action));
    }
    let since_gap = view.backup_gap.map(|at| now_seconds.saturating_sub(at));
    if let Some(ago) = since_gap.filter(|ago| *ago < BACKUP_GAP_SECONDS) {
        found.problem(
            "backup_gap",
            None,
            format!("{} ago, the backup found a period that it cannot restore", duration(ago)),
            remedy![
                "read its log; ",
                command("raftkvd snapshot inspect DIR"),
                " lists what can be restored. The gap cannot be filled, and this problem clears an \
                 hour after it was found"
            ],
        );
    }
}

/// `a on node 1; b on nodes 2, 3`, if the nodes have different values.
fn difference<'a>(values: impl Iterator<Item = (u64, &'a String)>) -> Option<String> {
    let mut holders = BTreeMap::<_, Vec<_>>::new();
    values.for_each(|(id, value)| holders.entry(value).or_default().push(id));
    let parts: Vec<_> = holders.iter().map(|(it, ids)| format!("{it} on {}", nodes(ids))).collect();
    (parts.len() > 1).then(|| parts.join("; "))
}

fn settings(cluster: &Cluster<'_>, found: &mut Findings) {
    let all = || cluster.reports().map(|it| (it.id, &it.settings));
    for key in all().flat_map(|(_, settings)| settings.keys()).collect::<BTreeSet<_>>() {
        let values = all().filter_map(|(id, settings)| Some((id, settings.get(key)?)));
        let Some(values) = difference(values) else { continue };
        let message = format!("{key} is {values}");
        if MUST_AGREE.iter().any(|prefix| key.starts_with(prefix)) {
            let apply = match key.starts_with("raft.") {
                true => "restart the changed nodes one at a time".into(),
                false => remedy!["run ", cluster.command_on_each("CONFIG RELOAD")],
            };
            let action = remedy!["set one value in every node's configuration file, and ", apply];
            found.problem("setting_differs", None, message, action);
        } else {
            found.note("setting_differs", message, None);
        }
    }
}

fn security(cluster: &Cluster<'_>, found: &mut Findings) {
    let having = |is_open| -> Vec<_> {
        cluster.openness().filter(|(_, it)| *it == is_open).map(|(id, _)| id).collect()
    };
    let (open, closed) = (having(true), having(false));
    if !open.is_empty() && !closed.is_empty() {
        let message =
            format!("clients need a password on {}, but not on {}", nodes(&closed), nodes(&open));
        let action = "set auth.password_file in their configuration files, and send them SIGUSR1";
        let node = (open.len() == 1).then(|| open[0]);
        found.problem("password_missing", node, message, action);
    }
    let with_tls = || cluster.reports().filter_map(|it| Some((it.id, it.trust.as_ref()?)));
    for (id, trust) in with_tls() {
        if let Some(problem) =
            trust.lacks_usage.then_some(Trust::USAGE_RULE).or(trust.problem.as_deref())
        {
            let message = format!(
                "with its present files, node {id} could make no new connection: {problem}"
            );
            let action = "restart no node, and replace its certificate; it reloads the file";
            found.problem("certificate_untrusted", Some(id), message, action);
        }
        let refusing: Vec<_> =
            with_tls().filter(|(_, other)| !other.accepts(trust)).map(|(id, _)| id).collect();
        if !refusing.is_empty() {
            let message = format!(
                "the CA of node {id}'s certificate is not in tls.ca_file on {}, so a new connection \
                 between nodes would fail",
                nodes(&refusing)
            );
            let action = "restart no node, and append that CA to the file; nodes reload it";
            found.problem("certificate_untrusted", Some(id), message, action);
        }
    }
}

fn upgrade(cluster: &Cluster<'_>, found: &mut Findings) {
    if let Some(versions) = difference(cluster.reports().map(|it| (it.id, &it.version))) {
        let action = match cluster.has_member(super::State::Halted) {
            true => "give the halted nodes the version of a node that serves",
            false => "upgrade the remaining nodes one at a time, and wait until each is ok",
        };
        found.note("versions_differ", format!("the version is {versions}"), Some(action.into()));
    }
    // A new leader may not know of a hold yet.
    let holders: BTreeSet<_> = cluster.reports().flat_map(|it| &it.upgrade_held_by).collect();
    let holders: Vec<_> = holders.into_iter().copied().collect();
    let active = cluster.view.command_set;
    let newest = cluster.reports().map(|it| it.known_command_set).max().unwrap_or(active);
    if !holders.is_empty() {
        let message = format!("the upgrade is held at command set {active} by {}", nodes(&holders));
        let action = remedy![
            "once every node runs the new release, end the hold with ",
            cluster.command("raft finalize"),
            "; after that, no node can be downgraded"
        ];
        found.note("upgrade_held", message, Some(action));
    } else if newest > active && cluster.view.applied_index > 0 {
        let message = format!(
            "an upgrade is in progress: command set {newest} replaces {active} once every member \
             supports it"
        );
        found.note("upgrade_in_progress", message, None);
    }
}

fn changes(cluster: &Cluster<'_>, found: &mut Findings) {
    if cluster.view.is_mirror {
        found.note(
            "migration_in_progress",
            "a live migration is in progress, so only the importer can write".to_owned(),
            Some(remedy!["to end it, ", cluster.command("import URL --finish"), " or --abort"]),
        );
    }
    let is_voter = |it: &&Report| cluster.view.member(it.id).is_some_and(|it| it.vote == "yes");
    let preferred = cluster.reports().filter(is_voter).max_by_key(|it| it.leader_priority);
    if let Some(Report { id, leader_priority, .. }) = preferred
        && cluster.view.is_pinned
        && *leader_priority > cluster.view.leader_priority
    {
        let message = format!(
            "node {id} has the highest priority, but RAFT TRANSFER has made node {} the leader",
            cluster.view.id
        );
        let action = remedy!["to move it back, ", cluster.command(format!("RAFT TRANSFER {id}"))];
        found.note("leader_pinned", message, Some(action));
    }
    let joiners: BTreeMap<_, _> = cluster.reports().flat_map(|it| &it.joiners).collect();
    for (id, addresses) in joiners.into_iter().filter(|(id, _)| cluster.view.member(**id).is_none())
    {
        let message = format!("node {id} is configured and asks to join, but is not a member");
        let addresses: Vec<_> = addresses.iter().map(|address| quoted(address)).collect();
        let add = cluster.command(format!("RAFT ADD {id} {}", addresses.join(" ")));
        found.note_on(
            "awaits_admission",
            *id,
            message,
            remedy!["add it with ", add, ", or stop it"],
        );
    }
    for member in &cluster.view.members {
        if matches!(member.vote.as_str(), "joining" | "leaving") {
            let message = format!("node {} is {} the voters", member.id, member.vote);
            found.note("membership_change", message, None);
        }
    }
}

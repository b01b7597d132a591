//! What one node knows about itself and the other members.
//!
//! Nodes exchange this as JSON, also across releases, so a field that is added must be optional.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::limits::{LargestKeys, Shortage};
use super::{Blockers, Diagnosis, Speed, Unready};
use crate::proto::trust::Trust;

/// One node's state at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub(super) id: u64,
    pub(super) cluster: String,
    /// `None` while the data directory is empty.
    pub(super) lineage: Option<String>,
    pub(super) version: String,
    pub(super) role: String,
    pub(super) term: u64,
    pub(super) leader: Option<u64>,
    pub(super) commit_index: u64,
    pub(super) applied_index: u64,
    /// The time since the node last had every committed entry.
    pub(super) staleness_ms: u64,
    /// An index that was committed a while before this report. Only the asker knows it.
    #[serde(skip)]
    pub(super) due_index: u64,
    pub(super) is_available: bool,
    /// The error of `RAFT HEALTH`.
    pub(super) health_error: Option<String>,
    pub(super) snapshot_state: String,
    pub(super) is_snapshot_failing: bool,
    pub(super) is_disk_stalled: bool,
    pub(super) is_mirror: bool,
    pub(super) diverging_peers: u64,
    pub(super) memory_used_bytes: u64,
    #[serde(default)]
    pub(super) memory_evictable_bytes: u64,
    /// 0 means none.
    pub(super) memory_limit_bytes: u64,
    pub(super) disk_free_bytes: u64,
    /// The free space that it needs; `None` if the node is too old to report that.
    pub(super) disk_needed_bytes: Option<u64>,
    pub(super) clients: u64,
    pub(super) clients_limit: u64,
    pub(super) clock_offset_ms: i64,
    /// A Unix time in seconds, as is `backup_gap`.
    pub(super) certificate_expiry: Option<u64>,
    pub(super) backup_gap: Option<u64>,
    pub(super) backup_age_seconds: Option<u64>,
    pub(super) command_set: u64,
    pub(super) known_command_set: u64,
    pub(super) upgrade_held_by: Vec<u64>,
    pub(super) claimed_by: Option<u64>,
    /// The lineage of another cluster that serves beside this one.
    pub(super) rival: Option<String>,
    /// The lineage of the cluster that has replaced this one, if this one is fenced.
    pub(super) fenced_for: Option<String>,
    /// The peer addresses that it needs as its `join` key, if it needs one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) missing_join: Vec<String>,
    #[serde(default)]
    pub(super) leader_priority: u64,
    /// Whether it leads by an operator's choice, and so ignores priorities.
    #[serde(default)]
    pub(super) is_pinned: bool,
    /// What the node was doing in the panics that have halted it.
    pub(super) halted_by: Option<String>,
    /// The same for the last panic because of which it refuses a command.
    pub(super) refusing_after: Option<String>,
    /// Which commands it refuses after that panic.
    pub(super) refusing: Option<String>,
    /// What it was doing in the panics because of which it postpones maintenance.
    pub(super) postponing_after: Option<String>,
    /// The size of its log since the last snapshot.
    #[serde(default)]
    pub(super) log_bytes: u64,
    pub(super) members: Vec<Listed>,
    /// `None` if the node is too old to report them.
    pub(super) settings: Option<BTreeMap<String, String>>,
    /// Whether it serves a connection that has not logged in; `None` if that is unknown.
    pub(super) is_open: Option<bool>,
    /// `None` if its peers do not use TLS, or if that is unknown.
    pub(super) trust: Option<Trust>,
    /// The results of the background checks, which releases before 0.5.0 do not have.
    #[serde(default)]
    pub(super) integrity: Integrity,
    #[serde(default)]
    pub(crate) speed: Speed,
    #[serde(default)]
    pub(crate) blockers: Blockers,
    /// The shared limits that were reached in the last minutes, the latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) shortages: Vec<Shortage>,
    /// Known only while memory or disk space is short.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) largest_keys: Option<LargestKeys>,
    /// Whether `certificate_expiry` is that of a CA in `tls.ca_file`.
    #[serde(default)]
    pub(crate) is_ca_expiry: bool,
    #[serde(default)]
    pub(crate) is_backup_unread: bool,
    /// The configured nodes that ask to join, each with its addresses for `RAFT ADD`.
    #[serde(default)]
    pub(crate) joiners: BTreeMap<u64, Vec<String>>,
    /// The client addresses of the other nodes in its configuration, while it knows no members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) configured: Vec<String>,
    /// The recent reports of the other members, for an asker that cannot reach them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) relayed: Vec<Report>,
    /// In a relayed report, the time since the relaying node received it.
    pub(crate) age_ms: Option<u64>,
}

/// The state of a node's scrub, and what it knows of the comparisons of contents.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Integrity {
    pub is_scrubbing: bool,
    /// What was found in a file that is not repaired yet, and in the last one that is.
    pub damage: Option<String>,
    pub repaired: Option<String>,
    pub is_comparing: bool,
    /// The members whose contents differ from the majority's.
    pub differing: Vec<u64>,
    /// The members among which contents differ without a majority.
    pub undecided: Vec<u64>,
}

/// A line of `RAFT NODES`, with the member's lag.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Listed {
    pub id: u64,
    pub role: String,
    pub client: String,
    pub vote: String,
    pub promote: bool,
    pub is_reachable: bool,
    pub lag: Option<u64>,
    /// What answers at its peer address instead of it.
    pub found: Option<String>,
}

/// Explains the field `found` of a line of `RAFT NODES`: what is wrong, and how to fix it.
pub fn explain_found(found: &str) -> [&'static str; 2] {
    match found {
        "other_cluster" => [
            "the node at its peer address belongs to another cluster",
            "if the address is wrong, correct it with RAFT MOVE, or undo the RAFT ADD with RAFT \
             REMOVE; if that node was meant to join and has no data that you need, stop it, move its \
             data directory away, and start it with --join, after which a former member needs RAFT ADD; \
             if it was just recovered or restored, do that to the other nodes instead, but only if \
             you mean to discard their data, which may be newer",
        ],
        "other_cluster_name" => [
            "the node at its peer address has another cluster.name",
            "check the address, and that node's configuration",
        ],
        _ => [
            "the node at its peer address has another ID",
            "check the address, and that node's configuration",
        ],
    }
}

/// Whether reports include a setting. Addresses, paths and URLs are left out: they differ by
/// design, and reading a report needs no administrator's permission.
pub fn is_compared(key: &str) -> bool {
    let prefixes =
        ["cluster.readmit", "raft.", "client.", "storage.", "limits.", "scripts.", "tls."];
    prefixes.iter().any(|prefix| key.starts_with(prefix))
        && !key.ends_with("_file")
        && key != "client.unix_socket"
}

impl Report {
    /// Builds a report from the replies to `RAFT REPORT STATS`, `RAFT INFO` and `RAFT NODES`, and
    /// the error of `RAFT HEALTH`. Nodes before 0.4.0 have these too.
    ///
    /// # Errors
    /// A field is missing or invalid. No default replaces it, because that could hide a problem.
    pub fn from_replies(
        stats: &Value,
        info: &str,
        nodes: &str,
        health_error: Option<String>,
    ) -> Result<Report, String> {
        let lacks = |name: &str| format!("its replies lack a valid {name}");
        let info: BTreeMap<_, _> = info.lines().filter_map(|line| line.split_once(':')).collect();
        let text = |name: &str| info.get(name).copied().ok_or_else(|| lacks(name));
        let number = |name: &str| text(name)?.parse::<u64>().map_err(|_| lacks(name));
        let metric = |name: &str| stats[name].as_u64().ok_or_else(|| lacks(name));
        let listed = |line| Listed::parse(line, stats).ok_or_else(|| lacks("list of members"));
        let ids = |name| -> Vec<u64> {
            text(name).unwrap_or_default().split(',').filter_map(|id| id.parse().ok()).collect()
        };
        let optional = |name| text(name).ok().filter(|text| *text != "-").map(str::to_owned);
        Ok(Report {
            id: number("raft_node_id")?,
            cluster: text("raft_cluster")?.to_owned(),
            lineage: Some(text("raft_lineage")?.to_owned())
                .filter(|lineage| lineage.bytes().any(|digit| digit != b'0')),
            version: (stats["build_info"].as_object())
                .and_then(|versions| versions.keys().next().cloned())
                .ok_or_else(|| lacks("build_info"))?,
            role: text("raft_role")?.to_owned(),
            term: number("raft_term")?,
            leader: Some(number("raft_leader_id")?).filter(|id| *id != 0),
            commit_index: number("raft_commit_index")?,
            applied_index: number("raft_applied_index")?,
            staleness_ms: number("raft_staleness_ms")?,
            due_index: 0,
            is_available: metric("available")? == 1,
            health_error,
            snapshot_state: text("raft_snapshot_state")?.to_owned(),
            is_snapshot_failing: metric("snapshot_failing")? == 1,
            is_disk_stalled: metric("disk_stalled")? == 1,
            is_mirror: metric("mirror")? == 1,
            diverging_peers: metric("diverging_peers")?,
            memory_used_bytes: metric("memory_used_bytes")?,
            memory_evictable_bytes: metric("memory_evictable_bytes").unwrap_or(0),
            memory_limit_bytes: metric("memory_limit_bytes")?,
            disk_free_bytes: metric("disk_free_bytes")?,
            disk_needed_bytes: metric("disk_needed_bytes").ok(),
            clients: metric("clients")?,
            clients_limit: metric("clients_limit")?,
            clock_offset_ms: (text("raft_clock_skew_ms")?.parse())
                .map_err(|_| lacks("raft_clock_skew_ms"))?,
            certificate_expiry: metric("certificate_expiry_timestamp_seconds").ok(),
            backup_gap: metric("backup_gap_timestamp_seconds").ok(),
            backup_age_seconds: metric("backup_age_seconds").ok(),
            command_set: number("raft_command_set")?,
            known_command_set: number("raft_command_set_known")?,
            upgrade_held_by: ids("raft_upgrade_held_by"),
            claimed_by: number("raft_claimed_by").ok(),
            rival: optional("raft_rival"),
            fenced_for: optional("raft_fenced_for"),
            missing_join: Vec::new(),
            leader_priority: number("raft_leader_priority").unwrap_or(0),
            is_pinned: text("raft_leader_pinned") == Ok("yes"),
            halted_by: optional("raft_halted_by"),
            refusing_after: optional("raft_refusing_after"),
            refusing: optional("raft_refusing"),
            postponing_after: optional("raft_postponing_after"),
            log_bytes: metric("log_bytes").unwrap_or(0),
            members: (nodes.lines().filter(|line| !line.is_empty()))
                .map(listed)
                .collect::<Result<_, _>>()?,

            integrity: Integrity {
                is_scrubbing: text("raft_scrub_state") == Ok("running"),
                damage: optional("raft_scrub_damage"),
                repaired: optional("raft_scrub_repaired"),
                is_comparing: text("raft_compare_state") == Ok("running"),
                differing: ids("raft_compare_differing"),
                undecided: ids("raft_compare_undecided"),
            },
            ..Report::default()
        })
    }

    /// Adds the node's settings.
    pub fn with_settings(self, settings: BTreeMap<String, String>) -> Report {
        Report { settings: Some(settings), ..self }
    }

    /// Adds the addresses that the node needs as its `join` key.
    pub(crate) fn with_missing_join(self, peers: &[&str]) -> Report {
        Report { missing_join: peers.iter().map(|peer| (*peer).to_owned()).collect(), ..self }
    }

    /// Adds whether the node takes anonymous commands, and its CAs.
    pub(crate) fn with_security(self, is_open: Option<bool>, trust: Option<Trust>) -> Report {
        Report { is_open, trust, ..self }
    }

    /// Adds the reports that the node has received from other members.
    pub fn with_relayed(self, relayed: Vec<Report>) -> Report {
        Report { relayed, ..self }
    }

    /// Drops the relayed reports that are older than this.
    pub fn require_relayed_within(&mut self, ms: u64) {
        self.relayed.retain(|report| report.age_ms.is_some_and(|age_ms| age_ms < ms));
    }

    /// Requires the node to have applied what was committed at the time of an earlier diagnosis.
    /// That tells a node that works through a backlog from one that follows a busy leader.
    pub fn require_progress(&mut self, earlier: &Diagnosis) {
        self.due_index = earlier.commit_index;
    }

    /// The client addresses of the members that the node knows, or else of the configured nodes.
    pub fn addresses(&self) -> impl Iterator<Item = &str> {
        self.members.iter().map(|member| &member.client).chain(&self.configured).map(String::as_str)
    }

    /// Why the node fails its health check, if it does.
    pub(super) fn unready(&self) -> Option<Unready> {
        self.health_error.as_deref().map(Unready::of)
    }

    pub(super) fn member(&self, id: u64) -> Option<&Listed> {
        self.members.iter().find(|member| member.id == id)
    }
}

impl Listed {
    fn parse(line: &str, stats: &Value) -> Option<Listed> {
        let fields: BTreeMap<_, _> = line.split(' ').filter_map(|it| it.split_once('=')).collect();
        let field = |name| fields.get(name).copied();
        Some(Listed {
            id: field("id")?.parse().ok()?,
            role: field("role")?.to_owned(),
            client: field("client")?.to_owned(),
            vote: field("vote")?.to_owned(),
            promote: field("promote")? == "yes",
            is_reachable: field("link")? == "up",
            lag: stats["peer_lag_entries"][field("id")?].as_u64(),
            found: field("found").map(str::to_owned),
        })
    }
}

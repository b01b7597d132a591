//! What one node knows about itself and the other members.
//!
//! Nodes exchange this as JSON, also with the previous release. A field that is added must be
//! optional, and one that the previous release requires must stay.

use std::collections::BTreeMap;

use raftkv_proto::trust::Trust;
use raftkv_proto::unready::Unready;
use serde::{Deserialize, Serialize};

use super::limits::{LargestKeys, Shortage};
use super::remedy::{Remedy, command, remedy};
use super::{Blockers, Diagnosis, Speed};

/// The key space of etcd's API.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EtcdKeys {
    pub keys: u64,
    /// Their size with their old revisions.
    pub bytes: u64,
    pub revision: u64,
}

/// One node's state at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub(crate) id: u64,
    pub(crate) cluster: String,
    /// `None` while the data directory is empty.
    pub(crate) lineage: Option<String>,
    pub(crate) version: String,
    pub(crate) role: String,
    pub(crate) term: u64,
    pub(crate) leader: Option<u64>,
    pub(crate) commit_index: u64,
    pub(crate) applied_index: u64,
    /// The time since the node last had every committed entry.
    pub(crate) staleness_ms: u64,
    /// An index that was committed a while before this report. Only the asker knows it.
    #[serde(skip)]
    pub(crate) due_index: u64,
    pub(crate) is_available: bool,
    /// The error of `RAFT HEALTH`.
    pub(crate) health_error: Option<String>,
    pub(crate) snapshot_state: String,
    pub(crate) is_snapshot_failing: bool,
    pub(crate) is_disk_stalled: bool,
    pub(crate) is_mirror: bool,
    pub(crate) diverging_peers: u64,
    pub(crate) memory_used_bytes: u64,
    pub(crate) memory_evictable_bytes: u64,
    /// 0 means none.
    pub(crate) memory_limit_bytes: u64,
    pub(crate) disk_free_bytes: u64,
    /// The free space that it needs.
    pub(crate) disk_needed_bytes: u64,
    pub(crate) clients: u64,
    pub(crate) clients_limit: u64,
    pub(crate) clock_offset_ms: i64,
    /// A Unix time in seconds, as is `backup_gap`.
    pub(crate) certificate_expiry: Option<u64>,
    pub(crate) backup_gap: Option<u64>,
    pub(crate) backup_age_seconds: Option<u64>,
    pub(crate) backup_lag_seconds: Option<u64>,
    pub(crate) command_set: u64,
    pub(crate) known_command_set: u64,
    pub(crate) upgrade_held_by: Vec<u64>,
    pub(crate) claimed_by: Option<u64>,
    /// The lineage of another cluster that serves beside this one.
    pub(crate) rival: Option<String>,
    /// The lineage of the cluster in whose favour this one is fenced, if it is.
    pub(crate) fenced_for: Option<String>,
    pub(crate) leader_priority: u64,
    /// Whether it leads by an operator's choice, and so ignores priorities.
    pub(crate) is_pinned: bool,
    /// What the node was doing in the panics that have halted it.
    pub(crate) halted_by: Option<String>,
    /// The same for the last panic because of which it refuses a command.
    pub(crate) refusing_after: Option<String>,
    /// Which commands it refuses after that panic.
    pub(crate) refusing: Option<String>,
    /// What it was doing in the panics because of which it postpones maintenance.
    pub(crate) postponing_after: Option<String>,
    /// The size of its log since the last snapshot.
    pub(crate) log_bytes: u64,
    pub(crate) members: Vec<Listed>,
    pub(crate) settings: BTreeMap<String, String>,
    /// Whether it serves a connection that has not logged in; `None` if that is unknown.
    pub(crate) is_open: Option<bool>,
    /// `None` if its peers do not use TLS, or if that is unknown.
    pub(crate) trust: Option<Trust>,
    /// The results of the background checks.
    pub(crate) integrity: Integrity,
    pub(crate) speed: Speed,
    pub(crate) blockers: Blockers,
    /// The shared limits that were reached in the last minutes, the latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) shortages: Vec<Shortage>,
    /// Known only while memory or disk space is short.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) largest_keys: Option<LargestKeys>,
    /// `None` until a client of etcd's API has written a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) etcd: Option<EtcdKeys>,
    /// Whether `certificate_expiry` is that of a CA in `tls.ca_file`.
    pub(crate) is_ca_expiry: bool,
    pub(crate) is_backup_unread: bool,
    /// The configured nodes that ask to join, each with its addresses for `RAFT ADD`.
    pub(crate) joiners: BTreeMap<u64, Vec<String>>,
    /// The client addresses of the other nodes in its configuration, while it knows no members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) configured: Vec<String>,
    /// The recent reports of the other members, for an asker that cannot reach them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) relayed: Vec<Report>,
    /// In a relayed report, the time since the relaying node received it.
    pub(crate) age_ms: Option<u64>,
}

/// The state of a node's scrub, and what it knows of the comparisons of contents.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Integrity {
    pub(crate) is_scrubbing: bool,
    /// What was found in a file that is not repaired yet, and in the last one that is.
    pub(crate) damage: Option<String>,
    pub(crate) repaired: Option<String>,
    /// What was found in its log, while that lacks entries.
    pub(crate) log_damage: Option<String>,
    /// The followers that have lacked entries which they had confirmed to it.
    #[serde(default)]
    pub(crate) losing_followers: Vec<u64>,
    pub(crate) is_comparing: bool,
    /// The members whose contents differ from the majority's.
    pub(crate) differing: Vec<u64>,
    /// The members among which contents differ without a majority.
    pub(crate) undecided: Vec<u64>,
}

/// A line of `RAFT NODES`, with the member's lag.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub(crate) id: u64,
    pub(crate) role: String,
    pub(crate) client: String,
    pub(crate) vote: String,
    pub(crate) promote: bool,
    pub(crate) is_reachable: bool,
    pub(crate) lag: Option<u64>,
    /// What answers at its peer address instead of it.
    pub(crate) found: Option<String>,
}

/// Explains the field `found` of a line of `RAFT NODES`: what is wrong, and how to fix it.
pub fn explain_found(found: &str) -> (&'static str, Remedy) {
    let check = "check the address, and that node's configuration".into();
    match found {
        "other_cluster" => (
            "the node at its peer address belongs to another cluster",
            remedy![
                "if ",
                command("raftkvd readdress"),
                " has skipped it, run that there; if the address is wrong, correct it with RAFT \
                 MOVE, or undo the RAFT ADD with RAFT REMOVE; if that node was meant to join and \
                 has no data that you need, stop it, move its data directory away, and start it \
                 with --join, after which a former member needs RAFT ADD; if it was just recovered \
                 or restored, do that to the other nodes instead, but only if you mean to discard \
                 their data, which may be newer"
            ],
        ),
        "other_cluster_name" => ("the node at its peer address has another cluster.name", check),
        _ => ("the node at its peer address has another ID", check),
    }
}

/// Whether reports include a setting. Addresses, paths and URLs are left out: they differ by
/// design, and reading a report needs no administrator's permission.
pub(crate) fn is_compared(key: &str) -> bool {
    let prefixes =
        ["cluster.readmit", "raft.", "client.", "storage.", "limits.", "scripts.", "tls."];
    prefixes.iter().any(|prefix| key.starts_with(prefix))
        && !key.ends_with("_file")
        && key != "client.unix_socket"
}

impl Report {
    /// Adds the reports that the node has received from other members.
    pub(crate) fn with_relayed(self, relayed: Vec<Report>) -> Report {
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

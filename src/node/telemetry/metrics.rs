//! The typed metrics snapshot. Every report format renders it instead of querying components.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_base::types::{
    ClusterTime, CommandSet, Identity, Lineage, LogIndex, Revision, ServerId,
};
use raftkv_config::Settings;
use raftkv_kv::panic_site::Site;
use raftkv_kv::state::script_times::ScriptTimes;
use raftkv_proto::scrub::ScrubStatus;
use raftkv_raft::membership::Member;

use super::events::Events;
use super::history::History;
use super::latencies::Latencies;
use super::timings::Timings;
use crate::clients::stats::CommandStats;
use crate::facts::Facts;
use crate::status::{Role, Status};

/// Everything that a node reports about itself, at one moment.
#[derive(Debug)]
pub(crate) struct Metrics<'a> {
    pub(crate) config: &'a Settings,
    /// They are for a client of a proxy, which must see one standalone primary.
    pub(crate) is_for_proxy: bool,
    pub(crate) identity: Identity,
    pub(crate) status: Status,
    pub(crate) process: ProcessMetrics<'a>,
    pub(crate) clients: ClientMetrics,
    pub(crate) store: StoreMetrics,
    pub(crate) raft: RaftMetrics<'a>,
    pub(crate) members: Vec<MemberMetrics<'a>>,
    pub(crate) snapshots: SnapshotMetrics,
    pub(crate) integrity: IntegrityMetrics<'a>,
    pub(crate) commands: &'a CommandStats,
    /// How often each shared limit was reached, by its name.
    pub(crate) limits_reached: &'a BTreeMap<&'static str, u64>,
    pub(crate) scripts: &'a RefCell<ScriptTimes>,
}

#[derive(Debug)]
pub(crate) struct ProcessMetrics<'a> {
    pub(crate) uptime: Duration,
    /// Client traffic counters start at the last CONFIG RESETSTAT.
    pub(crate) facts: Facts,
    pub(crate) commands: u64,
    /// Commands, input bytes and output bytes per second, between the last two measurements.
    pub(crate) rates: [f64; 3],
    pub(crate) misdirected: u64,
    pub(crate) script_seconds: u64,
    pub(crate) latencies: &'a Latencies,
    pub(crate) events: &'a Events,
    pub(crate) history: &'a History,
    pub(crate) timings: &'a Timings,
    pub(crate) host: &'a HostMetrics,
}

/// What the event loop measures once per second.
#[derive(Debug, Default)]
pub struct HostMetrics {
    pub disk_free_bytes: u64,
    pub disk_needed_bytes: u64,
    pub peak_resident_bytes: u64,
    /// The machine's RAM.
    pub system_bytes: u64,
    /// Free memory that the allocator has not returned to the operating system.
    pub unused_heap_bytes: u64,
    pub peers: BTreeMap<ServerId, PeerTraffic>,
    pub dropped_spans: u64,
    pub dropped_log_lines: u64,
    /// The earliest expiry of the certificate chain, in Unix seconds.
    pub certificate_expiry: Option<u64>,
    pub is_ca_expiry: bool,
}

#[derive(Debug, Default, Clone, Copy)]
pub struct PeerTraffic {
    pub sent: u64,
    pub received: u64,
    /// Failed dials and lost connections.
    pub errors: u64,
}

#[derive(Debug)]
pub(crate) struct ClientMetrics {
    pub(crate) connected: usize,
    pub(crate) blocked: usize,
    pub(crate) channels: usize,
    pub(crate) patterns: usize,
    pub(crate) watches: usize,
}

#[derive(Debug)]
pub(crate) struct StoreMetrics {
    /// Free memory between the records.
    pub(crate) reclaimable_bytes: u64,
    pub(crate) keys: usize,
    pub(crate) expiring: usize,
    pub(crate) used_bytes: u64,
    /// The memory limit in force; 0 means none.
    pub(crate) limit_bytes: u64,
    pub(crate) sessions: usize,
    pub(crate) session_bytes: usize,
    /// The logged parts of the large writes, from all nodes, that have not run yet.
    pub(crate) upload_bytes: usize,
    pub(crate) sizes: raftkv_base::limits::Sizes,
    pub(crate) revision: Revision,
    /// The last entry that was applied at least in part.
    pub(crate) offset: LogIndex,
    pub(crate) expired: u64,
    pub(crate) evicted: u64,
    pub(crate) evictable_bytes: u64,
    /// The list in force.
    pub(crate) cache_keys: raftkv_proto::cache_keys::CacheKeys,
    /// Removed collections whose pages are still stored.
    pub(crate) discarded: usize,
    pub(crate) leases: usize,
    pub(crate) etcd: raftkv_kv::state::etcd::Head,
    pub(crate) is_mirror: bool,
    /// The Unix time up to which the continuous backup is complete, if one has reported.
    pub(crate) backup_time_ms: Option<u64>,
    /// How far that backup was behind when it reported.
    pub(crate) backup_lag_ms: Option<u64>,
    /// The Unix time at which that backup last found a gap.
    pub(crate) backup_gap_ms: Option<u64>,
    pub(crate) is_backup_unread: bool,
    /// Keys and keys with a TTL, per database.
    pub(crate) databases: Vec<(usize, usize)>,
    /// The hashes with field TTLs in each database.
    pub(crate) expiring_hashes: [usize; raftkv_base::limits::DATABASES as usize],
}

#[derive(Debug)]
pub(crate) struct RaftMetrics<'a> {
    pub(crate) is_joint: bool,
    pub(crate) durable_index: LogIndex,
    pub(crate) command_set: CommandSet,
    pub(crate) known_command_set: CommandSet,
    /// Members that have not announced support for `known_command_set`.
    pub(crate) awaited_for_upgrade: Vec<ServerId>,
    /// Members that keep the cluster from `known_command_set` on purpose.
    pub(crate) holding_upgrade: Vec<ServerId>,
    pub(crate) lineage: Lineage,
    pub(crate) cluster_time: ClusterTime,
    /// This node's wall clock minus `cluster_time`.
    pub(crate) clock_skew_ms: i64,
    pub(crate) staleness: Duration,
    pub(crate) refused_messages: u64,
    pub(crate) malformed_messages: u64,
    pub(crate) diverging_peers: usize,
    pub(crate) is_disk_stalled: bool,
    /// Whether this leader was chosen by an operator, and so ignores priorities.
    pub(crate) is_pinned: bool,
    pub(crate) has_quorum: bool,
    pub(crate) is_available: bool,
    /// The progress of replaying the log, while this node catches up.
    pub(crate) replay_percent: Option<u64>,
    pub(crate) recovering_reason: Option<&'a str>,
    /// A node of another cluster that counts this lone node as its member.
    pub(crate) claimed_by: Option<ServerId>,
    /// Another cluster that serves beside this one since a restore or a quorum recovery.
    pub(crate) rival: Option<Lineage>,
    /// The cluster that has replaced this one, if this one is fenced.
    pub(crate) fenced_for: Option<Lineage>,
    /// The panic that has halted this node.
    pub(crate) halted_by: Option<&'a Site>,
    /// The last entry that a halted node applies.
    pub(crate) halted_after: Option<LogIndex>,
    pub(crate) halted_members: usize,
    /// The panics because of which this node refuses a command, oldest first.
    pub(crate) refused_after: Vec<&'a Site>,
    /// Which commands the last of them refuses.
    pub(crate) refused: Option<&'static str>,
    /// The panics because of which this node postpones maintenance.
    pub(crate) postponed_after: Vec<&'a Site>,
    pub(crate) log_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct MemberMetrics<'a> {
    pub(crate) member: &'a Member,
    pub(crate) is_connected: bool,
    /// Whether messages pass in both directions.
    pub(crate) is_reachable: bool,
    /// Whether it runs on a data directory that has not been admitted.
    pub(crate) is_recovering: bool,
    /// Why the node at its address is not this member.
    pub(crate) wrong_node: Option<&'static str>,
    /// Known for this node, and on the leader for every member.
    pub(crate) match_index: Option<LogIndex>,
    pub(crate) last_contact: Option<Duration>,
    /// The committed entries that it lacks.
    pub(crate) lag: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct SnapshotMetrics {
    /// The index of the snapshot being taken, and its progress in percent.
    pub(crate) taking: Option<(LogIndex, u64)>,
    pub(crate) due_after_bytes: u64,
    pub(crate) last_save: ClusterTime,
    pub(crate) lacks_space: bool,
    /// Received snapshots that failed verification.
    pub(crate) rejected: u64,
}

#[derive(Debug)]
pub struct IntegrityMetrics<'a> {
    /// Whether a pass is queued or in progress.
    pub is_scrubbing: bool,
    pub scrub: &'a ScrubStatus,
    /// What was found in the log, while it lacks entries.
    pub(crate) log_damage: Option<&'a String>,
    /// What was found in each file that was repaired without a scrub.
    pub(crate) repaired: &'a [String],
    /// How often a follower has lacked entries that it had confirmed to this node, and which followers.
    pub(crate) follower_losses: u64,
    pub(crate) losing_followers: Vec<ServerId>,
    /// Whether a comparison is requested, or this node is hashing its contents.
    pub(crate) is_comparing: bool,
    /// The hashes that this process has completed.
    pub(crate) hashes: u64,
    pub contents: ContentsVerdict,
}

impl IntegrityMetrics<'_> {
    /// What was found in the last file that was repaired.
    pub(crate) fn last_repaired(&self) -> Option<&String> {
        self.scrub.last_repaired.as_ref().or(self.repaired.last())
    }
}

/// What the comparisons of the members' contents have shown.
#[derive(Debug, Default)]
pub struct ContentsVerdict {
    /// The index of the last comparison for which two members have a result, or 0.
    pub index: LogIndex,
    /// The members whose contents were equal then.
    pub equal: Vec<ServerId>,
    /// The members whose contents differ from those of a majority of the voters.
    pub(crate) differing: Vec<ServerId>,
    /// The members among which contents differ, with no majority to show which are right.
    pub(crate) undecided: Vec<ServerId>,
}

impl Metrics<'_> {
    pub(crate) fn vote_of(&self, MemberMetrics { member, .. }: &MemberMetrics<'_>) -> &'static str {
        match (member.voter, member.outgoing_voter) {
            (true, false) if self.raft.is_joint => "joining",
            (false, true) => "leaving",
            (true, _) => "yes",
            (false, false) => "no",
        }
    }

    pub(crate) fn backup_age_seconds(&self) -> Option<u64> {
        Some(self.raft.cluster_time.0.saturating_sub(self.store.backup_time_ms?) / 1000)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.status.role == Role::Leader
    }

    pub(crate) fn role_of(&self, peer: &MemberMetrics<'_>) -> &'static str {
        match (self.status.leader == Some(peer.member.id), peer.member.is_learner()) {
            _ if peer.is_recovering => "recovering",
            (true, _) => "leader",
            (false, false) => "follower",
            (false, true) => "learner",
        }
    }

    /// On the leader, the other members with their match indexes. A proxy's clients see one server.
    pub(crate) fn followers(&self) -> impl Iterator<Item = (&MemberMetrics<'_>, LogIndex)> {
        let others = self.members.iter().filter(|peer| peer.member.id != self.status.server);
        let shown = others.filter(|_| !self.is_for_proxy);
        shown.filter_map(|peer| Some((peer, peer.match_index?)))
    }
}

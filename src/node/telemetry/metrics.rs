//! The typed metrics snapshot. Every report format renders it instead of querying components.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use super::events::Events;
use super::history::History;
use super::latencies::Latencies;
use super::timings::Timings;
use crate::config::Settings;
use crate::kv::panic_site::Site;
use crate::kv::state::script_times::ScriptTimes;
use crate::node::clients::stats::CommandStats;
use crate::node::facts::Facts;
use crate::node::status::{Role, Status};
use crate::proto::scrub::ScrubStatus;
use crate::raft::membership::Member;
use crate::types::{ClusterTime, CommandSet, Identity, Lineage, LogIndex, Revision, ServerId};

/// Everything that a node reports about itself, at one moment.
#[derive(Debug)]
pub struct Metrics<'a> {
    pub config: &'a Settings,
    /// They are for a client of a proxy, which must see one standalone primary.
    pub is_for_proxy: bool,
    pub identity: Identity,
    pub status: Status,
    pub process: ProcessMetrics<'a>,
    pub clients: ClientMetrics,
    pub store: StoreMetrics,
    pub raft: RaftMetrics<'a>,
    pub members: Vec<MemberMetrics<'a>>,
    pub snapshots: SnapshotMetrics,
    pub integrity: IntegrityMetrics<'a>,
    pub commands: &'a CommandStats,
    /// How often each shared limit was reached, by its name.
    pub limits_reached: &'a BTreeMap<&'static str, u64>,
    pub scripts: &'a RefCell<ScriptTimes>,
}

#[derive(Debug)]
pub struct ProcessMetrics<'a> {
    pub uptime: Duration,
    /// Client traffic counters start at the last CONFIG RESETSTAT.
    pub facts: Facts,
    pub commands: u64,
    /// Commands, input bytes and output bytes per second, between the last two measurements.
    pub rates: [f64; 3],
    pub misdirected: u64,
    pub script_seconds: u64,
    pub latencies: &'a Latencies,
    pub events: &'a Events,
    pub history: &'a History,
    pub timings: &'a Timings,
    pub host: &'a HostMetrics,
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
pub struct ClientMetrics {
    pub connected: usize,
    pub blocked: usize,
    pub channels: usize,
    pub patterns: usize,
    pub watches: usize,
}

#[derive(Debug)]
pub struct StoreMetrics {
    /// Free memory between the records.
    pub reclaimable_bytes: u64,
    pub keys: usize,
    pub expiring: usize,
    pub used_bytes: u64,
    /// The memory limit in force; 0 means none.
    pub limit_bytes: u64,
    pub sessions: usize,
    pub session_bytes: usize,
    /// The logged parts of the large writes, from all nodes, that have not run yet.
    pub upload_bytes: usize,
    pub sizes: crate::limits::Sizes,
    pub revision: Revision,
    /// The last entry that was applied at least in part.
    pub offset: LogIndex,
    pub expired: u64,
    pub evicted: u64,
    pub evictable_bytes: u64,
    /// The list in force.
    pub cache_keys: crate::config::CacheKeys,
    /// Removed collections whose pages are still stored.
    pub discarded: usize,
    pub leases: usize,
    pub is_mirror: bool,
    /// The Unix time up to which the continuous backup is complete, if one has reported.
    pub backup_time_ms: Option<u64>,
    /// The Unix time at which that backup last found a gap.
    pub backup_gap_ms: Option<u64>,
    pub is_backup_unread: bool,
    /// Keys and keys with a TTL, per database.
    pub databases: Vec<(usize, usize)>,
    /// The hashes with field TTLs in each database.
    pub expiring_hashes: [usize; crate::limits::DATABASES as usize],
}

#[derive(Debug)]
pub struct RaftMetrics<'a> {
    pub is_joint: bool,
    pub durable_index: LogIndex,
    pub command_set: CommandSet,
    pub known_command_set: CommandSet,
    /// Members that have not announced support for `known_command_set`.
    pub awaited_for_upgrade: Vec<ServerId>,
    /// Members that keep the cluster from `known_command_set` on purpose.
    pub holding_upgrade: Vec<ServerId>,
    pub lineage: Lineage,
    pub cluster_time: ClusterTime,
    /// This node's wall clock minus `cluster_time`.
    pub clock_skew_ms: i64,
    pub staleness: Duration,
    pub refused_messages: u64,
    pub malformed_messages: u64,
    pub diverging_peers: usize,
    pub is_disk_stalled: bool,
    /// Whether this leader was chosen by an operator, and so ignores priorities.
    pub is_pinned: bool,
    pub has_quorum: bool,
    pub is_available: bool,
    /// The progress of replaying the log, while this node catches up.
    pub replay_percent: Option<u64>,
    pub recovering_reason: Option<&'a str>,
    /// A node of another cluster that counts this lone node as its member.
    pub claimed_by: Option<ServerId>,
    /// Another cluster that serves beside this one since a restore or a quorum recovery.
    pub rival: Option<Lineage>,
    /// The cluster that has replaced this one, if this one is fenced.
    pub fenced_for: Option<Lineage>,
    /// The panic that has halted this node.
    pub halted_by: Option<&'a Site>,
    /// The last entry that a halted node applies.
    pub halted_after: Option<LogIndex>,
    pub halted_members: usize,
    /// The panics because of which this node refuses a command, oldest first.
    pub refused_after: Vec<&'a Site>,
    /// Which commands the last of them refuses.
    pub refused: Option<&'static str>,
    /// The panics because of which this node postpones maintenance.
    pub postponed_after: Vec<&'a Site>,
    pub log_bytes: usize,
}

#[derive(Debug)]
pub struct MemberMetrics<'a> {
    pub member: &'a Member,
    pub is_connected: bool,
    /// Whether messages pass in both directions.
    pub is_reachable: bool,
    /// Whether it runs on a data directory that has not been admitted.
    pub is_recovering: bool,
    /// Why the node at its address is not this member.
    pub wrong_node: Option<&'static str>,
    /// Known for this node, and on the leader for every member.
    pub match_index: Option<LogIndex>,
    pub last_contact: Option<Duration>,
    /// The committed entries that it lacks.
    pub lag: Option<u64>,
}

#[derive(Debug)]
pub struct SnapshotMetrics {
    /// The index of the snapshot being taken, and its progress in percent.
    pub taking: Option<(LogIndex, u64)>,
    pub due_after_bytes: u64,
    pub last_save: ClusterTime,
    pub lacks_space: bool,
    /// Received snapshots that failed verification.
    pub rejected: u64,
}

#[derive(Debug)]
pub struct IntegrityMetrics<'a> {
    /// Whether a pass is queued or in progress.
    pub is_scrubbing: bool,
    pub scrub: &'a ScrubStatus,
    /// What was found in the log, while it lacks entries.
    pub log_damage: Option<&'a String>,
    /// What was found in each file that was repaired without a scrub.
    pub repaired: &'a [String],
    /// How often a follower has lacked entries that it had confirmed to this node, and which followers.
    pub follower_losses: u64,
    pub losing_followers: Vec<ServerId>,
    /// Whether a comparison is requested, or this node is hashing its contents.
    pub is_comparing: bool,
    /// The hashes that this process has completed.
    pub hashes: u64,
    pub contents: ContentsVerdict,
}

impl IntegrityMetrics<'_> {
    /// What was found in the last file that was repaired.
    pub fn last_repaired(&self) -> Option<&String> {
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
    pub differing: Vec<ServerId>,
    /// The members among which contents differ, with no majority to show which are right.
    pub undecided: Vec<ServerId>,
}

impl Metrics<'_> {
    pub fn vote_of(&self, MemberMetrics { member, .. }: &MemberMetrics<'_>) -> &'static str {
        match (member.voter, member.outgoing_voter) {
            (true, false) if self.raft.is_joint => "joining",
            (false, true) => "leaving",
            (true, _) => "yes",
            (false, false) => "no",
        }
    }

    pub fn backup_age_seconds(&self) -> Option<u64> {
        Some(self.raft.cluster_time.0.saturating_sub(self.store.backup_time_ms?) / 1000)
    }

    pub fn is_leader(&self) -> bool {
        self.status.role == Role::Leader
    }

    pub fn role_of(&self, peer: &MemberMetrics<'_>) -> &'static str {
        match (self.status.leader == Some(peer.member.id), peer.member.is_learner()) {
            _ if peer.is_recovering => "recovering",
            (true, _) => "leader",
            (false, false) => "follower",
            (false, true) => "learner",
        }
    }

    /// On the leader, the other members with their match indexes.
    pub fn followers(&self) -> impl Iterator<Item = (&MemberMetrics<'_>, LogIndex)> {
        let others = self.members.iter().filter(|peer| peer.member.id != self.status.server);
        others.filter_map(|peer| Some((peer, peer.match_index?)))
    }
}

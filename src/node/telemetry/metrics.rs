//! The typed metrics snapshot. Every report format renders it instead of querying components.

use std::time::Duration;

use super::latencies::Latencies;
use crate::config::Settings;
use crate::node::input::Facts;
use crate::node::status::{Role, Status};
use crate::raft::membership::Member;
use crate::types::{ClusterTime, CommandSet, Identity, Lineage, LogIndex, Revision, ServerId};

/// Everything that a node reports about itself, at one moment.
#[derive(Debug)]
pub struct Metrics<'a> {
    pub config: &'a Settings,
    pub identity: Identity,
    pub status: Status,
    pub process: ProcessMetrics<'a>,
    pub clients: ClientMetrics,
    pub store: StoreMetrics,
    pub raft: RaftMetrics<'a>,
    pub members: Vec<MemberMetrics<'a>>,
    pub snapshots: SnapshotMetrics,
}

#[derive(Debug)]
pub struct ProcessMetrics<'a> {
    pub uptime: Duration,
    /// Client traffic counters start at the last CONFIG RESETSTAT.
    pub facts: Facts,
    pub commands: u64,
    pub misdirected: u64,
    pub dropped_log_lines: u64,
    pub latencies: &'a Latencies,
}

#[derive(Debug)]
pub struct ClientMetrics {
    pub connected: usize,
    pub blocked: usize,
    pub channels: usize,
    pub patterns: usize,
}

#[derive(Debug)]
pub struct StoreMetrics {
    pub keys: usize,
    pub expiring: usize,
    pub used_bytes: u64,
    pub sessions: usize,
    pub session_bytes: usize,
    pub revision: Revision,
    /// The last entry that was applied at least in part.
    pub offset: LogIndex,
}

#[derive(Debug)]
pub struct RaftMetrics<'a> {
    pub is_joint: bool,
    pub durable_index: LogIndex,
    pub command_set: CommandSet,
    pub known_command_set: CommandSet,
    /// Members that have not announced support for `known_command_set`.
    pub awaited_for_upgrade: Vec<ServerId>,
    pub lineage: Lineage,
    pub cluster_time: ClusterTime,
    /// This node's wall clock minus `cluster_time`.
    pub clock_skew_ms: i64,
    pub staleness: Duration,
    pub refused_messages: u64,
    pub malformed_messages: u64,
    pub diverging_peers: usize,
    pub is_disk_stalled: bool,
    pub recovering_reason: Option<&'a str>,
}

#[derive(Debug)]
pub struct MemberMetrics<'a> {
    pub member: &'a Member,
    pub is_connected: bool,
    /// Whether it runs on a data directory that has not been admitted.
    pub is_recovering: bool,
    /// Known for this node, and on the leader for every member.
    pub match_index: Option<LogIndex>,
    pub last_contact: Option<Duration>,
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

impl Metrics<'_> {
    pub fn is_leader(&self) -> bool {
        self.status.role == Role::Leader
    }

    /// On the leader, the other members with their match indexes.
    pub fn followers(&self) -> impl Iterator<Item = (&MemberMetrics<'_>, LogIndex)> {
        let others = self.members.iter().filter(|peer| peer.member.id != self.status.server);
        others.filter_map(|peer| Some((peer, peer.match_index?)))
    }
}

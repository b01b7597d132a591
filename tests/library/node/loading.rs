//! While a node loads a snapshot, the input that it accepts is bounded by memory and the quota. It
//! refuses snapshots that it could not load.
//!
//! One real node, with the disk, clock and leader played by the test.

use std::time::Duration;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{
    Boot, ClusterId, ClusterTime, CommandSet, Instant, LogIndex, ReadRound, Revision, ServerId,
    SnapshotId, Term, WallClock,
};
use raftkv_config::{Overrides, Settings};
use raftkv_node::{Effect, Input, Node};
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::message::{
    AppendEntries, AppendOutcome, Envelope, GrowthRefusal, InstallOutcome, InstallSnapshot,
    Message, Packet,
};
use raftkv_proto::snapshot::{SnapshotHeader, SnapshotRecord};
use raftkv_proto::snapshot_encoder::SnapshotEncoder;
use raftkv_raft::membership::Membership;

use super::fixtures::{incarnation, member, recovered};

const CLUSTER: ClusterId = ClusterId(7);
const LAST: SnapshotId = SnapshotId { index: LogIndex(10), term: Term(1) };
const MIB: usize = 1024 * 1024;

/// A node that starts from a snapshot and whose disk completes reads only on request.
struct Loading {
    node: Node,
    now: Instant,
    file: Vec<u8>,
    read: Option<(u64, usize)>,
    written: Option<Input>,
    sent: Vec<Message>,
    /// The number of received snapshots that the node abandoned.
    abandoned: u32,
    stores_snapshots: bool,
}

fn membership(members: u64) -> Membership {
    Membership::new((1..=members).map(member).collect())
}

/// A snapshot's header, and its file with these keys.
fn snapshot(
    id: SnapshotId,
    members: u64,
    used_bytes: u64,
    keys: &[&[u8]],
) -> (SnapshotHeader, Vec<u8>) {
    let header = SnapshotHeader {
        ancestry: Default::default(),
        cluster: CLUSTER,
        id,
        membership_index: LogIndex(1),
        membership: membership(members).encode(),
        clock: ClusterTime(5),
        revision: Revision(1),
        digest: 0,
        used_bytes,
        command_set: CommandSet::PREVIOUS,
        gateways: Vec::new(),
    };
    let mut file = Vec::new();
    let mut encoder = SnapshotEncoder::new(&header, &mut file);
    for key in keys {
        let (value, revision, deadline, is_early) = (&b"7"[..], Revision(1), None, false);
        let record = SnapshotRecord { key, value, revision, deadline, is_early };
        encoder.record(record, &mut file);
    }
    encoder.finish(&mut file);
    (header, file)
}

fn start(members: u64, used_bytes: u64, max_memory: u64) -> Loading {
    let (header, file) = snapshot(LAST, members, used_bytes, &[b"a"]);
    let mut recovered = recovered(CLUSTER, 1, Vec::new());
    recovered.identity.boot = Boot(2);
    recovered.snapshot = Some((header, file.len() as u64));
    let mut config = Settings::parse("", &Overrides::default()).expect("the defaults are sound");
    (config.limits.max_memory, config.has_explicit_max_memory) = (max_memory, max_memory > 0);
    let now = Instant(1_000_000_000);
    let node = Node::new(&config, recovered, Default::default(), now);
    Loading {
        node,
        now,
        file,
        read: None,
        written: None,
        sent: Vec::new(),
        abandoned: 0,
        stores_snapshots: false,
    }
}

impl Loading {
    fn handle(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.node.handle(self.now, input, &mut effects);
        for effect in effects {
            match effect {
                Effect::Persist { seq, .. } => {
                    self.written = Some(Input::Persisted { through: seq });
                }
                Effect::Send { packet } => self.sent.push(packet.message),
                Effect::ReadSnapshot { offset, length, .. } => self.read = Some((offset, length)),
                Effect::Log { .. } | Effect::SaveCopiedAt { .. } => {}
                Effect::AbandonSnapshot { .. } => self.abandoned += 1,
                Effect::WriteSnapshot { .. }
                | Effect::FinishSnapshot { .. }
                | Effect::CompactLog { .. }
                    if self.stores_snapshots => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Delivers a message from node 2.
    fn receive(&mut self, message: Message) {
        let envelope = Envelope {
            cluster: CLUSTER,
            from: ServerId(2),
            from_incarnation: incarnation(2),
            to: ServerId(1),
            to_incarnation: incarnation(1),
        };
        self.handle(Input::Receive { packet: Packet { envelope, message } });
        self.turn();
    }

    /// Runs one turn and completes its writes.
    fn turn(&mut self) {
        self.now = self.now.after(Duration::from_millis(10));
        self.handle(Input::Tick { wall: WallClock(1_700_000_000_000) });
        self.handle(Input::EndOfTurn);
        if let Some(written) = self.written.take() {
            self.handle(written);
            self.handle(Input::EndOfTurn);
        }
    }

    /// Completes snapshot reads until loading finishes.
    fn load(&mut self) {
        while let Some((offset, length)) = self.read.take() {
            let bytes = &self.file[offset as usize..offset as usize + length];
            let bytes = Some(Bytes::copy_from_slice(bytes));
            let reader = raftkv_base::types::SnapshotReader::Load;
            self.handle(Input::SnapshotRead { id: LAST, offset, bytes, reader });
            self.turn();
        }
        assert_eq!(self.node.status().loading_percent, None);
    }

    /// Leader 2 sends a 1 MiB entry at `index`.
    fn append(&mut self, index: u64) {
        let prev_log_index = LogIndex(index - 1);
        let term = if index == LAST.index.0 + 1 { LAST.term } else { Term(2) };
        let entry = Entry {
            index: LogIndex(index),
            term: Term(2),
            time: ClusterTime(6),
            kind: EntryKind::Batch,
            payload: Bytes::from(vec![0; MIB]),
        };
        let request = AppendEntries {
            term: Term(2),
            prev_log_index,
            prev_log_term: term,
            leader_commit: LAST.index,
            read_round: ReadRound(index),
            cluster_time: ClusterTime(6),
            refuses_growth: None,
            entries: vec![entry],
        };
        self.receive(Message::AppendEntries(request));
    }

    /// The newest entry that it has acknowledged.
    fn acknowledged(&self) -> u64 {
        let matches = self.sent.iter().filter_map(|message| match message {
            Message::AppendEntriesResponse(response) => match response.outcome {
                AppendOutcome::Match { match_index } => Some(match_index.0),
                AppendOutcome::Conflict { .. } => None,
            },
            _ => None,
        });
        matches.max().unwrap_or(0)
    }
}

#[test]
fn loading_leader_applies_max_memory_to_the_snapshots_declared_size() {
    for (max_memory, refusal) in [(4_000, Some(GrowthRefusal::Memory)), (1 << 20, None)] {
        let mut loading = start(1, 5_000, max_memory);
        while !loading.node.raft().is_leader() {
            loading.turn();
        }
        loading.turn();
        assert_eq!(loading.node.status().loading_percent, Some(0), "the disk has read nothing");
        assert_eq!(loading.node.raft().growth_refusal(), refusal);
        // Once loaded, the actual size counts.
        loading.load();
        loading.turn();
        assert_eq!(loading.node.raft().growth_refusal(), None, "the actual state is small");
    }
}

#[test]
fn loading_follower_bounds_the_log_that_it_accepts() {
    let mut loading = start(3, 100, 0);
    loading.handle(Input::PeerUp { peer: ServerId(2), incarnation: incarnation(2) });
    // 1. The leader sends more than the limit. The follower acknowledges only what it has.
    let first = LAST.index.0 + 1;
    let most = (limits::LOADING_LOG_BYTES / MIB) as u64;
    for index in first..first + 2 * most {
        loading.append(index);
        let last = loading.node.status().last_log_index.0;
        assert!(loading.acknowledged() <= last);
    }
    let raft = loading.node.raft();
    assert!(raft.log().bytes() <= limits::LOADING_LOG_BYTES + 2 * MIB, "{}", raft.log().bytes());
    assert!(raft.log().bytes() >= limits::LOADING_LOG_BYTES);
    assert_eq!(raft.leader(), Some(ServerId(2)), "it still follows the leader");
    // 2. After loading, replication resumes where it stopped.
    let stopped = loading.acknowledged();
    loading.load();
    loading.turn();
    loading.append(stopped + 1);
    assert_eq!(loading.acknowledged(), stopped + 1);
}

#[test]
fn follower_refuses_snapshot_with_duplicate_or_unordered_keys() {
    let id = SnapshotId { index: LogIndex(20), term: Term(2) };
    for keys in [&[&b"a"[..], b"b", b"b"], &[&b"a"[..], b"c", b"b"]] {
        let mut loading = start(3, 100, 0);
        loading.handle(Input::PeerUp { peer: ServerId(2), incarnation: incarnation(2) });
        loading.turn();
        loading.load();
        let (_, file) = snapshot(id, 3, 100, keys);
        loading.receive(Message::InstallSnapshot(InstallSnapshot {
            term: Term(2),
            snapshot: id,
            offset: 0,
            total: file.len() as u64,
            cluster_time: ClusterTime(6),
            bytes: Bytes::from(file),
        }));
        // Nothing was written or replaced, and the leader gets a refusal.
        assert_eq!(loading.abandoned, 1);
        assert_eq!(loading.node.status().snapshot.map(|(id, _)| id), Some(LAST));
        let is_refusal = |message: &Message| match message {
            Message::InstallSnapshotResponse(answer) => answer.outcome == InstallOutcome::Refused,
            _ => false,
        };
        assert_eq!(loading.sent.iter().filter(|message| is_refusal(message)).count(), 1);
    }
}

/// Storage keeps two snapshots, so the file that is being loaded would disappear.
#[test]
fn loading_switches_to_a_newer_snapshot_that_the_log_includes() {
    let mut loading = start(3, 100, 0);
    loading.stores_snapshots = true;
    loading.handle(Input::PeerUp { peer: ServerId(2), incarnation: incarnation(2) });
    for index in [11, 12] {
        let id = SnapshotId { index: LogIndex(index), term: Term(2) };
        let (_, file) = snapshot(id, 3, 100, &[b"b"]);
        loading.receive(Message::InstallSnapshot(InstallSnapshot {
            term: Term(2),
            snapshot: id,
            offset: 0,
            total: file.len() as u64,
            cluster_time: ClusterTime(6),
            bytes: Bytes::from(file.clone()),
        }));
        loading.append(index);
        loading.handle(Input::SnapshotDurable {
            kind: raftkv_base::types::SnapshotKind::Received,
            id,
        });
        loading.file = file;
    }
    let reader = raftkv_base::types::SnapshotReader::Load;
    loading.handle(Input::SnapshotRead { id: LAST, offset: 0, bytes: None, reader });
    (0..10).for_each(|_| loading.turn());
    let id = SnapshotId { index: LogIndex(12), term: Term(2) };
    let bytes = Some(Bytes::from(loading.file.clone()));
    loading.handle(Input::SnapshotRead { id, offset: 0, bytes, reader });
    assert_eq!(loading.node.last_applied(), id.index);
}

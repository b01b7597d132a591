//! One node's consensus state (§3.3, figure 3.1) and its role changes.
//!
//! The other files in `raft/` add methods to [`Raft`], one file per part of the dissertation. None
//! of them does I/O or reads a clock: [`Raft::flush`] returns the I/O as [`Action`]s.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached};
use raftkv_base::types::{
    ClusterTime, Incarnation, Instant, LogEnd, LogIndex, ServerId, SnapshotId, Term, WalSeq,
    WallClock,
};
use raftkv_config::RaftConfig;
use raftkv_proto::entry::{Entry, EntryKind, HardState, LogWrite};
use raftkv_proto::message::{GrowthRefusal, Message};
use raftkv_proto::stored_log::RecoveredPrefix;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::append::Following;
use super::clock::ClusterClock;
use super::disk_space::LocalSpace;
use super::durability::Durability;
use super::election::Ballot;
use super::fetch::Fetches;
use super::install::ChunkRead;
use super::log::Log;
use super::membership::Membership;
use super::replication::Leading;
use super::silence::Punctuality;
use super::snapshot::{Snapshot, SnapshotChunk, Snapshots};
use super::successor::Successors;

/// I/O that Raft requests. Actions must be executed in order.
#[derive(Debug)]
pub enum Action {
    /// Make this durable, then call [`Raft::persisted`].
    Persist {
        /// The write's sequence number.
        seq: WalSeq,
        /// The write.
        write: LogWrite,
    },
    /// Send a message.
    Send {
        /// The recipient.
        to: ServerId,
        /// The message.
        message: Message,
    },
    /// Read a chunk of a snapshot file, then call [`Raft::snapshot_read`].
    ReadSnapshot {
        /// The follower that will receive the chunk.
        to: ServerId,
        /// The snapshot to read.
        snapshot: SnapshotId,
        /// The chunk's offset in the file.
        offset: u64,
        /// The chunk's length in bytes; 0 to only query the follower's progress.
        length: usize,
    },
    /// Append a chunk to the incoming snapshot, then call [`Raft::chunk_written`]. Once the file is
    /// complete, verify it, make it durable under its final name and call [`Raft::install`]. On
    /// failure, call [`Raft::snapshot_refused`] or [`Raft::snapshot_full`].
    WriteSnapshot(SnapshotChunk),
    /// Discard the incoming snapshot, which is no longer needed.
    AbandonSnapshot,
}

/// A member of a new cluster's first membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InitialMember {
    /// The node's ID.
    pub id: ServerId,
    /// Its peer address.
    pub peer: String,
    /// Its client address.
    pub client: String,
    /// Its HTTP address, or empty.
    pub http: String,
}

/// The configuration and recovered state that a node starts with.
#[derive(Debug)]
pub struct Setup {
    /// This node's ID.
    pub id: ServerId,
    /// The random ID of its data directory.
    pub incarnation: Incarnation,
    /// Timing settings.
    pub config: RaftConfig,
    /// The initial members, used to bootstrap a new cluster.
    pub founders: Vec<InitialMember>,
    /// The persisted term and vote.
    pub hard_state: HardState,
    /// The newest snapshot, if there is one.
    pub snapshot: Option<Snapshot>,
    /// Bytes of log to keep in memory although a snapshot covers them.
    pub log_tail_bytes: usize,
    /// The persisted entries after the snapshot.
    pub entries: Vec<Entry>,
    /// With a prefix, entries are evicted from memory and the driver must serve `Raft::next_fetch`.
    pub prefix: Option<RecoveredPrefix>,
    /// An entry that is known to be committed. The log may lack it.
    pub committed: LogEnd,
    /// The end that the log had, if it has lost entries that this node may have acknowledged.
    pub repair_target: Option<LogEnd>,
    /// The RNG seed.
    pub seed: u64,
}

/// A node's role, without the role's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoleName {
    /// §3.2
    Follower,
    /// §9.6
    PreCandidate,
    /// §3.4
    Candidate,
    /// §3.5
    Leader,
}

/// A node's role, with the state that exists only in that role.
#[derive(Debug)]
pub(super) enum Role {
    Follower(Following),
    PreCandidate(Ballot),
    Candidate(Ballot),
    Leader(Box<Leading>),
}

/// A message that must not be sent until the write `until` is durable.
#[derive(Debug)]
pub(super) struct Withheld {
    pub(crate) until: WalSeq,
    pub(crate) to: ServerId,
    pub(crate) message: Message,
}

/// One node's Raft state machine.
#[derive(Debug)]
pub struct Raft {
    pub(super) id: ServerId,
    pub(super) incarnation: Incarnation,
    pub(super) config: RaftConfig,
    pub(super) initial_members: Vec<InitialMember>,
    pub(super) random: Xoshiro256PlusPlus,

    pub(super) current_term: Term,
    pub(super) voted_for: Option<ServerId>,
    pub(super) log: Log,
    pub(super) durability: Durability,

    pub(super) commit_index: LogIndex,
    pub(super) role: Role,
    pub(super) leader: Option<ServerId>,
    /// The memberships in the log, oldest first. The last one is in effect.
    pub(super) memberships: Vec<(LogIndex, Membership)>,

    pub clock: ClusterClock,
    /// The index and term of the last entry of the candidate that this node last voted for.
    pub(super) candidate_log: (LogIndex, Term),
    /// The latest cluster time at which a leader is known to have been serving.
    pub(super) leader_seen: Option<ClusterTime>,
    /// Whether a new leader logs `leader_seen`. Leases need it, from command set 2.
    pub logs_leader_seen: bool,
    pub(super) election_deadline: Instant,
    /// The last contact with the current leader; `None` once its connection has closed.
    pub(super) leader_heard: Option<Instant>,
    pub(super) leader_loss: Option<super::leader_loss::LeaderLoss>,
    /// When the last complete message from the current leader arrived.
    pub(super) leader_last_message: Instant,
    /// The last contact with any leader, or this node's start. Unlike `leader_heard` it is never
    /// cleared, because a lease confirmed at that time may still hold (§6.4.1).
    pub(super) leader_contact: Instant,
    /// See [`Raft::set_respects_lease`].
    pub(super) ignoring_lease: BTreeSet<ServerId>,
    /// When this node last had every entry that its leader reported as committed, or its start.
    pub(super) up_to_date: Instant,
    /// Until then, failed elections are retried within milliseconds: the leader's connection has
    /// closed, and the other nodes are about to notice that too.
    pub(super) fast_election_until: Instant,
    /// See [`Raft::await_members`].
    pub(super) awaits_members_until: Instant,
    /// The earliest time at which `hurry_bootstrap` starts an election.
    pub(super) hurries_bootstrap_from: Instant,
    /// See [`Raft::hold_bootstrap`].
    pub(super) is_bootstrap_held: bool,
    pub(super) punctuality: Punctuality,
    /// The connected peers, each with the incarnation from its handshake.
    pub(super) links: BTreeMap<ServerId, Incarnation>,
    pub(super) withheld: VecDeque<Withheld>,
    /// Messages that need not wait for the disk.
    pub(super) outbox: Vec<(ServerId, Message)>,
    pub(super) snapshots: Snapshots,
    pub(super) log_tail_bytes: usize,
    /// `None` if the driver cannot read the log back.
    pub(super) fetches: Option<Fetches>,
    pub(super) readers: Vec<super::readers::Reader>,
    /// Snapshot chunks to read and send to followers.
    pub(super) chunk_reads: Vec<ChunkRead>,
    /// Whether the cluster knows this node's ID under a different data directory.
    pub(super) recovering: bool,
    /// See `repair.rs`.
    pub(super) repair_target: Option<LogEnd>,
    pub(super) follower_losses: Vec<ServerId>,
    /// The disk space available to this node's log.
    pub(super) disk_space: LocalSpace,
    /// Whether this node's store has reached its memory limit.
    pub(super) is_over_quota: bool,
    /// The nodes that are known to be halted; see `halted.rs`.
    pub(super) halted: Vec<ServerId>,
    /// Whether a learner is promoted only once it has said that it can serve.
    pub(super) requires_fitness: bool,
    /// See `contradicted.rs`.
    pub(super) contradicted: Vec<ServerId>,
    pub(super) successors: Successors,
    /// Why the leader refuses writes that grow the store, as of its newest AppendEntries.
    pub(super) leader_refuses_growth: Option<GrowthRefusal>,
    /// The term, the cluster time and the commit index of that message.
    pub(super) refusal_sent: (Term, ClusterTime, LogIndex),
    /// The number of requests that no valid leader of this cluster can have sent.
    pub(super) refused_messages: u64,
}

impl Raft {
    /// Starts or restarts a node as a follower.
    pub fn new(setup: Setup, now: Instant) -> Raft {
        let fetches = setup.prefix.is_some().then(Fetches::default);
        let RecoveredPrefix { covered, stored, markers } = setup.prefix.unwrap_or_default();
        let memberships: Vec<Entry> = markers
            .iter()
            .chain(&setup.entries)
            .filter(|entry| entry.kind == EntryKind::Membership)
            .cloned()
            .collect();
        let snapshot = setup.snapshot.as_ref();
        let log = Log::with_stored(
            snapshot.map(Snapshot::base).unwrap_or_default(),
            stored,
            setup.entries,
        );
        // The entries of its term before a committed one are committed too.
        let committed = Some(setup.committed.index.min(log.last_index()))
            .filter(|index| log.term_at(*index) == Some(setup.committed.term));
        let mut raft = Raft {
            clock: ClusterClock::new(now, setup.config.election_timeout.0 / 2),
            candidate_log: Default::default(),
            id: setup.id,
            incarnation: setup.incarnation,
            config: setup.config,
            initial_members: setup.founders,
            random: Xoshiro256PlusPlus::seed_from_u64(setup.seed),
            current_term: setup.hard_state.current_term,
            voted_for: setup.hard_state.voted_for,
            durability: Durability::new(log.last_index()),
            memberships: Vec::new(),
            // Everything in a snapshot is committed.
            commit_index: committed.unwrap_or(log.base().last.index),
            log,
            role: Role::Follower(Following::default()),
            leader: None,
            election_deadline: now,
            leader_heard: None,
            leader_loss: None,
            leader_seen: None,
            logs_leader_seen: false,
            leader_last_message: now,
            leader_contact: now,
            ignoring_lease: Default::default(),
            up_to_date: now,
            fast_election_until: Instant::ZERO,
            awaits_members_until: Instant::ZERO,
            hurries_bootstrap_from: Instant::ZERO,
            is_bootstrap_held: false,
            punctuality: Punctuality::default(),
            links: BTreeMap::new(),
            withheld: VecDeque::new(),
            outbox: Vec::new(),
            snapshots: Snapshots::new(
                snapshot.map(|snapshot| (snapshot.id, snapshot.bytes)),
                covered,
            ),
            chunk_reads: Vec::new(),
            log_tail_bytes: setup.log_tail_bytes,
            fetches,
            readers: Vec::new(),
            recovering: false,
            repair_target: setup.repair_target,
            follower_losses: Vec::new(),
            disk_space: LocalSpace::default(),
            is_over_quota: false,
            halted: Vec::new(),
            requires_fitness: false,
            contradicted: Vec::new(),
            successors: Successors::default(),
            leader_refuses_growth: None,
            refusal_sent: (Term(0), ClusterTime(0), LogIndex::ZERO),
            refused_messages: 0,
        };
        let is_later = raft.log.last_term() > raft.current_term && !is_on(Mutation::TermNotSaved);
        assert!(!is_later, "internal error: the log has a later term than the saved one");
        if let Some(snapshot) = setup.snapshot {
            raft.memberships.push((snapshot.membership_index, snapshot.membership));
        }
        for entry in memberships {
            raft.adopt_membership(entry.index, &entry.payload);
        }
        raft.clock.note_last_entry(now, raft.last_entry());
        raft.start_election_timer(now);
        raft
    }

    /// This node's ID.
    pub fn id(&self) -> ServerId {
        self.id
    }

    /// `currentTerm`.
    pub fn current_term(&self) -> Term {
        self.current_term
    }

    /// `votedFor`.
    pub fn voted_for(&self) -> Option<ServerId> {
        self.voted_for
    }

    /// `commitIndex`.
    pub fn commit_index(&self) -> LogIndex {
        self.commit_index
    }

    /// The leader's commit index as last announced. A follower's log may end before it.
    pub fn leader_commit(&self) -> LogIndex {
        match &self.role {
            Role::Follower(following) => following.leader_commit,
            _ => self.commit_index,
        }
    }

    /// The log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The last index that is durable on this node.
    pub fn durable_index(&self) -> LogIndex {
        self.durability.durable_index()
    }

    /// How long the last log write took to become durable.
    pub fn last_sync_time(&self) -> Duration {
        self.durability.took()
    }

    /// The membership in effect; empty until the cluster has bootstrapped.
    pub fn membership(&self) -> &Membership {
        static EMPTY: Membership = Membership::empty();
        self.memberships.last().map_or(&EMPTY, |(_, membership)| membership)
    }

    /// The current leader, if this node knows it.
    pub fn leader(&self) -> Option<ServerId> {
        self.leader
    }

    /// This node's role.
    pub fn role(&self) -> RoleName {
        match self.role {
            Role::Follower(_) => RoleName::Follower,
            Role::PreCandidate(_) => RoleName::PreCandidate,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// Whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// The number of requests received that no valid leader of this cluster can have sent.
    pub fn refused_messages(&self) -> u64 {
        self.refused_messages
    }

    /// Whether the cluster knows this node's ID under a different data directory.
    pub fn is_recovering(&self) -> bool {
        self.recovering
    }

    /// The running estimate of the cluster clock, once a leader has provided one.
    pub fn cluster_time(&self, now: Instant) -> Option<ClusterTime> {
        self.clock.estimate(now)
    }

    /// The same, but already in the first moments after a start. It must not decide any expiry.
    pub fn guess_cluster_time(&self, now: Instant) -> ClusterTime {
        self.clock.guess(now).unwrap_or_default()
    }

    /// The time until the cluster clock reaches `time`.
    pub fn until(&self, now: Instant, time: ClusterTime) -> Duration {
        self.clock.until(now, time)
    }

    /// Whether `peer` is connected.
    pub fn has_link(&self, peer: ServerId) -> bool {
        self.links.contains_key(&peer)
    }

    /// The `matchIndex` of every other member; empty unless this node is the leader.
    pub fn match_indexes(&self) -> BTreeMap<ServerId, LogIndex> {
        let Role::Leader(leading) = &self.role else {
            return BTreeMap::new();
        };
        leading.followers.iter().map(|(id, progress)| (*id, progress.match_index)).collect()
    }

    /// On a leader, the committed entries that a follower lacks. For one that has not answered in
    /// this term, only this term's entries are known to be missing.
    pub fn lag_of(&self, id: ServerId) -> Option<u64> {
        let Role::Leader(leading) = &self.role else { return None };
        let held = match leading.followers.get(&id)?.match_index {
            LogIndex::ZERO if !self.has_link(id) => leading.term_start.prev(),
            matched => matched,
        };
        Some(self.commit_index.0.saturating_sub(held.0))
    }

    /// Queue sizes: the messages that wait for the disk, then the most messages and the most bytes
    /// in flight to any one follower.
    pub fn held(&self) -> (usize, usize, usize) {
        let Role::Leader(leading) = &self.role else {
            return (self.withheld.len(), 0, 0);
        };
        let in_flight = leading.followers.values().map(|progress| progress.in_flight());
        let most = |a: (usize, usize), b: (usize, usize)| (a.0.max(b.0), a.1.max(b.1));
        let (messages, bytes) = in_flight.reduce(most).unwrap_or_default();
        (self.withheld.len(), messages, bytes)
    }

    pub fn recount(&self) {
        self.log.recount();
        if let Role::Leader(leading) = &self.role {
            leading.followers.values().for_each(|progress| progress.recount());
        }
    }

    /// Whether, within the last election timeout, this leader has heard from a majority or this
    /// follower has heard from its leader.
    pub fn has_quorum_contact(&self, now: Instant) -> bool {
        let most = self.config.election_timeout.1 + self.patience();
        match &self.role {
            Role::Leader(leading) => self.membership().is_quorum(|id| {
                let heard = leading.followers.get(&id).map(|progress| progress.last_heard);
                id == self.id || heard.is_some_and(|heard| now.since(heard) < most)
            }),
            _ => self.leader_heard.is_some_and(|heard| now.since(heard) < most),
        }
    }

    /// The time since this node last had every entry that a leader reported as committed; 0 on a
    /// leader in contact with a majority. A stale read can only miss writes newer than that.
    pub fn staleness(&self, now: Instant) -> Duration {
        if self.is_leader() && self.has_quorum_contact(now) {
            return Duration::ZERO;
        }
        now.since(self.up_to_date)
    }

    /// Handles the discovery that the cluster knows this node's ID under a different data
    /// directory. The node stops participating until it is admitted again.
    pub fn lost_disk(&mut self, now: Instant) {
        self.cancel_solo_bootstrap(now);
        if !self.recovering {
            self.recovering = true;
            self.become_follower(now, self.current_term, None);
            // Don't send a pending vote: this node may have forgotten another vote in that term.
            self.withheld.clear();
            self.outbox.clear();
        }
    }

    /// When [`tick`](Raft::tick) is next due.
    pub fn deadline(&self) -> Instant {
        match &self.role {
            Role::Leader(leading) => {
                leading.heartbeat_deadline.min(leading.commit_delay.deadline())
            }
            _ => self.election_deadline,
        }
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Instant, wall: WallClock) {
        self.clock.observe_wall(now, wall);
        if self.is_leader() {
            self.clock.note_last_entry(now, self.last_entry());
            self.clock.slew(now);
            self.tick_leader(now);
        } else if now >= self.election_deadline && !self.awaits_long_turn(now) {
            self.election_timed_out(now);
        }
    }

    /// Handles a new connection to `peer`.
    pub fn peer_up(&mut self, now: Instant, peer: ServerId, incarnation: Incarnation) {
        self.links.insert(peer, incarnation);
        self.end_dismissal(peer);
        if let Role::Follower(following) = &mut self.role {
            following.on_reconnect();
        }
        if let Role::Leader(leading) = &mut self.role
            && let Some(progress) = leading.followers.get_mut(&peer)
        {
            progress.restart();
            leading.heartbeat_due.insert(peer);
        }
        self.resend_vote_request(peer);
        self.hurry_bootstrap(now);
    }

    /// Handles the loss of the connection to `peer`.
    pub fn peer_down(&mut self, now: Instant, peer: ServerId) {
        self.links.remove(&peer);
        self.successors.forget(peer);
        self.end_dismissal(peer);
        if let Role::Leader(leading) = &mut self.role
            && let Some(progress) = leading.followers.get_mut(&peer)
        {
            progress.restart();
        }
        self.leader_link_closed(now, peer);
    }

    /// Handles a message from `from`. The caller has validated its envelope.
    pub fn receive(&mut self, now: Instant, from: ServerId, message: Message) {
        if self.recovering {
            return;
        }
        match message {
            Message::RequestVote(request) => self.receive_request_vote(now, from, request),
            Message::Vote(vote) => self.receive_vote(now, from, vote),
            Message::AppendEntries(request) => self.receive_append_entries(now, from, request),
            Message::AppendEntriesResponse(response) => {
                self.receive_append_response(now, from, response);
            }
            Message::TimeoutNow { term } => self.receive_timeout_now(now, from, term),
            Message::InstallSnapshot(request) => self.receive_install_snapshot(now, from, request),
            Message::InstallSnapshotResponse(response) => {
                self.receive_install_response(now, from, response);
            }
            Message::Forward { .. }
            | Message::Admin { .. }
            | Message::AdminResponse { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. }
            | Message::Checkpoint { .. } => {
                unreachable!("the node handles non-Raft messages itself")
            }
        }
    }

    /// Records that all writes up to `through` are durable.
    pub fn persisted(&mut self, now: Instant, through: WalSeq) {
        self.durability.persisted(now, through);
        self.check_repair();
        self.count_own_vote(now);
        self.advance_commit();
        self.commit_announced();
    }

    /// Ends a turn: appends the writes and messages that the current state requires to `actions`.
    pub fn flush(&mut self, now: Instant, actions: &mut Vec<Action>) {
        self.progress_change(now);
        self.progress_transfer(now);
        self.clock.note_last_entry(now, self.last_entry());
        // Entries are replicated before this node's own write is durable (§10.2.1). The driver may
        // flush its sockets and start the write in either order.
        if let Some((seq, write)) = self.durability.take_write(now) {
            actions.push(Action::Persist { seq, write });
            if self.is_leader() {
                self.disk_space.note_flushed();
            }
        }
        while let Some(front) = self.withheld.front()
            && self.durability.is_persisted(front.until)
        {
            let Withheld { to, message, .. } = self.withheld.pop_front().expect("checked above");
            // The winner continues the cluster clock from its votes, so refresh their times.
            let message = match message {
                Message::Vote(vote) => self.vote(now, vote.term, vote.pre_vote, vote.granted),
                other => other,
            };
            actions.push(Action::Send { to, message });
        }
        match self.role {
            Role::Leader(_) => self.replicate(now),
            Role::Follower(_) => self.acknowledge(),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
        actions.extend(self.outbox.drain(..).map(|(to, message)| Action::Send { to, message }));
        self.flush_snapshots(actions);
    }

    /// Emits the pending snapshot reads and writes.
    fn flush_snapshots(&mut self, actions: &mut Vec<Action>) {
        if self.abandons_receiving() {
            actions.push(Action::AbandonSnapshot);
        }
        if self.snapshots.chunks.is_empty() && self.chunk_reads.is_empty() {
            return;
        }
        actions.extend(self.snapshots.chunks.drain(..).map(Action::WriteSnapshot));
        let wanted = self.chunk_reads.drain(..);
        actions.extend(wanted.map(|ChunkRead { to, snapshot, offset, length }| {
            Action::ReadSnapshot { to, snapshot, offset, length }
        }));
    }

    /// Adopts `term` and becomes a follower of `leader`.
    pub(super) fn become_follower(&mut self, now: Instant, term: Term, leader: Option<ServerId>) {
        assert!(term >= self.current_term, "hard-state: a term never falls");
        self.note_leader_loss(now, false);
        // The same leader is back.
        self.leader_loss.take_if(|loss| loss.term == term && leader.is_some());
        if term > self.current_term {
            self.save_hard_state(term, None);
            self.drop_withheld();
        }
        if leader != self.leader {
            self.leader_heard = None;
            self.leader_refuses_growth = None;
        }
        self.leader = leader;
        if !matches!(self.role, Role::Follower(_)) || leader.is_some() {
            self.reset_election_timer(now);
        }
        self.role = Role::Follower(Following::default());
    }

    /// Sets the term and vote. Messages that depend on them are withheld until they are durable.
    pub(super) fn save_hard_state(&mut self, current_term: Term, voted_for: Option<ServerId>) {
        let is_new_term = current_term > self.current_term;
        let is_first_vote = current_term == self.current_term && self.voted_for.is_none();
        assert!(is_new_term || is_first_vote, "hard-state: one vote in a term");
        self.current_term = current_term;
        self.voted_for = voted_for;
        if is_on(Mutation::TermNotSaved) && voted_for.is_none() {
            return;
        }
        let voted_for = voted_for.filter(|_| !is_on(Mutation::VoteNotSaved));
        self.durability.save_hard_state(HardState { current_term, voted_for });
    }

    /// Drops the withheld messages, because their term or candidacy has ended.
    pub(super) fn drop_withheld(&mut self) {
        if !self.withheld.is_empty() {
            reached(Mark::WithheldDropped);
            self.withheld.clear();
        }
    }

    /// Sends `message` once the latest term and vote are durable. If the queue is full (the disk is
    /// stalled), the message is dropped and the requester will retry.
    pub(super) fn withhold(&mut self, to: ServerId, message: Message) {
        if self.withheld.len() >= limits::WITHHELD_MESSAGES {
            return;
        }
        if is_on(Mutation::VoteNotWithheld) {
            return self.outbox.push((to, message));
        }
        let until = self.durability.hard_state_seq();
        self.withheld.push_back(Withheld { until, to, message });
    }

    /// Appends an entry with the current term and cluster time.
    pub(super) fn append_own(&mut self, now: Instant, kind: EntryKind, payload: Bytes) -> LogIndex {
        let estimate = self.clock.estimate(now).expect("a leader has a clock estimate");
        let time = estimate.max(self.log.last_time());
        let index = self.log.last_index().next();
        self.append(Entry { index, term: self.current_term, time, kind, payload });
        index
    }

    /// Appends an entry to the log and queues it for the disk.
    pub(super) fn append(&mut self, entry: Entry) {
        self.disk_space.note_appended(&entry);
        self.durability.append(entry.clone());
        if entry.kind == EntryKind::Membership {
            self.adopt_membership(entry.index, &entry.payload);
        }
        self.log.append(entry);
    }

    /// Removes the entries from `from` onwards, in memory and on disk.
    pub(super) fn truncate_from(&mut self, from: LogIndex) {
        assert!(from > self.commit_index, "leader-completeness: a committed entry stays");
        self.durability.truncate_from(from);
        self.log.truncate_from(from);
        self.memberships.retain(|(index, _)| *index < from);
    }

    /// Puts the membership in the entry at `index` into effect.
    fn adopt_membership(&mut self, index: LogIndex, payload: &[u8]) {
        let membership = Membership::decode(payload)
            .expect("a membership entry is encoded by a leader and protected by checksums");
        self.memberships.push((index, membership));
    }

    /// A random duration in `least..=most`.
    pub(super) fn random_between(&mut self, least: Duration, most: Duration) -> Duration {
        let nanos = self.random.random_range(least.as_nanos() as u64..=most.as_nanos() as u64);
        Duration::from_nanos(nanos)
    }
}

//! Log replication, the leader's side (§3.5, §3.6.2, §10.2.1), and check-quorum (§6.2).
//!
//! The leader sends entries before they are durable on its own disk, but counts itself towards a
//! majority only once they are.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached};
use raftkv_base::types::{ClusterTime, Instant, LogIndex, ReadRound, ServerId, Term};
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::message::{AppendEntries, AppendEntriesResponse, AppendOutcome, Message};
use smallvec::SmallVec;

use super::announce::Announcements;
use super::catch_up::Turnover;
use super::commit_delay::CommitDelay;
use super::progress::Progress;
use super::server::{Raft, Role};
use super::transfer::Transfer;

/// A leader's state for its term.
#[derive(Debug)]
pub(super) struct Leading {
    /// All other members, including learners.
    pub(crate) followers: BTreeMap<ServerId, Progress>,
    /// The index of this term's first entry: reads wait until it is committed (§6.4).
    pub(crate) term_start: LogIndex,
    pub(crate) heartbeat_deadline: Instant,
    /// The followers that get a heartbeat in the next flush.
    pub(crate) heartbeat_due: BTreeSet<ServerId>,
    /// The newest read round.
    pub(crate) read_round: ReadRound,
    /// Whether reads wait for a round that begins with the next flush.
    pub(crate) round_requested: bool,
    /// The start time of each unconfirmed round; kept only if leases are enabled.
    pub(crate) rounds_sent: VecDeque<(ReadRound, Instant)>,
    /// When the lease expires.
    pub(crate) lease_until: Instant,
    /// Whether TimeoutNow was sent in this term. It may arrive late, and votes in the resulting
    /// election do not wait for the lease.
    pub(crate) lease_forfeited: bool,
    pub(crate) transfer: Option<Transfer>,
    /// Whether too few voters have disk space to commit writes that grow the store.
    pub(crate) lacks_space: bool,
    /// When a leader with a full disk may retry a transfer, if it has tried one.
    pub(crate) space_retry_at: Option<Instant>,
    /// Members that are joining or leaving.
    pub(crate) turnover: Turnover,
    pub(crate) announcements: Announcements,
    pub(crate) commit_delay: CommitDelay,
}

impl Leading {
    pub(crate) fn new(term_start: LogIndex, now: Instant) -> Leading {
        Leading {
            followers: BTreeMap::new(),
            term_start,
            heartbeat_deadline: now,
            heartbeat_due: BTreeSet::new(),
            read_round: ReadRound::ZERO,
            round_requested: false,
            rounds_sent: VecDeque::new(),
            lease_until: Instant::ZERO,
            lease_forfeited: false,
            transfer: None,
            lacks_space: false,
            space_retry_at: None,
            turnover: Turnover::default(),
            announcements: Announcements::default(),
            commit_delay: CommitDelay::default(),
        }
    }
}

impl Role {
    /// Records a follower's response, and returns its progress and the latest read round. Returns
    /// `None` unless this node is the leader and tracks that follower.
    pub(super) fn record_response(
        &mut self,
        now: Instant,
        from: ServerId,
    ) -> Option<(&mut Progress, ReadRound)> {
        let Role::Leader(leading) = self else {
            return None;
        };
        let progress = leading.followers.get_mut(&from)?;
        progress.answered(now);
        Some((progress, leading.read_round))
    }
}

impl Raft {
    /// Appends an entry and returns its index, or `None` if this node cannot accept proposals.
    pub fn propose(&mut self, now: Instant, kind: EntryKind, payload: Bytes) -> Option<LogIndex> {
        let Role::Leader(leading) = &self.role else {
            return None;
        };
        if leading.transfer.is_some() || self.log_is_full() || self.is_halted() {
            return None;
        }
        Some(self.append_own(now, kind, payload))
    }

    /// Appends an entry whose effects were computed for `time`. This node must accept proposals.
    pub fn append_at(&mut self, time: ClusterTime, kind: EntryKind, payload: Bytes) {
        assert!(self.is_leader() && time >= self.log.last_time());
        let (index, term) = (self.log.last_index().next(), self.current_term);
        self.append(Entry { index, term, time, kind, payload });
    }

    /// Whether [`propose`](Raft::propose) would accept an entry.
    pub fn accepts_proposals(&self) -> bool {
        matches!(&self.role, Role::Leader(leading) if leading.transfer.is_none())
            && !self.log_is_full()
            && !self.is_halted()
            && self.log.bytes() < self.most_log_bytes() + scaled(limits::UNCOMMITTED_BYTES)
    }

    /// Heartbeats and check-quorum: a leader that has not heard from a majority within an election
    /// timeout steps down, so that its clients look elsewhere.
    pub(super) fn tick_leader(&mut self, now: Instant) {
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        leading.commit_delay.tick(now);
        if now < leading.heartbeat_deadline {
            return;
        }
        leading.heartbeat_deadline = now.after(self.config.heartbeat);
        leading.heartbeat_due.extend(leading.followers.keys().copied());
        // With leases, every heartbeat starts a read round to renew the lease.
        leading.round_requested |= self.config.lease;
        if !self.has_quorum_contact(now) && !is_on(Mutation::LeadsUnheard) {
            reached(Mark::LeaderLostQuorum);
            self.step_down(now);
        } else {
            // After this term, the node's staleness counts from its last contact with a majority.
            let silence = |id| self.last_contact(now, id).unwrap_or_default();
            let ago = self.membership().quorum_value(|id| Reverse(silence(id)));
            if let Some(Reverse(ago)) = ago.filter(|_| self.is_ready()) {
                self.up_to_date = Instant(now.0 - ago.as_nanos() as u64);
            }
            self.check_install_timeouts(now);
            self.hand_over_stalled(now);
        }
    }

    /// Sends each follower its new entries, commit index and read round, or a heartbeat.
    pub(super) fn replicate(&mut self, now: Instant) {
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        if std::mem::take(&mut leading.round_requested) {
            leading.read_round = leading.read_round.next();
            if self.config.lease {
                leading.rounds_sent.push_back((leading.read_round, now));
            }
        }
        let is_delayed = leading.commit_delay.holds(now, self.commit_index, self.log.last_index());
        let owed_commit = if is_delayed { LogIndex::ZERO } else { self.commit_index };
        let mut outdated = SmallVec::<ServerId, 8>::new();
        for (id, progress) in &leading.followers {
            if progress.next_index <= self.log.last_index()
                || progress.is_installing()
                || !progress.was_told(owed_commit, leading.read_round)
                || leading.heartbeat_due.contains(id)
            {
                outdated.push(*id);
            }
        }
        for &id in &outdated {
            if self.links.contains_key(&id) {
                let is_installing = self.needs_snapshot(now, id);
                self.replicate_to(now, id, is_installing);
                if is_installing {
                    self.request_chunks(now, id);
                }
            }
        }
        // A leader that is a quorum by itself needs no response to renew its lease.
        if self.config.lease && self.membership().is_quorum(|id| id == self.id) {
            self.extend_lease(now);
        }
    }

    /// Sends the pending messages to one follower. One that needs a snapshot gets only heartbeats.
    fn replicate_to(&mut self, now: Instant, to: ServerId, is_installing: bool) {
        let commit_index = self.commit_index;
        let refuses_growth = self.growth_refusal();
        let mut sent_bytes = 0;
        loop {
            let Role::Leader(leading) = &mut self.role else {
                return;
            };
            let (read_round, is_heartbeat_due) =
                (leading.read_round, leading.heartbeat_due.contains(&to));
            let progress =
                leading.followers.get_mut(&to).expect("the caller iterates over followers");
            let has_entries = !is_installing && progress.next_index <= self.log.last_index();
            // The rest waits for later turns; each response triggers one.
            let has_budget = sent_bytes < scaled(limits::APPEND_TURN_BYTES);
            let has_more = has_entries
                && progress.is_open()
                && has_budget
                && !self.log.needs_fetch(progress.next_index);
            if has_entries && progress.is_full() {
                reached(Mark::WindowClosed);
            }
            if !has_more && progress.was_told(commit_index, read_round) && !is_heartbeat_due {
                return;
            }
            let mut entries = match has_more {
                true => {
                    let (bytes, count) = (scaled(limits::APPEND_BYTES), limits::APPEND_ENTRIES);
                    self.log.slice(progress.next_index, bytes, count)
                }
                false => Vec::new(),
            };
            // A follower that does not know the leader yet cannot count the parts of a large
            // message as contact, so send an empty one first.
            let is_due = progress.is_probed() && is_heartbeat_due;
            if is_due && payload_bytes(&entries) > scaled(limits::FIRST_PROBE_BYTES) {
                entries.clear();
            }
            // Entries are acknowledged only once durable, and commit index updates not at all. A
            // heartbeat must therefore be a separate message.
            let is_bare = entries.is_empty() && progress.commit_told == commit_index;
            // Every log matches at index 0.
            let (prev_log_index, prev_log_term) = match is_installing {
                true => (LogIndex::ZERO, Term::ZERO),
                false => {
                    let prev_log_index = progress.next_index.prev();
                    let term =
                        self.log.term_at(prev_log_index).expect("sent entries are in the log");
                    (prev_log_index, term)
                }
            };
            match entries.last() {
                Some(last) => progress.sent(last.index, payload_bytes(&entries)),
                None => progress.probed(),
            }
            sent_bytes += payload_bytes(&entries) + entries.len() * limits::ENTRY_WORK;
            progress.commit_told = commit_index;
            progress.round_told = read_round;
            if is_bare && is_heartbeat_due {
                leading.heartbeat_due.remove(&to);
            }
            let request = AppendEntries {
                term: self.current_term,
                prev_log_index,
                prev_log_term,
                leader_commit: commit_index,
                read_round,
                cluster_time: self.clock.estimate(now).expect("a leader has a clock estimate"),
                refuses_growth,
                entries,
            };
            self.outbox.push((to, Message::AppendEntries(request)));
        }
    }

    /// Whether a response with `term` belongs to the current term. Steps down on a later term.
    pub(super) fn answers_this_term(&mut self, now: Instant, term: Term) -> bool {
        let is_older = term < self.current_term;
        let is_ours = term == self.current_term || is_older && is_on(Mutation::OldTermAcksCount);
        if term > self.current_term {
            self.become_follower(now, term, None);
        }
        is_ours
    }

    /// Handles the response to an AppendEntries.
    pub(super) fn receive_append_response(
        &mut self,
        now: Instant,
        from: ServerId,
        response: AppendEntriesResponse,
    ) {
        if !self.answers_this_term(now, response.term) {
            return;
        }
        let Some((progress, read_round)) = self.role.record_response(now, from) else {
            return;
        };
        progress.room = response.room;
        // Ignore a round that has not started yet.
        if response.read_round <= read_round {
            progress.read_round = progress.read_round.max(response.read_round);
        }
        match response.outcome {
            AppendOutcome::Match { match_index } if match_index <= self.log.last_index() => {
                if progress.matched(match_index) {
                    self.advance_commit();
                }
            }
            AppendOutcome::Match { .. } => {}
            AppendOutcome::Conflict { rejected_index, hint_index, hint_term } => {
                let possible_match = self.log.last_possible_match(hint_index, hint_term);
                if !is_on(Mutation::KeepsLostMatch) && progress.disproves_match(rejected_index) {
                    reached(Mark::FollowerLostEntries);
                    self.follower_losses.push(from);
                }
                progress.conflicted(rejected_index, possible_match);
            }
        }
        self.extend_lease(now);
    }

    /// Commits up to the last entry of this term that is durable on a majority. An entry of an
    /// earlier term is never committed by counting replicas (§3.6.2).
    pub(super) fn advance_commit(&mut self) {
        let Role::Leader(leading) = &self.role else {
            return;
        };
        let own = match is_on(Mutation::LeaderCountsBeforeSync) {
            true => self.log.last_index(),
            false => self.durability.durable_index(),
        };
        let match_index = |id: ServerId| {
            if id == self.id {
                return own;
            }
            leading.followers.get(&id).map_or(LogIndex::ZERO, |progress| progress.match_index)
        };
        let majority_index = self.membership().quorum_value(match_index);
        let mut majority_index = majority_index.unwrap_or(LogIndex::ZERO);
        if is_on(Mutation::RemovedLeaderCounts) && !self.membership().is_voter(self.id) {
            let first = self.membership().voters().next();
            let with_own = |id| if Some(id) == first { own } else { match_index(id) };
            majority_index = self.membership().quorum_value(with_own).unwrap_or(majority_index);
        }
        let is_own_term = self.log.term_at(majority_index) == Some(self.current_term);
        if majority_index <= self.commit_index {
            return;
        }
        if is_own_term || is_on(Mutation::CommitsOldTerm) {
            self.commit_index = majority_index;
        } else {
            reached(Mark::OldTermNotCounted);
        }
    }
}

fn payload_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.payload.len()).sum()
}

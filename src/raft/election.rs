//! Leader election (§3.4) with pre-vote (§9.6). Section numbers refer to Ongaro's dissertation.
//!
//! When its election timer expires, a follower becomes a pre-candidate and asks the voters whether
//! they would elect it. With a majority of pre-votes it increments its term and campaigns, and with
//! a majority of votes it becomes leader.
//!
//! Votes and vote requests are sent only once the term and vote they depend on are durable
//! (`withhold`). A pre-vote changes no persistent state, so it is sent at once (`outbox`).
//!
//! This implementation adds four things to the dissertation:
//!
//! - **Fast election.** A follower whose connection to the leader closes starts a pre-vote within
//!   milliseconds instead of waiting for the election timeout. So does one whose leader has been
//!   silent for the minimum timeout, if that is unusual (see `silence`).
//! - **Bootstrap.** A new cluster has no membership in its log. Its first election needs the vote
//!   of every configured initial member, and starts when all are connected. The winner appends the
//!   first membership.
//! - **Incarnations.** Each data directory has a random ID, its incarnation. The first membership
//!   records the incarnation of each voter. A node that later loses its disk is thereby detected,
//!   and takes no part in elections (`recovering`) until it is admitted again.
//! - **Cluster clock.** Keys expire by a clock that the leader maintains. Votes carry each voter's
//!   estimate of the clock that stamped the candidate's last entry, so that the winner can continue
//!   it.
//!
//! `reached(Mark::..)` records test coverage, and `is_on(Mutation::..)` injects a bug for the
//! simulator to catch. In shipped builds the first does nothing and the second is always false.

use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached};
use raftkv_base::types::{
    ClusterTime, Incarnation, Instant, LogEnd, LogIndex, ServerId, Term, WallClock,
};
use raftkv_proto::address::is_loopback;
use raftkv_proto::empty_payload::EmptyPayload;
use raftkv_proto::entry::EntryKind;
use raftkv_proto::message::{Message, RequestVote, Vote};

use super::append::Following;
use super::clock::LastEntry;
use super::membership::{Member, Membership};
use super::replication::Leading;
use super::server::{InitialMember, Raft, Role};

/// The range of the random delay between losing the leader's connection and the first pre-vote. It
/// is wide enough that one follower usually goes first, and short compared to client timeouts.
const FAST_PRE_VOTE_DELAY: (Duration, Duration) =
    (Duration::from_millis(1), Duration::from_millis(8));

/// The delay before a failed pre-vote is retried in a fast election.
const FAST_PRE_VOTE_RETRY: (Duration, Duration) =
    (Duration::from_millis(8), Duration::from_millis(24));

/// The delay before a split vote is retried in a fast election. It is longer because voters must
/// write to disk before they respond, and a candidate that retries too soon only gets stale votes.
const FAST_CAMPAIGN_RETRY: (Duration, Duration) =
    (Duration::from_millis(40), Duration::from_millis(90));

/// The votes or pre-votes collected in one campaign.
#[derive(Default, Debug)]
pub(super) struct Ballot {
    /// The nodes that granted their vote, each with its incarnation.
    granted: BTreeMap<ServerId, Incarnation>,
    /// The highest cluster time among those votes.
    time: Option<ClusterTime>,
    /// The wall clocks of the nodes that have just started.
    walls: Vec<WallClock>,
    /// Whether the leader requested this campaign to transfer leadership (§3.10).
    transfer: bool,
}

impl Raft {
    /// Whether this node may help bootstrap the cluster: it is an initial member and has no state.
    pub fn is_bootstrapping(&self) -> bool {
        let is_empty = self.log.last_index() == LogIndex::ZERO && self.membership().is_empty();
        is_empty && self.initial_members.iter().any(|member| member.id == self.id)
    }

    fn unlinked_initial_members(&self) -> impl Iterator<Item = &InitialMember> {
        self.initial_members.iter().filter(|it| it.id != self.id && !self.has_link(it.id))
    }

    /// Why the cluster cannot bootstrap yet, if initial members are not connected.
    pub fn bootstrap_problem(&self) -> Option<String> {
        let is_waiting = self.is_bootstrapping() && !self.recovering;
        let missing: Vec<_> = (self.unlinked_initial_members().filter(|_| is_waiting))
            .map(|member| format!("node {} at {}", member.id, member.peer))
            .collect();
        (!missing.is_empty()).then(|| {
            format!(
                "the first start needs all members; waiting for {}; if the cluster already exists, \
                 add this node with RAFT ADD",
                missing.join(", ")
            )
        })
    }

    /// Prevents a single-node bootstrap after a peer has shown that the cluster already exists.
    ///
    /// A sole initial member can elect itself. If the cluster exists, this node bootstrapped it
    /// earlier and then lost its disk. It must not create a second cluster, even if other nodes
    /// fail while it catches up.
    pub fn cancel_solo_bootstrap(&mut self, now: Instant) {
        if self.initial_members.len() == 1 {
            self.cancel_bootstrap(now);
        }
    }

    /// Keeps this node from campaigning and voting in a bootstrap, or lets it do so again.
    pub fn hold_bootstrap(&mut self, is_held: bool) {
        self.is_bootstrap_held = is_held;
    }

    fn may_bootstrap(&self) -> bool {
        self.is_bootstrapping() && !self.is_bootstrap_held
    }

    /// Keeps this node out of any bootstrap.
    pub fn cancel_bootstrap(&mut self, now: Instant) {
        self.initial_members.clear();
        if self.memberships.is_empty() {
            // Abandon any campaign: this node's own vote may be about to become durable.
            self.become_follower(now, self.current_term, None);
        }
    }

    /// Sets the first election deadline after start-up. A sole initial member waits longer: it may
    /// have bootstrapped a cluster before and lost its disk, and the members of that cluster need
    /// time to connect and report this (see `lost_disk`).
    pub(super) fn start_election_timer(&mut self, now: Instant) {
        self.reset_election_timer(now);
        let is_local = self.initial_members.iter().all(|member| is_loopback(&member.peer));
        self.hurries_bootstrap_from = now.after(match is_local {
            true => limits::LOCAL_BOOTSTRAP_DELAY,
            false => limits::SOLO_BOOTSTRAP_DELAY,
        });
        if self.is_bootstrapping() && self.initial_members.len() == 1 {
            let earliest = now.after(limits::SOLO_BOOTSTRAP_DELAY);
            self.election_deadline = self.election_deadline.max(earliest);
        }
    }

    /// Starts a fast election once all initial members of a new cluster are connected. The election
    /// timeout gives a leader time to show itself, and a new cluster has none. The members of an existing
    /// cluster still get the time that they need to connect.
    pub(super) fn hurry_bootstrap(&mut self, now: Instant) {
        let is_complete = || self.unlinked_initial_members().next().is_none();
        let start = now.max(self.hurries_bootstrap_from);
        let is_sooner = self.current_term == Term::ZERO && start < self.election_deadline;
        if is_sooner && self.initial_members.len() > 1 && self.may_bootstrap() && is_complete() {
            self.fast_election_until = start.after(self.config.election_timeout.1);
            let delay = self.random_between(FAST_PRE_VOTE_DELAY.0, FAST_PRE_VOTE_DELAY.1);
            self.election_deadline = self.election_deadline.min(start.after(delay));
        }
    }

    /// Skips the wait before a bootstrap, for a node that no other can be expected to dial.
    pub fn bootstrap_at_once(&mut self, now: Instant) {
        if self.is_bootstrapping() {
            self.election_deadline = now;
        }
    }

    /// Postpones campaigns until this time, unless there are other members and all are connected. The
    /// place of a missing member, or this node's own, may have been taken by another cluster, and
    /// the two must meet before this one serves.
    pub fn await_members(&mut self, until: Instant) {
        self.awaits_members_until = until;
    }

    fn awaits_members(&self, now: Instant) -> bool {
        let members = self.membership().members();
        let is_missing = |member: &Member| member.id != self.id && !self.has_link(member.id);
        now < self.awaits_members_until && (members.len() == 1 || members.iter().any(is_missing))
    }

    /// Handles an expired election timer by starting a pre-vote, if this node may campaign.
    pub(super) fn election_timed_out(&mut self, now: Instant) {
        let has_lost_state = self.recovering || self.repair_target.is_some();
        let may_campaign = self.may_campaign() || self.may_bootstrap();
        if has_lost_state || !may_campaign || self.awaits_members(now) {
            self.note_leader_loss(now, false);
            self.leader = None;
            self.reset_election_timer(now);
            return;
        }
        if !self.durability.is_hard_state_persisted() {
            // The disk is slow. If it is writing our own vote, no request has been sent yet and a
            // new campaign would wait just as long. If it is writing our vote for another
            // candidate, that candidate is still waiting for it.
            reached(Mark::CandidateAwaitsDisk);
            self.reset_candidate_timer(now);
            return;
        }
        if self.has_punctual_leader() && !self.suspect_leader(now) {
            return;
        }
        if !self.is_bootstrapping() && !self.membership().is_voter(self.id) {
            reached(Mark::LeftCandidate);
        }
        self.note_leader_loss(now, false);
        self.leader = None;
        self.leader_heard = None;
        if is_on(Mutation::SkipsPreVote) && !self.is_bootstrapping() {
            return self.campaign(now, false);
        }
        self.role = Role::PreCandidate(Ballot::default());
        self.reset_candidate_timer(now);
        for peer in self.other_voters() {
            let request = self.vote_request();
            self.outbox.push((peer, Message::RequestVote(request)));
        }
        self.record_vote(now, self.id, self.incarnation, None);
    }

    /// Starts a fast election if `peer`, whose connection has closed, was the leader.
    ///
    /// The kernel reports a dead process's closed connection within a millisecond. A false alarm
    /// does not disrupt the cluster, because nodes that still hear from the leader refuse the
    /// pre-vote. Silent failures are left to the election timeout. So are all failures when leader
    /// leases are enabled, because a lease relies on no node voting early.
    pub(super) fn leader_link_closed(&mut self, now: Instant, peer: ServerId) {
        if self.leader != Some(peer) || self.config.lease {
            return;
        }
        self.note_leader_loss(now, false);
        self.leader = None;
        self.leader_heard = None;
        reached(Mark::HurriedPreVote);
        self.fast_election_until = now.after(self.config.election_timeout.1);
        let delay = self.random_between(FAST_PRE_VOTE_DELAY.0, FAST_PRE_VOTE_DELAY.1);
        self.election_deadline = self.election_deadline.min(now.after(delay));
    }

    /// Resends the current vote request, if any, to a peer that has just connected.
    pub(super) fn resend_vote_request(&mut self, peer: ServerId) {
        if !self.other_voters().contains(&peer) {
            return;
        }
        let request = self.vote_request();
        if matches!(self.role, Role::PreCandidate(_) | Role::Candidate(_)) {
            reached(Mark::VoteAskedAgain);
        }
        match &self.role {
            Role::PreCandidate(_) => self.outbox.push((peer, Message::RequestVote(request))),
            Role::Candidate(_) => self.withhold(peer, Message::RequestVote(request)),
            Role::Follower(_) | Role::Leader(_) => {}
        }
    }

    /// Handles a RequestVote (§3.4, §3.6.1, §9.6).
    pub(super) fn receive_request_vote(
        &mut self,
        now: Instant,
        from: ServerId,
        request: RequestVote,
    ) {
        if request.pre_vote {
            return self.receive_pre_vote_request(now, from, request);
        }
        let protects_lease = !request.transfer && self.lease_may_hold(now);
        if protects_lease {
            reached(Mark::VoteAwaitsLease);
        }
        if request.term > self.current_term && !protects_lease {
            self.note_leader_loss(now, request.transfer);
            self.become_follower(now, request.term, None);
        }
        let may_vote = match self.voted_for {
            None => !protects_lease,
            Some(voted_for) => voted_for == from || is_on(Mutation::VotesTwice),
        };
        let would_follow = self.would_follow(&request) || is_on(Mutation::VoteIgnoresLog);
        let granted = request.term == self.current_term && may_vote && would_follow;
        if request.term == self.current_term && !may_vote {
            reached(Mark::VoteGivenAway);
        } else if request.term == self.current_term && !would_follow {
            reached(Mark::VoteLogBehind);
        }
        if granted {
            if self.voted_for.is_none() {
                self.save_hard_state(self.current_term, Some(from));
            }
            self.reset_election_timer(now);
            self.candidate_log = (request.last_log_index, request.last_log_term);
        }
        let vote = self.vote(now, self.current_term, false, granted);
        self.withhold(from, vote);
    }

    /// Answers a pre-vote request without changing the term or vote. A request with a stale term is
    /// answered too, or its sender would never learn the current term.
    fn receive_pre_vote_request(&mut self, now: Instant, from: ServerId, request: RequestVote) {
        let is_later = request.term > self.current_term;
        let would_follow = self.would_follow(&request) || is_on(Mutation::PreVoteIgnoresLog);
        let has_leader_contact = self.has_leader_contact(now);
        let granted = is_later && would_follow && !has_leader_contact && !self.lease_may_hold(now);
        if is_later && !would_follow {
            reached(Mark::PreVoteLogBehind);
        } else if is_later && has_leader_contact {
            reached(Mark::PreVoteLeaderHeard);
        }
        let term = if granted { request.term } else { self.current_term };
        let vote = self.vote(now, term, true, granted);
        self.outbox.push((from, vote));
        if granted && matches!(self.role, Role::Follower(_) | Role::PreCandidate(_)) {
            // Let the other node campaign first: two simultaneous candidates would split the vote.
            let delay = self.random_between(FAST_PRE_VOTE_RETRY.0, FAST_PRE_VOTE_RETRY.1);
            self.election_deadline = self.election_deadline.max(now.after(delay));
            // If both are asking, only the one with the longer log or else the lower ID goes on.
            let own = (self.log.last_term(), self.log.last_index(), from);
            if matches!(self.role, Role::PreCandidate(_))
                && (request.last_log_term, request.last_log_index, self.id) > own
            {
                self.role = Role::Follower(Following::default());
            }
        } else if is_later && !would_follow && self.has_punctual_leader() && !has_leader_contact {
            // The leader has failed, and this node is a better candidate than the one that noticed.
            self.election_deadline = self.election_deadline.min(now);
        }
    }

    /// Handles the response to a vote or pre-vote request.
    pub(super) fn receive_vote(&mut self, now: Instant, from: ServerId, vote: Vote) {
        let is_granted_pre_vote = vote.pre_vote && vote.granted;
        if vote.term > self.current_term && !is_granted_pre_vote {
            self.become_follower(now, vote.term, None);
            return;
        }
        let is_for_this_campaign = match &self.role {
            Role::PreCandidate(_) => vote.pre_vote && vote.term == self.current_term.next(),
            Role::Candidate(_) => !vote.pre_vote && vote.term == self.current_term,
            Role::Follower(_) | Role::Leader(_) => false,
        };
        let Some(incarnation) = self.incarnation_of(from) else {
            return;
        };
        if is_for_this_campaign && vote.granted {
            self.record_vote(now, from, incarnation, Some(vote));
        }
    }

    /// Counts a candidate's own vote once it is durable. The vote requests are sent only now, so
    /// the timer restarts here. It is extended because the voters' disks may be as slow as ours.
    pub(super) fn count_own_vote(&mut self, now: Instant) {
        let Role::Candidate(ballot) = &self.role else { return };
        if !self.durability.is_hard_state_persisted() {
            return;
        }
        if !ballot.granted.contains_key(&self.id) {
            self.reset_candidate_timer(now);
            let disk_allowance =
                (2 * self.durability.took()).min(8 * self.config.election_timeout.1);
            self.election_deadline = self.election_deadline.after(disk_allowance);
        }
        self.record_vote(now, self.id, self.incarnation, None);
    }

    /// Becomes a candidate: increments the term, votes for itself and requests votes (§3.4).
    pub(super) fn campaign(&mut self, now: Instant, transfer: bool) {
        self.note_leader_loss(now, transfer);
        let term = self.current_term.next();
        if term == self.current_term {
            // The term has reached its maximum. Voting in it twice would violate election safety,
            // so no further election is possible.
            return self.step_down(now);
        }
        self.drop_withheld();
        self.save_hard_state(term, Some(self.id));
        self.leader = None;
        self.role = Role::Candidate(Ballot { transfer, ..Ballot::default() });
        self.reset_candidate_timer(now);
        for peer in self.other_voters() {
            let request = self.vote_request();
            self.withhold(peer, Message::RequestVote(request));
        }
    }

    /// Records a granted vote. If that wins the ballot, a pre-candidate campaigns and a candidate
    /// becomes leader.
    fn record_vote(
        &mut self,
        now: Instant,
        voter: ServerId,
        incarnation: Incarnation,
        vote: Option<Vote>,
    ) {
        let (Role::PreCandidate(ballot) | Role::Candidate(ballot)) = &mut self.role else {
            return;
        };
        let is_new = ballot.granted.insert(voter, incarnation).is_none();
        ballot.time = ballot.time.max(vote.and_then(|vote| vote.cluster_time));
        ballot.walls.extend(vote.and_then(|vote| vote.wall).filter(|_| is_new));
        let granted = &ballot.granted;
        let has_won = if self.memberships.is_empty() {
            // The bootstrap election must be unanimous, so that a majority of wiped nodes can never
            // create a second, empty cluster.
            self.initial_members.iter().all(|member| granted.contains_key(&member.id))
        } else {
            let (_, membership) = self.memberships.last().expect("checked above");
            membership.is_quorum(|id| granted.contains_key(&id))
        };
        match &mut self.role {
            Role::PreCandidate(_) if has_won => self.campaign(now, false),
            Role::Candidate(ballot) if has_won => {
                let ballot = std::mem::take(ballot);
                self.become_leader(now, ballot);
            }
            _ => {}
        }
    }

    /// Becomes leader and immediately appends an entry of the new term (§3.4, §6.4), because only
    /// such an entry can commit those left by earlier terms (§3.6.2).
    fn become_leader(&mut self, now: Instant, ballot: Ballot) {
        self.clock.lead_term(
            now,
            (self.current_term, self.last_entry()),
            ballot.time,
            ballot.walls,
        );
        self.leader = Some(self.id);
        self.leader_refuses_growth = None;
        self.drop_withheld();
        let is_bootstrapping = self.is_bootstrapping();
        let term_start = self.log.last_index().next();
        self.role = Role::Leader(Box::new(Leading::new(term_start, now)));
        if is_bootstrapping {
            reached(Mark::FoundingElection);
            let membership = self.initial_membership(&ballot.granted);
            self.append_own(now, EntryKind::Membership, membership.encode());
        } else if !is_on(Mutation::LeadsWithoutEntry) {
            // Put the time at which a leader last served into the log, so that the leases of
            // `LEASE GRANT` outlive the outage.
            let seen = self.leader_seen.filter(|_| self.logs_leader_seen);
            let note = seen.map(|time| EmptyPayload::LeaderLastSeen(time).encode());
            self.append_own(now, EntryKind::Empty, note.unwrap_or_default());
        }
        self.track_members(now);
    }

    /// A new cluster's first membership: the initial members, with the incarnations that voted.
    fn initial_membership(&self, granted: &BTreeMap<ServerId, Incarnation>) -> Membership {
        let to_member = |member: &super::server::InitialMember| Member {
            id: member.id,
            incarnation: granted[&member.id],
            admitted: LogIndex::ZERO.next(),
            voter: true,
            outgoing_voter: false,
            promote: false,
            replaces: None,
            peer: member.peer.clone(),
            client: member.client.clone(),
            http: member.http.clone(),
        };
        Membership::new(self.initial_members.iter().map(to_member).collect())
    }

    /// The voters other than this node.
    fn other_voters(&self) -> Vec<ServerId> {
        let ids: Vec<ServerId> = if self.memberships.is_empty() {
            self.initial_members.iter().map(|member| member.id).collect()
        } else {
            let members = self.membership().members().iter();
            members.map(|m| m.id).filter(|id| self.membership().is_voter(*id)).collect()
        };
        ids.into_iter().filter(|id| *id != self.id).collect()
    }

    /// Checks that `peer` is alive with a pre-vote for term 0, which every node answers and
    /// refuses.
    pub fn probe_liveness(&mut self, peer: ServerId) {
        assert!(!self.recovering, "fail-stop: a node that lost its disk sends nothing");
        let request = RequestVote {
            term: Term::ZERO,
            pre_vote: true,
            transfer: false,
            bootstrap: false,
            last_log_index: LogIndex::ZERO,
            last_log_term: Term::ZERO,
        };
        self.outbox.push((peer, Message::RequestVote(request)));
    }

    /// The RequestVote for the current pre-vote or campaign.
    fn vote_request(&self) -> RequestVote {
        let pre_vote = matches!(self.role, Role::PreCandidate(_));
        let term = if pre_vote { self.current_term.next() } else { self.current_term };
        let transfer = matches!(&self.role, Role::Candidate(ballot) if ballot.transfer);
        RequestVote {
            term,
            pre_vote,
            transfer,
            bootstrap: self.is_bootstrapping(),
            last_log_index: self.log.last_index(),
            last_log_term: self.log.last_term(),
        }
    }

    pub(super) fn last_entry(&self) -> LastEntry {
        let log = &self.log;
        LastEntry { index: log.last_index(), term: log.last_term(), time: log.last_time() }
    }

    /// Builds a vote response. It carries a cluster time or, if this node has just started, the
    /// wall clock. The candidate uses them only in a granted vote.
    pub(super) fn vote(&self, now: Instant, term: Term, pre_vote: bool, granted: bool) -> Message {
        let cluster_time = match granted && !pre_vote {
            true => self.clock.time_for_vote(now, self.candidate_log),
            false => self.clock.estimate(now),
        };
        let wall = self.clock.wall(now).filter(|_| cluster_time.is_none());
        Message::Vote(Vote { term, pre_vote, granted, cluster_time, wall })
    }

    /// Whether the candidate's log is up to date (§3.6.1). A bootstrap request is acceptable only
    /// to a node that is bootstrapping too, and is connected to all of its own initial members: the
    /// candidate may have an older list that lacks the nodes with data. The sender's membership needs
    /// no check here: a node with a membership only receives messages from the data directories that
    /// it lists.
    fn would_follow(&self, request: &RequestVote) -> bool {
        let bootstrap_allowed = !request.bootstrap
            || self.may_bootstrap() && self.unlinked_initial_members().next().is_none();
        let end = LogEnd { term: request.last_log_term, index: request.last_log_index };
        let would_follow = bootstrap_allowed && self.log.is_up_to_date(end.index, end.term);
        if would_follow && self.repair_target > Some(end) && !is_on(Mutation::RepairVotesFreely) {
            reached(Mark::RepairRefusesVote);
            return false;
        }
        would_follow
    }

    /// Whether this node is the leader, or has heard from it within the minimum election timeout.
    fn has_leader_contact(&self, now: Instant) -> bool {
        let min = self.config.election_timeout.0;
        self.is_leader() || self.leader_heard.is_some_and(|heard| now.since(heard) < min)
    }

    /// Whether any leader's lease may still hold (§6.4.1). A lease relies on no node voting within
    /// the minimum election timeout of its last contact with a leader. A restart counts as contact,
    /// because there may have been one just before it. Seeing a higher term does not end the wait.
    fn lease_may_hold(&self, now: Instant) -> bool {
        let min = self.config.election_timeout.0;
        let is_recent = now.since(self.leader_contact) < min;
        self.config.lease && (self.is_leader() || is_recent) && !is_on(Mutation::VotesInLease)
    }

    /// Picks a new random election timeout (§3.4). After repeated terms without a leader it doubles
    /// per term, up to eight times its length, because a slow disk or link may need that long.
    pub(super) fn reset_election_timer(&mut self, now: Instant) {
        let (min, mut max) = self.config.election_timeout;
        if self.has_punctual_leader() {
            max = max.min(min + FAST_PRE_VOTE_DELAY.1);
        }
        let failed_terms = self.current_term.0.saturating_sub(self.log.last_term().0);
        let failed_terms = failed_terms.saturating_sub(2);
        let doublings = if self.leader.is_none() { failed_terms.min(3) } else { 0 };
        self.election_deadline = now.after(self.random_between(min, max) * (1 << doublings));
    }

    /// Schedules a candidate's retry: after an election timeout, or sooner in a fast election.
    fn reset_candidate_timer(&mut self, now: Instant) {
        if now < self.fast_election_until {
            let is_campaign = matches!(self.role, Role::Candidate(_));
            let (min, max) = if is_campaign { FAST_CAMPAIGN_RETRY } else { FAST_PRE_VOTE_RETRY };
            self.election_deadline = now.after(self.random_between(min, max));
        } else {
            self.reset_election_timer(now);
        }
    }

    /// Becomes a follower with no known leader, in the same term.
    pub(super) fn step_down(&mut self, now: Instant) {
        self.note_leader_loss(now, false);
        self.leader = None;
        self.leader_heard = None;
        self.role = Role::Follower(Following::default());
        self.reset_election_timer(now);
    }
}

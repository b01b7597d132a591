//! Linearizable reads by read index (dissertation §6.4).
//!
//! The reads of one turn form a *group* and share one request. For example, 50 clients send `GET`
//! to a follower in the same turn. The follower asks the leader once, the leader confirms its
//! leadership with one round of heartbeats and replies with index 120, and the follower evaluates
//! all 50 reads once it has applied entry 120. The request was sent after the reads arrived, so
//! that entry follows every write that was acknowledged before them.
//!
//! Groups are released in arrival order, so no client sees the state move backwards.

use std::collections::VecDeque;
use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached, recount};
use raftkv_base::types::{Boot, ClientId, ClusterTime, Instant, LogIndex, ReadRound, ServerId};
use raftkv_commands::CommandArgs;
use raftkv_kv::dispatch::ReadContext;
use raftkv_proto::message::{Message, ReadId};
use raftkv_proto::reply::Reply;

use super::DataPath;
use super::pending_reads::{HeldReads, Responder, ThrottledReads};
use crate::assembly::backend::Backend;
use crate::clients::{Barrier, Clients, Origin};
use crate::effect::Effect;
use crate::replies::not_done;
use crate::telemetry::slowlog::Slowlog;

/// The reads of one turn.
#[derive(Default, Debug)]
struct Group {
    reads: HeldReads,
    since: Instant,
    /// When the timeout starts. A group that is being answered does not time out.
    progressed: Instant,
    state: State,
    /// The index of the first unanswered read.
    next: usize,
    /// The first read index request whose response is valid for this group. If responses take
    /// longer than the resend timeout, the first to arrive may be for this or any later request.
    asked_from: Option<ReadId>,
    /// Some of its reads were throttled, so the group's latency does not apply to all of them.
    is_in_part: bool,
    /// Its number as a read barrier, or 0 if no client waits for it as one.
    barrier: u64,
}

/// What a group waits for.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum State {
    /// No read index has been requested yet.
    #[default]
    Fresh,
    /// This node is the leader, and waits for a heartbeat round.
    Local { round: ReadRound, index: LogIndex },
    /// The leader's response.
    Asked { id: ReadId, at: Instant },
    /// This index to be applied. Index 0 only waits for a turn with budget left.
    Confirmed(LogIndex),
}

/// A follower's read index request that waits on the leader for its round.
#[derive(Clone, Copy, Debug)]
struct RemoteRead {
    from: ServerId,
    id: ReadId,
    round: ReadRound,
    index: LogIndex,
}

/// The state of a group that only waits for a turn. No entry has index 0.
const DUE: State = State::Confirmed(LogIndex::ZERO);

impl Group {
    fn new(now: Instant, state: State) -> Group {
        Group { since: now, progressed: now, state, ..Group::default() }
    }

    /// Whether it can be answered now.
    fn is_ready(&self, last_applied: LogIndex) -> bool {
        matches!(self.state, State::Confirmed(index) if index <= last_applied)
    }
}

/// All pending reads.
#[derive(Default, Debug)]
pub(crate) struct Reads {
    boot: Boot,
    /// See [`limits::TURN_WORK`].
    turn_work: u64,
    next_number: u64,
    open_group: Option<Group>,
    /// Reads that need no confirmation, but arrived after the turn's budget was spent.
    deferred: Option<Group>,
    /// Whether a turn has left reads that were ready.
    is_cut_short: bool,
    groups: VecDeque<Group>,
    bytes: usize,
    /// The reads of clients under backpressure. A pipeline can ask for more data than fits in
    /// memory.
    throttled: ThrottledReads,
    /// Followers' requests that have no round yet, as when the leader does not know its commit
    /// index.
    early: Vec<(ServerId, ReadId)>,
    remote: VecDeque<RemoteRead>,
    /// The number of the last read barrier that began.
    last_barrier: u64,
    /// The barriers that have ended, and whose clients have not been released yet.
    ended_barriers: VecDeque<(u64, Barrier)>,
}

impl Reads {
    pub(crate) fn new(boot: Boot, turn_work: u64) -> Reads {
        Reads { boot, turn_work, next_number: 1, ..Reads::default() }
    }

    /// Whether more reads may be accepted.
    pub(crate) fn has_capacity(&self) -> bool {
        self.groups.len() < limits::GATEWAY_READ_GROUPS
            && self.bytes < scaled(limits::GATEWAY_WAITING_BYTES)
    }

    /// The number of pending groups, their bytes, and the number of followers' requests.
    pub(crate) fn held(&self) -> (usize, usize, usize) {
        (self.groups.len(), self.bytes, self.early.len() + self.remote.len())
    }

    /// Whether no client's read waits.
    pub(crate) fn is_idle(&self) -> bool {
        let has_none = self.groups.is_empty() && self.throttled.is_empty();
        self.open_group.is_none() && self.deferred.is_none() && has_none
    }

    /// Whether [`DataPath::answer_reads`] has anything to look at.
    #[inline]
    pub(crate) fn has_pending(&self) -> bool {
        !self.groups.is_empty() || !self.remote.is_empty() || self.is_cut_short
    }

    /// Whether reads are ready and only wait for the next turn.
    pub(crate) fn is_cut_short(&self) -> bool {
        self.is_cut_short
    }

    /// Adds a read to this turn's group. `leased` is the commit index if the leader's lease covers
    /// the read. A group of only such reads needs no round, and waits for that index to be applied.
    pub(crate) fn push(
        &mut self,
        now: Instant,
        leased: Option<LogIndex>,
        origin: Origin,
        call: CommandArgs<'_>,
    ) {
        self.join_group(now, leased).reads.push(origin, call, 0);
    }

    fn join_group(&mut self, now: Instant, leased: Option<LogIndex>) -> &mut Group {
        let state = leased.map_or(State::Fresh, State::Confirmed);
        let group = self.open_group.get_or_insert_with(|| Group::new(now, state));
        if group.state != State::Fresh {
            group.state = state;
        }
        group
    }

    /// Makes this turn's group a read barrier, and returns its number. `leased` is as for a read.
    pub(crate) fn begin_barrier(&mut self, now: Instant, leased: Option<LogIndex>) -> u64 {
        let next = self.last_barrier + 1;
        let group = self.join_group(now, leased);
        if group.barrier == 0 {
            group.barrier = next;
            self.last_barrier = next;
        }
        self.last_barrier
    }

    /// Takes the next barrier that has ended. Its outcome also applies to earlier ones.
    pub(crate) fn take_ended_barrier(&mut self) -> Option<(u64, Barrier)> {
        self.ended_barriers.pop_front()
    }

    #[inline]
    pub(crate) fn has_ended_barrier(&self) -> bool {
        !self.ended_barriers.is_empty()
    }

    /// Defers a read that only lacks budget in this turn.
    pub(crate) fn defer(&mut self, now: Instant, origin: Origin, call: CommandArgs<'_>) {
        reached(Mark::ReadPutOff);
        self.deferred.get_or_insert_with(|| Group::new(now, DUE)).reads.push(origin, call, 0);
    }

    /// Queues this turn's groups. Deferred reads overtake unconfirmed groups, but not ready ones:
    /// otherwise a stream of slow reads could starve all others.
    pub(crate) fn end_turn(&mut self, last_applied: LogIndex) {
        if let Some(group) = self.deferred.take() {
            self.bytes += group.reads.bytes();
            let is_ready = |group: &&Group| group.is_ready(last_applied);
            let ready_count = self.groups.iter().take_while(is_ready).count();
            self.groups.insert(ready_count, group);
            self.is_cut_short = true;
        }
        if let Some(group) = self.open_group.take() {
            self.bytes += group.reads.bytes();
            self.groups.push_back(group);
        }
    }

    /// Resumes a client's throttled reads, ahead of later ones, after its output has drained.
    pub(crate) fn resume(&mut self, now: Instant, client: ClientId) {
        if let Some(reads) = self.throttled.remove(&client) {
            self.bytes += reads.bytes();
            self.groups.push_front(Group { reads, ..Group::new(now, DUE) });
            self.is_cut_short = true;
        }
    }

    pub(crate) fn forget(&mut self, client: ClientId) {
        self.throttled.remove(&client);
    }

    /// Whether a group still needs a read index request.
    pub(crate) fn has_fresh(&self) -> bool {
        self.groups.iter().any(|group| group.state == State::Fresh)
    }

    /// On the leader, assigns a heartbeat round to the fresh groups and followers' new requests.
    fn wait_for_round(&mut self, round: ReadRound, index: LogIndex) {
        for group in self.groups.iter_mut().filter(|group| group.state == State::Fresh) {
            group.state = State::Local { round, index };
        }
        let early = self.early.drain(..);
        self.remote.extend(early.map(|(from, id)| RemoteRead { from, id, round, index }));
    }

    /// On a follower, returns the ID of one read index request for all fresh groups.
    pub(crate) fn ask(&mut self, now: Instant) -> ReadId {
        let id = ReadId { boot: self.boot, number: self.next_number };
        self.next_number += 1;
        for group in self.groups.iter_mut().filter(|group| group.state == State::Fresh) {
            group.state = State::Asked { id, at: now };
            group.asked_from.get_or_insert(id);
        }
        id
    }

    /// Restarts the unconfirmed groups after a leader change or a reconnection. A group whose index
    /// is not known to be committed restarts too, because that entry may never commit.
    pub(crate) fn start_over(&mut self, commit_index: LogIndex) {
        for group in &mut self.groups {
            if matches!(group.state, State::Local { .. }) {
                reached(Mark::StepDownWithReads);
            }
            if !matches!(group.state, State::Confirmed(index) if index <= commit_index) {
                group.state = State::Fresh;
                group.asked_from = None;
            }
        }
    }

    /// Restarts the groups whose request has had no response for `resend_after`.
    pub(crate) fn ask_overdue_again(&mut self, now: Instant, resend_after: Duration) {
        for group in &mut self.groups {
            if let State::Asked { at, .. } = group.state
                && now >= at.after(resend_after)
            {
                reached(Mark::ReadAskedAgain);
                group.state = State::Fresh;
            }
        }
    }

    /// Handles the leader's response. Older groups arrived before the request was sent, so the
    /// index is valid for them too.
    pub(crate) fn answered(&mut self, id: ReadId, index: LogIndex) {
        // Every request from a group's first one on was sent after its reads arrived.
        let serves = |first: ReadId| first <= id || is_on(Mutation::AnswerServesLaterQuestion);
        let is_asked = |group: &Group| {
            let waits = matches!(group.state, State::Asked { .. } | State::Fresh);
            waits && group.asked_from.is_some_and(serves)
        };
        let Some(newest) = self.groups.iter().rposition(is_asked) else {
            reached(Mark::ReadAnswerLate);
            return;
        };
        for group in self.groups.iter_mut().take(newest + 1) {
            if !matches!(group.state, State::Confirmed(_)) {
                group.state = State::Confirmed(index);
            }
        }
    }

    /// Confirms the rounds up to `round`: this node was still the leader when they began.
    pub(crate) fn round_confirmed(&mut self, round: ReadRound) {
        for group in &mut self.groups {
            match group.state {
                State::Local { round: waits_for, index } if waits_for <= round => {
                    group.state = State::Confirmed(index);
                }
                State::Confirmed(_) => {}
                State::Local { .. } | State::Fresh | State::Asked { .. } => break,
            }
        }
    }

    /// Answers the confirmed groups whose index is applied, oldest first, within the turn's budget.
    pub(crate) fn release(
        &mut self,
        now: Instant,
        last_applied: LogIndex,
        context: &ReadContext<'_>,
        responder: &mut Responder<'_>,
        slowlog: &mut Slowlog,
    ) {
        self.is_cut_short = false;
        let until = context.store.work().until(self.turn_work);
        while let Some(front) = self.groups.front_mut() {
            if !front.is_ready(last_applied) {
                if matches!(front.state, State::Confirmed(_)) {
                    reached(Mark::ReadAwaitsApply);
                }
                break;
            }
            let before = throttled_bytes(&self.throttled);
            let (reads, throttled) = (&front.reads, Some(&mut self.throttled));
            front.next = reads.release(front.next, 0, until, context, responder, throttled);
            front.is_in_part |= throttled_bytes(&self.throttled) > before;
            if front.reads.is_due(front.next, 0) {
                reached(Mark::ReadsCutShort);
                front.progressed = now;
                self.is_cut_short = true;
                break;
            }
            let group = self.groups.pop_front().expect("just seen");
            self.bytes -= group.reads.bytes();
            if let (barrier @ 1.., State::Confirmed(index)) = (group.barrier, group.state) {
                self.ended_barriers.push_back((barrier, Barrier::Passed(index)));
            }
            let clients = &mut *responder.clients;
            if !group.is_in_part {
                let at = ClusterTime(context.store.unix_time(context.now));
                group.reads.note_time(now.since(group.since), at, clients, slowlog);
            }
            note_done(&group.reads, clients);
        }
    }

    /// When [`time_out`](Reads::time_out) is due.
    pub(crate) fn deadline(&self, timeout: Duration) -> Instant {
        let oldest = self.groups.iter().map(|group| group.progressed).min();
        oldest.map_or(Instant::NEVER, |oldest| oldest.after(timeout))
    }

    /// When a read index is requested again.
    pub(crate) fn resend_deadline(&self, resend_after: Duration) -> Instant {
        let asks = self.groups.iter().filter_map(|group| match group.state {
            State::Asked { at, .. } => Some(at.after(resend_after)),
            _ => None,
        });
        asks.min().unwrap_or(Instant::NEVER)
    }

    /// Fails the groups that have made no progress for `timeout`.
    pub(crate) fn time_out(
        &mut self,
        now: Instant,
        timeout: Duration,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let had_scheduled = clients.has_scheduled();
        let is_over = |group: &Group| now >= group.progressed.after(timeout);
        while let Some(place) = self.groups.iter().position(is_over) {
            reached(Mark::ReadTimedOut);
            let group = self.groups.remove(place).expect("just seen");
            self.bytes -= group.reads.bytes();
            if group.barrier > 0 {
                self.ended_barriers.push_back((group.barrier, Barrier::Failed));
            }
            let reply = not_done(timeout);
            for origin in group.reads.origins().skip(group.next) {
                clients.answer(origin, reply.clone(), effects);
            }
            note_done(&group.reads, clients);
        }
        if !had_scheduled && clients.has_scheduled() {
            reached(Mark::ParkedFreedByTimeOut);
        }
    }

    /// Refuses the reads that cannot be answered now. Barriers keep waiting.
    pub(crate) fn refuse_unready(
        &mut self,
        last_applied: LogIndex,
        reply: impl Fn() -> Reply,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        self.groups.retain_mut(|group| {
            if group.is_ready(last_applied) {
                return true;
            }
            let reads = std::mem::take(&mut group.reads);
            self.bytes -= reads.bytes();
            for origin in reads.origins().skip(std::mem::take(&mut group.next)) {
                clients.answer(origin, reply(), effects);
            }
            note_done(&reads, clients);
            group.barrier > 0
        });
    }

    /// A follower asks for a read index.
    pub(crate) fn remote_asks(&mut self, from: ServerId, id: ReadId) {
        // At the limit the request is dropped, and the follower's timer resends it.
        if self.early.len() + self.remote.len() < limits::LEADER_READ_REQUESTS {
            self.early.push((from, id));
        }
    }

    /// Drops the followers' requests after a change of leader or term. The followers ask again.
    pub(crate) fn forget_remote(&mut self) {
        if !self.early.is_empty() || !self.remote.is_empty() {
            reached(Mark::RemoteReadsForgotten);
        }
        self.early.clear();
        self.remote.clear();
    }

    pub(crate) fn recount(&self, clients: &Clients) {
        let bytes = self.groups.iter().map(|group| group.reads.bytes()).sum();
        recount::same("the size of the pending reads", self.bytes, bytes);
        clients.check_connected("a throttled read", self.throttled.keys().copied());
    }

    /// The reads that count towards [`Client::reading`](crate::clients::Client::reading).
    pub(crate) fn origins(&self) -> impl Iterator<Item = Origin> {
        let groups = self.groups.iter().chain(&self.open_group).chain(&self.deferred);
        groups.map(|group| &group.reads).chain(self.throttled.values()).flat_map(HeldReads::origins)
    }
}

impl DataPath {
    /// Answers confirmed reads: this node's own and, on the leader, the followers' requests.
    /// Groups whose read index is above `readable` keep waiting.
    pub(crate) fn answer_reads(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        readable: LogIndex,
        effects: &mut Vec<Effect>,
    ) {
        if backend.replica.raft().is_leader() {
            let round = backend.replica.raft().confirmed_round();
            self.reads.round_confirmed(round);
            while let Some(RemoteRead { from, id, index, .. }) =
                self.reads.remote.pop_front_if(|read| read.round <= round)
            {
                backend.send(from, Message::ReadIndexResponse { id, index }, effects);
            }
        }
        if backend.is_loading() || self.is_store_busy(&backend.replica) {
            // The state machine is not in a consistent state.
            return;
        }
        let (mut responder, replica, slowlog) =
            Responder::of(backend, &mut self.slow_reads, effects);
        let Some(context) = replica.read_context(now, &self.rng) else { return };
        self.reads.release(now, readable, &context, &mut responder, slowlog);
    }

    /// Requests a read index for the fresh groups. The leader starts a round instead.
    pub(crate) fn ask_for_reads(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let Some(leader) = backend.replica.raft().leader() else {
            return;
        };
        if leader != backend.replica.id() {
            if self.reads.has_fresh() && backend.replica.raft().has_link(leader) {
                let id = self.reads.ask(now);
                backend.send(leader, Message::ReadIndex { id }, effects);
            }
            return;
        }
        if backend.replica.is_expiry_blocked(now) {
            return;
        }
        if !self.reads.early.is_empty() {
            backend.replica.raft_mut().note_waiting_follower(now);
        }
        // Some of the followers' requests need no round.
        self.reads.early.retain(|&(from, id)| {
            let Some(committed) = backend.replica.raft().read_index_for(from) else { return true };
            let index = committed.max(backend.replica.expire_overdue(now));
            backend.send(from, Message::ReadIndexResponse { id, index }, effects);
            false
        });
        if !self.reads.has_fresh() && self.reads.early.is_empty() {
            return;
        }
        match backend.replica.raft_mut().request_read() {
            Some((round, index)) => {
                let index = index.max(backend.replica.expire_overdue(now));
                self.reads.wait_for_round(round, index);
            }
            None => reached(Mark::EarlyRead),
        }
    }
}

fn throttled_bytes(throttled: &ThrottledReads) -> usize {
    throttled.values().map(HeldReads::bytes).sum()
}

fn note_done(reads: &HeldReads, clients: &mut Clients) {
    for origin in reads.origins() {
        clients.read_done(origin.client);
    }
}

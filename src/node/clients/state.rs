//! The state of a connection: whether its next command can run and, if not, what it waits for.
//!
//! A connection's commands take effect in the order in which they were sent. When one cannot be
//! routed yet, it and all later ones are *parked*: they are kept unrouted, in that order. For
//! example, a client pipelines `GET a` and, a turn later, `SET a 1`. The read still waits for its
//! read index, and would see the write if that went ahead. So the write is parked, and the
//! connection is `Parked(EarlierReads)`. The answer to the read makes it `Scheduled`, and at the
//! end of that turn the write is routed as if it had just arrived.
//!
//! Only this file changes the state. Routing looks for obstacles again, so scheduling a connection
//! too early is harmless. ARCHITECTURE.md has the state diagram, with what ends each wait and when
//! it times out.
//!
//! Parked commands take memory. If the node causes the wait, it stops reading from sockets at a
//! limit. If the client or an operator does, the wait may be long and must not delay other clients,
//! so that client is disconnected at a limit of its own.

use std::ops::Range;

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::{Mark, reached, recount};
use raftkv_base::types::{ClientId, LogIndex};
use raftkv_proto::reply::Reply;

use super::{Client, Clients, Origin};
use crate::diagnosis::limits::WAITING_COMMANDS;
use crate::effect::Effect;
use crate::requests::Requests;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    /// Its commands are routed as they arrive. None is parked.
    Ready,
    /// Its first parked command cannot be routed yet.
    Parked(Obstacle),
    /// Its last routed command waits for an event. Later commands are parked.
    Blocked { command: Origin, event: Event },
    /// Its parked commands are routed in the next turn that has budget left and a visible store.
    Scheduled,
}

/// Why a command cannot be routed yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Obstacle {
    /// An earlier read of the connection is unanswered, and must not see this command's effect.
    EarlierReads,
    /// The command depends on the results of all earlier ones, as `WATCH` does, or the connection
    /// has [a full window](Client::has_full_window).
    EarlierCommands,
    /// The command needs a later turn, for example because this one's budget is spent.
    Turn,
    /// This node must first apply a read index. The first `commands` parked commands arrived before
    /// it was requested, so they need no barrier of their own.
    Barrier { commands: usize },
    /// `CLIENT PAUSE` or `DEBUG SLEEP` is in force.
    Pause,
    /// The command may pop a large element, and waits for memory; see [`super::large_pops`].
    LargePop,
    /// The command repeats an abandoned write, and is refused only if its client stays for a moment.
    Copy,
}

/// What a blocked command waits for, apart from its timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// An element in one of its keys, as `BLPOP` does.
    Data,
    /// More nodes to have the connection's last write: `WAIT` and `WAITAOF`.
    Replicas,
    /// A change under a prefix: `KREAD`.
    Changes,
    /// A snapshot to be durable: `SAVE`.
    Snapshot,
    /// Nothing: `DEBUG SLEEP`.
    Time,
}

/// How a read barrier has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Barrier {
    /// This node has applied this read index, which covers everything that was acknowledged before
    /// the commands arrived.
    Passed(LogIndex),
    /// The first command has stopped waiting, and is decided on the local state.
    Abandoned,
    /// No read index arrived in time.
    Failed,
}

/// A connection's commands that have not been routed yet.
#[derive(Debug, Default)]
pub(super) struct Parked {
    pub(crate) requests: Requests,
    /// Whether their bytes count towards [`ParkedBytes::by_clients`].
    is_caused_by_client: bool,
    /// Their share of [`ParkedBytes::large`].
    large_bytes: usize,
}

impl Parked {
    #[inline]
    fn ordinary_bytes(&self) -> usize {
        self.requests.bytes() - self.large_bytes
    }
}

/// The bytes of all parked commands, by the cause of their wait.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct ParkedBytes {
    pub(crate) by_node: usize,
    pub(crate) by_clients: usize,
    /// Large commands count only here, because `limits.large_command_memory` has admitted them.
    pub(crate) large: usize,
}

impl ParkedBytes {
    fn of(&mut self, parked: &Parked) -> &mut usize {
        if parked.is_caused_by_client { &mut self.by_clients } else { &mut self.by_node }
    }

    fn reassign(&mut self, parked: &mut Parked, is_caused_by_client: bool) {
        *self.of(parked) -= parked.ordinary_bytes();
        parked.is_caused_by_client = is_caused_by_client;
        *self.of(parked) += parked.ordinary_bytes();
    }
}

impl Client {
    #[inline]
    pub(crate) fn state(&self) -> State {
        self.state
    }

    /// Whether it has as many scripts in flight as it may, or a command that is being uploaded.
    #[inline]
    pub(crate) fn has_full_window(&self) -> bool {
        self.scripts.is_full() || self.is_uploading
    }

    /// The bytes of its parked commands, if their wait ends without the client or an operator.
    #[inline]
    pub(crate) fn bytes_parked_by_node(&self) -> usize {
        if self.parked.is_caused_by_client { 0 } else { self.parked.requests.bytes() }
    }

    /// The event that the connection is blocked on, if any.
    pub(crate) fn blocked_on(&self) -> Option<Event> {
        if let State::Blocked { event, .. } = self.state { Some(event) } else { None }
    }

    /// Whether its oldest unanswered command waits for an element or a change.
    pub(super) fn awaits_only_data(&self) -> bool {
        matches!(self.state, State::Blocked { command, event: Event::Data | Event::Changes }
            if command.slot == self.outbox.first_slot)
    }

    /// Whether a reply to `origin` is only the result of one attempt by a blocking command.
    #[inline]
    pub(super) fn is_attempt(&self, origin: Origin) -> bool {
        matches!(self.state, State::Blocked { command, event: Event::Data }
            if command.slot == origin.slot)
    }

    /// Whether its parked commands wait for something that it has asked for, or that it must read.
    fn causes_wait(&self) -> bool {
        self.is_behind
            || matches!(self.state, State::Blocked { .. } | State::Parked(Obstacle::LargePop))
    }

    /// Describes a wait that the client or an operator has caused.
    fn describe_wait(&self) -> String {
        match self.state {
            State::Blocked { event: Event::Time, .. } => "blocked in DEBUG SLEEP".to_owned(),
            State::Blocked { .. } => {
                format!("blocked in {}", self.profile.last_command.to_ascii_uppercase())
            }
            State::Parked(Obstacle::Pause) => "blocked in CLIENT PAUSE".to_owned(),
            State::Parked(Obstacle::LargePop) => "waiting to pop a large element".to_owned(),
            _ if self.is_behind => "not reading its replies".to_owned(),
            _ => "waiting for earlier commands".to_owned(),
        }
    }
}

impl Clients {
    /// Parks some commands of a batch. The obstacle matters only if the connection is ready.
    /// Otherwise they wait for what its earlier commands wait for.
    pub(crate) fn park(
        &mut self,
        id: ClientId,
        (batch, places): (&Requests, Range<usize>),
        obstacle: Obstacle,
        effects: &mut Vec<Effect>,
    ) {
        let Some((client, totals)) = self.with_parked_bytes(id) else { return };
        reached(Mark::CommandParked);
        if client.state == State::Ready {
            client.state = State::Parked(obstacle);
        }
        let (causes_wait, parked) = (client.causes_wait(), &mut client.parked);
        if parked.requests.is_empty() {
            parked.is_caused_by_client =
                causes_wait || client.state == State::Parked(Obstacle::Pause);
        } else if client.state == State::Scheduled {
            // The commands now wait only for the turns of other clients.
            totals.reassign(parked, false);
        }
        let before = parked.ordinary_bytes();
        for position in places {
            let start = parked.requests.bytes();
            parked.requests.push_from(batch, position);
            let bytes = parked.requests.bytes() - start;
            if bytes > scaled(limits::COMMAND_BYTES) {
                parked.large_bytes += bytes;
                totals.large += bytes;
            }
        }
        let (bytes, limit) = (parked.ordinary_bytes(), scaled(limits::HELD_CLIENT_BYTES));
        *totals.of(parked) += bytes - before;
        if parked.is_caused_by_client
            && (bytes > limit || totals.by_clients > scaled(limits::HELD_BYTES))
        {
            // Closing the largest consumer frees at least what this client has just added.
            let holders = self.iter_with_ids().filter(|(_, it)| it.parked.is_caused_by_client);
            let (id, client) = holders
                .max_by_key(|(_, it)| it.parked.ordinary_bytes())
                .expect("this one holds some");
            let (address, wait) = (client.info.address, client.describe_wait());
            let bytes = client.parked.ordinary_bytes();
            let limit = if bytes > limit {
                limit.to_string()
            } else {
                format!("{} for all clients", scaled(limits::HELD_BYTES))
            };
            self.note_shortage(&WAITING_COMMANDS, id);
            self.notices.push(format!(
                "closed the client at {address}: it sent {bytes} bytes while {wait} (limit {limit})"
            ));
            self.take_parked(id);
            self.cut_off(id, effects);
        }
        self.schedule_if_free(id);
    }

    /// Schedules a connection whose earlier commands are no longer in the way.
    #[inline]
    pub(super) fn schedule_if_free(&mut self, id: ClientId) {
        let Some(client) = self.find(id) else { return };
        let is_free = match client.state {
            State::Parked(Obstacle::EarlierReads | Obstacle::Turn) => client.reading == 0,
            State::Parked(Obstacle::EarlierCommands) => client.reading == 0 && client.writing == 0,
            _ => false,
        };
        if is_free {
            client.state = State::Scheduled;
            self.scheduled.push(id);
        }
    }

    /// Blocks the connection of a command that is being routed.
    pub(crate) fn block(&mut self, command: Origin, event: Event) {
        if let Some(client) = self.find(command.client) {
            debug_assert_eq!(client.state, State::Ready, "only a ready connection is routed");
            client.state = State::Blocked { command, event };
        }
    }

    /// Answers the command that blocks a connection.
    pub(crate) fn unblock(&mut self, id: ClientId, reply: Reply, effects: &mut Vec<Effect>) {
        let Some(client) = self.find(id) else { return };
        let State::Blocked { command, event } = client.state else {
            unreachable!("a wait ends only once");
        };
        // Only earlier reads can still be in the way, and the pops that were chained to this one.
        client.state = match client.parked.requests.is_empty() {
            true => State::Ready,
            false if event == Event::Data && client.writing > 0 => {
                State::Parked(Obstacle::EarlierCommands)
            }
            false => State::Parked(Obstacle::EarlierReads),
        };
        self.answer(command, reply, effects);
        self.schedule_if_free(id);
    }

    /// Records the outcome of the read barrier that a connection waits for.
    pub(crate) fn end_barrier(&mut self, id: ClientId, outcome: Barrier) {
        if let Some(client) = self.find(id)
            && let State::Parked(Obstacle::Barrier { commands }) = client.state
        {
            let covered = if outcome == Barrier::Abandoned { 1 } else { commands };
            client.barrier = Some((outcome, covered));
            client.state = State::Parked(Obstacle::EarlierCommands);
            self.schedule_if_free(id);
        }
    }

    /// Releases all connections that wait for the end of a pause.
    pub(crate) fn end_pause(&mut self) {
        for id in self.select(|_, client| client.state == State::Parked(Obstacle::Pause)) {
            self.find(id).expect("it was just listed").state =
                State::Parked(Obstacle::EarlierReads);
            self.schedule_if_free(id);
        }
    }

    /// Releases a connection whose command repeats an abandoned write. Unlike a scheduled one, it does
    /// not wait for the store, which the original write may be hiding.
    pub(crate) fn resume_copy(&mut self, id: ClientId) {
        if self.get(id).is_some_and(|it| it.state == State::Parked(Obstacle::Copy)) {
            self.resumed_copies.push(id);
        }
    }

    /// Releases a connection whose pop has waited for memory. A client that has closed its side has
    /// probably timed out, so nothing is popped for it.
    pub(super) fn resume_pop(&mut self, id: ClientId, effects: &mut Vec<Effect>) {
        if let Some(client) = self.find(id)
            && client.state == State::Parked(Obstacle::LargePop)
        {
            client.state = State::Parked(Obstacle::EarlierReads);
            if client.is_half_closed {
                self.close(id, effects);
            }
            self.schedule_if_free(id);
        }
    }

    /// Removes and returns a connection's parked commands, to route or to drop them.
    pub(crate) fn take_parked(&mut self, id: ClientId) -> Requests {
        let Some((client, totals)) = self.with_parked_bytes(id) else { return Requests::default() };
        if client.blocked_on().is_none() {
            client.state = State::Ready;
        }
        *totals.of(&client.parked) -= client.parked.ordinary_bytes();
        totals.large -= std::mem::take(&mut client.parked.large_bytes);
        let mut requests = std::mem::take(&mut client.parked.requests);
        requests.skip(client.chain.end());
        requests
    }

    /// Decides again who causes a connection's wait, after its unread output has crossed the
    /// backpressure threshold. A slow client must not stop the node from reading other sockets.
    pub(crate) fn reassign_parked(&mut self, id: ClientId, is_paused: bool) {
        if let Some((client, totals)) = self.with_parked_bytes(id) {
            let is_caused_by_client = client.causes_wait() || is_paused;
            totals.reassign(&mut client.parked, is_caused_by_client);
        }
    }

    fn with_parked_bytes(&mut self, id: ClientId) -> Option<(&mut Client, &mut ParkedBytes)> {
        let client = self.connections.get_mut(id.slot as usize)?.as_mut()?;
        (client.generation == id.generation).then_some((client, &mut self.parked_bytes))
    }

    #[inline]
    pub(crate) fn parked_bytes(&self) -> ParkedBytes {
        self.parked_bytes
    }

    #[inline]
    pub(crate) fn has_scheduled(&self) -> bool {
        !self.scheduled.is_empty()
    }

    /// Takes the scheduled connections, in the order in which they were scheduled.
    pub(crate) fn take_scheduled(&mut self) -> Vec<ClientId> {
        std::mem::take(&mut self.scheduled)
    }

    /// Puts back the connections that this turn had no time for. They come first in the next turn.
    pub(crate) fn reschedule(&mut self, ids: impl Iterator<Item = ClientId>) {
        self.scheduled.splice(..0, ids);
    }

    pub(super) fn recount_parked(&self) {
        let mut totals = ParkedBytes::default();
        for (_, Client { parked, .. }) in self.iter_with_ids() {
            *totals.of(parked) += parked.ordinary_bytes();
            totals.large += parked.large_bytes;
        }
        recount::same("the size of the parked commands", self.parked_bytes, totals);
    }
}

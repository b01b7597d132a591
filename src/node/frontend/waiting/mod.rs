//! Commands that wait for something other than their own batch or read index.
//!
//! Each connection has one [`State`](crate::clients::State), which says why its next command
//! is not running. This module ends those waits, and ARCHITECTURE.md has a table of them. Parked
//! commands may wait for a read [`barrier`] or the end of a [`pause`]. A blocked command waits for
//! data ([`blocking`]), or for replicas, a snapshot or time ([`progress`]).
//!
//! Two kinds of command wait for other nodes without holding up their connection: `SCRIPT KILL`
//! ([`script_kill`]) and those that cover all nodes, such as `CLIENT LIST` ([`census`]).
//!
//! A barrier times out with its read group. All other deadlines are in one table of [`Timer`]s,
//! which [`Waits::advance`] fires once per turn. Whatever ends a blocked command early goes through
//! [`cancel`].
//!
//! For example, a client pipelines `BLPOP jobs 5` and `GET a`. The first command makes the
//! connection `Blocked(Data)`, so the second is parked. The attempt finds no element. Five seconds
//! after it was routed, `BLPOP` is answered with nil, the connection becomes `Scheduled`, and
//! `GET a` is routed later in the same turn.

pub(crate) mod barrier;
mod blocking;
mod cancel;
pub(crate) mod census;
pub(crate) mod lock_report;
mod pause;
pub(crate) mod progress;
mod script_kill;
mod timers;

use barrier::Barriers;
use blocking::{Deferral, Waiters};
pub(crate) use cancel::Cause;
use census::Census;
use pause::Pause;
use progress::ProgressWaits;
use raftkv_base::limits;
use raftkv_base::testing::recount;
use raftkv_base::types::{ClientId, Instant, ServerId};
use script_kill::ScriptKills;
use timers::TimerTable;

use super::data::DataPath;
use crate::assembly::backend::Backend;
use crate::clients::{Clients, Event};
use crate::effect::Effect;

/// What happens when a deadline passes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Timer {
    /// A client whose command repeats an abandoned write has stayed long enough to read an error.
    Copy(ClientId),
    /// This node stops leaving the elements of a queue to waiters on other nodes.
    Deferral(Deferral),
    /// The cluster's `CLIENT PAUSE` ends, which the turn notices by itself.
    ClusterPause,
    /// `CLIENT PAUSE` ends.
    Pause,
    /// The command that blocks this connection times out.
    Blocked(ClientId),
    /// The leader has not repeated its request to hold writes back, so they are sent again.
    LeaderBusy,
    /// The leader has not answered the `SCRIPT KILL` with this number.
    ScriptKill(u64),
    /// The query with this number is answered without the peers that are still silent.
    Census(u64),
    /// The oldest places of absent lock waiters are forgotten.
    Places,
}

pub(crate) type Timers = TimerTable<Timer>;

/// The waiting commands of all connections, by what they wait for.
#[derive(Default, Debug)]
pub(crate) struct Waits {
    pub(crate) timers: Timers,
    pub(crate) barriers: Barriers,
    pub(crate) pause: Pause,
    pub(crate) blocking: Waiters,
    pub(crate) progress: ProgressWaits,
    pub(crate) kills: ScriptKills,
    pub(crate) census: Census,
}

impl Waits {
    pub(crate) fn new(seed: u64) -> Waits {
        Waits { census: Census::new(seed), ..Waits::default() }
    }

    /// Whether no command that was routed waits here for its reply.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.blocking.is_empty()
            && self.progress.is_empty()
            && self.kills.is_empty()
            && self.census.is_empty()
    }

    /// `blocked_clients` in `INFO`.
    pub(crate) fn blocked_count(&self) -> usize {
        self.progress.len() + self.blocking.blocked_count()
    }

    /// Whether [`Waits::advance`] has something to do, even if no timer expires.
    #[inline]
    pub(crate) fn has_work(&self, is_stopping: bool) -> bool {
        self.blocking.has_announcements() || is_stopping && !self.progress.is_empty()
    }

    /// Ends the waits that are over. It runs once per turn, after committed entries were applied.
    #[inline]
    pub(crate) fn advance(
        &mut self,
        data: &mut DataPath,
        backend: &mut Backend,
        now: Instant,
        is_stopping: bool,
        effects: &mut Vec<Effect>,
    ) {
        if backend.clients.has_large_pops() {
            self.blocking.wake(backend.clients.grant_pops(effects));
        }
        if !self.is_idle() || !self.timers.is_empty() || !backend.clients.attempts.is_empty() {
            self.end_waits(data, backend, now, is_stopping, effects);
        }
        if self.blocking.has_announcements() {
            self.blocking.announce_changes(backend, effects);
        }
    }

    fn end_waits(
        &mut self,
        data: &mut DataPath,
        backend: &mut Backend,
        now: Instant,
        is_stopping: bool,
        effects: &mut Vec<Effect>,
    ) {
        // Finished attempts come before timeouts, so that a popped element reaches its client.
        let waker = self.blocking.finish_attempts(&mut self.timers, data, backend, now, effects);
        if is_stopping {
            self.cancel_all(backend, Cause::Stopping, effects);
        }
        // A cancelled wait is due at time zero, and must end before anything is popped for it.
        let mut times = std::iter::repeat_n(now, limits::TURN_TIMEOUTS);
        while let Some(timer) = self.timers.pop_expired(times.next().unwrap_or(Instant::ZERO)) {
            self.fire(timer, data, backend, now, effects);
        }
        self.progress.release_finished(&mut self.timers, backend, now, effects);
        self.census.release_finished(&mut self.timers, backend, effects);
        self.census.ask(&mut self.timers, backend, now, effects);
        let may_pop = backend.has_visible_state() && !self.pause.holds(now, true);
        if may_pop && !self.blocking.is_empty() {
            self.blocking.serve(&mut self.timers, data, backend, now, waker, effects);
        }
        self.blocking.register_joined();
    }

    fn fire(
        &mut self,
        timer: Timer,
        data: &mut DataPath,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        let timers = &mut self.timers;
        match timer {
            Timer::Deferral(deferral) => self.blocking.end_deferral(backend, now, deferral),
            Timer::Blocked(id) => match backend.clients.get(id).and_then(|it| it.blocked_on()) {
                Some(Event::Data) => {
                    let may_write = backend.has_visible_state() && !self.pause.holds(now, true);
                    self.blocking.time_out(timers, data, backend, now, (id, may_write), effects)
                }
                _ => self.progress.end(timers, backend, id, None, effects),
            },
            Timer::Places => self.blocking.places.age(timers, now),
            Timer::Pause => self.pause.end(timers, &mut backend.clients, &backend.replica),
            Timer::Copy(id) => backend.clients.resume_copy(id),
            Timer::ClusterPause => {}
            Timer::LeaderBusy => data.busy.is_held_by_leader = false,
            Timer::ScriptKill(number) => {
                self.kills.answer(timers, &mut backend.clients, number, None, effects)
            }
            Timer::Census(number) => {
                self.census.answer(timers, &mut backend.clients, number, effects)
            }
        }
    }

    /// Handles a `busy` note. A request to hold writes back is valid for one election timeout.
    pub(crate) fn leader_is_busy(
        &mut self,
        data: &mut DataPath,
        backend: &Backend,
        now: Instant,
        from: ServerId,
        holds_writes: bool,
    ) {
        if backend.replica.raft().leader() == Some(from) {
            data.busy.leader_is_busy(now, holds_writes);
            let until = now.after(backend.config.raft.election_timeout.1);
            self.timers.set(Timer::LeaderBusy, if holds_writes { until } else { Instant::NEVER });
        }
    }

    pub(crate) fn recount(&self, clients: &Clients) {
        self.timers.recount();
        self.blocking.recount(clients);
        self.progress.recount(clients);
        let is_waiting = |id| self.blocking.has(id) || self.progress.has(id);
        for (id, client) in clients.iter_with_ids() {
            let needs_entry = client.blocked_on().is_some_and(|event| event != Event::Time)
                && !client.is_cut_off();
            recount::holds("each blocked client has a wait", !needs_entry || is_waiting(id));
        }
    }
}

//! `CLIENT PAUSE`: parks all commands of this node's clients, or only their writes, for a while.
//!
//! A pause of the cluster's writes comes from the log; see `replica/pause.rs`.

use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::types::{ClusterTime, Instant};
use raftkv_commands::server::clients::Paused;
use raftkv_replica::Replica;

use super::{Timer, Timers};
use crate::clients::Clients;
use crate::diagnosis::{ClientPause, Sender};
use crate::frontend::client_list::charge_client_scan;

#[derive(Default, Debug)]
pub(crate) struct Pause {
    /// The end and the mode of the current pause, if there is one.
    current: Option<(Instant, Paused)>,
    /// The end of the cluster's pause, by this node's clock and by the cluster's.
    cluster: (Instant, ClusterTime),
    since: Instant,
    /// The command that has last extended it, and its client.
    pub(crate) cause: (&'static str, Option<Sender>),
}

impl Pause {
    /// Pauses clients for `ms` milliseconds. It never shortens or narrows a current pause.
    /// Returns whether anything has changed.
    pub(crate) fn begin(
        &mut self,
        timers: &mut Timers,
        now: Instant,
        ms: u64,
        paused: Paused,
    ) -> bool {
        let until = now.after(Duration::from_millis(ms.min(limits::PAUSE_MS_MAX)));
        let (until, paused) = match self.current {
            Some((before, mode)) if before > now => (until.max(before), paused.max(mode)),
            _ => {
                self.since = now;
                (until, paused)
            }
        };
        timers.set(Timer::Pause, until);
        self.current.replace((until, paused)) != self.current
    }

    pub(crate) fn end(&mut self, timers: &mut Timers, clients: &mut Clients, replica: &Replica) {
        self.current = None;
        timers.stop(&Timer::Pause);
        charge_client_scan(clients, replica);
        clients.end_pause();
    }

    /// Follows the pause that this node has applied. Returns whether that has just ended.
    #[inline]
    pub(crate) fn follow_cluster(
        &mut self,
        timers: &mut Timers,
        clients: &mut Clients,
        replica: &Replica,
        now: Instant,
    ) -> bool {
        let logged = replica.outline().paused_until();
        if self.cluster == (Instant::ZERO, logged) {
            return false;
        }
        // A restarted node does not know the time before it has heard from a leader.
        let left_ms = logged.0.saturating_sub(replica.estimate(now).0);
        let until =
            if left_ms > 0 { now.after(Duration::from_millis(left_ms)) } else { Instant::ZERO };
        let was_paused = std::mem::replace(&mut self.cluster, (until, logged)).0 > Instant::ZERO;
        timers.set(Timer::ClusterPause, if left_ms > 0 { until } else { Instant::NEVER });
        match (was_paused, left_ms > 0) {
            (false, true) if !self.holds_own(now, true) => self.since = now,
            (true, false) => {
                self.cause.1.take_if(|_| self.current.is_none());
                charge_client_scan(clients, replica);
                clients.end_pause();
            }
            _ => {}
        }
        was_paused && left_ms == 0
    }

    #[inline]
    pub(crate) fn covers_cluster(&self, now: Instant) -> bool {
        now < self.cluster.0
    }

    /// Makes a current pause permanent, because the node is stopping.
    pub(crate) fn make_permanent(&mut self, timers: &mut Timers, now: Instant) {
        if let Some((until, _)) = self.current.as_mut().filter(|(until, _)| *until > now) {
            *until = Instant::NEVER;
            timers.stop(&Timer::Pause);
        }
    }

    pub(crate) fn describe(&self, now: Instant) -> Option<ClientPause> {
        let own = self.current.filter(|(until, _)| now < *until && *until < Instant::NEVER);
        let (until, mode) =
            own.or(self.covers_cluster(now).then_some((self.cluster.0, Paused::Writes)))?;
        Some(ClientPause {
            holds_reads: mode == Paused::All,
            age_seconds: now.since(self.since).as_secs(),
            left_seconds: until.since(now).as_secs(),
            command: if own.is_some() { self.cause.0 } else { "CLIENT PAUSE" }.to_owned(),
            sender: self.cause.1.clone(),
        })
    }

    /// Whether commands must wait for the pause to end.
    #[inline]
    pub(crate) fn holds(&self, now: Instant, has_write: bool) -> bool {
        has_write && self.covers_cluster(now) || self.holds_own(now, has_write)
    }

    #[inline]
    fn holds_own(&self, now: Instant, has_write: bool) -> bool {
        self.current.is_some_and(|(until, mode)| now < until && (mode == Paused::All || has_write))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_never_shortened_or_narrowed() {
        let now = Instant::ZERO;
        let later = |ms| now.after(Duration::from_millis(ms));
        let (mut pause, mut timers) = (Pause::default(), Timers::default());
        assert_eq!(timers.next_deadline(), Instant::NEVER);
        pause.begin(&mut timers, now, 100, Paused::All);
        pause.begin(&mut timers, now, 50, Paused::Writes);
        assert!(pause.holds(later(99), false), "a shorter, narrower one changes nothing");
        assert!(!pause.holds(later(100), true));
        assert_eq!(timers.next_deadline(), later(100));
        pause.begin(&mut timers, later(100), 50, Paused::Writes);
        assert!(pause.holds(later(120), true) && !pause.holds(later(120), false));
    }
}

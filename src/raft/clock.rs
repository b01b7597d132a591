//! The cluster clock: a time in milliseconds that the leader stamps on log entries.
//!
//! Keys expire by the log, never by a replica's own clock. Each node keeps a running estimate: the
//! last cluster time it received plus the monotonic time elapsed since. A new leader continues from
//! the highest estimate among its voters. A wrong or jumping wall clock therefore never expires a
//! key early and never revives one.

use std::time::Duration;

use crate::testing::{Mark, Mutation, is_on, reached};
use crate::types::{ClusterTime, Instant, LogIndex, Term, WallClock};

/// A leader slews towards its wall clock by one part in this many (0.05%).
const SLEW: u64 = 2000;

/// Two clocks' rates differ by less than one part in this many. This covers the drift that leases
/// allow.
const RATE_SHARE: u64 = 4;

/// One node's estimate of the cluster clock.
#[derive(Debug)]
pub struct ClusterClock {
    /// The cluster time at `since`, if this node has led or heard from a leader since it started.
    base: Option<ClusterTime>,
    since: Instant,
    /// The term of the leader that `base` came from.
    term: Term,
    /// The latest reading of this machine's wall clock, and when it was taken.
    wall: WallClock,
    wall_since: Instant,
    /// When the leader last slewed.
    slewed: Instant,
    /// A leader's timestamp that no later one has confirmed yet.
    unconfirmed: Option<Timestamp>,
    /// The minimum time between a timestamp and the one that confirms it.
    confirm_after: Duration,
    /// The cluster clock minus a correct wall clock, with the log index that recorded it.
    offset: (LogIndex, i64),
}

/// A leader's timestamp, and when it was received.
#[derive(Clone, Copy, Debug)]
struct Timestamp {
    term: Term,
    time: ClusterTime,
    received: Instant,
}

impl ClusterClock {
    /// A clock with no estimate. It trusts a new leader's timestamp once a second one, at least
    /// `confirm_after` later, agrees with it.
    pub fn new(now: Instant, confirm_after: Duration) -> ClusterClock {
        ClusterClock {
            base: None,
            since: now,
            term: Term::ZERO,
            wall: WallClock::ZERO,
            wall_since: now,
            slewed: now,
            unconfirmed: None,
            confirm_after,
            offset: (LogIndex::ZERO, 0),
        }
    }

    /// The running estimate, if there is one.
    pub fn estimate(&self, now: Instant) -> Option<ClusterTime> {
        let elapsed_ms = now.since(self.since).as_millis() as u64;
        self.base.map(|base| base.plus_ms(elapsed_ms))
    }

    /// Handles a timestamp from the leader of `term`.
    ///
    /// The timestamp may have been delayed in the network or in a paused process's socket. One that
    /// lags by more than clock drift explains is ignored, because it would extend the lives of
    /// keys. If it was right after all, later ones are accepted once enough time has passed for
    /// drift to explain the lag.
    pub fn observe_leader(&mut self, now: Instant, term: Term, time: ClusterTime) {
        match self.estimate(now) {
            Some(estimate) if term == self.term => {
                let tolerance_ms = now.since(self.since).as_millis() as u64 / RATE_SHARE;
                if time.plus_ms(tolerance_ms) >= estimate {
                    self.set(now, time);
                }
            }
            _ => self.observe_new_leader(now, term, time),
        }
    }

    /// Handles a new leader's first timestamps, which have no baseline. The leader may be long
    /// dead, and this node's vote would pass its stale time on. So a timestamp counts only once a
    /// later one agrees with it. Until then any existing estimate keeps running.
    fn observe_new_leader(&mut self, now: Instant, term: Term, time: ClusterTime) {
        let Some(first) = self.unconfirmed.filter(|first| first.term == term) else {
            self.unconfirmed = Some(Timestamp { term, time, received: now });
            return;
        };
        let passed = now.since(first.received);
        let tolerance_ms = passed.as_millis() as u64 / RATE_SHARE;
        let expected = first.time.plus_ms(passed.as_millis() as u64);
        if time > expected.plus_ms(tolerance_ms) {
            // The first timestamp was delayed more than this one.
            reached(Mark::ClockWordLate);
            self.unconfirmed = Some(Timestamp { term, time, received: now });
        } else if time.plus_ms(tolerance_ms) >= expected && passed >= self.confirm_after {
            self.unconfirmed = None;
            self.term = term;
            self.set(now, time.max(ClusterTime(expected.0 - tolerance_ms)));
        }
    }

    fn set(&mut self, now: Instant, time: ClusterTime) {
        self.base = Some(time);
        self.since = now;
    }

    /// Records a reading of this machine's wall clock.
    pub fn observe_wall(&mut self, now: Instant, wall: WallClock) {
        self.wall = wall;
        self.wall_since = now;
    }

    /// This machine's wall clock, once it has been read.
    pub fn wall(&self, now: Instant) -> Option<WallClock> {
        let elapsed_ms = now.since(self.wall_since).as_millis() as u64;
        (self.wall > WallClock::ZERO).then(|| WallClock(self.wall.0.saturating_add(elapsed_ms)))
    }

    /// What the cluster clock should show when a correct wall clock shows `wall`.
    fn at_wall(&self, wall: WallClock) -> ClusterTime {
        ClusterTime(wall.0.saturating_add_signed(self.offset.1))
    }

    pub(crate) fn offset_ms(&self) -> i64 {
        self.offset.1
    }

    /// Adopts the wall clock offset that the log has at `index`, unless a later one is known.
    pub(crate) fn set_offset(&mut self, index: LogIndex, ms: i64) {
        if index >= self.offset.0 {
            self.offset = (index, ms);
        }
    }

    /// Sets the clock when this node becomes leader. `voted` is the highest estimate among its
    /// votes, `walls` are the wall clocks of voters without one, and `logged` is the time of its
    /// last entry.
    ///
    /// If no node has an estimate, the lower median of the wall clocks is used: one fast clock must
    /// not expire keys irreversibly.
    pub fn lead(
        &mut self,
        now: Instant,
        voted: Option<ClusterTime>,
        mut walls: Vec<WallClock>,
        logged: ClusterTime,
    ) {
        let known = self.estimate(now).max(voted);
        reached(if known.is_some() { Mark::ClockFromVotes } else { Mark::ClockFromWall });
        walls.extend(self.wall(now));
        walls.sort_unstable();
        let middle = walls.get(walls.len().saturating_sub(1) / 2);
        let wall = middle.map_or(ClusterTime::ZERO, |wall| self.at_wall(*wall));
        let time = match known {
            Some(known) if is_on(Mutation::LeadsByWallClock) => known.max(wall),
            Some(known) => known,
            None => wall,
        };
        self.set(now, time.max(logged));
        self.slewed = now;
    }

    /// Moves the leader's cluster clock slightly towards its wall clock.
    pub fn slew(&mut self, now: Instant) {
        let Some(time) = self.estimate(now) else {
            return;
        };
        let step_ms = now.since(self.slewed).as_millis() as u64 / SLEW;
        if step_ms == 0 {
            return;
        }
        self.slewed = now;
        let target = self.at_wall(self.wall);
        let ahead_ms = target.0.abs_diff(time.0).min(step_ms);
        let time = if target > time { time.0 + ahead_ms } else { time.0 - ahead_ms };
        self.set(now, ClusterTime(time));
    }

    /// The time from `now` until the clock is certain to have reached `time`.
    pub fn until(&self, now: Instant, time: ClusterTime) -> Duration {
        let estimate = self.estimate(now).unwrap_or(time);
        // The estimate was rounded down to a millisecond, and so may be the wait.
        Duration::from_millis(time.0.saturating_sub(estimate.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn lead_uses_the_wall_clock_only_without_an_estimate() {
        let now = Instant(0).after(SECOND);
        let mut clock = ClusterClock::new(now, SECOND);
        clock.observe_wall(now, WallClock(9_000));
        clock.lead(now, None, Vec::new(), ClusterTime(5_000));
        assert_eq!(clock.estimate(now), Some(ClusterTime(9_000)));

        let mut clock = ClusterClock::new(now, SECOND);
        clock.observe_wall(now, WallClock(9_000_000));
        clock.lead(now, Some(ClusterTime(7_000)), Vec::new(), ClusterTime(5_000));
        assert_eq!(clock.estimate(now.after(SECOND)), Some(ClusterTime(8_000)));
    }

    #[test]
    fn lead_uses_the_lower_median_of_the_wall_clocks() {
        for (own, others, expected) in [
            (3_600_000, &[1000][..], 1000),
            (1000, &[3_600_000], 1000),
            (3_600_000, &[1001, 1000], 1001),
            (0, &[1001, 1000], 1000),
        ] {
            let mut clock = ClusterClock::new(Instant(0), SECOND);
            clock.observe_wall(Instant(0), WallClock(own));
            let walls = others.iter().copied().map(WallClock).collect();
            clock.lead(Instant(0), None, walls, ClusterTime(0));
            assert_eq!(clock.estimate(Instant(0)), Some(ClusterTime(expected)));
        }
    }

    #[test]
    fn slew_ignores_time_spent_as_a_follower() {
        let mut clock = ClusterClock::new(Instant(0), SECOND);
        // A month as a follower, with a wall clock that is an hour ahead.
        let now = Instant(0).after(30 * 24 * 3600 * SECOND);
        clock.observe_wall(now, WallClock(3_700_000));
        clock.lead(now, Some(ClusterTime(100_000)), Vec::new(), ClusterTime(0));
        clock.slew(now);
        assert_eq!(clock.estimate(now), Some(ClusterTime(100_000)));
    }

    /// A clock whose last confirmed timestamp is `time_ms`, from the leader of term 1.
    fn confirmed_clock(at: Instant, time_ms: u64) -> ClusterClock {
        let mut clock = ClusterClock::new(Instant(0), SECOND);
        clock.observe_leader(Instant(at.0 - 1_000_000_000), Term(1), ClusterTime(time_ms - 1000));
        clock.observe_leader(at, Term(1), ClusterTime(time_ms));
        assert_eq!(clock.estimate(at), Some(ClusterTime(time_ms)));
        clock
    }

    #[test]
    fn delayed_timestamps_are_ignored() {
        let begin = Instant(0).after(SECOND);
        let mut clock = confirmed_clock(begin, 1_000_000);
        let later = begin.after(1000 * SECOND);
        // 1. All nodes paused, then read timestamps sent before the pause.
        for late_ms in [1_000_050, 1_000_100, 1_749_999] {
            clock.observe_leader(later, Term(1), ClusterTime(late_ms));
            assert_eq!(clock.estimate(later), Some(ClusterTime(2_000_000)));
        }
        // 2. The same leader's clock may run slower, but not by more than this.
        clock.observe_leader(later, Term(1), ClusterTime(1_750_000));
        assert_eq!(clock.estimate(later), Some(ClusterTime(1_750_000)));
        // 3. A new leader's time is accepted, whatever it is, once a second timestamp confirms it.
        clock.observe_leader(later, Term(2), ClusterTime(1_000_200));
        assert_eq!(clock.estimate(later), Some(ClusterTime(1_750_000)));
        let again = later.after(SECOND);
        clock.observe_leader(again, Term(2), ClusterTime(1_001_200));
        assert_eq!(clock.estimate(again), Some(ClusterTime(1_001_200)));
    }

    #[test]
    fn unconfirmed_first_timestamps_give_no_estimate() {
        let later = Instant(0).after(1000 * SECOND);
        let mut clock = ClusterClock::new(Instant(0), SECOND);
        // 1. A dead leader's last timestamps, read in one burst, give no estimate.
        for ms in 0..100 {
            clock.observe_leader(later, Term(2), ClusterTime(1_000_000 + 50 * ms));
        }
        assert_eq!(clock.estimate(later.after(SECOND)), None);
        // 2. Neither does a later one that was delayed correspondingly longer.
        clock.observe_leader(later.after(SECOND), Term(2), ClusterTime(1_000_100));
        assert_eq!(clock.estimate(later.after(SECOND)), None);
        // 3. A live leader's timestamps are accepted, even though its first ones were delayed.
        clock.observe_leader(later.after(2 * SECOND), Term(2), ClusterTime(2_000_000));
        clock.observe_leader(later.after(3 * SECOND), Term(2), ClusterTime(2_001_000));
        assert_eq!(clock.estimate(later.after(3 * SECOND)), Some(ClusterTime(2_001_000)));
    }

    #[test]
    fn lead_never_starts_before_the_last_entry() {
        let mut clock = ClusterClock::new(Instant(0), SECOND);
        clock.observe_wall(Instant(0), WallClock(1_000));
        clock.lead(Instant(0), None, Vec::new(), ClusterTime(5_000));
        assert_eq!(clock.estimate(Instant(0)), Some(ClusterTime(5_000)));
    }

    #[test]
    fn slew_moves_by_at_most_a_twentieth_of_a_percent() {
        let mut clock = ClusterClock::new(Instant(0), SECOND);
        clock.observe_wall(Instant(0), WallClock(0));
        clock.lead(Instant(0), Some(ClusterTime(1_000_000)), Vec::new(), ClusterTime(0));
        let later = Instant(0).after(100 * SECOND);
        clock.observe_wall(later, WallClock(3_600_000));
        clock.slew(later);
        assert_eq!(clock.estimate(later), Some(ClusterTime(1_100_050)));
    }
}

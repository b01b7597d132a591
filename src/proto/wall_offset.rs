//! The relation between the cluster clock and wall clocks, as the log and snapshots record it.

use super::empty_payload::EmptyPayload;
use super::entry::Entry;

/// What the log says about the cluster clock and wall clocks.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct WallOffset {
    /// The cluster clock minus the wall clocks of a majority.
    pub ms: i64,
    /// How far the cluster clock lags behind that, according to a leader.
    pub lag_ms: u64,
}

impl WallOffset {
    /// The largest lag that a snapshot's header can hold.
    const MAX_LAG_MS: i64 = i64::MAX >> 1;

    /// Applies what `entry` says about the clocks, if anything.
    #[inline]
    pub fn apply(&mut self, entry: &Entry) {
        match EmptyPayload::of(entry) {
            Some(EmptyPayload::WallOffset(ms)) => *self = WallOffset { ms, lag_ms: 0 },
            Some(EmptyPayload::LeaderOffset(ms)) => {
                self.lag_ms = self.ms.saturating_sub(ms).clamp(0, Self::MAX_LAG_MS) as u64;
            }
            _ => {}
        }
    }

    /// The cluster clock minus a correct wall clock, with the lag.
    pub fn lagging_ms(self) -> i64 {
        self.ms.saturating_sub_unsigned(self.lag_ms)
    }
}

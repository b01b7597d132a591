//! The difference between the cluster clock and its leader's wall clock.
//!
//! A leader logs it while the cluster clock lags, so that the clock does not jump ahead when it is
//! reset from wall clocks after a full restart. It exists from command set 5. It is the payload of an
//! otherwise empty entry, beside those of [`super::clock_note`]: the tag 5, then the cluster clock
//! minus the wall clock in milliseconds, as a little-endian `i64`.

use bytes::Bytes;

use super::clock_note::ClockNote;
use super::entry::{Entry, EntryKind};

const TAG: u8 = 5;

pub fn encode(offset_ms: i64) -> Bytes {
    std::iter::once(TAG).chain(offset_ms.to_le_bytes()).collect()
}

/// The difference that `entry` records, if it records one.
#[inline]
pub fn of(entry: &Entry) -> Option<i64> {
    let offset = entry.payload.strip_prefix(&[TAG]).filter(|_| entry.kind == EntryKind::Empty)?;
    Some(i64::from_le_bytes(offset.try_into().ok()?))
}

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

    /// Applies the note that `entry` carries, if any.
    #[inline]
    pub fn apply(&mut self, entry: &Entry) {
        if let Some(ClockNote::WallOffset(ms)) = ClockNote::of(entry) {
            *self = WallOffset { ms, lag_ms: 0 };
        } else if let Some(leader_ms) = of(entry) {
            self.lag_ms = self.ms.saturating_sub(leader_ms).clamp(0, Self::MAX_LAG_MS) as u64;
        }
    }

    /// The cluster clock minus a correct wall clock, with the lag.
    pub fn lagging_ms(self) -> i64 {
        self.ms.saturating_sub_unsigned(self.lag_ms)
    }
}

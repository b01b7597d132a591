//! Relates the cluster clock to wall clocks.
//!
//! The cluster clock never steps while a node remembers it, so relative TTLs survive any change of
//! wall clocks. Absolute times go through a replicated offset instead. A node whose wall clock
//! disagrees with the offset reports that to the leader, which logs a new offset once a majority
//! reports the same one.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Replica;
use crate::node::notices::Notices;
use crate::proto::clock_note::ClockNote;
use crate::proto::entry::{Entry, EntryKind, Recovered};
use crate::proto::message::Message;
use crate::proto::snapshot::SnapshotHeader;
use crate::types::{CommandSet, Instant, LogIndex, ServerId, WallClock};

/// Clocks that differ by less agree. The leader slews smaller differences away.
const TOLERANCE_MS: u64 = 1000;

/// How long a report counts. A skewed node reports every second.
const REPORT_LIFETIME: Duration = Duration::from_millis(2500);

#[derive(Default, Debug)]
pub struct SkewReports {
    /// The offset that would fit each skewed member's wall clock, and when it was reported.
    offsets: BTreeMap<ServerId, (i64, Instant)>,
    is_skewed: bool,
}

impl Replica {
    /// The cluster clock minus this node's wall clock.
    fn own_offset_ms(&self, now: Instant) -> Option<i64> {
        let clock = &self.raft.clock;
        Some(clock.estimate(now)?.0.wrapping_sub(clock.wall(now)?.0).cast_signed())
    }

    /// How far this node's wall clock is ahead of the time that the cluster reports.
    pub fn clock_skew_ms(&self, now: Instant) -> i64 {
        self.own_offset_ms(now).map_or(0, |own| self.raft.clock.offset_ms().saturating_sub(own))
    }

    /// Takes a reading of the wall clock. Returns a report for the leader if it is skewed.
    pub fn observe_wall(
        &mut self,
        notices: &mut Notices,
        now: Instant,
        wall: WallClock,
    ) -> Option<(ServerId, Message)> {
        self.raft.clock.observe_wall(now, wall);
        let skew_ms = self.clock_skew_ms(now);
        let is_skewed = skew_ms.unsigned_abs() > TOLERANCE_MS;
        if std::mem::replace(&mut self.skew.is_skewed, is_skewed) != is_skewed {
            notices.push(match is_skewed {
                true => {
                    format!("clock skew: wall clock differs from the cluster skew_ms={skew_ms}")
                }
                false => format!("clock skew cleared skew_ms={skew_ms}"),
            });
        }
        if !is_skewed || self.machine.command_set() < CommandSet::SECOND {
            self.skew.offsets.remove(&self.id);
            return None;
        }
        let (offset_ms, leader) = (self.own_offset_ms(now)?, self.raft.leader()?);
        if leader == self.id {
            self.skew_reported(now, leader, offset_ms);
            return None;
        }
        // No checkpoint has index 0, so that value marks a clock report.
        Some((
            leader,
            Message::Checkpoint { index: LogIndex::ZERO, digest: offset_ms.cast_unsigned() },
        ))
    }

    /// Records a member's report, and logs a new offset if a majority agrees with it.
    pub fn skew_reported(&mut self, now: Instant, from: ServerId, offset_ms: i64) {
        let is_different = offset_ms.abs_diff(self.raft.clock.offset_ms()) > TOLERANCE_MS;
        if !is_different
            || !self.raft.accepts_proposals()
            || self.is_log_reserved()
            || self.machine.command_set() < CommandSet::SECOND
        {
            return;
        }
        let offsets = &mut self.skew.offsets;
        offsets.retain(|_, (_, at)| now.since(*at) < REPORT_LIFETIME);
        offsets.insert(from, (offset_ms, now));
        let agrees =
            |id| offsets.get(&id).is_some_and(|(ms, _)| ms.abs_diff(offset_ms) <= TOLERANCE_MS);
        if self.raft.membership().is_quorum(agrees) {
            offsets.clear();
            self.raft.propose(now, EntryKind::Empty, ClockNote::WallOffset(offset_ms).encode());
        }
    }

    /// Passes the store's offset at `index` to Raft. This also corrects an offset that was
    /// recovered from an entry that never committed.
    pub fn note_offset(&mut self, index: LogIndex) {
        self.raft.clock.set_offset(index, self.machine.store().wall_offset_ms);
    }

    /// Does the same for the offset in a snapshot.
    pub fn adopt_snapshot(&mut self, header: &SnapshotHeader) {
        self.raft.clock.set_offset(header.id.index, header.cluster_record().wall_offset_ms);
    }
}

/// The latest wall clock offset on disk, with its log index.
pub fn recovered_wall_offset(recovered: &Recovered, markers: &[Entry]) -> (LogIndex, i64) {
    let logged = markers.iter().chain(&recovered.entries).rev().find_map(|entry| {
        match ClockNote::of(entry)? {
            ClockNote::WallOffset(ms) => Some((entry.index, ms)),
            ClockNote::LeaderLastSeen(_) => None,
        }
    });
    let header = recovered.snapshot.as_ref().map(|(header, _)| header);
    logged
        .or(header.map(|header| (header.id.index, header.cluster_record().wall_offset_ms)))
        .unwrap_or_default()
}

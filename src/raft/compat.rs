//! Names from release 0.1.0, kept so that programs written against it still compile.

use std::time::Duration;

use super::Raft;
use super::change::ChangeRefused;
use super::clock::ClusterClock;
use super::membership::{Member, Membership};
use super::progress::Progress;
use super::sending::Sending;
use crate::types::{ClusterTime, Instant, LogIndex, LogSpace, ServerId, SnapshotId, Term};

impl Raft {
    #[doc(hidden)]
    pub fn is_in_touch(&self, now: Instant) -> bool {
        self.has_quorum_contact(now)
    }

    #[doc(hidden)]
    pub fn is_heard(&self, now: Instant, id: ServerId) -> bool {
        self.is_reachable(now, id)
    }

    #[doc(hidden)]
    pub fn founds_not_alone(&mut self, now: Instant) {
        self.cancel_solo_bootstrap(now)
    }

    #[doc(hidden)]
    pub fn ask_for_life(&mut self, peer: ServerId) {
        self.probe_liveness(peer)
    }

    #[doc(hidden)]
    pub fn concerned(&self) -> Vec<&Member> {
        self.relevant_members()
    }

    #[doc(hidden)]
    pub fn take_part_again(&mut self) {
        self.finish_recovery()
    }

    #[doc(hidden)]
    pub fn piece_written(&mut self, snapshot: SnapshotId, through: u64) {
        self.chunk_written(snapshot, through)
    }

    #[doc(hidden)]
    pub fn set_room(&mut self, now: Instant, space: impl Into<LogSpace>, is_over_quota: bool) {
        self.set_disk_space(now, space, is_over_quota)
    }
}

impl ChangeRefused {
    #[doc(hidden)]
    pub fn is_passing(&self) -> bool {
        self.is_retryable()
    }
}

impl ClusterClock {
    #[doc(hidden)]
    pub fn hear(&mut self, now: Instant, term: Term, time: ClusterTime) {
        self.observe_leader(now, term, time)
    }
}

impl Member {
    #[doc(hidden)]
    pub fn is_met(&self) -> bool {
        self.has_incarnation()
    }
}

impl Progress {
    #[doc(hidden)]
    pub fn under_way(&self) -> (usize, usize) {
        self.in_flight()
    }

    #[doc(hidden)]
    pub fn needs_behind(&self, now: Instant) -> Option<LogIndex> {
        self.retain_after(now)
    }

    #[doc(hidden)]
    pub fn is_sent(&self) -> Option<SnapshotId> {
        self.snapshot_in_flight()
    }
}

impl Sending {
    #[doc(hidden)]
    pub fn next_piece(&mut self, now: Instant) -> Option<(u64, usize)> {
        self.next_chunk(now)
    }

    #[doc(hidden)]
    pub fn look_after(&mut self, now: Instant, timeout: Duration) {
        self.check_timeout(now, timeout)
    }
}

impl Membership {
    #[doc(hidden)]
    pub const fn nobody() -> Membership {
        Membership::empty()
    }
}

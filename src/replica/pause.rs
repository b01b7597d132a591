//! The leader's part of `CLIENT PAUSE ... WRITE`: it logs the pause, and appends no batch while that lasts.
//!
//! Each node also parks its clients' writes once it has applied that entry; see
//! `node/frontend/waiting/pause.rs`. The leader drops the batches that were on their way, and their
//! gateways send them again.

use raftkv_base::types::{ClusterTime, Instant, LogIndex};
use raftkv_proto::empty_payload::EmptyPayload;
use raftkv_proto::entry::EntryKind;

use super::Replica;

/// A new leader looks for a pause among so many of its last entries. Few can follow one.
const SEARCHED_ENTRIES: usize = 4096;

impl Replica {
    /// When the pause ends, as of the end of this leader's log.
    #[inline]
    fn logged_pause(&mut self) -> ClusterTime {
        if let Some(until) = self.leading.get(&self.raft).paused_until {
            return until;
        }
        let log = self.raft.log();
        let unapplied =
            (self.last_applied().0 + 1..=log.last_index().0).rev().take(SEARCHED_ENTRIES);
        let logged = unapplied.filter_map(|index| log.entry(LogIndex(index))).find_map(|entry| {
            match EmptyPayload::of(entry) {
                Some(EmptyPayload::Pause(until)) => Some(until),
                _ => None,
            }
        });
        // Without one, the store has the last pause as soon as this leader has replayed its log.
        let until = logged.unwrap_or(self.outline().paused_until());
        let is_final = logged.is_some()
            || self.last_applied() >= self.raft.commit_index() && self.raft.is_ready();
        self.leading.get_mut(&self.raft).paused_until = is_final.then_some(until);
        until
    }

    /// Whether this leader must not append a batch now.
    #[inline]
    pub(super) fn is_paused(&mut self, now: Instant) -> bool {
        let until = self.logged_pause();
        let is_paused = until > ClusterTime::ZERO && until > self.raft.guess_cluster_time(now)
            || now < self.leading.get(&self.raft).drains_until;
        self.has_dropped_batch |= is_paused;
        is_paused
    }

    /// Whether a batch that a pause has dropped can now be sent again.
    #[inline]
    pub fn take_resumption(&mut self, now: Instant) -> bool {
        std::mem::take(&mut self.has_dropped_batch) && self.raft.is_leader() && !self.is_paused(now)
    }

    /// Logs a pause of `ms` from now, which never shortens an earlier one, or with `None` the end of a
    /// pause. If it returns no index, the caller must try again soon.
    pub fn log_pause(&mut self, now: Instant, ms: Option<u64>) -> Option<LogIndex> {
        if self.holds_batches() || self.is_log_reserved() {
            // Under a steady stream of scripts, the log would never be free otherwise.
            let until = now.after(raftkv_base::limits::LONG_WORK);
            self.leading.get_mut(&self.raft).drains_until = ms.map_or(Instant::ZERO, |_| until);
            return None;
        }
        let time = self.raft.guess_cluster_time(now);
        let until = ms.map_or(ClusterTime::ZERO, |ms| time.plus_ms(ms).max(self.logged_pause()));
        let payload = EmptyPayload::Pause(until).encode();
        let index =
            self.may_append().then(|| self.raft.propose(now, EntryKind::Empty, payload))??;
        self.leading.get_mut(&self.raft).paused_until = Some(until);
        Some(index)
    }
}

//! Discards old revisions, when a client asks for it and when they take too much memory.
//!
//! A compaction only moves [`Head::compacted`]. Later entries and writes then *sweep* the changes up to
//! that revision, a few at a time. The decision to compact depends only on replicated state, so every
//! node makes it at the same entry.

use raftkv_base::limits;
use raftkv_base::limits::scaled;

use super::{Head, Position};
use crate::state::scope::ETCD_DATES;
use crate::state::store::Store;

/// How often the revision is recorded with its time.
const DATE_INTERVAL_MS: i64 = limits::ETCD_HISTORY_MS as i64 / 20;

impl Head {
    pub(crate) fn compact(&mut self, revision: i64) {
        (self.compacted, self.swept) = (revision, 0);
    }
}

impl Store {
    /// Sweeps at most `limit` changes.
    pub(super) fn sweep_etcd(&mut self, head: &mut Head, limit: usize) {
        if head.swept < 0 {
            return;
        }
        // The changes of the compacted revision stay, so they need a count to continue at.
        let from = match head.swept {
            0 => Position::default(),
            swept => Position { revision: head.compacted, number: swept as u32 },
        };
        let changes = self.etcd_changes(from).take_while(|(at, _)| at.revision <= head.compacted);
        let changes: Vec<_> = changes.take(limit).map(|(at, key)| (at, key.to_vec())).collect();
        for (position, key) in &changes {
            self.sweep_etcd_change(head, *position, key);
            head.swept_through = head.swept_through.max(position.revision);
            head.swept += i64::from(position.revision == head.compacted);
        }
        if changes.len() < limit {
            head.swept = -1;
        }
    }

    /// Keeps ten minutes of revisions, unless they take more than a quarter of the memory limit, or more
    /// than a sixteenth while the store is nearly full.
    pub(super) fn compact_etcd_if_due(&mut self, head: &mut Head) {
        let old_revision = self.date_etcd_revision(head);
        let history = (head.bytes - head.live_bytes) as u64;
        let limit = if self.memory_limit > 0 { self.memory_limit } else { u64::MAX };
        if head.swept >= 0 || history <= (limit / 16).min(scaled(limits::ETCD_HISTORY_BYTES) as u64)
        {
            return;
        }
        let is_nearly_full = self.used_bytes() as u64 >= limit - limit / 8;
        let revision = match history > limit / if is_nearly_full { 16 } else { 4 } {
            true => head.revision - (head.revision - head.compacted) * 3 / 4,
            false => old_revision.unwrap_or(head.compacted),
        };
        if revision > head.compacted {
            head.compact(revision);
        }
    }

    /// Records the revision with the time, if that is due. It then returns a revision that is at least
    /// [`limits::ETCD_HISTORY_MS`] old, if there is one.
    fn date_etcd_revision(&mut self, head: &mut Head) -> Option<i64> {
        let now = self.clock().0.cast_signed();
        if now - head.dated_at < DATE_INTERVAL_MS {
            return None;
        }
        head.dated_at = now;
        self.set_internal(ETCD_DATES, &now.to_be_bytes(), Some(&head.revision.to_be_bytes()));
        let end = (now - limits::ETCD_HISTORY_MS as i64).max(0).to_be_bytes();
        let old = self.internals(ETCD_DATES, b"").take_while(|record| *record.key <= end[..]);
        let (last, record) = old.enumerate().last()?;
        let revision = record.value.first_chunk().copied().map(i64::from_be_bytes);
        self.remove_internal(ETCD_DATES, b"", last + 1);
        revision
    }
}

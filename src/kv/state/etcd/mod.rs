//! etcd's key space: keys with all their versions since the last compaction, and leases.
//!
//! Everything is in internal records, so snapshots, hashes, trials and the memory limit cover it
//! without knowing of it. A store whose clients have never written here has none of those records.
//!
//! A write adds its versions under the next revision, and then publishes that revision in the
//! [`Head`]. Reads and watches ignore later versions. The keys of an expired lease can therefore be
//! deleted over many entries, and still disappear in one revision.

mod compaction;
mod leases;
mod versions;

pub(crate) use leases::Lease;
use raftkv_base::limits;
use raftkv_base::types::ClusterTime;
pub use versions::{Position, Version};

use super::scope::{ETCD_CHANGES, ETCD_HEAD};
use super::store::Store;

/// A copy of a cluster continues at this many revisions for each millisecond since 2026, which is more
/// than its origin can have used. They stay below 10^14, which Lua prints exactly, until 2089.
const REVISIONS_A_MS: i64 = 50;
const EPOCH_MS: i64 = 1_767_225_600_000;

/// The least that a copy skips, in case a clock is wrong.
const SKIPPED_REVISIONS: i64 = 1_000_000_000;

/// The counters of the key space.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Head {
    /// The last published revision.
    pub revision: i64,
    /// The oldest revision that can be read, or -1 before the first compaction.
    pub compacted: i64,
    pub keys: i64,
    /// The memory of all versions, and of the newest ones of the keys that exist.
    pub bytes: i64,
    pub live_bytes: i64,
    /// The changes so far in the next revision.
    open_changes: i64,
    /// The lineage under which it was written, if that is a copy, or else 0.
    lineage: i64,
    /// By how much all leases have been extended for outages. Their deadlines do not include it.
    credit_ms: i64,
    /// How many changes of the revision `compacted` have been swept, or -1 if all have.
    swept: i64,
    /// The last revision of which a change has been swept.
    pub swept_through: i64,
    /// When a revision was last recorded with its time.
    dated_at: i64,
}

impl Head {
    /// The stored numbers, in order.
    fn numbers(&mut self) -> [&mut i64; 11] {
        [
            &mut self.revision,
            &mut self.compacted,
            &mut self.keys,
            &mut self.bytes,
            &mut self.live_bytes,
            &mut self.open_changes,
            &mut self.lineage,
            &mut self.credit_ms,
            &mut self.swept,
            &mut self.swept_through,
            &mut self.dated_at,
        ]
    }

    /// The first revision from which all changes are still stored.
    pub fn oldest_changes(&self) -> i64 {
        self.compacted.min(self.swept_through + 1)
    }

    /// The revision that a transaction sees: the next one if it has changed something.
    pub(crate) fn seen_revision(&self) -> i64 {
        self.revision + i64::from(self.open_changes > 0)
    }
}

impl Store {
    #[inline]
    pub(crate) fn has_etcd(&self) -> bool {
        self.count_in(ETCD_HEAD).0 > 0
    }

    pub fn etcd_head(&self) -> Head {
        let mut head = Head { revision: 1, compacted: -1, swept: -1, ..Head::default() };
        if let Some(record) = self.internal_record(ETCD_HEAD, b"") {
            let stored = record.value.as_chunks().0.iter().copied().map(i64::from_le_bytes);
            head.numbers().into_iter().zip(stored).for_each(|(field, number)| *field = number);
        }
        head
    }

    /// Runs `change`, and stores the head that it leaves.
    pub(crate) fn change_etcd<T>(&mut self, change: impl FnOnce(&mut Store, &mut Head) -> T) -> T {
        let before = self.etcd_head();
        let mut head = before;
        if head.lineage != self.copy_lineage.0.cast_signed() {
            self.begin_etcd_lineage(&mut head);
        }
        let result = change(self, &mut head);
        if head != before || !self.has_etcd() {
            self.set_etcd_head(head);
        }
        result
    }

    pub(crate) fn set_etcd_head(&mut self, mut head: Head) {
        self.set_internal(
            ETCD_HEAD,
            b"",
            Some(head.numbers().map(|it| it.to_le_bytes()).as_flattened()),
        );
    }

    /// The origin may have used later revisions. This skips them, and compacts, so that its watchers
    /// start again.
    fn begin_etcd_lineage(&mut self, head: &mut Head) {
        let since_epoch = self.unix_time(self.clock()).cast_signed() - EPOCH_MS;
        let by_clock =
            since_epoch.saturating_mul(REVISIONS_A_MS).min(10i64.pow(14) - 10i64.pow(12));
        head.revision = by_clock.max(head.revision + SKIPPED_REVISIONS);
        (head.lineage, head.open_changes) = (self.copy_lineage.0.cast_signed(), 0);
        head.swept_through = head.revision;
        head.compact(head.revision);
    }

    /// Publishes the next revision if it has changes. Sweeping then outpaces the writes.
    pub(crate) fn publish_etcd(&mut self, head: &mut Head) {
        head.revision = head.seen_revision();
        let changes = std::mem::take(&mut head.open_changes) as usize;
        self.sweep_etcd(head, limits::EXPIRE_KEYS.min(2 * changes));
    }

    /// Does an entry's share of ending leases and of compacting.
    #[inline(never)]
    pub(in crate::state) fn maintain_etcd(&mut self) {
        self.change_etcd(|store, head| {
            store.end_etcd_leases(head, limits::EXPIRE_KEYS);
            if store.count_in(ETCD_CHANGES).0 > 0 {
                store.compact_etcd_if_due(head);
            }
            store.sweep_etcd(head, limits::EXPIRE_KEYS);
        });
    }

    /// When [`Store::maintain_etcd`] next has work.
    #[inline(never)]
    pub(in crate::state) fn next_etcd_deadline(&self) -> Option<ClusterTime> {
        let head = self.etcd_head();
        let is_due = head.swept >= 0 || head.lineage != self.copy_lineage.0.cast_signed();
        if is_due { Some(self.clock()) } else { self.next_etcd_lease_deadline() }
    }
}

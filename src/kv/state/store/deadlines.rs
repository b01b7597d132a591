//! Sets the deadlines of keys, and removes the keys that have reached them.

use raftkv_base::types::{ClusterTime, Revision};

use super::super::current_key::on_key;
use super::super::history::{ChangeKind, Expiry};
use super::Store;
use crate::engine::record::{COLLECTION, NEVER};

impl Store {
    /// The number of expired keys that await removal. Counts at most `limit` keys past their own
    /// deadline, and at most `limits::COUNTED_DEAD_KEYS` keys of expired leases.
    pub fn dead(&self, limit: usize) -> usize {
        self.count_past_deadline(limit) + self.leases.dead_keys(self.clock).count()
    }

    pub(super) fn count_past_deadline(&self, limit: usize) -> usize {
        let first = self.deadlines.iter().take(limit);
        first.take_while(|(deadline, _)| *deadline <= self.expiry_clock()).count()
    }

    /// The number of stored keys that have a deadline, including expired ones.
    pub(crate) fn expiring(&self) -> usize {
        self.deadlines.len()
    }

    /// The soonest deadline still stored, even if it has passed. This is when
    /// `expire_due` next has work to do.
    pub fn next_deadline(&self) -> Option<ClusterTime> {
        let earliest = |a: Option<ClusterTime>, b| a.zip(b).map(|(a, b)| a.min(b)).or(a).or(b);
        let of_key = self.deadlines.first().map(|(deadline, _)| *deadline);
        let of_data = earliest(of_key, self.next_field_deadline()).filter(|_| !self.is_mirror());
        let of_garbage =
            (self.has_garbage() || self.history.is_amid_expiry()).then_some(self.clock);
        let of_etcd = self.has_etcd().then(|| self.next_etcd_deadline()).flatten();
        earliest(earliest(of_data, of_etcd), earliest(self.leases.next_deadline(), of_garbage))
    }

    /// Removes expired keys, soonest deadline first, then expired leases and their keys. Removes at
    /// most `limit` in total and returns the count. Each key gets its own revision, so that a
    /// watcher can tell which removals it has seen. It removes as many expired hash fields too.
    pub(crate) fn expire_due(&mut self, limit: usize) -> usize {
        self.sweep_pages(limit);
        let mut removed = 0;
        while removed < limit {
            let Some((deadline, _)) = self.deadlines.first() else {
                break;
            };
            if *deadline > self.expiry_clock() {
                break;
            }
            self.work.touch(0);
            let (deadline, key) = self.deadlines.first().cloned().expect("checked above");
            on_key("expire", &key, || {
                self.move_deadline(&key, deadline, NEVER);
                self.remove_expired(&key);
            });
            removed += 1;
            let is_partial = self.deadlines.first().is_some_and(|(next, _)| *next == deadline);
            self.note_expiry(Expiry::Deadline, is_partial);
        }
        while removed < limit
            && let Some(key) = self.next_expired_leased_key()
        {
            removed += 1;
            self.work.touch(0);
            if let Some(key) = &key {
                on_key("expire", key, || self.expire_leased(key));
            }
            self.note_expiry(Expiry::Lease, key.is_some());
        }
        if removed < limit && self.history.is_amid_expiry() {
            // A command has replaced the last keys of a group.
            [Expiry::Deadline, Expiry::Lease]
                .into_iter()
                .for_each(|it| self.note_expiry(it, false));
        }
        if self.has_field_deadlines() {
            self.expire_fields(limit);
        }
        removed
    }

    /// Keys that have expired together vanish at once for readers, so no commit separates their removals.
    #[inline]
    fn note_expiry(&mut self, expiry: Expiry, is_partial: bool) {
        if self.undo.is_none() {
            self.history.note_expiry(expiry, is_partial);
            self.commit();
        }
    }

    /// Removes a key whose lease has expired.
    pub(crate) fn expire_leased(&mut self, key: &[u8]) {
        match self.records.get(key).map(|record| record.deadline) {
            Some(deadline) => {
                self.move_deadline(key, deadline, NEVER);
                self.remove_expired(key);
            }
            // Only a snapshot produced elsewhere can attach a key that does not exist.
            None => self.leases.detach(key),
        }
    }

    /// Removes an expired key that is no longer in `deadlines`. Uses one revision.
    pub(super) fn remove_expired(&mut self, key: &[u8]) {
        self.remove_record(key).expect("each deadline has its record");
        self.expired += 1;
        self.revision = self.revision.next();
        self.log_change(ChangeKind::Expired, key, b"", None);
    }

    /// Sets or clears a live key's deadline, using one revision. A deadline in the past deletes the
    /// key. Returns `false` and changes nothing if the key does not exist.
    pub(crate) fn set_deadline(&mut self, key: &[u8], deadline: Option<ClusterTime>) -> bool {
        let (name, key) = (key, &*self.locate(key));
        let Some(handle) = self.seek_live(key) else {
            return false;
        };
        let reported_deadline = self.reported(deadline);
        let deadline = deadline.unwrap_or(NEVER);
        if deadline <= self.expiry_clock() {
            return self.delete(name);
        }
        self.revision = self.revision.next();
        self.hash_before_change(handle);
        let record = self.records.at(handle);
        if let Some(capture) = &mut self.capture {
            capture.before_change(record);
        }
        let before = record.deadline;
        self.records.set_deadline(
            handle,
            Revision(self.revision.0 | record.revision.0 & COLLECTION),
            deadline,
        );
        self.move_deadline(key, before, deadline);
        self.log_change(ChangeKind::Deadline, key, b"", reported_deadline);
        true
    }

    /// Keeps `deadlines` in step with a record whose deadline changed.
    #[inline]
    pub(super) fn move_deadline(&mut self, key: &[u8], before: ClusterTime, after: ClusterTime) {
        if before != after {
            self.replace_deadline(key, before, after);
        }
    }

    #[inline(never)]
    pub(super) fn replace_deadline(&mut self, key: &[u8], before: ClusterTime, after: ClusterTime) {
        self.count_key(key, 0, isize::from(after != NEVER) - isize::from(before != NEVER));
        if before != NEVER {
            let was_there = self.deadlines.remove(&(before, Box::from(key)));
            assert!(was_there, "each record with a deadline is in the set");
            self.records.holes().note_freed(key.len());
            self.content_bytes -= key.len();
            self.counts.expiring_key_bytes -= key.len();
        }
        if after != NEVER {
            self.deadlines.insert((after, Box::from(key)));
            self.records.holes().note_allocated(key.len());
            self.content_bytes += key.len();
            self.counts.expiring_key_bytes += key.len();
        }
    }
}

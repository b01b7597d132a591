//! Decides when the leader appends an entry to expire keys.
//!
//! No node expires a key by its own clock. A key expires when an entry with a later timestamp is
//! applied, so all nodes expire it at the same index.

use bytes::Bytes;

use super::Replica;
use crate::limits;
use crate::proto::entry::EntryKind;
use crate::testing::{Mark, reached};
use crate::types::{ClusterTime, CommandSet, Instant, LogIndex};

impl Replica {
    /// Whether this node has to let keys expire: it leads, and no entry is on its way that would
    /// move the clock anyway. A leader that can append nothing (its log is full, it hands over)
    /// must not want a tick for it: a deadline that stays in the past has the driver spin.
    pub(super) fn is_timekeeper(&self) -> bool {
        let may_append = self.raft.is_ready() && self.raft.accepts_proposals();
        may_append && self.raft.log().last_index() == self.last_applied()
    }

    /// When the leader must show the leases that it is still serving.
    fn next_lease_tick(&self) -> Option<ClusterTime> {
        let tick_ms = self.store().lease_tick_ms()?;
        (self.machine.command_set() >= CommandSet::SECOND)
            .then(|| self.store().clock().plus_ms(tick_ms))
    }

    /// The next cluster time that needs an entry.
    fn next_time_to_log(&self) -> Option<ClusterTime> {
        let deadline = self.store().next_deadline()?;
        Some(self.next_lease_tick().map_or(deadline, |tick| tick.min(deadline)))
    }

    /// When the next key's deadline comes, for the timekeeper.
    pub fn expiry_deadline(&self, now: Instant) -> Instant {
        match self.next_time_to_log() {
            Some(deadline) if self.is_timekeeper() && !self.holds_batches() => {
                now.after(self.raft.until(now, deadline))
            }
            _ => Instant::NEVER,
        }
    }

    /// The next key's deadline has come: the timekeeper appends an empty entry, whose time shows
    /// it to every node.
    pub fn expire_keys(&mut self, now: Instant) {
        self.raft.logs_leader_seen = self.next_lease_tick().is_some();
        // Held batches will carry the time themselves.
        let is_free = |_: &_| !self.holds_batches() && !self.is_in_trial();
        let Some(deadline) = self.next_time_to_log().filter(is_free) else {
            return;
        };
        let is_due = self.raft.cluster_time(now).is_some_and(|time| time >= deadline);
        if is_due && self.is_timekeeper() {
            reached(Mark::ExpiryEntry);
            self.raft.propose(now, EntryKind::Empty, Bytes::new());
        }
        if deadline <= self.machine.store().clock() {
            self.remove_dead_keys(now);
        }
    }

    /// Applying one entry removes only some of the dead keys, and one entry may carry more writes
    /// that give a key its time to live: so entries are appended for those that are left, however
    /// many others are on their way.
    pub(super) fn remove_dead_keys(&mut self, now: Instant) {
        let dead = self.machine.store().dead(limits::EXPIRE_KEYS * limits::EXPIRY_ENTRIES);
        let last = self.raft.log().last_index().0;
        let under_way = last.saturating_sub(self.last_applied().0);
        for _ in under_way..(dead / limits::EXPIRE_KEYS) as u64 {
            if !self.raft.is_ready() || !self.raft.accepts_proposals() {
                return;
            }
            self.raft.propose(now, EntryKind::Empty, Bytes::new());
        }
    }

    /// The next key's deadline, where it is long past and no entry that was applied has said so.
    pub fn overdue(&self, now: Instant) -> Option<ClusterTime> {
        let store = self.machine.store();
        let (deadline, clock) = match store.has_savepoint() {
            true => (store.totals().next_deadline, store.totals().clock),
            false => (store.next_deadline(), store.clock()),
        };
        let deadline = deadline.filter(|deadline| clock < *deadline)?;
        let overdue = ClusterTime(deadline.0.saturating_add(limits::EXPIRY_OVERDUE_MS));
        let is_overdue = self.raft.cluster_time(now).is_some_and(|time| time >= overdue);
        is_overdue.then_some(deadline)
    }

    /// Whether reads need an entry that expires keys, which must wait for a script.
    #[inline]
    pub fn is_expiry_blocked(&self, now: Instant) -> bool {
        self.is_log_reserved()
            && self.overdue(now).is_some_and(|deadline| self.raft.log().last_time() < deadline)
    }

    /// For reads that are about to be given an index: where a key's deadline is long past and no
    /// entry has said so, the leader has stood still (its machine slept, say), and what it has
    /// applied is a state of before. They wait for an entry with the time of now: the last one,
    /// which is appended if need be. 0 where nothing is overdue.
    pub fn expire_overdue(&mut self, now: Instant) -> LogIndex {
        let Some(deadline) = self.overdue(now).filter(|_| self.raft.accepts_proposals()) else {
            return LogIndex::ZERO;
        };
        reached(Mark::ReadAwaitsExpiry);
        if self.raft.log().last_time() < deadline {
            self.raft.propose(now, EntryKind::Empty, Bytes::new());
        }
        self.raft.log().last_index()
    }
}

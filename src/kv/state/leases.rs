//! Leases, modelled on etcd's: groups of keys that expire together.
//!
//! A lease expires by the store's clock. Its keys become invisible at once and are removed a few
//! per entry. Few keys have a lease, so attachments are in a separate table instead of each record.
//!
//! The locks that `ACQUIRE` has made without a lease are in the same table, under [`NO_LEASE`]. A write
//! that would detach a key therefore also ends its being a lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftkv_base::limits;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::recount;
use raftkv_base::types::{ClusterTime, LeaseId, Revision};
use raftkv_commands::error::CommandError;
use raftkv_proto::empty_payload::EmptyPayload;
use raftkv_proto::entry::Entry;

use super::sections::{Captured, Row, fold, take_number};
use super::store::Store;
use crate::engine::relocation::{Budget, Cursor};

/// The estimated overhead of a lease, and of an attached key beyond one copy of its bytes.
const LEASE_BYTES: usize = 160;
const ATTACHED_BYTES: usize = 96;

/// No lease has this ID.
const NO_LEASE: LeaseId = LeaseId(0);

/// One lease.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Lease {
    /// The lifetime from the grant or the last keepalive.
    pub(crate) ttl_ms: u64,
    /// When the lease expires, by the cluster clock.
    pub deadline: ClusterTime,
    /// The attached keys, in order.
    pub(crate) keys: BTreeSet<Arc<[u8]>>,
}

/// All leases.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Leases {
    /// Shared copy-on-write with a snapshot in progress.
    table: BTreeMap<LeaseId, Arc<Lease>>,
    /// Soonest deadline first.
    by_deadline: BTreeSet<(ClusterTime, LeaseId)>,
    by_key: BTreeMap<Arc<[u8]>, LeaseId>,
    bytes: usize,
    /// The keys of [`NO_LEASE`], and their size. That has a limit of its own.
    unleased: (Arc<Lease>, usize),
    /// A running digest of all lease changes.
    folded: u64,
    /// How to revert the changes since the savepoint, and `folded` at that time.
    undo: Option<(Vec<Undo>, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Undo {
    Granted(LeaseId),
    Moved(LeaseId, ClusterTime),
    Ended(LeaseId, u64, ClusterTime),
    Attached(Arc<[u8]>),
    Detached(Arc<[u8]>, LeaseId),
}

impl Leases {
    /// The number of leases, including expired ones that await removal.
    pub fn count(&self) -> usize {
        self.table.len()
    }

    /// The number of attached keys, including expired ones.
    #[cfg(test)]
    pub(crate) fn keys(&self) -> usize {
        self.by_key.len()
    }

    /// The estimated memory use in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Looks up a lease that has not expired.
    pub fn get(&self, id: LeaseId, now: ClusterTime) -> Option<&Lease> {
        self.table.get(&id).map(Arc::as_ref).filter(|lease| lease.deadline > now)
    }

    /// The IDs of unexpired leases, in ascending order.
    pub fn ids(&self, now: ClusterTime) -> impl Iterator<Item = LeaseId> {
        let live =
            move |(id, lease): (&LeaseId, &Arc<Lease>)| (lease.deadline > now).then_some(*id);
        self.table.iter().filter_map(live)
    }

    /// The lease that a key is attached to.
    pub fn of_key(&self, key: &[u8]) -> Option<LeaseId> {
        self.by_key.get(key).copied().filter(|id| *id != NO_LEASE)
    }

    /// Whether a key has a lease, or `ACQUIRE` has made it.
    pub(crate) fn is_lock(&self, key: &[u8]) -> bool {
        self.by_key.contains_key(key)
    }

    /// The row that has the keys of `id`, and the size that they count towards.
    fn row(&mut self, id: LeaseId) -> (&mut Arc<Lease>, &mut usize) {
        match id {
            NO_LEASE => (&mut self.unleased.0, &mut self.unleased.1),
            _ => (self.table.get_mut(&id).expect("a key's lease is in the table"), &mut self.bytes),
        }
    }

    /// Whether the lease is in the table, even if it has expired.
    pub(crate) fn contains(&self, id: LeaseId) -> bool {
        self.table.contains_key(&id)
    }

    /// A digest of all lease changes, or 0 if there has never been a lease.
    pub(crate) fn digest(&self) -> u64 {
        self.folded
    }

    pub(crate) fn open_savepoint(&mut self) {
        self.undo = Some((Vec::new(), self.folded));
    }

    pub(crate) fn roll_back(&mut self) {
        let (log, folded) = self.undo.take().expect("a savepoint is open");
        for step in log.into_iter().rev() {
            match step {
                Undo::Granted(id) => self.end(id),
                Undo::Moved(id, deadline) => self.move_deadline(id, deadline),
                Undo::Ended(id, ttl_ms, deadline) => self.grant(id, ttl_ms, deadline),
                Undo::Attached(key) => self.detach(&key),
                Undo::Detached(key, id) => self.attach(&key, id),
            }
        }
        self.folded = folded;
    }

    fn remember(&mut self, step: Undo) {
        if let Some((log, _)) = &mut self.undo {
            log.push(step);
        }
    }

    /// The soonest deadline, including those of expired leases that await removal.
    pub(crate) fn next_deadline(&self) -> Option<ClusterTime> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Whether the key's lease has expired.
    #[inline]
    pub(crate) fn is_dead(&self, key: &[u8], now: ClusterTime) -> bool {
        // Usually no lease has expired, which saves the lookup.
        let any_expired = self.next_deadline().is_some_and(|deadline| deadline <= now);
        any_expired && self.has_expired_lease(key, now)
    }

    #[inline(never)]
    fn has_expired_lease(&self, key: &[u8], now: ClusterTime) -> bool {
        self.of_key(key).is_some_and(|id| self.table[&id].deadline <= now)
    }

    /// The keys of expired leases. [`limits::COUNTED_DEAD_KEYS`] limits both the leases visited and
    /// the keys returned.
    pub(crate) fn dead_keys(&self, now: ClusterTime) -> impl Iterator<Item = &Arc<[u8]>> {
        let first = self.by_deadline.iter().take(limits::COUNTED_DEAD_KEYS);
        let expired = first.take_while(move |(deadline, _)| *deadline <= now);
        expired.flat_map(|(_, id)| &self.table[id].keys).take(limits::COUNTED_DEAD_KEYS)
    }

    /// Creates a lease. `id` must be unused.
    fn grant(&mut self, id: LeaseId, ttl_ms: u64, deadline: ClusterTime) {
        let lease = Lease { ttl_ms, deadline, keys: BTreeSet::new() };
        let before = self.table.insert(id, Arc::new(lease));
        assert!(before.is_none(), "the caller checked that the ID is unused");
        self.by_deadline.insert((deadline, id));
        self.bytes += LEASE_BYTES;
        self.folded = fold(self.folded, id.0 ^ deadline.0);
        self.remember(Undo::Granted(id));
    }

    /// Changes a lease's deadline.
    fn move_deadline(&mut self, id: LeaseId, deadline: ClusterTime) {
        let lease = self.table.get_mut(&id).expect("the caller checked that the lease exists");
        let lease = Arc::make_mut(lease);
        self.by_deadline.remove(&(lease.deadline, id));
        let before = std::mem::replace(&mut lease.deadline, deadline);
        self.remember(Undo::Moved(id, before));
        self.by_deadline.insert((deadline, id));
        self.folded = fold(self.folded, id.0 ^ deadline.0);
    }

    /// Removes a lease that has no keys.
    fn end(&mut self, id: LeaseId) {
        let lease = self.table.remove(&id).expect("the caller checked that the lease exists");
        assert!(lease.keys.is_empty(), "a lease's keys must be detached first");
        self.by_deadline.remove(&(lease.deadline, id));
        self.bytes -= LEASE_BYTES;
        self.folded = fold(self.folded, id.0);
        self.remember(Undo::Ended(id, lease.ttl_ms, lease.deadline));
    }

    fn attach(&mut self, key: &[u8], id: LeaseId) {
        self.detach(key);
        let key: Arc<[u8]> = key.into();
        self.folded = fold(self.folded, id.0 ^ u64::from(crc32fast::hash(&key)) << 32);
        let (lease, bytes) = self.row(id);
        *bytes += ATTACHED_BYTES + key.len();
        Arc::make_mut(lease).keys.insert(key.clone());
        self.remember(Undo::Attached(key.clone()));
        self.by_key.insert(key, id);
    }

    /// Detaches a key that was overwritten or removed.
    #[inline]
    pub(crate) fn detach(&mut self, key: &[u8]) {
        if !self.by_key.is_empty() {
            self.detach_if_attached(key);
        }
    }

    #[inline(never)]
    fn detach_if_attached(&mut self, key: &[u8]) {
        let Some((shared, id)) = self.by_key.remove_entry(key) else { return };
        self.remember(Undo::Detached(shared, id));
        let (lease, bytes) = self.row(id);
        Arc::make_mut(lease).keys.remove(key);
        *bytes -= ATTACHED_BYTES + key.len();
        self.folded = fold(self.folded, id.0 ^ u64::from(crc32fast::hash(key)) << 32);
    }

    /// Detaches every key. Returns an iterator that frees them one by one and yields their sizes.
    pub(crate) fn detach_all(&mut self) -> impl Iterator<Item = usize> + Send + use<> {
        let by_key = std::mem::take(&mut self.by_key);
        let mut with_keys = BTreeSet::new();
        for (key, id) in &by_key {
            *self.row(*id).1 -= ATTACHED_BYTES + key.len();
            self.folded = fold(self.folded, id.0);
            with_keys.insert(*id);
            self.remember(Undo::Detached(key.clone(), *id));
        }
        let mut emptied = Vec::new();
        for id in with_keys {
            let (lease, _) = self.row(id);
            // Replace the lease: `Arc::make_mut` would copy a shared one only to empty it.
            let (ttl_ms, deadline) = (lease.ttl_ms, lease.deadline);
            let keyless = Arc::new(Lease { ttl_ms, deadline, keys: BTreeSet::new() });
            emptied.push(std::mem::replace(lease, keyless));
        }
        let attached = emptied.into_iter().filter_map(Arc::into_inner).flat_map(|lease| lease.keys);
        by_key.into_keys().chain(attached).map(|key| key.len())
    }

    /// A copy-on-write view of the leases for a snapshot. Copies no keys.
    pub(crate) fn captured(&self) -> Captured<Lease> {
        let leases = self.table.iter().map(|(id, lease)| (id.0, Arc::clone(lease)));
        let unleased = (self.unleased.1 > 0).then(|| (NO_LEASE.0, Arc::clone(&self.unleased.0)));
        Captured::new(self.folded, unleased.into_iter().chain(leases))
    }

    /// Restores one snapshot section. Returns `None` if it is malformed, possibly after restoring
    /// part of it.
    pub(crate) fn restore(&mut self, mut section: &[u8]) -> Option<()> {
        let rest = &mut section;
        let folded = take_number(rest)?;
        while !rest.is_empty() {
            let id = LeaseId(take_number(rest)?);
            let (ttl_ms, deadline) = (take_number(rest)?, ClusterTime(take_number(rest)?));
            let numbers = 1..=i64::MAX as u64;
            let is_valid = numbers.contains(&id.0) && numbers.contains(&ttl_ms);
            if is_valid && !self.contains(id) && self.table.len() < limits::LEASES {
                self.grant(id, ttl_ms, deadline);
            } else if (id, ttl_ms) != (NO_LEASE, 0) {
                return None;
            }
            for _ in 0..take_number(rest)? {
                let length = usize::try_from(take_number(rest)?).ok()?;
                let key = rest.split_off(..length)?;
                if self.is_lock(key) || key.len() > limits::KEY_BYTES + super::scope::PREFIX_BYTES {
                    return None;
                }
                self.attach(key, id);
            }
        }
        self.folded = folded;
        Some(())
    }

    pub(crate) fn recount(&self, is_stored: impl Fn(&[u8]) -> bool) {
        let by_deadline = self.table.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
        recount::same("the index of leases", &self.by_deadline, &by_deadline);
        let rows = self.table.iter().chain([(&NO_LEASE, &self.unleased.0)]);
        let attached = rows.flat_map(|(id, it)| it.keys.iter().map(|key| (key.clone(), *id)));
        recount::same("the index of attached keys", &self.by_key, &attached.collect());
        recount::holds("each attached key exists", self.by_key.keys().all(|key| is_stored(key)));
        let key_bytes: usize = self.by_key.keys().map(|key| ATTACHED_BYTES + key.len()).sum();
        let bytes = self.bytes + self.unleased.1;
        recount::same("the size of the leases", bytes, self.count() * LEASE_BYTES + key_bytes);
    }
}

/// How far the leases have been copied to new allocations.
#[derive(Clone, Default, Debug)]
pub(crate) struct Relocation {
    by_key: Cursor<Arc<[u8]>>,
    table: Cursor<LeaseId>,
    by_deadline: Cursor<(ClusterTime, LeaseId)>,
}

impl Leases {
    /// Copies the next entries for compaction. Returns whether all have been copied.
    pub(crate) fn relocate(&mut self, at: &mut Relocation, budget: &mut Budget) -> bool {
        at.by_key.relocate_map(&mut self.by_key, budget, |key, id| {
            let key: Arc<[u8]> = key[..].into();
            let lease = self.table.get_mut(id).unwrap_or(&mut self.unleased.0);
            Arc::make_mut(lease).keys.replace(key.clone());
            (key.clone(), *id, key.len())
        }) && at.table.relocate_map(&mut self.table, budget, |id, lease| {
            (*id, Arc::new(Lease::clone(lease)), lease.keys.len() * ATTACHED_BYTES)
        }) && at.by_deadline.relocate_set(&mut self.by_deadline, budget, |_| 0)
    }
}

impl Row for Lease {
    fn encode(&self, id: u64, out: &mut Vec<u8>) {
        for number in [id, self.ttl_ms, self.deadline.0, self.keys.len() as u64] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for key in &self.keys {
            out.extend_from_slice(&(key.len() as u64).to_le_bytes());
            out.extend_from_slice(key);
        }
    }
}

impl Store {
    /// The leases.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Grants a lease that expires at `deadline`. Without an `id`, a new revision serves as its ID.
    ///
    /// # Errors
    /// The ID is in use, or there are already [`limits::LEASES`] leases.
    pub(crate) fn grant_lease(
        &mut self,
        id: Option<LeaseId>,
        ttl_ms: u64,
        deadline: ClusterTime,
    ) -> Result<LeaseId, CommandError> {
        if id.is_some_and(|id| self.leases.get(id, self.clock()).is_some()) {
            return Err(CommandError::LeaseExists);
        }
        let is_present = id.is_some_and(|id| self.leases.contains(id));
        if self.leases.table.len() >= limits::LEASES && !is_present {
            return Err(CommandError::TooManyLeases);
        }
        if let Some(id) = id {
            self.remove_expired_lease(id);
        }
        let id = id.unwrap_or_else(|| {
            loop {
                let id = LeaseId(self.take_revision().0);
                if !self.leases.contains(id) {
                    break id;
                }
            }
        });
        self.leases.grant(id, ttl_ms, deadline);
        Ok(id)
    }

    /// Removes an expired lease and its keys, if it is still stored. Clients cannot distinguish it
    /// from a lease that was already removed.
    fn remove_expired_lease(&mut self, id: LeaseId) {
        if !self.leases.contains(id) {
            return;
        }
        while let Some(key) = self.leases.table[&id].keys.first().cloned() {
            self.work().touch(key.len());
            self.expire_leased(&key);
        }
        self.leases.end(id);
    }

    /// Restarts the lease's TTL and returns it in milliseconds.
    ///
    /// # Errors
    /// There is no such lease.
    pub(crate) fn keep_lease_alive(&mut self, id: LeaseId) -> Result<u64, CommandError> {
        let now = self.clock();
        let lease = self.leases.get(id, now).ok_or(CommandError::NoLease)?;
        let ttl_ms = lease.ttl_ms;
        self.leases.move_deadline(id, ClusterTime(now.0.saturating_add(ttl_ms)));
        Ok(ttl_ms)
    }

    /// How often the leader logs the time while leases exist, so that a longer gap in the log
    /// proves an outage. The interval shrinks as the next lease nears its end.
    pub fn lease_tick_ms(&self) -> Option<u64> {
        let deadlines = [self.leases.next_deadline(), self.next_etcd_lease_deadline()];
        let left_ms = deadlines.into_iter().flatten().min()?.0.saturating_sub(self.clock().0);
        Some(
            (left_ms / limits::LEASE_TICK_SHARE)
                .clamp(limits::LEASE_TICK_MS_MIN, limits::LEASE_TICK_MS_MAX),
        )
    }

    /// Extends every lease by the time before `entry` in which no keepalive could be accepted.
    /// Must be called before the clock advances to the entry.
    pub(crate) fn credit_leases(&mut self, entry: &Entry, is_new_term: bool) {
        let Some(tick_ms) = self.lease_tick_ms() else { return };
        let last_entry = self.clock();
        let is_exact = self.command_set().credits_exact_outages();
        let (since, min_outage_ms) = match (is_exact, is_new_term, EmptyPayload::of(entry)) {
            (false, false, _) => return,
            (false, true, _) => (last_entry, limits::LEASE_OUTAGE_MS),
            // A leader that was reachable but logged no tick was not committing either.
            (_, true, Some(EmptyPayload::LeaderLastSeen(seen))) => {
                (seen.clamp(last_entry, last_entry.plus_ms(tick_ms)), 1)
            }
            (_, true, _) => (last_entry, 1),
            // The same leader resumes after a pause or a stalled disk.
            (_, false, _) => (last_entry.plus_ms(tick_ms), limits::LEASE_OUTAGE_MS),
        };
        let outage_ms =
            Some(entry.time.0.saturating_sub(since.0)).filter(|it| *it >= min_outage_ms);
        let paused_ms = self.paused_until.min(entry.time).0.saturating_sub(last_entry.0);
        let (since, outage_ms) = match outage_ms.unwrap_or(0) {
            outage_ms if paused_ms == 0 => (since, outage_ms),
            outage_ms => (last_entry, (paused_ms + outage_ms).min(entry.time.0 - last_entry.0)),
        };
        if outage_ms == 0 || is_on(Mutation::LeaseCountsOutage) {
            return;
        }
        self.credit_etcd_leases(outage_ms);
        let live = self.leases.table.iter().filter(|(_, lease)| lease.deadline > since);
        let moved: Vec<_> =
            live.map(|(id, lease)| (*id, lease.deadline.plus_ms(outage_ms))).collect();
        moved.into_iter().for_each(|(id, deadline)| self.leases.move_deadline(id, deadline));
    }

    /// Revokes a lease and deletes its live keys, using one revision each. Returns their number.
    ///
    /// # Errors
    /// There is no such lease.
    pub(crate) fn revoke_lease(&mut self, id: LeaseId) -> Result<usize, CommandError> {
        let lease = self.leases.get(id, self.clock()).ok_or(CommandError::NoLease)?;
        let keys: Vec<Arc<[u8]>> = lease.keys.iter().cloned().collect();
        let deleted = keys.iter().filter(|key| self.delete_stored(key)).count();
        // A key past its own deadline is left for normal expiry, so it is only detached.
        keys.iter().for_each(|key| self.leases.detach(key));
        self.leases.end(id);
        Ok(deleted)
    }

    /// Whether one more key can be attached to the lease.
    ///
    /// # Errors
    /// The lease does not exist, or the per-lease or total limit on keys is reached.
    pub(crate) fn may_attach(&self, key: &[u8], id: LeaseId) -> Result<(), CommandError> {
        let lease = self.leases.get(id, self.clock()).ok_or(CommandError::NoLease)?;
        let is_present = lease.keys.contains(&*self.locate(key));
        let bytes = self.leases.bytes + ATTACHED_BYTES + key.len();
        let is_full = lease.keys.len() >= limits::LEASE_KEYS || bytes > limits::LEASES_BYTES;
        if is_full && !is_present { Err(CommandError::TooManyLeasedKeys) } else { Ok(()) }
    }

    /// The lease of `from`, after checking that `to` can replace it there.
    ///
    /// # Errors
    /// `to` is longer and would exceed the total size limit of leases.
    pub(crate) fn may_take_over(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> Result<Option<LeaseId>, CommandError> {
        let more = to.len().saturating_sub(from.len());
        match self.leases.of_key(&self.locate(from)) {
            Some(_) if more > 0 && self.leases.bytes + more > limits::LEASES_BYTES => {
                Err(CommandError::TooManyLeasedKeys)
            }
            lease => Ok(lease),
        }
    }

    /// Like [`set`](Store::set), for a command that keeps the key's `deadline`. It keeps the lease too.
    #[inline]
    pub(crate) fn edit(
        &mut self,
        key: &[u8],
        value: &[u8],
        deadline: Option<ClusterTime>,
    ) -> Revision {
        let may_keep = !self.leases.by_key.is_empty() && self.command_set().keeps_leases();
        let lease = may_keep.then(|| self.leases.of_key(&self.locate(key))).flatten();
        let lease = lease.filter(|_| self.contains(key));
        let revision = self.set(key, value, deadline);
        lease.inspect(|id| self.attach(key, *id));
        revision
    }

    /// Does to a stored key's lease exactly what [`edit`](Store::edit) does. The digest covers each
    /// attachment, and one node may copy a value that another changes in place.
    pub(super) fn note_edit_in_place(&mut self, stored: &[u8]) {
        match self.leases.of_key(stored).filter(|_| self.command_set().keeps_leases()) {
            Some(id) => self.leases.attach(stored, id),
            None => self.leases.detach(stored),
        }
    }

    /// Attaches a key if it is live. The caller must check [`may_attach`](Store::may_attach) first.
    pub(crate) fn attach(&mut self, key: &[u8], id: LeaseId) {
        if self.contains(key) {
            self.leases.attach(&self.locate(key), id);
        }
    }

    /// Records that `ACQUIRE` has made a key without a lease.
    pub(crate) fn note_lock(&mut self, key: &[u8]) {
        let bytes = self.leases.unleased.1 + ATTACHED_BYTES + key.len();
        if self.command_set().records_locks() && bytes <= limits::UNLEASED_LOCKS_BYTES {
            self.attach(key, NO_LEASE);
        }
    }

    /// The next key of an expired lease. Returns `Some(None)` after removing an expired lease that
    /// has no keys left.
    pub(crate) fn next_expired_leased_key(&mut self) -> Option<Option<Arc<[u8]>>> {
        let first = self.leases.by_deadline.first().copied();
        let (_, id) = first.filter(|(deadline, _)| *deadline <= self.clock())?;
        let key = self.leases.table[&id].keys.first().cloned();
        if key.is_none() {
            self.leases.end(id);
        }
        Some(key)
    }
}

impl raftkv_commands::StoreView for Store {
    fn command_set(&self) -> raftkv_base::types::CommandSet {
        Store::command_set(self)
    }

    fn lease_keys(&self, lease: LeaseId) -> Box<dyn Iterator<Item = (u8, &[u8])> + '_> {
        let lease = self.leases().get(lease, self.clock());
        Box::new(lease.into_iter().flat_map(|lease| &lease.keys).map(|key| self.split(key)))
    }
}

#[cfg(test)]
#[path = "leases_tests.rs"]
mod tests;

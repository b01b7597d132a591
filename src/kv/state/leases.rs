//! Leases, modelled on etcd's: groups of keys that expire together.
//!
//! A lease expires by the store's clock. Its keys become invisible at once and are removed a few
//! per entry. Few keys have a lease, so attachments are in a separate table instead of each record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::sections::{Captured, Row, fold, take_number};
use super::store::Store;
use crate::kv::error::CommandError;
use crate::limits;
use crate::proto::clock_note::ClockNote;
use crate::proto::entry::Entry;
use crate::types::{ClusterTime, CommandSet, LeaseId};

/// What a lease, and a key that is attached to one, are estimated to take beside the key's bytes,
/// which stand here once.
const LEASE_BYTES: usize = 160;
const ATTACHED_BYTES: usize = 96;

/// One lease.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lease {
    /// How long it lasts from when it was granted or kept alive.
    pub ttl_ms: u64,
    /// When it ends, by the cluster clock.
    pub deadline: ClusterTime,
    /// The keys that end with it, in order.
    pub keys: BTreeSet<Arc<[u8]>>,
}

/// All leases.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Leases {
    /// A snapshot that is being taken shares them as they were: who changes then makes a copy.
    table: BTreeMap<LeaseId, Arc<Lease>>,
    /// The one that ends first comes first.
    by_deadline: BTreeSet<(ClusterTime, LeaseId)>,
    by_key: BTreeMap<Arc<[u8]>, LeaseId>,
    bytes: usize,
    /// Changes with everything that happens to a lease.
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
    /// How many there are, some of them perhaps over.
    pub fn count(&self) -> usize {
        self.table.len()
    }

    /// How many keys are attached, the dead ones included.
    pub fn keys(&self) -> usize {
        self.by_key.len()
    }

    /// An estimate of the memory that all this takes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// A lease that has not ended.
    pub fn get(&self, id: LeaseId, now: ClusterTime) -> Option<&Lease> {
        self.table.get(&id).map(Arc::as_ref).filter(|lease| lease.deadline > now)
    }

    /// The leases that have not ended, in the order of their numbers.
    pub fn ids(&self, now: ClusterTime) -> impl Iterator<Item = LeaseId> {
        let living =
            move |(id, lease): (&LeaseId, &Arc<Lease>)| (lease.deadline > now).then_some(*id);
        self.table.iter().filter_map(living)
    }

    /// The lease that a key is attached to.
    pub fn of_key(&self, key: &[u8]) -> Option<LeaseId> {
        self.by_key.get(key).copied()
    }

    /// Whether there is a lease of this number, though it may have ended.
    pub(in crate::kv) fn contains(&self, id: LeaseId) -> bool {
        self.table.contains_key(&id)
    }

    /// A number that differs where something else happened to a lease; 0 where there never was one.
    pub(in crate::kv) fn digest(&self) -> u64 {
        self.folded
    }

    pub(in crate::kv) fn open_savepoint(&mut self) {
        self.undo = Some((Vec::new(), self.folded));
    }

    pub(in crate::kv) fn roll_back(&mut self) {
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

    /// When the next one ends, or ended whose keys are not all removed.
    pub(in crate::kv) fn next_deadline(&self) -> Option<ClusterTime> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Whether the key's lease has ended.
    #[inline]
    pub(in crate::kv) fn is_dead(&self, key: &[u8], now: ClusterTime) -> bool {
        // As a rule none has, and nothing is looked up.
        let has_ended = self.next_deadline().is_some_and(|deadline| deadline <= now);
        has_ended && self.of_key(key).is_some_and(|id| self.table[&id].deadline <= now)
    }

    /// The keys of leases that have ended: the first [`limits::COUNTED_DEAD_KEYS`] of the first so
    /// many.
    pub(in crate::kv) fn dead_keys(&self, now: ClusterTime) -> impl Iterator<Item = &Arc<[u8]>> {
        let first = self.by_deadline.iter().take(limits::COUNTED_DEAD_KEYS);
        let ended = first.take_while(move |(deadline, _)| *deadline <= now);
        ended.flat_map(|(_, id)| &self.table[id].keys).take(limits::COUNTED_DEAD_KEYS)
    }

    /// Begins a lease under a number that none has.
    fn grant(&mut self, id: LeaseId, ttl_ms: u64, deadline: ClusterTime) {
        let lease = Lease { ttl_ms, deadline, keys: BTreeSet::new() };
        let before = self.table.insert(id, Arc::new(lease));
        assert!(before.is_none(), "its caller has looked whether there is one");
        self.by_deadline.insert((deadline, id));
        self.bytes += LEASE_BYTES;
        self.folded = fold(self.folded, id.0 ^ deadline.0);
        self.remember(Undo::Granted(id));
    }

    /// The lease ends at `deadline` instead.
    fn move_deadline(&mut self, id: LeaseId, deadline: ClusterTime) {
        let lease = self.table.get_mut(&id).expect("its caller has looked whether there is one");
        let lease = Arc::make_mut(lease);
        self.by_deadline.remove(&(lease.deadline, id));
        let before = std::mem::replace(&mut lease.deadline, deadline);
        self.remember(Undo::Moved(id, before));
        self.by_deadline.insert((deadline, id));
        self.folded = fold(self.folded, id.0 ^ deadline.0);
    }

    /// Forgets a lease that no key is attached to.
    fn end(&mut self, id: LeaseId) {
        let lease = self.table.remove(&id).expect("its caller has looked whether there is one");
        assert!(lease.keys.is_empty(), "its keys went before");
        self.by_deadline.remove(&(lease.deadline, id));
        self.bytes -= LEASE_BYTES;
        self.folded = fold(self.folded, id.0);
        self.remember(Undo::Ended(id, lease.ttl_ms, lease.deadline));
    }

    fn attach(&mut self, key: &[u8], id: LeaseId) {
        self.detach(key);
        let key: Arc<[u8]> = key.into();
        self.bytes += ATTACHED_BYTES + key.len();
        self.folded = fold(self.folded, id.0 ^ u64::from(crc32fast::hash(&key)) << 32);
        let lease = self.table.get_mut(&id).expect("its caller has looked whether there is one");
        Arc::make_mut(lease).keys.insert(key.clone());
        self.remember(Undo::Attached(key.clone()));
        self.by_key.insert(key, id);
    }

    /// The key got another value, or is gone.
    pub(in crate::kv) fn detach(&mut self, key: &[u8]) {
        if self.by_key.is_empty() {
            return;
        }
        let Some((shared, id)) = self.by_key.remove_entry(key) else { return };
        self.remember(Undo::Detached(shared, id));
        let lease = self.table.get_mut(&id).expect("a key's lease is in the table");
        Arc::make_mut(lease).keys.remove(key);
        self.bytes -= ATTACHED_BYTES + key.len();
        self.folded = fold(self.folded, id.0 ^ u64::from(crc32fast::hash(key)) << 32);
    }

    /// Every key is gone. Returns what they leave behind, to be given back one by one.
    pub(in crate::kv) fn detach_all(&mut self) -> impl Iterator<Item = usize> + Send + use<> {
        let by_key = std::mem::take(&mut self.by_key);
        let mut with_keys = BTreeSet::new();
        for (key, id) in &by_key {
            self.bytes -= ATTACHED_BYTES + key.len();
            self.folded = fold(self.folded, id.0);
            with_keys.insert(*id);
            self.remember(Undo::Detached(key.clone(), *id));
        }
        let mut emptied = Vec::new();
        for id in with_keys {
            let lease = self.table.get_mut(&id).expect("a key's lease is in the table");
            // Not made a copy of, if it is shared, only to be emptied.
            let (ttl_ms, deadline) = (lease.ttl_ms, lease.deadline);
            let keyless = Arc::new(Lease { ttl_ms, deadline, keys: BTreeSet::new() });
            emptied.push(std::mem::replace(lease, keyless));
        }
        let attached = emptied.into_iter().filter_map(Arc::into_inner).flat_map(|lease| lease.keys);
        by_key.into_keys().chain(attached).map(|key| key.len())
    }

    /// The leases as they are now, to be made sections of, whatever happens to them meanwhile.
    /// Copies none of the keys.
    pub(in crate::kv) fn captured(&self) -> Captured<Lease> {
        let leases = self.table.iter().map(|(id, lease)| (id.0, Arc::clone(lease)));
        Captured::new(self.folded, leases)
    }

    /// Takes over one such piece; `None`, and something of it perhaps taken, where it is none.
    pub(in crate::kv) fn restore(&mut self, mut section: &[u8]) -> Option<()> {
        let rest = &mut section;
        let folded = take_number(rest)?;
        while !rest.is_empty() {
            let id = LeaseId(take_number(rest)?);
            let (ttl_ms, deadline) = (take_number(rest)?, ClusterTime(take_number(rest)?));
            let numbers = 1..=i64::MAX as u64;
            let is_possible = numbers.contains(&id.0) && numbers.contains(&ttl_ms);
            if !is_possible || self.contains(id) || self.table.len() >= limits::LEASES {
                return None;
            }
            self.grant(id, ttl_ms, deadline);
            for _ in 0..take_number(rest)? {
                let length = usize::try_from(take_number(rest)?).ok()?;
                let key = rest.split_off(..length)?;
                if self.of_key(key).is_some()
                    || key.len() > limits::KEY_BYTES + super::scope::PREFIX_BYTES
                {
                    return None;
                }
                self.attach(key, id);
            }
        }
        self.folded = folded;
        Some(())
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

    /// Begins a lease that ends at `deadline`; under the number of a mutation where none is given.
    ///
    /// # Errors
    /// There is one of that number, or there are [`limits::LEASES`] of them.
    pub(in crate::kv) fn grant_lease(
        &mut self,
        id: Option<LeaseId>,
        ttl_ms: u64,
        deadline: ClusterTime,
    ) -> Result<LeaseId, CommandError> {
        if id.is_some_and(|id| self.leases.get(id, self.clock()).is_some()) {
            return Err(CommandError::LeaseExists);
        }
        let is_there = id.is_some_and(|id| self.leases.contains(id));
        if self.leases.table.len() >= limits::LEASES && !is_there {
            return Err(CommandError::TooManyLeases);
        }
        if let Some(id) = id {
            self.finish_ended(id);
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

    /// Removes what is left of a lease that has ended, if there is one of this number: nobody can
    /// tell it from one that is gone.
    fn finish_ended(&mut self, id: LeaseId) {
        if !self.leases.contains(id) {
            return;
        }
        while let Some(key) = self.leases.table[&id].keys.first().cloned() {
            self.work().touch(key.len());
            self.expire_leased(&key);
        }
        self.leases.end(id);
    }

    /// The lease lasts its whole time from now on again; returns that.
    ///
    /// # Errors
    /// There is no such lease.
    pub(in crate::kv) fn keep_lease_alive(&mut self, id: LeaseId) -> Result<u64, CommandError> {
        let now = self.clock();
        let lease = self.leases.get(id, now).ok_or(CommandError::NoLease)?;
        let ttl_ms = lease.ttl_ms;
        self.leases.move_deadline(id, ClusterTime(now.0.saturating_add(ttl_ms)));
        Ok(ttl_ms)
    }

    /// How often the leader logs the time while leases exist, so that a longer gap in the log proves
    /// an outage. The interval shrinks as the next lease nears its end.
    pub(crate) fn lease_tick_ms(&self) -> Option<u64> {
        let left_ms = self.leases.next_deadline()?.0.saturating_sub(self.clock().0);
        Some(
            (left_ms / limits::LEASE_TICK_SHARE)
                .clamp(limits::LEASE_TICK_MS_MIN, limits::LEASE_TICK_MS_MAX),
        )
    }

    /// Extends every lease by the time before `entry` in which no keepalive could be accepted.
    /// Must be called before the clock advances to the entry.
    pub(in crate::kv) fn credit_leases(&mut self, entry: &Entry, is_new_term: bool) {
        let Some(tick_ms) = self.lease_tick_ms() else { return };
        let last_entry = self.clock();
        let (since, least_ms) = match (self.command_set(), is_new_term, ClockNote::of(entry)) {
            (CommandSet::FIRST, false, _) => return,
            (CommandSet::FIRST, true, _) => (last_entry, limits::LEASE_OUTAGE_MS),
            // A leader that was heard but logged no tick was not committing either.
            (_, true, Some(ClockNote::LeaderLastSeen(seen))) => {
                (seen.clamp(last_entry, last_entry.plus_ms(tick_ms)), 1)
            }
            (_, true, _) => (last_entry, 1),
            // The same leader resumes after a pause or a stalled disk.
            (_, false, _) => (last_entry.plus_ms(tick_ms), limits::LEASE_OUTAGE_MS),
        };
        let outage_ms = entry.time.0.saturating_sub(since.0);
        if outage_ms < least_ms {
            return;
        }
        let living = self.leases.table.iter().filter(|(_, lease)| lease.deadline > since);
        let moved: Vec<_> =
            living.map(|(id, lease)| (*id, lease.deadline.plus_ms(outage_ms))).collect();
        moved.into_iter().for_each(|(id, deadline)| self.leases.move_deadline(id, deadline));
    }

    /// Ends a lease and deletes its living keys, each a mutation; returns how many.
    ///
    /// # Errors
    /// There is no such lease.
    pub(in crate::kv) fn revoke_lease(&mut self, id: LeaseId) -> Result<usize, CommandError> {
        let lease = self.leases.get(id, self.clock()).ok_or(CommandError::NoLease)?;
        let keys: Vec<Arc<[u8]>> = lease.keys.iter().cloned().collect();
        let deleted = keys.iter().filter(|key| self.delete_stored(key)).count();
        // One that was dead by its own deadline is removed in its turn, without this lease.
        keys.iter().for_each(|key| self.leases.detach(key));
        self.leases.end(id);
        Ok(deleted)
    }

    /// Whether one more key can be attached to the lease.
    ///
    /// # Errors
    /// There is no such lease, or it has too many keys, or all together have.
    pub(in crate::kv) fn may_attach(&self, key: &[u8], id: LeaseId) -> Result<(), CommandError> {
        let lease = self.leases.get(id, self.clock()).ok_or(CommandError::NoLease)?;
        let is_there = lease.keys.contains(&*self.locate(key));
        let bytes = self.leases.bytes + ATTACHED_BYTES + key.len();
        let is_full = lease.keys.len() >= limits::LEASE_KEYS || bytes > limits::LEASES_BYTES;
        if is_full && !is_there { Err(CommandError::TooManyLeasedKeys) } else { Ok(()) }
    }

    /// The lease that a key is attached to, if another key can take its place.
    ///
    /// # Errors
    /// The other one is longer, and all keys together are at their bound.
    pub(in crate::kv) fn may_take_over(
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

    /// Attaches a key to the lease, if it lives; [`may_attach`](Store::may_attach) was asked before.
    pub(in crate::kv) fn attach(&mut self, key: &[u8], id: LeaseId) {
        if self.contains(key) {
            self.leases.attach(&self.locate(key), id);
        }
    }

    /// A key of a lease that has ended; `Some(None)` where that had none left and is forgotten now.
    pub(in crate::kv) fn next_leased_dead(&mut self) -> Option<Option<Arc<[u8]>>> {
        let first = self.leases.by_deadline.first().copied();
        let (_, id) = first.filter(|(deadline, _)| *deadline <= self.clock())?;
        let key = self.leases.table[&id].keys.first().cloned();
        if key.is_none() {
            self.leases.end(id);
        }
        Some(key)
    }
}

#[cfg(test)]
#[path = "leases_tests.rs"]
mod tests;

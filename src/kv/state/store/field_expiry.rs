//! Finds and removes expired hash fields without scanning.
//!
//! Each hash with field deadlines has one record in the `FIELD_DEADLINES` space. Its key is the
//! soonest deadline, big-endian, and the SHA-256 of the hash's stored key, which bounds its length.
//! Its value is that stored key. The record follows the root, whichever command writes or removes it.

use byteorder::{BigEndian, ByteOrder as _};
use raftkv_base::types::ClusterTime;
use raftkv_commands::{Kind, Scope};
use raftkv_proto::batch::NEVER_LOGGED;

use super::{RootHeader, Store};
use crate::state::collection::{Collection, Saving};
use crate::state::current_key::on_key;
use crate::state::scope::FIELD_DEADLINES;

/// A field of this size counts as two against the limit on removals per entry.
const LARGE_FIELD_BYTES: usize = 4096;

fn index_key(deadline: ClusterTime, stored: &[u8]) -> Vec<u8> {
    let digest = ring::digest::digest(&ring::digest::SHA256, stored);
    [&deadline.0.to_be_bytes(), digest.as_ref()].concat()
}

impl Store {
    /// Indexes a hash under its soonest deadline, unless it already is.
    pub(super) fn index_fields(&mut self, stored: &[u8], deadline: ClusterTime) {
        let old = self.records.get(stored).filter(|old| old.is_collection());
        let is_same = old.is_some_and(|old| {
            self.is_alive(old) && RootHeader::expiring(old.value).next == Some(deadline)
        });
        if !is_same {
            self.set_internal(FIELD_DEADLINES, &index_key(deadline, stored), Some(stored));
        }
    }

    pub(super) fn unindex_fields(&mut self, stored: &[u8], deadline: ClusterTime) {
        self.set_internal(FIELD_DEADLINES, &index_key(deadline, stored), None);
    }

    /// The stored keys of the hashes with field deadlines, soonest first.
    fn hashes_by_deadline(&self) -> impl Iterator<Item = (ClusterTime, &[u8])> {
        let records = self.has_field_deadlines().then(|| self.internals(FIELD_DEADLINES, b""));
        let records = records.into_iter().flatten();
        records.map(|record| (ClusterTime(BigEndian::read_u64(record.key)), record.value))
    }

    #[inline]
    pub(crate) fn has_field_deadlines(&self) -> bool {
        self.count_in(FIELD_DEADLINES).0 > 0
    }

    #[inline]
    pub(super) fn next_field_deadline(&self) -> Option<ClusterTime> {
        let first = self.has_field_deadlines().then(|| self.hashes_by_deadline().next());
        first.flatten().map(|(deadline, _)| deadline)
    }

    fn due_hashes(&self) -> impl Iterator<Item = (ClusterTime, &[u8])> {
        self.hashes_by_deadline().take_while(|(deadline, _)| *deadline <= self.expiry_clock())
    }

    fn hash_at(&self, stored: &[u8]) -> Option<Collection> {
        self.find_root(stored).map(Collection::open)
    }

    /// Whether the key holds a hash that has lost a field since its revision.
    pub(crate) fn has_expired_fields(&self, stored: &[u8]) -> bool {
        let record = self.has_field_deadlines().then(|| self.find(stored)).flatten();
        let next = record
            .filter(|record| record.is_collection())
            .and_then(|record| RootHeader::expiring(record.value).next);
        next.is_some_and(|next| next <= self.expiry_clock())
    }

    #[inline]
    pub fn has_dead_fields(&self) -> bool {
        self.next_field_deadline().is_some_and(|deadline| deadline <= self.expiry_clock())
    }

    /// A lower bound on the number of expired fields that await removal, up to `limit`.
    pub fn dead_fields(&self, limit: usize) -> usize {
        let mut due = self.due_hashes();
        let first = due.next().and_then(|(_, stored)| self.hash_at(stored));
        (first.map_or(0, |hash| hash.expired_fields(self)) + due.take(limit).count()).min(limit)
    }

    /// Removes up to `limit` expired fields. Each hash gets one new revision, and is deleted if it
    /// becomes empty.
    pub(super) fn expire_fields(&mut self, mut limit: usize) {
        while limit > 0 {
            let due = self.due_hashes().next().map(|(deadline, key)| (deadline, key.to_vec()));
            let Some((deadline, stored)) = due else { return };
            limit = on_key("expire", &stored, || self.expire_fields_of(&stored, deadline, limit));
        }
    }

    /// The same for one hash. Returns what is left of `limit`.
    fn expire_fields_of(
        &mut self,
        stored: &[u8],
        deadline: ClusterTime,
        mut limit: usize,
    ) -> usize {
        let hash = self.hash_at(stored).filter(|hash| hash.has_expired_fields(self));
        let Some(mut hash) = hash else {
            // The key itself has expired, and awaits removal.
            self.unindex_fields(stored, deadline);
            return limit - 1;
        };
        while limit > 0 && hash.has_expired_fields(self) {
            let bytes = hash.remove_soonest_field(self);
            limit = limit.saturating_sub(1 + bytes / LARGE_FIELD_BYTES);
        }
        let (database, key) = self.split(stored);
        let outer = self.enter(Scope { database, ..Scope::default() });
        self.begin_command(NEVER_LOGGED);
        hash.save(self, key, Saving::Change);
        self.log_event(key, Kind::Hash.event_class(), "hexpired");
        if hash.count() == 0 {
            self.delete(key);
        }
        self.enter(outer);
        limit
    }
}

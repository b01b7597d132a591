//! The deadlines of hash fields, stored in the hash's own tree.
//!
//! The keys of fields start with a byte below 0x80. A field with a deadline has two more entries,
//! which sort after all fields. Deadlines are big-endian.
//!
//! | key | value |
//! |---|---|
//! | `BY_FIELD`, the field's key | the deadline |
//! | `BY_DEADLINE`, the deadline, the field's key | nothing |
//!
//! Like a key, a field is invisible once the store's clock reaches its deadline, and is removed by
//! that log entry or, if many are due, by a later one.

use byteorder::{BigEndian, ByteOrder as _};
use raftkv_base::types::ClusterTime;

use super::collection::Collection;
use super::store::Store;

const BY_FIELD: u8 = 0xfe;
const BY_DEADLINE: u8 = 0xff;
const DEADLINE_BYTES: usize = size_of::<u64>();

/// The summary of a hash's deadlines in its root.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Expiring {
    /// The number of fields that have a deadline.
    pub(crate) fields: usize,
    /// The soonest deadline, if there is one.
    pub(crate) next: Option<ClusterTime>,
}

/// Whether an entry of a hash or a set is that of a member, and not of a deadline.
pub(super) fn is_member_key(key: &[u8]) -> bool {
    key.first().is_some_and(|first| *first < BY_FIELD)
}

fn by_field(key: &[u8]) -> Vec<u8> {
    [&[BY_FIELD], key].concat()
}

fn by_deadline(deadline: ClusterTime, key: &[u8]) -> Vec<u8> {
    [&[BY_DEADLINE][..], &deadline.0.to_be_bytes(), key].concat()
}

impl Collection {
    /// The number of stored fields, including expired ones. They have the lowest ranks.
    pub(crate) fn stored_fields(&self) -> usize {
        self.count() - 2 * self.expiring.fields
    }

    /// The rank of the entry with the soonest deadline.
    fn soonest_rank(&self) -> usize {
        self.count() - self.expiring.fields
    }

    /// Whether any expired field awaits removal.
    pub(crate) fn has_expired_fields(&self, store: &Store) -> bool {
        self.expiring.next.is_some_and(|next| next <= store.expiry_clock())
    }

    /// The number of expired fields that await removal.
    pub(crate) fn expired_fields(&self, store: &Store) -> usize {
        match self.has_expired_fields(store) {
            true => {
                self.seek(store, &by_deadline(store.expiry_clock().next(), b"")).0
                    - self.soonest_rank()
            }
            false => 0,
        }
    }

    /// The deadline of a stored field.
    pub(crate) fn field_deadline(&self, store: &Store, key: &[u8]) -> Option<ClusterTime> {
        self.expiring.next?;
        self.get(store, &by_field(key)).map(|value| ClusterTime(BigEndian::read_u64(value)))
    }

    /// Whether a stored field is past its deadline.
    pub(crate) fn is_expired(&self, store: &Store, key: &[u8]) -> bool {
        self.has_expired_fields(store)
            && self
                .field_deadline(store, key)
                .is_some_and(|deadline| deadline <= store.expiry_clock())
    }

    /// [`Collection::get`], but an expired field is missing.
    pub(crate) fn get_live<'a>(&'a self, store: &'a Store, key: &[u8]) -> Option<&'a [u8]> {
        self.get(store, key).filter(|_| !self.is_expired(store, key))
    }

    /// Sets or clears the deadline of a stored field, and returns the previous one.
    pub(crate) fn set_field_deadline(
        &mut self,
        store: &mut Store,
        key: &[u8],
        new: Option<ClusterTime>,
    ) -> Option<ClusterTime> {
        let old = self.field_deadline(store, key);
        if old == new {
            if new.is_some() {
                self.place_by_deadline(store, key, new);
            }
            return old;
        }
        if let Some(old) = old {
            self.remove(store, &by_deadline(old, key));
            self.expiring.fields -= 1;
        }
        if let Some(new) = new {
            self.put(store, &by_field(key), &new.0.to_be_bytes());
            self.put(store, &by_deadline(new, key), b"");
            self.expiring.fields += 1;
        } else {
            self.remove(store, &by_field(key));
        }
        self.expiring.next = (self.expiring.fields > 0)
            .then(|| ClusterTime(BigEndian::read_u64(&self.at(store, self.soonest_rank()).0[1..])));
        self.place_by_deadline(store, key, new);
        old
    }

    /// Redis lists the fields with deadlines first, from the soonest.
    fn place_by_deadline(&mut self, store: &Store, key: &[u8], deadline: Option<ClusterTime>) {
        if self.order.is_kept() {
            let sooner = |time| self.seek(store, &by_deadline(time, b"")).0 - self.soonest_rank();
            let (rank, position) = (self.seek(store, key).0, deadline.map_or(usize::MAX, sooner));
            self.place(store, rank, position);
        }
    }

    /// Clears the deadline of a field, and returns whether the field had expired.
    fn clear_deadline(&mut self, store: &mut Store, key: &[u8]) -> bool {
        self.expiring.next.is_some()
            && self
                .set_field_deadline(store, key, None)
                .is_some_and(|old| old <= store.expiry_clock())
    }

    /// Writes a field without a deadline. Returns whether it was missing or expired.
    pub(crate) fn put_field(&mut self, store: &mut Store, key: &[u8], value: &[u8]) -> bool {
        self.clear_deadline(store, key) | self.put(store, key, value)
    }

    /// Removes a field and its deadline. Returns whether it was live.
    pub(crate) fn remove_field(&mut self, store: &mut Store, key: &[u8]) -> bool {
        let had_expired = self.clear_deadline(store, key);
        self.remove(store, key) && !had_expired
    }

    /// Removes the field with the soonest deadline, and returns its size.
    pub(super) fn remove_soonest_field(&mut self, store: &mut Store) -> usize {
        let key = self.at(store, self.soonest_rank()).0[1 + DEADLINE_BYTES..].to_vec();
        let bytes = key.len() + self.get(store, &key).map_or(0, <[u8]>::len);
        self.remove_field(store, &key);
        bytes
    }
}

//! etcd's leases. They follow the clock of the other leases, and are extended by the same outages.
//!
//! | Space | Key | Value |
//! |---|---|---|
//! | `ETCD_LEASES` | ID | TTL in seconds, deadline |
//! | `ETCD_DEADLINES` | deadline, ID | |
//! | `ETCD_LEASE_KEYS` | ID, key | |
//!
//! All numbers are big-endian. A stored deadline lacks [`Head::credit_ms`], so one addition extends
//! every lease.

use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::ClusterTime;

use super::Head;
use crate::state::scope::{ETCD_DEADLINES, ETCD_LEASE_KEYS, ETCD_LEASES};
use crate::state::store::Store;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    pub(crate) ttl_s: i64,
    deadline: i64,
}

impl Lease {
    /// A lease that starts its TTL at the time `now`.
    pub(crate) fn starting(head: &Head, now: ClusterTime, ttl_s: i64) -> Lease {
        Lease { ttl_s, deadline: now.0.cast_signed() - head.credit_ms + ttl_s * 1000 }
    }

    /// A lease that is due before any other.
    pub(crate) const REVOKED: Lease = Lease { ttl_s: 0, deadline: 0 };

    pub(crate) fn left_ms(&self, head: &Head, now: ClusterTime) -> i64 {
        self.deadline + head.credit_ms - now.0.cast_signed()
    }
}

fn join(first: i64, second: i64) -> [u8; 16] {
    (u128::from(first.cast_unsigned()) << 64 | u128::from(second.cast_unsigned())).to_be_bytes()
}

fn split(bytes: &[u8]) -> (i64, i64) {
    let both = u128::from_be_bytes(bytes.try_into().expect("it has two numbers"));
    ((both >> 64) as i64, both as i64)
}

impl Store {
    fn stored_etcd_lease(&self, id: i64) -> Option<Lease> {
        let (ttl_s, deadline) = split(self.internal(ETCD_LEASES, &id.to_be_bytes())?);
        Some(Lease { ttl_s, deadline })
    }

    /// A lease that has not expired.
    pub(crate) fn etcd_lease(&self, head: &Head, id: i64) -> Option<Lease> {
        self.stored_etcd_lease(id).filter(|lease| lease.left_ms(head, self.clock()) > 0)
    }

    /// The deadlines and IDs of all leases, soonest first.
    fn etcd_deadlines(&self) -> impl Iterator<Item = (i64, i64)> {
        self.internals(ETCD_DEADLINES, b"").map(|record| split(record.key))
    }

    /// The stored IDs of the leases from `start` on, including those that have expired.
    pub(crate) fn etcd_lease_ids<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.internals(ETCD_LEASES, start).map(|record| record.key)
    }

    /// The keys of a lease from `start` on.
    pub(crate) fn etcd_lease_keys<'a>(
        &'a self,
        id: i64,
        start: &[u8],
    ) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let id = id.to_be_bytes();
        let records = self.internals(ETCD_LEASE_KEYS, &[&id, start].concat());
        records.map_while(move |record| record.key.strip_prefix(&id))
    }

    /// Stores a lease, or removes one that has no keys.
    pub(crate) fn set_etcd_lease(&mut self, id: i64, lease: Option<Lease>) {
        if let Some(old) = self.stored_etcd_lease(id) {
            self.set_internal(ETCD_DEADLINES, &join(old.deadline, id), None);
        }
        let record = lease.map(|lease| join(lease.ttl_s, lease.deadline));
        self.set_internal(ETCD_LEASES, &id.to_be_bytes(), record.as_ref().map(|it| &it[..]));
        if let Some(lease) = lease {
            self.set_internal(ETCD_DEADLINES, &join(lease.deadline, id), Some(b""));
        }
    }

    /// Moves a key between leases. 0 is none.
    pub(super) fn move_etcd_key(&mut self, key: &[u8], from: i64, to: i64) {
        for (id, value) in [(from, None), (to, Some(&b""[..]))] {
            if id != 0 && from != to {
                self.set_internal(ETCD_LEASE_KEYS, &[&id.to_be_bytes(), key].concat(), value);
            }
        }
    }

    /// Ends the leases that are due, each in one revision, in at most `limit` steps. Returns whether none
    /// is left. Until then, no other write may take a revision.
    pub(crate) fn end_etcd_leases(&mut self, head: &mut Head, limit: usize) -> bool {
        let now = self.clock().0.cast_signed() - head.credit_ms;
        for _ in 0..limit {
            let first = self.has_etcd_leases().then(|| self.etcd_deadlines().next()).flatten();
            let Some((_, id)) = first.filter(|(deadline, _)| *deadline <= now) else { return true };
            let key = self.etcd_lease_keys(id, b"").next().map(<[u8]>::to_vec);
            if let Some(key) = key {
                self.write_etcd(head, &key, None);
                if is_on(Mutation::EtcdLeaseEndsByKeys) {
                    self.publish_etcd(head);
                }
            } else {
                self.set_etcd_lease(id, None);
                self.publish_etcd(head);
            }
        }
        false
    }

    #[inline]
    pub(in crate::state) fn has_etcd_leases(&self) -> bool {
        self.count_in(ETCD_LEASES).0 > 0
    }

    #[inline]
    pub(in crate::state) fn next_etcd_lease_deadline(&self) -> Option<ClusterTime> {
        let (deadline, _) = self.has_etcd_leases().then(|| self.etcd_deadlines().next())??;
        Some(ClusterTime((deadline + self.etcd_head().credit_ms).cast_unsigned()))
    }

    /// Extends the leases by an outage that has just ended.
    pub(in crate::state) fn credit_etcd_leases(&mut self, outage_ms: u64) {
        if self.has_etcd_leases() {
            let head = self.etcd_head();
            self.set_etcd_head(Head {
                credit_ms: head.credit_ms + outage_ms.cast_signed(),
                ..head
            });
        }
    }
}

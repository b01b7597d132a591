//! The part of the replies of `LOCKINFO` and `LOCKLIST` that the store has.
//!
//! A lock's waiters are known only to their nodes, and `node/frontend/local/locks.rs` collects them.

use raftkv_base::limits;
use raftkv_base::types::ClusterTime;
use raftkv_commands::data::describe::Listing;
use raftkv_commands::server::locks::Selection;
use raftkv_proto::kept_reply::stable_size;

use crate::commands::data::describe::lease_of;
use crate::dispatch::prelude::*;
use crate::state::store::{Item, Store};

/// A page examines at most this many keys, and has at most this many locks and about this size.
const PAGE_KEYS: usize = 10_000;
const PAGE_LOCKS: usize = 1000;
const PAGE_BYTES: usize = 1024 * 1024;

/// Finds locks in the store's selected database.
pub struct Finder<'a, F> {
    pub store: &'a Store,
    pub now: ClusterTime,
    pub selection: Selection,
    /// Whether a client on any node waits for a key.
    pub is_awaited: F,
}

impl<F: Fn(&[u8]) -> bool> Finder<'_, F> {
    /// The fields of a lock without its waiters.
    pub fn one(&self, key: &[u8]) -> Option<Vec<Reply>> {
        self.describe(key, self.store.get(key)?)
    }

    /// The locks of a page, and the key to continue after.
    pub fn page(
        &self,
        Listing { prefix, limit, after, .. }: Listing<'_>,
    ) -> (Vec<Vec<Reply>>, Reply) {
        let (mut locks, mut bytes, mut last) = (Vec::new(), 0, prefix);
        for (seen, (key, item)) in self.store.walk_prefix(prefix, after).enumerate() {
            if locks.len() == limit.min(PAGE_LOCKS) || bytes > PAGE_BYTES || seen == PAGE_KEYS {
                return (locks, Reply::bulk(last));
            }
            last = key;
            self.store.work().add(limits::LOOKUP_WORK);
            let lock = item.and_then(|item| self.describe(key, item));
            bytes += lock.iter().flatten().map(stable_size).sum::<usize>();
            locks.extend(lock);
        }
        (locks, Reply::Nil)
    }

    fn describe(&self, key: &[u8], item: Item<'_>) -> Option<Vec<Reply>> {
        let (store, now) = (self.store, self.now);
        let has_owner = item.value.len() <= limits::LOCK_OWNER_BYTES && store.root(key).is_none();
        let is_selected = match self.selection {
            Selection::Contended => false,
            Selection::All if has_owner && item.deadline.is_some() => true,
            _ => store.leases().is_lock(&store.locate(key)),
        };
        if !is_selected && !(self.is_awaited)(key) {
            return None;
        }
        let (lease, lease_ms) = lease_of(store, key, now);
        let left_ms =
            item.deadline.map(|it| it.0.saturating_sub(now.0)).into_iter().chain(lease_ms);
        Some(vec![
            Reply::bulk(key),
            if has_owner { Reply::bulk(item.value) } else { Reply::Nil },
            Reply::Integer(item.revision.signed()),
            Reply::Integer(left_ms.min().map_or(-1, |ms| ms as i64)),
            lease,
        ])
    }
}

//! The keys in the caches of clients that use tracking.
//!
//! Redis sends "invalidate everything" only for a flush, and libraries such as Lettuce and Redisson drop
//! it. The proxy sends it at every failover, after which the new node tracks none of the client's keys,
//! so such a cache would stay stale for ever. The proxy therefore remembers the keys that a client has
//! read, and invalidates them by name as well.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_commands::TABLE;
use raftkv_proto::reply::{push_bulk, push_count};
use raftkv_proto::reply_decoder::Value;

use super::answer::values;
use super::request::Command;

const INVALIDATE: &[u8] = b">2\r\n$10\r\ninvalidate\r\n";

/// The keys of the connection that gets their invalidations. Others can redirect their tracking to it.
pub(super) type SharedKeys = Rc<RefCell<CachedKeys>>;

/// The cached keys of all connections.
#[derive(Default, Debug)]
pub(super) struct Caches {
    pub(crate) total_bytes: Rc<Cell<usize>>,
    /// The connections that have asked for their client ID, by that ID.
    receivers: BTreeMap<i64, Weak<RefCell<CachedKeys>>>,
    /// The number of receivers at which those that have left are removed.
    sweep_at: usize,
}

impl Caches {
    pub(crate) fn new_keys(&self) -> SharedKeys {
        Rc::new(RefCell::new(CachedKeys { keys: BTreeSet::new(), total: self.total_bytes.clone() }))
    }

    pub(crate) fn add_receiver(&mut self, id: i64, keys: &SharedKeys) {
        if self.receivers.len() >= self.sweep_at {
            self.receivers.retain(|_, keys| keys.strong_count() > 0);
            self.sweep_at = 2 * self.receivers.len() + 1;
        }
        self.receivers.insert(id, Rc::downgrade(keys));
    }

    pub(crate) fn receiver(&self, id: i64) -> Option<SharedKeys> {
        self.receivers.get(&id)?.upgrade()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.total_bytes.get() > scaled(limits::PROXY_CACHED_KEYS_BYTES)
    }
}

#[derive(Debug)]
pub(super) struct CachedKeys {
    keys: BTreeSet<Vec<u8>>,
    total: Rc<Cell<usize>>,
}

fn size(key: &[u8]) -> usize {
    limits::PROXY_COMMAND_COST + key.len()
}

impl CachedKeys {
    /// Adds the keys that a command reads.
    pub(crate) fn add(&mut self, command: &Command) {
        let Ok(spec) = TABLE.resolve(command.args()) else { return };
        TABLE.visit_read_keys((spec, command.args()), !spec.is_write(), &mut |key| {
            if self.keys.insert(key.to_vec()) {
                self.total.update(|total| total + size(key));
            }
        });
    }

    /// Follows a node's push. If that invalidates everything, it appends the names to `output`.
    pub(crate) fn pushed(&mut self, push: &[u8], output: &mut Vec<u8>) {
        for value in push.starts_with(INVALIDATE).then(|| values(push)).into_iter().flatten() {
            let Value::Push(parts) = value else { continue };
            let Some(Value::Array(keys)) = parts.get(1) else { return self.invalidate_all(output) };
            for key in keys {
                if let Value::Bulk(key) = key
                    && self.keys.remove(key)
                {
                    self.total.update(|total| total - size(key));
                }
            }
        }
    }

    pub(crate) fn invalidate_all(&mut self, output: &mut Vec<u8>) {
        self.invalidate_down_to(0, output);
    }

    /// Invalidates keys of this connection, until all connections together are well within the limit.
    pub(crate) fn make_space(&mut self, output: &mut Vec<u8>) {
        self.invalidate_down_to(scaled(limits::PROXY_CACHED_KEYS_BYTES) / 8 * 7, output);
    }

    fn invalidate_down_to(&mut self, total_bytes: usize, output: &mut Vec<u8>) {
        let (mut count, mut encoded) = (0, Vec::new());
        while self.total.get() > total_bytes
            && let Some(key) = self.keys.pop_first()
        {
            self.total.update(|total| total - size(&key));
            push_bulk(&mut encoded, &key);
            count += 1;
        }
        if count > 0 {
            output.extend_from_slice(INVALIDATE);
            push_count(output, b'*', count);
            output.extend(encoded);
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.keys.iter().map(|key| size(key)).sum()
    }
}

impl Drop for CachedKeys {
    fn drop(&mut self) {
        self.total.update(|total| total - self.keys.iter().map(|key| size(key)).sum::<usize>());
    }
}

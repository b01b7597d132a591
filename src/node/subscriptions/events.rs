//! Which keyspace events this node publishes.
//!
//! They are those of its own configuration together with those that the cluster stores. A client
//! that sees the cluster as one server changes the stored ones, so they survive restarts and apply
//! on every node.

use raftkv_base::types::Revision;
use raftkv_config::Settings;
use raftkv_kv::state::store::Outline;
use raftkv_proto::notify::NotifyFlags;
use raftkv_replica::Replica;

#[derive(Default, Debug)]
pub(crate) struct EventSetting {
    /// The stored events that deliveries follow, and the revision at which they were set. The store
    /// itself can be hidden, or ahead of the deliveries.
    stored: (Revision, NotifyFlags),
}

impl EventSetting {
    #[inline]
    pub(crate) fn flags(&self, config: &Settings) -> NotifyFlags {
        config.client.notify_keyspace_events.union(self.stored.1)
    }

    #[inline]
    pub(crate) fn is_outdated(&self, store: Outline<'_>) -> bool {
        store.keyspace_events() != self.stored
    }

    /// Adopts the store's setting.
    pub(crate) fn follow(&mut self, replica: &Replica) {
        self.stored = replica.outline().keyspace_events();
    }
}

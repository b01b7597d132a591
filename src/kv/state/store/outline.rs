//! What a node may read of a store that is hidden.

use std::sync::Arc;

use raftkv_base::limits::Sizes;
use raftkv_base::types::{ClusterTime, Lineage, Revision};
use raftkv_proto::notify::NotifyFlags;

use super::Store;
use super::cache::Cache;
use super::savepoint::Totals;
use crate::engine::work::Work;
use crate::state::history::History;
use crate::state::scripts::Environment;
use crate::state::sessions::Sessions;
use crate::state::stream_ends::StreamEnds;
use crate::state::uploads::Uploads;
use crate::state::user::Users;

/// A store without its keys: its settings, users, history and sizes. None of them shows a client
/// what a trial or a half-applied command has written.
#[derive(Clone, Copy, Debug)]
pub struct Outline<'a>(&'a Store);

/// Defines methods that return the result of the store's method, or else the given expression.
macro_rules! expose {
    ($($name:ident: $type:ty $(= |$store:ident| $value:expr)?;)*) => {$(
        #[inline]
        pub fn $name(self) -> $type {
            expose!(@value self, $name $(, $store, $value)?)
        }
    )*};
    (@value $self:ident, $name:ident) => { $self.0.$name() };
    (@value $self:ident, $name:ident, $store:ident, $value:expr) => {{
        let $store = $self.0;
        $value
    }};
}

impl<'a> Outline<'a> {
    #[inline]
    pub fn of(store: &'a Store) -> Outline<'a> {
        Outline(store)
    }

    expose! {
        // Settings and markers.
        users: &'a Arc<Users>;
        sizes: Sizes;
        memory_limit: u64 = |store| store.memory_limit;
        keyspace_events: (Revision, NotifyFlags);
        fenced_for: Option<Lineage> = |store| store.fenced_for;
        unfenced_from: Option<Lineage> = |store| store.unfenced_from;
        paused_until: ClusterTime = |store| store.paused_until;
        is_mirror: bool;
        has_cache: bool;
        backup_time: Option<u64>;
        backup_lag_ms: Option<u64>;
        backup_gap_time: Option<u64>;
        is_backup_unread: bool;

        // The state from before a trial.
        history: &'a History;
        stream_ends: &'a StreamEnds = |store| &store.stream_ends;
        totals: Totals;
        committed_bytes: usize;
        committed_revision: Revision;

        // Sizes and counts, for limits and statistics.
        used_bytes: usize;
        is_full: bool;
        largest_value_bytes: usize;
        reclaimable_bytes: usize;
        discarded_collections: usize;
        expired: u64;
        cache: &'a Cache = |store| &store.cache;
        sessions: &'a Sessions;
        uploads: &'a Uploads;

        // Work in progress.
        work: &'a Work;
        scripts: &'a Environment = |store| &store.scripts;
        is_hashing: bool;
    }
}

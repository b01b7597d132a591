//! Module paths and method names of earlier releases, kept so that existing programs still compile.

pub use crate::kv::commands::data::{
    bits, compare, counters, expiry, get_and_modify as exchange, keys, lcs, lease, object, range,
    rename as moves, scan, session as in_session, set, strings, substrings, transaction, txn,
};
pub use crate::kv::commands::server::{
    clients, cluster, connection, export, general as server, latency, membership as admin, monitor,
    pubsub, tracking, watches,
};
pub use crate::kv::commands::{introspection, manual, versions as command_set};
pub use crate::kv::engine::work;
pub use crate::kv::rng as luck;
pub use crate::kv::state::{capture, dedup as gateways, history, leases, sessions, store};

use crate::kv::machine::StateMachine;
use crate::kv::state::history::{History, Position};
use crate::types::Revision;

/// The command table.
pub mod command {
    pub use crate::kv::commands::{
        CODE_LIMIT, Check, Command, ConnectionCommand, Flags, Group, Handler, Keys, NEVER_LOGGED,
        ReadContext, WriteContext, all, by_code, lookup, named, resolve,
    };
}

impl StateMachine {
    #[doc(hidden)]
    pub fn bury(&mut self, other: StateMachine) {
        self.free_lazily(other);
    }

    #[doc(hidden)]
    pub fn has_graveyard(&self) -> bool {
        self.has_pending_frees()
    }

    #[doc(hidden)]
    pub fn is_crowded(&self) -> bool {
        self.is_lazy_free_full()
    }
}

impl History {
    #[doc(hidden)]
    pub fn behind_revision(&self, revision: Revision) -> Option<Position> {
        self.after_revision(revision)
    }

    #[doc(hidden)]
    pub fn bytes_behind(&self, position: Position) -> usize {
        self.bytes_after(position)
    }
}

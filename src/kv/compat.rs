//! Module paths of release 0.1.0, kept so that programs written against it still compile.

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

/// The command table.
pub mod command {
    pub use crate::kv::commands::{
        CODE_LIMIT, Check, Command, ConnectionCommand, Flags, Group, Handler, Keys, NEVER_LOGGED,
        ReadContext, WriteContext, all, by_code, lookup, named, resolve,
    };
}

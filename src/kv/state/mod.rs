//! The replicated state: keys, sessions, leases, batch deduplication, change history and the
//! digest.
//!
//! It changes only as log entries are applied, and never reads a local clock.

pub mod admin_calls;
pub(super) mod buffer;
pub mod capture;
pub(crate) mod collection;
mod contents;
pub(super) mod creations;
pub(in crate::kv) mod current_key;
pub mod dedup;
pub(super) mod digest;
pub(crate) mod fields;
pub(crate) mod functions;
pub mod history;
pub mod leases;
pub(crate) mod order;
pub(crate) mod reads;
pub(crate) mod scope;
pub mod script_times;
pub(crate) mod scripts;
pub(super) mod sections;
pub mod sessions;
pub(super) mod staged;
pub mod store;
pub(crate) mod uploads;
pub(crate) mod user;

//! The replicated state: keys, sessions, leases, batch deduplication, change history and the
//! digest.
//!
//! It changes only as log entries are applied, and never reads a local clock.

pub(crate) mod admin_calls;
mod batch_user;
pub(super) mod buffer;
mod cached_reply;
pub mod capture;
pub(crate) mod collection;
mod contents;
pub(super) mod creations;
pub(crate) mod current_key;
pub mod dedup;
pub(super) mod digest;
pub mod etcd;
pub(crate) mod fields;
pub(crate) mod functions;
pub mod history;
pub(crate) mod leases;
pub(crate) mod order;
pub mod reads;
pub mod scope;
pub mod script_times;
pub mod scripts;
pub(super) mod sections;
pub(crate) mod sessions;
pub(super) mod staged;
pub mod store;
pub mod stream_ends;
pub mod uploads;
pub mod user;

//! Commands that read or write the store. Each file declares its commands beside their handlers.

pub(crate) mod bitfield;
pub mod bits;
mod chunked;
pub mod compare;
pub(crate) mod conditional;
pub mod counters;
pub(super) mod decimal;
pub(crate) mod describe;
pub mod expiry;
pub mod get_and_modify;
pub(crate) mod hyperloglog;
pub mod keys;
pub mod lcs;
pub mod lease;
pub(crate) mod mirror;
pub mod object;
pub mod range;
pub mod rename;
pub mod scan;
pub(crate) mod scoped;
pub mod session;
pub mod set;
pub mod strings;
pub mod substrings;
pub(crate) mod swap;
pub mod transaction;
pub mod txn;

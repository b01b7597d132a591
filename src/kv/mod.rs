//! The state machine and its commands, without I/O or knowledge of Raft.
//!
//! From the bottom up: `engine` stores records, `state` is the replicated state, `commands` read
//! and change it, and [`machine`] applies log entries.

pub(crate) mod acl;
pub(crate) mod commands;
mod compat;
pub(crate) mod engine;
pub mod error;
pub mod glob;
pub mod loader;
pub mod machine;
#[doc(hidden)]
pub mod rng;
pub(crate) mod script;
pub(crate) mod state;
mod unsupported;

#[doc(hidden)]
pub use compat::*;

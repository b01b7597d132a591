//! The state machine and its commands, without I/O or knowledge of Raft.
//!
//! Each of these imports only from those before it: `engine` stores records, `state` is the
//! replicated state, `dispatch` says what a command is and runs one, `acl` checks permissions,
//! `script` and `commands` have the handlers, `table` lists them, and [`machine`] applies log
//! entries.

pub(crate) mod acl;
pub(crate) mod commands;
mod compat;
pub(crate) mod dispatch;
pub(crate) mod engine;
pub mod error;
pub mod glob;
pub mod key_export;
pub(crate) mod largest_keys;
pub mod loader;
pub mod machine;
pub mod manual;
pub mod panic_site;
#[doc(hidden)]
pub mod rdb_export;
pub(crate) mod resend;
pub(crate) mod reserve;
pub mod rng;
pub mod salvage;
pub(crate) mod script;
pub(crate) mod state;
pub(crate) mod table;
pub(crate) mod trial;
mod unsupported;
pub(crate) mod versions;

pub use compat::*;

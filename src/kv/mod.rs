//! The state machine and its commands, without I/O or knowledge of Raft.
//!
//! Each of these imports only from those before it: `engine` stores records, `state` is the
//! replicated state, `dispatch` says what a command is and runs one, `acl` checks permissions,
//! `script` and `commands` have the handlers, `table` lists them, and [`machine`] applies log
//! entries.

pub(crate) mod abandoned;
pub mod acl;
pub mod commands;
pub mod dispatch;
pub mod engine;
pub mod error;
pub mod glob;
pub mod key_export;
pub(crate) mod largest_keys;
mod legacy;
pub mod loader;
pub mod machine;
pub mod manual;
pub mod panic_site;
pub mod rdb_export;
pub(crate) mod resend;
pub(crate) mod reserve;
pub mod rng;
pub mod salvage;
pub mod script;
pub mod state;
pub mod table;
pub(crate) mod trial;
mod unsupported;
pub mod versions;

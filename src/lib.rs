//! raftkv: a durable, strongly consistent key-value server.
//!
//! Three or five nodes replicate the data with Raft, and clients speak the Redis protocol to any of
//! them. The library API for applications is [`client`]. The other modules implement the server and
//! its simulator; ARCHITECTURE.md maps them.
#![deny(unsafe_code)]
#![warn(missing_docs)]

#[cfg(feature = "lua")]
mod fiber;
pub mod limits;
mod sys;
pub mod testing;
pub mod types;

pub mod config;
pub mod proto;

pub mod kv;
pub mod raft;
#[doc(hidden)]
pub mod tls;

pub mod node;
pub mod storage;

pub mod driver;

pub mod client;
#[path = "loop/mod.rs"]
pub mod event_loop;
pub mod sim;

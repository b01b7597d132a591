//! raftkv: a durable, strongly consistent key-value server.
//!
//! Three or five nodes replicate the data with Raft, and clients speak the Redis protocol to any of
//! them. The library API for applications is [`client`]. The other modules implement the server and
//! its simulator; ARCHITECTURE.md maps them.
#![deny(unsafe_code)]
#![warn(missing_docs)]
// Only a build with the simulator has every caller, so only that build can tell what is unused.
#![cfg_attr(not(feature = "testing"), allow(dead_code))]
#![cfg_attr(not(feature = "server"), allow(unused_imports))]

mod command_sets;
mod cpu;
#[cfg(feature = "lua")]
mod fiber;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod sys;
#[doc(hidden)]
pub mod testing;
#[doc(hidden)]
pub mod types;

#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod proto;

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod diagnosis;
#[doc(hidden)]
pub mod kv;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod raft;
#[doc(hidden)]
pub mod tls;

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod node;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod storage;

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod backup;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod failover;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod proxy;

pub mod client;
#[cfg(feature = "server")]
#[doc(hidden)]
#[path = "loop/mod.rs"]
pub mod event_loop;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod sim;

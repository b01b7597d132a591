//! A blocking Rust client that fails over between the nodes of a cluster.
//!
//! Any node serves any client, so a [`Client`] stays with one node and moves to the next when that
//! one fails. The first write opens a client session. A write whose reply is lost is then resent,
//! and executed exactly once.
//!
//! Strings, TTLs, revisions, leases, [prefixes](Client::get_prefix), [watches](Client::watch) and
//! [locks](Client::lock) have typed methods. [`Client::command`] sends any other command.
//!
//! There is no session with the text protocol, with a server that lacks sessions, or if
//! [`Options::sessions`] is off. A write is then resent only if it was definitely not executed, and
//! an unknown outcome is returned as [`ClientError::InDoubt`].
#![warn(missing_docs, unreachable_pub)]

mod builder;
mod command;
mod connection;
mod connector;
mod deadline;
mod driver;
#[doc(hidden)]
pub mod failover;
mod leases;
mod lock;
mod options;
mod prefix;
mod request;
mod secret;
mod setup;
mod typed;
mod url;
mod watch;

pub use builder::{BuildError, Builder};
pub use command::encode_command;
pub use connection::{Connection, Wire};
pub use connector::Connector;
pub use driver::Client;
pub use leases::Lease;
pub use lock::LockGuard;
pub use options::Options;
pub use prefix::{KeyValue, Listing};
#[doc(inline)]
pub use raftkv_proto::frame::FrameError;
#[doc(inline)]
pub use raftkv_proto::frame::FrameKind;
#[doc(inline)]
pub use raftkv_proto::frame::SessionMark;
#[doc(inline)]
pub use raftkv_proto::hello::HelloError;
#[doc(inline)]
pub use raftkv_proto::hello::HelloRefused;
#[doc(inline)]
pub use raftkv_proto::hello::Refusal;
#[doc(inline)]
pub use raftkv_proto::reply_decoder::ReplyError;
#[doc(inline)]
pub use raftkv_proto::reply_decoder::Value;
pub use typed::Ttl;
#[doc(hidden)]
pub use url::Url;
pub use watch::{Change, Commit, Commits, Watch};

#[doc(inline)]
pub use crate::failover::ClientError;
#[doc(inline)]
pub use crate::failover::Doubt;
#[doc(inline)]
pub use crate::failover::ErrorReply;
#[doc(inline)]
pub use crate::failover::LinkError;
#[doc(inline)]
pub use crate::failover::LockError;
#[doc(inline)]
pub use crate::failover::is_endpoint;
#[doc(inline)]
pub use crate::failover::is_repeatable;

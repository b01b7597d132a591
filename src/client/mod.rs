//! A blocking Rust client that fails over between the nodes of a cluster.
//!
//! Any node serves any client, so a [`Client`] stays with one node and moves to the next when that
//! one fails. The first write opens a client session. A write whose reply is lost is then resent,
//! and executed exactly once.
//!
//! There is no session with the text protocol, with a server that lacks sessions, or if
//! [`Options::sessions`] is off. A write is then resent only if it was definitely not executed, and
//! an unknown outcome is returned as [`ClientError::InDoubt`].

mod block;
mod builder;
mod command;
mod connection;
mod endpoints;
mod error;
mod failover;
mod pipeline;
mod request;
mod session;
mod typed;

pub use builder::{BuildError, Builder, Connector};
pub use command::{encode_command, is_repeatable};
pub use connection::{Connection, Wire, is_endpoint};
pub use error::{ClientError, Doubt, ErrorReply, LinkError};
pub use failover::{Client, Options};
pub use typed::{Change, Watch};

#[doc(inline)]
pub use crate::proto::{
    frame::{FrameError, FrameKind, SessionMark},
    hello::{HelloError, HelloRefused, Refusal},
    reply_decoder::{ReplyError, Value},
};

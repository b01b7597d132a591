//! etcd's v3 API, without I/O: its messages, its errors, and the translation of its calls.
//!
//! A [`Call`] turns one request into the node's `ETCD` commands, and their replies into a response.
//! Each command has one protobuf message as its argument and another as its reply. It takes the path
//! of any other command, through admission and then the log or a read index.
//!
//! ```text
//! Put                ETCD TXN, with a transaction of one put
//! Range              ETCD PAGE, repeated at one revision until the range has been read
//! Watch              ETCD WATCH for each request; the node pushes the responses
//! Lock, Campaign     a transaction, and then reads and watches until the older keys are gone
//! ```
//!
//! The transports, gRPC and JSON, are in `raftkv-driver`. They differ only in a call's [`Format`].
//! The data is in `raftkv-kv`, and the watches are in `raftkv-node`.
#![warn(unreachable_pub)]

mod call;
mod json;
pub mod messages;
mod methods;
mod requests;
mod status;

pub use call::{Call, Command, Format, Push};
pub use methods::{Method, token_of};
pub use prost::Message;
pub use requests::{KeyRange, Operation};
pub use status::{Code, Status};

/// The release of etcd whose API this is. Kubernetes asks for progress only from 3.5.13 on.
pub const VERSION: &str = "3.5.21";

/// The body of `GET /version`.
pub const VERSION_JSON: &str = r#"{"etcdserver":"3.5.21","etcdcluster":"3.5.0"}"#;

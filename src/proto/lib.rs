//! The data types that cross a socket or reach a disk, and their encodings.
//!
//! This crate uses no sockets, files or clocks. An encoder appends to a buffer, and a decoder takes
//! bytes as they arrive. Every decoder is bounded: it never panics on untrusted bytes, and never
//! allocates based on a declared length. Rejected input never reaches the core.
//!
//! A write passes through the main types in this order:
//!
//! ```text
//! resp::RequestDecoder    parses the client's bytes into the args::Args of SET a 1
//! batch::BatchBuilder     adds the command to a batch
//! entry::Entry            holds the batch in the log, with its index, term and time
//! message::Message        carries the entry to a follower, in a frame::Frame
//! record::Record          stores it in the WAL of each node
//! reply::Reply            is the result, which is encoded in RESP2 or RESP3
//! ```
//!
//! | subject | modules |
//! |---|---|
//! | The log | [`entry`], [`batch`], [`upload`], [`empty_payload`], [`wall_offset`], `stored_log` |
//! | Files | [`snapshot`], `snapshot_encoder`, `snapshot_decoder`, `record`, `log_archive`, `scrub` |
//! | Connections | [`frame`], [`hello`], [`address`], `trust`, `channels`, `channel_record` |
//! | Peers | [`message`], [`admin`], `peer_message`, `peer_note`, `subscriber_count` |
//! | Requests | [`args`], `resp`, `inline`, `http` |
//! | Replies | [`reply`], [`reply_decoder`], [`proxy`], `kept_reply`, `unready` |
//! | Replicated settings | [`cache_keys`], [`notify`] |
//! | Other projects' formats | [`rdb`] (Redis's files and `DUMP` payloads), `otlp` (traces) |
//! | Primitives | [`integer`], [`varint`], [`crc32`] |
//!
//! The modules without a link need the feature `server`, which a client omits. `FORMATS.md` in this
//! directory specifies the bytes of raftkv's own formats.
#![warn(unreachable_pub)]
// A client's build has only some of the callers.
#![cfg_attr(not(feature = "server"), allow(dead_code, unreachable_pub))]

pub mod address;
pub mod admin;
pub mod args;
pub mod batch;
pub mod cache_keys;
#[cfg(feature = "server")]
pub mod channel_record;
#[cfg(feature = "server")]
pub mod channels;
pub mod crc32;
pub mod empty_payload;
pub mod entry;
pub mod frame;
pub mod hello;
#[cfg(feature = "server")]
pub mod http;
#[cfg(feature = "server")]
pub mod inline;
pub mod integer;
pub mod introduction;
#[cfg(feature = "server")]
pub mod kept_reply;
#[cfg(feature = "server")]
pub mod log_archive;
pub mod message;
pub mod notify;
#[cfg(feature = "server")]
pub mod otlp;
#[cfg(feature = "server")]
pub mod peer_message;
#[cfg(feature = "server")]
pub mod peer_note;
pub mod proxy;
pub mod rdb;
#[cfg(feature = "server")]
pub mod record;
pub mod reply;
pub mod reply_decoder;
#[cfg(feature = "server")]
pub mod resp;
#[cfg(feature = "server")]
pub mod scrub;
pub mod snapshot;
#[cfg(feature = "server")]
pub mod snapshot_decoder;
#[cfg(feature = "server")]
pub mod snapshot_encoder;
#[cfg(feature = "server")]
mod snapshot_order;
#[cfg(feature = "server")]
pub mod stored_log;
#[cfg(feature = "server")]
pub mod subscriber_count;
#[cfg(feature = "server")]
pub mod trust;
#[cfg(feature = "server")]
pub mod unready;
pub mod upload;
pub mod varint;
pub mod wall_offset;

/// The version of Redis that this server answers like.
pub const REDIS_VERSION: &str = "7.4.0";

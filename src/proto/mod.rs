//! Data types and their encodings. This module uses no sockets, files or clocks.
//!
//! - Types: [`entry`] (the log), [`batch`] (gateways), [`message`] and [`admin`] (between nodes),
//!   [`args`] and [`reply`] (clients).
//! - Disk formats: [`record`] and [`snapshot`], with [`snapshot_encoder`] and [`snapshot_decoder`].
//! - Peer protocol: [`frame`], [`hello`], [`peer_message`] and `peer_note`.
//! - Client protocol: [`resp`], [`inline`] and [`integer`] for requests, [`reply_decoder`] for
//!   replies, [`kept_reply`] for the replies that sessions cache, and `proxy` for what a node tells
//!   a proxy.
//! - Redis's serialization format: [`rdb`].
//!
//! `FORMATS.md` in this directory specifies the bytes of raftkv's own formats.
//!
//! Every decoder is incremental and bounded: it never panics on untrusted bytes, and never
//! allocates based on a declared length. Rejected input never reaches the core.

pub mod admin;
pub mod args;
pub mod batch;
pub(crate) mod crc32;
pub(crate) mod empty_payload;
pub mod entry;
pub mod frame;
pub mod hello;
#[cfg(feature = "server")]
pub mod http;
pub mod inline;
pub mod integer;
pub mod kept_reply;
pub mod log_archive;
pub mod message;
pub(crate) mod otlp;
pub mod peer_message;
pub mod peer_note;
pub(crate) mod proxy;
pub mod rdb;
pub mod record;
pub mod reply;
pub mod reply_decoder;
pub mod resp;
pub(crate) mod scrub;
pub mod snapshot;
pub mod snapshot_decoder;
pub mod snapshot_encoder;
mod snapshot_order;
pub(crate) mod stored_log;
pub(crate) mod subscriber_count;
pub(crate) mod trust;
pub(crate) mod upload;
pub(crate) mod varint;
pub(crate) mod wall_offset;

/// The version of Redis that this server answers like.
pub(crate) const REDIS_VERSION: &str = "7.4.0";

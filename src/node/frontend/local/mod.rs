//! Commands that a node answers itself, without the log.

pub(super) mod acl;
pub(super) mod client;
pub(super) mod cluster;
mod config;
mod connection;
mod extensions;
mod server;

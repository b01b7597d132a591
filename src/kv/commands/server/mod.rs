//! The commands about connections, the node and the cluster.

pub(crate) mod acl;
pub mod clients;
pub mod cluster;
pub(crate) mod config;
pub mod connection;
pub mod export;
pub(crate) mod fence;
pub mod general;
pub mod introspection;
pub mod latency;
pub(crate) mod locks;
pub mod membership;
pub mod monitor;
pub mod pubsub;
pub mod tracking;
pub mod watches;

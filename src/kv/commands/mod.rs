//! The handlers of the commands. The file of the same name in the crate `raftkv-commands` declares them.

pub mod collections;
pub mod data;
pub mod etcd;
mod first_ttl;
pub mod server;
#[cfg(test)]
mod sizes_tests;

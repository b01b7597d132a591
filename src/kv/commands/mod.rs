//! The commands. Each file declares its commands beside their handlers.

pub(crate) mod collections;
pub mod data;
pub mod server;
#[cfg(test)]
mod sizes_tests;

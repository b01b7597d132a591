//! The commands. Each file declares its commands beside their handlers.

pub(crate) mod collections;
pub(crate) mod data;
pub(crate) mod server;
#[cfg(test)]
mod sizes_tests;

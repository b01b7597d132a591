//! The disk interface and its implementations.

pub mod buffer;
pub mod disk;
#[cfg(test)]
pub(super) mod memory;
pub mod read_only;
pub mod real;
pub mod thread;
#[cfg_attr(portable, path = "no_uring.rs")]
pub mod uring;

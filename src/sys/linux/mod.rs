//! The interfaces that only Linux offers. The io_uring engine is in `storage/io/uring.rs`.

pub mod allocator;
#[cfg(feature = "server")]
pub mod files;
mod heap;
pub(crate) mod huge_pages;
mod mapping;
pub mod pages;
mod prepared;
pub(super) mod process;
mod runs;
pub(super) mod sockets;
#[cfg(feature = "server")]
pub mod wakeup;

//! Operating system interfaces other than file I/O: memory, clocks, sockets and process statistics.

pub mod allocator;
pub(crate) mod clock;
pub(crate) mod files;
mod heap;
pub(crate) mod huge_pages;
mod mapping;
pub mod pages;
pub(crate) mod process;
mod runs;
pub mod service;
pub(crate) mod sockets;

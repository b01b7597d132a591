//! Operating system interfaces other than file I/O: memory, clocks, sockets and process statistics.

pub mod allocator;
pub(crate) mod clock;
pub(crate) mod files;
pub(crate) mod huge_pages;
pub mod pages;
pub(crate) mod process;
pub(crate) mod sockets;

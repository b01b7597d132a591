//! The items of `linux/`, built on POSIX alone, for development on macOS.
//!
//! The guarantees are the same. All durability comes from the standard library's `sync_data` and
//! `sync_all`, which use `F_FULLFSYNC` on macOS, where `fsync` does not flush the device's cache.
//! What is missing costs speed, memory or early warnings; each item says what.

pub mod files;
mod memory;
pub(super) mod process;
pub mod wakeup;

pub(crate) use memory::huge_pages;
pub use memory::{allocator, pages};

/// Socket options that have no portable form. Without them, a connection to a silent host lasts
/// until TCP gives up, and a reply may take more packets.
pub(in crate::sys) mod sockets {
    use std::io;
    use std::os::unix::net::SocketAddr;
    use std::time::Duration;

    use mio::net::TcpStream;

    pub fn set_cork(_stream: &TcpStream, _is_corked: bool) {}

    pub fn set_user_timeout(_stream: &TcpStream, _timeout: Duration) {}

    pub fn abstract_address(_name: &[u8]) -> io::Result<SocketAddr> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "this build has no abstract Unix sockets"))
    }
}

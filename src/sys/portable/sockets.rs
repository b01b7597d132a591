//! Socket options and addresses that differ between systems.
#![allow(unsafe_code, reason = "rustix does not wrap TCP_NOPUSH")]

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::net::SocketAddr;
use std::time::Duration;

#[cfg(target_os = "linux")]
const CORK: libc::c_int = libc::TCP_CORK;
#[cfg(not(target_os = "linux"))]
const CORK: libc::c_int = libc::TCP_NOPUSH;

/// Holds back the last partial segment. macOS sends it only with the first write after uncorking,
/// or at the shutdown. One of those always follows.
pub fn set_cork(stream: &impl AsFd, is_corked: bool) {
    let value = libc::c_int::from(is_corked);
    let (pointer, length) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    // SAFETY: the descriptor is open, and the pointer is valid for reading that length.
    unsafe {
        libc::setsockopt(stream.as_fd().as_raw_fd(), libc::IPPROTO_TCP, CORK, pointer, length)
    };
}

/// Does nothing, so a connection with unacknowledged data lasts until TCP gives up.
pub(crate) fn set_user_timeout(_stream: &impl AsFd, _timeout: Duration) {}

/// Does nothing, so the socket accepts as much as its send buffer holds.
pub fn limit_unsent(_stream: &impl AsFd, _bytes: usize) {}

/// Fails: only systemd on Linux uses such an address.
pub(crate) fn abstract_address(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "this build has no abstract Unix sockets"))
}

//! Socket options and addresses that only Linux has; see tcp(7) and unix(7).
#![allow(unsafe_code, reason = "rustix does not wrap TCP_NOTSENT_LOWAT")]

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;
use std::time::Duration;

use rustix::net::sockopt;

/// Holds back the last partial segment until the socket is uncorked or shut down, or for
/// 200 ms.
pub fn set_cork(stream: &impl AsFd, is_corked: bool) {
    let _ = sockopt::set_tcp_cork(stream, is_corked);
}

/// Closes the connection if sent data stays unacknowledged for this long.
pub(crate) fn set_user_timeout(stream: &impl AsFd, timeout: Duration) {
    let _ = sockopt::set_tcp_user_timeout(stream, timeout.as_millis() as u32);
}

/// Makes the socket count as full while this much of its output has not been sent.
pub fn limit_unsent(stream: &impl AsFd, bytes: usize) {
    let (socket, value) = (stream.as_fd().as_raw_fd(), bytes as libc::c_int);
    let (pointer, length) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    // SAFETY: the descriptor is open, and the pointer is valid for reading that length.
    unsafe {
        libc::setsockopt(socket, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, pointer, length)
    };
}

/// The address of a Unix socket that has no file.
pub(crate) fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

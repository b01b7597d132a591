//! Socket options for client and peer connections.
//!
//! Failures are not errors: a socket still works without these options, only less promptly, and one
//! that was already reset rejects all of them.

use std::os::fd::AsFd;
use std::time::Duration;

use raftkv_base::limits;
use rustix::net::sockopt;

use super::platform::sockets::set_user_timeout;
pub use super::platform::sockets::{limit_unsent, set_cork};

/// Redis's `tcp-keepalive`: a client whose host is gone is detected within minutes.
const CLIENT_KEEPALIVE: Duration = Duration::from_secs(300);
/// The keepalive interval for a client that has closed its sending side.
const CLOSED_KEEPALIVE: Duration = Duration::from_secs(5);
/// How long a proxy's connection to a node is idle before it is probed.
const LINK_KEEPALIVE: Duration = Duration::from_secs(15);

/// Disables Nagle's algorithm and enables keepalive.
pub fn tune_client(stream: &impl AsFd) {
    let _ = sockopt::set_tcp_nodelay(stream, true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, CLIENT_KEEPALIVE);
    let _ = sockopt::set_tcp_keepintvl(stream, CLIENT_KEEPALIVE / 3);
}

/// Probes a half-closed client more often. If it has closed its socket entirely, its kernel answers
/// a probe with a reset about sixty seconds later.
pub fn shorten_keepalive(stream: &impl AsFd) {
    let _ = sockopt::set_tcp_keepidle(stream, CLOSED_KEEPALIVE);
    let _ = sockopt::set_tcp_keepintvl(stream, CLOSED_KEEPALIVE);
}

/// Disables Nagle's algorithm, and closes the connection within seconds if the peer's host is
/// silent.
pub fn tune_peer(stream: &impl AsFd) {
    let _ = sockopt::set_tcp_nodelay(stream, true);
    set_user_timeout(stream, limits::PEER_SILENCE);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, limits::PEER_SILENCE);
    let _ = sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1));
}

/// Makes closing the socket discard its unsent data, and reset the connection.
pub fn discard_on_close(stream: &impl AsFd) {
    let _ = sockopt::set_socket_linger(stream, Some(Duration::ZERO));
}

/// For a connection to a node from a proxy or a blocked client. The probes keep an idle one alive in
/// firewalls, and detect a dead one that its owner cannot ask the node about.
pub fn tune_link(stream: &impl AsFd) {
    let _ = sockopt::set_tcp_nodelay(stream, true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, LINK_KEEPALIVE);
    let _ = sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1));
    set_user_timeout(stream, 2 * LINK_KEEPALIVE);
}

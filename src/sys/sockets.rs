//! Socket options for client and peer connections.
//!
//! Failures are not errors: a socket still works without these options, only less promptly, and one
//! that was already reset rejects all of them.

use std::time::Duration;

use mio::net::TcpStream;
use rustix::net::sockopt;

use crate::limits;

/// Redis's `tcp-keepalive`: a client whose host is gone is found out in some minutes.
const CLIENT_KEEPALIVE: Duration = Duration::from_secs(300);
/// The same of one that has closed its sending side.
const CLOSED_KEEPALIVE: Duration = Duration::from_secs(5);

/// No waiting for more to send; a client whose host is gone is found out.
pub(crate) fn tune_client(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, CLIENT_KEEPALIVE);
    let _ = sockopt::set_tcp_keepintvl(stream, CLIENT_KEEPALIVE / 3);
}

/// A client that has closed its sending side may have closed all of it. Its kernel tells that some
/// sixty seconds later to whoever asks.
pub(crate) fn watch_closely(stream: &TcpStream) {
    let _ = sockopt::set_tcp_keepidle(stream, CLOSED_KEEPALIVE);
    let _ = sockopt::set_tcp_keepintvl(stream, CLOSED_KEEPALIVE);
}

/// Holds back the last partial segment until the socket is shut down.
pub(crate) fn cork(stream: &TcpStream) {
    let _ = sockopt::set_tcp_cork(stream, true);
}

/// No waiting for more to send; silence of the other host ends the connection in seconds.
pub(crate) fn tune_peer(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_tcp_user_timeout(stream, limits::PEER_SILENCE.as_millis() as u32);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, limits::PEER_SILENCE);
    let _ = sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1));
}

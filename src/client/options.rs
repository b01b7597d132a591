//! A client's settings.

use std::time::Duration;

use super::connection::Wire;

/// A client's endpoints, protocol and timeouts.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of the nodes, in the order in which they are tried.
    pub endpoints: Vec<String>,
    /// The wire protocol.
    pub wire: Wire,
    /// The timeout for connecting and the handshake, per endpoint.
    pub connect_timeout: Duration,
    /// The timeout for one reply. It should exceed the server's request timeout, so that the
    /// server's error arrives first. It starts again while a long reply arrives, and while a node
    /// that is logging a long command answers on a second connection.
    pub reply_timeout: Duration,
    /// How long to keep retrying. Until a node has been reached once, each endpoint is tried only
    /// once, because wrong endpoints are more likely than a full outage.
    pub retry_timeout: Duration,
    /// Whether writes use a client session, so that a write whose reply is lost is retried until
    /// its outcome is known. Costs one extra command before the first write. Ignored with
    /// [`Wire::Text`].
    pub sessions: bool,
}

impl Options {
    /// The defaults, for these endpoints.
    pub fn new(endpoints: Vec<String>) -> Options {
        Options {
            endpoints,
            wire: Wire::Frames,
            connect_timeout: Duration::from_secs(1),
            reply_timeout: Duration::from_secs(7),
            retry_timeout: Duration::from_secs(10),
            sessions: true,
        }
    }
}

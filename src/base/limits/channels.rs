//! Limits of the channels on which a proxy's clients share its connection to a node.

use std::time::Duration;

/// The credit with which a channel starts in each direction. It is also a node's window for a client
/// that has not logged in, and for all clients while half of `limits.max_client_buffers` is used.
pub const CHANNEL_FIRST_CREDIT_BYTES: usize = 16 * 1024;

/// How much may be on its way to a channel's reader, or wait for it.
pub const CHANNEL_WINDOW_BYTES: usize = 256 * 1024;

/// A distant node's window grows by this much for each millisecond of a round trip, up to the maximum.
pub const CHANNEL_BYTES_PER_MS: usize = 64 * 1024;
pub const CHANNEL_WINDOW_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The most bulk data that waits for a shared connection's socket. The rest stays with its channel.
pub const CHANNEL_CHUNK_BYTES: usize = 64 * 1024;

/// What each channel may add to a full chunk, so that a short command or reply need not wait its turn.
pub const CHANNEL_LIGHT_BYTES: usize = 4 * 1024;

/// The kernel accepts no more output of a shared connection while it has this much unsent.
pub const CHANNEL_UNSENT_BYTES: usize = 16 * 1024;

/// A node that reads a shared connection confirms that at least this often, even if the proxy's ping
/// is delayed by the data before it.
pub const CHANNEL_RECEIPT_INTERVAL: Duration = Duration::from_millis(125);

/// A proxy closes a shared connection that has had no channel for this long. A node waits twice as long.
pub const CHANNELS_IDLE: Duration = Duration::from_secs(5);

/// The buffers of all shared connections on which no client has logged in. Beyond it, the largest is closed.
pub const CHANNELS_UNTRUSTED_BYTES: usize = 8 * 1024 * 1024;

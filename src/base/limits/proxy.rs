//! Limits and intervals of `raftkvd proxy`, and of the Rust client's long transfers.

use std::time::Duration;

use super::{COMMAND_BYTES, POOLED_SESSION_REPLY_BYTES, SESSION_REPLIES};

/// A connection's commands in flight. Its session caches the replies to that many.
pub const PROXY_WINDOW: usize = SESSION_REPLIES;

/// The expected size of the replies to a connection's numbered reads in flight, and separately of
/// those to its writes. Its session must be able to cache both.
pub const PROXY_REPLY_BYTES: usize = POOLED_SESSION_REPLY_BYTES / 2;

/// The size that is expected of a new connection's reply to a read, and to a write. The estimate
/// for reads never falls below the second.
pub const PROXY_FIRST_READ_BYTES: usize = 512 * 1024;
pub const PROXY_USUAL_REPLY_BYTES: usize = 64 * 1024;

/// A connection's decoded commands, and their size. Further input waits undecoded.
pub const PROXY_QUEUE: usize = 2 * PROXY_WINDOW;
pub const PROXY_QUEUE_BYTES: usize = COMMAND_BYTES;

/// The reads after a connection's last write that are numbered with it.
pub const PROXY_TRAILING_READS: usize = 16;

/// A warning that many clients can cause at once is logged at most this often.
pub const PROXY_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How many closed clients get a log line each within [`PROXY_LOG_INTERVAL`]. More are only counted.
pub const PROXY_LOGGED_CLOSURES: usize = 100;

/// The memory that a decoded command takes besides its arguments.
pub const PROXY_COMMAND_COST: usize = 128;

/// The buffers of all connections. Beyond this, the proxy reads only from clients that must send
/// more before they can make progress.
pub const PROXY_BUFFERS_BYTES: usize = 48 * 1024 * 1024;

/// How much of a client's input the proxy reads while the oldest command has waited this long. It
/// must reach the end of the input to see that a client has given up.
pub const PROXY_READ_AHEAD_BYTES: usize = 16 * 1024 * 1024;
pub const PROXY_READ_AHEAD_AFTER: Duration = Duration::from_millis(200);

/// An incomplete command stops counting towards that limit after this long without input.
pub const PROXY_STALL: Duration = Duration::from_millis(200);

/// The default for the most that those buffers may hold. At the limit, the connection with the
/// largest ones is closed.
pub const PROXY_BUFFERS_BYTES_MAX: usize = 512 * 1024 * 1024;

/// While the buffers hold more than this fraction of their limit, large commands and replies are
/// read one at a time.
pub const PROXY_LARGE_SHARE: usize = 4;

/// While they are more than half full, that applies to a write's reply from this size on.
pub const PROXY_UNPACED_BYTES: usize = 1024 * 1024;

/// While a client has this much unread output, the proxy gives its node no more credit.
pub const PROXY_OUTPUT_BYTES: usize = 256 * 1024;

/// A session that returns to the pool with this many bytes of cached replies releases them. Smaller
/// ones stay until its next write, so that a short connection costs no extra log entry.
pub const PROXY_RELEASE_BYTES: usize = 4 * 1024;

/// Cached replies of this size are also released before a blocking command, which may log nothing
/// for a long time.
pub const PROXY_PROMPT_RELEASE_BYTES: usize = 1024 * 1024;

/// How often each node is asked for its status. One that has just stopped being ready is asked more
/// often, because that is usually an election.
pub const PROXY_PROBE_INTERVAL: Duration = Duration::from_millis(100);
pub const PROXY_PROBE_INTERVAL_SHORT: Duration = Duration::from_millis(5);
pub const PROXY_PROBE_HURRY: Duration = Duration::from_secs(1);

/// Nodes whose round-trip times differ by less than this, plus a quarter, are equally near.
pub const PROXY_NEAR: Duration = Duration::from_micros(500);

/// The control connection to a silent node is replaced after this long.
pub const PROXY_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A control connection is replaced at this age, to find out whether its node still accepts new
/// ones. One that cannot list the members is replaced sooner: its login is then tried again, and
/// the node would close it after ten seconds without one.
pub const PROXY_RENEWAL: Duration = Duration::from_secs(30);
pub const PROXY_RENEWAL_SHORT: Duration = Duration::from_secs(5);

/// A node that refuses new connections is tried this often.
pub const PROXY_RENEWAL_RETRY: Duration = Duration::from_secs(1);

/// The longest wait for a link's handshake after the node has accepted the older links. The first
/// attempts get less, in case a packet was lost.
pub const PROXY_LINK_TIMEOUT: Duration = Duration::from_secs(10);

/// A read of this size shows that a shared connection is alive, because a receipt may be queued after it.
pub const PROXY_BUSY_READ_BYTES: usize = 1024;

/// An incomplete reply of this size counts as a transfer that is moving.
pub const PROXY_TRANSFER_BYTES: usize = 16 * 1024;

/// The most sessions with unknown outcomes that one connection closes at a time.
pub const PROXY_CLOSED_SESSIONS: usize = 1024;

/// While the proxy stops, a client that has sent nothing for this long is between two pipelines.
pub const PROXY_STOP_QUIET: Duration = Duration::from_millis(100);

/// For this long after the start of a stop, replies are held back until their client is quiet.
pub const PROXY_STOP_HOLD: Duration = Duration::from_millis(300);

/// After this long, a client that is never quiet is cut off between two commands.
pub const PROXY_STOP_CUT: Duration = Duration::from_millis(500);

/// How long a stopping proxy waits for a client that sends one request at a time to close its side.
pub const PROXY_STOP_LINGER: Duration = Duration::from_millis(250);

/// The time after `--timeout` in which clients can read their last replies, before the exit.
pub const PROXY_STOP_GRACE: Duration = Duration::from_secs(1);

/// How long a new proxy waits for its predecessor to release an address.
pub const PROXY_BIND_PATIENCE: Duration = Duration::from_secs(1);

/// A connection to a node that has lasted this long did not fail for the reason that the previous
/// one did.
pub const PROXY_STABLE: Duration = Duration::from_secs(1);

/// How long the proxy tries to cancel the blocking pop of a client that has left.
pub const PROXY_SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reads from one socket in a turn, before the others get theirs.
pub const PROXY_READS: usize = 16;

/// A closed client's remaining output is dropped if it reads nothing for this long. An open one
/// then loses its place among the large transfers.
pub const PROXY_LINGER: Duration = Duration::from_secs(10);

/// The closed clients that a full proxy waits for, once their output is written.
pub const PROXY_LINGERING_CLIENTS: usize = 16;

/// Connections to the health check and the metrics. A further one replaces the oldest.
pub const PROXY_HTTP_CLIENTS: usize = 64;

/// The memory for the keys that the proxy invalidates by name, each counting its size plus
/// [`PROXY_COMMAND_COST`]. At the limit, a client that reads another key has some of its own invalidated.
pub const PROXY_CACHED_KEYS_BYTES: usize = 32 * 1024 * 1024;

/// How old a link must be before it moves to a near leader that serves lease reads.
pub const PROXY_RETURN: Duration = Duration::from_secs(5);
/// That age doubles with each failed move, up to this many times.
pub const PROXY_RETURN_DOUBLINGS: u8 = 7;

/// The longest that the Rust client waits for each MiB of a long command, while its node answers.
pub const CLIENT_UPLOAD_TIME_PER_MIB: Duration = Duration::from_secs(10);

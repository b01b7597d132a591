//! Limits on sessions and leases.
//!
//! They apply to `kv/state/sessions.rs` and `kv/state/leases.rs`, and must be the same on every
//! node of a cluster.

use std::time::Duration;

use super::{KEY_BYTES, LARGE_COMMAND_BYTES, SNAPSHOT_BLOCK_BYTES, SNAPSHOT_RECORD_BYTES};

/// A session expires after this long without use, by the cluster clock. A later command gets
/// `-INDOUBT` and is not executed.
pub const SESSION_IDLE_MS: u64 = 3_600_000;

/// A session's last use is recorded at this granularity, so it may expire this much early.
pub const SESSION_TOUCH_MS: u64 = 1000;

/// The sessions of a cluster. At the limit, opening one evicts the least recently used.
pub const SESSIONS: usize = 16_384;

/// Bytes of the token under which a client opens a session. A longer one is an error.
pub const SESSION_TOKEN_BYTES: usize = 64;

/// The replies kept per session. The oldest is dropped first, and a retry of its command gets
/// `-INDOUBT`.
pub const SESSION_REPLIES: usize = 1024;

/// The bytes of one session's stored replies. The oldest are dropped first, and a single larger
/// reply is not kept.
pub const SESSION_REPLY_BYTES: usize = 1024 * 1024;

/// The overhead of one stored reply, in bytes.
pub const SESSION_REPLY_COST: usize = 16;

/// The bytes of all sessions' replies. At the limit, the least recently used sessions are evicted.
pub const SESSIONS_BYTES: usize = 16 * 1024 * 1024;

/// The sessions that proxies pool. They do not expire, because a worker may wait in one for days
/// without a write. At the limit, opening one evicts the least recently used.
pub const POOLED_SESSIONS: usize = 100_000;

/// [`SESSION_REPLY_BYTES`] for a pooled session. From command set 7, a reply over
/// [`super::LARGE_REPLY_BYTES`] counts neither here nor towards [`POOLED_SESSIONS_BYTES`].
pub const POOLED_SESSION_REPLY_BYTES: usize = 16 * 1024 * 1024;

/// A longer reply is not cached. Pops can take a transaction's reply beyond its usual limit.
pub const KEPT_LARGE_REPLY_BYTES: usize = 2 * LARGE_COMMAND_BYTES;

/// The bytes of all pooled sessions' replies, which count towards the memory limit. At the limit,
/// the least recently used sessions lose their replies. So does one that is idle for
/// [`SESSION_IDLE_MS`].
pub const POOLED_SESSIONS_BYTES: usize = 128 * 1024 * 1024;

/// From command set 9, a pooled session that has several replies loses them after this long without
/// use. A single one stays, because it may be that of a blocking pop, whose retries have no timeout.
pub const POOLED_REPLIES_IDLE_MS: u64 = 120_000;

/// If the cached replies of pooled sessions take this much, an idle leader logs the time to free them.
pub const POOLED_IDLE_BYTES: usize = 1024 * 1024;

/// A client that leaves after it has waited this long for a reply may resend its commands.
pub const CLIENT_IMPATIENCE: Duration = Duration::from_millis(200);

/// A write that looks like a resend is refused only after this time, because its client may not wait.
pub const COPY_DELAY: Duration = Duration::from_millis(100);

/// How long the writes of such clients are remembered, and how many. The oldest are forgotten first.
pub const ABANDONED_WRITE_LIFETIME: Duration = Duration::from_secs(60);
pub const ABANDONED_WRITES: usize = 128 * 1024;

/// How many answered writes of such a client's pipeline are remembered: at least the first number,
/// and the second for each command that was unanswered at one time.
pub const ANSWERED_WRITES: usize = 1024;
pub const ANSWERED_WRITES_PER_COMMAND: usize = 16;

/// The expired sessions removed per entry. Clients cannot observe the delay.
pub const EXPIRE_SESSIONS: usize = 256;

/// The nesting depth of a stored reply; a transaction's has three levels. Deeper nesting is treated
/// as corruption.
pub const KEPT_REPLY_DEPTH: usize = 16;

/// Leases of a cluster. At the bound no other is granted.
pub const LEASES: usize = 65_536;

/// The shortest stall within a term that is credited to leases. Under command set 1: the shortest
/// gap between two terms' entries that is.
pub const LEASE_OUTAGE_MS: u64 = 1000;

/// While leases exist, an idle leader logs the time at intervals of this fraction of the shortest
/// remaining lease, within the two bounds below.
pub const LEASE_TICK_SHARE: u64 = 100;
pub const LEASE_TICK_MS_MIN: u64 = 200;
pub const LEASE_TICK_MS_MAX: u64 = 10_000;

/// Keys that are attached to one lease: revoking it deletes them all at once. At the bound another
/// one is an error.
pub const LEASE_KEYS: usize = 10_000;

/// The estimated memory of all leases and their attached keys. At the limit, attaching another key
/// is an error.
pub const LEASES_BYTES: usize = 24 * 1024 * 1024;

/// The estimated memory of the record of the locks without a lease, which suffices for about 70,000.
/// A further lock works as usual, but is listed only while it has a waiter, or with `ALL`.
pub const UNLEASED_LOCKS_BYTES: usize = 8 * 1024 * 1024;

const _: () = assert!(LEASES * 160 < LEASES_BYTES);
const _: () = assert!(LEASES_BYTES + SNAPSHOT_BLOCK_BYTES < SNAPSHOT_RECORD_BYTES);
const _: () = assert!(SESSION_REPLY_BYTES + SESSION_REPLY_COST <= SESSIONS_BYTES);
const _: () = assert!(super::VALUE_BYTES + SNAPSHOT_BLOCK_BYTES <= POOLED_SESSION_REPLY_BYTES);
const _: () = assert!(POOLED_SESSION_REPLY_BYTES + SNAPSHOT_BLOCK_BYTES <= SNAPSHOT_RECORD_BYTES);

const _: () = assert!(SESSION_TOUCH_MS < SESSION_IDLE_MS);
const _: () = assert!(SESSION_REPLY_BYTES + SNAPSHOT_BLOCK_BYTES <= SNAPSHOT_RECORD_BYTES);
const _: () = assert!(KEY_BYTES + SNAPSHOT_BLOCK_BYTES <= SNAPSHOT_RECORD_BYTES);

/// Creations of keys that the store remembers for `WATCH`. A transaction that watches a missing key
/// aborts if this many keys are created between the state that its node has applied and its own
/// entry. Replicated state depends on this number, so it must not change.
pub const RECENT_CREATIONS: usize = 32 * 1024;

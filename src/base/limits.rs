//! The limits that several modules share or that users can reach, with compile-time checks of the
//! relations between them.
//!
//! Each limit documents what happens when it is reached. The submodules, re-exported here, hold the
//! limits for notifications, free memory, peer connections, the proxy and its channels, sessions and
//! leases, large values, and snapshots. The core reads a limit in bytes through [`scaled`].

use std::time::Duration;

mod channels;
mod etcd;
mod integrity;
mod listeners;
mod memory;
mod peers;
mod proxy;
mod scale;
mod sessions;
mod sizes;
mod snapshots;

pub use channels::*;
pub use etcd::*;
pub use integrity::*;
pub use listeners::*;
pub use memory::*;
pub use peers::*;
pub use proxy::*;
pub use scale::*;
pub use sessions::*;
pub use sizes::*;
pub use snapshots::*;

/// A key's length in bytes. A longer one is an error reply; the connection stays. Keys are kept short
/// because they are copied into indexes and the change history.
pub const KEY_BYTES: usize = 64 * 1024;

/// The panics that a node remembers. At the limit, it forgets the oldest.
pub const PANIC_RECORDS: usize = 1024;
/// For how long after its start a node refuses a command that has made it panic once. This is
/// longer than clients keep resending one.
pub const PANIC_REFUSAL: Duration = Duration::from_secs(300);
/// On how many different keys a command must have panicked before it is refused on all.
pub const PANIC_KEYS: usize = 3;
/// For how long after its start a node postpones snapshots, or other maintenance, after a panic in
/// one. Each further panic doubles that, up to [`PANIC_DOUBLINGS`] times.
pub const PANIC_POSTPONEMENT: Duration = Duration::from_secs(600);
pub const PANIC_DOUBLINGS: u32 = 7;

/// The number of databases that `SELECT` chooses from.
pub const DATABASES: u8 = 16;

/// The default time limit of a script: twelve times Redis's busy threshold, because a script here
/// shares its thread with replication, and some library functions are slower.
pub const SCRIPT_TIME: Duration = Duration::from_secs(60);
/// The default limit on a script's Lua memory, and the least that it is lowered to on a small node.
pub const SCRIPT_MEMORY_BYTES: usize = 256 * 1024 * 1024;
pub const SCRIPT_MEMORY_BYTES_LOW: usize = 64 * 1024 * 1024;
/// The same for its writes and its reply.
pub const SCRIPT_EFFECTS_BYTES: usize = 256 * 1024 * 1024;
pub const SCRIPT_EFFECTS_BYTES_LOW: usize = 16 * 1024 * 1024;
/// Each of these defaults is at most the node's memory divided by this.
pub const SCRIPT_MEMORY_SHARE: u64 = 8;
/// The replies of scripts that a node keeps outside the log until their entries are applied. A reply
/// that does not fit is logged.
pub const UNLOGGED_REPLY_BYTES: usize = 4 * 1024 * 1024;

/// Without `limits.max_memory`, the store may use this percentage of the RAM beyond
/// [`MEMORY_OVERHEAD_BYTES`]. The rest is for fragmentation, snapshots and scripts.
pub const DEFAULT_MEMORY_PERCENT: u64 = 60;
/// What a busy node needs whatever it stores: the log's tail, the change history and buffers.
pub const MEMORY_OVERHEAD_BYTES: u64 = 128 << 20;
/// One command, transaction or script may exceed the memory limit by an eighth, and at least by
/// this.
pub const MEMORY_OVERSHOOT_BYTES: u64 = 32 << 20;

/// How far one command may exceed the memory `limit`.
pub fn overshoot(limit: u64) -> u64 {
    (limit / 8).max(scaled(MEMORY_OVERSHOOT_BYTES))
}

/// Locks are granted until the store is this far beyond that overshoot.
pub const LOCK_RESERVE_BYTES: u64 = 1 << 20;
/// The longest command that may use the reserve for locks.
pub const LOCK_COMMAND_BYTES: usize = 2048;
/// A `SET NX` with a longer TTL is not taken for a lock.
pub const LOCK_TTL_MS: i64 = 600_000;
/// For how long, and for how many additions, a node knows where each stream has ended before.
pub const STREAM_ENDS_MS: u64 = 30_000;
pub const STREAM_ENDS: usize = 128 * 1024;
/// The longest owner that `ACQUIRE` accepts.
pub const LOCK_OWNER_BYTES: usize = 1024;
/// A store that hovers around its limit is logged at most this often.
pub const MEMORY_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A log write that takes this long fails the health check.
pub const STALL: Duration = Duration::from_secs(1);
/// A leader with this much unsynced log waits for [`STALL`] before it hands over.
pub const BUSY_DISK_BYTES: usize = 1024 * 1024;
/// A node that has been unable to serve for this long disconnects its waiting clients.
pub const UNAVAILABLE_GRACE: Duration = Duration::from_millis(2500);
/// It does so again at this interval. Refusing new subscriptions instead would leave libraries that
/// resubscribe on their own connected and unsubscribed.
pub const UNAVAILABLE_DISCONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// After `client.drain_ms`, how long a node waits for a safe moment to close each connection.
pub const DRAIN_CLOSING: Duration = Duration::from_secs(1);
/// How long a draining node waits for more of a pipeline that is sent in chunks.
pub const DRAIN_SILENCE: Duration = Duration::from_millis(40);

/// Work that keeps other commands waiting for this long stops their timeouts.
pub const LONG_WORK: Duration = Duration::from_millis(100);

/// The slow log learns how long a command itself has run only from this time on.
pub const COSTLY_TIME: Duration = Duration::from_millis(1);

/// How long commands wait for a node to replay its log. After that they get `LOADING`.
pub const REPLAY_WAIT: Duration = Duration::from_millis(500);

/// The size of a value or any other argument that every cluster accepts. From command set 7 on,
/// one with enough memory accepts [`LARGE_VALUE_BYTES`].
pub const VALUE_BYTES: usize = 8 * 1024 * 1024;

/// The maximum size of an inline command. A longer unterminated line is a protocol error.
pub const INLINE_BYTES: usize = 64 * 1024;

/// Arguments of one command or transaction, as in Redis 6. A command with more is refused.
pub const ARGS: usize = 1024 * 1024;

/// The part of [`ARGS`] that an import leaves free for the arguments that it adds to a command.
pub const SPARE_ARGS: usize = 16 * 1024;

/// Arguments of a command that a node answers itself, and keys under WATCH. Such commands are not
/// sliced, so more would delay heartbeats.
pub const LOCAL_COMMAND_ARGS: usize = 64 * 1024;

/// Arguments of a multi-key command that are processed between two checks of the work budget.
pub const CHUNK_ARGS: usize = 512;

/// The overhead per argument when a turn's commands are counted in bytes.
pub const ARG_COST_BYTES: usize = 64;

/// The encoded size of a command that every cluster accepts; see also [`LARGE_COMMAND_BYTES`]. It
/// is below the frame size, so that a batch of one such command always fits an entry and a frame.
/// It always limits blocking and local commands, because no budget covers their copies.
pub const COMMAND_BYTES: usize = 12 * 1024 * 1024;

/// A frame's payload in bytes. A larger declared length closes the connection before anything is
/// allocated.
pub const FRAME_BYTES: usize = 16 * 1024 * 1024;

/// The maximum payload of a batch. The gateway starts a new batch rather than exceed it.
pub const BATCH_BYTES: usize = 13 * 1024 * 1024;

/// Entries of one AppendEntries in bytes: at least one entry is always sent, so the bound is
/// `APPEND_BYTES` or a single entry, whichever is larger.
pub const APPEND_BYTES: usize = 1024 * 1024;

/// The bytes of entries sent to one follower per turn. Each counts its payload plus [`ENTRY_WORK`].
pub const APPEND_TURN_BYTES: usize = 2 * 1024 * 1024;
/// See [`APPEND_TURN_BYTES`].
pub const ENTRY_WORK: usize = 128;

/// The bytes of entries allowed in a connection's first AppendEntries. A larger message is preceded
/// by an empty one that announces the leader.
pub const FIRST_PROBE_BYTES: usize = 64 * 1024;

/// The maximum number of entries in one AppendEntries.
pub const APPEND_ENTRIES: usize = 4096;

/// The bytes of entries in flight to one follower. At the limit, sending waits for
/// acknowledgements.
pub const PEER_WINDOW_BYTES: usize = 16 * 1024 * 1024;

/// The same limit in non-empty AppendEntries messages.
pub const PEER_WINDOW_MESSAGES: usize = 256;

/// How long a commit index may wait for the next entries, once they have come in time this often in a row.
pub const COMMIT_DELAY: Duration = Duration::from_millis(1);
pub const COMMIT_DELAY_RUN: u32 = 16;

/// The memory overhead of a log entry: its slot in the log and the allocator's bookkeeping.
pub const LOG_ENTRY_BYTES: usize = 96;

/// The cap on the applied log kept in memory for lagging followers.
///
/// The tail is a quarter of the snapshot threshold, up to this cap, or a fraction of the newest
/// snapshot's size if that is more. A follower that lags further is sent a snapshot. The leader
/// keeps more for one that has made progress within [`INSTALL_STALL_TIMEOUT`]; see
/// [`LOG_INSTALL_TAILS`].
pub const LOG_TAIL_BYTES: u64 = 4 * 1024 * 1024;
/// See [`LOG_TAIL_BYTES`].
pub const LOG_TAIL_SHARE: u64 = 4;
/// See [`LOG_TAIL_BYTES`].
pub const LOG_STATE_SHARE: u64 = 32;
/// See [`LOG_INSTALL_TAILS`].
pub const LOG_TAIL_ENTRIES: usize = 4;

/// How many times the normal tail the leader keeps for a follower that is catching up, or the
/// snapshot's size if that is more.
///
/// A follower catches up if it receives the snapshot before that much new log is written; otherwise
/// it is sent the next snapshot. For this purpose the tail holds at least [`LOG_TAIL_ENTRIES`] of
/// the largest entries, up to [`LOG_TAIL_BYTES`]. Otherwise no snapshot might ever have all of its
/// following entries available.
pub const LOG_INSTALL_TAILS: usize = 8;

/// The additional log that a leader accepts while nothing commits, as when its followers respond
/// but their disks are stalled or full and gateways keep resending. At the limit it accepts no more
/// entries until some commit.
pub const UNCOMMITTED_BYTES: usize = 128 * 1024 * 1024;

/// After this long without progress, the leader stops retaining a snapshot or entries for a
/// follower.
pub const INSTALL_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The backoff before resending a snapshot to a follower that refused one. It doubles with each
/// refusal, up to the maximum.
pub const INSTALL_RETRY_MIN: Duration = Duration::from_millis(250);
/// See [`INSTALL_RETRY_MIN`].
pub const INSTALL_RETRY_MAX: Duration = Duration::from_secs(15);

/// How many times the probe timeout (initially an election timeout) doubles while a follower is
/// silent during a snapshot transfer.
pub const INSTALL_ASK_DOUBLINGS: u32 = 4;

/// How long a follower ignores snapshot chunks after its disk was full.
pub const INSTALL_FULL_PAUSE: Duration = Duration::from_secs(1);

/// The bytes of unapplied log that a node holds while it loads a snapshot, or the snapshot's size
/// if that is more. At the limit it accepts no entries from its leader or clients until it has
/// loaded.
pub const LOADING_LOG_BYTES: usize = 64 * 1024 * 1024;

/// The entries dropped from memory per turn.
pub const COMPACT_ENTRIES: u64 = 4096;

/// The size of a page of the store's records or index: the unit in which they grow and shrink.
pub const STORE_PAGE_BYTES: usize = 32 * 1024;

/// The keys of a batch that are prefetched together, so that their cache misses overlap. Later keys
/// are prefetched when they are reached, because a large batch would not fit in the CPU cache.
pub const WARMED_KEYS: usize = 64;

/// The keys freed per turn after a flush, before a snapshot replaces the state, or after a snapshot
/// is abandoned.
pub const DISCARD_KEYS: usize = 2048;
/// The same limit in bytes of values and store pages; freeing a MiB takes up to a millisecond. One
/// value may exceed it.
pub const DISCARD_BYTES: usize = 8 * 1024 * 1024;

/// Deleted or replaced values of at least this size are freed lazily too: one command can delete
/// thousands, and freeing 8 MiB takes half a millisecond.
pub const LAZY_FREE_VALUE_BYTES: usize = 4 * 1024;
/// A string of this size passes its memory to another key, as in `RENAME`, instead of being copied.
pub const MOVED_VALUE_BYTES: usize = 16 * 1024;
/// The bytes of such values waiting to be freed. At the limit, applying entries pauses.
pub const LAZY_FREE_QUEUE_BYTES: usize = 256 * 1024 * 1024;

/// The bytes of commands that a batch accumulates over several turns while the leader's last entry
/// is being written. At this size the batch is closed and the next one starts.
pub const PENDING_BATCH_BYTES: usize = 64 * 1024;

/// Bytes of numbered batches that one gateway keeps until they are applied. At the bound new
/// commands wait, unnumbered, and client sockets are not read.
pub const GATEWAY_WINDOW_BYTES: usize = 16 * 1024 * 1024;

/// The same in batches.
pub const GATEWAY_WINDOW_BATCHES: usize = 4096;

/// A node keeps the writes in flight that take the request timeout divided by this. Beyond that,
/// the sockets of heavy writers are not read.
pub const WRITE_WINDOW_TIMEOUT_SHARE: u32 = 12;
/// The bytes of writes that may always be in flight.
pub const WRITE_WINDOW_BYTES_MIN: usize = 256 * 1024;
/// A larger window that is not used for this long starts over, because the links may have changed.
pub const WRITE_WINDOW_LIFETIME: Duration = Duration::from_secs(5);
/// The bytes of writes that may be in flight even beside light clients.
pub const BULK_LIMIT_BYTES_MIN: usize = 32 * 1024;
/// The most blocking pops that are chained to one attempt. Later ones wait for the next commit.
pub const CHAINED_POPS: usize = 1024;
/// A longer reply ends a chain of pops, so that all its replies fit the client's output. Every node
/// must apply the same limit.
pub const CHAINED_REPLY_BYTES: usize = 16 * 1024;
/// A light client sends at most this many bytes at a time.
pub const LIGHT_REQUEST_BYTES: usize = 1024;
/// For how long it then counts as active. A lock is renewed at least this often.
pub const LIGHT_CLIENT_LIFETIME: Duration = Duration::from_secs(12);
/// A command or transaction below this size is read even while the window is full, if its
/// connection has no write in flight.
pub const SMALL_REQUEST_BYTES: usize = 8 * 1024;

/// Bytes of commands that wait at a gateway without a number (no leader is known, or the window is
/// full). At the bound client sockets are not read; commands that were read already still enter.
pub const GATEWAY_WAITING_BYTES: usize = 16 * 1024 * 1024;

/// Read groups (one per turn) that wait at a gateway for their read index. At the limit, client
/// sockets are not read.
pub const GATEWAY_READ_GROUPS: usize = 4096;

/// Messages that wait for a term or vote to be durable. Further ones are dropped, and their
/// requesters retry.
pub const WITHHELD_MESSAGES: usize = 1024;

/// Read requests of followers that wait on the leader for their round. At the bound further ones
/// are dropped: the follower asks again on its timer.
pub const LEADER_READ_REQUESTS: usize = 65_536;

/// The payload bytes applied per turn, so that a node with a large backlog still responds to its
/// peers. A small command is about 30 bytes and takes half a microsecond.
pub const APPLY_BYTES: usize = 512 * 1024;

/// The work budget per turn for applying entries, and again for serving reads. The unit is a byte
/// of value scanned or copied, about a nanosecond.
///
/// Remaining work continues in the next turn, even in the middle of a batch. One command may exceed
/// the budget. If it does so by far, the next turn applies nothing, so that no client waits for two
/// such commands.
pub const TURN_WORK: u64 = 2 * 1024 * 1024;

/// The work charged for looking up or writing a key, in addition to its value's bytes.
pub const LOOKUP_WORK: usize = 256;

/// The work charged for each connection, channel or command name that a search visits. A local
/// command (CLIENT LIST, PUBSUB CHANNELS) gets [`TURN_WORK`] on arrival, and unfinished ones get as
/// much again at the end of each turn.
pub const PASSED_WORK: usize = 64;

/// The work allowed for the local commands (INFO, CLIENT LIST) of one transaction. Under command
/// set 1 it also limits the data commands. Commands past it get an error.
pub const TRANSACTION_WORK: u64 = 16 * 1024 * 1024;

/// Bytes of one transaction's replies. Past it reads get an error, and writes still run but
/// return no stored values.
pub const TRANSACTION_REPLY_BYTES: usize = 64 * 1024 * 1024;

/// Bytes of the commands that all clients of a node have queued between MULTI and EXEC, and of the
/// keys that they watch. A command that would exceed it fails and aborts its transaction. A
/// higher `limits.large_command_memory` replaces it.
pub const TRANSACTIONS_BYTES: usize = 64 * 1024 * 1024;

/// The overhead of a watched key in [`TRANSACTIONS_BYTES`]. The key's bytes count twice, because a
/// missing key is recorded in two places.
pub const WATCHED_KEY_BYTES: usize = 192;

/// The maximum length of a pattern in KEYS, SCAN, PSUBSCRIBE, PUBSUB CHANNELS and COMMAND LIST. A
/// longer one is an error, because it is matched against many names.
pub const PATTERN_BYTES: usize = 1024;

/// The pattern-matching steps (bytes examined, a few hundred per microsecond) that KEYS and SCAN
/// take per turn. At the limit, the slice or page ends.
pub const MATCH_STEPS: usize = 4 * 1024 * 1024;

/// The same limit for a KEYS that must be atomic: over few keys, or in a transaction. Exceeding it
/// is an error.
pub const MATCH_STEPS_AT_ONCE: usize = 4 * MATCH_STEPS;

/// The keys, including expired ones, that one SCAN examines whatever its COUNT. It then continues
/// to the next possible page boundary.
pub const SCAN_KEYS: usize = 10_000;

/// The hard limit on the keys that one SCAN visits; exceeding it is an error. About one key in
/// thirty is a page boundary, so only adversarial keys reach it.
pub const SCAN_PAGE_KEYS: usize = 8 * SCAN_KEYS;

/// The bytes of deleted page-boundary keys that are remembered, so that a SCAN can resume at them.
pub const GONE_PIVOTS_BYTES: usize = 1024 * 1024;

/// The keys that KEYS examines atomically in a transaction. It fails if more keys, including
/// expired ones not yet removed, share the pattern's prefix.
pub const TRANSACTION_KEYS: usize = 65_536;

/// The keys in a KRANGE reply. More cause an error that suggests LIMIT.
pub const RANGE_REPLY_KEYS: usize = 65_536;

/// The bytes in a KRANGE or MGET reply. More cause an error that suggests a remedy.
pub const RANGE_REPLY_BYTES: usize = 16 * 1024 * 1024;

/// The keys that one KDEL may delete. With more, it deletes none and suggests LIMIT.
pub const RANGE_DELETE_KEYS: usize = 16_384;

/// Cells of LCS's table, of four bytes each: the product of the two lengths. More are an error.
pub const LCS_CELLS: usize = 4 * 1024 * 1024;

/// The maximum length of a floating-point number, as in Redis. A longer string is not a number.
pub const FLOAT_BYTES: usize = 5 * 1024;

/// The expired keys removed when one entry is applied.
pub const EXPIRE_KEYS: usize = 256;

/// An empty entry removes pages of deleted collections until it has freed this much, and leaves the
/// rest to later entries. Changing it needs a new command set.
pub const IDLE_SWEEP_BYTES: usize = 2 * 1024 * 1024;

/// The changes of a collection that a bulk command collects and sorts before it applies them. It
/// then starts to collect again. Changing it needs a new command set.
pub const SORTED_EDIT_BYTES: usize = 1024 * 1024;

/// The entries in flight whose only purpose is to remove expired keys.
pub const EXPIRY_ENTRIES: usize = 32;
/// Expired hash fields get one more of those whenever the store has grown by this much meanwhile,
/// and by a 64th of its free memory.
pub const EXPIRY_GROWTH_BYTES: usize = 64 * 1024;

/// The waits that time out in one turn. The others follow in the next turns.
pub const TURN_TIMEOUTS: usize = 256;

/// The expired but not yet removed keys that DBSIZE and INFO exclude and that RANDOMKEY skips. If a
/// million expire at once, DBSIZE counts most of them until they are removed.
pub const COUNTED_DEAD_KEYS: usize = 1024;

/// The expired but not yet removed keys that KRANGE and KDEL skip. More cause a temporary error.
pub const RANGE_DEAD_KEYS: usize = 65_536;

/// If a key is this far past its deadline and no entry has expired it, the leader has stalled, and
/// reads wait for such an entry. It exceeds the commit latency, so normal expiry delays no read.
pub const EXPIRY_OVERDUE_MS: u64 = 200;

/// While a deadline is pending, the leader logs the time at least this often.
pub const CLOCK_TICK_MS: u64 = 1000;

/// A turn is logged if it takes longer than this and than every earlier turn.
pub const LONG_TURN: Duration = Duration::from_millis(50);

/// The keys that KEYS examines per turn. With more, its reply takes several turns.
pub const KEYS_SLICE: usize = 4 * 1024;

/// Concurrent KEYS commands that span several turns. Further ones are refused.
pub const LISTINGS: usize = 16;

/// Client connections, unless configured. Further ones are served only if they are probes or
/// operators; see `commands/reserve.rs`.
pub const CLIENTS: usize = 10_000;

/// Bytes of one client's unread replies above which further large ones are replaced by an error. A
/// client is closed if the node alone holds more than this for it.
pub const CLIENT_OUTPUT_BYTES: usize = 64 * 1024 * 1024;

/// A longer encoded reply is sent from its own memory, because copying it could stall the loop.
pub const COPIED_REPLY_BYTES: usize = 2 * 1024 * 1024;

/// Bytes of unread replies above which a client's further requests are buffered, not executed.
pub const CLIENT_OUTPUT_PAUSE_BYTES: usize = 16 * 1024 * 1024;

/// The same threshold while more than half of the client buffer budget is in use.
pub const CLIENT_OUTPUT_PAUSE_BYTES_LOW: usize = 256 * 1024;

/// The default and the minimum of `limits.max_client_buffers`.
pub const CLIENT_BUFFERS_BYTES: usize = 256 * 1024 * 1024;
pub const CLIENT_BUFFERS_BYTES_MIN: u64 = 32 * 1024 * 1024;

/// The unanswered commands of one client. At the limit its socket is not read; otherwise cheap
/// commands would queue without bound after a slow one.
pub const CLIENT_AWAITED_COMMANDS: u32 = 16 * 1024;

/// Bytes read from one socket in one turn.
pub const READ_BUDGET_BYTES: usize = 256 * 1024;

/// The accept backlog of each listener, also capped by the kernel's `somaxconn`. Further
/// connections retry after a second or more.
pub const LISTEN_BACKLOG: i32 = 4096;

/// Connections accepted in one turn from one listener.
pub const ACCEPTS: usize = 256;

/// The bytes of commands read per turn, counting [`ARG_COST_BYTES`] per argument. Sockets that were
/// not read go first in the next turn.
pub const TURN_BYTES: usize = 2 * 1024 * 1024;

/// The loop reads sockets through one buffer of this size, whatever their number.
pub const READ_SCRATCH_BYTES: usize = 64 * 1024;

/// Emptied output buffers that are kept for the next connection, and the size of the largest kept.
pub const SPARE_BUFFERS: usize = 64;
/// See [`SPARE_BUFFERS`].
pub const SPARE_BUFFER_BYTES: usize = 64 * 1024;

/// The cap on a gateway's resend delay, as a multiple of the base delay. Within it, the delay is
/// twice the recent command latency.
pub const RESEND_SHARE: u32 = 8;
/// The delay is also at least this much per byte of the oldest batch, because a large one takes
/// longer than the recent ones did. That allows for three copies on links of 3 MB/s.
pub const RESEND_BYTE_TIME: Duration = Duration::from_nanos(1200);

/// The clients with only push messages that are flushed per turn; each costs a system call of a few
/// microseconds. The rest follow in later turns, after new commands.
pub const PUSH_FLUSH_CLIENTS: usize = 64;

/// With very many such clients, one in this many is flushed per turn. A turn can produce
/// [`PUBLISH_TURN_BYTES`]; with slower flushing, the backlog would reach [`PUSHED_BYTES`] and
/// disconnect clients that are reading.
pub const PUSH_FLUSH_SHARE: usize = 8;

/// The clients that are flushed per turn for a reply or a close. The rest go first in the next
/// turn.
pub const FLUSHED_CLIENTS: usize = 2 * 1024;

/// The clients that one sweep checks for timeouts.
pub const SWEEP_CLIENTS: usize = 1024;
/// The time between sweeps.
pub const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// A client counts as active when it completes a command or sends this many bytes at once. Trickled
/// bytes do not count, because they could hold a connection open forever.
pub const CLIENT_PROGRESS_BYTES: usize = 1024;

/// How long a closing client may go without reading its last replies, and how long it then has to
/// close its own side.
pub const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node that is shutting down waits for clients to close, counted from their last input
/// or reply. Closing while a client is still sending resets the connection and loses replies in
/// transit.
pub const SHUTDOWN_LINGER: Duration = Duration::from_millis(100);

/// How long accepting pauses when the kernel is out of memory or descriptors.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The same while the reserve for probes and operators is busy with TLS handshakes.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(2);

/// How long a clean stop may take before the process ends anyway.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// How often process metrics are sampled and a full disk is checked again.
pub const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long the dashboard uses a peer's report. After that, the peer counts as not checked.
pub const PEER_REPORT_LIFETIME: Duration = Duration::from_secs(3);

/// A report lists no CAs if they have more digests than this, because it must fit in a note.
pub const REPORTED_CAS: usize = 200;

/// Peers of one cluster, learners included.
pub const MEMBERS: usize = 31;

/// Connected nodes that are not members according to this node's log, because this node is joining
/// or they know a later membership. Further handshakes are refused.
pub const GUESTS: usize = MEMBERS;

/// An address (`host:port`) in bytes: its length is one byte of a membership entry.
pub const ADDRESS_BYTES: usize = 255;

/// The bytes of a membership request's arguments and of its response; also of a CONFIG GET's
/// arguments. A longer request gets an error.
pub const ADMIN_BYTES: usize = 8 * 1024;

/// Membership requests queued at one node for the leader, or at the leader. Further ones get an
/// error.
pub const ADMIN_REQUESTS: usize = 64;

/// The membership responses that a leader remembers, so that a late duplicate gets the same one.
/// Executing a forgotten request again is safe, because the requests are idempotent.
pub const ADMIN_ANSWERS: usize = 256;

/// Log lines queued for the driver. Further ones are dropped.
pub const NOTICES: usize = 16;

/// A cluster's name in bytes. The configuration refuses a longer one; a hello with one closes the
/// connection.
pub const CLUSTER_NAME_BYTES: usize = 64;

/// The bytes of the reason in a handshake refusal. A longer one is truncated when sent, and closes
/// the connection when received.
pub const REFUSAL_BYTES: usize = 256;

/// The largest buffer that a frame decoder keeps between frames, so that one large value does not
/// stay charged to a connection.
pub const FRAME_BUFFER_KEPT_BYTES: usize = 16 * 1024;

/// Arrays within arrays of a reply that a client reads. A deeper one is a protocol error.
pub const REPLY_DEPTH: usize = 32;

/// One reply that a client reads, in bytes. A larger one is a protocol error.
pub const REPLY_BYTES: usize = 512 * 1024 * 1024;

/// The bytes of commands that a client pipelines; a single larger command is sent alone. More could
/// deadlock with a server that stops reading until its replies are read.
pub const CLIENT_PIPELINE_BYTES: usize = 64 * 1024;

/// Bytes of an error reply's echoed input.
pub const ECHO_BYTES: usize = 128;

/// A log segment's size, unless configured.
pub const SEGMENT_BYTES: u64 = 64 * 1024 * 1024;

/// The smallest and largest segment that may be configured.
pub const SEGMENT_BYTES_MIN: u64 = 64 * 1024;
/// See [`SEGMENT_BYTES_MIN`].
pub const SEGMENT_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// A segment is a whole number of these, because direct writes go by whole blocks.
pub const SEGMENT_BYTES_MULTIPLE: u64 = 4096;

/// A log record's payload in bytes: a whole entry, as it may arrive from a peer. A larger declared
/// length is a bad record; nothing is allocated by it.
pub const RECORD_BYTES: usize = FRAME_BYTES;

/// Bytes of one log write, unless a single `LogWrite` is larger.
/// The rest goes into the next write.
pub const LOG_WRITE_BYTES: u64 = 32 * 1024 * 1024;
/// A write is encoded within one turn, so the whole backlog after a slow sync would delay heartbeats.
/// A write takes this much, or a sixth of the backlog, so that a disk with slow syncs keeps up.
pub const LOG_SLICE_BYTES: u64 = 4 * 1024 * 1024;

/// How far ahead of its last record the log is filled with zeros. Once that is reached nothing more
/// is filled, so that an idle node writes nothing.
pub const FILL_AHEAD_BYTES: u64 = 8 * 1024 * 1024;

/// The size of one zero-filling write. One is in flight at a time.
pub const FILL_SLICE_BYTES: usize = 512 * 1024;

/// Bytes of a new directory's first segment that are filled before the node starts.
pub const FILL_AT_OPEN_BYTES: u64 = 256 * 1024;

/// The next segment is created once the current one has less than this left: long before it is
/// needed, but an empty node doesn't hold a second segment for nothing.
pub const SEGMENT_PREPARE_BYTES: u64 = 32 * 1024 * 1024;

/// With a full disk (the next segment cannot be created) growing commands are refused once the log
/// has less than this left, or half a segment if that is less. Above the exhausted bound by more
/// than one turn's batch and one frame, so that what was accepted before the refusal still fits.
pub const LOG_SCARCE_BYTES: u64 = 24 * 1024 * 1024;

/// With a full disk nothing but hard states is appended once the log has less than this left, or
/// an eighth of a segment if that is less: the reserve in which terms and votes still fit.
pub const LOG_EXHAUSTED_BYTES: u64 = 1024 * 1024;

/// The snapshots that a data directory keeps: the newest and one fallback. Older ones are removed
/// once a new one is durable.
pub const SNAPSHOTS_KEPT: usize = 2;

/// A large obsolete file is truncated in steps of this size, because freeing a gigabyte at once
/// would delay the log's syncs.
pub const SWEEP_STEP_BYTES: u64 = 4 * 1024 * 1024;

/// The peers, including past members, whose latest process a data directory records. Handshakes
/// from further peers are refused.
pub const KNOWN_PEERS: usize = 1024;

/// The same limit for non-members, which leaves space for members.
pub const KNOWN_NON_MEMBERS: usize = KNOWN_PEERS - 4 * MEMBERS;

/// The quarantined directories that are kept. After further corruption the disk is not used until
/// an operator has dealt with them. Also the number of replaced corrupt snapshots kept, newest
/// first.
pub const DAMAGED_KEPT: usize = 4;

/// The characters of a quarantine reason that the meta file stores. A longer one is truncated.
pub const QUARANTINE_REASON_CHARS: usize = 512;

/// A meta file's length in bytes. A longer one is corrupt.
pub const META_BYTES: usize = 256 * 1024;

/// How long a start waits for the data directory's lock: the kernel may still be ending the disk
/// writes of a process that was killed a moment ago.
pub const LOCK_WAIT: Duration = Duration::from_millis(800);

/// The range of configurable election timeouts and heartbeat intervals, in milliseconds. Below it,
/// scheduling pauses cause elections; above it, a dead leader goes unnoticed for too long.
pub const ELECTION_TIMEOUT_MS_MIN: u64 = 10;
/// See [`ELECTION_TIMEOUT_MS_MIN`].
pub const ELECTION_TIMEOUT_MS_MAX: u64 = 60_000;

/// The longest request timeout that may be configured, in milliseconds.
pub const REQUEST_TIMEOUT_MS_MAX: u64 = 3_600_000;

/// The longest idle timeout that may be configured, in milliseconds.
pub const IDLE_TIMEOUT_MS_MAX: u64 = 30 * 24 * 3_600_000;

/// The most client connections that may be configured: each costs a file descriptor, and Linux
/// allows a process about a million of them (`fs.nr_open`).
pub const CLIENTS_MAX: usize = 1_000_000;

/// File descriptors that a node needs beside its clients': listeners, peers, segments, snapshots,
/// the ring, the reserve for probes and operators, and some to spare.
pub const SPARE_DESCRIPTORS: u64 = 256;

/// Nodes compare digests of their state at intervals of this many log entries.
pub const CHECKPOINT_ENTRIES: u64 = 4096;
/// They also compare at the first entry of each such interval of the cluster clock. A comparison is
/// one message of about 80 bytes to each member.
pub const CHECKPOINT_MS: u64 = 1000;
/// The checkpoints kept for this node and for each member, at 16 bytes each. A member that lags
/// further is compared once it has caught up.
pub const CHECKPOINTS: usize = 64;

/// The largest snapshot chunk that RAFT EXPORT returns.
pub const EXPORT_CHUNK_BYTES: usize = 256 * 1024;
/// Outstanding RAFT EXPORT requests across all clients. Further ones are refused.
pub const EXPORT_CHUNKS: usize = 16;
/// For this long after an export request, the snapshot threshold is multiplied by
/// [`EXPORT_DEFERS`], so that the exported file lasts longer. RAFT SNAPSHOT and a lack of disk
/// space still start a snapshot.
pub const EXPORT_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// See [`EXPORT_IDLE_TIMEOUT`].
pub const EXPORT_DEFERS: u64 = 4;

/// The lineages that a cluster's ancestry has at most. The oldest are forgotten.
pub const ANCESTRY: usize = 60;

/// A new cluster's revisions start at the milliseconds since the start of 2027 times this. They are
/// then above those of an earlier cluster, unless that has averaged more changes per millisecond.
pub const FIRST_REVISIONS_A_MS: u64 = 200;
/// See [`FIRST_REVISIONS_A_MS`].
pub const FIRST_REVISION_EPOCH_MS: u64 = 1_798_761_600_000;
/// They start here at most, which the clock reaches in 2041. Lua prints a number exactly below 10^14.
pub const FIRST_REVISION: u64 = 90_000_000_000_000;

/// After a restore, quorum recovery or clone, revisions continue at the Unix time in milliseconds times
/// this. No cluster writes that fast, so a fencing token is never reused, however often a backup is
/// restored. Revisions stay below 2^53, JavaScript's integer limit, until the year 2109.
pub const RESTORE_REVISIONS_A_MS: u64 = 1 << 11;
/// If the clock gives less than the old revision, revisions continue this far after the old one.
pub const RESTORE_REVISIONS: u64 = 1 << 40;

/// Entries of the slow log; `slowlog-max-len` is at most this, and the oldest goes first.
pub const SLOWLOG_ENTRIES: usize = 1024;
/// The entries that SLOWLOG GET returns by default.
pub const SLOWLOG_SHOWN: usize = 10;
/// The default of `slowlog-max-len`.
pub const SLOWLOG_DEFAULT: usize = 128;
/// Arguments that an entry of the slow log keeps, and bytes of each, as in Redis.
pub const SLOWLOG_ARGUMENTS: usize = 32;
/// See [`SLOWLOG_ARGUMENTS`].
pub const SLOWLOG_ARGUMENT_BYTES: usize = 128;
/// Samples that LATENCY keeps of an event, one a second at most, as in Redis.
pub const LATENCY_SAMPLES: usize = 160;
/// Clients that wait in WAIT at once; a further one is answered at once.
pub const WAITING_CLIENTS: usize = CLIENTS;

/// A waiter for a lock that asks again within this time keeps its place.
pub const LOCK_PLACE_LIFETIME: Duration = Duration::from_secs(10);
/// The bytes that one client may send while held by WAIT, SAVE, DEBUG SLEEP or CLIENT PAUSE. A
/// client that sends more is disconnected.
pub const HELD_CLIENT_BYTES: usize = 16 * 1024 * 1024;
/// The same limit across all clients. The client that holds the most is disconnected.
pub const HELD_BYTES: usize = 4 * HELD_CLIENT_BYTES;
/// The longest DEBUG SLEEP, in seconds.
pub const DEBUG_SLEEP_S: f64 = 60.0;
/// The longest CLIENT PAUSE, in milliseconds (24 days). A longer one is shortened.
pub const PAUSE_MS_MAX: u64 = 1 << 31;

const _: () = assert!(HELD_CLIENT_BYTES >= FRAME_BYTES);
const _: () = assert!(EXPORT_CHUNKS * EXPORT_CHUNK_BYTES < CLIENT_OUTPUT_BYTES);
const _: () = assert!(EXPORT_CHUNK_BYTES <= VALUE_BYTES);
const _: () = assert!(CLIENTS <= CLIENTS_MAX);
const _: () = assert!(ELECTION_TIMEOUT_MS_MIN < ELECTION_TIMEOUT_MS_MAX);
const _: () = assert!(KEY_BYTES <= VALUE_BYTES);
const _: () = assert!(PATTERN_BYTES <= KEY_BYTES);
const _: () = assert!(DISCARD_BYTES < LAZY_FREE_QUEUE_BYTES);
const _: () = assert!(VALUE_BYTES < COMMAND_BYTES);
const _: () = assert!(COMMAND_BYTES + 64 * 1024 <= BATCH_BYTES);
const _: () = assert!(BATCH_BYTES + 64 * 1024 <= FRAME_BYTES);
const _: () = assert!(APPEND_BYTES <= FRAME_BYTES);
const _: () = assert!(SNAPSHOT_CHUNK_BYTES as u64 <= SNAPSHOT_WINDOW_BYTES);
const _: () = assert!(SNAPSHOT_WINDOW_BYTES_MIN <= SNAPSHOT_CHUNK_BYTES as u64);
const _: () =
    assert!(SNAPSHOT_LONG_WINDOW_BYTES + 1024 < (PEER_OUTPUT_BYTES - PEER_WINDOW_BYTES) as u64);
const _: () = assert!(INSTALL_RETRY_MIN.as_millis() < INSTALL_RETRY_MAX.as_millis());
const _: () = assert!(LOADING_LOG_BYTES > PEER_WINDOW_BYTES + BATCH_BYTES);
const _: () = assert!(
    MEMBERS * (SNAPSHOT_LONG_WINDOW_BYTES as usize / SNAPSHOT_CHUNK_BYTES + 2) < SNAPSHOT_READS
);
const _: () = assert!(SNAPSHOT_LOG_BYTES_MIN <= SNAPSHOT_LOG_BYTES);
const _: () = assert!(SNAPSHOT_LOG_BYTES <= SNAPSHOT_LOG_BYTES_MAX);
const _: () = assert!(FRAME_BUFFER_KEPT_BYTES < FRAME_BYTES);
const _: () = assert!(VALUE_BYTES < REPLY_BYTES && CLIENT_OUTPUT_BYTES < REPLY_BYTES);
const _: () = assert!(BATCH_BYTES <= GATEWAY_WINDOW_BYTES);
const _: () = assert!(PENDING_BATCH_BYTES < BATCH_BYTES);
const _: () = assert!(COMMAND_BYTES + 64 * 1024 <= FRAME_BYTES);
const _: () = assert!(CLIENT_PIPELINE_BYTES <= READ_BUDGET_BYTES);
const _: () = assert!(SHUTDOWN_LINGER.as_millis() < STOP_TIMEOUT.as_millis());
const _: () = assert!(CLIENT_OUTPUT_PAUSE_BYTES < CLIENT_OUTPUT_BYTES);
const _: () = assert!(SEGMENT_BYTES_MIN <= SEGMENT_BYTES && SEGMENT_BYTES <= SEGMENT_BYTES_MAX);
const _: () = assert!(READ_SCRATCH_BYTES <= READ_BUDGET_BYTES && READ_BUDGET_BYTES <= TURN_BYTES);
const _: () = assert!(BATCH_BYTES + 1024 <= RECORD_BYTES);
const _: () =
    assert!(FILL_SLICE_BYTES.is_multiple_of(4096) && FILL_AT_OPEN_BYTES.is_multiple_of(4096));
const _: () = assert!(SEGMENT_PREPARE_BYTES < SEGMENT_BYTES && FILL_AHEAD_BYTES < SEGMENT_BYTES);
const _: () = assert!(LOG_SCARCE_BYTES < SEGMENT_PREPARE_BYTES);
const _: () =
    assert!(LOG_EXHAUSTED_BYTES + BATCH_BYTES as u64 + 4 * 1024 * 1024 < LOG_SCARCE_BYTES);
const _: () = assert!(LOG_WRITE_BYTES < u32::MAX as u64);
const _: () = assert!(LOCK_WAIT.as_millis() < 1000);
const _: () = assert!(MEMBERS * 1024 < SNAPSHOT_HEADER_BYTES);
const _: () = assert!(KEY_BYTES + VALUE_BYTES < SNAPSHOT_RECORD_BYTES);
const _: () = assert!(SEGMENT_BYTES_MIN.is_multiple_of(SEGMENT_BYTES_MULTIPLE));
const _: () = assert!(SEGMENT_BYTES.is_multiple_of(SEGMENT_BYTES_MULTIPLE));

//! The limits of etcd's API. The log applies several of them, so a change needs a new command set.

use std::time::Duration;

/// A transaction's size. A larger one is refused, as by etcd's default `--max-request-bytes`.
pub const ETCD_REQUEST_BYTES: usize = 1536 * 1024;

/// The size of any message from a client. A larger one is refused before it is read.
pub const ETCD_MESSAGE_BYTES: usize = 2 * 1024 * 1024;

/// The comparisons or operations of a branch, including those of the transactions around it. More are
/// refused, as by etcd's default `--max-txn-ops`.
pub const ETCD_OPERATIONS: usize = 128;

/// The operations in all branches at all depths. More are refused.
pub const ETCD_NESTED_OPERATIONS: usize = 2048;

/// How deeply transactions can be nested. Deeper ones are refused, because protobuf's decoders would refuse
/// their responses.
pub const ETCD_DEPTH: usize = 32;

/// The requests in one body of the JSON gateway. More are refused.
pub const ETCD_BODY_REQUESTS: usize = 1024;

/// The keys and values that one transaction returns. Every node builds that response, so a larger one
/// is refused before anything is changed. A range outside a transaction has no such limit.
pub const ETCD_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// The work for one page of a range or a list. The rest takes further commands.
pub const ETCD_PAGE_WORK: usize = 1024 * 1024;

/// The shortest and the longest TTL of a lease, in seconds, as in etcd. A shorter one is raised, and a
/// longer one is refused.
pub const ETCD_LEASE_SECONDS: std::ops::RangeInclusive<i64> = 2..=9_000_000_000;

/// The size of old revisions above which those older than [`ETCD_HISTORY_MS`] are compacted. With a
/// memory limit, it is at most a sixteenth of that.
pub const ETCD_HISTORY_BYTES: usize = 256 * 1024 * 1024;

/// How long revisions are kept unless a client compacts them or memory is short.
pub const ETCD_HISTORY_MS: u64 = 10 * 60 * 1000;

/// The events after which a watch's response ends with the revision. A revision with four times as much
/// is sent in parts.
pub const ETCD_EVENT_BYTES: usize = 256 * 1024;

/// A watcher that asks for progress gets it this often while it has no events.
pub const ETCD_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The open calls of one gRPC connection. A client waits before it starts more.
pub const ETCD_STREAMS: usize = 65_536;

/// The unsent output of one gRPC stream above which its watchers are paused.
pub const ETCD_STREAM_BYTES: usize = 1024 * 1024;

//! The events that a driver passes to a node.
//!
//! There is no input for a disk error, which ends the process, or for malformed bytes, which the
//! decoders reject.

use std::time::Duration;

use bytes::Bytes;
use raftkv_base::types::{
    ClientId, Incarnation, LogSpace, ServerId, SnapshotId, SnapshotKind, SnapshotReader, WalSeq,
    WallClock,
};
use raftkv_config::Settings;
use raftkv_proto::entry::Entry;
use raftkv_proto::hello::PeerRefusal;
use raftkv_proto::message::Packet;
use raftkv_proto::scrub::ScrubStatus;
use raftkv_proto::trust::Trust;

use crate::clients::Traffic;
use crate::diagnosis::limits::Limit;
use crate::facts::{ClientInfo, Facts};
use crate::membership::Verdict;
use crate::requests::Requests;
use crate::telemetry::events::Pause;
use crate::telemetry::metrics::HostMetrics;

/// An event for a node. Within a turn the driver passes peer messages, I/O completions, the tick
/// and client requests, in that order.
#[derive(Debug)]
pub enum Input {
    /// Time has passed. It follows the draining of all readable sockets, so that a pause of this
    /// process is never mistaken for a dead leader.
    Tick {
        /// This machine's wall clock.
        wall: WallClock,
    },
    /// A reading of the wall clock: before the first turn, and then about once a second.
    WallClock { wall: WallClock },
    /// A peer has refused this node's handshake. `peer` is `None` if the address was dialled without
    /// knowing the node's ID.
    HelloRefused { peer: Option<ServerId>, refused: PeerRefusal },
    /// An accepted handshake could not be recorded, because the disk is full. The peer will retry.
    HelloUnrecorded { verdict: Box<Verdict> },
    /// A peer is connected, and both sides have accepted the handshake.
    PeerUp {
        /// The peer.
        peer: ServerId,
        /// Its data directory, from its handshake.
        incarnation: Incarnation,
    },
    /// The connection to a peer has closed. The failure detector in `raft/election.rs` uses this.
    PeerDown {
        /// The peer.
        peer: ServerId,
    },
    /// A message from a peer.
    Receive {
        /// The message in its envelope.
        packet: Packet,
    },
    /// Part of a message from a peer has arrived.
    ReceivePart {
        /// The peer.
        peer: ServerId,
    },
    /// A client connected.
    ClientArrived {
        /// The driver's ID for the connection.
        client: ClientId,
        /// The connection's number and addresses.
        info: ClientInfo,
    },
    /// A client has completed a TLS handshake with a verified certificate. This precedes its commands.
    Certified {
        /// The client.
        client: ClientId,
        /// The certificate's common name.
        name: Box<[u8]>,
    },
    /// All client commands of this turn, in arrival order. A connection's commands are contiguous.
    Requests {
        /// The commands.
        batch: Requests,
    },
    /// A client's socket has accepted pushed data.
    Drained {
        /// The client.
        client: ClientId,
        /// The bytes accepted since the last report.
        bytes: usize,
    },
    /// A client's unread output has crossed the backpressure threshold, in either direction.
    Behind {
        /// The client.
        client: ClientId,
        /// Whether it is now above the threshold, so that its reads must wait.
        is_behind: bool,
    },
    /// The driver has left a client's input unread, because its allowance was zero.
    Throttled { client: ClientId },
    /// A client has reached a limit that the driver enforces.
    Shortage { client: ClientId, limit: &'static Limit },
    /// A connection's buffers and totals, for `CLIENT LIST`.
    Traffic { client: ClientId, traffic: Traffic },
    /// The size of the largest command that is arriving.
    LargeCommand { bytes: usize },
    /// Whether the memory for the largest copy is ready for the next turn.
    CopyMemory { is_ready: bool },
    /// A stopping node need not read the rest of this client's pipeline any more.
    PipelineEnded { client: ClientId },
    /// A client has closed its side, so nothing may be popped for it any more.
    HalfClosed { client: ClientId },
    /// A client's connection is gone; nothing more is sent to it.
    ClientGone {
        /// The client.
        client: ClientId,
    },
    /// Log writes have become durable.
    Persisted {
        /// The number of the newest durable [`Persist`](crate::Effect::Persist).
        through: WalSeq,
    },
    /// Bytes of a snapshot were written, not durably.
    SnapshotWritten {
        /// Whether the snapshot is this node's own or a received one.
        kind: SnapshotKind,
        /// The snapshot.
        id: SnapshotId,
        /// The offset after the last byte.
        through: u64,
    },
    /// A snapshot is durable under its name.
    SnapshotDurable {
        /// Whether the snapshot is this node's own or a received one.
        kind: SnapshotKind,
        /// The snapshot.
        id: SnapshotId,
    },
    /// A snapshot was abandoned because the disk is full.
    SnapshotFull {
        /// Whether the snapshot is this node's own or a received one.
        kind: SnapshotKind,
        /// The snapshot.
        id: SnapshotId,
    },
    /// A chunk of a snapshot was read.
    SnapshotRead {
        /// The snapshot.
        id: SnapshotId,
        /// The offset in the file.
        offset: u64,
        /// The requested bytes, or `None` if the snapshot no longer exists.
        bytes: Option<Bytes>,
        /// The consumer of the chunk.
        reader: SnapshotReader,
    },
    /// The disk space available to the log has changed.
    LogSpace {
        /// The new state.
        space: LogSpace,
    },
    /// The disk space beyond what the next snapshot needs. Only this input and the next cause the
    /// effects `RemoveLog`, `Scrub` and `ReadLog`, so a driver without files never sees them.
    SpareDisk { bytes: u64 },
    /// The result of the last `ReadLog`, if one has completed.
    LogRead { entries: Option<Vec<Entry>> },
    /// Storage has executed `RemoveLog`.
    LogRemoved,
    /// The result of `Scrub`.
    Scrubbed { status: Box<ScrubStatus> },
    /// The node's files have been deleted. The driver must then close the peer connections, and keep
    /// new snapshots outside the data directory.
    FilesLost,
    /// The configuration has been read again, or could not be.
    Reloaded { settings: Result<Box<Settings>, String> },
    /// The CAs for connections between nodes have been loaded.
    Trusted { trust: Option<Box<Trust>> },
    /// Measurements of the machine, about once a second.
    Measured { host: Box<HostMetrics> },
    /// A turn begins. Traces count from here.
    TurnBegan,
    /// The previous turn has taken this long.
    TurnTook { time: Duration },
    /// The process has handled no input for a while, which has just ended.
    Paused { pause: Pause, wall: WallClock },
    /// Process statistics for `INFO`, about once a second.
    Observed {
        /// The statistics.
        facts: Facts,
    },
    /// The turn has no more inputs: apply entries, reply, persist and send.
    EndOfTurn,
    /// Fail the health check from now on, so that load balancers send new clients elsewhere.
    Drain,
    /// Start a clean shutdown: transfer leadership, accept no new commands and finish pending ones.
    Stop,
}

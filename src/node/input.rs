//! The events that a driver passes to a node.
//!
//! There is no input for a disk error, which ends the process, or for malformed bytes, which the
//! decoders reject.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;

use super::requests::Requests;
use crate::proto::message::Packet;
use crate::types::{
    ClientId, Incarnation, LogSpace, ServerId, SnapshotId, SnapshotKind, SnapshotReader, WalSeq,
    WallClock,
};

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
    /// A client's connection is gone; nothing more is sent to it.
    ClientGone {
        /// The client.
        client: ClientId,
    },
    /// Log writes have become durable.
    Persisted {
        /// The number of the newest durable [`Persist`](super::Effect::Persist).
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
    LogRoom {
        /// The new state.
        room: LogSpace,
    },
    /// Process statistics for `INFO`, about once a second.
    Observed {
        /// The statistics.
        facts: Facts,
    },
    /// The turn has no more inputs: apply entries, reply, persist and send.
    EndOfTurn,
    /// Start a clean shutdown: transfer leadership, accept no new commands and finish pending ones.
    Stop,
}

/// A client's connection, for `CLIENT LIST`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientInfo {
    /// The connection's number, from 1 in each process. `CLIENT ID` combines it with the node's ID.
    pub id: u64,
    /// The client's address.
    pub address: SocketAddr,
    /// The address it connected to.
    pub local_address: SocketAddr,
}

impl ClientInfo {
    /// Both addresses of a connection to the Unix socket. No TCP connection has port 0.
    pub(crate) const UNIX: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
}

/// Process statistics that the driver measures, for `INFO`.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Facts {
    /// `uring` or `thread`.
    pub storage_engine: &'static str,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
    /// The process id.
    pub process_id: u32,
    /// The port that clients connect to.
    pub client_port: u16,
    /// User time that the process has used, in microseconds.
    pub cpu_user_us: u64,
    /// System time that the process has used, in microseconds.
    pub cpu_system_us: u64,
    /// Connections accepted since the start.
    pub connections_accepted: u64,
    /// Connections refused because of the limit on clients.
    pub connections_refused: u64,
    /// Bytes read from clients.
    pub client_input_bytes: u64,
    /// Bytes written to clients.
    pub client_output_bytes: u64,
    /// Frames, hellos and messages from peers that were refused.
    pub peer_rejects: u64,
    /// The longest turn of the event loop since the last report.
    pub longest_turn: Duration,
}

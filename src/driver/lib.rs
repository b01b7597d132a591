//! What the two drivers of a node share, so that the simulator tests what the server runs.
//!
//! A [`Node`] does no I/O. A *driver* gives it inputs and executes its effects: `raftkv-server` with
//! real sockets and disks, and `raftkv-sim` with simulated ones. This crate has the logic between
//! the bytes and the node, and opens no socket itself.
//!
//! A driver implements [`turn::Steps`], and runs each turn (one event loop iteration) in this order:
//!
//! ```text
//! turn::poll_inputs       reads from peers and clients, and collects disk completions
//! turn::process_inputs    fires the timers, and passes the turn's commands to the node
//!                         the driver executes the node's effects into its buffers
//! turn::flush_outputs     starts one disk write, and flushes the sockets
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`conversation`] | Decodes one client's commands, and encodes its replies. |
//! | [`http`] | Turns an HTTP request into a command, and the reply into a response. |
//! | [`peers`] | Decodes a peer's connection, and decides when to dial. |
//! | [`output`] | Buffers what a socket has not accepted yet. |
//! | [`ledger`] | Accounts for the memory of all client connections, and bounds it. |
//!
//! The functions at the root connect the node to [`Storage`]. [`execute_effect`] starts a storage
//! effect, [`input`] converts a snapshot event for the node, and [`align`] exchanges their shared
//! state once per turn. [`persist_handshake`] blocks until a peer's identity is on disk.
#![warn(unreachable_pub)]

pub mod conversation;
pub mod http;
mod large_memory;
pub mod ledger;
pub mod output;
pub mod peers;
pub mod turn;

use raftkv_base::types::Instant;
use raftkv_node::{Effect, Input, Node, Verdict};
use raftkv_proto::hello::{PeerRefusal, Refusal};
use raftkv_storage::{ChunkRead, SnapshotEvent, Storage, StorageError};

/// Executes a storage effect other than a log write. The result arrives as a storage event.
///
/// # Errors
/// A disk error, which is fatal.
pub fn execute_effect(effect: Effect, storage: &mut Storage) -> Result<(), StorageError> {
    match effect {
        Effect::WriteSnapshot { kind, id, offset, bytes } => {
            storage.write_snapshot(kind, id, offset, bytes)
        }
        Effect::FinishSnapshot { kind, id, length } => storage.finish_snapshot(kind, id, length),
        Effect::AbandonSnapshot { kind } => storage.abandon_snapshot(kind),
        Effect::CompactLog { through } => storage.compact(through),
        Effect::Diverged(divergence) => storage.note_divergence(divergence),
        Effect::Outdated { in_force, known } => Err(StorageError::Outdated { in_force, known }),
        Effect::AmongOlder { peer } => Err(StorageError::AmongOlder { peer }),
        Effect::ReadSnapshot { id, offset, length, reader } => {
            storage.read_snapshot(ChunkRead { id, offset, length, reader })
        }
        _ => unreachable!("each driver executes the other effects itself"),
    }
}

/// Persists the lineage and peer identity that a handshake must record before it is accepted.
/// Returns a refusal if the peer could not be recorded.
///
/// # Errors
/// A disk error, which is fatal. A full disk is not an error.
pub fn persist_handshake(
    verdict: &Verdict,
    node: &mut Node,
    storage: &mut Storage,
    now: Instant,
) -> Result<Option<PeerRefusal>, StorageError> {
    if let Some(lineage) = verdict.adopt {
        storage.adopt_lineage(lineage)?;
    }
    if verdict.record.map_or(Ok(true), |identity| storage.record_peer(identity))? {
        return Ok(None);
    }
    node.handle(now, Input::HelloUnrecorded { verdict: Box::new(*verdict) }, &mut Vec::new());
    let text = "the disk is full: cannot record a peer's restart".to_owned();
    Ok(Some(PeerRefusal::new(Refusal::DiskFull, text)))
}

/// Converts a snapshot event from storage to the node's input.
pub fn input(event: SnapshotEvent) -> Input {
    match event {
        SnapshotEvent::Written { kind, id, through } => {
            Input::SnapshotWritten { kind, id, through }
        }
        SnapshotEvent::Durable { kind, id } => Input::SnapshotDurable { kind, id },
        SnapshotEvent::Full { kind, id } => Input::SnapshotFull { kind, id },
        SnapshotEvent::Read { chunk: ChunkRead { id, offset, reader, .. }, bytes } => {
            Input::SnapshotRead { id, offset, bytes, reader }
        }
    }
}

/// Exchanges the state that node and storage share. Drivers call it once per turn, after the
/// snapshot events; a disk error surfaces in [`Storage::check`].
pub fn align(node: &mut Node, storage: &mut Storage, now: Instant) {
    storage.store_identity(node.lineage());
    storage.store_repair(node.raft().repair_target());
    storage.update_sync_record(now, node.raft().durable_commit());
    let bytes = storage.make_space(node.machine().store().used_bytes() as u64);
    let mut effects = Vec::new();
    node.handle(now, Input::SpareDisk { bytes }, &mut effects);
    node.handle(now, Input::LogRead { entries: storage.take_log_read() }, &mut effects);
    while !effects.is_empty() {
        let result = match effects.remove(0) {
            Effect::RemoveLog { log } if storage.remove_log_early(log) => Input::LogRemoved,
            Effect::RemoveLog { .. } => continue,
            Effect::Scrub { order } => Input::Scrubbed { status: storage.scrub_step(order).into() },
            Effect::ReadLog { from } => {
                storage.read_log(from);
                Input::LogRead { entries: storage.take_log_read() }
            }
            other => unreachable!("these inputs do not cause {other:?}"),
        };
        node.handle(now, result, &mut effects);
    }
}

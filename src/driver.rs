//! Code shared by the two drivers of a node, the server's event loop and the simulator, so that the
//! simulator tests what the server runs.
//!
//! [`turn`] fixes the order of a turn; [`conversation`] and [`peers`] decode client and peer
//! connections; `ledger` accounts for the clients' buffers. This file connects the node to storage. Only [`persist_handshake`] blocks.

pub mod conversation;
pub(crate) mod http;
pub(crate) mod large_memory;
pub(crate) mod ledger;
pub(crate) mod output;
pub mod peers;
pub(crate) mod reserve;
pub mod turn;

use crate::node::{Effect, Input, Node, Verdict};
use crate::proto::hello::HelloRefused;
use crate::storage::{ChunkRead, SnapshotEvent, Storage, StorageError};
use crate::types::Instant;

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
        Effect::ReadSnapshot { id, offset, length, reader } => {
            storage.read_snapshot(ChunkRead { id, offset, length, reader })
        }
        Effect::Persist { .. }
        | Effect::Send { .. }
        | Effect::Reply { .. }
        | Effect::Push { .. }
        | Effect::Close { .. } => unreachable!("each driver executes these effects itself"),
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
) -> Result<Option<HelloRefused>, StorageError> {
    if let Some(lineage) = verdict.adopt {
        storage.adopt_lineage(lineage)?;
    }
    let is_recorded = match verdict.record {
        Some(identity) => storage.record_peer(identity)?,
        None => true,
    };
    Ok((!is_recorded).then(|| node.take_back(verdict)))
}

/// Converts a snapshot event from storage to the node's input.
pub fn input(event: SnapshotEvent) -> Input {
    match event {
        SnapshotEvent::Written { kind, id, through } => {
            Input::SnapshotWritten { kind, id, through }
        }
        SnapshotEvent::Durable { kind, id } => Input::SnapshotDurable { kind, id },
        SnapshotEvent::Full { kind, id } => Input::SnapshotFull { kind, id },
        SnapshotEvent::Read { piece: ChunkRead { id, offset, reader, .. }, bytes } => {
            Input::SnapshotRead { id, offset, bytes, reader }
        }
    }
}

/// Exchanges the state that node and storage share. Drivers call it once per turn, after the
/// snapshot events; a disk error surfaces in [`Storage::check`].
pub(crate) fn align(node: &mut Node, storage: &mut Storage, now: Instant) {
    storage.store_identity(node.lineage());
    let spare_bytes = storage.make_space(node.machine().store().used_bytes() as u64);
    node.set_spare_disk(spare_bytes);
    node.offer_log(now, |log| storage.remove_log_early(log));
    while let Some(from) = node.exchange_log_read(storage.take_log_read()) {
        storage.read_log(from);
    }
    if let Some(order) = node.next_scrub_order(now) {
        node.observe_scrub(now, storage.scrub_step(order));
    }
}

// Names from release 0.1.0.
#[doc(hidden)]
pub use self::execute_effect as carry_out;
#[doc(hidden)]
pub use self::persist_handshake as remember;

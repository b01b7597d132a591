//! The store's snapshot operations: incremental capture, restore and freeing.
//!
//! See `state/capture.rs` and `engine/lazy_free.rs` for the mechanisms.

use std::collections::BTreeSet;

use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::ClusterTime;
use raftkv_proto::snapshot::{SnapshotEnd, SnapshotHeader, SnapshotRecord};

use super::{RECORD_BYTES, Store};
use crate::engine::lazy_free::LazyFreeQueue;
use crate::engine::record::{NEVER, Record, RecordRef};
use crate::engine::records::Records;
use crate::state::capture::{Capture, Sections, SnapshotProgress};
use crate::state::current_key::on_key;
use crate::state::history::History;

impl Store {
    /// The start of the session section that holds [`Store::default_limit`].
    pub(crate) const DEFAULT_LIMIT_MARKER: [u8; 8] = 8u64.to_le_bytes();
    /// The same for [`Store::fenced_for`]. A restore drops the session sections, and so the fence.
    pub(crate) const FENCE_MARKER: [u8; 8] = 10u64.to_le_bytes();
    /// The same for [`Store::unfenced_from`].
    pub(crate) const UNFENCE_MARKER: [u8; 8] = 12u64.to_le_bytes();
    /// The same for [`Store::paused_until`].
    pub(crate) const PAUSE_MARKER: [u8; 8] = 14u64.to_le_bytes();

    /// Starts a snapshot of the current state and appends the file's first bytes to `out`. Until it
    /// is finished or abandoned, each change preserves the old data that the snapshot needs.
    pub(crate) fn begin_capture(&mut self, header: &SnapshotHeader, out: &mut Vec<u8>) {
        assert!(self.capture.is_none(), "one snapshot is taken at a time");
        assert_eq!(header.revision, self.revision, "the header must describe this state");
        let creations =
            self.creations.encode().filter(|_| !is_on(Mutation::SnapshotDropsCreations));
        let default_limit = (self.default_limit > 0)
            .then(|| [Self::DEFAULT_LIMIT_MARKER, self.default_limit.to_le_bytes()].concat());
        let fences =
            [(Self::FENCE_MARKER, self.fenced_for), (Self::UNFENCE_MARKER, self.unfenced_from)]
                .map(|(marker, other)| Some([marker, other?.0.to_le_bytes()].concat()));
        let pause = (self.paused_until > self.clock)
            .then(|| [Self::PAUSE_MARKER, self.paused_until.0.to_le_bytes()].concat());
        let sections = Sections::new(
            creations
                .into_iter()
                .chain(default_limit)
                .chain(fences.into_iter().flatten())
                .chain(pause),
            self.sessions.captured(),
            self.leases.captured(),
            self.uploads.captured(),
        );
        let capture = Capture::new(header, sections, self.records.len(), out);
        self.capture = Some(Box::new(capture));
    }

    /// Appends the snapshot's next bytes to `out`. Returns its totals once it is complete.
    pub(crate) fn capture_slice(
        &mut self,
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Option<SnapshotEnd> {
        let mut capture = self.capture.take().expect("a snapshot is in progress");
        if capture.slice(&self.records, max_bytes, &self.work.copy_memory, out) {
            return Some(capture.finish(out));
        }
        self.capture = Some(capture);
        None
    }

    /// Abandons the snapshot in progress, if any, even if a savepoint has suspended it.
    pub(crate) fn abandon_capture(&mut self) {
        let suspended = self.undo.as_mut().and_then(|savepoint| savepoint.capture.take());
        if let Some(capture) = self.capture.take().or(suspended) {
            self.lazy_free.append(capture.abandon());
        }
    }

    pub(crate) fn lazy_free(&self) -> &LazyFreeQueue {
        &self.lazy_free
    }

    /// Frees one slice of the lazy-free queue.
    pub(crate) fn free_slice(&mut self) {
        self.lazy_free.free_slice();
    }

    /// Queues all of another store's memory for lazy freeing.
    pub(crate) fn free_lazily(&mut self, mut other: Store) {
        assert!(other.capture.is_none(), "a partly loaded store has no snapshot in progress");
        self.lazy_free.append(other.lazy_free);
        self.lazy_free.push_chunks(other.leases.detach_all());
        self.free_records_lazily(other.records, other.deadlines);
    }

    pub(super) fn free_records_lazily(
        &mut self,
        records: Records,
        deadlines: BTreeSet<(ClusterTime, Box<[u8]>)>,
    ) {
        self.lazy_free.push_records(records);
        self.lazy_free.push(deadlines, |(_, key)| key.len());
    }

    /// The progress of the current snapshot, even if a savepoint has suspended it.
    pub(crate) fn capture_progress(&self) -> Option<SnapshotProgress> {
        let suspended = || self.undo.as_ref()?.capture.as_ref();
        let capture = self.capture.as_ref().or_else(suspended)?;
        let mut progress = capture.progress();
        if self.memory_limit > 0 {
            let free = self.memory_limit.saturating_sub(self.committed_bytes() as u64);
            let flushed = capture.orphan_bytes(RECORD_BYTES) as u64;
            progress.backlog_bytes += flushed.saturating_sub(free) as usize;
        }
        Some(progress)
    }

    /// An empty store with the clock and revision of a snapshot.
    pub(crate) fn of_snapshot(header: &SnapshotHeader) -> Store {
        let history = History::starting_after(header.id.index, header.revision);
        let mut store = Store { revision: header.revision, history, ..Store::default() };
        store.advance_clock(header.clock);
        store.raise(header.command_set);
        store.note_lineage(header.known_ancestry().own());
        store.wall_offset = header.cluster_record().wall_offset;
        store.memory_limit = header.cluster_record().memory_limit;
        store
    }

    /// Restores a snapshot record. Returns `false` and changes nothing if its key already exists.
    /// Insertion is fastest in key order.
    pub(crate) fn restore(&mut self, record: SnapshotRecord<'_>) -> bool {
        let SnapshotRecord { key, value, revision, deadline, .. } = record;
        let deadline = deadline.unwrap_or(NEVER);
        on_key("restore", key, || {
            #[cfg(feature = "testing")]
            raftkv_base::testing::panics::trip("load", (0..value.len()).map(|at| &value[at..]));
            if !self.records.restore(RecordRef { key, value, revision, deadline }) {
                return false;
            }
            self.count_new(RecordRef { key, value, revision, deadline });
            true
        })
    }

    /// Must be called after the last record is restored and before the store is used.
    pub(crate) fn finish_restore(&mut self) {
        self.records.index_restored();
        self.load_users();
        self.load_cache_keys();
    }

    /// Drops all records without using a revision.
    pub(crate) fn discard(&mut self) {
        assert!(self.capture.is_none(), "the snapshot must be abandoned first");
        self.abandon_hash();
        let records = std::mem::take(&mut self.records);
        let deadlines = std::mem::take(&mut self.deadlines);
        self.free_records_lazily(records, deadlines);
        self.lazy_free.push_chunks(self.leases.detach_all());
        self.history.forget(self.revision);
        self.uploads.clear();
        self.content_bytes = 0;
        self.counts = Default::default();
    }

    /// Whether the snapshot in progress needs this record preserved. If not, it is not copied.
    pub(super) fn is_captured(&self, record: RecordRef<'_>) -> bool {
        self.capture.as_ref().is_some_and(|capture| capture.wants(record.key, record.revision))
    }

    /// Passes the former record of `key` to the savepoint or the snapshot if one needs it, or else
    /// frees it.
    pub(super) fn retire(&mut self, key: &[u8], record: Record) {
        let Some(record) = self.remember_retired(key, record) else { return };
        let unneeded = match &mut self.capture {
            Some(capture) => capture.on_remove(key, record),
            None => Some(record),
        };
        if let Some(record) = unneeded {
            self.lazy_free.push_value(record.value);
        }
    }
}

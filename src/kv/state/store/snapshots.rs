//! The store's snapshot operations: incremental capture, restore and freeing.
//!
//! See `state/capture.rs` and `engine/lazy_free.rs` for the mechanisms.

use std::collections::BTreeSet;

use super::Store;
use crate::kv::engine::lazy_free::Graveyard;
use crate::kv::engine::record::{NEVER, Record, RecordRef};
use crate::kv::engine::records::Records;
use crate::kv::state::capture::{Capture, Sections, SnapshotProgress};
use crate::kv::state::history::History;
use crate::proto::snapshot::{SnapshotEnd, SnapshotHeader, SnapshotRecord};
use crate::types::ClusterTime;

impl Store {
    /// Begins a snapshot of the state as it is, under this header; appends the file's first bytes
    /// to `out`. Until the snapshot is finished or abandoned, each change keeps what it needs.
    pub(in crate::kv) fn begin_capture(&mut self, header: &SnapshotHeader, out: &mut Vec<u8>) {
        assert!(self.capture.is_none(), "one snapshot is taken at a time");
        assert_eq!(header.revision, self.revision, "the header is that of this state");
        let sections = Sections::new(self.sessions.captured(), self.leases.captured());
        let capture = Capture::new(header, sections, self.records.len(), out);
        self.capture = Some(Box::new(capture));
    }

    /// Appends the snapshot's next bytes to `out`; its end once these were the last.
    pub(in crate::kv) fn capture_slice(
        &mut self,
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Option<SnapshotEnd> {
        let mut capture = self.capture.take().expect("slices are taken of a snapshot that began");
        if capture.slice(&self.records, max_bytes, out) {
            return Some(capture.finish(out));
        }
        self.capture = Some(capture);
        None
    }

    /// Gives up the snapshot that is being taken, if there is one.
    pub(in crate::kv) fn abandon_capture(&mut self) {
        let set_aside = self.undo.as_mut().and_then(|savepoint| savepoint.capture.take());
        if let Some(capture) = self.capture.take().or(set_aside) {
            self.graveyard.take_over(capture.abandon());
        }
    }

    /// What has left and still takes memory.
    pub(in crate::kv) fn graveyard(&self) -> &Graveyard {
        &self.graveyard
    }

    /// Gives back a slice of the memory of what has left.
    pub(in crate::kv) fn free_slice(&mut self) {
        self.graveyard.free_slice();
    }

    /// Takes all that another store holds, to give its memory back.
    pub(in crate::kv) fn bury(&mut self, mut other: Store) {
        assert!(other.capture.is_none(), "a store in the making is in no snapshot");
        self.graveyard.take_over(other.graveyard);
        self.graveyard.bury_pieces(other.leases.detach_all());
        self.bury_all(other.records, other.deadlines);
    }

    pub(super) fn bury_all(
        &mut self,
        records: Records,
        deadlines: BTreeSet<(ClusterTime, Box<[u8]>)>,
    ) {
        self.graveyard.bury_records(records);
        self.graveyard.bury(deadlines, |(_, key)| key.len());
    }

    /// How far the snapshot that is being taken has come.
    pub(in crate::kv) fn capture_progress(&self) -> Option<SnapshotProgress> {
        let set_aside = || self.undo.as_ref()?.capture.as_ref();
        self.capture.as_ref().or_else(set_aside).map(|capture| capture.progress())
    }

    /// An empty store with the clock and revision of a snapshot.
    pub(in crate::kv) fn of_snapshot(header: &SnapshotHeader) -> Store {
        let history = History::behind(header.revision);
        let mut store = Store { revision: header.revision, history, ..Store::default() };
        store.advance_clock(header.clock);
        store.raise(header.command_set);
        store.wall_offset_ms = header.cluster_record().wall_offset_ms;
        store.memory_limit = header.cluster_record().memory_limit;
        store
    }

    /// Puts a snapshot's record in. `false`, and nothing done, if its key was there already. Records
    /// that come in the order of their keys are put in fast.
    pub(in crate::kv) fn restore(&mut self, record: SnapshotRecord<'_>) -> bool {
        let SnapshotRecord { key, value, revision, deadline, .. } = record;
        let deadline = deadline.unwrap_or(NEVER);
        if !self.records.restore(RecordRef { key, value, revision, deadline }) {
            return false;
        }
        self.count_new(RecordRef { key, value, revision, deadline });
        true
    }

    /// To be called behind the last record that was restored, before the store is used.
    pub(in crate::kv) fn restored(&mut self) {
        self.records.learn_all();
        self.load_users();
    }

    /// Drops everything without a revision.
    pub(in crate::kv) fn discard(&mut self) {
        assert!(self.capture.is_none(), "a snapshot of what is dropped was given up");
        let records = std::mem::take(&mut self.records);
        let deadlines = std::mem::take(&mut self.deadlines);
        self.bury_all(records, deadlines);
        self.graveyard.bury_pieces(self.leases.detach_all());
        self.history.forget(self.revision);
        self.content_bytes = 0;
        self.counts = Default::default();
    }

    /// Whether the snapshot in the making needs this record once it is gone: else it isn't even copied.
    pub(super) fn is_captured(&self, record: RecordRef<'_>) -> bool {
        self.capture.as_ref().is_some_and(|capture| capture.wants(record.key, record.revision))
    }

    /// What was the record of `key` is needed by the snapshot in the making, or by nobody.
    pub(super) fn let_go(&mut self, key: &[u8], record: Record) {
        let left = match &mut self.capture {
            Some(capture) => capture.record_left(key, record),
            None => Some(record),
        };
        if let Some(record) = left {
            self.graveyard.bury_value(record.value);
        }
    }
}

//! The savepoint under which a leader tries scripts before it logs their effects.
//!
//! While it is open, the history and a snapshot in progress see nothing. It is always rolled back.

use std::collections::BTreeSet;

use raftkv_base::limits;
use raftkv_base::types::{ClusterTime, Lineage, Revision};
use raftkv_proto::wall_offset::WallOffset;
use smallvec::SmallVec;

use super::Store;
use super::spaces::Counts;
use crate::engine::record::{NEVER, Record, RecordRef, untagged};
use crate::engine::records::Records;
use crate::engine::slab::Handle;
use crate::engine::work::Until;
use crate::state::capture::Capture;
use crate::state::etcd::Head;

/// The number of records that `Store::fingerprint` covers.
#[cfg(feature = "testing")]
const FINGERPRINT_RECORDS: usize = 256;

/// A stored key. That of a page, or one with a usual name, needs no allocation.
type Key = SmallVec<u8, 48>;

/// One entry of the undo log.
#[derive(Debug, Clone)]
enum Undo {
    /// A key's previous record, or `None` if it did not exist.
    Record(Key, Option<Record>),
    /// The records and deadlines that a clear removed.
    Clear(Box<Records>, BTreeSet<(ClusterTime, Box<[u8]>)>),
}

/// Store statistics, for readers that must not see the effects of a trial.
#[derive(Debug, Clone, Copy)]
pub struct Totals {
    /// Keys and keys with a TTL per database, including expired ones.
    pub databases: [(usize, usize); limits::DATABASES as usize],
    pub expiring_hashes: [usize; limits::DATABASES as usize],
    pub expiring: usize,
    pub expired: u64,
    pub leases: usize,
    pub etcd: Head,
    pub sessions: usize,
    pub session_bytes: usize,
    pub used_bytes: usize,
    pub revision: Revision,
    pub clock: ClusterTime,
    pub next_deadline: Option<ClusterTime>,
}

/// The undo log, and the state to restore once it has been replayed.
#[derive(Debug, Clone)]
pub(super) struct Savepoint {
    steps: Vec<Undo>,
    /// The snapshot in progress, suspended until the rollback.
    pub(crate) capture: Option<Box<Capture>>,
    totals: Totals,
    content_bytes: usize,
    charged_bytes: usize,
    counts: Counts,
    wall_offset: WallOffset,
    memory_limit: u64,
    default_limit: u64,
    fences: (Option<Lineage>, Option<Lineage>),
}

impl Store {
    /// Starts recording changes for a rollback. ACL users must not change until then.
    pub(crate) fn open_savepoint(&mut self) {
        assert!(self.undo.is_none(), "savepoints do not nest");
        self.leases.open_savepoint();
        self.sessions.open_savepoint();
        self.undo = Some(Box::new(Savepoint {
            steps: Vec::new(),
            capture: self.capture.take(),
            totals: self.totals(),
            content_bytes: self.content_bytes,
            charged_bytes: self.charged_bytes(),
            counts: self.counts.clone(),
            wall_offset: self.wall_offset,
            memory_limit: self.memory_limit,
            default_limit: self.default_limit,
            fences: (self.fenced_for, self.unfenced_from),
        }));
    }

    /// The figures at the savepoint if one is open, or else the present ones.
    pub fn totals(&self) -> Totals {
        self.undo.as_ref().map(|savepoint| savepoint.totals).unwrap_or_else(|| Totals {
            databases: std::array::from_fn(|database| self.count_in(database as u8)),
            expiring_hashes: self.counts.expiring_hashes,
            expiring: self.expiring(),
            expired: self.expired,
            leases: self.leases.count(),
            etcd: self.etcd_head(),
            sessions: self.sessions.len(),
            session_bytes: self.sessions.bytes(),
            used_bytes: self.used_bytes(),
            revision: self.revision,
            clock: self.clock,
            next_deadline: self.next_deadline(),
        })
    }

    /// `Totals::used_bytes`, without computing the rest.
    #[inline]
    pub fn committed_bytes(&self) -> usize {
        self.undo
            .as_ref()
            .map_or_else(|| self.used_bytes(), |savepoint| savepoint.totals.used_bytes)
    }

    /// The part of [`Store::committed_bytes`] by which commands are admitted or refused.
    pub fn committed_charged_bytes(&self) -> usize {
        self.undo.as_ref().map_or_else(|| self.charged_bytes(), |savepoint| savepoint.charged_bytes)
    }

    /// `Totals::revision`, without computing the rest.
    pub fn committed_revision(&self) -> Revision {
        self.undo.as_ref().map_or(self.revision, |savepoint| savepoint.totals.revision)
    }

    /// Reverts changes until the budget is spent. Returns whether the savepoint is closed.
    pub(crate) fn roll_back(&mut self, until: Until) -> bool {
        let mut savepoint = self.undo.take().expect("a savepoint is open");
        while let Some(step) = savepoint.steps.pop() {
            match step {
                Undo::Record(key, record) => {
                    self.work.touch(record.as_ref().map_or(0, |record| record.value.len()));
                    self.revert(key, record);
                }
                Undo::Clear(records, deadlines) => {
                    (self.records, self.deadlines) = (*records, deadlines)
                }
            }
            if self.work.is_over(until) && !savepoint.steps.is_empty() {
                self.undo = Some(savepoint);
                return false;
            }
        }
        self.leases.roll_back();
        self.sessions.roll_back();
        self.default_limit = savepoint.default_limit;
        (self.fenced_for, self.unfenced_from) = savepoint.fences;
        let Savepoint { capture, totals, content_bytes, counts, wall_offset, memory_limit, .. } =
            *savepoint;
        self.creations.roll_back(totals.revision);
        (self.clock, self.revision, self.expired) = (totals.clock, totals.revision, totals.expired);
        (self.capture, self.content_bytes, self.counts) = (capture, content_bytes, counts);
        (self.wall_offset, self.memory_limit) = (wall_offset, memory_limit);
        true
    }

    /// Restores one key's record and deadline. The caller restores the counts.
    fn revert(&mut self, key: Key, record: Option<Record>) {
        let Some(record) = record else {
            let Some(handle) = self.records.unlink(&key) else { return };
            self.revert_deadline(&key, self.records.at(handle).deadline, NEVER);
            return self.records.free(handle);
        };
        let handle = self.records.seek(&key);
        let deadline = handle.map_or(NEVER, |handle| self.records.at(handle).deadline);
        match handle {
            Some(handle) => self.records.overwrite(handle, record.with_key(&key)),
            None => self.records.insert(record.with_key(&key)).expect("the key is absent"),
        }
        self.revert_deadline(&key, deadline, record.deadline);
    }

    fn revert_deadline(&mut self, key: &[u8], deadline: ClusterTime, restored: ClusterTime) {
        if deadline != restored && deadline != NEVER {
            self.deadlines.remove(&(deadline, key.into()));
            self.records.holes().note_freed(key.len());
        }
        if deadline != restored && restored != NEVER {
            self.records.holes().note_allocated(key.len());
            self.deadlines.insert((restored, key.into()));
        }
    }

    /// Saves a record if a savepoint is open. Must precede every change of a record that is not
    /// passed to [`Store::retire`].
    #[inline]
    pub(super) fn remember(&mut self, handle: Handle) {
        if let Some(savepoint) = &mut self.undo {
            let copied = savepoint.save(self.records.at(handle));
            // Under command set 1, work decides the replies of a transaction.
            if copied >= limits::LAZY_FREE_VALUE_BYTES
                && self.command_set.has_unbounded_transactions()
            {
                self.work.add(copied);
            }
        }
    }

    /// Moves a former record into the undo log, or returns it if no rollback needs it. One command
    /// can delete hundreds of large values, which would take too long to copy.
    pub(super) fn remember_retired(&mut self, key: &[u8], record: Record) -> Option<Record> {
        match &mut self.undo {
            Some(savepoint) if savepoint.needs(record.revision) => {
                savepoint.steps.push(Undo::Record(key.into(), Some(record)));
                None
            }
            _ => Some(record),
        }
    }

    /// Records that a key had no record, if a savepoint is open. Must accompany every insertion.
    #[inline]
    pub(super) fn remember_absence(&mut self, key: &[u8]) {
        if let Some(savepoint) = &mut self.undo {
            savepoint.steps.push(Undo::Record(key.into(), None));
        }
    }

    /// Moves all records and deadlines into the undo log, leaving the store empty.
    pub(super) fn remember_all(&mut self) {
        self.undo.as_mut().expect("a savepoint is open").steps.push(Undo::Clear(
            Box::new(std::mem::take(&mut self.records)),
            std::mem::take(&mut self.deadlines),
        ));
    }

    pub fn has_savepoint(&self) -> bool {
        self.undo.is_some()
    }

    /// A checksum of the state, complete for stores as small as the simulator's.
    #[cfg(feature = "testing")]
    pub(crate) fn fingerprint(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        for record in self.records.iter_from(b"").take(FINGERPRINT_RECORDS) {
            let RecordRef { key, value, revision, deadline } = record;
            let is_scheduled = self.deadlines.contains(&(deadline, key.into()));
            std::hash::Hash::hash(
                &(
                    key,
                    value,
                    revision.0,
                    deadline.0,
                    is_scheduled,
                    self.leases.of_key(key).map(|id| id.0),
                ),
                &mut hasher,
            );
        }
        let summary = (
            self.stored(),
            self.used_bytes(),
            self.next_deadline(),
            self.sessions.digest(),
            self.history.end(),
            self.recent_creations(),
        );
        hasher.update(format!("{summary:?}").as_bytes());
        hasher.finalize()
    }
}

impl Savepoint {
    /// Every change gives a record a new revision, so a record newer than the savepoint has been
    /// saved already.
    fn needs(&self, revision: Revision) -> bool {
        untagged(revision) <= self.totals.revision
    }

    /// Adds a record to the undo log if it needs it. Returns the bytes that were copied.
    #[inline(never)]
    fn save(&mut self, record: RecordRef<'_>) -> usize {
        if !self.needs(record.revision) {
            return 0;
        }
        self.steps.push(Undo::Record(record.key.into(), Some(record.to_record())));
        record.value.len()
    }
}

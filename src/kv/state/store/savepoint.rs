//! The savepoint under which a leader tries scripts before it logs their effects.
//!
//! While it is open, the history and a snapshot in progress see nothing. It is always rolled back.

use std::collections::BTreeSet;

use super::Store;
use super::spaces::Counts;
use crate::kv::engine::record::{NEVER, Record, RecordRef, untagged};
use crate::kv::engine::records::Records;
use crate::kv::engine::work::Until;
use crate::kv::state::capture::Capture;
use crate::limits;
use crate::types::{ClusterTime, Revision};

#[derive(Debug, Clone)]
enum Undo {
    Record(Box<[u8]>, Option<Record>),
    Clear(Box<Records>, BTreeSet<(ClusterTime, Box<[u8]>)>),
}

/// Figures about the store, for those who must not see a trial's.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Totals {
    /// Keys and keys with a TTL per database, including expired ones.
    pub databases: [(usize, usize); limits::DATABASES as usize],
    pub expiring: usize,
    pub expired: u64,
    pub leases: usize,
    pub sessions: usize,
    pub session_bytes: usize,
    pub used_bytes: usize,
    pub revision: Revision,
    pub clock: ClusterTime,
    pub next_deadline: Option<ClusterTime>,
}

#[derive(Debug, Clone)]
pub(super) struct Savepoint {
    steps: Vec<Undo>,
    pub capture: Option<Box<Capture>>,
    totals: Totals,
    content_bytes: usize,
    counts: Counts,
    wall_offset_ms: i64,
    memory_limit: u64,
}

impl Store {
    /// Users must not change until it is rolled back.
    pub(in crate::kv) fn open_savepoint(&mut self) {
        assert!(self.undo.is_none(), "savepoints do not nest");
        self.leases.open_savepoint();
        self.sessions.open_savepoint();
        self.undo = Some(Box::new(Savepoint {
            steps: Vec::new(),
            capture: self.capture.take(),
            totals: self.totals(),
            content_bytes: self.content_bytes,
            counts: self.counts.clone(),
            wall_offset_ms: self.wall_offset_ms,
            memory_limit: self.memory_limit,
        }));
    }

    /// The figures at the savepoint if one is open, or else the present ones.
    pub(crate) fn totals(&self) -> Totals {
        self.undo.as_ref().map(|savepoint| savepoint.totals).unwrap_or_else(|| Totals {
            databases: std::array::from_fn(|database| self.count_in(database as u8)),
            expiring: self.expiring(),
            expired: self.expired,
            leases: self.leases.count(),
            sessions: self.sessions.len(),
            session_bytes: self.sessions.bytes(),
            used_bytes: self.used_bytes(),
            revision: self.revision,
            clock: self.clock,
            next_deadline: self.next_deadline(),
        })
    }

    /// [`Totals::used_bytes`], without computing the rest.
    #[inline]
    pub(crate) fn committed_bytes(&self) -> usize {
        self.undo
            .as_ref()
            .map_or_else(|| self.used_bytes(), |savepoint| savepoint.totals.used_bytes)
    }

    /// Reverts changes until the budget is spent. Returns whether the savepoint is closed.
    pub(in crate::kv) fn roll_back(&mut self, until: Until) -> bool {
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
        let Savepoint {
            capture, totals, content_bytes, counts, wall_offset_ms, memory_limit, ..
        } = *savepoint;
        (self.clock, self.revision, self.expired) = (totals.clock, totals.revision, totals.expired);
        (self.capture, self.content_bytes, self.counts) = (capture, content_bytes, counts);
        (self.wall_offset_ms, self.memory_limit) = (wall_offset_ms, memory_limit);
        true
    }

    fn revert(&mut self, key: Box<[u8]>, record: Option<Record>) {
        let place = self.records.seek(&key);
        let deadline = place.map_or(NEVER, |place| self.records.at(place).deadline);
        let restored = record.as_ref().map_or(NEVER, |record| record.deadline);
        if deadline != restored && deadline != NEVER {
            self.deadlines.remove(&(deadline, key.clone()));
        }
        let Some(record) = record else { return drop(self.records.remove(&key)) };
        match place {
            Some(place) => self.records.overwrite(place, record.with_key(&key)),
            None => self.records.insert(record.with_key(&key)).expect("the key is absent"),
        }
        if deadline != restored && restored != NEVER {
            self.deadlines.insert((restored, key));
        }
    }

    /// Must precede every change of a record.
    #[inline]
    pub(super) fn remember(&mut self, key: &[u8]) {
        if let Some(savepoint) = &mut self.undo {
            savepoint.save(&self.records, key);
        }
    }

    pub(super) fn remember_all(&mut self) {
        self.undo.as_mut().expect("a savepoint is open").steps.push(Undo::Clear(
            Box::new(std::mem::take(&mut self.records)),
            std::mem::take(&mut self.deadlines),
        ));
    }

    pub(crate) fn has_savepoint(&self) -> bool {
        self.undo.is_some()
    }

    /// A checksum of the state, complete for stores as small as the simulator's.
    #[cfg(feature = "testing")]
    pub(in crate::kv) fn fingerprint(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        for record in self.records.iter_from(b"").take(256) {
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
        );
        hasher.update(format!("{summary:?}").as_bytes());
        hasher.finalize()
    }
}

impl Savepoint {
    /// Every change gives a record a new revision, so a newer record has been saved already.
    #[inline(never)]
    fn save(&mut self, records: &Records, key: &[u8]) {
        let record = records.get(key);
        if record.is_none_or(|record| untagged(record.revision) <= self.totals.revision) {
            self.steps.push(Undo::Record(key.into(), record.map(RecordRef::to_record)));
        }
    }
}

//! Savepoints, under which a leader tries scripts before it logs their effects.
//!
//! While one is open, the history and a snapshot in progress see nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Store;
use super::spaces::Counts;
use crate::kv::acl::Users;
use crate::kv::engine::record::{NEVER, Record, RecordRef};
use crate::kv::engine::records::Records;
use crate::kv::state::capture::Capture;
use crate::kv::state::leases::LeasesMark;
use crate::kv::state::sessions::Sessions;
use crate::types::{ClusterTime, Revision};

#[derive(Debug, Clone)]
enum Undo {
    Record(Box<[u8]>, Option<Record>),
    Clear(Box<Records>, BTreeSet<(ClusterTime, Box<[u8]>)>),
}

#[derive(Debug, Default, Clone)]
pub(super) struct UndoLog {
    steps: Vec<Undo>,
    /// The keys whose state at the newest savepoint is in `steps`.
    saved: BTreeSet<Box<[u8]>>,
    capture: Option<Box<Capture>>,
}

#[derive(Debug)]
pub(in crate::kv) struct Savepoint {
    is_outermost: bool,
    steps: usize,
    leases: LeasesMark,
    sessions: Option<Sessions>,
    clock: ClusterTime,
    revision: Revision,
    content_bytes: usize,
    counts: Counts,
    users: Arc<Users>,
    expired: u64,
}

impl Savepoint {
    /// Sessions are copied only if a command is about to use them.
    pub fn cover_sessions(&mut self, store: &Store) {
        self.sessions.get_or_insert_with(|| store.sessions.clone());
    }
}

impl Store {
    /// Dropping an inner savepoint keeps its changes. The outermost must be rolled back.
    pub(in crate::kv) fn savepoint(&mut self) -> Savepoint {
        let is_outermost = self.undo.is_none();
        let log = self.undo.get_or_insert_with(|| {
            Box::new(UndoLog { capture: self.capture.take(), ..UndoLog::default() })
        });
        log.saved.clear();
        Savepoint {
            is_outermost,
            steps: log.steps.len(),
            leases: self.leases.mark(),
            sessions: None,
            clock: self.clock,
            revision: self.revision,
            content_bytes: self.content_bytes,
            counts: self.counts.clone(),
            users: Arc::clone(&self.users),
            expired: self.expired,
        }
    }

    pub(in crate::kv) fn roll_back(&mut self, to: Savepoint) {
        let mut log = self.undo.take().expect("a savepoint is open");
        for step in log.steps.drain(to.steps..).rev() {
            match step {
                Undo::Record(key, record) => self.revert(key, record),
                Undo::Clear(records, deadlines) => {
                    (self.records, self.deadlines) = (*records, deadlines)
                }
            }
        }
        log.saved.clear();
        self.leases.roll_back(to.leases);
        if let Some(sessions) = to.sessions {
            self.sessions = sessions;
        }
        (self.clock, self.revision, self.content_bytes) = (to.clock, to.revision, to.content_bytes);
        (self.counts, self.users, self.expired) = (to.counts, to.users, to.expired);
        match to.is_outermost {
            true => self.capture = log.capture,
            false => self.undo = Some(log),
        }
    }

    fn revert(&mut self, key: Box<[u8]>, record: Option<Record>) {
        let place = self.records.seek(&key);
        if let Some(place) = place {
            self.deadlines.remove(&(self.records.at(place).deadline, key.clone()));
        }
        let Some(record) = record else { return drop(self.records.remove(&key)) };
        match place {
            Some(place) => self.records.overwrite(place, record.with_key(&key)),
            None => self.records.insert(record.with_key(&key)).expect("the key is absent"),
        }
        if record.deadline != NEVER {
            self.deadlines.insert((record.deadline, key));
        }
    }

    /// Must precede every change of a record.
    #[inline]
    pub(super) fn remember(&mut self, key: &[u8]) {
        if let Some(log) = &mut self.undo {
            log.save(&self.records, key);
        }
    }

    pub(super) fn remember_all(&mut self) {
        let log = self.undo.as_mut().expect("a savepoint is open");
        log.saved.clear();
        log.steps.push(Undo::Clear(
            Box::new(std::mem::take(&mut self.records)),
            std::mem::take(&mut self.deadlines),
        ));
    }

    pub(in crate::kv) fn has_savepoint(&self) -> bool {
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

impl UndoLog {
    #[cold]
    fn save(&mut self, records: &Records, key: &[u8]) {
        if self.saved.insert(key.into()) {
            self.steps.push(Undo::Record(key.into(), records.get(key).map(RecordRef::to_record)));
        }
    }
}

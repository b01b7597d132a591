//! Passes a large string from one key to another without copying it.
//!
//! Only the memory is handled differently. The revisions, the history and the accounted size are
//! those of a `get` and a `set`, so one node may move a value that another has to copy.

use raftkv_base::limits;
use raftkv_base::types::ClusterTime;

use super::Store;
use crate::engine::record::NEVER;
use crate::state::history::{ChangeKind, Detail};

impl Store {
    /// A live key's value and deadline. The key may be left with an empty value, so the caller must
    /// delete or overwrite it before the command can pause.
    pub(crate) fn take_string(&mut self, key: &[u8]) -> Option<(Vec<u8>, Option<ClusterTime>)> {
        let item = self.peek(key)?;
        let deadline = item.deadline;
        // A rollback, a snapshot or a hash of the contents may still need the record as it is.
        if self.may_move(item.value)
            && !self.has_savepoint()
            && let Some(handle) =
                self.records.find(&self.locate(key), false).map(|(_, span)| span.handle)
            && self.may_patch(handle)
        {
            let value = self.records.take_value(handle).value;
            self.content_bytes -= value.len() - self.records.at(handle).value.len();
            return Some((value, deadline));
        }
        self.work.add(item.value.len());
        Some((item.value.to_vec(), deadline))
    }

    /// Like [`Store::set`], for a value that the caller owns and a deadline that has not passed.
    pub(crate) fn set_owned(&mut self, key: &[u8], value: Vec<u8>, deadline: Option<ClusterTime>) {
        if !self.may_move(&value) {
            self.set(key, &value, deadline);
            return;
        }
        let stored = &*self.locate(key);
        self.work.touch(if self.history.would_keep(key, value.len()) { value.len() } else { 0 });
        let is_new = self.put_key(stored, b"", deadline.unwrap_or(NEVER), 0);
        let detail = Detail { database: self.scope().database, is_new, ..Detail::default() };
        self.log_detailed(ChangeKind::Set, detail, key, &value, self.reported(deadline));
        self.content_bytes += value.len();
        let handle = self.records.seek(stored).expect("the record was just written");
        self.records.give_value(handle, value);
    }

    /// A small value is faster to copy. Under command set 1, the work that a copy counts decides the
    /// replies of a transaction.
    fn may_move(&self, value: &[u8]) -> bool {
        value.len() >= limits::MOVED_VALUE_BYTES && self.command_set.has_unbounded_transactions()
    }
}

#[cfg(test)]
mod tests {
    use raftkv_base::types::CommandSet;

    use super::*;
    use crate::engine::work::Until;
    use crate::machine::{SnapshotContext, StateMachine};

    const DEADLINE: Option<ClusterTime> = Some(ClusterTime(9));

    /// A destination that is missing, small or large.
    const DESTINATIONS: [&[u8]; 3] = [b"new", b"small", b"large"];

    fn filled() -> StateMachine {
        let mut machine = StateMachine::default();
        machine.store.raise(CommandSet::NEWEST);
        machine.store.set(b"small", b"1", DEADLINE);
        machine.store.set(b"large", &vec![2; 2 * limits::MOVED_VALUE_BYTES], None);
        machine.store.set(b"source", &vec![3; limits::MOVED_VALUE_BYTES], DEADLINE);
        machine
    }

    fn rename(store: &mut Store, to: &[u8]) {
        let (value, deadline) = store.take_string(b"source").unwrap();
        store.set_owned(to, value, deadline);
        store.delete(b"source");
        store.recount();
    }

    fn hash(store: &mut Store) -> u64 {
        store.begin_hash();
        store.hash_slice(usize::MAX).unwrap()
    }

    #[test]
    fn move_keeps_the_memory_and_has_the_effects_of_a_copy() {
        for to in DESTINATIONS {
            let (mut moved, mut copied) = (filled().store, filled().store);
            let (start, memory) =
                (moved.history.end(), moved.get(b"source").unwrap().value.as_ptr());
            rename(&mut moved, to);
            copied.set(to, &vec![3; limits::MOVED_VALUE_BYTES], DEADLINE);
            copied.delete(b"source");
            assert_eq!(moved.get(to).unwrap().value.as_ptr(), memory);
            assert_eq!(hash(&mut moved), hash(&mut copied));
            assert_eq!(moved.used_bytes(), copied.used_bytes());
            let (mut ours, mut theirs) = (start, start);
            for _ in 0..3 {
                assert_eq!(moved.history.next(&mut ours), copied.history.next(&mut theirs));
            }
        }
    }

    #[test]
    fn rollback_and_hash_see_the_state_before_a_move() {
        for to in DESTINATIONS {
            let mut store = filled().store;
            let before = hash(&mut store);
            store.open_savepoint();
            rename(&mut store, to);
            assert!(store.roll_back(Until::UNLIMITED));
            store.recount();
            store.begin_hash();
            rename(&mut store, to);
            assert_eq!(store.hash_slice(usize::MAX), Some(before));
        }
    }

    #[test]
    fn snapshot_has_the_value_from_before_a_move() {
        for to in DESTINATIONS {
            let (mut machine, mut file) = (filled(), Vec::new());
            let (cluster, membership_index, membership) = Default::default();
            machine.begin_snapshot(
                SnapshotContext { cluster, membership_index, membership },
                &mut file,
            );
            rename(&mut machine.store, to);
            while machine.store.capture_slice(1 << 20, &mut file).is_none() {}
            let value = vec![3; limits::MOVED_VALUE_BYTES];
            assert!(file.windows(value.len()).any(|bytes| bytes == value));
        }
    }
}

//! Sets, changes and deletes keys, and records each change in the history and for a rollback.

use raftkv_base::limits;
use raftkv_base::types::{ClusterTime, Revision};

use super::super::history::{ChangeKind, Detail};
use super::super::scope;
use super::{CLEARED_BYTES, Store, spaces};
use crate::engine::record::{COLLECTION, NEVER, RecordRef, known_deadline};
use crate::engine::slab::{Handle, Span};

impl Store {
    /// Replaces the key's value and deadline. Uses one revision, even if the deadline has passed
    /// and the key disappears at once. If the old key had expired but was still stored, its expiry
    /// uses another revision first.
    pub fn set(&mut self, key: &[u8], value: &[u8], deadline: Option<ClusterTime>) -> Revision {
        self.work.touch(value.len());
        let reported_deadline = self.reported(deadline);
        let deadline = deadline.unwrap_or(NEVER);
        if deadline <= self.expiry_clock() {
            if !self.delete(key) {
                self.revision = self.revision.next();
            }
            return self.revision;
        }
        let is_new = self.put_key(&self.locate(key), value, deadline, 0);
        let detail = Detail { database: self.scope().database, is_new, ..Detail::default() };
        self.log_detailed(ChangeKind::Set, detail, key, value, reported_deadline);
        self.revision
    }

    /// Like `put`, for a key that clients can see and watch.
    #[inline(always)]
    pub(super) fn put_key(
        &mut self,
        key: &[u8],
        value: &[u8],
        deadline: ClusterTime,
        flag: u64,
    ) -> bool {
        let is_new = self.put(key, value, deadline, flag);
        if is_new {
            self.note_creation(key);
        }
        is_new
    }

    #[inline(always)]
    pub(super) fn note_creation(&mut self, key: &[u8]) {
        if self.command_set.tracks_creations() {
            self.creations.push(self.revision, key, self.undo.is_some());
        }
    }

    /// Writes a record under its stored key, at a new revision that is tagged with `flag`. Returns
    /// whether the key was missing or expired.
    #[inline(always)]
    pub(super) fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        deadline: ClusterTime,
        flag: u64,
    ) -> bool {
        let record = self.next_record(key, value, deadline, flag);
        self.insert(record).map_or_else(|handle| self.replace(handle, record), |()| true)
    }

    #[inline(always)]
    pub(super) fn next_record<'a>(
        &self,
        key: &'a [u8],
        value: &'a [u8],
        deadline: ClusterTime,
        flag: u64,
    ) -> RecordRef<'a> {
        RecordRef { key, value, revision: Revision(self.revision.next().0 | flag), deadline }
    }

    /// Inserts a record at the next revision. If its key has one, returns that and changes nothing.
    #[inline(always)]
    pub(super) fn insert(&mut self, record: RecordRef<'_>) -> Result<(), Handle> {
        self.records.find_indexed(record.key).map_or_else(|| self.records.insert(record), Err)?;
        self.remember_absence(record.key);
        self.revision = self.revision.next();
        self.count_new(record);
        Ok(())
    }

    /// Replaces the value and deadline of the record at `handle`. The record gets the next
    /// revision, or the one after that if it had expired. Returns whether it had expired.
    #[inline]
    pub(super) fn replace(&mut self, handle: Handle, record: RecordRef<'_>) -> bool {
        let RecordRef { key, value, deadline, .. } = record;
        // Usually the new value reuses the old one's memory, or is at least as large as it.
        let frees = |old: usize| old >= limits::LAZY_FREE_VALUE_BYTES && value.len() < old / 2;
        let before = self.records.at(handle);
        let (value_before, deadline_before) = (before.value.len(), before.deadline);
        let has_root = before.is_collection() || record.is_collection();
        let (is_captured, has_expired) = (self.is_captured(before), !self.is_alive(before));
        if !frees(value_before) {
            self.remember(handle);
        }
        self.hash_before_change(handle);
        if has_root {
            self.replace_root(handle, Some(record));
        }
        if has_expired {
            self.revision = self.revision.next();
            self.log_change(ChangeKind::Expired, key, b"", None);
        }
        self.revision = self.revision.next();
        let is_copied = is_captured
            && self.capture.as_mut().is_some_and(|capture| capture.copy(self.records.at(handle)));
        if is_captured && !is_copied || frees(value_before) {
            let record = self.records.take_value(handle);
            self.retire(key, record);
        }
        let revision = Revision(self.revision.0 | record.revision.0 & COLLECTION);
        match self.has_savepoint() {
            true => self.records.overwrite_for_now(handle, RecordRef { revision, ..record }),
            false => self.records.overwrite(handle, RecordRef { revision, ..record }),
        }
        self.content_bytes -= value_before;
        self.content_bytes += value.len();
        if !record.is_collection() {
            self.leases.detach(key);
        }
        self.move_deadline(key, deadline_before, deadline);
        has_expired
    }

    /// Appends to a live key's value, keeping its deadline, or creates the key. Returns the new
    /// length. Uses one revision.
    pub(crate) fn append(&mut self, key: &[u8], tail: &[u8]) -> usize {
        let (name, key) = (key, &*self.locate(key));
        let Some(handle) = self.seek_live(key) else {
            self.set(name, tail, None);
            return tail.len();
        };
        self.work.touch(tail.len());
        self.hash_before_change(handle);
        let record = self.records.at(handle);
        let length = record.value.len() + tail.len();
        if let Some(capture) = &mut self.capture {
            capture.before_change(record);
        }
        self.revision = self.revision.next();
        self.records.append(handle, tail, self.revision);
        self.note_edit_in_place(key);
        self.content_bytes += tail.len();
        self.log_change(ChangeKind::Appended, key, tail, None);
        length
    }

    /// Writes `patch` at `offset`, padding a shorter value with zeros and keeping the deadline, or
    /// creates the key. Returns the new length. Uses one revision. The effect is the same as
    /// setting the whole value, but it is faster for large values.
    pub(crate) fn patch(&mut self, key: &[u8], offset: usize, patch: &[u8]) -> usize {
        let (name, key) = (key, &*self.locate(key));
        let handle = self.seek_live(key);
        let length_before = handle.map_or(0, |handle| self.records.at(handle).value.len());
        let length = length_before.max(offset + patch.len());
        let next = self.revision.next();
        if let Some(handle) = handle.filter(|handle| self.may_patch(*handle))
            && self.records.patch(handle, offset, patch, next)
        {
            // The undo log and the history can each take a copy of the whole value.
            let is_copied = self.undo.is_some() || self.history.would_keep(name, length);
            let is_whole = is_copied || !self.command_set.has_unbounded_transactions();
            self.work.touch(if is_whole { length } else { length - length_before + patch.len() });
            self.revision = next;
            self.note_edit_in_place(key);
            self.content_bytes += length - length_before;
            let RecordRef { value, deadline, .. } = self.records.at(handle);
            let detail = Detail { database: self.scope().database, ..Detail::default() };
            if self.undo.is_none() {
                self.history.push_detailed(
                    (ChangeKind::Set, detail),
                    next,
                    name,
                    value,
                    self.reported(known_deadline(deadline)),
                );
            }
            return length;
        }
        let before = handle.map(|handle| self.records.at(handle));
        // The zeros of a large allocation cost nothing until they are written.
        let mut value = vec![0; length];
        value[..length_before].copy_from_slice(before.map_or(&[], |record| record.value));
        value[offset..offset + patch.len()].copy_from_slice(patch);
        let deadline = before.and_then(|record| known_deadline(record.deadline));
        self.edit(name, &value, deadline);
        length
    }

    /// Deletes a live key, using one revision. Returns `false` if the key does not exist.
    pub(crate) fn delete(&mut self, key: &[u8]) -> bool {
        self.delete_stored(&self.locate(key))
    }

    pub(crate) fn delete_stored(&mut self, key: &[u8]) -> bool {
        self.work.touch(0);
        if self.find(key).is_none() {
            return false;
        }
        self.revision = self.revision.next();
        self.remove(key);
        self.log_change(ChangeKind::Deleted, key, b"", None);
        true
    }

    /// Removes a record for an offline tool, whether it is live, has expired, or has lost its place
    /// in `deadlines` to an expiry that panicked. Uses no revision.
    pub(crate) fn drop_record(&mut self, key: &[u8]) {
        if let Some(deadline) = self.remove_record(key)
            && self.deadlines.contains(&(deadline, key.into()))
        {
            self.move_deadline(key, deadline, NEVER);
        }
    }

    /// Deletes every key. Uses one revision, or none if the store was empty.
    pub(crate) fn clear(&mut self) {
        self.clear_with(Detail::default());
    }

    pub(super) fn clear_with(&mut self, detail: Detail) {
        self.work.touch(0);
        if self.stored() > 0 {
            self.work.add(CLEARED_BYTES);
            self.revision = self.revision.next();
            self.log_flush(detail);
        }
        let kept: Vec<_> = self
            .records
            .iter_from(&scope::qualify(scope::USERS, b""))
            .take_while(|record| (scope::USERS..=scope::BACKUP).contains(&self.split(record.key).0))
            .map(|record| (record.key.to_vec(), record.value.to_vec()))
            .collect();
        if self.undo.is_some() {
            self.remember_all();
        } else {
            self.abandon_hash();
        }
        self.counts = spaces::Counts::default();
        let mut records = std::mem::take(&mut self.records);
        if let Some(capture) = &mut self.capture {
            records = capture.on_clear(records, self.content_bytes);
        }
        let deadlines = std::mem::take(&mut self.deadlines);
        self.free_records_lazily(records, deadlines);
        self.lazy_free.push_chunks(self.leases.detach_all());
        self.content_bytes = 0;
        for (key, value) in kept {
            self.work.touch(value.len());
            self.put(&key, &value, NEVER, 0);
        }
    }

    /// Whether the record can be changed in place, because nothing in progress needs its old value.
    #[inline]
    pub(super) fn may_patch(&self, handle: Handle) -> bool {
        let is_needed = |record| self.is_captured(record) || self.is_unhashed(record);
        self.capture.is_none() && self.hash.is_none() || !is_needed(self.records.at(handle))
    }

    /// Whether a value can be edited where it lies. The record must then get a new revision.
    #[inline(always)]
    pub(crate) fn prepare_edit(&mut self, span: Span) -> bool {
        let may_edit = self.may_patch(span.handle);
        if may_edit {
            self.records.keep_indexed(span);
            self.remember(span.handle);
        }
        may_edit
    }

    /// Finds the record of a live key that is about to change, and saves it for a rollback.
    pub(super) fn seek_live(&mut self, key: &[u8]) -> Option<Handle> {
        let handle = self.records.seek(key).filter(|it| self.is_alive(self.records.at(*it)))?;
        self.remember(handle);
        Some(handle)
    }

    /// Removes a record, live or expired, without using a revision.
    pub(super) fn remove(&mut self, key: &[u8]) {
        if let Some(deadline) = self.remove_record(key) {
            self.move_deadline(key, deadline, NEVER);
        }
    }

    /// Like `remove`, but leaves the key in `deadlines`. Returns its deadline.
    pub(super) fn remove_record(&mut self, key: &[u8]) -> Option<ClusterTime> {
        self.records.unlink(key).map(|handle| self.release(key, handle))
    }

    /// Accounts for a record that has been unlinked, and frees it. Returns its deadline.
    pub(super) fn release(&mut self, key: &[u8], handle: Handle) -> ClusterTime {
        self.hash_before_change(handle);
        self.count_key(key, -1, 0);
        let record = self.records.at(handle);
        let (length, deadline, is_captured) =
            (record.value.len(), record.deadline, self.is_captured(record));
        if record.is_collection() {
            self.replace_root(handle, None);
        }
        self.content_bytes -= key.len() + length;
        self.leases.detach(key);
        // Avoid copying a record that is not needed: one command may remove thousands.
        if !is_captured && length < limits::LAZY_FREE_VALUE_BYTES {
            self.remember(handle);
            self.records.free(handle);
        } else {
            let record = self.records.take(handle);
            self.retire(key, record);
        }
        deadline
    }
}

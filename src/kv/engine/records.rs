//! Ordered records with fast lookup by key.
//!
//! A slab holds the bytes, a tree of handles gives the order, a hash index speeds up lookups, and
//! pivots sample the handles for SCAN. The tree is authoritative: an index miss falls back to it.

mod compaction;

use std::cell::Cell;

pub(crate) use compaction::Relocation;
use raftkv_base::limits;
use raftkv_base::types::{ClusterTime, Revision};

use super::index::Index;
use super::pivots::Pivots;
use super::record::{Record, RecordRef};
use super::slab::{Handle, Slab, Span};
use super::tree::Tree;
use super::{index, pivots};

/// A store with fewer records stays in the processor's caches, so prefetching only costs time.
/// Tests prefetch in small stores too.
const CACHED_RECORDS: usize = if cfg!(feature = "testing") { 2 } else { 4096 };

/// Bytes of a record that a batch prefetches. The processor streams the rest of a longer one.
const PREFETCHED_BYTES: usize = 256;

/// The records of a store.
#[derive(Clone, Default, Debug)]
pub(crate) struct Records {
    slab: Slab,
    tree: Tree,
    index: Index,
    /// The keys at which a SCAN page may end.
    pivots: Pivots,
    /// Restored records that are not in the index yet.
    unindexed: Vec<Handle>,
    /// Records that have moved since the last prefetch.
    moves: Cell<usize>,
    /// The number of keys prefetched.
    #[cfg(test)]
    pub(crate) warmed: Cell<usize>,
}

impl Records {
    pub(crate) fn largest_value_bytes(&self) -> usize {
        self.slab.large.largest_bytes()
    }

    pub(crate) fn largest_value_bytes_under(&self, prefix: &[u8]) -> usize {
        self.slab.large.largest_bytes_under(prefix)
    }

    /// The number of records.
    pub(crate) fn len(&self) -> usize {
        self.tree.len()
    }

    /// The record of `key`, and the place of its value. If `is_scanned`, the caller will read most
    /// of the value, so it is prefetched.
    #[inline(always)]
    pub(crate) fn find(&self, key: &[u8], is_scanned: bool) -> Option<(RecordRef<'_>, Span)> {
        let guess = self.index.guess(index::hash(key));
        if let Some(handle) = guess {
            if is_scanned {
                self.slab.prefetch(handle, usize::MAX);
            }
            let (record, span) = self.slab.locate(handle);
            if record.key == key {
                return Some((record, span.indexed()));
            }
        }
        self.search(key, guess.is_some()).map(|handle| self.slab.locate(handle))
    }

    /// The rest of `find`, after the index has had no record for the key or a wrong one.
    #[inline(never)]
    fn search(&self, key: &[u8], has_collided: bool) -> Option<Handle> {
        let indexed = has_collided.then(|| self.find_indexed(key)).flatten();
        indexed.or_else(|| self.tree.get(key, &self.slab))
    }

    #[inline(always)]
    pub(crate) fn value(&self, span: Span) -> &[u8] {
        self.slab.value(span)
    }

    #[inline(always)]
    pub(crate) fn value_mut(&mut self, span: Span) -> &mut [u8] {
        self.slab.value_mut(span)
    }

    /// Changes only a record's revision, if that is possible in place.
    #[inline(always)]
    pub(crate) fn set_revision(&mut self, span: Span, revision: Revision) -> bool {
        self.slab.set_revision(span.handle, revision)
    }

    /// Adds a record that is about to change to the index, if it is missing there. Otherwise a key
    /// that is only edited in place, such as a queue, would stay unindexed once it was evicted.
    #[inline(always)]
    pub(crate) fn keep_indexed(&mut self, span: Span) {
        if !span.is_indexed && self.find_indexed(self.slab.key(span.handle)).is_none() {
            self.add_to_index(span.handle);
        }
    }

    /// The handle of a record that is about to change. Adds it to the index if it is missing.
    pub(crate) fn seek(&mut self, key: &[u8]) -> Option<Handle> {
        self.find_indexed(key).or_else(|| {
            let handle = self.tree.get(key, &self.slab)?;
            self.add_to_index(handle);
            Some(handle)
        })
    }

    /// Prefetches what the lookups of up to [`limits::WARMED_KEYS`] keys will read.
    pub(crate) fn warm(&self, keys: &[&[u8]]) {
        // Records that change size move, which updates the tree. If many just did, more will.
        self.prefetch(keys, self.moves.take() > limits::WARMED_KEYS / 4);
    }

    /// Like `warm`, for keys that are about to be removed, which also updates the tree.
    pub(crate) fn warm_to_remove(&self, keys: &[&[u8]]) {
        self.prefetch(keys, true);
    }

    fn prefetch(&self, keys: &[&[u8]], needs_tree: bool) {
        #[cfg(test)]
        self.warmed.set(self.warmed.get() + keys.len());
        if keys.len() < 2 || self.len() < CACHED_RECORDS {
            return;
        }
        let mut hashes = [0; limits::WARMED_KEYS];
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = index::hash(key);
            self.index.prefetch(*hash);
        }
        let (mut searched, mut count) = ([&[][..]; limits::WARMED_KEYS], 0);
        for (hash, key) in hashes.iter().zip(keys) {
            let guess = self
                .index
                .guess(*hash)
                .inspect(|handle| self.slab.prefetch(*handle, PREFETCHED_BYTES));
            if guess.is_none() || needs_tree {
                searched[count] = key;
                count += 1;
            }
        }
        // A single search has no other to overlap with.
        if count > 1 {
            self.tree.prefetch(&searched[..count], &self.slab);
        }
    }

    /// The record of `key`.
    pub(crate) fn get(&self, key: &[u8]) -> Option<RecordRef<'_>> {
        self.find(key, false).map(|(record, _)| record)
    }

    /// The record for a handle, which is valid until the record changes.
    #[inline]
    pub(crate) fn at(&self, handle: Handle) -> RecordRef<'_> {
        self.slab.record(handle)
    }

    /// Looks `key` up in the index only. A miss does not mean that the key is absent.
    #[inline]
    pub(crate) fn find_indexed(&self, key: &[u8]) -> Option<Handle> {
        self.index.find(index::hash(key), |handle| self.slab.key(handle) == key)
    }

    /// Inserts a record.
    ///
    /// # Errors
    /// If the key exists, returns its handle, which is now indexed. Nothing else changes.
    pub(crate) fn insert(&mut self, record: RecordRef<'_>) -> Result<(), Handle> {
        let handle = self.slab.put(record);
        let inserted = self.tree.insert(handle, &self.slab);
        match inserted {
            Ok(()) => {
                self.pivots.insert(record.key, handle);
                self.add_to_index(handle);
            }
            Err(existing) => {
                self.slab.free(handle);
                if self.find_indexed(record.key).is_none() {
                    self.add_to_index(existing);
                }
            }
        }
        inserted
    }

    /// Inserts a record during a bulk load. Returns `false` and changes nothing if its key exists.
    /// Records are indexed in batches, so that their cache misses overlap. Call
    /// [`index_restored`](Records::index_restored) after the last one and before any lookup.
    pub(crate) fn restore(&mut self, record: RecordRef<'_>) -> bool {
        let handle = self.slab.put(record);
        let is_new = self.tree.insert(handle, &self.slab).is_ok();
        if is_new {
            self.pivots.insert(record.key, handle);
            self.unindexed.push(handle);
            if self.unindexed.len() == limits::WARMED_KEYS {
                self.index_restored();
            }
        } else {
            self.slab.free(handle);
        }
        is_new
    }

    /// Adds the pending restored records to the index.
    pub(crate) fn index_restored(&mut self) {
        for handle in &self.unindexed {
            self.index.prefetch(index::hash(self.slab.key(*handle)));
        }
        let mut unindexed = std::mem::take(&mut self.unindexed);
        for handle in unindexed.drain(..) {
            self.add_to_index(handle);
        }
        // Keep the list's allocation for the next batch.
        self.unindexed = unindexed;
    }

    /// Replaces the record at `handle` with one of the same key.
    pub(crate) fn overwrite(&mut self, handle: Handle, record: RecordRef<'_>) {
        let moved = self.slab.overwrite(handle, record);
        self.move_from(handle, moved);
    }

    /// Like `overwrite`, for a change that will be undone; see [`Slab::overwrite_for_now`].
    pub(crate) fn overwrite_for_now(&mut self, handle: Handle, record: RecordRef<'_>) {
        let moved = self.slab.overwrite_for_now(handle, record);
        self.move_from(handle, moved);
    }

    /// Appends to a record's value.
    pub(crate) fn append(&mut self, handle: Handle, tail: &[u8], revision: Revision) {
        let moved = self.slab.append(handle, tail, revision);
        self.move_from(handle, moved);
    }

    /// Writes `patch` into a record's value, if that is possible in place; see [`Slab::patch`].
    pub(crate) fn patch(
        &mut self,
        handle: Handle,
        offset: usize,
        patch: &[u8],
        revision: Revision,
    ) -> bool {
        self.slab.patch(handle, offset, patch, revision)
    }

    /// Changes a record's revision and deadline.
    pub(crate) fn set_deadline(
        &mut self,
        handle: Handle,
        revision: Revision,
        deadline: ClusterTime,
    ) {
        let moved = self.slab.set_deadline(handle, revision, deadline);
        self.move_from(handle, moved);
    }

    /// Returns the contents of a record that is about to be overwritten.
    pub(crate) fn take_value(&mut self, handle: Handle) -> Record {
        self.slab.take_value(handle)
    }

    /// Replaces a record's value with a large one, without copying that.
    pub(crate) fn give_value(&mut self, handle: Handle, value: Vec<u8>) {
        let RecordRef { key, revision, deadline, .. } = self.at(handle);
        let (key, record) = (key.into(), Record { value, revision, deadline });
        let moved = self.slab.put_standalone(key, record);
        self.move_from(handle, Some(moved));
    }

    /// Removes and returns a record.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Record> {
        self.unlink(key).map(|handle| self.take(handle))
    }

    /// Removes a key from the tree, index and pivots. Its record stays readable until it is taken
    /// or freed.
    pub(crate) fn unlink(&mut self, key: &[u8]) -> Option<Handle> {
        let handle = self.tree.remove(key, &self.slab)?;
        self.index.remove(index::hash(key), handle, self.tree.len());
        self.pivots.remove(key, handle);
        Some(handle)
    }

    /// Like `unlink`, for the first `limit` keys with a prefix.
    pub(crate) fn unlink_prefix(&mut self, prefix: &[u8], limit: usize) -> Vec<Handle> {
        let mut handles = Vec::with_capacity(limit.min(limits::EXPIRE_KEYS));
        let mut walk = Walk::new(self.tree.iter_from(prefix, &self.slab).take(limit), &self.slab);
        while let Some(handle) = walk.next_handle()
            && let key = self.slab.key(handle)
            && key.starts_with(prefix)
        {
            handles.push(handle);
            self.index.remove(index::hash(key), handle, self.tree.len() - handles.len());
            self.pivots.remove(key, handle);
        }
        self.tree.remove_run(&handles, &self.slab);
        handles
    }

    /// Returns an unlinked record and frees its slot.
    pub(crate) fn take(&mut self, handle: Handle) -> Record {
        self.slab.take(handle)
    }

    /// Frees an unlinked record.
    pub(crate) fn free(&mut self, handle: Handle) {
        self.slab.free(handle);
    }

    /// Removes and returns the first record and its key.
    pub(crate) fn pop_first(&mut self) -> Option<(Box<[u8]>, Record)> {
        let first = self.tree.iter().next()?;
        let key: Box<[u8]> = self.slab.key(first).into();
        let record = self.remove(&key)?;
        Some((key, record))
    }

    /// The key's cursor, which is never 0, if the key is a pivot.
    pub(crate) fn cursor_of(&self, key: &[u8]) -> Option<u64> {
        let cursor = pivots::sampled(key)?;
        (self.key_at(cursor)? == key).then_some(cursor)
    }

    /// The pivot with this cursor.
    pub(crate) fn key_at(&self, cursor: u64) -> Option<&[u8]> {
        self.pivots.handle_of(cursor).map(|handle| self.slab.key(handle))
    }

    /// The recently removed pivot with this cursor.
    pub(crate) fn removed_key_at(&self, cursor: u64) -> Option<&[u8]> {
        self.pivots.removed(cursor)
    }

    /// The records from `start` on, in order.
    pub(crate) fn iter_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        Walk::new(self.tree.iter_from(start, &self.slab), &self.slab)
    }

    /// The records after `start` (all if `None`), in order.
    pub(crate) fn iter_after<'a>(
        &'a self,
        start: Option<&[u8]>,
    ) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        let handles = match start {
            Some(start) => self.tree.iter_after(start, &self.slab),
            None => self.tree.iter(),
        };
        Walk::new(handles, &self.slab)
    }

    /// The records below `end` (all if `None`), in descending order.
    pub(crate) fn iter_down_from<'a>(
        &'a self,
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        Walk::new(self.tree.iter_down_from(end, &self.slab), &self.slab)
    }

    /// Frees everything in bounded chunks, yielding the size of each.
    pub(crate) fn into_chunks(self) -> impl Iterator<Item = usize> + Send + 'static {
        let Records { slab, tree, index, pivots, .. } = self;
        let handles = tree.into_chunks().chain(pivots.into_chunks());
        slab.into_chunks().chain(handles).chain(index.into_chunks())
    }

    /// Updates the tree, index and pivots if a change has moved a record.
    fn move_from(&mut self, before: Handle, moved: Option<Handle>) {
        let Some(after) = moved else {
            return;
        };
        self.moves.update(|count| count + 1);
        let key: &[u8] = self.slab.key(after);
        self.index.remove(index::hash(key), before, self.tree.len());
        // Free the old slot last: the tree's search still reads the key from it.
        self.tree.replace(key, after, &self.slab);
        self.pivots.replace(key, before, after);
        self.add_to_index(after);
        self.slab.free(before);
    }

    fn add_to_index(&mut self, handle: Handle) {
        let hash_of = |handle| index::hash(self.slab.key(handle));
        self.index.insert(hash_of(handle), handle, self.tree.len(), hash_of);
    }
}

/// The maximum number of records that a walk prefetches.
const READ_AHEAD: usize = 16;

/// Resolves handles to records. Records that are adjacent in key order are far apart in memory, so
/// the walk prefetches them in batches that grow as it continues.
struct Walk<'a, I> {
    handles: I,
    slab: &'a Slab,
    ahead: [Handle; READ_AHEAD],
    next: usize,
    count: usize,
}

impl<'a, I: Iterator<Item = Handle>> Walk<'a, I> {
    fn new(handles: I, slab: &'a Slab) -> Walk<'a, I> {
        Walk { handles, slab, ahead: [Handle(0); READ_AHEAD], next: 0, count: 0 }
    }

    #[inline]
    fn next_handle(&mut self) -> Option<Handle> {
        if self.next == self.count {
            let batch = (2 * self.count).clamp(1, READ_AHEAD);
            (self.next, self.count) = (0, 0);
            for (slot, handle) in self.ahead[..batch].iter_mut().zip(&mut self.handles) {
                *slot = handle;
                self.slab.prefetch(handle, PREFETCHED_BYTES);
                self.count += 1;
            }
        }
        let handle = *self.ahead[..self.count].get(self.next)?;
        self.next += 1;
        Some(handle)
    }
}

impl<'a, I: Iterator<Item = Handle>> Iterator for Walk<'a, I> {
    type Item = RecordRef<'a>;

    fn next(&mut self) -> Option<RecordRef<'a>> {
        self.next_handle().map(|handle| self.slab.record(handle))
    }
}

#[cfg(test)]
#[path = "records_tests.rs"]
mod tests;

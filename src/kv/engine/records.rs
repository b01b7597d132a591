//! Ordered records with fast lookup by key.
//!
//! A slab holds the bytes, a tree of handles gives the order, a hash index speeds up lookups, and
//! pivots sample the handles for SCAN. The tree is authoritative: an index miss falls back to it.

use std::cell::Cell;

use super::index::{self, Index};
use super::pivots::{self, Pivots};
use super::record::{Record, RecordRef};
use super::slab::{Handle, Slab};
use super::tree::Tree;
use crate::limits;
use crate::types::{ClusterTime, Revision};

/// A store with fewer records stays in the processor's caches, so prefetching only costs time.
/// Tests prefetch in small stores too.
const CACHED_RECORDS: usize = if cfg!(feature = "testing") { 2 } else { 4096 };

/// Bytes of a record that a batch prefetches. The processor streams the rest of a longer one.
const PREFETCHED_BYTES: usize = 256;

/// See the file's head.
#[derive(Clone, Default, Debug)]
pub(in crate::kv) struct Records {
    slab: Slab,
    tree: Tree,
    index: Index,
    /// Where a page of SCAN may end.
    pivots: Pivots,
    /// What was restored and is yet to be learned by the index.
    unlearned: Vec<Handle>,
    /// Records that have moved since the last prefetch.
    moves: Cell<usize>,
    /// How many keys were brought near.
    #[cfg(test)]
    pub(in crate::kv) warmed: Cell<usize>,
}

impl Records {
    /// How many there are.
    pub(in crate::kv) fn len(&self) -> usize {
        self.tree.len()
    }

    /// Where the record of `key` is, until that or any other one changes.
    pub(in crate::kv) fn find(&self, key: &[u8]) -> Option<Handle> {
        self.find_indexed(key).or_else(|| self.tree.get(key, &self.slab))
    }

    /// Like `find`, for a caller that will read the whole record.
    pub(in crate::kv) fn find_whole(&self, key: &[u8]) -> Option<Handle> {
        let has_key = |handle| {
            self.slab.prefetch(handle, usize::MAX);
            self.slab.key(handle) == key
        };
        self.index.find(index::hash(key), has_key).or_else(|| self.tree.get(key, &self.slab))
    }

    /// Like `find`, where the record is about to change: the index learns what it didn't know.
    pub(in crate::kv) fn seek(&mut self, key: &[u8]) -> Option<Handle> {
        self.find_indexed(key).or_else(|| {
            let handle = self.tree.get(key, &self.slab)?;
            self.learn(handle);
            Some(handle)
        })
    }

    /// Prefetches what the lookups of up to [`limits::WARMED_KEYS`] keys will read.
    pub(in crate::kv) fn warm(&self, keys: &[&[u8]]) {
        // Records that change size move, which updates the tree. If many just did, more will.
        self.prefetch(keys, self.moves.take() > limits::WARMED_KEYS / 4);
    }

    /// The same for keys whose records are about to be taken out: they leave the tree too.
    pub(in crate::kv) fn warm_to_remove(&self, keys: &[&[u8]]) {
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
    pub(in crate::kv) fn get(&self, key: &[u8]) -> Option<RecordRef<'_>> {
        self.find(key).map(|handle| self.slab.record(handle))
    }

    /// The record at a place that `find` has told.
    #[inline]
    pub(in crate::kv) fn at(&self, handle: Handle) -> RecordRef<'_> {
        self.slab.record(handle)
    }

    /// Where the record of `key` is, as far as the index knows. What it doesn't know may be there.
    #[inline]
    pub(in crate::kv) fn find_indexed(&self, key: &[u8]) -> Option<Handle> {
        self.index.find(index::hash(key), |handle| self.slab.key(handle) == key)
    }

    /// Puts a record in.
    ///
    /// # Errors
    /// Its key is there: where, which the index has learned. Nothing else was done.
    pub(in crate::kv) fn insert(&mut self, record: RecordRef<'_>) -> Result<(), Handle> {
        let handle = self.slab.put(record);
        let inserted = self.tree.insert(handle, &self.slab);
        match inserted {
            Ok(()) => {
                self.pivots.insert(record.key, handle);
                self.learn(handle);
            }
            Err(there) => {
                self.slab.free(handle);
                if self.find_indexed(record.key).is_none() {
                    self.learn(there);
                }
            }
        }
        inserted
    }

    /// Puts one of many records in that come one after the other, and that nobody looks for before
    /// the last one was followed by [`index_restored`](Records::index_restored): the index learns many at once,
    /// so that the processor waits for many of its lines at once. `false`, and nothing done, if its
    /// key is there.
    pub(in crate::kv) fn restore(&mut self, record: RecordRef<'_>) -> bool {
        let handle = self.slab.put(record);
        let is_new = self.tree.insert(handle, &self.slab).is_ok();
        if is_new {
            self.pivots.insert(record.key, handle);
            self.unlearned.push(handle);
            if self.unlearned.len() == limits::WARMED_KEYS {
                self.index_restored();
            }
        } else {
            self.slab.free(handle);
        }
        is_new
    }

    /// The index learns what was restored.
    pub(in crate::kv) fn index_restored(&mut self) {
        for handle in &self.unlearned {
            self.index.prefetch(index::hash(self.slab.key(*handle)));
        }
        let mut unlearned = std::mem::take(&mut self.unlearned);
        for handle in unlearned.drain(..) {
            self.learn(handle);
        }
        // The emptied list keeps its memory for the next ones.
        self.unlearned = unlearned;
    }

    /// Makes the record at this place, which has the same key, what is given.
    pub(in crate::kv) fn overwrite(&mut self, handle: Handle, record: RecordRef<'_>) {
        let moved = self.slab.overwrite(handle, record);
        self.move_from(handle, moved);
    }

    /// Appends to a record's value.
    pub(in crate::kv) fn append(&mut self, handle: Handle, tail: &[u8], revision: Revision) {
        let moved = self.slab.append(handle, tail, revision);
        self.move_from(handle, moved);
    }

    /// Puts `patch` into a record's value, if that is done in place; see [`Slab::patch`].
    pub(in crate::kv) fn patch(
        &mut self,
        handle: Handle,
        offset: usize,
        patch: &[u8],
        revision: Revision,
    ) -> bool {
        self.slab.patch(handle, offset, patch, revision)
    }

    /// Gives a record another revision and deadline.
    pub(in crate::kv) fn set_deadline(
        &mut self,
        handle: Handle,
        revision: Revision,
        deadline: ClusterTime,
    ) {
        let moved = self.slab.set_deadline(handle, revision, deadline);
        self.move_from(handle, moved);
    }

    /// What a record is that is about to be overwritten, for someone who keeps it.
    pub(in crate::kv) fn take_value(&mut self, handle: Handle) -> Record {
        self.slab.take_value(handle)
    }

    /// Takes a record out.
    pub(in crate::kv) fn remove(&mut self, key: &[u8]) -> Option<Record> {
        self.unlink(key).map(|handle| self.take(handle))
    }

    /// Takes a record out, but for what it is: that can be looked at until it is taken or freed.
    pub(in crate::kv) fn unlink(&mut self, key: &[u8]) -> Option<Handle> {
        let handle = self.tree.remove(key, &self.slab)?;
        self.index.remove(index::hash(key), handle, self.tree.len());
        self.pivots.remove(key, handle);
        Some(handle)
    }

    /// What an unlinked record was; its place is free.
    pub(in crate::kv) fn take(&mut self, handle: Handle) -> Record {
        self.slab.take(handle)
    }

    /// Frees the place of an unlinked record.
    pub(in crate::kv) fn free(&mut self, handle: Handle) {
        self.slab.free(handle);
    }

    /// Takes the first record out, with its key.
    pub(in crate::kv) fn pop_first(&mut self) -> Option<(Box<[u8]>, Record)> {
        let first = self.tree.iter().next()?;
        let key: Box<[u8]> = self.slab.key(first).into();
        let record = self.remove(&key)?;
        Some((key, record))
    }

    /// The cursor that stands for this key, never 0, if it is a pivot.
    pub(in crate::kv) fn cursor_of(&self, key: &[u8]) -> Option<u64> {
        let cursor = pivots::sampled(key)?;
        (self.key_at(cursor)? == key).then_some(cursor)
    }

    /// The key that a cursor stands for.
    pub(in crate::kv) fn key_at(&self, cursor: u64) -> Option<&[u8]> {
        self.pivots.place_of(cursor).map(|handle| self.slab.key(handle))
    }

    /// The key that a cursor stood for, if it went not long ago.
    pub(in crate::kv) fn removed_key_at(&self, cursor: u64) -> Option<&[u8]> {
        self.pivots.gone(cursor)
    }

    /// The records from `start` on, in order.
    pub(in crate::kv) fn iter_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        Walk::new(self.tree.iter_from(start, &self.slab), &self.slab)
    }

    /// The records behind `start`, or all where there is none, in order.
    pub(in crate::kv) fn iter_after<'a>(
        &'a self,
        start: Option<&[u8]>,
    ) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        let handles = match start {
            Some(start) => self.tree.iter_after(start, &self.slab),
            None => self.tree.iter(),
        };
        Walk::new(handles, &self.slab)
    }

    /// The records below `end`, or all where there is none, from the last one down.
    pub(in crate::kv) fn iter_down_from<'a>(
        &'a self,
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        Walk::new(self.tree.iter_down_from(end, &self.slab), &self.slab)
    }

    /// Takes everything apart, in pieces of bounded size; each says how many bytes it was.
    pub(in crate::kv) fn into_chunks(self) -> impl Iterator<Item = usize> + Send + 'static {
        let Records { slab, tree, index, pivots, .. } = self;
        let handles = tree.into_chunks().chain(pivots.into_chunks());
        slab.into_chunks().chain(handles).chain(index.into_chunks())
    }

    /// A change has perhaps given a record another place.
    fn move_from(&mut self, before: Handle, moved: Option<Handle>) {
        let Some(after) = moved else {
            return;
        };
        self.moves.update(|count| count + 1);
        let key: &[u8] = self.slab.key(after);
        self.index.remove(index::hash(key), before, self.tree.len());
        // Both are still there: the tree looks at the one that it has.
        self.tree.replace(key, after, &self.slab);
        self.pivots.replace(key, before, after);
        self.learn(after);
        self.slab.free(before);
    }

    fn learn(&mut self, handle: Handle) {
        let hash_of = |handle| index::hash(self.slab.key(handle));
        self.index.insert(hash_of(handle), handle, self.tree.len(), hash_of);
    }
}

/// So many records ahead a walk brings near at most.
const AHEAD: usize = 16;

/// Records in the order of their handles. Neighbours in the order of their keys are far apart in memory:
/// the further a walk goes, the more of them it brings near at once.
struct Walk<'a, I> {
    handles: I,
    slab: &'a Slab,
    ahead: [Handle; AHEAD],
    next: usize,
    count: usize,
}

impl<'a, I: Iterator<Item = Handle>> Walk<'a, I> {
    fn new(handles: I, slab: &'a Slab) -> Walk<'a, I> {
        Walk { handles, slab, ahead: [Handle(0); AHEAD], next: 0, count: 0 }
    }
}

impl<'a, I: Iterator<Item = Handle>> Iterator for Walk<'a, I> {
    type Item = RecordRef<'a>;

    fn next(&mut self) -> Option<RecordRef<'a>> {
        if self.next == self.count {
            let most = (2 * self.count).clamp(1, AHEAD);
            (self.next, self.count) = (0, 0);
            for (place, handle) in self.ahead[..most].iter_mut().zip(&mut self.handles) {
                *place = handle;
                self.slab.prefetch(handle, PREFETCHED_BYTES);
                self.count += 1;
            }
        }
        let handle = *self.ahead[..self.count].get(self.next)?;
        self.next += 1;
        Some(self.slab.record(handle))
    }
}

#[cfg(test)]
#[path = "records_tests.rs"]
mod tests;

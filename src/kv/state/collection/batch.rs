//! Collects many changes by key, and applies them in the order of their keys.
//!
//! Members are ordered by hash, so a command that adds or removes many of them visits the leaves at
//! random, and would rewrite a leaf and patch all nodes above it for each one. A batch sorts the
//! changes first, and then edits each leaf once for all the changes that it holds.
//!
//! The tree lacks a change until the batch has been applied. Meanwhile its counts are not those of
//! the collection, and a lookup of a changed key finds the old entry. A batch is due at a fixed
//! size or at the end of its command, never at a pause, so every node makes the same edits.

use raftkv_base::limits;
use raftkv_base::limits::scaled;

use super::Collection;
use super::edit::{Cursor, RUN_BYTES, Run};
use super::node::{At, Entries, NODE_BYTES, Pair, head_of, is_less, push_entry, skip_keys_below};
use super::splice::Parts;
use crate::state::store::Store;

/// The first few changes are made at once, because sorting them would cost more than it saves.
const DIRECT_CHANGES: u8 = 6;
/// Changes are sorted in chunks of this many as they arrive. The last sort then only merges the
/// chunks, which fits in a turn.
const CHUNK_CHANGES: usize = 4096;

/// Changes of one collection, some of which may not be in its tree yet.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    direct: u8,
    /// Few commands have any, and dropping `None` costs nothing.
    pending: Option<Box<Pending>>,
}

#[derive(Debug, Default)]
struct Pending {
    /// The entries of the changes, in the order of their arrival.
    entries: Vec<u8>,
    changes: Vec<Change>,
    /// How many of the changes have been applied. They are sorted from the first one on.
    applied: usize,
}

#[derive(Debug, Clone, Copy)]
struct Change {
    /// The start of the key, which decides most comparisons.
    head: u64,
    /// Where its entry is in [`Pending::entries`].
    offset: u32,
    is_removal: bool,
}

impl Change {
    #[inline]
    fn entry(self, entries: &[u8]) -> Pair<'_> {
        Entries(&entries[self.offset as usize..]).next().expect("an entry starts there")
    }
}

impl Pending {
    /// Sorts the changes from `first` on. Those of one key stay in the order of their arrival.
    fn sort_from(&mut self, store: &Store, first: usize) {
        let key = |change: &Change| change.entry(&self.entries).0;
        store.work().add((self.changes.len() - first) * limits::PASSED_WORK);
        self.changes[first..].sort_by(|a, b| a.head.cmp(&b.head).then_with(|| key(a).cmp(key(b))));
    }

    /// Sorts all changes, and keeps only the last one of each key.
    fn finish(&mut self, store: &Store) {
        self.sort_from(store, 0);
        let key = |change: &Change| change.entry(&self.entries).0;
        self.changes.dedup_by(|later, earlier| {
            let is_same = later.head == earlier.head && key(later) == key(earlier);
            if is_same {
                *earlier = *later;
            }
            is_same
        });
    }

    /// Merges the next changes that belong in one leaf with the entries between them.
    fn edit_leaf(&mut self, store: &mut Store, tree: &mut Collection) {
        let (mut cursor, mut run) = (Cursor::default(), Run::default());
        let (first, _) = self.changes[self.applied].entry(&self.entries);
        let mut rest = tree.point(store, &mut cursor, At::Key(first));
        let bound = tree.bound_after(store, &cursor);
        run.encoded.reserve(2 * NODE_BYTES);
        for change in &self.changes[self.applied..] {
            let entry @ (key, _) = change.entry(&self.entries);
            if bound.is_some_and(|bound| !is_less(key, bound)) {
                break;
            }
            let (kept_bytes, kept) = skip_keys_below(rest.0, key);
            // This also keeps a large entry between two changes from being copied.
            if run.encoded.len() + kept_bytes >= RUN_BYTES {
                break;
            }
            run.encoded.extend_from_slice(rest.0.split_off(..kept_bytes).unwrap_or_default());
            run.count += kept;
            cursor.cover((kept_bytes, kept));
            cursor.cover_key(&mut rest, key);
            if !change.is_removal {
                push_entry(&mut run.encoded, entry);
                run.count += 1;
            }
            store.work().add(limits::PASSED_WORK);
            self.applied += 1;
        }
        tree.replace(store, &cursor, Parts::of(&run.encoded), run.count);
    }
}

impl Batch {
    /// Inserts or replaces an entry, now or later. Returns `false` if the key is known to have
    /// existed. A key must not get both a large entry and a small one, or they may swap places.
    pub(crate) fn put(
        &mut self,
        store: &mut Store,
        tree: &mut Collection,
        entry: Pair<'_>,
    ) -> bool {
        self.defer(store, tree, entry, false) || tree.put(store, entry.0, entry.1)
    }

    /// Removes an entry if it exists, now or later.
    pub(crate) fn remove(&mut self, store: &mut Store, tree: &mut Collection, key: &[u8]) {
        if !self.defer(store, tree, (key, b""), true) {
            tree.remove(store, key);
        }
    }

    /// Keeps a change for later, or returns `false` if the caller must make it now. The order of a
    /// small collection follows only single edits, and a large entry has a leaf to itself anyway.
    fn defer(
        &mut self,
        store: &Store,
        tree: &Collection,
        entry: Pair<'_>,
        is_removal: bool,
    ) -> bool {
        if self.direct < DIRECT_CHANGES {
            self.direct += 1;
            return false;
        }
        let bytes = entry.0.len() + entry.1.len();
        if tree.order.is_kept() || bytes > NODE_BYTES || !store.command_set().sorts_bulk_edits() {
            return false;
        }
        let pending = self.pending.get_or_insert_default();
        debug_assert!(pending.applied == 0, "a batch that is due takes no further change");
        let offset = u32::try_from(pending.entries.len()).expect("a batch is applied when due");
        pending.changes.push(Change { head: head_of(entry.0), offset, is_removal });
        push_entry(&mut pending.entries, entry);
        store.work().add(limits::PASSED_WORK + bytes);
        if pending.changes.len().is_multiple_of(CHUNK_CHANGES) {
            pending.sort_from(store, pending.changes.len() - CHUNK_CHANGES);
        }
        true
    }

    /// Whether the tree has all changes.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_none()
    }

    /// Whether [`Batch::apply_some`] must be called next. `is_last` means that the command has no
    /// further changes. A batch that is due stays so until it is empty.
    #[inline]
    pub(crate) fn is_due(&self, is_last: bool) -> bool {
        let is_full =
            |pending: &Pending| pending.entries.len() >= scaled(limits::SORTED_EDIT_BYTES);
        self.pending.as_deref().is_some_and(|pending| is_last || is_full(pending))
    }

    /// Makes the next edit of a batch that is due.
    pub(crate) fn apply_some(&mut self, store: &mut Store, tree: &mut Collection) {
        let pending = self.pending.as_mut().expect("the batch is due");
        if pending.applied == 0 {
            pending.finish(store);
        }
        pending.edit_leaf(store, tree);
        self.pending.take_if(|pending| pending.applied == pending.changes.len());
    }
}

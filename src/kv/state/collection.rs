//! The one structure behind all collection types: a B-tree of key-value entries that also counts
//! them, so an entry is found by key or by rank. A list has empty keys and uses only ranks.
//!
//! The root is the value of the collection's key, so a small collection is one packed record. Every
//! other node is a record in the `PAGES` space. Empty nodes are removed; nodes vary in size, so
//! sparse ones need no merging.
//!
//! This file reads a collection, and `root.rs` opens and saves it. `node.rs` has the encoding of
//! nodes, `edit.rs` and `split.rs` change the tree, and `batch.rs` sorts many changes first.

mod batch;
mod edit;
mod node;
mod root;
mod splice;
mod split;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::ops::Range;

pub(crate) use batch::Batch;
pub(crate) use edit::{Cursor, Run};
pub(crate) use node::Pair;
use raftkv_base::limits;
use raftkv_commands::Kind;
pub(crate) use root::Saving;

use self::node::{At, Child, Entries, is_less};
use self::root::Root;
use self::split::SWEEP_PER_PAGE;
use super::fields::Expiring;
use super::order::Order;
use super::store::{PageKey, RootHeader, Store};
use crate::engine::slab::Span;

/// The class of keyspace events that apply to every type; see [`Kind::event_class`].
pub(crate) const GENERIC_EVENT: u8 = b'g';

/// Reads the kind from an encoded root.
#[inline]
pub(crate) fn kind_of(root: &[u8]) -> Kind {
    [Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet, Kind::Stream]
        [usize::from(root[RootHeader::TAG] & RootHeader::KIND)]
}

/// The node in a page, without the padding. The page's last byte is the padding's length.
#[inline]
fn node_in(page: &[u8]) -> &[u8] {
    &page[..page.len() - usize::from(page[page.len() - 1])]
}

/// The position of an entry in its leaf.
#[derive(Debug, Clone, Copy)]
struct Place {
    /// The leaf's page number, or `None` for the root.
    page: Option<u64>,
    offset: usize,
    rank: usize,
}

/// A leaf that a search has reached.
#[derive(Clone, Copy)]
struct Leaf<'a> {
    node: &'a [u8],
    /// The number of its entries.
    count: usize,
    /// The place of the first one.
    start: Place,
}

/// An opened collection. Edits write to the store at once, so a changed collection must be saved
/// too. It reads its root from the key's record, so nothing else may write that key while it is used.
#[derive(Debug, Clone)]
pub(crate) struct Collection {
    pub(crate) kind: Kind,
    pub(crate) is_changed: bool,
    /// The deadlines of a hash's fields.
    pub(crate) expiring: Expiring,
    pub(crate) order: Order,
    /// The prefix of its pages' keys; 0 until it has pages.
    id: u64,
    height: u8,
    count: usize,
    root: Root,
    /// The entry that was read last, unless an edit has followed. A loop that reads in order
    /// continues from it, and so searches the tree once per leaf.
    last_read: Cell<Option<Place>>,
}

impl Collection {
    /// The memory of each of its pages. A small collection has only its root.
    pub(crate) fn page_sizes(&self, store: &Store) -> impl Iterator<Item = usize> {
        (self.id != 0).then(|| store.page_sizes(self.id.to_le_bytes())).into_iter().flatten()
    }

    /// Copies some pages from the number `next` on to `copy`, which starts as a clone of this
    /// collection, and advances `next`. Returns `true` once no page is left.
    pub(crate) fn copy_pages(
        &self,
        store: &mut Store,
        copy: &mut Collection,
        next: &mut u64,
    ) -> bool {
        if self.id == 0 {
            return true;
        }
        if copy.id == self.id {
            copy.id = store.take_revision().0;
        }
        let numbers = store.copy_pages_from(PageKey::new(self.id, *next), copy.id);
        store.sweep_pages(SWEEP_PER_PAGE * numbers.len());
        numbers.last().inspect(|last| *next = *last + 1).is_none()
    }

    /// The entries at [`Collection::ordered_ranks`].
    pub(crate) fn ordered_members<'a>(&'a self, store: &'a Store) -> Option<Vec<Pair<'a>>> {
        let ranks = self.ordered_ranks(store)?;
        let members: Vec<_> = self.iter(store, 0..ranks.len(), false).collect();
        Some(ranks.into_iter().map(|rank| members[usize::from(rank)]).collect())
    }

    /// Frees the pages of a new collection that will not be stored.
    pub(crate) fn discard(&self, store: &mut Store) {
        if self.id != 0 {
            store.discard_pages(self.id.to_le_bytes());
        }
    }

    /// The number of entries.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// The node with this page number.
    fn page<'a>(&self, store: &'a Store, number: u64) -> &'a [u8] {
        node_in(store.find_page(PageKey::new(self.id, number), true).1)
    }

    /// The leaf that holds a position. A rank becomes relative to that leaf.
    fn leaf<'a>(&'a self, store: &'a Store, at: &mut At<'_>) -> Leaf<'a> {
        self.descend(store, at, |_, _| {})
    }

    /// Like [`Collection::leaf`], and calls `visit` for each page on the way down.
    #[inline(always)]
    fn descend<'a>(
        &'a self,
        store: &'a Store,
        at: &mut At<'_>,
        mut visit: impl FnMut(Span, Child),
    ) -> Leaf<'a> {
        store.work().add(limits::LOOKUP_WORK);
        let (mut node, mut count) = (self.root_node(store), self.count);
        // The way to either end of a queue needs no scan.
        let is_scanned = !matches!(*at, At::Rank(rank) if rank == 0 || rank + 1 >= count);
        let mut start = Place { page: None, offset: 0, rank: 0 };
        for _ in 0..self.height {
            let child = at.in_inner(node, count);
            let (page, bytes) = store.find_page(PageKey::new(self.id, child.number), is_scanned);
            visit(page, child);
            (node, count) = (node_in(bytes), child.count);
            (start.page, start.rank) = (Some(child.number), start.rank + child.before);
        }
        Leaf { node, count, start }
    }

    /// The entries from `place` to the end of its leaf, each with its own place.
    fn entries_from<'a>(
        &'a self,
        store: &'a Store,
        mut place: Place,
    ) -> impl Iterator<Item = (Place, Pair<'a>)> {
        let leaf =
            place.page.map_or_else(|| self.root_node(store), |number| self.page(store, number));
        let mut rest = Entries(&leaf[place.offset..]);
        std::iter::from_fn(move || {
            let entry = rest.next()?;
            let next = Place { offset: leaf.len() - rest.0.len(), rank: place.rank + 1, ..place };
            Some((std::mem::replace(&mut place, next), entry))
        })
    }

    /// The rank after the leaf that holds `rank`, and the size of that leaf.
    pub(crate) fn leaf_around(&self, store: &Store, rank: usize) -> (usize, usize) {
        let leaf = self.leaf(store, &mut At::Rank(rank));
        (leaf.start.rank + leaf.count, leaf.node.len())
    }

    /// The number of smaller keys, and the value of `key`.
    pub(crate) fn seek<'a>(&'a self, store: &'a Store, key: &[u8]) -> (usize, Option<&'a [u8]>) {
        let leaf = self.leaf(store, &mut At::Key(key));
        let (offset, before) = At::Key(key).in_leaf(leaf.node, leaf.count);
        let found = Entries(&leaf.node[offset..]).next().filter(|(found, _)| *found == key);
        (leaf.start.rank + before, found.map(|(_, value)| value))
    }

    /// The value of `key`.
    pub(crate) fn get<'a>(&'a self, store: &'a Store, key: &[u8]) -> Option<&'a [u8]> {
        self.seek(store, key).1
    }

    /// Like [`Collection::get`], but faster if the key closely follows the one that was read last.
    pub(crate) fn get_onward<'a>(&'a self, store: &'a Store, key: &[u8]) -> Option<&'a [u8]> {
        // The scan returns the result of the lookup if the entries from `start` on decide it: one
        // has the key, or the key lies between two. Otherwise the key may be in another leaf.
        let scan = |start| {
            for (number, (place, (found, value))) in self.entries_from(store, start).enumerate() {
                store.work().add(limits::PASSED_WORK);
                if is_less(key, found) {
                    return (number > 0).then_some(None);
                }
                self.last_read.set(Some(place));
                if found == key {
                    return Some(Some(value));
                }
            }
            None
        };
        store.work().add(limits::LOOKUP_WORK / 2);
        let search = || scan(self.leaf(store, &mut At::Key(key)).start).flatten();
        self.last_read.get().and_then(scan).unwrap_or_else(search)
    }

    /// The entry at `rank`, which must be below the count.
    pub(crate) fn at<'a>(&'a self, store: &'a Store, rank: usize) -> Pair<'a> {
        let near = self.last_read.get().filter(|last| (last.rank..=last.rank + 1).contains(&rank));
        let found = near.and_then(|last| self.entries_from(store, last).nth(rank - last.rank));
        let (place, (key, value)) = found.unwrap_or_else(|| {
            let mut at = At::Rank(rank);
            let leaf = self.leaf(store, &mut at);
            let (offset, _) = at.in_leaf(leaf.node, leaf.count);
            let entry = Entries(&leaf.node[offset..]).next().expect("the rank is below the count");
            (Place { offset, rank, ..leaf.start }, entry)
        });
        self.last_read.set(Some(place));
        store.work().add(key.len() + value.len());
        (key, value)
    }

    /// The entries in a range of ranks, in either direction. Searches the tree once per leaf.
    pub(crate) fn iter<'a>(
        &'a self,
        store: &'a Store,
        mut ranks: Range<usize>,
        is_reverse: bool,
    ) -> impl Iterator<Item = Pair<'a>> {
        // What is left of the leaf. It can be decoded only forwards, so a reverse walk stacks it.
        let (mut later, mut earlier) = (Entries::default(), Vec::new());
        std::iter::from_fn(move || {
            let rank = if is_reverse { ranks.next_back() } else { ranks.next() }?;
            if let Some(entry) = if is_reverse { earlier.pop() } else { later.next() } {
                return Some(entry);
            }
            let mut at = At::Rank(rank);
            let leaf = self.leaf(store, &mut at);
            store.work().add(leaf.node.len() + leaf.count * limits::PASSED_WORK);
            if is_reverse {
                earlier.reserve(leaf.count);
                earlier.extend(Entries(leaf.node).take(rank + 1 - leaf.start.rank));
                return earlier.pop();
            }
            later = Entries(&leaf.node[at.in_leaf(leaf.node, leaf.count).0..]);
            later.next()
        })
    }
}

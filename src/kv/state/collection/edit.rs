//! Changes a collection's tree.
//!
//! Every edit has two steps. A search from the root yields a [`Cursor`], which holds the path to a
//! leaf and some adjacent entries in it. [`Collection::replace`] then puts others in their place,
//! and walks back up the path to update the counts and to split or remove nodes. A command that
//! reads an entry and then writes it keeps the cursor in between, and so searches only once.

use std::ops::Range;

use byteorder::{ByteOrder as _, LittleEndian};
use raftkv_base::limits;
use smallvec::SmallVec;

use super::node::{
    At, COUNT_BYTES, Child, Entries, NODE_BYTES, Pair, child, push_child, push_entry, skip_entries,
    start_of,
};
use super::splice::{Lengths, Parts};
use super::split::{Fill, is_oversized, page_size, separator};
use super::{Collection, Leaf, node_in};
use crate::engine::slab::Span;
use crate::state::fields::is_member_key;
use crate::state::order::Order;
use crate::state::store::{PageKey, Store};

/// From command set 5, a root that is a leaf is never larger, because most edits copy it.
pub(super) const ROOT_ENTRY_BYTES: usize = 8 * 1024;
/// A [`Run`] ends once it has this size.
pub(super) const RUN_BYTES: usize = 4 * 1024;
/// From command set 5, the leaves at the ends of a large collection can have this much padding. A
/// queue edits them all the time, and a page that changes its size must move.
const END_PADDING_BYTES: usize = u8::MAX as usize;
/// Capacity reserved for an entry's two lengths.
const LENGTHS_CAPACITY: usize = 8;
/// The height up to which a cursor needs no allocation. It suffices for about a million entries.
const USUAL_HEIGHT: usize = 4;

/// Consecutive entries that one edit inserts, which costs little more than inserting one.
#[derive(Default)]
pub(crate) struct Run {
    pub(super) encoded: Vec<u8>,
    pub(super) count: usize,
}

impl Run {
    /// Takes the first few of `entries`, and reverses their order if `is_reverse`.
    pub(crate) fn of<'a>(
        store: &Store,
        mut entries: impl Iterator<Item = Pair<'a>>,
        is_reverse: bool,
    ) -> Run {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while bytes < Run::limit(store)
            && let Some(entry) = entries.next()
        {
            bytes += 2 + entry.0.len() + entry.1.len();
            taken.push(entry);
        }
        if is_reverse {
            taken.reverse();
        }
        store.work().add(taken.len() * limits::PASSED_WORK);
        let mut encoded = Vec::with_capacity(LENGTHS_CAPACITY + bytes);
        taken.iter().for_each(|entry| push_entry(&mut encoded, *entry));
        Run { encoded, count: taken.len() }
    }

    /// Appends an entry, and returns whether the run is now as long as [`Run::of`] would make it.
    #[inline]
    pub(crate) fn push(&mut self, store: &Store, entry: Pair<'_>) -> bool {
        push_entry(&mut self.encoded, entry);
        self.count += 1;
        self.encoded.len() >= Run::limit(store)
    }

    /// Before command set 5 a run has one entry, because the layout of pages is replicated state.
    fn limit(store: &Store) -> usize {
        if store.command_set().edits_in_bulk() { RUN_BYTES } else { 1 }
    }

    /// The number of entries.
    pub(crate) fn count(&self) -> usize {
        self.count
    }
}

/// A page on the way from the root to a leaf, and its entry in the node above.
#[derive(Clone, Copy)]
struct Step {
    page: Span,
    child: Child,
}

/// The entries that an edit will replace, which may be none. Any other edit of the collection makes
/// a cursor invalid.
#[derive(Default)]
pub(crate) struct Cursor {
    /// The pages down to the node that has the entries. It is empty if that is the root.
    path: SmallVec<Step, USUAL_HEIGHT>,
    /// The bytes of the entries in that node.
    old: Range<usize>,
    /// The number of elements before them.
    rank: usize,
    /// The number of elements in them.
    removed: usize,
}

impl Cursor {
    /// Moves to a position in the leaf at the end of the path, and returns the rest of that leaf.
    #[inline(always)]
    fn enter<'a>(&mut self, leaf: Leaf<'a>, at: At<'_>) -> Entries<'a> {
        let (offset, before) = at.in_leaf(leaf.node, leaf.count);
        (self.old, self.rank) = (offset..offset, leaf.start.rank + before);
        Entries(&leaf.node[offset..])
    }

    /// Extends the cursor over the entries that follow it, given their size and their elements.
    #[inline]
    pub(super) fn cover(&mut self, (bytes, elements): (usize, usize)) {
        self.old.end += bytes;
        self.removed += elements;
    }

    /// If the first of the following entries has `key`, moves it from `rest` under the cursor, and
    /// returns its value.
    #[inline(always)]
    pub(super) fn cover_key<'a>(&mut self, rest: &mut Entries<'a>, key: &[u8]) -> Option<&'a [u8]> {
        let mut later = *rest;
        let (_, value) = later.next().filter(|(found, _)| *found == key)?;
        self.cover((rest.0.len() - later.0.len(), 1));
        *rest = later;
        Some(value)
    }
}

/// How a node changes because of an edit in or below it.
enum Change {
    None,
    /// The count of one child, at this offset.
    Count(usize, [u8; COUNT_BYTES]),
    /// These bytes are replaced by other entries.
    Entries(Range<usize>),
}

/// The size of the page for a leaf at the end of a collection, whose page has `stored_bytes` now.
fn end_page_size(node_bytes: usize, stored_bytes: usize) -> usize {
    match stored_bytes.saturating_sub(node_bytes) {
        0 => node_bytes + END_PADDING_BYTES,
        1..=END_PADDING_BYTES => stored_bytes,
        _ => page_size(node_bytes),
    }
}

/// Pads the node that starts a page.
#[inline]
fn pad(page: &mut [u8], node_bytes: usize) {
    let padding = &mut page[node_bytes..];
    padding.fill(u8::try_from(padding.len()).expect("the padding's length fits a byte"));
}

impl Collection {
    /// Points an empty cursor at a position, and returns the rest of its leaf.
    #[inline(always)]
    pub(super) fn point<'a>(
        &'a self,
        store: &'a Store,
        cursor: &mut Cursor,
        mut at: At<'_>,
    ) -> Entries<'a> {
        let leaf = self.trace(store, cursor, &mut at);
        cursor.enter(leaf, at)
    }

    /// Records the path to the leaf that holds a position.
    fn trace<'a>(&'a self, store: &'a Store, cursor: &mut Cursor, at: &mut At<'_>) -> Leaf<'a> {
        self.descend(store, at, |page, child| cursor.path.push(Step { page, child }))
    }

    /// A cursor for [`Collection::put_at`], and the value of `key`.
    #[inline(always)]
    pub(crate) fn locate<'a>(&'a self, store: &'a Store, key: &[u8]) -> (Cursor, Option<&'a [u8]>) {
        let mut cursor = Cursor::default();
        let mut rest = self.point(store, &mut cursor, At::Key(key));
        let value = cursor.cover_key(&mut rest, key);
        (cursor, value)
    }

    /// The lowest key that belongs in a later leaf than the cursor's, unless that is the last.
    pub(super) fn bound_after<'a>(&'a self, store: &'a Store, cursor: &Cursor) -> Option<&'a [u8]> {
        cursor.path.iter().enumerate().rev().find_map(|(depth, step)| {
            let parent = self.node_at(store, &cursor.path[..depth]);
            Entries(&parent[step.child.end..]).next().map(|(bound, _)| bound)
        })
    }

    /// Inserts or replaces an entry. Returns whether the key is new.
    pub(crate) fn put(&mut self, store: &mut Store, key: &[u8], value: &[u8]) -> bool {
        let mut cursor = Cursor::default();
        let mut rest = self.point(store, &mut cursor, At::Key(key));
        let is_new = cursor.cover_key(&mut rest, key).is_none();
        self.put_at(store, &cursor, (key, value));
        is_new
    }

    /// Like [`Collection::put`], with the cursor that [`Collection::locate`] gave for the key.
    pub(crate) fn put_at(&mut self, store: &mut Store, cursor: &Cursor, entry: Pair<'_>) {
        if self.count == 0 && self.order == Order::None && store.command_set().keeps_compact_order()
        {
            self.order = Order::new(self.kind);
        }
        self.replace_with(store, cursor, entry);
        if self.order.is_kept() && is_member_key(entry.0) {
            self.order_after_put(store, entry, (cursor.removed == 0).then_some(cursor.rank));
        }
    }

    /// Inserts an entry with a new key into a stream, and returns its rank. No key lies between that
    /// one and `limit`, which is faster to compare. It tries the last leaf first, which it reaches
    /// without comparing keys.
    pub(crate) fn insert(&mut self, store: &mut Store, entry: Pair<'_>, limit: &[u8]) -> usize {
        debug_assert!(!self.order.is_kept(), "only `put` maintains an order");
        let mut cursor = Cursor::default();
        let last = self.trace(store, &mut cursor, &mut At::Rank(self.count));
        cursor.enter(last, At::Key(limit));
        if cursor.old.start == 0 {
            cursor.path.clear();
            let leaf = self.trace(store, &mut cursor, &mut At::Key(entry.0));
            cursor.enter(leaf, At::Key(limit));
        }
        self.replace_with(store, &cursor, entry);
        cursor.rank
    }

    /// Removes an entry. Returns whether it existed.
    pub(crate) fn remove(&mut self, store: &mut Store, key: &[u8]) -> bool {
        let mut cursor = Cursor::default();
        let mut rest = self.point(store, &mut cursor, At::Key(key));
        cursor.cover_key(&mut rest, key);
        self.replace(store, &cursor, Parts::default(), 0);
        cursor.removed == 1
    }

    /// Inserts an entry at `rank`. For lists, and for appending a key greater than all others.
    pub(crate) fn insert_at(&mut self, store: &mut Store, rank: usize, entry: Pair<'_>) {
        self.insert_parts(store, rank, Parts::of_entry(entry, &mut Lengths::default()), 1);
    }

    /// Like [`Collection::insert_at`], for several entries.
    pub(crate) fn insert_run(&mut self, store: &mut Store, rank: usize, run: Run) {
        self.insert_parts(store, rank, Parts::of(&run.encoded), run.count);
    }

    #[inline(always)]
    fn insert_parts(&mut self, store: &mut Store, rank: usize, new: Parts<'_>, count: usize) {
        debug_assert!(!self.order.is_kept(), "only `put` maintains an order");
        let mut cursor = Cursor::default();
        self.point(store, &mut cursor, At::Rank(rank));
        self.replace(store, &cursor, new, count);
    }

    /// Removes the entry at `rank`, which must exist, and returns what `read` makes of it.
    pub(crate) fn take_at<T>(
        &mut self,
        store: &mut Store,
        rank: usize,
        read: impl FnOnce(Pair<'_>) -> T,
    ) -> T {
        let mut cursor = Cursor::default();
        let mut rest = self.point(store, &mut cursor, At::Rank(rank));
        let bytes = rest.0.len();
        let entry @ (key, value) = rest.next().expect("the rank is below the count");
        let taken = read(entry);
        cursor.cover((bytes - rest.0.len(), 1));
        store.work().add(key.len() + value.len());
        self.replace(store, &cursor, Parts::default(), 0);
        taken
    }

    /// Removes up to `count` entries in one edit, and returns their number. That is the rest of one
    /// leaf at most, or from command set 9 whole leaves that have the same parent.
    pub(crate) fn remove_at(&mut self, store: &mut Store, rank: usize, count: usize) -> usize {
        let mut cursor = Cursor::default();
        let rest = self.point(store, &mut cursor, At::Rank(rank));
        let drops_leaves = cursor.old.start == 0 && store.command_set().drops_whole_leaves();
        match cursor.path.pop_if(|leaf| drops_leaves && leaf.child.count <= count) {
            Some(first) => self.drop_leaves(store, &mut cursor, first.child, count),
            None => cursor.cover(skip_entries(rest.0, count)),
        }
        self.replace(store, &cursor, Parts::default(), 0);
        cursor.removed
    }

    /// Removes the pages of the leaves from `first` on that have up to `count` entries together,
    /// without reading them. The cursor, whose path ends at their parent, then covers them.
    fn drop_leaves(&self, store: &mut Store, cursor: &mut Cursor, first: Child, count: usize) {
        let parent = self.node_at(store, &cursor.path);
        let start = start_of(parent, first.end);
        let (mut rest, mut numbers) = (Entries(&parent[start..]), Vec::new());
        while let Some((number, elements)) = rest.next().map(|(_, value)| child(value))
            && cursor.removed + elements <= count
        {
            cursor.old = start..parent.len() - rest.0.len();
            cursor.removed += elements;
            numbers.push(number);
        }
        numbers.into_iter().for_each(|number| store.remove_page(PageKey::new(self.id, number)));
    }

    /// Removes `count` entries from `rank` on, which must exist.
    pub(crate) fn remove_all_at(&mut self, store: &mut Store, rank: usize, mut count: usize) {
        assert!(rank + count <= self.count, "the entries exist");
        while count > 0 {
            count -= self.remove_at(store, rank, count);
        }
    }

    /// The node at the end of a path.
    #[inline(always)]
    fn node_at<'a>(&'a self, store: &'a Store, path: &[Step]) -> &'a [u8] {
        match path.last() {
            Some(step) => node_in(store.page_bytes(step.page)),
            None => self.root_node(store),
        }
    }

    #[inline(always)]
    fn page_of(&self, step: &Step) -> (PageKey, Span) {
        (PageKey::new(self.id, step.child.number), step.page)
    }

    #[inline(always)]
    fn replace_with(&mut self, store: &mut Store, cursor: &Cursor, entry: Pair<'_>) {
        self.replace(store, cursor, Parts::of_entry(entry, &mut Lengths::default()), 1);
    }

    /// Replaces the entries under the cursor with `inserted` others.
    pub(super) fn replace(
        &mut self,
        store: &mut Store,
        cursor: &Cursor,
        new: Parts<'_>,
        inserted: usize,
    ) {
        self.last_read.set(None);
        let (path, old) = (&cursor.path[..], cursor.old.clone());
        let fill = match cursor.rank {
            _ if !store.command_set().fills_end_pages() => Fill::Evenly,
            rank if rank == self.count => Fill::FromLeft,
            0 if cursor.removed == 0 => Fill::FromRight,
            _ => Fill::Evenly,
        };
        let is_same = old.len() == new.len() && new.equals(&self.node_at(store, path)[old.clone()]);
        let mut change = if is_same { Change::None } else { Change::Entries(old) };
        let (mut new, mut children) = (new, None);
        for (depth, step) in path.iter().enumerate().rev() {
            store.work().add(limits::LOOKUP_WORK);
            match change {
                Change::None => break,
                Change::Count(at, count) => store.edit_page(self.page_of(step), |page| {
                    page[at..][..COUNT_BYTES].copy_from_slice(&count)
                }),
                Change::Entries(old) => {
                    let edit = (old, &new);
                    let is_leaf = depth + 1 == usize::from(self.height);
                    if !(is_leaf && self.splice_leaf(store, cursor, edit.clone(), inserted))
                        && let Some((old, entries)) = self.rewrite(store, cursor, depth, edit, fill)
                    {
                        change = Change::Entries(old);
                        new = Parts::of(&children.insert(entries)[..]);
                        continue;
                    }
                }
            }
            change = if inserted == cursor.removed {
                Change::None
            } else {
                let mut bytes = [0; COUNT_BYTES];
                let count = step.child.count + inserted - cursor.removed;
                LittleEndian::write_u48(&mut bytes, count as u64);
                Change::Count(step.child.end - COUNT_BYTES, bytes)
            };
        }
        match change {
            Change::None => {}
            Change::Count(at, count) => {
                self.root_node_mut(store)[at..][..COUNT_BYTES].copy_from_slice(&count)
            }
            Change::Entries(old) => self.splice_root_node(store, old, &new),
        }
        self.is_changed |= cursor.removed > 0 || inserted > 0;
        self.count = self.count + inserted - cursor.removed;
        let root = self.root_node(store);
        if root.len() > NODE_BYTES || self.height > 0 && Entries(root).nth(1).is_none() {
            self.fit_root(store, fill);
        }
        if inserted == 0 && self.order == Order::Positions {
            self.remove_positions(store, cursor.rank, cursor.removed);
        }
    }

    /// Replaces some entries of the cursor's leaf within its page, if the page keeps its size.
    /// Otherwise it returns `false` and changes nothing.
    #[inline(always)]
    fn splice_leaf(
        &self,
        store: &mut Store,
        cursor: &Cursor,
        (old, new): (Range<usize>, &Parts<'_>),
        inserted: usize,
    ) -> bool {
        let step = cursor.path.last().expect("the leaf is a page");
        if old.len() == new.len() {
            store.edit_page(self.page_of(step), |page| new.write(&mut page[old.start..]));
            return true;
        }
        let used = node_in(store.page_bytes(step.page)).len();
        let (length, count) = (used - old.len() + new.len(), step.child.count + inserted);
        let fits = length > 0
            && (length <= NODE_BYTES || count - cursor.removed == 1)
            && self.leaf_page_size(store, cursor, length) == step.page.bytes;
        if fits {
            store.edit_page(self.page_of(step), |page| {
                new.splice(page, used, old.clone());
                pad(page, length);
            });
        }
        fits
    }

    /// Writes the page at this depth of the cursor's path again, with some entries replaced. If that
    /// splits or removes the page, returns the same kind of change for its parent.
    #[inline(never)]
    fn rewrite(
        &self,
        store: &mut Store,
        cursor: &Cursor,
        depth: usize,
        (old, new): (Range<usize>, &Parts<'_>),
        fill: Fill,
    ) -> Option<(Range<usize>, Vec<u8>)> {
        let (step, height) = (&cursor.path[depth], self.height - 1 - depth as u8);
        let (child, page @ (key, _)) = (step.child, self.page_of(step));
        let own_entry = |store: &Store| {
            let parent = self.node_at(store, &cursor.path[..depth]);
            let start = start_of(parent, child.end);
            let (bound, _) = Entries(&parent[start..]).next().expect("an entry starts there");
            (start..child.end, bound.to_vec())
        };
        let (node, mut entries) = (node_in(store.page_bytes(step.page)), Vec::new());
        // Entries next to a large one get pages of their own, so that it is not copied.
        if node.len() > ROOT_ENTRY_BYTES
            && (height, child.count) == (0, 1)
            && old.is_empty()
            && store.command_set().has_large_values()
        {
            let ((entry, bound), new) = (own_entry(store), new.spliced(&[], 0..0));
            if old.start == 0 {
                let middle = separator(&new, node).to_vec();
                self.write_split(store, (new, 0), (0, fill), (&bound, None), &mut entries);
                push_child(&mut entries, &middle, child.number, child.count);
            } else {
                let middle = separator(node, &new).to_vec();
                push_child(&mut entries, &bound, child.number, child.count);
                self.write_split(store, (new, 0), (0, fill), (&middle, None), &mut entries);
            }
            return Some((entry, entries));
        }
        let mut changed = new.spliced(node, old);
        if changed.is_empty() {
            store.remove_page(key);
            return Some((own_entry(store).0, entries));
        }
        if is_oversized(&changed, height) {
            let (entry, bound) = own_entry(store);
            let first = (&bound[..], Some(child.number));
            self.write_split(store, (changed, 0), (height, fill), first, &mut entries);
            return Some((entry, entries));
        }
        let length = changed.len();
        let size = if height == 0 {
            self.leaf_page_size(store, cursor, length)
        } else {
            page_size(length)
        };
        changed.resize(size, 0);
        pad(&mut changed, length);
        store.replace_page(page, &changed);
        None
    }

    /// The size of the page for the cursor's leaf, once that has `node_bytes`.
    #[inline(always)]
    fn leaf_page_size(&self, store: &Store, cursor: &Cursor, node_bytes: usize) -> usize {
        match cursor.path.last().filter(|_| self.is_at_an_end(store, cursor)) {
            Some(leaf) => end_page_size(node_bytes, leaf.page.bytes),
            None => page_size(node_bytes),
        }
    }

    /// Whether [`END_PADDING_BYTES`] applies to the leaf of an edit. A stream's oldest entry has
    /// rank 1.
    fn is_at_an_end(&self, store: &Store, cursor: &Cursor) -> bool {
        self.height > 1
            && (cursor.rank <= 1 || cursor.rank + cursor.removed == self.count)
            && store.command_set().pads_end_pages()
    }

    /// Adds a level while the root is oversized, and removes one while it has at most one child.
    #[inline(never)]
    fn fit_root(&mut self, store: &mut Store, fill: Fill) {
        let limit =
            if store.command_set().has_small_roots() { ROOT_ENTRY_BYTES } else { usize::MAX };
        while let root = self.root_node(store)
            && (is_oversized(root, self.height) || self.height == 0 && root.len() > limit)
        {
            if self.id == 0 {
                self.id = store.take_revision().0;
            }
            let (node, mut children) = (self.take_root_node(store), Vec::new());
            self.write_split(store, node, (self.height, fill), (b"", None), &mut children);
            self.splice_root_node(store, 0..0, &Parts::of(&children));
            self.height += 1;
        }
        while self.height > 0
            && let mut root = Entries(self.root_node(store))
            && let (only, None) = (root.next().map(|(_, value)| child(value)), root.next())
        {
            if let Some((number, _)) = only {
                let only = self.page(store, number);
                if self.height == 1 && only.len() > limit {
                    break;
                }
                let only = only.to_vec();
                self.take_root_node(store);
                self.splice_root_node(store, 0..0, &Parts::of(&only));
                store.remove_page(PageKey::new(self.id, number));
            }
            self.height -= 1;
        }
    }
}

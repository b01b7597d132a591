//! The one structure behind all collection types: a B-tree of key-value entries that also counts
//! them, so an entry is found by key or by rank. A list has empty keys and uses only ranks.
//!
//! The root is the value of the collection's key, so a small collection is one packed record. Every
//! other node is a record in the `PAGES` space. A node is a sequence of entries. In an inner node,
//! an entry's key is a lower bound for its child, and its value is the child's number and count.
//! Empty nodes are removed; nodes vary in size, so sparse ones need no merging.

use std::cell::Cell;
use std::ops::Range;

use byteorder::{ByteOrder as _, LittleEndian};

use super::fields::{Expiring, is_member_key};
use super::order::Order;
use super::store::{Page, PageKey, RootHeader, Store};
use crate::limits;
use crate::proto::varint;

/// A node larger than this is split, if it has enough entries.
const NODE_BYTES: usize = 768;
/// From command set 5, a root that is a leaf is never larger, because every command copies the
/// root.
const ROOT_ENTRY_BYTES: usize = 8 * 1024;
/// A [`Run`] ends once it has this size.
const RUN_BYTES: usize = 4 * 1024;
/// Pages are padded to a multiple of this, so that most writes stay in their slot.
const PADDING_BYTES: usize = 64;
/// From command set 5, the leaves at the ends of a large collection can have this much padding. A
/// queue edits them all the time, and a page that changes its size must move.
const END_PADDING_BYTES: usize = u8::MAX as usize;
/// The size of the page number that starts a child reference. A child reference is the value of an
/// inner node's entry: the child's page number, then the number of elements under it, both
/// little-endian. The count ends the entry, so it can be patched in place.
const NUMBER_BYTES: usize = 8;
const COUNT_BYTES: usize = 6;
const CHILD_BYTES: usize = NUMBER_BYTES + COUNT_BYTES;
/// A varint below this value is a single byte.
const SHORT_VARINT_END: u8 = 0x80;
/// Capacity reserved for an entry's two lengths.
const LENGTHS_CAPACITY: usize = 8;
/// Capacity reserved for a root's header and count.
const ROOT_PREFIX_CAPACITY: usize = 20;
/// The fewest entries that a leaf, and an inner node, must have to be split.
const MIN_SPLIT_LEAF_ENTRIES: usize = 2;
const MIN_SPLIT_INNER_ENTRIES: usize = 4;
/// Garbage records removed for each page that a split writes.
const SWEEP_PER_PAGE: usize = 2;

/// The class of keyspace events that apply to every type; see [`Kind::event_class`].
pub const GENERIC_EVENT: u8 = b'g';

/// A collection's type. The discriminant is stored in the root's tag, so the order is fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
}

impl Kind {
    /// Reads the kind from an encoded root.
    pub fn of_root(root: &[u8]) -> Kind {
        [Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet, Kind::Stream]
            [usize::from(root[RootHeader::TAG] & RootHeader::KIND)]
    }

    /// The letter of its keyspace events in `notify-keyspace-events`.
    pub fn event_class(self) -> u8 {
        match self {
            Kind::Hash => b'h',
            Kind::List => b'l',
            Kind::Set => b's',
            Kind::SortedSet => b'z',
            Kind::Stream => b't',
        }
    }

    /// The name that `TYPE` reports.
    pub fn name(self) -> &'static str {
        ["hash", "list", "set", "zset", "stream"][self as usize]
    }
}

/// An entry's key and value.
pub type Pair<'a> = (&'a [u8], &'a [u8]);

/// An iterator over the remaining entries of a node. An entry is the key's length and the value's
/// length as varints, then the key and the value.
#[derive(Clone, Copy)]
struct Entries<'a>(&'a [u8]);

impl<'a> Iterator for Entries<'a> {
    type Item = Pair<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Pair<'a>> {
        let (key, value, rest) = match self.0 {
            [key @ ..SHORT_VARINT_END, value @ ..SHORT_VARINT_END, rest @ ..] => {
                (usize::from(*key), usize::from(*value), rest)
            }
            mut rest => (varint::take(&mut rest)?, varint::take(&mut rest)?, rest),
        };
        let (key, rest) = rest.split_at(key);
        let (value, rest) = rest.split_at(value);
        self.0 = rest;
        Some((key, value))
    }
}

/// Appends an entry in the format that [`Entries`] reads.
fn push_entry(node: &mut Vec<u8>, (key, value): Pair<'_>) {
    varint::push(node, key.len());
    varint::push(node, value.len());
    node.extend_from_slice(key);
    node.extend_from_slice(value);
}

/// Decodes a child reference into its page number and element count.
fn child(value: &[u8]) -> (u64, usize) {
    (LittleEndian::read_u64(value), LittleEndian::read_u48(&value[NUMBER_BYTES..]) as usize)
}

/// Appends an inner node's entry: the child's lower bound and a reference to it.
fn push_child(node: &mut Vec<u8>, bound: &[u8], number: u64, count: usize) {
    let reference = u128::from(number) | (count as u128) << (8 * NUMBER_BYTES);
    push_entry(node, (bound, &reference.to_le_bytes()[..CHILD_BYTES]));
}

/// Compares two keys. Most comparisons end within a few words, where a loop beats `memcmp`.
#[inline(always)]
fn is_less(mut left: &[u8], mut right: &[u8]) -> bool {
    while let (Some((first, left_rest)), Some((second, right_rest))) =
        (left.split_first_chunk(), right.split_first_chunk())
    {
        if first != second {
            return u64::from_be_bytes(*first) < u64::from_be_bytes(*second);
        }
        (left, right) = (left_rest, right_rest);
    }
    left.iter()
        .zip(right)
        .find(|(left, right)| left != right)
        .map_or(left.len() < right.len(), |(left, right)| left < right)
}

/// A position in the tree, by key or by rank.
#[derive(Clone, Copy)]
enum At<'a> {
    Key(&'a [u8]),
    Rank(usize),
}

impl At<'_> {
    /// Finds the entry that holds this position. Returns the node's entries from that one on, and
    /// the number of elements before it. A rank becomes relative to that entry.
    fn find<'n>(&mut self, node: &'n [u8], height: u8) -> (Entries<'n>, usize) {
        let (found, before) = match (*self, height) {
            (At::Key(wanted), 0) => find_in_leaf(node, |key, _| is_less(key, wanted)),
            (At::Rank(rank), 0) => find_in_leaf(node, |_, before| before < rank),
            (At::Key(wanted), _) => find_child(node, |bound, _| !is_less(wanted, bound)),
            (At::Rank(rank), _) => find_child(node, |_, before| before <= rank),
        };
        if let At::Rank(rank) = self {
            *rank -= before;
        }
        (found, before)
    }
}

/// Skips entries while `is_earlier` holds for their key and the number of entries before them.
#[inline(always)]
fn find_in_leaf(node: &[u8], is_earlier: impl Fn(&[u8], usize) -> bool) -> (Entries<'_>, usize) {
    let (mut found, mut rest, mut before) = (Entries(node), Entries(node), 0);
    while rest.next().is_some_and(|(key, _)| is_earlier(key, before)) {
        (found, before) = (rest, before + 1);
    }
    (found, before)
}

/// Finds the last child for whose bound, and number of elements before it, `is_reached` holds. The
/// first child counts as reached.
#[inline(always)]
fn find_child(node: &[u8], is_reached: impl Fn(&[u8], usize) -> bool) -> (Entries<'_>, usize) {
    let (mut found, mut rest, mut before) = (Entries(node), Entries(node), 0);
    let mut through = rest.next().map_or(0, |(_, value)| child(value).1);
    loop {
        let next = rest;
        match rest.next() {
            Some((bound, value)) if is_reached(bound, through) => {
                (found, before) = (next, through);
                through += child(value).1;
            }
            _ => return (found, before),
        }
    }
}

/// Consecutive entries that one edit inserts, which costs little more than inserting one.
#[derive(Default)]
pub struct Run {
    encoded: Vec<u8>,
    count: usize,
}

impl Run {
    fn single(entry: Pair<'_>) -> Run {
        let mut encoded = Vec::with_capacity(LENGTHS_CAPACITY + entry.0.len() + entry.1.len());
        push_entry(&mut encoded, entry);
        Run { encoded, count: 1 }
    }

    /// Takes the first few of `entries`, and reverses their order if `is_reverse`.
    pub fn of<'a>(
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
    pub fn push(&mut self, store: &Store, entry: Pair<'_>) -> bool {
        push_entry(&mut self.encoded, entry);
        self.count += 1;
        self.encoded.len() >= Run::limit(store)
    }

    /// Before command set 5 a run has one entry, because the layout of pages is replicated state.
    fn limit(store: &Store) -> usize {
        if store.command_set().edits_in_bulk() { RUN_BYTES } else { 1 }
    }

    /// The number of entries.
    pub fn count(&self) -> usize {
        self.count
    }
}

/// Removes up to `remove` entries of one leaf and inserts others in their place.
struct Edit<'a> {
    at: At<'a>,
    remove: usize,
    insert: Run,
    removed: usize,
    /// The number of entries before the position, in the nodes that have been searched.
    rank: usize,
}

impl Edit<'_> {
    /// The element count of a subtree after this edit, given its count before.
    fn adjust(&self, count: usize) -> usize {
        count + self.insert.count - self.removed
    }
}

/// How a node changes because of an edit in or below it.
enum Change {
    None,
    /// The count of one child, at this offset.
    Count(usize, [u8; COUNT_BYTES]),
    /// These bytes are replaced by other entries.
    Entries(Range<usize>, Vec<u8>),
}

/// The node in a page, without the padding. The page's last byte is the padding's length.
fn node_in(store: &Store, page: Page) -> &[u8] {
    let bytes = store.page_bytes(page);
    &bytes[..bytes.len() - usize::from(bytes[bytes.len() - 1])]
}

/// The usual size of the page for a node of this size.
fn page_size(node_bytes: usize) -> usize {
    (node_bytes + 1).next_multiple_of(PADDING_BYTES)
}

/// The size of the page for a leaf at the end of a collection, whose page has `stored_bytes` now.
fn end_page_size(node_bytes: usize, stored_bytes: usize) -> usize {
    match stored_bytes.saturating_sub(node_bytes) {
        0 => node_bytes + END_PADDING_BYTES,
        1..=END_PADDING_BYTES => stored_bytes,
        _ => page_size(node_bytes),
    }
}

/// Pads a node to a page of this size.
fn padded(mut node: Vec<u8>, size: usize) -> Vec<u8> {
    let padding = u8::try_from(size - node.len()).expect("the padding's length fits a byte");
    node.resize(size, padding);
    node
}

/// A copy of `node` with `old` replaced, and with capacity for padding.
fn spliced(node: &[u8], old: Range<usize>, new: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(node.len() - old.len() + new.len() + END_PADDING_BYTES);
    for part in [&node[..old.start], new, &node[old.end..]] {
        copy.extend_from_slice(part);
    }
    copy
}

/// Like [`spliced`], but in place.
fn splice(node: &mut Vec<u8>, old: Range<usize>, new: &[u8]) {
    let (length, end) = (node.len(), old.start + new.len());
    node.resize(length.max(length + new.len() - old.len()), 0);
    node.copy_within(old.end..length, end);
    node[old.start..end].copy_from_slice(new);
    node.truncate(length + new.len() - old.len());
}

/// Like [`spliced`], but builds the result in the memory of `new` if that is large.
fn merged(node: &[u8], old: Range<usize>, mut new: Vec<u8>) -> Vec<u8> {
    if new.len() <= ROOT_ENTRY_BYTES {
        return spliced(node, old, &new);
    }
    new.reserve_exact(node.len() - old.len() + END_PADDING_BYTES);
    splice(&mut new, 0..0, &node[..old.start]);
    new.extend_from_slice(&node[old.end..]);
    new
}

/// The shortest lower bound for the leaf `right` that is above the keys of the leaf `left`.
fn separator(left: &[u8], right: &[u8]) -> Vec<u8> {
    let ends = Entries(left).last().zip(Entries(right).next());
    let ((last, _), (first, _)) = ends.expect("no leaf is empty");
    let shared = last.iter().zip(first).take_while(|(left, right)| left == right).count();
    first[..first.len().min(shared + 1)].to_vec()
}

/// The position of an entry in its leaf.
#[derive(Debug, Clone, Copy)]
struct Place {
    /// The leaf's page number, or `None` for the root.
    page: Option<u64>,
    offset: usize,
    rank: usize,
}

/// An opened collection. Edits write pages at once, so a changed root must be stored too.
#[derive(Debug, Clone)]
pub struct Collection {
    pub kind: Kind,
    pub is_changed: bool,
    /// The deadlines of a hash's fields.
    pub expiring: Expiring,
    pub order: Order,
    /// The prefix of its pages' keys; 0 until it has pages.
    id: u64,
    height: u8,
    count: usize,
    root: Vec<u8>,
    /// The entry that was read last, unless an edit has followed. A loop that reads in order
    /// continues from it, and so searches the tree once per leaf.
    last_read: Cell<Option<Place>>,
}

impl Collection {
    /// Creates an empty collection.
    pub fn new(kind: Kind) -> Collection {
        let (expiring, root, last_read) = Default::default();
        Collection {
            kind,
            is_changed: false,
            expiring,
            order: Order::None,
            id: 0,
            height: 0,
            count: 0,
            root,
            last_read,
        }
    }

    /// Opens a collection from its stored root. [`RootHeader`] describes the layout.
    pub fn decode(root: &[u8]) -> Collection {
        let (id, height) = match root[RootHeader::TAG] & RootHeader::HAS_PAGES {
            0 => (0, 0),
            _ => (LittleEndian::read_u64(&root[RootHeader::ID]), root[RootHeader::HEIGHT]),
        };
        let mut rest = &root[RootHeader::bytes(root)..];
        let count = varint::take(&mut rest).expect("a root has a count");
        let expiring = RootHeader::expiring(root);
        let order = Order::decode(root[RootHeader::TAG], count - 2 * expiring.fields, &mut rest);
        Collection {
            id,
            height,
            count,
            root: spliced(rest, 0..0, b""),
            expiring,
            order,
            ..Collection::new(Kind::of_root(root))
        }
    }

    /// The number of entries under an encoded root.
    pub fn count_of(root: &[u8]) -> usize {
        varint::take(&mut &root[RootHeader::bytes(root)..]).expect("a root has a count")
    }

    /// Encodes the root, to be stored as the value of the collection's key.
    pub fn encode(&self) -> Vec<u8> {
        let mut root =
            Vec::with_capacity(ROOT_PREFIX_CAPACITY + self.order.bytes() + self.root.len());
        root.push(self.kind as u8);
        if self.id != 0 {
            root[RootHeader::TAG] |= RootHeader::HAS_PAGES;
            root.extend(self.id.to_le_bytes());
            root.push(self.height);
        }
        if let Some(next) = self.expiring.next {
            root[RootHeader::TAG] |= RootHeader::HAS_DEADLINES;
            root.extend([next.0, self.expiring.fields as u64].map(u64::to_le_bytes).as_flattened());
        }
        varint::push(&mut root, self.count);
        self.order.encode(&mut root);
        root.extend_from_slice(&self.root);
        root
    }

    /// Copies the first page from the number `next` on to `copy`, which starts as a clone of this
    /// collection, and advances `next`. Returns `true` once no page is left.
    pub fn copy_page(&self, store: &mut Store, copy: &mut Collection, next: &mut u64) -> bool {
        if self.id == 0 {
            return true;
        }
        if copy.id == self.id {
            copy.id = store.take_revision().0;
        }
        let Some(number) = store.copy_page_from(PageKey::new(self.id, *next), copy.id) else {
            return true;
        };
        store.sweep_pages(SWEEP_PER_PAGE);
        *next = number + 1;
        false
    }

    /// The ranks of the members in Redis's order, if the collection has one.
    pub fn ordered_ranks(&self, store: &Store) -> Option<Vec<u16>> {
        self.order.ranks(self.iter(store, 0..self.stored_fields(), false))
    }

    /// The entries at [`Collection::ordered_ranks`].
    pub fn ordered_members<'a>(&'a self, store: &'a Store) -> Option<Vec<Pair<'a>>> {
        let ranks = self.ordered_ranks(store)?;
        let members: Vec<_> = self.iter(store, 0..ranks.len(), false).collect();
        Some(ranks.into_iter().map(|rank| members[usize::from(rank)]).collect())
    }

    /// Frees the pages of a new collection that will not be stored.
    pub fn discard(&self, store: &mut Store) {
        if self.id != 0 {
            store.discard_pages(self.id.to_le_bytes());
        }
    }

    /// The number of entries.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The node with this page number.
    fn page<'a>(&self, store: &'a Store, number: u64) -> &'a [u8] {
        node_in(store, store.find_page(PageKey::new(self.id, number)))
    }

    /// The leaf that holds a position, and the place of its first entry.
    fn leaf<'a>(&'a self, store: &'a Store, at: &mut At<'_>) -> (&'a [u8], Place) {
        store.work().add(limits::LOOKUP_WORK);
        let root = (&self.root[..], Place { page: None, offset: 0, rank: 0 });
        (1..=self.height).rev().fold(root, |(node, place), height| {
            let (mut found, before) = at.find(node, height);
            let (number, _) = child(found.next().expect("no inner node is empty").1);
            let place = Place { page: Some(number), rank: place.rank + before, ..place };
            (self.page(store, number), place)
        })
    }

    /// The entries from `place` to the end of its leaf, each with its own place.
    fn entries_from<'a>(
        &'a self,
        store: &'a Store,
        mut place: Place,
    ) -> impl Iterator<Item = (Place, Pair<'a>)> {
        let leaf = place.page.map_or(&self.root[..], |number| self.page(store, number));
        let mut rest = Entries(&leaf[place.offset..]);
        std::iter::from_fn(move || {
            let entry = rest.next()?;
            let next = Place { offset: leaf.len() - rest.0.len(), rank: place.rank + 1, ..place };
            Some((std::mem::replace(&mut place, next), entry))
        })
    }

    /// The number of smaller keys, and the value of `key`.
    pub fn seek<'a>(&'a self, store: &'a Store, key: &[u8]) -> (usize, Option<&'a [u8]>) {
        let (leaf, Place { rank, .. }) = self.leaf(store, &mut At::Key(key));
        let (mut found, before) = At::Key(key).find(leaf, 0);
        (rank + before, found.next().filter(|(found, _)| *found == key).map(|(_, value)| value))
    }

    /// The value of `key`.
    pub fn get<'a>(&'a self, store: &'a Store, key: &[u8]) -> Option<&'a [u8]> {
        self.seek(store, key).1
    }

    /// Like [`Collection::get`], but faster if the key closely follows the one that was read last.
    pub fn get_onward<'a>(&'a self, store: &'a Store, key: &[u8]) -> Option<&'a [u8]> {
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
        let search = || scan(self.leaf(store, &mut At::Key(key)).1).flatten();
        self.last_read.get().and_then(scan).unwrap_or_else(search)
    }

    /// The entry at `rank`, which must be below the count.
    pub fn at<'a>(&'a self, store: &'a Store, rank: usize) -> Pair<'a> {
        let scan = |start: Place| self.entries_from(store, start).nth(rank - start.rank);
        let near = self.last_read.get().filter(|last| (last.rank..=last.rank + 1).contains(&rank));
        let found = near.and_then(scan).or_else(|| scan(self.leaf(store, &mut At::Rank(rank)).1));
        let (place, (key, value)) = found.expect("the rank is below the count");
        self.last_read.set(Some(place));
        store.work().add(key.len() + value.len());
        (key, value)
    }

    /// The entries in a range of ranks, in either direction. Decodes one leaf at a time.
    pub fn iter<'a>(
        &'a self,
        store: &'a Store,
        mut ranks: Range<usize>,
        is_reverse: bool,
    ) -> impl Iterator<Item = Pair<'a>> {
        let (mut entries, mut first) = (Vec::new(), 0);
        std::iter::from_fn(move || {
            let rank = if is_reverse { ranks.next_back() } else { ranks.next() }?;
            if !(first..first + entries.len()).contains(&rank) {
                let leaf;
                (leaf, Place { rank: first, .. }) = self.leaf(store, &mut At::Rank(rank));
                entries.clear();
                entries.reserve(self.count.min(NODE_BYTES / 4));
                entries.extend(Entries(leaf));
                store.work().add(leaf.len() + entries.len() * limits::PASSED_WORK);
            }
            entries.get(rank - first).copied()
        })
    }

    /// Inserts or replaces an entry. Returns whether the key is new.
    pub fn put(&mut self, store: &mut Store, key: &[u8], value: &[u8]) -> bool {
        if self.count == 0 && self.order == Order::None && store.command_set().keeps_compact_order()
        {
            self.order = Order::new(self.kind);
        }
        let (rank, removed) = self.edit(store, At::Key(key), 1, Run::single((key, value)));
        if self.order.is_kept() && is_member_key(key) {
            let (order, count) = (std::mem::take(&mut self.order), self.stored_fields());
            let members = (count, self.iter(store, 0..count, false));
            let new_rank = (removed == 0).then_some(rank);
            self.order = order.after_put(self.kind, (key, value), new_rank, members);
        }
        removed == 0
    }

    /// Inserts an entry with a new key into a stream, and returns its rank.
    pub fn insert(&mut self, store: &mut Store, entry: Pair<'_>) -> usize {
        debug_assert!(!self.order.is_kept(), "only `put` maintains an order");
        self.edit(store, At::Key(entry.0), 1, Run::single(entry)).0
    }

    /// Removes an entry. Returns whether it existed.
    pub fn remove(&mut self, store: &mut Store, key: &[u8]) -> bool {
        self.edit(store, At::Key(key), 1, Run::default()).1 == 1
    }

    /// Inserts an entry at `rank`. For lists, and for appending a key greater than all others.
    pub fn insert_at(&mut self, store: &mut Store, rank: usize, entry: Pair<'_>) {
        self.insert_run(store, rank, Run::single(entry));
    }

    /// Like [`Collection::insert_at`], for several entries.
    pub fn insert_run(&mut self, store: &mut Store, rank: usize, run: Run) {
        debug_assert!(!self.order.is_kept(), "only `put` maintains an order");
        self.edit(store, At::Rank(rank), 0, run);
    }

    /// Removes up to `count` entries, but none beyond one leaf, and returns their number.
    pub fn remove_at(&mut self, store: &mut Store, rank: usize, count: usize) -> usize {
        self.edit(store, At::Rank(rank), count, Run::default()).1
    }

    /// Removes `count` entries from `rank` on, which must exist.
    pub fn remove_all_at(&mut self, store: &mut Store, rank: usize, mut count: usize) {
        assert!(rank + count <= self.count, "the entries exist");
        while count > 0 {
            count -= self.remove_at(store, rank, count);
        }
    }

    /// Applies an [`Edit`], then adds a level while the root is oversized and removes one while it
    /// has at most one child. Returns the rank of the edit, and the number of entries removed.
    fn edit(
        &mut self,
        store: &mut Store,
        at: At<'_>,
        remove: usize,
        insert: Run,
    ) -> (usize, usize) {
        self.last_read.set(None);
        let mut edit = Edit { at, remove, insert, removed: 0, rank: 0 };
        let change = self.edit_node(store, None, self.height, &mut edit);
        let mut root = std::mem::take(&mut self.root);
        match change {
            Change::None => {}
            Change::Count(at, count) => root[at..][..COUNT_BYTES].copy_from_slice(&count),
            Change::Entries(old, new) if new.len() > ROOT_ENTRY_BYTES => {
                root = merged(&root, old, new)
            }
            Change::Entries(old, new) => splice(&mut root, old, &new),
        }
        self.is_changed |= edit.removed > 0 || edit.insert.count > 0;
        self.count = edit.adjust(self.count);
        let root_limit =
            if store.command_set().has_small_roots() { ROOT_ENTRY_BYTES } else { usize::MAX };
        while is_oversized(&root, self.height) || self.height == 0 && root.len() > root_limit {
            if self.id == 0 {
                self.id = store.take_revision().0;
            }
            self.write_split(store, std::mem::take(&mut root), self.height, (b"", None), &mut root);
            self.height += 1;
        }
        while self.height > 0 && Entries(&root).nth(1).is_none() {
            if let Some((number, _)) = Entries(&root).next().map(|(_, value)| child(value)) {
                let only = self.page(store, number);
                if self.height == 1 && only.len() > root_limit {
                    break;
                }
                root = only.to_vec();
                store.remove_page(PageKey::new(self.id, number));
            }
            self.height -= 1;
        }
        self.root = root;
        if edit.insert.count == 0 {
            self.order.remove(edit.rank, edit.removed);
        }
        (edit.rank, edit.removed)
    }

    /// The node in `page`, or the root for `None`.
    fn node<'a>(&'a self, store: &'a Store, page: Option<Page>) -> &'a [u8] {
        page.map_or(&self.root, |page| node_in(store, page))
    }

    /// The lower bound in the entry at this offset of an inner node.
    fn bound_at(&self, store: &Store, page: Option<Page>, offset: usize) -> Vec<u8> {
        let entry = Entries(&self.node(store, page)[offset..]).next();
        entry.expect("an entry starts there").0.to_vec()
    }

    /// Edits the pages below a node, which is the root if `page` is `None`. The caller changes the
    /// node itself.
    fn edit_node(
        &self,
        store: &mut Store,
        page: Option<Page>,
        height: u8,
        edit: &mut Edit<'_>,
    ) -> Change {
        store.work().add(limits::LOOKUP_WORK);
        let node = self.node(store, page);
        let (mut rest, before) = edit.at.find(node, height);
        edit.rank += before;
        let start = node.len() - rest.0.len();
        if height == 0 {
            if let At::Key(key) = edit.at
                && { rest }.next().is_none_or(|(found, _)| found != key)
            {
                edit.remove = 0;
            }
            edit.removed = rest.by_ref().take(edit.remove).count();
            let new = std::mem::take(&mut edit.insert.encoded);
            let old = start..node.len() - rest.0.len();
            return if node[old.clone()] == new { Change::None } else { Change::Entries(old, new) };
        }
        let (number, count) = child(rest.next().expect("no inner node is empty").1);
        let (entry, mut new) = (start..node.len() - rest.0.len(), Vec::new());
        let below = store.find_page(PageKey::new(self.id, number));
        match self.edit_node(store, Some(below), height - 1, edit) {
            Change::None => return Change::None,
            Change::Count(at, count) => store.patch_page(below, at, &count),
            Change::Entries(old, entry) if height == 1 && old.len() == entry.len() => {
                store.patch_page(below, old.start, &entry)
            }
            // Entries next to a large one get pages of their own, so that it is not copied.
            Change::Entries(old, entries)
                if height == 1
                    && count == 1
                    && old.is_empty()
                    && node_in(store, below).len() > ROOT_ENTRY_BYTES
                    && store.command_set().has_large_values() =>
            {
                let bound = self.bound_at(store, page, start);
                if old.start == 0 {
                    let middle = separator(&entries, node_in(store, below));
                    self.write_split(store, entries, 0, (&bound, None), &mut new);
                    push_child(&mut new, &middle, number, count);
                } else {
                    let middle = separator(node_in(store, below), &entries);
                    push_child(&mut new, &bound, number, count);
                    self.write_split(store, entries, 0, (&middle, None), &mut new);
                }
                return Change::Entries(entry, new);
            }
            Change::Entries(old, entries) => {
                let changed = merged(node_in(store, below), old, entries);
                if changed.is_empty() {
                    store.remove_page(below.key);
                    return Change::Entries(entry, new);
                }
                if is_oversized(&changed, height - 1) {
                    let bound = self.bound_at(store, page, start);
                    self.write_split(store, changed, height - 1, (&bound, Some(number)), &mut new);
                    return Change::Entries(entry, new);
                }
                let stored_bytes = store.page_bytes(below).len();
                let size = match height == 1 && self.is_at_an_end(store, edit) {
                    true => end_page_size(changed.len(), stored_bytes),
                    false => page_size(changed.len()),
                };
                match size == stored_bytes {
                    true => store.patch_page(below, 0, &padded(changed, size)),
                    false => store.put_page(below.key, &padded(changed, size)),
                }
            }
        }
        if edit.adjust(count) == count {
            return Change::None;
        }
        let mut bytes = [0; COUNT_BYTES];
        LittleEndian::write_u48(&mut bytes, edit.adjust(count) as u64);
        Change::Count(entry.end - COUNT_BYTES, bytes)
    }

    /// Whether [`END_PADDING_BYTES`] applies to the leaf of an edit. A stream's oldest entry has
    /// rank 1.
    fn is_at_an_end(&self, store: &Store, edit: &Edit<'_>) -> bool {
        self.height > 1
            && (edit.rank <= 1 || edit.rank + edit.removed == self.count)
            && store.command_set().pads_end_pages()
    }

    /// Writes a node as pages that fit, and appends their entries to `parent`.
    fn write_split(
        &self,
        store: &mut Store,
        mut node: Vec<u8>,
        height: u8,
        first: (&[u8], Option<u64>),
        parent: &mut Vec<u8>,
    ) {
        node.reserve_exact(PADDING_BYTES);
        node.extend_from_slice(&[0; PADDING_BYTES]);
        self.write_pages(store, &mut node, height, first, parent);
    }

    /// [`Collection::write_split`] for a buffer with a node and [`PADDING_BYTES`] further bytes.
    /// Those hold a page's padding while it is written, so that only the store copies the entries.
    fn write_pages(
        &self,
        store: &mut Store,
        buffer: &mut [u8],
        height: u8,
        (bound, number): (&[u8], Option<u64>),
        parent: &mut Vec<u8>,
    ) {
        let length = buffer.len() - PADDING_BYTES;
        let node = &buffer[..length];
        if !is_oversized(node, height) {
            // Freeing outpaces allocation, however fast collections are replaced.
            store.sweep_pages(SWEEP_PER_PAGE);
            let number = number.unwrap_or_else(|| store.take_revision().0);
            push_child(
                parent,
                bound,
                number,
                Entries(node).map(|(_, value)| if height == 0 { 1 } else { child(value).1 }).sum(),
            );
            let size = page_size(length);
            let mut padding = [(size - length) as u8; PADDING_BYTES];
            buffer[length..].swap_with_slice(&mut padding);
            store.put_page(PageKey::new(self.id, number), &buffer[..size]);
            return buffer[length..].swap_with_slice(&mut padding);
        }
        let mut rest = Entries(node);
        rest.nth(rest.count() / 2 - 1);
        let half = length - rest.0.len();
        let middle = match height {
            0 => separator(&node[..half], rest.0),
            _ => rest.next().expect("it has several entries").0.to_vec(),
        };
        let left = &mut buffer[..half + PADDING_BYTES];
        self.write_pages(store, left, height, (bound, number), parent);
        self.write_pages(store, &mut buffer[half..], height, (&middle, None), parent);
    }
}

/// Whether a node exceeds [`NODE_BYTES`] and has enough entries to be split.
fn is_oversized(node: &[u8], height: u8) -> bool {
    let min_entries = if height == 0 { MIN_SPLIT_LEAF_ENTRIES } else { MIN_SPLIT_INNER_ENTRIES };
    node.len() > NODE_BYTES && Entries(node).nth(min_entries - 1).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::rng::Rng;
    use crate::types::CommandSet;

    #[test]
    fn runs_and_huge_elements_match_a_list_and_keep_the_root_small() {
        [CommandSet::FIFTH, CommandSet::SEVENTH].into_iter().for_each(compare_with_a_list);
    }

    fn compare_with_a_list(set: CommandSet) {
        let (store, rng) = (&mut Store::new(), Rng::new(1));
        store.raise(set);
        let (mut list, mut model) = (Collection::new(Kind::List), Vec::<Vec<u8>>::new());
        let below = |bound: usize| rng.draw() as usize % bound;
        for step in 0..3000_usize {
            let rank = below(model.len() + 1);
            if step % 1000 < 100 || model.is_empty() {
                let size = [1, 30, 900, 3 * ROOT_ENTRY_BYTES][below(4)];
                let values = (0..1 + below(40_000 / size)).map(|at| vec![at as u8; below(size)]);
                let (mut values, is_reverse): (Vec<_>, _) = (values.collect(), step % 2 == 0);
                let run = Run::of(store, values.iter().map(|it| (&b""[..], &it[..])), is_reverse);
                values.truncate(run.count());
                if is_reverse {
                    values.reverse();
                }
                list.insert_run(store, rank, run);
                model.splice(rank..rank, values);
            } else {
                let rank = rank.min(model.len() - 1);
                model.drain(rank..rank + list.remove_at(store, rank, 1 + below(400)));
            }
            assert!(list.encode().len() <= ROOT_ENTRY_BYTES + ROOT_PREFIX_CAPACITY);
            list = Collection::decode(&list.encode());
            if step % 50 == 0 {
                let values = list.iter(store, 0..list.count(), false).map(|(_, value)| value);
                assert!(values.eq(model.iter().map(|value| &value[..])));
            }
        }
        while list.remove_at(store, 0, 99) > 0 {}
        assert_eq!((list.count(), store.stored()), (0, 0));
    }

    #[test]
    fn entries_next_to_a_large_one_do_not_copy_it() {
        let (store, large) = (&mut Store::new(), vec![7; 1 << 20]);
        store.raise(CommandSet::SEVENTH);
        let mut tree = Collection::new(Kind::Stream);
        tree.insert(store, (b"mm", &large));
        let budget = store.work().until(large.len() as u64);
        let keys = ["a", "z", "m", "mma", "ml", "mn"].map(str::as_bytes);
        for key in keys {
            tree.insert(store, (key, key));
        }
        assert!(keys.into_iter().all(|key| tree.get(store, key) == Some(key)));
        assert!(tree.seek(store, b"mm") == (3, Some(&large[..])));
        assert!(keys.into_iter().all(|key| tree.remove(store, key)));
        assert!(!store.work().is_over(budget));
    }

    #[test]
    fn a_queue_matches_its_model_and_pads_only_the_pages_at_its_ends() {
        let used_bytes = [CommandSet::FOURTH, CommandSet::FIFTH].map(|set| {
            let (store, rng) = (&mut Store::new(), Rng::new(1));
            store.raise(set);
            let mut queue = Collection::new(Kind::List);
            let mut model = std::collections::VecDeque::new();
            for step in 0..30_000 {
                let value = vec![step as u8; rng.draw() as usize % 300];
                match rng.draw() % 6 {
                    0 if model.pop_front().is_some() => _ = queue.remove_at(store, 0, 1),
                    1 if model.pop_back().is_some() => _ = queue.remove_at(store, model.len(), 1),
                    2 | 3 => {
                        queue.insert_at(store, 0, (b"", &value));
                        model.push_front(value);
                    }
                    _ => {
                        queue.insert_at(store, model.len(), (b"", &value));
                        model.push_back(value);
                    }
                }
            }
            assert!(queue.height > 1);
            let values = queue.iter(store, 0..queue.count(), false).map(|(_, value)| value);
            assert!(values.eq(model.iter().map(|value| &value[..])));
            store.used_bytes()
        });
        assert!(used_bytes[1] < used_bytes[0] + used_bytes[0] / 50, "{used_bytes:?}");
    }

    #[test]
    fn matches_an_ordered_map_and_frees_its_pages() {
        let (store, rng) = (&mut Store::new(), Rng::new(1));
        store.raise(crate::types::CommandSet::THIRD);
        let (mut tree, mut model) =
            (Collection::new(Kind::Hash), std::collections::BTreeMap::new());
        for step in 0..40_000 {
            let number = rng.draw() % 5000;
            let key = format!("{number:0width$}", width = if number % 50 == 0 { 900 } else { 1 })
                .into_bytes();
            let value = vec![0; (rng.draw() % if step % 20 == 0 { 3000 } else { 30 }) as usize];
            if rng.draw() % 40_000 > step {
                assert_eq!(
                    tree.put(store, &key, &value),
                    model.insert(key.clone(), value).is_none()
                );
            } else {
                assert_eq!(tree.remove(store, &key), model.remove(&key).is_some());
            }
            if step % 500 == 0 {
                tree = Collection::decode(&tree.encode());
                for (rank, (key, value)) in model.iter().enumerate() {
                    assert_eq!(tree.at(store, rank), (&key[..], &value[..]));
                }
                // Mostly ascending, with keys that are present, absent and out of order.
                for key in model.keys().step_by(1 + step as usize / 500 % 7) {
                    for key in [&key[..key.len() - 1], key, &[key, &b"x"[..]].concat()] {
                        assert_eq!(tree.get_onward(store, key), model.get(key).map(|it| &it[..]));
                    }
                }
                assert_eq!(tree.seek(store, &key).0, model.range(..key).count());
                assert!(
                    tree.iter(store, 0..tree.count(), true)
                        .eq(model.iter().rev().map(|(key, value)| (&key[..], &value[..])))
                );
            }
        }
        assert!(tree.height > 1);
        while tree.remove_at(store, tree.count() / 2, 7) > 0 {}
        assert_eq!((tree.count(), store.stored()), (0, 0));
    }
}

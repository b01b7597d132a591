//! Opens a collection, edits its root and saves it.
//!
//! An opened root stays in the key's record, so a read copies nothing. An edit that keeps the root's
//! length is made there too, which covers nearly every edit of a collection with pages. The first
//! edit that changes the length copies the root, and saving writes that copy back. So a command
//! that adds many fields moves the record once. A root is also copied if a snapshot or a comparison
//! still needs the old one.
//!
//! [`RootHeader`] describes the layout. The header and the count are written only when the
//! collection is saved, because the store compares the old header with the new one.

use std::cell::Cell;
use std::ops::Range;

use byteorder::{ByteOrder as _, LittleEndian};
use raftkv_commands::Kind;
use raftkv_proto::varint;

use super::splice::Parts;
use super::{Collection, kind_of};
use crate::engine::slab::Span;
use crate::state::order::Order;
use crate::state::store::{RootHeader, Store};

/// Space for a header and the count after it.
type Head = [u8; RootHeader::MOST_BYTES + varint::MOST_BYTES];

/// An encoded root: its header and count, the positions of its members, and its node.
#[derive(Debug, Clone, Default)]
pub(super) struct Root {
    /// The key's record, from opening until it is replaced or the command pauses.
    record: Option<Span>,
    /// The bytes, unless they are those of `record`.
    copy: Option<Vec<u8>>,
    /// Whether the record has been edited, and has not got its new revision yet.
    is_edited: bool,
    positions_start: u16,
    node_start: u16,
}

/// What saving a collection means for its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Saving {
    /// The key keeps its TTL and its lease.
    Change,
    /// The same, for a change of a stream that does not abort a `WATCH`.
    UnwatchedChange,
    /// The collection replaces the key's value, of whatever type.
    Replacement,
}

#[cfg(feature = "testing")]
impl Drop for Root {
    fn drop(&mut self) {
        assert!(
            !self.is_edited || std::thread::panicking(),
            "state-machine-safety: a root that was edited in its record must be saved"
        );
    }
}

impl Root {
    #[inline(always)]
    fn bytes<'a>(&'a self, store: &'a Store) -> &'a [u8] {
        match (&self.copy, self.record) {
            (Some(copy), _) => copy,
            (None, Some(record)) => store.root_bytes(record),
            (None, None) => &[],
        }
    }

    /// The record, if the bytes are there and may be edited there.
    #[inline(always)]
    fn editable_record(&mut self, store: &mut Store) -> Option<Span> {
        let record = self.record.filter(|_| self.copy.is_none())?;
        self.is_edited = self.is_edited || store.prepare_edit(record);
        self.is_edited.then_some(record)
    }

    #[inline(always)]
    fn bytes_mut<'a>(&'a mut self, store: &'a mut Store) -> &'a mut [u8] {
        match self.editable_record(store) {
            Some(record) => store.root_bytes_mut(record),
            None => self.copied(store),
        }
    }

    fn copied(&mut self, store: &Store) -> &mut Vec<u8> {
        if self.copy.is_none() {
            self.splice(store, 0..0, &Parts::default());
        }
        self.copy.get_or_insert_default()
    }

    /// Replaces some bytes in the copy, and makes that first if necessary.
    fn splice(&mut self, store: &Store, old: Range<usize>, new: &Parts<'_>) {
        match &mut self.copy {
            Some(copy) if copy.len() - old.len() + new.len() <= copy.capacity() => {
                let (used, length) = (copy.len(), copy.len() - old.len() + new.len());
                copy.resize(used.max(length), 0);
                new.splice(copy, used, old);
                copy.truncate(length);
            }
            _ => self.copy = Some(new.spliced(self.bytes(store), old)),
        }
    }

    /// Replaces the bytes before `end`, which is the start of the positions or of the node.
    fn replace_head(&mut self, store: &Store, end: u16, head: &[u8]) {
        self.splice(store, 0..end.into(), &Parts::of(head));
        self.positions_start = head.len() as u16;
        self.node_start = self.node_start - end + self.positions_start;
    }
}

impl Collection {
    /// Creates an empty collection.
    #[inline]
    pub(crate) fn new(kind: Kind) -> Collection {
        Collection {
            kind,
            is_changed: false,
            expiring: Default::default(),
            order: Order::None,
            id: 0,
            height: 0,
            count: 0,
            root: Root::default(),
            last_read: Cell::new(None),
        }
    }

    /// Opens the collection whose root is in this record.
    #[inline(always)]
    pub(crate) fn open((record, root): (Span, &[u8])) -> Collection {
        Collection::with_root(root, Some(record), None)
    }

    /// Opens a copy of an encoded root.
    pub(crate) fn decode(root: &[u8]) -> Collection {
        Collection::with_root(root, None, Some(root.to_vec()))
    }

    #[inline(always)]
    fn with_root(root: &[u8], record: Option<Span>, copy: Option<Vec<u8>>) -> Collection {
        let tag = root[RootHeader::TAG];
        let (id, height) = match tag & RootHeader::HAS_PAGES {
            0 => (0, 0),
            _ => (LittleEndian::read_u64(&root[RootHeader::ID]), root[RootHeader::HEIGHT]),
        };
        let mut rest = &root[RootHeader::bytes(root)..];
        let count = varint::take(&mut rest).expect("a root has a count");
        let (expiring, order) = (RootHeader::expiring(root), Order::of_tag(tag));
        let positions_start = (root.len() - rest.len()) as u16;
        let node_start = positions_start + order.bytes(count - 2 * expiring.fields) as u16;
        Collection {
            kind: kind_of(root),
            is_changed: false,
            expiring,
            order,
            id,
            height,
            count,
            root: Root { record, copy, is_edited: false, positions_start, node_start },
            last_read: Cell::new(None),
        }
    }

    /// A collection that continues this one's edits, and stays valid when records move.
    pub(crate) fn detach(&mut self, store: &Store) -> Collection {
        self.root.copied(store);
        (self.root.record, self.root.is_edited) = (None, false);
        self.clone()
    }

    /// Writes the header and the count. Returns their size, and the end of what they replace.
    #[inline(always)]
    fn encode_head(&self, watched: Option<[u64; 2]>, head: &mut Head) -> (usize, u16) {
        let (mut tag, mut end) = (self.kind as u8 | self.order.tag(), RootHeader::TAG + 1);
        if self.id != 0 {
            LittleEndian::write_u64(&mut head[RootHeader::ID], self.id);
            head[RootHeader::HEIGHT] = self.height;
            (tag, end) = (tag | RootHeader::HAS_PAGES, RootHeader::HEIGHT + 1);
        }
        let deadlines = self.expiring.next.map(|next| [next.0, self.expiring.fields as u64]);
        if let Some(pair) = deadlines.or(watched) {
            LittleEndian::write_u64_into(&pair, &mut head[end..][..size_of_val(&pair)]);
            end += size_of_val(&pair);
            tag |= deadlines.map_or(RootHeader::HAS_WATCHED, |_| RootHeader::HAS_DEADLINES);
        }
        head[RootHeader::TAG] = tag;
        let Root { positions_start, node_start, .. } = self.root;
        let replaced = if self.order == Order::Positions { positions_start } else { node_start };
        (varint::write(head, end, self.count), replaced)
    }

    /// The encoded root, to be stored as the value of any key.
    pub(crate) fn encode(&self, store: &Store) -> Vec<u8> {
        let mut head: Head = [0; _];
        let (length, replaced) = self.encode_head(None, &mut head);
        Parts::of(&head[..length]).spliced(self.root.bytes(store), 0..replaced.into())
    }

    /// Stores the root at a new revision. Unless it is a replacement, it was opened from `key`.
    pub(crate) fn save(&mut self, store: &mut Store, key: &[u8], saving: Saving) {
        let is_unwatched = saving == Saving::UnwatchedChange;
        let watched = is_unwatched.then(|| store.unwatched_revisions(key)).flatten();
        let mut head: Head = [0; _];
        let (length, replaced) = self.encode_head(watched, &mut head);
        let (head, root) = (&head[..length], &mut self.root);
        let has_deadlines = |root: &[u8]| root[RootHeader::TAG] & RootHeader::HAS_DEADLINES != 0;
        if (length, replaced) == (root.positions_start.into(), root.positions_start)
            && let Some(record) = root.editable_record(store)
            && !(has_deadlines(head) || has_deadlines(store.root_bytes(record)))
            && store.revise_root(record)
        {
            store.root_bytes_mut(record)[..length].copy_from_slice(head);
        } else {
            root.replace_head(store, replaced, head);
            let (record, copy) = (root.record.take(), root.copied(store));
            store.write_root((key, record), copy, (saving == Saving::Replacement).then_some(None));
        }
        root.is_edited = false;
    }

    #[inline(always)]
    pub(super) fn root_node<'a>(&'a self, store: &'a Store) -> &'a [u8] {
        &self.root.bytes(store)[self.root.node_start.into()..]
    }

    #[inline(always)]
    pub(super) fn root_node_mut<'a>(&'a mut self, store: &'a mut Store) -> &'a mut [u8] {
        let start = self.root.node_start.into();
        &mut self.root.bytes_mut(store)[start..]
    }

    /// Replaces some bytes of the root's node.
    #[inline]
    pub(super) fn splice_root_node(
        &mut self,
        store: &mut Store,
        old: Range<usize>,
        new: &Parts<'_>,
    ) {
        let start = usize::from(self.root.node_start);
        match old.len() == new.len() {
            true => new.write(&mut self.root_node_mut(store)[old]),
            false => self.root.splice(store, start + old.start..start + old.end, new),
        }
    }

    /// Leaves the root's node empty. Returns a buffer that ends with the node, and its offset there.
    pub(super) fn take_root_node(&mut self, store: &Store) -> (Vec<u8>, usize) {
        let (start, copy) = (usize::from(self.root.node_start), self.root.copied(store));
        let rest = Parts::default().spliced(&copy[..start], 0..0);
        (std::mem::replace(copy, rest), start)
    }

    /// The encoded positions of [`Order::Positions`].
    #[inline]
    pub(in crate::state) fn positions<'a>(&'a self, store: &'a Store) -> &'a [u8] {
        &self.root.bytes(store)[self.root.positions_start.into()..self.root.node_start.into()]
    }

    /// Replaces some bytes of the positions, and returns all of them. They are edited in a copy,
    /// because that alone does not oblige a command to save the collection.
    pub(in crate::state) fn splice_positions(
        &mut self,
        store: &Store,
        old: Range<usize>,
        new: &[u8],
    ) -> &mut [u8] {
        let (start, root) = (usize::from(self.root.positions_start), &mut self.root);
        root.splice(store, start + old.start..start + old.end, &Parts::of(new));
        root.node_start = root.node_start - old.len() as u16 + new.len() as u16;
        let end = root.node_start.into();
        &mut root.copied(store)[start..end]
    }
}

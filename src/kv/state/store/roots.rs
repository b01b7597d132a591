//! Collections as the store sees them: a root in the key's record, and pages that the root owns.
//!
//! Pages are ordinary records, so snapshots, loading and savepoints need nothing special. When a
//! root is deleted, its pages are freed over the following log entries, the same on every replica.

use std::ops::Range;

use byteorder::{ByteOrder as _, LittleEndian};

use super::Store;
use super::pages::ID_BYTES;
use crate::kv::engine::record::{COLLECTION, NEVER, RecordRef};
use crate::kv::engine::slab::Handle;
use crate::kv::state::fields::Expiring;
use crate::kv::state::history::{ChangeKind, Detail};
use crate::kv::state::scope::{GARBAGE, PAGES};
use crate::types::ClusterTime;

/// No keyspace event has a longer name.
const EVENT_BYTES: usize = 31;

/// The layout of the header that starts a root.
///
/// The first byte is the tag: the collection's kind, plus `HAS_PAGES` if it has pages. Only in that
/// case, the collection's ID (little-endian) and the tree's height follow. The ID is the prefix of
/// its pages' keys. With `HAS_DEADLINES`, a hash's soonest field deadline and its number of
/// deadlines follow, both little-endian. After the header come the entry count, as a varint, and
/// the root node.
pub(in crate::kv) struct RootHeader;

impl RootHeader {
    pub const HAS_PAGES: u8 = 0x80;
    pub const HAS_DEADLINES: u8 = 0x40;
    pub const KIND: u8 = 0x3f;
    pub const TAG: usize = 0;
    pub const ID: Range<usize> = 1..1 + ID_BYTES;
    pub const HEIGHT: usize = Self::ID.end;
    const DEADLINES_BYTES: usize = 2 * size_of::<u64>();

    /// The size of this root's header.
    #[inline]
    pub fn bytes(root: &[u8]) -> usize {
        let has = |flag: u8| root[Self::TAG] & flag != 0;
        let last = if has(Self::HAS_PAGES) { Self::HEIGHT } else { Self::TAG };
        last + 1 + if has(Self::HAS_DEADLINES) { Self::DEADLINES_BYTES } else { 0 }
    }

    /// The summary of a hash's field deadlines.
    #[inline]
    pub fn expiring(root: &[u8]) -> Expiring {
        if root[Self::TAG] & Self::HAS_DEADLINES == 0 {
            return Expiring::default();
        }
        let both = LittleEndian::read_u128(&root[Self::bytes(root) - Self::DEADLINES_BYTES..]);
        Expiring { next: Some(ClusterTime(both as u64)), fields: (both >> u64::BITS) as usize }
    }
}

/// The key prefix of the record's pages, if it is the root of a collection that has any.
fn pages_of(record: RecordRef<'_>) -> Option<[u8; ID_BYTES]> {
    let (tag, rest) = record.value.split_first().filter(|_| record.is_collection())?;
    rest.first_chunk().copied().filter(|_| tag & RootHeader::HAS_PAGES != 0)
}

/// The soonest field deadline, if the record is the root of a hash that has any.
fn next_of(record: RecordRef<'_>) -> Option<ClusterTime> {
    record.is_collection().then(|| RootHeader::expiring(record.value).next)?
}

impl Store {
    pub(crate) fn has_collections(&self) -> bool {
        self.counts.collections > 0
    }

    /// The root of the collection at `key`.
    pub(in crate::kv) fn root(&self, key: &[u8]) -> Option<&[u8]> {
        let record = self.has_collections().then(|| self.find(&self.locate(key)))??;
        record.is_collection().then_some(record.value)
    }

    /// Like [`Store::root`], but counts as a lookup, and is `Some(None)` for a string.
    pub(in crate::kv) fn look_up_root(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.work.touch(0);
        let record = self.find(&self.locate(key));
        self.lookups[usize::from(record.is_some())].update(|count| count + 1);
        record.map(|record| record.is_collection().then_some(record.value))
    }

    /// Writes a root. The key keeps its TTL and lease unless `replace` gives a new deadline.
    pub(in crate::kv) fn set_root(
        &mut self,
        key: &[u8],
        root: &[u8],
        replace: Option<Option<ClusterTime>>,
    ) {
        self.work.touch(root.len());
        let stored = &*self.locate(key);
        if let Some(next) = RootHeader::expiring(root).next {
            self.index_fields(stored, next);
        }
        let record = self.next_record(stored, root, replace.flatten().unwrap_or(NEVER), COLLECTION);
        let mut kept = None;
        self.is_root_new = self.insert(record).err().is_none_or(|handle| {
            let old = self.records.at(handle);
            kept = (replace.is_none() && self.is_alive(old)).then_some(old.deadline);
            self.replace(handle, RecordRef { deadline: kept.unwrap_or(record.deadline), ..record })
        });
        if self.is_root_new {
            self.note_creation(stored);
        }
        if kept.is_none() {
            self.leases.detach(stored);
        }
    }

    /// Reports the change of a collection that took the current revision. `class` is the
    /// letter of its notification class.
    pub(in crate::kv) fn log_event(&mut self, key: &[u8], class: u8, event: &str) {
        let is_new = std::mem::take(&mut self.is_root_new);
        let detail = Detail { database: self.scope().database, is_special: true, is_new };
        let mut value = [class; 1 + EVENT_BYTES];
        value[1..=event.len()].copy_from_slice(event.as_bytes());
        self.log_detailed(ChangeKind::Set, detail, key, &value[..=event.len()], None);
    }

    /// Keeps the pages of a root that was deleted and written again under another key.
    pub(in crate::kv) fn keep_pages(&mut self, root: &[u8]) {
        if root[RootHeader::TAG] & RootHeader::HAS_PAGES != 0 {
            self.set_internal(GARBAGE, &root[RootHeader::ID], None);
        }
    }

    /// Accounts for replacing or removing the record at `handle`: discards its orphaned pages, and
    /// its place among the field deadlines.
    pub(super) fn replace_root(&mut self, handle: Handle, new: Option<RecordRef<'_>>) {
        let old = self.records.at(handle);
        self.counts.collections += usize::from(new.is_some_and(RecordRef::is_collection));
        self.counts.collections -= usize::from(old.is_collection());
        let pages = pages_of(old).filter(|pages| Some(*pages) != new.and_then(pages_of));
        if let Some(next) = next_of(old).filter(|next| Some(*next) != new.and_then(next_of)) {
            let stored = old.key.to_vec();
            self.unindex_fields(&stored, next);
        }
        if let Some(pages) = pages {
            self.discard_pages(pages);
        }
    }

    /// Queues the pages with this key prefix for removal by `sweep_pages`.
    pub(in crate::kv) fn discard_pages(&mut self, prefix: [u8; ID_BYTES]) {
        self.set_internal(GARBAGE, &prefix, Some(b""));
    }

    /// Whether any discarded pages await removal.
    pub(super) fn has_garbage(&self) -> bool {
        self.count_in(GARBAGE).0 > 0
    }

    /// Removes up to `limit` records: discarded pages, then the `GARBAGE` record that lists them.
    pub(in crate::kv) fn sweep_pages(&mut self, mut limit: usize) {
        while limit > 0 && self.has_garbage() {
            let prefix = self.internals(GARBAGE, b"").next().expect("garbage exists").key.to_vec();
            limit -= self.remove_internal(PAGES, &prefix, limit);
            if limit > 0 {
                self.set_internal(GARBAGE, &prefix, None);
                limit -= 1;
            }
        }
    }
}

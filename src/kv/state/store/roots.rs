//! Collections as the store sees them: a root in the key's record, and pages that the root owns.
//!
//! Pages are ordinary records, so snapshots, loading and savepoints need nothing special. When a
//! root is deleted, its pages are freed over the following log entries, the same on every replica.

use std::ops::Range;

use byteorder::{ByteOrder as _, LittleEndian};
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::{ClusterTime, Revision};
use raftkv_commands::Kind;
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::snapshot::SnapshotRecord;
use smallvec::SmallVec;

use super::Store;
use super::pages::ID_BYTES;
use crate::engine::record::{COLLECTION, NEVER, RecordRef, untagged};
use crate::engine::slab::{Handle, Span};
use crate::state::collection::kind_of;
use crate::state::fields::Expiring;
use crate::state::history::{ChangeKind, Detail};
use crate::state::scope;
use crate::state::scope::{GARBAGE, PAGES};

/// The layout of the header that starts a root.
///
/// The first byte is the tag: the collection's kind, plus `HAS_PAGES` if it has pages. Only in that
/// case, the collection's ID (little-endian) and the tree's height follow. The ID is the prefix of
/// its pages' keys. With `HAS_DEADLINES`, a hash's soonest field deadline and its number of
/// deadlines follow, both little-endian. With `HAS_WATCHED`, two revisions follow; see
/// [`Store::watched_revision`]. After the header come the entry count, as a varint, the positions
/// of the members if the `ORDER` bits say so, and the root node.
pub(crate) struct RootHeader;

impl RootHeader {
    pub(crate) const HAS_PAGES: u8 = 0x80;
    pub(crate) const HAS_DEADLINES: u8 = 0x40;
    pub(crate) const ORDER: u8 = 0x30;
    pub(crate) const HAS_WATCHED: u8 = 0x08;
    pub(crate) const KIND: u8 = 0x07;
    pub(crate) const TAG: usize = 0;
    pub(crate) const ID: Range<usize> = 1..1 + ID_BYTES;
    pub(crate) const HEIGHT: usize = Self::ID.end;
    /// The size of the deadlines, and of the revisions. No root has both.
    const PAIR_BYTES: usize = 2 * size_of::<u64>();
    /// The size of the largest header.
    pub(crate) const MOST_BYTES: usize = Self::HEIGHT + 1 + Self::PAIR_BYTES;

    /// The size of this root's header.
    #[inline]
    pub(crate) fn bytes(root: &[u8]) -> usize {
        let has = |flag: u8| root[Self::TAG] & flag != 0;
        let last = if has(Self::HAS_PAGES) { Self::HEIGHT } else { Self::TAG };
        last + 1 + if has(Self::HAS_DEADLINES | Self::HAS_WATCHED) { Self::PAIR_BYTES } else { 0 }
    }

    /// The two numbers that end the header, if the tag has `flag`.
    #[inline]
    fn pair(root: &[u8], flag: u8) -> Option<[u64; 2]> {
        let start = (root[Self::TAG] & flag != 0).then(|| Self::bytes(root) - Self::PAIR_BYTES)?;
        Some([start, start + size_of::<u64>()].map(|at| LittleEndian::read_u64(&root[at..])))
    }

    /// The summary of a hash's field deadlines.
    #[inline]
    pub(crate) fn expiring(root: &[u8]) -> Expiring {
        Self::pair(root, Self::HAS_DEADLINES).map_or(Expiring::default(), |[next, fields]| {
            Expiring { next: Some(ClusterTime(next)), fields: fields as usize }
        })
    }
}

/// The key prefix of the record's pages, if it is the root of a collection that has any.
pub(super) fn pages_of(record: RecordRef<'_>) -> Option<[u8; ID_BYTES]> {
    let (tag, rest) = record.value.split_first().filter(|_| record.is_collection())?;
    rest.first_chunk().copied().filter(|_| tag & RootHeader::HAS_PAGES != 0)
}

/// The soonest field deadline, if the record is the root of a hash that has any.
pub(super) fn next_of(record: RecordRef<'_>) -> Option<ClusterTime> {
    record.is_collection().then(|| RootHeader::expiring(record.value).next)?
}

impl Store {
    pub(crate) fn has_collections(&self) -> bool {
        self.counts.collections > 0
    }

    /// Whether a snapshot's record can be counted. A root must have its whole header, and only one
    /// in a database can have deadlines. The checksums vouch for the rest of it.
    pub(crate) fn can_restore(&self, record: &SnapshotRecord<'_>) -> bool {
        let root = record.value;
        record.revision.0 & COLLECTION == 0
            || !root.is_empty()
                && root.len() >= RootHeader::bytes(root)
                && (self.split(record.key).0 < PAGES || RootHeader::expiring(root).next.is_none())
    }

    /// Reduces a snapshot's record to what its removal needs, which for a root is the header.
    pub(crate) fn emptied(record: SnapshotRecord<'_>) -> SnapshotRecord<'_> {
        let is_root = record.revision.0 & COLLECTION != 0;
        let kept = if is_root { RootHeader::bytes(record.value) } else { 0 };
        SnapshotRecord { value: &record.value[..kept], deadline: None, ..record }
    }

    /// The root of the collection at `key`.
    pub(crate) fn root(&self, key: &[u8]) -> Option<&[u8]> {
        let record = self.has_collections().then(|| self.find(&self.locate(key)))??;
        record.is_collection().then_some(record.value)
    }

    /// A key's kind, which is `None` for a string, and the size of its largest record. Only the
    /// pages above [`limits::VALUE_BYTES`] are considered.
    pub fn largest_record_of(&self, key: &[u8]) -> Option<(Option<Kind>, usize)> {
        let record = self.find(&self.locate(key))?;
        let page_bytes = pages_of(record)
            .map_or(0, |id| self.records.largest_value_bytes_under(&scope::qualify(PAGES, &id)));
        let kind = record.is_collection().then(|| kind_of(record.value));
        Some((kind, page_bytes.max(record.value.len())))
    }

    /// Finds the root at `key`, which counts as a lookup. It is `Some(None)` for a string.
    #[inline(always)]
    pub(crate) fn look_up_root(&self, key: &[u8]) -> Option<Option<(Span, &[u8])>> {
        let (record, span) = self.look_up(key)?;
        Some(record.is_collection().then_some((span, record.value)))
    }

    /// Finds the root under a stored key, without counting that.
    pub(crate) fn find_root(&self, stored: &[u8]) -> Option<(Span, &[u8])> {
        let (record, span) = self.records.find(stored, false)?;
        (record.is_collection() && self.is_alive(record)).then_some((span, record.value))
    }

    #[inline(always)]
    pub(crate) fn root_bytes(&self, root: Span) -> &[u8] {
        debug_assert!(
            std::ptr::eq(self.records.at(root.handle).value, self.records.value(root)),
            "a root is read only while its record is unchanged"
        );
        self.records.value(root)
    }

    /// Needs [`Store::prepare_edit`] before, and a new revision afterwards.
    #[inline(always)]
    pub(crate) fn root_bytes_mut(&mut self, root: Span) -> &mut [u8] {
        self.records.value_mut(root)
    }

    /// Has the effect of [`Store::set_root`] for a root that was edited in its record, and that has
    /// no field deadlines. Returns `false` and changes nothing if the record would have to move.
    #[inline(always)]
    pub(crate) fn revise_root(&mut self, root: Span) -> bool {
        let next = self.revision.next();
        let is_done = self.records.set_revision(root, Revision(next.0 | COLLECTION));
        if is_done {
            self.work.touch(root.bytes);
            (self.revision, self.is_root_new) = (next, false);
        }
        is_done
    }

    /// Writes a root. The key keeps its TTL and lease unless `replace` gives a new deadline.
    pub(crate) fn set_root(
        &mut self,
        key: &[u8],
        root: &[u8],
        replace: Option<Option<ClusterTime>>,
    ) {
        self.write_root((key, None), root, replace);
    }

    /// [`Store::set_root`], with the key's present root if the caller has looked that up.
    pub(crate) fn write_root(
        &mut self,
        (key, present): (&[u8], Option<Span>),
        root: &[u8],
        replace: Option<Option<ClusterTime>>,
    ) {
        self.work.touch(root.len());
        let stored = &*self.locate(key);
        if let Some(next) = RootHeader::expiring(root).next {
            self.index_fields(stored, next);
        }
        let record = self.next_record(stored, root, replace.flatten().unwrap_or(NEVER), COLLECTION);
        let present = present.inspect(|span| self.records.keep_indexed(*span));
        let present = present.map(|span| span.handle).or_else(|| self.insert(record).err());
        let mut kept = None;
        self.is_root_new = present.is_none_or(|handle| {
            let old = self.records.at(handle);
            debug_assert_eq!(old.key, stored, "the root has not moved since it was looked up");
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

    /// The revision that `WATCH` compares for a stored key, or 0 if the key does not exist.
    ///
    /// As in Redis, a change to a stream's consumer groups does not abort a transaction, although
    /// it takes a revision. Such a change leaves the earlier revision in the root, together with
    /// its own. Any later write gives the record another revision, and so invalidates that pair
    /// even if it keeps the root's bytes.
    pub fn watched_revision(&self, stored: &[u8]) -> Revision {
        self.work.touch(0);
        let Some(record) = self.find(stored) else { return Revision::ZERO };
        let root = record.is_collection().then_some(record.value);
        match root.and_then(|root| RootHeader::pair(root, RootHeader::HAS_WATCHED)) {
            Some([watched, own]) if own == untagged(record.revision).0 => Revision(watched),
            _ => untagged(record.revision),
        }
    }

    /// The revisions that mark a stream's new root, which must be written next, as no change for
    /// `WATCH`.
    pub(crate) fn unwatched_revisions(&self, key: &[u8]) -> Option<[u64; 2]> {
        let watched = self.watched_revision(&self.locate(key));
        (self.command_set.counts_changes_like_redis() && watched != Revision::ZERO)
            .then_some([watched.0, self.revision.next().0])
    }

    /// Reports the change of a collection that took the current revision. `class` is the
    /// letter of its notification class.
    #[inline(always)]
    pub(crate) fn log_event(&mut self, key: &[u8], class: u8, event: &str) {
        let is_new = std::mem::take(&mut self.is_root_new);
        if !self.has_savepoint() {
            self.add_event_to_history(key, class, event, is_new);
        }
    }

    fn add_event_to_history(&mut self, key: &[u8], class: u8, event: &str, is_new: bool) {
        let detail = Detail {
            database: self.scope().database,
            is_special: true,
            is_new,
            ..Detail::default()
        };
        // An event can have any length, because it may carry the name of a consumer group.
        let mut value = SmallVec::<u8, 32>::inline([class]);
        value.extend_from_slice_copy(event.as_bytes());
        self.log_detailed(ChangeKind::Set, detail, key, &value, None);
    }

    /// Keeps the pages of a root that was deleted and written again under another key.
    pub(crate) fn keep_pages(&mut self, root: &[u8]) {
        if root[RootHeader::TAG] & RootHeader::HAS_PAGES != 0 {
            self.set_internal(GARBAGE, &root[RootHeader::ID], None);
        }
    }

    pub(super) fn count_new_root(&mut self, root: RecordRef<'_>) {
        self.counts.collections += 1;
        if next_of(root).is_some() {
            self.counts.expiring_hashes[usize::from(self.split(root.key).0)] += 1;
        }
    }

    /// Accounts for replacing or removing the record at `handle`: discards its orphaned pages, and
    /// its place among the field deadlines.
    pub(super) fn replace_root(&mut self, handle: Handle, new: Option<RecordRef<'_>>) {
        if let Some(root) = new.filter(|new| new.is_collection()) {
            self.count_new_root(root);
        }
        let old = self.records.at(handle);
        if next_of(old).is_some() {
            self.counts.expiring_hashes[usize::from(self.split(old.key).0)] -= 1;
        }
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

    /// The stored key of the collection that owns a page, or else `stored` itself. It scans the store.
    pub(crate) fn owner_of<'a>(&'a self, stored: &'a [u8]) -> Option<&'a [u8]> {
        let (PAGES, page) = self.split(stored) else { return Some(stored) };
        let owns = |root: &RecordRef<'_>| pages_of(*root).is_some_and(|id| page.starts_with(&id));
        self.records.iter_after(None).find(owns).map(|root| root.key)
    }

    /// Queues the pages with this key prefix for removal by `sweep_pages`.
    pub(crate) fn discard_pages(&mut self, prefix: [u8; ID_BYTES]) {
        self.set_internal(GARBAGE, &prefix, Some(b""));
    }

    /// Whether any discarded pages await removal.
    pub(super) fn has_garbage(&self) -> bool {
        self.discarded_collections() > 0
    }

    /// The number of removed collections whose pages are still stored, and so still in snapshots.
    pub(crate) fn discarded_collections(&self) -> usize {
        self.count_in(GARBAGE).0
    }

    /// Removes many discarded pages if the entry has nothing else to do. An idle leader appends
    /// such entries until all pages are gone, and each costs a sync on every node.
    #[inline]
    pub(super) fn sweep_if_idle(&mut self, entry: &Entry) {
        let is_idle = entry.kind == EntryKind::Empty && entry.payload.is_empty();
        if is_idle && self.command_set.sweeps_when_idle() {
            let goal = self.digest_bytes().saturating_sub(scaled(limits::IDLE_SWEEP_BYTES));
            while self.has_garbage() && self.digest_bytes() > goal {
                self.sweep_pages(limits::EXPIRE_KEYS);
            }
        }
    }

    /// Removes up to `limit` records: discarded pages, then the `GARBAGE` record that lists them.
    pub(crate) fn sweep_pages(&mut self, mut limit: usize) {
        while limit > 0 && self.has_garbage() {
            let prefix = self.internals(GARBAGE, b"").next().expect("garbage exists").key.to_vec();
            limit -= self.remove_pages(&prefix, limit);
            if limit > 0 {
                self.set_internal(GARBAGE, &prefix, None);
                limit -= 1;
            }
        }
    }
}

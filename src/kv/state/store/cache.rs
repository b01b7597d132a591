//! Lists, measures and deletes the keys that may be evicted. `replica/eviction.rs` chooses them.

use std::cell::RefCell;
use std::collections::BTreeSet;

use raftkv_base::limits;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::Revision;
use raftkv_proto::args::Args;
use raftkv_proto::batch::NEVER_LOGGED;
use raftkv_proto::cache_keys::CacheKeys;
use raftkv_proto::empty_payload::EmptyPayload;
use xxhash_rust::xxh3::xxh3_64;

use super::pages::ID_BYTES;
use super::roots::pages_of;
use super::{DEADLINE_BYTES, RECORD_BYTES, Store};
use crate::engine::record::{NEVER, RecordRef, untagged};
use crate::engine::slab::Span;
use crate::state::current_key::on_key;
use crate::state::history::{ChangeKind, Detail};
use crate::state::scope;
use crate::state::scope::{FIELD_DEADLINES, GARBAGE, PAGES, SETTINGS};

const CACHE_KEYS: &[u8] = b"cache-keys";

#[derive(Clone, Default, Debug)]
pub struct Cache {
    /// The list in force, parsed from its record. A savepoint does not cover it.
    pub keys: CacheKeys,
    /// The hashes of the listed keys that were read lately. Not replicated.
    pub reads: RefCell<Vec<[u8; 4]>>,
    /// The keys evicted since this store was loaded.
    pub evicted: u64,
}

/// A key in a listed range.
pub struct CacheKey<'a> {
    pub stored: &'a [u8],
    pub written: Revision,
    pub is_leased: bool,
}

pub fn read_hash(stored: &[u8]) -> [u8; 4] {
    (xxh3_64(stored) as u32).to_le_bytes()
}

/// A scan that adds up the records that cannot be evicted. They change more slowly than a cache.
#[derive(Default, Debug)]
pub struct Survey {
    after: Option<Vec<u8>>,
    /// The collections whose pages count. All roots precede all pages.
    collections: BTreeSet<[u8; ID_BYTES]>,
    bytes: usize,
    began: Revision,
    /// The result of the last complete scan.
    last_bytes: usize,
}

fn bytes_of(record: RecordRef<'_>) -> usize {
    let deadline = if record.deadline == NEVER { 0 } else { DEADLINE_BYTES + record.key.len() };
    RECORD_BYTES + record.key.len() + record.value.len() + deadline
}

impl Store {
    /// Whether any key may be evicted.
    #[inline]
    pub fn has_cache(&self) -> bool {
        !self.cache.keys.is_empty() && !self.is_mirror()
    }

    fn is_listed(&self, stored: &[u8]) -> bool {
        let (database, key) = self.split(stored);
        self.cache.keys.contains(database, key)
    }

    pub(crate) fn is_evictable(&self, stored: &[u8]) -> bool {
        self.has_cache() && self.is_listed(stored) && self.leases.of_key(stored).is_none()
    }

    pub(super) fn apply_memory_decision(&mut self, payload: EmptyPayload<'_>) {
        match payload {
            EmptyPayload::MemoryLimit { bytes, default } => {
                self.memory_limit = bytes;
                self.default_limit = default.unwrap_or(self.default_limit);
            }
            _ if !self.command_set.evicts_cache_keys() => {}
            EmptyPayload::CacheKeys(keys) => {
                self.set_internal(SETTINGS, CACHE_KEYS, Some(&keys.encode()));
                self.cache.keys = keys;
            }
            EmptyPayload::Eviction { chosen_at, keys } => self.evict(chosen_at, keys),
            _ => {}
        }
    }

    pub(super) fn load_cache_keys(&mut self) {
        if self.command_set.evicts_cache_keys() {
            let stored = self.internal(SETTINGS, CACHE_KEYS);
            self.cache.keys = stored.and_then(CacheKeys::decode).unwrap_or_default();
        }
    }

    fn evict(&mut self, chosen_at: Revision, keys: Args<'_>) {
        let chosen_at = if is_on(Mutation::EvictsChangedKey) { self.revision } else { chosen_at };
        self.begin_command(NEVER_LOGGED);
        for key in keys.iter() {
            if self.is_evictable(key)
                && (Revision(1)..=chosen_at).contains(&self.revision_of_stored(key))
            {
                self.take_revision();
                on_key("expire", key, || self.remove(key));
                let (database, name) = self.split(key);
                let detail = Detail { database, is_special: true, ..Detail::default() };
                self.log_detailed(ChangeKind::Deleted, detail, name, b"", None);
                self.cache.evicted += u64::from(!self.has_savepoint());
            }
        }
        self.sweep_pages(limits::EVICTION_RECORDS);
    }

    /// Looks up a live key for a command, and counts that as a hit or a miss.
    #[inline(always)]
    pub(super) fn look_up(&self, key: &[u8]) -> Option<(RecordRef<'_>, Span)> {
        self.work.touch(0);
        let found = self.records.find(&self.locate(key), false);
        let found = found.filter(|(record, _)| self.is_alive(*record));
        self.lookups[usize::from(found.is_some())].update(|count| count + 1);
        if let Some((record, _)) = found.filter(|_| !self.cache.keys.is_empty()) {
            self.note_read(record.key);
        }
        found
    }

    #[inline(never)]
    fn note_read(&self, stored: &[u8]) {
        let mut reads = self.cache.reads.borrow_mut();
        if reads.len() < limits::CACHE_READS && self.is_listed(stored) {
            reads.push(read_hash(stored));
        }
    }

    /// The listed keys from the stored key `start` on, in order.
    pub fn cache_keys_from<'a>(&'a self, start: &'a [u8]) -> impl Iterator<Item = CacheKey<'a>> {
        let ranges =
            self.cache.keys.ranges().filter(|(database, _)| self.count_in(*database).0 > 0);
        let records = ranges.flat_map(move |(database, prefix)| {
            let first = scope::qualify(database, prefix.as_bytes());
            self.records.iter_from(start.max(&first)).take_while(move |record| {
                let (space, key) = self.split(record.key);
                space == database && key.starts_with(prefix.as_bytes())
            })
        });
        records.map(|record| CacheKey {
            stored: record.key,
            written: untagged(record.revision),
            is_leased: self.leases.of_key(record.key).is_some(),
        })
    }

    pub(crate) fn page_sizes(&self, id: [u8; ID_BYTES]) -> impl Iterator<Item = usize> {
        let pages = self.internals(PAGES, &id).take_while(move |page| page.key.starts_with(&id));
        pages.map(|page| scope::PREFIX_BYTES + bytes_of(page))
    }

    /// The memory of each record of a stored key.
    pub fn record_sizes(&self, stored: &[u8]) -> impl Iterator<Item = usize> {
        let root = self.records.get(stored);
        let pages = root.and_then(pages_of).into_iter().flat_map(|id| self.page_sizes(id));
        root.map(bytes_of).into_iter().chain(pages)
    }

    /// The memory of each page of a deleted collection that is still stored.
    pub fn garbage_sizes(&self) -> impl Iterator<Item = usize> {
        let ids = self.internals(GARBAGE, b"").filter_map(|record| record.key.try_into().ok());
        ids.flat_map(|id| self.page_sizes(id))
    }
}

impl Survey {
    pub fn advance(&mut self, store: &Store) {
        let revision = store.revision;
        if self.after.is_none() && std::mem::replace(&mut self.began, revision) == revision {
            return;
        }
        for (count, record) in (1..).zip(store.records.iter_after(self.after.take().as_deref())) {
            let counts = match store.split(record.key) {
                (PAGES, page) => page.first_chunk().is_some_and(|id| self.collections.contains(id)),
                (FIELD_DEADLINES, _) => !store.is_evictable(record.value),
                _ => !store.is_evictable(record.key),
            };
            if counts {
                self.bytes += bytes_of(record);
                self.collections.extend(pages_of(record));
            }
            if count == limits::cache_survey_records(store.stored()) {
                self.after = Some(record.key.to_vec());
                return;
            }
        }
        *self = Survey { last_bytes: self.bytes, began: self.began, ..Survey::default() };
    }

    pub fn evictable_bytes(&self, store: &Store) -> usize {
        let kept = self.last_bytes.max(self.bytes) + store.sessions.bytes() + store.leases.bytes();
        let has_keys = store.has_cache() && store.cache_keys_from(b"").next().is_some();
        if has_keys { store.committed_bytes().saturating_sub(kept) } else { 0 }
    }
}

//! Reads single keys and ranges of keys.

use raftkv_base::types::Revision;

use super::{DEADLINE_BYTES, Item, RECORD_BYTES, Store, item};
use crate::engine::record::RecordRef;

impl Store {
    /// Prefetches what commands on these keys will read; see [`limits::WARMED_KEYS`].
    pub(crate) fn warm(&self, keys: &[&[u8]]) {
        self.records.warm(keys);
    }

    /// Like `warm`, for keys that are about to be deleted.
    pub(crate) fn warm_to_delete(&self, keys: &[&[u8]]) {
        self.records.warm_to_remove(keys);
    }

    /// The number of keys prefetched so far.
    #[cfg(test)]
    pub(crate) fn warmed(&self) -> usize {
        self.records.warmed.get()
    }

    /// Looks up a live key.
    pub fn get(&self, key: &[u8]) -> Option<Item<'_>> {
        let item = self.peek(key)?;
        self.work.add(item.value.len());
        Some(item)
    }

    /// Like `get`, for a command that uses only a small part of the value, or none. Under command
    /// set 1 all of it counts as work, because the result of a transaction depends on that count.
    pub(crate) fn get_part(&self, key: &[u8]) -> Option<Item<'_>> {
        if self.command_set.has_unbounded_transactions() { self.peek(key) } else { self.get(key) }
    }

    /// Like `get`, but does not count the value's bytes as work.
    pub(super) fn peek(&self, key: &[u8]) -> Option<Item<'_>> {
        self.look_up(key).map(|(record, _)| item(record))
    }

    /// The revision of a live key's last mutation, or 0 if the key does not exist.
    pub fn revision_of(&self, key: &[u8]) -> Revision {
        self.peek(key).map_or(Revision::ZERO, |item| item.revision)
    }

    /// The length of a live key's value in bytes, or 0 if the key does not exist.
    pub(crate) fn length_of(&self, key: &[u8]) -> usize {
        self.peek(key).map_or(0, |item| item.value.len())
    }

    /// Whether the key exists and has not expired.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.peek(key).is_some()
    }

    /// The live keys from `start` on, in order. One step may skip any number of expired keys, so
    /// commands use `walk_from` and count them.
    pub fn iter_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Item<'a>)> + use<'a> {
        self.walk_from(start).filter_map(|(key, item)| Some((key, item?)))
    }

    /// The stored keys from `start` on, in order. An expired key has no item.
    pub(crate) fn walk_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<Item<'a>>)> + use<'a> {
        let database = self.scope().database;
        self.records
            .iter_from(&self.locate(start))
            .map_while(move |record| self.walk_step(database, record))
    }

    /// Like `Store::walk_from`, for the keys that have `prefix` and follow `after`.
    pub(crate) fn walk_prefix<'a>(
        &'a self,
        prefix: &'a [u8],
        after: Option<&'a [u8]>,
    ) -> impl Iterator<Item = (&'a [u8], Option<Item<'a>>)> {
        self.walk_from(prefix.max(after.unwrap_or_default()))
            .skip_while(move |(key, _)| Some(*key) == after)
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// The stored keys below `end` (all keys if `end` is empty), in descending order. An expired
    /// key has no item.
    pub(crate) fn walk_down_from<'a>(
        &'a self,
        end: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<Item<'a>>)> + use<'a> {
        let database = self.scope().database;
        self.records
            .iter_down_from(self.upper_bound(end).as_deref())
            .map_while(move |record| self.walk_step(database, record))
    }

    /// One step of a walk, or `None` if the record is outside `database`.
    pub(super) fn walk_step<'a>(
        &self,
        database: u8,
        record: RecordRef<'a>,
    ) -> Option<(&'a [u8], Option<Item<'a>>)> {
        self.work.touch(0);
        let (space, key) = self.split(record.key);
        (space == database).then(|| (key, self.is_alive(record).then(|| item(record))))
    }

    /// The key at which a SCAN cursor resumes. The scan starts over for cursor 0, and for a cursor
    /// whose key was removed unless this node still remembers that key. Nodes may remember
    /// different keys, so a command that `is_logged` ignores them.
    pub(crate) fn scan_start(&self, cursor: u64, is_logged: bool) -> &[u8] {
        let removed_key = || if is_logged { None } else { self.records.removed_key_at(cursor) };
        self.records
            .key_at(cursor)
            .or_else(removed_key)
            .and_then(|key| self.name_of(key))
            .unwrap_or_default()
    }

    /// The cursor for a SCAN page that starts at this key, if a page may start there.
    pub(crate) fn scan_cursor(&self, key: &[u8]) -> Option<u64> {
        self.records.cursor_of(&self.locate(key))
    }

    /// A live key's share of [`used_bytes`](Store::used_bytes).
    pub(crate) fn bytes_of(&self, key: &[u8]) -> Option<usize> {
        let item = self.get(key)?;
        let deadline = item.deadline.map_or(0, |_| DEADLINE_BYTES + key.len());
        Some(RECORD_BYTES + key.len() + item.value.len() + deadline)
    }
}

//! The store: ordered keys, each with a value, a revision and an optional deadline.
//!
//! Time comes from the log, never from a local clock. A key is invisible to every method once the
//! store's clock reaches its deadline.

mod cache;
mod compaction;
mod contents;
mod field_expiry;
mod moves;
mod pages;
mod random;
mod recount;
mod roots;
mod savepoint;
mod snapshots;
mod spaces;

pub(crate) use cache::{CacheKey, Survey, read_hash};
pub(crate) use compaction::Need;
pub(in crate::kv) use pages::{Page, PageKey};
pub(in crate::kv) use roots::RootHeader;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::capture::Capture;
use super::contents::ContentsHash;
use super::creations::{Creations, KeyHash};
use super::current_key::on_key;
use super::history::{ChangeKind, Detail, History};
use super::leases::Leases;
use super::scope::{self, Scope};
use super::sessions::Sessions;
use super::uploads::Uploads;
use crate::kv::engine::lazy_free::LazyFreeQueue;
use crate::kv::engine::record::{COLLECTION, untagged};
use crate::kv::engine::record::{NEVER, RecordRef, known_deadline};
use crate::kv::engine::records::Records;
use crate::kv::engine::reply_arena::ReplyArena;
use crate::kv::engine::slab::Handle;
use crate::kv::engine::work::Work;
use crate::kv::state::user::Users;
use crate::limits::{self, scaled};
use crate::proto::empty_payload::EmptyPayload;
use crate::proto::entry::Entry;
use crate::proto::wall_offset::WallOffset;
use crate::types::{ClusterTime, CommandSet, Lineage, Revision};

/// The memory that clearing even a one-key store frees, in bytes of [`Work`].
const CLEARED_BYTES: usize = 64 * 1024;

/// The cost of each expired key that DBSIZE skips, in bytes of [`Work`].
const SKIPPED_KEY_BYTES: usize = 8;

/// The overhead of a record beyond its key and value: header, padding, tree and index slots, and a
/// share of the pivots. The estimate is the same on every node.
pub(in crate::kv) const RECORD_BYTES: usize = 42;

/// The overhead of a deadline beyond its copy of the key.
const DEADLINE_BYTES: usize = 48;

/// The overheads that the digest uses instead. Nodes of different versions compare the digest, so
/// these must not follow changes to the estimates above.
const DIGEST_RECORD_BYTES: usize = 104;
const DIGEST_DEADLINE_BYTES: usize = 48;

/// A live key's value and metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Item<'a> {
    /// The value.
    pub value: &'a [u8],
    /// The revision of the key's last mutation.
    pub revision: Revision,
    /// When the key expires, by the cluster clock.
    pub deadline: Option<ClusterTime>,
}

/// The keys and values of all databases, with their sessions, leases and change history.
#[derive(Clone, Default, Debug)]
pub struct Store {
    records: Records,
    /// The keys that have a deadline, soonest first. Ties are ordered by key, so that every node
    /// removes the same keys.
    deadlines: BTreeSet<(ClusterTime, Box<[u8]>)>,
    clock: ClusterTime,
    revision: Revision,
    /// The random revision after which it has started. A snapshot does not need it, because the
    /// history then starts later.
    first_revision: Revision,
    /// The size of all keys and values, plus the key copies in `deadlines`.
    content_bytes: usize,
    /// The snapshot in progress. It must be notified of every record that is changed or removed.
    capture: Option<Box<Capture>>,
    /// The hash of the contents that is in progress. It must be notified in the same way.
    hash: Option<Box<ContentsHash>>,
    /// Removed data whose memory has not been freed yet.
    lazy_free: LazyFreeQueue,
    compaction: compaction::Compaction,
    /// Recent changes. Every mutation is reported to it.
    history: History,
    /// Client sessions, which deduplicate retried commands.
    pub(in crate::kv) sessions: Sessions,
    pub(in crate::kv) leases: Leases,
    pub(in crate::kv) creations: Creations,
    /// A savepoint does not cover it, so a trial must not change it.
    pub(in crate::kv) uploads: Uploads,
    work: Work,
    pub(in crate::kv) reply_arena: ReplyArena,
    /// The version whose rules commands follow.
    command_set: CommandSet,
    pub(crate) wall_offset: WallOffset,
    /// The limit on [`Store::used_bytes`] that was logged last; 0 means none.
    pub(crate) memory_limit: u64,
    /// The lowest default memory limit of any voter that was logged last; 0 means none.
    pub(crate) default_limit: u64,
    /// Whether a chained pop would run now; see `Scope::is_chained`.
    pub(in crate::kv) continues_chain: bool,
    /// The cluster in whose favour this one is fenced.
    pub(crate) fenced_for: Option<Lineage>,
    /// The same for the last fence that was lifted. This cluster no longer yields to that one.
    pub(crate) unfenced_from: Option<Lineage>,
    pub(crate) cache: cache::Cache,
    /// Lookups that missed and that hit. Statistics, not replicated state.
    lookups: [Cell<u64>; 2],
    expired: u64,
    /// The revision of the last flush, and its database unless it emptied all. Not replicated, and
    /// not restored by a rollback.
    pub(in crate::kv) last_flush: Option<(Revision, Option<u8>)>,
    /// The scope of the running command. Keys are looked up in its database.
    scope: Cell<Scope>,
    counts: spaces::Counts,
    /// Whether the last root written created its key. Cleared when its event is logged.
    is_root_new: bool,
    /// Parsed from the records of the `USERS` space.
    users: Arc<Users>,
    undo: Option<Box<savepoint::Savepoint>>,
    pub(crate) scripts: super::scripts::Environment,
}

impl Store {
    /// Creates an empty store with revision 0 and clock 0.
    pub fn new() -> Store {
        Store::default()
    }

    /// The counter of bytes scanned and copied.
    pub fn work(&self) -> &Work {
        &self.work
    }

    /// The time of the last applied entry, which decides whether a key has expired.
    pub fn clock(&self) -> ClusterTime {
        self.clock
    }

    /// The time that the deadlines of keys and fields are compared with. In a mirror none is due.
    #[inline]
    pub(in crate::kv) fn expiry_clock(&self) -> ClusterTime {
        if self.is_mirror() { ClusterTime(0) } else { self.clock }
    }

    /// Advances the clock to `time`. The clock never goes back, which would revive expired keys. It
    /// also never reaches `NEVER`, which would expire keys that have no deadline.
    pub fn advance_clock(&mut self, time: ClusterTime) {
        self.clock = self.clock.max(time.min(NEVER.prev()));
    }

    /// Moves to an entry's time, and expires keys, leases and sessions.
    pub(in crate::kv) fn begin_entry(&mut self, entry: &Entry, is_new_term: bool) {
        if self.undo.is_none() {
            self.history.begin_entry(entry.index);
        }
        self.continues_chain = false;
        self.credit_leases(entry, is_new_term);
        let before = self.clock;
        self.advance_clock(entry.time);
        self.wall_offset.apply(entry);
        match EmptyPayload::of(entry) {
            Some(EmptyPayload::PasswordRequired) => self.require_password(),
            Some(EmptyPayload::Fence(other)) if self.unfenced_from != Some(other) => {
                self.fenced_for.get_or_insert(other);
            }
            Some(payload) => self.apply_memory_decision(payload),
            None => {}
        }
        self.sweep_if_idle(entry);
        self.expire_due(limits::EXPIRE_KEYS);
        self.sessions.expire(self.clock);
        self.sessions.free_idle_replies(before, self.clock);
    }

    /// The Unix time in milliseconds at which the cluster clock shows `time`.
    pub(crate) fn unix_time(&self, time: ClusterTime) -> u64 {
        time.0.saturating_add_signed(self.wall_offset.ms.saturating_neg())
    }

    /// What the cluster clock shows at a Unix time in milliseconds.
    pub(in crate::kv) fn cluster_time(&self, unix_ms: i64) -> i64 {
        unix_ms.saturating_add(self.wall_offset.ms)
    }

    /// A deadline as the change history reports it to clients.
    fn reported(&self, deadline: Option<ClusterTime>) -> Option<ClusterTime> {
        deadline.map(|time| ClusterTime(self.unix_time(time)))
    }

    pub(crate) fn command_set(&self) -> CommandSet {
        self.command_set
    }

    /// The cluster's limits on values and commands.
    #[inline]
    pub(crate) fn sizes(&self) -> limits::Sizes {
        if self.command_set.has_large_values() {
            self.uploads.sizes()
        } else {
            limits::Sizes::basic()
        }
    }

    #[inline]
    pub(crate) fn uploads(&self) -> &Uploads {
        &self.uploads
    }

    /// The size of the largest record if that exceeds [`limits::VALUE_BYTES`], or else 0.
    pub(crate) fn largest_value_bytes(&self) -> usize {
        self.records.largest_value_bytes()
    }

    /// Activates the command set `set`.
    pub(in crate::kv) fn raise(&mut self, set: CommandSet) {
        if set != self.command_set {
            let is_migrating = !self.has_spaces() && set.has_spaces();
            let displaced = if is_migrating { self.take_marked_keys() } else { Vec::new() };
            self.command_set = set;
            self.reinsert_displaced(displaced);
            self.sessions.raise(set);
            self.sessions.free_idle_replies(ClusterTime(0), self.clock);
        }
    }

    /// The revision of the last mutation, or 0 before the first.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The number of live keys. Only the first [`limits::COUNTED_DEAD_KEYS`] expired keys that
    /// await removal are subtracted; any others count as live.
    pub fn len(&self) -> usize {
        let database = self.scope().database;
        let past = self.deadlines.iter().take(self.count_past_deadline(limits::COUNTED_DEAD_KEYS));
        let dead = past.filter(|(_, key)| self.split(key).0 == database).count();
        self.work.add(dead * SKIPPED_KEY_BYTES);
        let leased = self.leases.dead_keys(self.clock).filter(|key| {
            self.work.touch(0);
            // Keys that are also past their own deadline were counted above.
            self.split(key).0 == database
                && self.records.get(key).is_some_and(|record| record.deadline > self.expiry_clock())
        });
        self.count_in(database).0 - dead - leased.count()
    }

    /// The number of expired keys that await removal. Counts at most `limit` keys past their own
    /// deadline, and at most [`limits::COUNTED_DEAD_KEYS`] keys of expired leases.
    pub fn dead(&self, limit: usize) -> usize {
        self.count_past_deadline(limit) + self.leases.dead_keys(self.clock).count()
    }

    fn count_past_deadline(&self, limit: usize) -> usize {
        let first = self.deadlines.iter().take(limit);
        first.take_while(|(deadline, _)| *deadline <= self.expiry_clock()).count()
    }

    /// The number of stored keys that have a deadline, including expired ones.
    pub fn expiring(&self) -> usize {
        self.deadlines.len()
    }

    /// The numbers of lookups that missed and that hit.
    pub(crate) fn lookups(&self) -> [u64; 2] {
        self.lookups.each_ref().map(Cell::get)
    }

    /// The number of keys that have expired since this store was loaded.
    pub(crate) fn expired(&self) -> u64 {
        self.expired
    }

    /// Whether there is no live key.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// An estimate of the memory that the records take, in bytes; the same on every node.
    pub fn used_bytes(&self) -> usize {
        let tables = self.sessions.bytes() + self.leases.bytes();
        self.estimate(RECORD_BYTES, DEADLINE_BYTES) + tables
    }

    /// Whether the store has reached its limit. An empty store counts as one byte.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.memory_limit > 0 && self.used_bytes().max(1) as u64 >= self.memory_limit
    }

    /// What is left of the memory limit, or 0 without one.
    pub(crate) fn free_bytes(&self) -> usize {
        (self.memory_limit as usize).saturating_sub(self.used_bytes())
    }

    /// Whether commands that add data are refused.
    #[inline]
    pub(crate) fn refuses_growth(&self) -> bool {
        self.is_full() && self.charged_bytes().max(1) as u64 >= self.memory_limit
    }

    /// The memory by which commands are admitted or refused.
    pub(in crate::kv) fn charged_bytes(&self) -> usize {
        self.used_bytes() - if self.exempts_replies() { self.sessions.bytes() } else { 0 }
    }

    /// The memory of all TTLs, which a full store lets clients add to existing keys.
    pub(in crate::kv) fn deadline_bytes(&self) -> usize {
        self.deadlines.len() * DEADLINE_BYTES + self.counts.expiring_key_bytes
    }

    /// Whether cached replies only cause evictions. The leader cannot know their size before it
    /// appends a command, so it could not free memory in time for the commands after that one. The
    /// bound on memory stays the same, because replies are also cached in a full store.
    fn exempts_replies(&self) -> bool {
        self.has_cache() && self.command_set.evicts_for_replies()
    }

    /// How much can be added before the store has overshot its limit as far as it may.
    pub(crate) fn headroom(&self) -> u64 {
        let limit = self.memory_limit;
        if limit == 0 {
            return u64::MAX;
        }
        limit.saturating_add(limits::overshoot(limit)).saturating_sub(self.charged_bytes() as u64)
    }

    /// The memory that a command which starts now may add, for data and for its own work. There is
    /// always enough for one value, so that a consumer can drain a store far over the limit.
    pub(crate) fn allowance(&self) -> u64 {
        self.headroom().max(2 * scaled(limits::VALUE_BYTES) as u64)
    }

    /// The size estimate that the digest includes. Its formula must never change.
    pub(in crate::kv) fn digest_bytes(&self) -> usize {
        self.estimate(DIGEST_RECORD_BYTES, DIGEST_DEADLINE_BYTES)
    }

    fn estimate(&self, record_bytes: usize, deadline_bytes: usize) -> usize {
        let overhead = self.records.len() * record_bytes + self.deadlines.len() * deadline_bytes;
        self.content_bytes + overhead
    }

    /// The soonest deadline still stored, even if it has passed. This is when
    /// [`expire_due`](Store::expire_due) next has work to do.
    pub fn next_deadline(&self) -> Option<ClusterTime> {
        let earliest = |a: Option<ClusterTime>, b| a.zip(b).map(|(a, b)| a.min(b)).or(a).or(b);
        let of_key = self.deadlines.first().map(|(deadline, _)| *deadline);
        let of_data = earliest(of_key, self.next_field_deadline()).filter(|_| !self.is_mirror());
        let of_garbage = self.has_garbage().then_some(self.clock);
        earliest(of_data, earliest(self.leases.next_deadline(), of_garbage))
    }

    /// Recent changes in revision order.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Sets the history's size limit, which is lower if no client subscribes to changes.
    pub(in crate::kv) fn bound_history(&mut self, has_subscribers: bool) {
        let share = self.used_bytes() / limits::HISTORY_IDLE_SHARE;
        let idle_limit =
            share.clamp(scaled(limits::HISTORY_IDLE_BYTES), scaled(limits::HISTORY_BYTES));
        self.history.bound(if has_subscribers {
            scaled(limits::HISTORY_BYTES)
        } else {
            idle_limit
        });
        self.history.bound_large(self.sizes().command_bytes);
    }

    pub(in crate::kv) fn history_mut(&mut self) -> &mut History {
        &mut self.history
    }

    /// Attributes the following changes to the command with this code.
    pub(in crate::kv) fn begin_command(&mut self, code: u16) {
        self.history.begin(code);
    }

    /// Removes expired keys, soonest deadline first, then expired leases and their keys. Removes at
    /// most `limit` in total and returns the count. Each key gets its own revision, so that a
    /// watcher can tell which removals it has seen. It removes as many expired hash fields too.
    pub fn expire_due(&mut self, limit: usize) -> usize {
        self.sweep_pages(limit);
        let mut removed = 0;
        while removed < limit {
            let Some((deadline, _)) = self.deadlines.first() else {
                break;
            };
            if *deadline > self.expiry_clock() {
                break;
            }
            self.work.touch(0);
            let (deadline, key) = self.deadlines.first().cloned().expect("checked above");
            on_key("expire", &key, || {
                self.move_deadline(&key, deadline, NEVER);
                self.remove_expired(&key);
            });
            removed += 1;
        }
        while removed < limit
            && let Some(key) = self.next_expired_leased_key()
        {
            removed += 1;
            self.work.touch(0);
            if let Some(key) = key {
                on_key("expire", &key, || self.expire_leased(&key));
            }
        }
        if self.has_field_deadlines() {
            self.expire_fields(limit);
        }
        removed
    }

    /// Removes a key whose lease has expired.
    pub(in crate::kv) fn expire_leased(&mut self, key: &[u8]) {
        match self.records.get(key).map(|record| record.deadline) {
            Some(deadline) => {
                self.move_deadline(key, deadline, NEVER);
                self.remove_expired(key);
            }
            // Only a snapshot produced elsewhere can attach a key that does not exist.
            None => self.leases.detach(key),
        }
    }

    /// Removes an expired key that is no longer in `deadlines`. Uses one revision.
    fn remove_expired(&mut self, key: &[u8]) {
        self.remove_record(key).expect("each deadline has its record");
        self.expired += 1;
        self.revision = self.revision.next();
        self.log_change(ChangeKind::Expired, key, b"", None);
    }

    /// Prefetches what commands on these keys will read; see [`limits::WARMED_KEYS`].
    pub(in crate::kv) fn warm(&self, keys: &[&[u8]]) {
        self.records.warm(keys);
    }

    /// Like `warm`, for keys that are about to be deleted.
    pub(in crate::kv) fn warm_to_delete(&self, keys: &[&[u8]]) {
        self.records.warm_to_remove(keys);
    }

    /// The number of keys prefetched so far.
    #[cfg(test)]
    pub(in crate::kv) fn warmed(&self) -> usize {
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
    pub(in crate::kv) fn get_part(&self, key: &[u8]) -> Option<Item<'_>> {
        if self.command_set.has_unbounded_transactions() { self.peek(key) } else { self.get(key) }
    }

    /// Like `get`, but does not count the value's bytes as work.
    #[inline]
    fn peek(&self, key: &[u8]) -> Option<Item<'_>> {
        self.look_up(key).map(item)
    }

    /// The revision of a live key's last mutation, or 0 if the key does not exist.
    pub fn revision_of(&self, key: &[u8]) -> Revision {
        self.peek(key).map_or(Revision::ZERO, |item| item.revision)
    }

    /// The length of a live key's value in bytes, or 0 if the key does not exist.
    pub fn length_of(&self, key: &[u8]) -> usize {
        self.peek(key).map_or(0, |item| item.value.len())
    }

    /// Whether the key exists and has not expired.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.peek(key).is_some()
    }

    /// The live keys from `start` on, in order. One step may skip any number of expired keys, so
    /// commands use [`walk_from`](Store::walk_from) and count them.
    pub fn iter_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Item<'a>)> + use<'a> {
        self.walk_from(start).filter_map(|(key, item)| Some((key, item?)))
    }

    /// The stored keys from `start` on, in order. An expired key has no item.
    pub fn walk_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<Item<'a>>)> + use<'a> {
        let database = self.scope().database;
        self.records
            .iter_from(&self.locate(start))
            .map_while(move |record| self.walk_step(database, record))
    }

    /// Like [`Store::walk_from`], for the keys that have `prefix` and follow `after`.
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
    pub fn walk_down_from<'a>(
        &'a self,
        end: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<Item<'a>>)> + use<'a> {
        let database = self.scope().database;
        self.records
            .iter_down_from(self.upper_bound(end).as_deref())
            .map_while(move |record| self.walk_step(database, record))
    }

    /// One step of a walk, or `None` if the record is outside `database`.
    fn walk_step<'a>(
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
    pub fn scan_start(&self, cursor: u64, is_logged: bool) -> &[u8] {
        let removed_key = || if is_logged { None } else { self.records.removed_key_at(cursor) };
        self.records
            .key_at(cursor)
            .or_else(removed_key)
            .and_then(|key| self.name_of(key))
            .unwrap_or_default()
    }

    /// The cursor for a SCAN page that starts at this key, if a page may start there.
    pub fn scan_cursor(&self, key: &[u8]) -> Option<u64> {
        self.records.cursor_of(&self.locate(key))
    }

    /// A live key's share of [`used_bytes`](Store::used_bytes).
    pub fn bytes_of(&self, key: &[u8]) -> Option<usize> {
        let item = self.get(key)?;
        let deadline = item.deadline.map_or(0, |_| DEADLINE_BYTES + key.len());
        Some(RECORD_BYTES + key.len() + item.value.len() + deadline)
    }

    /// Replaces the key's value and deadline. Uses one revision, even if the deadline has passed
    /// and the key disappears at once. If the old key had expired but was still stored, its expiry
    /// uses another revision first.
    pub fn set(&mut self, key: &[u8], value: &[u8], deadline: Option<ClusterTime>) -> Revision {
        self.work.touch(value.len());
        let reported_deadline = self.reported(deadline);
        let deadline = deadline.unwrap_or(NEVER);
        if deadline <= self.expiry_clock() {
            if !self.delete(key) {
                self.revision = self.revision.next();
            }
            return self.revision;
        }
        let is_new = self.put_key(&self.locate(key), value, deadline, 0);
        let detail = Detail { database: self.scope().database, is_new, ..Detail::default() };
        self.log_detailed(ChangeKind::Set, detail, key, value, reported_deadline);
        self.revision
    }

    /// Like `put`, for a key that clients can see and watch.
    #[inline(always)]
    fn put_key(&mut self, key: &[u8], value: &[u8], deadline: ClusterTime, flag: u64) -> bool {
        let is_new = self.put(key, value, deadline, flag);
        if is_new {
            self.note_creation(key);
        }
        is_new
    }

    #[inline(always)]
    fn note_creation(&mut self, key: &[u8]) {
        if self.command_set.tracks_creations() {
            self.creations.push(self.revision, key, self.undo.is_some());
        }
    }

    /// Writes a record under its stored key, at a new revision that is tagged with `flag`. Returns
    /// whether the key was missing or expired.
    #[inline(always)]
    fn put(&mut self, key: &[u8], value: &[u8], deadline: ClusterTime, flag: u64) -> bool {
        let record = self.next_record(key, value, deadline, flag);
        self.insert(record).map_or_else(|handle| self.replace(handle, record), |()| true)
    }

    #[inline(always)]
    fn next_record<'a>(
        &self,
        key: &'a [u8],
        value: &'a [u8],
        deadline: ClusterTime,
        flag: u64,
    ) -> RecordRef<'a> {
        RecordRef { key, value, revision: Revision(self.revision.next().0 | flag), deadline }
    }

    /// Inserts a record at the next revision. If its key has one, returns that and changes nothing.
    #[inline(always)]
    fn insert(&mut self, record: RecordRef<'_>) -> Result<(), Handle> {
        self.records.find_indexed(record.key).map_or_else(|| self.records.insert(record), Err)?;
        self.remember_absence(record.key);
        self.revision = self.revision.next();
        self.count_new(record);
        Ok(())
    }

    /// Replaces the value and deadline of the record at `handle`. The record gets the next
    /// revision, or the one after that if it had expired. Returns whether it had expired.
    #[inline]
    fn replace(&mut self, handle: Handle, record: RecordRef<'_>) -> bool {
        let RecordRef { key, value, deadline, .. } = record;
        // Usually the new value reuses the old one's memory, or is at least as large as it.
        let frees = |old: usize| old >= limits::LAZY_FREE_VALUE_BYTES && value.len() < old / 2;
        if self.has_savepoint() && !frees(self.records.at(handle).value.len()) {
            self.remember(handle);
        }
        self.hash_before_change(handle);
        if self.counts.collections > 0 || record.is_collection() {
            self.replace_root(handle, Some(record));
        }
        let before = self.records.at(handle);
        let (value_before, deadline_before) = (before.value.len(), before.deadline);
        let is_captured = self.is_captured(before);
        let has_expired = !self.is_alive(before);
        if has_expired {
            self.revision = self.revision.next();
            self.log_change(ChangeKind::Expired, key, b"", None);
        }
        self.revision = self.revision.next();
        let is_copied = is_captured
            && self.capture.as_mut().is_some_and(|capture| capture.copy(self.records.at(handle)));
        if is_captured && !is_copied || frees(value_before) {
            let record = self.records.take_value(handle);
            self.retire(key, record);
        }
        self.records.overwrite(
            handle,
            RecordRef {
                revision: Revision(self.revision.0 | record.revision.0 & COLLECTION),
                ..record
            },
        );
        self.content_bytes -= value_before;
        self.content_bytes += value.len();
        if !record.is_collection() {
            self.leases.detach(key);
        }
        self.move_deadline(key, deadline_before, deadline);
        has_expired
    }

    /// Appends to a live key's value, keeping its deadline, or creates the key. Returns the new
    /// length. Uses one revision.
    pub fn append(&mut self, key: &[u8], tail: &[u8]) -> usize {
        let (name, key) = (key, &*self.locate(key));
        let Some(handle) = self.seek_live(key) else {
            self.set(name, tail, None);
            return tail.len();
        };
        self.work.touch(tail.len());
        self.hash_before_change(handle);
        let record = self.records.at(handle);
        let length = record.value.len() + tail.len();
        if let Some(capture) = &mut self.capture {
            capture.before_change(record);
        }
        self.revision = self.revision.next();
        self.records.append(handle, tail, self.revision);
        self.note_edit_in_place(key);
        self.content_bytes += tail.len();
        self.log_change(ChangeKind::Appended, key, tail, None);
        length
    }

    /// Writes `patch` at `offset`, padding a shorter value with zeros and keeping the deadline, or
    /// creates the key. Returns the new length. Uses one revision. The effect is the same as
    /// setting the whole value, but it is faster for large values.
    pub fn patch(&mut self, key: &[u8], offset: usize, patch: &[u8]) -> usize {
        let (name, key) = (key, &*self.locate(key));
        let handle = self.seek_live(key);
        let length_before = handle.map_or(0, |handle| self.records.at(handle).value.len());
        let length = length_before.max(offset + patch.len());
        let next = self.revision.next();
        if let Some(handle) = handle.filter(|handle| self.may_patch(*handle))
            && self.records.patch(handle, offset, patch, next)
        {
            // The undo log and the history can each take a copy of the whole value.
            let is_copied = self.undo.is_some() || self.history.would_keep(name, length);
            let is_whole = is_copied || !self.command_set.has_unbounded_transactions();
            self.work.touch(if is_whole { length } else { length - length_before + patch.len() });
            self.revision = next;
            self.note_edit_in_place(key);
            self.content_bytes += length - length_before;
            let RecordRef { value, deadline, .. } = self.records.at(handle);
            let detail = Detail { database: self.scope().database, ..Detail::default() };
            if self.undo.is_none() {
                self.history.push_detailed(
                    (ChangeKind::Set, detail),
                    next,
                    name,
                    value,
                    self.reported(known_deadline(deadline)),
                );
            }
            return length;
        }
        let before = handle.map(|handle| self.records.at(handle));
        // The zeros of a large allocation cost nothing until they are written.
        let mut value = vec![0; length];
        value[..length_before].copy_from_slice(before.map_or(&[], |record| record.value));
        value[offset..offset + patch.len()].copy_from_slice(patch);
        let deadline = before.and_then(|record| known_deadline(record.deadline));
        self.edit(name, &value, deadline);
        length
    }

    /// Sets or clears a live key's deadline, using one revision. A deadline in the past deletes the
    /// key. Returns `false` and changes nothing if the key does not exist.
    pub fn set_deadline(&mut self, key: &[u8], deadline: Option<ClusterTime>) -> bool {
        let (name, key) = (key, &*self.locate(key));
        let Some(handle) = self.seek_live(key) else {
            return false;
        };
        let reported_deadline = self.reported(deadline);
        let deadline = deadline.unwrap_or(NEVER);
        if deadline <= self.expiry_clock() {
            return self.delete(name);
        }
        self.revision = self.revision.next();
        self.hash_before_change(handle);
        let record = self.records.at(handle);
        if let Some(capture) = &mut self.capture {
            capture.before_change(record);
        }
        let before = record.deadline;
        self.records.set_deadline(
            handle,
            Revision(self.revision.0 | record.revision.0 & COLLECTION),
            deadline,
        );
        self.move_deadline(key, before, deadline);
        self.log_change(ChangeKind::Deadline, key, b"", reported_deadline);
        true
    }

    /// Deletes a live key, using one revision. Returns `false` if the key does not exist.
    pub fn delete(&mut self, key: &[u8]) -> bool {
        self.delete_stored(&self.locate(key))
    }

    pub(in crate::kv) fn delete_stored(&mut self, key: &[u8]) -> bool {
        self.work.touch(0);
        if self.find(key).is_none() {
            return false;
        }
        self.revision = self.revision.next();
        self.remove(key);
        self.log_change(ChangeKind::Deleted, key, b"", None);
        true
    }

    /// Removes a record for an offline tool, whether it is live, has expired, or has lost its place
    /// in `deadlines` to an expiry that panicked. Uses no revision.
    pub(in crate::kv) fn drop_record(&mut self, key: &[u8]) {
        if let Some(deadline) = self.remove_record(key)
            && self.deadlines.contains(&(deadline, key.into()))
        {
            self.move_deadline(key, deadline, NEVER);
        }
    }

    /// Consumes a revision without changing a key, for use as a unique ID.
    pub(in crate::kv) fn take_revision(&mut self) -> Revision {
        self.revision = self.revision.next();
        self.revision
    }

    /// Starts the revisions of an empty store after this one.
    pub(in crate::kv) fn start_after(&mut self, revision: Revision) {
        (self.revision, self.first_revision) = (revision, revision);
    }

    /// Whether this store has skipped a revision at its start, so that it is from another cluster.
    pub(crate) fn has_skipped(&self, revision: Revision) -> bool {
        (Revision(1)..self.first_revision).contains(&revision)
    }

    /// Leaves the revisions up to this one unused.
    pub(in crate::kv) fn skip_to_revision(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    /// Whether any of these stored keys may have been created after `revision`.
    pub(crate) fn may_have_created(&self, revision: Revision, keys: &[impl AsRef<[u8]>]) -> bool {
        if keys.is_empty() {
            return false;
        }
        let mut hashes: Vec<_> = keys.iter().map(|key| KeyHash::of(key.as_ref())).collect();
        hashes.sort_unstable();
        self.work().add(size_of::<KeyHash>() * self.creations.count_after(revision));
        !self.command_set.tracks_creations() || self.creations.may_include(revision, &hashes)
    }

    /// How many creations of keys are remembered for `WATCH`. It is the same on every node.
    pub(crate) fn recent_creations(&self) -> usize {
        self.creations.count_after(Revision::ZERO)
    }

    /// The client sessions.
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Adds a published message to the change history. Uses no revision.
    pub(in crate::kv) fn publish(&mut self, channel: &[u8], message: &[u8], is_sharded: bool) {
        // Nobody can subscribe to such a name, and it would empty the history.
        if channel.len() > scaled(limits::VALUE_BYTES) {
            return;
        }
        self.log_detailed(
            ChangeKind::Message,
            Detail { is_special: is_sharded, ..Detail::default() },
            channel,
            message,
            None,
        );
    }

    /// Deletes every key. Uses one revision, or none if the store was empty.
    pub fn clear(&mut self) {
        self.clear_with(Detail::default());
    }

    fn clear_with(&mut self, detail: Detail) {
        self.work.touch(0);
        if self.stored() > 0 {
            self.work.add(CLEARED_BYTES);
            self.revision = self.revision.next();
            self.log_flush(detail);
        }
        let kept: Vec<_> = self
            .records
            .iter_from(&scope::qualify(scope::USERS, b""))
            .take_while(|record| (scope::USERS..=scope::BACKUP).contains(&self.split(record.key).0))
            .map(|record| (record.key.to_vec(), record.value.to_vec()))
            .collect();
        if self.undo.is_some() {
            self.remember_all();
        } else {
            self.abandon_hash();
        }
        self.counts = spaces::Counts::default();
        let mut records = std::mem::take(&mut self.records);
        if let Some(capture) = &mut self.capture {
            records = capture.on_clear(records, self.content_bytes);
        }
        let deadlines = std::mem::take(&mut self.deadlines);
        self.free_records_lazily(records, deadlines);
        self.lazy_free.push_chunks(self.leases.detach_all());
        self.content_bytes = 0;
        for (key, value) in kept {
            self.work.touch(value.len());
            self.put(&key, &value, NEVER, 0);
        }
    }

    /// The number of stored records, including expired ones. It is the same on every node.
    pub fn stored(&self) -> usize {
        self.records.len()
    }

    #[inline]
    fn is_alive(&self, record: RecordRef<'_>) -> bool {
        record.deadline > self.expiry_clock() && !self.leases.is_dead(record.key, self.clock)
    }

    /// Whether the record can be changed in place, because nothing in progress needs its old value.
    #[inline]
    fn may_patch(&self, handle: Handle) -> bool {
        let is_needed = |record| self.is_captured(record) || self.is_unhashed(record);
        self.capture.is_none() && self.hash.is_none() || !is_needed(self.records.at(handle))
    }

    /// Finds the record of a live key that is about to change, and saves it for a rollback.
    fn seek_live(&mut self, key: &[u8]) -> Option<Handle> {
        let handle = self.records.seek(key).filter(|it| self.is_alive(self.records.at(*it)))?;
        self.remember(handle);
        Some(handle)
    }

    /// Removes a record, live or expired, without using a revision.
    fn remove(&mut self, key: &[u8]) {
        if let Some(deadline) = self.remove_record(key) {
            self.move_deadline(key, deadline, NEVER);
        }
    }

    /// Like `remove`, but leaves the key in `deadlines`. Returns its deadline.
    fn remove_record(&mut self, key: &[u8]) -> Option<ClusterTime> {
        self.records.unlink(key).map(|handle| self.release(key, handle))
    }

    /// Accounts for a record that has been unlinked, and frees it. Returns its deadline.
    fn release(&mut self, key: &[u8], handle: Handle) -> ClusterTime {
        self.hash_before_change(handle);
        self.count_key(key, -1, 0);
        if self.counts.collections > 0 {
            self.replace_root(handle, None);
        }
        let record = self.records.at(handle);
        let (length, deadline, is_captured) =
            (record.value.len(), record.deadline, self.is_captured(record));
        self.content_bytes -= key.len() + length;
        self.leases.detach(key);
        // Avoid copying a record that is not needed: one command may remove thousands.
        if !is_captured && length < limits::LAZY_FREE_VALUE_BYTES {
            self.remember(handle);
            self.records.free(handle);
        } else {
            let record = self.records.take(handle);
            self.retire(key, record);
        }
        deadline
    }

    /// Keeps `deadlines` in step with a record whose deadline changed.
    #[inline]
    fn move_deadline(&mut self, key: &[u8], before: ClusterTime, after: ClusterTime) {
        if before != after {
            self.replace_deadline(key, before, after);
        }
    }

    #[inline(never)]
    fn replace_deadline(&mut self, key: &[u8], before: ClusterTime, after: ClusterTime) {
        self.count_key(key, 0, isize::from(after != NEVER) - isize::from(before != NEVER));
        if before != NEVER {
            let was_there = self.deadlines.remove(&(before, Box::from(key)));
            assert!(was_there, "each record with a deadline is in the set");
            self.records.holes().note_freed(key.len());
            self.content_bytes -= key.len();
            self.counts.expiring_key_bytes -= key.len();
        }
        if after != NEVER {
            self.deadlines.insert((after, Box::from(key)));
            self.records.holes().note_allocated(key.len());
            self.content_bytes += key.len();
            self.counts.expiring_key_bytes += key.len();
        }
    }
}

fn item(record: RecordRef<'_>) -> Item<'_> {
    let value = if record.is_collection() { &[] } else { record.value };
    Item { value, revision: untagged(record.revision), deadline: known_deadline(record.deadline) }
}

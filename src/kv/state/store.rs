//! The store: ordered keys, each with a value, a revision and an optional deadline.
//!
//! Time comes from the log, never from a local clock. A key is invisible to every method once the
//! store's clock reaches its deadline.

mod pages;
mod random;
mod roots;
mod savepoint;
mod snapshots;
mod spaces;

pub(in crate::kv) use pages::{Page, PageKey};
pub(in crate::kv) use roots::HAS_PAGES;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::capture::Capture;
use super::history::{ChangeKind, Detail, History};
use super::leases::Leases;
use super::scope::{self, Scope};
use super::sessions::Sessions;
use crate::kv::acl::Users;
use crate::kv::engine::lazy_free::Graveyard;
use crate::kv::engine::record::{COLLECTION, untagged};
use crate::kv::engine::record::{NEVER, RecordRef, known_deadline};
use crate::kv::engine::records::Records;
use crate::kv::engine::reply_arena::ReplyArena;
use crate::kv::engine::slab::Handle;
use crate::kv::engine::work::Work;
use crate::limits;
use crate::proto::clock_note::ClockNote;
use crate::proto::entry::Entry;
use crate::proto::memory_note;
use crate::types::{ClusterTime, CommandSet, Revision};

/// What a store of one key takes for its places, which are given back when it is cleared, in bytes.
const CLEARED_BYTES: usize = 64 * 1024;

/// What a dead key counts that DBSIZE passes, in bytes of [`Work`].
const PASSED_BYTES: usize = 8;

/// What one record costs beside the bytes of its key and value: a header, its length rounded up,
/// its places in the tree and the index, and a share of the pivots. An estimate that is the same on
/// every node.
const RECORD_BYTES: usize = 42;

/// What one deadline costs beside the bytes of its copy of the key.
const DEADLINE_BYTES: usize = 48;

/// What the digest counts instead of these two; nodes of different versions compare it, so that it
/// stays as it was when records cost more.
const DIGEST_RECORD_BYTES: usize = 104;
const DIGEST_DEADLINE_BYTES: usize = 48;

/// One living key's value and what the store knows about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Item<'a> {
    /// The value.
    pub value: &'a [u8],
    /// The number of the last mutation of this key.
    pub revision: Revision,
    /// When the key dies, by the cluster clock.
    pub deadline: Option<ClusterTime>,
}

/// The keys and values of a database. See the file's head.
#[derive(Clone, Default, Debug)]
pub struct Store {
    records: Records,
    /// The records that have a deadline, soonest first; ties by key, so that every node removes
    /// the same keys.
    deadlines: BTreeSet<(ClusterTime, Box<[u8]>)>,
    clock: ClusterTime,
    revision: Revision,
    /// Of all keys and values, and of the copies of keys that have a deadline.
    content_bytes: usize,
    /// The snapshot that is being taken: it is told of every record that changes or leaves.
    capture: Option<Box<Capture>>,
    /// What has left and still takes memory.
    graveyard: Graveyard,
    /// The last changes: it is told of every mutation.
    history: History,
    /// What clients have done that may ask again.
    pub(in crate::kv) sessions: Sessions,
    /// Which keys die together.
    pub(in crate::kv) leases: Leases,
    work: Work,
    pub(in crate::kv) reply_arena: ReplyArena,
    /// The version whose rules commands follow.
    command_set: CommandSet,
    /// The cluster clock minus the wall clocks of a majority.
    pub(crate) wall_offset_ms: i64,
    /// The limit on [`Store::used_bytes`] that was logged last; 0 means none.
    pub(crate) memory_limit: u64,
    /// Lookups that missed and that hit. Statistics, not replicated state.
    lookups: [Cell<u64>; 2],
    expired: u64,
    /// The scope of the running command. Keys are looked up in its database.
    scope: Cell<Scope>,
    counts: spaces::Counts,
    /// Whether the root that was written last created its key, until its event is logged.
    is_root_new: bool,
    /// Parsed from the records of the `USERS` space.
    users: Arc<Users>,
    undo: Option<Box<savepoint::Savepoint>>,
    pub(crate) scripts: crate::kv::script::Environment,
}

impl Store {
    /// An empty store at revision 0, its clock at 0.
    pub fn new() -> Store {
        Store::default()
    }

    /// How much was looked through and copied.
    pub fn work(&self) -> &Work {
        &self.work
    }

    /// The time of the last entry applied: what decides who is dead.
    pub fn clock(&self) -> ClusterTime {
        self.clock
    }

    /// Moves the clock to `time`. It never goes back: a dead key would come to life again. Nor
    /// does it reach `NEVER`, whatever the log says: keys without a deadline would die.
    pub fn advance_clock(&mut self, time: ClusterTime) {
        self.clock = self.clock.max(time.min(NEVER.prev()));
    }

    /// Moves to an entry's time, and expires keys, leases and sessions.
    pub(in crate::kv) fn begin_entry(&mut self, entry: &Entry, is_new_term: bool) {
        self.credit_leases(entry, is_new_term);
        self.advance_clock(entry.time);
        if let Some(ClockNote::WallOffset(ms)) = ClockNote::of(entry) {
            self.wall_offset_ms = ms;
        }
        if let Some(limit) = memory_note::of(entry) {
            self.memory_limit = limit;
        }
        self.expire_due(limits::EXPIRE_KEYS);
        self.sessions.expire(self.clock);
    }

    /// The Unix time in milliseconds at which the cluster clock shows `time`.
    pub(crate) fn unix_time(&self, time: ClusterTime) -> u64 {
        time.0.saturating_add_signed(self.wall_offset_ms.saturating_neg())
    }

    /// What the cluster clock shows at a Unix time in milliseconds.
    pub(in crate::kv) fn cluster_time(&self, unix_ms: i64) -> i64 {
        unix_ms.saturating_add(self.wall_offset_ms)
    }

    /// A deadline as the change history reports it to clients.
    fn reported(&self, deadline: Option<ClusterTime>) -> Option<ClusterTime> {
        deadline.map(|time| ClusterTime(self.unix_time(time)))
    }

    pub(in crate::kv) fn command_set(&self) -> CommandSet {
        self.command_set
    }

    /// Puts `set` in force.
    pub(in crate::kv) fn raise(&mut self, set: CommandSet) {
        if set != self.command_set {
            let is_migrating = !self.has_spaces() && set >= CommandSet::THIRD;
            let displaced = if is_migrating { self.take_marked_keys() } else { Vec::new() };
            self.command_set = set;
            self.put_back(displaced);
            self.sessions.raise(set);
        }
    }

    /// The number of the last mutation, 0 before the first.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// How many living keys there are. Of the dead ones that were not yet removed it tells the
    /// first [`limits::COUNTED_DEAD_KEYS`]; those beyond count as if they lived.
    pub fn len(&self) -> usize {
        let database = self.scope().database;
        let past = self.deadlines.iter().take(self.past(limits::COUNTED_DEAD_KEYS));
        let dead = past.filter(|(_, key)| self.split(key).0 == database).count();
        self.work.add(dead * PASSED_BYTES);
        let leased = self.leases.dead_keys(self.clock).filter(|key| {
            self.work.touch(0);
            // Those that are past their own deadline too are counted already.
            self.split(key).0 == database
                && self.records.get(key).is_some_and(|record| record.deadline > self.clock)
        });
        self.count_in(database).0 - dead - leased.count()
    }

    /// How many keys are dead and not yet removed, as far as that is at most `most` of those that
    /// are past their own deadline and [`limits::COUNTED_DEAD_KEYS`] of ended leases.
    pub fn dead(&self, most: usize) -> usize {
        self.past(most) + self.leases.dead_keys(self.clock).count()
    }

    fn past(&self, most: usize) -> usize {
        let first = self.deadlines.iter().take(most);
        first.take_while(|(deadline, _)| *deadline <= self.clock).count()
    }

    /// How many stored keys have a deadline, the dead ones included.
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

    /// Whether no key lives.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// An estimate of the memory that the records take, in bytes; the same on every node.
    pub fn used_bytes(&self) -> usize {
        let beside = self.sessions.bytes() + self.leases.bytes();
        self.estimate(RECORD_BYTES, DEADLINE_BYTES) + beside
    }

    /// Whether commands that add data are refused. An empty store counts as one byte.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.memory_limit > 0 && self.used_bytes().max(1) as u64 >= self.memory_limit
    }

    /// The memory that a command which starts now may add, for data and for its own work. There is
    /// always room for one value, so that a consumer can drain a store that is far over the limit.
    pub(crate) fn allowance(&self) -> u64 {
        let limit = self.memory_limit;
        let ceiling = limit.saturating_add((limit / 8).max(limits::MEMORY_OVERSHOOT_BYTES));
        let least = 2 * limits::VALUE_BYTES as u64;
        if limit == 0 {
            u64::MAX
        } else {
            ceiling.saturating_sub(self.used_bytes() as u64).max(least)
        }
    }

    /// What the digest folds in for it, forever.
    pub(in crate::kv) fn digest_bytes(&self) -> usize {
        self.estimate(DIGEST_RECORD_BYTES, DIGEST_DEADLINE_BYTES)
    }

    fn estimate(&self, record_bytes: usize, deadline_bytes: usize) -> usize {
        let places = self.records.len() * record_bytes + self.deadlines.len() * deadline_bytes;
        self.content_bytes + places
    }

    /// The soonest deadline of a record that is still stored, the dead ones included: the time at
    /// which [`expire_due`](Store::expire_due) next has something to do.
    pub fn next_deadline(&self) -> Option<ClusterTime> {
        let of_key = self.deadlines.first().map(|(deadline, _)| *deadline);
        [of_key, self.leases.next_deadline(), self.has_garbage().then_some(self.clock)]
            .into_iter()
            .flatten()
            .min()
    }

    /// The last changes, in the order of their revisions.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Whether somebody is told of changes: if not, fewer are kept.
    pub(in crate::kv) fn bound_history(&mut self, is_heard: bool) {
        let share = self.used_bytes() / limits::HISTORY_UNHEARD_SHARE;
        let unheard = share.clamp(limits::HISTORY_UNHEARD_BYTES, limits::HISTORY_BYTES);
        self.history.bound(if is_heard { limits::HISTORY_BYTES } else { unheard });
    }

    /// What changes from here on is done by the command of this code.
    pub(in crate::kv) fn begin_command(&mut self, code: u16) {
        self.history.begin(code);
    }

    /// Removes dead keys, soonest deadline first, then leases that have ended with their keys, at
    /// most `limit` of them all; returns how many. Each key is a
    /// mutation, so that who watches can tell which ones it has seen.
    pub fn expire_due(&mut self, limit: usize) -> usize {
        self.sweep_pages(limit);
        let mut removed = 0;
        while removed < limit {
            let Some((deadline, _)) = self.deadlines.first() else {
                break;
            };
            if *deadline > self.clock {
                break;
            }
            self.work.touch(0);
            let (deadline, key) = self.deadlines.first().cloned().expect("first() saw it just now");
            self.move_deadline(&key, deadline, NEVER);
            self.remove_expired(&key);
            removed += 1;
        }
        while removed < limit
            && let Some(key) = self.next_leased_dead()
        {
            removed += 1;
            self.work.touch(0);
            if let Some(key) = key {
                self.expire_leased(&key);
            }
        }
        removed
    }

    /// Removes a key whose lease has ended.
    pub(in crate::kv) fn expire_leased(&mut self, key: &[u8]) {
        match self.records.get(key).map(|record| record.deadline) {
            Some(deadline) => {
                self.move_deadline(key, deadline, NEVER);
                self.remove_expired(key);
            }
            // Nothing but a snapshot from elsewhere attaches a key that isn't there.
            None => self.leases.detach(key),
        }
    }

    /// Takes the record of a dead key out, which is in no list of deadlines any more. One mutation.
    fn remove_expired(&mut self, key: &[u8]) {
        self.take_out(key).expect("each deadline has its record");
        self.expired += 1;
        self.revision = self.revision.next();
        self.log_change(ChangeKind::Expired, key, b"", None);
    }

    /// Brings near what commands on these keys will need; see [`limits::WARMED_KEYS`].
    pub(in crate::kv) fn warm(&self, keys: &[&[u8]]) {
        self.records.warm(keys);
    }

    /// The same for keys that are about to be deleted.
    pub(in crate::kv) fn warm_to_delete(&self, keys: &[&[u8]]) {
        self.records.warm_to_remove(keys);
    }

    /// How many keys were brought near.
    #[cfg(test)]
    pub(in crate::kv) fn warmed(&self) -> usize {
        self.records.warmed.get()
    }

    /// The living key's item.
    pub fn get(&self, key: &[u8]) -> Option<Item<'_>> {
        let item = self.peek(key)?;
        self.work.add(item.value.len());
        Some(item)
    }

    /// The same for who looks at no byte of the value.
    #[inline]
    fn peek(&self, key: &[u8]) -> Option<Item<'_>> {
        self.work.touch(0);
        let record = self.find(&self.locate(key));
        self.lookups[usize::from(record.is_some())].update(|count| count + 1);
        record.map(item)
    }

    /// The number of the last mutation of a living key, 0 for one that does not exist.
    pub fn revision_of(&self, key: &[u8]) -> Revision {
        self.peek(key).map_or(Revision::ZERO, |item| item.revision)
    }

    /// The length of a living key's value in bytes, 0 for one that does not exist.
    pub fn length_of(&self, key: &[u8]) -> usize {
        self.peek(key).map_or(0, |item| item.value.len())
    }

    /// Whether the key lives.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.peek(key).is_some()
    }

    /// The living keys from `start` on, in order. Passes any number of dead ones at once: a command
    /// takes [`walk_from`](Store::walk_from), and counts them.
    pub fn iter_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Item<'a>)> + use<'a> {
        self.walk_from(start).filter_map(|(key, item)| Some((key, item?)))
    }

    /// The keys that are stored from `start` on, in order; a dead one has no item.
    pub fn walk_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<Item<'a>>)> + use<'a> {
        let database = self.scope().database;
        self.records
            .iter_from(&self.locate(start))
            .map_while(move |record| self.seen(database, record))
    }

    /// The keys that are stored below `end` (all, where it is empty), from the last one down; a
    /// dead one has no item.
    pub fn walk_down_from<'a>(
        &'a self,
        end: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<Item<'a>>)> + use<'a> {
        let database = self.scope().database;
        self.records
            .iter_down_from(self.upper_bound(end).as_deref())
            .map_while(move |record| self.seen(database, record))
    }

    fn seen<'a>(
        &self,
        database: u8,
        record: RecordRef<'a>,
    ) -> Option<(&'a [u8], Option<Item<'a>>)> {
        self.work.touch(0);
        let (space, key) = self.split(record.key);
        (space == database).then(|| (key, self.is_alive(record).then(|| item(record))))
    }

    /// The first key of the page that a cursor of SCAN stands for: that of the first page for 0,
    /// and for one whose key has gone, unless this node still remembers that one. Nodes may differ in
    /// what they remember: where it `is_logged` that doesn't count.
    pub fn scan_start(&self, cursor: u64, is_logged: bool) -> &[u8] {
        let gone = || if is_logged { None } else { self.records.gone_key_at(cursor) };
        self.records
            .key_at(cursor)
            .or_else(gone)
            .and_then(|key| self.name_of(key))
            .unwrap_or_default()
    }

    /// The cursor of a page that begins with this key, if a page may.
    pub fn scan_cursor(&self, key: &[u8]) -> Option<u64> {
        self.records.cursor_of(&self.locate(key))
    }

    /// What a living key takes of [`used_bytes`](Store::used_bytes).
    pub fn bytes_of(&self, key: &[u8]) -> Option<usize> {
        let item = self.get(key)?;
        let deadline = item.deadline.map_or(0, |_| DEADLINE_BYTES + key.len());
        Some(RECORD_BYTES + key.len() + item.value.len() + deadline)
    }

    /// Gives the key a value and a deadline (or none), whatever it had before. One mutation, also
    /// if the deadline is already past and the key is gone at once; and one before it if the key
    /// was dead and not yet removed.
    pub fn set(&mut self, key: &[u8], value: &[u8], deadline: Option<ClusterTime>) -> Revision {
        self.work.touch(value.len());
        let given = self.reported(deadline);
        let deadline = deadline.unwrap_or(NEVER);
        if deadline <= self.clock {
            if !self.delete(key) {
                self.revision = self.revision.next();
            }
            return self.revision;
        }
        let is_new = self.put(&self.locate(key), value, deadline, 0);
        let detail = Detail { database: self.scope().database, is_special: false, is_new };
        self.log_detailed(ChangeKind::Set, detail, key, value, given);
        self.revision
    }

    /// Writes a record under its stored key, at a new revision that is tagged with `flag`. Returns
    /// whether the key was missing or expired.
    #[inline(always)]
    fn put(&mut self, key: &[u8], value: &[u8], deadline: ClusterTime, flag: u64) -> bool {
        self.remember(key);
        let next = self.revision.next();
        let record = RecordRef { key, value, revision: Revision(next.0 | flag), deadline };
        match self.records.known(key).map_or_else(|| self.records.insert(record), Err) {
            Ok(()) => {
                self.revision = next;
                self.count_new(record);
                true
            }
            Err(place) => self.replace(place, record),
        }
    }

    /// Gives the record at this place another value and deadline; its revision is the next one, or
    /// the one after if the record had expired. Returns whether it had.
    #[inline]
    fn replace(&mut self, place: Handle, record: RecordRef<'_>) -> bool {
        let RecordRef { key, value, deadline, .. } = record;
        if self.counts.collections > 0 || record.is_collection() {
            self.replace_root(place, Some(record));
        }
        let before = self.records.at(place);
        let (value_before, deadline_before) = (before.value.len(), before.deadline);
        let is_captured = self.is_captured(before);
        let has_expired = !self.is_alive(before);
        if has_expired {
            self.revision = self.revision.next();
            self.log_change(ChangeKind::Expired, key, b"", None);
        }
        self.revision = self.revision.next();
        // As a rule the new value takes the old one's memory, or is no smaller than what is freed.
        let is_freed = value_before >= limits::BURIED_VALUE_BYTES && value.len() < value_before / 2;
        if is_captured || is_freed {
            let record = self.records.take_value(place);
            self.let_go(key, record);
        }
        self.records.overwrite(
            place,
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

    /// Appends to the living key's value and keeps its deadline, or makes the key. Returns the
    /// value's new length. One mutation.
    pub fn append(&mut self, key: &[u8], tail: &[u8]) -> usize {
        let (name, key) = (key, &*self.locate(key));
        self.remember(key);
        let Some(place) = self.living(key) else {
            self.set(name, tail, None);
            return tail.len();
        };
        self.work.touch(tail.len());
        let record = self.records.at(place);
        let length = record.value.len() + tail.len();
        if let Some(capture) = &mut self.capture {
            capture.record_changes(record);
        }
        self.revision = self.revision.next();
        self.records.append(place, tail, self.revision);
        self.leases.detach(key);
        self.content_bytes += tail.len();
        self.log_change(ChangeKind::Appended, key, tail, None);
        length
    }

    /// Puts `patch` into the key's value, behind zeros where that is shorter, and keeps its deadline;
    /// or makes the key. Returns the value's new length. One mutation, and to everybody the same as
    /// to set the whole value, but for the time that it takes where that is large.
    pub fn patch(&mut self, key: &[u8], offset: usize, patch: &[u8]) -> usize {
        let (name, key) = (key, &*self.locate(key));
        self.remember(key);
        let place = self.living(key);
        let length_before = place.map_or(0, |place| self.records.at(place).value.len());
        let length = length_before.max(offset + patch.len());
        let next = self.revision.next();
        if let Some(place) = place.filter(|place| !self.is_captured(self.records.at(*place)))
            && self.records.patch(place, offset, patch, next)
        {
            self.work.touch(length);
            self.revision = next;
            self.leases.detach(key);
            self.content_bytes += length - length_before;
            let RecordRef { value, deadline, .. } = self.records.at(place);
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
        let before = place.map(|place| self.records.at(place));
        let mut value = before.map_or(Vec::new(), |record| record.value.to_vec());
        value.resize(length, 0);
        value[offset..offset + patch.len()].copy_from_slice(patch);
        let deadline = before.and_then(|record| known_deadline(record.deadline));
        self.set(name, &value, deadline);
        length
    }

    /// Gives a living key another deadline, or none. One mutation; a deadline that is already past
    /// deletes the key. `false`, and nothing done, if there is no such key.
    pub fn set_deadline(&mut self, key: &[u8], deadline: Option<ClusterTime>) -> bool {
        let (name, key) = (key, &*self.locate(key));
        self.remember(key);
        let Some(place) = self.living(key) else {
            return false;
        };
        let given = self.reported(deadline);
        let deadline = deadline.unwrap_or(NEVER);
        if deadline <= self.clock {
            return self.delete(name);
        }
        self.revision = self.revision.next();
        let record = self.records.at(place);
        if let Some(capture) = &mut self.capture {
            capture.record_changes(record);
        }
        let before = record.deadline;
        self.records.set_deadline(
            place,
            Revision(self.revision.0 | record.revision.0 & COLLECTION),
            deadline,
        );
        self.move_deadline(key, before, deadline);
        self.log_change(ChangeKind::Deadline, key, b"", given);
        true
    }

    /// Deletes a living key: one mutation. `false`, and nothing done, if there is none.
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

    /// A mutation that changes no key; its number names what is no key.
    pub(in crate::kv) fn take_revision(&mut self) -> Revision {
        self.revision = self.revision.next();
        self.revision
    }

    /// The client sessions.
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Lets a message take its place among the changes. No mutation.
    pub(in crate::kv) fn publish(&mut self, channel: &[u8], message: &[u8], is_sharded: bool) {
        self.log_detailed(
            ChangeKind::Message,
            Detail { is_special: is_sharded, ..Detail::default() },
            channel,
            message,
            None,
        );
    }

    /// Deletes every key: one mutation, or none where nothing was stored.
    pub fn clear(&mut self) {
        self.clear_with(Detail::default());
    }

    fn clear_with(&mut self, detail: Detail) {
        self.work.touch(0);
        if self.stored() > 0 {
            self.work.add(CLEARED_BYTES);
            self.revision = self.revision.next();
            self.log_detailed(ChangeKind::Cleared, detail, b"", b"", None);
        }
        let kept: Vec<_> = self
            .records
            .iter_from(&scope::qualify(scope::USERS, b""))
            .take_while(|_| self.has_spaces())
            .map(|record| (record.key.to_vec(), record.value.to_vec()))
            .collect();
        if self.undo.is_some() {
            self.remember_all();
        }
        self.counts = spaces::Counts::default();
        let mut records = std::mem::take(&mut self.records);
        if let Some(capture) = &mut self.capture {
            records = capture.all_left(records);
        }
        let deadlines = std::mem::take(&mut self.deadlines);
        self.bury_all(records, deadlines);
        self.graveyard.bury_pieces(self.leases.detach_all());
        self.content_bytes = 0;
        for (key, value) in kept {
            self.work.touch(value.len());
            self.put(&key, &value, NEVER, 0);
        }
    }

    /// How many records are stored, those of dead keys included: the same on every node.
    pub fn stored(&self) -> usize {
        self.records.len()
    }

    #[inline]
    fn is_alive(&self, record: RecordRef<'_>) -> bool {
        record.deadline > self.clock && !self.leases.is_dead(record.key, self.clock)
    }

    /// Where the record of a living key is, which is about to change.
    fn living(&mut self, key: &[u8]) -> Option<Handle> {
        self.records.seek(key).filter(|place| self.is_alive(self.records.at(*place)))
    }

    /// Takes a record out, living or dead, without a revision.
    fn remove(&mut self, key: &[u8]) {
        if let Some(deadline) = self.take_out(key) {
            self.move_deadline(key, deadline, NEVER);
        }
    }

    /// The same, but for its place in the list of deadlines. Returns that deadline.
    fn take_out(&mut self, key: &[u8]) -> Option<ClusterTime> {
        self.remember(key);
        let place = self.records.unlink(key)?;
        self.count_key(key, -1, 0);
        if self.counts.collections > 0 {
            self.replace_root(place, None);
        }
        let record = self.records.at(place);
        let (length, deadline, is_captured) =
            (record.value.len(), record.deadline, self.is_captured(record));
        self.content_bytes -= key.len() + length;
        self.leases.detach(key);
        // Nobody keeps it: there may be thousands of them in one command.
        if !is_captured && length < limits::BURIED_VALUE_BYTES {
            self.records.free(place);
        } else {
            let record = self.records.take(place);
            self.let_go(key, record);
        }
        Some(deadline)
    }

    /// Keeps `deadlines` in step with a record whose deadline changed.
    fn move_deadline(&mut self, key: &[u8], before: ClusterTime, after: ClusterTime) {
        if before == after {
            return;
        }
        self.count_key(key, 0, isize::from(after != NEVER) - isize::from(before != NEVER));
        if before != NEVER {
            let was_there = self.deadlines.remove(&(before, Box::from(key)));
            assert!(was_there, "each record with a deadline is in the set");
            self.content_bytes -= key.len();
        }
        if after != NEVER {
            self.deadlines.insert((after, Box::from(key)));
            self.content_bytes += key.len();
        }
    }
}

fn item(record: RecordRef<'_>) -> Item<'_> {
    let value = if record.is_collection() { &[] } else { record.value };
    Item { value, revision: untagged(record.revision), deadline: known_deadline(record.deadline) }
}

//! The store's databases and internal records. [`scope`] defines their key layout, which applies
//! from command set 3 on.

use std::borrow::Cow;
use std::sync::Arc;

use raftkv_base::limits;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::types::{ClusterTime, LeaseId, Revision};
use raftkv_commands::Scope;
use raftkv_proto::notify::NotifyFlags;
use smallvec::SmallVec;

use super::Store;
use crate::engine::record::{NEVER, Record, RecordRef, known_deadline};
use crate::state::history::{ChangeKind, Detail};
use crate::state::scope;
use crate::state::user::{User, Users};

/// Record counts, maintained on every write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Counts {
    /// Keys and keys with a TTL per space. Those of database 0 are the remainder.
    spaces: [(usize, usize); scope::SPACES],
    pub(crate) collections: usize,
    /// The size of the keys that have a TTL.
    pub(crate) expiring_key_bytes: usize,
    /// The hashes with field deadlines in each database.
    pub(crate) expiring_hashes: [usize; limits::DATABASES as usize],
}

impl Default for Counts {
    fn default() -> Counts {
        Counts {
            spaces: [(0, 0); _],
            collections: 0,
            expiring_key_bytes: 0,
            expiring_hashes: [0; _],
        }
    }
}

impl Counts {
    #[inline]
    pub(crate) fn add(&mut self, space: u8, keys: isize, expiring: isize) {
        if space > 0
            && let Some(count) = self.spaces.get_mut(usize::from(space))
        {
            *count = (count.0.wrapping_add_signed(keys), count.1.wrapping_add_signed(expiring));
        }
    }
}

const KEYSPACE_EVENTS: &[u8] = b"notify-keyspace-events";

/// Keys removed for a migration, with their records and leases.
type Displaced = Vec<(Vec<u8>, Record, Option<LeaseId>)>;

impl Store {
    /// Whether the active command set divides the keys into spaces.
    pub(super) fn has_spaces(&self) -> bool {
        self.command_set.has_spaces()
    }

    pub(crate) fn scope(&self) -> Scope {
        self.scope.get()
    }

    /// Switches to `scope`. Returns the previous scope, which the caller must restore.
    pub fn enter(&self, scope: Scope) -> Scope {
        self.scope.replace(scope)
    }

    /// Runs `read` in `scope`, then restores the previous scope.
    pub fn within<T>(&self, scope: Scope, read: impl FnOnce() -> T) -> T {
        let outer = self.enter(scope);
        let result = read();
        self.enter(outer);
        result
    }

    /// The stored form of a key of the selected database.
    #[inline]
    pub fn locate<'a>(&self, key: &'a [u8]) -> Cow<'a, [u8]> {
        if self.has_spaces() { scope::qualify(self.scope().database, key) } else { key.into() }
    }

    /// Splits a stored key into its space and its name.
    #[inline]
    pub fn split<'a>(&self, stored: &'a [u8]) -> (u8, &'a [u8]) {
        if self.has_spaces() { scope::split(stored) } else { (0, stored) }
    }

    /// The name of a stored key, if it is in the selected database.
    pub(crate) fn name_of<'a>(&self, stored: &'a [u8]) -> Option<&'a [u8]> {
        let (space, key) = self.split(stored);
        (space == self.scope().database).then_some(key)
    }

    /// The stored form of an exclusive range end. An empty `end` is the end of the selected
    /// database; `None` is the end of the store.
    pub(super) fn upper_bound<'a>(&self, end: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        match end {
            [] => self.has_spaces().then(|| scope::qualify(self.scope().database + 1, b"")),
            _ => Some(self.locate(end)),
        }
    }

    /// Looks up a live record by its stored key.
    #[inline]
    pub(super) fn find(&self, stored: &[u8]) -> Option<RecordRef<'_>> {
        self.records.get(stored).filter(|record| self.is_alive(*record))
    }

    /// Like [`Store::revision_of`], but takes a stored key and is not counted in the statistics.
    pub fn revision_of_stored(&self, stored: &[u8]) -> Revision {
        self.work.touch(0);
        self.find(stored).map_or(Revision::ZERO, |record| super::item(record).revision)
    }

    /// The numbers of keys and of keys with a TTL, including expired ones.
    pub(crate) fn count_in(&self, space: u8) -> (usize, usize) {
        let all = (self.records.len(), self.deadlines.len());
        match space {
            0 => {
                self.counts.spaces.iter().fold(all, |left, used| (left.0 - used.0, left.1 - used.1))
            }
            _ => self.counts.spaces[usize::from(space)],
        }
    }

    /// Adjusts the counts of keys and of keys with a TTL in the stored key's space.
    #[inline]
    pub(super) fn count_key(&mut self, stored: &[u8], keys: isize, expiring: isize) {
        self.counts.add(self.split(stored).0, keys, expiring);
    }

    /// Adds a newly inserted record to the sizes, counts and deadlines.
    #[inline]
    pub(super) fn count_new(&mut self, record: RecordRef<'_>) {
        self.content_bytes += record.key.len() + record.value.len();
        if record.is_collection() {
            self.count_new_root(record);
        }
        self.count_key(record.key, 1, 0);
        self.move_deadline(record.key, NEVER, record.deadline);
    }

    /// Adds a change of a stored key to the history.
    #[inline]
    pub(super) fn log_change(
        &mut self,
        kind: ChangeKind,
        stored: &[u8],
        value: &[u8],
        deadline: Option<ClusterTime>,
    ) {
        let (database, key) = self.split(stored);
        self.log_detailed(kind, Detail { database, ..Detail::default() }, key, value, deadline);
    }

    /// Adds a change to the history at the current revision, unless a savepoint is open.
    #[inline]
    pub(super) fn log_detailed(
        &mut self,
        kind: ChangeKind,
        detail: Detail,
        key: &[u8],
        value: &[u8],
        deadline: Option<ClusterTime>,
    ) {
        if self.undo.is_none() {
            // The work budget then bounds how much one slice adds to the history.
            if self.command_set.has_unbounded_transactions() {
                self.work
                    .add(key.len() + if kind == ChangeKind::Message { value.len() } else { 0 });
            }
            self.history.push_detailed((kind, detail), self.revision, key, value, deadline);
        }
    }

    /// Reports the flush that took the current revision.
    pub(super) fn log_flush(&mut self, detail: Detail) {
        self.last_flush = Some((self.revision, detail.is_special.then_some(detail.database)));
        self.log_detailed(ChangeKind::Cleared, detail, b"", b"", None);
    }

    /// Whether a live import is in progress.
    #[inline]
    pub fn is_mirror(&self) -> bool {
        self.counts.spaces[usize::from(scope::MIRROR)].0 > 0
    }

    /// The Unix time in milliseconds up to which a continuous backup last reported to be complete.
    pub(crate) fn backup_time(&self) -> Option<u64> {
        let record = self.records.get(&scope::prefix(scope::BACKUP)).filter(|_| self.has_spaces());
        record?.value.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// How far that backup was behind when it reported.
    pub(crate) fn backup_lag_ms(&self) -> Option<u64> {
        let key = scope::qualify(scope::BACKUP, scope::BACKUP_LAG);
        let record = self.records.get(&key).filter(|_| self.has_spaces());
        record?.value.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// The Unix time in milliseconds at which a continuous backup last found a gap.
    pub(crate) fn backup_gap_time(&self) -> Option<u64> {
        let record = self.records.get(&scope::prefix(scope::BACKUP)).filter(|_| self.has_spaces());
        record?.value.get(8..)?.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Whether that backup cannot read its files. One byte then follows the times.
    pub(crate) fn is_backup_unread(&self) -> bool {
        let record = self.records.get(&scope::prefix(scope::BACKUP)).filter(|_| self.has_spaces());
        record.is_some_and(|record| record.value.len() % 8 == 1)
    }

    /// The replicated `notify-keyspace-events`, and the revision at which it was set.
    #[inline]
    pub(crate) fn keyspace_events(&self) -> (Revision, NotifyFlags) {
        let read = || {
            let record = self.records.get(&scope::qualify(scope::SETTINGS, KEYSPACE_EVENTS))?;
            let (revision, letters) = record.value.split_first_chunk()?;
            Some((Revision(u64::from_le_bytes(*revision)), NotifyFlags::parse(letters)?))
        };
        (self.count_in(scope::SETTINGS).0 > 0).then(read).flatten().unwrap_or_default()
    }

    /// The value includes the revision, because `FLUSHALL` gives the record a new one.
    pub(crate) fn set_keyspace_events(&mut self, flags: NotifyFlags) {
        let revision = self.revision.next().0.to_le_bytes();
        let value = [&revision, flags.to_string().as_bytes()].concat();
        self.set_internal(scope::SETTINGS, KEYSPACE_EVENTS, Some(&value));
    }

    /// Removes keys of any database, and returns whether all are empty now. Dropping all records at once
    /// is faster, but would take those of etcd's API too.
    pub(crate) fn flush_all_slice(&mut self) -> bool {
        if !self.has_etcd() {
            self.clear();
            return true;
        }
        let first_used =
            |store: &Store| (0..limits::DATABASES).find(|it| store.count_in(*it).0 > 0);
        let Some(database) = first_used(self) else { return true };
        self.remove_internal(database, b"", limits::EXPIRE_KEYS);
        let is_empty = first_used(self).is_none();
        if is_empty {
            self.take_revision();
            self.log_flush(Detail::default());
        }
        is_empty
    }

    /// Removes keys of the selected database, and returns whether it is empty now.
    pub(crate) fn flush_slice(&mut self) -> bool {
        let database = self.scope().database;
        let detail = Detail { database, is_special: true, ..Detail::default() };
        let is_alone = (0..limits::DATABASES).all(|it| it == database || self.count_in(it).0 == 0);
        if is_alone && !self.has_etcd() {
            self.clear_with(detail);
            return true;
        }
        let removed = self.remove_internal(database, b"", limits::EXPIRE_KEYS);
        let is_empty = self.count_in(database).0 == 0;
        if is_empty && removed > 0 {
            self.take_revision();
            self.log_flush(detail);
        }
        is_empty
    }

    /// The value of a record that clients cannot see.
    pub(crate) fn internal(&self, space: u8, key: &[u8]) -> Option<&[u8]> {
        self.work.touch(0);
        self.internal_record(space, key).map(|record| record.value)
    }

    /// The revision of a record that clients cannot see.
    pub(crate) fn internal_revision(&self, space: u8, key: &[u8]) -> Option<Revision> {
        self.internal_record(space, key).map(|record| record.revision)
    }

    /// Every script looks for its source in two spaces, of which one is usually empty. Finding that
    /// a key is missing would take a search of the tree.
    pub(in crate::state) fn internal_record(&self, space: u8, key: &[u8]) -> Option<RecordRef<'_>> {
        if self.has_spaces() && self.count_in(space).0 == 0 {
            return None;
        }
        // A script's digest fits, so that running it allocates no key.
        let mut stored = SmallVec::<u8, 64>::inline(scope::prefix(space));
        stored.extend_from_slice_copy(key);
        self.records.get(&stored)
    }

    /// The records of a space from `start` on, under their plain keys.
    pub(crate) fn internals<'a>(
        &'a self,
        space: u8,
        start: &[u8],
    ) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        self.records.iter_from(&scope::qualify(space, start)).map_while(move |record| {
            let (found, key) = self.split(record.key);
            (found == space).then_some(RecordRef { key, ..record })
        })
    }

    /// The live keys of a database from `start` on, each with its name and its deadline.
    pub(crate) fn live_records<'a>(
        &'a self,
        database: u8,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<ClusterTime>, RecordRef<'a>)> + use<'a> {
        let start = if self.has_spaces() { scope::qualify(database, start) } else { start.into() };
        let records = self.records.iter_from(&start).map_while(move |record| {
            let (space, name) = self.split(record.key);
            (space == database).then_some((name, super::item(record).deadline, record))
        });
        records.filter(|(.., record)| self.is_alive(*record))
    }

    /// Writes or removes a record that clients cannot see.
    pub(crate) fn set_internal(&mut self, space: u8, key: &[u8], value: Option<&[u8]>) {
        self.work.touch(value.map_or(0, <[u8]>::len));
        match value {
            Some(value) => _ = self.put(&scope::qualify(space, key), value, NEVER, 0),
            None => self.remove(&scope::qualify(space, key)),
        }
    }

    /// Removes up to `limit` records with a prefix, without notifications.
    pub(crate) fn remove_internal(&mut self, space: u8, prefix: &[u8], limit: usize) -> usize {
        let found = self
            .internals(space, prefix)
            .take(limit)
            .take_while(|record| record.key.starts_with(prefix));
        let keys: Vec<_> = found.map(|record| record.key.to_vec()).collect();
        keys.iter().for_each(|key| self.set_internal(space, key, None));
        keys.len()
    }

    pub fn users(&self) -> &Arc<Users> {
        &self.users
    }

    /// Writes or removes an ACL user, in both its record and the parsed table.
    pub(crate) fn set_user(&mut self, name: &str, user: Option<User>) {
        self.set_internal(
            scope::USERS,
            name.as_bytes(),
            user.as_ref().map(User::encode).as_ref().map(String::as_bytes),
        );
        Arc::make_mut(&mut self.users).set(name, user);
        self.batch_user.decision.take_if(|_| !is_on(Mutation::BatchUserIsDecidedOnce));
    }

    /// Applies [`EmptyPayload::PasswordRequired`](raftkv_proto::empty_payload::EmptyPayload). A
    /// command that has opened the default user in the meantime stays in force.
    pub(super) fn require_password(&mut self) {
        let user = self.users.default_user();
        if user.is_closed_only_by_file() {
            let closed = User { has_no_password: false, ..User::clone(user) };
            self.set_user(raftkv_commands::server::acl::DEFAULT, Some(closed));
        }
    }

    /// Rebuilds the parsed user table from the `USERS` space.
    pub(super) fn load_users(&mut self) {
        let mut users = Users::default();
        for record in self.internals(scope::USERS, b"") {
            users.set(&String::from_utf8_lossy(record.key), Some(User::decode(record.value)));
        }
        (self.users, self.batch_user.decision) = (Arc::new(users), None);
    }

    /// Removes the keys of earlier command sets that lie where the other spaces will be.
    pub(super) fn take_marked_keys(&mut self) -> Displaced {
        let marked =
            self.records.iter_down_from(None).take_while(|record| scope::is_marked(record.key));
        let displaced: Displaced = marked
            .map(|record| (record.key.to_vec(), record.to_record(), self.leases.of_key(record.key)))
            .collect();
        displaced.iter().for_each(|(key, ..)| self.remove(key));
        displaced
    }

    /// Writes displaced keys back in the new layout. They get new revisions, which a snapshot in
    /// progress relies on.
    pub(super) fn reinsert_displaced(&mut self, displaced: Displaced) {
        for (key, record, lease) in displaced {
            self.set(&key, &record.value, known_deadline(record.deadline));
            if let Some(lease) = lease {
                self.attach(&key, lease);
            }
        }
    }
}

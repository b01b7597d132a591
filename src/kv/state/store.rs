//! The store: ordered keys, each with a value, a revision and an optional deadline.
//!
//! Time comes from the log, never from a local clock. A key is invisible to every method once the
//! store's clock reaches its deadline.

mod cache;
mod compaction;
mod contents;
mod deadlines;
mod field_expiry;
mod lookup;
mod memory;
mod moves;
mod outline;
mod pages;
mod random;
mod recount;
mod roots;
mod savepoint;
mod snapshots;
mod spaces;
mod writes;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

pub use cache::{CacheKey, Survey, read_hash};
pub use compaction::Need;
pub use outline::Outline;
pub(crate) use pages::PageKey;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::{ClusterTime, CommandSet, Lineage, Revision};
use raftkv_commands::Scope;
use raftkv_proto::empty_payload::EmptyPayload;
use raftkv_proto::entry::Entry;
use raftkv_proto::wall_offset::WallOffset;
pub(crate) use roots::RootHeader;

use super::capture::Capture;
use super::contents::ContentsHash;
use super::creations::{Creations, KeyHash};
use super::history::{ChangeKind, Detail, History};
use super::leases::Leases;
use super::sessions::Sessions;
use super::uploads::Uploads;
use crate::engine::lazy_free::LazyFreeQueue;
use crate::engine::record::{NEVER, RecordRef, known_deadline, untagged};
use crate::engine::records::Records;
use crate::engine::reply_arena::ReplyArena;
use crate::engine::work::Work;
use crate::state::user::Users;

/// The memory that clearing even a one-key store frees, in bytes of [`Work`].
const CLEARED_BYTES: usize = 64 * 1024;

/// The cost of each expired key that DBSIZE skips, in bytes of [`Work`].
const SKIPPED_KEY_BYTES: usize = 8;

/// The overhead of a record beyond its key and value: header, padding, tree and index slots, and a
/// share of the pivots. The estimate is the same on every node.
pub(crate) const RECORD_BYTES: usize = 42;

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
    /// The revision after which it has started, or continued as a clone. A snapshot does not need it,
    /// because the history then starts later.
    first_revision: Revision,
    stream_ends: super::stream_ends::StreamEnds,
    /// Until when `CLIENT PAUSE` holds the cluster's writes.
    pub(crate) paused_until: ClusterTime,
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
    pub(crate) sessions: Sessions,
    pub(crate) leases: Leases,
    pub(crate) creations: Creations,
    /// A savepoint does not cover it, so a trial must not change it.
    pub(crate) uploads: Uploads,
    work: Work,
    pub(crate) reply_arena: ReplyArena,
    /// The version whose rules commands follow.
    command_set: CommandSet,
    pub wall_offset: WallOffset,
    /// The limit on [`Store::used_bytes`] that was logged last; 0 means none.
    pub memory_limit: u64,
    /// The lowest default memory limit of any voter that was logged last; 0 means none.
    pub default_limit: u64,
    /// Whether a chained pop would run now; see `Scope::is_chained`.
    pub(crate) continues_chain: bool,
    pub(crate) batch_user: super::batch_user::BatchUser,
    /// The cluster in whose favour this one is fenced.
    pub fenced_for: Option<Lineage>,
    /// The same for the last fence that was lifted. This cluster no longer yields to that one.
    pub(crate) unfenced_from: Option<Lineage>,
    /// The cluster's lineage if it began with the data of another, or else zero.
    pub(crate) copy_lineage: Lineage,
    pub cache: cache::Cache,
    /// Lookups that missed and that hit. Statistics, not replicated state.
    lookups: [Cell<u64>; 2],
    expired: u64,
    /// The revision of the last flush, and its database unless it emptied all. Not replicated, and
    /// not restored by a rollback.
    pub(crate) last_flush: Option<(Revision, Option<u8>)>,
    /// The scope of the running command. Keys are looked up in its database.
    scope: Cell<Scope>,
    counts: spaces::Counts,
    /// Whether the last root written created its key. Cleared when its event is logged.
    is_root_new: bool,
    /// Parsed from the records of the `USERS` space.
    users: Arc<Users>,
    undo: Option<Box<savepoint::Savepoint>>,
    pub scripts: super::scripts::Environment,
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
    pub(crate) fn expiry_clock(&self) -> ClusterTime {
        if self.is_mirror() { ClusterTime(0) } else { self.clock }
    }

    /// Advances the clock to `time`. The clock never goes back, which would revive expired keys. It
    /// also never reaches `NEVER`, which would expire keys that have no deadline.
    pub fn advance_clock(&mut self, time: ClusterTime) {
        self.clock = self.clock.max(time.min(NEVER.prev()));
    }

    /// Moves to an entry's time, and expires keys, leases and sessions.
    pub(crate) fn begin_entry(&mut self, entry: &Entry, is_new_term: bool) {
        if self.undo.is_none() {
            self.history.begin_entry(entry.index);
        }
        self.commit();
        self.continues_chain = false;
        if entry.kind == raftkv_proto::entry::EntryKind::Batch {
            self.batch_user.state(raftkv_proto::batch::user_of(&entry.payload));
        }
        self.credit_leases(entry, is_new_term);
        let before = self.clock;
        self.advance_clock(entry.time);
        self.wall_offset.apply(entry);
        match EmptyPayload::of(entry) {
            Some(EmptyPayload::Pause(until)) => self.paused_until = until,
            Some(EmptyPayload::PasswordRequired) => self.require_password(),
            Some(EmptyPayload::Fence(other)) if self.unfenced_from != Some(other) => {
                self.fenced_for.get_or_insert(other);
            }
            Some(payload) => self.apply_memory_decision(payload),
            None => {}
        }
        self.sweep_if_idle(entry);
        self.expire_due(limits::EXPIRE_KEYS);
        if self.has_etcd() {
            self.maintain_etcd();
        }
        self.sessions.expire(self.clock);
        self.sessions.free_idle_replies(before, self.clock);
    }

    /// The Unix time in milliseconds at which the cluster clock shows `time`.
    pub fn unix_time(&self, time: ClusterTime) -> u64 {
        time.0.saturating_add_signed(self.wall_offset.ms.saturating_neg())
    }

    /// What the cluster clock shows at a Unix time in milliseconds.
    pub(crate) fn cluster_time(&self, unix_ms: i64) -> i64 {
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
    pub fn sizes(&self) -> limits::Sizes {
        if self.command_set.has_large_values() {
            self.uploads.sizes()
        } else {
            limits::Sizes::basic()
        }
    }

    #[inline]
    pub fn uploads(&self) -> &Uploads {
        &self.uploads
    }

    /// The size of the largest record if that exceeds [`limits::VALUE_BYTES`], or else 0.
    pub fn largest_value_bytes(&self) -> usize {
        self.records.largest_value_bytes()
    }

    /// Activates the command set `set`.
    pub(crate) fn raise(&mut self, set: CommandSet) {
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

    /// The numbers of lookups that missed and that hit.
    pub fn lookups(&self) -> [u64; 2] {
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

    /// Recent changes in revision order.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Sets the history's size limit, which is lower if no client subscribes to changes.
    pub(crate) fn bound_history(&mut self, has_subscribers: bool) {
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

    pub(crate) fn history_mut(&mut self) -> &mut History {
        &mut self.history
    }

    /// Records in the history that the changes so far form a state that clients can observe.
    #[inline]
    pub(crate) fn commit(&mut self) {
        if self.undo.is_none() {
            self.history.commit(self.revision);
        }
    }

    /// Attributes the following changes to the command with this code.
    pub(crate) fn begin_command(&mut self, code: u16) {
        self.history.begin(code);
    }

    /// Consumes a revision without changing a key, for use as a unique ID.
    pub(crate) fn take_revision(&mut self) -> Revision {
        self.revision = self.revision.next();
        self.revision
    }

    /// Records that a stream gets an entry after the ID `last`, unless this is a trial.
    pub(crate) fn note_stream_end(&mut self, key: &[u8], last: u128) {
        if self.undo.is_none() {
            self.stream_ends.note_addition((self.scope().database, key), self.clock, last);
        }
    }

    pub(crate) fn first_revision(&self) -> Revision {
        self.first_revision
    }

    /// Starts the revisions of an empty store or of a clone after this one.
    pub(crate) fn start_after(&mut self, revision: Revision) {
        (self.revision, self.first_revision) = (revision, revision);
    }

    /// Whether this store has skipped a revision at its start, so that it is from another cluster.
    pub fn has_skipped(&self, revision: Revision) -> bool {
        (Revision(1)..self.first_revision).contains(&revision)
    }

    pub(crate) fn note_lineage(&mut self, own: Lineage) {
        self.copy_lineage = if own.is_restored() { own } else { Lineage::ZERO };
    }

    /// Leaves the revisions up to this one unused.
    pub(crate) fn skip_to_revision(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    /// Whether any of these stored keys may have been created after `revision`.
    pub fn may_have_created(&self, revision: Revision, keys: &[impl AsRef<[u8]>]) -> bool {
        if keys.is_empty() {
            return false;
        }
        let mut hashes: Vec<_> = keys.iter().map(|key| KeyHash::of(key.as_ref())).collect();
        hashes.sort_unstable();
        self.work().add(size_of::<KeyHash>() * self.creations.count_after(revision));
        !self.command_set.tracks_creations() || self.creations.may_include(revision, &hashes)
    }

    /// How many creations of keys are remembered for `WATCH`. It is the same on every node.
    pub fn recent_creations(&self) -> usize {
        self.creations.count_after(Revision::ZERO)
    }

    /// The client sessions.
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Adds a published message to the change history. Uses no revision.
    pub(crate) fn publish(&mut self, channel: &[u8], message: &[u8], is_sharded: bool) {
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

    /// The number of stored records, including expired ones. It is the same on every node.
    pub fn stored(&self) -> usize {
        self.records.len()
    }

    #[inline]
    fn is_alive(&self, record: RecordRef<'_>) -> bool {
        record.deadline > self.expiry_clock() && !self.leases.is_dead(record.key, self.clock)
    }
}

fn item(record: RecordRef<'_>) -> Item<'_> {
    let value = if record.is_collection() { &[] } else { record.value };
    Item { value, revision: untagged(record.revision), deadline: known_deadline(record.deadline) }
}

//! Recent changes in revision order, for watches, notifications and client tracking.
//!
//! Every node derives the same changes from the log. The history is excluded from snapshots and the
//! digest, and restarts after a snapshot is installed.
//!
//! A [`Position`] is valid only on one node. To resume on another, a subscriber has a `Cursor`.
//! Messages use no revision, so each is numbered by its log entry and its order in that entry. The
//! number is stored in place of a deadline.
//!
//! A *commit* is a revision at which a command of the log has ended, or at which all keys with one
//! deadline have been removed. Clients can observe the store only there. Each change records the last
//! commit before it, so that a watcher finds the commits without looking back.

mod large_values;
mod remnants;

use std::collections::VecDeque;

use byteorder::{ByteOrder, LittleEndian};
use large_values::LargeValues;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::{recount, steps};
use raftkv_base::types::{ClusterTime, LogIndex, Revision};
use raftkv_proto::batch::NEVER_LOGGED;
use raftkv_proto::proxy::Cursor;
use remnants::Remnants;
pub use remnants::Retained;

/// What happened to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeKind {
    /// The key was given this value and optional deadline.
    Set,
    /// The value was appended. The full value is omitted, so appending to a large one stays cheap.
    Appended,
    /// The key's deadline was changed or removed.
    Deadline,
    /// The key was deleted.
    Deleted,
    /// The key expired and was removed.
    Expired,
    /// Every key was deleted.
    Cleared,
    /// A message was published to the channel that the key names. It shares the revision of the
    /// previous change.
    Message,
}

/// The stored kind of a `Set` that created its key.
const CREATED: u8 = 7;

const KINDS: [ChangeKind; 8] = [
    ChangeKind::Set,
    ChangeKind::Appended,
    ChangeKind::Deadline,
    ChangeKind::Deleted,
    ChangeKind::Expired,
    ChangeKind::Cleared,
    ChangeKind::Message,
    ChangeKind::Set,
];

/// One change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Change<'a> {
    /// The mutation's unique revision.
    pub revision: Revision,
    /// What happened.
    pub kind: ChangeKind,
    /// The code of the command that made the change. Meaningless for an expiry.
    pub command: u16,
    /// The key, or empty for `Cleared`.
    pub key: &'a [u8],
    /// The value or the appended bytes; otherwise empty.
    pub value: &'a [u8],
    /// When the key expires, as a Unix time in milliseconds. Only for `Set` and `Deadline`.
    pub deadline: Option<ClusterTime>,
}

/// Attributes of a change that [`Change`] has no fields for.
#[derive(Debug, Default, Clone, Copy)]
pub struct Detail {
    pub database: u8,
    /// A `Set` is an event of a collection, named by its value; a `Cleared` affects only this
    /// database; a `Message` is for a shard channel; a `Deleted` is an eviction.
    pub is_special: bool,
    /// A `Set` created its key.
    pub is_new: bool,
    /// The change's value is only a reference for [`History::large_value`]. The history sets this.
    pub is_large: bool,
    /// The last commit before the change. The history sets this.
    pub after_commit: Revision,
}

/// What makes keys expire together.
#[derive(Clone, Copy)]
pub(crate) enum Expiry {
    Deadline,
    Lease,
}

/// A position between two changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Position {
    chunk: u64,
    offset: usize,
}

impl Position {
    /// A position after all present and future changes.
    pub const END: Position = Position { chunk: u64::MAX, offset: usize::MAX };
}

/// Consecutive changes in one allocation.
#[derive(Clone, Debug)]
struct Chunk {
    /// The newest change in it.
    last: Revision,
    /// The last message number before the next chunk, or the highest possible one if there is none.
    last_message: u64,
    bytes: Vec<u8>,
    /// How much of that is messages.
    message_bytes: usize,
}

/// A bounded log of recent changes.
#[derive(Clone, Debug)]
pub struct History {
    chunks: VecDeque<Chunk>,
    /// The sequence number of the first chunk.
    first: u64,
    bytes: usize,
    /// The size of the messages in the chunks.
    message_bytes: usize,
    remnants: Remnants,
    large: LargeValues,
    /// The size limit in bytes.
    max_bytes: usize,
    /// See [`History::defer_eviction`].
    defers_eviction: bool,
    /// An evicted chunk's memory, so that a steady load allocates nothing.
    spare: Option<Vec<u8>>,
    /// Changes up to this revision have been dropped.
    floor: Revision,
    /// So have the messages of that revision up to this number.
    message_floor: u64,
    /// The next message has a higher number.
    last_message: u64,
    /// The code of the running command.
    command: u16,
    /// The commit that the next change follows.
    commit: Revision,
    /// For each [`Expiry`], whether only a part of the keys that have expired together is removed.
    is_partial: [bool; 2],
}

/// The header before a change's key and value: kind, command, revision, deadline, the distance from
/// the last commit, and two lengths.
const HEADER_BYTES: usize = 1 + 2 + 8 + 8 + 4 + 4 + 4;

/// The bit of the stored key length that holds [`Detail::is_large`].
const LARGE_BIT: u32 = 1 << 31;

/// Means "no deadline", as in the store.
const NO_DEADLINE: u64 = u64::MAX;

/// The messages of the entry at `index` have numbers above this one.
fn messages_before(index: LogIndex) -> u64 {
    index.0 << 24
}

impl Default for History {
    fn default() -> History {
        History {
            chunks: VecDeque::new(),
            first: 0,
            bytes: 0,
            message_bytes: 0,
            remnants: Remnants::default(),
            large: LargeValues::default(),
            max_bytes: scaled(limits::HISTORY_BYTES),
            defers_eviction: false,
            spare: None,
            floor: Revision::ZERO,
            message_floor: 0,
            last_message: 0,
            command: 0,
            commit: Revision::ZERO,
            is_partial: [false; 2],
        }
    }
}

impl History {
    /// Creates an empty history that starts after the entry at `index`, which ends at `revision`.
    pub(crate) fn starting_after(index: LogIndex, revision: Revision) -> History {
        let mut history = History::default();
        history.begin_entry(index.next());
        history.forget(revision);
        history
    }

    /// Numbers the following messages as those of the entry at `index`.
    pub(crate) fn begin_entry(&mut self, index: LogIndex) {
        self.last_message = self.last_message.max(messages_before(index));
    }

    /// Attributes the following changes to this command.
    pub(crate) fn begin(&mut self, command: u16) {
        self.command = command;
    }

    /// Records that the store is between two commands at `revision`.
    #[inline]
    pub(crate) fn commit(&mut self, revision: Revision) {
        self.commit = self.last_commit(revision);
    }

    /// Records whether the removal of expired keys has stopped inside a group that expired together.
    pub(crate) fn note_expiry(&mut self, expiry: Expiry, is_partial: bool) {
        self.is_partial[expiry as usize] = is_partial;
    }

    /// Whether the next commit waits for the removal of more expired keys.
    #[inline]
    pub(crate) fn is_amid_expiry(&self) -> bool {
        self.is_partial != [false; 2]
    }

    /// The last commit of a store that is between two commands at `revision`.
    #[inline]
    pub fn last_commit(&self, revision: Revision) -> Revision {
        if self.is_amid_expiry() { self.commit } else { revision }
    }

    /// Sets the size limit for future changes.
    pub fn bound(&mut self, max_bytes: usize) {
        self.max_bytes = max_bytes;
    }

    /// Sets what subscribers can still get of the changes that are evicted from now on.
    pub fn retain(&mut self, retained: Retained) {
        self.remnants.retained = retained;
    }

    /// Drops all changes up to `revision`. Positions stay ordered: the next change comes after
    /// every position returned so far.
    pub(crate) fn forget(&mut self, revision: Revision) {
        self.first += self.chunks.len() as u64;
        self.chunks.clear();
        self.large.clear();
        (self.bytes, self.message_bytes) = (0, 0);
        (self.floor, self.message_floor) = (revision, self.last_message);
        self.remnants.forget(self.first, Cursor { revision, message: self.last_message });
    }

    /// Appends a change, evicting the oldest ones if the history is over its limit.
    #[cfg(feature = "testing")]
    pub fn push(
        &mut self,
        kind: ChangeKind,
        revision: Revision,
        key: &[u8],
        value: &[u8],
        deadline: Option<ClusterTime>,
    ) {
        self.push_detailed((kind, Detail::default()), revision, key, value, deadline);
    }

    #[inline]
    pub(crate) fn push_detailed(
        &mut self,
        kind: (ChangeKind, Detail),
        revision: Revision,
        key: &[u8],
        value: &[u8],
        deadline: Option<ClusterTime>,
    ) {
        match value.len() > scaled(limits::LARGE_REPLY_BYTES) {
            true => self.push_large(kind, revision, key, value, deadline),
            false => self.append(kind, revision, key, value, deadline),
        }
    }

    #[inline(always)]
    fn append(
        &mut self,
        (kind, detail): (ChangeKind, Detail),
        revision: Revision,
        key: &[u8],
        value: &[u8],
        deadline: Option<ClusterTime>,
    ) {
        let needed = HEADER_BYTES + key.len() + value.len();
        if !self.has_space_for(needed) {
            self.last_message += u64::from(kind == ChangeKind::Message);
            return self.forget(revision);
        }
        let fits = |chunk: &Chunk| chunk.bytes.len() + needed <= chunk.bytes.capacity();
        if !self.chunks.back().is_some_and(fits) {
            self.begin_chunk(needed);
        }
        let command = if kind == ChangeKind::Expired { NEVER_LOGGED } else { self.command };
        let mut header = [0; HEADER_BYTES];
        let mut deadline = deadline.map_or(NO_DEADLINE, |time| time.0);
        if kind == ChangeKind::Message {
            self.last_message += 1;
            deadline = self.last_message;
        }
        let stored_kind = if detail.is_new { CREATED } else { kind as u8 };
        header[0] = stored_kind | u8::from(detail.is_special) << 3 | detail.database << 4;
        LittleEndian::write_u16(&mut header[1..3], command);
        LittleEndian::write_u64(&mut header[3..11], revision.0);
        LittleEndian::write_u64(&mut header[11..19], deadline);
        let distance = u32::try_from(revision.0.saturating_sub(self.commit.0)).unwrap_or(u32::MAX);
        LittleEndian::write_u32(&mut header[19..23], distance);
        let large_bit = if detail.is_large { LARGE_BIT } else { 0 };
        LittleEndian::write_u32(&mut header[23..27], key.len() as u32 | large_bit);
        LittleEndian::write_u32(&mut header[27..31], value.len() as u32);
        let chunk = self.chunks.back_mut().expect("a chunk was added above if needed");
        let is_new = chunk.last < revision || kind == ChangeKind::Message;
        assert!(is_new, "each change has a revision of its own");
        chunk.last = revision;
        if kind == ChangeKind::Message {
            chunk.message_bytes += needed;
            self.message_bytes += needed;
        }
        chunk.bytes.extend_from_slice(&header);
        chunk.bytes.extend_from_slice(key);
        chunk.bytes.extend_from_slice(value);
    }

    /// Whether a key's value of this size is copied.
    #[inline]
    pub(crate) fn would_keep(&self, key: &[u8], bytes: usize) -> bool {
        match bytes > scaled(limits::LARGE_REPLY_BYTES) {
            true => self.large.are_watched && self.has_space_for(bytes),
            false => self.has_space_for(HEADER_BYTES + key.len() + bytes),
        }
    }

    /// Whether a change of this size is recorded. It is not if there are no subscribers, and the
    /// next change would evict it.
    #[inline]
    fn has_space_for(&self, bytes: usize) -> bool {
        bytes <= self.max_bytes || self.max_bytes >= scaled(limits::HISTORY_BYTES)
    }

    /// Starts a chunk with space for `needed` bytes.
    fn begin_chunk(&mut self, needed: usize) {
        let capacity = needed.max(scaled(limits::HISTORY_CHUNK_BYTES));
        if let Some(newest) = self.chunks.back_mut() {
            newest.last_message = self.last_message;
        }
        let max_bytes = if self.defers_eviction { 4 * self.max_bytes } else { self.max_bytes };
        while self.bytes + capacity > max_bytes && !self.chunks.is_empty() {
            self.evict_oldest();
        }
        let spare = self.spare.take().filter(|bytes| bytes.capacity() == capacity);
        let mut bytes = spare.unwrap_or_else(|| Vec::with_capacity(capacity));
        bytes.clear();
        self.bytes += bytes.capacity();
        let last = self.chunks.back().map_or(self.floor, |chunk| chunk.last);
        self.chunks.push_back(Chunk { last, last_message: u64::MAX, bytes, message_bytes: 0 });
    }

    fn evict_oldest(&mut self) {
        let oldest = self.chunks.pop_front().expect("the caller has checked");
        // Messages have the same space in all, however many of them are in remnants.
        self.message_bytes -= oldest.message_bytes;
        let space = scaled(limits::HISTORY_BYTES).saturating_sub(self.message_bytes);
        self.remnants.add(self.first, &oldest, space);
        self.first += 1;
        (self.floor, self.message_floor) = (oldest.last, oldest.last_message);
        self.bytes -= oldest.bytes.capacity();
        self.spare = Some(oldest.bytes);
    }

    /// Lets the history grow to four times its limit, so that the caller can see the oldest changes
    /// before they go. It must then call [`History::evict_excess`] after each slice of work.
    pub fn defer_eviction(&mut self, defers: bool) {
        self.defers_eviction = defers;
    }

    #[inline]
    pub fn has_excess(&self) -> bool {
        self.bytes > self.max_bytes && self.chunks.len() > 1
    }

    /// Evicts the changes beyond the limit, and passes those of keys to `visit` first.
    pub fn evict_excess(&mut self, mut visit: impl FnMut(&Change<'_>, Detail)) {
        while self.has_excess() {
            let mut rest = &self.chunks[0].bytes[..];
            while let Some((change, length)) = read(rest) {
                if change.kind != ChangeKind::Message {
                    visit(&change, detail_of(rest));
                }
                rest = &rest[length..];
            }
            self.evict_oldest();
        }
        // A large change's memory is unlikely to fit the next one.
        self.spare.take_if(|bytes| bytes.capacity() > scaled(limits::HISTORY_CHUNK_BYTES));
    }

    /// The position before the oldest change.
    pub fn start(&self) -> Position {
        Position { chunk: self.first, offset: 0 }
    }

    /// Changes up to this revision have been dropped. A watch must start here or later.
    pub fn floor(&self) -> Revision {
        self.floor
    }

    /// The memory that the changes use, in bytes, without their large values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory that is kept for subscribers in addition, in bytes.
    pub fn remnant_bytes(&self) -> usize {
        self.remnants.bytes
    }

    /// The position after the newest change.
    pub fn end(&self) -> Position {
        match self.chunks.back() {
            Some(chunk) => Position {
                chunk: self.first + self.chunks.len() as u64 - 1,
                offset: chunk.bytes.len(),
            },
            None => Position { chunk: self.first, offset: 0 },
        }
    }

    /// The position after the last change up to `revision`. Returns `None` if later changes have
    /// been dropped.
    pub fn after_revision(&self, revision: Revision) -> Option<Position> {
        if revision < self.floor {
            return None;
        }
        let index = self.chunks.partition_point(|chunk| chunk.last <= revision);
        let Some(chunk) = self.chunks.get(index) else {
            return Some(self.end());
        };
        let mut offset = 0;
        while let Some((change, length)) = read(&chunk.bytes[offset..])
            && change.revision <= revision
        {
            offset += length;
        }
        Some(Position { chunk: self.first + index as u64, offset })
    }

    /// The position that a cursor from any node stands for. Returns `None` if something later
    /// that a subscriber could get has been dropped.
    pub fn after_cursor(&self, cursor: Cursor) -> Option<Position> {
        let is_passed = |revision, message| Cursor { revision, message } <= cursor;
        if !is_passed(self.floor, self.message_floor) {
            let is_retained = self.remnants.floor <= cursor;
            return is_retained.then(|| self.remnants.after_cursor(cursor).unwrap_or(self.start()));
        }
        let index = self.chunks.partition_point(|chunk| is_passed(chunk.last, chunk.last_message));
        let Some(chunk) = self.chunks.get(index) else { return Some(self.end()) };
        let mut offset = 0;
        while let Some((change, length)) = read(&chunk.bytes[offset..])
            && is_passed(change.revision, message_number(&chunk.bytes[offset..]))
        {
            offset += length;
        }
        Some(Position { chunk: self.first + index as u64, offset })
    }

    /// The cursor at a position that subscribers can still use. `revision` is the store's, and
    /// `next_entry` the first entry that is not completely applied.
    pub fn cursor_at(
        &self,
        mut position: Position,
        revision: Revision,
        next_entry: LogIndex,
    ) -> Cursor {
        assert!(self.has_for_subscribers(position), "a dropped position has no cursor");
        let Some(bytes) = self.next_retained(&mut position) else {
            return Cursor {
                revision,
                message: self.last_message.max(messages_before(next_entry)),
            };
        };
        match remnants::decode(bytes).0 {
            Change { kind: ChangeKind::Message, revision, .. } => {
                Cursor { revision, message: message_number(bytes) - 1 }
            }
            change => Cursor { revision: change.revision.prev(), message: u64::MAX },
        }
    }

    /// Like [`next`](History::next), but it reaches further back; see
    /// [`has_for_subscribers`](History::has_for_subscribers). A change may lack its value.
    pub fn next_for_subscribers(&self, position: &mut Position) -> Option<(Change<'_>, Detail)> {
        match self.has(*position) {
            true => self.next_detailed(position),
            false => self.next_retained(position).map(remnants::decode),
        }
    }

    /// Advances past the next change in a remnant or a chunk. Returns the bytes that start with it.
    fn next_retained(&self, position: &mut Position) -> Option<&[u8]> {
        if !self.has(*position) {
            if let Some((after, bytes)) = self.remnants.next(*position) {
                *position = after;
                return Some(bytes);
            }
            *position = self.start();
        }
        let (change, _) = self.next_detailed(position)?;
        let start = position.offset - HEADER_BYTES - change.key.len() - change.value.len();
        Some(&self.chunks[(position.chunk - self.first) as usize].bytes[start..])
    }

    /// Returns the change after `position` and advances past it. Returns `None` at the end, or if
    /// the change or its large value was dropped; see [`has`](History::has).
    pub fn next(&self, position: &mut Position) -> Option<Change<'_>> {
        let mut after = *position;
        let (mut change, detail) = self.next_detailed(&mut after)?;
        if detail.is_large {
            change.value = self.large_value(&change)?;
        }
        *position = after;
        Some(change)
    }

    /// Like [`next`](History::next), but it does not look up a large value.
    pub fn next_detailed(&self, position: &mut Position) -> Option<(Change<'_>, Detail)> {
        loop {
            let index = usize::try_from(position.chunk.checked_sub(self.first)?).ok()?;
            let chunk = self.chunks.get(index)?;
            if let Some((change, length)) = read(&chunk.bytes[position.offset..]) {
                let detail = detail_of(&chunk.bytes[position.offset..]);
                position.offset += length;
                return Some((change, detail));
            }
            if index + 1 == self.chunks.len() {
                return None;
            }
            *position = Position { chunk: position.chunk + 1, offset: 0 };
        }
    }

    /// The approximate memory used by changes after `position`, or by all changes if it was
    /// dropped.
    pub fn bytes_after(&self, position: Position) -> usize {
        let passed = position.chunk.saturating_sub(self.first);
        let passed = usize::try_from(passed).unwrap_or(usize::MAX).min(self.chunks.len());
        let chunks = self.chunks.range(passed..).map(|chunk| chunk.bytes.capacity());
        chunks.sum::<usize>() + self.large.bytes_after(position)
    }

    /// Whether all changes after `position` are still available.
    pub fn has(&self, position: Position) -> bool {
        position.chunk >= self.first
    }

    /// Whether all messages and keyspace events after `position` are still available.
    pub fn has_for_subscribers(&self, position: Position) -> bool {
        position.chunk >= self.remnants.first
    }

    pub(crate) fn recount(&self) {
        let bytes = self.chunks.iter().map(|chunk| chunk.bytes.capacity()).sum();
        recount::same("the size of the history", self.bytes, bytes);
        let message_bytes = self.chunks.iter().map(|chunk| chunk.message_bytes).sum();
        recount::same("the size of the messages", self.message_bytes, message_bytes);
        self.remnants.recount();
    }
}

/// The attributes of the first change in `bytes`.
#[inline]
fn detail_of(bytes: &[u8]) -> Detail {
    let tag = bytes[0];
    let distance = LittleEndian::read_u32(&bytes[19..23]);
    Detail {
        database: tag >> 4,
        is_special: tag & 8 != 0,
        is_new: tag & 7 == CREATED,
        is_large: LittleEndian::read_u32(&bytes[23..27]) & LARGE_BIT != 0,
        after_commit: Revision(LittleEndian::read_u64(&bytes[3..11]) - u64::from(distance)),
    }
}

/// The number of the first change in `bytes` if it is a message, or else 0.
fn message_number(bytes: &[u8]) -> u64 {
    let is_message = KINDS[usize::from(bytes[0] & 7)] == ChangeKind::Message;
    if is_message { LittleEndian::read_u64(&bytes[11..19]) } else { 0 }
}

/// Decodes the first change in `bytes`, and returns it with its encoded length.
fn read(bytes: &[u8]) -> Option<(Change<'_>, usize)> {
    steps::count();
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    let deadline = LittleEndian::read_u64(&header[11..19]);
    let key_bytes = LittleEndian::read_u32(&header[23..27]) & !LARGE_BIT;
    let (key, rest) = rest.split_at(key_bytes as usize);
    let value = &rest[..LittleEndian::read_u32(&header[27..31]) as usize];
    let kind = KINDS[usize::from(header[0] & 7)];
    let has_deadline = deadline != NO_DEADLINE && kind != ChangeKind::Message;
    let change = Change {
        revision: Revision(LittleEndian::read_u64(&header[3..11])),
        kind,
        command: LittleEndian::read_u16(&header[1..3]),
        key,
        value,
        deadline: has_deadline.then_some(ClusterTime(deadline)),
    };
    Some((change, HEADER_BYTES + key.len() + value.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revisions_after(history: &History, mut position: Position) -> Vec<u64> {
        let mut revisions = Vec::new();
        while let Some(change) = history.next(&mut position) {
            revisions.push(change.revision.0);
        }
        assert_eq!(position, history.end());
        revisions
    }

    #[test]
    fn next_returns_changes_after_any_revision() {
        let mut history = History::starting_after(LogIndex(10), Revision(10));
        history.begin(7);
        history.push(ChangeKind::Set, Revision(11), b"a", b"1", Some(ClusterTime(99)));
        history.push(ChangeKind::Expired, Revision(12), b"b", b"", None);
        // Revision 13 was used by a mutation that changed no key.
        history.push(ChangeKind::Cleared, Revision(14), b"", b"", None);
        let mut position = history.after_revision(Revision(10)).unwrap();
        let first = history.next(&mut position).unwrap();
        let deadline = Some(ClusterTime(99));
        let (key, value) = (&b"a"[..], &b"1"[..]);
        let revision = Revision(11);
        let kind = ChangeKind::Set;
        assert_eq!(first, Change { revision, kind, command: 7, key, value, deadline });
        for (from, expected) in [
            (10, &[11, 12, 14][..]),
            (11, &[12, 14]),
            (12, &[14]),
            (13, &[14]),
            (14, &[]),
            (20, &[]),
        ] {
            let position = history.after_revision(Revision(from)).unwrap();
            assert_eq!(revisions_after(&history, position), expected, "from {from}");
        }
        assert_eq!(history.after_revision(Revision(9)), None);
    }

    #[test]
    fn push_evicts_the_oldest_changes_and_raises_the_floor() {
        let mut history = History::default();
        let start = history.end();
        let value = vec![b'v'; 1000];
        let pushed = 2 * limits::HISTORY_BYTES as u64 / 1000;
        for revision in 1..=pushed {
            history.push(ChangeKind::Set, Revision(revision), b"key", &value, None);
            assert!(history.bytes() <= limits::HISTORY_BYTES);
        }
        let floor = history.floor().0;
        assert!(floor > pushed / 4 && floor < pushed * 3 / 4, "{floor} of {pushed}");
        assert!(!history.has(start) && history.has(history.end()));
        assert_eq!(history.next(&mut start.clone()), None);
        let position = history.after_revision(Revision(floor)).unwrap();
        assert_eq!(revisions_after(&history, position), (floor + 1..=pushed).collect::<Vec<_>>());
        assert_eq!(history.after_revision(Revision(floor - 1)), None);
    }

    #[test]
    fn lower_bound_takes_effect_with_the_next_changes() {
        let mut history = History::default();
        let value = vec![b'v'; 1000];
        let pushed = limits::HISTORY_BYTES as u64 / 2000;
        for revision in 1..=pushed {
            history.push(ChangeKind::Set, Revision(revision), b"key", &value, None);
        }
        assert_eq!(history.floor(), Revision(0));
        history.bound(limits::HISTORY_IDLE_BYTES);
        let chunk = limits::HISTORY_CHUNK_BYTES as u64 / 1000;
        for revision in pushed + 1..=pushed + chunk {
            history.push(ChangeKind::Set, Revision(revision), b"key", &value, None);
        }
        assert!(history.bytes() <= limits::HISTORY_IDLE_BYTES);
        let floor = history.floor().0;
        assert!(floor + limits::HISTORY_IDLE_BYTES as u64 / 2000 < pushed + chunk);
        let position = history.after_revision(Revision(floor)).unwrap();
        assert_eq!(
            revisions_after(&history, position),
            (floor + 1..=pushed + chunk).collect::<Vec<_>>()
        );
    }

    #[test]
    fn push_accepts_a_change_larger_than_the_limit() {
        let mut history = History::default();
        history.push(ChangeKind::Set, Revision(1), b"small", b"1", None);
        let large = vec![0; limits::HISTORY_BYTES + 1];
        history.push(ChangeKind::Set, Revision(2), b"large", &large, None);
        history.push(ChangeKind::Deleted, Revision(3), b"large", b"", None);
        assert_eq!(history.floor(), Revision(0));
        assert_eq!(revisions_after(&history, history.start()), [1, 2, 3]);
        assert_eq!(revisions_after(&history, history.after_revision(Revision(2)).unwrap()), [3]);
    }

    /// One node has applied the whole log and dropped its start. Another has started from a
    /// snapshot. A cursor from the first must mean the same on the second, or be refused there.
    #[test]
    fn cursor_means_the_same_in_every_history_that_reaches_back_to_it() {
        let apply = |history: &mut History, index: u64| {
            history.begin_entry(LogIndex(index));
            let (revision, value) = (Revision(index / 3), [index as u8; 9000]);
            if index.is_multiple_of(3) {
                history.push(ChangeKind::Set, revision, b"key", &value, None);
            }
            for number in 0..index % 4 {
                history.push(ChangeKind::Message, revision, &[number as u8], &value, None);
            }
        };
        let mut whole = History::default();
        (1..=120).for_each(|index| apply(&mut whole, index));
        for snapshot in 1..120 {
            let mut later = History::starting_after(LogIndex(snapshot), Revision(snapshot / 3));
            later.bound(12 * limits::HISTORY_CHUNK_BYTES);
            (snapshot + 1..=120).for_each(|index| apply(&mut later, index));
            let rest = |history: &History, mut position| {
                let changes = std::iter::from_fn(|| history.next(&mut position));
                changes.map(|it| (it.kind, it.key.to_vec(), it.value[0])).collect::<Vec<_>>()
            };
            let kept = rest(&later, Position { chunk: later.first, offset: 0 }).len();
            let mut position = Position::default();
            loop {
                let cursor = whole.cursor_at(position, Revision(40), LogIndex(121));
                let expected = rest(&whole, position);
                let found = later.after_cursor(cursor).map(|position| rest(&later, position));
                assert_eq!(found, (expected.len() <= kept).then_some(expected), "{cursor:?}");
                if whole.next(&mut position).is_none() {
                    break;
                }
            }
        }
    }

    /// One node still has everything. Another has evicted most of it, and must give a subscriber the
    /// same from each of the first one's cursors and positions.
    #[test]
    fn subscribers_get_the_same_from_remnants_as_from_chunks() {
        let apply = |history: &mut History, index: u64| {
            history.begin_entry(LogIndex(index));
            let (revision, value) = (Revision(index), [index as u8; 20_000]);
            let detail = Detail { is_special: index.is_multiple_of(5), ..Detail::default() };
            history.push_detailed((ChangeKind::Set, detail), revision, b"basket", &value, None);
            for number in 0..(index % 16).saturating_sub(12) {
                history.push(ChangeKind::Message, revision, &[number as u8], &value[..700], None);
            }
        };
        let mut whole = History::default();
        (1..=120).for_each(|index| apply(&mut whole, index));
        for retained in [Retained::Messages, Retained::MessagesAndEvents] {
            let mut short = History::default();
            short.bound(3 * limits::HISTORY_CHUNK_BYTES);
            short.retain(retained);
            (1..=120).for_each(|index| apply(&mut short, index));
            assert!(short.floor() > Revision(100) && short.remnant_bytes() < 64 * 1024);
            let rest = |history: &History, mut position| {
                let changes = std::iter::from_fn(|| history.next_for_subscribers(&mut position));
                let seen = changes.filter_map(|(change, detail)| {
                    let value = match change.kind {
                        ChangeKind::Message => change.value,
                        _ if retained == Retained::Messages => return None,
                        _ => &change.value[..if detail.is_special { 32 } else { 0 }],
                    };
                    Some((change.kind, change.revision, change.key.to_vec(), value.to_vec()))
                });
                seen.collect::<Vec<_>>()
            };
            let cursor =
                |history: &History, at| history.cursor_at(at, Revision(120), LogIndex(121));
            let mut position = Position::default();
            loop {
                let expected = rest(&whole, position);
                assert!(short.has_for_subscribers(position));
                assert_eq!(rest(&short, position), expected);
                for (from, to) in [(&whole, &short), (&short, &whole), (&short, &short)] {
                    let resumed = to.after_cursor(cursor(from, position)).unwrap();
                    assert_eq!(rest(to, resumed), expected, "{position:?}");
                }
                if whole.next(&mut position).is_none() {
                    break;
                }
            }
        }
    }

    #[test]
    fn only_messages_displace_messages_and_a_dropped_one_is_never_skipped() {
        let (mut history, value) = (History::default(), vec![0; 10_000]);
        history.retain(Retained::Messages);
        let (mut starts, mut revision) = (Vec::new(), Revision::ZERO);
        for _ in 0..2 * limits::HISTORY_BYTES / value.len() {
            let cursor = history.cursor_at(history.end(), revision, LogIndex::ZERO);
            starts.push((history.end(), cursor));
            history.push(ChangeKind::Message, revision, b"order-events", &value, None);
            for _ in 0..4 {
                revision = revision.next();
                history.push(ChangeKind::Set, revision, b"basket", &value, None);
            }
            assert!(history.remnant_bytes() <= limits::HISTORY_BYTES);
        }
        for (later, (mut position, cursor)) in (1..).zip(starts.into_iter().rev()).step_by(37) {
            let is_kept = history.has_for_subscribers(position);
            assert!(is_kept || later * value.len() > limits::HISTORY_BYTES * 9 / 10, "{later}");
            assert!(!is_kept || later * value.len() < limits::HISTORY_BYTES * 11 / 10, "{later}");
            let resumed = history.after_cursor(cursor);
            assert!(resumed.is_some() || !is_kept);
            if let Some(resumed) = resumed {
                position = resumed;
                let changes = std::iter::from_fn(|| history.next_for_subscribers(&mut position));
                assert_eq!(changes.filter(|(it, _)| it.kind == ChangeKind::Message).count(), later);
            }
        }
    }

    #[test]
    fn forget_leaves_no_position_valid_but_the_end() {
        let mut history = History::default();
        history.push(ChangeKind::Set, Revision(1), b"a", b"1", None);
        let before = history.after_revision(Revision(0)).unwrap();
        history.forget(Revision(5));
        assert!(!history.has(before));
        assert_eq!((history.floor(), history.bytes()), (Revision(5), 0));
        let end = history.end();
        history.push(ChangeKind::Set, Revision(6), b"a", b"2", None);
        assert_eq!(revisions_after(&history, end), [6]);
    }
}

//! Client sessions: executed sequence numbers and cached replies (dissertation §6.3).
//!
//! A session numbers its commands from 1, and each takes effect once, in order. The table is
//! replicated and included in snapshots, so a client can retry on any node.
//!
//! A *pooled* session belongs to a proxy, and has limits of its own. Where an ordinary session
//! would end, because it is idle or its replies use too much memory, a pooled one only loses its
//! replies and becomes *dormant*. Its last number stays, so the proxy can still find out whether a
//! blocking pop has run after days of waiting.
//!
//! From command set 7, a pooled session counts its *large* replies apart, so that they evict no
//! others. They count towards the memory limit, and `commands/data/session.rs` bounds them. An
//! ordinary session does the same for popped elements that exceed its cache.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{Mark, reached, recount};
use raftkv_base::types::{ClusterTime, CommandSet, RequestSeq, SessionId};
use raftkv_proto::frame::SessionMark;
use raftkv_proto::kept_reply::{encode_reply, encode_reply_in_chunks, stable_size};
use raftkv_proto::reply::Reply;

use super::cached_reply::{Cached, LargeReply};
use super::sections::{Captured, Row, fold, take_number};
use crate::engine::relocation::{Budget, Cursor};

/// The decision on a session's command.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Verdict {
    /// The command is next in sequence and takes effect.
    Next,
    /// The command was already executed, with this cached reply.
    Kept(Reply),
    /// The command was already executed, but its reply is no longer cached.
    Forgotten,
    /// An earlier command is missing, so this one has no effect. Holds the expected number.
    Gap(RequestSeq),
    /// The session does not exist or has expired, so the outcome of earlier attempts is unknown.
    Over,
}

/// The state of one client session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Session {
    /// When it was last used, or up to [`limits::SESSION_TOUCH_MS`] earlier.
    used: ClusterTime,
    /// The last command that took effect.
    last: RequestSeq,
    /// The cached replies to the most recent commands, ending with `last`.
    replies: VecDeque<Cached>,
    /// The size of the small replies, including the overhead of each, and that of the large ones.
    bytes: usize,
    large_bytes: usize,
    /// The token that the client opened it with, if any. Cleared by the first command.
    token: Option<Box<[u8]>>,
    is_dormant: bool,
}

/// Set in the time of last use with which a snapshot stores a dormant session.
const DORMANT: u64 = 1 << 63;

/// Starts a section with a chunk of a large reply, after the session's ID and the reply's position
/// in its cache. The other sections start with zero or an odd number.
const LARGE_CHUNK: u64 = 6;

/// Sessions by the time of their last use, least recent first.
type ByUse = BTreeSet<(ClusterTime, SessionId)>;

/// All sessions.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Sessions {
    /// Shared copy-on-write with a snapshot in progress.
    table: BTreeMap<SessionId, Arc<Session>>,
    /// The ordinary sessions, the pooled ones that are not dormant, and the dormant ones.
    by_use: ByUse,
    pooled: ByUse,
    dormant: ByUse,
    /// Sessions that have executed no command, by token.
    unused: BTreeMap<Box<[u8]>, SessionId>,
    /// The size of the cached replies of ordinary sessions, and of pooled ones.
    bytes: usize,
    pooled_bytes: usize,
    /// The size of the large replies, which `pooled_bytes` leaves out.
    large_bytes: usize,
    /// Changes with every command that took effect.
    folded: u64,
    /// Decides how replies are counted towards the limits.
    command_set: CommandSet,
    savepoint: Option<Savepoint>,
    /// An empty buffer in which replies are encoded.
    encoded: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Savepoint {
    /// The previous state of each session that has changed since the savepoint.
    changed: BTreeMap<SessionId, Option<Arc<Session>>>,
    bytes: usize,
    pooled_bytes: usize,
    large_bytes: usize,
    folded: u64,
}

impl Sessions {
    /// The number of sessions, including expired ones that await removal.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn contains(&self, id: SessionId) -> bool {
        self.table.contains_key(&id)
    }

    /// Whether there are no sessions.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// The size of all cached replies in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes + self.pooled_bytes + self.large_bytes
    }

    /// The size of the large replies of all sessions.
    pub fn large_bytes(&self) -> usize {
        self.large_bytes
    }

    /// The size of one session's large replies.
    pub(crate) fn large_bytes_of(&self, id: SessionId) -> usize {
        self.table.get(&id).map_or(0, |session| session.large_bytes)
    }

    /// How many of the sessions are pooled, and the size of their small cached replies.
    pub fn pooled_totals(&self) -> (usize, usize) {
        (self.pooled.len() + self.dormant.len(), self.pooled_bytes)
    }

    fn order_of(&mut self, id: SessionId, is_dormant: bool) -> &mut ByUse {
        match (id.is_pooled(), is_dormant) {
            (false, _) => &mut self.by_use,
            (true, false) => &mut self.pooled,
            (true, true) => &mut self.dormant,
        }
    }

    fn bytes_of(&mut self, id: SessionId) -> &mut usize {
        if id.is_pooled() { &mut self.pooled_bytes } else { &mut self.bytes }
    }

    /// A digest of the commands that took effect, or 0 if there has never been a session.
    pub(crate) fn digest(&self) -> u64 {
        self.folded
    }

    pub(crate) fn open_savepoint(&mut self) {
        let Sessions { bytes, pooled_bytes, large_bytes, folded, .. } = *self;
        self.savepoint =
            Some(Savepoint { changed: BTreeMap::new(), bytes, pooled_bytes, large_bytes, folded });
    }

    pub(crate) fn roll_back(&mut self) {
        let Savepoint { changed, bytes, pooled_bytes, large_bytes, folded } =
            self.savepoint.take().expect("a savepoint is open");
        // Close all of them first, because a token may have moved to another session.
        changed.keys().for_each(|id| _ = self.close(*id));
        for (id, session) in changed.into_iter().filter_map(|(id, old)| Some((id, old?))) {
            self.unused.extend(session.token.clone().map(|token| (token, id)));
            self.order_of(id, session.is_dormant).insert((session.used, id));
            self.table.insert(id, session);
        }
        (self.bytes, self.pooled_bytes, self.folded) = (bytes, pooled_bytes, folded);
        self.large_bytes = large_bytes;
    }

    /// Must precede every change of a session.
    fn remember(&mut self, id: SessionId) {
        if let Some(savepoint) = &mut self.savepoint {
            savepoint.changed.entry(id).or_insert_with(|| self.table.get(&id).cloned());
        }
    }

    /// The unused session with this token. A client reopens it if the first reply was lost.
    pub(crate) fn opened(&self, token: &[u8], now: ClusterTime) -> Option<SessionId> {
        let id = *self.unused.get(token)?;
        self.table.get(&id).filter(|session| !session.is_expired(id, now)).map(|_| id)
    }

    /// Opens a session. `id` must never have been used.
    pub(crate) fn open(&mut self, id: SessionId, token: Option<&[u8]>, now: ClusterTime) {
        if let Some(old) = token.and_then(|token| self.unused.get(token).copied()) {
            // The old session has expired, or its client is abandoning it.
            self.close(old);
        }
        if self.is_full_for(id) {
            let oldest = match id.is_pooled() {
                true => self.dormant.first().or(self.pooled.first()),
                false => self.by_use.first(),
            };
            self.close(oldest.expect("the limit is not 0").1);
        }
        self.remember(id);
        let mut session = Session::new(now, RequestSeq::ZERO);
        session.token = token.map(Box::from);
        self.unused.extend(session.token.clone().map(|token| (token, id)));
        let before = self.table.insert(id, Arc::new(session));
        assert!(before.is_none(), "a session ID is a revision, so it is unique");
        self.order_of(id, false).insert((now, id));
        self.folded = fold(self.folded, id.0);
    }

    /// Whether one more session could evict another.
    pub fn is_full(&self) -> bool {
        self.by_use.len() >= limits::SESSIONS || self.pooled_totals().0 >= limits::POOLED_SESSIONS
    }

    /// Whether one session's replies could evict another session, or its replies.
    #[inline]
    pub fn lacks_space_for_replies(&self) -> bool {
        let more = scaled(limits::SESSION_REPLY_BYTES);
        self.bytes + more > scaled(limits::SESSIONS_BYTES)
            || self.pooled_bytes + more > scaled(limits::POOLED_SESSIONS_BYTES)
    }

    /// Whether there are as many sessions of this one's kind as may exist.
    fn is_full_for(&self, id: SessionId) -> bool {
        match id.is_pooled() {
            true => self.pooled_totals().0 >= limits::POOLED_SESSIONS,
            false => self.by_use.len() >= limits::SESSIONS,
        }
    }

    /// Closes a session. Returns `false` if it did not exist.
    pub(crate) fn close(&mut self, id: SessionId) -> bool {
        self.remember(id);
        let Some(session) = self.table.remove(&id) else {
            return false;
        };
        self.order_of(id, session.is_dormant).remove(&(session.used, id));
        if let Some(token) = &session.token {
            self.unused.remove(token);
        }
        *self.bytes_of(id) -= session.bytes;
        self.large_bytes -= session.large_bytes;
        self.folded = fold(self.folded, id.0);
        true
    }

    /// Whether the session exists and has not run a command with this number.
    pub(crate) fn is_new(&self, mark: SessionMark, now: ClusterTime) -> bool {
        let session = self.table.get(&mark.session).filter(|it| !it.is_expired(mark.session, now));
        session.is_some_and(|session| mark.number > session.last)
    }

    /// Drops the cached replies to the commands before `awaited`.
    pub(crate) fn release(&mut self, id: SessionId, awaited: RequestSeq) {
        self.remember(id);
        let Some(session) = self.table.get_mut(&id) else { return };
        let (small, large) = Arc::make_mut(session).release(awaited);
        *self.bytes_of(id) -= small;
        self.large_bytes -= large;
    }

    fn make_dormant(&mut self, (used, id): (ClusterTime, SessionId)) {
        self.release(id, RequestSeq(u64::MAX));
        Arc::make_mut(self.table.get_mut(&id).expect("it is listed by use")).is_dormant = true;
        self.pooled.remove(&(used, id));
        self.dormant.insert((used, id));
    }

    /// Decides whether a command takes effect, and drops replies that the client no longer awaits.
    /// After [`Verdict::Next`], the caller executes it and calls [`keep`](Sessions::keep).
    pub(crate) fn admit(&mut self, mark: SessionMark, now: ClusterTime) -> Verdict {
        let SessionMark { session: id, number, awaited } = mark;
        self.remember(id);
        let Some(session) = self.table.get_mut(&id).filter(|session| !session.is_expired(id, now))
        else {
            return Verdict::Over;
        };
        let session = Arc::make_mut(session);
        let (order, bytes) = match id.is_pooled() {
            true => (&mut self.pooled, &mut self.pooled_bytes),
            false => (&mut self.by_use, &mut self.bytes),
        };
        if session.is_dormant || now.0 >= session.used.0.saturating_add(limits::SESSION_TOUCH_MS) {
            match std::mem::take(&mut session.is_dormant) {
                true => self.dormant.remove(&(session.used, id)),
                false => order.remove(&(session.used, id)),
            };
            session.used = now;
            order.insert((now, id));
        }
        let (small, large) = session.release(awaited.min(number));
        *bytes -= small;
        self.large_bytes -= large;
        if number > session.last.next() {
            reached(Mark::SessionGap);
            return Verdict::Gap(session.last.next());
        }
        if number == session.last.next() || is_on(Mutation::SessionForgetsReplies) {
            return Verdict::Next;
        }
        reached(Mark::SessionRepeat);
        let position = number.0.checked_sub(session.first_kept().0);
        let kept =
            position.and_then(|position| session.replies.get(usize::try_from(position).ok()?));
        // A reply that fails to decode was not kept, or came from a snapshot of unknown origin.
        kept.and_then(Cached::decode).map_or(Verdict::Forgotten, Verdict::Kept)
    }

    /// Records that the session's next command took effect, and caches its reply.
    pub(crate) fn keep(&mut self, id: SessionId, reply: &Reply) {
        self.keep_within(id, reply, id.is_pooled());
    }

    /// Like [`keep`](Sessions::keep), but caches a large reply only if the store `has_space`.
    pub(crate) fn keep_within(&mut self, id: SessionId, reply: &Reply, has_space: bool) {
        self.remember(id);
        // The command may have closed its own session.
        let Some(session) = self.table.get_mut(&id) else { return };
        let session = Arc::make_mut(session);
        session.last = session.last.next();
        if let Some(token) = session.token.take() {
            self.unused.remove(&token);
        }
        let (before, large_before, set) = (session.bytes, session.large_bytes, self.command_set);
        let size = if set.has_large_values() { stable_size(reply) } else { reply.ready_bytes() };
        if size > scaled(limits::LARGE_REPLY_BYTES) && id.is_pooled() && set.has_large_values() {
            match has_space && size <= scaled(limits::KEPT_LARGE_REPLY_BYTES) {
                true => session.push_large(id, encode_reply_in_chunks(reply), size),
                false => session.push(id, Cached::take(&mut Vec::new(), set)),
            }
        } else if has_space
            && set.has_large_values()
            && (cache_bytes(id) - limits::SESSION_REPLY_COST
                ..=scaled(limits::KEPT_LARGE_REPLY_BYTES))
                .contains(&size)
        {
            session.push_large(id, encode_reply_in_chunks(reply), size);
        } else if size > cache_bytes(id) {
            // It would evict all others and then itself. Copying it first could stall every node.
            (session.replies, session.bytes, session.large_bytes) = Default::default();
        } else {
            self.encoded.reserve_exact(size);
            encode_reply(reply, &mut self.encoded);
            session.push(id, Cached::take(&mut self.encoded, set));
        }
        self.large_bytes = self.large_bytes + session.large_bytes - large_before;
        let (last, after) = (session.last, session.bytes);
        let total = self.bytes_of(id);
        *total = *total + after - before;
        // The digest excludes the reply: a later version may word it differently, and would then
        // appear to have diverged.
        self.folded = fold(self.folded, id.0 ^ last.0 << 32);
        while self.pooled_bytes > scaled(limits::POOLED_SESSIONS_BYTES) {
            self.make_dormant(*self.pooled.first().expect("dormant sessions have no replies"));
        }
        while self.bytes > scaled(limits::SESSIONS_BYTES) {
            self.evict_oldest();
        }
    }

    /// Recounts all cached replies under the rules of `set`.
    pub(crate) fn raise(&mut self, set: CommandSet) {
        self.command_set = set;
        // Pooled sessions exist only under command sets that count replies in the same way.
        for (id, session) in self.table.iter_mut().filter(|(id, _)| !id.is_pooled()) {
            let session = Arc::make_mut(session);
            self.bytes -= std::mem::take(&mut session.bytes);
            for reply in std::mem::take(&mut session.replies) {
                match reply {
                    Cached::Large(_) => session.replies.push_back(reply),
                    small => session.push(*id, Cached::take(&mut small.small_bytes().into(), set)),
                }
            }
            self.bytes += session.bytes;
        }
        while self.bytes > scaled(limits::SESSIONS_BYTES) {
            self.evict_oldest();
        }
    }

    /// Drops the replies of the pooled sessions that have become idle between two times, unless a session
    /// has only one.
    pub(crate) fn free_idle_replies(&mut self, before: ClusterTime, now: ClusterTime) {
        if self.pooled.is_empty() || !self.command_set.frees_idle_replies() {
            return;
        }
        let idle = self.pooled.range(first_in_use(before)..first_in_use(now)).map(|(_, id)| *id);
        for id in Vec::from_iter(idle.filter(|id| self.table[id].replies.len() > 1)) {
            self.release(id, RequestSeq(u64::MAX));
        }
    }

    /// Whether an idle cluster must soon free the replies of a pooled session.
    pub fn has_unreleased_replies(&self) -> bool {
        self.command_set.frees_idle_replies()
            && self.pooled_bytes + self.large_bytes >= scaled(limits::POOLED_IDLE_BYTES)
            && self.pooled.iter().any(|(_, id)| self.table[id].replies.len() > 1)
    }

    /// When an entry may next free the replies of a pooled session, if they take much memory together.
    #[inline]
    pub fn next_release(&self, now: ClusterTime) -> Option<ClusterTime> {
        if self.pooled_bytes + self.large_bytes < scaled(limits::POOLED_IDLE_BYTES) {
            return None;
        }
        let dormant_at = self.pooled.first()?.0.plus_ms(limits::SESSION_IDLE_MS);
        let next = self.pooled.range(first_in_use(now)..).next();
        let next = next.filter(|_| self.command_set.frees_idle_replies());
        Some(
            next.map_or(dormant_at, |it| {
                dormant_at.min(it.0.plus_ms(limits::POOLED_REPLIES_IDLE_MS))
            }),
        )
    }

    /// Removes a bounded number of expired sessions, and makes idle pooled ones dormant.
    pub(crate) fn expire(&mut self, now: ClusterTime) {
        for _ in 0..limits::EXPIRE_SESSIONS {
            match self.pooled.first() {
                Some(oldest) if is_expired(oldest.0, now) => self.make_dormant(*oldest),
                _ => break,
            }
        }
        for _ in 0..limits::EXPIRE_SESSIONS {
            match self.by_use.first() {
                Some((used, id)) if is_expired(*used, now) => {
                    let id = *id;
                    reached(Mark::SessionExpired);
                    self.close(id);
                }
                _ => return,
            }
        }
    }

    fn evict_oldest(&mut self) {
        if let Some((_, id)) = self.by_use.first().copied() {
            self.close(id);
        }
    }

    /// A copy-on-write view of the sessions for a snapshot. Copies no replies.
    pub(crate) fn captured(&self) -> Captured<Session> {
        let sessions = self.table.iter().map(|(id, session)| (id.0, Arc::clone(session)));
        Captured::new(self.folded, sessions)
    }

    fn restore_chunk(&mut self, rest: &mut &[u8]) -> Option<()> {
        let session = Arc::make_mut(self.table.get_mut(&SessionId(take_number(rest)?))?);
        let Cached::Large(reply) = session.replies.get_mut(take_number(rest)? as usize)? else {
            return None;
        };
        Arc::get_mut(reply)?.chunks.push(Bytes::copy_from_slice(rest));
        Some(())
    }

    /// Restores one snapshot section. Returns `None` if it is malformed, possibly after restoring
    /// part of it.
    pub(crate) fn restore(&mut self, mut section: &[u8]) -> Option<()> {
        let rest = &mut section;
        match take_number(rest)? {
            LARGE_CHUNK => return self.restore_chunk(rest),
            folded => self.folded = folded,
        }
        while !rest.is_empty() {
            let id = SessionId(take_number(rest)?);
            let (used, last) = (take_number(rest)?, RequestSeq(take_number(rest)?));
            let is_dormant = id.is_pooled() && used & DORMANT != 0;
            let used = ClusterTime(if is_dormant { used - DORMANT } else { used });
            let mut session = Session { is_dormant, ..Session::new(used, last) };
            for _ in 0..take_number(rest)? {
                let (head, set) = (take_number(rest)?, self.command_set);
                let (size, length) = ((head >> 32) as usize, head as u32 as usize);
                let bytes = rest.split_off(..length)?;
                match size {
                    0 if last == RequestSeq::ZERO && session.token.is_none() => {
                        session.token = Some(bytes.into())
                    }
                    0 => session.push(id, Cached::take(&mut bytes.into(), set)),
                    _ if set.has_large_values() && bytes.is_empty() => {
                        session.push_large(id, Vec::new(), size);
                    }
                    _ => return None,
                }
            }
            let is_valid = session.replies.len() as u64 <= last.0
                && last.0 < u64::MAX
                && !self.is_full_for(id)
                && (!is_dormant || session.replies.is_empty())
                && !self.table.contains_key(&id);
            if !is_valid {
                return None;
            }
            *self.bytes_of(id) += session.bytes;
            self.large_bytes += session.large_bytes;
            self.unused.extend(session.token.clone().map(|token| (token, id)));
            self.table.insert(id, Arc::new(session));
            self.order_of(id, is_dormant).insert((used, id));
        }
        Some(())
    }

    pub(crate) fn recount(&self) {
        let mut counted = Sessions::default();
        for (id, session) in &self.table {
            let (mut small, mut large) = (0, 0);
            for reply in &session.replies {
                match reply {
                    Cached::Large(reply) => large += reply.size,
                    _ => {
                        let again = Cached::take(&mut reply.small_bytes().into(), self.command_set);
                        small += again.costs().0;
                    }
                }
            }
            recount::same("a session's size", (session.bytes, session.large_bytes), (small, large));
            *counted.bytes_of(*id) += small;
            counted.large_bytes += large;
            counted.order_of(*id, session.is_dormant).insert((session.used, *id));
            counted.unused.extend(session.token.clone().map(|token| (token, *id)));
        }
        let [kept, counted] = [self, &counted].map(|it| {
            (
                it.bytes,
                it.pooled_bytes,
                it.large_bytes,
                &it.by_use,
                &it.pooled,
                &it.dormant,
                &it.unused,
            )
        });
        recount::same("the summary of the sessions", kept, counted);
    }
}

impl Session {
    fn new(used: ClusterTime, last: RequestSeq) -> Session {
        Session {
            used,
            last,
            replies: VecDeque::new(),
            bytes: 0,
            large_bytes: 0,
            token: None,
            is_dormant: false,
        }
    }

    fn is_expired(&self, id: SessionId, now: ClusterTime) -> bool {
        !id.is_pooled() && is_expired(self.used, now)
    }

    /// Drops the replies to the commands before `awaited`. Returns the size of the small ones, and
    /// that of the large ones.
    fn release(&mut self, awaited: RequestSeq) -> (usize, usize) {
        let (small, large) = (self.bytes, self.large_bytes);
        while self.first_kept() < awaited && !self.replies.is_empty() {
            self.drop_oldest();
        }
        (small - self.bytes, large - self.large_bytes)
    }

    fn drop_oldest(&mut self) {
        let (small, large) = self.replies.pop_front().expect("the cache is not empty").costs();
        (self.bytes, self.large_bytes) = (self.bytes - small, self.large_bytes - large);
    }

    /// The number of the first command with a cached reply, or of the next command if none has one.
    fn first_kept(&self) -> RequestSeq {
        RequestSeq(self.last.0 + 1 - self.replies.len() as u64)
    }

    fn push_large(&mut self, id: SessionId, chunks: Vec<Bytes>, size: usize) {
        self.push(id, Cached::Large(Arc::new(LargeReply { chunks, size })));
    }

    /// Evicts from the front, so that the cache always covers the most recent commands.
    fn push(&mut self, id: SessionId, reply: Cached) {
        let (small, large) = reply.costs();
        (self.bytes, self.large_bytes) = (self.bytes + small, self.large_bytes + large);
        self.replies.push_back(reply);
        while self.bytes > cache_bytes(id) || self.replies.len() > limits::SESSION_REPLIES {
            self.drop_oldest();
        }
    }
}

/// How far the sessions have been copied to new allocations.
#[derive(Clone, Default, Debug)]
pub(crate) struct Relocation {
    table: Cursor<SessionId>,
    by_use: Cursor<(ClusterTime, SessionId)>,
    pooled: Cursor<(ClusterTime, SessionId)>,
    dormant: Cursor<(ClusterTime, SessionId)>,
    unused: Cursor<Box<[u8]>>,
}

impl Sessions {
    /// Copies the next entries for compaction. Returns whether all have been copied.
    pub(crate) fn relocate(&mut self, at: &mut Relocation, budget: &mut Budget) -> bool {
        at.table.relocate_map(&mut self.table, budget, |id, session| {
            (*id, Arc::new(Session::clone(session)), session.bytes)
        }) && at.by_use.relocate_set(&mut self.by_use, budget, |_| 0)
            && at.pooled.relocate_set(&mut self.pooled, budget, |_| 0)
            && at.dormant.relocate_set(&mut self.dormant, budget, |_| 0)
            && at.unused.relocate_map(&mut self.unused, budget, |token, id| (token.clone(), *id, 0))
    }
}

impl Row for Session {
    fn encode(&self, id: u64, out: &mut Vec<u8>) {
        // A token is stored in place of the reply to command 0. Only an unused session has one.
        let token = self.token.clone().map(|bytes| Cached::Small { bytes, size: 0 });
        let kept = token.iter().chain(&self.replies);
        let used = self.used.0 | if self.is_dormant { DORMANT } else { 0 };
        for number in [id, used, self.last.0, kept.clone().count() as u64] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for reply in kept {
            match reply {
                Cached::Large(reply) => out.extend(((reply.size as u64) << 32).to_le_bytes()),
                small => {
                    out.extend_from_slice(&(small.small_bytes().len() as u64).to_le_bytes());
                    out.extend_from_slice(small.small_bytes());
                }
            }
        }
    }

    fn long_strings(&self, id: u64) -> impl Iterator<Item = ([u64; 3], Bytes)> {
        self.replies.iter().zip(0u64..).flat_map(move |(reply, position)| {
            let chunks: &[Bytes] =
                if let Cached::Large(reply) = reply { &reply.chunks } else { &[] };
            chunks.iter().map(move |chunk| ([LARGE_CHUNK, id, position], chunk.clone()))
        })
    }

    fn encode_without_replies(&self, id: u64, out: &mut Vec<u8>) {
        out.extend([id, self.used.0, self.last.0].into_iter().flat_map(u64::to_le_bytes));
        out.extend(self.token.iter().flatten());
    }
}

/// The lower bound of the pooled sessions that may keep several replies at this time.
fn first_in_use(now: ClusterTime) -> (ClusterTime, SessionId) {
    (ClusterTime(now.0.saturating_sub(limits::POOLED_REPLIES_IDLE_MS - 1)), SessionId::ZERO)
}

fn is_expired(used: ClusterTime, now: ClusterTime) -> bool {
    now.0 >= used.0.saturating_add(limits::SESSION_IDLE_MS)
}

/// The limit on one session's cached replies.
fn cache_bytes(id: SessionId) -> usize {
    if id.is_pooled() {
        scaled(limits::POOLED_SESSION_REPLY_BYTES)
    } else {
        scaled(limits::SESSION_REPLY_BYTES)
    }
}

#[cfg(test)]
#[path = "sessions_tests.rs"]
mod tests;

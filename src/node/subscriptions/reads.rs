//! KREAD: the changes under a prefix after a revision, as one reply.
//!
//! A read is *due* while it has history to look at, and *waiting* once it has found nothing up to
//! the end. New changes are scanned once for all waiting reads, and make those of their prefixes due
//! again. Nothing is kept after the reply, so the client's next read may go to any node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::recount;
use raftkv_base::types::{ClientId, Instant, Revision};
use raftkv_kv::commands::server::watches::{change_reply, commit_reply, compacted_error};
use raftkv_kv::state::history::{ChangeKind, History, Position};
use raftkv_kv::state::store::Store;
use raftkv_proto::reply::Reply;

use super::catch_up::Prefix;
use super::watches::{SEARCH_BYTES, concerns, matching};
use crate::clients::Clients;

#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) prefix: Prefix,
    /// It has, or does not want, the changes up to this revision.
    pub(crate) after: Revision,
    /// The most changes in its reply.
    pub(crate) count: usize,
    /// Whether it waits if there is no change.
    pub(crate) blocks: bool,
    /// With `COMMITS`, the revision of the last change that it has. The next commit cannot precede it.
    pub(crate) last_change: Option<Revision>,
}

/// The unanswered reads of this node's clients. A connection has at most one.
#[derive(Default, Debug)]
pub(crate) struct Reads {
    by_client: BTreeMap<ClientId, Read>,
    /// In round-robin order.
    due: VecDeque<ClientId>,
    waiting: BTreeMap<Prefix, BTreeSet<ClientId>>,
    /// How many prefixes of each length are in `waiting`.
    lengths: BTreeMap<usize, usize>,
    /// No change up to this revision and position concerns a waiting read.
    scanned: (Revision, Position),
    /// The last commit when the waiting reads were last examined.
    commit: Revision,
    /// Until when the next read of an answered client is expected.
    expected_until: Option<Instant>,
}

fn reply(reached: Revision, changes: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::Integer(reached.signed()), Reply::Array(changes)])
}

impl Read {
    /// Looks at the history as far as the budget allows. Returns the changes that it has found, and
    /// whether it has reached the end, or `None` if the history starts too late.
    fn advance(&mut self, store: &Store, budget: &mut usize) -> Option<(Vec<Reply>, bool)> {
        let history = store.history();
        let mut position = history.after_revision(self.after)?;
        let (mut changes, mut count, mut bytes) = (Vec::new(), 0, 0);
        // Whether the client may have changes that no commit has followed.
        let mut is_open = false;
        while let Some((change, detail)) = history.next_detailed(&mut position) {
            if let Some(last) = self.last_change.filter(|_| change.kind != ChangeKind::Message) {
                if detail.after_commit < last {
                    is_open = true;
                } else if std::mem::take(&mut is_open) {
                    changes.push(commit_reply(detail.after_commit));
                    self.after = self.after.max(detail.after_commit);
                }
            }
            let is_wanted = concerns(&self.prefix, &change, detail);
            let is_full = count == self.count || bytes >= scaled(limits::WATCH_SLICE_BYTES);
            if *budget == 0 || is_full && (is_wanted || !is_open) {
                return Some((changes, false));
            }
            let mut cost = limits::WATCH_BYTES + change.key.len();
            if is_wanted {
                cost += change.value.len();
                (count, bytes) = (count + 1, bytes + cost);
                changes.push(change_reply(&change, detail));
                self.last_change = self.last_change.and(Some(change.revision));
                is_open = self.last_change.is_some();
            }
            *budget = budget.saturating_sub(cost);
            self.after = self.after.max(change.revision);
        }
        self.after = self.after.max(store.revision());
        let commit = history.last_commit(store.revision());
        if self.last_change.is_some_and(|last| last <= commit)
            && (is_open || !changes.is_empty() || !self.blocks)
        {
            // This commit replaces an earlier one that no change has followed.
            changes.pop_if(|_| !is_open);
            changes.push(commit_reply(commit));
            // A read from a later revision would start with a commit, and so would not wait.
            self.after = commit.max(history.floor());
        }
        Some((changes, true))
    }
}

impl Reads {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_client.is_empty()
    }

    /// Whether the history must be kept for a read, or for one that is expected soon.
    pub(crate) fn need_history(&self) -> bool {
        !self.by_client.is_empty() || self.expected_until.is_some()
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.expected_until.take_if(|until| *until <= now);
    }

    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// The database and the prefix of a client's read.
    pub(crate) fn prefix(&self, client: ClientId) -> Option<(u8, &[u8])> {
        self.by_client.get(&client).map(|read| (read.prefix[0], &read.prefix[1..]))
    }

    pub(crate) fn begin(&mut self, client: ClientId, read: Read) {
        assert!(self.by_client.insert(client, read).is_none(), "a read blocks its connection");
        self.due.push_back(client);
    }

    /// Lets a read reply at the end of the history, instead of waiting there.
    pub(crate) fn stop_blocking(&mut self, client: ClientId) {
        let Some(read) = self.by_client.get_mut(&client) else { return };
        read.blocks = false;
        if self.stop_waiting(client) {
            self.due.push_back(client);
        }
    }

    /// Removes a read, and returns a reply with the revision that it has reached.
    pub(crate) fn end(&mut self, client: ClientId) -> Option<Reply> {
        self.by_client.get(&client)?;
        let was_waiting = self.stop_waiting(client);
        if !was_waiting {
            self.due.retain(|it| *it != client);
        }
        let read = self.by_client.remove(&client)?;
        let is_whole = was_waiting && read.last_change.is_some_and(|last| last <= self.commit);
        Some(reply(read.after, Vec::from_iter(is_whole.then(|| commit_reply(self.commit)))))
    }

    /// Returns whether the read was waiting.
    fn stop_waiting(&mut self, client: ClientId) -> bool {
        let read = self.by_client.get_mut(&client).expect("the client has a read");
        let Some(clients) = self.waiting.get_mut(&read.prefix) else { return false };
        if !clients.remove(&client) {
            return false;
        }
        read.after = read.after.max(self.scanned.0);
        if clients.is_empty() {
            self.waiting.remove(&read.prefix);
            let count = self.lengths.get_mut(&read.prefix.len()).expect("each prefix is counted");
            *count -= 1;
            if *count == 0 {
                self.lengths.remove(&read.prefix.len());
            }
        }
        true
    }

    fn wake(&mut self, prefix: &[u8]) {
        for client in self.waiting.get(prefix).cloned().unwrap_or_default() {
            self.stop_waiting(client);
            self.due.push_back(client);
        }
    }

    /// Makes every read due, for example because a snapshot has replaced the history.
    pub(crate) fn wake_all(&mut self) {
        while let Some(prefix) = self.waiting.keys().next().cloned() {
            self.wake(&prefix);
        }
    }

    /// Makes the waiting reads due that new changes concern. It must precede their eviction.
    pub(crate) fn scan(&mut self, history: &History) {
        let (mut position, mut key) = (self.scanned.1, Vec::new());
        if !history.has(position) {
            return self.wake_all();
        }
        while !self.waiting.is_empty()
            && let Some((change, detail)) = history.next_detailed(&mut position)
        {
            match change.kind {
                ChangeKind::Message => {}
                ChangeKind::Cleared => self.wake_all(),
                _ => {
                    let found = matching(&self.waiting, &self.lengths, (&change, detail), &mut key);
                    let prefixes: Vec<_> = found.map(|(prefix, _)| prefix.clone()).collect();
                    prefixes.iter().for_each(|prefix| self.wake(prefix));
                }
            }
            self.scanned = (self.scanned.0.max(change.revision), position);
        }
    }

    /// Does one turn's work, and returns the replies of the reads that have ended.
    pub(crate) fn advance(&mut self, now: Instant, store: &Store) -> Vec<(ClientId, Reply)> {
        if self.by_client.is_empty() {
            return Vec::new();
        }
        self.expected_until = Some(now.after(limits::NEXT_READ_WAIT));
        self.scan(store.history());
        self.scanned = (store.revision(), store.history().end());
        self.commit = store.history().last_commit(store.revision());
        let (mut replies, mut budget) = (Vec::new(), scaled(limits::WATCH_CATCH_UP_BYTES));
        while budget > 0
            && let Some(client) = self.due.pop_front()
        {
            let read = self.by_client.get_mut(&client).expect("an ended read is not due");
            match read.advance(store, &mut budget) {
                Some((changes, false)) if changes.is_empty() => self.due.push_back(client),
                Some((changes, true)) if changes.is_empty() && read.blocks => {
                    let clients = self.waiting.entry(read.prefix.clone()).or_default();
                    if clients.is_empty() {
                        *self.lengths.entry(read.prefix.len()).or_default() += 1;
                    }
                    clients.insert(client);
                }
                found => {
                    let compacted = || compacted_error(store.history().floor());
                    let found = found.map(|(changes, _)| reply(read.after, changes));
                    replies.push((client, found.unwrap_or_else(compacted)));
                    self.by_client.remove(&client);
                }
            }
            budget = budget.saturating_sub(SEARCH_BYTES);
        }
        replies
    }

    pub(crate) fn recount(&self, clients: &Clients) {
        clients.check_connected("a KREAD", self.by_client.keys().copied());
        let waiting: usize = self.waiting.values().map(BTreeSet::len).sum();
        recount::same("the number of reads", self.by_client.len(), waiting + self.due.len());
        recount::same("the prefixes of reads", self.lengths.values().sum(), self.waiting.len());
    }
}

//! KWATCH: every change under a prefix, in order.
//!
//! Changes are encoded once for all *live* watchers of a prefix. A *lagging* watcher reads the
//! history as its socket drains, and before that its prefix's [backlog](super::backlogs). It ends
//! with COMPACTED if neither reaches back far enough. A slow watcher therefore holds bounded memory
//! and delays no other client.
//!
//! A large value makes its watchers lag, and is sent in a push of its own that they share.
//!
//! A watcher that has asked for commits is live only while a commit has followed its last change.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::bugs::{Mutation, is_on};
use raftkv_base::testing::{recount, steps};
use raftkv_base::types::{ClientId, Instant, Revision};
use raftkv_commands::server::watches::{as_arrays, push_compacted};
use raftkv_kv::commands::server::watches::{push_change, push_progress};
use raftkv_kv::state::history::{Change, ChangeKind, Detail, History, Position};
use raftkv_proto::reply::Protocol;

use super::backlogs::{Backlogs, Saved};
use super::catch_up::{Prefix, Queue};
use super::messages::Messages;
use super::shared_scan::SharedScan;
use crate::clients::Clients;
use crate::effect::Effect;

/// What it costs to find a revision in the history, which means scanning a chunk.
pub(super) const SEARCH_BYTES: usize = limits::HISTORY_CHUNK_BYTES / 32;

/// The watchers of one prefix.
#[derive(Default, Debug)]
struct Group {
    members: BTreeMap<ClientId, Pace>,
    /// The members that want commits, each with its last revision until a commit has followed that.
    committing: BTreeMap<ClientId, Option<Revision>>,
    /// Whether anything was sent since the last progress marks.
    was_notified: bool,
}

impl Group {
    /// The revision up to which no member needs a change. Live members have those up to
    /// `delivered`, and members before `floor` are about to end.
    fn needs_after(&self, delivered: Revision, floor: Revision) -> Revision {
        let all = self.members.values().map(|pace| match pace {
            Pace::Live => delivered,
            Pace::Lagging { after, .. } => *after,
        });
        all.filter(|after| *after >= floor).min().unwrap_or(Revision(u64::MAX))
    }
}

/// A watcher's progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pace {
    /// It has received every change that this node has delivered.
    Live,
    Lagging {
        /// It has received, or does not want, the changes up to this revision.
        after: Revision,
        /// The history position after that revision, once it has been looked up.
        position: Option<Position>,
        /// Its place in the catch-up queue; `None` while it waits for its socket or for
        /// [`Watches::requeue`], and once it has ended.
        place: Option<u64>,
    },
}

/// All watches of this node's clients.
#[derive(Default, Debug)]
pub(crate) struct Watches {
    groups: BTreeMap<Prefix, Group>,
    /// How many prefixes of each length there are: a key is looked up once for each length.
    lengths: BTreeMap<usize, usize>,
    of_clients: BTreeMap<ClientId, BTreeSet<Prefix>>,
    /// The watches that have ended and are not removed from their groups yet. They get nothing.
    ended: BTreeMap<ClientId, BTreeSet<Prefix>>,
    queue: Queue,
    /// Whether a pass over all watches must begin, to queue those that lag without a place.
    must_requeue: bool,
    /// The prefix at which such a pass continues.
    requeue_from: Option<Prefix>,
    backlogs: Backlogs,
    /// The prefixes whose backlogs may hold changes that are no longer needed.
    advanced: BTreeSet<Prefix>,
    /// Whether changes are left for the next turn.
    has_more: bool,
    bytes: usize,
    /// When idle watchers next get a progress mark.
    marks_at: Option<Instant>,
    /// The prefix at which marks resume, if the last turn ran out of budget.
    marks_from: Option<Prefix>,
}

/// The size that a prefix counts towards the limit on watches.
fn watch_bytes(prefix: &[u8]) -> usize {
    limits::WATCH_BYTES + prefix.len() - 1
}

fn has_ended(
    ended: &BTreeMap<ClientId, BTreeSet<Prefix>>,
    client: ClientId,
    prefix: &[u8],
) -> bool {
    ended.get(&client).is_some_and(|prefixes| prefixes.contains(prefix))
}

/// Whether a change is under a prefix, which starts with its database.
pub(super) fn concerns(prefix: &[u8], change: &Change<'_>, detail: Detail) -> bool {
    match change.kind {
        ChangeKind::Cleared => !detail.is_special || prefix[0] == detail.database,
        ChangeKind::Message => false,
        _ => prefix[0] == detail.database && change.key.starts_with(&prefix[1..]),
    }
}

/// The groups whose prefixes a changed key starts with. `key` is a buffer.
pub(super) fn matching<'a, G>(
    groups: &'a BTreeMap<Prefix, G>,
    lengths: &BTreeMap<usize, usize>,
    (change, detail): (&Change<'_>, Detail),
    key: &mut Vec<u8>,
) -> impl Iterator<Item = (&'a Prefix, &'a G)> {
    key.clear();
    key.push(detail.database);
    key.extend_from_slice(change.key);
    lengths.keys().map_while(|length| key.get(..*length)).filter_map(|it| groups.get_key_value(it))
}

impl Watches {
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// How many watches a client has.
    pub(crate) fn of_client(&self, client: ClientId) -> usize {
        self.of_clients.get(&client).map_or(0, BTreeSet::len)
    }

    /// Whether a client has watches, and each has received everything that was delivered.
    pub(crate) fn are_live(&self, client: ClientId) -> bool {
        self.of_clients.contains_key(&client) && !self.queue.is_lagging(client)
    }

    /// The database and the prefix of each of its watches.
    pub(crate) fn prefixes(&self, client: ClientId) -> impl Iterator<Item = (u8, &[u8])> {
        self.of_clients.get(&client).into_iter().flatten().map(|prefix| (prefix[0], &prefix[1..]))
    }

    pub(crate) fn count(&self) -> usize {
        self.of_clients.values().map(BTreeSet::len).sum()
    }

    /// The accounted size of all watches, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlogs.bytes()
    }

    /// Returns a function that saves each evicted change for the watchers that lack it. Live
    /// watchers have everything up to `delivered`.
    pub(crate) fn saver(&mut self, delivered: Revision) -> impl FnMut(&Change<'_>, Detail) {
        let Watches { groups, lengths, backlogs, .. } = self;
        let (groups, mut key, mut needs) = (&*groups, Vec::new(), BTreeMap::new());
        move |change, detail| {
            if change.kind == ChangeKind::Cleared {
                if !groups.is_empty() {
                    backlogs.add_flush(Saved::new(change, detail));
                }
                return;
            }
            let mut saved = None;
            for (prefix, group) in matching(groups, lengths, (change, detail), &mut key) {
                let needs_after = needs
                    .entry(prefix)
                    .or_insert_with(|| group.needs_after(delivered, backlogs.floor(prefix)));
                if change.revision > *needs_after {
                    let saved = saved.get_or_insert_with(|| Arc::new(Saved::new(change, detail)));
                    backlogs.add(prefix, saved.clone());
                }
            }
        }
    }

    /// Starts or restarts a watch from after revision `after`. At the limit it changes nothing and
    /// returns `false`.
    pub(crate) fn begin(
        &mut self,
        now: Instant,
        client: ClientId,
        prefix: &[u8],
        (after, shows_commits): (Revision, bool),
    ) -> bool {
        while self.bytes + watch_bytes(prefix) > limits::WATCHES_BYTES {
            if self.remove_ended(None).is_none() {
                return false;
            }
        }
        self.end(client, prefix);
        let group = self.groups.entry(prefix.into()).or_default();
        if group.members.is_empty() {
            *self.lengths.entry(prefix.len()).or_default() += 1;
        }
        let after = match is_on(Mutation::WatchResumesTooFar) {
            true => after.next(),
            false => after,
        };
        // It becomes live at the end of the turn if it has nothing to catch up on.
        let place = Some(self.queue.push(client, prefix.into()));
        self.queue.note_lagging(client);
        group.members.insert(client, Pace::Lagging { after, position: None, place });
        group.committing.extend(shows_commits.then_some((client, Some(after))));
        self.of_clients.entry(client).or_default().insert(prefix.into());
        self.bytes += watch_bytes(prefix);
        self.marks_at.get_or_insert(now.after(limits::WATCH_MARK_INTERVAL));
        true
    }

    /// Ends a watch and removes it. Returns whether it existed.
    fn end(&mut self, client: ClientId, prefix: &[u8]) -> bool {
        self.take(client, prefix).inspect(|prefix| self.remove(client, prefix)).is_some()
    }

    /// Ends a watch, and leaves its removal to [`Watches::remove_ended`]. Returns whether it existed.
    pub(crate) fn end_one(&mut self, client: ClientId, prefix: &[u8]) -> bool {
        let prefix = self.take(client, prefix);
        prefix.is_some_and(|prefix| self.ended.entry(client).or_default().insert(prefix))
    }

    fn take(&mut self, client: ClientId, prefix: &[u8]) -> Option<Prefix> {
        let prefixes = self.of_clients.get_mut(&client)?;
        let prefix = prefixes.take(prefix)?;
        if prefixes.is_empty() {
            self.of_clients.remove(&client);
            self.queue.forget(client);
        }
        Some(prefix)
    }

    fn remove(&mut self, client: ClientId, prefix: &[u8]) {
        steps::count();
        let group = self.groups.get_mut(prefix).expect("each watch is in its prefix's group");
        group.committing.remove(&client);
        if let Some(Pace::Lagging { place, .. }) = group.members.remove(&client) {
            place.inspect(|place| self.queue.remove(*place));
            self.queue.note_done(client, prefix);
        }
        if group.members.is_empty() {
            self.groups.remove(prefix);
            self.backlogs.remove(prefix);
            if self.groups.is_empty() {
                // The flushes were kept for all prefixes.
                self.backlogs = Backlogs::default();
            }
            self.advanced.remove(prefix);
            let count = self.lengths.get_mut(&prefix.len()).expect("each group was counted");
            *count -= 1;
            if *count == 0 {
                self.lengths.remove(&prefix.len());
            }
        } else if self.backlogs.has_changes(prefix) {
            self.advanced.insert(prefix.into());
        }
        self.bytes -= watch_bytes(prefix);
        if self.groups.is_empty() {
            // No watcher is left for the undelivered changes.
            self.has_more = false;
            self.marks_at = None;
            self.marks_from = None;
            (self.must_requeue, self.requeue_from) = (false, None);
        }
    }

    /// Ends all watches of a client, and returns their number. The client must not watch again
    /// before [`Watches::remove_ended`] has removed them.
    pub(crate) fn end_all(&mut self, client: ClientId) -> usize {
        let Some(mut prefixes) = self.of_clients.remove(&client) else { return 0 };
        let count = prefixes.len();
        self.queue.forget(client);
        prefixes.extend(self.ended.remove(&client).into_iter().flatten());
        self.ended.insert(client, prefixes);
        count
    }

    /// Removes one watch that has ended, of this client or of any, and returns its size.
    pub(crate) fn remove_ended(&mut self, client: Option<ClientId>) -> Option<usize> {
        let client = client.or_else(|| self.ended.keys().next().copied())?;
        let prefixes = self.ended.get_mut(&client)?;
        let prefix = prefixes.pop_first().expect("a client without watches has no entry");
        if prefixes.is_empty() {
            self.ended.remove(&client);
        }
        self.remove(client, &prefix);
        Some(watch_bytes(&prefix))
    }

    #[inline]
    pub(crate) fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Whether some watches of this client have ended and are not removed yet.
    pub(crate) fn is_ending(&self, client: ClientId) -> bool {
        self.ended.contains_key(&client)
    }

    /// Lets a client's lagging watches continue after its socket has accepted data.
    pub(crate) fn drained(&mut self, client: ClientId) {
        self.queue.note_drained(client);
    }

    /// When there is something to deliver even if nothing else happens.
    pub(crate) fn deadline(&self) -> Instant {
        match self.has_more || self.marks_from.is_some() {
            true => Instant::ZERO,
            false => self.marks_at.unwrap_or(Instant::NEVER),
        }
    }

    /// Sends live watchers the changes after `from`, and lagging ones as much as the budget allows.
    /// Live watchers have everything up to `delivered`, and `revision` is the store's current
    /// revision. The backlogs have the evicted changes after the revision `saved_after`.
    pub(crate) fn feed(
        &mut self,
        (history, saved_after): (&History, Revision),
        from: Position,
        delivered: Revision,
        revision: Revision,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        match history.has(from) {
            true => self.deliver_live(history, from, (delivered, revision), clients, effects),
            // The history may have dropped this turn's first changes.
            false => self.reset(delivered),
        }
        self.requeue();
        for (client, prefix) in self.queue.wake(limits::WOKEN_WATCHES) {
            let pace = self.groups.get_mut(&prefix).and_then(|it| it.members.get_mut(&client));
            if let Some(Pace::Lagging { place: place @ None, .. }) = pace {
                *place = Some(self.queue.push(client, prefix));
            }
        }
        self.deliver_lagging(
            (history, saved_after),
            history.last_commit(revision),
            clients,
            effects,
        );
        self.has_more |= self.must_requeue || self.requeue_from.is_some() || self.queue.can_wake();
        for prefix in std::mem::take(&mut self.advanced) {
            let floor = self.backlogs.floor(&prefix).max(saved_after);
            self.backlogs.release(&prefix, self.groups[&prefix].needs_after(revision, floor));
        }
    }

    fn deliver_live(
        &mut self,
        history: &History,
        from: Position,
        (delivered, revision): (Revision, Revision),
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let mut messages: BTreeMap<&[u8], Messages> = BTreeMap::new();
        let mut position = from;
        let mut key = Vec::new();
        // Each prefix gets its own copy of a change.
        let mut free_bytes = 4 * scaled(limits::PUBLISH_TURN_BYTES);
        let mut flushed = 0;
        while free_bytes > 0
            && let Some((change, detail)) = history.next_detailed(&mut position)
        {
            if change.kind == ChangeKind::Message {
                continue;
            }
            if change.kind == ChangeKind::Cleared {
                let first = [if detail.is_special { detail.database } else { 0 }];
                let from = (Bound::Included(&first[..]), Bound::Unbounded);
                let prefixes = self.groups.range::<[u8], _>(from).map(|(prefix, _)| prefix);
                for prefix in prefixes.take_while(|it| !detail.is_special || it[0] == first[0]) {
                    flushed += 1;
                    if flushed > limits::FLUSHED_PREFIXES {
                        return self.reset(delivered);
                    }
                    let added = messages.entry(prefix).or_default().add(prefix, &change, detail);
                    free_bytes = free_bytes.saturating_sub(added);
                }
                continue;
            }
            for (prefix, _) in matching(&self.groups, &self.lengths, (&change, detail), &mut key) {
                let messages = messages.entry(prefix).or_default();
                // Changes that exceed one slice are delivered by the catch-up path.
                if messages.bytes.len() <= scaled(limits::WATCH_SLICE_BYTES) && free_bytes > 0 {
                    free_bytes = free_bytes.saturating_sub(messages.add(prefix, &change, detail));
                }
            }
        }
        let outgoing: Vec<(Prefix, Messages)> =
            messages.into_iter().map(|(prefix, messages)| (prefix.into(), messages)).collect();
        if free_bytes == 0 {
            // The messages are incomplete, so every watch catches up from the history instead.
            return self.reset(delivered);
        }
        let mut budget = scaled(limits::PUBLISH_TURN_BYTES);
        let span = (delivered, history.last_commit(revision));
        for (prefix, messages) in outgoing {
            self.deliver_group(&prefix, &messages, span, &mut budget, clients, effects);
        }
    }

    fn deliver_group(
        &mut self,
        prefix: &[u8],
        messages: &Messages,
        (delivered, commit): (Revision, Revision),
        budget: &mut usize,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let group = self.groups.get_mut(prefix).expect("only watched prefixes have messages");
        group.was_notified = true;
        let is_slice =
            messages.bytes.len() <= scaled(limits::WATCH_SLICE_BYTES) && !messages.lacks_large;
        let committed = LazyCell::new(|| {
            let mut open = None;
            let all = messages.with_commits(prefix, &mut open, Some(commit));
            open.is_none().then_some(all)
        });
        for (client, pace) in &mut group.members {
            if *pace != Pace::Live || has_ended(&self.ended, *client, prefix) {
                continue;
            }
            let own = match group.committing.contains_key(client) {
                true => committed.as_ref(),
                false => Some(messages),
            };
            match (clients.pushes_in(*client), own) {
                (Some(protocol), Some(messages)) if is_slice && *budget > 0 => {
                    *budget = budget.saturating_sub(limits::WATCH_BYTES + messages.bytes.len());
                    clients.push(*client, messages.in_protocol(protocol), effects);
                }
                (takes, _) => {
                    // A client with nothing unsent is blocked only by other clients, so no drain
                    // event will requeue it.
                    let waits = takes.is_none() && clients.has_unsent_pushes(*client);
                    if waits {
                        self.queue.stall(*client, prefix.into());
                    }
                    let place = (!waits).then(|| self.queue.push(*client, prefix.into()));
                    self.queue.note_lagging(*client);
                    *pace = Pace::Lagging { after: delivered, position: None, place };
                }
            }
        }
    }

    fn deliver_lagging(
        &mut self,
        (history, saved_after): (&History, Revision),
        commit: Revision,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        self.has_more = false;
        let mut budget = scaled(limits::WATCH_CATCH_UP_BYTES);
        let mut has_memory = None;
        // Watches that fell behind together continue after the same revision.
        let (mut found, mut shared) = (None, None::<SharedScan<'_>>);
        for _ in 0..self.queue.len() {
            if budget == 0 {
                self.has_more = true;
                return;
            }
            if !clients.has_push_capacity() {
                // A drain event starts the turn in which there is space again.
                return;
            }
            let Some((client, prefix)) = self.queue.pop() else {
                return;
            };
            let next = self.queue.peek().map(|(id, prefix)| self.groups[prefix].members[id]);
            let group = self.groups.get_mut(&prefix).expect("removed watches leave the queue");
            let pace = group.members.get_mut(&client).expect("removed watches leave the queue");
            let Pace::Lagging { after, position, place } = pace else {
                unreachable!("live watchers are not queued");
            };
            *place = None;
            let mut cost = limits::WATCH_BYTES;
            let has_ended = has_ended(&self.ended, client, &prefix);
            let Some(protocol) = clients.pushes_in(client).filter(|_| !has_ended) else {
                if !has_ended {
                    self.queue.stall(client, prefix);
                }
                budget = budget.saturating_sub(cost);
                continue;
            };
            if !position.is_some_and(|position| history.has(position)) {
                if found.is_none_or(|(revision, _)| revision != *after) {
                    cost += SEARCH_BYTES;
                    found = Some((*after, history.after_revision(*after)));
                }
                *position = found.and_then(|(_, position)| position);
            }
            let is_too_slow = position.is_none() && *after < self.backlogs.floor(&prefix);
            if is_too_slow || position.is_none() && *after < saved_after {
                let outgoing = Messages::event(push_compacted, &prefix, history.floor());
                clients.push(client, outgoing.in_protocol(protocol), effects);
                if is_too_slow {
                    let reason = "more changes were waiting for it than this node can keep";
                    clients.report(client, "ended a watch of", reason);
                }
                self.end(client, &prefix);
                budget = budget.saturating_sub(cost);
                continue;
            }
            if let (Some(position), Some(Pace::Lagging { after: next, .. })) = (*position, next)
                && next == *after
                && shared.as_ref().is_none_or(|scan| scan.after != next)
            {
                cost += shared.insert(SharedScan::new(history, next, position)).cost;
            }
            let scan = shared.as_ref().filter(|scan| scan.after == *after);
            let (mut outgoing, large) = match (&mut *position, scan) {
                (Some(_), Some(scan)) => {
                    let mut own = scan.changes_of(&prefix).into_iter();
                    let (outgoing, large) = read_slice(|_| own.next(), &prefix, after, &mut budget);
                    // If the slice has ended early, the position is looked up again.
                    cost += own.len() * limits::PASSED_WORK;
                    *position = (own.len() == 0 && large.is_none()).then_some(scan.end.1);
                    *after = position.map_or(*after, |_| scan.end.0);
                    (outgoing, large)
                }
                (Some(position), None) => {
                    read_slice(|_| history.next_detailed(position), &prefix, after, &mut budget)
                }
                (None, _) => {
                    let next = |after| self.backlogs.next(&prefix, after);
                    let outgoing = read_slice(next, &prefix, after, &mut budget);
                    if next(*after).is_none() {
                        *after = history.floor();
                    }
                    outgoing
                }
            };
            budget = budget.saturating_sub(cost);
            if self.backlogs.has_changes(&prefix) {
                self.advanced.insert(prefix.clone());
            }
            let is_at_end = position.is_some_and(|next| next >= history.end());
            let mut open = group.committing.get_mut(&client);
            if let Some(open) = &mut open {
                let next = large.map(|(_, it)| it.after_commit).or(is_at_end.then_some(commit));
                outgoing = outgoing.with_commits(&prefix, open, next);
            }
            if !outgoing.bytes.is_empty() {
                group.was_notified = true;
                clients.push(client, outgoing.in_protocol(protocol), effects);
            }
            if let Some((change, _)) = large {
                let Some(value) = history.large_value(&change) else {
                    // The progress event lets a proxy ask other nodes for exactly this change.
                    let floor = history.floor().max(change.revision);
                    let progress = Messages::event(push_progress, &prefix, *after);
                    for event in [progress, Messages::event(push_compacted, &prefix, floor)] {
                        clients.push(client, event.in_protocol(protocol), effects);
                    }
                    let reason = "its next large value is not in the history";
                    clients.report(client, "ended a watch of", reason);
                    self.end(client, &prefix);
                    continue;
                };
                // If it must wait, a drain event starts the turn in which there is space again.
                let change = Change { value, ..change };
                let may_add = *has_memory.get_or_insert_with(|| clients.has_large_push_capacity());
                if send_large(client, protocol, &prefix, &change, may_add, clients, effects) {
                    *after = change.revision;
                    open.into_iter().for_each(|open| *open = Some(change.revision));
                    budget = 0;
                    group.was_notified = true;
                    self.has_more = true;
                }
                (*position, *place) = (None, Some(self.queue.push(client, prefix)));
            } else if !is_at_end || open.is_some_and(|open| open.is_some()) {
                // At the end of the history, only another entry can bring the commit.
                self.has_more |= !is_at_end;
                *place = Some(self.queue.push(client, prefix));
            } else {
                *pace = Pace::Live;
                self.queue.note_done(client, &prefix);
            }
        }
    }

    /// Sends idle watchers a progress mark when one is due, a few thousand per turn. `revision` is
    /// `None` if this node may be lagging. Watchers then get no mark, and can move to another node.
    pub(crate) fn mark(
        &mut self,
        now: Instant,
        revision: Option<Revision>,
        clients: &mut Clients,
        effects: &mut Vec<Effect>,
    ) {
        let from = self.marks_from.take();
        if from.is_none() {
            if self.marks_at.is_none_or(|due| now < due) {
                return;
            }
            self.marks_at = Some(now.after(limits::WATCH_MARK_INTERVAL));
        }
        let Some(revision) = revision else {
            return;
        };
        let from = from.as_deref().map_or(Bound::Unbounded, Bound::Included);
        let mut looked_at = 0;
        for (prefix, group) in self.groups.range_mut::<[u8], _>((from, Bound::Unbounded)) {
            if looked_at >= limits::WATCH_MARKS {
                self.marks_from = Some(prefix.clone());
                return;
            }
            looked_at += group.members.len();
            if std::mem::take(&mut group.was_notified) {
                continue;
            }
            let outgoing = Messages::event(push_progress, prefix, revision);
            for (client, pace) in &group.members {
                if *pace == Pace::Live
                    && !has_ended(&self.ended, *client, prefix)
                    && let Some(protocol) = clients.pushes_in(*client)
                {
                    clients.push(*client, outgoing.in_protocol(protocol), effects);
                }
            }
        }
    }

    /// Discards all history positions, for example after a snapshot was installed. Each watcher
    /// resumes after its last revision, or ends if the history no longer reaches back to it.
    pub(crate) fn reset(&mut self, delivered: Revision) {
        let mut was_any_live = false;
        for pace in self.groups.values_mut().flat_map(|group| group.members.values_mut()) {
            match pace {
                Pace::Live if is_on(Mutation::WatchOutlivesInstall) => {}
                Pace::Live => {
                    was_any_live = true;
                    *pace = Pace::Lagging { after: delivered, position: None, place: None };
                }
                Pace::Lagging { position, .. } => *position = None,
            }
        }
        if was_any_live {
            for (client, prefixes) in &self.of_clients {
                let ended = self.ended.get(client).map_or(0, BTreeSet::len);
                self.queue.note_all_lagging(*client, prefixes.len() + ended);
            }
            // A pass that has begun continues, so that it reaches the last prefixes too.
            self.must_requeue = true;
            self.has_more = true;
        }
    }

    /// Queues the next of the watches that [`Watches::reset`] has left without a place.
    fn requeue(&mut self) {
        let from = match self.requeue_from.take() {
            Some(prefix) => prefix,
            None if std::mem::take(&mut self.must_requeue) => Prefix::default(),
            None => return,
        };
        let (rest, mut looked_at) = ((Bound::Included(&*from), Bound::Unbounded), 0);
        for (prefix, group) in self.groups.range_mut::<[u8], _>(rest) {
            if looked_at >= limits::WOKEN_WATCHES {
                self.requeue_from = Some(prefix.clone());
                return;
            }
            looked_at += group.members.len();
            for (client, pace) in &mut group.members {
                if let Pace::Lagging { place: place @ None, .. } = pace {
                    *place = Some(self.queue.push(*client, prefix.clone()));
                }
            }
        }
    }

    pub(crate) fn recount(&self, clients: &Clients) {
        let (mut count, mut bytes) = (0, 0);
        for (id, prefixes) in self.of_clients.iter().chain(&self.ended) {
            let is_member =
                |it| self.groups.get(it).is_some_and(|it: &Group| it.members.contains_key(id));
            recount::holds("each watch is in its group", prefixes.iter().all(is_member));
            count += prefixes.len();
            bytes += prefixes.iter().map(|prefix| watch_bytes(prefix)).sum::<usize>();
        }
        let has_others = |it: &Group| it.committing.keys().any(|id| !it.members.contains_key(id));
        recount::holds("only watches await commits", !self.groups.values().any(has_others));
        let members = self.groups.values().map(|group| group.members.len()).sum();
        recount::same("the number of watches", members, count);
        recount::same("the size of the watches", self.bytes, bytes);
        let lengths = recount::tally(self.groups.keys().map(|prefix| prefix.len()));
        recount::same("the table of prefix lengths", &self.lengths, &lengths);
        self.backlogs.recount(|prefix| self.groups.contains_key(prefix));
        clients.check_connected(
            "a watch",
            self.of_clients.keys().copied().chain(self.queue.clients()),
        );
    }
}

/// Sends a change with a large value. Returns `false` if there is no memory for it yet.
fn send_large(
    client: ClientId,
    protocol: Protocol,
    prefix: &[u8],
    change: &Change<'_>,
    may_add: bool,
    clients: &mut Clients,
    effects: &mut Vec<Effect>,
) -> bool {
    let encode = |value: &[u8]| {
        let capacity = watch_bytes(prefix) + change.key.len() + value.len();
        let mut bytes = Vec::with_capacity(capacity);
        push_change(&mut bytes, &prefix[1..], &Change { value, ..*change });
        if protocol == Protocol::Resp2 {
            as_arrays(&mut bytes, &[0]);
        }
        bytes
    };
    // The revision in the name identifies the value.
    let name = encode(&[]);
    let push = match clients.find_large_push(&name) {
        Some(push) => push,
        None if !may_add => return false,
        None => clients.add_large_push(name, encode(change.value), effects),
    };
    clients.push_large(client, &push, 0, effects);
    true
}

/// Reads one slice of a prefix's changes within `budget`, and advances `after`. `next` gets that
/// revision, and returns the next change. A change with a large value ends the slice. It is returned
/// separately, and `after` stops just before it.
fn read_slice<'a>(
    mut next: impl FnMut(Revision) -> Option<(Change<'a>, Detail)>,
    prefix: &[u8],
    after: &mut Revision,
    budget: &mut usize,
) -> (Messages, Option<(Change<'a>, Detail)>) {
    let mut messages = Messages::default();
    while *budget > 0 && messages.bytes.len() < scaled(limits::WATCH_SLICE_BYTES) {
        let Some((change, detail)) = next(*after) else {
            break;
        };
        *budget = budget.saturating_sub(limits::WATCH_BYTES + change.key.len());
        if concerns(prefix, &change, detail) && change.revision > *after {
            if detail.is_large {
                *after = change.revision.prev();
                return (messages, Some((change, detail)));
            }
            messages.add(prefix, &change, detail);
            *budget = budget.saturating_sub(change.value.len());
        }
        *after = (*after).max(change.revision);
    }
    (messages, None)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftkv_kv::state::store::Store;

    use super::*;

    #[test]
    fn watchers_share_a_large_value_and_a_dropped_one_ends_only_its_watch() {
        let (mut clients, mut effects) = (Clients::default(), Vec::new());
        let (mut watches, mut store, zero) = (Watches::default(), Store::new(), Revision::ZERO);
        let ids = [0, 1, 2].map(|slot| clients.arrive_at(slot));
        for (id, prefix) in ids.into_iter().zip([b"\0a", b"\0b", b"\0b"]) {
            assert!(watches.begin(Instant::ZERO, id, prefix, (zero, false)));
        }
        let (mut from, mut delivered) = (store.history().end(), zero);
        let mut feed = |store: &Store, clients: &mut Clients| {
            let (history, revision) = (store.history(), store.revision());
            for _ in 0..4 {
                watches.feed((history, zero), from, delivered, revision, clients, &mut effects);
                (from, delivered) = (history.end(), revision);
            }
        };
        feed(&store, &mut clients);
        // The history has space for only the second large value.
        let value = vec![0; limits::LARGE_REPLY_BYTES + 1];
        store.set(b"a", &value, None);
        store.set(b"b", b"before", None);
        store.set(b"b", &value, None);
        store.set(b"b", b"after", None);
        feed(&store, &mut clients);
        for id in ids {
            clients.drained(id, usize::MAX);
            watches.drained(id);
        }
        watches.feed(
            (store.history(), zero),
            from,
            delivered,
            delivered,
            &mut clients,
            &mut effects,
        );

        let [ended, one, other] = ids.map(|id| {
            let own = effects.iter().filter_map(|effect| match effect {
                Effect::Push { client, bytes } if *client == id => Some(bytes),
                _ => None,
            });
            own.collect::<Vec<_>>()
        });
        assert!(ended.len() == 2 && ended[1].ends_with(b"compacted\r\n:1\r\n"));
        assert!(one.len() == 3 && one == other && one[1].len() > value.len());
        assert!(one[0].ends_with(b"before\r\n") && one[2].ends_with(b"after\r\n"));
        assert_eq!(one[1].as_ptr(), other[1].as_ptr());
        assert_eq!(ids.map(|id| watches.are_live(id)), [false, true, true]);
    }

    #[test]
    fn a_large_value_waits_for_several_subscribers_but_never_for_one() {
        let value = vec![0; limits::LARGE_REPLY_BYTES + 1];
        for (readers, is_sent) in [([1, 1, 1], true), ([1, 1, 2], false)] {
            let (mut clients, mut effects) = (Clients::default(), Vec::new());
            let ids = [0, 1, 2].map(|slot| clients.arrive_at(slot));
            for reader in readers {
                let push = clients.add_large_push(Vec::new(), vec![0; value.len()], &mut effects);
                clients.push_large(ids[reader], &push, 0, &mut effects);
            }
            let (mut watches, mut store, zero) = (Watches::default(), Store::new(), Revision::ZERO);
            assert!(watches.begin(Instant::ZERO, ids[0], b"\0k", (zero, false)));
            let from = store.history().end();
            store.set(b"k", &value, None);
            let history = (store.history(), zero);
            watches.feed(history, from, zero, store.revision(), &mut clients, &mut effects);
            assert_eq!(clients.has_unsent_pushes(ids[0]), is_sent);
            assert!(effects.iter().all(|effect| matches!(effect, Effect::Push { .. })));
        }
    }

    /// Without a budget, 100,000 marks block the loop for 79 ms.
    #[test]
    fn mark_reaches_each_idle_watcher_once_over_several_turns() {
        let (mut clients, mut effects) = (Clients::default(), Vec::new());
        let client = clients.arrive_at(0);
        let store = Store::new();
        let (history, revision) = (store.history(), store.revision());
        let mut watches = Watches::default();
        let count = 2 * limits::WATCH_MARKS + 1;
        for number in 0..count {
            let prefix = format!("{number:05}");
            assert!(watches.begin(Instant::ZERO, client, prefix.as_bytes(), (revision, false)));
        }
        loop {
            let (end, history) = (history.end(), (history, Revision::ZERO));
            watches.feed(history, end, revision, revision, &mut clients, &mut effects);
            if watches.are_live(client) {
                break;
            }
        }
        assert_eq!(watches.deadline(), Instant::ZERO.after(limits::WATCH_MARK_INTERVAL));

        let now = watches.deadline();
        let mut messages = Vec::new();
        while watches.deadline() <= now {
            watches.mark(now, Some(revision), &mut clients, &mut effects);
            messages.push(effects.len());
            // The socket accepts everything.
            effects.clear();
            clients.drained(client, usize::MAX);
        }
        assert_eq!(messages, [limits::WATCH_MARKS, limits::WATCH_MARKS, 1]);
    }

    /// With a scan of the queue per watch, ending 20,000 watches takes 2.8 s.
    #[test]
    fn end_dequeues_only_its_own_watch() {
        let mut clients = Clients::default();
        let client = clients.arrive_at(0);
        let mut watches = Watches::default();
        for prefix in [b"a", b"b", b"c", b"b"] {
            assert!(watches.begin(Instant::ZERO, client, prefix, (Revision::ZERO, false)));
        }
        let waiting = |watches: &Watches| -> Vec<u8> {
            watches.queue.ready_prefixes().map(|prefix| prefix[0]).collect()
        };
        assert_eq!(waiting(&watches), b"acb", "a restarted watch is queued once");
        assert!(watches.end(client, b"c"));
        assert_eq!(waiting(&watches), b"ab");
        assert_eq!(watches.end_all(client), 2);
        while watches.remove_ended(None).is_some() {}
        assert_eq!(waiting(&watches), b"");
    }

    /// A leftover deadline would keep waking the process.
    #[test]
    fn ending_the_last_watch_clears_the_deadline() {
        let (mut clients, mut effects) = (Clients::default(), Vec::new());
        let client = clients.arrive_at(0);
        let mut store = Store::new();
        for number in 0..64 {
            store.set(format!("k{number}").as_bytes(), &[b'v'; 4096], None);
        }
        let (history, revision) = (store.history(), store.revision());

        let mut watches = Watches::default();
        assert!(watches.begin(Instant::ZERO, client, b"\0k", (Revision::ZERO, false)));
        let end = history.end();
        watches.feed(
            (history, Revision::ZERO),
            end,
            revision,
            revision,
            &mut clients,
            &mut effects,
        );
        assert_eq!(watches.deadline(), Instant::ZERO, "catching up takes several turns");
        assert_eq!(watches.end_all(client), 1);
        while watches.remove_ended(None).is_some() {}
        assert_eq!(watches.deadline(), Instant::NEVER);
    }

    #[test]
    fn compacting_the_last_watches_clears_the_deadline() {
        let (mut clients, mut effects) = (Clients::default(), Vec::new());
        let (client, store, mut watches) = (clients.arrive_at(0), Store::new(), Watches::default());
        let (history, zero) = (store.history(), Revision::ZERO);
        for number in 0..=limits::WOKEN_WATCHES {
            assert!(watches.begin(
                Instant::ZERO,
                client,
                format!("{number:05}").as_bytes(),
                (zero, false)
            ));
            if number == 0 {
                watches.feed(
                    (history, zero),
                    history.end(),
                    zero,
                    zero,
                    &mut clients,
                    &mut effects,
                );
            }
        }
        let mut later = Store::new();
        for _ in 0..=limits::HISTORY_BYTES / limits::HISTORY_CHUNK_BYTES {
            later.set(b"news", &[b'x'; limits::HISTORY_CHUNK_BYTES], None);
        }
        watches.reset(zero);
        let (history, revision) = (later.history(), later.revision());
        let saved = (history, history.floor());
        watches.feed(saved, history.end(), revision, revision, &mut clients, &mut effects);
        assert!(watches.is_empty());
        assert_eq!(watches.deadline(), Instant::NEVER);
    }

    #[test]
    fn watcher_blocked_by_other_clients_resumes_when_they_drain() {
        // 1. One client's unsent pushes reach the limit for all clients.
        let (mut clients, mut effects) = (Clients::default(), Vec::new());
        let (watcher, other) = (clients.arrive_at(0), clients.arrive_at(1));
        let message = Bytes::from(vec![0; limits::PUSHED_BYTES / 64]);
        (0..64).for_each(|_| clients.push(other, message.clone(), &mut effects));

        // 2. Another client watches. It has nothing unsent, so it gets no drain event.
        let (mut watches, mut store) = (Watches::default(), Store::new());
        assert!(watches.begin(Instant::ZERO, watcher, b"\0k", (store.revision(), false)));
        let mut feed = |clients: &mut Clients| {
            let (position, delivered) = (store.history().end(), store.revision());
            store.set(b"key", b"value", None);
            effects.clear();
            let revision = store.revision();
            let history = (store.history(), Revision::ZERO);
            watches.feed(history, position, delivered, revision, clients, &mut effects);
            effects.len()
        };
        assert_eq!([feed(&mut clients), feed(&mut clients)], [0, 0]);

        // 3. The first client drains. Both changes are delivered, and later ones as they occur.
        clients.drained(other, usize::MAX);
        assert_eq!([feed(&mut clients), feed(&mut clients)], [1, 1]);
    }
}

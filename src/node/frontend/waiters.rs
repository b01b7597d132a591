//! Clients in `BLPOP` and the other blocking commands.
//!
//! A client waits on its own node. Whenever a key can serve it, its command is attempted like any
//! other, and an empty result puts it back in its place in the queue. A timeout takes effect only
//! between attempts, so a popped element always reaches the reply.
//!
//! If none of its keys exists on this node, the attempt is a linearizable read, called a probe. An
//! idle worker therefore writes nothing to the log, and an outage leaves none of its pops in doubt.
//!
//! The cost of an event does not depend on the number of waiters that it leaves waiting. An event
//! marks the classes that it concerns, and only the first unserved waiter of each is looked at.

mod deferrals;
mod handoff;
mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use deferrals::Deferrals;
use queue::{Class, Place, Queue};

use super::Frontend;
use super::pipeline::Call;
use super::rivals::{ANNOUNCEMENT_BYTES, QueueId, Rivals};
use crate::kv::commands::collections::blocking::{Retry, Wakes, Wanted, with_wait};
use crate::kv::dispatch::Spec;
use crate::kv::dispatch::logged::Owned;
use crate::kv::state::collection::Kind;
use crate::kv::state::history::{ChangeKind, History, Position};
use crate::kv::state::store::Store;
use crate::limits;
use crate::node::backend::Backend;
use crate::node::clients::Clients;
use crate::node::clients::Origin;
use crate::node::effect::Effect;
use crate::node::notes;
use crate::node::replies::SILENCE;
use crate::proto::args::Args;
use crate::proto::reply::Reply;
use crate::types::{ClientId, Instant, LogIndex, ServerId};

/// The longest chain of blocked moves that a read waits for. Busy queues form endless chains.
const CHAINED_MOVES: u8 = 3;

/// The announcements in one note.
const NOTE_BYTES: usize = 256 * ANNOUNCEMENT_BYTES;

/// The most waiters and keys that are all looked at again if the history drops unseen changes. More
/// of them get the full history.
const RECHECKED: usize = 256;

/// A database and a key.
type Key = (u8, Vec<u8>);

/// The result of a probe that has found a key. No blocking command has this reply.
const KEY_EXISTS: Reply = Reply::OK;

#[derive(Debug)]
struct Waiter {
    origin: Origin,
    call: Owned,
    wanted: Wanted,
    keys: Vec<Key>,
    ticket: u64,
    /// Orders it among the waiters of other nodes.
    arrival: LogIndex,
    until: Instant,
    /// The reply when `until` has passed.
    timeout_reply: Reply,
    is_attempting: bool,
    /// Its attempt follows a push that had not been applied yet.
    is_handed_off: bool,
    /// An attempt has found nothing, which makes a timeout linearizable.
    has_missed: bool,
    /// If its pop in flight was woken: by which entry, and the number of moves in between.
    cause: Option<(LogIndex, u8)>,
}

impl Waiter {
    /// `None` for a command that takes nothing away from others.
    fn queue(&self, (database, key): &Key) -> Option<QueueId> {
        let group = self.wanted.group.as_deref().unwrap_or_default();
        self.call.spec.is_write().then(|| QueueId::new(*database, key, group))
    }

    /// A client stays blocked while its pop is in flight.
    fn is_blocked(&self) -> bool {
        self.has_missed || self.is_handed_off || !self.is_attempting
    }

    fn is_cancelled(&self) -> bool {
        self.until == Instant::ZERO
    }

    /// Whether a new element would wake it. A pop that was handed off is woken once its element
    /// exists, so that reads wait for it.
    fn is_unserved(&self) -> bool {
        !self.is_attempting
            || self.is_handed_off && self.cause.is_none() && self.call.spec.is_write()
    }

    fn class(&self, key: &Key) -> Class {
        (self.wanted.kind, self.queue(key))
    }

    fn place(&self, key: &Key) -> Place {
        (self.class(key), self.wanted.position(&key.1), self.ticket)
    }

    fn available(&self, store: &Store, key: &Key) -> usize {
        store.within(self.origin.scope, || self.wanted.available(store, &key.1))
    }

    fn set_waiting(&self, rivals: &mut Rivals, is_waiting: bool) {
        for queue in self.keys.iter().filter_map(|key| self.queue(key)) {
            rivals.set_waiting(queue, self.arrival, self.ticket, is_waiting);
        }
    }
}

#[derive(Debug, Default)]
pub struct Waiters {
    by_client: BTreeMap<ClientId, Waiter>,
    queues: BTreeMap<Key, Queue>,
    /// The waiters that are between attempts.
    idle: BTreeSet<(Instant, ClientId)>,
    /// The classes that must be looked at. `None` stands for all classes of the key.
    touched: BTreeSet<(Key, Option<Class>)>,
    /// Woken pops in flight, by the entry that woke them.
    woken: BTreeSet<(LogIndex, ClientId)>,
    /// The number of waiters that count as blocked.
    blocked: usize,
    position: Position,
    tickets: u64,
    rivals: Rivals,
    /// The waiters that have joined their queues in this turn without an attempt.
    joined: Vec<ClientId>,
    deferrals: Deferrals,
}

impl Waiters {
    pub fn is_empty(&self) -> bool {
        self.by_client.is_empty()
    }

    pub fn deadline(&self) -> Instant {
        if self.rivals.has_changes() {
            return Instant::ZERO;
        }
        let timeout = self.idle.first().map_or(Instant::NEVER, |(until, _)| *until);
        timeout.min(self.deferrals.deadline())
    }

    /// As in Redis, a read after a push waits for the pops that the push woke on this node.
    pub fn readable_through(&self, applied: LogIndex) -> LogIndex {
        self.woken.first().map_or(applied, |(cause, _)| applied.min(cause.prev()))
    }

    /// Adds a waiter to the indexes, or removes it from them. Its queues must exist.
    fn index(&mut self, id: ClientId, is_present: bool) {
        fn set<T: Ord>(index: &mut BTreeSet<T>, entry: Option<T>, is_present: bool) {
            entry.map(|entry| if is_present { index.insert(entry) } else { index.remove(&entry) });
        }
        let waiter = &self.by_client[&id];
        set(&mut self.idle, (!waiter.is_attempting).then_some((waiter.until, id)), is_present);
        set(&mut self.woken, waiter.cause.map(|(index, _)| (index, id)), is_present);
        if waiter.is_blocked() {
            self.blocked = if is_present { self.blocked + 1 } else { self.blocked - 1 };
        }
        for key in &waiter.keys {
            let queue = self.queues.get_mut(key).expect("a waiter's keys have queues");
            match is_present {
                true => queue.insert(waiter.place(key), id, waiter.is_unserved()),
                false => queue.remove(waiter.place(key)),
            }
        }
    }

    /// Every change of a waiter goes through here, which keeps the indexes correct.
    fn update(&mut self, id: ClientId, change: impl FnOnce(&mut Waiter)) {
        self.index(id, false);
        change(self.by_client.get_mut(&id).expect("it was indexed"));
        self.index(id, true);
    }

    fn touch_classes_of(&mut self, id: ClientId) {
        let waiter = &self.by_client[&id];
        self.touched.extend(waiter.keys.iter().map(|key| (key.clone(), Some(waiter.class(key)))));
    }

    fn insert(&mut self, id: ClientId, waiter: Waiter) {
        for key in &waiter.keys {
            self.queues.entry(key.clone()).or_default();
        }
        self.by_client.insert(id, waiter);
        self.index(id, true);
        self.touch_classes_of(id);
    }

    pub fn remove(&mut self, id: ClientId) -> Option<Origin> {
        self.by_client.get(&id)?.set_waiting(&mut self.rivals, false);
        self.index(id, false);
        let waiter = self.by_client.remove(&id)?;
        for key in &waiter.keys {
            let (queue, class) = (self.queues.get(key), waiter.class(key));
            if queue.is_some_and(|queue| queue.waiters(class).next().is_some()) {
                self.touched.insert((key.clone(), Some(class)));
                continue;
            }
            self.deferrals.end(key, class);
            if queue.is_some_and(Queue::is_empty) {
                self.queues.remove(key);
            }
        }
        Some(waiter.origin)
    }

    /// Times a client out now. Returns whether it was waiting.
    pub fn cancel(&mut self, id: ClientId, reply: Reply) -> bool {
        let is_waiting = self.by_client.contains_key(&id);
        if is_waiting {
            self.update(id, |waiter| {
                (waiter.until, waiter.timeout_reply) = (Instant::ZERO, reply);
                waiter.has_missed = true;
            });
        }
        is_waiting
    }

    /// Ends the wait of a client that has stopped sending. A wait without a timeout has no reply for
    /// that, so its connection is closed, and the commands after it do not run.
    fn abandon(&mut self, id: ClientId) {
        let is_endless = self.by_client.get(&id).is_some_and(|it| it.until == Instant::NEVER);
        self.cancel(id, if is_endless { SILENCE } else { Reply::NilArray });
    }

    /// Marks the classes that the changes since the last call may have made servable.
    fn follow(&mut self, history: &History) {
        if !history.has(self.position) {
            return self.touch_all(history);
        }
        let mut cleared = BTreeSet::new();
        while let Some((change, detail)) = history.next_detailed(&mut self.position) {
            let key = (detail.database, change.key.to_vec());
            let class = match change.kind {
                ChangeKind::Cleared => {
                    let one = detail.database..detail.database + 1;
                    cleared.extend(if detail.is_special { one } else { 0..limits::DATABASES });
                    continue;
                }
                ChangeKind::Deadline | ChangeKind::Message => continue,
                _ if !self.queues.contains_key(&key) => continue,
                ChangeKind::Set if detail.is_special => match Wakes::of(change.value) {
                    Wakes::Nobody => continue,
                    Wakes::Group(name) => {
                        Some((Kind::Stream, Some(QueueId::new(key.0, &key.1, &name))))
                    }
                    Wakes::Anybody => None,
                },
                _ => None,
            };
            self.touched.insert((key, class));
        }
        for database in cleared {
            let queues = self.queues.range((database, Vec::new())..(database + 1, Vec::new()));
            self.touched.extend(queues.map(|(key, _)| (key.clone(), None)));
        }
    }

    fn touch_all(&mut self, history: &History) {
        self.position = history.end();
        self.touched.extend(self.queues.keys().map(|key| (key.clone(), None)));
    }

    /// Takes the next key that was marked, with its classes that must be looked at.
    fn pop_touched(&mut self) -> Option<(Key, Vec<Class>)> {
        let (key, class) = self.touched.pop_first()?;
        let all = || self.queues.get(&key).into_iter().flat_map(Queue::unserved_classes).collect();
        let classes = class.map_or_else(all, |class| vec![class]);
        Some((key, classes))
    }

    /// The first unserved waiter of a class, if the key has an element for it. If that element is
    /// left to another node, the class is deferred, at most until `patience`.
    fn next_servable(
        &mut self,
        store: &Store,
        (key, class): (&Key, Class),
        own: ServerId,
        patience: Instant,
    ) -> Option<ClientId> {
        if let Some((id, claimed)) = self.queues.get(key).and_then(|it| it.first_unserved(class)) {
            let waiter = &self.by_client[&id];
            let unclaimed = waiter.available(store, key).saturating_sub(claimed);
            let contested = class.1.filter(|_| !waiter.is_attempting);
            let ahead = |queue| self.rivals.ahead_of(queue, waiter.arrival, own).count();
            if unclaimed > contested.map_or(0, ahead) {
                return Some(id);
            } else if unclaimed > 0 {
                self.deferrals.begin(key, class, patience);
                return None;
            }
        }
        self.deferrals.end(key, class);
        None
    }

    /// Whether a new waiter would overtake one that has found `key` empty.
    fn is_contended(&self, key: &Key, kind: Kind, own: ServerId) -> bool {
        let queue = QueueId::new(key.0, &key.1, b"");
        self.rivals.ahead_of(queue, LogIndex(u64::MAX), own).next().is_some()
            || self.queues.get(key).is_some_and(|waiters| {
                let mut waiters = waiters.waiters((kind, Some(queue)));
                let mut ends = waiters.next().into_iter().chain(waiters.next_back());
                ends.any(|id| self.by_client[&id].is_blocked())
            })
    }

    /// Stops waiting for nodes that have not taken their elements in time. An entry of a stream can
    /// be taken or deleted without marking its class, so the `store` is checked if it is visible.
    fn end_deferrals(&mut self, store: Option<&Store>, now: Instant, own: ServerId) {
        while let Some((key, class)) = self.deferrals.pop_due(now) {
            let newest = self.queues.get(&key).and_then(|queue| queue.waiters(class).next_back());
            if let Some((waiter, queue)) = newest.map(|id| &self.by_client[&id]).zip(class.1)
                && store.is_none_or(|store| waiter.available(store, &key) > 0)
            {
                self.rivals.ignore_ahead_of(queue, waiter.arrival, own);
            }
            self.touched.insert((key, Some(class)));
        }
    }
}

/// Whether an attempt by this blocking write would find any of its keys.
pub(super) fn probe(store: &Store, command: &Spec, args: Args<'_>) -> Reply {
    let exists = with_wait(command, args, |wait| wait.keys.iter().any(|key| store.contains(key)));
    if exists == Some(true) { KEY_EXISTS } else { Reply::NilArray }
}

fn announce(backend: &Backend, peer: ServerId, announcements: &[u8], effects: &mut Vec<Effect>) {
    for chunk in announcements.chunks(NOTE_BYTES) {
        notes::send(backend, peer, &[b"waiters", chunk], effects);
    }
}

impl Frontend {
    pub(super) fn blocked_count(&self) -> usize {
        self.holding.len() + self.waiters.blocked
    }

    /// Whether it would be expensive to look at all waiters after changes were missed.
    pub fn has_many_waiters(&self) -> bool {
        self.waiters.by_client.len().max(self.waiters.queues.len()) > RECHECKED
    }

    pub fn stop_waiting(&mut self, clients: &mut Clients, id: ClientId) {
        if let Some(client) = clients.find(id) {
            client.is_half_closed = true;
        }
        self.waiters.abandon(id);
        self.busy.client_closed(id);
    }

    pub fn waiters_announced(&mut self, from: ServerId, announcements: &[u8]) {
        let Waiters { rivals, deferrals, touched, .. } = &mut self.waiters;
        rivals.receive(from, announcements, |queue| {
            touched.extend(deferrals.of(queue).map(|(key, class)| (key, Some(class))))
        });
    }

    pub fn forget_waiters_of(&mut self, peer: ServerId) {
        let Waiters { rivals, deferrals, touched, .. } = &mut self.waiters;
        rivals.forget(peer);
        touched.extend(deferrals.all().map(|(key, class)| (key, Some(class))));
    }

    pub fn announce_waiters_to(
        &self,
        backend: &Backend,
        peer: ServerId,
        effects: &mut Vec<Effect>,
    ) {
        announce(backend, peer, &self.waiters.rivals.all(), effects);
    }

    /// The state was replaced by a snapshot.
    pub fn recheck_waiters(&mut self, backend: &Backend) {
        self.waiters.touch_all(backend.replica.store().history());
    }

    /// In a session, a command has one sequence number and therefore one attempt.
    pub(super) fn begin_blocking(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        mut origin: Origin,
        call @ (command, args): Call<'_>,
        in_batch: bool,
        effects: &mut Vec<Effect>,
    ) {
        let id = origin.client;
        let client = backend.clients.find(id).filter(|client| client.mark.is_none());
        let wait = with_wait(command, args, |wait| {
            let keys = wait.keys.iter().map(|key| (origin.scope.database, key.to_vec()));
            (keys.collect::<Vec<Key>>(), wait.timeout_ms, wait.only_misses)
        });
        let Some((client, (keys, timeout_ms, only_misses))) = client.zip(wait) else {
            return self.route_store_command(backend, now, origin, call, in_batch, effects);
        };
        let is_abandoned = client.is_half_closed;
        (client.is_held, client.blocking_slot, origin.scope.may_block) =
            (true, Some(origin.number()), true);
        let waiters = &mut self.waiters;
        if waiters.is_empty() {
            waiters.position = backend.replica.store().history().end();
        }
        // A plain pop must not overtake those that are waiting.
        let (wanted, own) = (Wanted::of(command, args), backend.replica.id());
        let is_contended = |key: &Key| waiters.is_contended(key, wanted.kind, own);
        let queues_up = keys.iter().all(is_contended) && only_misses && !is_abandoned;
        waiters.tickets += 1;
        let until = if timeout_ms == 0 {
            Instant::NEVER
        } else {
            now.after(Duration::from_millis(timeout_ms.min(1 << 40)))
        };
        let waiter = Waiter {
            origin,
            call: Owned::new(command, args.iter()),
            wanted,
            keys,
            ticket: waiters.tickets,
            arrival: backend.replica.last_applied(),
            until,
            timeout_reply: Reply::NilArray,
            is_attempting: !queues_up,
            is_handed_off: false,
            has_missed: false,
            cause: None,
        };
        waiters.insert(id, waiter);
        if is_abandoned {
            waiters.abandon(id);
            self.route_store_command(backend, now, origin, call, in_batch, effects);
        } else if queues_up {
            waiters.joined.push(id);
        } else if !self.begin_probe(backend, now, origin, call) {
            self.route_store_command(backend, now, origin, call, in_batch, effects);
        }
    }

    /// Returns `false` if the attempt must go through the log.
    fn begin_probe(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        origin: Origin,
        (command, args): Call<'_>,
    ) -> bool {
        let store = backend.replica.store();
        // A read that is not part of a batch could overtake the client's earlier commands.
        let client = backend.clients.find(origin.client).filter(|client| client.writing == 0);
        let Some(client) = client.filter(|_| {
            with_wait(command, args, |wait| wait.only_misses) == Some(true)
                && store.within(origin.scope, || probe(store, command, args)) != KEY_EXISTS
        }) else {
            return false;
        };
        client.reading += 1;
        self.reads.push(now, origin, command, args);
        true
    }

    /// Closes the connections of the waiters whose deadlines are selected, unless an attempt or an
    /// earlier reply is outstanding.
    pub(super) fn disconnect_waiters(
        &mut self,
        clients: &mut Clients,
        is_selected: impl Fn(Instant) -> bool,
        effects: &mut Vec<Effect>,
    ) {
        let idle = self.waiters.idle.iter().filter(|(until, _)| is_selected(*until));
        for id in idle.map(|(_, id)| *id).collect::<Vec<_>>() {
            let slot = self.waiters.by_client[&id].origin.number();
            if clients.get(id).is_none_or(|client| client.oldest() == slot) {
                self.waiters.remove(id);
                clients.cut_off(id, effects);
            }
        }
    }

    /// Waits with a timeout end early. The others have no reply for that, and are disconnected.
    pub fn end_waits(&mut self, backend: &mut Backend, effects: &mut Vec<Effect>) {
        let timed = self
            .waiters
            .by_client
            .iter()
            .filter(|(_, it)| it.until != Instant::NEVER && !it.is_cancelled());
        for id in timed.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.waiters.cancel(id, Reply::NilArray);
        }
        self.disconnect_waiters(&mut backend.clients, |until| until == Instant::NEVER, effects);
    }

    #[inline]
    pub fn serve_waiters(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        is_stopping: bool,
        effects: &mut Vec<Effect>,
    ) {
        match self.waiters.is_empty() {
            true => backend.clients.attempts.clear(),
            false => self.advance_waiters(backend, now, is_stopping, effects),
        }
        if self.waiters.rivals.has_changes() {
            let changes = self.waiters.rivals.take_changes();
            let raft = backend.replica.raft();
            for member in
                raft.membership().members().iter().filter(|member| raft.has_link(member.id))
            {
                announce(backend, member.id, &changes, effects);
            }
        }
    }

    fn advance_waiters(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        is_stopping: bool,
        effects: &mut Vec<Effect>,
    ) {
        let own = backend.replica.id();
        let visible = backend.has_visible_state().then(|| backend.replica.store());
        self.waiters.end_deferrals(visible, now, own);
        let mut cause = (backend.replica.last_applied().max(LogIndex(1)), 0);
        for (id, reply) in std::mem::take(&mut backend.clients.attempts) {
            // Only moves reply with a single element.
            if let Some(waiter) = self.waiters.by_client.get(&id)
                && let Some((index, moves @ ..CHAINED_MOVES)) = waiter.cause
                && matches!(reply, Reply::Bulk(_))
            {
                cause = cause.min((index, moves + 1));
            }
            self.attempt_ended(backend, now, id, reply, effects);
        }
        if is_stopping {
            self.end_waits(backend, effects);
        }
        while let Some(&(until, id)) = self.waiters.idle.first()
            && until <= now
        {
            match &self.waiters.by_client[&id] {
                waiter if waiter.has_missed => {
                    self.release(backend, id, waiter.timeout_reply.clone(), effects)
                }
                _ => self.attempt(backend, now, id, true, effects),
            }
        }
        if backend.has_visible_state() && !self.holding.is_paused(now, true) {
            self.waiters.follow(backend.replica.store().history());
            while let Some((key, classes)) = self.waiters.pop_touched() {
                for class in classes {
                    self.serve_class(backend, now, (&key, class), cause, effects);
                }
            }
        }
        // One that is served at once is not announced, so a queue with a backlog costs no messages.
        let Waiters { joined, by_client, rivals, .. } = &mut self.waiters;
        let waiting = joined.drain(..).filter_map(|id| by_client.get(&id));
        waiting
            .filter(|waiter| !waiter.is_attempting)
            .for_each(|waiter| waiter.set_waiting(rivals, true));
    }

    /// Wakes the waiters of a class for which the key has elements.
    fn serve_class(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        class: (&Key, Class),
        cause: (LogIndex, u8),
        effects: &mut Vec<Effect>,
    ) {
        let (own, patience) = (backend.replica.id(), now.after(2 * backend.config.raft.heartbeat));
        while let Some(id) =
            self.waiters.next_servable(backend.replica.store(), class, own, patience)
        {
            self.waiters.update(id, |waiter| {
                waiter.is_attempting = true;
                waiter.cause = waiter.call.spec.is_write().then_some(cause);
            });
            if !self.waiters.by_client[&id].is_handed_off {
                self.attempt(backend, now, id, false, effects);
            }
        }
    }

    fn attempt(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        may_probe: bool,
        effects: &mut Vec<Effect>,
    ) {
        if !self.waiters.by_client[&id].is_attempting {
            self.waiters.update(id, |waiter| waiter.is_attempting = true);
        }
        let waiter = &self.waiters.by_client[&id];
        let (origin, call) = (waiter.origin, waiter.call.clone());
        let call = (call.spec, call.args());
        if !backend.clients.awaits(origin) {
            self.waiters.remove(id);
        } else if !(may_probe && self.begin_probe(backend, now, origin, call)) {
            self.route_store_command(backend, now, origin, call, false, effects);
        }
    }

    fn attempt_ended(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        reply: Reply,
        effects: &mut Vec<Effect>,
    ) {
        let Some(waiter) = self.waiters.by_client.get(&id) else { return };
        let is_refused = waiter.is_handed_off && handoff::is_refusal(&reply);
        let retry = Retry::of(&reply);
        match &reply {
            Reply::Nil | Reply::NilArray => {}
            _ if is_refused || retry.is_some() => {}
            _ if reply == KEY_EXISTS && waiter.is_cancelled() => {}
            _ if reply == KEY_EXISTS => return self.attempt(backend, now, id, false, effects),
            _ => return self.release(backend, id, reply, effects),
        }
        waiter.set_waiting(&mut self.waiters.rivals, true);
        self.waiters.update(id, |waiter| {
            if let Some(Retry(args)) = retry {
                waiter.call = Owned::new(waiter.call.spec, args.iter());
                waiter.wanted = Wanted::of(waiter.call.spec, args);
            }
            (waiter.is_attempting, waiter.is_handed_off, waiter.cause) = (false, false, None);
            waiter.has_missed |= !is_refused;
        });
        self.waiters.touch_classes_of(id);
    }

    fn release(
        &mut self,
        backend: &mut Backend,
        id: ClientId,
        reply: Reply,
        effects: &mut Vec<Effect>,
    ) {
        if let Some((origin, client)) = self.waiters.remove(id).zip(backend.clients.find(id)) {
            client.blocking_slot = None;
            if reply == SILENCE {
                backend.clients.close(id, effects);
            }
            backend.clients.answer(origin, reply, effects);
            backend.clients.released(id);
        }
    }
}

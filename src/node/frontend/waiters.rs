//! Clients in `BLPOP` and the other blocking commands.
//!
//! A client waits on its own node. Whenever a key can serve it, its command is attempted like any
//! other, and an empty result puts it back in its place in the queue. A timeout takes effect only
//! between attempts, so a popped element always reaches the reply.
//!
//! If none of its keys exists on this node, the attempt is a linearizable read, called a probe. An
//! idle worker therefore writes nothing to the log, and an outage leaves none of its pops in doubt.

mod handoff;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use super::Frontend;
use super::pipeline::Call;
use super::rivals::{ANNOUNCEMENT_BYTES, QueueId, Rivals};
use crate::kv::commands::collections::blocking::{Retry, Wanted, with_wait};
use crate::kv::dispatch::Spec;
use crate::kv::dispatch::logged::Owned;
use crate::kv::state::collection::Kind;
use crate::kv::state::history::{ChangeKind, History, Position};
use crate::kv::state::store::Store;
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

/// A database and a key.
type Key = (u8, Vec<u8>);

/// The waiters of one key that compete for the same elements: their type, and their queue unless
/// they only read.
type Class = (Kind, Option<QueueId>);

/// The waiters of one key, by class and ticket.
type Queue = BTreeMap<(Class, u64), ClientId>;

/// Each class in a queue, with its waiters in order.
fn classes(queue: &Queue) -> impl Iterator<Item = (Class, impl Iterator<Item = ClientId>)> {
    let first = queue.first_key_value().map(|((class, _), _)| *class);
    let next = |class: &Class| {
        let mut rest = queue.range((Excluded((*class, u64::MAX)), Unbounded));
        rest.next().map(|((class, _), _)| *class)
    };
    std::iter::successors(first, next)
        .map(|class| (class, queue.range((class, 0)..=(class, u64::MAX)).map(|(_, id)| *id)))
}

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

    fn place(&self, key: &Key) -> (Class, u64) {
        ((self.wanted.kind, self.queue(key)), self.ticket)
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
    /// The keys whose queues must be looked at.
    touched: BTreeSet<Key>,
    /// Woken pops in flight, with the entry that woke them and the number of moves in between.
    woken: BTreeMap<ClientId, (LogIndex, u8)>,
    position: Position,
    tickets: u64,
    rivals: Rivals,
    /// The waiters that have joined their queues in this turn without an attempt.
    joined: Vec<ClientId>,
    /// The keys whose elements are left to other nodes, and until when.
    deferred: BTreeMap<Key, Instant>,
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
        self.deferred.values().fold(timeout, |earliest, until| earliest.min(*until))
    }

    /// As in Redis, a read after a push waits for the pops that the push woke on this node.
    pub fn readable_through(&self, applied: LogIndex) -> LogIndex {
        self.woken.values().map(|(cause, _)| cause.prev()).fold(applied, LogIndex::min)
    }

    pub fn remove(&mut self, id: ClientId) -> Option<Origin> {
        self.woken.remove(&id);
        let waiter = self.by_client.remove(&id)?;
        self.idle.remove(&(waiter.until, id));
        waiter.set_waiting(&mut self.rivals, false);
        for key in &waiter.keys {
            let queue = self.queues.entry(key.clone()).or_default();
            queue.remove(&waiter.place(key));
            if queue.is_empty() {
                self.queues.remove(key);
                self.deferred.remove(key);
            } else {
                self.touched.insert(key.clone());
            }
        }
        Some(waiter.origin)
    }

    /// Times a client out now. Returns whether it was waiting.
    pub fn cancel(&mut self, id: ClientId, reply: Reply) -> bool {
        let Some(waiter) = self.by_client.get_mut(&id) else { return false };
        if self.idle.remove(&(waiter.until, id)) {
            self.idle.insert((Instant::ZERO, id));
        }
        (waiter.until, waiter.timeout_reply, waiter.has_missed) = (Instant::ZERO, reply, true);
        true
    }

    /// Ends the wait of a client that has stopped sending. A wait without a timeout has no reply for
    /// that, so its connection is closed, and the commands after it do not run.
    fn abandon(&mut self, id: ClientId) {
        let is_endless = self.by_client.get(&id).is_some_and(|it| it.until == Instant::NEVER);
        self.cancel(id, if is_endless { SILENCE } else { Reply::NilArray });
    }

    fn follow(&mut self, history: &History) {
        let mut touches_all = !history.has(self.position);
        while let Some((change, detail)) = history.next_detailed(&mut self.position) {
            touches_all |= change.kind == ChangeKind::Cleared;
            self.touched.extend(
                Some((detail.database, change.key.to_vec()))
                    .filter(|key| self.queues.contains_key(key)),
            );
        }
        if touches_all {
            self.touch_all(history);
        }
    }

    fn touch_all(&mut self, history: &History) {
        self.position = history.end();
        self.touched.extend(self.queues.keys().cloned());
    }

    /// The first idle or handed-off waiters that the key has elements for, and whether one was left
    /// to another node.
    fn servable(&self, store: &Store, key: &Key, own: ServerId) -> (Vec<ClientId>, bool) {
        let (mut served, mut is_deferred) = (Vec::new(), false);
        for ((_, rivalry), ids) in self.queues.get(key).into_iter().flat_map(classes) {
            let mut claimed = 0;
            for id in ids {
                let waiter = &self.by_client[&id];
                let available =
                    store.within(waiter.origin.scope, || waiter.wanted.available(store, &key.1));
                let contested = rivalry.filter(|_| available > claimed && !waiter.is_attempting);
                let ahead = contested
                    .map_or(0, |queue| self.rivals.ahead_of(queue, waiter.arrival, own).count());
                if available > claimed + ahead {
                    claimed += 1;
                    served
                        .extend(Some(id).filter(|_| !waiter.is_attempting || waiter.is_handed_off));
                    continue;
                }
                is_deferred |= ahead > 0;
                // Readers each have their own position. All others get no more than this one.
                if rivalry.is_some() {
                    break;
                }
            }
        }
        (served, is_deferred)
    }

    /// Whether a new waiter would overtake one that has found `key` empty.
    fn is_contended(&self, key: &Key, kind: Kind, own: ServerId) -> bool {
        let queue = QueueId::new(key.0, &key.1, b"");
        let class = (kind, Some(queue));
        self.rivals.ahead_of(queue, LogIndex(u64::MAX), own).next().is_some()
            || self.queues.get(key).is_some_and(|waiters| {
                let mut waiters = waiters.range((class, 0)..=(class, u64::MAX));
                let mut ends = waiters.next().into_iter().chain(waiters.next_back());
                ends.any(|(_, id)| self.by_client[id].is_blocked())
            })
    }

    /// Stops waiting for nodes that have not taken their elements in time.
    fn end_deferrals(&mut self, now: Instant, own: ServerId) {
        let Waiters { deferred, queues, by_client, rivals, touched, .. } = self;
        deferred.retain(|key, until| {
            if now >= *until {
                for waiter in queues.get(key).into_iter().flatten().map(|(_, id)| &by_client[id]) {
                    waiter
                        .queue(key)
                        .inspect(|queue| rivals.ignore_ahead_of(*queue, waiter.arrival, own));
                }
                touched.insert(key.clone());
            }
            now < *until
        });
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
        let waiters = self.waiters.by_client.values();
        self.holding.len() + waiters.filter(|waiter| waiter.is_blocked()).count()
    }

    pub fn stop_waiting(&mut self, clients: &mut Clients, id: ClientId) {
        if let Some(client) = clients.find(id) {
            client.is_half_closed = true;
        }
        self.waiters.abandon(id);
        self.busy.client_closed(id);
    }

    pub fn waiters_announced(&mut self, from: ServerId, announcements: &[u8]) {
        self.waiters.rivals.receive(from, announcements);
        self.waiters.touched.extend(self.waiters.deferred.keys().cloned());
    }

    pub fn forget_waiters_of(&mut self, peer: ServerId) {
        self.waiters.rivals.forget(peer);
        self.waiters.touched.extend(self.waiters.deferred.keys().cloned());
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
        };
        for key in &waiter.keys {
            waiters.queues.entry(key.clone()).or_default().insert(waiter.place(key), id);
            waiters.touched.insert(key.clone());
        }
        waiters.by_client.insert(id, waiter);
        if is_abandoned {
            waiters.abandon(id);
            self.route_store_command(backend, now, origin, call, in_batch, effects);
        } else if queues_up {
            waiters.idle.insert((until, id));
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
        self.waiters.end_deferrals(now, own);
        let mut cause = (backend.replica.last_applied().max(LogIndex(1)), 0);
        for (id, reply) in std::mem::take(&mut backend.clients.attempts) {
            // Only moves reply with a single element.
            if let Some((index, moves @ ..CHAINED_MOVES)) = self.waiters.woken.remove(&id)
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
            while let Some(key) = self.waiters.touched.pop_first() {
                let (servable, is_deferred) =
                    self.waiters.servable(backend.replica.store(), &key, own);
                if is_deferred {
                    self.waiters
                        .deferred
                        .entry(key)
                        .or_insert(now.after(2 * backend.config.raft.heartbeat));
                } else {
                    self.waiters.deferred.remove(&key);
                }
                for id in servable {
                    let waiter = &self.waiters.by_client[&id];
                    if waiter.call.spec.is_write() {
                        self.waiters.woken.entry(id).or_insert(cause);
                    }
                    if !waiter.is_handed_off {
                        self.attempt(backend, now, id, false, effects);
                    }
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

    fn attempt(
        &mut self,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
        may_probe: bool,
        effects: &mut Vec<Effect>,
    ) {
        let waiter = self.waiters.by_client.get_mut(&id).expect("it is waiting");
        waiter.is_attempting = true;
        self.waiters.idle.remove(&(waiter.until, id));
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
        let Some(waiter) = self.waiters.by_client.get_mut(&id) else { return };
        let is_refused = std::mem::take(&mut waiter.is_handed_off) && handoff::is_refusal(&reply);
        match &reply {
            Reply::Nil | Reply::NilArray => {}
            _ if is_refused => {}
            _ if reply == KEY_EXISTS && waiter.is_cancelled() => {}
            _ if reply == KEY_EXISTS => return self.attempt(backend, now, id, false, effects),
            _ => {
                let Some(Retry(args)) = Retry::of(&reply) else {
                    return self.release(backend, id, reply, effects);
                };
                waiter.call = Owned::new(waiter.call.spec, args.iter());
                waiter.wanted = Wanted::of(waiter.call.spec, args);
            }
        }
        waiter.is_attempting = false;
        waiter.has_missed |= !is_refused;
        waiter.set_waiting(&mut self.waiters.rivals, true);
        self.waiters.idle.insert((waiter.until, id));
        self.waiters.touched.extend(waiter.keys.iter().cloned());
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

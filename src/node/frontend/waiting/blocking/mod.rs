//! Clients in `BLPOP` and the other blocking commands.
//!
//! A blocking command never waits in the log. Its client waits on its own node, as a *waiter*.
//! Whenever a key can serve the waiter, the node makes an *attempt*: it sends the command down the
//! usual path, where it runs without blocking. For example:
//!
//! 1. A worker sends `BLPOP jobs 5`. The key does not exist on this node, so the first attempt is
//!    only a linearizable read, called a *probe*. It confirms that there is no element.
//! 2. Another client pushes a job through any node. When this node applies that entry, it wakes the
//!    first waiter of `jobs` and sends its `BLPOP` through the log.
//! 3. If that pops an element, the worker gets it. If another client was faster, the result is
//!    empty, and the waiter keeps its place in the queue.
//!
//! A timeout takes effect only between attempts, so a popped element always reaches the reply.
//! Because of the probe, an idle worker writes nothing to the log, and an outage leaves none of its
//! pops in doubt.
//!
//! `ACQUIRE` waits in the same way, for a key that is missing or its own.
//!
//! [`index`] finds the waiter to wake, [`order`] keeps waiters on different nodes in order, and
//! [`handoff`] saves a commit when the push comes through the same node.

mod deferrals;
mod handoff;
mod index;
mod order;
mod places;
mod queue;
mod waiter;

use std::collections::BTreeSet;
use std::time::Duration;

pub(crate) use deferrals::Deferral;
pub(crate) use index::Waiters;
use raftkv_base::limits::scaled;
use raftkv_base::types::{ClientId, ClusterTime, Instant, LogIndex, ServerId};
use raftkv_commands::collections::blocking::with_wait;
use raftkv_commands::logged::Owned;
use raftkv_commands::{CommandArgs, Kind, Wait};
use raftkv_kv::commands::collections::blocking::{Retry, Wanted};
use raftkv_proto::peer_note::{OldestWaiter, PeerNote};
use raftkv_proto::proxy::Note;
use raftkv_proto::reply::Reply;
use raftkv_replica::Replica;
use waiter::{Key, Waiter, Waker};

use super::Timers;
use crate::assembly::backend::{Backend, notes};
use crate::clients::{Clients, Event, Origin, large_pop_bytes};
use crate::effect::Effect;
use crate::frontend::data::{DataPath, MAY_SUCCEED, Routing, probe};
use crate::replies::SILENCE;

/// A read after a push waits for a chain of at most this many blocked moves, each of which wakes
/// the next. Without a limit, busy queues could delay it forever.
const CHAINED_MOVES: u8 = 3;

/// A waiter's timeout is extended in steps of this length while its lock passes to an earlier one.
const HAND_OVER_WAIT: Duration = Duration::from_millis(10);

/// The number of announcements in one note.
const NOTE_WAITERS: usize = 256;

impl Waiters {
    /// Blocks the client of a command and starts its first attempt. Returns `false` if the command
    /// does not wait, so that the caller must route it like any other.
    ///
    /// A command in an ordinary session never waits, because its first attempt uses up its sequence
    /// number. A pooled session counts only the attempt that succeeds.
    pub(crate) fn begin(
        &mut self,
        timers: &mut Timers,
        data: &mut DataPath,
        backend: &mut Backend,
        now: Instant,
        (mut origin, sent @ (command, args), routing): (Origin, CommandArgs<'_>, &Routing),
        effects: &mut Vec<Effect>,
    ) -> bool {
        let id = origin.client;
        let may_wait = routing.mark.is_none_or(|mark| mark.session.is_pooled());
        let client = backend.clients.find(id).filter(|_| may_wait);
        let wait = with_wait(command, args, |wait| {
            // A repeated key would only repeat work, such as hashing the name of a group.
            let mut seen = BTreeSet::new();
            let keys = wait.keys.iter().filter(|key| wait.keys.len() == 1 || seen.insert(**key));
            let keys = keys.map(|key| (origin.scope.database, key.to_vec()));
            (keys.collect::<Vec<Key>>(), wait.timeout_ms, wait.only_misses)
        });
        let Some((client, (keys, timeout_ms, only_misses))) = client.zip(wait) else {
            return false;
        };
        let is_half_closed = client.is_half_closed;
        let waited = Duration::from_millis(std::mem::take(&mut client.waited_ms));
        let queued = waited.max(Duration::from_millis(std::mem::take(&mut client.queued_ms)));
        origin.scope.may_block = true;
        backend.clients.block(origin, Event::Data);
        if self.is_empty() {
            self.position = backend.replica.outline().history().end();
        }
        // If others are waiting already, an attempt could take an element that is theirs.
        let (wanted, own) =
            (Wanted::of(command, args, origin.scope.database), backend.replica.id());
        let is_contended = |key: &Key| self.is_contended(key, wanted.kind, own);
        let only_joins = keys.iter().all(is_contended) && only_misses && !is_half_closed;
        self.last_ticket += 1;
        let until = match timeout_ms {
            0 => Instant::NEVER,
            ms => now.after(Duration::from_millis(ms.min(1 << 40)).saturating_sub(waited)),
        };
        let place = wanted.holder.and_then(|holder| self.places.take(holder));
        let arrival = self.order.arrive(backend.replica.raft().guess_cluster_time(now), queued);
        let waiter = Waiter {
            origin,
            mark: routing.mark,
            command: Owned::new(command, args.iter()),
            poll_at: next_poll(&wanted, now),
            wanted,
            keys,
            ticket: self.last_ticket,
            delay: (!waited.is_zero()).then_some((now, waited)),
            arrival: place.map_or(arrival, |place| place.min(arrival)),
            until,
            timeout_reply: Reply::NilArray,
            is_attempting: !only_joins,
            is_handed_off: false,
            has_missed: false,
            waker: None,
        };
        self.insert(timers, id, waiter);
        if only_joins {
            self.joined.push(id);
        } else if (is_half_closed || !begin_probe(data, backend, now, origin, sent))
            && self.reserve_reply(timers, backend, now, id)
        {
            data.route(backend, now, origin, sent, routing, effects);
        }
        true
    }

    /// Whether a command may be chained to this client's waiter. It must not overtake other waiters.
    /// A read of a stream never is, because its reply does not show whether it has to wait.
    pub(crate) fn may_chain(
        &self,
        id: ClientId,
        ((command, args), is_numbered): (CommandArgs<'_>, bool),
        own: ServerId,
    ) -> bool {
        let pops = |kind| kind != Some(Kind::Stream);
        let Some(waiter) = self.by_client.get(&id) else { return false };
        let is_free = |key: &&[u8]| {
            !self.is_contended(&(waiter.origin.scope.database, key.to_vec()), command.kind, own)
        };
        pops(waiter.wanted.kind)
            && waiter.mark.is_some() == is_numbered
            && !waiter.is_cancelled()
            && pops(command.kind)
            && with_wait(command, args, |wait| wait.only_misses && wait.keys.iter().all(is_free))
                == Some(true)
    }

    /// Makes a waiter time out now with `reply`, unless an attempt that is in flight succeeds. The
    /// reply [`SILENCE`] closes the connection. Returns whether the waiter exists.
    pub(super) fn expire(&mut self, timers: &mut Timers, id: ClientId, reply: Reply) -> bool {
        let exists = self.by_client.contains_key(&id);
        if exists {
            self.update(timers, id, |waiter| {
                (waiter.until, waiter.timeout_reply, waiter.has_missed) =
                    (Instant::ZERO, reply, true);
            });
        }
        exists
    }

    /// Lets a waiter that is leaving without its lock return to its place.
    pub(super) fn keep_place(&mut self, timers: &mut Timers, id: ClientId) {
        if let Some(waiter) = self.by_client.get(&id)
            && let Some(holder) = waiter.wanted.holder
        {
            self.places.keep(timers, holder, waiter.arrival);
        }
    }

    /// Closes a waiter's connection, unless an attempt or an earlier reply is outstanding. Returns
    /// whether it did.
    pub(super) fn disconnect(
        &mut self,
        timers: &mut Timers,
        clients: &mut Clients,
        id: ClientId,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let is_oldest = |slot| clients.get(id).is_some_and(|client| client.oldest() == slot);
        let waiter = self.by_client.get(&id);
        let is_idle = waiter.is_some_and(|it| !it.is_attempting && is_oldest(it.origin.number()));
        if is_idle {
            self.remove(timers, id);
            clients.cut_off(id, effects);
        }
        is_idle
    }

    /// Handles the results of this turn's attempts. Returns the [`Waker`] that this turn's new
    /// elements are attributed to: the last applied entry, or the earlier push whose element a move
    /// has passed on.
    pub(super) fn finish_attempts(
        &mut self,
        timers: &mut Timers,
        data: &mut DataPath,
        backend: &mut Backend,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) -> Waker {
        let mut waker = (backend.replica.last_applied().max(LogIndex(1)), 0);
        for (id, reply) in std::mem::take(&mut backend.clients.attempts) {
            let Some(waiter) = self.by_client.get(&id) else { continue };
            // Only a move replies with a single element, and that element can wake another waiter.
            if let (Some((entry, moves @ ..CHAINED_MOVES)), Reply::Bulk(_)) = (waiter.waker, &reply)
            {
                waker = waker.min((entry, moves + 1));
            }
            let is_refused = waiter.is_handed_off && handoff::is_refusal(&reply);
            let is_empty = matches!(reply, Reply::Nil | Reply::NilArray)
                || Retry::of(&reply).is_some()
                || reply == MAY_SUCCEED && waiter.is_cancelled();
            // Replacing `$` with IDs makes XREAD longer, and a proxy must be able to resend it.
            let is_too_large = Retry::of(&reply).is_some_and(|Retry(args)| {
                args.encoded().len() > scaled(raftkv_base::limits::COMMAND_BYTES)
            });
            if is_too_large && backend.clients.is_proxied(id) {
                let error = format!(
                    "ERR too many streams to wait for; name fewer (at most {} MiB with their IDs)",
                    scaled(raftkv_base::limits::COMMAND_BYTES) >> 20
                );
                let error = Reply::Error(error.into());
                self.answer(timers, &mut backend.clients, id, error, effects);
            } else if let Some(earlier) = waiter.backdate(backend, now, &reply) {
                backend.clients.notify_proxy(id, Note::Rewritten(earlier.args()), effects);
                let reply = Retry(earlier.args()).into_reply();
                self.resume_waiting(timers, backend.replica.id(), id, &reply, false);
                self.attempt(timers, data, backend, now, (id, true), effects);
            } else if is_empty || is_refused {
                if let Some(Retry(args)) = Retry::of(&reply)
                    && args != waiter.command.args()
                {
                    backend.clients.notify_proxy(id, Note::Rewritten(args), effects);
                }
                self.resume_waiting(timers, backend.replica.id(), id, &reply, is_refused);
            } else if reply == MAY_SUCCEED {
                self.attempt(timers, data, backend, now, (id, false), effects);
            } else {
                self.answer(timers, &mut backend.clients, id, reply, effects);
            }
        }
        waker
    }

    /// Returns a waiter to its queues after an attempt that took nothing.
    fn resume_waiting(
        &mut self,
        timers: &mut Timers,
        own: ServerId,
        id: ClientId,
        reply: &Reply,
        is_refused: bool,
    ) {
        let waiter = &self.by_client[&id];
        waiter.set_waiting(&mut self.order, true);
        waiter.queues().for_each(|queue| self.order.note_miss(queue, own));
        self.update(timers, id, |waiter| {
            // The attempt has replaced `$` in `XREAD` by the ID that it meant at that time.
            if let Some(Retry(args)) = Retry::of(reply) {
                waiter.command = Owned::new(waiter.command.spec, args.iter());
                waiter.wanted = Wanted::of(waiter.command.spec, args, waiter.origin.scope.database);
            }
            (waiter.is_attempting, waiter.is_handed_off, waiter.waker) = (false, false, None);
            waiter.has_missed |= !is_refused;
        });
        self.mark_classes_of(id);
    }

    /// Handles a waiter's timer. One that has made no attempt yet must make one first.
    pub(super) fn time_out(
        &mut self,
        timers: &mut Timers,
        data: &mut DataPath,
        backend: &mut Backend,
        now: Instant,
        (id, may_write): (ClientId, bool),
        effects: &mut Vec<Effect>,
    ) {
        match &self.by_client[&id] {
            waiter if now < waiter.until => {
                let (store, time) = (backend.replica.store(), backend.replica.unix_time(now));
                let may_claim =
                    may_write && store.is_some_and(|store| waiter.may_claim(store, time.0));
                self.update(timers, id, |waiter| waiter.poll_at = next_poll(&waiter.wanted, now));
                if may_claim {
                    self.attempt(timers, data, backend, now, (id, false), effects)
                }
            }
            Waiter { has_missed: true, timeout_reply, .. } => {
                let reply = timeout_reply.clone();
                self.keep_place(timers, id);
                self.answer(timers, &mut backend.clients, id, reply, effects)
            }
            _ => self.attempt(timers, data, backend, now, (id, true), effects),
        }
    }

    /// Wakes the waiters for which the keys have elements.
    pub(super) fn serve(
        &mut self,
        timers: &mut Timers,
        data: &mut DataPath,
        backend: &mut Backend,
        now: Instant,
        waker: Waker,
        effects: &mut Vec<Effect>,
    ) {
        let Some(store) = backend.replica.store() else { return };
        self.follow(store.history());
        self.mark_expired_locks(store, now);
        while let Some((key, classes, has_changed)) = self.pop_marked() {
            for class in classes {
                let (last_ticket, marked) = (self.last_ticket, (&key, class, has_changed));
                while let Some(id) =
                    self.next_servable(timers, &backend.config, &backend.replica, now, marked)
                {
                    let is_lock = class.0.is_none();
                    self.update(timers, id, |waiter| {
                        waiter.is_attempting = true;
                        waiter.waker = class.0.and(class.1).map(|_| waker);
                    });
                    if !self.is_handed_off(id) {
                        self.attempt(timers, data, backend, now, (id, is_lock), effects);
                    }
                    // If it waits for other clients' memory, the later waiters of its class wait too.
                    if let Some(waiter) = self.by_client.get(&id).filter(|it| !it.is_attempting) {
                        let has_unread = backend.clients.reserved_pops().any(|it| it.0 == id);
                        if !has_unread || waiter.ticket > last_ticket {
                            break;
                        }
                        let time = backend.replica.raft().guess_cluster_time(now);
                        self.move_to_back(timers, id, time);
                    }
                }
            }
        }
    }

    /// Lets the other waiters overtake one that must first read its previous element, which it may
    /// never do. It leaves the order across nodes until [`Waiters::wake`].
    fn move_to_back(&mut self, timers: &mut Timers, id: ClientId, now: ClusterTime) {
        self.by_client[&id].set_waiting(&mut self.order, false);
        self.last_ticket += 1;
        let (ticket, arrival) = (self.last_ticket, self.order.arrive(now, Duration::ZERO));
        self.update(timers, id, |waiter| (waiter.ticket, waiter.arrival) = (ticket, arrival));
    }

    fn attempt(
        &mut self,
        timers: &mut Timers,
        data: &mut DataPath,
        backend: &mut Backend,
        now: Instant,
        (id, may_probe): (ClientId, bool),
        effects: &mut Vec<Effect>,
    ) {
        if !self.by_client[&id].is_attempting {
            self.update(timers, id, |waiter| waiter.is_attempting = true);
        }
        let Waiter { origin, command, .. } = &self.by_client[&id];
        let (origin, sent) = (*origin, (command.spec, command.args()));
        if !backend.clients.awaits(origin) {
            self.remove(timers, id);
        } else if !(may_probe && begin_probe(data, backend, now, origin, sent))
            && self.is_its_turn(timers, &backend.replica, now, id)
            && self.reserve_reply(timers, backend, now, id)
        {
            self.by_client[&id].route(data, backend, now, false, effects);
        }
    }

    /// Returns `false`, and the waiter to its queue, if it must leave a free lock to another. It
    /// times out once it has seen the lock held, so clients that only try cannot starve the others.
    fn is_its_turn(
        &mut self,
        timers: &mut Timers,
        replica: &Replica,
        now: Instant,
        id: ClientId,
    ) -> bool {
        if !self.could_overtake(replica, id) {
            return true;
        }
        self.update(timers, id, |waiter| {
            (waiter.is_attempting, waiter.waker) = (false, None);
            waiter.until = waiter.until.max(now.after(HAND_OVER_WAIT));
        });
        self.mark_classes_of(id);
        self.joined.push(id);
        false
    }

    /// Reserves memory for the large element that an attempt may pop. If there is none, it returns
    /// `false`, and the waiter stays in its queues until [`Waiters::wake`] or its timeout.
    fn reserve_reply(
        &mut self,
        timers: &mut Timers,
        backend: &mut Backend,
        now: Instant,
        id: ClientId,
    ) -> bool {
        let Waiter { origin, command, .. } = &self.by_client[&id];
        let sent = (command.spec, command.args());
        let bytes = large_pop_bytes(backend.replica.uncommitted_store(), origin.scope, sent);
        if bytes == 0 || backend.clients.reserve_pop(id, bytes) {
            return true;
        }
        self.update(timers, id, |waiter| {
            (waiter.is_attempting, waiter.waker) = (false, None);
            if !waiter.has_missed {
                waiter.until = waiter.until.max(now.after(raftkv_base::limits::LARGE_POP_RETRY));
            }
        });
        false
    }

    /// Looks again at the waiters among the clients that have been granted memory.
    pub(super) fn wake(&mut self, granted: Vec<ClientId>) {
        for id in granted {
            if self.by_client.contains_key(&id) {
                self.mark_classes_of(id);
                self.joined.push(id);
            }
        }
    }

    fn answer(
        &mut self,
        timers: &mut Timers,
        clients: &mut Clients,
        id: ClientId,
        reply: Reply,
        effects: &mut Vec<Effect>,
    ) {
        self.remove(timers, id);
        if reply == SILENCE {
            clients.close(id, effects);
        }
        clients.unblock(id, reply, effects);
    }

    /// Adds the waiters that have joined in this turn to the order across nodes. One that was
    /// served at once is left out, so a queue with a backlog costs no announcements.
    pub(super) fn register_joined(&mut self) {
        let waiting = self.joined.drain(..).filter_map(|id| self.by_client.get(&id));
        for waiter in waiting.filter(|waiter| !waiter.is_attempting) {
            waiter.set_waiting(&mut self.order, true);
        }
    }

    #[inline]
    pub(super) fn has_announcements(&self) -> bool {
        self.order.has_changes()
    }

    pub(super) fn announce_changes(&mut self, backend: &Backend, effects: &mut Vec<Effect>) {
        let changes = self.order.take_changes();
        for member in backend.linked_members() {
            announce(backend, member, &changes, effects);
        }
    }

    pub(crate) fn peer_up(&self, backend: &Backend, peer: ServerId, effects: &mut Vec<Effect>) {
        announce(backend, peer, &self.order.all(), effects);
    }

    /// The peers that have announced waiters.
    pub(crate) fn peers(&self) -> impl Iterator<Item = ServerId> {
        self.order.peers()
    }

    pub(crate) fn peer_down(&mut self, timers: &mut Timers, peer: ServerId) {
        self.order.forget(peer);
        self.restart_deferrals(timers);
    }

    /// Handles a `waiters` note.
    pub(crate) fn receive_announcements(&mut self, from: ServerId, announcements: &[OldestWaiter]) {
        self.order.receive(from, announcements, |queue| {
            self.marked.extend(self.deferrals.of(queue).map(|(key, class)| (key, Some(class))))
        });
    }
}

fn next_poll(wanted: &Wanted, now: Instant) -> Instant {
    wanted.poll_interval().map_or(Instant::NEVER, |interval| now.after(interval))
}

/// Starts an attempt as a probe. Returns `false` if it must go through the log instead.
fn begin_probe(
    data: &mut DataPath,
    backend: &mut Backend,
    now: Instant,
    origin: Origin,
    (command, args): CommandArgs<'_>,
) -> bool {
    let store = backend.replica.uncommitted_store();
    // A probe is not part of a batch, so it could overtake the client's earlier writes.
    let client = backend.clients.find(origin.client).filter(|client| client.writing == 0);
    // A lock that looks like the client's own may have been released through another node.
    let may_miss = |wait: Wait<'_>| match command.kind {
        Some(_) => wait.only_misses && probe(store, command, args) != MAY_SUCCEED,
        None => store.contains(wait.keys[0]),
    };
    let may_miss = || store.within(origin.scope, || with_wait(command, args, may_miss));
    let Some(client) = client.filter(|_| may_miss() == Some(true)) else { return false };
    client.reading += 1;
    data.reads.push(now, None, origin, (command, args));
    true
}

fn announce(
    backend: &Backend,
    peer: ServerId,
    announcements: &[OldestWaiter],
    effects: &mut Vec<Effect>,
) {
    for chunk in announcements.chunks(NOTE_WAITERS) {
        notes::send(backend, peer, &PeerNote::Waiters(chunk.to_vec()), effects);
    }
}

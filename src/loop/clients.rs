//! All client connections, with the queues of those to read, flush and remove.
//!
//! This module provides fairness and backpressure. Each queue holds only the connections that need
//! work, and a normal turn does not scan the others, so 10,000 idle connections cost only memory.

mod channels;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mio::event::Event;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use raftkv_base::limits;
use raftkv_base::testing::recount;
use raftkv_base::types::{ClientId, Instant, Lineage, Term};
use raftkv_commands::reserve::{Occupant, Place, Places, Source};
use raftkv_config::Settings;
use raftkv_driver::conversation::{Conversation, Inbox};
use raftkv_driver::http::Policy;
use raftkv_driver::ledger::{Account, Ledger};
use raftkv_node::diagnosis::limits::{CLIENT_BUFFERS, CLIENTS, Limit, UNREAD_REPLIES};
use raftkv_node::{ClientInfo, Requests, Traffic};
use raftkv_proto::hello::Hello;
use raftkv_proto::reply::{Protocol, Reply};
use raftkv_sys::{process, sockets};
use slab::Slab;

use super::client::{Allowance, Client, Phase, Shared};
use super::handshakes::Handshakes;
use super::listener::Port;
use crate::shared_connections::FIRST_SLOT;
use crate::stream::Stream;
use crate::tls::{NodeTls, Transport};

/// All client connections.
#[derive(Debug)]
pub(super) struct Clients {
    slots: Slab<Client>,
    /// The token of slot 0.
    first_token: usize,
    places: Places<ClientId>,
    idle_timeout: Duration,
    /// The handshake that this node sends to a framed client.
    host: Hello,
    /// The number of connections accepted, which is also the newest one's ID.
    accepted: u64,
    /// Connections to read, longest waiting first.
    ready: VecDeque<ClientId>,
    /// Connections that have left `ready` to wait for their handshake's turn.
    handshakes: Handshakes,
    /// Connections to flush, longest waiting first. Each turn flushes a bounded number.
    dirty: VecDeque<ClientId>,
    /// Connections whose only output is push messages, longest waiting first. Each turn flushes a
    /// few, so that a thousand watchers do not delay the next command.
    pushed: VecDeque<ClientId>,
    /// Dead connections, to be reported to the node.
    gone: Vec<ClientId>,
    /// Dead connections that keep their slots until the node has routed their writes.
    kept: Vec<ClientId>,
    /// Connections whose traffic must be reported to the node.
    changed: Vec<ClientId>,
    /// While draining: the clients whose last reply is held back, and when each is closed.
    corked: BTreeMap<ClientId, Instant>,
    /// The pushed bytes that each socket has accepted, to be reported to the node.
    drained: Vec<(ClientId, usize)>,
    /// Clients that have fallen behind on their output or caught up, to be reported to the node.
    behind: Vec<(ClientId, bool)>,
    /// Whether the node may be waiting for one of those reports.
    has_drained_much: bool,
    shared: Shared,
    sweep_at: Instant,
    sweep_from: usize,
    /// When unread replies may be reported again.
    report_unread_at: Instant,
    recounts: recount::Schedule,
    pub(super) policy: Policy,
    pub(super) tls: Option<Arc<NodeTls>>,
}

/// Connection counters since the process started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ClientStats {
    /// Connections accepted.
    pub(super) accepted: u64,
    /// Connections refused because of the limit.
    pub(super) refused: u64,
    /// Bytes read.
    pub(super) input_bytes: u64,
    /// Bytes written.
    pub(super) output_bytes: u64,
    /// Framed connections that were closed for a violation.
    pub(super) violations: u64,
}

impl Clients {
    pub(super) fn new(config: &Settings, host: Hello, first_token: usize) -> Clients {
        Clients {
            slots: Slab::new(),
            first_token,
            places: Places::new(config.limits.max_clients, process::open_files_limit()),
            idle_timeout: config.client.idle_timeout,
            host,
            accepted: 0,
            tls: None,
            policy: Policy::default(),
            ready: VecDeque::new(),
            handshakes: Handshakes::default(),
            dirty: VecDeque::new(),
            pushed: VecDeque::new(),
            gone: Vec::new(),
            kept: Vec::new(),
            changed: Vec::new(),
            corked: BTreeMap::new(),
            drained: Vec::new(),
            behind: Vec::new(),
            has_drained_much: false,
            shared: Shared::default(),
            sweep_at: Instant::ZERO,
            sweep_from: 0,
            report_unread_at: Instant::ZERO,
            recounts: Default::default(),
        }
    }

    pub(super) fn with_budget(mut self, budget_bytes: usize) -> Clients {
        self.ledger().budget_bytes = budget_bytes;
        self
    }

    /// Updates the lineage that framed clients are greeted with.
    pub(super) fn set_lineage(&mut self, lineage: Lineage) {
        self.host.lineage = lineage;
    }

    /// Updates the term in the responses of etcd's API, also for the calls in progress.
    pub(super) fn set_term(&mut self, term: Term) {
        if std::mem::replace(&mut self.policy.term, term) != term {
            self.slots.iter_mut().for_each(|(_, client)| client.conversation.set_term(term));
        }
    }

    pub(super) fn ledger(&mut self) -> &mut Ledger {
        &mut self.shared.ledger
    }

    fn accounts(&self) -> impl Iterator<Item = &Account> {
        self.slots.iter().map(|(_, client)| &client.account)
    }

    /// Evicts the largest consumers until the buffers fit the budget.
    pub(super) fn enforce_budget(&mut self, now: Instant) {
        while let Some(id) = self.shared.ledger.next_eviction(self.accounts()) {
            self.slots[id.slot as usize].evict(now, &mut self.shared);
            self.settle(id);
        }
    }

    /// How many connections a listener may hand over now.
    pub(super) fn admissions(&self, port: Port, now: Instant) -> usize {
        self.places.admissions(port == Port::Http, describe(&self.slots, now))
    }

    /// Registers a new connection. Beyond the limit, it gets a place in the reserve.
    pub(super) fn admit(
        &mut self,
        port: Port,
        mut stream: TcpStream,
        address: SocketAddr,
        registry: &Registry,
        now: Instant,
    ) -> Option<(ClientId, ClientInfo)> {
        let local_address = if port == Port::Unix { address } else { stream.local_addr().ok()? };
        // On `[::]`, the kernel reports an IPv4 address in its IPv6 form.
        let [address, local_address] = [address, local_address].map(|mut it| {
            it.set_ip(it.ip().to_canonical());
            it
        });
        let conversation = match port {
            Port::Http => Conversation::over_http(),
            _ => Conversation::default(),
        };
        sockets::tune_client(&stream);
        let token = Token(self.first_token + self.slots.vacant_key());
        registry.register(&mut stream, token, Interest::READABLE).ok()?;
        let tls = self.tls.as_ref().filter(|_| port != Port::Unix).map(|tls| match port {
            Port::Http => (&tls.for_http, tls.settings.http),
            _ => (&tls.for_clients, tls.settings.client),
        });
        let stream = Stream::Socket(Transport::accepted(stream, tls));
        Some(self.insert(port, stream, conversation, [address, local_address], now))
    }

    fn insert(
        &mut self,
        port: Port,
        stream: Stream,
        mut conversation: Conversation,
        [address, local_address]: [SocketAddr; 2],
        now: Instant,
    ) -> (ClientId, ClientInfo) {
        let slot = self.slots.vacant_key();
        self.accepted += 1;
        let id = ClientId {
            slot: u32::try_from(slot).expect("max_clients is far below 2^32"),
            generation: self.accepted as u32,
        };
        let is_http = port == Port::Http;
        let source = Source { is_http, host: (port != Port::Unix).then(|| address.ip()) };
        let place = self.places.admit(id, source, describe(&self.slots, now));
        if let Place::Reserved { displaced } = place {
            conversation.set_in_reserve(true);
            self.shared.shortages.push((&CLIENTS, id));
            if let Some(other) = displaced {
                self.slots[other.slot as usize].turn_away(&mut self.shared);
                self.settle(other);
            }
        }
        let inserted = self.slots.insert(Client::new(id, stream, conversation, now));
        assert_eq!(inserted, slot);
        self.settle(id);
        (id, ClientInfo { id: self.accepted, address, local_address })
    }

    /// Handles a poll event for the connection in `slot`.
    pub(super) fn on_event(&mut self, slot: usize, event: &Event) {
        if let Some(slot) = slot.checked_sub(FIRST_SLOT) {
            return self.shared.connections.on_event(slot, event);
        }
        let Some(client) = self.slots.get_mut(slot) else {
            return;
        };
        client.readable |= event.is_readable() || event.is_read_closed();
        client.read_closed |= event.is_read_closed();
        let id = client.id;
        // A client that has given up waiting must not cost a signature.
        if event.is_error() || event.is_read_closed() && client.has_unread_tls_hello() {
            client.cut_off();
        }
        client.report_departed_waiter(&mut self.shared);
        if event.is_writable() && !client.in_dirty {
            client.in_dirty = true;
            self.dirty.push_back(id);
        }
        self.settle(id);
    }

    /// Whether a connection has bytes that could be read now.
    pub(super) fn has_ready(&self, allowance: impl Allowance) -> bool {
        let mut ready = self.ready.iter().map(|id| self.slots.get(id.slot as usize));
        ready.any(|client| client.is_none_or(|it| it.read_budget(allowance, 0) > 0))
            || self.handshakes.waiting() > 0
    }

    /// Whether the last turn left connections unflushed, or a shared one unread.
    pub(super) fn has_unflushed(&self) -> bool {
        !self.dirty.is_empty() || !self.pushed.is_empty() || self.shared.connections.have_work()
    }

    /// Whether a dead connection has yet to be reported to the node.
    pub(super) fn has_gone(&self) -> bool {
        !self.gone.is_empty()
    }

    /// Whether the node has yet to learn that a connection can accept more output.
    pub(super) fn has_drained(&self) -> bool {
        self.has_drained_much
    }

    /// Reports how many pushed bytes each socket has accepted.
    pub(super) fn report_drained(&mut self, mut report: impl FnMut(ClientId, usize)) {
        self.has_drained_much = false;
        self.drained.drain(..).for_each(|(id, bytes)| report(id, bytes));
    }

    /// Reports the clients that have fallen behind on their output (`true`) or caught up.
    pub(super) fn report_behind(&mut self, mut report: impl FnMut(ClientId, bool)) {
        self.behind.drain(..).for_each(|(id, is_behind)| report(id, is_behind));
    }

    pub(super) fn report_traffic(&mut self, mut report: impl FnMut(ClientId, Traffic)) {
        for id in self.changed.drain(..) {
            if let Some(client) = lookup(&mut self.slots, id) {
                client.in_changed = false;
                report(id, client.traffic());
            }
        }
    }

    pub(super) fn report_shortages(&mut self, mut report: impl FnMut(&'static Limit, ClientId)) {
        self.shared.shortages.drain(..).for_each(|(limit, id)| report(limit, id));
    }

    /// The clients that have presented a verified certificate, with its common name.
    pub(super) fn take_certified(&mut self) -> Vec<(ClientId, Box<[u8]>)> {
        std::mem::take(&mut self.shared.certified)
    }

    pub(super) fn take_half_closed(&mut self) -> Vec<ClientId> {
        std::mem::take(&mut self.shared.half_closed)
    }

    /// Reads each ready connection once, until the turn's budget is used; the rest go first in the
    /// next turn. With `is_rationed`, reads only a little, and only from idle connections. Returns
    /// the connections that had no allowance, which keep their place in the queue.
    pub(super) fn read_queries(
        &mut self,
        now: Instant,
        scratch: &mut [u8],
        requests: &mut Requests,
        is_rationed: bool,
        is_authenticated: impl Fn(ClientId) -> bool,
        allowance: impl Allowance,
    ) -> Vec<ClientId> {
        let mut throttled = Vec::new();
        self.handshakes.begin_turn(|id| self.ready.push_front(id));
        let before = self.shared.input_bytes;
        for _ in 0..self.ready.len() {
            // Incomplete commands count towards the budget too.
            let read = self.shared.input_bytes - before;
            if requests.cost() >= limits::TURN_BYTES || read >= limits::TURN_BYTES as u64 {
                break;
            }
            let Some(id) = self.ready.pop_front() else {
                break;
            };
            let Some(client) = lookup(&mut self.slots, id) else {
                continue;
            };
            if is_rationed && !client.is_idle() {
                self.ready.push_back(id);
                continue;
            }
            let budget = match is_rationed {
                true => limits::SMALL_REQUEST_BYTES,
                false => client.read_budget(allowance, requests.bytes()),
            };
            if budget == 0 {
                throttled.push(id);
                continue;
            }
            if client.needs_handshake() && !self.handshakes.admit(id, client.is_http()) {
                continue;
            }
            let is_logged_in = is_authenticated(id);
            client.set_authenticated(is_logged_in, now);
            client.in_ready = false;
            let mut inbox = Inbox {
                client: id,
                requests: &mut *requests,
                host: &self.host,
                policy: &self.policy,
                sizes: self.shared.ledger.large.sizes,
                free_bytes: is_logged_in.then(|| self.shared.ledger.large.free_bytes(id)),
            };
            if self.shared.ledger.large.has_orphans {
                client.review_reservation();
            }
            client.read_query(now, scratch, &mut inbox, &mut self.shared, budget);
            self.settle(id);
            self.enforce_budget(now);
        }
        throttled.iter().rev().for_each(|id| self.ready.push_front(*id));
        throttled
    }

    /// Answers a client's oldest unanswered command, unless the client is gone.
    pub(super) fn reply(&mut self, id: ClientId, protocol: Protocol, reply: Reply, now: Instant) {
        if let Some(client) = lookup(&mut self.slots, id) {
            client.reply(now, protocol, reply, &mut self.shared);
            // Check here, because a full socket is never flushed.
            let change = client.account.take_behind(&self.shared.ledger);
            self.behind.extend(change.map(|is_behind| (id, is_behind)));
            // A reply does not wait in the `pushed` queue.
            if client.wants_flush() && !client.in_dirty {
                client.in_dirty = true;
                self.dirty.push_back(id);
            }
            self.settle(id);
        }
    }

    /// Appends push messages to a client's output.
    pub(super) fn push(&mut self, id: ClientId, bytes: &Bytes, now: Instant) {
        if let Some(client) = lookup(&mut self.slots, id) {
            client.push(now, bytes, &mut self.shared);
            // A flush also reports the push as drained, and one to etcd's API may have written nothing.
            if (client.wants_flush() || client.is_http()) && !client.in_dirty && !client.in_pushed {
                client.in_pushed = true;
                self.pushed.push_back(id);
            }
            self.settle(id);
            self.enforce_budget(now);
        }
    }

    /// Closes a connection once its buffered replies are written.
    pub(super) fn close(&mut self, id: ClientId, now: Instant) {
        if let Some(client) = lookup(&mut self.slots, id) {
            client.dismiss(now, &mut self.shared);
            self.settle(id);
        }
    }

    /// Closes all connections at shutdown, without losing replies that are still in transit.
    pub(super) fn close_all(&mut self, now: Instant) {
        let ids: Vec<ClientId> = self.slots.iter().map(|(_, client)| client.id).collect();
        ids.into_iter().for_each(|id| self.close(id, now));
    }

    /// Holds back the last outstanding reply of each connection for which `silence` gives a time,
    /// and closes those that then stay silent for that long. The reply and the FIN travel in one
    /// segment, so a pool sees the end before it reuses the connection.
    pub(super) fn close_answered(
        &mut self,
        now: Instant,
        silence: impl Fn(ClientId) -> Option<Duration>,
    ) {
        for id in &self.dirty {
            let Some(client) = lookup(&mut self.slots, *id) else { continue };
            if self.corked.remove(id).is_some() {
                client.set_cork(false);
            }
            if let Some(silence) = silence(*id)
                && client.is_answered()
            {
                client.set_cork(true);
                self.corked.insert(*id, now.after(silence));
            }
        }
        for (id, at) in std::mem::take(&mut self.corked) {
            match lookup(&mut self.slots, id) {
                Some(_) if at > now => _ = self.corked.insert(id, at),
                Some(client) if client.is_answered() => self.close(id, now),
                Some(client) => client.set_cork(false),
                None => {}
            }
        }
    }

    /// Gives the selected connections time to send more before [`Clients::close_answered`] closes
    /// them.
    pub(super) fn await_input(&mut self, until: Instant, is_selected: impl Fn(ClientId) -> bool) {
        let ids = self.slots.iter().map(|(_, client)| client.id);
        self.corked.extend(ids.filter(|id| is_selected(*id)).map(|id| (id, until)));
    }

    /// Whether a connection may be in the middle of a pipeline.
    pub(super) fn may_continue(&self, id: ClientId) -> bool {
        let client = self.slots.get(id.slot as usize).filter(|client| client.id == id);
        client.is_some_and(|client| {
            client.phase() == Phase::Open
                && (self.corked.contains_key(&id) || !client.is_answered())
        })
    }

    /// When [`Clients::close_answered`] next closes a connection.
    pub(super) fn next_close(&self) -> Instant {
        self.corked.values().copied().min().unwrap_or(Instant::NEVER)
    }

    /// Whether a lingering connection has sent input since the last call.
    pub(super) fn take_discarded(&mut self) -> bool {
        std::mem::take(&mut self.shared.has_discarded)
    }

    /// Whether there are no connections.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Flushes a bounded number of connections, because ten thousand would take 100 ms. Connections
    /// with only push messages have a lower bound.
    pub(super) fn flush(&mut self, now: Instant, registry: &Registry) {
        if self.recounts.is_due() {
            self.recount();
        }
        let left = self.dirty.len().saturating_sub(limits::FLUSHED_CLIENTS);
        for _ in left..self.dirty.len() {
            let id = self.dirty.pop_front().expect("bounded by the queue's length");
            if let Some(client) = lookup(&mut self.slots, id) {
                client.in_dirty = false;
                self.flush_client(id, now, registry);
            }
        }
        // The bound grows with the queue; see `PUSH_FLUSH_SHARE`.
        let share = self.pushed.len() / limits::PUSH_FLUSH_SHARE;
        let due = self.pushed.len().min(limits::PUSH_FLUSH_CLIENTS.max(share));
        let batch: Vec<ClientId> = self.pushed.drain(..due).collect();
        for id in batch {
            if let Some(client) = lookup(&mut self.slots, id) {
                client.in_pushed = false;
                self.flush_client(id, now, registry);
            }
        }
        assert_eq!(self.dirty.len(), left, "a flush never requeues a connection");
        self.flush_channels(now, registry);
    }

    fn flush_client(&mut self, id: ClientId, now: Instant, registry: &Registry) {
        let Some(client) = lookup(&mut self.slots, id) else {
            return;
        };
        let token = Token(self.first_token + id.slot as usize);
        client.flush(now, registry, token, &mut self.shared);
        if let Some(taken) = client.account.take_drained() {
            self.drained.push((id, taken));
            self.has_drained_much |= Account::may_unblock(taken);
        }
        if let Some(is_behind) = client.account.take_behind(&self.shared.ledger) {
            self.behind.push((id, is_behind));
            self.has_drained_much |= !is_behind;
        }
        self.settle(id);
    }

    /// Holds back the removal of the dead connections that `have_write`. Returns those that it has not held
    /// back before.
    pub(super) fn keep_gone(&mut self, have_write: impl Fn(ClientId) -> bool) -> &[ClientId] {
        self.gone.extend(self.kept.extract_if(.., |id| !have_write(*id)));
        let before = self.kept.len();
        self.kept.extend(self.gone.extract_if(.., |id| have_write(*id)));
        &self.kept[before..]
    }

    /// Removes and reports the dead connections that have no command in `requests`. A proxy's socket
    /// lives on as a shared connection.
    pub(super) fn remove_gone(
        &mut self,
        requests: &Requests,
        (registry, now): (&Registry, Instant),
        mut report: impl FnMut(ClientId),
    ) {
        if self.gone.is_empty() {
            return;
        }
        let senders: BTreeSet<ClientId> = requests.runs().map(|(client, _)| client).collect();
        let mut has_adopted = false;
        for id in self.gone.extract_if(.., |id| !senders.contains(id)) {
            let client = self.slots.remove(id.slot as usize);
            assert_eq!(client.id, id, "a slot is reused only after removal");
            self.handshakes.remove(id);
            self.places.leave(id);
            report(id);
            let connections = &mut self.shared.connections;
            match client.stream {
                Stream::Channel(channel) => connections.release(&channel),
                Stream::Socket(socket) if client.is_shared => {
                    let poll = (registry, self.first_token);
                    has_adopted |= connections.adopt(socket, &self.host, poll, now).is_ok();
                }
                Stream::Socket(_) => {}
            }
        }
        if has_adopted {
            self.sweep_connections(now, |_| false);
        }
    }

    /// Sets the connection limit and the idle timeout (zero for none). Lowering the limit closes no
    /// existing connection. Free places go to the connections in the reserve.
    pub(super) fn set_bounds(&mut self, bounds: (usize, Duration), now: Instant) {
        (self.places.limit, self.idle_timeout) = bounds;
        while let Some(id) = self.places.promote(describe(&self.slots, now)) {
            self.slots[id.slot as usize].leave_reserve();
        }
    }

    /// Checks a slice of the connections for timeouts. A client for which `listens` is true, such
    /// as a subscriber, is never idle. One that `holds_up_others` must keep reading.
    pub(super) fn sweep(
        &mut self,
        now: Instant,
        listens: impl Fn(ClientId) -> bool,
        is_authenticated: impl Fn(ClientId) -> bool,
        holds_up_others: impl Fn(ClientId) -> bool,
    ) {
        if now < self.deadline() {
            return;
        }
        self.sweep_at = now.after(limits::SWEEP_INTERVAL);
        self.sweep_connections(now, &is_authenticated);
        let end = self.slots.capacity().min(self.sweep_from + limits::SWEEP_CLIENTS);
        for slot in self.sweep_from..end {
            let Some(client) = self.slots.get_mut(slot) else {
                continue;
            };
            let id = client.id;
            client.set_authenticated(is_authenticated(id), now);
            if client.suspend_timeouts(now) {
                continue;
            }
            if now >= self.report_unread_at
                && client.account.is_paused()
                && self.shared.ledger.is_tight()
            {
                self.report_unread_at = now.after(limits::UNREAD_REPORT_INTERVAL);
                self.shared.shortages.push((&UNREAD_REPLIES, id));
            }
            if client.account.check_stall(now, &holds_up_others) {
                log::warn!(
                    "client evicted: it has stopped reading, and others need its share of \
                     limits.large_command_memory client={}",
                    id.generation
                );
                client.cut_off();
                self.shared.shortages.push((&CLIENT_BUFFERS, id));
                self.settle(id);
            } else if client.wastes_reserve(now) {
                client.turn_away(&mut self.shared);
                self.settle(id);
            } else if client.is_overdue(now)
                || client.is_idle_for(now, self.idle_timeout) && !listens(id)
            {
                client.time_out(now, &mut self.shared);
                self.settle(id);
            }
        }
        self.sweep_from = if end == self.slots.capacity() { 0 } else { end };
    }

    /// When [`sweep`](Clients::sweep) is next due.
    pub(super) fn deadline(&self) -> Instant {
        let is_unused = self.slots.is_empty() && self.shared.connections.slots.is_empty();
        if is_unused { Instant::NEVER } else { self.sweep_at }
    }

    /// The counters for `INFO`.
    pub(super) fn stats(&self) -> ClientStats {
        ClientStats {
            accepted: self.accepted,
            refused: self.shared.turned_away,
            input_bytes: self.shared.input_bytes,
            output_bytes: self.shared.output_bytes,
            violations: self.shared.violations,
        }
    }

    /// Whether all output is written and no close is queued. This scans every connection, so it is
    /// used only at shutdown.
    pub(super) fn all_flushed(&self) -> bool {
        self.dirty.is_empty()
            && self.slots.iter().all(|(_, client)| client.is_flushed())
            && self.shared.connections.are_flushed()
    }

    /// Updates a connection's buffer accounting and adds it to the queues that its state requires.
    fn settle(&mut self, id: ClientId) {
        let Some(client) = lookup(&mut self.slots, id) else {
            return;
        };
        client.settle(&mut self.shared.ledger);
        if client.phase() == Phase::Gone {
            if !client.in_gone {
                client.in_gone = true;
                self.gone.push(id);
            }
            return;
        }
        if !std::mem::replace(&mut client.in_changed, true) {
            self.changed.push(id);
        }
        if client.wants_read() && !client.in_ready {
            client.in_ready = true;
            self.ready.push_back(id);
        }
        if client.wants_flush() && !client.in_dirty && !client.in_pushed {
            client.in_dirty = true;
            self.dirty.push_back(id);
        }
    }

    #[cold]
    fn recount(&mut self) {
        let clients = || self.slots.iter().map(|(_, client)| client);
        self.places.recount(self.slots.len());
        self.shared.ledger.recount(self.accounts());
        let is_open =
            |id: &ClientId| self.slots.get(id.slot as usize).is_some_and(|it| it.id == *id);
        let readers =
            self.ready.iter().filter(|id| is_open(id)).count() + self.handshakes.waiting();
        recount::same(
            "the queue of readable clients",
            readers,
            clients().filter(|it| it.in_ready).count(),
        );
        self.recounts.done(self.slots.len());
    }
}

fn describe(slots: &Slab<Client>, now: Instant) -> impl Fn(ClientId) -> Occupant {
    move |id| slots[id.slot as usize].occupant(now)
}

/// The connection with this ID, unless its slot is empty or has been reused.
fn lookup(slots: &mut Slab<Client>, id: ClientId) -> Option<&mut Client> {
    slots.get_mut(id.slot as usize).filter(|client| client.id == id)
}

#[cfg(test)]
#[path = "clients_tests.rs"]
mod tests;

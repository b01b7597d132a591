//! All client connections: who is to be read, who is to be flushed, who is to be forgotten.
//!
//! Provides fairness and backpressure; 10,000 idle connections cost memory only. Called by the
//! turn. Never walks all connections at once: each list holds only those it concerns.

use std::collections::VecDeque;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mio::event::Event;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use slab::Slab;

use super::client::{Client, Phase, Shared};
use super::listener::Port;
use super::security::HANDSHAKES_PER_TURN;
use crate::config::Config;
use crate::driver::conversation::{Conversation, Inbox};
use crate::driver::http::Policy;
use crate::limits;
use crate::node::{ClientInfo, Requests};
use crate::proto::hello::Hello;
use crate::proto::http::Invalid;
use crate::proto::reply::{Protocol, Reply};
use crate::sys::sockets;
use crate::tls::{NodeTls, Transport};
use crate::types::{ClientId, Instant, Lineage};

/// What Redis says to one client too many.
const TOO_MANY: Invalid = Invalid(503, "overloaded", "max number of clients reached");

/// All client connections.
#[derive(Debug)]
pub(super) struct Clients {
    slots: Slab<Client>,
    /// The token of slot 0.
    first_token: usize,
    max_clients: usize,
    /// The buffers of all clients, and their limit.
    buffered_bytes: usize,
    budget_bytes: usize,
    idle_timeout: Duration,
    /// What this server says to a framed client.
    host: Hello,
    /// Connections so far; the newest one's number.
    accepted: u64,
    refused: u64,
    /// To be read, the longest waiting first.
    ready: VecDeque<ClientId>,
    /// To be flushed at the turn's end, the longest waiting first: so many in each turn.
    dirty: VecDeque<ClientId>,
    /// Those that have only been told what they didn't ask for, the longest waiting first: some of
    /// them are flushed in each turn. A thousand watchers must not stand before the next command.
    told: VecDeque<ClientId>,
    /// Dead, to be told to the core.
    gone: Vec<ClientId>,
    /// They have taken so many bytes of what they were told, which the core is to know.
    drained: Vec<(ClientId, usize)>,
    /// They have come to have much to take, or no longer have, which the core is to know.
    behind: Vec<(ClientId, bool)>,
    /// Whether somebody may be waiting for that.
    has_drained_much: bool,
    shared: Shared,
    sweep_at: Instant,
    sweep_from: usize,
    pub(super) policy: Policy,
    pub(super) tls: Option<Arc<NodeTls>>,
}

/// Since the process began.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Figures {
    /// Connections that were taken in.
    pub(super) accepted: u64,
    /// Connections that were one too many.
    pub(super) refused: u64,
    /// Bytes read.
    pub(super) input_bytes: u64,
    /// Bytes written.
    pub(super) output_bytes: u64,
    /// Framed connections that were closed for a violation.
    pub(super) violations: u64,
}

impl Clients {
    pub(super) fn new(config: &Config, host: Hello, first_token: usize) -> Clients {
        Clients {
            slots: Slab::new(),
            first_token,
            max_clients: config.limits.max_clients,
            idle_timeout: config.client.idle_timeout,
            host,
            accepted: 0,
            tls: None,
            policy: Policy::default(),
            buffered_bytes: 0,
            budget_bytes: limits::CLIENT_BUFFERS_BYTES,
            refused: 0,
            ready: VecDeque::new(),
            dirty: VecDeque::new(),
            told: VecDeque::new(),
            gone: Vec::new(),
            drained: Vec::new(),
            behind: Vec::new(),
            has_drained_much: false,
            shared: Shared::default(),
            sweep_at: Instant::ZERO,
            sweep_from: 0,
        }
    }

    pub(super) fn with_budget(self, budget_bytes: usize) -> Clients {
        Clients { budget_bytes, ..self }
    }

    /// Updates the lineage that framed clients are greeted with.
    pub(super) fn set_lineage(&mut self, lineage: Lineage) {
        self.host.lineage = lineage;
    }

    pub(super) fn set_budget(&mut self, budget_bytes: usize) {
        self.budget_bytes = budget_bytes;
    }

    /// Evicts the largest consumers until the buffers fit the budget.
    pub(super) fn enforce_budget(&mut self, now: Instant) {
        while self.buffered_bytes > self.budget_bytes {
            let (_, client) = self
                .slots
                .iter_mut()
                .max_by_key(|(_, client)| client.counted_bytes)
                .expect("the bytes belong to clients");
            client.evict(now, &mut self.shared);
            let id = client.id;
            self.settle(id);
        }
    }

    /// The unread bytes above which a client is paused.
    fn pause_bytes(&self) -> usize {
        match self.buffered_bytes > self.budget_bytes / 2 {
            true => limits::CLIENT_OUTPUT_PAUSE_BYTES_LOW,
            false => limits::CLIENT_OUTPUT_PAUSE_BYTES,
        }
    }

    /// Takes a new connection in, or refuses it because there are too many.
    pub(super) fn admit(
        &mut self,
        port: Port,
        mut stream: TcpStream,
        address: SocketAddr,
        registry: &Registry,
        now: Instant,
    ) -> Option<(ClientId, ClientInfo)> {
        let local_address = stream.local_addr().ok()?;
        let mut conversation = match port {
            Port::Http => Conversation::over_http(local_address.ip().to_canonical().is_loopback()),
            _ => Conversation::default(),
        };
        if self.slots.len() >= self.max_clients {
            let mut refusal = Vec::new();
            conversation.abort(TOO_MANY, &mut refusal);
            self.refused += 1;
            // Best effort: an empty send buffer takes so short a line.
            let _ = stream.write(&refusal);
            return None;
        }
        // A connection that is already reset has no address any more.

        sockets::tune_client(&stream);
        let slot = self.slots.vacant_key();
        let token = Token(self.first_token + slot);
        registry.register(&mut stream, token, Interest::READABLE).ok()?;

        self.accepted += 1;
        let id = ClientId {
            slot: u32::try_from(slot).expect("max_clients is far below 2^32"),
            generation: self.accepted as u32,
        };
        let tls = self.tls.as_ref().map(|tls| {
            (
                &tls.for_clients,
                if port == Port::Http { tls.settings.http } else { tls.settings.client },
            )
        });
        let stream = Transport::accepted(stream, tls);
        let inserted = self.slots.insert(Client::new(id, stream, conversation, now));
        assert_eq!(inserted, slot);
        self.settle(id);
        Some((id, ClientInfo { id: self.accepted, address, local_address }))
    }

    /// What the poll says of the connection in a slot.
    pub(super) fn on_event(&mut self, slot: usize, event: &Event) {
        let Some(client) = self.slots.get_mut(slot) else {
            return;
        };
        client.readable |= event.is_readable() || event.is_read_closed();
        client.read_closed |= event.is_read_closed();
        let id = client.id;
        if event.is_error() {
            client.cut_off();
        }
        if event.is_writable() && !client.in_dirty {
            client.in_dirty = true;
            self.dirty.push_back(id);
        }
        self.settle(id);
    }

    /// Whether a connection has bytes that could be read now.
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether there is somebody to flush whom the last turn has left.
    pub(super) fn has_unflushed(&self) -> bool {
        !self.dirty.is_empty() || !self.told.is_empty()
    }

    /// Whether the core has yet to be told of a dead connection.
    pub(super) fn has_gone(&self) -> bool {
        !self.gone.is_empty()
    }

    /// Whether the core has yet to be told that a connection can be told more.
    pub(super) fn has_drained(&self) -> bool {
        self.has_drained_much
    }

    /// Calls those that have taken what they were told, each with how many bytes of it.
    pub(super) fn tell_drained(&mut self, mut tell: impl FnMut(ClientId, usize)) {
        self.has_drained_much = false;
        self.drained.drain(..).for_each(|(id, bytes)| tell(id, bytes));
    }

    /// Calls those that have come to have much to take (true) or no longer have.
    pub(super) fn tell_behind(&mut self, mut tell: impl FnMut(ClientId, bool)) {
        self.behind.drain(..).for_each(|(id, is_behind)| tell(id, is_behind));
    }

    pub(super) fn take_half_closed(&mut self) -> Vec<ClientId> {
        std::mem::take(&mut self.shared.half_closed)
    }

    /// Reads each connection that has bytes once, until the turn's commands are enough. Who was not
    /// read is the first in the next turn. With `is_rationed`, reads only a little of idle connections.
    pub(super) fn read_queries(
        &mut self,
        now: Instant,
        scratch: &mut [u8],
        requests: &mut Requests,
        is_rationed: bool,
        is_authenticated: impl Fn(ClientId) -> bool,
    ) {
        let mut handshakes = 0;
        let before = self.shared.input_bytes;
        for _ in 0..self.ready.len() {
            // Also parts of commands take their time.
            let read = self.shared.input_bytes - before;
            if requests.cost() >= limits::TURN_BYTES || read >= limits::TURN_BYTES as u64 {
                return;
            }
            let Some(id) = self.ready.pop_front() else {
                return;
            };
            let Some(client) = lookup(&mut self.slots, id) else {
                continue;
            };
            if is_rationed && !client.is_idle() {
                self.ready.push_back(id);
                continue;
            }
            if client.is_handshaking() {
                handshakes += 1;
                if handshakes > HANDSHAKES_PER_TURN {
                    self.ready.push_back(id);
                    continue;
                }
            }
            client.set_authenticated(!self.policy.requires_auth || is_authenticated(id), now);
            client.in_ready = false;
            let mut inbox = Inbox {
                client: id,
                requests: &mut *requests,
                host: &self.host,
                policy: &self.policy,
            };
            client.read_query(now, scratch, &mut inbox, &mut self.shared, is_rationed);
            self.settle(id);
            self.enforce_budget(now);
        }
    }

    /// Answers a client's oldest unanswered command; a client that has gone is owed nothing.
    pub(super) fn reply(&mut self, id: ClientId, protocol: Protocol, reply: &Reply, now: Instant) {
        let pause_bytes = self.pause_bytes();
        if let Some(client) = lookup(&mut self.slots, id) {
            client.reply(now, protocol, reply, &mut self.shared);
            // Its socket may take nothing, so that no flush would find out.
            self.behind.extend(client.take_behind(pause_bytes).map(|is_behind| (id, is_behind)));
            // Who is owed a reply waits with nobody.
            if client.wants_flush() && !client.in_dirty {
                client.in_dirty = true;
                self.dirty.push_back(id);
            }
            self.settle(id);
        }
    }

    /// Tells a client something that it didn't ask for.
    pub(super) fn push(&mut self, id: ClientId, bytes: &[u8], now: Instant) {
        if let Some(client) = lookup(&mut self.slots, id) {
            client.push(now, bytes, &mut self.shared);
            if client.wants_flush() && !client.in_dirty && !client.in_told {
                client.in_told = true;
                self.told.push_back(id);
            }
            self.settle(id);
            self.enforce_budget(now);
        }
    }

    /// Closes a connection once what was answered is written.
    pub(super) fn close(&mut self, id: ClientId, now: Instant) {
        if let Some(client) = lookup(&mut self.slots, id) {
            client.close(now);
            self.settle(id);
        }
    }

    /// The server ends, and owes nobody anything: all connections are closed in such a way that nobody
    /// loses a reply that is still on its way.
    pub(super) fn say_goodbye(&mut self, now: Instant) {
        let ids: Vec<ClientId> = self.slots.iter().map(|(_, client)| client.id).collect();
        ids.into_iter().for_each(|id| self.close(id, now));
    }

    /// Closes the selected connections that this turn has given their last outstanding reply.
    pub(super) fn close_answered(&mut self, now: Instant, is_selected: impl Fn(ClientId) -> bool) {
        for id in self.dirty.iter().filter(|id| is_selected(**id)) {
            if let Some(client) = lookup(&mut self.slots, *id) {
                client.close_if_answered(now);
            }
        }
    }

    /// Whether somebody has gone on talking since the last call though our side was closed.
    pub(super) fn take_discarded(&mut self) -> bool {
        std::mem::take(&mut self.shared.has_discarded)
    }

    /// Whether nobody is left.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Writes once to each connection that has something to be written, as far as a turn has time for
    /// them: ten thousand that are answered together would take a hundred milliseconds. Of those that
    /// have only been told something it has less.
    pub(super) fn flush(&mut self, now: Instant, registry: &Registry) {
        let left = self.dirty.len().saturating_sub(limits::FLUSHED_CLIENTS);
        for _ in left..self.dirty.len() {
            let id = self.dirty.pop_front().expect("as many as there were");
            if let Some(client) = lookup(&mut self.slots, id) {
                client.in_dirty = false;
                self.flush_client(id, now, registry);
            }
        }
        // Where there are very many, more of them: see `TOLD_SHARE`.
        let share = self.told.len() / limits::TOLD_SHARE;
        let due = self.told.len().min(limits::TOLD_CLIENTS.max(share));
        let told: Vec<ClientId> = self.told.drain(..due).collect();
        for id in told {
            if let Some(client) = lookup(&mut self.slots, id) {
                client.in_told = false;
                self.flush_client(id, now, registry);
            }
        }
        assert_eq!(self.dirty.len(), left, "a flush leaves nothing that it could have written");
    }

    fn flush_client(&mut self, id: ClientId, now: Instant, registry: &Registry) {
        let pause_bytes = self.pause_bytes();
        let Some(client) = lookup(&mut self.slots, id) else {
            return;
        };
        let token = Token(self.first_token + id.slot as usize);
        client.flush(now, registry, token, &mut self.shared);
        if let Some(taken) = client.take_drained() {
            self.drained.push((id, taken));
            // What is less leaves the core's window open.
            self.has_drained_much |= taken >= limits::PUSH_WINDOW_BYTES / 2;
        }
        if let Some(is_behind) = client.take_behind(pause_bytes) {
            self.behind.push((id, is_behind));
            self.has_drained_much |= !is_behind;
        }
        self.settle(id);
    }

    /// Forgets the dead connections, and calls each by its name.
    pub(super) fn forget_gone(&mut self, mut tell: impl FnMut(ClientId)) {
        for id in self.gone.drain(..) {
            let client = self.slots.remove(id.slot as usize);
            assert_eq!(client.id, id, "a slot is given away only after its user was forgotten");
            tell(id);
        }
    }

    /// How many there may be, and how long one may be idle, zero being for ever. Fewer than there
    /// are already closes none of them.
    pub(super) fn set_bounds(&mut self, (max_clients, idle_timeout): (usize, Duration)) {
        self.max_clients = max_clients;
        self.idle_timeout = idle_timeout;
    }

    /// Looks for connections whose time is up, at some of them each time. Who listens, as `listens`
    /// says, is never idle: it has no reason to say anything.
    pub(super) fn sweep(
        &mut self,
        now: Instant,
        listens: impl Fn(ClientId) -> bool,
        is_authenticated: impl Fn(ClientId) -> bool,
    ) {
        if self.slots.is_empty() || now < self.sweep_at {
            return;
        }
        self.sweep_at = now.after(limits::SWEEP_INTERVAL);
        let end = self.slots.capacity().min(self.sweep_from + limits::SWEEP_CLIENTS);
        for slot in self.sweep_from..end {
            let Some(client) = self.slots.get_mut(slot) else {
                continue;
            };
            let id = client.id;
            client.set_authenticated(!self.policy.requires_auth || is_authenticated(id), now);
            if client.is_overdue(now) || client.idles(now, self.idle_timeout) && !listens(id) {
                client.time_out(now, &mut self.shared);
                self.settle(id);
            }
        }
        self.sweep_from = if end == self.slots.capacity() { 0 } else { end };
    }

    /// When [`sweep`](Clients::sweep) wants to be called.
    pub(super) fn deadline(&self) -> Instant {
        if self.slots.is_empty() { Instant::NEVER } else { self.sweep_at }
    }

    /// What `INFO` shows.
    pub(super) fn figures(&self) -> Figures {
        Figures {
            accepted: self.accepted,
            refused: self.refused,
            input_bytes: self.shared.input_bytes,
            output_bytes: self.shared.output_bytes,
            violations: self.shared.violations,
        }
    }

    /// Whether no reply waits for a socket, and nobody to be closed for its turn. Walks all
    /// connections: asked only at the end.
    pub(super) fn all_flushed(&self) -> bool {
        self.dirty.is_empty() && self.slots.iter().all(|(_, client)| client.is_flushed())
    }

    /// Puts a connection into the lists that its state asks for.
    fn settle(&mut self, id: ClientId) {
        let Some(client) = lookup(&mut self.slots, id) else {
            return;
        };
        let bytes = client.buffered_bytes();
        self.buffered_bytes += bytes;
        self.buffered_bytes -= std::mem::replace(&mut client.counted_bytes, bytes);
        if client.phase() == Phase::Gone {
            if !client.in_gone {
                client.in_gone = true;
                self.gone.push(id);
            }
            return;
        }
        if client.wants_read() && !client.in_ready {
            client.in_ready = true;
            self.ready.push_back(id);
        }
        if client.wants_flush() && !client.in_dirty && !client.in_told {
            client.in_dirty = true;
            self.dirty.push_back(id);
        }
    }
}

/// The connection of that name, unless its slot is empty or has another user by now.
fn lookup(slots: &mut Slab<Client>, id: ClientId) -> Option<&mut Client> {
    slots.get_mut(id.slot as usize).filter(|client| client.id == id)
}

#[cfg(test)]
#[path = "clients_tests.rs"]
mod tests;

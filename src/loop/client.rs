//! One client connection: its stream, buffers, timeouts and closing sequence.
//!
//! `read_query` and `flush` correspond to Redis's `readQueryFromClient` and `writeToClient`. A
//! connection never blocks, and never reads more than its budget for one turn.

use std::io::{ErrorKind, Read, Write as _};
use std::time::Duration;

use bytes::Bytes;
use mio::{Registry, Token};
use raftkv_base::limits;
use raftkv_base::types::{ClientId, Instant};
use raftkv_commands::reserve::{Occupant, Purpose};
use raftkv_driver::conversation::{Conversation, Flow, Inbox};
use raftkv_driver::http::Session;
use raftkv_driver::ledger::{Account, Ledger};
use raftkv_driver::output::Flushed;
use raftkv_node::Traffic;
use raftkv_node::diagnosis::limits::{CLIENT_BUFFERS, LARGE_COMMAND_MEMORY, Limit};
use raftkv_proto::channel_record::Signal;
use raftkv_proto::http::Invalid;
use raftkv_proto::reply::{OVER_BUFFER_LIMIT, Protocol, Reply, TOO_MANY_CLIENTS};
use raftkv_sys::sockets;

use super::backlog::Backlog;
use super::security::Refusals;
use crate::shared_connections::SharedConnections;
use crate::stream::{Stream, Writer};
use crate::tls::Transport;

const HTTP_HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const HTTP_BODY_TIMEOUT: Duration = Duration::from_secs(30);
const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const HTTP_TIMED_OUT: Invalid = Invalid(
    408,
    "timeout",
    "the headers must arrive within 10 s, and each 64 KiB of the body within 30 s",
);
const _: () = assert!(limits::HTTP_PROGRESS_BYTES == 64 << 10, "HTTP_TIMED_OUT names it");

/// The limits before a connection has authenticated.
const UNTRUSTED_BYTES: usize = 64 * 1024;
const UNTRUSTED_READ_BYTES: usize = 8 * 1024;
const UNTRUSTED_TIMEOUT: Duration = Duration::from_secs(10);
const TOO_MUCH_UNTRUSTED: Invalid =
    Invalid(401, "unauthorized", "an unauthenticated connection may buffer at most 64 KiB");

const TOO_MANY: Invalid = Invalid(503, "overloaded", TOO_MANY_CLIENTS.split_at("ERR ".len()).1);

/// The signature of `Node::read_allowance`.
pub(super) trait Allowance: Fn(ClientId, usize, usize) -> usize + Copy {}
impl<F: Fn(ClientId, usize, usize) -> usize + Copy> Allowance for F {}

/// A connection's progress from open to closed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Phase {
    /// Commands are read.
    Open,
    /// Reading has ended, after a half-close or a protocol error. Outstanding replies are
    /// delivered.
    Finishing,
    /// No more output is added. The rest is written for as long as the client keeps reading.
    Closing,
    /// Our sending side is closed. Input is discarded until the client closes too, because closing
    /// with unread input would reset the connection and lose our last reply.
    Lingering,
    /// The connection is dead, and is removed at the end of the turn.
    Gone,
}

/// One client connection.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) id: ClientId,
    pub(super) stream: Stream,
    /// A proxy has asked to share the socket, so this client is gone.
    pub(super) is_shared: bool,
    pub(super) conversation: Conversation,
    pub(super) account: Account,
    backlog: Backlog,
    /// Set once its backlog has exceeded the budget: the commands skipped and not yet answered. No
    /// later command runs either, because a skipped one may have been a MULTI.
    skipped: Option<u64>,
    phase: Phase,
    /// The socket may have input. Readiness is edge-triggered, so it is remembered here.
    pub(super) readable: bool,
    /// The client has closed its sending side; some input may still be unread.
    pub(super) read_closed: bool,
    /// All input has been read, up to the end of the stream.
    read_ended: bool,
    /// Whether it is in the `ready` queue.
    pub(super) in_ready: bool,
    /// Whether it is in the `dirty` queue.
    pub(super) in_dirty: bool,
    /// Whether it is in the `pushed` queue.
    pub(super) in_pushed: bool,
    /// Whether it is in the `gone` list.
    pub(super) in_gone: bool,
    /// Whether it is in the `changed` list.
    pub(super) in_changed: bool,
    received_bytes: u64,
    sent_bytes: u64,
    /// Whether it has output that must wait until its stream has space.
    waits_writable: bool,
    last_active: Instant,
    /// When the connection is closed unconditionally.
    deadline: Instant,
    /// Since when the connection has lacked a handshake or a login.
    untrusted_since: Option<Instant>,
    /// Since when its timeouts are suspended.
    suspended_since: Option<Instant>,
}

/// State shared by all client connections.
#[derive(Default, Debug)]
pub(super) struct Shared {
    pub(super) ledger: Ledger,
    pub(super) connections: SharedConnections,
    /// Bytes read from clients since the start.
    pub(super) input_bytes: u64,
    /// Bytes written to clients since the start.
    pub(super) output_bytes: u64,
    /// Framed connections that were closed for a violation since the start.
    pub(super) violations: u64,
    /// Whether input has been discarded from a lingering connection.
    pub(super) has_discarded: bool,
    pub(super) refusals: Refusals,
    /// Connections that were turned away at `limits.max_clients` since the start.
    pub(super) turned_away: u64,
    /// The shared limits that clients have reached, to be reported to the node.
    pub(super) shortages: Vec<(&'static Limit, ClientId)>,
    /// Clients that have closed their side while a reply is outstanding.
    pub(super) half_closed: Vec<ClientId>,
    /// Clients that have completed a handshake with a certificate, and its common name.
    pub(super) certified: Vec<(ClientId, Box<[u8]>)>,
}

impl Client {
    pub(super) fn new(
        id: ClientId,
        stream: Stream,
        conversation: Conversation,
        now: Instant,
    ) -> Client {
        Client {
            id,
            stream,
            is_shared: false,
            conversation,
            account: Account::new(id),
            backlog: Backlog::default(),
            skipped: None,
            phase: Phase::Open,
            // Input may have arrived before the socket was registered.
            readable: true,
            read_closed: false,
            read_ended: false,
            in_ready: false,
            in_dirty: false,
            in_pushed: false,
            in_gone: false,
            in_changed: false,
            received_bytes: 0,
            sent_bytes: 0,
            waits_writable: false,
            last_active: now,
            untrusted_since: None,
            suspended_since: None,
            deadline: Instant::NEVER,
        }
    }

    pub(super) fn phase(&self) -> Phase {
        self.phase
    }

    pub(super) fn traffic(&self) -> Traffic {
        Traffic {
            received_bytes: self.received_bytes,
            sent_bytes: self.sent_bytes,
            input_buffer_bytes: self.stream.held_bytes()
                + self.backlog.held_bytes()
                + self.conversation.held_bytes(),
            reserved_bytes: self.conversation.reserved_bytes(),
            output_buffer_bytes: self.account.output.pending_bytes(),
        }
    }

    pub(super) fn is_http(&self) -> bool {
        self.conversation.http().is_some()
    }

    pub(super) fn review_reservation(&mut self) {
        self.conversation.is_under_review = true;
    }

    /// Gives it an ordinary place.
    pub(super) fn leave_reserve(&mut self) {
        self.conversation.set_in_reserve(false);
    }

    /// What it is doing in the reserve.
    pub(super) fn occupant(&self, now: Instant) -> Occupant {
        if self.phase >= Phase::Lingering {
            Occupant::Closing
        } else if self.received_bytes == 0 && self.in_ready {
            Occupant::Arriving
        } else {
            let has_sent = self.received_bytes > 0 || self.stream.is(Transport::is_in_handshake);
            let is_busy = self.in_ready || self.conversation.awaited() > 0;
            let active_at = if is_busy { now } else { self.last_active };
            Occupant::of(self.conversation.purpose(), has_sent, active_at)
        }
    }

    /// Whether it idles in the reserve, although it is no operator's.
    pub(super) fn wastes_reserve(&self, now: Instant) -> bool {
        self.conversation.purpose().is_some() && self.occupant(now).deadline() <= now
    }

    /// Closes a connection in the reserve at once, with an error if it can take one.
    pub(super) fn turn_away(&mut self, shared: &mut Shared) {
        shared.turned_away += u64::from(self.phase == Phase::Open);
        if self.phase == Phase::Open
            && self.is_flushed()
            && let Stream::Socket(socket) = &mut self.stream
        {
            let mut refusal = Vec::new();
            self.conversation.abort(TOO_MANY, &mut refusal);
            // Best effort: such a short message fits in an empty send buffer.
            let _ = socket.write(&refusal).and_then(|_| socket.flush());
        }
        self.cut_off();
    }

    /// Handles what its proxy has sent on its channel, as the poll does for a socket.
    #[inline]
    pub(super) fn signal(&mut self, signal: Signal<'_>) {
        let Stream::Channel(channel) = &mut self.stream else { unreachable!("it has a channel") };
        match signal {
            Signal::Data(_) if channel.is_ended || self.phase == Phase::Gone => {}
            Signal::Data(data) => channel.input.extend(data),
            Signal::Close | Signal::Reset => {
                (channel.connection, channel.is_ended, self.waits_writable) = (None, true, false)
            }
            _ => channel.is_ended = true,
        }
        (self.readable, self.read_closed) = (true, channel.is_ended);
        if signal == Signal::Reset {
            self.cut_off();
        }
    }

    pub(super) fn has_unread_tls_hello(&self) -> bool {
        self.stream.is(Transport::has_unread_hello)
    }

    /// Whether the next read would work on a TLS handshake.
    pub(super) fn needs_handshake(&self) -> bool {
        self.stream.is(Transport::is_in_handshake) || self.stream.is(Transport::has_unread_hello)
    }

    /// Starts or ends the time limit for the handshake and the login, and resumes the timeouts.
    pub(super) fn set_authenticated(&mut self, is_authenticated: bool, now: Instant) {
        if let Some(waited) = self.suspended_since.take().map(|since| now.since(since)) {
            self.untrusted_since = self.untrusted_since.map(|since| since.after(waited));
            self.last_active = now.min(self.last_active.after(waited));
        }
        let is_trusted = is_authenticated && !self.stream.is(Transport::awaits_handshake);
        self.untrusted_since = (!is_trusted).then(|| self.untrusted_since.unwrap_or(now));
    }

    /// Suspends the timeouts if its handshake or its first command waits to be read, because that
    /// delay is the node's. Later input earns no time, or a flood would never have to log in.
    pub(super) fn suspend_timeouts(&mut self, now: Instant) -> bool {
        self.suspended_since = (self.in_ready && self.received_bytes == 0).then_some(now);
        self.suspended_since.is_some()
    }

    /// Whether no reply waits for the socket.
    pub(super) fn is_flushed(&self) -> bool {
        self.account.output.pending_bytes() == 0 && !self.stream.is(Transport::wants_write)
    }

    /// Whether it has no command outstanding, and at most the start of one.
    pub(super) fn is_idle(&self) -> bool {
        self.conversation.awaited() == 0
            && self.partial_bytes() < UNTRUSTED_READ_BYTES
            && !self.has_backlog()
    }

    /// Whether `read_query` has anything to do.
    pub(super) fn wants_read(&self) -> bool {
        match self.phase {
            Phase::Open => match self.skipped {
                Some(owed) => {
                    self.readable || !self.backlog.is_empty() || owed > 0 && self.may_execute()
                }
                None if self.account.is_paused() => self.readable,
                None => self.may_execute() && (self.readable || self.has_backlog()),
            },
            Phase::Lingering => self.readable,
            Phase::Finishing | Phase::Closing | Phase::Gone => false,
        }
    }

    fn may_execute(&self) -> bool {
        // The outstanding command may be the login, which lifts the limits.
        let may_log_in = self.untrusted_since.is_some()
            && self.conversation.awaited() > 0
            && self.conversation.held_bytes() > UNTRUSTED_READ_BYTES;
        !self.account.is_paused() && self.conversation.can_decode_more() && !may_log_in
    }

    /// Updates its part of the ledger. A backlog that is being discarded does not count.
    #[inline]
    pub(super) fn settle(&mut self, ledger: &mut Ledger) {
        let backlog_bytes = if self.skipped.is_some() { 0 } else { self.backlog.held_bytes() };
        let input_bytes = backlog_bytes + self.stream.held_bytes();
        match self.phase {
            Phase::Gone => ledger.release(&mut self.account),
            _ => ledger.settle(&mut self.account, &self.conversation, input_bytes),
        }
    }

    /// Frees buffers because the budget is exceeded. The client gets errors where that is possible:
    /// after a bare disconnect, client libraries resend commands that have already run.
    pub(super) fn evict(&mut self, now: Instant, shared: &mut Shared) {
        let (id, bytes) = (self.id.generation, self.account.buffered_bytes());
        log::warn!("client evicted: limits.max_client_buffers exceeded client={id} bytes={bytes}");
        shared.shortages.push((&CLIENT_BUFFERS, self.id));
        let can_explain = self.phase == Phase::Open && self.conversation.is_text();
        if can_explain && self.skipped.is_none() && !self.backlog.is_empty() {
            self.skipped = Some(0);
            return;
        }
        if (can_explain || self.is_http()) && self.is_flushed() && self.conversation.awaited() == 0
        {
            self.abort(Invalid(503, "overloaded", &OVER_BUFFER_LIMIT["ERR ".len()..]), now, shared);
        } else {
            self.phase = Phase::Gone;
        }
        self.backlog = Backlog::default();
        self.conversation = Conversation::default();
    }

    /// Handles input that was read earlier. Returns its cost in bytes, or `None` if none is due.
    fn process_backlog(
        &mut self,
        now: Instant,
        inbox: &mut Inbox<'_>,
        shared: &mut Shared,
    ) -> Option<usize> {
        if self.phase != Phase::Open || self.skipped.is_none() && self.account.is_paused() {
            return None;
        }
        let cost = if self.conversation.http().is_some_and(Session::has_input) {
            self.receive(now, &[], inbox, shared);
            limits::READ_BUDGET_BYTES / 16
        } else if let Some(chunk) = self.backlog.pop() {
            self.receive(now, &chunk, inbox, shared);
            chunk.len()
        } else {
            self.skipped = Some(self.skipped.filter(|_| self.may_execute())?.checked_sub(1)?);
            self.conversation.refuse(OVER_BUFFER_LIMIT, inbox);
            OVER_BUFFER_LIMIT.len()
        };
        // An end of input that had to wait is read again.
        self.readable |= self.read_ended;
        Some(cost)
    }

    fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
            || self.skipped.is_some_and(|owed| owed > 0)
            || self.conversation.http().is_some_and(Session::has_input)
    }

    /// Whether a flush would make progress. It would not while the socket is full.
    pub(super) fn wants_flush(&self) -> bool {
        let ends = match self.phase {
            Phase::Open => false,
            Phase::Finishing => self.conversation.awaited() == 0,
            Phase::Closing => true,
            Phase::Lingering | Phase::Gone => return false,
        };
        !self.waits_writable && (ends || !self.is_flushed())
    }

    /// How much may be read now. Input that is only buffered or discarded needs no allowance.
    pub(super) fn read_budget(&self, allowance: impl Allowance, taken_bytes: usize) -> usize {
        match self.phase == Phase::Open && self.skipped.is_none() && !self.account.is_paused() {
            true => allowance(self.id, self.partial_bytes(), taken_bytes),
            false => usize::MAX,
        }
    }

    /// Reads available input, up to `budget` and the limit for one turn.
    pub(super) fn read_query(
        &mut self,
        now: Instant,
        scratch: &mut [u8],
        inbox: &mut Inbox<'_>,
        shared: &mut Shared,
        budget: usize,
    ) {
        let is_trusted = self.untrusted_since.is_none();
        if !is_trusted
            && self.phase == Phase::Open
            && self.account.buffered_bytes() > UNTRUSTED_BYTES + self.stream.held_bytes()
        {
            self.abort(TOO_MUCH_UNTRUSTED, now, shared);
        }
        let mut budget =
            budget.min(if is_trusted { limits::READ_BUDGET_BYTES } else { UNTRUSTED_READ_BYTES });
        while budget > 0 && self.wants_read() {
            if let Some(cost) = self.process_backlog(now, inbox, shared) {
                budget = budget.saturating_sub(cost);
                continue;
            }
            let window = scratch.len().min(budget);
            let was_handshaking = self.stream.is(Transport::is_handshaking);
            let result = self.stream.read(&mut scratch[..window]);
            if was_handshaking
                && !self.stream.is(Transport::is_handshaking)
                && let Some(certificate) = self.stream.transport().and_then(Transport::certificate)
            {
                shared.certified.push((self.id, crate::tls::common_name(certificate)));
                // The first command can arrive with the handshake, and may be a large one.
                inbox.free_bytes = Some(shared.ledger.large.free_bytes(self.id));
            }
            match result {
                Ok(0) => {
                    self.readable = false;
                    self.read_ended = true;
                    if self.phase == Phase::Open && self.is_http() {
                        self.conversation
                            .end_input(self.account.output.buffer(&mut shared.ledger.spares));
                    }
                    if self.conversation.awaited() > 0 {
                        shared.half_closed.push(self.id);
                    }
                    match self.phase {
                        Phase::Lingering => self.phase = Phase::Gone,
                        _ if self.has_backlog() => {}
                        _ => self.finish_reading(),
                    }
                }
                Ok(count) => {
                    budget -= count;
                    shared.input_bytes += count as u64;
                    self.received_bytes += count as u64;
                    // A short read has drained the socket (epoll(7)), but a reported end of stream
                    // must still be read. For a new connection, no poll has reported one yet.
                    let may_have_ended = self.read_closed || self.received_bytes == count as u64;
                    self.readable =
                        count == window || may_have_ended || self.stream.is(Transport::has_ended);
                    match self.phase {
                        Phase::Open if self.skipped.is_none() && self.account.is_paused() => {
                            self.backlog.push(&scratch[..count]);
                            if count >= limits::CLIENT_PROGRESS_BYTES {
                                self.last_active = now;
                            }
                        }
                        Phase::Open => self.receive(now, &scratch[..count], inbox, shared),
                        _ => shared.has_discarded = true,
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.readable = false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    shared.violations += 1;
                    let address = self.stream.transport().and_then(|it| it.socket.peer_addr().ok());
                    shared.refusals.log(now, address, &error);
                    if self.stream.is(Transport::is_plain) {
                        self.abort(
                            Invalid(400, "tls_required", "this port requires TLS"),
                            now,
                            shared,
                        )
                    } else {
                        self.cut_off()
                    }
                }
                Err(_) => self.phase = Phase::Gone,
            }
        }
        self.stream.grant(&mut shared.connections, !is_trusted || shared.ledger.is_tight());
    }

    fn receive(&mut self, now: Instant, bytes: &[u8], inbox: &mut Inbox<'_>, shared: &mut Shared) {
        if let Some(owed) = &mut self.skipped {
            *owed += self.conversation.skip(bytes);
            return;
        }
        let commands = inbox.requests.len();
        let incomplete = self.conversation.http().and_then(Session::incomplete);
        let awaited_hello = self.conversation.awaits_hello();
        let pending = self.account.output.pending_bytes();
        let flow = self.conversation.receive(
            bytes,
            inbox,
            self.account.output.buffer(&mut shared.ledger.spares),
        );
        if self.account.output.pending_bytes() == 0 {
            self.account.output.discard(&mut shared.ledger.spares);
        }
        if self.conversation.take_http_memory_refusal() {
            shared.shortages.push((&LARGE_COMMAND_MEMORY, self.id));
        }
        let answered_hello = self.account.output.pending_bytes() > pending;
        if inbox.requests.len() > commands
            || answered_hello
            || bytes.len() >= limits::CLIENT_PROGRESS_BYTES
        {
            self.last_active = now;
        }
        match (awaited_hello, self.conversation.awaits_hello()) {
            _ if self.is_http() => self.update_http_state(incomplete, now),
            (false, true) => self.deadline = now.after(limits::HELLO_TIMEOUT),
            (_, false) => self.deadline = Instant::NEVER,
            (true, true) => {}
        }
        self.report_departed_waiter(shared);
        match flow {
            Flow::Open => {}
            Flow::Ended => {
                let is_refused = self.conversation.purpose() == Some(Purpose::Application);
                shared.turned_away += u64::from(is_refused);
                self.finish_reading();
            }
            Flow::Shared if self.stream.transport().is_some() => {
                (self.is_shared, self.phase) = (true, Phase::Gone)
            }
            Flow::Violated | Flow::Shared => {
                shared.violations += 1;
                self.close(now);
            }
        }
    }

    /// An HTTP connection is not read during a request, so the node would not see its end, and would
    /// give a lock to a client that has gone.
    pub(super) fn report_departed_waiter(&self, shared: &mut Shared) {
        let has_ended = self.read_closed || self.stream.is(Transport::has_ended);
        if has_ended && self.conversation.http().is_some_and(Session::awaits_lock) {
            shared.half_closed.push(self.id);
        }
    }

    /// Stops reading. The client may be waiting for its replies, or may have given up, for example
    /// during CLIENT PAUSE. Keepalive detects the latter, so that its commands can be cancelled.
    fn finish_reading(&mut self) {
        self.phase = Phase::Finishing;
        if self.conversation.awaited() > 0 {
            self.stream.transport().inspect(|it| sockets::shorten_keepalive(&it.socket));
        }
    }

    /// Ends a finished HTTP connection, and starts the time limit for each part of a request.
    fn update_http_state(&mut self, before: Option<(u64, Option<usize>)>, now: Instant) {
        let Some(session) = self.conversation.http() else { return };
        if session.is_closed() {
            self.phase = self.phase.max(Phase::Finishing);
        }
        self.deadline = match session.incomplete() {
            None => Instant::NEVER,
            same if same == before => self.deadline,
            Some((_, None)) => now.after(HTTP_HEAD_TIMEOUT),
            Some((_, Some(_))) => now.after(HTTP_BODY_TIMEOUT),
        };
    }

    fn abort(&mut self, reason: Invalid, now: Instant, shared: &mut Shared) {
        self.conversation.abort(reason, self.account.output.buffer(&mut shared.ledger.spares));
        self.close(now);
    }

    /// Ends a connection that is overdue or idle.
    pub(super) fn time_out(&mut self, now: Instant, shared: &mut Shared) {
        match self.conversation.http().and_then(Session::incomplete) {
            Some(_) if self.phase == Phase::Open => self.abort(HTTP_TIMED_OUT, now, shared),
            _ => self.cut_off(),
        }
    }

    /// Answers the oldest unanswered command.
    pub(super) fn reply(
        &mut self,
        now: Instant,
        protocol: Protocol,
        reply: Reply,
        shared: &mut Shared,
    ) {
        if self.phase >= Phase::Closing {
            return;
        }
        self.account.reply(&mut shared.ledger, &mut self.conversation, protocol, reply);
        self.update_http_state(None, now);
    }

    /// Appends push messages.
    pub(super) fn push(&mut self, now: Instant, bytes: &Bytes, shared: &mut Shared) {
        if self.phase >= Phase::Closing {
            return;
        }
        // A subscriber is not idle while it receives messages.
        self.last_active = now;
        self.account.push(&mut shared.ledger, &mut self.conversation, bytes);
        self.update_http_state(None, now);
    }

    /// Like [`Client::close`], but first ends the calls of a gRPC client.
    pub(super) fn dismiss(&mut self, now: Instant, shared: &mut Shared) {
        if self.phase < Phase::Closing && self.is_grpc() {
            self.conversation.close(self.account.output.buffer(&mut shared.ledger.spares));
        }
        self.close(now);
    }

    /// How much of its next command has arrived. A gRPC connection also holds its open calls and their output.
    fn partial_bytes(&self) -> usize {
        if self.is_grpc() { 0 } else { self.conversation.held_bytes() }
    }

    fn is_grpc(&self) -> bool {
        self.conversation.http().is_some_and(Session::is_grpc)
    }

    /// Starts closing. Replies that are already buffered are still written.
    pub(super) fn close(&mut self, now: Instant) {
        if self.phase < Phase::Closing {
            self.phase = Phase::Closing;
            self.deadline = now.after(limits::CLIENT_CLOSE_TIMEOUT);
        }
    }

    /// Whether it is open with no command outstanding, not even an unread one.
    pub(super) fn is_answered(&self) -> bool {
        self.phase == Phase::Open
            && self.is_idle()
            && self.conversation.held_bytes() == 0
            && !self.readable
            && !self.stream.has_input()
    }

    pub(super) fn set_cork(&self, is_corked: bool) {
        self.stream.transport().inspect(|it| sockets::set_cork(&it.socket, is_corked));
    }

    /// Ends the connection at once.
    pub(super) fn cut_off(&mut self) {
        self.phase = Phase::Gone;
    }

    /// Writes pending output, and continues closing once all of it is written.
    pub(super) fn flush(
        &mut self,
        now: Instant,
        registry: &Registry,
        token: Token,
        shared: &mut Shared,
    ) {
        if self.phase >= Phase::Lingering {
            return;
        }
        let before = shared.output_bytes;
        let writer = &mut Writer(&mut self.stream, &mut shared.connections);
        let flushed = self.account.flush(&mut shared.ledger, writer, &mut shared.output_bytes);
        self.sent_bytes += shared.output_bytes - before;
        if shared.output_bytes > before {
            // The client is still reading, so don't truncate a reply because its link is slow.
            self.last_active = now;
            if self.phase == Phase::Closing {
                self.deadline = now.after(limits::CLIENT_CLOSE_TIMEOUT);
            }
        }
        let flushed = flushed.and_then(|flushed| {
            let (state, poll) = ((flushed, self.waits_writable), (registry, token));
            self.stream.await_space(state, poll, &mut shared.connections).map(|()| flushed)
        });
        self.waits_writable = !matches!(flushed, Ok(Flushed::All));
        match flushed {
            Ok(Flushed::All) => self.finish(now, shared),
            Ok(_) => {}
            Err(_) => self.phase = Phase::Gone,
        }
    }

    /// Runs once all output is written, and shuts down a closing connection that is owed no
    /// replies.
    fn finish(&mut self, now: Instant, shared: &mut Shared) {
        if self.skipped.is_some() && !self.has_backlog() && self.conversation.awaited() == 0 {
            self.deadline = self.deadline.min(now.after(limits::CLIENT_CLOSE_TIMEOUT));
        }
        let owed = self.phase == Phase::Finishing && self.conversation.awaited() > 0;
        if self.phase == Phase::Open || owed {
            return;
        }
        if self.stream.close_write(&mut shared.connections).is_err() || self.read_ended {
            self.phase = Phase::Gone;
            return;
        }
        self.phase = Phase::Lingering;
        self.deadline = self.deadline.min(now.after(limits::CLIENT_CLOSE_TIMEOUT));
    }

    /// Whether a deadline has passed. A large command that stalls must give up its reservation.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        // An HTTP connection has no login: each request brings its own.
        let untrusted = self
            .untrusted_since
            .map(|since| if self.is_http() { since.max(self.last_active) } else { since });
        // Input that waits in the socket is held back by this node, and not by the client.
        let (is_open, is_large) =
            (self.phase == Phase::Open, self.conversation.reserved_bytes() > 0);
        if is_open && is_large {
            return !self.readable && self.is_idle_for(now, HTTP_BODY_TIMEOUT);
        }
        self.deadline <= now
            || untrusted.is_some_and(|since| {
                self.phase == Phase::Open && now.since(since) >= UNTRUSTED_TIMEOUT
            })
    }

    /// Whether it has been inactive for `after` with no reply outstanding. Zero disables the
    /// timeout, except for HTTP/1.
    pub(super) fn is_idle_for(&self, now: Instant, after: Duration) -> bool {
        let after = if after.is_zero() && self.is_http() && !self.is_grpc() {
            HTTP_IDLE_TIMEOUT
        } else {
            after
        };
        let is_owed = self.conversation.awaited() > 0;
        !after.is_zero() && !is_owed && now.since(self.last_active) >= after
    }
}

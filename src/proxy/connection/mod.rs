//! One client connection: its unanswered commands, and its link to a node.
//!
//! The connection keeps each command in `queue` until the client has its reply. Every failure is
//! handled in the same way: the replies in flight are discarded, and the queue is sent again from
//! its start. That is safe because of what [`send`] allows to be in flight together.
//!
//! ```text
//!            a command arrives,         the set-up         a reply is delivered
//!            or pushes are expected     has succeeded      +----+
//!   no link -----------------------> set-up ---------> ready <--+
//!      ^                                |                |
//!      +--------------------------------+----------------+
//!        the socket fails, the node cannot serve, or it has been replaced
//! ```
//!
//! | file | job |
//! |---|---|
//! | `input` | Decodes the client's commands. |
//! | `send` | Decides which commands may be sent, and numbers them. |
//! | `receive` | Decides what each reply means. |
//! | `failover` | Opens and replaces links. |
//! | `large` | Paces large commands and replies. |
//! | `moving` | Moves to a leader that serves lease reads. |
//! | `resends` | Refuses a write that repeats one whose client has given up. |
//! | `reserve` | Serves only probes and operators beyond the limit on clients. |
//! | `progress` | Tells a command that takes long from one whose link delivers nothing. |
//! | `timeout` | Ends the wait for a reply, and keeps the unanswered writes from running late. |
//! | `stop` | Closes the connection between two pipelines when the proxy stops. |

mod failover;
mod input;
mod large;
mod moving;
mod progress;
mod receive;
mod recount;
mod resends;
mod reserve;
mod send;
mod stop;
mod timeout;

use std::collections::{BTreeMap, VecDeque};

use input::Input;
use large::Transfer;
use progress::Progress;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::{Instant, Revision};
use raftkv_client::failover::Backoff;
use raftkv_commands::abandoned::Abandoned;
use raftkv_commands::reserve::Purpose;
use resends::Pipeline;
use send::ReplySizes;
pub(super) use stop::Stop;

use super::cached_keys::{Caches, SharedKeys};
use super::closures::Closures;
use super::cluster::Cluster;
use super::io::{Effect, Io, SocketId};
use super::lock_places::{LockPlace, LockPlaces};
use super::pool::{Claim, Pool, Session};
use super::request::{Class, Request, SpareBuffers};
use super::setup::Setup;
use super::wire::Wire;
use super::{Counters, Settings};

/// What all connections use.
pub(super) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) io: Io,
    pub(crate) cluster: Cluster,
    pub(crate) pool: Pool,
    pub(crate) counters: Counters,
    pub(crate) now: Instant,
    /// All input that had arrived by this time has been passed in.
    pub(crate) read_at: Instant,
    pub(crate) stop: Option<Stop>,
    pub(crate) abandoned: Abandoned,
    pub(crate) closures: Closures,
    pub(crate) caches: Caches,
    pub(crate) lock_places: LockPlaces,
    /// The size of the buffers of all connections.
    pub(crate) buffer_bytes: usize,
    /// The part of that which drains by itself.
    pub(crate) transient_bytes: usize,
    pub(crate) spare_buffers: SpareBuffers,
    /// The clients with a large command or reply in progress, oldest first.
    pub(crate) large_transfers: Vec<SocketId>,
}

/// Why a connection is closed.
#[derive(Clone, Copy)]
enum Closure<'a> {
    /// The client has sent `QUIT` or closed its side, or its socket is closed already.
    Requested,
    /// The proxy has decided it, for this reason.
    Because(&'a str),
    /// The proxy cannot keep its promise, for this reason.
    GivingUp(&'a str),
}

/// What the next reply on a link answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Expected {
    /// `PROXY ATTACH`.
    Attach,
    /// A repeated command that must succeed.
    Setup,
    /// A command that repeats the client's `WATCH`.
    Watch,
    /// `SESSION CLOSE` of a doubtful session.
    Close,
    /// A repeated command of the open transaction.
    Queued,
    /// `PROXY RESUME`, which ends the set-up of any link but the first.
    Resume,
    /// `PROXY OPEN`.
    Session,
    /// The oldest command of the queue.
    Request,
    /// A command that was sent after a refused one, and will be sent again.
    Discarded,
    /// A command of the proxy's own whose result does not matter.
    Ignored,
}

/// The channel to a node.
#[derive(Debug)]
struct Link {
    wire: Wire,
    /// The node's key in the cluster.
    node: u64,
    since: Instant,
    expected: VecDeque<Expected>,
    /// Whether the node has answered `PROXY ATTACH`.
    is_attached: bool,
    /// Whether its set-up has repeated the client's login.
    has_repeated_login: bool,
    progress: Progress,
    /// It has failed, so whatever it has not delivered must be dropped.
    is_dead: bool,
    /// Whether its set-up has succeeded.
    is_ready: bool,
    /// How many commands at the start of the queue are in flight.
    sent: usize,
    /// How many of those observe the data without a number.
    observers: usize,
    /// How many of them are writes.
    sent_writes: usize,
    /// The reads that were sent since the last write.
    reads_since_write: usize,
    /// How many replies of kind `Session`, `Close` or `Discarded` must arrive before more is sent.
    awaited: usize,
    /// The class that `EXEC` would have after the commands in flight, if they open a transaction.
    exec_class: Option<Class>,
    /// The node may have a shortened timeout stored for the next blocking command.
    has_shortened_wait: bool,
    /// Its sending side is closed, so that the node cancels the blocked command.
    is_half_closed: bool,
    /// The client has sent `QUIT`, and the node has been asked to end its subscriptions.
    is_unsubscribing: bool,
    /// Only pops have been sent since the last flush, so another can be chained to them.
    can_chain: bool,
}

/// The attempts to get a working link.
#[derive(Debug)]
struct Retries {
    /// The nodes that have failed in this round.
    tried: Vec<u64>,
    backoff: Backoff,
    paused_until: Instant,
    /// Since when the connection has needed a node and got no reply from one.
    failing_since: Option<Instant>,
    /// Since when it has needed a node, and has had no link to a usable one.
    cut_off_since: Option<Instant>,
    /// The nodes that have lacked the history for resuming. One that has refused a watch has the
    /// revision after which its history starts.
    compacted: BTreeMap<u64, Option<Revision>>,
    /// How many links in a row have had no handshake in time.
    slow_links: u32,
    /// Whether the last node that has answered a new link had too many clients.
    was_turned_away: bool,
}

impl Default for Retries {
    fn default() -> Retries {
        let (tried, paused_until, failing_since, compacted, slow_links) = Default::default();
        let backoff = Backoff::CLIENT;
        let cut_off_since = None;
        Retries {
            tried,
            backoff,
            paused_until,
            failing_since,
            cut_off_since,
            compacted,
            slow_links,
            was_turned_away: false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Open,
    /// The client has left during a blocking pop, which must still be cancelled by this time.
    Settling(Instant),
    /// The proxy stops, and waits until this time for the client to read its last replies.
    Closing(Instant),
    Over,
}

pub(super) struct Connection {
    client: SocketId,
    phase: Phase,
    input: Input,
    output: Vec<u8>,
    /// Bytes of the client's output that the kernel has not accepted.
    backlog: usize,
    queue: VecDeque<Request>,
    queue_bytes: usize,
    pipeline: Pipeline,
    /// How many commands of the queue are writes, and how many have a number.
    writes: usize,
    numbered: usize,
    /// How many commands may be in flight. It drops to 1 after a refusal, because each refusal
    /// makes the commands after it be sent again.
    window: usize,
    /// Whether a write has run since the queue was last empty.
    has_written: bool,
    reply_sizes: ReplySizes,
    /// When it last got a reply from a node, or was excused for the lack of one.
    progress_at: Instant,
    setup: Setup,
    cached_keys: Option<SharedKeys>,
    /// The place of the oldest command, if that waits for a lock.
    lock_place: Option<Box<LockPlace>>,
    session: Option<Session>,
    /// The doubtful sessions that it closes before its next write.
    claim: Option<Box<Claim>>,
    link: Option<Link>,
    /// The working link that it is leaving for one to the leader.
    previous_link: Option<Box<Link>>,
    move_cancelled_at: Instant,
    /// The socket of the last link.
    last_socket: SocketId,
    /// Whether a link has been ready, so that the next must resume.
    was_ready: bool,
    /// Its attempts to move to the leader since it was last served there.
    returns: u8,
    /// Whether a link has failed since the last reply.
    has_failed: bool,
    /// Whether commands have got an error because the proxy had to stop.
    has_stopped_late: bool,
    /// When the client is due its first reply since the start of a stop.
    reply_due: Instant,
    retries: Retries,
    transfer: Transfer,
    /// What its commands have shown of the client, if it is in the reserve.
    purpose: Option<Purpose>,
    /// The client is on another host, and protected mode is on.
    pub(crate) is_remote: bool,
}

impl Connection {
    pub(crate) fn new(client: SocketId, now: Instant) -> Connection {
        Connection {
            client,
            phase: Phase::Open,
            input: Input::new(now),
            output: Vec::new(),
            backlog: 0,
            queue: VecDeque::new(),
            queue_bytes: 0,
            pipeline: Pipeline::default(),
            writes: 0,
            numbered: 0,
            window: limits::PROXY_WINDOW,
            has_written: false,
            reply_sizes: ReplySizes::default(),
            progress_at: Instant::ZERO,
            setup: Setup::default(),
            cached_keys: None,
            lock_place: None,
            session: None,
            claim: None,
            link: None,
            previous_link: None,
            move_cancelled_at: Instant::ZERO,
            last_socket: client,
            was_ready: false,
            returns: 0,
            has_failed: false,
            has_stopped_late: false,
            reply_due: Instant::NEVER,
            retries: Retries::default(),
            transfer: Transfer::default(),
            purpose: None,
            is_remote: false,
        }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.phase == Phase::Over
    }

    /// Whether it is closed, but must stay until its blocking pop has been cancelled.
    pub(crate) fn is_settling(&self) -> bool {
        matches!(self.phase, Phase::Settling(_))
    }

    pub(crate) fn is_listening(&self) -> bool {
        !self.setup.listening.is_empty()
    }

    /// The size of its buffers.
    pub(crate) fn bytes(&self) -> usize {
        let link =
            self.link.as_ref().map_or(0, |link| link.wire.bytes() + link.wire.unsent_bytes());
        self.input.bytes() + self.queue_bytes + self.setup.bytes() + self.backlog + link
    }

    /// How much it counts towards the limit at which the proxy stops reading for a while.
    pub(crate) fn transient_bytes(&self, now: Instant) -> usize {
        if self.transfer.is_listed { 0 } else { self.draining_bytes(now) }
    }

    /// The bytes that drain by themselves. A client that is blocked, or does not read its replies,
    /// must not hold up the others. Nor must one that stalls in the middle of a command.
    fn draining_bytes(&self, now: Instant) -> usize {
        match self.queue.front() {
            _ if self.backlog > 0 => 0,
            None if self.input.stalls_at() <= now => 0,
            None => self.input.bytes(),
            Some(oldest) if oldest.class.blocks() => 0,
            Some(_) => self.bytes() - self.setup.bytes(),
        }
    }

    /// Gives its node more credit, unless the client or the buffers cannot take more replies.
    #[inline]
    fn grant_credit(&mut self, shared: &mut Shared) {
        let Some(link) = self.link.as_mut().filter(|link| link.wire.owes_credit()) else { return };
        let is_short = shared.transient_bytes > scaled(limits::PROXY_BUFFERS_BYTES);
        let limit = if is_short { 0 } else { scaled(limits::PROXY_OUTPUT_BYTES) };
        // Other connections wait for a claim to end, so a slow client must not delay that.
        let has_space = self.backlog <= limit || self.claim.is_some() || !link.is_ready;
        if has_space && self.transfer.held != Some(link.wire.socket) {
            link.wire.grant(&mut shared.io);
        }
    }

    /// Whether to read from its client, given the transient bytes of all connections.
    pub(crate) fn wants_input(&self, now: Instant, total_bytes: usize) -> bool {
        if self.transfer.held == Some(self.client) {
            return false;
        }
        let is_short = total_bytes > scaled(limits::PROXY_BUFFERS_BYTES);
        // A client may send a whole pipeline before it reads, and would wait for the proxy forever.
        let must_send_more = self.backlog > 0 || self.queue.is_empty() && self.input.bytes() > 0;
        // A blocked client must be noticed when it leaves.
        let is_blocked = self.queue.len() == 1 && self.queue[0].class.blocks();
        must_send_more
            || (!is_short || is_blocked) && !self.input.is_backed_up()
            || total_bytes <= scaled(limits::PROXY_BUFFERS_BYTES) / 2
                && self.reads_ahead_at() <= now
    }

    pub(crate) fn set_backlog(&mut self, now: Instant, bytes: usize) {
        (self.backlog, self.progress_at) = (bytes, now);
    }

    pub(crate) fn receive(&mut self, shared: &mut Shared, socket: SocketId, bytes: &[u8]) {
        if socket != self.client {
            self.cancel_move_from(shared, socket);
            self.link.iter().for_each(|link| shared.cluster.heard_from(link.node, shared.now));
            self.receive_from_node(shared, socket, bytes);
        } else if let Phase::Closing(until) = &mut self.phase {
            // It is still writing, and a reset could make it drop the replies that it has not read.
            *until = Instant::NEVER;
        } else if self.phase == Phase::Open {
            self.receive_from_client(shared, bytes);
        }
    }

    pub(crate) fn note_close(&mut self, shared: &mut Shared) {
        self.input.closed_at.get_or_insert(shared.now);
    }

    pub(crate) fn end_input(&mut self, shared: &mut Shared) {
        self.note_departure(shared);
        self.input.is_ended = true;
    }

    pub(crate) fn lose_socket(&mut self, shared: &mut Shared, socket: SocketId, cause: &str) {
        self.cancel_move_from(shared, socket);
        if socket == self.client {
            self.end_input(shared);
            self.set_backlog(shared.now, 0);
            self.input.is_gone = true;
        } else if let Some(link) = self.link.as_ref().filter(|link| link.wire.socket == socket) {
            if let (None, Some(node)) = (link.wire.hello(), shared.cluster.node_mut(link.node)) {
                node.refused(&mut shared.io, shared.now, cause);
            }
            self.lose_link(shared, true);
        }
    }

    /// Drops the commands that will get no reply.
    fn clear_queue(&mut self) {
        self.queue.clear();
        (self.queue_bytes, self.writes, self.numbered) = (0, 0, 0);
    }

    /// The commands of a client that has gone still run, up to the first that could take an element.
    fn cancel_wait_of_gone(&mut self, shared: &mut Shared) {
        let is_wait = |it: &&Request| it.own_class.blocks() && self.setup.exec_class().is_none();
        let Some(wait) = self.queue.front().filter(is_wait) else { return };
        if wait.number.is_some() || self.link.as_ref().is_some_and(|link| link.sent > 0) {
            return self.close(shared, Closure::Requested);
        }
        self.forget_unsent_writes(shared);
        self.clear_queue();
        self.input.discard();
    }

    /// Does whatever has become possible or due, and hands the output to the driver.
    pub(crate) fn advance(&mut self, shared: &mut Shared) {
        if shared.read_at >= self.reserve_deadline() {
            self.turn_away(shared);
        }
        if matches!(self.phase, Phase::Open | Phase::Settling(_)) {
            self.return_to_leader(shared);
            self.decode_more(shared);
            self.refuse_resends(shared);
            if self.input.is_gone && self.phase == Phase::Open {
                self.cancel_wait_of_gone(shared);
            }
            self.supervise(shared);
            self.refuse_resends(shared);
            self.cut_input(shared);
            self.release_replies(scaled(limits::PROXY_PROMPT_RELEASE_BYTES));
            self.send_requests(shared);
            self.return_session(shared);
            self.answer_last(shared);
            self.connect(shared);
        }
        if shared.stop.is_some() {
            self.finish_stop(shared);
        }
        if self.claim.is_some() && (self.queue.is_empty() || self.phase != Phase::Open) {
            self.end_claim(shared, false);
        }
        self.pace_transfer(shared);
        if let Some(keys) = self.cached_keys.as_ref().filter(|_| shared.caches.is_full()) {
            keys.borrow_mut().make_space(&mut self.output);
        }
        if self.input.is_gone {
            self.output.clear();
        } else if !self.holds_output(shared) {
            shared.io.flush(self.client, &mut self.output);
        }
        self.grant_credit(shared);
        if let Some(link) = &mut self.link {
            link.can_chain = false;
            link.note_expectations(shared.now);
            link.wire.flush(&mut shared.io);
        }
    }

    /// When something is due, unless an event comes first.
    pub(crate) fn deadline(&self, shared: &Shared) -> Instant {
        let changes = [self.input.stalls_at(), self.reads_ahead_at()];
        let change = changes.into_iter().filter(|at| *at > shared.now).min();
        let deadlines = [
            self.link_deadline(shared),
            self.reply_deadline(shared),
            self.stop_deadline(shared),
            self.reserve_deadline(),
            self.pipeline.held_until.unwrap_or(Instant::NEVER),
            self.transfer.read_until.unwrap_or(Instant::NEVER),
            self.quit_deadline(shared).unwrap_or(Instant::NEVER),
        ];
        deadlines.into_iter().fold(change.unwrap_or(Instant::NEVER), Instant::min)
    }

    /// Closes the connection once nothing precedes its `QUIT`, protocol error or end of input.
    fn answer_last(&mut self, shared: &mut Shared) {
        if self.queue.front().is_some_and(|request| request.own_class == Class::Last) {
            if !self.awaits_messages(shared) {
                let closure = match self.queue[0].name() {
                    "quit" => Closure::Requested,
                    _ if self.purpose == Some(Purpose::Application) => reserve::AT_LIMIT,
                    _ => Closure::Because("it has sent a malformed or oversized request"),
                };
                self.deliver(b"", Default::default());
                self.close(shared, closure);
            }
        } else if self.queue.is_empty() && self.input.is_ended {
            self.close(shared, Closure::Requested);
        }
    }

    /// Until when the oldest command may wait for messages, if it is a subscriber's `QUIT`.
    fn quit_deadline(&self, shared: &Shared) -> Option<Instant> {
        let quit = self.queue.front().filter(|it| it.own_class == Class::Last)?;
        let is_subscriber = self.setup.listening.has_subscriptions();
        let until = quit.since.max(self.progress_at).after(shared.settings.timeout);
        (quit.name() == "quit" && is_subscriber).then_some(until)
    }

    /// Whether `QUIT` must wait, because acknowledged messages may still arrive. The link is sent
    /// a `RESET`, which the node answers after those messages.
    fn awaits_messages(&mut self, shared: &Shared) -> bool {
        let has_time = self.quit_deadline(shared).is_some_and(|until| shared.now < until);
        if !has_time || shared.stop.is_some() || shared.cluster.usable_count() == 0 {
            return false;
        }
        let Some(link) = self.link.as_mut().filter(|link| link.is_ready) else { return true };
        if !std::mem::replace(&mut link.is_unsubscribing, true) {
            link.wire.send_own(&[b"RESET"]);
            link.expected.push_back(Expected::Ignored);
        }
        !link.expected.is_empty()
    }

    /// Closes a connection for which the proxy cannot keep its promise.
    pub(crate) fn give_up(&mut self, shared: &mut Shared, cause: &str) {
        self.close(shared, Closure::GivingUp(cause));
    }

    /// Logs why the client loses its connection, unless it has lost it already.
    fn log_closure(&self, shared: &mut Shared, closure: Closure<'_>) {
        match closure {
            _ if self.phase != Phase::Open => {}
            Closure::Requested => {}
            Closure::Because(cause) => shared.closures.note(&mut shared.io, shared.now, cause),
            Closure::GivingUp(cause) => {
                shared.counters.closed += 1;
                shared.io.log(log::Level::Warn, format!("closing a client's connection: {cause}"));
            }
        }
    }

    /// Closes the client's socket. Nothing is sent for it any more, except to cancel a blocking
    /// pop: a node that the proxy cannot reach might otherwise pop an element for nobody.
    fn close(&mut self, shared: &mut Shared, closure: Closure<'_>) {
        self.log_closure(shared, closure);
        self.lock_place.take().into_iter().for_each(|it| shared.lock_places.keep(shared.now, *it));
        self.cached_keys = None;
        if matches!(self.phase, Phase::Open | Phase::Closing(_)) {
            shared.io.flush(self.client, &mut self.output);
            shared.io.effects.push(Effect::Close(self.client));
        }
        // What a working link has been given runs at once, as it would on Redis.
        let has_failed = self.has_failed || !self.is_served(shared) || self.is_suspect(shared);
        // Only closing its session frees a large reply that will never be acknowledged.
        let has_large_reply =
            self.link.iter().any(|it| it.wire.bytes() > scaled(limits::VALUE_BYTES));
        self.drop_link(shared);
        let pop = self.queue.front().is_some_and(|it| it.class == Class::Pop && it.is_in_doubt);
        if (has_failed || has_large_reply) && !(pop && self.phase == Phase::Open) {
            self.abandon_session(shared);
        }
        // The pops that were chained to it may have used up their numbers.
        self.session.iter_mut().for_each(|session| session.is_retired |= self.numbered > 1);
        let pop = self.queue.pop_front().filter(|_| pop);
        if pop.is_some()
            && let Some(session) = &mut self.session
        {
            session.next = session.awaited.next();
        }
        self.phase = match (self.phase, pop) {
            (Phase::Open, Some(pop)) if failover::settles_for_closed_client() => {
                self.setup.keep_only_login();
                (self.input, self.backlog, self.retries) = Default::default();
                (self.queue_bytes, self.writes, self.numbered) = (pop.command.cost(), 1, 1);
                self.queue = [pop].into();
                Phase::Settling(shared.now.after(limits::PROXY_SETTLE_TIMEOUT))
            }
            _ => Phase::Over,
        };
    }
}

//! The proxy's decisions, without I/O: it gives each client a connection that outlasts any node.
//!
//! A stock Redis client cannot tell whether a write ran when its connection breaks. The proxy runs
//! on the client's host, where connections do not break, and uses sessions for the part that
//! crosses the network:
//!
//! ```text
//! application --RESP, loopback--> proxy --frames, sessions--> any node
//! ```
//!
//! Each client connection has one *link* to a node, which is a channel of a connection that all
//! clients share. The node does all the work: permissions, transactions, blocking and RESP3. The
//! proxy numbers the writes, keeps each command until it is answered, and remembers what has set the
//! connection up. When a link fails, it opens another, repeats the set-up, and sends the unanswered
//! commands again in order. A write keeps its number, so the cluster runs it once and repeats its
//! reply. For example:
//!
//! | the client sends | node 1 gets | node 2 gets, after node 1 has died |
//! |---|---|---|
//! | `SELECT 3` | `PROXY ATTACH`, `SELECT 3` | `PROXY ATTACH`, `SELECT 3`, `PROXY RESUME` |
//! | `INCR n` | `INCR n` as number 7 of session 5 | `INCR n` as number 7 of session 5 |
//!
//! A driver owns the sockets and the clock. It creates a [`Proxy`] from [`Settings`], and then:
//!
//! 1. reports what happens to each socket, with [`Proxy::accept`], [`Proxy::receive`],
//!    [`Proxy::ended`] and [`Proxy::lost`];
//! 2. calls [`Proxy::tick`] after it has read all of them, and again by [`Proxy::deadline`];
//! 3. executes the [`Effect`]s from [`Proxy::take_effects`];
//! 4. calls [`Proxy::flush_links`] before it waits.
//!
//! The proxy knows commands only by their declarations in `raftkv-commands`. Its modules are private:
//!
//! | file | job |
//! |---|---|
//! | `io`, `wire` | The effects; the framed protocol towards a node. |
//! | `shared` | The connections that carry the links, and whether they still deliver. |
//! | `control`, `node` | The probes of one node, and its health. |
//! | `cluster` | The members, their lineage and the choice among them. |
//! | `pool` | The sessions that no connection is using. |
//! | `request`, `answer` | Classify commands and replies. |
//! | `setup`, `listening`, `watched` | What a new link must repeat: settings, subscriptions and `WATCH`. |
//! | `connection` | One client: what may be sent, what each reply means, and failover. |
#![warn(unreachable_pub)]
#![cfg_attr(test, allow(unreachable_pub))]

mod answer;
mod cached_keys;
mod closures;
mod cluster;
mod connection;
mod control;
mod following;
mod io;
mod listening;
mod lock_places;
mod node;
mod pool;
mod request;
mod setup;
mod shared;
#[cfg(test)]
mod tests;
mod watched;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::Cluster;
use connection::{Connection, Shared, Stop};
pub use io::{Effect, SocketId};
pub(crate) use node::NodeReport;
use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::testing::recount;
use raftkv_base::types::Instant;
use raftkv_commands::abandoned::Abandoned;
use raftkv_commands::reserve::{Occupant, Place, Places, Source};

/// What the operator chooses.
#[derive(Clone)]
pub struct Settings {
    /// The client addresses of some members. The others are discovered.
    pub nodes: Vec<String>,
    /// The user name and password for discovering members. They are never used for a client.
    pub login: Option<[Vec<u8>; 2]>,
    /// How long a command waits for its reply, unless a node shows progress on it.
    pub timeout: Duration,
    /// How long a node may be silent before its clients move to another.
    pub node_timeout: Duration,
    /// The most that the buffers of all connections may hold.
    pub max_buffer_bytes: usize,
    /// A random number that makes the names of this proxy's links unique and hard to guess.
    pub secret: u64,
}

impl Settings {
    /// The defaults. The timeout is below the 5 s after which redis-py resends.
    pub fn new(nodes: Vec<String>) -> Settings {
        Settings {
            nodes,
            login: None,
            timeout: Duration::from_secs(4),
            node_timeout: Duration::from_millis(250),
            max_buffer_bytes: scaled(limits::PROXY_BUFFERS_BYTES_MAX),
            secret: 0,
        }
    }
}

/// What has happened since the proxy started.
#[derive(Clone, Copy, Default, Debug)]
pub struct Counters {
    /// Accepted client connections.
    pub connections: u64,
    /// Those that were turned away at the limit on clients.
    pub refused: u64,
    /// Commands received.
    pub commands: u64,
    /// Connections that have continued on a new link.
    pub failovers: u64,
    /// Commands that were sent again after a failure.
    pub resent: u64,
    /// Commands that were answered `LOADING`, because no node could serve them in time.
    pub timeouts: u64,
    /// Commands that were answered `INDOUBT`.
    pub in_doubt: u64,
    /// Connections that the proxy has closed, because it could not keep its promise for them.
    pub closed: u64,
    /// Clients that have left while a write was waiting, probably because they timed out.
    pub abandoned: u64,
}

/// The proxy's state, for its health check and metrics.
#[derive(Debug)]
pub struct Report {
    /// The totals.
    pub counters: Counters,
    /// Open client connections.
    pub clients: usize,
    /// Bytes in the buffers of all connections.
    pub buffer_bytes: usize,
    /// Sessions that no connection is using.
    pub idle_sessions: usize,
    /// Every known node.
    pub nodes: Vec<NodeReport>,
}

/// A connection, and what [`Proxy`] has recorded about it.
struct Entry {
    connection: Connection,
    timer: Instant,
    bytes: usize,
    transient_bytes: usize,
    is_listening: bool,
}

fn describe(connections: &BTreeMap<u64, Box<Entry>>) -> impl Fn(u64) -> Occupant {
    |id| connections[&id].connection.occupant()
}

/// All client connections, and the cluster that serves them.
pub struct Proxy {
    shared: Shared,
    connections: BTreeMap<u64, Box<Entry>>,
    places: Places<u64>,
    /// When the log may next say that the limit on clients is reached.
    warn_at: Instant,
    timers: BTreeSet<(Instant, u64)>,
    /// The connections with subscriptions or watches.
    listeners: usize,
    recounts: recount::Schedule,
}

impl Proxy {
    /// A proxy that starts to look for its nodes at the first tick.
    pub fn new(settings: Settings) -> Proxy {
        Proxy::with_owners_after(settings, 0)
    }

    /// A proxy whose socket IDs differ from those of another in the same simulation.
    pub fn with_owners_after(settings: Settings, owner: u64) -> Proxy {
        let mut io = io::Io::new(settings.secret, owner);
        let cluster = Cluster::new(&settings.nodes, &mut io);
        let (pool, counters, now, read_at, stop, abandoned) = Default::default();
        Proxy {
            shared: Shared {
                settings,
                io,
                cluster,
                pool,
                counters,
                now,
                read_at,
                stop,
                abandoned,
                closures: Default::default(),
                caches: Default::default(),
                lock_places: Default::default(),
                buffer_bytes: 0,
                transient_bytes: 0,
                spare_buffers: Default::default(),
                large_transfers: Vec::new(),
            },
            connections: BTreeMap::new(),
            places: Places::new(limits::CLIENTS_MAX, u64::MAX),
            warn_at: Instant::ZERO,
            timers: BTreeSet::new(),
            listeners: 0,
            recounts: Default::default(),
        }
    }

    /// Limits the clients of a new proxy, whose process may open so many `descriptors`.
    pub fn with_limit(self, max_clients: usize, descriptors: u64) -> Proxy {
        Proxy { places: Places::new(max_clients, descriptors), ..self }
    }

    /// How many connections a listener may hand over now.
    pub fn admissions(&self) -> usize {
        self.places.admissions(false, describe(&self.connections))
    }

    /// Declares that other hosts can reach the proxy, and that protected mode is on. The proxy is
    /// then ready only while the cluster requires a login.
    pub fn expect_remote_clients(&mut self) {
        self.shared.cluster.has_remote_clients = true;
    }

    /// Declares that a client that was just accepted is on another host.
    pub fn set_remote(&mut self, socket: SocketId) {
        let is_protected = self.shared.cluster.has_remote_clients;
        let entry = self.connections.get_mut(&socket.owner());
        entry.into_iter().for_each(|entry| entry.connection.is_remote = is_protected);
    }

    /// A client has connected. Returns the ID of its socket.
    pub fn accept(&mut self, now: Instant) -> SocketId {
        let socket = self.shared.io.new_owner();
        let connection = Connection::new(socket, now);
        let entry = Entry {
            connection,
            timer: Instant::NEVER,
            bytes: 0,
            transient_bytes: 0,
            is_listening: false,
        };
        self.connections.insert(socket.owner(), Box::new(entry));
        self.shared.counters.connections += 1;
        let place =
            self.places.admit(socket.owner(), Source::default(), describe(&self.connections));
        if self.shared.stop.is_some() || place != Place::Ordinary {
            self.set_time(now);
            self.update(socket.owner(), |it, _| it.set_in_reserve(place != Place::Ordinary));
        }
        if let Place::Reserved { displaced } = place {
            displaced.inspect(|id| self.update(*id, Connection::turn_away));
            self.warn_of_limit(now);
        }
        socket
    }

    fn set_time(&mut self, now: Instant) {
        let before = std::mem::replace(&mut self.shared.now, now);
        if Abandoned::may_have_stalled(before, now) {
            let due = self.deadline();
            self.shared.abandoned.note_pause(before, due, now);
        }
    }

    fn warn_of_limit(&mut self, now: Instant) {
        if now >= self.warn_at {
            self.warn_at = now.after(limits::PROXY_LOG_INTERVAL);
            let text = format!(
                "reached --max-clients, so only probes and administrative commands get in; close \
                 leaked connections with CLIENT KILL, or restart this proxy if CLIENT LIST does not \
                 show them max_clients={}",
                self.places.limit
            );
            self.shared.io.log(log::Level::Warn, text);
        }
    }

    /// Bytes have arrived on a socket.
    pub fn receive(&mut self, now: Instant, socket: SocketId, bytes: &[u8]) {
        self.set_time(now);
        if socket.is_client() {
            self.update(socket.owner(), |it, shared| it.receive(shared, socket, bytes));
        } else if self.is_shared(socket) {
            self.receive_shared(socket, bytes);
        } else {
            let Shared { settings, io, cluster, .. } = &mut self.shared;
            let status = cluster.receive(settings, io, now, socket, bytes);
            self.follow_cluster();
            status.inspect(|status| self.judge_shared(socket.owner(), status.asked_at));
        }
        self.enforce_buffer_limit();
    }

    /// The poll has shown that a client has closed its sending side. Some input may still be unread.
    pub fn closing(&mut self, now: Instant, client: SocketId) {
        self.set_time(now);
        self.update(client.owner(), Connection::note_close);
    }

    /// The other side has closed its sending side of a socket. A client may still read replies.
    pub fn ended(&mut self, now: Instant, socket: SocketId) {
        self.set_time(now);
        match socket.is_client() {
            true => self.update(socket.owner(), Connection::end_input),
            false => self.lost(now, socket, "the node closed the connection"),
        }
    }

    /// A socket has failed, or could not be connected. The proxy will ask for it to be closed.
    pub fn lost(&mut self, now: Instant, socket: SocketId, cause: &str) {
        self.set_time(now);
        if socket.is_client() {
            self.update(socket.owner(), |it, shared| it.lose_socket(shared, socket, cause));
        } else if self.is_shared(socket) {
            self.lose_shared(socket, cause);
        } else {
            self.shared.cluster.lost(&mut self.shared.io, now, socket, cause);
            self.follow_cluster();
        }
    }

    /// The driver closes a client's socket for a reason other than the client's departure, such as a
    /// failed TLS handshake.
    pub fn reject(&mut self, now: Instant, client: SocketId, cause: &str) {
        self.shared.closures.note(&mut self.shared.io, now, cause);
        self.lost(now, client, cause);
    }

    /// Records how much of a socket's output the kernel has not accepted yet.
    pub fn set_backlog(&mut self, now: Instant, socket: SocketId, bytes: usize) {
        self.set_time(now);
        match self.shared.io.shared_mut(socket) {
            Some(connection) => connection.channels.set_backlog(bytes),
            None => self.update(socket.owner(), |it, _| it.set_backlog(now, bytes)),
        }
    }

    /// Whether the driver should read from a socket now. Those to the nodes are always read.
    pub fn wants_input(&self, socket: SocketId) -> bool {
        // During a stop, a client that is not read would seem to have ended its pipeline.
        let bytes = if self.shared.stop.is_some() { 0 } else { self.shared.transient_bytes };
        let entry = self.connections.get(&socket.owner());
        entry.is_none_or(|entry| entry.connection.wants_input(self.shared.now, bytes))
    }

    /// Handles the timers that are due. All input that had arrived by `read_at` has been passed in.
    /// A node's silence is measured up to then, or a stall of this process would count against it.
    pub fn tick(&mut self, read_at: Instant, now: Instant) {
        self.set_time(now);
        self.shared.read_at = read_at;
        self.shared.abandoned.expire(now);
        let Shared { settings, io, cluster, .. } = &mut self.shared;
        cluster.needs_history = self.listeners > 0;
        cluster.tick(settings, io, (read_at, now));
        io.tick_shared(settings, read_at, now);
        self.follow_cluster();
        let due: Vec<_> = self.timers.range(..=(now, u64::MAX)).map(|(_, id)| *id).collect();
        for id in due {
            self.update(id, |_, _| {});
        }
        if now >= self.shared.closures.deadline() {
            self.shared.closures.flush(&mut self.shared.io);
        }
    }

    /// When [`Proxy::tick`] must be called next.
    pub fn deadline(&self) -> Instant {
        let first = self.timers.first().map_or(Instant::NEVER, |(time, _)| *time);
        first
            .min(self.shared.cluster.deadline(&self.shared.settings))
            .min(self.shared.io.shared_deadline(&self.shared.settings))
            .min(self.shared.closures.deadline())
    }

    /// Moves the effects so far to `effects`, which must be empty.
    pub fn take_effects(&mut self, effects: &mut Vec<Effect>) {
        assert!(effects.is_empty(), "effects are executed in order");
        std::mem::swap(&mut self.shared.io.effects, effects);
        if self.recounts.is_due() {
            self.recount();
        }
    }

    /// Whether a node can serve the writes of a new client.
    pub fn is_ready(&self) -> bool {
        self.shared.stop.is_none() && self.shared.cluster.is_ready()
    }

    /// The login or the driver's certificates have been read again. Existing links stay.
    pub fn reload(&mut self, login: Option<[Vec<u8>; 2]>) {
        self.shared.settings.login = login;
        self.shared.cluster.renew();
        self.shared.io.retire_shared();
    }

    /// Whether the client connection that a socket belongs to still exists. It can outlast the
    /// client's own socket.
    pub fn has_connection(&self, socket: SocketId) -> bool {
        self.connections.contains_key(&socket.owner())
    }

    /// The number of client connections.
    pub fn clients(&self) -> usize {
        self.connections.len()
    }

    /// Ends each connection between two of its pipelines. What is still unanswered after `patience`
    /// gets an error. The driver exits once [`Proxy::clients`] is 0, or soon after that time.
    pub fn stop(&mut self, now: Instant, patience: Duration) {
        let (since, until) = (now, now.after(patience));
        self.set_time(now);
        if self.shared.stop.is_none() {
            self.connections.values_mut().for_each(|it| it.connection.begin_stop(&self.shared));
        }
        let stop = self.shared.stop.get_or_insert(Stop { since, until });
        stop.until = stop.until.min(until);
        self.update_all(|_, _| {});
        self.shared.closures.flush(&mut self.shared.io);
    }

    /// The current figures.
    pub fn report(&self) -> Report {
        Report {
            counters: self.shared.counters,
            clients: self.clients(),
            buffer_bytes: self.shared.buffer_bytes,
            idle_sessions: self.shared.pool.len(),
            nodes: self.shared.cluster.report(),
        }
    }

    /// Applies an event to a connection and lets it proceed, if it still exists.
    fn update(&mut self, id: u64, event: impl FnOnce(&mut Connection, &mut Shared)) {
        let Some(entry) = self.connections.get_mut(&id) else { return };
        let (connection, shared) = (&mut entry.connection, &mut self.shared);
        event(connection, shared);
        connection.advance(shared);
        let is_over = connection.is_over();
        let (timer, bytes, is_listening) = match is_over {
            true => (Instant::NEVER, 0, false),
            false => (connection.deadline(shared), connection.bytes(), connection.is_listening()),
        };
        // Every reply postpones the deadline. A timer that fires too early is cheaper than moving it.
        if timer < entry.timer || entry.timer <= shared.now || is_over {
            self.timers.remove(&(std::mem::replace(&mut entry.timer, timer), id));
            self.timers.extend((timer != Instant::NEVER).then_some((timer, id)));
        }
        shared.buffer_bytes = shared.buffer_bytes + bytes - entry.bytes;
        let transient_bytes = if is_over { 0 } else { connection.transient_bytes(shared.now) };
        shared.transient_bytes += transient_bytes;
        shared.transient_bytes -= std::mem::replace(&mut entry.transient_bytes, transient_bytes);
        self.listeners =
            self.listeners + usize::from(is_listening) - usize::from(entry.is_listening);
        (entry.bytes, entry.is_listening) = (bytes, is_listening);
        if is_over {
            self.connections.remove(&id);
            if self.shared.stop.is_some() && self.connections.is_empty() {
                self.shared.closures.flush(&mut self.shared.io);
            }
            self.places.leave(id);
            if let Some(next) = self.places.promote(describe(&self.connections)) {
                let entry = self.connections.get_mut(&next).expect("it has a place");
                entry.connection.set_in_reserve(false);
            }
        }
    }

    fn update_all(&mut self, event: impl Fn(&mut Connection, &mut Shared)) {
        for id in self.connections.keys().copied().collect::<Vec<_>>() {
            self.update(id, &event);
        }
    }

    /// Lets every connection react if a node's condition, or the cluster's lineage, has changed.
    fn follow_cluster(&mut self) {
        match self.shared.cluster.take_change() {
            cluster::Change::None => {}
            cluster::Change::Nodes => self.update_all(|_, _| {}),
            cluster::Change::Lineage => {
                self.shared.pool.clear();
                self.update_all(|connection, shared| connection.change_cluster(shared));
            }
        }
    }

    fn enforce_buffer_limit(&mut self) {
        while self.shared.buffer_bytes > self.shared.settings.max_buffer_bytes {
            let largest = self.connections.iter().max_by_key(|(_, entry)| entry.bytes);
            let (&id, entry) = largest.expect("the bytes belong to connections");
            if entry.connection.is_settling() {
                return;
            }
            let cause =
                "all connections together hold more than --max-buffer, and it holds the most";
            self.update(id, |connection, shared| connection.give_up(shared, cause));
        }
    }

    #[cold]
    fn recount(&mut self) {
        let (shared, entries) = (&self.shared, || self.connections.values());
        let sum = |term: fn(&Entry) -> usize| entries().map(|entry| term(entry)).sum::<usize>();
        self.places.recount(self.connections.len());
        recount::same("the size of the buffers", shared.buffer_bytes, sum(|it| it.bytes));
        recount::same("the transient bytes", shared.transient_bytes, sum(|it| it.transient_bytes));
        recount::same(
            "the listeners",
            self.listeners,
            sum(|it| it.connection.is_listening().into()),
        );
        let cached_bytes = sum(|it| it.connection.cached_key_bytes());
        recount::same("the size of the cached keys", shared.caches.total_bytes.get(), cached_bytes);
        let transfers = sum(|it| it.connection.has_large_transfer().into());
        recount::same("the large transfers", shared.large_transfers.len(), transfers);
        recount::same(
            "the claims",
            shared.pool.claims(),
            sum(|it| it.connection.has_claim().into()),
        );
        let timers = self.connections.iter().map(|(id, entry)| (entry.timer, *id));
        let timers = timers.filter(|(time, _)| *time != Instant::NEVER).collect();
        recount::same("the set of timers", &self.timers, &timers);
        let borrowed = entries().filter_map(|entry| entry.connection.session_id());
        let holders = recount::tally(borrowed.chain(shared.pool.session_ids()));
        recount::holds("each session has one holder", holders.values().all(|count| *count == 1));
        let items = holders.len() + sum(|it| 1 + it.connection.recount());
        self.recounts.done(items + cached_bytes / limits::PROXY_COMMAND_COST);
    }
}

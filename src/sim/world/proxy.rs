//! A simulated host that runs the unmodified [`Proxy`].
//!
//! In a run with a proxy, the clients, the visitors and the applications connect to it instead of a
//! node, and keep their checks. `faults/proxy.rs` adds its own faults to those of the script.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{Instant, ServerId};
use raftkv_proto::reply_decoder::Value;
use raftkv_proxy as proxy;
use raftkv_proxy::{Effect, Proxy, SocketId};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::link::Port;
use super::network::{Arrival, Host, StreamId};
use super::process::PendingInput;
use super::server::client_address;
use super::taps::Tap;
use super::{Event, World};
use crate::script::{Fault, Kind, Script, Settings};
use crate::workload::applications::Applications;

/// The value of [`Settings::sessions`] from which a proxy provides the sessions.
pub(crate) const PROXIED: u64 = 100;

/// What stands for the node of a client that is connected to the proxy.
pub(crate) const ANY_NODE: ServerId = ServerId::ZERO;

/// One seed in this many has a proxy, and one of those in [`CALM_IN`] has no other faults than the
/// proxy's.
const SEEDS: u64 = 12;
const SEEDS_AT: u64 = 10;
const CALM_IN: u64 = 3;

/// The sockets of each process of the proxy have owners in a range of this size.
const OWNERS: u64 = 1 << 24;

const SALT: u64 = 0x9207_5eed_9207_5eed;

pub(crate) fn is_proxied(settings: &Settings) -> bool {
    settings.sessions >= PROXIED
}

/// Whether a reply is the proxy's own, because no node has served the command in time.
pub(crate) fn is_timeout(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.contains("no node could serve")) || is_stop(reply)
}

/// Whether a reply is the proxy's own, because it had to exit.
pub(crate) fn is_stop(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.contains("the proxy has stopped"))
}

/// The node that has this client address.
pub(crate) fn node_at(address: &str) -> ServerId {
    let host = address.split(':').next().and_then(|host| host.rsplit('.').next());
    ServerId(host.and_then(|id| id.parse().ok()).expect("it is a simulated address"))
}

/// Gives some seeds a proxy. It runs last, because it removes what a proxy is not checked with.
pub(crate) fn configure(script: &mut Script) {
    let Script { seed, settings, faults } = script;
    if *seed % SEEDS != SEEDS_AT || settings.chaos_ms > 10_000 {
        return;
    }
    if (*seed / SEEDS).is_multiple_of(CALM_IN) {
        *settings = Settings {
            chaos_ms: 4000,
            clients: 1,
            snapshot_kib: settings.snapshot_kib,
            ..Settings::default()
        };
        faults.clear();
    } else if *seed / SEEDS % 5 == 2 {
        // The run ends with links that nothing has closed, to nodes that have restarted.
        let before_end = |ms, kind, a| Fault {
            at_ms: settings.chaos_ms.saturating_sub(ms),
            kind,
            a,
            b: 0,
            c: 0,
        };
        faults.retain(|fault| fault.at_ms + 1000 < settings.chaos_ms);
        faults.extend([
            before_end(1000, Kind::Heal, 0),
            before_end(1000, Kind::Start, 0),
            before_end(500, Kind::PowerLossAll, 0),
        ]);
    }
    settings.sessions = PROXIED;
    settings.transactions = 25 * u64::from(*seed / SEEDS % 4 == 1 && settings.visitors == 0);
    // The proxy would probe the sleeping nodes for hours.
    faults.retain(|fault: &Fault| fault.kind != Kind::Suspend);
}

/// Whether only the proxy has faults.
pub(crate) fn has_healthy_nodes(script: &Script) -> bool {
    let Settings { chaos_ms, clients, snapshot_kib, sessions, transactions, .. } = script.settings;
    let calm =
        Settings { chaos_ms, clients, snapshot_kib, sessions, transactions, ..Settings::default() };
    script.faults.is_empty() && script.settings == calm
}

/// Whether, in addition, it never loses its paths to all nodes, so that it must hide every fault.
pub(crate) fn is_calm(script: &Script) -> bool {
    has_healthy_nodes(script) && script.seed / SEEDS / CALM_IN % 3 != 2
}

pub(crate) struct ProxyHost {
    /// The process that accepts clients, and its predecessor while that stops, by their numbers.
    processes: BTreeMap<u64, Proxy>,
    pub(crate) settings: proxy::Settings,
    /// The connections that were still open when their process exited.
    forced: BTreeSet<u64>,
    pub(crate) streams: BTreeMap<SocketId, StreamId>,
    pub(crate) sockets: BTreeMap<StreamId, SocketId>,
    /// The output of the sockets whose node has not been reached yet.
    dialling: BTreeMap<SocketId, Vec<u8>>,
    /// The connections that links share.
    pub(crate) taps: BTreeMap<SocketId, Tap>,
    /// The output that a slow link, or a client that does not read, has not accepted.
    backlogs: BTreeMap<SocketId, Vec<u8>>,
    pub(crate) stuck_clients: BTreeSet<SocketId>,
    /// The node that the proxy has last opened a client's link to.
    pub(crate) busiest: ServerId,
    tick_at: Instant,
    /// What has arrived since it was paused, if it is.
    pub(crate) unread: Option<Vec<(StreamId, Arrival)>>,
    pub(crate) random: Xoshiro256PlusPlus,
}

impl ProxyHost {
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.processes.values().map(|proxy| proxy.report().buffer_bytes).sum()
    }

    fn newest(&self) -> u64 {
        self.processes.keys().next_back().copied().unwrap_or(0)
    }

    fn start_process(&mut self) {
        let number = self.newest() + 1;
        let settings = proxy::Settings { secret: self.random.random(), ..self.settings.clone() };
        self.processes.insert(number, Proxy::with_owners_after(settings, number * OWNERS));
    }

    fn process_of(&mut self, socket: SocketId) -> Option<&mut Proxy> {
        self.processes.get_mut(&(socket.owner() / OWNERS))
    }

    /// How many nodes the newest process can use.
    pub(crate) fn usable_nodes(&self) -> usize {
        let nodes = self.processes[&self.newest()].report().nodes;
        nodes.iter().filter(|node| node.problem.is_none()).count()
    }

    /// Whether the socket's process has been told to stop.
    pub(crate) fn is_stopping(&self, socket: SocketId) -> bool {
        socket.owner() / OWNERS != self.newest()
    }

    /// Whether the socket belongs to a client's connection that the proxy has not finished with.
    pub(crate) fn has_connection(&self, socket: SocketId) -> bool {
        self.forced.contains(&socket.owner())
            || self.processes.values().any(|proxy| proxy.has_connection(socket))
    }
}

/// An event of the proxy's host.
pub(crate) enum ProxyEvent {
    Tick,
    Fault,
    Restore,
    Dial(SocketId, String),
    Refused(SocketId),
    /// The process with this number has used up the time for its stop.
    Exit(u64),
}

impl World {
    /// Starts a proxy with its faults and applications.
    pub(super) fn start_proxy(&mut self) {
        self.start_plain_proxy(!is_calm(&self.script));
        self.schedule(Duration::from_millis(500), Event::Proxy(ProxyEvent::Fault));
        self.start_applications();
        self.start_library();
    }

    pub(crate) fn start_plain_proxy(&mut self, may_time_out_early: bool) {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(self.script.seed ^ SALT);
        let nodes = (1..=self.script.settings.nodes).map(|id| client_address(ServerId(id), 0));
        let mut settings = proxy::Settings::new(nodes.collect());
        if may_time_out_early && random.random_bool(0.7) {
            settings.timeout = Duration::from_millis(random.random_range(100..600));
        }
        let (processes, forced, streams, sockets, dialling) = Default::default();
        let (taps, backlogs, stuck_clients) = Default::default();
        self.proxy = Some(ProxyHost {
            processes,
            settings,
            forced,
            streams,
            sockets,
            dialling,
            taps,
            backlogs,
            stuck_clients,
            busiest: ServerId(1),
            tick_at: self.now,
            unread: None,
            random,
        });
        self.proxy_host().start_process();
        self.applications = Some(Applications::new(&self.script));
        self.schedule(Duration::ZERO, Event::Proxy(ProxyEvent::Tick));
    }

    /// Stops the proxy and starts its successor, unless a restart is in progress.
    pub(crate) fn restart_proxy(&mut self) {
        let (now, host) = (self.now, self.proxy_host());
        if host.processes.len() > 1 {
            return;
        }
        let (number, timeout) = (host.newest(), host.settings.timeout);
        host.processes.values_mut().for_each(|proxy| proxy.stop(now, timeout));
        host.start_process();
        self.count_fault("proxy-restart");
        self.schedule(timeout + limits::PROXY_STOP_GRACE, Event::Proxy(ProxyEvent::Exit(number)));
    }

    fn exit_proxy(&mut self, number: u64) {
        let host = self.proxy_host();
        let Some(proxy) = host.processes.remove(&number) else { return };
        let sockets = host.streams.keys().chain(host.dialling.keys()).copied();
        let sockets: Vec<_> = sockets.filter(|it| it.owner() / OWNERS == number).collect();
        // A connection that is still cancelling a pop may have no socket.
        let owners =
            (1..=proxy.report().counters.connections + 1000).map(|it| number * OWNERS + it);
        host.forced
            .extend(owners.filter(|it| proxy.has_connection(SocketId(it * SocketId::FIRST))));
        sockets.into_iter().for_each(|socket| self.execute_proxy_effect(Effect::Close(socket)));
    }

    pub(crate) fn proxy_host(&mut self) -> &mut ProxyHost {
        self.proxy.as_mut().expect("this run has a proxy")
    }

    /// Connects a client to the proxy.
    pub(crate) fn connect_to_proxy(&mut self, client: Host) -> (StreamId, SocketId) {
        let stream = self.network.connect(client, Host::Proxy);
        let (now, host) = (self.now, self.proxy_host());
        let socket = host.processes.values_mut().next_back().expect("one is running").accept(now);
        host.streams.insert(socket, stream);
        host.sockets.insert(stream, socket);
        (stream, socket)
    }

    /// Ends a pause. Like the real driver, it sees every close before it reads, and reads those first.
    pub(crate) fn resume_proxy(&mut self) {
        let (now, host) = (self.now, self.proxy_host());
        let mut unread = host.unread.take().unwrap_or_default();
        let ends = unread.iter().filter(|(_, what)| !matches!(what, Arrival::Bytes(_)));
        let closed: BTreeSet<StreamId> = ends.map(|(stream, _)| *stream).collect();
        for socket in Vec::from_iter(closed.iter().filter_map(|it| host.sockets.get(it).copied())) {
            host.process_of(socket)
                .into_iter()
                .filter(|_| socket.is_client())
                .for_each(|it| it.closing(now, socket));
        }
        unread.sort_by_key(|(stream, _)| !closed.contains(stream));
        unread.into_iter().for_each(|(stream, what)| self.proxy_receives(stream, what));
        self.proxy_host().tick_at = now;
        self.handle_proxy_event(ProxyEvent::Tick);
    }

    pub(super) fn proxy_receives(&mut self, stream: StreamId, what: Arrival) {
        let now = self.now;
        if let Some(unread) = &mut self.proxy_host().unread {
            return unread.push((stream, what));
        }
        let Some(socket) = self.proxy_host().sockets.get(&stream).copied() else { return };
        match self.proxy_host().taps.get_mut(&socket).map(|tap| tap.arrivals(&what)) {
            Some(arrivals) => {
                for (link, what) in arrivals {
                    self.observe_proxy_input(link, &what);
                    if matches!(what, Arrival::Closed) {
                        self.note_replaced_link();
                    }
                }
            }
            None => self.observe_proxy_input(socket, &what),
        }
        let proxy = self.proxy_host().process_of(socket).expect("its socket is open");
        match what {
            Arrival::Bytes(bytes) => proxy.receive(now, socket, &bytes),
            Arrival::Ended | Arrival::Closed => proxy.ended(now, socket),
        }
        self.execute_proxy_effects();
    }

    pub(super) fn handle_proxy_event(&mut self, event: ProxyEvent) {
        let now = self.now;
        match event {
            ProxyEvent::Tick
                if now < self.proxy_host().tick_at || self.proxy_host().unread.is_some() =>
            {
                return;
            }
            ProxyEvent::Tick => {
                self.proxy_host().tick_at = Instant::NEVER;
                self.proxy_host().processes.values_mut().for_each(|proxy| proxy.tick(now, now));
            }
            ProxyEvent::Dial(socket, address)
                if self.proxy_host().dialling.contains_key(&socket) =>
            {
                self.connect_proxy(socket, &address)
            }
            ProxyEvent::Dial(..) => {}
            ProxyEvent::Refused(socket) => {
                let process = self.proxy_host().process_of(socket);
                process.into_iter().for_each(|proxy| proxy.lost(now, socket, "refused"));
            }
            ProxyEvent::Fault if self.is_healing => {}
            ProxyEvent::Fault => self.disrupt_proxy(),
            ProxyEvent::Restore => self.restore_proxy_paths(),
            ProxyEvent::Exit(number) => self.exit_proxy(number),
        }
        self.execute_proxy_effects();
    }

    fn execute_proxy_effects(&mut self) {
        let (now, newest) = (self.now, self.proxy_host().newest());
        for number in [newest - 1, newest] {
            while let Some(proxy) = self.proxy_host().processes.get_mut(&number) {
                let (has_effects, mut effects) = (proxy.flush_links(), Vec::new());
                proxy.take_effects(&mut effects);
                let is_done = number != newest && proxy.clients() == 0;
                effects.into_iter().for_each(|effect| self.execute_proxy_effect(effect));
                if is_done {
                    self.exit_proxy(number);
                } else if !has_effects {
                    break;
                }
            }
        }
        let host = self.proxy_host();
        let deadline = host.processes.values().map(Proxy::deadline).fold(Instant::NEVER, Ord::min);
        let deadline = deadline.max(now);
        if deadline < host.tick_at {
            host.tick_at = deadline;
            self.schedule(deadline.since(now), Event::Proxy(ProxyEvent::Tick));
        }
    }

    /// The next node may be unable to rule out a change to a watched key.
    fn note_replaced_link(&mut self) {
        if !has_healthy_nodes(&self.script) {
            self.checkers.replaced.push((ANY_NODE, self.now));
        }
    }

    /// Shows the checks an effect, or what it means for each link if it concerns a shared connection.
    fn show_proxy_effect(&mut self, effect: &Effect) {
        let host = self.proxy_host();
        if let Effect::Connect(socket, address) = effect
            && host.process_of(*socket).is_some_and(|proxy| proxy.is_shared(*socket))
        {
            host.taps.insert(*socket, Tap::new(node_at(address)));
        }
        let tap = match effect {
            Effect::Send(socket, _) | Effect::Close(socket) | Effect::Reset(socket) => {
                host.taps.get_mut(socket)
            }
            _ => None,
        };
        let Some((node, effects)) = tap.map(|tap| (tap.node, tap.effects(effect))) else {
            return self.observe_proxy_effect(effect);
        };
        for effect in effects {
            self.observe_proxy_effect(&effect);
            match effect {
                Effect::Connect(..) => self.proxy_host().busiest = node,
                Effect::Close(_) => self.note_replaced_link(),
                _ => {}
            }
        }
    }

    fn execute_proxy_effect(&mut self, effect: Effect) {
        self.show_proxy_effect(&effect);
        let (now, host) = (self.now, self.proxy_host());
        match effect {
            Effect::Connect(socket, address) => self.connect_proxy(socket, &address),
            Effect::Send(socket, bytes) => self.send_from_proxy(socket, bytes.into()),
            Effect::CloseWrite(socket) => {
                let Some(stream) = host.streams.get(&socket).copied() else { return };
                self.network.end_sending(now, stream, usize::from(socket.is_client()));
            }
            // A reset cannot recall the packets that have left, so they all still arrive.
            Effect::Close(socket) | Effect::Reset(socket) => {
                host.dialling.remove(&socket);
                host.taps.remove(&socket);
                host.backlogs.remove(&socket);
                let Some(stream) = host.streams.remove(&socket) else { return };
                host.sockets.remove(&stream);
                self.network.close(now, stream, usize::from(socket.is_client()));
                if !socket.is_client() {
                    self.note_replaced_link();
                }
            }
            Effect::Log(_, text) => self.trace(|| format!("proxy: {text}")),
        }
    }

    fn connect_proxy(&mut self, socket: SocketId, address: &str) {
        let id = node_at(address);
        let (here, there) = (Host::Proxy, Host::Server(id));
        if !self.network.passes(here, there) || !self.network.passes(there, here) {
            // The kernel repeats its SYN. Output waits for the connection.
            self.proxy_host().dialling.entry(socket).or_default();
            let again = ProxyEvent::Dial(socket, address.to_owned());
            return self.schedule(Duration::from_secs(1), Event::Proxy(again));
        }
        let output = self.proxy_host().dialling.remove(&socket);
        // An operator can add a member for which no machine exists.
        if !self.servers.contains_key(&id) || self.node(id).is_none() {
            let delay = self.network.draw_delay();
            return self.schedule(delay, Event::Proxy(ProxyEvent::Refused(socket)));
        }
        let stream = self.network.connect(here, there);
        self.deliver(id, PendingInput::Accepted(stream, Port::Client));
        let host = self.proxy_host();
        host.streams.insert(socket, stream);
        host.sockets.insert(stream, socket);
        output.into_iter().for_each(|output| self.send_from_proxy(socket, output.into()));
    }

    /// Some sends to a node are split, and their second part is late.
    fn send_from_proxy(&mut self, socket: SocketId, mut bytes: Bytes) {
        let now = self.now;
        let is_slow = self.network.proxy_rate.is_some() && !socket.is_client();
        let ProxyHost { streams, dialling, backlogs, stuck_clients, random, .. } =
            self.proxy_host();
        if let Some(output) = dialling.get_mut(&socket) {
            return output.extend_from_slice(&bytes);
        }
        let Some(stream) = streams.get(&socket).copied() else { return };
        if is_slow || stuck_clients.contains(&socket) {
            backlogs.entry(socket).or_default().extend_from_slice(&bytes);
            return self.write_backlog(socket, stream);
        }
        if !socket.is_client() && random.random_bool(0.3) {
            let first = bytes.split_to(random.random_range(0..bytes.len()));
            let delay = Duration::from_micros(random.random_range(0..5000));
            self.network.send(now, stream, 0, first);
            self.network.hold_up(now.after(delay), stream, 0);
        }
        self.network.send(now, stream, usize::from(socket.is_client()), bytes);
    }

    /// Writes what the kernel accepts of a socket's backlog, and tells the proxy of the rest.
    fn write_backlog(&mut self, socket: SocketId, stream: StreamId) {
        let space = if socket.is_client() { 0 } else { self.network.shared_space(stream, 0) };
        let (now, host) = (self.now, self.proxy_host());
        let Some(backlog) = host.backlogs.get_mut(&socket) else { return };
        let sent = Bytes::from_iter(backlog.drain(..space.min(backlog.len())));
        let left = backlog.len();
        host.process_of(socket).into_iter().for_each(|it| it.set_backlog(now, socket, left));
        if !sent.is_empty() {
            self.network.send(now, stream, 0, sent);
        }
        self.network.await_writable(stream, 0);
    }

    /// A slow link has delivered some of the proxy's output.
    pub(super) fn continue_proxy_output(&mut self, stream: StreamId) {
        if let Some(socket) = self.proxy_host().sockets.get(&stream).copied() {
            self.write_backlog(socket, stream);
            self.execute_proxy_effects();
        }
    }
}

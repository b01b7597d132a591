//! A simulated host that runs the unmodified [`Proxy`], and the faults of its connections.
//!
//! In a run with a proxy, the clients, the visitors and the applications connect to it instead of a
//! node, and keep their checks. Besides the faults of the script, its links are reset in the middle
//! of their data, and its path to a node is cut in one or both directions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::link::Port;
use super::network::{Arrival, Host, StreamId};
use super::process::PendingInput;
use super::server::client_address;
use super::{Event, World};
use crate::proto::reply_decoder::Value;
use crate::proxy::{self, Effect, Proxy, SocketId};
use crate::sim::script::{Fault, Kind, Script, Settings};
use crate::sim::workload::applications::Applications;
use crate::types::{Instant, ServerId};

/// The value of [`Settings::sessions`] from which a proxy provides the sessions.
pub(crate) const PROXIED: u64 = 100;

/// What stands for the node of a client that is connected to the proxy.
pub(crate) const ANY_NODE: ServerId = ServerId::ZERO;

/// One seed in this many has a proxy, and one of those in [`CALM_IN`] has no other faults than the
/// proxy's.
const SEEDS: u64 = 12;
const SEEDS_AT: u64 = 10;
const CALM_IN: u64 = 3;

const SALT: u64 = 0x9207_5eed_9207_5eed;

pub(crate) fn is_proxied(settings: &Settings) -> bool {
    settings.sessions >= PROXIED
}

/// Whether a reply is the proxy's own, because no node has served the command in time.
pub(crate) fn is_timeout(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.contains("no node could serve"))
}

/// Gives some seeds a proxy. It runs last, because it removes what a proxy is not checked with.
pub(crate) fn configure(script: &mut Script) {
    let Script { seed, settings, faults } = script;
    if *seed % SEEDS != SEEDS_AT || settings.chaos_ms > 10_000 || settings.upgrades > 0 {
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

/// Whether only one link or path of the proxy fails at a time, so that it must hide every fault.
pub(crate) fn is_calm(script: &Script) -> bool {
    let Settings { chaos_ms, clients, snapshot_kib, sessions, transactions, .. } = script.settings;
    let calm =
        Settings { chaos_ms, clients, snapshot_kib, sessions, transactions, ..Settings::default() };
    script.faults.is_empty() && script.settings == calm
}

pub(crate) struct ProxyHost {
    pub proxy: Proxy,
    pub timeout: Duration,
    streams: BTreeMap<SocketId, StreamId>,
    sockets: BTreeMap<StreamId, SocketId>,
    /// The output of the sockets whose node has not been reached yet.
    dialling: BTreeMap<SocketId, Vec<u8>>,
    /// The node that the proxy has last opened a client's link to.
    busiest: ServerId,
    tick_at: Instant,
    random: Xoshiro256PlusPlus,
}

/// An event of the proxy's host.
pub(crate) enum ProxyEvent {
    Tick,
    Fault,
    Restore,
    Dial(SocketId, String),
    Refused(SocketId),
}

impl World {
    pub(super) fn start_proxy(&mut self) {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(self.script.seed ^ SALT);
        let nodes = (1..=self.script.settings.nodes).map(|id| client_address(ServerId(id), 0));
        let mut settings = proxy::Settings::new(nodes.collect());
        if !is_calm(&self.script) && random.random_bool(0.7) {
            settings.timeout = Duration::from_millis(random.random_range(100..600));
        }
        let ((streams, sockets, dialling), timeout) = (Default::default(), settings.timeout);
        let (busiest, tick_at) = (ServerId(1), self.now);
        self.proxy = Some(ProxyHost {
            proxy: Proxy::new(settings),
            timeout,
            streams,
            sockets,
            dialling,
            busiest,
            tick_at,
            random,
        });
        self.applications = Some(Applications::new(&self.script));
        self.schedule(Duration::ZERO, Event::Proxy(ProxyEvent::Tick));
        self.schedule(Duration::from_millis(500), Event::Proxy(ProxyEvent::Fault));
        self.start_applications();
    }

    pub(crate) fn proxy_host(&mut self) -> &mut ProxyHost {
        self.proxy.as_mut().expect("this run has a proxy")
    }

    /// Connects a client to the proxy.
    pub(crate) fn connect_to_proxy(&mut self, client: Host) -> (StreamId, SocketId) {
        let stream = self.network.connect(client, Host::Proxy);
        let host = self.proxy_host();
        let socket = host.proxy.accept();
        host.streams.insert(socket, stream);
        host.sockets.insert(stream, socket);
        (stream, socket)
    }

    pub(super) fn proxy_receives(&mut self, stream: StreamId, what: Arrival) {
        let now = self.now;
        let Some(socket) = self.proxy_host().sockets.get(&stream).copied() else { return };
        self.observe_proxy_input(socket, &what);
        let proxy = &mut self.proxy_host().proxy;
        match what {
            Arrival::Bytes(bytes) => proxy.receive(now, socket, &bytes),
            Arrival::Closed => proxy.ended(now, socket),
        }
        self.execute_proxy_effects();
    }

    pub(super) fn handle_proxy_event(&mut self, event: ProxyEvent) {
        let now = self.now;
        match event {
            ProxyEvent::Tick if now < self.proxy_host().tick_at => return,
            ProxyEvent::Tick => {
                self.proxy_host().tick_at = Instant::NEVER;
                self.proxy_host().proxy.tick(now, now);
            }
            ProxyEvent::Dial(socket, address)
                if self.proxy_host().dialling.contains_key(&socket) =>
            {
                self.connect_proxy(socket, &address)
            }
            ProxyEvent::Dial(..) => {}
            ProxyEvent::Refused(socket) => self.proxy_host().proxy.lost(now, socket, "refused"),
            ProxyEvent::Fault if self.is_healing => {}
            ProxyEvent::Fault => self.disrupt_proxy(),
            ProxyEvent::Restore => {
                self.network.proxy_cuts.clear();
                self.network.release(now);
            }
        }
        self.execute_proxy_effects();
    }

    /// Resets the links to the node in use, or cuts the path to it, and schedules the next fault.
    fn disrupt_proxy(&mut self) {
        let (now, is_calm, ids) = (self.now, is_calm(&self.script), self.ids());
        let ProxyHost { random, busiest, .. } = self.proxy_host();
        let (node, kind, lasts) =
            (*busiest, random.random_range(0..6), random.random_range(100..900));
        let pause = Duration::from_millis(random.random_range(20..400));
        let is_total = !is_calm && random.random_bool(0.25);
        if kind < 2 {
            self.count_fault("proxy-reset");
            self.network.reset_proxy(now, node);
            return self.schedule(pause, Event::Proxy(ProxyEvent::Fault));
        }
        self.count_fault("proxy-cut");
        for node in ids.into_iter().filter(|id| *id == node || is_total) {
            // Most cuts lose only replies, so that the commands still run.
            self.network.proxy_cuts.insert((Host::Server(node), Host::Proxy));
            self.network
                .proxy_cuts
                .extend((kind == 2).then_some((Host::Proxy, Host::Server(node))));
        }
        let lasts = Duration::from_millis(lasts);
        self.schedule(lasts, Event::Proxy(ProxyEvent::Restore));
        self.schedule(lasts + pause, Event::Proxy(ProxyEvent::Fault));
    }

    fn execute_proxy_effects(&mut self) {
        let (now, mut effects) = (self.now, Vec::new());
        self.proxy_host().proxy.take_effects(&mut effects);
        for effect in effects {
            self.observe_proxy_effect(&effect);
            match effect {
                Effect::Connect(socket, address) => self.connect_proxy(socket, &address),
                Effect::Send(socket, bytes) => self.send_from_proxy(socket, bytes.into()),
                // The simulated network has no half-closed connections.
                Effect::CloseWrite(socket) => {
                    self.schedule(Duration::ZERO, Event::Proxy(ProxyEvent::Refused(socket)))
                }
                Effect::Close(socket) => {
                    self.proxy_host().dialling.remove(&socket);
                    let Some(stream) = self.proxy_host().streams.remove(&socket) else { continue };
                    self.proxy_host().sockets.remove(&stream);
                    self.network.close(now, stream, usize::from(socket.is_client()));
                    if !socket.is_client() {
                        // A lost link is a reason for a transaction under WATCH to abort.
                        self.checkers.replaced.push((ANY_NODE, now));
                    }
                }
                Effect::Log(_, text) | Effect::Exit(text) => {
                    self.trace(|| format!("proxy: {text}"))
                }
            }
        }
        let host = self.proxy_host();
        let deadline = host.proxy.deadline().max(now);
        if deadline < host.tick_at {
            host.tick_at = deadline;
            self.schedule(deadline.since(now), Event::Proxy(ProxyEvent::Tick));
        }
    }

    fn connect_proxy(&mut self, socket: SocketId, address: &str) {
        let host = address.split(':').next().and_then(|host| host.rsplit('.').next());
        let id = ServerId(host.and_then(|id| id.parse().ok()).expect("it is a simulated address"));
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
        if host.proxy.has_connection(socket) {
            host.busiest = id;
        }
        output.into_iter().for_each(|output| self.send_from_proxy(socket, output.into()));
    }

    /// Some sends to a node are split, and their second part is late.
    fn send_from_proxy(&mut self, socket: SocketId, mut bytes: Bytes) {
        let now = self.now;
        let ProxyHost { streams, dialling, random, .. } = self.proxy_host();
        if let Some(output) = dialling.get_mut(&socket) {
            return output.extend_from_slice(&bytes);
        }
        let Some(stream) = streams.get(&socket).copied() else { return };
        if !socket.is_client() && random.random_bool(0.3) {
            let first = bytes.split_to(random.random_range(0..bytes.len()));
            let delay = Duration::from_micros(random.random_range(0..5000));
            self.network.send(now, stream, 0, first);
            self.network.hold_up(now.after(delay), stream, 0);
        }
        self.network.send(now, stream, usize::from(socket.is_client()), bytes);
    }
}

//! The simulated world: servers, network, disks, clocks and clients on one event queue.
//!
//! [`World::step`] executes the next event; pending messages trigger a server's turn ([`turns`]).
//! All randomness comes from the script's seed, so the same script produces the same trace.

pub(super) mod disk;
pub(super) mod drive;
pub(super) mod event_queue;
pub(super) mod lifecycle;
pub(super) mod link;
pub(super) mod media;
pub(super) mod network;
pub(super) mod process;
pub(super) mod proxy;
pub(super) mod server;
pub(super) mod sparse_file;
#[cfg(test)]
mod storage_tests;
mod taps;
pub(super) mod turns;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use disk::SimDisk;
use event_queue::EventQueue;
use link::Port;
use network::{Arrival, Host, Network, Plan, StreamId};
use process::{DialTarget, PendingInput};
use proxy::{ProxyEvent, ProxyHost};
use raftkv_base::limits;
use raftkv_base::limits::SmallSizes;
use raftkv_base::types::{Instant, ServerId};
use raftkv_config::{ClientConfig, NodeConfig, Overrides, Readmit, Settings};
use raftkv_node::{Node, Role};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use server::{Server, client_address, peer_address};

use super::checkers::clocks::ClockAgreement;
use super::checkers::history::Recorder;
use super::checkers::{Checkers, clocks};
use super::faults::targeted::ResponseLog;
use super::faults::upgrades;
use super::script::{Fault, Script};
use super::story::Story;
use super::workload::applications::Applications;
use super::workload::clients::Client;
use super::workload::etcd::EtcdClient;
use super::workload::library::Library;
use super::workload::misc_clients::Visitor;
use super::workload::operators::Request;
use super::workload::watchers::Watcher;

/// Where every simulated server keeps its data.
pub(super) const DIR: &str = "/data";
/// The WAL directory.
pub(super) const LOG: &str = "/data/log";
/// The snapshot directory.
pub(super) const SNAP: &str = "/data/snap";

/// The start time of a run, chosen to be far from any overflow.
pub(super) const BEGIN: Instant = Instant(1_000_000_000);

/// A scheduled event.
pub(super) enum Event {
    Arrive {
        stream: StreamId,
        end: usize,
        what: Arrival,
    },
    GiveUp {
        stream: StreamId,
        end: usize,
    },
    /// The kernel detects that the other end is gone.
    Silence {
        stream: StreamId,
        end: usize,
    },
    Dial {
        from: ServerId,
        target: DialTarget,
        life: u64,
    },
    Connected {
        from: ServerId,
        target: DialTarget,
        life: u64,
        stream: StreamId,
    },
    DialFailed {
        from: ServerId,
        target: DialTarget,
        life: u64,
    },
    Copy {
        from: ServerId,
        to: ServerId,
        frame: Bytes,
        is_late: bool,
    },
    Disk {
        server: ServerId,
        life: u64,
        number: u64,
    },
    Turn {
        server: ServerId,
    },
    Start {
        server: ServerId,
    },
    Client {
        client: usize,
    },
    TimeOut {
        client: usize,
        pipeline: u64,
    },
    Fault {
        place: usize,
    },
    Cut {
        from: ServerId,
        to: ServerId,
        is_cut: bool,
    },
    /// A client's network path is restored.
    ClientRestored {
        client: usize,
    },
    Visitor {
        visitor: usize,
    },
    VisitEnds {
        visitor: usize,
        pipeline: u64,
    },
    Watcher {
        watcher: usize,
    },
    WatchEnds {
        watcher: usize,
        watch: u64,
    },
    EtcdClient {
        number: usize,
    },
    Proxy(ProxyEvent),
    /// The packets of a connection are no longer lost.
    LinkRestored {
        stream: StreamId,
    },
    /// The client that runs the failover machine acts.
    Library,
    Application {
        application: usize,
    },
    /// An operator polls for the reply to a request.
    Operator {
        request: usize,
    },
    /// A follow-up fault scheduled by an earlier one.
    Inject {
        fault: Fault,
    },
    /// The loss of state that a node was stopped for.
    LoseState {
        fault: Fault,
    },
    /// A client resumes reading.
    Unstick {
        server: ServerId,
        stream: StreamId,
    },
}

/// The complete state of a simulation.
pub struct World {
    /// The true simulated time. Nodes see only their own clocks.
    pub(crate) now: Instant,
    pub(super) script: Script,
    pub(super) servers: BTreeMap<ServerId, Server>,
    pub(super) network: Network,
    pub(super) response_log: ResponseLog,
    pub(super) clients: Vec<Client>,
    pub(super) watchers: Vec<Watcher>,
    pub(super) etcd_clients: Vec<EtcdClient>,
    pub(super) visitors: Vec<Visitor>,
    pub(super) proxy: Option<ProxyHost>,
    pub(super) library: Option<Library>,
    pub(super) applications: Option<Applications>,
    pub(super) recorder: Recorder,
    pub(super) clock_agreement: ClockAgreement,
    /// The operators' requests.
    pub(super) requests: Vec<Request>,
    pub(super) checkers: Checkers,
    pub(super) random: Xoshiro256PlusPlus,
    pub(super) story: Story,
    pub(super) is_healing: bool,
    /// How many clients have vanished, together with the proxy and the operators. Later ones work.
    removed_clients: Option<usize>,
    pub(super) fault_counts: BTreeMap<&'static str, u64>,
    event_queue: EventQueue,
    pub(super) config: Settings,
    trace_hash: u64,
    /// The time spent with all nodes suspended, which is free to simulate and tests little.
    pub(super) slept: Duration,
    /// The longest time to *convergence* so far, and its timeout.
    pub(super) convergence: (Duration, Duration),
    /// The end of the current suspension of all nodes.
    pub(super) sleeps_until: Instant,
    /// The membership may change in this run.
    pub(super) changes_members: bool,
    /// Operators have replaced all damaged disks.
    pub(super) is_repaired: bool,
    /// An operator has moved machines back and has yet to recheck their recorded addresses.
    pub(super) is_relocating: bool,
    /// An operator has used FORCE.
    pub(super) has_forced: bool,
    pub(crate) ledger: super::workload::queues::Ledger,
    pub(super) small_sizes: Option<SmallSizes>,
}

impl World {
    /// Starts the initial members and schedules the script's faults.
    pub fn new(script: &Script, is_tracing: bool) -> World {
        let settings = &script.settings;
        let mut random = Xoshiro256PlusPlus::seed_from_u64(script.seed);
        let mut fork = || Xoshiro256PlusPlus::seed_from_u64(random.random_range(0..=u64::MAX));
        let micros = Duration::from_micros;
        let delay = (micros(settings.delay_min_us), micros(settings.delay_max_us));
        let network = Network::new(fork(), delay, settings.loss_pm);
        let latency = (micros(settings.disk_min_us), micros(settings.disk_max_us));
        let clients =
            (0..settings.clients as usize).map(|n| Client::new(n, fork(), settings)).collect();
        let disks: Vec<SimDisk> =
            (0..settings.machines()).map(|_| SimDisk::new(fork(), latency)).collect();
        let mut world = World {
            now: BEGIN,
            script: script.clone(),
            servers: BTreeMap::new(),
            network,
            response_log: ResponseLog::new(script),
            clients,
            watchers: Watcher::all(script.seed, settings),
            etcd_clients: EtcdClient::all(script.seed, settings),
            ledger: Default::default(),
            visitors: Visitor::all(script.seed, settings),
            proxy: None,
            library: None,
            applications: None,
            requests: Vec::new(),
            recorder: Recorder::new(clocks::expiry_slack(script)),
            clock_agreement: ClockAgreement::new(script),
            checkers: Checkers::new(settings),
            random,
            story: Story::new(is_tracing),
            is_healing: false,
            removed_clients: None,
            fault_counts: BTreeMap::new(),
            event_queue: EventQueue::default(),
            config: config_of(script),
            trace_hash: 0xcbf2_9ce4_8422_2325,
            slept: Duration::ZERO,
            convergence: (Duration::ZERO, Duration::ZERO),
            sleeps_until: Instant::ZERO,
            changes_members: settings.spares > 0
                || settings.readmit > 0
                || settings.repair > 0
                || script.faults.iter().any(|fault| fault.kind.is_request()),
            is_repaired: false,
            is_relocating: false,
            has_forced: false,
            small_sizes: settings.has_small_sizes().then(SmallSizes::begin),
        };
        for (id, disk) in (1..).map(ServerId).zip(disks) {
            if settings.rough_disks > 0 {
                disk.roughen();
            }
            world.add_server(id, disk);
        }
        world.recorder.sessions_may_end = settings.visitors > 0;
        for client in 0..world.clients.len() {
            world.schedule(Duration::from_millis(1), Event::Client { client });
        }
        for watcher in 0..world.watchers.len() {
            world.schedule(Duration::from_millis(1), Event::Watcher { watcher });
        }
        for number in 0..world.etcd_clients.len() {
            world.schedule(Duration::from_millis(1), Event::EtcdClient { number });
        }
        for visitor in 0..world.visitors.len() {
            world.schedule(Duration::from_millis(1), Event::Visitor { visitor });
        }
        for (place, fault) in script.faults.iter().enumerate() {
            world.schedule(Duration::from_millis(fault.at_ms), Event::Fault { place });
        }
        for id in (1..=settings.nodes).map(ServerId) {
            world.start(id);
        }
        if proxy::is_proxied(settings) {
            world.start_proxy();
        }
        world
    }

    fn add_server(&mut self, id: ServerId, disk: SimDisk) {
        let bound = self.script.settings.skew_ppm as i64;
        let ppm = self.random.random_range(-bound..=bound);
        if ppm != 0 {
            self.count_fault("clock-skew");
        }
        let is_spare = id.0 > self.script.settings.nodes;
        let build = upgrades::first_build(&self.script.settings);
        let server = Server::new(disk, ppm, build, is_spare);
        self.servers.insert(id, server);
    }

    /// The ids of all nodes, running or not.
    pub fn ids(&self) -> Vec<ServerId> {
        self.servers.keys().copied().collect()
    }

    /// The node with this id, if it is running.
    pub fn node(&self, id: ServerId) -> Option<&Node> {
        self.servers[&id].process.as_ref().map(|process| &process.node)
    }

    pub(super) fn node_mut(&mut self, id: ServerId) -> Option<&mut Node> {
        self.servers.get_mut(&id)?.process.as_mut().map(|process| &mut process.node)
    }

    /// The ids of the running nodes.
    pub(crate) fn alive(&self) -> Vec<ServerId> {
        self.servers.iter().filter(|(_, s)| s.process.is_some()).map(|(id, _)| *id).collect()
    }

    /// The established leader with the highest term, if any.
    pub(crate) fn leader(&self) -> Option<ServerId> {
        let leads = |id: &ServerId| {
            self.node(*id)
                .is_some_and(|node| node.status().role == Role::Leader && node.raft().is_ready())
        };
        let term = |id: &ServerId| self.node(*id).map(|node| node.status().current_term);
        self.alive().into_iter().filter(leads).max_by_key(term)
    }

    /// A digest of the run so far. The same script produces the same hash on any machine.
    pub(crate) fn trace_hash(&self) -> u64 {
        self.trace_hash
    }

    pub(super) fn count_fault(&mut self, name: &'static str) {
        *self.fault_counts.entry(name).or_default() += 1;
    }

    pub(super) fn trace(&mut self, what: impl FnOnce() -> String) {
        self.story.tell(self.now, what);
    }

    pub(super) fn schedule(&mut self, delay: Duration, event: Event) {
        self.schedule_at(self.now.after(delay), event);
    }

    fn schedule_at(&mut self, at: Instant, event: Event) {
        self.event_queue.push(at.max(self.now), event);
    }

    pub(super) fn hash_into_trace(&mut self, word: u64) {
        self.trace_hash = (self.trace_hash ^ word).wrapping_mul(0x0000_0100_0000_01b3);
    }

    /// Executes the next event, or advances time to `until` if no event is due by then.
    pub(crate) fn step(&mut self, until: Instant) {
        let Some((at, event)) = self.event_queue.pop(until) else {
            self.now = self.now.max(until);
            return;
        };
        self.now = at;
        self.handle_event(event);
        self.schedule_network();
    }

    /// Runs for `duration` of simulated time.
    pub fn run_for(&mut self, duration: Duration) {
        let until = self.now.after(duration);
        while self.now < until {
            self.step(until);
        }
    }

    pub(super) fn schedule_network(&mut self) {
        for (host, stream) in self.network.take_writable() {
            match host {
                Host::Server(id) => self.deliver(id, PendingInput::Writable(stream)),
                Host::Proxy => self.continue_proxy_output(stream),
                _ => {}
            }
        }
        for plan in self.network.take_plans() {
            match plan {
                Plan::Arrive { at, stream, end, what } => {
                    self.schedule_at(at, Event::Arrive { stream, end, what });
                }
                Plan::GiveUp { at, stream, end } => {
                    self.schedule_at(at, Event::GiveUp { stream, end });
                }
            }
        }
    }

    /// Stops all clients for good, and resets their connections.
    pub(super) fn remove_clients(&mut self) {
        self.removed_clients = Some(self.clients.len());
        for id in self.alive() {
            let process = self.servers[&id].process.as_ref().expect("it is alive");
            for stream in process.client_streams() {
                self.deliver(id, PendingInput::Reset(stream));
            }
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Client { client } | Event::TimeOut { client, .. }
                if Some(client) < self.removed_clients => {}
            Event::Visitor { .. }
            | Event::VisitEnds { .. }
            | Event::Watcher { .. }
            | Event::WatchEnds { .. }
            | Event::EtcdClient { .. }
            | Event::Proxy(_)
            | Event::Library
            | Event::Application { .. }
            | Event::Operator { .. }
                if self.removed_clients.is_some() => {}
            Event::Turn { server } => {
                self.track_availability(server);
                let process = self.servers[&server].process.as_ref();
                let begins = process.is_some_and(|process| process.stage.is_none());
                self.turn(server);
                self.track_availability(server);
                self.track_clock(server, begins && self.servers[&server].last_turn == self.now);
                self.kill_after_parts(server);
            }
            Event::Arrive { stream, end, what } => {
                if let Some((host, what)) = self.network.arrive(stream, end, what) {
                    self.arrived(host, stream, what);
                }
            }
            Event::GiveUp { stream, end } => {
                if self.network.give_up(self.now, stream, end) {
                    self.give_up(stream, end);
                }
            }
            Event::Silence { stream, end } => {
                if self.network.is_alone(stream, end) {
                    self.give_up(stream, end);
                }
            }
            Event::Dial { from, target, life } => self.dial(from, target, life),
            Event::Connected { from, target, life, stream } => {
                if self.servers[&from].life == life {
                    self.deliver(from, PendingInput::Connected(target, stream));
                }
            }
            Event::DialFailed { from, target, life } if self.servers[&from].life == life => {
                self.deliver(from, PendingInput::DialFailed(target));
            }
            Event::DialFailed { .. } => {}
            Event::Copy { from, to, frame, is_late } => {
                self.count_fault(if is_late { "frame-hours-late" } else { "copied-frame" });
                self.copy_arrives(from, to, frame);
            }
            Event::Disk { server, life, number } => self.disk_done(server, life, number),
            Event::Start { server } => self.start(server),
            Event::Client { client } => self.client_acts(client),
            Event::TimeOut { client, pipeline } => self.client_times_out(client, pipeline),
            Event::Fault { place } => {
                if !self.is_healing {
                    self.inject_scripted(place);
                }
            }
            // Healing ends flapping. Leftover events must not affect partitions made after it.
            Event::Cut { .. } if self.is_healing => {}
            Event::Cut { from, to, is_cut } => {
                if is_cut {
                    self.network.cut.insert((from, to));
                } else if self.network.cut.remove(&(from, to)) {
                    self.network.release(self.now);
                }
            }
            Event::ClientRestored { client } => self.restore_client(client),
            Event::Visitor { visitor } => self.visitor_acts(visitor),
            Event::VisitEnds { visitor, pipeline } => self.visit_ends(visitor, pipeline),
            Event::Watcher { watcher } => self.watcher_acts(watcher),
            Event::WatchEnds { watcher, watch } => self.watcher_moves_on(watcher, watch),
            Event::EtcdClient { number } => self.etcd_client_acts(number),
            Event::Proxy(event) => self.handle_proxy_event(event),
            Event::LinkRestored { stream } => self.restore_link(stream),
            Event::Library => self.library_acts(),
            Event::Application { application } => self.application_acts(application),
            Event::Operator { request } => self.poll_request(request),
            Event::Inject { fault } => {
                if !self.is_healing {
                    self.inject(fault);
                }
            }
            Event::LoseState { fault } => self.lose_state(fault),
            Event::Unstick { server, stream } => {
                self.deliver(server, PendingInput::Unstuck(stream))
            }
        }
    }

    fn arrived(&mut self, host: Host, stream: StreamId, what: Arrival) {
        match (host, what) {
            (Host::Server(id), Arrival::Ended) => self.deliver(id, PendingInput::Ended(stream)),
            (_, Arrival::Ended) => {
                self.network.close(self.now, stream, 0);
                self.arrived(host, stream, Arrival::Closed);
            }
            (Host::Server(id), Arrival::Bytes(bytes)) => {
                self.deliver(id, PendingInput::Bytes(stream, bytes));
            }
            (Host::Server(id), Arrival::Closed) => self.deliver(id, PendingInput::Closed(stream)),
            (Host::Client(client), _) if Some(client) < self.removed_clients => {}
            (Host::Client(client), Arrival::Bytes(bytes)) => {
                self.client_receives(client, stream, &bytes);
            }
            (Host::Client(client), Arrival::Closed) => self.client_loses(client, stream),
            _ if self.removed_clients.is_some() => {}
            (Host::Watcher(watcher), Arrival::Bytes(bytes)) => {
                self.watcher_receives(watcher, stream, &bytes);
            }
            (Host::Watcher(watcher), Arrival::Closed) => self.watcher_loses(watcher, stream),
            (Host::Visitor(visitor), Arrival::Bytes(bytes)) => {
                self.visitor_receives(visitor, stream, &bytes);
            }
            (Host::Visitor(visitor), Arrival::Closed) => self.visitor_loses(visitor, stream),
            (Host::EtcdClient(number), Arrival::Bytes(bytes)) => {
                self.etcd_client_receives(number, stream, &bytes)
            }
            (Host::EtcdClient(number), Arrival::Closed) => self.etcd_client_loses(number, stream),
            (Host::Proxy, what) => self.proxy_receives(stream, what),
            (Host::Application(number), what) => self.application_receives(number, stream, what),
            (Host::Library, what) => self.library_receives(stream, what),
        }
    }

    /// Drops one end of a connection without notifying the other. A node at the other end detects
    /// that through TCP keepalive.
    pub(super) fn vanish(&mut self, stream: StreamId, end: usize) {
        self.network.vanish(stream, end);
        if matches!(self.network.host(stream, 1 - end), Some(Host::Server(_))) {
            self.schedule(2 * limits::PEER_SILENCE, Event::Silence { stream, end: 1 - end });
        }
    }

    pub(super) fn give_up(&mut self, stream: StreamId, end: usize) {
        let Some(host) = self.network.host(stream, end) else {
            return;
        };
        self.vanish(stream, end);
        self.count_fault("connection-given-up");
        self.arrived(host, stream, Arrival::Closed);
    }

    fn dial(&mut self, from: ServerId, target: DialTarget, life: u64) {
        if self.servers[&from].life != life {
            return;
        }
        let delay = self.network.draw_delay();
        let Some(to) = self.node_with_address(target.address()) else {
            return self.schedule(delay, Event::DialFailed { from, target, life });
        };
        let lives_at = self.network.node_at(to);
        let (here, there) = (Host::Server(from), Host::Server(lives_at));
        if lives_at == from {
            // A node that dials itself treats that as a failed dial.
            return self.schedule(delay, Event::DialFailed { from, target, life });
        }
        if !self.network.passes(here, there) || !self.network.passes(there, here) {
            return;
        }
        if lives_at != to {
            self.count_fault("misrouted-dial");
        }
        if self.servers[&lives_at].process.is_none() {
            self.schedule(delay, Event::DialFailed { from, target, life });
            return;
        }
        let stream = self.network.connect(here, there);
        self.deliver(lives_at, PendingInput::Accepted(stream, Port::Peer));
        self.schedule(delay, Event::Connected { from, target, life, stream });
    }

    /// The node whose machine currently has this address.
    fn node_with_address(&self, address: &str) -> Option<ServerId> {
        let (host, _) = address.split_once(':')?;
        let id = ServerId(host.rsplit('.').next()?.parse().ok()?);
        self.servers
            .get(&id)
            .filter(|server| server.addresses(id).iter().any(|own| own == address))
            .map(|_| id)
    }

    fn disk_done(&mut self, id: ServerId, life: u64, number: u64) {
        let server = &self.servers[&id];
        if server.life != life || !server.disk.finish(number) {
            return;
        }
        if server.disk.with(|state| state.has_crashed()) {
            return self.crash(id);
        }
        server.disk.with(|state| self.checkers.disk_completed(id, &state.media));
        self.hash_into_trace(self.now.0 ^ number);
        self.deliver(id, PendingInput::Disk);
    }

    /// Queues an input for a running node and wakes it.
    pub(super) fn deliver(&mut self, id: ServerId, pending: PendingInput) {
        let server = self.servers.get_mut(&id).expect("the node exists");
        if server.process.is_some() {
            server.pending.push(pending);
            self.wake(id, self.now);
        }
    }

    /// Schedules a turn at `at`, or as soon afterwards as the node is free.
    pub(super) fn wake(&mut self, id: ServerId, at: Instant) {
        let now = self.now;
        let server = self.servers.get_mut(&id).expect("the node exists");
        let at = at.max(now).max(server.busy_until).max(server.paused_until);
        if at == Instant::NEVER || server.turn_at.is_some_and(|planned| planned <= at) {
            return;
        }
        server.turn_at = Some(at);
        self.schedule_at(at, Event::Turn { server: id });
    }

    pub(super) fn schedule_disk(&mut self, id: ServerId) {
        let server = &self.servers[&id];
        let life = server.life;
        for (number, takes) in server.disk.take_fresh() {
            self.schedule(takes, Event::Disk { server: id, life, number });
        }
    }
}

fn config_of(script: &Script) -> Settings {
    let settings = &script.settings;
    let millis = Duration::from_millis;
    let mut config = Settings::parse("", &Overrides::default()).expect("the defaults are valid");
    config.cluster.nodes = (1..=settings.nodes)
        .map(|id| NodeConfig {
            id: ServerId(id),
            peer: peer_address(ServerId(id), 0),
            client: client_address(ServerId(id), 0),
            http: None,
        })
        .collect();
    // The simulated network has no TLS. A client asks for protected mode as a proxy does.
    config.auth.is_protected = false;
    if settings.readmit > 0 {
        config.cluster.readmit = Readmit::Auto;
    }
    config.raft.election_timeout =
        (millis(settings.election_min_ms), millis(settings.election_max_ms));
    config.raft.heartbeat = millis(settings.heartbeat_ms);
    config.client.request_timeout = millis(settings.request_timeout_ms);
    config.has_explicit_timeout =
        config.client.request_timeout != ClientConfig::default().request_timeout;
    config.raft.lease = settings.lease > 0;
    config.storage.segment_bytes = settings.segment_kib * 1024;
    if settings.turn_work > 0 {
        config.limits.turn_work = settings.turn_work;
    }
    if settings.snapshot_kib > 0 {
        config.storage.snapshot_log_bytes = settings.snapshot_kib * 1024;
    }
    config
}

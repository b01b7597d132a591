//! The simulated network: ordered streams of opaque bytes, and their failures.
//!
//! As with TCP, bytes in each direction arrive in order or not at all. A partitioned path holds
//! data until it heals or the sender's kernel drops the connection. The world schedules deliveries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raftkv_base::limits;
use raftkv_base::types::{Instant, ServerId};
use rand::RngExt;
use rand_xoshiro::Xoshiro256PlusPlus;

/// The most bytes that arrive at once over a link with a limited rate.
const SLOW_CHUNK_BYTES: usize = 64 * 1024;

/// The kernel's initial retransmission timeout.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// How long the proxy's kernel retransmits before it drops a connection.
const PROXY_PATIENCE: Duration = Duration::from_secs(30);

/// A connection's id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct StreamId(pub u64);

/// The owner of one end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Host {
    Server(ServerId),
    Client(usize),
    Watcher(usize),
    Visitor(usize),
    Proxy,
    Application(usize),
    Library,
    EtcdClient(usize),
}

/// What reaches an end of a connection.
#[derive(Clone, Debug)]
pub(crate) enum Arrival {
    Bytes(Bytes),
    /// The other end sends nothing more, but still receives. Only the proxy does this.
    Ended,
    /// The connection is gone.
    Closed,
}

/// An event for the world to schedule.
pub(crate) enum Plan {
    /// Data or a close arrives at this end.
    Arrive { at: Instant, stream: StreamId, end: usize, what: Arrival },
    /// The sender drops the connection if this lane is still blocked.
    GiveUp { at: Instant, stream: StreamId, end: usize },
}

#[derive(Default)]
struct Lane {
    last_arrival: Instant,
    held: Vec<Arrival>,
    held_since: Option<Instant>,
    in_flight: usize,
    /// The receiver is not reading, although the path works.
    is_stalled: bool,
    /// The packets of this connection are lost, although the path works.
    is_dropped: bool,
    /// The sender is waiting for the socket to become writable.
    is_awaited: bool,
    /// After a reset, the number of bytes that still arrive before the connection closes.
    left: Option<usize>,
}

struct Stream {
    hosts: [Host; 2],
    is_open: [bool; 2],
    lanes: [Lane; 2],
}

impl Stream {
    /// How long the sender at this end retransmits before it drops the connection.
    fn patience(&self, end: usize) -> Duration {
        if self.hosts[end] == Host::Proxy { PROXY_PATIENCE } else { limits::PEER_SILENCE }
    }
}

/// The network between all hosts.
pub(crate) struct Network {
    streams: BTreeMap<StreamId, Stream>,
    next_stream: u64,
    /// Blocked (sender, receiver) pairs.
    pub(crate) cut: BTreeSet<(ServerId, ServerId)>,
    /// Clients that cannot send, and clients that cannot receive.
    pub(crate) send_blocked: BTreeSet<usize>,
    pub(crate) receive_blocked: BTreeSet<usize>,
    /// Blocked (sender, receiver) pairs of the proxy and a node.
    pub(crate) proxy_cuts: BTreeSet<(Host, Host)>,
    /// Rate limits towards clients, in bytes per second.
    pub(crate) slow_clients: BTreeMap<usize, u64>,
    /// The same between the proxy and the nodes, in each direction.
    pub(crate) proxy_rate: Option<u64>,
    /// Machines without power.
    pub(crate) powered_off: BTreeSet<ServerId>,
    /// Maps a node to the other node that answers at its address.
    pub(crate) misrouted: BTreeMap<ServerId, ServerId>,
    /// Rate limits by (sender, receiver), in bytes per second.
    pub(crate) slow: BTreeMap<(ServerId, ServerId), u64>,
    pub(crate) delay: (Duration, Duration),
    pub(crate) loss_pm: u64,
    random: Xoshiro256PlusPlus,
    plans: Vec<Plan>,
    writable: Vec<(Host, StreamId)>,
    pub(crate) lost_segments: u64,
    pub(crate) half_frames: u64,
    pub(crate) slowed: u64,
}

impl Network {
    pub(crate) fn new(
        random: Xoshiro256PlusPlus,
        delay: (Duration, Duration),
        loss_pm: u64,
    ) -> Network {
        Network {
            streams: BTreeMap::new(),
            next_stream: 0,
            cut: BTreeSet::new(),
            send_blocked: BTreeSet::new(),
            receive_blocked: BTreeSet::new(),
            proxy_cuts: BTreeSet::new(),
            slow_clients: BTreeMap::new(),
            proxy_rate: None,
            powered_off: BTreeSet::new(),
            misrouted: BTreeMap::new(),
            slow: BTreeMap::new(),
            delay,
            loss_pm,
            random,
            plans: Vec::new(),
            writable: Vec::new(),
            lost_segments: 0,
            half_frames: 0,
            slowed: 0,
        }
    }

    /// The events to schedule since the last call.
    pub(crate) fn take_plans(&mut self) -> Vec<Plan> {
        std::mem::take(&mut self.plans)
    }

    /// The awaited connections that have become writable.
    pub(crate) fn take_writable(&mut self) -> Vec<(Host, StreamId)> {
        std::mem::take(&mut self.writable)
    }

    /// The bytes sent from this end that are still buffered or in flight.
    pub(crate) fn pending_bytes(&self, id: StreamId, end: usize) -> usize {
        let Some(lane) = self.streams.get(&id).map(|stream| &stream.lanes[end]) else {
            return 0;
        };
        let length = |what: &Arrival| match what {
            Arrival::Bytes(bytes) => bytes.len(),
            Arrival::Ended | Arrival::Closed => 0,
        };
        lane.in_flight + lane.held.iter().map(length).sum::<usize>()
    }

    /// How much the kernel accepts at this end of a proxy's connection. It fills only on a slow link.
    pub(crate) fn shared_space(&self, id: StreamId, end: usize) -> usize {
        match self.rate(id, end) {
            Some(_) => limits::CHANNEL_UNSENT_BYTES.saturating_sub(self.pending_bytes(id, end)),
            None => usize::MAX,
        }
    }

    /// Requests a notification when this end becomes writable. Returns false if no data is pending.
    pub(crate) fn await_writable(&mut self, id: StreamId, end: usize) -> bool {
        let waits = self.pending_bytes(id, end) > 0;
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.lanes[end].is_awaited = waits;
        }
        waits
    }

    /// Draws the network delay of one segment.
    pub(crate) fn draw_delay(&mut self) -> Duration {
        let (least, most) = self.delay;
        let nanos = least.as_nanos() as u64..=most.as_nanos() as u64;
        Duration::from_nanos(self.random.random_range(nanos))
    }

    /// Whether something sent now would arrive.
    pub(crate) fn passes(&self, from: Host, to: Host) -> bool {
        let is_powered_off =
            |host| matches!(host, Host::Server(id) if self.powered_off.contains(&id));
        let is_cut = match (from, to) {
            (Host::Server(from), Host::Server(to)) => self.cut.contains(&(from, to)),
            (Host::Client(client), _) => self.send_blocked.contains(&client),
            (_, Host::Client(client)) => self.receive_blocked.contains(&client),
            pair => self.proxy_cuts.contains(&pair),
        };
        !is_powered_off(from) && !is_powered_off(to) && !is_cut
    }

    /// Opens a connection, which is established at both ends immediately.
    pub(crate) fn connect(&mut self, from: Host, to: Host) -> StreamId {
        self.next_stream += 1;
        let id = StreamId(self.next_stream);
        let stream = Stream {
            hosts: [from, to],
            is_open: [true; 2],
            lanes: [Lane::default(), Lane::default()],
        };
        self.streams.insert(id, stream);
        id
    }

    /// The node that answers at the address of `id`.
    pub(crate) fn node_at(&self, id: ServerId) -> ServerId {
        self.misrouted.get(&id).copied().unwrap_or(id)
    }

    /// Delays all further data from this end until `until`.
    pub(crate) fn hold_up(&mut self, until: Instant, id: StreamId, end: usize) {
        if let Some(stream) = self.streams.get_mut(&id) {
            let lane = &mut stream.lanes[end];
            lane.last_arrival = lane.last_arrival.max(until);
        }
    }

    /// Stops delivering data from `from` to `to` on their current connections.
    pub(crate) fn stall(&mut self, from: ServerId, to: ServerId) -> bool {
        let mut injected = false;
        for stream in self.streams.values_mut() {
            for end in 0..2 {
                let hosts = (stream.hosts[end], stream.hosts[1 - end]);
                if hosts == (Host::Server(from), Host::Server(to)) {
                    stream.lanes[end].is_stalled = true;
                    injected = true;
                }
            }
        }
        injected
    }

    /// Resumes delivery on all stalled connections.
    pub(crate) fn resume_stalled(&mut self) {
        for stream in self.streams.values_mut() {
            stream.lanes.iter_mut().for_each(|lane| lane.is_stalled = false);
        }
    }

    /// Starts or stops losing the packets that one end of a connection sends.
    pub(crate) fn set_dropped(&mut self, id: StreamId, end: usize, is_dropped: bool) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.lanes[end].is_dropped = is_dropped;
        }
    }

    /// Delays the blocked data on the proxy's connections by up to as long again, as TCP's back-off
    /// does. Returns the connections, and when their data leaves.
    pub(crate) fn back_off(&mut self, now: Instant) -> Vec<(StreamId, Instant)> {
        let mut delayed = Vec::new();
        for (id, stream) in self.streams.iter_mut().filter(|(_, it)| it.hosts[0] == Host::Proxy) {
            for lane in &mut stream.lanes {
                let Some(since) = lane.held_since else { continue };
                let until = now.after(now.since(since) * self.random.random_range(0..=100) / 100);
                lane.last_arrival = lane.last_arrival.max(until);
                delayed.push((*id, until));
            }
        }
        delayed
    }

    /// Whether this end is open although the other end is gone.
    pub(crate) fn is_alone(&self, stream: StreamId, end: usize) -> bool {
        self.streams.get(&stream).is_some_and(|one| one.is_open[end] && !one.is_open[1 - end])
    }

    /// The owner of this end.
    pub(crate) fn host(&self, stream: StreamId, end: usize) -> Option<Host> {
        self.streams.get(&stream).map(|stream| stream.hosts[end])
    }

    /// Which end of the connection `host` holds.
    pub(crate) fn end_of(&self, stream: StreamId, host: Host) -> Option<usize> {
        self.streams.get(&stream)?.hosts.iter().position(|one| *one == host)
    }

    /// Sends bytes from one end.
    pub(crate) fn send(&mut self, now: Instant, id: StreamId, end: usize, mut bytes: Bytes) {
        // A slow link delivers the start of a large write long before its end.
        while bytes.len() > SLOW_CHUNK_BYTES && self.rate(id, end).is_some() {
            self.push(now, id, end, Arrival::Bytes(bytes.split_to(SLOW_CHUNK_BYTES)));
        }
        self.push(now, id, end, Arrival::Bytes(bytes));
    }

    /// Closes one end. The other end receives the data already sent, then the close.
    pub(crate) fn close(&mut self, now: Instant, id: StreamId, end: usize) {
        self.push(now, id, end, Arrival::Closed);
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.is_open[end] = false;
            if stream.is_open == [false; 2] {
                self.streams.remove(&id);
            }
        }
    }

    /// Closes the sending side of one end.
    pub(crate) fn end_sending(&mut self, now: Instant, id: StreamId, end: usize) {
        self.push(now, id, end, Arrival::Ended);
    }

    /// Drops one end without notifying the other, as in a power loss.
    pub(crate) fn vanish(&mut self, id: StreamId, end: usize) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.is_open[end] = false;
            stream.lanes[end].held.clear();
            stream.lanes[end].held_since = None;
            if stream.is_open == [false; 2] {
                self.streams.remove(&id);
            }
        }
    }

    /// Stops one end from receiving, without notifying the other. Data already sent still arrives.
    pub(crate) fn fall_silent(&mut self, id: StreamId, end: usize) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.lanes[1 - end].is_stalled = true;
        }
    }

    fn push(&mut self, now: Instant, id: StreamId, end: usize, what: Arrival) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        let (from, to) = (stream.hosts[end], stream.hosts[1 - end]);
        if !stream.is_open[end] {
            return;
        }
        let is_dropped = stream.lanes[end].is_dropped;
        if !stream.is_open[1 - end] && !is_dropped {
            // The other end is gone. Its kernel sends a reset, if the path allows.
            if self.passes(from, to) && self.passes(to, from) {
                let at = now.after(self.draw_delay()).after(self.draw_delay());
                let closed = Arrival::Closed;
                self.plans.push(Plan::Arrive { at, stream: id, end, what: closed });
                return;
            }
        }
        if !self.passes(from, to) || is_dropped || self.streams[&id].lanes[end].is_stalled {
            let stream = self.streams.get_mut(&id).expect("checked above");
            let at = now.after(stream.patience(end));
            let lane = &mut stream.lanes[end];
            lane.held.push(what);
            if lane.held_since.is_none() {
                lane.held_since = Some(now);
                self.plans.push(Plan::GiveUp { at, stream: id, end });
            }
            return;
        }
        self.fly(now, id, end, what);
    }

    /// The bytes per second that one end can send, if that is limited.
    fn rate(&self, id: StreamId, end: usize) -> Option<u64> {
        let hosts = self.streams.get(&id)?.hosts;
        match (hosts[end], hosts[1 - end]) {
            (Host::Server(from), Host::Server(to)) => self.slow.get(&(from, to)).copied(),
            (Host::Server(_), Host::Client(client)) => self.slow_clients.get(&client).copied(),
            (Host::Server(_), Host::Proxy) | (Host::Proxy, Host::Server(_)) => self.proxy_rate,
            _ => None,
        }
    }

    fn fly(&mut self, now: Instant, id: StreamId, end: usize, what: Arrival) {
        let rate = self.rate(id, end);
        let mut delay = self.draw_delay();
        if self.loss_pm > 0 && self.random.random_range(0..1000) < self.loss_pm {
            self.lost_segments += 1;
            delay += RETRANSMISSION;
        }
        let stream = self.streams.get_mut(&id).expect("checked by the caller");
        let lane = &mut stream.lanes[end];
        let length = match &what {
            Arrival::Bytes(bytes) => bytes.len(),
            Arrival::Ended | Arrival::Closed => 0,
        };
        let mut at = now.after(delay);
        if let Some(rate) = rate {
            self.slowed += 1;
            let takes = Duration::from_nanos(length as u64 * 1_000_000_000 / rate.max(1));
            at = at.max(lane.last_arrival).after(takes);
        }
        lane.in_flight += length;
        lane.last_arrival = at.max(lane.last_arrival);
        let at = lane.last_arrival;
        self.plans.push(Plan::Arrive { at, stream: id, end: 1 - end, what });
    }

    /// Processes a scheduled arrival at `end`. Returns what its host receives, if anything.
    pub(crate) fn arrive(
        &mut self,
        id: StreamId,
        end: usize,
        what: Arrival,
    ) -> Option<(Host, Arrival)> {
        let stream = self.streams.get_mut(&id)?;
        if !stream.is_open[end] {
            return None;
        }
        let host = stream.hosts[end];
        let lane = &mut stream.lanes[1 - end];
        let what = match (what, &mut lane.left) {
            (Arrival::Ended, None) => Arrival::Ended,
            (Arrival::Ended | Arrival::Closed, _) => Arrival::Closed,
            (Arrival::Bytes(bytes), None) => {
                lane.in_flight = lane.in_flight.saturating_sub(bytes.len());
                if std::mem::take(&mut lane.is_awaited) {
                    self.writable.push((stream.hosts[1 - end], id));
                }
                Arrival::Bytes(bytes)
            }
            (Arrival::Bytes(_), Some(0)) => Arrival::Closed,
            (Arrival::Bytes(bytes), Some(left)) => {
                let length = bytes.len().min(*left);
                *left -= length;
                if length < bytes.len() {
                    self.half_frames += 1;
                }
                Arrival::Bytes(bytes.slice(..length))
            }
        };
        if let Arrival::Closed = what {
            stream.is_open[end] = false;
            if stream.is_open == [false; 2] {
                self.streams.remove(&id);
            }
        }
        Some((host, what))
    }

    /// Returns whether a lane has been blocked for long enough that the sender's kernel drops the
    /// connection, and discards its data if so.
    pub(crate) fn give_up(&mut self, now: Instant, id: StreamId, end: usize) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else {
            return false;
        };
        let patience = stream.patience(end);
        let lane = &mut stream.lanes[end];
        let is_due = lane.held_since.is_some_and(|at| now.since(at) >= patience);
        if is_due {
            lane.held.clear();
            lane.held_since = None;
        }
        is_due
    }

    /// Sends the held data of every lane that is no longer blocked.
    pub(crate) fn release(&mut self, now: Instant) {
        let ids: Vec<StreamId> = self.streams.keys().copied().collect();
        for id in ids {
            for end in 0..2 {
                let Some(stream) = self.streams.get_mut(&id) else {
                    continue;
                };
                let (from, to) = (stream.hosts[end], stream.hosts[1 - end]);
                let is_dead = !stream.is_open[1 - end];
                let lane = &stream.lanes[end];
                let is_held = lane.held_since.is_some() && !lane.is_stalled && !lane.is_dropped;
                if !is_held || !self.passes(from, to) {
                    continue;
                }
                let stream = self.streams.get_mut(&id).expect("checked above");
                stream.lanes[end].held_since = None;
                let held = std::mem::take(&mut stream.lanes[end].held);
                if is_dead {
                    let at = now.after(self.draw_delay());
                    let what = Arrival::Closed;
                    self.plans.push(Plan::Arrive { at, stream: id, end, what });
                    continue;
                }
                for what in held {
                    self.fly(now, id, end, what);
                }
            }
        }
    }

    /// The connections that a host holds an open end of.
    pub(crate) fn of(&self, host: Host) -> Vec<(StreamId, usize)> {
        let held = self.streams.iter().filter_map(|(id, stream)| {
            let end = stream.hosts.iter().position(|one| *one == host)?;
            stream.is_open[end].then_some((*id, end))
        });
        held.collect()
    }

    /// Both ends of each peer connection whose backlog lasts beyond `until`.
    pub(crate) fn clogged(&self, until: Instant) -> Vec<(StreamId, usize)> {
        let is_clogged = |stream: &Stream| {
            let between_servers = stream.hosts.iter().all(|host| matches!(host, Host::Server(_)));
            between_servers && stream.lanes.iter().any(|lane| lane.last_arrival > until)
        };
        let clogged = self.streams.iter().filter(|(_, stream)| is_clogged(stream));
        clogged.flat_map(|(id, _)| [(*id, 0), (*id, 1)]).collect()
    }

    /// Resets the connections between two nodes, in the middle of the data in flight.
    pub(crate) fn reset(&mut self, now: Instant, a: ServerId, b: ServerId) -> bool {
        let pair = [Host::Server(a), Host::Server(b)];
        self.reset_all(now, |hosts| hosts.iter().all(|host| pair.contains(host)))
    }

    /// Resets a client's connections in the same way.
    pub(crate) fn reset_client(&mut self, now: Instant, client: Host) -> bool {
        self.reset_all(now, |hosts| hosts.contains(&client))
    }

    /// Resets the proxy's connections to a node in the same way.
    pub(crate) fn reset_proxy(&mut self, now: Instant, node: ServerId) -> bool {
        self.reset_all(now, |hosts| *hosts == [Host::Proxy, Host::Server(node)])
    }

    fn reset_all(&mut self, now: Instant, is_meant: impl Fn(&[Host; 2]) -> bool) -> bool {
        let meant = self.streams.iter().filter(|(_, stream)| is_meant(&stream.hosts));
        let ids: Vec<StreamId> = meant.map(|(id, _)| *id).collect();
        for id in &ids {
            for end in 0..2 {
                let stream = self.streams.get_mut(id).expect("checked above");
                let lane = &mut stream.lanes[end];
                let left = self.random.random_range(0..=lane.in_flight);
                lane.left = Some(lane.left.map_or(left, |before| before.min(left)));
                let at = lane.last_arrival.max(now);
                let what = Arrival::Closed;
                self.plans.push(Plan::Arrive { at, stream: *id, end: 1 - end, what });
            }
        }
        !ids.is_empty()
    }
}

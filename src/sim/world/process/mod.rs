//! A simulated server process around the unmodified `Node` and `Storage`.
//!
//! Turns follow `driver/turn.rs`, with message queues in place of sockets, and may pause between
//! stages. A process sees only its own server's clock.

mod channels;
mod foreign;
mod peers;
mod steps;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use channels::SharedLink;
use peers::{Dial, JoinProbe};
use raftkv_base::limits;
use raftkv_base::types::{
    Boot, ClientId, DiskSpace, Incarnation, Instant, LogIndex, LogSpace, ServerId, WallClock,
};
use raftkv_commands::reserve::{Place, Places, Source};
use raftkv_driver as driver;
use raftkv_driver::ledger::Ledger;
use raftkv_driver::turn;
use raftkv_kv::engine::work::Until;
use raftkv_node::diagnosis::limits::{CLIENT_BUFFERS, CLIENTS};
use raftkv_node::{ClientInfo, Effect, Facts, Input, Node, PeersStamp, Requests};
use raftkv_proto::channel_record::Signal;
use raftkv_proto::hello;
use raftkv_proto::hello::Hello;
use raftkv_proto::message::Packet;
use raftkv_proto::reply::Reply;
use raftkv_storage::{Storage, StorageError};

use super::link;
use super::link::{Channel, Conversation, PeerLink, Port};
use super::network::StreamId;

/// The target of a dial.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum DialTarget {
    /// A peer, at the address that the membership names.
    Peer(ServerId, String),
    /// Any node at this address, to ask for admission.
    Anyone(String),
}

impl DialTarget {
    pub(crate) fn address(&self) -> &str {
        match self {
            DialTarget::Peer(_, address) | DialTarget::Anyone(address) => address,
        }
    }
}

/// An input that has arrived since the process's last turn.
#[derive(Debug)]
pub(crate) enum PendingInput {
    /// An incoming connection.
    Accepted(StreamId, Port),
    /// A dial succeeded.
    Connected(DialTarget, StreamId),
    /// A dial failed or was refused.
    DialFailed(DialTarget),
    Bytes(StreamId, Bytes),
    /// A client has closed only its sending side.
    Ended(StreamId),
    Closed(StreamId),
    /// A client's connection has failed, so its unread input is lost.
    Reset(StreamId),
    /// A peer connection became writable.
    Writable(StreamId),
    /// A client stopped or resumed reading.
    Stuck(StreamId),
    Unstuck(StreamId),
    /// A delayed duplicate of a frame.
    Copy(Bytes),
    /// An input that a test passes directly to the node.
    Forged(Input),
    /// A disk operation completed.
    Disk,
    /// SIGTERM.
    Stop,
}

/// A network operation that a process requests. Outputs are executed in order.
#[derive(Debug)]
pub(crate) enum Output {
    Dial(DialTarget),
    Send(StreamId, Bytes),
    /// Like `Send`, for data that starts with a hello.
    Greet(StreamId, Bytes),
    Close(StreamId),
}

/// A point in a turn at which a process can pause.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// The poll has returned.
    Polled,
    /// All input has been read.
    Heard,
    /// The node has produced its effects.
    Decided,
}

/// A running server.
pub(crate) struct Process {
    pub(crate) node: Node,
    pub(crate) storage: Storage,
    own: ServerId,
    peers: BTreeMap<StreamId, PeerLink>,
    clients: BTreeMap<StreamId, Conversation>,
    shared: BTreeMap<StreamId, SharedLink>,
    by_client: BTreeMap<ClientId, StreamId>,
    pub(crate) ledger: Ledger,
    places: Places<StreamId>,
    slots: Vec<bool>,
    generation: u32,
    established: BTreeMap<ServerId, StreamId>,
    dials: BTreeMap<ServerId, Dial>,
    /// When each unconnected peer is first dialled; see `loop/peers.rs`.
    first_dials: BTreeMap<ServerId, Instant>,
    probes: Vec<JoinProbe>,
    /// Identifies the set of peers that `dials` was built from.
    peers_stamp: Option<PeersStamp>,
    lost: Vec<ServerId>,
    /// Readable peer connections.
    ready: Vec<StreamId>,
    /// The output limit per peer. Exceeding it closes the connection.
    pub(crate) peer_output_bytes: usize,
    /// The hello that it sends to clients of the framed protocol.
    host: Hello,
    gone: Vec<ClientId>,
    requests: Requests,
    /// This turn's effects.
    pub(crate) effects: Vec<Effect>,
    outputs: Vec<Output>,
    /// The stage at which its turn is paused.
    pub(crate) stage: Option<Stage>,
    /// The time last read in this turn, the current monotonic and wall clocks, and the poll's time.
    now: Instant,
    shown: Instant,
    wall: WallClock,
    looked_at: Instant,
    /// The inputs that the poll reported.
    inbox: Vec<PendingInput>,
    /// This turn had inputs or effects.
    pub(crate) is_busy: bool,
    /// The applied index before this turn.
    applied: LogIndex,
    /// The store's work counter at the start of this turn.
    worked: Until,
    /// The steps of this turn that remain before the process is killed.
    left: usize,
    /// The turn's disk write was submitted. False if the process died first.
    pub(crate) has_submitted: bool,
    /// The incarnations and boots seen in peers' hellos, for the world to record.
    pub(crate) met: Vec<(ServerId, (Incarnation, Boot))>,
    disk_ready: bool,
    log_space: LogSpace,
    observe_at: Instant,
    stop: Option<Instant>,
    /// A peer has seen a later boot of this directory.
    pub(crate) is_old_copy: bool,
    /// A client has sent `SHUTDOWN`. Only a fault stops a simulated process.
    pub(crate) is_asked_to_stop: bool,
    /// The client that is read first in the next turn.
    next_client: StreamId,
    /// Protocol errors are expected, because the script lets the network lose hellos.
    loses_hellos: bool,
    has_met_foreign_cluster: bool,
    /// The faults and events counted in this turn.
    pub(crate) fault_counts: Vec<(&'static str, u64)>,
}

impl Process {
    pub(crate) fn new(
        own: ServerId,
        node: Node,
        storage: Storage,
        now: Instant,
        loses_hellos: bool,
    ) -> Process {
        let host = Hello { role: hello::Role::Client, ..node.hello_to(ServerId::ZERO) };
        let mut process = Process {
            node,
            storage,
            own,
            peers: BTreeMap::new(),
            clients: BTreeMap::new(),
            shared: BTreeMap::new(),
            by_client: BTreeMap::new(),
            ledger: Ledger::default(),
            places: Places::new(0, u64::MAX),
            slots: Vec::new(),
            generation: 0,
            established: BTreeMap::new(),
            dials: BTreeMap::new(),
            first_dials: BTreeMap::new(),
            probes: Vec::new(),
            peers_stamp: None,
            lost: Vec::new(),
            ready: Vec::new(),
            peer_output_bytes: limits::PEER_OUTPUT_BYTES,
            host,
            gone: Vec::new(),
            requests: Requests::default(),
            effects: Vec::new(),
            outputs: Vec::new(),
            stage: None,
            now,
            shown: now,
            wall: WallClock::ZERO,
            looked_at: now,
            inbox: Vec::new(),
            is_busy: false,
            applied: LogIndex::ZERO,
            worked: Until::default(),
            left: usize::MAX,
            has_submitted: false,
            met: Vec::new(),
            disk_ready: true,
            log_space: DiskSpace::Ample.into(),
            observe_at: now,
            stop: None,
            is_old_copy: false,
            is_asked_to_stop: false,
            next_client: StreamId(0),
            loses_hellos,
            has_met_foreign_cluster: false,
            fault_counts: Vec::new(),
        };
        process.update_dials(now);
        process
    }

    /// Whether it has an established connection with `peer`.
    pub(crate) fn has_accepted(&self, peer: ServerId) -> bool {
        self.link_with(peer).is_some()
    }

    /// The established connection with `peer`, if any.
    pub(crate) fn link_with(&self, peer: ServerId) -> Option<StreamId> {
        self.established.get(&peer).copied()
    }

    /// Step 1 of a turn: the poll reports `pending` at time `now`.
    pub(crate) fn poll(&mut self, now: Instant, pending: Vec<PendingInput>) {
        self.is_busy = !pending.is_empty();
        self.applied = self.node.last_applied();
        self.worked = self.node.machine().store().work().until(0);
        (self.now, self.shown, self.looked_at) = (now, now, now);
        self.inbox = pending;
    }

    /// Whether the poll reported data from an established peer.
    pub(crate) fn has_peer_data(&self) -> bool {
        self.inbox
            .iter()
            .any(|one| matches!(one, PendingInput::Bytes(id, _) if self.is_established(*id)))
    }

    fn is_established(&self, stream: StreamId) -> bool {
        self.peers.get(&stream).is_some_and(|link| link.stage == link::Stage::Established)
    }

    /// Steps 2 and 3. The process may have paused since its poll: the time is now `now`, and
    /// `pending` has arrived meanwhile. It reads the new data on connections that the poll
    /// reported, and leaves the rest for the next poll.
    ///
    /// # Errors
    /// Returns a storage error, on which the process exits.
    pub(crate) fn read_inputs(
        &mut self,
        now: Instant,
        pending: &mut Vec<PendingInput>,
    ) -> Result<(), StorageError> {
        self.shown = now;
        if pending.is_empty() {
            return turn::poll_inputs(self);
        }
        let reported = self.inbox.iter().filter_map(|input| match input {
            PendingInput::Bytes(stream, _) | PendingInput::Accepted(stream, _) => Some(*stream),
            _ => None,
        });
        let read: BTreeSet<StreamId> = reported.collect();
        let readable = pending
            .extract_if(.., |one| matches!(one, PendingInput::Bytes(id, _) if read.contains(id)));
        self.inbox.extend(readable);
        turn::poll_inputs(self)
    }

    /// Steps 4 and 5; the effects are left in [`Process::effects`].
    pub(crate) fn process_inputs(&mut self, now: Instant, wall: WallClock) {
        (self.shown, self.wall) = (now, wall);
        turn::process_inputs(self);
    }

    /// Whether this turn read or changed the store, even in the middle of an entry.
    pub(crate) fn has_worked(&self) -> bool {
        self.node.machine().store().work().until(0) != self.worked
    }

    /// Whether this turn has applied anything.
    pub(crate) fn has_applied(&self) -> bool {
        self.node.last_applied() > self.applied
    }

    fn open(&mut self, now: Instant, input: PendingInput) -> Result<(), StorageError> {
        match input {
            PendingInput::Accepted(stream, Port::Peer) => {
                self.peers.insert(stream, PeerLink::new(None, now));
            }
            PendingInput::Accepted(stream, Port::Client) => self.admit_client(stream, None),
            PendingInput::Connected(target, stream) => self.connected(now, &target, stream),
            PendingInput::DialFailed(target) => self.handle_dial_failure(now, &target),
            PendingInput::Bytes(stream, bytes) if self.peers.contains_key(&stream) => {
                if let Some(link) = self.peers.get_mut(&stream) {
                    link.arrived(&bytes);
                }
                self.is_ready(stream);
            }
            PendingInput::Bytes(stream, bytes) if self.shared.contains_key(&stream) => {
                self.read_channels(now, stream, &bytes)
            }
            PendingInput::Bytes(stream, bytes) => {
                if let Some(client) = self.clients.get_mut(&stream) {
                    client.unread.extend_from_slice(&bytes);
                }
            }
            PendingInput::Ended(stream) => {
                self.clients.get_mut(&stream).into_iter().for_each(Conversation::end_input);
            }
            PendingInput::Closed(stream) => self.closed(stream),
            PendingInput::Reset(stream) => {
                self.close_shared(stream, Signal::Reset);
                self.forget_client(stream)
            }
            PendingInput::Writable(stream) => {
                if let Some(link) = self.peers.get_mut(&stream) {
                    link.waits_writable = false;
                }
            }
            PendingInput::Stuck(stream) | PendingInput::Unstuck(stream) => {
                let is_stuck = matches!(input, PendingInput::Stuck(_));
                if let Some(client) = self.clients.get_mut(&stream) {
                    client.is_stuck = is_stuck;
                }
            }
            PendingInput::Copy(frame) => {
                let packet = PeerLink::decode_alone(&frame);
                if self.established.contains_key(&packet.envelope.from) {
                    let incarnation = self.node.status().incarnation;
                    if packet.envelope.to_incarnation != incarnation {
                        self.fault_counts.push(("mail-for-another", 1));
                    }
                    self.handle(Input::Receive { packet });
                }
            }
            PendingInput::Forged(input) => self.handle(input),
            PendingInput::Disk => self.disk_ready = true,
            PendingInput::Stop => {
                self.stop = Some(now.after(limits::STOP_TIMEOUT));
                self.handle(Input::Stop);
            }
        }
        Ok(())
    }

    fn admit_client(&mut self, stream: StreamId, channel: Option<Channel>) {
        let slot = self.slots.iter().position(|used| !used).unwrap_or_else(|| {
            self.slots.push(false);
            self.slots.len() - 1
        });
        self.slots[slot] = true;
        self.generation += 1;
        let client = ClientId { slot: slot as u32, generation: self.generation };
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 50_000));
        let info = ClientInfo { id: self.generation.into(), address, local_address: address };
        self.fill_places();
        let place = self.places.admit(stream, Source::default(), |it| self.clients[&it].occupant());
        let mut conversation = Conversation::new(client, channel);
        conversation.set_in_reserve(place != Place::Ordinary);
        self.clients.insert(stream, conversation);
        self.by_client.insert(client, stream);
        self.handle(Input::ClientArrived { client, info });
        if let Place::Reserved { displaced } = place {
            self.handle(Input::Shortage { client, limit: &CLIENTS });
            displaced.into_iter().for_each(|other| self.cut_off(other));
        }
    }

    fn fill_places(&mut self) {
        self.places.limit = self.node.settings().limits.max_clients;
        while let Some(stream) = self.places.promote(|it| self.clients[&it].occupant()) {
            self.clients.get_mut(&stream).expect("it has a place").set_in_reserve(false);
        }
    }

    /// Handles a close by the other side. Data received before it is read first.
    fn closed(&mut self, stream: StreamId) {
        self.close_shared(stream, Signal::Close);
        if let Some(link) = self.peers.get_mut(&stream) {
            link.is_ended = true;
            self.is_ready(stream);
        }
        if let Some(client) = self.clients.get_mut(&stream) {
            client.is_finishing = true;
        }
    }

    fn forget_client(&mut self, stream: StreamId) {
        if let Some(mut client) = self.clients.remove(&stream) {
            client.cut_off(&mut self.ledger);
            if client.is_half_closed || client.channel.is_some() {
                self.close_stream(stream, client.channel);
            }
            self.by_client.remove(&client.id);
            self.places.leave(stream);
            self.gone.push(client.id);
        }
    }

    fn evict(&mut self, id: ClientId) {
        self.handle(Input::Shortage { client: id, limit: &CLIENT_BUFFERS });
        self.cut_off(self.by_client[&id]);
    }

    fn cut_off(&mut self, stream: StreamId) {
        let client = self.clients.get_mut(&stream).expect("it has an account");
        client.cut_off(&mut self.ledger);
        let channel = client.channel;
        self.fault_counts.push(("client-cut-off", 1));
        self.close_stream(stream, channel);
    }

    fn enforce_budget(&mut self) {
        while let Some(id) = self.ledger.next_eviction(self.clients.values().map(|it| &it.account))
        {
            self.evict(id);
        }
    }

    fn observe(&mut self, now: Instant) {
        self.observe_at = now.after(limits::OBSERVE_INTERVAL);
        self.places.recount(self.clients.len());
        self.ledger.recount(self.clients.values().map(|it| &it.account));
        let holds_up_others = |id| self.node.holds_up_others(id);
        let is_stalled =
            |it: &mut Conversation| it.account.check_stall(now, holds_up_others).then_some(it.id);
        let stalled: Vec<_> = self.clients.values_mut().filter_map(is_stalled).collect();
        stalled.into_iter().for_each(|id| self.evict(id));
        if self.log_space.is_starved() {
            self.storage.retry_allocation();
            self.disk_ready = true;
        }
        let facts = Facts { storage_engine: self.storage.engine().0, ..Facts::default() };
        self.handle(Input::Observed { facts });
    }

    /// Steps 6 and 7: executes the effects, submits one disk write and flushes the output.
    /// `frame_lost` decides whether a frame is dropped. With `dies_after`, the process dies after
    /// that many steps, where each effect, the disk write and each output count as one. Whatever it
    /// sent is available from [`Process::take_outputs`], even on failure.
    ///
    /// # Errors
    /// Returns a storage error, on which the process exits.
    pub(crate) fn execute_effects(
        &mut self,
        dies_after: Option<usize>,
        mut frame_lost: impl FnMut(&Packet, &[u8]) -> bool,
    ) -> Result<(), StorageError> {
        self.left = dies_after.unwrap_or(usize::MAX);
        self.has_submitted = false;
        self.ledger.follow(&self.node);
        let mut has_appended = false;
        for effect in std::mem::take(&mut self.effects) {
            if !self.survives_step() {
                return Ok(());
            }
            has_appended |= matches!(effect, Effect::Persist { .. });
            self.execute_effect(effect, &mut frame_lost)?;
        }
        turn::flush_outputs(self, !has_appended && self.node.raft().is_leader())
    }

    /// Consumes one step. Returns false if the process dies before it.
    fn survives_step(&mut self) -> bool {
        let survives_step = self.left > 0;
        self.left = self.left.saturating_sub(1);
        survives_step
    }

    fn execute_effect(
        &mut self,
        effect: Effect,
        frame_lost: &mut impl FnMut(&Packet, &[u8]) -> bool,
    ) -> Result<(), StorageError> {
        match effect {
            Effect::Persist { seq, write } => self.storage.append(seq, &write),
            Effect::Send { packet } => {
                let stream = self.established.get(&packet.envelope.to);
                let Some(link) = stream.and_then(|stream| self.peers.get_mut(stream)) else {
                    return Ok(());
                };
                let start = link.out.len();
                link.send(&packet);
                if frame_lost(&packet, &link.out[start..]) {
                    link.out.truncate(start);
                }
                if link.out.len() > self.peer_output_bytes {
                    let stream = self.established[&packet.envelope.to];
                    let lost = self.drop_link(self.now, stream, false);
                    self.lost.extend(lost);
                    self.fault_counts.push(("peer-overflow", 1));
                }
            }
            Effect::Reply { client, protocol, reply } => {
                if let Some(stream) = self.by_client.get(&client)
                    && let Some(conversation) = self.clients.get_mut(stream)
                {
                    conversation.answer(&mut self.ledger, protocol, reply);
                    self.enforce_budget();
                }
            }
            Effect::Push { client, bytes } => {
                if let Some(stream) = self.by_client.get(&client)
                    && let Some(conversation) = self.clients.get_mut(stream)
                {
                    conversation.push(&mut self.ledger, &bytes);
                    self.enforce_budget();
                }
            }
            Effect::Close { client } => {
                if let Some(stream) = self.by_client.get(&client)
                    && let Some(conversation) = self.clients.get_mut(stream)
                {
                    conversation.is_closing = true;
                }
            }
            effect => {
                driver::execute_effect(effect, &mut self.storage)?;
            }
        }
        Ok(())
    }

    /// The number of outputs since the last call of [`Process::take_outputs`].
    pub(crate) fn output_count(&self) -> usize {
        self.outputs.len()
    }

    /// The outputs since the last call.
    pub(crate) fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// The connections whose commands this turn has answered, other than by an error.
    pub(crate) fn answered(&self) -> impl Iterator<Item = StreamId> {
        self.effects.iter().filter_map(|effect| match effect {
            Effect::Reply { reply: Reply::Error(_), .. } => None,
            Effect::Reply { client, .. } => self.by_client.get(client).copied(),
            _ => None,
        })
    }

    /// Sets the free space in each peer connection's send buffer.
    pub(crate) fn set_send_space(&mut self, free_bytes: impl Fn(StreamId) -> usize) {
        for (stream, link) in &mut self.peers {
            link.send_space = free_bytes(*stream);
        }
    }

    /// The same for each shared connection.
    pub(crate) fn set_shared_space(&mut self, free_bytes: impl Fn(StreamId) -> usize) {
        self.shared.iter_mut().for_each(|(stream, link)| link.send_space = free_bytes(*stream));
    }

    pub(crate) fn client_streams(&self) -> Vec<StreamId> {
        self.clients.keys().chain(self.shared.keys()).copied().collect()
    }

    /// The connections that are waiting to become writable.
    pub(crate) fn waits_writable(&self) -> Vec<StreamId> {
        let peers = self.peers.iter().filter(|(_, link)| link.waits_writable).map(|(id, _)| *id);
        let shared = self.shared.iter().filter(|(_, link)| link.acceptor.channels.has_output());
        peers.chain(shared.map(|(id, _)| *id)).collect()
    }

    /// Whether it was asked to stop and is either ready to exit or past its deadline.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        self.stop.is_some_and(|latest| self.node.may_exit() || latest <= now)
    }

    /// Shuts down cleanly.
    ///
    /// # Errors
    /// Returns an error if closing the storage fails.
    pub(crate) fn close(self) -> Result<(), StorageError> {
        self.storage.close()
    }

    /// The time of its next turn if no input arrives.
    pub(crate) fn deadline(&self, now: Instant) -> Instant {
        let unread =
            self.clients.values().any(|it| it.wants_read() && it.allowance(&self.node, 0) > 0);
        if unread && self.node.accepts_requests()
            || !self.lost.is_empty()
            || self.storage.has_snapshot_event()
            || self.clients.values().any(|client| client.is_over() || client.is_awaited())
            || !self.ready.is_empty()
        {
            return now;
        }
        let dials = self.dials.iter().filter(|(id, _)| !self.established.contains_key(id));
        let dials = dials.filter_map(|(_, dial)| match dial {
            Dial { is_in_flight: true, deadline, .. } => Some(*deadline),
            Dial { stream: None, retry_at, .. } => Some(*retry_at),
            Dial { .. } => None,
        });
        let links = self.peers.values().map(|link| link.deadline);
        let probes = self.probes.iter().map(JoinProbe::deadline);
        let own = [
            self.node.deadline(now),
            self.storage.deadline(),
            self.observe_at,
            self.stop.unwrap_or(Instant::NEVER),
        ];
        dials.chain(probes).chain(links).chain(own).min().unwrap_or(Instant::NEVER)
    }

    pub(crate) fn handle(&mut self, input: Input) {
        self.node.handle(self.now, input, &mut self.effects);
    }
}

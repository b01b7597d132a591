//! All peer connections: one per pair of nodes, normally dialled by the smaller ID.
//!
//! Raft uses a closed connection as a failure detector, so the loss of an established connection is
//! reported to the caller immediately. Each outage of a peer is logged only once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use mio::event::Event;
use mio::net::TcpStream;
use mio::{Registry, Token};
use slab::Slab;

#[path = "join.rs"]
mod join;

use raftkv_base::limits;
use raftkv_base::types::{Instant, ServerId};
use raftkv_config::TlsMode;
use raftkv_driver::output::Spares;
use raftkv_driver::peers as rules;
use raftkv_driver::peers::PeerEvent;
use raftkv_node::{Peer, PeerTraffic};
use raftkv_proto::address::is_local;
use raftkv_proto::hello::{Hello, PeerRefusal};
use raftkv_proto::message::Packet;
use raftkv_proto::unready::OPT_OUT;
use raftkv_sys::sockets;

use self::join::JoinTarget;
use super::names::Names;
use super::peer::{Fault, PeerConnection, Stage};
use super::security::{HANDSHAKES_PER_TURN, Refusals};
use crate::tls::{NodeTls, Transport};

/// All connections to other nodes.
#[derive(Debug)]
pub(super) struct Peers {
    own: ServerId,
    slots: Slab<PeerConnection>,
    /// The token of slot 0.
    first_token: usize,
    /// The established connection of each peer.
    established: BTreeMap<ServerId, usize>,
    /// The peers that this node dials.
    dials: BTreeMap<ServerId, Dial>,
    /// When each disconnected peer is first dialled. This outlives `dials`, which changes with the
    /// leader; otherwise the larger ID's initial delay would restart each time.
    first_dials: BTreeMap<ServerId, Instant>,
    names: Names,
    /// The addresses through which this node tries to join.
    join_targets: Vec<JoinTarget>,
    /// Slots to be read, the longest waiting first.
    ready: VecDeque<usize>,
    /// Slots to be flushed at the turn's end.
    dirty: Vec<usize>,
    /// Peers whose connection ended outside of a read, to be reported to the node.
    lost: Vec<ServerId>,
    /// Peers that refused our last handshake. They reconnect several times a second, which is
    /// logged only once.
    refusing: BTreeSet<ServerId>,
    spares: Spares,
    /// Connections that were closed for a violation since the start.
    violations: u64,
    traffic: BTreeMap<ServerId, PeerTraffic>,
    tls: Option<Arc<NodeTls>>,
    /// Peers on other hosts must use TLS.
    is_protected: bool,
    refusals: Refusals,
}

/// A peer that this node dials.
#[derive(Debug)]
struct Dial {
    name: String,
    /// The slot of the connection or connection attempt.
    slot: Option<usize>,
    retry_at: Instant,
    /// Attempts that failed since the last success.
    failures: u32,
    /// Whether the current outage has been logged.
    failure_logged: bool,
}

impl Peers {
    pub(super) fn new(own: ServerId, first_token: usize) -> Peers {
        Peers {
            own,
            slots: Slab::new(),
            first_token,
            established: BTreeMap::new(),
            dials: BTreeMap::new(),
            first_dials: BTreeMap::new(),
            names: Names::default(),
            join_targets: Vec::new(),
            ready: VecDeque::new(),
            dirty: Vec::new(),
            lost: Vec::new(),
            refusing: BTreeSet::new(),
            spares: Spares::default(),
            violations: 0,
            tls: None,
            is_protected: true,
            refusals: Refusals::default(),
            traffic: BTreeMap::new(),
        }
    }

    /// Sets the peers that the node wants connections to. A new or changed address is resolved at
    /// once, even if this node does not dial it.
    pub(super) fn update(&mut self, peers: &[Peer], now: Instant) {
        let dialled = |peer: &&Peer| peer.dial;
        self.dials.retain(|id, _| peers.iter().filter(dialled).any(|peer| peer.id == *id));
        self.first_dials.retain(|id, _| peers.iter().any(|peer| peer.id == *id));
        self.traffic.retain(|id, _| peers.iter().any(|peer| peer.id == *id));
        let join_targets = &self.join_targets;
        self.names.retain(|name| {
            let is_join_target = join_targets.iter().any(|target| target.name == name);
            is_join_target || peers.iter().any(|peer| peer.address == name)
        });
        for peer in peers.iter().filter(|peer| !peer.address.is_empty()) {
            self.names.address(&peer.address, now);
        }
        for peer in peers.iter().filter(dialled) {
            let known = self.dials.get(&peer.id);
            if known.is_some_and(|dial| dial.name == peer.address) {
                continue;
            }
            let (slot, retry_at) = match known {
                Some(dial) => (dial.slot, Instant::ZERO),
                None => (None, self.first_dial(peer.id, now)),
            };
            let dial = Dial {
                name: peer.address.clone(),
                slot,
                retry_at,
                failures: 0,
                failure_logged: false,
            };
            self.dials.insert(peer.id, dial);
        }
    }

    /// Shortens the backoff after a membership change, which may have made a refused node a member.
    pub(super) fn dial_soon(&mut self, now: Instant) {
        let soon = now.after(limits::DIAL_RETRY_MIN);
        for dial in self.dials.values_mut().filter(|dial| dial.failures > 0) {
            dial.retry_at = dial.retry_at.min(soon);
        }
    }

    fn first_dial(&mut self, peer: ServerId, now: Instant) -> Instant {
        let first = rules::first_dial(self.own, peer, now);
        match self.established.contains_key(&peer) {
            true => first,
            false => *self.first_dials.entry(peer).or_insert(first),
        }
    }

    /// Closes overdue connection attempts, and dials the disconnected peers that are due.
    pub(super) fn maintain(&mut self, registry: &Registry, now: Instant) {
        let overdue: Vec<usize> = self
            .slots
            .iter()
            .filter(|(_, connection)| connection.deadline <= now)
            .map(|(slot, _)| slot)
            .collect();
        for slot in overdue {
            let peer = self.close(slot, Fault::TimedOut, now);
            assert_eq!(peer, None, "an established connection has no deadline");
        }
        self.dial_join_targets(registry, now);
        // Skip peers that have dialled us in the meantime.
        let due: Vec<(ServerId, Option<SocketAddr>)> = self
            .dials
            .iter()
            .filter(|(_, dial)| dial.slot.is_none() && dial.retry_at <= now)
            .filter(|(id, _)| !self.established.contains_key(id))
            .map(|(id, dial)| (*id, self.names.address(&dial.name, now)))
            .collect();
        for (id, address) in due {
            match address {
                Some(address) => self.dial(id, address, registry, now),
                None => self.schedule_retry(id, false, now),
            }
        }
    }

    fn dial(&mut self, id: ServerId, address: SocketAddr, registry: &Registry, now: Instant) {
        let slot = self.slots.vacant_key();
        let token = Token(self.first_token + slot);
        let connection = self.connect(address, &self.dials[&id].name).and_then(|stream| {
            let mut connection = PeerConnection::new(stream, Some(id), now);
            connection.register(registry, token)?;
            Ok(connection)
        });
        match connection {
            Ok(connection) => {
                self.slots.insert(connection);
                self.dials.get_mut(&id).expect("the caller found it there").slot = Some(slot);
            }
            Err(error) => {
                self.names.dial_failed(&self.dials[&id].name);
                self.dial_failed(id, &Fault::Io(error), now);
            }
        }
    }

    /// Starts a connection to `address`, which `name` has resolved to.
    fn connect(&self, address: SocketAddr, name: &str) -> io::Result<Transport> {
        let tls = self.tls.as_ref().filter(|tls| tls.settings.peer >= TlsMode::Prefer);
        let tls = tls.and_then(|tls| tls.to_peers.as_ref());
        if self.is_protected && tls.is_none() && !is_local(address.ip()) {
            return Err(unverified_peer());
        }
        let stream = TcpStream::connect(address)?;
        sockets::tune_peer(&stream);
        Transport::dialled(stream, tls, name)
    }

    /// Schedules the next attempt.
    fn schedule_retry(&mut self, id: ServerId, is_non_member: bool, now: Instant) {
        if let Some(dial) = self.dials.get_mut(&id) {
            dial.slot = None;
            dial.retry_at = now.after(rules::dial_pause(dial.failures, is_non_member, now));
            dial.failures = dial.failures.saturating_add(1);
        }
    }

    fn dial_failed(&mut self, id: ServerId, fault: &Fault, now: Instant) {
        self.schedule_retry(id, matches!(fault, Fault::NonMember), now);
        let Some(dial) = self.dials.get_mut(&id) else {
            return;
        };
        let is_there = matches!(fault, Fault::NonMember | Fault::Replaced)
            || self.established.contains_key(&id);
        if !dial.failure_logged && !is_there {
            dial.failure_logged = true;
            log::info!("peer {id} at {} cannot be reached: {fault}; retrying", dial.name);
        }
    }

    /// When [`maintain`](Peers::maintain) is next due.
    pub(super) fn deadline(&self) -> Instant {
        let dials = self.dials.iter().filter(|(_, dial)| dial.slot.is_none());
        let dials = dials.filter(|(id, _)| !self.established.contains_key(id));
        let dials = dials.map(|(_, dial)| dial.retry_at);
        let connections = self.slots.iter().map(|(_, connection)| connection.deadline);
        let join = self.join_deadline();
        dials.chain(connections).min().unwrap_or(Instant::NEVER).min(join)
    }

    /// Registers an accepted connection. Its handshake will identify the peer.
    pub(super) fn admit(&mut self, stream: TcpStream, registry: &Registry, now: Instant) {
        if self.slots.len() >= limits::PEER_CONNECTIONS {
            self.violations += 1;
            return;
        }
        sockets::tune_peer(&stream);
        let slot = self.slots.vacant_key();
        let mut connection = PeerConnection::new(
            Transport::accepted(
                stream,
                self.tls.as_ref().map(|tls| (&tls.for_peers, tls.settings.peer)),
            ),
            None,
            now,
        );
        if connection.register(registry, Token(self.first_token + slot)).is_ok() {
            self.slots.insert(connection);
            self.settle(slot);
        }
    }

    /// Handles a poll event for the connection in `slot`. `hello` builds the handshake for a peer.
    pub(super) fn on_event(
        &mut self,
        slot: usize,
        event: &Event,
        hello: impl FnOnce(ServerId) -> Hello,
        now: Instant,
    ) {
        let Some(connection) = self.slots.get_mut(slot) else {
            return;
        };
        if event.is_readable() || event.is_read_closed() || event.is_error() {
            connection.on_readable(event.is_read_closed() || event.is_error());
        }
        if connection.stage == Stage::Dialling {
            // A joining node does not know the ID of the node that it dialled.
            let hello = hello(connection.peer.unwrap_or(ServerId::ZERO));
            if let Err(fault) = connection.finish_dialling(&hello, now, &mut self.spares) {
                let peer = self.close(slot, fault, now);
                assert_eq!(peer, None, "it was not established yet");
                return;
            }
        }
        if event.is_writable() && connection.stage != Stage::Dialling && !connection.in_dirty {
            connection.in_dirty = true;
            self.dirty.push(slot);
        }
        self.settle(slot);
    }

    /// The connections that may have bytes, each once.
    pub(super) fn take_ready(&mut self) -> VecDeque<usize> {
        let (mut ready, mut handshakes) = (std::mem::take(&mut self.ready), 0);
        ready.retain(|slot| {
            let Some(connection) = self.slots.get_mut(*slot) else { return false };
            handshakes += usize::from(connection.stream.is_handshaking());
            connection.in_ready =
                handshakes > HANDSHAKES_PER_TURN && connection.stream.is_handshaking();
            if connection.in_ready {
                self.ready.push_back(*slot);
            }
            !connection.in_ready
        });
        ready
    }

    pub(super) fn transport(&self, slot: usize) -> Option<&Transport> {
        self.slots.get(slot).map(|connection| &connection.stream)
    }

    /// Closes every connection, and dials no more.
    pub(super) fn close_all(&mut self, now: Instant) {
        self.set_join_targets(&[]);
        self.update(&[], now);
        for slot in self.slots.iter().map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.close(slot, Fault::Io(io::Error::other("this node has left the cluster")), now);
        }
    }

    /// Connections stay open, except plaintext ones once TLS is required.
    pub(super) fn set_tls(&mut self, tls: Option<Arc<NodeTls>>, now: Instant) {
        let mode = tls.as_ref().map_or(TlsMode::Off, |tls| tls.settings.peer);
        self.tls = tls;
        if mode == TlsMode::Require {
            self.close_for_tls(|connection| connection.stream.is_plain(), now);
        }
    }

    /// Turns protected mode on or off, and closes the established connections that it does not allow.
    pub(super) fn set_protected(&mut self, is_protected: bool, now: Instant) {
        self.is_protected = is_protected;
        let is_refused = |it: &PeerConnection| {
            it.stage == Stage::Established && it.stream.is_unverified().unwrap_or(true)
        };
        self.close_for_tls(|connection| is_protected && is_refused(connection), now);
    }

    /// Fails if protected mode does not allow the connection in `slot`.
    pub(super) fn check_protection(&self, slot: usize) -> io::Result<()> {
        match self.transport(slot) {
            Some(transport) if self.is_protected && transport.is_unverified()? => {
                Err(unverified_peer())
            }
            _ => Ok(()),
        }
    }

    fn close_for_tls(&mut self, is_outdated: impl Fn(&PeerConnection) -> bool, now: Instant) {
        let outdated = self.slots.iter().filter(|(_, connection)| is_outdated(connection));
        for slot in outdated.map(|(slot, _)| slot).collect::<Vec<_>>() {
            let lost = self.close(slot, Fault::Io(io::Error::other("TLS is now required")), now);
            self.lost.extend(lost);
        }
    }

    /// Whether a connection has bytes that could be read now.
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Reads a connection once, if it still exists; see [`PeerConnection::read`]. The caller must
    /// call [`settle`](Peers::settle) after its last read.
    pub(super) fn read(
        &mut self,
        slot: usize,
        scratch: &mut [u8],
        events: &mut Vec<PeerEvent>,
    ) -> Result<usize, Fault> {
        match self.slots.get_mut(slot) {
            Some(connection) => connection.read(scratch, events),
            None => Ok(0),
        }
    }

    /// The peer of the connection in `slot`, if known.
    pub(super) fn peer(&self, slot: usize) -> Option<ServerId> {
        self.slots.get(slot)?.peer
    }

    pub(super) fn is_dialled(&self, slot: usize) -> bool {
        self.slots.get(slot).is_some_and(|connection| connection.dialled)
    }

    /// Whether this node dialled the connection in `slot` or knows its peer.
    pub(super) fn is_dialled_or_known(&self, slot: usize) -> bool {
        let connection = self.slots.get(slot);
        connection.is_some_and(|connection| connection.dialled || connection.peer.is_some())
    }

    /// The peer of the connection in `slot`, if it is established.
    pub(super) fn established_peer(&self, slot: usize) -> Option<ServerId> {
        let connection = self.slots.get(slot)?;
        connection.peer.filter(|_| connection.stage == Stage::Established)
    }

    /// Whether `sender` may send the handshake in `slot`: if we dialled a peer, it must be that
    /// one.
    pub(super) fn is_expected_sender(&self, slot: usize, sender: ServerId) -> bool {
        let connection = self.slots.get(slot);
        connection.is_some_and(|one| one.peer.is_none_or(|dialled| dialled == sender))
    }

    /// Whether the connection in `slot` must be dropped in favour of an existing one to `peer`.
    pub(super) fn gives_way(&self, slot: usize, peer: ServerId, is_new_process: bool) -> bool {
        let dialled = |slot: usize| self.slots.get(slot).map(|connection| connection.dialled);
        let older = self.established.get(&peer).filter(|older| **older != slot);
        let older = older.and_then(|older| dialled(*older));
        rules::gives_way(self.own, peer, is_new_process, dialled(slot) == Some(true), older)
    }

    /// Closes established connections to nodes that are no longer known.
    pub(super) fn forget(&mut self, is_known: impl Fn(ServerId) -> bool, now: Instant) {
        let established = self.established.iter().filter(|(peer, _)| !is_known(**peer));
        let slots: Vec<usize> = established.map(|(_, slot)| *slot).collect();
        for slot in slots {
            let lost = self.close(slot, Fault::NonMember, now);
            self.lost.extend(lost);
        }
    }

    /// Makes `slot` the connection to `peer` after its handshake was accepted, and answers with
    /// `hello` if the peer dialled. Returns the peer if this closed an older connection.
    pub(super) fn establish(
        &mut self,
        slot: usize,
        peer: ServerId,
        hello: &Hello,
        now: Instant,
    ) -> Option<ServerId> {
        let older = self.established.get(&peer).copied();
        let replaced = older.and_then(|older| self.close(older, Fault::Replaced, now));

        let connection = &mut self.slots[slot];
        assert_eq!(connection.stage, Stage::Handshaking);
        connection.stage = Stage::Established;
        connection.deadline = Instant::NEVER;
        connection.peer = Some(peer);
        if !connection.dialled {
            connection.send_hello(hello, &mut self.spares);
        }
        self.established.insert(peer, slot);
        self.first_dials.remove(&peer);
        if let Some(dial) = self.dials.get_mut(&peer) {
            dial.failures = 0;
            dial.failure_logged = false;
            self.names.connected(&dial.name);
            if dial.slot == Some(slot)
                && let Some(address) = connection.address()
            {
                self.names.reached(&dial.name, address);
            }
        }
        log::log!(self.connection_log_level(peer), "peer {peer} is connected");
        self.settle(slot);
        replaced
    }

    /// Sends a handshake refusal and closes the connection.
    pub(super) fn refuse(
        &mut self,
        slot: usize,
        refused: &PeerRefusal,
        registry: &Registry,
        now: Instant,
    ) {
        let token = Token(self.first_token + slot);
        if let Some(connection) = self.slots.get_mut(slot) {
            connection.send_refusal(refused, &mut self.spares);
            // Flush now, because the connection is about to close. So few bytes always fit.
            let _ = connection.flush(registry, token, &mut self.spares);
        }
        let peer = self.close(slot, Fault::NotAccepted(refused.text.clone()), now);
        assert_eq!(peer, None, "a handshake is validated before a connection is established");
    }

    /// Appends a message for the peer that its envelope names; without a connection it is dropped.
    pub(super) fn send(&mut self, packet: &Packet, now: Instant) {
        let Some(slot) = self.established.get(&packet.envelope.to).copied() else {
            return;
        };
        self.traffic.entry(packet.envelope.to).or_default().sent += 1;
        match self.slots[slot].send(packet, &mut self.spares) {
            Ok(()) => self.settle(slot),
            Err(fault) => {
                let lost = self.close(slot, fault, now);
                self.lost.extend(lost);
            }
        }
    }

    /// Writes once to each connection that has something to be written.
    pub(super) fn flush(&mut self, registry: &Registry, now: Instant) {
        let mut dirty = std::mem::take(&mut self.dirty);
        for slot in dirty.drain(..) {
            // The slot may have been reused since it was queued. Flushing a connection that is
            // still dialling would drop the write interest that reports its completion.
            let Some(connection) = self.slots.get_mut(slot).filter(|listed| listed.in_dirty) else {
                continue;
            };
            connection.in_dirty = false;
            let token = Token(self.first_token + slot);
            if let Err(fault) = connection.flush(registry, token, &mut self.spares) {
                let lost = self.close(slot, fault, now);
                self.lost.extend(lost);
            }
        }
        self.dirty = dirty;
    }

    /// Peers whose connection ended since the last call, other than by [`close`](Peers::close).
    pub(super) fn take_lost(&mut self) -> Vec<ServerId> {
        std::mem::take(&mut self.lost)
    }

    /// Whether a lost connection has yet to be reported to the node.
    pub(super) fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Closes a connection. Returns the peer if it was established; the node must be told at once.
    pub(super) fn close(&mut self, slot: usize, fault: Fault, now: Instant) -> Option<ServerId> {
        let mut connection = self.slots.try_remove(slot)?;
        if let Fault::Io(error) = &fault
            && error.kind() == io::ErrorKind::InvalidData
        {
            self.refusals.log(now, connection.address(), error);
        }
        self.on_join_connection_closed(slot, &fault, now);
        connection.discard_output(&mut self.spares);
        self.violations += u64::from(fault.is_violation());
        if let Some(peer) = connection.peer
            && !matches!(fault, Fault::Replaced)
        {
            self.traffic.entry(peer).or_default().errors += 1;
        }
        let was_established = connection.stage == Stage::Established;
        match connection.peer {
            Some(peer) if was_established => {
                self.established.remove(&peer);
                let is_refusal = matches!(fault, Fault::NotAccepted(_) | Fault::NonMember);
                if !is_refusal {
                    self.refusing.remove(&peer);
                }
                log::log!(self.connection_log_level(peer), "peer {peer} is disconnected: {fault}");
                if is_refusal {
                    self.refusing.insert(peer);
                }
            }
            _ if !connection.dialled => {
                log::debug!("peer port connection closed: {fault}");
            }
            _ => {}
        }
        if let (Some(peer), true) = (connection.peer, connection.dialled) {
            if let Some(dial) = self.dials.get_mut(&peer) {
                match was_established {
                    // The disconnect was logged above.
                    true => dial.failure_logged = true,
                    // It may have yielded to a connection that the peer dialled.
                    false if self.established.contains_key(&peer) => {}
                    false => self.names.dial_failed(&dial.name),
                }
            }
            self.dial_failed(peer, &fault, now);
        }
        connection.peer.filter(|_| was_established)
    }

    /// Connections that were closed for a violation since the start.
    pub(super) fn violations(&self) -> u64 {
        self.violations
    }

    pub(super) fn count_received(&mut self, peer: ServerId) {
        self.traffic.entry(peer).or_default().received += 1;
    }

    pub(super) fn traffic(&self) -> BTreeMap<ServerId, PeerTraffic> {
        self.traffic.clone()
    }

    fn connection_log_level(&self, peer: ServerId) -> log::Level {
        match self.refusing.contains(&peer) {
            true => log::Level::Debug,
            false => log::Level::Info,
        }
    }

    /// Adds a connection to the queues that its state requires.
    pub(super) fn settle(&mut self, slot: usize) {
        let Some(connection) = self.slots.get_mut(slot) else {
            return;
        };
        if connection.wants_read() && !connection.in_ready {
            connection.in_ready = true;
            self.ready.push_back(slot);
        }
        if connection.wants_flush() && !connection.in_dirty {
            connection.in_dirty = true;
            self.dirty.push(slot);
        }
    }
}

fn unverified_peer() -> io::Error {
    let problem = format!("a peer on another host must use TLS; set tls.cert_file; {OPT_OUT}");
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

#[cfg(test)]
#[path = "peers_tests.rs"]
mod tests;

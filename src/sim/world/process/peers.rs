//! A simulated process's peer connections: dialling, handshakes and disconnects.
//!
//! This mirrors `loop/peers.rs`; the shared logic is in `driver/peers.rs`. The node validates
//! hellos.

use raftkv_base::limits;
use raftkv_base::limits::scaled;
use raftkv_base::types::{Instant, ServerId};
use raftkv_driver as driver;
use raftkv_driver::peers::{PeerEvent, dial_pause, first_dial, gives_way};
use raftkv_driver::turn;
use raftkv_node::Input;
use raftkv_proto::hello::{Hello, PeerRefusal, Refusal};
use raftkv_storage::StorageError;

use super::{DialTarget, Output, Process};
use crate::world::link::{PeerLink, Stage};
use crate::world::network::StreamId;

/// An address at which this node asks for admission.
pub(super) struct JoinProbe {
    address: String,
    stream: Option<StreamId>,
    is_in_flight: bool,
    deadline: Instant,
    retry_at: Instant,
}

impl JoinProbe {
    /// When it next needs attention.
    pub(super) fn deadline(&self) -> Instant {
        match self {
            JoinProbe { is_in_flight: true, deadline, .. } => *deadline,
            JoinProbe { stream: None, retry_at, .. } => *retry_at,
            JoinProbe { .. } => Instant::NEVER,
        }
    }
}

/// An outgoing connection that is redialled when it fails.
pub(super) struct Dial {
    address: String,
    pub(super) stream: Option<StreamId>,
    pub(super) is_in_flight: bool,
    /// The timeout of the current attempt.
    pub(super) deadline: Instant,
    pub(super) retry_at: Instant,
    pub(super) failures: u32,
}

impl Dial {
    /// Schedules a dial at `retry_at`. A connection to an older address stays until it closes.
    fn new(address: String, older: Option<&Dial>, retry_at: Instant) -> Dial {
        Dial {
            address,
            stream: older.and_then(|dial| dial.stream),
            is_in_flight: false,
            deadline: Instant::ZERO,
            retry_at,
            failures: 0,
        }
    }
}

impl Process {
    pub(super) fn connected(&mut self, now: Instant, target: &DialTarget, stream: StreamId) {
        let peer = match target {
            DialTarget::Peer(peer, address) => {
                let dial = self.dials.get_mut(peer);
                let dial = dial.filter(|dial| dial.is_in_flight && dial.address == *address);
                dial.map(|dial| {
                    dial.is_in_flight = false;
                    dial.stream = Some(stream);
                    Some(*peer)
                })
            }
            DialTarget::Anyone(address) => {
                let mut probes = self.probes.iter_mut();
                let probe = probes.find(|probe| probe.is_in_flight && probe.address == *address);
                probe.map(|probe| {
                    probe.is_in_flight = false;
                    probe.stream = Some(stream);
                    None
                })
            }
        };
        let Some(peer) = peer else {
            // The connection was established after the attempt timed out.
            self.outputs.push(Output::Close(stream));
            return;
        };
        let mut link = PeerLink::new(peer, now);
        // A joining node dials without knowing the peer's id.
        link.dialled = true;
        link.send_hello(&self.node.hello_to(peer.unwrap_or(ServerId::ZERO)));
        self.peers.insert(stream, link);
    }

    /// Handles a dial that failed or was refused.
    pub(super) fn handle_dial_failure(&mut self, now: Instant, target: &DialTarget) {
        match target {
            DialTarget::Peer(peer, address) => {
                if self.dials.get(peer).is_some_and(|dial| dial.address == *address) {
                    self.dial_failed(now, *peer, false);
                }
            }
            DialTarget::Anyone(address) => {
                for probe in self.probes.iter_mut().filter(|probe| probe.address == *address) {
                    probe.is_in_flight = false;
                }
            }
        }
    }

    pub(super) fn dial_failed(&mut self, now: Instant, peer: ServerId, is_non_member: bool) {
        if let Some(dial) = self.dials.get_mut(&peer) {
            dial.is_in_flight = false;
            dial.stream = None;
            dial.retry_at = now.after(dial_pause(dial.failures, is_non_member, now));
            dial.failures = dial.failures.saturating_add(1);
        }
    }

    /// Marks a connection as readable: it has data or was closed.
    pub(super) fn is_ready(&mut self, stream: StreamId) {
        if let Some(link) = self.peers.get_mut(&stream)
            && !std::mem::replace(&mut link.in_ready, true)
        {
            self.ready.push(stream);
        }
    }

    /// Reads every readable connection, each within a turn's budget.
    pub(super) fn read_links(&mut self) -> Result<(), StorageError> {
        for stream in std::mem::take(&mut self.ready) {
            let mut budget = scaled(limits::READ_BUDGET_BYTES);
            while budget > 0
                && let Some(link) = self.peers.get_mut(&stream)
            {
                link.in_ready = false;
                if !link.wants_read() {
                    break;
                }
                let mut events = Vec::new();
                let (count, verdict) = link.read(&mut events);
                if !events.is_empty() {
                    turn::after_peer_read(self);
                }
                self.handle_peer_events(stream, events)?;
                if let Err(error) = verdict {
                    assert!(self.loses_hellos, "a node sent an invalid frame: {error:?}");
                    self.fault_counts.push(("nonsense-from-peer", 1));
                    self.end_peer(self.now, stream);
                } else if count == 0 {
                    self.end_peer(self.now, stream);
                }
                budget = budget.saturating_sub(count);
            }
            if self.peers.get(&stream).is_some_and(PeerLink::wants_read) {
                self.fault_counts.push(("peer-read-in-parts", 1));
                self.is_ready(stream);
            }
        }
        Ok(())
    }

    fn handle_peer_events(
        &mut self,
        stream: StreamId,
        events: Vec<PeerEvent>,
    ) -> Result<(), StorageError> {
        for item in events {
            match item {
                PeerEvent::Hello(hello) => self.greet(self.now, stream, &hello)?,
                PeerEvent::Refused(refused) => {
                    if self.peers.contains_key(&stream) {
                        if refused.code == Refusal::OldCopy {
                            self.storage.note_old_copy()?;
                            self.is_old_copy = true;
                        }
                        let peer = self.peers.get(&stream).and_then(|link| link.peer);
                        self.handle(Input::HelloRefused { peer, refused: refused.clone() });
                        let is_non_member = refused.code.is_non_member();
                        self.end_link(self.now, stream, is_non_member);
                    }
                }
                PeerEvent::Packet(packet) => {
                    let link = self.peers.get(&stream).filter(|l| l.stage == Stage::Established);
                    if let Some(link) = link {
                        assert_eq!(link.peer, Some(packet.envelope.from), "sender is not the peer");
                        self.handle(Input::Receive { packet });
                    }
                }
                PeerEvent::Part => {
                    let link = self.peers.get(&stream).filter(|l| l.stage == Stage::Established);
                    if let Some(peer) = link.and_then(|link| link.peer) {
                        self.handle(Input::ReceivePart { peer });
                    }
                }
            }
        }
        Ok(())
    }

    fn greet(&mut self, now: Instant, stream: StreamId, hello: &Hello) -> Result<(), StorageError> {
        let Some(link) = self.peers.get_mut(&stream) else {
            return Ok(());
        };
        if link.dialled {
            self.node.note_answer(now, hello);
        }
        // The peer that answers must be the one that we dialled.
        let verdict = match link.peer.is_none_or(|dialled| dialled == hello.sender) {
            true => self.node.judge_hello(now, hello),
            false => {
                let text = format!("this connection was not made to server {}", hello.sender);
                Err(PeerRefusal::new(Refusal::Sender, text))
            }
        };
        let remembered = match verdict {
            Ok(verdict) => {
                driver::persist_handshake(&verdict, &mut self.node, &mut self.storage, self.now)?
                    .map_or(Ok(verdict), Err)
            }
            Err(refused) => Err(refused),
        };
        let verdict = match remembered {
            Ok(verdict) => verdict,
            Err(refused) => {
                link.send_refusal(&refused);
                let out = std::mem::take(&mut link.out);
                self.outputs.push(Output::Send(stream, out.into()));
                self.end_peer(now, stream);
                return Ok(());
            }
        };
        self.met.push((verdict.peer, (verdict.incarnation, hello.boot)));
        if let Some(older) = self.established.get(&verdict.peer).copied() {
            let dialled = |stream: StreamId| self.peers.get(&stream).map(|link| link.dialled);
            let (new, is_news) = (dialled(stream) == Some(true), verdict.record.is_some());
            let gives_way = gives_way(self.own, verdict.peer, is_news, new, dialled(older));
            self.end_peer(now, if gives_way { stream } else { older });
            if gives_way {
                return Ok(());
            }
        }
        let answer = self.node.hello_to(verdict.peer);
        let link = self.peers.get_mut(&stream).expect("only the older connection was closed");
        if !link.dialled {
            link.send_hello(&answer);
        }
        link.establish(verdict.peer);
        self.established.insert(verdict.peer, stream);
        self.first_dials.remove(&verdict.peer);
        if let Some(dial) = self.dials.get_mut(&verdict.peer) {
            dial.failures = 0;
        }
        self.handle(Input::PeerUp { peer: verdict.peer, incarnation: verdict.incarnation });
        Ok(())
    }

    /// Closes a peer connection, and notifies the node if it was established.
    pub(super) fn end_peer(&mut self, now: Instant, stream: StreamId) {
        self.end_link(now, stream, false);
    }

    fn end_link(&mut self, now: Instant, stream: StreamId, is_non_member: bool) {
        if let Some(peer) = self.drop_link(now, stream, is_non_member) {
            self.handle(Input::PeerDown { peer });
        }
    }

    /// Closes a connection. Returns the peer if it was established, so that the caller can notify
    /// the node. `is_non_member` means that one side does not consider the other a member.
    pub(super) fn drop_link(
        &mut self,
        now: Instant,
        stream: StreamId,
        is_non_member: bool,
    ) -> Option<ServerId> {
        let link = self.peers.remove(&stream)?;
        self.outputs.push(Output::Close(stream));
        for probe in self.probes.iter_mut().filter(|probe| probe.stream == Some(stream)) {
            probe.stream = None;
            probe.retry_at = now.after(limits::JOIN_RETRY);
        }
        let peer = link.peer?;
        if self.dials.get(&peer).is_some_and(|dial| dial.stream == Some(stream)) {
            self.dial_failed(now, peer, is_non_member);
        }
        if link.stage != Stage::Established {
            return None;
        }
        self.established.remove(&peer);
        Some(peer)
    }

    /// Updates the dials and join probes to match the node's peers and join addresses.
    pub(super) fn update_dials(&mut self, now: Instant) {
        let stamp = self.node.peers_stamp();
        if self.peers_stamp != Some(stamp) {
            self.peers_stamp = Some(stamp);
            // A non-member may have become a member, so retry soon.
            let soon = now.after(limits::DIAL_RETRY_MIN);
            for dial in self.dials.values_mut().filter(|dial| dial.failures > 0) {
                dial.retry_at = dial.retry_at.min(soon);
            }
            let known = self.node.peers();
            self.dials.retain(|id, _| known.iter().any(|peer| peer.id == *id && peer.dial));
            self.first_dials.retain(|id, _| known.iter().any(|peer| peer.id == *id));
            for peer in known.into_iter().filter(|peer| peer.dial) {
                let first = self.first_dial(peer.id, now);
                let dial = self.dials.get(&peer.id);
                if dial.is_none_or(|dial| dial.address != peer.address) {
                    let retry_at = dial.map_or(first, |_| Instant::ZERO);
                    self.dials.insert(peer.id, Dial::new(peer.address, dial, retry_at));
                }
            }
            let node = &self.node;
            let non_members = self.established.iter().filter(|(peer, _)| !node.knows(**peer));
            let non_members: Vec<StreamId> = non_members.map(|(_, stream)| *stream).collect();
            for stream in non_members {
                let lost = self.drop_link(now, stream, true);
                self.lost.extend(lost);
            }
        }
        let probes = &self.node.addresses_to_probe();
        if !self.probes.iter().map(|probe| &probe.address).eq(probes) {
            let probe = |address: &String| JoinProbe {
                address: address.clone(),
                stream: None,
                is_in_flight: false,
                deadline: Instant::ZERO,
                retry_at: Instant::ZERO,
            };
            self.probes = probes.iter().map(probe).collect();
        }
    }

    fn first_dial(&mut self, peer: ServerId, now: Instant) -> Instant {
        let first = first_dial(self.own, peer, now);
        match self.established.contains_key(&peer) {
            true => first,
            false => *self.first_dials.entry(peer).or_insert(first),
        }
    }

    /// Dials unconnected peers, and times out dials and handshakes.
    pub(super) fn maintain_connections(&mut self, now: Instant) {
        let overdue: Vec<StreamId> =
            self.peers.iter().filter(|(_, l)| l.deadline <= now).map(|(id, _)| *id).collect();
        for stream in overdue {
            self.end_peer(now, stream);
        }
        let late = |dial: &Dial| dial.is_in_flight && dial.deadline <= now;
        let late: Vec<ServerId> =
            self.dials.iter().filter(|(_, d)| late(d)).map(|(id, _)| *id).collect();
        for peer in late {
            self.dial_failed(now, peer, false);
        }
        // Skip peers that have already dialled us.
        let established = &self.established;
        for (peer, dial) in self.dials.iter_mut().filter(|(id, _)| !established.contains_key(id)) {
            if dial.stream.is_none() && !dial.is_in_flight && dial.retry_at <= now {
                dial.is_in_flight = true;
                dial.deadline = now.after(limits::DIAL_TIMEOUT);
                self.outputs.push(Output::Dial(DialTarget::Peer(*peer, dial.address.clone())));
            }
        }
        for probe in &mut self.probes {
            if probe.is_in_flight && probe.deadline <= now {
                probe.is_in_flight = false;
            }
            if probe.stream.is_none() && !probe.is_in_flight && probe.retry_at <= now {
                probe.is_in_flight = true;
                probe.deadline = now.after(limits::DIAL_TIMEOUT);
                probe.retry_at = now.after(limits::JOIN_RETRY);
                self.outputs.push(Output::Dial(DialTarget::Anyone(probe.address.clone())));
            }
        }
    }
}

//! Peer connections over real sockets: dialling, handshakes and disconnects.

use std::net::TcpListener;
use std::time::Duration;

use mio::{Events, Poll};
use raftkv_base::types::{Boot, ClusterId, Incarnation, Nonce};
use raftkv_driver::peers::PeerProtocolError;
use raftkv_proto::hello::{Refusal, Role};
use raftkv_proto::message::{Envelope, Message};

use super::*;

const FIRST_TOKEN: usize = 100;

/// The events and faults of one turn, each with its connection's slot.
type TurnResult = (Vec<(usize, PeerEvent)>, Vec<(usize, Fault)>);

/// One node's end of the connections.
struct Side {
    poll: Poll,
    events: Events,
    peers: Peers,
    own: ServerId,
    now: Instant,
}

fn hello(sender: ServerId, receiver: ServerId) -> Hello {
    Hello {
        role: Role::Peer,
        cluster: "main".to_owned(),
        sender,
        receiver,
        sender_incarnation: Incarnation(7),
        receiver_incarnation: Incarnation::ZERO,
        boot: Boot(1),
        nonce: Nonce(2),
        membership_index: raftkv_base::types::LogIndex(0),
        lineage: raftkv_base::types::Lineage::ZERO,
        is_blank: false,
        command_set: raftkv_base::types::CommandSet::PREVIOUS,
        introduction: None,
    }
}

impl Side {
    fn new(own: u64) -> Side {
        Side {
            poll: Poll::new().unwrap(),
            events: Events::with_capacity(64),
            peers: Peers::new(ServerId(own), FIRST_TOKEN),
            own: ServerId(own),
            now: Instant(1),
        }
    }

    /// Runs one turn.
    fn turn(&mut self) -> TurnResult {
        let Side { poll, events, peers, own, now } = self;
        poll.poll(events, Some(Duration::from_millis(5))).unwrap();
        for event in events.iter() {
            let slot = event.token().0 - FIRST_TOKEN;
            peers.on_event(slot, event, |peer| hello(*own, peer), *now);
        }
        peers.maintain(poll.registry(), *now);
        let (mut received, mut faults) = (Vec::new(), Vec::new());
        for slot in peers.take_ready() {
            let (mut decoded, mut scratch) = (Vec::new(), vec![0; 65536]);
            if let Err(fault) = peers.read(slot, &mut scratch, &mut decoded) {
                faults.push((slot, fault));
            }
            received.extend(decoded.into_iter().map(|item| (slot, item)));
            peers.settle(slot);
        }
        peers.flush(poll.registry(), *now);
        (received, faults)
    }

    /// Runs turns until an event arrives.
    fn next_event(&mut self) -> (usize, PeerEvent) {
        for _ in 0..1000 {
            let (mut received, faults) = self.turn();
            assert!(faults.is_empty(), "{faults:?}");
            if let Some(first) = received.pop() {
                return first;
            }
        }
        panic!("no event arrived");
    }

    /// Runs turns until a connection fails.
    fn fault(&mut self) -> (usize, Fault) {
        for _ in 0..1000 {
            if let Some(fault) = self.turn().1.pop() {
                return fault;
            }
        }
        panic!("no connection ended");
    }
}

/// Connects node 1 to node 2, and returns both sides with their slots.
fn connected() -> (Side, usize, Side, usize) {
    // 1. The smaller id dials.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (mut small, mut large) = (Side::new(1), Side::new(2));
    small.peers.update(&[Peer { id: ServerId(2), address, dial: true }], small.now);
    small.turn();
    let (stream, _) = listener.accept().unwrap();
    stream.set_nonblocking(true).unwrap();
    large.peers.admit(TcpStream::from_std(stream), large.poll.registry(), large.now);

    // 2. Its handshake is accepted and answered.
    small.turn();
    let (there, PeerEvent::Hello(first)) = large.next_event() else {
        panic!("a hello comes first")
    };
    assert_eq!((first.sender, first.receiver), (ServerId(1), ServerId(2)));
    assert!(large.peers.is_expected_sender(there, ServerId(1)));
    let answer = hello(ServerId(2), ServerId(1));
    assert_eq!(large.peers.establish(there, ServerId(1), &answer, large.now), None);
    large.turn();

    // 3. The answer is accepted.
    let (here, PeerEvent::Hello(second)) = small.next_event() else { panic!("a hello answers") };
    assert_eq!(second.sender, ServerId(2));
    assert!(small.peers.is_expected_sender(here, ServerId(2)));
    assert_eq!(small.peers.establish(here, ServerId(2), &answer, small.now), None);
    assert_eq!(small.peers.established_peer(here), Some(ServerId(2)));
    (small, here, large, there)
}

#[test]
fn closed_connection_is_noticed_at_once_and_redialled() {
    let (mut small, here, mut large, there) = connected();
    assert_eq!(large.peers.close(there, Fault::TimedOut, large.now), Some(ServerId(1)));
    let (slot, fault) = small.fault();
    assert!(slot == here && matches!(fault, Fault::Closed | Fault::Io(_)), "{fault:?}");
    assert_eq!(small.peers.close(slot, fault, small.now), Some(ServerId(2)));

    // The next attempt comes after a pause, and within the longest one.
    assert!(small.peers.deadline() >= small.now.after(limits::DIAL_RETRY_MIN));
    assert!(small.peers.deadline() <= small.now.after(limits::DIAL_RETRY_MAX * 2));
}

#[test]
fn dial_completes_in_a_reused_dirty_slot() {
    // 1. The connection to node 2 closes while it has pending output.
    let (mut small, here, _large, _) = connected();
    small.peers.slots[here].send_hello(&hello(ServerId(1), ServerId(2)), &mut Spares::default());
    small.peers.settle(here);
    assert!(small.peers.slots[here].in_dirty);
    assert_eq!(small.peers.close(here, Fault::TimedOut, small.now), Some(ServerId(2)));

    // 2. In the same turn, node 3 is dialled in the freed slot.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    small.peers.update(&[Peer { id: ServerId(3), address, dial: true }], small.now);
    small.turn();
    assert_eq!(small.peers.peer(here), Some(ServerId(3)));

    // 3. The new connection still completes and sends its handshake.
    small.turn();
    assert_eq!(small.peers.slots[here].stage, Stage::Handshaking);
}

#[test]
fn peers_large_id_never_dials() {
    let mut large = Side::new(2);
    large.peers.update(
        &[Peer { id: ServerId(1), address: "127.0.0.1:1".to_owned(), dial: false }],
        large.now,
    );
    large.turn();
    assert_eq!(large.peers.deadline(), Instant::NEVER);
    assert!(large.peers.slots.is_empty());
}

#[test]
fn peers_large_id_waits_once_however_often_leaders_change() {
    // A node whose address has changed must dial its peers itself, which it does only while it
    // knows no leader.
    let mut large = Side::new(2);
    let peer = |dial| Peer { id: ServerId(1), address: "127.0.0.1:1".to_owned(), dial };
    let first = large.now.after(limits::DIAL_BY_LARGER);
    for _ in 0..3 {
        large.peers.update(&[peer(true)], large.now);
        assert_eq!(large.peers.deadline(), first);
        large.peers.update(&[peer(false)], large.now);
        large.now = large.now.after(limits::DIAL_BY_LARGER / 2);
    }
    large.peers.update(&[], large.now);
    large.peers.update(&[peer(true)], large.now);
    let first = large.now.after(limits::DIAL_BY_LARGER);
    assert_eq!(large.peers.deadline(), first, "the delay restarts for a re-added peer");
}

#[test]
fn peers_newer_connection_replaces_the_older_one() {
    let (_small, _, mut large, there) = connected();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let _again = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (stream, _) = listener.accept().unwrap();
    stream.set_nonblocking(true).unwrap();
    large.peers.admit(TcpStream::from_std(stream), large.poll.registry(), large.now);

    let newer = there + 1;
    let answer = hello(ServerId(2), ServerId(1));
    let replaced = large.peers.establish(newer, ServerId(1), &answer, large.now);
    assert_eq!(replaced, Some(ServerId(1)));
    assert_eq!(large.peers.established_peer(there), None);
    assert_eq!(large.peers.established_peer(newer), Some(ServerId(1)));
}

#[test]
fn refused_handshake_delivers_its_reason() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (mut small, mut large) = (Side::new(1), Side::new(2));
    small.peers.update(&[Peer { id: ServerId(2), address, dial: true }], small.now);
    small.turn();
    let (stream, _) = listener.accept().unwrap();
    stream.set_nonblocking(true).unwrap();
    large.peers.admit(TcpStream::from_std(stream), large.poll.registry(), large.now);
    small.turn();
    let (there, _) = large.next_event();

    let text = "another disk".to_owned();
    let refused = PeerRefusal::new(Refusal::LostDisk, text);
    large.peers.refuse(there, &refused, large.poll.registry(), large.now);
    let (here, PeerEvent::Refused(refusal)) = small.next_event() else {
        panic!("expected a refusal")
    };
    assert_eq!(refusal, refused);
    assert_eq!(large.peers.violations(), 1);

    // The peer is dialled again after a long pause, or soon after a membership change.
    assert!(refusal.code.is_non_member());
    assert_eq!(small.peers.close(here, Fault::NonMember, small.now), None);
    assert!(small.peers.deadline() >= small.now.after(limits::DIAL_RETRY_NON_MEMBER));
    small.peers.dial_soon(small.now);
    assert_eq!(small.peers.deadline(), small.now.after(limits::DIAL_RETRY_MIN));
}

#[test]
fn peers_garbage_and_silence_end_a_connection_and_change_nothing() {
    let (mut small, _, mut large, _) = connected();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();

    // 1. Garbage.
    let mut intruder = std::net::TcpStream::connect(address).unwrap();
    let (stream, _) = listener.accept().unwrap();
    stream.set_nonblocking(true).unwrap();
    large.peers.admit(TcpStream::from_std(stream), large.poll.registry(), large.now);
    std::io::Write::write_all(&mut intruder, b"\0RKX").unwrap();
    let (slot, fault) = large.fault();
    assert!(matches!(fault, Fault::Protocol(PeerProtocolError::Frame(_))), "{fault:?}");
    assert_eq!(large.peers.close(slot, fault, large.now), None);
    assert_eq!(large.peers.violations(), 1);

    // 2. Silence.
    let _silent = std::net::TcpStream::connect(address).unwrap();
    let (stream, _) = listener.accept().unwrap();
    stream.set_nonblocking(true).unwrap();
    large.peers.admit(TcpStream::from_std(stream), large.poll.registry(), large.now);
    assert_eq!(large.peers.slots.len(), 2);
    large.now = large.now.after(limits::HELLO_TIMEOUT);
    large.turn();
    assert_eq!(large.peers.slots.len(), 1);

    // 3. The established connection is unaffected.
    assert!(small.turn().1.is_empty());
}

#[test]
fn peer_that_does_not_read_is_disconnected_and_reported_later() {
    let (mut small, here, _large, _) = connected();
    let envelope = Envelope {
        cluster: ClusterId(1),
        from: ServerId(1),
        from_incarnation: Incarnation(7),
        to: ServerId(2),
        to_incarnation: Incarnation(7),
    };
    let message = Message::Forward { batch: vec![0; limits::APPEND_BYTES].into() };
    let packet = Packet { envelope, message };
    // 1. Output that the kernel does not accept is buffered, up to the limit.
    let mut sent = 0;
    while small.peers.established_peer(here).is_some() {
        assert!(!small.peers.has_lost(), "still connected");
        small.peers.send(&packet, small.now);
        small.peers.flush(small.poll.registry(), small.now);
        sent += limits::APPEND_BYTES;
    }
    assert!(sent > limits::PEER_OUTPUT_BYTES, "{sent}");
    // 2. The connection closed during a send, so the node learns of it in the next turn.
    assert_eq!(small.peers.take_lost(), [ServerId(2)]);
    assert_eq!(small.peers.violations(), 0, "a slow peer is not a violation");
    // 3. Messages to a disconnected peer are dropped.
    small.peers.send(&packet, small.now);
    assert!(!small.peers.has_lost());
}

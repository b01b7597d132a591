//! Hello handling: which peers a node admits, how it detects outdated directory copies, and when it
//! learns that it has lost its own disk.
//!
//! The tests use single nodes, and clusters that receive fabricated hellos. `membership_links.rs`
//! covers the effect on a whole cluster's connections.

use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::types::{
    Boot, ClusterId, ClusterTime, Identity, Incarnation, Instant, LogIndex, Nonce, ReadRound,
    ServerId, Term, WallClock,
};
use raftkv_config::{Overrides, Settings};
use raftkv_node::{Effect, Input, Node, Role};
use raftkv_proto::entry::{HardState, Recovered};
use raftkv_proto::hello::{Hello, PeerRefusal, Refusal};
use raftkv_proto::message::{AppendEntries, Envelope, Message, Packet};
use raftkv_sim::script::Kind;

use super::support::{SECOND, bootstrapped, server};
use crate::node::fixtures::{refuse, warnings};

fn identity(id: u64) -> Identity {
    Identity {
        cluster: ClusterId::from_name("raftkv"),
        server: server(id),
        incarnation: Incarnation(1000 + id),
        boot: Boot(1),
        nonce: Nonce(1),
    }
}

/// A node with an empty data directory.
fn blank(id: u64, edit: impl FnOnce(&mut Settings)) -> Node {
    let mut config = Settings::parse("", &Overrides::default()).unwrap();
    config.id = server(id);
    config.cluster.nodes = super::support::listed(1);
    edit(&mut config);
    let recovered = Recovered {
        identity: Identity { cluster: ClusterId::from_name(&config.cluster.name), ..identity(id) },
        lineage: raftkv_base::types::Lineage::ZERO,
        hard_state: HardState::default(),
        snapshot: None,
        entries: Vec::new(),
        known_peers: Vec::new(),
        recovering: None,
        committed: Default::default(),
        damage: Default::default(),
    };
    Node::new(&config, recovered, Default::default(), Instant(1_000_000_000))
}

/// The hello that node `from` would send to `node`.
fn hello(node: &Node, from: u64) -> Hello {
    let own = node.hello_to(server(from));
    Hello {
        sender: server(from),
        receiver: own.sender,
        sender_incarnation: Incarnation(1000 + from),
        receiver_incarnation: Incarnation::ZERO,
        boot: Boot(1),
        nonce: Nonce(from),
        ..own
    }
}

#[test]
fn number_of_remembered_non_members_is_bounded() {
    let now = Instant(1_000_000_000);
    // 1. A joining node accepts any peer, up to one limit for concurrent peers and another for the
    //    total.
    for leave in [false, true] {
        let mut joining = blank(7, |config| config.join = vec!["10.0.0.1:7201".to_owned()]);
        let mut recorded = 0;
        for non_member in 100..100 + 2 * limits::KNOWN_PEERS as u64 {
            let greeting = hello(&joining, non_member);
            let (peer, incarnation) = (server(non_member), greeting.sender_incarnation);
            match joining.judge_hello(now, &greeting) {
                Ok(verdict) => {
                    recorded += usize::from(verdict.record.is_some());
                    joining.handle(now, Input::PeerUp { peer, incarnation }, &mut Vec::new());
                    if leave {
                        joining.handle(now, Input::PeerDown { peer }, &mut Vec::new());
                    }
                }
                Err(refused) => assert!(refused.text.contains("too many"), "{}", refused.text),
            }
        }
        let expected = if leave { limits::KNOWN_NON_MEMBERS } else { limits::GUESTS };
        assert_eq!(recorded, expected, "the number of persisted peers is bounded");
    }
    // 2. Non-members can reach a cluster member by claiming a newer membership.
    let (mut cluster, leader) = bootstrapped(3, 1);
    let node = cluster.node(leader).unwrap();
    let own = node.status().incarnation;
    let greetings: Vec<Hello> = (100..100 + 2 * limits::KNOWN_PEERS as u64)
        .map(|non_member| Hello {
            receiver_incarnation: own,
            membership_index: LogIndex(u64::MAX),
            ..hello(node, non_member)
        })
        .collect();
    let others: Vec<ServerId> = cluster.alive().into_iter().filter(|id| *id != leader).collect();
    let mut accepted = 0;
    for greeting in greetings {
        match cluster.greet(leader, &greeting) {
            Ok(_) => accepted += 1,
            Err(refused) => assert!(refused.text.contains("too many"), "{}", refused.text),
        }
    }
    assert_eq!(accepted, limits::GUESTS);
    // 3. Members are still accepted.
    for other in others {
        let greeting = cluster.node(other).unwrap().hello_to(leader);
        assert!(cluster.greet(leader, &greeting).is_ok());
    }
}

/// Runs a node without peers for `duration`, with an instant disk.
fn run_alone(node: &mut Node, from: Instant, duration: Duration) -> Instant {
    let mut now = from;
    while now < from.after(duration) {
        now = now.after(Duration::from_millis(10));
        let mut effects = Vec::new();
        let wall = WallClock(1_700_000_000_000 + now.0 / 1_000_000);
        node.handle(now, Input::Tick { wall }, &mut effects);
        node.handle(now, Input::EndOfTurn, &mut effects);
        for effect in std::mem::take(&mut effects) {
            if let Effect::Persist { seq, .. } = effect {
                node.handle(now, Input::Persisted { through: seq }, &mut effects);
            }
        }
    }
    now
}

#[test]
fn sole_initial_member_that_bootstrapped_again_reports_the_conflict() {
    // 1. No peer connected in time, so the node cannot know about the old cluster.
    let mut alone = blank(1, |_| {});
    let now = run_alone(&mut alone, Instant(1_000_000_000), 2 * SECOND);
    assert_eq!(alone.status().role, Role::Leader);
    // 2. Node 2 expects another incarnation. Neither joins the other.
    let greeting = Hello {
        receiver_incarnation: Incarnation(77),
        membership_index: LogIndex(9),
        ..hello(&alone, 2)
    };
    let refused = alone.judge_hello(now, &greeting).unwrap_err();
    assert_eq!(refused.code, Refusal::ReceiverIncarnation, "the peer must learn of the conflict");
    assert_eq!(alone.status().role, Role::Leader, "writes accepted since then are kept");
    let notices = warnings(&mut alone, now);
    assert!(
        notices.iter().any(|line| line.contains("bootstrapped a separate cluster")),
        "{notices:?}"
    );
    // 3. The conflict is logged once.
    alone.judge_hello(now, &greeting).unwrap_err();
    assert!(warnings(&mut alone, now).is_empty());
}

#[test]
fn sole_initial_member_known_to_peers_does_not_bootstrap_when_they_die() {
    let now = Instant(1_000_000_000);
    for was_notified in [true, false] {
        // 1. The node has lost its disk, and a peer may have notified it.
        let mut node = blank(1, |_| {});
        let older = Hello {
            receiver_incarnation: Incarnation(77),
            membership_index: LogIndex(9),
            ..hello(&node, 2)
        };
        if was_notified {
            node.judge_hello(now, &older).unwrap_err();
            assert_eq!(node.status().role, Role::Recovering);
        }
        // 2. It is readmitted, but the peer dies before sending any of the log.
        let greeting = Hello { membership_index: LogIndex(10), ..hello(&node, 2) };
        node.judge_hello(now, &greeting).unwrap();
        run_alone(&mut node, now, 2 * SECOND);
        assert_eq!(node.status().last_log_index, LogIndex::ZERO, "notified: {was_notified}");
        assert_eq!(node.status().leader, None);
    }
}

#[test]
fn sole_initial_member_contacted_during_its_election_does_not_bootstrap() {
    // 1. No peer has connected. The node's own vote, which would elect it, is still being
    //    persisted.
    let mut node = blank(1, |_| {});
    let (mut now, mut effects) = (Instant(1_000_000_000), Vec::new());
    while node.status().role != Role::Candidate {
        now = now.after(Duration::from_millis(10));
        node.handle(now, Input::Tick { wall: WallClock(1_700_000_000_000) }, &mut effects);
        node.handle(now, Input::EndOfTurn, &mut effects);
    }
    // 2. A member connects and accepts any incarnation of it.
    let greeting = Hello {
        receiver_incarnation: Incarnation::ZERO,
        membership_index: LogIndex(9),
        ..hello(&node, 2)
    };
    node.judge_hello(now, &greeting).unwrap();
    for effect in std::mem::take(&mut effects) {
        if let Effect::Persist { seq, .. } = effect {
            node.handle(now, Input::Persisted { through: seq }, &mut effects);
        }
    }
    run_alone(&mut node, now, 2 * SECOND);
    assert_eq!(node.status().last_log_index, LogIndex::ZERO);
}

#[test]
fn catching_up_learner_ignores_refusal_from_an_outdated_member() {
    let now = Instant(1_000_000_000);
    // 1. Node 4 lost its disk. The leader has met it, and replicates to it.
    let mut node = blank(4, |config| config.cluster.nodes = super::support::listed(4));
    let identity = node.hello_to(server(1));
    let greeting = Hello { membership_index: LogIndex(9), ..hello(&node, 1) };
    let incarnation = node.judge_hello(now, &greeting).unwrap().incarnation;
    node.handle(now, Input::PeerUp { peer: server(1), incarnation }, &mut Vec::new());
    let envelope = Envelope {
        cluster: ClusterId::from_name(&identity.cluster),
        from: server(1),
        from_incarnation: incarnation,
        to: server(4),
        to_incarnation: identity.sender_incarnation,
    };
    let message = Message::AppendEntries(AppendEntries {
        term: Term(3),
        prev_log_index: LogIndex(20),
        prev_log_term: Term(3),
        leader_commit: LogIndex(20),
        read_round: ReadRound::ZERO,
        cluster_time: ClusterTime(1),
        refuses_growth: None,
        entries: Vec::new(),
    });
    let packet = Packet { envelope, message };
    node.handle(now, Input::Receive { packet }, &mut Vec::new());
    // 2. Node 2 was down and still expects the old incarnation.
    let expects = |node: &Node, index| Hello {
        receiver_incarnation: Incarnation(77),
        membership_index: LogIndex(index),
        ..hello(node, 2)
    };
    let greeting = expects(&node, 5);
    let refused = node.judge_hello(now, &greeting).unwrap_err();
    assert_eq!(refused.code, Refusal::ReceiverIncarnation);
    let refused = PeerRefusal::new(Refusal::LostDisk, "another".to_owned());
    refuse(&mut node, now, server(2), &refused);
    assert_eq!(node.status().role, Role::Follower, "it has been readmitted");
    // 3. A peer with a newer membership is believed.
    let greeting = expects(&node, 10);
    node.judge_hello(now, &greeting).unwrap_err();
    assert_eq!(node.status().role, Role::Recovering);
}

#[test]
fn copy_of_a_directory_in_use_cannot_displace_the_original() {
    let (mut cluster, leader) = bootstrapped(3, 12);
    let other = cluster.alive().into_iter().find(|id| *id != leader).unwrap();
    // 1. A copy of the leader's directory starts elsewhere, with a boot count one higher.
    let original = cluster.node(leader).unwrap().hello_to(other);
    let copy = Hello { boot: original.boot.next(), nonce: Nonce(77), ..original.clone() };
    assert_eq!(cluster.greet(other, &copy).unwrap_err().code, Refusal::InUse);
    // Retrying does not help while the original shows signs of life.
    for _ in 0..20 {
        cluster.run_for(limits::PEER_SILENCE / 4);
        assert_eq!(cluster.greet(other, &copy).unwrap_err().code, Refusal::InUse);
    }
    // 2. The original is still accepted, even on a new connection.
    cluster.strike(Kind::Reset, leader.0, other.0, 0);
    assert!(cluster.greet(other, &original).is_ok());
    cluster.converge(2 * SECOND);
    // 3. Once the original exits, the copy is accepted as its next boot.
    cluster.kill(leader);
    cluster.run_until(SECOND, "the link is gone", |c| {
        c.node(other).unwrap().raft().link(leader).is_none()
    });
    assert!(cluster.greet(other, &copy).is_ok());
}

#[test]
fn silent_process_is_replaced_by_its_next_boot_after_a_timeout() {
    let (mut cluster, leader) = bootstrapped(3, 14);
    let followers: Vec<ServerId> = cluster.alive().into_iter().filter(|id| *id != leader).collect();
    let [hung, other] = followers[..] else { panic!("three servers") };
    // No traffic passes between the two, but their connection stays open.
    let next = cluster.node(hung).unwrap().hello_to(other);
    let next = Hello { boot: next.boot.next(), nonce: Nonce(77), ..next };
    cluster.cut(hung, other);
    cluster.run_for(SECOND);
    assert_eq!(cluster.greet(other, &next).unwrap_err().code, Refusal::InUse);
    cluster.run_for(limits::PEER_SILENCE);
    cluster.greet(other, &next).unwrap();
}

#[test]
fn recovering_node_does_not_treat_peer_silence_as_exit() {
    let now = Instant(1_000_000_000);
    // 1. A node is linked with another one, and learns that it has lost its disk.
    let mut node = blank(1, |config| config.cluster.nodes = super::support::listed(3));
    let original = hello(&node, 2);
    let (peer, incarnation) = (original.sender, original.sender_incarnation);
    node.judge_hello(now, &original).unwrap();
    node.handle(now, Input::PeerUp { peer, incarnation }, &mut Vec::new());
    let refused = PeerRefusal::new(Refusal::LostDisk, "another".to_owned());
    refuse(&mut node, now, server(3), &refused);
    assert_eq!(node.status().role, Role::Recovering);
    // 2. A copy of the peer connects. The original is silent only because it is sent no requests.
    let copy = Hello { boot: original.boot.next(), nonce: Nonce(77), ..original.clone() };
    let later = now.after(10 * limits::PEER_SILENCE);
    for at in [now, later] {
        assert_eq!(node.judge_hello(at, &copy).unwrap_err().code, Refusal::InUse);
    }
    node.judge_hello(later, &original).expect("the original is not outdated");
    // 3. The copy is accepted once the original disconnects.
    node.handle(later, Input::PeerDown { peer }, &mut Vec::new());
    node.judge_hello(later, &copy).unwrap();
}

#[test]
fn node_believes_it_was_removed_only_if_a_member_confirms() {
    let (mut cluster, _) = bootstrapped(3, 15);
    let (own, later) = (server(1), LogIndex(1000));
    let member = cluster.node(server(2)).unwrap().hello_to(own);
    cluster.call(own, "SET a 1");
    let committed = cluster.node(own).unwrap().status().commit_index;
    let non_member = Hello { membership_index: later, ..hello(cluster.node(own).unwrap(), 9) };
    cluster.kill(server(2));
    cluster.kill(server(3));
    cluster.run_for(2 * SECOND);
    // 1. A non-member expects a node with this ID. It may belong to another cluster, so repetition
    //    proves nothing.
    for _ in 0..2 {
        assert_eq!(cluster.greet(own, &non_member).unwrap_err().code, Refusal::Sender);
    }
    // 2. A lagging member has not met this node yet, or relies on an entry that was overwritten.
    let awaits = |membership_index| Hello {
        receiver_incarnation: Incarnation::ZERO,
        membership_index,
        ..member.clone()
    };
    for index in [LogIndex::ZERO, committed] {
        cluster.greet(own, &awaits(index)).unwrap();
        assert_eq!(cluster.greet(own, &non_member).unwrap_err().code, Refusal::Sender);
    }
    // 3. A member with a newer membership expects it too.
    cluster.greet(own, &awaits(later)).unwrap();
    cluster.greet(own, &non_member).unwrap();
}

#[test]
fn non_member_hello_cannot_disable_a_voter_known_to_the_majority() {
    let (mut cluster, leader) = bootstrapped(3, 13);
    let other = cluster.alive().into_iter().find(|id| *id != leader).unwrap();
    // 1. Two nodes remain with no leader, so both are needed.
    cluster.kill(leader);
    cluster.run_until(SECOND, "there is no leader", |c| {
        c.node(other).unwrap().status().leader.is_none()
    });
    // 2. Another cluster with the same name and a node of the same ID dials one of our addresses.
    let greeting = Hello {
        receiver_incarnation: Incarnation(77),
        membership_index: LogIndex(1000),
        ..hello(cluster.node(other).unwrap(), 9)
    };
    let refused = cluster.greet(other, &greeting).unwrap_err();
    assert_eq!(refused.code, Refusal::ReceiverIncarnation);
    assert_ne!(cluster.node(other).unwrap().status().role, Role::Recovering);
    cluster.run_until(5 * SECOND, "one of the two leads", |c| c.leader().is_some());
}

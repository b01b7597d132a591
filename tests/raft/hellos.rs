//! What a server makes of a hello: whom it lets in, whom it takes for an old copy, and when it learns
//! that it is not whom the others know.
//!
//! Single nodes, and clusters in which one is greeted by somebody who isn't there. What follows
//! from it for the links of a whole cluster is in `membership_links.rs`.

use std::time::Duration;

use raftkv::config::{Config, Overrides};
use raftkv::limits;
use raftkv::node::{Effect, Input, Node, Role};
use raftkv::proto::entry::{HardState, Recovered};
use raftkv::proto::hello::{Hello, HelloRefused, Refusal};
use raftkv::proto::message::{AppendEntries, Envelope, Message, Packet};
use raftkv::sim::script::Kind;
use raftkv::types::{
    Boot, ClusterId, ClusterTime, Identity, Incarnation, Instant, LogIndex, Nonce, ReadRound,
    ServerId, Term, WallClock,
};

use super::support::{SECOND, founded, server};

fn identity(id: u64) -> Identity {
    Identity {
        cluster: ClusterId::from_name("raftkv"),
        server: server(id),
        incarnation: Incarnation(1000 + id),
        boot: Boot(1),
        nonce: Nonce(1),
    }
}

/// A node that has nothing.
fn blank(id: u64, edit: impl FnOnce(&mut Config)) -> Node {
    let mut config = Config::single(&Overrides::default()).unwrap();
    config.id = server(id);
    config.cluster.nodes = super::support::listed(1);
    edit(&mut config);
    let recovered = Recovered {
        identity: Identity { cluster: ClusterId::from_name(&config.cluster.name), ..identity(id) },
        lineage: raftkv::types::Lineage::ZERO,
        hard_state: HardState::default(),
        snapshot: None,
        entries: Vec::new(),
        known_peers: Vec::new(),
        recovering: None,
    };
    Node::recover(&config, recovered, 1, Instant(1_000_000_000))
}

/// What server `from` would say to `node`.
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
fn strangers_cannot_fill_what_a_server_remembers() {
    let now = Instant(1_000_000_000);
    // 1. A server that waits to be let in takes anyone for a member, up to a bound: of those that
    //    are there at once, and of those that come and go.
    for leave in [false, true] {
        let mut joining = blank(7, |config| config.join = vec!["10.0.0.1:7201".to_owned()]);
        let mut recorded = 0;
        for stranger in 100..100 + 2 * limits::KNOWN_PEERS as u64 {
            let greeting = hello(&joining, stranger);
            let (peer, incarnation) = (server(stranger), greeting.sender_incarnation);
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
        let expected = if leave { limits::KNOWN_STRANGERS } else { limits::GUESTS };
        assert_eq!(recorded, expected, "the storage refuses more than a bound, for good");
    }
    // 2. In a cluster they can claim to know a later membership.
    let (mut cluster, leader) = founded(3, 1);
    let node = cluster.node(leader).unwrap();
    let own = node.status().incarnation;
    let greetings: Vec<Hello> = (100..100 + 2 * limits::KNOWN_PEERS as u64)
        .map(|stranger| Hello {
            receiver_incarnation: own,
            membership_index: LogIndex(u64::MAX),
            ..hello(node, stranger)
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
    // 3. Whoever is a member is accepted all the same.
    for other in others {
        let greeting = cluster.node(other).unwrap().hello_to(leader);
        assert!(cluster.greet(leader, &greeting).is_ok());
    }
}

/// Lets a node that stands alone go on for that long; its disk writes at once.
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
fn founder_of_a_list_of_one_that_has_founded_anew_says_so_to_both_sides() {
    // 1. Nobody called in time: it cannot know.
    let mut alone = blank(1, |_| {});
    let now = run_alone(&mut alone, Instant(1_000_000_000), 2 * SECOND);
    assert_eq!(alone.status().role, Role::Leader);
    // 2. Server 2 knows it on another directory. Neither joins the other.
    let greeting = Hello {
        receiver_incarnation: Incarnation(77),
        membership_index: LogIndex(9),
        ..hello(&alone, 2)
    };
    let refused = alone.judge_hello(now, &greeting).unwrap_err();
    assert_eq!(refused.code, Refusal::ReceiverIncarnation, "so that the other one notes it");
    assert_eq!(alone.status().role, Role::Leader, "what it was told to keep since is kept");
    let notices = alone.take_notices();
    assert!(
        notices.iter().any(|line| line.contains("bootstrapped a separate cluster")),
        "{notices:?}"
    );
    // 3. It says so once.
    alone.judge_hello(now, &greeting).unwrap_err();
    assert!(alone.take_notices().is_empty());
}

#[test]
fn founder_of_a_list_of_one_that_others_know_founds_nothing_when_they_die() {
    let now = Instant(1_000_000_000);
    for was_told in [true, false] {
        // 1. It has lost its disk, and may have been told so.
        let mut node = blank(1, |_| {});
        let older = Hello {
            receiver_incarnation: Incarnation(77),
            membership_index: LogIndex(9),
            ..hello(&node, 2)
        };
        if was_told {
            node.judge_hello(now, &older).unwrap_err();
            assert_eq!(node.status().role, Role::Recovering);
        }
        // 2. It is let in again; but before it has any of the log, who would send it is gone.
        let greeting = Hello { membership_index: LogIndex(10), ..hello(&node, 2) };
        node.judge_hello(now, &greeting).unwrap();
        run_alone(&mut node, now, 2 * SECOND);
        assert_eq!(node.status().last_log_index, LogIndex::ZERO, "told: {was_told}");
        assert_eq!(node.status().leader, None);
    }
}

#[test]
fn founder_of_a_list_of_one_that_is_found_while_it_votes_founds_nothing() {
    // 1. Nobody has called yet; its own vote, which would be enough, is on its way to the disk.
    let mut node = blank(1, |_| {});
    let (mut now, mut effects) = (Instant(1_000_000_000), Vec::new());
    while node.status().role != Role::Candidate {
        now = now.after(Duration::from_millis(10));
        node.handle(now, Input::Tick { wall: WallClock(1_700_000_000_000) }, &mut effects);
        node.handle(now, Input::EndOfTurn, &mut effects);
    }
    // 2. A member awaits it on whichever directory it has now.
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
fn a_learner_that_catches_up_is_not_put_off_by_a_member_that_lags() {
    let now = Instant(1_000_000_000);
    // 1. Server 4 lost its disk. The leader has met it, and replicates to it.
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
    // 2. Server 2 was away and knows its old directory.
    let expects = |node: &Node, index| Hello {
        receiver_incarnation: Incarnation(77),
        membership_index: LogIndex(index),
        ..hello(node, 2)
    };
    let greeting = expects(&node, 5);
    let refused = node.judge_hello(now, &greeting).unwrap_err();
    assert_eq!(refused.code, Refusal::ReceiverIncarnation);
    let refused = HelloRefused { code: Refusal::LostDisk, text: "another".to_owned() };
    node.hello_refused(now, Some(server(2)), &refused);
    assert_eq!(node.status().role, Role::Follower, "it was taken in since");
    // 3. Whoever knows a later membership is believed.
    let greeting = expects(&node, 10);
    node.judge_hello(now, &greeting).unwrap_err();
    assert_eq!(node.status().role, Role::Recovering);
}

#[test]
fn a_copy_of_a_directory_in_use_takes_nothing_from_its_original() {
    let (mut cluster, leader) = founded(3, 12);
    let other = cluster.alive().into_iter().find(|id| *id != leader).unwrap();
    // 1. Somebody has started a copy of the leader's directory elsewhere: it counts one boot more.
    let original = cluster.node(leader).unwrap().hello_to(other);
    let copy = Hello { boot: original.boot.next(), nonce: Nonce(77), ..original.clone() };
    assert_eq!(cluster.greet(other, &copy).unwrap_err().code, Refusal::InUse);
    //    However long it tries: the original shows that it lives.
    for _ in 0..20 {
        cluster.run_for(limits::PEER_SILENCE / 4);
        assert_eq!(cluster.greet(other, &copy).unwrap_err().code, Refusal::InUse);
    }
    // 2. The original is still who it was, also over a new connection.
    cluster.strike(Kind::Reset, leader.0, other.0, 0);
    assert!(cluster.greet(other, &original).is_ok());
    cluster.converge(2 * SECOND);
    // 3. Behind the end of its process whoever comes next is the next process.
    cluster.kill(leader);
    cluster.run_until(SECOND, "the link is gone", |c| {
        c.node(other).unwrap().raft().link(leader).is_none()
    });
    assert!(cluster.greet(other, &copy).is_ok());
}

#[test]
fn a_process_that_gives_no_sign_of_life_makes_way_for_the_next_one() {
    let (mut cluster, leader) = founded(3, 14);
    let followers: Vec<ServerId> = cluster.alive().into_iter().filter(|id| *id != leader).collect();
    let [hung, other] = followers[..] else { panic!("three servers") };
    // Nothing passes between the two, and yet their connection stands.
    let next = cluster.node(hung).unwrap().hello_to(other);
    let next = Hello { boot: next.boot.next(), nonce: Nonce(77), ..next };
    cluster.cut(hung, other);
    cluster.run_for(SECOND);
    assert_eq!(cluster.greet(other, &next).unwrap_err().code, Refusal::InUse);
    cluster.run_for(limits::PEER_SILENCE);
    cluster.greet(other, &next).unwrap();
}

#[test]
fn who_lost_its_disk_takes_no_silence_for_the_end_of_a_process() {
    let now = Instant(1_000_000_000);
    // 1. A server is linked with another one, and learns that it has lost its disk.
    let mut node = blank(1, |config| config.cluster.nodes = super::support::listed(3));
    let original = hello(&node, 2);
    let (peer, incarnation) = (original.sender, original.sender_incarnation);
    node.judge_hello(now, &original).unwrap();
    node.handle(now, Input::PeerUp { peer, incarnation }, &mut Vec::new());
    let refused = HelloRefused { code: Refusal::LostDisk, text: "another".to_owned() };
    node.hello_refused(now, Some(server(3)), &refused);
    assert_eq!(node.status().role, Role::Recovering);
    // 2. A copy of the other one comes. The original is asked nothing, so it says nothing.
    let copy = Hello { boot: original.boot.next(), nonce: Nonce(77), ..original.clone() };
    let later = now.after(10 * limits::PEER_SILENCE);
    for at in [now, later] {
        assert_eq!(node.judge_hello(at, &copy).unwrap_err().code, Refusal::InUse);
    }
    node.judge_hello(later, &original).expect("it is no old copy");
    // 3. The end of its connection makes way.
    node.handle(later, Input::PeerDown { peer }, &mut Vec::new());
    node.judge_hello(later, &copy).unwrap();
}

#[test]
fn that_a_server_was_removed_is_believed_of_a_member_alone() {
    let (mut cluster, _) = founded(3, 15);
    let (own, later) = (server(1), LogIndex(1000));
    let member = cluster.node(server(2)).unwrap().hello_to(own);
    cluster.call(own, "SET a 1");
    let committed = cluster.node(own).unwrap().status().commit_index;
    let stranger = Hello { membership_index: later, ..hello(cluster.node(own).unwrap(), 9) };
    cluster.kill(server(2));
    cluster.kill(server(3));
    cluster.run_for(2 * SECOND);
    // 1. A stranger awaits a server of this id: it may be of another cluster, however often it says so.
    for _ in 0..2 {
        assert_eq!(cluster.greet(own, &stranger).unwrap_err().code, Refusal::Sender);
    }
    // 2. A member that lags hasn't met this server yet, or goes by an entry that was replaced.
    let awaits = |membership_index| Hello {
        receiver_incarnation: Incarnation::ZERO,
        membership_index,
        ..member.clone()
    };
    for index in [LogIndex::ZERO, committed] {
        cluster.greet(own, &awaits(index)).unwrap();
        assert_eq!(cluster.greet(own, &stranger).unwrap_err().code, Refusal::Sender);
    }
    // 3. One that is ahead awaits it too.
    cluster.greet(own, &awaits(later)).unwrap();
    cluster.greet(own, &stranger).unwrap();
}

#[test]
fn a_strangers_hello_takes_no_voter_out_that_a_majority_knows() {
    let (mut cluster, leader) = founded(3, 13);
    let other = cluster.alive().into_iter().find(|id| *id != leader).unwrap();
    // 1. Two are left, and nobody leads yet: both are needed.
    cluster.kill(leader);
    cluster.run_until(SECOND, "nobody leads", |c| c.node(other).unwrap().status().leader.is_none());
    // 2. A cluster of the same name has a server of the same id, and dials an address of ours.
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

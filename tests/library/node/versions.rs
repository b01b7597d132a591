//! Command set versions. A version becomes active once every member supports it, is refused before
//! that, and is fatal to a build that is too old.
//!
//! These tests drive single nodes and hellos directly. The simulator covers whole upgrades.

use std::time::Duration;

use bytes::Bytes;
use raftkv_base::types::{
    Boot, ClusterId, ClusterTime, CommandSet, Instant, LogIndex, Revision, ServerId, SnapshotId,
    Term, WallClock,
};
use raftkv_commands::versions;
use raftkv_config::{Overrides, Settings};
use raftkv_node::{Effect, Input, Node};
use raftkv_proto::admin::{AdminId, encode_args};
use raftkv_proto::args::{Args, push_arg};
use raftkv_proto::entry::{Entry, EntryKind};
use raftkv_proto::hello::{Hello, Refusal};
use raftkv_proto::message::{Envelope, Message, Packet};
use raftkv_proto::snapshot::SnapshotHeader;
use raftkv_raft::membership::Member;

use super::fixtures::{self, config_text, membership_entry, recovered};

/// The newest command sets of release 0.6.0, of the previous release and of this one.
const OLDER: CommandSet = CommandSet(7);
const OLD: CommandSet = CommandSet::PREVIOUS;
const NEW: CommandSet = CommandSet::NEWEST;

/// The first node votes; another one is a learner.
fn member(id: u64) -> Member {
    Member { voter: id == 1, ..fixtures::member(id) }
}

/// A node of `build` whose log holds a membership of `members` nodes and optionally a command set
/// version.
fn node(id: u64, build: CommandSet, members: u64, in_force: Option<CommandSet>) -> Node {
    let config = Settings::parse(&config_text(id), &Overrides::default()).unwrap();
    let mut entries = vec![membership_entry((1..=members).map(member), 1)];
    entries.extend(in_force.map(|set| Entry {
        index: LogIndex(2),
        term: Term(1),
        time: ClusterTime(1),
        kind: EntryKind::CommandSet,
        payload: Bytes::copy_from_slice(&versions::encode(set)),
    }));
    let recovered = recovered(ClusterId::from_name(&config.cluster.name), id, entries);
    Node::new(
        &config,
        recovered,
        raftkv_node::Environment { known_command_set: build, ..Default::default() },
        Instant(1_000_000_000),
    )
}

/// Runs the node for 2 s from `from_s` with an instant disk and no peers. Returns all effects
/// other than `Persist`.
fn run(node: &mut Node, from_s: u64) -> Vec<Effect> {
    run_turns(node, from_s, 100)
}

/// Like [`run`], for this many turns of 20 ms.
fn run_turns(node: &mut Node, from_s: u64, turns: u64) -> Vec<Effect> {
    let mut unhandled = Vec::new();
    let mut now = Instant(from_s * 1_000_000_000);
    for turn in 0..turns {
        now = now.after(Duration::from_millis(20));
        let mut effects = Vec::new();
        node.handle(now, Input::Tick { wall: WallClock(1_700_000_000_000 + turn) }, &mut effects);
        node.handle(now, Input::EndOfTurn, &mut effects);
        while !effects.is_empty() {
            for effect in std::mem::take(&mut effects) {
                match effect {
                    Effect::Persist { seq, .. } => {
                        node.handle(now, Input::Persisted { through: seq }, &mut effects);
                        node.handle(now, Input::EndOfTurn, &mut effects);
                    }
                    Effect::Log { .. } => {}
                    effect => unhandled.push(effect),
                }
            }
        }
    }
    unhandled
}

#[test]
fn only_a_local_node_without_a_list_of_members_bootstraps_at_once() {
    let listed =
        "id = 1\n[[cluster.node]]\nid = 1\npeer = \"127.0.0.1:7201\"\nclient = \"127.0.0.1:7101\"";
    for (text, is_at_once) in [
        ("", true),
        ("listen.peer = \"0.0.0.0:7300\"", true),
        ("listen.peer = \"10.0.0.1:7201\"", false),
        ("join = [\"127.0.0.1:7202\"]", false),
        (listed, false),
    ] {
        let config = Settings::parse(text, &Overrides::default()).unwrap();
        let mut empty = recovered(ClusterId::from_name(&config.cluster.name), 1, Vec::new());
        empty.hard_state.current_term = Term::ZERO;
        let mut node = Node::new(&config, empty, Default::default(), Instant(1_000_000_000));
        run_turns(&mut node, 1, 2);
        assert_eq!(node.raft().is_leader(), is_at_once, "{text}");
    }
}

#[test]
fn sole_leader_activates_its_newest_command_set() {
    for (build, before) in [(OLD, None), (NEW, None), (NEW, Some(CommandSet(3)))] {
        let mut node = node(1, build, 1, before);
        assert!(run(&mut node, 1).is_empty());
        assert!(node.raft().is_leader());
        assert_eq!(node.machine().command_set(), build);
    }
}

#[test]
fn leader_activates_a_command_set_only_when_every_member_supports_it() {
    let mut leader = node(1, NEW, 2, Some(OLD));
    run(&mut leader, 1);
    assert!(leader.raft().is_leader(), "the other one is a learner");
    assert_eq!(leader.machine().command_set(), OLD, "node 2's version is unknown");
    for (second, build) in [(3, OLD), (5, NEW)] {
        let hello = node(2, build, 2, None).hello_to(ServerId(1));
        assert_eq!(hello.command_set, build);
        leader.judge_hello(Instant(second * 1_000_000_000), &hello).unwrap();
        receive_alive(&mut leader, &hello, second, false);
        run(&mut leader, second);
        assert_eq!(leader.machine().command_set(), build);
    }
}

#[test]
fn majority_raises_an_older_set_although_a_member_is_absent_or_holds_the_upgrade() {
    for before in (1..OLD.0).map(CommandSet) {
        for is_present in [false, true] {
            let mut leader = node(1, NEW, 2, Some(before));
            if is_present {
                let hello = node(2, NEW, 2, Some(before)).hello_to(ServerId(1));
                leader.judge_hello(Instant(1_000_000_000), &hello).unwrap();
                receive_alive(&mut leader, &hello, 1, true);
            }
            run(&mut leader, 1);
            assert_eq!(leader.machine().command_set(), OLD, "from {before}");
        }
    }
}

/// Passes the leader an `alive` note from the sender of `hello`.
fn receive_alive(leader: &mut Node, hello: &Hello, second: u64, holds_upgrade: bool) {
    let mut args = Vec::new();
    push_arg(&mut args, b"alive");
    let hold = [&[u8::from(holds_upgrade)][..], &hello.boot.0.to_le_bytes()].concat();
    push_arg(&mut args, &[&[1][..], &[0; 16], &hold].concat());
    let (id, words) = (AdminId { boot: Boot::ZERO, number: 0 }, encode_args(Args::new(2, &args)));
    let envelope = Envelope {
        cluster: ClusterId::from_name(&hello.cluster),
        from: hello.sender,
        from_incarnation: hello.sender_incarnation,
        to: ServerId(1),
        to_incarnation: leader.status().incarnation,
    };
    let packet = Packet { envelope, message: Message::Admin { id, term: Term::ZERO, words } };
    leader.handle(Instant(second * 1_000_000_000), Input::Receive { packet }, &mut Vec::new());
}

#[test]
fn leader_upgrades_only_after_a_member_has_reported_that_it_holds_nothing() {
    let mut leader = node(1, NEW, 2, Some(OLD));
    run(&mut leader, 1);
    let hello = node(2, NEW, 2, Some(OLD)).hello_to(ServerId(1));
    let held = OLD;
    // Whether the member connects again, what it then reports, and the resulting version.
    let steps = [
        (true, None, held),
        (false, Some(true), held),
        (true, None, held),
        (false, Some(false), CommandSet::NEWEST),
    ];
    for (second, (connects, holds, in_force)) in (3..).step_by(2).zip(steps) {
        if connects {
            leader.judge_hello(Instant(second * 1_000_000_000), &hello).unwrap();
        }
        let earlier_process = Hello { boot: Boot(hello.boot.0 - 1), ..hello.clone() };
        receive_alive(&mut leader, &earlier_process, second, false);
        holds.inspect(|holds| receive_alive(&mut leader, &hello, second, *holds));
        run(&mut leader, second);
        assert_eq!(leader.machine().command_set(), in_force, "after {second} s");
    }
}

#[test]
fn outdated_build_stops_before_it_loads_a_snapshot_of_a_newer_command_set() {
    let config = Settings::parse(&config_text(1), &Overrides::default()).unwrap();
    let (cluster, newer) =
        (ClusterId::from_name(&config.cluster.name), CommandSet(CommandSet::NEWEST.0 + 1));
    let header = SnapshotHeader {
        ancestry: Default::default(),
        cluster,
        id: SnapshotId { index: LogIndex(9), term: Term(1) },
        membership_index: LogIndex(1),
        membership: membership_entry([member(1)], 1).payload,
        clock: ClusterTime(1),
        revision: Revision(1),
        digest: 0,
        used_bytes: 0,
        command_set: newer,
        gateways: Vec::new(),
    };
    let mut recovered = recovered(cluster, 1, Vec::new());
    (recovered.snapshot, recovered.hard_state.current_term) = (Some((header, 1000)), Term(1));
    // Its sections may be unknown, so it must stop although no chunk has been read.
    let effects =
        run(&mut Node::new(&config, recovered, Default::default(), Instant(1_000_000_000)), 1);
    let is_end =
        |it: &Effect| matches!(it, Effect::Outdated { in_force, .. } if *in_force == newer);
    assert!(effects.iter().any(is_end), "{effects:?}");
}

#[test]
fn outdated_build_stops_before_applying_entries_of_a_newer_command_set() {
    let mut old = node(1, OLD, 1, Some(NEW));
    let unhandled = run(&mut old, 1);
    let is_end = |effect: &Effect| matches!(effect, Effect::Outdated { in_force: NEW, known: OLD });
    assert!(unhandled.iter().any(is_end), "{unhandled:?}");
    assert_eq!(old.machine().last_applied(), LogIndex(2));
    // A newer build applies the same log.
    let mut new = node(1, NEW, 1, Some(NEW));
    assert!(run(&mut new, 1).is_empty());
    assert!(new.machine().last_applied() > LogIndex(2));
}

#[test]
fn outdated_peer_is_refused_with_the_reason() {
    let now = Instant(3_000_000_000);
    let mut leader = node(1, NEW, 2, Some(NEW));
    let hello = |build| node(2, build, 2, None).hello_to(ServerId(1));
    assert!(leader.judge_hello(now, &hello(OLD)).is_ok(), "it is not applied yet");
    run(&mut leader, 4);
    let now = Instant(6_000_000_000);
    let refused = leader.judge_hello(now, &hello(OLD)).unwrap_err();
    assert_eq!(refused.code, Refusal::CommandSet);
    assert_eq!(
        refused.text,
        "server 2 supports the command set up to version 9, and 10 is active: start a newer build \
         of raftkvd there"
    );
    assert!(leader.judge_hello(now, &hello(NEW)).is_ok());
}

#[test]
fn peer_before_the_previous_release_is_refused_with_the_upgrade_path() {
    let paths = "upgrade the cluster to 0.8.0 first, or stop all nodes";
    for (in_force, path) in [(None, paths), (Some(OLDER), paths), (Some(OLD), "start 0.9.0 there")]
    {
        let hello = Hello { command_set: OLDER, ..node(2, NEW, 2, None).hello_to(ServerId(1)) };
        let refused = node(1, NEW, 2, in_force).judge_hello(Instant(1 << 31), &hello).unwrap_err();
        assert_eq!(refused.code, Refusal::CommandSet);
        assert!(refused.text.contains(path), "{}", refused.text);
    }
}

/// Node 2 is a learner, so it cannot become the leader that would raise the set.
#[test]
fn node_stops_if_it_meets_only_older_nodes_under_a_set_that_it_does_not_serve() {
    for (in_force, meets_older, stops) in
        [(OLDER, true, true), (OLDER, false, false), (OLD, true, false)]
    {
        let mut learner = node(2, NEW, 2, Some(in_force));
        let hello = Hello { command_set: OLDER, ..node(1, NEW, 2, None).hello_to(ServerId(2)) };
        let mut effects = Vec::new();
        for now in (1..=5).map(|second| Instant(second * 1_000_000_000)) {
            if meets_older {
                learner.judge_hello(now, &hello).unwrap_err();
            }
            learner.handle(now, Input::Observed { facts: Default::default() }, &mut effects);
        }
        let is_end = |it: &Effect| matches!(it, Effect::AmongOlder { peer: ServerId(1) });
        assert_eq!(effects.iter().any(is_end), stops, "{in_force}: {effects:?}");
    }
}

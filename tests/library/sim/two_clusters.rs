//! An operator's mistake puts a node of a second cluster in the place of a member, while nodes fail.
//!
//! *one-history*: once two such clusters have met, at most one acknowledges anything, unless the operator
//! has lifted the fence.
//!
//! Each cluster runs in a simulation of its own, with all its checkers. Two clusters only ever exchange
//! a hello and its refusal, so the test carries those between them.

use std::time::Duration;

use raftkv_base::types::{Lineage, ServerId};
use raftkv_client::Value;
use raftkv_node::Input;
use raftkv_sim::script::{Kind, Settings};
use raftkv_sim::{Cluster, Connection};

/// The ID of the second cluster's first node, and of the member whose address it has taken.
const PLACE: ServerId = ServerId(1);
const STEP_MS: u64 = 50;
const FAULTS: [Kind; 4] = [Kind::Kill, Kind::Isolate, Kind::PowerLoss, Kind::KillAll];

#[derive(Clone, Copy, PartialEq, Debug)]
enum Mistake {
    /// The old voters return after a takeover.
    Takeover,
    /// A backup is restored on a member's machine.
    Restore,
    /// The only initial member of a cluster that has grown starts with an empty disk.
    EmptyFounder,
}

struct Side {
    cluster: Cluster,
    sent: Vec<Connection>,
    /// A node that stays down, because another has its address.
    displaced: Option<ServerId>,
}

impl Side {
    fn new(cluster: Cluster, displaced: Option<ServerId>) -> Side {
        Side { cluster, sent: Vec::new(), displaced }
    }

    fn lineage(&self) -> Lineage {
        self.cluster.node(self.cluster.alive()[0]).unwrap().lineage()
    }

    fn step(&mut self) {
        let alive = self.cluster.alive();
        if let Some(id) = alive.get(self.cluster.draw(alive.len().max(1) as u64) as usize) {
            let (connection, work) = (self.cluster.connect(*id), self.cluster.draw(2));
            self.cluster.send(connection, &[["INCR n", "EXISTS n"][work as usize]]);
            self.sent.push(connection);
        }
        self.cluster.run_for(Duration::from_millis(STEP_MS));
    }

    /// The number of successes among the commands that were sent since the last call.
    fn acknowledged(&mut self) -> usize {
        let replies =
            std::mem::take(&mut self.sent).into_iter().flat_map(|it| self.cluster.replies(it));
        replies.filter(|reply| matches!(reply, Value::Integer(_))).count()
    }

    fn suffer(&mut self) {
        let kind = FAULTS[self.cluster.draw(FAULTS.len() as u64) as usize];
        let node = self.cluster.draw(self.cluster.ids().len() as u64 + 1);
        self.cluster.strike(kind, node, 0, 0);
    }

    fn recover(&mut self) {
        self.cluster.heal();
        for id in self.cluster.ids().into_iter().filter(|id| Some(*id) != self.displaced) {
            self.cluster.start(id);
        }
    }

    fn ok(&mut self, id: ServerId, line: &str) {
        assert_eq!(self.cluster.call(id, line), Value::Simple("OK".to_owned()), "{line}");
    }
}

struct Pair {
    old: Side,
    new: Side,
    is_connected: bool,
}

fn settings(nodes: u64) -> Settings {
    Settings { nodes, snapshot_kib: 4, ..Cluster::calm() }
}

impl Pair {
    /// Both clusters serve, and have not met.
    fn new(seed: u64, mistake: Mistake) -> Pair {
        let mut old = Side::new(Cluster::with(seed, settings(3)), Some(PLACE));
        old.cluster.run_for(Duration::from_secs(3));
        old.cluster.converge(Duration::from_secs(10));
        old.cluster.kill(PLACE);
        let name = old.cluster.node(ServerId(2)).unwrap().hello_to(PLACE).cluster;
        let (lineage, nodes) = match mistake {
            Mistake::Takeover => (old.lineage().successor(seed), 1 + seed % 2 * 2),
            Mistake::Restore => {
                (Lineage::copy_of(old.lineage().fingerprint(&name), seed), 1 + seed % 2 * 2)
            }
            Mistake::EmptyFounder => (Lineage::ZERO, 1),
        };
        let new = Side::new(Cluster::of_lineage(!seed, settings(nodes), lineage), None);
        let mut pair = Pair { old, new, is_connected: false };
        pair.run_for(4000);
        assert!(pair.acknowledged().iter().all(|count| *count > 0), "both serve while apart");
        pair
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            if self.is_connected && self.new.cluster.node(PLACE).is_some() {
                self.old.cluster.alive().into_iter().for_each(|id| self.dial_from(id));
            }
            self.old.step();
            self.new.step();
        }
    }

    fn dial_from(&mut self, id: ServerId) {
        let node = self.old.cluster.node(id).unwrap();
        if node.peers().iter().any(|peer| peer.id == PLACE && peer.dial) {
            let refused = self.new.cluster.greet(PLACE, &node.hello_to(PLACE)).unwrap_err();
            self.old.cluster.give(id, Input::HelloRefused { peer: Some(PLACE), refused });
        }
    }

    /// The successes of the old and of the new cluster.
    fn acknowledged(&mut self) -> [usize; 2] {
        [self.old.acknowledged(), self.new.acknowledged()]
    }

    /// Lets both clusters fail and recover, while they can reach each other or not.
    fn suffer(&mut self) {
        for _ in 0..4 {
            self.is_connected = self.old.cluster.draw(2) == 0;
            self.old.suffer();
            self.new.suffer();
            self.run_for(500);
            self.old.recover();
            self.new.recover();
            self.run_for(3000);
        }
        self.is_connected = true;
    }
}

#[test]
fn at_most_one_cluster_acknowledges_after_they_have_met_until_the_fence_is_lifted() {
    for mistake in [Mistake::Takeover, Mistake::Restore, Mistake::EmptyFounder] {
        for seed in 0..4 {
            let (mut pair, yielding) =
                (Pair::new(seed, mistake), usize::from(mistake != Mistake::Takeover));
            pair.is_connected = true;
            pair.run_for(1000);
            pair.acknowledged();
            pair.suffer();
            let counts = pair.acknowledged();
            assert!(
                counts[yielding] == 0 && counts[1 - yielding] > 0,
                "one-history: {mistake:?} {seed} {counts:?}"
            );

            let side = if yielding == 0 { &mut pair.old } else { &mut pair.new };
            let alive = side.cluster.alive();
            side.ok(alive[0], &format!("RAFT UNFENCE {}", side.lineage().hex()));
            side.cluster.converge(Duration::from_secs(10));
            alive.into_iter().filter(|id| id.0 % 2 == seed / 2).for_each(|id| side.ok(id, "SAVE"));
            side.cluster.strike(Kind::KillAll, 0, 0, 0);
            pair.suffer();
            pair.run_for(1000);
            pair.acknowledged();
            pair.run_for(1000);
            let counts = pair.acknowledged();
            assert!(
                counts.iter().all(|it| *it > 15),
                "{mistake:?} {seed}: the fence is back: {counts:?}"
            );
        }
    }
}

#[test]
fn returning_voters_find_a_distant_successor_before_they_serve() {
    for seed in 0..4 {
        let mut pair = Pair::new(seed, Mistake::Takeover);
        pair.old.cluster.strike(Kind::KillAll, 0, 0, 0);
        pair.old.recover();
        pair.run_for(1200);
        pair.is_connected = true;
        pair.run_for(5000);
        assert!(matches!(pair.acknowledged(), [0, (1..)]), "one-history: seed {seed}");
    }
}

#[test]
fn minority_of_old_nodes_never_stops_a_restored_cluster() {
    let mut pair = Pair::new(1, Mistake::Restore);
    pair.old.cluster.kill(ServerId(2));
    pair.run_for(2000);
    pair.is_connected = true;
    for _ in 0..5 {
        pair.old.cluster.kill(ServerId(3));
        pair.old.cluster.start(ServerId(3));
        pair.acknowledged();
        pair.run_for(1000);
        assert!(matches!(pair.acknowledged(), [0, (19..)]));
    }
}

#[test]
fn copy_of_a_member_at_another_address_dials_nobody_and_serves_nothing() {
    let mut side = Side::new(Cluster::with(1, settings(3)), None);
    side.cluster.run_for(Duration::from_secs(3));
    side.cluster.kill(PLACE);
    side.cluster.relocate(PLACE, &["10.0.1.1:7201".to_owned()]);
    side.cluster.start(PLACE);
    side.cluster.run_for(Duration::from_secs(3));
    assert!(!side.cluster.node(ServerId(2)).unwrap().raft().has_link(PLACE));
    let reply = side.cluster.call(PLACE, "INCR n");
    assert!(
        matches!(&reply, Value::Error(it) if it.contains("lists it at 10.0.0.1:7201")),
        "{reply:?}"
    );

    side.ok(ServerId(2), "RAFT MOVE 1 10.0.1.1:7201 10.0.1.1:7101");
    side.cluster.run_for(Duration::from_secs(3));
    assert_eq!(side.cluster.call(PLACE, "INCR n"), Value::Integer(1));
}

/// *fit-voter*: a node becomes a voter, or pushes one out, only once it can serve.
#[test]
fn node_that_cannot_serve_replaces_no_voter_while_leaders_change() {
    for seed in 0..4 {
        let mut side = Side::new(Cluster::with(seed, settings(4)), None);
        side.cluster.run_for(Duration::from_secs(3));
        side.ok(ServerId(2), "RAFT REMOVE 1");
        side.cluster.run_for(Duration::from_secs(3));
        side.cluster.kill(PLACE);
        // The node answers at both addresses, and is configured with the last.
        side.cluster.relocate(PLACE, &["10.0.0.1:7201", "10.0.1.1:7201"].map(str::to_owned));
        side.cluster.start(PLACE);
        side.ok(ServerId(2), "RAFT REPLACE 4 1 10.0.0.1:7201 10.0.0.1:7101");
        let voters = |side: &Side| -> Vec<u64> {
            let membership = side.cluster.node(ServerId(2)).unwrap().raft().membership();
            membership.voters().map(|id| id.0).collect()
        };
        for _ in 0..4 {
            side.suffer();
            side.cluster.run_for(Duration::from_millis(500));
            side.recover();
            side.cluster.run_for(Duration::from_secs(3));
            assert_eq!(voters(&side), [2, 3, 4], "fit-voter: seed {seed}");
        }
        side.ok(ServerId(2), "RAFT MOVE 1 10.0.1.1:7201 10.0.1.1:7101");
        side.cluster.run_for(Duration::from_secs(3));
        assert_eq!(voters(&side), [1, 2, 3], "seed {seed}");
    }
}

#[test]
fn cluster_does_not_grow_while_its_only_node_would_bootstrap_again() {
    let mut cluster = Cluster::new(1, 1);
    cluster.run_for(Duration::from_secs(3));
    for line in ["RAFT ADD 2", "RAFT REPLACE 1 2"] {
        let reply = cluster.call(PLACE, &format!("{line} 10.0.0.2:7201 10.0.0.2:7101"));
        let remedy = r#"join = ["10.0.0.2:7201"]"#;
        assert!(matches!(&reply, Value::Error(it) if it.contains(remedy)), "{reply:?}");
    }
}

#[test]
fn new_cluster_takes_no_session_lease_or_watch_of_an_earlier_one_for_its_own() {
    let [mut first, mut second] = [1, 2].map(|seed| Cluster::new(1, seed));
    let [ids, other_ids] = [&mut first, &mut second].map(|cluster| {
        cluster.run_for(Duration::from_secs(3));
        ["SESSION OPEN", "LEASE GRANT 600000"].map(|line| match cluster.call(PLACE, line) {
            Value::Integer(id) => id,
            other => panic!("{line}: {other:?}"),
        })
    });
    for (cluster, [session, lease]) in [(&mut first, other_ids), (&mut second, ids)] {
        for line in [
            format!("SESSION DO {session} 1 1 INCR n"),
            format!("LEASE KEEPALIVE {lease}"),
            format!("KWATCH n FROM {session}"),
        ] {
            assert!(matches!(cluster.call(PLACE, &line), Value::Error(_)), "{line}");
        }
        assert!(matches!(cluster.call(PLACE, "KWATCH n FROM 0"), Value::Integer(_)));
    }
}

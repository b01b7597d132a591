//! A follower whose disk is full of log, so that the snapshot which would free it does not fit.

use std::time::Duration;

use raftkv_base::types::ServerId;
use raftkv_proto::reply_decoder::Value;
use raftkv_sim::Cluster;
use raftkv_sim::script::{Kind, Settings};

const KEYS: u64 = 30;
const VALUE_BYTES: usize = 10_000;
const SEGMENT_BYTES: u64 = 64 * 1024;

struct Run {
    cluster: Cluster,
    leader: ServerId,
    follower: ServerId,
    rounds: u64,
}

impl Run {
    /// The follower has a log of all data and of `rounds` overwrites. Then its disk is full, and the
    /// others go on without it. It has a snapshot from before the overwrites, if there are any.
    fn new(seed: u64, rounds: u64) -> Run {
        Run::with_sizes(seed, rounds, 16, 0)
    }

    /// The data has `padding_bytes` that the log lacks.
    fn with_sizes(seed: u64, rounds: u64, free_kib: u64, padding_bytes: u64) -> Run {
        let mut cluster = Cluster::with(seed, Settings { readmit: 1, ..Cluster::calm() });
        cluster.converge(Duration::from_secs(10));
        let leader = cluster.leader().unwrap();
        let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
        let mut run = Run { cluster, leader, follower, rounds: 0 };
        run.overwrite(1);
        run.cluster.call(leader, &format!("SETRANGE padding {padding_bytes} x"));
        if rounds > 0 {
            run.take_snapshot(follower);
        }
        run.overwrite(rounds);
        run.cluster.strike(Kind::Full, follower.0, free_kib, 0);
        // Small entries fill the log up to its reserve, which the next election then uses.
        let connection = run.cluster.connect(leader);
        while !run.cluster.node(follower).unwrap().raft().is_left_behind() {
            run.cluster.send(connection, &["INCR visits"]);
            run.cluster.run_for(Duration::from_millis(2));
        }
        run.overwrite(1);
        run.cluster.run_for(Duration::from_secs(12));
        assert!(!run.has_caught_up(), "it has not learned how much of its disk is free");
        run
    }

    fn overwrite(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.rounds += 1;
            for key in 0..KEYS {
                let line = format!("SET config:{key} {}", self.value());
                assert_eq!(self.cluster.call(self.leader, &line), Value::Simple("OK".to_owned()));
            }
        }
    }

    fn value(&self) -> String {
        format!("{:0VALUE_BYTES$}", self.rounds)
    }

    fn take_snapshot(&mut self, id: ServerId) {
        self.cluster.call(id, "RAFT SNAPSHOT");
        self.cluster.run_for(Duration::from_secs(1));
    }

    /// Two snapshots let the leader remove its log, so that the follower needs a snapshot.
    fn compact_leader(&mut self) {
        for _ in 0..2 {
            self.overwrite(2);
            self.take_snapshot(self.leader);
        }
        self.cluster.run_for(Duration::from_secs(40));
    }

    fn change_leader(&mut self) {
        let mut ids = self.cluster.ids().into_iter();
        let next = ids.find(|id| ![self.leader, self.follower].contains(id)).unwrap();
        self.cluster.call(self.leader, &format!("RAFT TRANSFER {next}"));
        self.cluster
            .run_until(Duration::from_secs(5), "a new leader", |it| it.leader() == Some(next));
        self.leader = next;
    }

    fn segments(&self) -> u64 {
        let names = self.cluster.file_names(self.follower);
        names.iter().filter(|name| name.ends_with(".wal")).count() as u64
    }

    fn has_caught_up(&self) -> bool {
        let applied = |id| self.cluster.node(id).unwrap().last_applied();
        applied(self.follower) == applied(self.leader)
    }

    /// Every node serves all data, also after a restart of the follower.
    fn check_recovery(&mut self) {
        for _ in 0..2 {
            self.cluster.converge(Duration::from_secs(60));
            for id in self.cluster.ids() {
                let reply = self.cluster.call(id, &format!("GET config:{}", KEYS - 1));
                assert!(reply == Value::Bulk(self.value().into()), "n{id}");
            }
            self.cluster.kill(self.follower);
            self.cluster.start(self.follower);
            self.cluster.run_for(Duration::from_secs(1));
        }
    }
}

#[test]
fn follower_that_is_full_of_log_gets_out_by_itself() {
    for case in 0..8 {
        let [restarts, needs_snapshot, has_new_leader] = [1, 2, 4].map(|bit| case & bit > 0);
        println!("{restarts} {needs_snapshot} {has_new_leader}");
        let mut run = Run::new(1, 4);
        let incarnation = run.cluster.node(run.follower).unwrap().status().incarnation;
        if restarts {
            run.cluster.kill(run.follower);
        }
        if has_new_leader {
            run.change_leader();
        }
        if needs_snapshot {
            run.compact_leader();
        }
        run.cluster.start(run.follower);
        run.cluster.report_free_space(run.follower);
        run.check_recovery();
        assert_eq!(run.cluster.node(run.follower).unwrap().status().incarnation, incarnation);
    }
}

/// Less than a segment is free in each case, so the log cannot grow.
#[test]
fn log_is_removed_exactly_if_the_snapshot_then_fits() {
    let mut outcomes = Vec::new();
    for free_kib in [0, 16, 48, 60] {
        let mut run = Run::with_sizes(1, 0, free_kib, 50_000);
        let segments = run.segments();
        let data_bytes = run.cluster.node(run.follower).unwrap().machine().store().used_bytes();
        let usable_bytes = (segments - 1) * SEGMENT_BYTES + free_kib * 1024;
        let fits = usable_bytes >= data_bytes as u64 + SEGMENT_BYTES / 8;
        println!("{free_kib} KiB free, {segments} segments, {data_bytes} bytes of data");
        run.cluster.report_free_space(run.follower);
        run.cluster.run_for(Duration::from_secs(30));
        if fits {
            assert!(run.cluster.node(run.follower).unwrap().status().snapshot.is_some());
        } else {
            assert_eq!((run.segments(), run.has_caught_up()), (segments, false));
        }
        run.cluster.strike(Kind::Space, run.follower.0, 0, 0);
        run.check_recovery();
        outcomes.push(fits);
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
}

#[test]
fn log_stays_if_no_majority_has_gone_on_without_the_node() {
    let mut cluster = Cluster::new(3, 1);
    cluster.converge(Duration::from_secs(10));
    let leader = cluster.leader().unwrap();
    let mut followers = cluster.ids().into_iter().filter(|id| *id != leader);
    let (follower, absent) = (followers.next().unwrap(), followers.next().unwrap());
    cluster.kill(absent);
    let mut run = Run { cluster, leader, follower, rounds: 0 };
    run.overwrite(5);
    run.cluster.strike(Kind::Full, follower.0, 16, 0);
    run.cluster.report_free_space(follower);
    let line = format!("SET config:0 {}", run.value());
    while !matches!(run.cluster.call(leader, &line), Value::Error(_)) {}
    run.cluster.run_for(Duration::from_secs(30));
    assert!(run.segments() * SEGMENT_BYTES > 5 * KEYS * VALUE_BYTES as u64);
}

#[test]
fn crash_before_the_snapshot_is_durable_loses_no_write() {
    for (seed, delay_ms) in [(1, 0), (2, 2), (3, 100), (4, 255), (5, 300)] {
        println!("seed {seed}");
        let mut run = Run::new(seed, 4);
        let (follower, segments) = (run.follower, run.segments());
        run.cluster.report_free_space(follower);
        let deadline = run.cluster.now().after(Duration::from_secs(30));
        while run.segments() == segments {
            assert!(run.cluster.now() < deadline, "the log is not removed");
            run.cluster.step();
        }
        run.cluster.run_for(Duration::from_millis(delay_ms));
        run.cluster.strike(Kind::PowerLoss, follower.0, 0, 0);
        // The operator deletes the quarantined files.
        run.cluster.strike(Kind::Space, follower.0, 0, 0);
        run.cluster.start(follower);
        run.check_recovery();
    }
}

/// Otherwise new writes could take the space that the smaller snapshot needs.
#[test]
fn snapshot_that_did_not_fit_is_retried_as_soon_as_the_data_has_shrunk() {
    let most_keys = Vec::from_iter((5..KEYS).map(|key| format!("config:{key}"))).join(" ");
    for remedy in ["FLUSHALL".to_owned(), format!("DEL {most_keys}")] {
        // The remedy arrives during the failing snapshot, or after it.
        for delay_ms in [0, 1, 1000] {
            let mut cluster = Cluster::new(1, 1);
            cluster.converge(Duration::from_secs(10));
            let leader = cluster.leader().unwrap();
            let mut run = Run { cluster, leader, follower: leader, rounds: 0 };
            run.overwrite(1);
            let snapshot = |it: &Cluster| it.node(leader).unwrap().raft().snapshot();
            let before = snapshot(&run.cluster);
            run.cluster.strike(Kind::Full, leader.0, 200, 0);
            run.cluster.call(leader, "RAFT SNAPSHOT");
            run.cluster.run_for(Duration::from_millis(delay_ms));
            assert_eq!(snapshot(&run.cluster), before);
            assert!(!matches!(run.cluster.call(leader, &remedy), Value::Error(_)));
            run.cluster
                .run_until(Duration::from_secs(2), "a snapshot", |it| snapshot(it) != before);
        }
    }
}

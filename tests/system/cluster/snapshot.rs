//! Snapshots on real nodes under load: logs stay bounded, a lagging node catches up from a
//! snapshot, and all nodes load the same state after `kill -9`.

use std::path::Path;

use crate::common::cluster::WAIT_TIMEOUT;
use crate::common::{Client, Cluster, Options, Reply, eventually};

const SEGMENT_BYTES: u64 = 256 * 1024;
const SNAPSHOT_LOG_BYTES: u64 = 1024 * 1024;
const VALUE_BYTES: usize = 1000;
const KEYS: usize = 2000;
const BATCH: usize = 50;

/// Snapshot size of the state. The next snapshot is due after twice this much log.
const STATE_BYTES: u64 = (KEYS * (VALUE_BYTES + 100)) as u64;

/// The log retained for two snapshots, plus the current and next segments.
const LOG_BYTES: u64 = 5 * STATE_BYTES + 4 * SEGMENT_BYTES;

fn options() -> Options {
    let toml = format!(
        "\n[storage]\nsegment_bytes = {SEGMENT_BYTES}\nsnapshot_log_bytes = {SNAPSHOT_LOG_BYTES}\n"
    );
    Options { toml, ..Options::default() }
}

/// Overwrites all keys `rounds` times and increments a counter after each round.
fn load(client: &mut Client, from: usize, rounds: usize) {
    for round in from..from + rounds {
        for first in (0..KEYS).step_by(BATCH) {
            let sets: Vec<Vec<String>> =
                (first..first + BATCH).map(|key| set(key, round)).collect();
            for reply in client.pipeline(&sets).unwrap() {
                assert_eq!(reply, Reply::ok());
            }
        }
        assert!(client.must(&["INCR", "rounds"]).number().is_some());
    }
}

fn set(key: usize, round: usize) -> Vec<String> {
    vec!["SET".to_owned(), format!("key:{key}"), value(key, round)]
}

fn value(key: usize, round: usize) -> String {
    format!("{round}:{key}:{}", "v".repeat(VALUE_BYTES))
}

/// Total size and number of the files in a directory whose names end in `suffix`.
fn file_usage(directory: &Path, suffix: &str) -> (u64, usize) {
    let mut bytes = 0;
    let mut files = 0;
    for entry in std::fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        // A file may be removed during the scan.
        if entry.file_name().to_string_lossy().ends_with(suffix)
            && let Ok(data) = entry.metadata()
        {
            bytes += data.len();
            files += 1;
        }
    }
    (bytes, files)
}

fn assert_bounded(cluster: &Cluster, position: usize) {
    let data = &cluster.nodes[position].data;
    eventually("obsolete files are deleted", WAIT_TIMEOUT, || {
        let (log_bytes, _) = file_usage(&data.join("log"), ".wal");
        let (_, snapshots) = file_usage(&data.join("snap"), ".snap");
        (log_bytes <= LOG_BYTES && snapshots <= 2).then_some(())
    });
}

/// Every key's value on a node, by a linearizable read.
fn dump(cluster: &Cluster, position: usize) -> Vec<Reply> {
    let mut client = cluster.client(position);
    let gets: Vec<Vec<String>> =
        (0..KEYS).map(|key| vec!["GET".to_owned(), format!("key:{key}")]).collect();
    gets.chunks(500).flat_map(|some| client.pipeline(some).unwrap()).collect()
}

#[test]
#[ignore = "slow"]
fn log_stays_bounded_and_lagging_node_catches_up_from_snapshot() {
    let mut cluster = Cluster::start_with(options());
    let leader = cluster.wait_for_leader();
    let mut client = cluster.client(leader);

    // 1. Write ten times the snapshot threshold. Every node takes snapshots and keeps a short log.
    load(&mut client, 0, 5);
    cluster.wait_until_caught_up();
    for position in 0..3 {
        let taken = || (cluster.info_number(position, "raft_snapshot_index") > 1).then_some(());
        eventually("a snapshot is taken", WAIT_TIMEOUT, taken);
        assert_bounded(&cluster, position);
    }

    // 2. Kill one node. The others compact past its last entry.
    let away = cluster.others(leader)[0];
    let reached = cluster.info_number(away, "raft_last_log_index");
    cluster.kill(away);
    let mut rounds = 5;
    eventually("the log is compacted past the dead node's last entry", 3 * WAIT_TIMEOUT, || {
        load(&mut client, rounds, 1);
        rounds += 1;
        (cluster.info_number(leader, "raft_first_log_index") > reached + 1).then_some(())
    });

    // 3. It comes back under load, and is brought up to date by a snapshot.
    cluster.restart(away);
    load(&mut client, rounds, 3);
    rounds += 3;
    cluster.wait_until_caught_up();
    let log = cluster.nodes[away].logged();
    assert!(log.contains("received"), "by a snapshot:\n{log}");
    assert!(log.contains("loaded the state up to entry"), "{log}");
    let expected: Vec<Reply> = (0..KEYS).map(|key| Reply::bulk(&value(key, rounds - 1))).collect();
    // The later rounds have overwritten every key. Only the counter shows that the node has both
    // the rounds in the snapshot and those since its return.
    assert_eq!(cluster.client(away).must(&["GET", "rounds"]), Reply::bulk(&rounds.to_string()));
    for position in 0..3 {
        assert!(dump(&cluster, position) == expected, "node {position} holds the last round");
    }

    // 4. Kill all nodes. Each reloads its state.
    cluster.kill_all();
    for position in 0..3 {
        cluster.restart(position);
    }
    cluster.wait_until_caught_up();
    for position in 0..3 {
        assert!(dump(&cluster, position) == expected, "node {position} after its restart");
        let mut client = cluster.client(position);
        assert_eq!(client.must(&["GET", "rounds"]), Reply::bulk(&rounds.to_string()));
        assert_bounded(&cluster, position);
    }

    // 5. A clean restart also loses nothing and continues the on-disk log.
    let stopped = cluster.others(cluster.wait_for_leader())[0];
    cluster.nodes[stopped].signal(rustix::process::Signal::TERM);
    assert!(cluster.nodes[stopped].wait(WAIT_TIMEOUT).success());
    cluster.restart(stopped);
    cluster.wait_until_caught_up();
    assert!(dump(&cluster, stopped) == expected);
}

#[test]
fn raft_snapshot_command_takes_a_snapshot_immediately() {
    let cluster = Cluster::start_with(options());
    let leader = cluster.wait_for_leader();
    let mut client = cluster.client(leader);
    assert_eq!(client.must(&["SET", "a", "1"]), Reply::ok());
    assert_eq!(client.must(&["RAFT", "SNAPSHOT"]), Reply::ok());
    eventually("it is taken", WAIT_TIMEOUT, || {
        (cluster.info_number(leader, "raft_snapshot_index") > 1).then_some(())
    });
    let (bytes, files) = file_usage(&cluster.nodes[leader].data.join("snap"), ".snap");
    assert_eq!((bytes, files), (cluster.info_number(leader, "raft_snapshot_bytes"), 1));
}

//! Counts system calls to check that a majority has synced before each acknowledgement.
//!
//! One client sends one command at a time while strace records every node's fdatasync calls. The
//! test is `#[ignore]`d because it needs strace.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::common::strace::{self, Call};
use crate::common::{Cluster, Options, Reply, eventually};

const WRITES: usize = 100;
/// strace reads the clock before the call returns, and the test reads the same clock after the
/// reply arrives. The test's intervals can therefore only be too long.
const CALLS: &str = "trace=fdatasync,fsync,pwrite64,pwritev,pwritev2,write";

fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

fn is_sync(call: &Call) -> bool {
    call.name == "fdatasync" && call.line.contains(" = 0 ")
}

#[test]
#[ignore = "needs strace"]
fn majority_syncs_before_each_acknowledgement() {
    // 1. Three nodes, each traced into files of its own.
    let mut cluster = Cluster::prepare(Options {
        // Tracing slows a node down, so use timeouts that keep it from losing leadership.
        toml: "\n[raft]\nelection_timeout_ms = [1000, 2000]\nheartbeat_ms = 100\n\
               [storage]\nsync = \"thread\"\n"
            .to_owned(),
        ..Options::default()
    });
    let mut prefixes: Vec<PathBuf> = Vec::new();
    for position in 0..3 {
        let prefix = cluster.directory().join(format!("trace{position}"));
        cluster.set_wrapper(position, strace::wrapper(&prefix, CALLS, &[]));
        cluster.restart(position);
        prefixes.push(prefix);
    }
    cluster.wait_until_caught_up();

    // 2. One client connects to a follower.
    let leader = cluster.wait_for_leader();
    let mut client = cluster.client(cluster.others(leader)[0]);
    let mut intervals = Vec::new();
    for number in 0..WRITES {
        let sent = now();
        assert_eq!(client.must(&["SET", "k", &number.to_string()]), Reply::ok());
        intervals.push((sent, now()));
    }

    // 3. The traces are complete once the nodes have exited.
    cluster.kill_all();
    eventually("strace has ended", Duration::from_secs(10), || {
        let ended = |prefix: &PathBuf| {
            let calls = strace::calls(prefix);
            calls.last().is_some_and(|call| call.ended > intervals[WRITES - 1].0)
        };
        (prefixes.iter().filter(|prefix| ended(prefix)).count() >= 2).then_some(())
    });
    let syncs: Vec<Vec<f64>> = prefixes
        .iter()
        .map(|prefix| strace::calls(prefix).into_iter().filter(is_sync).map(|c| c.ended).collect())
        .collect();

    // 4. At least two of the three nodes synced during each write.
    for (number, &(sent, acknowledged)) in intervals.iter().enumerate() {
        let within = |at: &&f64| (sent..=acknowledged).contains(*at);
        let nodes = syncs.iter().filter(|node| node.iter().any(|at| within(&at))).count();
        assert!(nodes >= 2, "write {number} was acknowledged when {nodes} node had synced it");
    }
    let counts: Vec<usize> = syncs.iter().map(Vec::len).collect();
    assert!(counts[leader] >= WRITES, "the leader synced {counts:?}");
    assert!(counts.iter().sum::<usize>() >= 2 * WRITES, "all nodes synced {counts:?}");
    println!("{WRITES} acknowledgements, fdatasync calls per node: {counts:?}");
}

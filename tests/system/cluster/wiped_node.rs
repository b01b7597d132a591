//! A node that has lost its disk does not vote, and logs the reason.

use std::time::Duration;

use crate::common::{Cluster, Reply, eventually};

#[test]
#[ignore = "slow"]
fn wiped_node_does_not_vote_and_logs_the_reason() {
    let mut cluster = Cluster::start();
    cluster.client(0).must(&["SET", "a", "1"]);
    cluster.wait_until_caught_up();

    // 1. A follower comes back with an empty directory.
    let leader = cluster.wait_for_leader();
    let [wiped, other] = cluster.others(leader)[..] else { panic!("expected three running nodes") };
    cluster.kill(wiped);
    std::fs::remove_dir_all(&cluster.nodes[wiped].data).unwrap();
    cluster.restart(wiped);
    eventually(
        "the wiped node reports that it is recovering",
        crate::common::cluster::WAIT_TIMEOUT,
        || {
            let info = cluster.info(wiped)?;
            (info.get("raft_role")? == "recovering").then_some(())
        },
    );
    let warning =
        eventually("the node logs the reason", crate::common::cluster::WAIT_TIMEOUT, || {
            let log = cluster.nodes[wiped].logged();
            let line = log.lines().find(|line| line.contains("[WARN]") || line.contains("[ERROR]"));
            line.map(str::to_owned)
        });
    println!("{warning}");

    // 2. The remaining majority keeps serving.
    assert_eq!(cluster.client(leader).must(&["SET", "a", "2"]), Reply::ok());

    // 3. Kill the other follower. The wiped node must not count towards a majority.
    cluster.kill(other);
    let mut client = cluster.client(leader);
    client.set_timeout(Duration::from_secs(30));
    let reply = client.must(&["SET", "a", "3"]);
    assert!(reply.is_error(), "a wiped node counted towards the majority: {reply:?}");
    assert!(cluster.leader().is_none(), "there is no leader");

    // 4. Restarting the follower restores the majority, and nothing is lost.
    cluster.restart(other);
    eventually("a majority is back", crate::common::cluster::WAIT_TIMEOUT, || cluster.leader());
    let value = cluster.client(other).must(&["GET", "a"]).text();
    assert!(["2", "3"].contains(&value.as_str()), "{value}");
}

#[test]
#[ignore = "slow"]
fn wiped_nodes_never_bootstrap_a_second_cluster() {
    let mut cluster = Cluster::start();
    cluster.client(0).must(&["SET", "a", "1"]);
    cluster.wait_until_caught_up();
    // Two of three come back empty; the third still knows the cluster.
    for position in [0, 1] {
        cluster.kill(position);
        std::fs::remove_dir_all(&cluster.nodes[position].data).unwrap();
        cluster.restart(position);
    }
    for position in [0, 1] {
        eventually("it is recovering", crate::common::cluster::WAIT_TIMEOUT, || {
            (cluster.info(position)?.get("raft_role")? == "recovering").then_some(())
        });
    }
    let reply = cluster.client(0).must(&["SET", "a", "2"]);
    assert!(reply.text().starts_with("LOADING "), "{reply:?}");
    assert!(cluster.leader().is_none());
}

#[test]
fn outdated_directory_copy_stays_excluded_across_restarts() {
    let mut cluster = Cluster::start();
    cluster.client(0).must(&["SET", "a", "1"]);
    cluster.wait_until_caught_up();
    let leader = cluster.wait_for_leader();
    let position = cluster.others(leader)[0];

    // 1. Copy a stopped node's directory, then boot the node three more times.
    cluster.kill(position);
    let data = cluster.nodes[position].data.clone();
    let copy = data.with_extension("copy");
    copy_directory(&data, &copy);
    for _ in 0..3 {
        cluster.restart(position);
        eventually("it is back", crate::common::cluster::WAIT_TIMEOUT, || {
            cluster.is_healthy(position).then_some(())
        });
        cluster.kill(position);
    }

    // 2. Swap in the copy. Each restart raises its boot counter, eventually past the original's,
    //    but it stays excluded.
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    for _ in 0..5 {
        cluster.restart(position);
        eventually("it is recovering", crate::common::cluster::WAIT_TIMEOUT, || {
            (cluster.info(position)?.get("raft_role")? == "recovering").then_some(())
        });
        cluster.kill(position);
    }
}

fn copy_directory(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), &target).unwrap();
        }
    }
}

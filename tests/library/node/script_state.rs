//! A script sees exactly the state to which its writes are applied, also on a new leader whose log
//! ends with an unapplied outcome in parts.

use std::time::Duration;

use raftkv::proto::reply_decoder::Value;
use raftkv::sim::Cluster;
use raftkv::sim::script::Settings;

use super::values::{assert_fails_with, await_replies, bootstrapped_with, followers, ok};

/// The replies to `lines`, which both followers receive right after their leader was killed with an
/// uncommitted script that sets `k` to 6,000 bytes.
fn replies_after_failover(seed: u64, lines: &[&str]) -> [Vec<Value>; 2] {
    // With this budget, applying pauses after each part.
    let settings = Settings { turn_work: 1500, ..Cluster::calm() };
    let (mut cluster, leader) = bootstrapped_with(seed, settings);
    assert_eq!(cluster.call(leader, "SET warm 1"), ok());
    cluster.converge(Duration::from_secs(1));
    let last = |cluster: &Cluster, id| cluster.node(id).unwrap().status().last_log_index;
    let (before, writer) = (last(&cluster, leader), cluster.connect(leader));
    cluster.send(writer, &["EVAL redis.call('SET','k',string.rep('x',6000)) 0"]);
    let others = followers(&cluster, leader);
    cluster.run_until(Duration::from_secs(1), "the replication of three parts and a batch", |it| {
        others.iter().all(|id| last(it, *id) == before.plus(4))
    });
    cluster.kill(leader);
    let clients = others.map(|id| cluster.connect(id));
    clients.iter().for_each(|client| cluster.send(*client, lines));
    clients.map(|client| await_replies(&mut cluster, client, lines.len()))
}

fn check_all_seeds() {
    let copy =
        "EVAL redis.call('SET','k2',redis.call('GET','k'));return(redis.call('STRLEN','k2')) 0";
    for seed in 0..10 {
        for lines in [&["SET k never NX", copy][..], &[copy]] {
            for replies in replies_after_failover(seed, lines) {
                assert_eq!(replies.last(), Some(&Value::Integer(6000)), "seed {seed}: {replies:?}");
            }
        }
    }
}

#[test]
fn script_on_a_new_leader_sees_the_outcome_that_was_logged_in_parts() {
    check_all_seeds();
    assert_fails_with("trial-drops-parts", check_all_seeds);
}

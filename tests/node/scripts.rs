//! Scripts in simulated clusters: timestamps, entry sizes, limits and failover.
#![cfg(feature = "lua")]

use std::time::Duration;

use raftkv::proto::reply_decoder::Value;
use raftkv::sim::script::Settings;
use raftkv::sim::{Cluster, Connection};

use super::values::{founded_with, ok};

/// Runs the cluster until `client` has received `count` replies.
fn replies(cluster: &mut Cluster, client: Connection, count: usize) -> Vec<Value> {
    let (mut replies, start) = (Vec::new(), cluster.now());
    while replies.len() < count {
        assert!(cluster.now().since(start) < Duration::from_secs(120), "only {replies:?} arrived");
        cluster.step();
        replies.extend(cluster.replies(client));
    }
    replies
}

fn call(cluster: &mut Cluster, client: Connection, line: &str) -> Value {
    cluster.send(client, &[line]);
    replies(cluster, client, 1).remove(0)
}

fn unix_ms(time: &Value) -> i64 {
    let Value::Array(parts) = time else { panic!("{time:?} is no time") };
    let [seconds, micros] = [0, 1].map(|at| match &parts[at] {
        Value::Bulk(digits) => String::from_utf8_lossy(digits).parse::<i64>().unwrap(),
        other => panic!("{other:?} is no number"),
    });
    seconds * 1000 + micros / 1000
}

#[test]
fn lock_taken_while_scripts_run_lasts_its_whole_ttl() {
    let commands = ["SET lock a NX PX 408", "EVAL return(redis.call('SET','lock','a','PX',408)) 0"];
    for (seed, command) in (0..6).zip(commands.iter().cycle()) {
        let settings = Settings { turn_work: 1, turn_us: 8000, ..Cluster::calm() };
        let (mut cluster, leader) = founded_with(seed, settings);
        let node = cluster.ids()[seed as usize / 2];
        let [busy, client] = [leader, node].map(|id| cluster.connect(id));
        cluster.send(busy, &["EVAL return(redis.call('INCR','n')) 0"; 64]);
        cluster.run_for(Duration::from_millis(150));
        let sent = unix_ms(&call(&mut cluster, client, "TIME"));
        cluster.send(client, &[command, "PEXPIRETIME lock"]);
        let [set, Value::Integer(expires)] = &replies(&mut cluster, client, 2)[..] else {
            panic!()
        };
        assert_eq!(*set, ok());
        assert!(expires - sent >= 408, "{command} on {node} lasts {} ms", expires - sent);
    }
}

#[test]
#[ignore = "slow"]
fn transaction_of_refused_scripts_never_outgrows_a_frame() {
    let (mut cluster, leader) = founded_with(1, Cluster::calm());
    let client = cluster.connect(leader);
    let Value::Bulk(digest) = call(&mut cluster, client, "SCRIPT LOAD #!lua\nreturn(1)") else {
        panic!("no digest")
    };
    assert_eq!(call(&mut cluster, client, "CONFIG SET maxmemory 1"), ok());
    let script = format!("EVALSHA {} 0", String::from_utf8_lossy(&digest));
    let lines = [&["MULTI"], &[script.as_str(); 120_000][..], &["EXEC"]].concat();
    cluster.send(client, &lines);
    let errors = match replies(&mut cluster, client, lines.len()).pop().unwrap() {
        Value::Array(errors) => errors,
        error => vec![error],
    };
    assert!(errors.iter().all(|e| matches!(e, Value::Error(text) if text.starts_with("OOM"))));
    assert_eq!(call(&mut cluster, client, "DEL a"), Value::Integer(0));
    assert_eq!(cluster.leader(), Some(leader));
}

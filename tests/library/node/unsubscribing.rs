//! A subscriber receives every message that was acknowledged before it sent `UNSUBSCRIBE`, and
//! receives it before the confirmation.

use std::time::Duration;

use raftkv::limits;
use raftkv::proto::reply_decoder::Value;
use raftkv::sim::script::Settings;
use raftkv::sim::{Cluster, Connection};
use raftkv::types::ServerId;

use super::values::{bootstrapped_with, bulk};

/// The commands that subscribe, publish and unsubscribe.
const KINDS: [[&str; 3]; 6] = [
    ["SUBSCRIBE orders", "PUBLISH", "UNSUBSCRIBE orders"],
    ["SUBSCRIBE orders", "PUBLISH", "UNSUBSCRIBE"],
    ["PSUBSCRIBE order*", "PUBLISH", "PUNSUBSCRIBE order*"],
    ["PSUBSCRIBE order*", "PUBLISH", "PUNSUBSCRIBE"],
    ["SSUBSCRIBE orders", "SPUBLISH", "SUNSUBSCRIBE orders"],
    ["SSUBSCRIBE orders", "SPUBLISH", "SUNSUBSCRIBE"],
];

/// A cluster, with its leader first among the nodes.
fn start(seed: u64) -> (Cluster, [ServerId; 3]) {
    let (cluster, leader) = bootstrapped_with(seed, Settings { nodes: 3, ..Cluster::calm() });
    let mut nodes = cluster.ids();
    nodes.sort_by_key(|id| *id != leader);
    (cluster, nodes.try_into().expect("three nodes"))
}

fn subscribe(cluster: &mut Cluster, node: ServerId, line: &str) -> Connection {
    let subscriber = cluster.connect(node);
    cluster.send(subscriber, &["HELLO 3", line]);
    receive_until(cluster, subscriber, "subscribe");
    subscriber
}

fn words(value: &Value) -> &[Value] {
    if let Value::Push(words) = value { words } else { &[] }
}

/// Returns the payloads of the messages that precede the push whose name ends in `suffix`.
fn receive_until(cluster: &mut Cluster, subscriber: Connection, suffix: &str) -> Vec<Value> {
    let is = |words: &[Value], suffix: &str| match words.first() {
        Some(Value::Bulk(name)) => name.ends_with(suffix.as_bytes()),
        _ => false,
    };
    let mut payloads = Vec::new();
    for _ in 0..100_000 {
        cluster.step();
        for words in cluster.replies(subscriber).iter().map(words) {
            if is(words, suffix) {
                return payloads;
            }
            payloads.extend(words.last().filter(|_| is(words, "message")).cloned());
        }
    }
    panic!("no push ends in {suffix}");
}

/// Returns as soon as the last command is answered.
fn publish(cluster: &mut Cluster, node: ServerId, lines: &[&str]) {
    let (publisher, mut replies) = (cluster.connect(node), Vec::new());
    cluster.send(publisher, lines);
    while replies.len() < lines.len() {
        cluster.step();
        replies.extend(cluster.replies(publisher));
    }
    assert!(!replies.iter().any(|it| matches!(it, Value::Error(_))), "{replies:?}");
}

#[test]
fn message_acknowledged_by_any_node_precedes_the_confirmation() {
    for (seed, [begin, command, end]) in (0..).zip(KINDS) {
        let (mut cluster, nodes) = start(seed);
        for (from, to) in nodes.into_iter().flat_map(|from| nodes.map(|to| (from, to))) {
            let subscriber = subscribe(&mut cluster, to, begin);
            publish(&mut cluster, from, &[&format!("{command} orders paid")]);
            cluster.send(subscriber, &[end]);
            let received = receive_until(&mut cluster, subscriber, "unsubscribe");
            assert_eq!(received, [bulk("paid")], "{end}, published on {from}, received on {to}");
        }
    }
}

#[test]
fn follower_that_lacks_the_message_catches_up_first() {
    for (seed, [begin, command, end]) in (0..).zip(KINDS) {
        let (mut cluster, [leader, follower, _]) = start(seed);
        let subscriber = subscribe(&mut cluster, follower, begin);
        cluster.cut(leader, follower);
        publish(&mut cluster, leader, &[&format!("{command} orders paid")]);
        cluster.send(subscriber, &[end]);
        cluster.run_for(Duration::from_millis(10));
        cluster.heal();
        assert_eq!(receive_until(&mut cluster, subscriber, "unsubscribe"), [bulk("paid")], "{end}");
    }
}

#[test]
fn own_pipelined_message_precedes_the_confirmation() {
    for (seed, [begin, command, end]) in (0..).zip(KINDS) {
        let (mut cluster, nodes) = start(seed);
        for node in nodes {
            let subscriber = subscribe(&mut cluster, node, begin);
            cluster.send(subscriber, &[&format!("{command} orders paid"), end]);
            let received = receive_until(&mut cluster, subscriber, "unsubscribe");
            assert_eq!(received, [bulk("paid")], "{end} on {node}");
        }
    }
}

#[test]
fn messages_that_take_several_turns_to_deliver_precede_the_confirmation() {
    const MESSAGES: usize = 16;
    let (mut cluster, [leader, follower, _]) = start(1);
    let subscribers: Vec<_> =
        (0..16).map(|_| subscribe(&mut cluster, follower, "SUBSCRIBE orders")).collect();
    // One message to all subscribers uses a turn's budget.
    let size = limits::PUBLISH_TURN_BYTES / subscribers.len();
    let line = format!("PUBLISH orders {}", "x".repeat(size));
    cluster.cut(leader, follower);
    publish(&mut cluster, leader, &[&*line; MESSAGES]);
    cluster.send(subscribers[0], &["UNSUBSCRIBE"]);
    cluster.heal();
    assert_eq!(receive_until(&mut cluster, subscribers[0], "unsubscribe").len(), MESSAGES);
}

#[test]
fn steady_messages_do_not_delay_the_confirmation() {
    let (mut cluster, [leader, follower, _]) = start(2);
    let subscriber = subscribe(&mut cluster, follower, "SUBSCRIBE orders");
    let publisher = cluster.connect(leader);
    let is_confirmed = (0..1000).any(|round| {
        cluster.send(publisher, &["PUBLISH orders paid"]);
        if round == 100 {
            cluster.send(subscriber, &["UNSUBSCRIBE"]);
        }
        cluster.run_for(Duration::from_micros(100));
        cluster.replies(subscriber).iter().any(|it| words(it).first() == Some(&bulk("unsubscribe")))
    });
    assert!(is_confirmed);
}

#[test]
fn connection_without_subscriptions_needs_no_leader() {
    let (mut cluster, [leader, follower, _]) = start(3);
    cluster.cut(leader, follower);
    let client = cluster.connect(follower);
    cluster.send(client, &["UNSUBSCRIBE", "PUNSUBSCRIBE", "SUNSUBSCRIBE"]);
    cluster.run_for(Duration::from_millis(20));
    assert_eq!(cluster.replies(client).len(), 3);
}

#[test]
fn pipelined_commands_share_one_round_trip() {
    let (mut cluster, [_, follower, _]) = start(4);
    let subscriber = subscribe(&mut cluster, follower, "SUBSCRIBE orders");
    cluster.send(subscriber, &["UNSUBSCRIBE invoices"; 1000]);
    cluster.run_for(Duration::from_millis(20));
    assert_eq!(cluster.replies(subscriber).len(), 1000);
}

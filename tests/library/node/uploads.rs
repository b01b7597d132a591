//! Long writes that are logged in parts, and what the members agree on for large values.

use std::time::Duration;

use raftkv::proto::reply_decoder::Value;
use raftkv::sim::script::Kind;
use raftkv::sim::{Cluster, Connection};
use raftkv::types::ServerId;

use super::slow_links::with_delay;
use super::values::{await_replies, bootstrapped, bulk, followers, ok};

const SECOND: Duration = Duration::from_secs(1);
const BYTES: i64 = 3_000_000;

fn info(cluster: &mut Cluster, id: ServerId, field: &str) -> i64 {
    let Value::Bulk(text) = cluster.call(id, "INFO everything") else { panic!("not a text") };
    let mut lines = str::from_utf8(&text).unwrap().lines();
    lines.find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok()).unwrap()
}

/// Sends a command whose last argument is long, and returns in the middle of its upload.
fn start(cluster: &mut Cluster, id: ServerId, command: &str) -> Connection {
    let client = cluster.connect(id);
    cluster.send(client, &[&format!("{command} {}", "x".repeat(BYTES as usize))]);
    cluster.run_for(SECOND);
    assert!((1..BYTES).contains(&info(cluster, id, "upload_bytes")));
    client
}

fn assert_all_hold(cluster: &mut Cluster, length: i64) {
    cluster.run_for(8 * SECOND);
    for id in cluster.alive() {
        assert_eq!(cluster.call(id, "STRLEN report"), Value::Integer(length));
        assert_eq!(info(cluster, id, "upload_bytes"), 0);
    }
}

#[test]
fn other_clients_overtake_an_upload_but_its_own_connection_does_not() {
    for is_forwarded in [false, true] {
        let (mut cluster, leader) = with_delay(1000);
        let id = if is_forwarded { followers(&cluster, leader)[0] } else { leader };
        let client = start(&mut cluster, id, "APPEND report");
        cluster.send(client, &["STRLEN report", "APPEND report !"]);
        for line in ["APPEND report title", "STRLEN report"] {
            let sent = cluster.now();
            assert_eq!(cluster.call(id, line), Value::Integer(5));
            assert!(cluster.now().since(sent) < SECOND / 2);
        }
        let lengths = [BYTES + 5, BYTES + 5, BYTES + 6].map(Value::Integer);
        assert_eq!(await_replies(&mut cluster, client, 3), lengths);
    }
}

#[test]
fn an_upload_runs_once_through_a_flush_a_leader_change_and_a_restart_from_a_snapshot() {
    for command in ["APPEND report", "EVAL return(redis.call('append',KEYS[1],ARGV[1])) 1 report"] {
        let (mut cluster, leader) = with_delay(1000);
        let [gateway, _] = followers(&cluster, leader);
        let client = start(&mut cluster, gateway, command);
        assert_eq!(cluster.call(leader, "RAFT SNAPSHOT"), ok());
        assert_eq!(cluster.call(leader, "FLUSHALL"), ok());
        cluster.run_until(SECOND, "a snapshot", |it| {
            it.node(leader).unwrap().status().snapshot.is_some()
        });
        cluster.kill(leader);
        cluster.start(leader);
        assert_all_hold(&mut cluster, BYTES);
        assert_eq!(cluster.replies(client), [Value::Integer(BYTES)]);
    }
}

#[test]
fn parts_are_freed_whether_or_not_their_gateway_returns() {
    for (is_leader, returns) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut cluster, leader) = with_delay(1000);
        let id = if is_leader { leader } else { followers(&cluster, leader)[0] };
        start(&mut cluster, id, "SET report");
        cluster.kill(id);
        if returns {
            cluster.start(id);
        }
        assert_all_hold(&mut cluster, 0);
    }
}

#[test]
fn an_upload_that_is_cut_off_fails_for_certain() {
    let (mut cluster, leader) = with_delay(1000);
    let [gateway, _] = followers(&cluster, leader);
    let client = start(&mut cluster, gateway, "SET report");
    cluster.strike(Kind::Isolate, gateway.0, 0, 0);
    cluster.run_for(3 * SECOND);
    let replies = cluster.replies(client);
    assert!(
        matches!(&replies[..], [Value::Error(it)] if it.starts_with("CLUSTERDOWN")),
        "{replies:?}"
    );
    cluster.heal();
    assert_all_hold(&mut cluster, 0);
}

#[test]
fn all_gateways_share_one_budget_and_no_upload_times_out_while_it_waits() {
    let (mut cluster, leader) = with_delay(1000);
    cluster.set_large_command_memory(leader, 0);
    cluster.run_for(SECOND);
    let line = format!("SET report {}", "x".repeat(7 << 20));
    let clients = [1, 2, 3, 1, 2].map(|id| cluster.connect(ServerId(id)));
    clients.iter().for_each(|client| cluster.send(*client, &[&line]));
    for _ in 0..40 {
        cluster.run_for(SECOND);
        assert!(info(&mut cluster, leader, "upload_bytes") <= 24 << 20);
    }
    clients.iter().for_each(|client| assert_eq!(cluster.replies(*client), [ok()]));
}

#[test]
fn the_smallest_member_sets_the_limit_even_while_it_is_down() {
    let (mut cluster, leader) = bootstrapped(1);
    let [small, other] = followers(&cluster, leader);
    let limit = |cluster: &mut Cluster| {
        cluster.run_for(3 * SECOND);
        info(cluster, other, "raft_max_value_bytes") >> 20
    };
    assert_eq!(limit(&mut cluster), 64);
    cluster.set_large_command_memory(small, 32 << 20);
    assert_eq!(limit(&mut cluster), 16);
    assert!(matches!(cluster.call(other, "SETRANGE report 16777216 x"), Value::Error(_)));
    assert_eq!(cluster.call(other, "RAFT SNAPSHOT"), ok());
    cluster.run_for(SECOND);
    cluster.ids().into_iter().for_each(|id| cluster.kill(id));
    [leader, other].into_iter().for_each(|id| cluster.start(id));
    assert_eq!(limit(&mut cluster), 16);
    cluster.start(small);
    assert_eq!(limit(&mut cluster), 64);
}

#[test]
fn a_long_turn_causes_an_election_only_if_no_large_value_explains_it() {
    let (mut cluster, leader) = bootstrapped(1);
    let survives = |cluster: &mut Cluster, paused: &[ServerId], ms| {
        cluster.run_for(4 * SECOND);
        let term = |it: &Cluster| it.node(leader).unwrap().status().current_term;
        let before = term(cluster);
        paused.iter().for_each(|id| cluster.strike(Kind::Pause, id.0, ms, 0));
        cluster.run_for(2 * SECOND);
        term(cluster) == before
    };
    let (others, any_leader) = (followers(&cluster, leader), [ServerId(0)]);
    assert_eq!(cluster.call(leader, "SETRANGE report 45000000 x"), Value::Integer(45_000_001));
    assert!(survives(&mut cluster, &any_leader, 400));
    assert!(survives(&mut cluster, &others, 400));
    assert!(!survives(&mut cluster, &any_leader, 800));
    assert_eq!(cluster.call(leader, "GETRANGE report -1 -1"), bulk("x"));
    assert_eq!(cluster.call(leader, "DEL report"), Value::Integer(1));
    assert!(!survives(&mut cluster, &any_leader, 400));
}

#[test]
fn the_long_writes_of_a_pipeline_time_out_together() {
    let (mut cluster, leader) = bootstrapped(1);
    let client = cluster.connect(leader);
    followers(&cluster, leader).into_iter().for_each(|id| cluster.kill(id));
    let line = format!("SET report {}", "x".repeat(1_500_000));
    cluster.send(client, &[line.as_str(); 5]);
    cluster.run_for(8 * SECOND);
    let replies = cluster.replies(client);
    assert_eq!(replies.iter().filter(|it| matches!(it, Value::Error(_))).count(), 5);
}

#[test]
fn an_ordinary_session_keeps_a_long_popped_element_until_it_is_acknowledged() {
    let (mut cluster, leader) = bootstrapped(1);
    let ([other, _], job) = (followers(&cluster, leader), "x".repeat(2 << 20));
    assert_eq!(cluster.call(leader, &format!("RPUSH jobs {job}")), Value::Integer(1));
    let Value::Integer(session) = cluster.call(leader, "SESSION OPEN") else { panic!("no ID") };
    let pop = format!("SESSION DO {session} 1 1 LPOP jobs");
    assert!(cluster.call(leader, &pop) == bulk(&job));
    assert_eq!(cluster.call(other, "RAFT SNAPSHOT"), ok());
    cluster.run_for(SECOND);
    cluster.kill(other);
    cluster.start(other);
    cluster.run_for(SECOND);
    assert!(cluster.call(other, &pop) == bulk(&job));
    assert_eq!(cluster.call(other, &format!("SESSION DO {session} 2 2 SET done 1")), ok());
    assert!(info(&mut cluster, other, "client_session_bytes") < 100);
}

//! Long writes that are logged in parts, and what the members agree on for large values.

use std::time::Duration;

use raftkv_base::types::{DiskSpace, LogSpace, ServerId};
use raftkv_node::Input;
use raftkv_proto::reply_decoder::Value;
use raftkv_sim::script::{Kind, Settings};
use raftkv_sim::{Cluster, Connection};

use super::slow_links::with_delay;
use super::values::{ask, await_replies, bootstrapped, bootstrapped_with, bulk, followers, ok};

const SECOND: Duration = Duration::from_secs(1);
const BYTES: i64 = 3_000_000;

pub(super) fn info(cluster: &mut Cluster, id: ServerId, field: &str) -> i64 {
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

#[track_caller]
fn assert_error(reply: &Value, part: &str) {
    assert!(matches!(reply, Value::Error(text) if text.contains(part)), "{reply:?}");
}

/// Reports to every node that its disk is full, with a reserve that never shrinks. The leader comes
/// last, so that it does not hand over.
fn fill_disks(cluster: &mut Cluster, leader: ServerId, entry_bytes: u64) {
    let space = LogSpace { state: DiskSpace::Scarce, entry_bytes };
    for id in followers(cluster, leader) {
        cluster.give(id, Input::LogSpace { space });
    }
    cluster.run_until(SECOND, "a refusal", |it| {
        it.node(leader).unwrap().raft().growth_refusal().is_some()
    });
    cluster.give(leader, Input::LogSpace { space });
    cluster.run_for(SECOND / 5);
}

/// A `DEL` of `report` and of this many bytes of missing keys.
fn deletion(bytes: usize) -> String {
    format!("DEL report{}", format!(" {}", "k".repeat(50_000)).repeat(bytes / 50_000))
}

/// The commands that store their last argument as `report`.
const SETTERS: &[&str] = &[
    "SET report",
    #[cfg(feature = "lua")]
    "EVAL return(redis.call('set',KEYS[1],ARGV[1])) 1 report",
];

/// Starts a script that takes about this long in the simulator.
#[cfg(feature = "lua")]
fn start_script(cluster: &mut Cluster, id: ServerId, seconds: u64) {
    let client = cluster.connect(id);
    cluster.send(client, &[&format!("EVAL for\ti=1,{}\tdo\tend 0", seconds * 512_000)]);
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
    assert!(matches!(&replies[..], [Value::Error(it)] if it.starts_with("LOADING")), "{replies:?}");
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
fn a_long_turn_causes_no_election_beside_a_command_with_very_many_arguments() {
    for (count, length, is_explained) in [(800_000, 1, true), (800, 5000, false)] {
        let (mut cluster, leader) = with_delay(1000);
        let client = cluster.connect(leader);
        cluster.send(
            client,
            &[&format!("SADD visitors{}", format!(" {}", "x".repeat(length)).repeat(count))],
        );
        cluster.run_for(SECOND);
        let term = cluster.node(leader).unwrap().status().current_term;
        cluster.strike(Kind::Pause, 0, 450, 0);
        cluster.run_for(SECOND);
        assert_eq!(cluster.node(leader).unwrap().status().current_term == term, is_explained);
    }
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

#[test]
fn full_disks_take_a_long_deletion_and_spend_no_space_on_refused_writes() {
    for is_forwarded in [false, true] {
        let (mut cluster, leader) = bootstrapped(1);
        let id = if is_forwarded { followers(&cluster, leader)[0] } else { leader };
        assert_eq!(cluster.call(id, "SET report title"), ok());
        fill_disks(&mut cluster, leader, 4_000_000);
        let logged = |it: &Cluster| it.node(leader).unwrap().raft().log().bytes();
        for command in SETTERS {
            let before = logged(&cluster);
            let reply = cluster.call(id, &format!("{command} {}", "x".repeat(1_500_000)));
            assert_error(&reply, "MISCONF");
            assert!(logged(&cluster) < before + 10_000, "{command}");
        }
        assert_eq!(cluster.call(id, &deletion(1_500_000)), Value::Integer(1));
    }
}

#[test]
fn an_upload_that_may_add_data_ends_when_the_disks_fill() {
    for command in SETTERS {
        let (mut cluster, leader) = with_delay(1000);
        let client = start(&mut cluster, leader, command);
        fill_disks(&mut cluster, leader, 20_000_000);
        assert_error(&await_replies(&mut cluster, client, 1)[0], "MISCONF");
        assert!(cluster.node(leader).unwrap().raft().log().bytes() < BYTES as usize);
        assert_all_hold(&mut cluster, 0);
    }
}

#[test]
#[cfg(feature = "lua")]
fn a_busy_leader_keeps_the_upload_of_a_reachable_node() {
    let (mut cluster, leader) = with_delay(1000);
    let [gateway, _] = followers(&cluster, leader);
    let client = start(&mut cluster, gateway, "SET report");
    // An idle leader would drop the upload after 5.5 s without a part.
    start_script(&mut cluster, leader, 8);
    let (started, mut held) = (cluster.now(), 0);
    while held < BYTES - 500_000 {
        cluster.run_for(SECOND / 20);
        let before = std::mem::replace(&mut held, info(&mut cluster, gateway, "upload_bytes"));
        assert!(held >= before, "the upload started over");
        assert!(cluster.now().since(started) < 20 * SECOND, "the upload is stuck");
    }
    assert!(cluster.now().since(started) > 7 * SECOND, "the script was too short");
    assert_eq!(await_replies(&mut cluster, client, 1), [ok()]);
    assert_all_hold(&mut cluster, BYTES);
}

/// The client has given up, and may send the command again.
#[test]
#[cfg(feature = "lua")]
fn an_upload_does_not_run_if_its_connection_closes_during_a_long_script() {
    for is_forwarded in [false, true] {
        let (mut cluster, leader) = with_delay(1000);
        let id = if is_forwarded { followers(&cluster, leader)[0] } else { leader };
        start(&mut cluster, id, "APPEND report");
        start_script(&mut cluster, leader, 3);
        cluster.run_for(SECOND * 3 / 2);
        // The upload came through the node's first connection.
        let client = raftkv_base::types::ClientId { slot: 0, generation: 1 };
        cluster.give(id, Input::ClientGone { client });
        assert_all_hold(&mut cluster, 0);
    }
}

#[test]
fn a_pause_holds_an_upload_and_a_long_one_frees_its_budget() {
    let cases = [(false, 4), (true, 4), (false, 20), (true, 20)];
    for (&(is_forwarded, seconds), scope) in
        cases.iter().flat_map(|it| [(it, " NODE self"), (it, "")])
    {
        let (mut cluster, leader) = with_delay(1000);
        let id = if is_forwarded { followers(&cluster, leader)[0] } else { leader };
        let client = start(&mut cluster, id, "APPEND report");
        assert_eq!(cluster.call(id, &format!("CLIENT PAUSE {seconds}000 WRITE{scope}")), ok());
        cluster.run_for(seconds * SECOND - SECOND / 2);
        assert_eq!(cluster.call(id, "EXISTS report"), Value::Integer(0));
        // While the whole cluster is paused, no other upload needs the budget.
        let is_freed = seconds == 20 && !scope.is_empty();
        assert_eq!(info(&mut cluster, leader, "upload_bytes") == 0, is_freed);
        assert_eq!(await_replies(&mut cluster, client, 1), [Value::Integer(BYTES)]);
        assert_all_hold(&mut cluster, BYTES);
    }
}

#[test]
fn an_upload_does_not_run_if_its_connection_closes_during_a_pause() {
    let (mut cluster, leader) = with_delay(1000);
    start(&mut cluster, leader, "APPEND report");
    assert_eq!(cluster.call(leader, "CLIENT PAUSE 1000 WRITE"), ok());
    // The upload came through the node's first connection.
    let client = raftkv_base::types::ClientId { slot: 0, generation: 1 };
    cluster.give(leader, Input::ClientGone { client });
    assert_all_hold(&mut cluster, 0);
}

#[test]
fn an_upload_gets_the_refusal_that_a_new_write_would_get() {
    for (change, code) in [("MIRROR SET 1", "READONLY"), ("CONFIG SET maxmemory 1", "OOM")] {
        for (command, is_forwarded) in SETTERS.iter().flat_map(|it| [(it, false), (it, true)]) {
            let (mut cluster, leader) = with_delay(1000);
            let id = if is_forwarded { followers(&cluster, leader)[0] } else { leader };
            let client = start(&mut cluster, id, command);
            assert_eq!(cluster.call(id, change), ok());
            let reply = await_replies(&mut cluster, client, 1).remove(0);
            // A follower's own memory limit does not apply to scripts.
            if code == "READONLY" || !is_forwarded || command.starts_with("SET") {
                assert_error(&reply, code);
                assert_all_hold(&mut cluster, 0);
            }
            assert_eq!(reply, cluster.call(id, &format!("{command} short")));
        }
    }
}

#[test]
fn an_upload_is_refused_when_the_limit_falls_below_it() {
    let (mut cluster, leader) = with_delay(1000);
    let [gateway, _] = followers(&cluster, leader);
    // In the simulator, only a transaction can exceed the lowest limit.
    let (client, line) =
        (cluster.connect(gateway), format!("SET report {}", "x".repeat(6_400_000)));
    for line in ["MULTI", line.as_str(), line.as_str()] {
        assert!(matches!(ask(&mut cluster, client, &[line])[..], [Value::Simple(_)]));
    }
    cluster.send(client, &["EXEC"]);
    cluster.run_for(SECOND);
    assert!(info(&mut cluster, gateway, "upload_bytes") > 0);
    cluster.set_large_command_memory(leader, 0);
    assert_error(&await_replies(&mut cluster, client, 1)[0], "limits.large_command_memory");
    assert_all_hold(&mut cluster, 0);
}

#[test]
fn a_node_in_a_long_replay_refuses_an_upload_and_takes_it_afterwards() {
    // A node applies one command per turn, and needs about five seconds for this log.
    let settings = Settings { turn_work: 1, turn_us: 8000, ..Cluster::calm() };
    let (mut cluster, leader) = bootstrapped_with(1, settings);
    let ([id, _], client) = (followers(&cluster, leader), cluster.connect(leader));
    let applied = |it: &Cluster| it.node(id).unwrap().status().last_applied;
    let setup = applied(&cluster);
    for _ in 0..30 {
        ask(&mut cluster, client, &["INCR orders"; 20]);
    }
    cluster.converge(SECOND);
    cluster.kill(id);
    cluster.start(id);
    cluster.run_until(2 * SECOND, "the start of the replay", |it| applied(it) >= setup);
    // The first arrives before the node knows that the replay is long.
    let line = format!("APPEND report {}", "x".repeat(1_200_000));
    for _ in 0..2 {
        assert_error(&cluster.call(id, &line), "LOADING");
    }
    assert_all_hold(&mut cluster, 0);
    assert_eq!(cluster.call(id, &line), Value::Integer(1_200_000));
}

#[test]
fn deletions_continue_on_full_disks_as_far_as_they_fit_the_reserve_together() {
    for (reserve_bytes, fits_one) in [(4_500_000, true), (1_000_000, false)] {
        let (mut cluster, leader) = with_delay(1000);
        assert_eq!(cluster.call(leader, "SET report title"), ok());
        let clients = [3_000_000, 4_000_000].map(|bytes| {
            let client = cluster.connect(leader);
            cluster.send(client, &[&deletion(bytes)]);
            client
        });
        cluster.run_for(SECOND / 2);
        fill_disks(&mut cluster, leader, reserve_bytes);
        let [shorter, longer] = clients.map(|it| await_replies(&mut cluster, it, 1).remove(0));
        assert_error(&longer, "smaller commands");
        match fits_one {
            true => assert_eq!(shorter, Value::Integer(1)),
            false => assert_error(&shorter, "smaller commands"),
        }
        assert_all_hold(&mut cluster, if fits_one { 0 } else { 5 });
    }
}

#[test]
fn a_deletion_that_exceeds_the_reserve_does_not_block_smaller_ones() {
    let (mut cluster, leader) = bootstrapped(1);
    assert_eq!(cluster.call(leader, "SET report title"), ok());
    fill_disks(&mut cluster, leader, 1_000_000);
    for id in cluster.ids() {
        assert_error(&cluster.call(id, &deletion(1_500_000)), "smaller commands");
    }
    assert_eq!(cluster.call(leader, &deletion(100_000)), Value::Integer(1));
}

#[test]
fn large_copies_wait_for_prepared_memory_while_heartbeats_continue() {
    let (mut cluster, leader) = bootstrapped(31);
    let append = format!("APPEND report {}", "x".repeat(7 << 20));
    let term = info(&mut cluster, leader, "raft_term");
    for lines in [
        &["MULTI", &append, &append, "EXEC"][..],
        &["GET report"],
        &["DEL note", "DUMP report"],
        &["READONLY", "GET report"],
        &["SAVE"],
    ] {
        let client = cluster.connect(leader);
        cluster.set_copy_memory(leader, false);
        assert_eq!(cluster.call(leader, "GET note"), Value::Nil);
        cluster.send(client, lines);
        await_replies(&mut cluster, client, lines.len() - 1);
        cluster.run_for(SECOND);
        assert!(cluster.replies(client).is_empty(), "{}", lines[0]);
        cluster.set_copy_memory(leader, true);
        assert!(!matches!(await_replies(&mut cluster, client, 1)[0], Value::Error(_)));
    }
    assert_eq!(info(&mut cluster, leader, "raft_term"), term);
}

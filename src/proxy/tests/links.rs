//! Links that are slow, that are replaced between commands, or that reach a node of another release,
//! and the connections that the proxy closes by itself.

use raftkv_base::types::{CommandSet, Instant};
use raftkv_proto::frame::{FrameKind, encode_frame};

use super::network::Ending::Failure;
use super::network::Fate::{self, *};
use super::network::Symptom::Silence;
use super::network::{Network, TIMEOUT, reply_frame};
use super::{error_code, plan};

/// The number of ticks in twice the proxy's timeout.
const TICKS: usize = 2 * TIMEOUT.as_millis() as usize / 100;

fn call(network: &mut Network, commands: &[&str]) -> Vec<String> {
    network.send(commands);
    network.receive(commands.len())
}

/// Sends a command, after which its link delivers only what the test injects.
fn send_unanswered(network: &mut Network, command: &str, fate: Fate) {
    network.plan = vec![plan(command, &[Failure(Silence, fate)])];
    network.send(&[command]);
}

#[test]
fn a_reply_that_keeps_arriving_without_receipts_is_awaited_only_if_it_is_large() {
    for (length, is_awaited) in [(TICKS * 1024, true), (TICKS * 16, false)] {
        let mut network = Network::new();
        send_unanswered(&mut network, "GET a", Never);
        let reply = format!("${length}\r\n{}\r\n", "x".repeat(length));
        for chunk in reply_frame(1, reply.as_bytes()).chunks(length / TICKS) {
            network.tick();
            network.inject(chunk);
        }
        match is_awaited {
            true => assert_eq!(network.receive(1), [reply]),
            false => assert_eq!(network.receive(1), ["$-1\r\n"], "it was not sent again"),
        }
    }
}

#[test]
fn a_command_is_neither_resent_nor_failed_while_its_node_sends_receipts() {
    let mut network = Network::new();
    network.server.operate("CLIENT PAUSE 20000 WRITE NODE self");
    network.plan = vec![plan("PROXY OPEN", &[])];
    network.send(&["RPUSH log a"]);
    (0..TICKS).for_each(|_| network.tick());
    assert_eq!(network.attempts, 1);
    network.drop_packets();
    network.server.operate("CLIENT UNPAUSE");
    assert_eq!(network.receive(1), [":1\r\n"]);
    assert_eq!(network.attempts, 2);
}

#[test]
fn a_node_that_works_through_a_burst_of_links_is_not_dialled_again() {
    let (mut network, clients) = (Network::new(), 150);
    call(&mut network, &["PING"]);
    network.unaccepted = Some(Default::default());
    let before = network.server.outputs.len();
    for _ in 0..clients {
        network.client = None;
        network.send(&["BLPOP empty 0"]);
    }
    (0..=clients).for_each(|_| network.tick());
    assert_eq!(network.server.outputs.len() - before, clients);
    assert!(network.server.operate("INFO clients").contains("blocked_clients:150"));
}

#[test]
fn a_watched_transaction_commits_on_a_new_link() {
    let mut network = Network::new();
    call(&mut network, &["WATCH log"]);
    network.reset_links();
    assert_eq!(call(&mut network, &["MULTI", "RPUSH log a", "EXEC"])[2], "*1\r\n:1\r\n");
}

#[test]
fn a_node_of_an_earlier_release_is_not_used() {
    for (set, is_used) in [(CommandSet::NEWEST, true), (CommandSet::PREVIOUS, false)] {
        let mut network = Network::new();
        call(&mut network, &["PING"]);
        network.command_set = set;
        network.reset_links();
        (0..TICKS / 4).for_each(|_| network.tick());
        assert_eq!(network.proxy.is_ready(), is_used, "{set}");
    }
}

#[test]
fn a_link_with_an_unexpected_frame_is_replaced_and_its_write_runs_once() {
    let (mut network, mut frames) = (Network::new(), Vec::new());
    send_unanswered(&mut network, "RPUSH log a", AtOnce);
    encode_frame(FrameKind::ClientRequest, 0, &mut frames, |out| out.push(0));
    frames.extend(reply_frame(1, b"+wrong\r\n"));
    network.inject(&frames);
    assert_eq!(network.receive(1), [":1\r\n"]);
    assert_eq!(network.server.operate("LLEN log"), ":1\r\n");
}

#[test]
fn discovery_skips_malformed_members_and_ignores_further_fields() {
    let mut network = Network::new();
    let status = "*4 $5 ready :1 :7 *3 *1 :2 :3 *3 :4 $6 node:4 +further ";
    network.stub = Some(("STATUS", status.replace(' ', "\r\n").into()));
    network.tick();
    assert!(network.proxy.is_ready());
    let addresses = network.proxy.report().nodes.into_iter().map(|node| node.address);
    assert_eq!(Vec::from_iter(addresses), ["node:1", "node:4"]);
}

const INVALIDATE_ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

fn invalidation(key: &str) -> String {
    format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n${}\r\n{key}\r\n", key.len())
}

#[test]
fn lettuce_gets_no_invalidation_of_a_key_that_it_read_before_it_turned_tracking_off() {
    let mut network = Network::new();
    call(&mut network, &["HELLO 3", "CLIENT SETINFO LIB-NAME Lettuce"]);
    call(&mut network, &["CLIENT TRACKING ON", "GET old", "CLIENT TRACKING OFF"]);
    call(&mut network, &["CLIENT TRACKING ON", "GET new"]);
    network.reset_links();
    assert_eq!(network.receive(3), [INVALIDATE_ALL, &invalidation("new"), INVALIDATE_ALL]);
}

#[test]
fn a_watch_resumes_after_its_last_event_if_its_link_also_carries_invalidations() {
    let mut network = Network::new();
    call(&mut network, &["HELLO 3", "CLIENT TRACKING ON", "GET cached", "KWATCH job:"]);
    network.server.operate("SET job:1 a");
    assert!(network.receive(1)[0].contains("job:1"));
    network.server.operate("SET cached a");
    assert_eq!(network.receive(1), [invalidation("cached")]);
    network.reset_links();
    network.server.operate("SET job:2 a");
    let mut events = network.receive(3);
    events.retain(|push| push != INVALIDATE_ALL);
    assert!(matches!(&events[..], [event] if event.contains("job:2")), "{events:?}");
}

#[test]
fn a_silent_client_that_connects_during_a_stop_does_not_hold_it_up() {
    let mut network = Network::new();
    call(&mut network, &["PING"]);
    network.stop();
    let since = network.server.now;
    network.proxy.accept(since);
    while network.proxy.clients() > 0 {
        assert!(network.server.now.since(since) < TIMEOUT / 4);
        network.tick();
    }
}

#[test]
fn the_pop_of_a_client_that_exceeds_the_buffer_limit_takes_no_element() {
    let mut network = Network::with(|settings| settings.max_buffer_bytes = 10_000);
    send_unanswered(&mut network, "BLPOP empty 0", AtOnce);
    network.send(&[&format!("RPUSH log {}", "x".repeat(10_000))]);
    assert_eq!((network.client, network.proxy.clients()), (None, 1));
    (0..TICKS / 4).for_each(|_| network.tick());
    assert_eq!((network.attempts, network.proxy.clients()), (2, 0));
    network.server.feed();
    assert_eq!(network.server.operate("LLEN empty"), ":3\r\n");
    assert_eq!(network.server.operate("LLEN log"), ":0\r\n");
}

#[test]
fn a_pop_is_cancelled_even_if_its_own_size_keeps_the_buffers_over_the_limit() {
    let mut network = Network::with(|settings| settings.max_buffer_bytes = 10_000);
    send_unanswered(&mut network, &format!("BLPOP empty {} 0", "k".repeat(6000)), AtOnce);
    // A second client connects. A write would close the pop's session, so it only reads.
    network.client = None;
    network.send(&[&format!("XREAD BLOCK 0 STREAMS {} 0", "k".repeat(5000))]);
    (0..TICKS).for_each(|_| network.tick());
    assert_eq!(network.proxy.report().counters.closed, 1);
    network.server.feed();
    assert_eq!(network.server.operate("LLEN empty"), ":3\r\n");
}

#[test]
fn a_failover_does_not_restart_the_timeout_of_a_blocked_client() {
    for command in ["BLPOP empty 3", "XREAD BLOCK 3000 STREAMS empty $", "WAIT 5 3000"] {
        let mut network = Network::new();
        network.send(&[command]);
        let sent = network.server.now;
        (0..15).for_each(|_| network.tick());
        network.reset_links();
        assert_eq!(error_code(&network.receive(1)[0]), None, "{command}");
        let waited = network.server.now.since(sent);
        assert!((3000..=3300).contains(&waited.as_millis()), "{command}: {waited:?}");
    }
}

const INVALIDATE_A: &str = ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n";

#[test]
fn a_tracking_client_that_cannot_be_resumed_is_closed_in_time() {
    let mut network = Network::new();
    call(&mut network, &["HELLO 3", "CLIENT TRACKING ON", "GET a"]);
    network.refuse_connections(2 * TIMEOUT);
    network.reset_links();
    let since = network.server.now;
    assert_eq!(network.receive(3), [INVALIDATE_ALL, INVALIDATE_A]);
    assert_eq!(network.client, None);
    let waited = network.server.now.since(since);
    assert!((2500..3000).contains(&waited.as_millis()), "{waited:?}");
}

#[test]
fn a_tracking_client_waits_while_a_usable_node_delays_its_set_up() {
    let mut network = Network::new();
    call(&mut network, &["HELLO 3", "CLIENT TRACKING ON", "GET a"]);
    network.server.operate("CLIENT PAUSE 12000");
    network.reset_links();
    assert_eq!(network.receive(3), [INVALIDATE_ALL, INVALIDATE_A, INVALIDATE_ALL]);
    assert!(network.server.now > Instant::ZERO.after(3 * TIMEOUT), "the set-up was not delayed");
    call(&mut network, &["GET a"]);
    network.server.operate("SET a 1");
    assert_eq!(network.receive(1), [INVALIDATE_A]);
}

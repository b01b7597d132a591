//! How long the proxy takes to notice a fault and to get over it, in simulated time.

use std::time::Duration;

use super::network::Ending::Failure;
use super::network::Fate::{AtOnce, Never};
use super::network::Symptom::{Outage, Silence};
use super::network::{Network, TIMEOUT};
use super::plan;

const SECOND: Duration = Duration::from_secs(1);

/// Waits for one reply or push, which must contain `text` and arrive within `limit`.
#[track_caller]
fn expect_within(network: &mut Network, limit: Duration, text: &str) {
    let since = network.server.now;
    let replies = network.receive(1);
    let took = network.server.now.since(since);
    assert!(replies[0].contains(text) && took <= limit, "{replies:?} after {took:?}");
}

#[test]
fn a_client_that_leaves_frees_its_link_at_once() {
    let commands =
        ["PING", "INCR n", "BLPOP empty 0", "SUBSCRIBE c", "MULTI", "XREAD BLOCK 0 STREAMS s $"];
    for command in commands {
        let mut network = Network::new();
        network.send(&[command]);
        network.tick();
        assert_eq!((network.proxy.clients(), network.link_count()), (1, 2), "{command}");
        network.leave();
        network.tick();
        assert_eq!((network.proxy.clients(), network.link_count()), (0, 1), "{command}");
    }
}

#[test]
fn a_write_on_a_dead_link_is_answered_within_half_the_timeout() {
    for fate in [Never, AtOnce] {
        let mut network = Network::new();
        network.plan = vec![plan("INCR n", &[Failure(Silence, fate)])];
        network.send(&["INCR n"]);
        expect_within(&mut network, TIMEOUT / 2, ":1");
    }
}

#[test]
fn a_waiting_client_leaves_a_dead_link_within_a_second() {
    for (wait, serve) in
        [("SUBSCRIBE c", "PUBLISH c first"), ("BLPOP empty 0", "RPUSH empty first")]
    {
        let mut network = Network::new();
        network.send(&[wait]);
        network.receive(wait.starts_with("SUBSCRIBE").into());
        network.tick();
        network.drop_packets();
        network.server.operate(serve);
        expect_within(&mut network, SECOND, "first");
    }
}

#[test]
fn a_write_outlasts_an_outage_just_below_the_timeout() {
    for fate in [Never, AtOnce] {
        let mut network = Network::new();
        network.plan = vec![plan("INCR n", &[Failure(Silence, fate)])];
        network.send(&["INCR n"]);
        network.drop_all_packets(TIMEOUT - SECOND / 2);
        expect_within(&mut network, TIMEOUT, ":1");
    }
}

#[test]
fn a_stop_holds_no_reply_back_beyond_the_timeout() {
    for ticks_left in 1..=4 {
        let mut network = Network::new();
        network.plan = vec![plan("INCR n", &[Failure(Outage, Never)])];
        network.send(&["INCR n"]);
        let left = ticks_left * SECOND / 10;
        let stop_at = network.server.now.after(TIMEOUT - left);
        while network.server.now < stop_at {
            network.tick();
        }
        network.stop();
        // The client is in the middle of its next command, so it does not count as quiet.
        network.proxy.receive(network.server.now, network.client.unwrap(), b"*1\r\n$4\r\nPI");
        expect_within(&mut network, left, "INDOUBT");
    }
}

#[test]
fn a_stop_ends_a_quiet_connection_within_half_a_second() {
    for (command, replies) in [("INCR n", 1), ("SUBSCRIBE c", 1), ("BLPOP empty 0", 0)] {
        let mut network = Network::new();
        network.send(&[command]);
        network.receive(replies);
        network.stop();
        (0..5).for_each(|_| network.tick());
        assert_eq!((network.client, network.proxy.clients()), (None, 0), "{command}");
    }
}

//! Rules that the simulator's runs rarely depend on. Each scenario must fail with its mutation.

use std::panic::catch_unwind;

use raftkv_base::testing::bugs::{Mutation, with};

use super::network::Ending::Failure;
use super::network::Fate::*;
use super::network::Symptom::*;
use super::network::{Network, TIMEOUT, reply_frame};
use super::{Checker, plan};

fn fails_only_with(mutation: Mutation, scenario: fn()) {
    scenario();
    assert!(with(Some(mutation), || catch_unwind(scenario)).is_err(), "{mutation:?} survives");
}

#[test]
fn a_write_in_doubt_cannot_run_after_a_later_one() {
    fails_only_with(Mutation::ProxyLeavesSessionOpen, || {
        let write = "RPUSH log a";
        Checker::default().check(&[], &[write], write, &[Failure(Outage, AfterNextWrite)]);
    });
}

#[test]
fn a_message_that_arrives_before_its_subscriber_has_resumed_is_dropped() {
    fails_only_with(Mutation::ProxyForwardsEarlyMessages, || {
        let mut network = Network::new();
        network.send(&["SUBSCRIBE news"]);
        network.receive(1);
        network.plan = vec![plan("PROXY RESUME", &[Failure(Silence, Never)])];
        network.reset_links();
        while network.attempts == 0 {
            network.tick();
        }
        let note = [&b"@\0\x10\0\0\0"[..], &[0; 16]].concat();
        let message = b"*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\na\r\n";
        network.inject(&reply_frame(0, &[&note[..], message].concat()));
        assert_eq!(network.receive(0), [""; 0]);
    });
}

#[test]
fn a_write_is_not_resent_after_its_client_has_given_up() {
    fails_only_with(Mutation::ProxyResendsForClosedClient, || {
        let mut network = Network::new();
        network.plan = vec![plan("RPUSH log a", &[Failure(Silence, Never)])];
        network.send(&["RPUSH log a"]);
        network.refuse_connections(TIMEOUT / 3);
        (0..TIMEOUT.as_millis() / 400).for_each(|_| network.tick());
        network.leave();
        (0..TIMEOUT.as_millis() / 50).for_each(|_| network.tick());
        assert_eq!(network.server.operate("LLEN log"), ":0\r\n");
    });
}

#[test]
fn a_stop_waits_for_the_rest_of_a_pipeline() {
    fails_only_with(Mutation::ProxyStopsMidPipeline, || {
        let mut network = Network::new();
        network.send(&["PING"]);
        network.receive(1);
        let client = network.client.unwrap();
        network.proxy.receive(network.server.now, client, b"INCR n\r\nINCR");
        network.stop();
        network.tick();
        network.proxy.receive(network.server.now, client, b" n\r\n");
        assert_eq!(network.receive(2), [":1\r\n", ":2\r\n"]);
    });
}

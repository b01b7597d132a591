//! Large commands and replies: who may send them, how they are paced, and that they are cached.

use raftkv_base::limits::{COMMAND_BYTES, FRAME_BYTES};

use super::network::Ending::Failure;
use super::network::Fate::AtOnce;
use super::network::Network;
use super::network::Symptom::Reset;
use super::plan;
use crate::SocketId;

/// A new client sends `first`, and then `bytes` of a value of 64 MiB.
fn begin_upload(network: &mut Network, first: &str, bytes: usize) -> SocketId {
    network.send(&[]);
    let (now, head) = (network.server.now, "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$67108864\r\n");
    let client = network.proxy.accept(now);
    network.proxy.receive(now, client, format!("{first}{head}").as_bytes());
    network.proxy.receive(now, client, &vec![0; bytes]);
    client
}

#[test]
fn a_protected_cluster_s_client_gets_space_for_a_large_value_only_after_its_login() {
    for (login, is_kept) in [("", false), ("AUTH wrong\r\n", false), ("AUTH secret\r\n", true)] {
        let mut network = Network::new();
        network.server.operate("ACL SETUSER default resetpass >secret");
        begin_upload(&mut network, login, 100_000);
        (0..10).for_each(|_| network.tick());
        assert_eq!(network.proxy.report().buffer_bytes >= 100_000, is_kept, "{login}");
    }
}

#[test]
fn a_new_proxy_takes_a_large_value_before_it_has_reached_a_node() {
    let mut network = Network::new();
    let now = network.server.now;
    let client = network.proxy.accept(now);
    network.proxy.receive(now, client, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$67108864\r\n");
    network.proxy.receive(now, client, &[0; 100_000]);
    (0..10).for_each(|_| network.tick());
    assert!(network.proxy.is_ready() && network.proxy.report().buffer_bytes >= 100_000);
}

#[test]
fn large_commands_are_read_in_turn_and_a_stalled_one_loses_its_place() {
    let mut network = Network::with(|settings| settings.max_buffer_bytes = 3 * COMMAND_BYTES);
    let [first, second] = [(); 2].map(|()| begin_upload(&mut network, "", COMMAND_BYTES));
    let clients = [first, second, network.client.unwrap()];
    assert_eq!(clients.map(|client| network.proxy.wants_input(client)), [true, false, true]);
    (0..4).for_each(|_| network.tick());
    assert!(network.proxy.wants_input(second));
}

#[test]
fn a_large_reply_survives_a_failover_and_is_released_before_a_blocking_command() {
    let mut network = Network::new();
    network.server.operate(&format!("SETRANGE large {FRAME_BYTES} x"));
    network.plan = vec![plan("GETDEL large", &[Failure(Reset, AtOnce)])];
    network.send(&["GETDEL large", "XREAD BLOCK 0 STREAMS stream 0"]);
    assert!(network.receive(1)[0].len() > FRAME_BYTES);
    network.tick();
    assert!(network.server.operate("INFO everything").contains("client_session_bytes:0\r\n"));
}

#[test]
fn a_long_reply_stays_on_its_node_while_a_slow_reader_fills_the_buffers() {
    let mut network = Network::with(|settings| settings.max_buffer_bytes = 3 * COMMAND_BYTES);
    network.server.operate(&format!("SETRANGE large {} x", 3 << 20));
    network.send(&["DEL missing"]);
    network.receive(1);
    let reader = network.proxy.accept(network.server.now);
    network.proxy.set_backlog(network.server.now, reader, 2 * COMMAND_BYTES);
    network.send(&["GETDEL large"]);

    // The reader's socket accepts more only every five seconds.
    for taken in 1..=3 {
        (0..50).for_each(|_| network.tick());
        let read_bytes = network.proxy.report().buffer_bytes - 2 * COMMAND_BYTES;
        assert!((1 << 20..3 << 19).contains(&read_bytes), "{read_bytes}");
        network.proxy.set_backlog(network.server.now, reader, 2 * COMMAND_BYTES - taken);
    }
    (0..102).for_each(|_| network.tick());
    assert!(network.receive(1)[0].len() > 3 << 20, "a stalled reader loses its place");
    let counters = network.proxy.report().counters;
    assert_eq!((counters.closed, counters.in_doubt), (0, 0));
}

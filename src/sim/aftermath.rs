//! The checks that end a run, after the faults and the load. They find what has leaked or is stuck.

use std::time::Duration;

use raftkv_base::limits;
use raftkv_base::types::ServerId;
use raftkv_node::Node;
use raftkv_proto::reply_decoder::Value;

use super::run::{converge, new_client};
use super::world::World;
use super::world::proxy::ANY_NODE;

/// Each check waits for up to `timeout`.
pub(super) fn check(world: &mut World, timeout: Duration) {
    // At their real sizes, the largest commands would take too long to simulate.
    if limits::is_scaled() {
        // An earlier check may have restarted a node.
        converge(world, timeout);
        await_catch_up(world, timeout);
        await_departed_clients(world, timeout);
        let proxy = world.proxy.is_some().then_some(ANY_NODE);
        for route in world.healthy().into_iter().chain(proxy) {
            check_full_service(world, route, timeout);
        }
    }
    check_nothing_is_held(world, timeout);
    world.checkers.check_restores(world.script.seed);
}

/// A restarted node can have the whole log before the leader has reached it. It would then miss the
/// writes through the other nodes, and rightly answer `LOADING` while it loads a snapshot.
fn await_catch_up(world: &mut World, timeout: Duration) {
    let deadline = world.now.after(timeout);
    for id in world.healthy() {
        while world.node(id).is_some_and(Node::is_behind) {
            assert!(world.now < deadline, "full-service: n{id} does not catch up");
            world.run_for(Duration::from_millis(5));
        }
    }
}

/// The proxy may still be passing on the large writes of clients that have left, and these fill its buffers.
fn await_departed_clients(world: &mut World, timeout: Duration) {
    let deadline = world.now.after(timeout);
    while world
        .proxy
        .as_ref()
        .is_some_and(|it| it.buffer_bytes() > limits::scaled(limits::COMMAND_BYTES))
    {
        assert!(world.now < deadline, "full-service: the proxy's buffers do not drain");
        world.run_for(Duration::from_millis(5));
    }
}

/// *full-service*: a node or the proxy takes the largest value that the cluster allows, and returns
/// it, without a restart.
fn check_full_service(world: &mut World, route: ServerId, timeout: Duration) {
    let store = world.checkers.committed_store();
    // In a run with users, the client would have to log in.
    let mut nodes = world.healthy().into_iter().filter_map(|id| world.node(id));
    if nodes.any(|node| node.requires_auth()) {
        return;
    }
    let sizes = store.sizes();
    let value = "v".repeat(sizes.value_bytes.min(sizes.command_bytes - 64));
    let lines = [&format!("SET cache:largest {value}"), "GET cache:largest", "DEL cache:largest"];
    let expected = [Value::Simple("OK".to_owned()), Value::Bulk(value.into()), Value::Integer(1)];
    let (number, deadline) = (new_client(world), world.now.after(timeout));
    world.clients[number].server = route;
    for (line, expected) in lines.into_iter().zip(expected) {
        world.clients[number].received = Some(Vec::new());
        world.client_sends_lines(number, &[line]);
        let reply = loop {
            if let Some(reply) = world.clients[number].received.as_mut().and_then(Vec::pop) {
                break reply;
            }
            assert!(world.now < deadline, "full-service: n{route} does not answer {line:.20}");
            world.run_for(Duration::from_millis(1));
        };
        let shown = format!("{reply:?}");
        assert!(reply == expected, "full-service: n{route} answers {shown:.200} to {line:.20}");
    }
}

/// *recount*: once all clients have vanished, whatever they were doing, no node holds anything for
/// them.
fn check_nothing_is_held(world: &mut World, timeout: Duration) {
    let idle = Duration::from_millis(limits::POOLED_REPLIES_IDLE_MS);
    let deadline = world.now.after(timeout + limits::UPLOAD_SILENCE);
    loop {
        world.remove_clients();
        world.run_for(Duration::from_millis(20));
        let mut nodes = world.healthy().into_iter().filter_map(|id| Some((id, world.node(id)?)));
        let Some((id, what)) = nodes.find_map(|(id, node)| Some((id, node.held_for_clients()?)))
        else {
            return;
        };
        let deadline = if what == "cached replies" { deadline.after(idle) } else { deadline };
        assert!(world.now < deadline, "recount: n{id} has no client, but still holds {what}");
    }
}

//! ioredis and node-redis, against every node of a real cluster, and on surviving nodes while the
//! leader dies.
//!
//! The sessions are in tests/system/clients: ioredis.js and node_redis.js. The packages are looked
//! for in target/ci-node (`npm install --prefix target/ci-node ioredis redis`). The tests are
//! `#[ignore]`d because they need these packages.

use std::process::Command;

use crate::clients::fail_over::load_through_a_fail_over;
use crate::common::Cluster;

const PACKAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/target/ci-node/node_modules");

/// Node.js with a script of tests/system/clients.
fn node(script: &str) -> Command {
    let mut command = Command::new("node");
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/clients/");
    command.arg(format!("{directory}{script}")).env("NODE_PATH", PACKAGES);
    command
}

fn works_on_every_node(script: &str) {
    let mut command = node(script);
    let cluster = Cluster::start();
    cluster.wait_until_caught_up();
    let addresses = cluster.nodes.iter().map(|node| &node.client);
    let output = command.args(addresses).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("ok "), "{stderr}");
}

#[test]
#[ignore = "needs node-clients"]
fn ioredis_works_on_every_node() {
    works_on_every_node("ioredis.js");
}

#[test]
#[ignore = "needs node-clients"]
fn node_redis_works_on_every_node() {
    works_on_every_node("node_redis.js");
}

#[test]
#[ignore = "needs node-clients"]
fn ioredis_sees_no_error_on_surviving_nodes() {
    load_through_a_fail_over(node("ioredis.js"));
}

#[test]
#[ignore = "needs node-clients"]
fn node_redis_sees_no_error_on_surviving_nodes() {
    load_through_a_fail_over(node("node_redis.js"));
}

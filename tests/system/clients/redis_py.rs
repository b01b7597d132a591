//! redis-py, with RESP3 and RESP2, against every node of a real cluster.
//!
//! The sessions themselves are in tests/system/clients: redis_py.py, redis_py_asyncio.py, and
//! redis_py_cluster.py for its cluster and Sentinel modes. The tests are `#[ignore]`d because they
//! need redis-py.

use std::process::Command;

use crate::clients::fail_over::load_through_a_fail_over;
use crate::common::{Cluster, Options};

#[test]
#[ignore = "needs redis-py"]
fn redis_py_works_on_every_node() {
    let cluster = Cluster::start();
    cluster.wait_until_caught_up();
    run(&cluster, concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/clients/redis_py.py"));
}

#[test]
#[ignore = "needs redis-py"]
fn redis_py_finds_the_leader_in_cluster_and_sentinel_mode() {
    let toml = "\n[client]\nredirect = \"moved\"\n".to_owned();
    let cluster = Cluster::start_with(Options { toml, ..Options::default() });
    run(&cluster, concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/clients/redis_py_cluster.py"));
}

const ASYNCIO: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/clients/redis_py_asyncio.py");

#[test]
#[ignore = "needs redis-py"]
fn redis_py_asyncio_works_on_every_node_and_through_sentinel() {
    let cluster = Cluster::start();
    cluster.wait_until_caught_up();
    run(&cluster, ASYNCIO);
}

#[test]
#[ignore = "needs redis-py"]
fn redis_py_asyncio_sees_no_error_on_surviving_nodes() {
    let mut command = Command::new("python3");
    command.arg(ASYNCIO);
    load_through_a_fail_over(command);
}

fn run(cluster: &Cluster, script: &str) {
    let addresses = cluster.nodes.iter().map(|node| &node.client);
    let output = Command::new("python3").arg(script).args(addresses).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("ok "), "{stderr}");
}

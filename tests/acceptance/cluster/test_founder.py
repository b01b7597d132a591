"""The first node of a cluster that has grown must not start another one after it loses its disk."""

import re
import shutil
import subprocess
import time
import tomllib

import pytest
from faults import Network
from harness import DEFAULT_ELECTIONS, HOST, LATE_ELECTIONS, TIMEOUT_S, Node, wait_for
from lineages import (
    BOOTSTRAP_S,
    FENCED,
    assert_never_serves,
    error_of,
    isolated,
    join,
    lineage,
    lose_machine,
    raftkvd,
    restart,
    wait_refusing,
)
from verdicts import eventually, poll, stable_notes, status


def grow(cluster):
    """Start the first node alone, and add the others. Each file lists only its own node."""
    founder, *others = cluster.nodes
    for node in cluster.nodes:
        node.members = [node]
    founder.start()
    founder.wait_healthy()
    founder.call("SET", "config:region", "eu-west-1")
    founder.allow_growth(*others)
    for node in others:
        join(node, founder)
        wait_for(f"{node} to vote", lambda node=node: node.id in founder.voters())
    cluster.wait_ready()
    return cluster.nodes


def follow_advice(node, advice):
    """Put the printed line at the top of the node's file, and reload it. Return the addresses."""
    assert "CONFIG RELOAD" in advice
    line = re.search(r"join = \[.*?\]", advice)[0]
    path = node.write_config()
    path.write_text(f"{line}\n{path.read_text()}")
    assert node.call("CONFIG", "RELOAD")[3] == [], "the remedy requires a restart"
    node.settings |= tomllib.loads(line)
    return set(node.settings["join"])


def replace_disk(node):
    node.kill()
    lose_machine(node)
    node.log.unlink()
    node.start()


@pytest.mark.parametrize("change", ["ADD 2", "ADD 2 LEARNER", "REPLACE 1 2"])
def test_sole_member_grows_only_with_join(new_node, new_cluster, change):
    founder, second = new_node(LATE_ELECTIONS), Node(new_cluster(0), 2)
    second.start("--join", founder.peer_address)
    command = ["RAFT", *change.replace("2", f"2 {second.peer_address} {second.address}").split()]
    error = error_of(founder, *command)
    assert error.startswith("ERR")
    assert len(founder.call("RAFT", "NODES").splitlines()) == 1
    assert follow_advice(founder, error) == {second.peer_address}
    founder.call(*command)
    second.wait_healthy()


def test_first_step_of_add_node_lets_the_cluster_grow(new_node, new_cluster):
    founder, spare = new_node(LATE_ELECTIONS), new_cluster(0)
    second, third = Node(spare, 2), Node(spare, 3)

    def add_node(node):
        return raftkvd(founder, "add-node", f"{HOST}:{node.peer_port}:{node.port}")

    first_step = add_node(second).partition("raftkvd -c")[0]
    assert follow_advice(founder, first_step) == {second.peer_address}
    join(second, founder)
    assert founder.voters() == {1, 2}
    assert "join = [" not in add_node(third)
    assert stable_notes(eventually(lambda: status([founder]), "healthy")) == []


@pytest.mark.slow
def test_member_refuses_a_file_with_which_it_would_bootstrap_alone(new_cluster):
    founder, other = nodes = grow(new_cluster(2))
    founder.settings["join"] = None
    assert "join = [" in raftkvd(founder, "check", code=2)
    assert "join = [" in error_of(founder, "CONFIG", "RELOAD")
    founder.stop()
    assert "join = [" in raftkvd(founder, "check", code=2)
    founder.start()
    assert founder.process.wait(TIMEOUT_S) == 1
    assert f'join = ["{other.peer_address}"]' in founder.log.read_text()

    for members, flags in [([founder], ["--join", other.peer_address]), (nodes, [])]:
        founder.members = members
        raftkvd(founder, "check", *flags)
        founder.start(*flags)
        founder.wait_healthy()
        founder.kill()


@pytest.mark.slow
def test_founder_that_returns_first_with_an_empty_disk_waits(new_cluster):
    founder, *others = grow(new_cluster(3, {"cluster.readmit": "auto"}))
    for node in others:
        node.kill()
    replace_disk(founder)
    wait_for("the start", founder.info)
    time.sleep(2 * BOOTSTRAP_S)
    assert founder.info()["raft_term"] == 0
    assert error_of(founder, "RAFT", "HEALTH").startswith("CLUSTERDOWN")
    restart(others)
    assert wait_for("its return", lambda: founder.call("GET", "config:region")) == b"eu-west-1"


@pytest.mark.slow
def test_founder_that_has_lost_its_file_too_is_fenced(new_cluster):
    cluster = new_cluster(3)
    network = Network(cluster)
    founder, *others = grow(cluster)
    original = lineage(founder)
    founder.settings |= {"join": None} | DEFAULT_ELECTIONS
    with isolated(network, founder, others):
        replace_disk(founder)
        wait_for("a second cluster", lambda: founder.call("SET", "config:region", "us-east-1"))
    wait_refusing([founder], f"{FENCED} in favour of lineage {original}")
    assert wait_for("a read", lambda: others[0].call("GET", "config:region")) == b"eu-west-1"

    # Whichever address comes first, no advice may send clients away from the real cluster.
    for nodes in cluster.nodes, cluster.nodes[::-1]:
        for problem in status(nodes)["problems"]:
            if problem["code"] == "not_a_member":
                assert founder.address not in problem["action"], problem
    eventually(lambda: status(others), "degraded", "cluster_mismatch")

    cluster.kill()
    founder.start()
    assert_never_serves([founder], FENCED)


def grow_past_the_files(new_cluster, initial):
    """Add two nodes that the files of the initial members omit, write a key, and stop all nodes."""
    cluster = new_cluster(initial + 2, DEFAULT_ELECTIONS)
    founders, added = cluster.nodes[:initial], cluster.nodes[initial:]
    for node in founders:
        node.members = founders
        node.start()
    wait_for("a write", lambda: founders[0].call("SET", "lock", "holder"))
    if initial == 1:
        founders[0].allow_growth(*added)
    for node in added:
        join(node, founders[0])
    wait_for("all to vote", lambda: all(len(it.voters()) == initial + 2 for it in cluster.nodes))
    cluster.kill()
    # A single node had `--join` only on its command line.
    founders[0].settings["join"] = None
    return founders, added


@pytest.mark.slow
@pytest.mark.parametrize("initial", [1, 3])
@pytest.mark.parametrize("way_out", ["override", "wipe all"])
def test_initial_members_do_not_bootstrap_without_the_later_ones(new_cluster, initial, way_out):
    founders, added = grow_past_the_files(new_cluster, initial)
    for node in founders:
        shutil.rmtree(node.data)
        # A new disk may have another path.
        node.data = node.data.with_name(f"new-disk-{node.id}")
        node.start()
    assert_never_serves(founders, "LOADING", 2 * BOOTSTRAP_S)
    if way_out == "override":
        for node in founders:
            advice = error_of(node, "RAFT", "HEALTH")
            assert all(it.peer_address in advice for it in added)
            subprocess.check_call(advice.split("`")[1], shell=True)
    else:
        for node in added:
            shutil.rmtree(node.data)
        restart(added)
    restart(founders)
    assert wait_for("a new cluster", lambda: founders[0].call("SET", "lock", "other", "NX")) == "OK"
    wait_for("the notes to go", lambda: not list(founders[0].log.parent.glob(".raftkv-members-*")))


@pytest.mark.slow
@pytest.mark.parametrize("is_used", [False, True])
def test_cluster_on_the_machines_of_a_majority_is_reported(new_cluster, is_used):
    founders, added = grow_past_the_files(new_cluster, 3)
    for node in founders:
        lose_machine(node)
        node.start()
    for node in founders:
        node.wait_healthy()
    if is_used:
        founders[0].call("SET", "lock", "other")
    restart(added)
    poll("the finding", lambda: "--join" in str(status(founders)["problems"]))
    assert status(founders)["verdict"] != "healthy"
    if is_used:
        assert [it.call("GET", "lock") for it in founders] == [b"other"] * 3
    else:
        wait_for("refusals", lambda: all("another cluster" in error_of(it, "GET", "k") for it in founders))
        assert_never_serves(founders, "another cluster")

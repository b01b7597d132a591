"""A restored cluster serves only once a majority has its data, and never in place of its origin."""

import shutil
import time

import pytest
from faults import Network
from harness import DEFAULT_ELECTIONS, wait_for
from lineages import (
    BOOTSTRAP_S,
    FENCED,
    assert_never_serves,
    error_of,
    isolated,
    lineage,
    raftkvd,
    restart,
)
from verdicts import outline, poll, status

pytestmark = pytest.mark.slow


@pytest.fixture
def backup(node, tmp_path):
    node.call("SET", "owner", "backup")
    node.back_up(tmp_path / "backup.rkv")
    node.kill()
    return tmp_path / "backup.rkv"


def wait_leading(node):
    wait_for(f"{node} to lead", lambda: node.info()["raft_role"] == "leader")


@pytest.mark.parametrize("members", ["listed", "--cluster", "join"])
def test_restore_into_one_member_serves_nothing(new_cluster, members):
    cluster = new_cluster(3).start()
    restored, *others = cluster.nodes
    others[0].lead()
    origin = lineage(restored)
    restored.back_up(cluster.root / "backup.rkv")
    assert others[0].call("ACQUIRE", "lock", "holder", 1, "PX", 600_000)
    restored.stop()
    shutil.rmtree(restored.data)
    if members == "join":
        restored.settings["join"] = [node.peer_address for node in others]
    restored.restore(cluster.root / "backup.rkv", *[members] * (members == "--cluster"))
    restored.start()
    assert_never_serves([restored], f"{FENCED} in favour of lineage {origin}")
    wait_leading(restored)
    assert [node.call("GET", "lock") for node in others] == [b"holder"] * 2
    poll("the finding", lambda: "cluster_fenced" in outline(status([restored])))

    for node in others:
        node.kill()
    restart([restored])
    wait_leading(restored)
    assert_never_serves([restored], FENCED)
    if members == "join":
        restored.call("RAFT", "UNFENCE", lineage(restored))
        restored.wait_healthy()
        assert restored.call("GET", "lock") is None


def test_minority_of_the_origin_does_not_fence_a_restore(new_cluster):
    cluster = new_cluster(3).start()
    *restored, forgotten = cluster.nodes
    forgotten.back_up(cluster.root / "backup.rkv")
    for node in restored:
        node.kill()
    wait_for("the loss of the quorum", lambda: error_of(forgotten, "RAFT", "HEALTH"))
    for node in restored:
        shutil.rmtree(node.data)
        node.restore(cluster.root / "backup.rkv", "--cluster")
        node.start()
    for node in restored:
        node.wait_healthy()
    poll("the finding", lambda: "cluster_mismatch" in outline(status(restored)))
    assert [node.call("INCR", "n") for node in restored] == [1, 2]
    assert FENCED not in error_of(forgotten, "RAFT", "HEALTH")


def test_separate_restores_behind_a_firewall_never_both_serve(new_cluster, backup):
    cluster = new_cluster(3)
    network = Network(cluster)
    *restored, empty = cluster.nodes
    with isolated(network, restored[0], restored[1:]):
        for node in restored:
            node.restore(backup)
            node.start()
        for node in restored:
            wait_leading(node)
        assert_never_serves(restored)
        empty.start()
        empty.wait_healthy()
        restored.sort(key=lambda node: lineage(node) != lineage(empty))
        winner, loser = restored
        assert winner.call("GET", "owner") == b"backup"
        assert_never_serves([loser])
    assert_never_serves([loser], FENCED)
    assert winner.call("SET", "owner", "winner") == "OK"


@pytest.mark.parametrize("end", ["second node", "PROMOTE", "REMOVE"])
def test_first_restored_node_waits_for_a_majority(new_cluster, backup, end):
    first, second, third = nodes = new_cluster(3).nodes
    for node in nodes:
        node.restore(backup, "--cluster")
    first.start()
    wait_leading(first)
    assert_never_serves([first], "majority")
    assert error_of(first, "RAFT", "HEALTH").startswith("CLUSTERDOWN")
    if end == "second node":
        restart([first])
        wait_leading(first)
        assert_never_serves([first], "majority")
        second.start()
    elif end == "PROMOTE":
        first.call("RAFT", "PROMOTE", first.id)
    else:
        for node in second, third:
            wait_for("the removal", lambda node=node: first.call("RAFT", "REMOVE", node.id))
    first.wait_healthy()
    assert first.call("SET", "owner", "restored", "GET") == b"backup"
    assert first.voters() == ({1, 2} if end == "second node" else {1})
    if end == "PROMOTE":
        restart([first])
        first.wait_healthy()


def test_no_cluster_starts_after_a_failed_restore(new_cluster, backup):
    clusters = [new_cluster(3), new_cluster(1, DEFAULT_ELECTIONS)]
    nodes = [node for cluster in clusters for node in cluster.nodes]
    for node in nodes:
        raftkvd(node, "snapshot", "restore", backup.with_name("bakcup.rkv"), "--cluster", code=1)
        node.start()
    for node in nodes:
        wait_for("its start or exit", lambda it=node: it.process.poll() is not None or it.info())
    time.sleep(2 * BOOTSTRAP_S)
    for node in nodes:
        assert node.process.poll() is not None or node.info()["raft_term"] == 0
        assert "restore" in node.log.read_text()
        node.kill()

    for node in nodes:
        node.restore(backup, "--cluster")
        node.start()
    for node in nodes:
        node.wait_healthy()
        assert node.call("GET", "owner") == b"backup"

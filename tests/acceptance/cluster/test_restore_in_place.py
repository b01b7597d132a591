"""A restore at the addresses of its origin yields to that cluster, but not to a minority of it."""

import shutil

import pytest
from harness import Node, wait_for, wait_for_log
from lineages import (
    BOOTSTRAP_S,
    FENCED,
    assert_never_serves,
    error_of,
    lineage,
    restart,
)
from verdicts import outline, poll, status

pytestmark = pytest.mark.slow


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
        assert_never_serves([restored], "serves once a majority")
        restored.call("RAFT", "PROMOTE", restored.id)
        restored.wait_healthy()
        assert restored.call("GET", "lock") is None


@pytest.mark.parametrize("first", ["restored node", "empty node"])
@pytest.mark.parametrize("origin", ["bootstrapped", "restored"])
def test_minority_of_the_origin_does_not_fence_a_restore(new_cluster, node, origin, first):
    cluster = new_cluster(3)
    *restored, forgotten = cluster.nodes
    backup = cluster.root / "backup.rkv"
    if origin == "restored":
        node.back_up(cluster.root / "first.rkv")
        restored[0].restore(cluster.root / "first.rkv", "--cluster")
    cluster.start()
    wait_for("three voters", lambda: len(forgotten.voters()) == 3)
    forgotten.back_up(backup)
    for it in restored:
        it.kill()
    wait_for("the loss of the quorum", lambda: error_of(forgotten, "RAFT", "HEALTH"))
    for it in restored:
        shutil.rmtree(it.data)
        it.restore(backup, "--cluster")
    for it in restored if first == "restored node" else reversed(restored):
        it.start()
        # The old node dials an empty node without learning that it will belong to another cluster.
        if first == "empty node" and it is restored[1]:
            assert_never_serves([forgotten], duration_s=2 * BOOTSTRAP_S)
    for it in restored:
        it.wait_healthy()
    # The old node dials several times meanwhile.
    assert_never_serves([forgotten], duration_s=2 * BOOTSTRAP_S)
    assert [it.call("INCR", "n") for it in restored] == [1, 2]
    assert FENCED not in error_of(forgotten, "RAFT", "HEALTH")
    assert not [it for it in restored if "runs beside this cluster" in it.log.read_text()]


@pytest.mark.parametrize("production_runs", [True, False])
def test_empty_node_does_not_join_a_rehearsal_that_lists_it(new_cluster, production_runs):
    """The rehearsal has the first node's file, with only that node's addresses and directory changed."""
    production = new_cluster(3, {"cluster.readmit": "auto"}).start()
    first, second, third = production.nodes
    first.back_up(production.root / "backup.rkv")
    first.call("SET", "owner", "production")
    rehearsal = Node(new_cluster(0), 1)
    rehearsal.members = [rehearsal, second, third]
    rehearsal.restore(production.root / "backup.rkv", "--take-members-from", "file")
    for node in [third] if production_runs else production.nodes:
        node.kill()
    rehearsal.start()
    wait_leading(rehearsal)
    shutil.rmtree(third.data)
    third.start()
    if not production_runs:
        wait_for_log(third.log, f"has not found lineage {lineage(rehearsal)}")
        restart([first, second])
    third.wait_healthy()
    assert third.call("GET", "owner") == b"production"
    assert_never_serves([rehearsal])

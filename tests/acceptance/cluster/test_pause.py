"""`CLIENT PAUSE ... WRITE` freezes the whole cluster's data."""

import select

import pytest
import requests
from client_proxy import Proxy
from harness import TIMEOUT_S, ReplyError, encode
from lineages import fenced_for, lineage

LONG_MS = 600_000


def test_pause_holds_the_writes_of_every_node_and_the_proxy(new_cluster):
    cluster = new_cluster(3).start()
    _, follower, other = nodes = cluster.leader_first()
    writers = [it.connect() for it in [*nodes, Proxy(cluster).start()]]
    assert follower.call("CLIENT", "PAUSE", LONG_MS, "WRITE") == "OK"
    for writer in writers:
        writer.sendall(encode(("INCR", "n")))
    other.lead()
    assert select.select(writers, [], [], 1)[0] == []
    cluster.wait_ready()
    for node in nodes:
        assert node.call("GET", "n") is None
        assert requests.get(f"{node.url}/readyz", timeout=TIMEOUT_S).ok
    assert other.call("CLIENT", "UNPAUSE") == "OK"
    assert sorted(it.read() for it in writers) == [1, 2, 3, 4]


def test_pause_of_one_node_leaves_the_others(new_cluster):
    first, second, _ = new_cluster(3).start().nodes
    assert first.call("CLIENT", "PAUSE", LONG_MS, "WRITE", "NODE", "self") == "OK"
    assert second.call("INCR", "n") == 1
    (result,) = second.pipeline(["MULTI"], ["CLIENT", "PAUSE", LONG_MS, "WRITE"], ["EXEC"])[-1]
    assert isinstance(result, ReplyError)
    with pytest.raises(ReplyError):
        second.call("CLIENT", "PAUSE", LONG_MS, "WRITE", "NODE", 1)


def test_paused_cluster_can_be_fenced_before_its_held_writes_run(new_cluster):
    leader, follower, _ = new_cluster(3).start().leader_first()
    assert follower.call("CLIENT", "PAUSE", LONG_MS, "WRITE") == "OK"
    follower.call("GET", "n")
    writer, successor = follower.connect(), "5c00000000000001"
    writer.sendall(encode(("INCR", "n")))
    assert follower.call("RAFT", "FENCE", lineage(follower), successor) == "OK"
    assert fenced_for(leader) == successor
    leader.call("CLIENT", "UNPAUSE")
    assert "fenced" in str(writer.read())


def test_unpause_in_a_transaction_is_refused_even_by_a_node_that_knows_no_pause(new_cluster):
    node = new_cluster(3).start().nodes[0]
    (result,) = node.pipeline(["MULTI"], ["CLIENT", "UNPAUSE"], ["EXEC"])[-1]
    assert isinstance(result, ReplyError)


def test_restore_ignores_a_pause(node, new_cluster, tmp_path):
    node.call("CLIENT", "PAUSE", LONG_MS, "WRITE")
    node.back_up(tmp_path / "backup.rkv")
    cluster = new_cluster(1)
    cluster.nodes[0].restore(tmp_path / "backup.rkv")
    assert cluster.start().nodes[0].call("INCR", "n") == 1

"""A member runs only at the peer address in its membership, so a cloned disk cannot replace it."""

import pytest
import requests
from harness import HOST, SMALL_LOG, TIMEOUT_S, Node, wait_for
from lineages import (
    assert_never_serves,
    copy_directory,
    data_files,
    error_of,
    lineage,
    raftkvd,
    restart,
    stale_read,
)
from transfer import execute, text_of
from verdicts import eventually, status

pytestmark = pytest.mark.slow

MISPLACED = "this node is configured with the peer address"


def clone(cluster, new_cluster):
    """A cluster at other addresses, which has copies of the stopped cluster's directories."""
    copy = new_cluster(len(cluster.nodes), cluster.settings)
    for source, target in zip(cluster.nodes, copy.nodes, strict=True):
        copy_directory(source.data, target.data)
    return copy


def peer_addresses(node):
    lines = node.call("RAFT", "NODES").decode().splitlines()
    return [line.split("peer=")[1].split()[0] for line in lines]


def test_clone_never_takes_the_place_of_a_member(new_cluster):
    production = new_cluster(3).start()
    production.nodes[0].call("SET", "owner", "production")
    production.wait_ready()
    production.kill()
    staging = clone(production, new_cluster)
    for node in staging.nodes:
        assert node.peer_address in raftkvd(node, "check", code=2)
        node.start()

    # The place of the third node is free, as it is while that node restarts.
    *running, absent = production.nodes
    restart(running)
    wait_for("a write", lambda: running[0].call("SET", "owner", "still production"))
    assert_never_serves(staging.nodes, MISPLACED)
    for node, original in zip(staging.nodes, production.nodes, strict=True):
        reason = f"{node.peer_address}, but its cluster lists it at {original.peer_address};"
        assert reason in error_of(node, "RAFT", "HEALTH")
        assert requests.get(f"{node.url}/readyz", timeout=TIMEOUT_S).status_code == 503
        assert stale_read(node, "owner") != b"still production"
    eventually(lambda: status(running), "degraded", "member_down")
    absent.start()

    staging.kill()
    for node in staging.nodes:
        raftkvd(node, "readdress")
    assert staging.start().nodes[0].call("SET", "owner", "staging", "GET") == b"production"
    for cluster, owner in (production, b"still production"), (staging, b"staging"):
        eventually(lambda cluster=cluster: status(cluster.nodes), "healthy")
        assert [node.call("GET", "owner") for node in cluster.nodes] == [owner] * 3


def test_node_that_cannot_serve_does_not_replace_a_member(new_cluster):
    cluster = new_cluster(3).start()
    leader, old, _ = cluster.leader_first()
    new = Node(cluster, 4)
    new.settings["join"] = [leader.peer_address]
    new.start()
    others = (new.address, new.http_address)
    leader.pipeline(["RAFT", "REPLACE", old.id, 4, f"localhost:{new.peer_port}", *others])
    wait_for("the new node to notice", lambda: MISPLACED in error_of(new, "RAFT", "HEALTH"))
    # Each write is a round of catching up, after which the leader could promote the node.
    for _ in range(5):
        leader.call("INCR", "counter")
        last = leader.info()["raft_last_log_index"]
        wait_for("the write", lambda last=last: new.info()["raft_commit_index"] >= last)
    assert leader.voters() == {1, 2, 3}

    leader.call("RAFT", "MOVE", 4, new.peer_address, *others)
    wait_for("the replacement", lambda: leader.voters() == {1, 2, 3, 4} - {old.id})
    assert new.call("GET", "counter") == b"5"


def test_only_raft_move_changes_a_members_address(new_cluster):
    cluster = new_cluster(3).start()
    leader, node, _ = cluster.leader_first()

    def move():
        addresses = (node.peer_address, node.address, node.http_address)
        wait_for("the change", lambda: leader.call("RAFT", "MOVE", node.id, *addresses))

    # Another name for the same socket is another address. The node accepts the correction.
    node.stop()
    node.peer_host, node.settings["listen.peer"] = "localhost", f"{HOST}:{node.peer_port}"
    node.start()
    assert_never_serves([node], MISPLACED)
    move()
    node.wait_healthy()

    # A running node keeps serving, so its file can follow later.
    node.peer_host = HOST
    move()
    wait_for("the new address", lambda: node.peer_address in peer_addresses(node))
    assert node.call("INCR", "n") == 1

    # The documented order: the node's own log does not have its new address when it starts.
    node.stop()
    node.peer_port, node.settings["listen.peer"] = cluster.reserve_port(), None
    move()
    raftkvd(node, "check")
    node.start()
    node.wait_healthy()
    assert node.call("INCR", "n") == 2


def test_sole_member_moves_freely(node, new_cluster):
    node.call("SET", "owner", "sole")
    before = lineage(node)
    node.stop()
    node.peer_port = new_cluster(0).reserve_port()
    raftkvd(node, "check")
    node.start()
    node.wait_healthy()
    assert (node.call("GET", "owner"), lineage(node)) == (b"sole", before)
    wait_for("the new address", lambda: peer_addresses(node) == [node.peer_address])


@pytest.mark.parametrize("missing", ["entries", "a snapshot"])
def test_readdress_keeps_the_writes_that_one_node_lacks(new_cluster, missing):
    old = new_cluster(3, SMALL_LOG).start()
    behind, *current = old.nodes
    current[0].lead()
    before = lineage(behind)
    behind.kill()
    # The lagging node also misses two membership entries, which contain the old addresses.
    learner = Node(old, 9)
    add = ("RAFT", "ADD", learner.id, learner.peer_address, learner.address, "LEARNER")
    wait_for("the addition", lambda: current[0].call(*add))
    wait_for("the removal", lambda: current[0].call("RAFT", "REMOVE", learner.id))
    for _ in range(2 if missing == "a snapshot" else 0):
        current[0].fill(200)
        for node in current:
            node.save()
    token = current[0].call("ACQUIRE", "lock", "holder", 1, "PX", 600_000)
    # The follower may not know that the last of these is committed.
    assert [current[0].call("INCR", "n") for _ in range(20)][-1] == 20
    old.kill()

    new = clone(old, new_cluster)
    behind, former_leader, follower = new.nodes
    for node in new.nodes:
        raftkvd(node, "readdress")
        assert list(node.data.glob("before-*"))
        written = data_files(node)
        raftkvd(node, "readdress")
        assert data_files(node) == written
        raftkvd(node, "check")
    for node in behind, follower:
        node.start()
    behind.wait_healthy()
    assert behind.call("MGET", "n", "lock") == [b"20", b"holder"]
    assert behind.call("ACQUIRE", "other lock", "holder", 1, "PX", 600_000) > token
    former_leader.start()
    new.wait_ready()
    (after,) = {lineage(node) for node in new.nodes}
    assert after != before
    for node in new.nodes:
        assert peer_addresses(node) == [it.peer_address for it in new.nodes]

    # A node that has run since may be left over from an earlier copy, so the command refuses it.
    behind.stop()
    written = data_files(behind)
    assert "has run since" in raftkvd(behind, "readdress", code=1)
    assert data_files(behind) == written
    behind.start()
    behind.wait_healthy()
    assert (lineage(behind), behind.call("GET", "n")) == (after, b"20")


def test_clone_never_repeats_a_revision_of_its_origin(new_cluster):
    origin = new_cluster(3).start()
    for _ in range(2):
        origin.nodes[0].call("SET", "config", "old")
        origin.kill()
        copy = clone(origin, new_cluster)
        origin.start().nodes[0].call("SET", "config", "new")
        _, revision = origin.nodes[0].call("GETREV", "config")
        token = origin.nodes[0].call("ACQUIRE", "lock", "holder", 1, "PX", 600_000)
        for node in copy.nodes:
            raftkvd(node, "readdress")
        node = copy.start().nodes[0]
        assert node.call("ACQUIRE", "lock", "holder", 1, "PX", 1) > token
        # A live copy that moves here must read the keys again.
        assert error_of(node, "KWATCH", "config", "FROM", revision).startswith("COMPACTED")
        origin.kill()
        origin = copy


def test_readdress_needs_a_stopped_node_and_a_majority_of_the_voters(new_cluster):
    old = new_cluster(3).start()
    assert "in use" in raftkvd(old.nodes[0], "readdress", code=1)
    old.kill()
    node, other, _ = clone(old, new_cluster).nodes
    before = data_files(node)
    node.members = [node]
    assert "the members are 1, 2, 3" in raftkvd(node, "readdress", code=1)
    assert data_files(node) == before

    # The copy must not dial the original of a member that its file leaves out.
    node.members = [node, other]
    raftkvd(node, "readdress")
    contents = text_of(execute("raftkvd", "inspect", node.data))
    assert other.peer_address in contents
    assert old.nodes[2].peer_address not in contents

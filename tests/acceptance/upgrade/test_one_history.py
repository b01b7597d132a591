"""`check` predicts which nodes of a 0.7.0 cluster will be refused, and a held upgrade fences too."""

from harness import BIN, DEFAULT_ELECTIONS, HOST, TIMEOUT_S, wait_for
from lineages import (
    FENCED,
    Regions,
    assert_never_serves,
    error_of,
    join,
    raftkvd,
    restart,
)
from recordings import HOLD


def upgrade(node):
    node.stop()
    node.bin = BIN
    node.start()


def test_check_predicts_the_refusal_of_another_peer_address(new_cluster, old_bin):
    cluster = new_cluster(3, binaries=old_bin).start()
    leader, node, _ = cluster.leader_first()
    # Release 0.7.0 does not compare the addresses.
    node.stop()
    node.peer_host, node.settings["listen.peer"] = "localhost", f"{HOST}:{node.peer_port}"
    node.start()
    node.wait_healthy()
    raftkvd(leader, "check")
    output = raftkvd(node, "check", code=2)
    assert node.peer_address in output and f"{HOST}:{node.peer_port}" in output

    upgrade(node)
    assert_never_serves([node], "this node is configured with the peer address")
    node.peer_host = HOST
    raftkvd(node, "check")
    upgrade(node)
    node.wait_healthy()


def test_check_predicts_the_refusal_of_a_founder_without_join(new_cluster, old_bin):
    founder, other = nodes = new_cluster(2, DEFAULT_ELECTIONS, old_bin).nodes
    for node in nodes:
        node.members = [node]
    founder.start()
    founder.wait_healthy()
    raftkvd(founder, "check")
    join(other, founder)
    raftkvd(other, "check")
    assert f'join = ["{other.peer_address}"]' in raftkvd(founder, "check", code=2)

    upgrade(founder)
    assert founder.process.wait(TIMEOUT_S) == 1
    founder.settings["join"] = [other.peer_address]
    raftkvd(founder, "check")
    founder.start()
    founder.wait_healthy()


def test_held_cluster_refuses_after_a_takeover_without_logging_a_fence(new_cluster, old_bin):
    regions = Regions(new_cluster, 1, binaries=old_bin)
    (voter,), learner = regions.home, regions.learner
    for node in learner, voter:
        node.env = dict(HOLD)
        upgrade(node)
        node.wait_healthy()
    learner.wait_healthy()
    old, new = regions.lose_home()
    regions.start_home()
    assert_never_serves([voter], f"{FENCED} in favour of lineage {new}")
    wait_for("the election", lambda: voter.info()["raft_role"] == "leader")
    assert voter.info()["raft_command_set"] == 8
    assert "stop the other cluster" in error_of(voter, "RAFT", "UNFENCE", old)

    learner.stop()
    restart([voter])
    voter.wait_healthy()
    assert voter.call("GET", "region") == b"home"

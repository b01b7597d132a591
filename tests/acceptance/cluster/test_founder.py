"""The first node of a cluster that has grown must not start another one after it loses its disk."""

import re
import shutil
import time
import tomllib

import pytest
from faults import Network
from harness import HOST, Node, ReplyError, wait_for
from transfer import execute, text_of
from verdicts import eventually, status

# A node that bootstraps alone first waits this long.
BOOTSTRAP_S = 1.6


def grow(cluster):
    """Start the first node alone, and add the others. Each file lists only its own node."""
    founder, *others = cluster.nodes
    for node in cluster.nodes:
        node.members = [node]
    founder.start()
    founder.wait_healthy()
    founder.call("SET", "config:region", "eu-west-1")
    assert join_notes(founder) == []
    for node in others:
        node.settings["join"] = [founder.peer_address]
        node.start()
        add = ("RAFT", "ADD", node.id, node.peer_address, node.address, node.http_address)
        wait_for("the addition", lambda add=add: founder.call(*add))
        wait_for(f"{node} to vote", lambda node=node: node.id in founder.voters())
    cluster.wait_ready()
    return cluster.nodes


def join_notes(node):
    notes = eventually(lambda: status([node]), "healthy")["notes"]
    return [note for note in notes if note["code"] == "join_missing"]


def has_warned(node):
    return re.search(r"WARN.*\bjoin\b", node.log.read_text())


def follow_advice(node, advice):
    """Put the printed line at the top of the node's file, and reload it. Return the addresses."""
    assert "CONFIG RELOAD" in advice
    line = re.search(r"join = \[.*?\]", advice)[0]
    path = node.write_config()
    path.write_text(f"{line}\n{path.read_text()}")
    assert node.call("CONFIG", "RELOAD")[3] == [], "the remedy requires a restart"
    node.settings |= tomllib.loads(line)
    return set(node.settings["join"])


def isolated(network, founder, others):
    return network.cut(link for it in others for link in [(founder, it), (it, founder)])


def replace_disk(node):
    node.kill()
    shutil.rmtree(node.data)
    node.log.unlink()
    node.start()


@pytest.mark.slow
def test_remedy_keeps_the_founder_from_starting_a_second_cluster(new_cluster):
    cluster = new_cluster(3, {"cluster.readmit": "auto"})
    network = Network(cluster)
    founder, *others = grow(cluster)
    for leader in founder, others[0]:
        leader.lead()
        (note,) = wait_for("the note", lambda: join_notes(others[1]))
        assert "`join = [" in note["action"]
    wait_for("the warning", lambda: has_warned(founder))
    assert not any(map(has_warned, others))
    assert follow_advice(founder, note["action"]) == {node.peer_address for node in others}
    wait_for("the note to clear", lambda: not join_notes(founder))

    with isolated(network, founder, others):
        replace_disk(founder)
        wait_for("the start", founder.info)
        time.sleep(2 * BOOTSTRAP_S)
        assert founder.info()["raft_term"] == 0
        with pytest.raises(ReplyError, match="CLUSTERDOWN"):
            founder.call("RAFT", "HEALTH")
    assert wait_for("its return", lambda: founder.call("GET", "config:region")) == b"eu-west-1"
    assert join_notes(founder) == []


@pytest.mark.slow
def test_note_outlasts_a_restart_unless_the_founder_knows_its_peers(new_cluster):
    founder, other = nodes = grow(new_cluster(2))
    for members, flags, is_at_risk in [
        ([founder], [], True),
        ([founder], ["--join", other.peer_address], False),
        (nodes, [], False),
    ]:
        founder.kill()
        founder.log.unlink()
        founder.members = members
        founder.start(*flags)
        founder.wait_healthy()
        if is_at_risk:
            wait_for("the warning and the note", lambda: has_warned(founder) and join_notes(other))
        else:
            assert not join_notes(other) and not has_warned(founder)


def test_last_step_of_add_node_is_the_remedy(new_cluster):
    cluster = new_cluster(1).start()
    founder, second, third = cluster.nodes[0], Node(cluster, 2), Node(cluster, 3)

    def add_node(node):
        address = f"{HOST}:{node.peer_port}:{node.port}"
        return text_of(execute("raftkvd", "add-node", "-c", founder.write_config(), address))

    last_step = add_node(second).partition("RAFT ADD")[2]
    second.start("--join", founder.peer_address)
    founder.call("RAFT", "ADD", second.id, second.peer_address, second.address)
    wait_for("two voters", lambda: founder.voters() == {1, 2})
    assert follow_advice(founder, last_step) == {second.peer_address}
    wait_for("the note to clear", lambda: not join_notes(founder))
    assert "join = [" not in add_node(third)


@pytest.mark.slow
def test_both_sides_report_a_second_cluster(new_cluster):
    cluster = new_cluster(3)
    network = Network(cluster)
    founder, *others = grow(cluster)
    with isolated(network, founder, others):
        replace_disk(founder)
        wait_for("a second cluster", lambda: founder.call("SET", "config:region", "us-east-1"))

    def has_logged(nodes):
        return any("cluster mismatch" in node.log.read_text() for node in nodes)

    def reports(nodes):
        return "cluster_mismatch" in [problem["code"] for problem in status(nodes)["problems"]]

    for restarted in [], [founder], others:
        for node in restarted:
            node.kill()
            node.log.unlink()
        for node in restarted:
            node.start()
        # A follower does not dial the founder, so only the leader logs on that side.
        wait_for("both logs", lambda: has_logged([founder]) and has_logged(others))
        for side in [founder], others, cluster.nodes:
            wait_for(f"a report of {side}, {restarted=}", lambda side=side: reports(side))
        for node, region in (founder, b"us-east-1"), (others[0], b"eu-west-1"):
            assert wait_for("a read", lambda node=node: node.call("GET", "config:region")) == region

    # Whichever address comes first, no advice may send clients away from the real cluster.
    for nodes in cluster.nodes, cluster.nodes[::-1]:
        for problem in status(nodes)["problems"]:
            if problem["code"] == "not_a_member":
                assert founder.address not in problem["action"], problem

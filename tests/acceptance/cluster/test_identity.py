"""Two clusters never mix, even when they have the same name, node ids and addresses."""

import shutil
import time
from pathlib import Path
from subprocess import PIPE, Popen

import pytest
from harness import BIN, FROM_SNAPSHOT, SMALL_LOG, Node, ReplyError, wait_for
from lineages import error_of, lineage

SETTINGS = SMALL_LOG | {"cluster.readmit": "auto"}


def start_with_data(cluster, owner):
    """Bootstrap the cluster, and upgrade it if it runs the previous release."""
    cluster.start().nodes[0].call("SET", "owner", owner)
    # The tests later expect the key in each node's local state.
    cluster.wait_ready()
    for node in cluster.nodes:
        if node.bin != BIN:
            node.stop()
            node.bin = BIN
            node.start()
            cluster.wait_ready()


def raise_term_and_compact(cluster):
    for node in cluster.nodes * 2:
        node.lead()
        node.fill(200)
        node.save()


def change_membership(cluster):
    """Give the cluster the later membership entry, so that the other's nodes look outdated."""
    learner = Node(cluster, 9)
    # A new leader refuses a change until its peers have replied to it.
    cluster.wait_ready()
    leader = cluster.leader_first()[0]
    leader.call("RAFT", "ADD", learner.id, learner.peer_address, learner.address, "LEARNER")
    leader.call("RAFT", "REMOVE", learner.id)


def check_owner(cluster, owner):
    """Watch the nodes' local state for long enough to cover several reconnects."""
    deadline = time.monotonic() + 3
    while time.monotonic() < deadline:
        for node in cluster.nodes:
            assert node.pipeline(["READONLY"], ["GET", "owner"])[1] == owner, node
            assert node.info()["raft_role"] != "recovering", node
        time.sleep(0.05)
    for node in cluster.nodes:
        assert node.call("SET", "owner", owner, "GET") == owner


def is_unhealthy(node):
    return isinstance(node.pipeline(["RAFT", "HEALTH"])[0], ReplyError)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("origin", "longer_log"),
    [("new", "b"), pytest.param("upgraded", "a", marks=pytest.mark.upgrade)],
)
def test_node_of_another_cluster_takes_a_dead_nodes_address(
    new_cluster, request, origin, longer_log
):
    binaries = request.getfixturevalue("old_bin") if origin == "upgraded" else BIN
    a, b = (new_cluster(3, SETTINGS, binaries) for _ in range(2))
    dead, foreign = a.nodes[2], b.nodes[2]
    foreign.port, foreign.peer_port = dead.port, dead.peer_port
    start_with_data(b, "b")
    if longer_log == "b":
        raise_term_and_compact(b)
    b.kill()
    start_with_data(a, "a")
    if longer_log == "a":
        raise_term_and_compact(a)
    a.nodes[0].lead()
    change_membership(a)
    a.nodes.pop().kill()

    # Cluster A reaches the node before the rest of cluster B is back.
    foreign.start()
    wait_for("its start", foreign.info)
    check_owner(a, b"a")
    assert is_unhealthy(foreign), "the node joined the wrong cluster"
    for node in b.nodes[:2]:
        node.start()
    b.wait_ready()
    assert [node.call("GET", "owner") for node in a.nodes + b.nodes] == [b"a"] * 2 + [b"b"] * 3


def test_data_directory_of_another_cluster_is_refused(new_cluster):
    a, b = (new_cluster(3, SETTINGS) for _ in range(2))
    start_with_data(a, "a")
    start_with_data(b, "b")
    raise_term_and_compact(b)
    b.kill()
    a.nodes[0].lead()
    change_membership(a)

    misplaced = a.nodes.pop()
    misplaced.kill()
    misplaced.data = b.nodes[2].data
    misplaced.start()
    wait_for("its start or exit", lambda: misplaced.process.poll() is not None or misplaced.info())
    check_owner(a, b"a")
    assert misplaced.process.poll() is not None or is_unhealthy(misplaced)
    misplaced.kill()
    assert not list(misplaced.data.glob("damaged-*"))
    assert b.start().nodes[2].call("GET", "owner") == b"b"


@pytest.fixture
def backup(node, tmp_path):
    node.call("SET", "owner", "backup")
    node.back_up(tmp_path / "backup.snap")
    return tmp_path / "backup.snap"


def test_restore_on_every_node_forms_one_cluster(new_cluster, backup):
    cluster = new_cluster(3)
    for node in cluster.nodes:
        node.restore(backup, "--cluster")
    cluster.start()
    assert [node.call("SETNX", "lock", node.id) for node in cluster.nodes] == [1, 0, 0]
    assert len({node.call("GETREV", "lock")[1] for node in cluster.nodes}) == 1
    leader, *followers = cluster.leader_first()
    wait_for("three voters", lambda: all(node.voters() == {1, 2, 3} for node in cluster.nodes))
    leader.kill()
    for node in followers:
        node.wait_healthy()
        assert node.call("MGET", "owner", "lock") == [b"backup", b"1"]


def test_node_restored_from_a_different_backup_is_unhealthy(new_cluster, node, backup):
    node.call("SET", "owner", "later")
    node.back_up(backup.with_name("later.snap"))
    first, second, third = new_cluster(3).nodes
    first.restore(backup, "--cluster")
    second.restore(backup, "--cluster")
    third.restore(backup.with_name("later.snap"))
    for member in (first, second):
        member.start()
    # The second node is empty, and joins the restored node that reaches it first.
    wait_for("the second node to join", lambda: lineage(second) == lineage(first))
    third.start()
    first.wait_healthy()
    assert first.call("GET", "owner") == b"backup"
    wait_for("an error in the log", lambda: "ERROR" in third.log.read_text())
    assert is_unhealthy(third)


@pytest.mark.parametrize("origin", ["restored", "bootstrapped"])
def test_node_whose_peers_belong_to_other_clusters_is_unhealthy(new_cluster, backup, origin):
    nodes, cause = new_cluster(3).nodes, "configured peers belong to another cluster"
    for node in nodes:
        node.members = [node]
        if origin == "restored":
            node.restore(backup)
        node.start()
    for node in nodes:
        node.wait_healthy()
        node.stop()
    for node in nodes:
        node.members = nodes
        node.start()
    for node in nodes:
        wait_for(f"{node} to lead", lambda node=node: node.info()["raft_role"] == "leader")
        wait_for(f"{node} to log an error", lambda node=node: "ERROR" in node.log.read_text())
        wait_for(cause, lambda node=node: cause in str(node.pipeline(["RAFT", "HEALTH"])))
        with pytest.raises(ReplyError, match=cause):
            node.call("SET", "lock", node.id, "NX")


def test_unused_node_cannot_stop_a_lone_node_that_is_in_use(new_cluster):
    used, unused = nodes = new_cluster(2).nodes
    for node in nodes:
        node.members = [node]
        node.start()
    wait_for("a write", lambda: used.call("SET", "owner", "used"))
    for node in nodes:
        node.wait_healthy()
        node.stop()
    for node in nodes:
        node.members = nodes
        node.start()
    for node in nodes:
        wait_for(f"{node} to lead", lambda node=node: node.info()["raft_role"] == "leader")
        wait_for(f"{node} to log an error", lambda node=node: "ERROR" in node.log.read_text())
    used.wait_healthy()
    assert used.call("SET", "owner", "still used", "GET") == b"used"
    assert is_unhealthy(unused)


def test_cluster_that_has_shrunk_to_one_node_ignores_foreign_peers(new_cluster):
    survivor, *removed = new_cluster(3).start().leader_first()
    for node in removed:
        survivor.call("RAFT", "REMOVE", node.id)
        node.kill()
    survivor.stop()
    for node in removed:
        shutil.rmtree(node.data)
        node.members = [node]
        node.start()
        node.wait_healthy()
    survivor.start()
    wait_for("a leader", lambda: survivor.info()["raft_role"] == "leader")
    wait_for("an error in the log", lambda: "cluster mismatch" in survivor.log.read_text())
    # The write waits until the new leader has applied its log.
    assert survivor.call("SET", "lock", 1, "NX") == "OK"
    assert survivor.call("RAFT", "HEALTH") == "OK"


@pytest.mark.slow
def test_watch_does_not_resume_on_another_cluster(new_cluster, cleanup):
    own, foreign = (new_cluster(1).start().nodes[0] for _ in range(2))
    for number in range(50):
        foreign.call("SET", "key", number)
    own.call("SET", "key", "own")
    cli = Path(own.process.args[0]).with_name("rkv-cli")
    endpoints = f"{own.address},{foreign.address}"
    command = [cli, "-c", endpoints, "--watch", "key", "--from", "0", "--count", "2"]
    watch = cleanup.enter_context(Popen(command, stdout=PIPE, stderr=PIPE))
    cleanup.callback(watch.kill)
    assert b"own" in watch.stdout.readline()
    own.kill()
    changes, errors = watch.communicate(timeout=30)
    assert changes == b""
    assert b"another cluster" in errors


@pytest.mark.slow
def test_session_does_not_resume_on_another_cluster(new_cluster, cleanup):
    own, foreign = (new_cluster(1).start().nodes[0] for _ in range(2))
    cli = Path(own.process.args[0]).with_name("rkv-cli")
    command = [cli, "-c", f"{own.address},{foreign.address}"]
    client = cleanup.enter_context(Popen(command, stdin=PIPE, stdout=PIPE, stderr=PIPE, bufsize=0))
    cleanup.callback(client.kill)
    client.stdin.write(b"INCR n\n")
    assert b"1" in client.stdout.readline()
    own.kill()
    output = client.communicate(b"INCR n\n", timeout=60)
    assert foreign.call("GET", "n") is None
    assert b"another cluster" in b"".join(output)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_wiped_cluster_does_not_take_old_ids_for_its_own(new_cluster, size):
    cluster = new_cluster(size).start()
    node = cluster.nodes[-1]
    create = [("LEASE", "GRANT", 600_000), ("SESSION", "OPEN"), ("SET", "k", "v"), ("GETREV", "k")]
    lease, session, _, (_, revision) = node.pipeline(*create)
    cluster.kill()
    for it in cluster.nodes:
        shutil.rmtree(it.data)
    cluster.start()
    first = node.pipeline(*create * 20)[3][1]

    assert revision < first < 10**14
    assert error_of(node, "LEASE", "KEEPALIVE", lease).startswith("NOLEASE")
    assert error_of(node, "SESSION", "DO", session, 1, 1, "INCR", "n").startswith("INDOUBT")
    assert error_of(node, "KWATCH", "k", "FROM", revision)
    if not FROM_SNAPSHOT:
        watcher = node.connect()
        watcher.call("KWATCH", "k", "FROM", 0)
        assert watcher.read()[2:4] == [b"set", first]

"""Follows docs/REGIONS.md: a learner takes over, the old voters return, and the way back."""

import shutil
import time

import pytest
import requests
from client_proxy import SHORT_TIMEOUT, Proxy
from faults import Network
from harness import TIMEOUT_S, ReplyError, wait_for, wait_for_log
from verdicts import cli, dashboard, eventually, follow, outline, poll, problem, status

pytestmark = pytest.mark.slow

ONE_WAY_DELAY_S = 0.03
# Longer than a node remembers a refused handshake.
LAPSE_S = 6


def lineage(node):
    return node.call("RAFT", "INFO").decode().split("raft_lineage:")[1][:16]


def rival(node):
    return node.call("RAFT", "INFO").decode().split("raft_rival:")[1].split()[0]


def join(node, member, *flags):
    shutil.rmtree(node.data, ignore_errors=True)
    node.settings["join"] = [member.peer_address]
    node.start()
    addresses = (node.peer_address, node.address, node.http_address)
    result = cli("-c", member.address, "RAFT", "ADD", node.id, *addresses, *flags)
    # The reply waits for the new node, whose start can outlast the request on a busy machine.
    assert result.returncode == 0 or result.stdout.startswith("INDOUBT"), result
    node.wait_healthy()


def take_over(learner):
    learner.stop()
    flags = ("-c", learner.write_config(), "--yes-i-lost-the-majority-for-good")
    assert learner.run("raftkvd", "recover-quorum", *flags) == 0
    learner.start()
    learner.wait_healthy()


@pytest.fixture
def regions(new_cluster):
    """Three voters, their learner, and two spare nodes beside the learner."""
    cluster = new_cluster(6)
    Network(cluster, ONE_WAY_DELAY_S)
    home, (learner, *spares) = cluster.nodes[:3], cluster.nodes[3:]
    for node in cluster.nodes:
        node.members = home if node in home else [node]
    # As in the file that `raftkvd add-node` writes.
    learner.members = [*home, learner]
    for node in home:
        node.start()
    wait_for("the newest command set", lambda: home[0].call("ACQUIRE", "warm-up", "me", 1, "PX", 1))
    join(learner, home[0], "LEARNER")
    return cluster, home, learner, spares


def test_takeover_fence_and_the_way_back(regions):
    cluster, home, learner, spares = regions
    proxy = Proxy(cluster, *SHORT_TIMEOUT, seeds=[home[0], learner]).start()
    token = proxy.call("ACQUIRE", "lock:billing", "worker-a", 1, "PX", 600_000)
    assert learner.call("GET", "lock:billing") == b"worker-a"
    old = lineage(learner)

    for node in home:
        node.kill()
    learner.members, learner.settings["join"] = [learner], None
    take_over(learner)
    new = lineage(learner)
    for node in spares:
        join(node, learner)
    away = [learner, *spares]
    assert wait_for("the proxy to follow", lambda: proxy.call("GET", "lock:billing")) == b"worker-a"
    wait_for_log(proxy.log, f"lineage {new} instead of {old}")
    assert proxy.call("ACQUIRE", "lock:export", "worker-b", 1, "PX", 600_000) > token

    # One old voter alone does not serve, so it is no rival. It must not be recovered either.
    home[0].start()
    problem(home[:1], "rival_cluster")
    assert "recover nothing" in problem(home[:1], "no_quorum")["action"]
    eventually(lambda: status(away), "healthy")
    assert "runs beside" not in learner.log.read_text()

    for node in home[1:]:
        node.start()
    for side, other in [(home, new), (away, old)]:
        assert f"lineage {other} runs" in problem(side, "rival_cluster")["message"]
    time.sleep(LAPSE_S)
    assert outline(status(spares)) == ["degraded", "rival_cluster"]
    assert outline(status(home)) == ["degraded", "rival_cluster"]
    assert "`rkv-cli" not in problem(away, "rival_cluster")["action"], "pasting must not fence it"
    late = Proxy(cluster, seeds=[learner, *home]).start()
    wait_for_log(late.log, "belongs to another cluster")
    late.stop()
    assert "rival_cluster" in outline(dashboard(learner))
    assert b"raftkv_rival 1" in learner.call("RAFT", "REPORT", "METRICS")
    assert f"lineage {old} runs beside this cluster" in learner.log.read_text()
    assert home[0].call("ACQUIRE", "lock:export", "worker-c", 1, "PX", 600_000), (
        "nothing has fenced"
    )

    with pytest.raises(ReplyError, match=f"this cluster has the lineage {new}, not {old}"):
        learner.call("RAFT", "FENCE", old, new)
    follow(problem(home, "rival_cluster"), f"RAFT FENCE {old} {new}")
    for node in home:
        for command in [("PEXPIRE", "lock:export", 600_000), ("GET", "lock:export")]:
            with pytest.raises(ReplyError, match="LOADING this cluster is fenced"):
                node.call(*command)
        assert requests.get(f"{node.url}/readyz", timeout=TIMEOUT_S).status_code == 503
        assert requests.get(f"{node.url}/livez", timeout=TIMEOUT_S).ok
        wait_for_log(node.log, "unavailable: this cluster is fenced")
    assert outline(status(home)) == ["unavailable", "cluster_fenced"]
    eventually(lambda: status(away), "healthy")

    # A client that knows both regions moves on by itself.
    result = cli("-c", f"{home[0].address},{learner.address}", "GET", "lock:export")
    assert result.stdout == "worker-b\n"
    assert f"{learner.address} has lineage {new} instead of {old}" in result.stderr

    for node in home:
        node.stop()
    for node in home:
        join(node, learner)
    for node in away:
        result = cli("-c", home[0].address, "RAFT", "REMOVE", node.id)
        assert result.returncode == 0, result
    for node in away:
        node.stop()
    join(learner, home[0], "LEARNER")
    assert home[0].voters() == {node.id for node in home}
    eventually(lambda: status(home), "healthy")
    assert wait_for("the proxy", lambda: proxy.call("GET", "lock:export")) == b"worker-b"


def test_lone_node_that_lists_the_old_voters_serves_once_they_are_fenced(regions):
    _, home, learner, _ = regions
    old = lineage(learner)
    for node in home:
        node.kill()
    take_over(learner)
    for node in home:
        node.start()
    wait_for("the rival", lambda: rival(learner) == old)
    assert outline(status([learner]))[:2] == ["unavailable", "rival_cluster"]
    eventually(lambda: status(home), "degraded", "rival_cluster")
    follow(problem(home, "rival_cluster"), f"RAFT FENCE {old} {lineage(learner)}")
    learner.wait_healthy()

    for node in home:
        node.kill()
        node.start()
    problem(home, "cluster_fenced")
    assert learner.call("SET", "region", "away") == "OK"

    follow(problem(home, "cluster_fenced"), f"RAFT UNFENCE {old}")
    assert home[1].call("SET", "region", "home") == "OK"
    poll("the rival again", lambda: rival(learner) == old)


def test_restore_and_recovery_do_not_inherit_a_fence(node, new_cluster, tmp_path):
    node.call("SET", "region", "home")
    node.call("ACL", "SETUSER", "oncall", "on", ">secret", "+raft|fence")
    node.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-@admin")
    command = ("RAFT", "FENCE", lineage(node), "00000000000005ed")
    with pytest.raises(ReplyError, match="NOPERM"):
        node.connect("app", "secret").call(*command)
    assert node.connect("oncall", "secret").call(*command) == "OK"
    save = ("-c", node.address, "snapshot", "save", tmp_path / "fenced.rkv")
    assert "--stale" in cli(*save).stderr
    assert cli(*save, "--stale").returncode == 0

    (restored,) = new_cluster(1).nodes
    restored.restore(tmp_path / "fenced.rkv")
    restored.start()
    restored.wait_healthy()
    assert restored.call("GET", "region") == b"home"

    node.kill()
    node.start()
    problem([node], "cluster_fenced")
    take_over(node)
    assert node.call("GET", "region") == b"home"

"""Follows docs/REGIONS.md: a learner takes over, the old voters return, and the way back."""

import shutil
import time

import pytest
import requests
from client_proxy import SHORT_TIMEOUT, Proxy
from harness import (
    SMALL_LOG,
    TIMEOUT_S,
    Node,
    ReplyError,
    paused,
    wait_for,
    wait_for_log,
)
from lineages import (
    BOOTSTRAP_S,
    CONFIRMATION,
    FENCED,
    Regions,
    assert_never_serves,
    data_files,
    error_of,
    fenced_for,
    join,
    lineage,
    lose_machine,
    raftkvd,
    restart,
    stale_read,
    take_over,
    wait_refusing,
)
from verdicts import cli, dashboard, eventually, follow, outline, problem, status

pytestmark = pytest.mark.slow


def test_takeover_fence_and_the_way_back(new_cluster):
    regions = Regions(new_cluster, 3, spares=2)
    home, learner, spares = regions.home, regions.learner, regions.spares
    proxy = Proxy(regions.cluster, *SHORT_TIMEOUT, seeds=[home[0], learner]).start()
    token = proxy.call("ACQUIRE", "lock:billing", "worker-a", 1, "PX", 600_000)
    assert learner.call("GET", "lock:billing") == b"worker-a"

    old, new = regions.lose_home()
    for node in spares:
        join(node, learner)
    away = [learner, *spares]
    assert wait_for("the proxy to follow", lambda: proxy.call("GET", "lock:billing")) == b"worker-a"
    wait_for_log(proxy.log, f"lineage {new} instead of {old}")
    assert proxy.call("ACQUIRE", "lock:export", "worker-b", 1, "PX", 600_000) > token

    # One old voter has no quorum to log a fence. It refuses anyway, and must not be recovered.
    home[0].start()
    assert_never_serves(home[:1], f"LOADING {FENCED} in favour of lineage {new}")
    assert "recover-quorum" not in str(status(home[:1])["problems"])

    for node in home[1:]:
        node.start()
    assert_never_serves(home, f"LOADING {FENCED} in favour of lineage {new}")
    for node in home:
        assert error_of(node, "RAFT", "HEALTH").startswith("CLUSTERDOWN")
        assert fenced_for(node) == new
        assert requests.get(f"{node.url}/readyz", timeout=TIMEOUT_S).status_code == 503
        assert requests.get(f"{node.url}/livez", timeout=TIMEOUT_S).ok
        wait_for_log(node.log, f"{FENCED} in favour of lineage {new}")
        wait_for("a stale read", lambda node=node: stale_read(node, "region") == b"home")
    eventually(lambda: status(home), "unavailable", "cluster_fenced")
    assert "cluster_fenced" in outline(dashboard(home[0]))
    eventually(lambda: status(away), "healthy")
    with pytest.raises(ReplyError, match=f"this cluster has the lineage {new}, not {old}"):
        learner.call("RAFT", "FENCE", old, new)

    # A client that knows both regions moves on by itself.
    result = cli("-c", f"{home[0].address},{learner.address}", "GET", "lock:export")
    assert result.stdout == "worker-b\n"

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


def test_node_that_starts_in_a_fenced_cluster_logs_the_fence(new_cluster):
    (first, _, absent), other = new_cluster(3).start().nodes, "5c9f7bbb601a01da"
    absent.kill()
    wait_for("the fence", lambda: first.call("RAFT", "FENCE", lineage(first), other))
    absent.start()
    wait_for_log(absent.log, f"{FENCED} in favour of lineage {other}")


def test_fence_and_unfence_outlast_restarts_and_snapshots(new_cluster):
    regions = Regions(new_cluster, 3, settings=SMALL_LOG)
    home, learner = regions.home, regions.learner
    *majority, behind = home
    old, new = regions.lose_home()
    regions.start_home()
    assert_never_serves(home, FENCED)
    eventually(lambda: status(home), "unavailable", "cluster_fenced")
    assert learner.call("SET", "region", "away", "GET") == b"away"

    # The fence is in the log, so it does not depend on meeting the successor again.
    learner.kill()
    restart(home)
    wait_for("a leader", lambda: all(node.info()["raft_leader_id"] for node in home))
    assert_never_serves(home, FENCED)
    behind.kill()

    learner.start()
    follow(problem(majority, "cluster_fenced"), f"RAFT UNFENCE {old}")
    for _ in range(2):
        wait_for("writes", lambda: majority[0].fill(200))
        for node in majority:
            node.save()
    # Two nodes find the UNFENCE in their own snapshots, and the third in the leader's.
    restart(home)
    for node in home:
        node.wait_healthy()
    assert f"lineage {new} runs" in problem(home, "rival_cluster")["message"]
    assert f"lineage {old} runs" in problem([learner], "rival_cluster")["message"]
    assert "`rkv-cli" not in problem([learner], "rival_cluster")["action"], "pasting must not fence"
    assert b"raftkv_rival 1" in learner.call("RAFT", "REPORT", "METRICS")
    for node in home:
        assert node.call("SET", "region", "home", "GET") == b"home"
    assert learner.call("GET", "region") == b"away"

    # The operator can still change that decision.
    follow(problem(home, "rival_cluster"), f"RAFT FENCE {old} {new}")
    wait_refusing(home, FENCED)


def test_serving_cluster_is_fenced_when_a_partition_ends(new_cluster):
    regions = Regions(new_cluster, 3, settings={"client.redirect": "moved"})
    home, learner = regions.home, regions.learner
    with regions.partition():
        with paused(home):
            take_over(learner)
        leader = wait_for("a leader", lambda: [it for it in home if not error_of(it, "GET", "k")])[0]
        subscriber = leader.connect()
        subscriber.call("SUBSCRIBE", "news")
    wait_refusing(home, FENCED)
    wait_for_log(leader.log, f"unavailable: {FENCED}")
    with pytest.raises(ConnectionError):
        while isinstance(subscriber.read(), ReplyError):
            pass
    assert learner.call("SET", "region", "away") == "OK"

    # No kind of discovery sends a client to a fenced node.
    for node in home:
        assert FENCED in str(node.pipeline(["CLIENT", "CAPA", "redirect"], ["SET", "k", 1])[1])
        masters = node.pipeline(
            ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"],
            ["SENTINEL", "MASTERS"],
            ["CLUSTER", "SLOTS"],
            ["CLUSTER", "SHARDS"],
        )
        for reply in masters:
            assert not any(str(it.port) in str(reply) for it in home), reply
        assert "0-16383" not in str(node.pipeline(["CLUSTER", "NODES"]))

    # New members would let the fenced cluster take the places of the successor's.
    new = Node(regions.cluster, 9)
    for change in [("ADD", new.id), ("REPLACE", home[0].id, new.id)]:
        assert "fenced" in error_of(leader, "RAFT", *change, new.peer_address, new.address)


def test_takeover_is_refused_while_a_majority_answers(new_cluster):
    regions = Regions(new_cluster, 3)
    (first, second, third), learner = regions.home, regions.learner

    def assert_refused(node):
        before = data_files(node)
        assert "majority" in raftkvd(node, "recover-quorum", CONFIRMATION, code=1)
        assert data_files(node) == before

    # Two voters are a majority for the learner. For a voter, one other is enough.
    for node, stopped in [(learner, [learner, third]), (third, [second])]:
        for it in stopped:
            it.stop()
        assert_refused(node)
    raftkvd(learner, "recover-quorum", CONFIRMATION)
    learner.start()
    learner.wait_healthy()
    wait_refusing([first], FENCED)


def test_second_takeover_succeeds_the_first_cluster_too(new_cluster):
    regions = Regions(new_cluster, 1)
    _, second = regions.lose_home()
    take_over(regions.learner)
    third = lineage(regions.learner)
    assert third != second
    regions.start_home()
    assert_never_serves(regions.home, f"{FENCED} in favour of lineage {third}")


@pytest.mark.parametrize("restores", [1, 2])
def test_restored_successor_still_replaces_the_first_cluster(new_cluster, restores):
    regions = Regions(new_cluster, 3)
    learner, backup = regions.learner, regions.cluster.root / "backup.rkv"
    regions.lose_home()
    learner.members, learner.settings["join"] = [learner], None
    for _ in range(restores):
        backup.unlink(missing_ok=True)
        learner.back_up(backup)
        learner.stop()
        shutil.rmtree(learner.data)
        learner.restore(backup)
        learner.start()
        learner.wait_healthy()
    regions.start_home()
    assert_never_serves(regions.home, f"{FENCED} in favour of lineage {lineage(learner)}")
    assert learner.call("GET", "region") == b"away"
    proxy = Proxy(regions.cluster, *SHORT_TIMEOUT).start()
    assert wait_for("the proxy", lambda: proxy.call("GET", "region")) == b"away"


def test_successor_keeps_serving_when_the_old_region_returns_empty(new_cluster):
    """The successor's file still lists the old voters, which may bootstrap a cluster of their own."""
    regions = Regions(new_cluster, 3)
    learner = regions.learner
    proxy = Proxy(regions.cluster, *SHORT_TIMEOUT).start()
    regions.lose_home()
    wait_for("the proxy to follow", lambda: proxy.call("GET", "region") == b"away")
    for node in regions.home:
        lose_machine(node)
    regions.start_home()
    deadline = time.monotonic() + 3 * BOOTSTRAP_S
    while time.monotonic() < deadline:
        assert [it.call("GET", "region") for it in (learner, proxy)] == [b"away"] * 2
        time.sleep(0.1)


@pytest.mark.parametrize("origin", ["restore", "clone"])
def test_rehearsed_takeover_fences_nothing(new_cluster, origin):
    """The rehearsal's node ends up at the learner's address, where the voter finds it."""
    regions = Regions(new_cluster, 1)
    (voter,), learner = regions.home, regions.learner
    original = lineage(voter)
    voter.back_up(regions.cluster.root / "backup.rkv")
    voter.stop()
    learner.stop()
    address = learner.peer_port
    if origin == "restore":
        shutil.rmtree(learner.data)
        # A restore refuses the learner's own file, which lists the voter.
        members, learner.members = learner.members, [learner]
        peers = learner.settings.pop("join")
        learner.restore(regions.cluster.root / "backup.rkv")
        learner.members, learner.settings["join"] = members, peers
    else:
        learner.peer_port = regions.cluster.reserve_port()
    raftkvd(learner, "recover-quorum", CONFIRMATION)
    learner.peer_port = address
    learner.start()
    learner.wait_healthy()
    voter.start()
    wait_refusing([learner], f"{FENCED} in favour of lineage {original}")
    assert_never_serves([learner], FENCED, BOOTSTRAP_S)
    assert voter.call("SET", "region", "home", "GET") == b"home"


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

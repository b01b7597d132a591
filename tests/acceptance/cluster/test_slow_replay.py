"""A node that replays its log is not ready, and leadership goes to a node that can serve."""

import os
import random
import shlex
import signal
import threading
from contextlib import ExitStack

import pytest
import requests
from client_proxy import Proxy
from faults import stalled_disk
from harness import (
    BIN,
    FIXED_MEMORY_LIMIT,
    FULL_SIZE,
    KIB,
    LATE_ELECTIONS,
    STOPWATCH,
    TIMEOUT_S,
    ReplyError,
    paused,
    wait_for,
)
from slowness import ELECTIONS, Probe

pytestmark = pytest.mark.slow

NO_SNAPSHOTS = {"storage.snapshot_log_bytes": 1 << 30}
# The approximate number of turns in which a node replays what `write_log` writes.
TURNS = 5500 if FULL_SIZE else 330


def status(node, path):
    return requests.get(node.url + path, timeout=TIMEOUT_S).status_code


def write_log(client):
    client.call("SET", "first", "value")
    if FULL_SIZE:
        draw = random.Random(0).randrange
        for _ in range(1000):
            updates = [[draw(100_000) for _ in range(200)] for _ in range(10)]
            replies = client.pipeline(*(("ZADD", "scores", *pairs) for pairs in updates))
            assert all(isinstance(reply, int) for reply in replies)
        return
    # Three of these commands use up a turn's budget.
    client.call("SET", "bits", b"x" * 256 * KIB)
    for _ in range(200):
        assert client.pipeline(*[("BITOP", "NOT", "bits", "bits")] * 5) == [256 * KIB] * 5


class LongLog:
    """Three nodes, of which the first leads, with a log whose replay takes many turns.

    strace delays each turn of a replaying node. The replay is therefore cheap, and is no shorter on
    a fast machine or if this process runs late.
    """

    def __init__(self, cluster):
        self.cluster, self.nodes = cluster.start(), cluster.nodes
        leader = self.nodes[0]
        leader.lead()
        write_log(leader.connect())
        self.end = leader.info()["raft_commit_index"]
        cluster.wait_ready()
        leader.lead()
        # This program waits for a signal, so that strace can attach before the first turn.
        program, server = cluster.root / "raftkvd", shlex.quote(str(BIN / "raftkvd"))
        program.write_text(f'#!/bin/sh\nkill -STOP $$\nexec {server} "$@"\n')
        program.chmod(0o755)

    def is_replaying(self, node):
        return node.info()["raft_applied_index"] < self.end

    def start_slowly(self, node, replay_s=30):
        """Return a function that lets the replay finish at full speed."""
        node.bin = self.cluster.root
        node.start()
        os.waitid(os.P_PID, node.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        delays = self.cluster.enter_context(ExitStack())
        delays.enter_context(stalled_disk(node, "/^epoll_p?wait", f"{replay_s / TURNS:.6f}s"))
        node.process.send_signal(signal.SIGCONT)
        return delays.close

    def begin_replay(self, node):
        node.stop()
        release = self.start_slowly(node)
        wait_for("the replay to begin", lambda: node.info()["raft_applied_index"] > self.end // 20)
        return release


@pytest.fixture
def log(new_cluster):
    return LongLog(new_cluster(3, ELECTIONS | NO_SNAPSHOTS))


def test_replaying_node_is_not_ready_but_serves_stale_reads(log):
    node = log.nodes[2]

    def answer(*commands):
        reply = node.pipeline(*commands)[-1]
        return reply.code if isinstance(reply, ReplyError) else reply

    def observe():
        assert status(node, "/livez") == 200
        assert answer(("READONLY",), ("GET", "first")) == b"value"
        health = answer(("RAFT", "HEALTH"))
        return health, status(node, "/readyz"), node.info()["loading"], answer(("GET", "first"))

    release = log.begin_replay(node)
    assert observe() == ("LOADING", 503, 1, "LOADING")
    assert log.is_replaying(node)
    release()
    wait_for("readiness", lambda: status(node, "/readyz") == 200)
    assert observe() == ("OK", 200, 0, b"value")


@pytest.mark.parametrize("cause", ["stop", "transfer"])
def test_leader_hands_over_to_the_follower_that_is_not_replaying(log, cause):
    leader, healthy, replaying = log.nodes
    log.begin_replay(replaying)
    term = leader.info()["raft_term"]
    if cause == "stop":
        leader.stop()
    else:
        leader.call("RAFT", "TRANSFER")
    wait_for("a new leader", lambda: healthy.info()["raft_leader_id"] not in (0, leader.id))
    info = healthy.info()
    assert (info["raft_leader_id"], info["raft_term"]) == (healthy.id, term + 1)
    # After a stop, the election and this write both need the replaying node.
    assert healthy.call("SET", "k", 1) == "OK"
    assert log.is_replaying(replaying)


def test_replaying_node_that_wins_an_election_hands_over(log):
    leader, healthy, replaying = log.nodes
    # The healthy node misses an entry, so it cannot win the election.
    healthy.stop()
    leader.call("SET", "k", 1)
    leader.kill()
    replaying.kill()
    healthy.start()
    log.start_slowly(replaying)
    wait_for("the hand-over", lambda: healthy.info()["raft_role"] == "leader")
    assert wait_for("a read", lambda: healthy.call("GET", "k")) == b"1"
    assert log.is_replaying(replaying)


@pytest.mark.measures
@pytest.mark.parametrize("writers", [0, 4], ids=["idle", "load"])
def test_rolling_restart_that_waits_for_readiness_delays_no_write(new_cluster, writers):
    log = LongLog(new_cluster(3, NO_SNAPSHOTS))
    proxy = Proxy(log.cluster).start()
    probes = [Probe(proxy, "INCR", "n") for _ in range(1 + writers)]
    with ExitStack() as load:
        for probe in probes[1:]:
            load.enter_context(probe.running())
        # The leader stops as soon as a restarted follower is ready.
        for node in log.nodes[2], log.nodes[0], log.nodes[1]:
            node.stop()
            probes[0].call()
            replay_s = 10 if FULL_SIZE else 3
            # On a busy machine, strace could prolong the replay beyond the deadline.
            timer = threading.Timer(2 * replay_s, log.start_slowly(node, replay_s))
            timer.start()
            load.callback(timer.cancel)
            wait_for(f"{node} to be ready", lambda node=node: status(node, "/readyz") == 200)
        probes[0].call()
    print(*probes, sep="\n")
    for probe in probes:
        assert probe.errors == []
        assert not STOPWATCH or max(probe.latencies_s) < 1
    assert int(proxy.call("GET", "n")) == sum(len(probe.latencies_s) for probe in probes)


@pytest.mark.measures
def test_lease_reads_return_in_a_new_term_after_a_failed_transfer(new_cluster):
    leases = {"raft.lease": True, "client.read_mode": "lease"}
    cluster = new_cluster(3, LATE_ELECTIONS | FIXED_MEMORY_LIMIT | leases)
    leader, other, target = cluster.start().leader_first()

    def term_of_lease(*nodes):
        """Only a leader with a lease can answer a read while all its followers are paused."""
        for node in nodes:
            if node.info()["raft_role"] == "leader":
                node.call("GET", "k")
                with node.connect() as client, paused(set(nodes) - {node}):
                    client.settimeout(0.2)
                    client.call("GET", "k")
                    return node.info()["raft_term"]
        return None

    term = wait_for("a lease read", lambda: term_of_lease(leader, other, target))
    # TimeoutNow is sent only to a target that has acknowledged the whole log.
    with paused([other]):
        leader.call("SET", "k", 1)
        acknowledged = leader.info()["raft_commit_index"]
    with paused([target]):
        assert leader.info()["raft_last_log_index"] == acknowledged
        with pytest.raises(ReplyError, match="timed out"):
            leader.call("RAFT", "TRANSFER", target.id)
        target.kill()
    limit_s = 15 if STOPWATCH else TIMEOUT_S
    assert wait_for("a lease read", lambda: term_of_lease(leader, other), limit_s) > term

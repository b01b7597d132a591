"""A follower catches up at the speed of its link, and is sent only what it lacks."""

import random
import time

import pytest
from faults import own_network
from harness import FULL_SIZE, LONG_REQUESTS, MIB, STOPWATCH, wait_for
from slow_network import SlowNetwork
from slowness import ELECTIONS, MB

pytestmark = pytest.mark.slow

VALUE = random.Random(0).randbytes(10_000)
KEYS, RATE = (10_000, 10 * MB) if FULL_SIZE else (1000, 3 * MB)
# The round trip and the loss. TCP itself fills a link with 1% loss only if it uses BBR.
LINKS = [(2, 0), (60, 0), (60, 0.01)] if FULL_SIZE else [(10, 0.001)]
LOG = {} if FULL_SIZE else {"storage.segment_bytes": MIB, "storage.snapshot_log_bytes": MIB}


@pytest.fixture
def cluster(cleanup, new_cluster):
    cleanup.enter_context(own_network())
    return new_cluster(3, ELECTIONS | LONG_REQUESTS | LOG)


@pytest.fixture
def network(cluster):
    network = SlowNetwork(cluster)
    cluster.start()
    return network


def catch_up(network, leader, follower):
    """Start the follower. Return the bytes and the seconds that it needs to catch up."""
    end = leader.info()["raft_commit_index"]
    before, start = network.received(follower), time.monotonic()
    follower.start()
    try:
        wait_for("the follower", lambda: follower.info()["raft_applied_index"] >= end)
    finally:
        received, took_s = network.received(follower) - before, time.monotonic() - start
        print(f"{received / MB:.1f} MB in {took_s:.1f} s, link use {received / took_s / RATE:.0%}")
    return received, took_s


@pytest.mark.measures
@pytest.mark.parametrize(("round_trip_ms", "loss"), LINKS)
def test_snapshot_is_sent_at_full_speed_after_its_receiver_restarts(
    cluster, network, round_trip_ms, loss
):
    leader, other, follower = cluster.leader_first()
    follower.kill()
    # Each key is written twice, so the snapshot is cheaper than the log.
    for _ in range(2):
        size = leader.fill(KEYS, VALUE)
        leader.save()
        other.save()
    term = leader.info()["raft_term"]
    network.limit(RATE, round_trip_ms, loss)
    before = network.received(follower)
    follower.start()
    wait_for("a part of the snapshot", lambda: network.received(follower) - before > 0.4 * size)
    assert follower.info()["raft_snapshot_state"].startswith("receiving")
    follower.kill()
    received, took_s = catch_up(network, leader, follower)
    assert received < 1.3 * size
    assert not STOPWATCH or took_s < (1.5 if FULL_SIZE else 4) * size / RATE
    assert leader.info()["raft_term"] == term
    follower.wait_healthy()
    assert follower.call("DBSIZE") == KEYS


@pytest.mark.parametrize("event", ["long-absence", "new-leader", "restarts"])
def test_follower_is_sent_what_it_missed_although_the_leader_took_a_snapshot(
    cluster, network, event
):
    leader, other, follower = cluster.leader_first()
    leader.fill(KEYS, VALUE)
    cluster.wait_ready()
    for node in cluster.nodes:
        node.save()
    follower.stop()
    missed = leader.fill(KEYS // 10, VALUE[::-1])
    leader.save()
    other.save()
    if event == "long-absence":
        # The leader regards a follower as stalled after INSTALL_STALL_TIMEOUT.
        time.sleep(32)
    elif event == "new-leader":
        other.lead()
    else:
        # Afterwards the missed entries exist only on disk.
        for node in other, leader:
            node.stop()
            node.start()
            node.wait_healthy()
    network.limit(RATE, loss=0.001)
    received, _ = catch_up(network, leader, follower)
    assert missed <= received < 1.5 * missed
    reads = [("GET", f"key:{key:06}") for key in range(KEYS // 10 + 1)]
    assert follower.pipeline(("READONLY",), *reads) == ["OK", *[VALUE[::-1]] * (KEYS // 10), VALUE]


def test_follower_is_sent_the_snapshot_if_the_log_that_it_missed_is_damaged(new_cluster):
    cluster = new_cluster(3, LONG_REQUESTS | {"storage.snapshot_log_bytes": MIB})
    cluster.start()
    leader, _, follower = cluster.leader_first()
    leader.fill(1000, VALUE)
    cluster.wait_ready()
    leader.save()
    follower.stop()
    leader.call("SET", "config:region", "eu-west-1")
    # This is more than the leader keeps in memory, and less than its snapshot.
    leader.fill(600, VALUE)
    leader.save()
    (segment,) = (it for it in leader.data.glob("log/*.wal") if b"eu-west-1" in it.read_bytes())
    with segment.open("r+b") as file:
        file.seek(file.read().index(b"eu-west-1"))
        file.write(b"us")
    follower.start()
    follower.wait_healthy()
    assert follower.call("GET", "config:region") == b"eu-west-1"
    assert follower.info()["raft_snapshot_index"] == leader.info()["raft_snapshot_index"]

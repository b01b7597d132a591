"""Peak memory is bounded by the size of the data and by the budget for client buffers."""

import re
from contextlib import suppress
from pathlib import Path

import pytest
from harness import KIB, LONG_REQUESTS, MIB, encode, wait_for
from large_values import BASIC_SIZES
from memory_use import peak_mib


def check_peaks(peaks, data_bytes):
    limit = round(1.5 * data_bytes / MIB) + 64
    assert max(peaks.values()) <= limit, f"limit {limit} MiB, peaks {peaks}"


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "size"), [(100_000, KIB), (1000, 100 * KIB)])
def test_restart_with_a_long_log(new_node, keys, size):
    node = new_node(LONG_REQUESTS)
    data_bytes = node.fill(keys, b"a" * size)
    node.save()
    # Just less log than triggers the next snapshot.
    node.fill(keys, b"b" * size)
    node.fill(keys * 3 // 4, b"c" * size)
    peaks = {"running": peak_mib(node)}
    node.kill()
    node.start()
    node.wait_healthy()
    assert node.call("DBSIZE") == keys
    assert node.call("GET", "key:000000") == b"c" * size
    check_peaks(peaks | {"restart": peak_mib(node)}, data_bytes)


@pytest.mark.slow
@pytest.mark.heavy
def test_follower_outage_and_catch_up(new_cluster):
    cluster = new_cluster(3, LONG_REQUESTS).start()
    leader, follower, absent = cluster.leader_first()
    data_bytes = leader.fill(200_000)
    for node in cluster.nodes:
        node.save()
    absent.kill()
    leader.fill(200_000, b"b" * KIB)
    leader.fill(150_000, b"c" * KIB)
    peaks = {"leader in outage": peak_mib(leader)}
    absent.start()
    cluster.wait_ready()
    assert absent.call("GET", "key:149999") == b"c" * KIB
    peaks |= {
        "leader": peak_mib(leader),
        "follower": peak_mib(follower),
        "catch-up": peak_mib(absent),
    }
    cluster.kill()
    cluster.start()
    check_peaks(peaks | {f"restart {node}": peak_mib(node) for node in cluster.nodes}, data_bytes)


GETS = [["GET", "value"]] * 60
CONSUMERS = {
    "unread-replies": (18, lambda: encode(["INCR", "n"], *GETS, ["INCR", "n"])),
    "unread-transactions": (60, lambda: encode(["MULTI"], ["INCR", "n"], *GETS[:15], ["EXEC"])),
    "partial-values": (127, lambda: encode(["SET", "k", b"x" * 8 * MIB])[:-KIB]),
    "partial-commands": (80, lambda: encode(["MSET", *[b"x" * KIB] * 8000])[:-KIB]),
}


@pytest.mark.parametrize(
    ("consumer", "budget_mib"),
    [
        *(pytest.param(name, None, marks=pytest.mark.slow) for name in CONSUMERS),
        ("unread-replies", 32),
        ("partial-values", 32),
    ],
)
def test_client_buffers_share_one_budget(new_node, consumer, budget_mib):
    settings = {"limits.max_client_buffers": budget_mib * MIB} if budget_mib else {}
    # Large replies would have a further budget.
    if consumer == "unread-transactions":
        settings |= BASIC_SIZES
    node = new_node(LONG_REQUESTS | settings)
    node.call("SET", "value", b"x" * MIB)
    small = node.connect()
    small.sendall(b"SET small ")

    clients, build_request = CONSUMERS[consumer]
    request = build_request()
    for _ in range(clients):
        with suppress(ConnectionError):
            node.connect().sendall(request)
    peaks = []

    def settled():
        node.call("INCR", "barrier")
        peaks.append(peak_mib(node))
        return peaks.count(peaks[-1]) >= 10

    wait_for("memory use to settle", settled)
    assert peaks[-1] <= (budget_mib or 256) + 64
    small.sendall(b"1\r\n")
    assert small.read() == "OK"


@pytest.mark.parametrize("sync", ["auto", "thread"])
def test_empty_node_allocates_little(new_cluster, sync):
    for node in new_cluster(3, {"storage.sync": sync}).start().nodes:
        status = Path(f"/proc/{node.process.pid}/status").read_text()
        assert int(re.search(r"RssAnon:\s+(\d+)", status)[1]) < 3 * KIB

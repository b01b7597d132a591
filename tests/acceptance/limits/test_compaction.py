"""Resident memory follows the data, whatever was written and deleted before."""

import itertools
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness import KIB, LONG_REQUESTS, MIB, STOPWATCH, TIMEOUT_S, encode, wait_for

# The default limit in a container of 512 MiB.
LIMIT = 230 * MIB
SETTINGS = LONG_REQUESTS | {"limits.max_memory": LIMIT}
HOUR_MS = 3_600_000


def status_mib(node, field):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(rf"{field}:\s+(\d+)", status)[1]) // KIB


def bound_mib(data_bytes):
    return round(1.5 * data_bytes / MIB) + 64


def check_peak(nodes, data_bytes=LIMIT):
    peaks = {node: status_mib(node, "VmHWM") for node in nodes}
    print(f"peaks {peaks}, bound {bound_mib(data_bytes)} MiB")
    assert max(peaks.values()) <= bound_mib(data_bytes), peaks


def check_settles(nodes):
    """Only /proc is polled, so the nodes get no request while they compact."""
    bound = bound_mib(nodes[0].info()["used_memory_dataset"])
    for node in nodes:
        wait_for(
            f"{node} to shrink from {status_mib(node, 'VmRSS')} to {bound} MiB",
            lambda node=node: status_mib(node, "VmRSS") <= bound,
        )


def send(connection, commands):
    """Pipeline encoded commands in small groups until the first OOM. Return how many succeeded.

    Each reply must be a single line.
    """
    done, commands = 0, iter(commands)
    while True:
        group, size = [], 0
        while size < MIB and (command := next(commands, None)):
            group.append(command)
            size += 256 + len(command)
        if not group:
            return done
        connection.sendall(b"".join(group))
        replies = list(itertools.islice(connection.input, len(group)))
        assert len(replies) == len(group), "the server closed the connection"
        for reply in replies:
            if reply.startswith(b"-"):
                assert reply.startswith(b"-OOM "), reply
                return done
            done += 1


def on_each(name, keys, *arguments):
    """The encoded command for each key. `encode` would take longer than the server does."""
    head, tail = encode([name, "KEY", *arguments]).split(b"$3\r\nKEY\r\n")
    return (b"%b$%d\r\n%b\r\n%b" % (head, len(key), key, tail) for key in keys)


def named(prefix, numbers):
    return (b"%b:%d" % (prefix, number) for number in numbers)


def doomed(count, tenths=9):
    """That many numbers in ten, in an order that empties no page early."""
    return (
        number for digit in range(1, tenths + 1) for number in range(digit, count, 10)
    )


def chunks(items, size=50):
    items = iter(items)
    return iter(lambda: list(itertools.islice(items, size)), [])


def strings(size, *options, key_bytes=0, tenths=9):
    """A round that fills the store with strings and deletes that many in ten."""

    def run(connection, prefix):
        def keys(numbers):
            return (key.rjust(key_bytes, b"k") for key in named(prefix, numbers))

        value = b"v" * size
        count = send(connection, on_each("SET", keys(itertools.count()), value, *options))
        send(connection, (encode(["DEL", *it]) for it in chunks(keys(doomed(count, tenths)))))
        assert connection.call("GET", *keys([count // 20 * 10])) == value

    return run


def expiring(size):
    def run(connection, prefix):
        before = connection.call("DBSIZE")
        count = send(connection, on_each("SET", named(prefix, itertools.count()), b"v" * size))
        send(connection, on_each("PEXPIRE", named(prefix, doomed(count)), 500))
        wait_for("the keys to expire", lambda: connection.call("DBSIZE") <= before + count // 9)

    return run


def shrinking(size, smaller):
    def run(connection, prefix):
        count = send(connection, on_each("SET", named(prefix, itertools.count()), b"v" * size))
        # A full store refuses even a SET that shrinks a value.
        send(connection, on_each("DEL", named(prefix, range(count * 49 // 50, count))))
        keys = list(named(prefix, doomed(count)))
        assert send(connection, on_each("SET", keys, b"v" * smaller)) == len(keys)

    return run


def growing(keys, step):
    def run(connection, prefix):
        names = itertools.cycle(named(prefix, range(keys)))
        send(connection, on_each("APPEND", names, b"v" * step))
        send(connection, on_each("DEL", named(prefix, doomed(keys))))

    return run


def hashes(size):
    def run(connection, prefix):
        def fill(number):
            key = b"%b:%d" % (prefix, number % 1000)
            return encode(["HSET", key, number, value, -number - 1, value])

        def dataset_bytes():
            info = connection.call("INFO", "memory")
            return int(re.search(rb"used_memory_dataset:(\d+)", info)[1])

        value = b"v" * size
        send(connection, map(fill, itertools.count()))
        send(connection, on_each("DEL", named(prefix, doomed(1000))))
        wait_for("the pages to be removed", lambda: dataset_bytes() < LIMIT * 0.3)

    return run


HISTORIES = {
    "sizes": [strings(size) for size in (300, 700, 1500, 3500)],
    "large": [strings(size) for size in (2500, 9000, 33_000, 300_000, 3 * MIB)],
    # Freeing a page takes the most moves here, and the next round grows the store the fastest.
    "half-full-pages": [strings(150, tenths=5), strings(MIB)],
    "tiny-with-ttl": [strings(1, "PX", HOUR_MS), strings(100_000)],
    "long-keys-with-ttl": [
        strings(1, "PX", HOUR_MS, key_bytes=n) for n in (400, 3000, 40_000)
    ],
    "expiry": [expiring(size) for size in (700, 1500, 5000)],
    "shrinking": [
        shrinking(1900, 100),
        shrinking(20_000, 11_000),
        shrinking(200_000, 101_000),
    ],
    "growing": [growing(100_000, 400), growing(6000, 1100), growing(400, 9000)],
    "collections": [hashes(size) for size in (300, 3000)],
}


@pytest.mark.slow
@pytest.mark.parametrize("history", HISTORIES)
@pytest.mark.sample(every=2)
def test_memory_follows_the_data(new_node, history):
    node = new_node(SETTINGS)
    with node.connect() as connection:
        for number, run in enumerate(HISTORIES[history]):
            run(connection, b"%d" % number)
    check_peak([node])
    check_settles([node])


@pytest.mark.slow
@pytest.mark.parametrize("history", ["sizes", "tiny-with-ttl", "long-keys-with-ttl"])
@pytest.mark.sample(every=2)
def test_memory_shrinks_under_a_light_load(new_node, history):
    node = new_node(SETTINGS)
    with node.connect() as connection:
        HISTORIES[history][0](connection, b"0")
        bound = bound_mib(node.info()["used_memory_dataset"])

        def has_shrunk():
            connection.call("INCR", "load")
            return status_mib(node, "VmRSS") <= bound

        wait_for(f"the node to shrink to {bound} MiB", has_shrunk)


@pytest.mark.slow
@pytest.mark.measures
@pytest.mark.heavy
def test_all_members_compact_without_an_election(new_cluster):
    # Even a quiet test machine runs three busy nodes on few cores.
    timeouts = {"raft.election_timeout_ms": [1000, 2000]} if STOPWATCH else {}
    nodes = new_cluster(3, SETTINGS | timeouts).start().leader_first()
    term = nodes[0].info()["raft_term"]
    with nodes[0].connect() as connection:
        for number, run in enumerate(HISTORIES["sizes"]):
            run(connection, b"%d" % number)
    check_peak(nodes)
    check_settles(nodes)
    assert {node.info()["raft_term"] for node in nodes} == {term}
    assert len({node.info()["used_memory_dataset"] for node in nodes}) == 1


@pytest.mark.slow
@pytest.mark.disk
def test_refill_after_a_flush_during_a_snapshot(new_node):
    node = new_node(SETTINGS)
    with node.connect() as connection:
        # The snapshot frees the flushed records in key order, which is not their order in memory.
        keys = (b"%x" % (n * 2_654_435_761 % 2**32) for n in itertools.count())
        send(connection, on_each("SET", keys, b"v" * 1000))
        wait_for("a snapshot to start", lambda: connection.call("RAFT", "SNAPSHOT"))
        connection.call("FLUSHALL")
        send(connection, on_each("SETRANGE", keys, MIB, b"v"))
    check_peak([node])


@pytest.mark.slow
@pytest.mark.parametrize("outage_rounds", [1, 5], ids=["from-the-log", "from-a-snapshot"])
@pytest.mark.disk
@pytest.mark.heavy
@pytest.mark.measures
def test_catch_up_under_load(new_cluster, outage_rounds):
    cluster = new_cluster(3, LONG_REQUESTS).start()
    leader, _, absent = cluster.leader_first()
    data_bytes = leader.fill(70_000)
    keys = (b"key:%06d" % number for number in range(70_000))
    commands = list(on_each("SET", keys, b"v" * KIB))

    def overwrite():
        with leader.connect() as connection:
            assert send(connection, commands) == len(commands)

    absent.kill()
    for _ in range(outage_rounds):
        overwrite()
    missed = leader.info()["raft_commit_index"]
    has_caught_up = threading.Event()

    def write():
        for _ in itertools.count() if STOPWATCH else range(4):
            if has_caught_up.is_set():
                break
            overwrite()
        # On a busy machine the writes can outrun the transfer, which then starts again and again.
        has_caught_up.wait()
        # Each node then takes snapshots of its own under this load.
        for _ in range(2):
            overwrite()

    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write) for _ in range(4)]
        try:
            absent.start()
            wait_for(
                "the follower to catch up",
                lambda: absent.info()["raft_applied_index"] >= missed,
                4 * TIMEOUT_S,
            )
        finally:
            has_caught_up.set()
        for writer in writers:
            writer.result()
    cluster.wait_ready()
    check_peak(cluster.nodes, data_bytes)

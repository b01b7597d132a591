"""Only a listener's own traffic can cost it a message, a watch or its connection."""

import itertools
from contextlib import suppress

import pytest
from harness import (
    KIB,
    LONG_REQUESTS,
    MIB,
    Cluster,
    encode,
    wait_for,
    wait_for_log,
)
from keyspace import run

SETTINGS = LONG_REQUESTS | {"client.notify_keyspace_events": "KEA"}
SET_BITS = [["SETBIT", "visitors", 8 * MIB + bit, 1] for bit in range(60)]
PUBLISHER = """local message = string.rep('m', ARGV[1])
for _ = 1, ARGV[2] do redis.call('PUBLISH', 'reports', message) end"""
# Each makes several times the history's 16 MiB of changes, as one command.
UNRELATED = {
    "bitmap": SET_BITS,
    "hyperloglog": [
        ["PFADD", "visitors", *range(20_000)],
        *(["PFADD", "visitors", f"visitor:{number}"] for number in range(20_000)),
    ],
    "copies": [["SET", "report", b"r" * 8 * MIB], *[["COPY", "report", "copy", "REPLACE"]] * 6],
    **{
        f"messages of {size} KiB": [["EVAL", PUBLISHER, 0, size * KIB, 36 * KIB // size]]
        for size in (256, 1024, 6144)
    },
    "long keys": [
        [
            "EVAL",
            "local k = string.rep('k', 50000) for i = 1, 900 do redis.call('SET', k, i) end",
            0,
        ]
    ],
}


@pytest.fixture(scope="module")
def shared_nodes(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("listeners") / "cluster", 3, SETTINGS) as cluster:
        yield cluster.start().leader_first()


@pytest.fixture
def nodes(shared_nodes):
    shared_nodes[0].call("FLUSHALL")
    for node in shared_nodes:
        assert node.call("DBSIZE") == 0
    return shared_nodes


@pytest.fixture
def listen(cleanup):
    def connect(node, *commands):
        connection = cleanup.enter_context(node.connect())
        run(connection, *commands)
        return connection

    return connect


def next_change(watcher):
    """The name of a watch's next event, and what follows its revision."""
    while (event := watcher.read())[2] == b"progress":
        pass
    return [event[2], *event[4:]]


@pytest.mark.slow
@pytest.mark.parametrize("writes", UNRELATED.values(), ids=UNRELATED.keys())
def test_one_large_transaction_costs_other_listeners_nothing(nodes, listen, writes):
    listeners = [
        (
            listen(node, ["KWATCH", "config:"]),
            listen(node, ["SUBSCRIBE", "order-events"]),
            listen(node, ["SUBSCRIBE", "__keyspace@0__:config:theme"]),
            listen(node, ["HELLO", 3], ["CLIENT", "TRACKING", "ON"], ["MGET", "config:theme", "b"]),
        )
        for node in nodes
    ]
    first, last = ([["SET", "config:theme", it], ["PUBLISH", "order-events", it]] for it in "12")
    run(nodes[0], ["MULTI"], *first, *writes, *last, ["EXEC"])
    for watcher, subscriber, observer, cache in listeners:
        for value in (b"1", b"2"):
            assert next_change(watcher) == [b"set", b"config:theme", value]
            assert subscriber.read() == [b"message", b"order-events", value]
            assert observer.read() == [b"message", b"__keyspace@0__:config:theme", b"set"]
        assert cache.read() == [b"invalidate", [b"config:theme"]]


def test_watcher_that_pauses_keeps_its_events_while_another_is_too_slow(nodes, listen):
    leader, follower, _ = nodes
    paused, slow = listen(follower, ["KWATCH", "config:"]), listen(follower, ["KWATCH", "visitors"])
    expected = []
    # The first values fill the socket's buffers. The last follow a flush, and have a deadline.
    for number in range(30):
        value = bytes([number]) * 400 * KIB
        run(leader, ["SET", "config:routes", value], ["APPEND", "config:routes", number])
        expected += [
            [b"set", b"config:routes", value],
            [b"append", b"config:routes", b"%d" % number],
        ]
    run(leader, ["SELECT", 1], ["SET", "config:other", 1], ["FLUSHDB"])
    run(leader, ["FLUSHDB"], ["SET", "config:lock", 1, "PXAT", 2**42], ["HSET", "config:map", 1, 1])
    expected += [[b"clear"], [b"set", b"config:lock", b"1", 2**42], [b"update", b"config:map"]]
    run(leader, *SET_BITS, ["DEL", "config:lock"])
    follower.call("DBSIZE")
    assert [next_change(paused) for _ in expected] == expected
    assert next_change(paused) == [b"del", b"config:lock"]

    sizes = []
    while (event := next_change(slow))[0] != b"compacted":
        sizes += [len(it) for it in event[2:]]
    assert sizes == [MIB + 1 + bit // 8 for bit in range(len(sizes))], "no event is skipped"
    wait_for_log(follower.log, f"ended a watch of the client at 127.0.0.1:{slow.getsockname()[1]}")


def test_slow_subscriber_is_closed_with_a_log_line(nodes, listen):
    leader = nodes[0]
    slow, other = listen(leader, ["SUBSCRIBE", "reports"]), listen(leader, ["SUBSCRIBE", "orders"])
    wait_for("the disconnection", lambda: leader.call("PUBLISH", "reports", b"r" * 4 * MIB) == 0)
    port = slow.getsockname()[1]
    wait_for_log(leader.log, f"closed the client at 127.0.0.1:{port}: it has over 32 MiB of unread")
    other.sendall(encode(["PING"]))
    assert other.read() == [b"pong", b""]


def test_subscriber_that_pauses_during_20_mb_gets_every_message(nodes, listen):
    subscriber = listen(nodes[1], ["SUBSCRIBE", "reports"])
    reports = [b"%0100000d" % number for number in range(200)]
    run(nodes[0], *(["PUBLISH", "reports", report] for report in reports))
    nodes[1].call("DBSIZE")
    assert all(subscriber.read()[2] == report for report in reports)


def test_full_budget_closes_only_as_many_subscribers_as_it_must(nodes, listen):
    subscribers = [listen(nodes[1], ["SUBSCRIBE", "reports"]) for _ in range(8)]
    for _ in range(25):
        run(nodes[0], ["PUBLISH", "reports", bytes(MIB)])
    nodes[1].call("DBSIZE")
    complete = 0
    for subscriber in subscribers:
        with suppress(ConnectionError):
            complete += all(len(subscriber.read()[2]) == MIB for _ in range(25))
    assert 4 <= complete < len(subscribers)


def test_monitor_gets_every_call_of_a_large_script(nodes, listen):
    monitor = listen(nodes[0], ["MONITOR"])
    calls = "for _ = 1, 200 do redis.call('ECHO', ARGV[1]) end redis.call('SET', 'report', 'ready')"
    nodes[0].call("EVAL", calls, 0, "x" * 100_000)
    nodes[0].call("ECHO", "end")
    lines = list(itertools.takewhile(lambda it: not it.endswith('"end"'), iter(monitor.read, None)))
    assert lines[-1].endswith('"SET" "report" "ready"')


def test_change_under_nested_prefixes_counts_once(nodes, listen):
    watchers = [listen(nodes[1], ["KWATCH", it]) for it in ("config", "config:", "config:routes")]
    value = b"r" * 6 * MIB
    run(nodes[0], ["MULTI"], ["SET", "config:routes", value], *SET_BITS, ["EXEC"])
    for watcher in watchers:
        assert next_change(watcher) == [b"set", b"config:routes", value]

"""Transactions are atomic at any size, bulk requests work, and size errors name their limit."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from harness import HOST, KIB, LONG_REQUESTS, MIB, ReplyError, encode, wait_for
from large_values import BASIC_SIZES

MAX_ARGUMENTS = 1024 * 1024


@pytest.fixture
def node(new_node):
    return new_node(LONG_REQUESTS)


def pairs(count, value=1):
    return [argument for i in range(count) for argument in (b"%x" % i, value)]


def transact(node, form, commands):
    if form == "MULTI":
        return node.pipeline(["MULTI"], *commands, ["EXEC"])[-1]
    branch = (argument for command in commands for argument in ("THEN", len(command), *command))
    (reply,) = node.pipeline(["TXN", *branch])
    return reply if isinstance(reply, ReplyError) else reply[1]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["MULTI", "TXN"])
@pytest.mark.parametrize(
    ("size", "middle"),
    [
        pytest.param(10 * KIB, [["GET", "value"]] * 2000, id="reads"),
        pytest.param(MIB, [["BITCOUNT", "value"]] * 40, id="scans"),
        pytest.param(MIB, [["COPY", "value", i] for i in range(40)], id="writes"),
    ],
)
def test_expensive_transaction_commits_whole(node, form, size, middle):
    node.call("MSET", "from", 100, "to", 0, "value", b"x" * size)
    replies = transact(node, form, [["DECRBY", "from", 100], *middle, ["INCRBY", "to", 100]])
    assert node.call("MGET", "from", "to") == [b"0", b"100"]
    assert not any(isinstance(reply, ReplyError) for reply in replies)
    node.kill()
    node.start()
    node.wait_healthy()
    assert node.call("MGET", "from", "to") == [b"0", b"100"]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["MULTI", "TXN"])
def test_transaction_with_an_undeliverable_reply_is_atomic(node, form):
    node.call("MSET", "from", 100, "to", 0, "value", b"x" * 8 * MIB)
    commands = [["DECRBY", "from", 100], *[["GET", "value"]] * 50, ["INCRBY", "to", 100]]
    try:
        transact(node, form, commands)
    except ConnectionError:
        node.wait_healthy()
    assert node.call("MGET", "from", "to") in ([b"0", b"100"], [b"100", b"0"])


def test_default_redis_py_pipeline(node):
    with redis.Redis(HOST, node.port) as client:
        pipeline = client.pipeline()
        for i in range(20_000):
            pipeline.set(i, i)
        assert all(pipeline.execute())
        assert client.dbsize() == 20_000


@pytest.mark.parametrize("command", ["MSET", "MSETNX"])
def test_10_000_pairs(node, command):
    node.call(command, *pairs(10_000))
    assert node.call("DBSIZE") == 10_000


@pytest.mark.parametrize("command", ["DEL", "UNLINK", "EXISTS", "MGET", "WATCH"])
def test_20_000_keys(node, command):
    node.fill(20_000, b"v")
    reply = node.call(command, *node.call("KEYS", "*"))
    assert reply == {"MGET": [b"v"] * 20_000, "WATCH": "OK"}.get(command, 20_000)


@pytest.mark.slow
@pytest.mark.measures
def test_largest_command_is_isolated_and_causes_no_election(new_cluster):
    cluster = new_cluster(3, LONG_REQUESTS).start()
    count = (MAX_ARGUMENTS - 1) // 2

    def keeps_leader(value):
        leader, follower, _ = cluster.leader_first()
        term = leader.info()["raft_term"]

        def finished():
            for node in cluster.nodes:
                _, (first, last) = node.pipeline(["READONLY"], ["MGET", 0, b"%x" % (count - 1)])
                assert first == last, "a partly applied MSET is visible"
            return write.done()

        with ThreadPoolExecutor(1) as pool:
            write = pool.submit(follower.call, "MSET", *pairs(count, value))
            wait_for("the MSET", finished)
        assert write.result() == "OK"
        assert [node.call("DBSIZE") for node in cluster.nodes] == [count] * 3
        keys = (b"%x" % i for i in range(MAX_ARGUMENTS - 1))
        assert follower.call("DEL", *keys) == count
        return leader.info()["raft_term"] == term

    # A busy machine can cause an election too, but not in every attempt.
    assert any(keeps_leader(attempt) for attempt in range(3))


OVERSIZED = {
    "value": (lambda: b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8388609\r\n", "8388608|8 MiB"),
    "sent-value": (lambda: encode(["SET", "k", b"x" * 9 * MIB]), "8388608|8 MiB"),
    "grown-value": (lambda: encode(["SETRANGE", "k", 8 * MIB, "x"]), "proto-max-bulk-len"),
    "arguments": (lambda: b"*%d\r\n" % (MAX_ARGUMENTS + 1), "1,?048,?576"),
    "inline": (lambda: b"SET k " + b"x" * 65 * KIB, "65536|64 KiB"),
    "key": (lambda: encode(["SET", b"k" * 65 * KIB, 1]), "65536|64 KiB"),
    "command": (lambda: encode(["MSET", *pairs(2, b"x" * 7 * MIB)]), "12582912|12 MiB"),
}


@pytest.mark.parametrize("case", OVERSIZED)
def test_size_error_names_the_limit(new_node, case):
    request, limit = OVERSIZED[case]
    connection = new_node(LONG_REQUESTS | BASIC_SIZES).connect()
    connection.sendall(request())
    assert re.search(limit, str(connection.read()))


def test_full_lease_error_names_the_limit(node):
    lease = node.call("LEASE", "GRANT", 600_000)
    replies = node.pipeline(*(("SET", i, 1, "LEASE", lease) for i in range(10_001)))
    assert re.search("10,?000", str(replies[-1]))

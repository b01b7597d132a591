"""The server never makes a stock client send a write a second time."""

import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress

import pytest
import redis
from harness import HOST, KIB, LONG_REQUESTS, MIB, ReplyError, encode, paused

# go-redis resends a whole pipeline when its first error has one of these codes.
RETRIED = {"CLUSTERDOWN", "LOADING", "MASTERDOWN", "READONLY", "TRYAGAIN"}
KEY = "a-key-long-enough-for-the-requests-to-fill-the-socket-buffers"
VALUE = b"v" * KIB
BULK = b"$%d\r\n%b\r\n" % (len(VALUE), VALUE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "replies", "count"),
    [
        pytest.param([["SET", KEY, VALUE], ["GET", KEY]], b"+OK\r\n" + BULK, 60_000, id="set-get"),
        pytest.param([["GET", KEY]], BULK, 300_000, id="get"),
        pytest.param([["ECHO", VALUE]], BULK, 60_000, id="echo"),
    ],
)
def test_pipeline_written_before_it_is_read_completes(new_node, commands, replies, count):
    node = new_node(LONG_REQUESTS)
    node.call("SET", KEY, VALUE)
    connection = node.connect()
    connection.sendall(encode(["INCR", "n"]) + encode(*commands) * count)
    assert connection.read() == 1
    expected = replies * 100
    for _ in range(count // 100):
        assert connection.input.read(len(expected)) == expected
    assert connection.call("GET", "n") == b"1"


def test_pipeline_over_the_memory_budget_gets_an_error(node):
    connection = node.connect()
    request = encode(["ECHO", b"x" * MIB])
    with suppress(ConnectionError):
        for _ in range(400):
            connection.sendall(request)
    # A disconnect without an error reply would make redis-py send the pipeline again.
    assert any(isinstance(connection.read(), ReplyError) for _ in range(400))
    node.wait_healthy()


def test_stock_client_increments_once_while_the_majority_is_paused(new_cluster, cleanup):
    cluster = new_cluster(3).start()
    leader, *followers = cluster.leader_first()
    # Several staggered clients, because each one's timeout races with the server's.
    clients = [cleanup.enter_context(redis.Redis(HOST, leader.port)) for _ in range(30)]
    for key, client in enumerate(clients):
        client.set(key, 0)
    with ThreadPoolExecutor(len(clients)) as pool, paused(followers):
        increments = []
        for key, client in enumerate(clients):
            increments.append(pool.submit(client.incr, key))
            time.sleep(0.007)
        wait(increments, timeout=7)
    cluster.wait_ready()
    assert set(leader.call("MGET", *range(len(clients)))) <= {b"0", b"1"}
    for increment in increments:
        assert "2500 ms" in str(increment.exception())


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_no_retryable_error_precedes_a_write_that_may_have_run(new_cluster, role):
    cluster = new_cluster(3).start()
    others = cluster.leader_first()
    gateway = others.pop(0 if role == "leader" else 1)
    pipelines = {
        "a": [["GET", "a"], ["INCR", "a"]],
        "b": [["PING"], ["EXISTS", "b"], ["DBSIZE"], ["INCR", "b"], ["GET", "b"]],
        "c": [["GET", "c"], ["MULTI"], ["INCR", "c"], ["EXEC"]],
        "d": [["MULTI"], ["GET", "d"], ["EXEC"], ["INCR", "d"]],
    }
    with paused(others), ThreadPoolExecutor(len(pipelines)) as pool:
        results = list(pool.map(lambda commands: gateway.pipeline(*commands), pipelines.values()))
    cluster.wait_ready()
    for key, replies in zip(pipelines, results, strict=True):
        codes = [reply.code for reply in replies if isinstance(reply, ReplyError)]
        if codes[0] in RETRIED:
            assert "INDOUBT" not in codes, f"{pipelines[key]}: {codes}"
            assert gateway.call("GET", key) is None


def test_huge_replies_do_not_make_a_stock_client_resend_its_pipeline(node):
    node.call("SET", "value", b"x" * MIB)
    with redis.Redis(HOST, node.port) as client:
        pipeline = client.pipeline(transaction=False).incr("n")
        for _ in range(400):
            pipeline.get("value")
        replies = pipeline.incr("n").execute(raise_on_error=False)
    assert (replies[0], replies[-1]) == (1, 2)

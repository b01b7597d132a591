"""A client that writes faster than the peer links can carry is slowed down, and gets no errors."""

import itertools
import random
import socket
import statistics
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from client_proxy import Proxy
from faults import own_network
from harness import (
    FULL_SIZE,
    HOST,
    LONG_REQUESTS,
    STOPWATCH,
    Connection,
    ReplyError,
    encode,
    paused,
    wait_for,
)
from slow_network import SlowNetwork
from slowness import ELECTIONS, MB, Probe

pytestmark = pytest.mark.slow

VALUE = random.Random(0).randbytes(10_000)
# The rate and the number of writes. Each load lasts more than two request timeouts.
LOADS = [(3 * MB, 3000), (20 * MB, 8000)] if FULL_SIZE else [(3 * MB, 1000)]


@pytest.fixture
def cluster(cleanup, new_cluster):
    cleanup.enter_context(own_network())
    return new_cluster(3, ELECTIONS)


@pytest.fixture
def network(cluster):
    network = SlowNetwork(cluster)
    cluster.start()
    return network


@pytest.fixture(params=["leader", "follower", "proxy"])
def server(request, cluster, network):
    if request.param == "proxy":
        return Proxy(cluster).start()
    return cluster.leader_first()[request.param == "follower"]


def send(client, commands):
    for command in commands:
        client.sendall(encode(command))


def count_errors(client, commands):
    replies = (client.read() for _ in commands)
    return Counter(reply.code for reply in replies if isinstance(reply, ReplyError))


@pytest.mark.measures
@pytest.mark.parametrize(("rate", "writes"), LOADS)
def test_bulk_load_causes_no_errors(cluster, network, server, rate, writes):
    leader = cluster.leader_first()[0]
    term = leader.info()["raft_term"]
    network.limit(rate, loss=0.001)
    client, commands = server.connect(), [("SET", key, VALUE) for key in range(writes)]
    with (
        Probe(server, "INCR", "n").running() as writer,
        Probe(server, "GET", "n").running() as reader,
        Probe(server, "RAFT", "HEALTH").running() as health,
        ThreadPoolExecutor() as pool,
    ):
        before, start = network.sent(leader), time.monotonic()
        sending = pool.submit(send, client, commands)
        errors = count_errors(client, commands)
        sending.result()
        sent, took_s = network.sent(leader) - before, time.monotonic() - start
    link_use, copies = sent / took_s / rate, sent / writes / len(VALUE)
    print(f"{took_s:.1f} s, link use {link_use:.0%}, {copies:.2f} copies of each value")
    print(writer, reader, health, sep="\n")
    assert errors == {}
    assert writer.errors + reader.errors + health.errors == []
    assert server.call("DBSIZE") == writes + 1
    assert int(server.call("GET", "n")) == len(writer.latencies_s)
    assert leader.info()["raft_term"] == term
    # Each follower needs one copy. More would mean that resends fill the link.
    assert copies < 2.5
    assert not STOPWATCH or statistics.median(writer.latencies_s) < 0.5
    if FULL_SIZE:
        assert max(writer.latencies_s) < 0.5
        assert link_use >= 0.7


@pytest.mark.measures
@pytest.mark.parametrize(("scripts", "size"), [(1, 12 * MB), (15, 800_000)])
def test_short_scripts_that_write_much_cause_no_errors(cluster, network, server, scripts, size):
    leader, _, other = cluster.leader_first()
    term = leader.info()["raft_term"]
    network.limit(3 * MB)
    script = "for _ = 1, ARGV[1] do redis.call('RPUSH', 'pages', ('x'):rep(1e5)) end"
    clients, command = [server.connect() for _ in range(scripts)], ("EVAL", script, 0, size / 1e5)
    with (
        Probe(other, "INCR", "orders").running() as writer,
        Probe(server, "GET", "orders").running() as reader,
        Probe(other, "RAFT", "HEALTH").running() as health,
    ):
        for client in clients:
            client.sendall(encode(command))
            time.sleep(0.02)
        replies = [client.read() for client in clients]
    print(writer, reader, health, sep="\n")
    assert replies == [None] * scripts
    assert writer.errors + reader.errors + health.errors == []
    assert not STOPWATCH or statistics.median(reader.latencies_s) < 1
    assert server.call("LLEN", "pages") == scripts * size // 100_000
    assert leader.info()["raft_term"] == term


@pytest.mark.parametrize(("workers", "size"), [(10, 800_000), (40, 200_000)])
def test_workers_that_fetch_large_jobs_at_once_get_no_errors(cluster, network, workers, size):
    _, follower, other = cluster.leader_first()
    jobs = [bytes([number]) * size for number in range(workers)]
    follower.pipeline(*(("RPUSH", "render-jobs", job) for job in jobs))
    assert other.call("LLEN", "render-jobs") == workers
    network.limit(3 * MB)
    clients = [follower.connect() for _ in jobs]
    with (
        Probe(other, "INCR", "orders").running() as writer,
        Probe(follower, "GET", "orders").running() as reader,
    ):
        for client in clients:
            client.sendall(encode(("EVAL", "return redis.call('LPOP', KEYS[1])", 1, "render-jobs")))
        replies = [client.read() for client in clients]
    print(writer, reader, sep="\n")
    assert [reply for reply in replies if isinstance(reply, ReplyError)] == []
    assert writer.errors + reader.errors == []
    assert sorted(replies) == jobs


def test_client_may_send_its_whole_pipeline_before_it_reads(network, server):
    network.limit(5 * MB)
    # The sockets of this test's namespace must not absorb the requests or the replies.
    for buffer in "tcp_rmem", "tcp_wmem":
        Path("/proc/sys/net/ipv4", buffer).write_text("4096 131072 524288")
    client = server.connect()
    commands = [("SET", "k", VALUE, "GET")] * 1500
    send(client, commands)
    assert count_errors(client, commands) == {}


def appends(count):
    """Each write has its own key, whose length shows how often it was applied."""
    return [("APPEND", key, VALUE) for key in range(count)]


def connect_with_large_buffer(node):
    """The kernel takes a whole pipeline from this client, and sends it without any pause.

    A stopping node would take a pause for the end of the pipeline.
    """
    sizes = Path("/proc/sys/net/ipv4/tcp_wmem")
    usual = sizes.read_text()
    sizes.write_text(f"4096 {64 * MB} {64 * MB}")
    client = Connection()
    sizes.write_text(usual)
    client.connect((HOST, node.port))
    return client


def send_then_read(client, commands):
    client.sendall(encode(*commands))
    return [client.read() for _ in commands]


def wait_for_load(node):
    wait_for("the first writes", lambda: node.call("DBSIZE") >= 50)


def assert_replies_are_true(node, replies):
    node.wait_healthy()
    lengths = node.pipeline(*(("STRLEN", key) for key in range(len(replies))))
    for reply, length in zip(replies, lengths, strict=True):
        if isinstance(reply, ReplyError):
            # Any other code would make some libraries resend the pipeline.
            assert reply.code == "INDOUBT"
            assert length in ({0} if "not executed" in str(reply) else {0, len(VALUE)})
        else:
            assert reply == length == len(VALUE)


@pytest.mark.parametrize("drain_ms", [0, 100])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_stopping_node_answers_a_whole_throttled_pipeline(cluster, role, drain_ms):
    for node in cluster.nodes:
        node.settings["client.drain_ms"] = drain_ms
    network = SlowNetwork(cluster)
    nodes = cluster.start().leader_first()
    stopping, survivor = nodes[role == "follower"], nodes[2]
    network.limit(3 * MB)
    commands = appends(2000)
    with connect_with_large_buffer(stopping) as client, ThreadPoolExecutor() as pool:
        client.sendall(encode(*commands))
        replies = pool.submit(lambda: [client.read() for _ in commands])
        wait_for_load(stopping)
        stopping.stop()
    assert_replies_are_true(survivor, replies.result())


def test_client_that_never_stops_sending_does_not_keep_a_node_running(cluster, network):
    follower = cluster.leader_first()[1]
    network.limit(3 * MB)
    with ThreadPoolExecutor() as pool:
        commands = (("SET", key, VALUE) for key in itertools.count())
        sending = pool.submit(send, follower.connect(), commands)
        try:
            wait_for_load(follower)
            follower.stop()
        finally:
            follower.kill()
    assert isinstance(sending.exception(), ConnectionError)


def test_proxy_hides_the_stop_of_its_node_during_a_bulk_load(cluster, network):
    def has_read_load(node):
        return node.info()["total_net_input_bytes"] > MB / 2

    proxy = Proxy(cluster).start()
    network.limit(3 * MB)
    commands = appends(1000)
    with ThreadPoolExecutor() as pool:
        load = pool.submit(send_then_read, proxy.connect(), commands)
        (used,) = wait_for("the load", lambda: list(filter(has_read_load, cluster.nodes)))
        used.stop()
    assert load.result() == [len(VALUE)] * len(commands)
    assert proxy.failovers() > 0
    assert_replies_are_true(
        next(node for node in cluster.nodes if node is not used), load.result()
    )


def test_bulk_load_through_a_follower_survives_leader_changes(cluster, network):
    _, successor, follower = cluster.leader_first()
    network.limit(3 * MB)
    commands = appends(500)
    with ThreadPoolExecutor() as pool:
        load = pool.submit(send_then_read, follower.connect(), commands)
        wait_for_load(follower)
        successor.lead()
        successor.stop()
    assert load.result() == [len(VALUE)] * len(commands)
    assert_replies_are_true(follower, load.result())


def test_half_close_drops_nothing_of_a_throttled_pipeline(cluster, network):
    network.limit(3 * MB)
    client, commands = cluster.leader_first()[1].connect(), appends(100)
    send(client, commands)
    client.shutdown(socket.SHUT_WR)
    assert client.input.read() == b":%d\r\n" % len(VALUE) * len(commands)


def test_stopping_node_answers_the_rest_of_a_throttled_pipeline(new_cluster):
    cluster = new_cluster(3, {"raft.election_timeout_ms": [2000, 2200]} | LONG_REQUESTS)
    cluster.start()
    leader, other, follower = cluster.leader_first()
    client, commands = follower.connect(), [("SET", key, VALUE) for key in range(32)]
    with paused([leader, other]):
        send(client, commands)
        # Each of these takes a turn, in which the node reads as much of the pipeline as it may.
        for _ in range(10):
            follower.call("PING")
        follower.process.terminate()
        time.sleep(0.1)
    assert set(count_errors(client, commands)) <= {"INDOUBT"}
    client.close()
    assert follower.process.wait() == 0

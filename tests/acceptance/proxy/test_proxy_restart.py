"""A planned restart of `raftkvd proxy` runs no write twice, loses no job and keeps its address."""

import itertools
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from client_proxy import REPLIES, SHORT_TIMEOUT, Links, Proxy
from harness import (
    BIN,
    HOST,
    NODE_ENV,
    STOPWATCH,
    TIMEOUT_S,
    Cluster,
    Connection,
    encode,
    wait_for,
    wait_for_log,
)
from security import run
from test_proxy_failover import blocked_on, codes, ready_nodes

RESTARTS = 4

# Counts until its input ends, with many commands in flight on one connection, and prints the count.
IOREDIS = """
const client = new (require("ioredis"))(Number(process.argv[1]), "127.0.0.1").on("error", () => {});
let [count, isStopping] = [0, false];
process.stdin.resume().on("end", () => (isStopping = true));
async function increment(pauseMs) {
  for (; !isStopping; count++) {
    await client.incr("page-views");
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
  }
}
Promise.all(Array.from({ length: 50 }, (_, pauseMs) => increment(pauseMs))).then(() => {
  console.log(count);
  client.disconnect();
});
"""


@pytest.fixture(scope="module")
def distant(tmp_path_factory):
    """A cluster whose nodes are 30 ms away from its proxies."""
    with Cluster(tmp_path_factory.mktemp("distant") / "cluster", 3) as cluster:
        links = Links(cluster, delay_s=0.015)
        yield cluster.start(), links


@pytest.fixture
def new_proxy(distant, cleanup):
    def create(*options):
        cluster, _ = distant
        wait_for("an empty store", lambda: cluster.nodes[0].call("FLUSHALL"))
        proxy = Proxy(cluster, *options).start()
        cleanup.callback(proxy.kill)
        wait_for("all nodes", lambda: ready_nodes(proxy) == 3)
        return proxy

    return create


def redis_py(proxy):
    """A client that depends on the machine's speed only if the test measures."""
    redis = pytest.importorskip("redis")
    if STOPWATCH:
        return redis.Redis(port=proxy.port)

    class WholePipelines(redis.Connection):
        def pack_commands(self, commands):
            # The proxy takes a pause of 100 ms between two chunks for the end of the pipeline.
            return [b"".join(super().pack_commands(commands))]

    retry = redis.retry.Retry(redis.backoff.ConstantBackoff(0.05), int(TIMEOUT_S / 0.05))
    client = redis.Redis(port=proxy.port, socket_timeout=TIMEOUT_S, retry=retry)
    pool, take = client.connection_pool, client.connection_pool.get_connection
    pool.connection_class = WholePipelines
    # The pool replaces a closed connection only once, and outside `retry`. If the next restart
    # closes that one before this thread runs again, it fails without having sent the command.
    pool.get_connection = lambda: retry.call_with_retry(take, lambda *_: None)
    return client


def restart_during(proxy, progress):
    """Restart the proxy several times, each after `progress` has returned a new value."""
    for _ in range(RESTARTS):
        before = progress()
        wait_for("progress", lambda before=before: progress() != before)
        proxy.restart()


@pytest.mark.slow
def test_busy_ioredis_counts_each_increment_once(new_proxy, cleanup):
    if not shutil.which("node") or subprocess.call(
        ["node", "-e", "require('ioredis')"], env=NODE_ENV
    ):
        pytest.skip("needs the Node package ioredis")
    proxy = new_proxy()
    node, pipes = (proxy.cluster.nodes[0], {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE})
    application = subprocess.Popen(["node", "-e", IOREDIS, str(proxy.port)], env=NODE_ENV, **pipes)
    cleanup.callback(application.kill)
    restart_during(proxy, lambda: node.call("GET", "page-views"))
    count, _ = application.communicate(timeout=TIMEOUT_S)
    assert int(node.call("GET", "page-views")) == int(count)


@pytest.mark.slow
@pytest.mark.measures
@pytest.mark.parametrize("length", [20, 5000])
def test_redis_py_pipeline_that_is_resent_whole_runs_once(new_proxy, length):
    proxy, is_done = new_proxy(), threading.Event()
    node, library = proxy.cluster.nodes[0], redis_py(proxy)

    def count():
        for first in itertools.count(1, length):
            pipeline = library.pipeline(transaction=False)
            for _ in range(length):
                pipeline.incr("page-views")
            assert pipeline.execute() == list(range(first, first + length))
            if is_done.is_set():
                return

    with ThreadPoolExecutor(1) as pool:
        counting = pool.submit(count)
        try:
            restart_during(
                proxy,
                lambda: counting.result() if counting.done() else node.call("GET", "page-views"),
            )
        finally:
            is_done.set()
        counting.result()


@pytest.mark.slow
@pytest.mark.measures
def test_redis_py_workers_get_each_job_once(new_proxy):
    proxy, jobs = new_proxy(), []
    node, library = proxy.cluster.nodes[0], redis_py(proxy)
    numbers, is_done = itertools.count(), threading.Event()

    def produce():
        while not is_done.wait(0.01):
            node.call("RPUSH", "order-jobs", next(numbers))

    def work():
        while not producing.done() or node.call("LLEN", "order-jobs"):
            job = library.blpop("order-jobs", 1)
            jobs.extend([int(job[1])] if job else [])

    with ThreadPoolExecutor(9) as pool:
        producing = pool.submit(produce)
        tasks = [producing, *(pool.submit(work) for _ in range(8))]
        try:
            restart_during(proxy, lambda: len(jobs))
        finally:
            is_done.set()
        for task in tasks:
            task.result()
    assert sorted(jobs) == list(range(next(numbers)))


@pytest.mark.slow
def test_client_that_reads_late_gets_every_reply_before_the_close(new_proxy):
    proxy = new_proxy()
    client, node = proxy.connect(), proxy.cluster.nodes[0]
    client.sendall(encode(*[("INCR", "page-views")] * 100))
    wait_for("the writes", lambda: node.call("GET", "page-views") == b"100")
    proxy.process.terminate()
    wait_for_log(proxy.log, "stopping")
    for _ in range(8):
        # A socket that was closed would answer these with a reset.
        client.sendall(encode(("INCR", "page-views")))
        time.sleep(0.15)
    replies = client.input.read().split()
    assert replies == [b":%d" % n for n in range(1, int(node.call("GET", "page-views")) + 1)]


@pytest.mark.slow
def test_idle_connection_in_a_pool_does_not_hold_up_the_exit(new_proxy):
    proxy = new_proxy("--timeout", "20s")
    assert proxy.connect().pipeline(*[("INCR", "page-views")] * 20_000)[-1] == 20_000
    proxy.stop()
    assert "by force" not in proxy.log.read_text()


@pytest.mark.slow
def test_what_is_left_at_the_exit_gets_indoubt_and_is_logged(distant, new_proxy):
    cluster, links = distant
    proxy = new_proxy(*SHORT_TIMEOUT)
    writer, waiter = proxy.connect(), proxy.connect()
    waiter.sendall(encode(("BLPOP", "order-jobs", 0)))
    wait_for("the waiter", lambda: blocked_on(cluster.nodes))
    writer.call("INCR", "page-views")
    with links.cut(cluster.nodes, [REPLIES]):
        writer.sendall(encode(("INCR", "page-views")))
        cluster.nodes[0].call("RPUSH", "order-jobs", "taken")
        proxy.stop()
    assert codes([writer.read(), waiter.read()]) == ["INDOUBT"] * 2
    assert "by force" in proxy.log.read_text()


@pytest.mark.slow
def test_only_a_stopping_proxy_gives_up_its_addresses(distant, new_proxy, tmp_path):
    cluster, links = distant
    path = tmp_path / "proxy.sock"
    proxy = new_proxy("--listen", path, "--timeout", "1h")
    command = [BIN / "raftkvd", "proxy", "--nodes", cluster.nodes[0].address, "--listen"]
    for address in (proxy.address, path):
        assert "in use" in run(*command, address, code=1)
    old, client = proxy.process, proxy.connect()
    client.call("INCR", "page-views")
    with links.cut(cluster.nodes, [REPLIES]):
        client.sendall(encode(("INCR", "page-views")))
        wait_for("the write", lambda: cluster.nodes[0].call("GET", "page-views") == b"2")
        old.terminate()
        proxy.start(wait=False)
        wait_for("the successor", lambda: proxy.log.read_text().count("started") == 2)
        assert old.poll() is None
    assert client.read() == 2 and old.wait(TIMEOUT_S) == 0
    with socket.socket(socket.AF_UNIX) as local:
        local.settimeout(TIMEOUT_S)
        local.connect(str(path))
        local.sendall(b"PING\r\n")
        assert local.recv(7) == b"+PONG\r\n" and proxy.call("PING") == "PONG"


# Starts a program as systemd does, with the socket in the first argument as descriptor 3.
INHERIT = """
import os, sys
os.dup2(int(sys.argv[1]), 3)
os.set_inheritable(3, True)
os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS="1", LISTEN_FDNAMES=sys.argv[2])
os.execv(sys.argv[3], sys.argv[3:])
"""


def test_service_manager_keeps_the_listener_between_two_proxies(distant, tmp_path, cleanup):
    cluster, _ = distant
    node = cluster.nodes[0]
    manager = cleanup.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
    manager.bind(str(tmp_path / "notify"))
    manager.settimeout(TIMEOUT_S)
    env, port = (os.environ | {"NOTIFY_SOCKET": str(tmp_path / "notify")}, cluster.reserve_port())
    command = [BIN / "raftkvd", "proxy", "--nodes", node.address, "--listen", str(port)]
    first = subprocess.Popen(command, env=env)
    cleanup.callback(first.kill)
    message, (listener,), _, _ = socket.recv_fds(manager, 1024, 1)
    cleanup.callback(os.close, listener)
    fields = dict(line.split("=") for line in message.decode().split())
    assert fields["FDSTORE"] == "1" and manager.recv(1024) == b"READY=1\n"
    first.terminate()
    assert first.wait(TIMEOUT_S) == 0

    client = cleanup.enter_context(Connection())
    client.connect((HOST, port))
    client.sendall(encode(("INCR", "restarts")))
    inherit = [sys.executable, "-c", INHERIT, str(listener), fields["FDNAME"]]
    second = subprocess.Popen([*inherit, *command], env=env, pass_fds=[listener])
    cleanup.callback(second.kill)
    assert client.read() == 1

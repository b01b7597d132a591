"""The HAProxy example, with only its ports changed."""

import random
import re
import shutil
import subprocess
import threading
import time
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis
from harness import HOST, LONG_REQUESTS, ROOT, STOPWATCH, Connection, paused, wait_for

EXAMPLE = ROOT / "deploy/haproxy.cfg"
SHIPPED = tomllib.loads((ROOT / "deploy/compose.toml").read_text())["client"]

pytestmark = pytest.mark.skipif(not shutil.which("haproxy"), reason="haproxy is not installed")


class Proxy:
    def __init__(self, cluster):
        self.port = cluster.reserve_port()
        ports = {6379: self.port}
        for node in cluster.nodes:
            ports |= {7100 + node.id: node.port, 7300 + node.id: node.http_port}
        config = cluster.root / "haproxy.cfg"
        config.write_text(
            re.sub(r"6379|7[13]0\d", lambda m: str(ports[int(m[0])]), EXAMPLE.read_text())
        )
        process = cluster.enter_context(subprocess.Popen(["haproxy", "-db", "-f", config]))
        cluster.callback(process.kill)

    def write(self, connections):
        """Write on a new connection, and return the port of the node that served it."""
        connection = connections.enter_context(Connection())
        connection.connect((HOST, self.port))
        connection.call("SET", "a", 1)
        return int(re.search(rb"tcp_port:(\d+)", connection.call("INFO", "server"))[1])

    def backends(self):
        # The connections stay open, so that `leastconn` also reaches the busier nodes.
        with ExitStack() as connections:
            return {self.write(connections) for _ in range(30)}

    def wait_for_backends(self, nodes):
        expected = {node.port for node in nodes}
        wait_for(f"writes through {nodes}", lambda: self.backends() == expected)


def test_proxy_routes_around_a_hung_leader(new_cluster):
    cluster = new_cluster(3).start()
    proxy = Proxy(cluster)
    proxy.wait_for_backends(cluster.nodes)
    leader, *followers = cluster.leader_first()
    with paused([leader]):
        proxy.wait_for_backends(followers)
    proxy.wait_for_backends(cluster.nodes)


# Each step returns the amount by which it has raised the counter at `key`.
def increment(client, key):
    client.incr(key)
    return 1


def increment_slowly(client, key):
    # A node closes the connections that stay idle for its last second. A client that wakes up at
    # that moment gets an error, unless it sends right after it has checked its connection.
    time.sleep(random.uniform(0.05, 2 if STOPWATCH else 0.2))
    return increment(client, key)


def increment_in_transaction(client, key):
    client.pipeline().incr(key).incr(key).execute()
    return 2


def produce(client, key):
    time.sleep(0.1)
    client.pipeline().rpush("jobs", 1).incr(key).execute()
    return 1


def consume(client, key):
    return increment(client, key) if client.blpop("jobs", timeout=1) else 0


def wait_idly(client, _key):
    assert client.blpop("no jobs", timeout=3) is None
    return 0


STEPS = (increment, increment_slowly, increment_in_transaction, produce, consume, wait_idly)


@pytest.mark.slow
@pytest.mark.measures
def test_rolling_restart_causes_no_client_error(new_cluster):
    settings = {f"client.{key}": value for key, value in SHIPPED.items()}
    cluster = new_cluster(3, settings | LONG_REQUESTS).start()
    proxy = Proxy(cluster)
    proxy.wait_for_backends(cluster.nodes)
    counts, errors, stopping = Counter(), [], threading.Event()

    def connect():
        # Unlike Redis(), from_url() never retries.
        return cluster.enter_context(redis.from_url(f"redis://{HOST}:{proxy.port}"))

    def repeat(step, key):
        client = connect()
        while not stopping.wait(0.05):
            # The second step follows at once on the reply with which a node closes the connection.
            for _ in range(2):
                try:
                    counts[key] += step(client, key)
                except redis.RedisError as error:
                    errors.append(f"{key}: {error!r}")

    # These clients are idle for a whole restart. The proxy spreads them over the nodes.
    idle = [connect() for _ in range(6)]
    assert all(client.ping() for client in idle)
    clients = {f"{step.__name__}:{number}": step for step in STEPS for number in range(3)}
    with ThreadPoolExecutor(len(clients)) as pool:
        threads = pool.map(repeat, clients.values(), clients)
        try:
            for node in cluster.leader_first():
                node.stop()
                node.start()
                node.wait_healthy()
                proxy.wait_for_backends(cluster.nodes)
                assert all(client.set("a", 1) for client in idle)
        finally:
            stopping.set()
            list(threads)

    def total(step):
        return sum(counts[key] for key in clients if clients[key] is step)

    assert errors == []
    node = cluster.nodes[0]
    assert {key: int(node.call("GET", key) or 0) for key in clients} == counts
    assert total(produce) == total(consume) + node.call("LLEN", "jobs")
    assert all(total(step) > 0 for step in STEPS if step is not wait_idly)

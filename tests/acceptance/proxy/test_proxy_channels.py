"""A proxy's clients share its connection to a node, and each is still a client of its own there."""

import os
import select
import signal
import socket
import struct
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

import faults
import pytest
from client_proxy import SHORT_TIMEOUT, Proxy
from frames import HELLO, PREFACE, Frame
from harness import KIB, MIB, ReplyError, encode, wait_for

pytestmark = pytest.mark.slow

CHANNELS = 6
OPEN, DATA, CREDIT, END, CLOSE, RESET, PING, RECEIPT, RETIRE = range(1, 10)
PROXY_ROLE, CLIENT_ROLE = 3, 2
FIRST_CREDIT = 16 * KIB
PASSWORD = "correct-horse"


def sockets(process):
    links = []
    for descriptor in Path(f"/proc/{process.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            links.append(os.readlink(descriptor))
    return {link for link in links if link.startswith("socket:")}


def fields(client):
    return dict(it.split(b"=", 1) for it in client.call("CLIENT", "INFO").split())


def is_closed(client):
    with suppress(ConnectionError):
        return client.recv(1) == b""
    return True


def hello(role):
    return PREFACE + Frame(HELLO, 0, struct.pack("<HB65xIH", 1, role, 10, 0)).encode()


class Shared:
    """A connection to a node on which the test sends the records of channels itself."""

    def __init__(self, node):
        self.connection = node.connect()
        self.connection.sendall(hello(PROXY_ROLE))
        assert self.connection.input.read(len(PREFACE)) == PREFACE
        assert Frame.read(self.connection.input).kind == HELLO

    def send(self, kind, channel, data=b"", number=0):
        record = struct.pack("<BQI", kind, channel, number or len(data)) + data
        self.connection.sendall(Frame(CHANNELS, 0, record).encode())

    def records(self):
        """Yield the kind, the channel and the number of each record, until the node closes."""
        with suppress(ConnectionError):
            while payload := Frame.read(self.connection.input).payload:
                while payload:
                    kind, channel, number = struct.unpack_from("<BQI", payload)
                    payload = payload[13 + (number if kind == DATA else 0) :]
                    yield kind, channel, number


@pytest.fixture
def cluster(new_cluster):
    return new_cluster(1).start()


def test_clients_cost_a_node_no_socket_before_or_after_a_failover(new_cluster):
    cluster = new_cluster(3).start()
    proxy = Proxy(cluster).start()
    clients = [proxy.connect() for _ in range(300)]
    for count in (1, 2):
        assert all(it.call("INCR", f"n{number}") == count for number, it in enumerate(clients))
        running = [node for node in cluster.nodes if node.process.poll() is None]
        node = max(running, key=lambda it: it.info()["connected_clients"])
        assert node.info()["connected_clients"] > 100 and len(sockets(node.process)) < 30
        if count == 1:
            node.kill()


def test_short_connections_reuse_the_shared_one(cluster):
    proxy, (node,) = Proxy(cluster).start(), cluster.nodes
    with proxy.connect() as first:
        first.call("PING")
        before = sockets(node.process)
    for count in range(1, 201):
        with proxy.connect() as client:
            assert client.call("INCR", "visits") == count
            # A probe's connection is renewed from time to time.
            assert len(sockets(node.process) - before) <= 2
    wait_for("the channels to close", lambda: node.info()["connected_clients"] <= 3)


@pytest.mark.parametrize("selector", ["addr", "id"])
def test_client_kill_ends_one_channel(cluster, selector):
    proxy, (node,) = Proxy(cluster).start(), cluster.nodes
    victim, other = proxy.connect(), proxy.connect()
    name, before = fields(victim)[selector.encode()], fields(other)[b"id"]
    assert node.call("CLIENT", "KILL", selector, name) == 1
    assert is_closed(victim) and fields(other)[b"id"] == before


def test_channel_inherits_no_login(cluster, tmp_path):
    (node,), file = cluster.nodes, tmp_path / "password"
    file.write_text(PASSWORD)
    node.call("ACL", "SETUSER", "default", "resetpass", f">{PASSWORD}")
    proxy = Proxy(cluster, "--password-file", file).start()
    trusted = proxy.connect(PASSWORD)
    trusted.call("SET", "secret", 1)
    with pytest.raises(ReplyError, match="NOAUTH"):
        proxy.call("GET", "secret")
    assert trusted.call("GET", "secret") == b"1"


def test_channel_without_a_login_gets_little_credit_and_cannot_exceed_it(cluster):
    (node,) = cluster.nodes
    node.call("ACL", "SETUSER", "default", "resetpass", f">{PASSWORD}")
    shared = Shared(node)
    shared.send(OPEN, 1, number=MIB)
    shared.send(DATA, 1, hello(CLIENT_ROLE))
    shared.send(END, 1)
    for kind, _, _ in shared.records():
        assert kind != CREDIT
        if kind == RESET:
            break
    shared.send(OPEN, 2, number=MIB)
    shared.send(DATA, 2, bytes(FIRST_CREDIT + 1))
    assert DATA not in [kind for kind, _, _ in shared.records()]


def test_channel_cannot_carry_channels(cluster):
    shared = Shared(cluster.nodes[0])
    shared.send(OPEN, 1)
    shared.send(DATA, 1, hello(PROXY_ROLE))
    kinds = (kind for kind, channel, _ in shared.records() if channel == 1)
    assert next(kind for kind in kinds if kind != CREDIT) == END


def test_connection_without_channels_is_closed_although_it_pings(cluster):
    shared = Shared(cluster.nodes[0])

    def is_refused():
        with suppress(ConnectionError):
            shared.send(PING, 0)
            return False
        return True

    wait_for("the node to close it", is_refused)


def test_pipelined_pops_share_log_entries(cluster):
    proxy, (node,) = Proxy(cluster).start(), cluster.nodes
    jobs = [b"%d" % number for number in range(1000)]
    proxy.call("RPUSH", "jobs", *jobs)
    before = node.info()["raft_commit_index"]
    replies = proxy.pipeline(*[("BLPOP", "jobs", 0)] * len(jobs), *[("BLPOP", "jobs", 0.01)] * 3)
    assert replies == [[b"jobs", job] for job in jobs] + [None] * 3
    assert node.info()["raft_commit_index"] - before < 100


@pytest.mark.parametrize("delay_s", [0, 0.001, 0.003])
def test_pipelined_pops_of_a_client_that_has_closed_its_side_all_run(cluster, delay_s):
    proxy, jobs = Proxy(cluster).start(), [b"%d" % number for number in range(50)]
    proxy.call("RPUSH", "jobs", *jobs)
    client = proxy.connect()
    client.sendall(encode(("BLPOP", "jobs", 0)) * len(jobs))
    time.sleep(delay_s)
    client.shutdown(socket.SHUT_WR)
    assert client.input.read() == b"".join(encode(("jobs", job)) for job in jobs)


def test_monitor_sees_each_pipelined_pop_once(cluster):
    proxy, (node,) = Proxy(cluster).start(), cluster.nodes
    proxy.call("RPUSH", "jobs", *range(20))
    monitor = node.connect()
    monitor.call("MONITOR")
    proxy.pipeline(*[("BLPOP", "jobs", 0)] * 20, ("GET", "last"))
    lines = takewhile(lambda line: b'"last"' not in line, monitor.input)
    assert sum(b'"BLPOP"' in line for line in lines) == 20


def test_connection_gets_no_channel_after_a_change_of_tls_settings(cluster):
    (node,) = cluster.nodes
    shared = Shared(node)
    shared.send(OPEN, 1)
    node.process.send_signal(signal.SIGUSR1)
    records = shared.records()
    assert RETIRE in (kind for kind, _, _ in records)
    shared.send(OPEN, 2)
    assert next(kind for kind, channel, _ in records if channel == 2) == RESET


def test_burst_of_clients_learns_that_the_node_is_full(new_cluster):
    cluster = new_cluster(1)
    cluster.nodes[0].settings["limits.max_clients"] = 20
    proxy = Proxy(cluster.start(), *SHORT_TIMEOUT).start()
    clients = [proxy.connect() for _ in range(120)]
    for client in clients:
        client.sendall(encode(("INCR", "n")))
    errors = [line for line in (it.input.readline() for it in clients) if line.startswith(b"-")]
    assert len(errors) >= 90 and all(b"max number of clients" in line for line in errors)


def test_connections_without_a_login_share_a_bound_on_their_buffers(cluster):
    connections = [Shared(cluster.nodes[0]).connection for _ in range(200)]
    for connection in connections:
        with suppress(ConnectionError):
            connection.sendall(Frame(CHANNELS, 0, bytes(80_000)).encode()[:-1])

    def closed():
        return len(select.select(connections, [], [], 0)[0])

    wait_for("the node to close the largest", lambda: closed() >= 90)
    assert closed() < len(connections)


@pytest.fixture
def own_network():
    with faults.own_network():
        yield


@pytest.mark.parametrize("load", ["bulk writes", "a large write", "a large read", "no reading"])
def test_renewal_overtakes_other_clients_on_a_slow_link(own_network, new_cluster, load):
    """The clients reach the proxy through a Unix socket, so only its link to the node is slow."""
    cluster = new_cluster(1).start()
    (node,), value = cluster.nodes, bytes(6 * MIB)
    proxy = Proxy(cluster, "--listen", path := cluster.root / "proxy.sock").start()
    node.call("SET", "large", value)
    node.call("SET", "lock", "held")
    holder, other = (cluster.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(2))
    for client in (holder, other):
        client.connect(str(path))
    for command in (
        "ip link set lo mtu 1500",
        "tc qdisc add dev lo root tbf rate 16mbit burst 16k latency 20ms",
    ):
        subprocess.check_call(command.split())
    write = encode(("SET", "small", bytes(KIB)))
    request, reply_bytes = {
        "bulk writes": (write * 6000, len(b"+OK\r\n") * 6000),
        "a large write": (encode(("SET", "large", value)), len(b"+OK\r\n")),
        "a large read": (encode(("GET", "large")), len(value)),
        "no reading": (encode(("GET", "large")) * 2, 0),
    }[load]

    def run_load():
        other.sendall(request)
        if not reply_bytes:
            return time.sleep(3)
        assert not other.recv(reply_bytes, socket.MSG_WAITALL).startswith(b"-")

    with proxy.closing_no_client(), ThreadPoolExecutor() as pool:
        loading, renewals = pool.submit(run_load), 0
        while not loading.done():
            holder.sendall(encode(("PEXPIRE", "lock", 60_000)))
            assert holder.recv(KIB) == b":1\r\n"
            renewals += 1
        loading.result()
        # The load takes three seconds. A renewal that queued behind it would complete once or twice.
        assert renewals >= 8 and proxy.failovers() == 0

"""What a client of `raftkvd proxy` sees when the packets between it and the nodes are dropped.

Each test has a network namespace of its own, in which nftables drops them. A relay cannot show
TCP's back-off, or what the kernel still delivers after a close.
"""

import os
import re
import subprocess
import threading
import time
from contextlib import contextmanager

import faults
import pytest
from client_proxy import Proxy
from harness import STOPWATCH, TIMEOUT_S, encode, wait_for, wait_for_log
from test_proxy_failover import blocked_on, codes, node_of, ready_nodes

pytestmark = pytest.mark.slow

# The product's timeout, and what a quiet machine may add to it.
PROXY_TIMEOUT_S, SLACK_S = 4, 0.5
PROXY_TIMEOUT = () if STOPWATCH else ("--timeout", f"{PROXY_TIMEOUT_S}s")
# TCP would take 30 s to give a link up. The log shows that the proxy has done so first.
DETECTION_S = 8 if STOPWATCH else TIMEOUT_S
DEAD_LINK = "has stopped delivering"


@pytest.fixture
def own_network():
    with faults.own_network():
        yield


@pytest.fixture
def new_proxy(own_network, new_cluster):
    def create(*options, size=3):
        proxy = Proxy(new_cluster(size).start(), *options).start()
        wait_for("all nodes", lambda: ready_nodes(proxy) == size)
        # This opens a session, so that the next write is sent at once.
        proxy.call("SET", "warm-up", 1)
        return proxy

    return create


@pytest.fixture
def proxy(new_proxy):
    return new_proxy()


@contextmanager
def dropped(ports, sides=("sport", "dport")):
    """Drop the packets from and to these ports. Leaving the block lets them pass again."""
    assert os.readlink("/proc/thread-self/ns/net") != os.readlink(f"/proc/{os.getppid()}/ns/net")
    rules = "".join(f"tcp {side} {port} drop;" for side in sides for port in ports)
    chain = f"chain input {{ type filter hook input priority 0; {rules} }}"
    subprocess.run(
        ["nft", "-f", "-"], input=f"table inet test {{ {chain}; }}\n".encode(), check=True
    )
    try:
        yield
    finally:
        subprocess.check_call(["nft", "delete", "table", "inet", "test"])


def node_ports(proxy):
    return [node.port for node in proxy.cluster.nodes]


def link_port(client):
    """The port of the connection that this client shares, which has carried the only long reply."""
    node_port = next(it for it in client.call("INFO", "server").split() if b"tcp_port:" in it)
    client.call("ECHO", "x" * 1_000_000)
    ss = ["ss", "-tinHO", "state", "established", f"dport = :{int(node_port[9:])}"]
    pattern = r":(\d+) .*?:\d+ .*bytes_received:\d{7}"
    [port] = re.findall(pattern, subprocess.check_output(ss, text=True))
    return int(port)


# With one node, the first to answer after the outage is always the client's own.
@pytest.mark.measures
@pytest.mark.parametrize(("size", "sides"), [(1, ("sport", "dport")), (3, ("sport",))], ids=str)
def test_redis_py_counts_once_across_an_outage_just_below_the_timeout(new_proxy, size, sides):
    # Only a quiet machine recovers within the default timeouts of the proxy and the library.
    proxy = new_proxy(size=size)
    options = {} if STOPWATCH else {"socket_timeout": TIMEOUT_S}
    library = pytest.importorskip("redis").Redis(port=proxy.port, **options)
    assert library.incr("page-views") == 1
    results = []
    call = threading.Thread(target=lambda: results.append(library.incr("page-views")))
    with dropped(node_ports(proxy), sides):
        start = time.monotonic()
        call.start()
        time.sleep(3.5)
    call.join()
    assert not STOPWATCH or time.monotonic() - start < PROXY_TIMEOUT_S + SLACK_S
    assert results == [2] and library.get("page-views") == b"2"


@pytest.mark.measures
def test_write_in_doubt_is_answered_in_time_and_overtakes_no_later_one(new_proxy):
    proxy = new_proxy(*PROXY_TIMEOUT)
    client = proxy.connect()
    client.call("RPUSH", "audit-trail", "first")
    with dropped(node_ports(proxy)):
        start = time.monotonic()
        assert codes(client.pipeline(("RPUSH", "audit-trail", "late"))) == ["INDOUBT"]
        assert not STOPWATCH or time.monotonic() - start < PROXY_TIMEOUT_S + SLACK_S
    proxy.wait_ready()
    client.call("RPUSH", "audit-trail", "last")
    # The next retransmission of a link that had stayed in the kernel would come by now.
    time.sleep(3)
    assert client.call("LRANGE", "audit-trail", -1, -1) == [b"last"]


@pytest.mark.measures
@pytest.mark.parametrize("sides", [("sport", "dport"), ("sport",), ("dport",)], ids="-".join)
def test_command_on_a_dead_link_runs_once_and_gets_its_reply(proxy, sides):
    client = proxy.connect()
    client.settimeout(DETECTION_S)
    with dropped([link_port(client)], sides):
        assert client.pipeline(("INCR", "page-views"), ("GET", "page-views")) == [1, b"1"]
    assert client.call("INCR", "page-views") == 2
    assert proxy.failovers() >= 1
    wait_for_log(proxy.log, DEAD_LINK)


@pytest.mark.measures
def test_subscriber_that_leaves_a_node_which_only_the_proxy_has_lost_counts_once(proxy):
    client = proxy.connect()
    client.settimeout(DETECTION_S)
    old = node_of(proxy.cluster, client)
    client.call("SUBSCRIBE", "order-events")
    with dropped([old.port]):
        for number in range(2):
            count = proxy.call("PUBLISH", "order-events", number)
            assert client.read() == [b"message", b"order-events", b"%d" % number]
        assert count == 1


@pytest.mark.measures
def test_subscriber_on_a_dead_link_gets_its_message(proxy):
    client = proxy.connect()
    client.settimeout(DETECTION_S)
    port = link_port(client)
    client.call("SUBSCRIBE", "order-events")
    with dropped([port]):
        proxy.call("PUBLISH", "order-events", "first")
        assert client.read() == [b"message", b"order-events", b"first"]
        # The node has not seen the old connection close.
        script = "return redis.call('PUBLISH', 'order-events', 'again')"
        assert proxy.pipeline(["PUBLISH", "order-events", "again"], ["EVAL", script, 0]) == [1, 1]
        assert [client.read()[2] for _ in range(2)] == [b"again"] * 2
    proxy.call("PUBLISH", "order-events", "second")
    assert client.read() == [b"message", b"order-events", b"second"]
    wait_for_log(proxy.log, DEAD_LINK)


@pytest.mark.measures
@pytest.mark.parametrize("lost", ["the command", "the reply"])
def test_pop_on_a_dead_link_takes_one_job(proxy, lost):
    client, node = proxy.connect(), proxy.cluster.nodes[0]
    client.settimeout(DETECTION_S)
    port, pop = link_port(client), encode(("BLPOP", "order-jobs", 0))
    if lost == "the reply":
        client.sendall(pop)
        wait_for("the waiter", lambda: blocked_on(proxy.cluster.nodes))
    with dropped([port]):
        if lost == "the command":
            client.sendall(pop)
        node.call("RPUSH", "order-jobs", "first", "second")
        assert client.read() == [b"order-jobs", b"first"]
    wait_for_log(proxy.log, DEAD_LINK)
    # Whatever the old link still holds would arrive by now.
    time.sleep(2)
    assert node.call("LRANGE", "order-jobs", 0, -1) == [b"second"]


def test_idle_links_that_work_are_kept(new_proxy):
    proxy = new_proxy(*PROXY_TIMEOUT)
    subscribers = [proxy.connect() for _ in range(200)]
    for client in subscribers:
        client.call("SUBSCRIBE", "order-events")
    waiter = proxy.connect()
    assert waiter.call("BLPOP", "order-jobs", PROXY_TIMEOUT_S + 1) is None
    assert DEAD_LINK not in proxy.log.read_text()

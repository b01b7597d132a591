"""A client that waits for data, or caches it, gets what it would have got without the failover."""

import time

import pytest
from client_proxy import Proxy, node_of
from harness import MIB, encode, paused, wait_for

pytestmark = pytest.mark.slow

# The proxy has then read a command, and the cluster's clock has moved on.
MOMENT_S = 0.3


@pytest.fixture
def cluster(new_cluster):
    return new_cluster(3).start()


def on_a_follower(cluster, proxy):
    """A client of the proxy, its node, and the leader, which is another node."""
    client = proxy.connect()
    leader = cluster.leader_first()[0]
    # The proxy moves the client if a probe finds its node without a leader during the transfer.
    while (node := node_of(cluster, client)) is leader:
        leader = next(it for it in cluster.nodes if it is not node)
        leader.lead()
    return client, node, leader


def on_one_node(cluster, proxy, count):
    """A node and so many of its clients. On a busy machine, the proxy's nearest node varies."""
    clients = {node: [] for node in cluster.nodes}
    while True:
        node = node_of(cluster, client := proxy.connect())
        clients[node].append(client)
        if len(clients[node]) == count:
            return node, clients[node]


@pytest.mark.parametrize(
    "ids", [("*", "*", "*"), ("1-1", "2-1", "3-1")], ids=["automatic", "chosen"]
)
def test_xread_from_now_on_misses_nothing_when_its_node_hangs(cluster, ids):
    client, node, leader = on_a_follower(cluster, Proxy(cluster).start())
    leader.call("XADD", "events", ids[0], "n", "before")
    time.sleep(MOMENT_S)
    with paused([node]):
        client.sendall(
            encode(("XREAD", "COUNT", 1, "BLOCK", 0, "STREAMS", "idle", "events", "$", "$"))
        )
        time.sleep(MOMENT_S)
        first = leader.call("XADD", "events", ids[1], "n", "first")
        leader.pipeline(*(("SET", f"bulk:{n}", bytes(MIB)) for n in range(16)))
        leader.call("XADD", "events", ids[2], "n", "second")
        assert client.read() == [[b"events", [[first, [b"n", b"first"]]]]]


def test_xread_from_now_on_misses_nothing_beside_a_stream_that_has_entries(cluster):
    client, node, leader = on_a_follower(cluster, Proxy(cluster).start())
    with paused([node]):
        client.sendall(encode(("XREAD", "BLOCK", 0, "STREAMS", "other", "events", "0", "$")))
        time.sleep(MOMENT_S)
        first, _ = leader.pipeline(("XADD", "events", "*", "n", 1), ("XADD", "other", "*", "n", 2))
        assert dict(client.read())[b"events"] == [[first, [b"n", b"1"]]]


def test_lock_waiters_that_ask_again_keep_their_order_when_their_node_is_killed(cluster):
    proxy = Proxy(cluster).start()
    node, clients = on_one_node(cluster, proxy, 3)
    other = next(it for it in cluster.nodes if it is not node)
    other.call("ACQUIRE", "lock", "holder", 1, "PX", 600_000)
    for number, client in enumerate(clients):
        assert client.call("ACQUIRE", "lock", number, MOMENT_S, "PX", 600_000) is None
    node.kill()
    for number, client in reversed(list(enumerate(clients))):
        client.sendall(encode(("ACQUIRE", "lock", number, 0, "PX", 600_000)))
        time.sleep(MOMENT_S)
    alive = [it for it in cluster.nodes if it is not node]
    wait_for("the waiters", lambda: sum(it.info()["blocked_clients"] for it in alive) == 3)
    for number in range(3):
        other.call("DEL", "lock")
        assert wait_for("a holder", lambda: other.call("GET", "lock")) == b"%d" % number


def test_redirected_invalidations_name_their_keys_when_the_node_fails(cluster):
    """Redisson reads on one connection, and gets the invalidations on another."""
    proxy = Proxy(cluster).start()
    node, (reader, receiver) = on_one_node(cluster, proxy, 2)
    for client in reader, receiver:
        client.call("HELLO", 3)
    reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", receiver.call("CLIENT", "ID"))
    receiver.call("SUBSCRIBE", "__redis__:invalidate")
    reader.call("MGET", "user:1", "user:2")
    node.kill()
    assert receiver.read() == [b"invalidate", None]
    assert receiver.read() == [b"invalidate", [b"user:1", b"user:2"]]


def test_clients_see_no_replicas_on_the_leader_either(cluster):
    client = Proxy(cluster).start().connect()
    node_of(cluster, client).lead()
    assert b"connected_slaves:0" in client.call("INFO", "replication")
    assert client.call("ROLE")[2] == []
    client.call("SET", "k", 1)
    assert client.call("WAIT", 2, 0) == 2

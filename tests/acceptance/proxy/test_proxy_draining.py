"""The proxy uses a draining node while it reaches no ready one, and no longer."""

import pytest
from client_proxy import Links, Proxy
from harness import wait_for, wait_for_log
from test_proxy_failover import node_of, ready_nodes

pytestmark = pytest.mark.slow

# The drain outlasts the test.
SETTINGS = {"client.drain_ms": 600_000}


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_draining_node_is_used_until_another_is_ready(new_cluster, role):
    cluster = new_cluster(3, SETTINGS)
    links = Links(cluster)
    others = cluster.start().leader_first()
    node = others.pop(0 if role == "leader" else 1)
    proxy = Proxy(cluster).start()
    old, subscriber = proxy.connect(), proxy.connect()
    subscriber.call("SUBSCRIBE", "news")

    with links.cut(others):
        wait_for("the proxy to notice the cut", lambda: ready_nodes(proxy) == 1)
        assert old.call("INCR", "orders") == 1
        node.process.terminate()
        wait_for_log(node.log, "draining")
        wait_for("the proxy to notice the drain", lambda: ready_nodes(proxy) == 0)
        assert node.call("INCR", "orders") == 2
        assert old.call("INCR", "orders") == 3
        wait_for_log(proxy.log, "is draining, but is used because no other is ready")
        proxy.wait_ready()

        clients = [old, proxy.connect(), Proxy(cluster).start().connect()]
        for count, client in enumerate(clients, 4):
            assert client.call("INCR", "orders") == count
            assert int(client.call("GET", "orders")) == count
            assert node_of(cluster, client) is node
        assert proxy.pipeline(("READONLY",), ("GET", "orders")) == ["OK", b"6"]
        old.call("PUBLISH", "news", "during")
        assert subscriber.read() == [b"message", b"news", b"during"]

    wait_for("the clients to leave", lambda: all(node_of(cluster, it) in others for it in clients))
    assert [client.call("INCR", "orders") for client in clients] == [7, 8, 9]
    old.call("PUBLISH", "news", "after")
    assert subscriber.read() == [b"message", b"news", b"after"]
    assert node.call("PING") == "PONG", "the clients must leave before the drain ends"

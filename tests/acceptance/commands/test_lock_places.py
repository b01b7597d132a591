"""A waiter for a lock keeps its place if it asks again after a timeout or on a new connection."""

import pytest
from client_proxy import Proxy
from harness import encode, wait_for


def wait_for_blocked(node, count):
    wait_for(f"{count} blocked", lambda: node.info()["blocked_clients"] == count)


def ask(server, owner):
    client = server.connect()
    client.sendall(encode(("ACQUIRE", "lock", owner, 0, "PX", 600_000)))
    return client


def holder(node):
    return wait_for("a holder", lambda: node.call("GET", "lock"))


@pytest.mark.parametrize("route", ["node", "proxy"])
@pytest.mark.parametrize("interruption", ["timeout", "close"])
def test_waiter_that_asks_again_keeps_its_place(node, new_cluster, route, interruption):
    server = node if route == "node" else Proxy(new_cluster(0), seeds=[node]).start()
    node.call("SET", "lock", "holder")
    if interruption == "timeout":
        assert server.call("ACQUIRE", "lock", "first", 0.05, "PX", 600_000) is None
    else:
        client = ask(server, "first")
        wait_for_blocked(node, 1)
        client.close()
        wait_for_blocked(node, 0)
    ask(server, "second")
    wait_for_blocked(node, 1)
    ask(server, "first")
    wait_for_blocked(node, 2)
    node.call("DEL", "lock")
    assert holder(node) == b"first"

    # A grant uses the place up.
    node.call("SET", "lock", "holder")
    ask(server, "first")
    wait_for_blocked(node, 2)
    node.call("DEL", "lock")
    assert holder(node) == b"second"


def test_lock_does_not_wait_for_an_owner_that_has_left(node):
    node.call("SET", "lock", "holder")
    assert node.call("ACQUIRE", "lock", "first", 0.05, "PX", 600_000) is None
    node.call("DEL", "lock")
    assert node.call("ACQUIRE", "lock", "second", 0.05, "PX", 600_000)

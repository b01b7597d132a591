"""A connection that moves to the leader for its lease reads loses nothing if the move fails."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
from client_proxy import Proxy
from harness import LATE_ELECTIONS, TIMEOUT_S, paused, wait_for

LEASES = LATE_ELECTIONS | {"raft.lease": True, "client.read_mode": "lease"}
# The proxy waits 5 s before a move, and twice as long after each one that it gives up. It also does
# that when a busy machine makes the leader seem distant.
MOVE_S = 4 * TIMEOUT_S
# The command that makes the leader refuse a new link, and the one that undoes it.
OBSTACLES = {
    "revoked SELECT": ("ACL SETUSER orders -select", "ACL SETUSER orders +select"),
    "client limit": ("CONFIG SET maxclients 1", "CONFIG SET maxclients 100"),
}


def check_move(cluster, obstacle):
    cluster.start()
    old, new, other = cluster.leader_first()
    admin = new.connect()
    connections = [admin, old.connect(), other.connect()]
    admin.call("ACL", "SETUSER", "orders", "on", ">spring", "~*", "+@all")
    cluster.wait_ready()
    # A busy machine must not cause a failover, which gives up the old link.
    proxy = Proxy(cluster, "--node-timeout", "5s", "--timeout", "20s").start()
    client, counts = proxy.connect("orders", "spring"), itertools.count(1)
    client.call("SELECT", 3)

    def is_served_by(node):
        assert client.pipeline(["INCR", "orders:placed"]) == [next(counts)]
        return b"tcp_port:%d" % node.port in client.call("INFO", "server").split()

    def was_refused():
        assert is_served_by(old)
        assert client.call("CLIENT", "ID") == link
        has_rejected = b"rejected_connections:0" not in admin.call("INFO", "stats").split()
        return has_rejected or admin.call("ACL", "LOG")

    wait_for("a link to the leader", lambda: is_served_by(old), MOVE_S)
    link = client.call("CLIENT", "ID")
    create, remove = OBSTACLES[obstacle]
    admin.call(*create.split())
    # A probe between the two leaders would find the old node unavailable, and cause a failover.
    with paused([proxy]):
        # These replies follow those to the probes in flight.
        for connection in connections:
            connection.call("PING")
        wait_for("the transfer", lambda: old.call("RAFT", "TRANSFER", new.id))
        for connection in connections:
            connection.call("DBSIZE")
    wait_for("a refused move", was_refused, MOVE_S)
    for _ in range(20):
        assert was_refused()

    admin.call(*remove.split())
    wait_for("the move", lambda: is_served_by(new), MOVE_S)
    assert is_served_by(new)
    assert client.call("ACL", "WHOAMI") == b"orders"
    listing = ("CLIENT", "LIST", "NODE", "self")
    wait_for("the old link to close", lambda: b"user=orders" not in old.call(*listing))
    assert proxy.metrics()["closed_total"] == 0


@pytest.mark.slow
def test_client_keeps_its_link_until_the_leader_accepts_a_new_one(new_cluster):
    # The proxy waits for seconds before each attempt, so the cases run at the same time.
    with ThreadPoolExecutor(len(OBSTACLES)) as pool:
        moves = {it: pool.submit(check_move, new_cluster(3, LEASES), it) for it in OBSTACLES}
    failures = {obstacle: move.exception() for obstacle, move in moves.items() if move.exception()}
    if failures:
        raise ExceptionGroup(", ".join(failures), list(failures.values()))

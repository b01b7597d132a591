"""A client that has gone takes no job and holds no memory. Its complete commands still run."""

import re
import socket
import ssl
import struct
import time
from contextlib import suppress
from functools import partial

import pytest
import requests
from client_proxy import Proxy
from faults import Network
from harness import (
    HOST,
    HUGE_REQUESTS,
    KIB,
    LATE_ELECTIONS,
    LONG_REQUESTS,
    MIB,
    TIMEOUT_S,
    encode,
    wait_for,
)
from security import CA, install, issue, trusting

REPORT = bytes(100_000)
PAIRS = [("GET", "report"), ("EXPIRE", "report", 3600)] * 200
# The proxy keeps idle sessions in a pool, and each takes a few hundred bytes.
POOL_BYTES = 16 * KIB
# The cluster frees cached replies by itself after two minutes, which must not pass for a release.
RELEASE_S = 90


def reset(client):
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()


def data_bytes(node):
    return node.info()["used_memory_dataset"]


def leave_replies_cached(proxy, node):
    """Return a client that has stopped reading in the middle of a pipeline."""
    client, before = proxy.connect(), data_bytes(node)
    client.sendall(encode(*PAIRS))
    assert [client.read() for _ in range(20)] == [REPORT, 1] * 10
    wait_for("cached replies", lambda: data_bytes(node) > before + 2 * MIB)
    return client


def test_blocking_pop_that_arrives_with_close_notify_takes_no_job(node, tmp_path):
    node.stop()
    ca = issue(tmp_path / "ca.pem", None, CA)
    install(node, issue(tmp_path / "node.pem", ca), ca)
    node.tls = trusting(ca)
    node.start()
    node.wait_healthy()
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = node.tls.wrap_bio(incoming, outgoing, server_hostname=HOST)
    with socket.create_connection((HOST, node.port), TIMEOUT_S) as wire:

        def complete(operation):
            while True:
                with suppress(ssl.SSLWantReadError):
                    return operation()
                wire.sendall(outgoing.read())
                incoming.write(wire.recv(64 * KIB))

        complete(tls.do_handshake)
        tls.write(encode(["PING"]))
        assert complete(tls.read) == b"+PONG\r\n"
        tls.write(encode(["INCR", "workers"], ["BLPOP", "jobs", 0]))
        with suppress(ssl.SSLWantReadError):
            tls.unwrap()
        # Like asyncio, the client keeps the socket open until the server's close_notify arrives.
        wire.sendall(outgoing.read())
        wait_for("the complete command", lambda: node.call("GET", "workers") == b"1")
        node.call("RPUSH", "jobs", "invoice")
        node.call("INCR", "later")
        assert node.call("LRANGE", "jobs", 0, -1) == [b"invoice"]


@pytest.mark.parametrize("route", ["node", "proxy"])
def test_transaction_runs_although_its_client_closes_without_reading(
    new_cluster, node, route
):
    node.call("ACL", "SETUSER", "cron", "on", ">secret", "~*", "+@all")
    server = node if route == "node" else Proxy(new_cluster(0), seeds=[node]).start()
    commands = ["AUTH cron secret", "MULTI", "INCR runs", "RPUSH jobs report", "EXEC"]
    with server.connect() as client:
        client.sendall(encode(*map(str.split, commands)))
    wait_for("the transaction", lambda: node.call("EXISTS", "runs"))
    assert node.pipeline(["GET", "runs"], ["LLEN", "jobs"]) == [b"1", 1]


def test_proxy_releases_the_cached_replies_of_clients_that_exit(new_cluster, new_node):
    node = new_node(LONG_REQUESTS)
    proxy = Proxy(new_cluster(0), seeds=[node]).start()
    node.call("SET", "report", REPORT, "EX", 3600)
    needed = data_bytes(node)
    for client in [leave_replies_cached(proxy, node) for _ in range(3)]:
        client.close()
    wait_for("the release", lambda: data_bytes(node) < needed + POOL_BYTES, RELEASE_S)


@pytest.mark.slow
def test_cached_replies_of_a_killed_proxy_are_freed_without_further_writes(
    new_cluster, new_node
):
    """This takes two idle minutes."""
    node = new_node(LONG_REQUESTS)
    proxy = Proxy(new_cluster(0), seeds=[node]).start()
    node.call("SET", "report", REPORT, "EX", 3600)
    needed = data_bytes(node)
    leave_replies_cached(proxy, node)
    proxy.kill()
    node.kill()
    node.start()
    node.wait_healthy()
    # A proxy that has only lost its link could still ask for them.
    assert data_bytes(node) > needed + MIB
    is_freed = lambda: data_bytes(node) < needed + POOL_BYTES or time.sleep(1)
    wait_for("the end of all retries", is_freed, 120 + TIMEOUT_S)


@pytest.mark.slow
def test_abandoned_uploads_leave_memory_for_another_large_write(new_cluster):
    """Two abandoned writes would fill the budget, as two of 55 MiB do on a node with 1 GiB."""
    settings = (
        HUGE_REQUESTS | LATE_ELECTIONS | {"limits.large_command_memory": 40 * MIB}
    )
    cluster = new_cluster(3, settings)
    # With this delay, the first upload is still in progress when the last command arrives.
    Network(cluster, delay_s=0.004)
    node, *_ = cluster.start().leader_first()
    wait_for("large values", lambda: node.info()["raft_max_value_bytes"] > 8 * MIB)
    operator = node.connect()

    def is_listed(pattern):
        return re.search(
            pattern, operator.call("CLIENT", "LIST", "NODE", "self").decode()
        )

    for number in range(3):
        client = node.connect()
        request = encode(
            ["CLIENT", "SETNAME", "uploader"], ["SET", number, bytes(18 * MIB)]
        )
        client.sendall(request)
        received = rf"name=uploader .* tot-net-in={len(request)} "
        wait_for("the command", partial(is_listed, received))
        reset(client)
        wait_for("the reset", lambda: not is_listed("name=uploader"))
    assert node.call("SET", "invoice", bytes(9 * MIB)) == "OK"


# What a client has sent when it leaves. It reads no reply.
STATES = {
    "silent": b"",
    "partial command": encode(["SET", "partial", REPORT])[:-100],
    "partial large command": encode(["SET", "partial", bytes(9 * MIB)])[:MIB],
    "large command": encode(["SET", "large", bytes(13 * MIB), "XX"]),
    "open transaction": encode(
        ["WATCH", "report"], ["MULTI"], ["SET", "queued", REPORT]
    ),
    "blocked pop": encode(["BLPOP", "jobs", 0], ["ECHO", REPORT]),
    "blocked read": encode(["XREAD", "BLOCK", 0, "STREAMS", "events", "$"]),
    "lock waiter": encode(["ACQUIRE", "lock", "waiter", 0, "PX", 3_600_000]),
    "subscriber": encode(["SUBSCRIBE", "news"], ["PSUBSCRIBE", "news:*"]),
    "watcher": encode(["KWATCH", "report"]),
    "tracking": encode(["HELLO", 3], ["CLIENT", "TRACKING", "ON"], ["GET", "report"]),
    "unread reads": encode(*[("GET", "report")] * 100),
    "unread writes": encode(*PAIRS),
}
IDLE_FIELDS = ["blocked_clients", "upload_bytes", "pubsub_channels", "pubsub_patterns"]


def accounts(node):
    """What the node holds beyond its data. All of it is zero without clients."""
    info, lines = node.info(), node.call("CLIENT", "LIST", "NODE", "self").decode()
    metrics = requests.get(f"{node.url}/metrics", timeout=TIMEOUT_S).text
    return {field: info[field] for field in IDLE_FIELDS} | {
        "watchers": int(re.search(r"(?m)^raftkv_watchers (\d+)", metrics)[1]),
        "connections": lines.count("name=leaver "),
        "buffers": sum(map(int, re.findall(r" (?:omem|multi-mem)=(\d+)", lines))),
        "cached replies": info["client_session_bytes"] // POOL_BYTES,
    }


@pytest.mark.slow
def test_every_account_returns_to_the_data_after_all_clients_have_left(new_cluster):
    cluster = new_cluster(3, LONG_REQUESTS).start()
    proxy = Proxy(cluster).start()
    leader, follower, _ = cluster.leader_first()
    # Each round has its own database, so that its writes are not taken for resends.
    for database in range(2):
        lock = ["ACQUIRE", "lock", "holder", 0, "PX", 3_600_000]
        leader.pipeline(
            ["SELECT", database], ["SET", "report", REPORT, "EX", 3600], lock
        )
    needed = data_bytes(leader)

    def total(field):
        return sum(node.info()[field] for node in cluster.nodes)

    for database, leave in enumerate((reset, lambda client: client.close())):
        clients = []
        for server in (leader, follower, proxy):
            for request in STATES.values():
                clients.append(server.connect())
                clients[-1].pipeline(
                    ["SELECT", database], ["CLIENT", "SETNAME", "leaver"]
                )
                clients[-1].sendall(request)
        wait_for("the waits", lambda: total("blocked_clients") >= 9)
        wait_for("cached replies", lambda: total("client_session_bytes") > 3 * MIB)
        for client in clients:
            leave(client)
        held = {}

        def is_idle(held=held):
            held.clear()
            for node in cluster.nodes:
                excess = {"store": max(data_bytes(node) - needed, 0) // POOL_BYTES}
                held |= {
                    (node, name): it
                    for name, it in (accounts(node) | excess).items()
                    if it
                }
            return not held or time.sleep(0.2)

        with suppress(AssertionError):
            wait_for("empty accounts", is_idle, RELEASE_S)
        assert held == {}, f"round {database}"
        # The next round must not meet anything of this leader's term.
        leader, follower = follower, leader
        leader.lead()
    replies = leader.pipeline(
        ["RPUSH", "jobs", "invoice"], ["DEL", "lock"], ["INCR", "later"]
    )
    assert replies == [1, 1, 1]
    assert sorted(leader.call("KEYS", "*")) == [b"jobs", b"later", b"report"]

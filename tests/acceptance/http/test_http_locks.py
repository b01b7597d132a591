"""Leases and locks over HTTP."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from harness import HOST, TIMEOUT_S, paused, wait_for


def call(node, method, path, **body):
    response = requests.request(method, node.url + path, json=body or None, timeout=TIMEOUT_S)
    reply = response.json()
    return reply if response.ok else (response.status_code, reply["error"]["code"])


def grant(node, ttl_ms=600_000):
    return call(node, "POST", "/leases", ttl_ms=ttl_ms)["id"]


def acquire(node, owner, lease, **options):
    return call(node, "POST", "/locks/jobs/report", owner=owner, lease=lease, **options)


def waiters(node):
    return [it["owner"] for it in call(node, "GET", "/locks/jobs/report")["waiters"]]


def test_lease_holds_its_keys_until_it_ends(node):
    lease = grant(node)
    call(node, "PUT", "/kv/a", value="1", lease=lease)
    call(node, "PUT", f"/kv/b?lease={lease}", value="1")
    call(node, "PUT", f"/kv/c?raw&lease={lease}")
    assert call(node, "POST", f"/leases/{lease}/keepalive") == {"id": lease, "ttl_ms": 600_000}
    shown = call(node, "GET", f"/leases/{lease}")
    assert (shown["granted_ms"], shown["keys"]) == (600_000, ["a", "b", "c"])
    assert call(node, "DELETE", f"/leases/{lease}") == {"id": lease, "deleted_keys": 3}
    for method, path in [("GET", ""), ("DELETE", ""), ("POST", "/keepalive")]:
        assert call(node, method, f"/leases/{lease}{path}") == (404, "no_lease")
    assert call(node, "PUT", "/kv/a", value="1", lease=lease) == (404, "no_lease")
    assert node.call("DBSIZE") == 0


def test_lock_passes_to_its_waiter(node):
    first, second = grant(node), grant(node)
    token = acquire(node, "first", first)["token"]
    assert acquire(node, "first", first)["token"] == token
    assert acquire(node, "second", second) == (423, "locked")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(acquire, node, "second", second, wait_ms=600_000)
        wait_for("the waiter", lambda: waiters(node) == ["second"])
        (shown,) = call(node, "GET", "/locks?prefix=jobs/")["items"]
        assert (shown["owner"], shown["token"], shown["lease"]) == ("first", token, first)
        assert call(node, "DELETE", f"/locks/jobs/report?token={token}")["deleted"]
        assert waiting.result()["token"] > token
    assert acquire(node, "first", first) == (423, "locked")
    stale = call(node, "DELETE", f"/locks/jobs/report?token={token}")
    assert stale == (412, "precondition_failed")
    call(node, "DELETE", f"/leases/{second}")
    assert call(node, "GET", "/locks/jobs/report") == (404, "not_found")


@pytest.mark.parametrize("ttl_ms", [None, 600_000])
def test_lease_that_ends_during_the_wait_gets_the_lock_only_if_it_is_created_again(node, ttl_ms):
    node.call("ACQUIRE", "jobs/report", "holder", 1, "PX", 600_000)
    lease = grant(node)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(acquire, node, "late", lease, wait_ms=600_000, ttl_ms=ttl_ms)
        wait_for("the waiter", lambda: waiters(node))
        node.pipeline(("LEASE", "REVOKE", lease), ("DEL", "jobs/report"))
        assert (waiting.result() == (404, "no_lease")) == (ttl_ms is None)
    assert node.call("GET", "jobs/report") == (ttl_ms and b"late")


@pytest.mark.parametrize("closes_at_once", [False, True])
def test_client_that_has_gone_leaves_the_queue(node, closes_at_once):
    node.call("ACQUIRE", "jobs/report", "holder", 1, "PX", 600_000)
    body = json.dumps({"owner": "gone", "lease": grant(node), "wait_ms": 600_000})
    head = f"POST /locks/jobs/report HTTP/1.1\r\nContent-Length: {len(body)}\r\n\r\n"
    with socket.create_connection((HOST, node.http_port), TIMEOUT_S) as client:
        client.sendall((head + body).encode())
        if not closes_at_once:
            wait_for("the waiter", lambda: waiters(node))
        client.shutdown(socket.SHUT_WR)
        assert client.recv(1000).startswith(b"HTTP/1.1 423")
    assert waiters(node) == []


@pytest.mark.parametrize("event", ["stop", "no quorum"])
def test_waiter_is_sent_to_another_node(new_cluster, event):
    *others, node = new_cluster(3).start().leader_first()
    node.call("ACQUIRE", "jobs/report", "holder", 1, "PX", 600_000)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(acquire, node, "waiter", grant(node), wait_ms=600_000)
        wait_for("the waiter", lambda: node.info()["blocked_clients"])
        if event == "stop":
            node.stop()
        with paused(others):
            assert waiting.result()[0] == 503


def test_mistakes_are_refused(node):
    assert call(node, "POST", "/leases", ttl=5) == (400, "invalid")
    assert call(node, "GET", "/leases/first") == (400, "invalid")
    assert call(node, "GET", "/leasesx") == (404, "no_route")
    assert call(node, "POST", "/locks/k", owner="no lease") == (400, "invalid")
    assert acquire(node, "", grant(node)) == (400, "invalid")
    assert acquire(node, "owner", grant(node), wait_ms=-1) == (400, "invalid")
    assert call(node, "DELETE", "/locks/k") == (400, "invalid")
    assert node.call("DBSIZE") == 0


def test_key_that_is_no_lock_is_shown_and_broken_only_on_request(node):
    token = node.call("SET", "session", "secret", "PX", 600_000, "REV")
    assert call(node, "GET", "/locks")["items"] == []
    assert call(node, "GET", "/locks/session") == (404, "not_found")
    assert call(node, "DELETE", f"/locks/session?token={token}") == (409, "not_a_lock")
    assert call(node, "DELETE", f"/locks/missing?token={token}") == (412, "precondition_failed")
    assert [it["key"] for it in call(node, "GET", "/locks?all=true")["items"]] == ["session"]
    assert call(node, "GET", "/locks/session?all=true")["token"] == token
    assert call(node, "DELETE", f"/locks/session?token={token}&all=true")["deleted"]


def test_listing_has_the_memory_and_the_lease_of_each_key_on_request(node):
    lease = grant(node)
    node.pipeline(("SET", "a", 1, "LEASE", lease), ("RPUSH", "b", *[bytes(99_999)] * 100, *range(50_000)))
    leased, queue = call(node, "GET", "/kv?keys_only&details")["items"]
    assert leased["lease"] == lease and 0 < leased["lease_ttl_ms"] <= 600_000
    assert queue["lease"] is None and "lease_ttl_ms" not in queue
    assert 10_000_000 < queue["memory_bytes"] <= node.info()["used_memory_dataset"]
    assert "memory_bytes" not in call(node, "GET", "/kv")["items"][0]

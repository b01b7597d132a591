"""The Lock and Election services."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from etcd_calls import (
    JSON_PATHS,
    NO_LEASE,
    EtcdError,
    as_json,
    prefix,
    put,
    request_type,
)
from harness import HOST, TIMEOUT_S, wait_for

WAITING_CALLS = ("Lock", "Campaign")


@pytest.fixture
def background(cleanup):
    """Runs a call in a thread, and returns its future. A call ends with the test's server."""
    pool = ThreadPoolExecutor(8)
    cleanup.callback(pool.shutdown, wait=False)
    return pool.submit


def key_of(lease):
    return b"name/%x" % lease


def wait_for_keys(client, *leases):
    expected = sorted(map(key_of, leases))
    wait_for(f"the keys {expected}", lambda: client.keys(b"name/") == expected)


def error_text(call, **fields):
    with pytest.raises(EtcdError) as caught:
        call(**fields)
    return caught.value.args[1]


def test_a_lock_passes_on_in_the_order_of_arrival(server, connect_either, background):
    client = connect_either(server)
    # The keys sort in the opposite order.
    first, second, third = (client.LeaseGrant(ID=it, TTL=3600).ID for it in (0xC, 0xB, 0xA))
    held = client.Lock(name=b"name", lease=first)
    assert held.key == key_of(first) and client.Range(key=held.key).kvs[0].lease == first
    assert client.Lock(name=b"name", lease=first).key == held.key
    next_call = background(connect_either(server).Lock, name=b"name", lease=second)
    wait_for_keys(client, first, second)
    last_call = background(connect_either(server).Lock, name=b"name", lease=third)
    wait_for_keys(client, first, second, third)
    assert not next_call.done()

    released = client.Unlock(key=held.key).header.revision
    held = next_call.result(TIMEOUT_S)
    assert held.key == key_of(second) and held.header.revision >= released
    assert not last_call.done()
    client.LeaseRevoke(ID=second)
    assert last_call.result(TIMEOUT_S).key == key_of(third)
    client.Unlock(key=b"name/missing")


@pytest.mark.parametrize("call", WAITING_CALLS)
def test_leases_that_are_unknown_or_left_out(server, connect, call):
    client = connect(server)
    assert error_text(getattr(client, call), name=b"name", lease=404) == NO_LEASE[1]
    assert client.keys(b"name/") == []
    client.call(call, name=b"name")
    (kv,) = client.Range(**prefix(b"name/")).kvs
    assert kv.key == key_of(kv.lease) and client.LeaseTimeToLive(ID=kv.lease).grantedTTL == 60


@pytest.mark.parametrize("call", WAITING_CALLS)
def test_a_waiter_whose_lease_has_ended_does_not_win(server, connect, call):
    """Jepsen found that etcd 3.4.3 told such a waiter that it had the lock."""
    client = connect(server)
    holder, waiter, last = client.lease(), client.lease(), client.lease()
    client.call(call, name=b"name", lease=holder)
    waiting = client.begin(call, name=b"name", lease=waiter)
    wait_for_keys(client, holder, waiter)
    last_waiting = client.begin(call, name=b"name", lease=last)
    wait_for_keys(client, holder, waiter, last)
    client.LeaseRevoke(ID=waiter)
    # The last waiter has lost its predecessor, but the lock is still held.
    wait_for_keys(client, holder, last)
    assert not last_waiting.done()
    released = client.LeaseRevoke(ID=holder).header.revision
    assert waiting.exception() and "DEADLINE" not in waiting.code().name
    response = last_waiting.result()
    assert call == "Campaign" or response.header.revision >= released


@pytest.mark.parametrize("call", WAITING_CALLS)
def test_a_waiter_that_leaves_has_no_key(server, connect, call):
    client = connect(server)
    holder, lease = client.lease(), client.lease()
    client.call(call, name=b"name", lease=holder)
    request = {"name": b"name", "lease": lease}

    def cancel():
        return client.begin(call, **request).cancel

    def disconnect():
        other = connect(server)
        waiting = other.begin(call, **request)
        return lambda: (other.close(), waiting.exception())

    def disconnect_json():
        body = json.dumps(as_json(request_type(call)(**request)))
        head = f"POST /v3/{JSON_PATHS[call]} HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {len(body)}"
        connection = client.enter_context(socket.create_connection((HOST, server.http_port)))
        connection.sendall(f"{head}\r\n\r\n{body}".encode())
        return connection.close

    for begin in (cancel, disconnect, disconnect_json):
        leave = begin()
        wait_for_keys(client, holder, lease)
        leave()
        wait_for_keys(client, holder)
    assert client.LeaseTimeToLive(ID=lease).TTL > 0


def test_an_election(server, connect_either, background):
    client = connect_either(server)
    assert error_text(client.Leader, name=b"name") == "election: no leader"
    first, second = client.lease(), client.lease()
    leader = client.Campaign(name=b"name", lease=first, value=b"one").leader
    kv = client.Leader(name=b"name").kv
    assert (leader.name, leader.key, leader.lease) == (b"name", key_of(first), first)
    assert (kv.key, kv.value, kv.create_revision) == (leader.key, b"one", leader.rev)
    observer = connect_either(server).open("Observe", name=b"name")
    assert observer.read().kv == kv

    campaign = background(connect_either(server).Campaign, name=b"name", lease=second, value=b"two")
    wait_for_keys(client, first, second)
    client.Proclaim(leader=leader, value=b"news")
    assert observer.read().kv.value == b"news" and not campaign.done()
    assert client.Leader(name=b"name").kv.lease == first

    client.Resign(leader=leader)
    successor = campaign.result(TIMEOUT_S).leader
    assert observer.read().kv.value == b"two"
    assert error_text(client.Proclaim, leader=leader, value=b"late") == "election: not leader"
    # The revision tells a former term from the current one.
    client.Resign(leader={"name": b"name", "key": successor.key, "rev": leader.rev, "lease": second})
    assert client.Leader(name=b"name").kv.value == b"two"
    for call in (client.Proclaim, client.Resign):
        assert error_text(call) == '"leader" field must be provided'

    # A leader that campaigns again changes its value.
    assert client.Campaign(name=b"name", lease=second, value=b"again").leader == successor
    assert observer.read().kv.value == b"again"


def test_a_lock_excludes_clients_of_all_nodes(trio, connect):
    def increment(client):
        lease = client.lease()
        for _ in range(15):
            key = client.Lock(name=b"counter-lock", lease=lease).key
            count = int(client.get(b"counter") or 0)
            is_held = {"key": key, "target": "CREATE", "result": "GREATER"}
            assert client.Txn(compare=[is_held], success=[put(b"counter", b"%d" % (count + 1))]).succeeded
            client.Unlock(key=key)

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(increment, map(connect, trio * 2)))
    assert connect(trio[0]).get(b"counter") == b"90"

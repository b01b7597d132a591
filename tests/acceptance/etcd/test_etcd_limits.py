"""Large ranges and leases, invalid input, and the memory limit."""

import itertools
import random
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import requests
from etcd_calls import (
    COMPACTED,
    DELETE,
    EVERYTHING,
    NO_LEASE,
    EtcdError,
    prefix,
    put,
    refused,
)
from grpc import StatusCode
from harness import KIB, LONG_REQUESTS, MIB, TIMEOUT_S, wait_for

NO_SPACE = StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"


def numbered(count):
    return [b"key/%06d" % number for number in range(count)]


@pytest.mark.slow
def test_a_large_range_is_read_at_one_revision(new_node, connect):
    node, keys, stop = new_node(LONG_REQUESTS), numbered(100_000), threading.Event()
    client, writer = connect(node), connect(node)
    client.put_all(keys, b"value")
    writer.put_all([keys[0], keys[-1]])

    def write_and_compact():
        while not stop.is_set():
            revision = writer.Txn(success=[put(keys[0]), put(keys[-1])]).header.revision
            writer.Compact(revision=revision)

    with ThreadPoolExecutor(1) as pool:
        writes = pool.submit(write_and_compact)
        try:
            responses = [client.Range(**EVERYTHING) for _ in range(3)]
        finally:
            stop.set()
        writes.result()
    for response in responses:
        assert [kv.key for kv in response.kvs] == keys and response.count == len(keys)
        assert response.kvs[0].mod_revision == response.kvs[-1].mod_revision == response.header.revision

    # Kubernetes reads pages at the revision of the first, whatever happens meanwhile.
    revision, stream = client.revision(), client.watch(**EVERYTHING)
    assert client.DeleteRange(**EVERYTHING).deleted == len(keys)
    assert [(it.kv.key, it.kv.mod_revision) for it in stream.read().events] == [
        (key, revision + 1) for key in keys
    ]
    for first in range(0, len(keys), 10_000):
        page = client.Range(key=keys[first], range_end=b"\0", limit=10_000, revision=revision)
        assert [kv.key for kv in page.kvs] == keys[first : first + 10_000]
        assert (page.count, page.more) == (len(keys) - first, first < 90_000)


def test_a_range_of_many_pages_is_sorted_as_a_whole(server, connect):
    client, keys = connect(server), numbered(6000)
    order = random.Random(1).sample(range(len(keys)), len(keys))
    values = {key: (b"%06d" % rank).ljust(KIB) for key, rank in zip(keys, order, strict=True)}
    for first in range(0, len(keys), 100):
        client.Txn(success=[put(key, values[key]) for key in keys[first : first + 100]])
    for target, ascending in (("KEY", keys), ("VALUE", sorted(keys, key=values.get))):
        for direction, limit in itertools.product(("ASCEND", "DESCEND"), (0, 1, 4000)):
            expected = ascending[:: 1 if direction == "ASCEND" else -1][: limit or None]
            options = {"sort_target": target, "sort_order": direction, "limit": limit}
            response = client.Range(**EVERYTHING, **options, keys_only=True)
            assert [(kv.key, kv.value) for kv in response.kvs] == [(key, b"") for key in expected]
            assert (response.count, response.more) == (len(keys), limit > 0)
    # Only the last pages have a key that passes the filter.
    newest = client.Range(**EVERYTHING, min_mod_revision=client.revision(), limit=10)
    assert [kv.key for kv in newest.kvs] == keys[-100:-90] and newest.more


def test_deeply_nested_transactions_are_refused(node, connect_either):
    def nest(depth):
        operation = put(b"k")
        for _ in range(depth):
            operation = {"request_txn": {"success": [operation]}}
        return operation["request_txn"]

    client = connect_either(node)
    assert client.Txn(**nest(32)).header.revision == 2
    with refused(StatusCode.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"):
        client.Txn(**nest(34))
    # This request is within protobuf's limit on depth, but its response would not be.
    with pytest.raises(EtcdError, match="INVALID_ARGUMENT"):
        client.Txn(**nest(49))
    assert client.revision() == 2


def attach(client, keys, ttl_s):
    """Return a lease that has all the keys, and the revision of the last put."""
    lease = client.lease(ttl_s)
    try:
        for first in range(0, len(keys), 128):
            client.LeaseKeepAlive(ID=lease)
            response = client.Txn(success=[put(key, lease=lease) for key in keys[first : first + 128]])
    except EtcdError as error:
        # The machine is too slow for this TTL.
        assert error.args == NO_LEASE
        return attach(client, keys, 2 * ttl_s)
    return lease, response.header.revision


@pytest.mark.parametrize("end", ["revocation", "expiry"])
def test_a_lease_with_many_keys_ends_in_one_revision(server, connect, end):
    client, keys = connect(server), numbered(20_000)
    lease, revision = attach(client, keys, 2 if end == "expiry" else 3600)
    stream = client.watch(**EVERYTHING, start_revision=revision + 1)
    if end == "revocation":
        assert sorted(client.LeaseTimeToLive(ID=lease, keys=True).keys) == keys
        assert client.LeaseRevoke(ID=lease).header.revision == revision + 1
    events = [(it.type, it.kv.key, it.kv.mod_revision) for it in stream.read().events]
    assert events == [(DELETE, key, revision + 1) for key in keys]
    remaining = client.Range(**EVERYTHING)
    assert (remaining.count, remaining.header.revision) == (0, revision + 1)
    assert client.LeaseKeepAlive(ID=lease).TTL == 0 and client.LeaseTimeToLive(ID=lease).TTL == -1


def test_long_lists_of_leases_are_read_in_pages(node, connect, connect_either):
    writer, client, keys = connect(node), connect_either(node), numbered(5000)
    ids = [number for number in range(-2500, 2500) if number]
    for call in [writer.begin("LeaseGrant", ID=it, TTL=3600) for it in ids]:
        call.result()
    writer.put_all(keys, lease=1)
    writer.put_all([b"other"], lease=2)
    assert sorted(it.ID for it in client.LeaseLeases().leases) == ids
    lease = client.LeaseTimeToLive(ID=1, keys=True)
    assert (lease.keys, lease.ID, lease.grantedTTL) == (keys, 1, 3600)
    statistics = node.call("INFO", "commandstats").decode()
    assert all(int(re.search(rf"etcd\|{name}:calls=(\d+)", statistics)[1]) > 1 for name in ("leases", "ttl"))


def test_one_stream_renews_many_leases(server, connect):
    client = connect(server)
    ttls = {client.lease(ttl_s): ttl_s for ttl_s in range(1000, 1300)} | {404: 0}
    assert len(ttls) == 301 and min(ttls) > 0
    stream = client.open("LeaseKeepAlive", ID=404)
    for lease in ttls:
        stream.send(ID=lease)
    stream.half_close()
    assert [(it.ID, it.TTL) for it in iter(stream.read, None)] == [(404, 0), *ttls.items()]


def test_invalid_calls_leave_the_connection_usable(server, connect):
    client = connect(server)

    def code_of(path, message):
        with pytest.raises(grpc.RpcError) as caught:
            client.channel.unary_unary(path)(message, TIMEOUT_S)
        return caught.value.code()

    assert code_of("/etcdserverpb.KV/Missing", b"") == StatusCode.UNIMPLEMENTED
    assert code_of("/missing.Service/Range", b"") == StatusCode.UNIMPLEMENTED
    assert code_of("/etcdserverpb.KV/Put", b"\x0a\x7ftruncated") == StatusCode.INVALID_ARGUMENT
    for size in (3 * MIB, 20 * MIB):
        with pytest.raises(EtcdError) as caught:
            client.Put(key=b"k", value=bytes(size))
        assert caught.value.args[0] == StatusCode.RESOURCE_EXHAUSTED
    for option in ("sort_order", "sort_target"):
        with refused(StatusCode.INVALID_ARGUMENT, "etcdserver: invalid sort option"):
            client.Range(key=b"k", **{option: 9})
    assert client.Put(key=b"k").header.revision == 2


def test_the_forms_of_json_that_clients_send(server):
    def post(path, body):
        return requests.post(f"{server.url}/v3/{path}", body, timeout=TIMEOUT_S)

    assert post("lease/grant", '{"ID": "7", "TTL": 3600}').json()["ID"] == "7"
    assert post("kv/put", '{"key": "YQ==", "value": "/w==", "lease": 7}').ok
    assert post("kv/put", '{"key": "Yg==", "value": null, "unknown": [{"a": 1}]}').ok
    for options in (
        '"range_end": "AA==", "sort_order": "DESCEND", "limit": "1"',
        '"rangeEnd": "AA==", "sortOrder": 2, "limit": 1',
    ):
        response = post("kv/range", f'{{"key": "AA==", {options}}}').json()
        assert [kv["key"] for kv in response["kvs"]] == ["Yg=="] and response["more"] is True
    assert post("kv/lease/timetolive", '{"ID": 7, "keys": true}').json()["keys"] == ["YQ=="]
    assert post("kv/lease/leases", "").json()["leases"] == [{"ID": "7"}]
    assert post("kv/lease/revoke", '{"ID": 7}').ok
    for body in ("{", "[]", '{"key": "not base64!"}', '{"key": 1}', '{"key": "YQ==", "lease": "x"}'):
        response = post("kv/put", body)
        assert (response.status_code, response.json()["code"]) == (400, 3), body
    assert post("kv/missing", "{}").status_code == 404
    assert not requests.get(f"{server.url}/v3/kv/put", timeout=TIMEOUT_S).ok


def fill(client, **fields):
    """Put new keys until the store is full, even for small values."""
    names = (b"data/%d" % number for number in itertools.count())
    for size in (64 * KIB, 4 * KIB):
        with refused(*NO_SPACE):
            for key in itertools.islice(names, 1000):
                client.Put(key=key, value=bytes(size), **fields)


def succeeds(call, **fields):
    try:
        return call(**fields)
    except EtcdError as error:
        assert error.args == NO_SPACE


def test_at_the_memory_limit(new_node, connect_either):
    node = new_node({"limits.max_memory": 4 * MIB})
    client = connect_either(node)
    old_lease = client.lease()
    fill(client)
    assert node.info()["used_memory_dataset"] > 3 * MIB
    large = {"key": b"large", "value": bytes(256 * KIB)}
    for call, fields in (("Put", large), ("Put", large | {"lease": old_lease})):
        with refused(*NO_SPACE):
            client.call(call, **fields)
    with refused(*NO_SPACE):
        client.Txn(success=[{"request_txn": {"success": [put(**large)]}}])

    assert client.LeaseKeepAlive(ID=old_lease).TTL > 0
    assert client.Txn(success=[{"request_range": {"key": b"data/0"}}]).succeeded
    # This is how Go's package `concurrency` takes a lock.
    lease, is_new = client.lease(), {"key": b"mutex/1", "target": "CREATE"}
    owner = {"request_range": prefix(b"mutex/") | {"sort_target": "CREATE", "limit": 1}}
    assert client.Txn(compare=[is_new], success=[put(b"mutex/1", lease=lease), owner]).succeeded
    client.Unlock(key=client.Lock(name=b"lock", lease=lease).key)
    client.Campaign(name=b"election", lease=lease, value=b"host-1")
    client.LeaseRevoke(ID=lease)

    delete = {"request_delete_range": {"key": b"data/0"}}
    assert client.Txn(success=[delete]).responses[0].response_delete_range.deleted == 1
    revision = client.DeleteRange(**prefix(b"data/")).header.revision
    try:
        client.Compact(revision=revision)
    except EtcdError as error:
        # The leader has compacted by itself.
        assert error.args == COMPACTED
    wait_for("free memory", lambda: succeeds(client.Put, **large))


def test_redis_and_etcd_share_the_memory_limit(new_node, connect):
    node = new_node({"limits.max_memory": 4 * MIB})
    client = connect(node)
    node.call("SET", "large", bytes(3 * MIB))
    fill(client)
    assert len(client.keys(b"data/")) < 60
    assert node.pipeline(["SET", "other", bytes(256 * KIB)])[0].code == "OOM"


@pytest.mark.slow
def test_a_client_that_never_compacts_does_not_fill_the_store(new_node, connect):
    node = new_node({"limits.max_memory": 16 * MIB})
    client, queue = connect(node), node.connect()
    client.Put(key=b"kept", value=b"old")
    for number in range(3000):
        revision = client.Put(key=b"k", value=bytes(16 * KIB)).header.revision
        if number == 100:
            assert client.get(b"kept", revision=2) == b"old", "memory allows this history"
        if number % 10 == 0:
            assert queue.pipeline(["LPUSH", "jobs", 1], ["RPOP", "jobs"]) == [1, b"1"]
    with refused(*COMPACTED):
        client.Range(key=b"k", revision=3)
    (kv,) = client.Range(key=b"k").kvs
    assert (kv.create_revision, kv.mod_revision, kv.version) == (3, revision, 3000)
    assert client.get(b"kept") == b"old"

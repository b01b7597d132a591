"""Hash fields expire at the same time on every node. Deadlines and libraries are durable."""

import time

import pytest
from harness import KIB, encode, wait_for
from keyspace import HOUR_MS, field_deadlines, pairs, replace_leader, run, select


def memory(node):
    return node.info()["used_memory_dataset"]


def with_fields(fields):
    return ["FIELDS", len(fields), *fields]


def scan(connection, key):
    cursor = 0
    while cursor != b"0":
        cursor, items = connection.call("HSCAN", key, cursor, "COUNT", 1000)
        yield from items


def test_fields_that_expire_together_vanish_at_once(trio):
    leader, follower, _ = trio
    leader.call("HSET", "hash", "kept", 1)
    before, fields = memory(leader), range(20_000)
    follower.call("HSET", "hash", *(word for field in fields for word in (field, "v")))
    # One command gives all fields the same deadline, however long it takes.
    assert follower.call("HPEXPIRE", "hash", 1000, *with_fields(fields)) == [1] * len(fields)

    def expired():
        length = follower.call("HLEN", "hash")
        assert length in (1, 1 + len(fields))
        return length == 1

    wait_for("the deadline", expired)
    reads = {
        "HLEN hash": 1,
        "HGET hash 19999": None,
        "HEXISTS hash 9999": 0,
        "HTTL hash FIELDS 2 9999 kept": [-2, -1],
        "HGETALL hash": [b"kept", b"1"],
        "HRANDFIELD hash": b"kept",
        "HRANDFIELD hash 5": [b"kept"],
        "HRANDFIELD hash -3": [b"kept"] * 3,
    }
    # Removal takes many log entries, so these reads run while expired fields are still stored.
    connections = [node.connect() for node in trio]
    for connection in connections:
        connection.sendall(encode(*map(str.split, reads)))
    for connection in connections:
        assert {line: connection.read() for line in reads} == reads
        assert list(scan(connection, "hash")) == [b"kept", b"1"]
    assert run(follower, ["HSETNX", "hash", 9999, 1], ["HINCRBY", "hash", 9998, 5]) == [1, 5]
    for node in trio:
        wait_for(f"{node} to free the fields", lambda node=node: memory(node) < before + KIB)
        assert pairs(node.call("HGETALL", "hash")) == {b"kept": b"1", b"9999": b"1", b"9998": b"5"}
        assert node.info()["raft_diverging_peers"] == 0


def test_relative_ttls(trio):
    trio[1].call("HSET", "hash", "a", 1, "b", 2)
    trio[1].call("HEXPIRE", "hash", 3600, "FIELDS", 1, "a")
    trio[1].call("HPEXPIRE", "hash", HOUR_MS, "FIELDS", 1, "b")
    now = time.time()
    expected = {"HTTL": 3600, "HPTTL": HOUR_MS, "HEXPIRETIME": now + 3600}
    for name, value in expected.items():
        times = trio[2].call(name, "hash", "FIELDS", 2, "a", "b")
        assert times == pytest.approx([value] * 2, abs=30_000 if name == "HPTTL" else 30)


@pytest.mark.parametrize(
    ("command", "database", "key"),
    [
        ("PING", 0, "hash"),
        ("RENAME hash other", 0, "other"),
        ("COPY hash other DB 2", 2, "other"),
        ("MOVE hash 3", 3, "hash"),
        ("SWAPDB 0 4", 4, "hash"),
    ],
)
def test_expiry_follows_the_key_and_is_announced(trio, command, database, key):
    trio[2].call("CONFIG", "SET", "notify-keyspace-events", "Khg")
    with trio[2].connect() as subscriber, select(trio[1], database) as target:
        subscriber.call("SUBSCRIBE", f"__keyspace@{database}__:{key}")
        setup = ["HSET hash a 1", "HPEXPIRE hash 100 FIELDS 1 a", command]
        run(trio[1], ["MULTI"], *map(str.split, setup), ["EXEC"])
        # No command reads the hash before it is deleted.
        events = list(iter(lambda: subscriber.read()[2], b"del"))
        assert events[-1] == b"hexpired"
        assert target.call("DBSIZE") == 0


def test_deadlines_and_libraries_are_durable(new_cluster, tmp_path):
    cluster = new_cluster(3).start()
    gateway = cluster.leader_first()[1]
    code = "redis.register_function('incr', function(keys) return redis.call('INCR', keys[1]) end)"
    gateway.call("FUNCTION", "LOAD", f"#!lua name=counters\n{code}")
    gateway.call("FLUSHALL")
    libraries = gateway.call("FUNCTION", "LIST", "WITHCODE")
    deadlines = {b"%d" % number: 4 * 10**12 + number for number in range(300)}
    with select(gateway, 5) as connection:
        connection.call("HSET", "hash", "kept", 1)
        for field, deadline in deadlines.items():
            expire = ["HPEXPIREAT", "hash", deadline, "FIELDS", 1, field]
            run(connection, ["HSET", "hash", field, 1], expire)

    def check(*nodes):
        for node in nodes:
            with select(node, 5) as connection:
                assert field_deadlines(connection, "hash") == deadlines
                assert connection.call("FUNCTION", "LIST", "WITHCODE") == libraries
                assert connection.call("FCALL", "incr", 1, "n") == int(connection.call("GET", "n"))

    replace_leader(cluster, gateway)
    check(*cluster.nodes)
    # This field expires after the snapshots were taken.
    run(gateway, ["HSET", "brief", "a", 1], ["HPEXPIRE", "brief", 1500, "FIELDS", 1, "a"])
    for node in cluster.nodes:
        node.save()
    gateway.back_up(tmp_path / "backup")
    cluster.kill()
    (restored,) = new_cluster(1).nodes
    restored.restore(tmp_path / "backup")
    restored.start()
    cluster.start()
    restored.wait_healthy()
    check(*cluster.nodes, restored)
    for node in (gateway, restored):
        wait_for(f"the hash to expire on {node}", lambda node=node: node.call("DBSIZE") == 0)

"""Numbered databases are isolated, pub/sub spans the cluster, and any node can act as a primary."""

from itertools import product

import pytest
from harness import ReplyError, paused, wait_for
from keyspace import (
    HOUR_MS,
    TYPES,
    block,
    dump,
    fill,
    next_change,
    pairs,
    read,
    run,
    select,
)

WORKLOAD = """
    DBSIZE; RANDOMKEY; KEYS *; EXISTS a hash; MGET a b; TYPE list; PTTL a; DEL a set
    SET a 1 NX; RANDOMKEY; INCR a; APPEND a 0; SETBIT b 1 1; MSET c 1 d 2; MSETNX e 1 f 2
    CAS c 1 2; CAD c 2; DELEX d IFEQ 2; GETDEL e; RENAME f g; COPY g h; EXPIRE h 1000
    HSET hash f v; HGETALL hash; HSCAN hash 0; RPUSH list 3 1 2; SORT list STORE sorted
    LMOVE list moved LEFT LEFT; BLPOP list 0; SADD set x; SUNIONSTORE union set
    ZADD zset 1 x; ZUNIONSTORE sum 2 zset set; XADD stream 1-1 f v; XREAD STREAMS stream 0
    MULTI; INCR a; LLEN list; EXEC; TXN IF MISSING i THEN 2 INCR a
    EVAL return(redis.call('INCR','a')) 0; EVAL_RO return(redis.call('GET','a')) 0
    KEYS *; SCAN 0 COUNT 100; SCAN 0 COUNT 100 TYPE list; DBSIZE; UNLINK a; FLUSHDB; DBSIZE
"""


@pytest.mark.parametrize("database", [0, 15])
def test_commands_see_and_change_only_their_database(trio, database):
    node = trio[1]
    commands = [part.split() for line in WORKLOAD.strip().splitlines() for part in line.split(";")]
    expected = run(node, *commands)
    for other in {0, 1, 2, 15} - {database}:
        connection = select(node, other)
        run(connection, *(["SET", key, 100] for key in "abcdefghi"))
        for kind in TYPES:
            fill(connection, kind, kind, 30)
    before = dump(node)
    assert run(select(node, database), *commands) == expected
    assert dump(trio[2]) == before


def test_key_that_looks_like_an_internal_prefix_stays_in_database_0(trio):
    zero, one = select(trio[1], 0), select(trio[1], 1)
    keys = [b"\xff" * 8 + bytes([space]) + b"key" for space in range(24)]
    one.call("SET", "key", "one")
    run(zero, *(["SET", key, "zero"] for key in keys))
    assert sorted(zero.call("KEYS", "*")) == keys
    assert "zero" not in str(one.call("KRANGE", "", "", "VALUES"))
    assert "one'" not in str(zero.call("KRANGE", "", "", "VALUES"))
    zero.call("FLUSHDB")
    assert dump(trio[2]) == {(1, b"key"): (b"one", False)}


@pytest.mark.parametrize("kind", TYPES)
def test_move_and_copy_keep_value_and_ttl(trio, kind):
    node = trio[1]
    fill(node, kind, "key")
    value = read(node, "key")
    node.call("PEXPIRE", "key", HOUR_MS)
    assert run(node, ["COPY", "key", "key", "DB", 1], ["MOVE", "key", 1]) == [1, 0]
    assert run(node, ["MOVE", "key", 2], ["FLUSHDB"]) == [1, "OK"]
    assert dump(node) == {(1, b"key"): (value, True), (2, b"key"): (value, True)}
    info = node.info()
    assert "db0" not in info
    assert info["db2"].startswith("keys=1,expires=1")


@pytest.mark.parametrize(("source", "other"), [(0, 1), (1, 0), (15, 2)])
def test_lease_follows_a_value_that_is_copied_or_moved(trio, source, other):
    here, there = select(trio[1], source), select(trio[1], other)
    # Each command, and the keys that are attached to the lease of `key` afterwards.
    cases = {
        "RENAME key taken": {(source, b"taken")},
        "RENAMENX key new": {(source, b"new")},
        "RENAMENX key taken": {(source, b"key")},
        f"MOVE key {other}": {(other, b"key")},
        "COPY key new": {(source, b"key"), (source, b"new")},
        "COPY key taken REPLACE": {(source, b"key"), (source, b"taken")},
        f"COPY key key DB {other}": {(source, b"key"), (other, b"key")},
        f"COPY key new DB {other}": {(source, b"key"), (other, b"new")},
        f"COPY key taken DB {other}": {(source, b"key")},
        f"COPY key taken DB {other} REPLACE": {(source, b"key"), (other, b"taken")},
    }

    def keys():
        connections = {source: here, other: there}
        return {(db, key) for db, it in connections.items() for key in it.call("KEYS", "*")}

    for (command, attached), kind in product(cases.items(), TYPES):
        lease, unrelated = run(here, *[["LEASE", "GRANT", HOUR_MS]] * 2)
        for connection in (here, there):
            connection.call("SET", "taken", 1, "LEASE", unrelated)
        fill(here, kind, "key", 3)
        run(here, ["LEASE", "ATTACH", lease, "key"], command.split())
        here.call("LEASE", "REVOKE", unrelated)
        assert keys() == attached, (command, kind)
        assert here.call("LEASE", "REVOKE", lease) == len(attached), (command, kind)
        assert not keys(), (command, kind)


@pytest.mark.parametrize(("first", "second"), [(0, 1), (15, 2)])
def test_swapdb_exchanges_values_ttls_and_leases(trio, first, second):
    left, right = select(trio[1], first), select(trio[1], second)
    lease = left.call("LEASE", "GRANT", HOUR_MS)
    for kind, other in zip(TYPES, [*TYPES][1:] + [*TYPES][:1]):
        fill(left, kind, f"both:{kind}")
        fill(right, other, f"both:{kind}")
        fill(left, kind, f"left:{kind}")
        left.call("PEXPIRE", f"left:{kind}", HOUR_MS)
        right.call("LEASE", "ATTACH", lease, f"both:{kind}")
    run(left, ["SET", "", "empty"], ["SET", b"\xff" * 9, "marked"])
    select(trio[1], 7).call("SET", "bystander", 1)
    moved = {first: second, second: first}
    swapped = {(moved.get(db, db), key): value for (db, key), value in dump(trio[1]).items()}
    assert left.call("SWAPDB", first, second) == "OK"
    assert dump(trio[2]) == swapped
    assert left.call("LEASE", "REVOKE", lease) == len(TYPES)
    assert dump(trio[0]) == {key: value for key, value in swapped.items() if key[0] != first}


def test_swapdb_merges_interleaved_keys_of_any_size(trio):
    for database, step in [(0, 2), (1, 3)]:
        client = select(trio[1], database)
        for n in range(0, 300, step):
            client.call("SET", f"key:{n:03}", f"{database}:{n}" * (9000 if n % 7 == 0 else 1))
    swapped = {(1 - db, key): value for (db, key), value in dump(trio[1]).items()}
    assert trio[1].call("SWAPDB", 0, 1) == "OK"
    assert dump(trio[2]) == swapped


def test_swapdb_of_many_keys_is_atomic(trio):
    trio[1].fill(20_000, b"v")
    reader = select(trio[2], 1)
    with trio[1].connect() as swapper:
        swapper.sendall(b"SWAPDB 0 1\r\n")
        assert wait_for("the swap", lambda: reader.call("DBSIZE")) == 20_000
        assert swapper.read() == "OK"
    assert trio[0].call("DBSIZE") == 0


def test_observers_see_swapdb(trio):
    node = trio[1]
    node.call("CONFIG", "SET", "notify-keyspace-events", "KAn")
    node.call("RPUSH", "list", "swapped")
    select(node, 1).call("SET", "gone", 1)
    transaction, watcher = select(node, 1), select(node, 1)
    transaction.call("WATCH", "gone")
    watcher.call("KWATCH", "")
    blocked = block(node, "BLPOP list 0", database=1)
    with node.connect() as subscriber:
        subscriber.call("PSUBSCRIBE", "__keyspace@*")
        node.call("SWAPDB", 0, 1)
        assert subscriber.read()[2:] == [b"__keyspace@1__:list", b"lpop"]
    assert blocked.read() == [b"list", b"swapped"]
    assert run(transaction, ["MULTI"], ["PING"], ["EXEC"])[-1] is None
    changes = [next_change(watcher)[2::2] for _ in range(2)]
    assert changes == [[b"del", b"gone"], [b"update", b"list"]]


@pytest.mark.parametrize("kind", TYPES)
def test_new_event_is_emitted_once_per_created_key(trio, kind):
    node = trio[1]
    node.call("CONFIG", "SET", "notify-keyspace-events", "En")
    with node.connect() as subscriber:
        subscriber.call("SUBSCRIBE", "__keyevent@0__:new")
        fill(node, kind, "first", 3)
        run(node, ["RENAME", "first", "second"], ["SET", "second", 1], ["INCR", "third"])
        assert [subscriber.read()[2] for _ in range(3)] == [b"first", b"second", b"third"]


def test_scope_of_select(trio):
    connection = select(trio[1], 1)
    with pytest.raises(ReplyError, match="out of range"):
        connection.call("SELECT", 16)
    connection.call("EVAL", "redis.call('SELECT', 2) redis.call('INCR', 'script')", 0)
    connection.call("SESSION", "DO", connection.call("SESSION", "OPEN"), 1, 1, "INCR", "session")
    run(connection, ["MULTI"], ["INCR", "a"], ["SELECT", 3], ["INCR", "b"], ["EXEC"])
    run(connection, ["INCR", "c"], ["RESET"], ["INCR", "d"])
    databases = {key.decode(): database for database, key in dump(trio[2])}
    assert databases == {"script": 2, "session": 1, "a": 1, "b": 3, "c": 3, "d": 0}
    connection.call("FLUSHALL")
    assert not dump(trio[2])


def test_ttls_and_leases_delete_only_their_own_key(trio):
    zero, one, two = (select(trio[1], database) for database in range(3))
    lease = zero.call("LEASE", "GRANT", HOUR_MS)
    zero.call("SET", "key", 0)
    one.call("SET", "key", 1, "LEASE", lease)
    two.call("SET", "key", 2, "PX", 10)
    zero.call("LEASE", "REVOKE", lease)
    wait_for("the expiry", lambda: two.call("DBSIZE") == 0)
    assert set(dump(trio[2])) == {(0, b"key")}


def test_observers_ignore_other_databases(trio):
    node = trio[1]
    node.call("CONFIG", "SET", "notify-keyspace-events", "KA")
    writer, transaction, watcher = (select(node, 1) for _ in range(3))
    writer.call("SET", "key", 0)
    transaction.call("WATCH", "key")
    watcher.call("KWATCH", "")
    blocked = block(node, "BLPOP list 0", database=1)
    with node.connect() as subscriber:
        subscriber.call("PSUBSCRIBE", "__keyspace@1__:*")
        for other in (0, 2):
            run(select(node, other), ["SET", "key", 1], ["RPUSH", "list", "other"], ["FLUSHDB"])
        assert run(transaction, ["MULTI"], ["SET", "own", 1], ["EXEC"])[-1] == ["OK"]
        assert subscriber.read()[2:] == [b"__keyspace@1__:own", b"set"]
    assert next_change(watcher)[4] == b"own"
    run(node, ["RPUSH", "list", "moved"], ["MOVE", "list", 1])
    assert blocked.read() == [b"list", b"moved"]


@pytest.mark.parametrize(("prefix", "shard"), [("", ""), ("S", "SHARD")])
def test_pubsub_covers_the_cluster(trio, prefix, shard):
    subscribers = [node.connect() for node in trio]
    for number, subscriber in enumerate(subscribers):
        run(subscriber, [f"{prefix}SUBSCRIBE", "all"], [f"{prefix}SUBSCRIBE", f"own{number}"])
    count = ["PUBSUB", f"{shard}NUMSUB", "all", "own1", "none"]
    for node in trio:
        assert pairs(node.call(*count)) == {b"all": 3, b"own1": 1, b"none": 0}
        channels = node.call("PUBSUB", f"{shard}CHANNELS")
        assert sorted(channels) == [b"all", b"own0", b"own1", b"own2"]
        assert node.call("PUBSUB", f"{shard}CHANNELS", "*2") == [b"own2"]
    # Shard channels and ordinary channels have separate names.
    assert trio[1].call("PUBSUB", "CHANNELS" if shard else "SHARDCHANNELS") == []
    trio[1].call("PUBLISH" if shard else "SPUBLISH", "all", "other")
    select(trio[1], 5).call(f"{prefix}PUBLISH", "all", "hello")
    for subscriber in subscribers:
        assert subscriber.read() == [f"{prefix.lower()}message".encode(), b"all", b"hello"]
        subscriber.close()
    wait_for("the counts to drop", lambda: trio[0].call(*count)[1] == 0)


def test_pubsub_leaves_out_an_unreachable_node(trio, cleanup):
    for node in trio:
        cleanup.enter_context(node.connect()).call("SUBSCRIBE", "channel")
    with paused(trio[2:]):
        assert trio[1].call("PUBSUB", "NUMSUB", "channel") == [b"channel", 2]


def test_always_primary(trio, new_cluster):
    def roles(node):
        return node.info()["role"], pairs(node.call("HELLO", 3))[b"role"], node.call("ROLE")[0]

    assert {roles(node) for node in trio} == {("master", b"master", b"master")}
    assert trio[1].info()["raft_role"] == "follower"
    nodes = new_cluster(3, {"client.always_primary": False}).start().leader_first()
    assert roles(nodes[1]) == ("slave", b"replica", b"slave")

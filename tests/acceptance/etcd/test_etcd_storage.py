"""etcd's keys are apart from Redis's, but in the same log, snapshots and backups."""

import pytest
import requests
from etcd_calls import COMPACTED, EVERYTHING, prefix, refused
from harness import DEFAULT_ELECTIONS, KIB, MIB, TIMEOUT_S, wait_for

LEASE = 7


def write_history(client):
    """Leave old versions, deleted keys, a lease and a compaction. Return the compacted revision."""
    client.LeaseGrant(ID=LEASE, TTL=3600)
    client.LeaseGrant(ID=-1, TTL=7200)
    for value in (b"1", b"2", b""):
        client.put_all([b"k", b"gone", b"\0", b"\xff"], value)
    compacted = client.DeleteRange(key=b"gone").header.revision
    client.put_all([b"leased", b"k"], b"3", lease=LEASE)
    client.Put(key=b"gone", value=b"back")
    client.Put(key=b"k", value=b"4")
    client.DeleteRange(key=b"\xff")
    client.Compact(revision=compacted, physical=True)
    return compacted


def leases(client):
    found = (client.LeaseTimeToLive(ID=it.ID, keys=True) for it in client.LeaseLeases().leases)
    return {it.ID: (it.grantedTTL, sorted(it.keys)) for it in found}


def contents(client, compacted):
    """Everything that a client can learn about the data and its history."""
    last = client.revision()
    with refused(*COMPACTED):
        client.Range(key=b"k", revision=compacted - 1)
    states = [list(client.Range(**EVERYTHING, revision=it).kvs) for it in range(compacted, last + 1)]
    stream = client.watch(**EVERYTHING, start_revision=compacted, prev_kv=True)
    return last, states, stream.events_until(last), leases(client)


def test_redis_commands_neither_see_nor_touch_the_keys(node, connect):
    client, redis = connect(node), node.connect()
    compacted = write_history(client)
    before = contents(client, compacted)
    assert redis.pipeline(
        ["DBSIZE"], ["KEYS", "*"], ["SCAN", 0], ["RANDOMKEY"], ["GET", "k"], ["DEL", "k"]
    ) == [0, [], [b"0", []], None, None, 0]
    assert redis.call("LEASE", "LIST") == []
    redis.pipeline(["LEASE", "REVOKE", LEASE])
    for command in (["FLUSHDB"], ["FLUSHALL"], ["FLUSHALL", "ASYNC"], ["SWAPDB", 0, 1]):
        redis.call("SET", "k", "redis", "LEASE", redis.call("LEASE", "GRANT", 3_600_000))
        assert contents(client, compacted) == before
        redis.call(*command)
    assert contents(client, compacted) == before

    redis.call("SET", "k", "redis")
    client.DeleteRange(**EVERYTHING)
    assert redis.call("GET", "k") == b"redis"


def test_the_size_and_the_revision_are_reported(node, connect):
    client = connect(node)
    client.put_all([b"a", b"b", b"c"], bytes(100 * KIB))
    client.DeleteRange(key=b"c")

    def stats():
        return requests.get(f"{node.url}/stats", timeout=TIMEOUT_S).json()

    wait_for("the revision", lambda: stats()["etcd_revision"] == 3)
    # The size includes the history.
    assert stats()["etcd_keys"] == 2 and stats()["etcd_bytes"] > 300 * KIB
    assert client.Status().dbSize > 300 * KIB
    assert "raftkv_etcd_revision 3" in requests.get(f"{node.url}/metrics", timeout=TIMEOUT_S).text


def test_eviction_takes_only_redis_keys(new_node, connect):
    node = new_node({"limits.max_memory": 4 * MIB, "limits.cache_keys": ["db0/", "key:"]})
    client, keys = connect(node), [b"key:%06d" % number for number in range(500)]
    client.put_all(keys, bytes(KIB))
    revision = client.revision()
    wait_for("evictions", lambda: node.fill(8000) and node.info()["evicted_keys"] > 4000)
    assert client.keys(b"key:") == keys and client.revision() == revision


@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_history_and_leases_survive_a_crash(node, connect, source):
    compacted = write_history(connect(node))
    before = contents(connect(node), compacted)
    if source == "snapshot":
        node.save()
    node.kill()
    node.start()
    node.wait_healthy()
    client = connect(node)
    assert contents(client, compacted) == before
    assert client.LeaseRevoke(ID=LEASE).header.revision == before[0] + 1
    assert client.get(b"leased") is None and client.get(b"k") == b"4"


def test_the_revision_survives_the_compaction_of_every_key(node, connect):
    """etcd derived the revision from the remaining keys, so it went back after a crash."""
    client = connect(node)
    client.Put(key=b"k")
    revision = client.DeleteRange(key=b"k").header.revision
    client.Compact(revision=revision, physical=True)
    node.save()
    node.kill()
    node.start()
    node.wait_healthy()
    assert connect(node).Put(key=b"k").header.revision == revision + 1


def test_the_replicas_compare_equal(new_cluster, connect):
    cluster = new_cluster(3).start()
    leader, follower, restarted = cluster.leader_first()
    compacted = write_history(connect(follower))
    expected = contents(connect(restarted), compacted)
    restarted.save()
    restarted.stop()
    restarted.start()
    cluster.wait_ready()
    assert all(contents(connect(node), compacted) == expected for node in cluster.nodes)
    leader.call("RAFT", "COMPARE")
    wait_for("equal contents", lambda: leader.info()["raft_compare_equal"] == "1,2,3")


def check_restored(client, kvs, old_leases, last_revision):
    """`last_revision` is the highest that a client of the old cluster has seen."""
    response = client.Range(**EVERYTHING)
    assert list(response.kvs) == kvs and leases(client) == old_leases
    # Clients in Lua print larger numbers with an exponent.
    assert last_revision + 10**6 < response.header.revision < 10**14
    with refused(*COMPACTED):
        client.Range(key=b"k", revision=last_revision)
    ended = client.watch(**EVERYTHING, start_revision=last_revision + 1).read()
    assert ended.canceled and ended.compact_revision > last_revision + 1

    stream = client.watch(**prefix(b"k"), start_revision=response.header.revision + 1)
    revision = client.Put(key=b"k").header.revision
    assert [it.kv.mod_revision for it in stream.read().events] == [revision]
    return revision


def test_a_restore_makes_old_watchers_start_again(node, new_cluster, connect, tmp_path):
    client = connect(node)
    write_history(client)
    kvs, old_leases = list(client.Range(**EVERYTHING).kvs), leases(client)
    node.back_up(tmp_path / "backup.rkv")
    revision = client.Put(key=b"lost").header.revision
    (restored,) = new_cluster(1, DEFAULT_ELECTIONS).nodes
    restored.restore(tmp_path / "backup.rkv")
    restored.start()
    restored.wait_healthy()
    check_restored(connect(restored), kvs, old_leases, revision)


def test_a_continuous_backup_has_the_keys(node, backup, connect):
    client = connect(node)
    backup.start(node)
    write_history(client)
    backup.stop(node)
    response = client.Range(**EVERYTHING)
    restored = connect(backup.restore())
    check_restored(restored, list(response.kvs), leases(client), response.header.revision)

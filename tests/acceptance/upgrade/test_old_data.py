"""Data that was written under an old command set opens whole after a full stop.

The previous release writes it: with the upgrade held, it serves under the set of a restored backup.
"""

import random

import pytest
from harness import BIN, DEFAULT_ELECTIONS, LONG_REQUESTS, MIB, ReplyError, wait_for
from keyspace import FUTURE_MS, HOUR_MS, dump, read, run
from large_values import assert_same, document
from payloads import first_stream_format, length, listpack, seal, string, zipmap
from recordings import FIXTURES, start_held

SETTINGS = DEFAULT_ELECTIONS | LONG_REQUESTS
# Only SAVE takes a snapshot.
SETTINGS |= {"storage.snapshot_log_bytes": 1024 * MIB}
SETTINGS |= {"scripts.max_memory": 256 * MIB, "scripts.max_effects": 256 * MIB}
WORDS = ["pear", "apple", "fig", "Zebra", "a", b"\xff\x00", "m" * 64]


@pytest.fixture
def node_at(new_cluster, old_bin):
    """A factory of an empty node of the previous release that serves under the given set."""

    def create(command_set):
        backup = FIXTURES / f"v{command_set}/backup.snap"
        (node,) = start_held(new_cluster(1, SETTINGS, old_bin), backup).nodes
        assert node.info()["raft_command_set"] == command_set
        node.call("FLUSHALL")
        return node

    return create


def reopen(node, source):
    """Restart with the build under test, which reads the latest writes from `source`."""
    applied = node.info()["raft_applied_index"]
    if source == "snapshot":
        node.save()
    node.kill()
    node.bin, node.env = BIN, {}
    node.start()
    node.wait_healthy()
    assert (node.info()["raft_snapshot_index"] >= applied) == (source == "snapshot")


def upgrade_and_check(node, source, check):
    """Check the old release, the new one, and the new one after it has loaded its own snapshot."""
    check()
    reopen(node, source)
    check()
    reopen(node, "snapshot")
    check()


@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_old_keys_that_look_like_an_internal_prefix_survive(node_at, source):
    node, mark = node_at(1), b"\xff" * 8
    lease = node.call("LEASE", "GRANT", HOUR_MS)
    # The last one is what the first becomes when it is escaped.
    plain = [mark, mark + b"\0", mark + b"\0" + mark]
    expiring = [mark + bytes([space]) + b"ttl" for space in (*range(24), 255)]
    leased = [mark + bytes([space]) + b"lease" for space in (*range(24), 255)]
    for names, options in ((plain, []), (expiring, ["PX", HOUR_MS]), (leased, ["LEASE", lease])):
        run(node, *(["SET", key, key, *options] for key in names))
    keys = sorted(plain + expiring + leased)

    def check():
        assert sorted(node.call("KEYS", "*")) == node.call("MGET", *keys) == keys
        ttls = run(node, *(["PTTL", key] for key in expiring))
        assert HOUR_MS / 2 < min(ttls) <= max(ttls) <= HOUR_MS
        assert node.call("LEASE", "TTL", lease, "KEYS")[2] == leased

    upgrade_and_check(node, source, check)
    run(node, ["LEASE", "REVOKE", lease], *(["PEXPIRE", key, 1] for key in expiring))
    wait_for("the expiry", lambda: node.call("DBSIZE") == len(plain))
    assert dump(node) == {(0, key): (key, False) for key in plain}


def hset(key, fields):
    return ["HSET", key, *(item for field in fields for item in (field, "v"))]


@pytest.mark.parametrize("source", ["log", "snapshot"])
@pytest.mark.parametrize("command_set", [3, 4])
def test_old_hashes_and_sets_keep_their_order(node_at, command_set, source):
    node, numbers = node_at(command_set), random.Random(0).sample(range(512), 512)
    hashes = {"hash": WORDS, "hash-512": numbers, "hash-ttls": WORDS}
    sets = {
        "set": WORDS,
        "set-128": [f"m{number}" for number in numbers[:128]],
        "set-integers": [0, 1, -1, 10, 9, -300, 2**15, -(2**31) - 1, 2**63 - 1, -(2**63)],
        "set-512-integers": numbers,
        "set-integers-before-a-word": [3, 1, 2, "word", 0],
        "set-integers-left-over": ["word", 3, 1, 2],
    }
    run(node, *(hset(key, fields) for key, fields in hashes.items()))
    run(node, *(["SADD", key, *members] for key, members in sets.items()))
    run(node, ["HDEL", "hash", "pear"], hset("hash", ["pear", "apple"]))
    run(node, ["SREM", "set", "pear"], ["SADD", "set", "pear", "apple"])
    node.call("SREM", "set-integers-left-over", "word")
    if command_set == 4:
        node.call("HPEXPIREAT", "hash-ttls", FUTURE_MS, "FIELDS", 2, "fig", "a")
    reads = [["HGETALL", key] for key in hashes] + [["SMEMBERS", key] for key in sets]
    expected = run(node, *reads)
    upgrade_and_check(node, source, lambda: assert_same(run(node, *reads), expected))

    # Only a new hash has the order of insertion.
    node.call(*hset("new", WORDS))
    inserted = [word if isinstance(word, bytes) else word.encode() for word in WORDS]
    assert node.call("HKEYS", "new") == inserted != node.call("HKEYS", "hash-ttls")


@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_largest_stream_entry_of_set_5_is_loaded_and_saved(node_at, source):
    node, last = node_at(5), 7 * MIB - 64
    script = "local v = string.rep(string.rep('x', 2^13), 2^10) "
    node.call("EVAL", script + f"redis.call('XADD', 'k', '1-1', v, v, v, v:sub(1, {last}))", 0)
    expected = [[b"1-1", [b"x" * 8 * MIB] * 3 + [b"x" * last]]]
    upgrade_and_check(node, source, lambda: assert_same(node.call("XRANGE", "k", 0, 1), expected))


def test_restore_that_set_4_refused_stays_refused_in_the_replay(node_at):
    node, item = node_at(4), b"x" * 16_378
    bodies = {
        "short length": b"\x14" + listpack(item, b"last", pads=False),
        "miscounted stream": b"\x0f" + first_stream_format(5) + length(0),
        "zipmap": b"\x09" + zipmap({b"f": b"v"}),
        "candidate hash": b"\x16\1" + length(FUTURE_MS) + string(b"f") + string(b"v"),
        "candidate listpack": b"\x17" + listpack(b"f", b"v", FUTURE_MS),
        "padded length": b"\x14" + listpack(item, b"last"),
    }
    restores = [["RESTORE", name, 0, seal(body, 12)] for name, body in bodies.items()]
    *refusals, accepted = node.pipeline(*restores)
    assert all("Bad data format" in str(reply) for reply in refusals), refusals
    assert accepted == "OK"

    def check():
        assert node.call("KEYS", "*") == [b"padded length"]
        assert read(node, "padded length") == {item, b"last"}

    upgrade_and_check(node, "log", check)
    run(node, *restores[:-1])


def test_write_over_the_limits_of_set_6_stays_refused_in_the_replay(node_at):
    node, value = node_at(6), document(8 * MIB)
    node.call("SET", "report", value)
    writes = [["APPEND", "report", "x"], ["SETBIT", "bloom", 8 * len(value), 1]]
    for write in writes:
        index = node.info()["raft_last_log_index"]
        with pytest.raises(ReplyError, match=r"exceeds maximum|8 MiB"):
            node.call(*write)
        assert node.info()["raft_last_log_index"] > index, f"{write[0]} is not in the log"

    def check():
        assert node.call("KEYS", "*") == [b"report"]
        assert_same(node.call("GET", "report"), value)

    upgrade_and_check(node, "log", check)
    run(node, *writes)

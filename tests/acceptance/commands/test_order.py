"""Small hashes, sets and sorted sets return their elements in the order of Redis 7.4."""

import random

import pytest
from harness import BIN, SMALL_LOG, Cluster, wait_for
from reference import start_reference

# Deadlines are absolute, because Redis orders the fields of a hash by them.
YEAR_2100_MS = 4_102_444_800_000
INTEGERS = [0, 1, -1, 7, 10, 9, 300, -300, 2**15, -(2**31) - 1, 2**40, 2**63 - 1, -(2**63)]
# Redis stores none of these as an integer.
ALMOST_INTEGERS = ["007", "+1", "-0", "1.0", " 1", str(2**63), ""]
WORDS = ["pear", "apple", "fig", "Zebra", "a", b"\xff\x00", "m" * 64]
ELEMENTS = INTEGERS + ALMOST_INTEGERS + WORDS
KEYS = ["a", "b", "c"]


@pytest.fixture(scope="module")
def module_redis(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("order") / "redis", 0) as owner:
        yield start_reference(owner, "REDIS_SERVER")


@pytest.fixture
def redis(module_redis):
    module_redis.call("FLUSHALL")
    return module_redis


@pytest.fixture
def server(trio):
    return trio[1]


def compare(server, redis, commands):
    """Send the commands to both servers. A failure lists the writes before the first difference."""
    replies = zip(server.pipeline(*commands), redis.pipeline(*commands), strict=True)
    for position, (actual, expected) in enumerate(replies):
        # Redis remembers that a hash has had field TTLs, and raftkv shows whether it has any now.
        if repr(actual) != repr(expected) and (actual, expected) != (b"listpack", b"listpackex"):
            earlier = [c for c in commands[:position] if c[0] not in READS]
            print(*(repr(command)[:200] for command in earlier[-30:]), sep="\n")
            pytest.fail(f"{commands[position]!r:.200}: {actual!r:.600}, not {expected!r:.600}")


def hash_reads(key):
    return [
        ("HGETALL", key),
        ("HKEYS", key),
        ("HVALS", key),
        ("HSCAN", key, 0, "COUNT", 1),
        ("HSCAN", key, 0, "MATCH", "*1*", "NOVALUES"),
        ("HRANDFIELD", key, 512, "WITHVALUES"),
        ("OBJECT", "ENCODING", key),
    ]


def set_reads(key):
    return [
        ("SMEMBERS", key),
        ("SSCAN", key, 0, "COUNT", 1),
        ("SSCAN", key, 0, "MATCH", "*1*"),
        ("SRANDMEMBER", key, 512),
        ("OBJECT", "ENCODING", key),
    ]


READS = {command[0] for command in hash_reads("k") + set_reads("k")}
READS |= {"SINTER", "SUNION", "SDIFF"}


def hset(key, fields):
    return ("HSET", key, *(item for field in fields for item in (field, "v")))


def expire(key, offset_ms, *fields):
    return ("HPEXPIREAT", key, YEAR_2100_MS + offset_ms, "FIELDS", len(fields), *fields)


def shuffled(count, prefix=""):
    return [f"{prefix}{number}" for number in random.Random(count).sample(range(count), count)]


def hash_write(rng, key, ttls):
    fields = rng.choices(ELEMENTS, k=rng.randint(1, 5))
    writes = [
        ("HSET", key, *(item for field in fields for item in (field, rng.choice(WORDS)))),
        hset(key, fields),
        ("HSETNX", key, fields[0], "new"),
        ("HINCRBY", key, rng.choice(["count", "total"]), 3),
        ("HINCRBYFLOAT", key, "ratio", "0.5"),
        ("HDEL", key, *fields),
    ]
    if ttls:
        # Few distinct deadlines, so that ties occur.
        writes += [expire(key, rng.randrange(4), *fields), expire(key, rng.randrange(99), *fields)]
        writes += [("HPERSIST", key, "FIELDS", len(fields), *fields)]
    return rng.choice(writes)


def set_write(rng, key, pool):
    members = rng.choices(pool, k=rng.randint(1, 6))
    sources = rng.choices(KEYS, k=rng.randint(1, 3))
    return rng.choice(
        [
            *[("SADD", key, *members)] * 4,
            ("SADD", key, *rng.choices(INTEGERS, k=4)),
            ("SREM", key, *members),
            ("SREM", key, *ALMOST_INTEGERS, *WORDS),
            ("SMOVE", sources[0], key, members[0]),
            (rng.choice(["SINTERSTORE", "SUNIONSTORE", "SDIFFSTORE"]), key, *sources),
        ]
    )


def random_commands(seed, kind, steps):
    rng = random.Random(seed)
    commands = []
    for _ in range(steps):
        key, other = rng.sample(KEYS, 2)
        if rng.random() < 0.06:
            choices = [("DEL", key), ("COPY", other, key, "REPLACE"), ("RENAME", other, key)]
            commands.append(rng.choice(choices))
        elif kind.startswith("hash"):
            commands.append(hash_write(rng, key, ttls=kind == "hash-ttls"))
        else:
            commands.append(set_write(rng, key, INTEGERS if kind == "intset" else ELEMENTS))
        if kind.startswith("hash"):
            commands += hash_reads(key)
        else:
            commands += set_reads(key)
            commands += [(name, key, other) for name in ("SINTER", "SUNION", "SDIFF")]
    return commands


KINDS = ["hash", "hash-ttls", "intset", "set"]


@pytest.mark.parametrize("kind", KINDS)
def test_random_operations(server, redis, kind):
    compare(server, redis, random_commands(0, kind, 80))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_random_operations_with_more_seeds(server, redis, kind):
    for seed in range(1, 13):
        print("seed", seed)
        compare(server, redis, [("FLUSHALL",), *random_commands(seed, kind, 150)])


# Each case builds the key "k", which stays within the limits.
SMALL = {
    "hash": [hset("k", WORDS), ("HDEL", "k", "pear"), hset("k", ["pear", "apple"])],
    "hash-512": [hset("k", shuffled(512))],
    "hash-64-bytes": [hset("k", WORDS), ("HSET", "k", "n" * 64, "v" * 64)],
    "hash-ttls": [hset("k", WORDS), expire("k", 9, "fig", "a"), expire("k", 5, "Zebra")],
    "hash-persisted": [
        hset("k", WORDS),
        expire("k", 0, "apple"),
        ("HPERSIST", "k", "FIELDS", 1, "apple"),
    ],
    "set": [("SADD", "k", *WORDS), ("SREM", "k", "pear"), ("SADD", "k", "pear", "apple")],
    "set-128": [("SADD", "k", *shuffled(128, "m"))],
    "set-integers": [("SADD", "k", *INTEGERS)],
    "set-512-integers": [("SADD", "k", *shuffled(512))],
    "set-127-integers-and-a-word": [("SADD", "k", *shuffled(127)), ("SADD", "k", "word")],
    "set-integers-before-a-word": [("SADD", "k", 3, 1, 2, "word", 0)],
    "set-integers-left-over": [("SADD", "k", "word", 3, 1, 2), ("SREM", "k", "word")],
}
# Each case takes the key "k" just beyond a limit.
LARGE = {
    "hash-513": [hset("k", shuffled(512)), hset("k", ["last"])],
    "hash-long-name": [hset("k", shuffled(100)), hset("k", ["n" * 65])],
    "hash-long-value": [hset("k", shuffled(100)), ("HSET", "k", 1, "v" * 65)],
    "hash-ttl-again": [hset("k", WORDS), expire("k", 0, "fig", "a"), expire("k", 0, "fig")],
    "hash-ttls-513": [hset("k", shuffled(512)), expire("k", 0, 1), hset("k", ["last"])],
    "hash-shrunk": [hset("k", shuffled(513)), ("HDEL", "k", *range(400))],
    "set-129": [("SADD", "k", *shuffled(128, "m")), ("SADD", "k", "last")],
    "set-513-integers": [("SADD", "k", *shuffled(512)), ("SADD", "k", -1)],
    "set-128-integers-and-a-word": [("SADD", "k", *shuffled(128)), ("SADD", "k", "word")],
    "set-long-member": [("SADD", "k", *shuffled(100, "m")), ("SADD", "k", "m" * 65)],
    "set-shrunk": [("SADD", "k", *shuffled(513)), ("SREM", "k", *range(400))],
}


def reads(case, key):
    return (hash_reads if case.startswith("hash") else set_reads)(key)


def build_all_small():
    return [write for case in SMALL for write in (*SMALL[case], ("RENAME", "k", case))]


def read_all_small():
    return [read for case in SMALL for read in reads(case, case)]


@pytest.mark.parametrize("case", SMALL)
def test_order_within_the_limits_survives_copies(server, redis, case):
    commands = [*SMALL[case], *reads(case, "k"), ("COPY", "k", "copy"), ("RENAME", "copy", "new")]
    commands += [("MOVE", "new", 1), ("SELECT", 1), *reads(case, "new")]
    compare(server, redis, commands)


@pytest.mark.parametrize("source", ["raftkv", "redis"])
def test_dump_and_restore(server, redis, source):
    dumping = server if source == "raftkv" else redis
    compare(server, redis, build_all_small())
    payloads = dumping.pipeline(*(("DUMP", case) for case in SMALL))
    expected = redis.pipeline(*read_all_small())
    restores = [("RESTORE", k, 0, p, "REPLACE") for k, p in zip(SMALL, payloads, strict=True)]
    compare(server, redis, restores)
    if source == "redis":
        compare(server, redis, read_all_small())
        return
    # raftkv writes a plain list of elements. From that, a set of integers becomes sorted, and Redis
    # reverses the fields that have equal deadlines.
    for read, wanted in zip(read_all_small(), expected, strict=True):
        if "hash-ttls" in read:
            assert server.call(*read) == wanted
        elif "set-integers-left-over" in read:
            compare(server, redis, [read])
        else:
            compare(server, redis, [read])
            assert "ENCODING" in read or server.call(*read) == wanted


def scan(client, command, count):
    cursor, pages = 0, []
    while not pages or cursor != b"0":
        cursor, page = client.call(command, "k", cursor, "COUNT", count)
        pages.append(page if command == "SSCAN" else page[::2])
    return pages


@pytest.mark.parametrize("case", LARGE)
def test_scans_page_above_the_limits(server, redis, case):
    compare(server, redis, [*LARGE[case], ("OBJECT", "ENCODING", "k")])
    command, read = ("HSCAN", "HKEYS") if case.startswith("hash") else ("SSCAN", "SMEMBERS")
    with server.connect() as client:
        pages = scan(client, command, 30)
    assert max(map(len, pages)) <= 60
    assert {element for page in pages for element in page} == set(redis.call(read, "k"))


def test_a_scan_that_began_on_a_large_hash_misses_nothing_after_it_shrinks(server):
    with server.connect() as client:
        client.call(*hset("k", range(600)))
        cursor, seen = client.call("HSCAN", "k", 0, "COUNT", 50, "NOVALUES")
        client.call("HDEL", "k", *range(100, 600))
        while cursor != b"0":
            cursor, page = client.call("HSCAN", "k", cursor, "COUNT", 50, "NOVALUES")
            seen += page
    assert set(map(int, seen)) >= set(range(100))


def test_zscan_of_a_small_sorted_set_is_in_score_order(server, redis):
    scored = (item for n, member in enumerate(shuffled(128, "m")) for item in (n % 7 - 3, member))
    scans = [("ZSCAN", "k", 0, "COUNT", 1), ("ZSCAN", "k", 0, "MATCH", "m1*")]
    compare(server, redis, [("ZADD", "k", *scored), *scans, ("ZINCRBY", "k", 9, "m1"), *scans])


@pytest.mark.parametrize(("count", "last"), [(128, "last"), (100, "m" * 65)], ids=["129", "long"])
def test_zscan_pages_above_the_limits(server, count, last):
    with server.connect() as client:
        client.call("ZADD", "k", *(item for m in [*shuffled(count), last] for item in (1, m)))
        pages = scan(client, "ZSCAN", 30)
    assert max(map(len, pages)) <= 60
    assert len({member for page in pages for member in page}) == count + 1


def test_scripts_transactions_and_resp3_see_the_same_order(server, redis):
    script = "return {redis.call('HVALS', 'h'), redis.call('SMEMBERS', 's')}"
    commands = [("MULTI",), ("HSET", "h", "z", 150, "a", 100, "m", 1), ("SADD", "s", *WORDS)]
    commands += [("HGETALL", "h"), ("SMEMBERS", "s"), ("EXEC",), ("EVAL", script, 0)]
    compare(server, redis, [*commands, ("SORT", "s", "BY", "nosort")])
    assert server.pipeline(("HELLO", 3), ("HGETALL", "h"))[1] == redis.call("HGETALL", "h")


def test_removing_random_members_or_expired_fields_keeps_the_rest_in_order(server):
    members = [member.encode() for member in shuffled(40, "m")]
    server.pipeline(("SADD", "s", *members), hset("h", members))
    popped = [*server.call("SPOP", "s", 3), server.call("SPOP", "s")]
    rest = [member for member in members if member not in popped]
    assert server.call("SMEMBERS", "s") == rest
    server.call("HPEXPIRE", "h", 1, "FIELDS", len(popped), *popped)
    wait_for("the fields to expire", lambda: server.call("HLEN", "h") == len(rest))
    assert server.call("HKEYS", "h") == rest


@pytest.mark.slow
def test_order_survives_replay_snapshots_and_a_snapshot_transfer(new_cluster, redis):
    cluster = new_cluster(3, SMALL_LOG).start()
    leader, _, lagging = cluster.leader_first()
    lagging.stop()
    compare(leader, redis, build_all_small())
    leader.fill(1000)
    leader.save()
    compare(leader, redis, random_commands(0, "hash-ttls", 50))
    lagging.start()
    cluster.wait_ready()
    wait_for("the snapshot transfer", lambda: lagging.info()["raft_snapshot_index"])
    checks = read_all_small() + [read for key in KEYS for read in hash_reads(key)]
    compare(lagging, redis, checks)
    cluster.kill()
    for node in cluster.start().nodes:
        compare(node, redis, checks)
    cluster.restart_from_snapshots()
    for node in cluster.nodes:
        compare(node, redis, checks)
    # Later writes depend on the encoding and the deadlines that the snapshot recorded.
    more = [expire("hash-ttls", 7, "pear"), hset("hash", ["new"])]
    more += [("SADD", "set-integers", -5), ("SADD", "set-integers-left-over", -5)]
    compare(leader, redis, more + read_all_small())


@pytest.mark.slow
def test_data_of_the_previous_release_keeps_its_order(new_cluster, old_bin, redis):
    cluster = new_cluster(1, binaries=old_bin)
    (node,) = cluster.start().nodes
    node.pipeline(*build_all_small())
    node.save()
    node.pipeline(hset("in-log", WORDS))
    checks = [reads(case, case)[0] for case in SMALL] + [("HGETALL", "in-log")]
    before = node.pipeline(*checks)
    node.stop()
    node.bin = BIN
    cluster.start()
    assert node.pipeline(*checks) == before
    cluster.restart_from_snapshots()
    assert node.pipeline(*checks) == before
    compare(node, redis, [hset("new", WORDS), *hash_reads("new")])

"""`rkv-cli import URL --verify` finds every difference, and none in a correct copy."""

import re
import time

import pytest
from harness import paused
from keyspace import FUTURE_MS, LIBRARY, populate, run, select
from large_values import VALUE_LIMIT
from reference import REDIS_7, SERVERS
from test_follow import traffic
from transfer import writing

pytest_plugins = ["migration"]
slow = pytest.mark.slow

VALUE, TTL = "has another value in the cluster", "has another TTL in the cluster"
STREAM = "XADD {0} 1 f v; XADD {0} 2 f v; XGROUP CREATE {0} g 0"
# The commands for both servers, those for only the cluster, and the expected problem.
DIFFERENCES = [
    ("SET {0} a", "DEL {0}", "is missing in the cluster"),
    ("PING", "SET {0} a", "exists only in the cluster"),
    ("SET {0} a", "SET {0} b", VALUE),
    ("SET {0} a", "DEL {0}; RPUSH {0} a", VALUE),
    ("SET {0} a", f"PEXPIREAT {{0}} {FUTURE_MS}", TTL),
    (f"SET {{0}} a PXAT {FUTURE_MS}", "PERSIST {0}", TTL),
    (f"SET {{0}} a PXAT {FUTURE_MS}", f"PEXPIREAT {{0}} {FUTURE_MS + 1}", TTL),
    ("RPUSH {0} a b", "LMOVE {0} {0} LEFT RIGHT", VALUE),
    ("SADD {0} a b", "SREM {0} a; SADD {0} c", VALUE),
    ("HSET {0} f a", "HSET {0} f b", VALUE),
    ("HSET {0} f a", f"HPEXPIREAT {{0}} {FUTURE_MS} FIELDS 1 f", VALUE),
    ("ZADD {0} 1 a", "ZADD {0} 1.0000000001 a", VALUE),
    ("PFADD {0} a", "PFADD {0} b", VALUE),
    (STREAM, "XDEL {0} 1", VALUE),
    (STREAM, "XSETID {0} 9", VALUE),
    (STREAM, "XGROUP SETID {0} g 1", VALUE),
    (STREAM, "XGROUP CREATE {0} other 0", VALUE),
    (STREAM + "; XREADGROUP GROUP g c STREAMS {0} >", "XCLAIM {0} g other 0 1", VALUE),
    (STREAM + "; XREADGROUP GROUP g c STREAMS {0} >", "XACK {0} g 1", VALUE),
]


def problems(output):
    return dict(re.findall(r'key "(.*)": (?!not compared: it changes)(.*)', output))


def test_finds_each_kind_of_difference(migration, node):
    source, expected = select(migration.source, 3), {}
    cluster = select(node, 3)
    for number, (both, change, problem) in enumerate(DIFFERENCES):
        for server, text in ((source, both), (cluster, f"{both}; {change}")):
            run(server, *(line.format(f"bad{number}").split() for line in text.split(";")))
            run(server, *(line.format(f"good{number}").split() for line in both.split(";")))
        expected[f"bad{number}"] = problem
    select(node, 5).call("SET", "other database", 1)
    expected["other database"] = "exists only in the cluster"
    source.call("FUNCTION", "LOAD", LIBRARY.format("a"))
    cluster.call("FUNCTION", "LOAD", LIBRARY.format("b"))
    output = migration.command("--verify", code=1)
    assert problems(output) == expected
    assert "the cluster lacks the library" in output and "the source lacks the library" in output
    counts = f"verified: {len(DIFFERENCES) - 1}, changing: 0, problems: {len(expected) + 2}"
    assert counts in output


def lock_traffic(number):
    return [*traffic(number), ["SET", "lock", 1] if number % 2 else ["DEL", "lock"]]


@pytest.mark.parametrize(
    "server", [it if it == REDIS_7 else pytest.param(it, marks=slow) for it in SERVERS]
)
def test_tolerates_writes_in_flight_and_still_finds_damage(new_migration, node, server):
    migration = new_migration(node, server)
    populate(migration.source)
    migration.source.fill(600, b"v")
    migration.follow()
    migration.tool.kill()
    position = node.call("MIRROR", "GET")
    damage = ["THEN", 2, "DEL", "key:000007", "THEN", 3, "SET", "key:000500", "other"]
    assert node.call("TXN", "IF", "MIRROR", position, *damage)[0] == 1
    with writing(migration.source, lock_traffic):
        migration.follow()
        assert set(problems(migration.command("--verify", code=1))) == {"key:000007", "key:000500"}
        migration.source.fill(600, b"v")
        assert "problems: 0" in migration.command("--verify")
    assert "changing: 0, problems: 0" in migration.command("--verify")


@slow
def test_ignores_what_differs_on_any_replica(new_migration, node):
    migration = new_migration(node, REDIS_7, "--enable-debug-command", "yes")
    source = migration.source
    migration.follow()
    commands = f"""DEBUG SET-ACTIVE-EXPIRE 0; PFADD hll a b; PFCOUNT hll; SET expired 1 PX 50;
        HSET hash a 1 b 2; HPEXPIRE hash 50 FIELDS 1 a; {STREAM.format("s")};
        XREADGROUP GROUP g c STREAMS s >; XREADGROUP GROUP g c STREAMS s 0; XCLAIM s g idle 0 9"""
    run(source, *(line.split() for line in commands.split(";")))
    time.sleep(0.1)
    assert "verified: 3, changing: 0, problems: 0" in migration.command("--verify")


@slow
def test_fails_if_the_import_is_not_running(migration):
    migration.follow()
    with paused([migration.tool]):
        migration.source.call("SET", "key", 1)
        assert "is --follow running?" in migration.command("--verify", code=1)


@slow
def test_lists_what_the_cluster_cannot_store(new_migration, node):
    migration = new_migration(node, REDIS_7, "--databases", "32")
    select(migration.source, 20).call("SET", "far", 1)
    migration.source.call("SETRANGE", "huge", VALUE_LIMIT, "x")
    assert set(problems(migration.command("--verify", code=1))) == {"*", "huge"}
    migration.url += "/1"
    assert "verified: 0" in migration.command("--verify")

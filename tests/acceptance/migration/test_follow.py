"""Live migration: `rkv-cli import URL --follow`, and the cut-over.

RAFTKV_MIGRATION_KEYS is the size of the largest test (default: 500,000).
"""

import os
import time

import pytest
import requests
from harness import KIB, LONG_REQUESTS, STOPWATCH, TIMEOUT_S, ReplyError, paused
from keyspace import (
    FUTURE_MS,
    LIBRARY,
    TYPES,
    add,
    populate,
    replace_leader,
    run,
    select,
)
from large_values import VALUE_LIMIT
from reference import REDIS_6, REDIS_7, REDIS_8, SERVERS, VALKEY
from transfer import LIGHT_LOAD_S, SAFE_TTL_MS, Relay, assert_equal, cli, writing

pytest_plugins = ["migration"]

MIGRATION_KEYS = int(os.environ.get("RAFTKV_MIGRATION_KEYS", "500000"))
SCRIPT = "redis.call('APPEND', KEYS[1], redis.call('INCR', KEYS[2]) % 10)"


def traffic(number):
    """Writes whose result changes if one is lost, repeated, reordered or in another database."""
    return [
        ["SELECT", number % 3],
        ["INCR", "counter"],
        ["RPUSH", "queue", number, -number],
        ["LMOVE", "queue", "taken", "LEFT", "RIGHT"],
        ["MULTI"],
        ["HINCRBY", "totals", number % 7, number],
        ["ZINCRBY", "ranks", 0.1, number % 5],
        ["EXEC"],
        ["EVAL", SCRIPT, 2, "digits", "calls"],
        ["INCRBYFLOAT", "float", 0.1],
        ["SADD", "pool", number, -number],
        ["SPOP", "pool"],
        ["SET", f"session:{number % 50}", number, "EX", 3600],
        ["DEL", f"session:{(number + 24) % 50}"],
        ["XADD", "events", "MAXLEN", "~", 150, "*", "n", number],
        ["PUBLISH", "channel", number],
    ]


@pytest.mark.parametrize(
    ("server", "diskless"),
    [
        pytest.param(
            it, diskless, marks=[] if (it, diskless) == (REDIS_7, "yes") else pytest.mark.slow
        )
        for it in SERVERS
        for diskless in ("yes", "no")
    ],
)
def test_ends_equal_after_continuous_writes(new_migration, node, server, diskless):
    migration = new_migration(node, server, "--repl-diskless-sync", diskless)
    populate(migration.source)
    with writing(migration.source, traffic) as load:
        migration.follow()
        load.advance()
        with pytest.raises(ReplyError, match="READONLY"):
            node.call("SET", "early", 1)
    migration.finish()
    assert node.call("SET", "late", 1) == "OK"
    assert "no live import" in migration.command("--finish", code=1)


COMMANDS = """
    MSET a 1 b 2 c 3; SETEX d 999 v; GETEX a EX 999; GETDEL b; GETSET c 4; SETRANGE c 5 x;
    SETBIT bits 70 1; BITFIELD bits INCRBY u8 0 7; BITOP NOT inverse bits; COPY c c DB 4; MOVE d 5;
    RENAME c e; PFADD hll a b c; PFCOUNT hll; PFMERGE hll2 hll; GEOADD geo 13.3 38.1 a 15 37.5 b;
    GEOSEARCHSTORE near geo FROMMEMBER a BYRADIUS 500 km; RPUSH l 3 1 2 5; BLPOP l 0;
    BRPOPLPUSH l m 0; SORT l STORE sorted; SADD s 1 2 3 4; SPOP s 2; SUNIONSTORE s2 s; SPOP s 9;
    ZADD z 1 a 2 b 3 c; BZPOPMIN z 0; ZRANGESTORE z2 z 0 -1; HINCRBYFLOAT h f 1.5; EXPIRE z 999;
    XADD x 1 f v; XADD x 2 f v; XADD x 3 f v; XADD x 4 f v; XGROUP CREATE x g 0;
    XREADGROUP GROUP g ann COUNT 3 STREAMS x >; XACK x g 1; XCLAIM x g bob 0 2;
    XAUTOCLAIM x g cy 0 3; XREADGROUP GROUP g dan NOACK STREAMS x >; XDEL x 1; XTRIM x MINID 2;
    SELECT 6; SET gone 1; FLUSHDB; SET swapped 1; SWAPDB 6 7; SELECT 0; SCRIPT FLUSH"""
FIELD_TTLS = """
    HSET t a 1 b 2 c 3; HEXPIRE t 999 FIELDS 3 a b c; HPERSIST t FIELDS 1 b;
    HINCRBY t a 1; HINCRBYFLOAT t c 0.5; LMPOP 1 l LEFT; ZMPOP 1 z MAX"""
NEWER = """
    HSETEX u EX 999 FIELDS 2 a 1 b 2; HSETEX u KEEPTTL FIELDS 1 a 3; HSETEX u FNX FIELDS 1 c 1;
    HGETEX u PERSIST FIELDS 1 b; HGETEX u EX 500 FIELDS 1 c; SET e new; SET e newer IFEQ new"""
ONLY_ON = {
    REDIS_8: """HGETDEL u FIELDS 1 b; MSETEX 2 p 1 q 2 EX 999; DELEX p IFEQ 1;
        XADD x 9 f v; XADD x MAXLEN 3 10 f v; XTRIM x MAXLEN ~ 1""",
    VALKEY: "DELIFEQ e newer",
}


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_applies_commands_that_the_source_rewrites(new_migration, node, server):
    migration = new_migration(node, server)
    source = migration.source
    source.call("SET", "flushed", 1)
    migration.follow()
    texts = ["FLUSHALL", COMMANDS]
    if server != REDIS_6:
        source.call("FUNCTION", "LOAD", LIBRARY.format("a"))
        texts += [FIELD_TTLS]
    if server in ONLY_ON:
        texts += [NEWER, ONLY_ON[server]]
    run(source, *(line.split() for text in texts for line in text.split(";")))
    source.call("RESTORE", "restored", 999_000, source.call("DUMP", "z2"))
    migration.finish()


@pytest.mark.slow
def test_resumes_after_a_dropped_connection_and_a_restart(migration):
    source = migration.source
    with writing(source, traffic) as load:
        migration.follow()
        for count in (1, 2):
            load.advance()
            assert source.call("CLIENT", "KILL", "TYPE", "replica") == 1
            migration.tool.expect("resuming", count)
        load.advance()
        migration.tool.kill()
        migration.follow()
    migration.finish()
    assert source.info()["sync_full"] == 1


@pytest.mark.slow
@pytest.mark.measures
def test_keeps_up_with_writes_that_alternate_between_databases(migration, node):
    migration.follow()
    index = node.info()["raft_commit_index"]
    writes = ([["SELECT", number % 2], ["INCR", "counter"]] for number in range(10_000))
    run(migration.source, *(command for write in writes for command in write))
    started = time.monotonic()
    migration.catch_up()
    assert not STOPWATCH or time.monotonic() - started < 2
    # A change of database does not end a group of writes.
    assert node.info()["raft_commit_index"] - index < 500
    migration.finish()


@pytest.mark.slow
def test_survives_leader_kills(new_cluster, new_migration):
    cluster = new_cluster(3).start()
    leader, gateway, _ = cluster.leader_first()
    migration = new_migration(leader)
    with writing(migration.source, traffic, LIGHT_LOAD_S) as load:
        migration.follow()
        for _ in range(2):
            load.advance()
            replace_leader(cluster, gateway)
    migration.finish()
    assert migration.source.info()["sync_full"] == 1


@pytest.mark.slow
def test_survives_an_outage_of_the_whole_cluster(migration, node):
    with writing(migration.source, traffic, LIGHT_LOAD_S) as load:
        migration.follow()
        node.kill()
        migration.tool.expect("waiting for the cluster")
        node.start()
        node.wait_healthy()
        load.advance()
    migration.catch_up()
    migration.finish()


def test_full_resync_removes_deleted_keys(new_migration, node):
    migration = new_migration(node, REDIS_7, "--repl-backlog-size", "16kb")
    source = migration.source
    run(source, ["MSET", "job", 1, "kept", 1], ["FUNCTION", "LOAD", LIBRARY.format("a")])
    select(source, 9).call("SET", "job", 1, "EX", 999)
    migration.follow()
    migration.catch_up()
    with paused([migration.tool]):
        source.call("CLIENT", "KILL", "TYPE", "replica")
        run(source, ["DEL", "job"], ["FUNCTION", "FLUSH"], ["SELECT", 9], ["DEL", "job"])
        source.fill(200, b"v" * KIB)
    migration.catch_up()
    migration.finish()
    assert source.info()["sync_full"] == 2


@pytest.mark.slow
def test_only_the_source_expires_keys_until_the_cut_over(migration, node):
    source = migration.source
    migration.follow()
    run(source, ["RPUSH", "renewed", 1], ["HSET", "hash", "f", 1], ["SET", "expired", 1])
    run(
        source,
        ["PEXPIRE", "renewed", SAFE_TTL_MS],
        ["HPEXPIRE", "hash", SAFE_TTL_MS, "FIELDS", 1, "f"],
        ["PEXPIRE", "expired", SAFE_TTL_MS],
    )
    migration.catch_up()
    with paused([migration.tool]):
        assert run(
            source,
            ["PEXPIREAT", "renewed", FUTURE_MS],
            ["HPEXPIREAT", "hash", FUTURE_MS, "FIELDS", 1, "f"],
        ) == [1, [1]]
        time.sleep(SAFE_TTL_MS / 1000 + 0.2)
    migration.finish()
    assert set(node.call("KEYS", "*")) == {b"renewed", b"hash", b"mark"}
    node.call("SET", "short", 1, "PX", 1)
    time.sleep(0.05)
    assert node.call("GET", "short") is None


@pytest.mark.parametrize(
    "options",
    [
        ["--user", "default", "on", "nopass", "~*", "+@all", "-psync"],
        ["--rename-command", "PSYNC", ""],
        ["--rename-command", "REPLCONF", ""],
    ],
    ids=["ACL", "no PSYNC", "no REPLCONF"],
)
def test_source_that_forbids_replication(new_migration, node, options):
    node.call("SET", "kept", 1)
    output = new_migration(node, REDIS_7, *options).command("--follow", "--replace", code=1)
    for text in ("forbids replication", "rkv-cli import URL", "dump.rdb"):
        assert text in output
    assert node.call("INCR", "kept") == 2


def test_needs_replace_for_a_used_cluster_and_can_be_aborted(migration, node):
    node.call("SET", "old", 1, "EX", 999)
    migration.source.call("SET", "new", 1)
    assert "--replace" in migration.command("--follow", code=1)
    assert "no live import" in migration.command("--abort", code=1)
    migration.follow("--replace")
    assert "aborted" in migration.command("--abort")
    migration.tool.wait(code=1)
    assert run(node, ["KEYS", "*"], ["INCR", "new"]) == [[b"new"], 2]


@pytest.mark.slow
def test_source_with_a_password(migration):
    run(migration.source, ["SET", "key", 1], ["CONFIG", "SET", "requirepass", "s3cret"])
    assert "NOAUTH" in migration.command("--follow", code=1)
    migration.source.credentials = ["s3cret"]
    migration.url = f"redis://:s3cret@{migration.source.address}"
    assert "--without-login" in migration.command("--follow", code=1)
    migration.follow("--without-login")
    migration.finish()
    assert "s3cret" not in migration.tool.output


@pytest.mark.slow
def test_cut_over_reports_writes_that_were_not_applied(new_migration, node):
    migration = new_migration(node, REDIS_7, "--databases", "32")
    migration.follow()
    select(migration.source, 20).call("SET", "far", 1)
    migration.source.call("SETRANGE", "huge", VALUE_LIMIT, "x")
    assert "problems: 2" in migration.command("--finish", code=1)
    migration.tool.wait(code=1)
    assert "db 20" in migration.tool.output and '"huge"' in migration.tool.output


@pytest.mark.slow
def test_cut_over_is_refused_while_writers_run_or_the_follower_is_down(migration, node):
    source = migration.source
    migration.follow()
    # A write precedes each request of --finish, so it never finds the source quiet.
    relay = Relay(migration.owner, source, lambda total: source.call("INCR", "writes"))
    output = cli(node, "import", f"redis://{relay.address}", "--finish", code=1)
    assert "still being written" in output
    migration.tool.kill()
    run(source, *traffic(1))
    assert "--follow" in migration.command("--finish", code=1)
    assert node.call("MIRROR", "GET")
    migration.follow()
    migration.finish()


@pytest.mark.slow
@pytest.mark.measures
def test_cut_over_completes_while_keys_expire(migration):
    migration.follow()
    # Keys expire for 20 s. If that counted as writing, --finish would give up after 10 s.
    run(migration.source, *(["SET", n, 1, "PX", 10 * n] for n in range(1, 2000)))
    started = time.monotonic()
    migration.command("--finish")
    assert not STOPWATCH or time.monotonic() - started < 2


@pytest.mark.slow
@pytest.mark.measures
def test_large_migration_needs_under_two_seconds_without_writers(new_cluster, new_migration):
    def commands(number):
        key, kind = f"key:{number}", ["string", *TYPES][number % 6]
        yield from (
            [["SET", key, number]] if kind == "string" else (add(kind, key, n) for n in (1, 2))
        )
        if number % 5 == 0:
            yield ["PEXPIREAT", key, FUTURE_MS + number]

    def batch(number):
        old = number * 7919 % MIGRATION_KEYS
        return [
            *traffic(number),
            ["SELECT", 0],
            ["RENAME", f"key:{old}", f"old:{number}"],
            *commands(old),
        ]

    def count_lookups():
        infos = [server.info() for server in (migration.source, gateway)]
        return sum(info["keyspace_hits"] + info["keyspace_misses"] for info in infos)

    cluster = new_cluster(3, None if STOPWATCH else LONG_REQUESTS).start()
    leader, gateway, _ = cluster.leader_first()
    migration = new_migration(leader)
    with migration.source.connect() as connection:
        for first in range(0, MIGRATION_KEYS, 1000):
            numbers = range(first, min(first + 1000, MIGRATION_KEYS))
            run(connection, *(command for number in numbers for command in commands(number)))
    timeout_s = TIMEOUT_S + MIGRATION_KEYS / 2000
    with writing(migration.source, batch, 0.002 if STOPWATCH else LIGHT_LOAD_S) as load:
        tool = migration.start()
        tool.wait_until("the first keys", lambda: gateway.call("DBSIZE"), timeout_s=timeout_s)
        replace_leader(cluster, gateway)
        tool.expect("caught up", timeout_s=timeout_s)
        load.advance(200)
        stopped = time.monotonic()
    lookups = count_lookups()
    migration.command("--finish")
    assert gateway.call("DEL", "first write") == 0
    assert not STOPWATCH or time.monotonic() - stopped < 2
    tool.wait()
    # The cut-over's work does not grow with the data.
    assert count_lookups() - lookups < MIGRATION_KEYS / 10
    assert_equal(migration.source, gateway)


def test_mirror_is_visible_and_refuses_http_writes_as_unavailable(node):
    def state():
        return b"raft_mirror:yes" in node.call("INFO", "raft")

    def put():
        return requests.put(f"{node.url}/kv/k", json={"value": "v"}, timeout=TIMEOUT_S).status_code

    node.call("MIRROR", "SET", "position")
    assert (state(), put()) == (True, 503)
    node.call("MIRROR", "END")
    assert (state(), put()) == (False, 200)

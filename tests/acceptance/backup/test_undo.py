"""`rkv-cli import` from a raftkv backup into a running cluster."""

import threading
import time

import pytest
from backups import now
from harness import KIB, LONG_REQUESTS, MIB, wait_for
from keyspace import (
    FUTURE_MS,
    HOUR_MS,
    LIBRARY,
    TYPES,
    block,
    dump,
    fill,
    populate,
    read,
    replace_leader,
    run,
    select,
)
from transfer import SAFE_TTL_MS, Background, Relay, assert_equal, cli, slowly, writing


@pytest.fixture
def node(new_node):
    return new_node(LONG_REQUESTS)


@pytest.fixture
def saved(node, tmp_path):
    """Saves a backup of `node`, and returns its path."""

    def save():
        node.back_up(tmp_path / "backup.rkv")
        return tmp_path / "backup.rkv"

    return save


def test_flushall_is_undone_while_writers_run(backup, node):
    populate(node)
    node.call("HPEXPIREAT", "hash", FUTURE_MS, "FIELDS", 1, 1)
    backup.start(node)
    node.call("SET", "after the snapshot", 1)
    before, deadline = dump(node), node.call("PEXPIRETIME", "list")
    node.call("FLUSHALL")
    backup.catch_up(node)
    (flush,) = backup.describe()["flushes"]
    with writing(node, lambda number: [["RPUSH", "later", number]]) as load:
        output = cli(node, "import", backup.path, "--before-revision", flush["revision"])
        load.advance()
    assert f"copied: {len(before)}, unchanged: 0, kept: 0" in output and "problems: 0" in output
    assert node.call("LLEN", "later") == load.acknowledged
    node.call("DEL", "later", "mark")
    assert dump(node) == before
    assert node.call("PEXPIRETIME", "list") == deadline
    assert node.call("HPEXPIRETIME", "hash", "FIELDS", 2, 1, 2) == [FUTURE_MS, -1]
    output = cli(node, "import", backup.path, "--before-revision", flush["revision"])
    assert f"copied: 0, unchanged: {len(before)}" in output


def test_until_a_time(backup, node):
    backup.start(node)
    node.call("SET", "key", "right")
    moment = now()
    node.call("DEL", "key")
    backup.stop(node)
    assert "can restore" in cli(node, "import", backup.path, "--until", "1h ago", code=1)
    assert "--until is" in cli(node, "import", backup.path, "--until", moment)
    assert node.call("GET", "key") == b"right"


# The flags, the exit code, and the keys that end up otherwise than they were before the import. Each
# of databases 0 and 1 has lost a:lost and b:lost, changed a:changed and gained a:new and b:new.
LOST = {(db, f"{prefix}:lost"): "old" for db in (0, 1) for prefix in "ab"}
CHANGED = {(db, "a:changed"): "old" for db in (0, 1)}
NEW = {(db, f"{prefix}:new"): None for db in (0, 1) for prefix in "ab"}


def only(keys, db=None, prefix=""):
    return {it: keys[it] for it in keys if db in (None, it[0]) and it[1].startswith(prefix)}


SELECTIONS = [
    ("import FILE", 1, LOST),
    ("import FILE --merge", 1, LOST),
    ("import FILE --replace", 0, LOST | CHANGED),
    ("import FILE --pattern b:*", 0, only(LOST, prefix="b")),
    ("import FILE --pattern *:lost --db 1", 0, only(LOST, 1)),
    ("-n 1 import FILE --replace", 0, only(LOST | CHANGED, 1)),
    ("--db 0 import FILE --replace", 0, only(LOST | CHANGED, 0)),
    ("-u URL/1 import FILE --replace --prune", 0, only(LOST | CHANGED | NEW, 1)),
    ("-u URL/1 import FILE --replace --db 0", 0, only(LOST | CHANGED, 0)),
    ("-u URL/1 --db 0 import FILE --replace", 0, only(LOST | CHANGED, 0)),
    ("-u URL/0 import FILE --replace --same-cluster", 0, LOST | CHANGED),
    ("import FILE --prune", 1, LOST | NEW),
    ("import FILE --prune --replace --pattern a:* -n 1", 0, only(LOST | CHANGED | NEW, 1, "a")),
]


def test_only_the_selected_keys_change_and_a_dry_run_names_them(node, saved):
    def reset(names, value):
        for db in (0, 1):
            run(select(node, db), ["FLUSHDB"], ["SET", "a:same", "same"])
            run(select(node, db), *(["SET", name, value] for name in names))

    def state():
        return {(db, key.decode()): value.decode() for (db, key), (value, _) in dump(node).items()}

    reset(["a:lost", "b:lost", "a:changed"], "old")
    path = saved()
    for line, code, changes in SELECTIONS:
        reset(["a:changed", "a:new", "b:new"], "new")
        line = line.replace("FILE", str(path)).replace("URL", f"redis://{node.address}")
        arguments, before = line.split(), state()
        revision = node.info()["raft_revision"]
        lines = cli(node, *arguments, "--dry-run", code=code).splitlines()
        assert node.info()["raft_revision"] == revision
        announced = {it.split(": would be ")[0] for it in lines if ": would be " in it}
        assert announced == {f'db {db} key "{key}"' for db, key in changes}, line
        output = cli(node, *arguments, code=code)
        assert state() == {key: it for key, it in (before | changes).items() if it}, line
        assert ('key "a:changed": kept' in output) == (code == 1) and ":new" not in output
        assert {db for db in (0, 1) if f"changed db {db};" in output} == {db for db, _ in changes}


@pytest.mark.parametrize(
    "flags", ["--pattern order:*", "--pattern order:* --prune", "--db 5 --prune"]
)
def test_selection_that_matches_nothing_fails_and_deletes_nothing(node, saved, flags):
    node.call("SET", "cart", 1)
    path = saved()
    run(node, ["SET", "order:1", 1], ["SELECT", 5], ["SET", "order:1", 1])
    cli(node, "import", path, *flags.split(), code=1)
    assert len(dump(node)) == 3


def test_options_for_backups_do_not_apply_to_an_rdb_file(node, tmp_path):
    cli(node, "export", path := tmp_path / "dump.rdb")
    assert f"{path} is not one" in cli(node, "import", path, "--dry-run", code=2)


def test_undo_that_copies_nothing_from_the_latest_state_fails(backup, node):
    node.call("MSET", "lost", 1, "kept", 1)
    backup.start(node)
    node.call("DEL", "lost")
    backup.stop(node)
    assert "--before-revision" in cli(node, "import", backup.path, code=1)
    cli(node, "import", backup.path, "--verify")


@pytest.mark.parametrize("origin", ["same name", "other name", "before the restore"])
@pytest.mark.parametrize("form", ["file", "directory"])
def test_backup_of_another_cluster_destroys_nothing_by_default(
    node, backup, saved, new_cluster, origin, form
):
    node.call("MSET", "cart", "staging", "user", "staging")
    backup.start(node)
    backup.stop(node)
    path, flags = saved() if form == "file" else backup.path, ["--replace", "--prune"]
    node.call("DEL", "cart")
    cli(node, "import", path, *flags)
    if origin == "before the restore":
        other = backup.restore()
        other.back_up(own := backup.owner.root / "own.rkv")
        cli(other, "import", own, *flags, "--same-cluster")
    else:
        settings = {"cluster.name": "production"} if origin == "other name" else None
        (other,) = new_cluster(1, settings).start().nodes
    run(other, ["MSET", "cart", "production", "order", 1], ["DEL", "user"])
    before = dump(other)
    for refused in [["--replace"], ["--prune"]] + [[]] * (origin == "other name"):
        output = cli(other, "import", path, *refused, code=1)
        assert "nothing was changed" in output and "--other-cluster" in output
    assert "nothing was changed" in cli(other, "import", path, "--same-cluster", code=1)
    assert "would be" in cli(other, "import", path, *flags, "--dry-run")
    assert 'key "cart"' in cli(other, "import", path, "--verify", code=1)
    assert dump(other) == before
    if origin != "other name":
        cli(other, "import", path, "--pattern", "user")
    cli(other, "import", path, *flags, "--other-cluster")
    assert dump(other) == dump(node)
    cli(other, "import", path, "--verify")


def test_verify_ignores_the_order_of_sets_and_hashes(node, saved):
    fields = [it for number in range(20) for it in (f"field:{number}", number)]
    run(node, ["SADD", "ids", *range(700)], ["SREM", "ids", *range(20, 700)])
    run(node, ["SADD", "tags", "b", "a"], ["HSET", "user", *fields], ["RPUSH", "jobs", "a", "b"])
    path = saved()
    run(node, ["FLUSHALL"], ["SADD", "ids", *range(20)], ["SADD", "tags", "a", "b"])
    run(node, *(["HSET", "user", f"field:{it}", it] for it in reversed(range(20))))
    node.call("RPUSH", "jobs", "b", "a")
    output = cli(node, "import", path, "--verify", code=1)
    assert "problems: 1" in output and 'key "jobs"' in output
    run(node, ["SREM", "ids", 0], ["SADD", "ids", 20], ["HSET", "user", "field:0", 1])
    assert "problems: 3" in cli(node, "import", path, "--verify", code=1)


@pytest.mark.slow
def test_expired_and_leased_keys_are_counted_and_not_revived(node, saved):
    lease = node.call("LEASE", "GRANT", HOUR_MS)
    run(
        node,
        ["SET", "lock", "held", "LEASE", lease],
        ["SET", "short", 1, "PX", SAFE_TTL_MS],
        ["HSET", "short fields", "a", 1],
        ["HPEXPIRE", "short fields", SAFE_TTL_MS, "FIELDS", 1, "a"],
        ["HSET", "mixed", "a", 1, "b", 2],
        ["HPEXPIRE", "mixed", SAFE_TTL_MS, "FIELDS", 1, "a"],
    )
    path = saved()
    wait_for("the keys to expire", slowly(lambda: node.call("HLEN", "mixed") == 1))
    assert "unchanged: 1, kept: 0, expired since: 2, on leases: 1" in cli(
        node, "import", path, "--prune"
    )
    assert node.call("GET", "lock") == b"held"
    run(node, ["FLUSHALL"], ["SET", "short", "new"])
    output = cli(node, "import", path, "--replace")
    assert "copied: 1, unchanged: 0, kept: 0, expired since: 2, on leases: 1" in output
    assert dump(node) == {(0, b"mixed"): ({b"b": b"2"}, False), (0, b"short"): (b"new", False)}


def test_verify_finds_each_kind_of_difference(node, saved):
    populate(node)
    node.call("FUNCTION", "LOAD", LIBRARY.format("a"))
    node.call("SADD", "shape", "a")
    path = saved()
    node.call("SET", "not in the backup", 1)
    assert "problems: 0" in cli(node, "import", path, "--verify")
    changes = [
        ["DEL", "small:list"],
        ["LSET", "list", 19, "x"],
        ["PERSIST", "set"],
        ["PEXPIRE", "zset", 2 * HOUR_MS],
        ["HPEXPIREAT", "hash", FUTURE_MS, "FIELDS", 1, 1],
        ["XACK", "stream", "group", "1-1"],
        ["DEL", "shape"],
    ]
    run(node, *changes, ["RPUSH", "shape", "a"], ["FUNCTION", "FLUSH"])
    output = cli(node, "import", path, "--verify", code=1)
    assert all(f'db 0 key "{change[1]}"' in output for change in changes)
    assert "the library" in output and f"problems: {len(changes) + 1}" in output
    cli(node, "import", path, "--replace")
    cli(node, "import", path, "--verify")


def test_verify_counts_evicted_keys_apart(new_cluster, tmp_path):
    settings = LONG_REQUESTS | {"limits.cache_keys": ["page:", "db3/"]}
    (node,) = new_cluster(1, settings).start().nodes
    wait_for("the list", lambda: "page:" in node.info()["cache_keys"])
    for database, prefix in (0, "page:"), (3, "view:"):
        writes = [["SET", f"{prefix}{number}", b"x" * 10 * KIB] for number in range(100)]
        run(node, ["SELECT", database], *writes, ["SELECT", 0])
    node.call("MSET", "view:lock", 1, "order", 1)
    node.back_up(path := tmp_path / "backup.rkv")
    restored = new_cluster(1, settings | {"limits.max_memory": MIB})
    restored.nodes[0].restore(path)
    (copy,) = restored.start().nodes
    wait_for("the eviction", lambda: copy.info()["used_memory_dataset"] < MIB)
    copy.call("CONFIG", "SET", "maxmemory", 0)
    output = cli(copy, "import", path, "--verify")
    assert f"evicted: {copy.info()['evicted_keys']}," in output and "problems: 0" in output
    # A cache key with another value was not evicted, and neither was a missing key outside the list.
    run(copy, ["SET", "page:0", "other"], ["DEL", "view:lock"])
    assert "problems: 2" in cli(copy, "import", path, "--verify", code=1)


def test_blocked_client_gets_a_restored_job(node, saved):
    node.call("RPUSH", "jobs", "first")
    path = saved()
    node.call("FLUSHALL")
    waiter = block(node, "BLPOP jobs 0")
    cli(node, "import", path)
    assert waiter.read() == [b"jobs", b"first"]


def test_refusals(node, saved, tmp_path):
    empty = saved().rename(tmp_path / "empty.rkv")
    node.fill(2000)
    path = saved()
    assert "FLUSH" in cli(node, "import", empty, "--prune", code=1)
    assert "continuous backup" in cli(node, "import", path, "--until", "1m ago", code=1)
    assert "No such file" in cli(node, "import", tmp_path / "typo.rkv", code=1)
    for arguments in (
        [path, "--follow"],
        [path, "--db", 16],
        [tmp_path / "typo", "--until", "1m ago"],
        [tmp_path / "dump.rdb", "--dry-run"],
        ["redis://127.0.0.1:1", "--pattern", "a*"],
    ):
        cli(node, "import", *arguments, code=2)
    assert node.call("DBSIZE") == 2000
    node.call("FLUSHALL")
    whole = path.read_bytes()
    path.write_bytes(whole[:-1])
    assert "truncated" in cli(node, "import", path, code=1)
    assert node.call("DBSIZE") == 0
    path.write_bytes(whole)
    node.call("CONFIG", "SET", "maxmemory", MIB)
    output = cli(node, "import", path, code=1)
    assert "incomplete" in output and output.count("OOM") == 1


def fill_large(node, kind):
    """A collection that is larger than any argument."""
    before = {"hash": lambda n: [n], "zset": lambda n: [n], "stream": lambda n: [f"{n}-1", "f"]}
    verb = {"hash": "HSET", "list": "RPUSH", "set": "SADD", "zset": "ZADD", "stream": "XADD"}[kind]
    rows = (
        [*before.get(kind, lambda _: [])(n), b"%d" % n + b"v" * 50 * KIB] for n in range(1, 201)
    )
    with select(node, 2) as connection:
        run(connection, *([verb, "large", *row] for row in rows), ["PEXPIRE", "large", HOUR_MS])


@pytest.mark.parametrize(
    "kind", [it if it == "list" else pytest.param(it, marks=pytest.mark.slow) for it in TYPES]
)
def test_large_collection_appears_atomically(backup, node, saved, kind):
    fill_large(node, kind)
    connection = select(node, 2)
    value, deadline, path = (
        read(connection, "large"),
        connection.call("PEXPIRETIME", "large"),
        saved(),
    )
    node.call("FLUSHALL")
    length = {"hash": "HLEN", "list": "LLEN", "set": "SCARD", "zset": "ZCARD", "stream": "XLEN"}[
        kind
    ]
    tool, seen = Background(backup.owner, node, "import", path), set()
    while tool.process.poll() is None:
        seen.add(connection.call(length, "large"))
        time.sleep(0.001)
    tool.wait()
    assert seen <= {0, 200} and connection.call("KEYS", "*") == [b"large"]
    assert (read(connection, "large"), connection.call("PEXPIRETIME", "large")) == (value, deadline)
    assert "unchanged: 1" in cli(node, "import", path)
    run(connection, ["DEL", "large"], ["SET", "large", "other"])
    assert "kept: 1" in cli(node, "import", path, code=1)
    cli(node, "import", path, "--replace")
    assert read(connection, "large") == value


@pytest.mark.slow
@pytest.mark.parametrize("event", ["flush", "write", "kill"])
def test_event_while_a_large_collection_is_built(backup, node, saved, event):
    connection = select(node, 2)
    fill_large(node, "list")
    path = saved()
    node.call("FLUSHALL")
    # The relay holds back the second half of the list until the event has happened.
    has_happened = threading.Event()
    backup.owner.callback(has_happened.set)
    relay = Relay(backup.owner, node, lambda total: total < 5 * MIB or has_happened.wait())
    tool = Background(backup.owner, relay, "import", path)
    keys = tool.wait_until("the temporary key", lambda: connection.call("KEYS", "*"))
    tool.wait_until("its TTL", lambda: connection.call("PTTL", keys[0]) > 0)
    if event == "kill":
        tool.kill()
        assert 0 < connection.call("TTL", keys[0]) <= 600 and keys != [b"large"]
        return
    connection.call(*{"flush": ["FLUSHALL"], "write": ["RPUSH", "large", "new"]}[event])
    has_happened.set()
    tool.wait(code=1)
    assert dump(node) == ({} if event == "flush" else {(2, b"large"): ([b"new"], False)})


@pytest.mark.slow
def test_writes_that_race_with_the_import_are_never_lost(backup, new_cluster, tmp_path):
    cluster = new_cluster(3, LONG_REQUESTS).start()
    _, gateway, _ = cluster.leader_first()
    gateway.fill(60_000, b"old")
    for kind in TYPES:
        fill(gateway, kind, kind)
    gateway.back_up(tmp_path / "backup.rkv")
    original = backup.restore(source=tmp_path / "backup.rkv")
    gateway.call("FLUSHALL")
    keys = [f"key:{number:06}" for number in range(0, 60_000, 100)]

    def write():
        for key in keys:
            wait_for("a write", lambda key=key: gateway.call("SET", key, "new"))
            time.sleep(0.002)

    tool = Background(cluster, cluster.leader_first()[0], "import", tmp_path / "backup.rkv")
    writer = threading.Thread(target=write)
    writer.start()
    wait_for("the first keys", lambda: gateway.call("DBSIZE") > 5000)
    replace_leader(cluster, gateway)
    writer.join()
    assert tool.process.wait() in (0, 1) and "incomplete" not in tool.output
    run(original, *(["SET", key, "new"] for key in keys))
    assert_equal(original, gateway)


@pytest.mark.slow
def test_neither_the_latest_state_nor_a_new_lineage_passes_for_the_lost_data(
    backup, node, new_cluster
):
    node.call("SET", "key", "old")
    backup.start(node)
    node.call("FLUSHALL")
    backup.stop(node)
    assert "--before-revision or --until" in cli(node, "import", backup.path, code=1)
    (empty,) = new_cluster(1).start().nodes
    backup.launch(empty)
    backup.tool.expect("saved")
    assert "several lineages" in cli(empty, "import", backup.path, "--verify", code=1)

"""An import destroys nothing that the operator has not asked for, whatever its source is."""

import pytest
from harness import wait_for
from keyspace import HOUR_MS, dump, run
from test_rdb_files import rdb, record
from test_rdb_input import BASE, KEYS
from transfer import Relay, cli

pytest_plugins = ["migration"]


@pytest.fixture(params=["backup", "RDB file", "server"])
def source_of(request, node, new_migration, tmp_path):
    """A function from keys to a source that has them, each with the value `old`."""

    def create(*keys):
        if request.param == "RDB file":
            path = tmp_path / "dump.rdb"
            path.write_bytes(rdb(*(record(key.encode(), b"old") for key in keys)))
            return path
        writes = [["SET", key, "old"] for key in keys]
        if request.param == "server":
            migration = new_migration(node)
            run(migration.source, *writes)
            return migration.url
        run(node, *writes)
        node.back_up(path := tmp_path / "backup.rkv")
        return path

    return create


def hold(node, *keys):
    lease = node.call("LEASE", "GRANT", HOUR_MS)
    run(node, *(["SET", key, "held", "LEASE", lease] for key in keys))
    return lease


def test_keys_on_live_leases_are_left_alone_and_named(node, source_of):
    source = source_of("lock:both", "cart")
    run(node, ["MSET", "cart", "new", "extra", 1])
    lease = hold(node, "lock:both", "lock:new")
    output = cli(node, "import", source, "--replace", "--prune")
    assert node.call("LEASE", "TTL", lease, "KEYS")[2] == [b"lock:both", b"lock:new"]
    assert node.call("MGET", "lock:both", "lock:new") == [b"held"] * 2
    assert node.call("MGET", "cart", "extra") == [b"old", None]
    assert '"lock:both"' in output and '"lock:new"' in output
    assert "deleted: 1, copied: 1," in output


def test_live_import_needs_force_while_a_lease_has_keys(migration, node):
    hold(node, "lock")
    migration.source.call("SET", "cart", 1)
    tool = migration.start("--replace")
    wait_for("the outcome", lambda: tool.process.poll() is not None or "lag: " in tool.output)
    assert node.call("GET", "lock") == b"held"
    tool.wait(code=1)
    assert "--force" in tool.output
    migration.follow("--replace", "--force")
    assert node.call("KEYS", "*") == [b"cart"]


@pytest.mark.parametrize("source_of", ["RDB file", "server"], indirect=True)
def test_old_data_does_not_overwrite_a_protected_cluster(node, source_of):
    source = source_of("cart")
    run(node, ["MSET", "cart", "new", "order", 1], ["MIRROR", "PROTECT", "ON"])
    for flag in ("--replace", "--prune"):
        assert "--force" in cli(node, "import", source, flag, code=1)
    assert node.call("MGET", "cart", "order") == [b"new", b"1"]
    cli(node, "import", source, "--replace", "--prune", "--force")
    assert node.call("MGET", "cart", "order") == [b"old", None]


def test_empty_source_prunes_nothing(node, source_of):
    source = source_of()
    node.call("SET", "cart", 1)
    assert "--prune" in cli(node, "import", source, "--replace", "--prune", code=1)
    assert node.call("DBSIZE") == 1


def test_source_without_keys_in_the_selected_database_prunes_nothing(migration, node):
    migration.source.call("SET", "cart", 1)
    run(node, ["SELECT", 3], ["SET", "cart", 1])
    assert "--prune" in cli(node, "import", f"{migration.url}/3", "--prune", code=1)
    assert set(dump(node)) == {(3, b"cart")}


SHARD = rdb(b"\xf4\5\1\0", KEYS, version=12)


@pytest.mark.parametrize(
    ("data", "flags", "named"),
    [(SHARD, [], "--merge"), (SHARD, ["--prune"], "--merge"), (BASE, ["--prune"], "--prune")],
    ids=["shard", "shard with --prune", "base of an AOF with --prune"],
)
def test_part_of_a_data_set_is_not_taken_for_the_whole(node, data, flags, named):
    node.call("SET", "other", 1)
    assert named in cli(node, "import", "-", *flags, stdin=data, code=1)
    assert node.call("KEYS", "*") == [b"other"]


def test_database_in_the_url_that_would_be_ignored_is_bad_usage(migration, node):
    migration.source.call("SET", "a", 1)
    node.call("SET", "cart", 1)
    url = f"redis://{node.address}/3"
    for source in ("-", migration.url, f"{migration.url}/1"):
        cli(node, "-u", url, "import", source, "--replace", "--prune", stdin=rdb(KEYS), code=2)
    assert set(dump(node)) == {(0, b"cart")}
    cli(node, "-u", url, "import", f"{migration.url}/3")


def test_key_that_a_client_deletes_first_does_not_count_as_deleted(migration, node):
    def delete_after_the_scan(_):
        if "cmdstat_scan" in node.info():
            node.call("DEL", "finished")

    migration.source.call("SET", "cart", 1)
    node.call("MSET", "finished", 1, "extra", 1)
    relay = Relay(migration.owner, node, delete_after_the_scan)
    assert "deleted: 1," in cli(relay, "import", migration.url, "--prune")

"""Clusters whose members run both the build under test and the release in RAFTKV_OLD_BIN."""

import itertools
import json
import re
import shutil
import subprocess
import time

import pytest
from backups import Backup, Key
from client_proxy import Proxy
from consumers import consuming
from harness import (
    BIN,
    DEFAULT_ELECTIONS,
    DEFAULT_MEMORY_LIMIT,
    KIB,
    LATE_ELECTIONS,
    LONG_REQUESTS,
    MIB,
    TIMEOUT_S,
    ReplyError,
    paused,
    wait_for,
)
from keyspace import HOUR_MS, block, populate, run, select
from recordings import HOLD
from security import reload
from test_upgrade import (
    Load,
    command_sets,
    compare_contents,
    restart,
    send_snapshot,
    upgrade,
)
from transfer import LIGHT_LOAD_S, cli, libraries, read_page, writing
from verdicts import dashboard, eventually, stable_notes, status

pytestmark = pytest.mark.slow

# Small segments let SAVE discard the log. The debug level logs why each peer connection ended.
SETTINGS = LONG_REQUESTS | {"storage.segment_bytes": 64 * KIB, "log.level": "debug"}
# With the default limit, the nodes also exchange their defaults, and the leader logs the lowest.
ALL_FORMATS = SETTINGS | DEFAULT_MEMORY_LIMIT
ALONE = SETTINGS | DEFAULT_ELECTIONS
LEASES = LATE_ELECTIONS | {"raft.lease": True, "client.read_mode": "lease"}
SMALL_CACHE = {"limits.max_memory": MIB, "limits.cache_keys": ["cache:"]}
FAULT_COUNTERS = (
    "raft_peer_rejects",
    "raft_malformed_batches",
    "raft_bad_snapshots",
    "raft_diverging_peers",
)
# Any other reason for the end of a peer connection is a protocol error.
ORDINARY_DISCONNECT = re.compile(
    "os error|closed the connection|reconnected|timed out|not reading|rejected or dropped"
)
# An outcome of more than 1 MiB is logged in parts.
LARGE_BYTES = MIB + 100 * KIB
UPLOADED_BYTES = MIB + 200 * KIB
SET_LARGE = f"redis.call('SET', KEYS[1], ARGV[1] .. string.rep('x', {LARGE_BYTES}))"
COPY_START = "return redis.call('SET', KEYS[2], redis.call('GETRANGE', KEYS[1], 0, ARGV[1] - 1))"
LIBRARY = """#!lua name=library
redis.register_function('f', function(keys) return redis.call('SET', keys[1], '{}') end)"""


class WatchingLoad(Load):
    """Adds transactions that watch missing keys, while one of those is created and deleted."""

    def __init__(self, cluster):
        self.has_committed = {}
        super().__init__(cluster, (self.deletions, self.watch_contended, self.watch_missing))

    def deletions(self, connection, key):
        for name in ("busy", key):
            connection.pipeline(["SET", name, 1], ["DEL", name])

    def watch_contended(self, connection, key):
        self.watch(connection, "busy", key)

    def watch_missing(self, connection, key):
        self.watch(connection, f"missing:{key}", key)

    def watch(self, connection, watched, key):
        for command in (["WATCH", watched], ["MULTI"], ["INCR", key]):
            connection.call(*command)
        self.has_committed[key] = connection.call("EXEC") is not None

    def check(self, node):
        super().check(node)
        assert set(self.has_committed.values()) == {True, False}
        expected = [b"1" if it else None for it in self.has_committed.values()]
        assert node.call("MGET", *self.has_committed) == expected


def use_watches(gateway, other, name):
    """Each watched key is written through another node, so each transaction must abort."""
    states = {"missing": [], "deleted": ["SET {} 1", "DEL {}"], "existing": ["SET {} 1"]}
    changes = (["SET {} 2"], ["SET {} 2", "DEL {}"])
    for (state, before), between in itertools.product(states.items(), changes):
        key = f"{name}:{state}:{len(between)}"
        run(other, *(command.format(key).split() for command in before))
        with gateway.connect() as connection:
            connection.call("WATCH", key)
            run(other, *(command.format(key).split() for command in between))
            assert run(connection, ["MULTI"], ["SET", key, "ran"], ["EXEC"])[-1] is None


def use_scripts(gateway, other, name):
    run(
        gateway,
        ["EVAL", SET_LARGE, 1, "large", name],
        ["SET", "large", "never", "NX"],
        ["FUNCTION", "LOAD", "REPLACE", LIBRARY.format(name)],
    )
    run(other, ["EVAL", COPY_START, 2, "large", "copy", len(name)], ["FCALL", "f", 1, "called"])
    assert gateway.call("MGET", "copy", "called") == [name.encode()] * 2
    assert other.call("STRLEN", "large") == len(name) + LARGE_BYTES


def use_deadlines(gateway, other, name):
    fields, lease = f"{name}:fields", gateway.call("LEASE", "GRANT", HOUR_MS)
    run(
        gateway,
        ["HSET", fields, "short", 1, "long", 2],
        ["HPEXPIRE", fields, 50, "FIELDS", 1, "short"],
        ["HPEXPIRE", fields, HOUR_MS, "FIELDS", 1, "long"],
        ["SET", f"{name}:absolute", 1, "PXAT", int(time.time() * 1000) + HOUR_MS],
        ["SET", f"{name}:leased", 1, "LEASE", lease],
    )
    other.call("LEASE", "REVOKE", lease)
    assert gateway.call("EXISTS", f"{name}:leased") == 0
    wait_for("the field to expire", lambda: other.call("HKEYS", fields) == [b"long"])


def use_users(gateway, other, name):
    key = f"{name}:allowed"
    for user in (name, f"{name}:deleted"):
        gateway.call("ACL", "SETUSER", user, "on", ">password", f"(~{key} +set)")
    gateway.call("ACL", "DELUSER", f"{name}:deleted")
    with wait_for("the user", lambda: other.connect(name, "password")) as connection:
        allowed, denied = connection.pipeline(["SET", key, 1], ["SET", f"{name}:denied", 1])
    assert (allowed, denied.code) == ("OK", "NOPERM")
    with pytest.raises(ReplyError, match="WRONGPASS"):
        other.connect(name, "wrong")


def use_messages(gateway, other, name):
    with other.connect() as subscriber:
        subscriber.call("SUBSCRIBE", name)
        run(gateway, *(["PUBLISH", name, number] for number in range(10)))
        assert [int(subscriber.read()[2]) for _ in range(10)] == list(range(10))
    with block(other, f"BLPOP {name}:queue 0") as waiter:
        gateway.call("RPUSH", f"{name}:queue", "job")
        assert waiter.read()[1] == b"job"


def use_groups(gateway, other, name):
    key, group = f"{name}:jobs", "invoice-senders"
    run(gateway, ["XADD", key, 1, "job", 1], ["XGROUP", "CREATE", key, group, "$"])
    read = f"XREADGROUP GROUP {group} worker-eu-west-1 BLOCK 0 STREAMS {key} >"
    with block(other, read) as waiter:
        gateway.call("XGROUP", "SETID", key, group, 0)
        assert waiter.read() == [[key.encode(), [[b"1-0", [b"job", b"1"]]]]]
    with block(other, read) as waiter:
        gateway.call("XGROUP", "DESTROY", key, group)
        assert waiter.read().code == "NOGROUP"


def use_claims(gateway, other, name):
    """The first CLAIM builds the group's index of deliveries by time, and the second reads it."""
    key = f"{name}:claims"
    read = f"XREADGROUP GROUP workers worker-1 CLAIM {HOUR_MS} STREAMS {key} >".split()
    run(gateway, *(["XADD", key, number, "job", number] for number in range(1, 51)))
    run(gateway, ["XGROUP", "CREATE", key, "workers", 0], read)
    gateway.call("XCLAIM", key, "workers", "departed", 0, 7, "TIME", 1000)
    assert [entry[0] for entry in other.call(*read)[0][1]] == [b"7-0"]


def use_tracked_scripts(gateway, other, name):
    """The script does not declare the key that it reads, so only its outcome names that key."""
    key = f"{name}:tracked"
    script = "redis.call('GET', ARGV[1]) return redis.call('INCR', 'tracked-scripts')"
    with gateway.connect() as client:
        run(client, ["HELLO", 3], ["CLIENT", "TRACKING", "ON"], ["EVAL", script, 0, key])
        other.call("SET", key, 1)
        assert client.read() == [b"invalidate", [key.encode()]]


def use_uploads(gateway, other, name):
    """This write is logged in parts. A session caches the long reply."""
    key, value = f"{name}:uploaded", name.encode() + b"x" * UPLOADED_BYTES
    gateway.call("SET", key, value)
    take = ["SESSION", "DO", gateway.call("SESSION", "OPEN"), 1, 1, "GETDEL", key]
    assert [node.call(*take) == value for node in (gateway, other)] == [True, True]
    other.call("SESSION", "CLOSE", take[2])


def use_locks(gateway, other, name):
    key = f"{name}:lock"
    token = gateway.call("ACQUIRE", key, "holder", 0, "PX", HOUR_MS)
    with block(other, f"ACQUIRE {key} waiter 0 PX {HOUR_MS}") as waiter:
        gateway.call("DEL", key)
        assert waiter.read() == gateway.call("GETREV", key)[1] > token


def use_database_rules(gateway, other, name):
    user = f"{name}:confined"
    gateway.call("ACL", "SETUSER", user, "on", ">password", "~*", "+@all", "db=15")
    with wait_for("the user", lambda: other.connect(user, "password")) as connection:
        denied, *allowed = connection.pipeline(["SET", user, 1], ["SELECT", 15], ["SET", user, 1])
    assert (denied.code, allowed) == ("NOPERM", ["OK", "OK"])


def use_features(cluster, name):
    """Use each feature through every node, and observe it through the next."""
    uses = [use_watches, use_scripts, use_deadlines, use_users, use_messages, use_groups]
    uses += [use_claims, use_tracked_scripts, use_uploads, use_locks, use_database_rules]
    for gateway, other in itertools.pairwise([*cluster.nodes, cluster.nodes[0]]):
        for use in uses:
            use(gateway, other, f"{name}:{gateway.id}")
    compare_contents(cluster)


def use_memory_limit(cluster):
    """Every node decides by itself which commands of a logged pipeline exceed the limit."""
    limit = cluster.nodes[0].info()["used_memory_dataset"] + 50 * KIB
    keys = [f"limited:{number}" for number in range(100)]
    writes = [["SET", key, b"x" * KIB] for key in keys]
    for node in cluster.nodes:
        node.call("CONFIG", "SET", "maxmemory", limit)
    for leader, gateway in itertools.product(cluster.nodes, repeat=2):
        leader.lead()
        wait_for("free memory", lambda node=gateway: node.call(*writes[0]))
        assert gateway.pipeline(*writes)[-1].code == "OOM"
        gateway.pipeline(["DEL", *keys[:10]], *writes[-20:])
        assert len({tuple(node.call("MGET", *keys)) for node in cluster.nodes}) == 1
        gateway.call("DEL", *keys)
    for node in cluster.nodes:
        node.call("CONFIG", "SET", "maxmemory", 0)
    wait_for("writes", lambda: all(it == "OK" for it in cluster.nodes[0].pipeline(*writes)))


def state_of(node):
    """All keys with their values, deadlines and revisions, and the leases, users and functions."""
    state = {"users": node.call("ACL", "LIST"), "functions": libraries(node)}
    for lease in node.call("LEASE", "LIST"):
        state["lease", lease] = node.call("LEASE", "TTL", lease, "KEYS")[2]
    for database in (0, 15):
        with select(node, database) as connection:
            keys = connection.call("KEYS", "*")
            page = read_page(connection, keys, has_deadlines=True)
            # GETREV refuses a collection.
            strings = [key for key in keys if page[key][0] == "string"]
            revisions = run(connection, *(["GETREV", key] for key in strings))
        state |= {(database, key): value for key, value in page.items()}
        state |= {(database, key, "revision"): it[1] for key, it in zip(strings, revisions)}
    return state


def assert_state(node, expected):
    state = state_of(node)
    different = [
        key for key in state.keys() | expected.keys() if state.get(key) != expected.get(key)
    ]
    assert not different, f"{node} differs"


def assert_no_faults(nodes):
    """The counters start again with each process, but the log covers all of them."""
    common = min(node.info()["raft_command_set_known"] for node in nodes)
    for node in nodes:
        info = node.info()
        assert info["raft_command_set"] == common
        assert not list(node.data.glob("damaged-*")) + list(node.data.glob("snap/*.damaged"))
        for line in node.log.read_text().splitlines():
            assert "[ERROR]" not in line and "DIVERGENCE" not in line, f"{node}: {line}"
            if "is disconnected: " in line or "peer port connection closed: " in line:
                assert ORDINARY_DISCONNECT.search(line), f"{node}: {line}"
        # The log comes first, because it names the cause.
        assert {name: info[name] for name in FAULT_COUNTERS} == dict.fromkeys(FAULT_COUNTERS, 0)


def disturb(cluster, load):
    """Replace each node as leader after a crash and after a pause, then crash all at once."""
    for node in cluster.nodes:
        survivor = next(it for it in cluster.nodes if it is not node)

        def is_replaced(node=node, survivor=survivor):
            return survivor.info()["raft_leader_id"] not in (0, node.id)

        node.lead()
        with paused([node]):
            wait_for("an election", is_replaced)
        cluster.wait_ready()
        node.lead()
        assert_no_faults(cluster.nodes)
        node.kill()
        wait_for("an election", is_replaced)
        node.start()
        cluster.wait_ready()
    load.advance()
    assert_no_faults(cluster.nodes)
    cluster.kill()
    cluster.start()
    load.advance()


def inspect(binaries, *arguments):
    command = [binaries / "raftkvd", "snapshot", "inspect", "--json", *arguments]
    return json.loads(subprocess.check_output(command, timeout=TIMEOUT_S))


def copy_without_later_snapshots(backup, binaries):
    """Copy a continuous backup so that a restore replays the log of its last period in full."""
    (lineage,) = inspect(binaries, backup.path)["lineages"]
    first = lineage["restorable"][-1]["first_revision"]
    copy = shutil.copytree(backup.path, backup.owner.root / "copy")
    for snapshot in copy.glob("*/snapshot-*.rkv"):
        if inspect(binaries, snapshot)["revision"] > first:
            snapshot.unlink()
    return copy


def test_old_release_reads_all_that_is_sent_and_stored_under_its_command_set(
    new_cluster, old_bin, new_command_set, cleanup
):
    cluster = new_cluster(3, ALL_FORMATS, old_bin).start()
    *upgraded, old = cluster.nodes
    for node in upgraded:
        upgrade(cluster, node)
    populate(upgraded[0])
    load = WatchingLoad(cluster)
    cleanup.callback(load.stop)
    backup = Backup(new_cluster)
    backup.start(upgraded[0])

    for leader, follower in ((upgraded[0], old), (old, upgraded[1]), (upgraded[1], old)):
        leader.lead()
        use_features(cluster, f"under:{leader.id}")
        load.advance()
        assert_no_faults(cluster.nodes)
        send_snapshot(leader, follower)
    disturb(cluster, load)
    # Each directory ends with a snapshot that its own node wrote, and a log after it.
    for node in cluster.nodes:
        node.save()
    upgraded[0].lead()
    use_features(cluster, "tail")
    load.advance()
    load.stop()
    for node in cluster.nodes:
        load.check(node)
    wait_for("short leases to expire", lambda: old.call("LEASE", "LIST") == [load.lease])
    use_memory_limit(cluster)
    backup.stop(upgraded[0])
    assert any(f"reading from {node.address}" in backup.tool.output for node in upgraded)

    expected = state_of(old)
    for node in upgraded:
        assert_state(node, expected)
    assert_no_faults(cluster.nodes)

    # Without peers, a node cannot replace data that it has failed to read.
    upgraded[0].stop()
    upgraded[1].kill()
    old.stop()
    for position, node in enumerate(cluster.nodes):
        alone = new_cluster(3, ALONE, old_bin).nodes[position]
        subprocess.check_call(["cp", "-a", "--sparse=always", node.data, alone.data])
        config = alone.write_config()
        assert alone.run("raftkvd", "verify", alone.data, "-c", config) == 0
        confirmation = "--yes-i-lost-the-majority-for-good"
        assert alone.run("raftkvd", "recover-quorum", "-c", config, confirmation) == 0
        alone.start()
        alone.wait_healthy()
        assert_state(alone, expected)
        alone.stop()

    # A single backup takes a snapshot, which would have covered the log of those copies.
    cluster.start()
    files = [backup.owner.root / f"node{node.id}.rkv" for node in upgraded]
    for node, file in zip(upgraded, files, strict=True):
        node.back_up(file)
    for source in (*files, backup.path, copy_without_later_snapshots(backup, old_bin)):
        inspect(old_bin, source)
        (restored,) = new_cluster(1, ALONE, old_bin).nodes
        restored.restore(source)
        restored.start()
        restored.wait_healthy()
        assert_state(restored, expected)
        restored.stop()

    known = [node.info()["raft_command_set_known"] for node in upgraded]
    for node in upgraded:
        assert_no_faults(cluster.nodes)
        node.stop()
        node.bin = old_bin
        node.start()
        cluster.wait_ready()
        node.lead()
        assert_state(node, expected)
    use_features(cluster, "returned")
    assert_no_faults(cluster.nodes)
    assert known == [new_command_set] * 2


def test_old_release_reads_all_that_a_held_cluster_has_stored(new_cluster, old_bin, tmp_path):
    """No old node is left in the cluster, so only the hold keeps the formats readable."""
    cluster = new_cluster(3, ALL_FORMATS, old_bin).start()
    first, second, third = cluster.nodes
    old_sets = command_sets(cluster)
    for node in cluster.nodes:
        node.env = HOLD
        restart(cluster, node, BIN)
    populate(first)
    use_features(cluster, "snapshot")
    send_snapshot(first, third)
    for node in cluster.nodes:
        node.save()
    backup = Backup(new_cluster)
    backup.start(first)
    use_features(cluster, "tail")
    backup.stop(first)
    key, files = Key(tmp_path / "key.txt"), [tmp_path / "backup.rkv", tmp_path / "backup.rkv.age"]
    # Only this node's log is covered by the snapshot of a backup.
    second.lead()
    for file, flags in zip(files, ([], ["--compress", *key.public]), strict=True):
        cli(second, "snapshot", "save", file, *flags)
    expected = state_of(first)
    assert command_sets(cluster) == old_sets

    cluster.kill()
    for node in cluster.nodes:
        node.bin = old_bin
        assert node.run("raftkvd", "verify", node.data, "-c", node.write_config()) == 0
    for node in cluster.start().nodes:
        assert_state(node, expected)
    use_features(cluster, "returned")
    assert_no_faults(cluster.nodes)
    cluster.kill()

    for source in (*files, backup.path, copy_without_later_snapshots(backup, old_bin)):
        (restored,) = new_cluster(1, ALONE, old_bin).nodes
        restored.restore(source, *key.private)
        restored.start()
        restored.wait_healthy()
        assert_state(restored, expected)
        restored.stop()


def limit_commands(cluster, size):
    """Set the size of the largest command."""
    for node in cluster.nodes:
        reload(node, {"limits.large_command_memory": 2 * size})
    wait_for(
        "the size limit",
        lambda: all(node.info()["raft_max_command_bytes"] == size for node in cluster.nodes),
    )


def overflow_cache(gateway, name):
    """Write twice as much as the memory limit allows, and return the errors."""
    writes = (["SET", f"cache:{name}:{number}", b"x" * 16 * KIB] for number in range(128))
    return {reply.code for reply in gateway.pipeline(*writes) if reply != "OK"}


def test_both_builds_evict_and_hold_large_values_alike(new_cluster, old_bin):
    cluster = new_cluster(3, SETTINGS, old_bin)
    new, old, _ = cluster.nodes
    new.bin = BIN
    cluster.start()
    limit_commands(cluster, 16 * MIB)
    for leader, follower in ((new, old), (old, new)):
        leader.lead()
        value = b"%d" % leader.id * (9 * MIB)
        leader.call("SET", "report", value)
        send_snapshot(leader, follower)
        assert [node.call("GET", "report") == value for node in (new, old)] == [True, True]
    compare_contents(cluster)

    old.call("FLUSHALL")
    for node in cluster.nodes:
        reload(node, SMALL_CACHE)
    wait_for("the list", lambda: all("cache:" in it.info()["cache_keys"] for it in cluster.nodes))
    for leader, gateway in ((new, old), (old, new)):
        leader.lead()
        count = gateway.info()["evicted_keys"]
        overflow_cache(gateway, leader.id)
        wait_for("an eviction", lambda it=gateway, count=count: it.info()["evicted_keys"] > count)
    compare_contents(cluster)
    assert_no_faults(cluster.nodes)


# Each call is longer than a client's command may be. The last MSET fails at its third value.
HUGE_CALLS = """
    local report, name = string.rep('report..', 5 * 2^17), ARGV[1] .. ':'
    local keys = {name .. 'deleted', name .. 'deleted'}
    for i = 3, 250 do keys[i] = string.rep('k', 60000) end
    local failed = {name .. 'a', report, name .. 'b', report, name .. 'c', report .. report}
    return {
      redis.call('MSET', name .. 'twice', report, name .. 'deleted', report,
        name .. 'twice', report .. '2'),
      redis.call('MSETNX', name .. 'x', report, name .. 'y', report, name .. 'twice', report),
      redis.call('DEL', unpack(keys)),
      redis.pcall('MSET', unpack(failed)).err and 'refused',
      report,
    }"""


def test_both_builds_apply_huge_calls_of_a_script_alike(new_cluster, old_bin):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    *upgraded, old = cluster.nodes
    for node in upgraded:
        upgrade(cluster, node)
    limit_commands(cluster, 12 * MIB)
    for leader, gateway in ((upgraded[0], old), (old, upgraded[0]), upgraded):
        leader.lead()
        *replies, report = gateway.call("EVAL", HUGE_CALLS, 0, f"reports:{leader.id}:{gateway.id}")
        assert (replies, len(report)) == (["OK", 0, 1, b"refused"], 5 * MIB)
    assert old.call("DBSIZE") == 3
    expected = state_of(old)
    for node in upgraded:
        assert_state(node, expected)
    assert_no_faults(cluster.nodes)


@pytest.mark.parametrize("builds", ["new-old-old", "new-new-old", "old-new-new", "old-old-new"])
def test_bootstrap_activates_the_newest_common_command_set(
    new_cluster, old_bin, new_command_set, builds
):
    cluster = new_cluster(3, LONG_REQUESTS)
    for node, build in zip(cluster.nodes, builds.split("-"), strict=True):
        node.bin = old_bin if build == "old" else BIN
    # This waits until all nodes use the newest command set that they all know.
    cluster.start()
    # Any of them may have won the first election, and none may raise the set when it leads.
    for node in cluster.nodes:
        node.lead()
    (common,) = {it.info()["raft_command_set_known"] for it in cluster.nodes if it.bin == old_bin}
    assert [node.call("INCR", "counter") for node in cluster.nodes] == [1, 2, 3]
    assert {node.info()["raft_command_set"] for node in cluster.nodes} == {common}

    for node in reversed(cluster.nodes):
        if node.bin == old_bin:
            upgrade(cluster, node)
    assert [node.call("INCR", "counter") for node in cluster.nodes] == [4, 5, 6]
    assert {node.info()["raft_command_set"] for node in cluster.nodes} == {new_command_set}


def scripts_and_transactions(_number):
    """One pipeline, which adds 3 to the counter."""
    script = ["EVAL", "return redis.call('INCR', KEYS[1])", 1, "pipelined"]
    return [script, ["MULTI"], ["INCR", "pipelined"], script, ["EXEC"]]


def test_old_proxy_hides_an_upgrade_and_the_way_back(new_cluster, old_bin):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    proxy = Proxy(cluster, binaries=old_bin).start()
    with (
        proxy.closing_no_client(),
        consuming(proxy.connect) as advance,
        writing(proxy, scripts_and_transactions, LIGHT_LOAD_S) as pipelines,
    ):
        # The last upgrade activates any new command set.
        for binaries, env in ((BIN, HOLD), (old_bin, HOLD), (BIN, {})):
            for node in cluster.nodes:
                node.env = env
                restart(cluster, node, binaries)
                advance()
            failovers = proxy.failovers()
            for node in cluster.nodes:
                node.kill()
                advance()
                node.start()
                node.wait_healthy()
            assert proxy.failovers() > failovers
            pipelines.advance(1)
    assert int(proxy.call("GET", "pipelined")) == 3 * pipelines.acknowledged
    cluster.wait_ready()
    assert_no_faults(cluster.nodes)


def test_new_proxy_waits_for_an_upgraded_node_and_uses_any(new_cluster, old_bin):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    seed, first, second = cluster.nodes
    proxy = Proxy(cluster, binaries=BIN, seeds=[seed]).start(wait=False)

    def move(node, binaries):
        node.env = HOLD
        restart(cluster, node, binaries)

    def is_waiting():
        answer = proxy.get("/readyz")
        return not answer.ok and answer.text.count("upgrade the nodes before their proxies") == 3

    wait_for("the proxy to find only older nodes", is_waiting)
    move(first, BIN)
    proxy.wait_ready()
    with proxy.closing_no_client(), proxy.connect() as client:
        assert client.call("INCR", "visits") == 1
        move(second, BIN)
        move(first, old_bin)
        assert client.call("INCR", "visits") == 2
        move(second, old_bin)
        wait_for("the proxy to lose its last node", is_waiting)
        for node in cluster.nodes:
            node.env = {}
            restart(cluster, node, BIN)
        assert client.call("INCR", "visits") == 3
    cluster.wait_ready()
    assert_no_faults(cluster.nodes)


def test_old_proxy_carries_a_watch_between_releases(new_cluster, old_bin):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    proxy = Proxy(cluster, binaries=old_bin).start()
    watchers = {"unchanged": proxy.connect(), "changed": proxy.connect()}
    for binaries in (BIN, old_bin):
        for key, watcher in watchers.items():
            run(watcher, ["SET", key, 100], ["WATCH", key, "missing"])
        proxy.call("INCRBY", "changed", 50)
        for node in cluster.nodes:
            node.env = HOLD
            restart(cluster, node, binaries)
        for key, expected in (("unchanged", [90]), ("changed", None)):
            assert run(watchers[key], ["MULTI"], ["DECRBY", key, 10], ["EXEC"])[-1] == expected


@pytest.mark.parametrize("build", ["old", "new"])
def test_priority_and_leases_work_between_releases(new_cluster, old_bin, build):
    """The preferred node has `build`, and both other nodes have the other release."""
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    preferred, *others = cluster.nodes
    cluster.kill()
    for node in cluster.nodes:
        node.bin = old_bin if (node is preferred) == (build == "old") else BIN
        node.settings |= LEASES
    # A leader from RAFT TRANSFER would ignore priorities, so the others elect one first.
    for node in others:
        node.start()
    wait_for("a leader", lambda: others[0].call("SET", "region", "eu-west-1"))
    preferred.settings["cluster.leader_priority"] = 10
    preferred.start()

    def read_without_followers():
        """Only a lease allows this read. On a busy machine, one may end before the read arrives."""
        if preferred.info()["raft_role"] != "leader":
            return None
        with preferred.connect() as client:
            client.call("INCR", "visits")
            client.call("GET", "region")
            with paused(others):
                return client.call("GET", "region")

    assert wait_for("a lease read", read_without_followers, 3 * TIMEOUT_S) == b"eu-west-1"
    assert_no_faults(cluster.nodes)


def test_status_of_a_mixed_cluster(new_cluster, old_bin):
    cluster = new_cluster(3, binaries=old_bin)
    new, old, _ = cluster.nodes
    new.bin = BIN
    cluster.start()
    notes = ["versions_differ", "upgrade_in_progress"]
    for leader in (new, old):
        leader.lead()
        for probe in (lambda: status([old]), lambda: dashboard(new), lambda: dashboard(old)):
            assert [it["code"] for it in stable_notes(eventually(probe, "healthy"))] == notes

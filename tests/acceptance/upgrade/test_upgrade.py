"""A rolling upgrade from the release in RAFTKV_OLD_BIN, under load."""

import hashlib
import random
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import (
    BIN,
    DEFAULT_ELECTIONS,
    KIB,
    LONG_REQUESTS,
    SMALL_LOG,
    TIMEOUT_S,
    Node,
    ReplyError,
    wait_for,
)
from keyspace import HOUR_MS, dump, run, transfer_snapshot
from random_commands import Generator
from recordings import HOLD

SETTINGS = SMALL_LOG | LONG_REQUESTS
# Each writer of a load sends at most this many.
WRITES_PER_S = 40
INCR = "return redis.call('INCR', KEYS[1])"
# Replicas agree on the last value only if they apply the same recorded effects.
COUNT = """
    redis.call('INCR', KEYS[1])
    redis.call('SET', 'last:' .. KEYS[2], math.random() .. redis.call('TIME')[2])
    return redis.call('INCR', KEYS[2])"""


class Load:
    """Writes through random nodes and records which writes were acknowledged."""

    def __init__(self, cluster, more_writers=()):
        self.cluster = cluster
        self.session = cluster.nodes[0].call("SESSION", "OPEN")
        self.lease = cluster.nodes[0].call("LEASE", "GRANT", HOUR_MS)
        # Loaded only once, by the old release. NOSCRIPT fails the test.
        self.digest = cluster.nodes[0].call("SCRIPT", "LOAD", COUNT)
        self.script_session = cluster.nodes[0].call("SESSION", "OPEN")
        writers = (self.counter, self.multi, self.txn, self.leased, self.ttl, self.in_session)
        writers += (self.eval, self.evalsha, self.script_multi, self.script_in_session)
        writers += more_writers
        self.acknowledged = {writer.__name__: [] for writer in writers}
        self.attempts = Counter()
        self.stopping = threading.Event()
        self.pool = ThreadPoolExecutor(len(writers))
        self.futures = [self.pool.submit(self.run, writer) for writer in writers]

    def run(self, writer):
        name = writer.__name__
        while not self.stopping.wait(1 / WRITES_PER_S):
            try:
                with random.choice(self.cluster.nodes).connect() as connection:
                    self.attempts[name] += 1
                    writer(connection, f"{name}:{self.attempts[name]}")
                self.acknowledged[name].append(f"{name}:{self.attempts[name]}")
            except ConnectionError:
                pass
            except ReplyError as error:
                assert error.code in ("INDOUBT", "LOADING", "EXECABORT"), error

    # Each attempt has its own key, so that a lost write cannot hide a doubled one.
    def counter(self, connection, key):
        connection.call("INCR", key)

    def multi(self, connection, key):
        for command in (["MULTI"], ["INCR", key], ["INCR", "total:multi"], ["EXEC"]):
            connection.call(*command)

    def txn(self, connection, key):
        connection.call(*f"TXN IF MISSING none THEN 2 INCR {key} THEN 2 INCR total:txn".split())

    def leased(self, connection, key):
        connection.call("SET", key, 1, "LEASE", self.lease)
        connection.call("LEASE", "KEEPALIVE", self.lease)
        # This lease may expire before the SET, so its reply is ignored.
        short = connection.call("LEASE", "GRANT", 300)
        connection.pipeline(["SET", f"short:{key}", 1, "LEASE", short])

    def ttl(self, connection, key):
        connection.call("SET", key, 1, "PX", HOUR_MS)
        connection.call("SET", f"short:{key}", 1, "PX", 100)

    def in_session(self, connection, _key):
        """Repeat the previous command, then send the next. Each reply contains an error."""
        done = len(self.acknowledged["in_session"])
        write = ("TXN", "THEN", 2, "INCR", "total:session", "THEN", 3, "RENAME", "none", "other")
        for number in range(max(done, 1), done + 2):
            reply = connection.call("SESSION", "DO", self.session, number, max(done, 1), *write)
            assert reply[1][0] == number
            assert isinstance(reply[1][1], ReplyError)

    def eval(self, connection, key):
        connection.call("EVAL", COUNT + " -- never loaded", 2, key, "total:eval")

    def evalsha(self, connection, key):
        connection.call("EVALSHA", self.digest, 2, key, "total:evalsha")

    def script_multi(self, connection, key):
        connection.call("MULTI")
        connection.call("EVALSHA", self.digest, 2, key, "total:script_multi")
        connection.call("INCR", "multi-plain")
        connection.call("EVAL", INCR, 1, "multi-eval")
        first, *others = connection.call("EXEC")
        assert others == [first, first]

    def script_in_session(self, connection, _key):
        """Repeat the previous script, then send the next."""
        done = len(self.acknowledged["script_in_session"])
        script = ("EVALSHA", self.digest, 2, "session-calls", "total:script_in_session")
        for number in range(max(done, 1), done + 2):
            mark = (self.script_session, number, max(done, 1))
            assert connection.call("SESSION", "DO", *mark, *script) == number

    def advance(self):
        """Wait for a second's worth of each kind of write. Peers compare digests that often."""
        goals = {name: len(keys) + WRITES_PER_S for name, keys in self.acknowledged.items()}

        def reached():
            for future in self.futures:
                if future.done():
                    future.result()
            return all(len(self.acknowledged[name]) >= goal for name, goal in goals.items())

        wait_for("the load to advance", reached)
        for node in self.cluster.nodes:
            assert node.info()["raft_diverging_peers"] == 0

    def stop(self):
        self.stopping.set()
        self.pool.shutdown()
        for future in self.futures:
            future.result()

    def check(self, node):
        scripts = ("eval", "evalsha", "script_multi")
        for name in ("counter", "multi", "txn", "leased", "ttl", *scripts):
            keys = [key.decode() for key in node.call("KEYS", f"{name}:*")]
            assert not set(self.acknowledged[name]) - set(keys), "lost writes"
            assert set(node.call("MGET", *keys)) == {b"1"}, "doubled writes"
            if name in ("multi", "txn", *scripts):
                assert int(node.call("GET", f"total:{name}")) == len(keys)
        done = len(self.acknowledged["in_session"])
        assert int(node.call("GET", "total:session")) in (done, done + 1)
        done = len(self.acknowledged["script_in_session"])
        assert int(node.call("GET", "total:script_in_session")) in (done, done + 1)
        totals = node.call("MGET", "total:script_multi", "multi-plain", "multi-eval")
        assert len(set(totals)) == 1, "a partial transaction"
        assert node.call("LEASE", "TTL", self.lease, "KEYS")[2] == sorted(
            node.call("KEYS", "leased:*")
        )
        ttls = node.pipeline(*(("PTTL", key) for key in self.acknowledged["ttl"]))
        assert HOUR_MS / 2 < min(ttls) <= max(ttls) <= HOUR_MS
        wait_for("short TTLs and leases to expire", lambda: not node.call("KEYS", "short:*"))


def upgrade(cluster, node):
    node.stop()
    node.bin = BIN
    node.start()
    cluster.wait_ready()


def send_snapshot(leader, follower):
    """A leader would keep its log for 30 s for a follower that has made progress in its term."""
    follower.lead()
    transfer_snapshot(leader, follower)


def compare_contents(cluster):
    """Nodes of both releases must compute the same hash of their contents."""
    leader, follower, _ = cluster.leader_first()
    start = leader.info()["raft_compare_index"]
    assert follower.call("RAFT", "COMPARE") == "OK"

    def agrees(node):
        info = node.info()
        return info["raft_compare_index"] > start and info["raft_compare_equal"] == "1,2,3"

    wait_for("equal contents", lambda: all(map(agrees, cluster.nodes)))


def check_oversized_transaction(cluster, gateway):
    """Its outcome must not depend on the build."""
    gateway.call("SET", "large", b"x" * 100 * KIB)
    reads = [["GET", "large"]] * 200
    gateway.pipeline(["MULTI"], ["INCR", "first"], *reads, ["INCR", "last"], ["EXEC"])
    assert len({tuple(node.call("MGET", "first", "last")) for node in cluster.nodes}) == 1


@pytest.mark.slow
def test_both_builds_apply_collections_and_permissions_alike(new_cluster, old_bin):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    new, old, _ = cluster.nodes
    upgrade(cluster, new)
    generator = Generator("k", 300)
    commands = [command for topic in ("set", "zset", "list") for command in generator.fill(topic)]
    for topic in ["set", "zset", "sort", "stream"] * 500:
        commands.append(generator.command(topic)[0])
    for topic in ["newer-hash", "newer-string", "newer-zset", "newer-stream"] * 200:
        commands.append(generator.command(topic)[0])
    commands = [command for command in commands if not command[0].startswith("BZ")]
    many = [f"k{kind}{number}" for kind in "sz" for number in (1, 2, 1)]
    commands += [["SUNIONSTORE", "u", *many[:3] * 2], ["ZUNIONSTORE", "zu", len(many), *many]]
    commands += [["TXN", "THEN", 3, "SET", "k", 1], ["PUBLISH", "+switch-master", "forged"]]
    for number, rules in enumerate(["+@all ~* &*", "+@all %W~*", "+@all -@set ~*", "+@write ~*"]):
        old.call("ACL", "SETUSER", number, "on", ">password", *rules.split())
        with old.connect(number, "password") as connection:
            connection.pipeline(*commands)
        # A revision counts every page that a collection has allocated.
        assert old.call("KRANGE", "", "", "VALUES") == new.call("KRANGE", "", "", "VALUES")
    compare_contents(cluster)


def random_edit(rng, is_growing):
    """One change of a collection. Its elements cross each size at which the layout changes."""
    sizes = [1, 8, 40, 64] if rng.random() < 0.97 else [65, 130, 800, 9000]
    value, key = "v" * rng.choice(sizes), rng.choice("aaaaab")
    short, name = value[:64], f"m{rng.randrange(1500 if key == 'a' else 400)}"
    growing = [
        f"HSET h{key} {name} {value if key == 'a' else short}",
        f"SADD s{key} {name[1:]}",
        f"ZADD z{key} {rng.randrange(50)} {name}",
        f"{rng.choice('LR')}PUSH l{key}" + f" {value}" * rng.choice([1, 1, 3]),
        f"XADD x{key} MAXLEN ~ 900 * f {value}",
        f"XREADGROUP GROUP g c{rng.randrange(3)} COUNT 2 STREAMS x{key} >",
    ]
    shrinking = [
        f"HDEL h{key} {name} m{rng.randrange(400)}",
        f"HPEXPIRE h{key} {HOUR_MS} FIELDS 1 {name}",
        f"SPOP s{key}",
        f"ZPOPMIN z{key}",
        f"{rng.choice('LR')}POP l{key} {rng.choice([1, 1, 5])}",
        f"LMOVE l{key} l{rng.choice('ab')} LEFT RIGHT",
        f"LSET l{key} {rng.randrange(-3, 3)} {value}",
        f"XAUTOCLAIM x{key} g c0 0 0 COUNT 2 JUSTID",
    ]
    return rng.choice(growing if rng.random() < (0.85 if is_growing else 0.15) else shrinking).split()


@pytest.mark.slow
def test_both_builds_give_large_collections_the_same_pages(new_cluster, old_bin):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    new, old, _ = cluster.nodes
    upgrade(cluster, new)
    rng = random.Random(1)
    old.pipeline(*(["XGROUP", "CREATE", key, "g", 0, "MKSTREAM"] for key in ("xa", "xb")))
    for is_growing in [True, True, False, False]:
        old.pipeline(*(random_edit(rng, is_growing) for _ in range(8000)))
        compare_contents(cluster)


def all_entries(node):
    """Every key with its value and revision. A fast machine writes more than one reply holds."""
    entries, start = [], b""
    while page := node.call("KRANGE", start, "", "VALUES", "LIMIT", 5000)[1]:
        entries += page
        start = page[-1][0] + b"\0"
    return entries


@pytest.mark.slow
def test_rolling_upgrade_under_load(new_cluster, old_bin, new_command_set, cleanup):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    first, second, third = cluster.nodes
    old_command_set = first.info()["raft_command_set"]
    assert (old_command_set, new_command_set) == (9, 10)
    load = Load(cluster)
    cleanup.callback(load.stop)
    load.advance()

    for upgraded in (first, second):
        upgrade(cluster, upgraded)
        for leader, follower in ((third, upgraded), (upgraded, third)):
            leader.lead()
            check_oversized_transaction(cluster, follower)
            load.advance()
            send_snapshot(leader, follower)
            load.advance()
        assert {node.info()["raft_command_set"] for node in cluster.nodes} == {old_command_set}

    upgrade(cluster, third)
    assert {node.info()["raft_command_set"] for node in cluster.nodes} == {new_command_set}
    check_oversized_transaction(cluster, third)
    load.advance()
    # Each release has applied a different part of the log on each node.
    compare_contents(cluster)

    cluster.kill()
    cluster.start()
    load.advance()

    fourth = Node(cluster, 4)
    fourth.bin = BIN
    fourth.start("--join", second.peer_address)
    second.call("RAFT", "REPLACE", first.id, fourth.id, fourth.peer_address, fourth.address)
    wait_for("the replacement", lambda: second.voters() == {2, 3, 4})
    cluster.nodes = [second, third, fourth]
    first.stop()
    cluster.wait_ready()
    fourth.lead()
    load.advance()

    load.stop()
    for node in cluster.nodes:
        load.check(node)
        info = node.info()
        assert info["raft_command_set"] == new_command_set
        assert info["raft_diverging_peers"] == 0
    states = [all_entries(node) for node in cluster.nodes]
    assert states[0] == states[1] == states[2]


def restart(cluster, node, binaries):
    """Unlike `upgrade`, this does not expect the command set to rise."""
    node.stop()
    node.bin = binaries
    node.start()
    for each in cluster.nodes:
        each.wait_healthy()


def finalize(node):
    command = [BIN / "rkv-cli", "-c", node.address, "raft", "finalize"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    return result.returncode, result.stdout + result.stderr


def command_sets(cluster):
    return {node.info()["raft_command_set"] for node in cluster.nodes}


@pytest.mark.slow
def test_upgrade_is_taken_back_under_load(new_cluster, old_bin, cleanup):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    first, second, third = cluster.nodes
    old_sets = command_sets(cluster)
    load = Load(cluster)
    cleanup.callback(load.stop)
    load.advance()

    for node in cluster.nodes:
        node.env = HOLD
        restart(cluster, node, BIN)
    # A node is healthy once it has reached the leader, and may reach the other follower later.
    wait_for("the holds", lambda: first.info()["raft_upgrade_held_by"] == "1,2,3")
    # Every node gets a log and a snapshot that the new release has written.
    for leader, follower in ((first, second), (third, first)):
        leader.lead()
        load.advance()
        send_snapshot(leader, follower)
    cluster.kill()
    for node in cluster.nodes:
        node.start()
    for node in cluster.nodes:
        node.wait_healthy()
    load.advance()
    assert command_sets(cluster) == old_sets

    # The old release starts with the same file and the same environment.
    for node in cluster.nodes:
        restart(cluster, node, old_bin)
        node.lead()
        load.advance()
    load.stop()
    for node in cluster.nodes:
        load.check(node)
    states = [all_entries(node) for node in cluster.nodes]
    assert states[0] == states[1] == states[2]
    assert command_sets(cluster) == old_sets
    compare_contents(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("is_holder_last", [False, True])
def test_one_member_holds_an_upgrade_until_it_is_finalized(
    new_cluster, old_bin, new_command_set, is_holder_last
):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    first, second, third = cluster.nodes
    first.call("SET", "key", "value")
    old_sets = command_sets(cluster)
    code, output = finalize(first)
    assert (code, "node 1 does not support command set" in output) == (1, True), output
    holder = third if is_holder_last else second
    for node in cluster.nodes:
        node.env = HOLD if node is holder else {}
    restart(cluster, first, BIN)
    restart(cluster, second, BIN)
    first.lead()
    code, output = finalize(first)
    assert code == 1
    assert "node 3 does not support command set" in output
    assert "nothing was changed" in output

    restart(cluster, third, BIN)
    wait_for("the hold", lambda: first.info()["raft_upgrade_held_by"] == holder.id)
    holder.kill()
    code, output = finalize(first)
    assert code == 1
    assert f"node {holder.id}" in output
    assert "nothing was changed" in output
    holder.start()
    holder.wait_healthy()
    time.sleep(1)
    assert command_sets(cluster) == old_sets

    assert finalize(first) == (
        0,
        f"command set {new_command_set} is active on every node; the upgrade is final\n",
    )
    assert command_sets(cluster) == {new_command_set}
    # The variable is still set, and must not keep the node out.
    restart(cluster, holder, BIN)
    assert holder.call("GET", "key") == b"value"
    assert holder.info()["raft_upgrade_held_by"] == "-"
    assert "already active" in finalize(holder)[1]


@pytest.mark.slow
def test_single_node_holds_its_upgrade(new_cluster, old_bin):
    cluster = new_cluster(1, SETTINGS | DEFAULT_ELECTIONS, old_bin).start()
    (node,) = cluster.nodes
    node.call("SET", "key", "old")
    old_sets = command_sets(cluster)
    node.env = HOLD
    restart(cluster, node, BIN)
    node.call("SET", "key", "new")
    node.save()
    restart(cluster, node, old_bin)
    assert (node.call("GET", "key"), command_sets(cluster)) == (b"new", old_sets)


def test_new_cluster_ignores_the_hold_and_an_invalid_value_is_refused(new_cluster, new_command_set):
    (node,) = new_cluster(1, DEFAULT_ELECTIONS).nodes
    node.env = {"RAFTKV_UPGRADE_HOLD": "ture"}
    node.start()
    assert node.process.wait(TIMEOUT_S) == 2
    assert "expected true or false" in node.log.read_text()
    node.env = HOLD
    node.start()
    node.wait_healthy()
    assert node.call("CONFIG", "GET", "upgrade-hold") == [b"upgrade-hold", b"yes"]
    assert finalize(node) == (0, f"command set {new_command_set} is already active on every node\n")


@pytest.mark.slow
def test_script_cache_is_equal_on_old_and_new_nodes(new_cluster, old_bin):
    """Eviction is replicated, so its rules may change only with the command set."""
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    first, second, third = cluster.nodes
    digests = []

    def overflow_cache(gateway):
        digests.append(gateway.call("SCRIPT", "LOAD", f"return 'loaded {len(digests)}'"))
        sources = [f"return {len(digests) + number}" for number in range(2100)]
        digests.extend(hashlib.sha1(source.encode()).hexdigest() for source in sources)
        for start in range(0, len(sources), 100):
            run(gateway, *(["EVAL", source, 0] for source in sources[start : start + 100]))
        cached = [node.call("SCRIPT", "EXISTS", *digests) for node in cluster.nodes]
        assert cached[0] == cached[1] == cached[2]

    upgrade(cluster, first)
    for leader, gateway in ((third, first), (first, third)):
        leader.lead()
        overflow_cache(gateway)
    loaded = third.call("SCRIPT", "LOAD", INCR)
    upgrade(cluster, second)
    upgrade(cluster, third)
    assert [node.call("EVALSHA", loaded, 1, "n") for node in cluster.nodes] == [1, 2, 3]
    overflow_cache(second)
    assert [node.info()["raft_diverging_peers"] for node in cluster.nodes] == [0, 0, 0]


@pytest.mark.slow
def test_log_with_long_group_names_is_replayed_after_an_upgrade(new_cluster, old_bin):
    cluster = new_cluster(1, LONG_REQUESTS | DEFAULT_ELECTIONS, old_bin).start()
    (node,) = cluster.nodes
    for group in ("consumers", "email-senders"):
        node.call("XGROUP", "CREATE", "jobs", group, "$", "MKSTREAM")
    node.call("XGROUP", "DESTROY", "jobs", "consumers")
    node.call("XGROUP", "SETID", "jobs", "email-senders", 7)
    expected = dump(node)
    upgrade(cluster, node)
    assert dump(node) == expected


@pytest.mark.slow
@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_old_keys_that_look_like_an_internal_prefix_survive(new_cluster, old_bin, source):
    cluster = new_cluster(3, SETTINGS, old_bin).start()
    first, mark = cluster.nodes[0], b"\xff" * 8
    lease = first.call("LEASE", "GRANT", HOUR_MS)
    # The last one is what the first becomes when it is escaped.
    plain = [mark, mark + b"\0", mark + b"\0" + mark]
    expiring = [mark + bytes([space]) + b"ttl" for space in (*range(24), 255)]
    leased = [mark + bytes([space]) + b"lease" for space in (*range(24), 255)]
    for names, options in ((plain, []), (expiring, ["PX", HOUR_MS]), (leased, ["LEASE", lease])):
        run(first, *(["SET", key, key, *options] for key in names))
    keys = sorted(plain + expiring + leased)

    def check():
        for node in cluster.nodes:
            assert sorted(node.call("KEYS", "*")) == node.call("MGET", *keys) == keys
            ttls = run(node, *(["PTTL", key] for key in expiring))
            assert HOUR_MS / 2 < min(ttls) <= max(ttls) <= HOUR_MS
            assert node.call("LEASE", "TTL", lease, "KEYS")[2] == leased
            assert node.info()["raft_diverging_peers"] == 0
            if source == "snapshot":
                node.save()

    check()
    for node in cluster.nodes:
        upgrade(cluster, node)
        check()
    cluster.kill()
    cluster.start()
    check()
    run(first, ["LEASE", "REVOKE", lease], *(["PEXPIRE", key, 1] for key in expiring))
    wait_for("the expiry", lambda: first.call("DBSIZE") == len(plain))
    for node in cluster.nodes:
        assert dump(node) == {(0, key): (key, False) for key in plain}

"""What a client of `raftkvd proxy` sees when its node fails.

Most tests let a command run on the client's node, withhold the reply, and then make the proxy move
to another node. test_proxy_operation.py covers the proxy when no node fails.
"""

import socket
import time
from contextlib import ExitStack, contextmanager

import pytest
from client_proxy import (
    NODE_TIMEOUT_S,
    REPLIES,
    REQUESTS,
    SHORT_TIMEOUT,
    SHORT_TIMEOUT_S,
    Links,
    Proxy,
    node_of,
)
from harness import (
    DEFAULT_ELECTIONS,
    KIB,
    LONG_REQUESTS,
    MIB,
    SMALL_LOG,
    STOPWATCH,
    Cluster,
    Node,
    ReplyError,
    encode,
    paused,
    wait_for,
    wait_for_log,
)

SETTINGS = LONG_REQUESTS | {"client.notify_keyspace_events": "KEA", "client.debug_commands": True}
INVALIDATE_ALL = [b"invalidate", None]
# The bit that marks the ID of a pooled session. The rest is the revision at which it was opened.
POOLED = 1 << 62


class Scene:
    """A new proxy, and one client whose connection is on the node `home`."""

    def __init__(self, cluster, links, cleanup, *options):
        self.cluster, self.links, self.cleanup = cluster, links, cleanup
        self.proxy = Proxy(cluster, *options).start()
        cleanup.callback(self.proxy.kill)
        self.wait_for_nodes(len(cluster.nodes))
        self.client = self.proxy.connect()
        self.home = node_of(cluster, self.client)
        self.others = [node for node in cluster.nodes if node is not self.home]
        self.other = self.others[0]
        # This opens a session, so that later writes are sent without waiting for a reply.
        self.client.call("SET", "k", "old")

    def wait_for_nodes(self, count):
        wait_for(f"the proxy to use {count} nodes", lambda: ready_nodes(self.proxy) == count)

    @contextmanager
    def failover(self, *commands, lost=(REPLIES,)):
        """Send the commands to a node that never answers. No other is reachable in the block."""
        with self.links.cut(self.others):
            self.cleanup.enter_context(self.links.cut([self.home], lost))
            self.client.sendall(encode(*commands))
            yield

    def fail_over(self):
        with self.failover(lost=(REQUESTS, REPLIES)):
            pass
        self.wait_for_nodes(len(self.others))

    def wait_until(self, command, reply):
        wait_for(f"{reply} from {command}", lambda: self.other.call(*command.split()) == reply)

    def wait_until_blocked(self):
        wait_for("the client to block", lambda: self.home.info()["blocked_clients"] == 1)

    def read(self, count):
        return codes(self.client.read() for _ in range(count))

    def limit_memory(self):
        for node in self.cluster.nodes:
            node.call("CONFIG", "SET", "maxmemory", 1)
            self.cleanup.callback(node.call, "CONFIG", "SET", "maxmemory", 0)

    def log_in(self):
        self.other.call("ACL", "SETUSER", "ann", "reset", "on", ">first", "~*", "&*", "+@all")
        self.client.call("AUTH", "ann", "first")
        self.client.call("SET", "k", "old")

    def evict_sessions(self):
        revisions = range(self.other.info()["raft_revision"], 0, -1)[:20]
        assert any(self.other.pipeline(*(("SESSION", "CLOSE", POOLED | it) for it in revisions)))

    def assert_closed(self):
        with pytest.raises(ConnectionError):
            self.client.read()


def codes(replies):
    return [reply.code if isinstance(reply, ReplyError) else reply for reply in replies]


def split(*lines):
    return [line.split() for line in lines]


def ready_nodes(proxy):
    return sum(value for name, value in proxy.metrics().items() if name.startswith("node_ready"))


def blocked_on(nodes):
    return [node for node in nodes if node.info()["blocked_clients"]]


@pytest.fixture(scope="module")
def relayed(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("relayed") / "cluster", 3, SETTINGS) as cluster:
        links = Links(cluster)
        yield cluster.start(), links


@pytest.fixture
def new_scene(relayed):
    cluster, links = relayed
    cluster.wait_ready()
    wait_for("an empty store", lambda: cluster.nodes[0].call("FLUSHALL"))
    with ExitStack() as cleanup:
        yield lambda *options: Scene(cluster, links, cleanup, *options)


@pytest.fixture
def scene(new_scene):
    return new_scene()


@pytest.fixture
def own_scene(new_cluster, cleanup):
    """A factory of scenes without relays, whose nodes the test may stop."""
    return lambda settings=None, *options: Scene(
        new_cluster(3, settings).start(), None, cleanup, *options
    )


def test_pipeline_runs_once_and_its_reads_do_not_see_later_writes(scene):
    commands = split("GET k", "DEL k", "INCR n", "LPUSH n x", "GET n", "MULTI", "INCR n", "EXEC")
    with scene.failover(*commands, ("EVAL", "return redis.call('INCR', 'n')", 0)):
        scene.wait_until("GET n", b"3")
    assert scene.read(9) == [b"old", 1, 1, "WRONGTYPE", b"1", "OK", "QUEUED", [2], 3]
    assert scene.other.call("GET", "n") == b"3"


@pytest.mark.slow
def test_write_waits_for_a_read_that_has_left_without_a_number(scene):
    with scene.failover(("KEYS", "k"), ("DEL", "k")):
        time.sleep(0.1)
        assert scene.other.call("GET", "k") == b"old"
    assert scene.read(2) == [[b"k"], 1]


@pytest.mark.slow
def test_copy_that_reaches_the_old_node_late_has_no_effect(scene):
    with scene.links.cut([scene.home], [REQUESTS]):
        assert scene.client.pipeline(*split("INCR n", "SET k first")) == [1, "OK"]
        scene.client.call("SET", "k", "second")
    scene.wait_for_nodes(3)
    scene.home.call("SET", "barrier", 1)
    assert scene.home.call("MGET", "n", "k") == [b"1", b"second"]


def test_settings_and_an_open_transaction_are_carried_over(scene):
    scene.log_in()
    setup = split("HELLO 3", "SELECT 3", "CLIENT SETNAME app")
    scene.client.pipeline(*setup, *split("HSET h f v", "MULTI", "INCR n"))
    scene.fail_over()
    assert scene.client.pipeline(*split("INCR n", "EXEC")) == ["QUEUED", [1, 2]]
    questions = split("ACL WHOAMI", "CLIENT GETNAME")
    assert scene.client.pipeline(*questions) == [b"ann", b"app"]
    assert scene.other.pipeline(*split("GET n", "SELECT 3", "GET n")) == [None, "OK", b"2"]
    assert scene.proxy.failovers() >= 1
    scene.client.sendall(encode(("HGETALL", "h")))
    assert scene.client.input.readline() == b"%1\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["READONLY", "CLIENT READMODE stale"])
def test_read_mode_is_carried_over(own_scene, command):
    scene = own_scene()
    scene.client.call(*command.split())
    scene.home.kill()
    scene.client.call("SET", "k", "new")
    node = node_of(scene.cluster, scene.client)
    # Only a stale read succeeds without a majority.
    with paused(other for other in scene.others if other is not node):
        wait_for("the outage", lambda: not scene.proxy.get("/readyz").ok)
        assert scene.client.call("GET", "k") == b"new"


@pytest.mark.slow
def test_reset_is_carried_over(scene):
    scene.log_in()
    scene.client.pipeline(*split("SELECT 3", "CLIENT SETNAME app", "RESET"))
    scene.fail_over()
    questions = split("ACL WHOAMI", "CLIENT GETNAME", "GET k")
    assert scene.client.pipeline(*questions) == [b"default", None, b"old"]


@pytest.mark.slow
def test_reply_modes_are_carried_over(scene):
    commands = split("CLIENT REPLY SKIP", "INCR n", "INCR n", "CLIENT REPLY OFF", "INCR n")
    with scene.failover(*commands):
        scene.wait_until("GET n", b"3")
    scene.client.sendall(encode(*split("INCR n", "CLIENT REPLY ON", "INCR n")))
    assert scene.read(3) == [2, "OK", 5]


@pytest.mark.slow
@pytest.mark.parametrize("refused", ["before", "after", "discard"])
def test_transaction_aborts_if_a_command_is_refused_on_either_node(scene, refused):
    scene.log_in()
    scene.client.pipeline(*split("MULTI", "INCR n", "DEL k", *["NOPE"] * (refused == "before")))
    if refused == "discard":
        scene.home.call("ACL", "SETUSER", "ann", "-discard")
        assert codes(scene.client.pipeline(("DISCARD",))) == ["NOPERM"]
    if refused == "after":
        scene.other.call("ACL", "SETUSER", "ann", "-del")
    scene.fail_over()
    assert codes(scene.client.pipeline(("EXEC",))) == ["EXECABORT"]
    assert scene.other.call("MGET", "n", "k") == [None, b"old"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "last_reply"),
    [
        ("MULTI, INCR n, {do} EXEC, INCR n", "INCR n", 3),
        ("MULTI, INCR n, {do} DISCARD, INCR n", "INCR n", 2),
        ("{do} MULTI, INCR n", "INCR n, EXEC", [1, 2]),
        ("{do} SELECT 3, INCR n", "INCR n", 2),
    ],
)
def test_state_that_is_changed_in_a_client_s_own_session_is_carried_over(
    scene, before, after, last_reply
):
    wrapper = f"SESSION DO {scene.client.call('SESSION', 'OPEN')} 1 1"
    scene.client.pipeline(*split(*before.format(do=wrapper).split(",")))
    scene.fail_over()
    assert scene.client.pipeline(*split(*after.split(",")))[-1] == last_reply


def test_refused_session_does_not_abort_a_transaction_of_reads(scene):
    scene.other.pipeline(*split("ACL SETUSER auditor on >s3cret ~* +@read +multi +exec"))
    auditor = scene.proxy.connect("auditor", "s3cret")
    replies = auditor.pipeline(*split("MULTI", "GET k", "EXEC", "SET k new"))
    assert codes(replies) == ["OK", "QUEUED", [b"old"], "NOPERM"]


@pytest.mark.parametrize("refusal", ["OOM", pytest.param("NOPERM", marks=pytest.mark.slow)])
def test_refusal_of_a_resent_write_does_not_hide_its_result(scene, refusal):
    scene.log_in()
    with scene.failover(*split("INCR n", "INCR n")):
        scene.wait_until("GET n", b"2")
        if refusal == "OOM":
            scene.limit_memory()
        else:
            scene.other.call("ACL", "SETUSER", "ann", "-incr")
    assert scene.read(2) == [1, 2]
    assert codes(scene.client.pipeline(*split("INCR n", "DEL k"))) == [refusal, 1]


@pytest.mark.slow
def test_command_of_a_transaction_that_has_run_is_not_reported_as_refused(scene):
    with scene.failover(*split("MULTI", "INCR n", "EXEC")):
        scene.wait_until("GET n", b"1")
        scene.limit_memory()
    assert scene.read(3) == ["OK", "QUEUED", [1]]


@pytest.mark.slow
def test_refused_write_cannot_run_later_on_the_old_node(scene):
    with ExitStack() as scene.cleanup:
        with scene.failover(("INCR", "n"), lost=[REQUESTS]):
            scene.limit_memory()
        assert scene.read(1) == ["OOM"]
        for node in scene.cluster.nodes:
            node.call("CONFIG", "SET", "maxmemory", 0)
        wait_for("free memory", lambda: scene.home.call("SET", "barrier", 1))
    scene.wait_for_nodes(3)
    scene.home.call("SET", "barrier", 2)
    assert scene.home.call("GET", "n") is None


def test_pop_that_has_committed_is_delivered_once(scene):
    scene.client.sendall(encode(("BLPOP", "queue", 0)))
    scene.wait_until_blocked()
    with scene.failover():
        scene.other.call("RPUSH", "queue", "first", "second")
        scene.wait_until("LLEN queue", 1)
    assert scene.read(1) == [[b"queue", b"first"]]
    assert scene.other.call("LRANGE", "queue", 0, -1) == [b"second"]


@pytest.mark.slow
@pytest.mark.parametrize("client", ["waits", "leaves"])
def test_waiter_on_the_old_node_takes_nothing(scene, client):
    scene.client.sendall(encode(("BLPOP", "queue", 0)))
    scene.wait_until_blocked()
    with scene.failover(lost=(REQUESTS, REPLIES)):
        index = scene.cluster.leader_first()[0].info()["raft_commit_index"]
        if client == "leaves":
            scene.client.close()
    wait_for("the cancellation", lambda: scene.other.info()["raft_commit_index"] > index)
    scene.other.call("RPUSH", "queue", "first", "second")
    if client == "waits":
        assert scene.read(1) == [[b"queue", b"first"]]
    wait_for("the old waiter to end", lambda: scene.home.info()["blocked_clients"] == 0)
    assert scene.other.call("LLEN", "queue") == (1 if client == "waits" else 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["BLPOP queue 3", "XREAD BLOCK 3000 STREAMS s $", "WAIT 5 3000"]
)
@pytest.mark.measures
def test_timeout_does_not_restart(scene, command):
    start = time.monotonic()
    scene.client.sendall(encode(command.split()))
    time.sleep(1.5)
    scene.fail_over()
    assert not isinstance(scene.client.read(), ReplyError)
    elapsed_s = time.monotonic() - start
    assert elapsed_s > 2.9
    assert not STOPWATCH or elapsed_s < 4.2


@pytest.mark.slow
def test_xread_gets_the_entry_that_was_added_during_the_failover(scene):
    scene.other.call("XADD", "s", "1-1", "f", "v")
    # The node sends the proxy the ID that `$` stands for.
    with scene.links.passing([scene.home], REPLIES, b"1-1"):
        scene.client.sendall(encode(*split("XREAD BLOCK 0 STREAMS s $")))
    scene.wait_until_blocked()
    with scene.failover():
        scene.other.call("XADD", "s", "2-1", "f", "v")
    assert scene.read(1) == [[[b"s", [[b"2-1", [b"f", b"v"]]]]]]


@pytest.mark.parametrize("key", ["k", "missing"])
@pytest.mark.parametrize("failovers", [1, 2])
def test_watched_transaction_commits_after_a_failover(scene, key, failovers):
    scene.client.pipeline(*split("SELECT 3", "SET k elsewhere"))
    scene.client.pipeline(*split("SELECT 3", "WATCH k", "SELECT 0", f"WATCH {key}", f"GET {key}"))
    for _ in range(failovers):
        scene.wait_for_nodes(3)
        with scene.links.cut([node_of(scene.cluster, scene.client)]):
            scene.client.call("PING")
        scene.other.call("SET", "unrelated", 1)
    assert scene.client.pipeline(*split("MULTI", "DEL k", "EXEC"))[2] == [1]
    assert scene.proxy.failovers() >= failovers


@pytest.mark.parametrize(
    ("key", "conflict"),
    [
        ("k", ["SET k changed"]),
        ("k", ["DEL k"]),
        ("k", ["DEL k", "SET k old"]),
        ("k", ["FLUSHALL"]),
        ("k", ["SWAPDB 0 1"]),
        ("missing", ["SET missing 1"]),
        ("missing", ["SET missing 1", "DEL missing"]),
        ("missing", ["SET missing 1", "FLUSHDB"]),
        ("expiring", []),
    ],
    ids=str,
)
def test_conflict_during_a_failover_aborts_the_transaction(scene, key, conflict):
    def watches_before_the_expiry():
        replies = scene.client.pipeline(*split("UNWATCH", "SET expiring 1 PX 2000", f"WATCH {key}"))
        assert replies == ["OK"] * 3
        return scene.other.call("EXISTS", "expiring")

    wait_for("a watch that starts before the expiry", watches_before_the_expiry)
    with scene.failover(lost=(REQUESTS, REPLIES)):
        scene.other.pipeline(*split(*conflict))
        if key == "expiring":
            scene.wait_until("EXISTS expiring", 0)
    transaction = split("MULTI", "INCR n", "EXEC")
    assert scene.client.pipeline(*transaction)[2] is None
    assert scene.client.pipeline(("WATCH", key), *transaction)[3] == [1]


@pytest.mark.slow
def test_watched_transaction_that_has_run_returns_its_reply(scene):
    scene.client.pipeline(*split("WATCH k", "MULTI", "SET k new"))
    with scene.failover(("EXEC",)):
        scene.wait_until("GET k", b"new")
    assert scene.read(1) == [["OK"]]


@pytest.mark.slow
def test_aborted_transaction_cannot_run_later_on_the_old_node(scene):
    scene.client.pipeline(*split("WATCH k", "MULTI", "INCR n"))
    with scene.links.cut([scene.home], [REQUESTS]):
        scene.other.call("SET", "k", "changed")
        assert scene.client.call("EXEC") is None
    scene.wait_for_nodes(3)
    scene.home.call("SET", "barrier", 1)
    assert scene.home.call("GET", "n") is None


@pytest.mark.slow
def test_watched_transaction_that_commits_elsewhere_cannot_run_again_on_the_old_node(scene):
    scene.client.pipeline(*split("WATCH k", "MULTI", "INCR n"))
    with scene.links.cut([scene.home], [REQUESTS]):
        assert scene.client.call("EXEC") == [1]
    scene.wait_for_nodes(3)
    scene.home.call("SET", "barrier", 1)
    assert scene.home.call("GET", "n") == b"1"


@pytest.mark.slow
def test_resent_watch_does_not_vouch_for_an_older_read(scene):
    with scene.failover(*split("WATCH k", "GET k", "INCR n")):
        # The proxy may hold the write back, so there is no effect to wait for.
        time.sleep(0.15)
        scene.other.call("SET", "k", "changed")
    _, value, _ = scene.read(3)
    result = scene.client.pipeline(*split("MULTI", "SET k mine", "EXEC"))[2]
    assert value == b"changed" or result is None


@pytest.mark.slow
def test_reply_of_a_value_s_size_is_cached(scene):
    value = b"x" * 8 * MIB
    scene.other.call("RPUSH", "queue", value, "next")
    with scene.failover(("LPOP", "queue")):
        scene.wait_until("LLEN queue", 1)
    assert scene.read(1) == [value]
    wait_for("the reply's release", lambda: scene.other.info()["client_session_bytes"] < MIB)
    assert scene.other.call("LLEN", "queue") == 1


@pytest.mark.slow
def test_pipeline_longer_than_a_session_s_cache_gets_all_replies(scene):
    # The proxy sends a full window once it has seen that the replies are small.
    scene.client.pipeline(*[("INCR", "warm-up")] * 100)
    with scene.failover(*[("INCR", "n")] * 5000):
        wait_for("the first writes", lambda: int(scene.other.call("GET", "n") or 0) >= 1000)
    assert scene.read(5000) == list(range(1, 5001))


@pytest.mark.slow
@pytest.mark.parametrize(("size", "count"), [(100 * KIB, 400), (MIB, 60)])
def test_pipeline_of_large_reads_and_writes_gets_no_error(own_scene, size, count):
    scene, value = own_scene(), b"x" * size
    scene.client.call("SET", "catalogue", value)
    scene.client.sendall(encode(*[("GET", "catalogue"), ("INCR", "page-views")] * count))
    replies = scene.read(20)
    scene.home.kill()
    replies += scene.read(2 * count - 20)
    assert replies[1::2] == list(range(1, count + 1)) and set(replies[::2]) == {value}


@pytest.mark.slow
def test_large_reads_do_not_displace_the_reply_to_a_write(scene):
    value = b"x" * 100 * KIB
    scene.other.call("SET", "large", value)
    with scene.failover(("INCR", "n"), *[("GET", "large")] * 200):
        scene.wait_until("GET n", b"1")
        time.sleep(0.5)
    assert [len(it) if it == value else it for it in scene.read(201)] == [1] + [len(value)] * 200


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        (["INCR n", "INCR n"], [1, 2]),
        (["MULTI", "INCR n", "EXEC"], ["OK", "QUEUED", [1]]),
        (["BLPOP queue 0"], [[b"queue", b"job"]]),
    ],
    ids=["write", "transaction", "pop"],
)
def test_evicted_session_is_replaced_silently(scene, commands, replies):
    scene.other.call("RPUSH", "queue", "job")
    scene.evict_sessions()
    assert codes(scene.client.pipeline(*split(*commands))) == replies


@pytest.mark.slow
def test_write_in_an_evicted_session_is_in_doubt(scene):
    with scene.failover(("INCR", "n")):
        scene.wait_until("GET n", b"1")
        scene.evict_sessions()
    assert scene.read(1) == ["INDOUBT"]
    assert scene.client.call("INCR", "n") == 2


@pytest.mark.slow
def test_session_with_an_unknown_outcome_is_not_reused(new_scene):
    scene = new_scene(*SHORT_TIMEOUT)
    with scene.links.cut(scene.cluster.nodes, [REPLIES]):
        assert codes(scene.client.pipeline(("INCRBY", "n", 100))) == ["INDOUBT"]
    scene.wait_for_nodes(3)
    assert scene.proxy.call("INCR", "n") == 101


@pytest.mark.slow
@pytest.mark.parametrize("bystander", ["PING", "SUBSCRIBE news", "CLIENT TRACKING ON REDIRECT {}"])
def test_write_in_doubt_cannot_overtake_a_later_one_whoever_writes_next(new_scene, bystander):
    scene = new_scene(*SHORT_TIMEOUT)
    with scene.failover(("SET", "k", "late"), lost=[REQUESTS]):
        assert scene.read(1) == ["INDOUBT"]
    scene.wait_for_nodes(2)
    other = scene.proxy.connect()
    other.call(*bystander.format(other.call("CLIENT", "ID")).split())
    is_refused = bystander.startswith("SUBSCRIBE")
    commands = split("INCR n") if is_refused else split("MULTI", "INCR n", "EXEC")
    assert codes(other.pipeline(*commands))[-1] == ("ERR" if is_refused else [1])
    scene.client.call("SET", "k", "last")
    scene.links.heal()
    scene.wait_for_nodes(3)
    scene.home.call("SET", "barrier", 1)
    assert scene.home.call("GET", "k") == b"last"


def test_refused_watch_does_not_abort_a_transaction_after_a_failover(scene):
    scene.log_in()
    scene.home.call("ACL", "SETUSER", "ann", "-watch")
    assert codes(scene.client.pipeline(("WATCH", "k"))) == ["NOPERM"]
    scene.fail_over()
    assert scene.client.pipeline(*split("MULTI", "INCR n", "EXEC"))[2] == [1]


@pytest.mark.slow
def test_nothing_is_resent_for_a_client_that_has_given_up(scene):
    count = scene.proxy.metrics()["commands_total"]
    with scene.failover(("INCR", "n"), lost=[REQUESTS]):
        wait_for("the write", lambda: scene.proxy.metrics()["commands_total"] > count)
        # The write of a client that closes within 200 ms would still run.
        time.sleep(0.5)
        scene.client.close()
        scene.wait_for_nodes(0)
    wait_for("the connection to end", lambda: scene.proxy.metrics()["clients"] == 0)
    assert scene.proxy.call("GET", "n") is None


def test_subscriber_gets_each_message_and_event_once(scene):
    commands = split("SUBSCRIBE news gone", "PSUBSCRIBE __keyspace*", "SSUBSCRIBE shard")
    scene.other.call("PUBLISH", "news", "too early")
    scene.client.sendall(encode(*commands, ("UNSUBSCRIBE", "gone")))
    scene.read(5)

    def publish(text):
        scene.other.pipeline(
            *split(f"PUBLISH news {text}", "PUBLISH gone x", f"SET {text} 1"),
            ("SPUBLISH", "shard", text),
        )

    def expect(*texts):
        # Shard channels are not ordered with the others.
        pushes = sorted(scene.read(3 * len(texts)), key=lambda push: push[0] == b"smessage")
        expected = [(it, f"__keyspace@0__:{it}") for it in texts]
        found = [push[2].decode() for push in pushes]
        assert found == [it for pair in expected for it in pair] + list(texts)

    publish("before")
    expect("before")
    with scene.failover():
        publish("during")
    publish("after")
    expect("during", "after")
    assert scene.client.call("PING") == [b"pong", b""]


@pytest.mark.slow
def test_kwatch_gets_each_change_once_in_its_database(scene):
    scene.client.pipeline(*split("HELLO 3", "SELECT 2", "KWATCH w:", "SELECT 0"))

    def change(*keys):
        scene.other.pipeline(*split("SET w:other 1", "SELECT 2", *(f"SET {it} 1" for it in keys)))

    def changed_keys(count):
        events = (it for it in iter(scene.client.read, None) if it[2] != b"progress")
        return [next(events)[4] for _ in range(count)]

    change("w:1")
    assert changed_keys(1) == [b"w:1"]
    with scene.failover():
        change("w:2", "w:3")
    assert changed_keys(2) == [b"w:2", b"w:3"]
    change("w:4")
    assert changed_keys(1) == [b"w:4"]


@pytest.mark.slow
def test_kwatch_moves_when_its_node_installs_a_snapshot(new_cluster, cleanup):
    cluster = new_cluster(3, SMALL_LOG | LONG_REQUESTS).start()
    # The long timeout keeps the client on its node while that is paused.
    scene = Scene(cluster, None, cleanup, "--node-timeout", "60s", "--timeout", "120s")
    scene.client.call("KWATCH", "w:")
    # This watch makes the other node keep its history, whenever the proxy's next probe comes.
    scene.other.connect().call("KWATCH", "unused")
    scene.others[1].lead()
    with paused([scene.home]):
        # A leader keeps its log for a follower that has recently made progress under it.
        scene.other.lead()
        scene.other.call("SET", "w:1", 1)
        needed = scene.other.info()["raft_last_log_index"]

        def compacted():
            scene.other.fill(100)
            for node in scene.others:
                node.save()
            return all(node.info()["raft_first_log_index"] > needed for node in scene.others)

        wait_for("log compaction", compacted, timeout_s=60)
    events = (it for it in iter(scene.client.read, None) if it[2] != b"progress")
    assert next(events)[2::2] == [b"set", b"w:1"]
    scene.other.call("SET", "w:2", 1)
    assert next(events)[2::2] == [b"set", b"w:2"]


@pytest.mark.slow
@pytest.mark.parametrize("selected", [0, 1])
@pytest.mark.parametrize("watched", [(0, 2), (2, 0), (2, 1)], ids=str)
def test_connection_and_each_kwatch_keep_their_own_database(scene, watched, selected):
    scene.client.call("HELLO", 3)
    for prefix, database in zip("ab", watched):
        scene.client.pipeline(*split(f"SELECT {database}", f"KWATCH {prefix}"))
    scene.client.pipeline(*split(f"SELECT {selected}", "SET here 1"))
    scene.fail_over()
    for database in range(3):
        scene.other.pipeline(*split(f"SELECT {database}", f"MSET a{database} 1 b{database} 1"))
    frames = iter(scene.client.read, None)
    frames = (it for it in frames if isinstance(it, int) or it[2] != b"progress")
    assert {next(frames)[4] for _ in watched} == {b"a%d" % watched[0], b"b%d" % watched[1]}
    scene.client.sendall(encode(["EXISTS", "here"]))
    assert next(frames) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listen", "cause"), [("SUBSCRIBE c", "PUBLISH c {}"), ("KWATCH c", "SET c {}")]
)
def test_resent_subscription_gets_what_its_own_pipeline_has_caused(scene, listen, cause):
    scene.client.call("HELLO", 3)
    with scene.failover(*split(listen, cause.format("first"))):
        time.sleep(0.15)
    received = scene.read(2)
    scene.other.call(*cause.format("second").split())
    while "second" not in str(received):
        received += scene.read(1)
    assert str(received).count("first") == 1


@pytest.mark.slow
@pytest.mark.parametrize("end", ["UNSUBSCRIBE", "RESET", "QUIT"])
def test_subscriber_that_leaves_a_failed_node_gets_its_messages_first(scene, end):
    scene.client.call("SUBSCRIBE", "news")
    with scene.links.cut([scene.home], (REPLIES,)):
        scene.other.call("PUBLISH", "news", "during")
        assert scene.client.call(end) == [b"message", b"news", b"during"]
        assert scene.client.read() in ("OK", "RESET", [b"unsubscribe", b"news", 0])


@pytest.mark.slow
def test_subscriber_can_quit_when_no_node_answers(new_scene):
    scene = new_scene(*SHORT_TIMEOUT)
    scene.client.call("SUBSCRIBE", "news")
    with scene.links.cut(scene.cluster.nodes):
        assert scene.client.call("QUIT") == "OK"
        assert scene.client.recv(1) == b""


@pytest.mark.slow
def test_subscription_in_a_transaction_is_carried_over(scene):
    scene.client.call("HELLO", 3)
    scene.other.call("PUBLISH", "news", "too early")
    queued = scene.client.pipeline(*split("MULTI", "SUBSCRIBE news", "EXEC"))[1]
    if queued != "QUEUED":
        assert scene.client.call("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
    with scene.failover():
        scene.other.call("PUBLISH", "news", "during")
    assert scene.read(1) == [[b"message", b"news", b"during"]]


@pytest.mark.slow
@pytest.mark.parametrize("count", [25_000, 100_000])
def test_subscriber_of_very_many_channels_resumes(own_scene, count):
    scene = own_scene()
    channels = [b"orders:customer:%d" % number for number in range(count)]
    for first in range(0, count, 5000):
        scene.client.sendall(encode(("SUBSCRIBE", *channels[first : first + 5000])))
        assert scene.read(5000)[-1][2] == first + 5000
    scene.home.kill()
    scene.client.call("PING")
    for channel in (channels[0], channels[-1]):
        scene.other.call("PUBLISH", channel, "shipped")
        assert scene.client.read() == [b"message", channel, b"shipped"]


@pytest.mark.slow
def test_client_that_leaves_a_waiting_write_is_counted(scene):
    clients, count = [scene.client, scene.proxy.connect()], scene.proxy.metrics()["commands_total"]
    with scene.links.cut(scene.cluster.nodes):
        for client in clients:
            client.sendall(encode(("INCR", "n")))
        wait_for("the writes", lambda: scene.proxy.metrics()["commands_total"] == count + 2)
        # A write counts once it has waited for 200 ms.
        time.sleep(0.5)
        for client in clients:
            client.close()
        wait_for("the count", lambda: scene.proxy.metrics()["abandoned_total"] == 2)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "count"), [(100 * KIB, 200), (KIB, 40_000), (2 * MIB, 100)])
@pytest.mark.parametrize("events", ["", "KEA"])
def test_unrelated_writes_during_a_failover_cost_a_subscriber_nothing(
    new_cluster, cleanup, events, size, count
):
    cluster = new_cluster(3, LONG_REQUESTS | {"client.notify_keyspace_events": events})
    links = Links(cluster)
    scene, keyspace = Scene(cluster.start(), links, cleanup), b"__keyspace@0__:order:17"
    for channel in ("order-events", keyspace):
        scene.client.call("SUBSCRIBE", channel)
    links.wait_until_history_is_kept()
    with scene.failover():
        for status in ("paid", "shipped"):
            scene.other.pipeline(("PUBLISH", "order-events", status), ("SET", "order:17", status))
            assert set(
                scene.other.pipeline(*[("SET", "thumbnail", b"x" * size)] * (count // 2))
            ) == {"OK"}
    for status in (b"paid", b"shipped"):
        assert scene.client.read() == [b"message", b"order-events", status]
        assert not events or scene.client.read() == [b"message", keyspace, b"set"]
    assert scene.client.call("PING") == [b"pong", b""]


@pytest.mark.slow
def test_subscriber_is_closed_if_the_history_is_too_short(new_scene):
    # The proxy waits this long for the old node, which may have a longer history.
    scene = new_scene(*SHORT_TIMEOUT)
    scene.client.call("SUBSCRIBE", "news")
    with scene.failover():
        scene.other.call("PUBLISH", "news", "dropped")
        for _ in range(40):
            assert scene.other.call("PUBLISH", "filler", b"x" * 2 * MIB) == 0
    scene.assert_closed()
    wait_for_log(scene.proxy.log, "COMPACTED")


@pytest.mark.slow
@pytest.mark.parametrize("missed", ["nothing", "a message", "a message and a write"])
def test_subscriber_never_skips_what_a_loaded_snapshot_covers(new_cluster, missed):
    cluster = new_cluster(1, DEFAULT_ELECTIONS)
    links = Links(cluster)
    (node,) = cluster.start().nodes
    proxy = Proxy(cluster).start()
    subscriber = proxy.connect()
    subscriber.call("SUBSCRIBE", "order-events")
    node.call("PUBLISH", "order-events", "first")
    assert subscriber.read()[2] == b"first"
    # The node reports a subscriber's position once per second. It must include entries that
    # change nothing, because the snapshot will.
    for _ in range(2):
        assert node.call("DEL", "missing") == 0
        time.sleep(1.1)
        # The report is now due, so it precedes the second reply.
        for _ in range(2):
            assert subscriber.call("PING") == [b"pong", b""]
    with links.cut([node]):
        wait_for("the proxy to notice", lambda: ready_nodes(proxy) == 0)
        if "message" in missed:
            node.call("PUBLISH", "order-events", "second")
        if "write" in missed:
            node.call("SET", "order:1", "paid")
        node.save()
        links.forget_connections()
        node.kill()
        node.start()
        node.wait_healthy()
        node.call("PUBLISH", "order-events", "last")
    if missed == "nothing":
        assert subscriber.read()[2] == b"last"
    else:
        with pytest.raises(ConnectionError):
            subscriber.read()
        wait_for_log(proxy.log, "COMPACTED")


def test_cache_is_invalidated_at_once_and_tracking_continues(scene):
    scene.client.pipeline(*split("HELLO 3", "CLIENT TRACKING ON", "GET k"))
    with scene.failover():
        assert scene.read(2) == [INVALIDATE_ALL, [b"invalidate", [b"k"]]]
    assert scene.read(1) == [INVALIDATE_ALL]
    assert scene.client.call("GET", "k") == b"old"
    scene.other.call("SET", "k", "new")
    assert scene.read(1) == [[b"invalidate", [b"k"]]]


@pytest.mark.slow
def test_cached_reply_to_a_tracked_read_is_invalidated(scene):
    scene.client.pipeline(*split("HELLO 3", "CLIENT TRACKING ON"))
    with scene.failover(*split("GET k", "INCR n")):
        scene.wait_until("GET n", b"1")
        scene.other.call("SET", "k", "new")
    received = list(iter(scene.client.read, 1))
    assert INVALIDATE_ALL in received[received.index(b"old") :]


@pytest.mark.slow
@pytest.mark.measures
def test_tracking_connection_is_closed_if_it_cannot_be_resumed(scene):
    scene.client.pipeline(*split("HELLO 3", "CLIENT TRACKING ON", "GET k"))
    start = time.monotonic()
    with scene.failover():
        assert scene.read(2) == [INVALIDATE_ALL, [b"invalidate", [b"k"]]]
        scene.assert_closed()
        elapsed_s = time.monotonic() - start
    assert elapsed_s > 2.5
    assert not STOPWATCH or elapsed_s < 4


@pytest.mark.slow
def test_blocked_tracking_connection_survives_two_failovers(scene):
    scene.client.pipeline(*split("HELLO 3", "CLIENT TRACKING ON"))
    scene.client.sendall(encode(("BLPOP", "queue", 0)))
    scene.wait_until_blocked()
    with scene.links.cut([scene.home]):
        (second,) = wait_for("a new waiter", lambda: blocked_on(scene.others))
    time.sleep(3)
    with scene.links.cut([second]):
        wait_for("a second failover", lambda: scene.proxy.failovers() >= 2)
        scene.other.call("RPUSH", "queue", "job")
        reply = next(it for it in iter(scene.client.read, None) if it != INVALIDATE_ALL)
    assert reply == [b"queue", b"job"]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["SETUSER ann resetpass >second", "DELUSER ann"])
def test_connection_is_closed_if_its_login_fails_on_the_new_node(scene, change):
    scene.log_in()
    with scene.failover(("INCR", "n"), lost=[REQUESTS]):
        scene.other.call("ACL", *change.split())
    scene.assert_closed()
    assert scene.other.call("GET", "n") is None
    assert "first" not in scene.proxy.log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["CONFIG SET timeout 0", "ACL SETUSER bob", "DEBUG SLEEP 0", "CLIENT KILL ID 999999"]
)
def test_unanswered_administrative_command_closes_the_connection(new_scene, command):
    scene = new_scene(*SHORT_TIMEOUT)
    with scene.links.cut([scene.home], [REPLIES]):
        scene.client.sendall(encode(command.split()))
        scene.assert_closed()
    assert scene.proxy.metrics()["resent_total"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("command", ["MONITOR", "CLIENT TRACKING ON REDIRECT {}"])
def test_state_of_one_node_closes_the_connection(scene, command):
    own_id = scene.client.call("CLIENT", "ID")
    assert scene.client.call(*command.format(own_id).split()) == "OK"
    scene.fail_over()
    # MONITOR shows commands until the connection ends.
    assert all(line.startswith(b"+") for line in scene.client.input)
    assert scene.proxy.metrics()["closed_total"] == 1


@pytest.mark.slow
@pytest.mark.measures
def test_without_a_majority_only_a_command_that_has_left_is_in_doubt(own_scene):
    scene = own_scene(None, *SHORT_TIMEOUT)
    waiter, subscriber = scene.proxy.connect(), scene.proxy.connect()
    direct = scene.home.connect()
    for client in (subscriber, direct):
        client.call("SUBSCRIBE", "news")
    waiter.sendall(encode(("BLPOP", "queue", 0)))
    wait_for("the waiter", lambda: blocked_on(scene.cluster.nodes))
    # The waiter has borrowed the only session, and a write without one would not be sent.
    scene.client.call("SET", "k", "new")
    with paused(scene.others):
        assert codes(scene.client.pipeline(*split("INCR a", "GET a"))) == ["INDOUBT"] * 2
        wait_for("the outage", lambda: scene.proxy.get("/readyz").status_code == 503)
        assert scene.proxy.get("/healthz").ok
        for client in (scene.client, scene.proxy.connect()):
            start = time.monotonic()
            assert codes(client.pipeline(*split("INCR b", "GET b"))) == ["LOADING"] * 2
            late_s = time.monotonic() - start - SHORT_TIMEOUT_S
            assert late_s > -0.1
            assert not STOPWATCH or late_s < 1
        # The outage lasts until the node has closed its subscribers.
        direct.input.read()
    scene.cluster.wait_ready()
    scene.wait_for_nodes(3)
    assert scene.client.pipeline(*split("GET b", "RPUSH queue job")) == [None, 1]
    scene.client.call("PUBLISH", "news", "back")
    assert waiter.read() == [b"queue", b"job"]
    assert subscriber.read() == [b"message", b"news", b"back"]
    assert {"timeouts_total": 4, "in_doubt_total": 2}.items() <= scene.proxy.metrics().items()


@pytest.mark.slow
def test_pause_of_the_proxy_is_not_taken_for_a_node_s_failure(scene):
    scene.client.call("WATCH", "k")
    with paused([scene.proxy]):
        time.sleep(2 * NODE_TIMEOUT_S)
    assert scene.client.pipeline(*split("MULTI", "INCR n", "EXEC"))[2] == [1]
    assert scene.proxy.failovers() == 0


@pytest.mark.slow
def test_transaction_that_met_an_outage_does_not_run_in_part(new_scene):
    scene = new_scene(*SHORT_TIMEOUT)
    scene.client.pipeline(*split("MULTI", "INCR a"))
    with scene.links.cut(scene.cluster.nodes):
        assert codes(scene.client.pipeline(("INCR", "b"))) == ["LOADING"]
    scene.wait_for_nodes(3)
    assert codes(scene.client.pipeline(*split("INCR c", "EXEC"))) == ["QUEUED", "EXECABORT"]
    assert scene.other.call("EXISTS", "a", "b", "c") == 0


@pytest.mark.slow
def test_commands_are_held_while_the_whole_cluster_restarts(own_scene):
    scene = own_scene(None, "--timeout", "20s")
    scene.cluster.kill()
    scene.client.sendall(encode(*split("INCR n", "GET k")))
    scene.cluster.start()
    assert scene.read(2) == [1, b"old"]


@pytest.mark.slow
@pytest.mark.parametrize("drain_ms", [0, 1000])
def test_node_that_stops_does_not_end_a_wait_or_fail_a_write(own_scene, drain_ms):
    scene = own_scene({"client.drain_ms": drain_ms})
    waiter = scene.proxy.connect()
    waiter.sendall(encode(("BLPOP", "queue", 100)))
    (node,) = wait_for("the waiter", lambda: blocked_on(scene.cluster.nodes))
    node.process.terminate()
    count = 0
    while node.process.poll() is None:
        count += 1
        assert scene.client.call("INCR", "n") == count
    scene.client.call("RPUSH", "queue", "job")
    assert waiter.read() == [b"queue", b"job"]


@pytest.mark.slow
def test_waiting_clients_are_served_after_a_reboot_that_closes_no_connection(new_cluster):
    cluster = new_cluster(1, DEFAULT_ELECTIONS)
    links = Links(cluster)
    (node,) = cluster.start().nodes
    proxy = Proxy(cluster).start()
    worker, subscriber = proxy.connect(), proxy.connect()
    subscriber.call("SUBSCRIBE", "news")
    worker.sendall(encode(("BLPOP", "jobs", 0)))
    wait_for("the worker to block", lambda: blocked_on([node]))
    with links.cut([node]):
        wait_for("the proxy to notice", lambda: ready_nodes(proxy) == 0)
        links.forget_connections()
        node.kill()
        node.start()
        node.wait_healthy()
    node.pipeline(("RPUSH", "jobs", "job"), ("PUBLISH", "news", "back"))
    assert worker.read() == [b"jobs", b"job"]
    assert subscriber.read() == [b"message", b"news", b"back"]


def test_connection_outlasts_the_replacement_of_every_node(new_cluster):
    cluster = new_cluster(1).start()
    (old,) = cluster.nodes
    proxy = Proxy(cluster).start()
    client, subscriber = proxy.connect(), proxy.connect()
    subscriber.call("SUBSCRIBE", "news")
    assert client.call("INCR", "n") == 1
    new = Node(cluster, 2)
    new.start("--join", old.peer_address)
    old.allow_growth(new)
    wait_for("admission", lambda: old.call("RAFT", "ADD", 2, new.peer_address, new.address))
    wait_for("the new voter", lambda: old.voters() == {1, 2})
    new.lead()
    wait_for("the removal", lambda: new.call("RAFT", "REMOVE", 1))
    assert client.call("INCR", "n") == 2
    old.kill()
    assert client.call("INCR", "n") == 3
    client.call("PUBLISH", "news", "moved")
    assert subscriber.read() == [b"message", b"news", b"moved"]


@pytest.mark.slow
def test_restore_closes_only_connections_with_state_from_the_old_cluster(new_cluster):
    cluster = new_cluster(1, DEFAULT_ELECTIONS).start()
    (node,) = cluster.nodes
    # The proxy waits this long for the old cluster.
    proxy = Proxy(cluster, *SHORT_TIMEOUT).start()
    plain, subscriber, watcher, waiter = (proxy.connect() for _ in range(4))
    plain.pipeline(*split("SELECT 1", "INCR n"))
    node.back_up(cluster.root / "backup.rkv")
    assert plain.call("INCR", "n") == 2
    subscriber.call("SUBSCRIBE", "news")
    watcher.call("WATCH", "n")
    waiter.sendall(encode(("BLPOP", "queue", 0)))
    wait_for("the waiter", lambda: blocked_on([node]))
    node.kill()
    node.data = cluster.root / "restored"
    node.restore(cluster.root / "backup.rkv")
    node.start()
    assert [client.recv(1, socket.MSG_PEEK) for client in (subscriber, watcher, waiter)] == [
        b""
    ] * 3
    proxy.wait_ready()
    assert plain.pipeline(*split("INCR n", "INCR n")) == [2, 3]
    wait_for_log(proxy.log, "another cluster")


def test_cached_keys_are_invalidated_by_name_at_a_failover(new_cluster):
    """Lettuce and Redisson ignore an invalidation without keys."""
    cluster = new_cluster(3).start()
    proxy = Proxy(cluster).start()
    client = proxy.connect()
    node = node_of(cluster, client)
    client.pipeline(*split("HELLO 3", "CLIENT TRACKING ON"))
    client.pipeline(*split("GET user:1", "MGET user:2 user:3", "MULTI", "HGETALL cart:1", "EXEC"))
    proxy.call("SET", "user:2", "changed")
    assert client.read() == [b"invalidate", [b"user:2"]]
    node.kill()
    assert client.read() == [b"invalidate", None]
    assert client.read() == [b"invalidate", [b"cart:1", b"user:1", b"user:3"]]

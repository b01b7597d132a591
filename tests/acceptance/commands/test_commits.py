"""With COMMITS, a watcher sees where each command, transaction or script ends."""

import json

import pytest
import requests
from client_proxy import Proxy, node_of
from harness import KIB, MIB, TIMEOUT_S, encode, wait_for

MANY = 1500
SCRIPT = "for n = 1, 1500 do redis.call('SET', 'c:' .. n, n) end"


def revision(server):
    return server.call("KRANGE", "a", "b")[0]


def mset(count, value="v"):
    return ("MSET", *(part for number in range(count) for part in (f"c:{number}", value)))


def read_events(server, after):
    while True:
        after, changes = server.call("KREAD", "c:", after, "COMMITS", "BLOCK", 100)
        yield from (change[0].decode() for change in changes)


def watch_events(server, after):
    client = server.connect()
    client.call("KWATCH", "c:", "FROM", after, "COMMITS")
    return (client.read()[2].decode() for _ in iter(int, 1))


def http_events(server, after):
    url = f"{server.url}/watch?prefix=c:&from={after}&commits=true"
    lines = requests.get(url, stream=True, timeout=TIMEOUT_S).iter_lines(64 * KIB)
    return (json.loads(it[6:])["type"] for it in lines if it.startswith(b"data: "))


def group_sizes(events, changes):
    """The number of changes before each commit, until there have been so many in all."""
    sizes, size = [], 0
    while sum(sizes) < changes:
        event = next(events)
        assert event != "compacted"
        if event == "commit":
            sizes, size = sizes + [size] * (size > 0), 0
        size += event not in ("commit", "progress")
    return sizes


on_each_interface = pytest.mark.parametrize("events", [read_events, watch_events, http_events])


@on_each_interface
@pytest.mark.parametrize("is_behind", [False, True], ids=["live", "behind"])
def test_each_command_transaction_and_script_is_one_group(node, events, is_behind):
    start = revision(node)
    early = None if is_behind else events(node, start)
    node.pipeline(
        ("SET", "c:a", 1),
        ("SET", "other", 1),
        ("SET", "c:a", 2),
        ("MSET", "other", 2, "c:a", 3, "other", 3, "c:b", 3, "other", 4),
        ("MULTI",),
        ("SET", "c:a", 4),
        ("PUBLISH", "c:a", "message"),
        ("HSET", "c:hash", "field", 1),
        ("DEL", "c:b"),
        ("EXEC",),
    )
    for command in [mset(3, bytes(140 * KIB)), mset(MANY), ("EVAL", SCRIPT, 0), ("FLUSHDB",)]:
        node.call(*command)
    expected = [1, 1, 2, 3, 3, MANY, MANY, 1]
    assert group_sizes(early or events(node, start), sum(expected)) == expected


@on_each_interface
def test_large_values_stay_in_their_group(node, events):
    stream, keeper = events(node, revision(node)), watch_events(node, revision(node))
    node.call("MSET", "c:a", bytes(9 * MIB), "c:b", 1, "c:c", bytes(9 * MIB))
    node.call("SET", "c:a", bytes(9 * MIB))
    assert group_sizes(stream, 4) == [3, 1] == group_sizes(keeper, 4)


@on_each_interface
@pytest.mark.parametrize("cause", ["lease", "deadline"])
def test_keys_that_expire_together_are_one_group(node, events, cause):
    lease = node.call("LEASE", "GRANT", 600_000 if cause == "deadline" else 3000)
    option = ("LEASE", lease) if cause == "lease" else ("PX", 3000)
    writes = [("SET", f"c:{number}", 1, *option) for number in range(MANY)]
    start = node.pipeline(("MULTI",), *writes, ("SET", "other", 1, "REV"), ("EXEC",))[-1][-1]
    # A node keeps a longer history while it has a watcher.
    stream, client, _keeper = events(node, start), node.connect(), watch_events(node, start)

    def has_expired():
        # These expire between the removals of the group.
        client.pipeline(*(("SET", f"cache:{number}", 1, "PX", number) for number in range(1, 200)))
        return not client.call("EXISTS", "c:0")

    wait_for("the expiry", has_expired)
    assert group_sizes(stream, MANY) == [MANY]


def test_read_ends_with_a_commit_only_between_commands(node):
    start = revision(node)
    node.call("MSET", "c:a", 1, "c:b", 1, "other", 1)
    end = revision(node)
    middle, changes = node.call("KREAD", "c:", start, "COUNT", 1, "COMMITS")
    assert [change[0] for change in changes] == [b"set"]
    last = [b"set", middle + 1, b"c:b", b"1"]
    assert node.call("KREAD", "c:", middle, "COUNT", 1, "COMMITS") == [end, [last, [b"commit", end]]]
    # A read from inside a command does not wait, and a timeout confirms that the copy is whole.
    assert node.call("KREAD", "c:", middle + 1, "COMMITS", "BLOCK", 0) == [end, [[b"commit", end]]]
    assert node.call("KREAD", "c:", end, "COMMITS", "BLOCK", 1) == [end, [[b"commit", end]]]
    assert node.call("KREAD", "c:", middle) == [end, [last]]
    client = node.connect()
    client.sendall(encode(("KREAD", "c:", end, "COMMITS", "BLOCK", 0)))
    wait_for("the read to wait", lambda: node.info()["blocked_clients"] == 1)


def test_proxy_keeps_the_commits_through_a_failover(new_cluster):
    cluster = new_cluster(3).start()
    proxy = Proxy(cluster).start()
    client = proxy.connect()
    node = node_of(cluster, client)
    client.call("KWATCH", "c:", "COMMITS")
    node.kill()
    proxy.call(*mset(MANY))
    assert group_sizes((client.read()[2].decode() for _ in iter(int, 1)), MANY) == [MANY]

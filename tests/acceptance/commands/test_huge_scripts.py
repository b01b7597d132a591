"""A script's calls and reply, and the lines of a monitor, stall no node at any permitted size."""

import socket

import pytest
from client_proxy import Proxy
from harness import HUGE_REQUESTS, MIB, STOPWATCH, ReplyError, encode, wait_for
from keyspace import PATIENT, no_election, run

pytestmark = pytest.mark.slow

# The defaults of a node with 2 GiB or more.
LIMITS = {"scripts.max_memory": 256 * MIB, "scripts.max_effects": 256 * MIB}
# On a busy machine, one copy of a large value can take two seconds.
ELECTIONS = {} if STOPWATCH else {"raft.election_timeout_ms": [5000, 6000]}
SETTINGS = LIMITS | HUGE_REQUESTS | ELECTIONS
EXPORT = """
    local report, copies = string.rep('report..', 2^17), {}
    for _ = 1, tonumber(ARGV[2]) do redis.call('SET', KEYS[1], report) end
    for i = 1, tonumber(ARGV[1]) do copies[i] = report end
    return copies"""
REPORT = b"report.." * 2**17


def export(reply_mib, written_mib=0, command="EVAL"):
    return [command, EXPORT, 1, "latest-report", reply_mib, written_mib]


@pytest.mark.parametrize("route", ["leader", "read-only", "transaction", "proxy"])
@pytest.mark.measures
@pytest.mark.heavy
def test_huge_reply_causes_no_election(new_cluster, route):
    cluster = new_cluster(3, SETTINGS).start()
    nodes = cluster.leader_first()
    client = Proxy(cluster).start() if route == "proxy" else nodes[0]
    with no_election(nodes):
        if route == "transaction":
            replies = run(client, ["MULTI"], ["INCR", "exports"], export(60, 140), ["EXEC"])[-1]
            is_whole = replies == [1, [REPORT] * 60]
        else:
            command = "EVAL_RO" if route == "read-only" else "EVAL"
            is_whole = client.call(*export(200, command=command)) == [REPORT] * 200
        assert is_whole
        assert nodes[1].call("INCR", "jobs") == 1


@pytest.mark.parametrize("size", [20_000, 1_000_000, 2_000_000])
@pytest.mark.measures
@pytest.mark.heavy
def test_transaction_of_many_long_replies_causes_no_election(new_cluster, size):
    nodes = new_cluster(3, SETTINGS).start().leader_first()
    count = 240_000_000 // size
    scripts = [["EVAL", f"return string.rep('report..', {size // 8})", 0]] * count
    with no_election(nodes):
        replies = run(nodes[0], ["MULTI"], *scripts, ["EXEC"])[-1]
    is_whole = replies == [b"report.." * (size // 8)] * count
    assert is_whole


@pytest.mark.parametrize(("command", "expected"), [("MSET", "OK"), ("MSETNX", 1)])
@pytest.mark.measures
@pytest.mark.heavy
def test_call_with_a_few_huge_values_causes_no_election(new_cluster, command, expected):
    nodes = new_cluster(3, SETTINGS).start().leader_first()
    script = """
        local report, pairs = string.rep('report..', 2^20), {}
        for i = 1, 24 do pairs[2 * i - 1], pairs[2 * i] = 'report:' .. i, report end
        return redis.call(ARGV[1], unpack(pairs))"""
    with no_election(nodes):
        assert nodes[0].call("EVAL", script, 0, command) == expected
        assert run(nodes[1], ["STRLEN", "report:24"], ["DBSIZE"]) == [8 * MIB, 24]


@pytest.mark.measures
def test_call_with_many_huge_keys_causes_no_election(new_cluster):
    nodes = new_cluster(3, SETTINGS).start().leader_first()
    script = """
        local long, keys = string.rep('report..', 2^13), {}
        for i = 1, 3500 do keys[i] = i % 100 == 0 and 'report:' .. i or long end
        return redis.call(ARGV[1], unpack(keys))"""
    run(nodes[0], *[["SET", f"report:{number}", "done"] for number in range(0, 4000, 50)])
    with no_election(nodes):
        counts = [nodes[0].call("EVAL", script, 0, name) for name in ("EXISTS", "DEL", "TOUCH")]
        assert (counts, nodes[2].call("DBSIZE")) == ([35, 35, 0], 45)


@pytest.mark.parametrize(
    "change",
    [
        "redis.call('DEL', unpack(KEYS))",
        """local empty = {}
        for i, key in ipairs(KEYS) do empty[2 * i - 1], empty[2 * i] = key, '' end
        redis.call('MSET', unpack(empty))""",
        "for _, key in ipairs(KEYS) do redis.call('EXPIRE', key, 1000) end",
    ],
    ids=["del", "mset", "expire"],
)
@pytest.mark.measures
def test_script_changes_many_large_values_without_an_election(new_cluster, change):
    nodes = new_cluster(3, SETTINGS).start().leader_first()
    keys = [f"cached-report:{number}" for number in range(40)]
    for key in keys:
        assert nodes[0].call("SETRANGE", key, 8 * MIB - 3, "end") == 8 * MIB
    with no_election(nodes):
        with pytest.raises(ReplyError, match="had no effect"):
            nodes[0].call("EVAL", f"{change} return string.rep('x', 2^30)", len(keys), *keys)
        assert {nodes[0].call("GETRANGE", key, -3, -1) for key in keys} == {b"end"}
        assert nodes[0].call("EVAL", f"{change} return 1", len(keys), *keys) == 1


@pytest.mark.measures
def test_monitor_abbreviates_a_call_that_no_client_could_send(new_cluster):
    nodes = new_cluster(3, SETTINGS).start().leader_first()
    monitor = nodes[0].connect()
    assert monitor.call("MONITOR") == "OK"
    script = """
        local keys = {} for i = 1, 4000 do keys[i] = string.rep('\\0', 50000) end
        return redis.call('EXISTS', 'latest-report', unpack(keys))"""
    with no_election(nodes):
        assert nodes[0].call("EVAL_RO", script, 0) == 0
    while "lua]" not in (line := monitor.read()):
        pass
    assert line.endswith('"EXISTS" "latest-report" "... (4000 more arguments)"')


@pytest.mark.measures
def test_monitor_shows_the_largest_binary_value_without_an_election(new_cluster):
    nodes = new_cluster(3, PATIENT | ELECTIONS).start().leader_first()
    monitor = nodes[0].connect()
    assert monitor.call("MONITOR") == "OK"
    with no_election(nodes):
        assert nodes[0].call("SET", "firmware", b"\xfe" * 8 * MIB) == "OK"
        while '"SET"' not in (line := monitor.read())[:100]:
            pass
    is_whole = line.endswith('"SET" "firmware" "' + r"\xfe" * 8 * MIB + '"')
    assert is_whole


def test_unread_reply_does_not_keep_the_writes_of_its_script_in_memory(new_node):
    node = new_node(SETTINGS)
    clients = [node.connect() for _ in range(4)]
    for client in clients:
        client.sendall(encode(export(12, 100)))
        client.recv(1, socket.MSG_PEEK)
    wait_for("the writes to be freed", lambda: node.info()["used_memory_rss"] < 250 * MIB)
    for client in clients:
        is_whole = client.read() == [REPORT] * 12
        assert is_whole

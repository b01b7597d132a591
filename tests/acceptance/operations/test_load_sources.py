"""SLOWLOG, CLIENT LIST and INFO scriptstats name the command, client or script behind a load."""

import pytest
import redis
from harness import HOST, MIB, encode, wait_for
from reference import REDIS_8, start_reference
from test_incidents import (  # noqa: F401
    ENDLESS,
    FOLLOWER,
    LEADER,
    OPERATOR,
    connect,
    findings,
    guarded,
    login,
    nodes,
    on_each_role,
    sha1,
)
from verdicts import poll, status

# ruff: noqa: F811
pytestmark = pytest.mark.slow

TOTALS = ["tot-net-in", "tot-net-out", "tot-cmds"]
# It runs for many times the default threshold of the slow log.
REPORT = "for _ = 1, 1e7 do end return redis.call('INCR', 'reports')"
SESSIONS = [("SET", f"session:{number}", "active") for number in range(200)]


def slow_commands(node):
    """The command and the client name of each entry."""
    return [(it[3][0].decode(), it[5].decode()) for it in node.call("SLOWLOG", "GET", -1)]


@on_each_role
@pytest.mark.parametrize("way", ["direct", "transaction"])
def test_writes_that_waited_do_not_push_a_script_out_of_the_slow_log(nodes, role, way):
    node, script = nodes[role], ("EVAL", REPORT, 0)
    commands = [script] if way == "direct" else [("MULTI",), script, ("EXEC",)]
    node.call("SLOWLOG", "RESET")
    with connect(node, "nightly-report") as culprit, connect(node, "storefront") as other:
        culprit.sendall(encode(*commands, *SESSIONS))
        assert other.pipeline(*SESSIONS) == ["OK"] * 200
        assert [culprit.read() for _ in commands + SESSIONS][-1] == "OK"
    assert {("EVAL", culprit.name), ("EXEC", culprit.name)} & set(slow_commands(node))


def test_writes_that_waited_for_a_script_get_no_entry(nodes, cleanup):
    leader, threshold = nodes[LEADER], ("CONFIG", "SET", "slowlog-log-slower-than")
    # Only the script, which is reported after a second, can delay a write for this long.
    leader.pipeline((*threshold, 800_000), ("SLOWLOG", "RESET"))
    cleanup.callback(leader.call, *threshold, 10_000)
    with connect(leader, "nightly-report") as culprit:
        culprit.sendall(encode(("EVAL", ENDLESS, 0), *SESSIONS))
        poll("the script", lambda: findings(status(nodes, *login(leader)), "script_running"))
        leader.call("SCRIPT", "KILL")
        assert [culprit.read() for _ in range(201)][1:] == ["OK"] * 200
    assert [command for command, name in slow_commands(leader) if name == culprit.name] == ["EVAL"]


@on_each_role
def test_long_reads_are_in_the_slow_log_once(nodes, role, cleanup):
    node, threshold = nodes[role], ("CONFIG", "SET", "slowlog-log-slower-than")
    node.fill(10_000, b"active")
    node.pipeline((*threshold, 100), ("SLOWLOG", "RESET"))
    cleanup.callback(node.call, *threshold, 10_000)
    with connect(node, "analytics") as client:
        for read in (
            ("EVAL_RO", "for _ = 1, 1e7 do end", 0),
            ("KEYS", "*:cart"),
            ("MGET", *(f"key:{number:06}" for number in range(10_000))),
        ):
            client.call(*read)
            assert slow_commands(node).count((read[0], client.name)) == 1


def fields(line):
    pairs = (field.split("=", 1) for field in line.decode().split())
    return {name: int(value) if value.isdigit() else value for name, value in pairs}


def listed(node, client):
    return fields(node.call("CLIENT", "LIST", "ID", client.id))


@on_each_role
def test_client_list_shows_each_buffer_while_it_is_in_use(nodes, role):
    node, upload = nodes[role], encode(("SET", "video:intro", b"v" * MIB))

    def await_use(name, least):
        line = wait_for(name, lambda: (it := listed(node, client))[name] >= least and it)
        assert line["tot-mem"] >= line[name]
        return line

    with connect(node, "media-uploader") as client:
        client.sendall(upload[:20_000])
        await_use("qbuf", 19_000)
        client.sendall(upload[20_000:-100])
        await_use("qbuf", MIB // 2)
        client.sendall(upload[-100:])
        assert client.read() == "OK"
        client.pipeline(("MULTI",), ("SET", "video:outro", b"v" * MIB))
        await_use("multi-mem", MIB)
        client.call("DISCARD")
        # These replies exceed the kernel's socket buffers.
        client.sendall(encode(("GET", "video:intro")) * 48)
        await_use("omem", MIB // 4)
        await_use("oll", 1)
        assert [len(client.read()) for _ in range(48)] == [MIB] * 48
        buffers = ("qbuf", "multi-mem", "oll", "omem")
        wait_for("empty buffers", lambda: not any(map(listed(node, client).get, buffers)))


WORKLOADS = {
    "plain": [("SET", "cart:17", "3 items"), ("GET", "cart:17"), ("INCR", "cart:17"), ("PING",)],
    "transaction": [("MULTI",), ("SET", "cart:17", "3 items"), ("GET", "cart:17"), ("EXEC",)],
    "script": [("EVAL", "return 1", 0)],
    "blocking": [("BLPOP", "queue:mail", "0.01")],
    "subscription": [("SUBSCRIBE", "prices")],
}


@on_each_role
def test_totals_of_a_client_grow_as_in_redis(nodes, role, new_cluster):
    def growth(server, commands):
        with server.connect() as client:
            client.id = client.call("CLIENT", "ID")
            before = listed(server, client)
            client.pipeline(*commands)
            after = listed(server, client)
        return [after[name] - before[name] for name in TOTALS]

    ours, theirs = (
        {name: growth(server, commands) for name, commands in WORKLOADS.items()}
        for server in (nodes[role], start_reference(new_cluster(0), REDIS_8))
    )
    assert ours == theirs


def test_totals_are_omitted_where_go_redis_would_reject_them(nodes):
    node = nodes[FOLLOWER]
    with connect(node, "checkout") as client:
        usual = list(listed(client, client))
        assert usual[-3:] == TOTALS
        # go-redis need not name itself, so this applies to every client.
        assert list(fields(client.call("CLIENT", "INFO"))) == usual[:-3]
    node.pipeline(("AUTH", "checkout", "last-years-password"))
    with redis.Redis(HOST, node.port, username=OPERATOR[0], password=OPERATOR[1]) as library:
        assert list(library.acl_log(1)[0]["client-info"]) == usual[:-3]
        assert all(list(line) == usual for line in library.client_list())


def script_stats(node):
    lines = node.call("INFO", "scriptstats").split(b"scriptstat_")[1:]
    pairs = (line.split(b":") for line in lines)
    return {name.decode(): fields(values.replace(b",", b" ")) for name, values in pairs}


@on_each_role
def test_scripts_are_counted_on_the_node_that_ran_them(nodes, role):
    write, read = "return redis.call('INCR', 'visits')", "return redis.call('GET', 'visits')"
    for node in nodes:
        node.call("CONFIG", "RESETSTAT")
    nodes[role].pipeline(
        ("EVAL", write, 0),
        ("EVALSHA", sha1(write).upper(), 0),
        *(("MULTI",), ("EVAL", write, 0), ("FCALL", "next_invoice", 0), ("EXEC",)),
        ("FCALL", "next_invoice", 0),
    )
    nodes[role].call("EVAL_RO", read, 0)
    expected = [{sha1(write): 3, "next_invoice": 2}, {}, {}]
    expected[role][sha1(read)] = 1
    assert [{k: v["calls"] for k, v in script_stats(it).items()} for it in nodes] == expected
    assert b"scriptstat" not in nodes[LEADER].call("INFO")
    assert "scriptstat_next_invoice" in nodes[LEADER].info()


def test_generated_scripts_do_not_push_out_the_expensive_one(nodes):
    leader = nodes[LEADER]
    leader.pipeline(("CONFIG", "RESETSTAT"), ("EVAL", REPORT, 0), ("EVAL", REPORT, 0))
    leader.pipeline(*(("EVAL", f"return redis.call('GET', 'cart:{it}')", 0) for it in range(700)))
    stats = script_stats(leader)
    report = stats[sha1(REPORT)]
    assert 128 <= len(stats) <= 256 and report["calls"] == 2 and report["usec"] > 10_000
    assert float(report["usec_per_call"]) == pytest.approx(report["usec"] / 2, abs=1)

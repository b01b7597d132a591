"""Compares the commands and options that are newer than Redis 7.4 with Redis 8.8 and Valkey 9.1.

The scenarios are in newer_commands.txt. Their replies, keyspace events and resulting data must be
equal. Where both servers have a command, Redis is the reference.
"""

import time
from collections import defaultdict

import pytest
from fixed_keys import load_scenarios, report, run_groups
from harness import HOST, encode, wait_for
from keyspace import run
from test_differential import TypedConnection, normalize

SERVERS = ["redis-8", "valkey"]
NAMES = "hgetdel hgetex hsetex increx xackdel xcfgset xdelex xidmprecord xnack"
SCRIPT = "redis.setresp(%d) return redis.pcall(unpack(ARGV))"
# Fields of XINFO that Redis 7.4 does not have.
NEWER_FIELDS = b"""idmp-duration idmp-maxsize pids-tracked iids-tracked iids-added iids-duplicates
    nacked-count""".split()
READERS = {
    "none": [],
    "string": ["GET @"],
    "hash": ["HGETALL @", "HPEXPIRETIME @ FIELDS 4 a b c e"],
    "set": ["SMEMBERS @"],
    "zset": ["ZRANGE @ 0 -1 WITHSCORES"],
    "stream": ["XINFO STREAM @ FULL"],
}
# Every scenario runs in each of these ways. After the first, only a sample is not marked slow.
WAYS = [("direct", 2), ("multi", 3), ("direct", 3), ("multi", 2), ("script", 2), ("script", 3)]


def wrap(command, context, protocol):
    if context == "multi":
        return [["MULTI"], command, ["EXEC"]]
    return [["EVAL", SCRIPT % protocol, 0, *command] if context == "script" else command]


def without_newer_fields(reply):
    if not isinstance(reply, list):
        return reply
    labelled = zip([None, *reply], reply, strict=False)
    return [
        without_newer_fields(value)
        for label, value in labelled
        if label not in NEWER_FIELDS and value not in NEWER_FIELDS
    ]


def without_idle_times(reply):
    """An entry of XREADGROUP CLAIM has an ID, its fields, an idle time and a delivery count."""
    match reply:
        case ["*", bytes(entry), list(fields), bytes(), bytes(count)]:
            return ["*", entry, fields, count]
        case list():
            return [without_idle_times(item) for item in reply]
    return reply


def comparable(command, reply):
    if command[0] == "XINFO":
        reply = without_newer_fields(reply)
    if command[0] == "XREADGROUP":
        reply = without_idle_times(reply)
    return normalize(command, reply, False)


def results(server, connection, scenarios, context, protocol):
    """For each scenario, a dictionary of everything that is compared."""
    found = [{} for _ in scenarios]
    connection.pipeline(["FLUSHALL"], *(command for it in scenarios for command in it.setup))
    steps = [(at, *step) for at, it in enumerate(scenarios) for step in enumerate(it.commands, 1)]
    with server.connect() as listener, TypedConnection() as client:
        listener.call("PSUBSCRIBE", "__keyspace@0__:*")
        client.connect((HOST, server.port))
        client.pipeline(["HELLO", protocol])
        groups = [wrap(command, context, protocol) for _, _, command in steps]
        for (at, number, command), replies in zip(steps, run_groups(client, groups), strict=True):
            reply = replies[-1]
            if context == "multi":
                reply = reply[1] if isinstance(reply, list) else replies[1]
            found[at][f"reply {number}"] = comparable(command, reply)
        client.pipeline(["SET", "end", 1])
        events = defaultdict(list)
        while (message := listener.read())[2] != b"__keyspace@0__:end":
            events[message[2].decode().partition(":")[2]].append(message[3])

        keys = [(at, key) for at, it in enumerate(scenarios) for key in it.keys]
        types = connection.pipeline(*(["TYPE", key] for _, key in keys))
        reads = [
            [line.replace("@", key).split() for line in ["PEXPIRETIME @", *READERS[kind]]]
            for (_, key), kind in zip(keys, types, strict=True)
        ]
        for (at, key), *read in zip(keys, reads, run_groups(client, reads), strict=True):
            found[at][f"events of {key}"] = events[key]
            found[at][f"contents of {key}"] = list(map(comparable, *read))
    return found


def differences_in(scenarios, ours, theirs):
    """The first difference of each scenario. The others usually follow from it."""
    for scenario, our, their in zip(scenarios, ours, theirs, strict=True):
        if what := next((what for what in their if our[what] != their[what]), None):
            yield f"{scenario.text}: {what}\n  raftkv:    {our[what]}\n  reference: {their[what]}"


@pytest.mark.parametrize(
    ("context", "protocol"),
    [*WAYS[:1], *(pytest.param(*way, marks=pytest.mark.slow) for way in WAYS[1:])],
)
@pytest.mark.parametrize("server", SERVERS)
def test_scenarios(shared_node, references, server, context, protocol):
    scenarios = load_scenarios("newer_commands.txt", server)
    if context == "script":
        # Lua rounds this reply to 2^63, and C leaves its conversion to an integer undefined.
        scenarios = [it for it in scenarios if f"BYINT {2**63 - 1} SATURATE" not in it.text]
    report(compare([shared_node, references(server)], scenarios, context, protocol))


@pytest.mark.parametrize(("context", "protocol"), WAYS[1:])
def test_a_sample_in_the_other_ways(shared_node, references, context, protocol):
    first_of_topic = {
        it.topic: it for it in reversed(load_scenarios("newer_commands.txt", "redis-8"))
    }
    scenarios = list(first_of_topic.values())
    report(compare([shared_node, references("redis-8")], scenarios, context, protocol))


def compare(servers, scenarios, context, protocol):
    found = []
    for server in servers:
        with server.connect() as connection:
            connection.call("CONFIG", "SET", "notify-keyspace-events", "KAn")
            found.append(results(server, connection, scenarios, context, protocol))
    return list(differences_in(scenarios, *found))


def test_metadata(shared_node, references):
    def metadata(server, name):
        (info,) = server.call("COMMAND", "INFO", name)
        if not info:
            return None
        key_flags = server.call("COMMAND", "GETKEYSANDFLAGS", name, *"k" * (abs(info[1]) - 1))
        return info[1], "write" in info[2], *info[3:7], key_flags

    servers = [shared_node, references("redis-8")]
    found = {name: [metadata(server, name) for server in servers] for name in NAMES.split()}
    report([f"{name}: raftkv {a}, Redis {b}" for name, (a, b) in found.items() if a != b])


@pytest.mark.slow
@pytest.mark.parametrize("is_paused", [False, True], ids=["nothing-pending", "paused"])
def test_a_blocked_claim_writes_only_when_it_may_find_something(node, is_paused):
    node.wait_for_recorded_address()
    node.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
    add = ["XADD", "s", "1-1", "f", "v"]
    with node.connect() as client:
        options = ("CLAIM", 800, "BLOCK", 0)
        client.sendall(encode(("XREADGROUP", "GROUP", "g", "c", *options, "STREAMS", "s", ">")))
        wait_for("the first attempt", lambda: node.call("XINFO", "CONSUMERS", "s", "g"))
        if is_paused:
            # In one transaction, the entry cannot become claimable before the pause begins.
            deliver = ["XREADGROUP", "GROUP", "g", "other", "STREAMS", "s", ">"]
            pause = ["CLIENT", "PAUSE", 60_000, "WRITE", "NODE", "self"]
            run(node, ["MULTI"], add, deliver, pause, ["EXEC"])
        index = node.info()["raft_commit_index"]
        time.sleep(2)
        assert node.info()["raft_commit_index"] == index
        node.call("CLIENT", "UNPAUSE")
        if not is_paused:
            node.call(*add)
        assert client.read()[0][1][0][0] == b"1-1"

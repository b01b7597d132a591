"""What dashboards and debugging tools read: INFO, CONFIG GET, MODULE LIST, MONITOR and ACL LOG."""

import re
import time

import pytest
from harness import (
    DEFAULT_MEMORY_LIMIT,
    KIB,
    LONG_REQUESTS,
    MIB,
    STOPWATCH,
    ReplyError,
    wait_for,
)

INTEGER, DECIMAL, SIZE = r"\d+", r"\d+\.\d\d", r"\d+B|\d+\.\d\d[KMG]"
FIELDS = {
    "used_memory_peak": ("memory", INTEGER),
    "used_memory_peak_human": ("memory", SIZE),
    "mem_fragmentation_ratio": ("memory", DECIMAL),
    "instantaneous_ops_per_sec": ("stats", INTEGER),
    "instantaneous_input_kbps": ("stats", DECIMAL),
    "instantaneous_output_kbps": ("stats", DECIMAL),
}
RATES = [name for name in FIELDS if name.startswith("instantaneous")]
LIBRARY = """#!lua name=tools
redis.register_function('write', function(keys) return redis.call('SET', keys[1], 'v') end)
redis.register_function{function_name='read', flags={'no-writes'},
  callback=function(keys) return redis.call('GET', keys[1]) end}
"""


@pytest.mark.parametrize("name", FIELDS)
def test_info_field_has_the_section_and_format_of_redis(trio, name):
    section, pattern = FIELDS[name]
    for arguments in [(), (section,)]:
        text = trio[1].call("INFO", *arguments).decode()
        assert re.search(rf"^{name}:({pattern})\r$", text, re.MULTILINE)


def test_memory_fields_agree(trio):
    info = trio[0].info()
    assert info["used_memory_peak"] >= info["used_memory"]
    human = info["used_memory_peak_human"]
    unit = KIB ** "BKMG".index(human[-1])
    assert float(human[:-1]) == pytest.approx(info["used_memory_peak"] / unit, abs=0.011)
    assert float(info["mem_fragmentation_ratio"]) > 0


@pytest.mark.slow
def test_the_peak_includes_memory_that_was_freed_before_anyone_asked(new_node):
    node = new_node(LONG_REQUESTS)
    before = node.info()["used_memory"]
    node.fill(64, b"v" * MIB)
    node.call("FLUSHALL")
    wait_for("the peak", lambda: node.info()["used_memory_peak"] >= before + 48 * MIB)


@pytest.mark.slow
@pytest.mark.measures
def test_rates_follow_the_load_and_return_to_zero(node):
    client = node.connect()
    client.call("SET", "k", b"v" * 4 * KIB)

    def load(duration_s):
        """Return the commands per second."""
        start, calls = time.monotonic(), 0
        while (elapsed := time.monotonic() - start) < duration_s:
            client.pipeline(*[("GET", "k"), ("EXISTS", b"k" * KIB)] * 5)
            calls += 10
            time.sleep(0.01)
        return calls / elapsed

    def rates():
        text = client.call("INFO", "stats").decode()
        return [float(re.search(rf"{name}:(\S+)", text)[1]) for name in RATES]

    def follow_the_load():
        sent = load(3 if STOPWATCH else 1)
        reported = rates()
        # The pauses allow at most 1000 commands per second. The sizes fix the other two rates.
        rate = sent if STOPWATCH else min(reported[0], 1000)
        pairs = zip(reported, [rate, rate / 2, rate * 2], strict=True)
        return rate >= 10 and all(expected / 2 < it < expected * 2 for it, expected in pairs)

    def are_low():
        # Frequent questions would be a load of their own.
        time.sleep(3 if STOPWATCH else 1)
        return max(rates()) < 10

    for condition in (follow_the_load, are_low):
        assert condition() if STOPWATCH else wait_for(condition.__name__, condition), rates()


def test_module_list_is_empty(trio):
    assert trio[1].call("MODULE", "LIST") == []
    assert trio[1].pipeline(("MULTI",), ("module", "list"), ("EXEC",))[-1] == [[]]
    with pytest.raises(ReplyError):
        trio[1].call("MODULE", "LIST", "extra")


def max_memory(node):
    return int(node.call("CONFIG", "GET", "maxmemory")[1]), node.info()["maxmemory"]


def test_config_get_maxmemory_equals_info(new_cluster):
    for node in new_cluster(3, DEFAULT_MEMORY_LIMIT).start().nodes:
        # The limit drops when the leader learns that the members share a machine.
        before = node.info()["maxmemory"]
        configured, after = max_memory(node)
        assert configured in (before, after)


@pytest.mark.slow
def test_config_get_maxmemory_equals_info_after_config_set(node):
    for limit in (100 * MIB, 0):
        node.call("CONFIG", "SET", "maxmemory", limit)
        assert max_memory(node) == (limit, limit)


def test_an_eviction_policy_is_refused_with_the_reason(trio):
    for policy in ("allkeys-lru", "volatile-ttl"):
        with pytest.raises(ReplyError, match=r"limits\.cache_keys"):
            trio[0].call("CONFIG", "SET", "maxmemory-policy", policy)
    assert trio[0].call("CONFIG", "SET", "maxmemory-policy", "noeviction") == "OK"


def monitored(node, client, *commands):
    """Send the commands, and return (database, source, arguments) for each line of the monitor."""
    with node.connect() as monitor:
        monitor.call("MONITOR")
        client.pipeline(*commands)
        node.call("ECHO", "end of test")
        lines = []
        while "end of test" not in (line := monitor.read()):
            database, source, rest = re.fullmatch(r"\d+\.\d{6} \[(\d+) (\S+)\] (.*)", line).groups()
            lines.append((int(database), source, re.findall(r'"((?:[^"\\]|\\.)*)"', rest)))
        return lines


def script_calls(lines):
    return [(database, *arguments) for database, source, arguments in lines if source == "lua"]


def test_monitor_shows_the_calls_of_a_script_once_after_the_script(trio):
    script = "redis.call('set', KEYS[1], ARGV[1]) redis.pcall('INCR', 'k') redis.call('get', 'k')"
    lines = monitored(trio[0], trio[0], ("EVAL", script, 1, "k", b'a"\n\xff'))
    assert [arguments[0] for _, _, arguments in lines] == ["EVAL", "set", "INCR", "get"]
    assert script_calls(lines) == [
        (0, "set", "k", r"a\"\n\xff"),
        (0, "INCR", "k"),
        (0, "get", "k"),
    ]


def test_monitor_shows_each_call_of_pipelined_scripts_after_its_script(trio):
    scripts = [("EVAL", "return redis.call('INCR', KEYS[1])", 1, key) for key in "ab"]
    lines = monitored(trio[0], trio[0], *scripts)
    shown = [(arguments[0], arguments[-1]) for _, _, arguments in lines]
    # A command is shown when it is accepted, which may be before an earlier script has run.
    assert sorted(shown) == [("EVAL", "a"), ("EVAL", "b"), ("INCR", "a"), ("INCR", "b")]
    assert shown[0] == ("EVAL", "a") and shown[-1] == ("INCR", "b")


def test_monitor_shows_the_database_of_each_call(trio):
    script = "redis.call('GET', 'a') redis.call('SELECT', 5) redis.call('GET', 'b')"
    calls = script_calls(monitored(trio[0], trio[0], ("SELECT", 3), ("EVAL", script, 0)))
    assert [call for call in calls if call[1] == "GET"] == [(3, "GET", "a"), (5, "GET", "b")]


def test_monitor_shows_calls_in_a_transaction_and_before_an_error(trio):
    failing = ("EVAL", "redis.call('GET', 'a') error('stop')", 0)
    queued = ("EVAL", "return redis.call('INCR', 'b')", 0)
    lines = monitored(trio[0], trio[0], failing, ("MULTI",), queued, ("EXEC",))
    assert script_calls(lines) == [(0, "GET", "a"), (0, "INCR", "b")]


def test_monitor_shows_calls_on_the_node_that_ran_the_script(trio):
    leader, follower, _ = trio
    leader.call("FUNCTION", "LOAD", "REPLACE", LIBRARY)
    sha = leader.call("SCRIPT", "LOAD", "return redis.call('INCR', 'n')")
    commands = [
        ("EVALSHA", sha, 0),
        ("FCALL", "write", 1, "w"),
        ("EVAL_RO", "return redis.call('GET', 'e')", 0),
        ("FCALL_RO", "read", 1, "r"),
    ]
    on_leader = script_calls(monitored(leader, follower, *commands))
    assert on_leader == [(0, "INCR", "n"), (0, "SET", "w", "v")]
    on_follower = script_calls(monitored(follower, follower, *commands))
    assert on_follower == [(0, "GET", "e"), (0, "GET", "r")]


def acl_log(node):
    entries = (dict(zip(e[::2], e[1::2], strict=True)) for e in node.call("ACL", "LOG"))
    names = (b"context", b"reason", b"object", b"username", b"count")
    return [tuple(entry[name] for name in names) for entry in entries]


@pytest.mark.parametrize(
    ("command", "call", "reason", "denied"),
    [
        ("EVAL", "redis.call('INCR', 'app:n')", b"command", b"incr"),
        ("EVAL", "redis.pcall('SET', 'secret', 1)", b"key", b"secret"),
        ("EVAL", "redis.call('PUBLISH', 'news', 1)", b"channel", b"news"),
        ("EVAL_RO", "redis.call('GET', 'secret')", b"key", b"secret"),
    ],
)
def test_acl_log_records_a_denial_inside_a_script(trio, command, call, reason, denied):
    leader, follower, _ = trio
    leader.call("ACL", "SETUSER", "app", "reset", "on", ">pw", "~app:*", "+@all", "-incr")
    for node in trio:
        # The read makes the node apply the user first.
        node.pipeline(("GET", "k"), ("ACL", "LOG", "RESET"))
    with follower.connect("app", "pw") as client:
        client.pipeline((command, call, 0), (command, call, 0))
    runner = follower if command == "EVAL_RO" else leader
    assert acl_log(runner) == [(b"lua", reason, denied, b"app", 2)]
    assert all(acl_log(node) == [] for node in trio if node is not runner)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["HSET a f v", "GET b", "PUBLISH news m"])
def test_a_denial_has_the_wording_of_redis(node, references, command):
    replies = []
    for server in (node, references("redis-8")):
        with server.connect() as client:
            client.call("ACL", "SETUSER", "app", "on", ">secret", "+get", "+publish", "~a")
            client.call("AUTH", "app", "secret")
            replies.append(str(client.pipeline(command.split())[0]))
    assert replies[0] == replies[1]
    assert replies[0].startswith("NOPERM")


def groups_and_versions(docs):
    """Flatten a reply to COMMAND DOCS."""
    found = {}
    for name, fields in zip(docs[::2], docs[1::2], strict=True):
        entry = dict(zip(fields[::2], fields[1::2], strict=True))
        found[name] = entry[b"group"], entry[b"since"]
        found |= groups_and_versions(entry.get(b"subcommands", []))
    return found


def test_documented_groups_and_versions_match_redis(node, references):
    servers = node, references("redis-8")
    ours, theirs = (groups_and_versions(it.call("COMMAND", "DOCS")) for it in servers)
    assert ours[b"xadd"] == (b"stream", b"5.0.0")
    assert {name: theirs[name] for name in ours if theirs.get(name, ours[name]) != ours[name]} == {}
    # Redis lists the Sentinel commands only in that mode.
    own = [name for name in ours.keys() - theirs.keys() if ours[name][0] != b"sentinel"]
    assert [name for name in own if not ours[name][1].startswith(b"0.")] == []

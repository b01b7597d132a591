"""A Lua script runs exactly once, within its user's permissions and within its budgets."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness import (
    FIXED_MEMORY_LIMIT,
    KIB,
    LONG_REQUESTS,
    MIB,
    STOPWATCH,
    ReplyError,
    encode,
    wait_for,
)
from keyspace import TYPES, add, dump, fill, no_election, read, replace_leader, run
from reference import REFERENCES

INCR = "return redis.call('INCR', KEYS[1])"
CALL = "return redis.call(unpack(ARGV))"


def test_digits_are_parsed_exactly_at_any_length(node):
    script = "local n = tonumber(ARGV[1]) return n and string.format('%.0f', n)"
    for text in ["0", "007", "12 ", "12e2", *("9" * digits for digits in range(13, 21))]:
        assert node.call("EVAL", script, 0, text) == b"%.0f" % float(text)
    assert node.call("EVAL", script, 0, "0x10") == b"16"
    assert [node.call("EVAL", script, 0, text) for text in ["", "12a"]] == [None, None]


@pytest.mark.parametrize("length", [64, 65, 8 * KIB, 8 * KIB + 1, 200 * KIB])
def test_long_strings_are_equal_only_if_all_their_bytes_are(node, length):
    script = """
        local start = string.rep('a', #ARGV[1] - 1)
        local seen = {[ARGV[1]] = 1}
        return {seen[start .. 'a'], seen[start .. 'b'] or 0, seen['b' .. start] or 0, ARGV[1]}"""
    assert node.call("EVAL", script, 0, "a" * length) == [1, 0, 0, b"a" * length]


def test_exactly_once_through_a_leader_kill(new_cluster):
    cluster = new_cluster(3, LONG_REQUESTS).start()
    gateway = cluster.leader_first()[1]
    digest = gateway.call("SCRIPT", "LOAD", INCR)
    script = ["EVALSHA", digest, 1, "n"]
    replies, stopping = [], threading.Event()

    def client(in_multi):
        connection = gateway.connect()
        while not stopping.is_set():
            if in_multi:
                replies.extend(run(connection, ["MULTI"], script, script, ["EXEC"])[-1])
            else:
                replies.extend(run(connection, script, ["INCR", "n"], script))

    def advance():
        goal = len(replies) + 100
        wait_for("more replies", lambda: len(replies) > goal)

    with ThreadPoolExecutor(4) as pool:
        clients = pool.map(client, [False, True] * 2)
        try:
            advance()
            replace_leader(cluster, gateway)
            advance()
        finally:
            stopping.set()
            list(clients)
    assert sorted(replies) == list(range(1, len(replies) + 1))
    assert {int(node.call("GET", "n")) for node in cluster.nodes} == {len(replies)}


def test_session_repeats_the_reply_after_a_leader_kill(new_cluster):
    cluster = new_cluster(3).start()
    leader, follower, _ = cluster.leader_first()
    script = "return {redis.call('INCR', 'n'), redis.call('TIME')}"
    request = ["SESSION", "DO", leader.call("SESSION", "OPEN"), 1, 1, "EVAL", script, 0]
    first, repeated = run(leader, request, request)
    assert first == repeated
    replace_leader(cluster, follower)
    for node in cluster.nodes:
        assert run(node, request, ["GET", "n"]) == [first, b"1"]


def test_multi_and_watch(trio):
    connection, script = trio[1].connect(), ["EVAL", INCR, 1, "n"]
    commands = [["SET", "n", 5], script, ["EVAL_RO", CALL, 0, "GET", "n"], script]
    assert run(connection, ["MULTI"], *commands, ["EXEC"])[-1] == ["OK", 6, b"6", 7]
    connection.call("WATCH", "n")
    assert trio[2].call(*script) == 8
    assert run(connection, ["MULTI"], script, ["EXEC"], script)[-2:] == [None, 9]


def test_nondeterministic_script_leaves_equal_replicas(trio):
    fill(trio[0], "set", "set")
    script = """
        redis.call('RPUSH', 'list', math.random(), tostring({}), redis.call('TIME')[2],
                   redis.call('SPOP', 'set'), redis.call('XADD', 'stream', '*', 'f', 'v'))
        return redis.call('LRANGE', 'list', 0, -1)"""
    reply = trio[1].call("EVAL", script, 0)
    assert read(trio[2], "list") == reply
    assert read(trio[2], "set") & set(reply) == set()
    assert read(trio[2], "stream")[1] == reply[-1]
    assert dump(trio[0]) == dump(trio[1]) == dump(trio[2])


def test_ordinary_error_keeps_earlier_writes(trio):
    with pytest.raises(ReplyError, match="failed"):
        trio[1].call("EVAL", "redis.call('INCR', 'n') error('failed')", 0)
    assert trio[2].call("GET", "n") == b"1"


def test_read_only_script_stays_out_of_the_log(new_cluster):
    leader, follower, _ = new_cluster(3, FIXED_MEMORY_LIMIT).start().leader_first()
    leader.call("SET", "n", 1)
    index = leader.info()["raft_last_log_index"]
    assert follower.call("EVAL_RO", CALL, 0, "GET", "n") == b"1"
    with pytest.raises(ReplyError, match="read-only"):
        follower.call("EVAL_RO", INCR, 1, "n")
    assert leader.info()["raft_last_log_index"] == index


@pytest.mark.parametrize(
    "denied",
    ["GET secret", "SET secret 2", "DEL app:n", "RENAME app:n secret", "PUBLISH secret message"],
)
def test_acl_applies_to_each_call(trio, denied):
    node = trio[1]
    node.call("ACL", "SETUSER", "app", "on", ">password", "~app:*", "&app:*", "+@all", "-del")
    node.call("SET", "secret", 1)
    app = node.connect("app", "password")
    assert app.call("EVAL", INCR, 1, "app:n") == 1
    script = [CALL, 0, *denied.split()]
    session = app.call("SESSION", "OPEN")
    replies = app.pipeline(
        ["EVAL", *script], ["EVAL_RO", *script], ["SESSION", "DO", session, 1, 1, "EVAL", *script]
    )
    replies += run(app, ["MULTI"], ["EVAL", *script], ["EXEC"])[-1]
    for reply in replies:
        assert isinstance(reply, ReplyError) and "permissions" in str(reply), replies
    assert node.call("MGET", "app:n", "secret") == [b"1", b"1"]


def test_cache_is_replicated(trio):
    digest = trio[1].call("SCRIPT", "LOAD", INCR)
    assert [node.call("EVALSHA", digest, 1, "n") for node in trio] == [1, 2, 3]
    trio[2].call("SCRIPT", "FLUSH")
    for node in trio:
        with pytest.raises(ReplyError, match="^NOSCRIPT"):
            node.call("EVALSHA", digest, 1, "n")


@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_cache_survives_flushall_and_a_restart(node, source):
    loaded = node.call("SCRIPT", "LOAD", INCR)
    script = "return redis.sha1hex(ARGV[1])"
    evaluated = node.call("EVAL", script, 0, script)
    run(node, ["FLUSHALL"], ["EVALSHA", loaded, 1, "n"])
    if source == "snapshot":
        node.save()
    node.kill()
    node.start()
    node.wait_healthy()
    assert node.call("SCRIPT", "EXISTS", loaded, evaluated) == [1, 1]
    assert node.call("EVALSHA", loaded, 1, "n") == 2


def test_script_can_read_and_delete_at_max_memory(new_node):
    node = new_node({"limits.max_memory": 64 * KIB})
    node.call("SET", "large", b"x" * 100 * KIB)
    with pytest.raises(ReplyError, match="^OOM"):
        node.call("EVAL", INCR, 1, "n")
    assert node.call("EVAL", CALL, 0, "STRLEN", "large") == 100 * KIB
    assert node.call("EVAL", CALL, 0, "DEL", "large") == 1
    assert node.call("EVAL", INCR, 1, "n") == 1


SPIN = "function() while true do end end"
SHORT = {"scripts.time_limit_ms": 500}
SMALL = {"scripts.max_memory": 64 * MIB, "scripts.max_effects": 16 * MIB}
TIME, MEMORY, OUTPUT = "scripts.time_limit_ms", "scripts.max_memory", "output limit"
LARGE = f"local s = string.rep(string.rep('x', {KIB}), {KIB}) "
RUNAWAYS = {
    "loop": (TIME, "while true do end"),
    "pcall": (TIME, f"while true do pcall({SPIN}) end"),
    "pcall-then-return": (TIME, f"pcall({SPIN}) return 1"),
    "xpcall": (TIME, f"while true do xpcall({SPIN}, {SPIN}) end"),
    "calls": (TIME, "while true do redis.pcall('INCR', 'n') end"),
    "find": (TIME, "return string.find(('a'):rep(60), ('a*'):rep(30) .. 'b')"),
    "gsub": (TIME, "return ('a'):rep(60):gsub(('a-'):rep(30) .. 'b', '')"),
    "sort": (TIME, "local t = {} for i = 1, 1e5 do t[i] = -i end while 1 do table.sort(t) end"),
    "insert": (TIME, "local t = {} while true do table.insert(t, 1, 0) end"),
    "plain-find": (TIME, "return ('a'):rep(1e7):find(('a'):rep(5e6) .. 'b', 1, true)"),
    "compare": (TIME, "local a = ('a'):rep(3e7) while a <= a do end"),
    "compare-zeros": (TIME, "local a = ('\\0'):rep(3e7) while a <= a do end"),
    "missing-byte": (TIME, "local a = ('a'):rep(6e7) while not a:find('b', 1, true) do end"),
    "digits": (TIME, "local a = ('0'):rep(3e7) while a + a == 0 do end"),
    "compile": (TIME, "while loadstring('return a' .. (' or a'):rep(6e4)) do end"),
    "tables": (MEMORY, "local t = {} for i = 1, 1e9 do t[i] = {} end"),
    "strings": (MEMORY, "local t = {} for i = 1, 1e9 do t['k' .. i] = i end"),
    "replies": (MEMORY, "local t = {} for i = 1, 1e9 do t[i] = redis.call('TIME') end"),
    "doubling": (MEMORY, "local s = 'x' while true do s = s .. s end"),
    "rep": (MEMORY, f"pcall(string.rep, 'x', {1024 * MIB}) return 1"),
    "reply": (OUTPUT, LARGE + "local t = {} for i = 1, 300 do t[i] = s end return t"),
    "writes": (OUTPUT, LARGE + "for i = 1, 300 do redis.call('SET', 'n', s) end"),
}
WRITES = """
    redis.call('INCR', 'n') redis.call('DEL', 'hash') redis.call('LPOP', 'list', 50)
    redis.call('PEXPIRE', 'set', 1) redis.call('RENAME', 'zset', 'stream')
    redis.call('PUBLISH', 'channel', 'void')
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNAWAYS)
@pytest.mark.measures
@pytest.mark.sample(every=3)
def test_runaway_script_causes_no_election(new_cluster, name):
    # A heap of the default size adds only longer turns, which late elections do not notice.
    sizes = {} if STOPWATCH else SMALL
    nodes = new_cluster(3, SHORT if RUNAWAYS[name][0] == TIME else sizes).start().leader_first()
    with no_election(nodes):
        for node in nodes:
            with pytest.raises(ReplyError, match="had no effect"):
                node.call("EVAL", "redis.call('INCR', 'n') " + RUNAWAYS[name][1], 0)
        assert nodes[1].call("INCR", "n") == 1


@pytest.mark.slow
@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
@pytest.mark.parametrize("in_multi", [False, True])
@pytest.mark.measures
def test_many_endless_loops_cause_no_election(new_cluster, command, in_multi):
    # Together, the loops outlast the request timeout and any election timeout.
    nodes = new_cluster(3, SHORT if STOPWATCH else {TIME: 200}).start().leader_first()
    loops = [[command, "while true do end", 0]] * 15
    with no_election(nodes):
        if in_multi:
            reply = nodes[0].pipeline(["MULTI"], *loops, ["EXEC"])[-1]
            replies = reply if command == "EVAL_RO" else [reply]
        else:
            replies = nodes[0].pipeline(*loops)
        assert all(TIME in str(reply) for reply in replies)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["linearizable", "stale"])
@pytest.mark.measures
def test_endless_read_and_write_scripts_take_turns(new_cluster, mode):
    nodes = new_cluster(3, {"scripts.time_limit_ms": 300}).start().leader_first()
    reader, writer = nodes[0].connect(), nodes[0].connect()
    reader.call("CLIENT", "READMODE", mode)
    with no_election(nodes):
        for connection, command in ((reader, "EVAL_RO"), (writer, "EVAL")):
            connection.sendall(encode(*[[command, "while true do end", 0]] * 3))
        assert all(TIME in str(connection.read()) for connection in (reader, writer) * 3)


QUICK = ("xpcall", "find", "rep", "reply")


@pytest.mark.parametrize(
    "name", [n if n in QUICK else pytest.param(n, marks=pytest.mark.slow) for n in RUNAWAYS]
)
def test_runaway_script_names_its_limit_and_has_no_effect(new_node, name):
    limit, script = RUNAWAYS[name]
    node = new_node(SHORT if limit == TIME else SMALL)
    for kind in TYPES:
        fill(node, kind, kind)
    before = dump(node)
    watcher, subscriber = node.connect(), node.connect()
    watcher.call("WATCH", "n", *TYPES)
    subscriber.call("SUBSCRIBE", "channel")
    with pytest.raises(ReplyError, match=limit):
        node.call("EVAL", WRITES + script, 0)
    assert run(watcher, ["MULTI"], ["PUBLISH", "channel", "next"], ["EXEC"])[-1] is not None
    assert subscriber.read()[-1] == b"next"
    assert node.call("EVAL", "return 1", 0) == 1
    assert dump(node) == before
    node.kill()
    node.start()
    node.wait_healthy()
    assert dump(node) == before


@pytest.mark.slow
@pytest.mark.parametrize("name", ["pcall", "rep"])
def test_runaway_function_or_library_has_no_effect(new_cluster, name):
    limit, script = RUNAWAYS[name]
    nodes = new_cluster(3, SHORT if limit == TIME else SMALL).start().leader_first()
    gateway = nodes[1]
    for kind in TYPES:
        fill(gateway, kind, kind)
    before = dump(gateway)
    code = f"#!lua name=library\nredis.register_function('f', function() {WRITES} {script} end)"
    gateway.call("FUNCTION", "LOAD", code)
    with pytest.raises(ReplyError, match=limit):
        gateway.call("FCALL", "f", 0)
    libraries = gateway.call("FUNCTION", "DUMP")
    with pytest.raises(ReplyError, match=f"{TIME}|timeout"):
        gateway.call("FUNCTION", "LOAD", "REPLACE", f"{code} while true do end")
    for node in nodes:
        assert (dump(node), node.call("FUNCTION", "DUMP")) == (before, libraries)


def test_loading_a_library_has_its_own_time_limit(new_node):
    node = new_node({"scripts.time_limit_ms": 20_000})
    with pytest.raises(ReplyError, match="FUNCTION LOAD timeout"):
        node.call("FUNCTION", "LOAD", "#!lua name=library\nwhile true do end")
    assert node.call("FUNCTION", "LIST") == []


def test_runaway_script_aborts_its_whole_transaction(new_node):
    node, runaway = new_node(SHORT), ["EVAL", "redis.call('FLUSHALL') while true do end", 0]
    push = add("list", "list")
    replies = node.pipeline(push, ["MULTI"], push, runaway, push, ["EXEC"], push)
    assert (replies[0], replies[-2].code, replies[-1]) == (1, "EXECABORT", 2)
    assert TIME in str(replies[-2])


def test_script_reads_and_returns_more_than_a_client_may(new_node):
    node = new_node(LONG_REQUESTS)
    node.call("EVAL", LARGE + "for i = 1, 70 do redis.call('RPUSH', 'list', s .. i) end", 0)
    assert len(node.call("EVAL", CALL, 0, "LRANGE", "list", 0, -1)) == 70


def test_deeply_recursive_pattern_is_an_error(node):
    with pytest.raises(ReplyError, match="too complex"):
        node.call("EVAL", "return ('a'):rep(1e6):find(('a?'):rep(1e6))", 0)


# A finalizer fails at the limit of nested calls. Its error must not escape from a function that has
# lifted the memory limit. The errors of cjson are garbage with finalizers.
FINALIZERS_AT_DEPTH = (
    """
local packed = string.rep('\\145\\161a', 2000)
local function nest(depth)
  if depth > 0 then return string.gsub('a', 'a', function() nest(depth - 1) end) end
  for _ = 1, 30 do cmsgpack.unpack(packed) end
end
for _ = 1, 200 do pcall(cjson.decode, 'x') end
pcall(nest, tonumber(ARGV[1]))
local s = string.rep('x', 8 * 2 ^ 20)
return #(s"""
    + " .. s" * 40
    + ")"
)


def test_memory_limit_holds_after_finalizers_at_the_deepest_call(new_node):
    node = new_node(SMALL)
    for depth in range(192, 199):
        with pytest.raises(ReplyError, match=MEMORY):
            node.call("EVAL", FINALIZERS_AT_DEPTH, 0, depth)
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    assert int(status.split("VmHWM:")[1].split()[0]) * KIB < 200 * MIB


def test_msgpack_converts_its_arguments_as_redis_does(node):
    script = "return {select('#', cmsgpack.unpack(0.1 + 0.2)), cmsgpack.unpack_one('ab', '1')}"
    assert node.call("EVAL", script, 0) == [3, -1, ord("b")]


@pytest.mark.parametrize("reference", REFERENCES)
def test_seeded_random_numbers_are_those_of_redis(shared_node, references, reference):
    script = """
        math.random()
        math.randomseed(ARGV[1])
        local numbers = {}
        for _, bounds in ipairs{{1000000}, {}, {1}, {'6'}, {-50, 50}, {-2.5, 2.5}, {2^31 - 1}} do
            for _ = 1, 20 do
                numbers[#numbers + 1] = string.format('%.17g', math.random(unpack(bounds)))
            end
        end
        return numbers"""
    for seed in (1, 0, -1, "7.9", "-7.9", 2**31, 2**32 + 1, 1_798_761_600_123_456):
        expected = references(reference).call("EVAL", script, 0, seed)
        assert shared_node.call("EVAL", script, 0, seed) == expected, seed


RESULTS = [
    "{1, 'a', {2.9, {true, false}}, {}, nil, 3}",
    "{[1] = 1, [2] = 2, [4] = 4}",
    "{1, 2, name = 'ignored', ok = 1, err = {}, double = 'text', map = 1, set = true}",
    "{{ok = 'a\\nb'}, {double = 2.5}, {big_number = '12345678901234567890123'}, type}",
    "{verbatim_string = {format = 'txt', string = 'text'}}",
    "{7, verbatim_string = {string = 1}}",
    "{map = {a = {map = {[1] = {set = {x = true}}}}, b = {}, c = 3}}",
    "{set = {'a', 'b'}, 1}",
    "{map = {}}",
    "{0 .. '', -7 .. '', 10 .. '', 1e14 - 1 .. '', 1 - 1e14 .. '', 1e14 .. '', 2^63 .. '', 0.5 .. ''}",
    "{tostring(tonumber('-0')), tostring(1 / 0), tostring(1798761600123)}",
    """(function(t, keys)
        for i = 1, 300 do t['job:' .. i] = i end
        for key in pairs(t) do keys[#keys + 1] = key end
        return keys end)({}, {})""",
]


@pytest.mark.parametrize("result", RESULTS)
def test_results_are_converted_as_in_redis(shared_node, references, result):
    expected = references("redis-7").call("EVAL", f"return {result}", 0)
    assert shared_node.call("EVAL", f"return {result}", 0) == expected


def test_seed_does_not_make_later_scripts_predictable(shared_node):
    seeded = ["EVAL_RO", "math.randomseed(1) return math.random(1000000)", 0]
    replies = run(shared_node, *[seeded, ["EVAL_RO", "return math.random(2^50)", 0]] * 5)
    assert (set(replies[::2]), len(set(replies[1::2]))) == ({41631}, 5)

"""Sends seeded random commands from differential.txt to raftkv and Redis, and compares the replies.

differential_scenarios.txt adds fixed scenarios for connection state and server commands.
REDIS_SERVER names a Redis 7.4 binary, and REDIS8_SERVER one of 8.4 or later.
DIFFERENTIAL_SEEDS=FIRST:END selects other seeds. Each test has a slow variant that sends the same
commands through `raftkvd proxy`; `-k proxy` selects those.
"""

import itertools
import os
import random
import re
import shlex
from contextlib import ExitStack

import pytest
from client_proxy import Proxy
from harness import HOST, LONG_REQUESTS, Connection, encode
from random_commands import NAME_LENGTHS, NAMES, Generator, load_sections
from reference import start_reference

SEEDS = range(*map(int, os.environ.get("DIFFERENTIAL_SEEDS", "0:2").split(":")))
TYPES = ["hash", "list", "set", "zset", "stream"]
# An error of raftkv repeats only the first 128 bytes of a name (`limits::ECHO_BYTES`).
LONG_QUOTE = re.compile(r"(consumer group '[^']{128})[^']+")
UNORDERED = {"KEYS", "HKEYS", "HVALS", "SMEMBERS", "SUNION", "SINTER", "SDIFF", "SPOP"}
# Fields of XINFO that depend on the clock or on Redis's memory layout.
VOLATILE = b"idle inactive seen-time active-time radix-tree-keys radix-tree-nodes".split()


SCENARIOS = load_sections("differential_scenarios.txt", lambda line: line.split(" ; "))
INVALIDATE_ALL = [">", b"invalidate", b"_\r\n"]


class TypedConnection(Connection):
    """Keeps RESP types apart: an aggregate is a list that starts with its marker."""

    def read(self):
        line = self.input.readline()
        if not line:
            raise ConnectionError("the server closed the connection")
        kind = chr(line[0])
        if kind == "-":
            return line.decode(errors="replace")
        if kind not in "$=*%~>" or line[1:] == b"-1\r\n":
            return line
        if kind in "$=":
            return self.input.read(int(line[1:]) + 2)[:-2]
        return [kind, *[self.read() for _ in range(int(line[1:]) * (2 if kind == "%" else 1))]]

    def drain(self):
        """Return the messages that precede the reply to a PING, so that no timeout is needed."""
        messages = []
        try:
            self.sendall(encode(["PING", "drained"]))
            while (message := self.read()) not in (b"drained", ["*", b"pong", b"drained"]):
                messages.append(message)
        except ConnectionError:
            messages.append("closed")
        return messages

    def run_step(self, step):
        """Return the replies to one step of a scenario."""
        if step == "...":
            return [self.drain()]
        if step.startswith("library "):
            options, _, code = step.removeprefix("library ").partition(": ")
            name, *options = options.split()
            return self.pipeline(["FUNCTION", "LOAD", *options, f"#!lua name={name}\n{code}"])
        if step.startswith("raw "):
            self.sendall(step[4:].encode().decode("unicode_escape").encode())
            return [self.read()]
        names = [*NAMES, *("n" * length for length in NAME_LENGTHS)]
        choices = (names if word == "<name>" else word.split("|") for word in shlex.split(step))
        commands = itertools.product(*choices)
        replies = [self.pipeline(command)[0] for command in commands]
        return [mask_hello(reply) for reply in replies] if step.startswith("HELLO") else replies


def mask_hello(reply):
    if not isinstance(reply, list):
        return reply
    labelled = zip([None, *reply], reply, strict=False)
    return [value for label, value in labelled if label not in (b"id", b"version")]


def mask_info(reply):
    if not isinstance(reply, list):
        return reply
    masked = []
    for label, value in zip([None, *reply], reply, strict=False):
        if label == b"pending" and isinstance(value, list):
            masked.append(without_times(value))
        elif label not in VOLATILE:
            masked.append(mask_info(value))
    return masked


def without_times(deliveries):
    return [[*delivery[:-2], delivery[-1]] for delivery in deliveries[1:]]


def normalize(command, reply, is_mutated):
    name = command[0]
    if isinstance(reply, str):
        # A mutated command can be invalid in several ways, and either error is right.
        return "error" if is_mutated else LONG_QUOTE.sub(r"\1", reply)
    if not isinstance(reply, list):
        return reply
    if name in UNORDERED or "RAND" in name:
        return [reply[0], *sorted(reply[1:])]
    if name == "HGETALL":
        return [reply[0], *sorted(zip(reply[1::2], reply[2::2], strict=True))]
    if name.startswith("GEO"):
        marker, *items = parsed_doubles(reply)
        is_ordered = name in ("GEOPOS", "GEOHASH") or {"ASC", "DESC"} & {*command}
        return [marker, *(items if is_ordered else sorted(items, key=repr))]
    if name == "XPENDING" and len(command) > 3:
        return without_times(reply)
    if command[:2] == ["ZRANGE", "distances"]:
        return rounded(reply)
    if name.startswith(("Z", "BZ")):
        return unsigned_zeros(reply)
    return mask_info(reply) if name == "XINFO" else reply


def unsigned_zeros(reply):
    """Whether Redis keeps the sign of a zero score depends on the set's encoding."""
    if isinstance(reply, list):
        return [unsigned_zeros(item) for item in reply]
    return {b"-0": b"0", b",-0\r\n": b",0\r\n"}.get(reply, reply)


def parsed_doubles(reply):
    """Redis sometimes prints a double with one digit more than it needs."""
    if isinstance(reply, list):
        return [parsed_doubles(item) for item in reply]
    return float(reply[1:]) if isinstance(reply, bytes) and reply.startswith(b",") else reply


def rounded(reply):
    """The last bits of a distance depend on the math library."""
    if isinstance(reply, list):
        return [rounded(item) for item in reply]
    try:
        return round(float(reply.removeprefix(b",")), 4) if isinstance(reply, bytes) else reply
    except ValueError:
        return reply


def first_difference(ours, theirs):
    if isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        at = next(at for at in range(len(ours)) if ours[at] != theirs[at])
        return f"[{at}]{first_difference(ours[at], theirs[at])}"
    return f"\n  raftkv: {ours!r:.300}\n  Redis:  {theirs!r:.300}"


class Servers:
    def __init__(self, node, redis_port, proxy=None):
        self.node, self.redis_port, self.proxy = node, redis_port, proxy
        self.port = (proxy or node).port

    def differences(self, commands, protocol, script_share=0.0):
        requests, positions, rng = [["HELLO", protocol]], [], random.Random(0)
        for command, _ in commands:
            # A blocking command does not wait in a transaction.
            if in_multi := command[0].startswith(("BL", "BR", "BZ")) or rng.random() < 0.05:
                requests += [["MULTI"], command, ["EXEC"]]
            elif len(command) < 100 and rng.random() < script_share:
                script = f"redis.setresp({protocol}) return redis.pcall(unpack(ARGV))"
                # Lua would shuffle the maps in RESP3 replies.
                keeps_order = protocol == 2 or not command[0].startswith(("XINFO", "XREAD"))
                requests.append(["EVAL", script, 0, *command] if keeps_order else command)
            else:
                requests.append(command)
            positions.append((len(requests) - 1, in_multi))
        replies = [self.send(port, requests) for port in (self.port, self.redis_port)]
        for (command, is_mutated), (at, in_multi) in zip(commands, positions, strict=True):
            ours, theirs = (
                normalize(command, r[1] if in_multi and isinstance(r, list) else r, is_mutated)
                for r in (replies[0][at], replies[1][at])
            )
            if ours != theirs:
                shown = command[1] if command[0] == "EVAL" else [f"{w!s:.30}" for w in command[:20]]
                yield f"{shown} via {requests[at][0]} {first_difference(ours, theirs)}"

    def compare(self, commands, protocol, script_share=0.0):
        if difference := next(self.differences(commands, protocol, script_share), None):
            pytest.fail(f"RESP{protocol}: {difference}")

    def scenario_differences(self, steps, protocol):
        with ExitStack() as stack:
            first, second = (
                [stack.enter_context(TypedConnection()) for _ in range(2)] for _ in range(2)
            )
            for connection, port in zip(
                first + second, [self.port, self.redis_port] * 2, strict=True
            ):
                connection.connect((HOST, port))
                connection.pipeline(["HELLO", protocol], ["FLUSHALL"], ["FUNCTION", "FLUSH"])
            for number, line in enumerate(steps, 1):
                step, _, difference = line.partition(" => ")
                accepted, _, reason = difference.partition(" # ")
                assert reason or not accepted, f"no reason given: {line}"
                pair = second if step.startswith("@2 ") else first
                replies = [connection.run_step(step.removeprefix("@2 ")) for connection in pair]
                for ours, theirs in zip(*replies, strict=True):
                    # The proxy also names the keys, for the libraries that ignore a flush.
                    if self.proxy and step == "..." and theirs == [INVALIDATE_ALL]:
                        assert ours.pop() == [">", b"invalidate", ["*", b"a"]]
                    if (ours != theirs) != bool(accepted) or accepted not in repr(ours):
                        yield f"step {number}: {line}\n  raftkv: {ours}\n  Redis:  {theirs}"

    @staticmethod
    def send(port, requests, kind=TypedConnection):
        with kind() as connection:
            connection.connect((HOST, port))
            return connection.pipeline(*requests)

    def compare_contents(self):
        readers = {
            "string": "GET @",
            "hash": "HGETALL @",
            "list": "LRANGE @ 0 -1",
            "set": "SMEMBERS @",
            "zset": "ZRANGE @ 0 -1 WITHSCORES",
            "stream": "XRANGE @ - +,XINFO STREAM @ FULL COUNT 500",
        }
        commands = []
        for database in range(16):
            select = ["SELECT", database]
            commands += [select, ["DBSIZE"], ["KEYS", "*"]]
            scans = [["SCAN", 0, "COUNT", 10**6, "TYPE", kind] for kind in readers]
            found = self.send(self.redis_port, [select, *scans], Connection)[1:]
            for lines, (_, keys) in zip(readers.values(), found, strict=True):
                for line in ["PEXPIRETIME @", *lines.split(",")]:
                    commands += ([key if w == "@" else w for w in line.split()] for key in keys)
            hashes = found[list(readers).index("hash")][1]
            listings = [["HKEYS", key] for key in hashes]
            names = self.send(self.redis_port, [select, *listings], Connection)
            for key, fields in zip(hashes, names[1:], strict=True):
                commands.append(["HPEXPIRETIME", key, "FIELDS", len(fields), *fields])
        self.compare([(command, False) for command in commands], 2)

    def restart(self):
        self.node.kill()
        self.node.start()
        self.node.wait_healthy()
        if self.proxy:
            self.proxy.wait_ready()


@pytest.fixture(params=["direct", pytest.param("proxy", marks=pytest.mark.slow)])
def route(request):
    return request.param


@pytest.fixture
def servers(request, route, new_node, new_cluster):
    variable = getattr(request, "param", "REDIS_SERVER")
    port = start_reference(new_cluster(0), variable, "--enable-debug-command", "local").port
    node = new_node(LONG_REQUESTS | {"client.debug_commands": True})
    proxy = Proxy(new_cluster(0), seeds=[node]).start() if route == "proxy" else None
    return Servers(node, port, proxy)


@pytest.mark.parametrize("protocol", [2, 3])
def test_scenarios(servers, protocol):
    differences = [
        f"{title}, {difference}"
        for title, lines in SCENARIOS.items()
        for difference in servers.scenario_differences(itertools.chain(*lines), protocol)
    ]
    assert not differences, "\n".join(differences)


def test_small_collections(servers):
    mixes = [[topic] for topic in TYPES]
    mixes += [["sort", "list", "set", "zset"], [*TYPES, "string", "keyspace", "keyspace"]]
    for seed in SEEDS:
        # The restart loads a snapshot, and replays the last seed from the log.
        servers.node.save()
        for number, topics in enumerate(mixes):
            rng = Generator(f"{seed}.{number}:")
            commands = [rng.command(rng.choice(topics)) for _ in range(800)]
            servers.compare(commands, 2 + seed % 2, script_share=0.1)
    servers.restart()
    servers.compare_contents()


@pytest.mark.slow
@pytest.mark.parametrize("topic", TYPES)
def test_large_collections(servers, topic):
    for seed in SEEDS:
        # The smaller size has pages. Commands on the larger one also take several slices.
        large = {"stream": 1200, "zset": 5000}.get(topic, 10_000)
        size, count = (400, 100) if seed % 2 else (large, 20)
        rng = Generator(f"{seed}:", size)
        commands = [(command, False) for command in rng.fill(topic)]
        topics = [topic] * 6 + ["sort", "keyspace"]
        commands.append((["COPY", commands[0][0][1], f"{seed}:copy", "DB", 1], False))
        commands += [rng.command(rng.choice(topics)) for _ in range(count)]
        servers.compare(commands, rng.choice([2, 3]), script_share=0.1)
    servers.node.save()
    servers.restart()
    servers.compare_contents()


@pytest.mark.parametrize("size", [6, 600, pytest.param(10_000, marks=pytest.mark.slow)])
def test_field_ttls(servers, size):
    for seed in SEEDS:
        servers.node.save()
        rng = Generator(f"{seed}:", size)
        commands = list(rng.fill("hash"))
        for _, key, *pairs in commands[:]:
            for time in rng.sample(range(4 * 10**12, 42 * 10**11), 5):
                fields = rng.sample(pairs[::2], size // 3)
                commands.append(["HPEXPIREAT", key, time, "FIELDS", len(fields), *fields])
        commands = [(command, False) for command in commands]
        topics = ["field-ttl"] * 8 + ["hash"] * 4 + ["hash-key"]
        commands += [rng.command(rng.choice(topics)) for _ in range(1000 if size == 6 else 150)]
        servers.compare(commands, 2 + seed % 2, script_share=0.1)
    servers.restart()
    servers.compare_contents()


@pytest.mark.parametrize("size", [30, pytest.param(5000, marks=pytest.mark.slow)])
def test_geo(servers, size):
    for seed in SEEDS:
        rng = Generator(f"{seed}:", size)
        places = [word for member in range(size) for word in (*rng.symbol("position"), member)]
        commands = [(["GEOADD", f"{seed}:g1", *places], False)]
        commands += [rng.command("geo") for _ in range(700)]
        commands.append((["DEL", "distances"], False))
        servers.compare(commands, 2 + seed % 2, script_share=0.1)
    servers.restart()
    servers.compare_contents()


@pytest.mark.parametrize("topic", ["bits", "hyperloglog"])
def test_string_encodings(servers, topic):
    for seed in SEEDS:
        rng = Generator(f"{seed}:", 40)
        servers.compare([rng.command(topic) for _ in range(1500)], 2 + seed % 2)


def test_hyperloglog_values_move_in_both_directions(servers):
    ports = (servers.port, servers.redis_port)
    sizes = [0, 1, 100, 1500, 2000, 100_000]
    fill = [["PFADD", size, *(f"element {n}" for n in range(size))] for size in sizes]
    servers.compare([(command, False) for command in fill], 2)
    values = [servers.send(port, [["GET", size] for size in sizes], Connection) for port in ports]
    assert values[0] == values[1]
    commands = []
    for size, value in zip(sizes, values[0], strict=True):
        commands += [["SET", "copy", value], ["PFCOUNT", "copy"], ["PFADD", "copy", "x", "y"]]
        commands += [["PFMERGE", "all", "copy"], ["PFCOUNT", "all"], ["PFCOUNT", "copy", size]]
        commands += [["SET", "bad", value + b"x"], ["PFCOUNT", "bad"]]
    servers.compare([(command, False) for command in commands], 2)


def test_commands_have_the_metadata_that_clients_route_by(servers):
    def routing(port):
        (commands,) = servers.send(port, [["COMMAND"]], Connection)
        commands += [subcommand for command in commands for subcommand in command[9]]
        flags = {"movablekeys", "pubsub", "blocking", "readonly"}
        return {info[0]: (info[1], flags & set(info[2]), *info[3:6]) for info in commands}

    ours, theirs = routing(servers.port), routing(servers.redis_port)
    # GETKEYS has the arity of Redis 7.0. The script cache and the libraries are part of the store.
    exempt = {b"command|getkeys", b"script|exists", b"function|dump", b"function|list"}
    shared = ours.keys() & theirs.keys() - exempt
    assert len(shared) > 250
    different = {name: (ours[name], theirs[name]) for name in shared if ours[name] != theirs[name]}
    assert not different, "\n".join(map(str, sorted(different.items())))


def test_lua_libraries(servers):
    for seed in SEEDS:
        rng = Generator(f"{seed}:")
        servers.compare([rng.command("lua") for _ in range(600)], 2 + seed % 2)


JSON_WORDS = r"""
    1744949106.4788737 NaN -nan 1e400 -1e-400 Infinity -inf infi +1 + - 01 -01 0x1F 0x 0x1.8p1
    1. .5 -.5 1e 1e+ 1E2x -0 nul truee [] {} [1,] [,] [1 {1:2} {]
    "\u00e9\ud83d\ude00" "\ud83d" "\ude00" "\ud83dx" "\u12" "\u0000" "\x" "\/\b" "a "\
    {"a"} {"a":} {"a":1,} {"a":1,"a":null} [[[1]],[true]]
"""
JSON_TEXTS = [
    *JSON_WORDS.split(),
    *('"a\tb\n"', "", " ", "1 2", b'"\xff"', b"1\0", b"[1]\0x", b'"ab\0"'),
    *("[" * depth + "]" * depth for depth in (1000, 1001)),
]
JSON_SETTINGS = [
    "",
    *(f"encode_number_precision({digits})" for digits in (1, 5, 0, 15)),
    *(f"encode_invalid_numbers({value})" for value in ("true", "'null'", "'off'", "'x'")),
    *(f"encode_sparse_array({args})" for args in ("true", "false, 0", "true, 1, 2", "1, 2, 3, 4")),
    *(f"{name}_max_depth(2)" for name in ("encode", "decode")),
    "decode_invalid_numbers(false)",
    "encode_keep_buffer(false)",
]
JSON_VALUES = """
    0, -0.0 * 1, 123456789012345, 1e14, 0.1, 1 / 3, -2.5e-5, 1e300, 99999.5, 1 / 0, -1 / 0,
    {[1] = 1, [20] = 2}, {[3] = 1}, {[1.5] = 1}, {{{1}}}, {[true] = 1}, cjson.null, "\\0/\\127"
"""
JSON_SCRIPT = """
    local json, out = cjson.new(), {}
    local function try(action, value)
      local ok, result = pcall(action, value)
      out[#out + 1] = tostring(result):gsub("^user_script:%%d+: ", "")
    end
    try(function() return cjson.encode({%s}) end)
    for _, value in ipairs({%s}) do try(json.encode, value) end
    for _, text in ipairs(ARGV) do
      try(function()
        local value = json.decode(text)
        if type(value) ~= "number" then return json.encode(value) end
        return value ~= value and "nan" or string.format("%%.17g", value)
      end)
    end
    return out"""


def test_cjson_with_each_setting(servers):
    floats = [repr(random.Random(seed).uniform(1.6e9, 1.8e9)) for seed in range(300)]
    for setting in JSON_SETTINGS:
        script = JSON_SCRIPT % (setting and f"json.{setting}", JSON_VALUES)
        servers.compare([(["EVAL", script, 0, *JSON_TEXTS, *floats], False)], 2)


@pytest.mark.parametrize("servers", ["REDIS8_SERVER"], indirect=True)
def test_conditional_commands(servers):
    for seed in SEEDS:
        rng = Generator(f"{seed}:")
        servers.compare([rng.command("conditional") for _ in range(800)], 2 + seed % 2, 0.1)
    servers.compare_contents()


@pytest.mark.slow
@pytest.mark.parametrize("servers", ["REDIS8_SERVER"], indirect=True)
@pytest.mark.parametrize("topic", ["hash", "string", "zset", "stream"])
def test_newer_commands(servers, topic):
    for seed in SEEDS:
        rng = Generator(f"{seed}:")
        servers.compare([rng.command(f"newer-{topic}") for _ in range(800)], 2 + seed % 2, 0.1)
    # XINFO STREAM has more fields in Redis 8.
    if topic != "stream":
        servers.restart()
        servers.compare_contents()

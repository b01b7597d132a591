"""No command needs unbounded memory or superlinear time, and the memory limit is deterministic.

RAFTKV_CROWD is the number of blocked clients (default: 9,000).
"""

import os
import random
import re
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import cache
from typing import NamedTuple
from urllib.request import urlopen

import pytest
from costs import COUNTS_WORK, spent
from harness import (
    BIN,
    DEFAULT_MEMORY_LIMIT,
    HUGE_REQUESTS,
    KIB,
    LATE_ELECTIONS,
    LONG_REQUESTS,
    MIB,
    STOPWATCH,
    TIMEOUT_S,
    ReplyError,
    encode,
    wait_for,
    wait_for_log,
)
from large_values import SETTING
from memory_use import (
    LIMIT,
    LIMITED,
    REPLY_LIMIT,
    check_peaks,
    documented_bound,
    flat,
    peak_bytes,
)
from payloads import compressed, length, seal, string

UNLIMITED = LONG_REQUESTS | {"limits.max_memory": 0}
# A command in a table that gets one of these errors tests nothing.
MALFORMED = re.compile(
    "syntax|wrong number|unknown|WRONGTYPE|not allowed (inside|from)|an integer"
    "|Bad data|checksum|Function not found|Error (compiling|registering)|could not decode",
    re.IGNORECASE,
)


def restart(*nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    # RAFT HEALTH fails while the store is full.
    for node in nodes:
        wait_for(f"{node} to serve reads", lambda node=node: node.call("DBSIZE") >= 0)


def contents(node):
    keys = node.call("DBSIZE")
    return keys, node.info()["used_memory_dataset"]


def errors_in(reply):
    if isinstance(reply, list):
        return [error for item in reply for error in errors_in(item)]
    return [reply] if isinstance(reply, ReplyError) else []


def exchange(node, commands):
    """Pipeline the commands and return the errors. Other replies may be too large to keep."""
    request = encode(*commands)
    with node.connect() as connection, ThreadPoolExecutor(1) as pool:
        pool.submit(connection.sendall, request)
        return [error for _ in commands for error in errors_in(connection.read())]


# Runs the commands in ARGV, each preceded by its length, and returns their errors.
SCRIPT = """
local at, errors = 1, {}
while at <= #ARGV do
    local last = at + ARGV[at]
    local reply = redis.pcall(unpack(ARGV, at + 1, last))
    if type(reply) == 'table' and reply.err then errors[#errors + 1] = reply end
    at = last + 1
end
return errors
"""
FORMS = {
    "pipeline": lambda commands: commands,
    "multi": lambda commands: [["MULTI"], *commands, ["EXEC"]],
    "txn": lambda commands: [["TXN", *(x for c in commands for x in ("THEN", len(c), *c))]],
    "script": lambda commands: [["EVAL", SCRIPT, 0, *(x for c in commands for x in (len(c), *c))]],
}


# Memory of each command


LIBRARY = """#!lua name=library
redis.register_function{function_name='call', callback=function(_, args)
  return redis.call(unpack(args)) end}
redis.register_function{function_name='read', flags={'no-writes'}, callback=function(_, args)
  return redis.call(unpack(args)) end}
"""


def library(number, size=0):
    code = f"redis.register_function('f{number}', function() end)"
    return f"#!lua name=l{number}\n{code} --".ljust(size)


def sealed_once(body):
    payload = cache(lambda: seal(body()))
    return lambda _: payload()


# Arguments that a text cannot hold, as functions of the repetition. The payloads expand to 4 MiB.
GENERATED = {
    "$library": lambda _: LIBRARY,
    "$large-library": lambda number: library(number, MIB // 4),
    "$libraries": lambda number: seal(b"\xf5" + compressed(library(number).encode(), MIB), 10),
    "$string": sealed_once(lambda: b"\0" + compressed(b"v", 4 * MIB)),
    "$list": sealed_once(lambda: b"\1" + length(16) + compressed(b"v", MIB // 4) * 16),
}


def expand(text, number=0):
    """Parse commands separated by `;`.

    `{}` is the number of the repetition, `x^N` is an argument of N bytes that starts with x, and
    `a,b@N` is N times the arguments a and b. `$name` is an argument from GENERATED.
    """

    def arguments(word):
        if word in GENERATED:
            return [GENERATED[word](number)]
        if "@" in word:
            group, count = word.split("@")
            return group.split(",") * int(count)
        start, _, size = word.partition("^")
        return [start.ljust(int(size or 0), ".")]

    lines = filter(str.split, text.replace("{}", str(number)).split(";"))
    return [[x for word in line.split() for x in arguments(word)] for line in lines]


def repeat(text, times):
    return [command for number in range(1, times + 1) for command in expand(text, number)]


# Each data set is a text for `expand` and its number of repetitions. The first six hold 4 MiB.
DATA = {
    "string": (f"SET k v^{4 * MIB}", 1),
    "list": (f"RPUSH k {{}}^{MIB // 4}", 16),
    "hash": (f"HSET k f{{}} v^{MIB // 8} {{}}^{MIB // 8} v", 16),
    "set": (f"SADD k {{}}^{MIB // 4}", 16),
    "zset": (f"ZADD k 0 {{}}^{MIB // 4}", 16),
    "stream": (f"XADD k {{}} f v^{MIB // 4}; XGROUP CREATE k g{{}} 0", 16),
    "one-element": (f"RPUSH k v^{4 * MIB}", 1),
    "one-field": (f"HSET k f v^{4 * MIB}", 1),
    "one-member": (f"SADD k v^{MIB}", 1),
    "one-score": (f"ZADD k 0 v^{MIB}", 1),
    "long-keys": (f"SET {{}}^{64 * KIB} v", 64),
    "jobs": (f"SET doc:7 v^{MIB}; HSET h:7 f v^{MIB}; RPUSH k 7@400; RPUSH one 7", 1),
    "zeros": (f"SETRANGE doc:7 {8 * MIB - 1} x; RPUSH k 7@2", 1),
    "texts": ("SET a a^2000; SET b b^2000", 1),
    "events": ("XADD k {} f v", 3000),
    "pending": ("XADD k {} f v; XGROUP CREATE k g{} $; XREADGROUP GROUP g1 c STREAMS k >", 4000),
    "wide-entry": ("XADD k 1 f,v@100000", 1),
    "consumers": (f"XGROUP CREATE k g{{}} 0 MKSTREAM; XCLAIM k g1 {{}}^{64 * KIB} 0 1", 64),
    "groups": (f"XGROUP CREATE k {{}}^{64 * KIB} 0 MKSTREAM", 64),
    "places": (f"GEOADD k 1 1 {{}}^{MIB // 4}", 16),
    "one-place": (f"GEOADD k 1 1 v; GEOADD k 1 1 v^{MIB}", 1),
    "expiring": (f"HSET k {{}}^{MIB // 4} v; HEXPIRE k 9999 FIELDS 1 {{}}^{MIB // 4}", 16),
    "function": (f"SET k v^{4 * MIB}; FUNCTION LOAD $library", 1),
    "libraries": ("FUNCTION LOAD $large-library", 16),
    "nothing": ("", 0),
}


class Case(NamedTuple):
    data: str
    text: str
    times: int = 100
    forms: tuple[str, ...] = ("pipeline", "multi", "script")


def each(data, *texts, **options):
    return [Case(data, text, **options) for text in texts]


def once(data, *texts):
    return each(data, *texts, times=1)


def consuming(data, *texts):
    """Commands that destroy the key `t`, which is restored before each."""
    return each(data, *(f"COPY k t REPLACE; {text}" for text in texts))


ALONE = ("pipeline",)
NOT_IN_SCRIPTS = ("pipeline", "multi")
IDS = " ".join(str(number) for number in range(1, 3001))
NAME = f"n^{64 * KIB}"
# Most cases read or create about 400 MiB in total, well above the bound.
MEMORY = [
    # Strings and keys
    *each("string", "GET k", "GETEX k PERSIST", forms=tuple(FORMS)),
    *each("string", "GETRANGE k 0 -1", "SUBSTR k 0 -1", "GETREV k", "MGET k k", "SET k v NX GET"),
    *each("string", "APPEND k v", "SETBIT k {} 1", "SETRANGE k {} v", "KRANGE a z VALUES"),
    *each("string", "KLIST k 10", "RENAME k t; RENAMENX t k", "SWAPDB 0 1"),
    *once("string", "MGET k@100", "KINFO k@100"),
    *consuming("string", "GETDEL t", "GETSET t v", "UNLINK t", "MOVE t 1"),
    *each("string", "COPY k {}"),
    *each("nothing", f"SETRANGE {{}} {4 * MIB} v", f"SETBIT {{}} {32 * MIB} 1"),
    *each("nothing", f"BITFIELD {{}} SET u8 {32 * MIB} 1"),
    *each("string", "BITOP NOT {} k", "BITOP XOR {} k k k", "BITPOS k 0", "BITFIELD_RO k GET u8 0"),
    *each("texts", "LCS a b", "LCS a b IDX", times=25),
    *each("long-keys", "SCAN 0 COUNT 100"),
    Case("long-keys", "KEYS *", forms=ALONE),
    Case("nothing", "MGET k@500", times=2000),
    # Lists
    *each("list", "LRANGE k 0 -1", "SORT k ALPHA", "SORT_RO k ALPHA", "COPY k t REPLACE"),
    *each("one-element", "LINDEX k 0", "LMOVE k k LEFT LEFT", "BLMOVE k k LEFT LEFT 1"),
    *each("one-element", "RPOPLPUSH k k", "BRPOPLPUSH k k 1"),
    *consuming("list", "LPOP t 16", "RPOP t 16", "LMPOP 1 t LEFT COUNT 16"),
    *consuming("list", "BLMPOP 1 1 t LEFT COUNT 16"),
    *consuming("one-element", "BLPOP t 1", "BRPOP t 1"),
    *each("list", "COPY k {}", "SORT k ALPHA STORE {}"),
    Case("jobs", "LPOS k 7 COUNT 0"),
    *once("jobs", "SORT k BY doc:* ALPHA LIMIT 0 1", "SORT_RO k BY h:*->f ALPHA LIMIT 0 1"),
    *once("jobs", "SORT k GET doc:*", "SORT k GET doc:* STORE t", "SORT one GET,doc:*@400 STORE t"),
    *once("zeros", "SORT k BY doc:* ALPHA LIMIT 0 1"),
    Case("jobs", "SORT k LIMIT 0 50 GET doc:*", times=8, forms=tuple(FORMS)),
    # Hashes
    *each("hash", "HGETALL k", "HKEYS k", "HVALS k", "HSCAN k 0", "HRANDFIELD k 16 WITHVALUES"),
    Case("one-field", "HGET k f"),
    *once("one-field", "HMGET k f@100", "HRANDFIELD k -100 WITHVALUES"),
    *once("one-field", "HGETEX k FIELDS 100 f@100", "HGETEX k EX 9999 FIELDS 100 f@100"),
    *consuming("one-field", "HGETDEL t FIELDS 1 f"),
    *each("expiring", "COPY k {}", "HGETALL k", "DUMP k"),
    # Sets
    *each("set", "SMEMBERS k", "SSCAN k 0", "SUNION k", "SINTER k", "SDIFF k"),
    *consuming("set", "SPOP t 16"),
    *each("set", "SUNIONSTORE {} k", "SINTERSTORE {} k", "SDIFFSTORE {} k"),
    *once("one-member", "SRANDMEMBER k -400", "SMISMEMBER k v@400", "SINTERCARD 400 k@400"),
    *once("one-member", "SUNION k@400", "SINTER k@400", "SDIFF k@400", "SINTERSTORE t k@400"),
    # Sorted sets
    *each("zset", "ZRANGE k 0 -1", "ZREVRANGE k 0 -1", "ZSCAN k 0", "ZUNION 1 k"),
    *each("zset", "ZRANGEBYSCORE k 0 0", "ZREVRANGEBYSCORE k 0 0"),
    *each("zset", "ZRANGEBYLEX k - +", "ZREVRANGEBYLEX k + -"),
    *consuming("zset", "ZPOPMIN t 16", "ZPOPMAX t 16", "ZMPOP 1 t MIN COUNT 16"),
    *consuming("zset", "BZMPOP 1 1 t MIN COUNT 16"),
    *each("one-score", *(f"COPY k t; BZPOP{end} t 1" for end in ("MIN", "MAX")), times=400),
    *each("set", "ZUNIONSTORE {} 1 k", "ZINTERSTORE {} 1 k", "ZDIFFSTORE {} 1 k"),
    *each("zset", "ZRANGESTORE {} k 0 7"),
    *once("one-score", "ZRANDMEMBER k -400", "ZMSCORE k v@400", "ZINTERCARD 200 k@200"),
    *once("one-score", "ZUNION 200 k@200", "ZINTER 200 k@200", "ZDIFF 200 k@200"),
    # Geo
    *each("places", "GEOSEARCH k FROMLONLAT 1 1 BYRADIUS 1 km ASC WITHCOORD"),
    *each("places", "GEORADIUS k 1 1 1 km", "GEORADIUS_RO k 1 1 1 km"),
    *each("places", "GEOSEARCHSTORE {} k FROMLONLAT 1 1 BYBOX 1 1 km"),
    *each("places", "GEORADIUS k 1 1 1 km STOREDIST {}"),
    *each("one-place", "GEORADIUSBYMEMBER k v 1 km", "GEORADIUSBYMEMBER_RO k v 1 km", times=400),
    # Payloads and functions
    *(Case(data, "DUMP k") for data in ("string", "list", "hash", "set", "zset", "stream")),
    *each("nothing", "RESTORE {} 0 $string", "RESTORE {} 0 $list", "RESTORE k 0 $list REPLACE"),
    *each("function", "FCALL call 0 GET k", "FCALL_RO read 0 GET k", forms=NOT_IN_SCRIPTS),
    *each("function", "FCALL call 0 COPY k {}", forms=NOT_IN_SCRIPTS),
    *each("libraries", "FUNCTION DUMP", "FUNCTION LIST WITHCODE", forms=NOT_IN_SCRIPTS),
    Case("nothing", "FUNCTION LOAD $large-library", 400, ALONE),
    Case("nothing", "FUNCTION RESTORE $libraries", 400, NOT_IN_SCRIPTS),
    # Streams
    *each("stream", "XRANGE k - +", "XREVRANGE k + -", "XREAD STREAMS k 0"),
    *each("stream", "XINFO STREAM k FULL COUNT 0", "XCLAIM k g1 c 0 1@16 FORCE"),
    Case("stream", "XGROUP SETID k g1 0; XREADGROUP GROUP g1 c STREAMS k >"),
    Case("stream", "XCLAIM k g1 c 0 1 2 3 4 5 6 7 8 FORCE JUSTID; XAUTOCLAIM k g1 c 0 0", 200),
    *once("stream", "XREAD STREAMS k@100 0@100", "XCLAIM k g1 c 0 1@1600 FORCE"),
    *each("wide-entry", "XINFO STREAM k", "XREAD STREAMS k 0", times=12),
    Case("consumers", "XINFO CONSUMERS k g1"),
    Case("groups", "XINFO GROUPS k"),
    Case("pending", "XPENDING k g1 - + 4000", times=20),
    # Every pending entry stores the names of its group and its consumer.
    *once("events", f"XGROUP CREATE k g 0; XREADGROUP GROUP g {NAME} STREAMS k >"),
    *once("events", f"XGROUP CREATE k {NAME} 0; XREADGROUP GROUP {NAME} c STREAMS k >"),
    *once("events", f"XGROUP CREATE k g 0; XCLAIM k g {NAME} 0 {IDS} FORCE JUSTID"),
    *once("pending", f"XAUTOCLAIM k g1 {NAME} 0 0 COUNT 3000 JUSTID"),
]

# The memory that these commands need is proportional to their arguments or to one stored element.
CONSTANT_SIZE = """
    acquire bitcount cad cas dbsize decr decrby del delex delifeq digest exists expire expireat expiretime
    flushall flushdb getbit incr incrby incrbyfloat kdel memory|usage mset msetex msetnx
    object|encoding object|freq object|idletime object|refcount persist pexpire pexpireat
    pfadd pfcount pfmerge ssubscribe sunsubscribe
    pexpiretime psetex pttl publish randomkey setex setnx spublish strlen touch ttl type watch
    hdel hexists hincrby hincrbyfloat hlen hmset hset hsetnx hstrlen
    hexpire hexpireat hexpiretime hpersist hpexpire hpexpireat hpexpiretime hpttl httl
    geoadd geodist geohash geopos function|delete function|flush
    linsert llen lpush lpushx lrem lset ltrim rpush rpushx
    sadd scard sismember smove srem
    zadd zcard zcount zincrby zlexcount zrank zrem zremrangebylex zremrangebyrank zremrangebyscore
    zrevrank zscore
    xack xadd xdel xgroup|createconsumer xgroup|delconsumer xgroup|destroy xlen xsetid xtrim
    hsetex increx xackdel xcfgset xdelex xidmprecord xnack
    lease|attach lease|grant lease|keepalive lease|revoke session|close session|open
    script|exists script|flush script|load
    mirror|end mirror|get mirror|protect mirror|result mirror|set raft|backedup xsetpending
    proxy|open proxy|release proxy|settle
    etcd|compact etcd|grant etcd|keepalive etcd|revoke
"""
# The size of their replies has a fixed limit.
FIXED_LIMIT = "lease|list lease|ttl lockinfo etcd|delete etcd|page etcd|read etcd|txn"
# Their replies are smaller than the stored leases or keys that they list.
LISTINGS = "etcd|leases etcd|ttl"
# They run other commands, as in FORMS.
WRAPPERS = "eval eval_ro evalsha evalsha_ro txn"

# One case for each way to exceed the bound. The others run with the slow tests.
QUICK = {
    "string:GET k": "multi",
    "string:MGET k@100": "pipeline",
    "list:COPY k {}": "pipeline",
    "list:COPY k t REPLACE; LPOP t 16": "multi",
    f"nothing:SETRANGE {{}} {4 * MIB} v": "pipeline",
    "jobs:SORT k BY doc:* ALPHA LIMIT 0 1": "pipeline",
    "jobs:SORT k GET doc:* STORE t": "script",
    "jobs:SORT k LIMIT 0 50 GET doc:*": "txn",
    "one-member:SINTER k@400": "pipeline",
    f"events:XGROUP CREATE k g 0; XREADGROUP GROUP g {NAME} STREAMS k >": "pipeline",
}


def memory_parameters():
    for case in MEMORY:
        name = f"{case.data}:{case.text.replace(IDS, '1..3000')}"
        for form in case.forms:
            marks = [] if QUICK.get(name) == form else [pytest.mark.slow]
            yield pytest.param(case, form, id=f"{name}-{form}".replace(" ", "_"), marks=marks)


def test_every_data_command_is_classified(node):
    names = [name.decode() for name in node.call("COMMAND", "LIST")]
    specs = dict(zip(names, node.call("COMMAND", "INFO", *names), strict=True))
    data_commands = {
        name
        for name, (_, _, flags, first_key, *_) in specs.items()
        if first_key or {"readonly", "write", "movablekeys"} & set(flags)
    }
    commands = (command for case in MEMORY for command in expand(case.text))
    tested = {"|".join(command[:words]).lower() for command in commands for words in (1, 2)}
    exempt = set(f"{CONSTANT_SIZE} {FIXED_LIMIT} {LISTINGS} {WRAPPERS}".split())
    assert data_commands - tested - exempt == set(), "add these to MEMORY or CONSTANT_SIZE"
    assert exempt <= set(names)
    assert set(QUICK) <= {f"{case.data}:{case.text}" for case in MEMORY}


@pytest.mark.parametrize(("case", "form"), list(memory_parameters()))
@pytest.mark.sample(every=11)
def test_memory_is_bounded(new_node, case, form):
    # The defaults of a node with 512 MiB.
    small = {"scripts.max_memory": 64 * MIB, "scripts.max_effects": 64 * MIB, SETTING: 32 * MIB}
    node = new_node(LIMITED | HUGE_REQUESTS | small)
    assert exchange(node, repeat(*DATA[case.data])) == []
    # A client whose replies exceed its buffer may be disconnected.
    with suppress(ConnectionError):
        errors = exchange(node, FORMS[form](repeat(case.text, case.times)))
        assert not [error for error in errors if MALFORMED.search(str(error))]
    # After a disconnection, this waits for the writes that are still in the log.
    node.call("DEL", "barrier")
    keys = node.call("DBSIZE")
    peaks = {"running": peak_bytes(node)}
    restart(node)
    peaks["replay"] = peak_bytes(node)
    # A reply exists twice while it is copied into the client's buffer.
    check_peaks(peaks, documented_bound(LIMIT) + 2 * REPLY_LIMIT)
    assert node.call("DBSIZE") == keys


# CPU time of each command


def numbers(count):
    return [b"%x" % number for number in range(count)]


def names(count, prefix="k"):
    return [f"{prefix}{number}" for number in range(count)]


def ids(count):
    return range(1, count + 1)


def fields(count):
    return flat((number, 1) for number in numbers(count))


def scores(count):
    return flat((1, number) for number in numbers(count))


def in_parts(head, arguments):
    return [[*head, *arguments[at : at + 1000]] for at in range(0, len(arguments), 1000)]


def a_set(count):
    return in_parts(["SADD", "k"], numbers(count))


def a_list(count):
    return in_parts(["RPUSH", "k"], numbers(count))


def a_hash(count):
    return in_parts(["HSET", "k"], fields(count))


def a_zset(count):
    return in_parts(["ZADD", "k"], scores(count))


def with_fields(count):
    return ["FIELDS", count, *numbers(count)]


def expiring_hash(count):
    """Each field has its own deadline."""
    deadlines = (["HEXPIRE", "k", 9999 + n, "FIELDS", 1, b"%x" % n] for n in range(count))
    return [*a_hash(count), *deadlines]


def places(count):
    return flat((number % 997 / 100, number % 991 / 100, b"%x" % number) for number in range(count))


def a_map(count):
    return [["GEOADD", "k", *places(count)]]


def libraries(count):
    return [["FUNCTION", "LOAD", library(number)] for number in range(count)]


def restoring(tag, after=b""):
    def commands(count):
        elements = b"".join(string(number) + after for number in numbers(count))
        return [["RESTORE", "k", 0, seal(bytes([tag]) + length(count) + elements)]]

    return commands


def strings(count):
    return in_parts(["MSET"], fields(count))


def a_stream(count):
    script = "for i = 1, ARGV[1] do redis.call('XADD', 'k', i, 'f', 1) end"
    return [["EVAL", script, 0, count], ["XGROUP", "CREATE", "k", "g", 0]]


def pending(count):
    return [*a_stream(count), ["XREADGROUP", "GROUP", "g", "c", "STREAMS", "k", ">"]]


def consumers(count):
    return a_stream(count) + repeat("XREADGROUP GROUP g c{} COUNT 1 STREAMS k >", count)


def disjoint_sets(count):
    return [["SADD", key, *names(30, f"{key}:")] for key in names(count)]


def equal_sets(count):
    return [["SADD", key, *numbers(30)] for key in names(count)]


def large_and_small_sets(count):
    return a_set(30 * count) + disjoint_sets(count)


def nothing(_):
    return []


def single(text, arguments=nothing, after=""):
    """One command: `text`, the generated arguments, and `after`. `{}` is the size."""
    return lambda n: [[*text.format(n).split(), *arguments(n), *after.split()]]


def many(text, form="pipeline"):
    return lambda n: FORMS[form](repeat(text, n))


def streams_from(start):
    return lambda n: [*names(n), *[start] * n]


FCALL = "FCALL call 0 INCR n"
# The smaller size, and functions of the size that return the data and the measured commands.
SCALING = {
    "SADD": (100_000, nothing, single("SADD k", numbers)),
    "SREM": (100_000, a_set, single("SREM k", numbers)),
    "SMISMEMBER": (100_000, a_set, single("SMISMEMBER k", numbers)),
    "SPOP": (30_000, a_set, single("SPOP k {}")),
    "SRANDMEMBER": (30_000, a_set, single("SRANDMEMBER k -{}")),
    "HSET": (50_000, nothing, single("HSET k", fields)),
    "HMGET": (100_000, a_hash, single("HMGET k", numbers)),
    "HDEL": (100_000, a_hash, single("HDEL k", numbers)),
    "HEXPIRE": (10_000, a_hash, single("HEXPIRE k 9999", with_fields)),
    "HEXPIRE-pipelined": (5000, nothing, expiring_hash),
    "HEXPIRE-past": (5000, expiring_hash, single("HEXPIRE k 0", with_fields)),
    "HPERSIST": (5000, expiring_hash, single("HPERSIST k", with_fields)),
    "HGETDEL": (10_000, a_hash, single("HGETDEL k", with_fields)),
    "HGETEX": (10_000, a_hash, single("HGETEX k EX 9999", with_fields)),
    "HSETEX": (10_000, nothing, single("HSETEX k EX 9999 FIELDS {}", fields)),
    "HTTL": (5000, expiring_hash, single("HTTL k", with_fields)),
    "HLEN-expiring": (5000, expiring_hash, many("HLEN k")),
    "COPY-expiring": (5000, expiring_hash, single("COPY k t")),
    "GEOADD": (10_000, nothing, single("GEOADD k", places)),
    "GEOPOS": (10_000, a_map, single("GEOPOS k", numbers)),
    "GEOHASH": (10_000, a_map, single("GEOHASH k", numbers)),
    "GEOSEARCH": (10_000, a_map, single("GEOSEARCH k FROMLONLAT 5 5 BYRADIUS 900 km ASC")),
    "GEOSEARCH-small-area": (2000, a_map, many("GEOSEARCH k FROMLONLAT 5 5 BYRADIUS 10 m")),
    "GEOSEARCHSTORE": (10_000, a_map, single("GEOSEARCHSTORE t k FROMMEMBER 0 BYBOX 5e3 5e3 km")),
    "DUMP-hash": (5000, expiring_hash, single("DUMP k")),
    "DUMP-zset": (20_000, a_zset, single("DUMP k")),
    "DUMP-stream": (2000, consumers, single("DUMP k")),
    "RESTORE-list": (20_000, nothing, restoring(1)),
    "RESTORE-hash": (20_000, nothing, restoring(4, string(b"v"))),
    "RESTORE-zset": (10_000, nothing, restoring(5, bytes(8))),
    "FUNCTION-LIST": (100, libraries, single("FUNCTION LIST WITHCODE")),
    "FCALL": (200, lambda n: libraries(n) + expand("FUNCTION LOAD $library"), many(FCALL)),
    "ZADD": (50_000, nothing, single("ZADD k", scores)),
    "ZREM": (50_000, a_zset, single("ZREM k", numbers)),
    "ZPOPMIN": (20_000, a_zset, single("ZPOPMIN k {}")),
    "ZRANGESTORE": (20_000, a_zset, single("ZRANGESTORE t k 0 -1")),
    "ZREMRANGEBYRANK": (20_000, a_zset, single("ZREMRANGEBYRANK k 0 -1")),
    "RPUSH": (100_000, nothing, single("RPUSH k", numbers)),
    "LPOS": (100_000, a_list, single("LPOS k missing")),
    "LINSERT": (100_000, a_list, single("LINSERT k BEFORE missing v")),
    "LREM": (30_000, lambda n: in_parts(["RPUSH", "k"], [1, 2] * n), single("LREM k 0 1")),
    "LMPOP": (10_000, a_list, lambda n: [["LMPOP", n + 1, *names(n), "k", "LEFT", "COUNT", n]]),
    "SORT": (30_000, a_list, single("SORT k ALPHA STORE t")),
    "COPY": (30_000, a_hash, single("COPY k t")),
    "MSET": (50_000, nothing, single("MSET", fields)),
    "MSETNX": (50_000, nothing, single("MSETNX", fields)),
    "MSETEX": (50_000, nothing, single("MSETEX {}", fields, "EX 1000")),
    "MGET": (30_000, strings, single("MGET", numbers)),
    "EXISTS": (100_000, strings, single("EXISTS", numbers)),
    "DEL": (100_000, strings, single("DEL", numbers)),
    "KEYS": (30_000, strings, single("KEYS *")),
    "SWAPDB": (20_000, strings, single("SWAPDB 0 1")),
    "SUNION": (100, disjoint_sets, single("SUNION", names)),
    "SUNIONSTORE": (100, disjoint_sets, single("SUNIONSTORE t", names)),
    "ZUNION": (100, disjoint_sets, single("ZUNION {}", names)),
    "ZUNIONSTORE": (100, disjoint_sets, single("ZUNIONSTORE t {}", names)),
    "SINTER": (3000, equal_sets, single("SINTER", names)),
    "ZINTERSTORE": (3000, equal_sets, single("ZINTERSTORE t {}", names)),
    "SDIFF": (100, large_and_small_sets, single("SDIFF k", names)),
    "ZDIFF": (100, large_and_small_sets, lambda n: [["ZDIFF", n + 1, "k", *names(n)]]),
    "SUNION-missing-keys": (300, a_set, single("SUNION k", names)),
    "SINTER-repeated-key": (200, a_set, single("SINTER", lambda n: ["k"] * n)),
    "XACK": (30_000, pending, single("XACK k g", ids)),
    "XDEL": (30_000, a_stream, single("XDEL k", ids)),
    "XDELEX": (10_000, pending, single("XDELEX k DELREF IDS {}", ids)),
    "XACKDEL": (10_000, pending, single("XACKDEL k g ACKED IDS {}", ids)),
    "XNACK": (10_000, pending, single("XNACK k g FAIL IDS {}", ids)),
    "XREADGROUP-CLAIM": (10_000, pending, single("XREADGROUP GROUP g d CLAIM 0 STREAMS k >")),
    "XTRIM-DELREF": (10_000, pending, single("XTRIM k MAXLEN 0 DELREF")),
    "XCLAIM": (10_000, pending, single("XCLAIM k g other 0", ids, "JUSTID")),
    "XAUTOCLAIM": (10_000, pending, single("XAUTOCLAIM k g other 0 0 COUNT {} JUSTID")),
    "XREADGROUP": (10_000, a_stream, single("XREADGROUP GROUP g c STREAMS k >")),
    "XPENDING": (10_000, pending, single("XPENDING k g - + {}")),
    "XPENDING-summary": (3000, consumers, single("XPENDING k g")),
    "XINFO-CONSUMERS": (3000, consumers, single("XINFO CONSUMERS k g")),
    "XGROUP-DELCONSUMER": (10_000, pending, single("XGROUP DELCONSUMER k g c")),
    "XTRIM": (30_000, a_stream, single("XTRIM k MAXLEN 0")),
    "XREAD": (30_000, nothing, single("XREAD STREAMS", streams_from(0))),
    "XREAD-BLOCK": (2000, nothing, single("XREAD BLOCK 1000 STREAMS", streams_from("$"))),
    "BLPOP": (10_000, nothing, single("BLPOP", names, "0.05")),
    "WATCH": (6000, nothing, single("WATCH", names)),
    "WATCH-pipelined": (6000, nothing, many("WATCH {}")),
    "SUBSCRIBE": (6000, nothing, single("SUBSCRIBE", names)),
    "MULTI": (20_000, nothing, many("SADD k {}", "multi")),
    "MULTI-SADD": (100_000, nothing, lambda n: FORMS["multi"]([["SADD", "k", *numbers(n)]])),
    "TXN": (15_000, nothing, many("SADD k {}", "txn")),
    "EVAL": (20_000, nothing, many("SADD k {}", "script")),
    # Commands that take constant time, however large the elements are.
    "LLEN-large-element": (800, lambda n: expand(f"RPUSH k v^{KIB * n}"), many("LLEN k")),
    "HLEN-large-field": (800, lambda n: expand(f"HSET k f v^{KIB * n}"), many("HLEN k")),
    "BITFIELD": (10_000, nothing, lambda n: [["BITFIELD", "k", *["INCRBY", "u8", 0, 1] * n]]),
    "BITOP": (
        800,
        lambda n: expand(f"SET k v^{KIB * n}"),
        lambda n: [["BITOP", "AND", "t", "k", *["none"] * (20 * n)]],
    ),
    "PFADD": (20_000, nothing, lambda n: [["PFADD", "k", *range(n)]]),
    "PFCOUNT": (2000, lambda _: [["PFADD", "k", *range(99)]], lambda n: [["PFCOUNT", *"k" * n]]),
    "APPEND": (800, nothing, many(f"APPEND k v^{KIB}")),
    "SETBIT": (800, lambda n: expand(f"SET k v^{KIB * n}"), many("SETBIT k {} 1")),
}
MAX_RATIO = 25
# Lower costs are mostly noise.
MIN_COST_S = 0.005 if STOPWATCH else 0.0001


def check_scaling(size, measure):
    # Other processes can slow one attempt down through the caches.
    for _ in range(2 if STOPWATCH else 1):
        small, large = measure(size), measure(10 * size)
        if large <= MAX_RATIO * max(small, MIN_COST_S):
            return
    pytest.fail(f"{small:.4f} s for {size}, and {large:.4f} s for {10 * size}")


@pytest.mark.slow
@pytest.mark.parametrize("name", SCALING)
@pytest.mark.measures
@pytest.mark.sample(every=4)
def test_time_is_linear(new_node, name):
    size, data, commands = SCALING[name]

    def measure(n):
        settings = UNLIMITED | HUGE_REQUESTS | COUNTS_WORK
        node = new_node(settings | {"storage.snapshot_log_bytes": 1024 * MIB})
        assert exchange(node, data(n)) == []
        start = spent(node)
        assert exchange(node, commands(n)) == []
        cost = spent(node) - start
        node.kill()
        return cost

    check_scaling(size, measure)


# What each client waits for, and the command that serves one of them.
WAITERS = {
    "BLPOP": ("BLPOP k 0", "RPUSH k v"),
    "BLPOP-distinct-timeouts": ("BLPOP k 100{}", "RPUSH k v"),
    "BLPOP-distinct-keys": ("BLPOP k{} 0", "RPUSH k{} v"),
    "BLMOVE": ("BLMOVE k worker{} LEFT LEFT 0", "RPUSH k v"),
    "BZPOPMIN": ("BZPOPMIN k own{} 0", "ZADD k 0 {}"),
    "XREADGROUP": ("XREADGROUP GROUP g c{} COUNT 1 BLOCK 0 STREAMS s >", "XADD s * f v"),
    "SUBSCRIBE": ("SUBSCRIBE c{}", "PUBLISH c{} v"),
    "PSUBSCRIBE": ("PSUBSCRIBE c{}:*", "PUBLISH c{}:x v"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", WAITERS)
@pytest.mark.measures
@pytest.mark.sample(every=3)
def test_time_to_serve_waiters_is_linear(new_node, name):
    wait, serve = WAITERS[name]

    def measure(n):
        node = new_node(UNLIMITED | COUNTS_WORK)
        node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
        with ExitStack() as stack:
            producer, *waiters = (stack.enter_context(node.connect()) for _ in range(n + 1))
            for number, waiter in enumerate(waiters, 1):
                waiter.sendall(encode(*expand(wait, number)))
            gauges = ("blocked_clients", "pubsub_channels", "pubsub_patterns")
            wait_for("the waiters", lambda: sum(map(node.info().get, gauges)) == n)
            start = spent(node)
            for command in repeat(serve, n):
                producer.call(*command)
            assert not any(errors_in(waiter.read()) for waiter in waiters)
            cost = spent(node) - start
            node.kill()
        return cost

    if os.sysconf("SC_OPEN_MAX") < 10_000:
        pytest.skip("needs 10,000 file descriptors")
    # A node accepts 4,096 patterns.
    check_scaling(400 if name == "PSUBSCRIBE" else 800, measure)


# What prepares a client's key, what it waits with, and what serves all clients in one burst.
GROUP_READ = "COUNT 1 BLOCK 0 STREAMS s >"
CROWDS = {
    "BLPOP": ("", "BLPOP k 0", "RPUSH k v"),
    "BLPOP-distinct-keys": ("", "BLPOP k{} 0", "RPUSH k{} v"),
    "XREAD": ("", "XREAD COUNT 1 BLOCK 0 STREAMS s {}-0", "XADD s {}-1 f v"),
    "XREADGROUP": ("", "XREADGROUP GROUP g c{} " + GROUP_READ, "XADD s * f v"),
    "XREADGROUP-distinct-groups": (
        "XGROUP CREATE s g{} $",
        "XREADGROUP GROUP g{} c " + GROUP_READ,
        "XADD s * f v",
    ),
    "WAIT": ("", "WAIT 9 100000{}", "CLIENT UNBLOCK {}"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CROWDS)
@pytest.mark.measures
def test_time_to_block_and_serve_a_crowd_is_linear(new_node, name):
    prepare, wait, serve = CROWDS[name]

    def measure(n):
        # After a pause of two election timeouts, a node refuses commands until it has caught up.
        node = new_node(UNLIMITED | LATE_ELECTIONS | COUNTS_WORK | {"limits.max_clients": n + 100})
        node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
        assert exchange(node, repeat(prepare, n if prepare else 0)) == []
        with ExitStack() as stack:
            waiters = [stack.enter_context(node.connect()) for _ in range(n)]
            last_id = waiters[-1].call("CLIENT", "ID")
            start = spent(node)
            for number, waiter in enumerate(waiters, 1):
                waiter.sendall(encode(*expand(wait, number)))
                # Each client arrives in a turn of its own.
                time.sleep(1e-5)
            wait_for("the waiters", lambda: node.info()["blocked_clients"] == n)
            assert exchange(node, repeat(serve, last_id if name == "WAIT" else n)) == []
            assert not any(errors_in(waiter.read()) for waiter in waiters)
            cost = spent(node) - start
            node.kill()
        print(f"{name}: {cost:.3f} s for {n} clients")
        return cost

    size = int(os.environ.get("RAFTKV_CROWD", "9000"))
    if os.sysconf("SC_OPEN_MAX") < size + 1000:
        pytest.skip(f"needs {size + 1000} file descriptors")
    check_scaling(size // 10, measure)


# The memory limit


def check_replicas_agree(cluster):
    def agreed():
        states = {contents(node) for node in cluster.nodes}
        return len(states) == 1 and states.pop()

    before = wait_for("equal key counts and sizes", agreed)
    restart(*cluster.nodes)
    assert wait_for("equal key counts and sizes after a restart", agreed) == before


TWO_MIB_LIST = repeat(f"RPUSH k v^{64 * KIB}", 32)


def test_limit_is_checked_before_each_pipelined_command(new_cluster):
    cluster = new_cluster(3, LIMITED).start()
    _, follower, _ = cluster.leader_first()
    follower.pipeline(*TWO_MIB_LIST)
    replies = follower.pipeline(*repeat("COPY k {}", 150))
    copies = replies.count(1)
    assert 10 <= copies <= 17
    assert [error.code for error in replies[copies:]] == ["OOM"] * (150 - copies)
    assert follower.call("DBSIZE") == 1 + copies
    check_replicas_agree(cluster)


@pytest.mark.parametrize("form", ["multi", "txn", "script"])
def test_transaction_is_admitted_or_refused_whole(new_cluster, form):
    cluster = new_cluster(3, LIMITED).start()
    _, follower, _ = cluster.leader_first()
    follower.pipeline(*TWO_MIB_LIST)
    # The limit is reached in the middle of the third transaction.
    groups = [names(6, f"{number}:") for number in range(10)]
    requests = (FORMS[form]([["COPY", "k", key] for key in keys]) for keys in groups)
    errors = exchange(follower, flat(requests))
    assert any("OOM" in str(error) for error in errors)
    copies = [follower.call("EXISTS", *keys) for keys in groups]
    assert copies in ([6] * admitted + [0] * (10 - admitted) for admitted in (2, 3))
    check_replicas_agree(cluster)


def test_retry_in_a_session_gets_its_reply_from_a_full_store(new_node):
    node = new_node(LONG_REQUESTS | {"limits.max_memory": MIB})
    session = node.call("SESSION", "OPEN")

    def do(number, *command):
        (reply,) = node.pipeline(["SESSION", "DO", session, number, number, *command])
        return reply.code if isinstance(reply, ReplyError) else reply

    assert [do(1, "SETRANGE", "k", 2 * MIB - 1, "x") for _ in range(2)] == [2 * MIB] * 2
    # A refusal uses no number, whether it comes before the command runs or from its trial.
    assert do(2, "SET", "other", 1) == "OOM"
    assert do(2, "DEL", "k") == 1
    padding = (x for n in range(8) for x in ("THEN", 4, "SETRANGE", n, 8 * MIB - 1, "x"))
    assert do(3, "TXN", *padding) == "OOM"
    assert do(3, "INCR", "n") == 1
    assert node.call("KEYS", "*") == [b"n"]


def test_set_algebra_of_many_keys(node):
    rng = random.Random(1)
    scores = [
        {b"%d" % member: rng.randrange(100) for member in rng.sample(range(3000), size)}
        for size in [2000, *(rng.randrange(1, 40) for _ in range(60))]
    ]
    for key, members in enumerate(scores):
        node.call("SADD", f"s{key}", *members)
        node.call("ZADD", f"z{key}", *(x for pair in members.items() for x in reversed(pair)))
    keys = [*range(len(scores)), 5, 5, 7]
    sets, zsets = ([f"{kind}{key}" for key in [*keys, "missing"]] for kind in "sz")
    totals = Counter()
    for key in keys:
        totals.update(scores[key])
    only_first = scores[0].keys() - {member for key in keys[1:] for member in scores[key]}

    def ranked(members):
        order = sorted(members.items(), key=lambda pair: (pair[1], pair[0]))
        return [x for member, score in order for x in (member, b"%d" % score)]

    for name, members, ranks in [
        ("UNION", totals.keys(), totals),
        ("DIFF", only_first, {member: scores[0][member] for member in only_first}),
    ]:
        assert sorted(node.call(f"S{name}", *sets)) == sorted(members)
        assert node.call(f"S{name}STORE", "t", *sets) == len(members)
        assert sorted(node.call("SMEMBERS", "t")) == sorted(members)
        assert node.call(f"Z{name}", len(zsets), *zsets, "WITHSCORES") == ranked(ranks)
        assert node.call(f"Z{name}STORE", "t", len(zsets), *zsets) == len(members)
        assert node.call("ZRANGE", "t", 0, -1, "WITHSCORES") == ranked(ranks)
    assert node.call("SDIFF", *sets, "s0") == []


def test_replay_keeps_refusals_when_the_limit_is_raised(new_node):
    node = new_node(LIMITED)
    assert exchange(node, TWO_MIB_LIST + repeat("COPY k {}", 30))
    before = contents(node)
    node.settings |= UNLIMITED
    restart(node)
    assert contents(node) == before
    wait_for("the new limit", lambda: node.call("COPY", "k", "another"))


def reported_limit(node):
    with urlopen(node.url + "/metrics", timeout=TIMEOUT_S) as response:
        metrics = response.read().decode()
    limit = float(re.search(r"^raftkv_memory_limit_bytes\S* (\S+)", metrics, re.MULTILINE)[1])
    return limit if limit == node.info()["maxmemory"] else None


def wait_for_default_limit(node, memory):
    def is_derived():
        return 0.25 * memory <= (reported_limit(node) or 0) <= 0.6 * memory

    wait_for(f"{node} to report a limit of 25 to 60% of {memory // MIB} MiB", is_derived)


def test_default_limit_is_below_the_ram(new_node):
    node = new_node(DEFAULT_MEMORY_LIMIT)
    ram = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert wait_for("a default limit", lambda: reported_limit(node)) <= 0.6 * ram


@pytest.mark.slow
@pytest.mark.parametrize("confined", ["all", "one-follower"])
@pytest.mark.disk
@pytest.mark.heavy
def test_default_limit_protects_the_smallest_voter(new_cluster, confine, confined):
    memory = 512 * MIB
    cluster = new_cluster(3, LONG_REQUESTS | DEFAULT_MEMORY_LIMIT)
    for node in cluster.nodes if confined == "all" else cluster.nodes[2:]:
        confine(node, memory)
    leader = cluster.start().nodes[0]
    leader.lead()

    refusal = None
    try:
        leader.fill(memory * 5 // 4 // 10_000, b"v" * 10_000)
    except (ReplyError, ConnectionError) as error:
        refusal = error
    assert [node.process.poll() for node in cluster.nodes] == [None] * 3, "a node was killed"
    assert str(refusal).startswith("OOM")
    for node in cluster.nodes:
        wait_for_default_limit(node, memory)
        with pytest.raises(ReplyError, match=r"^OOM"):
            node.call("SET", "another", 1)
    wait_for_log(leader.log, "memory limit reached")
    check_replicas_agree(cluster)
    check_full_node_recovers(leader)


@pytest.mark.disk
def test_members_in_one_cgroup_split_its_limit(new_cluster, confine):
    cluster = new_cluster(2, DEFAULT_MEMORY_LIMIT)
    for node in cluster.nodes:
        confine(node, 1024 * MIB, "shared")
    node = cluster.start().nodes[0]
    wait_for("half of the default", lambda: 200 * MIB < (reported_limit(node) or 0) < 300 * MIB)


def check_full_node_recovers(node):
    wait_for("OOM", lambda: "OOM" in str(node.pipeline(["APPEND", "another", 1])))
    keys = node.call("KEYS", "*")
    assert node.call("GET", keys[0])
    assert node.call("DEL", *keys) == len(keys)
    wait_for("writes to be accepted", lambda: node.call("SET", "another", 1))


def fill_mib(node, count):
    for command in repeat(f"SETRANGE {{}} {MIB - KIB} v", count):
        node.call(*command)


@pytest.mark.parametrize("limit", ["configured", pytest.param("default", marks=pytest.mark.disk)])
def test_node_over_its_limit_serves_reads_and_deletes(new_node, confine, limit):
    node = new_node(UNLIMITED)
    fill_mib(node, 150)
    node.settings |= LIMITED if limit == "configured" else DEFAULT_MEMORY_LIMIT
    if limit == "default":
        confine(node, 256 * MIB)
    restart(node)
    if limit == "default":
        wait_for_default_limit(node, 256 * MIB)
    assert node.call("DBSIZE") == 150
    check_full_node_recovers(node)


@pytest.mark.disk
def test_explicit_zero_is_unlimited(new_node, confine):
    node = new_node(UNLIMITED)
    confine(node, 256 * MIB)
    restart(node)
    fill_mib(node, 150)
    assert reported_limit(node) == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", [10 * KIB, 100 * KIB])
@pytest.mark.heavy
@pytest.mark.measures
@pytest.mark.sample(every=2)
def test_catch_up_under_load_stays_within_the_documented_bound(new_cluster, cleanup, size):
    data_bytes = 72 * MIB
    leader, _, follower = new_cluster(3, LONG_REQUESTS).start().leader_first()
    load = f"-q -c {leader.address} --keys {data_bytes // size} --value-bytes {size} --clients 32"
    bench = [BIN / "rkv-bench", *load.split(), "-P", str(max(4, 160 * KIB // size))]
    subprocess.check_call([*bench, "--fill", "-s", "1"], timeout=2 * TIMEOUT_S)

    def start_writer():
        writer = cleanup.enter_context(subprocess.Popen([*bench, "-s", "1200"]))
        cleanup.callback(writer.kill)
        return writer

    def wait_for_snapshots(node, count, unless=lambda: False):
        seen = set()

        def taken():
            seen.add(node.info()["raft_snapshot_index"])
            return len(seen) > count or unless()

        wait_for(f"{count} snapshots on {node}", taken, 4 * TIMEOUT_S)

    def has_received():
        return follower.info()["raft_snapshot_index"] >= needed

    def wait_for_needed_snapshot():
        nonlocal writer
        wait_for_snapshots(leader, 2, unless=has_received)
        if not STOPWATCH and not has_received():
            # On a busy machine the writes can outrun the transfer, which then starts again.
            writer.kill()
            wait_for("the follower's snapshot", has_received, 4 * TIMEOUT_S)
            writer = start_writer()
        wait_for("the follower's snapshot", has_received, 4 * TIMEOUT_S)

    writer = start_writer()
    # The peak depends on how far behind the follower is when it takes its own snapshot.
    for outage in range(4):
        follower.kill()
        # The leader discards the entries that the follower needs, and must send a snapshot.
        wait_for_snapshots(leader, 2)
        needed = leader.info()["raft_snapshot_index"]
        follower.start()
        wait_for_needed_snapshot()
        for _ in range(2):
            needed = follower.info()["raft_snapshot_index"] + 1
            wait_for_needed_snapshot()
        check_peaks({f"outage {outage}": peak_bytes(follower)}, documented_bound(data_bytes))

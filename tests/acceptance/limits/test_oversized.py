"""Inputs whose parts are each within a limit, but whose sum or product is not."""

import re
from itertools import islice

import pytest
from client_proxy import Proxy
from costs import COUNTS_WORK, spent
from harness import (
    BIN,
    HOST,
    KIB,
    LONG_REQUESTS,
    MIB,
    STOPWATCH,
    ReplyError,
    encode,
    wait_for,
)
from keyspace import pairs
from large_values import BASIC_SIZES
from memory_use import peak_mib
from payloads import LONGEST_COPY, compressed, length, seal, string

# Only SAVE takes a snapshot, and no limit depends on the machine's memory.
SETTINGS = LONG_REQUESTS | {
    "storage.snapshot_log_bytes": 1024 * MIB,
    "limits.max_memory": 128 * MIB,
    "scripts.max_memory": 256 * MIB,
    "scripts.max_effects": 256 * MIB,
}
VALUE = b"x" * MIB

# test_large_values.py reaches the default limits, which takes much more data.
with_basic_sizes = pytest.mark.parametrize("node", [BASIC_SIZES], ids=["basic"], indirect=True)


@pytest.fixture
def node(request, new_node):
    return new_node(SETTINGS | getattr(request, "param", {}))


@pytest.fixture
def proxy(new_cluster, node):
    # A busy test machine must cause neither a failover nor a timeout.
    return Proxy(new_cluster(0), "--node-timeout", "10s", "--timeout", "25s", seeds=[node]).start()


def restart(node):
    node.kill()
    node.start()
    node.wait_healthy()


def reload_from_snapshot(node):
    applied = node.info()["raft_applied_index"]
    assert node.call("SAVE") == "OK"
    restart(node)
    assert node.info()["raft_snapshot_index"] >= applied


def call_all(client, commands):
    for first in range(0, len(commands), 1000):
        replies = client.pipeline(*commands[first : first + 1000])
        assert not [reply for reply in replies if isinstance(reply, ReplyError)]


# Whatever a command can store, a snapshot can hold and load again.

# Four copies of `v`, the largest argument at the basic sizes, exceed a stream entry's 31 MiB.
LARGEST = "local v = string.rep(string.rep('x', 2^13), 2^10) "
LARGE_XADD = LARGEST + "return redis.call('XADD', 'k', '1-1', v, v, v, v)"


def script(body):
    return "EVAL", LARGEST + body, 0


def entry_sizes(node):
    ((_, items),) = node.call("XRANGE", "k", "-", "+")
    return [len(item) for item in items]


LIBRARY = f"#!lua name=large\nredis.register_function('add', function() {LARGE_XADD} end)"
LARGE_ENTRIES = {
    "eval": [("EVAL", LARGE_XADD, 0)],
    "function": [("FUNCTION", "LOAD", LIBRARY), ("FCALL", "add", 0)],
    "transaction": [("MULTI",), ("EVAL", LARGE_XADD, 0), ("EXEC",)],
    "options": [script("return redis.pcall('xadd', 'k', 'MAXLEN', 5, '*', v, v, v, v)")],
    "many-fields": [
        script(
            "local t, part = {}, v:sub(1, 2^13) for i = 1, 2^12 do t[i] = part end "
            "return redis.call('XADD', 'k', '*', unpack(t))"
        )
    ],
}


@pytest.mark.parametrize("form", LARGE_ENTRIES)
@with_basic_sizes
def test_script_cannot_add_an_oversized_stream_entry(node, form):
    reply = node.pipeline(*LARGE_ENTRIES[form])[-1]
    assert node.call("SAVE") == "OK"
    assert "a stream entry exceeds 31 MiB" in str(reply)
    assert node.call("EXISTS", "k") == 0


@with_basic_sizes
def test_snapshot_holds_the_largest_stream_entry(node):
    last = 7 * MIB - 64
    node.call(*script(f"redis.call('XADD', 'k', '*', v, v, v, v:sub(1, {last}))"))
    reload_from_snapshot(node)
    assert entry_sizes(node) == [8 * MIB] * 3 + [last]


@pytest.mark.parametrize(
    ("write", "count", "expected"),
    [
        ("'RPUSH', 'k', a, b, c, d", "LLEN k", 4),
        ("'SADD', 'k', a, b, c, d", "SCARD k", 4),
        ("'HSET', 'k', a, b, c, d", "HLEN k", 2),
        ("'HSETEX', 'k', 'EX', 1000, 'FIELDS', 2, a, b, c, d", "HLEN k", 2),
        ("'ZADD', 'k', 0, a, 0, b, 0, c, 0, d", "ZCARD k", 4),
        ("'MSET', 1, a, 2, b, 3, c, 4, d", "DBSIZE", 4),
    ],
    ids=["rpush", "sadd", "hset", "hsetex", "zadd", "mset"],
)
def test_snapshot_holds_other_writes_of_that_size(node, write, count, expected):
    members = "v = v:sub(2) local a, b, c, d = v .. 1, v .. 2, v .. 3, v .. 4"
    node.call(*script(f"{members} redis.call({write})"))
    reload_from_snapshot(node)
    assert node.call(*count.split()) == expected


@with_basic_sizes
def test_script_cannot_grow_any_other_record_past_its_limit(node):
    node.call("SETRANGE", "full", 8 * MIB - 1, "x")
    node.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
    refusals = {
        "'SET', 'k', v .. 1": "an argument exceeds",
        "'PUBLISH', 'c', v .. 1": "an argument exceeds",
        "'RESTORE', 'k', 0, v .. 1": "an argument exceeds",
        "'APPEND', 'full', 1": "exceeds maximum",
        "'SETRANGE', 'full', 2^23, 1": "exceeds maximum",
        "'SETBIT', 'full', 2^26, 1": "out of range",
        "'BITFIELD', 'full', 'SET', 'u8', 2^26 - 7, 1": "out of range",
        "'RENAME', 'full', name": "key exceeds",
        "'COPY', 'full', name": "key exceeds",
        "'SORT', 'k', 'STORE', name": "key exceeds",
        "'XGROUP', 'CREATE', 's', name, 0": "65536 bytes",
        "'XGROUP', 'CREATECONSUMER', 's', 'g', name": "65536 bytes",
        "'XREADGROUP', 'GROUP', 'g', name, 'STREAMS', 's', '>'": "65536 bytes",
        "'XCLAIM', 's', 'g', name, 0, '1-1'": "65536 bytes",
        "'XAUTOCLAIM', 's', 'g', name, 0, 0": "65536 bytes",
        "'XADD', 's', 'IDMP', name, name, '*', 'f', 1": "65536 bytes",
    }
    calls = ", ".join(f"redis.pcall({arguments})" for arguments in refusals)
    replies = node.call(*script(f"local name = v:sub(1, 2^16 + 1) return {{{calls}}}"))
    for (arguments, expected), reply in zip(refusals.items(), replies, strict=True):
        assert expected in str(reply), arguments
    reload_from_snapshot(node)
    assert node.pipeline(("DBSIZE",), ("STRLEN", "full")) == [2, 8 * MIB]


@pytest.mark.parametrize(
    ("kind", "command", "count"),
    [
        ("SESSION", ("PROXY", "SETTLE", VALUE), 33),
        ("SESSION", ("EVAL", "return {err = string.rep(ARGV[1], 1000)}", 0, "x" * 1000), 34),
        ("PROXY", ("PROXY", "SETTLE", VALUE), 33),
    ],
    ids=["settle", "script", "pooled"],
)
def test_snapshot_holds_a_session_with_long_errors(node, kind, command, count):
    client = node.connect()
    session = client.call(kind, "OPEN")
    for number in range(1, count + 1):
        (error,) = client.pipeline(("SESSION", "DO", session, number, 1, *command))
        assert len(str(error)) >= 1_000_000
    reload_from_snapshot(node)
    with pytest.raises(ReplyError, match=re.escape(str(error)[:32])):
        node.call("SESSION", "DO", session, count, 1, *command)


def test_snapshot_holds_a_session_with_many_short_errors(node):
    client, count = node.connect(), 16_000
    session = client.call("PROXY", "OPEN")
    # The error repeats both names, with four characters for each byte.
    failing = ("XPENDING", b"\xff" * 128, b"\xff" * 128)
    for number in (1, 2):
        call_all(client, [("MULTI",), ("INCR", "n"), *[failing] * count])
        replies = client.call("SESSION", "DO", session, number, 1, "EXEC")
        assert sum(len(str(reply)) for reply in replies) > 16 * MIB
    reload_from_snapshot(node)
    assert node.call("SESSION", "DO", session, 3, 1, "INCR", "n") == 3


def test_upgrade_saves_the_largest_stream_entry_of_the_previous_release(new_cluster, old_bin):
    (node,) = new_cluster(1, SETTINGS, old_bin).start().nodes
    last = 7 * MIB - 64
    node.call(*script(f"redis.call('XADD', 'k', '1-1', v, v, v, v:sub(1, {last}))"))
    node.bin = BIN
    restart(node)
    reload_from_snapshot(node)
    assert entry_sizes(node) == [8 * MIB] * 3 + [last]


# One command's memory and work are bounded.

HASH = [("HSET", "k", "f", VALUE)]
LIST = [("RPUSH", "k", VALUE)]
PENDING = [
    ("XADD", "k", "1-1", "f", VALUE),
    ("XGROUP", "CREATE", "k", "g", 0),
    ("XREADGROUP", "GROUP", "g", "c", "STREAMS", "k", ">"),
]
# Commands that return the same value each time, and what stores that value.
REPEATABLE = {
    "HGETEX k FIELDS 1 f": HASH,
    "HGETALL k": HASH,
    "HRANDFIELD k": [("HSET", "k", VALUE, "v")],
    "GETEX k": [("SET", "k", VALUE)],
    "LMOVE k k LEFT RIGHT": LIST,
    "BRPOPLPUSH k k 0": LIST,
    "XCLAIM k g c 0 1-1": PENDING,
    "XAUTOCLAIM k g c 0 0": PENDING,
    "XREADGROUP GROUP g c STREAMS k 0": PENDING,
}


@pytest.mark.parametrize("command", REPEATABLE)
@with_basic_sizes
def test_transaction_drops_copies_after_64_mib_of_replies(node, command):
    client = node.connect()
    call_all(client, [("HELLO", 3), ("SELECT", 1), *REPEATABLE[command], ("SELECT", 0)])
    # After a SELECT in the transaction, even a read is logged as a write.
    call_all(client, [("MULTI",), ("SELECT", 1), *[command.split()] * 66, ("INCR", "n")])
    _, *copies, counter = client.call("EXEC")
    errors = {at: str(reply) for at, reply in enumerate(copies) if isinstance(reply, ReplyError)}
    assert list(errors) == [64, 65]
    assert all("reply dropped" in error for error in errors.values())
    assert counter == 1


def test_nested_watches_get_every_event_in_bounded_memory(node):
    key, nested, other = b"k" * 200, node.connect(), node.connect()
    prefixes = [key[:size] for size in range(1, len(key) + 1)]
    call_all(nested, [("HELLO", 3), *(("KWATCH", prefix) for prefix in prefixes)])
    call_all(other, [("HELLO", 3), ("KWATCH", "other")])
    before = peak_mib(node)
    writes = [("other", "a"), (key, "a"), (key, VALUE), (key, "bb"), ("other", "bb")]
    call_all(node, [("MULTI",), *(("SET", *write) for write in writes), ("EXEC",)])

    def expect(client, watched, sizes):
        events = (event for event in iter(client.read, None) if event[2] != b"progress")
        received = {prefix: [] for prefix in watched}
        for event in islice(events, len(watched) * len(sizes)):
            received[event[1]].append(len(event[5]))
        assert received == dict.fromkeys(watched, sizes)

    expect(nested, prefixes, [1, MIB, 2])
    expect(other, [b"other"], [1, 2])
    node.call("MSET", key, "ccc", "other", "ccc")
    expect(nested, prefixes, [3])
    expect(other, [b"other"], [3])
    assert peak_mib(node) - before < 150


def test_message_to_many_proxied_patterns_takes_bounded_memory(node, proxy):
    client = proxy.connect()
    for number in range(400):
        client.call("PSUBSCRIBE", f"[n{number}]*")
    before = peak_mib(node)
    node.call("PUBLISH", "news", VALUE)
    # If it resumed, the node would copy the message again and again.
    with pytest.raises(ConnectionError):
        client.read()
    assert proxy.call("INCR", "n") == 1
    # A node may hold 256 MiB of pushes, and copies them once.
    assert peak_mib(node) - before < 640


def test_slow_log_shortens_the_client_name(node):
    node.call("CONFIG", "SET", "slowlog-log-slower-than", 0)
    call_all(node, [("CLIENT", "SETNAME", "n" * 2 * KIB), ("GET", "k")])
    assert max(len(entry[5]) for entry in node.call("SLOWLOG", "GET")) == KIB


@pytest.mark.parametrize("setter", ["SETNAME", "SETINFO lib-name", "SETINFO lib-ver"])
def test_acl_log_shortens_the_client_description(node, setter):
    node.pipeline(("CLIENT", *setter.split(), "n" * 5 * KIB), ("AUTH", "nobody", "wrong"))
    (entry,) = node.call("ACL", "LOG")
    assert len(pairs(entry)[b"client-info"]) == 4 * KIB


@pytest.mark.parametrize(
    "command",
    [
        "PUBSUB SHARDCHANNELS",
        "PUBSUB CHANNELS",
        "PSUBSCRIBE",
        "KEYS",
        "SCAN 0 MATCH",
        "HSCAN hash 0 MATCH",
        "SSCAN set 0 MATCH",
        "ZSCAN sorted 0 MATCH",
        "COMMAND LIST FILTERBY PATTERN",
        "FUNCTION LIST LIBRARYNAME",
    ],
)
def test_pattern_is_limited_to_1_kib(shared_node, command):
    call_all(shared_node, [("HSET", "hash", 1, 1), ("SADD", "set", 1), ("ZADD", "sorted", 1, 1)])
    shared_node.call(*command.split(), "a" * KIB)
    with pytest.raises(ReplyError, match="pattern"):
        shared_node.call(*command.split(), "a" * (KIB + 1))


@pytest.mark.parametrize("is_split", [False, True], ids=["one-argument", "many-arguments"])
def test_size_of_a_selector_is_checked_before_its_rules(shared_node, is_split):
    # Checking the rules takes quadratic time, and would report the last one.
    selector = "(" + "".join(f"~{number:0100} " for number in range(650)) + "invalid)"
    with pytest.raises(ReplyError, match="exceeds 64 KiB"):
        shared_node.call("ACL", "SETUSER", "u", *(selector.split() if is_split else [selector]))


@pytest.mark.measures
@pytest.mark.parametrize("start", [">", "+", "1-1"])
def test_repeated_stream_with_a_long_group_name_is_checked_once(new_node, start):
    node = new_node(COUNTS_WORK)
    group, count = "g" * 64 * KIB, 400_000 if STOPWATCH else 4000
    node.call("XGROUP", "CREATE", "jobs", group, "$", "MKSTREAM")
    streams = [*["jobs"] * count, *[start] * (count - 1), "invalid"]
    before = spent(node)
    with pytest.raises(ReplyError, match="Invalid stream ID"):
        node.call("XREADGROUP", "GROUP", group, "worker-1", "STREAMS", *streams)
    assert spent(node) - before < count * 12.5e-6


def test_long_plan_of_a_membership_change_reaches_a_follower(new_cluster):
    cluster = new_cluster(3, {"auth.protected_mode": False}).start()
    leader, follower, _ = cluster.leader_first()
    # The plan has a warning for each member with a loopback address.
    for member in range(4, 31):
        addresses = (f"{HOST}:{cluster.reserve_port()}" for _ in range(2))
        leader.call("RAFT", "ADD", member, *addresses, "LEARNER")
    host = ".".join(["h" * 58] * 4) + ".test"
    command = ("RAFT", "ADD", 99, f"{host}:7201", f"{host}:7101", "LEARNER", "DRYRUN")
    whole, forwarded = leader.call(*command), follower.call(*command)
    assert len(whole) > 8 * KIB
    assert forwarded[: 7 * KIB] == whole[: 7 * KIB]
    assert b"shortened" in forwarded


def test_restore_does_not_copy_the_fields_of_deleted_entries(node):
    def integers(*numbers):
        return b"".join(bytes([number, 1]) for number in numbers)

    def literal(data):
        return bytes([len(data) - 1]) + data

    def repeated(unit, count):
        """The LZF form of `1 + count * LONGEST_COPY` units."""
        return literal(unit) + bytes([0xE0, 0xFF, len(unit) - 1]) * len(unit) * count

    # A listpack in which 264,001 deleted entries share a field of 8 MB.
    field_bytes, entries = 1 + 30_000 * LONGEST_COPY, 1 + 1000 * LONGEST_COPY
    before_field = b"\xff\xff" + integers(0, 0, 1) + b"\xf0" + field_bytes.to_bytes(4, "little")
    after_field, deleted = b"\1\x80\x80\x80" + integers(0), integers(3, 0, 0, 0, 4)
    size = 4 + len(before_field) + field_bytes + len(after_field) + entries * len(deleted) + 1
    data = literal(size.to_bytes(4, "little") + before_field) + repeated(b"x", 30_000)
    data += literal(after_field) + repeated(deleted, 1000) + literal(b"\xff")
    listpack = b"\xc3" + length(len(data)) + length(size) + data
    payload = seal(b"\x0f" + length(1) + string(bytes(16)) + listpack + bytes(4))
    assert node.call("RESTORE", "k", 0, payload) == "OK"
    assert node.pipeline(("TYPE", "k"), ("XLEN", "k")) == ["stream", 0]


def test_function_restore_refuses_a_library_after_its_budget_is_spent(node):
    start = b"#!lua name=a\n".ljust(LONGEST_COPY + 32 * MIB % LONGEST_COPY)
    # The first library has exactly 32 MiB. The second is encoded as an integer.
    payload = seal(b"\xf5" + compressed(start, 32 * MIB) + b"\xf5\xc0\1", version=11)
    with pytest.raises(ReplyError, match="Missing library metadata"):
        node.call("FUNCTION", "RESTORE", payload)
    assert node.call("FUNCTION", "LIST") == []


def test_proxy_does_not_compare_every_watch_with_every_name(proxy):
    client = proxy.connect()
    call_all(client, [("HELLO", 3), *(("KWATCH", f"{number:04x}") for number in range(16_000))])
    # Twenty billion comparisons would exceed the timeout.
    client.sendall(encode(("KUNWATCH", "0000", *[b"none"] * 65_000)) * 20)
    replies = (reply for reply in iter(client.read, None) if not isinstance(reply, list))
    counts = []

    def has_all_replies():
        counts.append(next(replies))
        return len(counts) == 20

    wait_for("the replies to KUNWATCH", has_all_replies)
    assert counts == [1] + [0] * 19


# The proxy can resend whatever it has accepted, or else fails only that client.

# Together, these exceed a frame's 16 MiB.
CHANNELS = [(b"%d" % number).ljust(64 * KIB, b"c") for number in range(257)]


@pytest.mark.parametrize("prefix", ["", "S"], ids=["channels", "shard-channels"])
def test_proxy_resubscribes_to_more_than_a_frame_of_names(node, proxy, prefix):
    client = proxy.connect()
    for channel in CHANNELS:
        client.call(f"{prefix}SUBSCRIBE", channel)
    node.call(f"{prefix}PUBLISH", CHANNELS[0], "before")
    assert client.read()[2] == b"before"
    restart(node)
    assert client.call("PING") == [b"pong", b""]
    for channel in CHANNELS[::32]:
        node.call(f"{prefix}PUBLISH", channel, "after")
        assert client.read()[1:] == [channel, b"after"]


def test_proxy_resumes_more_than_a_frame_of_new_subscriptions(node, proxy):
    client = proxy.connect()
    # A large message makes the node report its position now, before the other subscriptions.
    client.call("SUBSCRIBE", "news")
    node.call("PUBLISH", "news", 2 * VALUE)
    assert len(client.read()[2]) == 2 * MIB
    for channel in CHANNELS:
        client.call("SUBSCRIBE", channel)
    restart(node)
    assert client.call("PING") == [b"pong", b""]
    node.call("PUBLISH", CHANNELS[-1], "after")
    assert client.read()[1:] == [CHANNELS[-1], b"after"]


@with_basic_sizes
def test_proxy_refuses_an_xread_that_its_stream_ids_make_too_large(node, proxy):
    key, count, client = b"k" * KIB, 12_000, proxy.connect()
    node.call("XADD", key, f"{2**64 - 2}-{2**64 - 2}", "f", "v")
    # The command is below 12 MiB until each `$` becomes an ID of 41 bytes.
    with pytest.raises(ReplyError, match="too many streams"):
        client.call("XREAD", "BLOCK", 5000, "STREAMS", *[key] * count, *["$"] * count)
    restart(node)
    assert client.call("XLEN", key) == 1


# A pattern delivers a message once.


@pytest.mark.parametrize(
    ("pattern", "channel"),
    [(b"a*b*", b"a*b"), (b"a?b?", b"a?bc"), (b"a*b[c]", b"a*bc"), (b"a*b\\c", b"a*bc")],
)
def test_channel_with_a_wildcard_matches_a_pattern_once(shared_node, pattern, channel):
    with shared_node.connect() as client:
        # The first wildcard of `xyz*` has the position of the other pattern's second one.
        call_all(client, [("PSUBSCRIBE", pattern), ("PSUBSCRIBE", "xyz*")])
        receivers = shared_node.pipeline(("PUBLISH", channel, "once"), ("PUBLISH", "xyz", "end"))
        assert client.read() == [b"pmessage", pattern, channel, b"once"]
        assert client.read() == [b"pmessage", b"xyz*", b"xyz", b"end"]
        assert receivers == [1, 1]
        client.call("RESET")

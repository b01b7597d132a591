"""DUMP and RESTORE exchange values with Redis and Valkey, and refuse invalid payloads.

Each variable in SERVERS names a server binary. The tests of a server are skipped without it.
"""

import random
import re
import struct
import subprocess

import pytest
from harness import (
    DEFAULT_ELECTIONS,
    KIB,
    LONG_REQUESTS,
    MIB,
    ROOT,
    Cluster,
    ReplyError,
    wait_for,
)
from keyspace import (
    FUTURE_MS,
    HOUR_MS,
    LIBRARY,
    block,
    field_deadlines,
    pairs,
    read,
    run,
)
from large_values import VALUE_LIMIT
from memory_use import (
    LIMIT,
    LIMITED,
    REPLY_LIMIT,
    check_peaks,
    documented_bound,
    flat,
    peak_bytes,
)
from payloads import (
    compressed,
    first_stream_format,
    length,
    listpack,
    seal,
    string,
    unseal,
    zipmap,
)
from reference import REDIS_6, REDIS_7, REDIS_8, SERVERS, VALKEY, start_reference

# Both sides of every boundary between two integer encodings.
INTEGERS = [
    sign * 2**bits + step
    for bits in (0, 4, 7, 12, 15, 23, 31, 63)
    for sign in (1, -1)
    for step in (-1, 0)
] + [12, 13]
NOT_INTEGERS = ["", "007", "+1", "-0", " 1", "1.0", b"\xff\0\r\n"]
SHORT = [*dict.fromkeys(INTEGERS), *NOT_INTEGERS]
# Likewise for the encodings of a length. Random bytes do not compress.
LONG = [random.Random(n).randbytes(n) for n in (63, 64, 126, 253, 254, 4095, 4096, 16383, 16384)]
LONG += [b"a" * 21, b"abc" * 9000, LONG[3] * 300]
MANY = [f"element {number}" for number in range(600)]
SCORES = ["0", "1", "-1", "0.1", "-2.5e-300", "1e300", "inf", "-inf", "9007199254740993", "4096"]


def a_hash(fields):
    return [["HSET", "k", *flat(zip(fields, reversed(fields), strict=True))]]


def expiring(fields, step):
    """Every `step`th field has a TTL."""
    timed = enumerate(fields[::step])
    deadlines = [["HPEXPIREAT", "k", FUTURE_MS + n**4, "FIELDS", 1, field] for n, field in timed]
    return a_hash(fields) + deadlines


def a_zset(members):
    return [["ZADD", "k", *flat((SCORES[n % len(SCORES)], m) for n, m in enumerate(members))]]


def a_stream(values):
    """Most entries have the same fields as the first."""
    return [
        ["XADD", "k", f"{1 + n // 3}-{n % 3}", "f", value, *([value, n] if n % 7 == 6 else [])]
        for n, value in enumerate(values)
    ]


def commands(text):
    return [line.split() for line in text.split(";")]


MAX_ID = f"{2**64 - 1}-{2**64 - 1}"
GROUPS = commands("""
    XGROUP CREATE k g 0; XGROUP CREATE k idle $; XGROUP CREATE k 7 2-0;
    XREADGROUP GROUP g ann COUNT 5 STREAMS k >; XREADGROUP GROUP g bob COUNT 150 STREAMS k >;
    XREADGROUP GROUP 7 12 COUNT 2 STREAMS k >; XGROUP CREATECONSUMER k g new; XACK k g 1-1;
    XCLAIM k g bob 0 1-2 RETRYCOUNT 70000""")
# The commands that create the key `k`.
VALUES = {
    **{f"string {n}": [["SET", "k", value]] for n, value in enumerate(SHORT + LONG)},
    "HyperLogLog": [["PFADD", "k", *MANY]],
    "geo": commands("GEOADD k 13.361389 38.115556 Palermo -180 -85 corner"),
    **{
        f"{size} {kind}": create(elements)
        for size, elements in {"one": [""], "short": SHORT, "long": LONG, "many": MANY}.items()
        for kind, create in {
            "list": lambda elements: [["RPUSH", "k", *elements]],
            "set": lambda elements: [["SADD", "k", *elements]],
            "hash": a_hash,
            "zset": a_zset,
            "stream": a_stream,
        }.items()
    },
    "list of several nodes": [["RPUSH", "k", *MANY * 3, *LONG, *SHORT]],
    **{f"intset {n}": [["SADD", "k", -(2**n), 0, 2**n - 1]] for n in (15, 31, 63)},
    "TTLs on short fields": expiring(SHORT, 2),
    "TTLs on long fields": expiring(LONG, 1),
    "TTLs on many fields": expiring(MANY, 7),
    "TTLs removed": [*expiring(["a", "b"], 2), ["HPERSIST", "k", "FIELDS", 1, "a"]],
    "empty stream": commands("XGROUP CREATE k g $ MKSTREAM"),
    "emptied stream": commands("XADD k 5-5 f v; XDEL k 5-5"),
    "stream with distant IDs": commands(f"XADD k 0-{2**63} f v; XADD k 1 f v; XADD k {MAX_ID} f v"),
    "stream with a repeated field": commands("XADD k 1 f 1 f 2; XADD k 2 f 3 f 4; XADD k 3 f 5"),
    "trimmed stream": a_stream(MANY[:250]) + commands("XTRIM k MAXLEN 120; XDEL k 50-0 84-0"),
    "stream with groups": a_stream(MANY[:250]) + GROUPS,
    "stream with deleted pending entries": a_stream(SHORT) + GROUPS + commands("XDEL k 1-0 3-1"),
}
REDIS_8_VALUES = {
    "IDMP": commands("XADD k IDMP p one * f 1; XADD k IDMP p two * f 2; XADD k IDMPAUTO q * f 3"),
}
RELEASED = a_stream(SHORT) + GROUPS + commands("XNACK k g FAIL IDS 2 1-0 3-0")


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory, bootstrapped_data):
    settings = DEFAULT_ELECTIONS | LONG_REQUESTS
    with Cluster(tmp_path_factory.mktemp("dump") / "cluster", 1, settings) as cluster:
        data = cluster.nodes[0].data
        subprocess.check_call(["cp", "-a", "--sparse=always", bootstrapped_data, data])
        yield cluster.start().nodes[0]


@pytest.fixture
def ours(shared_node):
    with shared_node.connect() as connection:
        run(connection, ["FLUSHALL"], ["FUNCTION", "FLUSH"])
        yield connection


@pytest.fixture(params=SERVERS)
def server(request):
    return request.param


@pytest.fixture
def theirs(server, new_cluster):
    options = ["--sanitize-dump-payload", "yes", "--list-compress-depth", "1"]
    options += [] if server == REDIS_6 else ["--enable-debug-command", "local"]
    return start_reference(new_cluster(0), server, *options).connect()


def values_of(server):
    values = VALUES | (REDIS_8_VALUES if server == REDIS_8 else {})
    return {name: value for name, value in values.items() if server != REDIS_6 or "TTL" not in name}


def create(connection, value):
    run(connection, ["DEL", "k"], *value)
    return connection.call("DUMP", "k")


def stream_state(connection, server):
    """Includes the delivery times, but not the fields that only one of the servers has."""

    def only(reply, names):
        return {name: pairs(reply)[name.encode()] for name in names.split()}

    def since_redis_7(names):
        return "" if server == REDIS_6 else names

    info = connection.call("XINFO", "STREAM", "k", "FULL", "COUNT", 0)
    counters = since_redis_7("max-deleted-entry-id entries-added recorded-first-entry-id")
    state = only(info, f"length last-generated-id entries groups {counters}")
    state["groups"] = [
        only(group, f"name last-delivered-id pending consumers {since_redis_7('entries-read')}")
        for group in state["groups"]
    ]
    for group in state["groups"]:
        names = f"name seen-time pending {since_redis_7('active-time')}"
        group["consumers"] = [only(consumer, names) for consumer in group["consumers"]]
    return state


def contents(connection, server=REDIS_7):
    kind = connection.call("TYPE", "k")
    if kind == "stream":
        return stream_state(connection, server)
    has_deadlines = kind == "hash" and server != REDIS_6
    return kind, read(connection, "k"), has_deadlines and field_deadlines(connection, "k")


def check_transfers(source, target, values, server=REDIS_7):
    problems = []
    for name, value in values.items():
        (reply,) = target.pipeline(["RESTORE", "k", 0, create(source, value), "REPLACE"])
        if reply != "OK":
            problems.append(f"{name}: {reply}")
        elif (found := contents(target, server)) != (expected := contents(source, server)):
            found, expected = repr(found), repr(expected)
            at = next((n for n, c in enumerate(found) if c != expected[n : n + 1]), 0)
            shown = slice(max(0, at - 80), at + 80)
            problems.append(f"{name}:\n  source: {expected[shown]}\n  target: {found[shown]}")
    assert not problems, "\n".join(problems)


def test_restore_from_another_server(ours, theirs, server):
    check_transfers(theirs, ours, values_of(server), server)


def boundary_values(size):
    """With its header, a string of `size` bytes fills all bits of its length in a listpack."""
    values = [b"%c" % (97 + step) * (size + step) for step in (-1, 0, 1)]
    return {
        "stream": a_stream([*values, "last"]),
        "stream field": [["XADD", "k", 1, values[1], values[1]]],
        "list": [["RPUSH", "k", *values, "last"]],
        "hash": a_hash([values[1], "last"]),
        "set": [["SADD", "k", *values]],
        "zset": a_zset(values),
    }


def pack_long_values(server):
    for kind in ("hash", "set", "zset"):
        server.call("CONFIG", "SET", f"{kind}-max-listpack-value", 8 * MIB)
    server.call("CONFIG", "SET", "list-max-listpack-size", -5)


BOUNDARY_SIZES = [16_378, pytest.param(2_097_146, marks=pytest.mark.slow)]


@pytest.mark.parametrize("size", BOUNDARY_SIZES)
@pytest.mark.parametrize("server", [REDIS_7, REDIS_8, VALKEY])
def test_restore_accepts_both_forms_of_listpack_lengths(ours, theirs, server, size):
    pack_long_values(theirs)
    check_transfers(theirs, ours, boundary_values(size), server)


@pytest.mark.slow
def test_new_encodings_are_accepted_on_old_data_and_replayed(new_cluster):
    """The backup's command set refused all but the last, and the third node has not started."""
    item = b"x" * 16_378
    bodies = {
        "short length": b"\x14" + listpack(item, b"last", pads=False),
        "miscounted stream": b"\x0f" + first_stream_format(5) + length(0),
        "zipmap": b"\x09" + zipmap({b"f": b"v"}),
        "candidate hash": b"\x16\1" + length(FUTURE_MS) + string(b"f") + string(b"v"),
        "candidate listpack": b"\x17" + listpack(b"f", b"v", FUTURE_MS),
        "padded length": b"\x14" + listpack(item, b"last"),
    }
    cluster = new_cluster(3)
    *early, late = cluster.nodes
    for node in cluster.nodes:
        node.restore(ROOT / "tests/fixtures/v4/backup.snap", "--cluster")
    for node in early:
        node.start()
    early[0].wait_healthy()
    requests = (["RESTORE", f"new:{name}", 0, seal(body, 12)] for name, body in bodies.items())
    assert early[0].pipeline(*requests) == ["OK"] * len(bodies)
    late.start()
    cluster.wait_ready()
    cluster.kill()
    cluster.start()
    expected = {f"new:{name}".encode() for name in bodies}
    for node in cluster.nodes:
        assert set(node.call("KEYS", "new:*")) == expected
        assert read(node, "new:short length") == {item, b"last"}
        for name in ("candidate hash", "candidate listpack"):
            assert field_deadlines(node, f"new:{name}") == {b"f": FUTURE_MS}


@pytest.mark.parametrize("server", [REDIS_8])
def test_entries_released_by_xnack_stay_released(ours, theirs):
    ours.call("RESTORE", "k", 0, create(theirs, RELEASED))
    assert contents(ours) == contents(theirs)
    ours.call("RESTORE", "k", 0, ours.call("DUMP", "k"), "REPLACE")
    assert contents(ours) == contents(theirs)
    claim = ["XAUTOCLAIM", "k", "g", "ann", HOUR_MS, 0, "JUSTID"]
    assert ours.call(*claim) == theirs.call(*claim) == [b"0-0", [b"1-0", b"3-0"], []]


def test_restore_on_another_server(ours, theirs, server):
    # Redis 6 cannot read the counters of a stream, and Valkey has its own format for field TTLs.
    unreadable = {REDIS_6: ("stream", "TTLs on"), VALKEY: ("TTLs on",)}.get(server, ())
    values = values_of(server).keys() & VALUES.keys()
    values = {name: VALUES[name] for name in values if not any(x in name for x in unreadable)}
    check_transfers(ours, theirs, values, server)


def test_restore_in_another_database(ours, shared_node):
    with shared_node.connect() as target:
        target.call("SELECT", 15)
        check_transfers(ours, target, VALUES)


def test_restore_of_unusual_encodings(ours, theirs, server):
    """Packed collections with long elements, and list nodes that hold one plain element."""
    for kind in ("hash", "zset"):
        theirs.call("CONFIG", "SET", f"{kind}-max-ziplist-value", MIB)
    if server != REDIS_6:
        theirs.call("CONFIG", "SET", "set-max-listpack-value", MIB)
        theirs.call("DEBUG", "QUICKLIST-PACKED-THRESHOLD", 100)
    values = {name: value for name, value in values_of(server).items() if "long" in name}
    check_transfers(theirs, ours, values, server)


@pytest.mark.slow
@pytest.mark.parametrize("server", [REDIS_6, REDIS_7])
def test_more_elements_than_a_packed_header_can_count(ours, theirs, server):
    numbers = list(range(33_000))
    values = {"zset": a_zset(numbers), "list": [["RPUSH", "k", *numbers]]}
    check_transfers(theirs, ours, values, server)
    check_transfers(ours, theirs, values, server)
    # Redis packs a hash in linear time when it restores one. HSET would need quadratic time.
    theirs.call("CONFIG", "SET", "hash-max-ziplist-entries", 40_000)
    theirs.call("RESTORE", "k", 0, create(ours, a_hash(numbers)), "REPLACE")
    assert theirs.call("OBJECT", "ENCODING", "k") in (b"ziplist", b"listpack")
    expected = read(ours, "k")
    assert read(theirs, "k") == expected
    ours.call("RESTORE", "k", 0, theirs.call("DUMP", "k"), "REPLACE")
    assert contents(ours) == ("hash", expected, {})


@pytest.mark.parametrize("server", [REDIS_7, REDIS_8, VALKEY])
def test_function_libraries_move_in_both_directions(ours, theirs):
    for connection, name in ((ours, "ours"), (theirs, "theirs")):
        connection.call("FUNCTION", "LOAD", LIBRARY.format(name))
    assert ours.call("FUNCTION", "RESTORE", theirs.call("FUNCTION", "DUMP")) == "OK"
    both = ours.call("FUNCTION", "DUMP")
    for connection in (ours, theirs):
        connection.call("FUNCTION", "LOAD", LIBRARY.format("other"))
        with pytest.raises(ReplyError, match="already exists"):
            connection.call("FUNCTION", "RESTORE", both)
        for policy, count in (("REPLACE", 3), ("FLUSH", 2)):
            connection.call("FUNCTION", "RESTORE", both, policy)
            assert len(connection.call("FUNCTION", "LIST")) == count
        assert run(connection, *commands("FCALL ours 0; FCALL theirs 0")) == [b"ours", b"theirs"]


OPTIONS = f"""
    RESTORE k 0 @; RESTORE k 0 @; RESTORE k x @; RESTORE k 0 bad; RESTORE new 0 bad; EXISTS new;
    RESTORE k -1 @ REPLACE; RESTORE k x @ REPLACE; RESTORE k 0 @ x; RESTORE k 0 bad REPLACE; TYPE k;
    RESTORE k {FUTURE_MS} @ ABSTTL REPLACE; PEXPIRETIME k; RESTORE k 0 @ REPLACE ABSTTL; PTTL k;
    RESTORE k {HOUR_MS} @ REPLACE; PEXPIRE k {HOUR_MS // 2} GT; PEXPIRE k {2 * HOUR_MS} GT;
    RESTORE k 1 @ REPLACE ABSTTL; EXISTS k; RESTORE k 1 @ ABSTTL; DBSIZE; DUMP k;
    RESTORE k 0 @ IDLETIME -1; RESTORE k 0 @ FREQ 256; RESTORE k 0 @ FREQ 1 IDLETIME 1;
    RESTORE k 0 @ FREQ; RESTORE k 0 @ IDLETIME 5; RESTORE k 0 @ FREQ 255 REPLACE;
    MULTI; RESTORE a 0 @; RESTORE a 0 @; RESTORE b 0 bad; TYPE a; EXEC;
    EVAL return(redis.call('RESTORE','c',0,redis.call('DUMP','a'))) 0; TYPE c; FLUSHALL"""


@pytest.mark.parametrize("server", [REDIS_7])
def test_options(ours, theirs):
    for name in ("string 0", "short list", "TTLs on short fields"):
        payload = create(theirs, VALUES[name])
        theirs.call("DEL", "k")
        for command in commands(OPTIONS):
            request = [payload if word == "@" else word for word in command]
            assert str(ours.pipeline(request)) == str(theirs.pipeline(request)), (name, command)


def test_fields_that_expired_since_the_dump_are_missing(ours):
    def expiring_payload(fields):
        # No time passes within a transaction, so the field is still in the payload.
        expire = commands("MULTI; HPEXPIRE k 50 FIELDS 1 a; HLEN k; DUMP k; EXEC")
        _, count, payload = run(ours, ["DEL", "k"], *a_hash(fields), *expire)[-1]
        assert count == len(fields)
        return payload

    payloads = [expiring_payload(fields) for fields in (["a", "b"], ["a"])]
    wait_for("the expiry", lambda: ours.call("EXISTS", "k") == 0)
    run(ours, ["RESTORE", "some", 0, payloads[0]], ["RESTORE", "all", 0, payloads[1]])
    assert run(ours, *commands("HKEYS some; HLEN some; HLEN all; DUMP all")) == [[b"b"], 1, 0, None]
    wait_for("the empty hash to be deleted", lambda: ours.call("KEYS", "*") == [b"some"])


def test_restore_wakes_a_blocked_client(ours, shared_node):
    payload = create(ours, [["RPUSH", "k", "job"]])
    with block(shared_node, "BLPOP queue 0") as blocked:
        ours.call("RESTORE", "queue", 0, payload)
        assert blocked.read() == [b"queue", b"job"]


def memory(node):
    return node.info()["used_memory_dataset"]


MEMBERS = b"".join(string(member.encode()) for member in MANY)
INVALID = {
    "no body": b"",
    "unknown type": b"\x63" + string(b"v"),
    "module type": b"\x07" + string(b"v"),
    "library": b"\xf5" + string(LIBRARY.format("f").encode()),
    **{f"no elements in type {tag}": bytes([tag, 0]) for tag in (1, 2, 4, 5, 18)},
    "huge count": b"\2" + length(2**64 - 1) + MEMBERS,
    "huge length": b"\0" + length(2**63) + b"v",
    "huge expanded length": b"\0\xc3" + length(2) + length(2**40) + b"\0v",
    "string above the size limit": b"\0" + compressed(b"v", VALUE_LIMIT + MIB),
    "copy from before the start": b"\0\xc3\2\3\x20\5",
    "repeated member": b"\2" + length(601) + MEMBERS + string(MANY[0].encode()),
    "repeated field": b"\4\2" + string(b"f") * 4,
    "empty zipmap": b"\x09" + zipmap({}),
    "zipmap with a repeated field": b"\x09" + string(b"\2" + b"\1f\1\0v" * 2 + b"\xff"),
    "zipmap with a huge length": b"\x09" + string(b"\1\1f\xfe\xff\xff\xff\xff\1v\xff"),
    "repeated scored member": b"\5\2" + (string(b"m") + bytes(8)) * 2,
    "NaN score": b"\5\1" + string(b"m") + struct.pack("<d", float("nan")),
}


def test_invalid_payload_has_no_effect(node):
    node.call("SET", "k", "kept")
    before = memory(node)
    payloads = {name: seal(body) for name, body in INVALID.items()}
    payloads |= {"empty": b"", "wrong checksum": seal(b"\0" + string(b"v"))[:-1] + b"x"}
    replies = node.pipeline(*(["RESTORE", "k", 0, data, "REPLACE"] for data in payloads.values()))
    for name, reply in zip(payloads, replies, strict=True):
        assert re.match("ERR .*(data format|checksum|type|64 MiB)", str(reply)), (name, reply)
    assert node.call("GET", "k") == b"kept"
    wait_for("the memory to be freed", lambda: memory(node) == before)


@pytest.mark.parametrize(
    ("server", "attempts"),
    [(REDIS_7, 5), *(pytest.param(server, 100, marks=pytest.mark.slow) for server in SERVERS)],
)
def test_truncated_and_corrupt_payloads(node, theirs, server, attempts):
    """A changed byte may give another valid value, which must then be fully usable."""
    rng, before, connection = random.Random(attempts), memory(node), node.connect()
    for name, value in values_of(server).items():
        if re.match("string|long|many", name) or len(value) > 200:
            continue
        body, version = unseal(create(theirs, value))
        cuts = [seal(body[: rng.randrange(1, len(body))], version) for _ in range(attempts // 5)]
        for reply in connection.pipeline(*(["RESTORE", "k", 0, cut] for cut in cuts)):
            assert str(reply).startswith("ERR Bad data format"), name
        for _ in range(attempts if len(body) < 5 * KIB else 0):
            changed = bytearray(body)
            changed[rng.randrange(len(body))] ^= rng.choice([1, 2, 0x40, 0x80, 0xFF])
            payload = seal(bytes(changed), version)
            reply, again = connection.pipeline(["RESTORE", "k", 0, payload], ["DUMP", "k"])
            if reply != "OK":
                assert (reply.code, again) == ("ERR", None), payload
            elif again:
                found = contents(connection)
                assert connection.pipeline(["RESTORE", "k", 0, again, "REPLACE"]) == ["OK"], payload
                assert contents(connection) == found, payload
                connection.call("DEL", "k")
    wait_for("the memory to be freed", lambda: memory(node) == before)
    node.kill()
    node.start()
    node.wait_healthy()
    wait_for("an empty store after the replay", lambda: memory(node) == before)


@pytest.mark.parametrize("server", [REDIS_7])
@pytest.mark.parametrize("kind", [pytest.param("list", marks=pytest.mark.slow), "stream"])
def test_payload_that_expands_beyond_the_memory_limit(new_node, theirs, kind):
    node = new_node(LIMITED)
    if kind == "list":
        payload = seal(b"\1" + length(400) + compressed(b"v", MIB) * 400)
    else:
        # A node of the stream stores a field's name once for all of its entries.
        theirs.call("CONFIG", "SET", "stream-node-max-bytes", 0, "stream-node-max-entries", 0)
        script = "for i = 1, 400 do redis.call('XADD', 'k', i, ARGV[1], 1) end"
        payload = create(theirs, [["EVAL", script, 0, "f" * MIB]])
    before = memory(node)
    with pytest.raises(ReplyError, match=r"^OOM"):
        node.call("RESTORE", "k", 0, payload)
    check_peaks({kind: peak_bytes(node)}, documented_bound(LIMIT) + 2 * REPLY_LIMIT)
    wait_for("the memory to be freed", lambda: memory(node) == before)
    assert run(node, ["DBSIZE"], ["RESTORE", "k", 0, seal(b"\0" + string(b"v"))]) == [0, "OK"]


def test_payload_that_fits_under_the_memory_limit_is_accepted(new_node):
    node = new_node(LIMITED)
    items = [random.Random(number).randbytes(10 * KIB) for number in range(100)]
    payload = create(node, [["RPUSH", "k", *items]])
    assert node.call("RESTORE", "copy", 0, payload) == "OK"
    assert node.call("LRANGE", "copy", 0, -1) == items

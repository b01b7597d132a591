"""`rkv-cli import FILE` reads the oldest and newest encodings, and names what it cannot read."""

import struct

import pytest
from keyspace import FUTURE_MS, dump, pairs, run
from payloads import compressed, first_stream_format, length, listpack, string, zipmap
from reference import REDIS_7, REDIS_8, VALKEY, start_reference
from test_dump import BOUNDARY_SIZES, boundary_values, commands, pack_long_values
from test_rdb_files import EXPIRES_MS, EXPIRES_S, SELECT, load, rdb, record, save
from transfer import assert_equal, cli


@pytest.fixture
def file(tmp_path):
    return tmp_path / "dump.rdb"


def key(tag, name, value):
    return bytes([tag]) + string(name) + value


def ziplist(*items):
    """Integers take 24 bits, and strings have a length of 32 bits, which is big-endian."""
    body, previous = b"", b""
    for item in items:
        size = len(previous)
        previous = bytes([size]) if size < 254 else b"\xfe" + size.to_bytes(4, "little")
        if isinstance(item, int):
            previous += b"\xf0" + item.to_bytes(3, "little", signed=True)
        else:
            previous += b"\x80" + len(item).to_bytes(4, "big") + item
        body += previous
    header = struct.pack("<IIH", len(body) + 11, len(body) + 10 - len(previous), len(items))
    return string(header + body + b"\xff")


SCORES = string(b"a") + b"\x031.5" + string(b"b") + b"\xfe" + string(b"c") + b"\xff"
OLD_RECORDS = [
    SELECT + length(0),
    record(b"string"),
    b"\0" + b"\xc0\x85" + b"\xc2\0\0\0\x80",
    key(0, b"compressed", compressed(b"ab", 1000)),
    EXPIRES_S + (2**31 - 1).to_bytes(4, "little") + record(b"seconds"),
    EXPIRES_S + (1000).to_bytes(4, "little") + record(b"expired"),
    EXPIRES_MS + FUTURE_MS.to_bytes(8, "little") + key(9, b"timed", zipmap({b"f": b"v"})),
    key(1, b"list", length(2) + string(b"a") * 2),
    key(2, b"set", length(2) + string(b"a") + b"\xc1\xff\x7f"),
    key(3, b"zset", length(3) + SCORES),
    key(4, b"hash", length(1) + string(b"f") + string(b"v")),
    key(9, b"lengths", zipmap({b"f" * size: b"v" * size for size in (0, 252, 253, 254, 70_000)})),
    key(9, b"unused bytes", zipmap({b"a": b"1", b"b": b""}, unused=3)),
    *(
        key(9, b"%d fields" % count, zipmap({b"%d" % n: b"v" for n in range(count)}))
        for count in (253, 254, 300)
    ),
    SELECT + length(9),
    key(10, b"ziplist", ziplist(-1, b"x" * 20_000, -(2**23), 2**23 - 1)),
    key(11, b"intset", string(struct.pack("<IIhh", 2, 2, -5, 7))),
    key(12, b"scores", ziplist(b"a", b"1.1000000000000001", b"b", 5, b"c", b"inf")),
    key(13, b"fields", ziplist(b"f", -7)),
    # Redis skips a collection without elements.
    key(1, b"empty list", length(0)),
    key(13, b"empty hash", ziplist()),
]
CANDIDATE_FIELDS = length(FUTURE_MS) + string(b"a") * 2 + length(0) + string(b"b") * 2
CANDIDATE_RECORDS = [
    key(22, b"table", length(2) + CANDIDATE_FIELDS),
    key(23, b"packed", listpack(b"a", b"1", FUTURE_MS, b"b", b"2", 0)),
]


@pytest.mark.parametrize(
    "version", [3, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2, 4))]
)
def test_old_versions_import_as_redis_loads_them(new_cluster, node, file, version):
    file.write_bytes(rdb(*OLD_RECORDS, version=version))
    assert "has no checksum" in cli(node, "import", file)
    assert_equal(load(new_cluster, file.read_bytes()), node)
    assert len(dump(node)) == 18


@pytest.mark.slow
def test_field_ttls_of_the_redis_7_4_release_candidates(new_cluster, node, file):
    file.write_bytes(rdb(*CANDIDATE_RECORDS, version=12))
    cli(node, "import", file)
    assert_equal(load(new_cluster, file.read_bytes()), node)
    for name in ("table", "packed"):
        assert node.call("HPEXPIRETIME", name, "FIELDS", 2, "a", "b") == [FUTURE_MS, -1]


@pytest.mark.slow
def test_first_stream_format_gets_the_counters_that_redis_derives(new_cluster, node, file):
    groups = (string(b"%d" % last) + bytes([last, 0, 0, 0]) for last in range(8))
    groups = length(8) + b"".join(groups)
    streams = {b"full": first_stream_format(3), b"empty": bytes([0, 0, 6, 0])}
    file.write_bytes(rdb(*(key(15, name, value + groups) for name, value in streams.items())))
    cli(node, "import", file)
    redis = load(new_cluster, file.read_bytes())
    assert dump(node) == dump(redis)
    read = [pairs(group)[b"entries-read"] for group in node.call("XINFO", "GROUPS", "full")]
    assert read == [0, 0, 1, None, None, None, 3, None]


@pytest.mark.slow
def test_stream_with_a_wrong_count_keeps_its_entries(node, file):
    file.write_bytes(rdb(key(15, b"s", first_stream_format(5) + length(0))))
    cli(node, "import", file)
    assert node.call("XRANGE", "s", "-", "+") == [[b"%d-0" % ms, [b"f", b"v"]] for ms in (2, 4, 6)]


def test_key_whose_command_fails_does_not_count_as_copied(node, file):
    same_group_twice = length(2) + (string(b"group") + bytes(4)) * 2
    file.write_bytes(rdb(key(15, b"s", first_stream_format(3) + same_group_twice), record(b"a")))
    output = cli(node, "import", file, code=1)
    assert 'key "s"' in output and "copied: 1, problems: 1" in output


@pytest.mark.parametrize("size", BOUNDARY_SIZES)
@pytest.mark.parametrize(
    "server", [REDIS_8, *(pytest.param(it, marks=pytest.mark.slow) for it in (REDIS_7, VALKEY))]
)
def test_both_forms_of_listpack_lengths(new_cluster, node, file, server, size):
    source = start_reference(new_cluster(0), server)
    pack_long_values(source)
    for name, value in boundary_values(size).items():
        run(source, *value, ["RENAME", "k", name])
    assert "copied: 6, problems: 0" in cli(node, "import", save(source, file))
    assert_equal(source, node)


def test_arrays_are_named_and_the_other_keys_are_imported(new_cluster, node, file):
    source = start_reference(new_cluster(0), REDIS_8)
    arrays = f"""
        ARSET dense 0 short -5 1.5 {"long" * 99}; ARSET sparse {2**62} x; PEXPIRE sparse 900000;
        ARINSERT cursor a b; ARRING ring 2 a b c"""
    run(source, *commands(arrays), *(["SET", number, "v"] for number in range(20)))
    output = cli(node, "import", save(source, file), code=1)
    for name in ("dense", "sparse", "cursor", "ring"):
        assert f'db 0 key "{name}": not copied: the type array is not supported' in output
        source.call("DEL", name)
    assert "copied: 20, problems: 4" in output
    assert_equal(source, node)


# Two classes, each with an ID, values and an end mark.
METADATA = b"\xf3\2" + b"abcd\2\5\0" + b"efgh\5" + string(b"text") + b"\4" + bytes(8) + b"\0"
SLOT_IMPORT = b"\xf3" + string(b"0" * 40) + length(2) + bytes([0, 5, 9]) + length(16383)
SLOT_PROPERTY = b"\xfa" + string(b"slot-info") + string(b"5,1,0")
# The version, what precedes the key `a`, the exit code and the message.
NEWER_RECORDS = {
    "metadata": (13, METADATA, 1, 'key "a": copied without the metadata'),
    "slot import": (80, SLOT_IMPORT, 1, "receiving slots"),
    "Redis slot": (12, b"\xf4\5\1\0", 0, "only one shard"),
    "Valkey slot": (80, SLOT_PROPERTY, 0, "only one shard"),
}


def test_newer_records_are_reported_and_keep_the_keys(node, file):
    expiry = EXPIRES_MS + FUTURE_MS.to_bytes(8, "little")
    for name, (version, prefix, code, text) in NEWER_RECORDS.items():
        prefix = expiry + prefix if name == "metadata" else prefix + expiry
        file.write_bytes(rdb(prefix, record(b"a"), record(b"b"), version=version))
        if "shard" in text:
            assert text in cli(node, "import", file, code=1), name
        output = cli(node, "import", file, "--merge", code=code)
        assert f"copied: 2, problems: {code}" in output and (text in output or not code), name
        assert run(node, *commands("PEXPIRETIME a; PTTL b; DEL a b")) == [FUTURE_MS, -1, 2], name


# The version, the tag and value of the key `bad`, and the message.
UNREADABLE = {
    "future type": (14, 99, string(b"v"), "unknown type 99"),
    "module of Redis 4.0 RC": (8, 6, string(b"v"), "unknown type 6"),
    "Redis's hash in Valkey": (80, 23, listpack(b"f", b"v", b"0"), "unknown type 23"),
    "Redis's array in Valkey": (80, 28, b"\0\0", "unknown type 28"),
    "empty ziplist string": (9, 14, length(1) + string(b""), "damaged"),
    "zipmap without an end": (3, 9, string(b"\1\1f\1\0v"), "damaged"),
    "zipmap without a value": (3, 9, string(b"\xfe\1f\xff"), "damaged"),
    "zipmap with a wrong count": (3, 9, string(b"\2\1f\1\0v\xff"), "damaged"),
    "zipmap with an early end": (
        3,
        9,
        string(b"\xfe\1f\1\0v\xff" + bytes(300) + b"\xff"),
        "damaged",
    ),
    "zipmap with too many unused bytes": (3, 9, string(b"\1\1f\1\5v\xff"), "damaged"),
    "zipmap with a huge length": (3, 9, string(b"\1\1f\xfe\xff\xff\xff\xff\1v\xff"), "damaged"),
    "NaN score": (3, 3, length(1) + string(b"m") + b"\xfd", "damaged"),
}


def test_unreadable_key_is_named_and_nothing_is_written(node, file):
    for name, (version, tag, value, text) in UNREADABLE.items():
        records = (record(b"a"), SELECT + length(3), key(tag, b"bad", value), record(b"z"))
        file.write_bytes(rdb(*records, version=version))
        output = cli(node, "import", file, code=1)
        assert 'db 3 key "bad": at offset' in output and text in output, (name, output)
        assert "nothing was written" in output
    assert dump(node) == {}

"""`rkv-cli import FILE` when the input is more, or less, than one RDB file."""

import bz2
import gzip
import io
import lzma
import os
import re
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest
from harness import TIMEOUT_S, encode, wait_for
from keyspace import dump, populate, run
from payloads import length, string, with_checksum
from reference import REDIS_7, REDIS_8, VALKEY, start_reference
from test_rdb_files import SELECT, rdb, record
from transfer import assert_equal, cli


def checked(*records):
    return with_checksum(rdb(*records)[:-8])


def a_property(name, value):
    return b"\xfa" + string(name) + string(value)


def tar(data):
    out, member = io.BytesIO(), tarfile.TarInfo("dump.rdb")
    member.size = len(data)
    with tarfile.open(fileobj=out, mode="w") as archive:
        archive.addfile(member, io.BytesIO(data))
    return out.getvalue()


def a_zip(data):
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        archive.writestr("dump.rdb", data)
    return out.getvalue()


def flipped(data, at):
    changed = bytearray(data)
    changed[at] ^= 0x55
    return bytes(changed)


KEYS = record(b"a", b"1") + record(b"b", b"2")
FILE, UNCHECKED, OLD = checked(KEYS), rdb(KEYS), rdb(KEYS, version=3)
PREAMBLE = checked(a_property(b"aof-preamble", b"1"), KEYS)
BASE = checked(a_property(b"aof-base", b"1"), KEYS)
COMMANDS = encode(["SELECT", 0], ["SET", "a", "newer"])
MARK = b"0123456789abcdef0123456789abcdef01234567"
GZIP = gzip.compress(FILE)
A_LIST = b"\1" + string(b"list") + length(1) + string(b"item")

# Each input, and its warning.
ACCEPTED = {
    "plain": (FILE, None),
    "not an AOF": (checked(a_property(b"aof-base", b"0"), KEYS), None),
    "end mark": (FILE + MARK, None),
    "end mark and newlines": (FILE + MARK + b"\n" * 1000, None),
    "newline": (FILE + b"\r\n", None),
    "padded to a block": (FILE + bytes(20_000), None),
    "gzip": (GZIP, None),
    "gzip in two members": (gzip.compress(FILE[:3]) + gzip.compress(FILE[3:]), None),
    "gzip with an end mark": (gzip.compress(FILE + MARK), None),
    "unknown bytes": (FILE + b"Transfer finished", "17 unknown bytes"),
    "disabled checksum": (UNCHECKED, "no checksum"),
    "old version with an end mark": (OLD + MARK, "no checksum"),
}
# Each input, and its error.
REFUSED = {
    "preamble and commands": (PREAMBLE + COMMANDS, "AOF"),
    "preamble and part of a command": (PREAMBLE + b"*", "AOF"),
    "preamble and damaged commands": (PREAMBLE + b"?" * 600 + COMMANDS, "AOF"),
    "base and later writes": (BASE + b"#TS:1700000000\r\n" + COMMANDS, "AOF"),
    "file and commands": (FILE + COMMANDS, "AOF"),
    "disabled checksum and commands": (UNCHECKED + COMMANDS, "AOF"),
    "commands after padding": (FILE + bytes(20_000) + COMMANDS, "AOF"),
    "replication stream": (FILE + MARK + COMMANDS, "AOF"),
    "plain AOF": (COMMANDS, "AOF"),
    "plain AOF with timestamps": (b"#TS:1700000000\r\n" + COMMANDS, "AOF"),
    "gzip of a preamble and commands": (gzip.compress(PREAMBLE + COMMANDS), "AOF"),
    "gzip of a plain AOF": (gzip.compress(COMMANDS), "AOF"),
    "two files": (FILE + FILE, "second file"),
    "two old files": (OLD + OLD, "second file"),
    "two files with end marks": ((FILE + MARK) * 2, "second file"),
    "two files and a size": (FILE + b"$99\r\n" + rdb(version=80), "second file"),
    "two gzip files": (GZIP + GZIP, "second file"),
    "file and gzip file": (FILE + GZIP, "second file"),
    "repeated key": (checked(A_LIST, KEYS, A_LIST), 'key "list": the file has it twice'),
    "old version with a false end": (rdb(KEYS, b"\xff", KEYS[1:], version=3), "probably damaged"),
    "wrong version": (FILE.replace(b"0009", b"0001"), "probably damaged"),
    "old version without its end": (OLD[:-1], "truncated"),
    "disabled checksum, truncated": (UNCHECKED[:-1], "truncated"),
    "zeros in place of the end": (FILE[:-9] + bytes(4096), "truncated"),
    "empty": (b"", "is empty"),
    "error page": (b"<?xml version='1.0'?><Error>AccessDenied</Error>", "not an RDB file"),
    "gzip of nothing": (gzip.compress(b""), "is empty"),
    "gzip of a truncated file": (gzip.compress(FILE[:-3]), "truncated"),
    **{f"gzip cut at {at}": (GZIP[:at], "damaged gzip") for at in (2, 10, 25, -8, -1)},
    **{f"gzip changed at {at}": (flipped(GZIP, at), "damaged gzip") for at in (2, 20, -6, -1)},
    "gzip and other bytes": (GZIP + COMMANDS, "damaged gzip"),
    "gzip twice": (gzip.compress(GZIP), "is compressed with gzip; decompress it first"),
    "bzip2": (bz2.compress(FILE), "is compressed with bzip2; decompress it first"),
    "xz": (lzma.compress(FILE, preset=0), "is compressed with xz; decompress it first"),
    "zstd": (b"\x28\xb5\x2f\xfd" + FILE, "is compressed with zstd; decompress it first"),
    "lz4": (b"\x04\x22\x4d\x18" + FILE, "is compressed with lz4; decompress it first"),
    "zip": (a_zip(FILE), "is a zip archive; extract"),
    "tar": (tar(FILE), "is a tar archive; extract"),
    "tar.gz": (gzip.compress(tar(FILE)), "is a tar archive; extract"),
}


@pytest.fixture(params=["file", "stdin"])
def run_import(request, node, tmp_path):
    def run_with(data, *flags, code=0):
        if request.param == "stdin":
            return cli(node, "import", "-", *flags, stdin=data, code=code)
        (tmp_path / "input").write_bytes(data)
        return cli(node, "import", tmp_path / "input", *flags, code=code)

    return run_with


def test_complete_file_is_imported(node, run_import):
    for name, (data, warning) in ACCEPTED.items():
        print(name)
        output = run_import(data)
        assert "copied: 2, problems: 0" in output
        assert warning in output if warning else "warning" not in output
        assert run(node, ["MGET", "a", "b"], ["DEL", "a", "b"]) == [[b"1", b"2"], 2]


def test_any_other_input_is_refused_before_the_first_write(node, run_import):
    node.call("SET", "other", "kept")
    revision = node.info()["raft_revision"]
    for name, (data, error) in REFUSED.items():
        print(name)
        output = run_import(data, "--replace", "--prune", code=1)
        assert error in output and "nothing was written" in output
    assert node.info()["raft_revision"] == revision


def test_unknown_bytes_need_a_verified_checksum(node, run_import):
    output = run_import(UNCHECKED + b"done", code=1)
    assert "head -c" in output and node.call("DBSIZE") == 0


def test_base_of_an_aof_alone_is_imported_with_a_problem(node, run_import):
    for data in (BASE, PREAMBLE):
        output = run_import(data, code=1)
        assert "only the base" in output and "copied: 2, problems: 1" in output
        assert node.call("DEL", "a", "b") == 2


@pytest.mark.parametrize(
    ("later", "code", "keys"),
    [([b""], 0, 2), ([COMMANDS], 1, 0), ([b"", COMMANDS], 1, 0), ([None], 1, None)],
    ids=["empty", "commands", "commands in the second", "missing"],
)
def test_base_of_an_aof_is_complete_only_if_its_later_files_are_empty(
    node, tmp_path, later, code, keys
):
    (base := tmp_path / "x.aof.1.base.rdb").write_bytes(BASE)
    manifest = f"file {base.name} seq 1 type b\n"
    for number, data in enumerate(later, 1):
        manifest += f"file x.aof.{number}.incr.aof seq {number} type i\n"
        if data is not None:
            (tmp_path / f"x.aof.{number}.incr.aof").write_bytes(data)
    (tmp_path / "x.aof.manifest").write_text(manifest)
    assert ("AOF" in cli(node, "import", base, code=code)) == bool(code)
    assert keys in (None, node.call("DBSIZE"))


def test_same_name_in_two_databases_is_not_a_repeated_key(node, tmp_path):
    (tmp_path / "dump.rdb").write_bytes(checked(A_LIST, SELECT + length(1), A_LIST))
    assert "copied: 2, problems: 0" in cli(node, "import", tmp_path / "dump.rdb")


def test_parts_of_an_aof_are_recognized_by_their_names(node, tmp_path):
    base, later = tmp_path / "x.aof.1.base.rdb", tmp_path / "x.aof.1.incr.aof"
    base.write_bytes(FILE)
    later.write_bytes(COMMANDS)
    output = cli(node, "import", base, code=1)
    assert "the base of an append-only file" in output and node.call("DBSIZE") == 0
    # Converting this file alone would lose the base.
    output = cli(node, "import", later, code=1)
    assert "appendonlydir" in output and "redis-server" not in output
    assert "is a directory" in cli(node, "import", tmp_path, code=1)


@pytest.mark.slow
def test_unusable_temporary_directory_is_named(node, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    assert f"TMPDIR ({tmp_path}/missing)" in cli(node, "import", "-", stdin=FILE, code=1)


def write_aof(new_cluster, server, preamble):
    """Return the server and its AOF's directory. The base lacks the last writes."""
    owner = new_cluster(0)
    options = ["--appendonly", "yes", "--appendfsync", "always", "--appendfilename", "my.aof"]
    options += ["--aof-use-rdb-preamble", preamble, "--appenddirname", "the owner's log"]
    source = start_reference(owner, server, *options)
    populate(source)
    source.call("BGREWRITEAOF")
    directory = owner.root / "the owner's log"
    wait_for("the rewrite", lambda: not list(directory.glob("my.aof.1.*")))
    run(source, ["SET", "later", 1], ["DEL", "list"])
    return source, directory


def follow_instructions(owner, server, output):
    """Run the commands in an error message, and return the file that they produce."""
    start, stop = re.findall(r"(?:^  .*\n)+", output, re.MULTILINE)
    binary = Path(os.environ[server])
    client = binary.with_name(binary.name.replace("server", "cli"))
    start = start.replace("redis-server", f"exec {binary}")
    log = owner.root / "conversion.log"
    with log.open("wb") as out:
        process = subprocess.Popen(start, shell=True, cwd=owner.root, stdout=out, stderr=out)
    owner.callback(process.kill)
    wait_for("the server", lambda: "ready to accept" in log.read_text().lower())
    subprocess.check_call(stop.replace("redis-cli", str(client)), shell=True, cwd=owner.root)
    assert process.wait(TIMEOUT_S) == 0
    return owner.root / "aof-copy/dump.rdb"


@pytest.mark.parametrize(
    ("server", "preamble"),
    [
        (REDIS_7, "yes"),
        pytest.param(REDIS_7, "no", marks=pytest.mark.slow),
        pytest.param(REDIS_8, "yes", marks=pytest.mark.slow),
        pytest.param(VALKEY, "yes", marks=pytest.mark.slow),
    ],
)
def test_instructions_convert_the_whole_aof(new_cluster, node, tmp_path, server, preamble):
    source, directory = write_aof(new_cluster, server, preamble)
    (base,), (later,) = directory.glob("*.base.*"), directory.glob("*.incr.aof")
    # Before Redis 7, both parts were in one file.
    single, packed = tmp_path / "appendonly.aof", tmp_path / "appendonly.aof.gz"
    single.write_bytes(base.read_bytes() + later.read_bytes())
    packed.write_bytes(gzip.compress(single.read_bytes()))
    for path in (directory, directory / "my.aof.manifest", base, later, single, packed):
        output = cli(node, "import", path, code=1)
        assert dump(node) == {}
        converted = follow_instructions(new_cluster(0), server, output)
        cli(node, "import", converted, "--replace", "--prune")
        assert_equal(source, node)
        node.call("FLUSHALL")

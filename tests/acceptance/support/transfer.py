"""Helpers for the tests of imports, exports and backups."""

import socket
import subprocess
import threading
import time
from contextlib import contextmanager, suppress

from harness import BIN, HOST, KIB, TIMEOUT_S, ReplyError, wait_for
from keyspace import pairs, run
from verdicts import with_patience

READ = {
    "string": ["GET"],
    "hash": ["HGETALL"],
    "list": ["LRANGE", 0, -1],
    "set": ["SMEMBERS"],
    "zset": ["ZRANGE", 0, -1, "WITHSCORES"],
    "stream": ["XRANGE", "-", "+"],
    "none": ["EXISTS"],
}
GROUP_FIELDS = (b"name", b"consumers", b"last-delivered-id")
# A TTL that outlasts a few steps of a test on a busy machine, and that the test can still wait for.
SAFE_TTL_MS = 10_000
# The pause between the batches of a load that runs while the test waits for something else.
LIGHT_LOAD_S = 0.02


def execute(program, *arguments, code=0, stdin=b""):
    """Run a program to its end, and check its exit code."""
    command = [BIN / program, *map(str, arguments)]
    result = subprocess.run(
        command, input=stdin, capture_output=True, timeout=TIMEOUT_S, check=False
    )
    assert result.returncode == code, text_of(result)
    return result


def text_of(result):
    return (result.stdout + result.stderr).decode(errors="replace")


def cli(node, *arguments, **options):
    """The stdout and stderr of rkv-cli."""
    return text_of(execute("rkv-cli", "-c", node.address, *with_patience(arguments), **options))


def slowly(probe):
    """Makes `wait_for` repeat a costly probe only four times a second."""
    return lambda: probe() or time.sleep(0.25)


class Relay:
    """Another address of a server, through which a test keeps in step with a tool.

    Before it passes on a client's bytes, it calls `hook` with that connection's total so far.
    """

    def __init__(self, owner, server, hook):
        listener = owner.enter_context(socket.create_server((HOST, 0)))
        owner.callback(listener.shutdown, socket.SHUT_RDWR)
        self.address = f"{HOST}:{listener.getsockname()[1]}"
        self._spawn(self._accept, owner, listener, server.port, hook)

    @staticmethod
    def _spawn(function, *arguments):
        threading.Thread(target=function, args=arguments, daemon=True).start()

    def _accept(self, owner, listener, port, hook):
        with suppress(OSError):
            while True:
                near = owner.enter_context(listener.accept()[0])
                far = owner.enter_context(socket.create_connection((HOST, port)))
                self._spawn(self._copy, near, far, hook)
                self._spawn(self._copy, far, near, lambda total: None)

    @staticmethod
    def _copy(source, sink, hook):
        total = 0
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(64 * KIB):
                hook(total := total + len(data))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


class Background:
    """An rkv-cli that runs until it is stopped or `owner` exits."""

    def __init__(self, owner, node, *arguments):
        self.log = owner.root / f"cli{len(list(owner.root.glob('cli*.log')))}.log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [BIN / "rkv-cli", "-c", node.address, *map(str, arguments)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        owner.callback(self.kill)

    @property
    def output(self):
        return self.log.read_text()

    def wait_until(self, what, probe, timeout_s=TIMEOUT_S):
        """Like `wait_for`, but fails at once if the process exits."""

        def check():
            assert self.process.poll() is None, self.output
            return probe()

        return wait_for(what, check, timeout_s)

    def expect(self, text, count=1, timeout_s=TIMEOUT_S):
        self.wait_until(repr(text), lambda: self.output.count(text) >= count, timeout_s)

    def wait(self, code=0):
        assert self.process.wait(TIMEOUT_S) == code, self.output

    def stop(self):
        self.process.terminate()
        self.wait()

    def kill(self):
        self.process.kill()
        self.process.wait()


class Load:
    """Pipelines `batch(number)` for 1, 2, ... and counts the batches that were acknowledged."""

    def __init__(self, server, batch, pause_s):
        self.connection, self.batch, self.pause_s = server.connect(), batch, pause_s
        self.acknowledged, self.failure, self.stopping = 0, None, threading.Event()

    def run(self):
        try:
            while not self.stopping.wait(self.pause_s):
                run(self.connection, *self.batch(self.acknowledged + 1))
                self.acknowledged += 1
        except (AssertionError, OSError) as failure:
            self.failure = failure

    def advance(self, batches=20):
        goal = self.acknowledged + batches
        wait_for("more writes", lambda: self.acknowledged >= goal or self.failure)
        assert not self.failure


@contextmanager
def writing(server, batch, pause_s=0.002):
    load = Load(server, batch, pause_s)
    thread = threading.Thread(target=load.run)
    thread.start()
    try:
        load.advance(1)
        yield load
    finally:
        load.stopping.set()
        thread.join()
    assert not load.failure


def stream_states(connection, keys):
    """Maps each stream to its last ID and its groups."""
    infos = run(connection, *(["XINFO", "STREAM", key] for key in keys))
    states = {
        key: (pairs(info)[b"last-generated-id"], []) for key, info in zip(keys, infos, strict=True)
    }
    lists = run(connection, *(["XINFO", "GROUPS", key] for key in keys))
    groups = [(key, pairs(it)) for key, found in zip(keys, lists, strict=True) for it in found]
    reads = (["XPENDING", key, group[b"name"], "-", "+", 1_000_000] for key, group in groups)
    for (key, group), rows in zip(groups, run(connection, *reads), strict=True):
        pending = [(entry, owner, count) for entry, owner, _, count in rows]
        states[key][1].append(([group[field] for field in GROUP_FIELDS], pending))
    return states


def hash_deadlines(connection, hashes):
    """Maps each key in `hashes` to the deadlines of those of its fields that have a TTL."""
    reads = (["HPEXPIRETIME", key, "FIELDS", len(it), *it] for key, it in hashes.items())
    return {
        key: {field: ms for field, ms in zip(hashes[key], times, strict=True) if ms != -1}
        for key, times in zip(hashes, run(connection, *reads), strict=True)
    }


def read_page(connection, keys, has_deadlines):
    kinds = run(connection, *(["TYPE", key] for key in keys))
    reads = ([READ[kind][0], key, *READ[kind][1:]] for key, kind in zip(keys, kinds, strict=True))
    values = run(connection, *reads)
    ttls = run(connection, *(["PEXPIRETIME" if has_deadlines else "PTTL", key] for key in keys))
    rows, page = list(zip(keys, kinds, values, ttls, strict=True)), {}
    hashes = {key: pairs(value) for key, kind, value, _ in rows if kind == "hash"}
    deadlines = has_deadlines and hash_deadlines(connection, hashes)
    streams = stream_states(connection, [key for key, kind, *_ in rows if kind == "stream"])
    for key, kind, value, ttl in rows:
        match kind:
            case "string" if value.startswith(b"HYLL"):
                # Redis's PFCOUNT caches its result in these bytes; raftkv's only reads.
                value = value[:8] + value[16:]
            case "hash":
                value = hashes[key], has_deadlines and deadlines[key]
            case "set":
                value = set(value)
            case "zset":
                value = [(member, float(score)) for member, score in pairs(value).items()]
            case "stream":
                value = value, streams[key]
        page[key] = kind, value, ttl if has_deadlines else ttl > 0
    return page


def libraries(connection):
    (reply,) = connection.pipeline(["FUNCTION", "LIST", "WITHCODE"])
    return set() if isinstance(reply, ReplyError) else {pairs(it)[b"library_code"] for it in reply}


def assert_equal(source, target):
    """Compare functions, keys, values and exact deadlines. Redis 6 cannot show a deadline."""
    has_deadlines = not str(source.info()["redis_version"]).startswith("6.")
    with source.connect() as theirs, target.connect() as ours:
        assert libraries(ours) == libraries(theirs)
        for database in range(16):
            for connection in (theirs, ours):
                connection.call("SELECT", database)
            cursor = None
            while cursor != b"0":
                cursor, keys = theirs.call("SCAN", cursor or 0, "COUNT", 500)
                copy, original = (read_page(it, keys, has_deadlines) for it in (ours, theirs))
                for key in keys:
                    assert copy[key] == original[key], (database, key, copy[key], original[key])
            assert ours.call("DBSIZE") == theirs.call("DBSIZE"), f"database {database}"

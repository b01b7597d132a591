"""A command aborts a WATCH exactly when it does on Redis. The cases are in watch_parity.txt."""

import pytest
from fixed_keys import load_scenarios, report, run_groups
from harness import ReplyError, encode
from reference import REFERENCES

GROWS = "the value grows although every write fails, and a new value has a new revision"
# Write commands without cases.
EXEMPT = {
    "only raftkv has them": "acquire cad cas kdel lease|attach lease|revoke txn xsetpending",
    "they change no key": """function|delete function|flush function|load function|restore
        lease|grant lease|keepalive proxy|open proxy|release proxy|settle session|close
        session|open""",
    "WATCH cannot name their keys": """etcd|compact etcd|delete etcd|grant etcd|keepalive etcd|revoke
        etcd|txn""",
}
# Cases that differ on purpose, with the reason.
DIFFERENT = {
    "PFCOUNT hll": "PFCOUNT is a read, and does not cache its estimate in the value",
    "SET none text PXAT 1": "the key never exists, so KWATCH has no change to report",
    "BITFIELD s OVERFLOW FAIL INCRBY u8 800 999": GROWS,
    "BITFIELD none OVERFLOW FAIL INCRBY u8 0 999": GROWS,
    "BITFIELD none OVERFLOW FAIL INCRBY u8 800 999": GROWS,
}
# The number of cases that run together. Each of their keys needs a connection.
BATCH = 100


def batches(cases):
    """A command on a whole database runs alone."""
    shared = [case for case in cases if case.topic != "databases"]
    yield from (shared[first : first + BATCH] for first in range(0, len(shared), BATCH))
    yield from ([case] for case in cases if case.topic == "databases")


class Server:
    def __init__(self, server):
        self.server, self.writer, self.watchers = server, server.connect(), []
        self.payload = self.writer.pipeline(["SET", "dumped", 1], ["DUMP", "dumped"])[1]

    def prepare(self, cases):
        setup = [command for case in cases for command in case.setup + case.commands[:-1]]
        replies = self.writer.pipeline(["FLUSHALL"], *setup)
        errors = [reply for reply in replies if isinstance(reply, ReplyError)]
        if any(command[-2:] == ["PX", "1"] for command in setup):
            # The keys that were set earlier expire before this one.
            self.writer.call("SET", "clock", 1, "PX", 2)
            while self.writer.call("EXISTS", "clock"):
                pass
        return errors

    def execute(self, cases):
        commands = (case.commands[-1] for case in cases)
        return self.writer.pipeline(
            *([self.payload if word == "$payload" else word for word in it] for it in commands)
        )

    def outcomes(self, cases):
        """For each case: whether its command failed, and the keys whose WATCH it aborted."""
        keys = [key for case in cases for key in case.keys]
        self.prepare(cases)
        self.watchers += [self.server.connect() for _ in keys[len(self.watchers) :]]
        watchers = dict(zip(keys, self.watchers, strict=False))
        for key, watcher in watchers.items():
            watcher.sendall(encode(["WATCH", key]))
        assert all(watcher.read() == "OK" for watcher in watchers.values())
        replies = self.execute(cases)
        for watcher in watchers.values():
            watcher.sendall(encode(["MULTI"], ["PING"], ["EXEC"]))
        aborted = {key for key, it in watchers.items() if [it.read() for _ in range(3)][2] is None}
        return [
            {
                "failed": isinstance(reply, ReplyError),
                "aborted": [key.partition(":")[2] for key in case.keys if key in aborted],
            }
            for case, reply in zip(cases, replies, strict=True)
        ]

    def changes(self, cases):
        """For each case: whether its command changed a value or a TTL."""
        reads = [
            [[name, key] for key in case.keys for name in ("DUMP", "PEXPIRETIME")] for case in cases
        ]
        assert self.prepare(cases) == []
        before = run_groups(self.writer, reads)
        self.execute(cases)
        return [old != new for old, new in zip(before, run_groups(self.writer, reads), strict=True)]


@pytest.mark.parametrize("server", REFERENCES)
def test_watch_aborts_when_it_does_on_the_reference(shared_node, references, server):
    ours, theirs = Server(shared_node), Server(references(server))
    differences = []
    for cases in batches(load_scenarios("watch_parity.txt", server)):
        for case, *results in zip(cases, ours.outcomes(cases), theirs.outcomes(cases), strict=True):
            if (results[0] != results[1]) != (case.text in DIFFERENT):
                differences.append(f"{case.text}: raftkv {results[0]}, {server} {results[1]}")
    report(differences)


def test_every_write_command_has_a_case_with_and_without_a_change(shared_node, references):
    listed = shared_node.call("COMMAND", "LIST", "FILTERBY", "ACLCAT", "write")
    names = {name.decode() for name in listed}
    exempt = set(" ".join(EXEMPT.values()).split())
    assert exempt <= names
    # Redis 8 tells which cases change something. It lacks Valkey's forms, so raftkv judges those.
    reference = Server(references("redis-8"))
    covered = set()
    for server in REFERENCES:
        for cases in batches(load_scenarios("watch_parity.txt", server)):
            judge = Server(shared_node) if server == "valkey" else reference
            for case, is_changed in zip(cases, judge.changes(cases), strict=True):
                words = [word.lower() for word in case.commands[-1]]
                covered |= {("|".join(words[:length]), is_changed) for length in (1, 2)}
    report(
        [
            f"{name} has no case {'with' if is_changed else 'without'} a change"
            for name in sorted(names - exempt)
            for is_changed in (True, False)
            if (name, is_changed) not in covered
        ]
    )

"""Every form of every write command passes through `--follow`."""

import itertools
import re

import pytest
from command_forms import forms, write_commands
from harness import ReplyError
from keyspace import FUTURE_MS, LIBRARY, run
from reference import REDIS_7, REDIS_8, VALKEY
from transfer import assert_equal, read_page

pytest_plugins = ["migration"]

# The commands that create a key of each group.
CONTENTS = {
    "string": "SET {0} 1",
    "bitmap": "SET {0} bits{0}",
    "hyperloglog": "PFADD {0} {0} b c",
    "list": "RPUSH {0} 3 a 1 b a {0}",
    "set": "SADD {0} a b c {0}",
    "sorted-set": "ZADD {0} 1 a 2 b 3 c 4 {0}",
    "geo": "GEOADD {0} 13.36 38.11 a 15.08 37.5 b 13.4 38.1 c 2.3 48.8 d",
    "hash": f"HSET {{0}} a 1 b 2; HPEXPIREAT {{0}} {FUTURE_MS + 5} FIELDS 1 a",
    "stream": "; ".join(f"XADD {{0}} {number} f v" for number in range(1, 9))
    + "; XGROUP CREATE {0} g 0; XREADGROUP GROUP g c COUNT 3 STREAMS {0} >; XDEL {0} 1"
    + "; XACK {0} g 3",
    "generic": "SADD {0} 3 1 2",
}
# Whether each key of a command exists, and with a TTL. The pattern repeats for further keys.
STATES = [[True], ["ttl"], [False], [True, False], [False, True]]
# raftkv has no arrays, modules or slots. MIGRATE reaches a replica as DEL.
OTHER_GROUPS = {"array", "module", "cluster"}
SKIPPED = {"migrate", "trimslots", "pfdebug"}
# They have no keys, and are tested one at a time.
GLOBAL = {"flushall", "flushdb", "swapdb"}


class Case:
    """One form of a command, on keys of its own."""

    def __init__(self, number, group, form, state, values):
        self.form, self.keys, self.setup, self.command = form, [], [], []
        states = itertools.cycle(state)
        for word in form:
            if word == "{key}":
                word = f"{number}:{len(self.keys)}"
                self.add_key(word, group, next(states))
            self.command.append(values.get(word, word))

    def add_key(self, key, group, state):
        self.keys.append(key)
        if state:
            self.setup += [line.format(key).split() for line in CONTENTS[group].split(";")]
        if state == "ttl":
            self.setup.append(["PEXPIREAT", key, FUTURE_MS + 9])


def contents(server, keys):
    with server.connect() as connection:
        pages = []
        for database in (0, 1):
            connection.call("SELECT", database)
            pages.append(read_page(connection, keys, True))
    return {key: [page[key] for page in pages] for key in keys}


def is_equal(case, ours, theirs):
    if ours == theirs:
        return True
    if "STOREDIST" in case.form and ours[0][0] == theirs[0][0] == "zset":
        # The two servers compute a distance with different libraries.
        (kind, members, deadline), *other_databases = theirs
        members = [(name, pytest.approx(score, rel=1e-14, abs=0)) for name, score in members]
        theirs = [(kind, members, deadline), *other_databases]
    return ours == theirs


def check_forms(migration, replica, name, group, all_forms, values):
    """Returns the number of cases, those listed as problems, and those applied wrongly."""
    source, cases = migration.source, []
    for form in all_forms:
        for state in STATES[: 3 if form.count("{key}") < 2 else None]:
            cases.append(Case(len(cases), group, form, state, values))
    weights = ["MSET", "w:1", 9, "w:2", 3, "w:3", 5]
    accepted, listed, wrong = 0, [], []
    for first in range(0, len(cases), 200):
        page, seen = cases[first : first + 200], len(migration.tool.output)
        run(source, ["FLUSHALL"], weights, *(line for case in page for line in case.setup))
        replies = source.pipeline(*(case.command for case in page))
        accepted += sum(not isinstance(reply, ReplyError) for reply in replies)
        keys = [key for case in page for key in case.keys]
        # This read deletes the keys that have expired. No stream command lets a key expire.
        theirs = None if group == "stream" else contents(source, keys)
        # A problem is printed after its group has been applied, and before the next one is.
        migration.catch_up()
        migration.catch_up()
        reported = set(re.findall(r'key "(\d+):', migration.tool.output[seen:]))
        ours = contents(migration.node, keys)
        if group == "stream":
            # A source does not send every new consumer and delivery count to its replicas.
            assert run(source, ["INCR", "replicated"], ["WAIT", 1, 0])[1] == 1
            theirs = contents(replica, keys)
        if not reported and not any("STOREDIST" in case.form for case in page):
            migration.command("--verify")
        for case in page:
            if case.keys[0].split(":")[0] in reported:
                listed.append(case.form)
            elif not all(is_equal(case, ours[key], theirs[key]) for key in case.keys):
                wrong.append((case.command, [(theirs[key], ours[key]) for key in case.keys]))
    assert accepted, f"the source accepted no form of {name}"
    return len(cases), listed, wrong


def check_global(migration, name, all_forms):
    source = migration.source
    for form in all_forms:
        libraries = [["FUNCTION", "LOAD", "REPLACE", LIBRARY.format(it)] for it in "ab"]
        run(source, ["FLUSHALL"], ["FUNCTION", "FLUSH"], libraries[1])
        payload = source.call("FUNCTION", "DUMP")
        run(
            source,
            ["FUNCTION", "FLUSH"],
            libraries[0],
            ["SET", "k", 0],
            ["COPY", "k", "c", "DB", 1],
        )
        operands = {
            "swapdb": lambda form: ["SWAPDB", 0, 1],
            "function|delete": lambda form: [*form[:-1], "a"],
            "function|load": lambda form: [*form[:-1], LIBRARY.format("c")],
        }
        form = operands.get(name, list)(form)
        source.call(*(payload if word == "{payload}" else word for word in form))
        migration.catch_up()
        assert_equal(source, migration.node)


@pytest.mark.slow
@pytest.mark.parametrize("server", [REDIS_7, REDIS_8, VALKEY])
@pytest.mark.sample(every=3)
def test_every_write_command_ends_equal(new_migration, node, server):
    # Small nodes let an approximate trim remove something from a short stream.
    migration = new_migration(node, server, "--stream-node-max-entries", "2")
    source = migration.source
    run(source, ["RPUSH", "list", 1, 2], ["SET", "one", 1])
    values = {"{payload}": source.call("DUMP", "list"), "{weights}:*": "w:*"}
    values["{digest}"] = node.pipeline(["SET", "one", 1], ["DIGEST", "one"])[1]
    migration.follow("--replace")
    replica = migration.start_replica("--stream-node-max-entries", "2")
    total, listed, wrong = 0, [], []
    for name, (group, arguments) in write_commands(source).items():
        if name in SKIPPED or group in OTHER_GROUPS:
            continue
        if name in GLOBAL or group == "scripting":
            check_global(migration, name, forms(name, arguments))
            continue
        group = group if group in CONTENTS else "generic"
        result = check_forms(migration, replica, name, group, forms(name, arguments), values)
        total, listed, wrong = total + result[0], listed + result[1], wrong + result[2]
    print(f"{total} cases, {len(listed)} listed as problems")
    assert not wrong, wrong[:3]
    assert not listed, listed[:3]


def test_approximate_trims_with_a_limit(new_migration, node):
    migration = new_migration(node, REDIS_7, "--stream-node-max-entries", "2")
    migration.follow()
    for key, trim in enumerate(
        ["MAXLEN ~ 3 LIMIT 4", "LIMIT 4 MINID ~ 8", "MAXLEN ~ 100 LIMIT 10"]
    ):
        run(migration.source, *(["XADD", key, number, "LIMIT", 1] for number in range(1, 20)))
        migration.source.call("XADD", key, *trim.split(), "*", "LIMIT", 1)
        migration.source.call("XTRIM", key, *trim.split())
    migration.finish()

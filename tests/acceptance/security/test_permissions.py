"""A permission means what it means in Redis.

Commands that both servers have are compared with the Redis 7.4 binary that REDIS_SERVER names.
raftkv's own commands and its HTTP routes are classified in OWN_COMMANDS and ROUTES.
"""

import http.client
import itertools
import json
import re
import shlex
from collections import defaultdict
from contextlib import closing
from typing import NamedTuple

import pytest
import redis
from harness import HOST, TIMEOUT_S, Cluster, ReplyError
from reference import start_reference

CATEGORIES = """
keyspace read write set sortedset list hash string bitmap hyperloglog geo stream pubsub admin fast
slow blocking dangerous connection transaction scripting
"""
COMMAND_RULES = [
    "+@all",
    "-@all",
    *(f"+@{category}" for category in CATEGORIES.split()),
    *(f"+@all -@{category}" for category in ("read", "write", "admin", "dangerous")),
]
EVERYTHING = "~* &*"
# The example user of docs/SECURITY.md.
EXAMPLE = "~app:* %R~config:* &app:* +@all -@dangerous +role"
USER = ("user", "password")
# Each way to run a command, with the permissions that the wrapper itself needs.
CONTEXTS = {"top level": "", "MULTI": "+multi +exec", "SESSION DO": "", "script": "+eval"}
CALL = "return redis.pcall(unpack(ARGV))"


class Spec(NamedTuple):
    """An entry of the reply to COMMAND."""

    name: str
    arity: int
    flags: list[str]
    first_key: int
    last_key: int
    key_step: int
    categories: list[str]
    is_container: bool

    def has_keys(self):
        return self.first_key or "movablekeys" in self.flags

    def example(self):
        """The first key is `a`, and the others are `b`."""
        words = self.name.split("|")
        length = abs(self.arity) + (self.key_step if self.last_key < 0 else 0)
        words += ["1"] * (length - len(words))
        if self.first_key:
            for at in range(self.first_key, self.last_key % length + 1, self.key_step):
                words[at] = "a" if at == self.first_key else "b"
        return " ".join(words)


def command_table(server):
    entries = [entry for parent in server.call("COMMAND") for entry in [parent, *parent[9]]]
    specs = [Spec(entry[0].decode(), *entry[1:7], bool(entry[9])) for entry in entries]
    assert {spec.name.encode() for spec in specs} == {*server.call("COMMAND", "LIST")}
    return {spec.name: spec for spec in specs}


def name_of(line, table):
    words = line.lower().split()
    return "|".join(words[:2] if table[words[0]].is_container else words[:1])


def lines_of(text):
    return [line.strip() for line in re.split("[;\n]", text) if line.strip()]


def set_user(server, rules):
    server.call("ACL", "SETUSER", USER[0], "reset", "on", f">{USER[1]}", *rules.split())


def dry_run(server, lines):
    """Whether USER may run each command."""
    replies = server.pipeline(*(("ACL", "DRYRUN", USER[0], *shlex.split(line)) for line in lines))
    assert [reply for reply in replies if isinstance(reply, ReplyError)] == []
    return {line: reply == "OK" for line, reply in zip(lines, replies, strict=True)}


def execute(node, rules, context, lines):
    """Run the commands as a user with these rules. Return each one's reply, or its first error."""
    commands = [shlex.split(line) for line in lines]
    set_user(node, "+@all")
    with node.connect(*USER) as client:
        match context:
            case "top level":
                groups = [[command] for command in commands]
            case "MULTI":
                groups = [[["MULTI"], command, ["EXEC"]] for command in commands]
            case "script":
                groups = [[["EVAL", CALL, 0, *command]] for command in commands]
            case "SESSION DO":
                sessions = client.pipeline(*[("SESSION", "OPEN")] * len(commands))
                groups = [
                    [["SESSION", "DO", session, 1, 1, *command]]
                    for session, command in zip(sessions, commands, strict=True)
                ]
        set_user(node, f"{rules} {CONTEXTS[context]}")
        replies = iter(client.pipeline(*itertools.chain(*groups)))
    results = {}
    for line, group in zip(lines, groups, strict=True):
        *before, last = itertools.islice(replies, len(group))
        if context == "MULTI" and isinstance(last, list):
            last = last[0] if last else None
        results[line] = next((reply for reply in before if isinstance(reply, ReplyError)), last)
    return results


def is_permitted(reply):
    return not (isinstance(reply, ReplyError) and re.search("NOPERM|no permissions", str(reply)))


class Mismatches(defaultdict):
    """Collects every wrong verdict of a test, so that one run reports all of them."""

    def __init__(self):
        super().__init__(list)

    def compare(self, case, rules, is_allowed, expected):
        if is_allowed != expected:
            self[f"{case}: wrongly {'allowed' if is_allowed else 'denied'}"].append(rules)

    def check(self):
        report = [f"{case} for {rules}" for case, rules in self.items()]
        if report:
            pytest.fail("\n".join(report), pytrace=False)


@pytest.fixture(scope="module")
def node(shared_node):
    return shared_node


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """A connection to Redis."""
    with Cluster(tmp_path_factory.mktemp("redis") / "cluster", 0) as owner:
        yield start_reference(owner, "REDIS_SERVER").connect()


# Commands that both servers have

# Commands that reach keys without naming them. Redis lets them ignore the user's key patterns.
# Each has the reason, key rules that allow it, and key rules that do not.
KEY_EXCEPTIONS = {
    "keys a*": ("lists key names", "%R~a*", "%W~* ~b*"),
    "scan 0 MATCH a*": ("lists key names", "%R~a*", "%W~* ~b*"),
    "scan 0": ("lists key names", "%R~*", "%W~* ~a*"),
    "randomkey": ("returns any key's name", "%R~*", "%W~* ~a*"),
    "client tracking ON BCAST": ("reports the names of changed keys", "%R~*", "%W~* ~a*"),
    "monitor": ("shows keys and values", "%R~*", "%W~* ~a*"),
    "slowlog get": ("shows keys and values", "%R~*", "%W~* ~a*"),
    "flushall": ("deletes every key", "%W~*", "%R~* ~a*"),
    "flushdb": ("deletes every key", "%W~*", "%R~* ~a*"),
    "swapdb 1 1": ("moves every key", "~*", "%R~* ~a*"),
    # Redis checks these only when they run, and then requires read access to all keys.
    "sort a BY b*": ("reads the keys of the pattern", "%R~a %R~b*", "~a %W~*"),
    "sort a GET b*": ("reads the keys of the pattern", "%R~a %R~b*", "~a %W~*"),
    "sort_ro a BY b*->f": ("reads the keys of the pattern", "%R~a %R~b*", "~a ~b"),
    "sort_ro a GET b*": ("reads the keys of the pattern", "%R~a %R~b*", "~a ~b"),
}
# Forms that cannot be derived from COMMAND, and options that may change the access to a key.
FORMS = """
blmpop 1 2 a b LEFT; bzmpop 1 2 a b MIN; lmpop 2 a b LEFT; zmpop 2 a b MIN
eval return 2 a b; eval return 0 a; evalsha 0 2 a b; eval_ro return 2 a b; evalsha_ro 0 2 a b
sintercard 2 a b; zintercard 2 a b; zdiff 2 a b; zinter 2 a b; zunion 2 a b
zdiffstore a 1 b; zinterstore a 1 b; zunionstore a 1 b; zunionstore a 2 a b
set a v; set a GET; set a v GET; set a v NX; set a v XX GET; set a v KEEPTTL
getex a; getex a PERSIST; copy a b; copy a b REPLACE; copy a b DB 1; zadd a 1 m; zadd a INCR 1 m
sort a; sort a STORE b; sort a STORE a STORE b; sort a BY nosort; sort a GET #; sort_ro a
xread STREAMS a b 0 0; xread BLOCK 1 STREAMS a 0; xreadgroup GROUP g c STREAMS a b > >
xreadgroup GROUP g c NOACK STREAMS a 0; xadd a * f v; xadd a MAXLEN 1 * f v
xclaim a g c 0 1; xclaim a g c 0 1 JUSTID; command getkeys GET a; client tracking ON
fcall f 2 a b; fcall f 0 a; fcall_ro f 2 a b; restore a 0 x; restore a 0 x REPLACE
georadius a 1 1 1 m; georadius a 1 1 1 m STORE b; georadius a 1 1 1 m STOREDIST b
georadiusbymember a m 1 m; georadiusbymember a STORE 1 m
georadiusbymember a m 1 m STORE b; georadiusbymember a m 1 m COUNT 1 STOREDIST b
"""
CHANNEL_FORMS = """
publish a m; publish b m; spublish a m; spublish b m; subscribe a; subscribe a b; ssubscribe a b
ssubscribe a; psubscribe a; psubscribe a*; psubscribe ab*; psubscribe *; unsubscribe b
punsubscribe *; sunsubscribe b; pubsub channels *; pubsub numsub b; pubsub shardnumsub b
"""


def shared_forms(node, reference):
    """Examples of every command that both servers have, with Redis's command table."""
    ours, theirs = command_table(node), command_table(reference)
    forms = [*lines_of(FORMS), *KEY_EXCEPTIONS]
    given = {name_of(line, theirs) for line in forms}
    for name, spec in theirs.items():
        # raftkv answers HELP for every container, but does not list it.
        if name.removesuffix("|help") in ours and name not in given and not spec.is_container:
            assert "movablekeys" not in spec.flags, f"add {name} to FORMS"
            forms.append(spec.example())
    assert len(forms) > 250
    return forms, theirs


def compare_dry_runs(node, reference, users, forms):
    mismatches = Mismatches()
    with node.connect() as admin:
        for rules in users:
            set_user(admin, rules)
            set_user(reference, rules)
            expected = dry_run(reference, forms)
            for line, is_allowed in dry_run(admin, forms).items():
                mismatches.compare(line, rules, is_allowed, expected[line])
    mismatches.check()


def test_categories_match_redis(node, reference):
    ours, theirs = command_table(node), command_table(reference)
    expected = {name: theirs[name].categories for name in ours.keys() & theirs.keys()}
    assert {name: ours[name].categories for name in expected} == expected
    names = CATEGORIES.encode().split()
    assert node.call("ACL", "CAT") == reference.call("ACL", "CAT") == names
    for category in CATEGORIES.split():
        members = {name.decode() for name in node.call("ACL", "CAT", category)}
        assert members == {name for name in ours if f"@{category}" in ours[name].categories}


def test_command_rules_match_redis(node, reference):
    forms = shared_forms(node, reference)[0]
    by_name = [
        "+client +config|get +get +select|1 +object|help",
        "+@all -client -config|help -get +client|id",
        "+@read -@string +strlen -xinfo +select|0",
        "+@all -migrate -client|help -@scripting +eval_ro",
    ]
    users = [f"{rules} {EVERYTHING}" for rules in COMMAND_RULES + by_name]
    compare_dry_runs(node, reference, users, forms)


def test_key_rules_match_redis(node, reference):
    forms = [line for line in shared_forms(node, reference)[0] if line not in KEY_EXCEPTIONS]
    first, second = (["", f"%R~{key}", f"%W~{key}", f"~{key}"] for key in "ab")
    mixes = [f"{a} {b}" for a in first for b in second]
    # In the last one, no single pattern gives both kinds of access.
    users = [f"+@all &* {keys}" for keys in [*mixes, "%R~*", "%W~*", "%R~* %W~[ab]"]]
    compare_dry_runs(node, reference, users, forms)


def test_selectors_match_redis(node, reference):
    forms = [line for line in shared_forms(node, reference)[0] if line not in KEY_EXCEPTIONS]
    users = [
        "(+@all ~* &*)",
        "+@all ~a (+@all ~b)",
        "+@read ~a (+@write ~b) (+@pubsub &a)",
        "+@all %R~* (+@all %W~*)",
        "~* &* (+@all) (+@hash +@geo ~a %R~b)",
        "(+@all ~* &*) clearselectors (+@string +config|get +select|1 ~a)",
    ]
    compare_dry_runs(node, reference, users, forms + lines_of(CHANNEL_FORMS))
    for rules in users:
        for server in (node, reference):
            set_user(server, rules)
        ours, theirs = (server.call("ACL", "GETUSER", USER[0]) for server in (node, reference))
        assert ours[-2:] == theirs[-2:] != [b"selectors", []]


def test_key_flags_match_redis(node, reference):
    forms, table = shared_forms(node, reference)
    forms = [line for line in forms if table[name_of(line, table)].has_keys()]
    # It writes a cached count only in Redis.
    forms.remove("pfcount a b")
    commands = [["COMMAND", "GETKEYSANDFLAGS", *line.split()] for line in forms]
    replies = zip(forms, node.pipeline(*commands), reference.pipeline(*commands), strict=True)
    different = [
        f"{line}: raftkv {ours}, Redis {theirs}"
        for line, ours, theirs in replies
        if str(ours) != str(theirs) and line not in KEY_EXCEPTIONS
    ]
    assert not different, "\n".join(different)


def test_channel_rules_match_redis(node, reference):
    users = [f"+@all {channels}" for channels in ("", "&a", "&a*", "&a &b", "&?", "&*", "~*")]
    compare_dry_runs(node, reference, users, lines_of(CHANNEL_FORMS))


def test_deliberate_differences_in_key_rules(node):
    mismatches = Mismatches()
    for line, (reason, *key_rules) in KEY_EXCEPTIONS.items():
        for keys, expected in zip(key_rules, (True, False), strict=True):
            reply = execute(node, f"+@all {keys}", "top level", [line])[line]
            mismatches.compare(f"{line} ({reason})", keys, is_permitted(reply), expected)
    mismatches.check()


@pytest.mark.parametrize("context", CONTEXTS)
def test_execution_matches_redis_dry_run(node, reference, context):
    forms, table = shared_forms(node, reference)

    def is_suitable(line):
        spec = table[name_of(line, table)]
        has_keys = spec.has_keys() or spec.name == "publish"
        waits = "blocking" in spec.flags and not spec.name.startswith("xread")
        subscribes = spec.name.endswith("subscribe")
        is_refused = context == "script" and ("noscript" in spec.flags or "BLOCK" in line)
        return has_keys and not (waits or subscribes or is_refused or line in KEY_EXCEPTIONS)

    forms = [line for line in forms if is_suitable(line)]
    mismatches = Mismatches()
    selectors = "+@read ~a (+@write ~b) (+@geo +@hash ~a %W~b)"
    for rules in ("+@all %R~* &*", "+@all %W~*", f"+@all -@write {EVERYTHING}", selectors):
        set_user(reference, rules)
        expected = dry_run(reference, forms)
        for line, reply in execute(node, rules, context, forms).items():
            mismatches.compare(line, rules, is_permitted(reply), expected[line])
    mismatches.check()


def test_setuser_accepts_the_names_that_redis_accepts(node, reference):
    names = [*command_table(reference), "CLIENT|HELP", "Migrate", "@ALL", "@geo"]
    names += ["select|0", "get|x", "migrate|x", "debug|sleep"]
    names += ["", "@", "@nothing", "nothing", "nothing|help", "|get", "client|", "select|"]
    names += ["client|nothing", "cluster|x", "module|x", "config|get|x", "get|a|b", "get|help"]
    rules = [sign + name for name in names for sign in "+-"]
    commands = [("ACL", "SETUSER", USER[0], "reset", rule) for rule in rules]
    replies = zip(rules, node.pipeline(*commands), reference.pipeline(*commands), strict=True)
    assert [rule for rule, ours, theirs in replies if (ours == "OK") != (theirs == "OK")] == []


# raftkv's own commands and routes

VALUES, NAMES, INTERNALS = "reveals values", "reveals key names", "reveals server internals"
CHANGES, FLUSHES = "changes or deletes keys", "can empty the database"
SWAPS = "tests a value while it writes, like GETSET"
LEASES, RENEWS = "reveals leases", "creates or renews leases"
SESSIONS = "can evict other clients' sessions"
ADMIN, TOPOLOGY = "administers the cluster or copies its files", "reveals the members"
CLIENTS = "reveals other clients"
NOTHING = "affects only its own connection"
NO_DATA = ["-@all", "+@pubsub", "+@transaction", "+@connection", "+@admin", "+@scripting"]
# The users that must never have each effect, whatever categories the tables below give a command.
FORBIDDEN = {
    VALUES: [*NO_DATA, "+@all -@read", "+@write"],
    NAMES: [*NO_DATA, "+@all -@read", "+@write"],
    LEASES: [*NO_DATA, "+@all -@read", "+@write"],
    CHANGES: [*NO_DATA, "+@all -@write", "+@read"],
    SWAPS: [*NO_DATA, "+@all -@write", "+@read"],
    RENEWS: [*NO_DATA, "+@all -@write", "+@read"],
    FLUSHES: [*NO_DATA, "+@all -@write", "+@read", "+@all -@dangerous"],
    SESSIONS: ["-@all", "+@connection", "+@read"],
    ADMIN: ["-@all", "+@read", "+@write", "+@connection", "+@all -@admin", "+@all -@dangerous"],
    INTERNALS: ["-@all", "+@read", "+@write", "+@pubsub", "+@connection"],
    TOPOLOGY: ["-@all", "+@read", "+@write", "+@pubsub", "+@connection"],
    CLIENTS: ["-@all", "+@read", "+@write", "+@all -@admin", "+@all -@dangerous"],
    NOTHING: [],
}
OWN_CATEGORIES = {
    "@read @string @fast": "digest getrev",
    "@write @string @fast": "cad cas delex delifeq increx",
    "@write @hash @fast": "hgetdel hgetex hsetex",
    "@write @stream @fast": "xackdel xcfgset xdelex xidmprecord xnack",
    "@write @string @slow": "msetex",
    "@write @string @slow @blocking": "acquire",
    "@keyspace @read @slow": """kinfo klist krange lease|list lockinfo locklist
        etcd|leases etcd|page etcd|read etcd|ttl etcd|watch""",
    "@keyspace @read @fast": "lease|ttl",
    "@keyspace @write @slow": """kdel lease|attach lease|revoke
        etcd|compact etcd|delete etcd|grant etcd|keepalive etcd|revoke etcd|txn""",
    "@keyspace @write @fast": "lease|grant lease|keepalive",
    "@keyspace @slow": "lease|help etcd|login etcd|status",
    "@keyspace @fast": "etcd|flow",
    "@read @slow": "kwatch kunwatch",
    "@read @slow @blocking": "kread",
    "@write @slow @transaction": "txn",
    "@write @fast": "session|open session|close proxy|open proxy|release proxy|settle",
    "@fast @connection": """proxy|attach proxy|check proxy|remote proxy|resume proxy|rewatch proxy|status
        proxy|waited proxy|queued""",
    "@slow @connection": "client|capa client|readmode session|do session|help",
    "@write @stream @slow": "xsetpending",
    "@slow": """etcd lease mirror proxy raft sentinel session
        raft|health raft|info raft|nodes raft|report""",
    "@admin @slow @dangerous": """config|reload raft|add raft|export raft|log raft|move
        raft|promote raft|remove raft|replace raft|retry raft|snapshot raft|transfer
        raft|scrub raft|compare raft|fence raft|unfence
        raft|backedup mirror|end mirror|get mirror|protect mirror|result mirror|set""",
    "@admin @slow": """sentinel|get-master-addr-by-name sentinel|master sentinel|masters
        sentinel|replicas sentinel|sentinels sentinel|slaves""",
}
CATEGORIES_OF = {
    name: categories.split()
    for categories, names in OWN_CATEGORIES.items()
    for name in names.split()
}
# Stands for the permission to run any command that is replicated as a write.
ANY_WRITE = "any-write"
# Stands for a rule that names `etcd`. No rule for Redis's commands and keys implies it.
ETCD_GRANT = "etcd-grant"
ETCD_COMMANDS = "PAGE READ DELETE TXN COMPACT GRANT REVOKE KEEPALIVE TTL LEASES WATCH STATUS"
# Any 16 bytes are a position in the sequence of messages.
CURSOR = "0" * 16


class Case(NamedTuple):
    """`needs` lists the required commands, with `/` between alternatives.

    For a command, it defaults to the command itself. `access` is the required key access.
    """

    request: str
    effect: str
    access: str = ""
    needs: str | None = None


# In the order of execution. Leases 1 and 2 each hold a key.
OWN_COMMANDS = [
    Case("DIGEST k", VALUES, "R"),
    Case("GETREV k", VALUES, "R"),
    Case("KINFO k", VALUES, "R"),
    Case("KLIST k 10", VALUES, "R"),
    Case("KLIST k 10 NOVALUES", NAMES, "R"),
    Case("KREAD idle: 0", VALUES, "R"),
    Case("LOCKINFO k", VALUES, "R"),
    Case("LOCKLIST k 10", VALUES, "R"),
    Case("KRANGE k l", NAMES, "R"),
    Case("KRANGE '' '' VALUES", VALUES, "R"),
    Case("CAS k old new", SWAPS, "RW"),
    Case("CAD k old", SWAPS, "RW"),
    Case("ACQUIRE k old 0.01 PX 100000", SWAPS, "RW"),
    Case("DELIFEQ k old", SWAPS, "RW"),
    Case("DELEX k IFEQ old", SWAPS, "RW"),
    Case("XSETPENDING s g c 1 1", CHANGES, "W"),
    Case("MSETEX 1 k v EX 100", CHANGES, "W"),
    Case("INCREX k UBOUND 5", SWAPS, "RW"),
    Case("HGETDEL h FIELDS 1 f", SWAPS, "RW"),
    Case("HGETEX h PERSIST FIELDS 1 f", SWAPS, "RW"),
    Case("HSETEX h FIELDS 1 f v", CHANGES, "W"),
    Case("XACKDEL s g IDS 1 1", CHANGES, "W"),
    Case("XCFGSET s IDMP-MAXSIZE 1", CHANGES, "W"),
    Case("XDELEX s IDS 1 1", CHANGES, "W"),
    Case("XIDMPRECORD s p i 1", CHANGES, "W"),
    Case("XNACK s g FAIL IDS 1 1", CHANGES, "W"),
    Case("SET k v IFEQ old", SWAPS, "RW"),
    Case("SET k v IFNE old", SWAPS, "RW"),
    Case("SET k v IFDEQ 0123456789abcdef", SWAPS, "RW"),
    Case("SET k v IFDNE 0123456789abcdef", SWAPS, "RW"),
    Case("SET k v IFREV 1", CHANGES, "W"),
    Case("SET k v REV", CHANGES, "W"),
    Case("SET k v LEASE 1", CHANGES, "W"),
    Case("TXN IF VALUE k v", VALUES, "R", "txn get"),
    Case("TXN IF REV k 1", NAMES, "R", "txn get/exists"),
    Case("TXN IF EXISTS k", NAMES, "R", "txn get/exists"),
    Case("TXN IF MISSING k", NAMES, "R", "txn get/exists"),
    Case("TXN IF EXISTS k IF VALUE k v THEN 3 SET k v", VALUES, "RW", "txn get set"),
    Case("TXN THEN 2 GET k", VALUES, "R", "txn get"),
    Case("TXN THEN 3 SET k v", CHANGES, "W", "txn set"),
    Case("TXN ELSE 2 DEL k", CHANGES, "W", "txn del"),
    Case("TXN ELSE 3 KDEL '' ''", FLUSHES, "W", "txn kdel flushdb"),
    Case("LEASE GRANT 60000", RENEWS),
    Case("LEASE KEEPALIVE 1", RENEWS, "W"),
    Case("LEASE ATTACH 1 k", CHANGES, "W"),
    Case("LEASE TTL 1", LEASES, "R"),
    Case("LEASE TTL 1 KEYS", NAMES, "R"),
    Case("LEASE LIST", LEASES),
    Case("LEASE REVOKE 2", CHANGES, "W"),
    Case("LEASE HELP", NOTHING),
    Case("KDEL k l", CHANGES, "W"),
    Case("KDEL app: app;", CHANGES, "W"),
    Case("KDEL '' ''", FLUSHES, "W", "kdel flushdb"),
    Case("KDEL '' '~' LIMIT 10", FLUSHES, "W", "kdel flushdb"),
    Case("KDEL ! ''", FLUSHES, "W", "kdel flushdb"),
    Case("KDEL ! '~'", FLUSHES, "W", "kdel flushdb"),
    Case("SESSION OPEN", SESSIONS, needs=ANY_WRITE),
    Case("SESSION CLOSE 999999999", SESSIONS, needs=ANY_WRITE),
    Case("SESSION DO 999999999 1 1 SET k v", CHANGES, "W", "set"),
    Case("SESSION DO 999999999 1 1 GET k", VALUES, "R", "get"),
    Case("SESSION HELP", NOTHING),
    Case("PROXY OPEN", SESSIONS, needs=ANY_WRITE),
    Case("PROXY RELEASE 999999999 1", SESSIONS, needs=ANY_WRITE),
    Case("PROXY SETTLE unused", SESSIONS, needs=ANY_WRITE),
    # It lists the members only for a user who may run RAFT NODES.
    *(Case(f"ETCD {name} ''", NOTHING, needs="") for name in ("FLOW", "LOGIN")),
    *(Case(f"ETCD {name} ''", NOTHING, needs=ETCD_GRANT) for name in ETCD_COMMANDS.split()),
    Case("PROXY STATUS 0", NOTHING, needs=""),
    Case("PROXY WAITED 0", NOTHING, needs=""),
    Case("PROXY QUEUED 0", NOTHING, needs=""),
    Case(f"PROXY RESUME 0 {CURSOR} {CURSOR}", NOTHING, needs=""),
    Case("PROXY ATTACH", NOTHING, needs=""),
    Case("PROXY REMOTE", NOTHING, needs=""),
    Case("PROXY CHECK order-proxy-link", NOTHING, needs=""),
    Case("PROXY REWATCH \0\0\0\0\0\0\0\0", NOTHING, needs="watch"),
    Case("CLIENT CAPA unknown", NOTHING),
    Case("CLIENT READMODE linearizable", NOTHING),
    Case("RAFT HEALTH", NOTHING, needs=""),
    Case("RAFT INFO", INTERNALS),
    Case("RAFT REPORT STATUS", INTERNALS),
    Case("RAFT NODES", TOPOLOGY),
    Case("SENTINEL GET-MASTER-ADDR-BY-NAME main", TOPOLOGY),
    Case("SENTINEL MASTER main", TOPOLOGY),
    Case("SENTINEL MASTERS", TOPOLOGY),
    Case("SENTINEL REPLICAS main", TOPOLOGY),
    Case("SENTINEL SENTINELS main", TOPOLOGY),
    Case("SENTINEL SLAVES main", TOPOLOGY),
    Case("CONFIG RELOAD", ADMIN),
    Case("RAFT ADD 9 DRYRUN", ADMIN),
    Case("RAFT MOVE 9 {node.peer_address} {node.address} DRYRUN", ADMIN),
    Case("RAFT PROMOTE 9 DRYRUN", ADMIN),
    Case("RAFT REMOVE 9 DRYRUN", ADMIN),
    Case("RAFT REPLACE 8 9 {node.peer_address} {node.address} DRYRUN", ADMIN),
    Case("RAFT TRANSFER DRYRUN", ADMIN),
    Case("RAFT SNAPSHOT", ADMIN),
    Case("RAFT RETRY", ADMIN),
    Case("RAFT SCRUB", ADMIN),
    Case("RAFT COMPARE", ADMIN),
    # Neither lineage is the cluster's, so a permitted command changes nothing.
    Case("RAFT FENCE 00000000000005ed 00000000000006ed", ADMIN),
    Case("RAFT UNFENCE 00000000000005ed", ADMIN),
    Case("RAFT EXPORT 1 1 0 100", ADMIN, "R"),
    Case("RAFT LOG 0 0", ADMIN, "R"),
    Case("RAFT BACKEDUP 0", ADMIN),
    Case("MIRROR GET", ADMIN),
    Case("TXN IF MIRROR position", ADMIN, needs="txn mirror|set"),
    # Refused after the permission check, because a position cannot be empty.
    Case("MIRROR SET ''", ADMIN, "W"),
    Case("MIRROR END", ADMIN, "W"),
    Case("MIRROR PROTECT OFF", ADMIN, "W"),
    Case("MIRROR RESULT", ADMIN),
    Case("KUNWATCH", NOTHING),
    # Last, because a watch changes the state of the connection.
    Case("KWATCH idle:", VALUES, "R"),
]


def batch(*operations):
    return "POST /batch " + json.dumps({"operations": [{"key": "k", **op} for op in operations]})


# A method, a target, and then a JSON body or a header.
ROUTES = [
    *(
        Case(f"GET {path}", NOTHING, needs="")
        for path in ("/", "/ui/app.js", "/openapi.json", "/health", "/livez", "/readyz")
    ),
    *(
        Case(f"GET {path}", INTERNALS, needs="raft|report")
        for path in ("/status", "/cluster/info", "/stats", "/metrics", "/history")
    ),
    Case("GET /slowlog", ADMIN, "R", "slowlog|get"),
    Case("GET /clients", CLIENTS, needs="client|list"),
    Case("GET /scripts", INTERNALS, needs="info"),
    Case("GET /kv/k", VALUES, "R", "get"),
    Case("HEAD /kv/k?raw", VALUES, "R", "get"),
    Case("GET /get?key=k", VALUES, "R", "get"),
    Case("GET /kv?prefix=k", VALUES, "R", "klist"),
    Case("GET /kv?keys_only", NAMES, "R", "klist"),
    Case("GET /watch?prefix=idle:", VALUES, "R", "kwatch"),
    Case("GET /kv?prefix=k&details", VALUES, "R", "klist"),
    Case("GET /list/elements?key=missing", VALUES, "R", "lrange"),
    Case("GET /zset/members?key=missing", VALUES, "R", "zrange"),
    Case("GET /hash/fields?key=missing", VALUES, "R", "hscan"),
    Case("GET /set/members?key=missing", VALUES, "R", "sscan"),
    Case("GET /stream/entries?key=s", VALUES, "R", "xrevrange"),
    Case("GET /stream/groups?key=s", VALUES, "R", "xinfo|groups"),
    Case("GET /stream/consumers?key=s&group=g", VALUES, "R", "xinfo|consumers"),
    Case('PUT /kv/k {"value":"v"}', CHANGES, "W", "set"),
    Case('PUT /kv/k?raw If-Match:"1"', CHANGES, "W", "set"),
    Case('PUT /kv/k?raw If-Match:"1","2"', NAMES, "R", "get"),
    Case("GET /set?key=k&value=v", CHANGES, "W", "set"),
    Case("POST /set?key=k&value=v", CHANGES, "W", "set"),
    Case("GET /cas?key=k&old=o&value=v", SWAPS, "RW", "cas"),
    Case("POST /cas?key=k&old=o&value=v", SWAPS, "RW", "cas"),
    Case("DELETE /kv/k", CHANGES, "W", "del"),
    Case('DELETE /kv/k If-Match:"1"', CHANGES, "RW", "del"),
    Case("DELETE /kv/k If-Match:*", CHANGES, "RW", "del"),
    Case('POST /leases {"ttl_ms":60000}', RENEWS, needs="lease|grant"),
    Case("GET /leases/9", LEASES, needs="lease|ttl"),
    Case("POST /leases/9/keepalive", RENEWS, needs="lease|keepalive"),
    Case("DELETE /leases/9", CHANGES, needs="lease|revoke"),
    Case("GET /locks?prefix=k", VALUES, "R", "locklist"),
    Case("GET /locks/k", VALUES, "R", "lockinfo"),
    Case('POST /locks/k {"owner":"o","lease":"9"}', SWAPS, "RW", "acquire lease|keepalive"),
    Case("DELETE /locks/k?token=1&all=true", CHANGES, "RW", "del"),
    Case(batch(), NOTHING, needs=""),
    Case(batch({"type": "get"}), VALUES, "R", "get"),
    Case(batch({"type": "set", "value": "v"}), CHANGES, "W", "set"),
    Case(batch({"type": "delete"}), CHANGES, "W", "del"),
    Case(batch({"type": "get"}, {"type": "delete"}), VALUES, "RW", "get del"),
    Case(batch({"type": "cas", "old": "o", "value": "v"}), SWAPS, "RW", "set get/cas"),
]


class Rules(NamedTuple):
    """A user's rules, and a model of what they allow."""

    commands: str
    access: str = "RW"

    def __str__(self):
        return self.commands + (f" %{self.access}~* &*" if self.access else "")

    def may_run(self, name, categories):
        if name == ETCD_GRANT:
            return "+etcd" in self.commands.split()
        if name == ANY_WRITE:
            writes = [name for name, own in categories.items() if "@write" in own]
            writes += ["publish", "eval", "raft|backedup"]
            writes += ["mirror|end", "mirror|protect", "mirror|set"]
            return any(self.may_run(name, categories) for name in writes)
        targets = {"@all", name, name.split("|")[0], *categories[name]}
        signs = [rule[0] for rule in self.commands.split() if rule[1:] in targets]
        return signs[-1:] == ["+"]

    def allow(self, case, categories):
        return {*case.access} <= {*self.access} and all(
            any(self.may_run(name, categories) for name in need.split("/"))
            for need in case.needs.split()
        )


BY_NAME = ["+set", "+del", "+get", "+publish", "+set +cas", "+txn +set +get", "+txn +exists"]
USERS = [
    *map(Rules, [*COMMAND_RULES, *BY_NAME, "+@all -get", "+@all -flushdb"]),
    *(Rules("+@all", access) for access in ("R", "W", "")),
]


def expected_categories(table):
    """Those of Redis's commands come from the server, which is compared with Redis above."""
    return {name: spec.categories for name, spec in table.items()} | CATEGORIES_OF


def own_cases(node, table):
    return [
        case._replace(
            request=case.request.format(node=node),
            needs=name_of(case.request, table) if case.needs is None else case.needs,
        )
        for case in OWN_COMMANDS
    ]


def test_every_own_command_is_classified(node, reference):
    table = command_table(node)
    own = table.keys() - command_table(reference).keys()
    assert own == CATEGORIES_OF.keys()
    runnable = {name for name in own if not table[name].is_container}
    assert runnable - {name_of(case.request, table) for case in OWN_COMMANDS} == set()


def test_own_commands_have_their_categories(node):
    table = command_table(node)
    assert {name: table[name].categories for name in CATEGORIES_OF} == CATEGORIES_OF


def test_classification_gives_no_user_a_forbidden_effect(node):
    table = command_table(node)
    categories = expected_categories(table)
    assert [
        (case.request, case.effect, commands)
        for case in own_cases(node, table) + ROUTES
        for commands in FORBIDDEN[case.effect]
        if Rules(commands).allow(case, categories)
    ] == []


def test_dry_run_of_own_commands(node):
    table = command_table(node)
    categories, cases = expected_categories(table), own_cases(node, table)
    mismatches = Mismatches()
    with node.connect() as admin:
        attach_keys(admin)
        for rules in USERS:
            set_user(admin, str(rules))
            verdicts = dry_run(admin, [case.request for case in cases])
            for case in cases:
                expected = rules.allow(case, categories)
                mismatches.compare(case.request, str(rules), verdicts[case.request], expected)
    mismatches.check()


def attach_keys(server):
    for lease in (1, 2):
        grant = ("LEASE", "GRANT", 3_600_000, lease)
        assert server.pipeline(grant, ("SET", f"leased:{lease}", "v", "LEASE", lease))[1] == "OK"


@pytest.mark.parametrize("context", CONTEXTS)
def test_execution_of_own_commands(node, context):
    table = command_table(node)
    categories = expected_categories(table)

    def is_suitable(case):
        spec = table[name_of(case.request, table)]
        if context == "script":
            return "noscript" not in spec.flags and not re.search("txn|help", spec.name)
        return context == "top level" or spec.name != "session|do"

    cases = [case for case in own_cases(node, table) if is_suitable(case)]
    mismatches = Mismatches()
    for rules in USERS:
        attach_keys(node)
        replies = execute(node, str(rules), context, [case.request for case in cases])
        model = rules._replace(commands=f"{rules.commands} {CONTEXTS[context]}")
        for case in cases:
            reply, expected = replies[case.request], model.allow(case, categories)
            assert not re.match("ERR (syntax|wrong number|unknown)", str(reply)), case.request
            mismatches.compare(case.request, str(rules), is_permitted(reply), expected)
    mismatches.check()


def connect_http(node):
    return closing(http.client.HTTPConnection(HOST, node.http_port, timeout=TIMEOUT_S))


def is_served(connection, request, query=""):
    method, target, extra = [*request.split(" ", 2), ""][:3]
    if query:
        target += ("&" if "?" in target else "?") + query
    headers, body = {"Authorization": "Bearer " + ":".join(USER)}, None
    if extra.startswith("{"):
        headers["Content-Type"], body = "application/json", extra.encode()
    elif extra:
        headers.update([extra.split(":")])
    connection.request(method, target, body, headers)
    with connection.getresponse() as response:
        if target.startswith("/watch"):
            connection.close()
        else:
            response.read()
    assert response.status in (200, 403, 404, 412, 423), (request, response.status)
    return response.status != 403


def test_every_route_is_classified(node):
    with connect_http(node) as connection:
        connection.request("GET", "/openapi.json")
        paths = json.load(connection.getresponse())["paths"]
    documented = {
        (method.upper(), path.format(key="k", id=9))
        for path, item in paths.items()
        for method in item.keys() - {"parameters"}
    }
    assert documented - {tuple(re.split("[ ?]", case.request)[:2]) for case in ROUTES} == set()


def test_routes(node):
    categories, mismatches = expected_categories(command_table(node)), Mismatches()
    node.pipeline(("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM"))
    with connect_http(node) as connection:
        for rules in USERS:
            set_user(node, str(rules))
            for case in ROUTES:
                is_allowed = is_served(connection, case.request)
                expected = rules.allow(case, categories)
                mismatches.compare(case.request, str(rules), is_allowed, expected)
    mismatches.check()


def test_routes_need_select_for_another_database(node):
    routes = [case.request for case in ROUTES if case.access or "/batch" in case.request]
    # The slow log shows keys, but belongs to no database.
    routes.remove("GET /slowlog")
    databases = {"-select": [0], "-@connection": [0], "-select +select|1": [0, 1], "": [0, 1, 2]}
    for database in range(3):
        node.pipeline(("SELECT", database), ("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM"))
    mismatches = Mismatches()
    with connect_http(node) as connection:
        for rules, permitted in databases.items():
            set_user(node, f"+@all {rules} ~*")
            for request, database in itertools.product(routes, range(3)):
                is_allowed = is_served(connection, request, f"db={database}")
                expected = database in permitted
                mismatches.compare(request, f"{rules} db={database}", is_allowed, expected)
    mismatches.check()


def test_user_without_commands_cannot_append_to_the_log(new_node):
    node = new_node()
    table = command_table(node)
    # These would end the login. They affect only their own connection.
    names = table.keys() - {"auth", "hello", "quit", "reset"}
    node.wait_for_recorded_address()
    lines = [table[name].example() for name in sorted(names)]
    lines += [case.request for case in own_cases(node, table)]
    session = node.call("SESSION", "OPEN", "token")
    lines += ["SESSION OPEN token", f"SESSION CLOSE {session}"]
    lines += [f"SESSION DO {session} 1 1 {line}" for line in ("SESSION OPEN", "SET k v")]
    set_user(node, f"-@all {EVERYTHING}")
    before = node.info()["raft_commit_index"]
    replies = node.connect(*USER).pipeline(*map(shlex.split, lines))
    with connect_http(node) as connection:
        for case in ROUTES:
            is_served(connection, case.request)
    accepted = [
        line.lower()
        for line, reply in zip(lines, replies, strict=True)
        if not isinstance(reply, ReplyError)
    ]
    open_to_all = {"raft health", "proxy attach", "proxy resume", "proxy status"}
    open_to_all |= {"proxy waited", "proxy queued"}
    open_to_all |= {"proxy check", "proxy remote", "etcd flow", "etcd login"}
    assert {" ".join(line.split()[:2]) for line in accepted} == open_to_all
    assert node.info()["raft_commit_index"] == before
    assert node.call("SESSION", "DO", session, 1, 1, "SET", "k", "v") == "OK"


def test_writer_cannot_discard_the_replies_of_another_users_pooled_session(node):
    session = node.call("PROXY", "OPEN")
    write = ("SESSION", "DO", session, 1, 1, "INCR", "pooled")
    first = node.call(*write)
    for context in CONTEXTS:
        execute(node, f"+@all -@admin {EVERYTHING}", context, [f"PROXY RELEASE {session} 2"])
    assert node.call(*write) == first


def test_writer_cannot_close_the_session_of_another_user(node):
    session = node.call("SESSION", "OPEN")
    line = f"SESSION CLOSE {session}"
    for context in CONTEXTS:
        execute(node, f"+@all -@admin {EVERYTHING}", context, [line])
    assert node.call("SESSION", "DO", session, 1, 1, "SET", "k", "v") == "OK"


# Sentinel mode

SENTINEL_CHANNELS = """
+switch-master +sdown -sdown +odown -odown +slave +sentinel -dup-sentinel +reboot +reset-master
+new-epoch +try-failover +elected-leader +failover-end +failover-end-for-timeout +promoted-slave
+selected-slave +convert-to-slave +fix-slave-config +role-change -role-change +slave-reconf-sent
+slave-reconf-inprog +slave-reconf-done +replica-reconf-done +tilt -tilt +monitor -monitor
__sentinel__:hello
"""


def messages_before(subscriber, node):
    """The channels of the messages that precede a new one, on a name that is not reserved."""
    node.call("PUBLISH", "+15550100", "end")
    return list(iter(lambda: subscriber.read()[2].decode(), "+15550100"))


@pytest.mark.parametrize("has_users", [False, True], ids=["no users", "users"])
def test_clients_cannot_publish_sentinel_events(new_node, has_users):
    node = new_node()
    subscriber = node.connect()
    subscriber.call("PSUBSCRIBE", "*")
    if has_users:
        set_user(node, f"+@all {EVERYTHING}")
    client = node.connect(*USER) if has_users else node.connect()
    for channel in SENTINEL_CHANNELS.split():
        publish = ("PUBLISH", channel, "forged")
        session = client.call("SESSION", "OPEN")
        direct, *_ = client.pipeline(
            publish,
            *(["MULTI"], publish, ["EXEC"]),
            ("TXN", "THEN", 3, *publish),
            ("SESSION", "DO", session, 1, 1, *publish),
            ("EVAL", CALL, 0, *publish),
            ("SPUBLISH", channel, "forged"),
        )
        assert messages_before(subscriber, node) == []
        assert isinstance(direct, ReplyError)


@pytest.mark.parametrize("context", CONTEXTS)
def test_publishing_needs_pubsub_and_not_write(node, context):
    with node.connect() as subscriber:
        subscriber.call("PSUBSCRIBE", "*")
        for rules in ("+@all -@write &*", "+@write &*", "+@all &other"):
            execute(node, rules, context, [f"PUBLISH '{rules}' hello"])
        assert messages_before(subscriber, node) == ["+@all -@write &*"]


@pytest.mark.parametrize(
    ("rules", "line", "expected"),
    [
        (EXAMPLE, "ROLE", True),
        (EXAMPLE, "SUBSCRIBE app:news " + " ".join(SENTINEL_CHANNELS.split()), True),
        (EXAMPLE, "SUBSCRIBE +switch-master news", False),
        (EXAMPLE, "SUBSCRIBE +15550100", False),
        (EXAMPLE, "PSUBSCRIBE +*", False),
        (EXAMPLE, "RAFT TRANSFER DRYRUN", False),
        (f"{EXAMPLE} -sentinel", "SUBSCRIBE +switch-master", False),
        (f"{EXAMPLE} -subscribe", "SUBSCRIBE +switch-master", False),
        ("+subscribe &+switch-master", "SUBSCRIBE +switch-master", True),
    ],
    ids=lambda value: str(value).replace(EXAMPLE, "example")[:30],
)
def test_sentinel_permission(node, rules, line, expected):
    assert is_permitted(execute(node, rules, "top level", [line])[line]) == expected
    assert dry_run(node, [line]) == {line: expected}


def test_example_user_follows_a_leader_change_in_sentinel_mode(trio):
    old, new, observer = trio
    set_user(observer, EXAMPLE)
    for node in trio:
        # A linearizable read waits until the node has applied the change.
        node.call("DBSIZE")
    login = {"username": USER[0], "password": USER[1], "socket_timeout": TIMEOUT_S}
    addresses = [(HOST, node.port) for node in trio]
    sentinel = redis.Sentinel(addresses, min_other_sentinels=2, sentinel_kwargs=login, **login)
    assert sentinel.discover_master("main") == (HOST, old.port)
    assert {*sentinel.discover_slaves("main")} == {*addresses[1:]}
    with sentinel.master_for("main") as master:
        assert master.set("app:k", "v")
        assert master.role()[0] == b"master"

    client = observer.connect(*USER)
    with pytest.raises(ReplyError):
        client.call("SENTINEL", "FAILOVER", "main")
    client.call("SUBSCRIBE", "+switch-master")
    # A change of users closes the subscriptions that are no longer permitted.
    observer.call("ACL", "SETUSER", USER[0], "&more")
    new.lead()
    assert client.read()[2].decode() == f"main {HOST} {old.port} {HOST} {new.port}"
    for connection in sentinel.sentinels:
        connection.close()

"""A bounded request has a bounded cost, and a blocked client has none.

Each request runs on a small and a large data set, and its cost may grow only as it does on Redis.
Costs are counted work, or with RAFTKV_STOPWATCH=1 the CPU times of raftkv and Redis.
"""

import re
import statistics
import time
from contextlib import ExitStack, contextmanager
from itertools import pairwise

import pytest
from costs import COUNTS_WORK, spent
from harness import LONG_REQUESTS, MIB, STOPWATCH, Cluster, encode, wait_for
from keyspace import FUTURE_MS, pairs, run
from reference import REDIS_8, start_reference

SMALL, LARGE = 1000, 30_000
# A snapshot would add its cost to that of a request.
SETTINGS = LONG_REQUESTS | COUNTS_WORK | {"storage.snapshot_log_bytes": 1024 * MIB}


def chunked(command, size, arguments):
    """Commands that pass `arguments(i)` for each i from 1 to `size`."""
    for first in range(1, size + 1, 500):
        numbers = range(first, min(first + 500, size + 1))
        yield [*command.split(), *(word for i in numbers for word in arguments(i))]


def add_entries(key, size):
    script = "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], i, 'f', 'v') end"
    return ["EVAL", script, 1, key, size]


def data_set(size):
    """One key of each kind with `size` elements, and as many string keys."""
    yield from chunked("MSET", size, lambda i: [f"key:{i:05}", i])
    yield from chunked("RPUSH list", size, lambda i: [i])
    yield from chunked("SADD set", size, lambda i: [f"m{i}"])
    yield from chunked("HSET hash", size, lambda i: [f"m{i}", i])
    yield from chunked("ZADD zset", size, lambda i: [i, f"m{i}"])
    yield from chunked("ZADD lex", size, lambda i: [0, f"m{i:05}"])
    # The members form a grid of a fixed density, so a larger set covers a larger area.
    yield from chunked("GEOADD geo", size, lambda i: [i // 100 / 10, i % 100 / 10, f"m{i}"])
    yield ["COPY", "hash", "expiring"]
    for first in range(1, size, 500):
        fields = (f"m{i}" for i in range(first, first + 500))
        yield ["HPEXPIREAT", "expiring", FUTURE_MS + first, "FIELDS", 500, *fields]
    yield add_entries("stream", size)
    yield ["XGROUP", "CREATE", "stream", "g", 0]
    yield ["COPY", "stream", "pending"]
    yield ["XREADGROUP", "GROUP", "g", "c", "STREAMS", "pending", ">"]


# The requests on each key of the data set. They run on a copy named `k`. In a request, {n} is the
# size, {mid} is half of it, {i} counts the repetitions from 1, and {next} is {n} + {i}. Commands
# before the last " ; " run once, and are not measured. Redis trims nothing if LIMIT is below the 100
# entries of a stream node, so a case in which trimming must skip pending entries has a higher one.
REQUESTS = {
    "keys": """
        SCAN 0 COUNT 5
        SCAN 0 MATCH absent* COUNT 5
        SCAN 0 MATCH *absent COUNT 5
        SCAN 0 COUNT 5 TYPE stream
        KRANGE key:{mid:05} key:~ LIMIT 5
        KRANGE key: key:~ LIMIT 5 REV VALUES
        KLIST key: 5
        KLIST key: 5 AFTER key:{mid:05} NOVALUES
        KDEL key: key:~ LIMIT 1
    """,
    "list": """
        LPOP k 2
        RPOP k 2
        LMPOP 1 k LEFT COUNT 2
        BLMPOP 1 1 k RIGHT COUNT 2
        BLPOP k 1
        BRPOP k 1
        BLMOVE k k LEFT RIGHT 1
        BRPOPLPUSH k k 1
        LREM k 1 {i}
        LREM k -1 {last}
        LPOS k 3 COUNT 1
        LPOS k {n} RANK -1 COUNT 1
        LPOS k absent COUNT 0 MAXLEN 5
        LPOS k absent RANK -1 MAXLEN 5
        SORT k BY nosort LIMIT 0 5
        SORT_RO k BY nosort DESC LIMIT 0 5
        SORT k BY nosort LIMIT 0 5 STORE d
        SORT_RO k LIMIT 0 5
        MEMORY USAGE k SAMPLES 5
        KLIST k 1
    """,
    "set": """
        SPOP k 2
        SRANDMEMBER k 5
        SRANDMEMBER k -5
        SSCAN k 0 COUNT 5
        SSCAN k 0 MATCH absent* COUNT 5
        SINTERCARD 2 k set LIMIT 5
        SINTERCARD 1 k LIMIT 5
        ZINTERCARD 2 k zset LIMIT 5
        SORT_RO k BY nosort LIMIT 0 5
        MEMORY USAGE k SAMPLES 5
        KLIST k 1
    """,
    "hash": """
        HRANDFIELD k 5 WITHVALUES
        HRANDFIELD k -5
        HSCAN k 0 COUNT 5
        HSCAN k 0 MATCH absent* COUNT 5 NOVALUES
        MEMORY USAGE k SAMPLES 5
        KLIST k 1
    """,
    "expiring": """
        HRANDFIELD k 5
        HRANDFIELD k -5
        HSCAN k 0 COUNT 5
        MEMORY USAGE k SAMPLES 5
    """,
    "zset": """
        ZPOPMIN k 2
        ZPOPMAX k 2
        ZMPOP 1 k MIN COUNT 2
        BZMPOP 1 1 k MAX COUNT 2
        BZPOPMIN k 1
        BZPOPMAX k 1
        ZRANDMEMBER k 5 WITHSCORES
        ZRANDMEMBER k -5
        ZSCAN k 0 COUNT 5
        ZSCAN k 0 MATCH absent* COUNT 5
        ZRANGE k -inf +inf BYSCORE LIMIT 0 5
        ZRANGE k {mid} -inf BYSCORE REV LIMIT 0 5
        ZRANGEBYSCORE k {mid} +inf LIMIT 0 5
        ZRANGEBYSCORE k -inf +inf LIMIT {mid} 5
        ZREVRANGEBYSCORE k +inf -inf LIMIT {mid} 5
        ZRANGESTORE d k -inf +inf BYSCORE LIMIT 0 5
        ZINTERCARD 2 k zset LIMIT 5
        SORT_RO k BY nosort LIMIT 0 5
        SORT_RO k BY nosort DESC LIMIT {mid} 5
        MEMORY USAGE k SAMPLES 5
        KLIST k 1
    """,
    "lex": """
        ZRANGE k - + BYLEX LIMIT 0 5
        ZRANGEBYLEX k [m{mid:05} + LIMIT 0 5
        ZRANGEBYLEX k - + LIMIT {mid} 5
        ZREVRANGEBYLEX k [m{mid:05} - LIMIT 0 5
        ZRANGESTORE d k + - BYLEX REV LIMIT 0 5
        ZRANGEBYSCORE k 0 0 LIMIT 0 5
    """,
    "geo": """
        GEOSEARCH k FROMLONLAT 0.5 5 BYRADIUS 20 km ASC COUNT 5
        GEOSEARCH k FROMLONLAT 0.5 5 BYRADIUS 5000 km COUNT 5 ANY
        GEOSEARCH k FROMMEMBER m550 BYBOX 9000 9000 km COUNT 5 ANY
        GEOSEARCH k FROMLONLAT 0.5 5 BYRADIUS 5000 km ASC COUNT 5
        GEOSEARCHSTORE d k FROMLONLAT 0.5 5 BYRADIUS 5000 km COUNT 5 ANY
        GEORADIUS k 0.5 5 5000 km COUNT 5 ANY STORE d
        GEORADIUS_RO k 0.5 5 20 km COUNT 5
        GEORADIUSBYMEMBER k m550 5000 km COUNT 5 ANY
        GEORADIUSBYMEMBER_RO k m550 20 km COUNT 5
    """,
    "stream": """
        XRANGE k {mid} + COUNT 5
        XREVRANGE k {mid} - COUNT 5
        XREAD COUNT 5 BLOCK 1000 STREAMS k {mid}
        XREAD COUNT 5 STREAMS k +
        XREADGROUP GROUP g c COUNT 2 BLOCK 1000 STREAMS k >
        XGROUP SETID k g {mid} ; XREADGROUP GROUP g c COUNT 2 NOACK STREAMS k >
        XDEL k {n} ; XREADGROUP GROUP g c COUNT 2 STREAMS k >
        XINFO STREAM k FULL COUNT 5
        XGROUP SETID k g {mid} ; XINFO STREAM k FULL COUNT 5
        XADD k MAXLEN {n} {next} f v
        XADD k MAXLEN ~ 10 LIMIT 2 {next} f v
        XADD k ACKED MAXLEN ~ 500 {next} f v
        XTRIM k MAXLEN ~ 10 LIMIT 2
        XTRIM k MINID ~ {n} LIMIT 2
        XGROUP SETID k g $ ; XTRIM k MAXLEN ~ 10 LIMIT 2 ACKED
        MEMORY USAGE k SAMPLES 5
        KLIST k 1
    """,
    "pending": """
        XREADGROUP GROUP g c COUNT 5 STREAMS k {mid}
        XREADGROUP GROUP g other COUNT 5 STREAMS k 0
        XREADGROUP GROUP g other COUNT 5 STREAMS k >
        XREADGROUP GROUP g other COUNT 5 CLAIM 600000 STREAMS k >
        XREADGROUP GROUP g other COUNT 5 CLAIM 0 STREAMS k >
        XNACK k g FAIL IDS 1 {n} ; XREADGROUP GROUP g other COUNT 1 CLAIM 600000 STREAMS k >
        XTRIM k MAXLEN 5 ; XREADGROUP GROUP g c COUNT 5 STREAMS k 0
        XPENDING k g {mid} + 5
        XPENDING k g - + 5 c
        XCLAIM k g other 0 {n} ; XPENDING k g - + 5 other
        XPENDING k g IDLE 600000 - + 5
        XAUTOCLAIM k g other 0 {mid} COUNT 5
        XAUTOCLAIM k g other 600000 0 COUNT 5
        XTRIM k MAXLEN 5 ; XAUTOCLAIM k g other 0 0 COUNT 1
        XINFO STREAM k FULL COUNT 5
        XADD k ACKED MAXLEN ~ 500 {next} f v
        XADD k ACKED MAXLEN ~ 10 LIMIT 200 {next} f v
        XADD k ACKED MAXLEN 500 {next} f v
        XADD k ACKED MINID ~ {mid} {next} f v
        XADD k DELREF MAXLEN {n} {next} f v
        XADD k KEEPREF MAXLEN ~ 10 LIMIT 2 {next} f v
        XTRIM k MAXLEN ~ 500 ACKED
        XTRIM k MINID ~ {n} LIMIT 200 ACKED
        XTRIM k MAXLEN ~ 10 LIMIT 2 DELREF
        MEMORY USAGE k SAMPLES 5
    """,
}
CASES = [(key, line.strip()) for key, it in REQUESTS.items() for line in it.strip().splitlines()]
# Redis lacks these commands, so their cost must not grow.
OWN_COMMANDS = {"KDEL", "KLIST", "KRANGE"}
# A measurement is the median of this many pipelines.
ROUNDS = 5
# A pipeline has this many requests, or fewer if it would take longer than PIPELINE_S.
PIPELINE, PIPELINE_S = 16, 0.01
# The large data set is 30 times the small one. A cost may grow by this factor, which allows for
# deeper trees and cache misses.
TOLERANCE = 4
# Where the cost grows on Redis too, it may also grow by this multiple of Redis's increase.
REDIS_MULTIPLE = 8
# Smaller differences between two requests are noise.
NOISE_S = 20e-6


def names_of(request):
    """The names that a request's command can have in COMMAND LIST."""
    words = request.lower().split()
    return {words[0], "|".join(words[:2])}


class Subject:
    """A server with a data set."""

    def __init__(self, server, size):
        self.server, self.size, self.connection = server, size, server.connect()
        for command in data_set(size):
            self.connection.call(*command)
        reads = server.call("COMMAND", "LIST", "FILTERBY", "ACLCAT", "read")
        self.reads = {name.decode() for name in reads}
        # The key of which `k` is an unchanged copy.
        self.copied = None

    def settle(self):
        """Wait for work that follows a reply, such as freeing a large value."""

        def is_idle():
            start = spent(self.server)
            time.sleep(0.005)
            return spent(self.server) - start < (0.0002 if STOPWATCH else 1e-6)

        wait_for("the server to be idle", is_idle)

    def expand(self, text, i=0):
        n = self.size
        return text.format(n=n, mid=n // 2, i=i, next=n + i, last=n + 1 - i).split()

    def spend(self, commands):
        start = spent(self.server)
        run(self.connection, *commands)
        # The kernel updates the clock of a running thread only at a timer tick or when it sleeps.
        time.sleep(0.001)
        return spent(self.server) - start

    def cost(self, key, line):
        """The cost of one request."""
        *setup, request = line.split(" ; ")
        if setup or self.copied != key:
            run(self.connection, ["COPY", key, "k", "REPLACE"], *map(self.expand, setup))
            self.settle()
        is_read = not setup and not self.reads.isdisjoint(names_of(request))
        self.copied = key if is_read else None
        # The first two requests are not measured: a write may have to finish a lazy copy.
        first = min(self.spend([self.expand(request, i)]) for i in (1, 2))
        count = max(1, min(PIPELINE, int(PIPELINE_S / max(first, NOISE_S))))
        requests = [self.expand(request, 3 + i) for i in range(ROUNDS * count)]
        pipelines = (requests[at : at + count] for at in range(0, len(requests), count))
        return statistics.median(map(self.spend, pipelines)) / count


@pytest.fixture(scope="module")
def owners(tmp_path_factory):
    root = tmp_path_factory.mktemp("growth")
    with Cluster(root / "a", 1, SETTINGS) as first, Cluster(root / "b", 1, SETTINGS) as second:
        yield first, second


@pytest.fixture(scope="module")
def ours(owners):
    """A node with the small data set, and one with the large one."""
    return list(map(Subject, (owner.start().nodes[0] for owner in owners), (SMALL, LARGE)))


@pytest.fixture(scope="module")
def theirs(owners):
    """The same for Redis."""
    return list(map(Subject, (start_reference(it, REDIS_8) for it in owners), (SMALL, LARGE)))


@pytest.fixture(scope="module")
def slowdown(ours, theirs):
    """How many times slower than Redis this build visits elements. A debug build is slower."""
    own, reference = (large.cost("zset", "ZRANGE k 0 999") for _, large in (ours, theirs))
    return max(1, own / reference)


each_case = pytest.mark.parametrize(("key", "line"), CASES, ids=[": ".join(it) for it in CASES])
# These requests visit the whole key, on Redis too.
LINEAR = {
    ("list", "SORT_RO k LIMIT 0 5"),
    ("set", "SORT_RO k BY nosort LIMIT 0 5"),
    ("geo", "GEOSEARCH k FROMLONLAT 0.5 5 BYRADIUS 5000 km ASC COUNT 5"),
    ("pending", "XPENDING k g IDLE 600000 - + 5"),
    *((key, line) for key, line in CASES if key == "pending" and "ACKED" in line),
}


@pytest.mark.slow
@each_case
def test_work_grows_no_more_than_on_redis(ours, key, line):
    small, large = (it.cost(key, line) for it in ours)
    assert large <= TOLERANCE * small * (LARGE / SMALL if (key, line) in LINEAR else 1)


@pytest.mark.slow
@pytest.mark.only_measures
@each_case
def test_time_grows_no_more_than_on_redis(ours, theirs, slowdown, key, line):
    # Other processes can slow an attempt down through the caches.
    for _ in range(3):
        small, large = (it.cost(key, line) for it in ours)
        is_own = line.split()[0] in OWN_COMMANDS
        redis_small, redis_large = (0 if is_own else it.cost(key, line) for it in theirs)
        costs = (
            f"raftkv {small * 1e6:.0f} us and {large * 1e6:.0f} us, "
            f"Redis {redis_small * 1e6:.0f} us and {redis_large * 1e6:.0f} us"
        )
        print(f"{key}: {line}: {costs}; slowdown {slowdown:.1f}")
        increase = slowdown * max(0, redis_large - redis_small)
        if large <= TOLERANCE * small + REDIS_MULTIPLE * increase + NOISE_S:
            return
    pytest.fail(f"CPU time with {SMALL} and {LARGE} elements: {costs}", pytrace=False)


BOUND = re.compile(rb"\b(count|limit|block|timeout)\b", re.IGNORECASE)
# Commands that have such an argument and no case above, with the reason.
EXEMPT = {
    "the argument is a value and bounds nothing": """xcfgset xclaim xgroup|create xgroup|setid xnack
        xsetid xsetpending zinter zinterstore zunion zunionstore""",
    "they do not read the data set": "acl|log client|pause client|unblock slowlog|get",
    "they only wait, and are tested below": "acquire kread wait waitaof",
    "a page examines at most 10,000 keys, however few of them are locks": "locklist",
}


def test_every_command_with_a_bound_has_a_case(node):
    docs = {name: pairs(it) for name, it in pairs(node.call("COMMAND", "DOCS")).items()}
    for doc in list(docs.values()):
        docs |= {name: pairs(it) for name, it in pairs(doc.get(b"subcommands", [])).items()}
    bounded = {
        name.decode()
        for name, doc in docs.items()
        if any(BOUND.search(pairs(it)[b"name"]) for it in doc.get(b"arguments", []))
    }
    covered = {name for _, line in CASES for name in names_of(line.split(" ; ")[-1])}
    assert bounded - covered == set(" ".join(EXEMPT.values()).split())
    blocking = node.call("COMMAND", "LIST", "FILTERBY", "ACLCAT", "blocking")
    waiting = {it.split()[0].lower() for requests in WAITERS.values() for it in requests}
    assert {name.decode() for name in blocking} - waiting == set()


# Blocked clients

# In stream `pending`, all entries were delivered a moment ago and none is acknowledged. {timeout}
# is 0 for half of the clients, and far in the future for the others.
WAITERS = {
    "pops": [
        "BLPOP absent {timeout}",
        "BRPOP absent{i} absent {timeout}",
        "BLMPOP {timeout} 1 absent LEFT COUNT 5",
        "BLMOVE absent list LEFT LEFT {timeout}",
        "BRPOPLPUSH absent list {timeout}",
        "BZPOPMIN absent {timeout}",
        "BZPOPMAX absent{i} {timeout}",
        "BZMPOP {timeout} 1 absent MIN COUNT 5",
    ],
    "streams": [
        "XREAD BLOCK {timeout} STREAMS pending $",
        "XREAD COUNT 5 BLOCK {timeout} STREAMS absent pending 0 99999",
        "XREADGROUP GROUP g c{i} BLOCK {timeout} STREAMS pending >",
        "XREADGROUP GROUP g c COUNT 5 BLOCK {timeout} NOACK STREAMS pending >",
    ],
    "claims": [
        "XREADGROUP GROUP g c{i} BLOCK {timeout} CLAIM 600000 STREAMS pending >",
        "XREADGROUP GROUP empty c{i} COUNT 5 BLOCK {timeout} CLAIM 1 STREAMS pending >",
    ],
    "locks": ["ACQUIRE lock c{i} {timeout} PX 30000", "ACQUIRE lock c {timeout} PX 30000 LEASE 1{i}"],
    "changes": ["KREAD idle:{i} {revision} BLOCK {timeout}", "KREAD idle: {revision} BLOCK 0"],
    # With a timeout of 0, a follower replies at once.
    "replicas": ["WAIT 9 600000", "WAITAOF 1 9 600000"],
}
# The number of clients for each request, on the leader and on a follower together.
CLIENTS = 48
# This is longer than a second, to include work that a node does once per second.
WINDOW_S = 1.2
# The share of a core that waiting clients may add to an idle cluster. Redis uses 0.4% in all.
IDLE_SHARE = 0.01


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("waiting") / "cluster", 3, SETTINGS) as cluster:
        nodes = cluster.start().leader_first()
        with nodes[0].connect() as connection:
            connection.call("SET", "lock", "holder")
            connection.call(*add_entries("pending", LARGE))
            connection.call("XGROUP", "CREATE", "pending", "g", 0)
            connection.call("XGROUP", "CREATE", "pending", "empty", "$")
            connection.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "pending", ">")
        yield nodes


def watch_idle(nodes):
    """The share of a core that the cluster uses, and the number of log entries that it writes."""
    # After this read, each node has applied all earlier writes.
    for node in nodes:
        node.call("DBSIZE")
    index = nodes[0].info()["raft_last_log_index"]
    start, before = time.monotonic(), sum(map(spent, nodes))
    time.sleep(WINDOW_S)
    share = (sum(map(spent, nodes)) - before) / (time.monotonic() - start)
    return share, nodes[0].info()["raft_last_log_index"] - index


def write_cost(nodes):
    """The cluster's cost for a write to an unrelated key, in a turn of its own."""
    with nodes[0].connect() as connection:
        totals = [sum(map(spent, nodes))]
        for _ in range(100):
            connection.call("SET", "unrelated", 1)
            totals.append(sum(map(spent, nodes)))
    # The slower the machine, the more periodic work falls between the writes. A cost that grows
    # with the waiters is part of every write, and so of the cheapest.
    average = statistics.mean if STOPWATCH else min
    return average(after - before for before, after in pairwise(totals))


@contextmanager
def blocked(nodes, requests):
    def count():
        return sum(node.info()["blocked_clients"] for node in nodes)

    wait_for("earlier clients to leave", lambda: count() == 0)
    revision = nodes[0].call("KRANGE", "a", "a")[0]
    with ExitStack() as stack:
        for request in requests:
            for i in range(CLIENTS):
                connection = stack.enter_context(nodes[i % 2].connect())
                line = request.format(i=i, revision=revision, timeout=i // 2 % 2 * 900_000)
                connection.sendall(encode(line.split()))
        wait_for("the clients to block", lambda: count() == CLIENTS * len(requests))
        yield
        assert count() == CLIENTS * len(requests), "a client stopped waiting"


@pytest.fixture(scope="module")
def baseline(nodes):
    """The idle share of a core and the cost of a write, without blocked clients."""
    share, _ = watch_idle(nodes)
    with ExitStack() as stack:
        if not STOPWATCH:
            # A node with any waiter records each change, which outweighs a write's counted work.
            for node in nodes[:2]:
                stack.enter_context(node.connect()).sendall(encode(["BLPOP", "absent", 0]))
                wait_for("a waiter", lambda node=node: node.info()["blocked_clients"] == 1)
        return share, write_cost(nodes)


@pytest.mark.slow
@pytest.mark.measures
@pytest.mark.parametrize("kind", WAITERS)
def test_blocked_clients_cost_nothing(nodes, baseline, kind):
    idle_share, idle_write_cost = baseline
    with blocked(nodes, WAITERS[kind]):
        # The first window can include the end of the clients' first attempts.
        for _ in range(3):
            share, entries = watch_idle(nodes)
            if entries == 0 and share <= 2 * idle_share + IDLE_SHARE:
                break
        else:
            pytest.fail(
                f"the cluster wrote {entries} log entries in {WINDOW_S} s and used {share:.1%} of "
                f"a core; without blocked clients it used {idle_share:.1%}"
            )
        print(f"{kind}: {share:.1%} of a core, and {idle_share:.1%} without blocked clients")
        assert any(write_cost(nodes) <= 3 * idle_write_cost for _ in range(3)), "writes cost more"

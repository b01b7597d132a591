"""A node that cannot serve reports it to every kind of client, and never serves the wrong data."""

import itertools
import os
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen
from typing import NamedTuple
from unittest.mock import ANY

import pytest
import requests
from faults import THREAD_SYNC, Network, stalled_disk
from harness import (
    BIN,
    HOST,
    LATE_ELECTIONS,
    LONG_REQUESTS,
    MIB,
    STOPWATCH,
    TIMEOUT_S,
    Connection,
    ReplyError,
    encode,
    paused,
    wait_for,
    wait_for_log,
)

# The strict limits hold for the product's election timeout, and include a margin.
DETECTION_S = 1.5 + 1.5 if STOPWATCH else TIMEOUT_S
REPLY_S = 2.5 + 2 if STOPWATCH else TIMEOUT_S
DISCONNECT_S = 6 if STOPWATCH else TIMEOUT_S

LEADER, FOLLOWER = 0, 1
JOBS = 4
# Enough for KEYS to take several turns of the event loop.
FILLER_KEYS = 5000


def fill(node, count):
    batch = encode(["MSET", *(it for number in range(5000) for it in (f"filler:###{number}", ""))])
    with node.connect() as connection:
        for number in range(count // 5000):
            connection.sendall(batch.replace(b"###", b"%03d" % number))
            assert connection.read() == "OK"


def health(node):
    """The results of the three readiness checks."""
    (reply,) = node.pipeline(["RAFT", "HEALTH"])
    statuses = (get(node, path).status_code for path in ("/readyz", "/health"))
    return (reply.code if isinstance(reply, ReplyError) else reply, *statuses)


HEALTHY, UNHEALTHY = ("OK", 200, 200), ("CLUSTERDOWN", 503, 503)


def get(node, path):
    return requests.get(node.url + path, timeout=TIMEOUT_S)


# Conditions. Each is a context manager that takes the affected node, its peers and the network.


@contextmanager
def disk_stalled(node, peers, _):
    with stalled_disk(node), peers[0].connect() as writer:
        # One at a time, so that they exceed the leader's window of unacknowledged appends.
        for _ in range(600):
            writer.call("INCR", "traffic")
        yield


def cannot_receive(node, peers, network):
    return network.cut((peer, node) for peer in peers)


def cannot_send(node, peers, network):
    return network.cut((node, peer) for peer in peers)


def isolated(node, peers, network):
    return network.cut(link for peer in peers for link in [(node, peer), (peer, node)])


@contextmanager
def removed(node, peers, _):
    # A new leader refuses the change until both peers have replied to it.
    wait_for("the change to be accepted", lambda: peers[0].call("RAFT", "REMOVE", node.id))
    wait_for("the removal", lambda: node.id not in peers[0].voters())
    yield


@contextmanager
def peers_killed(_node, peers, _):
    for peer in peers:
        peer.kill()
    yield
    for peer in peers:
        peer.start()


def peers_paused(_node, peers, _):
    return paused(peers)


@contextmanager
def stopping(node, _peers, _):
    node.process.terminate()
    yield
    assert node.process.wait(TIMEOUT_S) == 0
    node.start()


@contextmanager
def peers_rebuilt(node, peers, network):
    """The peers form a new cluster at the same addresses, from a backup."""
    backup = node.log.with_name("backup.snap")
    peers[0].back_up(backup)
    with isolated(node, peers, network):
        for peer in peers:
            peer.stop()
            shutil.rmtree(peer.data)
            peer.restore(backup, "--cluster")
        for peer in peers:
            peer.start()
        for peer in peers:
            peer.wait_healthy()
    yield


class Condition(NamedTuple):
    cause: Callable
    role: int
    peers_serve: bool = True
    recovers: bool = True
    slow: bool = False


CONDITIONS = {
    "follower-disk-stalled": Condition(disk_stalled, FOLLOWER),
    "leader-disk-stalled": Condition(disk_stalled, LEADER, slow=True),
    "follower-cannot-receive": Condition(cannot_receive, FOLLOWER),
    "leader-cannot-receive": Condition(cannot_receive, LEADER, slow=True),
    "follower-cannot-send": Condition(cannot_send, FOLLOWER),
    "leader-cannot-send": Condition(cannot_send, LEADER, slow=True),
    "follower-isolated": Condition(isolated, FOLLOWER, slow=True),
    "leader-isolated": Condition(isolated, LEADER),
    "follower-removed": Condition(removed, FOLLOWER, recovers=False),
    "leader-removed": Condition(removed, LEADER, recovers=False, slow=True),
    "follower-peers-killed": Condition(peers_killed, FOLLOWER, peers_serve=False),
    "leader-peers-killed": Condition(peers_killed, LEADER, peers_serve=False, slow=True),
    "follower-peers-paused": Condition(peers_paused, FOLLOWER, peers_serve=False, slow=True),
    "leader-peers-paused": Condition(peers_paused, LEADER, peers_serve=False),
    "follower-stopping": Condition(stopping, FOLLOWER),
    "leader-stopping": Condition(stopping, LEADER, slow=True),
    "follower-peers-rebuilt": Condition(peers_rebuilt, FOLLOWER, recovers=False),
}


# Clients. An outcome is a reply, an error code, an HTTP status, or one of these:
CLOSED, SILENT, NIL = "closed", "silent", "nil"
DOWN, INDOUBT = "LOADING", "INDOUBT"

# When a client sends its last command: on the healthy node, at the start of the condition, or
# after the health checks have failed.
BEFORE, AT_ONSET, AFTER = "before", "at onset", "after"


class Kind(NamedTuple):
    when: str
    # Commands separated by semicolons, or an HTTP request. Those before the last are sent early.
    request: str
    outcomes: set
    at_shutdown: frozenset = frozenset({CLOSED})
    # Whether to ignore replies and wait for the connection to close.
    streams: bool = False


def stream(when, request):
    return Kind(when, request, {CLOSED}, streams=True)


KINDS = {
    # Nothing is written to these keys.
    "idle BLPOP": Kind(BEFORE, "BLPOP missing 0", {CLOSED}),
    "idle BLPOP with timeout": Kind(BEFORE, "BLPOP missing 600", {CLOSED}, {NIL}),
    "idle BLMOVE": Kind(BEFORE, "BLMOVE missing other LEFT LEFT 0", {CLOSED}),
    "idle BZPOPMIN": Kind(BEFORE, "BZPOPMIN missing 0", {CLOSED}),
    "idle XREAD": Kind(BEFORE, "XREAD BLOCK 0 STREAMS missing $", {CLOSED}),
    "idle XREAD with timeout": Kind(
        BEFORE, "XREAD BLOCK 600000 STREAMS missing $", {CLOSED}, {NIL}
    ),
    "idle XREADGROUP": Kind(BEFORE, "XREADGROUP GROUP g c BLOCK 0 STREAMS quiet >", {CLOSED}),
    # These keys get data through the peers. A node that still receives the log can answer XREAD.
    "BLPOP": Kind(BEFORE, "BLPOP later 0", {CLOSED, DOWN}),
    "XREAD": Kind(BEFORE, "XREAD BLOCK 0 STREAMS events $", {CLOSED, DOWN, "array"}),
    "subscriber": stream(BEFORE, "SUBSCRIBE channel"),
    "pattern subscriber": stream(BEFORE, "HELLO 3; PSUBSCRIBE chan*"),
    "monitor": stream(BEFORE, "MONITOR"),
    "watcher": stream(BEFORE, "KWATCH key"),
    "HTTP watcher": stream(BEFORE, "GET /watch?prefix=key"),
    "tracking": stream(BEFORE, "HELLO 3; CLIENT TRACKING ON; GET key"),
    "broadcast tracking": stream(BEFORE, "HELLO 3; CLIENT TRACKING ON BCAST"),
    # The node may serve these before it notices the condition.
    "early write": Kind(AT_ONSET, "SET early 1", {"OK", DOWN, INDOUBT}, {"OK", DOWN, CLOSED}),
    "early KEYS": Kind(AT_ONSET, "KEYS key*", {"array", DOWN}, {"array", DOWN, CLOSED}),
    "early idle BLPOP": Kind(AT_ONSET, "BLPOP missing 0", {CLOSED, DOWN}, {CLOSED, DOWN}),
    # "new" is the value that the peers have acknowledged by then.
    "read": Kind(AFTER, "GET key", {DOWN, "new"}),
    "stale read": Kind(AFTER, "READONLY; GET constant", {"value"}),
    "KEYS": Kind(AFTER, "KEYS key*", {DOWN, "array"}),
    "write": Kind(AFTER, "SET refused:plain 1", {DOWN}),
    "transaction": Kind(AFTER, "MULTI; SET refused:multi 1; EXEC", {DOWN}),
    "script": Kind(AFTER, "EVAL redis.call('SET',KEYS[1],1) 1 refused:script", {DOWN}),
    "late BLPOP": Kind(AFTER, "BLPOP ready 0", {CLOSED, DOWN}),
    "late idle BLPOP": Kind(AFTER, "BLPOP missing 0", {CLOSED, DOWN}),
    "late subscriber": stream(AFTER, "SUBSCRIBE channel"),
    "HTTP read": Kind(AFTER, "GET /get?key=constant", {"503", "200"}),
    "HTTP stale read": Kind(AFTER, "GET /get?key=constant&consistency=stale", {"200"}),
    "HTTP write": Kind(AFTER, "POST /set?key=refused:http&value=1", {"503"}),
    "HTTP liveness": Kind(AFTER, "GET /livez", {"200"}),
}


class Client:
    def __init__(self, node, kind, cluster):
        self.kind = kind
        self.is_http = " /" in kind.request
        self.connection = cluster.enter_context(Connection())
        self.connection.connect((HOST, node.http_port if self.is_http else node.port))
        if self.is_http:
            self.last = f"{kind.request} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode()
        else:
            *setup, last = (command.split() for command in kind.request.split(";"))
            for command in setup:
                self.connection.call(*command)
            self.last = encode(last)

    def send(self):
        # A closed connection shows in the outcome.
        with suppress(ConnectionError):
            self.connection.sendall(self.last)

    def read(self):
        if self.is_http:
            status = self.connection.input.readline()
            return status.split()[1].decode() if status else CLOSED
        match self.connection.read():
            case ReplyError() as error:
                return error.code
            case None:
                return NIL
            case list():
                return "array"
            case bytes() as value:
                return value.decode()
            case other:
                return str(other)

    def outcome(self, limit_s):
        deadline = time.monotonic() + limit_s
        try:
            while (left := deadline - time.monotonic()) > 0:
                self.connection.settimeout(left)
                if not self.kind.streams:
                    return self.read()
                if not self.connection.input.read1():
                    return CLOSED
        except ConnectionError:
            return CLOSED
        except TimeoutError:
            pass
        return SILENT


def attach(node, cluster):
    """Connect one client of each kind, and return once the early ones wait."""
    clients = {name: Client(node, kind, cluster) for name, kind in KINDS.items()}
    waiting = [client for client in clients.values() if client.kind.when == BEFORE]
    for client in waiting:
        client.send()
        if client.kind.streams:
            # KWATCH replies with a revision.
            assert re.fullmatch(r"OK|array|old|\d+", client.read()), client.kind
    blocked = sum(not client.kind.streams for client in waiting)
    wait_for("the clients to block", lambda: node.info()["blocked_clients"] == blocked)
    return clients


def poll(probe, wanted, limit_s):
    """Return the probe's result once it is `wanted`, or its last one after `limit_s`."""
    deadline = time.monotonic() + limit_s
    while (result := probe()) != wanted and time.monotonic() < deadline:
        time.sleep(0.1)
    return result


def observe(condition, cluster):
    """Run one condition against all kinds of client. Return what went wrong, by kind."""
    failures = {}
    stops = condition.cause is stopping

    def expect(name, outcome, allowed):
        if outcome not in allowed:
            failures[name] = f"{outcome}, expected {' or '.join(sorted(map(str, allowed)))}"

    def health_unless_stopped():
        try:
            return health(node)
        except OSError:
            return UNHEALTHY if stops else CLOSED

    def settled_health():
        # An election also fails the checks for a moment, before the node can know of the condition.
        if (result := health_unless_stopped()) == UNHEALTHY:
            return poll(health_unless_stopped, HEALTHY, 0.5)
        return result

    def begin(when):
        for name, client in clients.items():
            if client.kind.when == when:
                if when != BEFORE:
                    client.send()
                limit_s = DISCONNECT_S if CLOSED in client.kind.outcomes else REPLY_S
                outcomes[name] = readers.submit(client.outcome, limit_s)

    with ThreadPoolExecutor(len(KINDS)) as readers:
        network = Network(cluster)
        first = cluster.start().nodes[0]
        fill(first, FILLER_KEYS)
        first.call("MSET", "key", "old", "constant", "value")
        first.call("RPUSH", "ready", *range(JOBS))
        first.call("XGROUP", "CREATE", "quiet", "g", "$", "MKSTREAM")
        # The highest ID, so that a restored cluster can start without it.
        node, peers = cluster.nodes[2], cluster.nodes[:2]
        clients, idle, outcomes = attach(node, cluster), node.connect(), {}
        (node if condition.role == LEADER else first).lead()
        node.wait_healthy()

        with condition.cause(node, peers, network):
            begin(AT_ONSET)
            begin(BEFORE)
            expect("health", poll(settled_health, UNHEALTHY, DETECTION_S), {UNHEALTHY})
            if stops:
                node.process.wait(TIMEOUT_S)
            if condition.peers_serve:
                wait_for("a write through a peer", lambda: first.call("SET", "key", "new"))
                first.call("RPUSH", "later", *range(JOBS))
                first.call("XADD", "events", "*", "field", "value")
                first.call("PUBLISH", "channel", "message")
            begin(AFTER)
            for name, outcome in outcomes.items():
                kind = KINDS[name]
                expect(name, outcome.result(), kind.at_shutdown if stops else kind.outcomes)
            if not stops:
                late = Client(node, KINDS["late subscriber"], cluster)
                late.send()
                expect("reconnected subscriber", late.outcome(DISCONNECT_S), {CLOSED})
                expect("lasting health", health(node), {UNHEALTHY})
                try:
                    idle.call("PING")
                except ConnectionError:
                    failures["idle connection"] = CLOSED

        if condition.recovers:
            node.wait_healthy()
            expect("recovered health", poll(lambda: health(node), HEALTHY, DETECTION_S), {HEALTHY})
            # This write follows whatever the node had held back.
            node.call("SET", "recovered", 1)
        first.wait_healthy()
        expect("jobs pushed before", first.call("LLEN", "ready"), {JOBS})
        expect("jobs pushed meanwhile", first.call("LLEN", "later"), {JOBS * condition.peers_serve})
        expect("refused writes applied", str(first.call("KEYS", "refused:*")), {"[]"})
    return failures


@pytest.mark.measures
@pytest.mark.parametrize(
    "condition",
    [pytest.param(name, marks=[pytest.mark.slow] * c.slow) for name, c in CONDITIONS.items()],
)
def test_every_client_learns_of_the_condition(new_cluster, condition):
    if failures := observe(CONDITIONS[condition], new_cluster(3, THREAD_SYNC)):
        pytest.fail("\n".join(f"{kind}: {what}" for kind, what in failures.items()), pytrace=False)


def send(node, *command):
    connection = node.connect()
    connection.sendall(encode(command))
    return connection


@pytest.mark.slow
@pytest.mark.parametrize(("role", "command"), [(LEADER, "EVAL"), (FOLLOWER, "EVAL_RO")])
@pytest.mark.measures
def test_long_script_impairs_no_node(new_cluster, role, command):
    nodes = new_cluster(3).start().leader_first()
    waiting = [send(node, "BLPOP", "missing", 0) for node in nodes]
    for node in nodes:
        wait_for("the client to block", lambda node=node: node.info()["blocked_clients"])
        waiting.append(node.connect())
        waiting[-1].call("SUBSCRIBE", "channel")
    waiting.append(send(nodes[role], command, "while true do end", 0))
    # An impaired node disconnects these clients after four election timeouts, and at least 2.5 s.
    deadline = time.monotonic() + (4 if STOPWATCH else 9)
    while time.monotonic() < deadline:
        assert [health(node) for node in nodes] == [HEALTHY] * 3
        assert select.select(waiting, [], [], 0.2)[0] == []


@pytest.mark.parametrize("keys", [200_000, pytest.param(3_000_000, marks=pytest.mark.slow)])
def test_long_reads_get_a_reply_at_shutdown(new_node, keys):
    node = new_node(LONG_REQUESTS)
    fill(node, keys)
    # The pattern is slow to reject a key.
    pattern = "*[" + "x" * 200 + "]"
    connections = [node.connect() for _ in range(16)]
    for connection in connections:
        connection.call("PING")
    for connection in connections:
        connection.sendall(encode(["KEYS", pattern]))
    wait_for("the reads to start", lambda: node.call("CLIENT", "LIST", "NODE", "self").count(b"cmd=keys") == 16)
    node.stop()
    for connection in connections:
        reply = connection.read()
        assert reply == [] or reply.code == DOWN


# Each command, and its reply when the stop ends its wait.
INTERRUPTED = {
    "BLPOP list 100": None,
    "BLMOVE list taken LEFT LEFT 100": None,
    "BLMPOP 100 1 list LEFT": None,
    "BZPOPMIN set 100": None,
    "XREAD BLOCK 100000 STREAMS stream $": None,
    "XREADGROUP GROUP group worker BLOCK 100000 STREAMS stream >": None,
    "ACQUIRE lock waiter 100 PX 1000": None,
    "WAIT 5 100000": ANY,
}


def has_ended(connection):
    """A pool makes this check, and then sends the next command at once."""
    return select.select([connection], [], [], 0)[0] and connection.recv(1) == b""


@pytest.mark.parametrize("drain_ms", [0, 100])
@pytest.mark.parametrize("role", [LEADER, FOLLOWER], ids=["leader", "follower"])
def test_stopping_node_closes_a_connection_with_its_last_reply(new_cluster, role, drain_ms):
    settings = LONG_REQUESTS | LATE_ELECTIONS | {"client.drain_ms": drain_ms}
    others = new_cluster(3, settings).start().leader_first()
    node = others.pop(role)
    node.call("SET", "lock", "holder")
    node.call("XGROUP", "CREATE", "stream", "group", "$", "MKSTREAM")
    connections = {command: node.connect() for command in INTERRUPTED}
    for command, connection in connections.items():
        connection.sendall(encode(command.split()))
    wait_for("the waits", lambda: int(node.info()["blocked_clients"]) == len(connections))
    # This ends after the first attempts of those commands.
    node.call("SET", "a", 1)
    with paused(others), node.connect() as undecided:
        # The write keeps the node running after the other replies.
        undecided.sendall(encode(["PING"], ["SET", "a", 2]))
        assert undecided.read() == "PONG"
        node.process.terminate()
        for command, connection in connections.items():
            assert connection.read() == INTERRUPTED[command], command
            assert has_ended(connection), command
        assert undecided.read().code in (INDOUBT, DOWN)
        assert has_ended(undecided)
    assert node.process.wait(TIMEOUT_S) == 0


# A draining node takes a pause of this length for the end of a pipeline.
DRAIN_SILENCE_S = 0.04


@pytest.mark.measures
@pytest.mark.parametrize("chunks", [1, 2, 10])
def test_draining_cuts_no_pipeline_that_is_sent_in_chunks(new_cluster, chunks):
    leader, follower, _ = new_cluster(3, {"client.drain_ms": 100}).start().leader_first()
    answered = 0
    with follower.connect() as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        follower.process.terminate()
        # Like a pool, the client checks for the end of the connection before each use.
        while not select.select([connection], [], [], 0)[0]:
            times = [time.monotonic()]
            try:
                for _ in range(chunks):
                    connection.sendall(b"INCR n\r\n" * 20)
                    time.sleep(0.004)
                    times.append(time.monotonic())
                answered = [connection.read() for _ in range(20 * chunks)][-1]
            except ConnectionError:
                # The node is right if a busy machine made this client pause. The time between two
                # chunks spans at most two of these intervals.
                intervals = (end - start for start, end in itertools.pairwise(times))
                if STOPWATCH or 2 * max(intervals, default=0) < DRAIN_SILENCE_S:
                    raise
                return
    assert int(leader.call("GET", "n")) == answered


@pytest.mark.measures
def test_cluster_slots_omits_an_unreachable_member(new_cluster):
    leader, follower, dead = new_cluster(3, {"client.redirect": "moved"}).start().leader_first()

    def ports():
        return [node[1] for node in leader.call("CLUSTER", "SLOTS")[0][2:]]

    assert sorted(ports()) == sorted(node.port for node in (leader, follower, dead))
    dead.kill()
    assert poll(ports, [leader.port, follower.port], DETECTION_S) == [leader.port, follower.port]


def view(node):
    """What the node's cluster JSON and metrics show of its peers and of itself."""
    members = get(node, "/cluster/info").json()["members"]
    metrics = dict(re.findall(r"^raftkv_(\S+) (\S+)$", get(node, "/metrics").text, re.MULTILINE))
    peers = [member for member in members if member["id"] != node.id]
    return {
        "reachable": {peer["id"]: peer["reachable"] for peer in peers},
        "metric": {p["id"]: metrics.get(f'peer_reachable{{peer="{p["id"]}"}}') for p in peers},
        "has_quorum": metrics.get("has_quorum"),
        "available": metrics.get("available"),
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "roles", [[0], [1], [1, 2], [0, 1]], ids=["leader", "follower", "followers", "leader-follower"]
)
@pytest.mark.measures
def test_paused_members_show_as_unreachable(trio, roles):
    stopped = [trio[role] for role in roles]
    observers = [node for node in trio if node not in stopped]
    kinds = {"peer"} if len(stopped) == 1 else {"peer", "availability"}

    def check(nodes, down, limit_s):
        def expected(node):
            reachable = {peer.id: peer not in down for peer in trio if peer is not node}
            metric = {peer: str(int(value)) for peer, value in reachable.items()}
            up = str(int(len(down) < 2))
            return {"reachable": reachable, "metric": metric, "has_quorum": up, "available": up}

        wanted = [expected(node) for node in nodes]
        assert poll(lambda: [view(node) for node in nodes], wanted, limit_s) == wanted

    def events():
        return [get(node, "/cluster/info").json()["events"] for node in observers]

    def check_events(earlier):
        def missing():
            pairs = zip(earlier, events(), strict=True)
            return [kinds - {it["kind"] for it in new if it not in old} for old, new in pairs]

        none = [set()] * len(observers)
        assert poll(missing, none, TIMEOUT_S) == none, events()

    earlier = events()
    with paused(stopped):
        check(observers, stopped, DETECTION_S)
        check_events(earlier)
        earlier = events()
    check(trio, [], DISCONNECT_S)
    check_events(earlier)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old_writes", "new_writes"), [(0, 100), (100, 1)], ids=["higher", "lower"]
)
def test_watch_fails_when_the_cluster_is_rebuilt(new_cluster, cleanup, old_writes, new_writes):
    cluster = new_cluster(3).start()
    first, _, last = cluster.nodes

    def write(count):
        for number in range(count):
            for key in ("seen", "unseen"):
                wait_for("a write", lambda key=key, number=number: first.call("SET", key, number))

    def watchers_connected():
        return first.call("CLIENT", "LIST").count(b"cmd=kwatch") == 4

    def watchers_reconnected():
        # A watcher that retries at once instead of waiting on its connection may never be seen.
        clients = sum(node.info()["connected_clients"] - 1 for node in cluster.nodes[:2])
        return clients >= 2 or time.monotonic() > restarted + 1

    write(old_writes)
    # A late watcher reconnects only after the new cluster has its data; the others keep trying.
    watchers = {}
    for key in ("seen", "unseen"):
        for timing in ("early", "late"):
            command = [BIN / "rkv-cli", "-c", first.address, "--watch", key]
            watcher = cleanup.enter_context(Popen(command, stdout=PIPE, stderr=PIPE, bufsize=0))
            cleanup.callback(watcher.kill)
            watchers[key, timing] = watcher
    wait_for("the watchers to connect", watchers_connected)
    first.call("SET", "seen", "old")
    for timing in ("early", "late"):
        assert b"old" in watchers["seen", timing].stdout.readline()

    late = [watcher for (_, timing), watcher in watchers.items() if timing == "late"]
    for watcher in late:
        watcher.send_signal(signal.SIGSTOP)
    cluster.kill()
    for node in cluster.nodes:
        shutil.rmtree(node.data)
    restarted = time.monotonic()
    # Without its last member the cluster cannot bootstrap, so it has no identity yet.
    for node in cluster.nodes[:2]:
        node.start()
    wait_for("the early watchers to reconnect", watchers_reconnected)
    last.start()
    write(new_writes)
    for watcher in late:
        watcher.send_signal(signal.SIGCONT)

    codes = dict.fromkeys(watchers, 1)
    assert {case: watcher.wait(TIMEOUT_S) for case, watcher in watchers.items()} == codes
    for case, watcher in watchers.items():
        changes, errors = watcher.communicate()
        assert changes == b"", case
        assert b"another cluster" in errors.splitlines()[-1], case


@pytest.fixture
def backup(node, tmp_path):
    node.call("SET", "owner", "backup")
    node.back_up(tmp_path / "backup.snap")
    return tmp_path / "backup.snap"


def wait_until_foreign(node):
    # A starting node also fails the check, until it has elected itself.
    wait_for(
        f"{node} to find that its peers are foreign",
        lambda: "another cluster" in str(node.pipeline(["RAFT", "HEALTH"])[0]),
    )


def check_writes_are_refused(nodes):
    for node in nodes:
        wait_until_foreign(node)
        assert health(node) == UNHEALTHY
    writes = [
        ["SETNX", "lock", 1],
        ["DEL", "owner"],
        ["EVAL", "return redis.call('SETNX', KEYS[1], 1)", 1, "lock"],
    ]
    connections = [send(node, *write) for node in nodes for write in writes]
    for connection in connections:
        reply = connection.read()
        assert isinstance(reply, ReplyError) and reply.code == DOWN, reply
    for node in nodes:
        assert node.pipeline(["READONLY"], ["MGET", "lock", "owner"])[1] == [None, b"backup"]


def test_separately_restored_nodes_refuse_writes(new_cluster, backup):
    nodes = new_cluster(3).nodes
    for node in nodes:
        node.restore(backup)
        node.start()
    check_writes_are_refused(nodes)


@pytest.mark.parametrize("arrival", ["after the restore", "during the restore"])
def test_foreign_node_does_not_stop_a_majority(new_cluster, backup, arrival):
    first, second, foreign = new_cluster(3).nodes
    majority = [first, second]
    first.restore(backup, "--cluster")
    foreign.restore(backup)
    if arrival == "during the restore":
        # The second node is still empty when it meets the foreign one.
        first.settings |= LATE_ELECTIONS
    for node in majority:
        node.start()
    wait_for("a link", lambda: get(first, "/stats").json()["peer_connected"].get("2"))
    if arrival == "after the restore":
        second.wait_healthy()
    foreign.start()
    wait_until_foreign(foreign)
    wait_for("a healthy majority", lambda: all(n.call("RAFT", "HEALTH") for n in majority))
    check_writes_are_refused([foreign])
    assert [node.call("SETNX", "lock", node.id) for node in majority] == [1, 0]
    assert [health(node) for node in majority] == [HEALTHY] * 2


# A bind mount has the device number of its parent, but no rename can cross it either.
MOUNTS = {"tmpfs": 'mount -t tmpfs tmpfs "$0"', "bind": 'mount --bind "$0" "$0"'}


def mount_privately(node, name, mount, cleanup):
    """Put a directory of the node on a mount. Return the data directory as the node sees it."""
    (node.data / name).mkdir(parents=True)
    if not (shutil.which("unshare") and shutil.which("nsenter")):
        pytest.skip("needs unshare and nsenter")
    # This process keeps the namespace alive across restarts of the node, until its input closes.
    script = f"{MOUNTS[mount]} && echo mounted && exec cat"
    command = ["unshare", "--mount", "sh", "-c", script, node.data / name]
    holder = cleanup.enter_context(Popen(command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL))
    if not holder.stdout.readline():
        pytest.skip("needs the privilege to create a mount namespace")
    wrapper = node.log.with_name("raftkvd")
    program = shlex.quote(str(node.bin / "raftkvd"))
    wrapper.write_text(f'#!/bin/sh\nexec nsenter -m -t {holder.pid} {program} "$@"\n')
    wrapper.chmod(0o755)
    node.bin = wrapper.parent
    return Path(f"/proc/{holder.pid}/root{node.data}")


@pytest.mark.disk
@pytest.mark.parametrize("mount", MOUNTS)
@pytest.mark.parametrize("name", ["log", "snap"])
def test_separate_mount_is_refused_or_survives_corruption(new_cluster, cleanup, name, mount):
    cluster = new_cluster(3, {"cluster.readmit": "auto", "storage.segment_bytes": MIB})
    *peers, node = cluster.nodes
    data = mount_privately(node, name, mount, cleanup)
    node.start()
    wait_for("an exit or a reply", lambda: node.process.poll() is not None or node.call("PING"))
    if node.process.poll() is not None:
        assert node.process.returncode == 1
        wait_for_log(node.log, "mount the whole data directory")
        return

    for peer in peers:
        peer.start()
    cluster.wait_ready()
    node.fill(10)
    node.save()
    node.call("SET", "victim", "intact-value")
    node.fill(100)
    node.stop()
    (segment,) = (path for path in data.glob("log/*.wal") if b"intact-value" in path.read_bytes())
    with segment.open("r+b") as file:
        os.pwrite(file.fileno(), b"broken-value", file.read().index(b"intact-value"))

    for _ in range(2):
        node.start()
        node.wait_healthy()
        wait_for("three voters", lambda: node.voters() == {1, 2, 3})
        assert node.pipeline(["GET", "victim"], ["DBSIZE"]) == [b"intact-value", 101]
        node.save()
        node.stop()
        assert node.run("raftkvd", "verify", node.data) == 0
    kept = [path for path in data.rglob("*.wal") if b"broken-value" in path.read_bytes()]
    assert len(kept) == 1 and "damaged-" in str(kept[0]), kept


def cli(node, *arguments, stdin=""):
    command = [BIN / "rkv-cli", "-c", node.address, *arguments]
    return subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )


def databases(node):
    """The keys of databases 0 and 5."""
    replies = node.pipeline(["KEYS", "*"], ["SELECT", 5], ["KEYS", "*"])
    return [b" ".join(sorted(keys)).decode() for keys in replies[::2]]


@pytest.mark.parametrize(
    ("arguments", "stdin", "code", "output", "keys"),
    [
        ("-n 5 FLUSHDB", "", 0, "OK", ["zero", ""]),
        ("-n5 FLUSHDB", "", 0, "OK", ["zero", ""]),
        ("-n 0 FLUSHDB", "", 0, "OK", ["", "five"]),
        ("-n 5 --text FLUSHDB", "", 0, "OK", ["zero", ""]),
        ("-n 5 --db 5 FLUSHDB", "", 0, "OK", ["zero", ""]),
        ("-n 5", "SET new 1\n", 0, "OK", ["zero", "five new"]),
        ("-n 5 --pipe", "SET new 1\n", 0, "", ["zero", "five new"]),
        ("-n 5 --bigkeys", "", 0, "five", ["zero", "five"]),
        # No database is emptied if the target is invalid or ambiguous.
        ("-n 16 FLUSHDB", "", None, "", ["zero", "five"]),
        ("-n 261 FLUSHDB", "", None, "", ["zero", "five"]),
        ("-n 5 --db 0 FLUSHDB", "", None, "", ["zero", "five"]),
        # Here -n is a count.
        ("-n 5 --latency DEL zero five", "", 0, "", ["", "five"]),
        ("-n 5 --stat -i 0.01", "", 0, "", ["zero", "five"]),
        ("-n 1 --watch zero --from 0", "", 0, "zero", ["zero", "five"]),
    ],
)
def test_cli_n_selects_the_database_unless_it_is_a_count(
    trio, arguments, stdin, code, output, keys
):
    node = trio[0]
    node.pipeline(["SET", "zero", 0], ["SELECT", 5], ["SET", "five", 5])
    done = cli(node, *arguments.split(), stdin=stdin)
    assert databases(node) == keys
    if code is None:
        assert done.returncode != 0 and done.stderr
    else:
        assert (done.returncode, done.stderr) == (code, "")
        assert output in done.stdout


def test_cli_count_never_selects_a_database(trio):
    trio[0].pipeline(["SELECT", 5], ["SET", "five", 5])
    cli(trio[0], "--count", "5", "FLUSHDB")
    assert databases(trio[0]) == ["", "five"]

"""Scripts that run long, write much or come in large numbers keep the cluster's guarantees.

Settings are the defaults unless a test names one. BullMQ's long scripts are in test_backlogs.py.
"""

import http.client
import os
import select
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import redis
from harness import (
    HOST,
    KIB,
    LATE_ELECTIONS,
    MIB,
    STOPWATCH,
    TIMEOUT_S,
    ReplyError,
    encode,
    paused,
    wait_for,
)
from keyspace import block, next_change, no_election, run
from memory_use import peak_mib

slow = pytest.mark.slow
# Positions in `leader_first()`.
LEADER, FOLLOWER = 0, 1
on_each_role = pytest.mark.parametrize("role", [LEADER, FOLLOWER], ids=["leader", "follower"])

DEFAULT_REQUEST_TIMEOUT_S = 2.5
# How late a reply may be that is due at a fixed time. The default time limit of a script is longer,
# so a reply that waits for the end of an endless script is too late in either case.
SLACK_S = 2 if STOPWATCH else TIMEOUT_S
PATIENCE_S = 300
UNDECIDED = ("LOADING", "INDOUBT")

INCR = "return redis.call('INCR', KEYS[1])"
SPIN = "for _ = 1, tonumber(ARGV[1]) do end "
ENDLESS = "while true do end"
COPY = "return redis.call('SET', KEYS[2], redis.call('GET', KEYS[1]))"
# The calls with which Laravel's queue moves due jobs.
MOVE_DUE_JOBS = """
    local due = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', ARGV[1])
    if #due > 0 then redis.call('ZREMRANGEBYRANK', KEYS[1], 0, #due - 1) end
    for first = 1, #due, 100 do
      local last = math.min(first + 99, #due)
      redis.call('RPUSH', KEYS[2], unpack(due, first, last))
      for _ = first, last do redis.call('RPUSH', KEYS[3], 1) end
    end
    return due"""


@pytest.fixture
def cluster(new_cluster):
    return new_cluster(3).start()


@pytest.fixture
def nodes(cluster):
    return cluster.leader_first()


@pytest.fixture
def start_patiently(new_cluster):
    """A factory of clusters for a script that needs seconds of CPU, and so minutes on a busy machine."""

    def start(settings=None):
        if STOPWATCH:
            return new_cluster(3).start()
        cluster = new_cluster(3, {"scripts.time_limit_ms": PATIENCE_S * 1000} | (settings or {}))
        cluster.reply_timeout_s = PATIENCE_S
        return cluster.start()

    return start


def send(node, *commands):
    """Return a new connection with these commands in flight."""
    connection = node.connect()
    connection.sendall(encode(*commands))
    return connection


def has_input(connection, timeout_s=0):
    return bool(select.select([connection], [], [], timeout_s)[0])


def errors(replies):
    """The distinct error texts, which are easier to read than thousands of replies."""
    return {str(reply) for reply in replies if isinstance(reply, ReplyError)}


def spins_per_second(node):
    """The speed of SPIN. A script cannot time itself, because TIME is constant while it runs."""
    spins, durations = 1_000_000, []
    with node.connect() as connection:
        connection.call("READONLY")
        for _ in range(10):
            started = time.monotonic()
            connection.pipeline(["EVAL_RO", SPIN, 0, spins])
            durations.append(time.monotonic() - started)
    return spins / min(durations)


def cpu_seconds(node):
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def start_script(gateway, runner, script, *arguments, command="EVAL"):
    """Send a long script to `gateway`. Return the connection once `runner` is busy with it.

    On a slow machine, a short timeout or time limit may have caused a reply by then.
    """
    goal = cpu_seconds(runner) + 0.15
    connection = send(gateway, [command, script, 0, *arguments])
    wait_for("the script to run", lambda: has_input(connection) or cpu_seconds(runner) >= goal)
    return connection


def kill_script(node, connection):
    assert node.call("SCRIPT", "KILL") == "OK"
    reply = connection.read()
    assert isinstance(reply, ReplyError) and "SCRIPT KILL" in str(reply), reply


@contextmanager
def other_clients(nodes, *commands):
    """Repeat a pipeline on every node. Yields a list of its replies, and fails on any error."""
    results, stopping = [], threading.Event()

    def repeat(connection):
        while not stopping.wait(0.005):
            results.append(connection.pipeline(*commands))

    with ThreadPoolExecutor(len(nodes)) as pool:
        clients = pool.map(repeat, [node.connect() for node in nodes])
        try:
            yield results
        finally:
            stopping.set()
        list(clients)
    assert not errors(reply for replies in results for reply in replies)


def add_due_jobs(node, count):
    jobs = [b"%0500d" % number for number in range(count)]
    with node.connect() as connection:
        for first in range(0, count, 500):
            scored = enumerate(jobs[first : first + 500], first)
            connection.call("ZADD", "delayed", *(part for pair in scored for part in pair))
    return jobs


def check_moved(nodes, jobs, reply):
    assert not isinstance(reply, ReplyError), reply
    # pytest would take minutes to print the difference of these lists.
    is_complete = reply == jobs
    assert is_complete, f"the reply has {len(reply)} jobs"
    for node in nodes:
        sizes = run(node, ["ZCARD", "delayed"], ["LLEN", "ready"], ["LLEN", "notify"])
        assert sizes == [0, len(jobs), len(jobs)]
        assert run(node, ["LINDEX", "ready", 0], ["LINDEX", "ready", -1]) == [jobs[0], jobs[-1]]
        assert node.info()["raft_diverging_peers"] == 0


MOVE = ["EVAL", MOVE_DUE_JOBS, 3, "delayed", "ready", "notify", "+inf"]


@on_each_role
@pytest.mark.parametrize("count", [10_000, pytest.param(100_000, marks=slow)])
@pytest.mark.measures
def test_script_moves_a_backlog_of_due_jobs(start_patiently, role, count):
    nodes = start_patiently().leader_first()
    jobs = add_due_jobs(nodes[LEADER], count)
    with (
        no_election(nodes),
        other_clients(nodes, ["INCR", "other"], ["GET", "other"]),
        other_clients(nodes, ["READONLY"], ["LLEN", "ready"]) as stale_reads,
    ):
        check_moved(nodes, jobs, nodes[role].pipeline(MOVE)[0])
    assert {length for _, length in stale_reads} <= {0, count}


@slow
@pytest.mark.measures
def test_large_script_takes_effect_once_when_the_leader_is_killed(start_patiently):
    cluster = start_patiently({"client.request_timeout_ms": PATIENCE_S * 1000})
    leader, follower, _ = nodes = cluster.leader_first()
    jobs = add_due_jobs(leader, 100_000)
    follower.call("INCR", "barrier")
    index = follower.info()["raft_last_log_index"]
    connection = send(follower, MOVE)
    wait_for("the script's first entry", lambda: follower.info()["raft_last_log_index"] > index)
    leader.kill()
    reply = connection.read()
    leader.start()
    cluster.wait_ready()
    check_moved(nodes, jobs, reply)
    cluster.kill()
    cluster.start()
    check_moved(nodes, jobs, reply)


@pytest.mark.slow
@on_each_role
@pytest.mark.measures
def test_other_clients_are_served_between_pipelined_scripts(nodes, role):
    count, spins = 2000, round(spins_per_second(nodes[LEADER]) / 1000)
    script = ["EVALSHA", nodes[role].call("SCRIPT", "LOAD", SPIN + INCR), 1, "n", spins]
    with no_election(nodes), other_clients(nodes, ["INCRBY", "n", 0]) as seen:
        replies = nodes[role].pipeline(*[script] * count)
        assert not errors(replies)
    assert replies == list(range(1, count + 1))
    assert any(0 < n < count for (n,) in seen), "no other write ran between the scripts"


COPIES = [["EVAL", COPY, 2, "source", "copy"]] * 2100
VALUE = b"x" * 200_000


@slow
@pytest.mark.measures
def test_pipelined_copies_use_as_little_memory_as_plain_sets(nodes):
    leader = nodes[LEADER]
    with leader.connect() as connection:
        request = encode(["SET", "source", VALUE])
        for _ in COPIES:
            connection.sendall(request)
        assert not errors([connection.read() for _ in COPIES])
    # A leader accepts 128 MiB of uncommitted entries, whatever their commands.
    limit = max(map(peak_mib, nodes)) + 128
    with no_election(nodes):
        replies = leader.pipeline(*COPIES)
        assert max(map(peak_mib, nodes)) <= limit
    assert not errors(replies)
    assert all(node.call("GET", "copy") == VALUE for node in nodes)


@slow
def test_pipelined_copies_do_not_wedge_a_small_disk(node_on_disk):
    node = node_on_disk(250 * MIB, settings={})
    node.call("SET", "source", VALUE)
    replies = node.pipeline(*COPIES)
    wait_for("writes to resume", lambda: node.call("SET", "key", 1) and node.call(*COPIES[0]))
    node.wait_healthy()
    # Plain SETs of the same size all succeed on this disk.
    assert not errors(replies)


def evaluate_distinct_scripts(node):
    with node.connect() as connection:
        for start in range(0, 2500, 50):
            run(connection, *(["EVAL", f"return {n}", 0] for n in range(start, start + 50)))


def test_eval_does_not_evict_a_loaded_script_in_use(nodes):
    script = ["EVALSHA", nodes[FOLLOWER].call("SCRIPT", "LOAD", INCR), 1, "second"]
    transaction = [["MULTI"], ["INCR", "first"], script, ["EXEC"]]
    with other_clients([nodes[FOLLOWER]], *transaction) as results:
        evaluate_distinct_scripts(nodes[LEADER])
    results.append(run(nodes[LEADER], *transaction))
    assert not errors(replies[-1][1] for replies in results)
    assert nodes[LEADER].call("MGET", "first", "second") == [b"%d" % len(results)] * 2


def test_loaded_script_stays_protected_after_a_snapshot(node):
    # EVAL caches the script first, so SCRIPT LOAD has to change an existing record.
    node.call("EVAL", INCR, 1, "n")
    digest = node.call("SCRIPT", "LOAD", INCR)
    node.save()
    node.kill()
    node.start()
    node.wait_healthy()
    evaluate_distinct_scripts(node)
    assert node.call("EVALSHA", digest, 1, "n") == 2


@pytest.mark.slow
@on_each_role
def test_idle_workers_on_all_nodes_share_the_jobs(new_cluster, role):
    # A node leaves a job to another node's worker for only two heartbeat intervals.
    nodes = new_cluster(3, LATE_ELECTIONS | {"raft.heartbeat_ms": 400}).start().leader_first()
    workers = [block(node, "BRPOP jobs 0") for node in nodes]
    producer, counts = nodes[role].connect(), [0] * len(nodes)
    for job in range(150):
        producer.call("LPUSH", "jobs", job)
        (worker,) = select.select(workers, [], [], producer.gettimeout())[0]
        assert worker.read() == [b"jobs", b"%d" % job]
        position = workers.index(worker)
        counts[position] += 1
        worker.sendall(encode(["BRPOP", "jobs", 0]))
        # Usually enough, and shorter than the interval of `wait_for`.
        time.sleep(0.005)
        wait_for("an idle worker", lambda node=nodes[position]: node.info()["blocked_clients"])
    assert min(counts) >= 25, f"jobs per worker, the leader's first: {counts}"


@on_each_role
def test_lock_lasts_its_full_ttl_while_scripts_run(nodes, role):
    ttl_ms, spins = 408, round(spins_per_second(nodes[LEADER]) * 0.008)

    def held_ms(number, first, second):
        """The time from the first client's request until the second one holds the lock."""
        time.sleep(0.05 * number)
        lock = ["SET", f"lock:{number}", "owner", "NX", "PX", ttl_ms]
        sent = time.monotonic()
        assert first.call(*lock) == "OK"
        wait_for("the lock to expire", lambda: second.call(*lock))
        return round((time.monotonic() - sent) * 1000)

    # Staggered, so that some requests arrive late in the run on any machine.
    numbers = range(1, 11)
    firsts, seconds = ([nodes[role].connect() for _ in numbers] for _ in range(2))
    with ThreadPoolExecutor(len(numbers)) as pool:
        scripts = send(nodes[LEADER], *[["EVAL", SPIN + INCR, 1, "n", spins]] * 64)
        durations = list(pool.map(held_ms, numbers, firsts, seconds))
    # The cluster clock counts whole milliseconds.
    assert min(durations) >= ttl_ms - 2, f"two clients held one lock: {durations}"
    assert [scripts.read() for _ in range(64)] == list(range(1, 65))


def huge_transaction(node, digest):
    """Return the reply to EXEC."""
    return node.pipeline(["MULTI"], *[["EVALSHA", digest, 1, "n"]] * 120_000, ["EXEC"])[-1]


@pytest.mark.slow
@on_each_role
@pytest.mark.measures
def test_huge_transaction_of_scripts_at_max_memory_is_refused(new_cluster, role):
    nodes = new_cluster(3, {"limits.max_memory": 64 * KIB}).start().leader_first()
    digest = nodes[role].call("SCRIPT", "LOAD", "#!lua\n" + INCR)
    nodes[role].call("SET", "large", b"x" * 100 * KIB)
    wait_for("the memory limit", lambda: errors(nodes[role].pipeline(["SET", "probe", 1])))
    with no_election(nodes):
        try:
            reply = huge_transaction(nodes[role], digest)
        finally:
            for node in nodes:
                assert "panic" not in node.log.read_text(), f"{node} panicked"
        # Either the whole transaction or each of its scripts is refused.
        for result in reply if isinstance(reply, list) else [reply]:
            assert isinstance(result, ReplyError) and result.code in ("OOM", "EXECABORT"), result
        assert nodes[role].call("DEL", "large") == 1
        assert [node.call("GET", "n") for node in nodes] == [None] * 3


@slow
@pytest.mark.measures
def test_huge_transaction_of_scripts_commits_whole(start_patiently):
    nodes = start_patiently().leader_first()
    digest = nodes[FOLLOWER].call("SCRIPT", "LOAD", "#!lua\n" + INCR)
    with no_election(nodes):
        reply = huge_transaction(nodes[FOLLOWER], digest)
    assert not errors(reply if isinstance(reply, list) else [reply])
    assert (len(reply), reply[-1]) == (120_000, 120_000)
    assert [node.call("GET", "n") for node in nodes] == [b"120000"] * 3


def test_script_kill_without_a_script_is_notbusy(nodes):
    for node in nodes:
        with pytest.raises(ReplyError, match="^NOTBUSY"):
            node.call("SCRIPT", "KILL")
    # The request must not linger and stop a later script.
    assert [node.call("EVAL", SPIN + INCR, 1, "n", 1_000_000) for node in nodes] == [1, 2, 3]


@on_each_role
@pytest.mark.measures
def test_script_kill_undoes_the_writes_of_a_script(cluster, role):
    """Redis would answer UNKILLABLE once a script has written."""
    leader, _, other = nodes = cluster.leader_first()
    leader.call("SET", "old", 1)
    writes = "redis.call('INCR', 'n') redis.call('DEL', 'old') "
    with no_election(nodes):
        for gateway, script in (
            (leader, ENDLESS),
            (leader, writes + ENDLESS),
            (other, writes + f"while true do pcall(function() {ENDLESS} end) end"),
        ):
            running = start_script(gateway, leader, script)
            waiting = send(gateway, ["EVAL", INCR, 1, "waited"])
            kill_script(nodes[role], running)
            assert waiting.read() > 0
    with pytest.raises(ReplyError, match="^NOTBUSY"):
        nodes[role].call("SCRIPT", "KILL")
    read, expected = ["MGET", "n", "old", "waited"], [[None, b"1", b"3"]] * 3
    assert [node.call(*read) for node in nodes] == expected
    cluster.kill()
    cluster.start()
    assert [node.call(*read) for node in nodes] == expected


def check_health(nodes):
    for node in nodes:
        with node.connect() as connection:
            connection.settimeout(SLACK_S)
            assert connection.call("RAFT", "HEALTH") == "OK"
        with closing(http.client.HTTPConnection(HOST, node.http_port, timeout=SLACK_S)) as probe:
            probe.request("GET", "/readyz")
            response = probe.getresponse()
            assert response.status == 200, response.read()


def start_endless_scripts(nodes, command):
    """EVAL runs on the leader, and EVAL_RO on all followers. Returns connections by node."""
    runners = nodes[:1] if command == "EVAL" else nodes[1:]
    return {node: start_script(node, node, ENDLESS, command=command) for node in runners}


@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
@pytest.mark.measures
def test_endless_script_causes_no_election_and_fails_no_health_check(nodes, command):
    with no_election(nodes):
        running = start_endless_scripts(nodes, command)
        # This is longer than any election timeout.
        deadline = time.monotonic() + 2
        while time.monotonic() < deadline:
            check_health(nodes)
            time.sleep(0.05)
        if command == "EVAL_RO":
            assert nodes[LEADER].call("INCR", "n") == 1
        for node, connection in running.items():
            kill_script(node, connection)
        assert all(node.call("INCR", "n") for node in nodes)


@slow
@on_each_role
@pytest.mark.measures
def test_node_full_of_waiting_writes_still_answers_health_checks_and_script_kill(nodes, role):
    sets = [["SET", "key", b"x" * MIB]] * 40
    running = start_script(nodes[LEADER], nodes[LEADER], ENDLESS)
    with ThreadPoolExecutor() as pool:
        writes = pool.submit(nodes[role].pipeline, *sets)
        try:
            time.sleep(0.5)
            check_health(nodes)
        finally:
            kill_script(nodes[FOLLOWER - role], running)
        assert not errors(writes.result())


@slow
@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
@pytest.mark.measures
def test_cluster_stays_healthy_until_the_time_limit(new_cluster, command):
    # The default is a minute. Five seconds outlast the request timeout and every health threshold.
    limit = {} if STOPWATCH else {"scripts.time_limit_ms": 5000}
    nodes = new_cluster(3, limit).start().leader_first()
    with no_election(nodes):
        started = time.monotonic()
        for connection in start_endless_scripts(nodes, command).values():
            while not has_input(connection, 0.1):
                assert time.monotonic() - started < 300, "the script was never stopped"
                check_health(nodes)
            assert "scripts.time_limit_ms" in str(connection.read())
            assert time.monotonic() - started >= 5, "Redis lets a script run for 5 s"
        assert all(node.call("INCR", "n") for node in nodes)


@slow
@on_each_role
def test_stock_client_that_resends_behind_a_long_script_increments_once(nodes, role):
    leader, gateway, connections = nodes[LEADER], nodes[role], []

    def on_connect(connection):
        connections.append(connection)
        connection.on_connect()

    client = redis.Redis(HOST, gateway.port, socket_timeout=5, redis_connect_func=on_connect)
    with client, ThreadPoolExecutor(1) as pool:
        client.ping()
        running = start_script(leader, leader, ENDLESS)
        # A forwarded command cannot be recalled. This one lets the gateway see that writes wait.
        forwarded = send(gateway, ["INCR", "forwarded"])
        # The leader announces that after 100 ms, and its later replies follow on the same link.
        time.sleep(0.2)
        if gateway is not leader:
            gateway.call("CLIENT", "LIST", "NODE", leader.id)
        increment = pool.submit(client.incr, "n")
        wait_for("the client to time out and reconnect", lambda: len(connections) > 1)
        kill_script(gateway, running)
        assert increment.result() == 1
    assert forwarded.read() == 1
    assert gateway.call("GET", "n") == b"1"


@pytest.mark.slow
@pytest.mark.measures
def test_commands_behind_a_long_script_are_slow_but_succeed(nodes):
    leader, follower, _ = nodes
    # The script runs until the leader has many clients, because connecting does not wait for it.
    script = f"""
        repeat {SPIN} until redis.call('INFO', 'clients'):find('connected_clients:%d%d')
        return redis.call('INCR', 'n')"""
    with no_election(nodes):
        running = start_script(follower, leader, script, 1_000_000)
        writers = [send(node, ["INCR", "n"]) for node in nodes]
        readers = [send(node, ["EXISTS", "none"]) for node in nodes]
        assert not has_input(running, DEFAULT_REQUEST_TIMEOUT_S + 0.5), running.read()
        for _ in range(10):
            leader.connect()
        assert running.read() == 1
        assert {connection.read() for connection in writers} == {2, 3, 4}
        assert [connection.read() for connection in readers] == [0, 0, 0]


def check_verdicts(connections, timeout_s):
    """Every connection gets LOADING or INDOUBT in time."""
    deadline = time.monotonic() + timeout_s + SLACK_S
    for connection in connections:
        assert has_input(connection, max(0, deadline - time.monotonic())), "no verdict in time"
        reply = connection.read()
        assert isinstance(reply, ReplyError) and reply.code in UNDECIDED, reply


# The second value equals the default, but is still an explicit choice.
@pytest.mark.slow
@pytest.mark.parametrize("timeout_ms", [1000, 2500])
@pytest.mark.measures
def test_configured_request_timeout_is_honoured_behind_a_script(new_cluster, timeout_ms):
    nodes = new_cluster(3, {"client.request_timeout_ms": timeout_ms}).start().leader_first()
    with no_election(nodes):
        running = start_script(nodes[LEADER], nodes[LEADER], ENDLESS)
        writers = [send(node, ["INCR", "n"]) for node in nodes]
        check_verdicts([running, *writers], timeout_ms / 1000)


@pytest.mark.slow
@on_each_role
@pytest.mark.measures
def test_lost_majority_gives_its_verdict_in_time_behind_a_script(cluster, role):
    others = cluster.leader_first()
    leader, gateway = others[LEADER], others.pop(role)
    running = start_script(gateway, leader, ENDLESS)
    earlier = send(gateway, ["INCR", "n"])
    with paused(others):
        later = [send(gateway, ["INCR", "n"]), send(gateway, ["GET", "n"])]
        check_verdicts([running, earlier, *later], DEFAULT_REQUEST_TIMEOUT_S)


VISIBLE_WRITES = """
    redis.call('SET', 'old', 'changed') redis.call('SET', 'new', 1) redis.call('RPUSH', 'list', 1)
    redis.call('PUBLISH', 'channel', 'from the script') """
NOTIFY = {"client.notify_keyspace_events": "KA"}


class Observers:
    """Clients of one node that would each notice VISIBLE_WRITES in a different way."""

    def __init__(self, node):
        self.node = node
        self.transaction, self.watch, self.subscriber, self.tracker = (
            node.connect() for _ in range(4)
        )
        run(self.transaction, ["GET", "old"], ["WATCH", "old", "new"])
        self.watch.call("KWATCH", "")
        self.subscriber.call("PSUBSCRIBE", "*")
        run(self.tracker, ["HELLO", 3], ["CLIENT", "TRACKING", "ON"], ["MGET", "old", "marker"])
        self.waiter = block(node, "BLPOP list 0")

    def start_stale_read(self):
        self.reader = send(self.node, ["READONLY"], ["MGET", "old", "new"], ["DBSIZE"])

    def check_stale_read(self):
        assert [self.reader.read() for _ in range(3)] == ["OK", [b"1", None], 1]

    def check_first_event_is_the_marker(self):
        assert next_change(self.watch)[4] == b"marker"
        assert self.subscriber.read()[2] == b"__keyspace@0__:marker"
        assert self.tracker.read() == [b"invalidate", [b"marker"]]
        assert not has_input(self.waiter)
        assert run(self.transaction, ["MULTI"], ["INCR", "n"], ["EXEC"])[-1] is not None


@pytest.mark.parametrize("end", ["kill", "time-limit"])
@pytest.mark.measures
def test_running_or_stopped_script_is_invisible(new_cluster, end):
    limit = {"scripts.time_limit_ms": 1500} if end == "time-limit" else {}
    nodes = new_cluster(3, NOTIFY | limit).start().leader_first()
    leader = nodes[LEADER]
    leader.call("SET", "old", 1)
    all_observers = [Observers(node) for node in nodes]
    with no_election(nodes):
        running = start_script(leader, leader, VISIBLE_WRITES + ENDLESS)
        # A stale read may be answered at once, or wait for the end of the script.
        for observers in all_observers:
            observers.start_stale_read()
        if end == "kill":
            time.sleep(0.3)
            kill_script(leader, running)
        else:
            assert "scripts.time_limit_ms" in str(running.read())
        for observers in all_observers:
            observers.check_stale_read()
            observers.start_stale_read()
            observers.check_stale_read()
        leader.call("SET", "marker", 1)
        for observers in all_observers:
            observers.check_first_event_is_the_marker()


def test_finished_script_is_invisible_until_it_commits(new_cluster):
    # The long election timeout keeps the leader in office while the script runs.
    leader, *followers = new_cluster(3, NOTIFY | LATE_ELECTIONS).start().leader_first()
    leader.call("SET", "old", 1)
    observers = Observers(leader)
    index = leader.info()["raft_last_log_index"]
    with paused(followers):
        script = send(leader, ["EVAL", VISIBLE_WRITES, 0])
        wait_for("the script's entry", lambda: leader.info()["raft_last_log_index"] > index)
        while not has_input(script, 0.1):
            observers.start_stale_read()
            observers.check_stale_read()
        assert script.read().code == "INDOUBT"
        for connection in (observers.subscriber, observers.tracker):
            assert not has_input(connection), connection.read()
        observers.watch.sendall(encode(["PING"]))
        assert next_change(observers.watch) == [b"pong", b""]

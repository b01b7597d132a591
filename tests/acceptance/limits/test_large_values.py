"""Values of 64 MiB and commands of 160 MiB work on every route, with the usual guarantees.

libraries/test_large_jobs.py has the applications that need them.
"""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress

import pytest
import requests
from client_proxy import REPLIES, Links, Proxy
from faults import Network, own_network
from harness import (
    DEFAULT_MEMORY_LIMIT,
    HOST,
    KIB,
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
)
from keyspace import block, no_election
from large_values import (
    COMMAND_LIMIT,
    SETTING,
    VALUE_LIMIT,
    assert_same,
    brief,
    document,
)
from recordings import FIXTURES, start_held
from security import PASSWORD, password_file
from slow_network import SlowNetwork
from slowness import MB, Probe
from transfer import cli, execute

pytest_plugins = ["migration"]
pytestmark = pytest.mark.slow

# Only SAVE takes a snapshot.
SETTINGS = LONG_REQUESTS | {"storage.snapshot_log_bytes": 1024 * MIB}
# A busy test machine must not cause a failover.
PATIENT = ("--node-timeout", "10s", "--timeout", "25s")
# Only a quiet machine must copy the largest value within the default request timeout.
REQUESTS = {} if STOPWATCH else LONG_REQUESTS


@pytest.fixture
def node(new_node):
    return new_node(SETTINGS)


def restart(node):
    node.kill()
    node.start()
    node.wait_healthy()


def refusal(server, *command):
    (reply,) = server.pipeline(command)
    if not isinstance(reply, ReplyError):
        pytest.fail(f"{command[0]} returned {brief(reply)}")
    return str(reply)


def wait_until_parts_are_freed(*nodes):
    wait_for("no parts", lambda: not any(it.info()["upload_bytes"] for it in nodes), 3 * TIMEOUT_S)


# The limits


def test_largest_value_keeps_its_place_in_a_pipeline(node):
    value = document()
    steps = [
        (["SET", "report", "draft"], "OK"),
        (["GET", "report"], b"draft"),
        (["SET", "report", value, "GET"], b"draft"),
        (["STRLEN", "report"], VALUE_LIMIT),
        (["SET", "report", value + b"x"], f"ERR argument is larger than {VALUE_LIMIT} bytes"),
        (["GET", "report"], value),
        (["SET", "report", "final"], "OK"),
        (["GET", "report"], b"final"),
    ]
    commands, replies = zip(*steps, strict=True)
    assert_same(node.pipeline(*commands), list(replies))
    assert int(node.call("CONFIG", "GET", "proto-max-bulk-len")[1]) == VALUE_LIMIT
    assert node.info()["upload_bytes"] == 0


def test_largest_command_and_reply(node):
    client, value = node.connect(), document()
    # Each argument counts with four more bytes.
    rest = value[: COMMAND_LIMIT - 2 * VALUE_LIMIT - len("MSETabc") - 7 * 4]
    client.call("MSET", "a", value, "b", value, "c", rest)
    assert client.call("STRLEN", "c") == len(rest)
    assert_same(client.call("MGET", "a", "b"), [value, value])
    assert "160 MiB" in refusal(client, "MGET", "a", "b", "a")
    error = refusal(client, "MSET", "x", value, "y", value, "z", rest + b"x")
    assert error == f"ERR command is larger than {COMMAND_LIMIT} bytes"
    assert client.call("DBSIZE") == 3


def test_transaction_above_the_limit_has_no_effect(node):
    client, write = node.connect(), encode(["APPEND", "report", document(COMMAND_LIMIT // 20)])
    client.call("MULTI")
    for number in range(1, 21):
        client.sendall(write)
        reply = client.read()
        assert (reply == "QUEUED") == (number < 20), reply
    assert refusal(client, "EXEC").startswith("EXECABORT")
    assert client.call("DBSIZE") == 0


def test_string_grows_to_the_limit_and_no_further(node):
    client, bits = node.connect(), 8 * VALUE_LIMIT
    assert client.call("SETRANGE", "log", VALUE_LIMIT - 2, "a") == VALUE_LIMIT - 1
    assert client.call("APPEND", "log", "b") == VALUE_LIMIT
    assert client.call("SETRANGE", "log", VALUE_LIMIT - 1, "c") == VALUE_LIMIT
    assert client.call("SETBIT", "bloom", bits - 1, 1) == 0
    assert "exceeds maximum" in refusal(client, "APPEND", "log", "d")
    assert "exceeds maximum" in refusal(client, "SETRANGE", "log", VALUE_LIMIT, "d")
    assert "out of range" in refusal(client, "SETBIT", "bloom", bits, 1)
    restart(node)
    assert node.pipeline(["GETRANGE", "log", -3, -1], ["BITPOS", "bloom", 1]) == [b"\0ac", bits - 1]


def test_script_cannot_store_more_than_a_client_can_send(node):
    start = "local v = string.rep(string.rep('x', 2^13), 2^13) return redis.call"
    assert "an argument exceeds" in refusal(node, "EVAL", f"{start}('SET', 'k', v .. 1)", 0)
    entry = f"{start}('XADD', 'k', '*', 1, v, 2, v, 3, v)"
    assert "a stream entry exceeds" in refusal(node, "EVAL", entry, 0)
    assert node.pipeline(["DBSIZE"], ["SAVE"]) == [0, "OK"]


def test_many_clients_have_open_transactions(node):
    clients, value = [node.connect() for _ in range(14)], document(MIB)
    for key, client in enumerate(clients):
        assert client.pipeline(["MULTI"], *[["RPUSH", key, value]] * 5) == ["OK", *["QUEUED"] * 5]
    for client in clients:
        client.sendall(encode(["EXEC"]))
    assert [client.read() for client in clients] == [[1, 2, 3, 4, 5]] * 14


# The routes


def test_largest_elements_survive_a_snapshot(node):
    client, value = node.connect(), document()
    client.call("RPUSH", "queue", "first", value, "last")
    client.call("HSET", "job", "result", value)
    client.call("XADD", "events", "1-1", "body", value)
    node.save()
    restart(node)
    node.assert_has_snapshot()
    assert_same(node.call("LRANGE", "queue", 0, -1), [b"first", value, b"last"])
    assert_same(node.call("HGETALL", "job"), [b"result", value])
    entries = [[b"1-1", [b"body", value]]]
    assert_same(node.call("XREAD", "STREAMS", "events", 0), [[b"events", entries]])


def test_script_passes_the_largest_value_to_a_blocked_client(node):
    value, worker = document(), block(node, "BLPOP queue 0")
    script = "redis.call('RPUSH', KEYS[1], ARGV[1]) return ARGV[1]"
    assert_same(node.call("EVAL", script, 1, "queue", value), value)
    assert_same(worker.read(), [b"queue", value])


def test_collection_of_small_elements_is_dumped_and_restored(node):
    pages = [document(100_000, seed) for seed in range(140)]
    node.call("RPUSH", "pages", *pages)
    node.call("RESTORE", "copy", 0, node.call("DUMP", "pages"))
    assert_same(node.call("LRANGE", "copy", 0, -1), pages)


def test_small_message_follows_the_largest_one(node):
    value, subscriber, publisher = document(), node.connect(), node.connect()
    publisher.call("HELLO", 3)
    for client in (subscriber, publisher):
        client.call("SUBSCRIBE", "edits")
    publisher.sendall(encode(["PUBLISH", "edits", value], ["PUBLISH", "edits", "saved"]))
    messages = [[b"message", b"edits", it] for it in (value, b"saved")]
    # The publisher's own messages share a connection with its replies.
    received = [publisher.read() for _ in range(4)]
    assert_same([it for it in received if it != 2], messages)
    assert_same([subscriber.read(), subscriber.read()], messages)


def test_http_and_the_cli_carry_the_largest_value_and_a_watch_sees_it(node):
    first, second, url = document(seed=1), document(seed=2), f"{node.url}/kv/report?raw"
    with node.connect() as watcher:
        watcher.call("KWATCH", "report")
        requests.put(url, first, timeout=TIMEOUT_S).raise_for_status()
        node.call("SET", "report:state", "done")
        events = (it[4:] for it in iter(watcher.read, None) if it[2] != b"progress")
        assert_same([next(events), next(events)], [[b"report", first], [b"report:state", b"done"]])
    swap = execute("rkv-cli", "-c", node.address, "-x", "GETSET", "report", stdin=second)
    assert_same(swap.stdout, first + b"\n")
    assert_same(requests.put(url, first + b"x", timeout=TIMEOUT_S).status_code, 413)
    assert_same(requests.get(url, timeout=TIMEOUT_S).content, second)


def test_largest_value_passes_through_backups_and_files(node, backup, tmp_path):
    value, snapshot, rdb = document(), tmp_path / "backup.rkv", tmp_path / "dump.rdb"
    # The value is only in the log of the continuous backup.
    backup.start(node)
    node.call("SET", "report", value)
    backup.stop(node)
    backup.restore(settings=SETTINGS).back_up(snapshot)
    cli(backup.restore(source=snapshot, settings=SETTINGS), "export", rdb)
    node.call("FLUSHALL")
    cli(node, "import", rdb)
    assert_same(node.call("GET", "report"), value)


def test_live_migration_copies_and_follows_the_largest_values(migration, node):
    value, source = document(), migration.source
    source.call("CONFIG", "SET", "rdbcompression", "no")
    source.call("HSET", "job", "result", value)
    migration.follow()
    source.call("SET", "report", value)
    migration.catch_up()
    assert "caught up" in migration.command("--finish")
    migration.tool.wait()
    assert source.info()["sync_full"] == 1
    assert_same(node.call("HGET", "job", "result"), value)
    source.call("DEL", "report", "job")
    node.call("DEL", "job")
    cli(node, "export", migration.url)
    assert_same(source.call("GET", "report"), value)


# Failures


def test_largest_pop_survives_a_failover_and_displaces_no_cached_reply(new_cluster):
    cluster, value = new_cluster(3, SETTINGS), document()
    links = Links(cluster)
    proxy = Proxy(cluster.start(), *PATIENT).start()
    worker = proxy.connect()
    worker.call("RPUSH", "queue", value, "next")
    increment = ("SESSION", "DO", cluster.nodes[0].call("SESSION", "OPEN"), 1, 1, "INCR", "orders")
    assert cluster.nodes[0].call(*increment) == 1
    fields = worker.call("INFO", "server").split()
    home, other, _ = sorted(cluster.nodes, key=lambda it: b"tcp_port:%d" % it.port not in fields)
    # The sockets hold only the start of the element when the node is killed.
    with links.cut([home], [REPLIES]):
        worker.sendall(encode(["LPOP", "queue"]))
        wait_for("the pop", lambda: other.call("LLEN", "queue") == 1)
        home.kill()
    assert_same(worker.read(), value)
    assert other.pipeline(["LRANGE", "queue", 0, -1], increment) == [[b"next"], 1]
    assert proxy.failovers() > 0


def test_largest_message_does_not_keep_another_subscriber_from_resuming(new_cluster):
    cluster, value = new_cluster(1, SETTINGS), document()
    links = Links(cluster)
    (node,) = cluster.start().nodes
    proxy = Proxy(cluster, "--timeout", "25s").start()
    subscriber = proxy.connect()
    subscriber.call("SUBSCRIBE", "orders")

    def probes():
        return int(re.match(r"calls=(\d+)", node.info()["cmdstat_proxy|status"])[1])

    # The next probe asks the node to keep its history. Each of the proxy's two control connections
    # may have an earlier one in flight.
    before = probes()
    wait_for("a new probe", lambda: probes() > before + 2)
    with links.cut([node]):
        wait_for("the proxy to notice", lambda: not proxy.get("/readyz").ok)
        links.forget_connections()
        for channel, message in (("orders", "paid"), ("edits", value), ("orders", "shipped")):
            node.call("PUBLISH", channel, message)
    assert [subscriber.read()[2] for _ in range(2)] == [b"paid", b"shipped"]
    assert proxy.failovers() > 0


@contextmanager
def interrupted_upload(cluster, value):
    """Start the cluster, and pause a follower while it uploads a transaction with the value."""
    Network(cluster, delay_s=0.004)
    leader, gateway, other = cluster.start().leader_first()
    client = gateway.connect()
    client.pipeline(["MULTI"], ["INCR", "jobs"], ["RPUSH", "queue", value])
    client.sendall(encode(["EXEC"], ["RPUSH", "queue", "next"]))
    wait_for("the first parts", lambda: other.info()["upload_bytes"])
    with paused([gateway]):
        assert other.call("DBSIZE") == 0
        yield client, leader, gateway, other


def test_upload_runs_once_through_a_snapshot_and_the_loss_of_the_leader(new_cluster):
    cluster, value = new_cluster(3, SETTINGS | LATE_ELECTIONS), document(20 * MIB)
    with interrupted_upload(cluster, value) as (client, leader, gateway, other):
        # A leader would drop the parts of the silent gateway if the snapshot took long.
        leader.kill()
        other.save()
        other.kill()
        other.start()
    assert [client.read(), client.read()] == [[1, 1], 2]
    for node in (gateway, other):
        node.wait_healthy()
        replies = node.pipeline(["GET", "jobs"], ["LRANGE", "queue", 0, -1])
        assert_same(replies, [b"1", [value, b"next"]])
    wait_until_parts_are_freed(gateway, other)


def test_parts_are_freed_after_their_gateway_is_gone_for_good(new_cluster):
    cluster = new_cluster(3, SETTINGS | LATE_ELECTIONS)
    with interrupted_upload(cluster, document(20 * MIB)) as (_, leader, gateway, other):
        gateway.kill()
    wait_until_parts_are_freed(leader, other)
    assert other.call("DBSIZE") == 0


# Slow links


def write_beside_small_commands(cluster, rate, values):
    """SET the values at once through a follower. Return the longest wait of a small command."""
    network = SlowNetwork(cluster)
    leader, follower, _ = cluster.start().leader_first()
    network.limit(rate)
    # Encoding holds the interpreter's lock, which would delay the probes.
    writes = [encode(["SET", key, value]) for key, value in enumerate(values)]
    clients = [follower.connect() for _ in writes]
    for client in clients:
        client.settimeout(4 * TIMEOUT_S)
    probes = [
        Probe(node, verb, "orders") for node in (leader, follower) for verb in ("INCR", "GET")
    ]
    with no_election(cluster.nodes), ExitStack() as stack, ThreadPoolExecutor(len(writes)) as pool:
        for probe in probes:
            stack.enter_context(probe.running())
        list(pool.map(Connection.sendall, clients, writes))
        assert [client.read() for client in clients] == ["OK"] * len(clients)
    print(*probes, sep="\n")
    assert [error for probe in probes for error in probe.errors] == []
    assert_same(leader.call("MGET", *range(len(values))), values)
    return max(max(probe.latencies_s) for probe in probes)


@pytest.mark.measures
def test_largest_value_on_a_slow_link_causes_no_election_and_no_long_wait(cleanup, new_cluster):
    cleanup.enter_context(own_network())
    longest_s = write_beside_small_commands(new_cluster(3, REQUESTS), 20 * MB, [document()])
    assert not STOPWATCH or longest_s < 0.5


@contextmanager
def starved(node):
    """Let the node run for 4 of every 40 ms. A thread would wait for the interpreter's lock."""
    program = f"""
import os, select, signal, sys, time
while not select.select([sys.stdin], [], [], 0.004)[0]:
    os.kill({node.process.pid}, signal.SIGSTOP)
    time.sleep(0.036)
    os.kill({node.process.pid}, signal.SIGCONT)
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE):
        yield


@pytest.mark.measures
def test_largest_value_causes_no_election_if_the_leader_gets_a_tenth_of_a_core(new_cluster):
    cluster = new_cluster(3, REQUESTS).start()
    leader, *_ = cluster.leader_first()
    value = document()
    # A busy machine may already give the leader that little.
    with no_election(cluster.nodes), starved(leader) if STOPWATCH else nullcontext():
        assert leader.call("SET", "report", value) == "OK"
        assert_same(leader.call("GET", "report"), value)


@pytest.mark.measures
def test_concurrent_uploads_outlast_the_request_timeout(cleanup, new_cluster):
    cleanup.enter_context(own_network())
    values = [document(8 * MB, seed) for seed in range(4)]
    write_beside_small_commands(new_cluster(3), 10 * MB, values)


# Memory


def test_full_node_refuses_a_large_set_and_runs_a_large_del(node):
    keys = [(b"cache:%d:" % number).ljust(KIB, b"k") for number in range(14_000)]
    node.call("MSET", *(argument for key in keys[::7] for argument in (key, "html")))
    node.call("CONFIG", "SET", "maxmemory", MIB)
    wait_for("the memory limit", lambda: "OOM" in str(node.pipeline(["APPEND", "probe", 1])))
    error = refusal(node, "SET", "report", document(14 * MIB))
    assert error.startswith("OOM")
    assert_same(node.call("DEL", *keys), 2000)
    wait_until_parts_are_freed(node)
    wait_for("free memory", lambda: node.call("SET", "probe", 1))


@pytest.mark.disk
def test_node_of_512_mib_survives_ten_large_clients(new_node, confine):
    node = new_node(LONG_REQUESTS | DEFAULT_MEMORY_LIMIT)
    confine(node, 512 * MIB)
    restart(node)

    def from_ten_clients(*command):
        request = encode(command)

        def call(_):
            with node.connect() as client:
                client.sendall(request)
                return brief(client.read())

        with ThreadPoolExecutor(10) as pool:
            return set(pool.map(call, range(10)))

    (error,) = from_ten_clients("SET", "report", document())
    assert SETTING in error
    value = document(15 * MIB)
    for command, expected in ((["SET", "report", value], "OK"), (["GET", "report"], brief(value))):
        replies = from_ten_clients(*command)
        assert {reply for reply in replies if SETTING not in reply} == {expected}
    # Every node accepts this size.
    replies = from_ten_clients("SET", "report", value[: 8 * MIB])
    assert replies == {"OK"}
    # The refusal does not wait for the value.
    client = node.connect()
    client.sendall(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n" % VALUE_LIMIT)
    assert SETTING in str(client.read())


def test_one_small_member_lowers_the_limit_and_stored_values_stay_usable(new_cluster):
    cluster, limit = new_cluster(3, SETTINGS).start(), 16 * MIB
    (leader, follower, small), value = cluster.leader_first(), document(limit + 1)
    leader.call("RPUSH", "queue", value)

    def can_grow():
        reply, _ = leader.pipeline(["SETRANGE", "probe", limit, "x"], ["DEL", "probe"])
        return reply == limit + 1

    small.settings[SETTING] = 2 * limit
    restart(small)
    wait_for("the lower limit", lambda: not can_grow())
    for node in cluster.nodes:
        assert node.call("DBSIZE") == 1
        error = refusal(node, "SET", "report", value)
        assert str(limit) in error and SETTING in error
    assert follower.call("SETRANGE", "report", limit - 1, "x") == limit
    assert_same(small.call("LPOP", "queue"), value)
    del small.settings[SETTING]
    restart(small)
    wait_for("the higher limit", can_grow)


def test_client_gets_large_buffers_only_after_it_logs_in(node):
    node.settings |= password_file(node, PASSWORD)
    node.credentials = [PASSWORD]
    restart(node)
    value, stranger = document(20 * MIB), node.connect_anonymously()
    with suppress(ConnectionError):
        stranger.sendall(encode(["SET", "report", value])[: 256 * KIB])
        assert isinstance(stranger.read(), ReplyError)
    with Connection() as http:
        http.connect((HOST, node.http_port))
        head = b"PUT /kv/report?raw HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
        http.sendall(head % len(value))
        assert http.input.readline().split()[1] in (b"401", b"413")
    commands = ["AUTH", PASSWORD], ["APPEND", "report", value]
    assert_same(node.connect_anonymously().pipeline(*commands), ["OK", len(value)])


# Earlier releases


def test_old_data_gets_the_current_limits_although_the_upgrade_is_held(new_cluster):
    (node,) = start_held(new_cluster(1, SETTINGS), FIXTURES / "v6/backup.snap").nodes
    value = document(9 * MIB)
    node.call("SET", "report", value)
    restart(node)
    assert_same(node.call("GET", "report"), value)


def test_proxy_of_the_previous_release_carries_large_values(new_cluster, node, old_bin):
    proxy = Proxy(new_cluster(0), *PATIENT, seeds=[node], binaries=old_bin).start()
    large = document(20 * MIB)
    proxy.call("RPUSH", "queue", large, "next")
    assert_same(proxy.call("LPOP", "queue"), large)
    assert proxy.call("LRANGE", "queue", 0, -1) == [b"next"]

"""A write does not run twice if its client gives up waiting and sends it again.

The rule is the same for the proxy and for a node's own clients, so most tests take both routes.
Their write is a script that runs until the test ends it, whatever the speed of the machine.
"""

import fcntl
import select
import socket
import struct
import termios
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from client_proxy import Proxy
from harness import (
    HOST,
    LONG_REQUESTS,
    TIMEOUT_S,
    Cluster,
    ReplyError,
    encode,
    paused,
    wait_for,
    wait_for_log,
)
from verdicts import has_unread_request

on_each_route = pytest.mark.parametrize("route", ["node", "proxy"])

# A client that closes its connection has given up if it was silent for 200 ms.
PATIENCE_S = 0.4
REDIS_RB_TIMEOUT_S = 1
REFUSAL = "INDOUBT an identical write may have run"
# A script can see this many clients connect, because connecting does not wait for it.
CROWD = 30
STARTED = "the long script has started"
SCRIPT = f"""
    redis.log(redis.LOG_WARNING, '{STARTED}')
    repeat
      for _ = 1, 100000 do end
    until tonumber(redis.call('INFO', 'clients'):match('connected_clients:(%d+)')) >= {CROWD}
    return redis.call('INCR', KEYS[1])"""
LONG_INCR = ("EVAL", SCRIPT, 1, "n")
LONG_WAIT = ("WAIT", 5, 0)


class Scene:
    """One node, and the `server` that clients use, which is that node or a proxy."""

    def __init__(self, node, server):
        self.node, self.server = node, server

    def wait_for_script(self):
        wait_for_log(self.node.log, STARTED)

    def end_script(self):
        """Let the long script finish. Its later runs finish at once."""
        for _ in range(CROWD):
            self.node.connect()

    def abandon(self, *commands):
        """Send commands that include the long script, and give up while it runs."""
        client = send(self.server, *commands)
        self.wait_for_script()
        self.give_up(client)

    def give_up(self, client):
        """Give up once the server has read everything, as it does within a library's timeout."""

        def is_sent():
            return not any(fcntl.ioctl(client, termios.TIOCOUTQ, bytes(4)))

        wait_for("the server to read", lambda: is_sent() and not has_unread_request(self.server))
        give_up(client)

    def resend(self, *commands):
        """Send the commands on a new connection, end the script, and return their replies."""
        client = send(self.server, *commands)
        self.end_script()
        return read(client, len(commands))

    def counts(self, *keys):
        return counts(self.node, *keys)


@pytest.fixture
def scene(route, new_node, new_cluster):
    node = new_node({"scripts.time_limit_ms": int(TIMEOUT_S * 1000)})
    return Scene(node, node if route == "node" else Proxy(new_cluster(0), seeds=[node]).start())


def send(server, *commands):
    """Return a new connection with these commands in flight."""
    client = server.connect()
    client.sendall(encode(*commands))
    return client


def give_up(client):
    time.sleep(PATIENCE_S)
    client.close()


def read(client, count=1):
    """Return the next replies. REFUSAL stands for any error that starts with it."""
    replies = [client.read() for _ in range(count)]
    return [REFUSAL if str(reply).startswith(REFUSAL) else reply for reply in replies]


def counts(server, *keys):
    """Return the counters once the writes that were in flight have run."""
    wait_for("a write", lambda: server.call("SET", "barrier", 1))
    return [int(value or 0) for value in server.call("MGET", *keys)]


@pytest.mark.slow
@on_each_route
def test_redis_py_with_its_defaults_runs_a_long_script_once(scene):
    connections = []

    def on_connect(connection):
        connections.append(connection)
        connection.on_connect()

    client = redis.Redis(HOST, scene.server.port, redis_connect_func=on_connect)
    with client, ThreadPoolExecutor(1) as pool:
        result = pool.submit(client.execute_command, *LONG_INCR)
        try:
            scene.wait_for_script()
            before = len(connections)
            wait_for("the client to time out and reconnect", lambda: len(connections) > before)
        finally:
            scene.end_script()
        with pytest.raises(redis.ResponseError, match=REFUSAL):
            result.result()
    assert scene.counts("n") == [1]


@on_each_route
def test_only_one_copy_is_refused_and_it_does_not_wait(scene):
    scene.abandon(LONG_INCR)
    client = send(scene.server, LONG_INCR)
    assert read(client) == [REFUSAL]
    scene.end_script()
    assert scene.counts("n") == [1]
    assert client.call(*LONG_INCR) == 2


@on_each_route
def test_write_is_remembered_after_it_has_finished(scene):
    scene.abandon(LONG_INCR)
    # The reply shows that the server has seen the earlier close.
    assert scene.server.call("PING") == "PONG"
    scene.end_script()
    assert scene.counts("n") == [1]
    assert scene.resend(LONG_INCR) == [REFUSAL]
    assert scene.counts("n") == [1]


@on_each_route
def test_answered_writes_of_a_resent_pipeline_run_once(scene):
    pipeline = [("INCR", "a"), ("INCR", "a"), ("SCRIPT", "LOAD", "return 1"), LONG_INCR]
    client = send(scene.server, *pipeline)
    first, second, digest = read(client, 3)
    assert (first, second) == (1, 2)
    scene.wait_for_script()
    give_up(client)
    # Loading a script is safe to repeat.
    assert scene.resend(*pipeline) == [REFUSAL, REFUSAL, digest, REFUSAL]
    assert scene.counts("a", "n") == [2, 1]


@on_each_route
def test_write_of_an_earlier_pipeline_is_not_remembered(scene):
    client = scene.server.connect()
    assert client.call("INCR", "a") == 1
    time.sleep(PATIENCE_S)
    client.sendall(encode(LONG_INCR))
    scene.wait_for_script()
    give_up(client)
    assert scene.resend(LONG_INCR, ("INCR", "a")) == [REFUSAL, 2]


@on_each_route
def test_transaction_is_refused_as_a_whole(scene):
    transaction = [("MULTI",), ("INCR", "a"), LONG_INCR, ("EXEC",)]
    scene.abandon(*transaction)
    # The same command outside the transaction is another write.
    replies = scene.resend(("INCR", "a"), *transaction, ("PING",))
    assert replies == [2, "OK", "QUEUED", "QUEUED", REFUSAL, "PONG"]
    assert scene.counts("a", "n") == [2, 1]


@on_each_route
def test_pipeline_that_is_resent_repeatedly_runs_once(scene):
    pipeline = [("INCR", "a"), LONG_INCR]
    scene.abandon(*pipeline)
    # The last write waits for the script, so the client gives up on each copy too.
    for attempt in range(2):
        client = send(scene.server, *pipeline, ("INCR", f"waits:{attempt}"))
        assert read(client, 2) == [REFUSAL, REFUSAL]
        give_up(client)
    assert scene.resend(*pipeline) == [REFUSAL, REFUSAL]
    assert scene.counts("a", "n") == [1, 1]


def pushes(count):
    return [("RPUSH", "jobs", f"{number:0100}") for number in range(count)]


def assert_pushed_once(scene, commands, replies):
    scene.counts("n")
    jobs = scene.node.call("LRANGE", "jobs", 0, -1)
    assert len(jobs) == len(set(jobs))
    accepted = {
        it[2].encode() for it, reply in zip(commands, replies, strict=True) if reply != REFUSAL
    }
    assert accepted <= set(jobs)


@on_each_route
def test_pipeline_that_exceeds_flow_control_runs_once(scene):
    commands = pushes(6000)
    scene.abandon(LONG_INCR, *commands)
    first, *replies = scene.resend(LONG_INCR, *commands)
    assert first == REFUSAL
    assert_pushed_once(scene, commands, replies)


@on_each_route
def test_thousands_of_answered_writes_run_once_although_a_copy_times_out_too(scene):
    commands, wait = pushes(3000), LONG_WAIT
    client = scene.server.connect()
    # The pause lets the whole pipeline arrive before any of it is answered.
    scene.node.call("CLIENT", "PAUSE", int(TIMEOUT_S * 1000), "WRITE", "NODE", "self")
    client.sendall(encode(*commands[:1500]))
    wait_for("the server to read", lambda: not has_unread_request(scene.server))
    client.sendall(encode(*commands[1500:], wait))
    scene.node.call("CLIENT", "UNPAUSE")
    assert read(client, len(commands))[-1] == len(commands)
    scene.give_up(client)
    for _ in range(2):
        client = send(scene.server, *commands, wait)
        assert set(read(client, len(commands))) == {REFUSAL}
        scene.give_up(client)
    assert scene.node.call("LLEN", "jobs") == len(commands)


@on_each_route
@pytest.mark.parametrize("wait", ["BLPOP jobs 0", "XREAD BLOCK 0 STREAMS jobs $"])
def test_worker_that_writes_before_it_waits_can_be_restarted(scene, wait):
    for count in range(1, 3):
        client = send(scene.server, ("INCR", "heartbeats"), wait.split())
        assert read(client) == [count]
        scene.give_up(client)


@on_each_route
def test_write_before_a_blocking_command_is_remembered_while_it_is_unanswered(scene):
    scene.abandon(LONG_INCR, ("BLPOP", "jobs", 0))
    assert scene.resend(LONG_INCR) == [REFUSAL]


@on_each_route
def test_writes_around_a_wait_for_replicas_run_once(scene):
    pipeline = [("INCR", "before"), LONG_WAIT, ("INCR", "after")]
    client = send(scene.server, *pipeline)
    assert read(client) == [1]
    scene.give_up(client)
    client = send(scene.server, *pipeline)
    assert read(client) == [REFUSAL]
    scene.give_up(client)
    before, after = scene.counts("before", "after")
    assert before == 1 and after <= 1


@on_each_route
def test_write_that_a_pause_holds_runs_once(scene):
    scene.node.call("CLIENT", "PAUSE", int(TIMEOUT_S * 1000), "WRITE", "NODE", "self")
    scene.give_up(send(scene.server, ("INCR", "a")))
    client = send(scene.server, ("INCR", "a"))
    scene.node.call("CLIENT", "UNPAUSE")
    assert read(client) in ([1], [REFUSAL])
    assert scene.counts("a") in ([0], [1])


@on_each_route
def test_copy_is_remembered_while_its_rest_waits(scene):
    scene.abandon(LONG_INCR)
    client = send(scene.server, LONG_INCR, ("WATCH", "x"))
    assert read(client) == [REFUSAL]
    scene.give_up(client)
    assert scene.resend(LONG_INCR) == [REFUSAL]
    assert scene.counts("n") == [1]


@on_each_route
def test_transaction_is_recognised_although_its_watched_key_has_changed(scene):
    transaction = [("MULTI",), ("INCR", "a"), LONG_INCR, ("EXEC",)]
    client = scene.server.connect()
    client.call("WATCH", "a")
    client.sendall(encode(*transaction))
    scene.wait_for_script()
    scene.give_up(client)
    scene.end_script()
    assert scene.counts("a") == [1]
    assert scene.resend(("WATCH", "a"), *transaction)[-1] == REFUSAL
    assert scene.counts("a", "n") == [1, 1]


@on_each_route
def test_long_command_that_differs_only_in_its_middle_is_another_write(scene):
    first, second = (("RPUSH", "jobs", "x" * 5000 + it + "x" * 5000) for it in "ab")
    scene.abandon(first, LONG_INCR)
    assert scene.resend(second, first) == [2, REFUSAL]


@on_each_route
def test_discarded_select_does_not_hide_a_resend(scene):
    client = scene.server.connect()
    client.pipeline(["MULTI"], ["SELECT", 1], ["DISCARD"])
    client.sendall(encode(LONG_INCR))
    scene.wait_for_script()
    give_up(client)
    assert scene.resend(LONG_INCR) == [REFUSAL]


@on_each_route
@pytest.mark.parametrize("count", [3900, 4100, 4300, 20000])
def test_long_pipeline_of_a_client_that_closes_at_once_runs_whole(scene, count):
    client = scene.server.connect()
    scene.node.call("CLIENT", "PAUSE", 600, "WRITE", "NODE", "self")
    client.sendall(encode(*pushes(count)), socket.MSG_MORE)
    client.shutdown(socket.SHUT_WR)
    assert read(client, count) == list(range(1, count + 1))


@on_each_route
def test_other_users_databases_and_arguments_are_not_affected(scene):
    scene.node.call("ACL", "SETUSER", "ann", "on", ">secret", "~*", "+@all")
    ann, elsewhere = scene.server.connect("ann", "secret"), scene.server.connect()
    elsewhere.call("SELECT", 1)
    scene.abandon(LONG_INCR)
    assert scene.resend(("EVAL", SCRIPT, 1, "other")) == [1]
    assert ann.call(*LONG_INCR) == 2
    assert elsewhere.call(*LONG_INCR) == 1
    assert scene.resend(LONG_INCR) == [REFUSAL]


@on_each_route
def test_client_that_sends_and_closes_at_once_is_not_remembered(scene):
    for count in range(1, 4):
        with scene.server.connect() as client:
            # The kernel holds the command until the close, so no pause can come between them.
            client.sendall(encode(("INCR", "n")), socket.MSG_MORE)
        wait_for("the write", lambda count=count: scene.counts("n") == [count])
    assert scene.server.call("INCR", "n") == 4


@on_each_route
@pytest.mark.parametrize(
    ("command", "release"),
    [("BLPOP jobs 0", "RPUSH jobs job"), ("ACQUIRE lock me 0 PX 600000", "DEL lock")],
    ids=["BLPOP", "ACQUIRE"],
)
def test_blocking_command_can_be_resent(scene, command, release):
    def wait_for_blocked(count):
        wait_for(f"{count} blocked", lambda: scene.node.info()["blocked_clients"] == count)

    scene.node.call("SET", "lock", "another owner")
    client = send(scene.server, command.split())
    wait_for_blocked(1)
    give_up(client)
    wait_for_blocked(0)
    client = send(scene.server, command.split())
    wait_for_blocked(1)
    scene.node.call(*release.split())
    reply = client.read()
    assert reply and not isinstance(reply, ReplyError), reply


@pytest.mark.parametrize("route", ["node"])
def test_write_that_a_node_only_held_succeeds_when_it_is_resent(scene):
    send(scene.node, LONG_INCR)
    scene.wait_for_script()
    # The node holds new writes once the script has run for 100 ms. The reply takes a later turn.
    time.sleep(PATIENCE_S)
    scene.node.call("PING")
    for _ in range(2):
        give_up(send(scene.node, ("INCR", "a")))
    assert scene.resend(("INCR", "a")) == [1]
    assert scene.counts("a") == [1]


@pytest.mark.parametrize("route", ["node"])
@pytest.mark.parametrize("resets", [False, True])
def test_held_write_succeeds_if_its_close_and_its_copy_are_read_together(scene, resets):
    send(scene.node, LONG_INCR)
    scene.wait_for_script()
    time.sleep(PATIENCE_S)
    first, second = scene.node.connect(), scene.node.connect()
    second.call("PING")
    first.sendall(encode(("INCR", "a")))
    # This reply takes a turn after the one that has read the write.
    second.call("PING")
    time.sleep(PATIENCE_S)
    first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
    with paused([scene.node]):
        first.close()
        second.sendall(encode(("INCR", "a")))
    scene.end_script()
    assert read(second) == [1]
    assert scene.counts("a") == [1]


@pytest.mark.parametrize("route", ["proxy"])
def test_write_that_the_proxy_only_held_succeeds_when_it_is_resent(scene):
    proxy = scene.server
    scene.node.kill()
    wait_for("the proxy to notice", lambda: not proxy.get("/readyz").ok)
    for count in range(1, 3):
        client = send(proxy, ("INCR", "a"))
        wait_for("the write", lambda count=count: proxy.metrics()["commands_total"] == count)
        give_up(client)
    client = send(proxy, ("INCR", "a"))
    scene.node.start()
    assert read(client) == [1]
    assert scene.counts("a") == [1]


def send_and_close(server, *commands):
    with server.connect() as client:
        client.sendall(encode(*commands), socket.MSG_MORE)


@on_each_route
def test_client_that_sends_until_it_times_out_runs_each_write_once(scene):
    client, commands = send(scene.server, LONG_INCR), []
    scene.wait_for_script()
    for number in range(20):
        time.sleep(PATIENCE_S / 20)
        commands += [("RPUSH", "jobs", str(number))]
        client.sendall(encode(commands[-1]))
    client.close()
    first, *replies = scene.resend(LONG_INCR, *commands)
    assert first == REFUSAL
    assert_pushed_once(scene, commands, replies)


@on_each_route
@pytest.mark.parametrize("is_new", [False, True], ids=["open", "new connection"])
def test_write_runs_once_if_the_server_gets_no_cpu_until_after_its_resend(scene, is_new):
    client = scene.server.connect()
    client.call("SET", "n", 0)
    with paused([scene.server]):
        client = scene.server.connect() if is_new else client
        client.sendall(encode(("INCR", "n")))
        time.sleep(REDIS_RB_TIMEOUT_S)
        client.close()
        copy = send(scene.server, ("INCR", "n"))
    assert read(copy) == [REFUSAL]
    assert scene.counts("n") == [1]


@on_each_route
@pytest.mark.parametrize("before", [[], [("HELLO", 2, "AUTH", "default", "any")], [("SELECT", 0)]])
def test_writes_of_clients_that_close_at_once_run_after_a_long_script(scene, before):
    send(scene.node, LONG_INCR)
    scene.wait_for_script()
    time.sleep(PATIENCE_S)
    for _ in range(5):
        send_and_close(scene.server, *before, ("INCR", "a"))
    scene.server.call("PING")
    scene.end_script()
    wait_for("all writes", lambda: scene.counts("a") == [5])


@on_each_route
@pytest.mark.parametrize("mode", ["close", "OFF", "SKIP"])
def test_identical_write_runs_if_nobody_would_read_its_refusal(scene, mode):
    scene.abandon(LONG_INCR)
    assert scene.server.call("PING") == "PONG"
    scene.end_script()
    if mode == "close":
        send_and_close(scene.server, LONG_INCR)
    else:
        send(scene.server, ("CLIENT", "REPLY", mode), LONG_INCR)
    wait_for("the write", lambda: scene.counts("n") == [2])
    assert scene.resend(LONG_INCR) == [REFUSAL]


@on_each_route
@pytest.mark.parametrize("before", [("PING",), ("SELECT", 0), ("GET", "n")], ids=str)
def test_write_runs_although_an_earlier_reply_resets_its_connection(scene, before):
    client = scene.server.connect()
    client.call("SET", "n", 0)
    with paused([scene.server]):
        client.sendall(encode(("INCR", "n")))
        time.sleep(REDIS_RB_TIMEOUT_S)
        client.close()
    wait_for("the abandoned write", lambda: scene.counts("n") == [1])
    for _ in range(5):
        send_and_close(scene.server, before, ("INCR", "n"))
    wait_for("all writes", lambda: scene.counts("n") == [6])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("resends") / "cluster", 3, LONG_REQUESTS) as cluster:
        yield cluster.start()


@pytest.mark.slow
@on_each_route
@pytest.mark.parametrize("count", [1, 4])
def test_clients_that_resend_while_the_majority_is_away_count_once(cluster, cleanup, route, count):
    """Like redis-rb, each client waits for a second, reconnects and resends once."""
    cluster.wait_ready()
    server, *followers = cluster.leader_first()
    if route == "proxy":
        server = Proxy(cluster).start()
        cleanup.callback(server.kill)
    key = f"{route}:{count}"
    clients = [server.connect() for _ in range(count)]
    # The proxy sends a write only once its connection has a session.
    for client in clients:
        client.call("SET", key, 0)
    with paused(followers):
        for client in clients:
            client.sendall(encode(("INCR", key)))
        time.sleep(REDIS_RB_TIMEOUT_S)
        answered, _, _ = select.select(clients, [], [], 0)
        impatient = [client for client in clients if client not in answered]
        for client in impatient:
            client.close()
        copies = [send(server, ("INCR", key)) for _ in impatient]
    replies = [client.read() for client in answered + copies]
    # On a busy machine, the leader may notice the outage first and only hold a write.
    errors = [reply.code for reply in replies if isinstance(reply, ReplyError)]
    assert set(errors) <= {"INDOUBT", "LOADING"}, replies
    (total,) = counts(server, key)
    assert count - len(errors) <= total <= count - errors.count("LOADING"), replies


@pytest.mark.slow
def test_proxy_keeps_the_writes_of_clients_that_close_while_the_leader_hangs(new_cluster):
    cluster = new_cluster(3).start()
    proxy = Proxy(cluster).start()
    proxy.call("SET", "sent", 0)
    with paused(cluster.leader_first()[:1]):
        for _ in range(40):
            send_and_close(proxy, ("INCR", "sent"))
            time.sleep(0.05)
        wait_for("all writes", lambda: proxy.call("GET", "sent") == b"40")

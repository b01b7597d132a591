"""`raftkvd proxy` in daily use: what it passes on, its limits, its flags and its monitoring.

test_proxy_failover.py covers the failure of a node.
"""

import shutil
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from client_proxy import NODE_TIMEOUT_S, SHORT_TIMEOUT, Proxy
from harness import (
    BIN,
    FIXED_MEMORY_LIMIT,
    KIB,
    LONG_REQUESTS,
    MIB,
    STOPWATCH,
    TIMEOUT_S,
    Cluster,
    ReplyError,
    encode,
    wait_for,
    wait_for_log,
)
from large_values import VALUE_LIMIT, assert_same, document
from security import (
    CA,
    CLIENT,
    PASSWORD,
    install,
    issue,
    key_of,
    mode,
    password_file,
    reload,
    run,
    trusting,
)
from test_proxy_failover import codes, node_of, ready_nodes, split

# A busy test machine must not cause a failover.
PATIENT = ("--node-timeout", "10s", "--timeout", "25s")
VALUE = b"x" * 8 * MIB


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = LONG_REQUESTS | FIXED_MEMORY_LIMIT | {"client.redirect": "moved"}
    with Cluster(tmp_path_factory.mktemp("proxied") / "cluster", 3, settings) as cluster:
        for node in cluster.nodes:
            node.start()
        for node in cluster.nodes:
            wait_for("a healthy node", lambda node=node: node.call("RAFT", "HEALTH"))
        yield cluster


@pytest.fixture
def leader(cluster):
    leader = cluster.leader_first()[0]
    leader.call("FLUSHALL")
    return leader


@pytest.fixture
def new_proxy(cluster, leader, cleanup):
    def create(*options, seeds=None):
        proxy = Proxy(cluster, *PATIENT, *options, seeds=seeds).start()
        cleanup.callback(proxy.kill)
        return proxy

    return create


@pytest.fixture
def proxy(new_proxy):
    return new_proxy()


def total(cluster, field):
    return sum(node.info()[field] for node in cluster.nodes)


def is_full(node):
    return "max number of clients" in str(node.pipeline(("GET", "k")))


def descriptors(proxy):
    return len(list(Path(f"/proc/{proxy.process.pid}/fd").iterdir()))


def test_follower_looks_like_a_standalone_primary(cluster, leader, new_proxy, cleanup):
    # A proxy that may not list the members uses only its seed.
    leader.call("ACL", "SETUSER", "default", "-raft|nodes")
    cleanup.callback(leader.call, "ACL", "SETUSER", "default", "+@all")
    follower = cluster.leader_first()[1]
    follower.call("ACL", "LIST")
    client = new_proxy(seeds=[follower]).connect()
    assert node_of(cluster, client) is follower
    assert follower.pipeline(("SET", "k", 1))[0].code == "MOVED"
    commands = split("CLIENT CAPA redirect", "SET k 1", "GET k")
    assert client.pipeline(*commands) == ["OK", "OK", b"1"]
    assert {b"role:master", b"cluster_enabled:0"} <= set(client.call("INFO").split())
    assert client.call("ROLE")[0] == b"master"
    hello = client.call("HELLO")
    assert b"master" in hello and b"standalone" in hello


def test_refusals_in_a_pipeline_affect_only_their_own_commands(cluster, leader, proxy, cleanup):
    leader.call("ACL", "SETUSER", "ann", "reset", "on", ">pw", "~a*", "+@all")
    client = proxy.connect("ann", "pw")
    commands = split("INCR a", "INCR b", "INCR a", "GET a", "INCR b", "MULTI", "INCR a", "EXEC")
    expected = [1, "NOPERM", 2, b"2", "NOPERM", "OK", "QUEUED", [3]]
    assert codes(client.pipeline(*commands)) == expected
    client.call("RPUSH", "a:list", 1, 2, 3)
    for node in cluster.nodes:
        node.call("CONFIG", "SET", "maxmemory", 1)
        cleanup.callback(node.call, "CONFIG", "SET", "maxmemory", 0)
    commands = split("LPOP a:list", "INCR a", "GET a", "LPOP a:list", "INCR a", "LLEN a:list")
    assert codes(client.pipeline(*commands)) == [b"1", "OOM", b"3", b"2", "OOM", 1]
    commands = split("MULTI", "GET a", "EXEC", "INCR a")
    assert codes(client.pipeline(*commands)) == ["OK", "QUEUED", [b"3"], "OOM"]
    assert proxy.get("/readyz").ok


def test_error_of_a_script_is_not_taken_for_the_node_s(proxy):
    for command in ("EVAL", "EVAL_RO"):
        for text in ("OOM mine", "SESSIONGAP 1", "EXECUTED mine", "LOADING mine", "INDOUBT mine"):
            (reply,) = proxy.pipeline((command, f"return redis.error_reply('{text}')", 0))
            assert isinstance(reply, ReplyError) and str(reply) == text


def test_short_connection_adds_only_its_own_log_entry(leader, proxy):
    proxy.call("INCR", "n")
    added = []
    for first in (2, 12, 22):
        before = leader.info()["raft_commit_index"]
        assert [proxy.call("INCR", "n") for _ in range(10)] == list(range(first, first + 10))
        added.append(leader.info()["raft_commit_index"] - before)
    # The leader occasionally logs an entry of its own, such as the time.
    assert min(added) == 10 and sum(added) <= 33, added


@pytest.mark.parametrize("ending", ["timeout", "close"])
def test_idle_pop_adds_no_log_entry(cluster, leader, proxy, ending):
    proxy.call("INCR", "n")
    before = leader.info()["raft_commit_index"]
    if ending == "timeout":
        assert proxy.call("BLPOP", "queue", "0.05") is None
    else:
        with proxy.connect() as client:
            client.sendall(encode(("BLPOP", "queue", 0)))
            wait_for("the waiter", lambda: total(cluster, "blocked_clients") == 1)
    wait_for("the connection to end", lambda: proxy.metrics()["clients"] == 0)
    assert (leader.info()["raft_commit_index"], proxy.failovers()) == (before, 0)
    assert proxy.pipeline(*split("RPUSH queue job", "LLEN queue")) == [1, 1]


@pytest.mark.slow
def test_client_pause_holds_a_write(new_cluster):
    client = Proxy(new_cluster(3).start()).start().connect()
    start, pause_s = time.monotonic(), 2 * NODE_TIMEOUT_S
    client.call("CLIENT", "PAUSE", int(pause_s * 1000))
    assert client.call("INCR", "n") == 1
    assert time.monotonic() - start >= pause_s - 0.1


@pytest.mark.parametrize("selector", ["ID {}", "TYPE normal"])
def test_client_kill_is_passed_on(cluster, proxy, selector):
    client = proxy.connect()
    selector = selector.format(client.call("CLIENT", "ID"))
    assert node_of(cluster, client).call("CLIENT", "KILL", *selector.split()) >= 1
    assert client.recv(1) == b""


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"SET k 1\r\nINCR k\r\nGET k\r\nBLPOP none 0.01\r\n",
        b"DEL k\r\nINCR k\r\n*2\r\n$3\r\nGET",
        b"DEL k\r\nQUIT\r\nINCR k\r\n",
        b"DEL k\r\n*1\r\n$x\r\nINCR k\r\n",
        b'DEL k\r\nGET "k\r\nINCR k\r\n',
        b"\r\n*0\r\nNOPE\r\nGET\r\nEXEC\r\nMULTI\r\nMULTI\r\nPING\r\nEXEC\r\n",
        b"CLIENT REPLY SKIP\r\nINCR k\r\nINCR k\r\nCLIENT REPLY OFF\r\nNOPE\r\nRESET\r\nGET k\r\n",
    ],
    ids=["complete", "truncated", "quit", "length", "quotes", "errors", "reply modes"],
)
def test_half_closed_client_gets_the_same_bytes_as_from_a_node(leader, proxy, request_bytes):
    def exchange(server):
        leader.call("DEL", "k")
        with server.connect() as client:
            client.sendall(request_bytes)
            client.shutdown(socket.SHUT_WR)
            return client.input.read(), leader.call("GET", "k")

    expected = exchange(leader)
    assert expected[0] and exchange(proxy) == expected


@pytest.mark.parametrize("end", ["UNSUBSCRIBE", "RESET", "QUIT"])
def test_subscriber_gets_acknowledged_messages_before_it_leaves(cluster, proxy, end):
    message = b"x" * 256 * KIB
    for publisher in cluster.nodes * 20:
        with proxy.connect() as subscriber:
            subscriber.call("SUBSCRIBE", "orders")
            publisher.call("PUBLISH", "orders", message)
            assert subscriber.call(end) == [b"message", b"orders", message]
            assert subscriber.read() in ("OK", "RESET", [b"unsubscribe", b"orders", 0])


def test_client_cannot_send_the_proxy_s_own_commands(proxy):
    assert codes(proxy.pipeline(*split("PROXY OPEN", "proxy status 1"))) == ["ERR", "ERR"]


@pytest.mark.measures
def test_clients_that_leave_free_their_sockets(cluster, proxy):
    wait_for("all nodes", lambda: ready_nodes(proxy) == 3)
    on_nodes, own = total(cluster, "connected_clients"), descriptors(proxy)
    lines = ["PING", "INCR n", "BLPOP queue 0", "SUBSCRIBE c", "MULTI", "XREAD BLOCK 0 STREAMS s $"]
    clients = [proxy.connect() for _ in lines]
    for client, command in zip(clients, split(*lines), strict=True):
        client.sendall(encode(command))
    wait_for("the waiters", lambda: total(cluster, "blocked_clients") == 2)
    for client in clients:
        client.close()
    limit_s = 3 if STOPWATCH else TIMEOUT_S
    wait_for("the links to close", lambda: total(cluster, "connected_clients") <= on_nodes, limit_s)
    wait_for("the sockets to close", lambda: descriptors(proxy) <= own, limit_s)
    assert {"clients": 0, "buffer_bytes": 0}.items() <= proxy.metrics().items()


@pytest.mark.slow
def test_largest_values_pass_in_both_directions(new_cluster, new_node):
    proxy = Proxy(new_cluster(0), *PATIENT, seeds=[new_node(LONG_REQUESTS)]).start()
    value = document()
    commands = [("SET", "k", value), ("GET", "k"), ("SET", "k", value + b"x"), ("STRLEN", "k")]
    assert_same(codes(proxy.pipeline(*commands)), ["OK", value, "ERR", VALUE_LIMIT])


@pytest.mark.slow
def test_client_may_send_a_huge_pipeline_before_it_reads(proxy):
    text = b"x" * 2 * KIB
    replies = proxy.pipeline(*[("INCR", "n"), ("ECHO", text)] * 40_000)
    assert replies[::2] == list(range(1, 40_001)) and set(replies[1::2]) == {text}


@pytest.mark.slow
def test_client_that_never_reads_is_closed_and_starves_no_other(new_proxy):
    proxy = new_proxy("--max-buffer", 64)
    deaf, other = proxy.connect(), proxy.connect()

    def flood():
        with suppress(ConnectionError):
            while proxy.metrics()["closed_total"] == 0:
                deaf.sendall(encode(("ECHO", b"x" * MIB)))

    with ThreadPoolExecutor(1) as pool:
        flooding, count = pool.submit(flood), 0
        while not flooding.done():
            count += 1
            assert other.call("INCR", "n") == count
        flooding.result()
    wait_for_log(proxy.log, "--max-buffer")
    assert other.call("PING") == "PONG" and proxy.metrics()["closed_total"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("stall", ["incomplete command", "blocked pipeline"])
@pytest.mark.measures
def test_stalled_clients_starve_no_other(proxy, stall):
    write = encode(("SET", "k", VALUE))
    stalled = write[:-10] if stall == "incomplete command" else encode(("BLPOP", "q", 0)) + write
    for _ in range(8):
        client = proxy.connect()
        client.settimeout(2)
        # The proxy may stop reading from these clients.
        with suppress(TimeoutError):
            client.sendall(stalled)
    other = proxy.connect()
    if STOPWATCH:
        other.settimeout(5)
    assert other.call("INCR", "n") == 1


def test_full_proxy_refuses_a_client(new_proxy):
    proxy = new_proxy("--max-clients", 1)
    first = proxy.connect()
    assert first.call("PING") == "PONG"
    assert str(proxy.connect().read()) == "ERR max number of clients reached"
    first.close()
    assert wait_for("a free place", lambda: proxy.call("SET", "k", 1)) == "OK"


def test_client_goes_to_the_next_node_if_one_is_full(cluster, proxy, cleanup):
    wait_for("all nodes", lambda: ready_nodes(proxy) == 3)
    nearest = node_of(cluster, proxy.connect())
    admin = nearest.connect()
    limit = admin.call("CONFIG", "GET", "maxclients")[1]
    admin.call("CONFIG", "SET", "maxclients", 1)
    cleanup.callback(admin.call, "CONFIG", "SET", "maxclients", limit)
    wait_for("the limit to apply", lambda: is_full(nearest))
    client = proxy.connect()
    assert client.call("INCR", "n") == 1 and node_of(cluster, client) is not nearest


def test_members_are_discovered_and_monitored(cluster, new_proxy):
    proxy = new_proxy(seeds=cluster.nodes[:1])
    wait_for("all nodes", lambda: ready_nodes(proxy) == 3)
    client = proxy.connect()
    client.pipeline(*split("INCR n", "GET n"))
    expected = {"clients": 1, "connections_total": 1, "commands_total": 2, "idle_sessions": 1}
    assert expected.items() <= proxy.metrics().items()
    assert [proxy.get(path).status_code for path in ("/healthz", "/readyz", "/")] == [200, 200, 404]


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")
def test_promtool_accepts_the_metrics(proxy):
    metrics = proxy.get("/metrics").text
    assert "raftkv_proxy_node_ready" in metrics
    run("promtool", "check", "metrics", stdin=metrics)


@pytest.mark.slow
def test_sigterm_answers_running_commands_and_loses_no_element(cluster, leader, cleanup):
    # The proxy must exit without waiting for its timeout.
    proxy = Proxy(cluster, "--node-timeout", "10s", "--timeout", "1h").start()
    cleanup.callback(proxy.kill)
    idle, waiter, busy = proxy.connect(), proxy.connect(), proxy.connect()
    assert idle.call("INCR", "n") == 1
    waiter.sendall(encode(("BLPOP", "queue", 0)))
    wait_for("the waiter", lambda: total(cluster, "blocked_clients") == 1)
    busy.sendall(encode(("EVAL", "for i = 1, 2e7 do end return redis.call('INCR', 'n')", 0)))
    wait_for("the script to arrive", lambda: proxy.metrics()["commands_total"] == 3)
    proxy.stop()
    assert (busy.read(), idle.recv(1)) == (2, b"")
    assert leader.pipeline(*split("RPUSH queue job", "LLEN queue")) == [1, 1]


def test_unix_socket_replaces_only_a_stale_socket(leader, tmp_path, cleanup):
    path = tmp_path / "proxy.sock"
    command = [BIN / "raftkvd", "proxy", "--nodes", leader.address, "--listen", path]

    def ping():
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(TIMEOUT_S)
            client.connect(str(path))
            client.sendall(b"PING\r\n")
            return client.recv(7) == b"+PONG\r\n"

    def start(*flags):
        process = cleanup.enter_context(subprocess.Popen([*command, *flags]))
        cleanup.callback(process.kill)
        wait_for("the proxy", ping)
        return process

    path.write_text("precious")
    assert str(path) in run(*command, code=1) and path.read_text() == "precious"
    path.unlink()
    first = start()
    assert mode(path) == 0o660
    assert "in use" in run(*command, code=1) and ping()
    first.kill()
    first.wait()
    second = start("--socket-mode", "600")
    assert mode(path) == 0o600
    second.terminate()
    assert second.wait(TIMEOUT_S) == 0 and not path.exists()


@pytest.mark.slow
def test_proxy_s_password_discovers_members_and_is_not_lent(guarded):
    cluster, seeds = guarded, guarded.nodes[:1]
    file = seeds[0].settings["auth.password_file"]
    proxy = Proxy(cluster, "--password-file", file, seeds=seeds).start()
    wait_for("all nodes", lambda: ready_nodes(proxy) == 3)
    assert proxy.connect(PASSWORD).call("INCR", "n") == 1
    anonymous = proxy.connect()
    commands = split("GET n", "INCR n", "MULTI", "INCR n", "RAFT NODES", "AUTH wrong", "GET n")
    assert codes(anonymous.pipeline(*commands)) == ["NOAUTH"] * 5 + ["WRONGPASS", "NOAUTH"]
    assert anonymous.pipeline(("AUTH", PASSWORD), ("INCR", "n")) == ["OK", 2]
    assert PASSWORD not in proxy.log.read_text() + proxy.get("/metrics").text

    wrong = cluster.root / "wrong"
    wrong.write_text("wrong\n")
    for options, hint in [((), "--password-file"), (("--password-file", wrong), "WRONGPASS")]:
        proxy = Proxy(cluster, *options, seeds=seeds).start()
        wait_for_log(proxy.log, hint)
        assert ready_nodes(proxy) == 1 and proxy.connect(PASSWORD).call("GET", "n") == b"2"


@pytest.fixture
def guarded(new_cluster):
    """Three nodes that need a password."""
    cluster = new_cluster(3)
    for node in cluster.nodes:
        node.settings |= password_file(node, PASSWORD)
        node.credentials = [PASSWORD]
    return cluster.start()


@pytest.mark.slow
def test_login_deadline_does_not_make_nodes_fail_for_a_proxy_without_a_login(guarded):
    proxy = Proxy(guarded, *PATIENT).start()
    wait_for("all nodes", lambda: ready_nodes(proxy) == 3)
    # A node closes a connection that has not logged in after 10 s.
    time.sleep(12)
    assert "is not used" not in proxy.log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("repair", ["the user", "the file"])
def test_failed_discovery_login_is_tried_again(new_cluster, repair):
    cluster = new_cluster(3).start()
    file, seed = cluster.root / "proxy-password", cluster.nodes[0]
    seed.call("ACL", "SETUSER", "default", "-raft|nodes")
    file.write_text("early\n")
    options = ("--user", "discovery", "--password-file", file)
    proxy = Proxy(cluster, *PATIENT, *options, seeds=[seed]).start()
    wait_for_log(proxy.log, "WRONGPASS")
    password = "early" if repair == "the user" else "renewed"
    seed.call("ACL", "SETUSER", "discovery", "on", f">{password}", "+raft|nodes")
    if repair == "the file":
        file.write_text("renewed\n")
    wait_for("all nodes", lambda: ready_nodes(proxy) == 3)


@pytest.mark.slow
def test_renewed_login_during_a_client_pause_does_not_make_the_node_fail(guarded):
    file = guarded.nodes[0].settings["auth.password_file"]
    proxy = Proxy(guarded, "--node-timeout", "2s", "--password-file", file).start()
    wait_for("all nodes", lambda: ready_nodes(proxy) == 3)
    client = proxy.connect(PASSWORD)
    client.call("CLIENT", "PAUSE", 6000)
    proxy.process.send_signal(signal.SIGUSR1)
    assert client.call("INCR", "n") == 1
    assert "[WARN] node" not in proxy.log.read_text()


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGHUP], ids=["USR1", "HUP"])
def test_signal_reloads_the_files_and_a_bad_one_changes_nothing(new_proxy, tmp_path, number):
    file = tmp_path / "proxy-password"
    file.write_text("unused\n")
    proxy = new_proxy("--password-file", file)
    client = proxy.connect()
    proxy.process.send_signal(number)
    wait_for_log(proxy.log, "reloaded")
    file.unlink()
    wait_for_log(proxy.log, "cannot reload")
    assert client.call("INCR", "n") == 1 and proxy.call("INCR", "n") == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_forgotten", [False, True], ids=["in order", "proxy forgotten"])
def test_ca_is_replaced_under_a_running_proxy(new_cluster, is_forgotten):
    cluster = new_cluster(3)
    old, new = (issue(cluster.root / f"{name}-ca.pem", None, CA) for name in ("old", "new"))
    both, trusted = cluster.root / "both.pem", cluster.root / "proxy-ca.pem"
    both.write_text(old.read_text() + new.read_text())
    trusted.write_text(old.read_text())
    for node in cluster.nodes:
        install(node, issue(cluster.root / "node.pem", old), both)
        node.tls = trusting(both)
    proxy = Proxy(cluster.start(), "--cacert", trusted, *SHORT_TIMEOUT).start()
    client = proxy.connect()
    assert client.call("INCR", "n") == 1
    if not is_forgotten:
        trusted.write_text(both.read_text())
        wait_for_log(proxy.log, "reloaded")
    for node in cluster.nodes:
        install(node, issue(cluster.root / "node.pem", new), both)
        reload(node)
    if is_forgotten:
        assert codes(proxy.pipeline(("GET", "n"))) == ["LOADING"]
        wait_for("a failed health check", lambda: "UnknownIssuer" in proxy.get("/readyz").text)
        wait_for("all nodes to be tried", lambda: proxy.get("/readyz").status_code == 503)
        wait_for_log(proxy.log, "UnknownIssuer")
        trusted.write_text(both.read_text())
        proxy.wait_ready()
    assert proxy.call("INCR", "n") == 2 and client.call("INCR", "n") == 3


@pytest.mark.slow
def test_tls_with_a_shared_certificate(new_cluster):
    cluster = new_cluster(3, LONG_REQUESTS | {"tls.client_certificates": "require"})
    ca = issue(cluster.root / "ca.pem", None, CA)
    own = issue(cluster.root / "client.pem", ca, CLIENT)
    for node in cluster.nodes:
        install(node, issue(cluster.root / "node.pem", ca), ca)
        node.tls = trusting(ca, own)
    cluster.start()
    shared = ("--shared-cert", own, "--key", key_of(own))
    proxy = Proxy(cluster, *PATIENT, "--cacert", ca, *shared).start()
    wait_for_log(proxy.log, "admitted with its client certificate")
    client = proxy.connect()
    assert client.pipeline(("SET", "k", VALUE), ("GET", "k")) == ["OK", VALUE]
    assert client.pipeline(*[("INCR", "n")] * 3000) == list(range(1, 3001))
    node_of(cluster, client).kill()
    assert client.call("INCR", "n") == 3001

    other_ca = issue(cluster.root / "other.pem", None, CA)
    for options, hint in [
        ((), "TLS"),
        (("--cacert", ca), "ertificate"),
        (("--cacert", other_ca, *shared), "UnknownIssuer"),
    ]:
        proxy = Proxy(cluster, *options).start(wait=False)
        wait_for_log(proxy.log, hint)
        assert proxy.get("/readyz").status_code == 503

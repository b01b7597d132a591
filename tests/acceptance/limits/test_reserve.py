"""Probes and operators get in while leaked connections fill a node or proxy, or a script runs away."""

import os
import re
import shlex
import socket
import ssl
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest
import redis
import requests
from client_proxy import Proxy
from faults import spawn
from harness import BIN, HOST, TIMEOUT_S, Cluster, encode, wait_for, wait_for_log
from security import CA, PASSWORD, install, issue, password_file, run, trusting

LIMIT = 12
SMALL = {"limits.max_clients": LIMIT}
FULL = "max number of clients reached"
LOGIN = ("AUTH", PASSWORD)
FOREVER = "while true do end"
# What each leaked connection sends.
LEAKS = {"silent": b"", "PING": b"PING\r\n", "INFO": b"INFO server\r\n", "GET": b"GET k\r\n"}
LEAKS["admin"] = b"CONFIG GET timeout\r\n"
LEAKS["partial"] = b"*2\r\n$3\r\nGET"


@contextmanager
def leak(target, data=b"", count=80, tls=None):
    """Hold more connections to a port or a Unix socket than the limit and the reserve allow."""
    with ExitStack() as held:
        for _ in range(count):
            is_port = isinstance(target, int)
            one = held.enter_context(socket.socket(socket.AF_INET if is_port else socket.AF_UNIX))
            one.settimeout(TIMEOUT_S)
            one.connect((HOST, target) if is_port else target)
            with suppress(OSError):
                if tls:
                    one = held.enter_context(tls.wrap_socket(one, server_hostname=HOST))
                one.sendall(data)
        yield


def ask(server, *command):
    """Send the login with the command, because an idle connection loses its place in the reserve."""
    return server.pipeline(LOGIN, command)[1]


def cli(node, *arguments, code=0):
    return run(BIN / "rkv-cli", "-c", node.address, "--timeout", 60, *arguments, code=code)


def is_full(server):
    """A connection that is served stays open, because it may have taken a place from the leak."""
    return str(server.connect().pipeline(("GET", "k"))[0]) == f"ERR {FULL}"


def with_descriptors(tmp_path, count):
    """Return a directory with a raftkvd that may open only so many files."""
    wrapper, server = tmp_path / "raftkvd", shlex.quote(str(BIN / "raftkvd"))
    wrapper.write_text(f'#!/bin/sh\nulimit -n {count} && exec {server} "$@"\n')
    wrapper.chmod(0o755)
    return tmp_path


def check_probes(node, *flags, **http):
    for path in ("/livez", "/readyz", "/metrics"):
        assert requests.get(node.url + path, timeout=TIMEOUT_S, **http).status_code == 200, path
    run(BIN / "raftkvd", "health", "-c", node.write_config())
    assert "max_clients" in cli(node, *flags, "status", code=3)


def check_administration(server):
    commands = ["CLIENT LIST", "CLIENT KILL ID 99999", "CONFIG SET timeout 0", "ACL SETUSER a off"]
    clients, *replies = server.pipeline(*map(str.split, commands))
    assert b"addr=" in clients and replies == [0, "OK", "OK"]


@pytest.mark.parametrize(
    ("port", "data"),
    [("client", data) for data in LEAKS.values()]
    + [("unix", b""), ("http", b""), ("http", b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")],
    ids=[*LEAKS, "unix", "silent HTTP", "keep-alive"],
)
def test_full_node_serves_operators_and_connected_clients(new_node, tmp_path, port, data):
    path = str(tmp_path / "s")
    node = new_node(SMALL | {"client.unix_socket": path})
    bystander = node.connect()
    assert bystander.call("INCR", "n") == 1
    with leak({"client": node.port, "http": node.http_port, "unix": path}[port], data):
        wait_for("the limit", lambda: is_full(node))
        check_probes(node)
        check_administration(node)
        assert "addr=" in run(BIN / "rkv-cli", "--socket", path, "CLIENT", "LIST")
        assert bystander.call("INCR", "n") == 2
        assert is_full(node)
    assert wait_for("a free place", lambda: node.call("INCR", "n")) == 3


def test_applications_get_an_error_and_nothing_runs(node, tmp_path):
    bystander, write = node.connect(), ("INCR", "n")
    bystander.call("CONFIG", "SET", "maxclients", 1)
    wait_for("the limit", lambda: is_full(node))
    for first in (write, ["MULTI"], ["EVAL", "redis.call('INCR', 'n')", 0], ["SUBSCRIBE", "c"]):
        client = node.connect()
        client.sendall(encode(["PING"], first, write, ["EXEC"], ["ACL", "SETUSER", "late"]))
        assert client.input.read().decode() == f"+PONG\r\n-ERR {FULL}\r\n"
    assert FULL in str(node.pipeline(["INFO"], write)[1])
    for protocol in (2, 3):
        with pytest.raises(redis.ConnectionError, match=FULL):
            redis.Redis(HOST, node.port, protocol=protocol, retry=None).incr("n")
    for method, path in (("PUT", "/kv/n?raw"), ("GET", "/kv/n"), ("GET", "/kv?prefix=n")):
        response = requests.request(method, node.url + path, timeout=TIMEOUT_S)
        assert response.status_code == 503 and FULL in response.text
    # Without --text, rkv-cli retries for ten seconds.
    assert FULL in cli(node, "--text", *write, code=1)
    assert bystander.pipeline(["DBSIZE"], ["ACL", "USERS"]) == [0, [b"default"]]
    wait_for_log(node.log, "limits.max_clients")
    cli(node, "diagnose", tmp_path / "report")
    cli(node, "snapshot", "save", tmp_path / "backup")
    cli(node, "CONFIG", "SET", "maxclients", 100)
    assert wait_for("a free place", lambda: node.call(*write)) == 1


@pytest.fixture
def ca(node, tmp_path):
    """Restarts the node with TLS, a password and the small limit."""
    node.stop()
    ca = issue(tmp_path / "ca.pem", None, CA)
    install(node, issue(tmp_path / "node.pem", ca), ca)
    node.settings |= SMALL | password_file(node, PASSWORD)
    node.tls = trusting(ca)
    node.start()
    wait_for("the node", lambda: ask(node, "DBSIZE") == 0)
    return ca


@pytest.mark.only_measures
def test_abandoned_handshakes_do_not_delay_a_probe(node, ca):
    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        node.tls.wrap_bio(ssl.MemoryBIO(), hello, server_hostname=HOST).do_handshake()
    with leak(node.http_port, hello.read(), 200):
        # The timeout of the chart's probes.
        assert requests.get(f"{node.url}/livez", verify=ca, timeout=5).ok


def test_tls_login_and_permissions_apply(node, ca):
    assert ask(node, "ACL", "SETUSER", "app", "on", ">app", "~*", "+@all", "-@dangerous") == "OK"
    with leak(node.port, encode(("AUTH", "app", "app")), tls=node.tls):
        check_probes(node, "--cacert", ca, "-a", PASSWORD, verify=ca, auth=("default", PASSWORD))
        assert requests.get(f"{node.url}/metrics", verify=ca, timeout=TIMEOUT_S).status_code == 401
        kill = ("CLIENT", "KILL", "USER", "app")
        replies = node.pipeline(kill, ("AUTH", "wrong"), ("AUTH", "app", "app"), kill)
        assert [str(it).split()[0] for it in replies] == ["NOAUTH", "WRONGPASS", "OK", "NOPERM"]
        assert FULL in str(ask(node, "INCR", "n"))
        assert ask(node, *kill) >= LIMIT
        wait_for("a free place", lambda: ask(node, "INCR", "n") == 1)


def test_node_keeps_descriptors_for_the_reserve(node, tmp_path):
    node.stop()
    node.bin = with_descriptors(tmp_path, 128)
    node.start()
    node.wait_healthy()
    with leak(node.port, LEAKS["GET"], 200), leak(node.http_port, count=200):
        wait_for("the limit", lambda: is_full(node))
        check_probes(node)
        assert node.call("SAVE") == "OK"
    assert "Too many open files" not in node.log.read_text()


def test_leak_through_the_proxy_fills_every_node(new_cluster, tmp_path):
    cluster = new_cluster(3, SMALL).start()
    proxy = Proxy(cluster).start()
    bystander = proxy.connect()
    assert bystander.call("INCR", "n") == 1
    with leak(proxy.port, LEAKS["GET"], 5 * LIMIT):
        wait_for("the limit", lambda: all(map(is_full, cluster.nodes)))
        for node in cluster.nodes:
            check_probes(node)
            check_administration(node)
        cli(node, "diagnose", tmp_path / "report")
        second = Proxy(cluster, "--timeout", "1s").start()
        wait_for("the cause", lambda: FULL in str(second.pipeline(("GET", "n"))))
        assert bystander.call("INCR", "n") == 2
    assert wait_for("a free place", lambda: second.call("GET", "n")) == b"2"


@pytest.mark.parametrize("kind", LEAKS)
def test_full_proxy_serves_operators_and_connected_clients(module_cluster, trio, tmp_path, kind):
    binaries = with_descriptors(tmp_path, 128)
    proxy = Proxy(module_cluster, "--max-clients", LIMIT, binaries=binaries).start()
    bystander = proxy.connect()
    assert bystander.call("INCR", "n") == 1
    with leak(proxy.port, LEAKS[kind], 300):
        assert proxy.call("PING") == "PONG"
        check_administration(proxy)
        client = proxy.connect()
        client.sendall(encode(["PING"], ["INCR", "n"], ["INCR", "n"]))
        assert client.input.read().decode() == f"+PONG\r\n-ERR {FULL}\r\n"
        assert proxy.get("/healthz").ok
        assert 200 < proxy.metrics()["connections_refused_total"] <= 300
        assert len(os.listdir(f"/proc/{proxy.process.pid}/fd")) < 100
        wait_for_log(proxy.log, "reached --max-clients")
        assert bystander.call("INCR", "n") == 2
    assert wait_for("a free place", lambda: proxy.call("INCR", "n")) == 3
    assert "Too many open files" not in proxy.log.read_text()
    proxy.kill()


@pytest.mark.parametrize("route", ["node", "proxy"])
def test_probes_that_connect_together_displace_the_leak_and_not_each_other(new_cluster, route):
    cluster = new_cluster(1, SMALL if route == "node" else {}).start()
    server = cluster.nodes[0] if route == "node" else Proxy(cluster, "--max-clients", LIMIT).start()
    for _ in range(LIMIT + 40):
        assert server.connect().call("PING") == "PONG"
    started = time.monotonic()
    probes = [server.connect() for _ in range(3)]
    # This one is accepted after them, while they are still silent.
    assert server.call("PING") == "PONG"
    replies = []
    for probe in probes:
        with suppress(ConnectionError):
            replies += probe.pipeline(["PING"])
    # A connection that is silent for a second is turned away, as on a very busy machine.
    assert replies == ["PONG"] * 3 or time.monotonic() - started > 1


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    """Three nodes with a password, on which no script ends by itself, and their proxy."""
    settings = {"scripts.time_limit_ms": 600_000, "limits.max_clients": 40}
    with Cluster(tmp_path_factory.mktemp("guarded") / "cluster", 3, settings) as cluster:
        for node in cluster.nodes:
            node.settings |= password_file(node, PASSWORD)
            node.credentials = (PASSWORD,)
        yield cluster.start(), Proxy(cluster).start()


@pytest.fixture
def servers(guarded):
    cluster, proxy = guarded
    leader, follower, _ = cluster.leader_first()
    leader.call("ACL", "SETUSER", "app", "on", ">app", "~*", "+@all", "-@dangerous")
    cluster.wait_ready()
    yield {"leader": leader, "follower": follower, "proxy": proxy}
    for node in cluster.nodes:
        ask(node, "CLIENT", "KILL", "USER", "app")
        ask(node, "SCRIPT", "KILL")


def wait_for_script(node):
    status = [BIN / "rkv-cli", "-c", node.address, "-a", PASSWORD, "status"]
    wait_for(
        "status to show the script",
        lambda: b"SCRIPT KILL" in subprocess.run(status, capture_output=True, check=False).stdout,
    )


@pytest.mark.parametrize(
    ("command", "sender", "operator", "leaked"),
    [
        ("EVAL", "leader", "leader", 80),
        ("EVAL", "leader", "follower", 0),
        ("EVAL", "proxy", "proxy", 0),
        ("EVAL_RO", "follower", "follower", 80),
        ("EVAL_RO", "leader", "proxy", 0),
    ],
)
def test_operator_stops_a_runaway_script(servers, command, sender, operator, leaked):
    sender, operator = servers[sender], servers[operator]
    offender, idle = sender.connect("app", "app"), sender.connect("app", "app")
    idle.call("CLIENT", "SETNAME", "idle")
    offender.sendall(encode((command, FOREVER, 0)))
    with leak(operator.port, encode(LOGIN), leaked):
        wait_for_script(servers["leader"])
        clients = ask(operator, "CLIENT", "LIST", "NODE", "ALL")
        (number,) = re.findall(rb"(?m)^id=(\d+) .*name=idle", clients)
        assert isinstance(ask(operator, "SLOWLOG", "GET"), list)
        assert ask(operator, "CLIENT", "KILL", "ID", number, "NODE", "ALL") == 1
        assert idle.input.read() == b""
        # A read-only script ends with its connection.
        if command == "EVAL" or operator is not sender:
            assert ask(operator, "CLIENT", "KILL", "USER", "app", "NODE", "ALL") == 1
        if command == "EVAL" or operator is sender:
            assert ask(operator, "SCRIPT", "KILL") == "OK"
    assert wait_for("a write", lambda: ask(operator, "SET", "k", 1) == "OK")


@pytest.mark.parametrize("sender", ["leader", "proxy"])
def test_operator_locks_out_a_client_that_resends_its_script(servers, cleanup, sender):
    leader, refusals = servers["leader"], []

    def offend():
        while not refusals:
            with suppress(OSError), servers[sender].connect("app", "app") as client:
                if client.pipeline(("EVAL", FOREVER, 0))[0].code == "NOPERM":
                    refusals.append("NOPERM")

    cleanup.callback(refusals.append, "the test has ended")
    spawn(offend)
    wait_for_script(leader)
    # The change is a write, so it waits for the scripts that were sent before it.
    admin = leader.connect()
    admin.sendall(encode(("ACL", "SETUSER", "app", "-@scripting")))
    wait_for("the lockout", lambda: ask(leader, "SCRIPT", "KILL") != "OK" and refusals)
    assert admin.read() == "OK"
    assert leader.call("SET", "k", 1) == "OK"

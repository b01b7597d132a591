"""A node's Unix socket for clients."""

import socket
from contextlib import suppress

import pytest
from harness import BIN, KIB, TIMEOUT_S, Connection, wait_for
from security import CA, PASSWORD, install, issue, mode, run, trusting


class UnixConnection(Connection):
    def __init__(self, path):
        socket.socket.__init__(self, socket.AF_UNIX)
        self.settimeout(TIMEOUT_S)
        self.input = self.makefile("rb")
        self.connect(str(path))


def call(path, *command):
    with UnixConnection(path) as client:
        return client.call(*command)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "kv.sock"


@pytest.fixture
def listening(new_node, path):
    return new_node({"client.unix_socket": str(path)})


@pytest.fixture
def refusal(new_cluster):
    """Start a node that must exit with an error, and return its log."""

    def start(path, settings=None):
        (node,) = new_cluster(1, {"client.unix_socket": str(path), **(settings or {})}).nodes
        node.start()
        assert node.process.wait(TIMEOUT_S) > 0
        log = node.log.read_text()
        assert "panicked" not in log
        assert "unknown" not in log
        return log

    return start


def test_the_socket_serves_clients(listening, path):
    assert mode(path) == 0o600
    assert call(path, "CONFIG", "GET", "unixsocket") == [b"unixsocket", bytes(path)]
    assert call(path, "CONFIG", "GET", "unixsocketperm") == [b"unixsocketperm", b"600"]
    # The value exceeds the socket's buffer in both directions.
    value = b"v" * 512 * KIB
    with UnixConnection(path) as client:
        assert client.pipeline(("SET", "k", value), ("GET", "k")) == ["OK", value]
        client.call("SUBSCRIBE", "news")
        assert listening.call("PUBLISH", "news", "hello") == 1
        assert client.read() == [b"message", b"news", b"hello"]
    assert run(BIN / "rkv-cli", "-s", path, "INCR", "n").split()[-1] == "1"
    assert listening.call("GET", "n") == b"1"


def test_client_list_monitor_and_client_kill(listening, path):
    with UnixConnection(path) as client, listening.connect() as monitor:
        client_id = client.call("CLIENT", "ID")
        line = listening.call("CLIENT", "LIST", "ID", client_id).decode()
        assert f" addr={path}:0 laddr={path}:0 " in line
        assert " flags=U " in line
        assert " flags=N " in listening.call("CLIENT", "INFO").decode()
        monitor.call("MONITOR")
        client.call("GET", "k")
        assert monitor.read().endswith(f' [0 unix:{path}] "GET" "k"')
        assert listening.call("CLIENT", "KILL", "ADDR", f"{path}:0") == 1
        with pytest.raises(ConnectionError):
            client.read()


@pytest.mark.slow
def test_there_is_no_socket_by_default(node):
    assert node.call("CONFIG", "GET", "unixsocket") == [b"unixsocket", b""]


def test_a_relative_path_with_permissions(new_node):
    node = new_node({"client.unix_socket": "kv.sock", "client.unix_socket_permissions": "660"})
    path = node.log.parent / "kv.sock"
    assert mode(path) == 0o660
    assert call(path, "CONFIG", "GET", "unixsocketperm") == [b"unixsocketperm", b"660"]
    node.stop()
    assert not path.exists()


@pytest.mark.slow
def test_a_stale_socket_is_replaced(new_node, path):
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(path))
    new_node({"client.unix_socket": str(path)})
    assert call(path, "PING") == "PONG"


@pytest.mark.slow
def test_the_socket_of_another_node_is_left_alone(listening, refusal, path):
    assert str(path) in refusal(path)
    assert call(path, "PING") == "PONG"


def test_a_file_that_is_not_a_socket_is_left_alone(refusal, path):
    path.write_text("notes")
    assert str(path) in refusal(path)
    assert path.read_text() == "notes"


@pytest.mark.parametrize("name", ["missing/kv.sock", "s" * 108], ids=["no-directory", "too-long"])
def test_an_unusable_path_stops_the_start(refusal, tmp_path, name):
    assert name in refusal(tmp_path / name)
    # A truncated path would have created a socket with another name.
    assert not any(entry.is_socket() for entry in tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "code", "text"),
    [("missing/kv.sock", 0, "missing does not exist"), ("s" * 108, 2, "107 bytes")],
    ids=["no-directory", "too-long"],
)
def test_check_reports_an_unusable_path(new_cluster, name, code, text):
    (node,) = new_cluster(1, {"client.unix_socket": name}).nodes
    assert text in run(BIN / "raftkvd", "check", "-c", node.write_config(), code=code)


@pytest.mark.slow
def test_a_path_in_the_home_directory(new_node, monkeypatch, path):
    monkeypatch.setenv("HOME", str(path.parent))
    new_node({"client.unix_socket": f"~/{path.name}"})
    assert call(path, "PING") == "PONG"


@pytest.mark.slow
def test_a_path_in_a_data_directory_that_does_not_exist_yet(new_node):
    node = new_node({"client.unix_socket": "node1/kv.sock"})
    assert call(node.data / "kv.sock", "PING") == "PONG"


@pytest.mark.slow
def test_the_cli_takes_the_database_from_a_socket_url(listening, path):
    run(BIN / "rkv-cli", "-u", f"unix://{path}?db=2", "SET", "k", "v")
    with listening.connect() as client:
        assert client.pipeline(("SELECT", 2), ("GET", "k")) == ["OK", b"v"]
    assert "?db=" in run(BIN / "rkv-cli", "-u", f"unix://{path}?other=2", "PING", code=2)
    assert "unix://" in run(BIN / "rkv-cli", "-c", path, "PING", code=2)


@pytest.mark.parametrize("permissions", ["rw", "680", "77777"])
def test_invalid_permissions_stop_the_start(refusal, path, permissions):
    log = refusal(path, {"client.unix_socket_permissions": permissions})
    assert "unix_socket_permissions" in log
    assert not path.exists()


def test_passwords_and_acls_apply(listening, path):
    with listening.connect() as admin:
        admin.call("ACL", "SETUSER", "app", "on", ">pw", "~app:*", "+@all")
        admin.call("CONFIG", "SET", "requirepass", PASSWORD)
    with UnixConnection(path) as client:
        commands = [("GET", "app:k"), ("AUTH", "app", "wrong"), ("AUTH", "app", "pw")]
        commands.append(("GET", "other"))
        anonymous, wrong, right, denied = (client.pipeline(command)[0] for command in commands)
        assert (anonymous.code, wrong.code, denied.code) == ("NOAUTH", "WRONGPASS", "NOPERM")
        assert right == "OK"
        assert client.call("SET", "app:k", "v") == "OK"


@pytest.mark.slow
def test_the_cli_names_a_socket_that_it_cannot_reach(path):
    assert str(path) in run(BIN / "rkv-cli", "--socket", path, "--timeout", 1, "PING", code=1)


@pytest.mark.slow
def test_the_socket_is_plaintext_on_a_node_with_tls(new_cluster, tmp_path, path):
    ca = issue(tmp_path / "ca.pem", None, CA)
    cluster = new_cluster(1, {"client.unix_socket": str(path)})
    (node,) = cluster.nodes
    install(node, issue(tmp_path / "node.pem", ca), ca)
    node.tls = trusting(ca)
    cluster.start()
    assert call(path, "SET", "k", "v") == "OK"
    assert node.call("GET", "k") == b"v"


@pytest.mark.slow
def test_the_socket_outlives_snapshots_reloads_and_restarts(listening, path):
    call(path, "SET", "k", "v")
    listening.save()
    listening.call("CONFIG", "RELOAD")
    assert call(path, "GET", "k") == b"v"
    listening.kill()
    assert path.is_socket()
    listening.start()
    listening.wait_healthy()
    with UnixConnection(path) as client:
        assert client.call("GET", "k") == b"v"
        with suppress(ConnectionError):
            client.call("SHUTDOWN")
    assert listening.process.wait(TIMEOUT_S) == 0
    assert not path.exists()


@pytest.mark.slow
def test_the_client_limit_covers_the_socket(new_node, cleanup, path):
    new_node({"client.unix_socket": str(path), "limits.max_clients": 20})
    clients = [cleanup.enter_context(UnixConnection(path)) for _ in range(30)]
    # The newest ones can inherit the places of the fixture's closed connections.
    assert "max number of clients" in str(clients[24].read())
    assert clients[0].call("INCR", "n") == 1
    for client in clients:
        client.close()
    wait_for("a free connection", lambda: call(path, "GET", "n"))


@pytest.mark.slow
def test_a_follower_serves_writes_on_its_socket(new_cluster):
    cluster = new_cluster(3)
    for node in cluster.nodes:
        node.settings["client.unix_socket"] = f"{node.id}.sock"
    leader, follower, _ = cluster.start().leader_first()
    path = cluster.root / f"{follower.id}.sock"
    assert call(path, "INCR", "n") == 1
    run(BIN / "rkv-cli", "--socket", path, "INCR", "n")
    assert leader.call("GET", "n") == b"2"

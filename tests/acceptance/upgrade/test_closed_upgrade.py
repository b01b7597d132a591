"""The upgrade of an open 0.7.0 cluster stops at the first node. Both ways forward lose no write."""

from contextlib import contextmanager

import pytest
from client_proxy import Proxy
from harness import BIN, TIMEOUT_S, wait_for
from hosts import (
    OPT_OUT,
    PEER_TLS_ONLY,
    HostedProxy,
    Lan,
    assert_denied,
    assert_names,
    reply,
)
from recordings import HOLD
from security import PASSWORD, password_file, reload
from transfer import LIGHT_LOAD_S, writing

EVERYTHING = ("on", "~*", "&*", "+@all")


@pytest.fixture
def lan(cleanup, tmp_path, old_bin):
    """Three nodes of 0.7.0, which are not started yet."""
    lan = cleanup.enter_context(Lan(tmp_path / "lan"))
    lan.add_nodes(3, binaries=old_bin)
    return lan


def start(lan, has_password=False, has_peer_tls=False):
    for node in lan.nodes:
        if has_password:
            node.settings |= password_file(node, PASSWORD)
            node.credentials = [PASSWORD]
        if has_peer_tls:
            node.install_certificate()
            node.settings |= PEER_TLS_ONLY
    lan.start().nodes[0].call("SET", "k", "private")
    return lan.leader_first()[-1]


def check(node):
    return node.tool("check", "-c", node.write_config())


def restart(node, binaries):
    node.stop()
    node.bin = binaries
    node.start()


def roll(lan, binaries, load):
    for node in lan.leader_first()[::-1]:
        if binaries == BIN:
            assert check(node)[0] == 0
        restart(node, binaries)
        node.wait_healthy()
        assert node.http("/readyz").ok
        load.advance(3)


@contextmanager
def application(lan, *credentials):
    """Writes from another host, through a 0.7.0 proxy on its loopback. No write may fail."""
    proxy = Proxy(lan).start()
    connection = proxy.connect(*credentials)
    proxy.connect = lambda: connection
    with writing(proxy, lambda _: [["INCR", "counter"]], LIGHT_LOAD_S) as load:
        yield load
    assert int(connection.call("GET", "counter")) == load.acknowledged


@pytest.mark.parametrize("has_password", [False, True])
def test_first_node_without_peer_tls_exits(lan, old_bin, has_password):
    node = start(lan, has_password)
    code, output = check(node)
    assert code == 2, output
    assert_names(output, "tls.cert_file", "auth.protected_mode")
    restart(node, BIN)
    assert node.process.wait(TIMEOUT_S) == 2
    assert_names(node.log.read_text(), "tls.cert_file", "auth.protected_mode")
    node.bin = old_bin
    node.start()
    lan.wait_ready()
    assert node.call("GET", "k") == b"private"


@pytest.mark.parametrize("user", ["default", "app"])
def test_first_node_with_a_user_without_a_password_is_unready(lan, user):
    node = start(lan, has_password=user != "default", has_peer_tls=True)
    node.call("ACL", "SETUSER", user, *EVERYTHING, "nopass")
    code, output = check(node)
    assert code == 2, output
    assert_names(output, "auth.password_file", "auth.protected_mode")
    restart(node, BIN)
    wait_for("the reason", lambda: "auth.protected_mode" in reply(node, "RAFT", "HEALTH"))
    assert node.http("/readyz").status_code == 503
    assert node.tool("health", "-c", node.write_config())[0] == 1
    assert_denied(reply(node, "AUTH", user, "anything"))
    old = next(it for it in lan.nodes if it is not node)
    assert old.connect(user, "anything").call("GET", "k") == b"private"
    old.call("ACL", "SETUSER", user, f">{PASSWORD}")
    wait_for("the node to be ready", lambda: node.http("/readyz").ok)
    assert node.connect(user, PASSWORD).call("GET", "k") == b"private"


def test_first_proxy_is_unready_until_it_has_the_variable_or_the_cluster_a_password(lan):
    node = start(lan)
    proxy, opened = (HostedProxy(lan, lan.add_host()) for _ in range(2))
    proxy.start(wait=False)
    wait_for("the reason", lambda: "protected_mode" in proxy.get("/readyz").text.lower())
    assert proxy.get("/readyz").status_code == 503
    assert_denied(reply(proxy, "GET", "k"))
    opened.env = OPT_OUT
    assert opened.start().call("GET", "k") == b"private"
    node.call("CONFIG", "SET", "requirepass", PASSWORD)
    proxy.wait_ready()
    assert proxy.connect(PASSWORD).call("GET", "k") == b"private"


def test_proxy_is_unready_while_any_node_that_it_uses_lacks_the_password(lan):
    start(lan)
    proxy = HostedProxy(lan, lan.add_host())
    proxy.start(wait=False)

    def refusals():
        return proxy.get("/readyz").text.count("DENIED")

    for left, node in zip((3, 2, 1), lan.nodes, strict=True):
        wait_for(f"{left} open nodes", lambda left=left: refusals() == left)
        assert proxy.get("/readyz").status_code == 503
        reload(node, password_file(node, PASSWORD))
        node.credentials = [PASSWORD]
    proxy.wait_ready()
    assert proxy.connect(PASSWORD).call("GET", "k") == b"private"


def test_variable_keeps_the_cluster_open_and_the_way_back(lan, old_bin):
    start(lan)
    with application(lan) as load:
        for node in lan.nodes:
            node.env = OPT_OUT | HOLD
        for binaries in (BIN, old_bin):
            roll(lan, binaries, load)
            assert {node.info()["raft_command_set"] for node in lan.nodes} == {8}
        for node in lan.nodes:
            node.env = OPT_OUT
        roll(lan, BIN, load)
        lan.wait_ready()
        load.advance(3)
    assert {reply(node, "GET", "k") for node in lan.nodes} == {b"private"}


def test_cluster_that_is_secured_first_upgrades_without_the_variable(lan):
    # The first password applies to open connections too, so the application gets a user first.
    start(lan).call("ACL", "SETUSER", "app", *EVERYTHING, ">app-password")
    with application(lan, "app", "app-password") as load:
        for node in lan.nodes:
            node.install_certificate()
            reload(node, PEER_TLS_ONLY | {"tls.peer": "accept"} | password_file(node, PASSWORD))
            node.credentials = [PASSWORD]
        for step in ("prefer", "require"):
            for node in lan.nodes:
                reload(node, {"tls.peer": step})
                load.advance(3)
        lan.wait_ready()
        roll(lan, BIN, load)
        lan.wait_ready()
        load.advance(3)
    for node in lan.nodes:
        assert reply(node, "GET", "k").startswith("NOAUTH")
        assert node.call("GET", "k") == b"private"

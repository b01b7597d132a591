"""A client certificate's Common Name selects the ACL user, and passwords stay out of records."""

import os
import subprocess

import pytest
import requests
from harness import BIN, MIB, TIMEOUT_S, Cluster, ReplyError, wait_for
from hosts import reply
from security import (
    CA,
    CLIENT,
    PASSWORD,
    install,
    issue,
    key_of,
    password_file,
    reload,
    run,
    trusting,
)
from terminals import Terminal

APP = ("reset", "on", "~app:*", "+@all")


class Site:
    """Nodes with certificate login, and clients by the name in their certificate."""

    def __init__(self, cluster):
        self.cluster, self.root = cluster, cluster.root
        self.ca = issue(self.root / "ca.pem", None, CA)
        for node in cluster.nodes:
            install(node, issue(self.root / f"node{node.id}.pem", self.ca), self.ca)
            node.settings |= {"tls.certificate_login": True} | password_file(node, PASSWORD)
            node.tls, node.credentials = trusting(self.ca), [PASSWORD]
        self.node = cluster.start().nodes[0]
        self.node.call("ACL", "SETUSER", "app", *APP)

    def certificate(self, name):
        path = self.root / f"{name}.pem"
        return path if path.exists() else issue(path, self.ca, CLIENT)

    def connect(self, name, node=None):
        node = node or self.node
        anonymous, node.tls = node.tls, trusting(self.ca, self.certificate(name))
        try:
            return node.connect_anonymously()
        finally:
            node.tls = anonymous

    def http(self, name, path, method="GET", node=None, **options):
        own = self.certificate(name)
        tls = {"verify": str(self.ca), "cert": (own, key_of(own))}
        url = (node or self.node).url + path
        return requests.request(method, url, timeout=TIMEOUT_S, **tls, **options)

    def assert_refused(self, name):
        with pytest.raises(ReplyError, match=r"^WRONGPASS"):
            self.connect(name).call("GET", "app:k")
        assert self.http(name, "/kv/app:k").status_code == 401


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("site") / "cluster", 3) as cluster:
        yield Site(cluster)


def assert_closes(connection):
    with pytest.raises(OSError, match=r"(?i)closed|reset|EOF"):
        connection.read()


def test_name_selects_the_user_and_its_permissions(site):
    app = site.connect("app")
    assert app.pipeline(["ACL", "WHOAMI"], ["SET", "app:k", "v"]) == [b"app", "OK"]
    assert app.pipeline(["GET", "other"])[0].code == "NOPERM"
    assert site.http("app", "/get?key=app:k").text == "v"
    assert site.http("app", "/kv/other").status_code == 403
    assert reply(site.node, "GET", "app:k").startswith("NOAUTH")
    own = site.certificate("app")
    tls = ("--cacert", site.ca, "--cert", own, "--key", key_of(own))
    assert run(BIN / "rkv-cli", "-c", site.node.address, *tls, "SET", "app:k", "w") == "OK\n"


def test_explicit_login_wins_and_reset_returns_to_the_certificate(site):
    app, who = site.connect("app"), ["ACL", "WHOAMI"]
    assert app.pipeline(["AUTH", PASSWORD], who, ["RESET"], who)[1::2] == [b"default", b"app"]
    assert site.http("app", "/kv/other", auth=("default", PASSWORD)).status_code == 404
    assert site.http("app", "/kv/app:k", auth=("default", "wrong")).status_code == 401
    assert site.connect("nobody").pipeline(["AUTH", PASSWORD], who) == ["OK", b"default"]


def test_first_command_can_be_large(site):
    value = b"v" * MIB
    assert site.connect("app").call("SET", "app:large", value) == "OK"
    assert site.http("app", "/kv/app:large?raw", "PUT", data=value).ok


def test_user_that_another_node_has_just_created_logs_in(site):
    leader, *followers = site.cluster.leader_first()
    site.certificate("fresh")
    for follower in followers * 5:
        for is_served in (
            lambda node: site.connect("fresh", node).call("ACL", "WHOAMI") == b"fresh",
            lambda node: site.http("fresh", "/kv/app:none", node=node).status_code == 404,
        ):
            leader.call("ACL", "SETUSER", "fresh", *APP)
            assert is_served(follower)
            leader.call("ACL", "DELUSER", "fresh")


@pytest.mark.parametrize("revoke", ["DELUSER gone", "SETUSER gone off"])
def test_revocation_closes_the_connections_on_every_node(site, revoke):
    site.node.call("ACL", "SETUSER", "gone", *APP)
    connections = [site.connect("gone", node) for node in site.cluster.nodes]
    assert {it.call("ACL", "WHOAMI") for it in connections} == {b"gone"}
    site.node.call("ACL", *revoke.split())
    for connection in connections:
        assert_closes(connection)
    site.assert_refused("gone")


def test_unknown_name_is_neither_the_default_nor_the_recovery_user(new_cluster):
    site = Site(new_cluster(1, {"raft.election_timeout_ms": None}))
    node = site.node
    reload(node, password_file(node, "rescue", "recovery_password"))
    for name in ("local recovery", "recovery", "APP"):
        site.assert_refused(name)
    node.call("CONFIG", "SET", "requirepass", "")
    node.credentials = ()
    assert node.call("ACL", "WHOAMI") == b"default"
    site.assert_refused("nobody")

    app = site.connect("app")
    assert app.call("ACL", "WHOAMI") == b"app"
    reload(node, {"tls.certificate_login": None, "tls.client_certificates": "optional"})
    assert_closes(app)
    assert site.connect("app").call("ACL", "WHOAMI") == b"default"


def test_certificate_of_another_ca_selects_no_user(site, tmp_path):
    own = issue(tmp_path / "app.pem", issue(tmp_path / "ca.pem", None, CA), CLIENT)
    with pytest.raises(OSError, match=r"(?i)alert|closed|reset|EOF|pipe"):
        options = {"verify": str(site.ca), "cert": (own, key_of(own)), "timeout": TIMEOUT_S}
        requests.get(f"{site.node.url}/kv/app:k", **options)


def test_cert_writes_the_clients_name(site):
    config = site.node.write_config()
    run(BIN / "raftkvd", "cert", "-c", config, "--dir", site.root, "--client", "billing")
    site.node.call("ACL", "SETUSER", "billing", *APP)
    assert site.connect("billing").call("ACL", "WHOAMI") == b"billing"


def test_monitor_and_slowlog_hide_a_wrapped_password(node):
    node.call("CONFIG", "SET", "slowlog-log-slower-than", 0)
    session, monitor = node.call("SESSION", "OPEN"), node.connect()
    monitor.call("MONITOR")
    for command in (
        "TXN THEN 2 AUTH s3cret",
        "TXN THEN 2 GET k THEN 3 auth app s3cret",
        "TXN IF MISSING k THEN 2 GET k ELSE 5 HELLO 3 AUTH app s3cret",
        f"SESSION DO {session} 1 1 TXN THEN 2 AUTH s3cret",
        f"SESSION DO {session} 2 2 AUTH s3cret",
    ):
        node.pipeline(command.split())
    node.call("SET", "last", "visible")
    lines = [monitor.read()]
    while "visible" not in lines[-1]:
        lines.append(monitor.read())
    for record in (str(lines), str(node.call("SLOWLOG", "GET", -1))):
        assert "visible" in record
        assert "s3cret" not in record


def test_history_omits_a_login_however_it_is_typed(node, cleanup, tmp_path):
    terminal, history = Terminal(cleanup), tmp_path / "history"
    process = subprocess.Popen(
        [BIN / "rkv-cli", "-c", node.address, "--history", history],
        **dict.fromkeys(("stdin", "stdout", "stderr"), terminal.device),
        env=os.environ | {"TERM": "dumb", "NO_COLOR": "1"},
    )
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    for line in (
        '"AUTH" s3cret',
        "'auth' app s3cret",
        r'"\x41UTH" s3cret',
        'HELLO 3 "AUTH" app s3cret',
        'TXN THEN 2 "AUTH" s3cret',
        "SET last visible",
        "exit",
    ):
        terminal.expect(f"{node.address}> ")
        terminal.screen = ""
        terminal.type(line + "\n")
    wait_for("the exit", lambda: process.poll() is not None)
    assert "visible" in history.read_text()
    assert "s3cret" not in history.read_text()

"""Logins and permissions, on a cluster from `raftkvd init --secure`. Several cases are CVEs of etcd."""

import base64
import hashlib
import itertools
import os
import subprocess
from contextlib import suppress

import pytest
import requests
from demos import use_test_defaults
from etcd_calls import EVERYTHING, EtcdError, Json, prefix, put, refused
from etcd_servers import etcdctl
from grpc import StatusCode
from harness import BIN, DEFAULT_ELECTIONS, HOST, TIMEOUT_S, Cluster, wait_for
from hosts import Lan
from security import PASSWORD, password_file, run, trusting

ANONYMOUS = StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty"
WRONG_PASSWORD = (
    StatusCode.INVALID_ARGUMENT,
    "etcdserver: authentication failed, invalid user ID or password",
)
# Clients log in again when they get this.
BAD_TOKEN = StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token"
DENIED = StatusCode.PERMISSION_DENIED, "etcdserver: permission denied"


class Secured(Cluster):
    """Three nodes that run from the files of `init --secure`, with logins by certificate."""

    def __init__(self, root):
        super().__init__(root, 3)
        members = [f"{it.peer_address}:{it.port}:{it.http_port}" for it in self.nodes]
        run(BIN / "raftkvd", "init", "--secure", "--dir", root, "--data-dir", root, *members)
        run(BIN / "raftkvd", "cert", "-c", root / "node1.toml", "--dir", root, "--client", "billing")
        self.ca, self.password = root / "ca.pem", (root / "password").read_text().strip()
        self.names = (f"user{number}" for number in itertools.count())

    def start(self):
        with pytest.MonkeyPatch.context() as patch:
            use_test_defaults(patch)
            environment = os.environ | {"RAFTKV_TLS_CERTIFICATE_LOGIN": "true"}
        for node in self.nodes:
            node.tls, node.credentials = trusting(self.ca), [self.password]
            with node.log.open("wb") as log:
                command = [BIN / "raftkvd", "-c", self.root / f"node{node.id}.toml"]
                node.process = subprocess.Popen(command, stderr=log, env=environment)
            self.callback(node.kill)
        self.wait_ready()
        return self

    def acl(self, *arguments):
        self.nodes[0].call("ACL", *arguments)

    def add_user(self, *rules):
        name = next(self.names)
        self.acl("SETUSER", name, "on", f">{PASSWORD}", *rules)
        return name


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with Secured(tmp_path_factory.mktemp("secured") / "cluster") as cluster:
        yield cluster.start()


@pytest.fixture
def dial(secured, connect_either):
    """A factory of clients that have not logged in. They use another node than `acl` does."""
    return lambda node=secured.nodes[1], **options: connect_either(node, ca=secured.ca, **options)


@pytest.fixture
def admin(secured, dial):
    client = dial().log_in("default", secured.password)
    client.DeleteRange(**EVERYTHING)
    return client


@pytest.fixture
def new_user(secured, dial):
    return lambda *rules: dial().log_in(secured.add_user("+etcd", *rules), PASSWORD)


def end_of(stream):
    """Return why the stream has ended. It must deliver no event before that."""
    try:
        while (response := stream.read()) and not response.canceled:
            assert not response.events
    except EtcdError as error:
        return error.args[1]
    return response and response.cancel_reason


def watch_refusal(client, **fields):
    return end_of(client.open("Watch", create_request=fields))


def test_only_the_probes_need_no_login(secured, dial, admin):
    client, lease = dial(), admin.lease()
    revision = admin.Put(key=b"k", value=b"secret", lease=lease).header.revision
    calls = {
        ("Range", "Put", "DeleteRange", "Unlock"): {"key": b"k"},
        ("LeaseRevoke", "LeaseTimeToLive", "LeaseKeepAlive"): {"ID": lease},
        ("Lock", "Campaign", "Leader", "Observe"): {"name": b"name"},
        ("Txn", "LeaseLeases", "MemberList", "Status", "Alarm", "Defragment"): {},
        ("Compact",): {"revision": revision},
        ("LeaseGrant",): {"TTL": 60},
    }
    for metadata, error in (({}, ANONYMOUS), ({"token": "not.a-token"}, BAD_TOKEN)):
        client.metadata = metadata
        for names, fields in calls.items():
            for name in names:
                with refused(*error):
                    client.call(name, **fields)
        assert error[1] in watch_refusal(client, key=b"k", start_revision=revision)
    assert admin.revision() == revision

    for path, field in (("version", "etcdserver"), ("health", "health")):
        url = f"{secured.nodes[1].url}/{path}"
        assert requests.get(url, verify=secured.ca, timeout=TIMEOUT_S).json()[field]


def test_a_token_works_on_every_node(secured, dial, admin):
    for name, password in (("default", "wrong"), ("default", ""), ("nobody", secured.password)):
        with refused(*WRONG_PASSWORD):
            dial().log_in(name, password)
    token = admin.metadata["token"]
    for node in secured.nodes:
        client = dial(node)
        client.metadata["token"] = token
        client.Put(key=b"k")
        # A login belongs to the call, not to its connection.
        client.metadata.clear()
        with refused(*ANONYMOUS):
            client.Put(key=b"k")
    middle = len(token) // 2
    for damaged in (token[:-4], token[:middle] + "01"[token[middle] == "0"] + token[middle + 1 :]):
        client.metadata["token"] = damaged
        with refused(*BAD_TOKEN):
            client.Put(key=b"k")


def test_a_token_neither_reveals_nor_replaces_the_password(secured, dial, admin):
    token, password = admin.metadata["token"], secured.password.encode()
    content = base64.urlsafe_b64decode(token + "==")
    digest = hashlib.sha256(password)
    assert not any(secret in content for secret in (password, digest.digest(), digest.hexdigest().encode()))
    node = secured.nodes[1]
    for secret in (token, content, content.removeprefix(b"default")):
        with node.connect_anonymously() as client:
            assert client.pipeline(("AUTH", "default", secret))[0].code == "WRONGPASS"
    headers = {"Authorization": f"Bearer {token}"}
    assert requests.get(f"{node.url}/kv/k", headers=headers, verify=secured.ca, timeout=TIMEOUT_S).status_code == 401


@pytest.mark.parametrize("name", ["plain", "system:apiserver"])
def test_a_token_lasts_as_long_as_its_own_password(secured, dial, name):
    first, second = "first:password", "sécond" * 30
    secured.acl("SETUSER", name, "reset", "on", "+etcd", "~*", f">{first}", f">{second}")
    old, new = (dial(node).log_in(name, it) for node, it in zip(secured.nodes[1:], (first, second), strict=True))
    old.Put(key=b"k")
    secured.acl("SETUSER", name, f"<{first}")
    new.Put(key=b"k")
    with refused(*BAD_TOKEN):
        old.Put(key=b"k")


def test_other_users_need_the_grant(secured, dial, admin):
    name = secured.add_user("~*", "&*", "+@all")
    client = dial()
    with refused(*DENIED):
        client.log_in(name, PASSWORD).get(b"k")
    secured.acl("SETUSER", name, "+etcd")
    client.log_in(name, PASSWORD).Put(key=b"k")
    secured.acl("SETUSER", name, "-etcd")
    for call, fields in (("Range", {"key": b"k"}), ("Put", {"key": b"k"}), ("LeaseGrant", {"TTL": 9})):
        with refused(*DENIED):
            client.call(call, **fields)


def test_a_grant_of_some_subcommands_allows_no_others(secured, dial, admin):
    admin.Put(key=b"k", value=b"1")
    name = secured.add_user("~*", "+@all", "+etcd|page", "+etcd|read")
    client = dial().log_in(name, PASSWORD)
    assert client.get(b"k") == b"1"
    for call, fields in (
        ("Put", {"key": b"k"}),
        ("DeleteRange", EVERYTHING),
        ("Txn", {"success": [put(b"k")]}),
        ("Compact", {"revision": admin.revision()}),
        ("LeaseGrant", {"TTL": 60}),
    ):
        with refused(*DENIED):
            client.call(call, **fields)
    assert name.encode() in secured.nodes[1].call("ACL", "LOG", 1)[0]


def test_key_patterns_apply(new_user, admin):
    admin.put_all([b"app/k", b"config/k", b"drop/k", b"exact", b"secret"], b"value")
    client = new_user("~app/*", "%R~config/*", "%W~drop/*", "~exact")
    for allowed in (prefix(b"app/"), prefix(b"config/"), {"key": b"exact"}):
        assert client.Range(**allowed).count == 1
        client.watch(**allowed)
    client.Txn(compare=[{"key": b"config/k"}], failure=[put(b"app/k"), put(b"drop/k")])
    client.Unlock(key=client.Lock(name=b"app/lock", lease=client.lease()).key)
    revision = admin.revision()

    unreadable = [
        {"key": b"secret"},
        {"key": b"drop/k"},
        EVERYTHING,
        {"key": b"app/", "range_end": b"app1"},
        {"key": b"app/", "range_end": b"config0"},
        {"key": b"app/", "range_end": b"\0"},
        {"key": b"exact", "range_end": b"\0"},
        prefix(b"exact"),
    ]
    operations = [
        *(("Range", "request_range", span | {"count_only": True}) for span in unreadable),
        *(("DeleteRange", "request_delete_range", span | {"prev_kv": True}) for span in unreadable),
        ("DeleteRange", "request_delete_range", prefix(b"config/")),
        ("Put", "request_put", {"key": b"secret"}),
        ("Put", "request_put", {"key": b"config/k"}),
        ("Put", "request_put", {"key": b"drop/k", "prev_kv": True}),
        *(("Txn", "request_txn", {"compare": [span]}) for span in unreadable),
    ]
    for name, kind, fields in operations:
        with refused(*DENIED):
            client.call(name, **fields)
        nested = {"request_txn": {"success": [{kind: fields}]}}
        for branch, operation in itertools.product(("success", "failure"), ({kind: fields}, nested)):
            with refused(*DENIED):
                client.Txn(**{branch: [operation]})
    for span in unreadable:
        assert DENIED[1] in watch_refusal(client, **span, start_revision=revision)
    for name, call in itertools.product((b"secret", b"config"), ("Lock", "Campaign")):
        with refused(*DENIED):
            client.call(call, name=name, lease=client.lease())
    for call in ("Leader", "Observe"):
        with refused(*DENIED):
            client.call(call, name=b"secret")
    with refused(*DENIED):
        client.Unlock(key=b"secret")
    term = {"name": b"app/election", "key": b"secret", "rev": admin.Range(key=b"secret").kvs[0].create_revision}
    for call in ("Proclaim", "Resign"):
        with refused(*DENIED):
            client.call(call, leader=term)
    assert admin.revision() == revision


def test_a_lease_needs_access_to_its_keys(new_user, admin):
    client, foreign = new_user("~app/*"), admin.lease()
    admin.Put(key=b"secret", lease=foreign)
    attach = put(b"app/k", lease=foreign)
    for name, fields in (
        ("LeaseRevoke", {"ID": foreign}),
        ("LeaseKeepAlive", {"ID": foreign}),
        ("LeaseTimeToLive", {"ID": foreign, "keys": True}),
        ("Put", attach["request_put"]),
        ("Txn", {"success": [{"request_txn": {"success": [attach]}}]}),
    ):
        with refused(*DENIED):
            client.call(name, **fields)
    assert admin.LeaseTimeToLive(ID=foreign, keys=True).keys == [b"secret"]

    own = client.lease()
    client.Put(key=b"app/k", lease=own)
    assert client.LeaseKeepAlive(ID=own).TTL > 0
    assert client.LeaseTimeToLive(ID=own, keys=True).keys == [b"app/k"]
    client.LeaseRevoke(ID=own)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (["-etcd"], DENIED),
        (["resetkeys", "~other/*"], DENIED),
        (["resetpass", ">another"], BAD_TOKEN),
        (["off"], BAD_TOKEN),
        (None, BAD_TOKEN),
    ],
    ids=["grant", "keys", "password", "off", "deleted"],
)
def test_revoking_access_ends_a_watch(secured, dial, admin, change, error):
    name = secured.add_user("+etcd", "~app/*")
    client = dial().log_in(name, PASSWORD)
    stream = client.watch(**prefix(b"app/"))
    secured.acl("SETUSER", name, "~more/*")
    stream.events_until(admin.Put(key=b"app/before").header.revision)

    secured.acl(*(["SETUSER", name, *change] if change else ["DELUSER", name]))
    admin.Put(key=b"app/after")
    # The node may close the whole connection.
    with suppress(requests.exceptions.ChunkedEncodingError):
        end_of(stream)
    later = dial()
    later.metadata = client.metadata
    with refused(*error):
        later.get(b"app/after")


def test_a_watch_ends_with_its_own_login(secured, connect, admin):
    name, other = secured.add_user("+etcd", "~app/*"), secured.add_user("+etcd", "~*")
    client = connect(secured.nodes[1], ca=secured.ca).log_in(name, PASSWORD)
    stream = client.watch(**prefix(b"app/"))
    # The connection's last login stays valid.
    client.log_in(other, PASSWORD).get(b"k")
    secured.acl("SETUSER", name, "resetpass", ">another")
    admin.Put(key=b"app/after")
    assert end_of(stream)


def test_a_certificate_logs_in(secured, dial, admin):
    files = {"certificate": secured.root / "billing.pem"}
    secured.acl("DELUSER", "billing")
    with pytest.raises(EtcdError):
        dial(**files).get(b"billing/k")
    secured.acl("SETUSER", "billing", "on", "+etcd", "~billing/*")
    client = dial(**files)
    client.Put(key=b"billing/k", value=b"1")
    with refused(*DENIED):
        client.get(b"other")
    assert client.log_in("default", secured.password).get(b"other") is None


def test_etcdctl_over_tls(secured):
    root, ca = secured.root, f"--cacert={secured.ca}"
    secured.acl("SETUSER", "billing", "on", "+etcd", "~billing/*")
    certificate = [f"--cert={root / 'billing.pem'}", f"--key={root / 'billing.key'}"]
    etcdctl(secured.nodes, ca, *certificate, "put", "billing/k", "1")
    login = f"--user=default:{secured.password}"
    assert etcdctl(secured.nodes, ca, login, "get", "billing/k") == "billing/k\n1\n"
    for question in ("health", "status"):
        etcdctl(secured.nodes, ca, *certificate, "endpoint", question, "--cluster")
    assert ANONYMOUS[1] in etcdctl(secured.nodes, ca, "get", "billing/k", fails=True)


def test_a_password_without_tls(new_cluster, connect):
    cluster = new_cluster(1, DEFAULT_ELECTIONS)
    (node,) = cluster.nodes
    node.settings |= password_file(node, PASSWORD)
    node.credentials = [PASSWORD]
    cluster.start()
    etcdctl([node], f"--user=default:{PASSWORD}", "put", "k", "1")
    assert WRONG_PASSWORD[1] in etcdctl([node], "--user=default:wrong", "get", "k", fails=True)
    token = connect(node).log_in("default", PASSWORD).metadata

    node.stop()
    cluster.start()
    client = connect(node)
    client.metadata = dict(token)
    try:
        client.get(b"k")
    except EtcdError as error:
        assert error.args == BAD_TOKEN
    # Go's client sends its old token along when it logs in again.
    client.metadata["token"] = "not.a-token"
    assert client.log_in("default", PASSWORD).get(b"k") == b"1"


def test_web_pages_cannot_use_the_json_routes(node, connect):
    def post(path, **headers):
        url = f"{node.url}/v3/{path}"
        return requests.post(url, '{"key": "aw=="}', headers=headers, timeout=TIMEOUT_S, stream=True)

    for path, (name, value) in itertools.product(
        ("kv/put", "kv/range", "watch", "auth/authenticate"),
        (("Origin", "http://other.example"), ("Sec-Fetch-Site", "cross-site"), ("Host", "other.example")),
    ):
        with post(path, **{name: value}) as response:
            assert response.status_code == 403, (path, name)
            error = response.json()
            assert error["code"] == StatusCode.PERMISSION_DENIED.value[0] and error["error"] == error["message"]
            assert ("http.allowed_hosts" if name == "Host" else "cross-site") in error["message"]
    assert connect(node).revision() == 1
    with post("kv/put", Origin=node.url) as response:
        assert response.ok
    # A gRPC client names whatever host it was given, and no web page can be one.
    connect(node, options={"grpc.default_authority": "etcd.example:2379"}).Put(key=b"k")


def test_protected_mode_applies(cleanup, tmp_path):
    lan = cleanup.enter_context(Lan(tmp_path / "lan"))
    (node,) = lan.add_nodes(1, DEFAULT_ELECTIONS | {"listen.client": ":7101", "listen.http": ":7301"})
    node.peer_host = HOST
    node.start()
    wait_for("the node", lambda: node.local.call("SET", "k", 1))
    # The threads of Python's gRPC library would stay in this network namespace, so etcdctl calls.
    assert "protected mode" in etcdctl([node], "put", "k", "1", fails=True).lower()
    with Json(node) as client:
        assert client.post("Put", {"key": b"k"}).status_code == 403
    node.local.call("CONFIG", "SET", "requirepass", PASSWORD)
    assert etcdctl([node], f"--user=default:{PASSWORD}", "get", "k") == ""

"""TLS on the client, HTTP and peer ports, and the tools that set it up and use it."""

import os
import re
import resource
import ssl
import subprocess
import time
from contextlib import contextmanager

import pytest
import redis
import requests
from harness import (
    BIN,
    HOST,
    KIB,
    LATE_ELECTIONS,
    LONG_REQUESTS,
    MIB,
    SMALL_LOG,
    STOPWATCH,
    TIMEOUT_S,
    Cluster,
    Connection,
    Node,
    ReplyError,
    TlsConnection,
    wait_for,
)
from security import (
    CA,
    CLIENT,
    KEY_COMMANDS,
    NODE,
    PASSWORD,
    free_demo_base_port,
    install,
    issue,
    key_of,
    load,
    mode,
    password_file,
    reload,
    run,
    trusting,
)

DAY_S = 86_400


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    return issue(tmp_path_factory.mktemp("certificates") / "ca.pem", None, CA)


@pytest.fixture(scope="module")
def other_ca(ca):
    return issue(ca.with_name("other-ca.pem"), None, CA)


@pytest.fixture(scope="module")
def certificate(ca):
    return issue(ca.with_name("node.pem"), ca)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, certificate, ca):
    with Cluster(tmp_path_factory.mktemp("tls") / "cluster", 3, LONG_REQUESTS) as cluster:
        for node in cluster.nodes:
            install(node, certificate, ca)
            node.settings |= password_file(node, PASSWORD)
            node.tls, node.credentials = trusting(ca), [PASSWORD]
        yield cluster.start()


@pytest.fixture
def follower(cluster):
    return cluster.leader_first()[1]


@pytest.fixture
def tls_node(node, certificate, ca):
    install(node, certificate, ca)
    reload(node)
    node.tls = trusting(ca)
    return node


@contextmanager
def logs(pattern, *nodes):
    starts = {node.log: len(node.log.read_text()) for node in nodes}
    yield
    wait_for(
        f"{pattern!r} in the log",
        lambda: any(re.search(pattern, log.read_text()[at:]) for log, at in starts.items()),
    )


def ping(port, context):
    with TlsConnection(context) as connection:
        connection.connect((HOST, port))
        return connection.call("PING")


def days_left(node, ca):
    metrics = requests.get(node.url + "/metrics", verify=ca, timeout=TIMEOUT_S).text
    found = re.search(r"(?m)^raftkv_certificate_expiry_timestamp_seconds\S* (\S+)", metrics)
    return found and round((float(found[1]) - time.time()) / DAY_S)


def terms(cluster):
    return [node.info()["raft_term"] for node in cluster.nodes]


def test_redis_cli_redis_py_and_curl(follower, ca):
    flags = ("-h", HOST, "-p", follower.port, "--tls", "--cacert", ca, "-a", PASSWORD)
    assert run("redis-cli", *flags, "SET", "k", "v") == "OK\n"
    for protocol in (2, 3):
        url = f"rediss://default:{PASSWORD}@{follower.address}"
        with redis.from_url(url, ssl_ca_certs=ca, protocol=protocol) as client:
            assert client.get("k") == b"v"
    for version in ("1.2", "1.3"):
        curl = ("curl", "-fsS", "--cacert", ca, "--tls-max", version, "-u", f"default:{PASSWORD}")
        assert run(*curl, follower.url + "/kv/k?raw") == "v"


def test_rkv_cli(follower, ca, other_ca, tmp_path):
    cli, url = BIN / "rkv-cli", f"rediss://:{PASSWORD}@{follower.address}"
    anonymous = (cli, "-c", follower.address, "--cacert", ca)
    admin = (*anonymous, "--password-file", follower.settings["auth.password_file"])
    run(*admin, "SET", "k", "from-cli")
    assert "from-cli" in run(cli, "-u", url, "--cacert", ca, "GET", "k")
    run(*admin, "--pipe", stdin="SET k piped\r\n" * 5000)
    assert follower.call("GET", "k") == b"piped"
    run(*admin, "snapshot", "save", tmp_path / "backup")
    assert mode(tmp_path / "backup") == 0o600
    assert "NOAUTH" in run(*anonymous, "GET", "k", code=1)
    assert "WRONGPASS" in run(*anonymous, "-a", "wrong", "GET", "k", code=1)
    assert "UnknownIssuer" in run(cli, "-u", url, "--cacert", other_ca, "GET", "k", code=1)


@pytest.mark.parametrize("flags", ["", "--sessions", "--leader -P 4 --value-bytes 100000"])
def test_rkv_bench(follower, ca, flags):
    follower.call("FLUSHALL")
    target = ("-u", f"rediss://:{PASSWORD}@{follower.address}", "--cacert", ca)
    run(BIN / "rkv-bench", *target, *f"-n 40 --clients 2 --warm-up 0 {flags}".split())
    assert follower.call("DBSIZE") > 0


def test_values_around_record_and_buffer_sizes(follower):
    with follower.connect() as connection:
        sizes = [size + offset for size in (16 * KIB, 64 * KIB) for offset in range(-36, 2)]
        for size in (*sizes, MIB):
            value = os.urandom(size)
            assert connection.pipeline(("SET", "k", value), ("GET", "k")) == ["OK", value]
        # These replies exceed the socket's buffers.
        assert connection.pipeline(*[("GET", "k")] * 16) == [value] * 16


def test_long_pipeline_that_starts_with_auth(follower):
    replies = follower.connect_anonymously().pipeline(
        ("AUTH", PASSWORD), ("SET", "k", bytes(MIB)), *[("INCR", "pipelined")] * 10_000
    )
    assert replies == ["OK", "OK", *range(1, 10_001)]


def test_large_body_in_the_first_https_request(follower, ca):
    url, value = follower.url + "/kv/large?raw", os.urandom(MIB)
    options = {"verify": ca, "auth": ("default", PASSWORD), "timeout": TIMEOUT_S}
    response = requests.put(url, data=value, **options)
    assert response.ok, response.text
    assert requests.get(url, **options).content == value


@pytest.mark.slow
@pytest.mark.parametrize("key", KEY_COMMANDS)
def test_openssl_chain(node, ca, tmp_path, key):
    intermediate = issue(tmp_path / "intermediate.pem", ca, CA)
    chain = issue(tmp_path / "chain.pem", intermediate, key=key)
    chain.write_text(chain.read_text() + intermediate.read_text())
    install(node, chain, ca)
    reload(node, {"tls.client_certificates": "require"})
    assert ping(node.port, trusting(ca, chain)) == "PONG"


@pytest.mark.parametrize("port", ["port", "http_port", "peer_port"])
def test_refusals_are_logged_with_their_cause(tls_node, ca, other_ca, tmp_path, port):
    reload(tls_node, {"tls.client_certificates": "require"})
    number = getattr(tls_node, port)
    for cause, context in {
        "no certificates": trusting(ca),
        "UnknownCA": trusting(other_ca),
        "UnknownIssuer": trusting(ca, issue(tmp_path / "foreign.pem", other_ca)),
        "(?i)expired": trusting(ca, issue(tmp_path / "old.pem", ca, days=-1)),
    }.items():
        with logs(cause, tls_node), pytest.raises((ssl.SSLError, ConnectionError)):
            ping(number, context)
    with logs("plaintext on a TLS port", tls_node), Connection() as plain:
        plain.connect((HOST, number))
        plain.sendall(b"PING\r\n")
        assert port == "peer_port" or b"requires TLS" in plain.input.read()


def test_client_certificates(tls_node, ca, other_ca, tmp_path):
    own = issue(tmp_path / "client.pem", ca, CLIENT)
    reload(tls_node, {"tls.client_certificates": "optional"})
    assert ping(tls_node.port, trusting(ca)) == ping(tls_node.port, trusting(ca, own)) == "PONG"
    with pytest.raises((ssl.SSLError, ConnectionError)):
        ping(tls_node.port, trusting(ca, issue(tmp_path / "foreign.pem", other_ca, CLIENT)))
    reload(tls_node, {"tls.client_certificates": "require", "tls.http": False})
    flags = ("--cacert", ca, "--cert", own, "--key", key_of(own))
    assert "PONG" in run(BIN / "rkv-cli", "-c", tls_node.address, *flags, "PING")
    run("curl", "-fsS", f"http://{tls_node.http_address}/health")


@pytest.mark.parametrize(
    ("extensions", "cause"),
    [
        (NODE.replace(f"IP:{HOST}", "DNS:other.invalid"), "not valid for its address"),
        (NODE.replace("serverAuth,", ""), "is a client certificate"),
    ],
    ids=["wrong name", "client certificate"],
)
def test_peer_needs_a_certificate_for_its_address(
    cluster, certificate, ca, tmp_path, extensions, cause
):
    leader, other, node = cluster.leader_first()
    node.stop()
    leader.call("SET", "unseen", cause)
    install(node, issue(tmp_path / "unfit.pem", ca, extensions), ca)
    node.settings["tls.client"], node.tls = "accept", None
    try:
        with logs(cause, leader, other):
            node.start()
        assert node.info()["raft_applied_index"] < leader.info()["raft_applied_index"]
    finally:
        install(node, certificate, ca)
        reload(node, {"tls.client": "require"})
        node.tls = trusting(ca)
        node.wait_healthy()
    assert node.call("GET", "unseen") == cause.encode()


def test_renewed_files_are_noticed_and_update_the_metric(tls_node, ca, tmp_path):
    connection = tls_node.connect()
    wait_for("the metric", lambda: days_left(tls_node, ca) == 30)
    install(tls_node, issue(tmp_path / "renewed.pem", ca, days=20), ca)
    wait_for("the new expiry", lambda: days_left(tls_node, ca) == 20)
    assert connection.call("PING") == "PONG"


def test_unusable_files_are_named_and_the_old_ones_stay_in_use(tls_node, ca):
    for path in (key_of(ca), ca, ca.with_name("missing.key")):
        with pytest.raises(ReplyError, match=path.name):
            reload(tls_node, {"tls.key_file": str(path)})
        assert tls_node.call("PING") == "PONG"
        assert path.name in run(BIN / "raftkvd", "check", "-c", tls_node.write_config(), code=2)


@pytest.mark.slow
@pytest.mark.measures
def test_move_to_tls_and_ca_rotation_under_load(new_cluster, certificate, ca, other_ca, tmp_path):
    both = tmp_path / "both.pem"
    both.write_text(ca.read_text() + other_ca.read_text())
    renewed = issue(tmp_path / "renewed.pem", other_ca)
    cluster = new_cluster(3, SMALL_LOG | ({} if STOPWATCH else LONG_REQUESTS)).start()
    with load(cluster.nodes) as progress:
        for step in ("accept", "prefer", "require"):
            for node in cluster.nodes:
                install(node, certificate, ca)
                reload(node, {"tls.peer": step, "tls.client": "accept"})
                assert node.call("PING") == ping(node.port, trusting(ca))
                progress()
    for node in cluster.nodes:
        node.tls = trusting(both)
    before = terms(cluster)
    with load(cluster.nodes) as progress:
        for files in ((certificate, both), (renewed, both), (renewed, other_ca)):
            for node in cluster.nodes:
                install(node, *files)
                reload(node, {"tls.client": "require"})
                progress()
    for node in cluster.nodes:
        node.tls = trusting(other_ca)
    assert terms(cluster) == before

    # New peer connections use the new CA, and carry a snapshot.
    leader, _, lagging = cluster.leader_first()
    lagging.stop()
    leader.fill(2000)
    leader.save()
    lagging.start()
    lagging.wait_healthy()
    assert lagging.call("DBSIZE") == leader.call("DBSIZE")


@pytest.mark.slow
def test_move_to_tls_by_rolling_restarts(new_cluster, certificate, ca):
    cluster = new_cluster(3, LONG_REQUESTS).start()
    for step in ("accept", "prefer", "require"):
        for node in cluster.nodes:
            with load([other for other in cluster.nodes if other is not node]):
                node.stop()
                install(node, certificate, ca)
                node.settings |= {"tls.peer": step, "tls.client": "accept"}
                node.start()
                node.wait_healthy()


def test_node_joins_over_tls(new_node, new_cluster, certificate, ca):
    member, joiner = new_node(LATE_ELECTIONS), Node(new_cluster(0), 2)
    for node in (member, joiner):
        install(node, certificate, ca)
    reload(member, {"join": [joiner.peer_address]})
    member.tls = joiner.tls = trusting(ca)
    member.call("SET", "k", "v")
    joiner.start("--join", member.peer_address)
    wait_for(
        "admission", lambda: member.call("RAFT", "ADD", 2, joiner.peer_address, joiner.address)
    )
    joiner.wait_healthy()
    assert joiner.call("GET", "k") == b"v"


@pytest.mark.slow
@pytest.mark.measures
def test_burst_of_handshakes_causes_no_election(cluster, cleanup):
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    leader, before = cluster.leader_first()[0], terms(cluster)
    # Python is slower than the server, so its share of the work is done outside the burst.
    clients = []
    for _ in range(1000):
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = leader.tls.wrap_bio(incoming, outgoing, server_hostname=HOST)
        with pytest.raises(ssl.SSLWantReadError):
            session.do_handshake()
        clients.append((cleanup.enter_context(Connection()), session, incoming, outgoing.read()))
    with load(cluster.nodes):
        for connection, _, _, hello in clients:
            connection.connect((HOST, leader.port))
            connection.sendall(hello)
        for connection, _, incoming, _ in clients:
            assert incoming.write(connection.recv(16 * KIB))
    for _, session, _, _ in clients:
        session.do_handshake()
    assert terms(cluster) == before


@pytest.mark.slow
def test_handshake_and_login_have_a_deadline(follower):
    admin, anonymous = follower.connect(), follower.connect_anonymously()
    with Connection() as silent:
        silent.connect((HOST, follower.port))
        assert silent.input.read() == anonymous.input.read() == b""
    assert admin.call("PING") == "PONG"


def test_cert_creates_private_keys_and_keeps_existing_files(node, tmp_path):
    command = (BIN / "raftkvd", "cert", "-c", node.write_config(), "--dir", tmp_path)
    run(*command)
    before = {path: path.read_bytes() for path in tmp_path.glob("*.*")}
    run(*command, "--client", "app")
    assert before == {path: path.read_bytes() for path in before}
    modes = {path.stem: mode(path) for path in tmp_path.glob("*.key")}
    assert modes == dict.fromkeys(["ca", "node1", "client", "app"], 0o600)
    install(node, tmp_path / "node1.pem", tmp_path / "ca.pem")
    reload(node, {"tls.client_certificates": "require"})
    context = trusting(tmp_path / "ca.pem", tmp_path / "app.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    assert ping(node.port, context) == "PONG"


def test_init_secure_writes_a_valid_configuration(tmp_path):
    run(BIN / "raftkvd", "init", "--secure", "--dir", tmp_path, "--data-dir", tmp_path, HOST)
    assert "node1.pem" in run(BIN / "raftkvd", "check", "-c", tmp_path / "node1.toml")
    assert mode(tmp_path / "password") == 0o600


def test_secure_demo_prints_commands_that_work(tmp_path, cleanup):
    base, output = wait_for("free ports", free_demo_base_port), tmp_path / "output"
    command = [BIN / "raftkvd", "demo", "--secure", f"--dir={tmp_path}/demo", f"--base-port={base}"]
    with output.open("w") as file:
        demo = cleanup.enter_context(subprocess.Popen(command, stdout=file))
    cleanup.callback(demo.terminate)
    wait_for("a leader", lambda: "Ready after" in output.read_text())
    assert "Dashboard: https://" in output.read_text()
    cli, redis_cli, curl = re.findall(r"(?m)^  (.*--cacert.*)", output.read_text())
    assert "OK" in run("sh", "-c", f"{BIN}/{cli} SET k v")
    assert run("sh", "-c", f"{redis_cli} GET k") == "v\n"
    run("sh", "-c", f"{curl} --fail")
    with pytest.raises(ReplyError, match="NOAUTH"):
        ping(base + 1, trusting(tmp_path / "demo/ca.pem"))


def test_demo_has_the_client_settings_of_init_but_does_not_drain(tmp_path, cleanup):
    base = wait_for("free ports", free_demo_base_port)
    command = [BIN / "raftkvd", "demo", f"--dir={tmp_path}/demo", f"--base-port={base}"]
    demo = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
    cleanup.callback(demo.terminate)
    wait_for("the nodes", (tmp_path / "demo/node3.log").exists)
    run(BIN / "raftkvd", "init", "--dir", tmp_path, HOST)

    def client_settings(file):
        return dict(re.findall(r"client\.(\w+) = (.*)", run(BIN / "raftkvd", "check", "-c", file)))

    expected = client_settings(tmp_path / "node1.toml") | {"drain_ms": "0"}
    assert client_settings(tmp_path / "demo/node1.toml") == expected

"""No message quotes a secret, a removed password gives no access, and a bad certificate replaces none."""

import base64
import re
import subprocess
from pathlib import Path

import pytest
from client_proxy import Proxy
from harness import BIN, TIMEOUT_S, ReplyError, encode, wait_for, wait_for_log
from lineages import raftkvd
from security import (
    CA,
    NODE,
    install,
    issue,
    key_of,
    password_file,
    reload,
    run,
    trusting,
)
from verdicts import status

MARKER = "MarkerSecret0123"
BODY = base64.b64encode(MARKER.encode() * 12).decode()
KEY = f"-----BEGIN PRIVATE KEY-----\n{BODY}\n-----END PRIVATE KEY-----\n"
TRACES = [MARKER, BODY[:24], *(", ".join(map(str, it[:8].encode())) for it in (MARKER, BODY))]
FILE_SETTINGS = ["tls.key_file", "tls.cert_file", "tls.ca_file"]
FILE_SETTINGS += ["auth.password_file", "auth.recovery_password_file"]
DAMAGED = [
    KEY.replace("\n", " ", 1)[:-12],
    KEY.replace("-----\n", " ", 1),
    KEY.replace(BODY, BODY + "!"),
    BODY,
]


@pytest.fixture
def files(tmp_path):
    ca = issue(tmp_path / "ca.pem", None, CA)
    own = issue(tmp_path / "node.pem", ca)
    return {"tls.ca_file": ca, "tls.cert_file": own, "tls.key_file": key_of(own)}


def assert_fails_discreetly(program, *arguments, env=None):
    command = [BIN / program, *map(str, arguments)]
    result = subprocess.run(
        command, capture_output=True, text=True, env=env, timeout=TIMEOUT_S, check=False
    )
    output = result.stdout + result.stderr
    assert result.returncode != 0 and output, command
    assert not [it for it in TRACES if it in output], output


def variables(settings):
    return {"RAFTKV_" + key.upper().replace(".", "_"): str(it) for key, it in settings.items()}


@pytest.mark.parametrize(
    "secret", [MARKER, KEY, KEY.replace("\n", "\\n")], ids=["word", "key", "line"]
)
def test_secret_in_the_place_of_a_file_name_is_not_printed(files, tmp_path, secret):
    for key in FILE_SETTINGS:
        assert_fails_discreetly("raftkvd", "check", env=variables(files | {key: secret}))
    for key in ["auth", "auth.password", "password", "requirepass", "tls.key"]:
        for separator in "= :":
            assert_fails_discreetly("raftkvd", "check", "--set", f"{key}{separator}{secret}")
        for quote in ['"""', ""]:
            (tmp_path / "node.toml").write_text(f"{key} = {quote}{secret}{quote}\n")
            assert_fails_discreetly("raftkvd", "check", "-c", tmp_path / "node.toml")
    client = {
        "cacert": files["tls.ca_file"],
        "cert": files["tls.cert_file"],
        "key": files["tls.key_file"],
    }
    for flag in [*client, "password-file"]:
        flags = [f"--{name}={it}" for name, it in (client | {flag: secret}).items()]
        assert_fails_discreetly("rkv-cli", "-c", "127.0.0.1:1", *flags, "PING")
        assert_fails_discreetly("raftkvd", "proxy", "--nodes", "127.0.0.1:1", *flags)
    assert_fails_discreetly("rkv-cli", "-u", f"redis://app:{MARKER}@127.0.0.1:x/0", "PING")


@pytest.mark.parametrize("name", ["admin.pw", "/etc/no such directory/admin"])
def test_mistyped_file_name_is_shown(name):
    assert name in run(BIN / "rkv-cli", "--password-file", name, "PING", code=2)


@pytest.mark.parametrize("text", DAMAGED, ids=range(len(DAMAGED)))
def test_damaged_key_file_is_not_printed(files, new_cluster, text):
    (node,) = new_cluster(1, {key: str(it) for key, it in files.items()}).nodes
    node.tls = trusting(files["tls.ca_file"])
    node.start()
    node.wait_healthy()
    files["tls.key_file"].write_text(text)
    (reply,) = node.pipeline(["CONFIG", "RELOAD"])
    assert isinstance(reply, ReplyError) and str(files["tls.key_file"]) in str(reply)
    assert not [it for it in TRACES if it in str(reply) + node.log.read_text()]
    assert_fails_discreetly("raftkvd", "check", env=variables(files))
    assert_fails_discreetly("raftkvd", "check", "-c", files["tls.key_file"])
    flags = ["--cert", files["tls.cert_file"], "--key", files["tls.key_file"]]
    assert_fails_discreetly("rkv-cli", "-c", node.address, *flags, "PING")


@pytest.mark.parametrize(
    "change",
    [
        lambda text: text.replace("\n", " "),
        lambda text: text.replace("\n", "\\n"),
        lambda text: re.sub("(?m)^", "    ", text),
        lambda text: "Bag Attributes\r\n" + text.replace("\n", "\r\n"),
        str.rstrip,
    ],
    ids=["spaces", "escapes", "indented", "windows", "no final newline"],
)
def test_pem_files_are_read_in_full_whatever_their_line_breaks(
    files, new_cluster, tmp_path, change
):
    other, context = issue(tmp_path / "other.pem", None, CA), trusting(files["tls.ca_file"])
    for path in files.values():
        path.write_text(change(path.read_text()))
    files["tls.ca_file"].write_text(change(other.read_text()) + files["tls.ca_file"].read_text())
    (node,) = new_cluster(1, {key: str(it) for key, it in files.items()}).nodes
    raftkvd(node, "check")
    node.tls = context
    node.start()
    node.wait_healthy()
    assert (
        run(BIN / "rkv-cli", "-c", node.address, "--cacert", files["tls.ca_file"], "PING")
        == "PONG\n"
    )


def test_certificate_of_another_kind_is_refused_instead_of_skipped(files):
    ca = files["tls.ca_file"]
    ca.write_text(ca.read_text() + run("openssl", "x509", "-in", ca, "-trustout"))
    assert "TRUSTED CERTIFICATE" in run(BIN / "rkv-cli", "--cacert", ca, "PING", code=2)


@pytest.mark.parametrize("fault", ["not yet valid", "other address", "SHA-512"])
def test_certificate_that_peers_would_refuse_replaces_no_working_one(
    new_cluster, files, tmp_path, fault
):
    ca, cluster = files["tls.ca_file"], new_cluster(2, {"tls.client": "off"})
    for node in cluster.nodes:
        install(node, files["tls.cert_file"], ca)
    node, other = cluster.start().nodes
    bad = issue(
        tmp_path / "bad.pem",
        ca,
        NODE.replace("127.0.0.1", "192.0.2.1") if fault == "other address" else NODE,
    )
    request, extensions = tmp_path / "bad.csr", bad.with_suffix(".ext")
    run("openssl", "req", "-new", "-key", key_of(bad), "-subj", "/CN=bad", "-out", request)
    sign = ["openssl", "x509", "-req", "-in", request, "-extfile", extensions]
    sign += ["-CA", ca, "-CAkey", key_of(ca)]
    if fault == "not yet valid":
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
        if not library:
            pytest.skip("libfaketime is not installed")
        bad.write_text(run("env", f"LD_PRELOAD={library}", "FAKETIME=+7d", *sign))
    elif fault == "SHA-512":
        bad.write_text(run(*sign, "-sha512"))
    install(node, bad, ca)
    assert "would refuse tls.cert_file" in raftkvd(node, "check", code=2)
    with pytest.raises(ReplyError, match="would refuse"):
        node.call("CONFIG", "RELOAD")
    wait_for_log(node.log, "keeping the previous certificates")
    wait_for("the finding", lambda: "would refuse" in str(status(cluster.nodes)["problems"]))
    Path(node.settings["tls.key_file"]).write_text("no key")
    wait_for("the finding", lambda: "PEM" in str(status(cluster.nodes)["problems"]))
    other.kill()
    other.start()
    cluster.wait_ready()


def assert_closed(client):
    with pytest.raises(ConnectionError):
        client.call("GET", "k")


def test_removed_password_ends_its_connections_on_every_node(new_cluster):
    cluster = new_cluster(3).start()
    first, second, _ = cluster.nodes
    first.call("ACL", "SETUSER", "app", "on", ">leaked", ">kept", "~*", "&*", "+@all")
    servers = [first, second, Proxy(cluster).start()]
    leaked, kept = (
        [it.connect("app", password) for it in servers] for password in ("leaked", "kept")
    )
    waiter = second.connect("app", "leaked")
    waiter.sendall(encode(("BLPOP", "jobs", 0)))
    wait_for("the waiter", lambda: second.info()["blocked_clients"])
    assert kept[0].call("ACL", "SETUSER", "app", "resetpass", ">leaked", ">kept") == "OK"
    assert [it.call("INCR", "n") for it in leaked] == [1, 2, 3]
    assert leaked[0].call("ACL", "SETUSER", "app", "<leaked") == "OK"
    for client in [*leaked, waiter]:
        assert_closed(client)
    assert [it.call("INCR", "n") for it in kept] == [4, 5, 6]


@pytest.mark.parametrize("name", ["password", "recovery_password"])
def test_changed_password_file_ends_the_connections_with_the_old_one(new_cluster, name):
    (node,) = new_cluster(1).nodes
    node.settings |= password_file(node, "admin") | password_file(node, "leaked", name)
    node.credentials = ("leaked",) if name == "password" else ("admin",)
    node.start()
    node.wait_healthy()
    client = node.connect("default" if name == "password" else "recovery", "leaked")
    reload(node)
    assert client.call("SET", "k", 1) == "OK"
    reload(node, password_file(node, "new", name))
    assert_closed(client)


def test_password_that_starts_with_a_hyphen_logs_in(node):
    node.call("ACL", "SETUSER", "app", "on", ">-x7", "+acl|whoami")
    assert (
        run(BIN / "rkv-cli", "-c", node.address, "--user", "app", "-a", "-x7", "ACL", "WHOAMI")
        == "app\n"
    )

"""`raftkvd cert` and `init --secure`: added names, rotation, and which CA signs."""

import shutil
import ssl
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from harness import BIN, TIMEOUT_S, wait_for
from security import CA, install, issue, mode, reload, run, trusting

HOSTS = ["kv1.test", "kv2.test", "kv3.test"]
HERE = ("-c", "node1.toml", "--dir", ".")


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def raftkvd(*arguments, code=0):
    done = subprocess.run(
        [BIN / "raftkvd", *arguments], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done


def names(path):
    """The subject alternative names, as openssl prints them."""
    text = run("openssl", "x509", "-noout", "-ext", "subjectAltName", "-in", path)
    return sorted(name.strip() for name in text.splitlines()[1].split(","))


def expected(number, *added):
    return sorted([f"DNS:kv{number}.test", "DNS:localhost", "IP Address:127.0.0.1", *added])


def files():
    return {path: path.read_bytes() for path in Path().iterdir() if path.is_file()}


def remove(*stems):
    for stem in stems:
        Path(f"{stem}.pem").unlink()
        Path(f"{stem}.key").unlink()


def assert_verifies(name, certificate="node1.pem", ca="ca.pem"):
    """Complete a handshake in memory, as a client that connects to `name`."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(certificate, Path(certificate).with_suffix(".key"))
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trusting(Path(ca)).wrap_bio(down, up, server_hostname=name)
    for end in (client, server.wrap_bio(up, down, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    client.do_handshake()


def test_init_adds_names_to_every_node():
    raftkvd("init", "--secure", "--san", "lb.test", "--san", "192.0.2.1", *HOSTS)
    for number in (1, 2, 3):
        assert names(f"node{number}.pem") == expected(number, "DNS:lb.test", "IP Address:192.0.2.1")
    assert_verifies("lb.test")


def test_init_refuses_names_without_certificates():
    assert "--secure" in raftkvd("init", "--san", "lb.test", *HOSTS, code=2).stderr
    assert not files()


@pytest.mark.parametrize("config", [("-c", "node1.toml"), ()], ids=["configured", "bare"])
def test_name_is_added_to_existing_certificates_and_keys_are_kept(config):
    raftkvd("init", "--secure", *HOSTS)
    raftkvd("cert", *HERE, "--client", "node9")
    Path("node2.pem").chmod(0o640)
    before = files()
    raftkvd("cert", *config, "--dir", ".", "--san", "lb.test")
    changed = {path.name for path, content in before.items() if content != path.read_bytes()}
    assert changed == {"node1.pem", "node2.pem", "node3.pem", "san.txt"}
    assert mode(Path("node2.pem")) == 0o640
    raftkvd("cert", *config, "--dir", ".", "--san", "other.test")
    for number in (1, 2, 3):
        assert names(f"node{number}.pem") == expected(number, "DNS:lb.test", "DNS:other.test")
        assert_verifies("lb.test", f"node{number}.pem")


@pytest.mark.parametrize(
    ("typed", "added", "dialled"),
    [
        ("LB.Test", ["DNS:lb.test"], "lb.test"),
        ("lb.test.", ["DNS:lb.test"], "lb.test"),
        ("a.test, b.test,", ["DNS:a.test", "DNS:b.test"], "b.test"),
        ("lb.test,lb.test,LOCALHOST", ["DNS:lb.test"], "lb.test"),
        ("*.kv.test", ["DNS:*.kv.test"], "a.kv.test"),
        ("192.0.2.1", ["IP Address:192.0.2.1"], "192.0.2.1"),
        ("[2001:DB8:0::1]", ["IP Address:2001:DB8:0:0:0:0:0:1"], "2001:db8::1"),
        ("", [], "kv1.test"),
    ],
)
def test_usual_spellings_of_a_name_work_and_are_added_once(typed, added, dialled):
    raftkvd("init", *HOSTS)
    raftkvd("cert", *HERE, "--san", typed)
    assert names("node1.pem") == expected(1, *added)
    assert_verifies(dialled)
    before = files()
    raftkvd("cert", *HERE, "--san", typed)
    assert files() == before


@pytest.mark.parametrize(
    "typed",
    ["lb.test:6379", "rediss://lb.test", "'*.kv.test'", "DNS:lb.test", "10.0.0.0/8", "bücher.test"],
)
def test_name_that_no_client_can_match_is_refused(typed):
    assert "host name or an IP address" in raftkvd("cert", "--san", typed, code=2).stderr
    assert not Path("certs").exists()


@pytest.mark.parametrize("removed", [["node1"], ["node1", "node2", "node3"]])
def test_rotation_keeps_added_names(removed):
    raftkvd("init", *HOSTS)
    raftkvd("cert", *HERE, "--san", "lb.test")
    remove(*removed)
    raftkvd("cert", *HERE)
    assert names("node1.pem") == expected(1, "DNS:lb.test")


@pytest.mark.parametrize("size", [2, 3])
def test_rotation_keeps_names_that_an_earlier_release_added(size):
    raftkvd("init", *HOSTS[:size])
    raftkvd("cert", *HERE, "--san", "lb.test")
    Path("san.txt").unlink(missing_ok=True)
    remove("node1")
    raftkvd("cert", *HERE)
    assert names("node1.pem") == expected(1, "DNS:lb.test")


def test_new_member_and_new_ca_get_added_names():
    raftkvd("init", "--secure", *HOSTS)
    raftkvd("cert", *HERE, "--san", "lb.test")
    raftkvd("cert", *HERE, "--members", ",".join([*HOSTS, "kv4.test"]))
    assert names("node4.pem") == expected(4, "DNS:lb.test")
    raftkvd("cert", "-c", "node1.toml", "--dir", "new", "--new-ca")
    assert names("new/node2.pem") == expected(2, "DNS:lb.test")


def test_name_can_be_removed_from_the_list():
    raftkvd("init", "--secure", "--san", "old.test,lb.test", *HOSTS)
    Path("san.txt").write_bytes("\ufeff# edited\r\nlb.test \r\n\r\n".encode())
    remove("node1")
    raftkvd("cert", *HERE)
    assert names("node1.pem") == expected(1, "DNS:lb.test")
    Path("san.txt").write_text("lb.test:6379\n")
    assert "san.txt: line 1" in raftkvd("cert", *HERE, code=2).stderr


def test_certificate_of_another_ca_is_never_replaced(tmp_path):
    raftkvd("init", "--secure", *HOSTS)
    (tmp_path / "other").mkdir()
    issue(tmp_path / "node3.pem", issue(tmp_path / "other/ca.pem", None, CA))
    before = files()
    error = raftkvd("cert", *HERE, "--san", "lb.test", code=2).stderr
    assert "node3.pem lacks lb.test" in error
    assert files() == before
    raftkvd("cert", *HERE, "--client", "app")


def test_key_selects_the_ca_during_and_after_its_rotation():
    raftkvd("init", "--secure", *HOSTS)
    raftkvd("cert", "-c", "node1.toml", "--dir", "new", "--new-ca")
    Path("ca.pem").write_text(Path("new/ca.pem").read_text() + Path("ca.pem").read_text())
    remove("node1")
    raftkvd("cert", *HERE)
    assert_verifies("kv1.test")
    shutil.copy("new/ca.pem", "ca.pem")
    raftkvd("cert", *HERE)
    remove("node1")
    assert "ca.key does not belong to" in raftkvd("cert", *HERE, code=2).stderr
    assert not Path("node1.key").exists()


@pytest.mark.parametrize("config", [("-c", "node1.toml"), ()], ids=["configured", "bare"])
def test_second_ca_needs_a_flag(config):
    raftkvd("init", "--secure", *HOSTS)
    assert raftkvd("cert", *config, "--dir", ".", "--client", "app").stderr == ""
    assert "--new-ca" in raftkvd("cert", *config, "--client", "app", code=2).stderr
    assert not Path("certs").exists()
    raftkvd("cert", *config, "--client", "app", "--new-ca")
    assert Path("certs/ca.pem").read_text() != Path("ca.pem").read_text()


def test_first_ca_gets_no_warning():
    raftkvd("init", "127.0.0.1")
    assert raftkvd("cert", "-c", "node1.toml", "--days", "3650").stderr == ""


def test_kept_certificate_without_a_changed_host_is_refused():
    raftkvd("init", "--secure", *HOSTS)
    command, before = ("cert", *HERE, "--members", "kv1.test,moved.test,kv3.test"), files()
    assert "node2.pem lacks moved.test" in raftkvd(*command, code=2).stderr
    assert files() == before
    remove("node2")
    raftkvd(*command)
    assert_verifies("moved.test", "node2.pem")


def test_check_fails_for_a_certificate_of_another_ca():
    raftkvd("init", "--secure", *HOSTS)
    raftkvd("check", "-c", "node1.toml")
    issue(Path("ca.pem"), None, CA)
    assert "tls.ca_file" in raftkvd("check", "-c", "node1.toml", code=2).stderr


def test_certificate_that_outlives_its_ca_gets_a_warning(tmp_path):
    issue(tmp_path / "ca.pem", None, CA, days=30)
    assert "the CA expires" in raftkvd("cert", "--dir", ".").stderr
    assert raftkvd("cert", "--dir", ".", "--client", "app", "--days", "7").stderr == ""


def test_running_node_serves_an_added_name(node, tmp_path):
    command = ("cert", "-c", node.write_config(), "--dir", tmp_path)
    raftkvd(*command)
    install(node, tmp_path / "node1.pem", tmp_path / "ca.pem")
    reload(node, {"tls.cert_file": str(tmp_path / "node1.pem")})
    raftkvd(*command, "--san", "lb.test")
    served = tmp_path / "served.pem"

    def has_name():
        served.write_text(ssl.get_server_certificate(("127.0.0.1", node.port), timeout=TIMEOUT_S))
        return "DNS:lb.test" in names(served)

    wait_for("the new certificate", has_name)


def test_own_host_of_a_single_node_is_not_taken_for_an_added_name():
    raftkvd("init", "--secure", HOSTS[0])
    raftkvd("cert", "--dir", ".", "--client", "app")
    raftkvd("cert", *HERE, "--members", ",".join(HOSTS))
    assert names("node2.pem") == expected(2)

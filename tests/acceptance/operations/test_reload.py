"""Reloading node.toml, and JSON logs."""

import json
import signal
from datetime import datetime

import pytest
import requests
from harness import (
    DEFAULT_MEMORY_LIMIT,
    MIB,
    TIMEOUT_S,
    Node,
    ReplyError,
    wait_for,
    wait_for_log,
)
from security import CA, PASSWORD, install, issue, password_file, trusting


def edit(node, settings):
    node.settings |= settings
    return node.write_config()


def reload(node):
    reply = node.call("CONFIG", "RELOAD")
    assert reply[::2] == [b"applied", b"restart_required"]
    return reply[1::2]


def max_memory(node):
    return int(node.call("CONFIG", "GET", "maxmemory")[1])


def test_reload_applies_settings_and_names_those_that_need_a_restart(node):
    assert reload(node) == [[], []]
    node.fill(100)
    edit(node, {"limits.max_memory": 65536, "raft.heartbeat_ms": 40})
    assert reload(node) == [[b"limits.max_memory"], [b"raft.heartbeat_ms"]]
    with pytest.raises(ReplyError, match="OOM"):
        node.call("SET", "k", "v")
    assert reload(node) == [[], [b"raft.heartbeat_ms"]]


def test_reload_reverts_config_set(new_node):
    node = new_node(DEFAULT_MEMORY_LIMIT)
    default = max_memory(node)
    node.call("CONFIG", "SET", "maxmemory", MIB)
    reload(node)
    assert max_memory(node) == default != MIB


def test_reload_changes_allowed_hosts(node):
    for hosts, status in [(["kv.example"], 200), ([], 403)]:
        edit(node, {"http.allowed_hosts": hosts})
        reload(node)
        response = requests.get(node.url + "/kv", headers={"Host": "kv.example"}, timeout=TIMEOUT_S)
        assert response.status_code == status


@pytest.mark.parametrize(
    ("name", "user"), [("password", "default"), ("recovery_password", "recovery")]
)
def test_reload_reports_a_changed_password(node, name, user):
    key = f"auth.{name}_file"
    for password, applied in [("first", [key]), ("first", []), ("second", [key])]:
        edit(node, password_file(node, password, name))
        assert reload(node) == [[key.encode() for key in applied], []]
        node.credentials = [user, password]
        assert node.call("SET", "k", "v") == "OK"
    logged = f'applied=["{key}"]'
    wait_for("two log lines", lambda: node.log.read_text().count(logged) == 2)
    assert "no effect" not in node.log.read_text()


@pytest.mark.parametrize(
    "command", ["CONFIG SET requirepass shared", "ACL SETUSER default resetpass >shared"]
)
def test_reload_reports_a_password_file_without_effect(node, command):
    node.call(*command.split())
    node.credentials = ["shared"]
    for password in ("first", "second"):
        edit(node, password_file(node, password))
        assert reload(node) == [[], []]
        with pytest.raises(ReplyError, match="WRONGPASS"):
            node.connect(password)
    wait_for_log(node.log, "auth.password_file has no effect")


def test_reload_logs_warnings_about_files(node):
    edit(node, password_file(node, "spaced "))
    reload(node)
    wait_for_log(node.log, "starts or ends with whitespace")


@pytest.fixture
def secure_node(node, tmp_path):
    ca = issue(tmp_path / "ca.pem", None, CA)
    node.stop()
    install(node, issue(tmp_path / "node.pem", ca), ca)
    node.settings |= password_file(node, PASSWORD) | {"limits.max_memory": 64 * MIB}
    node.tls, node.credentials = trusting(ca), [PASSWORD]
    node.start()
    node.wait_healthy()
    return node


def file_of_another_member(node, stranger):
    stranger.id, stranger.members = 2, [node, stranger]
    return stranger.write_config().read_text()


def file_with_another_name(node, stranger):
    stranger.members = [node]
    return edit(stranger, {"cluster.name": "staging"}).read_text()


# None of these files has TLS or a password.
WRONG_FILES = {
    "empty": lambda *_: "",
    "blank": lambda *_: " \r\n\t\n",
    "comments": lambda *_: "# Managed by Ansible.\n\n  # id = 1\n",
    "another id": file_of_another_member,
    "another name": file_with_another_name,
    "other addresses": lambda _, stranger: stranger.write_config().read_text(),
    "cut off before the members": lambda *_: "id = 1\n",
}


@pytest.mark.parametrize("kind", WRONG_FILES)
def test_empty_or_foreign_file_changes_nothing(secure_node, new_cluster, kind):
    node, admin = secure_node, secure_node.connect()
    path = node.write_config()
    path.write_text(WRONG_FILES[kind](node, Node(new_cluster(0), node.id)))
    node.process.send_signal(signal.SIGUSR1)
    with pytest.raises(ReplyError, match="nothing was changed|the file is empty"):
        admin.call("CONFIG", "RELOAD")
    wait_for_log(node.log, "configuration not reloaded")
    with pytest.raises(ReplyError, match="NOAUTH"):
        node.connect_anonymously().call("SET", "config:region", "eu-west-1")
    assert max_memory(node) == 64 * MIB
    node.write_config()
    assert reload(node) == [[], []]


def test_reload_turns_the_password_and_tls_off_on_purpose(secure_node):
    node = secure_node
    node.call("CONFIG", "SET", "requirepass", "")
    node.credentials = None
    for section, attribute in ("auth.", "credentials"), ("tls.", "tls"):
        node.settings = {k: v for k, v in node.settings.items() if not k.startswith(section)}
        node.write_config()
        reload(node)
        setattr(node, attribute, None)
        assert node.call("SET", "config:region", "eu-west-1") == "OK"


def test_reload_accepts_an_updated_list_of_members(node, new_cluster):
    node.members = [node, Node(new_cluster(0), 2)]
    edit(node, {"limits.max_memory": MIB})
    assert b"limits.max_memory" in reload(node)[0]


def test_sigusr1_reloads_and_changes_the_log_level(new_node):
    node = new_node({"log.level": "error"})
    edit(node, {"limits.max_memory": MIB, "log.level": "info"})
    node.process.send_signal(signal.SIGUSR1)
    wait_for_log(node.log, "configuration reloaded")
    assert max_memory(node) == MIB


def test_sighup_reloads_and_reopens_the_log_file(new_node, tmp_path):
    log = tmp_path / "server.log"
    node = new_node({"log.file": str(log)})
    log.rename(tmp_path / "rotated.log")
    edit(node, {"limits.max_memory": MIB})
    node.process.send_signal(signal.SIGHUP)
    wait_for_log(log, "configuration reloaded")
    assert max_memory(node) == MIB


@pytest.mark.parametrize("line", ["[", "unknown = 1", "tracing.sample_ratio = 2", None])
def test_invalid_or_missing_file_changes_nothing(node, line):
    default = max_memory(node)
    path = edit(node, {"limits.max_memory": MIB})
    if line:
        path.write_text(path.read_text() + line)
    else:
        path.unlink()
    node.process.send_signal(signal.SIGUSR1)
    wait_for_log(node.log, "configuration not reloaded")
    with pytest.raises(ReplyError, match=path.name):
        reload(node)
    assert max_memory(node) == default != MIB


def test_json_log_records_membership_and_the_reason_for_exit(new_node):
    node = new_node({"log.format": "json"})
    node.stop()
    records = [json.loads(line) for line in node.log.read_text().splitlines()]
    for record in records:
        assert set(record) == {"time", "level", "node", "message"}
        assert record["node"] == node.id
        assert datetime.fromisoformat(record["time"]).tzinfo
    messages = "\n".join(record["message"] for record in records if record["level"] == "info")
    assert "voters=[1]" in messages
    assert "SIGTERM" in messages

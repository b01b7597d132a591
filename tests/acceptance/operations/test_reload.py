"""Reloading node.toml, and JSON logs."""

import json
import signal
from datetime import datetime

import pytest
import requests
from harness import MIB, TIMEOUT_S, ReplyError, wait_for
from security import password_file


def edit(node, settings):
    node.settings |= settings
    return node.write_config()


def reload(node):
    reply = node.call("CONFIG", "RELOAD")
    assert reply[::2] == [b"applied", b"restart_required"]
    return reply[1::2]


def max_memory(node):
    return int(node.call("CONFIG", "GET", "maxmemory")[1])


def wait_logged(path, text):
    wait_for(f"{text!r} in the log", lambda: text in path.read_text())


def test_reload_applies_settings_and_names_those_that_need_a_restart(node):
    assert reload(node) == [[], []]
    node.fill(10)
    edit(node, {"limits.max_memory": 1024, "raft.heartbeat_ms": 40})
    assert reload(node) == [[b"limits.max_memory"], [b"raft.heartbeat_ms"]]
    with pytest.raises(ReplyError, match="OOM"):
        node.call("SET", "k", "v")
    assert reload(node) == [[], [b"raft.heartbeat_ms"]]


def test_reload_reverts_config_set(node):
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
    wait_logged(node.log, "auth.password_file has no effect")


def test_reload_logs_warnings_about_files(node):
    path = edit(node, password_file(node, "spaced "))
    reload(node)
    wait_logged(node.log, "starts or ends with whitespace")
    node.credentials = ["spaced "]
    path.write_text("")
    reload(node)
    wait_logged(node.log, "the file is empty")


def test_sigusr1_reloads_and_changes_the_log_level(new_node):
    node = new_node({"log.level": "error"})
    edit(node, {"limits.max_memory": MIB, "log.level": "info"})
    node.process.send_signal(signal.SIGUSR1)
    wait_logged(node.log, "configuration reloaded")
    assert max_memory(node) == MIB


def test_sighup_reloads_and_reopens_the_log_file(new_node, tmp_path):
    log = tmp_path / "server.log"
    node = new_node({"log.file": str(log)})
    log.rename(tmp_path / "rotated.log")
    edit(node, {"limits.max_memory": MIB})
    node.process.send_signal(signal.SIGHUP)
    wait_logged(log, "configuration reloaded")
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
    wait_logged(node.log, "configuration not reloaded")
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

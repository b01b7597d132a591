"""A long-running rkv-cli reads its password file and certificates again when it reconnects."""

import shutil
import subprocess

import pytest
from harness import BIN, TIMEOUT_S, wait_for, wait_for_log
from security import CA, CLIENT, install, issue, key_of, trusting
from verdicts import with_patience


@pytest.fixture
def start(cleanup, tmp_path):
    """A factory of rkv-cli processes, each with the path of its output."""

    def start(name, *arguments):
        log = tmp_path / f"{name}.out"
        with log.open("wb") as out:
            process = subprocess.Popen(
                [BIN / "rkv-cli", *arguments], stdin=subprocess.PIPE, stdout=out, stderr=out
            )
        cleanup.enter_context(process)
        cleanup.callback(process.kill)
        return process, log

    return start


def assert_clients_outlast(rotate, node, start, flags):
    flags = ["-c", node.address, *flags]
    command = ["--", "sh", "-c", "echo started; cat"]
    holder, holder_log = start("holder", *flags, "lock", "lock:report", "--ttl", "5m", *command)
    wait_for_log(holder_log, "started")
    waiter, waiter_log = start("waiter", *flags, "lock", "lock:report", *command)
    _, watcher_log = start("watcher", *flags, "--watch", "config:")

    def connections(name):
        return node.call("CLIENT", "LIST", "NODE", "self").count(f"cmd={name}".encode())

    wait_for("the clients", lambda: connections("kwatch") and connections("acquire"))
    node.call("SET", "config:mode", "slow")
    wait_for_log(watcher_log, "slow")
    rotate()
    node.kill()
    node.start()
    node.wait_healthy()
    wait_for("the watch to resume", lambda: connections("kwatch"))
    node.call("SET", "config:mode", "fast")
    wait_for_log(watcher_log, "fast")
    for process in (holder, waiter):
        process.stdin.close()
        assert process.wait(TIMEOUT_S) == 0
    assert holder_log.read_text() == waiter_log.read_text() == "started\n"


@pytest.mark.parametrize("change", ["complete", "file only", "file removed"])
def test_password_rotation_ends_no_client(node, start, tmp_path, change):
    file = tmp_path / "app.password"
    file.write_text("old-password\n")
    node.call("ACL", "SETUSER", "app", "on", ">old-password", "~*", "+@all")

    def rotate():
        file.unlink()
        if change != "file removed":
            file.write_text("new-password\n")
        if change == "complete":
            node.call("ACL", "SETUSER", "app", "resetpass", ">new-password")

    assert_clients_outlast(rotate, node, start, ["--user", "app", "--password-file", file])


def test_new_ca_and_client_certificate_end_no_client(new_cluster, start, tmp_path):
    cluster = new_cluster(1, {"tls.client_certificates": "require"})
    (node,) = cluster.nodes
    files = {flag: tmp_path / f"client{flag}.pem" for flag in ("--cacert", "--cert", "--key")}

    def issue_all(name):
        ca = issue(tmp_path / f"{name}-ca.pem", None, CA)
        own = issue(tmp_path / f"{name}-client.pem", ca, CLIENT)
        install(node, issue(tmp_path / f"{name}-node.pem", ca), ca)
        for source, target in zip([ca, own, key_of(own)], files.values(), strict=True):
            shutil.copyfile(source, target)
        node.tls = trusting(ca, own)

    issue_all("old")
    cluster.start()
    flags = [it for pair in files.items() for it in pair]
    assert_clients_outlast(lambda: issue_all("new"), node, start, flags)


def test_password_from_a_pipe_is_kept_for_later_connections(node, tmp_path):
    node.call("ACL", "SETUSER", "app", "on", ">app-password", "~*", "+@all")
    login = ["--user", "app", "--password-file", "/dev/stdin"]
    done = subprocess.run(
        [BIN / "rkv-cli", "-c", node.address, *login, *with_patience(["status"])],
        input=b"app-password\n",
        capture_output=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done

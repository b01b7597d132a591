"""`rkv-cli register` and `rkv-cli --watch PREFIX -- COMMAND`."""

import shutil
import signal
import subprocess

import pytest
from harness import BIN, TIMEOUT_S, paused, wait_for
from terminals import is_running

KEY = "service:web:1"
SERVE = ["--", "sh", "-c", "read -r line; exit 7"]


@pytest.fixture
def start(cleanup, tmp_path):
    def start(node, *arguments):
        command = [BIN / "rkv-cli", "-c", node.address, *arguments]
        with (tmp_path / "stderr").open("ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log, cwd=tmp_path)
        cleanup.enter_context(process)
        cleanup.callback(process.kill)
        return process

    return start


def finish(process):
    process.stdin.close()
    return process.wait(TIMEOUT_S)


def wait_for_value(node, value):
    wait_for(repr(value), lambda: node.call("GET", KEY) == value)


@pytest.mark.parametrize("end", ["exit", "TERM"])
def test_key_is_removed_when_the_command_ends(node, start, end):
    process = start(node, "register", KEY, "address", "--ttl", "1h", *SERVE)
    wait_for_value(node, b"address")
    if end == "TERM":
        process.terminate()
    assert (finish(process) if end == "exit" else process.wait(TIMEOUT_S)) in (7, 143)
    assert (node.call("DBSIZE"), node.call("LEASE", "LIST")) == (0, [])


def test_key_returns_after_a_deletion_and_an_expiry_but_not_after_a_kill(node, start):
    process = start(node, "register", KEY, "address", "--ttl", "2s", *SERVE)
    wait_for_value(node, b"address")
    node.call("DEL", KEY)
    wait_for_value(node, b"address")
    process.send_signal(signal.SIGSTOP)
    wait_for_value(node, None)
    process.send_signal(signal.SIGCONT)
    wait_for_value(node, b"address")
    process.kill()
    wait_for_value(node, None)


def test_end_of_an_instance_does_not_remove_its_replacement(node, start):
    old = start(node, "register", KEY, "old", "--ttl", "2s", *SERVE)
    wait_for_value(node, b"old")
    start(node, "register", KEY, "new", "--ttl", "1h", *SERVE)
    wait_for_value(node, b"new")
    assert finish(old) == 7
    assert node.call("GET", KEY) == b"new"


def test_command_that_cannot_run_or_register_leaves_nothing(node, start, tmp_path):
    assert finish(start(node, "register", KEY, "address", "--", "./missing")) == 127
    assert node.call("DBSIZE") == 0
    node.call("ACL", "SETUSER", "default", "-set")
    assert finish(start(node, "register", KEY, "address", "--", "touch", "ran")) == 125
    assert not (tmp_path / "ran").exists()


def watch(start, node, reader, tmp_path, then="true"):
    """Each run appends the value of `config:a`. The result returns those values."""
    script = f"{BIN}/rkv-cli -c {reader.address} GET config:a >>runs; {then}"
    (tmp_path / "runs").touch()
    process = start(node, "--watch", "config:", "--", "sh", "-c", script)
    return process, lambda: (tmp_path / "runs").read_text().split()


def test_changes_during_a_run_cause_one_further_run(node, start, tmp_path):
    node.call("SET", "config:a", "first")
    process, runs = watch(start, node, node, tmp_path, then='read -r code; exit "$code"')
    wait_for("the first run", lambda: runs() == ["first"])
    node.pipeline(*(("SET", "config:a", number) for number in range(1, 101)))
    process.stdin.write(b"0\n0\n")
    process.stdin.flush()
    wait_for("the second run", lambda: runs() == ["first", "100"])
    node.pipeline(("SET", "other", 1), ("SET", "config:a", "last"))
    process.stdin.write(b"9\n")
    assert finish(process) == 9
    assert runs() == ["first", "100", "last"]


@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGKILL])
def test_run_does_not_outlive_the_watch(node, start, tmp_path, end):
    process = start(node, "--watch", "config:", "--", "sh", "-c", "echo $$ >pid; read -r line")
    pid = int(wait_for("the run", lambda: (tmp_path / "pid").read_text()))
    process.send_signal(end)
    assert process.wait(TIMEOUT_S) != 0
    wait_for("the end of the run", lambda: not is_running(pid))


def test_registration_and_watch_survive_the_loss_of_their_node(new_cluster, start, tmp_path):
    cluster = new_cluster(3).start()
    leader, survivor, _ = cluster.leader_first()
    leader.call("SET", "config:a", "first")
    start(leader, "register", KEY, "address", *SERVE)
    _, runs = watch(start, leader, survivor, tmp_path)
    wait_for_value(survivor, b"address")
    wait_for("the first run", runs)
    with paused([leader]):
        wait_for("a write", lambda: survivor.pipeline(("SET", "config:a", "second")) == ["OK"])
        survivor.call("DEL", KEY)
        wait_for_value(survivor, b"address")
    leader.kill()
    wait_for("another run", lambda: runs()[-1] == "second")


def test_watch_continues_in_a_cluster_that_has_been_wiped(new_node, start, tmp_path):
    node = new_node()
    node.call("SET", "config:a", "old")
    _, runs = watch(start, node, node, tmp_path)
    wait_for("the first run", runs)
    node.kill()
    shutil.rmtree(node.data)
    node.start()
    node.wait_healthy()
    node.call("SET", "config:a", "new")
    wait_for("another run", lambda: runs()[-1] == "new")


def test_watch_runs_a_program_only_after_the_separator(node, start, tmp_path):
    assert finish(start(node, "--watch", "config:", "touch", "ran")) == 2
    assert finish(start(node, "-n", "1", "--watch", "config:", "--", "touch", "ran")) == 2
    assert not (tmp_path / "ran").exists()
    assert finish(start(node, "--watch", "config:", "--count", "1", "--", "touch", "ran")) == 0
    assert (tmp_path / "ran").exists()

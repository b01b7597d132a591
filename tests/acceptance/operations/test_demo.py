"""The README's demo, used as an application would use it."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tomllib

import pytest
from consumers import CONSUMERS, GROUPS, STREAM, consume, consuming
from demos import Demo, demo, use_test_defaults
from faults import own_network
from harness import BIN, HOST, TIMEOUT_S, Connection, wait_for
from keyspace import pairs, read
from security import free_demo_base_port
from verdicts import cli, eventually


@pytest.fixture(autouse=True)
def settings(monkeypatch):
    use_test_defaults(monkeypatch)


def find_leader(client):
    return re.search(r"raft_leader_id:([123])", client.call("INFO", "raft").decode())


def replay_in_temporary_group(client, group):
    length = client.call("XLEN", STREAM)
    assert client.call("XGROUP", "CREATE", STREAM, group, "$") == "OK"
    assert client.call("XGROUP", "SETID", STREAM, group, 0) == "OK"
    assert consume(client, group, CONSUMERS[1], length) == list(range(length))
    assert client.call("XGROUP", "DESTROY", STREAM, group) == 1
    groups = client.call("XINFO", "GROUPS", STREAM)
    assert {pairs(it)[b"name"].decode() for it in groups} == set(GROUPS)


def test_stream_consumers_outlast_a_kill_and_a_full_restart(tmp_path, cleanup):
    base = wait_for("free ports", free_demo_base_port)

    def connect():
        connection = cleanup.enter_context(Connection())
        connection.connect((HOST, base))
        return connection

    with demo(tmp_path / "demo", base) as processes:
        client = wait_for("the proxy", connect)
        with consuming(connect) as advance:
            replay_in_temporary_group(client, "analytics")
            leader = wait_for("a leader", lambda: find_leader(client))[1]
            os.kill(int(processes[leader]), signal.SIGKILL)
            advance()
            replay_in_temporary_group(client, "search-index-backfill")
        before = read(client, STREAM)

    with demo(tmp_path / "demo", base) as processes:
        client = wait_for("the proxy", connect)
        assert read(client, STREAM) == before
        with consuming(connect) as advance:
            # The remaining majority includes the node that has missed writes.
            os.kill(int(processes["2" if leader == "1" else "1"]), signal.SIGKILL)
            advance()
            replay_in_temporary_group(client, "search-index-backfill")


@pytest.mark.slow
def test_plain_status_finds_the_cluster_after_node_1_is_killed(tmp_path):
    with own_network(), demo(tmp_path / "demo", 7100) as processes:
        os.kill(int(processes["1"]), signal.SIGKILL)
        eventually(lambda: json.loads(cli("status", "--json").stdout), "degraded", "member_down")
        assert cli("-p", 7101, "status").returncode == 4


@pytest.mark.parametrize("flags", [[], ["--secure"]])
def test_a_busy_port_leaves_no_demo_that_blocks_another_base_port(tmp_path, flags):
    base = wait_for("free ports", free_demo_base_port)

    def attempt(*arguments):
        command = [BIN / "raftkvd", "demo", f"--dir={tmp_path}", *flags, *arguments]
        return subprocess.run(command, check=False, capture_output=True, text=True)

    with socket.create_server((HOST, base + 2)):
        refused = attempt(f"--base-port={base}")
        assert refused.returncode == 1 and "the client port of node 2" in refused.stderr
        other = wait_for("free ports", free_demo_base_port)
        with demo(tmp_path, other, *flags) as processes:
            assert len(processes) == 3

    # A demo that has run keeps its files.
    with socket.create_server((HOST, other + 2)):
        assert attempt().returncode == 1
    with demo(tmp_path, other, *flags) as processes:
        assert len(processes) == 3


def test_the_files_of_a_copied_demo_name_the_copy(tmp_path):
    base = wait_for("free ports", free_demo_base_port)
    with demo(tmp_path / "original", base):
        pass
    copy = shutil.copytree(tmp_path / "original", tmp_path / "a copy")
    with (copy / "node1.toml").open("a") as file:
        file.write("# An operator's note.\n")
    with demo(copy, base):
        for id in 1, 2, 3:
            settings = tomllib.loads((copy / f"node{id}.toml").read_text())
            assert settings["data_dir"] == str(copy / f"node{id}")
    assert (copy / "node1.toml").read_text().endswith("# An operator's note.\n")


@pytest.mark.slow
@pytest.mark.parametrize(("folder", "end"), [("demo", "last node"), ("my demo", "Ctrl-C")])
def test_demo_and_proxy_run_while_any_node_does(tmp_path, cleanup, folder, end):
    base = wait_for("free ports", free_demo_base_port)
    running = cleanup.enter_context(Demo(tmp_path / folder, base)).start()
    client = cleanup.enter_context(Connection())
    wait_for("the proxy", lambda: client.connect_ex((HOST, base)) == 0)
    for count, node in enumerate("123", 1):
        running.kill(node)
        assert client.call("INCR", "counter") == count
        running.restart(node)
        running.wait_healthy()
    for node in "12":
        running.kill(node)
    # This outlasts two of the probes with which the demo finds restarted nodes.
    with pytest.raises(subprocess.TimeoutExpired):
        running.process.wait(2.5)
    running.restart("1")
    assert wait_for("a majority", lambda: client.call("GET", "counter")) == b"3"

    if end == "Ctrl-C":
        running.interrupt()
    else:
        for node in "13":
            running.kill(node)
        assert running.process.wait(TIMEOUT_S) == 1
        assert "all nodes have exited" in running.output.read_text()
    assert client.recv(1) == b""

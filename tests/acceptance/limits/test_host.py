"""File flags, blocked logging, shutdown, and pushes to clients that turned replies off."""

import os
import re
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from harness import (
    DEFAULT_MEMORY_LIMIT,
    HOST,
    LONG_REQUESTS,
    MIB,
    SMALL_LOG,
    TIMEOUT_S,
    ReplyError,
    encode,
    paused,
    wait_for,
)


@pytest.mark.disk
def test_log_is_not_opened_with_o_sync(node):
    if node.info()["raft_storage"] != "uring":
        pytest.skip("io_uring is not available")
    node.call("SET", "key", 1)
    process = Path(f"/proc/{node.process.pid}")
    modes = set()
    with paused([node]):
        for descriptor in (process / "fd").iterdir():
            if ".wal" in descriptor.readlink().name:
                fdinfo = (process / "fdinfo" / descriptor.name).read_text()
                modes.add(int(re.search(r"flags:\s+(\d+)", fdinfo)[1], 8) & os.O_SYNC)
    assert modes
    assert modes <= {0, os.O_DSYNC}


@pytest.fixture
def blocked_node(new_node, cleanup):
    """A running node whose stderr is a full pipe."""
    reader, writer = os.pipe()
    cleanup.callback(os.close, reader)
    cleanup.callback(os.close, writer)
    node = new_node({"log.level": "debug"}, stderr=writer)
    # Reopen the pipe, because setting O_NONBLOCK on `writer` would affect the node too.
    filler = os.open(f"/proc/self/fd/{writer}", os.O_WRONLY | os.O_NONBLOCK)
    cleanup.callback(os.close, filler)
    with suppress(BlockingIOError):
        while True:
            os.write(filler, b"\n")
    return node


def test_full_stderr_drops_and_counts_lines(blocked_node):
    def dropped():
        # Each connection that closes without a handshake logs one debug line.
        for _ in range(200):
            with socket.create_connection((HOST, blocked_node.peer_port), TIMEOUT_S) as peer:
                peer.shutdown(socket.SHUT_WR)
                peer.recv(1)
        return blocked_node.info()["log_lines_dropped"]

    wait_for("dropped log lines", dropped)
    assert blocked_node.call("INCR", "n") == 1
    blocked_node.save()


def test_full_stderr_does_not_block_shutdown(blocked_node):
    blocked_node.stop()


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("quorum", [True, False], ids=["quorum", "no-quorum"])
def test_shutdown_answers_every_accepted_command(new_cluster, role, quorum):
    others = new_cluster(3).start().leader_first()
    node = others.pop(0 if role == "leader" else 1)
    connections = [node.connect() for _ in range(20)]
    with ExitStack() as pause:
        pause.enter_context(paused(others))
        for key, connection in enumerate(connections):
            # The pipeline fits one packet, so PONG shows that the node has read all of it.
            connection.sendall(encode(["PING"], *[["INCR", key], ["GET", key]] * 20))
            assert connection.read() == "PONG"
        node.process.terminate()
        if quorum:
            pause.close()
        results = [[connection.read() for _ in range(40)][::2] for connection in connections]
        assert node.process.wait(TIMEOUT_S) == 0
    others[0].wait_healthy()
    for key, replies in enumerate(results):
        acknowledged = sum(isinstance(reply, int) for reply in replies)
        in_doubt = sum(str(reply).startswith("INDOUBT") for reply in replies)
        assert acknowledged <= int(others[0].call("GET", key) or 0) <= acknowledged + in_doubt


@pytest.mark.slow
def test_follower_survives_newer_snapshots_while_it_loads_one(new_cluster):
    leader, follower, _ = new_cluster(3, SMALL_LOG | LONG_REQUESTS).start().leader_first()
    leader.fill(500_000, b"v")
    follower.wait_healthy()
    follower.save()
    follower.kill()
    leader.call("FLUSHALL")
    follower.start()
    wait_for("the follower to start", follower.info)
    for _ in range(10):
        with paused([follower]):
            for _ in range(5):
                leader.fill(200)
                leader.save()
        follower.info()
    follower.wait_healthy()
    assert follower.call("DBSIZE") == 200


@pytest.mark.parametrize("mode", ["OFF", "SKIP"])
@pytest.mark.parametrize("command", ["subscribe", "psubscribe", "unsubscribe"])
def test_subscription_is_confirmed_with_replies_off(node, mode, command):
    connection = node.connect()
    connection.call("HELLO", 3)
    connection.sendall(
        encode(["CLIENT", "REPLY", mode], [command, "channel"], ["CLIENT", "REPLY", "ON"])
    )
    assert connection.read() == [command.encode(), b"channel", int("unsub" not in command)]
    assert connection.read() == "OK"


def test_shutdown_answers_commands_parked_after_an_undecided_one(new_cluster):
    leader, *followers = new_cluster(3, LONG_REQUESTS).start().leader_first()
    for follower in followers:
        follower.kill()
    # Each WATCH waits for the write before it.
    commands = [["INCR", "n"], ["WATCH", "n"]] * 5
    connection = leader.connect()
    connection.sendall(encode(["PING"], *commands))
    assert connection.read() == "PONG"
    leader.stop()
    replies = [connection.read() for _ in commands]
    assert all(isinstance(reply, ReplyError) for reply in replies[::2])


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["--as", "--data"])
@pytest.mark.parametrize("value_bytes", [1000, MIB])
def test_default_memory_limit_respects_ulimit(new_cluster, cleanup, flag, value_bytes):
    (node,) = new_cluster(1, LONG_REQUESTS | DEFAULT_MEMORY_LIMIT).nodes
    with node.log.open("wb") as log:
        command = [node.bin / "raftkvd", "-c", node.write_config()]
        node.process = subprocess.Popen(["prlimit", f"{flag}={1024 * MIB}", *command], stderr=log)
    cleanup.callback(node.kill)
    node.wait_healthy()
    assert 0 < node.info()["maxmemory"] < 512 * MIB
    count, value = MIB // value_bytes, b"v" * value_bytes
    with node.connect() as client:
        for batch in range(1024):
            replies = client.pipeline(*(["SET", f"{batch}:{it}", value] for it in range(count)))
            if isinstance(replies[-1], ReplyError):
                break
    assert replies[-1].code == "OOM"
    node.save()
    assert node.call("FLUSHALL") == "OK"

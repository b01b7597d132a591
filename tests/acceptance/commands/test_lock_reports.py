"""An operator can see who holds a lock and who waits, and can break it."""

import json
import subprocess

import pytest
from client_proxy import Proxy
from harness import BIN, TIMEOUT_S, ReplyError, encode, paused, wait_for


def cli(node, *arguments):
    command = [BIN / "rkv-cli", "-c", node.address, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


def join(server, owner, key="lock:a", database=0):
    client = server.connect()
    client.call("SELECT", database)
    client.sendall(encode(("ACQUIRE", key, owner, 0, "PX", 600_000)))
    return client


def waiters(server, key="lock:a"):
    return [(owner, node) for owner, node, _ in (server.call("LOCKINFO", key) or [[]])[-1]]


def test_every_node_and_the_proxy_show_the_holder_and_all_waiters(new_cluster):
    cluster = new_cluster(3).start()
    nodes, lease = cluster.nodes, 2**63 - 1
    token = nodes[0].call("ACQUIRE", "lock:a", "holder", 1, "PX", 600_000, "LEASE", lease)
    nodes[0].pipeline(("SELECT", 1), ("SET", "lock:a", "elsewhere"))
    clients, expected = [join(nodes[1], "other database", database=1)], []
    for number, node in enumerate([nodes[2], nodes[0], nodes[1], nodes[2]]):
        clients.append(join(node, f"waiter {number}"))
        expected.append((f"waiter {number}".encode(), node.id))
        wait_for("the waiter", lambda: waiters(nodes[0]) == expected)
    for server in [*nodes, Proxy(cluster).start()]:
        key, owner, shown_token, ttl_ms, shown_lease, _ = server.call("LOCKINFO", "lock:a")
        assert (key, owner, shown_token, int(shown_lease)) == (b"lock:a", b"holder", token, lease)
        assert 300_000 < ttl_ms <= 600_000
        assert waiters(server) == expected
    clients[1].close()
    wait_for("the departure", lambda: waiters(nodes[1]) == expected[1:])


def test_report_leaves_out_a_hung_node_and_fails_without_a_quorum(new_cluster):
    cluster = new_cluster(3).start()
    leader, first, second = cluster.leader_first()
    leader.call("ACQUIRE", "lock:a", "holder", 1, "PX", 600_000)
    with paused([first]):
        assert leader.call("LOCKINFO", "lock:a")[1] == b"holder"
        with paused([second]):
            with pytest.raises(ReplyError, match="^LOADING"):
                leader.call("LOCKINFO", "lock:a")
            stale = leader.pipeline(("CLIENT", "READMODE", "stale"), ("LOCKINFO", "lock:a"))
            assert stale[1][1] == b"holder"


def test_full_list_has_every_key_that_can_be_a_lock(node):
    lease = node.call("LEASE", "GRANT", 600_000)
    node.pipeline(
        ("SET", "lock:awaited", "forever"),
        ("SET", b"lock:binary\xff", b"\0\xff", "NX", "PX", 600_000),
        ("HSET", "lock:hash", "field", "value"),
        ("LEASE", "ATTACH", lease, "lock:hash"),
        ("SET", "lock:large", "x" * 1025, "PX", 600_000),
        ("SET", "lock:plain", "value"),
        ("RPUSH", "lock:queue", "job"),
        ("EXPIRE", "lock:queue", 600),
        ("SET", "lock:shorter", "owner", "PX", 300_000, "LEASE", lease),
        ("SET", "other", "owner", "PX", 600_000),
    )
    with join(node, "waiter", "lock:awaited"):
        wait_for("the waiter", lambda: waiters(node, "lock:awaited"))
        locks, after = node.call("LOCKLIST", "lock:", 10, "ALL")
        known, contended = (node.call("LOCKLIST", "lock:", 10, *it)[0] for it in [(), ["CONTENDED"]])
    assert [lock[0] for lock in known] == [b"lock:awaited", b"lock:hash", b"lock:shorter"]
    assert [lock[0] for lock in contended] == [b"lock:awaited"]
    assert after is None
    assert [lock[:2] for lock in locks] == [
        [b"lock:awaited", b"forever"],
        [b"lock:binary\xff", b"\0\xff"],
        [b"lock:hash", None],
        [b"lock:shorter", b"owner"],
    ]
    assert locks[0][3] == -1
    assert 0 < locks[3][3] <= 300_000
    assert [node.call("LOCKINFO", key) for key in ("lock:plain", "missing")] == [None, None]


def test_cli_lists_more_than_a_page_between_other_keys(node):
    node.call("MSET", *(part for n in range(12_000) for part in (f"k:0:{n}", "plain")))
    keys = sorted(f"k:1:{n}" for n in range(2500))
    node.pipeline(*(("ACQUIRE", key, "owner", 1, "PX", 600_000) for key in keys))
    with join(node, "waiter", keys[-1]):
        wait_for("the waiter", lambda: waiters(node, keys[-1]))
        lines = cli(node, "--json", "locks", "k:").stdout.splitlines()
        assert node.call("LOCKLIST", "k:1:99", 100)[0][0][0].decode() == keys[-1]
    assert [json.loads(line)["key"] for line in lines] == keys[-1:] + keys[:-1]


def test_session_is_neither_listed_nor_broken_unless_that_is_requested(node):
    token = node.call("SET", "session", "secret", "PX", 600_000, "REV")
    assert node.call("LOCKINFO", "session") is None and cli(node, "locks").stdout == ""
    refused = cli(node, "unlock", "session", token)
    assert refused.returncode == 1 and "--all" in refused.stderr
    assert node.call("LOCKINFO", "session", "ALL")[1] == b"secret"
    assert "secret" in cli(node, "locks", "--all").stdout
    assert cli(node, "unlock", "--all", "session", token).returncode == 0
    assert node.call("EXISTS", "session") == 0


def test_key_is_a_lock_until_its_value_is_replaced(new_cluster):
    cluster = new_cluster(1).start()
    (node,) = cluster.nodes

    def listed():
        return [lock[0] for lock in node.call("LOCKLIST", "", 10)[0]]

    for key in "abcd":
        node.call("ACQUIRE", key, "owner", 1, "PX", 600_000)
    node.pipeline(("PEXPIRE", "a", 700_000), ("SET", "b", "session", "PX", 600_000), ("DEL", "c"))
    node.call("SET", "c", "session", "PX", 600_000)
    assert listed() == [b"a", b"d"] and node.call("LEASE", "LIST") == []
    cluster.restart_from_snapshots()
    assert listed() == [b"a", b"d"]
    assert node.call("ACQUIRE", "d", "owner", 1, "PX", 600_000) == node.call("GETREV", "d")[1]
    node.pipeline(("FLUSHALL",), ("SET", "a", "session", "PX", 600_000))
    assert listed() == []


def test_cli_breaks_only_the_lock_that_it_has_shown(node):
    token = node.call("ACQUIRE", "lock:a", "first\n", 1, "PX", 600_000)
    with join(node, "second") as client:
        wait_for("the waiter", lambda: waiters(node))
        holder, waiter = cli(node, "locks").stdout.splitlines()
        assert holder.startswith(f'"lock:a" owner="first\\n" token={token} ttl_ms=')
        assert waiter.startswith(f'  waiter owner="second" node={node.id} waited_ms=')
        assert cli(node, "unlock", "lock:a").returncode == 2
        assert "stop that process first" in cli(node, "UNLOCK", "--help").stdout
        assert cli(node, "unlock", "lock:a", token).returncode == 0
        assert client.read() > token
    again = cli(node, "unlock", "lock:a", token)
    assert again.returncode == 1
    assert "nothing was changed" in again.stderr
    assert node.call("GET", "lock:a") == b"second"

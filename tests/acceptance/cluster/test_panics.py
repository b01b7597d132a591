"""What running nodes do about a command that makes them panic."""

import json
import shutil

import pytest
import requests
from client_proxy import Proxy
from harness import BIN, LONG_REQUESTS, MIB, TIMEOUT_S, ReplyError, wait_for
from panicking import arm, supervised, wait_halted
from transfer import cli, execute, text_of

SECRET = "card-4111111111111111"
READ = ("HGET", "panic:run:profile", SECRET)
INCREMENT = "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])"
SCRIPT = ("EVAL", INCREMENT, 2, "orders:count", "panic:run:counter", SECRET)


@pytest.fixture
def faulty(new_cluster):
    cluster = new_cluster(3)
    arm(cluster.nodes)
    return cluster.start()


def get(node, path):
    return requests.get(node.url + path, timeout=TIMEOUT_S)


def problems(node, code):
    return json.loads(cli(node, "status", "--json", code=code))["problems"]


@pytest.mark.parametrize(
    "commands",
    [
        [READ],
        [("INCR", "page:views"), READ, ("INCR", "page:views")],
        [("MULTI",), READ, ("EXEC",)],
        [("INCR", "page:views"), SCRIPT, ("INCR", "page:views")],
        [("EVAL_RO", "return redis.call('get', KEYS[1])", 1, "panic:run:profile")],
        [("SET", "panic:route:order", SECRET), ("INCR", "page:views")],
    ],
    ids=["read", "read between writes", "transaction", "script", "read-only script", "routing"],
)
def test_proxy_delivers_an_error_and_the_cluster_recovers(faulty, commands):
    client = Proxy(faulty, "--timeout", "20s").start().connect()
    with supervised(faulty.nodes) as restarts:
        replies = client.pipeline(*commands)
        errors = [reply.code for reply in replies if isinstance(reply, ReplyError)]
        assert errors[-1:] == ["EXECABORT"] if ("EXEC",) in commands else errors == ["PANICKED"]
        writes = commands.count(("INCR", "page:views"))
        assert client.call("INCR", "page:views") == writes + 1
        assert client.call("DBSIZE") == 1
        for node in faulty.nodes:
            wait_for("a restart", lambda node=node: node.call("RAFT", "HEALTH"))
    assert set(restarts.values()) == {1}
    crashed = faulty.nodes[min(restarts) - 1]
    assert "command_panicked" in [it["code"] for it in problems(crashed, 3)]
    assert "raftkv_panicked_commands 1" in get(crashed, "/metrics").text
    assert "the node panicked while" in crashed.log.read_text()
    assert SECRET not in crashed.log.read_text() + (crashed.data / "panics.json").read_text()


@pytest.mark.parametrize("command", [READ, SCRIPT], ids=["read", "script"])
def test_rust_client_stops_resending(faulty, command):
    addresses = ",".join(node.address for node in faulty.nodes)
    with supervised(faulty.nodes) as restarts:
        assert "PANICKED" in text_of(execute("rkv-cli", "-c", addresses, *command, code=1))
        assert execute("rkv-cli", "-c", addresses, "INCR", "orders:count").stdout.endswith(b"1\n")
    assert set(restarts.values()) == {1}


def test_refused_write_in_a_session_is_in_doubt(faulty):
    node = faulty.nodes[0]
    write = ("SET", "panic:route:order", "paid")
    numbered = ("SESSION", "DO", node.call("SESSION", "OPEN"), 1, 1, *write)
    with pytest.raises(ConnectionError):
        node.call(*numbered)
    assert node.process.wait(TIMEOUT_S) == 1
    node.start()
    node.wait_healthy()
    assert [reply.code for reply in node.pipeline(numbered, write)] == ["INDOUBT", "PANICKED"]


@pytest.fixture
def one_faulty(new_cluster):
    cluster = new_cluster(3, LONG_REQUESTS)
    arm(cluster.nodes[:1])
    cluster.start().nodes[1].lead()
    cluster.nodes[1].call("SET", "config:region", "eu-west-1")
    return cluster


def halt_first(cluster, *command):
    node, leader, _ = cluster.nodes
    with supervised([node]) as restarts:
        leader.call(*command)
        wait_halted([node])
    assert restarts == {1: 2}


def test_halted_node_is_live_but_unready_and_keeps_the_majority(one_faulty):
    node, leader, other = one_faulty.nodes
    halt_first(one_faulty, "XADD", "panic:run:orders", "*", "card", SECRET)
    cause = f"applying entry {node.info()['raft_halted_after'] + 1}, command 1 (XADD)"
    assert f"the node panicked while {cause}" in node.log.read_text()
    assert SECRET not in node.log.read_text()
    assert [get(node, path).status_code for path in ("/livez", "/readyz")] == [200, 503]
    assert "raftkv_halted 1" in get(node, "/metrics").text
    wait_for("a leader", lambda: node.info()["raft_leader_id"])
    (problem,) = (it for it in problems(leader, 3) if it["code"] == "member_halted")
    assert "XADD" in problem["message"]
    with pytest.raises(ReplyError, match="halted"):
        node.call("GET", "config:region")

    client = Proxy(one_faulty).start().connect()
    leader.kill()
    assert client.call("INCR", "orders:count") == 1
    assert other.info()["raft_role"] == "leader"


def test_halted_node_tries_again_on_request_and_with_another_binary(one_faulty):
    node = one_faulty.nodes[0]
    halt_first(one_faulty, "INCR", "panic:run:orders")
    assert node.call("RAFT", "RETRY") == 1
    assert node.process.wait(TIMEOUT_S) == 1
    node.env.clear()
    node.start()
    wait_halted([node])
    node.stop()

    node.bin = one_faulty.root
    with open(shutil.copy(BIN / "raftkvd", node.bin), "ab") as binary:
        binary.write(b"another build")
    node.start()
    node.wait_healthy()
    assert node.call("GET", "panic:run:orders") == b"1"


def test_kills_and_passing_panics_do_not_halt_a_node(one_faulty):
    node, *others = one_faulty.nodes
    others[0].call("INCR", "panic:run:orders")
    assert node.process.wait(TIMEOUT_S) == 1
    one_faulty.kill()
    # Without this record or a leader, the node does not know that the command is committed.
    (node.data / "synced").unlink()
    for _ in range(2):
        node.start()
        assert wait_for("a start", node.info)["raft_halted_by"] == "-"
        node.kill()
    node.env.clear()
    one_faulty.start()
    assert not (node.data / "panics.json").exists()


def test_data_of_a_halted_node_is_saved_as_incomplete(one_faulty, backup):
    node = one_faulty.nodes[0]
    wait_for("the key", lambda: node.call("GET", "config:region"))
    # The outcome of this script takes several entries.
    large = f"redis.call('set', KEYS[1], string.rep('x', {3 * MIB}))"
    halt_first(one_faulty, "EVAL", large, 1, "panic:apply:report")
    one_faulty.kill()
    node.start()
    wait_halted([node])
    file = one_faulty.root / "halted.rkv"
    assert "halted" in cli(node, "snapshot", "save", file, code=1)
    assert "INCOMPLETE" in cli(node, "snapshot", "save", file, "--stale", code=1)
    assert "not replace" in cli(node, "snapshot", "save", file, "--stale", "--force", code=1)
    found = execute("raftkvd", "snapshot", "inspect", file, "--json", code=1)
    assert json.loads(found.stdout)["incomplete"]
    assert "INCOMPLETE" in backup.refusal(source=file)
    restored = backup.restore("--allow-incomplete", source=file)
    assert restored.call("KEYS", "*") == [b"config:region"]
    node.stop()
    node.start()
    wait_halted([node])


def test_halted_node_does_not_accept_users_that_its_log_has_changed(one_faulty):
    node, leader, _ = one_faulty.nodes
    halt_first(one_faulty, "INCR", "panic:run:orders")
    leader.call("CONFIG", "SET", "requirepass", SECRET)
    leader.credentials = (SECRET,)
    wait_for("a refusal", lambda: isinstance(node.pipeline(("INFO",))[0], ReplyError))
    assert b"raftkv_halted_members 1" in leader.call("RAFT", "REPORT", "METRICS")
    assert "member_halted" in cli(leader, "-a", SECRET, "status", "--json", code=3)
    node.stop()
    node.start()
    wait_halted([node])
    with pytest.raises(ReplyError, match="halted"):
        node.call("RAFT", "EXPORT", 1, 1, 0, 100)

"""`raftkvd add-node`, and what happens if a node that was meant to join has bootstrapped alone."""

import re
import shlex
import shutil
import subprocess
import time
import tomllib

import pytest
from harness import (
    BIN,
    DEFAULT_ELECTIONS,
    HOST,
    LATE_ELECTIONS,
    TIMEOUT_S,
    Node,
    ReplyError,
    wait_for,
    wait_for_log,
)
from security import run, trusting
from verdicts import eventually, status

# A refusal is remembered for 5 s, and a node that bootstraps alone first waits for 1.6 s.
LAPSE_S = 5
BOOTSTRAP_S = 1.6


def add_node(config, host, *flags, code=0):
    return run(BIN / "raftkvd", "add-node", "-c", config, host, *flags, code=code)


def address_of(node):
    return f"{HOST}:{node.peer_port}:{node.port}:{node.http_port}"


def printed(output, program):
    """The printed command lines for this program."""
    lines = map(shlex.split, output.splitlines())
    return [[BIN / program, *line[1:]] for line in lines if line[0] == program]


def start(node, command, cleanup):
    with node.log.open("ab") as log:
        node.process = subprocess.Popen(command, stdout=log, stderr=log)
    cleanup.callback(node.kill)


def init(directory, *flags):
    run(BIN / "raftkvd", "init", "--dir", directory, *flags, "a.test", "b.test", "c.test")
    return directory / "node2.toml"


def read(path):
    return tomllib.loads(path.read_text())


def code_of(node, *command):
    (reply,) = node.pipeline(command)
    return reply.code if isinstance(reply, ReplyError) else "OK"


def test_printed_commands_add_a_node_to_a_secure_cluster(new_cluster, cleanup, monkeypatch):
    # The harness does not write these nodes' files.
    timeouts = LATE_ELECTIONS["raft.election_timeout_ms"]
    monkeypatch.setenv("RAFTKV_RAFT_ELECTION_TIMEOUT_MS", ",".join(map(str, timeouts)))
    cluster = new_cluster(0)
    first, second = Node(cluster, 1), Node(cluster, 2)
    root, raftkvd = cluster.root, BIN / "raftkvd"
    run(raftkvd, "init", "--secure", "--dir", root, "--data-dir", root, address_of(first))
    for node in first, second:
        node.tls = trusting(root / "ca.pem")
        node.credentials = [(root / "password").read_text().strip()]
    start(first, [raftkvd, "-c", root / "node1.toml"], cleanup)
    first.wait_healthy()
    first.call("SET", "k", "v")

    output = add_node(root / "node1.toml", address_of(second))
    join = re.search(r"`(join = .*?)`", output)[1]
    (root / "node1.toml").write_text(f"{join}\n{(root / 'node1.toml').read_text()}")
    reload, add = printed(output, "rkv-cli")
    run(*reload)
    start(second, *printed(output, "raftkvd"), cleanup)
    run(*add)
    assert first.credentials[0] not in output
    assert first.voters() == {1, 2}
    assert second.call("GET", "k") == b"v"


@pytest.mark.slow
@pytest.mark.parametrize("takes_the_address", [False, True])
def test_replacement_joins_and_never_bootstraps(new_cluster, cleanup, takes_the_address):
    cluster = new_cluster(3).start()
    first, second, dead = cluster.nodes
    first.call("SET", "k", "v")
    dead.kill()
    new = Node(cluster, 4)
    if takes_the_address:
        new.port, new.peer_port, new.http_port = (dead.port, dead.peer_port, dead.http_port)
    output = add_node(first.write_config(), address_of(new), "--replace", 3)
    assert ("Stop node 3 first" in output) == takes_the_address
    start(new, *printed(output, "raftkvd"), cleanup)
    for command in printed(output, "rkv-cli"):
        run(*command)
    wait_for("the new voters", lambda: first.voters() == {1, 2, 4})
    assert new.call("GET", "k") == b"v"

    for node in first, second, new:
        node.kill()
    shutil.rmtree(new.data)
    start(new, *printed(output, "raftkvd"), cleanup)
    wait_for("the start", new.info)
    time.sleep(2 * BOOTSTRAP_S)
    assert (new.info()["raft_term"], code_of(new, "RAFT", "HEALTH")) == (0, "CLUSTERDOWN")


def test_file_has_the_members_settings_and_the_new_nodes_paths(tmp_path):
    member = init(tmp_path, "--secure", "--san", "lb.test")
    listen = '[listen]\npeer = "10.0.0.2:7201"\nclient = ":7101"\n'
    log = '[log]\nfile = "/var/log/node2.log"\n'
    member.write_text(member.read_text().replace("[listen]\n", log + listen))
    output = add_node(member, "d.test:8201:8101")
    old, new = read(member), read(tmp_path / "node4.toml")
    own = {"id": 4, "peer": "d.test:8201", "client": "d.test:8101"}
    assert new == old | {
        "id": 4,
        "data_dir": "/var/lib/raftkv/node4",
        "join": ["a.test:7201", "b.test:7201", "c.test:7201"],
        "cluster": {"name": "main", "node": [*old["cluster"]["node"], own]},
        "listen": {"client": ":8101"},
        "log": {"file": "/var/log/node4.log"},
        "tls": old["tls"] | {"cert_file": "node4.pem", "key_file": "node4.key"},
    }
    copied = (
        output.split("Copy to d.test, with the same relative paths: ")[1].splitlines()[0].split()
    )
    assert copied == ["node4.toml", "ca.pem", "node4.pem", "node4.key", "password"]
    for host in "d.test", "lb.test":
        check = ("-CAfile", tmp_path / "ca.pem", "-verify_hostname", host)
        run("openssl", "verify", *check, tmp_path / "node4.pem")
    run(BIN / "raftkvd", "check", "-c", tmp_path / "node4.toml")
    assert "RAFT ADD 5 e.test:7201 e.test:7101 e.test:7301" in add_node(member, "e.test")


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("a.test", "node 1 has that address"),
        ("d.test:7201", "expected one HOST"),
        ("d.test,e.test", "expected one HOST"),
        ("::1", "in brackets"),
        ("d.test --id 9 --replace 9", "another ID"),
        ("d.test --data-dir=", "--data-dir is empty"),
        ("b.test:1:2 --data-dir /var/lib/raftkv/node2/", "uses this directory"),
        ("d.test --id 3", "a member has that ID"),
        ("d.test", "--ca-dir"),
        ("d.test --ca-dir {other}", "the members do not trust"),
    ],
)
def test_mistake_writes_nothing(tmp_path, arguments, error):
    member, other = (init(tmp_path / name, "--secure") for name in ("own", "other"))
    (member.parent / "ca.key").unlink()
    before = set(tmp_path.rglob("*"))
    assert error in add_node(member, *arguments.format(other=other.parent).split(), code=2)
    assert set(tmp_path.rglob("*")) == before


def test_second_run_for_the_same_host_is_refused(tmp_path):
    member = init(tmp_path)
    add_node(member, "d.test")
    assert "node4.toml is already for D.test" in add_node(member, "D.test", code=2)
    assert "RAFT ADD 5 e.test" in add_node(tmp_path / "node4.toml", "e.test")


@pytest.mark.parametrize("foreign", [["pem", "key"], ["key"]])
def test_existing_certificate_that_cannot_work_is_refused(tmp_path, foreign):
    member, other = (init(tmp_path / name, "--secure") for name in ("own", "other"))
    for config in member, other:
        add_node(config, "d.test")
    own = member.with_name("node4.toml")
    own.unlink()
    assert "kept" in add_node(member, "d.test")
    own.unlink()
    for extension in foreign:
        shutil.copy(other.with_name(f"node4.{extension}"), member.parent)
    assert "node4." in add_node(member, "d.test", code=2)
    assert not own.exists()


def test_loopback_names_are_one_host_and_the_environment_is_ignored(tmp_path, monkeypatch):
    member = tmp_path / "my cluster" / "node.toml"
    member.parent.mkdir()
    member.write_text("")
    assert "lists no members" in add_node(member, "d.test", code=2)
    member.write_text('cluster.node = [{ id = 1, peer = "127.0.0.1:1", client = "127.0.0.1:2" }]')
    monkeypatch.setenv("RAFTKV_MEMBERS", "elsewhere.test")
    assert "node 1 has that address" in add_node(member, "localhost:1:2", code=2)
    ((_, _, path),) = printed(add_node(member, "localhost:3:4"), "raftkvd")
    new = read(member.with_name("node2.toml"))
    assert path == str(member.with_name("node2.toml"))
    assert (new["join"], new["data_dir"]) == (["127.0.0.1:1"], "./raftkv-data-node2")


def test_ca_key_can_be_elsewhere(tmp_path):
    member, vault = init(tmp_path / "own", "--secure"), tmp_path / "vault"
    shutil.copytree(member.parent, vault)
    (member.parent / "ca.key").unlink()
    add_node(member, "d.test", "--ca-dir", vault)
    run("openssl", "verify", "-CAfile", vault / "ca.pem", member.parent / "node4.pem")


@pytest.mark.parametrize("join", ["[]", '["nowhere"]', '["127.0.0.1:7201"]', '"a.test:7201"'])
def test_invalid_join_is_refused_with_its_line(tmp_path, join):
    (tmp_path / "node.toml").write_text(f"\njoin = {join}\n")
    assert "line 2: join: " in run(BIN / "raftkvd", "check", "-c", tmp_path / "node.toml", code=2)


def add_lone_node(member, new_cluster, prepare=lambda node: None):
    """Add a node that has bootstrapped a cluster of the same name, and return it."""
    lone = Node(new_cluster(0, DEFAULT_ELECTIONS), 4)
    lone.start()
    lone.wait_healthy()
    prepare(lone)
    member.allow_growth(lone)
    member.call("RAFT", "ADD", 4, lone.peer_address, lone.address)
    wait_for(
        "both logs", lambda: all("cluster mismatch" in it.log.read_text() for it in (member, lone))
    )
    return lone


def test_unused_node_that_bootstrapped_alone_stops_serving(new_node, new_cluster, cleanup):
    node = new_node(LATE_ELECTIONS)
    lone = add_lone_node(node, new_cluster)
    wait_for("the refusal", lambda: code_of(lone, "RAFT", "HEALTH") == "CLUSTERDOWN")
    assert [code_of(lone, *line.split()) for line in ("SET k v", "GET k")] == ["LOADING"] * 2
    for side in node, lone:
        wait_for_log(side.log, "started without `join`")
        assert "cluster_mismatch" in [it["code"] for it in status([side])["problems"]]
    node.call("SET", "k", "v")

    command = [
        BIN / "rkv-cli",
        "-c",
        node.address,
        "RAFT",
        "ADD",
        "4",
        lone.peer_address,
        lone.address,
    ]
    cli = cleanup.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
    cleanup.callback(cli.kill)
    assert "belongs to another cluster" in cli.stderr.readline()
    lone.kill()
    shutil.rmtree(lone.data)
    lone.settings |= LATE_ELECTIONS
    lone.start("--join", node.peer_address)
    assert cli.wait(TIMEOUT_S) == 0
    eventually(lambda: status([node]), "healthy")
    assert lone.call("GET", "k") == b"v"


@pytest.mark.slow
def test_unused_node_refuses_for_as_long_as_it_is_listed(node, new_cluster):
    lone = add_lone_node(node, new_cluster)
    wait_for("the refusal", lambda: code_of(lone, "RAFT", "HEALTH") == "CLUSTERDOWN")
    deadline = time.monotonic() + 2 * LAPSE_S
    while time.monotonic() < deadline:
        assert code_of(lone, "SET", "k", "v") == "LOADING"
        time.sleep(0.05)
    node.call("RAFT", "REMOVE", 4)
    lone.wait_healthy()


@pytest.mark.slow
@pytest.mark.parametrize("history", ["write", "deleted write", "restart", "restore", "recovery"])
def test_mistyped_address_does_not_stop_a_real_cluster(node, new_cluster, tmp_path, history):
    def prepare(lone):
        if history in ("restore", "recovery"):
            lone.back_up(tmp_path / "backup")
            lone.stop()
        else:
            lone.call("SET", "k", "v")
        if history == "deleted write":
            lone.call("FLUSHALL")
        elif history == "restart":
            lone.kill()
        elif history == "restore":
            shutil.rmtree(lone.data)
            lone.restore(tmp_path / "backup")
        elif history == "recovery":
            flag = "--yes-i-lost-the-majority-for-good"
            run(BIN / "raftkvd", "recover-quorum", "-c", lone.write_config(), flag)
        if lone.process.poll() is not None:
            lone.start()
            lone.wait_healthy()

    lone = add_lone_node(node, new_cluster, prepare)
    time.sleep(0.5)
    assert [code_of(lone, *line.split()) for line in ("RAFT HEALTH", "SET k v")] == ["OK"] * 2
    eventually(lambda: status([node]), "degraded", "cluster_mismatch")


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_node_with_data_is_not_taken_for_unused_while_it_restarts(node, new_cluster, has_snapshot):
    def prepare(lone):
        lone.fill(20_000)
        if has_snapshot:
            lone.save()

    def is_healthy():
        (reply,) = lone.pipeline(["RAFT", "HEALTH"])
        replies.add(str(reply))
        return reply == "OK"

    lone, replies = add_lone_node(node, new_cluster, prepare), set()
    for _ in range(4):
        lone.kill()
        lone.start()
        wait_for("its restart", is_healthy)
    assert [reply for reply in replies if "another cluster" in reply] == []


@pytest.mark.slow
@pytest.mark.parametrize("removed", [[], [1, 2]])
def test_mistyped_address_does_not_stop_an_unused_cluster_of_three(node, new_cluster, removed):
    other = new_cluster(3).start().nodes[2]
    other.lead()
    for old in removed:
        wait_for("the removal", lambda old=old: other.call("RAFT", "REMOVE", old))
    wait_for("the voters", lambda: other.voters() == {1, 2, 3} - {*removed})
    node.allow_growth(other)
    node.call("RAFT", "ADD", 3, other.peer_address, other.address)
    wait_for("the mismatch", lambda: "cluster mismatch" in other.log.read_text())
    time.sleep(0.5)
    assert [code_of(other, *line.split()) for line in ("RAFT HEALTH", "SET k v")] == ["OK"] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own_id", "name", "found"), [(5, "main", "other_id"), (4, "other", "other_cluster_name")]
)
def test_member_list_names_the_wrong_node(node, new_cluster, own_id, name, found):
    wrong = Node(new_cluster(0), own_id)
    wrong.settings["cluster.name"] = name
    wrong.start("--join", node.peer_address)
    node.allow_growth(wrong)
    node.call("RAFT", "ADD", 4, wrong.peer_address, wrong.address)
    wait_for(found, lambda: node.call("RAFT", "NODES").split()[-1] == f"found={found}".encode())

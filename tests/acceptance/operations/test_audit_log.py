"""The log names the client of each administrative command, and gives journald its priorities."""

import os
import re
import subprocess

import pytest
from client_proxy import Proxy
from harness import (
    BIN,
    HOST,
    TIMEOUT_S,
    ReplyError,
    encode,
    paused,
    wait_for,
    wait_for_log,
)
from test_incidents import (  # noqa: F401
    LIBRARY,
    OPERATOR,
    VIEWER,
    connect,
    guarded,
    nodes,
    on_each_role,
)

# ruff: noqa: F811
pytestmark = pytest.mark.slow

FIELD = re.compile(r'(\w+)=(?:"((?:[^"\\]|\\.)*)"|(\S+))')
PRIORITIES = {"ERROR": 3, "WARN": 4, "INFO": 6, "DEBUG": 7, "TRACE": 7}


def audit(node, **wanted):
    """The fields of each audit line that has the wanted ones. Quoted text stays escaped."""
    lines = re.findall(r"\[INFO\] admin (command=.*)\n", node.log.read_text())
    records = ({name: text or bare for name, text, bare in FIELD.findall(it)} for it in lines)
    return [it for it in records if wanted.items() <= it.items()]


def await_audit(node, count=1, **wanted):
    wait_for(f"{count} audit lines with {wanted}", lambda: len(audit(node, **wanted)) >= count)
    return audit(node, **wanted)


def lines_of(node, client):
    """All of a client's lines. The line of one more command shows that the log is complete."""
    identity = {"address": client.address, "name": client.name}
    client.call("SWAPDB", 14, 15)
    ends = lambda: [it["command"] for it in audit(node, **identity)][-1:] == ["SWAPDB 14 15"]
    wait_for("the last audit line", ends)
    return audit(node, **identity)[:-1]


FLUSH = ("EVAL", "redis.call('FLUSHALL')", 0)
FLUSHES = {
    "direct": ("direct", [("flushall",)]),
    "transaction": ("transaction", [("MULTI",), ("INCR", "deploys"), ("FLUSHALL",), ("EXEC",)]),
    "script": ("script", [FLUSH]),
    "script in a transaction": ("transaction", [("MULTI",), FLUSH, ("EXEC",)]),
}


@on_each_role
@pytest.mark.parametrize("way", FLUSHES)
def test_flush_is_logged_once_by_the_node_that_received_it(nodes, role, way):
    node, (via, commands) = nodes[role], FLUSHES[way]
    client = connect(node, f"deploy-{node.id}")
    client.pipeline(("SELECT", 3), *commands)
    who = {"user": OPERATOR[0], "address": client.address, "name": client.name}
    what = {"command": "FLUSHALL", "db": "3", "via": via, "result": "OK"}
    assert lines_of(node, client) == [what | who]
    assert [it for it in nodes if audit(it, **who)] == [node]


@on_each_role
def test_each_administrative_command_is_logged_with_its_result(guarded, nodes, role):
    node, addresses = nodes[role], " ".join(f"{HOST}:{guarded.reserve_port()}" for _ in range(2))
    lines = f"""FLUSHDB, SWAPDB 1 2, ACL SETUSER checkout, ACL DELUSER checkout,
        CONFIG SET slowlog-max-len 128, CONFIG RELOAD, CONFIG RESETSTAT, CLIENT KILL ID 999999,
        CLIENT PAUSE 1 WRITE, CLIENT UNPAUSE, SCRIPT FLUSH, SCRIPT KILL, FUNCTION DELETE shipping,
        FUNCTION FLUSH, FUNCTION KILL, SLOWLOG RESET, DEBUG SLEEP 0, RAFT REMOVE 9, RAFT PROMOTE 9,
        RAFT ADD 1 {addresses}, RAFT REPLACE 8 9 {addresses},
        RAFT MOVE 9 {addresses}, RAFT TRANSFER 9, RAFT RETRY,
        RAFT FENCE 00000000000005ed 00000000000006ed, RAFT UNFENCE 00000000000005ed"""
    commands = [line.split() for line in lines.split(",")]
    commands += [["FUNCTION", "LOAD", LIBRARY]]
    commands += [["FUNCTION", "RESTORE", node.call("FUNCTION", "DUMP"), "REPLACE"]]
    client, expected = connect(node, "runbook"), []
    for command in commands:
        (reply,) = client.pipeline(command)
        expected.append((command[:2], reply.code if isinstance(reply, ReplyError) else "OK"))
    logged = lines_of(node, client)
    assert [(it["command"].split()[:2], it["result"]) for it in logged] == expected
    assert logged[2]["command"] == "ACL SETUSER checkout"


@on_each_role
def test_flush_that_did_not_run_is_not_logged_as_a_success(nodes, role):
    client = connect(nodes[role], "cleanup-job")
    client.pipeline(("MULTI",), ("FLUSHALL",), ("DISCARD",))
    client.pipeline(("MULTI",), ("FLUSHALL",), ("GET",), ("EXEC",))
    client.pipeline(("WATCH", "deploys"), ("INCR", "deploys"))
    assert client.pipeline(("MULTI",), ("FLUSHALL",), ("EXEC",))[-1] is None
    client.pipeline(("EVAL", "if ARGV[1] then redis.call('FLUSHALL') end", 0))
    client.pipeline(("EVAL_RO", "redis.pcall('FLUSHALL')", 0), ("FLUSHALL", "NOW"))
    assert [it for it in lines_of(nodes[role], client) if it["result"] == "OK"] == []


def test_refusal_is_logged_only_after_a_login(nodes):
    nodes[0].connect_anonymously().pipeline(("FLUSHALL",))
    nodes[0].connect(*VIEWER).pipeline(("FLUSHALL",))
    await_audit(nodes[0], command="FLUSHALL", user=VIEWER[0], result="NOPERM")
    assert not audit(nodes[0], result="NOAUTH")


@on_each_role
@pytest.mark.parametrize("way", ["direct", "transaction", "script"])
def test_flush_of_a_client_that_left_before_the_result_is_logged(nodes, role, way):
    node, (via, commands) = nodes[role], FLUSHES[way]
    client, admin = connect(node, f"cron-{way}"), node.connect()
    client.pipeline(("SET", "cart:17", "3 items"), *commands[:-1])
    line, last = ("CLIENT", "LIST", "ID", client.id), f"cmd={commands[-1][0]}".lower().encode()
    with paused(it for it in nodes if it is not node):
        client.sendall(encode(commands[-1]))
        wait_for("the command to arrive", lambda: last in admin.call(*line))
        assert admin.call("CLIENT", "KILL", "ID", client.id) == 1
        client.close()
    wait_for("the flush", lambda: not admin.call("EXISTS", "cart:17"))
    (logged,) = await_audit(node, address=client.address, name=client.name)
    assert (logged["user"], logged["via"], logged["result"]) == (OPERATOR[0], via, "OK")


def test_client_of_the_proxy_is_logged(guarded, cleanup):
    proxy = Proxy(guarded).start()
    cleanup.callback(proxy.kill)
    client = connect(proxy, "cache-warmer")
    client.call("FLUSHDB")
    lines = lambda: [it for node in guarded.nodes for it in audit(node, name=client.name)]
    (line,) = wait_for("the audit line", lines)
    assert (line["command"], line["user"], line["result"]) == ("FLUSHDB", OPERATOR[0], "OK")


def test_no_password_is_logged_at_any_level(new_node):
    node, digest = new_node({"log.level": "trace"}), "5e" * 32
    commands = [
        ("acl", "setuser", "checkout", "on", ">s3cret", "<s3cret", f"#{digest}", f"!{digest}"),
        ("ACL", "SETUSER", "checkout", "s3cret"),
        ("CONFIG", "SET", "slowlog-max-len", 64, "RequirePass", "s3cret"),
        ("CONFIG", "SET", "masterauth", "s3cret"),
        ("CONFIG", "SET", "requirepas", "s3cret"),
        ("CONFIG", "SET", "slowlog-max-len", "requirepass", "s3cret"),
        ("FUNCTION", "LOAD", LIBRARY + " -- s3cret"),
    ]
    client = node.connect()
    for command in commands:
        client.pipeline(command, ("MULTI",), command, ("EXEC",))
    client.sendall(encode(("SHUTDOWN",)))
    assert node.process.wait(TIMEOUT_S) == 0
    assert audit(node, command="SHUTDOWN") and len(audit(node)) > len(commands)
    assert re.findall(f".*(?:s3cret|{digest}).*", node.log.read_text()) == []


def test_text_of_a_client_stays_in_its_field(node):
    user, name = 'o"brien\\', 'deploy"result=DENIED'
    node.call("ACL", "SETUSER", user, "on", ">s3cret", "+@all", "~*")
    client = node.connect(user, "s3cret")
    client.call("CLIENT", "SETNAME", name)
    client.pipeline(("ACL", "DELUSER", b'intern" user="root\r\nsecond line\x1b[2J\xff'))
    client.pipeline(("ACL", "DELUSER", *(f"tenant-{number}" for number in range(5000))))
    assert len(await_audit(node, 2, user=r"o\"brien\\", name=r"deploy\"result=DENIED")) == 2
    for line in node.log.read_text().splitlines():
        assert line.isprintable() and not line.startswith("second") and len(line) < 4096


def test_flood_is_counted_and_hides_no_other_command(node):
    node.call("ACL", "SETUSER", VIEWER[0], "on", f">{VIEWER[1]}")
    node.connect(*VIEWER).pipeline(*[("FLUSHALL",)] * 300)
    node.pipeline(*[("FLUSHDB",)] * 300, ("FLUSHALL",))
    await_audit(node, command="FLUSHALL", result="OK")

    def total(command):
        counts = re.findall(rf'lines omitted command="{command}" count=(\d+)', node.log.read_text())
        return len(audit(node, command=command)) + sum(map(int, counts))

    wait_for("the counts", lambda: (total("FLUSHDB"), total("FLUSHALL")) == (300, 301))
    # The flood may span two periods.
    assert 20 <= len(audit(node, command="FLUSHDB")) <= 40


def test_omitted_lines_are_counted_before_the_node_stops(node):
    node.pipeline(*[("FLUSHDB",)] * 100)
    node.stop()
    counts = re.findall(r"lines omitted .* count=(\d+)", node.log.read_text())
    assert len(audit(node)) + sum(map(int, counts)) == 100


def journal_stream(path):
    """The variable by which systemd names the stream that leads to the journal."""
    path.touch()
    return {"JOURNAL_STREAM": f"{path.stat().st_dev}:{path.stat().st_ino}"}


def test_backup_gives_journald_the_priority_of_each_line(node, backup, monkeypatch):
    log = backup.owner.root / "journal"
    monkeypatch.setenv("JOURNAL_STREAM", journal_stream(log)["JOURNAL_STREAM"])

    def launch(*arguments):
        with log.open("ab") as stream:
            process = subprocess.Popen([BIN / "rkv-cli", "-c", node.address, *arguments], stderr=stream)
        backup.owner.callback(process.wait)
        backup.owner.callback(process.kill)
        return process

    launch("backup", backup.path)
    wait_for_log(log, "saved")
    backup.files("*.rkv")[0].write_text("damaged")
    wait_for_log(log, "DAMAGED")
    assert launch("backup", backup.path).wait(TIMEOUT_S) == 1
    node.kill()
    wait_for_log(log, f"{node.address}: ")
    assert launch("snapshot", "save", backup.owner.root / "single.rkv").wait(TIMEOUT_S) == 1
    lines = log.read_text().splitlines()
    assert all(re.match("<[346]>", line) for line in lines), lines
    expected = {"saved ": "<6>", "DAMAGED": "<3>", "rkv-cli: ": "<3>"}
    for text, priority in (expected | {f"Z {node.address}: ": "<4>"}).items():
        assert {line[:3] for line in lines if text in line} == {priority}, lines


def test_node_and_proxy_give_journald_the_priority_of_each_line(new_cluster):
    cluster = new_cluster(3, {"log.level": "debug"})
    node, victim, _ = cluster.nodes
    proxy = Proxy(cluster)
    node.env, proxy.env = journal_stream(node.log), journal_stream(proxy.log)
    for member in cluster.nodes:
        member.start()
    cluster.wait_ready()
    victim.lead()
    proxy.start().call("INCR", "orders")
    for member in cluster.nodes[1:]:
        member.kill()
    for process in (node, proxy):
        wait_for_log(process.log, "[WARN]")
    for process in (node, proxy):
        process.kill()
        for line in process.log.read_text().splitlines():
            level = re.search(r"\[([A-Z]+)\]", line)[1]
            assert line.startswith(f"<{PRIORITIES[level]}>"), line


@pytest.mark.parametrize("setting", ["raft.heartbeat_msec", "data_dir"])
def test_failure_to_start_has_the_priority_of_an_error(new_cluster, setting):
    (node,) = new_cluster(1).nodes
    node.env, node.settings[setting] = journal_stream(node.log), str(node.log / "data")
    node.start()
    assert node.process.wait(TIMEOUT_S) != 0
    lines = node.log.read_text().splitlines()
    assert lines[-1].startswith("<3>") and all(re.match("<[346]>", it) for it in lines), lines


@pytest.mark.parametrize("case", ["malformed", "redirected", "log file"])
def test_log_that_does_not_go_to_the_journal_has_no_priorities(new_cluster, tmp_path, case):
    (node,) = new_cluster(1).nodes
    node.env, log = journal_stream(node.log), tmp_path / "raftkv.log"
    if case == "malformed":
        node.env = {"JOURNAL_STREAM": journal_stream(log)["JOURNAL_STREAM"] + ":"}
    if case == "log file":
        node.settings["log.file"] = str(log)
    stream = os.open(log, os.O_WRONLY | os.O_CREAT)
    node.start(stderr=None if case == "log file" else stream)
    os.close(stream)
    wait_for_log(log, "[INFO]")
    assert not re.search("(?m)^<", log.read_text())

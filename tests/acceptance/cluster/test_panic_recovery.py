"""Dropping a committed command that makes every node panic, from a data directory or a backup."""

import json
import re

import pytest
from client_proxy import Proxy
from harness import ReplyError, encode, wait_for
from panicking import VARIABLE, arm, supervised, wait_halted
from transfer import cli, execute, text_of

SECRET = "card-4111111111111111"
POISON = ("APPEND", "panic:apply:audit-trail", SECRET)
INCREMENT = "return redis.call('incr', KEYS[1])"
SCRIPT = ("EVAL", "return redis.call(unpack(ARGV))", 0)


@pytest.fixture
def tool(monkeypatch):
    """Runs a subcommand for a node, by default with the bug."""
    arm([])

    def run(node, *arguments, code=0, has_bug=True):
        with monkeypatch.context() as patch:
            if has_bug:
                patch.setenv(VARIABLE, "1")
            return execute("raftkvd", *arguments, "-c", node.write_config(), code=code)

    return run


def report(tool, node, code=1, **options):
    path = node.log.with_suffix(".json")
    path.write_bytes(tool(node, "verify", "--replay", "--json", code=code, **options).stdout)
    return path


def log_end(path):
    log = json.loads(path.read_text())["replay"]
    return log["last_term"], log["last_index"]


def files(node):
    return {path: path.stat().st_mtime_ns for path in node.data.rglob("*") if path.is_file()}


def test_halted_cluster_returns_without_a_fixed_binary(new_cluster, tool):
    cluster = new_cluster(3)
    arm(cluster.nodes)
    leader = cluster.start().leader_first()[0]
    leader.fill(2000)
    leader.save()
    leader.call("ACL", "SETUSER", "billing", "on", ">secret", "(+@all ~*)")
    proxy = Proxy(cluster).start()
    with supervised(cluster.nodes):
        batch = [("INCR", "orders:count"), POISON, ("INCR", "orders:count"), POISON]
        leader.connect().sendall(encode(*batch))
        wait_halted(cluster.nodes)
    assert "recover-panic" in cli(leader, "status", code=4)
    assert "in use" in text_of(tool(leader, "recover-panic", "--yes", code=1))
    leader.stop()
    assert "still running" in text_of(tool(leader, "recover-panic", "--yes", code=1))
    cluster.kill()

    reports = {node: report(tool, node) for node in cluster.nodes}
    best = max(reports, key=lambda node: log_end(reports[node]))
    assert "panicked twice" in text_of(tool(best, "verify"))
    refusal = tool(best, "recover-quorum", "--yes-i-lost-the-majority-for-good", code=1)
    assert "recover-panic" in text_of(refusal)
    for node in set(cluster.nodes) - {best}:
        refusal = tool(node, "recover-panic", *reports.values(), "--yes", code=1)
        assert "Run this command on node" in text_of(refusal)
    before = files(best)
    plan = text_of(tool(best, "recover-panic", *reports.values(), code=2))
    assert plan.count('APPEND "panic:apply:audit-trail"') == 2
    assert "not known to have halted" not in plan
    assert SECRET not in plan
    assert files(best) == before
    tool(best, "recover-panic", *reports.values(), "--deny-command", "--yes")
    (old_files,) = best.data.glob("before-*")
    execute("raftkvd", "verify", "--replay", old_files)

    best.start()
    for node in set(cluster.nodes) - {best}:
        node.data.rename(node.data.with_suffix(".old"))
        node.start("--join", best.peer_address)
    wait_for("three voters", lambda: best.voters() == {1, 2, 3})
    cluster.wait_ready()
    assert wait_for("the proxy", lambda: proxy.call("INCR", "orders:count")) == 3
    for node in cluster.nodes:
        assert node.call("DBSIZE") == 2001
        for client in (node.connect(), node.connect("billing", "secret")):
            for command in (POISON, ("EVAL", "redis.call(unpack(ARGV))", 0, *POISON)):
                with pytest.raises(ReplyError, match="permission"):
                    client.call(*command)
    best.call("ACL", "SETUSER", "default", "+append")
    assert best.call("APPEND", "audit-trail", "ok") == 2


def test_recovery_needs_the_best_log_of_a_majority(new_cluster, tool, node):
    cluster = new_cluster(3).start()
    leader, follower, behind = cluster.leader_first()
    behind.stop()
    leader.call("SET", "config:region", "eu-west-1")
    leader.call(*POISON)
    follower.kill()
    leader.kill()
    node.stop()

    lost = ("--without-node", "1,2,3")

    def refusal(target, *reports):
        return text_of(tool(target, "recover-panic", "--yes", *lost, *reports, code=1))

    before = files(leader)
    assert "no report from node" in text_of(tool(leader, "recover-panic", "--yes", code=1))
    assert "majority" in refusal(leader)
    assert "majority" in refusal(leader, report(tool, leader), report(tool, leader))
    assert f"on node {leader.id}" in refusal(behind, report(tool, leader))
    assert "does not list" in refusal(leader, report(tool, node, code=0))
    assert "expected the output" in refusal(leader, follower.write_config())
    assert "must not be dropped" in refusal(leader, report(tool, follower, code=0, has_bug=False))
    assert files(leader) == before

    done = tool(follower, "recover-panic", "--yes", *lost, report(tool, leader), has_bug=False)
    assert "nothing will be dropped" in text_of(done)
    follower.start()
    follower.wait_healthy()
    assert follower.call("GET", POISON[1]) == SECRET.encode()
    plan = text_of(tool(leader, "recover-panic", "--yes", *lost, "--without-majority"))
    for caution in ("will be LOST", "seems to be running", "not known to have halted"):
        assert caution in plan


def write_history(node):
    """Runs commands that will be dropped, and later ones that depend on their place in the log."""
    node.call("ACL", "SETUSER", "billing", "on", ">secret", "+@all", "~*")
    client = node.connect("billing", "secret")

    def transact(watched, *command):
        client.call("WATCH", watched)
        assert client.pipeline(("MULTI",), command, ("EXEC",))[-1]

    client.call("MSET", "stock:widgets", 10, "stock:bolts", 10)
    watcher = node.connect()
    watcher.call("WATCH", "stock:bolts")
    early = client.call("SESSION", "OPEN")
    for _ in range(2):
        client.call("SESSION", "DO", early, 1, 1, *POISON)
    client.pipeline(("MULTI",), ("DECR", "stock:bolts"), POISON, ("EXEC",))
    both = "redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2])"
    client.call("EVAL", both, 2, "dropped:with-script", "panic:apply:counter")
    assert watcher.pipeline(("MULTI",), ("INCR", "affected:watch"), ("EXEC",))[-1] is None
    late = client.call("SESSION", "OPEN")
    for _ in range(2):
        client.call("SESSION", "DO", early, 2, 2, "INCR", "kept:early-session")
        client.call("SESSION", "DO", late, 1, 1, "EVAL", INCREMENT, 1, "kept:late-session")
    client.call("EVAL", INCREMENT, 1, "kept:script")
    client.call("EVAL", f"redis.call('set', 'report', ('x'):rep(3e6)) {INCREMENT}", 1, "kept:large")
    transact("stock:widgets", "INCR", "kept:watch")
    transact("locks:missing", "INCR", "kept:watch-missing")
    transact("kept:script", "INCR", "listed:watch")
    client.call("SET", "listed:lease", 1, "LEASE", client.call("LEASE", "GRANT", 60_000))
    client.call("EVAL", "redis.call('rename', unpack(KEYS))", 2, "dropped:with-script", "listed:new")


def check_history(node, plan):
    dropped, failed, affected = re.split(r"These later commands", plan.split("DROPPED")[1])
    assert dropped.count("  entry ") == 3
    assert set(re.findall(r"listed:(\w+)", failed)) == {"watch", "lease", "new"}
    assert 'INCR "dropped:with-script"' in dropped
    assert "affected:watch" in affected
    assert failed.count("  entry ") == 3
    assert SECRET not in plan
    node.start()
    node.wait_healthy()
    assert node.call("MGET", *node.call("KEYS", "kept:*")) == [b"1"] * 6
    assert node.call("GET", "stock:bolts") == b"10"
    for prefix in ("dropped", "panic", "listed"):
        assert node.call("KEYS", f"{prefix}:*") == []


def test_later_commands_are_kept_or_listed(node, tool):
    write_history(node)
    node.stop()
    assert "(APPEND)" in text_of(tool(node, "verify", "--replay", code=1))
    check_history(node, text_of(tool(node, "recover-panic", "--yes")))


@pytest.mark.parametrize("wrapper", [(), SCRIPT], ids=["direct", "script"])
def test_write_whose_condition_no_longer_holds_is_listed(node, tool, wrapper):
    node.call(*POISON)
    revision = node.call("SET", "config:region", "eu-west-1", "REV")
    assert node.call(*wrapper, "SET", "config:region", "us-east-1", "IFREV", revision) == "OK"
    node.pipeline(("EVAL", "return {err = ARGV[1]}", 0, SECRET))
    node.stop()
    plan = text_of(tool(node, "recover-panic", "--yes"))
    assert 'SET "config:region"' in plan.split("These later commands")[1]
    assert "may have acknowledged a dropped command" in plan
    assert SECRET[:10] not in plan


@pytest.mark.parametrize(
    ("dropped", "later"),
    [
        (("KDEL", "locks:", "locks;"), ("SET", "locks:nightly-report", "worker-2", "NX")),
        (("FLUSHDB",), ("SET", "locks:nightly-report", "worker-2", "NX")),
        (("SET", "locks:nightly-report", "worker-2"), ("KDEL", "locks:", "locks;")),
        (("KDEL", "locks:a", "locks:p"), ("KDEL", "locks:m", "")),
    ],
)
def test_later_command_in_the_range_of_a_dropped_one_is_listed(node, tool, dropped, later):
    node.call("SET", "locks:nightly-report", "worker-1")
    node.pipeline(("MULTI",), dropped, POISON, ("EXEC",))
    node.call(*later)
    node.call("SET", "config:region", "eu-west-1")
    node.stop()
    affected = text_of(tool(node, "recover-panic", "--yes")).split("These later commands")[2]
    assert f'{later[0]} "{later[1]}"' in affected
    assert ("config:region" in affected) == (dropped == ("FLUSHDB",))


@pytest.mark.parametrize("wrapper", [(), SCRIPT], ids=["direct", "script"])
def test_the_command_that_was_sent_is_denied(node, tool, wrapper):
    # MSETNX continues as MSET.
    node.call(*wrapper, "MSETNX", "panic:apply:order", "paid")
    node.stop()
    assert "-msetnx" in text_of(tool(node, "recover-panic", "--deny-command", "--yes"))
    node.start()
    node.wait_healthy()
    assert node.call("MSET", "orders:1", "paid") == "OK"
    with pytest.raises(ReplyError, match="permission"):
        node.call(*wrapper, "MSETNX", "orders:2", "paid")


def test_restore_drops_the_same_commands(node, tool, backup, new_cluster):
    backup.start(node)
    write_history(node)
    backup.stop(node)
    (target,), (earlier,) = new_cluster(1).nodes, new_cluster(1).nodes
    restore = ("snapshot", "restore", backup.path)
    refusal = text_of(tool(target, *restore, code=1))
    assert "--drop-panicking" in refusal
    tool(earlier, *restore, "--until", re.search(r"--until (\S+),", refusal)[1])
    assert "not confirmed" in text_of(tool(target, *restore, "--drop-panicking", code=2))
    assert not target.data.exists()
    plan = tool(target, *restore, "--drop-panicking", "--deny-command", "--yes")
    check_history(target, text_of(plan))
    with pytest.raises(ReplyError, match="NOPERM"):
        target.call(*POISON)

"""Dropping a committed command that makes every node panic, from a data directory or a backup."""

import re

import pytest
from client_proxy import Proxy
from harness import ReplyError, encode, wait_for
from panicking import arm, files, log_end, rejoin, report, supervised, tool, wait_halted
from transfer import cli, execute, text_of

SECRET = "card-4111111111111111"
POISON = ("APPEND", "panic:apply:audit-trail", SECRET)
INCREMENT = "return redis.call('incr', KEYS[1])"
SCRIPT = ("EVAL", "return redis.call(unpack(ARGV))", 0)


def test_halted_cluster_returns_without_a_fixed_binary(new_cluster):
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

    reports = {node: report(node) for node in cluster.nodes}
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

    rejoin(cluster, best)
    assert wait_for("the proxy", lambda: proxy.call("INCR", "orders:count")) == 3
    for node in cluster.nodes:
        assert node.call("DBSIZE") == 2001
        for client in (node.connect(), node.connect("billing", "secret")):
            for command in (POISON, ("EVAL", "redis.call(unpack(ARGV))", 0, *POISON)):
                with pytest.raises(ReplyError, match="permission"):
                    client.call(*command)
    best.call("ACL", "SETUSER", "default", "+append")
    assert best.call("APPEND", "audit-trail", "ok") == 2


def test_recovery_needs_the_best_log_of_a_majority(new_cluster, node):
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
    assert "majority" in refusal(leader, report(leader), report(leader))
    assert f"on node {leader.id}" in refusal(behind, report(leader))
    assert "does not list" in refusal(leader, report(node, code=0))
    assert "expected the output" in refusal(leader, follower.write_config())
    assert "must not be dropped" in refusal(leader, report(follower, code=0, has_bug=False))
    assert files(leader) == before

    done = tool(follower, "recover-panic", "--yes", *lost, report(leader), has_bug=False)
    assert "nothing will be dropped" in text_of(done)
    follower.start()
    wait_for("the promotion", lambda: follower.call("RAFT", "PROMOTE", follower.id))
    follower.wait_healthy()
    assert follower.call("GET", POISON[1]) == SECRET.encode()
    plan = text_of(tool(leader, "recover-panic", "--yes", *lost, "--without-majority"))
    for caution in ("will be LOST", "seems to be running", "not known to have halted"):
        assert caution in plan


@pytest.mark.parametrize("fixed_id", [None, 3], ids=["same binary", "node 3 has no bug"])
def test_every_wrong_node_names_the_one_on_which_the_recovery_works(new_cluster, fixed_id):
    cluster = new_cluster(3).start()
    behind, second, third = cluster.nodes
    second.lead()
    behind.stop()
    second.call(*POISON)
    # The write has reached both nodes, so their logs are equal.
    cluster.kill()
    has_bug = {node: node.id != fixed_id for node in cluster.nodes}
    reports = [report(behind, code=0)]
    reports += [report(it, code=int(has_bug[it]), has_bug=has_bug[it]) for it in (second, third)]

    def named_by(node, reports):
        refusal = tool(node, "recover-panic", *reports, "--yes", code=1, has_bug=has_bug[node])
        return cluster.nodes[int(re.findall(r"node (\d)", text_of(refusal))[-1]) - 1]

    best = named_by(behind, reports)
    for node in set(cluster.nodes) - {best}:
        assert named_by(node, reports) is named_by(node, reports[::-1]) is best
    tool(best, "recover-panic", *reports, "--yes", has_bug=has_bug[best])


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


def test_later_commands_are_kept_or_listed(node):
    write_history(node)
    node.stop()
    assert "(APPEND)" in text_of(tool(node, "verify", "--replay", code=1))
    check_history(node, text_of(tool(node, "recover-panic", "--yes")))


@pytest.mark.parametrize("wrapper", [(), SCRIPT], ids=["direct", "script"])
def test_write_whose_condition_no_longer_holds_is_listed(node, wrapper):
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
def test_later_command_in_the_range_of_a_dropped_one_is_listed(node, dropped, later):
    node.call("SET", "locks:nightly-report", "worker-1")
    node.pipeline(("MULTI",), dropped, POISON, ("EXEC",))
    node.call(*later)
    node.call("SET", "config:region", "eu-west-1")
    node.stop()
    affected = text_of(tool(node, "recover-panic", "--yes")).split("These later commands")[2]
    assert f'{later[0]} "{later[1]}"' in affected
    assert ("config:region" in affected) == (dropped == ("FLUSHDB",))


@pytest.mark.parametrize("wrapper", [(), SCRIPT], ids=["direct", "script"])
def test_the_command_that_was_sent_is_denied(node, wrapper):
    # MSETNX continues as MSET.
    node.call(*wrapper, "MSETNX", "panic:apply:order", "paid")
    node.stop()
    assert "-msetnx" in text_of(tool(node, "recover-panic", "--deny-command", "--yes"))
    node.start()
    node.wait_healthy()
    assert node.call("MSET", "orders:1", "paid") == "OK"
    with pytest.raises(ReplyError, match="permission"):
        node.call(*wrapper, "MSETNX", "orders:2", "paid")


def test_restore_drops_the_same_commands(node, backup, new_cluster):
    backup.start(node)
    write_history(node)
    backup.stop(node)
    (target,), (earlier,) = new_cluster(1).nodes, new_cluster(1).nodes
    restore = ("snapshot", "restore", backup.path)
    refusal = text_of(tool(target, *restore, code=1))
    assert "--drop-panicking" in refusal
    tool(earlier, *restore, "--until", re.search(r"--until (\S+),", refusal)[1])
    assert "not confirmed" in text_of(tool(target, *restore, "--drop-panicking", code=2))
    assert [path.name for path in target.data.iterdir()] == ["awaits-restore"]
    plan = tool(target, *restore, "--drop-panicking", "--deny-command", "--yes")
    check_history(target, text_of(plan))
    with pytest.raises(ReplyError, match="NOPERM"):
        target.call(*POISON)

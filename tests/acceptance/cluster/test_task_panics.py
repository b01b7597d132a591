"""Panics outside commands: while keys expire, a snapshot is written or replicas are compared."""

import re
from contextlib import suppress

import pytest
from harness import LONG_REQUESTS, SMALL_LOG, Node, ReplyError, wait_for
from panicking import (
    arm,
    files,
    log_end,
    panic_records,
    rejoin,
    report,
    restart_after_panic,
    restart_armed,
    supervised,
    tool,
    wait_halted,
)
from transfer import text_of
from verdicts import cli, eventually, follow, outline, problem, status

CUSTOMER = "maria@example.com"
EXPIRING = f"panic:expire:session:{CUSTOMER}"
UNSAVABLE = f"panic:snapshot:cart:{CUSTOMER}"
UNHASHABLE = f"panic:compare:cart:{CUSTOMER}"
HOUR_MS = 3_600_000
ROLES = pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])


def expire_key(node, key, ttl_ms):
    node.call("SET", key, "active", "PX", ttl_ms)


def expire_field(node, key, ttl_ms):
    node.call("HSET", key, "token", "f81d4fae", "locale", "pt-BR")
    node.call("HPEXPIRE", key, ttl_ms, "FIELDS", 1, "token")


def expire_lease(node, key, ttl_ms):
    def attach():
        return node.call("SET", key, "active", "LEASE", node.call("LEASE", "GRANT", ttl_ms))

    wait_for("a lease that lasts until the write", attach)


EXPIRIES = [expire_key, expire_field, expire_lease]
LATER = [f"panic:expire:session:{number}" for number in (1001, 1002, 1003)]
KEPT = [f"session:{number}" for number in (2001, 2002, 2003)]


def write_sessions(node):
    for expire, *keys in zip(EXPIRIES, LATER, KEPT, strict=True):
        for key in keys:
            expire(node, key, HOUR_MS)


def assert_plan_names_the_keys(plan):
    assert [key for key in (EXPIRING, *LATER, *KEPT) if key in plan] == [EXPIRING, *LATER], plan


def assert_only_those_keys_are_dropped(node):
    assert sorted(key.decode() for key in node.call("KEYS", "*session:*")) == KEPT
    assert 0 < node.call("PTTL", KEPT[0]) <= HOUR_MS
    assert node.call("HLEN", KEPT[1]) == 2


@pytest.mark.parametrize(
    ("size", "expire"), [(3, expire_key), (1, expire_field), (1, expire_lease)]
)
def test_recovery_drops_the_keys_whose_expiry_panics(new_cluster, size, expire):
    cluster = new_cluster(size)
    arm(cluster.nodes)
    node = cluster.start().nodes[0]
    write_sessions(node)
    node.save()
    with supervised(cluster.nodes):
        # The reply must leave before the expiry ends the process.
        expire(node, EXPIRING, 5000)
        wait_halted(cluster.nodes)
    assert "recover-panic" in problem([node], "member_halted")["action"]
    cluster.kill()
    assert not any(CUSTOMER in panic_records(it) for it in cluster.nodes)
    assert EXPIRING in text_of(tool(node, "verify", "--replay", code=1))

    reports = {it: report(it) for it in cluster.nodes}
    best = max(reports, key=lambda it: log_end(reports[it]))
    before = files(best)
    assert_plan_names_the_keys(text_of(tool(best, "recover-panic", *reports.values(), code=2)))
    assert files(best) == before
    tool(best, "recover-panic", *reports.values(), "--deny-command", "--yes")
    rejoin(cluster, best)
    assert_only_those_keys_are_dropped(node)
    expire(node, "session:2004", HOUR_MS)
    eventually(lambda: status([node]), "healthy")


def test_restore_drops_the_keys_whose_expiry_panics(node, backup, new_cluster):
    backup.start(node)
    write_sessions(node)
    expire_key(node, EXPIRING, 50)
    wait_for("the expiry", lambda: node.info()["expired_keys"])
    node.call("SET", "config:region", "eu-west-1")
    backup.stop(node)
    cluster = new_cluster(1)
    (target,) = cluster.nodes
    restore = ("snapshot", "restore", backup.path)
    assert "--drop-panicking" in text_of(tool(target, *restore, code=1))
    assert_plan_names_the_keys(text_of(tool(target, *restore, "--drop-panicking", code=2)))
    assert [path.name for path in target.data.iterdir()] == ["awaits-restore"]
    tool(target, *restore, "--drop-panicking", "--yes")
    arm([target])
    cluster.start()
    assert_only_those_keys_are_dropped(target)
    assert target.call("GET", "config:region") == b"eu-west-1"


def test_restore_of_a_snapshot_from_before_the_expiry_drops_the_keys(node, new_cluster, tmp_path):
    write_sessions(node)
    expire_key(node, EXPIRING, HOUR_MS)
    node.back_up(file := tmp_path / "nightly.rkv")
    cluster = new_cluster(1)
    (target,) = cluster.nodes
    plan = tool(target, "snapshot", "restore", file, "--drop-panicking", "--yes")
    assert_plan_names_the_keys(text_of(plan))
    arm([target])
    cluster.start()
    assert_only_those_keys_are_dropped(target)


def crash_in_snapshot(node):
    assert node.call("EXISTS", UNSAVABLE)
    with pytest.raises(ConnectionError):
        node.call("SAVE")
    restart_after_panic(node)


@ROLES
def test_snapshots_are_postponed_until_the_key_is_deleted(new_cluster, role):
    cluster = new_cluster(3, SMALL_LOG | LONG_REQUESTS)
    arm(cluster.nodes[:1])
    cluster.start().nodes[role].lead()
    node = cluster.nodes[0]
    node.call("SET", UNSAVABLE, "3 items")
    crash_in_snapshot(node)
    cluster.nodes[role].lead()
    assert CUSTOMER not in panic_records(node)
    for command in (["SAVE"], ["BGSAVE"], ["RAFT", "SNAPSHOT"]):
        with pytest.raises(ReplyError, match="^PANICKED"):
            node.call(*command)

    # The log grows to 50 times the size at which a snapshot is due.
    node.fill(3200)
    (found,) = eventually(lambda: status([node]), "degraded", "task_panicked")["problems"]
    assert found["node"] == node.id
    assert float(re.search(r"([\d.]+) MiB", found["message"])[1]) >= 3
    node.stop()
    assert UNSAVABLE in text_of(tool(node, "verify", "--replay", code=1))
    node.start()
    node.wait_healthy()
    assert node.call("DEL", UNSAVABLE) == 1
    follow(problem([node], "task_panicked"), "RAFT RETRY")
    node.save()
    eventually(lambda: status([node]), "healthy")
    restart_armed(node)
    eventually(lambda: status([node]), "healthy")
    assert node.call("DBSIZE") == 3200


def test_followers_catch_up_while_no_node_can_write_a_snapshot(new_cluster):
    cluster = new_cluster(3, SMALL_LOG | LONG_REQUESTS)
    added = Node(cluster, 4)
    arm([*cluster.nodes, added])
    first, second, behind = cluster.start().leader_first()
    behind.stop()
    # The followers will need an earlier snapshot as well as the log.
    for _ in range(3):
        first.fill(200)
        first.save()
        second.save()
    with supervised([first, second]) as restarts:
        first.call("SET", UNSAVABLE, "3 items")
        wait_for("a panic on each node", lambda: first.fill(1000) and len(restarts) == 2)
        wait_for("more writes", lambda: first.fill(2000))
    assert set(restarts.values()) == {1}

    behind.start()
    added.start("--join", first.peer_address)
    with supervised([behind, added]) as restarts:
        first.call("RAFT", "ADD", added.id, added.peer_address, added.address, "LEARNER")
        wait_for("four findings", lambda: outline(status([first])).count("task_panicked") == 4)
        for node in (behind, added):
            wait_for(f"{node} to catch up", lambda node=node: node.call("DBSIZE") == 2001)
    assert set(restarts.values()) == {1}


def test_backup_does_not_crash_a_node_that_postpones_snapshots(node, tmp_path):
    restart_armed(node).call("SET", UNSAVABLE, "3 items")
    crash_in_snapshot(node)
    for flags in ([], ["--stale"]):
        result = cli("-c", node.address, "snapshot", "save", tmp_path / "nightly.rkv", *flags)
        assert result.returncode == 1 and "PANICKED" in result.stderr, result
    assert node.call("INCR", "orders:count") == 1


def test_only_recover_panic_drops_a_key_that_cannot_be_saved(node):
    keys = [UNSAVABLE, "panic:snapshot:cart:guest"]
    node.call("MSET", keys[0], "3 items", "config:region", "eu-west-1")
    node.pipeline(("SELECT", 2), ("HSET", keys[1], "sku:17", 2), ("SET", "config:tier", "gold"))
    node.stop()
    before = files(node)
    refusal = tool(node, "recover-quorum", "--yes-i-lost-the-majority-for-good", code=1)
    assert "recover-panic" in text_of(refusal)
    assert files(node).keys() == before.keys()
    plan = text_of(tool(node, "recover-panic", code=2))
    assert all(key in plan for key in keys), plan
    arm([node])
    node.start()
    node.wait_healthy()
    assert node.call("GET", UNSAVABLE) == b"3 items"
    crash_in_snapshot(node)
    node.stop()

    tool(node, "recover-panic", "--yes")
    node.start()
    node.wait_healthy()
    left = node.pipeline(("KEYS", "*"), ("SELECT", 2), ("KEYS", "*"))
    assert left == [[b"config:region"], "OK", [b"config:tier"]]
    node.save()
    eventually(lambda: status([node]), "healthy")


@ROLES
def test_comparisons_are_postponed_until_the_key_is_deleted(new_cluster, role):
    cluster = new_cluster(3)
    node, other, _ = cluster.nodes
    arm([node])
    cluster.start().nodes[role].lead()
    node.call("SET", UNHASHABLE, "3 items")
    with suppress(ReplyError):
        other.call("RAFT", "COMPARE")
    restart_after_panic(node)
    cluster.nodes[role].lead()
    assert CUSTOMER not in panic_records(node)
    (found,) = eventually(lambda: status([node]), "degraded", "task_panicked")["problems"]
    assert found["node"] == node.id and "compar" in found["message"]
    assert "--replay" in found["action"]
    node.stop()
    assert UNHASHABLE in report(node).read_text()
    node.start()
    cluster.wait_ready()

    def compare(expected):
        before = other.info()["raft_compare_index"]
        other.call("RAFT", "COMPARE")
        wait_for("a new comparison", lambda: other.info()["raft_compare_index"] > before)
        wait_for("its result", lambda: other.info()["raft_compare_equal"] == expected)

    compare("2,3")
    node.save()
    assert node.call("DEL", UNHASHABLE) == 1
    assert node.call("RAFT", "RETRY") == 1
    compare("1,2,3")
    eventually(lambda: status([node]), "healthy")


def test_compaction_is_postponed(new_node):
    node = restart_armed(new_node(LONG_REQUESTS))
    node.call("SET", "panic:compact:", 1)
    sessions = [f"session:{number}" for number in range(30_000)]
    for part in range(10):
        node.call("MSET", *(it for key in sessions[part::10] for it in (key, "x" * 500)))
    with suppress(ConnectionError):
        node.call("DEL", *(key for number, key in enumerate(sessions) if number % 7))
    restart_after_panic(node)
    assert "compacting" in problem([node], "task_panicked")["message"]
    assert node.call("DEL", "panic:compact:") == 1
    assert node.call("RAFT", "RETRY") == 1
    eventually(lambda: status([node]), "healthy")


def test_recovery_prints_the_command_that_brings_a_learner_back(new_cluster):
    cluster = new_cluster(1).start()
    node, learner = cluster.nodes[0], Node(cluster, 2)
    learner.start("--join", node.peer_address)
    node.allow_growth(learner)
    node.call("RAFT", "ADD", learner.id, learner.peer_address, learner.address, "LEARNER")
    learner.wait_healthy()
    node.call("SET", UNSAVABLE, "3 items")
    learner.stop()
    node.stop()
    advice = tool(node, "recover-panic", "--without-node", learner.id, "--yes").stdout.decode()
    learner.data.rename(learner.data.with_suffix(".old"))
    cluster.start()
    learner.start("--join", node.peer_address)
    follow({"action": advice}, "LEARNER")
    learner.wait_healthy()
    assert len(node.voters()) == 1

"""Panics while a node or a tool loads a snapshot."""

import pytest
from harness import SMALL_LOG, wait_for
from panicking import (
    VARIABLE,
    arm,
    files,
    log_end,
    panic_records,
    rejoin,
    report,
    supervised,
    tool,
    wait_halted,
)
from transfer import execute, text_of
from verdicts import eventually, follow, problem, status

VALUE = "panic:load:3 items"
KEYS = ["cart:maria", "profile:maria", "queue:emails", "lock:invoices"]
HOUR_MS = 3_600_000


def write_keys(node):
    """A string with a deadline, a hash with one for a field, a list with pages, and a leased key."""
    cart, profile, queue, lock = KEYS
    node.call("SET", "config:region", "eu-west-1")
    node.call("SET", cart, VALUE, "PX", HOUR_MS)
    node.call("HSET", profile, "note", VALUE)
    node.call("HPEXPIRE", profile, HOUR_MS, "FIELDS", 1, "note")
    node.call("RPUSH", queue, *[*["x" * 100] * 200, VALUE] * 2)
    node.call("SET", lock, VALUE, "LEASE", node.call("LEASE", "GRANT", HOUR_MS))


def halt(nodes):
    with supervised(nodes):
        wait_halted(nodes)


def assert_names_the_keys(result):
    assert [key for key in KEYS if key in text_of(result)] == KEYS, text_of(result)


def assert_dropped(node):
    assert node.call("EXISTS", *KEYS) == 0
    assert node.call("GET", "config:region") == b"eu-west-1"


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_node_halts_and_the_advice_brings_it_back(new_cluster, role, tmp_path, monkeypatch):
    cluster = new_cluster(3, SMALL_LOG)
    arm(cluster.nodes)
    node, *others = cluster.start().nodes
    cluster.nodes[role].lead()
    write_keys(node)
    node.call("SET", "cart:emptied", VALUE)
    node.fill(400)
    node.save()
    node.kill()
    halt([node])
    assert "maria" not in panic_records(node)
    (found,) = eventually(lambda: status(others), "degraded", "member_halted")["problems"]
    assert "loading a snapshot" in found["message"]

    # The halted node's snapshot shows neither of these changes.
    others[0].call("MSET", "cart:later", VALUE, "cart:emptied", "0 items")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(VARIABLE, "1")
    follow(found, "check.rkv")
    (restore,) = (it for it in found["action"].split("`") if it.startswith("raftkvd"))
    listed = execute(*restore.split(), code=2)
    assert_names_the_keys(listed)
    assert "cart:later" in text_of(listed) and "cart:emptied" not in text_of(listed)
    others[0].call("DEL", *KEYS, "cart:later")
    for other in others:
        assert_dropped(other)
        wait_for("the pages", lambda it=other: it.info()["lazyfree_pending_objects"] == 0)
        other.save()
    node.stop()
    node.data.rename(node.data.with_suffix(".old"))
    node.start()
    problem(others, "member_recovering")
    follow(found, f"RAFT ADD {node.id}")
    eventually(lambda: status(others), "healthy")
    cluster.kill()
    assert_dropped(cluster.start().nodes[0])


def test_recovery_drops_the_keys_if_no_node_can_load(new_cluster):
    cluster = new_cluster(3)
    arm(cluster.nodes)
    node = cluster.start().nodes[0]
    write_keys(node)
    for each in cluster.nodes:
        each.call("DBSIZE")
        each.save()
    node.call("INCR", "orders")
    node.call("SET", "cart:later", VALUE)
    cluster.kill()
    halt(cluster.nodes)
    assert "recover-panic" in problem([node], "member_halted")["action"]
    cluster.kill()
    reports = {it: report(it) for it in cluster.nodes}
    best = max(reports, key=lambda it: log_end(reports[it]))
    before = files(best)
    assert_names_the_keys(tool(best, "recover-panic", *reports.values(), code=2))
    assert files(best) == before
    assert "cart:later" in text_of(tool(best, "recover-panic", *reports.values(), "--yes"))
    rejoin(cluster, best)
    assert_dropped(node)
    assert node.call("INCR", "orders") == 2


@pytest.mark.parametrize("kind", ["file", "snapshot", "log"])
def test_restore_drops_the_keys(node, backup, new_cluster, tmp_path, kind):
    if kind == "log":
        backup.start(node)
    write_keys(node)
    if kind == "snapshot":
        backup.start(node)
    if kind == "file":
        node.back_up(path := tmp_path / "nightly.rkv")
    else:
        backup.stop(node)
        path = backup.path
    cluster = new_cluster(1)
    (target,) = cluster.nodes
    assert_names_the_keys(tool(target, "snapshot", "restore", path, "--drop-panicking", "--yes"))
    arm([target])
    assert_dropped(cluster.start().nodes[0])


@pytest.mark.parametrize("task", ["load", "expire"])
def test_plain_restore_of_such_a_file_halts_and_can_be_recovered(node, new_cluster, tmp_path, task):
    """A plain restore copies the file without loading it, so it cannot find these panics."""
    key = f"panic:{task}:cart"
    node.call("SET", "config:region", "eu-west-1")
    # A key that is to expire must outlast the backup, and not the wait for the halt.
    node.call("SET", key, key, "PX", 15_000 if task == "expire" else HOUR_MS)
    node.back_up(path := tmp_path / "nightly.rkv")
    cluster = new_cluster(1)
    (target,) = cluster.nodes
    tool(target, "snapshot", "restore", path)
    arm([target])
    target.start()
    halt([target])
    assert "recover-panic" in problem([target], "member_halted")["action"]
    target.stop()
    assert key in text_of(tool(target, "recover-panic", "--yes"))
    assert cluster.start().nodes[0].call("KEYS", "*") == [b"config:region"]


def test_recovery_changes_nothing_if_dropping_does_not_help(node):
    node.call("SET", "panic:restore:cart", "3 items")
    node.save()
    node.stop()
    before = files(node)
    assert "another binary" in text_of(tool(node, "recover-panic", "--yes", code=1))
    assert files(node) == before

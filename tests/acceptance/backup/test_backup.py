"""Continuous backup with `rkv-cli backup`, and restores to a point in time."""

import json
import shutil
import time
from datetime import UTC, datetime

import pytest
from backups import counting, metric, now
from harness import (
    LONG_REQUESTS,
    MIB,
    SMALL_LOG,
    STOPWATCH,
    TIMEOUT_S,
    ReplyError,
    paused,
    wait_for,
)
from keyspace import FUTURE_MS, LIBRARY, populate, replace_leader, run, select
from transfer import assert_equal, cli, execute, slowly, writing


def revision(node):
    return node.info()["raft_revision"]


def test_flushall_is_undone_under_load(backup, node):
    populate(node)
    with writing(node, lambda number: [["RPUSH", "numbers", number]]) as load:
        backup.start(node)
        load.advance()
        acknowledged = load.acknowledged
        node.call("FLUSHALL")
        load.advance()
    first_after = int(node.call("LINDEX", "numbers", 0))
    backup.stop(node)
    (flush,) = backup.describe()["flushes"]
    assert f"--before-revision {flush['revision']}" in backup.inspect()
    restored = backup.restore("--before-revision", flush["revision"])
    assert first_after > acknowledged
    assert list(map(int, restored.call("LRANGE", "numbers", 0, -1))) == list(range(1, first_after))
    assert select(restored, 15).call("LLEN", "list") == 260
    assert restored.call("SET", "new", 1, "REV") > revision(node)


def test_restores_the_latest_state_while_the_backup_runs(backup, node):
    backup.start(node)
    populate(node)
    run(
        node,
        ["FUNCTION", "LOAD", LIBRARY.format("a")],
        ["HPEXPIREAT", "hash", FUTURE_MS, "FIELDS", 1, 1],
        ["EVAL", "redis.call('SET', 'popped', redis.call('SPOP', 'set'))", 0],
        ["SET", "last", "the last value"],
    )
    wait_for("the log", lambda: any(b"the last" in it.read_bytes() for it in backup.files("log-*")))
    assert_equal(node, backup.restore())
    assert "another backup" in cli(node, "backup", backup.path, code=1)


def test_until(backup, node):
    backup.start(node)
    node.call("SET", "key", "before")
    moment = now()
    node.call("SET", "key", "after")
    backup.stop(node)
    assert backup.restore("--until", moment).call("GET", "key") == b"before"
    assert "before the oldest" in backup.refusal("--until", "2001-01-01T00:00:00Z")
    assert "after the backup's end" in backup.refusal("--until", "2999-01-01 00:00:00")
    assert "after the backup's end" in backup.refusal("--before-revision", revision(node) + 2)
    assert "before the oldest" in backup.refusal("--before-revision", 0)
    backup.refusal("--until", "yesterday", code=2)
    backup.refusal("--until", moment, "--before-revision", 1, code=2)
    backup.refusal("--until", moment, source=backup.files("*.rkv")[0], code=2)


@pytest.mark.slow
def test_until_a_time_after_the_last_write(backup, node):
    backup.start(node)
    node.call("SET", "key", 1)
    moment = now()

    def has_passed():
        (span,) = backup.describe()["restorable"]
        return datetime.fromisoformat(span["to"]) > datetime.fromisoformat(moment)

    # The only further entries are the backup's reports of its age, one in 30 s.
    wait_for("a later entry", slowly(has_passed), 30 + TIMEOUT_S)
    backup.tool.stop()
    assert backup.restore("--until", moment).call("GET", "key") == b"1"


TRANSACTIONS = {
    "MULTI": [["MULTI"], ["INCR", "a"], ["FLUSHDB"], ["INCR", "b"], ["EXEC"]],
    "TXN": [["TXN", "THEN", "2", "INCR", "a", "THEN", "1", "FLUSHDB", "THEN", "2", "INCR", "b"]],
    "script": [
        ["EVAL", "redis.call('INCR', 'a') redis.call('FLUSHDB') redis.call('INCR', 'b')", 0]
    ],
}


@pytest.mark.parametrize(
    "kind",
    [it if it == "MULTI" else pytest.param(it, marks=pytest.mark.slow) for it in TRANSACTIONS],
)
def test_transaction_is_not_split(backup, node, kind):
    backup.start(node)
    node.call("MSET", "a", 0, "b", 0)
    before = revision(node)
    run(node, ["SET", "earlier", 1], *TRANSACTIONS[kind])
    after = revision(node)
    backup.stop(node)
    (flush,) = backup.describe()["flushes"]
    assert (flush["revision"], flush["database"]) == (before + 2, 0)
    for point in {before + 2, after}:
        restored = backup.restore("--before-revision", point)
        assert restored.call("MGET", "earlier", "a", "b") == [b"1", b"0", b"0"]
    restored = backup.restore("--before-revision", after + 1)
    assert restored.call("MGET", "earlier", "a", "b", "mark") == [None, None, b"1", None]


@pytest.mark.slow
def test_lists_recent_flushes(backup, node):
    backup.start(node)
    run(node, ["SET", "a", 1], ["FLUSHALL"], ["SELECT", 3], ["SET", "a", 1], ["FLUSHDB", "ASYNC"])
    run(node, ["SET", "a", 1], ["MULTI"], ["FLUSHALL"], ["DISCARD"], ["SET", "FLUSHALL", 1])
    now()
    backup.stop(node)
    assert [flush["database"] for flush in backup.describe()["flushes"]] == [None, 3]
    assert "FLUSHDB 3" in backup.inspect()
    assert backup.describe("--last", "50ms")["flushes"] == []


@pytest.mark.slow
def test_follows_leader_changes(backup, new_cluster):
    cluster = new_cluster(3).start()
    leader, gateway, _ = cluster.leader_first()
    backup.start(leader)
    leader.fill(100)
    leader.kill()
    gateway.wait_healthy()
    populate(gateway)
    wait_for("another node", lambda: backup.tool.output.count("reading from") > 1)
    leader.start()
    cluster.wait_ready()
    replace_leader(cluster, gateway)
    backup.stop(gateway)
    assert "GAP" not in backup.tool.output + backup.inspect()
    assert_equal(gateway, backup.restore())


@pytest.mark.slow
def test_continues_after_a_crash_that_tears_the_log(backup, node):
    backup.start(node)
    node.fill(50)
    (log,) = wait_for(
        "a log", lambda: [it for it in backup.files("log-*") if it.stat().st_size > 9]
    )
    backup.tool.kill()
    log.write_bytes(log.read_bytes()[:-3])
    node.call("INCR", "while stopped")
    backup.start(node)
    backup.stop(node)
    assert len(backup.describe()["restorable"]) == 1
    assert_equal(node, backup.restore())


@pytest.mark.slow
def test_stalled_backup_holds_up_nothing_and_reports_its_gap(backup, new_cluster):
    (node,) = new_cluster(1, SMALL_LOG | LONG_REQUESTS).start().nodes
    backup.start(node)
    node.call("SET", "key", "before")
    before = now()
    backup.stop(node)
    backup.start(node)
    backup.tool.expect("reading from")
    with paused([backup.tool]):
        node.fill(100)
        missing = now()
        for _ in range(10):
            node.fill(4, b"v" * MIB)
            node.save()
        node.call("DEL", *(f"key:{number:06}" for number in range(4)))
    backup.tool.expect("GAP")
    backup.tool.expect("saved")
    backup.stop(node)
    assert "GAP" in backup.inspect(code=1)
    assert len(backup.describe(code=1)["restorable"]) == 2
    assert "gap" in backup.refusal("--until", missing)
    assert backup.restore("--until", before).call("KEYS", "*") == [b"key"]
    assert_equal(node, backup.restore())


def test_missing_or_corrupt_log_file_is_reported(backup, node):
    backup.start(node, "--seal-every", "50ms")
    with counting(node):
        wait_for("three log files", lambda: len(backup.files("*.rkvlog")) >= 3)
    backup.stop(node)
    log = backup.files("*.rkvlog")[1]
    data = log.read_bytes()
    log.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    assert log.name in backup.refusal()
    log.unlink()
    assert "GAP" in backup.inspect(code=1)
    assert "gap" in backup.refusal().lower()


@pytest.mark.slow
@pytest.mark.measures
def test_retention_keeps_the_period_and_files_never_change(backup, node):
    seen = {}

    def is_pruned():
        # `wait_for` tries again if a file is deleted before it is read.
        for file in backup.files("*.rkv*"):
            data = file.read_bytes()
            assert seen.setdefault(file, data) == data, f"{file.name} has changed"
        return sum(not file.exists() for file in seen if file.suffix == ".rkv") >= 3

    backup.start(node, "--keep", "2s", "--snapshot-every", "300ms", "--seal-every", "100ms")
    with counting(node):
        wait_for("old snapshots to be deleted", is_pruned)
    backup.stop(node)
    stopped = datetime.now(UTC)
    assert any(not file.exists() for file in seen if file.suffix == ".rkvlog")
    (span,) = backup.describe()["restorable"]
    start, end = (datetime.fromisoformat(span[it]) for it in ("from", "to"))
    assert (stopped - start).total_seconds() >= 1.9
    assert not STOPWATCH or 1.9 <= (end - start).total_seconds() < 5
    assert backup.restore("--until", span["from"]).call("EXISTS", "counter") == 1
    copy = backup.owner.root / "copy"
    shutil.copytree(backup.path, copy, ignore=shutil.ignore_patterns("*.tmp"))
    assert_equal(node, backup.restore(source=copy))


@pytest.mark.slow
def test_restored_cluster_gets_its_own_lineage_and_higher_revisions(backup, node):
    backup.start(node)
    node.call("SET", "key", "old")
    backup.stop(node)
    node.fill(5000, b"")
    restored = backup.restore()
    assert restored.call("SET", "key", "new", "REV") > revision(node)
    backup.start(restored)
    backup.tool.expect("saved")
    backup.stop(restored)
    old, new = (it["directory"] for it in json.loads(backup.inspect("--json"))["lineages"])
    assert "several lineages" in backup.refusal()
    assert backup.restore(source=new).call("GET", "key") == b"new"
    again = backup.restore(source=old)
    assert again.call("GET", "key") == b"old"
    assert again.call("SET", "key", "newer", "REV") > revision(restored)


@pytest.mark.slow
def test_watch_does_not_resume_across_a_restore(backup, node):
    backup.start(node)
    saved = node.call("SET", "config:mode", "saved", "REV")
    backup.stop(node)
    lost = node.call("SET", "config:mode", "lost", "REV")
    restored = backup.restore()
    assert restored.call("KRANGE", "config:", "config;")[0] > lost
    for listed_at in (saved, lost):
        with pytest.raises(ReplyError, match="COMPACTED"):
            restored.call("KWATCH", "config:", "FROM", listed_at)


def test_age_is_a_metric(backup, node):
    def ages():
        return metric(node, "age_seconds")

    assert ages() == []
    started = time.monotonic()
    backup.start(node)
    (age,) = wait_for("the metric", slowly(ages))
    assert 0 <= age < time.monotonic() - started + 1
    backup.tool.stop()
    wait_for("the age to grow", slowly(lambda: ages()[0] > age + 1))
    node.call("RAFT", "BACKEDUP", 0)
    assert ages() == []


def test_restore_from_standard_input(backup, node):
    populate(node)
    data = execute("rkv-cli", "-c", node.address, "snapshot", "save", "-").stdout
    assert_equal(node, backup.restore(source="-", stdin=data))
    for invalid in (b"", data[:-1]):
        assert "standard input" in backup.refusal(source="-", stdin=invalid)
    backup.path.mkdir()
    assert "no snapshot" in backup.refusal()


@pytest.mark.slow
def test_retention_keeps_only_one_snapshot_from_before_the_period(backup, node):
    backup.start(node, "--snapshot-every", "300ms", "--seal-every", "100ms")
    with counting(node):
        backup.tool.wait_until("three snapshots", lambda: len(backup.files("*.rkv")) >= 3)
    backup.stop(node)
    newest = backup.files("*.rkv")[-1]
    backup.start(node, "--keep", "1ms")
    backup.tool.wait_until("retention", lambda: backup.files("*.rkv") == [newest])
    backup.stop(node)
    assert_equal(node, backup.restore())

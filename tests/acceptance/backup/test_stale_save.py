"""`snapshot save --stale` reports the log entries that its file lacks, and how to get them."""

import re

import pytest
from faults import lost_quorum
from harness import encode, wait_for
from keyspace import dump
from panicking import arm, supervised, wait_halted
from transfer import cli, execute

ADVICE = "raftkvd recover-quorum"
ORDERS = 20


@pytest.mark.parametrize(
    ("role", "has_snapshot"),
    [(0, True), (1, True), pytest.param(0, False, marks=pytest.mark.slow)],
    ids=["leader", "follower", "no snapshot"],
)
def test_advice_for_a_restarted_survivor_recovers_all_keys(new_cluster, has_snapshot, role):
    cluster = new_cluster(3)
    # `Cluster.start` may take snapshots.
    for node in cluster.nodes:
        node.start()
    cluster.wait_ready()
    survivor, file = cluster.leader_first()[role], cluster.root / "survivor.rkv"
    survivor.call("SET", "config:region", "eu-west-1")
    if has_snapshot:
        survivor.save()
    for number in range(ORDERS):
        survivor.call("SET", f"order:{number}", "paid")
    expected = dump(survivor)
    # A node can apply an entry before its own disk has it, and a clean stop waits for the disk.
    for node in cluster.nodes:
        if node is not survivor:
            node.kill()
    survivor.stop()
    # Without this record, it does not know which entries are committed.
    (survivor.data / "synced").unlink()
    survivor.start()
    wait_for("the restart", lambda: survivor.info()["loading"] == 0)

    output = cli(survivor, "snapshot", "save", file, "--stale", code=1)
    assert ADVICE in output
    assert file.exists() == has_snapshot
    if has_snapshot:
        info = survivor.info()
        lacking = int(re.search(r"the file lacks (\d+) entries", output)[1])
        assert ORDERS <= lacking == info["raft_last_log_index"] - info["raft_snapshot_index"]

    survivor.stop()
    execute(*ADVICE.split(), "-c", survivor.write_config(), "--yes-i-lost-the-majority-for-good")
    survivor.start()
    survivor.wait_healthy()
    assert dump(survivor) == expected


def test_file_that_lacks_entries_is_written_but_never_passes_as_complete(backup, new_cluster, node):
    survivor, *others = new_cluster(3).start().leader_first()
    survivor.call("SET", "config:region", "eu-west-1")
    survivor.back_up(older := backup.owner.root / "older.rkv")
    survivor.call("SET", "order:1", "paid")
    for other in others:
        other.kill()
    survivor.stop()
    (survivor.data / "synced").unlink()
    survivor.start()
    wait_for("the restart", lambda: survivor.info()["loading"] == 0)

    complete = older.read_bytes()
    for path in (backup.path, older):
        cli(survivor, "snapshot", "save", path, "--stale", "--force", code=1)
    assert older.read_bytes() == complete
    piped = execute("rkv-cli", "-c", survivor.address, "snapshot", "save", "-", "--stale", code=1)
    backup.inspect(code=1)
    assert "--allow-incomplete" in backup.refusal()
    assert "--allow-incomplete" in backup.refusal(source="-", stdin=piped.stdout)
    assert "--allow-incomplete" in cli(node, "import", backup.path, code=1)
    assert node.call("DBSIZE") == 0
    cli(node, "import", backup.path, "--allow-incomplete")
    for copy in (node, backup.restore("--allow-incomplete")):
        assert copy.call("KEYS", "*") == [b"config:region"]


def test_file_with_the_whole_log_gets_no_advice(new_cluster):
    cluster = new_cluster(3).start()
    survivor = cluster.leader_first()[0]
    survivor.call("SET", "config:region", "eu-west-1")
    outputs = [cli(survivor, "snapshot", "save", cluster.root / "healthy.rkv", "--stale")]
    with lost_quorum(cluster, survivor):
        outputs.append(cli(survivor, "snapshot", "save", cluster.root / "alone.rkv", "--stale"))
    for output in outputs:
        assert "lacks" not in output and ADVICE not in output


def test_restarted_survivor_saves_all_that_it_knows_to_be_committed(new_cluster):
    cluster = new_cluster(3).start()
    survivor, *others = cluster.leader_first()
    survivor.call("SET", "config:region", "eu-west-1")
    for node in others:
        node.kill()
    survivor.stop()
    survivor.start()
    wait_for("the key", lambda: "keys=1" in str(survivor.call("INFO", "keyspace")))
    cli(survivor, "snapshot", "save", cluster.root / "survivor.rkv", "--stale")
    assert b"eu-west-1" in (cluster.root / "survivor.rkv").read_bytes()


def test_halted_node_is_not_advised_to_recover_the_quorum(node):
    arm([node])
    node.stop()
    node.start()
    node.wait_healthy()
    node.call("SET", "config:region", "eu-west-1")
    with supervised([node]):
        node.connect().sendall(encode(["SET", "panic:apply:report", "draft"]))
        wait_halted([node])
    output = cli(node, "snapshot", "save", node.log.with_suffix(".rkv"), "--stale", code=1)
    assert "the file lacks" in output
    assert "recover-panic" in output and ADVICE not in output

"""A node whose files are deleted stops counting towards a majority, and keeps its memory."""

import shlex
import shutil
import time
from pathlib import Path

import pytest
from harness import (
    KIB,
    SMALL_LOG,
    TIMEOUT_S,
    ReplyError,
    paused,
    wait_for,
    wait_for_log,
)
from keyspace import dump
from verdicts import cli, eventually, status

pytestmark = pytest.mark.disk

NOTICED = "was deleted, moved or replaced"
# A node checks its files in the first turn that begins this long after the last check.
CHECK_S = 0.5


def remove(directory, pattern):
    for path in directory.glob(pattern):
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def replace_with_copy(data):
    shutil.copytree(data.rename(data.with_suffix(".old")), data)


def unpack_copy(data):
    """As tar and rsync do, this keeps the directories and replaces each file."""
    for path in [path for path in data.glob("**/*") if path.is_file()]:
        shutil.copy(path, data / "copy").replace(path)


LOSSES = {
    "directory": shutil.rmtree,
    "contents": lambda data: remove(data, "*"),
    "moved": lambda data: data.rename(data.with_suffix(".old")),
    "copy": replace_with_copy,
    "unpacked": unpack_copy,
    "newest snapshot": lambda data: max(data.glob("snap/*.snap")).unlink(),
    "snapshot directory": lambda data: remove(data, "snap"),
    "meta": lambda data: remove(data, "meta"),
    "log": lambda data: remove(data, "log/*"),
    "snapshots": lambda data: remove(data, "snap/*"),
}


def printed_command(problem):
    return shlex.split(problem["action"].split("`")[1])[1:]


def send_until_refused(node, is_idle):
    """Returns the number of acknowledged increments, or None after a refusal."""
    start, index = time.monotonic(), node.info()["raft_commit_index"]
    count, is_last = 0, False
    with node.connect() as client:
        while not is_last:
            elapsed_s = time.monotonic() - start
            assert elapsed_s < TIMEOUT_S, "the node neither refused a write nor took a snapshot"
            # The last command follows several checks, and a snapshot that replaces the lost files.
            is_last = elapsed_s > 3 * CHECK_S and (
                is_idle or node.info()["raft_snapshot_index"] > index + 10
            )
            # These writes make the node create segments and snapshots.
            writes = [["SET", "load", b"v" * 64 * KIB], ["INCR", "load:count"]]
            *_, reply = client.pipeline(*[["GET", "load"]] if is_idle else writes)
            if isinstance(reply, ReplyError):
                assert reply.code in ("LOADING", "INDOUBT")
                return None
            count += not is_idle
    return count


def has_busy_thread(node):
    threads = Path(f"/proc/{node.process.pid}/task").glob("*/status")
    return any("State:\tS" not in status.read_text() for status in threads)


@pytest.mark.slow
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "writing"])
def test_last_copy_refuses_writes_and_can_be_saved(new_cluster, monkeypatch, loss, is_idle):
    # The disk may be busy, but the write that is in flight at the loss waits for this timeout.
    cluster = new_cluster(1, SMALL_LOG | {"client.request_timeout_ms": 5000}).start()
    (node,) = cluster.nodes
    node.fill(300, b"v" * 10 * KIB)
    node.save()
    expected = dump(node)
    # The node has checked its files since it last changed them.
    time.sleep(2 * CHECK_S)
    node.call("DBSIZE")
    with paused([node]):
        LOSSES[loss](node.data)
    if (count := send_until_refused(node, is_idle)) is not None:
        # A new snapshot has replaced the files before the node missed them.
        assert not is_idle and loss in ("log", "snapshots", "newest snapshot", "unpacked")
        node.kill()
        node.start()
        node.wait_healthy()
        assert node.call("GET", "load:count") == b"%d" % count
        node.call("DEL", "load", "load:count")
        assert dump(node) == expected
        return
    wait_for_log(node.log, NOTICED)
    wait_for("the end of the file operations in flight", lambda: not has_busy_thread(node))
    files = set(node.data.glob("**/*"))

    found = eventually(lambda: status([node]), "unavailable", "no_quorum", "member_lost_files")
    with pytest.raises(ReplyError, match="deleted"):
        node.call("SAVE")
    monkeypatch.chdir(cluster.root)
    saved = cli(*printed_command(found["problems"][1]))
    # A write that was in flight at the loss may be in the log, and is never applied.
    info = node.info()
    is_incomplete = info["raft_last_log_index"] > info["raft_applied_index"]
    assert not (is_idle and is_incomplete)
    assert (saved.returncode, "INCOMPLETE" in saved.stderr) == (is_incomplete, is_incomplete), saved
    # That tool needs the files, and stopping the node for it would lose the last copy.
    assert "recover-quorum" not in saved.stdout + saved.stderr
    node.process.terminate()
    assert node.process.wait(TIMEOUT_S) == 1
    assert set(node.data.glob("**/*")) == files
    restored = new_cluster(1)
    flags = ["--allow-incomplete"] if is_incomplete else []
    restored.nodes[0].restore(cluster.root / "node1.rkv", *flags)
    (copy,) = restored.start().nodes
    copy.call("DEL", "load", "load:count")
    assert dump(copy) == expected


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_others_continue_without_it_and_admit_it_again(new_cluster, role):
    nodes = new_cluster(3).start().leader_first()
    node = nodes.pop(role)
    node.call("SET", "cart", 1)
    with paused([node]):
        shutil.rmtree(node.data)
    wait_for_log(node.log, NOTICED)
    found = eventually(lambda: status(nodes), "degraded", "member_lost_files")
    assert nodes[0].call("INCR", "cart") == 2
    with paused(nodes[1:]), pytest.raises(ReplyError, match="LOADING|INDOUBT"):
        nodes[0].call("SET", "order", 1)
    node.kill()
    node.start()
    eventually(lambda: status(nodes), "degraded", "member_recovering")
    # The leader refuses until it has met the new directory.
    wait_for("the admission", lambda: cli(*printed_command(found["problems"][0])).returncode == 0)
    eventually(lambda: status(nodes), "healthy")
    assert node.call("GET", "cart") == b"2"


def test_files_that_a_restart_does_not_need_may_go(node):
    for _ in range(2):
        node.call("INCR", "orders")
        node.save()
    wait_for("two snapshots", lambda: len(list(node.data.glob("snap/*"))) == 2)
    min(node.data.glob("snap/*")).unlink()
    (node.data / "LOCK").unlink()
    time.sleep(3 * CHECK_S)
    assert node.call("INCR", "orders") == 3
    node.save()
    node.kill()
    node.start()
    node.wait_healthy()
    assert node.call("GET", "orders") == b"3"


def test_node_survives_a_file_that_it_misses_only_when_it_uses_it(node):
    node.call("SET", "cart", 1)
    shutil.rmtree(node.data / "snap")
    node.call("BGSAVE")
    wait_for_log(node.log, NOTICED)
    node.run("rkv-cli", "-c", node.address, "snapshot", "save", node.data / "a.rkv", "--stale")
    assert (node.data / "a.rkv").exists()

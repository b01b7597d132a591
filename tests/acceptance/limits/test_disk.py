"""Small and full disks, corruption of the last write, and copies of a data directory."""

import os
import re
import subprocess

import pytest
import requests
from faults import leave_free, stalled_disk
from harness import (
    BIN,
    KIB,
    LONG_REQUESTS,
    MIB,
    TIMEOUT_S,
    ReplyError,
    encode,
    wait_for,
)
from verdicts import eventually, outline, status

pytestmark = pytest.mark.disk

SEGMENTS_OF_1_MIB = LONG_REQUESTS | {"storage.segment_bytes": MIB}
# 256 keys with this value take 1 MiB.
VALUE = b"v" * 4000


@pytest.fixture
def node(new_node):
    """Other tests can keep the disk busy."""
    return new_node(LONG_REQUESTS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "size", "passes"), [(100_000, KIB, 15), (1000, 100 * KIB, 15), (10_000, KIB, 60)]
)
@pytest.mark.sample(every=3)
def test_four_times_the_data_plus_256_mib_is_enough(node_on_disk, keys, size, passes):
    node = node_on_disk(4 * keys * size + 256 * MIB)
    for number in range(passes):
        node.fill(keys, bytes([number]) * size)
    node.kill()
    node.start()
    node.wait_healthy()
    assert node.call("DBSIZE") == keys


@pytest.mark.parametrize("has_overlay", [False, True], ids=["btrfs", "overlay on btrfs"])
def test_log_is_not_copied_on_write(new_cluster, cleanup, tmp_path, has_overlay):
    """A copy needs new space, so a full disk would fail a write into a reserved segment."""

    def mount(*arguments):
        arguments[-1].mkdir()
        if subprocess.call(["mount", *arguments]) != 0:
            pytest.skip("needs the privilege to mount btrfs")
        cleanup.callback(subprocess.check_call, ["umount", "--lazy", arguments[-1]])
        return arguments[-1]

    (image := tmp_path / "image").touch()
    os.truncate(image, 512 * MIB)
    subprocess.check_call(["mkfs.btrfs", "-q", image])
    visible = stored = mount("-o", "loop", image, tmp_path / "disk")
    if has_overlay:
        layers = {name: stored / name for name in ("lowerdir", "upperdir", "workdir")}
        for path in layers.values():
            path.mkdir()
        options = ",".join(f"{name}={path}" for name, path in layers.items())
        visible = mount("-t", "overlay", "-o", options, "overlay", tmp_path / "merged")
        stored = layers["upperdir"]
    cluster = new_cluster(1, SEGMENTS_OF_1_MIB)
    cluster.nodes[0].data = visible / "data"
    node = cluster.start().nodes[0]
    node.stop()
    listing = subprocess.check_output(["lsattr", stored / "data/log"], text=True).splitlines()
    assert listing and all("C" in line.split()[0] for line in listing), listing


def test_disk_of_the_recommended_size_is_healthy_throughout_snapshot_cycles(node_on_disk):
    node = node_on_disk((4 * 16 + 4) * MIB, SEGMENTS_OF_1_MIB)
    node.fill(16 * 256, VALUE)
    for _ in range(40):
        node.fill(4 * 256, VALUE)
        assert outline(status([node], "--timeout", 25)) == ["healthy"]


@pytest.mark.parametrize("previous", ["as large", "empty", "replaced after the disk has filled"])
def test_space_of_the_previous_snapshot_is_never_reported_as_missing(node_on_disk, previous):
    """The next snapshot fits only once the node has deleted the previous one and its log."""
    node = node_on_disk(200 * MIB, SEGMENTS_OF_1_MIB | {"storage.snapshot_log_bytes": 1024 * MIB})

    def wait_until_free(lowest_mib, highest_mib):
        def is_reported():
            text = requests.get(f"{node.url}/metrics", timeout=TIMEOUT_S).text
            sizes = dict(re.findall(r"\nraftkv_disk_(free|needed)_bytes (\d+)", text))
            assert int(sizes["free"]) >= int(sizes["needed"])
            return lowest_mib * MIB <= int(sizes["free"]) <= highest_mib * MIB

        wait_for(f"a report of {lowest_mib} to {highest_mib} MiB", is_reported)

    node.fill(1 if previous == "empty" else 16 * 256, VALUE)
    node.save()
    for _ in range(2):
        node.fill(16 * 256, VALUE)
    if previous == "replaced after the disk has filled":
        leave_free(node, 30 * MIB)
        wait_until_free(0, 31)
        node.save()
    else:
        node.save()
        leave_free(node, 8 * MIB)
    wait_until_free(32, 80)


def test_data_that_outgrows_the_disk_is_reported_while_writes_still_succeed(node_on_disk):
    node = node_on_disk((3 * 32 + 4) * MIB, SEGMENTS_OF_1_MIB)
    node.fill(30 * 256, VALUE)
    eventually(lambda: status([node]), "healthy")
    node.fill(34 * 256, VALUE)
    eventually(lambda: status([node]), "degraded", "disk_low")
    for _ in range(20):
        node.fill(2 * 256, VALUE)
    node.save()
    eventually(lambda: status([node]), "degraded", "disk_low")
    node.call("FLUSHALL")
    eventually(lambda: status([node]), "healthy")


def test_unrelated_file_that_takes_the_needed_space_is_reported(node_on_disk):
    node = node_on_disk((4 * 16 + 4) * MIB, SEGMENTS_OF_1_MIB)
    node.fill(16 * 256, VALUE)
    other_file = leave_free(node, 24 * MIB)
    eventually(lambda: status([node]), "degraded", "disk_low")
    other_file.unlink()
    eventually(lambda: status([node]), "healthy")


def test_log_leaves_space_for_a_snapshot_that_began_with_ample_space(node_on_disk):
    # The usual pace would let the log grow by half of this threshold during the snapshot.
    node = node_on_disk(100 * MIB, SEGMENTS_OF_1_MIB | {"storage.snapshot_log_bytes": 1024 * MIB})
    node.fill(32 * 256, VALUE)
    node.call("BGSAVE")
    for _ in range(50):
        node.fill(20, b"v" * 100 * KIB)
    node.save()
    assert "the disk is full" not in node.log.read_text()


@pytest.mark.parametrize("restarts", [False, True])
def test_follower_that_is_full_of_log_catches_up_by_itself(small_disk, new_cluster, restarts):
    data = small_disk(200 * MIB)
    cluster = new_cluster(3, SEGMENTS_OF_1_MIB)
    leader, _, follower = cluster.nodes
    follower.data = data
    cluster.start()
    leader.lead()

    def has_caught_up():
        return follower.info()["raft_applied_index"] >= leader.info()["raft_applied_index"]

    for _ in range(4):
        leader.fill(8 * 256, VALUE)
    wait_for("the follower has the log", has_caught_up)
    if restarts:
        follower.stop()
    leave_free(follower, 256 * KIB)
    leader.fill(8 * 256, b"w" * 4000)
    if restarts:
        follower.start()
    wait_for("the follower has made space", has_caught_up)
    assert "removing the log" in follower.log.read_text()
    follower.kill()
    follower.start()
    follower.wait_healthy()
    assert follower.call("GET", "key:002047") == b"w" * 4000


def test_slow_backup_is_ended_before_the_log_takes_the_space_for_a_snapshot(node_on_disk):
    node = node_on_disk(112 * MIB, LONG_REQUESTS | {"storage.segment_bytes": 4 * MIB})
    value = b"v" * 10 * KIB
    node.fill(2000, value)
    command = [BIN / "rkv-cli", "-c", node.address, "--timeout", "120", "snapshot", "save", "-"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as save:
        for _ in range(75):
            save.stdout.read(128 * KIB)
            node.fill(200, value)
        _, errors = save.communicate(timeout=TIMEOUT_S)
    assert save.returncode == 1
    assert b"deleted its snapshot before the download ended" in errors
    assert "the disk is full" not in node.log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["FLUSHALL", "DEL", "free-space"])
@pytest.mark.sample(every=2)
def test_full_disk_clears_without_a_restart(node_on_disk, remedy):
    node, count, value = node_on_disk(717 * MIB), 10_000, b"v" * 10 * KIB
    if remedy == "free-space":
        other_file = leave_free(node, MIB)
    with pytest.raises(ReplyError, match="MISCONF"):
        # Overwrites leave snapshots and a long log. The larger values then cannot fit.
        for factor in [1] * 12 + [10]:
            node.fill(count, value * factor)

    if remedy == "FLUSHALL":
        node.call("FLUSHALL")
    elif remedy == "DEL":
        keys = node.call("KEYS", "*")
        for first in range(100, len(keys), 1000):
            node.call("DEL", *keys[first : first + 1000])
    else:
        other_file.unlink()
    wait_for("writes to resume", lambda: node.call("SET", "key", 1) and node.fill(count, value))
    for _ in range(12):
        node.fill(count, value)
    node.wait_healthy()


def flip_bit(node, number):
    for segment in node.data.rglob("*.wal"):
        with segment.open("r+b") as file:
            offset = file.read(MIB).find(b"urst-value-%03d" % number)
            if offset >= 0:
                offset -= 1
                byte = os.pread(file.fileno(), 1, offset)[0]
                os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)
                return
    pytest.fail("the value is not in the log")


def test_bit_flip_in_the_last_write_is_corruption(node):
    replies = node.pipeline(*(("SET", i, f"burst-value-{i:03}") for i in range(100)))
    assert replies == ["OK"] * 100
    node.kill()
    for number in (0, 50, 99):
        assert node.run("raftkvd", "verify", node.data) == 0
        flip_bit(node, number)
        assert node.run("raftkvd", "verify", node.data) == 1
        node.start()
        assert node.process.wait(TIMEOUT_S) == 1
        flip_bit(node, number)


@pytest.mark.parametrize("method", ["hard-link", "open-file"])
def test_copy_of_a_deleted_snapshot_is_intact_or_short(node, tmp_path, cleanup, method):
    node.fill(20_000)
    node.save()
    snapshot = max(node.data.rglob("*.snap"))
    original = snapshot.read_bytes()
    link = tmp_path / "link"
    if method == "hard-link":
        link.hardlink_to(snapshot)
    else:
        reader = cleanup.enter_context(snapshot.open("rb"))

    # Snapshots are deleted in order, so the first is finished when its successor is gone.
    node.call("FLUSHALL")
    node.save()
    successor = max(node.data.rglob("*.snap"))
    wait_for(
        "old snapshots to be deleted",
        lambda: node.call("INCR", "n") and node.call("SAVE") and not successor.exists(),
    )
    assert not snapshot.exists()
    if method == "hard-link":
        intact = link.read_bytes() == original
    else:
        intact = original.startswith(reader.read())
    assert intact, "the content of the copy changed"


@pytest.mark.parametrize("layout", ["linked-root", "sparse", "extra-files"])
def test_node_starts_from_a_rearranged_directory(node, tmp_path, layout):
    node.fill(100)
    node.save()
    node.fill(200)
    node.stop()
    subdirectories = [path for path in node.data.iterdir() if path.is_dir()]
    if layout == "sparse":
        subprocess.check_call(["cp", "-r", "--sparse=always", node.data, tmp_path / "copy"])
        node.data = tmp_path / "copy"
    elif layout == "extra-files":
        for path in (node.data, *subdirectories):
            (path / "lost+found").mkdir()
            (path / ".keep").touch()
    else:
        node.data.symlink_to(node.data.rename(tmp_path / "moved"))
    node.start()
    node.wait_healthy()
    assert node.call("DBSIZE") == 200
    node.fill(300)
    node.save()
    node.stop()
    assert node.run("raftkvd", "verify", node.data) == 0


@pytest.mark.parametrize("name", ["log", "snap"])
def test_linked_subdirectory_is_refused_with_advice(node, tmp_path, name):
    # Quarantine renames these directories, which would move the link instead of the data.
    node.stop()
    path = node.data / name
    path.symlink_to(path.rename(tmp_path / name))
    node.start()
    assert node.process.wait(TIMEOUT_S) == 1
    assert "link the whole data directory instead" in node.log.read_text()


@pytest.mark.parametrize("engine", ["auto", "thread"])
def test_node_answers_while_it_reserves_the_next_log_file(new_cluster, engine):
    (node,) = new_cluster(1, SEGMENTS_OF_1_MIB | {"storage.sync": engine}).start().nodes
    node.fill(10)
    client = node.connect()
    with stalled_disk(node, "fallocate"):
        client.sendall(encode(("SET", "report", b"v" * 2 * MIB)))
        wait_for("the next log file", lambda: list(node.data.glob("log/*.tmp")))
        assert node.call("PING") == "PONG"
    assert client.read() == "OK"


@pytest.mark.parametrize("engine", ["auto", "thread"])
def test_write_that_fits_does_not_wait_for_the_next_log_file(new_cluster, engine):
    (node,) = new_cluster(1, SEGMENTS_OF_1_MIB | {"storage.sync": engine}).start().nodes
    node.fill(10)
    wait_for("the second log file", lambda: len(list(node.data.glob("log/*.wal"))) == 2)
    with stalled_disk(node, "fallocate"):
        for _ in range(14):
            assert node.call("SET", "report", b"v" * 100 * KIB) == "OK"
        wait_for("the reservation of the third log file", lambda: list(node.data.glob("log/*.tmp")))


def test_a_deletion_may_take_nearly_the_whole_reserve(node_on_disk):
    node = node_on_disk(100 * MIB)
    with pytest.raises(ReplyError, match="MISCONF"):
        while True:
            node.call("SET", "report", b"x" * 100_000)
    assert node.call("DEL", "report", *[b"k" * (MIB // 16)] * 360) == 1

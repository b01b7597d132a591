"""A restore that succeeds has the requested data, and `inspect` lists exactly what can be restored."""

import json
import shutil
import subprocess
import time
from datetime import UTC, datetime, timedelta, timezone

import pytest
from backups import AS_OF, Backup, now
from harness import (
    BIN,
    DEFAULT_ELECTIONS,
    LONG_REQUESTS,
    MIB,
    Cluster,
    ReplyError,
    wait_for,
)
from transfer import assert_equal, cli, execute, text_of, writing


@pytest.fixture(scope="module")
def recorded(tmp_path_factory, bootstrapped_data):
    """A backup with three snapshots, each followed by two log files with one write each.

    Returns its lineage's directory, and a time and the revision after each of the six writes.
    """
    with Cluster(tmp_path_factory.mktemp("recorded") / "cluster", 1, DEFAULT_ELECTIONS) as cluster:
        (node,) = cluster.nodes
        shutil.copytree(bootstrapped_data, node.data)
        node.start()
        node.wait_healthy()
        # A report of the backup's age would take a revision.
        node.call("ACL", "SETUSER", "default", "-raft|backedup")
        backup, points = Backup(lambda _: cluster), []
        for number in range(6):
            backup.start(node, "--snapshot-every", "1h" if number % 2 else "1ms")
            if number % 2 == 0:
                backup.tool.expect("saved")
                backup.tool.stop()
                backup.start(node)
            revision = node.call("SET", "key", number, "REV")
            points.append((now(), revision))
            backup.stop(node)
        (lineage,) = backup.path.glob("*/")
        yield lineage, points


@pytest.fixture
def copy(backup, recorded):
    """A `Backup` with a copy of the recorded files."""
    shutil.copytree(recorded[0], backup.path / recorded[0].name)
    return backup


def restored_revision(backup, *flags):
    return int(AS_OF.search(backup.try_restore(*flags)[1])[2])


@pytest.mark.slow
def test_every_spelling_of_a_time_restores_the_same_state(copy, recorded, monkeypatch):
    text, revision = recorded[1][2]
    moment = datetime.fromisoformat(text)
    zones = [timezone(timedelta(minutes=minutes)) for minutes in (60, -480, 345)]
    spellings = [moment.astimezone(zone).isoformat(timespec="milliseconds") for zone in zones]
    spellings += [f"{moment:%F %T.%f} UTC", f"{moment.timestamp():.3f}"]
    for spelling in spellings:
        _, output = copy.try_restore("--until", spelling)
        assert int(AS_OF.search(output)[2]) == revision, spelling
        assert f"{moment:%FT%T}" in output and "warning" not in output
    assert "after the backup's end" in copy.refusal("--until", "0s ago")
    assert "before the oldest" in copy.refusal("--until", "10m ago")


def test_time_without_a_zone_is_accepted_only_on_a_machine_in_utc(copy, recorded, node, monkeypatch):
    text, revision = recorded[1][2]
    bare = text.removesuffix("Z")
    monkeypatch.setenv("TZ", "UTC")
    assert restored_revision(copy, "--until", bare) == revision
    monkeypatch.setenv("TZ", "XYZ-2")
    assert "UTC" in copy.refusal("--until", bare, code=2)
    assert "UTC" in cli(node, "import", copy.path, "--until", bare, code=2)
    assert node.call("DBSIZE") == 0
    assert restored_revision(copy, "--until", text) == revision


def flip(path, offset=-1):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


DAMAGE = {
    "empty": lambda path: path.write_bytes(b""),
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:-9]),
    "corrupt start": lambda path: flip(path, 30),
    "corrupt end": flip,
    "missing": lambda path: path.unlink(),
}


def check_agreement(backup, points, is_latest_intact):
    """Each point restores exactly if `inspect` lists it. Returns the points that do."""
    result = subprocess.run(
        [BIN / "raftkvd", "snapshot", "inspect", backup.path, "--json"],
        capture_output=True,
        check=False,
    )
    (lineage,) = json.loads(result.stdout)["lineages"]
    assert lineage["ends_in_gap"] != is_latest_intact
    assert result.returncode == (not is_latest_intact or len(lineage["restorable"]) > 1)
    if not is_latest_intact:
        assert "can restore" in backup.refusal()
    periods = [
        [datetime.fromisoformat(it[end]) for end in ("from", "to")] for it in lineage["restorable"]
    ]
    restorable = []
    for number, (text, revision) in enumerate(points):
        if any(start <= datetime.fromisoformat(text) <= end for start, end in periods):
            assert restored_revision(backup, "--until", text) == revision
            restorable.append(number)
        else:
            assert "can restore" in backup.refusal("--until", text)
    for period in lineage["restorable"]:
        for end in ("from", "to"):
            backup.try_restore("--until", period[end])
    return restorable


def snapshot_places(backup):
    """The oldest, a middle and the newest snapshot."""
    snapshots = backup.files("*.rkv")
    return {
        "oldest": snapshots[0],
        "middle": snapshots[len(snapshots) // 2],
        "newest": snapshots[-1],
    }


def cases(places, quick):
    return [
        pytest.param(place, how, marks=() if (place, how) in quick else pytest.mark.slow)
        for place in places
        for how in DAMAGE
    ]


@pytest.mark.parametrize(
    ("place", "how"),
    cases(["oldest", "middle", "newest"], [("newest", "truncated")]),
)
def test_damaged_snapshot_is_skipped(copy, recorded, place, how):
    latest = restored_revision(copy)
    damaged = snapshot_places(copy)[place]
    DAMAGE[how](damaged)
    restorable = check_agreement(copy, recorded[1], is_latest_intact=True)
    assert restorable == list(range(2 if place == "oldest" else 0, 6))
    _, output = copy.try_restore()
    assert int(AS_OF.search(output)[2]) == latest
    assert (damaged.name in output) == (place == "newest" and how != "missing")
    assert (damaged.name in copy.inspect()) == (how != "missing")


def log_with(backup, number):
    (log,) = (it for it in backup.files("log-*") if b"key\x01\0\0\0%d" % number in it.read_bytes())
    return log


@pytest.mark.parametrize(("number", "how"), cases([0, 3, 4], [(0, "empty"), (4, "corrupt end")]))
def test_damaged_log_costs_only_the_time_up_to_the_next_snapshot(copy, recorded, number, how):
    DAMAGE[how](log_with(copy, number))
    restorable = check_agreement(copy, recorded[1], is_latest_intact=number < 4)
    assert restorable == [it for it in range(6) if it < number or it // 2 > number // 2]


@pytest.mark.parametrize("number", [0, 4], ids=["in the middle", "at the end"])
def test_inspect_fails_for_a_missing_log_file(copy, number):
    assert "GAP" not in copy.inspect()
    log_with(copy, number).unlink()
    assert "GAP" in copy.inspect(code=1)
    copy.inspect("--json", code=1)


@pytest.mark.slow
def test_restore_never_settles_for_an_older_state(copy, recorded):
    # The newest snapshot is the only evidence of the last writes.
    newest = snapshot_places(copy)["newest"]
    for number in (3, 4, 5):
        log_with(copy, number).unlink()
    for log in copy.files("log-*"):
        if log.name.split("-")[2] > newest.name.split("-")[1]:
            log.unlink()
    DAMAGE["truncated"](newest)
    assert check_agreement(copy, recorded[1], is_latest_intact=False) == [0, 1, 2]


@pytest.mark.slow
def test_corruption_inside_the_open_log_is_not_a_torn_end(copy, recorded):
    log = log_with(copy, 5)
    log = log.rename(log.with_name(log.name[:24] + ".tmp"))
    whole = log.read_bytes()
    log.write_bytes(whole + whole[:20])
    assert restored_revision(copy) == recorded[1][5][1] + 1
    flip(log, 60)
    assert log.name in copy.refusal()


def test_newer_lineage_without_a_snapshot_is_not_passed_over(copy):
    newer = copy.path / "00000000000000ff"
    newer.mkdir()
    shutil.copy(log_with(copy, 5), newer)
    assert "several lineages" in copy.refusal()
    assert "no intact snapshot" in copy.inspect(code=1)


def test_inspect_and_restore_work_beside_a_running_backup(backup, new_node):
    # A reader starts again when retention deletes its files, but only so often. Each round has a
    # bounded number of writes, and so of deletions, however slow the reader is.
    node, last_write = new_node(LONG_REQUESTS), 0
    backup.start(node, "--seal-every", "1ms", "--snapshot-every", "100ms", "--keep", "300ms")
    node.fill(2000)
    with writing(node, lambda number: [["INCR", "counter"]] * (number <= last_write)) as load:
        revisions = []
        for _ in range(15):
            last_write = load.acknowledged + 100
            lineage = backup.describe()
            assert len(lineage["restorable"]) == 1 and not lineage["ends_in_gap"], lineage
            revisions.append(restored_revision(backup))
    assert revisions == sorted(revisions) and revisions[0] < revisions[-1]
    assert "GAP" not in backup.tool.output


def test_restore_only_on_node_2_starts_no_empty_cluster(new_cluster, node, tmp_path):
    node.call("SET", "key", "saved")
    node.back_up(tmp_path / "backup.rkv")
    cluster = new_cluster(3)
    first, second, _ = cluster.nodes
    for _ in range(2):
        second.restore(tmp_path / "backup.rkv", "--cluster")
    for member in cluster.nodes:
        member.start()
    wait_for(
        "the cause", lambda: "prepared for a restore" in str(second.pipeline(["RAFT", "HEALTH"]))
    )
    # This is enough for a wrong bootstrap and its election.
    time.sleep(4)
    for member in cluster.nodes:
        assert isinstance(member.pipeline(["RAFT", "HEALTH"])[0], ReplyError)
        assert member.info()["raft_commit_index"] == 0
    first.stop()
    shutil.rmtree(first.data)
    first.restore(tmp_path / "backup.rkv", "--cluster")
    first.start()
    wait_for("three voters", lambda: second.voters() == {1, 2, 3})
    assert second.call("GET", "key") == b"saved"
    second.stop()
    second.start()
    second.wait_healthy()
    assert not (second.data / "awaits-restore").exists()


@pytest.mark.parametrize("kind", ["file", pytest.param("directory", marks=pytest.mark.slow)])
def test_backup_of_a_cluster_with_another_name_needs_a_flag(backup, new_cluster, kind):
    name = "staging-" + "x" * 56
    (node,) = new_cluster(1, {"cluster.name": name}).start().nodes
    node.call("SET", "key", 1)
    if kind == "file":
        node.back_up(backup.path)
        found = json.loads(backup.inspect("--json"))
        assert abs(datetime.fromisoformat(found["time"]) - datetime.now(UTC)) < timedelta(minutes=1)
        assert found["time"] in backup.inspect() and found["gateways"] == 1
    else:
        backup.start(node)
        backup.stop(node)
        found = backup.describe()
    assert found["cluster_name"] == name and name in backup.inspect()
    assert "warning" not in backup.try_restore(settings={"cluster.name": name})[1]
    output = backup.refusal(settings={"cluster.name": "prod"})
    assert name in output and "--other-cluster" in output
    restored, _ = backup.try_restore("--other-cluster", settings={"cluster.name": "prod"})
    restored.start()
    restored.wait_healthy()
    assert_equal(node, restored)
    again = backup.owner.root / "again.rkv"
    restored.back_up(again)
    assert "prod" in text_of(execute("raftkvd", "snapshot", "inspect", again))


@pytest.mark.parametrize("kind", ["file", pytest.param("directory", marks=pytest.mark.slow)])
def test_backup_from_a_migration_is_incomplete_and_names_the_way_out(backup, node, kind):
    node.call("SET", "key", 1)
    node.call("MIRROR", "SET", "- 1 0 0")
    if kind == "file":
        output = cli(node, "snapshot", "save", backup.path, code=1)
    else:
        backup.start(node)
        backup.tool.expect("--abort")
        backup.tool.stop()
        output = backup.tool.output
    assert "--allow-incomplete" in backup.refusal()
    restored, restore_output = backup.try_restore("--allow-incomplete")
    for text in (output, backup.inspect(code=1), restore_output):
        assert "live migration" in text and "`rkv-cli import --abort`" in text
    cli(node, "import", "--abort")
    node.call("FLUSHALL")
    assert "--allow-incomplete" in cli(node, "import", backup.path, code=1)
    assert node.call("DBSIZE") == 0
    cli(node, "import", backup.path, "--allow-incomplete")
    assert node.call("GET", "key") == b"1"
    restored.start()
    restored.wait_healthy()
    assert restored.pipeline(["SET", "key", 2])[0].code == "READONLY"
    cli(restored, "import", "--abort")
    assert restored.call("INCR", "key") == 2


def test_save_during_a_migration_replaces_no_file(node, tmp_path):
    node.back_up(path := tmp_path / "backup.rkv")
    complete = path.read_bytes()
    node.call("MIRROR", "SET", "- 1 0 0")
    cli(node, "snapshot", "save", path, "--force", code=1)
    assert path.read_bytes() == complete


def test_interrupted_save_can_be_repeated(new_node, tmp_path):
    node = new_node(LONG_REQUESTS)
    node.fill(8, b"v" * MIB)
    path, leftover = tmp_path / "backup.rkv", tmp_path / "backup.rkv.tmp"
    node.back_up(path)
    whole = path.read_bytes()
    for part in (b"", whole[:5000], whole, bytes(4096)):
        path.unlink()
        leftover.write_bytes(part)
        node.back_up(path)
        assert not leftover.exists()
        execute("raftkvd", "snapshot", "inspect", path)
    path.unlink()
    leftover.write_text("somebody's notes")
    assert "--force" in cli(node, "snapshot", "save", path, code=1)
    assert leftover.read_text() == "somebody's notes"


@pytest.mark.parametrize(
    "url",
    ["gs://bucket/x", "https://host/bucket", "file:///x", "s3:bucket/x", "s3://", "s3://a:9000/b"],
)
def test_unknown_url_is_an_error_and_creates_nothing(new_cluster, url, tmp_path, monkeypatch):
    (node,) = new_cluster(1).nodes
    (work := tmp_path / "work").mkdir()
    monkeypatch.chdir(work)
    config = node.write_config()
    for command in (["backup", url], ["snapshot", "save", url]):
        assert "s3://BUCKET/PREFIX" in cli(node, *command, code=2)
    for command in (["inspect", url], ["restore", url, "-c", config]):
        assert "s3://BUCKET/PREFIX" in text_of(execute("raftkvd", "snapshot", *command, code=2))
    assert not list(work.iterdir())


def test_stray_files_hide_no_lineage(copy):
    snapshot = snapshot_places(copy)["oldest"]
    shutil.copy(snapshot, copy.path / "snapshot-20261226.rkv")
    copy.try_restore()
    shutil.copy(snapshot, copy.path)
    assert "several lineages" in copy.refusal()

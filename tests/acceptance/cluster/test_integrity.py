"""Scrubbing and the comparison of replicas, with real files and both I/O engines."""

import os
import shlex
import shutil
import struct
import zlib
from contextlib import suppress

import pytest
import requests
from client_proxy import Proxy
from harness import (
    KIB,
    LONG_REQUESTS,
    SMALL_LOG,
    TIMEOUT_S,
    ReplyError,
    wait_for,
    wait_for_log,
)
from keyspace import dump, no_election, populate, transfer_snapshot
from lineages import error_of, raftkvd, stale_read
from panicking import arm, supervised, wait_halted
from verdicts import cli, dashboard, eventually, outline, stable_notes, status

pytestmark = pytest.mark.disk


def stats(node):
    return requests.get(f"{node.url}/stats", timeout=TIMEOUT_S).json()


def scrub(node):
    assert node.call("RAFT", "SCRUB") == "OK"
    wait_for("the scrub", lambda: node.info()["raft_scrub_state"] in ("idle", "off"))


def flip(path, offset):
    with path.open("r+b") as file:
        file.seek(offset % path.stat().st_size)
        byte = file.read(1)[0]
        file.seek(-1, 1)
        file.write(bytes([byte ^ 4]))


def snapshots(node):
    return sorted(node.data.glob("snap/*.snap"))


def segments(node):
    """The segments that hold records, and the unused one."""
    has_records = {}
    for path in sorted(node.data.glob("log/*.wal")):
        # The node removes old segments in the background after a snapshot.
        with suppress(FileNotFoundError):
            has_records[path] = any(path.read_bytes()[4096:])
    used = [path for path in has_records if has_records[path]]
    return used, list(has_records)[len(used) :]


def with_files(cluster):
    """Gives each node two snapshots and several segments. The active one is more than half full."""
    for _ in range(2):
        cluster.nodes[0].fill(150)
        for node in cluster.nodes:
            node.call("DBSIZE")
            node.save()
    for number in range(200):
        cluster.nodes[0].call("SET", f"invoice:{number}", b"x" * KIB)
        if number > 70 and all(segments(node)[1] for node in cluster.nodes):
            return cluster
    raise AssertionError("no next segment was prepared")


DAMAGES = {
    "newest snapshot": lambda node: flip(snapshots(node)[-1], 70_000),
    "older snapshot": lambda node: flip(snapshots(node)[0], -1),
    "both snapshots": lambda node: [flip(path, 20) for path in snapshots(node)],
    "swapped snapshot": lambda node: shutil.copyfile(*snapshots(node)),
    "empty snapshot": lambda node: snapshots(node)[-1].write_bytes(b""),
    "closed segment": lambda node: flip(segments(node)[0][-2], 9000),
    "end of a closed segment": lambda node: flip(segments(node)[0][-2], -1),
    "active segment": lambda node: flip(segments(node)[0][-1], 5000),
    "header of the active segment": lambda node: flip(segments(node)[0][-1], 50),
    "next segment": lambda node: flip(segments(node)[1][0], -1),
    "meta": lambda node: flip(node.data / "meta", 30),
}
SETTINGS = LONG_REQUESTS | {"storage.segment_bytes": 64 * KIB}


@pytest.mark.parametrize(("number", "damage"), list(enumerate(DAMAGES)))
def test_scrub_repairs_the_file_and_the_node_restarts(new_cluster, number, damage):
    engine = ("auto", "thread")[number % 2]
    cluster = with_files(new_cluster(1, SETTINGS | {"storage.sync": engine}).start())
    (node,) = cluster.nodes
    expected = dump(node)
    scrub(node)
    assert (stats(node)["scrubs_total"], stats(node)["repaired_files_total"]) == (1, 0)

    DAMAGES[damage](node)
    scrub(node)
    found = status([node])
    assert (outline(found), [it["code"] for it in stable_notes(found)]) == (
        ["healthy"],
        ["file_repaired"],
    )
    repaired = stats(node)["repaired_files_total"]
    scrub(node)
    assert stats(node)["repaired_files_total"] == repaired > 0
    node.stop()
    node.start()
    node.wait_healthy()
    assert dump(node) == expected
    assert not list(node.data.glob("snap/*.damaged"))


@pytest.mark.parametrize("sequel", ["repair", "stop", "deletion"])
def test_status_is_degraded_until_the_repair(new_cluster, sequel):
    """A follower whose snapshot is up to date needs an entry from a leader to replace it."""
    cluster = new_cluster(3, SETTINGS).start()
    leader, damaged, other = cluster.leader_first()
    leader.fill(100)
    leader.kill()
    other.wait_healthy()
    damaged.wait_healthy()
    damaged.call("DBSIZE")
    other.kill()
    damaged.save()
    flip(snapshots(damaged)[-1], 5000)
    wait_for("the loss of the leader", lambda: damaged.info()["raft_role"] != "leader")
    damaged.call("RAFT", "SCRUB")
    wait_for_log(damaged.log, "is corrupt at offset")
    wait_for("the metric", lambda: stats(damaged)["damaged_files"] == 1)
    for found in (status([damaged]), dashboard(damaged)):
        assert "file_damaged" in outline(found)
    if sequel == "repair":
        leader.start()
        other.start()
        eventually(lambda: status([damaged]), "healthy")
        assert stats(damaged)["repaired_files_total"] == 1
    elif sequel == "stop":
        damaged.stop()
        assert "stopping before a repair has ended" in damaged.log.read_text()
    else:
        shutil.rmtree(damaged.data)
        wait_for("the new finding", lambda: "member_lost_files" in outline(status([damaged])))
        assert "file_damaged" not in outline(status([damaged]))


def test_old_copy_over_a_running_node_is_repaired(new_cluster, tmp_path):
    cluster = new_cluster(3, SETTINGS).start()
    leader, node, _ = cluster.leader_first()
    shutil.copytree(node.data, tmp_path / "copy")
    node.stop()
    node.start()
    leader.call("SET", "config:region", "eu-west-1")
    node.wait_healthy()
    assert node.call("GET", "config:region") == b"eu-west-1"
    for path in [tmp_path / "copy/meta", *tmp_path.glob("copy/log/*.wal")]:
        with (node.data / path.relative_to(tmp_path / "copy")).open("r+b") as file:
            file.write(path.read_bytes())
            file.truncate()
    with no_election(cluster.nodes):
        scrub(node)
    assert "meta" in node.info()["raft_scrub_repaired"], "the meta file is repaired last"
    node.kill()
    node.start()
    eventually(lambda: status([leader]), "healthy")
    assert not list(node.data.glob("damaged-*"))


def obey_file_modes(node, directory):
    """Makes the node start without root's privilege to ignore the modes of files."""
    if os.geteuid() == 0:
        program = directory / "raftkvd"
        dropped = "--bounding-set=-dac_override,-dac_read_search"
        program.write_text(f'#!/bin/sh\nexec setpriv {dropped} {node.bin / "raftkvd"} "$@"\n')
        program.chmod(0o755)
        node.bin = directory


@pytest.mark.parametrize("pattern", ["snap/*.snap", "log/*.wal", "meta", "snap", "."])
def test_a_file_that_may_not_be_opened_is_reported_until_that_is_fixed(
    new_cluster, tmp_path, pattern
):
    cluster = new_cluster(1, SETTINGS)
    (node,) = cluster.nodes
    obey_file_modes(node, tmp_path)
    with_files(cluster.start())
    path = max(node.data.glob(pattern)) if "*" in pattern else node.data / pattern
    mode = path.stat().st_mode
    path.chmod(0)
    node.call("RAFT", "SCRUB")
    wait_for("the metric", lambda: stats(node)["damaged_files"] == 1)
    (problem,) = dashboard(node)["problems"]
    assert "owner and mode" in problem["action"]
    assert node.call("INCR", "orders") == 1
    path.chmod(mode)
    wait_for("the end of the scrub", lambda: node.info()["raft_scrub_state"] == "idle")
    assert (outline(dashboard(node)), stats(node)["repaired_files_total"]) == (["healthy"], 0)


@pytest.mark.parametrize("mistake", ["deleted", "read-only"])
def test_an_old_snapshot_that_cannot_be_freed_in_steps_is_removed(new_cluster, tmp_path, mistake):
    cluster = new_cluster(1, LONG_REQUESTS)
    (node,) = cluster.nodes
    obey_file_modes(node, tmp_path)
    cluster.start()
    for _ in range(2):
        node.fill(60, b"x" * 100 * KIB)
        node.save()
    node.stop()
    node.start()
    node.wait_healthy()
    oldest = snapshots(node)[0]
    if mistake == "deleted":
        oldest.unlink()
    else:
        oldest.chmod(0o444)
    for number in range(2):
        assert node.call("INCR", "orders") == number + 1
        node.save()
    wait_for("the removal", lambda: len(snapshots(node)) == 2)
    assert outline(dashboard(node)) == ["healthy"]


def replace_in_snapshot(path, old, new):
    """Changes a value and keeps the checksums valid, as faulty memory before the write would."""
    data, offset, checksum = bytearray(path.read_bytes().replace(old, new)), 0, 0
    while offset < len(data):
        end = offset + 16 + struct.unpack_from("<I", data, offset)[0]
        covered = struct.pack("<I", checksum) + data[offset : offset + 4] + data[offset + 8 : end]
        checksum = zlib.crc32(covered)
        struct.pack_into("<I", data, offset + 4, checksum)
        offset = end
    path.write_bytes(data)


BALANCE = "account:1001:balance"
WITHDRAW = "return redis.call('set', KEYS[1], redis.call('get', KEYS[1]) - 1)"


def give_wrong_balance(node):
    node.call("SET", BALANCE, "250000")
    node.call("DBSIZE")
    node.save()
    node.stop()
    replace_in_snapshot(snapshots(node)[-1], b"250000", b"950000")
    node.start()
    eventually(lambda: status([node]), "healthy")


def http_status(node, path):
    return requests.get(node.url + path, timeout=TIMEOUT_S).status_code


def wait_contradicted(node):
    def is_so():
        (health,) = node.pipeline(("RAFT", "HEALTH"))
        return "differ" in str(health) and node.info()["raft_role"] == "follower"

    wait_for(f"{node} to be an unready follower", is_so)
    assert_refuses_data(node)


def assert_refuses_data(node):
    assert [http_status(node, path) for path in ("/livez", "/readyz")] == [200, 503]
    for command in [("GET", BALANCE), ("INCR", "orders"), ("PUBLISH", "news", 1), ("KWATCH", "a")]:
        assert "differ" in error_of(node, *command), command
    assert "differ" in str(stale_read(node, BALANCE))
    assert http_status(node, f"/kv/{BALANCE}") == 503
    with node.connect() as subscriber, pytest.raises(ConnectionError):
        subscriber.call("SUBSCRIBE", "news")
        subscriber.read()


@pytest.mark.parametrize("priority", [{}, {"cluster.leader_priority": 9}], ids=["equal", "highest"])
def test_contradicted_leader_hands_over_and_is_unready(new_cluster, priority):
    cluster = new_cluster(3)
    wrong, *others = cluster.nodes
    wrong.settings |= priority
    cluster.start()
    give_wrong_balance(wrong)
    wrong.lead()
    client = Proxy(cluster).start().connect()
    client.call("GET", BALANCE)
    wrong.call("RAFT", "COMPARE")
    for is_restarted in (False, True):
        if is_restarted:
            wrong.kill()
            wrong.start()
        wait_contradicted(wrong)
        wait_for("the proxy to leave", lambda: client.call("GET", BALANCE) == b"250000")
        with pytest.raises(ReplyError):
            others[0].call("RAFT", "TRANSFER", wrong.id)
        for node in others:
            node.lead()
            # A new leader hands over only to a node that has replied to it.
            for other in others:
                other.wait_healthy()
            node.call("RAFT", "TRANSFER")
            assert cluster.leader_first()[0] is not wrong
        assert client.call("INCR", "orders") == 1 + is_restarted

    for node in cluster.nodes:
        file, is_wrong = cluster.root / f"node{node.id}.rkv", node is wrong
        saved = cli("-c", node.address, "snapshot", "save", file)
        assert (saved.returncode, "differ" in saved.stderr) == (is_wrong, is_wrong), saved
        assert file.exists() != is_wrong
    # The file may be the last copy, so --stale writes it. Only an explicit restore accepts it.
    file = cluster.root / "stale.rkv"
    assert cli("-c", wrong.address, "snapshot", "save", file, "--stale").returncode == 1
    (target,) = new_cluster(1).nodes
    assert "--allow-incomplete" in raftkvd(target, "snapshot", "restore", file, code=1)
    target.restore(file, "--allow-incomplete")
    assert "differ" in error_of(wrong, "EVAL", WITHDRAW, 1, BALANCE)
    assert [node.call("GET", BALANCE) for node in others] == [b"250000"] * 2


def test_contradicted_node_keeps_the_majority_even_with_the_longest_log(new_cluster):
    leader, wrong, behind = new_cluster(3).start().leader_first()
    give_wrong_balance(wrong)
    leader.call("RAFT", "COMPARE")
    wait_contradicted(wrong)
    behind.stop()
    assert leader.call("INCR", "orders") == 1
    leader.kill()
    behind.start()
    wait_for("the intact node to lead", lambda: behind.info()["raft_role"] == "leader")
    assert behind.call("INCR", "orders") == 2
    wait_contradicted(wrong)


def test_contradicted_node_refuses_even_if_no_other_voter_can_serve(new_cluster):
    cluster = new_cluster(3)
    wrong, *others = cluster.nodes
    arm(others)
    cluster.start()
    give_wrong_balance(wrong)
    wrong.call("RAFT", "COMPARE")
    wait_contradicted(wrong)
    with supervised(others):
        with suppress(ConnectionError):
            others[0].pipeline(("INCR", "panic:apply:orders"))
        wait_halted(others)
    wait_for("the only node that can lead", lambda: wrong.info()["raft_role"] == "leader")
    assert "differ" in error_of(wrong, "RAFT", "HEALTH")
    assert_refuses_data(wrong)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_comparison_names_the_node_and_the_advice_fixes_it(new_cluster, role):
    cluster = new_cluster(3).start()
    intact, wrong, other = cluster.leader_first()
    populate(intact)
    give_wrong_balance(wrong)
    if role == "leader":
        wrong.lead()

    assert other.call("RAFT", "COMPARE") == "OK"
    for probe in (lambda: dashboard(wrong), lambda: status([intact])):
        eventually(probe, "degraded", "contents_differ")
    for node in cluster.nodes:
        wait_for("all results", lambda node=node: node.info()["raft_compare_undecided"] == "-")
        wait_for("the metric", lambda node=node: stats(node)["contents_mismatch"] == 1)
    (problem,) = status([intact])["problems"]
    assert problem["node"] == wrong.id
    assert stats(intact)["member_contents_differ"] == {
        str(node.id): int(node is wrong) for node in cluster.nodes
    }
    wait_for_log(intact.log, f'against_majority="{wrong.id}"')
    assert intact.call("INCR", "orders") == 1

    wrong.stop()
    wrong.data.rename(wrong.data.with_suffix(".old"))
    wrong.start()
    command = shlex.split(problem["action"].split("`")[1])[1:]
    wait_for("the readmission", lambda: cli(*command).returncode == 0)
    eventually(lambda: status([intact]), "healthy")
    intact.call("RAFT", "COMPARE")
    wait_for("equal contents", lambda: intact.info()["raft_compare_equal"] == "1,2,3")
    wrong.lead()


def test_copy_of_a_wrong_leader_does_not_outvote_the_correct_node(new_cluster):
    cluster = new_cluster(3, SMALL_LOG | LONG_REQUESTS).start()
    correct, wrong, copy = cluster.leader_first()
    give_wrong_balance(wrong)
    transfer_snapshot(wrong, copy)
    assert copy.call("GET", BALANCE) == b"950000"
    for is_restarted in (False, True):
        if is_restarted:
            cluster.kill()
            cluster.start()
        correct.call("RAFT", "COMPARE")
        for node in cluster.nodes:
            wait_for("all results", lambda it=node: it.info()["raft_compare_undecided"] == "1,2,3")
        found = eventually(lambda: status([correct]), "degraded", "contents_differ")
        assert "wipe no node" in found["problems"][0]["action"]

    # The steps of "When no majority decides" in docs/RECOVERY.md.
    correct.lead()
    correct.save()
    for node in (wrong, copy):
        node.stop()
        node.data.rename(node.data.with_suffix(".old"))
        correct.lead()
        node.start()
        wait_for("the readmission", lambda it=node: correct.call("RAFT", "ADD", it.id))
        node.wait_healthy()
        wait_for("three voters", lambda: len(correct.voters()) == 3)
    correct.call("RAFT", "COMPARE")
    wait_for("equal contents", lambda: correct.info()["raft_compare_equal"] == "1,2,3")
    assert [node.call("GET", BALANCE) for node in cluster.nodes] == [b"250000"] * 3
    marks = [node.data / "unconfirmed-copy" for node in cluster.nodes]
    wait_for("the confirmation", lambda: not any(path.exists() for path in marks))


def test_periodic_checks_find_nothing_under_load_and_can_be_turned_off(new_cluster):
    intervals = ["storage.scrub_interval_ms", "storage.compare_interval_ms"]
    cluster = new_cluster(3, SMALL_LOG | LONG_REQUESTS | dict.fromkeys(intervals, 1000)).start()
    leader = cluster.leader_first()[0]
    counters = ["scrubs_total", "comparisons_total"]

    def have_run():
        leader.fill(50)
        return all(stats(node)[name] >= 3 for node in cluster.nodes for name in counters)

    wait_for("three runs of each check", have_run)
    wait_for("equal contents", lambda: leader.info()["raft_compare_equal"] == "1,2,3")
    for node in cluster.nodes:
        assert (stats(node)["damaged_files"], stats(node)["repaired_files_total"]) == (0, 0)
        node.settings.update(dict.fromkeys(intervals, 0))
        node.write_config()
        node.call("CONFIG", "RELOAD")
        for field in ("raft_scrub_state", "raft_compare_state"):
            wait_for(field, lambda node=node, field=field: node.info()[field] == "off")
    eventually(lambda: status([leader]), "healthy")
    before = leader.info()["raft_compare_index"]
    leader.call("RAFT", "COMPARE")
    wait_for("a requested comparison", lambda: leader.info()["raft_compare_index"] > before)

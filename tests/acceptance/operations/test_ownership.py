"""What root creates in a directory of the service belongs to the service's user."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest
from harness import LONG_REQUESTS, SMALL_LOG, Cluster
from transfer import cli, execute

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
USER, GROUP = 990, 985


@pytest.fixture
def service(cleanup):
    """A stopped node with an empty data directory. Other users cannot enter pytest's folders."""
    parent = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    cluster = cleanup.enter_context(Cluster(parent / "cluster", 1, SMALL_LOG | LONG_REQUESTS))
    (node,) = cluster.nodes
    node.data.mkdir(mode=0o700)
    for path in parent, cluster.root, node.data, node.write_config():
        os.chown(path, USER, GROUP)
    return node


def start_as_service(node, cleanup):
    # The relative path works even if the user cannot enter the folders above the binaries.
    command = ["./raftkvd", "-c", node.write_config()]
    with node.log.open("ab") as log:
        node.process = subprocess.Popen(
            command, cwd=node.bin, stderr=log, user=USER, group=GROUP, extra_groups=[]
        )
    cleanup.callback(node.kill)
    node.wait_healthy()


def write_segments_and_a_snapshot(node):
    node.fill(300)
    node.save()


def check_owners(directory):
    owners = {path: path.lstat() for path in [directory, *directory.rglob("*")]}
    assert [path for path, it in owners.items() if (it.st_uid, it.st_gid) != (USER, GROUP)] == []


def check_service_starts(node, cleanup):
    check_owners(node.data)
    start_as_service(node, cleanup)
    assert node.call("GET", "config:region") == b"eu-west-1"
    write_segments_and_a_snapshot(node)
    node.stop()


def test_node_run_by_root(service, cleanup):
    # Root first bootstraps the directory, and then runs on the files of the service.
    for end in service.kill, service.stop:
        service.start()
        service.wait_healthy()
        service.call("SET", "config:region", "eu-west-1")
        write_segments_and_a_snapshot(service)
        end()
        check_service_starts(service, cleanup)


def test_quorum_recovered_by_root(service, cleanup):
    start_as_service(service, cleanup)
    write_segments_and_a_snapshot(service)
    service.call("SET", "config:region", "eu-west-1")
    service.stop()
    confirmation = "--yes-i-lost-the-majority-for-good"
    execute("raftkvd", "recover-quorum", "-c", service.write_config(), confirmation)
    check_service_starts(service, cleanup)


@pytest.mark.parametrize("source", ["file", "continuous backup"])
def test_backup_restored_by_root(service, cleanup, node, backup, source):
    node.call("SET", "config:region", "eu-west-1")
    if source == "file":
        node.back_up(backup.path)
    else:
        backup.start(node)
        backup.stop(node)
    service.restore(backup.path)
    check_service_starts(service, cleanup)


def test_files_of_the_client_run_by_root(service, node, backup):
    node.call("SET", "config:region", "eu-west-1")
    backup.path = service.data / "backups/continuous"
    backup.start(node, "--seal-every", "100ms")
    backup.stop(node)
    for name, *command in [("a.rkv", "snapshot", "save"), ("a.rdb", "export"), ("a.json", "diagnose")]:
        cli(node, *command, service.data / name)
        assert (service.data / name).exists()
    check_owners(service.data)

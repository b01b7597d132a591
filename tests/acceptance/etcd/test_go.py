"""Go's clientv3 and its concurrency package, with TLS and a password. go/concurrency has the checks.

GO is the path of the Go command. The first run builds the program with go/build.
"""

import fcntl
import json
import os
import subprocess
from pathlib import Path

import pytest
from etcd_applications import start_program, start_secure_store
from etcd_servers import endpoints, hung_node, leader_kill, leader_of, rolling_restart
from harness import TIMEOUT_S, paused, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def program():
    if not os.environ.get("GO"):
        pytest.skip("GO does not name the Go command")
    build = Path(__file__).parent / "go/build"
    # Parallel workers share the build's folder.
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return subprocess.check_output([build, "concurrency"], text=True).strip()


class Workers:
    def __init__(self, cleanup, program, store, *flags):
        command = [program, "-endpoints", endpoints(store.nodes), *flags]
        if store.nodes[0].tls:
            command += ["-ca-file", store.root / "ca.pem", "-password-file", store.root / "password"]
        self.log = store.root / "go.log"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        self.process = start_program(cleanup, self.log, command, **pipes)

    def rounds(self):
        assert self.process.poll() is None, self.log.read_text()[-400:]
        self.process.stdin.write(b"\n")
        line = self.process.stdout.readline()
        assert line, self.log.read_text()[-400:]
        return json.loads(line)

    def progress(self, *kinds):
        """Wait for three rounds of each kind. Two may have been finished before the call."""
        before = self.rounds()
        for kind in kinds or before:
            wait_for(f"rounds of {kind}", lambda kind=kind: self.rounds()[kind] >= before[kind] + 3)

    def finish(self):
        self.process.stdin.close()
        assert self.process.wait(2 * TIMEOUT_S) == 0, self.log.read_text()[-400:]


def test_default_client_keeps_its_guarantees_through_faults(program, new_cluster, new_etcd, cleanup):
    store = start_secure_store(new_cluster, new_etcd)
    workers = Workers(cleanup, program, store)
    workers.progress()
    leader_kill(store, workers.progress)
    rolling_restart(store, workers.progress)
    # Without keepalives, the client sends every third call to a hung node, as it does with etcd.
    # Only work that takes a single call can then succeed.
    with paused([leader_of(store.nodes)]):
        workers.progress("put")
    workers.progress()
    workers.finish()


def test_client_with_keepalives_leaves_a_hung_node(program, new_cluster, new_etcd, cleanup):
    store = start_secure_store(new_cluster, new_etcd)
    # gRPC allows no shorter interval.
    workers = Workers(cleanup, program, store, "-keepalive", "10s")
    workers.progress()
    hung_node(store, workers.progress)
    workers.finish()

"""Client libraries for Python and Node.js."""

import json
import queue
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import etcd3gw
import pytest
from etcd3gw.watch import Watcher
from etcd_calls import EVERYTHING, EtcdError
from etcd_servers import hung_node, leader_kill, rolling_restart
from harness import HOST, NODE_ENV, TIMEOUT_S, wait_for

HERE = Path(__file__).parent
# etcd3 renews a lease after a third of its TTL, and avoids a node for 5 s after it has failed.
TTL_S = 15


class Application:
    """A program that keeps writing, watches all keys, and renews the lease of a key in `leased/`.

    It answers the line "write" after three more writes, and "watch" once it has also seen their
    events. The answer lists its acknowledged writes and its events, each as a revision and a key.
    """

    def __init__(self, cleanup, nodes, *program):
        self.reader = cleanup.enter_context(ThreadPoolExecutor(1))
        self.process = subprocess.Popen(
            [*program, str(TTL_S), *(node.http_address for node in nodes)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=NODE_ENV,
            text=True,
        )
        cleanup.enter_context(self.process)
        cleanup.callback(self.process.kill)

    def ask(self, command):
        print(command, file=self.process.stdin, flush=True)
        answer = self.reader.submit(self.process.stdout.readline).result(TIMEOUT_S)
        assert answer, f"{self.process.args} has exited"
        return json.loads(answer)


def unless_unavailable(call):
    """The store's leader can change at any moment."""

    def attempt():
        try:
            return [call()]
        except EtcdError as error:
            assert error.args[0].name == "UNAVAILABLE"

    return wait_for("an answer", attempt)[0]


@pytest.mark.slow
def test_applications_outlast_the_faults(store, cleanup, connect):
    if not shutil.which("node") or subprocess.call(["node", "-e", "require('etcd3')"], env=NODE_ENV):
        pytest.skip("needs Node.js and the packages of .ci/node")
    applications = [
        Application(cleanup, store.nodes, sys.executable, HERE / "aetcd_client.py"),
        Application(cleanup, store.nodes, "node", HERE / "etcd3_client.js"),
    ]

    def progress(command="watch"):
        return [application.ask(command) for application in applications]

    progress()
    # This lease is younger than the others, and nobody renews it.
    with connect(store.nodes[0]) as client:
        unless_unavailable(lambda: client.Put(key=b"leased/control", lease=client.lease(TTL_S)))
    leader_kill(store, progress)
    # Neither package notices that the node of its watch hangs.
    hung_node(store, partial(progress, "write"))
    progress()
    rolling_restart(store, progress)

    client = connect(store.nodes[0])
    leased = partial(unless_unavailable, partial(client.keys, b"leased/"))
    wait_for("a lease to expire", lambda: b"leased/control" not in leased())
    reports = progress()
    assert leased() == [b"leased/node", b"leased/python"]
    last = max(report["events"][-1][0] for report in reports)
    events = client.watch(**EVERYTHING, start_revision=1).events_until(last)
    history = [[event.kv.mod_revision, event.kv.key.decode()] for event in events]
    assert [revision for revision, _ in history] == list(range(2, len(history) + 2))
    stored = {kv.key.decode() for kv in unless_unavailable(lambda: client.Range(**EVERYTHING)).kvs}
    for report in reports:
        assert report["events"] == history[: len(report["events"])]
        assert all(history[at - 2] == [at, key] and key in stored for at, key in report["writes"])


def test_etcd3gw(server, cleanup):
    """OpenStack's client uses the JSON gateway, and takes each chunk of a watch for one message."""
    client = etcd3gw.client(HOST, server.http_port, timeout=TIMEOUT_S)
    cleanup.callback(client.session.close)
    assert client.status()["leader"] == client.members()[0]["ID"]
    assert client.create("app/a", "1") and not client.create("app/a", "2")
    assert client.replace("app/a", "1", "3") and client.get("app/a") == [b"3"]

    lease = client.lease(600)
    client.put("app/b", bytes(200_000), lease=lease)
    assert lease.refresh() == 600 and lease.ttl() > 0 and lease.keys() == [b"app/b"]
    found = client.get_prefix("app/", sort_order="descend", sort_target="key")
    assert [metadata["key"] for _, metadata in found] == [b"app/b", b"app/a"]

    events = queue.SimpleQueue()
    watcher = Watcher(client, "app/", events.put, range_end="app0", start_revision=2)
    cleanup.callback(watcher.stop)
    lease.revoke()
    seen = [events.get(timeout=TIMEOUT_S) for _ in range(4)]
    assert [(it.get("type"), it["kv"]["key"], len(it["kv"].get("value", ""))) for it in seen] == [
        (None, b"app/a", 1),
        (None, b"app/a", 1),
        (None, b"app/b", 200_000),
        ("DELETE", b"app/b", 0),
    ]

    with client.lock("job", ttl=600) as lock:
        assert lock.is_acquired() and not client.lock("job").acquire()
    assert client.lock("job").acquire()

"""Restarts, replacement of a node and a bulk load, with much data and limited links between the nodes.

The clusters and the links are those of the acceptance tests, so this module needs pytest and requests.
The limit applies only after the data has been loaded, and never to clients.

The values are random and 10 KB long. The limit covers all that a node sends to its peers together.
The links have a 2 ms round trip, and the published figures use BBR. One client repeats an INCR
through the proxy, with pauses of 20 ms.

- A restart lasts from the start of the process until /readyz passes. The rolling restart waits only
  for that between nodes.
- The bulk load overwrites 100 MB in one pipeline.
- The replacement lasts until the new node votes and is ready. It includes the bulk load's log, which
  Valkey's replica does not receive. Valkey has no AOF, RDB compression or sync delay here.
"""

import random
import shutil
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/acceptance/support"))

import pytest
import requests
from client_proxy import Proxy
from faults import own_network
from harness import HOST, TIMEOUT_S, Cluster, Node, ReplyError, encode, wait_for
from ratios import Row
from servers import Raftkv, Valkey
from slow_network import FAR, NEAR, SlowNetwork
from slowness import MB, Probe

VALUE_BYTES = 10_000
BATCH = MB // VALUE_BYTES
# The bulk load and the transfer with loss have at most this size.
SMALL_MB = 100
Unavailable = pytest.skip.Exception
FAILURES = (AssertionError, OSError, ReplyError, subprocess.SubprocessError)


@dataclass
class Setup:
    name: str
    tools: str
    options: Namespace
    data_mb: int
    round_trip_ms: int
    loss: float

    def __str__(self) -> str:
        return f"{self.data_mb:,} MB; {self.options.link_mb:g} MB/s, {self.round_trip_ms} ms, {self.loss:.0%} loss"

    @property
    def timeout_s(self) -> float:
        return float(600 + 5 * self.data_mb / self.options.link_mb)

    def share(self, megabytes: int, seconds: float) -> float:
        """The percentage of a link that this much payload takes. Headers and resends do not count."""
        return float(100 * megabytes / seconds / self.options.link_mb)

    @contextmanager
    def cluster(self, program: str, size: int) -> Iterator[Cluster]:
        """The nodes are not started. Their logs are kept with the results."""
        with (
            own_network(),
            tempfile.TemporaryDirectory(dir=self.options.dir) as root,
            Cluster(Path(root, "nodes").resolve(), size, binaries=Path(self.tools)) as cluster,
        ):
            try:
                yield cluster
            finally:
                for log in cluster.root.glob("*.log"):
                    shutil.copy(log, Path(self.options.out, f"{self.name}-{program}-{log.name}"))

    def limit(self, network: SlowNetwork) -> None:
        network.limit(self.options.link_mb * MB, self.round_trip_ms, self.loss)


def batches(megabytes: int) -> Iterator[list[tuple[str, int, bytes]]]:
    """One megabyte of SETs at a time. The values are incompressible, and the same in every run."""
    draw = random.Random(0).randbytes
    for first in range(0, megabytes * BATCH, BATCH):
        yield [("SET", key, draw(VALUE_BYTES)) for key in range(first, first + BATCH)]


def fill(node: Node, megabytes: int) -> None:
    with node.connect() as client:
        for batch in batches(megabytes):
            replies = set(map(str, client.pipeline(*batch)))
            assert replies == {"OK"}, f"the preload got the replies {replies}"


@contextmanager
def loaded(setup: Setup) -> Iterator[tuple[Cluster, Node]]:
    """Three nodes with their default settings and the data, and a spare node that is not started."""
    with setup.cluster("raftkv", 3) as cluster:
        # The emulation is slow even without a limit, so the peers' address is a local one during the preload.
        subprocess.check_call(["ip", "address", "add", f"{FAR}/32", "dev", "lo"])
        for node in cluster.nodes:
            node.peer_host = FAR
            node.env["RAFTKV_AUTH_PROTECTED_MODE"] = "false"
        fill(cluster.start().leader_first()[0], setup.data_mb)
        settle(setup, cluster)
        cluster.kill()
        subprocess.check_call(["ip", "address", "delete", f"{FAR}/32", "dev", "lo"])
        cluster.nodes.append(Node(cluster, 4))
        network = SlowNetwork(cluster)
        spare = cluster.nodes.pop()
        for node in cluster.nodes:
            node.start()
        for node in cluster.nodes:
            wait_ready(setup, node)
        settle(setup, cluster)
        setup.limit(network)
        yield cluster, spare


def settle(setup: Setup, cluster: Cluster) -> None:
    end = cluster.leader_first()[0].info()["raft_commit_index"]

    def is_idle(node: Node) -> bool:
        info = node.info()
        return bool(info["raft_snapshot_state"] == "idle" and info["raft_applied_index"] >= end)

    wait_for("snapshots and replication", lambda: all(map(is_idle, cluster.nodes)), setup.timeout_s)


def term(cluster: Cluster) -> int:
    return int(cluster.leader_first()[0].info()["raft_term"])


def wait_ready(setup: Setup, node: Node) -> None:
    def is_ready() -> bool:
        assert node.process.poll() is None, f"{node} exited with {node.process.returncode}"
        return bool(requests.get(f"{node.url}/readyz", timeout=TIMEOUT_S).ok)

    wait_for(f"{node} to be ready", is_ready, setup.timeout_s)


def restart(setup: Setup, node: Node) -> float:
    """Return the seconds from the start of the new process until it is ready."""
    node.stop()
    start = time.monotonic()
    node.start()
    wait_ready(setup, node)
    return time.monotonic() - start


def replace(setup: Setup, cluster: Cluster, new: Node) -> float:
    """Replace a dead follower. Return the seconds from the command until the new node votes and is ready."""
    leader, _, old = cluster.leader_first()
    old.kill()
    shutil.rmtree(old.data)
    cluster.nodes[cluster.nodes.index(old)] = new
    new.start("--join", leader.peer_address)
    wait_for(f"{new} to start", new.info)
    start = time.monotonic()
    leader.call("RAFT", "REPLACE", old.id, new.id, new.peer_address, new.address, new.http_address)
    wait_for(f"{new} to vote", lambda: new.id in leader.voters(), setup.timeout_s)
    wait_ready(setup, new)
    took_s = time.monotonic() - start
    assert new.call("DBSIZE") >= setup.data_mb * BATCH, f"{new} lacks keys"
    return took_s


def full_sync(setup: Setup) -> float:
    """Return the seconds from REPLICAOF until a Valkey replica has loaded the data."""
    with setup.cluster("valkey", 2) as cluster:
        network = SlowNetwork(cluster)
        for node in cluster.nodes:
            # Valkey has one port for clients and replicas.
            node.port = node.peer_port
            node.data.mkdir()
            command = ["valkey-server", "--port", str(node.port), "--bind", HOST, NEAR, "--protected-mode", "no"]
            command += ["--logfile", str(node.log), "--save", "", "--repl-diskless-sync-delay", "0"]
            # Trying to compress random values can make the CPU the limit, instead of the link.
            command += ["--rdbcompression", "no"]
            node.process = subprocess.Popen(command, cwd=node.data)
            cluster.callback(node.kill)
            wait_for("Valkey to start", partial(node.call, "PING"))
        primary, replica = cluster.nodes
        fill(primary, setup.data_mb)
        setup.limit(network)
        start = time.monotonic()
        replica.call("REPLICAOF", FAR, primary.port)
        wait_for("the full sync", lambda: replica.call("DBSIZE") == setup.data_mb * BATCH, setup.timeout_s)
        return time.monotonic() - start


def single(name: str, unit: str, value: float, limit: float | None = None, note: str = "") -> Row:
    return Row(name, unit, {Raftkv.name: [value]}, limit=limit, note=note)


def small_writes(name: str, probe: Probe, limit_ms: float | None) -> Iterator[Row]:
    note = " ".join([f"of {len(probe.latencies_s)}", *sorted({error.code for error in probe.errors})])
    yield single(f"{name}, failed small writes", "errors", len(probe.errors), 0, note)
    yield single(f"{name}, longest small write", "ms", 1000 * max(probe.latencies_s), limit_ms)


def rolling_restart(setup: Setup, cluster: Cluster, proxy: Proxy) -> Iterator[Row]:
    leader, first, last = cluster.leader_first()
    with Probe(proxy, "INCR", "n").running() as probe:
        start = time.monotonic()
        # The leader stops as soon as a restarted follower is ready.
        times = [restart(setup, node) for node in (first, leader, last)]
        took_s = time.monotonic() - start
    yield Row("Restart, until ready", "s", {Raftkv.name: times}, note=f"each node once; {setup}")
    yield single("Rolling restart", "s", took_s)
    yield from small_writes("Rolling restart", probe, 1000)


def bulk_load(setup: Setup, cluster: Cluster, proxy: Proxy) -> Iterator[Row]:
    megabytes, before = min(setup.data_mb, SMALL_MB), term(cluster)
    chunks = [encode(*batch) for batch in batches(megabytes)]
    with proxy.connect() as client, Probe(proxy, "INCR", "n").running() as probe, ThreadPoolExecutor(1) as pool:
        start = time.monotonic()
        sending = pool.submit(lambda: list(map(client.sendall, chunks)))
        errors = sum(client.read() != "OK" for _ in range(megabytes * BATCH))
        # A commit needs only one follower. A read waits until its node has all the data.
        for node in cluster.nodes:
            wait_for(f"{node} to catch up", partial(node.call, "DBSIZE"), setup.timeout_s)
        took_s = time.monotonic() - start
        sending.result()
    # The leader sends each value to two followers.
    yield single("Bulk load", "% of the link", setup.share(2 * megabytes, took_s), note=f"{megabytes} MB")
    yield single("Bulk load", "errors", errors, 0)
    yield single("Bulk load", "elections", term(cluster) - before, 0)
    yield from small_writes("Bulk load", probe, 500)


def maintenance(tools: str, options: Namespace, has_valkey: bool) -> Iterator[Row]:
    setup = Setup("limited", tools, options, options.data_mb, 2, 0)
    times = {}
    with loaded(setup) as (cluster, spare):
        proxy = Proxy(cluster).start()
        for step in rolling_restart, bulk_load:
            yield from step(setup, cluster, proxy)
            settle(setup, cluster)
        before = term(cluster)
        with Probe(proxy, "INCR", "n").running() as probe:
            times[Raftkv.name] = [replace(setup, cluster, spare)]
        yield single("Replacement", "elections", term(cluster) - before, 0)
        yield from small_writes("Replacement", probe, None)
    if has_valkey:
        times[Valkey.name] = [full_sync(setup)]
    yield Row("Replacement", "s", times, note="against a full sync")
    yield Row("Replacement", "% of the link", {name: [setup.share(setup.data_mb, *times[name])] for name in times})


def lossy_transfer(tools: str, options: Namespace, has_valkey: bool) -> Iterator[Row]:
    setup = Setup("lossy", tools, options, min(options.data_mb, SMALL_MB), 60, 0.01)
    row, elections = Row("Snapshot transfer with loss", "s", {Raftkv.name: []}, Valkey.name, 1.5, str(setup)), 0
    for _ in range(options.rounds):
        with loaded(setup) as (cluster, spare):
            for node in cluster.nodes:
                node.save()
            before = term(cluster)
            row.samples[Raftkv.name].append(replace(setup, cluster, spare))
            elections += term(cluster) - before
        if has_valkey:
            row.samples.setdefault(Valkey.name, []).append(full_sync(setup))
    yield row
    yield single(row.name, "elections", elections, 0)


PARTS = {"Restart, Rolling restart, Bulk load, Replacement": maintenance, "Snapshot transfer with loss": lossy_transfer}

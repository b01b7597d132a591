"""The comparison groups of bench/run. Each starts fresh servers and yields rows.

Only one server is under load at a time, and its snapshots and replication finish before the next run.
"""

import shutil
import tempfile
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import quantiles
from typing import TypeVar

import loads
import measures
import operations
import proxies
import servers
from queues import (
    BULLMQ,
    BULLMQ_10_KB,
    CONSUMER_GROUP,
    LIBRARIES,
    Library,
    add_backlog,
    rate_and_cpu,
    rate_cpu_and_traffic,
    run_jobs,
    time_and_cpu_of_move,
)
from ratios import RATE, Row
from recommended import (
    LOADS,
    RaftkvRecommended,
    ValkeyConfirmedWithPassword,
    ValkeyWithPassword,
    busiest_cpu,
)
from relay import ROUND_TRIP_MS, RaftkvDistant
from servers import Etcd, Raftkv, Server, Valkey, ValkeyReplicated

S = TypeVar("S", bound=Server)
Cases = dict[str, tuple[Server, Callable[[], float]]]

# Name, rkv-bench flags, percentile, multiple of --seconds, baseline, target. At a million keys a
# snapshot is due about every two million SETs, so pipelined writes run longer. The 1 KiB row is last
# because it overwrites the 100-byte values.
HEADLINE = [
    ("SET, 1 client, p50", "--clients 1", "p50", 1, Valkey.name, 1.5),
    ("SET at 5,000/s, p99", "--rate 5000", "p99", 1, ValkeyReplicated.name, 1.0),
    ("SET, 50 clients", "", "", 1, ValkeyReplicated.name, 1.25),
    ("SET, pipeline 16", "-P 16", "", 4, Valkey.name, 1.0),
    ("GET, pipeline 16", "-w get -P 16", "", 1, Valkey.name, 1.1),
    ("SET 1 KiB, pipeline 16", "-P 16 --value-bytes 1024", "", 2, ValkeyReplicated.name, 1.5),
]
# The leader's CPU time per command, as a multiple of a single Valkey's.
CPU_TARGETS = {"SET, 50 clients": 1.0, "SET, pipeline 16": 0.8, "GET, pipeline 16": 1.0, "SET 1 KiB, pipeline 16": 1.0}
# A queue's rate and the leader's CPU time against a single Valkey, and its peer bytes against Valkey with replicas.
QUEUE_TARGETS = {BULLMQ: (0.65, 1.4, 0.0), BULLMQ_10_KB: (0.0, 0.0, 2.1)}
# With --packaged, these replace the targets above.
PACKAGED_HEADLINE_TARGETS = {"SET, 1 client, p50": 1.4}
PACKAGED_CPU_TARGETS = CPU_TARGETS | {"GET, pipeline 16": 0.9}
PACKAGED_QUEUE_TARGETS = QUEUE_TARGETS | {BULLMQ: (0.65, 1.3, 0.0)}
# Name, rkv-bench flags and percentile.
EQUALS = [
    ("SET, 1 client, p50", "-w set --clients 1", "p50"),
    ("GET, 1 client, p50", "-w get --clients 1", "p50"),
    ("SET, 50 clients", "-w set", ""),
    ("SET, pipeline 16", "-w set -P 16", ""),
    ("GET, pipeline 16", "-w get -P 16", ""),
]
BASIC = {"SET, 50 clients": "-w set", "GET, 50 clients": "-w get"}
# Name, rkv-bench flags, and whether the throughput is reported.
PROXY_LOADS = [
    ("SET, 50 clients", "-w set", True),
    ("SET, 1 client", "-w set --clients 1", False),
    ("GET and SET, 1 connection, pipeline 50", "-w mixed --clients 1 -P 50", True),
]
PIPELINED = {"SET, pipeline 16": "-w set -P 16", "GET, pipeline 16": "-w get -P 16"}


class RaftkvAlone(Raftkv):
    name = "raftkv, 1 node"
    nodes = 1


class ValkeyConfirmed(ValkeyReplicated):
    """Its loads wait until one of the two replicas has synced each write."""

    name = "Valkey + 2 replicas, WAITAOF"


@dataclass
class Run:
    """The settings of one group. Closing `cleanup` stops its servers and collects their failures."""

    tools: str
    options: Namespace
    kinds: list[type[Server]]
    failed: dict[str, list[str]]
    skipped: dict[str, str]
    cleanup: ExitStack

    def start(self, kind: type[S], keys: int) -> S:
        folder = self.cleanup.enter_context(tempfile.TemporaryDirectory(dir=self.options.dir))
        server = kind(self.tools, Path(folder).resolve())
        self.cleanup.callback(self.failed.setdefault(server.name, []).extend, server.failures)
        self.cleanup.callback(server.stop)
        measures.attempt(server, "start", server.start)
        if keys and not server.failures:
            measures.attempt(server, "fill", partial(loads.fill, server, keys))
        server.is_given_up = bool(server.failures)
        return server

    def start_available(self, kinds: list[type[Server]], keys: int) -> list[Server]:
        return [self.start(kind, keys) for kind in kinds if kind in self.kinds]

    def wanted(self, rows: dict[str, str]) -> dict[str, str]:
        return {name: flags for name, flags in rows.items() if self.options.only in name}

    def library_version(self, name: str, library: Library) -> str | None:
        """Return the installed version, or record that the row `name` is skipped."""
        if not (version := library.version()):
            self.skipped[name] = f"{library.interpreter} cannot load {library.name} ({library.installation})"
            measures.say(f"SKIPPED {name}: {self.skipped[name]}")
        return version

    def resp(self, server: Server, flags: str, follower: bool = False) -> tuple[Server, Callable[[], float]]:
        return server, partial(loads.resp, server, flags, self.options.keys, self.options.seconds, follower=follower)

    def compare(self, name: str, cases: Cases, baseline: str = "", target: float = 0, unit: str = RATE) -> Row:
        """Run every case once per round, in an order that rotates between rounds."""
        row = Row(name, unit, {label: [] for label in cases}, baseline, target, snapshots=[0, 0])
        labels = list(cases)

        def sample(label: str) -> None:
            server, load = cases[label]
            count = partial(server.snapshots, server.leader())
            before = count()
            value = load()
            after = count()
            server.settle()
            if label == labels[0]:
                row.snapshots[0] += after - before
                row.snapshots[1] += count() - after
            row.samples[label].append(value)
            measures.say(f"{name:<28} {label:<22} {value:9.2f} {unit}")

        for number in range(self.options.rounds):
            first = number % len(labels)
            for label in labels[first:] + labels[:first]:
                measures.attempt(cases[label][0], f"{name}, {label}", partial(sample, label))
        return row


def noting_cpu(row: Row, server: Server, load: Callable[[Server], float], seconds: int) -> float:
    """Run a load that returns a rate, and add the leader's CPU time per command to `row`."""
    rate, used = loads.leader_cpu(server, partial(load, server))
    row.samples.setdefault(server.name, []).append(used / (1000 * rate * seconds))
    return rate


def on_each_route(
    run: Run,
    name: str,
    unit: str,
    load: Callable[[Server, str], tuple[float, ...]],
    targets: tuple[float, ...],
    with_traffic: bool = False,
) -> Iterator[Row]:
    """Compare the leader, a follower and the proxy with the same runs of Valkey, on fresh servers.

    `load` takes a server and an endpoint. It returns a figure in `unit`, the leader's CPU time per job and,
    if `with_traffic`, the peer traffic per job. `targets` apply to those, with the clients on the leader.
    """
    kinds: list[type[Server]] = [Valkey, ValkeyReplicated] if with_traffic else [Valkey]
    # The end of the row's name, its unit, and the servers to compare with. The first of them is the baseline.
    figures = [("", unit, kinds), (", leader's CPU per job", "µs", kinds)]
    if with_traffic:
        figures.append((", peer bytes per job", "KB", [ValkeyReplicated]))
    cluster = run.start(proxies.RaftkvProxied, 0)
    routes: dict[str, tuple[Server, Callable[[], str]]] = {
        "on the leader": (cluster, cluster.leader),
        "on a follower": (cluster, cluster.survivor),
        "through the proxy": (cluster, lambda: cluster.proxy),
        **{valkey.name: (valkey, valkey.leader) for valkey in run.start_available(kinds, 0)},
    }
    results: dict[str, list[tuple[float, ...]]] = {label: [] for label in routes}

    def sample(label: str) -> float:
        server, endpoint = routes[label]
        results[label].append(result := load(server, endpoint()))
        return result[0]

    def columns(index: int, route: str, others: list[type[Server]]) -> dict[str, list[float]]:
        labels = [route, *(kind.name for kind in others if kind.name in routes)]
        return {routes[label][0].name: [result[index] for result in results[label]] for label in labels}

    cases: Cases = {label: (server, partial(sample, label)) for label, (server, _) in routes.items()}
    measured = run.compare(name, cases, unit=unit)
    run.cleanup.close()
    leader, follower, proxied, *_ = routes
    for index, (suffix, row_unit, others) in enumerate(figures):
        samples, snapshots = columns(index, leader, others), [] if index else measured.snapshots
        yield Row(f"{name}, {leader}{suffix}", row_unit, samples, others[0].name, targets[index], snapshots=snapshots)
        for route in (follower, proxied):
            yield Row(f"{name}, {route}{suffix}", row_unit, columns(index, route, others))


def queues(run: Run) -> Iterator[Row]:
    for library in LIBRARIES:
        jobs, name = library.jobs(run.options.jobs), library.describe(run.options.jobs)
        if run.options.only not in name or not (version := run.library_version(name, library)):
            continue
        with_traffic = bool(library.payload_kb and shutil.which("ss"))
        if library.payload_kb and not with_traffic:
            run.skipped["peer bytes per job"] = "no ss (Debian: iproute2)"
        load = partial(rate_cpu_and_traffic, library, jobs) if with_traffic else partial(rate_and_cpu, library, jobs)
        targets = (PACKAGED_QUEUE_TARGETS if run.options.packaged else QUEUE_TARGETS).get(library, (0, 0, 0))
        for row in on_each_route(run, name, RATE, load, targets, with_traffic):
            row.note = f"{library.name} {version}; no prefilled keys"
            yield row
    jobs = 5 * run.options.jobs
    if run.options.only in (name := f"One script that moves {jobs:,} jobs"):
        yield from on_each_route(run, name, "ms", partial(time_and_cpu_of_move, jobs), (2.5, 0))


def backlog(run: Run) -> Iterator[Row]:
    """Run the queues through the proxy and with a password, while --keys other jobs wait."""
    names = {library: library.describe(run.options.jobs) for library in [*LIBRARIES, CONSUMER_GROUP]}
    wanted = [it for it, name in names.items() if not it.payload_kb and run.options.only in name]
    if Valkey not in run.kinds or not (wanted := [it for it in wanted if run.library_version(names[it], it)]):
        return
    cluster, valkey = run.start(RaftkvRecommended, 0), run.start(ValkeyWithPassword, 0)
    routes: dict[str, tuple[Server, str]] = {cluster.name: (cluster, cluster.proxy), valkey.name: (valkey, valkey.leader())}
    for server, _ in routes.values():
        add_backlog(server, run.options.keys)

    def sample(library: Library, cpu: Row, label: str) -> float:
        rate, used = run_jobs(library, library.jobs(run.options.jobs), *routes[label])
        cpu.samples[label].append(used)
        return rate

    for library in wanted:
        name = f"{names[library]}, beside {run.options.keys:,} waiting jobs"
        cpu = Row(f"{name}, leader's CPU per job", "µs", {label: [] for label in routes}, Valkey.name)
        yield run.compare(name, {it: (routes[it][0], partial(sample, library, cpu, it)) for it in routes}, Valkey.name)
        yield cpu


def headline(run: Run) -> Iterator[Row]:
    if not (rows := [row for row in HEADLINE if run.options.only in row[0]]):
        return
    running = run.start_available([Raftkv, Valkey, ValkeyReplicated, Etcd], run.options.keys)
    stricter, cpu_targets = (PACKAGED_HEADLINE_TARGETS, PACKAGED_CPU_TARGETS) if run.options.packaged else ({}, CPU_TARGETS)
    for name, flags, percentile, factor, baseline, target in rows:
        seconds = factor * run.options.seconds
        cpu = Row(f"{name}, leader's CPU", "µs", {}, Valkey.name, cpu_targets.get(name, 0))
        load = partial(loads.resp, flags=flags, keys=run.options.keys, seconds=seconds, percentile=percentile)
        cases: Cases = {
            server.name: (server, partial(noting_cpu, cpu, server, load, seconds))
            for server in running
            if not (isinstance(server, Etcd) and "-P" in flags)  # etcd has no pipelines
        }
        row = run.compare(name, cases, baseline, stricter.get(name, target), "ms" if percentile else RATE)
        row.note = f"{seconds} s per run" + ("; overwrites 100-byte values" if "KiB" in name else "")
        yield row
        if cpu.target:
            yield cpu


def recommended(run: Run) -> Iterator[Row]:
    """Compare the clients of the proxy with those of Valkey, and with direct clients of the same leader."""
    if not (rows := [row for row in LOADS if run.options.only in row[0]]):
        return
    keys, seconds = run.options.keys, run.options.seconds
    cluster = run.start(RaftkvRecommended, keys)
    peers = [(Valkey, ValkeyWithPassword), (ValkeyReplicated, ValkeyConfirmedWithPassword)]
    routes: dict[str, tuple[Server, str]] = {
        cluster.name: (cluster, cluster.proxy),
        **{kind.name: (run.start(kind, keys), "") for plain, kind in peers if plain in run.kinds},
        "raftkv, direct": (cluster, ""),
    }

    def sample(cpu: Row, label: str, flags: str, percentile: str) -> float:
        server, via = routes[label]
        if isinstance(server, ValkeyConfirmedWithPassword) and "-w get" not in flags:
            flags += " --waitaof 1"
        load = partial(loads.report, server, flags, keys, seconds, via or server.leader())
        report, used = busiest_cpu(server, load)
        cpu.samples[label].append(used / report["requests"])
        return loads.figure(report, percentile)

    for name, flags, percentile, target, cpu_target in rows:
        cpu = Row(f"{name}, busiest node's CPU", "µs", {label: [] for label in routes}, Valkey.name, cpu_target)
        cases: Cases = {it: (routes[it][0], partial(sample, cpu, it, flags, percentile)) for it in routes}
        yield run.compare(name, cases, Valkey.name, target, "ms" if percentile else RATE)
        yield cpu


def equals(run: Run) -> Iterator[Row]:
    """Compare each size of cluster with the Valkey that has the closest guarantee."""
    keys, seconds = run.options.keys, run.options.seconds
    for ours, theirs, light_targets in [(RaftkvAlone, Valkey, (1.0, 0)), (Raftkv, ValkeyConfirmed, (2.0, 1.0))]:
        if (Valkey if theirs is Valkey else ValkeyReplicated) not in run.kinds:
            continue
        running: list[Server] = [run.start(ours, keys), run.start(theirs, keys)]
        for name, flags, percentile in EQUALS:
            if run.options.only in (name := f"{ours.name}: {name}"):
                cases: Cases = {
                    it.name: (it, partial(loads.resp, it, flags + confirmation(it, flags), keys, seconds, percentile))
                    for it in running
                }
                yield run.compare(name, cases, theirs.name, unit="ms" if percentile else RATE)
        for command, target in zip(("set", "get"), light_targets, strict=True):
            if run.options.only in (name := f"{ours.name}: {command.upper()} beside four bulk loads, p50"):
                bulk = Row(f"{name}, their rate", RATE, {it.name: [] for it in running}, theirs.name)
                cases = {it.name: (it, partial(beside_bulk, bulk, it, command, keys, seconds)) for it in running}
                yield run.compare(name, cases, theirs.name, target, "ms")
                yield bulk
        run.cleanup.close()
        # No library sends WAITAOF, so Valkey's replicas are asynchronous here.
        yield from equal_queues(run, ours, Valkey if theirs is Valkey else ValkeyReplicated)


def equal_queues(run: Run, ours: type[Server], theirs: type[Server]) -> Iterator[Row]:
    """Compare the rates of the job queues and the rate limiter, on servers without other keys."""

    def jobs_per_second(library: Library, server: Server) -> float:
        return rate_and_cpu(library, library.jobs(run.options.jobs), server, server.leader())[0]

    rows: dict[str, Callable[[Server], float]] = {
        f"{ours.name}: rate-limit script": partial(loads.rate_limit, seconds=run.options.seconds)
    }
    for library in LIBRARIES:
        name = f"{ours.name}: queue, {library.describe(run.options.jobs)}"
        if not library.payload_kb and run.options.only in name and run.library_version(name, library):
            rows[name] = partial(jobs_per_second, library)
    if wanted := [name for name in rows if run.options.only in name]:
        running = [run.start(ours, 0), run.start(theirs, 0)]
        for name in wanted:
            yield run.compare(name, {it.name: (it, partial(rows[name], it)) for it in running}, theirs.name)
        run.cleanup.close()


def confirmation(server: Server, flags: str) -> str:
    """The flag with which a write waits for a majority, if the server does not do that by itself."""
    return " --waitaof 1" if isinstance(server, ValkeyConfirmed) and "-w set" in flags else ""


def beside_bulk(bulk: Row, server: Server, command: str, keys: int, seconds: int) -> float:
    """Return the median latency of 50 light commands a second, and add the bulk rate to `bulk`."""
    heavy, light = "-w set --clients 4 -P 2000", f"-w {command} --clients 10"
    with ThreadPoolExecutor() as pool:
        rate = pool.submit(loads.resp, server, heavy + confirmation(server, heavy), keys, seconds)
        latency = loads.resp(server, f"{light} --rate 50{confirmation(server, light)}", keys, seconds, "p50")
    bulk.samples[server.name].append(rate.result())
    return latency


def followers(run: Run) -> Iterator[Row]:
    if rows := run.wanted(BASIC):
        server = run.start(Raftkv, run.options.keys)
        for name, flags in rows.items():
            yield run.compare(name, {"both followers": run.resp(server, flags, True), "leader": run.resp(server, flags)})


def http(run: Run) -> Iterator[Row]:
    if rows := run.wanted(BASIC):
        server = run.start(servers.RaftkvHttp, run.options.keys)
        for name, flags in rows.items():
            load = partial(loads.http, server, "GET" if "GET" in name else "PUT", run.options.keys, run.options.seconds)
            yield run.compare(name, {"HTTP": (server, load), "RESP": run.resp(server, flags)}, "RESP", 0.7)


def tls(run: Run) -> Iterator[Row]:
    if rows := run.wanted(BASIC | PIPELINED):
        secure, plain = run.start(servers.RaftkvTls, run.options.keys), run.start(Raftkv, run.options.keys)
        for name, flags in rows.items():
            cases = {"TLS": run.resp(secure, flags), "plaintext": run.resp(plain, flags)}
            yield run.compare(name, cases, "plaintext", 0.75)


def script(run: Run) -> Iterator[Row]:
    if run.options.only in (name := "Rate-limit script, one key, all nodes"):
        running = run.start_available([Raftkv, Valkey], run.options.keys)
        cases: Cases = {one.name: (one, partial(loads.rate_limit, one, run.options.seconds)) for one in running}
        yield run.compare(name, cases, Valkey.name, 0.8)


def distant(run: Run) -> Iterator[Row]:
    """Compare scripts with plain SETs where a round trip between nodes dominates the latency."""
    server, seconds = run.start(RaftkvDistant, 0), run.options.seconds
    sha = servers.ask(server.endpoints[0], "SCRIPT", "LOAD", loads.RATE_LIMIT)
    limit, plain = f"EVALSHA {sha} 1 limit:__rand_int__ {10**12}", f"SET bench:__rand_int__ {loads.VALUE}"
    beside = partial(loads.median_beside, server, seconds=seconds)
    many = partial(loads.median_of_many, server, clients=200, seconds=seconds)
    busy = partial(beside, plain, [plain] * 8)
    # Name, the load, the same load with every script replaced by a SET, target.
    for name, measured, baseline, target in [
        ("Script, 1 client", partial(beside, limit, []), partial(beside, plain, []), 0),
        ("Script beside 8 callers of SET", partial(beside, limit, [plain] * 8), busy, 1.25),
        ("Script beside 8 callers of scripts", partial(beside, limit, [limit] * 8), busy, 1.25),
        ("SET beside 8 callers of scripts", partial(beside, plain, [limit] * 8), busy, 1.25),
        ("Rate-limit script, 200 clients", partial(many, limit), partial(many, plain), 1.25),
    ]:
        if run.options.only in name:
            cases: Cases = {"measured": (server, measured), "only SETs": (server, baseline)}
            row = run.compare(name, cases, "only SETs", target, "ms")
            row.note = f"p50; {ROUND_TRIP_MS} ms round trip; no prefilled keys"
            yield row
    if run.options.only in (name := "Leader CPU per redis.call"):
        cases = {"measured": (server, partial(loads.cpu_per_call, server, seconds))}
        for valkey in run.start_available([Valkey], 0):
            cases[valkey.name] = valkey, partial(loads.cpu_per_call, valkey, seconds)
        row = run.compare(name, cases, Valkey.name, 2.0, "µs")
        row.note = f"{loads.CALLS_PER_SCRIPT} calls per script, SET and GET in turn; 16 clients"
        yield row


def zones(run: Run) -> Iterator[Row]:
    """Compare with a SET on the leader, which takes one round trip between nodes and one sync."""
    server: Raftkv = run.start(RaftkvDistant, 0)
    seconds = run.options.seconds
    sha = servers.ask(server.endpoints[0], "SCRIPT", "LOAD", loads.RATE_LIMIT)
    limit, plain = f"EVALSHA {sha} 1 limit:__rand_int__ {10**12}", f"SET bench:__rand_int__ {loads.VALUE}"
    alone = partial(loads.median_beside, server, others=[], seconds=seconds)
    leader, follower = server.leader(), server.survivor()
    rows: list[tuple[str, Callable[[], float], float]] = [
        ("SET through a follower", partial(alone, plain, endpoint=follower), 1.35),
        ("Script through a follower", partial(alone, limit, endpoint=follower), 1.35),
        ("RPUSH to BLPOP on the leader", partial(loads.median_handoff, leader, seconds), 1.3),
        ("RPUSH to BLPOP on a follower", partial(loads.median_handoff, follower, seconds), 1.6),
    ]
    for name, measured, target in rows:
        if run.options.only in name:
            cases: Cases = {"measured": (server, measured), "SET on the leader": (server, partial(alone, plain))}
            row = run.compare(name, cases, "SET on the leader", target, "ms")
            row.note = f"p50; {ROUND_TRIP_MS} ms round trip"
            yield row
    yield from lease_reads(run)


def lease_reads(run: Run) -> Iterator[Row]:
    """Reads of a client that sets no read mode, beside the node that leader priority has chosen."""
    names = ["Lease read on the preferred leader", "Lease read through a proxy beside it"]
    if not any(run.options.only in name for name in names):
        return
    server = run.start(proxies.RaftkvPlaced, 0)
    if server.failures:
        return
    for name, endpoint in zip(names, [server.near, server.proxy], strict=True):
        if run.options.only in name:
            alone = partial(loads.median_beside, server, others=[], seconds=run.options.seconds, endpoint=endpoint)
            cases: Cases = {
                "measured": (server, partial(alone, "EXISTS bench:__rand_int__")),
                "SET there": (server, partial(alone, f"SET bench:__rand_int__ {loads.VALUE}")),
            }
            row = run.compare(name, cases, "SET there", 0.2, "ms")
            row.note = f"p50; {ROUND_TRIP_MS} ms round trip"
            yield row


def faults(run: Run) -> Iterator[Row]:
    """The time from a fault of the leader to the next acknowledged write, under a steady load."""
    for name, kind, fault in operations.FAULTS:
        if run.options.only in name:
            server = run.start(kind, 0)
            times = partial(operations.failover_times, server, fault, 4 * run.options.rounds)
            values = measures.attempt(server, name, times) or []
            note = f"p95 {quantiles(values, n=20, method='inclusive')[-1]:.0f} ms of {len(values)}" if values else ""
            yield Row(name, "ms", {server.name: values}, note=note)
            run.cleanup.close()


def commands(run: Run) -> Iterator[Row]:
    running = run.start_available([Raftkv, Valkey], 0)
    for server in running:
        operations.add_places(server)
    for name, text in {
        "PFADD": "visitors __rand_int__",
        "BITFIELD": "counters INCRBY u16 #500 1",
        "GEOSEARCH": "places FROMLONLAT 13.5 52.5 BYRADIUS 3 km ASC",
    }.items():
        if run.options.only in name:
            load = partial(loads.cpu_per_command, flags=f"-r 1000000 {name} {text}", count=20_000 * run.options.seconds)
            cases: Cases = {one.name: (one, partial(load, one)) for one in running}
            yield run.compare(f"{name}, leader's CPU", cases, Valkey.name, 3, "µs")
    if run.options.only in (name := "100,000 hash fields expiring at once"):
        yield once(name, "elections", running[:1], operations.elections_while_fields_expire)


def copies(run: Run) -> Iterator[Row]:
    keys, seconds = run.options.keys, run.options.seconds
    server = run.start(Raftkv, keys)
    pipelined = partial(loads.resp, server, "-P 16", keys, seconds)
    for place, parent in {"the nodes' disk": server.folder, "another device (tmpfs)": Path("/dev/shm")}.items():
        if run.options.only in (name := f"SET, pipeline 16, with a backup to {place}"):
            cases: Cases = {"measured": (server, partial(operations.with_backup, server, parent, pipelined))}
            yield run.compare(name, cases | {"baseline": (server, pipelined)}, "baseline", 0.9)
    if run.options.only in (name := "Import of an RDB file, against pipelined SET"):
        peaks: list[float] = []
        cases = {"measured": (server, partial(operations.import_rate, server, peaks))}
        yield (row := run.compare(name, cases | {"baseline": (server, pipelined)}, "baseline", 0.5))
        row.note = f"rkv-cli peaked at {max(peaks, default=0):.0f} MiB"


def collections(run: Run) -> Iterator[Row]:
    commands = {
        "HSET": f"hash __rand_int__ {loads.VALUE}",
        "LPUSH": f"list {loads.VALUE}",
        "LPOP": "",
        "SADD": "set __rand_int__",
        "ZADD": "zset __rand_int__ __rand_int__",
    }
    if not (rows := run.wanted(commands)):
        return
    keys, seconds = run.options.keys, run.options.seconds
    server = run.start(Raftkv, keys)
    cases: Cases = {
        name: (server, partial(loads.command, server, f"{name} {arguments}", keys, seconds))
        for name, arguments in {"SET": f"bench:__rand_int__ {loads.VALUE}", **rows}.items()
    }
    if "LPOP" in cases:
        cases["LPOP"] = server, partial(loads.lpop, server, min(keys, 40_000 * seconds))
    samples = run.compare("collections", cases).samples
    for name in rows:
        yield Row(name, RATE, {"command": samples[name], "SET": samples["SET"]}, "SET", 0.7, "one key")


def once(name: str, unit: str, running: list[Server], measure: Callable[[Server], float], target: float = 0) -> Row:
    values = {server.name: measures.attempt(server, name, partial(measure, server)) for server in running}
    samples = {label: [] if value is None else [value] for label, value in values.items()}
    return Row(name, unit, samples, Valkey.name, target, "one run")


def resident(server: Server) -> float:
    return float(server.resident_mib())


def growth(count: int, command: str, check: str, server: Server) -> float:
    before = resident(server)
    loads.integer(server, "DEL", "bench:probe")
    loads.benchmark(server.leader(), f"-n {count} -r {count} --sequential -P 20 {command}")
    loads.expect(server, check, count)
    server.settle()
    return resident(server) - before


def elections(members: int, server: Server) -> float:
    """Count the terms that start while the sorted set is changed, snapshotted under load and deleted."""
    before = operations.term(server)
    change = partial(loads.command, server, "ZINCRBY zset 1000 member:__rand_int__", members, 1)
    change()
    server.settle()
    counts = {endpoint: server.snapshots(endpoint) for endpoint in server.endpoints}
    for endpoint in counts:
        servers.ask(endpoint, "RAFT", "SNAPSHOT")
    change()
    servers.wait_for("a snapshot on each node", lambda: all(server.snapshots(one) > counts[one] for one in counts))
    loads.expect(server, "DEL zset", 1)
    time.sleep(2)  # Longer than an election timeout: the set may be freed after the reply.
    return operations.term(server) - before


def memory(run: Run) -> Iterator[Row]:
    members, hashes = run.options.keys, max(1, run.options.keys // 10)
    fields = " ".join(f"field{number} {'x' * 16}" for number in range(5))
    for name, count, command, check in [
        (f"{hashes:,} hashes of five 16-byte values", hashes, f"HSET hash:__rand_int__ {fields}", "DBSIZE"),
        (f"Sorted set of {members:,}", members, "ZADD zset __rand_1st__ member:__rand_int__", "ZCARD zset"),
    ]:
        if run.options.only not in name:
            continue
        running = run.start_available([Raftkv, Valkey], 0)
        yield once(f"{name}, RSS growth", "MiB", running, partial(growth, count, command, check), 1.25)
        for server in running:
            server.is_given_up = bool(server.failures)
        yield once(f"{name}, total RSS", "MiB", running, resident)
        if "zset" in command:
            yield once("Changing, snapshotting and deleting it", "elections", running[:1], partial(elections, members))
        run.cleanup.close()


def large(run: Run) -> Iterator[Row]:
    if rows := run.wanted(PIPELINED):
        keys = 10 * run.options.keys
        running = run.start_available([Raftkv, Valkey], keys)
        yield once(f"{keys:,} keys, total RSS", "MiB", running, resident)
        for name, flags in rows.items():
            cases: Cases = {one.name: (one, partial(loads.resp, one, flags, keys, run.options.seconds)) for one in running}
            yield run.compare(f"{keys:,} keys, {name}", cases)


def checks(run: Run) -> Iterator[Row]:
    keys = 10 * run.options.keys
    server = run.start(Raftkv, keys)
    for name, flags in run.wanted({"SET, 50 clients": "-w set", "GET, pipeline 16": "-w get -P 16"}).items():
        load = partial(loads.resp, server, flags, keys, run.options.seconds)
        labels = {"scrub": "scrub", "comparison": "compare", "neither": ""}
        cases: Cases = {it: (server, partial(operations.during_check, server, labels[it], load)) for it in labels}
        both = run.compare(f"{keys:,} keys, {name}", cases, "neither")
        for label in ("scrub", "comparison"):
            samples = {it: both.samples[it] for it in (label, "neither")}
            yield Row(f"{both.name}, during a {label}", RATE, samples, "neither", 0.95)


def proxy_faults(run: Run) -> Iterator[Row]:
    for name, fault, limit in [
        ("Longest delay, the client's node is killed", operations.kill, 50),
        ("Longest delay, the client's node hangs", operations.pause, 500),
    ]:
        if run.options.only in name:
            server = run.start(proxies.RaftkvProxied, 0)
            delay = partial(proxies.longest_delay, server, fault)
            delays = [measures.attempt(server, name, delay) for _ in range(run.options.rounds)]
            samples = {"proxy": [value for value in delays if value is not None]}
            yield Row(name, "ms", samples, note="that node is the leader", limit=limit)
            run.cleanup.close()


def proxy_speed(run: Run) -> Iterator[Row]:
    """The proxy prefers the leader and HAProxy does not, so a third route separates that effect."""
    rows = [row for row in PROXY_LOADS if run.options.only in row[0]]
    shared = f"GET and SET, 1 connection, {proxies.SHARED_RATE:,}/s, p50"
    if not rows and run.options.only not in shared:
        return
    keys, seconds = max(1, run.options.keys // 10), max(1, 2 * run.options.seconds // 3)
    server, routes = run.start(proxies.RaftkvBalanced, keys), ["proxy", "HAProxy", "HAProxy to the leader"]

    def sample(latency: Row, route: str, flags: str) -> float:
        rate, median = proxies.rate_and_median(server, route, flags, keys, seconds)
        latency.samples[route].append(median)
        return rate

    def sample_shared(route: str) -> float:
        return proxies.median_of_shared(server.address(route), keys, seconds)

    note = f"{seconds} s per run; {keys:,} keys"
    for name, flags, has_throughput in rows:
        latency = Row(f"{name}, p50", "ms", {route: [] for route in routes}, "HAProxy", 1.15)
        cases: Cases = {route: (server, partial(sample, latency, route, flags)) for route in routes}
        throughput = run.compare(name, cases, "HAProxy", 0.9)
        throughput.note = latency.note = note
        yield from [throughput, latency] if has_throughput else [latency]
    if run.options.only in shared:
        cases = {route: (server, partial(sample_shared, route)) for route in routes}
        latency = run.compare(shared, cases, "HAProxy", 1.15, "ms")
        latency.note = note
        yield latency


def proxy_cpu(run: Run) -> Iterator[Row]:
    """Compare the proxy's CPU time per command with the leader's for a client that connects directly."""
    rows = run.wanted({f"{name}, CPU per command": flags for name, flags in PIPELINED.items()})
    if not rows:
        return
    keys, seconds = max(1, run.options.keys // 10), run.options.seconds
    server = run.start(proxies.RaftkvProxied, keys)
    for name, flags in rows.items():
        cases: Cases = {
            route: (server, partial(proxies.cpu_per_command, server, route == "proxy", flags, keys, seconds))
            for route in ("proxy", "leader")
        }
        yield run.compare(name, cases, "leader", 0.6, "µs")


def proxy_zones(run: Run) -> Iterator[Row]:
    """The round trips of a write are the latency that the relay adds, divided by one round trip."""
    if run.options.only in (name := "SET beside a follower, distant nodes"):
        distant, local = run.start(proxies.RaftkvZoned, 0), run.start(proxies.RaftkvProxied, 0)
        seconds, plain = max(1, run.options.seconds // 3), f"SET bench:__rand_int__ {loads.VALUE}"
        cases: Cases = {
            "distant": (distant, partial(distant.median_write, seconds)),
            "local": (local, lambda: loads.median_beside(local, plain, [], seconds, local.proxy)),
        }
        far, near = run.compare(name, cases, unit="ms").samples.values()
        yield Row(f"{name}, p50", "ms", {"proxy": far}, note=f"{ROUND_TRIP_MS} ms round trip; {seconds} s per run")
        # After a failed run, the remaining samples no longer pair up.
        pairs = zip(far, near, strict=True) if len(far) == len(near) else []
        trips = [(one - other) / ROUND_TRIP_MS for one, other in pairs]
        yield Row(name, "round trips", {"proxy": trips}, note="one round trip, with the relay's overhead", limit=1.5)


def proxy_connections(run: Run) -> Iterator[Row]:
    if run.options.only in (name := "Extra log entries of a new connection with one write"):
        server = run.start(proxies.RaftkvProxied, 0)
        entries = partial(proxies.entries_per_connection, server)
        extra = measures.attempt(server, name, lambda: entries(server.proxy) - entries(server.leader()))
        note = f"mean of {proxies.SHORT_CONNECTIONS} connections, against direct ones"
        yield Row(name, "entries", {"proxy": [] if extra is None else [extra]}, note=note, limit=0)
        run.cleanup.close()
    if run.options.only in (name := f"{run.options.connections:,} connections with jobs through a node's death"):
        server = run.start(proxies.RaftkvProxied, 0)
        result = measures.attempt(server, name, partial(proxies.jobs_through_a_death, server, run.options.connections))
        errors, peaks = ([result[0].total()], [result[1]]) if result else ([], [])
        note = "; ".join(f"{count}: {kind}" for kind, count in result[0].most_common(5)) if result else ""
        yield Row(name, "errors", {"proxy": errors}, note=note, limit=0)
        yield Row(f"{name}, the proxy's peak RSS", "MiB", {"proxy": peaks}, note="one run", limit=200)


def proxy(run: Run) -> Iterator[Row]:
    for part in (proxy_faults, proxy_speed, proxy_cpu, proxy_zones, proxy_connections):
        yield from part(run)
        run.cleanup.close()


def limited(run: Run) -> Iterator[Row]:
    # The other groups must run without the packages that this module needs.
    import links

    for name, part in links.PARTS.items():
        if run.options.only in name:
            try:
                for row in part(run.tools, run.options, Valkey in run.kinds):
                    measures.say(f"{row.name:<40} {row.cell(Raftkv.name)} {row.unit}")
                    yield row
            except links.Unavailable as reason:
                run.skipped[name] = str(reason)
            except links.FAILURES as error:
                run.failed[name] = [str(error)]


GROUPS = (
    recommended, queues, backlog, equals, headline, followers, http, tls, script, distant, zones, faults, proxy,
    collections, commands, copies, memory, large, checks, limited,
)
ALL = {group.__name__: group for group in GROUPS}


def missing(group: str) -> str | None:
    """Return the reason why a group cannot run here, if any."""
    if group == "http" and not shutil.which("wrk"):
        return "no wrk (Debian: wrk)"
    if group == "limited" and not (find_spec("pytest") and find_spec("requests")):
        return "no pytest or no requests (pip install pytest requests)"
    if group == "proxy" and not shutil.which("haproxy"):
        return "no haproxy on PATH (Debian: haproxy, in /usr/sbin)"
    if group in ("distant", "zones", "faults", "proxy") and not shutil.which("cc"):
        return "no cc to compile the relay (Debian: build-essential)"
    if group in ("script", "distant", "collections", "commands", "memory") and not shutil.which("valkey-benchmark"):
        return "no valkey-benchmark 9.1 or later (conda-forge: valkey-server)"
    return None

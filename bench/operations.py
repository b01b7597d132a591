"""Measurements of operations: failover, mass expiry, continuous backup and imports."""

import os
import random
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import loads
import measures
from relay import RaftkvDistant
from servers import Failed, Raftkv, Server, ask, info, wait_for

# Starts or ends a fault of the node at a position.
Fault = Callable[[Raftkv, int, bool], None]


def kill(server: Raftkv, position: int, starts: bool) -> None:
    if starts:
        server.end(position)
    else:
        server.spawn(position)


def pause(server: Raftkv, position: int, starts: bool) -> None:
    server.processes[position].send_signal(signal.SIGSTOP if starts else signal.SIGCONT)


def cut(server: Raftkv, position: int, starts: bool) -> None:
    assert isinstance(server, RaftkvDistant)
    server.cut_off(position if starts else None)


class RaftkvRelayed(RaftkvDistant):
    name = Raftkv.name
    round_trip_ms = 0


FAULTS: list[tuple[str, type[Raftkv], Fault]] = [
    ("Leader killed", Raftkv, kill),
    ("Leader paused", Raftkv, pause),
    ("Leader cut off", RaftkvRelayed, cut),
    ("Leader cut off, distant nodes", RaftkvDistant, cut),
]


def failover_times(server: Raftkv, fault: Fault, count: int) -> list[float]:
    times = []
    for _ in range(count):
        # Followers are more patient with a leader during its first second.
        time.sleep(1.2)
        leader = server.position()
        others = [one for position, one in enumerate(server.endpoints) if position != leader]
        times.append(measures.next_write_ms(server, others, partial(fault, server, leader, True)))
        fault(server, leader, False)
        server.wait_until_whole()
    return times


def term(server: Server) -> int:
    return max(int(info(one, "raft")["raft_term"]) for one in server.endpoints)


def elections_while_fields_expire(server: Server) -> float:
    before, deadline, leader = term(server), str(int(1000 * (time.time() + 5))), server.leader()
    for start in range(0, 100_000, 1000):
        fields = [f"field{number}" for number in range(start, start + 1000)]
        loads.integer(server, "HSET", "expiring", *(word for field in fields for word in (field, "1")))
        ask(leader, "HPEXPIREAT", "expiring", deadline, "FIELDS", "1000", *fields)
    loads.expect(server, "HLEN expiring", 100_000)
    wait_for("the fields to expire", lambda: loads.integer(server, "EXISTS", "expiring") == 0)
    return term(server) - before


def add_places(server: Server) -> None:
    """10,000 points in one degree of longitude and latitude."""
    draw = random.Random(1).random
    for start in range(0, 10_000, 1000):
        points = [(13 + draw(), 52 + draw(), number) for number in range(start, start + 1000)]
        loads.integer(server, "GEOADD", "places", *(str(word) for point in points for word in point))


def cli(server: Server, *arguments: str) -> list[str]:
    return [f"{server.tools}/rkv-cli", "-c", ",".join(server.endpoints), *arguments]


def with_backup(server: Server, parent: Path, load: Callable[[], float]) -> float:
    """Run a load once a continuous backup to a new directory in `parent` has caught up."""

    def is_current() -> bool:
        metrics = (ask(one, "RAFT", "REPORT", "METRICS", timeout=30) or "" for one in server.endpoints)
        ages = (text.partition("\nraftkv_backup_age_seconds ")[2].partition("\n")[0] for text in metrics)
        return any(age and float(age) < time.monotonic() - started for age in ages)

    started = time.monotonic()
    with (
        tempfile.TemporaryDirectory(dir=parent) as directory,
        subprocess.Popen(cli(server, "backup", directory), stderr=subprocess.DEVNULL) as backup,
    ):
        try:
            wait_for("the backup to catch up", is_current, 120)
            server.settle()
            rate = load()
            if backup.poll() is not None:
                raise Failed(f"the backup ended with {backup.returncode}")
            return rate
        finally:
            backup.terminate()


def import_rate(server: Server, peaks: list[float]) -> float:
    """Thousands of keys per second into an empty cluster. Adds the importer's memory in MiB to `peaks`."""
    file, keys = server.folder / "dump.rdb", loads.integer(server, "DBSIZE")
    if not file.exists():
        loads.output(cli(server, "export", str(file)))
    ask(server.leader(), "FLUSHALL", timeout=30)
    server.settle()
    started = time.monotonic()
    importer = subprocess.Popen(cli(server, "import", str(file)), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    _, status, usage = os.wait4(importer.pid, 0)
    took = time.monotonic() - started
    if status:
        raise Failed(f"the import ended with status {status}")
    loads.expect(server, "DBSIZE", keys)
    peaks.append(usage.ru_maxrss / 1024)
    return keys / took / 1000


def during_check(server: Raftkv, check: str, load: Callable[[], float]) -> float:
    """Run a load while all nodes run the check, "scrub" or "compare", or neither for ""."""

    def running() -> set[tuple[str, bool]]:
        states = [info(one, "raft") for one in server.endpoints]
        return {(it, state[f"raft_{it}_state"] == "running") for it in ("scrub", "compare") for state in states}

    def turn_on(wanted: str) -> None:
        intervals = "".join(f"{it}_interval_ms = {1000 * (it == wanted)}\n" for it in ("scrub", "compare"))
        path = server.folder / "node.toml"
        path.write_text(f"[storage]\n{intervals}[cluster]{path.read_text().partition('[cluster]')[2]}")
        for one in server.endpoints:
            ask(one, "CONFIG", "RELOAD")
        wait_for("the checks to start or end", lambda: running() == {(it, it == wanted) for it in ("scrub", "compare")})

    term = info(server.leader(), "raft")["raft_term"]
    turn_on(check)
    result = load()
    if check and (check, False) in running():
        raise Failed(f"the {check} ended before the load; use more --keys")
    turn_on("")
    if info(server.leader(), "raft")["raft_term"] != term:
        raise Failed("there was an election")
    return result

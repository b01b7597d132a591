"""Load generators for bench/run. A run with any error reply raises Failed and yields no figure."""

import csv
import os
import random
import re
import socket
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import measures
from servers import Failed, Raftkv, RaftkvHttp, RaftkvTls, Server, ask

VALUE = "x" * 100
TIMEOUT_SECONDS = 600
SMALL_KEYSPACE = 10_000
MAX_PAUSE_SECONDS = 0.005
# The limit is never reached, so every call writes.
RATE_LIMIT = """
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('EXPIRE', KEYS[1], 3600) end
return count <= tonumber(ARGV[1]) and 1 or 0
"""
CALLS_PER_SCRIPT = 100
MANY_CALLS = f"""
for _ = 1, {CALLS_PER_SCRIPT // 2} do
  redis.call('SET', KEYS[1], ARGV[1])
  redis.call('GET', KEYS[1])
end
"""


def output(command: list[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    if done.returncode:
        raise Failed(f"{command[0]} exited with {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def integer(server: Server, *command: str) -> int:
    reply = ask(server.leader(), *command, timeout=30) or "no reply"
    if not reply.startswith(":"):
        raise Failed(f"{command[0]}: {reply}")
    return int(reply[1:])


def expect(server: Server, command: str, expected: int) -> None:
    if (actual := integer(server, *command.split())) != expected:
        raise Failed(f"{command} returned {actual}, expected {expected}")


def report(server: Server, flags: str, keys: int, seconds: int, endpoints: str) -> dict[str, Any]:
    """Run rkv-bench, and return its report."""
    # A warm-up hides part of each snapshot cycle, so only TLS gets one, to exclude its handshakes.
    options = f"{flags} --keys {keys} --warm-up {int(isinstance(server, RaftkvTls))}".split()
    if "--value-bytes" not in options:
        options += ["--value-bytes", str(len(VALUE))]
    result: dict[str, Any] = measures.bench(server.tools, server, options, seconds, endpoints, TIMEOUT_SECONDS)
    if result["errors"] or not result["requests"]:
        raise Failed(f"{result['requests']} requests, errors: {result['errors']}")
    return result


def figure(result: dict[str, Any], percentile: str) -> float:
    """A report's thousands of requests per second, or a latency percentile in ms."""
    return float(result["latency_ms"][percentile] if percentile else result["requests_per_second"] / 1000)


def resp(server: Server, flags: str, keys: int, seconds: int, percentile: str = "", follower: bool = False) -> float:
    """Run rkv-bench on the leader or on both followers, and return its figure."""
    leader = server.leader()
    endpoints = ",".join(one for one in server.endpoints if one != leader) if follower else leader
    return figure(report(server, flags, keys, seconds, endpoints), percentile)


def fill(server: Server, keys: int) -> None:
    resp(server, "-w get --fill", keys, 1)
    server.settle()


def http(server: RaftkvHttp, method: str, keys: int, seconds: int) -> float:
    """Run wrk on random prefilled keys, with JSON bodies and 50 keep-alive connections."""
    body = f"""'{{"value":"{VALUE}"}}'""" if method == "PUT" else "nil"
    script = server.folder / "wrk.lua"
    script.write_text(
        f'function init() template = wrk.format("{method}", "/kv/bench:%012d", nil, {body}) end\n'
        f"function request() return template:format(math.random(0, {keys - 1})) end\n"
    )
    url = f"http://{server.http[server.position()]}"
    text = output(["wrk", "-t1", "-c50", f"-d{seconds}s", "-s", str(script), url])
    if errors := re.search(r"(Non-2xx|Socket errors).*", text):
        raise Failed(f"wrk: {errors[0]}")
    return float(text.partition("Requests/sec:")[2].split()[0]) / 1000


def benchmark_figure(endpoint: str, flags: str, column: str) -> float:
    """Run valkey-benchmark, which exits with status 1 at the first error reply."""
    host, port = endpoint.split(":")
    text = output(["valkey-benchmark", "-h", host, "-p", port, "--csv", *flags.split()])
    return float(next(csv.DictReader(text.splitlines()))[column])


def benchmark(endpoint: str, flags: str) -> float:
    """Return thousands of requests per second."""
    return benchmark_figure(endpoint, flags, "rps") / 1000


def command(server: Server, text: str, keys: int, seconds: int) -> float:
    return benchmark(server.leader(), f"-r {keys} --duration {seconds} {text}")


def lpop(server: Server, count: int) -> float:
    """Pop from a list that stays non-empty, so that no reply is nil."""
    integer(server, "DEL", "queue")
    benchmark(server.leader(), f"-n {count // 10 + 100} LPUSH queue" + f" {VALUE}" * 10)
    server.settle()
    before = integer(server, "LLEN", "queue")
    rate = benchmark(server.leader(), f"-n {count} LPOP queue")
    if not 0 < (after := integer(server, "LLEN", "queue")) <= before - count:
        raise Failed(f"{count} LPOPs left {after} of {before} elements")
    return rate


def rate_limit(server: Server, seconds: int) -> float:
    """Spread 50 clients over the nodes that accept writes. A single node also gets three generator processes."""
    sha = ask(server.leader(), "SCRIPT", "LOAD", RATE_LIMIT)
    flags = [f"-c {clients} --duration {seconds} EVALSHA {sha} 1 limit {10**12}" for clients in (17, 17, 16)]
    integer(server, "DEL", "limit")
    endpoints = server.endpoints if isinstance(server, Raftkv) else [server.leader()]
    with ThreadPoolExecutor(3) as pool:
        rate = sum(pool.map(benchmark, endpoints * 3, flags))
    if (count := integer(server, "INCRBY", "limit", "0")) < 0.95 * rate * 1000 * seconds:
        raise Failed(f"the script counted only {count} calls at a reported {rate:.1f} k/s")
    return rate


def call_with_pauses(endpoint: str, text: str, seconds: int) -> list[float]:
    """Repeat a command that has a one-line reply; return the latencies in ms.

    Without random pauses, all clients fall into step and share each round trip. That would hide
    the cost of arriving while another write is in flight.
    """
    host, port = endpoint.split(":")
    latencies, end = [], time.monotonic() + seconds
    with socket.create_connection((host, int(port)), timeout=30) as connection, connection.makefile("rb") as replies:
        while time.monotonic() < end:
            time.sleep(random.uniform(0, MAX_PAUSE_SECONDS))
            request = text.replace("__rand_int__", f"{random.randrange(SMALL_KEYSPACE):012}").encode() + b"\r\n"
            sent = time.monotonic()
            connection.sendall(request)
            reply = replies.readline()
            latencies.append(1000 * (time.monotonic() - sent))
            if not reply.startswith((b"+", b":")):
                raise Failed(f"{text.split()[0]}: {reply!r}")
    return latencies


def median_beside(server: Server, measured: str, others: list[str], seconds: int, endpoint: str = "") -> float:
    """The median latency in ms of one client, by default on the leader, beside one more per other command."""
    call = partial(call_with_pauses, endpoint or server.leader(), seconds=seconds)
    with ThreadPoolExecutor(1 + len(others)) as pool:
        latencies, *_ = pool.map(call, [measured, *others])
    return median(latencies)


def median_of_many(server: Server, text: str, clients: int, seconds: int) -> float:
    """The median latency in ms of clients on the leader that never pause."""
    flags = f"-c {clients} -r {SMALL_KEYSPACE} --duration {seconds} {text}"
    return benchmark_figure(server.leader(), flags, "p50_latency_ms")


def cpu_seconds(pid: int) -> float:
    """The user and system time of a process so far."""
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def leader_cpu(server: Server, load: Callable[[], float]) -> tuple[float, float]:
    """Run a load; return its result and the leader's user and system time in microseconds."""
    leader = server.leader()
    pid = server.processes[server.endpoints.index(leader)].pid
    before = cpu_seconds(pid)
    result = load()
    used = cpu_seconds(pid) - before
    if server.leader() != leader:
        raise Failed("the leader changed during the run")
    return result, used * 1e6


def cpu_per_command(server: Server, flags: str, count: int) -> float:
    return leader_cpu(server, partial(benchmark, server.leader(), f"-n {count} {flags}"))[1] / count


def cpu_per_call(server: Server, seconds: int) -> float:
    """Microseconds that the leader's process spends per `redis.call`."""
    sha = ask(server.leader(), "SCRIPT", "LOAD", MANY_CALLS)
    flags = f"-c 16 -r {SMALL_KEYSPACE} EVALSHA {sha} 1 calls:__rand_int__ {VALUE}"
    return cpu_per_command(server, flags, 4000 * seconds) / CALLS_PER_SCRIPT


def median_handoff(endpoint: str, seconds: int) -> float:
    """The median time in ms from sending RPUSH until a client in BLPOP on the same node has the element."""
    host, port = endpoint.split(":")
    latencies, end = [], time.monotonic() + seconds
    with (
        socket.create_connection((host, int(port)), timeout=30) as producer,
        socket.create_connection((host, int(port)), timeout=30) as worker,
    ):
        while time.monotonic() < end:
            worker.sendall(b"BLPOP jobs 0\r\n")
            time.sleep(random.uniform(2, 3) * MAX_PAUSE_SECONDS)
            sent = time.monotonic()
            producer.sendall(b"RPUSH jobs job\r\n")
            popped = worker.recv(1024)
            latencies.append(1000 * (time.monotonic() - sent))
            if (pushed := producer.recv(1024)) != b":1\r\n" or not popped.endswith(b"\njob\r\n"):
                raise Failed(f"RPUSH: {pushed!r}, BLPOP: {popped!r}")
    return median(latencies)

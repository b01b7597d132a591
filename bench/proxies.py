"""Clusters behind `raftkvd proxy` and HAProxy, and the loads that measure what an application sees.

- Delays: one client repeats INCR on the leader, so a delay includes an election. Each round has one
  fault.
- Round trips: a relay delays both the peer traffic and the proxy's connections to the other two
  nodes. The figure is a median, and includes the relay's own overhead.
- Log entries: 200 connections are opened in turn. The baseline is the same load sent directly to the
  leader.
- Many connections: half wait in BLPOP on one list, and half push a 100 KB job at the same moment.
  The workers' node is killed once a third of the jobs have arrived. An error reply, a closed
  connection, and a lost or repeated job each count as an error.
"""

import asyncio
import random
import resource
import select
import socket
import time
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from threading import Event

import loads
import measures
from operations import Fault
from relay import RaftkvDistant
from servers import Failed, Raftkv, RaftkvHttp, free_ports, info, wait_for

HAPROXY_FILE = Path(__file__).resolve().parent.parent / "deploy/haproxy.cfg"
JOB_BYTES = 100_000
JOBS_SECONDS = 60
SHORT_CONNECTIONS = 200
SHARED_RATE = 2000


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def add_process(server: Raftkv, command: list[str], address: str) -> None:
    """Start a process that stops with the cluster, and wait until it serves writes on `address`."""
    server.commands.append(command)
    server.spawn(len(server.commands) - 1)
    wait_for(f"{command[0]} serves writes", lambda: server.write(address, 2))


def add_proxy(server: Raftkv, nodes: list[str]) -> str:
    """Start a proxy with its defaults, as the last of `server.processes`; return its address."""
    [address] = free_addresses(1)
    add_process(server, [f"{server.tools}/raftkvd", "proxy", "--nodes", ",".join(nodes), "--listen", address], address)
    return address


class RaftkvProxied(Raftkv):
    def found(self) -> None:
        self.wait_until_whole()
        self.proxy = add_proxy(self, self.endpoints)


class RaftkvBalanced(RaftkvHttp):
    """Has a proxy and the shipped HAProxy file, which gets one more port for each single node."""

    def found(self) -> None:
        self.wait_until_whole()
        self.proxy = add_proxy(self, self.endpoints)
        self.haproxy, *self.pinned = free_addresses(4)
        text = HAPROXY_FILE.read_text().replace("127.0.0.1:6379", self.haproxy)
        for number, (client, http, pinned) in enumerate(zip(self.endpoints, self.http, self.pinned, strict=True), 1):
            if (line := f"127.0.0.1:710{number} port 730{number}") not in text:
                raise Failed(f"{HAPROXY_FILE} has no server at {line}")
            text = text.replace(line, f"{client} port {port_of(http)}")
            text += f"listen only{number}\n    bind {pinned}\n    server node {client}\n"
        (self.folder / "haproxy.cfg").write_text(text)
        add_process(self, ["haproxy", "-db", "-f", "haproxy.cfg"], self.haproxy)

    def address(self, route: str) -> str:
        if route == "HAProxy to the leader":
            return self.pinned[self.position()]
        return self.proxy if route == "proxy" else self.haproxy


class RaftkvZoned(RaftkvDistant):
    """The advertised client addresses are relayed too. The proxy reaches only one follower directly."""

    def prepare(self) -> None:
        super().prepare()
        advertised, self.endpoints = self.endpoints, free_addresses(3)
        relay = self.commands[-1][:2]
        for command, far, near in zip(self.commands[:3], advertised, self.endpoints, strict=True):
            command += ["--set", f"listen.client={near}"]
            relay.append(f"{port_of(far)}:{port_of(near)}")
        self.commands.append(relay)

    def found(self) -> None:
        self.wait_until_whole()
        self.near = self.survivor()
        self.proxy = add_proxy(self, [self.near])

    def median_write(self, seconds: int) -> float:
        latency = loads.median_beside(self, f"SET bench:__rand_int__ {loads.VALUE}", [], seconds, self.proxy)
        if self.leader() == self.near or self.endpoints[node_of_new_connection(self)] != self.near:
            raise Failed("the proxy does not use a follower beside it")
        return latency


class RaftkvPlaced(RaftkvZoned):
    """The node beside the proxy has the highest leader priority, and all nodes default to lease reads."""

    def prepare(self) -> None:
        super().prepare()
        for command in self.commands[:3]:
            command += ["--set", "raft.lease=true", "--set", "client.read_mode=lease"]
        self.commands[2] += ["--set", "cluster.leader_priority=10"]

    def found(self) -> None:
        self.wait_until_whole()
        self.near = self.endpoints[2]
        wait_for("the preferred node leads", lambda: info(self.near, "raft")["raft_role"] == "leader", 60)
        self.proxy = add_proxy(self, [self.near])


def node_of_new_connection(server: RaftkvProxied | RaftkvZoned) -> int:
    return int(info(server.proxy, "raft")["raft_node_id"]) - 1


def rate_and_median(server: RaftkvBalanced, route: str, flags: str, keys: int, seconds: int) -> tuple[float, float]:
    """Return thousands of requests per second, and the median latency in ms."""
    result = loads.report(server, flags, keys, seconds, server.address(route))
    return result["requests_per_second"] / 1000, result["latency_ms"]["p50"]


def cpu_per_command(server: RaftkvProxied, is_proxied: bool, flags: str, keys: int, seconds: int) -> float:
    """Return the µs per command of the process to which the clients connect: the proxy or the leader."""
    address = server.proxy if is_proxied else server.leader()
    pid = server.processes[-1 if is_proxied else server.endpoints.index(address)].pid
    before = loads.cpu_seconds(pid)
    requests: int = loads.report(server, flags, keys, seconds, address)["requests"]
    return 1e6 * (loads.cpu_seconds(pid) - before) / requests


def median_of_shared(address: str, keys: int, seconds: int) -> float:
    """The median latency in ms of GETs and SETs that arrive at random times on one connection.

    Like ioredis, this sends each command at once, even while earlier ones are unanswered.
    """
    sent: deque[float] = deque()
    latencies, partial_line, is_value = [], b"", False
    with socket.create_connection(("127.0.0.1", port_of(address)), timeout=30) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        due = time.monotonic()
        end = due + seconds
        while due < end or sent:
            pause = max(0, due - time.monotonic()) if due < end else 30
            if select.select([connection], [], [], pause)[0]:
                if not (data := connection.recv(1 << 16)):
                    raise Failed("the connection was closed")
                *lines, partial_line = (partial_line + data).split(b"\r\n")
                # Every key exists, and no value contains a line break.
                for line in lines:
                    if is_value or line == b"+OK":
                        latencies.append(1000 * (time.monotonic() - sent.popleft()))
                    elif line != b"$%d" % len(loads.VALUE):
                        raise Failed(f"the reply was {line!r}")
                    is_value = not is_value and line != b"+OK"
            elif due < end:
                key = f"bench:{random.randrange(keys):012}"
                sent.append(time.monotonic())
                connection.sendall(random.choice([f"GET {key}\r\n", f"SET {key} {loads.VALUE}\r\n"]).encode())
                due += random.expovariate(SHARED_RATE)
            else:
                raise Failed(f"{len(sent)} commands were not answered")
    return median(latencies)


def count_until(connection: socket.socket, is_over: Event) -> float:
    """Repeat INCR, and check that each one counts once. Return the longest latency in ms."""
    longest, previous = 0.0, None
    with connection.makefile("rb") as replies:
        while not is_over.is_set():
            sent = time.monotonic()
            connection.sendall(b"INCR bench:counter\r\n")
            reply = replies.readline()
            longest = max(longest, 1000 * (time.monotonic() - sent))
            if not reply.startswith(b":") or previous not in (None, int(reply[1:]) - 1):
                raise Failed(f"INCR returned {reply!r} after {previous}")
            previous = int(reply[1:])
    return longest


def longest_delay(server: RaftkvProxied, fault: Fault) -> float:
    """One client's longest wait in ms when its node fails. That node is the leader, the worst case."""
    # Followers are more patient with a leader during its first second.
    time.sleep(1.2)
    wait_for("the proxy to prefer the leader", lambda: node_of_new_connection(server) == server.position())
    victim, is_over = server.position(), Event()
    with (
        socket.create_connection(("127.0.0.1", port_of(server.proxy)), timeout=30) as connection,
        ThreadPoolExecutor(1) as pool,
    ):
        connection.sendall(b"INFO raft\r\n")
        if f"raft_node_id:{victim + 1}\r\n".encode() not in connection.recv(1 << 16):
            raise Failed("the client is not connected to the leader")
        longest = pool.submit(count_until, connection, is_over)
        time.sleep(0.1)
        fault(server, victim, True)
        time.sleep(0.7)
        is_over.set()
    fault(server, victim, False)
    server.wait_until_whole()
    return longest.result()


def entries_per_connection(server: Raftkv, address: str) -> float:
    """Log entries per connection that sends one SET and closes, after a first such connection."""

    def entries_after(count: int) -> int:
        if not all(server.write(address, 5) for _ in range(count)):
            raise Failed(f"a write through {address} failed")
        return int(info(server.leader(), "raft")["raft_commit_index"])

    before = entries_after(1)
    return (entries_after(SHORT_CONNECTIONS) - before) / SHORT_CONNECTIONS


async def until(condition: Callable[[], bool], deadline: float) -> None:
    while not condition() and time.monotonic() < deadline:
        await asyncio.sleep(0.005)


@dataclass
class Jobs:
    """Workers wait in BLPOP on one list. As many producers each push one job, all at the same time."""

    server: RaftkvProxied
    count: int
    acknowledged: set[int] = field(default_factory=set)
    received: Counter[int] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)

    async def work(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        header = b"$4\r\njobs\r\n$%d\r\n" % JOB_BYTES
        while True:
            writer.write(b"BLPOP jobs 0\r\n")
            if (line := await reader.readline()) != b"*2\r\n":
                raise Failed(f"BLPOP: {line!r}")
            job = (await reader.readexactly(len(header) + JOB_BYTES + 2))[len(header) :]
            self.received[int(job[:10])] += 1

    async def produce(self, number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        job = (b"%010d" % number).ljust(JOB_BYTES, b"x")
        writer.write(b"*3\r\n$5\r\nRPUSH\r\n$4\r\njobs\r\n$%d\r\n%s\r\n" % (JOB_BYTES, job))
        if not (line := await reader.readline()).startswith(b":"):
            raise Failed(f"RPUSH: {line!r}")
        self.acknowledged.add(number)

    def blocked(self) -> list[int]:
        return [int(info(one, "clients").get("blocked_clients", 0)) for one in self.server.endpoints]

    async def run(self) -> None:
        """Kill the node with the most workers once a third of the jobs have arrived."""
        streams: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
        for _ in range(2 * self.count):
            reader, writer = await asyncio.open_connection("127.0.0.1", port_of(self.server.proxy))
            # The reply shows that the proxy has connected this client to a node.
            writer.write(b"PING\r\n")
            if (line := await reader.readline()) != b"+PONG\r\n":
                raise Failed(f"connection {len(streams) + 1}: {line!r}")
            streams.append((reader, writer))
        workers = [asyncio.create_task(self.work(*stream)) for stream in streams[: self.count]]
        await asyncio.to_thread(wait_for, "all workers to block", lambda: sum(self.blocked()) == self.count)
        blocked, deadline = self.blocked(), time.monotonic() + JOBS_SECONDS
        producers = [asyncio.create_task(self.produce(n, *stream)) for n, stream in enumerate(streams[self.count :])]
        await until(lambda: len(self.received) >= self.count // 3, deadline)
        self.server.end(blocked.index(max(blocked)))
        measures.say(f"killed the node of {max(blocked)} workers after {len(self.received)} of {self.count} jobs")
        await asyncio.wait(producers, timeout=deadline - time.monotonic())
        await until(lambda: self.acknowledged <= self.received.keys(), deadline)
        # A duplicate may arrive after the last new job.
        await asyncio.sleep(1)
        self.errors.update(str(task.exception()) for task in workers + producers if task.done() and task.exception())
        self.errors["RPUSH was not answered"] = sum(not task.done() for task in producers)
        self.errors["acknowledged job did not arrive"] = len(self.acknowledged - self.received.keys())
        self.errors["job was delivered twice"] = self.received.total() - len(self.received)
        for task in workers + producers:
            task.cancel()
        for _, writer in streams:
            writer.transport.abort()


def jobs_through_a_death(server: RaftkvProxied, connections: int) -> tuple[Counter[str], float]:
    """Return the errors by kind, and the proxy's peak resident memory in MiB."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    jobs = Jobs(server, connections // 2)
    asyncio.run(jobs.run())
    if jobs.errors.total():
        log = (server.folder / f"process{len(server.processes) - 1}.log").read_text().splitlines()
        measures.say("\n".join([f"the proxy logged {len(log)} lines, starting with:", *log[:40]]))
    status = Path(f"/proc/{server.processes[-1].pid}/status").read_text()
    return +jobs.errors, int(status.partition("VmHWM:")[2].split()[0]) / 1024

"""Loads from unmodified job queue libraries, and one script that moves a large backlog.

Each library has a driver in drivers/, which takes a port on 127.0.0.1 and a number of jobs. The driver
enqueues all jobs, then starts one worker and waits until the queue is empty. It prints the duration
of both phases as JSON, without the time that its processes take to start and stop. Unless every job
ran exactly once, it exits with an error instead. BENCH_PASSWORD has the password, if one is needed.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import loads
from proxies import port_of
from servers import PASSWORDS, Failed, Server, ask

HERE = Path(__file__).resolve().parent
ENVIRONMENT = {"NODE_PATH": str(HERE.parent / "target/ci-node/node_modules"), **os.environ}
ERROR_LINES = 20

DELAY_JOBS = """
for job = 1, tonumber(ARGV[1]) do redis.call('ZADD', KEYS[1], job, job) end
return redis.call('ZCARD', KEYS[1])
"""
# These are the writes of BullMQ's promoteJobs: one event per job, then the move in large batches.
MOVE_JOBS = """
local jobs = redis.call('ZRANGEBYSCORE', KEYS[1], 0, '+inf')
for _, job in ipairs(jobs) do
  redis.call('XADD', KEYS[3], 'MAXLEN', '~', 10000, '*', 'event', 'waiting', 'jobId', job, 'prev', 'delayed')
end
for first = 1, #jobs, 7000 do
  local last = math.min(first + 6999, #jobs)
  redis.call('ZREM', KEYS[1], unpack(jobs, first, last))
  redis.call('LPUSH', KEYS[2], unpack(jobs, first, last))
end
return #jobs
"""
# Each job has a hash, and a place in a list, in Sidekiq's schedule and in a stream.
ADD_BACKLOG = """
for job = tonumber(ARGV[1]), tonumber(ARGV[2]) do
  redis.call('HSET', 'backlog:' .. job, 'name', 'record', 'data', '{"number":' .. job .. '}')
  redis.call('LPUSH', 'backlog:wait', job)
  redis.call('ZADD', 'schedule', 1e10 + job, job)
  redis.call('XADD', 'backlog:events', '*', 'job', job)
end
return redis.call('XLEN', 'backlog:events')
"""
BACKLOG_STEP = 5000
COUNT_MISPLACED = """
local misplaced = 0
for index, job in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do
  if tonumber(job) ~= ARGV[1] - index + 1 then misplaced = misplaced + 1 end
end
return misplaced
"""


@dataclass(frozen=True)
class Library:
    name: str
    interpreter: str
    driver: str
    # The interpreter's arguments that load the library and print its version.
    probe: tuple[str, str]
    installation: str
    # Slower libraries run this fraction of --jobs, so that all runs take a similar time.
    share: float
    # The size of each job's payload. Only BullMQ's driver takes one.
    payload_kb: int = 0

    def jobs(self, requested: int) -> int:
        return max(1, round(self.share * requested))

    def describe(self, requested: int) -> str:
        size = f" of {self.payload_kb} KB" if self.payload_kb else ""
        return f"{self.name}, {self.jobs(requested):,} jobs{size}"

    def version(self) -> str | None:
        """The installed version, or None if the library cannot be loaded."""
        try:
            return run_program([self.interpreter, *self.probe]).strip()
        except (Failed, FileNotFoundError):
            return None


BULLMQ = Library(
    "BullMQ",
    "node",
    "bullmq_jobs.js",
    ("-p", "require('ioredis'); require('bullmq'); require('bullmq/package.json').version"),
    "npm install --prefix target/ci-node bullmq ioredis, or set NODE_PATH",
    share=1,
)
BULLMQ_10_KB = replace(BULLMQ, share=0.25, payload_kb=10)
LIBRARIES = [
    BULLMQ,
    replace(BULLMQ, share=0.5, payload_kb=2),
    BULLMQ_10_KB,
    Library(
        "Celery",
        sys.executable,
        "celery_jobs.py",
        ("-c", "import celery, redis; print(celery.__version__)"),
        "pip install celery redis",
        share=0.1,
    ),
    Library(
        "Sidekiq",
        "ruby",
        "sidekiq_jobs.rb",
        ("-e", "require 'sidekiq'; puts Sidekiq::VERSION"),
        "Debian: ruby-sidekiq",
        share=0.5,
    ),
]
CONSUMER_GROUP = Library(
    "Consumer group",
    "node",
    "group_jobs.js",
    ("-p", "'with ioredis ' + require('ioredis/package.json').version"),
    "npm install --prefix target/ci-node ioredis, or set NODE_PATH",
    share=1,
)


def run_program(command: list[str], password: str = "") -> str:
    """Return a program's output. Its worker processes are killed with it, even after a timeout."""
    # Files, because an orphaned worker would keep a pipe open.
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        environment = {**ENVIRONMENT, "BENCH_PASSWORD": password}
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, env=environment, start_new_session=True
        )
        try:
            process.wait(loads.TIMEOUT_SECONDS)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        output.seek(0)
        errors.seek(0)
        if process.returncode:
            raise Failed(f"{command[0]} exited with {process.returncode}: {''.join(errors.readlines()[-ERROR_LINES:])}")
        return output.read()


def clear(server: Server) -> None:
    if (reply := ask(server.leader(), "FLUSHALL", "SYNC", timeout=30)) != "+OK":
        raise Failed(f"FLUSHALL: {reply}")
    server.settle()


def add_backlog(server: Server, jobs: int) -> None:
    for first in range(1, jobs + 1, BACKLOG_STEP):
        loads.integer(server, "EVAL", ADD_BACKLOG, "0", str(first), str(min(first + BACKLOG_STEP - 1, jobs)))
    loads.expect(server, "XLEN backlog:events", jobs)
    if (reply := ask(server.leader(), "XGROUP", "CREATE", "backlog:events", "workers", "0", timeout=30)) != "+OK":
        raise Failed(f"XGROUP CREATE: {reply}")
    server.settle()


def run_jobs(library: Library, jobs: int, server: Server, endpoint: str) -> tuple[float, float]:
    """Return thousands of jobs per second over both phases, and the leader's CPU time per job in µs."""

    def drive() -> float:
        driver = str(HERE / "drivers" / library.driver)
        payload = [str(1000 * library.payload_kb)] if library.payload_kb else []
        command = [library.interpreter, driver, str(port_of(endpoint)), str(jobs), *payload]
        report = json.loads(run_program(command, PASSWORDS.get(endpoint, "")))
        return float(report["enqueue_seconds"] + report["drain_seconds"])

    seconds, cpu = loads.leader_cpu(server, drive)
    return jobs / seconds / 1000, cpu / jobs


def rate_and_cpu(library: Library, jobs: int, server: Server, endpoint: str) -> tuple[float, float]:
    """Return the figures of `run_jobs` on an emptied server."""
    clear(server)
    return run_jobs(library, jobs, server, endpoint)


def rate_cpu_and_traffic(library: Library, jobs: int, server: Server, endpoint: str) -> tuple[float, float, float]:
    """Return the figures of `rate_and_cpu`, and the KB per job that the nodes send to each other."""
    before = server.peer_bytes()
    rate, cpu = rate_and_cpu(library, jobs, server, endpoint)
    server.settle()
    return rate, cpu, (server.peer_bytes() - before) / jobs / 1000


def time_and_cpu_of_move(jobs: int, server: Server, endpoint: str) -> tuple[float, float]:
    """Return the latency in ms of one script that moves all jobs, and the leader's CPU time per job in µs."""

    def move() -> float:
        sent = time.monotonic()
        reply = ask(endpoint, "EVAL", MOVE_JOBS, "3", "delayed", "wait", "events", timeout=loads.TIMEOUT_SECONDS)
        if reply != f":{jobs}":
            raise Failed(f"the script returned {reply} instead of moving {jobs} jobs")
        return 1000 * (time.monotonic() - sent)

    clear(server)
    loads.integer(server, "EVAL", DELAY_JOBS, "1", "delayed", str(jobs))
    server.settle()
    result, cpu = loads.leader_cpu(server, move)
    loads.expect(server, "ZCARD delayed", 0)
    loads.expect(server, "LLEN wait", jobs)
    if misplaced := loads.integer(server, "EVAL", COUNT_MISPLACED, "1", "wait", str(jobs)):
        raise Failed(f"{misplaced} of {jobs} moved jobs are out of order")
    return result, cpu / jobs

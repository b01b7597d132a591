"""Enqueues Celery tasks, then runs them: `python3 celery_jobs.py PORT JOBS`. See ../queues.py.

The worker's processes append each task's number and time to a file, so that counting the runs adds
no load to the server.
"""

import json
import multiprocessing
import os
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

# Celery has no type annotations, and need not be installed where this file is checked.
import celery  # type: ignore[import-not-found, import-untyped, unused-ignore]
import redis

CONCURRENCY = 2
STALL_SECONDS = 30


def define_task(url: str, journal: Path) -> Any:
    # These variables would take precedence over `url`.
    for name in [name for name in os.environ if name.startswith("CELERY_")]:
        del os.environ[name]

    def record(number: int) -> None:
        with journal.open("a") as runs:
            runs.write(f"{number} {time.monotonic()}\n")

    return celery.Celery(broker=url).task(name="record")(record)


def enqueue(task: Any, jobs: int) -> float:
    with task.app.producer_or_acquire() as producer:
        producer.connection.ensure_connection(max_retries=0)
    start = time.monotonic()
    for number in range(jobs):
        task.delay(number)
    return time.monotonic() - start


def work(url: str, journal: Path) -> None:
    # Standard output is reserved for the result.
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    define_task(url, journal).app.worker_main(["--quiet", "worker", f"--concurrency={CONCURRENCY}"])


def drain(url: str, journal: Path, jobs: int) -> None:
    worker = multiprocessing.get_context("spawn").Process(target=work, args=(url, journal))
    worker.start()
    try:
        done, progressed = 0, time.monotonic()
        with journal.open("rb") as runs:
            while done < jobs:
                time.sleep(0.1)
                if new := runs.read().count(b"\n"):
                    done, progressed = done + new, time.monotonic()
                elif not worker.is_alive() or time.monotonic() - progressed > STALL_SECONDS:
                    sys.exit(f"the worker exited or stalled after {done} of {jobs} jobs")
    finally:
        worker.terminate()
        worker.join(STALL_SECONDS)
        worker.kill()
    if worker.exitcode != 0:
        sys.exit(f"the worker did not stop cleanly: exit code {worker.exitcode}")


def verify(url: str, numbers: list[int], jobs: int) -> None:
    runs = Counter(numbers)
    for number in runs.keys() | range(jobs):
        if runs[number] != (number < jobs):
            sys.exit(f"job {number} ran {runs[number]} times")
    if redis.Redis.from_url(url).exists("celery", "unacked"):
        sys.exit("jobs are still queued or unacknowledged after every job has run")


def main(port: int, jobs: int) -> None:
    url = f"redis://:{os.environ.get('BENCH_PASSWORD', '')}@127.0.0.1:{port}"
    with tempfile.NamedTemporaryFile("r") as runs:
        enqueue_seconds = enqueue(define_task(url, Path(runs.name)), jobs)
        drain(url, Path(runs.name), jobs)
        records = [line.split() for line in runs]
    verify(url, [int(number) for number, _ in records], jobs)
    times = [float(moment) for _, moment in records]
    print(json.dumps({"enqueue_seconds": enqueue_seconds, "drain_seconds": max(times) - min(times)}))


if __name__ == "__main__":
    if len(sys.argv) != 3 or not all(value.isdecimal() and int(value) for value in sys.argv[1:]):
        sys.exit("usage: python3 celery_jobs.py PORT JOBS")
    main(int(sys.argv[1]), int(sys.argv[2]))

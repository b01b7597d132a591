"""What the tests of slow nodes and slow links share."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from harness import DEFAULT_ELECTIONS, FULL_SIZE, LATE_ELECTIONS, ReplyError

MB = 1_000_000
ELECTIONS = DEFAULT_ELECTIONS if FULL_SIZE else LATE_ELECTIONS


class Probe:
    """Repeats a command on one connection, and records its errors and latencies."""

    def __init__(self, server, *command):
        self._connection, self._command = server.connect(), command
        self.errors, self.latencies_s = [], []

    def __str__(self):
        ordered = sorted(self.latencies_s)
        return (
            f"{len(ordered)} x {self._command[0]}: {len(self.errors)} errors, "
            f"median {ordered[len(ordered) // 2]:.3f} s, longest {ordered[-1]:.3f} s"
        )

    def call(self):
        start = time.monotonic()
        (reply,) = self._connection.pipeline(self._command)
        self.latencies_s.append(time.monotonic() - start)
        if isinstance(reply, ReplyError):
            self.errors.append(reply)

    @contextmanager
    def running(self, interval_s=0.02):
        done = threading.Event()

        def repeat():
            self.call()
            while not done.wait(interval_s):
                self.call()

        with ThreadPoolExecutor() as pool:
            calls = pool.submit(repeat)
            try:
                yield self
            finally:
                done.set()
            calls.result()

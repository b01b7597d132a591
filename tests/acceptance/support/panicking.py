"""Helpers for tests in which commands panic. src/testing/panics.rs lists the keys that do that."""

import functools
import threading
from collections import Counter
from contextlib import contextmanager

import pytest
from harness import BIN, wait_for

VARIABLE = "RKV_TEST_PANICS"


@functools.cache
def can_panic():
    return VARIABLE.encode() in (BIN / "raftkvd").read_bytes()


def arm(nodes):
    """Give the nodes the bug, from their next start."""
    if not can_panic():
        pytest.skip("needs a build with the feature `testing`")
    for node in nodes:
        node.env |= {VARIABLE: "1", "RUST_BACKTRACE": "0"}


@contextmanager
def supervised(nodes):
    """Restart each node that exits, and count the restarts by node ID."""
    restarts, is_over = Counter(), threading.Event()

    def supervise():
        while not is_over.wait(0.05):
            for node in nodes:
                if node.process.poll() is not None:
                    restarts[node.id] += 1
                    node.start()

    thread = threading.Thread(target=supervise)
    thread.start()
    try:
        yield restarts
    finally:
        is_over.set()
        thread.join()


def wait_halted(nodes):
    def is_halted(node):
        with node.connect_anonymously() as client:
            return "is halted" in str(client.pipeline(("RAFT", "HEALTH"))[0])

    for node in nodes:
        wait_for(f"{node} to halt", functools.partial(is_halted, node))

"""Measures a node's memory, and compares it with the documented bound."""

import re
from pathlib import Path

import pytest
from harness import KIB, LONG_REQUESTS, MIB

LIMIT = 32 * MIB
LIMITED = LONG_REQUESTS | {"limits.max_memory": LIMIT}
REPLY_LIMIT = 64 * MIB


def documented_bound(data_bytes):
    """The memory that docs/DEPLOYMENT.md asks for, without client buffers."""
    return 1.5 * data_bytes + 64 * MIB


def peak_bytes(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) * KIB


def check_peaks(peaks, bound):
    shown = {name: peak // MIB for name, peak in peaks.items()}
    if max(peaks.values()) > bound:
        pytest.fail(f"bound {bound // MIB:.0f} MiB, peaks {shown}")


def flat(rows):
    return [argument for row in rows for argument in row]


def peak_mib(node):
    return peak_bytes(node) // MIB

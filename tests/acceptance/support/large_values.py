"""The size limits, and values of those sizes. The default limits need about 2.2 GiB of RAM."""

import random
import zlib

from harness import KIB, MIB, ReplyError

VALUE_LIMIT, COMMAND_LIMIT = 64 * MIB, 160 * MIB
SETTING = "limits.large_command_memory"
# The limits of the smallest nodes: 8 MiB for a value, 12 MiB for a command and 64 MiB for a reply.
BASIC_SIZES = {SETTING: 0}


def document(size=VALUE_LIMIT, seed=0):
    """Its period is a prime number of bytes, so a misplaced part changes it."""
    period = random.Random(seed).randbytes(100_003)
    return b"".join([period] * (size // len(period)) + [period[: size % len(period)]])


def brief(reply):
    """Replace each long string by its length and checksum, which pytest can compare and print."""
    if isinstance(reply, list):
        return [brief(item) for item in reply]
    if isinstance(reply, bytes) and len(reply) > KIB:
        return f"{len(reply)} bytes, CRC {zlib.crc32(reply):08x}"
    return str(reply) if isinstance(reply, ReplyError) else reply


def assert_same(reply, expected):
    reply, expected = brief(reply), brief(expected)
    assert reply == expected, f"got {reply}, expected {expected}"

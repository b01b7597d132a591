"""What a node has spent: its CPU time on a quiet machine, and otherwise its counted work."""

import time

import pytest
from harness import STOPWATCH, ReplyError

# The nodes of a test that calls `spent` need this.
COUNTS_WORK = {"client.debug_commands": True}
# A unit of work takes about this long.
WORK_S = 1e-9


def spent(node):
    """The node's cost so far, in seconds. The count misses a loop that reads no key or page."""
    if STOPWATCH:
        # The process's CPU clock, as from clock_getcpuclockid(3).
        return time.clock_gettime(~node.process.pid << 3 | 2)
    try:
        return node.call("DEBUG", "WORK") * WORK_S
    except ReplyError as error:
        assert "unknown subcommand" in str(error), error
        pytest.skip("needs a build with the feature `testing`")

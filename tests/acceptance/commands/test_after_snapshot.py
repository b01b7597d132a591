"""A node that has loaded a snapshot behaves like one that has not."""

import time

import pytest
from harness import SMALL_LOG, ReplyError

# Each script ends by itself if its limit is not enforced.
TIME = {"scripts.time_limit_ms": 500}, {"scripts.time_limit_ms (500)": "for i = 1, 1e9 do end"}
# These have a cluster of their own, because a slow machine would reach the short time limit first.
SIZES = (
    {"scripts.max_memory": "16mb", "scripts.max_effects": "2mb"},
    {
        "scripts.max_memory (16777216 bytes)": "return #string.rep('x', 2^25)",
        "scripts.max_effects, 2097152 bytes": "return string.rep('x', 3 * 2^20)",
    },
)


@pytest.mark.parametrize(("limits", "excesses"), [TIME, SIZES], ids=["time", "sizes"])
@pytest.mark.parametrize("origin", ["restart", "leader"])
def test_script_limits_stay_in_force(new_cluster, origin, limits, excesses):
    leader, node, other = new_cluster(3, limits | SMALL_LOG).start().leader_first()
    if origin == "restart":
        node.save()
    node.kill()
    if origin == "leader":
        # A node keeps the log after its older snapshot and, until it restarts, for a slow follower.
        for _ in range(2):
            leader.fill(500)
            leader.save()
            other.save()
        for running in leader, other:
            running.kill()
            running.start()
        leader.wait_healthy()
    node.start()
    node.wait_healthy()
    assert node.info()["raft_snapshot_index"] > 0
    node.lead()
    for limit, script in excesses.items():
        for command in "EVAL", "EVAL_RO":
            started = time.monotonic()
            with pytest.raises(ReplyError) as error:
                node.call(command, script, 0)
            assert limit in str(error.value)
            # The time limit is measured by the real clock, not by counting steps.
            assert "time_limit" not in limit or time.monotonic() - started >= 0.5

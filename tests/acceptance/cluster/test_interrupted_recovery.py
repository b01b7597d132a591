"""A recovery tool that fails at any system call leaves the old data or the complete new data.

RAFTKV_EVERY_CALL=1 tries every call instead of a sample, which takes about ten minutes.
"""

import os
import re
import shutil
import subprocess
from collections import Counter

import pytest
from harness import BIN, DEFAULT_ELECTIONS, KIB, LONG_REQUESTS, TIMEOUT_S
from keyspace import dump
from panicking import VARIABLE, can_panic
from transfer import text_of

pytestmark = pytest.mark.disk

POISON = "panic:apply:audit-trail"
TOOLS = {"recover-panic": "--yes", "recover-quorum": "--yes-i-lost-the-majority-for-good"}
# A full disk stays full, so the call also fails while the tool cleans up.
FAULTS = {
    "kill": "signal=KILL:when={}",
    "I/O error": "error=EIO:when={}",
    "full disk": "error=ENOSPC:when={}+",
}
CALLS = "/^(open|mkdir|rename|link|unlink|rmdir|p?write|f(data)?sync|fallocate|ftruncate)"
SETTINGS = {"storage.segment_bytes": 64 * KIB, "storage.sync": "thread"}
SAMPLE_EVERY = 1 if os.environ.get("RAFTKV_EVERY_CALL") else 12


def changes(trace, directory):
    """The calls that change the directory: each one's name, strace filter and number."""
    counts, found = Counter(), {}
    for thread, name, arguments in re.findall(r"^(\d+) +(\w+)\((.*)", trace, re.MULTILINE):
        counts[thread, name] += 1
        if snapshot := re.match(r"\d+<([^>]+\.snap\.[^>]+)>", arguments):
            # strace counts per thread, so without a filter the main thread's call would fail first.
            counts[snapshot[1], name] += 1
            found[name, ("-P", snapshot[1]), counts[snapshot[1], name]] = arguments
        elif str(directory) in arguments and "O_RDONLY" not in arguments:
            found[name, (), counts[thread, name]] = arguments
    return found


def replace(directory, source):
    shutil.rmtree(directory, ignore_errors=True)
    # Unlike copytree, cp keeps hard links.
    subprocess.check_call(["cp", "-a", source, directory])


def started_state(node):
    node.start()
    node.wait_healthy()
    state = node.info()["raft_lineage"], dump(node)
    node.stop()
    return state


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("tool", TOOLS)
def test_node_starts_and_the_tool_runs_again(new_cluster, tmp_path, tool, fault):
    if not shutil.which("strace") or subprocess.call(["strace", "-o/dev/null", "true"]) != 0:
        pytest.skip("needs strace, and the privilege to trace a process")
    # A long election timeout would delay each of the many starts.
    (node,) = new_cluster(1, SETTINGS | DEFAULT_ELECTIONS | LONG_REQUESTS).start().nodes
    node.fill(2, b"x" * 20 * KIB)
    node.save()
    node.fill(4, b"y" * 20 * KIB)
    node.call("APPEND", POISON, "refund 17")
    node.stop()
    old_lineage, old_data = started_state(node)
    original, interrupted, trace = (tmp_path / it for it in ("original", "interrupted", "trace"))
    replace(original, node.data)
    drops = tool == "recover-panic" and can_panic()
    env = os.environ | ({VARIABLE: "1", "RUST_BACKTRACE": "0"} if drops else {})
    strace = ["strace", "-fy", f"-o{trace}", f"-etrace={CALLS}"]

    def run(*wrapper):
        command = [*wrapper, BIN / "raftkvd", tool, TOOLS[tool], "-c", node.write_config()]
        return subprocess.run(command, env=env, capture_output=True, timeout=TIMEOUT_S, check=False)

    assert run(*strace).returncode == 0
    _, new_data = started_state(node)
    assert len(new_data) == len(old_data) - drops
    calls = changes(trace.read_text(), node.data)
    # Each case starts at another call, and includes the first write of the new snapshot.
    first = 2 * (list(FAULTS).index(fault) * len(TOOLS) + list(TOOLS).index(tool))
    sample = list(calls)[first % SAMPLE_EVERY :: SAMPLE_EVERY]
    sample.append(next(call for call in calls if call[1]))

    failures = 0
    for name, only, number in sample:
        replace(node.data, original)
        failed = run(*strace, *only, f"-einject={name}:{FAULTS[fault].format(number)}")
        print(f"{fault} at {name}({calls[name, only, number]}:", text_of(failed).splitlines()[-1:])
        failures += failed.returncode != 0
        replace(interrupted, node.data)
        lineage, data = started_state(node)
        if lineage == old_lineage:
            assert data == old_data and failed.returncode != 0
        else:
            assert data == new_data and "nothing was changed" not in text_of(failed)

        replace(node.data, interrupted)
        repeated = run()
        assert repeated.returncode == 0, text_of(repeated)
        lineage, data = started_state(node)
        assert data == new_data and lineage != old_lineage
    assert failures > len(sample) / 2, "strace did not inject the faults"

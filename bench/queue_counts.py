"""Counts the work for one BullMQ job, for bench/instructions.

The queue benchmark's driver runs once against a real node while its commands are recorded, and
rkv-count replays them on three nodes in memory. The recording holds BullMQ's scripts, so it stays in
target/ and is not committed. Delete it to count another version of BullMQ.
"""

import os
import re
import subprocess
import tempfile
from collections import Counter
from pathlib import Path

from queues import ENVIRONMENT
from servers import ask, free_ports, wait_for

HERE = Path(__file__).resolve().parent
RECORDING = HERE.parent / "target/bullmq-commands"
ROW = "queue/bullmq/job"
# Enough to fill BullMQ's event stream, which is trimmed from then on.
JOBS = 6000
ROLES = {"leader": "counted_leader_turn", "followers": "counted_follower_turn"}
# The functions whose calls are reported, by the ends of their paths, which leave out the crate.
CALLS = {"XADD executions": "stream::entries::add", "tree edits": "Collection::replace"}
# A string instruction would be counted once for each byte.
TUNABLES = "glibc.cpu.x86_rep_movsb_threshold=1073741824:glibc.cpu.x86_rep_stosb_threshold=1073741824"


def recording() -> Path:
    if RECORDING.exists():
        return RECORDING
    subprocess.run(["cargo", "build", "-q", "--bin", "raftkvd"], cwd=HERE.parent, check=True)
    ports = free_ports(3)
    with tempfile.TemporaryDirectory(dir=RECORDING.parent) as directory:
        command = [str(HERE.parent / "target/debug/raftkvd"), "--data-dir", f"{directory}/data"]
        for name, port in zip(["client", "peer", "http"], ports, strict=True):
            command += ["--set", f"listen.{name}=127.0.0.1:{port}"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                wait_for("the node serves", lambda: ask(f"127.0.0.1:{ports[0]}", "RAFT", "HEALTH") == "+OK")
                driver = ["node", "-r", "./record_commands.js", "bullmq_jobs.js", str(ports[0]), str(JOBS)]
                environment = {**ENVIRONMENT, "RECORD_TO": f"{directory}/commands"}
                subprocess.run(driver, cwd=HERE / "drivers", env=environment, stdout=subprocess.DEVNULL, check=True)
            finally:
                server.kill()
        return Path(directory, "commands").rename(RECORDING)


def under_valgrind(tool: str, runs: dict[str, list[str]]) -> dict[str, str]:
    """Replay the recording once for each list of options, in parallel. Return the output files."""
    replay, environment = [tool, "--replay", str(recording())], {**os.environ, "GLIBC_TUNABLES": TUNABLES}
    with tempfile.TemporaryDirectory() as directory:
        processes = []
        for name, (kind, *options) in runs.items():
            command = ["valgrind", "-q", f"--tool={kind}", f"--{kind}-out-file={directory}/{name}", *options, *replay]
            processes.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environment))
        if {process.wait() for process in processes} != {0}:
            raise SystemExit("bench/instructions: the replay of BullMQ's commands failed")
        return {name: Path(directory, name).read_text() for name in runs}


def total(profile: str) -> int:
    """Scripts switch stacks, which confuses callgrind's cost per function, so only the total is right."""
    return int(re.findall(r"^(?:summary|totals): (\d+)", profile, re.MULTILINE)[0])


def instructions(profile: str) -> float:
    return total(profile) / JOBS


def counting(role: str) -> list[str]:
    return ["callgrind", f"--toggle-collect=*{ROLES[role]}*"]


def count(tool: str) -> dict[str, float]:
    profiles = under_valgrind(tool, {role: counting(role) for role in ROLES})
    for role, profile in profiles.items():
        calls_of(ROLES[role], calls_in(profile))
    return {role: instructions(profile) for role, profile in profiles.items()}


def calls_in(profile: str) -> Counter[str]:
    """The calls of each function, on all nodes."""
    names = dict(re.findall(r"^c?fn=\((\d+)\) (.*?)(?:'\d+)?$", profile, re.MULTILINE))
    calls: Counter[str] = Counter()
    for number, times in re.findall(r"^cfn=\((\d+)\).*\ncalls=(\d+)", profile, re.MULTILINE):
        calls[names[number]] += int(times)
    return calls


def calls_of(function: str, calls: Counter[str]) -> int:
    """The calls of the function whose path ends like this. A count of 0 would hide a stale name."""
    # A method is named `<path::Type>::method`.
    found = [name for name in calls if ("::" + re.sub("[<>]", "", name)).endswith(f"::{function}")]
    if not found:
        raise SystemExit(
            f"bench/instructions: the profile of {ROW} has no call of {function}; "
            "if it was renamed or inlined, update its name in bench/queue_counts.py"
        )
    return sum(calls[name] for name in found)


def explain(tool: str) -> None:
    outputs = under_valgrind(tool, {"leader": counting("leader"), "copies": ["dhat", "--mode=copy"]})
    calls = calls_in(outputs["leader"])
    calls_of(ROLES["leader"], calls)
    print(f"== {ROW}")
    print(f"{instructions(outputs['leader']):>11.0f}  instructions on the leader")
    for what, function in CALLS.items():
        print(f"{calls_of(function, calls) / JOBS:>11.1f}  {what} on all three nodes")
    copied = sum(map(int, re.findall(r'"tb":\s*(\d+)', outputs["copies"])))
    print(f"{copied / JOBS:>11.0f}  bytes copied on all three nodes")

"""Reads the verdict of `rkv-cli status` and of the dashboard."""

import json
import shlex
import subprocess
import time

import requests
from harness import BIN, STOPWATCH, TIMEOUT_S, wait_for

EXIT_CODES = {"healthy": 0, "unknown": 1, "degraded": 3, "unavailable": 4}
# A loaded machine can cause these notes in any test.
TIMING_NOTES = {"slow_disk", "slow_link", "loop_busy"}


def with_patience(arguments):
    """`status` and `diagnose` give a node 2 s to answer, which a busy machine can exceed."""
    is_hasty = not STOPWATCH and {"status", "diagnose"} & set(arguments) and "--timeout" not in arguments
    return ("--timeout", "5", *arguments) if is_hasty else arguments


def cli(*arguments):
    command = [BIN / "rkv-cli", *map(str, with_patience(arguments))]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


def status(nodes, *flags):
    """The JSON result. The exit code must agree with it, and stderr must stay empty."""
    result = cli("-c", ",".join(node.address for node in nodes), "status", "--json", *flags)
    found = json.loads(result.stdout)
    assert (result.returncode, result.stderr) == (EXIT_CODES[found["verdict"]], "")
    assert all(problem["action"] for problem in found["problems"])
    for finding in found["problems"] + found["not_checked"] + found["notes"]:
        parts = (it.get("text", f"`{it.get('command')}`") for it in finding["action_parts"])
        assert "".join(parts) == (finding["action"] or "")
    return found


def dashboard(node):
    return requests.get(f"{node.url}/cluster/info", timeout=TIMEOUT_S).json()["status"]


def outline(found):
    """The verdict, and the codes of the problems and of what was not checked."""
    return [found["verdict"], *(it["code"] for it in found["problems"] + found["not_checked"])]


def stable_notes(found):
    """The notes that do not depend on the speed of the machine."""
    return [note for note in found["notes"] if note["code"] not in TIMING_NOTES]


def poll(what, probe):
    """A `wait_for` with longer pauses, for a probe that is costly because it starts a process."""
    return wait_for(what, lambda: probe() or time.sleep(0.2))


def eventually(probe, *expected):
    last = {}

    def matches():
        last.update(probe())
        return outline(last) == list(expected)

    try:
        poll(str(expected), matches)
    except AssertionError as error:
        raise AssertionError(f"{error}: {last}") from None
    return last


def problem(nodes, code):
    """Wait until `status` reports a problem with this code, and return it."""
    return poll(code, lambda: [it for it in status(nodes)["problems"] if it["code"] == code])[0]


def has_unread_request(node):
    """Whether a client that is still connected has sent something to this paused node."""
    with open("/proc/net/tcp") as table:
        rows = [row for row in map(str.split, table) if row[1].endswith(f":{node.port:04X}")]
    established = "01"
    return any(row[3] == established and int(row[4].split(":")[1], 16) for row in rows)


def follow(problem, ending):
    """Run the `rkv-cli` command of the problem's action that has this ending, as printed."""
    (line,) = (it for it in problem["action"].split("`")[1::2] if it.endswith(ending))
    program, *arguments = shlex.split(line)
    assert program == "rkv-cli", line
    result = cli(*arguments)
    assert result.returncode == 0, result

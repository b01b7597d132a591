"""The tutorial and the manual's Python and Node programs, run from the pages on other ports."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from demos import demo, use_test_defaults
from harness import BIN, HOST, NODE_ENV, ROOT, TIMEOUT_S, Connection, wait_for
from security import free_demo_base_port

pytestmark = pytest.mark.slow
DOCS = ROOT / "docs"
# These only read, and show the effect of a background process, so they are repeated until they do.
POLLED = re.compile(r"\b(status|inspect|LLEN|LRANGE)\b")
PRINTED = re.compile(r"(?m)^ *(?:print|console\.log)\(.* (?:#|//) (.*)$")


@pytest.fixture(autouse=True)
def demo_settings(monkeypatch):
    use_test_defaults(monkeypatch)


def blocks(page, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", page.read_text())


def move_ports(text, base):
    return re.sub(r"\b7[123]0[0-3]\b", lambda port: str(int(port[0]) - 7100 + base), text)


def call(port, *command):
    with Connection() as connection:
        connection.connect((HOST, port))
        return connection.call(*command)


class Terminal(ExitStack):
    """Runs the tutorial's commands, and fills in their placeholders as a reader would."""

    def __init__(self, directory, base, processes):
        super().__init__()
        self.directory, self.base, self.processes = directory, base, processes
        self.env = {**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}"}
        self.env["RAFTKV_ENDPOINTS"] = f"{HOST}:{base + 1}"
        self.placeholders = {}
        self.output = ""

    def enter(self, line, expected):
        command = self._fill_in(line)
        if variable := re.fullmatch(r"export (\w+)=(\S+)", command):
            self.env[variable[1]] = variable[2]
        elif command.endswith("&"):
            self._start(f"exec {command[:-1]}")
        elif POLLED.search(command):
            wait_for(f"{expected!r} from {command}", lambda: self._check(command, expected))
        else:
            self._check(command, expected)

    def _fill_in(self, line):
        if "PID" in line:
            leader = wait_for("a leader", self._find_leader)[1]
            self.placeholders.update(NUMBER=leader, PID=self.processes[leader])
        if "REVISION" in line:
            self.placeholders["REVISION"] = re.search(r"--before-revision (\d+)", self.output)[1]
        # Without a terminal, redis-cli would print raw replies.
        command = move_ports(line, self.base).replace("redis-cli", "redis-cli --no-raw")
        return re.sub("PID|NUMBER|REVISION", lambda name: self.placeholders[name[0]], command)

    def _find_leader(self):
        return re.search(r"raft_leader_id:([123])", call(self.base, "INFO", "raft").decode())

    def _check(self, command, expected):
        """A mismatch is an OSError, so `wait_for` retries it."""
        process = self._start(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        self.output, _ = process.communicate(timeout=4 * TIMEOUT_S)
        pattern = ".*".join(map(re.escape, expected.split("...")))
        if not re.fullmatch(pattern, self.output, re.DOTALL):
            raise ChildProcessError(f"{command} printed {self.output!r} instead of {expected!r}")
        return True

    def _start(self, command, **options):
        process = subprocess.Popen(
            ["bash", "-c", command],
            cwd=self.directory,
            env=self.env,
            start_new_session=True,
            **options,
        )
        self.callback(self._stop, process)
        return process

    @staticmethod
    def _stop(process):
        if process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.mark.usefixtures("cleanup")
def test_tutorial_prints_what_it_shows(tmp_path):
    if not shutil.which("redis-cli"):
        pytest.skip("needs redis-cli")
    page = DOCS / "TUTORIAL.md"
    assert blocks(page, "sh") == ["raftkvd demo\n"]
    _, *steps = re.split(r"(?m)^\$ ", "".join(blocks(page, "console")))
    assert steps
    base = wait_for("free ports", free_demo_base_port)
    with (
        demo(tmp_path / "raftkv-demo", base) as processes,
        Terminal(tmp_path, base, processes) as terminal,
    ):
        wait_for("the proxy", lambda: call(base, "PING"))
        for step in steps:
            terminal.enter(*step.split("\n", 1))


def check_programs(directory, language, interpreter):
    """Run each block on an empty cluster, and compare its output with its comments."""
    pages = [ROOT / "README.md", *sorted(DOCS.glob("*.md"))]
    programs = [(page, source) for page in pages for source in blocks(page, language)]
    assert programs
    base = wait_for("free ports", free_demo_base_port)
    with demo(directory / "raftkv-demo", base):
        for page, source in programs:
            assert "7100" in source, f"a program in {page.name} does not use the demo's proxy"
            wait_for("an empty cluster", lambda: call(base, "FLUSHALL"))
            output = subprocess.check_output(
                [*interpreter, move_ports(source, base)],
                cwd=directory,
                text=True,
                timeout=2 * TIMEOUT_S,
            )
            assert output.splitlines() == PRINTED.findall(source), f"{page.name}:\n{source}"


@pytest.mark.usefixtures("cleanup")
def test_python_programs_print_what_their_comments_say(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "packages/python"))
    check_programs(tmp_path, "python", [sys.executable, "-c"])


@pytest.mark.usefixtures("cleanup")
def test_node_programs_print_what_their_comments_say(tmp_path):
    roots = (Path(root).resolve() for root in NODE_ENV["NODE_PATH"].split(os.pathsep))
    packages = next((root for root in roots if (root / "bullmq").is_dir()), None)
    if not shutil.which("node") or not packages:
        pytest.skip("needs the Node packages bullmq, ioredis, redis")
    # `import` ignores NODE_PATH.
    (tmp_path / "node_modules").mkdir()
    for package in packages.iterdir():
        (tmp_path / "node_modules" / package.name).symlink_to(package)
    (tmp_path / "node_modules/raftkv").symlink_to(ROOT)
    check_programs(tmp_path, "js", ["node", "--input-type=module", "-e"])

"""Runs `raftkvd demo`, and kills and restarts its nodes as its output suggests."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
from contextlib import ExitStack, contextmanager

from harness import BIN, HOST, LONG_REQUESTS, TIMEOUT_S, Cluster, wait_for
from verdicts import cli, eventually


def use_test_defaults(monkeypatch):
    """Give the tests' settings to the nodes that read no file of the harness, such as a demo's."""
    for key, value in (Cluster.defaults and Cluster.defaults | LONG_REQUESTS).items():
        monkeypatch.setenv(f"RAFTKV_{key.replace('.', '_').upper()}", json.dumps(value))


class Demo(ExitStack):
    """Owns the demo's process, and the nodes that were restarted outside it."""

    def __init__(self, root, base):
        super().__init__()
        root.mkdir(exist_ok=True)
        self.root, self.base, self.output = root, base, root / "demo.log"
        # Each node's process ID, by its ID as the demo prints it.
        self.processes = {}
        # As in `Cluster.reserve_port`, these keep other tests from a port while its node is down.
        for port in (base + offset + node for offset in (0, 100, 200) for node in range(4)):
            holder = self.enter_context(socket.socket())
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind((HOST, port))

    def start(self, *flags):
        command = ["raftkvd", "demo", f"--dir={self.root}", f"--base-port={self.base}", *flags]
        self.process = self._launch(command, self.output)
        wait_for("a leader", lambda: "Ready after" in self.output.read_text())
        text = self.output.read_text()
        assert "--secure" in flags or f"redis://{HOST}:{self.base}" in text
        self.processes = dict(re.findall(r"(?m)^  (\d) +(\d+) ", text))
        return self

    def interrupt(self):
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait(TIMEOUT_S) == 0

    def kill(self, node):
        pid = int(self.processes[node])
        os.kill(pid, signal.SIGKILL)
        try:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        except ChildProcessError:
            self._restart_command(node)

    def restart(self, node):
        log = self.root / f"restarted{node}.log"
        self.processes[node] = self._launch(self._restart_command(node), log).pid

    def wait_healthy(self):
        nodes = ",".join(f"{HOST}:{self.base + int(node)}" for node in self.processes)
        eventually(lambda: json.loads(cli("-c", nodes, "status", "--json").stdout), "healthy")

    def _restart_command(self, node):
        pattern = rf"Node {node} .*To restart it: (.*)\n"
        found = wait_for("the restart command", lambda: re.search(pattern, self.output.read_text()))
        return shlex.split(found[1])

    def _launch(self, command, log):
        with log.open("w") as file:
            process = subprocess.Popen([BIN / command[0], *command[1:]], stdout=file, stderr=file)
        self.callback(process.wait)
        self.callback(process.kill)
        return process


@contextmanager
def demo(directory, base, *flags):
    """Run the demo until Ctrl-C. The value maps each node's ID to its process ID."""
    with Demo(directory, base) as running:
        yield running.start(*flags).processes
        running.interrupt()

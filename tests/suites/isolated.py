"""Runs a shell command beside new servers: isolated.py VIA PORT PROGRAMS SCRATCH COMMAND.

`run` starts this program in new network and PID namespaces. The suites' fixed ports therefore
reach only these servers, and every process ends when this one does. The command's exit code is
written to SCRATCH/status; the file is missing if the servers did not work as required.
"""

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

HAPROXY_CONFIG = Path(__file__).parents[2] / "deploy/haproxy.cfg"


def main(via: str, port: str, programs: str, scratch: str, command: str) -> None:
    servers: list[subprocess.Popen[bytes]] = []

    def start(*arguments: str) -> None:
        servers.append(subprocess.Popen(arguments, cwd=scratch))

    def call(port: str, *arguments: str) -> str:
        client = [f"{programs}/rkv-cli", "--text", "-h", "127.0.0.1", "-p", port, *arguments]
        return subprocess.run(client, capture_output=True, text=True, check=False).stdout

    def wait_for(what: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + 30
        while not condition():
            if time.monotonic() > deadline:
                sys.exit(f"timed out waiting for {what}")
            time.sleep(0.05)

    def wait_until_ready(port: str) -> None:
        wait_for(f"a server on port {port}", lambda: "0" in call(port, "EXISTS", "key").split())

    def has_role(role: str) -> bool:
        return f"raft_role:{role}" in call(port, "INFO", "raft")

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    if via == "redis":
        start("redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "")
    else:
        raftkvd = f"{programs}/raftkvd"
        ports = [port if via == "follower" else "7101", "7102", "7103"]
        members = [f"127.0.0.1:720{n}:{client}:730{n}" for n, client in enumerate(ports, 1)]
        subprocess.run([raftkvd, "init", "--data-dir", scratch, *members], cwd=scratch, check=True)
        for n in 1, 2, 3:
            start(raftkvd, "-c", f"node{n}.toml")
        for client in ports:
            wait_until_ready(client)
        if via == "proxy":
            start(raftkvd, "proxy", "--nodes", "127.0.0.1:7101", "--listen", port)
        elif via == "haproxy":
            config = HAPROXY_CONFIG.read_text().replace(":6379", f":{port}")
            Path(scratch, "haproxy.cfg").write_text(config)
            start("haproxy", "-db", "-f", "haproxy.cfg")
        elif not has_role("follower"):
            call(port, "RAFT", "TRANSFER", "2")
            wait_for("node 1 to become a follower", lambda: has_role("follower"))
    wait_until_ready(port)

    status = subprocess.call(command, shell=True)
    if any(server.poll() is not None for server in servers):
        sys.exit("a server exited during the tests")
    if via == "follower" and has_role("leader"):
        sys.exit("node 1 became the leader during the tests")
    Path(scratch, "status").write_text(str(status))


if __name__ == "__main__":
    main(*sys.argv[1:])

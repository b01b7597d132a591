"""The set-up that the manual recommends, and the Valkey servers that it is compared with.

The nodes run the files that `raftkvd init` writes for three hosts: peers use TLS, and clients need a
password. The clients connect to `raftkvd proxy`. Every Valkey has a password too.
"""

import subprocess
from collections.abc import Callable
from typing import Any

from loads import cpu_seconds
from proxies import add_process, free_addresses
from servers import PASSWORDS, Raftkv, Server, Valkey, ValkeyReplicated, free_ports

# Name, rkv-bench flags, percentile, and the targets against one Valkey: of that figure, and of a node's CPU time.
LOADS = [
    ("SET, 50 clients", "-w set", "", 0.6, 0.8),
    ("GET, 50 clients", "-w get", "", 0.65, 0.5),
    ("SET, pipeline 16", "-w set -P 16", "", 0.75, 0.8),
    ("GET, pipeline 16", "-w get -P 16", "", 0.7, 0.8),
    ("GET and SET, pipeline 16", "-w mixed -P 16", "", 0.65, 1.0),
    ("SET, 1 client, p50", "-w set --clients 1", "p50", 2.0, 2.0),
]


def busiest_cpu(server: Server, load: Callable[[], dict[str, Any]]) -> tuple[dict[str, Any], float]:
    """Run a load; return its report and the most microseconds that a node has used. The proxy may choose a follower."""
    nodes = [process.pid for process in server.processes[: len(server.endpoints)]]
    before = [cpu_seconds(pid) for pid in nodes]
    report = load()
    return report, 1e6 * max(cpu_seconds(pid) - start for pid, start in zip(nodes, before, strict=True))


def require_password(server: Server, endpoints: list[str]) -> None:
    """Make the loads and the status queries log in with the server's password file."""
    file = server.folder / "password"
    PASSWORDS.update(dict.fromkeys(endpoints, file.read_text().strip()))
    server.words = ["--password-file", str(file)]


class HasPassword(Server):
    def stop(self) -> None:
        super().stop()  # type: ignore[no-untyped-call]
        # A later server may get the same ports.
        for endpoint in [*self.endpoints, getattr(self, "proxy", "")]:
            PASSWORDS.pop(endpoint, None)


class RaftkvRecommended(HasPassword, Raftkv):
    name = "raftkv, 3 nodes, proxy"

    def prepare(self) -> None:
        ports = free_ports(9)
        self.peer_ports = ports[3:6]
        self.endpoints = [f"127.0.0.1:{port}" for port in ports[:3]]
        hosts = [f"127.0.0.1:{ports[3 + number]}:{ports[number]}:{ports[6 + number]}" for number in range(3)]
        # On loopback, only --secure creates the secrets. Between hosts, the default leaves these ports in plaintext.
        init = [f"{self.tools}/raftkvd", "init", "--secure", "--data-dir", str(self.folder), *hosts]
        subprocess.run(init, cwd=self.folder, check=True, stdout=subprocess.DEVNULL)
        plaintext = ["--set", "tls.client=off", "--set", "tls.http=off"]
        self.commands = [[f"{self.tools}/raftkvd", "-c", f"node{number}.toml", *plaintext] for number in (1, 2, 3)]
        [self.proxy] = free_addresses(1)
        require_password(self, [*self.endpoints, self.proxy])

    def found(self) -> None:
        self.wait_until_whole()
        nodes = ["--nodes", ",".join(self.endpoints), *self.words]
        add_process(self, [f"{self.tools}/raftkvd", "proxy", *nodes, "--listen", self.proxy], self.proxy)


class ValkeyWithPassword(HasPassword, Valkey):
    def prepare(self) -> None:
        super().prepare()  # type: ignore[no-untyped-call]
        (self.folder / "password").write_text(password := "benchmark")
        require_password(self, self.endpoints)
        for command in self.commands:
            command += ["--requirepass", password, "--masterauth", password]


class ValkeyConfirmedWithPassword(ValkeyWithPassword, ValkeyReplicated):
    """Its loads wait until one of the two replicas has synced each write."""

    name = "Valkey + 2 replicas, WAITAOF"

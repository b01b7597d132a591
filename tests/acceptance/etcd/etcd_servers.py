"""Clusters of raftkv and of a real etcd behind one interface, and the faults that clients must survive."""

import json
import os
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
import requests
from harness import TIMEOUT_S, Cluster, Node, paused, wait_for


def etcd_program(name):
    """The path of etcd or etcdctl. The test is skipped without them."""
    if not os.environ.get("ETCD_SERVER"):
        pytest.skip("ETCD_SERVER does not name a server binary")
    return Path(os.environ["ETCD_SERVER"]).with_name(name)


class EtcdNode(Node):
    """A member of a real etcd. Like a node of raftkv, it serves the API on `http_port`."""

    def start(self, *arguments):
        options = {
            "name": self.id,
            "data-dir": self.data,
            "listen-client-urls": self.url,
            "advertise-client-urls": self.url,
            "listen-peer-urls": f"http://{self.peer_address}",
            "initial-advertise-peer-urls": f"http://{self.peer_address}",
            "initial-cluster": ",".join(f"{it.id}=http://{it.peer_address}" for it in self.members),
            **self.settings,
        }
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [etcd_program("etcd"), *(f"--{k}={v}" for k, v in options.items()), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # etcd reads its settings from every variable with this prefix.
                env={k: v for k, v in os.environ.items() if not k.startswith("ETCD_")},
            )
        self._cleanup.callback(self.process.wait)
        self._cleanup.callback(self.process.kill)

    def stop(self):
        # etcd ends by raising the signal again, so it has no clean exit code.
        self.process.terminate()
        self.process.wait(TIMEOUT_S)

    def wait_healthy(self):
        def healthy():
            assert self.process.poll() is None, f"{self} exited: {self.log.read_text()[-400:]}"
            return requests.get(f"{self.url}/health", timeout=5).ok

        wait_for(f"{self} to be healthy", healthy)

    def leads(self):
        status = requests.post(f"{self.url}/v3/maintenance/status", "{}", timeout=TIMEOUT_S).json()
        return "header" in status and status.get("leader") == status["header"]["member_id"]


class EtcdCluster(Cluster):
    """A real etcd. Its settings are command-line options without the dashes."""

    def __init__(self, root, size, settings=None):
        super().__init__(root, 0, settings)
        self.nodes = [EtcdNode(self, node_id) for node_id in range(1, size + 1)]
        for node in self.nodes:
            node.members = list(self.nodes)

    def start(self):
        for node in self.nodes:
            node.start()
        self.wait_ready()
        return self

    def wait_ready(self):
        for node in self.nodes:
            node.wait_healthy()


def leads(node):
    return node.leads() if isinstance(node, EtcdNode) else node.info()["raft_role"] == "leader"


def leader_of(nodes):
    return wait_for("a leader", lambda: [node for node in nodes if leads(node)])[0]


def endpoints(nodes):
    """The nodes' URLs, as the option --endpoints takes them."""
    return ",".join(node.url for node in nodes)


def etcdctl_command(nodes, *arguments):
    timeouts = [f"--{name}-timeout={TIMEOUT_S}s" for name in ("dial", "command")]
    return [etcd_program("etcdctl"), f"--endpoints={endpoints(nodes)}", *timeouts, *map(str, arguments)]


def etcdctl(nodes, *arguments, stdin="", fails=False):
    """Return the output of etcdctl, or its errors if it is meant to fail."""
    result = subprocess.run(
        etcdctl_command(nodes, *arguments),
        input=stdin,
        capture_output=True,
        text=True,
        timeout=2 * TIMEOUT_S,
        check=False,
    )
    assert (result.returncode != 0) == fails, result.stdout + result.stderr
    return result.stderr if fails else result.stdout


def etcdctl_json(nodes, *arguments):
    return json.loads(etcdctl(nodes, "--write-out=json", *arguments))


# Each fault takes a cluster and `progress`, a function that waits until the test's clients have
# done more work. A fault calls it while a node is out, and again when the cluster is whole.


@contextmanager
def down(cluster, node, how):
    how(node)
    leader_of([other for other in cluster.nodes if other is not node])
    yield
    node.start()
    cluster.wait_ready()


def leader_kill(cluster, progress):
    with down(cluster, leader_of(cluster.nodes), lambda node: node.kill()):
        progress()
    progress()


def hung_node(cluster, progress, node=None):
    """Stop a node, by default the leader, with SIGSTOP. Its connections stay open."""
    node = node or leader_of(cluster.nodes)
    with paused([node]):
        leader_of([other for other in cluster.nodes if other is not node])
        progress()
    cluster.wait_ready()
    progress()


def rolling_restart(cluster, progress):
    for node in cluster.nodes:
        with down(cluster, node, lambda node: node.stop()):
            progress()
    progress()


FAULTS = (leader_kill, hung_node, rolling_restart)

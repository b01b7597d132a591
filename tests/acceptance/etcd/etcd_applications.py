"""A cluster as `raftkvd init --secure` creates it, for the tests of whole applications."""

import subprocess

from harness import BIN, HOST, Node, is_enabled
from security import run, trusting


class InitialisedNode(Node):
    """Starts from the file that `raftkvd init` wrote, so it has the product's defaults."""

    def write_config(self):
        return self.log.with_suffix(".toml")


def start_secure_store(new_cluster, new_etcd, certificate_user=None):
    """Start three nodes, whose secrets are in the cluster's root.

    With RAFTKV_TEST_ETCD=1, they are a real etcd without TLS and logins, and their `tls` is None.
    """
    if is_enabled("RAFTKV_TEST_ETCD"):
        return new_etcd(3)
    cluster = new_cluster(0)
    root = cluster.root
    cluster.nodes = [InitialisedNode(cluster, node_id) for node_id in (1, 2, 3)]
    hosts = (f"{HOST}:{node.peer_port}:{node.port}:{node.http_port}" for node in cluster.nodes)
    run(BIN / "raftkvd", "init", "--secure", "--dir", root, "--data-dir", root, *hosts)
    for node in cluster.nodes:
        node.tls = trusting(root / "ca.pem")
        node.credentials = [(root / "password").read_text().strip()]
        if certificate_user:
            config = node.write_config()
            config.write_text(config.read_text().replace("[tls]", "[tls]\ncertificate_login = true"))
    cluster.start()
    if certificate_user:
        run(BIN / "raftkvd", "cert", "-c", root / "node1.toml", "--dir", root, "--client", certificate_user)
    return cluster


def start_program(cleanup, log, command, **options):
    """Start a process that ends with the test. Its errors, and by default its output, go to `log`."""
    with log.open("ab") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        process = cleanup.enter_context(subprocess.Popen(list(map(str, command)), **streams | options))
    cleanup.callback(process.kill)
    return process

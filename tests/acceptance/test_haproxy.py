"""The HAProxy example, with only its ports changed."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from harness import HOST, Connection, paused, wait_for

EXAMPLE = Path(__file__).parents[2] / "deploy/haproxy.cfg"


@pytest.mark.skipif(not shutil.which("haproxy"), reason="haproxy is not installed")
def test_proxy_routes_around_a_hung_leader(new_cluster):
    cluster = new_cluster(3).start()
    ports = {6379: cluster.reserve_port()}
    for node in cluster.nodes:
        ports |= {7100 + node.id: node.port, 7300 + node.id: node.http_port}
    config = cluster.root / "haproxy.cfg"
    config.write_text(
        re.sub(r"6379|7[13]0\d", lambda m: str(ports[int(m[0])]), EXAMPLE.read_text())
    )
    proxy = cluster.enter_context(subprocess.Popen(["haproxy", "-db", "-f", config]))
    cluster.callback(proxy.kill)

    def write():
        with Connection() as connection:
            connection.settimeout(0.5)
            connection.connect((HOST, ports[6379]))
            connection.call("SET", "a", 1)
            return int(re.search(rb"tcp_port:(\d+)", connection.call("INFO", "server"))[1])

    def wait_for_backends(nodes):
        expected = {node.port for node in nodes}
        wait_for(f"writes through {nodes}", lambda: {write() for _ in range(12)} == expected)

    wait_for_backends(cluster.nodes)
    leader, *followers = cluster.leader_first()
    with paused([leader]):
        wait_for_backends(followers)
    wait_for_backends(cluster.nodes)

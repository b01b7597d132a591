"""The addresses that the chart and the Compose file listen on and advertise."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from chart import pod_specs
from commands import DEPLOY, manual_section, run, shell_blocks
from harness import Connection, wait_for
from namespaces import IPV4, IPV6, Network

DOMAIN = "raftkv-headless.default.svc.cluster.local"
IPV4_LISTENERS = (
    "settings.listen.client=:7101,settings.listen.peer=:7201,settings.listen.http=:7301"
)


@pytest.mark.parametrize(
    ("subnet", "values"),
    [(IPV4, "replicas=3"), (IPV6, "replicas=3"), (IPV4, IPV4_LISTENERS)],
    ids=["ipv4", "ipv6", "ipv4-listeners"],
)
def test_pods_serve_on_a_single_stack_network(tmp_path: Path, subnet: str, values: str) -> None:
    (container,) = pod_specs(values)[0]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    probe = container["readinessProbe"]["httpGet"]
    pods = [f"raftkv-{ordinal}" for ordinal in range(3)]

    def is_ready(address: str) -> str:
        host = f"[{address}]" if subnet == IPV6 else address
        url = f"http://{host}:{ports[probe['port']]}{probe['path']}"
        return run("curl", "-fsSi", "--noproxy", "*", "--max-time", "5", url)

    with Network(tmp_path, subnet) as network:
        for pod in pods:
            environment = {item["name"]: item.get("value", pod) for item in container["env"]}
            network.start(f"{pod}.{DOMAIN}", environment)
        wait_for("readiness", lambda: all(map(is_ready, network.addresses.values())))
        for count, name in enumerate(network.addresses, 1):
            assert network.cli(name, "-c", name, "INCR", "visits") == str(count)


def compose_nodes(variables: dict[str, str]) -> dict[str, Any]:
    """The nodes' services, given the variables of a .env file."""
    # Like Compose, this substitutes after parsing, so the values stay strings.
    text = json.dumps(yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"])
    text = re.sub(r"\$\{(\w+):-(.*?)\}", lambda it: variables.get(it[1], it[2]), text)
    return {name: item for name, item in json.loads(text).items() if name.startswith("node")}


def compose_environment(service: dict[str, Any]) -> dict[str, str]:
    """A service's variables, with each mounted file replaced by its source."""
    mounts = (volume.split(":") for volume in service["volumes"])
    sources = {target: str(DEPLOY / source) for source, target, *_ in mounts}
    return {name: sources.get(value, value) for name, value in service["environment"].items()}


def test_compose_sentinel_names_the_published_port_of_the_leader(tmp_path: Path) -> None:
    services = compose_nodes({})

    def call(name: str, *command: str) -> Any:
        with Connection() as connection:
            connection.connect((network.addresses[name], 7101))
            return connection.call(*command)

    def published(name: str, port: int) -> str:
        mappings = (mapping.rpartition(":") for mapping in services[name]["ports"])
        return str(next(outer for outer, _, inner in mappings if inner == str(port)))

    def check_leader(leader: str) -> None:
        def leads() -> bool:
            call(leader, "RAFT", "TRANSFER", leader.removeprefix("node"))
            return b"raft_role:leader" in call(leader, "INFO", "raft")

        def is_advertised(name: str) -> bool:
            address = call(name, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main") or []
            return b":".join(address).decode() == published(leader, 7101)

        wait_for(f"{leader} to lead", leads)
        wait_for(f"the published port of {leader}", lambda: all(map(is_advertised, services)))

    with Network(tmp_path, IPV4) as network:
        for service in services.values():
            network.start(service["hostname"], compose_environment(service))
        for leader in services:
            check_leader(leader)
            # The advertised addresses are not valid in a container; rkv-cli must not need them.
            for name in services:
                assert network.cli(name, "SET", "leader", leader) == "OK"
                assert "role=leader" in network.cli(name, "RAFT", "NODES")
        url = f"http://{network.addresses['node1']}:7301/cluster/info"
        members = run("curl", "-fsS", "--noproxy", "*", url)
        assert all(published(name, 7301) in members for name in services)


@pytest.mark.parametrize("is_new", [True, False], ids=["new", "upgraded"])
def test_only_a_new_compose_cluster_has_the_cluster_view(tmp_path: Path, is_new: bool) -> None:
    install = shell_blocks(manual_section("DEPLOYMENT.md", "Run in Docker"))[0]
    variables = dict(re.findall(r"echo (\w+)=(\w+) >>\.env", install)) if is_new else {}
    services = compose_nodes(variables)
    with Network(tmp_path, IPV4) as network, Connection() as other:
        for service in services.values():
            network.start(service["hostname"], compose_environment(service))
        for name in services:
            wait_for(name, lambda name=name: network.cli(name, "RAFT", "HEALTH"))
        other.connect((network.addresses["node2"], 7101))
        other.call("CLIENT", "SETNAME", "elsewhere")
        assert ("name=elsewhere" in network.cli("node1", "CLIENT", "LIST")) == is_new

"""`cluster.leader_priority` and `client.read_mode`, with stock connections and the proxy."""

import shlex
import subprocess

import pytest
import requests
from client_proxy import Proxy
from faults import Network
from harness import BIN, TIMEOUT_S, Cluster, wait_for
from verdicts import cli, eventually, stable_notes, status

LEASES = {"raft.lease": True, "client.read_mode": "lease"}


def messages_for(node, read):
    """The messages that `node` sends to its peers during 500 reads, including heartbeats."""

    def sent():
        return sum(get(node, "/stats").json()["peer_messages_sent_total"].values())

    def measure():
        uptime = node.info()["uptime_in_seconds"]
        wait_for("fresh counters", lambda: node.info()["uptime_in_seconds"] > uptime + 1)
        return sent()

    before = measure()
    for _ in range(500):
        read()
    return measure() - before


def get(node, path):
    return requests.get(node.url + path, timeout=TIMEOUT_S)


def test_lease_default_needs_leases(new_cluster):
    (node,) = new_cluster(1, {"client.read_mode": "lease"}).nodes
    command = [BIN / "raftkvd", "check", "-c", node.write_config()]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode != 0 and "needs raft.lease = true" in result.stderr


@pytest.fixture(scope="module")
def leader(tmp_path_factory):
    # Rare heartbeats and a long lease keep the message count independent of the machine's speed.
    timing = {"raft.election_timeout_ms": [2000, 2500], "raft.heartbeat_ms": 400}
    with Cluster(tmp_path_factory.mktemp("leases") / "cluster", 3, LEASES | timing) as cluster:
        node = cluster.start().leader_first()[0]
        node.call("SET", "region", "eu-west-1")
        yield node


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "is_leased"),
    [
        ([], True),
        (["CLIENT READMODE linearizable"], False),
        (["CLIENT READMODE linearizable", "RESET"], True),
        (["CLIENT READMODE linearizable", "READWRITE"], True),
        ("", True),
        ("?consistency=linearizable", False),
    ],
)
def test_default_read_mode(leader, commands, is_leased):
    """A read without the lease sends a message to both followers. A string is an HTTP query."""
    with leader.connect() as client:
        is_http = isinstance(commands, str)
        for command in [] if is_http else commands:
            client.call(*command.split())

        def read():
            path = f"/kv/region{commands}"
            value = get(leader, path).content if is_http else client.call("GET", "region")
            assert b"eu-west-1" in value

        assert (messages_for(leader, read) < 500) == is_leased


@pytest.mark.slow
@pytest.mark.parametrize("keeps_leases", [False, True])
def test_followers_restarted_with_other_settings_respect_the_lease(new_cluster, keeps_leases):
    cluster = new_cluster(3, LEASES | {"raft.election_timeout_ms": [5000, 5500]})
    network = Network(cluster)
    leader, *followers = cluster.start().leader_first()
    leader.call("SET", "lock-owner", "worker-1")
    links = [link for node in followers for link in [(leader, node), (node, leader)]]
    with network.cut(links):
        for node in followers:
            node.kill()
            del node.settings["raft.election_timeout_ms"], node.settings["client.read_mode"]
            node.settings["raft.lease"] = keeps_leases
            node.start()
        wait_for("a new leader", lambda: followers[0].call("SET", "lock-owner", "worker-2"))
        assert leader.pipeline(["GET", "lock-owner"]) != [b"worker-1"]
    # The old promise is kept once, and not at every start.
    followers[0].stop()
    followers[0].start()
    followers[0].wait_healthy()
    assert followers[0].log.read_text().count("waiting for the last lease") == 1


@pytest.mark.slow
def test_leadership_and_the_proxys_clients_return_to_the_preferred_node(new_cluster):
    cluster = new_cluster(3, LEASES).start()
    leader, preferred, other = cluster.leader_first()
    proxy = Proxy(cluster).start()
    with proxy.connect() as client, proxy.connect() as watcher:
        client.pipeline(["SELECT", 3], ["CLIENT", "SETNAME", "order-service"], ["SET", "orders", 0])
        watcher.pipeline(["CLIENT", "SETNAME", "checkout"], ["WATCH", "cart"])
        preferred.settings["cluster.leader_priority"] = 10
        preferred.write_config()
        preferred.call("CONFIG", "RELOAD")
        counts = iter(range(1, 1 << 30))

        def has_moved():
            assert client.call("INCR", "orders") == next(counts)
            is_leader = preferred.info()["raft_role"] == "leader"
            clients = preferred.call("CLIENT", "LIST", "NODE", "self")
            return is_leader and b"name=order-service" in clients

        wait_for("the move", has_moved, 2 * TIMEOUT_S)
        assert watcher.pipeline(["MULTI"], ["SET", "cart", 1], ["EXEC"])[-1] == ["OK"]

    leader.call("RAFT", "TRANSFER", other.id)
    (note,) = stable_notes(eventually(lambda: status([leader]), "healthy"))
    assert note["code"] == "leader_pinned"
    assert cli(*shlex.split(note["action"].split("`")[1])[1:]).returncode == 0
    assert eventually(lambda: status([leader]), "healthy")["leader"] == preferred.id

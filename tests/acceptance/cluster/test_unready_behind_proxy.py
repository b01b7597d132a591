"""The proxy fails no command that the only node within its reach can serve.

A node whose data a majority contradicts cannot serve, so the proxy does not use it.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest
from client_proxy import Links, Proxy
from faults import THREAD_SYNC, stalled_disk
from harness import ReplyError, wait_for
from test_integrity import BALANCE, give_wrong_balance, wait_contradicted

pytestmark = pytest.mark.slow

VALUE = b"250000"
WRITE = (("SET", "config:region", "eu-west-1"),)
READ = (("GET", BALANCE),)
STALE_READ = (("READONLY",), *READ)
REQUESTS = (WRITE, READ, STALE_READ)


def outcome(client, request):
    reply = client.pipeline(*request)[-1]
    return reply.code if isinstance(reply, ReplyError) else reply


def outcomes(clients, requests):
    """Send the requests at the same time, because each refusal may take a timeout."""
    with ThreadPoolExecutor(len(clients)) as pool:
        return list(pool.map(outcome, clients, requests))


class Scene:
    """A proxy that reaches only `node`, a follower, and an open connection for each request."""

    def __init__(self, cluster, links, timeout="10s"):
        self.cluster = cluster
        *self.others, self.node = cluster.nodes
        self.others[0].lead()
        cluster.enter_context(links.cut(self.others))
        self.proxy = Proxy(cluster, "--timeout", timeout).start()
        self.old = {request: self.proxy.connect() for request in REQUESTS}
        for client in self.old.values():
            wait_for("a link", lambda client=client: client.call("GET", BALANCE))

    def ready_nodes(self):
        return sum(it for name, it in self.proxy.metrics().items() if name.startswith("node_ready"))

    def wait_unready(self, reason):
        wait_for(reason, lambda: reason in str(self.node.pipeline(("RAFT", "HEALTH"))))
        wait_for("the proxy to notice", lambda: not self.proxy.get("/readyz").ok)

    def compare(self):
        """Return the node's own outcomes. The proxy must match those that are not refusals."""
        direct = outcomes([self.node.connect() for _ in REQUESTS], REQUESTS)
        for request, expected in zip(REQUESTS, direct, strict=True):
            if expected != "LOADING":
                assert outcome(self.proxy, request) == expected
                assert outcome(self.old[request], request) == expected
        return direct


@pytest.fixture
def scene(new_cluster):
    cluster = new_cluster(3, THREAD_SYNC)
    links = Links(cluster)
    cluster.start().nodes[0].call("SET", BALANCE, VALUE)
    return Scene(cluster, links)


def test_node_without_a_quorum_serves_stale_reads(scene):
    for node in scene.others:
        node.kill()
    scene.wait_unready("knows no leader")
    assert scene.compare() == ["LOADING", "LOADING", VALUE]
    late = Proxy(scene.cluster).start(wait=False)
    wait_for("a proxy that starts now", lambda: outcome(late, STALE_READ) == VALUE)


def test_node_with_full_memory_serves_reads_and_deletions_even_while_draining(new_cluster):
    cluster = new_cluster(3, {"client.drain_ms": 60_000})
    links = Links(cluster)
    cluster.start().nodes[0].call("MSET", BALANCE, VALUE, "cart:1", 1, "cart:2", 1)
    scene = Scene(cluster, links)
    for node in cluster.nodes:
        node.call("CONFIG", "SET", "maxmemory", 1)
    wait_for("full memory", lambda: outcome(scene.node, [("RAFT", "HEALTH")]) == "OOM")
    assert scene.compare() == ["OOM", VALUE, VALUE]
    assert scene.proxy.call("DEL", "cart:1") == 1

    scene.node.process.terminate()
    wait_for("the proxy to notice", lambda: scene.ready_nodes() == 0)
    assert scene.compare() == ["OOM", VALUE, VALUE]
    assert scene.proxy.call("DEL", "cart:2") == 1


def test_node_with_a_stalled_disk_serves_reads(scene):
    with stalled_disk(scene.node):
        scene.others[0].call("INCR", "orders")
        scene.wait_unready("disk is stalled")
        # A linearizable read succeeds only for as long as the node receives the leader's entries.
        write, _, stale_read = scene.compare()
        assert (write, stale_read) == ("LOADING", VALUE)


def test_contradicted_node_is_not_used_even_while_draining(new_cluster):
    cluster = new_cluster(3)
    links = Links(cluster)
    wrong = cluster.start().nodes[-1]
    # This takes effect at the restart that gives the node the wrong value.
    wrong.settings["client.drain_ms"] = 60_000
    give_wrong_balance(wrong)
    scene = Scene(cluster, links, timeout="1s")
    # A refused READONLY would close the connection, so the old client sends it now.
    wait_for("READONLY", lambda: scene.old[STALE_READ].call("READONLY"))
    wrong.call("RAFT", "COMPARE")
    wait_contradicted(wrong)
    for reason in ("differ", "draining"):
        if reason == "draining":
            wrong.process.terminate()
        scene.wait_unready(reason)
        assert [outcome(wrong, it) for it in REQUESTS] == ["LOADING"] * 3
        clients = [*scene.old.values(), *(scene.proxy.connect() for _ in REQUESTS)]
        assert outcomes(clients, (WRITE, READ, READ, *REQUESTS)) == ["LOADING"] * 6
    for node in scene.others:
        node.kill()
    wait_for("the loss of the leader", lambda: int(wrong.info()["raft_leader_id"]) == 0)
    assert outcome(scene.old[STALE_READ], READ) == "LOADING"
    for node in scene.others:
        node.start()
    links.heal()
    assert wait_for("an intact node", lambda: scene.old[READ].call("GET", BALANCE)) == VALUE

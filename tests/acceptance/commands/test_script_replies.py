"""A script's reply of any permitted size arrives whole, and harms neither its node nor others."""

import socket

import pytest
from client_proxy import Proxy
from harness import LONG_REQUESTS, MIB, encode, wait_for
from keyspace import no_election, run

pytestmark = [pytest.mark.slow, pytest.mark.measures]

# The defaults of a node with 2 GiB or more.
LIMITS = {"scripts.max_memory": 256 * MIB, "scripts.max_effects": 256 * MIB}
EXPORT = """
    local report, copies = string.rep('report..', 2^17), {}
    for _ = 1, tonumber(ARGV[2]) do redis.call('SET', KEYS[1], report) end
    for i = 1, tonumber(ARGV[1]) do copies[i] = report end
    return copies"""
REPORT = b"report.." * 2**17


def export(reply_mib, written_mib=0, command="EVAL"):
    return [command, EXPORT, 1, "latest-report", reply_mib, written_mib]


@pytest.mark.parametrize("route", ["leader", "read-only", "transaction", "proxy"])
def test_huge_reply_causes_no_election(new_cluster, route):
    cluster = new_cluster(3, LIMITS | LONG_REQUESTS).start()
    nodes = cluster.leader_first()
    client = Proxy(cluster).start() if route == "proxy" else nodes[0]
    with no_election(nodes):
        if route == "transaction":
            replies = run(client, ["MULTI"], ["INCR", "exports"], export(60, 140), ["EXEC"])[-1]
            is_whole = replies == [1, [REPORT] * 60]
        else:
            command = "EVAL_RO" if route == "read-only" else "EVAL"
            is_whole = client.call(*export(200, command=command)) == [REPORT] * 200
        assert is_whole
        assert nodes[1].call("INCR", "jobs") == 1


def test_unread_reply_does_not_keep_the_writes_of_its_script_in_memory(new_node):
    node = new_node(LIMITS | LONG_REQUESTS)
    clients = [node.connect() for _ in range(4)]
    for client in clients:
        client.sendall(encode(export(12, 100)))
        client.recv(1, socket.MSG_PEEK)
    wait_for("the writes to be freed", lambda: node.info()["used_memory_rss"] < 250 * MIB)
    for client in clients:
        is_whole = client.read() == [REPORT] * 12
        assert is_whole

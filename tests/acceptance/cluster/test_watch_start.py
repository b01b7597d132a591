"""A watch starts after every acknowledged write, and no later than the reads that follow it."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
from client_proxy import Proxy
from faults import Network, lost_quorum
from harness import LONG_REQUESTS, wait_for

# A follower acknowledges a write this long before the other nodes know that it is committed.
DELAY_S = 0.02
LEASES = {"raft.lease": True, "client.read_mode": "lease"}
# The pipelines of a transaction that has no conflict.
STYLES = [
    "WATCH {0} | GET {0} | MULTI; SET {0} paid; EXEC",
    "WATCH {0}; GET {0} | MULTI; SET {0} paid; EXEC",
    "WATCH {0} | MULTI; SET {0} paid; EXEC",
    "WATCH {0}; GET {0}; MULTI; SET {0} paid; EXEC",
]


def send(client, pipelines, key):
    """Return the last reply."""
    for pipeline in pipelines.format(key).split("|"):
        replies = client.pipeline(*(command.split() for command in pipeline.split(";")))
    return replies[-1]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, LEASES], ids=["linearizable", "lease"])
def test_only_a_write_after_the_watch_aborts_it(new_cluster, settings):
    cluster = new_cluster(3, settings | LONG_REQUESTS)
    Network(cluster, DELAY_S)
    leader, follower, other = cluster.start().leader_first()
    proxy = Proxy(cluster).start()
    routes = [(follower, leader), (follower, other), (follower, proxy), (leader, follower)]

    def check(number, route, style):
        writer, client = (server.connect() for server in route)
        key = f"order:{number}:state"
        for write in "SET {0} new", "SET {0} packed", "DEL {0}":
            send(writer, write, key)
            assert send(client, style, key) == ["OK"], (route, write, style)
        send(client, "WATCH {0}; GET {0}", key)
        writer.call("SET", key, "cancelled")
        assert send(client, "MULTI; SET {0} paid; EXEC", key) is None, route

        # A stale read must not be answered from a state that precedes the start of the watch.
        client.call("READONLY")
        writer.call("SET", key, "refunded")
        seen = send(client, "WATCH {0}; GET {0}", key)
        result = send(client, "MULTI; SET {0} paid; EXEC", key)
        assert seen == b"refunded" or result is None, route

    cases = list(itertools.product(routes, STYLES))
    with ThreadPoolExecutor(len(cases)) as pool:
        for done in [pool.submit(check, number, *case) for number, case in enumerate(cases)]:
            done.result()


@pytest.mark.slow
def test_watch_without_a_quorum_succeeds_and_guards(new_cluster):
    cluster = new_cluster(3, LONG_REQUESTS).start()
    node, proxy = cluster.leader_first()[0], Proxy(cluster).start()
    node.call("MSET", "stock:bolts", 10, "stock:nuts", 10)
    results = {"stock:bolts": ["OK"], "stock:nuts": None, "stock:pins": ["OK"], "stock:rods": None}
    watchers = [(server.connect(), key) for server in (node, proxy) for key in results]
    with lost_quorum(cluster, node, proxy), ThreadPoolExecutor(len(watchers)) as pool:
        assert set(pool.map(lambda it: it[0].call("WATCH", it[1]), watchers)) == {"OK"}
    wait_for("a write", lambda: node.call("MSET", "stock:nuts", 0, "stock:rods", 5))
    for client, key in watchers:
        assert send(client, "MULTI; SET {0}:reserved 1; EXEC", key) == results[key], key

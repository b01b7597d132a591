"""Nothing else uses up the locks' reserve, or delays their hand-over."""

import pytest
from client_proxy import Proxy
from harness import HUGE_REQUESTS, KIB, MIB, ReplyError, encode, wait_for

HOUR_MS = 3_600_000
# With a limit of up to 256 MiB, locks are granted until the store is this far beyond it.
RESERVE = 33 * MIB


def data_bytes(node):
    return node.info()["used_memory_dataset"]


def reach_limit(node):
    """Lower the memory limit to the size of the data, and return it."""
    limit = data_bytes(node)
    node.call("CONFIG", "SET", "maxmemory", limit)
    wait_for("the limit", lambda: "OOM" in str(node.pipeline(["APPEND", "probe", 1])))
    return limit


def check_locks(node):
    assert node.call("ACQUIRE", "lock", "worker", 0, "PX", HOUR_MS) > 0
    assert node.call(
        "SET", "leader", "worker", "LEASE", node.call("LEASE", "GRANT", HOUR_MS)
    )
    with pytest.raises(ReplyError, match="OOM"):
        node.call("SET", "data", 1)


@pytest.mark.parametrize("command", [("PEXPIRE",), ("GETEX", "PX")])
def test_ttls_for_existing_keys_leave_the_reserve(new_node, command):
    node = new_node(HUGE_REQUESTS)
    # A TTL takes another copy of its key, so a few long keys are enough.
    keys = [str(number).ljust(16 * KIB) for number in range(2400)]
    assert set(node.pipeline(*(("SET", key, 1) for key in keys))) == {"OK"}
    limit = reach_limit(node)
    replies = node.pipeline(*((command[0], key, *command[1:], HOUR_MS) for key in keys))
    assert replies[0] in (1, b"1") and replies[-1].code == "OOM"
    assert data_bytes(node) < limit + RESERVE / 2
    assert node.call("SET", "library lock", "worker", "NX", "PX", 30_000) == "OK"
    check_locks(node)
    # Changing a TTL takes no memory, and an expiry in the past frees some.
    assert node.pipeline(["PEXPIRE", keys[0], 2 * HOUR_MS], ["PEXPIRE", keys[-1], -1]) == [1, 1]


def test_ttls_for_existing_fields_leave_the_reserve(new_node):
    node = new_node(HUGE_REQUESTS)
    fields = [str(number).ljust(KIB) for number in range(100)]
    pairs = [part for field in fields for part in (field, 1)]
    node.pipeline(*(("HSET", key, *pairs) for key in range(200)))
    limit = reach_limit(node)
    expire = ("PX", HOUR_MS, "FIELDS", len(fields), *fields)
    replies = node.pipeline(*(("HGETEX", key, *expire) for key in range(200)))
    assert replies[0] == [b"1"] * 100 and replies[-1].code == "OOM"
    assert data_bytes(node) < limit + RESERVE / 2
    check_locks(node)
    assert node.call("HGETEX", 0, *expire) == replies[0]


def test_cached_replies_of_paused_clients_leave_the_reserve(new_cluster, new_node):
    node, report = new_node(HUGE_REQUESTS), bytes(100_000)
    proxy = Proxy(new_cluster(0), seeds=[node]).start()
    node.call("MSET", "report", report, "archive", bytes(2 * MIB))
    limit = reach_limit(node)
    clients = [proxy.connect() for _ in range(10)]
    for client in clients:
        client.sendall(
            encode(*[("GET", "report"), ("PEXPIRE", "report", HOUR_MS)] * 150)
        )
    wait_for("cached replies", lambda: data_bytes(node) > limit + RESERVE)
    check_locks(node)
    assert all(clients[0].read() == reply for reply in [report, 1] * 150)


def test_waiter_gets_an_expired_lock_before_a_backlog_of_expired_keys_is_removed(
    new_node,
):
    node, count = new_node(HUGE_REQUESTS | {"scripts.time_limit_ms": 600_000}), 200_000
    node.call("ACQUIRE", "lock", "holder", 0, "PX", HOUR_MS)
    waiter = node.connect()
    waiter.sendall(encode(["ACQUIRE", "lock", "waiter", 0, "PX", HOUR_MS], ["DBSIZE"]))
    wait_for("the wait", lambda: node.info()["blocked_clients"])
    # Time stands still in a script, so the lock expires just after all other keys.
    script = """
        for i = 1, ARGV[1] do redis.call('SET', i, 1, 'PX', 1) end
        redis.call('PEXPIRE', 'lock', 2)
    """
    node.call("EVAL", script, 0, count)
    assert waiter.read() > 0
    # DBSIZE counts most expired keys until they are removed, so it measures the delay in entries.
    assert waiter.read() > count // 2

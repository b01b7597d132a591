"""A write that keeps a key's time to live keeps its lease, and any other write detaches the key."""

import pytest
from harness import wait_for

KEEPS_TTL = [
    "SET k 2 KEEPTTL",
    "SET k 2 XX GET KEEPTTL",
    "MSETEX 1 k 2 KEEPTTL",
    "CAS k 1 2 KEEPTTL",
    "APPEND k 0",
    "INCR k",
    "DECRBY k 5",
    "INCRBYFLOAT k 0.5",
    "INCREX k",
    "SETRANGE k 0 2",
    "SETRANGE k 100000 2",
    "SETBIT k 6 1",
    "BITFIELD k SET u8 0 50",
]
CLEARS_TTL = ["SET k 2", "SET k 2 EX 600", "MSET k 2", "GETSET k 2", "CAS k 1 2", "MSETEX 1 k 2"]


def leased_key(node, *command):
    node.call("DEL", "k")
    lease = node.call("LEASE", "GRANT", 600_000)
    node.call(*command)
    node.call("LEASE", "ATTACH", lease, "k")
    node.call("EXPIRE", "k", 60_000)
    return lease


@pytest.mark.parametrize("line", KEEPS_TTL + CLEARS_TTL)
def test_lease_is_kept_exactly_if_the_ttl_is(shared_node, line):
    node = shared_node
    lease = leased_key(node, "SET", "k", 1)
    before = node.call("GETREV", "k")
    node.call(*line.split())
    after = node.call("GETREV", "k")
    assert after[0] != before[0] and after[1] > before[1]
    assert (node.call("TTL", "k") > 600) == (line in KEEPS_TTL)
    node.call("LEASE", "REVOKE", lease)
    assert node.call("EXISTS", "k") == (line in CLEARS_TTL)


def test_hyperloglog_keeps_its_lease(shared_node):
    lease = leased_key(shared_node, "PFADD", "k", "a")
    shared_node.call("PFADD", "k", "b")
    shared_node.call("PFMERGE", "k", "k")
    shared_node.call("LEASE", "REVOKE", lease)
    assert shared_node.call("EXISTS", "k") == 0


def test_other_lease_replaces_a_kept_one(shared_node):
    old = leased_key(shared_node, "SET", "k", 1)
    new = shared_node.call("LEASE", "GRANT", 600_000)
    shared_node.call("SET", "k", 2, "KEEPTTL", "LEASE", new)
    for lease, exists in [(old, 1), (new, 0)]:
        shared_node.call("LEASE", "REVOKE", lease)
        assert shared_node.call("EXISTS", "k") == exists


def test_key_that_has_expired_does_not_pass_its_lease_on(shared_node):
    lease = leased_key(shared_node, "SET", "k", 1)
    shared_node.call("PEXPIRE", "k", 1)
    wait_for("the expiry", lambda: not shared_node.call("EXISTS", "k"))
    assert shared_node.call("INCR", "k") == 1
    shared_node.call("LEASE", "REVOKE", lease)
    assert shared_node.call("EXISTS", "k") == 1

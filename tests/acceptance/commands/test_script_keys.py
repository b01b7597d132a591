"""In a script, only the script's own time and memory limit `KEYS`."""

import pytest
from harness import KIB, LONG_REQUESTS, MIB, ReplyError
from keyspace import run

COUNT = 70_000
LIST = "return redis.call('KEYS', ARGV[1])"
CLEAR = "for _, key in ipairs(redis.call('KEYS', ARGV[1])) do redis.call('DEL', key) end"
LIBRARY = f"#!lua name=cache\nredis.register_function('list', function(KEYS, ARGV) {LIST} end)"


def cached_pages(node):
    """Return a connection to database 3, and the keys that it has set there."""
    client = node.connect()
    keys = sorted(b"cache:product-page:%d" % number for number in range(COUNT))
    run(client, ["SET", "cache:other-database:8", "html"], ["SELECT", 3])
    for first in range(0, COUNT, 5000):
        client.call("MSET", *(arg for key in keys[first : first + 5000] for arg in (key, "html")))
    return client, keys


def test_every_kind_of_script_lists_a_large_namespace(new_node):
    client, keys = cached_pages(new_node(LONG_REQUESTS))
    client.call("FUNCTION", "LOAD", LIBRARY)
    cases = {"cache:*:8": [b"cache:product-page:8"], "cache:*:none": [], "*": keys}
    for pattern, expected in cases.items():
        for way in (["EVAL", LIST], ["EVAL_RO", LIST], ["FCALL", "list"]):
            alone, *_, (queued,) = run(
                client, [*way, 0, pattern], ["MULTI"], [*way, 0, pattern], ["EXEC"]
            )
            is_whole = sorted(alone) == sorted(queued) == expected
            assert is_whole, (way, pattern)


def test_listing_sees_the_writes_of_its_script_and_its_deletions_are_replayed(new_node):
    node = new_node(LONG_REQUESTS)
    client, _ = cached_pages(node)
    client.call("EVAL", f"redis.call('SET', 'cache:search:8', 'html') {CLEAR}", 0, "cache:*8")
    node.kill()
    node.start()
    node.wait_healthy()
    assert run(node, ["DBSIZE"], ["SELECT", 3], ["DBSIZE"]) == [1, "OK", COUNT - COUNT // 10]


@pytest.mark.parametrize(
    ("setting", "value", "pattern"),
    [("scripts.time_limit_ms", 200, "*" + "?" * 1000 + "b*"), ("scripts.max_memory", MIB, "*")],
    ids=["time", "memory"],
)
def test_listing_ends_at_the_limits_of_its_script(new_node, setting, value, pattern):
    node = new_node(LONG_REQUESTS | {setting: value})
    run(node, *[["SET", f"{number}:" + "a" * 10 * KIB, "html"] for number in range(2000)])
    with pytest.raises(ReplyError, match=setting):
        node.call("EVAL", "redis.call('INCR', 'clears') redis.pcall('KEYS', ARGV[1])", 0, pattern)
    assert node.call("GET", "clears") is None

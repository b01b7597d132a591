"""Commands that handle many elements per edit agree with Redis on collections of many pages."""

import random

import pytest
from harness import KIB, ReplyError

SIZE = 3000
RUN = "return redis.call(unpack(ARGV))"
# The order of these replies is not specified.
UNORDERED = {"SINTER", "SUNION", "SDIFF", "SMEMBERS"}


def elements(rng, count):
    """Mostly short, with duplicates, and with a few that are larger than a page or a run."""
    sizes = rng.choices([1, 40, KIB, 20 * KIB], [600, 300, 10, 1], k=count)
    return [str(rng.randrange(SIZE)).zfill(size) for size in sizes]


def lists(rng):
    for _ in range(4):
        yield [rng.choice(["LPUSH", "RPUSH"]), "k", *elements(rng, rng.randrange(1, SIZE))]
        yield [rng.choice(["LPOP", "RPOP"]), "k", rng.randrange(300)]
    yield from (["COPY", "k", "copy"], ["LPOP", "copy", 10 * SIZE], ["LRANGE", "k", 0, -1])


def huge_element(_):
    huge = "x" * (64 * KIB)
    yield from (["RPUSH", "k", huge], ["COPY", "k", "copy"], ["LPUSH", "k", "a"], ["LPOP", "k"])
    yield from (["LSET", "k", 0, "b"], ["RPOP", "k", 2], ["EXISTS", "k"], ["LINDEX", "copy", 0])
    yield from (["HSET", "h", "f", huge], ["HSTRLEN", "h", "f"], ["HSET", "h", "g", 1])
    yield from (["HDEL", "h", "g"], ["HGETALL", "h"], ["HDEL", "h", "f"], ["EXISTS", "h"])


def sorting(rng):
    yield ["RPUSH", "k", *(rng.randrange(500) for _ in range(SIZE))]
    for order in "ASC", "DESC":
        for limit in (0, 10), (0, 0), (700, 50), (SIZE - 1, 5), (SIZE, 1), (2990, -1):
            for alpha in [], ["ALPHA"]:
                yield ["SORT", "k", "LIMIT", *limit, order, *alpha, "GET", "#", "GET", "none:*"]
        for limit in (3, 400), (0, -1), (7, SIZE - 20):
            yield ["SORT", "k", "LIMIT", *limit, order, "STORE", "sorted"]
            yield ["LRANGE", "sorted", 0, -1]


def sorted_sets(rng):
    names = elements(rng, SIZE)
    yield ["ZADD", "k", *(it for name in names for it in (rng.randrange(900), name))]
    yield ["ZADD", "lex", *(it for name in names for it in (7, name))]
    for _ in range(20):
        low, high = (rng.choice("[(") + name for name in sorted(rng.sample(names, 2)))
        yield from (["ZLEXCOUNT", "lex", low, high], ["ZLEXCOUNT", "lex", low + "!", "+"])
    yield from (["ZREMRANGEBYLEX", "lex", low, high], ["ZRANGE", "lex", 0, -1])
    yield from (["ZREMRANGEBYSCORE", "k", 100, 500], ["ZREMRANGEBYRANK", "k", 7, 700])
    yield from (["ZRANGESTORE", "part", "k", 5, -5], ["ZRANGE", "part", 0, -1, "WITHSCORES"])
    yield from (["ZINTER", 2, "k", "lex", "WITHSCORES"], ["ZMSCORE", "k", *names])


def sets(rng):
    for key, count in ("a", SIZE), ("b", SIZE), ("few", 20):
        yield ["SADD", key, *elements(rng, count)]
    for command in "SINTER", "SUNION", "SDIFF":
        yield from ([command, *keys.split()] for keys in ("a b", "few a", "b few", "a b a"))


def deliveries(rng):
    yield ["XGROUP", "CREATE", "k", "g", 0, "MKSTREAM"]
    yield from (["XADD", "k", "MAXLEN", 1400, f"{n}-1", "f", "v"] for n in range(1, 1500))
    for consumer, count in [("a", 600), *((rng.choice("abc"), 7) for _ in range(100))]:
        yield ["XREADGROUP", "GROUP", "g", consumer, "COUNT", count, "STREAMS", "k", ">"]
    for consumer in "abc":
        yield from (["XGROUP", "DELCONSUMER", "k", "g", consumer], ["XPENDING", "k", "g"])
    yield from (["XTRIM", "k", "MINID", 900], ["XLEN", "k"])


def strings(rng):
    for key in "a", "b":
        yield ["PFADD", key, *(rng.random().hex() for _ in range(2 * SIZE))]
    yield from (["PFCOUNT", "a", "b"], ["PFMERGE", "a", "b"], ["PFCOUNT", "a"])
    for at in 0, 511, 512, 4099:
        yield from (["DEL", "bits"], ["SETRANGE", "bits", 999, "\0"], ["SETBIT", "bits", at, 1])
        yield from (["BITPOS", "bits", 1, start] for start in (0, 1, 64, 999))
        yield ["BITPOS", "bits", 1, 3, 4098, "BIT"]


@pytest.mark.parametrize("in_script", [False, True], ids=["plain", "script"])
@pytest.mark.parametrize(
    "scenario", [lists, huge_element, sorting, sorted_sets, sets, deliveries, strings]
)
def test_replies_equal_those_of_redis(shared_node, references, scenario, in_script):
    commands = list(scenario(random.Random(1)))
    sent = [["EVAL", RUN, 0, *command] if in_script else command for command in commands]
    replies = [it.pipeline(["FLUSHALL"], *sent)[1:] for it in (shared_node, references("redis-7"))]
    for command, ours, theirs in zip(commands, *replies, strict=True):
        assert not isinstance(theirs, ReplyError), command[:6]
        arrange = sorted if command[0] in UNORDERED else lambda reply: reply
        assert arrange(ours) == arrange(theirs), command[:6]


def test_restored_list_has_every_element(node):
    values = elements(random.Random(1), SIZE)
    node.call("RPUSH", "k", *values)
    node.call("RESTORE", "copy", 0, node.call("DUMP", "k"))
    assert node.call("LRANGE", "copy", 0, -1) == [value.encode() for value in values]

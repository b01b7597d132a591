"""Details of replies that the test suites of Go, Java and .NET libraries depend on."""

import pytest
from harness import ReplyError
from keyspace import pairs, run
from large_values import VALUE_LIMIT

BITS = 8 * VALUE_LIMIT


def texts(replies):
    return [str(it) if isinstance(it, ReplyError) else it for it in replies]


@pytest.mark.parametrize("entries_read", [-1, 0, 2, 3, 100])
@pytest.mark.parametrize("position", ["0", "2", "$"])
def test_entries_read_is_capped_as_on_redis(shared_node, references, position, entries_read):
    def progress(server):
        option = [position, "ENTRIESREAD", entries_read]
        run(server, ["DEL", "jobs"], *(["XADD", "jobs", it, "job", it] for it in (1, 2, 3)))
        for command in (
            ["XGROUP", "CREATE", "jobs", "order-workers", *option],
            ["XADD", "jobs", 4, "job", 4],
            ["XGROUP", "SETID", "jobs", "order-workers", *option],
        ):
            yield pairs(run(server, command, ["XINFO", "GROUPS", "jobs"])[1][0])

    assert list(progress(shared_node)) == list(progress(references("redis-8")))


def test_replies_are_those_of_redis(shared_node, references):
    commands = [
        ["FLUSHALL"],
        ["RPUSH", "queue", "job"],
        ["LCS", "queue", "missing"],
        ["LCS", "missing", "queue", "LEN"],
        ["COMMAND", "LIST", "FILTERBY", "PATTERN", "SETRANG*"],
        ["COMMAND", "LIST", "FILTERBY", "PATTERN", "[S]etRang?"],
        ["SETBIT", "flags", 2**32, 1],
    ]
    assert texts(shared_node.pipeline(*commands)) == texts(
        references("redis-8").pipeline(*commands)
    )


def test_info_has_the_peak_share_and_the_replica_count_on_every_node(module_cluster):
    infos = [node.info() for node in module_cluster.leader_first()]
    assert [info["connected_slaves"] for info in infos] == [2, 0, 0]
    for info in infos:
        share = 100 * info["used_memory"] / info["used_memory_peak"]
        assert info["used_memory_peak_perc"] == f"{share:.2f}%"


@pytest.mark.parametrize(
    ("command", "limit"),
    [
        (["SETBIT", "bloom", BITS, 1], "64 MiB"),
        (["SETBIT", "bloom", 958_505_838, 1], "64 MiB"),
        (["GETBIT", "bloom", BITS], "64 MiB"),
        (["BITFIELD", "bloom", "SET", "u8", BITS - 7, 1], "64 MiB"),
        (["BITFIELD_RO", "bloom", "GET", "u8", f"#{VALUE_LIMIT}"], "64 MiB"),
        (["EVAL", f"return redis.call('SETBIT', 'bloom', {BITS}, 1)", 0], "64 MiB"),
        (["LCS", "article", "article"], "4194304"),
    ],
    ids=str,
)
def test_refusal_for_size_names_the_limit(shared_node, command, limit):
    run(shared_node, ["DEL", "bloom"], ["SET", "article", "a" * 3000])
    with pytest.raises(ReplyError, match=limit):
        shared_node.call(*command)
    assert run(shared_node, ["EXISTS", "bloom"], ["SETBIT", "bloom", BITS - 1, 1]) == [0, 0]

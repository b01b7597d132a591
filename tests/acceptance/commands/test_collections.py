"""Collection types work with every feature that applies to a key, and blocking pops are safe."""

import resource
import socket
import subprocess
import time

import pytest
from harness import (
    FIXED_MEMORY_LIMIT,
    KIB,
    LONG_REQUESTS,
    SMALL_LOG,
    ReplyError,
    encode,
    paused,
    wait_for,
)
from keyspace import (
    HOUR_MS,
    PATIENT,
    TYPES,
    add,
    block,
    dump,
    fill,
    next_change,
    no_election,
    populate,
    read,
    replace_leader,
    run,
    select,
)

each_type = pytest.mark.parametrize("kind", TYPES)


def used(node):
    return node.info()["used_memory_dataset"]


@each_type
def test_ttl_survives_changes_and_removes_the_whole_value(trio, kind):
    node = trio[1]
    run(node, add(kind, "fresh"))
    fill(node, kind, "key")
    run(node, ["PEXPIRE", "key", HOUR_MS], add(kind, "key", 101))
    assert trio[2].call("PTTL", "key") > HOUR_MS / 2
    node.call("PEXPIRE", "key", 10)
    wait_for("the expiry", lambda: node.call("TYPE", "key") == "none")
    assert run(node, add(kind, "key"), ["PTTL", "key"])[1] == -1
    assert read(node, "key") == read(node, "fresh")


@each_type
def test_lease_survives_changes(trio, kind):
    node = trio[1]
    lease = node.call("LEASE", "GRANT", HOUR_MS)
    fill(node, kind, "key")
    run(node, ["LEASE", "ATTACH", lease, "key"], add(kind, "key", 101))
    assert node.call("LEASE", "TTL", lease, "KEYS")[2] == [b"key"]
    node.call("LEASE", "REVOKE", lease)
    assert trio[2].call("TYPE", "key") == "none"


@each_type
def test_watch(trio, kind):
    fill(trio[1], kind, "key")
    connection, transaction = trio[1].connect(), [["MULTI"], ["INCR", "n"], ["EXEC"]]
    connection.call("WATCH", "key")
    read(trio[2], "key")
    assert run(connection, *transaction)[-1] == [1]
    connection.call("WATCH", "key")
    run(trio[2], add(kind, "key", 101))
    assert run(connection, *transaction)[-1] is None


@each_type
def test_notifications_kwatch_and_tracking(trio, kind):
    _, node, writer = trio
    fill(node, kind, "key")
    node.call("CONFIG", "SET", "notify-keyspace-events", "KA")
    with node.connect() as subscriber, node.connect() as watcher, node.connect() as tracker:
        subscriber.call("PSUBSCRIBE", "__keyspace@*")
        watcher.call("KWATCH", "")
        run(tracker, ["HELLO", 3], ["CLIENT", "TRACKING", "ON"])
        length = {"set": "SCARD", "zset": "ZCARD", "hash": "HLEN", "list": "LLEN", "stream": "XLEN"}
        for command, change in ((add(kind, "key", 101), b"update"), (["DEL", "key"], b"del")):
            tracker.call(length[kind], "key")
            writer.call(*command)
            event = command[0].lower().encode()
            assert subscriber.read()[2:] == [b"__keyspace@0__:key", event]
            assert next_change(watcher)[2::2] == [change, b"key"]
            assert tracker.read() == [b"invalidate", [b"key"]]


def test_notifications_of_a_consumer_group_have_plain_names(new_node):
    node = new_node({"client.notify_keyspace_events": "Kt"})
    subscriber = node.connect()
    subscriber.call("SUBSCRIBE", "__keyspace@0__:s")
    for action, *rest in (["create", "$", "MKSTREAM"], ["setid", 0], ["destroy"]):
        node.call("XGROUP", action, "s", "a group", *rest)
        assert subscriber.read()[2].decode() == f"xgroup-{action}"


@each_type
def test_copy_is_independent(trio, kind):
    node = trio[1]
    fill(node, kind, "key")
    value = read(node, "key")
    run(node, ["COPY", "key", "copy"], add(kind, "key", 101), ["DEL", "key"])
    node.call("RENAME", "copy", "renamed")
    assert read(trio[2], "renamed") == value


def test_max_memory_refuses_additions_and_allows_removals(node):
    for kind in TYPES:
        fill(node, kind, kind, 500)
    node.call("CONFIG", "SET", "maxmemory", 64 * KIB)
    for kind in TYPES:
        with pytest.raises(ReplyError, match="^OOM"):
            node.call(*add(kind, kind, 501))
    for removal in ("HDEL hash 1", "BLPOP list 0", "SPOP set", "ZPOPMIN zset", "XDEL stream 1-1"):
        assert node.call(*removal.split())
    node.call("DEL", *TYPES)
    wait_for("free memory", lambda: node.call(*add("list", "list")))


@pytest.mark.parametrize("removal", ["DEL {}", "PEXPIRE {} 1", "SET {} 1", "FLUSHDB"])
def test_memory_returns(node, removal):
    empty = used(node)
    for kind in TYPES:
        fill(node, kind, kind, 500)
    assert used(node) > empty + 100 * KIB
    run(node, *(removal.format(kind).split() for kind in TYPES))
    wait_for("the pages to be freed", lambda: used(node) < empty + KIB)


@pytest.mark.slow
def test_catch_up_restart_and_backup(new_cluster, tmp_path):
    cluster = new_cluster(3, SMALL_LOG).start()
    leader, follower, absent = cluster.leader_first()
    absent.kill()
    needed = leader.info()["raft_last_log_index"] + 1
    populate(follower)
    digest = leader.call("SCRIPT", "LOAD", "return 1")

    def compacted():
        leader.fill(1, b"x" * 200 * KIB)
        leader.save()
        return leader.info()["raft_first_log_index"] > needed

    wait_for("log compaction", compacted, timeout_s=60)
    absent.start()
    cluster.wait_ready()
    assert absent.info()["raft_snapshot_index"] >= needed
    # A node that loaded a snapshot must pick the same random members as the others.
    select(absent, 15).call("SPOP", "set", 20)
    expected = dump(leader)
    assert dump(absent) == expected
    absent.back_up(tmp_path / "backup")
    cluster.kill()
    cluster.start()
    (restored,) = new_cluster(1).nodes
    restored.restore(tmp_path / "backup")
    restored.start()
    restored.wait_healthy()
    for node in (*cluster.nodes, restored):
        assert dump(node) == expected
        assert node.call("SCRIPT", "EXISTS", digest) == [1]


BLOCKING = {
    "BLPOP other key 0": "list",
    "BRPOP key 0": "list",
    "BLMOVE key target LEFT RIGHT 0": "list",
    "BRPOPLPUSH key target 0": "list",
    "BLMPOP 0 1 key LEFT": "list",
    "BZPOPMIN key 0": "zset",
    "BZPOPMAX key 0": "zset",
    "BZMPOP 0 1 key MIN": "zset",
    "XREADGROUP GROUP group worker COUNT 1 BLOCK 0 STREAMS key >": "stream",
}


@pytest.mark.parametrize(("command", "kind"), BLOCKING.items())
def test_blocked_clients_are_served_in_order(trio, command, kind):
    if kind == "stream":
        trio[0].call("XGROUP", "CREATE", "key", "group", "$", "MKSTREAM")
    clients = [block(trio[1], command) for _ in range(3)]
    for number, client in enumerate(clients, 1):
        run(trio[2], add(kind, "key", number))
        assert f"element:{number:040}" in str(client.read())


def test_each_element_reaches_one_client_across_nodes(trio):
    clients = [block(node, "BLPOP key 0") for node in trio * 3]
    for number in range(len(clients)):
        trio[number % 3].call("EVAL", "redis.call('RPUSH', 'key', ARGV[1])", 0, number)
    assert sorted(int(client.read()[1]) for client in clients) == list(range(len(clients)))


def test_blocked_clients_are_idle_and_survive_a_leader_change(new_cluster):
    cluster = new_cluster(3, FIXED_MEMORY_LIMIT).start()
    leader, node, _ = cluster.leader_first()
    commands = ["BLPOP list 0", "BZPOPMIN zset 0", "XREAD BLOCK 0 STREAMS stream $"]
    clients = [block(node, command) for command in commands]
    node.call("SET", "barrier", 1)
    index = leader.info()["raft_last_log_index"]
    # This is longer than the request timeout.
    time.sleep(2.6)
    assert leader.info()["raft_last_log_index"] == index
    replace_leader(cluster, node)
    for kind, client in zip(["list", "zset", "stream"], clients, strict=True):
        run(leader, add(kind, kind))
        assert "element" in str(client.read())


def test_disconnected_client_takes_nothing(trio):
    node = trio[1]
    gone, waiting = block(node, "BLPOP key 0"), block(node, "BLPOP key 0")
    gone.close()
    wait_for("the disconnect", lambda: node.info()["blocked_clients"] == 1)
    trio[2].call("RPUSH", "key", "a", "b")
    assert waiting.read() == [b"key", b"a"]
    assert read(node, "key") == [b"b"]


def test_timeout_does_not_discard_a_pop_in_flight(trio):
    leader, *followers = trio
    client = leader.connect()
    assert client.call("BLPOP", "key", "0.01") is None
    client.call("RPUSH", "key", "a")
    with paused(followers):
        client.sendall(b"BLPOP key 0.01\r\n")
        time.sleep(0.05)
    assert client.read() == [b"key", b"a"]


@pytest.mark.slow
@pytest.mark.measures
def test_million_member_sorted_set_causes_no_election(new_cluster):
    nodes = new_cluster(3, LONG_REQUESTS).start().leader_first()
    connection, empty = nodes[1].connect(), used(nodes[0])
    for first in range(0, 1_000_000, 1000):
        members = range(first, first + 1000)
        connection.call("ZADD", "key", *(part for n in members for part in (n, f"member:{n}")))
    with no_election(nodes):
        for node in nodes:
            wait_for("a snapshot to start", lambda node=node: node.call("BGSAVE"))
        for number in range(0, 1_000_000, 5000):
            connection.call("ZINCRBY", "key", 12345, f"member:{number}")
        for node in nodes:
            node.save()
        assert connection.call("ZREMRANGEBYRANK", "key", 0, 99_999) == 100_000
        assert [node.call("ZCARD", "key") for node in nodes] == [900_000] * 3
        assert connection.call("DEL", "key") == 1
        wait_for("the pages to be freed", lambda: max(map(used, nodes)) < empty + KIB)


def test_bigkeys_measures_collections(new_node):
    node = new_node()
    run(node, ["SET", "short", "x"], ["RPUSH", "long", *["x" * 100] * 100])
    cli = node.bin / "rkv-cli"
    output = subprocess.check_output([cli, "-c", node.address, "--bigkeys"])
    assert output.index(b"long") < output.index(b"short")


def test_read_after_a_push_sees_the_pops_that_it_woke(trio):
    node = trio[1]
    connection = node.connect()
    for count in range(1, 11):
        waiters = [block(node, f"BRPOPLPUSH {keys} 0") for keys in ("a b", "b c")]
        connection.call("RPUSH", "a", "job")
        assert connection.call("LLEN", "c") == count
        assert [waiter.read() for waiter in waiters] == [b"job"] * 2


def send_and_half_close(connection, *lines):
    """MSG_MORE holds the commands back, so that they arrive together with the FIN."""
    connection.sendall(encode(*map(str.split, lines)), socket.MSG_MORE)
    connection.shutdown(socket.SHUT_WR)


@pytest.mark.parametrize("wait", ["BLPOP list 0", "XREAD BLOCK 0 STREAMS stream $"])
@pytest.mark.parametrize("is_blocked", [False, True])
def test_half_close_ends_a_wait_without_a_timeout(trio, wait, is_blocked):
    node = trio[1]
    if is_blocked:
        connection = block(node, wait)
        send_and_half_close(connection, "INCR later")
    else:
        connection = node.connect()
        send_and_half_close(connection, "INCR earlier", wait, "INCR later")
        assert connection.read() == 1
    assert connection.input.read() == b""
    wait_for("the wait to end", lambda: node.info()["blocked_clients"] == 0)
    assert run(node, ["RPUSH", "list", "job"], ["LLEN", "list"], ["GET", "later"]) == [1, 1, None]


def test_half_closed_client_gets_an_available_element(trio):
    trio[1].call("RPUSH", "list", "job")
    connection = trio[1].connect()
    send_and_half_close(connection, "BLPOP list 0")
    assert connection.read() == [b"list", b"job"]


def test_waiter_that_is_cut_off_during_its_pop_leaves_the_queue_at_once(node):
    node.call("ACL", "SETUSER", "worker", "on", ">secret", "~*", "+@all")
    revoked = node.connect("worker", "secret")
    revoked.sendall(b"BLPOP key 0\r\n")
    wait_for("the first waiter", lambda: node.info()["blocked_clients"] == 1)
    waiting, pusher = block(node, "BLPOP key 0"), node.connect()
    assert pusher.pipeline(("ACL", "DELUSER", "worker"), ("RPUSH", "key", "job")) == [1, 1]
    # A read waits for the pops that a push has woken.
    assert pusher.call("LLEN", "key") == 0
    assert waiting.read() == [b"key", b"job"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wait", "push"),
    [
        ("BLPOP key 0", "RPUSH key {}"),
        ("BZPOPMIN key 0", "ZADD key 1 {}"),
        ("XREAD COUNT 1 BLOCK 0 STREAMS key $", "XADD key * job {}"),
        ("XREADGROUP GROUP group worker COUNT 1 BLOCK 0 STREAMS key >", "XADD key * job {}"),
    ],
)
@pytest.mark.measures
def test_many_pushes_to_many_waiters_cause_no_election(new_cluster, wait, push):
    count, (_, most_files) = 9000, resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    leader = new_cluster(3, PATIENT).start().leader_first()[0]
    if "GROUP" in wait:
        leader.call("XGROUP", "CREATE", "key", "group", "$", "MKSTREAM")
    waiters = [leader.connect() for _ in range(count)]
    for waiter in waiters:
        waiter.sendall(f"{wait}\r\n".encode())
    wait_for("the waiters", lambda: leader.info()["blocked_clients"] == count)
    term = leader.info()["raft_term"]
    replies = leader.connect().pipeline(*(push.format(n).split() for n in range(count)))
    assert all(isinstance(reply, int | bytes) for reply in replies)
    assert all(isinstance(waiter.read(), list) for waiter in waiters)
    assert leader.info()["raft_term"] == term

"""Helpers for the tests of scripts, collection types and databases."""

from contextlib import contextmanager

from harness import LONG_REQUESTS, STOPWATCH, ReplyError, encode, wait_for

# For a `measures` test in which the default request timeout is the stopwatch: no command may fail.
PATIENT = {} if STOPWATCH else LONG_REQUESTS
FUTURE_MS = 4_000_000_000_000
LIBRARY = "#!lua name={0}\nredis.register_function('{0}', function() return '{0}' end)" + " " * 99
HOUR_MS = 3_600_000
ADD = {"hash": "HSET", "list": "RPUSH", "set": "SADD", "zset": "ZADD", "stream": "XADD"}
TYPES = list(ADD)


def add(kind, key, number=1):
    """The command that adds element `number` to a collection."""
    before = {"hash": [number], "zset": [number / 3], "stream": [f"{number}-1", "field"]}
    return [ADD[kind], key, *before.get(kind, []), b"\xff\0element:%040d" % number]


def run(connection, *commands):
    """Pipeline commands that must all succeed."""
    replies = connection.pipeline(*commands)
    for command, reply in zip(commands, replies, strict=True):
        assert not isinstance(reply, ReplyError), f"{command}: {reply}"
    return replies


def fill(connection, kind, key, count=100):
    """The default count needs several pages."""
    run(connection, *(add(kind, key, number) for number in range(1, count + 1)))


def select(server, database):
    connection = server.connect()
    connection.call("SELECT", database)
    return connection


def pairs(flat):
    return dict(zip(flat[::2], flat[1::2], strict=True))


def read(connection, key):
    """The value of a key, in a form that is equal on raftkv and Redis."""
    call = connection.call
    match call("TYPE", key):
        case "hash":
            return pairs(call("HGETALL", key))
        case "list":
            return call("LRANGE", key, 0, -1)
        case "set":
            return set(call("SMEMBERS", key))
        case "zset":
            scores = pairs(call("ZRANGE", key, 0, -1, "WITHSCORES"))
            return [(member, float(score)) for member, score in scores.items()]
        case "stream":
            groups = [pairs(group) for group in call("XINFO", "GROUPS", key)]
            for group in groups:
                rows = call("XPENDING", key, group[b"name"], "-", "+", 10_000)
                group[b"pending"] = [(entry, owner, count) for entry, owner, _, count in rows]
            last = pairs(call("XINFO", "STREAM", key))[b"last-generated-id"]
            return call("XRANGE", key, "-", "+"), last, groups
    return call("GET", key)


def field_deadlines(connection, key):
    """The Unix times in milliseconds of the fields that have a TTL."""
    fields = connection.call("HKEYS", key)
    times = connection.call("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)
    return {field: time for field, time in zip(fields, times, strict=True) if time != -1}


def dump(server):
    """Maps (database, key) to the value and whether it has a TTL."""
    state = {}
    with server.connect() as connection:
        for database in range(16):
            connection.call("SELECT", database)
            for key in connection.call("KEYS", "*"):
                state[database, key] = read(connection, key), connection.call("PTTL", key) > 0
    return state


def populate(server):
    """Small and large values of every type, TTLs and a consumer group, in two databases."""
    for database in (0, 15):
        with select(server, database) as connection:
            connection.call("SET", b"\xff" * 9, database, "PX", HOUR_MS)
            for kind in TYPES:
                fill(connection, kind, kind, 260 if database else 20)
                run(connection, add(kind, f"small:{kind}"), ["PEXPIRE", kind, HOUR_MS])
            connection.call("XGROUP", "CREATE", "stream", "group", 0)
            connection.call(
                "XREADGROUP", "GROUP", "group", "w", "COUNT", 5, "STREAMS", "stream", ">"
            )
            connection.call("XACK", "stream", "group", "2-1")


def block(node, command, database=0):
    """Return a connection once it is blocked in `command`."""
    connection = select(node, database)
    before = node.info()["blocked_clients"]
    connection.sendall(encode(command.split()))
    wait_for(f"{command} to block", lambda: node.info()["blocked_clients"] > before)
    return connection


def next_change(watcher):
    """The next message of a KWATCH, without the progress marks that an idle one gets."""
    while (event := watcher.read())[2:3] == [b"progress"]:
        pass
    return event


def replace_leader(cluster, gateway):
    """Kill the leader and restart it after the election. `gateway` is never the one killed."""
    leader, other, _ = cluster.leader_first()
    if leader is gateway:
        other.lead()
        leader = other
    leader.kill()
    gateway.wait_healthy()
    leader.start()
    cluster.wait_ready()


@contextmanager
def no_election(nodes):
    term = max(node.info()["raft_term"] for node in nodes)
    yield
    assert {node.info()["raft_term"] for node in nodes} == {term}, "there was an election"


def transfer_snapshot(leader, follower):
    """Keep the follower down until the leader has discarded the entries that it needs."""
    follower.kill()
    leader.lead()
    needed = leader.info()["raft_last_log_index"] + 1

    def compacted():
        leader.fill(200)
        leader.save()
        return leader.info()["raft_first_log_index"] > needed

    wait_for("log compaction", compacted, timeout_s=60)
    leader.lead()
    follower.start()
    follower.wait_healthy()
    assert follower.info()["raft_snapshot_index"] >= needed

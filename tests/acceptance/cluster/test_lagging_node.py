"""What one node has acknowledged is in the past for the clients of a node that lags behind it."""

import base64
import time

import pytest
from harness import KIB, LONG_REQUESTS, Connection, ReplyError, encode, paused, wait_for

ALICE = ("ACL", "SETUSER", "alice", "on", ">first", "~*", "&*", "+@all")


@pytest.fixture
def nodes(new_cluster):
    return new_cluster(3, LONG_REQUESTS).start().leader_first()


def after_change(nodes, change, connection, *commands):
    """Send commands to the last node, which sees them before it applies an acknowledged change."""
    leader, _, lagging = nodes
    with leader.connect() as admin, paused([lagging]):
        for reply in admin.pipeline(*change):
            assert not isinstance(reply, ReplyError), reply
        connection.sendall(encode(*commands))
    return [connection.read() for _ in commands]


def connected(node):
    connection = node.connect()
    assert connection.call("DBSIZE") >= 0
    return connection


def codes(replies):
    return [reply.code if isinstance(reply, ReplyError) else reply for reply in replies]


def test_granted_rights_apply_at_once(nodes):
    def after(change, *commands, connection=None):
        return after_change(nodes, [change], connection or connected(nodes[2]), *commands)

    assert after(ALICE, ("AUTH", "alice", "first"), ("SET", "k", 1)) == ["OK", "OK"]
    (hello,) = after((*ALICE[:3], ">second"), ("HELLO", 2, "AUTH", "alice", "second"))
    assert b"proto" in hello
    assert b"bob" in after(("ACL", "SETUSER", "bob"), ("ACL", "USERS"))[0]
    assert after(("ACL", "SETUSER", "carol"), ("ACL", "GETUSER", "carol")) != [None]
    for revoke, grant in ("-get", "+get"), ("resetkeys", "~k"):
        nodes[0].call(*ALICE[:3], revoke)
        alice = nodes[2].connect("alice", "first")
        assert codes(alice.pipeline(("GET", "k"))) == ["NOPERM"]
        assert after((*ALICE[:3], grant), ("GET", "k"), connection=alice) == [b"1"]


@pytest.mark.parametrize(
    ("before", "change", "login"),
    [
        (ALICE, ("ACL", "DELUSER", "alice"), ("alice", "first")),
        (ALICE, (*ALICE[:3], "off"), ("alice", "first")),
        (ALICE, (*ALICE[:3], "<first", ">second"), ("alice", "first")),
        (ALICE, (*ALICE[:3], "-@all"), ("alice", "first")),
        (ALICE, ("ACL", "SETUSER", "default", ">secret"), None),
        (("PING",), ("CONFIG", "SET", "requirepass", "secret"), None),
        (("PING",), ("ACL", "SETUSER", "default", "resetkeys", "~probe"), None),
    ],
    ids=["deleted", "off", "password", "commands", "default", "first-password", "first-rule"],
)
def test_nothing_runs_with_revoked_rights(nodes, before, change, login):
    leader, _, lagging = nodes
    leader.pipeline(("SET", "private", "value"), before)
    attempts = [
        [("SET", "written:0", 1)],
        [("GET", "private")],
        [("MULTI",), ("SET", "written:2", 1), ("EXEC",)],
        [("EVAL", "return redis.call('SET', 'written:3', 1)", 0)],
        [("SELECT", 1), ("SET", "written:4", 1)],
    ]
    permitted = set()
    connections = [connected(lagging) for _ in attempts]
    with leader.connect() as admin:
        with paused([lagging]):
            admin.call(*change)
            for connection, commands in zip(connections, attempts, strict=True):
                connection.sendall(encode(*([("AUTH", *login)] if login else []), *commands))
        for number, (connection, commands) in enumerate(zip(connections, attempts, strict=True)):
            try:
                replies = [connection.read() for _ in range(len(commands) + bool(login))]
            except ConnectionError:
                continue
            if codes(replies)[0] == "WRONGPASS":
                # The node had caught up first. As in Redis, the client remains the default user.
                permitted.add(b"written:%d" % number)
            else:
                assert isinstance(replies[-1], ReplyError), (commands, replies)
        # A client that was disconnected may have left a write on its way into the log.
        time.sleep(0.2)
        admin.call("ACL", "SETUSER", "default", "~*")
        first, _, second = admin.pipeline(("KEYS", "written:*"), ("SELECT", 1), ("KEYS", "*"))
        assert {*first, *second} <= permitted


def test_established_login_ends_with_the_removal_of_its_password(nodes):
    nodes[0].call(*ALICE)
    alice = nodes[2].connect("alice", "first")
    # The login is confirmed within a round trip, although its connection stays idle.
    connected(nodes[2])
    nodes[0].call(*ALICE[:3], "<first", ">second")
    connected(nodes[2])
    with pytest.raises(ConnectionError):
        alice.call("SET", "k", 1)


def test_login_during_an_outage_is_confirmed_afterwards(nodes):
    nodes[0].call(*ALICE)
    connected(nodes[2])
    with paused(nodes[:2]):
        # This waits for a quorum until the node regards itself as out of service.
        nodes[2].call("WATCH", "k")
        alice = nodes[2].connect("alice", "first")
    nodes[2].wait_healthy()
    connected(nodes[2])
    assert wait_for("a write", lambda: alice.call("SET", "k", 1)) == "OK"
    wait_for("a new password", lambda: nodes[0].call(*ALICE[:3], "resetpass", ">second"))
    connected(nodes[2])
    with pytest.raises(ConnectionError):
        alice.call("SET", "k", 1)


def test_write_that_is_pipelined_after_a_login_runs_although_its_client_has_left(nodes):
    nodes[0].call(*ALICE)
    connected(nodes[2])
    for _ in range(10):
        with nodes[2].connect() as client:
            client.sendall(encode(("AUTH", "alice", "first"), ("INCR", "n")))
    wait_for("ten writes", lambda: nodes[2].call("GET", "n") == b"10")


@pytest.mark.parametrize("is_logged_in", [False, True])
def test_deleted_user_cannot_change_the_membership(nodes, is_logged_in):
    leader, other, lagging = nodes
    leader.call(*ALICE)
    alice, commands = connected(lagging), [("AUTH", "alice", "first"), ("RAFT", "REMOVE", other.id)]
    if is_logged_in:
        alice.pipeline(commands.pop(0), ("DBSIZE",))
    with pytest.raises(ConnectionError):
        after_change(nodes, [("ACL", "DELUSER", "alice")], alice, *commands)
    connected(lagging).call("SET", "k", 1)
    assert leader.voters() == {1, 2, 3}


def test_http_requests_see_new_and_removed_passwords(nodes):
    leader, _, lagging = nodes
    for change, password, status in (ALICE, "first", 2), ((*ALICE[:3], "resetpass"), "first", 4):
        token = base64.b64encode(f"alice:{password}".encode()).decode()
        request = (
            f"PUT /kv/k HTTP/1.1\r\nHost: {lagging.http_address}\r\n"
            f"Authorization: Basic {token}\r\nContent-Length: 13\r\n\r\n"
            '{"value":"x"}'
        )
        with Connection() as http:
            http.connect(("127.0.0.1", lagging.http_port))
            connected(lagging)
            with paused([lagging]):
                leader.call(*change)
                http.sendall(request.encode())
            assert int(http.input.readline().split()[1]) // 100 == status


def test_new_subscriber_gets_no_message_that_was_acknowledged_before(nodes):
    for subscribe, publish in [
        ("SUBSCRIBE", "PUBLISH"),
        ("PSUBSCRIBE", "PUBLISH"),
        ("SSUBSCRIBE", "SPUBLISH"),
    ]:
        subscriber = connected(nodes[2])
        after_change(nodes, [(publish, "news", "old")], subscriber, (subscribe, "news"))
        nodes[0].call(publish, "news", "new")
        assert subscriber.read()[-1] == b"new", subscribe


def test_subscriber_gets_a_message_that_is_published_before_its_confirmation(nodes):
    leader, *followers = nodes
    publisher = connected(leader)
    for number in range(20):
        subscriber = connected(leader)
        # The leader reads both commands before either can be confirmed by a majority.
        with paused(followers):
            subscriber.sendall(encode(("SUBSCRIBE", number)))
            leader.call("PING")
            publisher.sendall(encode(("PUBLISH", number, "first")))
            leader.call("PING")
        publisher.read()
        publisher.call("PUBLISH", number, "second")
        assert [subscriber.read()[-1] for _ in range(2)] == [1, b"first"]


def test_subscriber_does_not_get_its_own_earlier_message(nodes):
    client = connected(nodes[0])
    client.pipeline(("PUBLISH", "news", "old"), ("SUBSCRIBE", "news"))
    nodes[0].call("PUBLISH", "news", "new")
    assert client.read()[-1] == b"new"


def test_logins_and_subscriptions_work_without_a_quorum(nodes):
    nodes[0].call(*ALICE)
    connected(nodes[2])
    early, late = nodes[2].connect(), nodes[2].connect()
    with paused(nodes[:2]):
        for connection in early, late:
            commands = ("AUTH", "alice", "wrong"), ("AUTH", "alice", "first"), ("READONLY",)
            assert codes(connection.pipeline(*commands)) == ["WRONGPASS", "OK", "OK"]
            assert connection.call("GET", "k") is None
            assert connection.pipeline(("MULTI",), ("GET", "k"), ("EXEC",))[-1] == [None]
        assert nodes[2].call("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
    late.call("READWRITE")
    wait_for("a write with the same login", lambda: late.call("SET", "k", 1))


def test_exec_aborts_if_a_watched_key_was_created_and_deleted(nodes):
    client = connected(nodes[2])
    client.pipeline(("WATCH", "busy"), ("GET", "balance"))
    change = [("SET", "busy", 1, "NX"), ("INCR", "balance"), ("DEL", "busy")]
    replies = after_change(nodes, change, client, ("MULTI",), ("SET", "balance", 9), ("EXEC",))
    assert replies[-1] is None
    assert client.call("GET", "balance") == b"1"


def test_write_after_the_delete_that_frees_memory_is_accepted(new_cluster):
    nodes = new_cluster(3, {"limits.max_memory": 200 * KIB}).start().leader_first()
    writes = [
        [("APPEND", "k", 1)],
        [("RPUSH", "list", 1)],
        [("MULTI",), ("SET", "k", 1), ("EXEC",)],
        [("EVAL", "return redis.call('SET', 'k', 1)", 0)],
        [("SORT", "list", "STORE", "sorted")],
    ]

    def fill(client):
        wait_for("free memory", lambda: client.call("SET", "large", b"x" * 300 * KIB))
        assert codes(client.pipeline(("SET", "new", 1))) == ["OOM"]

    for commands in writes:
        for node in nodes[0], nodes[2]:
            client = connected(node)
            fill(client)
            replies = client.pipeline(("DEL", "large"), *commands)
            assert not any(isinstance(reply, ReplyError) for reply in replies), (node, replies)
        fill(client)
        replies = after_change(nodes, [("DEL", "large")], client, *commands)
        assert not any(isinstance(reply, ReplyError) for reply in replies), replies
    fill(client)
    assert codes(client.pipeline(("DEL", "k"), ("SET", "k", 1), ("GET", "k")))[1:] == ["OOM", None]


@pytest.mark.parametrize("has_snapshot", [False, True], ids=["log", "snapshot"])
def test_restarted_node_never_calls_a_command_too_new(nodes, has_snapshot):
    node = nodes[2]
    if has_snapshot:
        node.save()
    node.kill()
    pipelines = [
        [("HSET", "hash", "field", 1)],
        [("HTTL", "hash", "FIELDS", 1, "field")],
        [("SELECT", 1), ("SET", "k", 1)],
        [("MULTI",), ("RPUSH", "list", 1), ("EXEC",)],
        [("ACL", "SETUSER", "bob")],
    ]
    with paused(nodes[:2]):
        node.start()
        connections = [wait_for("a connection", node.connect) for _ in pipelines]
        for connection, commands in zip(connections, pipelines, strict=True):
            connection.sendall(encode(*commands))
        time.sleep(0.1)
    for connection, commands in zip(connections, pipelines, strict=True):
        for reply in (connection.read() for _ in commands):
            is_refused = isinstance(reply, ReplyError)
            assert not is_refused or "LOADING" in str(reply) or reply.code == "EXECABORT", reply

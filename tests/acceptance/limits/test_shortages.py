"""A shared limit that runs out appears in the log, a metric and `status`, with its consumer."""

import re
import shlex
from contextlib import suppress

import pytest
import requests
from client_proxy import Proxy
from faults import leave_free
from harness import (
    HOST,
    KIB,
    LATE_ELECTIONS,
    LONG_REQUESTS,
    MIB,
    TIMEOUT_S,
    Cluster,
    ReplyError,
    encode,
    wait_for,
)
from security import PASSWORD, password_file
from verdicts import cli, poll, status

HOG, BYSTANDER = "report-builder", "checkout"
ENDLESS = ("EVAL", "while true do end", 0)
SMALL_MEMORY = LONG_REQUESTS | {"limits.max_memory": 4 * MIB}
QUEUE = "bull:emails:wait"
# By the metric's label: the function that exhausts the limit, and the node's settings.
CASES = {}


def connect(server, name):
    client = server.connect()
    client.call("CLIENT", "SETNAME", name)
    return client


def get(node, path, auth=None):
    response = requests.get(node.url + path, auth=auth, timeout=TIMEOUT_S)
    response.raise_for_status()
    return response


def reached(node):
    pattern = r'raftkv_limit_reached_total\{limit="(\w+)"\} (\d+)'
    return {name: int(count) for name, count in re.findall(pattern, get(node, "/metrics").text)}


def log_line(node, text):
    lines = lambda: [it for it in node.log.read_text().splitlines() if text in it]
    return wait_for(f"{text!r} in the log", lines)[-1]


def finding(probe, code, verdict="healthy", text=""):
    """Wait for a finding with `text`. `status` checks that the exit code matches the verdict."""

    def matching():
        found = probe()
        findings = found["problems"] + found["notes"] if found["verdict"] == verdict else []
        return [it for it in findings if it["code"] == code and text in it["message"]]

    try:
        return poll(code, matching)[0]
    except AssertionError as error:
        raise AssertionError(f"{error}: {probe()}") from None


def run_remedy(found):
    """Run the action's first `rkv-cli` command as printed, and return its output, if it has one."""
    commands = (shlex.split(part["command"]) for part in found["action_parts"] if "command" in part)
    if not (command := next((it for it in commands if it[0] == "rkv-cli"), None)):
        return None
    result = cli(*command[1:])
    assert result.returncode == 0, result
    return result.stdout


def is_refused(client, *commands):
    return any(isinstance(it, ReplyError) for it in client.pipeline(*commands))


def send(client, *commands):
    """Send commands on a connection that the node may close meanwhile."""
    with suppress(ConnectionError):
        client.sendall(encode(*commands))


def case(settings=None):
    """A case exhausts its limit and yields. It then gets the remedy's output, and checks its effect."""

    def register(function):
        CASES[function.__name__] = function, LONG_REQUESTS | (settings or {})
        return function

    return register


@case({"limits.max_clients": 8})
def clients(node, _hog, bystander):
    # No idle timeout would close subscribers.
    with pytest.raises((ReplyError, ConnectionError)):
        for _ in range(8):
            connect(node, HOG).call("SUBSCRIBE", "reports")
    yield
    wait_for("a free connection", lambda: node.call("SET", "cart", 1))
    assert bystander.call("GET", "cart") == b"1"


@case({"limits.max_client_buffers": 32 * MIB})
def client_buffers(_node, hog, bystander):
    bystander.call("SET", "report", bytes(MIB))
    send(hog, *[("GET", "report")] * 60, *[("ECHO", bytes(MIB))] * 32)
    yield
    assert bystander.call("PING") == "PONG"


@case({"limits.max_client_buffers": 32 * MIB})
def unread_replies(node, hog, bystander):
    """The clients are only paused, so nothing is refused and no connection is closed."""
    report, hogs = bytes(100_000), [hog, connect(node, HOG)]
    bystander.call("SET", "report", report)
    for client in hogs:
        send(client, *[("GET", "report")] * 300)
    yield
    assert bystander.call("GET", "report") == report


@case({"limits.large_command_memory": 32 * MIB})
def large_command_memory(node, hog, bystander):
    wait_for("large values", lambda: node.info()["raft_max_value_bytes"] > 8 * MIB)
    for client in hog, connect(node, HOG):
        assert not is_refused(client, ("MULTI",), ("SET", "report", bytes(15 * MIB)))
    command = ("SET", "invoice", bytes(9 * MIB))
    assert is_refused(bystander, command)
    yield
    wait_for("free memory", lambda: bystander.call(*command))


@case()
def unread_messages(node, hog, bystander):
    hog.call("SUBSCRIBE", "reports")
    bystander.call("SUBSCRIBE", "orders")
    wait_for("the subscriber's end", lambda: node.call("PUBLISH", "reports", bytes(4 * MIB)) == 0)
    yield
    node.call("PUBLISH", "orders", "paid")
    assert bystander.read()[-1] == b"paid"


@case()
def waiting_commands(node, hog, bystander):
    """The bystander sends the bytes that exceed the total, but it is not the one that is closed."""

    def held_mib():
        return sum(map(int, re.findall(rb"tot-net-in=(\d+)", node.call("CLIENT", "LIST")))) // MIB

    echo = ("ECHO", bytes(MIB))
    for client, mib in (hog, 15), *((connect(node, "worker"), 12) for _ in range(4)):
        send(client, ("BLPOP", "reports", 0), *[echo] * mib)
    wait_for("the commands to arrive", lambda: held_mib() == 63)
    send(bystander, ("BLPOP", "orders", 0), echo, echo)
    yield
    node.call("RPUSH", "orders", "paid")
    assert [bystander.read() for _ in range(3)] == [[b"orders", b"paid"], echo[1], echo[1]]


@case({"limits.large_command_memory": 0})
def transactions(node, hog, bystander):
    commands = [("MULTI",), *[("SET", "report", bytes(5 * MIB))] * 2]
    for client in hog, *(connect(node, HOG) for _ in range(5)):
        assert not is_refused(client, *commands)
    assert is_refused(bystander, *commands, ("DISCARD",))
    yield
    wait_for("free memory", lambda: not is_refused(bystander, *commands, ("DISCARD",)))


@case()
def subscriptions(_node, hog, bystander):
    bystander.call("SUBSCRIBE", "orders")
    assert not is_refused(hog, *(("PSUBSCRIBE", f"report:{it}:*") for it in range(4096)))
    assert is_refused(bystander, ("PSUBSCRIBE", "order:*"))
    yield
    wait_for("a free pattern", lambda: bystander.call("PSUBSCRIBE", "order:*"))


@case()
def watches(node, hog, bystander):
    watch = lambda number: ("KWATCH", str(number).ljust(60 * KIB))
    bystander.call("KWATCH", "order:")
    send(hog, *map(watch, range(550)))
    yield
    wait_for("a free watch", lambda: node.call(*watch("order")) >= 0)


@case()
def monitors(node, hog, bystander):
    for client in bystander, hog, *(connect(node, HOG) for _ in range(6)):
        client.call("MONITOR")
    assert is_refused(connect(node, BYSTANDER), ("MONITOR",))
    yield
    wait_for("a free monitor", lambda: node.call("MONITOR"))


@case()
def listings(node, hog, bystander):
    node.fill(10_000, b"")
    wait_for("a refusal", lambda: is_refused(hog, *[("KEYS", "*report")] * 40))
    yield
    assert bystander.call("KEYS", "*cart") == []


@case()
def leases(_node, hog, bystander):
    grant = ("LEASE", "GRANT", 3_600_000)
    bystander.call(*grant)
    granted = hog.pipeline(*[grant] * 65_535)
    assert is_refused(bystander, grant)
    assert str(granted[-1]) in (yield)
    bystander.call("LEASE", "REVOKE", granted[-1])
    bystander.call(*grant)


@case()
def leased_keys(_node, hog, _bystander):
    lease = hog.call("LEASE", "GRANT", 3_600_000)
    assert is_refused(hog, *(("SET", f"report:{it}", 1, "LEASE", lease) for it in range(10_001)))
    yield
    assert hog.call("SET", "report:10000", 1, "EX", 3600) == "OK"


@case()
def sessions(_node, hog, bystander):
    hog.pipeline(*[("SESSION", "OPEN")] * 16_384)
    bystander.call("SESSION", "OPEN")
    yield


def load_library(name, count):
    loop = f"for i = 1, {count} do redis.register_function('{name}_' .. i, function() end) end"
    return "FUNCTION", "LOAD", f"#!lua name={name}\n{loop}"


@case()
def functions(_node, hog, bystander):
    for number in range(32):
        hog.call(*load_library(f"reports{number}", 512))
    assert is_refused(bystander, load_library("orders", 1))
    assert "reports7" in (yield)
    bystander.call("FUNCTION", "DELETE", "reports7")
    bystander.call(*load_library("orders", 1))


@case({"scripts.time_limit_ms": 100})
def script_time(_node, hog, bystander):
    assert is_refused(hog, ENDLESS)
    yield
    bystander.call("SET", "cart", 1)


def test_every_limit_has_a_test(node):
    assert reached(node) == dict.fromkeys([*CASES, "memory", "disk"], 0)


@pytest.mark.slow
@pytest.mark.parametrize("limit", CASES)
def test_limit_names_its_consumer_and_a_remedy(new_node, limit):
    exhaust, settings = CASES[limit]
    node = new_node(settings)
    steps = exhaust(node, connect(node, HOG), connect(node, BYSTANDER))
    next(steps)
    line = log_line(node, f"limit={limit} ")
    # A client that does not read is paused before it is disconnected.
    earlier = {"unread_replies"} if limit == "client_buffers" else set()
    assert {name for name, count in reached(node).items() if count} - earlier == {limit}
    # Full connections are also the problem `clients_near_limit`.
    verdict = "degraded" if limit == "clients" else "healthy"
    note = finding(lambda: status([node]), "limit_reached", verdict)
    for text in line, note["message"]:
        assert HOG in text and BYSTANDER not in text
    with pytest.raises(StopIteration):
        steps.send(run_remedy(note))


@pytest.mark.parametrize(
    ("limit", "command", "count"), [("subscriptions", "SUBSCRIBE", 5000), ("watches", "KWATCH", 600)]
)
def test_many_items_that_take_little_of_the_limit_are_not_blamed(node, limit, command, count):
    connect(node, BYSTANDER).pipeline(*((command, f"order:{it}") for it in range(count)))
    next(CASES[limit][0](node, connect(node, HOG), node.connect()))
    assert HOG in log_line(node, f"limit={limit} ")


def test_replies_that_evict_sessions_are_reported(node):
    hog = connect(node, HOG)
    hog.call("SET", "report", bytes(60_000))
    for session in hog.pipeline(*[("SESSION", "OPEN")] * 24):
        write = ("GETSET", "report", bytes(60_000))
        hog.pipeline(*(("SESSION", "DO", session, it, 1, *write) for it in range(1, 17)))
    assert reached(node)["sessions"] > 0
    assert HOG in log_line(node, "limit=sessions ")


@pytest.mark.parametrize("ending", ["return redis.error_reply(ARGV[1])", "error({err = ARGV[1]})"])
def test_error_of_a_script_is_no_limit(node, ending):
    for text in (
        "ERR too many leases today",
        "ERR too many leases (at most 3 per customer)",
        "ERR too many watches on this node",
        "OOM command not allowed for this tenant",
    ):
        assert is_refused(node, ("EVAL", ending, 0, text), ("EVAL_RO", ending, 0, text))
    assert not any(reached(node).values())


def test_kill_selects_clients_by_host_and_name(node):
    hogs, unnamed = [connect(node, HOG) for _ in range(2)], node.connect()
    operator, kill = connect(node, "operator"), ("CLIENT", "KILL", "IP")
    assert unnamed.call("PING") == "PONG"
    assert operator.call(*kill, "192.0.2.1", "NAME", HOG) == 0
    assert operator.call(*kill, HOST, "NAME", HOG) == 2
    assert [it.input.read() for it in hogs] == [b"", b""]
    assert unnamed.call("PING") == "PONG"
    operator.call(*kill, HOST, "NAME", "")
    assert unnamed.input.read() == b""


def test_refused_client_is_not_blamed_for_one_that_has_left(node):
    node.pipeline(*(load_library(f"reports{it}", 512) for it in range(32)))
    bystander = connect(node, BYSTANDER)
    wait_for("the disconnect", lambda: b"cmd=function" not in bystander.call("CLIENT", "LIST"))
    assert is_refused(bystander, load_library("orders", 1))
    assert not re.search(f"largest consumer.*{BYSTANDER}", log_line(node, "limit=functions "))


# Memory and disk space


def fill_queue(node):
    """Push to a list in database 3 until that is refused, beside more but smaller keys."""
    node.fill(20, b"1")
    client = connect(node, HOG)
    client.call("SELECT", 3)
    wait_for("a refusal", lambda: is_refused(client, ("RPUSH", QUEUE, *[bytes(KIB)] * 256)))
    return client


def assert_blames_the_queue(node, code):
    problem = finding(lambda: status([node]), code, "degraded", "database")
    assert re.search(r'database 3 takes about \d\.\d MiB.*"bull:', problem["message"])
    assert re.search(r"database 3 takes about \d\.\d MiB", log_line(node, "space is short"))
    return problem


def test_list_that_fills_the_memory_is_found(new_node):
    node = new_node(SMALL_MEMORY)
    client = fill_queue(node)
    assert reached(node)["memory"] == 1
    assert QUEUE in run_remedy(assert_blames_the_queue(node, "writes_refused"))
    # Both are attached to bug reports.
    for text in cli("-c", node.address, "diagnose", "-").stdout, node.log.read_text():
        assert "database 3" in text and "bull:" not in text and '"prefix": [' not in text
    client.call("DEL", QUEUE)
    poll("free memory", lambda: status([node])["verdict"] == "healthy")


def test_full_cache_is_not_blamed(new_node):
    node = new_node(SMALL_MEMORY | {"limits.cache_keys": ["db0/page:"]})
    for number in range(80):
        wait_for("an eviction", lambda it=number: node.call("SET", f"page:{it}", bytes(64 * KIB)))
    wait_for("an eviction", lambda: node.info()["evicted_keys"])
    # A push can be refused while the cache is still being evicted.
    client = fill_queue(node)
    push = ("RPUSH", QUEUE, *[bytes(KIB)] * 256)
    wait_for("an empty cache", lambda: is_refused(client, push) and not node.call("KEYS", "page:*"))
    wait_for("a refusal", lambda: is_refused(client, push))
    assert QUEUE in run_remedy(assert_blames_the_queue(node, "writes_refused"))
    assert not re.search("space is short; database 0", node.log.read_text())


def test_list_that_fills_the_disk_is_found(node_on_disk):
    node = node_on_disk(64 * MIB, LONG_REQUESTS | {"storage.segment_bytes": MIB})
    node.pipeline(("SELECT", 3), *[("RPUSH", QUEUE, bytes(KIB))] * 2048)
    other = leave_free(node, 2 * MIB)
    client = fill_queue(node)
    assert reached(node)["disk"] == 1
    assert "unrelated files" in assert_blames_the_queue(node, "writes_refused")["action"]
    other.unlink()
    wait_for("free space", lambda: client.call("RPUSH", QUEUE, "job"))


# Who may see the consumer

# A user's rules, and whether it sees the client and the prefix.
VIEWERS = {
    "metrics": ("", False, False),
    "clients": ("+client|list", True, False),
    "queue": ("+@read %R~bull:*", False, True),
    "other-keys": ("+@read ~cart:*", False, False),
    "other-database": ("+@read ~* db=0", False, False),
    "write-only": ("+@write %W~bull:*", False, False),
    "only-the-prefix": ("+@read ~bull:emails:", False, False),
}


@pytest.fixture(scope="module")
def exhausted(tmp_path_factory):
    """Two nodes with full memory. The first also has no free patterns."""
    root = tmp_path_factory.mktemp("shortages") / "cluster"
    with Cluster(root, 2, SMALL_MEMORY | LATE_ELECTIONS) as cluster:
        for node in cluster.nodes:
            node.settings |= password_file(node, PASSWORD)
            node.credentials = [PASSWORD]
        node = cluster.start().nodes[0]
        for user, (rules, *_) in VIEWERS.items():
            node.call("ACL", "SETUSER", user, "on", f">{PASSWORD}", "+raft|report", *rules.split())
        node.pipeline(("SELECT", 3), *(("SET", f"bull:emails:{it}", "job") for it in range(30)))
        hog = fill_queue(node)
        hog.pipeline(*(("PSUBSCRIBE", it) for it in range(4096)))
        yield cluster.nodes, f"{HOST}:{hog.getsockname()[1]}"


@pytest.mark.slow
@pytest.mark.parametrize("user", VIEWERS)
def test_consumer_is_shown_only_with_permission(exhausted, user):
    (nodes, address), (_, sees_client, sees_prefix) = exhausted, VIEWERS[user]
    assert is_refused(nodes[0], ("PSUBSCRIBE", "order:*"))
    shown = lambda text: [it in text for it in (HOG, address, "bull:")]
    # The second node knows the client only from the first one's report to its peers.
    for probe in (
        lambda: status(nodes, "--user", user, "-a", PASSWORD),
        lambda: get(nodes[0], "/cluster/info", (user, PASSWORD)).json()["status"],
        lambda: get(nodes[1], "/cluster/info", (user, PASSWORD)).json()["status"],
    ):
        note = finding(probe, "limit_reached", "degraded")
        problem = finding(probe, "writes_refused", "degraded", "database 3")
        assert shown(f"{note} {problem}") == [sees_client, sees_client, sees_prefix]
    for path in "/metrics", "/stats":
        assert not any(shown(get(nodes[0], path, (user, PASSWORD)).text))


# Long scripts, and clusters that have not started


@pytest.mark.slow
@pytest.mark.parametrize("route", ["follower", "proxy"])
def test_runaway_script_is_reported(new_cluster, route):
    cluster = new_cluster(2, LATE_ELECTIONS | LONG_REQUESTS).start()
    leader, follower = cluster.leader_first()
    seconds = lambda: get(leader, "/stats").json()["script_running_seconds"]
    hog = connect(Proxy(cluster).start() if route == "proxy" else follower, HOG)
    send(hog, ENDLESS)
    wait_for("the metric", seconds)
    line = log_line(leader, "a script keeps other commands waiting")
    assert route == "proxy" or f"of node {follower.id}" in line
    run_remedy(finding(lambda: status([follower]), "script_running", text=HOG))
    assert "KILL" in str(hog.read())
    wait_for("the metric to clear", lambda: seconds() == 0)

    for node in cluster.nodes:
        node.settings["scripts.time_limit_ms"] = 100
        node.write_config()
        node.call("CONFIG", "RELOAD")
    assert is_refused(hog, ENDLESS)
    finding(lambda: status([leader]), "limit_reached", text=HOG)
    assert sum(reached(node)["script_time"] for node in cluster.nodes) == 1


def test_time_limit_in_a_transaction_is_counted(new_node):
    node = new_node(CASES["script_time"][1])
    assert is_refused(node, ("MULTI",), ENDLESS, ("EXEC",))
    assert reached(node)["script_time"] == 1


@pytest.fixture
def two_of_three(new_cluster):
    nodes = new_cluster(3).nodes[:2]
    for node in nodes:
        node.start()
        wait_for("the start", lambda node=node: node.call("PING"))
    return nodes


def test_save_without_a_leader_does_not_blame_the_disk(two_of_three):
    with pytest.raises(ReplyError, match="needs a leader"):
        two_of_three[0].call("SAVE")


def test_new_nodes_name_the_node_that_they_wait_for(two_of_three):
    finding(lambda: status(two_of_three), "not_a_member", "unavailable", "node 3")
    screen = cli("-c", two_of_three[0].address, "status").stdout
    assert not re.search("0 of 0|is not a member|UNREACHABLE", screen)

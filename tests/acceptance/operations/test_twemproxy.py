"""The twemproxy example, with only its ports changed, and the limits that its header lists."""

import re
import shutil
import subprocess

import pytest
from harness import HOST, ROOT, Connection, ReplyError, wait_for

EXAMPLE = ROOT / "deploy/twemproxy.yml"
KEYS = [f"key:{number}" for number in range(100)]
UNSUPPORTED = """MULTI, WATCH a, TXN, LEASE GRANT 10, SUBSCRIBE a, PUBLISH a b, BLPOP a 1,
    XADD a * b c, HEXPIRE a 1 FIELDS 1 b, RENAME a b, MSETNX a 1, FCALL f 1 a, SCRIPT LOAD return,
    SCAN 0, KEYS *, SELECT 1, INFO, HELLO 3, CLIENT SETINFO lib-name a, AUTH user password"""

pytestmark = pytest.mark.skipif(
    not shutil.which("nutcracker"), reason="nutcracker is not installed"
)


@pytest.fixture
def shards(new_node):
    return [new_node(), new_node()]


@pytest.fixture
def connect(shards, new_cluster):
    """Starts the proxy, and returns a factory of connections to it."""
    owner = new_cluster(0)
    port, stats_port = owner.reserve_port(), owner.reserve_port()
    ports = {"22121": port, "6379": shards[0].port, "6380": shards[1].port}
    config = re.sub(r"[\d.]+:(\d+)", lambda m: f"{HOST}:{ports[m[1]]}", EXAMPLE.read_text())
    (owner.root / "proxy.yml").write_text(config)
    flags = f"-c proxy.yml -o proxy.log -p proxy.pid -a {HOST} -s {stats_port}"
    process = owner.enter_context(subprocess.Popen(["nutcracker", *flags.split()], cwd=owner.root))
    owner.callback(process.kill)

    def create():
        connection = owner.enter_context(Connection())
        connection.connect((HOST, port))
        return connection

    wait_for("the proxy", lambda: create().call("PING"))
    return create


def spread_keys(proxy, shards):
    """Set every key to its own name, and return one key of each cluster."""
    assert proxy.pipeline(*(("SET", key, key) for key in KEYS)) == ["OK"] * len(KEYS)
    return [shard.call("RANDOMKEY").decode() for shard in shards]


def test_keys_are_spread_and_only_some_commands_span_clusters(shards, connect):
    proxy = connect()
    first, second = spread_keys(proxy, shards)
    sizes = [shard.call("DBSIZE") for shard in shards]
    assert sum(sizes) == len(KEYS) and min(sizes) > len(KEYS) / 4
    assert proxy.call("MGET", *KEYS) == [key.encode() for key in KEYS]

    # These run on the first key's cluster.
    assert proxy.call("EXISTS", first, second) == 1
    move = "return redis.call('SET', KEYS[2], redis.call('GET', KEYS[1]))"
    assert proxy.call("EVAL", move, 2, first, second) == "OK"
    assert proxy.call("GET", second) == second.encode()
    tagged = f"{{{first}}}:copy"
    assert proxy.call("EVAL", move, 2, first, tagged) == "OK"
    assert proxy.call("GET", tagged) == first.encode()

    assert proxy.call("DEL", first, second) == 2


def test_unsupported_commands_close_the_connection(connect):
    for command in UNSUPPORTED.split(","):
        with pytest.raises(ConnectionError):
            connect().call(*command.split())


def test_keys_of_a_failed_cluster_do_not_move(shards, connect):
    proxy = connect()
    first, second = spread_keys(proxy, shards)
    shards[1].kill()
    # More failures than twemproxy needs to eject a server.
    for _ in range(5):
        with pytest.raises(ReplyError):
            proxy.call("SET", second, "lost")
    with pytest.raises(ReplyError):
        proxy.call("MSET", first, "new", second, "new")
    assert proxy.call("GET", first) == b"new"

    shards[1].start()
    shards[1].wait_healthy()
    assert proxy.call("GET", second) == second.encode()

"""The ACL rules `db=`, `alldbs` and `resetdbs` confine a user on every route, as in Valkey 9.1.

The user `app` has databases 1 and 2. The forbidden databases 0 and 3 each hold the key `secret`.
"""

import shlex

import pytest
import redis
import requests
from client_proxy import Proxy
from harness import (
    DEFAULT_ELECTIONS,
    HOST,
    MIB,
    TIMEOUT_S,
    ReplyError,
    encode,
    wait_for,
)
from keyspace import HOUR_MS, pairs
from transfer import cli

ALL = "~* &* +@all"
APP = ("app", "password")
DENIED = "NOPERM No permissions to access database"
SCRIPT = "redis.call('SELECT', ARGV[1]) return redis.call(unpack(ARGV, 2))"
LIBRARY = f"#!lua name=lib\nredis.register_function('run', function(_, ARGV) {SCRIPT} end)"
RULES = """
db=1; DB=2,1,2; db=1 db=2; db=1 alldbs; resetdbs; RESETDBS db=3; db=1 reset; db=15,16; db=01; db=+1;
db=-0; db=; db=,; db=1,; db=,1; db=1,,2; db=a; db=1x; db=-1; db=2147483647; db=2147483648; db; db+=1;
db=99999999999999999999; db=1 db=x; (db=1 +get); db=1 (+get); (resetdbs) (db=1 alldbs); (db=)
"""
OTHER_DATABASES = """
FLUSHALL; SWAPDB 1 3; SWAPDB 0 1; SWAPDB 3 3; MOVE k 0; COPY k secret DB 3;
COPY k secret REPLACE DB 3; COPY k secret DB 2 DB 3 REPLACE; COPY k secret DB 3 DB 2
"""


def parse(text):
    return [shlex.split(command) for command in text.split(";")]


def send(client, text):
    """Send commands that semicolons separate. Errors are returned as text."""
    return [str(it) if isinstance(it, ReplyError) else it for it in client.pipeline(*parse(text))]


def assert_denied(client, text, *wrapper):
    for command in parse(text):
        assert DENIED in str(client.pipeline([*wrapper, *command])), command


def set_user(server, rules, name="app"):
    server.call("ACL", "SETUSER", name, "reset", "on", ">password", *rules.split())


def log_in(server, database=1, name="app"):
    client = server.connect(name, "password")
    client.call("SELECT", database)
    return client


def assert_confined(server):
    replies = send(server.connect(*APP), "GET secret; SELECT 3; SELECT 1; SET k v")
    assert replies == [DENIED, DENIED, "OK", "OK"]


@pytest.fixture
def nodes(trio):
    trio[0].call("ACL", "DELUSER", "app")
    set_user(trio[0], f"{ALL} db=1,2")
    send(trio[0], "SET secret s; SELECT 3; SET secret s")
    for node in trio:
        node.call("DBSIZE")  # A read waits until the node has applied the new rules.
    yield trio
    replies = send(trio[0], "GET secret; DBSIZE; SELECT 3; GET secret; DBSIZE")
    assert replies == [b"s", 1, "OK", b"s", 1]


@pytest.fixture
def follower(nodes):
    return nodes[1]


@pytest.fixture(scope="module")
def proxy(module_cluster):
    return Proxy(module_cluster).start()


@pytest.fixture(params=["leader", "follower", "proxy"])
def server(request, nodes, proxy):
    return {"leader": nodes[0], "follower": nodes[1], "proxy": proxy}[request.param]


def test_rules_are_parsed_as_in_valkey(shared_node, references):
    def outcome(server, rules):
        *_, reply, users, user = send(
            server, f"ACL SETUSER app reset; ACL SETUSER app {rules}; ACL LIST; ACL GETUSER app"
        )
        sets = [pairs(user), *map(pairs, dict(pairs(user))[b"selectors"])]
        line = users[0].replace(b"alldbs ", b"").replace(b"sanitize-payload ", b"")
        return reply, line, [dict(it).get(b"databases", b"alldbs") for it in sets]

    ours, theirs = (
        {rules: outcome(server, rules) for rules in RULES.split(";")}
        for server in (shared_node, references("valkey"))
    )
    assert ours == theirs


def test_getuser_appends_databases_only_if_they_are_listed(follower):
    assert b"databases" not in follower.call("ACL", "GETUSER", "default")
    assert follower.call("ACL", "GETUSER", "app")[-2:] == [b"databases", b"db=1,2"]


@pytest.mark.parametrize(("selected", "argument"), [(1, 1), (0, 1), (1, 3)])
def test_every_command_is_checked_as_in_valkey(shared_node, references, selected, argument):
    def verdicts(server):
        set_user(server, f"{ALL} db=1")
        arities = {it[0].decode(): it[1] for top in server.call("COMMAND") for it in top[9] or [top]}
        calls = [[*name.split("|"), *[argument] * 9][: abs(n)] for name, n in arities.items()]
        _, *replies = server.pipeline(
            ["SELECT", selected], *(["ACL", "DRYRUN", "app", *call] for call in calls)
        )
        return dict(zip(arities, map(str, replies), strict=True))

    ours, theirs = verdicts(shared_node), verdicts(references("valkey"))
    common = ours.keys() & theirs.keys()
    stricter = {"monitor", "slowlog|get", *(() if selected else ("move", "copy"))}
    assert len(common) > 250
    assert all("access database" in ours[name] for name in stricter)
    assert {it: (ours[it], theirs[it]) for it in common - stricter if ours[it] != theirs[it]} == {}


def test_a_new_connection_must_select_an_allowed_database(server):
    client = server.connect(*APP)
    assert_denied(
        client,
        """GET secret; DEL secret; KEYS *; SCAN 0; DBSIZE; RANDOMKEY; FLUSHDB; WATCH secret; SELECT 0;
        MOVE secret 1; COPY secret k DB 1; BLPOP q 0; XREAD BLOCK 0 STREAMS s $; KRANGE a z; KDEL a z;
        KWATCH s; TXN IF MISSING secret THEN 2 GET k; TXN THEN 2 DEL secret; EVAL 'return 1' 0""",
    )
    assert send(client, "PING; PUBLISH c m; SWAPDB 1 2") == ["PONG", 0, "OK"]
    assert send(client, "SELECT 1; SELECT 3; GET secret; INCR n") == ["OK", DENIED, None, 1]
    assert send(client, "RESET; AUTH app password; GET secret")[-1] == DENIED
    assert send(server, "SELECT 3; AUTH app password; READONLY; GET secret")[-1] == DENIED


def test_commands_that_reach_other_databases(server):
    client = log_in(server)
    client.call("SET", "k", "v")
    assert_denied(client, OTHER_DATABASES)
    assert_denied(client, OTHER_DATABASES, "EVAL", SCRIPT, 0, 1)
    assert_denied(client, "MOVE k 3; SWAPDB 1 3", "TXN", "THEN", 3)
    assert_denied(client, "MONITOR; SLOWLOG GET; RAFT LOG 1 99; RAFT EXPORT 1 1 0 99; MIRROR END")
    assert send(client, "COPY k c DB 2; MOVE k 2; SWAPDB 1 2; DBSIZE") == [1, 1, "OK", 2]
    assert send(client, "TXN THEN 2 INCR n; FLUSHDB") == [[1, [1]], "OK"]


def test_sessions_and_the_log_of_denials(follower):
    client = log_in(follower)
    session = ("SESSION", "DO", client.call("SESSION", "OPEN"), 1, 1)
    assert_denied(client, OTHER_DATABASES, *session)
    entry = dict(pairs(follower.call("ACL", "LOG", 1)[0]))
    assert (entry[b"reason"], entry[b"object"]) == (b"database", b"3")
    assert client.call(*session, "INCR", "n") == 1


def test_one_selector_must_allow_the_whole_command(follower):
    set_user(follower, f"{ALL} db=1 (~* +@read +select db=3) (~* +@all db=2)")
    client = log_in(follower, 3)
    assert client.call("GET", "secret") == b"s"
    assert all("NOPERM" in it for it in send(client, "DEL secret; MOVE secret 1; SWAPDB 1 2"))


def test_scripts_and_functions(server):
    server.call("FUNCTION", "LOAD", "REPLACE", LIBRARY)
    client = log_in(server)
    for count, wrapper in enumerate([("EVAL", SCRIPT, 0), ("FCALL", "run", 0)], 1):
        assert_denied(client, "0 GET secret; 3 DEL secret", *wrapper)
        assert client.call(*wrapper, 2, "INCR", "n") == count
    assert_denied(client, "3 GET secret", "EVAL_RO", SCRIPT, 0)
    ignoring = "redis.pcall('SELECT', 3) redis.pcall('SELECT', 259) return redis.call('DBSIZE')"
    assert client.call("EVAL", ignoring, 0) == 0


def test_a_transaction_follows_its_queued_selects(server):
    for commands, last in {
        "SELECT 1; INCR n; SELECT 2; INCR n": 1,
        "SELECT 1; GET n": b"1",
        f'SELECT 1; EVAL "{SCRIPT}" 0 2 INCR n': 2,
    }.items():
        replies = send(server.connect(*APP), f"MULTI; {commands}; EXEC")
        assert replies[-1][-1] == last, replies
    for commands in ("SELECT 1; SELECT 3; DEL secret", "SELECT 257; DEL secret"):
        replies = send(server.connect(*APP), f"MULTI; {commands}; EXEC; GET secret")
        assert (replies[-2].split()[0], replies[-1]) == ("EXECABORT", DENIED)
    assert send(server.connect(*APP), "MULTI; SELECT 1; DISCARD; GET secret")[-1] == DENIED


@pytest.mark.parametrize("command", ["GET n", "INCR n"])
def test_a_database_is_withdrawn_before_exec(server, command):
    client = log_in(server)
    assert send(client, f"MULTI; SELECT 2; {command}; SELECT 1")[1:] == ["QUEUED"] * 3
    server.call("ACL", "SETUSER", "app", "db=1")
    assert_denied(client, "EXEC")
    assert send(server, "SELECT 2; DBSIZE") == ["OK", 0]


def test_a_blocked_pop_takes_nothing_from_a_withdrawn_database(server, nodes):
    client = log_in(server)
    for rule, reply, left in (("db=1", "job", 0), ("db=2", DENIED, 1)):
        client.sendall(encode(["BLPOP", "q", 0]))
        wait_for("the pop to block", lambda: any(it.info()["blocked_clients"] for it in nodes))
        send(server, f"ACL SETUSER app {rule}; SELECT 1; RPUSH q job")
        assert reply in str(client.read())
        assert send(server, "SELECT 1; LLEN q") == ["OK", left]


def test_a_large_value(server):
    write = ["SET", "secret", b"v" * 3 * MIB]
    denied, *replies = server.connect(*APP).pipeline(write, ["SELECT", 1], write, ["STRLEN", "secret"])
    assert [str(denied), *replies] == [DENIED, "OK", "OK", 3 * MIB]


def test_a_lease_needs_the_databases_of_its_keys(follower):
    client = log_in(follower)
    own, other = (client.call("LEASE", "GRANT", HOUR_MS) for _ in range(2))
    follower.call("LEASE", "ATTACH", other, "secret")
    client.call("SET", "k", "v", "LEASE", own)
    assert_denied(client, f"REVOKE {other}; KEEPALIVE {other}; TTL {other}; ATTACH {other} k", "LEASE")
    assert send(client, f"MOVE k 2; LEASE REVOKE {own}") == [1, 1]


def test_set_cannot_join_the_lease_of_another_database(follower):
    """Otherwise the owner could no longer renew the lease, and its keys would expire."""
    set_user(follower, f"{ALL} db=4", "owner")
    owner = log_in(follower, 4, "owner")
    lease = owner.call("LEASE", "GRANT", HOUR_MS)
    owner.call("SET", "lock", "v", "LEASE", lease)
    replies = send(log_in(follower), f"SET k v LEASE {lease}")
    owner.call("LEASE", "KEEPALIVE", lease)
    assert replies == [DENIED]


def test_a_watch_ends_when_its_database_is_withdrawn(follower):
    client = log_in(follower)
    client.call("KWATCH", "")
    send(follower, "ACL SETUSER app db=1; SET secret s; SELECT 1; SET visible v")
    while b"visible" not in (event := client.read()):
        assert b"secret" not in event
    send(follower, "ACL SETUSER app db=2; SELECT 1; SET secret s")
    assert b"secret" not in client.input.read()


@pytest.mark.parametrize(
    "listen", ["PSUBSCRIBE __keyspace*", "PSUBSCRIBE __keyevent*", "CLIENT TRACKING ON BCAST"]
)
def test_listeners_get_no_keys_of_other_databases(server, listen):
    # This selector has all databases, but allows no listening.
    server.call("ACL", "SETUSER", "app", "(+publish +exists &* ~*)")
    server.call("CONFIG", "SET", "notify-keyspace-events", "KEA")
    client = server.connect(*APP)
    send(client, f"HELLO 3; {listen}")
    send(server, "SET secret s; SELECT 3; SET secret s; SELECT 2; SET visible v")
    event = str(client.read())
    assert ("visible" in event, "secret" in event) == (True, False)


@pytest.mark.parametrize("listen", ["MONITOR", "KWATCH s", "XREAD BLOCK 0 STREAMS s $"])
def test_confining_a_user_stops_its_earlier_listeners(follower, listen):
    set_user(follower, ALL)
    client = log_in(follower, 4)
    client.sendall(encode(listen.split()))
    is_blocked = "BLOCK" in listen
    wait_for("the listener", lambda: follower.info()["blocked_clients"] if is_blocked else client.read())
    follower.call("ACL", "SETUSER", "app", "db=1")
    send(follower, "SELECT 4; XADD s * secret s")
    assert str(client.read()) == DENIED if is_blocked else b"secret" not in client.input.read()


def test_http(follower):
    def status(method, path, **options):
        url = follower.url + path
        with requests.request(method, url, auth=APP, timeout=TIMEOUT_S, stream=True, **options) as it:
            return it.status_code

    for db, expected in ((0, 403), (3, 403), (1, 200)):
        assert status("PUT", f"/kv/secret?db={db}", json={"value": "v"}) == expected
        for path in ("/kv/secret?", "/kv?", "/watch?prefix=s&", "/cas?key=secret&old=v&value=w&"):
            assert status("GET", f"{path}db={db}") == expected, path
        assert status("DELETE", f"/kv/secret?db={db}") == expected
    assert (status("GET", "/metrics"), status("GET", "/slowlog")) == (200, 403)


def test_redis_py(server):
    with redis.from_url(f"redis://app:password@{HOST}:{server.port}/2") as client:
        assert client.pipeline().incr("n").get("n").execute() == [1, b"1"]
    forbidden = redis.from_url(f"redis://app:password@{HOST}:{server.port}/3")
    with forbidden, pytest.raises(redis.exceptions.NoPermissionError):
        forbidden.get("secret")


def test_rkv_cli(follower):
    def run(arguments, code=0):
        return cli(follower, "--user", "app", "-a", "password", *arguments.split(), code=code)

    url = f"{follower.url}/kv/secret"
    revision = requests.get(url, timeout=TIMEOUT_S).json()["revision"]
    assert "OK" in run("-n 1 SET visible v")
    for arguments in ("--scan", "--bigkeys", f"--watch v --from {revision} --count 1"):
        assert "visible" in run(f"--db 1 {arguments}")
    assert "locked" in run("-n 1 lock name -- echo locked")
    assert "leader" in run("status")
    for arguments in ("GET secret", "-n 3 GET secret", "--watch s"):
        assert DENIED in run(arguments, code=1)


def test_anonymous_clients_are_confined_with_the_default_user(node, new_cluster):
    node.call("ACL", "SETUSER", "default", "db=1")
    assert_denied(node, "GET k; SET k v; SELECT 2; FLUSHALL")
    proxy = Proxy(new_cluster(0), seeds=[node]).start()
    assert send(proxy, "INCR n; SELECT 1; INCR n") == [DENIED, "OK", 1]
    assert node.pipeline(["SELECT", 1], ["SET", "large", b"v" * 3 * MIB]) == ["OK", "OK"]
    assert send(node, "MULTI; SELECT 1; SET k v; EXEC")[-1] == ["OK", "OK"]
    for path, status in {"/kv/k": 403, "/kv/k?db=1": 200, "/readyz": 200}.items():
        assert requests.get(node.url + path, timeout=TIMEOUT_S).status_code == status


def test_the_proxy_carries_watches_over_a_failover_without_database_0(new_cluster):
    cluster = new_cluster(3, DEFAULT_ELECTIONS).start()
    proxy = Proxy(cluster).start()
    set_user(proxy, f"{ALL} db=1,2")
    unchanged, changed = log_in(proxy), log_in(proxy)
    send(unchanged, "SET a 1; WATCH a; SELECT 2; WATCH a")
    send(changed, "SET b 1; WATCH b")
    listing = ("CLIENT", "LIST", "NODE", "self")
    next(it for it in cluster.nodes if b"user=app" in it.call(*listing)).kill()
    log_in(proxy).call("INCR", "b")
    assert [send(it, "MULTI; INCR a; EXEC")[-1] for it in (unchanged, changed)] == [[1], None]
    assert proxy.failovers() > 0


def test_rules_survive_a_snapshot_and_a_restore(node, new_cluster, tmp_path):
    set_user(node, f"{ALL} db=1,99 ({ALL} resetdbs)")
    users, path = node.call("ACL", "LIST"), tmp_path / "backup"
    login = ("-u", f"redis://app:password@{node.address}/1")
    assert "NOPERM" in cli(node, *login, "snapshot", "save", path, code=1)
    node.save()
    node.back_up(path)
    node.kill()
    (restored,) = new_cluster(1, DEFAULT_ELECTIONS).nodes
    restored.restore(path)
    for each in (node, restored):
        each.start()
        each.wait_healthy()
        each.assert_has_snapshot()
        assert each.call("ACL", "LIST") == users
        assert_confined(each)


def test_import_copies_the_rules_from_valkey(node, references):
    valkey = references("valkey")
    set_user(valkey, f"{ALL} db=2,1 ({ALL} resetdbs) (~* +get db=5)")
    for copied in (1, 0):
        assert f"users copied: {copied}," in cli(node, "import", f"redis://{valkey.address}", "--users")
    assert_confined(node)


def test_a_confined_user_imports_a_file_of_its_database(node, tmp_path):
    path = tmp_path / "dump.rdb"
    set_user(node, f"{ALL} db=1")
    client = log_in(node)
    client.call("SET", "k", "v")
    cli(node, "export", path)
    client.call("FLUSHDB")
    node.call("SET", "secret", "s")
    cli(node, "--user", "app", "-a", "password", "import", path, "--prune")
    assert (client.call("GET", "k"), node.call("GET", "secret")) == (b"v", b"s")


def test_flushall_needs_every_database_and_not_as_many(follower):
    for first in (1, 0):
        set_user(follower, f"{ALL} db={','.join(map(str, range(first, first + 16)))}")
        reply = follower.call("ACL", "DRYRUN", "app", "FLUSHALL")
        assert (reply == "OK") == (first == 0), reply

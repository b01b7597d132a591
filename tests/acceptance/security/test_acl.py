"""Authentication and replicated ACLs, over RESP and HTTP."""

import hashlib
import shutil
import signal
from contextlib import suppress
from typing import NamedTuple

import pytest
import redis
import requests
from harness import (
    BIN,
    KIB,
    LATE_ELECTIONS,
    LONG_REQUESTS,
    MIB,
    SMALL_LOG,
    TIMEOUT_S,
    Cluster,
    Node,
    ReplyError,
    encode,
    paused,
    wait_for,
)
from security import PASSWORD, mode, password_file, reload, run

APP = ("app", "app-s3cret")
TENANT = "+@all -@admin ~app:* &app:*"
# A proxy sends these before its client has logged in. They have a test of their own.
OPEN_PROXY_COMMANDS = {
    f"proxy|{it}" for it in ("attach", "check", "queued", "remote", "resume", "status", "waited")
}
OPEN_COMMANDS = {"auth", "hello", "quit", "reset", "raft|health", "etcd|flow"} | OPEN_PROXY_COMMANDS
OPEN_ROUTES = {"/", "/openapi.json", "/health", "/livez", "/readyz"}
REPORT_ROUTES = {"/status", "/cluster/info", "/stats", "/metrics", "/history"}
# Their commands are in @dangerous.
DANGEROUS_ROUTES = {"/slowlog", "/clients", "/scripts"}
# Commands in @read or @write that reveal and change no key.
KEYLESS = {"dbsize", "kunwatch", "lease|grant", "lease|list", "session|open", "session|close"}
KEYLESS |= {"mirror|get", "mirror|result", "raft|backedup"}
KEYLESS |= {"proxy|open", "proxy|release", "proxy|settle"}
# Arguments that cannot be derived from COMMAND. Lease 1 holds the key `other`.
ARGUMENTS = {
    "bitfield": "1 SET u8 0 1",
    "georadius": "1 1 1 1 m STORE other",
    "georadiusbymember": "1 1 1 m STORE other",
    "hgetdel": "1 FIELDS 1 1",
    "hgetex": "1 PERSIST FIELDS 1 1",
    "hsetex": "1 FIELDS 1 1 1",
    "session|do": "1 1 1 SET other 1",
    "txn": "THEN 3 SET other 1",
    "xackdel": "1 group IDS 1 1",
    "xcfgset": "1 IDMP-MAXSIZE 1",
    "xdelex": "1 IDS 1 1",
    "xnack": "1 group FAIL IDS 1 1",
    "xread": "STREAMS other 0",
    "xreadgroup": "GROUP group consumer STREAMS other >",
}
# Optional arguments that name further keys.
OPTIONAL_KEYS = {"sort": ["STORE", "other"], "sort_ro": ["GET", "other*"]}


class Spec(NamedTuple):
    """An entry of the reply to COMMAND."""

    raw_name: bytes
    arity: int
    flags: list[str]
    first_key: int
    last_key: int
    key_step: int
    categories: list[str]

    @property
    def name(self):
        return self.raw_name.decode()

    def example(self):
        """`1` is valid as a key, a value, a number and a count of keys."""
        words = self.name.split("|")
        if self.name in ARGUMENTS:
            return words + ARGUMENTS[self.name].split()
        length = abs(self.arity) + self.name.startswith(("eval", "fcall"))
        return words + ["1"] * (length - len(words))


def command_table(node):
    entries = [entry for parent in node.call("COMMAND") for entry in parent[9] or [parent]]
    assert len(entries) > 150
    return [Spec(*entry[:7]) for entry in entries]


def outcome(connection, command):
    """The error code, or OK for any other reply."""
    (reply,) = connection.pipeline(command.split() if isinstance(command, str) else command)
    return reply.code if isinstance(reply, ReplyError) else "OK"


def not_refused(connect, commands, code):
    """Try each command on its own connection, since an accepted one may change its state."""
    results = {}
    for command in commands:
        with connect() as connection:
            results[" ".join(command)] = outcome(connection, command)
    return {command: result for command, result in results.items() if result != code}


def user(node, rules, credentials=APP):
    name, password = credentials
    node.call("ACL", "SETUSER", name, "reset", "on", f">{password}", *rules.split())
    return node.connect(*credentials)


def status(node, method, path, **options):
    with requests.request(
        method, node.url + path, timeout=TIMEOUT_S, stream=True, **options
    ) as response:
        return response.status_code


def protect(node):
    """Protect a node by replicated state alone, without a password file."""
    node.call("MSET", "app:k", "mine", "other", "theirs")
    user(node, f"{TENANT} (+strlen ~other)").close()
    node.call("CONFIG", "SET", "requirepass", PASSWORD)
    node.credentials = [PASSWORD]


def anonymous_read(node):
    with node.connect_anonymously() as connection:
        reply = connection.pipeline(("CLIENT", "READMODE", "STALE"), ("GET", "other"))[1]
    assert reply != b"theirs", f"{node} served an anonymous client"
    return str(reply)


def check_protected(node):
    node.credentials = [PASSWORD]
    wait_for("NOAUTH", lambda: anonymous_read(node).startswith("NOAUTH"))
    node.wait_healthy()
    app = node.connect(*APP)
    assert [outcome(app, f"GET {key}") for key in ("app:k", "other")] == ["OK", "NOPERM"]
    assert outcome(app, "STRLEN other") == "OK"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("acl") / "cluster", 3) as cluster:
        for node in cluster.nodes:
            node.settings |= password_file(node, PASSWORD)
            node.credentials = [PASSWORD]
        yield cluster.start()


@pytest.fixture
def follower(cluster):
    node = cluster.leader_first()[1]
    node.call("SET", "app:k", "mine")
    node.pipeline(("LEASE", "GRANT", 3_600_000, 1))
    node.call("SET", "other", "theirs", "LEASE", 1)
    return node


@pytest.fixture
def leader(cluster):
    return cluster.leader_first()[0]


def test_every_command_needs_a_login(follower):
    commands = [s.example() for s in command_table(follower) if s.name not in OPEN_COMMANDS]
    commands += [["HELLO", "3"], ["COMMAND"]]
    assert not_refused(follower.connect_anonymously, commands, "NOAUTH") == {}
    assert follower.connect_anonymously().call("RAFT", "HEALTH") == "OK"


def test_proxy_commands_without_a_login_reveal_no_data_and_grant_nothing(follower):
    start = bytes(16)
    with follower.connect_anonymously() as connection:
        state, is_leader, lineage, members, *_ = connection.call("PROXY", "STATUS", 1)
        assert (state, is_leader, members) == (b"ready", 0, [])
        assert connection.call("PROXY", "ATTACH") == lineage
        assert connection.call("PROXY", "WAITED", 1) == "OK"
        assert connection.call("PROXY", "RESUME", 0, start, start, "subscribe", "c", start) == "OK"
        follower.call("PUBLISH", "c", "private")
        # A message would arrive in place of these replies.
        commands = ["GET other", "SUBSCRIBE c", "PROXY OPEN"]
        assert [outcome(connection, command) for command in commands] == ["NOAUTH"] * 3
    assert len(follower.call("PROXY", "STATUS", 0)[3]) == 3


def test_every_command_needs_its_permission(follower):
    user(follower, "-@all ~* &*")
    table = command_table(follower)
    commands = [spec.example() for spec in table if spec.name not in OPEN_COMMANDS | {"etcd|login"}]
    assert not_refused(lambda: follower.connect(*APP), commands, "NOPERM") == {}


def test_every_data_command_checks_its_keys(follower):
    user(follower, "+@all ~app:*")
    commands = []
    for spec in command_table(follower):
        words = spec.example()
        if spec.first_key:
            keys = range(spec.first_key, spec.last_key % len(words) + 1, spec.key_step)
            commands += [
                ["app:k" if at in keys and at != denied else word for at, word in enumerate(words)]
                for denied in keys
            ]
        if "movablekeys" in spec.flags:
            commands.append(
                ["app:k" if 0 < at == spec.first_key else word for at, word in enumerate(words)]
                + OPTIONAL_KEYS.get(spec.name, [])
            )
        elif {"@read", "@write"} & {*spec.categories} and spec.name not in KEYLESS:
            commands += [] if "@scripting" in spec.categories else [words]
    assert not_refused(lambda: follower.connect(*APP), commands, "NOPERM") == {}


def test_every_write_needs_write_access(follower):
    user(follower, "+@all %R~*")
    commands = [
        [*spec.example(), *(["STORE", "k"] if spec.name == "sort" else [])]
        for spec in command_table(follower)
        if "write" in spec.flags
        # As in Redis, reading for a group needs only read access.
        and spec.name not in KEYLESS | {"xreadgroup"}
        and "@scripting" not in spec.categories
    ]
    assert not_refused(lambda: follower.connect(*APP), commands, "NOPERM") == {}


@pytest.mark.parametrize(
    ("rules", "allowed", "denied"),
    [
        (TENANT, "KRANGE app: app;", "KRANGE app: b"),
        (TENANT, "KDEL app:x app:y", "KDEL a app:y"),
        (TENANT, "KLIST app: 10", "KLIST app 10"),
        (TENANT, "KEYS app:*", "KEYS app*"),
        (TENANT, "SCAN 0 COUNT 5 MATCH app:*", "SCAN 0 MATCH app:* MATCH *"),
        (TENANT, "KWATCH app:", "KWATCH a"),
        (TENANT, "MGET app:k app:l", "MGET app:k other"),
        (TENANT, "TXN IF EXISTS app:k", "TXN IF VALUE other theirs"),
        (TENANT, "TXN THEN 2 GET app:k", "TXN IF MISSING app:k ELSE 2 GET other"),
        (TENANT, "CLIENT TRACKING ON BCAST PREFIX app:", "CLIENT TRACKING ON BCAST"),
        (TENANT, "PUBLISH app:news hello", "PUBLISH news hello"),
        (TENANT, "SUBSCRIBE app:news", "SUBSCRIBE app:news news"),
        (TENANT, "PSUBSCRIBE app:*", "PSUBSCRIBE *"),
        (TENANT, "RAFT NODES", "RAFT TRANSFER DRYRUN"),
        (TENANT, "RAFT INFO", "RAFT SNAPSHOT"),
        (TENANT, "ACL WHOAMI", "ACL SETUSER app allkeys"),
        ("+@all ~app:*", "PING", "RAFT EXPORT 1 1 0 100"),
        ("+@all ~app:*", "PING", "MONITOR"),
        ("+@all ~app:*", "SLOWLOG LEN", "SLOWLOG GET"),
        ("+@all -del ~*", "TXN THEN 2 GET k", "TXN THEN 2 DEL k"),
        ("+@all -@read ~*", "SET k v", "KWATCH other"),
        ("+@all -@write ~*", "GET k", "MOVE k 1"),
        ("+@all %W~*", "SET k v", "SET k v GET"),
        ("+@all %W~*", "DEL k", "GETDEL k"),
        ("+@all %W~*", "DEL k", "CAS k old new"),
        ("+@all %W~*", "DEL k", "DELIFEQ k old"),
        ("+@all %R~other ~app:*", "COPY other app:copy", "RENAME other app:copy"),
        ("+ping (+keys ~app:*) (+get ~*)", "KEYS app:*", "KEYS *"),
        ("+@all ~app:* (+@all ~other)", "MGET other other", "MGET app:k other"),
        ("+txn (+get ~other) (+set ~app:*)", "TXN THEN 2 GET other", "TXN THEN 3 SET other 1"),
        ("+ping (+kwatch ~app:*) (+get ~*)", "KWATCH app:", "KWATCH other"),
        ("+ping (+subscribe &a) (+publish &b)", "SUBSCRIBE a", "SUBSCRIBE b"),
        ("+@all -@write ~*", "FUNCTION LIST", "FUNCTION FLUSH"),
        ("+@all -@dangerous ~*", "DUMP k", "RESTORE k 0 payload"),
        ("+client|id", "CLIENT ID", "CLIENT LIST"),
    ],
)
def test_permission(follower, rules, allowed, denied):
    app = user(follower, rules)
    app.call("HELLO", 3)
    assert outcome(app, denied) == "NOPERM"
    assert b"no permissions" in follower.call("ACL", "DRYRUN", "app", *denied.split())
    assert follower.call("ACL", "DRYRUN", "app", *allowed.split()) == "OK"
    app.call(*allowed.split())


def test_function_has_the_permissions_of_its_caller(follower):
    code = "redis.register_function('get', function(_, args) return redis.call('GET', args[1]) end)"
    follower.call("FUNCTION", "LOAD", "REPLACE", f"#!lua name=acl\n{code}")
    app = user(follower, "+fcall (+get ~app:*)")
    assert app.call("FCALL", "get", 0, "app:k") == b"mine"
    with pytest.raises(ReplyError, match="permissions"):
        app.call("FCALL", "get", 0, "other")


def test_session_belongs_to_its_user(follower):
    app, other = user(follower, TENANT), user(follower, TENANT, ("second", "password"))
    session = app.call("SESSION", "OPEN", 77)
    write = f"SESSION DO {session} 1 1 GETSET app:k new"
    assert outcome(app, write) == "OK"
    outcome(other, "SESSION OPEN 77")
    assert outcome(other, write) == outcome(other, f"SESSION CLOSE {session}") == "NOPERM"
    assert app.call(*write.split()) == b"mine"
    assert outcome(app, f"SESSION DO {session} 2 2 DEL other") == "NOPERM"


def test_run_of_commands_in_one_session_admits_none_in_another(follower):
    app, other = user(follower, TENANT), user(follower, TENANT, ("second", "password"))
    own, foreign = app.call("SESSION", "OPEN"), other.call("SESSION", "OPEN")
    marks = [(own, 1), (own, 2), (foreign, 1), (foreign, 1), (own, 3)]
    replies = app.pipeline(*(["SESSION", "DO", *mark, 1, "INCR", "app:n"] for mark in marks))
    assert [getattr(reply, "code", reply) for reply in replies] == [1, 2, "NOPERM", "NOPERM", 3]
    assert outcome(other, f"SESSION DO {own} 4 1 INCR app:n") == "NOPERM"


def test_another_user_cannot_block_the_renewal_of_a_lease(follower):
    app, other = (user(follower, TENANT), user(follower, "+set ~second:*", ("second", "password")))
    lease = app.call("LEASE", "GRANT", 60_000)
    app.call("SET", "app:lock", "held", "LEASE", lease)
    outcome(other, f"SET second:k v LEASE {lease}")
    app.call("LEASE", "KEEPALIVE", lease)


def test_transaction_is_checked_when_queued_and_when_executed(follower):
    app = user(follower, TENANT)
    results = [outcome(app, line) for line in ("MULTI", "DEL app:k", "DEL other", "EXEC")]
    assert results == ["OK", "OK", "NOPERM", "EXECABORT"]
    assert app.pipeline(["MULTI"], ["DEL", "app:k"]) == ["OK", "QUEUED"]
    follower.call("ACL", "SETUSER", "app", "-del")
    with pytest.raises(ReplyError, match="NOPERM"):
        app.call("EXEC")
    assert follower.call("GET", "app:k") == b"mine"


@pytest.mark.parametrize(
    ("change", "last", "cause"),
    [
        ("app -exec", "EXEC", "NOPERM"),
        ("app -set", "EXEC", "NOPERM"),
        ("default resetpass >s3cret", "EXEC", "NOAUTH"),
        ("app on", "EXEC now", "wrong number of arguments"),
    ],
)
def test_refused_exec_ends_the_transaction(node, change, last, cause):
    """A pooled connection would otherwise answer its next user's `SET ... NX` with `QUEUED`."""
    node.call("ACL", "SETUSER", "app", "on", f">{APP[1]}", *TENANT.split())
    client = node.connect() if change.startswith("default") else node.connect(*APP)
    opening = [("WATCH", "app:k"), ("MULTI",), ("SET", "app:k", "queued")]
    assert client.pipeline(*opening) == ["OK", "OK", "QUEUED"]
    node.call("ACL", "SETUSER", *change.split())
    with pytest.raises(ReplyError, match=f"^EXECABORT Transaction discarded because of: {cause}"):
        client.call(*last.split())
    assert client.call("AUTH", *APP) == "OK"
    assert client.call("GET", "app:k") is None


def route_statuses(node, auth):
    """Send a valid request for each operation of the OpenAPI document."""
    document = requests.get(node.url + "/openapi.json", timeout=TIMEOUT_S).json()
    shared = document["components"]["parameters"]
    for path, item in document["paths"].items():
        for method in sorted(item.keys() - {"parameters"}):
            operation = item[method]
            parameters = [
                shared[p["$ref"].split("/")[-1]] if "$ref" in p else p
                for p in operation.get("parameters", [])
            ]
            query = {p["name"]: "1" for p in parameters if p.get("required")}
            if path.startswith(("/stream/", "/list/", "/zset/", "/hash/", "/set/")):
                # The other routes store a string at their key.
                query["key"] = "collection"
            if "/locks/" in path:
                path = path.format(key="lock")
            body = operation.get("requestBody")
            example = body and body["content"]["application/json"]["example"]
            target = path.format(key="1", id="1")
            yield method, path, status(node, method, target, params=query, json=example, auth=auth)


@pytest.mark.parametrize(
    ("auth", "rules", "refusal", "permitted"),
    [
        (None, "", 401, OPEN_ROUTES),
        (("app", "wrong"), "+@all ~*", 401, OPEN_ROUTES),
        (APP, "-@all ~*", 403, OPEN_ROUTES),
        (APP, TENANT, 403, OPEN_ROUTES | REPORT_ROUTES | {"/scripts", "/leases"}),
        (APP, "+raft|report", 403, OPEN_ROUTES | REPORT_ROUTES),
    ],
    ids=["anonymous", "wrong password", "no commands", "other keys", "monitoring"],
)
def test_every_route_is_checked(follower, auth, rules, refusal, permitted):
    user(follower, rules)
    for method, path, code in route_statuses(follower, auth):
        assert code == (200 if path in permitted else refusal), (method, path)


def test_every_route_serves_a_permitted_user(follower):
    user(follower, "+@all -@dangerous ~*")
    for method, path, code in route_statuses(follower, APP):
        assert code in ({403} if path in DANGEROUS_ROUTES else {200, 404, 412}), (method, path)
    user(follower, "+slowlog|get +client|list +info ~*")
    for path in DANGEROUS_ROUTES:
        assert status(follower, "get", path, auth=APP) == 200, path


def test_http_credentials_apply_to_one_request(follower):
    user(follower, "+get ~app:*")
    url = follower.url + "/kv/app:k"
    with requests.Session() as session:
        for token in (PASSWORD, ":".join(APP)):
            assert session.get(url, headers={"Authorization": f"Bearer {token}"}).ok
            refused = session.get(url)
            assert refused.status_code == 401
            assert "WWW-Authenticate" in refused.headers


def test_logins_and_password_rotation(follower):
    app = user(follower, TENANT + " >next")
    app.call("AUTH", "app", "next")
    assert outcome(app, "AUTH app wrong") == outcome(app, "AUTH nobody wrong") == "WRONGPASS"
    follower.call("ACL", "SETUSER", "app", f"<{APP[1]}")
    assert app.call("ACL", "WHOAMI") == b"app"
    app.call("RESET")
    assert outcome(app, ("HELLO", 3, "AUTH", *APP)) == "WRONGPASS"
    assert outcome(app, "GET app:k") == "NOAUTH"
    assert app.pipeline(("HELLO", 3, "AUTH", "app", "next"), ("GET", "app:k"))[1] == b"mine"
    run(BIN / "rkv-cli", "-u", f"redis://app:next@{follower.address}", "SET", "app:k", "v")


def test_acl_commands_through_redis_py(follower):
    digest = hashlib.sha256(APP[1].encode()).hexdigest()
    app = user(follower, "+get ~app:*")
    with redis.from_url(f"redis://:{PASSWORD}@{follower.address}") as client:
        assert client.acl_getuser("app")["passwords"] == [digest]
        assert f"user app on #{digest} ~app:* resetchannels -@all +get" in client.acl_list()
        assert {"app", "default"} <= {*client.acl_users()}
        assert "read" in client.acl_cat()
        assert "get" in client.acl_cat("read")
        assert len({client.acl_genpass(), client.acl_genpass()}) == 2
        client.acl_log_reset()
        app.pipeline(*[("GET", "other")] * 2)
        (entry,) = client.acl_log()
        assert [entry[name] for name in ("count", "reason", "object")] == [2, "key", "other"]
        assert entry["client-info"]["user"] == "app"
        assert client.client_info()["user"] == "default"
        assert client.acl_deluser("app", "nobody") == 1


def test_invalid_change_has_no_effect(follower):
    user(follower, TENANT)
    admin = follower.connect()
    before = admin.call("ACL", "LIST")
    for rule in ("+nothing", "+@nothing", "#abc", "<unknown", "%X~k", "(+get", "(on)"):
        assert outcome(admin, f"ACL SETUSER app off {rule}") == "ERR"
    assert outcome(admin, "ACL DELUSER app default") == "ERR"
    assert admin.call("ACL", "LIST") == before


@pytest.mark.parametrize(
    "change",
    ["DELUSER app", "SETUSER app off", "SETUSER app -@all", "SETUSER app resetkeys resetchannels"],
)
def test_revocation_reaches_open_connections_on_another_node(leader, follower, change):
    idle = user(follower, "+@all ~* &*")
    commands = ("KWATCH app:", "SUBSCRIBE app:new", "CLIENT TRACKING ON BCAST", "MONITOR")
    listeners = [follower.connect(*APP) for _ in commands]
    for listener, command in zip(listeners, commands, strict=True):
        assert outcome(listener, "HELLO 3") == outcome(listener, command) == "OK"
    with requests.get(follower.url + "/watch", auth=APP, stream=True, timeout=TIMEOUT_S) as events:
        assert events.ok
        leader.pipeline(
            ("ACL", *change.split()), ("SET", "app:late", "v"), ("PUBLISH", "app:new", "app:late")
        )
        for listener in listeners:
            with suppress(ConnectionResetError):
                assert b"app:late" not in listener.input.read()
        with suppress(requests.exceptions.ChunkedEncodingError):
            assert not any(b"app:late" in line for line in events.iter_lines(1))
    with pytest.raises((ConnectionError, ReplyError)):
        idle.call("GET", "app:k")


def test_first_password_applies_to_open_connections(node):
    idle, watcher, admin = (node.connect() for _ in range(3))
    watcher.call("KWATCH", "")
    admin.call("CONFIG", "SET", "requirepass", PASSWORD)
    admin.call("SET", "k", "v")
    assert outcome(idle, "GET k") == "NOAUTH"
    with pytest.raises(ConnectionError):
        watcher.read()
    admin.call("CONFIG", "SET", "requirepass", "")
    assert node.call("GET", "k") == b"v"


def test_password_file_reloads_until_requirepass_replaces_it(node):
    for password in ("first", "second"):
        reload(node, password_file(node, password))
        node.credentials = [password]
    admin = node.connect()
    assert outcome(admin, "AUTH first") == "WRONGPASS"
    admin.call("ACL", "SETUSER", "default", ">third")
    assert outcome(admin, "AUTH second") == outcome(admin, "AUTH third") == "OK"
    admin.call("CONFIG", "SET", "requirepass", PASSWORD)
    assert outcome(node.connect(PASSWORD), "AUTH second") == "WRONGPASS"


def test_anonymous_connection_has_a_small_buffer(follower):
    connection = follower.connect_anonymously()
    with suppress(ConnectionError):
        connection.sendall(encode(("SET", "k", bytes(MIB)))[: 256 * KIB])
        assert b"64 KiB" in connection.input.read()


@pytest.mark.parametrize("commands", ["PING", "SAVE", "FLUSHALL", "FLUSHALL SAVE"])
def test_users_survive_a_restart(node, commands):
    node.fill(10_000, b"v")
    protect(node)
    for command in commands.split():
        node.call(command)
    check_protected(node)
    node.kill()
    node.start()
    check_protected(node)


def test_users_are_not_keys(node):
    protect(node)
    assert node.call("KEYS", "*") == [b"app:k", b"other"]
    node.call("KDEL", "", "")
    assert node.call("DBSIZE") == 0
    check_protected(node)


def test_refused_backup_reports_the_denial(follower, tmp_path):
    user(follower, TENANT)
    cli = (BIN / "rkv-cli", "-c", follower.address, "--user", APP[0], "-a", APP[1])
    assert "NOPERM" in run(*cli, "snapshot", "save", tmp_path / "backup", code=1)


def test_backup_contains_the_users(node, new_cluster, tmp_path):
    protect(node)
    backup, cli = tmp_path / "backup", (BIN / "rkv-cli", "-c", node.address)
    rules = "+info +dbsize +client|readmode +raft|snapshot +raft|export %R~*"
    user(node, rules, ("backup", "password"))
    run(*cli, "--user", "backup", "-a", "password", "snapshot", "save", backup)
    assert mode(backup) == 0o600
    (restored,) = new_cluster(1).nodes
    restored.restore(backup)
    restored.start()
    check_protected(restored)


@pytest.mark.parametrize("settings", [{}, SMALL_LOG], ids=["log", "snapshot"])
def test_joining_node_fails_closed(new_node, new_cluster, settings):
    member, joiner = new_node(settings | LATE_ELECTIONS), Node(new_cluster(0), 2)
    member.allow_growth(joiner)
    member.call("SET", "other", "theirs")
    member.fill(3000)
    protect(member)
    if settings:
        member.save()
    joiner.start("--join", member.peer_address)
    early = wait_for("the client port", joiner.connect)
    for command in ("KWATCH other", "SUBSCRIBE news", "MONITOR", "RAFT REMOVE 1"):
        assert outcome(early, command) != "OK", command
    early.sendall(encode(("SET", "other", "overwritten")))
    wait_for(
        "admission", lambda: member.call("RAFT", "ADD", 2, joiner.peer_address, joiner.address)
    )
    check_protected(joiner)
    assert joiner.call("GET", "other") == b"theirs"


def test_member_that_lost_its_disk_fails_closed(new_cluster):
    leader, follower, node = new_cluster(3).start().leader_first()
    leader.call("SET", "other", "theirs")
    leader.fill(10_000)
    protect(leader)
    node.kill()
    shutil.rmtree(node.data)
    # Until it reaches a peer, the node cannot tell a protected cluster from a new, open one.
    with paused([leader, follower]):
        node.start()
        early = [wait_for("the client port", node.connect) for _ in range(3)]
        early[0].call("KWATCH", "other")
        early[1].call("MONITOR")
        early[2].call("HELLO", 3)
        early[2].call("CLIENT", "TRACKING", "ON", "BCAST")
    wait_for("the refusal", lambda: outcome(node.connect(), "GET probe") == "LOADING")
    anonymous_read(node)
    for command in ("KWATCH other", f"RAFT ADD {node.id}"):
        assert outcome(node.connect(), command) != "OK", command
    wait_for("admission", lambda: leader.call("RAFT", "ADD", node.id))
    check_protected(node)
    received = [connection.recv(4096) for connection in early]
    assert [data for data in received if b"other" in data] == []


def test_passwords_are_never_stored_or_shown(new_node):
    node = new_node(SMALL_LOG | {"log.level": "trace"})
    reload(node, password_file(node, PASSWORD))
    # A change of the default user's password would close its connections.
    node.connect(PASSWORD).call("ACL", "SETUSER", "admin", "on", ">admin-s3cret", "~*", "+@all")
    admin, monitor = (node.connect("admin", "admin-s3cret") for _ in range(2))
    admin.call("CONFIG", "SET", "slowlog-log-slower-than", 0)
    monitor.call("MONITOR")
    for command in (
        "ACL SETUSER app on >one-s3cret >two-s3cret <one-s3cret",
        "CONFIG SET requirepass new-s3cret",
        "CONFIG SET maxmemory 0 requirepass other-s3cret",
        "AUTH wrong-s3cret",
        "HELLO 2 AUTH default new-s3cret",
        "MULTI",
        "AUTH default new-s3cret",
        "EXEC",
    ):
        outcome(admin, command)
    assert status(node, "GET", "/kv/k", auth=("app", "two-s3cret")) == 403
    commands = ("SLOWLOG GET 100", "ACL LOG", "ACL LIST", "CONFIG GET *", "INFO everything")
    shown = {command: str(admin.call(*command.split())) for command in commands}
    shown["check"] = run(BIN / "raftkvd", "check", "-c", node.write_config())
    node.stop()
    shown["MONITOR"] = monitor.input.read().decode()
    assert "redacted" in shown["MONITOR"]
    files = [path for path in (node.log, *node.data.rglob("*")) if path.is_file()]
    assert [path for path in files if b"s3cret" in path.read_bytes()] == []
    assert [source for source, text in shown.items() if "s3cret" in text] == []


def test_recovery_user_replaces_a_lost_password(node):
    protect(node)
    with suppress(ConnectionError):
        node.call("ACL", "SETUSER", "default", "reset")
    for name in ("default", "recovery", "local recovery"):
        assert outcome(node.connect_anonymously(), ("AUTH", name, PASSWORD)) == "WRONGPASS"
    node.settings |= password_file(node, "temporary", "recovery_password")
    node.write_config()
    node.process.send_signal(signal.SIGUSR1)
    recovery = wait_for("the recovery user", lambda: node.connect("recovery", "temporary"))
    recovery.call("ACL", "SETUSER", "default", "on", f">{PASSWORD}", "~*", "&*", "+@all")
    del node.settings["auth.recovery_password_file"]
    reload(node)
    with pytest.raises(ConnectionError):
        recovery.call("PING")
    check_protected(node)


@pytest.mark.parametrize("has_users", [False, True])
def test_recovery_user_can_write_and_its_entries_replay(new_node, has_users):
    node = new_node()
    node.settings |= password_file(node, "temporary", "recovery_password")
    reload(node)
    if has_users:
        node.call("ACL", "SETUSER", "app", "on", ">secret")
    node.credentials = ["recovery", "temporary"]
    script = ("EVAL", "return redis.call('INCR', 'n')", 0)
    writes = [("INCR", "n"), script, ("MULTI",), ("INCR", "n"), ("EXEC",)]
    for database in (0, 3):
        assert node.pipeline(("SELECT", database), *writes) == ["OK", 1, 2, "OK", "QUEUED", [3]]
    node.kill()
    node.start()
    node.wait_healthy()
    assert node.pipeline(("GET", "n"), ("SELECT", 3), ("GET", "n")) == [b"3", "OK", b"3"]


def test_command_that_does_not_fit_gets_oom_in_a_cluster_with_users(new_node):
    node = new_node(LONG_REQUESTS | {"limits.max_memory": "4mb"})
    node.call("ACL", "SETUSER", "app", "on", ">secret")
    growth = [("SETRANGE", f"k{number}", 8_000_000, "x") for number in range(20)]
    *_, reply = node.pipeline(("MULTI",), *growth, ("EXEC",))
    assert "OOM" in str(reply) and "NOPERM" not in str(reply)
    assert node.call("DBSIZE") == 0


def test_open_node_refuses_logins_as_redis_does(node):
    replies = node.pipeline(
        ["HELLO", 2, "AUTH", "nobody", "x"], ["AUTH", "nobody", "secret"], ["AUTH", "x"]
    )
    assert [str(reply) for reply in replies] == [
        *["WRONGPASS invalid username-password pair or user is disabled."] * 2,
        (
            "ERR AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        ),
    ]

"""Each test causes an incident, and reads its cause from `status`, the events or the log."""

import hashlib
import json
import re
import socket
import ssl
import struct
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from faults import THREAD_SYNC, Network, stalled_disk
from harness import (
    HOST,
    LATE_ELECTIONS,
    LONG_REQUESTS,
    TIMEOUT_S,
    Cluster,
    encode,
    paused,
    wait_for,
    wait_for_log,
)
from security import (
    CA,
    PASSWORD,
    install,
    issue,
    key_of,
    password_file,
    reload,
    run,
    trusting,
)
from slowness import Probe
from verdicts import (
    cli,
    dashboard,
    eventually,
    follow,
    has_unread_request,
    outline,
    poll,
    status,
)

pytestmark = pytest.mark.slow

# Positions in `leader_first()`.
LEADER, FOLLOWER = 0, 1
on_each_role = pytest.mark.parametrize("role", [LEADER, FOLLOWER], ids=["leader", "follower"])
# These tests hold nodes up, or count elections, so they need a leader that stays in every mode.
PATIENT = LATE_ELECTIONS | LONG_REQUESTS
OPERATOR, VIEWER = ("maria.lopez", "operator-s3cret"), ("grafana", "viewer-s3cret")
ENDLESS = "while true do end"
SHORT_SCRIPT = ("EVAL_RO", "for _ = 1, 5e6 do end", 0)
LIBRARY = f"""#!lua name=billing
redis.register_function('close_invoices', function() {ENDLESS} end)
redis.register_function('next_invoice', function() return redis.call('INCR', 'invoice:id') end)"""
DAY_S = 86_400


def start_with_users(cluster):
    for node in cluster.nodes:
        node.settings |= password_file(node, PASSWORD)
        node.credentials = [PASSWORD]
    first = cluster.start().nodes[0]
    for (user, password), rules in {OPERATOR: "+@all ~* &*", VIEWER: "+raft|report"}.items():
        first.call("ACL", "SETUSER", user, "on", f">{password}", *rules.split())
    first.call("FUNCTION", "LOAD", LIBRARY)
    cluster.wait_ready()
    return cluster


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("incidents") / "cluster", 3, PATIENT) as cluster:
        yield start_with_users(cluster)


@pytest.fixture
def nodes(guarded):
    """Three shared nodes with a password, leader first."""
    guarded.wait_ready()
    yield guarded.leader_first()
    for node in guarded.nodes:
        # A script or a pause may hold the other's remedy, so each has its own connection.
        with node.connect() as other:
            other.sendall(encode(("CLIENT", "UNPAUSE")))
            node.pipeline(("SCRIPT", "KILL"))
            other.read()


def connect(node, name):
    """A named connection of OPERATOR that knows its ID and address."""
    client = node.connect(*OPERATOR)
    client.call("CLIENT", "SETNAME", name)
    client.name, client.id = name, client.call("CLIENT", "ID")
    client.address = f"{HOST}:{client.getsockname()[1]}"
    return client


def sha1(script):
    return hashlib.sha1(script.encode()).hexdigest()


def login(node):
    return ["--password-file", node.settings["auth.password_file"]] if node.credentials else []


def get(node, path, auth=None):
    response = requests.get(node.url + path, auth=auth, timeout=TIMEOUT_S)
    response.raise_for_status()
    return response.json()


def findings(found, code):
    return [it for it in found["problems"] + found["notes"] if it["code"] == code]


def await_finding(probe, code, node, verdict="healthy", text=""):
    """Wait for a finding about `node` that matches the pattern `text`. Also return the status."""
    last = {}

    def matching():
        last.update(probe())
        about = [it for it in findings(last, code) if it["node"] == node.id]
        return last["verdict"] == verdict and [it for it in about if re.search(text, it["message"])]

    try:
        return poll(code, matching)[0], last
    except AssertionError as error:
        raise AssertionError(f"{error}: {last}") from None


def details(client, text):
    """Which of the client's address, user and name are in `text`."""
    return [it in text for it in (client.address, OPERATOR[0], client.name)]


# Why does no write complete?

RUNAWAYS = {
    "eval": [("EVAL", ENDLESS, 0)],
    "read-only": [("EVAL_RO", ENDLESS, 0)],
    "function": [("FCALL", "close_invoices", 0)],
    "transaction": [("MULTI",), ("INCR", "invoice:id"), ("EVAL", ENDLESS, 0), ("EXEC",)],
}


@pytest.mark.parametrize(("kind", "role"), [("eval", LEADER), *((it, FOLLOWER) for it in RUNAWAYS)])
def test_runaway_script_is_named_and_the_remedy_stops_it(nodes, role, kind):
    runner, asked = nodes[role if kind == "read-only" else LEADER], nodes[2]
    probe = lambda: status([asked], *login(asked))
    client = connect(nodes[role], "billing-worker-7")
    client.sendall(encode(*RUNAWAYS[kind]))
    note, _ = await_finding(probe, "script_running", runner, text=client.name)
    assert ("close_invoices" if kind == "function" else sha1(ENDLESS)) in note["message"]
    assert str(client.id) in note["message"] and all(details(client, note["message"]))
    assert re.search(r"for [1-9][\d.]* s", note["message"])
    assert get(runner, "/readyz") == {"status": "ok"}

    follow(note, " KILL")
    assert "KILL" in str([client.read() for _ in RUNAWAYS[kind]][-1])
    assert client.call("SET", "invoice:1042", "paid") == "OK"
    poll("the note to clear", lambda: not findings(probe(), "script_running"))


@on_each_role
def test_runaway_script_of_a_disconnected_client_is_named(nodes, role):
    leader = nodes[LEADER]
    probe = lambda: status([leader], *login(leader))
    with connect(nodes[role], "nightly-report") as client:
        # The node refuses a copy of an abandoned command, so no other test may send this one.
        client.sendall(encode(("EVAL", ENDLESS, 0, f"abandoned-{role}")))
        await_finding(probe, "script_running", leader)
        # Close with a reset, as a client that has crashed does.
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    note, _ = await_finding(probe, "script_running", leader, text=sha1(ENDLESS))
    assert str(client.id) in note["message"]
    follow(note, "SCRIPT KILL")
    assert leader.call("SET", "invoice:1042", "paid") == "OK"


@on_each_role
@pytest.mark.parametrize("way", ["direct", "transaction", "disconnected"])
@pytest.mark.parametrize(("mode", "verdict"), [("WRITE", "healthy"), ("ALL", "degraded")])
def test_forgotten_pause_is_named_and_the_remedy_ends_it(nodes, role, way, mode, verdict):
    node, pause = nodes[role], ("CLIENT", "PAUSE", 600_000, mode)
    probe = lambda: status(nodes[2:], *login(node))
    client, writer = connect(node, "failover-drill"), node.connect()
    client.pipeline(*([("MULTI",), (*pause, "NODE", "self"), ("EXEC",)] if way == "transaction" else [pause]))
    if way == "disconnected":
        client.close()
    writer.sendall(encode(("SET", "invoice:1042", "paid")))
    finding, _ = await_finding(probe, "clients_paused", node, verdict)
    assert str(client.id) in finding["message"] and all(details(client, finding["message"]))
    assert re.search(r"for \d+ s, and ends in \d+", finding["message"])
    # A pause of all commands holds the readiness check too.
    if mode == "WRITE":
        assert get(node, "/readyz") == {"status": "ok"}

    follow(finding, "CLIENT UNPAUSE")
    assert writer.read() == "OK"
    poll("the finding to clear", lambda: not findings(probe(), "clients_paused"))


def test_expired_pause_is_not_reported(nodes):
    nodes[0].pipeline(("CLIENT", "PAUSE", 50, "WRITE"), ("SET", "invoice:1042", "paid"))
    probe = lambda: findings(status(nodes, *login(nodes[0])), "clients_paused")
    poll("the pause to end on every node", lambda: not probe())


@pytest.mark.parametrize(
    ("command", "code", "verdict"),
    [
        (("EVAL", ENDLESS, 0), "script_running", "healthy"),
        (("CLIENT", "PAUSE", 600_000, "ALL"), "clients_paused", "degraded"),
    ],
    ids=["script", "pause"],
)
def test_details_of_a_client_need_the_permission_to_list_clients(nodes, command, code, verdict):
    leader, follower, _ = nodes
    client = connect(leader, "billing-worker-7")
    client.sendall(encode(command))
    for user in (OPERATOR, VIEWER):
        for probe in (
            lambda user=user: status([follower], "--user", user[0], "-a", user[1]),
            lambda user=user: get(leader, "/cluster/info", user)["status"],
        ):
            finding, found = await_finding(probe, code, leader, verdict)
            assert str(client.id) in finding["message"]
            assert details(client, str(found)) == [user == OPERATOR] * 3
    # A follower's dashboard knows the incident from the leader's report to its peers.
    probe = lambda: get(follower, "/cluster/info", VIEWER)["status"]
    assert not any(details(client, str(await_finding(probe, code, leader, verdict))))


# Why are writes slow?


def events(node, kind):
    return [it for it in get(node, "/cluster/info")["events"] if it["kind"] == kind]


def test_slow_disks_are_named(new_cluster):
    leader, first, second = new_cluster(3, PATIENT | THREAD_SYNC).start().leader_first()
    probe = lambda: status([leader])
    with stalled_disk(first, delay="250ms"), Probe(leader, "INCR", "orders").running(0.1):
        for view in (probe, lambda: dashboard(leader)):
            note, found = await_finding(view, "slow_disk", first, text="ms; ")
            # On a busy machine, another node can be slow too.
            slow = {it["node"] for it in findings(found, "slow_disk") + findings(found, "slow_link")}
            assert ("all writes" in note["message"]) == (len(slow) > 1), found
            assert found["members"][first.id - 1]["sync_us"] >= 50_000
        assert first.info()["raft_sync_us"] >= 50_000
        wait_for_log(first.log, "log syncs are slow")
        with stalled_disk(second, delay="250ms"):
            await_finding(probe, "slow_disk", second, text="all writes are slow")
    assert ["log syncs are slow" in it["message"] for it in events(first, "disk")].count(True) == 1


def test_slow_links_are_named(new_cluster):
    cluster = new_cluster(3, PATIENT)
    Network(cluster, delay_s=0.04)
    leader, *followers = cluster.start().leader_first()
    for follower in followers:
        _, found = await_finding(lambda: status([leader]), "slow_link", follower, text="all writes")
        assert found["members"][follower.id - 1]["round_trip_us"] >= 80_000
        assert found["members"][leader.id - 1]["round_trip_us"] is None
    wait_for("INFO", lambda: leader.info()["raft_round_trip_us"] >= 80_000)
    screen = cli("-c", leader.address, "status").stdout
    assert re.search(r"(?m)^node .* sync +round trip +loop\b", screen)


def test_pipeline_of_short_scripts_is_a_busy_loop_and_not_a_runaway_script(new_node):
    node = new_node(LONG_REQUESTS)
    # A pipeline keeps the node busy even while this process does not run.
    node.connect().sendall(encode(SHORT_SCRIPT) * 5000)
    note, found = await_finding(lambda: status([node]), "loop_busy", node, text="all writes")
    assert not findings(found, "script_running")
    assert 90 <= found["members"][0]["loop_percent"] <= 100
    wait_for("INFO", lambda: node.info()["raft_loop_percent"] >= 90)
    follow(note, "scriptstats")


# Why was there an election?


def await_cause(node, earlier):
    """The cause of the first change of leader after the `earlier` events. It is also logged."""
    new = lambda: [it for it in events(node, "election") if it not in earlier and "cause" in it]
    cause = min(wait_for(f"a cause on {node}", new), key=lambda it: it["time_ms"])["cause"]
    line = rf'leader changed term=\d+ leader=\d cause="{re.escape(cause)}"'
    wait_for("the cause in the log", lambda: re.search(line, node.log.read_text()))
    return cause


def test_transfer_and_crash_are_recorded_as_different_causes(new_cluster):
    old, new, other = nodes = new_cluster(3, PATIENT).start().leader_first()
    earlier = {node: events(node, "election") for node in nodes}
    assert not any("cause" in it for it in earlier[old])
    new.lead()
    for node in nodes:
        assert "transfer" in await_cause(node, earlier[node])

    earlier = {node: events(node, "election") for node in nodes}
    new.kill()
    for node in (old, other):
        cause = await_cause(node, earlier[node])
        assert "transfer" not in cause and str(new.id) in cause
    marks = lambda: sum(it["elections"] for it in get(other, "/history")["points"])
    poll("the elections in the history", lambda: marks() >= 2)
    first_point = json.loads(other.call("RAFT", "REPORT", "HISTORY"))["points"][0]
    assert first_point == get(other, "/history")["points"][0]


def test_frozen_leader_blames_itself(new_cluster):
    leader, follower, _ = new_cluster(3, PATIENT).start().leader_first()
    earlier, peers = events(leader, "election"), events(leader, "peer")
    with paused([leader]):
        time.sleep(3)
        wait_for("an election", lambda: follower.info()["raft_leader_id"] not in (0, leader.id))
    assert "did not run" in await_cause(leader, earlier)
    logged = re.findall(r"WARN.*this node did not run for (\d+) ms", leader.log.read_text())
    # The node cannot count the time for which it had meant to sleep.
    assert max(map(int, logged)) >= 2500
    wait_for("INFO", lambda: leader.info()["raft_longest_pause_ms"] >= 2500)
    leader.wait_healthy()
    assert events(leader, "pause") and events(leader, "peer") == peers


# Will TLS keep working?


@pytest.mark.parametrize("name", ["lease-wait", "lease-wait.tmp"], ids=["read", "write"])
def test_unusable_lease_file_stops_the_start(node, name):
    node.stop()
    node.settings["raft.lease"] = True
    (obstacle := node.data / name).mkdir()
    node.start()
    wait_for("the outcome", lambda: node.process.poll() is not None or node.call("PING"))
    assert node.process.poll() == 1
    assert "lease-wait" in node.log.read_text()
    obstacle.rmdir()
    node.start()
    node.wait_healthy()


def await_days_left(node, ca, days):
    def days_left():
        stats = requests.get(node.url + "/stats", verify=ca, timeout=TIMEOUT_S).json()
        return round((stats.get("certificate_expiry_timestamp_seconds", 0) - time.time()) / DAY_S)

    wait_for(f"an expiry in {days} days", lambda: days_left() == days)


def reissue(ca, name, days):
    """Another certificate with the same subject and key."""
    path = ca.with_name(name)
    run("openssl", "x509", "-in", ca, "-key", key_of(ca), "-days", days, "-out", path)
    return path


def bundle(path, *certificates):
    path.write_text("".join(it.read_text() for it in certificates))
    return path


def serve_tls(node, certificate, ca_file, trusted):
    install(node, certificate, ca_file)
    reload(node)
    node.tls = trusting(trusted)


def test_expired_ca_is_named_until_it_is_renewed(node, tmp_path):
    ca = issue(tmp_path / "corp-root.pem", None, CA, days=-1)
    own, renewed = issue(tmp_path / "kv1.pem", ca, days=824), reissue(ca, "renewed.pem", 3650)
    serve_tls(node, own, ca, renewed)
    probe = lambda: status([node], "--cacert", renewed)
    (problem,) = eventually(probe, "degraded", "certificate_expiring")["problems"]
    assert "CA" in problem["message"] and "expired" in problem["message"]
    await_days_left(node, renewed, -1)
    node.tls = trusting(ca)
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        node.connect()
    install(node, own, renewed)
    eventually(probe, "healthy")
    await_days_left(node, renewed, 824)


@pytest.mark.parametrize("first", ["root", "intermediate"])
def test_expiry_covers_a_chain_with_an_intermediate(node, tmp_path, first):
    days = {"root": 3650, "intermediate": 1825, first: 5}
    root = issue(tmp_path / "corp-root.pem", None, CA, days=days["root"])
    intermediate = issue(tmp_path / "corp-issuing.pem", root, CA, days=days["intermediate"])
    own = issue(tmp_path / "kv1.pem", intermediate, days=824)
    serve_tls(node, bundle(own, own, intermediate), root, root)
    await_days_left(node, root, 5)


@pytest.mark.parametrize("order", [1, -1], ids=["old first", "old last"])
def test_unused_old_cas_are_no_problem(node, tmp_path, order):
    (tmp_path / "old").mkdir()
    ca = issue(tmp_path / "corp-root.pem", None, CA, days=400)
    same_name = issue(tmp_path / "old/corp-root.pem", None, CA, days=-1)
    cas = [same_name, reissue(ca, "same-key.pem", -1), ca][::order]
    own = issue(tmp_path / "kv1.pem", ca, days=824)
    serve_tls(node, own, bundle(tmp_path / "bundle.pem", *cas), ca)
    await_days_left(node, ca, 400)
    assert outline(status([node], "--cacert", ca)) == ["healthy"]


# What do I attach to a bug report?


def test_diagnose_collects_every_node_without_secrets_or_a_quorum(new_cluster, tmp_path):
    cluster = start_with_users(new_cluster(3))
    survivor, *others = cluster.nodes
    key, value, password = "patient:jane.doe", "4111-1111-1111-1111", "rotated-s3cret"
    for node in cluster.nodes:
        node.pipeline(
            ("CONFIG", "SET", "slowlog-log-slower-than", 0),
            ("SET", key, value),
            ("EVAL", f"return redis.call('INCR', '{key}')", 0),
            ("ACL", "SETUSER", "checkout", f">{password}"),
            (password,),
        )

    def collect(target):
        result = cli("-c", survivor.address, *login(survivor), "diagnose", target)
        assert result.returncode == 0, result
        text = result.stdout if target == "-" else target.read_text()
        digest = hashlib.sha256(PASSWORD.encode()).hexdigest()
        assert [it for it in (key, value, "s3cret", digest) if it in text.lower()] == []
        found = json.loads(text)
        assert found.keys() == {"version", "time", "status", "nodes"}
        parts = {it.pop("address"): it for it in found["nodes"]}
        assert parts.keys() == {node.address for node in cluster.nodes}
        return found["status"], parts

    def assert_complete(parts):
        assert parts.keys() == {"report", "cluster", "stats", "history", "info", "slowlog"}
        assert [it for it in parts.values() if isinstance(it, dict) and "error" in it] == []
        assert parts["report"]["settings"] and parts["cluster"]["events"]
        assert "eval" in str(parts["slowlog"]).lower()

    for parts in collect(tmp_path / "incident-4711.json")[1].values():
        assert_complete(parts)
    for node in others:
        node.kill()
    wait_for("the loss of the leader", lambda: survivor.info()["raft_leader_id"] == 0)
    found, parts = collect("-")
    assert found["verdict"] == "unavailable"
    assert_complete(parts[survivor.address])
    assert all(parts[node.address]["report"]["error"] for node in others)
    survivor.kill()
    assert cli("-c", survivor.address, "diagnose", "-").returncode == 1


def test_diagnose_never_overwrites_a_file(nodes, tmp_path):
    (path := tmp_path / "incident-4711.json").write_text("yesterday's report")
    result = cli("-c", nodes[0].address, *login(nodes[0]), "diagnose", path)
    assert result.returncode != 0 and "exists" in result.stderr
    assert path.read_text() == "yesterday's report"


def test_diagnose_keeps_the_parts_that_the_user_may_read(nodes):
    result = cli("-c", nodes[0].address, "--user", VIEWER[0], "-a", VIEWER[1], "diagnose", "-")
    assert result.returncode == 0, result
    for parts in json.loads(result.stdout)["nodes"]:
        assert parts["report"]["settings"] and "NOPERM" in parts["slowlog"]["error"]


@pytest.mark.parametrize(
    ("command", "code"),
    [(("EVAL", ENDLESS, 0), "script_running"), (("CLIENT", "PAUSE", 600_000), "clients_paused")],
    ids=["script", "pause"],
)
def test_diagnose_works_while_no_write_completes(nodes, command, code):
    leader = nodes[LEADER]
    leader.connect().sendall(encode(command))
    poll(code, lambda: findings(status([leader], *login(leader)), code))
    found = json.loads(cli("-c", leader.address, *login(leader), "diagnose", "-").stdout)
    assert findings(found["status"], code)
    assert all(parts["cluster"]["events"] for parts in found["nodes"])


# No message names a cause that was not checked.


def assert_blames_no_flag(found):
    assert found["verdict"] != "healthy"
    assert not re.search("login|TLS", str(found["problems"] + found["not_checked"])), found


@pytest.mark.parametrize("has_password", [False, True], ids=["open", "password"])
def test_node_that_dies_during_status_is_not_a_login_problem(new_cluster, has_password):
    cluster = start_with_users(new_cluster(3)) if has_password else new_cluster(3).start()
    leader, follower, _ = cluster.leader_first()
    # The first victim is a discovered member, and the second is the only address given.
    for victim in (follower, leader):
        with ThreadPoolExecutor() as pool, paused([victim]):
            found = pool.submit(status, [leader], "--timeout", 20, *login(leader))
            wait_for("the request", lambda victim=victim: has_unread_request(victim))
            victim.kill()
        assert_blames_no_flag(found.result())


@pytest.mark.parametrize("reply", [b"", b'$900\r\n{"id":1,'], ids=["none", "partial"])
def test_connection_that_closes_after_the_request_is_not_a_login_problem(new_cluster, reply):
    (node,) = new_cluster(1).nodes
    with ThreadPoolExecutor() as pool, socket.create_server((HOST, node.port)) as listener:
        listener.settimeout(TIMEOUT_S)
        found = pool.submit(status, [node], "--timeout", 20)
        with listener.accept()[0] as connection:
            listener.close()
            connection.recv(4096)
            connection.sendall(reply)
    assert_blames_no_flag(found.result())


def test_wrong_password_gets_advice_on_the_login(nodes):
    (finding,) = status(nodes[:1], "-a", "last-years-password")["not_checked"]
    assert "login" in finding["action"]

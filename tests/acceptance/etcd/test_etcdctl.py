"""etcd's own command-line client, with its default settings apart from longer timeouts and TTLs."""

import signal
import subprocess
import sys

import pytest
import requests
from etcd_calls import EVERYTHING, EtcdError
from etcd_servers import (
    etcdctl,
    etcdctl_command,
    etcdctl_json,
    hung_node,
    leader_kill,
    leader_of,
    rolling_restart,
)
from grpc import StatusCode
from harness import TIMEOUT_S, wait_for


class Running:
    """An etcdctl that keeps running."""

    def __init__(self, cleanup, output, nodes, *arguments):
        self.output = output
        with output.open("wb") as file:
            self.process = subprocess.Popen(etcdctl_command(nodes, *arguments), stdout=file)
        cleanup.callback(self.process.wait)
        cleanup.callback(self.process.kill)

    def lines(self):
        assert self.process.poll() is None, "etcdctl has exited"
        return self.output.read_text().splitlines()

    def wait_for_line(self, line):
        wait_for(f"{line!r} from etcdctl", lambda: line in self.lines())

    def interrupt(self):
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait(TIMEOUT_S) == 0


@pytest.fixture
def launch(cleanup, tmp_path):
    def start(nodes, *arguments):
        output = tmp_path / f"etcdctl-{len(list(tmp_path.glob('etcdctl-*')))}"
        return Running(cleanup, output, nodes, *arguments)

    return start


def test_keys_and_transactions(trio):
    assert etcdctl(trio, "put", "app/a", "1") == "OK\n"
    revision = etcdctl_json(trio, "put", "app/b", "2")["header"]["revision"]
    assert etcdctl(trio, "put", "app/a", "3", "--prev-kv") == "OK\napp/a\n1\n"
    assert etcdctl(trio, "get", "--prefix", "app/") == "app/a\n3\napp/b\n2\n"
    assert etcdctl(trio, "get", "app/a", "--rev", revision, "--print-value-only") == "1\n"
    by_value = ["--sort-by=VALUE", "--order=ASCEND", "--keys-only"]
    assert etcdctl(trio, "get", "--prefix", "app/", *by_value).split() == ["app/b", "app/a"]

    script = 'value("app/a") = "3"\n\nput app/a 4\n\nget app/a\n\n'
    assert etcdctl(trio, "txn", stdin=script).split() == ["SUCCESS", "OK"]
    assert etcdctl(trio, "txn", stdin=script).split() == ["FAILURE", "app/a", "4"]
    assert etcdctl(trio, "del", "--prefix", "app/") == "2\n"
    assert etcdctl(trio, "compaction", revision + 1) == f"compacted revision {revision + 1}\n"
    # After the read, this node has applied the compaction.
    for command in ("get", "watch"):
        assert "compacted" in etcdctl(trio[1:2], command, "app/a", "--rev", revision, fails=True)


def test_leases(trio):
    lease = etcdctl(trio, "lease", "grant", 600).split()[1]
    etcdctl(trio, "put", "leased", "1", "--lease", lease)
    assert "attached keys([leased])" in etcdctl(trio, "lease", "timetolive", lease, "--keys")
    assert "keepalived with TTL(600)" in etcdctl(trio, "lease", "keep-alive", "--once", lease)
    assert lease in etcdctl(trio, "lease", "list").split()
    etcdctl(trio, "lease", "revoke", lease)
    assert etcdctl(trio, "get", "leased") == ""
    assert "already expired" in etcdctl(trio, "lease", "timetolive", lease)
    assert "requested lease not found" in etcdctl(trio, "lease", "revoke", lease, fails=True)


def test_members_and_their_health(trio):
    members = etcdctl_json(trio, "member", "list")["members"]
    ids = {url: member["ID"] for member in members for url in member["clientURLs"]}
    assert ids.keys() == {node.url for node in trio} and len(set(ids.values())) == 3
    # A member without a name is shown as one that has not started.
    assert all(member["name"] for member in members)

    answers = etcdctl_json(trio[:1], "endpoint", "status", "--cluster")
    statuses = {it["Endpoint"]: it["Status"] for it in answers}
    assert {url: it["header"]["member_id"] for url, it in statuses.items()} == ids
    assert {it["leader"] for it in statuses.values()} == {ids[leader_of(trio).url]}
    assert len({it["header"]["cluster_id"] for it in statuses.values()}) == 1
    (version,) = {it["version"] for it in statuses.values()}
    # Kubernetes asks only these versions for progress.
    assert tuple(map(int, version.split("."))) >= (3, 5, 13)
    versions = requests.get(f"{trio[0].url}/version", timeout=TIMEOUT_S).json()
    assert versions["etcdserver"] == version and versions["etcdcluster"].endswith(".0")

    etcdctl(trio[:1], "endpoint", "health", "--cluster")
    assert etcdctl(trio, "alarm", "list") == etcdctl(trio, "alarm", "disarm") == ""
    assert etcdctl(trio, "defrag").count("Finished defragmenting") == 3


@pytest.mark.parametrize(
    "authority",
    ["http://10.0.0.1:2379", "#initially=[10.0.0.1:2379;10.0.0.2:2379]", "/run/etcd.sock", "a b" * 100],
    ids=["client-3.4", "client-3.5.0", "socket", "long"],
)
def test_the_authority_of_a_call_is_ignored(trio, connect, authority):
    client = connect(trio[0], options={"grpc.default_authority": authority})
    # The other headers push the authority out of the client's compression table several times.
    for number in range(100):
        client.metadata["user-note"] = f"{number:0200}"
        client.Put(key=b"authority", value=b"%d" % number)
        assert client.get(b"authority") == b"%d" % number


def test_other_calls_name_our_own_command(trio, connect, tmp_path):
    node = trio[0]
    for arguments, own in (
        (["snapshot", "save", tmp_path / "snapshot.db"], "rkv-cli"),
        (["user", "add", "app:password"], "ACL SETUSER"),
        (["role", "add", "app"], "ACL SETUSER"),
        (["member", "add", "new", f"--peer-urls=http://{node.peer_address}"], "RAFT ADD"),
        (["member", "remove", trio[1].id], "RAFT REMOVE"),
        (["endpoint", "hashkv"], "RAFT COMPARE"),
    ):
        assert own in etcdctl([node], *arguments, fails=True), arguments
    assert not (tmp_path / "snapshot.db").exists() and node.voters() == {1, 2, 3}
    for name in ("MoveLeader", "MemberPromote", "MemberUpdate", "AuthEnable", "UserList", "Downgrade"):
        with pytest.raises(EtcdError) as caught:
            connect(node).call(name)
        assert caught.value.args[0] == StatusCode.UNIMPLEMENTED, name


def test_a_command_runs_under_a_lock(trio):
    program = "import os; print(os.environ['ETCD_LOCK_KEY'])"
    assert etcdctl(trio, "lock", "job", "--", sys.executable, "-c", program).startswith("job/")
    assert etcdctl(trio, "get", "--prefix", "job/") == ""


@pytest.mark.slow
def test_lock_elect_and_watch_outlast_the_faults(new_store, launch, connect):
    store = new_store(3)
    nodes = store.nodes
    holder, leader = launch(nodes, "lock", "--ttl=60", "lock"), launch(nodes, "elect", "vote", "one")
    wait_for("the lock", holder.lines)
    leader.wait_for_line("one")
    waiter, rival = launch(nodes, "lock", "--ttl=60", "lock"), launch(nodes, "elect", "vote", "two")
    observer = launch(nodes, "elect", "--listen", "vote")
    watcher = launch(nodes, "watch", "--rev=1", "count")
    with connect(nodes[0]) as client:
        wait_for("the waiters", lambda: len(client.keys(b"lock/") + client.keys(b"vote/")) == 4)
    observer.wait_for_line("one")

    def count():
        with connect(leader_of(nodes)) as client:
            try:
                return client.Put(key=b"count", value=b"%d" % client.revision())
            except EtcdError as error:
                assert error.args[0] == StatusCode.UNAVAILABLE

    for fault in (leader_kill, hung_node, rolling_restart):
        fault(store, lambda: None)
        revision = wait_for("a write", count).header.revision
        assert waiter.lines() == rival.lines() == []

    with connect(nodes[0]) as client:
        events = client.watch(key=b"count", start_revision=1).events_until(revision)
    expected = [line for event in events for line in ("PUT", "count", event.kv.value.decode())]
    wait_for("all events", lambda: watcher.lines() == expected)
    holder.interrupt()
    wait_for("the lock to pass on", waiter.lines)
    leader.interrupt()
    rival.wait_for_line("two")
    observer.wait_for_line("two")


def test_a_cut_over_with_make_mirror(new_etcd, server, launch, connect):
    """make-mirror drops leases, so their keys must end in etcd while the mirror still runs."""
    source = new_etcd(1).nodes
    old, new = connect(source[0]), connect(server)

    def data(client):
        return {kv.key: kv.value for kv in client.Range(**EVERYTHING).kvs}

    def wait_for_mirror(mark):
        etcdctl(source, "put", "cut-over", mark)
        wait_for("the mirror", lambda: new.get(b"cut-over") == mark.encode())

    old.put_all([b"config/%d" % number for number in range(1100)], b"\0\xff")
    lock = old.Lock(name=b"lock", lease=old.lease()).key
    mirror = launch(source, "make-mirror", server.url)
    wait_for("the first copy", lambda: data(new) == data(old))
    old.put_all([b"config/1", b"config/new"], b"changed")
    old.DeleteRange(key=b"config/2", range_end=b"config/21")
    old.Put(key=b"service/web-1", lease=old.lease())
    wait_for_mirror("following")
    assert new.Range(key=lock).kvs[0].lease == 0, "this copy would never expire"

    # The operator stops the clients, revokes their leases, and waits for the mirror.
    for lease in etcdctl(source, "lease", "list").splitlines()[1:]:
        etcdctl(source, "lease", "revoke", lease)
    wait_for_mirror("done")
    mirror.process.kill()

    assert data(new) == data(old) and new.keys(b"lock/") == new.keys(b"service/") == []
    new.Lock(name=b"lock", lease=new.lease())

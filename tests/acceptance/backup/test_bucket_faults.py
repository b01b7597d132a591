"""One failure of a bucket stops only what depends on it, and stores are reached as by the AWS CLI."""

import os
import queue
import socket
import ssl
import threading
import time
from contextlib import suppress
from urllib.parse import urlsplit

import pytest
from backups import counting, metric
from harness import HOST, TIMEOUT_S, wait_for
from object_store import BUCKET, Proxy, error
from security import issue, key_of
from test_object_storage import FAST, fill_randomly, node, remote, store  # noqa: F401
from transfer import assert_equal, cli, slowly
from verdicts import eventually, stable_notes, status

# ruff: noqa: F811
pytestmark = pytest.mark.slow

ROTATING = [*FAST, "--snapshot-every", "500ms", "--keep", "1s"]
PERMISSIONS = {
    "ListBucket": lambda it: "list-type" in it.path,
    "GetObject": lambda it: it.command in ("GET", "HEAD") and "list-type" not in it.path,
    "DeleteObject": lambda it: it.command == "DELETE" and "uploadId" not in it.path,
    "AbortMultipartUpload": lambda it: it.command == "DELETE" and "uploadId" in it.path,
}


def refuse(remote, matches, code="AccessDenied"):
    forward = remote.proxy.forward
    remote.proxy.filter = lambda it: error(403, code) if matches(it) else forward(it)


def more_snapshots(remote, count):
    for _ in range(count):
        remote.tool.expect("saved", count=remote.tool.output.count("saved") + 1)


def wait_for_audit(remote):
    def listings():
        return sum("list-type" in path for _, path, *_ in remote.proxy.requests)

    before = listings()
    wait_for("a whole audit", lambda: listings() >= before + 2)


@pytest.mark.parametrize("permission", PERMISSIONS)
def test_log_and_snapshots_continue_without_a_permission(remote, node, permission):
    remote.start(node, *ROTATING)
    (first,) = remote.keys(".rkv")[:1]
    refuse(remote, PERMISSIONS[permission])
    with counting(node):
        more_snapshots(remote, 6)
        if permission == "DeleteObject":
            remote.tool.expect("cannot delete the files")
        elif permission != "ListBucket":
            remote.wait_deleted(first)
        remote.proxy.filter = remote.proxy.forward
        remote.wait_deleted(first)
    remote.stop(node)
    assert "GAP" not in remote.tool.output
    assert_equal(node, remote.restore())


@pytest.mark.parametrize("permission", ["GetObject", "DeleteObject"])
def test_backup_restarts_and_repairs_a_gap_without_a_permission(remote, node, permission):
    fill_randomly(node, 9)
    remote.start(node, *FAST, "--snapshot-every", "500ms")
    with counting(node):
        more_snapshots(remote, 1)
    remote.stop(node)
    node.call("RAFT", "BACKEDUP", 0)
    refuse(remote, PERMISSIONS[permission])
    remote.launch(node, *FAST, "--keep", "1ms")
    remote.tool.wait_until("the age", slowly(lambda: metric(node, "age_seconds")))
    saved = remote.tool.output.count("saved")
    remote.store.client("delete", remote.prefix, "--include=*.rkv")
    remote.tool.expect("saved", count=saved + 1)
    remote.proxy.filter = remote.proxy.forward
    remote.stop(node)
    assert_equal(node, remote.restore())


@pytest.mark.parametrize("store", ["rclone"], indirect=True)
def test_key_that_may_only_write_keeps_working_and_gets_a_note(remote, node):
    def notes():
        return [it["code"] for it in stable_notes(eventually(lambda: status([node]), "healthy"))]

    refuse(remote, PERMISSIONS["GetObject"])
    remote.start(node, *FAST)
    remote.tool.expect("cannot read anything back")
    wait_for("the note", slowly(lambda: notes() == ["backup_unread"]))
    uploaded = remote.keys()
    node.call("INCR", "orders")
    remote.tool.wait_until("another upload", slowly(lambda: remote.keys() != uploaded))
    remote.proxy.filter = remote.proxy.forward
    wait_for("the note to clear", slowly(lambda: notes() == []))
    remote.stop(node)
    assert remote.tool.output.count("cannot read anything back") == 1
    assert_equal(node, remote.restore())


class HeldUpload:
    """Starts a backup of an idle cluster, and holds the first snapshot that replaces another."""

    def __init__(self, remote, node, may_read):
        self.remote, self.may_read, self.names = remote, may_read, []
        self.request, self.replies, self.is_refusing = None, queue.Queue(), False
        remote.proxy.filter = self.filter
        remote.start(node, *FAST, "--snapshot-every", "500ms")
        wait_for("a snapshot under the same name", lambda: self.request)
        wait_for_audit(remote)

    def filter(self, request):
        name = urlsplit(request.path).path.split("/")[-1]
        if request.command == "PUT" and name.endswith(".rkv"):
            if self.is_refusing:
                return error(403, "AccessDenied")
            if name in self.names and not self.request:
                self.request = request
                return self.replies.get(timeout=TIMEOUT_S)
            self.names.append(name)
        elif PERMISSIONS["GetObject"](request) and not self.may_read:
            return error(403, "AccessDenied")
        return self.remote.proxy.forward(request)

    def confirm(self):
        saved = self.remote.tool.output.count("saved")
        self.replies.put(self.remote.proxy.forward(self.request))
        self.remote.tool.expect("saved", count=saved + 1)


@pytest.mark.parametrize("store", ["rclone"], indirect=True)
@pytest.mark.parametrize("may_read", [True, False])
@pytest.mark.parametrize("listed", ["whole", "part", "part in a late listing"])
def test_snapshot_that_is_listed_during_its_upload_is_no_gap(remote, node, may_read, listed):
    """Some stores, such as rclone's, list an object while they are still writing it."""
    upload, listings = HeldUpload(remote, node, may_read), queue.Queue()
    if listed == "whole":
        # A listing may give the time of a file in whole seconds.
        time.sleep(1.1)
        remote.proxy.forward(upload.request)
    else:
        remote.add_files(upload.names[-1:])
    wait_for_audit(remote)
    is_confirmed = threading.Event()

    def delay_listing(request):
        reply = upload.filter(request)
        if PERMISSIONS["ListBucket"](request):
            listings.put(reply)
            is_confirmed.wait(TIMEOUT_S)
        return reply

    if listed == "part in a late listing":
        remote.proxy.filter = delay_listing
        listings.get(timeout=TIMEOUT_S)
    upload.confirm()
    is_confirmed.set()
    wait_for_audit(remote)
    remote.proxy.filter = remote.proxy.forward
    remote.stop(node)
    for text in ("GAP", "DAMAGED", "cannot be verified"):
        assert text not in remote.tool.output
    assert_equal(node, remote.restore())


@pytest.mark.parametrize("store", ["rclone"], indirect=True)
@pytest.mark.parametrize("may_read", [True, False])
def test_snapshot_that_is_overwritten_during_a_failed_upload_is_a_gap(remote, node, may_read):
    upload = HeldUpload(remote, node, may_read)
    assert "GAP" not in remote.tool.output
    remote.add_files(upload.names)
    wait_for_audit(remote)
    upload.is_refusing = True
    upload.replies.put(error(403, "AccessDenied"))
    remote.tool.expect("DAMAGED" if may_read else "cannot be verified")
    remote.tool.expect("GAP")
    remote.proxy.filter = remote.proxy.forward
    more_snapshots(remote, 1)
    remote.stop(node)
    assert_equal(node, remote.restore())


def test_archived_objects_cost_only_their_own_period(remote, node):
    remote.start(node, *FAST, "--snapshot-every", "500ms")
    with counting(node):
        more_snapshots(remote, 3)
    remote.stop(node)
    snapshots = [key.split("/")[1] for key in remote.keys(".rkv")]
    start = remote.describe()["restorable"][0]["from"]
    archived = snapshots[:-1]
    refuse(
        remote,
        lambda it: it.command == "GET" and any(name in it.path for name in archived),
        "InvalidObjectState",
    )
    lineage = remote.describe()
    assert len(lineage["archived"]) == len(archived) and not lineage["damaged"]
    assert not lineage["ends_in_gap"] and lineage["restorable"][0]["from"] > start
    assert "restore the object" in remote.refusal("--until", start)
    assert_equal(node, remote.restore())
    archived.append(snapshots[-1])
    node.call("INCR", "orders")
    remote.start(node, *FAST, "--keep", "1ms")
    wait_for("retention", slowly(lambda: len(remote.keys(".rkv")) == 1))
    remote.stop(node)
    assert_equal(node, remote.restore())


def test_snapshot_that_is_listed_but_not_found_is_replaced(remote, node):
    remote.start(node, *FAST)
    remote.stop(node)
    name, forward = remote.keys(".rkv")[0].split("/")[1], remote.proxy.forward
    remote.proxy.filter = lambda it: error(404, "NoSuchKey") if name in it.path else forward(it)
    remote.start(node, *FAST)
    remote.stop(node)
    assert "DAMAGED" in remote.tool.output and len(remote.keys(".rkv")) == 2


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_log_is_uploaded_at_once_when_the_cluster_disappears(remote, new_cluster, end):
    cluster = new_cluster(3).start()
    remote.start(cluster.nodes[0], "--seal-every", "1h")
    cluster.nodes[0].fill(100)
    revision = cluster.nodes[0].call("SET", "last", "the last write", "REV")
    remote.wait_spooled(b"the last write")
    for member in cluster.nodes:
        getattr(member, end)()
    remote.wait_uploaded(revision)
    assert remote.restore().call("DBSIZE") == 101


def test_requests_do_not_grow_with_the_number_of_files(remote, node):
    """With the defaults, a month has 43,200 uploads and as many deletions."""

    def count(text):
        return sum(text in f"{method} {path}" for method, path, *_ in remote.proxy.requests)

    def check(page_seconds):
        def delay_listings(request):
            time.sleep(page_seconds if "list-type" in request.path else 0)
            return remote.proxy.forward(request)

        remote.proxy.filter = delay_listings
        remote.proxy.requests.clear()
        wait_for("a listing of two pages", lambda: count("continuation-token"))
        started = time.monotonic()
        remote.proxy.requests.clear()
        with counting(node):
            time.sleep(5)
            wait_for("uploads and a listing", lambda: count("PUT ") > 10 and count("list-type"))
        gets, pages = count("GET "), count("list-type")
        # A page for every five periods of --seal-every is 8,640 in a month.
        assert pages <= (time.monotonic() - started) / 0.5 + 2
        # A listing of two pages can meet one file whose upload has not returned, and reads that.
        assert gets - pages <= pages / 2 + 1

    remote.start(node, *FAST)
    remote.add_files(f"log-{2**40 + number:020}.tmp" for number in range(1, 1101))
    check(page_seconds=0)
    check(page_seconds=0.5)


def test_spool_without_files_can_serve_another_destination(remote, node):
    flags = ["--spool", "spool"]
    assert "NoSuchBucket" in cli(node, "backup", "s3://mistyped/raftkv", *flags, code=1)
    remote.start(node, *FAST, *flags)
    remote.stop(node)
    remote.path += "2"
    remote.start(node, *FAST, *flags)
    refuse(remote, lambda it: it.command == "PUT")
    node.call("SET", "cart", 1)
    remote.tool.expect("cannot upload")
    remote.tool.kill()
    assert "has files for it" in cli(node, "backup", remote.path + "3", *flags, code=1)


CERTIFICATES = {
    "a CA": ("basicConstraints=critical,CA:true", HOST, 30, None),
    "no CA": ("basicConstraints=critical,CA:false", HOST, 30, None),
    "another name": ("basicConstraints=critical,CA:true", "127.0.0.9", 30, "not valid for name"),
    "expired": ("basicConstraints=critical,CA:true", HOST, 0, "expired"),
}


@pytest.mark.parametrize("kind", CERTIFICATES)
def test_self_signed_certificate_can_be_its_own_ca(remote, node, monkeypatch, kind):
    constraints, address, days, problem = CERTIFICATES[kind]
    extensions = f"{constraints}\nsubjectAltName=IP:{address}"
    own = issue(remote.owner.root / "minio.pem", None, extensions, days=days)
    (remote.owner.root / "other").mkdir()
    other = issue(remote.owner.root / "other/minio.pem", None, extensions)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own, key_of(own))
    monkeypatch.setenv("AWS_ENDPOINT_URL", Proxy(remote.owner, remote.store, context).url)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(other))
    assert "AWS_CA_BUNDLE" in cli(node, "snapshot", "save", remote.path, code=1)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(own))
    time.sleep(0 if days else 2)
    output = cli(node, "snapshot", "save", remote.path, code=1 if problem else 0)
    assert problem in output if problem else "intact" in remote.inspect()


class Tunnel:
    """An HTTP proxy that connects every client to the test's store, whatever host it names."""

    def __init__(self, remote):
        self.port, self.hosts = remote.proxy.server_port, []
        listener = remote.owner.enter_context(socket.create_server((HOST, 0)))
        self.url = f"http://{HOST}:{listener.getsockname()[1]}"
        threading.Thread(target=self.accept, args=[listener], daemon=True).start()

    def accept(self, listener):
        with suppress(OSError):
            while True:
                near, head = listener.accept()[0], b""
                while not head.endswith(b"\r\n\r\n") and (byte := near.recv(1)):
                    head += byte
                method, target, _ = head.decode().split(maxsplit=2)
                far = socket.create_connection((HOST, self.port))
                if method == "CONNECT":
                    self.hosts.append(target)
                    near.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                else:
                    self.hosts.append(f"{urlsplit(target).hostname}:{urlsplit(target).port or 80}")
                    far.sendall(head)
                for pair in ((near, far), (far, near)):
                    threading.Thread(target=self.copy, args=pair, daemon=True).start()

    @staticmethod
    def copy(source, target):
        with suppress(OSError), source:
            while data := source.recv(65536):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)


@pytest.mark.parametrize(
    ("variables", "is_used"),
    [("HTTPS_PROXY", False), ("HTTP_PROXY", True), ("http_proxy NO_PROXY", False)],
)
def test_http_endpoint_uses_only_the_proxy_for_http(remote, node, monkeypatch, variables, is_used):
    tunnel = Tunnel(remote)
    for name in variables.split():
        monkeypatch.setenv(name, HOST if name == "NO_PROXY" else tunnel.url)
    cli(node, "snapshot", "save", remote.path)
    assert bool(tunnel.hosts) == is_used


@pytest.mark.parametrize("source", ["profile", "refusal"])
def test_store_that_needs_the_bucket_in_the_host_name(remote, node, monkeypatch, source):
    """The test's stores take only paths, so this one is a mock."""
    objects = {}

    def answer(request):
        if request.headers["host"] != f"{BUCKET}.store.test":
            return error(403, "SecondLevelDomainForbidden" if source == "refusal" else "Denied")
        path = urlsplit(request.path).path
        if "list-type" in request.path:
            return 200, {}, b"<Result><IsTruncated>false</IsTruncated></Result>"
        if request.command == "PUT":
            objects[path] = request.body
            return 200, {}, b""
        return (200, {}, objects[path]) if path in objects else (404, {}, b"")

    remote.proxy.filter, remote.path = answer, f"s3://{BUCKET}/monday.rkv"
    monkeypatch.setenv("HTTP_PROXY", Tunnel(remote).url)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://store.test")
    if source == "profile":
        (folder := remote.owner.root / ".aws").mkdir()
        (folder / "config").write_text("[default]\ns3 =\n    addressing_style = virtual\n")
    cli(node, "snapshot", "save", remote.path)
    assert list(objects) == ["/monday.rkv"] and "intact" in remote.inspect()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("flags", [["--spool", "spool"], []])
def test_root_uses_a_spool_in_the_directory_of_another_user(remote, node, flags):
    os.chown(remote.owner.root, 990, 985)
    remote.start(node, *FAST, *flags)
    remote.stop(node)
    (spool,) = remote.owner.root.glob("*spool*")
    # The default spool is private to the user who runs the backup.
    assert {it.stat().st_uid for it in [spool, *spool.rglob("*")]} == {990 if flags else 0}

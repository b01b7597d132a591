"""kube-apiserver and kube-controller-manager, without a scheduler or kubelets, logged in by certificate.

KUBE_APISERVER is the path of kube-apiserver, and kube-controller-manager lies beside it.
"""

import itertools
import json
import os
import re
import secrets
import threading
from contextlib import suppress
from pathlib import Path

import pytest
import requests
from etcd_applications import start_program, start_secure_store
from etcd_servers import FAULTS, endpoints
from harness import HOST, TIMEOUT_S, wait_for
from security import issue, key_of, run
from transfer import slowly

NAMESPACE = "/api/v1/namespaces/shop"
CONFIG_MAPS, PODS, EVENTS = (f"{NAMESPACE}/{kind}" for kind in ("configmaps", "pods", "events"))
DEPLOYMENTS = "/apis/apps/v1/namespaces/shop/deployments"
CONFLICT, GONE = 409, 410
# A request that reaches a hung node gets no reply until gRPC's keepalive fails, after 40 s.
ATTEMPT_S = 5
PAGE = 7


def names(objects):
    return [it["metadata"]["name"] for it in objects]


def version(resource):
    return resource["metadata"]["resourceVersion"]


class ControlPlane:
    def __init__(self, cleanup, store, *flags):
        self.cleanup, self.store, self.root = cleanup, store, store.root
        port, token = store.reserve_port(), secrets.token_hex()
        self.url = f"https://{HOST}:{port}"
        certificate = issue(self.root / "apiserver.pem", None, f"subjectAltName=IP:{HOST}")
        self.options = {"verify": certificate, "headers": {"Authorization": f"Bearer {token}"}}
        (self.root / "tokens").write_text(f"{token},admin,1,system:masters\n")
        self.accounts_key = self.root / "accounts.key"
        run("openssl", "genrsa", "-out", self.accounts_key, 2048)
        kubeconfig = {
            "clusters": [
                {"name": "test", "cluster": {"server": self.url, "certificate-authority": str(certificate)}}
            ],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.root / "kubeconfig").write_text(json.dumps(kubeconfig))
        self.flags = [
            f"--etcd-servers={endpoints(store.nodes)}",
            f"--bind-address={HOST}",
            f"--advertise-address={HOST}",
            f"--secure-port={port}",
            # The reconciler refuses to publish a loopback address.
            "--endpoint-reconciler-type=none",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key_of(certificate)}",
            f"--token-auth-file={self.root / 'tokens'}",
            "--service-account-issuer=test",
            f"--service-account-key-file={self.accounts_key}",
            f"--service-account-signing-key-file={self.accounts_key}",
            *flags,
        ]
        if store.nodes[0].tls:
            files = {"cafile": "ca.pem", "certfile": "kube.pem", "keyfile": "kube.key"}
            self.flags += [f"--etcd-{flag}={self.root / name}" for flag, name in files.items()]
        self.manager = None
        self.manager_restarts = 0

    def start_api_server(self, *flags):
        log = self.root / "apiserver.log"
        self.api_server = start_program(self.cleanup, log, [os.environ["KUBE_APISERVER"], *self.flags, *flags])

        def is_ready():
            assert self.api_server.poll() is None, log.read_text()[-800:]
            return self.request("GET", "/readyz").ok

        # It uses several seconds of CPU time before it is ready.
        wait_for("the API server", slowly(is_ready), 3 * TIMEOUT_S)

    def keep_manager_running(self):
        """The manager exits if it cannot renew its Lease for 10 s. A kubelet would then restart it."""
        log = self.root / "manager.log"
        if self.manager:
            if self.manager.poll() is None:
                return
            self.manager_restarts += 1
            assert log.read_text().count("leaderelection lost") >= self.manager_restarts, log.read_text()[-800:]
        command = [
            Path(os.environ["KUBE_APISERVER"]).with_name("kube-controller-manager"),
            f"--kubeconfig={self.root / 'kubeconfig'}",
            f"--service-account-private-key-file={self.accounts_key}",
            # It would otherwise listen on all addresses, and create a folder in /usr.
            "--secure-port=0",
            f"--flex-volume-plugin-dir={self.root / 'plugins'}",
        ]
        self.manager = start_program(self.cleanup, log, command)

    def request(self, method, path, body=None, **query):
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        options = self.options | {"headers": self.options["headers"] | headers}
        return requests.request(method, self.url + path, params=query, json=body, timeout=ATTEMPT_S, **options)

    def call(self, method, path, body=None, also=(), **query):
        """Repeat a request until it succeeds or has a status in `also`. Return the reply's body."""

        def attempt():
            reply = self.request(method, path, body, **query)
            if reply.ok or reply.status_code in also:
                return reply.json()
            assert reply.status_code in (429, 500, 503, 504), reply.text
            raise ConnectionError(reply.text)

        return wait_for(f"{method} {path}", attempt)

    def create(self, path, name, **fields):
        # A conflict means that an earlier attempt has succeeded.
        self.call("POST", path, {"metadata": {"name": name}, **fields}, also=[CONFLICT])

    def pages(self, path, **query):
        """Yield the pages of one list. Each is requested only when the caller asks for it."""
        while True:
            page = self.call("GET", path, limit=PAGE, **query)
            yield page
            if not page["metadata"].get("continue"):
                return
            query = {"continue": page["metadata"]["continue"]}

    def events(self, path, since):
        """Yield the events of one watch request."""
        query = {"watch": "true", "resourceVersion": since}
        with requests.get(self.url + path, query, stream=True, timeout=TIMEOUT_S, **self.options) as reply:
            reply.raise_for_status()
            yield from map(json.loads, reply.iter_lines(chunk_size=None))

    def wait_for_controllers(self, what, probe):
        # A restarted manager first waits for its predecessor's Lease to expire.
        wait_for(what, slowly(lambda: self.keep_manager_running() or probe()), 3 * TIMEOUT_S)

    def wait_for_pods(self, count):
        self.wait_for_controllers(f"{count} pods", lambda: len(self.call("GET", PODS)["items"]) == count)


class Watcher(threading.Thread):
    """Records the events of the ConfigMaps `step-*`, and resumes its watch as an informer does."""

    def __init__(self, plane):
        super().__init__(daemon=True)
        self.plane, self.since = plane, version(plane.call("GET", CONFIG_MAPS))
        self.seen, self.lists = [], 0
        self.stopped = threading.Event()
        plane.cleanup.callback(self.stopped.set)
        self.start()

    def run(self):
        while not self.stopped.wait(0.1):
            with suppress(requests.RequestException):
                for event in self.plane.events(CONFIG_MAPS, self.since):
                    self.record(event["type"], event["object"])

    def record(self, kind, resource):
        if kind != "ERROR":
            self.since = version(resource)
            self.seen += [(kind, name) for name in names([resource]) if name.startswith("step-")]
        elif resource["code"] == GONE:
            # The watch cache forgets its events if a node has ended its watch for lack of a leader.
            self.lists += 1
            current = self.plane.call("GET", CONFIG_MAPS)
            self.since = version(current)
            self.seen = [("ADDED", name) for name in names(current["items"]) if name.startswith("step-")]


def deploy(plane):
    plane.create("/api/v1/namespaces", "shop")
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
    plane.create(DEPLOYMENTS, "web", spec={"selector": {"matchLabels": labels}, "template": template})
    plane.wait_for_pods(1)


def check_faults(plane, has_cache):
    watcher, steps = Watcher(plane), []

    def progress():
        steps.append(f"step-{len(steps):02}")
        plane.create(CONFIG_MAPS, steps[-1])
        # The list is consistent, so the watch cache must first learn the store's revision.
        assert steps[-1] in names(plane.call("GET", CONFIG_MAPS)["items"])
        replicas = 1 + len(steps)
        plane.call("PATCH", f"{DEPLOYMENTS}/web", {"spec": {"replicas": replicas}})
        plane.wait_for_pods(replicas)
        wait_for("the watcher", lambda: len(watcher.seen) >= len(steps))
        assert watcher.seen == [("ADDED", step) for step in steps]

    for fault in FAULTS:
        fault(plane.store, progress)
    watcher.stopped.set()
    assert watcher.lists == 0 or has_cache


def check_paged_list(plane):
    """All pages show the moment of the first one. Return that page."""
    for number in range(3 * PAGE):
        plane.create(CONFIG_MAPS, f"page-{number:02}", data={"state": "old"})
    before = plane.call("GET", CONFIG_MAPS)["items"]
    pages = plane.pages(CONFIG_MAPS)
    first = next(pages)
    assert first["metadata"]["remainingItemCount"] == len(before) - PAGE

    plane.call("PATCH", f"{CONFIG_MAPS}/page-10", {"data": {"state": "new"}})
    plane.call("DELETE", f"{CONFIG_MAPS}/page-11", also=[404])
    plane.create(CONFIG_MAPS, "page-99")
    assert [it for page in (first, *pages) for it in page["items"]] == before
    exact = plane.call("GET", CONFIG_MAPS, resourceVersion=version(first), resourceVersionMatch="Exact")
    assert exact["items"] == before

    changes = itertools.islice(plane.events(CONFIG_MAPS, version(first)), 3)
    assert [(it["type"], *names([it["object"]]), it["object"].get("data")) for it in changes] == [
        ("MODIFIED", "page-10", {"state": "new"}),
        ("DELETED", "page-11", {"state": "old"}),
        ("ADDED", "page-99", None),
    ]
    stale = next(it for it in before if names([it]) == ["page-10"])
    assert plane.call("PUT", f"{CONFIG_MAPS}/page-10", stale, also=[CONFLICT])["reason"] == "Conflict"
    return first


def check_cache_serves_consistent_lists(plane):
    """The API server does that only if it trusts the store's version to answer requests for progress."""
    metrics = wait_for("the metrics", lambda: plane.request("GET", "/metrics").text)
    served = r'apiserver_watch_cache_consistent_read_total\{fallback="false".*"configmaps",success="true"\}'
    assert re.search(served, metrics)


def check_garbage_collection(plane):
    plane.call("DELETE", f"{DEPLOYMENTS}/web", also=[404])
    plane.wait_for_pods(0)


def check_compaction_and_expiry(plane, old_page):
    """By default, these take ten minutes and an hour, so the API server restarts with shorter times."""
    before = plane.call("GET", CONFIG_MAPS)["items"]
    for process in (plane.manager, plane.api_server):
        process.kill()
        process.wait()
    plane.start_api_server("--etcd-compaction-interval=1s", "--event-ttl=2s")
    subject = {"kind": "Pod", "namespace": "shop", "name": "web"}
    plane.create(EVENTS, "brief", involvedObject=subject)

    def next_page():
        return plane.call("GET", CONFIG_MAPS, also=[GONE], limit=PAGE, **{"continue": old_page["metadata"]["continue"]})

    def has_expired():
        return plane.call("GET", f"{EVENTS}/brief", also=[404]).get("code") == 404

    wait_for("the compaction", slowly(lambda: next_page().get("reason") == "Expired"))
    refusal = next(plane.events(CONFIG_MAPS, version(old_page)))
    assert (refusal["type"], refusal["object"]["code"]) == ("ERROR", GONE)
    assert plane.call("GET", CONFIG_MAPS)["items"] == before
    wait_for("the event's lease to end", slowly(has_expired))


@pytest.mark.slow
@pytest.mark.parametrize("has_cache", [True, False], ids=["watch-cache", "no-watch-cache"])
def test_control_plane(new_cluster, new_etcd, cleanup, has_cache):
    """The checks share one control plane, because it takes long to start."""
    if not os.environ.get("KUBE_APISERVER"):
        pytest.skip("KUBE_APISERVER does not name a server binary")
    store = start_secure_store(new_cluster, new_etcd, certificate_user="kube")
    if store.nodes[0].tls:
        store.nodes[0].call("ACL", "SETUSER", "kube", "on", "~*", "+etcd")
    plane = ControlPlane(cleanup, store, *([] if has_cache else ["--watch-cache=false"]))
    plane.start_api_server()
    deploy(plane)

    check_faults(plane, has_cache)
    first_page = check_paged_list(plane)
    check_garbage_collection(plane)
    if has_cache and store.nodes[0].tls:
        check_cache_serves_consistent_lists(plane)
    check_compaction_and_expiry(plane, first_page)

"""Runs `raftkvd proxy` for a cluster, and relays its links to the nodes so that they can be cut.

cluster = new_cluster(3)
links = Links(cluster)
proxy = Proxy(cluster.start()).start()
with proxy.connect() as client, links.cut([links.busiest()]):
    client.call("INCR", "n")
"""

import os
import re
import socket
import subprocess
import threading
import time
from contextlib import contextmanager, suppress

import requests
from faults import spawn
from harness import HOST, KIB, TIMEOUT_S, Cluster, Connection, wait_for

REQUESTS, REPLIES = "requests", "replies"
# The tests' defaults. A command outlasts late elections, and a busy machine moves no client.
# They apply only where `Cluster.defaults` do, so the benchmarks use the product's timeouts.
NODE_TIMEOUT_S = 1.5
LONG_TIMEOUTS = {"--timeout": "20s", "--node-timeout": f"{NODE_TIMEOUT_S * 1000:.0f}ms"}
# For a test that waits for the timeout. Its other commands must still succeed on a busy machine.
SHORT_TIMEOUT_S = 5
SHORT_TIMEOUT = ("--timeout", f"{SHORT_TIMEOUT_S}s")


class Proxy:
    """One proxy process, which the cluster kills on exit. `options` go to its command line.

    `seeds` are the nodes in --nodes, by default all of them. `binaries` default to the cluster's.
    """

    def __init__(self, cluster, *options, seeds=None, binaries=None):
        self.cluster, self.options, self.seeds = cluster, options, seeds or cluster.nodes
        self.bin, self.env = binaries or cluster.bin, {}
        self.port, self.http_port = cluster.reserve_port(), cluster.reserve_port()
        self.address = f"{HOST}:{self.port}"
        self.http_address = f"{HOST}:{self.http_port}"
        self.log = cluster.root / f"proxy{self.port}.log"

    def start(self, wait=True):
        nodes = ",".join(node.advertised or node.address for node in self.seeds)
        addresses = ["--nodes", nodes, "--listen", self.address, "--http", self.http_address]
        defaults = LONG_TIMEOUTS if Cluster.defaults else {}
        timeouts = [f"{flag}={it}" for flag, it in defaults.items() if flag not in self.options]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [self.bin / "raftkvd", "proxy", *addresses, *timeouts, *map(str, self.options)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | self.env,
            )
        self.cluster.callback(self.process.wait)
        self.cluster.callback(self.process.kill)
        if wait:
            self.wait_ready()
        return self

    def stop(self):
        self.process.terminate()
        assert self.process.wait(TIMEOUT_S) == 0, "the proxy did not exit cleanly"

    def restart(self):
        """Start a successor as soon as this process has been told to stop."""
        old = self.process
        old.terminate()
        self.start(wait=False)
        assert old.wait(TIMEOUT_S) == 0, "the proxy did not exit cleanly"
        self.wait_ready()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def get(self, path):
        assert self.process.poll() is None, f"the proxy exited: {self.log.read_text()[-400:]}"
        return requests.get(f"http://{self.http_address}{path}", timeout=TIMEOUT_S)

    def wait_ready(self):
        wait_for("the proxy to be ready", lambda: self.get("/readyz").ok)

    def metrics(self):
        """Return the samples by name and labels, without the prefix `raftkv_proxy_`."""
        lines = self.get("/metrics").text.splitlines()
        samples = (line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))
        return {name.removeprefix("raftkv_proxy_"): float(value) for name, value in samples}

    def failovers(self):
        return int(self.metrics()["failovers_total"])

    @contextmanager
    def closing_no_client(self):
        """Fail if the proxy gives up a client in the block. Any failure shows the proxy's log."""
        try:
            yield
            assert self.metrics()["closed_total"] == 0, "the proxy has closed a client"
        except BaseException as error:
            # A thread writes the log, and only the exit shows that it is complete.
            self.process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(TIMEOUT_S)
            error.add_note(f"The proxy's log:\n{self.log.read_text()}")
            raise

    def connect(self, *credentials):
        connection = self.cluster.enter_context(Connection())
        connection.connect((HOST, self.port))
        if credentials:
            connection.call("AUTH", *credentials)
        return connection

    def call(self, *command):
        with self.connect() as connection:
            return connection.call(*command)

    def pipeline(self, *commands):
        with self.connect() as connection:
            return connection.pipeline(*commands)


class Links:
    """Relays the connections from proxies to the nodes. Create it before the nodes start.

    Each node advertises its relay's address, so a proxy cannot discover a way around a cut. Peer
    traffic and `Node.connect` do not use the relay. A cut link holds bytes and closes back until
    it heals, as TCP does when packets are dropped. Each read is passed on after `delay_s`.
    """

    def __init__(self, cluster, delay_s=0):
        self._nodes, self._delay_s = cluster.nodes, delay_s
        self._cuts = set()
        self._awaited = set()
        self._changed = threading.Condition()
        self._reboots = 0
        for node in cluster.nodes:
            port = cluster.reserve_port()
            node.advertised = f"{HOST}:{port}"
            node.settings["listen.client"] = node.address
            listener = cluster.enter_context(socket.create_server((HOST, port), backlog=1024))
            cluster.callback(listener.shutdown, socket.SHUT_RDWR)
            spawn(self._accept, listener, node)

    def busiest(self):
        """Return the node with the most channels, whose ports are below those of real connections."""

        def channels(node):
            clients = node.call("CLIENT", "LIST", "NODE", "self")
            return sum(int(port) < 2**15 for port in re.findall(rb" addr=\S+:(\d+)", clients))

        return max(self._nodes, key=channels)

    @contextmanager
    def cut(self, nodes, directions=(REQUESTS, REPLIES)):
        """Deliver nothing in these directions between the proxies and these nodes."""
        cuts = {(node, direction) for node in nodes for direction in directions}
        with self._changed:
            self._cuts |= cuts
        try:
            yield
        finally:
            with self._changed:
                self._cuts -= cuts
                self._changed.notify_all()

    def heal(self):
        """End all cuts before their blocks do."""
        with self._changed:
            self._cuts.clear()
            self._changed.notify_all()

    @contextmanager
    def passing(self, nodes, direction, text):
        """At the end of the block, wait until `text` has been passed on for each of these nodes."""
        awaited = {((node, direction), text) for node in nodes}
        with self._changed:
            self._awaited |= awaited
        yield
        wait_for(f"{text} in the {direction}", lambda: not awaited & self._awaited)

    def wait_until_history_is_kept(self):
        """Wait until the probes of a proxy with a subscriber have reached all nodes."""
        # The second probe shows that the node has answered the first.
        for _ in range(2):
            with self.passing(self._nodes, REQUESTS, b"STATUS\r\n$1\r\n1"):
                pass

    def forget_connections(self):
        """As after a power loss, the open connections stay silent until the proxy sends on them."""
        self._reboots += 1

    def _accept(self, listener, node):
        with suppress(OSError):
            while True:
                spawn(self._relay, listener.accept()[0], node)

    def _relay(self, near, node):
        with near, suppress(OSError), socket.create_connection((HOST, node.port)) as far:
            back = threading.Thread(
                target=self._copy, args=(far, near, (node, REPLIES)), daemon=True
            )
            back.start()
            self._copy(near, far, (node, REQUESTS))
            back.join()

    def _copy(self, source, sink, link):
        reboots = self._reboots
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(64 * KIB):
                if self._delay_s:
                    time.sleep(self._delay_s)
                self._wait_until_open(link)
                if reboots != self._reboots:
                    source.shutdown(socket.SHUT_RDWR)
                    break
                sink.sendall(data)
                with self._changed:
                    self._awaited -= {it for it in self._awaited if it[0] == link and it[1] in data}
        self._wait_until_open(link)
        if reboots != self._reboots:
            return
        # Only this direction ends, because a node still answers on a half-closed link.
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    def _wait_until_open(self, link):
        with self._changed:
            self._changed.wait_for(lambda: link not in self._cuts)


def node_of(cluster, client):
    """The node to which a client of the proxy is linked."""
    fields = client.call("INFO", "server").split()
    return next(node for node in cluster.nodes if b"tcp_port:%d" % node.port in fields)

"""Separate hosts: network namespaces on a bridge that has no route to the machine's network.

The test itself runs on one more host, so every node sees it as a client on another host. Inside
`with host:`, the sockets and processes that this thread creates belong to that host instead.
"""

import copy
import ctypes
import os
import socket
import subprocess
import threading

import requests
from client_proxy import Proxy
from faults import CLONE_NEWNET, own_network
from harness import (
    BIN,
    HOST,
    TIMEOUT_S,
    Cluster,
    Connection,
    Node,
    TlsConnection,
    wait_for,
)
from security import CA, NODE, install, issue

CLIENT_PORT, PEER_PORT, HTTP_PORT = 7101, 7201, 7301
OPT_OUT = {"RAFTKV_AUTH_PROTECTED_MODE": "false"}
CURRENT_NAMESPACE = "/proc/thread-self/ns/net"
PEER_TLS_ONLY = {"tls.client": "off", "tls.http": "off"}


def configure(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def addresses(number, device):
    # Duplicate address detection would delay the first IPv6 connection.
    return (
        f"address add 10.0.0.{number}/24 dev {device}",
        f"address add fd00::{number}/64 dev {device} nodad",
    )


class Dialled(Connection):
    """A connection over IPv4 or IPv6, optionally from a chosen source address."""

    def __init__(self, address, source=None):
        stream = socket.create_connection(address, TIMEOUT_S, source and (source, 0))
        socket.socket.__init__(self, fileno=stream.detach())
        self.settimeout(TIMEOUT_S)
        self.input = self.makefile("rb")


class Host:
    def __init__(self, lan, number):
        self.ip, self.ipv6 = f"10.0.0.{number}", f"fd00::{number}"
        self._thread = threading.local()
        with own_network():
            self._namespace = os.open(CURRENT_NAMESPACE, os.O_RDONLY)
        lan.callback(os.close, self._namespace)
        peer = f"peer name eth0 netns /proc/{os.getpid()}/fd/{self._namespace}"
        configure(f"link add veth{number} up master bridge0 type veth {peer}")
        with self:
            configure(*addresses(number, "eth0"), "link set eth0 up")

    def __enter__(self):
        vars(self._thread).setdefault("outer", []).append(os.open(CURRENT_NAMESPACE, os.O_RDONLY))
        assert ctypes.CDLL(None).setns(self._namespace, CLONE_NEWNET) == 0

    def __exit__(self, *_):
        outer = self._thread.outer.pop()
        assert ctypes.CDLL(None).setns(outer, CLONE_NEWNET) == 0
        os.close(outer)


class Hosted:
    """How the test reaches a node or a proxy: from its own host, or with `local` over loopback."""

    is_local = False

    @property
    def local(self):
        view = copy.copy(self)
        view.is_local = True
        return view

    def _reach(self, function):
        if not self.is_local:
            return function(self.host.ip)
        with self.host:
            return function(HOST)

    def connect_anonymously(self):
        def dial(ip):
            if not self.tls:
                return self.lan.enter_context(Dialled((ip, self.port)))
            connection = self.lan.enter_context(TlsConnection(self.tls))
            connection.connect((ip, self.port))
            return connection

        return self._reach(dial)

    connect = Node.connect

    def http(self, path, method="GET", scheme="http", **options):
        def send(ip):
            url = f"{scheme}://{ip}:{self.http_port}{path}"
            return requests.request(method, url, timeout=TIMEOUT_S, **options)

        return self._reach(send)


class HostedNode(Hosted, Node):
    """A node with the default ports on a host of its own."""

    def __init__(self, lan, node_id):
        super().__init__(lan, node_id)
        self.lan, self.host = lan, lan.add_host()
        self.port, self.peer_port, self.http_port = CLIENT_PORT, PEER_PORT, HTTP_PORT
        self.peer_host = self.host.ip

    @property
    def address(self):
        return f"{self.host.ip}:{self.port}"

    @property
    def http_address(self):
        return f"{self.host.ip}:{self.http_port}"

    def start(self, *arguments, stderr=None):
        with self.host:
            super().start(*arguments, stderr=stderr)

    def launch(self, *arguments, directory=None):
        """Start raftkvd with exactly these arguments, and no file from the harness."""
        with self.host, self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [self.bin / "raftkvd", *arguments],
                cwd=directory or self.lan.root,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | self.env,
            )
        self.lan.callback(self.process.wait)
        self.lan.callback(self.process.kill)

    def tool(self, *arguments, program="raftkvd"):
        """Run a program under test on this host. Return its exit code and all its output."""
        with self.host:
            done = subprocess.run(
                [BIN / program, *map(str, arguments)],
                cwd=self.lan.root,
                env=os.environ | self.env,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
        return done.returncode, done.stdout

    def install_certificate(self):
        ca = self.lan.ca
        extensions = NODE.replace(HOST, f"{HOST},IP:{self.host.ip}")
        install(self, issue(self.lan.root / f"node{self.id}.pem", ca, extensions), ca)


class HostedProxy(Hosted, Proxy):
    """A proxy that listens on all interfaces of `host`. `nodes` replaces the members' addresses."""

    def __init__(self, lan, host, *options, nodes=None, binaries=BIN):
        super().__init__(lan, *options, binaries=binaries)
        self.lan, self.host, self.tls, self.credentials = lan, host, None, ()
        self.address, self.http_address = f"0.0.0.0:{self.port}", f"{host.ip}:{self.http_port}"
        if nodes:
            self.seeds = [copy.copy(lan.nodes[0])]
            self.seeds[0].advertised = nodes

    def start(self, wait=True):
        with self.host:
            super().start(wait=False)
        wait_for("the proxy", lambda: self.get("/readyz" if wait else "/healthz").ok)
        return self


class Lan(Cluster):
    """A cluster with a host for each node. It moves this thread to the test's host until it exits."""

    def __init__(self, root):
        super().__init__(root, 0)
        self._hosts = 0
        self.enter_context(own_network())
        configure("link add bridge0 up type bridge", *addresses(254, "bridge0"))

    def add_host(self):
        self._hosts += 1
        return Host(self, self._hosts)

    def add_nodes(self, size, settings=None, binaries=BIN):
        """Create the initial members, which are not started yet."""
        self.settings, self.bin = settings or {}, binaries
        self.nodes = [HostedNode(self, number) for number in range(1, size + 1)]
        for node in self.nodes:
            node.members = list(self.nodes)
        return self.nodes

    @property
    def ca(self):
        path = self.root / "ca.pem"
        return path if path.exists() else issue(path, None, CA)


def reply(server, *command):
    """The reply on a new connection that has not logged in. An error is returned as its text."""
    with server.connect_anonymously() as connection:
        (answer,) = connection.pipeline(command)
    return str(answer) if isinstance(answer, Exception) else answer


def assert_names(text, *words):
    assert [word for word in words if word not in str(text)] == [], text


def assert_denied(answer):
    assert str(answer).startswith("DENIED"), answer
    assert_names(answer, "auth.password_file", "CONFIG SET requirepass", "auth.protected_mode")

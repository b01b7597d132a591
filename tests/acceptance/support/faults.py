"""Faults for running nodes: peer links that fail in one direction, and a disk that hangs or fills."""

import ctypes
import os
import shutil
import socket
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from harness import HOST, KIB, wait_for

# Where the first bytes of a peer connection name the node that dialled. See src/proto/FORMATS.md.
SENDER = slice(20, 28)
# strace can delay a sync only if it is a system call of its own.
THREAD_SYNC = {"storage.sync": "thread"}
CLONE_NEWNET = 0x40000000


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Network:
    """Relays the peer links of a cluster. Create it before the nodes start.

    A cut link holds bytes and closes back until it heals, as TCP does when packets are dropped.
    Each read is passed on after `delay_s`.
    """

    def __init__(self, cluster, delay_s=0):
        self._delay_s = delay_s
        self._cuts = set()
        self._changed = threading.Condition()
        for node in cluster.nodes:
            target = cluster.reserve_port()
            node.settings["listen.peer"] = f"{HOST}:{target}"
            listener = cluster.enter_context(socket.create_server((HOST, node.peer_port)))
            cluster.callback(listener.shutdown, socket.SHUT_RDWR)
            spawn(self._accept, listener, node.id, target)

    @contextmanager
    def cut(self, links):
        """Deliver nothing on these (sender, receiver) pairs of nodes."""
        self._cuts = {(sender.id, receiver.id) for sender, receiver in links}
        try:
            yield
        finally:
            with self._changed:
                self._cuts = set()
                self._changed.notify_all()

    def _accept(self, listener, receiver, target):
        with suppress(OSError):
            while True:
                spawn(self._relay, listener.accept()[0], receiver, target)

    def _relay(self, near, receiver, target):
        with near, suppress(OSError), socket.create_connection((HOST, target)) as far:
            hello = near.recv(SENDER.stop, socket.MSG_WAITALL)
            sender = int.from_bytes(hello[SENDER], "little")
            back = threading.Thread(
                target=self._copy, args=(far, near, (receiver, sender)), daemon=True
            )
            back.start()
            self._copy(near, far, (sender, receiver), hello)
            back.join()

    def _copy(self, source, sink, link, data=b""):
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := data or source.recv(64 * KIB):
                if self._delay_s:
                    time.sleep(self._delay_s)
                self._wait_until_open(link)
                sink.sendall(data)
                data = b""
        self._wait_until_open(link)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def _wait_until_open(self, link):
        with self._changed:
            self._changed.wait_for(lambda: link not in self._cuts)


@contextmanager
def lost_quorum(cluster, survivor, proxy=None):
    """Only `survivor` runs. It and the proxy have noticed that, so no write is left in doubt."""
    others = [node for node in cluster.nodes if node is not survivor]
    for node in others:
        node.kill()
    wait_for("the loss of the leader", lambda: survivor.info()["raft_leader_id"] == 0)
    if proxy:
        wait_for("the proxy to notice", lambda: not proxy.get("/readyz").ok)
    yield
    for node in others:
        node.start()
    cluster.wait_ready()


@contextmanager
def stalled_disk(node, calls="fdatasync,fsync", delay="600s"):
    """Each call waits for `delay`. For syncs, the node must have been started with THREAD_SYNC."""
    if not shutil.which("strace"):
        pytest.skip("needs strace")
    options = ["-fq", "-o/dev/null", f"-etrace={calls}", f"-einject={calls}:delay_enter={delay}"]

    def attached():
        if strace.poll() is not None:
            pytest.skip("needs the privilege to trace a process")
        threads = Path(f"/proc/{node.process.pid}/task").glob("*/status")
        return all("TracerPid:\t0\n" not in status.read_text() for status in threads)

    with subprocess.Popen(["strace", *options, "-p", str(node.process.pid)]) as strace:
        try:
            wait_for("strace to attach", attached)
            yield
        finally:
            strace.kill()


@contextmanager
def own_network():
    """Moves this thread, and the processes that it starts, to a new network namespace."""
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as original:
        if not (shutil.which("nft") and shutil.which("ip")) or libc.unshare(CLONE_NEWNET) != 0:
            pytest.skip("needs nft, ip and the privilege to create a network namespace")
        try:
            subprocess.check_call(["ip", "link", "set", "lo", "up"])
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


def leave_free(node, size):
    """Fill the node's disk with an unrelated file, and return its path."""
    path = node.data.with_name("other")

    def fill():
        with path.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(node.data).free - size)
        return path

    # The allocation fails if the node prepares a log segment after the measurement.
    return wait_for("the disk to fill", fill)

"""Peer links with a sending rate for each node, a delay and packet loss, without netem.

The nodes share a private network namespace. They listen for peers on NEAR and advertise FAR, which
is routed to a TUN device. A process reads each packet from that device, swaps its two addresses,
and writes it back when it is due. The swap keeps the checksums valid. TCP runs from end to end, so
it reacts to queues and loss as on a real link. Clients still use the loopback interface.
"""

import fcntl
import heapq
import json
import os
import random
import select
import struct
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress

import pytest
from faults import SENDER

NEAR, FAR = "10.0.0.1", "10.0.0.2"
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
SYN = 0x2
MTU = 1500
# A packet that would wait longer than this for its sender's link is dropped.
QUEUE_S = 0.05


class SlowNetwork:
    """Create it, and the cluster, inside `faults.own_network`, before the nodes start.

    The links are unlimited until `limit` is called.
    """

    def __init__(self, cluster):
        if not os.access("/dev/net/tun", os.W_OK):
            pytest.skip("needs /dev/net/tun")
        for node in cluster.nodes:
            node.peer_host = FAR
            node.env["RAFTKV_AUTH_PROTECTED_MODE"] = "false"
            node.settings["listen.peer"] = f"{NEAR}:{node.peer_port}"
        # A thread would delay packets whenever the test holds the interpreter's lock.
        command = [sys.executable, __file__, *(str(node.peer_port) for node in cluster.nodes)]
        self._router = cluster.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        )
        self._ask()

    def limit(self, bytes_per_s, round_trip_ms=2, loss=0):
        """Each node shares its rate among all its peers. `loss` applies in each direction."""
        self._ask(bytes_per_s=bytes_per_s, delay_s=round_trip_ms / 2000, loss=loss)

    def sent(self, node):
        """The bytes that the node has sent, including headers and retransmissions."""
        return self._ask()["sent"].get(str(node.id), 0)

    def received(self, node):
        return self._ask()["received"].get(str(node.id), 0)

    def _ask(self, **limits):
        self._router.stdin.write(json.dumps(limits).encode() + b"\n")
        return json.loads(self._router.stdout.readline())


class Router:
    """Forwards packets until its input ends. It answers each line of limits with its counters."""

    def __init__(self, peer_ports):
        self.limits = {"bytes_per_s": float("inf"), "delay_s": 0, "loss": 0}
        self.owners = {port: node for node, port in enumerate(peer_ports, 1)}
        self.sent, self.received, self.busy_until = Counter(), Counter(), Counter()
        self.in_flight = []
        self.random = random.Random(0)
        self.device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self.device, TUNSETIFF, struct.pack("16sH22x", b"peers", IFF_TUN | IFF_NO_PI))
        for command in (
            f"ip address add {NEAR} peer {FAR} dev peers",
            f"ip link set peers up mtu {MTU} txqueuelen 10000",
        ):
            subprocess.check_call(command.split())

    def run(self):
        while True:
            wait_s = max(0, self.in_flight[0][0] - time.monotonic()) if self.in_flight else None
            readable, _, _ = select.select([self.device, sys.stdin], [], [], wait_s)
            if sys.stdin in readable:
                if not (line := sys.stdin.readline()):
                    return
                self.limits |= json.loads(line)
                print(json.dumps({"sent": self.sent, "received": self.received}), flush=True)
            with suppress(BlockingIOError):
                while True:
                    self.enqueue(os.read(self.device, MTU))
            while self.in_flight and self.in_flight[0][0] <= time.monotonic():
                _, packet = heapq.heappop(self.in_flight)
                os.write(self.device, packet[:12] + packet[16:20] + packet[12:16] + packet[20:])

    def enqueue(self, packet):
        is_tcp_over_ipv4 = packet[0] == 0x45 and packet[9] == 6
        if not is_tcp_over_ipv4:
            return
        sender, receiver = self.identify(packet[20:])
        now = time.monotonic()
        start = max(now, self.busy_until[sender])
        if start - now > QUEUE_S:
            return
        end = self.busy_until[sender] = start + len(packet) / self.limits["bytes_per_s"]
        self.sent[sender] += len(packet)
        if self.random.random() >= self.limits["loss"]:
            self.received[receiver] += len(packet)
            heapq.heappush(self.in_flight, (end + self.limits["delay_s"], packet))

    def identify(self, segment):
        """Return the sender and receiver. A node that dials is None until it has named itself."""
        source, target, header_size, flags = struct.unpack_from("!HH8xBB", segment)
        if flags == SYN:
            self.owners.pop((source, target), None)
        if source in self.owners:
            return self.owners[source], self.owners.get((target, source))
        if (source, target) not in self.owners and (hello := segment[header_size // 16 * 4 :]):
            self.owners[source, target] = int.from_bytes(hello[SENDER], "little")
        return self.owners.get((source, target)), self.owners.get(target)


if __name__ == "__main__":
    # A real network does not slow down when the machine is busy.
    with suppress(PermissionError):
        os.nice(-10)
    Router(map(int, sys.argv[1:])).run()

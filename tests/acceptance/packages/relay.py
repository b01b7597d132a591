"""A relay between one client and a node, which applies a fault to a chosen request."""

import socket
import threading
from contextlib import ExitStack, suppress

from faults import spawn
from harness import HOST, Connection, encode, wait_for

# | Fault   | The request  | The client gets                                   |
# |---------|--------------|---------------------------------------------------|
# | late    | runs         | the reply, once the test calls `resume`           |
# | lost    | runs         | a closed connection                               |
# | error   | does not run | LOADING                                           |
# | refused | does not run | an error that a retry does not fix                |
# | silent  | runs         | nothing more on this connection, which stays open |
ERRORS = {"error": b"-LOADING no leader\r\n", "refused": b"-ERR refused by the relay\r\n"}


class Relay:
    """Requests go to `node`. If a test replaces it, open connections move too, as at a proxy.

    A connection that sends a request while `is_silent` is set passes nothing on from then on.
    """

    def __init__(self, cleanup, node):
        self.node, self.opened, self.commands = node, 0, []
        self.is_silent = False
        self._open, self._armed = set(), []
        self._struck, self._resumed = threading.Event(), threading.Event()
        listener = cleanup.enter_context(socket.create_server((HOST, 0)))
        cleanup.callback(listener.shutdown, socket.SHUT_RDWR)
        cleanup.callback(self.resume)
        self.port = listener.getsockname()[1]
        spawn(self._accept, listener)

    def arm(self, fault, command):
        """Apply the fault to the next request with this name. The empty name matches any."""
        self._struck.clear()
        self._armed.append((fault, command.encode()))

    def wait_for_fault(self):
        wait_for(f"a request for the fault {self._armed}", lambda: self._struck.wait(1))

    def resume(self):
        self._resumed.set()

    def drop(self):
        for near in list(self._open):
            with suppress(OSError):
                near.shutdown(socket.SHUT_RDWR)

    def wait_until_unused(self):
        wait_for("the client to close its connections", lambda: not self._open)

    def _accept(self, listener):
        with suppress(OSError):
            while True:
                near = listener.accept()[0]
                self.opened += 1
                self._open.add(near)
                spawn(self._serve, near)

    def _serve(self, near):
        """Pass on one request at a time, so that each reply belongs to a known request."""
        with near, Connection() as requests, ExitStack() as links, suppress(OSError):
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            requests.input.close()
            requests.input = near.makefile("rb")
            node, handshake = None, []
            while True:
                command = requests.read()
                if node is not self.node:
                    node = self.node
                    far = links.enter_context(Connection())
                    far.connect((HOST, node.port))
                    far.sendall(encode(*handshake))
                    for _ in handshake:
                        read_raw(far.input)
                if command[0].upper() in (b"HELLO", b"AUTH"):
                    handshake.append(command)
                fault = self._fault_for(command[0].upper())
                if fault == "dropped":
                    requests.input.read()
                    break
                if not (reply := ERRORS.get(fault)):
                    far.sendall(encode(command))
                    reply = read_raw(far.input)
                if fault:
                    self._struck.set()
                if fault == "late":
                    self._resumed.wait()
                if fault == "silent":
                    requests.input.read()
                if fault in ("lost", "silent"):
                    break
                near.sendall(reply)
        self._open.discard(near)

    def _fault_for(self, name):
        self.commands.append(name.decode())
        if self.is_silent:
            return "dropped"
        with suppress(IndexError):
            if self._armed[0][1] in (name, b""):
                return self._armed.pop()[0]
        return None


def read_raw(stream):
    """Return the bytes of one RESP2 or RESP3 reply."""
    line = stream.readline()
    if not line:
        raise ConnectionError("the node closed the connection")
    kind = line[:1]
    size = int(line[1:]) if kind in b"$=*~%" else -1
    if kind in b"$=" and size >= 0:
        return line + stream.read(size + 2)
    return line + b"".join(read_raw(stream) for _ in range(size * (2 if kind == b"%" else 1)))

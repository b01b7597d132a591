"""Processes that use the Python package, the Node package or the Rust client's lock for a test.

An actor reads one JSON request per line, and prints one JSON event per line, starting with `ready`.
Times are in seconds. A request that fails produces `error`: message.

| `op` and its fields                    | `event` and its fields                              |
|----------------------------------------|-----------------------------------------------------|
| lock: key, ttl, timeout                | acquired: token, and possibly lost; or timeout      |
| unlock                                 | released                                            |
| contend: key, tasks, rounds            | contended: overlaps, tokens                         |
| cycle: key, rounds                     | cycled                                              |
| campaign: key, value, ttl              | elected: token, and possibly lost                   |
| resign                                 | resigned                                            |
| leader: key                            | leader: value                                       |
| observe: key                           | leader: value, at first and after each change       |
| register: prefix, instance, value, ttl | registered                                          |
| update: value                          | updated, or refused: message                        |
| deregister                             | deregistered                                        |
| instances: prefix                      | instances: items, at first and after each change    |
| config: prefix                         | config: items, at first and after each change       |
| close                                  | closed                                              |
| status: of (lock, registration, config)| status: ok, error                                   |
| activity                               | activity: running (threads, tasks or timers), log   |

The request `connect` (session, port, login) creates another client in the same process. Its requests
and events have the field `session`.
"""

import copy
import functools
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from faults import spawn
from harness import BIN, HOST, NODE_ENV, ROOT, wait_for

HERE = Path(__file__).parent
PACKAGES = ["python", "python-asyncio", "ioredis", "node-redis"]
LOCKS = [*PACKAGES, "rust"]
# A lease with the long TTL outlasts every wait. One with the short TTL may be lost at any time.
LONG_TTL, SHORT_TTL = 600, 8
RKV_CLI_EVENTS = {0: "released", 123: "lost", 124: "timeout"}
SESSIONS = itertools.count(1)


@functools.cache
def has_node_package(name):
    probe = ["node", "-e", f"require.resolve('{name}')"]
    return shutil.which("node") and subprocess.call(probe, env=NODE_ENV) == 0


def python_env():
    """An existing PYTHONPATH can select another version of redis-py."""
    paths = [str(ROOT / "packages/python"), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | {"PYTHONPATH": os.pathsep.join(paths)}


class Actor:
    def __init__(self, cleanup, library, server):
        self.cleanup, self.library, self.server, self.events = (cleanup, library, server, [])
        self.session, self.inboxes = 0, {0: self.events}
        self.start()

    def connect(self, port, *login):
        """Return an actor in the same process. Its client has no timeout and is not connected."""
        other = copy.copy(self)
        other.session = next(SESSIONS)
        other.events = self.inboxes[other.session] = []
        other.send("connect", port=port, login=login)
        other.expect("ready")
        return other

    def start(self):
        if self.library.startswith("python"):
            program = [sys.executable, HERE / "actor.py"]
            env = python_env()
        else:
            package = self.library.removeprefix("node-")
            if not has_node_package(package):
                pytest.skip(f"needs the Node package {package}")
            program, env = ["node", HERE / "actor.js"], NODE_ENV
        self.run([*program, self.library, str(self.server.port)], env)

    def run(self, command, env=None):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        self.process = subprocess.Popen(command, env=env, **pipes)
        self.cleanup.callback(self.process.stdin.close)
        self.cleanup.callback(self.process.wait)
        self.cleanup.callback(self.process.kill)
        spawn(self.read, self.process)

    def read(self, process):
        with process.stdout, open(process.stdout.fileno(), closefd=False) as lines:
            for event in map(json.loads, lines):
                self.inboxes[event.get("session", 0)].append(event)
        event = self.exit_event(process.wait())
        for events in list(self.inboxes.values()):
            events.append(event)

    def exit_event(self, code):
        return {"event": "error", "message": f"exit code {code}"}

    def send(self, op, **fields):
        request = {"op": op, "session": self.session, **fields}
        self.process.stdin.write(json.dumps(request).encode() + b"\n")

    def has(self, name):
        return any(event["event"] == name for event in self.events[:])

    def expect(self, *names, **fields):
        """Return the first matching event, and discard it and the earlier ones of its kind."""

        def find():
            for event in self.events[:]:
                assert event["event"] != "error", f"{self.library}: {event['message']}"
                if event["event"] in names:
                    self.events.remove(event)
                    if all(event[field] == value for field, value in fields.items()):
                        return event
            return None

        return wait_for(f"{names} {str(fields)[:200]} from {self.library}", find)

    def lock(self, key, ttl=LONG_TTL, timeout=None):
        self.send("lock", key=key, ttl=ttl, timeout=timeout)

    def token(self):
        return self.expect("acquired")["token"]

    def unlock(self):
        self.send("unlock")
        self.expect("released")

    def ask(self, op, event, **fields):
        self.send(op, **fields)
        return self.expect(event)

    def register(self, key, value, ttl=LONG_TTL):
        self.ask("register", "registered", prefix=key, instance="", value=value, ttl=ttl)

    def status(self, of):
        return self.ask("status", "status", of=of)

    def wait_until_ok(self, of):
        def is_ok():
            status = self.status(of)
            return status["ok"] and not status["error"]

        wait_for(f"the {of} of {self.library} to recover", is_ok)

    def wait_for_error(self, of, pattern):
        """Wait until the object says that it is not in order, and gives a matching reason."""

        def has_error():
            status = self.status(of)
            return not status["ok"] and re.search(pattern, status["error"] or "")

        wait_for(f"{pattern!r} from the {of} of {self.library}", has_error)

    def log(self):
        return self.ask("activity", "activity")["log"]

    def wait_until_idle(self):
        wait_for(f"{self.library} to idle", lambda: not self.ask("activity", "activity")["running"])


class RustActor(Actor):
    """Runs `rkv-cli lock` for each acquisition, with a command that ends at a line of input."""

    port = None

    def start(self):
        self.events.append({"event": "ready"})

    def connect(self, port):
        """Return an actor that sends RESP to this port, and does not look for other nodes."""
        other = RustActor(self.cleanup, self.library, self.server)
        other.port = port
        return other

    def exit_event(self, code):
        if code in RKV_CLI_EVENTS:
            return {"event": RKV_CLI_EVENTS[code]}
        return super().exit_event(code)

    def lock(self, key, ttl=LONG_TTL, timeout=None):
        wait = [] if timeout is None else ["--wait", f"{timeout}s" if timeout else "0"]
        script = """printf '{"event":"acquired","token":%s}\\n' "$RAFTKV_LOCK_TOKEN"; read -r _"""
        # The Rust client fails over by itself, so it uses the proxy's nodes instead of the proxy.
        nodes = getattr(self.server, "seeds", [self.server])
        addresses = ",".join(node.advertised or node.address for node in nodes)
        target = ["--text", "-c", f"{HOST}:{self.port}"] if self.port else ["-c", addresses]
        options = [*target, "lock", key, "--ttl", f"{ttl}s", *wait]
        self.run([BIN / "rkv-cli", *options, "--", "sh", "-c", script])


def start_actors(cleanup, server, *libraries):
    actors = [(RustActor if it == "rust" else Actor)(cleanup, it, server) for it in libraries]
    for actor in actors:
        actor.expect("ready")
    return actors


def wait_for_no_leases(node):
    wait_for("the end of all leases", lambda: node.call("LEASE", "LIST") == [])

"""Starts the Redis or Valkey server that a test compares raftkv with."""

import os
import subprocess

import pytest
from harness import HOST, Node, wait_for

SERVERS = REDIS_6, REDIS_7, REDIS_8, VALKEY = (
    "REDIS6_SERVER",
    "REDIS_SERVER",
    "REDIS8_SERVER",
    "VALKEY_SERVER",
)
REFERENCES = {"redis-7": "REDIS_SERVER", "redis-8": "REDIS8_SERVER", "valkey": "VALKEY_SERVER"}


def start_reference(owner, variable, *options):
    """Return a Node whose port is served by the binary that the environment variable names."""
    if not os.environ.get(variable):
        pytest.skip(f"{variable} does not name a server binary")
    server = Node(owner, 0)
    server.process = subprocess.Popen(
        [os.environ[variable], "--bind", HOST, "--port", str(server.port), "--save", "", *options],
        cwd=owner.root,
        env=os.environ | {"LC_ALL": "C"},
        stdout=subprocess.DEVNULL,
    )
    owner.callback(server.process.wait)
    owner.callback(server.process.kill)
    wait_for(variable, lambda: server.call("PING"))
    return server

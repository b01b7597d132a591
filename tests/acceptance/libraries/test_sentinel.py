"""Clients in Sentinel mode learn of a new leader from the events that Redis Sentinel publishes."""

import select
import shutil
import subprocess
from pathlib import Path

import pytest
from harness import HOST, NODE_ENV, TIMEOUT_S, paused


def test_down_events_precede_the_switch(trio):
    old, new, observer = trio
    with observer.connect() as subscriber:
        subscriber.call("PSUBSCRIBE", "+*")
        new.lead()
        events = []
        while not events or not events[-1].startswith("+switch-master"):
            events.append(b" ".join(subscriber.read()[2:]).decode())
    master = f"main {HOST} {old.port}"
    assert events == [
        f"+sdown master {master}",
        f"+odown master {master} #quorum 2/2",
        f"+switch-master {master} {HOST} {new.port}",
    ]


@pytest.mark.slow
def test_node_redis_leaves_a_hung_leader(new_cluster, cleanup):
    probe = ["node", "-e", "require.resolve('redis')"]
    if not shutil.which("node") or subprocess.call(probe, env=NODE_ENV) != 0:
        pytest.skip("needs the Node package redis")
    leader, *followers = new_cluster(3).start().leader_first()
    script = Path(__file__).with_name("sentinel_client.js")
    command = ["node", script, *(str(node.port) for node in (*followers, leader))]
    process = cleanup.enter_context(
        subprocess.Popen(command, env=NODE_ENV, stdout=subprocess.PIPE)
    )
    cleanup.callback(process.kill)

    def expect(line):
        assert select.select([process.stdout], [], [], TIMEOUT_S)[0], f"no {line}"
        assert process.stdout.readline() == line

    expect(b"ready\n")
    with paused([leader]):
        expect(b"moved\n")
        assert followers[0].call("GET", "state") == b"moved"

"""The lock and the election in examples/, through the proxy while the cluster's leader is killed."""

import importlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from client_proxy import Proxy
from harness import NODE_ENV, ROOT, wait_for

KEY = "election:scheduler"


@pytest.fixture
def programs(tmp_path):
    """The commands that run the election in Python and in Node."""
    roots = (Path(root).resolve() for root in NODE_ENV["NODE_PATH"].split(os.pathsep))
    packages = next((root for root in roots if (root / "ioredis").is_dir()), None)
    if not shutil.which("node") or not packages:
        pytest.skip("needs the Node package ioredis")
    for language in ("python", "node"):
        shutil.copytree(ROOT / "examples" / language, tmp_path / language)
    # `import` ignores NODE_PATH.
    (tmp_path / "node_modules").symlink_to(packages)
    return {
        "python": [sys.executable, tmp_path / "python/election.py"],
        "node": ["node", tmp_path / "node/election.mjs"],
    }


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [("python", "node"), ("node", "python")])
def test_election_outlasts_a_failover_and_notices_each_loss(
    new_cluster, cleanup, tmp_path, programs, first, second
):
    cluster = new_cluster(3).start()
    proxy = Proxy(cluster).start()
    leader, *followers = cluster.leader_first()

    def start(name, language, *arguments):
        with (tmp_path / f"{name}.out").open("w") as out:
            command = [*programs[language], f"redis://{proxy.address}", *arguments]
            process = cleanup.enter_context(subprocess.Popen(command, stdout=out))
        cleanup.callback(process.kill)
        return process

    def lines(name):
        return (tmp_path / f"{name}.out").read_text().splitlines()

    def expect(name, line):
        wait_for(f"{line!r} from {name}", lambda: lines(name)[-1:] == [line])

    def elected(name):
        def term():
            holder = proxy.call("GETREV", KEY)
            return holder and holder[0].decode() == name and holder[1]

        term = wait_for(f"{name} to win", term)
        expect(name, f"leading {term}")
        for observer in programs:
            expect(observer, f"leader {name} {term}")
        return term

    def wait_for_waiters(count, nodes):
        wait_for("waiters", lambda: sum(it.info()["blocked_clients"] for it in nodes) == count)

    for language in programs:
        start(language, language)
        expect(language, "leader none")
    candidates = {}
    for waiters, (name, language) in enumerate([("a", first), ("b", second), ("c", first)]):
        candidates[name] = start(name, language, name)
        terms = [elected("a")]
        wait_for_waiters(waiters, cluster.nodes)

    leader.kill()
    wait_for("a new leader", lambda: proxy.call("SET", "status", "running"))
    wait_for_waiters(2, followers)
    (lease,) = proxy.call("LEASE", "LIST")
    left_ms = proxy.call("LEASE", "TTL", lease)[0]
    wait_for("a renewal", lambda: proxy.call("LEASE", "TTL", lease)[0] > min(left_ms, 9500))
    assert lines("a") == [f"leading {terms[0]}"]

    # The first leader loses its key, and goes to the back.
    proxy.call("DEL", KEY)
    terms.append(elected("b"))
    expect("a", f"deposed {terms[0]}")
    wait_for_waiters(2, followers)
    # The next candidate is dead, and the leader is paused beyond its TTL.
    candidates["c"].kill()
    wait_for_waiters(1, followers)
    candidates["b"].send_signal(signal.SIGSTOP)
    terms.append(elected("a"))
    candidates["b"].send_signal(signal.SIGCONT)
    expect("b", f"deposed {terms[1]}")
    assert terms == sorted(set(terms))
    assert lines("c") == []


def test_python_lock_can_be_used_again(node, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples/python")
    lock = importlib.import_module("lock").Lock(f"redis://{node.address}", KEY, "worker-1")
    for _ in range(2):
        with lock:
            assert lock.is_held()
            assert node.call("GETREV", KEY) == [b"worker-1", lock.token]
        assert not lock.is_held()
        assert node.call("EXISTS", KEY) == 0

"""Stock libraries behind the proxy see no error, repeat no write and lose nothing when nodes fail.

Each library runs in an application from proxy_applications.py or proxy_applications.js. Each
workload of an application sends the numbers 0, 1, 2 and so on, and checks the replies. The numbers
end up in a list with the workload's name, or at a consumer in the application. The application
answers each line of input with the batches that each workload has completed. At the end of its
input, it stops and prints what it has sent and seen.

`pytest -s` prints one row of results per library. The libraries are found as in test_libraries.py.
"""

import itertools
import json
import os
import selectors
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from client_proxy import REPLIES, Links, Proxy
from demos import Demo
from faults import Network
from harness import (
    BIN,
    HOST,
    LONG_REQUESTS,
    NODE_ENV,
    STOPWATCH,
    TIMEOUT_S,
    Connection,
    paused,
    wait_for,
)
from security import PASSWORD, free_demo_base_port, password_file

HERE = Path(__file__).parent
NODE_PACKAGES = {"ioredis": ["ioredis"], "node-redis": ["redis"], "bullmq": ["bullmq", "ioredis"]}
PYTHON_MODULES = {"redis-py": "redis", "celery": "celery"}
FAULTS = ["kill", "hang", "cut", "cut replies", "cut peers"]
ROLES = ["leader", "follower"]
# A workload cannot complete this many batches on replies that were already in flight.
STEP = 5
# After its own timeout, redis-py resends a write and gets INDOUBT. Only a quiet machine avoids that.
LIBRARY_ENV = {} if STOPWATCH else {"SOCKET_TIMEOUT_S": str(TIMEOUT_S)}


class Application:
    def __init__(self, cluster, library, port, password=""):
        if library in PYTHON_MODULES:
            pytest.importorskip(PYTHON_MODULES[library])
            command = [sys.executable, HERE / "proxy_applications.py"]
        else:
            packages = NODE_PACKAGES[library]
            probe = ["node", "-e", "process.argv.slice(1).forEach(require)", *packages]
            if not shutil.which("node") or subprocess.call(probe, env=NODE_ENV) != 0:
                pytest.skip(f"needs the Node packages {', '.join(packages)}")
            command = ["node", HERE / "proxy_applications.js"]
        with (cluster.root / f"{library}.log").open("wb") as log:
            self.process = subprocess.Popen(
                [*command, library, str(port)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                bufsize=0,
                cwd=cluster.root,
                env=NODE_ENV | LIBRARY_ENV | {"BULLMQ_PASSWORD": password},
                process_group=0,
            )
        cluster.enter_context(self.process)
        cluster.callback(self.kill)

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def batches(self):
        self.process.stdin.write(b"\n")
        with selectors.DefaultSelector() as output:
            output.register(self.process.stdout, selectors.EVENT_READ)
            assert output.select(TIMEOUT_S), "the application does not answer"
        line = self.process.stdout.readline()
        assert line, "the application exited"
        progress = json.loads(line)
        assert progress["errors"] == []
        return progress["batches"]

    def advance(self, when, step=STEP):
        goals = {name: count + step for name, count in self.batches().items()}
        for name, goal in goals.items():
            wait_for(f"{name} to advance {when}", lambda n=name, g=goal: self.batches()[n] >= g)

    def finish(self):
        output, _ = self.process.communicate(timeout=2 * TIMEOUT_S)
        assert self.process.returncode == 0
        return json.loads(output)


@contextmanager
def killed(node):
    node.kill()
    yield
    node.start()


def measure(cluster, library, schedule):
    """Run an application, and apply each fault to the node that serves it, in the given role."""
    links, network = Links(cluster), Network(cluster)
    faults = {
        "kill": killed,
        "hang": lambda node: paused([node]),
        "cut": lambda node: links.cut([node]),
        "cut replies": lambda node: links.cut([node], [REPLIES]),
        "cut peers": lambda node: network.cut(
            link for link in itertools.permutations(cluster.nodes, 2) if node in link
        ),
    }
    proxy = Proxy(cluster.start()).start()
    application = Application(cluster, library, proxy.port)
    application.advance("at the start")
    for fault, role in schedule:
        victim = links.busiest()
        if role == "leader":
            victim.lead()
        elif cluster.leader_first()[0] is victim:
            cluster.leader_first()[1].lead()
        application.advance(f"before '{fault}' of the {role}")
        # A change of leader may have moved the connections.
        victim, failovers = links.busiest(), proxy.failovers()
        with faults[fault](victim):
            application.advance(f"during '{fault}' of {victim}")
            assert proxy.failovers() > failovers, f"'{fault}' of {victim} moved no connection"
        cluster.wait_ready()
    application.advance("at the end")
    return application.finish(), proxy.metrics()


def assert_nothing_is_hidden(metrics):
    """A library could hide these failures by retrying."""
    hidden = {name: metrics[f"{name}_total"] for name in ("closed", "in_doubt", "timeouts")}
    assert hidden == dict.fromkeys(hidden, 0)


def check(cluster, library, schedule):
    report, metrics = measure(cluster, library, schedule)
    sent, seen = report["sent"], report["seen"]
    for name in sent.keys() - seen.keys():
        seen[name] = [int(it) for it in cluster.nodes[0].call("LRANGE", name, 0, -1)]
    twice = {name: len(seen[name]) - len(set(seen[name])) for name in sent}
    lost = {name: len(set(range(sent[name])) - set(seen[name])) for name in sent}
    print(
        f"\n{library}: {len(schedule)} faults, {metrics['failovers_total']:.0f} failovers,",
        f"{metrics['resent_total']:.0f} commands resent, {sum(sent.values())} operations,",
        f"{len(report['errors'])} errors, {sum(twice.values())} twice, {sum(lost.values())} lost,",
        f"longest wait {report['longest_s']:.2f} s",
    )
    assert report["errors"] == []
    assert twice == lost == dict.fromkeys(sent, 0)
    # Celery's worker processes run their tasks concurrently.
    if library != "celery":
        assert [name for name in sent if seen[name] != list(range(sent[name]))] == []
    assert_nothing_is_hidden(metrics)
    assert metrics["resent_total"] > 0


@pytest.mark.measures
def test_redis_py_sees_no_kill_or_lost_reply(new_cluster):
    check(new_cluster(3), "redis-py", [("cut replies", "leader"), ("kill", "leader")])


@pytest.mark.slow
@pytest.mark.measures
@pytest.mark.parametrize("library", [*NODE_PACKAGES, *PYTHON_MODULES])
def test_library_sees_no_fault(new_cluster, library):
    check(new_cluster(3), library, 2 * list(itertools.product(FAULTS, ROLES)))


def assert_each_job_ran_once(report, server):
    assert report["errors"] == []
    for queue, count in report["sent"].items():
        assert report["seen"][queue] == list(range(count))
        assert server.call("ZCARD", f"bull:{queue}:completed") == count


@pytest.mark.slow
def test_demo_completes_each_bullmq_job_once_while_every_node_is_killed_twice(tmp_path, cleanup):
    port = wait_for("free ports", free_demo_base_port)
    demo = cleanup.enter_context(Demo(tmp_path / "demo", port)).start()
    client = cleanup.enter_context(Connection())
    wait_for("the proxy", lambda: client.connect_ex((HOST, port)) == 0)
    application = Application(demo, "bullmq", port)
    application.advance("at the start", step=1)
    for node in 2 * list(demo.processes):
        demo.kill(node)
        application.advance(f"without node {node}", step=2)
        demo.restart(node)
        demo.wait_healthy()
    assert_each_job_ran_once(application.finish(), client)
    demo.interrupt()


@pytest.mark.parametrize("build", ["old", "new"])
def test_bullmq_completes_each_job_once_during_a_rolling_upgrade(
    new_cluster, old_bin, new_command_set, build
):
    cluster = new_cluster(3, LONG_REQUESTS, old_bin)
    for node in cluster.nodes:
        node.settings |= password_file(node, PASSWORD)
        node.credentials = [PASSWORD]
    cluster.start()
    # A new proxy uses only upgraded nodes, so it needs two of them to hide the restart of one.
    for node in cluster.nodes[: 2 if build == "new" else 0]:
        node.stop()
        node.bin = BIN
        node.start()
        cluster.wait_ready()
    proxy = Proxy(cluster, binaries=old_bin if build == "old" else BIN).start()
    assert proxy.pipeline(["DBSIZE"])[0].code == "NOAUTH"
    with proxy.closing_no_client():
        application = Application(cluster, "bullmq", proxy.port, PASSWORD)
        application.advance("at the start")
        for node in cluster.nodes:
            node.lead()
            node.stop()
            application.advance(f"without {node}")
            node.bin = BIN
            node.start()
            cluster.wait_ready()
            application.advance(f"after the upgrade of {node}")
        assert {node.info()["raft_command_set"] for node in cluster.nodes} == {new_command_set}
        assert_each_job_ran_once(application.finish(), proxy.connect(PASSWORD))
    assert proxy.failovers() > 0
    assert_nothing_is_hidden(proxy.metrics())

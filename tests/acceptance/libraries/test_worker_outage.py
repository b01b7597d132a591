"""The error `LOADING` of a node that cannot serve, and the job queue workers that it keeps alive."""

import itertools
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest
import requests
from client_proxy import Proxy
from faults import lost_quorum
from harness import LATE_ELECTIONS, TIMEOUT_S, ReplyError, encode, paused, wait_for

OUTAGE_S = 30
# RQ doubles its pause between attempts, up to a minute.
RECOVERY_S = 90


@contextmanager
def killed(nodes):
    for node in nodes:
        node.kill()
    yield
    for node in nodes:
        node.start()


class Worker:
    """A worker process and a producer, both connected to one node."""

    def __init__(self, cluster, node, name, case, database=0):
        job_queues = pytest.importorskip("job_queues")
        url = f"redis://{node.address}/{database}"
        self.queue = job_queues.QUEUES[name](url)
        self.log = cluster.root / f"{name}-{case}.log"
        with self.log.open("wb") as log:
            command = [sys.executable, job_queues.__file__, name, url]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, process_group=0)
        cluster.callback(self.kill)

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def was_writing(self):
        """Whether the outage caught the SET with which Celery periodically takes a lock.

        Such a worker was not idle. Its write's outcome is unknown, and Celery exits on that error.
        """
        log = self.log.read_text()
        return 'execute_command("SET"' in log and "ResponseError: INDOUBT" in log

    def run_job(self, number):
        job = self.queue.submit(number)

        def result():
            assert self.process.poll() is None, f"{self.log.stem} exited"
            return self.queue.result(job)

        assert wait_for(f"a job on {self.log.stem}", result, RECOVERY_S) == number * number


@pytest.mark.slow
def test_idle_workers_survive_a_lost_quorum(new_cluster):
    # Each case has its own cluster, and all share one outage.
    cases, workers = [], []
    for fault, role in itertools.product((killed, paused), ("leader", "follower")):
        cluster = new_cluster(3).start()
        gateway, *others = cluster.nodes
        cases.append((cluster, fault, gateway if role == "leader" else others[0], others))
        for name in ("default-celery", "default-rq"):
            workers.append(Worker(cluster, gateway, name, f"{role}-{fault.__name__}"))
    for worker in workers:
        worker.run_job(2)
    for cluster, _, leader, _ in cases:
        leader.lead()
        gateway = cluster.nodes[0]
        wait_for("idle workers", lambda gateway=gateway: gateway.info()["blocked_clients"] == 2)

    with ExitStack() as outage:
        for _, fault, _, others in cases:
            outage.enter_context(fault(others))
        time.sleep(OUTAGE_S)
    workers = [worker for worker in workers if not worker.was_writing()]
    assert len(workers) >= 6, "the lock is taken too rarely to explain this"
    assert [worker.log.stem for worker in workers if worker.process.poll() is not None] == []

    for cluster, *_ in cases:
        cluster.wait_ready()
    for worker in workers:
        try:
            worker.run_job(3)
        except AssertionError:
            # Celery may print the error only when it has finished shutting down.
            if not worker.was_writing():
                raise


@pytest.mark.slow
def test_rq_worker_finishes_its_job_during_an_outage(new_cluster):
    cluster = new_cluster(3).start()
    node, proxy = cluster.leader_first()[0], Proxy(cluster, "--timeout", "2s").start()
    cases = []
    for database, (route, server) in enumerate({"node": node, "proxy": proxy}.items()):
        worker, gate = Worker(cluster, server, "default-rq", route, database), cluster.root / route
        gate.touch()
        job = worker.queue.queue.enqueue("job_queues.send_invoice", str(gate))
        follow_up = worker.queue.queue.enqueue("job_queues.square", 3, depends_on=job)
        cases.append((gate, job, follow_up))
    for gate, *_ in cases:
        wait_for("the job's transaction", gate.with_suffix(".reached").exists, RECOVERY_S)

    with lost_quorum(cluster, node, proxy):
        for gate, *_ in cases:
            gate.unlink()
        # EXEC is refused first, and then the read after the next WATCH.
        wait_for("a refused EXEC", lambda: proxy.metrics()["timeouts_total"])
        refused = proxy.metrics()["timeouts_total"]
        wait_for("a refused retry", lambda: proxy.metrics()["timeouts_total"] > refused)
    for gate, job, follow_up in cases:
        assert wait_for(f"the next job by the {gate.name}", follow_up.return_value, RECOVERY_S) == 9
        assert job.is_finished
        assert [result.return_value for result in job.results()] == ["invoice sent"]
        assert gate.with_suffix(".runs").read_text() == "sent\n"


def test_only_commands_that_did_not_run_get_loading(new_cluster):
    cluster = new_cluster(3, LATE_ELECTIONS).start()
    leader, *followers = cluster.leader_first()

    def check(*cases):
        """Send each pipeline on its own connection, all at once, and compare the error codes."""
        for connection, (commands, _) in zip(connections, cases, strict=False):
            connection.sendall(encode(*commands))
        for connection, (commands, expected) in zip(connections, cases, strict=False):
            replies = [connection.read() for _ in commands]
            codes = [reply.code for reply in replies if isinstance(reply, ReplyError)]
            assert codes == expected, f"{commands}: {replies}"

    connections = [leader.connect() for _ in range(5)]
    # This pipeline's write runs before the outage, and its read fails during it.
    straddling = leader.connect()
    straddling_id = straddling.call("CLIENT", "ID")
    straddling.sendall(encode(["INCR", "earlier"], ["BLPOP", "none", 0], ["GET", "earlier"]))
    assert straddling.read() == 1
    wait_for("the pop to block", lambda: leader.info()["blocked_clients"])
    # The pop's first attempt is a read, which ends no later than this one.
    leader.call("GET", "earlier")
    with paused(followers):
        # The leader has not noticed the outage yet, so it appends these writes to its log.
        check(
            ([["INCR", "doubtful"]], ["INDOUBT"]),
            ([["MULTI"], ["INCR", "doubtful"], ["EXEC"]], ["INDOUBT"]),
            ([["INCR", "doubtful"], ["GET", "earlier"]], ["INDOUBT", "INDOUBT"]),
        )
        wait_for("the leader to step down", lambda: leader.info()["raft_role"] != "leader")
        assert leader.call("CLIENT", "UNBLOCK", straddling_id) == 1
        check(
            ([["GET", "earlier"]], ["LOADING"]),
            ([["INCR", "refused"]], ["LOADING"]),
            ([["MULTI"], ["INCR", "refused"], ["EXEC"]], ["LOADING"]),
            ([["BLPOP", "jobs", 0]], ["LOADING"]),
            ([["RAFT", "HEALTH"]], ["CLUSTERDOWN"]),
        )
        assert straddling.read() is None
        assert straddling.read().code == "INDOUBT"
        for path in ("/readyz", "/kv/earlier"):
            response = requests.get(leader.url + path, timeout=TIMEOUT_S)
            assert (response.status_code, response.json()["error"]["code"]) == (503, "unavailable")
            assert "LOADING" not in response.text
    cluster.wait_ready()
    assert leader.call("GET", "refused") is None

"""Patroni with two PostgreSQL servers. It uses the JSON gateway, with TLS and the cluster's password.

POSTGRES is the path of PostgreSQL's server. Patroni keeps its default timing: a lease of 30 s, which it
renews every 10 s, and 10 s of retries before a primary demotes itself.
"""

import itertools
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest
import requests
from etcd_applications import start_program, start_secure_store
from etcd_servers import hung_node, leader_kill, rolling_restart
from harness import HOST, TIMEOUT_S, wait_for
from security import run
from transfer import slowly

pytestmark = pytest.mark.slow

LEASE_S = 30
# PostgreSQL refuses to run as root. In a user namespace it has another ID, and still owns the test's files.
AS_ORDINARY_USER = ["unshare", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []


class Member:
    """One Patroni and its PostgreSQL."""

    def __init__(self, cleanup, store, name, settings):
        self.name, self.port = name, store.reserve_port()
        self.data, self.log = store.root / name, store.root / f"{name}.log"
        self.config = store.root / f"{name}.yml"
        api, postgres = f"{HOST}:{store.reserve_port()}", f"{HOST}:{self.port}"
        self.url = f"http://{api}"
        etcd3 = {"hosts": [node.http_address for node in store.nodes]}
        if store.nodes[0].tls:
            etcd3 |= {"protocol": "https", "cacert": str(store.root / "ca.pem")}
            etcd3 |= {"username": "default", "password": store.nodes[0].credentials[0]}
        config = {
            "scope": "orders",
            "name": name,
            "etcd3": etcd3,
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {"dcs": settings, "initdb": ["no-sync", {"locale": "C"}, {"encoding": "UTF8"}]},
            "postgresql": {
                "listen": postgres,
                "connect_address": postgres,
                "data_dir": str(self.data),
                "bin_dir": str(Path(os.environ["POSTGRES"]).parent),
                "pgpass": str(store.root / f"{name}.pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
            },
            # Patroni would otherwise arm the machine's watchdog device, if there is one.
            "watchdog": {"mode": "off"},
        }
        self.config.write_text(json.dumps(config))
        command = [*AS_ORDINARY_USER, sys.executable, "-m", "patroni", self.config]
        self.process = start_program(cleanup, self.log, command, start_new_session=True)
        cleanup.callback(self.crash_machine)

    def get(self, path):
        assert self.process.poll() is None, f"{self.name} exited: {self.log.read_text()[-400:]}"
        return requests.get(self.url + path, timeout=TIMEOUT_S)

    def wait_until(self, role):
        wait_for(f"{self.name} to be the {role}", slowly(lambda: self.get(f"/{role}").ok))

    def sql(self, statement):
        psql = Path(os.environ["POSTGRES"]).with_name("psql")
        return run(psql, "-XAt", "-h", HOST, "-p", self.port, "-U", "postgres", "-c", statement).strip()

    def members(self):
        """The roles that `patronictl list` prints."""
        command = [sys.executable, "-c", "from patroni.ctl import ctl; ctl()", "-c", self.config]
        return {row["Member"]: row["Role"] for row in json.loads(run(*command, "list", "-f", "json"))}

    def crash_postgres(self):
        """SIGQUIT ends all its processes without a checkpoint, and frees their shared memory."""
        pid_file = self.data / "postmaster.pid"
        with suppress(FileNotFoundError, ProcessLookupError, IndexError):
            os.kill(abs(int(pid_file.read_text().split()[0])), signal.SIGQUIT)
            wait_for("PostgreSQL to exit", lambda: not pid_file.exists())

    def crash_machine(self):
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
        self.crash_postgres()


@pytest.fixture
def new_pair(new_cluster, new_etcd, cleanup):
    """A factory of a store, a primary and a standby. The settings are Patroni's dynamic ones."""
    if not os.environ.get("POSTGRES") or not find_spec("patroni"):
        pytest.skip("needs Patroni, and the path of PostgreSQL in POSTGRES")
    if subprocess.call([*AS_ORDINARY_USER, "true"]) != 0:
        pytest.skip("needs the privilege to create a user namespace")

    def create(**settings):
        store = start_secure_store(new_cluster, new_etcd)
        primary = Member(cleanup, store, "first", settings)
        primary.wait_until("primary")
        primary.sql("CREATE TABLE orders (id int)")
        standby = Member(cleanup, store, "second", settings)
        standby.wait_until("replica")
        return store, primary, standby

    return create


def replicate(primary, standby, order):
    primary.sql(f"INSERT INTO orders VALUES ({order})")
    wait_for("the standby's copy", slowly(lambda: standby.sql(f"SELECT id FROM orders WHERE id = {order}")))


def test_primary_stays_through_faults(new_pair):
    store, primary, standby = new_pair()
    started = time.monotonic()
    steps = itertools.count(1)

    def progress():
        """One member writes to the store, and the other reads the change. That wakes both their loops."""
        step = next(steps)

        def write():
            return requests.patch(f"{primary.url}/config", json={"step": step}, timeout=TIMEOUT_S).ok

        def has_applied(member):
            # Patroni's loop saves the settings that its watch has delivered.
            return json.loads((member.data / "patroni.dynamic.json").read_text()).get("step") == step

        wait_for("a change of the settings", write)
        wait_for("both members to apply it", lambda: has_applied(primary) and has_applied(standby))
        replicate(primary, standby, step)

    leader_kill(store, progress)
    # Each member talks to one node, which it chooses at random.
    for node in store.nodes:
        hung_node(store, progress, node)
    rolling_restart(store, progress)
    # A lease whose renewals had no effect gets its chance to expire.
    time.sleep(max(0, started + LEASE_S + 5 - time.monotonic()))
    progress()

    assert standby.members() == {"first": "Leader", "second": "Replica"}
    assert primary.get("/primary").json()["timeline"] == 1
    for symptom in ("demot", "not owner of the lease", "lease disappeared", "acquired session lock"):
        assert symptom not in primary.log.read_text().lower()


def test_standby_takes_over_when_the_primarys_machine_dies(new_pair):
    store, primary, standby = new_pair()
    replicate(primary, standby, 1)
    primary.crash_machine()
    # The lease must also expire under a leader that has not granted it.
    leader_kill(store, lambda: None)
    assert_takes_over(standby)
    assert standby.members() == {"second": "Leader"}


def test_standby_takes_over_when_postgres_dies(new_pair):
    # By default, Patroni restarts PostgreSQL in place, and gives up the leader key only after 5 minutes.
    _, primary, standby = new_pair(primary_start_timeout=0)
    replicate(primary, standby, 1)
    wait_for("a candidate", slowly(lambda: primary.get("/cluster").text.count('"streaming"') == 1))
    primary.crash_postgres()
    assert_takes_over(standby)
    assert not primary.get("/primary").ok


def assert_takes_over(standby):
    standby.wait_until("primary")
    wait_for("the end of recovery", slowly(lambda: standby.sql("SELECT pg_is_in_recovery()") == "f"))
    standby.sql("INSERT INTO orders VALUES (2)")
    assert standby.sql("SELECT sum(id) FROM orders") == "3"

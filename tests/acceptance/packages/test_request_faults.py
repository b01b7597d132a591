"""The packages' objects say only what is true while requests fail, and leave nothing behind.

Each case has its own client, relay and keys, so all cases of a test wait for their timeouts at once.
"""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from actors import LONG_TTL, PACKAGES, start_actors, wait_for_no_leases
from faults import spawn
from harness import DEFAULT_ELECTIONS, LONG_REQUESTS, paused, wait_for
from relay import Relay

pytestmark = pytest.mark.slow
# The first renewal comes after a third of this time. The rest allows for a fault and a busy machine.
RENEWED_TTL = 45
# A late reply comes before the client gives up, unless the machine is busy.
LATE_S = 1.5


@pytest.fixture
def node(new_node):
    return new_node(LONG_REQUESTS)


@pytest.fixture
def run_cases(node, cleanup):
    """A function that calls each `case(actor, relay, key, *arguments)` for each library."""
    processes = start_actors(cleanup, node, *PACKAGES)

    def run(process, number, case, *arguments):
        relay = Relay(cleanup, node)
        try:
            case(process.connect(relay.port), relay, f"{process.library}:{number}:", *arguments)
            relay.wait_until_unused()
        except AssertionError as error:
            error.add_note(f"in {case.__name__}{arguments} of {process.library}")
            raise

    def run_cases(*cases):
        runs = [(it, number, *case) for it in processes for number, case in enumerate(cases)]
        with ThreadPoolExecutor(len(runs)) as pool:
            list(pool.map(lambda it: run(*it), runs))
        wait_for_no_leases(node)
        for process in processes:
            process.wait_until_idle()
        return processes

    return run_cases


@pytest.mark.parametrize("fault", ["late", "lost", "error", "silent"])
def test_fault_at_each_request(node, run_cases, fault):
    def outlast(relay):
        relay.wait_for_fault()
        if fault == "late":
            time.sleep(LATE_S)
            relay.resume()

    def acquisition(actor, relay, key, command):
        relay.arm(fault, command)
        actor.lock(key)
        outlast(relay)
        assert actor.token() == node.call("GETREV", key)[1]
        actor.unlock()

    def renewal(actor, relay, key):
        actor.lock(key, RENEWED_TTL)
        token = actor.token()
        relay.arm(fault, "TXN")
        outlast(relay)
        wait_for("another renewal", lambda: relay.commands.count("TXN") >= 3)
        assert actor.status("lock")["ok"] and node.call("GETREV", key)[1] == token
        actor.unlock()
        assert not actor.has("lost")

    def release(actor, relay, key):
        actor.lock(key)
        actor.token()
        relay.arm(fault, "LEASE")
        actor.unlock()
        outlast(relay)
        assert not actor.status("lock")["ok"] and not actor.has("lost")

    def leader(actor, relay, key):
        node.call("SET", key, "web-1")
        relay.arm(fault, "GET")
        actor.send("leader", key=key)
        outlast(relay)
        assert actor.expect("leader")["value"] == "web-1"

    def registration(actor, relay, key, faulty):
        steps = [
            (
                "register",
                "TXN",
                b"a",
                {"prefix": key, "instance": "", "value": "a", "ttl": LONG_TTL},
            ),
            ("update", "TXN", b"b", {"value": "b"}),
            ("deregister", "LEASE", None, {}),
        ]
        for op, command, value, fields in steps:
            if op == faulty:
                relay.arm(fault, command)
            actor.send(op, **fields)
            if op == faulty:
                outlast(relay)
            actor.expect(op.removesuffix("e") + "ed")
            assert actor.status("registration")["ok"] == bool(value)
            assert not value or node.call("GET", key) == value

    def restoration(actor, relay, key):
        actor.register(key, "up", ttl=6)
        relay.arm(fault, "TXN")
        node.call("DEL", key)
        outlast(relay)
        wait_for("the key", lambda: node.call("GET", key) == b"up")
        actor.wait_until_ok("registration")
        actor.ask("deregister", "deregistered")

    def copy(actor, relay, key, command, is_started):
        node.call("SET", f"{key}a", "1")
        if is_started:
            actor.ask("config", "config", prefix=key)
        relay.arm(fault, command)
        if not is_started:
            actor.send("config", prefix=key)
        node.call("APPEND", f"{key}a", "2")
        node.call("HSET", f"{key}hash", "field", "value")
        outlast(relay)
        actor.expect("config", items={"a": "12", "hash": ""})
        actor.wait_until_ok("config")
        actor.ask("close", "closed")

    # A library's own first request may fail without an effect.
    handshake = [] if fault == "error" else [""]
    run_cases(
        *((acquisition, it) for it in [*handshake, "ACQUIRE", "TXN", "INFO"]),
        (renewal,),
        (release,),
        (leader,),
        *((registration, it) for it in ["register", "update", "deregister"]),
        (restoration,),
        *((copy, it, False) for it in [*handshake, "KRANGE", "INFO", "KREAD"]),
        *((copy, it, True) for it in ["KRANGE", "KREAD"]),
    )


def test_lock_is_not_acquired_with_a_confirmation_that_outlasts_it(node, run_cases):
    def case(actor, relay, key, timeout):
        relay.arm("late", "TXN")
        actor.lock(key, ttl=1, timeout=timeout)
        relay.wait_for_fault()
        wait_for(key, lambda: node.call("ACQUIRE", key, "successor", 1, "PX", 600_000))
        relay.resume()
        assert actor.expect("acquired", "timeout")["event"] == "timeout"

    run_cases((case, 0.9), (case, 4))


@pytest.mark.parametrize("fault", ["late", "lost", "error", "silent"])
def test_fault_at_each_request_of_the_rust_lock(node, cleanup, fault):
    (program,) = start_actors(cleanup, node, "rust")

    def case(command):
        relay = Relay(cleanup, node)
        actor = program.connect(relay.port)
        relay.arm(fault, command)
        if fault == "late":
            spawn(lambda: (relay.wait_for_fault(), time.sleep(LATE_S), relay.resume()))
        actor.lock(command, RENEWED_TTL)
        assert actor.token() == node.call("GETREV", command)[1]
        actor.unlock()
        relay.wait_for_fault()
        relay.wait_until_unused()

    with ThreadPoolExecutor() as pool:
        list(pool.map(case, ["GETREV", "TXN", "LEASE"]))
    wait_for_no_leases(node)


def test_rust_lock_is_not_acquired_with_a_confirmation_that_outlasts_it(node, cleanup):
    relay = Relay(cleanup, node)
    actor = start_actors(cleanup, node, "rust")[0].connect(relay.port)
    relay.arm("late", "TXN")
    actor.lock("lock", ttl=3, timeout=4)
    relay.wait_for_fault()
    with paused([actor]):
        wait_for("the lock", lambda: node.call("ACQUIRE", "lock", "successor", 1, "PX", 600_000))
        relay.resume()
    assert actor.expect("acquired", "timeout")["event"] == "timeout"


def test_silence_is_reported(node, run_cases):
    def case(actor, relay, key):
        actor.register(f"{key}web", "up", ttl=3)
        actor.ask("config", "config", prefix=f"{key}c:")
        actor.lock(key, ttl=3)
        actor.token()
        relay.is_silent = True
        actor.expect("lost")
        actor.wait_for_error("lock", "no renewal was confirmed")
        for of in ("registration", "config"):
            actor.wait_for_error(of, "no reply|no renewal was confirmed|not been updated")
        node.call("SET", f"{key}c:a", 1)
        # The connections that are open now stay silent.
        relay.is_silent = False
        actor.expect("config", items={"a": "1"})
        actor.wait_until_ok("registration")
        actor.unlock()
        actor.ask("deregister", "deregistered")
        actor.ask("close", "closed")

    run_cases((case,))


def test_refused_update_keeps_the_registration(node, run_cases):
    def case(actor, relay, key):
        actor.register(key, "first")
        relay.arm("refused", "TXN")
        assert "refused by the relay" in actor.ask("update", "refused", value="second")["message"]
        assert actor.status("registration")["ok"] and node.call("GET", key) == b"first"
        actor.ask("update", "updated", value="third")
        assert node.call("GET", key) == b"third"
        actor.ask("deregister", "deregistered")

    run_cases((case,))


def test_locks_in_a_loop_share_a_connection(run_cases):
    def case(actor, relay, key):
        actor.ask("cycle", "cycled", key=key, rounds=40)
        # A stall can outlast the time for which an idle connection is kept.
        assert relay.opened < 10

    for process in run_cases((case,)):
        # Only a stall may cause a retry.
        assert not (log := process.log()) or "no reply" in log


@pytest.mark.parametrize("reconnects", [True, False])
def test_another_cluster_is_noticed(node, new_cluster, cleanup, tmp_path, reconnects):
    """A restored cluster has the same keys, leases and revisions, so only its lineage differs."""
    node.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-info")
    holders, watchers, relays = [], [], []
    for process in start_actors(cleanup, node, *PACKAGES):
        relays.append(relay := Relay(cleanup, node))
        holders.append(holder := process.connect(relay.port))
        holder.lock(holder.library, RENEWED_TTL)
        holder.token()
        holder.register(f"web:{holder.library}", "up", ttl=3)
        watchers.append(holder)
        watchers.append(process.connect(relay.port, "app", "secret"))
    for actor in watchers:
        actor.ask("config", "config", prefix="c:")
    node.back_up(tmp_path / "backup")
    node.call("SET", "c:lost", 1)
    for actor in watchers:
        actor.expect("config", items={"lost": "1"})

    (restored,) = new_cluster(1, DEFAULT_ELECTIONS).nodes
    restored.restore(tmp_path / "backup")
    restored.start()
    restored.wait_healthy()
    restored.call("SET", "c:new", 2)
    restored.call("DEL", *(f"web:{library}" for library in PACKAGES))
    for relay in relays:
        relay.node = restored
        if reconnects:
            relay.drop()
    for actor in watchers:
        actor.expect("config", items={"new": "2"})
    for actor in holders:
        actor.expect("lost")
        actor.wait_for_error("lock", "another cluster")
        actor.unlock()
        wait_for("the entry", lambda actor=actor: restored.call("GET", f"web:{actor.library}"))
        actor.ask("deregister", "deregistered")
        actor.lock(actor.library)
        assert actor.token() == restored.call("GETREV", actor.library)[1]
        actor.unlock()
    wait_for_no_leases(restored)

"""One set of scenarios for the Python and Node packages, and for the Rust client's lock.

A scenario that needs a cluster or must wait for a TTL runs all libraries at once, on separate keys.
"""

import functools
import socket
import time

import pytest
from actors import (
    LOCKS,
    LONG_TTL,
    PACKAGES,
    SHORT_TTL,
    start_actors,
    wait_for_no_leases,
)
from client_proxy import Links, Proxy
from harness import KIB, MIB, encode, paused, wait_for

pytestmark = pytest.mark.slow
# redis-py's socket timeout, which is the shortest among the libraries.
DEFAULT_TIMEOUT_S = 5


@pytest.fixture
def start(cleanup):
    """A function that starts one actor for each of the libraries."""
    return functools.partial(start_actors, cleanup)


def wait_for_waiters(node, count):
    wait_for(f"{count} waiters", lambda: node.info()["blocked_clients"] == count)


def take_over(server, key):
    """Wait for the lock as another client, and return the token."""
    return wait_for(key, lambda: server.call("ACQUIRE", key, "successor", 1, "PX", 600_000))


def wait_for_renewals(server, leases):
    least = {lease: server.call("LEASE", "TTL", lease)[0] for lease in leases}

    def are_renewed():
        for lease in list(least):
            left = server.call("LEASE", "TTL", lease)[0]
            if left > least[lease] + 1000:
                del least[lease]
            else:
                least[lease] = min(left, least[lease])
        return not least

    wait_for("a renewal of each lease", are_renewed)


@pytest.mark.parametrize("library", LOCKS)
def test_lock_excludes_times_out_and_passes_on(node, start, library):
    actor, rival = start(node, library, "python" if library == "rust" else "rust")
    rival.lock("lock")
    tokens = [rival.token()]
    for timeout in (0, 1):
        began = time.monotonic()
        actor.lock("lock", timeout=timeout)
        actor.expect("timeout")
        assert time.monotonic() - began >= timeout * 0.9
    wait_for_waiters(node, 0)
    actor.lock("lock")
    wait_for_waiters(node, 1)
    assert not actor.has("acquired")
    rival.unlock()
    tokens.append(actor.token())
    assert node.call("GETREV", "lock")[1] == tokens[-1]
    actor.unlock()
    wait_for("the release", lambda: not node.call("EXISTS", "lock"))

    def try_once():
        actor.lock("lock", timeout=0)
        return actor.expect("acquired", "timeout").get("token")

    # A try also fails if the node is too slow.
    tokens.append(wait_for("a successful try", try_once))
    actor.unlock()
    assert tokens == sorted(set(tokens))
    wait_for_no_leases(node)
    assert not actor.has("lost")


def test_threads_and_tasks_that_share_a_lock_exclude_each_other(node, start):
    actors = start(node, *PACKAGES)
    for actor in actors:
        actor.send("contend", key="lock", tasks=4, rounds=5)
    tokens = set()
    for actor in actors:
        result = actor.expect("contended")
        assert result["overlaps"] == 0, actor.library
        assert result["tokens"] == sorted(result["tokens"]), actor.library
        tokens.update(result["tokens"])
    assert len(tokens) == len(actors) * 4 * 5


def test_waiter_keeps_its_place_beyond_the_default_timeout(node, start):
    overtaken = start(node, *LOCKS)
    # A waiter can be overtaken if the lock is released between two of its requests, or if it stalls
    # for long. One that goes to the back is overtaken in every attempt.
    for attempt in range(5):
        keys = {actor: f"{actor.library}:{attempt}" for actor in overtaken}
        for actor, key in keys.items():
            node.call("SET", key, "first")
            actor.lock(key)
        wait_for_waiters(node, len(keys))
        for key in keys.values():
            node.connect().sendall(encode(("ACQUIRE", key, "later", 0, "PX", 600_000)))
        wait_for_waiters(node, 2 * len(keys))
        time.sleep(DEFAULT_TIMEOUT_S + 1)
        overtaken = []
        for actor, key in keys.items():
            node.call("DEL", key)
            if wait_for("the next holder", functools.partial(node.call, "GET", key)) == b"later":
                overtaken.append(actor)
                node.call("DEL", key)
            actor.token()
            actor.unlock()
        if not overtaken:
            break
    assert [actor.library for actor in overtaken] == []


@pytest.mark.parametrize("edit", ["DEL {}", "SET {} edited KEEPTTL", "LEASE REVOKE {}"])
def test_holder_notices_that_its_lock_was_broken(node, start, edit):
    actors = start(node, *LOCKS)
    for actor in actors:
        actor.lock(actor.library, SHORT_TTL)
    for actor in actors:
        actor.token()
    targets = node.call("LEASE", "LIST") if "LEASE" in edit else LOCKS
    node.pipeline(*(edit.format(target).split() for target in targets))
    for actor in actors:
        actor.expect("lost")


def test_paused_holder_is_fenced_and_leaves_its_successor_alone(node, start):
    actors = start(node, *LOCKS)
    for actor in actors:
        actor.lock(actor.library, SHORT_TTL)
    tokens = {actor: actor.token() for actor in actors}
    # rkv-cli has exited if a stall has already cost it the lock.
    with paused(actor for actor in actors if not actor.has("lost")):
        for actor in actors:
            assert take_over(node, actor.library) > tokens[actor]
    for actor in actors:
        actor.expect("lost")
        if actor.library != "rust":
            actor.unlock()
        assert node.call("GET", actor.library) == b"successor"


def test_everything_outlasts_a_leader_kill(new_cluster, start):
    cluster = new_cluster(3).start()
    proxy = Proxy(cluster).start()
    holders, waiters = start(proxy, *LOCKS), start(proxy, *LOCKS[1:], LOCKS[0])
    watchers = holders[: len(PACKAGES)]
    for actor in watchers:
        actor.send("config", prefix="config:")
        actor.expect("config", items={})
    for holder in holders:
        holder.lock(holder.library, ttl=60)
    tokens = [holder.token() for holder in holders]
    for holder, waiter in zip(holders, waiters):
        waiter.lock(holder.library)
    blocked = len(waiters) + len(watchers)
    wait_for("waiters", lambda: sum(n.info()["blocked_clients"] for n in cluster.nodes) >= blocked)

    cluster.leader_first()[0].kill()
    wait_for("a new leader", lambda: proxy.call("SET", "config:mode", "fast"))
    for actor in watchers:
        actor.expect("config", items={"mode": "fast"})
    wait_for_renewals(proxy, proxy.call("LEASE", "LIST"))
    for holder, waiter, token in zip(holders, waiters, tokens):
        assert proxy.call("GETREV", holder.library)[1] == token
        assert not holder.has("lost") and not waiter.has("acquired")
        holder.unlock()
        assert waiter.token() > token


def test_partition_ends_locks_and_the_rest_recovers(new_cluster, start):
    cluster = new_cluster(3)
    links = Links(cluster)
    proxy = Proxy(cluster.start()).start()
    node = cluster.nodes[0]
    actors = start(proxy, *LOCKS)
    services = actors[: len(PACKAGES)]
    everyone = dict.fromkeys(PACKAGES, "up")
    for actor in services:
        actor.send("register", prefix="web:", instance=actor.library, value="up", ttl=SHORT_TTL)
        actor.expect("registered")
        actor.send("instances", prefix="web:")
    for actor in services:
        actor.expect("instances", items=everyone)
    for actor in actors:
        actor.lock(actor.library, SHORT_TTL)
    tokens = {actor: actor.token() for actor in actors}

    with links.cut(cluster.nodes):
        for actor in actors:
            # The renewals hang, so only the holder's own clock can report the loss.
            actor.expect("lost")
            assert take_over(node, actor.library) > tokens[actor]
        wait_for("the entries to expire", lambda: node.call("KRANGE", "web:", "web;")[1] == [])
        wait_for("a write", lambda: node.call("SET", "web:new", "up"))
    for actor in services:
        actor.expect("instances", items=everyone | {"new": "up"})
        actor.unlock()
        owner = wait_for("a read", functools.partial(node.call, "GET", actor.library))
        assert owner == b"successor"


def test_each_library_leads_and_all_observe_it(node, start):
    actors = start(node, *PACKAGES)
    # This key has the election's key as a prefix.
    node.call("SET", "leader:other", "0:other")
    for actor in actors:
        actor.send("observe", key="leader")
        assert actor.expect("leader")["value"] is None
    previous, tokens = None, []
    for candidate in actors:
        value = f"{candidate.library}:8080 é"
        candidate.send("campaign", key="leader", value=value, ttl=LONG_TTL)
        if previous:
            wait_for_waiters(node, len(actors) + 1)
            assert not candidate.has("elected")
            previous.send("resign")
            previous.expect("resigned")
        tokens.append(candidate.expect("elected")["token"])
        for actor in actors:
            actor.expect("leader", value=value)
        previous = candidate
    assert tokens == sorted(set(tokens))
    previous.send("resign")
    for actor in actors:
        actor.expect("leader", value=None)
        assert not actor.has("lost")


def test_deposed_leader_is_notified_and_can_lead_again(node, start):
    actors = start(node, *PACKAGES)
    for actor in actors:
        actor.send("campaign", key=actor.library, value="first", ttl=SHORT_TTL)
    tokens = {actor: actor.expect("elected")["token"] for actor in actors}
    node.call("DEL", *PACKAGES)
    for actor in actors:
        actor.expect("lost")
        actor.send("campaign", key=actor.library, value="second", ttl=LONG_TTL)
        assert actor.expect("elected")["token"] > tokens[actor]


def test_registry_follows_its_instances(node, start):
    watchers, services = start(node, *PACKAGES), start(node, *PACKAGES)

    def expect_everywhere(items):
        for actor in watchers:
            actor.expect("instances", items=items)

    def register(actors, ttl):
        for actor in actors:
            actor.send("register", prefix="web:", instance=actor.library, value="up", ttl=ttl)
            actor.expect("registered")
        expect_everywhere(dict.fromkeys(PACKAGES, "up"))

    for actor in watchers:
        actor.send("instances", prefix="web:")
    expect_everywhere({})
    register(watchers, LONG_TTL)
    for actor in watchers:
        actor.send("deregister")
        actor.expect("deregistered")
    expect_everywhere({})

    register(services, SHORT_TTL)
    node.pipeline(*(("LEASE", "REVOKE", lease) for lease in node.call("LEASE", "LIST")))
    node.call("SET", "web:static", "up")
    expect_everywhere(dict.fromkeys([*PACKAGES, "static"], "up"))
    for actor in services:
        actor.process.kill()
    expect_everywhere({"static": "up"})


@pytest.mark.parametrize("library", PACKAGES)
def test_config_follows_every_kind_of_change(node, start, library):
    (actor,) = start(node, library)
    items = {f"key{number}": "v" for number in range(2500)}
    node.pipeline(*(("SET", f"c:{key}", value) for key, value in items.items()))
    node.call("MSET", "c", "outside", "c;", "outside")
    actor.send("config", prefix="c:")
    assert actor.expect("config")["items"] == items
    large = "v" * 9 * MIB
    for command, items in [
        (["FLUSHDB"], {}),
        (["SET", "c:a", "é"], {"a": "é"}),
        (["APPEND", "c:a", "2"], {"a": "é2"}),
        (["RENAME", "c:a", "c:b"], {"b": "é2"}),
        (["MSET", "c:a", "", "d:a", "outside"], {"a": "", "b": "é2"}),
        (["PEXPIRE", "c:b", 1], {"a": ""}),
        (["SET", "c:a", large], {"a": large}),
        (["DEL", "c:a"], {}),
    ]:
        node.call(*command)
        actor.expect("config", items=items)


@pytest.mark.parametrize("library", PACKAGES)
def test_config_shows_only_whole_transactions(node, start, library):
    def write(version, count, size):
        value = str(version).ljust(size)
        return ("MSET", "c:host", version, *(it for n in range(count) for it in (f"c:{n}", value)))

    def check_until(version):
        while True:
            items = actor.expect("config")["items"]
            assert items["host"] == items["0"].strip() == items["1"].strip()
            if len(items) > 3:
                assert len(items) == 1501 and len({items[str(n)] for n in range(2, 1500)}) == 1
            if items["host"] == str(version):
                return

    (actor,) = start(node, library)
    node.call(*write(0, 2, 1))
    actor.send("config", prefix="c:")
    check_until(0)
    for version, (count, size) in enumerate([(2, 140 * KIB), (2, 9 * MIB), (1500, 1)], 1):
        node.call(*write(version, count, size))
        check_until(version)
    with paused([actor]):
        node.pipeline(*(write(version, 2, 1) for version in range(4, 1000)))
    check_until(999)


def test_config_is_read_again_once_its_revision_is_gone(node, start):
    actors = start(node, *PACKAGES)
    node.call("SET", "c:old", 1)
    for actor in actors:
        actor.send("config", prefix="c:")
        actor.expect("config", items={"old": "1"})
    with paused(actors):
        wait_for_waiters(node, 0)
        revision = node.call("SET", "c:new", 2, "REV")
        node.call("DEL", "c:old")
        for _ in range(80):
            node.call("SET", "other", b"v" * 256 * KIB)
        assert node.pipeline(("KREAD", "c:", revision))[0].code == "COMPACTED"
    for actor in actors:
        actor.expect("config", items={"new": "2"})


def test_registration_that_lost_its_lease_keeps_the_value_of_its_replacement(node, start):
    actors = start(node, *PACKAGES)
    for actor in actors:
        actor.send("register", prefix="web:", instance=actor.library, value="old", ttl=3)
        actor.expect("registered")
    keys = [f"web:{library}" for library in PACKAGES]
    node.pipeline(*(("SET", key, "new") for key in keys))
    # An actor that replaces its lease twice has finished the write after the first loss.
    for _ in range(2):
        node.pipeline(*(("LEASE", "REVOKE", lease) for lease in node.call("LEASE", "LIST")))
        wait_for("new leases", lambda: len(node.call("LEASE", "LIST")) >= len(actors))
    for actor in actors:
        actor.send("deregister")
        actor.expect("deregistered")
    assert [node.call("EXISTS", key) for key in keys] == [1] * len(keys)


def test_owner_names_the_process(node, start):
    for actor in start(node, *PACKAGES):
        actor.lock(actor.library)
        actor.token()
        actor.ask("campaign", "elected", key=f"leader:{actor.library}", value="a", ttl=LONG_TTL)
        host, pid = socket.gethostname(), actor.process.pid
        _, owner, _, _, lease, _ = node.call("LOCKINFO", actor.library)
        assert owner.decode() == f"{host}:{pid}:{int(lease)}"
        assert node.call("GET", f"leader:{actor.library}").decode().startswith(f"{host}/{pid}/")


def test_leader_from_another_client_is_reported_with_its_whole_value(node, start):
    actors = start(node, *PACKAGES)
    for actor in actors:
        actor.send("observe", key="leader")
    values = {it: it for it in ["web-1:8080", "http://web-1/1/a:80", "[::1]:80", "web-1", ":"]}
    # A candidate with version 0.8 of a package.
    values["0123456789abcdef" * 2 + ":web-2:8080"] = "web-2:8080"
    for owner, value in values.items():
        node.call("SET", "leader", owner)
        for actor in actors:
            actor.expect("leader", value=value)
            assert actor.ask("leader", "leader", key="leader")["value"] == value


def test_registration_changes_its_value_without_a_gap(node, start):
    for actor in start(node, *PACKAGES):
        key = actor.library
        actor.register(key, "starting")
        _, revision = node.call("GETREV", key)
        actor.ask("update", "updated", value="up")
        changes = node.call("KREAD", key, revision)[1]
        assert {(change[0], change[3:4] == [b"up"]) for change in changes} == {(b"set", True)}
        assert len(node.call("LEASE", "LIST")) == 1
        actor.ask("deregister", "deregistered")
        actor.wait_for_error("registration", "deregistered")
        assert "deregistered" in actor.ask("update", "refused", value="late")["message"]
        wait_for_no_leases(node)
        assert not node.call("EXISTS", key)


def test_overwritten_registration_says_so_and_returns_with_its_latest_value(node, start):
    actors = start(node, *PACKAGES)
    for actor in actors:
        actor.register(actor.library, "starting", ttl=3)
        actor.ask("update", "updated", value="up")
        node.call("SET", actor.library, "successor")
    for actor in actors:
        actor.wait_for_error("registration", "overwritten")
    node.call("DEL", *PACKAGES)
    for actor in actors:
        actor.wait_until_ok("registration")
    wait_for("the values", lambda: node.call("MGET", *PACKAGES) == [b"up"] * len(PACKAGES))


def test_retired_password_is_reported(node, start):
    node.call("ACL", "SETUSER", "app", "on", ">old", "~*", "+@all")
    actors = [actor.connect(node.port, "app", "old") for actor in start(node, *PACKAGES)]
    for actor in actors:
        actor.register(f"web:{actor.library}", "up", ttl=3)
        actor.ask("config", "config", prefix="c:")
        actor.lock(actor.library, SHORT_TTL)
        actor.token()
    node.call("ACL", "SETUSER", "app", "resetpass", ">new")
    node.call("CLIENT", "KILL", "USER", "app")
    for actor in actors:
        actor.wait_for_error("registration", "invalid username-password")
        actor.wait_for_error("config", "invalid username-password")
        actor.expect("lost")
        actor.wait_for_error("lock", "lost the lock")
        assert "invalid username-password" in actor.log()
    node.call("ACL", "SETUSER", "app", ">old")
    for actor in actors:
        actor.wait_until_ok("registration")
        actor.wait_until_ok("config")
        actor.ask("close", "closed")
        actor.wait_for_error("config", "closed")


def test_wrong_port_is_reported(node, new_cluster, start):
    port = new_cluster(0).reserve_port()
    for actor in start(node, *PACKAGES):
        actor.connect(port).send("register", prefix="web:", instance="a", value="up", ttl=LONG_TTL)
        wait_for("the cause", lambda actor=actor: f"{port}" in actor.log())


def test_documented_permissions_are_enough(node, start):
    commands = ["+acquire", "+txn", "+lease", "+get", "+set", "+krange", "+kread", "+info"]
    node.call("ACL", "SETUSER", "app", "on", ">secret", "~app:*", *commands)
    for process in start(node, *PACKAGES):
        actor = process.connect(node.port, "app", "secret")
        actor.send("config", prefix="app:web")
        actor.register("app:web", "starting")
        actor.ask("update", "updated", value="up")
        actor.expect("config", items={"": "up"})
        actor.lock("app:lock")
        actor.token()
        actor.ask("campaign", "elected", key="app:leader", value="a", ttl=LONG_TTL)
        assert actor.ask("leader", "leader", key="app:leader")["value"] == "a"
        actor.unlock()
        actor.ask("resign", "resigned")
        actor.ask("deregister", "deregistered")
        wait_for_no_leases(node)

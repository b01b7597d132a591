"""The Python package's installation, and the behaviour that the shared scenarios cannot express."""

import asyncio
import gc
import importlib
import os
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import redis
import redis.asyncio
from actors import python_env, wait_for_no_leases
from harness import HOST, MIB, ROOT, TIMEOUT_S, paused, wait_for
from redis.exceptions import LockError, LockNotOwnedError, NoPermissionError
from security import CA, install, issue, trusting

PACKAGE = ROOT / "packages/python"
LONG_TTL = 600


@pytest.fixture
def raftkv(monkeypatch):
    monkeypatch.syspath_prepend(PACKAGE)
    importlib.import_module("raftkv.asyncio")
    return importlib.import_module("raftkv")


@pytest.fixture
def client(node):
    with redis.Redis(HOST, node.port, socket_timeout=TIMEOUT_S) as client:
        yield client


@pytest.mark.slow
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_package_installs_outside_the_checkout(node, tmp_path, source):
    def pip(command, *arguments):
        offline = ["--no-build-isolation", "--no-deps", "--no-index", "--no-cache-dir"]
        program = [sys.executable, "-m", "pip", "--disable-pip-version-check", command, "-q"]
        subprocess.check_call([*program, *offline, *arguments], cwd=tmp_path)

    if source == "wheel":
        pip("wheel", PACKAGE)
        (requirement,) = tmp_path.glob("raftkv-*-py3-none-any.whl")
    else:
        # A new repository also covers uncommitted changes, and a tree that is not a checkout.
        repository = tmp_path / "repository"
        shutil.copytree(PACKAGE, repository / "packages/python")
        shutil.copy(ROOT / ".gitignore", repository)
        git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
        for command in ("init -q", "add .", "commit -q --no-gpg-sign -m test"):
            subprocess.check_call([*git, *command.split()], cwd=repository)
        requirement = f"git+file://{repository}#subdirectory=packages/python"
    site = tmp_path / "site"
    pip("install", "--target", site, requirement)

    assert (site / "raftkv/py.typed").exists()
    (metadata,) = site.glob("raftkv-*.dist-info")
    version = metadata.stem.removeprefix("raftkv-")
    assert f'\nversion = "{version}"\n' in (ROOT / "Cargo.toml").read_text()
    program = f"""
import raftkv.asyncio, redis
with raftkv.Lock(redis.Redis("{HOST}", {node.port}), "lock", {LONG_TTL}) as lock:
    print(lock.held, raftkv.__file__)
"""
    env = os.environ | {"PYTHONPATH": str(site)}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=site.parent, env=env)
    assert output.decode() == f"True {site}/raftkv/__init__.py\n"


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("decode_responses", [False, True])
def test_values_do_not_depend_on_the_client(raftkv, node, protocol, decode_responses):
    node.call("SET", b"c:\xff", "é".encode()[:1])
    node.call("HSET", "c:hash", "field", "value")
    with redis.Redis(HOST, node.port, protocol=protocol, decode_responses=decode_responses) as r:
        with raftkv.Config(r, "c:") as config:
            assert config.items == {"\udcff": "\udcc3", "hash": ""}
            node.call("APPEND", b"c:\xff", "é".encode()[1:])
            wait_for("the whole character", lambda: config.get("\udcff") == "é")
        election = raftkv.Election(r, "leader", LONG_TTL)
        assert election.leader() is None
        election.campaign("é:1")
        assert election.leader() == "é:1"
        election.resign()


def test_mistakes_are_reported(raftkv, node, client):
    lock = raftkv.Lock(client, "lock")
    node.call("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-kread")
    reader = redis.Redis(HOST, node.port, username="reader", password="secret")
    node.call("ACL", "SETUSER", "guest", "on", ">secret", "~other:*", "+@all")
    guest = redis.Redis(HOST, node.port, username="guest", password="secret")
    stranger = redis.Redis(HOST, node.port, username="guest", password="wrong", retry=None)
    with reader, guest, stranger:
        for error, mistake in [
            (ValueError, lambda: raftkv.Lock(client, "lock", ttl=0)),
            (ValueError, lambda: lock.acquire(-1)),
            (NoPermissionError, raftkv.Config(reader, "c:").start),
            (TypeError, lambda: raftkv.asyncio.Lock(client, "lock")),
            (LockError, lock.release),
            (LockError, lambda: lock.token),
            (RuntimeError, lambda: raftkv.Config(client, "c:").items),
            (NoPermissionError, raftkv.Lock(guest, "lock").acquire),
            (NoPermissionError, raftkv.Config(guest, "c:").start),
            (NoPermissionError, lambda: raftkv.Registry(guest, "web:").register("a", "up")),
            (redis.AuthenticationError, raftkv.Lock(stranger, "lock").acquire),
        ]:
            with pytest.raises(error):
                mistake()
        wait_for_no_leases(node)


@pytest.mark.slow
def test_lost_lock_still_excludes_the_threads_that_share_it(raftkv, node, client):
    reported = threading.Event()
    lock = raftkv.Lock(client, "lock", ttl=3, on_lost=reported.set)
    with ThreadPoolExecutor() as pool:
        with pytest.raises(LockNotOwnedError), lock:
            node.call("DEL", "lock")
            assert reported.wait(TIMEOUT_S) and lock.lost.is_set() and not lock.held
            assert not pool.submit(lock.try_acquire).result()
        # One thread may release what another has acquired.
        assert pool.submit(lock.acquire).result()
        lock.release()


@pytest.mark.slow
def test_timeouts_hold_while_the_node_hangs(raftkv, node, client):
    lock = raftkv.Lock(client, "lock", LONG_TTL)
    client.ping()
    with paused([node]):
        began = time.monotonic()
        with pytest.raises(redis.TimeoutError):
            lock.acquire(0.1)
        with pytest.raises(redis.TimeoutError):
            raftkv.Config(client, "c:").start(0.1)
        assert time.monotonic() - began < TIMEOUT_S
    # The node grants the abandoned request, and the package must release that lock.
    assert lock.acquire(TIMEOUT_S)
    lock.release()
    wait_for_no_leases(node)


def test_cancelled_tasks_leave_no_lock(raftkv, node):
    async def scenario():
        async with redis.asyncio.Redis(host=HOST, port=node.port) as client:
            lock = raftkv.asyncio.Lock(client, "lock", LONG_TTL)
            # Each round cancels an acquisition and a release at a later point.
            for steps in range(0, 60, 3):
                for operation in (lock.acquire, lock.release):
                    if operation == lock.release and not lock.held:
                        assert await lock.acquire(TIMEOUT_S)
                    task = asyncio.create_task(operation())
                    for _ in range(steps + 1):
                        await asyncio.sleep(0)
                    task.cancel()
                    await asyncio.wait([task])
            await asyncio.to_thread(wait_for_no_leases, node)

    asyncio.run(scenario())


def test_waiters_take_no_connection_of_the_application(raftkv, node):
    async def scenario():
        async with redis.asyncio.Redis(host=HOST, port=node.port, max_connections=2) as client:
            locks = [raftkv.asyncio.Lock(client, "lock", LONG_TTL) for _ in range(6)]

            async def work(lock):
                async with lock:
                    await asyncio.to_thread(wait_for, "all waiters", is_ready)
                    await client.incr("entered")

            def is_ready():
                return node.call("GET", "entered") or len(node.call("LOCKINFO", "lock")[-1]) == 5

            await asyncio.gather(*map(work, locks))
        await asyncio.to_thread(wait_for, "the connections to close", are_closed)

    def are_closed():
        return b"lib-name=redis-py" not in node.call("CLIENT", "LIST")

    asyncio.run(scenario())
    assert node.call("GET", "entered") == b"6"


def test_acquisition_and_release_share_one_connection(raftkv, node, monkeypatch):
    opened = []

    def connect(self, original=redis.asyncio.Connection._connect):
        opened.append(self)
        return original(self)

    async def scenario():
        async with redis.asyncio.Redis(host=HOST, port=node.port) as client:
            holder, rival = (raftkv.asyncio.Lock(client, "lock", LONG_TTL) for _ in range(2))
            async with holder:
                assert not await rival.try_acquire()

    monkeypatch.setattr(redis.asyncio.Connection, "_connect", connect)
    asyncio.run(scenario())
    assert len(opened) == 2


def test_lock_works_on_other_kinds_of_client(raftkv, node):
    single = redis.Redis(HOST, node.port, single_connection_client=True)
    blocking = redis.BlockingConnectionPool(1, host=HOST, port=node.port)
    node.wait_for_recorded_address()
    (name,) = single.sentinel_masters()
    sentinel = redis.Sentinel([(HOST, node.port)]).master_for(name)
    sentinel.ping()
    for client in (single, redis.Redis(connection_pool=blocking), sentinel):
        with client, raftkv.Lock(client, "lock", LONG_TTL) as lock:
            assert client.execute_command("GETREV", "lock")[1] == lock.token
    blocking.disconnect()


def test_connections_have_the_clients_tls_settings_and_database(raftkv, node, tmp_path):
    async def lock_with_asyncio():
        async with raftkv.asyncio.Lock(redis.asyncio.from_url(url), "c:lock", LONG_TTL):
            await asyncio.to_thread(wait_for, "the key", lambda: config.get("lock"))
            assert not await asyncio.to_thread(raftkv.Lock(client, "c:lock").try_acquire)
            assert not node.call("EXISTS", "c:lock")

    node.stop()
    ca = issue(tmp_path / "ca.pem", None, CA)
    install(node, issue(tmp_path / "node.pem", ca), ca)
    node.tls = trusting(ca)
    node.start()
    node.wait_healthy()
    url = f"rediss://{node.address}/1?ssl_ca_certs={ca}"
    with redis.from_url(url) as client, raftkv.Config(client, "c:") as config:
        asyncio.run(lock_with_asyncio())


def test_resignation_ends_a_campaign_that_waits(raftkv, node, client):
    first, second = (raftkv.Election(client, "leader", LONG_TTL) for _ in range(2))
    first.campaign("first")
    with pytest.raises(LockError):
        first.campaign("again", 0.1)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(second.campaign, "second", TIMEOUT_S)
        wait_for("the candidate", lambda: node.call("LOCKINFO", "leader")[-1])
        second.resign()
        first.resign()
        assert waiting.result() is False
    wait_for_no_leases(node)


@pytest.mark.slow
def test_config_reports_that_its_node_has_no_quorum(raftkv, new_cluster):
    *others, node = new_cluster(3).start().leader_first()
    with redis.Redis(HOST, node.port, retry=None) as client, raftkv.Config(client, "c:") as config:
        with paused(others):
            wait_for("the error", lambda: config.error)
        wait_for("a write", lambda: node.call("SET", "c:a", 1))
        wait_for("the change", lambda: config.items == {"a": "1"} and not config.error)


def test_config_outlasts_a_failing_callback_and_a_restart(raftkv, node, client):
    config = raftkv.Config(client, "c:", on_change=lambda items: items["missing"])
    with ThreadPoolExecutor() as pool, config:
        reader = pool.submit(list, config.changes())
        node.kill()
        node.start()
        wait_for("a write", lambda: node.call("SET", "c:a", 1))
        wait_for("the change", lambda: config.items == {"a": "1"})
    # Closing the copy has ended the iterator.
    assert reader.exception() is None


def test_config_is_consistent_if_keys_change_between_pages(raftkv, node, client, monkeypatch):
    node.pipeline(*(("SET", f"c:{number:04}", "v") for number in range(1500)))
    edits = [("APPEND", "c:0000", "+"), ("APPEND", "c:1400", "+"), ("DEL", "c:0001", "c:1401")]

    async def call(*command, original=raftkv._connection.Connection.call, **options):
        reply = await original(*command, **options)
        while edits and "KRANGE" in command:
            node.call(*edits.pop())
        return reply

    monkeypatch.setattr(raftkv._connection.Connection, "call", call)
    with raftkv.Config(client, "c:") as config:
        assert len(config.items) == 1498
        assert config.get("0000") == config.get("1400") == "v+"


def test_config_decodes_only_what_has_changed(raftkv, node, client, monkeypatch):
    node.pipeline(*(("SET", f"c:{number}", "old") for number in range(100)))
    decoded = []

    def decode(data, original=raftkv._copy.decode):
        decoded.append(data)
        return original(data)

    with raftkv.Config(client, "c:") as config:
        changes = config.changes()
        before = next(changes)
        monkeypatch.setattr(raftkv._copy, "decode", decode)
        node.pipeline(("MULTI",), ("SET", "c:1", "new"), ("DEL", "c:2"), ("EXEC",))
        after = next(changes)
    assert b"old" not in decoded
    assert (len(before), before["1"], len(after), after["1"]) == (100, "old", 99, "new")


def test_config_drops_the_keys_that_are_gone_after_a_reload(raftkv, node, client, monkeypatch):
    node.call("MSET", "c:kept", 1, "c:gone", 1)
    edits = [("DEL", "c:gone")]

    async def call(*command, original=raftkv._connection.Connection.call, **options):
        if edits and "BLOCK" in command:
            node.call(*edits.pop())
            raise redis.ResponseError("COMPACTED")
        return await original(*command, **options)

    monkeypatch.setattr(raftkv._connection.Connection, "call", call)
    with raftkv.Config(client, "c:") as config:
        wait_for("the reload", lambda: config.items == {"kept": "1"})
        node.call("FLUSHDB")
        wait_for("the flush", lambda: config.items == {})


@pytest.mark.slow
def test_config_reads_smaller_pages_if_values_are_large(raftkv, node, client):
    for number in range(20):
        node.call("SETRANGE", f"c:{number}", 9 * MIB, "v")
    assert "use LIMIT" in str(node.pipeline(("KRANGE", "c:", "c;", "VALUES"))[0])[:200]
    config = raftkv.Config(client, "c:").start(TIMEOUT_S)
    assert len(config.items) == 20
    config.close()


def test_caller_that_outlasts_its_grant_waits_again(raftkv, node, client, monkeypatch):
    async def start(hold, timeout, original=raftkv._lock.Hold.start):
        await original(hold, timeout)
        if not node.call("EXISTS", "lock:taken"):
            node.call("MSET", "lock", "successor", "lock:taken", 1)
            wait_for("the loss", hold.loss)

    monkeypatch.setattr(raftkv._lock.Hold, "start", start)
    with suppress(redis.TimeoutError):
        assert not raftkv.Lock(client, "lock", ttl=1).acquire(3)
    assert node.call("GET", "lock") == b"successor"


@pytest.mark.slow
def test_config_reports_that_its_callback_holds_it_up(raftkv, client):
    returns = threading.Event()
    with raftkv.Config(client, "c:", lambda _: returns.wait(TIMEOUT_S)) as config:
        wait_for("the error", lambda: "not been updated" in str(config.error))
        returns.set()
        wait_for("an update", lambda: not config.error)


def test_sentinel_client_needs_no_other_reference(raftkv, node):
    async def scenario():
        sentinel = redis.asyncio.Sentinel([(HOST, node.port)])
        lock = raftkv.asyncio.Lock(sentinel.master_for(name), "lock", LONG_TTL)
        config = raftkv.asyncio.Registry(sentinel.master_for(name), "lock").instances()
        gc.collect()
        async with lock, config:
            assert lock.held and config.get("")
        await sentinel.sentinels[0].connection_pool.disconnect()

    node.wait_for_recorded_address()
    with redis.Redis(HOST, node.port) as client:
        (name,) = client.sentinel_masters()
    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    [
        "child_leaves_the_parents_objects_alone",
        "child_takes_the_lock_for_itself",
        "child_follows_the_config",
        "asyncio_child_leaves_the_parents_objects_alone",
        "asyncio_config_moves_to_the_next_loop",
        "end_of_the_loop_releases_the_lock",
        "loop_closes_without_cancelling_its_tasks",
    ],
)
def test_process(node, case):
    program = [sys.executable, Path(__file__).with_name("python_cases.py"), str(node.port), case]
    result = subprocess.run(
        program, env=python_env(), capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    # A stall can cause a retry, which is logged.
    errors = [line for line in result.stderr.splitlines() if "is retried" not in line]
    assert (result.returncode, errors) == (0, []), result.stderr
    wait_for_no_leases(node)

"""Near the memory limit, the keys in `limits.cache_keys` are evicted, and no others."""

import itertools
import subprocess
import sys
import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import redis
import requests
from client_proxy import Proxy
from harness import (
    BIN,
    KIB,
    LONG_REQUESTS,
    MIB,
    TIMEOUT_S,
    Cluster,
    ReplyError,
    wait_for,
    wait_for_log,
)
from keyspace import HOUR_MS, TYPES, dump, fill, run, select
from memory_use import flat
from verdicts import dashboard, eventually, problem, status

pytestmark = pytest.mark.slow

SETTING = "limits.cache_keys"
LIMIT = 4 * MIB
# Writes can outrun eviction by this much, so only a longer burst makes the leader delay them.
MARGIN = 16 * MIB
BURST = 2 * (LIMIT + MARGIN)
CACHE = LONG_REQUESTS | {"limits.max_memory": LIMIT, SETTING: ["cache:"]}
PAGE = b"p" * (16 * KIB)
serial = itertools.count()


def new_keys(count, prefix="cache:page:"):
    return [f"{prefix}{next(serial)}" for _ in range(count)]


def sets(size, prefix="cache:page:", value=PAGE):
    return [("SET", key, value) for key in new_keys(size // len(value), prefix)]


def errors(replies):
    """The codes of the error replies, including those inside the reply of a transaction."""
    rows = (reply if isinstance(reply, list) else [reply] for reply in replies)
    return {reply.code for reply in flat(rows) if isinstance(reply, ReplyError)}


def write(server, commands):
    found = errors(server.pipeline(*commands))
    assert not found


def wait_in_force(node, ranges):
    def in_force():
        return tomllib.loads(f"list = {node.info()['cache_keys']}")["list"]

    wait_for(f"{ranges} on {node}", lambda: sorted(in_force()) == sorted(ranges))


def wait_within(node, limit=LIMIT):
    wait_for("the data to fit", lambda: node.info()["used_memory_dataset"] <= limit)


def reload(node, settings):
    node.settings |= settings
    node.write_config()
    assert node.call("CONFIG", "RELOAD")[1] == [name.encode() for name in settings]


def start(cluster):
    for node in cluster.start().nodes:
        wait_in_force(node, cluster.settings[SETTING])
    return cluster


def fill_until_refused(node, prefix="job:"):
    for _ in range(BURST // (256 * KIB)):
        if found := errors(node.pipeline(*sets(256 * KIB, prefix))):
            assert found == {"OOM"}
            return
    pytest.fail("no write got OOM")


@contextmanager
def repeating(*actions):
    """Repeat each action in a thread until the block ends, and then raise any exception."""
    stop = threading.Event()

    def repeat(action):
        action()
        while not stop.wait(0.01):
            action()

    with ThreadPoolExecutor(len(actions)) as pool:
        threads = [pool.submit(repeat, action) for action in actions]
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.result()


@pytest.fixture(scope="module")
def module_cluster(tmp_path_factory):
    """Gives `trio` a cache."""
    with Cluster(tmp_path_factory.mktemp("cache") / "cluster", 3, CACHE) as cluster:
        yield start(cluster)


@pytest.fixture
def new_cache(new_node):
    def create(settings=None):
        node = new_node(CACHE | (settings or {}))
        wait_in_force(node, node.settings[SETTING])
        return node

    return create


def scripts():
    render = "for _, key in ipairs(KEYS) do redis.call('SET', key, ('p'):rep(65536)) end"
    return [("EVAL", render, 16, *new_keys(16)) for _ in range(BURST // MIB)]


def hashes():
    fields = flat((f"product:{number}", b"p" * KIB) for number in range(KIB))
    return [("HSET", key, *fields) for key in new_keys(BURST // MIB, "cache:catalog:")]


LOADS = {
    "tiny values": lambda: [("SET", key, 1) for key in new_keys(400_000, "cache:seen:")],
    "pages": lambda: sets(BURST),
    "large values": lambda: sets(BURST, value=b"p" * (2 * MIB)),
    "transactions": lambda: flat([["MULTI"], *sets(MIB), ["EXEC"]] for _ in range(BURST // MIB)),
    "scripts": scripts,
    "padding": lambda: [("SETRANGE", key, MIB, "p") for key in new_keys(BURST // MIB)],
    "large hashes": hashes,
}


@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("load", LOADS)
def test_sustained_pipeline_gets_no_oom(trio, load, position):
    node = trio[position]
    node.call("SET", "lock:billing", "worker-1", "PX", HOUR_MS)
    write(node, LOADS[load]())
    wait_within(node)
    assert node.call("GET", "lock:billing") == b"worker-1"
    assert node.call("DBSIZE") > 1, "the whole cache was evicted"


def test_command_that_grows_far_beyond_its_size_causes_no_oom(new_cluster):
    cluster = start(new_cluster(3, CACHE | {"limits.max_memory": 32 * MIB}))
    leader, follower, other = cluster.leader_first()
    write(leader, sets(32 * MIB))
    command = ["MSET", *flat((f"cache:{number}", 1) for number in range(450_000))]
    with repeating(lambda: write(other, [("SET", "job:1", "queued")])):
        write(follower, [command])
        wait_within(leader, 32 * MIB)


def test_only_listed_keys_without_a_lease_are_evicted(new_cache):
    node = new_cache({SETTING: ["cache:", "db1/", "db0/views:"]})
    for database, key in [(0, "cache"), (0, "cache;"), (0, "Cache:a"), (2, "views:a"), (10, "a")]:
        select(node, database).call("SET", key, "kept", "PX", HOUR_MS)
    for kind in TYPES:
        fill(node, kind, f"queue:{kind}")
    node.call("SET", "cache:owner", "web-1", "LEASE", node.call("LEASE", "GRANT", HOUR_MS))
    kept = dump(node)
    for database, prefix in [(0, "cache:"), (15, "cache:"), (1, ":1:"), (0, "views:")]:
        with select(node, database) as client:
            for kind in TYPES:
                fill(client, kind, prefix + kind)
            write(client, sets(LIMIT, prefix))
    fill_until_refused(node)
    assert {at: it for at, it in dump(node).items() if not at[1].startswith(b"job:")} == kept


@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
def test_oom_once_nothing_is_left_to_evict(trio, position):
    node = trio[position]
    write(node, sets(LIMIT))
    fill_until_refused(node)
    assert node.call("KEYS", "cache:*") == []
    assert errors(node.pipeline(*sets(len(PAGE)))) == {"OOM"}
    problem(trio, "writes_refused")
    with pytest.raises(ReplyError):
        node.call("RAFT", "HEALTH")
    write(node, [("DEL", *node.call("KEYS", "job:*")), *sets(BURST)])
    node.wait_healthy()


def test_value_displaces_most_of_a_full_cache(new_cache):
    node = new_cache({"limits.max_memory": 32 * MIB})
    write(node, sets(40 * MIB))
    write(node, [("SET", "report:annual", b"r" * 24_000_000)])
    wait_within(node, 32 * MIB)
    assert node.call("STRLEN", "report:annual") == 24_000_000
    assert node.call("DBSIZE") > 1, "the whole cache was evicted"


@pytest.mark.parametrize("size", [LIMIT + MIB, BURST])
def test_write_above_the_limit_evicts_nothing(trio, size):
    pages = sets(LIMIT // 2)
    write(trio[0], pages)
    for node in trio[:2]:
        found = errors(node.pipeline(("SET", "cache:report", b"r" * size)))
        assert (found, node.call("DBSIZE")) == ({"OOM"}, len(pages))


def test_limit_is_lowered_under_load(new_cluster):
    nodes = start(new_cluster(3, CACHE | {"limits.max_memory": BURST})).leader_first()
    write(nodes[0], sets(BURST))
    with repeating(*(lambda node=node: write(node, sets(256 * KIB)) for node in nodes[:2])):
        for node in reversed(nodes):
            reload(node, {"limits.max_memory": LIMIT})
        wait_within(nodes[0], 2 * LIMIT)
    wait_within(nodes[0])


def test_clients_see_an_eviction(new_cluster):
    cluster = start(new_cluster(3, CACHE | {"client.notify_keyspace_events": "Kegx"}))
    leader, follower, _ = cluster.leader_first()
    key = b"cache:home"
    leader.call("SET", key, PAGE)
    subscriber, tracker, transaction, watcher = (follower.connect() for _ in range(4))
    subscriber.call("SUBSCRIBE", b"__keyspace@0__:" + key)
    run(tracker, ["HELLO", 3], ["CLIENT", "TRACKING", "ON"], ["GET", key])
    transaction.call("WATCH", key)
    watcher.call("KWATCH", key)
    fill_until_refused(leader)
    assert subscriber.read()[2] == b"evicted"
    assert tracker.read() == [b"invalidate", [key]]
    assert run(transaction, ["MULTI"], ["GET", key], ["EXEC"])[-1] is None
    event = wait_for("a change", lambda: (it := watcher.read())[2] != b"progress" and it)
    assert event[2] == b"del" and key in event
    for node in cluster.nodes:
        assert node.call("EXISTS", key) == 0
        assert (node.info()["evicted_keys"], node.info()["expired_keys"]) == (1, 0)
        metrics = requests.get(f"{node.url}/metrics", timeout=TIMEOUT_S).text
        assert "raftkv_evicted_keys_total 1\n" in metrics


def test_restored_backup_lacks_the_evicted_keys(new_cache, backup):
    node = new_cache()
    write(node, sets(LIMIT // 2))
    backup.start(node)
    jobs = sets(LIMIT // 4, "job:")
    write(node, jobs + sets(2 * LIMIT))
    wait_within(node)
    # Eviction must have stopped before the two sides are compared.
    reload(node, {"limits.max_memory": BURST})
    backup.stop(node)
    restored = backup.restore()
    assert sorted(restored.call("KEYS", "*")) == sorted(node.call("KEYS", "*"))
    assert len(restored.call("KEYS", "job:*")) == len(jobs)
    wait_in_force(restored, [])


def test_nothing_is_evicted_during_a_live_migration(new_cache):
    node, position = new_cache(), "- 1 0 0"
    node.call("MIRROR", "SET", position)
    with node.connect() as importer, pytest.raises(ReplyError, match="OOM"):
        for command in sets(BURST):
            importer.call("TXN", "IF", "MIRROR", position, "THEN", 3, *command)
    assert node.info()["evicted_keys"] == 0
    node.call("MIRROR", "END")
    write(node, sets(LIMIT))
    wait_within(node)


def test_full_cache_is_healthy(trio):
    write(trio[0], sets(2 * LIMIT))
    for node in trio:
        wait_for("the estimate", lambda n=node: n.info()["used_memory_evictable"] > LIMIT / 2)
    with repeating(lambda: write(trio[0], sets(MIB))):
        for node in 20 * trio:
            assert node.call("RAFT", "HEALTH") == "OK"
    eventually(lambda: status(trio), "healthy")
    eventually(lambda: dashboard(trio[1]), "healthy")


def test_any_voter_narrows_the_list_and_only_all_widen_it(new_cluster):
    leader, second, third = start(new_cluster(3, CACHE)).leader_first()
    jobs = sets(LIMIT // 4, "job:")
    write(leader, jobs)
    reload(third, {SETTING: ["db0/cache:page:"]})
    wait_in_force(leader, ["db0/cache:page:"])
    assert SETTING in problem([leader], "setting_differs")["message"]

    third.kill()
    for node in (leader, second):
        reload(node, {SETTING: ["db0/"]})
    second.lead()
    problem([second], "member_down")
    write(second, sets(BURST))
    wait_in_force(second, ["db0/cache:page:"])
    assert len(second.call("KEYS", "job:*")) == len(jobs)

    third.settings[SETTING] = ["db0/"]
    third.start()
    wait_in_force(second, ["db0/"])


BAD_LISTS = {
    "empty prefix": [""],
    "pattern": ["cache:*"],
    "bare number": ["1"],
    "bare database": ["db1"],
    "no such database": ["db16/"],
    "too many": [f"tenant{number}:" for number in range(33)],
    "too long": ["c" * 101],
}


@pytest.mark.parametrize("mistake", BAD_LISTS)
def test_bad_list_is_refused(trio, monkeypatch, mistake):
    node = trio[0]
    monkeypatch.setitem(node.settings, SETTING, BAD_LISTS[mistake])
    assert node.run("raftkvd", "check", "-c", node.write_config()) != 0
    with pytest.raises(ReplyError, match=SETTING):
        node.call("CONFIG", "RELOAD")
    wait_in_force(node, ["cache:"])


def test_prefix_with_a_comma_is_kept_with_a_warning(new_node):
    node = new_node({SETTING: ["cache:, page:"]})
    wait_in_force(node, ["cache:, page:"])
    check = [BIN / "raftkvd", "check", "-c", node.write_config()]
    assert '"cache:, page:" is one prefix' in subprocess.check_output(check, text=True)
    reload(node, {SETTING: ["cache:", "page:"]})
    assert "is one prefix" not in subprocess.check_output(check, text=True)
    reload(node, {SETTING: ["db1/a,b"]})
    for prefix in ("cache:, page:", "a,b"):
        wait_for_log(node.log, f'"{prefix}" is one prefix')


def test_policy_stays_noeviction(trio):
    assert trio[0].call("CONFIG", "GET", "maxmemory-policy")[1] == b"noeviction"
    assert trio[0].info()["maxmemory_policy"] == "noeviction"


def test_django_cache_beside_rq_and_a_lock_across_a_leader_kill(new_cluster):
    rq = pytest.importorskip("rq")
    backend = pytest.importorskip("django.core.cache.backends.redis")
    limit = 32 * MIB
    # Django's keys start with KEY_PREFIX, which is empty by default, and the version.
    cluster = start(new_cluster(3, CACHE | {"limits.max_memory": limit, SETTING: [":1:"]}))
    proxy = Proxy(cluster, "--timeout", "25s").start()
    url = f"redis://{proxy.address}?socket_timeout={TIMEOUT_S}"
    cache, client = backend.RedisCache(url, {}), cluster.enter_context(redis.from_url(url))
    queue, jobs, lock = rq.Queue(connection=client), [], client.lock("lock:billing", timeout=3600)
    assert lock.acquire(blocking=False)
    log = cluster.root / "worker.log"
    with log.open("wb") as output:
        command = [sys.executable, "-m", "rq.cli", "worker", "-q", "-w", "rq.SimpleWorker"]
        worker = subprocess.Popen([*command, "--url", url], stdout=output, stderr=output)
    cluster.callback(worker.wait)
    cluster.callback(worker.kill)

    def submit():
        with client.lock("lock:invoice", timeout=3600):
            job = queue.enqueue("operator.neg", len(jobs), result_ttl=3600)
        wait_for("the job", lambda: job.is_finished)
        jobs.append(job)

    def render(size):
        for key in new_keys(size // (8 * len(PAGE)), "views.product."):
            cache.set(key, 8 * PAGE)

    submit()
    with repeating(submit), ThreadPoolExecutor() as pool:
        leader, survivor, _ = cluster.leader_first()
        writers = [pool.submit(render, 5 * limit) for _ in range(2)]
        wait_for("evictions", lambda: survivor.info()["evicted_keys"] > 200)
        leader.kill()
        for writer in writers:
            writer.result()
    assert [job.return_value() for job in jobs] == [-number for number in range(len(jobs))]
    assert lock.owned()
    assert (worker.poll(), log.read_text()) == (None, "")
    # The libraries could hide these by retrying.
    assert [proxy.metrics()[f"{name}_total"] for name in ("closed", "in_doubt")] == [0, 0]
    wait_within(survivor, limit)

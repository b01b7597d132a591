"""The locks of rueidis, Redisson and StackExchange.Redis, and asynq's queue, survive a leader kill.

These tests do not run the libraries, which Debian, PyPI and npm do not package. Each class below
sends the command sequence of one library at its default settings. The Lua scripts are our own, and
make the same calls in the same order. Of a handshake, only the commands that affect the sequence
are sent. Timers and retries are left out: a test extends a lease itself, and any error fails it.
A lease outlasts the test, so its expiry cannot wake a waiter.
"""

import hashlib
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from client_proxy import REPLIES, Links, Proxy
from harness import TIMEOUT_S, ReplyError, encode, wait_for

LEASE_MS = 600_000


def sha1(script):
    return hashlib.sha1(script.encode()).hexdigest()


class Client:
    def __init__(self, proxy):
        self.connection = proxy.connect()

    def call(self, *command):
        return self.connection.call(*command)

    def evaluate(self, script, keys, *arguments):
        arguments = len(keys), *keys, *arguments
        try:
            return self.call("EVALSHA", sha1(script), *arguments)
        except ReplyError as error:
            if error.code != "NOSCRIPT":
                raise
        return self.evaluate_unknown(script, arguments)

    def evaluate_unknown(self, script, arguments):
        return self.call("EVAL", script, *arguments)


class Lock(Client):
    """One client of the lock. `is_waiting` is set once it has found the lock taken."""

    def __init__(self, proxy):
        super().__init__(proxy)
        self.token = uuid.uuid4().hex
        self.is_waiting = Event()


class RueidisLock(Lock):
    """rueidislock 1.0: a majority of three keys. An invalidation wakes a waiter.

    The library reads the keys only inside scripts, so it depends on those reads being tracked.
    """

    KEYS = tuple(f"rueidislock:{number}:lock" for number in range(3))
    TAKE = """
        local key, token, deadline = KEYS[1], ARGV[1], ARGV[2]
        local taken = redis.call('SET', key, token, 'NX', 'PXAT', deadline)
        redis.call('GET', key)
        return taken"""
    EXTEND = """
        local key, token, deadline = KEYS[1], ARGV[1], ARGV[2]
        if redis.call('GET', key) ~= token then return 0 end
        local extended = redis.call('PEXPIREAT', key, deadline)
        redis.call('GET', key)
        return extended"""
    RELEASE = """
        local key, token = KEYS[1], ARGV[1]
        return redis.call('GET', key) == token and redis.call('DEL', key) or 0"""

    def __init__(self, proxy):
        super().__init__(proxy)
        self.held, self.is_invalidated = [], False
        self.call("HELLO", 3)
        self.call("CLIENT", "TRACKING", "ON", "OPTOUT")

    def read_invalidation(self):
        """Wait for input, and read it if it is an invalidation. Return whether it was."""
        if not self.connection.input.peek(1).startswith(b">"):
            return False
        assert self.connection.read()[0] == b"invalidate"
        self.is_invalidated = True
        return True

    def call(self, *command):
        self.connection.sendall(encode(command))
        while self.read_invalidation():
            pass
        if isinstance(reply := self.connection.read(), ReplyError):
            raise reply
        return reply

    def run(self, script, key):
        return self.evaluate(script, [key], self.token, int(time.time() * 1000) + LEASE_MS)

    def try_acquire(self):
        self.held = []
        for key in self.KEYS:
            if self.run(self.TAKE, key) is None:
                break
            self.held.append(key)
        if len(self.held) >= 2:
            return True
        self.release()
        return False

    def acquire(self):
        while True:
            self.is_invalidated = False
            if self.try_acquire():
                return
            self.is_waiting.set()
            assert self.is_invalidated or self.read_invalidation()

    def extend(self):
        return sum(self.run(self.EXTEND, key) for key in self.held or self.KEYS) >= 2

    def release(self):
        return sum(self.run(self.RELEASE, key) for key in self.held) >= 2


class RedissonLock(Lock):
    """RLock of Redisson 4.7: a hash that counts re-entries. A sharded message wakes a waiter."""

    CHANNEL = "redisson_lock__channel:{lock}"
    TAKE = """
        local lock, lease, owner = KEYS[1], ARGV[1], ARGV[2]
        if redis.call('EXISTS', lock) == 1 and redis.call('HEXISTS', lock, owner) == 0 then
            return redis.call('PTTL', lock)
        end
        redis.call('HINCRBY', lock, owner, 1)
        redis.call('PEXPIRE', lock, lease)"""
    EXTEND = """
        local lock, lease, owner = KEYS[1], ARGV[1], ARGV[2]
        local held = redis.call('HEXISTS', lock, owner)
        if held == 1 then redis.call('PEXPIRE', lock, lease) end
        return {held}"""
    # The third key keeps the result, so that the library can resend the script.
    RELEASE = """
        local lock, channel, result, lease, owner = KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2]
        local earlier = redis.call('GET', result)
        if earlier then return tonumber(earlier) end
        if redis.call('HEXISTS', lock, owner) == 0 then return end
        local is_free = redis.call('HINCRBY', lock, owner, -1) == 0
        if is_free then
            redis.call('DEL', lock)
            redis.call('SPUBLISH', channel, 0)
        else
            redis.call('PEXPIRE', lock, lease)
        end
        local reply = is_free and 1 or 0
        redis.call('SET', result, reply, 'PX', lease)
        return reply"""

    def __init__(self, proxy):
        super().__init__(proxy)
        self.subscriber = proxy.connect()
        # The library uses sharded channels if the server accepts this command.
        self.call("PUBSUB", "SHARDNUMSUB", 0)

    def evaluate_unknown(self, script, arguments):
        return self.call("EVALSHA", self.call("SCRIPT", "LOAD", script), *arguments)

    def run(self, script, *keys):
        return self.evaluate(script, ["lock", *keys], LEASE_MS, self.token)

    def try_acquire(self):
        return self.run(self.TAKE) is None

    def acquire(self):
        if self.try_acquire():
            return
        assert self.subscriber.call("SSUBSCRIBE", self.CHANNEL)[0] == b"ssubscribe"
        while not self.try_acquire():
            self.is_waiting.set()
            assert self.subscriber.read() == [b"smessage", self.CHANNEL.encode(), b"0"]
        self.subscriber.sendall(encode(("SUNSUBSCRIBE", self.CHANNEL)))
        while self.subscriber.read()[0] != b"sunsubscribe":
            pass

    def extend(self):
        return self.run(self.EXTEND) == [1]

    def release(self):
        result = f"redisson_unlock_latch:{{lock}}:{uuid.uuid4().hex}"
        reply = self.run(self.RELEASE, self.CHANNEL, result)
        self.call("DEL", result)
        return reply == 1


class StackExchangeLock(Lock):
    """LockTake, LockExtend and LockRelease of StackExchange.Redis 3.1, on a server before 8.4.

    The library has no call that waits, so a waiter polls. It does not retry an aborted transaction.
    """

    def __init__(self, proxy):
        super().__init__(proxy)
        hello = self.call("HELLO", 3)
        # From 8.4 on, the library sends SET IFEQ and DELEX instead of transactions.
        assert hello[hello.index(b"version") + 1].startswith(b"7.")

    def if_held(self, *command):
        watched, owner = self.connection.pipeline(("WATCH", "lock"), ("GET", "lock"))
        assert watched == "OK" and not isinstance(owner, ReplyError), (watched, owner)
        if owner != self.token.encode():
            self.call("UNWATCH")
            return False
        return self.connection.pipeline(("MULTI",), command, ("EXEC",)) == ["OK", "QUEUED", [1]]

    def try_acquire(self):
        return self.call("SET", "lock", self.token, "EX", LEASE_MS // 1000, "NX") == "OK"

    def acquire(self):
        deadline = time.monotonic() + TIMEOUT_S
        while not self.try_acquire():
            assert time.monotonic() < deadline, "the lock was not released"
            self.is_waiting.set()
            time.sleep(0.01)

    def extend(self):
        return self.if_held("EXPIRE", "lock", LEASE_MS // 1000)

    def release(self):
        return self.if_held("DEL", "lock")


class AsynqQueue(Client):
    """asynq 0.26: a task moves from the pending list to the active list, under a lease.

    The scripts build a task's key from a prefix, so they use keys that they do not declare.
    """

    PREFIX = "asynq:{default}:"
    ENQUEUE = """
        local task, pending, id, now = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
        if redis.call('EXISTS', task) == 1 then return 0 end
        redis.call('HSET', task, 'msg', id, 'state', 'pending', 'pending_since', now)
        redis.call('LPUSH', pending, id)
        return 1"""
    DEQUEUE = """
        local pending, paused, active, leases = unpack(KEYS)
        local deadline, prefix = unpack(ARGV)
        local id = redis.call('EXISTS', paused) == 0 and redis.call('RPOPLPUSH', pending, active)
        if not id then return end
        redis.call('HSET', prefix .. id, 'state', 'active')
        redis.call('HDEL', prefix .. id, 'pending_since')
        redis.call('ZADD', leases, deadline, id)
        return redis.call('HGET', prefix .. id, 'msg')"""
    FINISH = """
        local active, leases, task, today, total = unpack(KEYS)
        local id, deadline = unpack(ARGV)
        assert(redis.call('LREM', active, 0, id) == 1, 'the task is not active')
        assert(redis.call('ZREM', leases, id) == 1, 'the task has no lease')
        assert(redis.call('DEL', task) == 1, 'the task does not exist')
        if redis.call('INCR', today) == 1 then redis.call('EXPIREAT', today, deadline) end
        redis.call('GET', total)
        redis.call('INCR', total)
        return {ok = 'OK'}"""

    def __init__(self, proxy):
        super().__init__(proxy)
        self.deadline = int(time.time()) + LEASE_MS // 1000
        self.call("HELLO", 3)
        self.call("SADD", "asynq:queues", "default")

    def run(self, script, names, *arguments):
        return self.evaluate(script, [self.PREFIX + name for name in names], *arguments)

    def enqueue(self, task):
        assert self.run(self.ENQUEUE, [f"t:{task}", "pending"], task, time.time_ns()) == 1

    def process(self):
        """Take the oldest task, extend its lease and finish it. Return the task."""
        names = "pending", "paused", "active", "lease"
        task = self.run(self.DEQUEUE, names, self.deadline, f"{self.PREFIX}t:").decode()
        assert self.call("ZADD", f"{self.PREFIX}lease", "XX", self.deadline + 1, task) == 0
        names = "active", "lease", f"t:{task}", "processed:today", "processed"
        assert self.run(self.FINISH, names, task, self.deadline) == "OK"
        return task


class Deployment:
    """Three nodes behind a proxy, and threads for the clients."""

    def __init__(self, cleanup, new_cluster):
        self.pool = cleanup.enter_context(ThreadPoolExecutor(3))
        self.cluster = new_cluster(3)
        self.links = Links(self.cluster)
        self.proxy = Proxy(self.cluster.start()).start()
        # This runs before the connections close, and ends the reads that a failed test leaves.
        cleanup.callback(self.proxy.kill)

    def kill_leader(self):
        """Make the busiest node the leader, and kill it while its replies are held back."""
        self.cluster.wait_ready()
        victim = self.links.busiest()
        victim.lead()
        with self.links.cut([victim], [REPLIES]):
            time.sleep(0.05)
            victim.kill()
        wait_for("another leader", lambda: self.proxy.call("SET", "probe", 1))
        victim.start()

    def repeat_through_kill(self, step, clients):
        """Call `step` in a loop for each client, before, during and after a kill of the leader."""
        stop, steps = Event(), []

        def repeat(client):
            while not stop.is_set():
                steps.append(step(client))

        def advance():
            goal = len(steps) + 10
            wait_for("ten steps", lambda: len(steps) >= goal or any(it.done() for it in loops))

        loops = [self.pool.submit(repeat, client) for client in clients]
        try:
            advance()
            failovers = self.proxy.failovers()
            self.kill_leader()
            wait_for("a connection to move", lambda: self.proxy.failovers() > failovers)
            advance()
        finally:
            stop.set()
        for loop in loops:
            loop.result(TIMEOUT_S)


@pytest.fixture
def deployment(cleanup, new_cluster):
    return Deployment(cleanup, new_cluster)


def hand_over(pool, holder, waiter, meanwhile=lambda: None):
    """Check that `waiter` gets the lock when `holder` releases it, and no earlier."""
    waiter.is_waiting.clear()
    acquired = pool.submit(waiter.acquire)
    wait_for(
        "the waiter to find the lock taken", lambda: waiter.is_waiting.is_set() or acquired.done()
    )
    meanwhile()
    assert holder.extend()
    # An extension or a failover wakes a rueidis waiter. It must be asleep again for the release.
    time.sleep(0.2)
    assert not acquired.done(), acquired.exception() or "two clients hold the lock"
    assert holder.release()
    wait_for("the waiter to wake", acquired.done)
    acquired.result()
    assert not holder.try_acquire()
    assert not holder.extend()
    assert not holder.release()


@pytest.mark.parametrize("library", [RueidisLock, RedissonLock, StackExchangeLock])
def test_lock_is_exclusive_and_wakes_its_waiter_through_leader_kills(deployment, library):
    locks = first, second, _ = [library(deployment.proxy) for _ in range(3)]
    first.acquire()
    hand_over(deployment.pool, first, second)
    hand_over(deployment.pool, second, first, deployment.kill_leader)
    assert first.release()

    holders = []

    def hold(lock):
        lock.acquire()
        holders.append(lock)
        assert lock.extend()
        assert holders == [lock], "two clients hold the lock"
        holders.remove(lock)
        assert lock.release()

    deployment.repeat_through_kill(hold, locks)
    assert first.try_acquire(), "a client left the lock taken"


def test_asynq_processes_each_task_once_through_a_leader_kill(deployment):
    queues = [AsynqQueue(deployment.proxy) for _ in range(3)]
    enqueued, processed = [], []

    def enqueue_and_process(queue):
        task = uuid.uuid4().hex
        queue.enqueue(task)
        enqueued.append(task)
        processed.append(queue.process())

    deployment.repeat_through_kill(enqueue_and_process, queues)
    assert sorted(processed) == sorted(enqueued)
    counters = [f"{AsynqQueue.PREFIX}{name}".encode() for name in ("processed", "processed:today")]
    assert sorted(deployment.proxy.call("KEYS", f"{AsynqQueue.PREFIX}*")) == counters
    assert deployment.proxy.call("MGET", *counters) == 2 * [b"%d" % len(enqueued)]

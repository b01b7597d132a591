"""The cases of test_python.py that need a process of their own: python_cases.py PORT CASE"""

import asyncio
import gc
import os
import signal
import socket
import sys
import threading
import time
import traceback
import warnings

import raftkv
import raftkv.asyncio
import redis
import redis.asyncio

ADDRESS = {"host": "127.0.0.1", "port": int(sys.argv[1]), "socket_timeout": None}
LONG_TTL = 600
client = redis.Redis(**ADDRESS)
warnings.filterwarnings("ignore", ".*multi-threaded.*fork", DeprecationWarning)
# The test kills only this process, so a child that hangs must end by itself.
os.register_at_fork(after_in_child=lambda: signal.alarm(120))


def join(child):
    assert os.waitpid(child, 0)[1] == 0


def in_child(function):
    if child := os.fork():
        return join(child)
    try:
        function()
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def until(condition):
    while not condition():
        time.sleep(0.01)


def child_leaves_the_parents_objects_alone():
    election = raftkv.Election(client, "leader", LONG_TTL)
    election.campaign("parent")
    registry = raftkv.Registry(client, "web:", LONG_TTL)
    with raftkv.Lock(client, "lock", LONG_TTL) as lock, registry.register("a", "up") as entry:
        if not (child := os.fork()):
            election.resign()
            assert not lock.held and lock.lost.is_set() and "parent process" in str(lock.error)
            assert not entry.registered and "parent process" in str(entry.error)
            sys.exit()
        join(child)
        assert client.exists("lock", "leader", "web:a") == 3
        assert lock.held and election.held and entry.registered
        entry.update("still up")
    election.resign()


def child_takes_the_lock_for_itself():
    def child():
        assert not lock.try_acquire()
        client.rpush("tried", 1)
        with lock:
            assert lock.held and f":{os.getpid()}:" in client.get("lock").decode()

    lock = raftkv.Lock(client, "lock", LONG_TTL)
    lock.acquire()
    # This leaves an idle connection, which the child must not use.
    assert not raftkv.Lock(client, "lock", LONG_TTL).try_acquire()
    threading.Thread(target=lambda: (client.blpop("tried"), lock.release()), daemon=True).start()
    in_child(child)


def child_follows_the_config():
    def child():
        assert config.items == {"a": "1", "b": "1"}
        client.delete("c:a")
        until(lambda: seen[-1:] == [{"b": "1"}])
        assert next(config.changes()) == {"b": "1"}
        config.close()
        until(lambda: threading.active_count() == 1)

    client.mset({"c:a": 1, "c:b": 1})
    seen = []
    with raftkv.Config(client, "c:", seen.append) as config:
        in_child(child)
        client.set("c:b", 2)
        until(lambda: config.items == {"b": "2"})


def asyncio_child_leaves_the_parents_objects_alone():
    async def leave(lock, entry):
        assert not lock.held and not entry.registered
        assert not await lock.release()
        await entry.deregister()

    async def main():
        own = redis.asyncio.Redis(**ADDRESS)
        entry = await raftkv.asyncio.Registry(own, "web:", LONG_TTL).register("a", "up")
        async with raftkv.asyncio.Lock(own, "lock", LONG_TTL) as lock, entry:
            in_child(lambda: asyncio.run(leave(lock, entry)))
            assert lock.held and client.exists("lock", "web:a") == 2

    asyncio.run(main())


def asyncio_config_moves_to_the_next_loop():
    async def follow(value):
        client.set("c:a", value)
        async for items in config.changes():
            if items == {"a": value}:
                return

    def elsewhere(value):
        assert config.error
        asyncio.run(follow(value))

    async def main():
        await config.start()
        in_child(lambda: elsewhere("child"))
        await follow("parent")

    config = raftkv.asyncio.Config(redis.asyncio.Redis(**ADDRESS), "c:")
    asyncio.run(main())
    elsewhere("second loop")


def end_of_the_loop_releases_the_lock():
    async def work(key):
        async with raftkv.asyncio.Lock(redis.asyncio.Redis(**ADDRESS), key, LONG_TTL):
            await asyncio.Event().wait()

    async def main():
        # The loop cancels its tasks in no particular order. Each key has a holder and a waiter.
        tasks.extend(asyncio.create_task(work(key)) for key in keys * 2)
        while not all((client.execute_command("LOCKINFO", it) or [[]])[-1] for it in keys):
            await asyncio.sleep(0.01)

    keys, tasks = [f"lock{number}" for number in range(5)], []
    asyncio.run(main())


def loop_closes_without_cancelling_its_tasks():
    async def main():
        async with raftkv.asyncio.Lock(redis.asyncio.Redis(**ADDRESS), "lock", LONG_TTL):
            pass

    for _ in range(20):
        loop = asyncio.new_event_loop()
        loop.run_until_complete(main())
        loop.close()
    gc.collect()
    # The last loop's idle connection stays until the package is used again.
    assert sum(isinstance(it, socket.socket) and it.fileno() >= 0 for it in gc.get_objects()) <= 1


if __name__ == "__main__":
    globals()[sys.argv[2]]()

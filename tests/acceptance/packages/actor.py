"""Runs the Python package for test_scenarios.py, which describes the requests and events.

Usage: actor.py python|python-asyncio PORT

The two clients differ in protocol and decoding, and otherwise have redis-py's default settings.
"""

import asyncio
import json
import os
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

import raftkv
import raftkv.asyncio
import redis
import redis.asyncio


def emit(event, **fields):
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


def report_loss():
    emit("lost")


class Section:
    """Records the tokens of the holders of one lock, and how often two were inside at once."""

    def __init__(self):
        self.inside, self.overlaps, self.tokens = [], 0, []

    def enter(self, token):
        self.inside.append(token)
        self.overlaps += len(self.inside) > 1
        self.tokens.append(token)

    def leave(self):
        self.inside.pop()


class Threaded:
    def __init__(self, port):
        self.client = redis.Redis("127.0.0.1", port, protocol=2)

    def lock(self, key, ttl, timeout):
        lock = raftkv.Lock(self.client, key, ttl, report_loss)
        try:
            is_acquired = lock.acquire(timeout)
        except redis.TimeoutError:
            is_acquired = False
        if is_acquired:
            self.holder = lock
            emit("acquired", token=lock.token)
        else:
            emit("timeout")

    def unlock(self):
        self.holder.release()
        emit("released")

    def contend(self, key, tasks, rounds):
        lock, section = raftkv.Lock(self.client, key, ttl=600), Section()

        def work(_):
            for _ in range(rounds):
                with lock:
                    section.enter(lock.token)
                    time.sleep(0.002)
                    section.leave()

        with ThreadPoolExecutor(tasks) as pool:
            list(pool.map(work, range(tasks)))
        emit("contended", overlaps=section.overlaps, tokens=section.tokens)

    def campaign(self, key, value, ttl):
        self.election = raftkv.Election(self.client, key, ttl, report_loss)
        self.election.campaign(value)
        emit("elected", token=self.election.token)

    def resign(self):
        self.election.resign()
        emit("resigned")

    def observe(self, key):
        for value in raftkv.Election(self.client, key).observe(timeout=None):
            emit("leader", value=value)

    def register(self, prefix, instance, value, ttl):
        self.entry = raftkv.Registry(self.client, prefix, ttl).register(instance, value, None)
        emit("registered")

    def deregister(self):
        self.entry.deregister()
        emit("deregistered")

    def instances(self, prefix):
        registry = raftkv.Registry(self.client, prefix)
        registry.instances(lambda items: emit("instances", items=items)).start(None)

    def config(self, prefix):
        for items in raftkv.Config(self.client, prefix).start(None).changes():
            emit("config", items=items)


class Asynchronous:
    def __init__(self, port):
        self.client = redis.asyncio.Redis(
            host="127.0.0.1", port=port, protocol=3, decode_responses=True
        )

    async def lock(self, key, ttl, timeout):
        lock = raftkv.asyncio.Lock(self.client, key, ttl, report_loss)
        try:
            is_acquired = await lock.acquire(timeout)
        except redis.TimeoutError:
            is_acquired = False
        if is_acquired:
            self.holder = lock
            emit("acquired", token=lock.token)
        else:
            emit("timeout")

    async def unlock(self):
        await self.holder.release()
        emit("released")

    async def contend(self, key, tasks, rounds):
        lock, section = raftkv.asyncio.Lock(self.client, key, ttl=600), Section()

        async def work():
            for _ in range(rounds):
                async with lock:
                    section.enter(lock.token)
                    await asyncio.sleep(0.002)
                    section.leave()

        await asyncio.gather(*(work() for _ in range(tasks)))
        emit("contended", overlaps=section.overlaps, tokens=section.tokens)

    async def campaign(self, key, value, ttl):
        self.election = raftkv.asyncio.Election(self.client, key, ttl, report_loss)
        await self.election.campaign(value)
        emit("elected", token=self.election.token)

    async def resign(self):
        await self.election.resign()
        emit("resigned")

    async def observe(self, key):
        async for value in raftkv.asyncio.Election(self.client, key).observe(timeout=None):
            emit("leader", value=value)

    async def register(self, prefix, instance, value, ttl):
        registry = raftkv.asyncio.Registry(self.client, prefix, ttl)
        self.entry = await registry.register(instance, value, None)
        emit("registered")

    async def deregister(self):
        await self.entry.deregister()
        emit("deregistered")

    async def instances(self, prefix):
        registry = raftkv.asyncio.Registry(self.client, prefix)
        await registry.instances(lambda items: emit("instances", items=items)).start(None)

    async def config(self, prefix):
        config = await raftkv.asyncio.Config(self.client, prefix).start(None)
        async for items in config.changes():
            emit("config", items=items)


def main(library, port):
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    actor = {"python": Threaded, "python-asyncio": Asynchronous}[library](int(port))

    def serve(op, **arguments):
        try:
            if coroutine := getattr(actor, op)(**arguments):
                asyncio.run_coroutine_threadsafe(coroutine, loop).result()
        except Exception:  # noqa: BLE001
            emit("error", message=traceback.format_exc())

    emit("ready")
    for line in sys.stdin:
        threading.Thread(target=serve, kwargs=json.loads(line), daemon=True).start()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Runs the Python package for actors.py, which describes the requests and events.

Usage: actor.py python|python-asyncio PORT

The first two clients differ in protocol and decoding, and otherwise have redis-py's default settings.
"""

import asyncio
import json
import logging
import logging.handlers
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

import raftkv
import raftkv.asyncio
import redis
import redis.asyncio

LOG = logging.handlers.BufferingHandler(10**6)
LOOP = asyncio.new_event_loop()
OUTPUT = threading.Lock()


class Session:
    """One client, and the objects that use it."""

    def __init__(self, number, client):
        self.number, self.client = number, client

    def emit(self, event, **fields):
        with OUTPUT:
            print(json.dumps({"event": event, "session": self.number, **fields}), flush=True)

    def report_loss(self):
        self.emit("lost")

    def status(self, of):
        subject = getattr(self, {"lock": "holder", "registration": "entry", "config": "copy"}[of])
        error = subject.error
        flag = {"lock": "held", "registration": "registered"}.get(of)
        is_ok = getattr(subject, flag) if flag else error is None
        self.emit("status", ok=is_ok, error=error and f"{error} from {error.__cause__}")

    def activity(self):
        names = [it.name for it in threading.enumerate()]
        names += [it.get_name() for it in asyncio.all_tasks(LOOP)]
        log = "\n".join(record.getMessage() for record in LOG.buffer)
        self.emit("activity", running=names.count("raftkv"), log=log)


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


class Threaded(Session):
    def __init__(self, number, port, **options):
        super().__init__(number, redis.Redis("127.0.0.1", port, protocol=2, **options))

    def lock(self, key, ttl, timeout):
        lock = raftkv.Lock(self.client, key, ttl, self.report_loss)
        try:
            is_acquired = lock.acquire(timeout)
        except redis.TimeoutError:
            is_acquired = False
        if is_acquired:
            self.holder = lock
            self.emit("acquired", token=lock.token)
        else:
            self.emit("timeout")

    def unlock(self):
        self.holder.release()
        self.emit("released")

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
        self.emit("contended", overlaps=section.overlaps, tokens=section.tokens)

    def campaign(self, key, value, ttl):
        self.election = raftkv.Election(self.client, key, ttl, self.report_loss)
        self.election.campaign(value)
        self.emit("elected", token=self.election.token)

    def resign(self):
        self.election.resign()
        self.emit("resigned")

    def observe(self, key):
        for value in raftkv.Election(self.client, key).observe(timeout=None):
            self.emit("leader", value=value)

    def register(self, prefix, instance, value, ttl):
        self.entry = raftkv.Registry(self.client, prefix, ttl).register(instance, value, None)
        self.emit("registered")

    def deregister(self):
        self.entry.deregister()
        self.emit("deregistered")

    def instances(self, prefix):
        registry = raftkv.Registry(self.client, prefix)
        registry.instances(lambda items: self.emit("instances", items=items)).start(None)

    def config(self, prefix):
        self.copy = raftkv.Config(self.client, prefix)
        for items in self.copy.start(None).changes():
            self.emit("config", items=items)

    def cycle(self, key, rounds):
        for _ in range(rounds):
            with raftkv.Lock(self.client, key, ttl=600):
                pass
        self.emit("cycled")

    def leader(self, key):
        self.emit("leader", value=raftkv.Election(self.client, key).leader())

    def update(self, value):
        try:
            self.entry.update(value, None)
        except (redis.ResponseError, RuntimeError) as error:
            self.emit("refused", message=str(error))
        else:
            self.emit("updated")

    def close(self):
        self.copy.close()
        self.emit("closed")


class Asynchronous(Session):
    def __init__(self, number, port, **options):
        options |= {"host": "127.0.0.1", "port": port, "protocol": 3, "decode_responses": True}
        super().__init__(number, redis.asyncio.Redis(**options))

    async def lock(self, key, ttl, timeout):
        lock = raftkv.asyncio.Lock(self.client, key, ttl, self.report_loss)
        try:
            is_acquired = await lock.acquire(timeout)
        except redis.TimeoutError:
            is_acquired = False
        if is_acquired:
            self.holder = lock
            self.emit("acquired", token=lock.token)
        else:
            self.emit("timeout")

    async def unlock(self):
        await self.holder.release()
        self.emit("released")

    async def contend(self, key, tasks, rounds):
        lock, section = raftkv.asyncio.Lock(self.client, key, ttl=600), Section()

        async def work():
            for _ in range(rounds):
                async with lock:
                    section.enter(lock.token)
                    await asyncio.sleep(0.002)
                    section.leave()

        await asyncio.gather(*(work() for _ in range(tasks)))
        self.emit("contended", overlaps=section.overlaps, tokens=section.tokens)

    async def campaign(self, key, value, ttl):
        self.election = raftkv.asyncio.Election(self.client, key, ttl, self.report_loss)
        await self.election.campaign(value)
        self.emit("elected", token=self.election.token)

    async def resign(self):
        await self.election.resign()
        self.emit("resigned")

    async def observe(self, key):
        async for value in raftkv.asyncio.Election(self.client, key).observe(timeout=None):
            self.emit("leader", value=value)

    async def register(self, prefix, instance, value, ttl):
        registry = raftkv.asyncio.Registry(self.client, prefix, ttl)
        self.entry = await registry.register(instance, value, None)
        self.emit("registered")

    async def deregister(self):
        await self.entry.deregister()
        self.emit("deregistered")

    async def instances(self, prefix):
        registry = raftkv.asyncio.Registry(self.client, prefix)
        await registry.instances(lambda items: self.emit("instances", items=items)).start(None)

    async def config(self, prefix):
        self.copy = raftkv.asyncio.Config(self.client, prefix)
        async for items in (await self.copy.start(None)).changes():
            self.emit("config", items=items)

    async def cycle(self, key, rounds):
        for _ in range(rounds):
            async with raftkv.asyncio.Lock(self.client, key, ttl=600):
                pass
        self.emit("cycled")

    async def leader(self, key):
        self.emit("leader", value=await raftkv.asyncio.Election(self.client, key).leader())

    async def update(self, value):
        try:
            await self.entry.update(value, None)
        except (redis.ResponseError, RuntimeError) as error:
            self.emit("refused", message=str(error))
        else:
            self.emit("updated")

    async def close(self):
        self.copy.close()
        self.emit("closed")


def main(library, port):
    threading.Thread(target=LOOP.run_forever, daemon=True).start()
    logging.getLogger("raftkv").addHandler(LOG)
    kind = {"python": Threaded, "python-asyncio": Asynchronous}[library]
    sessions = {0: kind(0, int(port))}

    def connect(session, port, login):
        options = dict(zip(["username", "password"], login))
        sessions[session] = kind(session, port, socket_timeout=None, **options)
        sessions[session].emit("ready")

    def serve(op, session, **arguments):
        try:
            if op == "connect":
                connect(session, **arguments)
            elif coroutine := getattr(sessions[session], op)(**arguments):
                asyncio.run_coroutine_threadsafe(coroutine, LOOP).result()
        except Exception:  # noqa: BLE001
            sessions[session].emit("error", message=traceback.format_exc())

    sessions[0].emit("ready")
    for line in sys.stdin:
        threading.Thread(target=serve, kwargs=json.loads(line), daemon=True).start()


if __name__ == "__main__":
    main(*sys.argv[1:])

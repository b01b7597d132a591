"""The operations that differ between threads and asyncio.

The logic in `_core` is written once, as coroutines that wait only through a `Runtime`. The methods
of `Threads` block instead of suspending, so `run` completes such a coroutine without an event loop.
"""

import asyncio
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Any, Generic, TypeVar

import redis
import redis.asyncio

T = TypeVar("T")
Event = TypeVar("Event", bound=threading.Event | asyncio.Event)
Job = Coroutine[Any, Any, None]


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise TypeError("a callback waits for an event loop; use the classes in raftkv.asyncio")


class Runtime(ABC, Generic[Event]):
    """Sends commands with a client's settings. Replies are bytes, even if it decodes responses.

    It has its own connections, because waits could fill the client's pool, and a holder could then
    not renew its lock. They are closed whenever no job runs.
    """

    def __init__(self, client: Any, module: Any) -> None:
        if not isinstance(client, module.Redis):
            raise TypeError("raftkv needs a redis.Redis, and raftkv.asyncio a redis.asyncio.Redis")
        pool = client.connection_pool
        settings = pool.connection_kwargs
        self.pool: Any = module.ConnectionPool(pool.connection_class, 2**31, **settings)
        self.client: Any = module.Redis(connection_pool=self.pool)
        self.jobs: set[object] = set()
        # How long one command may block on the server.
        self.block_s: float = min(2, (settings.get("socket_timeout") or 4) / 2)

    async def counted(self, job: Coroutine[Any, Any, T]) -> T:
        self.jobs.add(job)
        try:
            return await job
        finally:
            self.jobs.discard(job)
            if not self.jobs and (closing := self.pool.disconnect(inuse_connections=False)):
                await closing

    @abstractmethod
    async def call(self, *command: bytes | str | float) -> Any: ...

    @abstractmethod
    def event(self) -> Event: ...

    @abstractmethod
    async def wait(self, event: Event, timeout: float | None) -> bool: ...

    @abstractmethod
    def mutex(self) -> Any: ...

    @abstractmethod
    async def enter(self, mutex: Any, timeout: float | None) -> bool: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def spawn(self, job: Job) -> Callable[[], object]:
        """Run the job in the background. The result cancels it, if the runtime can do that."""

    @abstractmethod
    def limit(self, seconds: float) -> AbstractAsyncContextManager[object]:
        """End the block with a TimeoutError after this time, if the runtime can do that."""


class Threads(Runtime[threading.Event]):
    def __init__(self, client: redis.Redis) -> None:
        super().__init__(client, redis)

    async def call(self, *command: bytes | str | float) -> Any:
        return self.client.execute_command(*command, NEVER_DECODE=True)

    def event(self) -> threading.Event:
        return threading.Event()

    async def wait(self, event: threading.Event, timeout: float | None) -> bool:
        return event.wait(timeout)

    def mutex(self) -> Any:
        return threading.Lock()

    async def enter(self, mutex: Any, timeout: float | None) -> bool:
        return bool(mutex.acquire(timeout=-1 if timeout is None else timeout))

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    def spawn(self, job: Job) -> Callable[[], object]:
        threading.Thread(target=run, args=(self.counted(job),), name="raftkv", daemon=True).start()
        return lambda: None

    def limit(self, seconds: float) -> AbstractAsyncContextManager[object]:
        return nullcontext()


# An event loop keeps only weak references to its tasks.
_tasks: set[asyncio.Task[None]] = set()


class Tasks(Runtime[asyncio.Event]):
    def __init__(self, client: redis.asyncio.Redis) -> None:
        super().__init__(client, redis.asyncio)

    async def call(self, *command: bytes | str | float) -> Any:
        return await self.client.execute_command(*command, NEVER_DECODE=True)

    def event(self) -> asyncio.Event:
        return asyncio.Event()

    async def wait(self, event: asyncio.Event, timeout: float | None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await event.wait()
        return event.is_set()

    def mutex(self) -> Any:
        return asyncio.Lock()

    async def enter(self, mutex: Any, timeout: float | None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                return bool(await mutex.acquire())
        return False

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, job: Job) -> Callable[[], object]:
        task = asyncio.create_task(self.counted(job), name="raftkv")
        # A task that is cancelled before its first step would leave the job never awaited.
        task.add_done_callback(lambda _: job.close())
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)
        return task.cancel

    def limit(self, seconds: float) -> AbstractAsyncContextManager[object]:
        return asyncio.timeout(seconds)

"""The operations that differ between threads and asyncio.

The package's logic is written once, as coroutines that wait only through a `Runtime`. The methods
of `Threads` block instead of suspending, so `run` completes such a coroutine without an event loop.
"""

import asyncio
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Generic, TypeVar

import redis
import redis.asyncio

T = TypeVar("T")
Event = TypeVar("Event", bound=threading.Event | asyncio.Event)
Job = Coroutine[Any, Any, None]
Argument = bytes | str | int
# A connection of redis-py.
Socket = Any

# The package sets its own time limits and repeats its own requests. It needs replies as bytes.
OVERRIDES = {
    "decode_responses": False,
    "health_check_interval": 0,
    "retry": None,
    "retry_on_error": (),
    "retry_on_timeout": False,
}
# With these settings, redis-py 7 and later change a connection's timeouts and tie it to its pool.
POOL_SETTINGS = ("maint_notifications_", "orig_")


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise TypeError("a callback waits for an event loop; use the classes in raftkv.asyncio")


class Runtime(ABC, Generic[Event]):
    """Runs jobs, and opens sockets with a client's settings.

    It does not use the client's connections, because waits could fill the pool, and a holder could
    then not renew its lock. A method with a `limit` raises the built-in `TimeoutError` after it.
    """

    def __init__(self, client: Any, module: Any) -> None:
        if not isinstance(client, module.Redis):
            raise TypeError("raftkv needs a redis.Redis, and raftkv.asyncio a redis.asyncio.Redis")
        # The settings of a Sentinel client refer to its pool only weakly, so this keeps it alive.
        self.client: Any = client

    def new_socket(self, timeout: float | None) -> Socket:
        pool = self.client.connection_pool
        settings = {
            k: v for k, v in pool.connection_kwargs.items() if not k.startswith(POOL_SETTINGS)
        }
        timeouts = {"socket_timeout": timeout, "socket_connect_timeout": timeout}
        return pool.connection_class(**settings | OVERRIDES | timeouts)

    @abstractmethod
    async def connect(self, limit: float) -> Socket: ...

    @abstractmethod
    async def request(self, socket: Socket, command: Sequence[Argument], limit: float) -> Any: ...

    @abstractmethod
    async def disconnect(self, socket: Socket) -> None: ...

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
    def spawn(self, job: Job, ended: Event | None = None) -> Callable[[], object]:
        """Run the job in the background. The result cancels it, if the runtime can do that."""

    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop in which a job would run."""
        return None

    def can_spawn(self) -> bool:
        return True

    def is_cancelling(self) -> bool:
        """Whether the caller is being cancelled, as all tasks are when their loop shuts down."""
        return False


class Threads(Runtime[threading.Event]):
    def __init__(self, client: redis.Redis) -> None:
        super().__init__(client, redis)

    async def connect(self, limit: float) -> Socket:
        socket = self.new_socket(limit)
        try:
            socket.connect()
        except Exception as error:
            socket.disconnect()
            if isinstance(error, redis.TimeoutError):
                raise TimeoutError from error
            raise
        return socket

    async def request(self, socket: Socket, command: Sequence[Argument], limit: float) -> Any:
        socket.send_command(*command)
        # Once the reply has begun, the socket's own timeout limits each pause in it.
        if not socket.can_read(limit):
            raise TimeoutError
        return socket.read_response()

    async def disconnect(self, socket: Socket) -> None:
        socket.disconnect()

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

    def spawn(self, job: Job, ended: threading.Event | None = None) -> Callable[[], object]:
        def main() -> None:
            try:
                run(job)
            finally:
                if ended:
                    ended.set()

        threading.Thread(target=main, name="raftkv", daemon=True).start()
        return lambda: None


# An event loop keeps only weak references to its tasks.
_tasks: dict[asyncio.AbstractEventLoop, dict[asyncio.Task[None], Job]] = {}


def drop_abandoned_tasks() -> None:
    """Free the sockets of the jobs whose loops were closed without cancelling their tasks."""
    for loop in filter(lambda it: it.is_closed(), _tasks.copy()):
        for task, job in _tasks.pop(loop, {}).items():
            # The application cannot await this task, so asyncio must not log that it has not.
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            with suppress(RuntimeError):
                job.close()


class Tasks(Runtime[asyncio.Event]):
    def __init__(self, client: redis.asyncio.Redis) -> None:
        super().__init__(client, redis.asyncio)

    async def connect(self, limit: float) -> Socket:
        socket = self.new_socket(None)
        try:
            async with asyncio.timeout(limit):
                await socket.connect()
        except (Exception, asyncio.CancelledError):
            await self.disconnect(socket)
            raise
        return socket

    async def request(self, socket: Socket, command: Sequence[Argument], limit: float) -> Any:
        async with asyncio.timeout(limit):
            await socket.send_command(*command)
            return await socket.read_response()

    async def disconnect(self, socket: Socket) -> None:
        await socket.disconnect(nowait=True)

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

    def spawn(self, job: Job, ended: asyncio.Event | None = None) -> Callable[[], object]:
        drop_abandoned_tasks()
        task = asyncio.create_task(job, name="raftkv")
        tasks = _tasks.setdefault(task.get_loop(), {})
        tasks[task] = job
        task.add_done_callback(tasks.pop)
        if ended:
            task.add_done_callback(lambda _: ended.set())
        return lambda: task.get_loop().is_closed() or task.cancel()

    def loop(self) -> asyncio.AbstractEventLoop | None:
        with suppress(RuntimeError):
            return asyncio.get_running_loop()
        return None

    def can_spawn(self) -> bool:
        return self.loop() is not None

    def is_cancelling(self) -> bool:
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0

"""Background jobs.

Commands run in jobs, and the caller waits for an event. A timeout or a cancellation thus takes
effect even while a request hangs, and the job still cleans up afterwards. Every command that a job
sends is safe to repeat.
"""

import inspect
import logging
import os
from collections.abc import Callable
from typing import Any, Generic

import redis

from ._connection import Connection, decode, encode, is_temporary
from ._runtime import Event, Runtime

log = logging.getLogger("raftkv")
RETRY_S = 0.2


async def notify(callback: Callable[..., object] | None, *arguments: object) -> None:
    try:
        if callback and inspect.isawaitable(result := callback(*arguments)):
            await result
    except Exception:
        log.exception("a callback failed")


class Worker(Generic[Event]):
    """The state of a background job that works on one key or prefix until it is stopped."""

    def __init__(self, runtime: Runtime[Event], key: str) -> None:
        self.runtime: Runtime[Event] = runtime
        self.key = encode(key)
        self.connection: Connection[Event] = Connection(runtime)
        self.pid = os.getpid()
        # `settled` is set at the first result, which may be an error that a retry cannot fix.
        self.settled: Event = runtime.event()
        self.refusal: Exception | None = None
        self.stopped: Event = runtime.event()
        # The last error since the last success, and the kinds of error that were logged since then.
        self.failure: Exception | None = None
        self.logged: set[type] = set()

    def is_inherited(self) -> bool:
        """Whether this is a copy in a forked process. It has no job, and owns nothing."""
        return self.pid != os.getpid()

    async def wait(self, event: Event, timeout: float | None) -> None:
        if not await self.runtime.wait(event, timeout):
            message = f"raftkv did not answer in time for {decode(self.key)!r}"
            raise redis.TimeoutError(self.with_cause(message)) from self.failure

    def with_cause(self, message: str) -> str:
        failure = self.failure
        return f"{message} (last error: {failure})" if failure else message

    async def start(self, timeout: float | None) -> None:
        """Wait until the job has settled. If this raises an error, the caller stops the job."""
        await self.wait(self.settled, timeout)
        if self.refusal:
            raise self.refusal

    def recover(self) -> None:
        self.failure = None
        self.logged.clear()

    def succeed(self) -> None:
        self.recover()
        self.settled.set()

    async def back_off(self, error: Exception, delay: float = RETRY_S) -> None:
        """Wait before a retry. An error that is not temporary stops a job that has not settled."""
        self.failure = error
        if not self.settled.is_set() and not is_temporary(error):
            self.refusal = error
            self.stopped.set()
            self.settled.set()
        if type(error) not in self.logged and not self.stopped.is_set():
            self.logged.add(type(error))
            log.warning("a request for %r failed and is retried: %s", decode(self.key), error)
        await self.runtime.wait(self.stopped, delay)


class Read(Worker[Event]):
    """One `GET`, which is repeated until it has a reply."""

    value: Any = None

    async def result(self, timeout: float | None) -> str | None:
        cancel = self.runtime.spawn(self.run())
        try:
            await self.start(timeout)
        except BaseException:
            self.stopped.set()
            cancel()
            raise
        return None if self.value is None else decode(self.value)

    async def run(self) -> None:
        while not self.stopped.is_set():
            try:
                self.value = await self.connection.call("GET", self.key)
            except Exception as error:  # noqa: BLE001
                await self.back_off(error)
            else:
                return await self.connection.leave_idle(self.settled)
        return await self.connection.close()

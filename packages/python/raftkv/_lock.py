"""Locks and elections. The Node package uses the same keys and values."""

import math
import os
import re
import secrets
import socket
import time
from collections.abc import Callable
from typing import Any, Generic

from redis import exceptions

from ._connection import BLOCK_S, REQUEST_S, encode
from ._lease import GRACE_S, Lease, checked_ttl
from ._runtime import Event, Runtime
from ._worker import Read, notify

# What the packages put before a candidate's value. Other clients store only the value.
CANDIDATE_PREFIX = re.compile(r"\A([^:]*/[0-9]+/)?[0-9a-f]{32}:")


def candidate(owner: str | None) -> str | None:
    return None if owner is None else CANDIDATE_PREFIX.sub("", owner)


def owner_of(lease: int, value: str | None) -> str:
    """The key's value. It names this process, and is different for each acquisition."""
    host = socket.gethostname().replace(":", "-")
    if value is None:
        return f"{host}:{os.getpid()}:{lease}"
    return f"{host}/{os.getpid()}/{secrets.token_hex(16)}:{value}"


class Hold(Lease[Event]):
    """One acquisition of a lock, from the wait to the release."""

    def __init__(
        self, runtime: Runtime[Event], key: str, ttl: float, value: str | None, deadline: float
    ) -> None:
        super().__init__(runtime, key, ttl)
        self.owner, self.deadline = encode(owner_of(self.id, value)), deadline
        self.token = 0
        self.lineage: bytes | None = None
        self.lost: Event = runtime.event()
        self.reason: str | None = None

    def loss(self) -> str | None:
        """Why the granted lock is lost, or None. A late confirmation does not undo a loss."""
        if not self.reason and (reason := self.expiry()):
            self.reason = reason
        return self.reason

    async def work(self) -> None:
        await self.take()
        if self.token:
            await self.keep_renewing()

    async def take(self) -> None:
        while not self.stopped.is_set():
            # A timeout of 0 would wait without limit.
            wait_s = max(0.001, min(BLOCK_S, self.deadline - time.monotonic()))
            command = ("ACQUIRE", self.key, self.owner, f"{wait_s:.3f}", "PX", self.ttl_ms)
            try:
                limit = wait_s + REQUEST_S
                token = await self.connection.call(*command, "LEASE", self.id, limit=limit)
                # The reply may be late, so only a renewal proves that time is left.
                sent_at = time.monotonic()
                if token and await self.renew_if("REV", self.key, token, limit=REQUEST_S):
                    self.lineage = await self.connection.lineage()
                    self.renewed_at = sent_at
            except Exception as error:  # noqa: BLE001
                await self.back_off(error)
                continue
            if token and self.time_left() > 0:
                self.token = token
            if self.token or (not token and time.monotonic() >= self.deadline):
                return self.succeed()
            self.recover()

    async def keep_renewing(self) -> None:
        while not await self.runtime.wait(self.stopped, self.time_to_renewal()) and not self.loss():
            sent_at, limit = time.monotonic(), self.renewal_limit
            try:
                is_own = await self.renew_if("REV", self.key, self.token, limit=limit)
                lineage = await self.connection.lineage(limit)
            except Exception as error:  # noqa: BLE001
                await self.back_off(error, self.retry_delay)
                continue
            if self.loss():
                return
            self.recover()
            # A restored cluster can have the key, while the original grants the lock to another.
            if lineage and self.lineage and lineage != self.lineage:
                self.reason = "another cluster answers at this address"
            elif not is_own:
                self.reason = "it expired, or another client changed or deleted it"
            if self.reason:
                return
            self.renewed_at = sent_at

    async def report_loss(self, callback: Callable[[], object] | None) -> None:
        """This is a job of its own, because a renewal can hang beyond the TTL."""
        while not self.stopped.is_set() and not self.loss():
            if await self.runtime.wait(self.ended, self.time_left()):
                break
        if not self.stopped.is_set():
            self.lost.set()
            await notify(callback)


class Holder(Generic[Event]):
    """The common part of locks and elections.

    A local mutex is held from the acquisition to the release, even if the lock is lost in between.
    Threads that share the object thus never overlap. As with `threading.Lock`, any may release it.
    """

    def __init__(
        self, runtime: Runtime[Event], key: str, ttl: float, on_lost: Callable[[], object] | None
    ) -> None:
        self._runtime: Runtime[Event] = runtime
        self._key, self._ttl, self._on_lost = key, checked_ttl(ttl), on_lost
        # By process ID, because no thread of a child would release the mutex that it inherits.
        self._mutexes: dict[int, Any] = {}
        self._hold: Hold[Event] | None = None
        # The latest acquisition, which may still be waiting.
        self._latest: Hold[Event] | None = None

    def _mutex(self) -> Any:
        return self._mutexes.setdefault(os.getpid(), self._runtime.mutex())

    def _current(self) -> Hold[Event]:
        if not (hold := self._hold):
            raise exceptions.LockError(f"{self._key!r} has not been acquired")
        return hold

    @property
    def token(self) -> int:
        """The fencing token of the current acquisition. Each new holder gets a higher one."""
        return self._current().token

    @property
    def lost(self) -> Event:
        """An event that is set when the current acquisition is lost, but not by its release."""
        hold = self._current()
        if hold.is_inherited():
            hold.lost = self._runtime.event()
            hold.lost.set()
        return hold.lost

    @property
    def held(self) -> bool:
        """Whether the lock is held. This reads the clock, so it is also right after a pause."""
        return self.error is None

    @property
    def error(self) -> Exception | None:
        """Why the lock is not held, or None."""
        if not (hold := self._hold) or hold.stopped.is_set():
            return exceptions.LockError(f"{self._key!r} has not been acquired")
        if not (reason := hold.loss()):
            return None
        error = exceptions.LockNotOwnedError(f"lost the lock {self._key!r}: {reason}")
        error.__cause__ = hold.failure
        return error

    async def _acquire(self, timeout: float | None, value: str | None = None) -> bool:
        if timeout is not None and not 0 <= timeout < math.inf:
            raise ValueError(f"timeout must be None, or finite and not negative, not {timeout}")
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        if not await self._runtime.enter(self._mutex(), timeout):
            return False
        hold = None
        try:
            hold = await self._take(value, deadline)
        finally:
            if not hold:
                self._mutex().release()
        if hold:
            self._hold = hold
            self._runtime.spawn(hold.report_loss(self._on_lost))
        return hold is not None

    async def _take(self, value: str | None, deadline: float) -> Hold[Event] | None:
        while True:
            self._latest = hold = Hold(self._runtime, self._key, self._ttl, value, deadline)
            limit = deadline + GRACE_S - time.monotonic()
            await hold.start(None if deadline == math.inf else limit)
            if hold.stopped.is_set():
                return None
            if not hold.token:
                await hold.close()
                return None
            if not hold.loss():
                return hold
            # This thread or task was held up for longer than the grant has lasted.
            await hold.close()

    async def _release(self) -> Exception | None:
        """Return the error that the holder had before the release."""
        hold, error = self._current(), self.error
        self._hold = None
        try:
            await hold.close()
        finally:
            if not hold.is_inherited():
                self._mutex().release()
        return error

    async def _exit(self, error: object) -> None:
        if (loss := await self._release()) and error is None:
            raise loss

    async def _campaign(self, value: str, timeout: float | None) -> bool:
        if self.held:
            raise exceptions.LockError(f"this candidate already leads {self._key!r}")
        if self._hold:
            await self._release()
        return await self._acquire(timeout, f"{value}")

    async def _resign(self) -> None:
        if self._hold:
            await self._release()
        elif (waiting := self._latest) and not waiting.is_inherited():
            waiting.stop()
            waiting.settled.set()

    async def _leader(self, timeout: float | None) -> str | None:
        return candidate(await Read(self._runtime, self._key).result(timeout))

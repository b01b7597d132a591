"""Registrations. The Node package uses the same keys and values."""

import time
from collections import deque
from dataclasses import dataclass
from typing import Generic

from ._connection import REQUEST_S, decode, encode, is_reply, is_temporary
from ._lease import Lease
from ._runtime import Event, Runtime


@dataclass
class Update(Generic[Event]):
    value: bytes
    ended: Event
    error: Exception | None = None


class Entry(Lease[Event]):
    """A key that is set again whenever it or its lease is gone.

    A key that another process has overwritten is left alone, so that an instance and its
    replacement do not overwrite each other in turn.
    """

    def __init__(self, runtime: Runtime[Event], key: str, ttl: float) -> None:
        super().__init__(runtime, key, ttl)
        self.value = b""
        # The values to write, starting with that of the registration.
        self.updates: deque[Update[Event]] = deque()
        self.woken: Event = runtime.event()
        # Why the key did not have the value at the last renewal.
        self.absence: str | None = None

    def error(self) -> Exception | None:
        if self.stopped.is_set():
            reason: str | None = "it has been deregistered"
        else:
            reason = self.expiry() or (self.absence and self.with_cause(self.absence))
        if not reason:
            return None
        error = RuntimeError(f"{decode(self.key)!r} is not registered: {reason}")
        error.__cause__ = self.failure
        return error

    async def register(self, value: str, timeout: float | None) -> None:
        self.updates.append(Update(encode(value), self.runtime.event()))
        await self.start(timeout)

    async def update(self, value: str, timeout: float | None) -> None:
        update = Update(encode(value), self.runtime.event())
        # This precedes the check, so a job that is ending either sees the update or fails the check.
        self.updates.append(update)
        if self.is_inherited() or self.stopped.is_set():
            update.error = self.error()
        else:
            self.woken.set()
            await self.wait(update.ended, timeout)
        if update.error:
            raise update.error

    def finish_update(self, error: Exception | None) -> None:
        update = self.updates.popleft()
        update.error = error
        update.ended.set()

    def stop(self) -> None:
        super().stop()
        if not self.is_inherited():
            self.woken.set()

    async def work(self) -> None:
        while not self.stopped.is_set():
            sent_at, update = (time.monotonic(), self.updates[0] if self.updates else None)
            try:
                if update:
                    await self.store(update.value, limit=REQUEST_S)
                    self.value, self.absence = update.value, None
                else:
                    await self.renew()
            except Exception as error:  # noqa: BLE001
                if update and self.settled.is_set() and not is_temporary(error):
                    self.finish_update(error)
                else:
                    await self.back_off(error, self.retry_delay)
                continue
            self.renewed_at = sent_at
            self.succeed()
            if update:
                self.finish_update(None)
            self.woken.clear()
            if not self.updates and not self.stopped.is_set():
                await self.runtime.wait(self.woken, self.time_to_renewal())
        while self.updates:
            self.finish_update(self.error())

    async def renew(self) -> None:
        if not await self.renew_if("VALUE", self.key, self.value, limit=self.renewal_limit):
            self.absence = self.absence or "its key has expired, or was changed or deleted"
            if self.stopped.is_set():
                return
            if not await self.store(self.value, "NX", limit=self.renewal_limit):
                self.absence = "another client has overwritten its key"
                return
        self.absence = None

    async def store(self, value: bytes, *flags: str, limit: float) -> bool:
        """Set the key on a renewed lease. Return False if a flag has prevented that."""
        # GRANT fails if the lease still exists, and the other commands run regardless.
        steps: list[tuple[bytes | str | int, ...]] = [
            ("LEASE", "GRANT", self.ttl_ms, self.id),
            ("LEASE", "KEEPALIVE", self.id),
            ("SET", self.key, value, *flags, "LEASE", self.id),
        ]
        arguments = (it for step in steps for it in ("THEN", len(step), *step))
        _, (granted, _, stored) = await self.connection.call("TXN", *arguments, limit=limit)
        if isinstance(stored, Exception):
            raise granted if is_reply(stored, "^NOLEASE") else stored
        return stored is not None


class Instance(Generic[Event]):
    """The common part of the two `Registration` classes."""

    def __init__(self, entry: Entry[Event]) -> None:
        self._entry: Entry[Event] = entry

    @property
    def registered(self) -> bool:
        """Whether the key had this instance's value at a renewal that is less than a TTL old."""
        return self.error is None

    @property
    def error(self) -> Exception | None:
        """Why the instance is not registered, or None."""
        return self._entry.error()

"""The lease under a lock or a registration, from its first request to its revocation."""

import asyncio
import math
import secrets
import time
from abc import ABC, abstractmethod
from contextlib import suppress

from ._connection import REQUEST_S, decode, is_reply, is_temporary
from ._runtime import Argument, Event, Runtime
from ._worker import RETRY_S, Worker, log

# How long a caller waits for a reply that is due: after its timeout, or to a release.
GRACE_S = 5
# The limit of one attempt to revoke a lease. It leaves time for another before the caller returns.
REVOKE_S = 3
# The share of a TTL that a holder relies on, because the server's clock may run faster.
TRUSTED_SHARE = 0.98


def checked_ttl(ttl: float) -> float:
    if not 0.1 <= ttl < math.inf:
        raise ValueError(f"ttl must be at least 0.1 seconds and finite, not {ttl}")
    return ttl


class Lease(Worker[Event], ABC):
    """A worker whose key is attached to a lease.

    The client picks a random ID. A request can therefore be repeated without creating a second
    lease, and cannot affect another client's lease if it reaches another cluster.
    """

    def __init__(self, runtime: Runtime[Event], key: str, ttl: float) -> None:
        super().__init__(runtime, key)
        self.ttl, self.ttl_ms = ttl, math.ceil(ttl * 1000)
        self.id = 1 + secrets.randbelow(2**53 - 1)
        # A silent connection must leave time for a renewal on a new one.
        self.renewal_limit = min(max(ttl / 3, 1), REQUEST_S)
        self.retry_delay = min(RETRY_S, ttl / 10)
        # When the last confirmed renewal was sent. The lease lasts at least one TTL from then.
        self.renewed_at = -math.inf
        # Whether `start` has returned, so that the application may rely on the key.
        self.is_in_use = False
        # The job that uses the connection has ended.
        self.ended: Event = runtime.event()
        # The lease has been revoked, or is left to expire.
        self.revoked: Event = runtime.event()
        # Only the first `stop` gets this element.
        self.first_stop = [True]

    @abstractmethod
    async def work(self) -> None:
        """Create the lease, and renew it until `stopped` is set or the key is lost for good."""

    def time_left(self) -> float:
        return self.renewed_at + TRUSTED_SHARE * self.ttl - time.monotonic()

    def time_to_renewal(self) -> float:
        return self.renewed_at + self.ttl / 3 - time.monotonic()

    def expiry(self) -> str | None:
        """Why this process cannot rely on the lease, or None."""
        if self.is_inherited():
            return "it belongs to the parent process"
        if self.time_left() <= 0:
            return self.with_cause(f"no renewal was confirmed within its TTL of {self.ttl} s")
        return None

    async def renew_if(self, *condition: Argument, limit: float) -> bool:
        command = ("TXN", "IF", *condition, "THEN", 3, "LEASE", "KEEPALIVE", self.id)
        is_met, replies = await self.connection.call(*command, limit=limit)
        if is_met and isinstance(replies[0], Exception):
            if not is_reply(replies[0], "^NOLEASE"):
                raise replies[0]
            return False
        return bool(is_met)

    async def start(self, timeout: float | None) -> None:
        self.runtime.spawn(self.run(), self.ended)
        try:
            await super().start(timeout)
        except BaseException:
            self.stop()
            raise
        self.is_in_use = True

    async def run(self) -> None:
        try:
            await self.work()
        except asyncio.CancelledError:
            # The event loop is shutting down. It waits for this task, but not for a new one.
            if not self.is_in_use:
                await self.revoke(GRACE_S)
            await self.connection.close()
            raise
        # The application need not release a lock that it has lost.
        if self.is_in_use and not self.stopped.is_set():
            await self.connection.close()

    def stop(self) -> None:
        """Revoke the lease in the background."""
        if self.is_inherited():
            return
        self.stopped.set()
        with suppress(IndexError):
            self.first_stop.pop()
            self.runtime.spawn(self.clean_up(self.runtime.is_cancelling()), self.revoked)

    async def close(self) -> None:
        if not self.is_inherited():
            self.stop()
            await self.runtime.wait(self.revoked, GRACE_S)

    async def clean_up(self, is_last_job: bool) -> None:
        try:
            # A request in flight could create the lease again after the revocation.
            await self.runtime.wait(self.ended, None)
            await self.revoke(self.ttl)
        except asyncio.CancelledError:
            is_last_job = True
            if await self.runtime.wait(self.ended, GRACE_S):
                await self.revoke(GRACE_S)
        await (self.connection.close() if is_last_job else self.connection.leave_idle(self.revoked))

    async def revoke(self, timeout: float) -> None:
        """If this fails, the lease expires instead."""
        deadline = time.monotonic() + timeout
        while self.connection.has_sent:
            try:
                await self.connection.call("LEASE", "REVOKE", self.id, limit=REVOKE_S)
            except Exception as error:  # noqa: BLE001
                if is_temporary(error) and time.monotonic() < deadline:
                    await self.runtime.sleep(RETRY_S)
                    continue
                if self.is_in_use and not is_reply(error, "^NOLEASE"):
                    log.warning("%r is left to expire: %s", decode(self.key), error)
            self.connection.has_sent = False

"""The classes of `raftkv` for `redis.asyncio.Redis`. Callbacks may be coroutine functions."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Self

import redis.asyncio

from ._copy import Copy, View
from ._lease import checked_ttl
from ._lock import Holder, candidate
from ._registry import Entry, Instance
from ._runtime import Tasks

__all__ = ["Config", "Election", "Lock", "Registration", "Registry"]


class Lock(Holder[asyncio.Event]):
    """A fair lock that renews itself. It is not reentrant, and tasks may share it."""

    def __init__(
        self,
        client: redis.asyncio.Redis,
        key: str,
        ttl: float = 10,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(Tasks(client), key, ttl, on_lost)

    async def acquire(self, timeout: float | None = None) -> bool:
        """Wait for the lock. Return False if another holder still has it after the timeout."""
        return await self._acquire(timeout)

    async def try_acquire(self) -> bool:
        return await self.acquire(0)

    async def release(self) -> bool:
        """Call this after a loss too. Return False if the lock is known to have been lost."""
        return await self._release() is None

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        await self._exit(error)


class Election(Holder[asyncio.Event]):
    """One candidate or observer. Candidates lead in the order of their arrival."""

    def __init__(
        self,
        client: redis.asyncio.Redis,
        key: str,
        ttl: float = 10,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(Tasks(client), key, ttl, on_lost)

    async def campaign(self, value: str, timeout: float | None = None) -> bool:
        """Wait to become the leader, whose `value` observers see. Return False on a timeout."""
        return await self._campaign(value, timeout)

    async def resign(self) -> None:
        await self._resign()

    async def leader(self, timeout: float | None = 30) -> str | None:
        return await self._leader(timeout)

    async def observe(self, timeout: float | None = 30) -> AsyncGenerator[str | None, None]:
        """Yield the leader's value, or None without a leader, now and after each change."""
        copy, items = Copy(self._runtime, self._key, is_one_key=True), None
        await copy.open(timeout)
        try:
            while (items := await copy.next(items)) is not None:
                yield candidate(items.get(""))
        finally:
            copy.close()


class Config(View[asyncio.Event]):
    """A live copy of the keys with a prefix. `on_change` also gets the first values."""

    def __init__(
        self,
        client: redis.asyncio.Redis,
        prefix: str,
        on_change: Callable[[dict[str, str]], object] | None = None,
    ) -> None:
        super().__init__(Copy(Tasks(client), prefix, on_change))

    async def start(self, timeout: float | None = 30) -> Self:
        """Read the keys, and follow them until `close`."""
        await self._copy.open(timeout)
        return self

    async def changes(self) -> AsyncIterator[dict[str, str]]:
        """Yield the items now and after each change. A slow reader skips to the latest."""
        items = None
        while (items := await self._copy.next(items)) is not None:
            yield dict(items)

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Registration(Instance[asyncio.Event]):
    """An instance that stays registered until `deregister` or the end of an `async with` block."""

    async def update(self, value: str, timeout: float | None = 30) -> None:
        """Change the value. After a timeout, the change continues in the background."""
        await self._entry.update(value, timeout)

    async def deregister(self) -> None:
        await self._entry.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.deregister()


class Registry:
    """The instances of one service. Each is the key `prefix + instance`."""

    def __init__(self, client: redis.asyncio.Redis, prefix: str, ttl: float = 10) -> None:
        self._runtime, self._prefix, self._ttl = Tasks(client), prefix, checked_ttl(ttl)

    async def register(self, instance: str, value: str, timeout: float | None = 30) -> Registration:
        entry = Entry(self._runtime, self._prefix + instance, self._ttl)
        await entry.register(value, timeout)
        return Registration(entry)

    def instances(self, on_change: Callable[[dict[str, str]], object] | None = None) -> Config:
        """Return a live copy of the values by instance, which is not started yet."""
        return Config(self._runtime.client, self._prefix, on_change)

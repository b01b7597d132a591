"""Locks, elections, service discovery and live configuration on a `redis.Redis` client.

`raftkv.asyncio` has the same classes for `redis.asyncio.Redis`. All times are in seconds.
"""

import threading
from collections.abc import Callable, Generator, Iterator
from typing import Self

import redis

from ._copy import Copy, View
from ._lease import checked_ttl
from ._lock import Holder, candidate
from ._registry import Entry, Instance
from ._runtime import Threads, run

__all__ = ["Config", "Election", "Lock", "Registration", "Registry"]


class Lock(Holder[threading.Event]):
    """A fair lock that renews itself. It is not reentrant, and threads may share it."""

    def __init__(
        self,
        client: redis.Redis,
        key: str,
        ttl: float = 10,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(Threads(client), key, ttl, on_lost)

    def acquire(self, timeout: float | None = None) -> bool:
        """Wait for the lock. Return False if another holder still has it after the timeout."""
        return run(self._acquire(timeout))

    def try_acquire(self) -> bool:
        return self.acquire(0)

    def release(self) -> bool:
        """Call this after a loss too. Return False if the lock is known to have been lost."""
        return run(self._release()) is None

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        run(self._exit(error))


class Election(Holder[threading.Event]):
    """One candidate or observer. Candidates lead in the order of their arrival."""

    def __init__(
        self,
        client: redis.Redis,
        key: str,
        ttl: float = 10,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(Threads(client), key, ttl, on_lost)

    def campaign(self, value: str, timeout: float | None = None) -> bool:
        """Wait to become the leader, whose `value` observers see. Return False on a timeout."""
        return run(self._campaign(value, timeout))

    def resign(self) -> None:
        run(self._resign())

    def leader(self, timeout: float | None = 30) -> str | None:
        return run(self._leader(timeout))

    def observe(self, timeout: float | None = 30) -> Generator[str | None, None, None]:
        """Yield the leader's value, or None without a leader, now and after each change."""
        copy, items = Copy(self._runtime, self._key, is_one_key=True), None
        run(copy.open(timeout))
        try:
            while (items := run(copy.next(items))) is not None:
                yield candidate(items.get(""))
        finally:
            copy.close()


class Config(View[threading.Event]):
    """A live copy of the keys with a prefix. `on_change` also gets the first values."""

    def __init__(
        self,
        client: redis.Redis,
        prefix: str,
        on_change: Callable[[dict[str, str]], object] | None = None,
    ) -> None:
        super().__init__(Copy(Threads(client), prefix, on_change))

    def start(self, timeout: float | None = 30) -> Self:
        """Read the keys, and follow them until `close`."""
        run(self._copy.open(timeout))
        return self

    def changes(self) -> Iterator[dict[str, str]]:
        """Yield the items now and after each change. A slow reader skips to the latest."""
        items = None
        while (items := run(self._copy.next(items))) is not None:
            yield dict(items)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()


class Registration(Instance[threading.Event]):
    """An instance that stays registered until `deregister` or the end of a `with` block."""

    def update(self, value: str, timeout: float | None = 30) -> None:
        """Change the value. After a timeout, the change continues in the background."""
        run(self._entry.update(value, timeout))

    def deregister(self) -> None:
        run(self._entry.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.deregister()


class Registry:
    """The instances of one service. Each is the key `prefix + instance`."""

    def __init__(self, client: redis.Redis, prefix: str, ttl: float = 10) -> None:
        self._runtime, self._prefix, self._ttl = (Threads(client), prefix, checked_ttl(ttl))

    def register(self, instance: str, value: str, timeout: float | None = 30) -> Registration:
        entry = Entry(self._runtime, self._prefix + instance, self._ttl)
        run(entry.register(value, timeout))
        return Registration(entry)

    def instances(self, on_change: Callable[[dict[str, str]], object] | None = None) -> Config:
        """Return a live copy of the values by instance, which is not started yet."""
        return Config(self._runtime.client, self._prefix, on_change)

"""Live copies of the keys with a prefix."""

import asyncio
import os
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from typing import Any, Generic

import redis

from ._connection import BLOCK_S, REQUEST_S, NoReplyError, decode, encode, is_reply
from ._runtime import Argument, Event, Runtime, T
from ._worker import Worker, notify

PAGE_KEYS = 1000
# The time limit of a request doubles after each attempt that was too slow, up to this.
MAX_REQUEST_S = 120

# New values by key without the prefix. None deletes a key.
Edits = dict[str, str | None]


class Follower(Worker[Event]):
    """Follows a range of keys, in one process and one event loop.

    Each value is stored with its revision. A later page of the first read, or a key that was read
    again, can be ahead of the changes, so a change applies only to an older value. Changes apply
    only up to a commit, so that no part of a transaction is published without the rest.
    """

    def __init__(
        self,
        runtime: Runtime[Event],
        prefix: str,
        is_one_key: bool,
        publish: Callable[[Edits], Awaitable[None]],
    ) -> None:
        super().__init__(runtime, prefix)
        # A socket keeps the timeout with which it was opened, and a renewal's is short.
        self.connection.may_reuse = False
        stem = self.key.rstrip(b"\xff")
        after_prefix = stem and stem[:-1] + bytes([stem[-1] + 1])
        # An empty end means that the range has no upper bound.
        self.end = self.key + b"\0" if is_one_key else after_prefix
        self.publish = publish
        self.entries: dict[bytes, tuple[bytes, int]] = {}
        # The keys whose entries may differ from the published ones, in the order of their changes.
        self.touched: dict[bytes, None] = {}
        # The entries are a state of the store at any commit from this revision on.
        self.consistent_at = 0
        self.limit: float = BLOCK_S + REQUEST_S
        self.current_at = time.monotonic()
        self.loop = runtime.loop()
        self.cancel: Callable[[], object] = lambda: None

    def begin(self) -> None:
        self.cancel = self.runtime.spawn(self.run())

    def stop(self) -> None:
        if not self.is_inherited():
            self.stopped.set()
            self.cancel()

    def is_stranded(self) -> bool:
        return self.is_inherited() or (self.loop is not None and not self.loop.is_running())

    async def call(self, *command: Argument) -> Any:
        return await self.connection.call(*command, limit=self.limit)

    async def run(self) -> None:
        try:
            await self.follow()
        except asyncio.CancelledError:
            await self.connection.close()
            raise
        await self.connection.close()

    async def follow(self) -> None:
        revision, lineage, is_current = None, None, False
        # The changes up to `revision` that no commit has followed yet.
        held: list[Any] = []
        # A callback that forks returns to this loop in both processes.
        while not self.stopped.is_set() and not self.is_inherited():
            # The first KREAD precedes the first result, so a user who may not run it gets an
            # error. Neither it nor the one after a failure waits, so that `error` ends soon.
            block = ("BLOCK", BLOCK_S * 1000) if is_current and not held else ()
            is_current = False
            try:
                if revision is None:
                    lineage = await self.connection.lineage()
                    revision, held = await self.load(), []
                reached, changes = await self.call("KREAD", self.key, revision, "COMMITS", *block)
                whole = max((n + 1 for n, it in enumerate(changes) if it[0] == b"commit"), default=0)
                for change in held + changes[:whole] if whole else ():
                    await self.apply(*change[:4])
                if await self.connection.lineage() != lineage:
                    revision = None
                    raise redis.ConnectionError("another cluster answers at this address")
                revision = int(reached)
            except Exception as error:  # noqa: BLE001
                # Without a lineage, the next connection cannot be known to reach the same cluster.
                if is_reply(error, "^COMPACTED") or lineage is None:
                    revision = None
                # A large reply on a slow link must get through eventually.
                if isinstance(error, NoReplyError):
                    self.limit = min(2 * self.limit, MAX_REQUEST_S)
                await self.back_off(error)
                continue
            held = changes[whole:] if whole else held + changes
            is_current = whole > 0 and changes[whole - 1][1] >= self.consistent_at
            if is_current and not self.stopped.is_set():
                self.limit = BLOCK_S + REQUEST_S
                await self.publish(self.take_edits())

    def take_edits(self) -> Edits:
        touched, self.touched = self.touched, {}
        found = ((key[len(self.key) :], self.entries.get(key)) for key in touched)
        return {decode(name): decode(entry[0]) if entry else None for name, entry in found}

    async def load(self) -> int:
        """Read all keys, and return the revision of the first page."""
        self.touched |= dict.fromkeys(self.entries)
        self.entries = {}
        start, limit, revisions = self.key, PAGE_KEYS, list[int]()
        while True:
            try:
                read = ("KRANGE", start, self.end, "LIMIT", limit, "VALUES")
                revision, page = await self.call(*read)
            except redis.ResponseError as error:
                if not is_reply(error, "use LIMIT") or limit == 1:
                    raise
                limit = max(1, limit // 10)
                continue
            revisions.append(revision)
            self.entries.update((key, (value, written)) for key, value, written in page)
            self.touched |= {key: None for key, _, _ in page}
            if len(page) < limit:
                self.consistent_at = revision
                return revisions[0]
            start = page[-1][0] + b"\0"

    async def apply(self, kind: bytes, revision: int, key: bytes = b"", value: Any = b"") -> None:
        if kind == b"commit":
            return
        if kind == b"clear":
            self.touched |= dict.fromkeys(self.entries)
            self.entries = {name: it for name, it in self.entries.items() if it[1] > revision}
            return
        old, written = self.entries.get(key, (b"", 0))
        if written >= revision or (self.end and key >= self.end):
            return
        self.touched[key] = None
        if kind == b"set":
            self.entries[key] = (value, revision)
        elif kind == b"append" and written:
            self.entries[key] = (old + value, revision)
        elif kind in (b"del", b"expired"):
            self.entries.pop(key, None)
        elif kind == b"update":
            self.consistent_at, page = await self.call("KRANGE", key, key + b"\0", "VALUES")
            self.entries.pop(key, None)
            self.entries.update((key, (value, written)) for key, value, written in page)


class Copy(Generic[Event]):
    """The items that a follower has published. It replaces a follower that can no longer run."""

    def __init__(
        self,
        runtime: Runtime[Event],
        prefix: str,
        on_change: Callable[[dict[str, str]], object] | None = None,
        is_one_key: bool = False,
    ) -> None:
        self.runtime: Runtime[Event] = runtime
        self.new_follower: Callable[[], Follower[Event]] = lambda: Follower(
            runtime, prefix, is_one_key, self.publish
        )
        self.follower: Follower[Event] | None = None
        self.on_change = on_change
        self.items: dict[str, str] = {}
        # The edits that are being applied, which a child process completes.
        self.edits: Edits = {}
        # Other threads must not see `items` while only a part of a change has been applied.
        self.guard = threading.RLock()
        # Each change sets this event and replaces it.
        self.changed: Event = runtime.event()
        self.is_loaded = self.is_closed = False

    async def open(self, timeout: float | None) -> None:
        if self.follower or self.is_closed:
            raise RuntimeError("a live copy can be started only once; create a new one")
        self.follower = self.new_follower()
        self.follower.begin()
        try:
            await self.follower.start(timeout)
        except BaseException:
            self.close()
            raise
        _open_copies.add(self)

    def close(self) -> None:
        self.is_closed = True
        _open_copies.discard(self)
        if self.follower and not self.follower.is_inherited():
            self.follower.stop()
            self.changed.set()

    def resume(self) -> None:
        """Continue here if the follower was left in the parent process or in a stopped loop."""
        old = self.follower
        if not (old and self.is_loaded and old.is_stranded()) or self.is_closed:
            return
        if old.is_inherited():
            self.guard = threading.RLock()
            self.commit()
        if not self.runtime.can_spawn():
            return
        old.stop()
        self.changed = self.runtime.event()
        self.follower = follower = self.new_follower()
        follower.touched = dict.fromkeys(follower.key + encode(name) for name in self.items)
        follower.failure = RuntimeError("the keys are being read again in a new process or loop")
        follower.settled.set()
        follower.begin()

    def error(self) -> Exception | None:
        self.resume()
        follower = self.follower
        if self.is_closed or not follower:
            return RuntimeError(f"the live copy is {'closed' if self.is_closed else 'not started'}")
        if follower.is_stranded():
            return RuntimeError("the event loop that updates the live copy is not running")
        if failure := follower.failure:
            return failure
        if not self.is_loaded:
            return RuntimeError("the keys have not been read yet")
        # A callback, a blocked event loop or a pause can hold up the follower without a failure.
        if (age := time.monotonic() - follower.current_at) > BLOCK_S + REQUEST_S:
            return redis.TimeoutError(f"the live copy has not been updated for {age:.0f} s")
        return None

    def read(self, reader: Callable[[dict[str, str]], T]) -> T:
        """Pass the items to a function, which must not keep them."""
        if not self.is_loaded:
            raise RuntimeError("the keys have not been read yet; call start() or use `with`")
        self.resume()
        with self.guard:
            return reader(self.items)

    async def next(self, last: dict[str, str] | None) -> dict[str, str] | None:
        """Wait until the items differ from `last`. Return None once the copy is closed."""
        while True:
            self.resume()
            changed = self.changed
            if self.is_closed:
                return None
            if (items := self.read(lambda now: None if now == last else now.copy())) is not None:
                return items
            await self.runtime.wait(changed, None)

    def commit(self) -> None:
        with self.guard:
            for name, value in self.edits.items():
                if value is None:
                    self.items.pop(name, None)
                else:
                    self.items[name] = value
        self.edits = {}

    async def publish(self, edits: Edits) -> None:
        assert self.follower
        self.edits = {name: it for name, it in edits.items() if it != self.items.get(name)}
        has_changed = bool(self.edits) or not self.is_loaded
        self.commit()
        self.is_loaded, self.follower.current_at = True, time.monotonic()
        self.follower.succeed()
        if has_changed:
            changed, self.changed = self.changed, self.runtime.event()
            changed.set()
            if self.on_change:
                await notify(self.on_change, self.items.copy())


_open_copies: weakref.WeakSet[Copy[Any]] = weakref.WeakSet()


def resume_in_child() -> None:
    """A copy also resumes when it is read, but `on_change` must not have to wait for that."""
    for copy in list(_open_copies):
        copy.resume()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=resume_in_child)


class View(Generic[Event]):
    """The common part of the two `Config` classes."""

    def __init__(self, copy: Copy[Event]) -> None:
        self._copy: Copy[Event] = copy

    @property
    def items(self) -> dict[str, str]:
        """A new dictionary of the current values, by key without the prefix."""
        return self._copy.read(dict.copy)

    def get(self, name: str, default: str | None = None) -> str | None:
        return self._copy.read(lambda items: items.get(name, default))

    @property
    def error(self) -> Exception | None:
        """Why the copy may be out of date, or None. It keeps its values while it retries."""
        return self._copy.error()

    def close(self) -> None:
        """Stop following the prefix, and end the iterators of `changes`."""
        self._copy.close()

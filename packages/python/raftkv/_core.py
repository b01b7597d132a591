"""Locks, registrations and live copies, for both threads and asyncio.

Commands run in background jobs, and the caller waits for an event. A timeout or a cancellation thus
takes effect even while the client hangs in its own retries, and the job still cleans up afterwards.
Every command here is safe to repeat. The Node package uses the same keys and values.
"""

import asyncio
import inspect
import logging
import math
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Generic

import redis
from redis import exceptions

from ._runtime import Event, Job, Runtime, T

log = logging.getLogger("raftkv")
RETRY_S = 0.2
# How long a caller waits for a reply that is due: after its timeout, or to a release.
GRACE_S = 5
PAGE_KEYS = 1000


def encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def decode(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def has_code(error: object, *codes: str) -> bool:
    return isinstance(error, redis.ResponseError) and str(error).startswith(codes)


def is_temporary(error: Exception) -> bool:
    if isinstance(error, exceptions.AuthenticationError | exceptions.AuthorizationError):
        return False
    # redis-py reports LOADING as a ConnectionError.
    outages = (redis.ConnectionError, redis.TimeoutError, exceptions.ClusterDownError)
    return isinstance(error, outages) or has_code(error, "INDOUBT", "CLUSTERDOWN")


def checked_ttl(ttl: float) -> float:
    if not 0.1 <= ttl < math.inf:
        raise ValueError(f"ttl must be at least 0.1 seconds and finite, not {ttl}")
    return ttl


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
        # `settled` is set at the first result, which may be an error that a retry cannot fix.
        self.settled: Event = runtime.event()
        self.stopped: Event = runtime.event()
        self.error: Exception | None = None

    async def start(self, timeout: float | None) -> None:
        """Wait until the job has settled. If this raises an error, the caller stops the job."""
        if not await self.runtime.wait(self.settled, timeout):
            message = f"raftkv did not answer in time for {decode(self.key)!r}"
            raise redis.TimeoutError(message) from self.error
        if self.error and not is_temporary(self.error):
            raise self.error

    async def back_off(self, error: Exception) -> None:
        """Wait before a retry. An error that is not temporary stops a job that has not settled."""
        previous, self.error = self.error, error
        if not self.settled.is_set() and not is_temporary(error):
            self.stopped.set()
            self.settled.set()
        if not previous and not self.stopped.is_set():
            log.warning("a request for %r failed and is retried: %s", decode(self.key), error)
        await self.runtime.wait(self.stopped, RETRY_S)


class Lease(Worker[Event]):
    """A worker whose key is attached to a lease."""

    def __init__(self, runtime: Runtime[Event], key: str, ttl: float) -> None:
        super().__init__(runtime, key)
        self.ttl, self.ttl_ms = ttl, math.ceil(ttl * 1000)
        self.id = 1 + secrets.randbelow(2**53 - 1)
        # Set when the first `stop` has revoked the lease, or has given up.
        self.revoked: Event = runtime.event()

    async def renew_if(self, *condition: bytes | str | int) -> bool:
        keepalive = ("THEN", 3, "LEASE", "KEEPALIVE", self.id)
        is_met, replies = await self.runtime.call("TXN", "IF", *condition, *keepalive)
        if is_met and isinstance(replies[0], Exception):
            if not has_code(replies[0], "NOLEASE"):
                raise replies[0]
            return False
        return bool(is_met)

    async def revoke(self, timeout: float) -> None:
        """If this fails, the lease expires instead."""
        deadline = time.monotonic() + timeout
        with suppress(TimeoutError):
            async with self.runtime.limit(timeout):
                while time.monotonic() < deadline:
                    try:
                        await self.runtime.call("LEASE", "REVOKE", self.id)
                        return
                    except Exception as error:  # noqa: BLE001
                        if not is_temporary(error):
                            return
                    await self.runtime.sleep(RETRY_S)

    def stop(self) -> None:
        """Revoke the lease in the background."""

        async def revoke() -> None:
            await self.revoke(self.ttl)
            self.revoked.set()

        self.stopped.set()
        self.runtime.spawn(revoke())

    async def close(self) -> None:
        self.stop()
        await self.runtime.wait(self.revoked, GRACE_S)

    async def write(self, job: Callable[[], Job]) -> None:
        """Run a job that creates the lease, which it may do after `stop` has tried to revoke it."""
        try:
            await job()
        except asyncio.CancelledError:
            # The event loop is shutting down, and waits for this task.
            if self.stopped.is_set():
                await self.revoke(GRACE_S)
            raise
        if self.stopped.is_set():
            await self.revoke(self.ttl)


class Hold(Lease[Event]):
    """One acquisition of a lock, from the wait to the release."""

    def __init__(self, runtime: Runtime[Event], key: str, ttl: float, suffix: str) -> None:
        super().__init__(runtime, key, ttl)
        self.owner = encode(secrets.token_hex(16) + suffix)
        self.token = 0
        self.lost: Event = runtime.event()
        # When the last confirmed renewal was sent. The lease lasts at least one TTL from then.
        self.renewed_at = -math.inf
        self.renewals_ended: Event = runtime.event()

    def time_left(self) -> float:
        # The margin allows for a server clock that runs faster.
        return self.renewed_at + 0.98 * self.ttl - time.monotonic()

    async def run(self, deadline: float) -> None:
        """This is one job up to the release, because the connection is closed between jobs."""
        await self.write(lambda: self.take(deadline))
        if self.token:
            await self.keep_renewing()
        if self.stopped.is_set() or not self.token:
            await self.runtime.wait(self.revoked, GRACE_S)

    async def take(self, deadline: float) -> None:
        while not self.stopped.is_set():
            # A timeout of 0 would wait without limit.
            wait_s = max(0.001, min(self.runtime.block_s, deadline - time.monotonic()))
            options = (f"{wait_s:.3f}", "PX", self.ttl_ms, "LEASE", self.id)
            try:
                token = await self.runtime.call("ACQUIRE", self.key, self.owner, *options)
                # The reply may be late, so only a renewal proves that time is left.
                sent_at = time.monotonic()
                if token and await self.renew_if("REV", self.key, token):
                    self.token, self.renewed_at = token, sent_at
            except Exception as error:  # noqa: BLE001
                await self.back_off(error)
                continue
            self.error = None
            if self.time_left() > 0 or time.monotonic() >= deadline:
                self.settled.set()
                return

    async def keep_renewing(self) -> None:
        while not await self.runtime.wait(self.stopped, self.time_left() - self.ttl * 2 / 3):
            sent_at = time.monotonic()
            if self.time_left() <= 0:
                break
            try:
                is_own = await self.renew_if("REV", self.key, self.token)
            except Exception as error:  # noqa: BLE001
                await self.back_off(error)
                continue
            # A late confirmation does not restore a lock that has been reported as lost.
            if not is_own or self.time_left() <= 0 or self.lost.is_set():
                self.renewed_at = -math.inf
                break
            self.renewed_at, self.error = sent_at, None
        self.renewals_ended.set()

    async def report_loss(self, callback: Callable[[], object] | None) -> None:
        """This is a job of its own, because a renewal can hang beyond the TTL."""
        while self.time_left() > 0 and not self.stopped.is_set():
            await self.runtime.wait(self.renewals_ended, self.time_left())
            if self.renewals_ended.is_set():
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
        self._mutex = runtime.mutex()
        self._hold: Hold[Event] | None = None
        # The latest acquisition, which may still be waiting.
        self._latest: Hold[Event] | None = None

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
        return self._current().lost

    @property
    def held(self) -> bool:
        """Whether the lock is held. This reads the clock, so it is also right after a pause."""
        hold = self._hold
        if hold is None or hold.stopped.is_set():
            return False
        return hold.time_left() > 0 and not hold.lost.is_set()

    async def _acquire(self, timeout: float | None, suffix: str = "") -> bool:
        if timeout is not None and not 0 <= timeout < math.inf:
            raise ValueError(f"timeout must be None, or finite and not negative, not {timeout}")
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        hold = Hold(self._runtime, self._key, self._ttl, suffix)
        if not await self._runtime.enter(self._mutex, timeout):
            return False
        self._latest = hold
        try:
            self._runtime.spawn(hold.run(deadline))
            await hold.start(None if timeout is None else deadline + GRACE_S - time.monotonic())
        except BaseException:
            self._mutex.release()
            hold.stop()
            raise
        if not hold.token or hold.stopped.is_set():
            self._mutex.release()
            await hold.close()
            return False
        self._hold = hold
        self._runtime.spawn(hold.report_loss(self._on_lost))
        return True

    async def _release(self) -> bool:
        hold, was_held = self._current(), self.held
        self._hold = None
        try:
            await hold.close()
        finally:
            self._mutex.release()
        return was_held

    async def _exit(self, error: object) -> None:
        if not await self._release() and error is None:
            raise exceptions.LockNotOwnedError(f"{self._key!r} was lost before the block ended")

    async def _campaign(self, value: str, timeout: float | None) -> bool:
        if self.held:
            raise exceptions.LockError(f"this candidate already leads {self._key!r}")
        if self._hold:
            await self._release()
        return await self._acquire(timeout, f":{value}")

    async def _resign(self) -> None:
        if self._hold:
            await self._release()
        elif (waiting := self._latest) and not waiting.stopped.is_set():
            waiting.stop()
            waiting.settled.set()

    async def _leader(self) -> str | None:
        reply = await self._runtime.counted(self._runtime.call("GETREV", encode(self._key)))
        return candidate(reply and decode(reply[0]))


def candidate(owner: str | None) -> str | None:
    return None if owner is None else owner.split(":", 1)[-1]


class Entry(Lease[Event]):
    """A key that is set again whenever it or its lease is gone.

    A key that another process has overwritten is left alone, so that an instance and its
    replacement do not overwrite each other in turn.
    """

    async def register(self, value: str, timeout: float | None) -> None:
        data = encode(value)
        self.runtime.spawn(self.write(lambda: self.keep_registered(data)))
        try:
            await self.start(timeout)
        except BaseException:
            self.stop()
            raise

    async def keep_registered(self, value: bytes) -> None:
        is_set = False
        while not self.stopped.is_set():
            sent_at = time.monotonic()
            try:
                is_set = is_set and await self.renew_if("EXISTS", self.key)
                if not is_set and not self.stopped.is_set():
                    self.id = await self.runtime.call("LEASE", "GRANT", self.ttl_ms)
                    if_absent = ["NX"] if self.settled.is_set() else []
                    await self.runtime.call("SET", self.key, value, *if_absent, "LEASE", self.id)
                    is_set = True
            except Exception as error:  # noqa: BLE001
                if not has_code(error, "NOLEASE"):
                    await self.back_off(error)
                continue
            self.error = None
            self.settled.set()
            await self.runtime.wait(self.stopped, sent_at + self.ttl / 3 - time.monotonic())


class Copy(Worker[Event]):
    """A live copy of the keys with a prefix, or of one key.

    Each value is stored with its revision. A later page of the first read, or a key that was read
    again, can be ahead of the changes, so a change applies only to an older value.
    """

    def __init__(
        self,
        runtime: Runtime[Event],
        prefix: str,
        on_change: Callable[[dict[str, str]], object] | None = None,
        is_one_key: bool = False,
    ) -> None:
        super().__init__(runtime, prefix)
        stem = self.key.rstrip(b"\xff")
        after_prefix = stem and stem[:-1] + bytes([stem[-1] + 1])
        # An empty end means that the range has no upper bound.
        self.end = self.key + b"\0" if is_one_key else after_prefix
        self.on_change = on_change
        self.entries: dict[bytes, tuple[bytes, int]] = {}
        # The keys whose entries may differ from `items`. Unlike a set, this keeps their order.
        self.touched: dict[bytes, None] = {}
        self.items: dict[str, str] = {}
        # Other threads must not see `items` while only a part of a change has been applied.
        self.guard = threading.RLock()
        # Each change sets this event and replaces it.
        self.changed: Event = runtime.event()
        self.cancel: Callable[[], object] | None = None

    async def open(self, timeout: float | None) -> None:
        if self.cancel:
            raise RuntimeError("a live copy can be started only once; create a new one")
        self.cancel = self.runtime.spawn(self.follow())
        try:
            await self.start(timeout)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self.stopped.set()
        self.changed.set()
        if self.cancel:
            self.cancel()

    def read(self, reader: Callable[[dict[str, str]], T]) -> T:
        """Pass the items to a function, which must not keep them."""
        if not self.settled.is_set():
            raise RuntimeError("the keys have not been read yet; call start() or use `with`")
        with self.guard:
            return reader(self.items)

    async def next(self, last: dict[str, str] | None) -> dict[str, str] | None:
        """Wait until the items differ from `last`. Return None once the copy is closed."""
        while True:
            changed = self.changed
            if self.stopped.is_set():
                return None
            if (items := self.read(lambda now: None if now == last else now.copy())) is not None:
                return items
            await self.runtime.wait(changed, None)

    async def follow(self) -> None:
        revision, loaded_at, is_dirty = None, 0, False
        while not self.stopped.is_set():
            try:
                if revision is None:
                    revision, loaded_at = await self.load()
                    is_dirty = True
                # This precedes the first result, so a user who may not run it gets an error.
                block = () if is_dirty else ("BLOCK", math.ceil(self.runtime.block_s * 1000))
                reached, changes = await self.runtime.call("KREAD", self.key, revision, *block)
                for change in changes:
                    is_dirty = True
                    await self.apply(*change[:4])
                revision = int(reached)
            except Exception as error:  # noqa: BLE001
                if has_code(error, "COMPACTED"):
                    revision = None
                else:
                    await self.back_off(error)
                continue
            self.error = None
            # Pages from different revisions agree only once the changes have reached the last one.
            if is_dirty and revision >= loaded_at and not self.stopped.is_set():
                is_dirty = False
                await self.publish()

    async def load(self) -> tuple[int, int]:
        """Read all keys, and return the revisions of the first and the last page."""
        self.touched |= dict.fromkeys(self.entries)
        self.entries = {}
        start, limit, revisions = self.key, PAGE_KEYS, list[int]()
        while True:
            try:
                read = ("KRANGE", start, self.end, "LIMIT", limit, "VALUES")
                revision, page = await self.runtime.call(*read)
            except redis.ResponseError as error:
                if "use LIMIT" not in str(error) or limit == 1:
                    raise
                limit = max(1, limit // 10)
                continue
            revisions.append(revision)
            self.entries.update((key, (value, written)) for key, value, written in page)
            self.touched |= {key: None for key, _, _ in page}
            if len(page) < limit:
                return revisions[0], revision
            start = page[-1][0] + b"\0"

    async def apply(self, kind: bytes, revision: int, key: bytes = b"", value: Any = b"") -> None:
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
            _, page = await self.runtime.call("KRANGE", key, key + b"\0", "VALUES")
            self.entries.pop(key, None)
            self.entries.update((key, (value, written)) for key, value, written in page)

    async def publish(self) -> None:
        touched, self.touched = self.touched, {}
        edits: dict[str, str | None] = {}
        for key in touched:
            name, entry = decode(key[len(self.key) :]), self.entries.get(key)
            value = decode(entry[0]) if entry else None
            if value != self.items.get(name):
                edits[name] = value
        with self.guard:
            for name, value in edits.items():
                if value is None:
                    del self.items[name]
                else:
                    self.items[name] = value
        if edits or not self.settled.is_set():
            changed, self.changed = self.changed, self.runtime.event()
            changed.set()
            self.settled.set()
            if self.on_change:
                await notify(self.on_change, self.items.copy())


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
        """Why the last request failed, or None. The copy keeps its values while it retries."""
        return self._copy.error

    def close(self) -> None:
        """Stop following the prefix, and end the iterators of `changes`."""
        self._copy.close()

"""A fair lock that renews itself and notices its loss. It needs redis-py and the proxy."""

import secrets
import threading
import time
from contextlib import suppress
from typing import Any, Self

import redis


class Lock:
    """`with Lock(...) as lock` waits for the lock. Check `lock.is_held()` before each step, and have
    the protected resource refuse a `lock.token` below the highest that it has seen.
    """

    def __init__(self, url: str, key: str, owner: str, ttl_s: float = 30) -> None:
        # A waiter that times out would lose its place, but a renewal must not hang.
        self.wait: Any = redis.from_url(url, socket_timeout=None, socket_keepalive=True).execute_command
        self.send: Any = redis.from_url(url, socket_timeout=ttl_s / 5).execute_command
        self.key, self.owner, self.ttl_s = key, owner, ttl_s

    def __enter__(self) -> Self:
        # The lease makes this holder unique, so every command can be repeated safely.
        self.lease, self.until = 2**62 + secrets.randbits(62), 0.0
        self.is_released = threading.Event()
        options = ("PX", int(self.ttl_s * 1000), "LEASE", self.lease)
        while not self.is_held():
            try:
                self.token: int = self.wait("ACQUIRE", self.key, self.owner, 0, *options)
                self.renew()  # The grant may be old, so only a renewal proves that time is left.
            except redis.RedisError as error:
                if not is_temporary(error):
                    raise
                time.sleep(0.1)
        self.renewer = threading.Thread(target=self.keep_renewing, daemon=True)
        self.renewer.start()
        return self

    def is_held(self) -> bool:
        return time.monotonic() < self.until and not self.is_released.is_set()

    def renew(self) -> None:
        sent_at = time.monotonic()
        keepalive = ("THEN", 3, "LEASE", "KEEPALIVE", self.lease)
        is_own, _ = self.send("TXN", "IF", "REV", self.key, self.token, *keepalive)
        self.until = sent_at + 0.98 * self.ttl_s if is_own else 0  # Clock rates differ a little.

    def keep_renewing(self) -> None:
        while not self.is_released.wait(self.ttl_s / 5) and self.is_held():
            with suppress(redis.RedisError):
                self.renew()

    def __exit__(self, *_: object) -> None:
        self.is_released.set()
        self.renewer.join()
        with suppress(redis.RedisError):  # The lock then expires instead.
            self.send("LEASE", "REVOKE", self.lease)


def is_temporary(error: redis.RedisError) -> bool:
    is_outage = isinstance(error, redis.ConnectionError | redis.TimeoutError) or "INDOUBT" in str(error)
    return is_outage and not isinstance(error, redis.AuthenticationError)

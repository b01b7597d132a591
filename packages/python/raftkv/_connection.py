"""A job's connection to the cluster, and the meaning of the errors that it gets.

Every request has a time limit, whatever the client's settings are, so a silent connection is
replaced. A job that has ended can leave its connection for the next job of the same client.
"""

import asyncio
import os
import re
from contextlib import suppress
from typing import Any, Generic

import redis
from redis import exceptions

from ._runtime import Argument, Event, Runtime, Socket

# How long one command may block on the server.
BLOCK_S = 2
# How long a reply may take after that. The nodes and the proxy give up earlier by default.
REQUEST_S = 5
# How long a connection that no job uses stays open.
IDLE_S = 2


class NoReplyError(redis.TimeoutError):
    """An open connection has not answered a request in time."""


def encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def decode(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def is_reply(error: object, pattern: str) -> bool:
    return isinstance(error, redis.ResponseError) and bool(re.search(pattern, str(error)))


def is_temporary(error: Exception) -> bool:
    if isinstance(error, exceptions.AuthenticationError | exceptions.AuthorizationError):
        return False
    # redis-py reports LOADING as a ConnectionError.
    outages = (redis.ConnectionError, redis.TimeoutError, exceptions.ClusterDownError, OSError)
    replies = r"^(INDOUBT|CLUSTERDOWN|BUSY|COMPACTED)\b|repeat in a moment"
    return isinstance(error, outages) or is_reply(error, replies)


# The idle sockets and the scopes in which they may be used, by the event that ends the idle time.
# The job that removes an entry owns the socket, so threads need no lock.
_idle: dict[Any, tuple[object, Socket]] = {}


class Connection(Generic[Event]):
    """Opens on demand, and is replaced after a failure. Only one job may use it at a time."""

    def __init__(self, runtime: Runtime[Event]) -> None:
        self.runtime: Runtime[Event] = runtime
        self.may_reuse = True
        self.socket: Socket | None = None
        self.has_sent = False
        self.may_run_info = True

    async def call(self, *command: Argument, limit: float = REQUEST_S) -> Any:
        """Send a command once."""
        socket = self.socket = self.socket or self.take_idle() or await self.connect(limit)
        self.has_sent = True
        try:
            return await self.runtime.request(socket, command, limit)
        except (Exception, asyncio.CancelledError) as error:
            # A load balancer or Sentinel may lead the next connection to a healthier node.
            is_denied = isinstance(error, exceptions.NoPermissionError)
            if not is_denied and not is_reply(error, "^NOLEASE|^COMPACTED|use LIMIT"):
                await self.close()
            if isinstance(error, TimeoutError):
                raise NoReplyError(f"no reply to {command[0]!s} in {limit:.3g} s") from None
            raise

    async def connect(self, limit: float) -> Socket:
        limit = min(limit, REQUEST_S)
        try:
            return await self.runtime.connect(limit)
        except TimeoutError:
            raise redis.TimeoutError(f"no reply to a new connection in {limit:.3g} s") from None

    async def lineage(self, limit: float = REQUEST_S) -> bytes | None:
        """Return the cluster's identity, or None if the user may not read it.

        It can change while the connection stays open, because a proxy can move to another cluster.
        """
        if not self.may_run_info:
            return None
        try:
            info = await self.call("INFO", "raft", limit=limit)
        except exceptions.NoPermissionError:
            self.may_run_info = False
            return None
        found = re.search(rb"raft_lineage:(\w+)", info)
        return found[1] if found else None

    async def close(self) -> None:
        socket, self.socket = self.socket, None
        if socket:
            await self.runtime.disconnect(socket)

    def scope(self) -> object:
        return self.runtime.client.connection_pool, os.getpid(), self.runtime.loop()

    def take_idle(self) -> Socket | None:
        if not self.may_reuse:
            return None
        scope = self.scope()
        # Taking the newest lets the others close once they are no longer needed.
        for taken, (its_scope, socket) in reversed(_idle.copy().items()):
            if its_scope == scope and _idle.pop(taken, None) is not None:
                taken.set()
                return socket
        return None

    async def leave_idle(self, offered: Event) -> None:
        """Offer the socket to other jobs, set the event, and close the socket if no job takes it."""
        taken = self.runtime.event()
        if self.socket:
            _idle[taken], self.socket = (self.scope(), self.socket), None
        offered.set()
        try:
            with suppress(asyncio.CancelledError):
                await self.runtime.wait(taken, IDLE_S if taken in _idle else 0)
        finally:
            entry = _idle.pop(taken, None)
        if entry:
            await self.runtime.disconnect(entry[1])

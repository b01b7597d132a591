"""An application of the package aetcd for test_etcd_clients.py, which describes its interface.

The package connects to one node, so the application moves to the next after an error.
"""

import asyncio
import itertools
import json
import sys

import aetcd
import grpc

ERRORS = (aetcd.ClientError, grpc.RpcError)


class Application:
    def __init__(self, ttl_s, addresses):
        self.ttl_s, self.addresses = ttl_s, addresses
        self.writes, self.events = [], []

    async def on_any_node(self, work):
        for address in itertools.cycle(self.addresses):
            host, port = address.split(":")
            options = {"grpc.use_local_subchannel_pool": 1}
            try:
                async with aetcd.Client(host, int(port), timeout=2, options=options) as client:
                    return await work(client)
            except ERRORS as error:
                print(f"{work.__name__} on {address}: {error!r}", file=sys.stderr)
                await asyncio.sleep(0.05)

    async def register(self, client):
        lease = await client.lease(self.ttl_s)
        await client.put(b"leased/python", b"", lease=lease)
        return lease.id

    async def renew(self, client):
        while True:
            await client.refresh_lease(self.lease)
            await asyncio.sleep(1)

    async def write(self, client):
        while True:
            key = f"python/{len(self.writes)}"
            response = await client.put(key.encode(), b"")
            self.writes.append([response.header.revision, key])
            await asyncio.sleep(0.01)

    async def watch(self, client):
        start = self.events[-1][0] + 1 if self.events else 1
        async for event in await client.watch(b"\0", range_end=b"\0", start_revision=start):
            self.events.append([event.kv.mod_revision, event.kv.key.decode()])
        raise aetcd.ClientError("the watch has ended")

    async def answer(self, command):
        count = len(self.writes) + 3
        while len(self.writes) < count:
            await asyncio.sleep(0.01)
        revision = self.writes[count - 1][0]
        while command == "watch" and not (self.events and self.events[-1][0] >= revision):
            await asyncio.sleep(0.01)
        print(json.dumps({"writes": self.writes[:count], "events": self.events}), flush=True)

    async def run(self):
        self.lease = await self.on_any_node(self.register)
        async with asyncio.TaskGroup() as tasks:
            loops = [tasks.create_task(self.on_any_node(it)) for it in (self.renew, self.write, self.watch)]
            while line := await asyncio.to_thread(sys.stdin.readline):
                await self.answer(line.strip())
            for loop in loops:
                loop.cancel()


if __name__ == "__main__":
    asyncio.run(Application(int(sys.argv[1]), sys.argv[2:]).run())

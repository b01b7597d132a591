// Drives two Redlock clients that compete for one lock: `node redlock_locks.js PORT PORT`.
// Prints a line when it is ready for a failover, and continues after a line on standard input.
"use strict";

const assert = require("assert");
const { once } = require("events");
const Redis = require("ioredis");
const { default: Redlock, ExecutionError } = require("redlock");

const MINUTE_MS = 60_000;
const INCREMENTS = 50;
const NO_RETRY = { retryCount: 0 };

const connections = process.argv.slice(2).map((port) => new Redis(Number(port), "127.0.0.1"));
// The nodes share one keyspace, so the cluster counts as a single Redlock instance.
const clients = connections.map(
  (redis) => new Redlock([redis], { retryCount: -1, retryDelay: 5, retryJitter: 5 }),
);

async function checkMutualExclusion() {
  await connections[0].set("counter", 0);
  const increment = async (redis, index) => {
    for (let done = 0; done < INCREMENTS; done++) {
      const lock = await clients[index].acquire(["lock"], MINUTE_MS);
      await redis.set("counter", Number(await redis.get("counter")) + 1);
      await lock.release();
    }
  };
  await Promise.all(connections.map(increment));
  assert.strictEqual(Number(await connections[0].get("counter")), INCREMENTS * clients.length);
}

async function main() {
  const [holder, rival] = clients;
  await checkMutualExclusion();
  const lock = await holder.acquire(["lock"], 5 * MINUTE_MS);
  console.log("ready");
  await once(process.stdin, "data");

  await assert.rejects(rival.acquire(["lock"], MINUTE_MS, NO_RETRY), ExecutionError);
  const extended = await lock.extend(10 * MINUTE_MS);
  assert.ok((await connections[1].pttl("lock")) > 5 * MINUTE_MS, "the lock was not extended");
  await extended.release();

  const next = await rival.acquire(["lock"], MINUTE_MS, NO_RETRY);
  await assert.rejects(holder.release(extended, NO_RETRY), ExecutionError);
  assert.strictEqual(await connections[0].get("lock"), next.value);
}

main().then(() => process.exit(0));

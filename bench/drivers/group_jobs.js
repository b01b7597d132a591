// Adds jobs to the stream `backlog:events`, then acknowledges as many of its oldest unread entries in
// a consumer group: `node group_jobs.js PORT JOBS`. See ../queues.py.
"use strict";

const assert = require("node:assert");
const Redis = require("ioredis");

const STREAM = "backlog:events";
const GROUP = "workers";
const ADDS_IN_FLIGHT = 50;
const CONSUMERS = 20;

/** @type {number[]} */
const [port, jobs] = process.argv.slice(2).map(Number);
const connect = () => new Redis({ host: "127.0.0.1", port, password: process.env.BENCH_PASSWORD });

/**
 * Runs `job` once for each number below `jobs`, and returns the seconds that this has taken.
 * @param {any[]} clients one for each job in flight
 * @param {(client: any, worker: number, number: number) => Promise<unknown>} job
 */
async function inParallel(clients, job) {
  let next = 0;
  const start = performance.now();
  await Promise.all(
    clients.map(async (client, worker) => {
      while (next < jobs) await job(client, worker, next++);
    }),
  );
  return (performance.now() - start) / 1000;
}

async function main() {
  assert.ok(port > 0 && jobs > 0, "usage: node group_jobs.js PORT JOBS");
  const [producer, ...consumers] = Array.from({ length: 1 + CONSUMERS }, connect);
  const seen = new Set();
  const enqueueSeconds = await inParallel(Array(ADDS_IN_FLIGHT).fill(producer), (client, _, number) =>
    client.xadd(STREAM, "*", "job", number),
  );
  const drainSeconds = await inParallel(consumers, async (client, worker) => {
    const reply = await client.xreadgroup("GROUP", GROUP, worker, "COUNT", 1, "BLOCK", 5000, "STREAMS", STREAM, ">");
    const [[, [[id]]]] = reply;
    seen.add(id);
    assert.strictEqual(await client.xack(STREAM, GROUP, id), 1);
  });
  assert.strictEqual(seen.size, jobs, "an entry was delivered twice");
  assert.strictEqual((await producer.xpending(STREAM, GROUP))[0], 0, "entries are still pending");
  [producer, ...consumers].forEach((client) => client.disconnect());
  console.log(JSON.stringify({ enqueue_seconds: enqueueSeconds, drain_seconds: drainSeconds }));
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});

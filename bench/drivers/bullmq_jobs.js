// Adds jobs to a new BullMQ queue, then runs them: `node bullmq_jobs.js PORT JOBS [PAYLOAD_BYTES]`.
// See ../queues.py.
"use strict";

const assert = require("assert");
const { randomBytes } = require("crypto");
const { Queue, Worker } = require("bullmq");

const ADDS_IN_FLIGHT = 50;
const CONCURRENCY = 50;
const STALL_MS = 30_000;

function fail(error) {
  console.error(error);
  process.exit(1);
}

const [port, jobs, payloadBytes] = process.argv.slice(2).map(Number);
if (![port, jobs, payloadBytes ?? 1].every((value) => Number.isInteger(value) && value > 0)) {
  fail("usage: node bullmq_jobs.js PORT JOBS [PAYLOAD_BYTES]");
}
const filler = randomBytes(payloadBytes ?? 0).toString("base64");
// Each job has a different payload. JSON omits an undefined one.
const payloadOf = (number) => payloadBytes && `${number}:${filler}`.slice(0, payloadBytes);
const connection = { host: "127.0.0.1", port, password: process.env.BENCH_PASSWORD };
const name = `bench-${randomBytes(4).toString("hex")}`;
const runs = new Uint32Array(jobs);
let added = 0;
let completed = 0;

function failOnStall() {
  let previous = -1;
  setInterval(() => {
    if (added + completed === previous) {
      fail(`no progress for ${STALL_MS} ms: ${added} of ${jobs} jobs added, ${completed} completed`);
    }
    previous = added + completed;
  }, STALL_MS).unref();
}

async function enqueue(queue) {
  const start = performance.now();
  const produce = async () => {
    while (added < jobs) await queue.add("record", { payload: payloadOf(added), number: added++ });
  };
  await Promise.all(Array.from({ length: ADDS_IN_FLIGHT }, produce));
  return (performance.now() - start) / 1000;
}

async function drain() {
  const record = async ({ data }) => {
    assert.ok(data.payload === payloadOf(data.number), "a job has the wrong payload");
    runs[data.number]++;
  };
  const worker = new Worker(name, record, { connection, concurrency: CONCURRENCY, autorun: false });
  worker.on("error", fail).on("failed", (_job, error) => fail(error));
  await worker.waitUntilReady();
  const start = performance.now();
  worker.run().catch(fail);
  await new Promise((resolve) => worker.on("completed", () => ++completed === jobs && resolve()));
  const seconds = (performance.now() - start) / 1000;
  await worker.close();
  return seconds;
}

async function verify(queue) {
  const wrong = runs.findIndex((count) => count !== 1);
  assert.ok(wrong < 0, `job ${wrong} ran ${runs[wrong]} times`);
  const counts = Object.entries(await queue.getJobCounts()).filter(([, count]) => count > 0);
  assert.deepStrictEqual(Object.fromEntries(counts), { completed: jobs });
}

async function main() {
  failOnStall();
  const queue = new Queue(name, { connection }).on("error", fail);
  await queue.waitUntilReady();
  const seconds = { enqueue_seconds: await enqueue(queue), drain_seconds: await drain() };
  await verify(queue);
  await queue.close();
  console.log(JSON.stringify(seconds));
}

main().catch(fail);

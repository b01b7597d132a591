// Drives the Node package of BullMQ for test_backlogs.py: `node bullmq_jobs.js ACTION PORT COUNT`.
// Any error that BullMQ reports ends the process with a non-zero status.
"use strict";

const assert = require("assert");
const { Queue, Worker } = require("bullmq");

const [action, port, count] = [process.argv[2], Number(process.argv[3]), Number(process.argv[4])];
const connection = { host: "127.0.0.1", port };
const BULK = 100;
// A lock's renewal waits for the worker's own scripts, so the default of 30 s needs a quiet machine.
const lock = ["", "0"].includes(process.env.RAFTKV_STOPWATCH ?? "") ? { lockDuration: 600_000 } : {};

function fail(error) {
  console.error(error);
  process.exit(1);
}

const queue = new Queue("jobs", { connection }).on("error", fail);

async function add(total, opts = {}) {
  for (let first = 0; first < total; first += BULK) {
    const jobs = Array.from({ length: Math.min(BULK, total - first) }, (_, offset) => ({
      name: "square",
      data: { number: first + offset, padding: "x".repeat(400) },
      opts,
    }));
    await queue.addBulk(jobs);
  }
}

// Runs a worker until it has completed `total` jobs, and checks that none ran twice.
async function work(total) {
  const started = new Set();
  const square = async ({ data: { number } }) => {
    assert.ok(!started.has(number), `job ${number} ran twice`);
    started.add(number);
    return number * number;
  };
  const worker = new Worker("jobs", square, { connection, concurrency: 50, ...lock });
  worker.on("error", fail).on("failed", (_job, error) => fail(error));
  let completed = 0;
  await new Promise((resolve) => worker.on("completed", () => ++completed === total && resolve()));
  await worker.close();
}

const actions = {
  add: () => add(count),
  "add-delayed": () => add(count, { delay: 1 }),
  "add-trimming": () => add(count, { removeOnComplete: 100 }),
  work: () => work(count),
  drain: () => queue.drain(),
};

actions[action]()
  .then(() => queue.close())
  .catch(fail);

// Drives the Node package for test_scenarios.py: node actor.js LIBRARY PORT
// It reads one JSON request per line, and prints one JSON event per line. Times are in seconds.

const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Config, Election, Lock, LockTimeoutError, Registry } = require("raftkv");

const emit = (event, fields) => console.log(JSON.stringify({ event, ...fields }));
const ms = (seconds) => (seconds == null ? undefined : Math.round(seconds * 1000));
let client, held, election, registration;

function announce(event, hold) {
  emit(event, { token: hold.token });
  if (hold.signal.aborted) emit("lost");
  else hold.signal.addEventListener("abort", () => emit("lost"));
}

function report(event, copy) {
  const print = () => emit(event, { items: Object.fromEntries(copy.items) });
  copy.on("change", print);
  print();
}

const operations = {
  async lock({ key, ttl, timeout }) {
    const lock = new Lock(client, key, { ttl: ms(ttl) });
    try {
      const hold = await (timeout === 0 ? lock.tryAcquire() : lock.acquire({ timeout: ms(timeout) }));
      if (hold) announce("acquired", (held = hold));
      else emit("timeout");
    } catch (error) {
      // A try also rejects if the node is too slow.
      if (!(error instanceof LockTimeoutError) && timeout !== 0) throw error;
      emit("timeout");
    }
  },
  async unlock() {
    await held.release();
    emit("released");
  },
  async contend({ key, tasks, rounds }) {
    const lock = new Lock(client, key, { ttl: 600_000 });
    const tokens = [];
    let [inside, overlaps] = [0, 0];
    async function work({ token }) {
      if (inside++ > 0) overlaps++;
      tokens.push(token);
      await sleep(2);
      inside--;
    }
    async function task() {
      for (let round = 0; round < rounds; round++) await lock.using(work);
    }
    await Promise.all(Array.from({ length: tasks }, task));
    emit("contended", { overlaps, tokens });
  },
  async campaign({ key, value, ttl }) {
    election = new Election(client, key, { ttl: ms(ttl) });
    announce("elected", await election.campaign(value));
  },
  async resign() {
    await election.resign();
    emit("resigned");
  },
  async observe({ key }) {
    await new Election(client, key).observe((value) => emit("leader", { value }));
  },
  async register({ prefix, instance, value, ttl }) {
    registration = await new Registry(client, prefix, { ttl: ms(ttl) }).register(instance, value);
    emit("registered");
  },
  async deregister() {
    await registration.deregister();
    emit("deregistered");
  },
  async instances({ prefix }) {
    report("instances", await new Registry(client, prefix).instances());
  },
  async config({ prefix }) {
    report("config", await Config.open(client, prefix));
  },
};

async function main(library, port) {
  if (library === "ioredis") {
    const Redis = require("ioredis");
    client = new Redis(port, "127.0.0.1").on("error", () => {});
  } else {
    const { createClient } = require("redis");
    client = await createClient({ url: `redis://127.0.0.1:${port}` }).on("error", () => {}).connect();
  }
  emit("ready");
  for await (const line of createInterface({ input: process.stdin })) {
    const request = JSON.parse(line);
    await operations[request.op](request);
  }
  process.exit();
}

main(process.argv[2], Number(process.argv[3]));

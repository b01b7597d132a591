// Drives the Node package for actors.py: node actor.js LIBRARY PORT
// It reads one JSON request per line, and prints one JSON event per line. Times are in seconds.

const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Config, Election, Lock, LockTimeoutError, Registry } = require("raftkv");

const [library, firstPort] = process.argv.slice(2);
const ms = (seconds) => (seconds == null ? undefined : Math.round(seconds * 1000));
const warnings = [];
process.removeAllListeners("warning").on("warning", ({ message }) => warnings.push(message));

function newClient(port, [username, password] = []) {
  const client =
    library === "ioredis"
      ? new (require("ioredis"))(port, "127.0.0.1", { lazyConnect: true, username, password })
      : require("redis").createClient({ url: `redis://127.0.0.1:${port}`, username, password });
  return client.on("error", () => {});
}

/** The operations on one client, and on the objects that use it. */
function newOperations(client, emit) {
  let held, election, registration, copy;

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

  return {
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
      report("config", (copy = await Config.open(client, prefix)));
    },
    close() {
      copy.close();
      emit("closed");
    },
    async cycle({ key, rounds }) {
      for (let round = 0; round < rounds; round++) await new Lock(client, key, { ttl: 600_000 }).using(() => {});
      emit("cycled");
    },
    async leader({ key }) {
      emit("leader", { value: await new Election(client, key).leader() });
    },
    update: ({ value }) =>
      registration.update(value).then(
        () => emit("updated"),
        ({ message }) => emit("refused", { message }),
      ),
    status({ of }) {
      const [ok, error] = {
        lock: () => [held.isHeld(), held.signal.reason],
        registration: () => [registration.isRegistered(), registration.error],
        config: () => [!copy.error, copy.error],
      }[of]();
      emit("status", { ok, error: error ? `${error} from ${error.cause}` : null });
    },
    activity() {
      const running = process.getActiveResourcesInfo().filter((it) => it === "Timeout").length;
      emit("activity", { running, log: warnings.join("\n") });
    },
  };
}

/** Returns a function that runs a request after the session's earlier ones. */
function newSession(session, client) {
  const emit = (event, fields) => console.log(JSON.stringify({ event, session, ...fields }));
  const operations = newOperations(client, emit);
  let last = Promise.resolve();
  emit("ready");
  return (request) => {
    last = last.then(() => operations[request.op](request)).catch((error) => emit("error", { message: error.stack }));
  };
}

async function main() {
  const client = newClient(Number(firstPort));
  await client.connect();
  const sessions = [newSession(0, client)];
  for await (const line of createInterface({ input: process.stdin })) {
    const request = JSON.parse(line);
    const { op, session, port, login } = request;
    if (op === "connect") sessions[session] = newSession(session, newClient(port, login));
    else sessions[session](request);
  }
  process.exit();
}

main();

// The cases of test_node_install.py: node node_cases.js LIBRARY PORT CASE
// No case calls `process.exit`, so each also checks that the package leaves nothing running.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { once } = require("node:events");
const net = require("node:net");
const { setTimeout: sleep } = require("node:timers/promises");
const tls = require("node:tls");
const { Config, Election, Lock, LockLostError, LockTimeoutError, Registry } = require("raftkv");

const [library, port, name] = process.argv.slice(2);
const LONG = { ttl: 600_000 };
const isIoredis = library === "ioredis";

/** Returns a client that is not connected, which is all that the package needs. */
function newClient(options = {}, to = port, scheme = "redis") {
  const url = `${scheme}://127.0.0.1:${to}`;
  if (isIoredis) return new (require("ioredis"))(url, { lazyConnect: true, ...options });
  return require("redis").createClient({ url, ...options });
}

const client = newClient(isIoredis ? {} : { commandOptions: { timeout: 0 } });
const call = (...command) => (isIoredis ? client.call(...command) : client.sendCommand(command.map(String)));
const aborted = (signal) => signal.aborted || once(signal, "abort");
const blocked = async () => Number(/blocked_clients:(\d+)/.exec(await call("INFO", "clients"))[1]);

async function until(condition) {
  while (!(await condition())) await sleep(10);
}

/** Relays connections to the node. It can drop them, or hold back the bytes of either side. */
async function newRelay() {
  const sockets = new Set();
  const relay = { onRequest: () => true, onReply: () => true, drop: () => sockets.forEach((it) => it.destroy()) };
  const server = net.createServer((near) => {
    const far = net.connect(port, "127.0.0.1");
    for (const [from, to, hook] of [[near, far, "onRequest"], [far, near, "onReply"]]) {
      sockets.add(from);
      from.on("error", () => {}).on("close", () => to.destroy());
      from.on("data", async (data) => {
        from.pause();
        if (await relay[hook](String(data))) to.write(data);
        from.resume();
      });
    }
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return Object.assign(relay, { client: newClient({}, server.address().port) });
}

/** Uses every class once. `prefix` is what the client's options add to keys. */
async function useEverything(user, prefix = "") {
  const hold = await new Lock(user, "lock", LONG).acquire();
  assert.equal((await call("GETREV", `${prefix}lock`))[1], hold.token);
  assert.equal(await new Lock(user, "lock", LONG).tryAcquire(), null);

  const election = new Election(user, "leader", LONG);
  const leaders = [];
  const observer = await election.observe((value) => leaders.push(value));
  await call("SET", `${prefix}leader2`, "0:another election");
  await election.campaign("host:é");
  assert.equal(await election.leader(), "host:é");
  await until(() => leaders.length === 2);
  assert.deepEqual(leaders, [null, "host:é"]);
  await call("DEL", `${prefix}leader2`);

  const registry = new Registry(user, "web:", LONG);
  const instances = await registry.instances();
  const [[names], registration] = await Promise.all([once(instances, "change"), registry.register("a", "1")]);
  assert.deepEqual([names, [...instances.items]], [["a"], [["a", "1"]]]);
  assert.equal(await call("GET", `${prefix}web:a`), "1");

  await Promise.all([hold.release(), hold.release(), election.resign(), registration.deregister()]);
  observer.close();
  instances.close();
  assert.deepEqual([hold.isHeld(), hold.signal.aborted], [false, false]);
  await until(async () => (await call("DBSIZE")) + (await call("LEASE", "LIST")).length === 0);
}

const cases = {
  exit_after_release: () => useEverything(client),

  key_prefix: () => useEverything(newClient({ keyPrefix: "äpp:" }), "äpp:"),

  async client_options() {
    const strict = isIoredis
      ? { stringNumbers: true, enableOfflineQueue: false, enableAutoPipelining: true, commandTimeout: 1 }
      : { disableOfflineQueue: true, commandOptions: { timeout: 1, typeMapping: { 58: String } } };
    for (const version of [2, 3]) await useEverything(newClient({ ...strict, protocol: version, RESP: version }));
  },

  async selected_database() {
    const configured = newClient({ db: 1, database: 1 });
    // This leaves an idle connection in database 0.
    const early = new Lock(client, "lock", LONG);
    await early.using(() => {});
    await client.select(1);
    await new Lock(configured, "lock", LONG).using(async () => assert.equal(await early.tryAcquire(), null));
    await useEverything(client);

    await configured.connect();
    await configured.select(0);
    await new Lock(configured, "lock", LONG).using(async () => assert.equal(await call("EXISTS", "lock"), 0));
    await configured.quit();
    const missing = newClient({ db: 99_999, database: 99_999, enableReadyCheck: false });
    await assert.rejects(new Lock(missing, "lock").acquire(), /out of range/);
  },

  async busy_client() {
    const [blocking, subscriber] = [newClient({ commandOptions: { timeout: 0 } }), newClient({ RESP: 2 })];
    await Promise.all([blocking.connect(), subscriber.connect()]);
    const popped = isIoredis ? blocking.blpop("list", 0) : blocking.blPop("list", 0);
    await subscriber.subscribe("channel", () => {});
    for (const user of [blocking, subscriber]) await new Lock(user, "lock", LONG).using(() => {});
    assert.equal(await call("PUBLISH", "channel", "still subscribed"), 1);
    await Promise.all([call("RPUSH", "list", "element"), popped]);
    await Promise.all([blocking.quit(), subscriber.quit()]);
  },

  async abort_names_the_cause() {
    const closed = net.createServer((socket) => socket.destroy());
    await once(closed.listen(0, "127.0.0.1").unref(), "listening");
    const user = newClient({}, closed.address().port);
    const calls = {
      registry: (key, options) => new Registry(user, key).register("a", "1", options),
      lock: (key, options) => new Lock(user, key).acquire(options),
      election: (key, options) => new Election(user, key).leader(options),
      config: (key, options) => Config.open(user, key, options),
    };
    for (const [key, begin] of Object.entries(calls)) {
      const [controller, reason] = [new AbortController(), new Error("shutdown")];
      process.on("warning", ({ message }) => message.includes(`for ${key}`) && controller.abort(reason));
      await assert.rejects(begin(key, { signal: controller.signal }), (error) => error === reason && !!error.cause);
    }
  },

  async abort_while_waiting() {
    const lock = new Lock(client, "lock", LONG);
    const hold = await lock.acquire();
    await assert.rejects(lock.acquire({ timeout: 50 }), LockTimeoutError);
    await assert.rejects(lock.acquire({ signal: AbortSignal.abort() }), { name: "AbortError" });
    const controller = new AbortController();
    const waiting = assert.rejects(lock.acquire({ signal: controller.signal }), /shutdown/);
    await until(blocked);
    controller.abort(new Error("shutdown"));
    await waiting;
    // The cancelled request is probably granted now, and must be undone.
    await hold.release();
    await lock.using(() => {});
  },

  async resign_while_waiting() {
    const [first, second] = [0, 1].map(() => new Election(client, "leader", LONG));
    await first.campaign("first");
    const waiting = assert.rejects(second.campaign("second"), { name: "AbortError" });
    await until(blocked);
    await Promise.all([second.resign(), waiting]);
    assert.equal(await second.leader(), "first");
    await first.resign();
    await until(async () => (await first.leader()) === null);
  },

  async errors_of_using() {
    const lock = new Lock(client, "lock", LONG);
    await assert.rejects(lock.using(() => Promise.reject(new Error("from work"))), /from work/);
    assert.equal(await lock.using(() => 7), 7);
    const overwritten = new Lock(client, "lock", { ttl: 1000 }).using(async ({ signal }) => {
      await call("SET", "lock", "another owner");
      await aborted(signal);
    });
    await assert.rejects(overwritten, LockLostError);
    assert.equal(await call("GET", "lock"), "another owner");
  },

  async disposal() {
    await assert.rejects(async () => {
      const [election, registry] = [new Election(client, "leader", LONG), new Registry(client, "web:", LONG)];
      using _observer = await election.observe(() => {});
      using _instances = await registry.instances();
      await using _hold = await new Lock(client, "lock", LONG).acquire();
      await using _term = await election.campaign("a");
      await using _registration = await registry.register("a", "1");
      assert.equal(await call("DBSIZE"), 3);
      throw new Error("from the block");
    }, /from the block/);
    assert.deepEqual([await call("DBSIZE"), await call("LEASE", "LIST")], [0, []]);

    // The disposal of a lost hold neither throws nor deletes the successor's key.
    {
      await using hold = await new Lock(client, "lock", { ttl: 1000 }).acquire();
      await call("SET", "lock", "another owner");
      await aborted(hold.signal);
    }
    assert.equal(await call("GET", "lock"), "another owner");
  },

  async blocked_event_loop() {
    const work = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1100);
    await assert.rejects(new Lock(client, "lock", { ttl: 1000 }).using(work), LockLostError);
  },

  async blocked_copy() {
    using config = await Config.open(client, "c:");
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 7100);
    assert.match(config.error.message, /not been updated/);
    await until(() => !config.error);
  },

  async hung_renewal() {
    const relay = await newRelay();
    const hold = await new Lock(relay.client, "lock", { ttl: 1000 }).acquire();
    relay.onReply = () => false;
    await aborted(hold.signal);
    assert.match(hold.signal.reason.message, /no renewal was confirmed/);
    // The process must exit without a release.
  },

  async lost_grant() {
    const relay = await newRelay();
    relay.onReply = (reply) => {
      if (!/^:\d{4}/.test(reply)) return true;
      relay.onReply = () => true;
      relay.drop();
    };
    await new Lock(relay.client, "lock", LONG).using(() => {});
  },

  async wait_longer_than_ttl() {
    const first = await new Lock(client, "lock", LONG).acquire();
    const waiting = new Lock(client, "lock", { ttl: 1000 }).acquire();
    await sleep(2500);
    const releasedAt = performance.now();
    await first.release();
    const second = await waiting;
    assert.ok(second.isHeld() || performance.now() - releasedAt > 900, "the wait counted towards the TTL");
    assert.ok(second.token > first.token);
    await second.release();
  },

  async no_server() {
    const relay = await newRelay();
    relay.onRequest = relay.drop;
    const lock = new Lock(relay.client, "lock");
    await assert.rejects(lock.tryAcquire());
    await assert.rejects(lock.acquire({ timeout: 300 }), (error) => error instanceof LockTimeoutError && !!error.cause);
    relay.onRequest = () => false;
    const soon = () => ({ signal: AbortSignal.timeout(200) });
    await assert.rejects(lock.acquire(soon()), { name: "TimeoutError" });
    await assert.rejects(Config.open(relay.client, "c:", soon()), { name: "TimeoutError" });
    await assert.rejects(new Registry(relay.client, "web:").register("a", "1", soon()), { name: "TimeoutError" });
  },

  async permanent_errors() {
    for (const ttl of [0, 1.5, "1000", 2 ** 31]) assert.throws(() => new Lock(client, "lock", { ttl }), RangeError);
    assert.throws(() => new Lock({}, "lock"), TypeError);
    await assert.rejects(new Lock(client, "lock").acquire({ timeout: NaN }), RangeError);
    assert.throws(() => new Lock(client, "lock", 2000), TypeError);
    await assert.rejects(new Lock(client, "lock").acquire(300), TypeError);
    await assert.rejects(new Election(client, "leader").campaign("a", 300), TypeError);
    const request = "req -x509 -newkey ed25519 -nodes -subj /CN=unknown -keyout -".split(" ");
    const pem = execFileSync("openssl", request, { stdio: "pipe" });
    const stranger = tls.createServer({ key: pem, cert: pem }).listen(0, "127.0.0.1").unref();
    await once(stranger, "listening");
    const secure = newClient({}, stranger.address().port, "rediss");
    await assert.rejects(new Lock(secure, "lock").acquire(), /self-signed/);
    await assert.rejects(new Election(client, "leader").campaign("x".repeat(2000)), /owner must have/);
    await call("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-kread");
    const login = (password) => newClient({ username: "reader", password });
    await assert.rejects(new Lock(login("wrong"), "lock").acquire(), /WRONGPASS/);
    await assert.rejects(Config.open(login("secret"), "c:"), /NOPERM/);
  },

  async registration_is_restored() {
    const registration = await new Registry(client, "web:", { ttl: 1000 }).register("a", "1");
    await until(() => call("DEL", "web:a"));
    await until(() => call("GET", "web:a"));
    await registration.deregister();
  },

  async writes_between_pages() {
    await call("MSET", ...Array.from({ length: 2500 }, (_, index) => [`c:${1000 + index}`, "v"]).flat());
    const relay = await newRelay();
    let pages = 0;
    relay.onRequest = async (request) => {
      if (!request.includes("KRANGE") || ++pages !== 2) return true;
      for (const key of ["c:1000", "c:3000", "c:3001"]) await call("APPEND", key, "+");
      return call("DEL", "c:1001", "c:3001");
    };
    const config = await Config.open(relay.client, "c:");
    assert.deepEqual([config.items.size, config.items.get("1000"), config.items.get("3000")], [2498, "v+", "v+"]);
    config.close();
  },

  async changes_during_an_outage() {
    await call("MSET", "c:deleted", "1", "c:kept", "1");
    const relay = await newRelay();
    const config = await Config.open(relay.client, "c:");
    relay.onRequest = relay.drop;
    relay.drop();
    await until(() => config.error);
    await call("DEL", "c:deleted");
    // This is more than a node's history, so the copy must read the prefix again.
    for (let count = 0; count < 40; count++) await call("SET", "c:large", "x".repeat(2 ** 20));
    let hasReloaded = false;
    relay.onRequest = (request) => ((hasReloaded ||= request.includes("KRANGE")), true);
    await until(() => config.items.has("large") && !config.error);
    assert.ok(hasReloaded);
    assert.deepEqual([...config.items.keys()].sort(), ["kept", "large"]);
    await call("SET", "c:large", "y".repeat(9 * 2 ** 20));
    await until(() => config.items.get("large").length === 9 * 2 ** 20);
    await call("FLUSHDB");
    await until(() => config.items.size === 0);
    config.close();
  },
};

async function main() {
  // The package warns of each retry. Any other warning fails the case.
  process.removeAllListeners("warning").on("warning", (it) => it.name === "RaftkvWarning" || console.error(it));
  process.exitCode = 1; // In case the event loop ends while a promise is pending.
  await client.on("error", () => {}).connect();
  await cases[name]();
  await client.quit();
  process.exitCode = 0;
}

main();

// Locks, elections, service discovery and live configuration for raftkv. All times are in
// milliseconds. The compiler generates index.d.ts from the comments in this file.

"use strict";

const { randomBytes } = require("node:crypto");
const { EventEmitter, addAbortListener } = require("node:events");
const timers = require("node:timers/promises");

/**
 * An ioredis or node-redis client. The package uses its options, but not its connection.
 * @typedef {{ duplicate(...overrides: any[]): unknown }} Client
 */
/**
 * @typedef {object} LeaseOptions
 * @property {number} [ttl] How long the key outlives a dead process. The default is 30,000 ms.
 */
/**
 * @typedef {object} WaitOptions
 * @property {number} [timeout] How long to wait for the lock. The default is no limit.
 * @property {AbortSignal} [signal] Cancels the wait. It has no effect once the lock is held.
 */
/**
 * @typedef {object} HoldMembers
 * @property {number} token The fencing token, which is higher for every later holder.
 * @property {AbortSignal} signal Aborts with a `LockLostError` on a loss, but not on a release.
 * @property {() => boolean} isHeld Reads the clock, so it is right even after a blocked event loop.
 * @property {() => Promise<void>} release Never rejects. If it reaches no node, the lock expires.
 */
/**
 * One acquisition of a lock, or one term as leader. `await using` releases it.
 * @typedef {HoldMembers & AsyncDisposable} Hold
 */

const BLOCK_MS = 2000;
/** A connection is replaced if it gives no reply for this long. */
const REQUEST_MS = 10_000;
const RETRY_MS = 100;
const PAGE_KEYS = 1000;
const MAX_TIMER_MS = 2 ** 31 - 1;
/** The share of a TTL that a holder relies on, because clock rates differ a little. */
const TRUSTED_SHARE = 0.99;

class LockTimeoutError extends Error {
  name = "LockTimeoutError";
}

class LockLostError extends Error {
  name = "LockLostError";
}

const now = () => performance.now();
const ignore = () => {};

/** Ends early, without an error, if the signal aborts.
 * @type {(ms: number, signal?: AbortSignal) => Promise<void>} */
const sleep = (ms, signal) => timers.setTimeout(Math.max(ms, 0), undefined, { signal }).catch(ignore);

/** Whether a request failed because of its connection, or with a reply that asks for a retry.
 * @param {any} error */
function isTemporary(error) {
  const isReply = /^[A-Z]+ /.test(error.message) && !error.code;
  if (!isReply) return !(error instanceof TypeError) && !/CERT|UNABLE_TO_VERIFY/.test(error.code);
  return /^(LOADING|CLUSTERDOWN|INDOUBT|BUSY) |repeat in a moment|max number of clients/.test(error.message);
}

/** Checks the client, and adds its `keyPrefix`, which neither library adds to unknown commands.
 * @type {(client: any, key: string) => string} */
function fullKey(client, key) {
  if (!client?.duplicate || !client.options || client.isCluster) {
    throw new TypeError("the client must come from ioredis's new Redis() or node-redis's createClient()");
  }
  if (typeof key !== "string") throw new TypeError(`a key or prefix must be a string, not ${typeof key}`);
  return `${client.options.keyPrefix ?? ""}${key}`;
}

/** A number in place of the options would otherwise be ignored.
 * @type {<T>(options: T) => T} */
function checked(options) {
  if (typeof options === "object") return options;
  throw new TypeError(`options must be an object, such as { ttl: 5000 } or { timeout: 5000 }, not ${options}`);
}

/** @param {LeaseOptions} options */
function checkedTtl(options) {
  const { ttl = 30_000 } = checked(options);
  if (Number.isInteger(ttl) && ttl >= 100 && ttl <= MAX_TIMER_MS) return ttl;
  throw new RangeError(`ttl must be a whole number of milliseconds from 100 to ${MAX_TIMER_MS}, not ${ttl}`);
}

/**
 * Connects a duplicate of the client, which returns strings as buffers. Its own timeouts and retries
 * are off, because they would cut a blocking command short, or keep the process alive after `close`.
 * @param {any} client
 * @returns {{ ready: Promise<unknown>, send(command: (string | Buffer)[]): Promise<any>, close(): void }}
 */
function duplicate(client) {
  /** @type {(copy: any) => Promise<unknown>} */
  const connect = (copy) => new Promise((resolve, reject) => copy.on("error", reject).connect().then(resolve, reject));
  if (client.callBuffer) {
    const copy = client.duplicate({
      keyPrefix: "",
      lazyConnect: true,
      enableAutoPipelining: false,
      retryStrategy: null,
      reconnectOnError: null,
      commandTimeout: undefined,
      socketTimeout: undefined,
      disconnectTimeout: 0,
    });
    return { ready: connect(copy), send: (command) => copy.callBuffer(...command), close: () => copy.disconnect() };
  }
  // Unlike `destroy`, the signal also closes a socket that is still connecting.
  const closing = new AbortController();
  const copy = client.duplicate({
    socket: { ...client.options.socket, reconnectStrategy: false, socketTimeout: undefined, signal: closing.signal },
    commandOptions: { timeout: undefined },
    clientSideCache: undefined,
  });
  const options = { typeMapping: { ["$".charCodeAt(0)]: Buffer } };
  const close = () => {
    if (copy.isOpen) copy.destroy();
    closing.abort();
  };
  return { ready: connect(copy), send: (command) => copy.sendCommand(command, options), close };
}

/** A private connection, which opens on demand and is replaced after a failure. */
class Connection {
  /** @type {ReturnType<typeof duplicate> | undefined} */
  #link;
  #client;
  hasSent = false;

  /** @param {Client} client */
  constructor(client) {
    this.#client = client;
  }

  /**
   * Sends a command once. An abort leaves the connection open, so the next command runs after it.
   * @param {(string | number | Buffer)[]} command
   * @param {AbortSignal} [signal]
   * @returns {Promise<any>}
   */
  async call(command, signal, limit = REQUEST_MS) {
    signal?.throwIfAborted();
    const link = (this.#link ??= duplicate(this.#client));
    const { promise, resolve, reject } = Promise.withResolvers();
    using _listener = signal && addAbortListener(signal, () => reject(signal.reason));
    using _timer = setTimeout(() => reject(new Error(`no reply to ${command[0]} in ${Math.round(limit)} ms`)), limit);
    link.ready
      .then(() => {
        signal?.throwIfAborted();
        this.hasSent = true;
        return link.send(command.map((it) => (typeof it === "number" ? String(it) : it)));
      })
      .then(resolve, reject);
    try {
      return await promise;
    } catch (error) {
      // A load balancer or Sentinel may lead the next connection to a healthier node.
      if (!signal?.aborted) this.close();
      throw error;
    }
  }

  /**
   * Sends a command until it succeeds or fails permanently.
   * @param {(string | number | Buffer)[]} command
   * @param {AbortSignal} [signal]
   */
  async retry(command, signal) {
    for (;;) {
      try {
        return await this.call(command, signal);
      } catch (error) {
        signal?.throwIfAborted();
        if (!isTemporary(error)) throw error;
      }
      await sleep(RETRY_MS, signal);
    }
  }

  close() {
    this.#link?.close();
    this.#link = undefined;
  }

  [Symbol.dispose]() {
    this.close();
  }
}

/** A lease with its own connection. The client picks the ID, so every request can be repeated. */
class Lease {
  id = String((randomBytes(8).readBigUInt64BE() % (2n ** 53n - 1n)) + 1n);
  /** Aborts when the renewals must stop. */
  ending = new AbortController();
  /** @type {Promise<void> | undefined} */
  #revoked;

  /**
   * @param {Client} client
   * @param {number} ttl
   */
  constructor(client, ttl) {
    this.connection = new Connection(client);
    this.ttl = ttl;
  }

  /**
   * Renews the lease if a `TXN` condition holds. Returns false if it does not, or the lease is gone.
   * @param {(string | number)[]} condition
   * @param {AbortSignal} [signal]
   * @param {number} [limit]
   */
  async renewIf(condition, signal, limit) {
    const command = ["TXN", "IF", ...condition, "THEN", 3, "LEASE", "KEEPALIVE", this.id];
    const [holds, [reply]] = await this.connection.call(command, signal, limit);
    if (reply instanceof Error && !reply.message.startsWith("NOLEASE")) throw reply;
    return Number(holds) === 1 && !(reply instanceof Error);
  }

  /**
   * Calls `renew` a third of the TTL after each successful call began, and soon after a failed one.
   * @param {number} sentAt When the last renewal was sent.
   * @param {(signal: AbortSignal, limit: number) => Promise<void>} renew
   * @param {(error: unknown) => void} onError
   */
  async keepAlive(sentAt, renew, onError) {
    const { signal } = this.ending;
    // A hung connection must leave time for a renewal on a new one.
    const limit = Math.min(Math.max(this.ttl / 3, 1000), REQUEST_MS);
    for (let due = sentAt + this.ttl / 3; ; ) {
      await sleep(due - now(), signal);
      if (signal.aborted) return;
      due = now() + this.ttl / 3;
      await renew(signal, limit).catch((error) => {
        onError(error);
        due = now() + Math.min(RETRY_MS, this.ttl / 10);
      });
    }
  }

  /** Deletes the lease with its key, and closes the connection. After an error, the lease expires. */
  revoke() {
    this.ending.abort();
    return (this.#revoked ??= (async () => {
      if (this.connection.hasSent) {
        // The command may have to wait for a cancelled ACQUIRE on the same connection.
        const limit = AbortSignal.timeout(Math.min(BLOCK_MS + this.ttl, REQUEST_MS));
        await this.connection.retry(["LEASE", "REVOKE", this.id], limit).catch(ignore);
      }
      this.connection.close();
    })());
  }
}

/**
 * Waits for a lock. Each call has its own owner and lease, so the server excludes calls from each other.
 * @param {Lease} lease
 * @param {string} key
 * @param {string} ownerSuffix
 * @param {WaitOptions} options
 */
async function acquire(lease, key, ownerSuffix, options) {
  const { timeout = Infinity, signal } = checked(options);
  const owner = randomBytes(16).toString("hex") + ownerSuffix;
  const deadline = now() + timeout;
  try {
    if (typeof timeout !== "number" || !(timeout >= 0)) {
      throw new RangeError(`timeout must be 0 or more milliseconds, not ${timeout}`);
    }
    for (;;) {
      let cause;
      try {
        // The server would take a timeout of 0 as no limit.
        const seconds = Math.max(Math.ceil(Math.min(deadline - now(), BLOCK_MS)), 1) / 1000;
        const command = ["ACQUIRE", key, owner, seconds, "PX", lease.ttl, "LEASE", lease.id];
        const token = await lease.connection.call(command, signal);
        // The grant may be old, so only a renewal proves that time is left.
        const sentAt = now();
        const isOwn = token !== null && (await lease.renewIf(["REV", key, token], signal));
        if (isOwn && now() < sentAt + TRUSTED_SHARE * lease.ttl) return hold(lease, key, Number(token), sentAt);
      } catch (error) {
        signal?.throwIfAborted();
        if (!isTemporary(error)) throw error;
        cause = error;
        await sleep(Math.min(RETRY_MS, deadline - now()), signal);
      }
      if (now() >= deadline) {
        throw new LockTimeoutError(`did not get the lock ${key} in ${timeout} ms`, cause ? { cause } : {});
      }
    }
  } catch (error) {
    // A request in flight may still be granted. The caller need not wait for that to be undone.
    void lease.revoke();
    throw error;
  }
}

/**
 * Renews a granted lock until it is released or lost. A loss is final.
 * @param {Lease} lease
 * @param {string} key
 * @param {number} token
 * @param {number} confirmedAt When the last successful renewal was sent.
 * @returns {Hold}
 */
function hold(lease, key, token, confirmedAt) {
  const loss = new AbortController();
  const ended = lease.ending.signal;
  const timeLeft = () => confirmedAt + TRUSTED_SHARE * lease.ttl - now();
  /** @type {unknown} */
  let cause;

  /** @param {string} reason */
  function lose(reason) {
    if (ended.aborted) return;
    lease.ending.abort();
    lease.connection.close();
    loss.abort(new LockLostError(`lost the lock ${key}: ${reason}`, cause ? { cause } : {}));
  }

  function isHeld() {
    if (timeLeft() <= 0) lose(`no renewal was confirmed within its TTL of ${lease.ttl} ms`);
    return !ended.aborted;
  }

  /** @type {(signal: AbortSignal, limit: number) => Promise<void>} */
  async function renew(signal, limit) {
    if (!isHeld()) return;
    const sentAt = now();
    const isOwn = await lease.renewIf(["REV", key, token], signal, limit);
    cause = undefined;
    if (!isOwn) lose("it expired, or another client changed or deleted it");
    else if (isHeld()) confirmedAt = sentAt;
  }

  // This is separate from the renewals, which can hang.
  async function watchClock() {
    while (isHeld()) await sleep(timeLeft(), ended);
  }

  void lease.keepAlive(confirmedAt, renew, (error) => (cause = error));
  void watchClock();
  const release = () => {
    isHeld(); // Reports a loss that a blocked event loop has hidden so far.
    return lease.revoke();
  };
  return { token, signal: loss.signal, isHeld, release, [Symbol.asyncDispose]: release };
}

/** A fair lock that renews itself. Tasks may share one object. It is not reentrant. */
class Lock {
  #client;
  #key;
  #ttl;

  /**
   * @param {Client} client
   * @param {string} key
   * @param {LeaseOptions} [options]
   */
  constructor(client, key, options = {}) {
    this.#client = client;
    this.#key = fullKey(client, key);
    this.#ttl = checkedTtl(options);
  }

  /**
   * Waits for the lock. Rejects with a `LockTimeoutError`, or with the signal's reason.
   * @param {WaitOptions} [options]
   * @returns {Promise<Hold>}
   */
  acquire(options = {}) {
    return acquire(new Lease(this.#client, this.#ttl), this.#key, "", options);
  }

  /**
   * Asks once, and returns null if the lock is taken. Rejects if the cluster is unavailable.
   * @returns {Promise<Hold | null>}
   */
  async tryAcquire() {
    try {
      return await this.acquire({ timeout: 0 });
    } catch (error) {
      if (!(error instanceof LockTimeoutError)) throw error;
      if (error.cause) throw error.cause;
      return null;
    }
  }

  /**
   * Runs `work` under the lock. Rejects with the error of `work`, or else with a `LockLostError` if
   * the lock was lost before `work` ended.
   * @template T
   * @param {(hold: Hold) => T | Promise<T>} work
   * @param {WaitOptions} [options]
   * @returns {Promise<T>}
   */
  async using(work, options) {
    const held = await this.acquire(options);
    let result;
    try {
      result = await work(held);
    } finally {
      await held.release();
    }
    held.signal.throwIfAborted();
    return result;
  }
}

/** Removes the random part of an election's owner.
 * @param {string | undefined} owner */
const leaderValue = (owner) => owner?.slice(owner.indexOf(":") + 1) ?? null;

/** A leader election. It is a lock whose owner contains the leader's value, such as its address. */
class Election {
  #client;
  #key;
  #ttl;
  /** @type {Set<Lease>} */
  #campaigns = new Set();
  /** The server may still have this term's key after a loss. @type {Hold | undefined} */
  #lastTerm;

  /**
   * @param {Client} client
   * @param {string} key
   * @param {LeaseOptions} [options]
   */
  constructor(client, key, options = {}) {
    this.#client = client;
    this.#key = fullKey(client, key);
    this.#ttl = checkedTtl(options);
  }

  /**
   * Waits until this candidate leads. After a loss, it leads again only after another call.
   * @param {string} value
   * @param {WaitOptions} [options]
   * @returns {Promise<Hold>}
   */
  async campaign(value, options = {}) {
    const { timeout, signal } = checked(options);
    if (typeof value !== "string") throw new TypeError(`a value must be a string, not ${typeof value}`);
    const lease = new Lease(this.#client, this.#ttl);
    const ended = lease.ending.signal;
    this.#campaigns.add(lease);
    ended.addEventListener("abort", () => this.#campaigns.delete(lease));
    const cancelled = signal ? AbortSignal.any([signal, ended]) : ended;
    const term = await acquire(lease, this.#key, `:${value}`, { timeout, signal: cancelled });
    ended.throwIfAborted();
    this.#lastTerm = term;
    return term;
  }

  /** Ends this object's term. Its campaigns that still wait reject with an `AbortError`. */
  async resign() {
    await Promise.all([this.#lastTerm?.release(), ...[...this.#campaigns].map((lease) => lease.revoke())]);
  }

  /**
   * Returns the leader's value, or null if there is no leader.
   * @param {{ signal?: AbortSignal }} [options]
   * @returns {Promise<string | null>}
   */
  async leader({ signal } = {}) {
    using connection = new Connection(this.#client);
    return leaderValue((await connection.retry(["GET", this.#key], signal))?.toString());
  }

  /**
   * Calls `listener` with the leader's value or null, at first and after each change of leader.
   * @param {(value: string | null) => void} listener
   * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
   * @returns {Promise<{ close(): void } & Disposable>}
   */
  async observe(listener, { signal } = {}) {
    const copy = await follow(this.#client, this.#key, Buffer.from(`${this.#key}\0`), signal);
    const report = () => listener(leaderValue(copy.items.get("")));
    try {
      report();
    } catch (error) {
      copy.close();
      throw error;
    }
    return copy.on("change", report);
  }
}

/** The instances of a service. Each is the key `<prefix><instance>` on a lease. */
class Registry {
  #client;
  #prefix;
  #ttl;

  /**
   * @param {Client} client
   * @param {string} prefix
   * @param {LeaseOptions} [options]
   */
  constructor(client, prefix, options = {}) {
    this.#client = client;
    this.#prefix = fullKey(client, prefix);
    this.#ttl = checkedTtl(options);
  }

  /**
   * Adds an instance, and adds it again whenever its lease or key is gone, until `deregister`.
   * @param {string} instance
   * @param {string} value
   * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first registration.
   * @returns {Promise<{ deregister(): Promise<void> } & AsyncDisposable>}
   */
  async register(instance, value, { signal } = {}) {
    if (typeof instance !== "string" || typeof value !== "string") {
      throw new TypeError("an instance and its value must be strings");
    }
    const key = this.#prefix + instance;
    const lease = new Lease(this.#client, this.#ttl);
    // GRANT fails if the lease still exists, and the other commands run regardless.
    /** @param {string[]} flags */
    const steps = (flags) => [
      ["LEASE", "GRANT", lease.ttl, lease.id],
      ["LEASE", "KEEPALIVE", lease.id],
      ["SET", key, value, ...flags, "LEASE", lease.id],
    ];
    const [add, restore] = [steps([]), steps(["NX"])].map((list) => [
      "TXN",
      ...list.flatMap((step) => ["THEN", step.length, ...step]),
    ]);
    const sentAt = now();
    try {
      const [, [granted, , stored]] = await lease.connection.retry(add, signal);
      if (stored instanceof Error) throw granted instanceof Error ? granted : stored;
    } catch (error) {
      void lease.revoke();
      throw error;
    }
    // A key that a successor has overwritten is left alone, so two processes never fight over it.
    /** @type {(signal: AbortSignal, limit: number) => Promise<void>} */
    const renew = async (signal, limit) => {
      if (await lease.renewIf(["EXISTS", key], signal, limit)) return;
      await lease.connection.call(restore, signal, limit);
    };
    void lease.keepAlive(sentAt, renew, ignore);
    const deregister = () => lease.revoke();
    return { deregister, [Symbol.asyncDispose]: deregister };
  }

  /**
   * Returns a live copy of the instances and their values.
   * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
   * @returns {Promise<Config>}
   */
  instances({ signal } = {}) {
    return follow(this.#client, this.#prefix, prefixEnd(this.#prefix), signal);
  }
}

// TypeScript 7.1 rejects these type arguments in an `@extends` tag (TS8023).
/** @type {typeof EventEmitter<{ change: [names: string[]] }>} */
const ChangeEmitter = EventEmitter;

/** A live copy of the keys with a prefix. The event `change` has the names of the changed items. */
class Config extends ChangeEmitter {
  /** The values by key, without the prefix.
   * @readonly
   * @type {ReadonlyMap<string, string>} */
  items = new Map();
  /** Why the copy is not being updated, or null. It keeps its items and retries meanwhile.
   * @type {Error | null} */
  error = null;
  #close;

  /**
   * @private
   * @param {() => void} close
   */
  constructor(close) {
    super();
    this.#close = close;
  }

  /**
   * Reads the prefix, and keeps the copy current until `close`.
   * @param {Client} client
   * @param {string} prefix
   * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
   * @returns {Promise<Config>}
   */
  static async open(client, prefix, { signal } = {}) {
    const start = fullKey(client, prefix);
    return follow(client, start, prefixEnd(start), signal);
  }

  close() {
    this.#close();
  }

  [Symbol.dispose]() {
    this.close();
  }
}

/** The first key after all keys with the prefix. UTF-8 has no byte 0xff, so nothing overflows.
 * @param {string} prefix */
function prefixEnd(prefix) {
  const end = Buffer.from(prefix);
  if (end.length > 0) end[end.length - 1] += 1;
  return end;
}

/**
 * Copies the keys from `prefix` to `end`. Each entry has its revision, because a later page or a
 * second read of a key can already contain changes that KREAD has yet to deliver.
 * @param {Client} client
 * @param {string} prefix
 * @param {Buffer} end Exclusive, or empty for no limit.
 * @param {AbortSignal} [opening]
 */
async function follow(client, prefix, end, opening) {
  const connection = new Connection(client);
  const closing = new AbortController();
  // @ts-expect-error The constructor is private to this module.
  const copy = /** @type {Config} */ (new Config(() => (closing.abort(), connection.close())));
  const items = /** @type {Map<string, string>} */ (copy.items);
  /** @type {Map<string, { value: Buffer, revision: number }>} */
  const entries = new Map();
  /** The names whose entries may differ from `items`. @type {Set<string>} */
  const touched = new Set();
  /** @type {(key: Buffer) => string} */
  const nameOf = (key) => key.toString("utf8", Buffer.byteLength(prefix));
  /** @type {(key: Buffer) => Buffer} */
  const after = (key) => Buffer.concat([key, Buffer.of(0)]);
  /** The revision up to which all changes are applied, or null if the range must be read. */
  let position = /** @type {number | null} */ (null);
  /** The entries are a consistent state once the position has reached this revision. */
  let consistentAt = 0;

  /** Adds a range to the entries, and returns the revision of its first page.
   * @type {(start: Buffer, stop: Buffer, signal?: AbortSignal) => Promise<number>} */
  async function read(start, stop, signal) {
    for (let first, limit = PAGE_KEYS; ; ) {
      let revision, page;
      try {
        [revision, page] = await connection.call(["KRANGE", start, stop, "LIMIT", limit, "VALUES"], signal);
      } catch (error) {
        if (limit === 1 || !/use LIMIT/.test(String(error))) throw error;
        limit = Math.ceil(limit / 4);
        continue;
      }
      first ??= Number(revision);
      consistentAt = Number(revision);
      for (const [key, value, revision] of page) {
        // A reply is a slice of a larger buffer, which the entry must not keep in memory.
        entries.set(nameOf(key), { value: Buffer.from(value), revision: Number(revision) });
        touched.add(nameOf(key));
      }
      if (page.length < limit) return first;
      start = after(page.at(-1)[0]);
    }
  }

  /** @type {(change: any[], signal?: AbortSignal) => Promise<void>} */
  async function apply([kind, number, key, value], signal) {
    const [event, revision] = [String(kind), Number(number)];
    if (event === "clear") {
      for (const [name, entry] of entries) if (entry.revision < revision && entries.delete(name)) touched.add(name);
      return;
    }
    if (!key || (end.length > 0 && end.compare(key) <= 0)) return;
    const name = nameOf(key);
    const old = entries.get(name);
    if (old && old.revision >= revision) return;
    touched.add(name);
    if (event === "set") entries.set(name, { value: Buffer.from(value), revision });
    if (event === "append" && old) entries.set(name, { value: Buffer.concat([old.value, value]), revision });
    if (event === "del" || event === "expired" || event === "update") entries.delete(name);
    if (event === "update") await read(key, after(key), signal);
  }

  /** Waits for the next changes, and returns the names of the items that they changed.
   * @param {AbortSignal} [signal] */
  async function advance(signal) {
    do {
      if (position === null) {
        for (const name of items.keys()) touched.add(name);
        entries.clear();
        position = await read(Buffer.from(prefix), end, signal);
      } else {
        const block = position < consistentAt || copy.error ? 10 : BLOCK_MS;
        const [next, changes] = await connection.call(["KREAD", prefix, position, "BLOCK", block], signal);
        for (const change of changes) await apply(change, signal);
        position = Number(next);
      }
    } while (position < consistentAt);
    const changed = [...touched].filter((name) => {
      const [old, value] = [items.get(name), entries.get(name)?.value.toString()];
      if (value === undefined) items.delete(name);
      else items.set(name, value);
      return value !== old;
    });
    touched.clear();
    return changed;
  }

  /** Like `advance`, but it repeats after the errors that `canRetry` accepts.
   * @type {(signal: AbortSignal | undefined, canRetry: (error: unknown) => boolean) => Promise<string[]>} */
  async function update(signal, canRetry) {
    for (;;) {
      try {
        const changed = await advance(signal);
        copy.error = null;
        return changed;
      } catch (error) {
        signal?.throwIfAborted();
        copy.error = /** @type {Error} */ (error);
        if (copy.error.message.startsWith("COMPACTED")) position = null;
        else if (!canRetry(error)) throw error;
        await sleep(position === null || isTemporary(error) ? RETRY_MS : BLOCK_MS, signal);
      }
    }
  }

  try {
    await update(opening, isTemporary);
    // A user who may not run KREAD must get an error here, and not a copy that never changes.
    await connection.retry(["KREAD", prefix, position ?? 0, "COUNT", 1], opening).catch((error) => {
      if (!String(error?.message).startsWith("COMPACTED")) throw error;
    });
  } catch (error) {
    connection.close();
    throw error;
  }
  (async () => {
    for (;;) {
      const changed = await update(closing.signal, () => true);
      // A listener's exception is uncaught, as with any emitter, and does not end this loop.
      if (changed.length > 0) queueMicrotask(() => closing.signal.aborted || copy.emit("change", changed));
    }
  })().catch(ignore); // Only `close` ends the loop.
  return copy;
}

// With one object literal, the generated declarations would not export the classes as types.
exports.Config = Config;
exports.Election = Election;
exports.Lock = Lock;
exports.LockLostError = LockLostError;
exports.LockTimeoutError = LockTimeoutError;
exports.Registry = Registry;

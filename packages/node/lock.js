// Locks and elections. The Python package uses the same keys and values.

"use strict";

const { randomBytes } = require("node:crypto");
const { hostname } = require("node:os");
const { fullKey } = require("./client.js");
const { follow } = require("./config.js");
const { BLOCK_MS, Connection, REQUEST_MS, RETRY_MS, isTemporary, now, sleep } = require("./connection.js");
const { Lease, checked, checkedTtl } = require("./lease.js");

/** @import { Client } from "./client.js" */
/** @import { LeaseOptions } from "./lease.js" */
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

class LockTimeoutError extends Error {
  name = "LockTimeoutError";
}

class LockLostError extends Error {
  name = "LockLostError";
}

/** The key's value. It names this process, and is different for each acquisition.
 * @type {(lease: Lease, value: string | null) => string} */
function ownerOf(lease, value) {
  const host = hostname().replaceAll(":", "-");
  if (value === null) return `${host}:${process.pid}:${lease.id}`;
  return `${host}/${process.pid}/${randomBytes(16).toString("hex")}:${value}`;
}

/** Removes what the packages put before a candidate's value. Other clients store only the value.
 * @param {string | undefined} owner */
const leaderValue = (owner) => owner?.replace(/^([^:]*\/\d+\/)?[0-9a-f]{32}:/, "") ?? null;

/**
 * Waits for a lock. Each call has its own owner and lease, so the server excludes calls from each other.
 * @param {Lease} lease
 * @param {string | null} value A candidate's value.
 * @param {WaitOptions} options
 */
async function acquire(lease, value, options) {
  const { timeout = Infinity, signal } = checked(options);
  const { connection, key } = lease;
  const owner = ownerOf(lease, value);
  const deadline = now() + timeout;
  try {
    if (typeof timeout !== "number" || !(timeout >= 0)) {
      throw new RangeError(`timeout must be 0 or more milliseconds, not ${timeout}`);
    }
    do {
      try {
        // The server would take a timeout of 0 as no limit.
        const wait = Math.max(Math.ceil(Math.min(deadline - now(), BLOCK_MS)), 1);
        const command = ["ACQUIRE", key, owner, wait / 1000, "PX", lease.ttl, "LEASE", lease.id];
        const token = await connection.call(command, signal, wait + REQUEST_MS);
        connection.recover();
        if (token === null) continue;
        // The grant may be old, so only a renewal proves that time is left.
        const sentAt = now();
        if (await lease.renewIf(["REV", key, token], signal)) {
          const lineage = await connection.lineage(signal);
          lease.renewedAt = sentAt;
          if (!lease.expiry()) return hold(lease, Number(token), lineage);
        }
        throw new Error("the lock was granted, but lost before that was confirmed");
      } catch (error) {
        connection.throwIfAborted(signal);
        if (!isTemporary(error)) throw error;
        if (now() < deadline) connection.report(error);
        else connection.failure = /** @type {Error} */ (error);
        await sleep(Math.min(RETRY_MS, deadline - now()), signal);
      }
    } while (now() < deadline);
    throw connection.error(LockTimeoutError, `did not get the lock ${key} in ${timeout} ms`);
  } catch (error) {
    // A request in flight may still be granted. The caller need not wait for that to be undone.
    void lease.revoke();
    throw error;
  }
}

/**
 * Renews a granted lock until it is released or lost. A loss is final.
 * @param {Lease} lease
 * @param {number} token
 * @param {string | null} lineage The cluster that has granted the lock.
 * @returns {Hold}
 */
function hold(lease, token, lineage) {
  const { connection, key, renewalLimit } = lease;
  const loss = new AbortController();
  const ended = lease.ending.signal;

  /** @param {string} reason */
  function lose(reason) {
    if (ended.aborted) return;
    lease.ending.abort();
    connection.close();
    loss.abort(connection.error(LockLostError, `lost the lock ${key}: ${reason}`));
  }

  function isHeld() {
    const reason = lease.expiry();
    if (reason) lose(reason);
    return !ended.aborted;
  }

  async function renew() {
    const sentAt = now();
    const isOwn = await lease.renewIf(["REV", key, token], ended, renewalLimit);
    const current = await connection.lineage(ended, renewalLimit);
    if (!isHeld()) return;
    connection.recover();
    // A restored cluster can have the key, while the original grants the lock to another client.
    if (lineage && current && current !== lineage) lose("another cluster answers at this address");
    else if (!isOwn) lose("it expired, or another client changed or deleted it");
    else lease.renewedAt = sentAt;
  }

  async function keepRenewing() {
    for (;;) {
      await sleep(connection.failure ? lease.retryDelay : lease.timeToRenewal(), ended);
      if (!isHeld()) return;
      await renew().catch((error) => ended.aborted || connection.report(error));
    }
  }

  // This is separate from the renewals, which can hang.
  async function watchClock() {
    while (isHeld()) await sleep(lease.timeLeft(), ended);
  }

  void keepRenewing();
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
    return acquire(new Lease(this.#client, this.#key, this.#ttl), null, options);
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
    const lease = new Lease(this.#client, this.#key, this.#ttl);
    const ended = lease.ending.signal;
    this.#campaigns.add(lease);
    ended.addEventListener("abort", () => this.#campaigns.delete(lease));
    const cancelled = signal ? AbortSignal.any([signal, ended]) : ended;
    const term = await acquire(lease, value, { timeout, signal: cancelled });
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
    using connection = new Connection(this.#client, this.#key);
    const owner = await connection.retry(() => connection.call(["GET", this.#key], signal), signal);
    connection.leaveIdle();
    return leaderValue(owner?.toString());
  }

  /**
   * Calls `listener` with the leader's value or null, at first and after each change of leader.
   * @param {(value: string | null) => void} listener
   * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
   * @returns {Promise<{ close(): void, readonly error: Error | null } & Disposable>}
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

exports.Election = Election;
exports.Lock = Lock;
exports.LockLostError = LockLostError;
exports.LockTimeoutError = LockTimeoutError;

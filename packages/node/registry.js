// Registrations. The Python package uses the same keys and values.

"use strict";

const { addAbortListener } = require("node:events");
const { fullKey } = require("./client.js");
const { follow, prefixEnd } = require("./config.js");
const { isTemporary, now, sleep } = require("./connection.js");
const { Lease, checkedTtl } = require("./lease.js");

/** @import { Client } from "./client.js" */
/** @import { LeaseOptions } from "./lease.js" */
/**
 * @typedef {object} RegistrationMembers
 * @property {() => boolean} isRegistered Whether the key had the value at a renewal less than a TTL ago.
 * @property {Error | null} error Why the instance is not registered, or null.
 * @property {(value: string, options?: { signal?: AbortSignal }) => Promise<void>} update Changes the
 *   value. The signal ends only the wait, and the change then continues in the background.
 * @property {() => Promise<void>} deregister Never rejects. If it reaches no node, the key expires.
 */
/**
 * An instance that stays registered until `deregister`, or the end of an `await using` block.
 * @typedef {RegistrationMembers & AsyncDisposable} Registration
 */

/**
 * Sets a key, and sets it again whenever it or its lease is gone. A key that another process has
 * overwritten is left alone, so that an instance and its replacement do not overwrite each other in turn.
 * @param {Lease} lease
 * @param {string} value
 * @param {AbortSignal} [opening]
 * @returns {Promise<Registration>}
 */
async function register(lease, value, opening) {
  const { connection, key, renewalLimit } = lease;
  const ended = lease.ending.signal;
  /** The values that are still to be written. @type {({ value: string } & PromiseWithResolvers<void>)[]} */
  const updates = [];
  let waking = new AbortController();
  /** Why the key did not have the value at the last renewal. @type {string | null} */
  let absence = null;

  /** Sets the key on a renewed lease. Returns false if a flag has prevented that.
   * @type {(next: string, flags: string[], signal?: AbortSignal, limit?: number) => Promise<boolean>} */
  async function store(next, flags, signal, limit) {
    // GRANT fails if the lease still exists, and the other commands run regardless.
    const steps = [
      ["LEASE", "GRANT", lease.ttl, lease.id],
      ["LEASE", "KEEPALIVE", lease.id],
      ["SET", key, next, ...flags, "LEASE", lease.id],
    ];
    const command = ["TXN", ...steps.flatMap((step) => ["THEN", step.length, ...step])];
    const [, [granted, , stored]] = await connection.call(command, signal, limit);
    if (stored instanceof Error) throw stored.message.startsWith("NOLEASE") ? granted : stored;
    return stored !== null;
  }

  /** @type {(next: string, signal?: AbortSignal) => Promise<void>} */
  async function write(next, signal) {
    const sentAt = now();
    await store(next, [], signal);
    [value, absence, lease.renewedAt] = [next, null, sentAt];
  }

  async function renew() {
    const sentAt = now();
    let isOwn = await lease.renewIf(["VALUE", key, value], ended, renewalLimit);
    if (!isOwn) {
      absence ??= "its key has expired, or was changed or deleted";
      isOwn = await store(value, ["NX"], ended, renewalLimit);
    }
    [absence, lease.renewedAt] = [isOwn ? null : "another client has overwritten its key", sentAt];
  }

  function error() {
    const reason = ended.aborted ? "it has been deregistered" : (lease.expiry() ?? absence);
    return reason ? connection.error(Error, `${key} is not registered: ${reason}`) : null;
  }

  async function keepRegistered() {
    while (!ended.aborted) {
      waking = new AbortController();
      if (connection.failure) await sleep(lease.retryDelay, ended);
      else if (updates.length === 0) await sleep(lease.timeToRenewal(), waking.signal);
      const update = updates.at(0);
      try {
        await (update ? write(update.value, ended) : renew());
        connection.recover();
        if (update) updates.shift()?.resolve();
      } catch (failure) {
        if (ended.aborted) break;
        if (update && !isTemporary(failure)) updates.shift()?.reject(failure);
        else connection.report(failure);
      }
    }
    for (const update of updates.splice(0)) update.reject(error());
  }

  /** @type {RegistrationMembers["update"]} */
  async function update(next, { signal } = {}) {
    if (typeof next !== "string") throw new TypeError(`a value must be a string, not ${typeof next}`);
    if (ended.aborted) throw error();
    signal?.throwIfAborted();
    /** @type {PromiseWithResolvers<void>} */
    const result = Promise.withResolvers();
    updates.push({ value: next, ...result });
    waking.abort();
    using _listener = signal && addAbortListener(signal, () => result.reject(signal.reason));
    await result.promise.catch((failure) => {
      connection.throwIfAborted(signal);
      throw failure;
    });
  }

  function deregister() {
    waking.abort();
    return lease.revoke();
  }

  try {
    await connection.retry(() => write(value, opening), opening);
  } catch (failure) {
    void lease.revoke();
    throw failure;
  }
  void keepRegistered();
  return {
    isRegistered: () => !error(),
    get error() {
      return error();
    },
    update,
    deregister,
    [Symbol.asyncDispose]: deregister,
  };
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
   * @returns {Promise<Registration>}
   */
  async register(instance, value, { signal } = {}) {
    if (typeof instance !== "string" || typeof value !== "string") {
      throw new TypeError("an instance and its value must be strings");
    }
    return register(new Lease(this.#client, this.#prefix + instance, this.#ttl), value, signal);
  }

  /**
   * Returns a live copy of the instances and their values.
   * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
   * @returns {Promise<import("./config.js").Config>}
   */
  instances({ signal } = {}) {
    return follow(this.#client, this.#prefix, prefixEnd(this.#prefix), signal);
  }
}

exports.Registry = Registry;

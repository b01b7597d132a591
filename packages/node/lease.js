// The lease under a lock or a registration, from its first request to its revocation.

"use strict";

const { randomBytes } = require("node:crypto");
const { BLOCK_MS, Connection, REQUEST_MS, RETRY_MS, now } = require("./connection.js");

/** @import { Client } from "./client.js" */
/**
 * @typedef {object} LeaseOptions
 * @property {number} [ttl] How long the key outlives a dead process. The default is 30,000 ms.
 */

const MAX_TIMER_MS = 2 ** 31 - 1;
/** The share of a TTL that a holder relies on, because clock rates differ a little. */
const TRUSTED_SHARE = 0.99;
/** The limits of one attempt to revoke a lease, and of all. One may wait for a cancelled ACQUIRE. */
const [REVOKE_MS, RELEASE_MS] = [BLOCK_MS + 1000, 10_000];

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
 * A lease with its own connection. The client picks a random ID. A request can therefore be repeated
 * without creating a second lease, and cannot affect another client's lease in another cluster.
 */
class Lease {
  id = String((randomBytes(8).readBigUInt64BE() % (2n ** 53n - 1n)) + 1n);
  /** Aborts when the renewals must stop. */
  ending = new AbortController();
  /** When the last confirmed renewal was sent. The lease lasts at least one TTL from then. */
  renewedAt = -Infinity;
  /** @type {Promise<void> | undefined} */
  #revoked;

  /**
   * @param {Client} client
   * @param {string} key
   * @param {number} ttl
   */
  constructor(client, key, ttl) {
    this.connection = new Connection(client, key);
    this.key = key;
    this.ttl = ttl;
    /** A silent connection must leave time for a renewal on a new one. */
    this.renewalLimit = Math.min(Math.max(ttl / 3, 1000), REQUEST_MS);
    this.retryDelay = Math.min(RETRY_MS, ttl / 10);
  }

  timeLeft() {
    return this.renewedAt + TRUSTED_SHARE * this.ttl - now();
  }

  timeToRenewal() {
    return this.renewedAt + this.ttl / 3 - now();
  }

  /** Why the process cannot rely on the lease, or null. */
  expiry() {
    return this.timeLeft() > 0 ? null : `no renewal was confirmed within its TTL of ${this.ttl} ms`;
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

  /** Deletes the lease with its key, and gives up the connection. After an error, the lease expires. */
  revoke() {
    this.ending.abort();
    return (this.#revoked ??= this.#revoke());
  }

  async #revoke() {
    const { connection } = this;
    if (!connection.hasSent) return connection.close();
    const limit = AbortSignal.timeout(Math.min(BLOCK_MS + this.ttl, RELEASE_MS));
    try {
      await connection.retry(() => connection.call(["LEASE", "REVOKE", this.id], limit, REVOKE_MS), limit);
    } catch (error) {
      if (!/NOLEASE/.test(String(error))) {
        if (this.timeLeft() > 0) connection.warn("failed, so the key is left to expire", connection.failure ?? error);
        return connection.close();
      }
    }
    connection.leaveIdle();
  }
}

exports.Lease = Lease;
exports.checked = checked;
exports.checkedTtl = checkedTtl;

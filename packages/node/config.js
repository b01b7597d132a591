// Live copies of the keys with a prefix.

"use strict";

const { EventEmitter } = require("node:events");
const { fullKey } = require("./client.js");
const { BLOCK_MS, Connection, NoReplyError, REQUEST_MS, RETRY_MS, isTemporary, now, sleep } = require("./connection.js");

/** @import { Client } from "./client.js" */

const PAGE_KEYS = 1000;
/** The time limit of a request doubles after each attempt that was too slow, up to this. */
const MAX_REQUEST_MS = 120_000;

// TypeScript 7.1 rejects these type arguments in an `@extends` tag (TS8023).
/** @type {typeof EventEmitter<{ change: [names: string[]] }>} */
const ChangeEmitter = EventEmitter;

/** A live copy of the keys with a prefix. The event `change` has the names of the changed items. */
class Config extends ChangeEmitter {
  /** The values by key, without the prefix.
   * @readonly
   * @type {ReadonlyMap<string, string>} */
  items = new Map();
  #close;
  #error;

  /**
   * @private
   * @param {() => void} close
   * @param {() => Error | null} error
   */
  constructor(close, error) {
    super();
    this.#close = close;
    this.#error = error;
  }

  /** Why the copy may be out of date, or null. It keeps its items while it retries. */
  get error() {
    return this.#error();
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
 * second read of a key can already contain changes that KREAD has yet to deliver. Changes apply only
 * up to a commit, so that no part of a transaction is published without the rest.
 * @param {Client} client
 * @param {string} prefix
 * @param {Buffer} end Exclusive, or empty for no limit.
 * @param {AbortSignal} [opening]
 */
async function follow(client, prefix, end, opening) {
  const connection = new Connection(client, prefix);
  const closing = new AbortController();
  // @ts-expect-error The constructor is private to this module.
  const copy = /** @type {Config} */ (new Config(() => (closing.abort(), connection.close()), whyOutdated));
  const items = /** @type {Map<string, string>} */ (copy.items);
  /** @type {Map<string, { value: Buffer, revision: number }>} */
  const entries = new Map();
  /** The names whose entries may differ from `items`. @type {Set<string>} */
  const touched = new Set();
  /** @type {(key: Buffer) => string} */
  const nameOf = (key) => key.toString("utf8", Buffer.byteLength(prefix));
  /** @type {(key: Buffer) => Buffer} */
  const after = (key) => Buffer.concat([key, Buffer.of(0)]);
  /** The revision up to which all changes have arrived, or null if the range must be read. */
  let position = /** @type {number | null} */ (null);
  /** The changes that no commit has followed yet. @type {any[][]} */
  let held = [];
  /** The entries are a state of the store at any commit from this revision on. */
  let consistentAt = 0;
  /** The cluster whose revisions these are. */
  let lineage = /** @type {string | null} */ (null);
  let currentAt = now();
  let timeLimit = BLOCK_MS + REQUEST_MS;

  function whyOutdated() {
    if (closing.signal.aborted) return new Error("the live copy is closed");
    // A blocked event loop or a pause can hold up the requests without a failure.
    const age = Math.round(now() - currentAt);
    if (connection.failure || age <= BLOCK_MS + REQUEST_MS) return connection.failure;
    return new Error(`the live copy has not been updated for ${age} ms`);
  }

  /** Adds a range to the entries, and returns the revision of its first page.
   * @type {(start: Buffer, stop: Buffer, signal?: AbortSignal) => Promise<number>} */
  async function read(start, stop, signal) {
    for (let first, limit = PAGE_KEYS; ; ) {
      let revision, page;
      try {
        const command = ["KRANGE", start, stop, "LIMIT", limit, "VALUES"];
        [revision, page] = await connection.call(command, signal, timeLimit);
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
    for (let isFirst = true, committed = -1; committed < consistentAt; isFirst = false) {
      // The first KREAD precedes the first result, so a user who may not run it gets an error.
      // Neither it nor the one after a failure waits, so that `error` ends soon.
      const block = isFirst && position !== null && held.length === 0 && !connection.failure ? ["BLOCK", BLOCK_MS] : [];
      if (position === null) {
        for (const name of items.keys()) touched.add(name);
        entries.clear();
        held = [];
        lineage = await connection.lineage(signal);
        position = await read(Buffer.from(prefix), end, signal);
      }
      /** @type {[unknown, any[][]]} */
      const [next, changes] = await connection.call(["KREAD", prefix, position, "COMMITS", ...block], signal, timeLimit);
      const whole = changes.findLastIndex(([kind]) => String(kind) === "commit") + 1;
      if (whole > 0) for (const change of held.concat(changes.slice(0, whole))) await apply(change, signal);
      if ((await connection.lineage(signal)) !== lineage) {
        position = null;
        throw new Error("another cluster answers at this address");
      }
      position = Number(next);
      held = whole > 0 ? changes.slice(whole) : held.concat(changes);
      committed = whole > 0 ? Number(changes[whole - 1][1]) : -1;
    }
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
        connection.recover();
        [currentAt, timeLimit] = [now(), BLOCK_MS + REQUEST_MS];
        return changed;
      } catch (error) {
        connection.throwIfAborted(signal);
        if (!canRetry(error)) throw error;
        connection.report(error);
        // Without a lineage, the next connection cannot be known to reach the same cluster.
        if (/COMPACTED/.test(String(error)) || lineage === null) position = null;
        // A large reply on a slow link must get through eventually.
        if (error instanceof NoReplyError) timeLimit = Math.min(2 * timeLimit, MAX_REQUEST_MS);
        await sleep(isTemporary(error) ? RETRY_MS : BLOCK_MS, signal);
      }
    }
  }

  try {
    await update(opening, isTemporary);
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
  })().catch(() => {}); // Only `close` ends the loop.
  return copy;
}

exports.Config = Config;
exports.follow = follow;
exports.prefixEnd = prefixEnd;

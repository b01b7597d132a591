// A task's connection to the cluster, with its time limits, retries and reports of failures.

"use strict";

const { addAbortListener } = require("node:events");
const timers = require("node:timers/promises");
const { databaseOf, duplicate } = require("./client.js");

/** @import { Client, Link } from "./client.js" */

/** How long one command may block on the server. */
const BLOCK_MS = 2000;
/** How long a reply may take after that. The nodes and the proxy give up earlier by default. */
const REQUEST_MS = 5000;
/** How long a connection that no task uses stays open. */
const IDLE_MS = 2000;
const RETRY_MS = 100;

/** An open connection has not answered a request in time. */
class NoReplyError extends Error {}

const now = () => performance.now();

/** Ends early, without an error, if the signal aborts.
 * @type {(ms: number, signal?: AbortSignal) => Promise<void>} */
const sleep = (ms, signal) => timers.setTimeout(Math.max(ms, 0), undefined, { signal }).catch(() => {});

/** Whether a request failed because of its connection, or with a reply that asks for a retry.
 * @param {any} error */
function isTemporary(error) {
  const isReply = /^[A-Z]+ /.test(error.message) && !error.code;
  if (!isReply) return !(error instanceof TypeError) && !/CERT|UNABLE_TO_VERIFY/.test(error.code);
  return /^(LOADING|CLUSTERDOWN|INDOUBT|BUSY|COMPACTED) |repeat in a moment|max number of clients/.test(error.message);
}

/** The error for a host with several addresses has no message of its own.
 * @type {(error: any) => string} */
const describe = (error) => error.message || error.errors?.map(describe).join(", ") || String(error);

/** Each client's idle links, with the timers that close them.
 * @type {WeakMap<Client, Map<Link, NodeJS.Timeout>>} */
const idleLinks = new WeakMap();

/** Takes the newest link, so that the others close once they are no longer needed.
 * @type {(client: Client) => Link | undefined} */
function takeIdle(client) {
  const links = idleLinks.get(client);
  const link = links && [...links.keys()].findLast((it) => it.isOpen());
  if (!link) return undefined;
  clearTimeout(links.get(link));
  links.delete(link);
  link.socket().ref();
  return link;
}

/** A private connection, which opens on demand and is replaced after a failure. */
class Connection {
  /** @type {Link | undefined} */
  #link;
  #client;
  #key;
  /** The client's database at the first request. A later `select` must not move a held lock.
   * @type {number | undefined} */
  #database;
  #mayRunInfo = true;
  /** The kinds of error that were reported since the last success. @type {Set<string>} */
  #reported = new Set();
  /** The last error since the last success. @type {Error | null} */
  failure = null;
  hasSent = false;

  /**
   * @param {Client} client
   * @param {string} key The key or prefix that warnings name.
   */
  constructor(client, key) {
    this.#client = client;
    this.#key = key;
  }

  /**
   * Sends a command once. An abort leaves the connection open, so the next command runs after it.
   * @param {(string | number | Buffer)[]} command
   * @param {AbortSignal} [signal]
   * @returns {Promise<any>}
   */
  async call(command, signal, limit = REQUEST_MS) {
    signal?.throwIfAborted();
    const link = (this.#link ??= takeIdle(this.#client) ?? duplicate(this.#client));
    const { promise, resolve, reject } = Promise.withResolvers();
    let awaited = "a new connection";
    const send = async () => {
      await link.ready;
      awaited = "CLIENT INFO on the application's own connection";
      const database = (this.#database ??= await databaseOf(this.#client));
      awaited = "SELECT";
      if (link.database !== database) await link.send(["SELECT", String(database)]);
      link.database = database;
      signal?.throwIfAborted();
      [awaited, this.hasSent] = [String(command[0]), true];
      return link.send(command.map((it) => (typeof it === "number" ? String(it) : it)));
    };
    const giveUp = () => {
      const kind = awaited === command[0] ? NoReplyError : Error;
      reject(new kind(`no reply to ${awaited} in ${Math.round(limit)} ms`));
    };
    using _listener = signal && addAbortListener(signal, () => reject(signal.reason));
    using _timer = setTimeout(giveUp, limit);
    send().then(resolve, reject);
    try {
      return await promise;
    } catch (error) {
      // A load balancer or Sentinel may lead the next connection to a healthier node.
      const isAnswer = awaited === command[0] && /NOLEASE|NOPERM|COMPACTED|use LIMIT/.test(String(error));
      if (!signal?.aborted && !isAnswer) this.close();
      throw error;
    }
  }

  /**
   * Returns the cluster's identity, or null if the user may not read it. It can change while the
   * connection stays open, because a proxy can move to another cluster.
   * @param {AbortSignal} [signal]
   * @param {number} [limit]
   */
  async lineage(signal, limit) {
    if (!this.#mayRunInfo) return null;
    try {
      return /raft_lineage:(\w+)/.exec(await this.call(["INFO", "raft"], signal, limit))?.[1] ?? null;
    } catch (error) {
      if (!/NOPERM/.test(String(error))) throw error;
      this.#mayRunInfo = false;
      return null;
    }
  }

  /**
   * Calls `attempt` until it succeeds or fails permanently.
   * @template T
   * @param {() => Promise<T>} attempt
   * @param {AbortSignal} [signal]
   */
  async retry(attempt, signal) {
    for (;;) {
      try {
        const result = await attempt();
        this.recover();
        return result;
      } catch (error) {
        this.throwIfAborted(signal);
        if (!isTemporary(error)) throw error;
        this.report(error);
      }
      await sleep(RETRY_MS, signal);
    }
  }

  /** Records an error that will be retried, and warns of the first one of each kind.
   * @param {any} error */
  report(error) {
    this.failure = error;
    const kind = error.code ?? describe(error).split(" ")[0];
    if (!this.#reported.has(kind)) this.warn("failed and is retried", error);
    this.#reported.add(kind);
  }

  /** @type {(outcome: string, error: unknown) => void} */
  warn(outcome, error) {
    process.emitWarning(`a request for ${this.#key} ${outcome}: ${describe(error)}`, "RaftkvWarning");
  }

  recover() {
    this.failure = null;
    this.#reported.clear();
  }

  /** Returns an error with the last failure as its cause.
   * @template {Error} E
   * @param {new (message: string, options?: ErrorOptions) => E} kind
   * @param {string} message */
  error(kind, message) {
    const cause = this.failure;
    return cause ? new kind(`${message} (last error: ${describe(cause)})`, { cause }) : new kind(message);
  }

  /** Throws the signal's reason. If that has no cause, it gets the failure that has delayed the call.
   * @param {AbortSignal} [signal] */
  throwIfAborted(signal) {
    const reason = signal?.reason;
    if (reason instanceof Error && !reason.cause && this.failure) Reflect.set(reason, "cause", this.failure);
    signal?.throwIfAborted();
  }

  /** Leaves the link for the client's next task. No request may be in flight. */
  leaveIdle() {
    const link = this.#link;
    if (!link?.isOpen()) return this.close();
    this.#link = undefined;
    const links = idleLinks.getOrInsert(this.#client, new Map());
    // Neither the link nor its timer keeps the process alive.
    links.set(link, setTimeout(() => (links.delete(link), link.close()), IDLE_MS).unref());
    link.socket().unref();
  }

  close() {
    this.#link?.close();
    this.#link = undefined;
  }

  [Symbol.dispose]() {
    this.close();
  }
}

exports.BLOCK_MS = BLOCK_MS;
exports.Connection = Connection;
exports.NoReplyError = NoReplyError;
exports.REQUEST_MS = REQUEST_MS;
exports.RETRY_MS = RETRY_MS;
exports.isTemporary = isTemporary;
exports.now = now;
exports.sleep = sleep;

// The HTTP client. Keys and values are byte strings, and revisions are decimal strings.

/** @typedef {string} Bytes One character per byte, as `atob` returns. */

/**
 * @typedef {object} Item
 * @property {Bytes} key
 * @property {string} type
 * @property {string} revision
 * @property {number} size Bytes of a string, or elements of a collection.
 * @property {number | null} expiresAtMs On the browser's clock.
 * @property {Bytes | null} value
 * @property {number} memoryBytes What the server counts for the key. Only with `details`.
 * @property {{id: string, remainingMs: number} | null} lease Only with `details`.
 */

/** @typedef {{revision: string, items: Item[], next: Bytes | null}} Page */

/**
 * @typedef {object} Lock
 * @property {Bytes} key
 * @property {Bytes | null} owner Null unless the value is a short string.
 * @property {string} token
 * @property {number | null} ttlMs
 * @property {string | null} lease
 * @property {{owner: Bytes, node: string, waitedMs: number}[]} waiters The next holder is first.
 */

export const DATABASES = 16;
const REQUEST_TIMEOUT_MS = 15_000;
const REPORT_TIMEOUT_MS = 2000;
/** A paused node keeps the connection of each abandoned request, so retries must be rare. */
const TABLE_TIMEOUT_MS = 300_000;
const SCAN_KEYS = 1000;
const LOGIN_KEY = "raftkv.authorization";
const LOGOUT_KEY = "raftkv.logout";

/**
 * Fires `unauthorized` when the server asks for credentials, and `logout` when another tab has
 * logged out.
 */
export const session = new EventTarget();
let authorization = withStorage(() => sessionStorage.getItem(LOGIN_KEY)) ?? "";
dropIfLoggedOut();
window.addEventListener("storage", dropIfLoggedOut);
window.addEventListener("pageshow", dropIfLoggedOut);

export class ApiError extends Error {
  /**
   * @param {number} status 0 if there was no response.
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }

  /** Whether a write that failed with this error may have been applied. */
  get isInDoubt() {
    return [0, 502, 504].includes(this.status);
  }

  /** @param {unknown} error */
  static from(error) {
    return error instanceof ApiError ? error : new ApiError(0, "This node did not respond.");
  }
}

/** @param {string} text */
export function toBytes(text) {
  if (!/[^\0-\x7f]/.test(text)) return text;
  return Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
}

/**
 * @param {Bytes} bytes
 * @returns {string | null} Null if the bytes are not UTF-8.
 */
export function toText(bytes) {
  const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
  try {
    return decoder.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  } catch {
    return null;
  }
}

/** @type {(bytes: Bytes, marker: string) => string} */
const hex = (bytes, marker) =>
  bytes.replace(/./gs, (byte) => marker + byte.charCodeAt(0).toString(16).padStart(2, "0"));

/** @param {Bytes} bytes */
const percentEncode = (bytes) => bytes.replace(/[^\w.:-]+/g, (run) => hex(run, "%"));

/**
 * Splits bytes into runs of readable text and runs in the notation `\xff`, which alternate.
 * @param {Bytes} bytes
 * @param {string} kept The control characters that count as readable.
 * @returns {string[]} Readable text is at the even indexes.
 */
export function splitReadable(bytes, kept = "") {
  const text = toText(bytes);
  const unreadable = text === null ? `[^ -~${kept}]` : `(?![${kept}])[\\p{C}\\p{Zl}\\p{Zp}]`;
  const runs = (text ?? bytes).split(new RegExp(`((?:${unreadable}){1,1000})`, "u"));
  return runs.map((run, at) => (at % 2 ? hex(text === null ? run : toBytes(run), "\\x") : run));
}

/**
 * Writes binary and invisible characters as `\xff`, and a backslash as `\\`. This notation is for
 * what the user can type back, such as a key.
 * @param {Bytes} bytes
 * @param {string} [kept] The control characters to leave as they are.
 */
export const escapeBytes = (bytes, kept) =>
  splitReadable(bytes.replaceAll("\\", "\\\\"), kept).join("");

/** @param {string} text In the notation of `escapeBytes`. */
export function unescapeBytes(text) {
  return toBytes(text).replace(/\\\\|\\x([\da-fA-F]{2})/g, (_, digits) =>
    digits ? String.fromCharCode(parseInt(digits, 16)) : "\\",
  );
}

/**
 * The server has no login tokens, so the password itself must survive a reload. Session storage
 * limits it to this tab and origin. Local storage would keep it indefinitely, and a cookie would
 * also go to every other port of the host.
 * @template T
 * @param {() => T} use
 * @returns {T | null} Null if the browser blocks storage. A login then lasts until the next reload.
 */
function withStorage(use) {
  try {
    return use();
  } catch {
    return null;
  }
}

/**
 * @param {string} user
 * @param {string} password
 */
export function setCredentials(user, password) {
  authorization = `Basic ${btoa(toBytes(`${user}:${password}`))}`;
  withStorage(() => {
    sessionStorage.setItem(LOGIN_KEY, authorization);
    sessionStorage.setItem(LOGOUT_KEY, localStorage.getItem(LOGOUT_KEY) ?? "");
  });
}

export function clearCredentials() {
  authorization = "";
  withStorage(() => [LOGIN_KEY, LOGOUT_KEY].forEach((key) => sessionStorage.removeItem(key)));
}

/**
 * Ends the logins of all tabs on this origin. Local storage gets a new mark, and a login is valid
 * only with the mark under which it began. That also covers a tab that returns here later.
 */
export function endLogins() {
  clearCredentials();
  withStorage(() => localStorage.setItem(LOGOUT_KEY, `${Math.random()}`));
}

function dropIfLoggedOut() {
  const isStale = () =>
    (sessionStorage.getItem(LOGOUT_KEY) ?? "") !== (localStorage.getItem(LOGOUT_KEY) ?? "");
  if (!authorization || !withStorage(isStale)) return;
  clearCredentials();
  session.dispatchEvent(new Event("logout"));
}

export const hasCredentials = () => authorization !== "";

/** The user whose password this tab sends, if it has credentials. */
export const userName = () => escapeBytes(atob(authorization.slice("Basic ".length)).split(":")[0]);

/**
 * @param {string} path
 * @param {RequestInit} options
 */
async function request(path, options, timeoutMs = REQUEST_TIMEOUT_MS) {
  const timeout = AbortSignal.timeout(timeoutMs);
  const sent = authorization;
  const response = await fetch(path, {
    ...options,
    headers: { ...options.headers, ...(authorization && { authorization }) },
    signal: options.signal ? AbortSignal.any([options.signal, timeout]) : timeout,
    // Otherwise a 401 opens the browser's own login prompt, which has no logout.
    credentials: "omit",
    cache: "no-store",
  });
  if (response.ok) return response;
  // A late rejection of earlier credentials must not end the current login.
  if (response.status === 401 && sent === authorization) {
    session.dispatchEvent(new Event("unauthorized"));
  }
  const body = await response.json().catch(() => null);
  const message = body?.error?.message ?? `HTTP status ${response.status}`;
  throw new ApiError(
    response.status,
    response.status === 403 ? `Access denied: ${message}` : message,
  );
}

/** @param {Response} response */
async function parse(response) {
  // Quote what may exceed 2^53. The pattern cannot match inside a value, where quotes are escaped.
  const large = /("(?:revision|token|commit_index|term|id|leader|node)":)(\d+)/g;
  return JSON.parse((await response.text()).replace(large, '$1"$2"'));
}

/**
 * @param {"stats" | "history" | "cluster/info"} path
 * @param {AbortSignal} signal
 */
export async function report(path, signal) {
  return parse(await request(path, { signal }, REPORT_TIMEOUT_MS));
}

/**
 * @param {"clients" | "scripts"} path
 * @param {AbortSignal} signal
 */
export async function textLines(path, signal) {
  const response = await request(path, { signal }, TABLE_TIMEOUT_MS);
  return (await response.text()).split(/\r?\n/).filter(Boolean);
}

/**
 * How many commands the node has received since it started.
 * @param {AbortSignal} signal
 * @returns {Promise<number>}
 */
export async function commandCount(signal) {
  const stats = await parse(await request("stats", { signal }, TABLE_TIMEOUT_MS));
  return Object.values(stats.commands_total).reduce((sum, calls) => sum + calls, 0);
}

/**
 * @param {AbortSignal} signal
 * @returns {Promise<[number, number, number, Bytes[], Bytes, Bytes][]>} As `SLOWLOG GET` replies.
 */
export async function slowLog(signal) {
  return decodeReply(await parse(await request("slowlog", { signal }, TABLE_TIMEOUT_MS)));
}

/** @type {(delayMs: number) => Promise<void>} */
export const sleep = (delayMs) => new Promise((resolve) => setTimeout(resolve, delayMs));

/**
 * Returns a function that runs one request at a time, and pauses after each for as long as it
 * took. A scan therefore slows down when the node is busy.
 * @param {AbortSignal} signal
 * @returns {<T>(send: () => Promise<T>) => Promise<T>}
 */
export function pacer(signal) {
  let pauseMs = 0;
  return async (send) => {
    if (pauseMs) await sleep(pauseMs);
    signal.throwIfAborted();
    const startMs = performance.now();
    const result = await send();
    signal.throwIfAborted();
    pauseMs = Math.max(1, performance.now() - startMs);
    return result;
  };
}

/**
 * Repeats `step` while the tab is visible, until `signal` aborts.
 * @param {AbortSignal} signal
 * @param {number} pauseMs
 * @param {() => Promise<void>} step
 * @param {(error: ApiError) => void} onError
 */
export async function poll(signal, pauseMs, step, onError) {
  while (!signal.aborted) {
    let delayMs = pauseMs;
    try {
      if (document.hidden) delayMs = Math.min(pauseMs, 1000);
      else await step();
    } catch (cause) {
      if (signal.aborted) return;
      const error = ApiError.from(cause);
      delayMs = error.status === 403 ? 5000 : 1000;
      onError(error);
    }
    await sleep(delayMs);
  }
}

/**
 * @param {Record<string, any>} object
 * @param {string} name
 * @returns {Bytes | null}
 */
function bytesField(object, name) {
  if (typeof object[name] === "string") return toBytes(object[name]);
  return `${name}_base64` in object ? atob(object[`${name}_base64`]) : null;
}

/** @type {(cell: string | {base64: string}) => Bytes} */
const decodeCell = (cell) => (typeof cell === "object" ? atob(cell.base64) : toBytes(`${cell}`));

/** @type {(reply: any) => any} */
function decodeReply(reply) {
  if (Array.isArray(reply)) return reply.map(decodeReply);
  return reply === null || typeof reply === "number" ? reply : decodeCell(reply);
}

/** @type {(item: any) => Item} */
const decodeItem = (item) => ({
  ...item,
  key: bytesField(item, "key"),
  value: bytesField(item, "value"),
  memoryBytes: item.memory_bytes,
  lease: item.lease ? { id: item.lease, remainingMs: item.lease_ttl_ms } : null,
  expiresAtMs: "ttl_ms" in item ? Date.now() + item.ttl_ms : null,
});

/** @type {(lock: any) => Lock} */
const decodeLock = (lock) => ({
  ...lock,
  key: bytesField(lock, "key"),
  owner: bytesField(lock, "owner"),
  ttlMs: lock.ttl_ms ?? null,
  waiters: lock.waiters.map((/** @type {any} */ waiter) => ({
    owner: bytesField(waiter, "owner"),
    node: waiter.node,
    waitedMs: waiter.waited_ms,
  })),
});

/**
 * Whether a path can name the key. Browsers resolve dot segments even if they are percent-encoded.
 * @param {Bytes} key
 */
export const isAddressable = (key) => !["", ".", ".."].includes(key);

/** The keys of one logical database. */
export class Database {
  #query;

  /** @param {number} index */
  constructor(index) {
    this.#query = `?db=${index}`;
  }

  /**
   * @param {{prefix: Bytes, after?: Bytes, limit?: number, details?: boolean}} range
   * @param {AbortSignal} signal
   * @returns {Promise<Page>}
   */
  async list({ prefix, after, limit = SCAN_KEYS, details = false }, signal) {
    let path = `kv${this.#query}&keys_only=true&details=${details}&limit=${limit}`;
    path += `&prefix=${percentEncode(prefix)}`;
    if (after !== undefined) path += `&after=${percentEncode(after)}`;
    const page = await parse(await request(path, { signal }));
    return { ...page, items: page.items.map(decodeItem), next: bytesField(page, "next") };
  }

  /**
   * Reads one key with its details.
   * @param {Bytes} key
   * @param {{keysOnly?: boolean, signal?: AbortSignal}} options
   * @returns {Promise<Item | null>}
   */
  async get(key, { keysOnly = false, signal } = {}) {
    let path = `kv${this.#query}&keys_only=${keysOnly}&details=true&limit=1`;
    path += `&prefix=${percentEncode(key)}`;
    const [item] = (await parse(await request(path, { signal }))).items.map(decodeItem);
    return item?.key === key ? item : null;
  }

  /**
   * @param {Bytes} key
   * @param {Bytes} value
   * @param {string | null} revision The one that the key must have: "0" if it must not exist, or
   *   null for any. With null, the key must exist, so an expired key is not recreated.
   * @param {number | null} ttlMs Null keeps the TTL, and 0 removes it.
   * @param {string} [lease] The key's lease, which a change of the TTL would otherwise remove.
   */
  async put(key, value, revision, ttlMs, lease) {
    await request(`${this.#path(key)}&keep_ttl=${ttlMs === null}`, {
      method: "PUT",
      headers: { "If-Match": revision === null ? "*" : `"${revision}"` },
      body: JSON.stringify({ value_base64: btoa(value), ttl_ms: ttlMs || undefined, lease }),
    });
  }

  /**
   * @param {Item} item A list or a sorted set.
   * @param {{start: number, limit: number, reverse: boolean}} range Lists ignore `reverse`.
   * @param {AbortSignal} signal
   * @returns {Promise<Bytes[]>} The elements, or each member followed by its score.
   */
  async elementRange({ key, type }, { start, limit, reverse }, signal) {
    const query = `${this.#query}&key=${percentEncode(key)}&start=${start}&limit=${limit}`;
    const path =
      type === "list" ? `list/elements${query}` : `zset/members${query}&reverse=${reverse}`;
    return (await parse(await request(path, { signal }))).map(decodeCell);
  }

  /**
   * @param {Item} item A hash or a set.
   * @param {string} cursor
   * @param {number} limit
   * @param {AbortSignal} signal
   * @returns {Promise<[cursor: string, cells: Bytes[]]>} As `HSCAN` or `SSCAN` replies.
   */
  async elementScan({ key, type }, cursor, limit, signal) {
    let path = `${type === "hash" ? "hash/fields" : "set/members"}${this.#query}`;
    path += `&key=${percentEncode(key)}&cursor=${percentEncode(cursor)}&limit=${limit}`;
    return decodeReply(await parse(await request(path, { signal })));
  }

  /**
   * @param {Bytes} key
   * @param {string | undefined} before An entry ID.
   * @param {number} limit
   * @param {AbortSignal} signal
   * @returns {Promise<[id: Bytes, pairs: Bytes[]][]>} Newest first.
   */
  async entries(key, before, limit, signal) {
    let path = `stream/entries${this.#query}&key=${percentEncode(key)}&limit=${limit}`;
    if (before !== undefined) path += `&before=${before}`;
    return decodeReply(await parse(await request(path, { signal })));
  }

  /**
   * The fields of `XINFO GROUPS`, or of `XINFO CONSUMERS` for one group.
   * @param {Bytes} key
   * @param {Bytes | null} group
   * @param {AbortSignal} signal
   */
  async streamInfo(key, group, signal) {
    const query = `${this.#query}&key=${percentEncode(key)}`;
    const path =
      group === null
        ? `stream/groups${query}`
        : `stream/consumers${query}&group=${percentEncode(group)}`;
    /** @type {any[][]} */
    const records = decodeReply(await parse(await request(path, { signal })));
    return records.map((flat) => {
      /** @type {Record<string, any>} */
      const record = {};
      for (let at = 0; at < flat.length; at += 2) record[flat[at]] = flat[at + 1];
      return record;
    });
  }

  /**
   * @param {Bytes} key
   * @param {string | null} revision As in `put`. With null, the key need not be addressable.
   */
  async delete(key, revision) {
    if (revision === null) {
      const body = JSON.stringify({ operations: [{ type: "delete", key_base64: btoa(key) }] });
      await request(`batch${this.#query}`, { method: "POST", body });
      return;
    }
    await request(this.#path(key), { method: "DELETE", headers: { "If-Match": `"${revision}"` } });
  }

  /**
   * A page can be short or empty without being the last. Its items are not in the order of their
   * keys, so a listing can continue only after `next`.
   * @param {{prefix: Bytes, after?: Bytes, limit: number, scope?: "contended" | "all"}} range
   *   `contended` selects the locks with waiters, and `all` adds every short string with a TTL.
   * @param {AbortSignal} [signal]
   * @returns {Promise<{items: Lock[], next: Bytes | null}>}
   */
  async locks({ prefix, after, limit, scope }, signal) {
    let path = `locks${this.#query}&limit=${limit}&prefix=${percentEncode(prefix)}`;
    if (scope) path += `&${scope}=true`;
    if (after !== undefined) path += `&after=${percentEncode(after)}`;
    const page = await parse(await request(path, { signal }));
    return { items: page.items.map(decodeLock), next: bytesField(page, "next") };
  }

  /**
   * @param {Bytes} key
   * @returns {Promise<Lock | null>} Null if the key is not a lock.
   */
  async lock(key) {
    if (!isAddressable(key)) {
      const [first] = (await this.locks({ prefix: key, limit: 1 })).items;
      return first?.key === key ? first : null;
    }
    try {
      return decodeLock(await parse(await request(this.#path(key, "locks"), {})));
    } catch (error) {
      if (ApiError.from(error).status === 404) return null;
      throw error;
    }
  }

  /**
   * @param {Lock} lock
   * @param {boolean} all Whether any short string with a TTL counts as a lock.
   */
  async breakLock({ key, token }, all) {
    const path = `${this.#path(key, "locks")}${all ? "&all=true" : ""}&token=${token}`;
    await request(path, { method: "DELETE" });
  }

  /**
   * Returns at the first change after `revision`, or when the stream ends. Closing the watch
   * there keeps a busy cluster from streaming all its writes to the browser.
   * @param {Bytes} prefix
   * @param {string} revision
   * @param {AbortSignal} signal
   */
  async waitForChange(prefix, revision, signal) {
    const path = `watch${this.#query}&from=${revision}&prefix=${percentEncode(prefix)}`;
    const { body } = await request(path, { signal });
    if (!body) return;
    const reader = body.pipeThrough(new TextDecoderStream()).getReader();
    let tail = "";
    while (!tail.includes("\ndata:")) {
      const { done, value } = await reader.read();
      if (done) return;
      tail = tail.slice(-"\ndata".length) + value;
    }
    await reader.cancel();
  }

  /** @param {Bytes} key */
  #path(key, route = "kv") {
    if (!isAddressable(key)) {
      throw new ApiError(400, `A URL cannot name the key "${key}". Change it with rkv-cli.`);
    }
    return `${route}/${percentEncode(key)}${this.#query}`;
  }
}

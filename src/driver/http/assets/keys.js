// The list of keys, and the key counts in its database menu.

import { DATABASES, Database, escapeBytes, pacer, poll, report, sleep } from "./api.js";
import { formatRemaining, formatSize, label } from "./describe.js";
import { byId, formatCount, html, render, setText } from "./dom.js";
import { editor } from "./editor.js";
import { START, Search } from "./search.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Item} Item */
/** @typedef {import("./search.js").Cursor} Cursor */

const PAGE_KEYS = 50;
const REFRESH_MS = 250;
/** No watch reports the renewal of a lease, so a page with leased keys is listed this often. */
const LEASE_REFRESH_MS = 1000;
/** A search that needs more requests than this is not repeated when keys change. */
const LIVE_REQUESTS = 3;
const COUNT_PAUSE_MS = 3000;
/** Counting a database ends after this many requests. */
const COUNT_REQUESTS = 20;

class KeyList {
  #search = byId("search", "input");
  #selector = byId("database", "select");
  #polling = new AbortController();
  /** @type {Item[]} */
  #items = [];
  /** @type {Cursor[]} The end of each earlier page. */
  #cursors = [];
  /** @type {Cursor | null} */
  #next = null;
  #scannedKeys = 0;
  /** @type {"live" | "searching" | "searched"} Only a live page follows changes. */
  #state = "live";

  constructor() {
    for (let index = 0; index < DATABASES; index++) {
      this.#selector.add(new Option(`db ${index}`, `${index}`));
    }
    editor.onWrite = (key) => this.#refreshRow(key);
    this.#search.addEventListener("input", () => this.follow([]));
    this.#selector.addEventListener("change", () => {
      this.stop();
      this.follow([]);
    });
    byId("search-stop").addEventListener("click", () => this.#endSearch());
    byId("search-again").addEventListener("click", () => this.follow(this.#cursors));
    byId("previous").addEventListener("click", () => this.follow(this.#cursors.slice(0, -1)));
    byId("next").addEventListener("click", () => {
      if (this.#next !== null) this.follow([...this.#cursors, this.#next]);
    });
    byId("create").addEventListener("click", () => editor.open(this.#database));
    byId("keys").addEventListener("click", ({ target }) => {
      const row = /** @type {Element} */ (target).closest("tr");
      if (row) editor.open(this.#database, this.#items[row.sectionRowIndex].key);
    });
    // TTLs count down between listings.
    setInterval(() => this.#draw(), 1000);
  }

  get #database() {
    return new Database(this.#selector.selectedIndex);
  }

  /** @param {AbortSignal} signal */
  start(signal) {
    signal.addEventListener("abort", () => this.stop());
    window.addEventListener("hashchange", () => this.#restore(), { signal });
    this.#restore();
  }

  /** Runs the search that the address names. */
  #restore() {
    const saved = new URLSearchParams(location.hash.slice(1));
    this.stop();
    this.#search.value = saved.get("search") ?? "";
    this.#selector.value = saved.get("db") ?? "0";
    if (this.#selector.selectedIndex < 0) this.#selector.selectedIndex = 0;
    this.follow([]);
  }

  /** Puts the search in the address's fragment, which the browser does not send to any server. */
  #remember() {
    const saved = new URLSearchParams();
    if (this.#selector.selectedIndex) saved.set("db", this.#selector.value);
    if (this.#search.value) saved.set("search", this.#search.value);
    const address = new URL(location.href);
    address.hash = `${saved}`;
    history.replaceState(null, "", address);
  }

  /**
   * Shows a page and, if it was cheap to find, lists it again whenever a key under the search's
   * prefix changes.
   * @param {Cursor[]} cursors
   */
  follow(cursors) {
    this.#polling.abort();
    this.#polling = new AbortController();
    this.#cursors = cursors;
    this.#next = null;
    const { signal } = this.#polling;
    const search = new Search(this.#search.value);
    let mayWatch = true;
    this.#state = "live";
    const refresh = async () => {
      const revision = await this.#find(search, signal);
      if (this.#state === "searching") this.#endSearch();
      if (signal.aborted || !mayWatch) return;
      if (this.#items.some(({ lease }) => lease)) return sleep(LEASE_REFRESH_MS - REFRESH_MS);
      // Without a working watch, this loop falls back to polling.
      await this.#database.waitForChange(search.prefix, revision, signal).catch((error) => {
        mayWatch = error.status !== 403;
      });
    };
    poll(signal, REFRESH_MS, refresh, ({ message }) => {
      this.#clear();
      setText("keys-error", message);
    });
    this.#remember();
  }

  /**
   * Scans the keys until the page is full. The first page starts with the exact matches.
   * @param {Search} search
   * @param {AbortSignal} signal
   * @returns {Promise<string>} The store's revision when the scan started.
   */
  async #find(search, signal) {
    const [database, paced] = [this.#database, pacer(signal)];
    // Only a further match shows that there is a next page.
    const limit = search.isPrefix ? PAGE_KEYS + 1 : undefined;
    /** @param {{prefix: Bytes, after?: Bytes, limit?: number}} range */
    const list = (range) => paced(() => database.list({ limit, details: true, ...range }, signal));
    /** @type {Item[]} */
    const matches = [];
    let [revision, scannedKeys] = ["", 0];
    const { exactKeys } = search;
    for (const prefix of this.#cursors.length ? [] : exactKeys) {
      const page = await list({ prefix, limit: 1 });
      revision ||= page.revision;
      matches.push(...page.items.filter(({ key }) => key === prefix));
    }
    let cursor = this.#cursors.at(-1) ?? START;
    for (let requests = 1; ; requests++) {
      const { page, matches: found, next } = await search.read(cursor, list);
      revision ||= page.revision;
      scannedKeys += page.items.length;
      matches.push(...found.filter(({ key }) => !exactKeys.includes(key)));
      if (requests > LIVE_REQUESTS && !search.isPrefix) this.#state = "searching";
      const isFull = matches.length > PAGE_KEYS;
      // Partial results would make a live page flicker.
      if (next === null || isFull || this.#state === "searching") {
        this.#items = matches.slice(0, PAGE_KEYS);
        this.#next = isFull ? search.cursorAfter(matches[PAGE_KEYS - 1].key) : next;
        this.#scannedKeys = scannedKeys;
        setText("keys-error", "");
        setText("page", this.#status());
        this.#draw();
      }
      if (next === null || isFull) return revision;
      cursor = next;
    }
  }

  #endSearch() {
    this.#polling.abort();
    this.#state = "searched";
    setText("page", this.#status());
    this.#draw();
  }

  #status() {
    const scanned = formatCount(this.#scannedKeys, "key");
    if (this.#state === "searching") return `Searching… ${scanned} so far.`;
    const none = this.#cursors.length ? "No more keys found" : "No keys found";
    const page = this.#items.length ? `Page ${this.#cursors.length + 1}` : none;
    if (this.#state === "live") return page;
    const rest = this.#next === null ? "" : " Next continues the search.";
    return `${page}. Searched ${scanned}; the result does not update.${rest}`;
  }

  /**
   * Shows the user's own write on a page that is not live.
   * @param {Bytes} key
   */
  async #refreshRow(key) {
    if (this.#state === "live") return;
    const polling = this.#polling;
    const item = await this.#database.get(key, { keysOnly: true }).catch(() => undefined);
    if (item === undefined || polling !== this.#polling) return;
    this.#items = this.#items.flatMap((listed) => (listed.key === key ? (item ?? []) : listed));
    this.#draw();
  }

  stop() {
    this.#polling.abort();
    editor.closeUnlessDraft();
    this.#clear();
  }

  #clear() {
    this.#items = [];
    this.#next = null;
    this.#state = "live";
    this.#draw();
    setText("page", "");
  }

  #draw() {
    const rows = this.#items.map((item) => keyRow(item, this.#state === "live"));
    render(byId("keys"), rows);
    byId("previous", "button").disabled = this.#cursors.length === 0;
    byId("next", "button").disabled = this.#next === null || this.#state === "searching";
    byId("search-stop").hidden = this.#state !== "searching";
    byId("search-again").hidden = this.#state !== "searched";
  }
}

/**
 * Keeps the key counts in the database menu current. The HTTP API reports only the total, so this
 * lists the databases in turn until one is left, which has the remaining keys.
 * @param {AbortSignal} signal
 */
function startCounts(signal) {
  const options = [...byId("database", "select").options];
  const clear = () => options.forEach((option, index) => (option.text = `db ${index}`));
  let countedRevision = "";
  let isDenied = false;
  const refresh = async () => {
    if (isDenied) return;
    const stats = await report("stats", signal).catch(() => null);
    if (stats?.revision === countedRevision) return;
    const paced = pacer(signal);
    /** @type {{index: number, keys: number, after?: Bytes}[]} */
    const counts = options.map((_, index) => ({ index, keys: 0 }));
    const unfinished = new Set(counts);
    let rounds = 0;
    for (; rounds < COUNT_REQUESTS && unfinished.size > (stats ? 1 : 0); rounds++) {
      for (const count of unfinished) {
        const range = { prefix: "", after: count.after };
        const { items, next } = await paced(() => new Database(count.index).list(range, signal));
        count.keys += items.length;
        if (next === null) unfinished.delete(count);
        else count.after = next;
      }
    }
    if (stats && unfinished.size === 1) {
      const [largest] = unfinished;
      largest.keys += Math.max(0, stats.keys - counts.reduce((sum, { keys }) => sum + keys, 0));
      unfinished.clear();
    }
    for (const count of counts) {
      const keys = `${unfinished.has(count) ? "over " : ""}${formatCount(count.keys, "key")}`;
      const text = `db ${count.index} (${count.keys ? keys : "empty"})`;
      render(options[count.index], [new Text(text)]);
    }
    countedRevision = stats?.revision ?? "";
    // An expensive count is repeated less often.
    await sleep((rounds - 1) * COUNT_PAUSE_MS);
  };
  signal.addEventListener("abort", clear);
  poll(signal, COUNT_PAUSE_MS, refresh, ({ status }) => {
    // Retrying would fill the ACL log for a user who may list only some keys.
    isDenied = status === 403;
    countedRevision = "";
    clear();
  });
}

/**
 * The time until the key's own deadline or the end of its lease, whichever comes first.
 * @param {Item} item
 * @param {boolean} isLive Otherwise the lease may have been renewed since the listing.
 */
function formatTtl({ expiresAtMs, lease }, isLive) {
  const ownMs = expiresAtMs === null ? Infinity : expiresAtMs - Date.now();
  const remainingMs = Math.min(ownMs, lease && isLive ? lease.remainingMs : Infinity);
  if (remainingMs === Infinity) return lease ? "(lease)" : "–";
  return `${formatRemaining(remainingMs)}${lease ? " (lease)" : ""}`;
}

/**
 * @param {Item} item
 * @param {boolean} isLive
 */
function keyRow(item, isLive) {
  return html(
    "tr",
    {},
    html("td", {}, html("button", {}, label(item.key))),
    html("td", { class: "optional muted" }, item.type),
    html("td", { class: "number optional" }, formatSize(item)),
    html("td", { class: "number" }, formatTtl(item, isLive)),
    html("td", { class: "number" }, item.revision),
  );
}

const list = new KeyList();

/**
 * @param {number} database
 * @param {Bytes} prefix
 */
export function showKeys(database, prefix) {
  list.stop();
  byId("database", "select").selectedIndex = database;
  const search = byId("search", "input");
  search.value = escapeBytes(prefix).replace(/[*?[]/g, "\\$&");
  search.focus();
  list.follow([]);
}

/** @param {AbortSignal} signal */
export function startKeys(signal) {
  list.start(signal);
  editor.start(signal);
  startCounts(signal);
}

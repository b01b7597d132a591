// The locks and leased keys that match a search, with the contended ones first.
//
// A listing has two passes. The first reads the locks with waiters, and the second all locks that
// are not shown yet. The server has no index of locks, so each pass examines every key under the
// search's prefix. A listing therefore starts only when the user asks, and is repeated only if it
// was cheap.

import { ApiError, DATABASES, Database, isAddressable, pacer, poll } from "./api.js";
import {
  HOLDER_NOTICE,
  UNCHECKED_NOTICE,
  describeLock,
  formatRemaining,
  label,
} from "./describe.js";
import { byId, formatDuration, formatTime, html, render, setText, showBytes } from "./dom.js";
import { START, Search } from "./search.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Lock} Lock */

/**
 * @typedef {object} Listing One page of a search.
 * @property {Database} database
 * @property {Search} search
 * @property {boolean} all Whether any short string with a TTL counts as a lock.
 * @property {boolean} isContended Whether the page starts in the first pass.
 * @property {import("./search.js").Cursor} cursor The first request for the page.
 * @property {Set<Bytes>} shown The keys on the earlier pages.
 */

const PAGE_LOCKS = 50;
const SHOWN_WAITERS = 10;
const REFRESH_MS = 2000;
/** A page that needs more requests than this does not update. */
const LIVE_REQUESTS = 8;
const FOREIGN_NOTICE = "This key may be a cache entry or a session, and not a lock.";

class LockList {
  #selector = byId("locks-database", "select");
  #all = byId("locks-all", "input");
  #polling = new AbortController();
  /** @type {Listing | null} */
  #listing = null;
  /** @type {Listing | null} */
  #next = null;
  /** @type {Lock[]} */
  #locks = [];

  constructor() {
    for (let index = 0; index < DATABASES; index++) this.#selector.add(new Option(`db ${index}`));
    this.#selector.addEventListener("change", () => this.reset());
    this.#all.addEventListener("change", () => this.#listing && this.#list());
    byId("locks-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.#list();
    });
    byId("locks-next").addEventListener("click", () => this.#next && this.#follow(this.#next));
    byId("locks-stop").addEventListener("click", () => {
      this.#polling.abort();
      this.#show(this.#locks, "Stopped. The list is incomplete, and does not update.");
    });
    byId("locks").addEventListener("click", ({ target }) => {
      const row = /** @type {Element} */ (target).closest("button")?.closest("tr");
      if (row) this.#break(this.#locks[row.sectionRowIndex]);
    });
  }

  reset() {
    this.#polling.abort();
    this.#listing = null;
    setText("locks-error", "");
    this.#show([], "Lists the keys that ACQUIRE made, and those with a lease or a waiter.");
  }

  #list() {
    this.reset();
    this.#follow({
      database: new Database(this.#selector.selectedIndex),
      search: new Search(byId("locks-prefix", "input").value),
      all: this.#all.checked,
      isContended: true,
      cursor: START,
      shown: new Set(),
    });
  }

  /** @param {Listing} listing */
  #follow(listing) {
    this.#polling.abort();
    const polling = (this.#polling = new AbortController());
    const { signal } = polling;
    this.#listing = listing;
    this.#show([], "Searching…", true);
    let [isFirst, isLong] = [true, false];
    const refresh = async () => {
      const { locks, next } = await findPage(listing, signal, (found, after, isCostly) => {
        isLong ||= isCostly;
        // Partial results would make a live page flicker.
        if (!isFirst && !isLong) return;
        const position = after === undefined ? "" : ` now at ${label(after)}`;
        this.#show(found, `Searching…${position}`, true);
      });
      isFirst = false;
      const none = locks.length ? "" : "No locks found. ";
      const age = `Listed on ${formatTime(Date.now())}. A long search does not update.`;
      this.#show(locks, none + (isLong ? age : "The list updates by itself."), false, next);
      if (isLong) polling.abort();
    };
    poll(signal, REFRESH_MS, refresh, ({ status, message }) => {
      if (status === 403 || isLong) polling.abort();
      this.#show([], `Cannot list the locks. ${message}`);
    });
  }

  /** @param {Lock} lock */
  async #break(lock) {
    const [{ key, token }, listing] = [lock, this.#listing];
    if (!listing) return;
    const { database, all } = listing;
    const isChecked = isAddressable(key);
    const question = `Break the lock ${label(key)} (${describeLock(lock)})? This deletes the key.`;
    const mayBeForeign = all && !lock.lease && !lock.waiters.length;
    const notices = [mayBeForeign && FOREIGN_NOTICE, HOLDER_NOTICE, !isChecked && UNCHECKED_NOTICE];
    if (!confirm([question, ...notices].filter(Boolean).join(" "))) return;
    const sent = isChecked ? database.breakLock(lock, all) : database.delete(key, null);
    const error = await sent.catch(ApiError.from);
    let notice = "";
    if (error?.status === 412) notice = `The lock with token ${token} has already ended.`;
    else if (error?.isInDoubt) notice = `The lock may have been broken. ${error.message}`;
    else if (error) notice = `The lock was not broken. ${error.message}`;
    setText("locks-error", notice && `${label(key)}: ${notice}`);
    if (listing === this.#listing) this.#follow(listing);
  }

  /**
   * @param {Lock[]} locks
   * @param {string} status
   * @param {Listing | null} next
   */
  #show(locks, status, isSearching = false, next = null) {
    [this.#locks, this.#next] = [locks, next];
    render(byId("locks"), locks.map(lockRow));
    setText("locks-status", status);
    byId("locks-stop").hidden = !isSearching;
    byId("locks-next").hidden = next === null;
  }
}

/**
 * Reads until a lock does not fit on the page. The next page repeats the request that found it.
 * @param {Listing} listing
 * @param {AbortSignal} signal
 * @param {(locks: Lock[], after: Bytes | undefined, isCostly: boolean) => void} onProgress Runs
 *   before each further request.
 * @returns {Promise<{locks: Lock[], next: Listing | null}>}
 */
async function findPage(listing, signal, onProgress) {
  const { database, search, all } = listing;
  let { isContended, cursor } = listing;
  const [paced, shown, limit] = [pacer(signal), new Set(listing.shown), PAGE_LOCKS + 1];
  /** @type {Lock[]} */
  const locks = [];
  for (let requests = 1; ; requests++) {
    const scope = isContended ? "contended" : all ? "all" : undefined;
    const { page, matches, next } = await search.read(cursor, (range) =>
      paced(() => database.locks({ ...range, limit, scope }, signal)),
    );
    for (const lock of matches.filter(({ key }) => !shown.has(key))) {
      if (locks.length === PAGE_LOCKS) {
        return { locks, next: { ...listing, isContended, cursor, shown } };
      }
      locks.push(lock);
      shown.add(lock.key);
    }
    if (next === null && !isContended) return { locks, next: null };
    // The server ends a page early when it has examined many keys.
    const isCostly = requests >= LIVE_REQUESTS || (page.next !== null && page.items.length < limit);
    isContended &&= next !== null;
    cursor = next ?? START;
    onProgress([...locks], cursor.after, isCostly);
  }
}

/** @param {Lock["waiters"][number]} waiter */
function waiterItem({ owner, node, waitedMs }) {
  const waited = formatDuration(Math.floor(waitedMs / 1000));
  return html("li", {}, ...showBytes(owner), html("small", {}, `node ${node}, for ${waited}`));
}

/** @param {Lock} lock */
function lockRow({ key, owner, token, ttlMs, lease, waiters }) {
  const remaining = ttlMs === null ? "–" : formatRemaining(ttlMs);
  const hidden = waiters.length - SHOWN_WAITERS;
  const queue = html("ol", {}, ...waiters.slice(0, SHOWN_WAITERS).map(waiterItem));
  const rest = hidden > 0 ? html("small", {}, `and ${hidden.toLocaleString()} more`) : "";
  const button = html("button", { class: "bad", "aria-label": `Break ${label(key)}` }, "Break");
  return html(
    "tr",
    {},
    html("td", { class: "stored" }, label(key)),
    html("td", { class: "stored" }, ...(owner === null ? ["–"] : showBytes(owner))),
    html("td", { class: "number" }, token),
    html("td", { class: "number" }, remaining),
    html("td", { class: "number" }, lease ?? "–"),
    html("td", { class: "stored" }, waiters.length ? queue : "–", rest),
    html("td", { class: "number" }, button),
  );
}

const list = new LockList();

/** @param {AbortSignal} signal */
export function startLocks(signal) {
  signal.addEventListener("abort", () => list.reset());
  list.reset();
}

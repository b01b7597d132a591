// The locks and leased keys under a prefix.
//
// The server has no index of locks, so a listing examines every key under the prefix. It therefore
// starts only when the user asks, and is repeated only if a single request has found the page.

import { ApiError, DATABASES, Database, isAddressable, pacer, poll, unescapeBytes } from "./api.js";
import { byId, formatDuration, formatTime, html, render, setText, showBytes } from "./dom.js";
import { HOLDER_NOTICE, UNCHECKED_NOTICE, describeLock, label } from "./keys.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Lock} Lock */

const PAGE_LOCKS = 50;
const SHOWN_WAITERS = 10;
const REFRESH_MS = 2000;

class LockList {
  #selector = byId("locks-database", "select");
  #polling = new AbortController();
  #database = new Database(0);
  /** @type {{prefix: Bytes, after?: Bytes}} */
  #range = { prefix: "" };
  /** @type {Lock[]} Has one lock more than the page if there is a next page. */
  #locks = [];

  constructor() {
    for (let index = 0; index < DATABASES; index++) this.#selector.add(new Option(`db ${index}`));
    this.#selector.addEventListener("change", () => this.reset());
    byId("locks-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.reset();
      this.#database = new Database(this.#selector.selectedIndex);
      // People write a prefix as `lock:*`.
      const prefix = unescapeBytes(byId("locks-prefix", "input").value.replace(/\*$/, ""));
      this.#follow({ prefix });
    });
    byId("locks-next").addEventListener("click", () => {
      this.#follow({ ...this.#range, after: this.#locks[PAGE_LOCKS - 1].key });
    });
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
    this.#range = { prefix: "" };
    setText("locks-error", "");
    this.#show([], "Lists every key with a lease or a waiter, and every short string with a TTL.");
  }

  /** @param {{prefix: Bytes, after?: Bytes}} range */
  #follow(range) {
    this.#polling.abort();
    const polling = (this.#polling = new AbortController());
    const { signal } = polling;
    this.#range = range;
    this.#show([], "Searching…", true);
    let requests = 0;
    const refresh = async () => {
      const paced = pacer(signal);
      /** @type {Lock[]} */
      const locks = [];
      let { after } = range;
      for (requests = 1; ; requests++) {
        const rest = { ...range, after, limit: PAGE_LOCKS + 1 - locks.length };
        const { items, next } = await paced(() => this.#database.locks(rest, signal));
        locks.push(...items);
        if (next === null || locks.length > PAGE_LOCKS) break;
        after = next;
        this.#show(locks, `Searching… now at ${label(next)}`, true);
      }
      const none = locks.length ? "" : "No locks found. ";
      const age = `Listed on ${formatTime(Date.now())}. A long search does not update.`;
      this.#show(locks, none + (requests > 1 ? age : "The list updates by itself."));
      if (requests > 1) polling.abort();
    };
    poll(signal, REFRESH_MS, refresh, ({ status, message }) => {
      if (status === 403 || requests > 1) polling.abort();
      this.#show([], `Cannot list the locks. ${message}`);
    });
  }

  /** @param {Lock} lock */
  async #break(lock) {
    const [{ key, token }, range] = [lock, this.#range];
    const isChecked = isAddressable(key);
    const question = `Break the lock ${label(key)} (${describeLock(lock)})? This deletes the key.`;
    if (!confirm(`${question} ${HOLDER_NOTICE}${isChecked ? "" : ` ${UNCHECKED_NOTICE}`}`)) return;
    const sent = isChecked ? this.#database.breakLock(lock) : this.#database.delete(key, null);
    const error = await sent.catch(ApiError.from);
    let notice = "";
    if (error?.status === 412) notice = `The lock with token ${token} has already ended.`;
    else if (error?.isInDoubt) notice = `The lock may have been broken. ${error.message}`;
    else if (error) notice = `The lock was not broken. ${error.message}`;
    setText("locks-error", notice && `${label(key)}: ${notice}`);
    if (range === this.#range) this.#follow(range);
  }

  /**
   * @param {Lock[]} locks
   * @param {string} status
   */
  #show(locks, status, isSearching = false) {
    this.#locks = locks;
    render(byId("locks"), locks.slice(0, PAGE_LOCKS).map(lockRow));
    setText("locks-status", status);
    byId("locks-stop").hidden = !isSearching;
    byId("locks-next").hidden = locks.length <= PAGE_LOCKS;
  }
}

/** @param {Lock["waiters"][number]} waiter */
function waiterItem({ owner, node, waitedMs }) {
  const waited = formatDuration(Math.floor(waitedMs / 1000));
  return html("li", {}, ...showBytes(owner), html("small", {}, `node ${node}, for ${waited}`));
}

/** @param {Lock} lock */
function lockRow({ key, owner, token, ttlMs, lease, waiters }) {
  const remaining = ttlMs === null ? "–" : formatDuration(Math.ceil(ttlMs / 1000));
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

// Memory by database and prefix. A paced scan lists every key, and the browser adds up the sizes.
//
// The sizes are the server's own. It estimates that of a very large collection from a sample, so every
// figure that includes a collection is marked.

import { ApiError, DATABASES, Database, escapeBytes, pacer, report } from "./api.js";
import { label } from "./describe.js";
import { byId, formatBytes, formatCount, html, render, setText } from "./dom.js";
import { showKeys } from "./keys.js";
import { START, Search } from "./search.js";

/** @typedef {import("./api.js").Bytes} Bytes */

/**
 * @typedef {object} Group The keys with one prefix, or a single key.
 * @property {Bytes} name
 * @property {boolean} isKey
 * @property {number} keys
 * @property {number} collections How many of the keys are collections.
 * @property {number} bytes
 * @property {Group[]} children Only the largest, so they need not add up to the group.
 */

const SEPARATORS = ":/.-_|";
const MAX_DEPTH = 12;
const SHOWN_CHILDREN = 10;
/** A group with less than this share of the bytes drops its children, which bounds the tree. */
const DETAIL_SHARE = 1e-5;
const DRAW_MS = 250;

/** Totals per prefix. Keys must arrive in order: a prefix is complete once they leave it. */
class PrefixTree {
  /** @type {Group[]} The root, and the groups that contain the latest key. */
  #path;

  /** @param {Bytes} prefix */
  constructor(prefix) {
    this.root = newGroup(prefix, false);
    this.#path = [this.root];
  }

  /**
   * @param {Bytes} key
   * @param {number} bytes
   * @param {boolean} isCollection
   */
  add(key, bytes, isCollection) {
    while (this.#last.isKey || !key.startsWith(this.#last.name)) this.#close();
    for (let at = this.#last.name.length; at < key.length && this.#path.length < MAX_DEPTH; at++) {
      if (SEPARATORS.includes(key[at])) this.#open(newGroup(key.slice(0, at + 1), false));
    }
    this.#open(newGroup(key, true));
    for (const group of this.#path) {
      group.keys++;
      group.collections += Number(isCollection);
      group.bytes += bytes;
    }
  }

  get #last() {
    return this.#path[this.#path.length - 1];
  }

  /** @param {Group} group */
  #open(group) {
    const parent = this.#last;
    if (parent.children.length >= 4 * SHOWN_CHILDREN) parent.children = largestChildren(parent);
    parent.children.push(group);
    this.#path.push(group);
  }

  #close() {
    const group = this.#last;
    this.#path.pop();
    Object.assign(group, longestPrefix(group));
    if (group.bytes < DETAIL_SHARE * this.root.bytes) group.children = [];
  }
}

/** @type {(name: Bytes, isKey: boolean) => Group} */
const newGroup = (name, isKey) => ({
  name,
  isKey,
  keys: 0,
  collections: 0,
  bytes: 0,
  children: [],
});

/** @param {Group} group */
function largestChildren({ children }) {
  return [...children].sort((a, b) => b.bytes - a.bytes).slice(0, SHOWN_CHILDREN);
}

/**
 * Skips the levels that do not divide the group.
 * @param {Group} group
 */
function longestPrefix(group) {
  while (group.children[0]?.keys === group.keys) group = group.children[0];
  return group;
}

/** The measurement of one database. */
class Scan {
  #database;
  #search;
  #tree;
  #paced;
  #signal;
  /** @type {Bytes | undefined} */
  lastKey;
  /** @type {Set<Bytes>} The prefixes whose rows the user has expanded. */
  expanded = new Set();
  /** @type {boolean | undefined} Undefined until the user expands or collapses the database. */
  isExpanded;

  /**
   * @param {number} index
   * @param {Search} search
   * @param {AbortSignal} signal
   */
  constructor(index, search, signal) {
    this.index = index;
    this.#database = new Database(index);
    this.#signal = signal;
    this.#paced = pacer(signal);
    this.#search = search;
    this.#tree = new PrefixTree(search.prefix);
    this.root = this.#tree.root;
  }

  async run() {
    /** @param {{prefix: Bytes, after?: Bytes}} range */
    const list = (range) =>
      this.#paced(() => this.#database.list({ ...range, details: true }, this.#signal));
    for (let cursor = START; ;) {
      const { page, matches, next } = await this.#search.read(cursor, list);
      for (const { key, memoryBytes, type } of matches) {
        this.#tree.add(key, memoryBytes, type !== "string");
      }
      this.lastKey = page.items.at(-1)?.key ?? this.lastKey;
      if (next === null) return;
      cursor = next;
    }
  }
}

class MemoryView {
  #prefix = byId("memory-prefix", "input");
  #selector = byId("memory-database", "select");
  /** @type {AbortController | null} Null unless a scan is running. */
  #scanning = null;
  /** @type {Scan[]} */
  #scans = [];
  /** @type {({scan: Scan, group: Group} | null)[]} What each row shows. */
  #rows = [];
  /** What the server counts beyond the keys, once all of them are measured. */
  #unaccountedBytes = 0;

  constructor() {
    for (let index = 0; index < DATABASES; index++) {
      this.#selector.add(new Option(`db ${index}`, `${index}`));
    }
    byId("memory-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.#measure();
    });
    byId("memory-stop").addEventListener("click", () => this.#scanning?.abort());
    this.#selector.addEventListener("change", () => this.reset());
    byId("memory").addEventListener("click", ({ target }) => {
      const button = /** @type {Element} */ (target).closest("button");
      const row = this.#rows[button?.closest("tr")?.sectionRowIndex ?? -1];
      if (!button || !row) return;
      const { scan, group } = row;
      const wasExpanded = button.getAttribute("aria-expanded");
      if (wasExpanded === null) showKeys(scan.index, group.name);
      else if (group === scan.root) scan.isExpanded = wasExpanded === "false";
      else if (!scan.expanded.delete(group.name)) scan.expanded.add(group.name);
      this.#draw();
    });
  }

  reset() {
    this.#scanning?.abort();
    this.#scanning = null;
    this.#scans = [];
    this.#unaccountedBytes = 0;
    setText("memory-status", "Lists every key in small batches, so the node keeps serving.");
    setText("memory-error", "");
    this.#draw();
  }

  async #measure() {
    this.reset();
    const scanning = (this.#scanning = new AbortController());
    const { signal } = scanning;
    const search = new Search(this.#prefix.value);
    const selected = this.#selector.value;
    const isEverything = selected === "all" && /^\**$/.test(this.#prefix.value);
    const indexes = selected === "all" ? [...Array(DATABASES).keys()] : [Number(selected)];
    const scans = (this.#scans = indexes.map((index) => new Scan(index, search, signal)));
    /** @param {string} outcome */
    const show = (outcome, comparison = "") => {
      if (this.#scans !== scans) return;
      setText("memory-status", `${outcome} ${summary(scans)} ${comparison}`);
      this.#draw();
    };
    show("Measuring…");
    const timer = setInterval(show, DRAW_MS, "Measuring…");
    const missing = [];
    for (const scan of scans) {
      const error = await scan.run().catch(ApiError.from);
      if (!error) continue;
      if (!signal.aborted) setText("memory-error", error.message);
      const part = scan.lastKey === undefined ? "" : `the keys after ${label(scan.lastKey)} in `;
      missing.push(`${part}db ${scan.index}`);
      // A user may have access to only some databases.
      if (error.status === 403) continue;
      if (scan !== scans.at(-1)) missing.push("the later databases");
      break;
    }
    const omitted = new Intl.ListFormat("en").format(missing);
    const stats = await report("stats", signal).catch(ApiError.from);
    clearInterval(timer);
    if (this.#scanning !== scanning) return;
    this.#scanning = null;
    const outcome = omitted ? `Incomplete, without ${omitted}:` : "Complete:";
    if (stats instanceof ApiError) {
      show(outcome, signal.aborted ? "" : `The server's total is unknown. ${stats.message}`);
      return;
    }
    const [isWhole, totalBytes] = [isEverything && !omitted, stats.memory_used_bytes];
    const restBytes = totalBytes - totalOf(scans).bytes;
    if (isWhole) this.#unaccountedBytes = Math.max(0, restBytes);
    show(outcome, compare(totalBytes, restBytes, isWhole, stats.etcd_bytes));
  }

  #draw() {
    const total = totalOf(this.#scans);
    total.bytes += this.#unaccountedBytes;
    /** @type {Node[]} */
    const rows = [];
    this.#rows = [];
    /** @type {(scan: Scan, parent: Group, depth: number) => void} */
    const addChildren = (scan, parent, depth) => {
      const rest = { ...parent };
      for (const group of largestChildren(parent).map(longestPrefix)) {
        const isExpanded = !group.isKey && scan.expanded.has(group.name);
        this.#rows.push({ scan, group });
        const name = groupName(group, isExpanded);
        rows.push(groupRow(group, total, depth, name, escapeBytes(group.name)));
        if (isExpanded) addChildren(scan, group, depth + 1);
        rest.keys -= group.keys;
        rest.collections -= group.collections;
        rest.bytes -= group.bytes;
      }
      if (rest.keys === 0) return;
      this.#rows.push(null);
      rows.push(groupRow(rest, total, depth, html("span", { class: "muted" }, "Other keys"), null));
    };
    const used = this.#scans.filter(({ root }) => root.keys);
    for (const scan of used.sort((a, b) => b.root.bytes - a.root.bytes)) {
      const isExpanded = scan.isExpanded ?? scan === used[0];
      const text = `db ${scan.index}`;
      const name = html("button", { "aria-expanded": `${isExpanded}` }, text);
      this.#rows.push({ scan, group: scan.root });
      rows.push(groupRow(scan.root, total, 0, name, text));
      if (isExpanded) addChildren(scan, scan.root, 1);
    }
    if (this.#unaccountedBytes) {
      const rest = { ...newGroup("", false), bytes: this.#unaccountedBytes };
      const name = html("span", { class: "muted" }, "Not accounted for");
      this.#rows.push(null);
      rows.push(groupRow(rest, total, 0, name, null));
    }
    render(byId("memory"), rows);
    byId("memory-table").hidden = rows.length === 0;
    byId("memory-stop").hidden = this.#scanning === null;
  }
}

/** @param {Group} group */
const formatUsage = ({ bytes, collections }) => `${collections ? "≈ " : ""}${formatBytes(bytes)}`;

/** @param {Scan[]} scans */
function totalOf(scans) {
  const total = newGroup("", false);
  for (const { root } of scans) {
    total.keys += root.keys;
    total.collections += root.collections;
    total.bytes += root.bytes;
  }
  return total;
}

/** @param {Scan[]} scans */
function summary(scans) {
  const root = totalOf(scans);
  return `${formatUsage(root)} in ${formatCount(root.keys, "key")}.`;
}

/**
 * @param {number} totalBytes The server's total.
 * @param {number} restBytes What is left of it after the measured keys.
 * @param {boolean} isWhole Whether every key was measured.
 * @param {number} etcdBytes The size of the keys of etcd's API, which no scan lists.
 */
function compare(totalBytes, restBytes, isWhole, etcdBytes) {
  const [total, rest] = [formatBytes(totalBytes), formatBytes(Math.abs(restBytes))];
  const errors = "errors in estimates, and changes during the scan";
  if (restBytes === 0) return "That is the server's total.";
  if (restBytes < 0) return `The server counts only ${total}: ${rest} is due to ${errors}.`;
  if (!isWhole) return `Of the server's ${total}, ${rest} is outside these keys.`;
  const etcd = etcdBytes ? `the keys of etcd's API (${formatBytes(etcdBytes)}), ` : "";
  const causes = `${etcd}leases, replies kept for retries, ${errors}`;
  return `Of the server's ${total}, ${rest} is not accounted for: ${causes}.`;
}

/**
 * @param {Group} group
 * @param {boolean} isExpanded
 */
function groupName({ name, isKey, children }, isExpanded) {
  const text = isKey ? label(name) : `${label(name)}*`;
  if (!children.length) return html("span", {}, text);
  return html("button", { "aria-expanded": `${isExpanded}` }, text);
}

/**
 * @param {Group} group
 * @param {Group} total
 * @param {number} depth
 * @param {Node} name
 * @param {string | null} linkName Null for a row without a link to its keys.
 */
function groupRow(group, total, depth, name, linkName) {
  const share = group.bytes / total.bytes;
  const indents = Array.from({ length: depth }, () => html("i", {}));
  const link = html("button", { "aria-label": `Browse ${linkName}` }, "Browse");
  return html(
    "tr",
    {},
    html("td", {}, html("div", { class: "prefix" }, ...indents, name)),
    html("td", { class: "number" }, group.keys ? group.keys.toLocaleString() : "–"),
    html("td", { class: "number" }, formatUsage(group)),
    html("td", { class: "number optional" }, `${(100 * share).toFixed(1)}%`),
    html("td", { class: "optional" }, html("progress", { value: share, "aria-hidden": "true" })),
    html("td", { class: "number optional" }, linkName === null ? "" : link),
  );
}

const view = new MemoryView();

/** @param {AbortSignal} signal */
export function startMemory(signal) {
  signal.addEventListener("abort", () => view.reset());
  view.reset();
}

// Memory by database and prefix. A paced scan lists every key, and the browser adds up the sizes.
//
// A listing has the exact size of a string, but only the element count of a collection. Neither a
// collection's name nor its count predicts its size, so the scan reads the first elements of every
// collection and extrapolates from them. Every figure that includes a collection is marked.

import { ApiError, DATABASES, Database, escapeBytes, pacer, unescapeBytes } from "./api.js";
import { byId, formatBytes, formatCount, html, render, setText } from "./dom.js";
import { label, showKeys } from "./keys.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Item} Item */

/**
 * @typedef {object} Group The keys with one prefix, or a single key.
 * @property {Bytes} name
 * @property {boolean} isKey
 * @property {number} keys
 * @property {number} collections How many of the keys are collections.
 * @property {number} bytes
 * @property {Group[]} children Only the largest, so they need not add up to the group.
 */

/** The overheads that `MEMORY USAGE` counts per key, per TTL and per stream. */
const RECORD_BYTES = 42;
const DEADLINE_BYTES = 48;
const STREAM_BYTES = 43;
/** @type {Record<string, (row: Bytes[]) => number>} Approximates what `MEMORY USAGE` counts. */
const ELEMENT_BYTES = {
  hash: ([field, value]) => 6 + field.length + value.length,
  list: ([value]) => 2 + value.length,
  set: ([member]) => 6 + member.length,
  zset: ([member]) => 25 + 2 * member.length,
  stream: ([, ...pairs]) => pairs.reduce((sum, bytes) => sum + 1 + bytes.length, 21),
};

const SEPARATORS = ":/.-_|";
const MAX_DEPTH = 12;
const SHOWN_CHILDREN = 10;
/** A group with less than this share of the bytes drops its children, which bounds the tree. */
const DETAIL_SHARE = 1e-5;
const DRAW_MS = 250;

/** A listing with values may include strings up to this size, to reach more collections at once. */
const PASSED_STRING_BYTES = 16 * 1024;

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
  #tree;
  #paced;
  #signal;
  /** @type {Bytes | undefined} */
  lastKey;
  /** How many collections have more elements than were read. */
  extrapolated = 0;
  /** @type {Set<Bytes>} The prefixes whose rows the user has expanded. */
  expanded = new Set();
  /** @type {boolean | undefined} Undefined until the user expands or collapses the database. */
  isExpanded;

  /**
   * @param {number} index
   * @param {Bytes} prefix
   * @param {AbortSignal} signal
   */
  constructor(index, prefix, signal) {
    this.index = index;
    this.#database = new Database(index);
    this.#signal = signal;
    this.#paced = pacer(signal);
    this.#tree = new PrefixTree(prefix);
    this.root = this.#tree.root;
  }

  async run() {
    /** @type {Bytes | null | undefined} */
    let after;
    while (after !== null) {
      const { items, next } = await this.#list({ after });
      for (let at = 0; at < items.length;) {
        if (items[at].type === "string") {
          this.#add(items[at++]);
          continue;
        }
        const run = collectionRun(items, at);
        await this.#addWithElements(run);
        at += run.length;
      }
      after = next;
    }
  }

  /**
   * Lists the keys again with their values, from the last added key to the end of `run`.
   * @param {Item[]} run
   */
  async #addWithElements(run) {
    const end = run[run.length - 1].key;
    let after = this.lastKey;
    while (after === undefined || after < end) {
      const limit = run.filter(({ key }) => after === undefined || key > after).length;
      const { items, next } = await this.#list({ after, limit, keysOnly: false });
      for (const item of items) if (item.key <= end) this.#add(item);
      if (next === null) return;
      after = next;
    }
  }

  /** @param {{after?: Bytes, limit?: number, keysOnly?: boolean}} range */
  #list(range) {
    const prefix = this.root.name;
    return this.#paced(() => this.#database.list({ prefix, ...range }, this.#signal));
  }

  /** @param {Item} item */
  #add(item) {
    const isCollection = item.type !== "string";
    this.#tree.add(item.key, keyBytes(item) + valueBytes(item), isCollection);
    if (isCollection && item.elements.length < item.size) this.extrapolated++;
    this.lastKey = item.key;
  }
}

/**
 * The items from the collection at `start` to the last collection before the next large string.
 * @param {Item[]} items
 * @param {number} start
 */
function collectionRun(items, start) {
  let end = start;
  for (let at = start; at < items.length; at++) {
    if (items[at].type !== "string") end = at;
    else if (items[at].size > PASSED_STRING_BYTES) break;
  }
  return items.slice(start, end + 1);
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
    setText("memory-status", "Lists every key in small batches, so the node keeps serving.");
    setText("memory-error", "");
    this.#draw();
  }

  async #measure() {
    this.reset();
    const scanning = (this.#scanning = new AbortController());
    const { signal } = scanning;
    // People write a prefix as `user:*`, and the table does too.
    const prefix = unescapeBytes(this.#prefix.value.replace(/\*$/, ""));
    const selected = this.#selector.value;
    const indexes = selected === "all" ? [...Array(DATABASES).keys()] : [Number(selected)];
    const scans = (this.#scans = indexes.map((index) => new Scan(index, prefix, signal)));
    /** @param {string} outcome */
    const show = (outcome) => {
      if (this.#scans !== scans) return;
      setText("memory-status", `${outcome} ${summary(scans)}`);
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
    clearInterval(timer);
    if (this.#scanning === scanning) this.#scanning = null;
    show(omitted ? `Incomplete, without ${omitted}:` : "Complete:");
  }

  #draw() {
    const total = totalOf(this.#scans);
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
    render(byId("memory"), rows);
    byId("memory-table").hidden = rows.length === 0;
    byId("memory-stop").hidden = this.#scanning === null;
  }
}

/** @param {Item} item */
function keyBytes({ key, type, expiresAtMs }) {
  const deadlineBytes = expiresAtMs === null ? 0 : DEADLINE_BYTES + key.length;
  return RECORD_BYTES + key.length + deadlineBytes + (type === "stream" ? STREAM_BYTES : 0);
}

/** @param {Item} item */
function valueBytes({ type, size, elements }) {
  if (type === "string") return size;
  const readBytes = elements.reduce((sum, row) => sum + ELEMENT_BYTES[type](row), 0);
  return Math.round((readBytes * size) / (elements.length || 1));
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
  const extrapolated = scans.reduce((sum, scan) => sum + scan.extrapolated, 0);
  const total = `${formatUsage(root)} in ${formatCount(root.keys, "key")}.`;
  if (!extrapolated) return total;
  const collections = formatCount(extrapolated, "collection");
  return `${total} For ${collections}, the size is extrapolated from the first elements.`;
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
    html("td", { class: "number" }, group.keys.toLocaleString()),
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

// The key browser and its editor. Every write is conditional on the revision that the editor shows.

import {
  ApiError,
  DATABASES,
  Database,
  escapeBytes,
  pacer,
  poll,
  report,
  sleep,
  toBytes,
  toText,
  unescapeBytes,
} from "./api.js";
import {
  byId,
  formatBytes,
  formatCount,
  formatDuration,
  html,
  render,
  setText,
  showBytes,
} from "./dom.js";
import { StreamView } from "./stream.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Item} Item */

const PAGE_KEYS = 50;
const REFRESH_MS = 250;
const EDITOR_REFRESH_MS = 500;
/** A search that needs more requests than this is not repeated when keys change. */
const LIVE_REQUESTS = 3;
const COUNT_PAUSE_MS = 3000;
/** Counting a database ends after this many requests. */
const COUNT_REQUESTS = 20;
const LABEL_CHARS = 200;
const CONFLICT = "Another client changed or deleted this key. Reload to see its current state.";
/** @type {Record<string, string[]>} */
const COLUMNS = {
  hash: ["Field", "Value"],
  list: ["Value"],
  set: ["Member"],
  zset: ["Member", "Score"],
};

class Editor {
  #dialog = byId("editor", "dialog");
  #fields = byId("editor-fields", "fieldset");
  #key = byId("key", "input");
  #value = byId("value", "textarea");
  #encoding = byId("encoding", "select");
  #ttl = byId("ttl", "input");
  #stream = new StreamView();
  #database = new Database(0);
  /** @type {Item | null} Null for a key that does not exist. */
  #item = null;
  #isBase64 = false;
  #isDirty = false;
  /** Counts user actions, so that a late response cannot affect a newer one. */
  #generation = 0;
  #onWrite;

  /** @param {(key: Bytes) => void} onWrite */
  constructor(onWrite) {
    this.#onWrite = onWrite;
    this.#dialog.addEventListener("input", () => (this.#isDirty = true));
    this.#dialog.addEventListener("close", () => {
      // The event is queued, so another key may be open by now.
      if (!this.#dialog.open) this.#stream.hide();
    });
    this.#encoding.addEventListener("change", () => this.#convert());
    byId("editor-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.#save();
    });
    byId("reload").addEventListener("click", () => this.open(this.#database, this.#item?.key));
    byId("delete").addEventListener("click", () => this.#delete());
    byId("close").addEventListener("click", () => this.close());
  }

  /**
   * @param {Database} database
   * @param {Bytes} [key] Omitted for a new key.
   */
  async open(database, key) {
    const generation = ++this.#generation;
    try {
      const item = key === undefined ? null : await database.get(key);
      if (generation !== this.#generation) return;
      this.#database = database;
      this.#key.value = escapeBytes(key ?? "");
      this.#fields.disabled = false;
      this.#show(item);
      if (key !== undefined && !item) setText("editor-error", "This key no longer exists.");
      this.#dialog.showModal();
    } catch (error) {
      setText(this.#dialog.open ? "editor-error" : "keys-error", ApiError.from(error).message);
    }
  }

  close() {
    this.#generation++;
    this.#dialog.close();
  }

  /** Follows changes to the open key, but never replaces a draft. */
  async refresh() {
    const [shown, generation] = [this.#item, this.#generation];
    if (!this.#dialog.open || this.#fields.disabled || !shown) return;
    const current = await this.#database.get(shown.key, { keysOnly: true });
    if (current?.revision === shown.revision) return;
    const item = current && !this.#isDirty ? await this.#database.get(shown.key) : current;
    if (generation !== this.#generation || !this.#dialog.open) return;
    if (item?.revision === shown.revision) return;
    if (item && !this.#isDirty) this.#show(item);
    else setText("editor-error", CONFLICT);
  }

  /** @param {Item | null} item */
  #show(item) {
    const isCollection = item !== null && item.value === null;
    this.#item = item;
    this.#isDirty = false;
    this.#key.readOnly = item !== null;
    this.#ttl.value = "";
    this.#ttl.placeholder = item?.expiresAtMs ? "unchanged" : "none";
    this.#showValue(item?.value ?? "", false);
    setText(
      "editor-title",
      item ? `${item.type} · ${formatSize(item)} · revision ${item.revision}` : "New key",
    );
    setText("editor-error", "");
    byId("string-fields").hidden = byId("save").hidden = isCollection;
    // Enter submits through a hidden button unless it is also disabled.
    byId("save", "button").disabled = isCollection;
    byId("reload").hidden = byId("delete").hidden = !item;
    const isStream = item?.type === "stream";
    render(byId("elements"), isCollection && !isStream ? [elementTable(item)] : []);
    if (isStream) this.#stream.show(this.#database, item.key);
    else this.#stream.hide();
  }

  /**
   * @param {Bytes} bytes
   * @param {boolean} wantsBase64
   */
  #showValue(bytes, wantsBase64) {
    // A textarea rewrites carriage returns and hides other control characters.
    const text = wantsBase64 || /[\0-\x08\x0b-\x1f]/.test(bytes) ? null : toText(bytes);
    this.#isBase64 = text === null;
    this.#encoding.value = this.#isBase64 ? "base64" : "text";
    this.#value.value = text ?? btoa(bytes);
  }

  /** @returns {Bytes | null} Null after reporting invalid input. */
  #readValue() {
    try {
      return this.#isBase64 ? atob(this.#value.value) : toBytes(this.#value.value);
    } catch {
      setText("editor-error", "The value is not valid Base64.");
      return null;
    }
  }

  #convert() {
    const wantsBase64 = this.#encoding.value === "base64";
    const bytes = this.#readValue();
    if (bytes === null) {
      this.#encoding.value = "base64";
      return;
    }
    this.#showValue(bytes, wantsBase64);
    const isBinary = this.#isBase64 && !wantsBase64;
    setText("editor-error", isBinary ? "This value has bytes that a text field cannot hold." : "");
  }

  #save() {
    // Saving would replace a collection with a string.
    if (this.#item?.value === null) return;
    const value = this.#readValue();
    if (value === null) return;
    const key = this.#item?.key ?? unescapeBytes(this.#key.value);
    const ttlMs = this.#ttl.value === "" ? null : Math.round(this.#ttl.valueAsNumber * 1000);
    this.#finish(key, this.#database.put(key, value, this.#item?.revision, ttlMs));
  }

  #delete() {
    const item = this.#item;
    if (!item || !confirm(`Delete ${label(item.key)}?`)) return;
    this.#finish(item.key, this.#database.delete(item));
  }

  /**
   * @param {Bytes} key
   * @param {Promise<void>} write
   */
  async #finish(key, write) {
    const generation = ++this.#generation;
    this.#fields.disabled = true;
    const error = await write.catch(ApiError.from);
    if (generation !== this.#generation) return;
    this.#fields.disabled = false;
    if (!error) {
      this.close();
      this.#onWrite(key);
      return;
    }
    setText("editor-error", this.#explain(error));
    // Escape may have closed the dialog while the write was pending.
    this.#dialog.showModal();
  }

  /** @param {ApiError} error */
  #explain({ status, message }) {
    if (status === 412) return `Not applied. ${this.#item ? CONFLICT : "This key already exists."}`;
    if ([0, 502, 504].includes(status)) return `The write may have been applied. ${message}`;
    return `Not applied. ${message}`;
  }
}

/** A glob pattern as in `SCAN MATCH`. Text without wildcards is a prefix. */
class Pattern {
  /** @type {Bytes} What every match starts with. */
  prefix = "";
  /** @type {("*" | ((byte: Bytes) => boolean))[]} The elements after the prefix. */
  #rest = [];

  /** @param {string} text In the notation of `escapeBytes`, with `\*` for a literal `*`. */
  constructor(text) {
    const tokens = toBytes(text).match(/\\x[\da-fA-F]{2}|\\[\\*?[\]^-]|./gs) ?? [];
    for (let token; (token = tokens.shift());) {
      const byte = Pattern.#literal(token);
      if (token === "*") this.#rest.push("*");
      else if (token === "?") this.#rest.push(() => true);
      else if (token === "[") this.#rest.push(Pattern.#takeClass(tokens));
      else if (this.#rest.length) this.#rest.push((other) => other === byte);
      else this.prefix += byte;
    }
    if (!this.#rest.length) this.#rest.push("*");
  }

  /** Whether every key with the prefix matches. */
  get isPrefix() {
    return this.#rest.every((element) => element === "*");
  }

  /**
   * Backtracks only to the last `*`. A regular expression could take exponential time.
   * @param {Bytes} key Starts with the prefix.
   */
  matches(key) {
    let [at, position] = [0, this.prefix.length];
    let [afterStar, starEnd] = [-1, 0];
    while (position < key.length) {
      const element = this.#rest[at];
      if (element === "*") [afterStar, starEnd] = [++at, position];
      else if (element?.(key[position])) [at, position] = [at + 1, position + 1];
      else if (afterStar >= 0) [at, position] = [afterStar, ++starEnd];
      else return false;
    }
    return this.#rest.slice(at).every((element) => element === "*");
  }

  /** @param {string} token */
  static #literal(token) {
    return token.length === 2 ? token[1] : token.length === 1 ? token : unescapeBytes(token);
  }

  /** @param {string[]} tokens Those after a `[`. An unclosed class ends with the pattern. */
  static #takeClass(tokens) {
    const isNegated = tokens[0] === "^";
    if (isNegated) tokens.shift();
    /** @type {Bytes[][]} */
    const ranges = [];
    for (let first; (first = tokens.shift()) && first !== "]";) {
      const last = tokens[0] === "-" && tokens.length > 1 ? tokens.splice(0, 2)[1] : first;
      ranges.push([first, last].map(Pattern.#literal).sort());
    }
    return (/** @type {Bytes} */ byte) =>
      ranges.some(([low, high]) => low <= byte && byte <= high) !== isNegated;
  }
}

class KeyList {
  #search = byId("search", "input");
  #selector = byId("database", "select");
  #editor = new Editor((key) => this.#refreshRow(key));
  #polling = new AbortController();
  /** @type {Item[]} */
  #items = [];
  /** @type {Bytes[]} The last key of each earlier page. */
  #cursors = [];
  /** @type {Bytes | null} */
  #next = null;
  #scannedKeys = 0;
  /** @type {"live" | "searching" | "searched"} Only a live page follows changes. */
  #state = "live";

  constructor() {
    for (let index = 0; index < DATABASES; index++) {
      this.#selector.add(new Option(`db ${index}`, `${index}`));
    }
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
    byId("create").addEventListener("click", () => this.#editor.open(this.#database));
    byId("keys").addEventListener("click", ({ target }) => {
      const row = /** @type {Element} */ (target).closest("tr");
      if (row) this.#editor.open(this.#database, this.#items[row.sectionRowIndex].key);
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
    this.follow([]);
    // The list reports errors; the editor keeps what it shows.
    poll(signal, EDITOR_REFRESH_MS, this.#editor.refresh.bind(this.#editor), () => {});
  }

  /**
   * Shows a page and, if it was cheap to find, lists it again whenever a key under the pattern's
   * prefix changes.
   * @param {Bytes[]} cursors
   */
  follow(cursors) {
    this.#polling.abort();
    this.#polling = new AbortController();
    this.#cursors = cursors;
    this.#next = null;
    const { signal } = this.#polling;
    const pattern = new Pattern(this.#search.value);
    const { prefix } = pattern;
    let mayWatch = true;
    this.#state = "live";
    const refresh = async () => {
      const revision = await this.#find(pattern, signal);
      if (this.#state === "searching") this.#endSearch();
      if (signal.aborted || !mayWatch) return;
      // Without a working watch, this loop falls back to polling.
      await this.#database.waitForChange(prefix, revision, signal).catch((error) => {
        mayWatch = error.status !== 403;
      });
    };
    poll(signal, REFRESH_MS, refresh, ({ message }) => {
      this.#clear();
      setText("keys-error", message);
    });
  }

  /**
   * Scans the keys under the pattern's prefix until the page is full.
   * @param {Pattern} pattern
   * @param {AbortSignal} signal
   * @returns {Promise<string>} The store's revision when the scan started.
   */
  async #find(pattern, signal) {
    const [database, paced] = [this.#database, pacer(signal)];
    const limit = pattern.isPrefix ? PAGE_KEYS : undefined;
    const range = { prefix: pattern.prefix, after: this.#cursors.at(-1), limit };
    const matches = [];
    let [revision, scannedKeys] = ["", 0];
    for (let requests = 1; ; requests++) {
      const page = await paced(() => database.list(range, signal));
      revision ||= page.revision;
      scannedKeys += page.items.length;
      matches.push(...page.items.filter(({ key }) => pattern.matches(key)));
      if (requests > LIVE_REQUESTS && !pattern.isPrefix) this.#state = "searching";
      const isDone = page.next === null || matches.length >= PAGE_KEYS;
      // Partial results would make a live page flicker.
      if (isDone || this.#state === "searching") {
        this.#items = matches.slice(0, PAGE_KEYS);
        this.#next = matches.length > PAGE_KEYS ? matches[PAGE_KEYS - 1].key : page.next;
        this.#scannedKeys = scannedKeys;
        setText("keys-error", "");
        setText("page", this.#status());
        this.#draw();
      }
      if (isDone) return revision;
      range.after = page.next ?? undefined;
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
    this.#editor.close();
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
    render(byId("keys"), this.#items.map(keyRow));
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

/** @param {Bytes} key */
export function label(key) {
  const text = escapeBytes(key) || "(empty key)";
  return text.length > LABEL_CHARS ? `${text.slice(0, LABEL_CHARS)}…` : text;
}

/** @param {Item} item */
function formatSize({ type, size }) {
  if (type === "string") return formatBytes(size);
  return type === "stream" ? formatCount(size, "entry", "entries") : formatCount(size, "element");
}

/** @param {Item} item */
function formatTtl({ expiresAtMs }) {
  if (expiresAtMs === null) return "–";
  return formatDuration(Math.max(0, Math.ceil((expiresAtMs - Date.now()) / 1000)));
}

/** @param {Item} item */
function keyRow(item) {
  return html(
    "tr",
    {},
    html("td", {}, html("button", {}, label(item.key))),
    html("td", { class: "optional muted" }, item.type),
    html("td", { class: "number optional" }, formatSize(item)),
    html("td", { class: "number" }, formatTtl(item)),
    html("td", { class: "number" }, item.revision),
  );
}

/** @param {Bytes[]} cells */
function elementRow(cells) {
  return html("tr", {}, ...cells.map((bytes) => html("td", {}, ...showBytes(bytes))));
}

/** @param {Item} item */
function elementTable(item) {
  const headings = (COLUMNS[item.type] ?? []).map((name) => html("th", {}, name));
  const rows = item.elements.map(elementRow);
  const caption = `First ${rows.length} of ${formatSize(item)}`;
  return html(
    "table",
    { class: item.type },
    html("caption", {}, rows.length < item.size ? caption : ""),
    html("thead", {}, html("tr", {}, ...headings)),
    html("tbody", {}, ...rows),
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
  startCounts(signal);
}

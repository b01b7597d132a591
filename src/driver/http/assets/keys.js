// The key browser and its editor. Every write is conditional on the revision that the editor shows.

import { ApiError, Database, escapeBytes, poll, toBytes, toText, unescapeBytes } from "./api.js";
import { byId, formatBytes, formatDuration, html, render, setText } from "./dom.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Item} Item */

const DATABASES = 16;
const PAGE_KEYS = 50;
const REFRESH_MS = 250;
const LABEL_CHARS = 200;
const CONFLICT = "Another client changed or deleted this key. Reload to see its current state.";
/** @type {Record<string, string[]>} */
const COLUMNS = {
  hash: ["Field", "Value"],
  list: ["Value"],
  set: ["Member"],
  zset: ["Member", "Score"],
  stream: ["ID", "Field", "Value"],
};

class Editor {
  #dialog = byId("editor", "dialog");
  #fields = byId("editor-fields", "fieldset");
  #key = byId("key", "input");
  #value = byId("value", "textarea");
  #encoding = byId("encoding", "select");
  #ttl = byId("ttl", "input");
  #database = new Database(0);
  /** @type {Item | null} Null for a key that does not exist. */
  #item = null;
  #isBase64 = false;
  #isDirty = false;
  /** Counts user actions, so that a late response cannot affect a newer one. */
  #generation = 0;

  constructor() {
    this.#dialog.addEventListener("input", () => (this.#isDirty = true));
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

  /**
   * Follows changes to the open key, but never replaces a draft.
   * @param {Item[]} listed
   */
  async refresh(listed) {
    const [shown, generation] = [this.#item, this.#generation];
    if (!this.#dialog.open || this.#fields.disabled || !shown) return;
    if (listed.find(({ key }) => key === shown.key)?.revision === shown.revision) return;
    const item = await this.#database.get(shown.key);
    if (generation !== this.#generation || item?.revision === shown.revision) return;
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
    render(byId("elements"), isCollection ? [elementTable(item)] : []);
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
    const value = this.#readValue();
    if (value === null) return;
    const key = this.#item?.key ?? unescapeBytes(this.#key.value);
    const ttlMs = this.#ttl.value === "" ? null : Math.round(this.#ttl.valueAsNumber * 1000);
    this.#finish(this.#database.put(key, value, this.#item?.revision, ttlMs));
  }

  #delete() {
    const item = this.#item;
    if (item && confirm(`Delete ${label(item.key)}?`)) this.#finish(this.#database.delete(item));
  }

  /** @param {Promise<void>} write */
  async #finish(write) {
    const generation = ++this.#generation;
    this.#fields.disabled = true;
    const error = await write.catch(ApiError.from);
    if (generation !== this.#generation) return;
    this.#fields.disabled = false;
    if (!error) {
      this.close();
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

class KeyList {
  #prefix = byId("prefix", "input");
  #selector = byId("database", "select");
  #editor = new Editor();
  #polling = new AbortController();
  /** @type {Item[]} */
  #items = [];
  /** @type {Bytes[]} The last key of each earlier page. */
  #cursors = [];
  /** @type {Bytes | null} */
  #next = null;

  constructor() {
    for (let index = 0; index < DATABASES; index++) {
      this.#selector.add(new Option(`db ${index}`, `${index}`));
    }
    this.#prefix.addEventListener("input", () => this.follow([]));
    this.#selector.addEventListener("change", () => {
      this.stop();
      this.follow([]);
    });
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

  /**
   * Shows a page, and lists it again whenever a key under the prefix changes.
   * @param {Bytes[]} cursors
   */
  follow(cursors) {
    this.#polling.abort();
    this.#polling = new AbortController();
    this.#cursors = cursors;
    this.#next = null;
    const { signal } = this.#polling;
    const prefix = unescapeBytes(this.#prefix.value);
    const range = { prefix, after: cursors.at(-1), limit: PAGE_KEYS };
    let mayWatch = true;
    const refresh = async () => {
      const { items, next, revision } = await this.#database.list(range, signal);
      this.#items = items;
      this.#next = next;
      this.#draw();
      setText("keys-error", "");
      setText("page", items.length ? `Page ${cursors.length + 1}` : "No keys found.");
      await this.#editor.refresh(items);
      if (!mayWatch) return;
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

  stop() {
    this.#polling.abort();
    this.#editor.close();
    this.#clear();
  }

  #clear() {
    this.#items = [];
    this.#next = null;
    this.#draw();
    setText("page", "");
  }

  #draw() {
    render(byId("keys"), this.#items.map(keyRow));
    byId("previous", "button").disabled = this.#cursors.length === 0;
    byId("next", "button").disabled = this.#next === null;
  }
}

/** @param {Bytes} key */
function label(key) {
  const text = escapeBytes(key) || "(empty key)";
  return text.length > LABEL_CHARS ? `${text.slice(0, LABEL_CHARS)}…` : text;
}

/** @param {Item} item */
function formatSize({ type, size }) {
  if (type === "string") return formatBytes(size);
  return size === 1 ? "1 element" : `${size.toLocaleString()} elements`;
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

/** @param {Item} item */
function elementTable({ type, size, elements = [] }) {
  const headings = (COLUMNS[type] ?? []).map((name) => html("th", {}, name));
  const rows = elements.map((row) => {
    const cells = row.map((cell) =>
      typeof cell === "object" ? atob(cell.base64) : toBytes(`${cell}`),
    );
    return html("tr", {}, ...cells.map((bytes) => html("td", {}, escapeBytes(bytes))));
  });
  return html(
    "table",
    {},
    html("caption", {}, rows.length < size ? `First ${rows.length} of ${size} elements` : ""),
    html("thead", {}, html("tr", {}, ...headings)),
    html("tbody", {}, ...rows),
  );
}

const list = new KeyList();

/** @param {AbortSignal} signal */
export function startKeys(signal) {
  signal.addEventListener("abort", () => list.stop());
  list.follow([]);
}

// The key browser and its editor.
//
// A write is conditional on the revision that the editor shows, unless the user confirms otherwise.
// A failed response does not show what happened: it may have been lost, and a browser may resend a
// request by itself, whose condition then fails because of the first copy. The editor therefore
// reads the key, and reports a conflict only if the key does not hold the result of its own write.
//
// A lock's token is its key's revision, so any write ends the lock. Before each write to an
// existing key, the editor asks the server whether that key can be a lock, and if so asks the user.

import {
  ApiError,
  DATABASES,
  Database,
  escapeBytes,
  isAddressable,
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
/** @typedef {import("./api.js").Lock} Lock */

export const HOLDER_NOTICE =
  "The holder notices only at its next renewal, and may keep working until then.";
export const UNCHECKED_NOTICE = "The dashboard cannot check whether this key has changed.";

const PAGE_KEYS = 50;
const REFRESH_MS = 250;
const EDITOR_REFRESH_MS = 500;
/** A search that needs more requests than this is not repeated when keys change. */
const LIVE_REQUESTS = 3;
const COUNT_PAUSE_MS = 3000;
/** Counting a database ends after this many requests. */
const COUNT_REQUESTS = 20;
const LABEL_CHARS = 200;
/** How far the deadline of a key may be from the one that a save has requested. */
const DEADLINE_SLACK_MS = 1000;
/** The clipboard format of the value field's exact bytes, in Base64. */
const CLIPBOARD_TYPE = "application/x-raftkv-bytes";
/** @type {Record<string, string[]>} */
const COLUMNS = {
  hash: ["Field", "Value"],
  list: ["Value"],
  set: ["Member"],
  zset: ["Member", "Score"],
};

/**
 * @typedef {object} Encoding How the value field writes bytes.
 * @property {(bytes: Bytes) => string} write
 * @property {(text: string) => Bytes} read Throws if the text is invalid.
 */

/** @type {Record<string, Encoding>} */
const ENCODINGS = {
  text: { write: (bytes) => toText(bytes) ?? "", read: toBytes },
  crlf: {
    write: (bytes) => toText(bytes.replaceAll("\r\n", "\n")) ?? "",
    read: (text) => toBytes(text).replaceAll("\n", "\r\n"),
  },
  escaped: { write: (bytes) => escapeBytes(bytes, "\t\n"), read: unescapeBytes },
  base64: { write: (bytes) => btoa(bytes), read: (text) => atob(text) },
};

/**
 * Whether a textarea shows `bytes` in this encoding, and returns them unchanged. It turns every CR
 * and CRLF into LF, and hides other control characters.
 * @param {string} encoding
 * @param {Bytes} bytes
 */
function canHold(encoding, bytes) {
  const { write, read } = ENCODINGS[encoding];
  const text = write(bytes);
  return !/[^\t\n -\uffff]/.test(text) && read(text) === bytes;
}

/** A textarea for bytes. Its encoding changes how the bytes look, and never the bytes. */
class ValueField {
  #area = byId("value", "textarea");
  #selector = byId("encoding", "select");
  #encoding = "text";

  constructor() {
    this.#selector.addEventListener("change", () => this.#convert());
    this.#area.addEventListener("copy", (event) => this.#copy(event));
    this.#area.addEventListener("cut", (event) => this.#copy(event));
    this.#area.addEventListener("paste", (event) => {
      const text = event.clipboardData?.getData("text/plain") ?? "";
      const exact = event.clipboardData?.getData(CLIPBOARD_TYPE);
      this.#insert(event, text, exact ? atob(exact) : toBytes(text));
    });
    // Dropped text, for example.
    this.#area.addEventListener("beforeinput", (event) => {
      const { data, inputType } = event;
      if (inputType !== "insertFromPaste" && data?.includes("\r")) {
        this.#insert(event, data, toBytes(data));
      }
    });
  }

  /**
   * @param {Bytes} bytes
   * @param {string[]} preferred Encodings to try before the most readable one.
   */
  show(bytes, ...preferred) {
    const readable = toText(bytes) === null ? [] : ["text", "crlf", "escaped"];
    const encoding = [...preferred, ...readable].find((name) => canHold(name, bytes));
    this.#selector.value = this.#encoding = encoding ?? "base64";
    this.#area.value = ENCODINGS[this.#encoding].write(bytes);
  }

  /** @returns {Bytes | null} Null after reporting invalid input. */
  read() {
    try {
      return ENCODINGS[this.#encoding].read(this.#area.value);
    } catch {
      setText("editor-error", "The value is not valid Base64.");
      return null;
    }
  }

  #convert() {
    const wanted = this.#selector.value;
    this.#selector.value = this.#encoding;
    const bytes = this.read();
    if (bytes === null) return;
    this.show(bytes, wanted, this.#encoding);
    const refusal = "That encoding cannot hold this value's line breaks or other bytes.";
    setText("editor-error", this.#encoding === wanted ? "" : refusal);
  }

  /** @returns {Bytes[]} The bytes before, in and after the selection. Not for Base64. */
  #parts() {
    const { value, selectionStart: start, selectionEnd: end } = this.#area;
    const texts = [value.slice(0, start), value.slice(start, end), value.slice(end)];
    return texts.map(ENCODINGS[this.#encoding].read);
  }

  /**
   * Adds the exact bytes, because the system's clipboard may use other line breaks.
   * @param {ClipboardEvent} event
   */
  #copy(event) {
    const selected = this.#encoding === "base64" ? "" : this.#parts()[1];
    if (!selected) return;
    event.preventDefault();
    event.clipboardData?.setData("text/plain", toText(selected) ?? escapeBytes(selected));
    event.clipboardData?.setData(CLIPBOARD_TYPE, btoa(selected));
    // Unlike `setRangeText`, this can be undone.
    if (event.type === "cut") document.execCommand("delete");
  }

  /**
   * Makes `event` insert exactly `bytes`, and changes the encoding if it cannot hold the result.
   * @param {Event} event
   * @param {string} text What the browser is about to insert.
   * @param {Bytes} bytes
   */
  #insert(event, text, bytes) {
    if (this.#encoding === "base64") return;
    const { write } = ENCODINGS[this.#encoding];
    const plain = text.replace(/\r\n?/g, "\n");
    // The browser's own insertion can be undone, so it is preferred wherever it is exact.
    if (write(bytes) === plain && canHold(this.#encoding, bytes)) return;
    event.preventDefault();
    const [before, , after] = this.#parts();
    const whole = before + bytes + after;
    this.show(whole, ...(toText(whole) === null ? ["escaped"] : []));
    const caret = ENCODINGS[this.#encoding].write(before + bytes).length;
    this.#area.setSelectionRange(caret, caret);
    this.#area.dispatchEvent(new Event("input", { bubbles: true }));
  }
}

/**
 * @typedef {object} Write A save or a deletion.
 * @property {Bytes} key
 * @property {Bytes | null} value Null deletes the key.
 * @property {number | null} ttlMs As in `Database.put`.
 * @property {number} edits The editor's count of edits when the user asked for this write.
 * @property {number} startMs
 */

/**
 * Whether a key is in the state in which a write would have left it.
 * @param {Item | null} item
 * @param {Write} write
 */
function isResultOf(item, { value, ttlMs, startMs }) {
  if (value === null || item === null) return value === null && item === null;
  if (item.value !== value) return false;
  if (ttlMs === null) return true;
  if (ttlMs === 0 || item.expiresAtMs === null) return ttlMs === 0 && item.expiresAtMs === null;
  const appliedMs = item.expiresAtMs - ttlMs;
  return startMs - DEADLINE_SLACK_MS <= appliedMs && appliedMs <= Date.now() + DEADLINE_SLACK_MS;
}

/**
 * Explains what a write does to a key that may be a lock.
 * @param {Write} write
 * @param {Lock | ApiError} lock Or the reason why the server did not report it.
 */
function lockWarning({ key, value, ttlMs }, lock) {
  const cause = value === null ? "Deleting a lock" : "Saving gives a lock a new token, which";
  const effect = `${cause} ends it. ${HOLDER_NOTICE}`;
  if (lock instanceof ApiError) {
    const lease = ttlMs === null ? "" : " Changing the TTL now also removes any lease.";
    return `Cannot check whether ${label(key)} is a lock. ${lock.message}\n\n${effect}${lease}`;
  }
  const lease = value !== null && lock.lease ? " The key keeps its lease." : "";
  return `${label(key)} may be a lock (${describeLock(lock)}). ${effect}${lease}`;
}

class Editor {
  #dialog = byId("editor", "dialog");
  #fields = byId("editor-fields", "fieldset");
  #keyField = byId("key", "input");
  #value = new ValueField();
  #ttl = byId("ttl", "input");
  #stream = new StreamView();
  #database = new Database(0);
  /** @type {Bytes | null} The key to follow. Null for a new key until the user saves it. */
  #key = null;
  /** @type {Item | null} The latest state that is shown, beside the draft during a conflict. */
  #item = null;
  /** Counts the changes to the draft. There is no draft while it is 0. */
  #edits = 0;
  /** @type {Write[]} The writes that may have been applied, or may be later. */
  #inDoubt = [];
  /** Counts user actions, so that a late response cannot affect a newer one. */
  #generation = 0;
  #onWrite;

  /** @param {(key: Bytes) => void} onWrite */
  constructor(onWrite) {
    this.#onWrite = onWrite;
    byId("string-fields").addEventListener("input", () => this.#edits++);
    this.#keyField.addEventListener("input", () => {
      this.#generation++;
      this.#key = null;
      this.#inDoubt = [];
      this.#setItem(null, false, "");
    });
    this.#dialog.addEventListener("close", () => {
      // The event is queued, so another key may be open by now.
      if (!this.#dialog.open) this.#stream.hide();
    });
    byId("editor-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.#save(false);
    });
    byId("overwrite").addEventListener("click", () => {
      if (this.#ttl.reportValidity()) this.#save(true);
    });
    byId("discard").addEventListener("click", () => {
      this.open(this.#database, this.#key ?? undefined);
    });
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
      // A refresh of the previous key may have started in the meantime.
      this.#generation++;
      this.#database = database;
      this.#key = key ?? null;
      this.#inDoubt = [];
      this.#keyField.value = escapeBytes(key ?? "");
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

  /** Follows changes to the open key. */
  async refresh() {
    const [key, generation] = [this.#key, this.#generation];
    if (!this.#dialog.open || this.#fields.disabled || key === null) return;
    const listed = await this.#database.get(key, { keysOnly: true });
    if (listed?.revision === this.#item?.revision) return;
    const item = listed && (await this.#database.get(key));
    if (generation !== this.#generation || !this.#dialog.open) return;
    if (item?.revision !== this.#item?.revision) this.#follow(item);
  }

  /**
   * Takes in a new state of the key, but never replaces a draft.
   * @param {Item | null} item
   */
  #follow(item) {
    const own = this.#inDoubt.findLast((write) => isResultOf(item, write));
    if (own?.edits === this.#edits) {
      this.#finish(own);
    } else if (own) {
      this.#inDoubt = [];
      this.#setItem(item, false, "Your earlier write was applied. The later edits are not saved.");
    } else if (item && !this.#edits && !this.#inDoubt.length) {
      this.#show(item);
    } else {
      this.#setItem(item, true, this.#describeConflict(item));
    }
  }

  /** @param {Item | null} item */
  #describeConflict(item) {
    const doubt = this.#inDoubt.length ? " Your write may have been applied before that." : "";
    if (!item) return `This key no longer exists.${doubt}`;
    if (!this.#keyField.readOnly) return `This key already exists.${doubt}`;
    return `Another client has changed this key.${doubt}`;
  }

  /**
   * Replaces the draft.
   * @param {Item | null} item
   */
  #show(item) {
    const isCollection = item?.value === null;
    this.#value.show(item?.value ?? "");
    this.#edits = 0;
    this.#keyField.readOnly = item !== null;
    this.#ttl.value = "";
    setText("editor-title", item ? describe(item) : "New key");
    byId("string-fields").hidden = byId("save").hidden = isCollection;
    this.#setItem(item, false, "");
    const isStream = item?.type === "stream";
    render(byId("elements"), isCollection && !isStream ? [elementTable(item)] : []);
    if (isStream) this.#stream.show(this.#database, item.key);
    else this.#stream.hide();
  }

  /**
   * Sets the state on which the next write is conditional, and leaves the draft alone.
   * @param {Item | null} item
   * @param {boolean} isConflict
   * @param {string} notice
   */
  #setItem(item, isConflict, notice) {
    const hasValueField = !byId("string-fields").hidden;
    this.#item = item;
    this.#ttl.placeholder = item?.expiresAtMs ? "unchanged" : "none";
    setText("editor-error", notice);
    // Enter submits through a hidden button unless it is also disabled.
    byId("save", "button").disabled = isConflict || !hasValueField;
    byId("overwrite").hidden = byId("discard").hidden = !(isConflict && hasValueField);
    // A save would replace a collection with a string.
    byId("overwrite", "button").disabled = item?.value === null;
    byId("delete").hidden = !item;
    const current = isConflict ? item : null;
    byId("current").hidden = !current;
    setText("current-title", current ? `Now stored: ${describe(current)}` : "");
    render(byId("current-value"), [html("span", {}, ...showBytes(current?.value ?? ""))]);
  }

  /** @param {boolean} isOverwrite */
  #save(isOverwrite) {
    const value = this.#value.read();
    if (value === null) return;
    const key = (this.#key ??= unescapeBytes(this.#keyField.value));
    const ttlMs = this.#ttl.value === "" ? null : Math.round(this.#ttl.valueAsNumber * 1000);
    // A value that the user has tried to save is a draft, even without an edit.
    this.#edits ||= 1;
    const write = { key, value, ttlMs, edits: this.#edits, startMs: Date.now() };
    this.#write(write, this.#item?.revision ?? "0", isOverwrite ? "Overwrite" : null);
  }

  #delete() {
    if (!this.#item) return;
    const { key, revision } = this.#item;
    const isChecked = isAddressable(key);
    const question = `Delete ${label(key)}?${isChecked ? "" : ` ${UNCHECKED_NOTICE}`}`;
    const write = { key, value: null, ttlMs: null, edits: this.#edits, startMs: Date.now() };
    this.#write(write, isChecked ? revision : null, "Delete", question);
  }

  /**
   * @param {Write} write
   * @param {string | null} revision As in `Database.put`.
   * @param {string | null} verb Offers to repeat the write without a condition after a conflict,
   *   because no revision of a key that changes often stays current for long enough.
   * @param {string} [question] What to ask first, even if the key is not a lock.
   */
  async #write(write, revision, verb, question) {
    const { key, value, ttlMs } = write;
    const [database, generation] = [this.#database, ++this.#generation];
    this.#fields.disabled = true;
    const lock = revision === "0" ? null : await database.lock(key).catch(ApiError.from);
    if (generation !== this.#generation) return;
    const text = lock ? `${lockWarning(write, lock)}\n\n${question ?? "Save anyway?"}` : question;
    if (text && !confirm(text)) {
      this.#fields.disabled = false;
      return;
    }
    // Without a condition, the key may have another lease by now, and `keep_ttl` keeps that one.
    const isKept = revision === null && ttlMs === null;
    const lease = isKept || lock instanceof ApiError ? undefined : (lock?.lease ?? undefined);
    const sent =
      value === null
        ? database.delete(key, revision)
        : database.put(key, value, revision, ttlMs, lease);
    const error = await sent.catch(ApiError.from);
    const item = error?.status === 412 ? await database.get(key).catch(() => undefined) : undefined;
    if (generation !== this.#generation) return;
    this.#fields.disabled = false;
    if (!error || (item !== undefined && isResultOf(item, write))) {
      this.#finish(write);
      return;
    }
    // Escape may have closed the dialog while the write was pending.
    this.#dialog.showModal();
    if (item !== undefined) {
      this.#follow(item);
      if (!verb || !item || !this.#dialog.open || (value !== null && item.value === null)) return;
      const retry = `${label(key)} has changed in the meantime. ${verb} it whatever it holds?`;
      this.#write(write, null, null, retry);
    } else if (error.isInDoubt || error.status === 412) {
      this.#inDoubt.push(write);
      setText("editor-error", `The write may have been applied. ${error.message}`);
    } else {
      setText("editor-error", `Not applied. ${error.message}`);
    }
  }

  /** @param {Write} write */
  #finish({ key }) {
    this.close();
    this.#onWrite(key);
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
    window.addEventListener("hashchange", () => this.#restore(), { signal });
    this.#restore();
    // The list reports errors; the editor keeps what it shows.
    poll(signal, EDITOR_REFRESH_MS, this.#editor.refresh.bind(this.#editor), () => {});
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
    this.#remember();
  }

  /**
   * Scans the keys under the pattern's prefix until the page is full.
   * @param {Pattern} pattern
   * @param {AbortSignal} signal
   * @returns {Promise<string>} The store's revision when the scan started.
   */
  async #find(pattern, signal) {
    const [database, paced] = [this.#database, pacer(signal)];
    // Only a further match shows that there is a next page.
    const limit = pattern.isPrefix ? PAGE_KEYS + 1 : undefined;
    const range = { prefix: pattern.prefix, after: this.#cursors.at(-1), limit };
    const matches = [];
    let [revision, scannedKeys] = ["", 0];
    for (let requests = 1; ; requests++) {
      const page = await paced(() => database.list(range, signal));
      revision ||= page.revision;
      scannedKeys += page.items.length;
      matches.push(...page.items.filter(({ key }) => pattern.matches(key)));
      if (requests > LIVE_REQUESTS && !pattern.isPrefix) this.#state = "searching";
      const isDone = page.next === null || matches.length > PAGE_KEYS;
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

/** @param {Lock} lock */
export function describeLock({ owner, token, lease, waiters }) {
  const queue = waiters.length && formatCount(waiters.length, "waiter");
  const facts = [owner && `owner ${label(owner)}`, `token ${token}`, lease && `lease ${lease}`];
  return [...facts, queue].filter(Boolean).join(", ");
}

/** @param {Item} item */
function formatSize({ type, size }) {
  if (type === "string") return formatBytes(size);
  return type === "stream" ? formatCount(size, "entry", "entries") : formatCount(size, "element");
}

/** @param {Item} item */
const describe = (item) => `${item.type} · ${formatSize(item)} · revision ${item.revision}`;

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

// The dialog that shows and edits one key.
//
// A write is conditional on the revision that the editor shows, unless the user confirms otherwise.
// A failed response does not show what happened: it may have been lost, and a browser may resend a
// request by itself, whose condition then fails because of the first copy. The editor therefore
// reads the key, and reports a conflict only if the key does not hold the result of its own write.
//
// A save changes only what the user has edited. An unedited value follows the stored one, and is
// never written without a revision. An empty TTL field keeps the key's TTL and lease, so it cannot
// be used to recreate a key that had either.
//
// A draft ends only with a successful write or with the user's consent. When a login ends, the
// editor is suspended: it hides the draft until a user who may read the key has logged in.
//
// A lock's token is its key's revision, so any write ends the lock. Before each write to an
// existing key, the editor asks the server whether that key is a lock, and if so asks the user.

import { ApiError, Database, escapeBytes, isAddressable, poll, unescapeBytes } from "./api.js";
import { CollectionView } from "./collection.js";
import {
  HOLDER_NOTICE,
  UNCHECKED_NOTICE,
  describeItem,
  describeLifetime,
  describeLock,
  label,
} from "./describe.js";
import { byId, html, render, setText, showBytes } from "./dom.js";
import { StreamView } from "./stream.js";
import { ValueField } from "./value.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Item} Item */
/** @typedef {import("./api.js").Lock} Lock */

const REFRESH_MS = 500;
/** How far the deadline of a key may be from the one that a save has requested. */
const DEADLINE_SLACK_MS = 1000;
/** How often Overwrite tries again to change the TTL of a key that other clients keep writing. */
const TTL_RETRIES = 4;

/**
 * @typedef {object} Write A save or a deletion.
 * @property {Bytes} key
 * @property {Bytes | null} value Null deletes the key.
 * @property {boolean} keepsValue Whether `value` is only a copy of the stored value.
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
function lockWarning({ key, value }, lock) {
  const cause = value === null ? "Deleting a lock" : "Saving gives a lock a new token, which";
  const effect = `${cause} ends it. ${HOLDER_NOTICE}`;
  if (lock instanceof ApiError) {
    return `Cannot check whether ${label(key)} is a lock. ${lock.message}\n\n${effect}`;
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
  #collection = new CollectionView();
  /** @type {"closed" | "open" | "suspended"} */
  #state = "closed";
  /** Whether the current user may not read the key of a suspended draft. */
  #isDenied = false;
  #database = new Database(0);
  /** @type {Bytes | null} The key to follow. Null for a new key until the user saves it. */
  #key = null;
  /** @type {Item | null} The latest state that is shown, beside the draft during a conflict. */
  #item = null;
  /** Counts the changes to the draft. There is no draft while it is 0. */
  #edits = 0;
  #isValueEdited = false;
  /** Whether the latest write has lost every retry to other clients' writes. */
  #isTooBusy = false;
  /** @type {Item | null} The latest state in which the key was a string. */
  #lastString = null;
  /** @type {Write[]} The writes that may have been applied, or may be later. */
  #inDoubt = [];
  /** Counts user actions, so that a late response cannot affect a newer one. */
  #generation = 0;
  /** @type {(key: Bytes) => void} */
  onWrite = () => {};

  constructor() {
    byId("value").addEventListener("input", () => {
      this.#edits++;
      this.#isValueEdited = true;
    });
    this.#ttl.addEventListener("input", () => this.#edits++);
    this.#keyField.addEventListener("input", () => {
      this.#generation++;
      this.#edits++;
      this.#key = this.#lastString = null;
      this.#inDoubt = [];
      this.#setItem(null, false, "");
    });
    this.#dialog.addEventListener("cancel", (event) => {
      if (!event.cancelable) return;
      event.preventDefault();
      this.askToClose();
    });
    // Browsers do not let a page cancel a repeated Escape.
    this.#dialog.addEventListener("close", () => {
      if (this.#state !== "open" || this.#dialog.open) return;
      this.#dialog.showModal();
      this.askToClose();
    });
    window.addEventListener("beforeunload", (event) => {
      if (this.hasDraft) event.preventDefault();
    });
    byId("editor-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.#save(false);
    });
    byId("overwrite").addEventListener("click", () => {
      if (this.#ttl.reportValidity()) this.#save(true);
    });
    byId("discard").addEventListener("click", () => {
      this.#load(this.#database, this.#key ?? undefined);
    });
    byId("delete").addEventListener("click", () => this.#delete());
    byId("close").addEventListener("click", () => this.askToClose());
  }

  /** Whether closing the editor would lose an edit, or the outcome of a write. */
  get hasDraft() {
    return this.#state !== "closed" && (this.#edits > 0 || this.#isUnsettled);
  }

  get #isUnsettled() {
    return this.#fields.disabled || this.#inDoubt.length > 0;
  }

  get #keepsValue() {
    return this.#keyField.readOnly && !this.#isValueEdited;
  }

  /** @param {AbortSignal} signal Aborts when the login ends. */
  start(signal) {
    this.#isDenied = false;
    signal.addEventListener("abort", () => this.#suspend());
    const step = () => (this.#state === "suspended" ? this.#resume(signal) : this.#refresh());
    // The list of keys reports errors; the editor keeps what it shows.
    poll(signal, REFRESH_MS, step, () => {});
  }

  /**
   * @param {Database} database
   * @param {Bytes} [key] Omitted for a new key.
   */
  open(database, key) {
    if (this.askToClose()) this.#load(database, key);
  }

  /** @returns {boolean} False if the user keeps a draft. */
  askToClose() {
    const doubt = this.#isUnsettled ? "Your write may still be applied. " : "";
    if (this.hasDraft && !confirm(`${doubt}Discard your unsaved changes?`)) return false;
    this.#close();
    return true;
  }

  closeUnlessDraft() {
    if (!this.hasDraft) this.#close();
  }

  /**
   * @param {Database} database
   * @param {Bytes} [key]
   */
  async #load(database, key) {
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
      this.#value.reset();
      this.#show(item);
      if (key !== undefined && !item) setText("editor-error", "This key no longer exists.");
      this.#setState("open");
    } catch (error) {
      setText(this.#dialog.open ? "editor-error" : "keys-error", ApiError.from(error).message);
    }
  }

  /** @param {"closed" | "open" | "suspended"} state */
  #setState(state) {
    this.#state = state;
    const kept = "This tab keeps your unsaved changes to a key, and shows them after you log in.";
    setText("kept-draft", state === "suspended" ? kept : "");
    if (state === "open") {
      this.#dialog.showModal();
    } else {
      this.#dialog.close();
      this.#showElements(null);
    }
  }

  #close() {
    this.#generation++;
    this.#setState("closed");
  }

  #suspend() {
    if (!this.hasDraft) {
      this.#close();
      return;
    }
    // A pending write still has to record its outcome.
    if (!this.#fields.disabled) this.#generation++;
    this.#setState("suspended");
  }

  /** @param {AbortSignal} signal */
  async #resume(signal) {
    if (this.#isDenied) return;
    const key = this.#key ?? unescapeBytes(this.#keyField.value);
    const result = await this.#database.get(key, { keysOnly: true, signal }).catch(ApiError.from);
    if (signal.aborted || this.#state !== "suspended") return;
    const status = result instanceof ApiError ? result.status : 200;
    // The draft of a new key contains nothing that was read from the store.
    if (status === 200 || (status === 403 && !this.#item && !this.#keyField.readOnly)) {
      this.#setState("open");
      if (byId("string-fields").hidden) this.#showElements(this.#item);
    } else if (status === 403) {
      // Each retry would count in the ACL log.
      this.#isDenied = true;
      setText("kept-draft", "This tab keeps unsaved changes to a key that this user may not read.");
    }
  }

  /** Follows changes to the open key. */
  async #refresh() {
    const [key, generation] = [this.#key, this.#generation];
    if (this.#state !== "open" || this.#fields.disabled || key === null) return;
    const listed = await this.#database.get(key, { keysOnly: true });
    const needsValue = listed?.type === "string" && listed.revision !== this.#item?.revision;
    const item = needsValue ? await this.#database.get(key) : listed;
    if (generation !== this.#generation) return;
    if (item?.revision !== this.#item?.revision) {
      this.#follow(item);
    } else if (item && this.#item) {
      // A lease can change without a new revision of its keys.
      this.#item.lease = item.lease;
      setText("lifetime", describeLifetime(item));
    }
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
      if (this.#keepsValue && item && item.value !== null) this.#value.show(item.value);
      this.#setItem(item, true, this.#describeConflict(item));
    }
  }

  /** @param {Item | null} item */
  #describeConflict(item) {
    const doubt = this.#inDoubt.length ? " Your write may have been applied before that." : "";
    if (!item) {
      const advice = " It was temporary. To create it again, enter a TTL, or 0 for none.";
      const lease = this.#lastString?.lease ? " The new key will have no lease." : "";
      return `This key no longer exists.${doubt}${this.#wasTemporary ? advice + lease : ""}`;
    }
    if (!this.#keyField.readOnly) return `This key already exists.${doubt}`;
    const isKept = this.#keepsValue && item.value !== null;
    if (isKept && this.#isTooBusy) {
      const advice = "To change only its TTL, run EXPIRE or PERSIST with rkv-cli.";
      return `Not applied, because this key changes too often.${doubt} ${advice}`;
    }
    const effect = isKept ? " Overwrite keeps the new value, which you have not edited." : "";
    return `Another client has changed this key.${doubt}${effect}`;
  }

  get #wasTemporary() {
    return Boolean(this.#lastString?.expiresAtMs ?? this.#lastString?.lease);
  }

  /**
   * Replaces the draft.
   * @param {Item | null} item
   */
  #show(item) {
    const isCollection = item?.value === null;
    this.#value.show(item?.value ?? "");
    this.#edits = 0;
    this.#isValueEdited = this.#isTooBusy = false;
    this.#lastString = null;
    this.#keyField.readOnly = item !== null;
    this.#ttl.value = "";
    setText("editor-title", item ? describeItem(item) : "New key");
    byId("string-fields").hidden = byId("save").hidden = isCollection;
    this.#setItem(item, false, "");
    this.#showElements(item);
  }

  /** @param {Item | null} item */
  #showElements(item) {
    if (item?.type === "stream") this.#stream.show(this.#database, item.key);
    else this.#stream.hide();
    if (!item || ["string", "stream"].includes(item.type)) this.#collection.hide();
    else this.#collection.show(this.#database, item);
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
    if (item?.type === "string") this.#lastString = item;
    if (!item) this.#showElements(null);
    this.#ttl.required = !item && this.#wasTemporary;
    this.#ttl.placeholder = item?.expiresAtMs ? "unchanged" : this.#ttl.required ? "" : "none";
    setText("lifetime", item ? describeLifetime(item) : "");
    setText("editor-error", notice);
    // Enter submits through a hidden button unless it is also disabled.
    byId("save", "button").disabled = isConflict || !hasValueField;
    byId("overwrite").hidden = byId("discard").hidden = !(isConflict && hasValueField);
    // A save would replace a collection with a string.
    byId("overwrite", "button").disabled = item?.value === null;
    byId("delete").hidden = !item;
    const current = isConflict ? item : null;
    byId("current").hidden = !current;
    setText("current-title", current ? `Now stored: ${describeItem(current)}` : "");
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
    const [keepsValue, edits] = [this.#keepsValue, this.#edits];
    const write = { key, value, keepsValue, ttlMs, edits, startMs: Date.now() };
    this.#write(write, this.#item?.revision ?? "0", isOverwrite ? TTL_RETRIES : null);
  }

  #delete() {
    if (!this.#item) return;
    const { key, revision } = this.#item;
    const isChecked = isAddressable(key);
    const question = `Delete ${label(key)}?${isChecked ? "" : ` ${UNCHECKED_NOTICE}`}`;
    const edits = this.#edits;
    const write = { key, value: null, keepsValue: false, ttlMs: null, edits, startMs: Date.now() };
    this.#write(write, isChecked ? revision : null, 0, question);
  }

  /**
   * @param {Write} write
   * @param {string | null} revision As in `Database.put`.
   * @param {number | null} retries For `#retry` after a conflict. Null only reports the conflict.
   * @param {string} [question] What to ask first, even if the key is not a lock.
   */
  async #write(write, revision, retries, question) {
    const { key, value, ttlMs } = write;
    const [database, generation] = [this.#database, ++this.#generation];
    this.#fields.disabled = true;
    this.#isTooBusy = false;
    const lock = revision === "0" ? null : await database.lock(key).catch(ApiError.from);
    if (generation !== this.#generation) return;
    const text = lock ? `${lockWarning(write, lock)}\n\n${question ?? "Save anyway?"}` : question;
    if (this.#state === "suspended" || (text && !confirm(text))) {
      this.#fields.disabled = false;
      return;
    }
    const known = lock instanceof ApiError ? this.#item?.lease?.id : lock?.lease;
    // Without a revision, the key may have another lease by now, and `keep_ttl` keeps that one.
    const lease = revision === null && ttlMs === null ? undefined : (known ?? undefined);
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
    if (item !== undefined) {
      this.#follow(item);
      if (retries !== null && item && this.#state === "open") this.#retry(write, item, retries);
    } else if (error.isInDoubt || error.status === 412) {
      this.#inDoubt.push(write);
      setText("editor-error", `The write may have been applied. ${error.message}`);
    } else {
      setText("editor-error", `Not applied. ${error.message}`);
    }
  }

  /**
   * Repeats a write after a conflict. No revision of a key that changes often stays current for
   * long enough, so the user may drop the condition, unless that would restore an old value.
   * @param {Write} write
   * @param {Item} item The key's new state.
   * @param {number} retries
   */
  #retry(write, item, retries) {
    const { key, value, revision } = item;
    if (write.value !== null && value === null) return;
    if (!write.keepsValue) {
      const verb = write.value === null ? "Delete" : "Overwrite";
      const question = `${label(key)} has changed in the meantime. ${verb} it whatever it holds?`;
      this.#write(write, null, null, question);
    } else if (retries > 0) {
      this.#write({ ...write, value }, revision, retries - 1);
    } else {
      this.#isTooBusy = true;
      setText("editor-error", this.#describeConflict(item));
    }
  }

  /** @param {Write} write */
  #finish({ key }) {
    this.#close();
    this.onWrite(key);
  }
}

export const editor = new Editor();

// A stream's consumer groups and its entries, newest first.

import { poll } from "./api.js";
import { byId, formatDuration, formatTime, html, render, setText, showBytes } from "./dom.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Database} Database */

const PAGE_ENTRIES = 25;
const REFRESH_MS = 1000;
/** IDs in this range are taken to be timestamps. Applications may also choose their own. */
const ID_TIMES_MS = { min: Date.UTC(2001, 0), max: Date.UTC(2200, 0) };

export class StreamView {
  #polling = new AbortController();
  /** @type {{database: Database, key: Bytes} | null} */
  #stream = null;
  /** @type {string[]} The ID of the oldest entry of each newer page. */
  #cursors = [];
  /** @type {string | null} */
  #next = null;
  /** @type {Bytes[]} */
  #groups = [];
  /** @type {Bytes | null} The group whose consumers are shown. */
  #group = null;

  constructor() {
    byId("newest").addEventListener("click", () => this.#follow([]));
    byId("newer").addEventListener("click", () => this.#follow(this.#cursors.slice(0, -1)));
    byId("older").addEventListener("click", () => {
      if (this.#next !== null) this.#follow([...this.#cursors, this.#next]);
    });
    byId("groups").addEventListener("click", ({ target }) => {
      const row = /** @type {Element} */ (target).closest("button")?.closest("tr");
      if (!row) return;
      const group = this.#groups[row.sectionRowIndex];
      this.#group = group === this.#group ? null : group;
      this.#follow(this.#cursors);
    });
  }

  /**
   * Keeps the page if the stream is already shown.
   * @param {Database} database
   * @param {Bytes} key
   */
  show(database, key) {
    if (this.#stream?.database === database && this.#stream.key === key) return;
    this.hide();
    this.#stream = { database, key };
    byId("stream").hidden = false;
    this.#follow([]);
  }

  hide() {
    this.#polling.abort();
    this.#stream = this.#group = null;
    byId("stream").hidden = true;
    for (const id of ["groups", "consumers", "entries", "stream-error"]) render(byId(id), []);
  }

  /** @param {string[]} cursors */
  #follow(cursors) {
    if (!this.#stream) return;
    const { database, key } = this.#stream;
    this.#polling.abort();
    const { signal } = (this.#polling = new AbortController());
    this.#cursors = cursors;
    this.#next = null;
    byId("entries-scroll").scrollTop = 0;
    const refresh = async () => {
      const entries = await database.entries(key, cursors.at(-1), PAGE_ENTRIES + 1, signal);
      this.#next = entries.length > PAGE_ENTRIES ? entries[PAGE_ENTRIES - 1][0] : null;
      render(byId("entries"), entries.slice(0, PAGE_ENTRIES).map(entryRow));
      setText("stream-page", entries.length ? `Page ${cursors.length + 1}` : "No entries");
      byId("newest", "button").disabled = byId("newer", "button").disabled = !cursors.length;
      byId("older", "button").disabled = this.#next === null;
      await this.#refreshGroups(database, key, signal);
      setText("stream-error", "");
    };
    poll(signal, REFRESH_MS, refresh, ({ message }) => setText("stream-error", message));
  }

  /**
   * @param {Database} database
   * @param {Bytes} key
   * @param {AbortSignal} signal
   */
  async #refreshGroups(database, key, signal) {
    const groups = await database.streamInfo(key, null, signal);
    this.#groups = groups.map(({ name }) => name);
    if (!groups.some(({ name }) => name === this.#group)) this.#group = null;
    const rows = groups.map((group) => groupRow(group, group.name === this.#group));
    render(byId("groups"), rows);
    const group = this.#group;
    const consumers = group === null ? [] : await database.streamInfo(key, group, signal);
    render(byId("consumers"), consumers.map(consumerRow));
  }
}

/** @param {number | null} count Null if the server cannot tell. */
const countCell = (count) => html("td", { class: "number" }, count?.toLocaleString() ?? "unknown");

/**
 * @param {Record<string, any>} group
 * @param {boolean} isExpanded
 */
function groupRow(group, isExpanded) {
  return html(
    "tr",
    { class: isExpanded ? "selected" : "" },
    html(
      "td",
      {},
      html(
        "button",
        { type: "button", "aria-expanded": `${isExpanded}` },
        ...showBytes(group.name),
      ),
    ),
    ...[group.consumers, group.pending, group.lag].map(countCell),
    html("td", { class: "number optional" }, group["last-delivered-id"]),
  );
}

/** @param {Record<string, any>} consumer */
function consumerRow({ name, pending, idle }) {
  return html(
    "tr",
    {},
    html("td", {}, ...showBytes(name)),
    countCell(pending),
    html("td", { class: "number" }, formatDuration(Math.floor(idle / 1000))),
  );
}

/** @param {[Bytes, Bytes[]]} entry The ID, and each field followed by its value. */
function entryRow([id, pairs]) {
  const timeMs = parseInt(id, 10);
  const isTime = ID_TIMES_MS.min <= timeMs && timeMs < ID_TIMES_MS.max;
  const time = isTime ? [html("div", { class: "muted" }, formatTime(timeMs))] : [];
  const fields = pairs.map((bytes, index) =>
    html(index % 2 ? "dd" : "dt", {}, ...showBytes(bytes)),
  );
  return html(
    "tr",
    {},
    html("td", { class: "entry" }, html("div", {}, id), ...time),
    html("td", {}, html("dl", {}, ...fields)),
  );
}

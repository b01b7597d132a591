// The elements of a list, sorted set, hash or set, a page at a time.
//
// Lists and sorted sets are read by position, so any page is one request away. Hashes and sets are
// read with a scan cursor, so their pages can only be visited in order.

import { ApiError, poll } from "./api.js";
import { byId, html, render, setText, showBytes } from "./dom.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Database} Database */
/** @typedef {import("./api.js").Item} Item */

const PAGE_ELEMENTS = 100;
/** A page has fewer elements if those of average size would exceed this. */
const PAGE_BYTES = 1024 * 1024;
/** The position of the last page, which moves with the collection's end. */
const END = Infinity;
const BUTTONS = ["first", "previous", "next", "last"];
/** @type {Record<string, {position?: string, columns: string[]}>} */
const LAYOUTS = {
  hash: { columns: ["Field", "Value"] },
  list: { position: "Index", columns: ["Value"] },
  set: { columns: ["Member"] },
  zset: { position: "Rank", columns: ["Member", "Score"] },
};

export class CollectionView {
  #order = byId("elements-order", "select");
  #startField = byId("elements-start", "input");
  /** @type {AbortController | null} Null unless the page is being read. */
  #loading = null;
  /** @type {{database: Database, item: Item} | null} */
  #collection = null;
  #limit = PAGE_ELEMENTS;
  /** The position that the user has asked for. */
  #start = 0;
  /** The scan cursor of each page up to this one. */
  #cursors = ["0"];
  /** @type {Record<string, (() => void) | false>} What each button does, if it is enabled. */
  #moves = {};
  /** Whether the page that the user has asked for is not shown yet. */
  #isTurning = false;
  #isDenied = false;

  constructor() {
    for (const name of BUTTONS) {
      byId(`elements-${name}`).addEventListener("click", () => {
        const move = this.#moves[name];
        if (move) this.#turn(move);
      });
    }
    this.#order.addEventListener("change", () => this.#turn(() => (this.#start = 0)));
    this.#startField.addEventListener("change", () => {
      const start = this.#startField.valueAsNumber;
      if (start >= 0) this.#turn(() => (this.#start = Math.floor(start)));
      this.#startField.value = "";
    });
  }

  /**
   * Keeps the page if the collection is already shown, and reads it again.
   * @param {Database} database
   * @param {Item} item
   */
  show(database, item) {
    const shown = this.#collection;
    const isSame = shown?.database === database && shown.item.key === item.key;
    if (!isSame || shown.item.type !== item.type) {
      this.hide();
      const fitting = Math.floor((PAGE_BYTES * item.size) / item.memoryBytes);
      this.#limit = Math.max(1, Math.min(PAGE_ELEMENTS, fitting));
    }
    this.#collection = { database, item };
    byId("collection").hidden = false;
    this.#order.hidden = item.type !== "zset";
    this.#startField.hidden = byId("elements-last").hidden = !LAYOUTS[item.type].position;
    this.#load();
  }

  hide() {
    this.#stopLoading();
    this.#collection = null;
    [this.#start, this.#cursors, this.#isDenied] = [0, ["0"], false];
    this.#order.selectedIndex = 0;
    this.#startField.value = "";
    this.#setMoves({});
    byId("collection").hidden = true;
    for (const id of ["elements", "elements-page", "elements-error"]) render(byId(id), []);
  }

  /** @param {() => void} move */
  #turn(move) {
    move();
    this.#isTurning = true;
    this.#stopLoading();
    this.#setMoves({});
    byId("elements").scrollTop = 0;
    this.#load();
  }

  #stopLoading() {
    this.#loading?.abort();
    this.#loading = null;
  }

  /**
   * Reads the page until it matches the latest state that `show` was given. A change does not
   * cancel a request, because a busy collection on a slow network would then never be shown.
   */
  #load() {
    if (this.#isDenied || this.#loading) return;
    const { signal } = (this.#loading = new AbortController());
    const read = async () => {
      const collection = this.#collection;
      if (!collection) return;
      const { database, item } = collection;
      try {
        if (LAYOUTS[item.type].position) await this.#readRange(database, item, signal);
        else await this.#readScan(database, item, signal);
      } catch (error) {
        if (ApiError.from(error).status !== 413 || this.#limit === 1) throw error;
        this.#limit = Math.ceil(this.#limit / 2);
        return;
      }
      signal.throwIfAborted();
      this.#isTurning = false;
      setText("elements-error", "");
      if (collection === this.#collection) this.#stopLoading();
    };
    poll(signal, 0, read, ({ status, message }) => {
      setText("elements-error", `Cannot read the elements. ${message}`);
      // Each retry would count in the ACL log.
      this.#isDenied = status === 403;
      if (this.#isDenied) this.#stopLoading();
    });
  }

  /**
   * @param {Database} database
   * @param {Item} item
   * @param {AbortSignal} signal
   */
  async #readRange(database, item, signal) {
    const [limit, { size }] = [this.#limit, item];
    const start = this.#start < size ? this.#start : Math.max(0, size - limit);
    const reverse = this.#order.value === "highest";
    const cells = await database.elementRange(item, { start, limit, reverse }, signal);
    signal.throwIfAborted();
    const last = start + this.#draw(item, cells, start) - 1;
    if (this.#start === END && this.#isTurning) {
      byId("elements").scrollTop = byId("elements").scrollHeight;
    }
    const range = last < start ? "None" : `${start.toLocaleString()} to ${last.toLocaleString()}`;
    setText("elements-page", `${range} of ${size.toLocaleString()}`);
    /** @param {number} position */
    const moveTo = (position) => () => (this.#start = position);
    this.#setMoves({
      first: start > 0 && moveTo(0),
      previous: start > 0 && moveTo(Math.max(0, start - limit)),
      next: start + limit < size && moveTo(start + limit),
      last: start + limit < size && moveTo(END),
    });
  }

  /**
   * @param {Database} database
   * @param {Item} item
   * @param {AbortSignal} signal
   */
  async #readScan(database, item, signal) {
    const cursors = this.#cursors;
    let next = cursors[cursors.length - 1];
    let cells;
    do [next, cells] = await database.elementScan(item, next, this.#limit, signal);
    while (next !== "0" && !cells.length);
    signal.throwIfAborted();
    this.#draw(item, cells, 0);
    setText("elements-page", cells.length ? `Page ${cursors.length}` : "No more elements");
    /** @param {string[]} path */
    const moveTo = (path) => () => (this.#cursors = path);
    this.#setMoves({
      first: cursors.length > 1 && moveTo(["0"]),
      previous: cursors.length > 1 && moveTo(cursors.slice(0, -1)),
      next: next !== "0" && moveTo([...cursors, next]),
    });
  }

  /**
   * @param {Item} item
   * @param {Bytes[]} cells Row by row.
   * @param {number} start The position of the first row.
   * @returns {number} How many rows there are.
   */
  #draw({ type }, cells, start) {
    const { position, columns } = LAYOUTS[type];
    const rows = [];
    for (let at = 0; at < cells.length; at += columns.length) {
      const number = position ? html("th", {}, `${start + at / columns.length}`) : "";
      const row = cells.slice(at, at + columns.length);
      rows.push(html("tr", {}, number, ...row.map((it) => html("td", {}, ...showBytes(it)))));
    }
    const headings = [position ?? [], columns].flat().map((name) => html("th", {}, name));
    const head = html("thead", {}, html("tr", {}, ...headings));
    render(byId("elements"), [html("table", { class: type }, head, html("tbody", {}, ...rows))]);
    return rows.length;
  }

  /** @param {Record<string, (() => void) | false>} moves */
  #setMoves(moves) {
    this.#moves = moves;
    for (const name of BUTTONS) {
      byId(`elements-${name}`, "button").disabled = !moves[name];
    }
  }
}

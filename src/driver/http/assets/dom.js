// DOM and formatting helpers. Strings always become text nodes, never markup.

import { splitReadable } from "./api.js";

/**
 * @template {keyof HTMLElementTagNameMap} [Tag="div"]
 * @param {string} id
 * @param {Tag} [tag] The expected kind of element.
 */
export function byId(id, tag) {
  const found = document.querySelector(`${tag ?? ""}#${id}`);
  if (!found) throw new Error(`missing element: ${id}`);
  return /** @type {HTMLElementTagNameMap[Tag]} */ (found);
}

/** @param {string} namespace */
function builder(namespace) {
  /**
   * @param {string} tag
   * @param {Record<string, string | number>} attributes
   * @param {(Node | string)[]} children
   */
  return (tag, attributes, ...children) => {
    const element = document.createElementNS(namespace, tag);
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, `${value}`);
    element.append(...children);
    return element;
  };
}

export const html = builder("http://www.w3.org/1999/xhtml");
export const svg = builder("http://www.w3.org/2000/svg");

/**
 * Sets the children of `parent`. Unchanged nodes stay, so a refresh keeps focus and selection.
 * @param {Node} parent
 * @param {Node[]} children
 */
export function render(parent, children) {
  const existing = [...parent.childNodes];
  children.forEach((child, index) => {
    const old = existing[index];
    if (!old) parent.appendChild(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) render(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  existing.slice(children.length).forEach((old) => old.remove());
}

/**
 * @param {string} id
 * @param {string} text
 */
export function setText(id, text) {
  render(byId(id), text ? [new Text(text)] : []);
}

/** Each mark is an element, and too many of them would freeze the page. */
const SHOWN_RUNS = 2000;

/**
 * Shows stored data without altering its text. Line breaks get a label, and unreadable bytes are
 * written as `\xff` in a mark, which tells them from the same four characters in the text.
 * @param {import("./api.js").Bytes} bytes
 * @returns {(Node | string)[]}
 */
export function showBytes(bytes) {
  const runs = [];
  for (const [at, part] of bytes.split(/(\r?\n)/).entries()) {
    if (at % 2) runs.push({ text: part, mark: part === "\n" ? "lf" : "crlf" });
    else {
      for (const [index, text] of splitReadable(part, "\t").entries()) {
        if (text) runs.push({ text, mark: index % 2 ? "bytes" : "" });
      }
    }
    if (runs.length > SHOWN_RUNS) break;
  }
  const shown = runs.slice(0, SHOWN_RUNS);
  const nodes = shown.map(({ text, mark }) => (mark ? html("span", { class: mark }, text) : text));
  if (shown.length === runs.length) return nodes;
  return [...nodes, html("small", {}, `Shortened from ${formatBytes(bytes.length)}`)];
}

/** @param {number} bytes */
export function formatBytes(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(bytes || 1) / 10));
  const unit = ["B", "KiB", "MiB", "GiB", "TiB"][power];
  return `${Number((bytes / 1024 ** power).toFixed(1))} ${unit}`;
}

/**
 * @param {number} count
 * @param {string} noun
 */
export function formatCount(count, noun, plural = `${noun}s`) {
  return `${count.toLocaleString()} ${count === 1 ? noun : plural}`;
}

/** @param {number} seconds A whole number. */
export function formatDuration(seconds) {
  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (hours >= 24) return `${Math.floor(hours / 24)}d ${hours % 24}h`;
  if (hours) return `${hours}h ${minutes % 60}m`;
  return minutes ? `${minutes}m ${seconds % 60}s` : `${seconds}s`;
}

const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/** @param {number} value */
export const formatCompact = (value) => COMPACT.format(value);

/** @param {number} micros */
export function formatMicros(micros) {
  const ms = Number((Math.round(micros) / 1000).toPrecision(3));
  return ms < 1000 ? `${ms} ms` : `${(ms / 1000).toLocaleString("en")} s`;
}

const TIME = new Intl.DateTimeFormat(undefined, {
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
});

/** @param {number} timeMs Since the Unix epoch. */
export const formatTime = (timeMs) => TIME.format(timeMs);

// What the text in a search field means. Keys, memory and locks all use this.
//
// The text may be a pattern, a key as the dashboard writes it, or a key as the application wrote
// it, and nothing tells these apart: `a[1]` is a valid pattern and a common key. A key therefore
// matches if it fits any of these readings. Each reading has a prefix, and a search lists only the
// keys under those prefixes. There is just one unless the text contains a backslash.

import { toBytes, unescapeBytes } from "./api.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {{range: number, after?: Bytes}} Cursor A position under one of the prefixes. */

/** @type {Cursor} */
export const START = { range: 0 };

export class Search {
  #pattern;
  #literals;
  /** In order, and none starts with another, so their keys are in order and distinct. */
  #prefixes;

  /** @param {string} text */
  constructor(text) {
    this.#pattern = new Pattern(text);
    this.#literals = [...new Set([toBytes(text), unescapeBytes(text)])];
    const all = [...new Set([this.#pattern.prefix, ...this.#literals])].sort();
    this.#prefixes = all.filter((it) => !all.some((other) => other < it && it.startsWith(other)));
  }

  /** What every match starts with. */
  get prefix() {
    let [common] = this.#prefixes;
    while (!this.#prefixes.every((it) => it.startsWith(common))) common = common.slice(0, -1);
    return common;
  }

  /** Whether every listed key matches. */
  get isPrefix() {
    return this.#pattern.isPrefix;
  }

  /** The keys that the text names exactly, if a listing may take long to reach them. */
  get exactKeys() {
    return this.isPrefix ? [] : this.#literals;
  }

  /**
   * @param {Bytes} key A match.
   * @returns {Cursor}
   */
  cursorAfter(key) {
    return { range: this.#prefixes.findIndex((prefix) => key.startsWith(prefix)), after: key };
  }

  /**
   * Lists one page, and picks the matches.
   * @template {{items: {key: Bytes}[], next: Bytes | null}} Page
   * @param {Cursor} cursor
   * @param {(range: {prefix: Bytes, after?: Bytes}) => Promise<Page>} list
   * @returns {Promise<{page: Page, matches: Page["items"], next: Cursor | null}>}
   */
  async read({ range, after }, list) {
    const page = await list({ prefix: this.#prefixes[range], after });
    const matches = page.items.filter(({ key }) => this.#matches(key));
    if (page.next !== null) return { page, matches, next: { range, after: page.next } };
    return { page, matches, next: range + 1 < this.#prefixes.length ? { range: range + 1 } : null };
  }

  /** @param {Bytes} key */
  #matches(key) {
    return this.#literals.some((literal) => key.startsWith(literal)) || this.#pattern.matches(key);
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
   * @param {Bytes} key
   */
  matches(key) {
    if (!key.startsWith(this.prefix)) return false;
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

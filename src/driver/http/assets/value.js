// The editor's field for a string's value.

import { escapeBytes, toBytes, toText, unescapeBytes } from "./api.js";
import { byId, setText } from "./dom.js";

/** @typedef {import("./api.js").Bytes} Bytes */

/** The clipboard format of the value field's exact bytes, in Base64. */
const CLIPBOARD_TYPE = "application/x-raftkv-bytes";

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
export class ValueField {
  #area = byId("value", "textarea");
  #selector = byId("encoding", "select");
  #encoding = "text";
  /** @type {string[]} The encoding that the user has chosen for this key, if any. */
  #chosen = [];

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

  reset() {
    this.#chosen = [];
    this.show("");
  }

  /** @param {Bytes} bytes */
  show(bytes) {
    this.#set(bytes, ...this.#chosen);
  }

  /**
   * @param {Bytes} bytes
   * @param {string[]} preferred Encodings to try before the most readable one.
   */
  #set(bytes, ...preferred) {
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
    this.#set(bytes, wanted, this.#encoding);
    this.#chosen = [this.#encoding];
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
    this.#set(whole, ...(toText(whole) === null ? ["escaped"] : []));
    const caret = ENCODINGS[this.#encoding].write(before + bytes).length;
    this.#area.setSelectionRange(caret, caret);
    this.#area.dispatchEvent(new Event("input", { bubbles: true }));
  }
}

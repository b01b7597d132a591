// How keys and locks are described in text.

import { escapeBytes } from "./api.js";
import { formatBytes, formatCount, formatDuration } from "./dom.js";

/** @typedef {import("./api.js").Bytes} Bytes */
/** @typedef {import("./api.js").Item} Item */
/** @typedef {import("./api.js").Lock} Lock */

export const HOLDER_NOTICE =
  "The holder notices only at its next renewal, and may keep working until then.";
export const UNCHECKED_NOTICE = "The dashboard cannot check whether this key has changed.";

const LABEL_CHARS = 200;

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
export function formatSize({ type, size }) {
  if (type === "string") return formatBytes(size);
  return type === "stream" ? formatCount(size, "entry", "entries") : formatCount(size, "element");
}

/** @param {number} remainingMs */
export const formatRemaining = (remainingMs) =>
  formatDuration(Math.max(0, Math.ceil(remainingMs / 1000)));

/** @param {Item} item */
export const describeItem = (item) =>
  `${item.type} · ${formatSize(item)} · revision ${item.revision}`;

/** @param {Item} item */
export function describeLifetime({ expiresAtMs, lease }) {
  const own = expiresAtMs !== null && `expires in ${formatRemaining(expiresAtMs - Date.now())}`;
  if (!lease) return `This key ${own || "does not expire"}.`;
  const end = `which ends in ${formatRemaining(lease.remainingMs)} unless it is renewed`;
  return `This key ${own ? `${own}, or ` : ""}is deleted with lease ${lease.id}, ${end}.`;
}

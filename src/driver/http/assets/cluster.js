// Members, health and events, as the serving node sees them.

import { poll, report } from "./api.js";
import { byId, formatMicros, formatTime, html, render, setText } from "./dom.js";

/**
 * @typedef {object} Member
 * @property {string} id
 * @property {string} role
 * @property {string} client
 * @property {string | null} http
 * @property {boolean} reachable
 * @property {number | null} lag
 */

/**
 * @typedef {object} Timings A member's figures over the last seconds.
 * @property {string} id
 * @property {number | null} sync_us
 * @property {number | null} round_trip_us
 * @property {number | null} loop_percent
 */

/**
 * @typedef {object} Finding
 * @property {string} code
 * @property {string} message
 * @property {({text: string} | {command: string})[]} action_parts
 */

/**
 * The server's diagnosis, which is what `rkv-cli status` prints.
 * @typedef {object} Status
 * @property {keyof typeof VERDICT_TONES} verdict
 * @property {string} summary
 * @property {Timings[]} members
 * @property {Finding[]} problems
 * @property {Finding[]} not_checked
 * @property {Finding[]} notes
 */

/**
 * @typedef {object} Cluster
 * @property {string} id The serving node.
 * @property {string} name
 * @property {string | null} leader
 * @property {Member[]} members
 * @property {Status} status
 * @property {{time_ms: number, kind: string, message: string, cause?: string}[]} events Newest
 *   first.
 */

const POLL_MS = 250;
const VERDICT_TONES = { healthy: "good", unknown: "warn", degraded: "warn", unavailable: "bad" };
/** The notes that affect clients without changing the verdict, with their text in the header. */
const WARNINGS = new Map([
  ["script_running", "Long script"],
  ["limit_reached", "Limit reached"],
]);

/** @type {string[] | null} The HTTP addresses of the other members, once they are known. */
export let otherAddresses = null;

/** @param {AbortSignal} signal */
export function startCluster(signal) {
  poll(signal, POLL_MS, async () => showCluster(await report("cluster/info", signal)), showError);
}

/** @param {Cluster} cluster */
function showCluster({ id, name, leader, members, events, status }) {
  otherAddresses = members.flatMap((member) => (member.id === id ? [] : (member.http ?? [])));
  document.title = `raftkv · node ${id}`;
  setText("identity", `${name} · node ${id}`);
  setText("offline", "");
  setText("cluster-error", "");

  const warning = status.notes.map(({ code }) => WARNINGS.get(code)).find(Boolean);
  showStatus(status, Boolean(warning));

  const reachable = members.filter((member) => member.reachable);
  const availability = events.find((event) => event.kind === "availability");
  if (!members.some((member) => member.id === id)) showHealth("Not a member", "warn");
  else if (!reachable.some((member) => member.id === leader)) showHealth("No leader", "bad");
  else if (availability && eventTone(availability) === "bad") showHealth("Unavailable", "bad");
  else if (warning && reachable.length === members.length) showHealth(warning, "warn");
  else
    showHealth(
      `${reachable.length} of ${members.length} reachable`,
      reachable.length < members.length ? "warn" : "good",
    );

  const timings = new Map(status.members.map((member) => [member.id, member]));
  const rows = members.map((member) => memberRow(member, timings.get(member.id), member.id === id));
  render(byId("members"), rows);
  render(byId("events"), events.map(eventRow));
}

/**
 * @param {Status} status
 * @param {boolean} hasWarning
 */
function showStatus({ verdict, summary, problems, not_checked, notes }, hasWarning) {
  const tone = hasWarning && verdict === "healthy" ? "warn" : VERDICT_TONES[verdict];
  const headline = html("strong", { class: tone }, verdict);
  render(byId("status"), [
    html("p", {}, headline, ` ${summary}`),
    ...problems.map((finding) => findingRow("Problem", "bad", finding)),
    ...not_checked.map((finding) => findingRow("Not checked", "warn", finding)),
    ...notes.map((note) => findingRow("Note", WARNINGS.has(note.code) ? "warn" : "muted", note)),
  ]);
}

/**
 * @param {string} label
 * @param {string} tone
 * @param {Finding} finding
 */
function findingRow(label, tone, { message, action_parts }) {
  const advice = action_parts.map((part) =>
    "command" in part ? html("code", {}, part.command) : part.text,
  );
  return html(
    "div",
    {},
    html("p", {}, html("span", { class: `badge ${tone}` }, label), ` ${message}`),
    html("p", { class: "muted" }, ...advice),
  );
}

/** @param {import("./api.js").ApiError} error */
function showError({ status, message }) {
  const isOffline = status === 0;
  const warning = "This node is unreachable, so the data below is out of date. Retrying…";
  setText("offline", isOffline ? warning : "");
  setText("cluster-error", isOffline ? "" : message);
  // An outdated verdict must not stay on the screen.
  render(byId("status"), []);
  if (!isOffline) for (const id of ["members", "events"]) render(byId(id), []);
  showHealth(isOffline ? "Unreachable" : "", "bad");
}

/**
 * @param {string} text
 * @param {"good" | "warn" | "bad"} tone
 */
function showHealth(text, tone) {
  setText("health", text);
  byId("health").className = `badge ${tone}`;
}

/**
 * @param {Member} member
 * @param {Timings | undefined} timings
 * @param {boolean} isSelf
 */
function memberRow({ id, role, client, http, reachable, lag }, timings, isSelf) {
  const name = isSelf ? `node ${id} (this)` : `node ${id}`;
  const tone = reachable ? ({ leader: "accent", follower: "muted" }[role] ?? "warn") : "bad";
  // The last figures of an unreachable member, such as a lag of 0, would look healthy.
  /** @type {(value: number | null | undefined, format: (value: number) => string) => Node} */
  const figure = (value, format) =>
    html("td", { class: "number" }, reachable && value != null ? format(value) : "–");
  return html(
    "tr",
    {},
    html("td", {}, http && !isSelf ? html("a", { href: `//${http}/` }, name) : name),
    html("td", {}, html("span", { class: `badge ${tone}` }, reachable ? role : "unreachable")),
    html("td", { class: "optional muted" }, client),
    figure(timings?.sync_us, formatMicros),
    figure(timings?.round_trip_us, formatMicros),
    figure(timings?.loop_percent, (percent) => `${Math.round(percent)}%`),
    figure(lag, (entries) => entries.toLocaleString()),
  );
}

/** @param {Cluster["events"][number]} event */
function eventRow(event) {
  const cause = event.cause ? html("small", {}, `Cause: ${event.cause}`) : "";
  return html(
    "li",
    {},
    html("span", { class: "muted" }, formatTime(event.time_ms)),
    html("span", { class: eventTone(event) }, event.message, cause),
  );
}

/**
 * Marks delays, and the start and end of an outage. The message for an end finishes with "again".
 * @param {Cluster["events"][number]} event
 */
function eventTone({ kind, message }) {
  if (kind === "disk" || kind === "pause") return "warn";
  if (kind !== "peer" && kind !== "availability") return "";
  return message.endsWith(" again") ? "good" : "bad";
}

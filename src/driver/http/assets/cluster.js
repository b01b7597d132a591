// Members, health and events, as the serving node sees them.

import { poll, report } from "./api.js";
import { byId, formatTime, html, render, setText } from "./dom.js";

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
 * @typedef {object} Cluster
 * @property {string} id The serving node.
 * @property {string} name
 * @property {string | null} leader
 * @property {Member[]} members
 * @property {{time_ms: number, kind: string, message: string}[]} events Newest first.
 */

const POLL_MS = 250;

/** @param {AbortSignal} signal */
export function startCluster(signal) {
  poll(signal, POLL_MS, async () => showCluster(await report("cluster/info", signal)), showError);
}

/** @param {Cluster} cluster */
function showCluster({ id, name, leader, members, events }) {
  document.title = `raftkv · node ${id}`;
  setText("identity", `${name} · node ${id}`);
  setText("offline", "");
  setText("cluster-error", "");

  const reachable = members.filter((member) => member.reachable);
  const availability = events.find((event) => event.kind === "availability");
  if (!members.some((member) => member.id === id)) showHealth("Not a member", "warn");
  else if (!reachable.some((member) => member.id === leader)) showHealth("No leader", "bad");
  else if (availability && eventTone(availability) === "bad") showHealth("Unavailable", "bad");
  else
    showHealth(
      `${reachable.length} of ${members.length} reachable`,
      reachable.length < members.length ? "warn" : "good",
    );

  const rows = members.map((member) => memberRow(member, member.id === id));
  render(byId("members"), rows);
  render(byId("events"), events.map(eventRow));
}

/** @param {import("./api.js").ApiError} error */
function showError({ status, message }) {
  const isOffline = status === 0;
  const warning = "This node is unreachable, so the data below is out of date. Retrying…";
  setText("offline", isOffline ? warning : "");
  setText("cluster-error", isOffline ? "" : message);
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
 * @param {boolean} isSelf
 */
function memberRow({ id, role, client, http, reachable, lag }, isSelf) {
  const name = isSelf ? `node ${id} (this)` : `node ${id}`;
  const tone = reachable ? ({ leader: "accent", follower: "muted" }[role] ?? "warn") : "bad";
  return html(
    "tr",
    {},
    html("td", {}, http && !isSelf ? html("a", { href: `//${http}/` }, name) : name),
    html("td", {}, html("span", { class: `badge ${tone}` }, reachable ? role : "unreachable")),
    html("td", { class: "optional muted" }, client),
    // In an idle cluster the lag of an unreachable member stays 0, which would look healthy.
    html("td", { class: "number" }, (reachable ? lag?.toLocaleString() : null) ?? "–"),
  );
}

/** @param {Cluster["events"][number]} event */
function eventRow(event) {
  return html(
    "li",
    {},
    html("span", { class: "muted" }, formatTime(event.time_ms)),
    html("span", { class: eventTone(event) }, event.message),
  );
}

/**
 * Marks the start and the end of an outage. The message for an end finishes with "again".
 * @param {Cluster["events"][number]} event
 */
function eventTone({ kind, message }) {
  if (kind !== "peer" && kind !== "availability") return "";
  return message.endsWith(" again") ? "good" : "bad";
}

// The slow log, the busiest clients and the costliest scripts of the serving node.
//
// Each table comes from an ordinary command, which needs the viewer's permission and may wait
// during a pause. A browser opens only six connections to a host, so the tables send one request
// at a time and leave the other connections to the rest of the page.
//
// The node reports running totals for clients and scripts, which say nothing about the load now.
// Those tables rank by the growth between two recent readings. They are empty until they have two,
// as after the page has loaded or its tab was hidden.

import { ApiError, commandCount, poll, sleep, slowLog, textLines } from "./api.js";
import { label } from "./describe.js";
import {
  byId,
  formatBytes,
  formatCompact,
  formatMicros,
  formatTime,
  html,
  render,
  setText,
} from "./dom.js";

/**
 * @typedef {object} Table
 * @property {string} id
 * @property {string} permission
 * @property {string} emptyNote
 * @property {(signal: AbortSignal) => Promise<Node[] | null>} readRows Null asks for a second
 *   reading.
 */

/** `CLIENT LIST` occupies the node's event loop in proportion to the number of clients. */
const POLL_MS = 10_000;
const SECOND_READING_MS = 1500;
/** A reading that is older than this is not used for rates. */
const STALE_MS = 3 * POLL_MS;
const OVERDUE_MS = 3000;
const TOP_ROWS = 10;

/** @type {(classes: string, ...children: (Node | string)[]) => Node} */
const cell = (classes, ...children) => html("td", { class: classes }, ...children);

/**
 * @param {string[]} pairs Each is `name=value`, where the value may contain `=`.
 * @returns {Record<string, string>}
 */
const parseFields = (pairs) => Object.fromEntries(pairs.map((pair) => pair.split(/=(.*)/s)));

/** The time between the readings of one table. */
class Interval {
  #endMs = -Infinity;

  /**
   * @template T
   * @param {() => Promise<T>} read
   * @returns {Promise<[T, number | null]>} The result, and the seconds since the previous one. They
   *   are null if there is no recent one.
   */
  async measure(read) {
    const previousMs = this.#endMs;
    const isRecent = performance.now() - previousMs <= STALE_MS;
    const result = await read();
    this.#endMs = performance.now();
    return [result, isRecent ? Math.max(1, this.#endMs - previousMs) / 1000 : null];
  }
}

/** @param {AbortSignal} signal */
async function slowLogRows(signal) {
  return (await slowLog(signal)).map(([, seconds, micros, command, address, name]) =>
    html(
      "tr",
      {},
      cell("time muted", formatTime(1000 * seconds)),
      cell("number", formatMicros(micros)),
      cell("code", label(command.map((argument) => argument || '""').join(" "))),
      cell("optional muted", `${name} ${address}`),
    ),
  );
}

/**
 * Ranks clients by their command rate since the previous listing.
 *
 * A listing omits the connections that have closed. They share one row, with the commands that the
 * node has counted and no listed client accounts for. The node's count is taken over a period
 * inside that of the listings, so a busy open connection never adds to that row.
 */
function clientReader() {
  /** @type {Map<string, Record<string, string>>} */
  let previous = new Map();
  /** The node's count just after the previous listing. NaN if it is unknown. */
  let counted = NaN;
  let mayCount = true;
  const interval = new Interval();
  /** @param {AbortSignal} signal */
  const count = async (signal) => {
    const result = mayCount ? await commandCount(signal).catch(ApiError.from) : NaN;
    // Each retry would count in the ACL log.
    if (result instanceof ApiError) mayCount = result.status !== 403;
    return result instanceof ApiError ? NaN : result;
  };
  /** @param {Record<string, string>} client An ID alone may recur after a restart. */
  const identity = ({ id, addr }) => `${id} ${addr}`;
  /**
   * @param {Record<string, string>} client
   * @param {number} seconds
   */
  const withRates = (client, seconds) => {
    const before = previous.get(identity(client));
    /** @param {string} field */
    const growth = (field) => Number(client[field]) - Number(before?.[field] ?? 0);
    const bytes = (growth("tot-net-in") + growth("tot-net-out")) / seconds;
    return { client, sent: growth("tot-cmds"), commands: growth("tot-cmds") / seconds, bytes };
  };
  return async (/** @type {AbortSignal} */ signal) => {
    const before = await count(signal);
    const [lines, seconds] = await interval.measure(() => textLines("clients", signal));
    const clients = lines.map((line) => parseFields(line.split(" ")));
    const ranked = seconds === null ? [] : clients.map((client) => withRates(client, seconds));
    ranked.sort((a, b) => b.commands - a.commands || b.bytes - a.bytes);
    previous = new Map(clients.map((client) => [identity(client), client]));
    // The node has counted a blocked command, but its client's total does not include it yet.
    const blocked = clients.filter(({ flags }) => flags.includes("b")).length;
    const listed = ranked.reduce((sum, { sent }) => sum + sent, blocked);
    const unlisted = before - counted - listed;
    counted = await count(signal);
    if (seconds === null) return null;
    const closedRate = unlisted / seconds;
    const rows = ranked.slice(0, TOP_ROWS).map(clientRow);
    const rank = ranked.filter(({ commands }) => commands >= closedRate).length;
    if (closedRate > 0) rows.splice(rank, 0, closedRow(closedRate));
    return rows;
  };
}

/** @param {{client: Record<string, string>, commands: number, bytes: number}} rates Per second. */
function clientRow({ client, commands, bytes }) {
  const details = html("small", {}, `id ${client.id} · ${client.user} · ${client.cmd}`);
  return html(
    "tr",
    {},
    cell("code", `${client.name} ${client.addr}`, details),
    cell("number", `${formatCompact(commands)}/s`),
    cell("number", `${formatBytes(Math.round(bytes))}/s`),
    cell("number optional", formatBytes(Number(client["tot-mem"]))),
  );
}

/** @param {number} commands Per second. */
function closedRow(commands) {
  return html(
    "tr",
    {},
    cell("code", "Closed connections", html("small", {}, "together, since the previous refresh")),
    cell("number", `${formatCompact(commands)}/s`),
    cell("number", "–"),
    cell("number optional", "–"),
  );
}

/**
 * @typedef {object} Script The totals of a script or function, or their growth.
 * @property {string} name
 * @property {number} calls
 * @property {number} micros
 */

/** Ranks scripts by the time that they have used since the previous listing. */
function scriptReader() {
  /** @type {Map<string, Script>} */
  let previous = new Map();
  const interval = new Interval();
  /** @param {Script} total */
  const growth = (total) => {
    const { name, calls, micros } = total;
    const before = previous.get(name);
    // A total starts again after a restart, and when the node has forgotten the script.
    if (!before || calls < before.calls || micros < before.micros) return total;
    return { name, calls: calls - before.calls, micros: micros - before.micros };
  };
  return async (/** @type {AbortSignal} */ signal) => {
    const [lines, seconds] = await interval.measure(() => textLines("scripts", signal));
    const totals = lines.flatMap((line) => {
      const match = line.match(/^scriptstat_(.+):(.+)$/);
      if (!match) return [];
      const { calls, usec } = parseFields(match[2].split(","));
      return { name: match[1], calls: Number(calls), micros: Number(usec) };
    });
    const ranked = totals.sort((a, b) => b.micros - a.micros).map(growth);
    ranked.sort((a, b) => b.micros - a.micros || b.calls - a.calls);
    previous = new Map(totals.map((total) => [total.name, total]));
    if (seconds === null) return null;
    return ranked.slice(0, TOP_ROWS).map((script) => scriptRow(script, seconds));
  };
}

/**
 * @param {Script} growth
 * @param {number} seconds
 */
function scriptRow({ name, calls, micros }, seconds) {
  return html(
    "tr",
    {},
    cell("code", name),
    cell("number", `${formatCompact(calls / seconds)}/s`),
    cell("number", `${formatMicros(micros / seconds)}/s`),
    cell("number optional", calls ? formatMicros(micros / calls) : "–"),
  );
}

/** @type {(table: Table, rows: Node[], note: string) => void} */
function show({ id }, rows, note) {
  render(byId(id), rows);
  setText(`${id}-note`, note);
}

/** @param {AbortSignal} signal */
export function startLoad(signal) {
  /** @type {Set<Table>} The tables that have not been denied. */
  const tables = new Set([
    {
      id: "slowlog",
      permission: "+slowlog|get and access to all keys",
      emptyNote: "The slow log is empty.",
      readRows: slowLogRows,
    },
    {
      id: "clients",
      permission: "+client|list",
      emptyNote: "No client is connected.",
      readRows: clientReader(),
    },
    {
      id: "scripts",
      permission: "+info",
      emptyNote: "This node has recorded no script. Scripts that may write run on the leader.",
      readRows: scriptReader(),
    },
  ]);
  /** @param {Table[]} waiting */
  const showOverdue = (waiting) => {
    for (const { id } of waiting) setText(`${id}-note`, "Waiting for this node to respond…");
  };
  /**
   * @param {Table[]} due
   * @returns {Promise<Table[]>} Those that need a second reading.
   */
  const read = async (due) => {
    const unfinished = [];
    for (const [index, table] of due.entries()) {
      const timer = setTimeout(showOverdue, OVERDUE_MS, due.slice(index));
      const result = await table.readRows(signal).catch(ApiError.from);
      clearTimeout(timer);
      if (signal.aborted) return [];
      if (result === null) {
        unfinished.push(table);
        show(table, [], "Measuring…");
      } else if (Array.isArray(result)) {
        show(table, result, result.length ? "" : table.emptyNote);
      } else if (result.status === 403) {
        // Each retry would count in the ACL log.
        tables.delete(table);
        show(table, [], `To see this, log in as a user with ${table.permission}.`);
      } else {
        setText(`${table.id}-note`, `This table is out of date. ${result.message}`);
      }
    }
    return unfinished;
  };
  const refresh = async () => {
    const unfinished = await read([...tables]);
    if (!unfinished.length) return;
    await sleep(SECOND_READING_MS);
    await read(unfinished);
  };
  const clear = () => tables.forEach((table) => show(table, [], "Loading…"));
  signal.addEventListener("abort", clear);
  clear();
  poll(signal, POLL_MS, refresh, () => {});
}

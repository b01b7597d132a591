// The summary from `/stats`, and the charts of the history that the node keeps.

import { poll, report } from "./api.js";
import {
  byId,
  formatBytes,
  formatCompact,
  formatCount,
  formatDuration,
  formatMicros,
  formatTime,
  html,
  render,
  setText,
  svg,
} from "./dom.js";

/** @typedef {{time_ms: number, elections: number} & Record<string, number | null>} Point */
/** @typedef {{interval_ms: number, now_ms: number, points: Point[]}} History Oldest point first. */

/**
 * @typedef {object} Chart
 * @property {Record<string, (point: Point) => number | null>} series By name. Null leaves a gap.
 * @property {(value: number) => string} format
 * @property {(max: number) => number} [axisLimit] The top of the axis, given the largest value.
 */

const STATS_POLL_MS = 1000;
const HISTORY_POLL_MS = 5000;
const MINUTE_MS = 60_000;
const MAX_MINUTES = 60;
/** Points that are more intervals apart than this are not joined. */
const GAP_INTERVALS = 2;
const PLOT = { left: 62, top: 14, bottom: 120 };
const TONES = ["accent", "warn"];

/** @type {Record<string, Chart>} By element ID. */
const CHARTS = {
  throughput: {
    series: {
      commands: (point) => point.commands_per_second,
      commits: (point) => point.commits_per_second,
    },
    format: (rate) => `${formatCompact(rate)}/s`,
  },
  latency: {
    series: { p50: (point) => point.p50_us, p99: (point) => point.p99_us },
    format: formatMicros,
    axisLimit: (max) => roundUp(max || 1000),
  },
  delays: {
    series: { sync: (point) => point.sync_us, "round trip": (point) => point.round_trip_us },
    format: formatMicros,
    axisLimit: (max) => roundUp(max || 1000),
  },
  "loop-load": {
    series: { busy: (point) => point.loop_percent },
    format: (percent) => `${Math.round(percent)}%`,
    axisLimit: () => 100,
  },
  "data-size": {
    series: {
      data: (point) => point.memory_used_bytes,
      limit: (point) => point.memory_limit_bytes || null,
    },
    format: formatBytes,
    axisLimit: (max) => 2 ** Math.ceil(Math.log2(Math.max(max, 1024))),
  },
  connections: {
    series: { clients: (point) => point.clients },
    format: formatCompact,
    axisLimit: (max) => 2 * Math.ceil(roundUp(max / 2)),
  },
};

/** @param {number} value Rounded up to one significant digit. 0 becomes 1. */
function roundUp(value) {
  const step = 10 ** Math.floor(Math.log10(value || 1));
  return Math.ceil((value || 1) / step) * step;
}

/**
 * @param {HTMLElement} root
 * @param {Chart} chart
 * @param {History} history
 * @param {number} minutes The length of the time axis.
 */
function drawChart(root, { series, format, axisLimit = roundUp }, history, minutes) {
  const { points } = history;
  const { left, top, bottom } = PLOT;
  const right = root.clientWidth - 2;
  const lines = Object.entries(series).map(([name, read]) => ({ name, values: points.map(read) }));
  const limit = axisLimit(Math.max(0, ...lines.flatMap(({ values }) => values.map(Number))));
  /** @param {number} timeMs */
  const x = (timeMs) => right - ((history.now_ms - timeMs) / MINUTE_MS / minutes) * (right - left);
  /** @param {number} value */
  const y = (value) => bottom - (value / limit) * (bottom - top);

  const plot = svg(
    "svg",
    { class: "chart", "aria-hidden": "true" },
    svg("text", { x: left, y: bottom + 16 }, `${minutes} min ago`),
    svg("text", { x: right, y: bottom + 16, "text-anchor": "end" }, "now"),
  );
  for (const tick of [0, limit / 2, limit]) {
    plot.append(
      svg("line", { x1: left, x2: right, y1: y(tick), y2: y(tick) }),
      svg("text", { x: left - 8, y: y(tick) + 4, "text-anchor": "end" }, format(tick)),
    );
  }
  for (const { time_ms, elections } of points.filter((point) => point.elections)) {
    const title = `${formatCount(elections, "election")} at about ${formatTime(time_ms)}`;
    const mark = { class: "election", x1: x(time_ms), x2: x(time_ms), y1: top - 8, y2: bottom };
    plot.append(svg("line", mark, svg("title", {}, title)));
  }

  const gapMs = GAP_INTERVALS * history.interval_ms;
  const legend = lines.map(({ name, values }, line) => {
    const steps = values.map((value, index) => {
      if (value === null) return "";
      const timeMs = points[index].time_ms;
      const isJoined = values[index - 1] != null && timeMs - points[index - 1].time_ms <= gapMs;
      // `h0` makes an isolated point visible.
      return `${isJoined ? "L" : "M"}${x(timeMs).toFixed(1)} ${y(value).toFixed(1)}h0`;
    });
    plot.append(svg("path", { class: TONES[line], d: steps.join("") }));
    const latest = values.at(-1);
    return html(
      "span",
      { class: TONES[line] },
      `● ${name} ${latest == null ? "–" : format(latest)}`,
    );
  });
  render(root, [html("div", { class: "bar" }, ...legend), plot]);
}

/** @param {History} history */
function showHistory(history) {
  /** @param {Point} point */
  const ageMinutes = (point) => (history.now_ms - point.time_ms) / MINUTE_MS;
  const points = history.points.filter((point) => ageMinutes(point) <= MAX_MINUTES);
  // The axis grows with the history, so a young node's points use the width of the chart.
  const minutes = Math.ceil(Math.max(1, ...points.map(ageMinutes)));
  const elections = points.reduce((sum, point) => sum + point.elections, 0);
  setText("elections", elections ? `┆ ${formatCount(elections, "election")}` : "");
  setText("history-note", points.length ? "" : "This node has not recorded its first point yet.");
  byId("charts").hidden = false;
  for (const [id, chart] of Object.entries(CHARTS)) {
    drawChart(byId(id), chart, { ...history, points }, minutes);
  }
}

/** @param {AbortSignal} signal */
function startHistory(signal) {
  const denied = new AbortController();
  /** @type {History | null} */
  let history = null;
  const draw = () => history && showHistory(history);
  const refresh = async () => {
    history = await report("history", signal);
    draw();
  };
  window.addEventListener("resize", draw, { signal });
  poll(AbortSignal.any([signal, denied.signal]), HISTORY_POLL_MS, refresh, (error) => {
    setText("history-note", `The history cannot be updated. ${error.message}`);
    if (error.status !== 403) return;
    // Each retry would count in the ACL log.
    denied.abort();
    history = null;
    byId("charts").hidden = true;
    setText("elections", "");
  });
}

/** @param {Record<string, any>} stats */
function showSummary(stats) {
  const backupAge = stats.backup_age_seconds;
  // The key space of etcd's API is at revision 1 until its first write.
  const etcd = stats.etcd_revision > 1 && {
    "etcd keys": stats.etcd_keys.toLocaleString(),
    "etcd data": formatBytes(stats.etcd_bytes),
    "etcd revision": `${stats.etcd_revision}`,
  };
  const tiles = Object.entries({
    Keys: stats.keys.toLocaleString(),
    Data: formatBytes(stats.memory_used_bytes),
    "Memory limit": stats.memory_limit_bytes ? formatBytes(stats.memory_limit_bytes) : "none",
    "Free disk": formatBytes(stats.disk_free_bytes),
    "Backup age": backupAge === undefined ? "no report" : formatDuration(Math.floor(backupAge)),
    Clients: stats.clients.toLocaleString(),
    Uptime: formatDuration(stats.uptime_seconds),
    Version: Object.keys(stats.build_info)[0],
    ...etcd,
  }).map(([name, value]) =>
    html("div", { "data-name": name }, html("dt", {}, name), html("dd", {}, value)),
  );
  render(byId("summary"), tiles);
}

/** @param {AbortSignal} signal */
export function startCharts(signal) {
  const refresh = async () => {
    showSummary(await report("stats", signal));
    setText("stats-error", "");
  };
  poll(signal, STATS_POLL_MS, refresh, ({ status, message }) => {
    // The cluster panel reports an unreachable node.
    setText("stats-error", status === 0 ? "" : `Metrics are unavailable. ${message}`);
    if (status !== 0) render(byId("summary"), []);
  });
  startHistory(signal);
}

// The summary and the charts. Rates and quantiles are differences between two `/stats` reports.

import { poll, report } from "./api.js";
import { byId, formatBytes, formatDuration, html, render, setText, svg } from "./dom.js";

/** @typedef {[boundSeconds: number, cumulativeCount: number][]} Buckets */
/** @typedef {{count: number, buckets: Buckets}} Histogram */
/** @typedef {Histogram & {timeMs: number, uptime: number, commitIndex: bigint}} Sample */
/** @typedef {{timeMs: number, values: (number | null)[]}} Point */

const POLL_MS = 1000;
const WINDOW_MS = 60_000;
/** Samples further apart than this are not joined. */
const GAP_MS = 3 * POLL_MS;
const PLOT = { left: 56, top: 14, bottom: 120 };
const TONES = ["accent", "warn"];
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

class Chart {
  /** @type {Point[]} */
  #points = [];
  #root;
  #names;
  #format;

  /**
   * @param {string} id
   * @param {string[]} names One per series.
   * @param {(value: number) => string} format
   */
  constructor(id, names, format) {
    this.#root = byId(id);
    this.#names = names;
    this.#format = format;
    window.addEventListener("resize", () => this.#draw());
  }

  /** @param {Point["values"]} values One per series; a missing value leaves a gap. */
  add(values) {
    const timeMs = performance.now();
    this.#points = this.#points.filter((point) => timeMs - point.timeMs <= WINDOW_MS);
    this.#points.push({ timeMs, values });
    this.#draw();
  }

  #draw() {
    const latest = this.#points.at(-1);
    if (!latest) return;
    const { left, top, bottom } = PLOT;
    const right = this.#root.clientWidth - 2;
    const limit = axisLimit(this.#points.flatMap((point) => point.values));
    /** @param {number} timeMs */
    const x = (timeMs) => right - ((latest.timeMs - timeMs) / WINDOW_MS) * (right - left);
    /** @param {number} value */
    const y = (value) => bottom - (value / limit) * (bottom - top);

    const plot = svg(
      "svg",
      { class: "chart", "aria-hidden": "true" },
      svg("text", { x: left, y: bottom + 16 }, `${WINDOW_MS / 1000} s ago`),
      svg("text", { x: right, y: bottom + 16, "text-anchor": "end" }, "now"),
    );
    for (const tick of [0, limit / 2, limit]) {
      plot.append(
        svg("line", { x1: left, x2: right, y1: y(tick), y2: y(tick) }),
        svg("text", { x: left - 8, y: y(tick) + 4, "text-anchor": "end" }, this.#format(tick)),
      );
    }

    const legend = this.#names.map((name, series) => {
      const steps = this.#points.map(({ timeMs, values }, index) => {
        const value = values[series];
        const command = this.#points[index - 1]?.values[series] == null ? "M" : "L";
        // `h0` makes an isolated point visible.
        return value == null ? "" : `${command}${x(timeMs)} ${y(value)}h0`;
      });
      plot.append(svg("path", { class: TONES[series], d: steps.join("") }));
      const value = latest.values[series];
      const text = `● ${name} ${value == null ? "–" : this.#format(value)}`;
      return html("span", { class: TONES[series] }, text);
    });
    render(this.#root, [html("div", { class: "bar" }, ...legend), plot]);
  }
}

/** @param {Point["values"]} values */
function axisLimit(values) {
  const max = Math.max(0, ...values.map((value) => value ?? 0)) || 1;
  const step = 10 ** Math.floor(Math.log10(max));
  return Math.ceil(max / step) * step;
}

/**
 * Interpolates within a bucket, like Prometheus's `histogram_quantile`.
 * @param {Histogram} histogram
 * @param {number} fraction
 */
function quantileMs({ count, buckets }, fraction) {
  if (count === 0) return null;
  const rank = count * fraction;
  let [lower, below] = [0, 0];
  for (const [upper, total] of buckets) {
    if (total >= rank) return 1000 * (lower + ((upper - lower) * (rank - below)) / (total - below));
    [lower, below] = [upper, total];
  }
  return 1000 * lower;
}

/**
 * @param {Histogram} first
 * @param {Histogram} second May have no buckets.
 * @param {1 | -1} sign Whether to add or subtract `second`.
 * @returns {Histogram}
 */
function combine(first, second, sign) {
  return {
    count: first.count + sign * second.count,
    buckets: first.buckets.map(([bound, count], index) => [
      bound,
      count + sign * (second.buckets[index]?.[1] ?? 0),
    ]),
  };
}

/** @type {(stats: Record<string, any>) => Sample} */
function toSample(stats) {
  const histograms = Object.values(stats.command_duration_seconds);
  return {
    ...histograms.reduce((sum, next) => combine(next, sum, 1), { count: 0, buckets: [] }),
    timeMs: performance.now(),
    uptime: stats.uptime_seconds,
    commitIndex: BigInt(stats.commit_index),
  };
}

const throughput = new Chart(
  "throughput",
  ["commands", "committed entries"],
  (rate) => `${COMPACT.format(rate)}/s`,
);
const latency = new Chart("latency", ["p50", "p99"], (ms) =>
  ms < 1000 ? `${COMPACT.format(ms)} ms` : `${COMPACT.format(ms / 1000)} s`,
);

/**
 * @param {Sample | null} before
 * @param {Sample} now
 */
function plotInterval(before, now) {
  // Counters start over after a restart or CONFIG RESETSTAT.
  const wasReset = before && (now.uptime < before.uptime || now.count < before.count);
  if (!before || wasReset || now.timeMs - before.timeMs > GAP_MS) {
    plotGap();
    return;
  }
  const seconds = (now.timeMs - before.timeMs) / 1000;
  const commands = combine(now, before, -1);
  const commits = Number(now.commitIndex - before.commitIndex);
  throughput.add([commands.count / seconds, commits / seconds]);
  latency.add([quantileMs(commands, 0.5), quantileMs(commands, 0.99)]);
}

function plotGap() {
  throughput.add([]);
  latency.add([]);
}

/** @param {Record<string, any>} stats */
function showSummary(stats) {
  const tiles = Object.entries({
    Keys: stats.keys.toLocaleString(),
    Data: formatBytes(stats.memory_used_bytes),
    "Free disk": formatBytes(stats.disk_free_bytes),
    Clients: stats.clients.toLocaleString(),
    Uptime: formatDuration(stats.uptime_seconds),
    Version: Object.keys(stats.build_info)[0],
  }).map(([name, value]) => html("div", {}, html("dt", {}, name), html("dd", {}, value)));
  render(byId("summary"), tiles);
}

/** @param {AbortSignal} signal */
export function startCharts(signal) {
  /** @type {Sample | null} */
  let previous = null;
  const refresh = async () => {
    const stats = await report("stats", signal);
    const sample = toSample(stats);
    setText("stats-error", "");
    showSummary(stats);
    plotInterval(previous, sample);
    previous = sample;
  };
  poll(signal, POLL_MS, refresh, ({ status, message }) => {
    // The cluster panel reports an unreachable node.
    setText("stats-error", status === 0 ? "" : `Metrics are unavailable. ${message}`);
    if (status !== 0) render(byId("summary"), []);
    previous = null;
    plotGap();
  });
}

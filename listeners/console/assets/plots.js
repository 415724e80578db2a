// Line plots of the cluster's throughput and latency. Each series has its own dash pattern.

import { h, show, svg } from "./dom.js";
import { duration, rate, time } from "./format.js";

/** @import { Sample, State } from "./types.js" */

/** @typedef {[field: keyof Sample, label: string][]} Series */
/**
 * @typedef {object} Axis
 * @property {number[]} ticks
 * @property {(value: number) => number} height From 0 at the bottom to 1 at the top.
 */

const [WIDTH, HEIGHT, LEFT, TOP, BOTTOM] = [400, 116, 46, 7, 18];
const SPAN_MS_MIN = 30_000;

/** @type {Series} */
const RATES = [["reads", "reads"], ["writes", "writes"], ["failed", "failed"]];
/** @type {Series} */
const LATENCIES = [
  ["read_p50", "read p50"],
  ["read_p99", "read p99"],
  ["write_p50", "write p50"],
  ["write_p99", "write p99"],
];

/** @param {State} state */
export function showPlots(state) {
  const measured = state.nodes.filter((node) => node.rates).length;
  const nodes = `${measured} of ${state.nodes.length} nodes`;
  // Without a measured node, the newest sample is of an earlier collection.
  const current = measured > 0 ? state.samples.at(-1) : undefined;
  show(
    "plots",
    h("h2", "", "Throughput ", h("small", "", `requests per second on ${nodes}`)),
    plot(state, current, RATES, linearAxis, rate),
    h("h2", "", "Latency ", h("small", "", "measured on the nodes, log scale")),
    plot(state, current, LATENCIES, logAxis, duration),
  );
}

/**
 * @param {number[]} values
 * @returns {Axis}
 */
function linearAxis(values) {
  const highest = Math.max(10, ...values);
  const power = 10 ** Math.floor(Math.log10(highest));
  const top = power * ([1, 2, 3, 4, 6, 8].find((step) => step * power >= highest) ?? 10);
  return { ticks: [0, top / 2, top], height: (value) => value / top };
}

/**
 * @param {number[]} values In milliseconds.
 * @returns {Axis}
 */
function logAxis(values) {
  const low = Math.floor(Math.log10(Math.min(0.1, ...values)));
  const high = Math.ceil(Math.log10(Math.max(10, ...values)));
  return {
    ticks: Array.from({ length: high - low + 1 }, (_, at) => 10 ** (low + at)),
    height: (value) => (Math.log10(value) - low) / (high - low),
  };
}

/**
 * @param {State} state
 * @param {Sample | undefined} current
 * @param {Series} series
 * @param {(values: number[]) => Axis} axisFor
 * @param {(value: number | null) => string} format
 */
function plot({ samples, collected_at_ms: end }, current, series, axisFor, format) {
  const valuesOf = (/** @type {keyof Sample} */ field) => samples.flatMap((it) => it[field] ?? []);
  const axis = axisFor(series.flatMap(([field]) => valuesOf(field)));
  const span = Math.max(end - (samples[0]?.since_ms ?? end), SPAN_MS_MIN);
  const x = (/** @type {number} */ ms) => WIDTH - ((end - ms) / span) * (WIDTH - LEFT);
  const y = (/** @type {number} */ it) => TOP + (1 - axis.height(it)) * (HEIGHT - TOP - BOTTOM);

  const grid = axis.ticks.flatMap((tick) => [
    svg("line", { class: "grid", x1: LEFT, x2: WIDTH, y1: y(tick), y2: y(tick) }),
    svg("text", { x: LEFT - 6, y: y(tick) + 3.5, "text-anchor": "end" }, format(tick)),
  ]);
  const lines = series.map(([field]) => {
    let previous = -Infinity;
    const steps = samples.map(({ since_ms: since, at_ms: at, [field]: value }) => {
      const isJoined = since <= previous;
      previous = value === null ? -Infinity : at;
      if (value === null) return "";
      const [from, to] = [since, at].map((ms) => `${x(ms).toFixed(1)} ${y(value).toFixed(1)}`);
      return isJoined ? `L${to}` : `M${from}L${to}`;
    });
    return svg("path", { class: `series ${field}`, d: steps.join("") });
  });
  const times = [
    svg("text", { x: LEFT, y: HEIGHT - 3 }, time(end - span)),
    svg("text", { x: WIDTH, y: HEIGHT - 3, "text-anchor": "end" }, time(end)),
  ];

  // The legend has the same values as text, so the drawing is hidden from screen readers.
  const legend = series.map(([field, label]) => {
    const values = valuesOf(field);
    const peak = h("span", "peak", format(values.length > 0 ? Math.max(...values) : null));
    const line = svg("path", { class: `series ${field}`, d: "M1 4H19" });
    return h(
      "li",
      field,
      h("p", "note", svg("svg", { width: 20, height: 8, "aria-hidden": "true" }, line), label),
      h("strong", "", format(current?.[field] ?? null)),
      h("p", "note", "peak ", peak),
    );
  });
  const frame = { class: "plot", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, "aria-hidden": "true" };
  return [svg("svg", frame, grid, lines, times), h("ul", "legend", legend)];
}

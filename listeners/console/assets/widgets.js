// The parts that several panels share: states with their symbols, tables, choices and paging.

import { h } from "./dom.js";
import { count, time } from "./format.js";

/** @typedef {"ok" | "busy" | "unknown" | "warn" | "bad"} Tone */

/** Each tone has a symbol, so that no state is shown by color alone. */
export const SYMBOLS = { ok: "✓", busy: "↻", unknown: "?", warn: "!", bad: "✕" };

/** @type {Tone[]} Most urgent first. */
const URGENCY = ["bad", "warn", "unknown", "busy", "ok"];

/** @type {Record<Exclude<Tone, "warn">, string[]>} Any other state is a warning. */
const STATES = {
  ok: ["ok", "healthy", "up", "leader", "follower", "done"],
  busy: ["reconfiguring", "draining", "drained", "learner", "running"],
  unknown: ["unknown"],
  bad: ["blocked", "down", "unreachable", "full", "rolled-back"],
};

/**
 * @param {string} state The state of a chain, node, master, disk or rollout.
 * @returns {Tone}
 */
export function toneOf(state) {
  return URGENCY.find((tone) => tone !== "warn" && STATES[tone].includes(state)) ?? "warn";
}

/**
 * Returns a sorted copy: the most urgent first, and otherwise in the given order.
 * @template T
 * @param {T[]} items
 * @param {(item: T) => Tone} tone
 */
export function problemsFirst(items, tone) {
  const tones = items.map(tone);
  return URGENCY.flatMap((urgency) => items.filter((_, at) => tones[at] === urgency));
}

/** @param {Tone} tone */
export function symbol(tone) {
  return h("span", { class: `symbol ${tone}`, "aria-hidden": "true" }, SYMBOLS[tone]);
}

/** @param {string} state */
export function badge(state, tone = toneOf(state)) {
  return h("span", `badge ${tone}`, symbol(tone), state);
}

/**
 * Returns a key or a prefix: whole, with its spaces, and in the order of its bytes.
 * @param {string} text
 */
export function key(text) {
  return h("bdo", { class: "key", dir: "ltr" }, text);
}

/**
 * Returns the line that says whether a process may stop now, if a leader has decided that.
 * @param {import("./types.js").Stop | null} stop
 */
export function stopNote(stop) {
  if (stop === null) return null;
  const text = `may stop: ${stop.verdict}${stop.permit_left_ms ? ", has a permit" : ""}`;
  return h("p", "note stop", text, stop.why && ` (${stop.why})`);
}

/**
 * @param {string[]} headers A leading `#` marks a column of numbers.
 * @param {Element[]} rows
 */
export function table(headers, rows) {
  const cells = headers.map((text) =>
    h("th", { scope: "col", class: text[0] === "#" ? "number" : null }, text.replace("#", "")),
  );
  for (const row of rows) {
    cells.forEach((cell, at) => row.children[at]?.setAttribute("data-label", cell.textContent));
  }
  return h("table", "", h("thead", "", h("tr", "", cells)), h("tbody", "", rows));
}

/** @type {Map<string, string>} The order or the content that the user has chosen for each list. */
export const choices = new Map();

/**
 * Returns a button that sets the choice of a list.
 * @param {string} list
 * @param {string} value
 * @param {string} label
 * @param {import("./dom.js").Attributes} attributes
 */
export function choice(list, value, label, attributes) {
  const data = { "data-list": list, "data-choice": value };
  return h("button", { type: "button", ...data, ...attributes }, label);
}

/** @type {Map<string, number>} The page that each list shows, from 0. */
export const pages = new Map();

/**
 * Returns the items of a list's current page, and the buttons that turn it.
 * @template T
 * @param {string} list
 * @param {T[]} all
 * @param {number} size
 * @param {string} order
 */
export function paged(list, all, size, order = "problems first") {
  const last = Math.max(Math.ceil(all.length / size) - 1, 0);
  const page = Math.min(pages.get(list) ?? 0, last);
  const items = all.slice(page * size, (page + 1) * size);
  /** @type {(label: string, to: number) => Element} */
  const button = (label, to) => {
    // A button with the attribute `disabled` would lose the focus.
    const isDisabled = to < 0 || to > last;
    const attributes = {
      id: `${list}-${label.toLowerCase()}`,
      type: "button",
      "aria-disabled": String(isDisabled),
      "data-list": list,
      "data-page": isDisabled ? page : to,
    };
    return h("button", attributes, label);
  };
  const range = `${count(page * size + 1)}–${count(page * size + items.length)}`;
  const pager = h(
    "nav",
    { class: "pager", "aria-label": `Pages of ${list}`, hidden: last === 0 ? "" : null },
    h("span", "", `${range} of ${count(all.length)}, ${order}`),
    button("Previous", page - 1),
    button("Next", page + 1),
  );
  return { items, pager };
}

/**
 * Returns a note if the events and the rollout, which only the leader has, are not current.
 * @param {import("./types.js").State} state
 */
export function staleNote({ details_failure: why, details_as_of_ms: asOf }) {
  const since = asOf === null ? "Unavailable" : `Stale since ${time(asOf)}`;
  return why !== null && h("p", "stale", symbol("warn"), `${since}: ${why}`);
}

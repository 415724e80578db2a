// The data plane: an overview of all shards, and one page of chains from head to tail.

import { h, show } from "./dom.js";
import { filterChains } from "./filter.js";
import { UNKNOWN, bytes, count, duration, rate } from "./format.js";
import {
  SYMBOLS, badge, choice, choices, key, paged, problemsFirst, symbol, table, toneOf,
} from "./widgets.js";

/** @import { Chain, Learner, Member, State, Transfer } from "./types.js" */

const PAGE_SIZE = 10;
/** With more shards, a cell of the overview stands for several and shows the worst. */
const CELLS_MAX = 1024;

/**
 * @typedef {object} Order
 * @property {string} label
 * @property {string} text
 * @property {(chain: Chain) => number | null} [measure] The highest comes first.
 */

/** @type {[Order, ...Order[]]} The first is the default. */
const ORDERS = [
  { label: "Problems", text: "problems first" },
  { label: "Size", text: "largest first", measure: (it) => it.bytes },
  { label: "Load", text: "most requests first", measure: requests },
  { label: "Writes", text: "most writes first", measure: (it) => it.writes_per_s },
];

/**
 * @param {State} state
 * @param {string} query
 */
export function showChains({ chains }, query) {
  const matching = filterChains(chains, query);
  const order = ORDERS.find((it) => it.label === choices.get("chains")) ?? ORDERS[0];
  const { items, pager } = paged("chains", sorted(matching, order), PAGE_SIZE, order.text);
  const buttons = ORDERS.map(({ label }) => {
    const id = `order-${label.toLowerCase()}`;
    return choice("chains", label, label, { id, "aria-pressed": String(label === order.label) });
  });
  show("order", h("span", "note", "Sort by"), buttons);
  const empty = chains.length > 0 ? "No chain matches the filter." : "There are no chains yet.";
  show("overview", chains.length > PAGE_SIZE && overview(chains, new Set(matching)));
  show(
    "chains",
    table(["Shard", "State", "#Epoch", "#Lag", "Range and chain"], items.map(row)),
    pager,
    items.length === 0 && h("p", "note", empty),
  );
}

/** @param {Chain} chain */
function requests({ reads_per_s: reads, writes_per_s: writes }) {
  return reads === null || writes === null ? null : reads + writes;
}

/**
 * Returns a sorted copy. Shards that have not been measured come last.
 * @param {Chain[]} chains
 * @param {Order} order
 */
function sorted(chains, { measure }) {
  if (!measure) return problemsFirst(chains, urgency);
  const value = (/** @type {Chain} */ chain) => measure(chain) ?? -1;
  return chains.toSorted((a, b) => value(b) - value(a));
}

/**
 * Ranks a healthy chain with a transfer before the idle ones.
 * @param {Chain} chain
 */
function urgency(chain) {
  const tone = toneOf(chain.state);
  return tone === "ok" && chain.learners.length > 0 ? "busy" : tone;
}

/**
 * The cells are a shortcut for the mouse. The keyboard reaches the same chains through the filter.
 * @param {Chain[]} chains
 * @param {Set<Chain>} matching
 */
function overview(chains, matching) {
  const size = Math.ceil(chains.length / CELLS_MAX);
  const cells = Array.from({ length: Math.ceil(chains.length / size) }, (_, at) => {
    const group = chains.slice(at * size, (at + 1) * size);
    const worst = /** @type {Chain} */ (problemsFirst(group, urgency)[0]);
    const tone = urgency(worst);
    const attributes = {
      class: `cell ${tone}${group.some((chain) => matching.has(chain)) ? "" : " filtered"}`,
      title: `shard ${worst.shard}: ${worst.state}`,
      "data-query": `shard:${worst.shard}`,
    };
    return h("span", attributes, tone !== "ok" && SYMBOLS[tone]);
  });
  const label = `${count(chains.length)} shards in order of ID, ${size} per cell`;
  return [h("p", "note", label), h("div", { class: "cells", "aria-hidden": "true" }, cells)];
}

/** @param {Chain} chain */
function row(chain) {
  const [start, end] = [chain.start ? key(chain.start) : "−∞", chain.end ? key(chain.end) : "+∞"];
  const replicas = [...chain.members.map(member), ...chain.learners.map(learner)];
  const [writes, reads] = [rate(chain.writes_per_s), rate(chain.reads_per_s)];
  return h(
    "tr",
    { "data-shard": chain.shard },
    h(
      "th",
      { scope: "row" },
      h("span", "shard", String(chain.shard)),
      h("span", "size", chain.bytes === null ? UNKNOWN : bytes(chain.bytes)),
      h("span", "load note", `${writes} writes/s`),
      h("span", "load note", `${reads} reads/s`),
    ),
    h("td", "state", badge(chain.state), copies(chain)),
    h("td", "number epoch", String(chain.epoch)),
    h("td", "number lag", count(chain.lag)),
    h(
      "td",
      "wide",
      h("p", "range note", "[", start, ", ", end, ")"),
      h("ol", "chain", replicas),
      chain.why && h("p", "reason", chain.why),
    ),
  );
}

/** @param {Chain} chain */
function copies(chain) {
  const wanted = chain.replicas ?? "?";
  const text = `copies ${chain.copies} of ${wanted} · floor ${chain.min_copies}`;
  return h("p", `copies ${chain.below_floor ? "reason" : "note"}`, text);
}

/** @param {Member} it */
function member(it) {
  if (it.last_seq === null) return replica("bad", it.node, it.role, "no response");
  const position = `seq ${count(it.last_seq)}`;
  if (it.in_sync) return replica("ok", it.node, it.role, position);
  const copy = it.catching_up;
  const done = copy?.all_bytes ? copy.bytes / copy.all_bytes : null;
  const text = copy ? transfer(done, copy) : `not in sync, ${position}`;
  return replica("warn", it.node, it.role, text);
}

/** @param {Learner} it */
function learner(it) {
  return replica("busy", it.node, "learner", transfer(it.progress, it.catching_up ?? null));
}

/**
 * @param {import("./widgets.js").Tone} tone
 * @param {string} node
 * @param {string} role
 * @param {string | Element} detail
 */
function replica(tone, node, role, detail) {
  const name = h("strong", "id", `node ${node}`);
  return h(
    "li",
    `member ${tone} ${role}`,
    h("p", "heading", tone !== "ok" && symbol(tone), name, h("span", "role", role)),
    h("p", "note", detail),
  );
}

/**
 * @param {number | null} done From 0 to 1.
 * @param {Transfer | null} it
 */
function transfer(done, it) {
  const parts = [
    done !== null && `${Math.floor(Math.min(done, 1) * 100)}%`,
    it && done === null && bytes(it.bytes),
    it && `${bytes(it.bytes_per_s)}/s`,
    it && it.left_ms !== null && `${duration(it.left_ms)} left`,
  ];
  const bar = h("progress", { value: done, "aria-label": "Transfer" });
  return h("span", "transfer", bar, parts.filter(Boolean).join(" · ") || UNKNOWN);
}

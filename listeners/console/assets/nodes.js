// The table of nodes: state, config versions, requests, and use of CPU, memory and disk.

import { h, show } from "./dom.js";
import { UNKNOWN, bytes, count, percent, rate } from "./format.js";
import { conditionOf } from "./problems.js";
import { badge, paged, problemsFirst, stopNote, symbol, table, toneOf } from "./widgets.js";

/** @import { Space, State, StorageNode } from "./types.js" */

const PAGE_SIZE = 10;
const HEADERS = [
  "Node", "State", "#Sent", "#Acked", "#Effective", "#Settings", "#Reads/s", "#Writes/s",
  "#CPU", "#Memory", "Disk",
];

/** @param {State} state */
export function showNodes(state) {
  const { items, pager } = paged("nodes", problemsFirst(state.nodes, urgency), PAGE_SIZE);
  show("nodes", table(HEADERS, items.map((node) => row(node, state.config_version))), pager);
}

/** @param {StorageNode} node */
function urgency(node) {
  if (!node.responds) return "bad";
  const condition = conditionOf(node);
  return condition === "up" && node.why ? "warn" : toneOf(condition);
}

/** @param {StorageNode} node */
function isDistrusted({ health }) {
  return health !== null && health !== "healthy";
}

/**
 * @param {StorageNode} node
 * @param {number} newest The newest config version.
 */
function row(node, newest) {
  /** @param {number | null} value */
  const version = (value) => {
    const isBehind = value !== null && value < newest;
    const note = isBehind && h("p", "note", `newest ${count(newest)}`);
    return h("td", "number", isBehind && symbol("warn"), count(value), note);
  };
  const facts = [node.addr, node.zone && `zone ${node.zone}`, node.program].filter(Boolean);
  // The leader remembers the last report of a node, which may no longer hold.
  const inEffect = node.responds ? node : null;
  return h(
    "tr",
    "",
    h("th", { scope: "row" }, `node ${node.id}`, h("bdi", "facts note", facts.join(" · "))),
    h(
      "td",
      "",
      badge(node.state, toneOf(conditionOf(node))),
      isDistrusted(node) && h("p", "reason health", node.health),
      !node.responds && h("p", "reason", "no response"),
      stopNote(node.may_stop),
    ),
    [node.sent_version || null, node.acked_version].map(version),
    version(inEffect?.effective_version ?? null),
    h("td", "number", count(inEffect?.settings_version ?? null)),
    h("td", "number", rate(node.rates?.reads ?? null)),
    h("td", "number", rate(node.rates?.writes ?? null)),
    h("td", "number cpu", percent(node.cpu_cores)),
    h("td", "number memory", node.memory_bytes === null ? UNKNOWN : bytes(node.memory_bytes)),
    h("td", "disk", node.space ? disk(node.space, node.disk) : UNKNOWN),
  );
}

/**
 * @param {Space} it
 * @param {StorageNode["disk"]} alarm
 */
function disk(it, alarm) {
  const used = 1 - it.free_bytes / it.total_bytes;
  const tone = alarm ? toneOf(alarm) : "ok";
  const meter = h("meter", { class: tone, value: used, "aria-label": "Use of the disk" });
  const free = `${bytes(it.free_bytes)} of ${bytes(it.total_bytes)} free`;
  return [
    h("p", "heading", meter, alarm ? badge(alarm) : null, free),
    h("p", "note", `state ${bytes(it.state_bytes)} · log ${bytes(it.log_bytes)}`),
  ];
}

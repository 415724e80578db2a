// Alarms, then the nodes and chains that are not healthy, each with the leader's explanation.

import { h, show } from "./dom.js";
import { time } from "./format.js";
import { paged, problemsFirst, symbol, toneOf } from "./widgets.js";

/** @import { Explanation, State } from "./types.js" */

/**
 * @typedef {object} Problem
 * @property {import("./widgets.js").Tone} tone
 * @property {string} title
 * @property {string} detail
 * @property {string | null} subject The target of `catena why`.
 * @property {number | null} [sinceMs]
 */

const PAGE_SIZE = 3;

/** @type {[keyof Explanation, string][]} */
const LABELS = [
  ["blocked_by", "Blocked by"],
  ["budgets", "Limit reached"],
  ["waits_for", "Waits for"],
  ["to_do", "Next step"],
];

/** @param {State} state */
export function showAlarms(state) {
  const { items, pager } = paged("alarms", problems(state), PAGE_SIZE);
  show(
    "alarms",
    h("ul", "problems", items.map((problem) => item(problem, state))),
    pager,
    items.length === 0 && h("p", "note", symbol("ok"), "No alarms, and every chain is healthy."),
  );
}

/**
 * @param {State} state
 * @returns {Problem[]}
 */
function problems(state) {
  const alarms = state.alarms.map(({ name, detail, subject, since_ms: sinceMs }) => {
    return { tone: /** @type {const} */ ("bad"), title: name, detail, subject, sinceMs };
  });
  /** @type {(kind: string, id: string | number, it: { state: string, why: string }) => Problem} */
  const unhealthy = (kind, id, it) => ({
    tone: toneOf(it.state),
    title: `${kind} ${id} is ${it.state}`,
    detail: it.why,
    subject: `${kind}/${id}`,
  });
  const nodes = state.nodes.map((node) => unhealthy("node", node.id, node));
  const chains = state.chains.map((chain) => unhealthy("chain", chain.shard, chain));
  // A node that is up can still refuse a config, or be out of this console's reach.
  const alarmed = new Set(alarms.map((alarm) => alarm.subject));
  for (const node of nodes) {
    if (node.tone === "ok" && node.detail && !alarmed.has(node.subject)) node.tone = "warn";
  }
  const others = [nodes, chains].flatMap((all) => problemsFirst(all, (it) => it.tone));
  return [...alarms, ...others.filter((it) => it.tone !== "ok")];
}

/**
 * @param {Problem} problem
 * @param {State} state
 */
function item({ tone, title, detail, subject, sinceMs }, state) {
  const explanation = subject === null ? undefined : state.explanations[subject];
  const lines = LABELS.flatMap(([field, label]) => {
    const texts = explanation?.[field] ?? [];
    return texts.length > 0 ? [h("dt", "", label), ...texts.map((it) => h("dd", "", it))] : [];
  });
  const since = sinceMs ? h("span", "note", `since ${time(sinceMs)}`) : null;
  return h(
    "li",
    `problem ${tone}`,
    h("p", "heading", symbol(tone), h("strong", "", title), since),
    detail && h("p", "", h("bdi", "", detail)),
    h("dl", "why", lines),
    subject && state.leader !== null && h("code", "note", `catena why ${subject}`),
  );
}

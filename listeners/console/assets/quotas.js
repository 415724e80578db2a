// The table of quotas: the use of each prefix and user against its limit.

import { byId, h, show } from "./dom.js";
import { UNKNOWN, bytes, count, percent } from "./format.js";
import { badge, key, paged, problemsFirst, table, toneOf } from "./widgets.js";

/** @import { Quota, State } from "./types.js" */

const PAGE_SIZE = 10;
const HEADERS = ["Quota", "State", "#Used", "#Limit", "Use", "Eviction", "#Evicted keys"];

/** @param {State} state */
export function showQuotas({ quotas }) {
  byId("quotas-panel").hidden = quotas.length === 0;
  const sorted = problemsFirst(quotas, (quota) => toneOf(quota.state));
  const { items, pager } = paged("quotas", sorted, PAGE_SIZE);
  show("quotas", quotas.length > 0 && table(HEADERS, items.map(row)), pager);
}

/** @param {Quota} quota */
function row(quota) {
  return h(
    "tr",
    "",
    h("th", { scope: "row" }, `${quota.kind} `, key(quota.name)),
    h("td", "", badge(quota.state)),
    [quota.used, quota.limit].map((value) => h("td", "number", amount(quota, value))),
    h("td", "", gauge(quota)),
    h("td", "", quota.evict ?? UNKNOWN),
    h("td", "number", count(quota.evicted_keys)),
  );
}

/**
 * @param {Quota} quota
 * @param {number | null} value
 */
function amount({ measure }, value) {
  if (value === null) return UNKNOWN;
  if (measure === "requests_per_second") return `${count(value)} requests/s`;
  return measure === "bytes" ? bytes(value) : `${bytes(value)}/s`;
}

/** @param {Quota} quota */
function gauge({ used, limit, state }) {
  if (used === null || limit === null) return UNKNOWN;
  const value = used / limit;
  const meter = h("meter", { class: toneOf(state), value, "aria-label": "Use of the limit" });
  return h("p", "heading", meter, percent(value));
}

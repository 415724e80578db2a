// The problems by cause, each with the leader's explanation.

import { h, show } from "./dom.js";
import { count, time } from "./format.js";
import { groupProblems } from "./problems.js";
import { choice, choices, paged, symbol } from "./widgets.js";

/** @import { Group, Problem } from "./problems.js" */
/** @import { Child } from "./dom.js" */
/** @import { Explanation, State } from "./types.js" */

const PAGE_SIZE = 3;
/** The subjects that a group names before it is expanded. */
const NAMED_MAX = 8;

/** @type {[keyof Explanation, string][]} */
const LABELS = [
  ["blocked_by", "Blocked by"],
  ["budgets", "Limit reached"],
  ["waits_for", "Waits for"],
  ["to_do", "Next step"],
];

/** @param {State} state */
export function showAlarms(state) {
  const { items, pager } = paged("alarms", groupProblems(state), PAGE_SIZE, "most urgent first");
  const nothing = state.chains.length > 0
    ? [symbol("ok"), "No alarms, and every chain is healthy."]
    : [symbol("warn"), "There are no chains yet."];
  show(
    "alarms",
    h("ul", "problems", items.map((group) => groupItem(group, state))),
    pager,
    items.length === 0 && h("p", "note", ...nothing),
  );
}

/**
 * @param {Group} group
 * @param {State} state
 * @returns {Element}
 */
function groupItem(group, state) {
  const { key, tone, title, problems } = group;
  const effects = group.effects.length > 0 && [
    h("p", "note effects", "Likely effects"),
    h("ul", "", group.effects.map((it) => groupItem(it, state))),
  ];
  if (problems.length === 1) return item({ ...problems[0], tone }, state, effects);

  const isExpanded = choices.get("similar") === key;
  const toggle = choice("similar", isExpanded ? "" : key, isExpanded ? "Collapse" : "List all", {
    "aria-expanded": String(isExpanded),
  });
  return h(
    "li",
    `problem ${tone}`,
    h("p", "heading", symbol(tone), h("strong", "", title), toggle),
    isExpanded ? list(problems, state) : example(problems, state),
    effects,
  );
}

/**
 * @param {Problem[]} problems
 * @param {State} state
 */
function list(problems, state) {
  const { items, pager } = paged("similar", problems, PAGE_SIZE, "most urgent first");
  return [h("ul", "", items.map((problem) => item(problem, state))), pager];
}

/**
 * Names the first subjects, and describes one of them. Only some have an explanation.
 * @param {Group["problems"]} problems
 * @param {State} state
 */
function example(problems, state) {
  const shown = problems.find((it) => it.subject && state.explanations[it.subject]) ?? problems[0];
  return [
    h("p", "note", subjectNames(problems)),
    ...description({ ...shown, detail: shown.detail && `For example: ${shown.detail}` }, state),
  ];
}

/**
 * Returns a text such as "chain 1, 2, 5 and 40 more".
 * @param {Problem[]} problems
 */
function subjectNames(problems) {
  const subjects = [...new Set(problems.flatMap((it) => it.subject ?? []))];
  const parts = subjects.slice(0, NAMED_MAX).map((it) => it.split("/"));
  const names = parts.map((it, at) => (it[0] === parts[at - 1]?.[0] ? it[1] : it.join(" ")));
  const more = subjects.length - names.length;
  return names.join(", ") + (more > 0 ? ` and ${count(more)} more` : "");
}

/**
 * @param {Problem} problem
 * @param {State} state
 * @param {Child | Child[]} [effects]
 */
function item(problem, state, effects) {
  const { tone, title, sinceMs } = problem;
  const since = sinceMs ? h("span", "note", `since ${time(sinceMs)}`) : null;
  return h(
    "li",
    `problem ${tone}`,
    h("p", "heading", symbol(tone), h("strong", "", title), since),
    description(problem, state),
    effects,
  );
}

/**
 * @param {Problem} problem
 * @param {State} state
 */
function description({ detail, subject }, state) {
  const explanation = subject === null ? undefined : state.explanations[subject];
  const lines = LABELS.flatMap(([field, label]) => {
    const texts = explanation?.[field] ?? [];
    return texts.length > 0 ? [h("dt", "", label), ...texts.map((it) => h("dd", "", it))] : [];
  });
  const hasCommand = subject && !subject.startsWith("master/") && state.leader !== null;
  return [
    detail && h("p", "", h("bdi", "", detail)),
    h("dl", "why", lines),
    hasCommand && h("code", "note", `catena why ${subject}`),
  ];
}

// Finds the alarms, the unhealthy processes and chains, and what cannot be checked, and groups them
// by cause. Draws nothing.
//
// A status names no causes, so they are inferred. A problem without a known cause is grouped only
// with problems that read alike, and no problem is left out.

import { count } from "./format.js";
import { problemsFirst, toneOf } from "./widgets.js";

/** @import { Alarm, Chain, Master, State, StorageNode } from "./types.js" */
/** @import { Tone } from "./widgets.js" */

/**
 * @typedef {object} Problem
 * @property {Tone} tone
 * @property {string} title
 * @property {string} detail
 * @property {string | null} subject Such as `node/3`.
 * @property {number | null} [sinceMs]
 * @property {string} kind Equal for problems that differ only in their subject.
 * @property {string} plural The title of several such problems, after their number.
 * @property {string | undefined} [cause] The kind of the problem that caused this one.
 */

/**
 * Problems of one kind and cause.
 * @typedef {object} Group
 * @property {string} key
 * @property {Tone} tone The most urgent of its problems and effects.
 * @property {string} title
 * @property {[Problem, ...Problem[]]} problems
 * @property {Group[]} effects
 */

/** The kind of all lost nodes. A short chain does not show which of them was its member. */
const LOST = "lost";
const MASTER_DOWN = "master down";
/** The reasons of a chain from which a member was removed. */
const SHORTENED = /desired members|under-replicated|leases of an older epoch/;
/** The masters' alarms, which repeat a problem of their subject. */
const DERIVED_ALARMS = ["CONTROL_ALARM", "SUSPICION_HOLD"];
/** @type {[reason: string, alarm: string][]} The reasons of chains that a node's alarm explains. */
const ALARMED = [["the disk is full", "DISK_FULL"], ["is fenced", "REPLICA_FENCED"]];

/**
 * Returns one group per cause, most urgent first.
 * @param {State} state
 */
export function groupProblems(state) {
  const alarmed = new Set(state.alarms.map((alarm) => alarm.subject));
  /** @type {Map<string, Problem>} */
  const nodes = new Map();
  for (const node of state.nodes) {
    const problem = ofNode(node, alarmed.has(`node/${node.id}`));
    if (problem.tone !== "ok") nodes.set(node.id, problem);
  }
  const lost = state.nodes.filter((node) => nodes.get(node.id)?.kind === LOST);
  const removed = [...lost, ...state.nodes.filter((node) => node.state === "excluded")];
  const chains = state.chains
    .filter((chain) => toneOf(chain.state) !== "ok")
    .map((chain) => ({ ...ofChain(chain), cause: causeOf(chain, nodes, removed) }));

  const bySubject = new Map([...nodes.values(), ...chains].map((it) => [it.subject, it]));
  const alarms = state.alarms.map((alarm) => {
    const about = DERIVED_ALARMS.includes(alarm.name) ? bySubject.get(alarm.subject) : undefined;
    return { ...ofAlarm(alarm), cause: about?.kind === LOST ? LOST : about?.cause };
  });

  const masters = state.masters.filter((it) => it.role === "down" || it.why).map(ofMaster);
  const groups = assemble([...alarms, ...masters, ...nodes.values(), ...chains, ...gaps(state)]);
  const zone = lost[0]?.zone;
  const together = groups.find((group) => group.key === LOST);
  if (together && zone && lost.length > 1 && lost.every((node) => node.zone === zone)) {
    together.title += ` in zone ${zone}`;
  }
  return groups;
}

/**
 * Returns true if the cluster has masters, but what only their leader knows is missing.
 * @param {State} state
 */
export function lacksLeader({ leader, masters }) {
  return leader === null && masters.length > 0;
}

/**
 * Returns true if a node should respond and does not. A drained one may be switched off.
 * @param {StorageNode} node
 */
export function isSilent({ state, responds }) {
  return !responds && state !== "drained";
}

/**
 * Returns a node's state, or what is wrong with a node that the leader still counts as up.
 * @param {StorageNode} node
 */
export function conditionOf({ state, responds, health }) {
  if (state !== "up") return state;
  if (!responds) return "unreachable";
  return health === null || health === "healthy" ? state : health;
}

/**
 * Returns what cannot be checked, because a list without it would read as good news.
 * @param {State} state
 * @returns {Problem[]}
 */
function gaps(state) {
  const cause = lacksLeader(state) ? MASTER_DOWN : LOST;
  /** @type {(title: string, detail: string) => Problem} */
  const gap = (title, detail) => (
    { tone: "unknown", title, detail, subject: null, kind: title, plural: title, cause }
  );
  return [
    lacksLeader(state) &&
      gap("The masters' alarms are unknown", "Only a leader notices a chain that is too short."),
    state.quotas.some((quota) => quota.state === "unknown") &&
      gap("The use of quotas is unknown", "A full quota refuses writes even without an alarm."),
  ].filter((it) => it !== false);
}

/**
 * @param {Master} master
 * @returns {Problem}
 */
function ofMaster({ id, role, why }) {
  const state = role === "down" ? role : "outside the quorum";
  return {
    tone: toneOf(state),
    title: `master ${id} is ${state}`,
    detail: why,
    subject: `master/${id}`,
    kind: role === "down" ? MASTER_DOWN : `master ${shape(why)}`,
    plural: `masters are ${state}`,
  };
}

/**
 * @param {StorageNode} node
 * @param {boolean} hasAlarm
 * @returns {Problem}
 */
function ofNode(node, hasAlarm) {
  const { id, why } = node;
  const state = conditionOf(node);
  const problem = { title: `node ${id} is ${state}`, detail: why, subject: `node/${id}` };
  if (state === "down" || isSilent(node)) {
    const tone = state === "down" ? "bad" : "warn";
    return { ...problem, tone, kind: LOST, plural: "nodes are unreachable" };
  }
  // A node that is up can still refuse a config.
  const tone = toneOf(state) === "ok" && why && !hasAlarm ? "warn" : toneOf(state);
  return { ...problem, tone, kind: `node ${state} ${shape(why)}`, plural: `nodes are ${state}` };
}

/**
 * @param {Chain} chain
 * @returns {Problem}
 */
function ofChain({ shard, state, why }) {
  return {
    tone: toneOf(state),
    title: `chain ${shard} is ${state}`,
    detail: why,
    subject: `chain/${shard}`,
    kind: `chain ${state} ${shape(why)}`,
    plural: `chains are ${state}`,
  };
}

/**
 * @param {Alarm} alarm
 * @returns {Problem}
 */
function ofAlarm({ name, detail, subject, since }) {
  const sinceMs = since === null ? null : Date.parse(since);
  const kind = DERIVED_ALARMS.includes(name) ? `${name} ${shape(detail)}` : name;
  return { tone: "bad", title: name, detail, subject, sinceMs, kind, plural: `× ${name}` };
}

/**
 * Returns a reason without the parts that differ between subjects.
 * @param {string} reason
 */
function shape(reason) {
  return reason.replace(/\d+|\((head|middle|tail|solo)\)/g, "#");
}

/**
 * Returns the kind of the problem that most likely made a chain unhealthy.
 * @param {Chain} chain
 * @param {Map<string, Problem>} nodes The nodes with a problem, by ID.
 * @param {StorageNode[]} removed The nodes that the masters remove from their chains.
 */
function causeOf({ members, why }, nodes, removed) {
  if (members.some((it) => it.last_seq === null && nodes.get(it.node)?.kind === LOST)) return LOST;
  const alarm = ALARMED.find(([reason]) => why.includes(reason));
  if (alarm) return alarm[1];
  const isMissing = (/** @type {StorageNode} */ node) => members.every((m) => m.node !== node.id);
  const missing = SHORTENED.test(why) ? removed.find(isMissing) : undefined;
  return nodes.get(missing?.id ?? /\bnode (\d+)/.exec(why)?.[1] ?? "")?.kind;
}

/**
 * @param {Problem[]} problems
 * @returns {Group[]}
 */
function assemble(problems) {
  const causes = new Set(problems.filter((it) => !it.cause).map((it) => it.kind));
  const causeIn = (/** @type {Problem} */ it) => (it.cause && causes.has(it.cause) && it.cause);
  /** @type {Map<string, Group>} */
  const groups = new Map();
  for (const problem of problemsFirst(problems, (it) => it.tone)) {
    const key = [causeIn(problem), problem.kind].filter(Boolean).join(" > ");
    const { tone, title } = problem;
    const group = groups.get(key);
    if (group) group.problems.push(problem);
    else groups.set(key, { key, tone, title, problems: [problem], effects: [] });
  }
  /** @type {Group[]} */
  const roots = [];
  for (const group of groups.values()) {
    const [first, second] = group.problems;
    if (second) group.title = `${count(group.problems.length)} ${first.plural}`;
    (groups.get(causeIn(first) || "")?.effects ?? roots).push(group);
  }
  for (const root of roots) {
    root.tone = problemsFirst([root, ...root.effects], (it) => it.tone)[0]?.tone ?? root.tone;
  }
  roots.sort((a, b) => Number(b.key === LOST) - Number(a.key === LOST));
  return problemsFirst(roots, (it) => it.tone);
}

// The top of the page: the serving process, the age of the state, notices and totals.

import { byId, h, show } from "./dom.js";
import { count, duration, time } from "./format.js";
import { conditionOf, isSilent, lacksLeader } from "./problems.js";
import { badge, problemsFirst, symbol, toneOf } from "./widgets.js";

/** @import { Feed } from "./feed.js" */
/** @import { Standby, State } from "./types.js" */
/** @import { Tone } from "./widgets.js" */

/** The longest that a collection takes, even with hung processes. */
const COLLECTION_MS_MAX = 15_000;

/** @param {Feed} feed */
export function showHeader(feed) {
  const { state, collection } = feed;
  const server = collection?.served_by.replace("/", " ") ?? "the server";
  if (state) {
    show("identity", "cluster ", h("code", "", state.cluster_id), ` · served by ${server}`);
    document.title = `Catena · ${server}`;
  }

  const isOld = state !== null && feed.ageMs > state.interval_ms + COLLECTION_MS_MAX;
  let outage = null;
  if (feed.failure) {
    const advice = "Open the console of another node or master.";
    outage = notice("bad", `This console's process, ${server}, ${feed.failure}.`, advice);
  } else if (collection && "error" in collection) {
    outage = notice("bad", "No node or master responds to this console.", collection.error);
  } else if (isOld && !feed.isPaused) {
    outage = notice("warn", "The state is out of date.", "Waiting for the next collection.");
  }
  if (outage && state) outage.append(`Everything below is from ${time(state.collected_at_ms)}.`);
  const waiting = !state && notice("busy", "Collecting the cluster's state…", "");
  const floors = (state?.floor.warnings ?? []).map((text) => notice("warn", "Floor:", text));
  show("notices", outage ?? waiting, state && leaderNotice(state), floors);
  byId("main").classList.toggle("outdated", outage !== null);

  let status = state && badge("live", "ok");
  if (outage) status = badge("stale", "bad");
  if (feed.isPaused) status = badge("paused", "warn");
  const age = duration(Math.round(feed.ageMs / 1000) * 1000);
  show("freshness", state && h("span", "", `collected ${age} ago`), status);
}

/**
 * Removes all that the page has shown of the cluster, and asks for a new login.
 * @param {string} reason
 */
export function showLogin(reason) {
  document.title = "Catena";
  for (const id of ["identity", "freshness", "main"]) show(id);
  byId("pause").hidden = true;
  const request = notice("warn", "Your login is no longer valid.", reason);
  request.append(h("button", { id: "login", type: "button" }, "Log in"));
  show("notices", request);
  // The browser asks for a token when it loads the page.
  byId("login").addEventListener("click", () => location.reload());
}

/** @param {State} state */
function leaderNotice(state) {
  if (state.leader !== null) return null;
  return notice(
    "warn",
    state.masters.length > 0 ? "No leading master responds." : "The cluster has no masters.",
    "Healthy chains keep serving, but no failed node is replaced. This page comes from the nodes " +
      "alone.",
  );
}

/**
 * @param {Tone} tone
 * @param {string} title
 * @param {string} text
 */
function notice(tone, title, text) {
  return h("p", `notice ${tone}`, symbol(tone), h("strong", "", title), ` ${text} `);
}

/** @param {State} state */
export function showSummary(state) {
  const { control_plane: controlPlane } = state;
  const responding = state.masters.filter((master) => master.role !== "down").length;
  const leader = state.leader === null ? "no leader" : `master ${state.leader} leads`;
  const masters = `of ${state.masters.length} respond`;
  const chains = state.chains.map((chain) => chain.state);
  const doubt = lacksLeader(state) ? "desired lengths are unknown" : "";
  show(
    "summary",
    statesTile("Chains", chains, "healthy", doubt),
    statesTile("Nodes", state.nodes.map(conditionOf), "up"),
    tile("Masters", toneOf(controlPlane), responding, masters, `${controlPlane}, ${leader}`),
    alarmsTile(state),
    backupTile(state.backup),
    state.standby ? standbyTile(state.standby) : null,
  );
}

/** @param {State} state */
function alarmsTile(state) {
  const { alarms, nodes, masters } = state;
  const names = [...new Set(alarms.map((alarm) => alarm.name))].join(", ");
  // Each process reports its own alarms.
  const silent = nodes.filter(isSilent).length + masters.filter((it) => it.role === "down").length;
  const processes = `${count(silent)} of ${count(nodes.length + masters.length)} processes`;
  const missing = lacksLeader(state) ? "the masters" : silent > 0 && processes;
  const note = [names, missing && `unknown for ${missing}`].filter(Boolean).join("; ");
  if (alarms.length > 0) return tile("Alarms", "bad", alarms.length, "active", note);
  if (missing) return tile("Alarms", "unknown", 0, "known", note);
  return tile("Alarms", "ok", 0, "active", "none raised");
}

/** @param {State["backup"]} backup */
function backupTile({ state, age_ms: ageMs, why }) {
  /** @type {Partial<Record<typeof state, Tone>>} */
  const tones = { current: why ? "warn" : "ok", stale: "bad", incomplete: "bad" };
  const tone = tones[state] ?? toneOf(state);
  if (ageMs === null) return tile("Backup", tone, state, "", why);
  const age = duration(Math.ceil(ageMs / 1000) * 1000);
  return tile("Backup", tone, age, "old", why || "every shard can be restored up to then");
}

/** @param {Standby} standby */
function standbyTile({ mode, cut_ms: cutMs, lag_ms: lagMs, is_late: isLate, fenced, why }) {
  if (mode === "open") return null;
  if (fenced) return tile("Primary", "bad", "fenced", "", why || "its standby was promoted");
  if (mode === "read_only") {
    return tile("Primary", "warn", "read-only", "", why || "handed over to its standby");
  }
  if (lagMs === null) {
    return tile("Standby", "unknown", "unknown", "", why || "no node reports the lag");
  }
  const lag = duration(Math.ceil(lagMs / 1000) * 1000);
  if (cutMs === null) {
    const note = why || "a promotion needs the backup store";
    return tile("Standby", isLate ? "bad" : "busy", "loading", `for ${lag}`, note);
  }
  const toneInTime = why ? "warn" : "ok";
  const note = why || `has the primary's state of ${time(cutMs)}`;
  return tile("Standby", isLate ? "bad" : toneInTime, lag, "behind", note);
}

/**
 * @param {string} title
 * @param {string[]} states
 * @param {string} good
 * @param {string} doubt The reason why the good state may hide a problem.
 */
function statesTile(title, states, good, doubt = "") {
  const total = (/** @type {string} */ state) => states.filter((it) => it === state).length;
  const others = problemsFirst([...new Set(states)].filter((it) => it !== good), toneOf);
  const text = others.map((state) => `${count(total(state))} ${state}`).join(", ");
  const best = doubt ? "unknown" : good;
  const tone = toneOf(others[0] ?? (states.length > 0 ? best : "missing"));
  const note = states.length > 0 ? text || doubt || `all are ${good}` : "none yet";
  return tile(title, tone, total(good), `of ${count(states.length)} ${good}`, note);
}

/**
 * @param {string} title
 * @param {Tone} tone
 * @param {number | string} value
 * @param {string} unit
 * @param {string} note
 */
function tile(title, tone, value, unit, note) {
  return h(
    "div",
    `panel tile ${tone}`,
    h("h2", "", title, symbol(tone)),
    h("p", "", h("strong", "", typeof value === "number" ? count(value) : value), ` ${unit}`),
    h("p", "note", note),
  );
}

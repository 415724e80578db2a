// The control plane: the masters, the settings rollout, and the link to the data plane.

import { h, show } from "./dom.js";
import { count, duration, time } from "./format.js";
import { badge, staleNote, stopNote, symbol, toneOf } from "./widgets.js";

/** @import { Master, Rollout, State } from "./types.js" */

/** @param {State} state */
export function showControlPlane(state) {
  const paused = state.paused_controllers.join(", ");
  show(
    "control",
    h("ul", "masters", state.masters.map((it) => master(it, state.leader))),
    state.masters.length === 0 && h("p", "note", "No masters are configured."),
    paused && h("p", "stale", symbol("warn"), `Paused controllers: ${paused}`),
  );
  show("rollout", state.rollout && [rollout(state.rollout), staleNote(state)]);

  const version = count(state.config_version);
  const effective = state.nodes.filter(
    (it) => it.responds && it.effective_version === state.config_version,
  );
  const nodes = `in effect on ${count(effective.length)} of ${count(state.nodes.length)} nodes`;
  show(
    "link",
    state.leader === null
      ? h("span", "broken", `✕ no new configs · version ${version} stays ${nodes}`)
      : [h("span", "", `↓ config version ${version}, ${nodes}`), h("span", "", "↑ reports")],
  );
}

/**
 * @param {Master} it
 * @param {string | null} leader
 */
function master(it, leader) {
  const isLeader = it.id === leader;
  const why = it.why || (it.role === "leader" && !isLeader ? "no majority responds" : "");
  const isInDoubt = why !== "" || leader === null;
  const tone = isInDoubt && it.role !== "down" ? "warn" : toneOf(it.role);
  const position = `term ${count(it.term)} · applied ${count(it.applied)}`;
  return h(
    "li",
    `master ${tone}${isLeader ? " leader" : ""}`,
    h("p", "heading", h("strong", "", `master ${it.id}`), badge(it.role, tone)),
    h("p", "note", h("bdi", "", it.addr)),
    it.term !== null && h("p", "note", position),
    stopNote(it.may_stop),
    why && h("p", "reason", why),
  );
}

/** @param {Rollout} it */
function rollout(it) {
  const soaked = it.soak_ms > 0 ? Math.min(it.soaked_ms / it.soak_ms, 1) : 0;
  const waves = Array.from({ length: it.waves }, (_, at) => {
    const value = at + 1 === it.wave ? soaked : Number(at < it.wave);
    return h("progress", { value, "aria-label": `Wave ${at + 1}` });
  });
  const progress =
    it.ended_at_ms === null
      ? `wave ${it.wave} of ${it.waves} · on ${count(it.nodes)} node${it.nodes === 1 ? "" : "s"}` +
        (it.soak_ms > 0 ? ` · healthy ${duration(it.soaked_ms)} of ${duration(it.soak_ms)}` : "")
      : `ended ${time(it.ended_at_ms)}`;
  return h(
    "div",
    "rollout",
    h("strong", "", `Rollout of settings ${it.version}`),
    badge(it.state),
    h("span", "note", progress),
    it.ended_at_ms === null && h("div", "waves", waves),
    h("p", "note", h("bdi", "", it.cause), it.cause && it.why && " · ", h("bdi", "", it.why)),
  );
}

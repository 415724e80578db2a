// The timeline of the control plane's events.

import { h, show } from "./dom.js";
import { time } from "./format.js";
import { staleNote } from "./widgets.js";

/** @import { ControlEvent, State } from "./types.js" */

/** @param {State} state */
export function showEvents(state) {
  show("events", staleNote(state), h("ol", "events", state.events.map(item)));
}

/** @param {ControlEvent} event */
function item(event) {
  const action = h("span", "", h("strong", "", event.action), " ", h("bdi", "", event.subject));
  const initiator = h("bdi", "", event.actor || event.controller);
  return h(
    "li",
    "",
    h("p", "heading", action, h("span", "note", `#${event.no} · ${time(event.at_ms)}`)),
    h("p", "note", initiator, ": ", h("bdi", "", event.cause)),
  );
}

// Connects the feed, the panels and the controls.

import { showAlarms } from "./alarms.js";
import { showChains } from "./chains.js";
import { showControlPlane } from "./control.js";
import { byId } from "./dom.js";
import { showEvents } from "./events.js";
import { Feed } from "./feed.js";
import { showNodes } from "./nodes.js";
import { showPlots } from "./plots.js";
import { showQuotas } from "./quotas.js";
import { showHeader, showLogin, showSummary } from "./summary.js";
import { choices, pages } from "./widgets.js";

const feed = new Feed();
const filter = /** @type {HTMLInputElement} */ (byId("filter"));
/** @type {import("./types.js").State | null} */
let drawn = null;

function draw() {
  const state = (drawn = feed.state);
  if (!state) return;
  byId("main").hidden = false;
  showSummary(state);
  showControlPlane(state);
  showChains(state, filter.value);
  showNodes(state);
  showQuotas(state);
  showPlots(state);
  showAlarms(state);
  showEvents(state);
}

function applyFilter() {
  pages.delete("chains");
  draw();
}

filter.addEventListener("input", applyFilter);

document.addEventListener("click", ({ target }) => {
  if (!(target instanceof HTMLElement)) return;
  const { list, choice, page, query } = target.dataset;
  if (list) {
    if (choice !== undefined) choices.set(list, choice);
    pages.set(list, Number(page ?? 0));
    draw();
  } else if (query) {
    filter.value = filter.value === query ? "" : query;
    applyFilter();
  }
});

document.addEventListener("keydown", (event) => {
  if (event.key === "/" && event.target !== filter && !event.ctrlKey && !event.metaKey) {
    event.preventDefault();
    filter.focus();
  }
});

byId("pause").addEventListener("click", () => {
  feed.isPaused = !feed.isPaused;
  byId("pause").textContent = feed.isPaused ? "Resume" : "Pause";
  showHeader(feed);
});

// The theme follows the system until it is switched. The fragment keeps the choice over a reload.
const root = document.documentElement;
root.dataset.theme = location.hash.slice(1);
byId("theme").addEventListener("click", () => {
  const isDark = getComputedStyle(root).colorScheme === "dark";
  location.replace(`#${(root.dataset.theme = isDark ? "light" : "dark")}`);
});

feed.run(() => {
  if (feed.denial === null) showHeader(feed);
  else showLogin(feed.denial);
  if (feed.state !== drawn) draw();
});

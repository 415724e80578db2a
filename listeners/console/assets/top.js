// The page of `catena top`. It shows nothing that the last request has not confirmed.

import { byId, h, show } from "./dom.js";
import { UNKNOWN, bytes, duration, percent, rate, time } from "./format.js";
import { key as code, table } from "./widgets.js";

/**
 * @typedef {{ requests_per_s: number, bytes_per_s: number }} Rates
 * @typedef {{ api: string, space: string | null, text: string, partial: boolean }} Key
 * @typedef {{ connection: string, api: string, address: string, user: string | null,
 *   name: string | null }} Connection
 * @typedef {Connection & { operation: string, keys: Key[], ended: string, duration_us: number,
 *   stages: { stage: string, duration_us: number }[] }} SlowRequest
 * @typedef {{ nodes: (Rates & { node: number, unknown: string | null })[],
 *   keys: (Key & Rates)[], prefixes: (Key & Rates)[], users: ({ user: string | null } & Rates)[],
 *   connections: (Connection & Rates)[], slowest: SlowRequest[], has_hidden_keys: boolean }} Top
 */

const POLL_MS = 1000;
const TIMEOUT_MS = 5000;
const RATES = ["#Requests/s", "#Bytes/s"];
const CONNECTION = ["Connection", "API", "Address", "User", "Name", ...RATES];
const REQUEST = ["Request", "#Time", "Stages", "Ended", "Connection"];
const HIDDEN_KEYS = "Keys that you may not read are left out, and on a master's page all keys.";

let order = "requests";
let isPaused = false;

/** @param {Key} key */
const api = (key) => (key.space === null ? key.api : `${key.api}/${key.space}`);
/** @param {Key} key */
const keyText = (key) => code(key.partial ? `${key.text}…` : key.text);
/** @param {{ user: string | null }} client */
const user = (client) => client.user ?? "anonymous";
/** @param {string} text */
const notice = (text) => h("p", "notice warn", text);

/**
 * @template T
 * @param {string} title
 * @param {string[]} headers Those that start with `#` are of numbers.
 * @param {T[]} entries
 * @param {(entry: T) => (import("./dom.js").Child | import("./dom.js").Child[])[]} cells
 */
function panel(title, headers, entries, cells) {
  const kinds = headers.map((header) => (header[0] === "#" ? "number" : ""));
  const row = (/** @type {T} */ entry) =>
    h("tr", "", cells(entry).map((cell, at) => h("td", kinds[at], cell)));
  const content = entries.length > 0 ? table(headers, entries.map(row)) : h("p", "note", "None");
  return h("section", "panel", h("h2", "", title), content);
}

/** @param {Rates} entry */
function rates(entry) {
  return [rate(entry.requests_per_s), bytes(entry.bytes_per_s)];
}

/** @param {SlowRequest} request */
function slowCells(request) {
  const stages = request.stages.map(
    (part) => `${part.stage} ${percent(part.duration_us / request.duration_us)}`,
  );
  return [
    [request.operation, ...request.keys.flatMap((key) => [" ", keyText(key)])],
    duration(request.duration_us / 1000),
    stages.join(", "),
    time(Date.parse(request.ended)),
    request.connection,
  ];
}

/**
 * @param {Top} top
 * @param {number} ageMs
 */
function draw(top, ageMs) {
  const known = top.nodes.filter((node) => node.unknown === null);
  if (known.length === 0) return clear(`no node reports it (${top.nodes[0]?.unknown})`);
  const requests = rate(known.reduce((sum, node) => sum + node.requests_per_s, 0));
  const from = `from ${known.length} of ${top.nodes.length} nodes at ${time(Date.now() - ageMs)}`;
  show("identity", `${requests} requests/s ${from}`);
  const unknown = top.nodes.filter((node) => node.unknown !== null);
  show(
    "notices",
    unknown.map((node) => notice(`The load of node ${node.node} is unknown: ${node.unknown}`)),
    top.has_hidden_keys && notice(HIDDEN_KEYS),
  );
  show(
    "top",
    panel("Keys", ["Key", "API", ...RATES], top.keys, (it) => [keyText(it), api(it), ...rates(it)]),
    panel("Prefixes", ["Prefix", "API", ...RATES], top.prefixes, (it) => [
      ...[code(it.text), api(it)],
      ...rates(it),
    ]),
    panel("Users", ["User", ...RATES], top.users, (it) => [user(it), ...rates(it)]),
    panel("Connections", CONNECTION, top.connections, (it) => [
      ...[it.connection, it.api, it.address, user(it), it.name ?? UNKNOWN],
      ...rates(it),
    ]),
    panel("Slowest requests", REQUEST, top.slowest, slowCells),
  );
}

/** @param {string} why */
function clear(why) {
  show("identity");
  show("top");
  show("notices", notice(`The load is unknown: ${why}`));
}

/** Returns false if the login has ended. */
async function poll() {
  // `fetch` refuses a URL with credentials, which the page's own may have.
  const url = new URL(`top/${order}`, location.origin + location.pathname);
  // Without this header, a refusal would wait behind the browser's login dialog.
  const headers = { "x-requested-with": "fetch" };
  const request = () => fetch(url, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
  // One failure is normal: the server closes every connection after 15 s.
  const response = await request().catch(request);
  if (response.status === 401 || response.status === 403) {
    clear("your login has ended. Reload the page to log in.");
    return false;
  }
  if (response.status === 202) return true;
  const body = response.ok ? await response.json() : { error: `status ${response.status}` };
  if (body.error) clear(body.error);
  else if (!isPaused) draw(body.top, body.age_ms);
  return true;
}

document.documentElement.dataset.theme = location.hash.slice(1);
byId("order").addEventListener("click", () => {
  byId("order").textContent = `Rank by ${order}`;
  order = order === "bytes" ? "requests" : "bytes";
});
byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  byId("pause").textContent = isPaused ? "Resume" : "Pause";
});

for (let goesOn = true; goesOn; await new Promise((done) => setTimeout(done, POLL_MS))) {
  if (document.hidden || isPaused) continue;
  goesOn = await poll().catch(() => {
    clear("the process that serves this page does not respond");
    return true;
  });
}

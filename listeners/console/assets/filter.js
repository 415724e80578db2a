// Selects the chains that the filter's text names. Draws nothing.

import { visible } from "./format.js";

/** @import { Chain } from "./types.js" */

/** A subject as the page or the CLI prints it: `node 4`, `chain/37`, `shard:7` or `chain 1, 2`. */
const SUBJECT = /(shard|chain|node)[ :/](\d+(?:, \d+)*)/;
const TERM = new RegExp(`${SUBJECT.source}(?!\\S)|\\S+`, "g");

/**
 * Returns the chains that match every term. Reasons count only if nothing matches without them,
 * because a short boundary such as `a` or `3` is also a word of many reasons.
 * @param {Chain[]} chains
 * @param {string} query
 */
export function filterChains(chains, query) {
  const terms = [...visible(query).toLowerCase().matchAll(TERM)];
  const named = chains.filter((chain) => terms.every((term) => names(term, chain)));
  if (named.length > 0) return named;
  return chains.filter((chain) => {
    const reason = words(`${chain.state} ${chain.why.toLowerCase()}`);
    return terms.every((term) => names(term, chain) || reason.includes(words(term[0])));
  });
}

/**
 * Returns true if a term is a chain's number or state, one of its nodes, or a part of its range.
 * @param {RegExpExecArray} term
 * @param {Chain} chain
 */
function names([text, kind, list], chain) {
  const ids = list?.split(", ") ?? [text];
  const nodes = [...chain.members, ...chain.learners].map((it) => it.node);
  const own = kind === "node" ? nodes : [String(chain.shard)];
  const range = visible(`[${chain.start || "−∞"}, ${chain.end ?? "+∞"})`).toLowerCase();
  return own.some((id) => ids.includes(id)) || text === chain.state || range.includes(text);
}

/**
 * Returns a text's words between single spaces, so that a search finds only whole words.
 * @param {string} text
 */
function words(text) {
  return ` ${text.replace(/[\s(),:;`]+/g, " ").trim()} `;
}

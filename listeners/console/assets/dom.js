// Builds and updates elements. A string always becomes a text node, and is never parsed as markup.

import { visible } from "./format.js";

/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {Record<string, string | number | null>} Attributes */

/**
 * @param {Element} element
 * @param {Attributes | string} attributes A string is the class.
 * @param {(Child | Child[])[]} children
 */
function fill(element, attributes, children) {
  const all = typeof attributes === "string" ? { class: attributes || null } : attributes;
  for (const [name, value] of Object.entries(all)) {
    if (value !== null) element.setAttribute(name, String(value));
  }
  for (const child of children.flat()) {
    if (child) element.append(typeof child === "string" ? visible(child) : child);
  }
  return element;
}

/**
 * Returns an HTML element.
 * @param {string} tag
 * @param {Attributes | string} attributes
 * @param {(Child | Child[])[]} children
 */
export function h(tag, attributes = "", ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * Returns an SVG element.
 * @param {string} tag
 * @param {Attributes | string} attributes
 * @param {(Child | Child[])[]} children
 */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/**
 * Returns an element of `index.html`.
 * @param {string} id
 */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no #${id}`);
  return element;
}

/**
 * Makes the content of an element equal to `children`. An element whose position and tag stay the
 * same is changed in place, so it keeps its focus, selection and scroll position.
 * @param {string} id
 * @param {(Child | Child[])[]} children
 */
export function show(id, ...children) {
  patchChildren(byId(id), h("div", "", ...children));
}

/**
 * @param {Element} target
 * @param {Element} source
 */
function patchChildren(target, source) {
  const [present, wanted] = [[...target.childNodes], [...source.childNodes]];
  wanted.forEach((next, at) => {
    const old = present[at];
    if (!old) {
      target.append(next);
    } else if (old.nodeName !== next.nodeName) {
      old.replaceWith(next);
    } else if (old instanceof Element && next instanceof Element) {
      patchAttributes(old, next);
      patchChildren(old, next);
    } else if (old.nodeValue !== next.nodeValue) {
      old.nodeValue = next.nodeValue;
    }
  });
  present.slice(wanted.length).forEach((old) => old.remove());
}

/**
 * @param {Element} target
 * @param {Element} source
 */
function patchAttributes(target, source) {
  for (const name of target.getAttributeNames()) {
    if (!source.hasAttribute(name)) target.removeAttribute(name);
  }
  for (const { name, value } of source.attributes) {
    if (target.getAttribute(name) !== value) target.setAttribute(name, value);
  }
}

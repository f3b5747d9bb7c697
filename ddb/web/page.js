// Small helpers for the DOM. Keys and values are untrusted, so text is always inserted as text, never as HTML.

export const $ = (selector) => document.querySelector(selector);

const SVG = "http://www.w3.org/2000/svg";

/** An element with these attributes and children. A string is text, never markup. */
export function element(name, attributes = {}, ...children) {
  return fill(document.createElement(name), attributes, children);
}

/** Like `element`, but for SVG. */
export function shape(name, attributes = {}, ...children) {
  return fill(document.createElementNS(SVG, name), attributes, children);
}

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") node.addEventListener(name, value);
    else if (value !== undefined && value !== false) node.setAttribute(name, value === true ? "" : value);
  }
  node.append(...children.filter((child) => child !== undefined && child !== null));
  return node;
}

/** If `focused`, which had the focus, has been removed or hidden since, give the focus to `next`. */
export function passFocus(focused, next) {
  if (!focused.isConnected || focused.closest("[hidden]")) next.focus({ preventScroll: true });
}

/** The parts of `text`. A name such as "host-8050-3fa9" gets its own element, so that no line breaks at its hyphens. */
export const unbroken = (text) => text.split(/(\S+-\S+)/).map((one, at) => (at % 2 ? element("span", {}, one) : one));

export const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

/** Set the text of `node`. If it is unchanged, leave the DOM alone, so that a selection in it survives. */
export function say(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

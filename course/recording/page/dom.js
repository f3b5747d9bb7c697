// Each part of the page describes its elements, and `patch` changes only what differs. So a button keeps its focus
// while the time runs. All text becomes text nodes, and never HTML.

const SVG = "http://www.w3.org/2000/svg";

const byId = (id) => document.getElementById(id);
const clamp = (value, low, high) => Math.max(low, Math.min(high, value));
const isKnown = (value) => value !== undefined && value !== null;
const colourOf = (term) => (Number.isInteger(term) && term > 0 ? `term${term % 7}` : "");

/** The description of an element, such as h("p.wide", {title: "…"}, "text"). A `key` tells it from its siblings. */
function h(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split(".");
  return {
    tag,
    attributes: { ...attributes, class: [...classes, attributes.class].filter(Boolean).join(" ") },
    children,
  };
}

/** The attributes with which a click runs a command of main.js. */
const does = (...words) => ({ "data-do": words.join(" "), key: words.join(" ") });
const button = (label, attributes) => h("button", attributes, label);
const drawnButton = (label, ...words) => ({ ...does(...words), role: "button", tabindex: 0, "aria-label": label });

function patch(parent, ...parts) {
  const children = parts.flat(Infinity).filter((part) => isKnown(part) && part !== false && part !== "");
  const counts = new Map();
  const keys = children.map((child) => {
    const name = `${child.tag} ${child.attributes?.key}`;
    counts.set(name, (counts.get(name) ?? 0) + 1);
    return `${name} ${counts.get(name)}`;
  });
  const old = new Map([...parent.childNodes].map((node) => [node.key, node]));
  const wanted = new Set(keys);
  for (const [key, node] of old) if (!wanted.has(key)) node.remove();
  let place = parent.firstChild;
  children.forEach((child, index) => {
    const node = old.get(keys[index]) ?? create(child, parent);
    node.key = keys[index];
    if (node === place) place = node.nextSibling;
    else parent.insertBefore(node, place);
    update(node, child);
  });
}

function create({ tag }, parent) {
  if (!tag) return document.createTextNode("");
  return document.createElementNS(tag === "svg" ? SVG : parent.namespaceURI, tag);
}

function update(node, child) {
  if (!child.tag) {
    if (node.data !== String(child)) node.data = child;
    return;
  }
  const before = node.described ?? {};
  node.described = child.attributes;
  for (const name of Object.keys({ ...before, ...child.attributes })) {
    const value = child.attributes[name];
    if (name === "key" || value === before[name]) continue;
    if (value === false || !isKnown(value)) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  patch(node, child.children);
  if ("value" in child.attributes) node.value = child.attributes.value;
}

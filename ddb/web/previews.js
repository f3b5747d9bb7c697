// The beginning of each value, for the list of keys.
//
// A value may have 16 MiB, so the list is scanned without values. This module reads only the start of a value, only
// when its line scrolls into view, and only once for each revision. A key that keeps changing is read once a second.

import { $, say, sleep } from "./page.js";
import { read } from "./stale.js";
import { previewIn } from "./values.js";

const KNOWN_MAX = 10000;
const READERS_MAX = 3; // a browser opens six connections to a server, and the trace, watch and editor need three
const REST_MS = 1000;

let known = new Map(); // for each key, the `text` of its preview and the `rev` of that value; the oldest come first
const rows = new WeakMap(); // for each table cell, the row of the listing whose value it shows
const visible = new Set(); // the cells that are in view
const reading = new Set(); // the keys whose values are being read
const resting = new Set(); // the keys that were read less than REST_MS ago

const observer = new IntersectionObserver(
  (entries) => {
    for (const { target, isIntersecting } of entries) visible[isIntersecting ? "add" : "delete"](target);
    update();
  },
  { root: $("#list"), rootMargin: "100px" },
);

/** Show the value of the listing's `row` in `cell`, as soon as that is in view. */
export function showPreview(cell, row) {
  if (!rows.has(cell)) observer.observe(cell);
  rows.set(cell, row);
  if (visible.has(cell)) updateCell(cell);
}

/** Stop looking after a `cell` that has left the table. */
export function dropPreview(cell) {
  observer.unobserve(cell);
  visible.delete(cell);
}

/** Forget all previews. Revisions of a replaced cluster are meaningless. */
export function forgetPreviews() {
  known = new Map();
}

/** The oldest previews go first, so that busy keys can't keep the readers from the others. */
function update() {
  const revOf = (cell) => known.get(rows.get(cell).name)?.rev ?? 0;
  [...visible].sort((a, b) => revOf(a) - revOf(b)).forEach(updateCell);
}

function updateCell(cell) {
  const { name, rev } = rows.get(cell);
  const found = known.get(name);
  if (found) say(cell, found.text);
  const mayRead = !document.hidden && !reading.has(name) && !resting.has(name) && reading.size < READERS_MAX;
  if (mayRead && !(found?.rev >= rev)) load(name, rev);
}

async function load(key, rev) {
  const into = known;
  reading.add(key);
  const reply = await read({ op: "get", key, brief: true });
  if (reply.ok) remember(into, key, reply.found ? reply.rev : rev, previewIn(reply));
  else await sleep(REST_MS); // the reads of other keys would fail too
  reading.delete(key);
  resting.add(key);
  update();
  await sleep(REST_MS);
  resting.delete(key);
  update();
}

function remember(into, key, rev, text) {
  into.delete(key);
  into.set(key, { rev, text });
  if (into.size > KNOWN_MAX) into.delete(into.keys().next().value);
}

document.addEventListener("visibilitychange", update);

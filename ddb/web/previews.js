// The beginning of each value, for the list of keys.
//
// A value may have 16 MiB, so the list is scanned without values. This module reads only the start of a value, only
// when its line scrolls into view, and only once for each revision. Later values come from the list's watch.

import { format, parse, peek } from "./connection.js";
import { $, say, sleep } from "./page.js";
import { preview } from "./values.js";

export const PEEK_CHARACTERS = 30000; // enough for the longest key, even if all is escaped, and for the value's start
const SHORT_CHARACTERS = 1000; // a message that goes on for longer after the value's start has a value to be cut
const KNOWN_MAX = 10000;
const READERS_MAX = 3; // a browser opens six connections to a server, and the trace, watch and editor need three
const RETRY_MS = 2000;

let known = new Map(); // for each key, the `text` of its preview and the `rev` of that value; the oldest come first
const rows = new WeakMap(); // for each table cell, the row of the listing whose value it shows
const visible = new Set(); // the cells that are in view
const reading = new Set(); // the keys whose values are being read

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

/** Take the new value of a key from a watch event. `json` is the event as it was sent, with exact numbers. */
export function notePreview({ event, key, rev, json }) {
  if (event === "put") remember(known, key, rev, previewIn(json));
}

/** Forget all previews. Revisions of a replaced cluster are meaningless. */
export function forgetPreviews() {
  known = new Map();
}

const update = () => visible.forEach(updateCell);

function updateCell(cell) {
  const { name, rev } = rows.get(cell);
  const found = known.get(name);
  if (found?.rev >= rev) say(cell, found.text);
  else if (!reading.has(name) && reading.size < READERS_MAX) read(name, rev);
}

async function read(key, rev) {
  const into = known;
  reading.add(key);
  const json = await peek({ op: "get", key }, PEEK_CHARACTERS);
  // The value may be newer than `rev`. The watch then brings that change too, so the preview ends up right.
  if (json === null) await sleep(RETRY_MS);
  else if (!(into.get(key)?.rev >= rev)) remember(into, key, rev, previewIn(json));
  reading.delete(key);
  update();
}

function remember(into, key, rev, text) {
  into.delete(key);
  into.set(key, { rev, text });
  if (into.size > KNOWN_MAX) into.delete(into.keys().next().value);
}

/** The preview of the value in `json`, which is a watch event or a reply to `get`. Its end may be missing. */
export function previewIn(json) {
  const field = ',"value":'; // this can't be part of the key, in which a quote would be escaped
  const start = json.indexOf(field) + field.length;
  if (json.length - start > SHORT_CHARACTERS) return preview(json.slice(start));
  const { found, value } = parse(json);
  return found === false ? "" : preview(format(value));
}

// The history of the key in the editor: its changes as diffs, newest first, and a button to put an old value back.

import { comparison, listing } from "./comparison.js";
import { $, element, say, sleep } from "./page.js";
import { read } from "./stale.js";
import { plainText, typeOf } from "./values.js";
import { dateAndTime, number } from "./words.js";

const PAGE_CHANGES = 20;
const LARGE_CHARACTERS = 20000;

// The history on the page: its `key` and that key's `rev`, the `limit` of one read, `putBack`, and its `last` change.
let shown = null;

/** Show the newest changes of `key`, which holds `draft`. `putBack` gets the change that the visitor wants back. */
export function showChanges({ key, rev, draft }, putBack) {
  clearChanges();
  const limit = Math.ceil(PAGE_CHANGES / (1 + draft.text.length / 100000)); // fewer changes if the values are large
  shown = { key, rev, limit, putBack, last: null, isLoading: false };
  loadOlder(shown);
}

export function clearChanges() {
  shown = null;
  $("#past").replaceChildren();
  $("#older").hidden = true;
  say($("#past-note"), "");
}

async function loadOlder(mine) {
  if (mine.isLoading) return;
  mine.isLoading = true;
  const to = mine.last ? mine.last.rev - 1 : undefined;
  const request = { op: "history", key: mine.key, to, limit: mine.limit, reverse: true };
  const reply = await read({ ...request, previous: true, versions: true, gaps: true });
  await sleep(0); // parsing a large reply took a while
  const items = [];
  for (const [at, change] of (reply.changes ?? []).entries()) {
    // If the history lacks `previous`, the next change stands in, unless there may be a gap before it.
    const next = reply.changes[at + 1];
    const before = change.previous === undefined ? next?.rev >= reply.oldest && next : change.previous;
    const [old, now] = [await versionOf(before), await versionOf(change)];
    if (shown !== mine) return;
    items.push(append(mine, change, old, now, reply.oldest));
  }
  mine.isLoading = false;
  if (shown !== mine) return;
  if (!reply.ok) return say($("#past-note"), reply.message);
  const hadFocus = document.activeElement === $("#older");
  $("#older").hidden = !reply.more;
  say($("#past-note"), mine.last ? "" : "No changes to this key are kept.");
  if (hadFocus) (items[0] ?? $("#past").lastChild).focus();
}

/** The `text` and `type` of the value that `change` has, if any. After a large value, the page gets time to respond. */
async function versionOf(change) {
  if (change?.value === undefined) return { text: "" };
  const text = plainText(change.value);
  if (text.length > LARGE_CHARACTERS) await sleep(0);
  return { text, type: typeOf(change.value) };
}

/**
 * Add `change`, which is older than those in the list, and turned the version `old` into `now`. Returns its item.
 * The history is complete from the revision `oldest` on.
 */
function append(mine, change, old, now, oldest) {
  const newer = mine.last;
  if (newer?.previous?.rev === change.rev) $("#past .replaced:last-child").remove(); // `change` wrote this value
  if (change.rev < oldest && !$("#past .gaps")) {
    const note = `Before revision ${number(oldest)}, only some versions are kept, so changes may be missing.`;
    $("#past").append(element("li", { class: "gaps" }, element("p", {}, note)));
  }
  mine.last = change;
  // Only the `previous` of the next change tells whether a value had a lease.
  const isCurrent = !newer && (change.rev >= oldest || change.rev === mine.rev);
  const putBack = !isCurrent && now.type && (() => mine.putBack({ ...change, leased: newer?.previous?.leased }));
  const isMissing = change.event === "put" && !now.type;
  const missing = isMissing && element("p", {}, "The new value had a TTL or a lease, so it isn't kept.");
  const added = item(change, title(change), putBack, missing || remark(old, now), comparison(old.text, now.text));
  $("#past").append(added);
  // The list ends with the value that its last change replaced. The history may have dropped the put that wrote it.
  const { previous } = change;
  if (previous) {
    const replaced = item(previous, "earlier value", () => mine.putBack(previous), remark({}, old), listing(old.text));
    replaced.classList.add("replaced");
    $("#past").append(replaced);
  }
  return added;
}

/** A sentence about anything that the lines of a diff can't show, or null. */
function remark(old, now) {
  if (!now.type) return null;
  if (!old.type) return element("p", {}, `Stored as ${now.text ? now.type : "empty text"}.`);
  if (old.type !== now.type) return element("p", { class: "warning" }, `Type changed from ${old.type} to ${now.type}.`);
  return old.text === now.text ? element("p", {}, "The value didn't change.") : null;
}

/** When a change was made, by whom, and whether it was a delete. */
export function title({ event, at, reason, user }) {
  const deed = [event === "delete" && (reason ?? "deleted"), user && `by ${user}`].filter(Boolean).join(" ");
  return [at && dateAndTime(at), deed].filter(Boolean).join(", "); // a watch event has no `at`
}

function item({ rev }, details, putBack, ...content) {
  // A put back adds a change to the list. So the second click of a double click might hit another value's button.
  const click = (event) => event.detail < 2 && putBack();
  const label = `Restore the value from revision ${number(rev)}`;
  const button = putBack ? element("button", { type: "button", "aria-label": label, click }, "Restore") : null;
  const heading = element("header", {}, element("small", {}, `Revision ${number(rev)}, ${details}`), button);
  return element("li", { tabindex: -1 }, heading, ...content);
}

$("#older").addEventListener("click", () => loadOlder(shown));

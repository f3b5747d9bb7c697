// The history of the key in the editor: its changes as diffs, newest first, and a button to put an old value back.

import { ask } from "./connection.js";
import { $, element, say } from "./page.js";
import { shortened, valueText } from "./values.js";
import { number } from "./words.js";

const PAGE_CHANGES = 20;
const LINES_MAX = 400; // a diff shows so many lines of a value, and so many characters of a line
const LINE_CHARACTERS_MAX = 2000;

// The history on the page: its `key`, the `limit` of one read, the callback `putBack`, and its `last` change.
let shown = null;

/** Show the newest changes of `key`, whose value is `text`. `putBack` gets the change that the visitor wants back. */
export function showChanges({ key, text }, putBack) {
  clearChanges();
  const limit = Math.ceil(PAGE_CHANGES / (1 + text.length / 100000)); // fewer changes if the values are large
  shown = { key, limit, putBack, last: null, isLoading: false };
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
  const request = { op: "history", key: mine.key, to, limit: mine.limit, reverse: true, previous: true };
  const reply = await ask(request, true);
  mine.isLoading = false;
  if (shown !== mine) return;
  if (!reply.ok) return say($("#past-note"), reply.message);
  const hadFocus = document.activeElement === $("#older");
  const items = append(mine, reply.changes);
  $("#older").hidden = !reply.more;
  say($("#past-note"), mine.last ? "" : "No recent changes to this key. Older history is not kept.");
  if (hadFocus) (items[0] ?? $("#past").lastChild).focus();
}

/** Add `changes`, which are older than those in the list. Returns their list items. */
function append(mine, changes) {
  if (!changes.length) return [];
  $("#past .replaced")?.remove(); // the first of `changes` is the one that wrote this value
  const items = changes.map((change, at) => {
    const newer = mine.last;
    mine.last = change;
    // Only the `previous` of the next change tells whether a value had a lease.
    const putBack = () => mine.putBack({ ...change, leased: newer?.previous?.leased });
    // A node of an earlier release sends no `previous`.
    const before = change.previous === undefined ? changes[at + 1] : change.previous;
    const isOldValue = newer && change.event === "put";
    return item(change, title(change), difference(lines(before), lines(change)), isOldValue && putBack);
  });
  // The list ends with the value that its last change replaced. The history may have dropped the put that wrote it.
  const { previous } = mine.last;
  if (previous) {
    const text = lines(previous).map((line) => `  ${cut(line)}\n`);
    items.push(item(previous, "earlier value", text, () => mine.putBack(previous)));
    items.at(-1).classList.add("replaced");
  }
  $("#past").append(...items);
  return items;
}

/** When a change was made, by whom, and whether it was a delete. */
export function title({ event, at, reason, user }) {
  const deed = [event === "delete" && (reason ?? "deleted"), user && `by ${user}`].filter(Boolean).join(" ");
  return [at && new Date(at).toLocaleString(), deed].filter(Boolean).join(", "); // a watch event has no `at`
}

function item({ rev }, details, text, putBack) {
  // A put back adds a change to the list. So the second click of a double click might hit another value's button.
  const click = (event) => event.detail < 2 && putBack();
  const label = `Restore the value from revision ${number(rev)}`;
  const button = putBack ? element("button", { type: "button", "aria-label": label, click }, "Restore") : null;
  const heading = element("div", {}, element("small", {}, `Revision ${number(rev)}, ${details}`), button);
  return element("li", { tabindex: -1 }, heading, element("pre", {}, ...text));
}

/** The lines of the value that `change` has, if any. */
function lines(change) {
  if (change?.value === undefined) return [];
  const all = valueText(change.value).split("\n", LINES_MAX + 1);
  return all.length > LINES_MAX ? [...all.slice(0, -1), "…"] : all;
}

const cut = (line) => shortened(line, LINE_CHARACTERS_MAX);

/** A diff of the lines `old` and `now`, computed from their longest common subsequence. */
function difference(old, now) {
  const longest = Array.from({ length: old.length + 1 }, () => new Uint16Array(now.length + 1));
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = now.length - 1; j >= 0; j--) {
      longest[i][j] = old[i] === now[j] ? longest[i + 1][j + 1] + 1 : Math.max(longest[i + 1][j], longest[i][j + 1]);
    }
  }
  const lines = [];
  for (let i = 0, j = 0; i < old.length || j < now.length; ) {
    const isOut = i < old.length && (j >= now.length || longest[i + 1][j] >= longest[i][j + 1]);
    if (i < old.length && j < now.length && old[i] === now[j]) lines.push(`  ${cut((i++, now[j++]))}\n`);
    else lines.push(isOut ? element("del", {}, `- ${cut(old[i++])}\n`) : element("ins", {}, `+ ${cut(now[j++])}\n`));
  }
  return lines;
}

$("#older").addEventListener("click", () => loadOlder(shown));

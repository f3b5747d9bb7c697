// The view of the keys: a search by prefix, a breadcrumb, and a table of folders and keys.
//
// The view's only state is the prefix, which is kept in the URL as `#keys/PREFIX`. So a folder is a plain link, and the
// browser's history and bookmarks work.

import { cluster } from "./connection.js";
import { deletedButton, noteDeleted, offerDeleted } from "./deleted.js";
import { choose, create, forget, refresh } from "./editor.js";
import { Listing } from "./listing.js";
import { $, element, passFocus, say } from "./page.js";
import { dropPreview, forgetPreviews, showPreview } from "./previews.js";
import { keyIn, keyText } from "./values.js";
import { count, number } from "./words.js";

const CHECK_MS = 1000;

let listing = null;
let lines = new Map(); // the table's <tr> elements, by the name of their key or folder
let chosen = ""; // the key that was clicked last
let listed = cluster;

const isSeen = () => !document.hidden && !$("#keys").hidden;
const folder = () => listing.prefix.slice(0, listing.prefix.lastIndexOf("/") + 1);
const shortName = (name) => keyText(name.slice(folder().length) || name);
const addressOf = (prefix) => `#keys/${encodeURIComponent(prefix).replaceAll("%2F", "/")}`;

function prefixInAddress() {
  const text = location.hash.slice("#keys/".length);
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // not valid percent-encoding, such as a hand-typed "100%"
  }
}

/** List the keys with the prefix that is in the URL. */
export function find() {
  const prefix = prefixInAddress();
  $("#find").value = keyText(prefix);
  list(prefix);
}

function list(prefix) {
  const hadFocus = document.activeElement.closest("#list, #breadcrumb");
  listing?.close();
  listing = new Listing(prefix, show, noteDeleted, isSeen);
  offerDeleted(prefix, keyButton);
  showBreadcrumb();
  show();
  if (hadFocus) $("#list").focus({ preventScroll: true }); // the link that had the focus was just removed
}

function showBreadcrumb() {
  let path = "";
  const links = ["", ...(folder().match(/[^/]*\//g) ?? [])].map((name) => {
    path += name;
    const attributes = { href: addressOf(path), "aria-current": path === folder() && "location" };
    return element("li", {}, element("a", attributes, name ? keyText(name) : "All keys"));
  });
  $("#breadcrumb").replaceChildren(...links);
}

/** Bring the table up to date. A line that stays is not moved, so it keeps the focus. */
function show() {
  const [old, body, focused] = [lines, $("#list tbody"), document.activeElement];
  lines = new Map(listing.rows.map((row) => [row.name, old.get(row.name) ?? newLine(row)]));
  for (const [name, line] of old) {
    if (lines.has(name)) continue;
    dropPreview(line.cells[1]);
    line.remove();
  }
  let next = body.firstChild;
  for (const { name, isFolder, version, rev } of listing.rows) {
    const line = lines.get(name);
    if (line === next) next = line.nextSibling;
    else body.insertBefore(line, next);
    line.classList.toggle("chosen", !isFolder && name === chosen);
    if (isFolder) continue;
    showPreview(line.cells[1], { name, rev });
    say(line.cells[2], number(version));
    say(line.cells[3], number(rev));
  }
  say($("#found"), summary(listing));
  $("#more").hidden = !listing.hasMore || !listing.rows.length;
  passFocus(focused, $("#list"));
}

function newLine({ name, isFolder }) {
  const text = shortName(name);
  const control = isFolder ? element("a", { href: addressOf(name), title: text }, text) : keyButton(name);
  const value = element("td", { click: () => getSelection().isCollapsed && control.click() });
  return element("tr", {}, element("td", {}, control), value, element("td"), element("td"));
}

/** The button that opens `key` in the editor. */
function keyButton(key) {
  const text = shortName(key);
  const remark = key === folder() ? element("small", {}, " key with the same name as this folder") : null;
  return element("button", { click: () => choose(key) && mark(key), title: text }, text, remark);
}

function mark(key) {
  chosen = key;
  show();
}

function summary({ prefix, rows, total, failure, isLoading, hasMore }) {
  if (failure?.error === "forbidden") return `${failure.message} You can also enter a prefix that you have access to.`;
  if (failure) return failure.message;
  if (isLoading) return "Loading …";
  if (!rows.length) return prefix ? "No keys match this prefix." : "There are no keys yet.";
  const folders = rows.filter((row) => row.isFolder).length;
  const keys = rows.length - folders;
  const here = [folders && count(folders, "folder"), keys && count(keys, "key")].filter(Boolean).join(" and ");
  const all = total !== null && (folders || hasMore) ? ` (${count(total, "key")} in total)` : "";
  return `${here}${hasMore ? " so far" : ""}${all}`;
}

setInterval(() => {
  const isReplaced = listed && listed !== cluster;
  listed = cluster;
  if (isReplaced) {
    forget("A different cluster is now running at this address.");
    forgetPreviews();
  }
  if (listing && (isReplaced || listing.isOutdated)) list(listing.prefix);
  if (isSeen()) refresh();
}, CHECK_MS);

// --- what the visitor does

$("#find").addEventListener("input", ({ target }) => {
  // Replace lone surrogates, for which `encodeURIComponent` would throw.
  const prefix = keyIn(target.value).replace(/\p{Cs}/gu, "\ufffd");
  list(prefix);
  history.replaceState(null, "", addressOf(prefix));
});
$("#more").addEventListener("click", () => listing.loadMore());
$("#new").addEventListener("click", () => create(folder()) && mark(""));

// The arrow keys move through the search field, the table and the deleted keys. Escape leaves the editor.
$("#editor").addEventListener("keydown", ({ key, isComposing }) => {
  if (key !== "Escape" || isComposing) return;
  (lines.get(chosen)?.querySelector("button") ?? deletedButton(chosen) ?? $("#list")).focus();
});
$("#browse").addEventListener("keydown", (event) => {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step || event.isComposing || event.altKey || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  const stops = [$("#find"), ...$("#browse").querySelectorAll("#list a, #list button, summary, #gone button")];
  stops[Math.max(0, stops.indexOf(event.target)) + step]?.focus();
});

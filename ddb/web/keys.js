// The view of the keys: a search field, a breadcrumb, and a table of the folders and keys that start with its text.
//
// The prefix and the open key are kept in the URL, as `#keys/PREFIX?key=KEY`. So folders and keys are plain links, and
// reloading, bookmarks and the browser's history work.

import { cluster } from "./connection.js";
import { deletedLink, noteDeleted, offerDeleted } from "./deleted.js";
import { choose, chosen, close, create, forget, isChosenGone, refresh } from "./editor.js";
import { Listing } from "./listing.js";
import { $, element, passFocus, say } from "./page.js";
import { dropPreview, forgetPreviews, showPreview } from "./previews.js";
import { searchFor } from "./search.js";
import { isStale } from "./stale.js";
import { readable } from "./user.js";
import { keyIn, keyText } from "./values.js";
import { count, number } from "./words.js";

const CHECK_MS = 1000;

let listing = null;
let lines = new Map(); // the table's <tr> elements, by the name of their key or folder
let listed = cluster;

const isSeen = () => !document.hidden && !$("#keys").hidden;
const folder = () => listing.prefix.slice(0, listing.prefix.lastIndexOf("/") + 1);
const shortName = (name) => keyText((name.startsWith(listing.prefix) && name.slice(folder().length)) || name);
const foundLink = (key) => [...$("#matches").querySelectorAll("a")].find((link) => link.title === keyText(key));
const linkTo = (key) => lines.get(key)?.querySelector("a") ?? foundLink(key) ?? deletedLink(key) ?? $("#list");

// --- the URL

const encoded = (text) => encodeURIComponent(text).replaceAll("%2F", "/");
const addressOf = (prefix, key) => `#keys/${encoded(prefix)}${key ? `?key=${encoded(key)}` : ""}`;

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // not valid percent-encoding, such as a hand-typed "100%"
  }
}

/** List the prefix and open the key that are in the URL. */
export function find() {
  const [prefix, key = ""] = location.hash.slice("#keys/".length).split(/\?key=(.*)/s, 2).map(decoded);
  $("#find").value = keyText(prefix);
  if (prefix !== listing?.prefix) list(prefix);
  const isKept = key !== chosen && !(key ? choose(key) : close()); // because it has unsaved changes
  if (isKept) history.pushState(null, ""); // don't overwrite the entry that the visitor went back to
  showAddress();
}

/** Bring the URL up to date, and the link to this tab, so that the visitor returns to the same place. */
function showAddress() {
  const address = addressOf(listing.prefix, chosen);
  $("#to-keys").href = address;
  if (!$("#keys").hidden) history.replaceState(null, "", address);
}

/** Add an entry to the browser's history, so that Back returns to the open key. */
const rememberKey = () => chosen && history.pushState(null, "");

// --- the list

function list(prefix) {
  const hadFocus = document.activeElement.closest("#list, #breadcrumb");
  listing?.close();
  listing = new Listing(prefix, show, noteDeleted, isSeen);
  offerDeleted(prefix, keyLink);
  searchFor("");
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

/** The rows for a user who may not list `prefix`: the longer prefixes that this user may read. */
const readableIn = (prefix) =>
  readable.filter((name) => name !== prefix && name.startsWith(prefix)).map((name) => ({ name, isFolder: true }));

/** Bring the table up to date. A line that stays is not moved, so it keeps the focus. */
function show() {
  const [old, body, focused] = [lines, $("#list tbody"), document.activeElement];
  const rows = listing.failure?.error === "forbidden" ? readableIn(listing.prefix) : listing.rows;
  lines = new Map(rows.map((row) => [row.name, old.get(row.name) ?? newLine(row)]));
  for (const [name, line] of old) {
    if (lines.has(name)) continue;
    dropPreview(line.cells[1]);
    line.remove();
  }
  let next = body.firstChild;
  for (const { name, isFolder, version, rev } of rows) {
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
  showMatches(listing);
}

/** Also find the keys that contain the prefix further on, unless the visitor is just browsing a folder. */
function showMatches({ prefix, rows, isLoading, failure }) {
  const isFolder = prefix.endsWith("/");
  const text = isFolder && (rows.length || (isLoading && !failure)) ? "" : prefix;
  searchFor(text, (key) => keyLink(key, keyText(key)));
  $("#browse").classList.toggle("unlisted", !!text && !rows.length && !(isFolder && failure));
  $("#matches .chosen")?.classList.remove("chosen");
  foundLink(chosen)?.classList.add("chosen");
  foundLink(chosen)?.classList.toggle("deleted", isChosenGone());
}

function newLine({ name, isFolder }) {
  const title = shortName(name);
  const control = isFolder ? element("a", { class: "folder", href: addressOf(name), title }, title) : keyLink(name);
  const value = element("td", { click: () => getSelection().isCollapsed && control.click() });
  return element("tr", {}, element("td", {}, control), value, element("td"), element("td"));
}

/** The link that opens `key` in the editor. If the key is open already, a click reads it again. */
function keyLink(key, text = shortName(key)) {
  const remark = key === folder() ? element("small", {}, " key with the same name as this folder") : null;
  const click = () => key === chosen && choose(key);
  return element("a", { href: addressOf(listing.prefix, key), click, title: text }, text, remark);
}

function summary({ prefix, rows, total, failure, isLoading, hasMore }) {
  if (failure?.error === "forbidden" && lines.size) return "You may read only the keys with these prefixes.";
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
  if (listing && (isReplaced || (listing.isOutdated && !isStale))) list(listing.prefix);
  if (!isSeen()) return;
  refresh();
  showMatches(listing);
}, CHECK_MS);

// --- what the visitor does

$("#find").addEventListener("input", ({ target }) => {
  // Replace lone surrogates, for which `encodeURIComponent` would throw.
  const prefix = keyIn(target.value).replace(/\p{Cs}/gu, "\ufffd");
  list(prefix);
  showAddress();
});
$("#find").addEventListener("keydown", ({ key }) => key === "Enter" && list(listing.prefix)); // search again
$("#more").addEventListener("click", () => listing.loadMore());
$("#new").addEventListener("click", () => {
  rememberKey();
  create(folder());
});
$("#close").addEventListener("click", () => {
  const link = linkTo(chosen);
  rememberKey();
  if (close()) link.focus();
});
$("#editor").addEventListener("chosen", () => {
  showAddress();
  show();
});
// The listing's watch reports only the keys with its prefix.
$("#editor").addEventListener("written", ({ detail }) => detail.key.startsWith(listing.prefix) || noteDeleted(detail));
addEventListener("stale", () => ($("#new").disabled = isStale));

// The arrow keys move through the search field, the table and the lists below it. Escape leaves the editor.
$("#editor").addEventListener("keydown", ({ key, isComposing }) => {
  if (key === "Escape" && !isComposing) linkTo(chosen).focus();
});
$("#browse").addEventListener("keydown", (event) => {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step || event.isComposing || event.altKey || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  const stops = [$("#find"), ...$("#browse").querySelectorAll("#list a, #matches a, summary, #gone a")];
  stops[Math.max(0, stops.indexOf(event.target)) + step]?.focus();
});

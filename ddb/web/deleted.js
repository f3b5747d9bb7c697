// The deleted keys that are in the listed folder or match the search. This is how a person gets to their old values.
//
// Keys inside folders are included, because a folder vanishes with its last key. The history sends the values of puts
// too, so the search runs only when the visitor asks for it.

import { title } from "./changes.js";
import { $, element, passFocus, say } from "./page.js";
import { folded, isSearching } from "./search.js";
import { read } from "./stale.js";
import { canRead, readable, readStatus } from "./user.js";
import { count } from "./words.js";

const PAGE_KEYS = 100;
const KEYS_MAX = 5000; // keys that others delete can grow the list up to this many
const HISTORY_CHANGES = 1000;
const INTERNAL = "ddb/"; // locks, queues and jobs delete their keys all the time

let offer = null; // the `prefix` to search, and `link(key)`, which makes the link that opens a key
let search = null; // the state of the search, while its list is open

/** Close the list. When the visitor opens it again, it shows the deleted keys for the text `prefix`. */
export function offerDeleted(prefix, link) {
  offer = { prefix, link };
  $("#deleted").open = false;
  reset();
}

/** Keep an open list up to date with a `change` from a watch or the editor. */
export function noteDeleted(change) {
  if (!search || !isWanted(change)) return;
  const { items, seen } = search;
  const wasListed = items.has(change.key);
  const focused = document.activeElement;
  items.get(change.key)?.remove();
  passFocus(focused, $("#deleted summary"));
  items.delete(change.key);
  if (change.event === "delete" && items.size < KEYS_MAX) $("#gone").prepend(newItem(change));
  else if (wasListed) seen.add(change.key);
  if (!search.isLoading) showSummary();
}

/** The link to `key`, if that is in the list. */
export const deletedLink = (key) => search?.items.get(key)?.firstChild;

function reset() {
  search = null;
  say($("#gone-note"), "");
  $("#gone").replaceChildren();
  $("#gone-more").hidden = true;
}

/** Whether `change` is about a key that belongs in the list. Internal keys do only if the visitor asks for them. */
function isWanted({ event, key }) {
  if (!key.startsWith(offer.prefix) && !(isSearching() && folded(key).includes(folded(offer.prefix)))) return false;
  const isInternal = key.startsWith(INTERNAL) && !offer.prefix.startsWith(INTERNAL);
  search.hasInternal ||= isInternal && event === "delete";
  return !isInternal;
}

function start() {
  reset();
  search = {
    prefixes: null, // the prefixes whose history is left to read
    hasInternal: false, // whether an internal key was left out
    items: new Map(), // the list's <li> elements, by key
    seen: new Set(), // the keys whose newest change the search has passed
    changes: [], // the changes that were read but not looked at yet; the newest is last
    to: undefined, // the revision at which the next read starts
    hasMore: true, // whether the history has older changes
    oldest: 1, // the history is complete from this revision on
  };
  loadMore(search);
}

/** Go back in the history until it has yielded another page of deleted keys, or ends. */
async function loadMore(mine) {
  if (mine.isLoading) return;
  mine.isLoading = true;
  say($("#gone-note"), "Searching …");
  let failure = null;
  for (let wanted = PAGE_KEYS; wanted && !failure && (mine.changes.length || mine.hasMore); ) {
    if (!mine.changes.length) failure = await readPage(mine);
    if (search !== mine) return;
    const change = mine.changes.pop();
    if (!change || !isWanted(change) || mine.seen.has(change.key)) continue;
    mine.seen.add(change.key);
    const isGone = change.event === "delete" && (change.rev >= mine.oldest || !(await exists(change.key)));
    if (search !== mine) return;
    if (!isGone || mine.items.has(change.key)) continue;
    $("#gone").append(newItem(change));
    wanted -= 1;
  }
  mine.isLoading = false;
  showSummary();
  if (failure) say($("#gone-note"), failure);
}

/** Read the next page of the history. Returns the message of a failure, or null. */
async function readPage(mine) {
  if (!mine.prefixes) {
    await readStatus(); // the user's rights may be unknown yet
    const scope = isSearching() ? "" : offer.prefix;
    const inside = readable.filter((prefix) => prefix.startsWith(scope));
    mine.prefixes = canRead(scope) || !inside.length ? [scope] : inside;
  }
  const request = { op: "history", prefix: mine.prefixes[0], to: mine.to, limit: HISTORY_CHANGES, reverse: true };
  const reply = await read({ ...request, versions: true }, JSON.parse);
  if (!reply.ok) return reply.message;
  mine.changes = reply.changes.reverse();
  mine.to = reply.more ? mine.changes[0].rev - 1 : undefined;
  if (!reply.more) mine.prefixes.shift();
  [mine.hasMore, mine.oldest] = [mine.prefixes.length > 0, reply.oldest];
  return null;
}

/** Whether `key` exists. Older versions have gaps, so they may lack the put that created it again. */
const exists = async (key) => (await read({ op: "get", key, brief: true }, JSON.parse)).found;

function newItem(change) {
  const item = element("li", {}, offer.link(change.key), element("small", {}, title(change)));
  search.items.set(change.key, item);
  return item;
}

function showSummary() {
  const hasMore = search.hasMore || search.changes.length > 0;
  const found = search.items.size ? count(search.items.size, "deleted key") : "No deleted keys";
  const gaps = search.oldest > 1 ? " Older deletions may be missing." : "";
  const internal = search.hasInternal ? ` To see internal keys, search for “${INTERNAL}”.` : "";
  say($("#gone-note"), `${found} ${hasMore ? "so far." : `in the history.${gaps}`}${internal}`);
  if (!hasMore && document.activeElement === $("#gone-more")) $("#deleted summary").focus();
  $("#gone-more").hidden = !hasMore;
}

$("#deleted").addEventListener("toggle", () => ($("#deleted").open ? start() : reset()));
$("#gone-more").addEventListener("click", () => loadMore(search));

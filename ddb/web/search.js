// Finds the keys whose names contain a text, in any letter case.
//
// The database can only list keys by prefix. So the page reads the names of all keys that the user may read, without
// their values. It reads one small page at a time and rests after each, so that other clients don't have to wait.

import { $, element, passFocus, say, sleep } from "./page.js";
import { read } from "./stale.js";
import { canRead, readable, readStatus } from "./user.js";
import { count } from "./words.js";

const PAGE_KEYS = 1000;
const KEYS_MAX = 200000; // a search stops after this many keys or matches, until the visitor asks for more
const MATCHES_MAX = 500;
const TYPING_MS = 200; // the wait before a search begins, because the visitor may still be typing
const REST_MS = 5;

const matches = $("#matches");
let search = null; // its `text` and `link`, the `prefixes` that are left, the key to `start` at, and the keys `seen`

/** `text` without its letter case. Both conversions are needed, for letters such as "İ", "ß" and the final sigma. */
export const folded = (text) => text.toLowerCase().replaceAll("i\u0307", "i").toUpperCase().normalize();

export const isSearching = () => search !== null;

/** Search for `text`, unless that is the current search. "" ends it. `link(key)` makes the link that opens a key. */
export function searchFor(text, link) {
  if (text === (search?.text ?? "")) return;
  search = text ? { text, link, prefixes: null, start: "", seen: 0 } : null;
  [matches, $("#searched")].forEach((one) => one.replaceChildren());
  $("#containing").hidden = !search;
  if (search) proceed(search);
}

async function proceed(mine) {
  const { text, link } = mine;
  const part = folded(text);
  const isListed = (key) => key.startsWith(text) && canRead(text); // the table has these keys
  const [seenMax, matchesMax] = [mine.seen + KEYS_MAX, matches.children.length + MATCHES_MAX];
  const focused = document.activeElement;
  $("#further").hidden = true;
  passFocus(focused, matches.lastChild?.firstChild ?? $("#find"));
  say($("#searched"), "Searching …");
  await sleep(TYPING_MS);
  let reply = search === mine && (await readStatus());
  if (reply.ok) mine.prefixes ??= [...readable];
  while (search === mine && reply.ok && mine.prefixes.length) {
    const request = { op: "scan", prefix: mine.prefixes[0], start: mine.start, limit: PAGE_KEYS };
    reply = await read({ ...request, keys_only: true, columns: true }, JSON.parse);
    if (search !== mine || !reply.ok) break;
    for (const key of reply.keys) {
      if (mine.seen === seenMax) return finish(mine, `It stopped after reading ${count(seenMax, "key")}.`);
      if (matches.children.length === matchesMax) return finish(mine, `It stops every ${MATCHES_MAX} matches.`);
      if (folded(key).includes(part) && !isListed(key)) matches.append(element("li", {}, link(key)));
      [mine.start, mine.seen] = [`${key}\0`, mine.seen + 1];
    }
    if (!reply.more) [mine.prefixes, mine.start] = [mine.prefixes.slice(1), ""];
    await sleep(REST_MS);
  }
  if (search === mine) finish(mine, reply.message);
}

/** Sum up the search. `why` is the reason why it has stopped early, if it has. */
function finish({ text }, why) {
  const found = matches.children.length;
  const kind = `${$("#browse:not(.unlisted) #list td") ? "other " : ""}key`;
  const whose = canRead("") ? "" : " that you may read";
  const result = `${found ? count(found, kind) : `No ${kind}s`}${whose} contain${found === 1 ? "s" : ""}`;
  $("#further").hidden = !why;
  say($("#searched"), `${result} “${text}”${why ? ` so far. The search is incomplete. ${why}` : "."}`);
}

$("#further").addEventListener("click", () => proceed(search));

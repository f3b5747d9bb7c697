// The keys: found by prefix, page by page, and edited on the condition that nobody else has changed them.

import { ask, cluster, format, parse, server, stream } from "./connection.js";
import { $, element, say } from "./page.js";
import { number } from "./words.js";

const PAGE = 1000;
const ROWS_MAX = 5000; // that come by themselves, while others write
const SHOW_MS = 250; // between two updates of the list, however many changes there are

const rows = []; // { key, item }, in the order of their keys
let [search, choice, total, more, end] = [0, 0, 0, false, ""]; // if there are `more` keys, all up to `end` are listed
let open = { key: "", rev: 0, text: "" }; // what is in the editor; `rev` 0: there is no such key yet
let changes = new Map(); // that came since the list was last updated
let reading = new AbortController(); // of the watch
const isSaved = () => $("#value").value === open.text || confirm("Discard your unsaved changes?");

// --- values as text: a string stands for itself, unless it could be taken for something else

export function valueIn(text) {
  try {
    return parse(text);
  } catch {
    return text;
  }
}
const isJson = (text) => valueIn(text) !== text;

/** Warn that `text` will not be stored as text. */
export const hint = (text) =>
  isJson(text) && !/^\s*"/.test(text) ? `Stored as ${typeof JSON.parse(text)}. For text, put it in quotes.` : "";

/** The inverse of `valueIn`. */
const show = (value) => {
  const text = format(value, 2);
  return text[0] === '"' && !isJson(value) && !/[^\P{Cc}\n\t]/u.test(value) ? value : text;
};

/** A key in one line: as it is, or else as JSON. `keyIn` is the inverse. */
const line = (key) => (key[0] === '"' || /\p{Cc}/u.test(key) ? JSON.stringify(key) : key);
const keyIn = (text) => (text[0] === '"' && isJson(text) ? JSON.parse(text) : text);
const wanted = () => keyIn($("#find").value);

// --- the list

/** Show the keys from the beginning, and go on with what changes. */
export async function find() {
  const mine = ++search;
  reading.abort();
  changes.clear();
  rows.length = 0;
  end = "";
  $("#list").replaceChildren();
  const rev = await next();
  await count();
  if (rev) watch(wanted(), rev + 1, mine);
  else setTimeout(() => mine === search && find(), 2000);
}

async function count() {
  const mine = search;
  const reply = await ask({ op: "count", prefix: wanted() }, true);
  if (!reply.ok || mine !== search) return;
  total = reply.count;
  tell();
}

async function next() {
  const mine = search;
  const start = end && { start: `${end}\0` };
  const reply = await ask({ op: "scan", prefix: wanted(), limit: PAGE, keys_only: true, ...start }, true);
  if (mine !== search) return 0;
  if (!reply.ok) return say($("#found"), reply.message);
  more = reply.more;
  end = reply.items.at(-1)?.key ?? end;
  reply.items.forEach(add);
  tell();
  return reply.rev;
}

/** The number of rows before `key`. */
const place = (key) => rows.findLastIndex((row) => row.key < key) + 1;

/** Put a key into the list, or show its new revision. */
function add({ key, rev }) {
  const at = place(key);
  if (rows[at]?.key === key) return say(rows[at].item.querySelector("small"), number(rev));
  const parts = [element("span", {}, line(key)), element("small", {}, number(rev))];
  const item = element("li", {}, element("button", { click: () => isSaved() && choose(key) }, ...parts));
  $("#list").insertBefore(item, rows[at]?.item ?? null);
  rows.splice(at, 0, { key, item });
}

function tell() {
  say($("#found"), `${number(rows.length)} of ${number(Math.max(total, rows.length))}`);
  $("#more").hidden = !more;
}

// --- live updates

/** Whether somebody looks at the keys. If not, they are not watched. */
const isSeen = () => !document.hidden && location.hash === "#keys";
let [watched, listed] = [server, cluster];
setInterval(() => {
  if (!isSeen() || watched !== server) reading.abort();
  if (listed && listed !== cluster) {
    say($("#told"), "The cluster was replaced by another one.");
    open.rev = 0;
    find();
  }
  listed = cluster;
}, 500);

async function watch(prefix, from, mine) {
  while (mine === search) {
    reading = new AbortController();
    watched = server;
    const path = `/watch?prefix=${encodeURIComponent(prefix)}&from=${from}`;
    try {
      for await (const event of isSeen() ? stream(path, parse, reading.signal) : []) {
        if (event.error === "compacted") return find();
        if (event.event === "error") break;
        if (event.rev) from = event.more ? from : event.rev + 1;
        if (event.key === undefined) continue;
        if (!changes.size) setTimeout(update, SHOW_MS);
        changes.set(event.key, event);
      }
    } catch {
      // the node is gone: the next one goes on
    }
    await new Promise((done) => setTimeout(done, 500));
  }
}

function update() {
  const now = changes;
  changes = new Map();
  const most = Math.max(ROWS_MAX, rows.length);
  for (const [key, event] of now) {
    if (!key.startsWith(wanted())) continue;
    if (event.event === "delete") {
      const at = place(key);
      if (rows[at]?.key === key) rows.splice(at, 1)[0].item.remove();
    } else if (!more || key <= end) add(event);
    const isOpen = key === open.key && keyIn($("#key").value) === key; // or the visitor is typing another one
    if (isOpen && event.rev > open.rev && (open.rev || event.event === "put")) changed(event);
  }
  if (rows.length > most) {
    rows.splice(most).forEach(({ item }) => item.remove());
    [more, end] = [true, rows.at(-1).key];
  }
  if ([...now.values()].some((event) => event.version === 1 || event.event === "delete")) count();
}

/** Somebody else has changed the key in the editor. */
function changed({ rev, value }) {
  if ($("#value").value === open.text && value !== undefined) return load({ key: open.key, rev, value });
  const gone = open.lease ? "This key was deleted, or its lease has ended" : "Somebody has deleted this key";
  return say($("#told"), `${value === undefined ? gone : "Somebody has changed this key"}: revision ${rev}.`);
}

// --- the editor

async function choose(key) {
  const mine = ++choice;
  const reply = await ask({ op: "get", key }, true);
  if (mine !== choice) return;
  if (reply.ok) load(reply.found ? reply : { key, rev: 0, value: "" }, "There is no such key yet.");
  else say($("#told"), reply.message);
  $("#editor").scrollIntoView({ block: "nearest" });
}

async function load({ key, rev, value }, absent) {
  const mine = (open = { key, rev, text: "" });
  $("#key").value = line(key);
  $("#value").value = show(value);
  open.text = $("#value").value;
  say($("#type"), hint(open.text));
  $("#conflict").hidden = true;
  say($("#told"), rev ? `Revision ${number(rev)}` : absent);
  $("#past").replaceChildren();
  const limit = Math.ceil(20 / (1 + open.text.length / 100000));
  const { changes = [] } = await ask({ op: "history", key, limit, reverse: true }, true);
  if (open === mine) $("#past").replaceChildren(...changes.map((one, at) => past(one, changes[at + 1])));
  mine.lease = (await ask({ op: "lease_list", key }, true)).leases?.[0]?.lease;
  if (open === mine && mine.lease) say($("#told"), `Revision ${number(open.rev)}. The key expires with its lease.`);
}

/** One change of the key, and how it differs from the one `before`. */
function past(change, before) {
  const lines = (one) => (one?.event === "put" ? show(one.value).split("\n").slice(0, 400) : []);
  const title = [number(change.rev), new Date(change.at).toLocaleString(), change.event === "delete" && "deleted"];
  const text = element("pre", {}, ...difference(lines(before), lines(change)));
  return element("li", {}, element("small", {}, title.filter(Boolean).join(", ")), text);
}

/** The lines that are in both, with what was taken out and put in: by their longest common subsequence. */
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
    if (i < old.length && j < now.length && old[i] === now[j]) lines.push(`  ${(i++, now[j++])}\n`);
    else lines.push(isOut ? element("del", {}, `- ${old[i++]}\n`) : element("ins", {}, `+ ${now[j++]}\n`));
  }
  return lines;
}

async function change(request) {
  const key = keyIn($("#key").value);
  const rev = key === open.key ? open.rev : 0; // another key must be a new one
  const text = $("#value").value;
  if (request.op === "put") {
    const reply = await ask({ op: "lease_list", key }, true);
    if (!reply.ok) return say($("#told"), reply.message);
    request.lease = reply.leases[0]?.lease; // without it, the key would outlive its lease
  }
  const reply = await ask({ ...request, key, if: { rev } });
  if (!reply.ok) return say($("#told"), reply.message);
  if (reply.applied && $("#value").value !== text) {
    Object.assign(open, { key, rev: reply.rev, text });
    return say($("#told"), `Revision ${number(reply.rev)} is saved. Your later edits are not.`);
  }
  const now = request.op === "put" ? { key, rev: reply.rev, value: request.value } : { key, rev: 0, value: "" };
  if (reply.applied) return load(now, `Deleted at revision ${number(reply.rev)}.`);
  $("#conflict").hidden = false;
  say($("#theirs"), reply.found ? show(reply.value) : "(deleted or expired)");
  say($("#told"), `Not saved, because somebody else changed the key first: revision ${reply.rev ?? 0}.`);
  Object.assign(open, { key, rev: reply.found ? reply.rev : 0 });
  return reply;
}

$("#editor").addEventListener("submit", (event) => {
  event.preventDefault();
  const action = event.submitter?.value;
  const isOpen = open.rev && keyIn($("#key").value) === open.key;
  if (action === "delete") confirm(`Delete ${$("#key").value}?`) && change({ op: "delete" });
  else if (action === "theirs") choose(keyIn($("#key").value));
  else if (isOpen && $("#conflict").hidden && $("#value").value === open.text) {
    say($("#told"), "Nothing was edited, so nothing was saved.");
  } else if (isOpen && isJson(open.text) && !isJson($("#value").value)) {
    say($("#told"), "This is not valid JSON, so nothing was saved. To save it as text, put it in quotes.");
  } else change({ op: "put", value: valueIn($("#value").value) });
});
$("#value").addEventListener("input", ({ target }) => say($("#type"), hint(target.value)));
$("#find").addEventListener("input", find);
$("#more").addEventListener("click", next);

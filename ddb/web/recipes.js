// Reads locks, queues and jobs from their keys (client/recipe_keys.py, state/queue_keys.py and client/periods.py).
//
// Each list is a generator of rows in the order of their keys, from the key `start` on. A row has that `key`, and a
// function `read` for its details, so only the rows that are shown cost more than a scan. Nothing here writes, and
// requests go one at a time. They are not one snapshot: an item that changes its state meanwhile may be counted twice.

import { ask, cluster, peek } from "./connection.js";
import { PEEK_CHARACTERS, previewIn } from "./previews.js";

export const FOLDERS = { waiting: "item/", running: "claim/", delayed: "later/", failed: "dead/" };
const LOCKS = ["election", "lock", "rwlock", "semaphore"]; // in the order of their keys
const CONTENDER = /^([rw]|\d+-)?[0-9a-f]{16}$/;
const PLACE = /^[0-9a-f]{16}$/;
const PAGE_KEYS = 100;
const OVERDUE_PERIODS = 1.5;
const KNOWN_MAX = 10000;

let readable = []; // the prefixes that the user may read: sorted, and none inside another
let writable = [];
let aheadMs = 0; // how far the cluster's clock is ahead of the browser's
const known = new Map();

export const now = () => Date.now() + aheadMs;
export const mayWrite = (prefix) => writable.some((one) => prefix.startsWith(one));
const escaped = (name) => name.replaceAll("%", "%25").replaceAll("/", "%2F");
const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);
const lastPart = (key) => key.slice(key.lastIndexOf("/") + 1);
const isReader = ({ key }) => lastPart(key).startsWith("r");
const utf8 = (text) => String.fromCharCode(...new TextEncoder().encode(text));
const byBytes = (a, b) => (utf8(a) > utf8(b)) - (utf8(a) < utf8(b));

/** Send a read. Throws the reply if it fails. */
async function call(request) {
  const reply = await ask(request, true, JSON.parse);
  if (!reply.ok) throw reply;
  return reply;
}
const get = (key) => call({ op: "get", key });
const scan = (prefix, start) => call({ op: "scan", prefix, start, keys_only: true, limit: PAGE_KEYS });

/** Read the user's rights and the cluster's clock, which all lists need. */
export async function prepare() {
  const { allow = { "": "rw" } } = await call({ op: "status" });
  const having = (...rights) => Object.keys(allow).filter((prefix) => rights.includes(allow[prefix]));
  const all = having("r", "rw").sort(byBytes);
  readable = all.filter((one) => !all.some((other) => other !== one && one.startsWith(other)));
  writable = having("rw");
  aheadMs = (await call({ op: "ping" })).time * 1000 - Date.now() || 0;
}

/** Yield the keys with `prefix` from `start` on. After a page that ends with `key`, go on at `next(key)`. */
async function* keys(prefix, start = "", next = (key) => `${key}\0`) {
  for (;;) {
    const { items, more } = await scan(prefix, start || undefined);
    yield* items;
    if (!more) return;
    start = next(items.at(-1).key);
  }
}

/** Yield the recipes of this `kind` whose names begin with `search`, and that the user may read whole. */
async function* recipes(kind, search, start) {
  const wanted = `ddb/${kind}/${escaped(search)}`;
  const prefixOf = (key) => key.match(/^(?:[^/]*\/){3}/)?.[0];
  const next = (key) => prefixOf(key)?.replace(/\/$/, "0") ?? `${key}\0`; // "0" is the character after "/"
  let last;
  for (const allowed of readable.filter((one) => one.startsWith(wanted) || wanted.startsWith(one))) {
    for await (const { key } of keys(allowed.startsWith(wanted) ? allowed : wanted, folderOf(start), next)) {
      const prefix = prefixOf(key);
      if (prefix === last || !prefix?.startsWith(allowed)) continue;
      last = prefix;
      const part = prefix.split("/")[2];
      const name = part.replaceAll("%2F", "/").replaceAll("%25", "%");
      if (name && escaped(name) === part) yield { kind, name, prefix };
    }
  }
}

// --- facts about one revision of a key, which never change

async function remembered(fact, { key, rev }, read) {
  const id = `${cluster} ${fact} ${rev} ${key}`;
  if (known.size > KNOWN_MAX) known.clear();
  if (!known.has(id)) known.set(id, await read());
  return known.get(id);
}

/** The beginning of the value of a scanned `item`. */
function previewOf(item) {
  return remembered("value", item, async () => {
    const json = await peek({ op: "get", key: item.key }, PEEK_CHARACTERS);
    if (json === null) throw new Error("Can't read a value.");
    return previewIn(json);
  });
}

/** When `key` was created: { at, isExact }. If the history has lost that, `at` is its oldest time, or Infinity. */
function createdAt({ key, created }) {
  return remembered("created", { key, rev: created }, async () => {
    const exact = await firstTime({ key, from: created, to: created });
    if (exact < Infinity) return { at: exact, isExact: true };
    return { at: await firstTime({ prefix: readable.find((one) => key.startsWith(one)) }), isExact: false };
  });
}

async function firstTime(range) {
  try {
    return (await call({ op: "history", ...range, limit: 1 })).changes[0]?.at ?? Infinity;
  } catch (failure) {
    if (failure.error === "compacted") return Infinity;
    throw failure;
  }
}

// --- locks

/** The holders and waiters of the recipe at `prefix`, oldest first. */
async function lineOf(prefix) {
  const line = [];
  for await (const item of keys(prefix)) if (CONTENDER.test(item.key.slice(prefix.length))) line.push(item);
  return line.sort((a, b) => a.created - b.created);
}

async function limitOf({ key }) {
  const named = lastPart(key).match(/^(\d+)-/);
  const limit = named ? Number(named[1]) : (await get(`${folderOf(key)}limit/${lastPart(key)}`)).value;
  return Number.isInteger(limit) && limit > 0 ? limit : 1;
}

/** When the turn of `holder` came: when the last rival ahead of it left, not counting `goneSince` later ones. */
async function heldSince(holder, goneSince) {
  const request = { op: "history", prefix: folderOf(holder.key), reverse: true, previous: true };
  for (let to; ; ) {
    const { changes, more } = await call({ ...request, to });
    for (const change of changes) {
      const isRival = CONTENDER.test(change.key.slice(request.prefix.length)) && ![change, holder].every(isReader);
      const wasAhead = change.rev > holder.created && change.previous?.created < holder.created;
      if (change.event === "delete" && isRival && wasAhead && goneSince-- <= 0) return { at: change.at, isExact: true };
    }
    to = changes.at(-1)?.rev - 1;
    if (!(more && to > holder.created)) return createdAt(holder);
  }
}

/** Yield a row for each holder of a lock, an election or a semaphore. */
export async function* holds(search, start) {
  for (const kind of LOCKS) {
    for await (const recipe of recipes(kind, search, start)) {
      const line = await lineOf(recipe.prefix);
      const limit = kind === "semaphore" && line.length ? await limitOf(line[0]) : 1;
      const writer = line.findIndex((item) => !isReader(item));
      const holders = writer < 0 ? [...line] : line.slice(0, writer || limit);
      for (const item of holders.sort((a, b) => byBytes(a.key, b.key))) {
        const read = async () => ({
          ...recipe,
          item,
          holder: await previewOf(item),
          since: await remembered("held", item, () => heldSince(item, limit - 1 - line.indexOf(item))),
          waiters: line.length - holders.length,
          next: line[holders.length] && (await previewOf(line[holders.length])),
        });
        if (byBytes(item.key, start) >= 0) yield { key: item.key, read };
      }
    }
  }
}

// --- queues

/** Yield a row for each queue. */
export async function* queues(search, start) {
  for await (const queue of recipes("queue", search, start)) yield { key: queue.prefix, read: () => readQueue(queue) };
}

async function readQueue(queue) {
  const { items, more } = await scan(queue.prefix); // for a short queue, this one request tells everything
  const within = (prefix) => items.filter(({ key }) => key.startsWith(prefix));
  const counts = {};
  for (const [state, folder] of Object.entries(FOLDERS)) {
    const prefix = queue.prefix + folder;
    counts[state] = more ? (await call({ op: "count", prefix })).count : within(prefix).length;
  }
  counts.waiting = Math.max(0, counts.waiting - counts.running);
  const line = queue.prefix + FOLDERS.waiting;
  const nextPriority = (key) => (PLACE.test(key.slice(line.length)) ? `${key.slice(0, line.length + 2)}~` : `${key}\0`);
  let oldest;
  for await (const item of more ? keys(line, "", nextPriority) : within(line)) {
    if (!oldest || item.created < oldest.created) oldest = item;
  }
  return { ...queue, counts, oldest: oldest && (await createdAt(oldest)) };
}

/** Yield a row for each item of `queue` that is in this `state`. */
export async function* items(queue, state, start) {
  const folder = queue.prefix + FOLDERS[state];
  const claimed = new Set();
  if (state === "waiting") for await (const { key } of keys(queue.prefix + FOLDERS.running)) claimed.add(lastPart(key));
  for await (const item of keys(folder, start)) {
    const place = item.key.slice(folder.length);
    if (PLACE.test(place) && !claimed.has(place)) yield { key: item.key, read: () => readItem(queue, state, item) };
  }
}

async function readItem(queue, state, item) {
  const place = lastPart(item.key);
  const info = (await get(`${queue.prefix}info/${place}`)).value ?? {};
  const isRunning = state === "running";
  return {
    queue,
    state,
    number: parseInt(place.slice(2), 16),
    value: await previewOf(isRunning ? { ...item, key: queue.prefix + FOLDERS.waiting + place } : item),
    since: await createdAt(item),
    dueS: item.ttl,
    attempts: info.attempts ?? 0,
    worker: isRunning && info.token !== item.rev ? "" : info.worker, // an older client leaves no name
    error: info.error,
  };
}

// --- jobs

/** Yield a row for each job. It has no `run` if the record is missing or damaged. */
export async function* jobs(search, start) {
  for await (const job of recipes("once", search, start)) yield { key: job.prefix, read: () => readJob(job) };
}

async function readJob(job) {
  const key = `${job.prefix}record`;
  const { found, value: record, rev } = await get(key);
  const run = Array.isArray(record?.runs) && record.runs.at(-1);
  if (![record?.every_s, record?.created_at, run?.started_at].every(Number.isFinite)) return { ...job, found };
  let item;
  if (run.result === "running") {
    item = (await lineOf(job.prefix)).find(({ created }) => created === run.token);
    // A run that has ended properly since the first read has changed the record.
    if (!item && (await get(key)).rev === rev) run.result = "died";
  }
  const limitS = record.overdue_s || OVERDUE_PERIODS * record.every_s;
  return { ...job, record, run, item, isOverdue: now() / 1000 > (record.succeeded_at ?? record.created_at) + limitS };
}

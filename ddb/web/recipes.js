// Reads locks, queues and jobs from their keys (client/recipe_keys.py, protocol/queue_keys.py and client/periods.py).
//
// Each list is a generator of rows in the order of their keys, from the key `start` on. A row has that `key`, and a
// function `read` for its details, so only the rows that are shown cost more than a scan. Nothing here writes, and
// requests go one at a time. They are not one snapshot: `read` returns null if its row has gone since the scan.

import { ask } from "./connection.js";
import { format, parse } from "./json.js";
import { isStale, read } from "./stale.js";
import { canRead, canWrite, readable, readStatus } from "./user.js";
import { byBytes, previewIn } from "./values.js";

export const FOLDERS = { waiting: "item/", running: "claim/", delayed: "later/", failed: "dead/" };
export const LOCKS = ["election", "lock", "rwlock", "semaphore"]; // in the order of their keys
const CONTENDER = /^([rw]|\d+-)?[0-9a-f]{16}$/;
const PLACE = /^[0-9a-f]{16}$/;
const PAGE_KEYS = 100;
const OVERDUE_PERIODS = 1.5;

let aheadMs = 0; // how far the cluster's clock is ahead of the browser's

export const now = () => Date.now() + aheadMs;
export const mayWrite = (prefix) => !isStale && canWrite(prefix);
const escaped = (name) => name.replaceAll("%", "%25").replaceAll("/", "%2F");
/** Whether the user may read every recipe of this `kind` whose name begins with `search`. */
export const mayReadAll = (kind, search) => canRead(`ddb/${kind}/${escaped(search)}`);
const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);
const lastPart = (key) => key.slice(key.lastIndexOf("/") + 1);
const isReader = ({ key }) => lastPart(key).startsWith("r");

/** Send a read. Throws the reply if it fails. */
const call = async (request, decode = JSON.parse) => checked(await read(request, decode));
function checked(reply) {
  if (!reply.ok) throw reply;
  return reply;
}
const get = (key) => call({ op: "get", key });
const getExactly = (key, brief = true) => call({ op: "get", key, brief }, parse);
const scan = (prefix, start) => call({ op: "scan", prefix, start, keys_only: true, limit: PAGE_KEYS });

/** Read the user's rights and the cluster's clock, which all lists need. */
export async function prepare() {
  checked(await readStatus());
  aheadMs = checked(await ask({ op: "ping" }, true, JSON.parse)).time * 1000 - Date.now() || 0;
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

/** The age in this `field` of a reply. Its `seconds` are null if the node does not know them. */
function ageIn(reply, field) {
  const seconds = JSON.parse(format(reply[field] ?? null)); // `parse` turns a number such as 2.0 into a string
  return { seconds, isExact: reply[`${field}_is_exact`] };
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

async function readHold(recipe, item, waiters) {
  const next = waiters.length && previewIn(await getExactly(waiters[0].key));
  const reply = await getExactly(item.key);
  if (!reply.found || reply.created !== item.created) return null;
  return { ...recipe, item: reply, holder: previewIn(reply), age: ageIn(reply, "age"), waiters: waiters.length, next };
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
        const waiters = line.slice(holders.length);
        if (byBytes(item.key, start) >= 0) yield { key: item.key, read: () => readHold(recipe, item, waiters) };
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
  const counts = await read({ op: "work_status", queue: queue.name }, JSON.parse);
  // A node that has just started has no counts yet, but can still list the items.
  if (!counts.ok && counts.error !== "overloaded") throw counts;
  return { ...queue, counts, oldest: ageIn(counts, "oldest"), longest: ageIn(counts, "longest_running") };
}

/** Yield a row for each item of `queue` that is in this `state`. */
export async function* items(queue, state, start) {
  const folder = queue.prefix + FOLDERS[state];
  const claimed = new Set();
  if (state === "waiting") for await (const { key } of keys(queue.prefix + FOLDERS.running)) claimed.add(lastPart(key));
  for await (const item of keys(folder, start)) {
    const place = item.key.slice(folder.length);
    if (!PLACE.test(place) || claimed.has(place)) continue;
    yield { key: item.key, read: () => readItem({ queue, state, place }) };
  }
}

/** Read the item at `place`, with only the start of its value. Returns null unless it is in this `state`. */
async function readItem({ queue, state, place }) {
  const keyIn = (folder) => queue.prefix + folder + place;
  const isRunning = state === "running";
  const keys = {
    claim: keyIn(FOLDERS.running),
    value: keyIn(isRunning ? FOLDERS.waiting : FOLDERS[state]),
    info: keyIn("info/"),
  };
  const info = (await get(keys.info)).value ?? {};
  const stored = await getExactly(keys.value);
  const claim = isRunning || state === "waiting" ? await getExactly(keys.claim) : { found: false };
  if (!stored.found || claim.found !== isRunning) return null;
  return {
    queue,
    state,
    place,
    keys,
    stored,
    // These conditions hold for as long as the item stays in this state.
    unchanged: [{ key: keys.value, rev: stored.rev }, { key: keys.claim, rev: isRunning ? claim.rev : 0 }],
    number: parseInt(place.slice(2), 16),
    age: ageIn(isRunning ? claim : stored, "age"),
    dueS: ageIn(stored, "ttl").seconds,
    attempts: info.attempts ?? 0,
    worker: isRunning && info.token !== claim.rev ? "" : info.worker, // an older client leaves no name
    error: info.error,
    traceback: info.traceback,
  };
}

/** Read a listed item again, with its whole value. Returns null if it has left its state. */
export async function readWholeItem(listed) {
  const item = await readItem(listed);
  const stored = item && (await getExactly(item.keys.value, false));
  return stored?.found ? { ...item, stored } : null;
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

// The view of the work on the cluster: tables of locks, queues and jobs, and the buttons that repair them.
//
// The view polls, because a watch would bring every change of a busy queue. It reads only while it is visible, and
// then rests much longer than the reading took, unless the visitor does something.

import { ask } from "./connection.js";
import { $, element, passFocus, say } from "./page.js";
import {
  FOLDERS, holds, items, jobs, LOCKS, mayReadAll, mayWrite, now, prepare, queues, readWholeItem,
} from "./recipes.js";
import { isStale } from "./stale.js";
import { showStuck } from "./stuck.js";
import { keyIn, keyText, previewIn, shortened, valueText } from "./values.js";
import { clock, count, duration, number, UNITS_S, WHO_STOPS } from "./words.js";

const ROWS_MAX = 20;
const REST_FACTOR = 20;
const REST_MS_MIN = 1000;
const CHECK_MS = 250;
const TEXT_CHARACTERS = 1000;

let opened = null; // the `queue` and the `state` whose items are shown
let actedIn = null; // the heading of the table in which the visitor last pressed a button
let dueAt = 0;
let isReading = false;
let isRetrying = false; // "Retry all" is under way
let view = 0; // increases when the visitor does something that outdates a read that is under way

const isSeen = () => !document.hidden && !$("#work").hidden;
const search = () => keyIn($("#work-find").value).replace(/\p{Cs}/gu, "\ufffd");
const text = (value) => shortened(typeof value === "string" ? value : JSON.stringify(value), TEXT_CHARACTERS);
const ago = (atS) => (Number.isFinite(atS) ? `${duration(now() / 1000 - atS)} ago` : "never");
const age = ({ seconds, isExact }) => (seconds === null ? "?" : `${isExact ? "" : "over "}${duration(seconds)}`);
const stateText = (item) => (item.dueS ? `due in ${duration(item.dueS)}` : `${item.state} for ${age(item.age)}`);
const bad = (words) => element("b", { class: "bad" }, words);
const button = (label, click) => element("button", { value: label.toLowerCase(), click }, label);

function period(seconds) {
  const [unit, unitS] = UNITS_S.find(([, unitS]) => seconds % unitS === 0) ?? ["s", 1];
  return `${seconds / unitS} ${unit}`;
}

/**
 * One page of the rows that `list(start)` yields, which come from recipes of these `kinds`. `columns` has, for each
 * heading, a function of a row's details.
 */
class Table {
  #starts = []; // the first key of each page after the first, up to the one that is shown
  #next;
  #lines = new Map();

  constructor(section, kinds, list, columns) {
    Object.assign(this, { kinds, list, columns: Object.entries(columns), body: element("tbody") });
    this.back = button("Previous", () => this.#turn(this.#starts.slice(0, -1)));
    this.on = button("Next", () => this.#next && this.#turn([...this.#starts, this.#next]));
    this.note = element("p");
    this.title = section.querySelector("h2");
    const heading = (name) => name || element("span", { class: "spoken" }, "Actions");
    const headings = this.columns.map(([name]) => element("th", { scope: "col" }, heading(name)));
    const table = element("table", {}, element("thead", {}, element("tr", {}, ...headings)), this.body);
    section.append(table, element("footer", {}, this.note, this.back, this.on));
    this.reset();
  }

  reset() {
    [this.#starts, this.#next] = [[], undefined];
    this.#show(new Map(), "Loading …");
  }

  #turn(starts) {
    [this.#starts, this.#next] = [starts, undefined];
    showWork();
  }

  async refresh(isWanted) {
    const rows = new Map();
    let next;
    for await (const { key, read } of this.list(this.#starts.at(-1) ?? "")) {
      if (rows.size === ROWS_MAX || !isWanted()) {
        next = key;
        break;
      }
      rows.set(key, await read());
    }
    if (!isWanted()) return;
    this.#next = next;
    const found = new Map([...rows].filter(([, details]) => details));
    const notes = [
      next || this.#starts.length ? `Page ${this.#starts.length + 1}.` : !rows.size && "None.",
      found.size < rows.size && `${count(rows.size - found.size, "row")} disappeared while the list was loading.`,
      !this.kinds.every((kind) => mayReadAll(kind, search())) && "Your permissions may hide some entries.",
    ];
    this.#show(found, notes.filter(Boolean).join(" "));
  }

  /** A cell that stays the same is left alone, so it keeps the focus and a selection. */
  #show(rows, note) {
    const focused = document.activeElement;
    const place = [...this.body.rows].indexOf(focused.closest("tr"));
    for (const [key, line] of this.#lines) if (!rows.has(key)) line.remove();
    const newLine = () => element("tr", {}, ...this.columns.map(([name]) => element("td", { "data-label": name })));
    this.#lines = new Map([...rows.keys()].map((key) => [key, this.#lines.get(key) ?? newLine()]));
    let next = this.body.firstChild;
    for (const [key, line] of this.#lines) {
      if (line === next) next = line.nextSibling;
      else this.body.insertBefore(line, next);
      line.details = rows.get(key);
      this.columns.forEach(([, content], index) => {
        const cell = line.cells[index].cloneNode();
        cell.append(...[content(line.details)].flat().filter(Boolean));
        if (!cell.isEqualNode(line.cells[index])) line.cells[index].replaceWith(cell);
      });
    }
    say(this.note, note);
    this.back.hidden = !this.#starts.length;
    this.on.hidden = !this.#next;
    // If the focused button is gone, continue at the same button of the line that took its place.
    const buttons = this.body.rows[Math.min(place, rows.size - 1)]?.querySelectorAll("button") ?? [];
    passFocus(focused, [...buttons].find((one) => one.value === focused.value) ?? this.title);
  }
}

const openedItems = (start) => (opened ? items(opened.queue, opened.state, start) : []);
const itemTable = new Table($("#items"), [], openedItems, {
  Item: (item) => String(item.number),
  Value: (item) => previewIn(item.stored),
  State: stateText,
  Attempts: (item) => text(item.attempts),
  Worker: (item) => text(item.worker ?? ""),
  Error: (item) => text(item.error ?? ""),
  "": ({ queue, state, attempts }) => {
    const hasFailed = state === "failed" || (state === "delayed" && attempts > 0);
    const repairs = mayWrite(queue.prefix) ? [hasFailed && action("Retry", retry), action("Drop", drop)] : [];
    return [action("Show", showItem), ...repairs];
  },
});
const lists = [
  new Table($("#locks"), LOCKS, (start) => holds(search(), start), {
    Name: (hold) => keyText(hold.name),
    Kind: (hold) => hold.kind,
    Holder: (hold) => hold.holder,
    Token: (hold) => String(hold.item.created),
    "Held for": (hold) => age(hold.age),
    Waiters: ({ waiters, next }) => (waiters ? `${number(waiters)} (next: ${next})` : "0"),
    "": (hold) => mayWrite(hold.prefix) && action("Release", free),
  }),
  new Table($("#queues"), ["queue"], (start) => queues(search(), start), {
    Name: ({ name, counts }) => [
      keyText(name),
      counts.failing && bad(` (${number(counts.failing)} failing)`),
      counts.stalled && bad(" (stalled)"),
    ],
    ...Object.fromEntries(Object.keys(FOLDERS).map(countColumn)),
    Oldest: ({ counts, oldest }) => (!counts.ok || counts.waiting || counts.running) && age(oldest),
    "Longest running": ({ counts, longest }) => (!counts.ok || counts.running) && age(longest),
  }),
  new Table($("#jobs"), ["once"], (start) => jobs(search(), start), {
    Name: (job) => keyText(job.name),
    Every: ({ record }) => record && period(record.every_s),
    "Last run": ({ run }) => run && `${ago(run.started_at)} on ${text(run.host ?? "?")}`,
    Result: result,
    "Last success": ({ record, isOverdue }) => record && [ago(record.succeeded_at), isOverdue && bad(" (overdue)")],
    "Last skipped": ({ record }) => record?.turned_away_at && ago(record.turned_away_at),
    "": (job) => job.item && mayWrite(job.prefix) && action("Release", free),
  }),
];

function countColumn(state) {
  const content = (queue) => {
    const attributes = { value: state, title: `Show the ${state} items`, click: () => open(queue, state) };
    if (!queue.counts.ok) return element("button", attributes, "?");
    return queue.counts[state] ? element("button", attributes, number(queue.counts[state])) : "0";
  };
  return [state[0].toUpperCase() + state.slice(1), content];
}

function result({ run, found }) {
  if (!run) return found ? bad("The record is corrupt.") : "not run yet";
  if (["ok", "running"].includes(run.result)) return run.result;
  return [bad(text(run.result ?? "?")), run.error && `: ${text(run.error)}`];
}

/** Read the lists now. */
export function showWork() {
  view += 1;
  dueAt = 0;
  refresh();
}

async function refresh() {
  const mine = view;
  let startedAt = performance.now();
  if (isReading || isRetrying || !isSeen() || startedAt < dueAt) return;
  const isWanted = () => view === mine && isSeen();
  isReading = true;
  try {
    await prepare();
    startedAt = performance.now(); // the first request may have waited for the visitor to sign in
    for (const table of [itemTable, ...lists]) if (isWanted()) await table.refresh(isWanted);
    if (isWanted()) say($("#work-read"), isStale ? "Possibly stale" : `As of ${clock(Date.now())}`);
  } catch (failure) {
    if (failure.error === "no_leader" || !failure.error) startedAt = performance.now(); // waiting cost the node nothing
    const why = failure instanceof Error ? "Unexpected error." : failure.message;
    $("#work-read").replaceChildren(bad(`Refresh failed. ${why}`));
  }
  isReading = false;
  const endedAt = performance.now();
  if (isWanted()) dueAt = endedAt + REST_MS_MIN + REST_FACTOR * (endedAt - startedAt);
}

setInterval(refresh, CHECK_MS);
addEventListener("stale", showWork);

// --- what the visitor does

function open(queue, state) {
  opened = { queue, state };
  itemTable.reset();
  say($("#items h2"), `${keyText(queue.name)}: ${state} items`);
  $("#items").hidden = false;
  $("#retry-all").hidden = state !== "failed" || !mayWrite(queue.prefix);
  $("#items h2").focus();
  showWork();
}

/** A button that calls `act` with the details that its line shows, and reports the sentence that `act` returns. */
function action(label, act) {
  return button(label, ({ target, detail: clicks }) => {
    if (clicks > 1) return; // by the second click, another line may have moved under the pointer
    const line = target.closest("tr");
    actedIn = line.closest("section").querySelector("h2");
    report(act(line.details, line));
  });
}

async function report(outcome) {
  say($("#work-told"), await outcome.catch((failure) => failure.message));
  showWork();
  showStuck(true);
}

async function showItem(listed) {
  const item = await readWholeItem(listed);
  if (!item) return `Item ${listed.number} is no longer ${listed.state}.`;
  const facts = {
    State: stateText(item),
    Attempts: text(item.attempts),
    Worker: item.worker,
    Error: item.error,
    Traceback: item.traceback,
    Value: valueText(item.stored.value) || '""',
  };
  const whole = (fact) => element("dd", {}, element("pre", {}, typeof fact === "string" ? fact : valueText(fact)));
  const parts = Object.entries(facts).flatMap(([name, fact]) => (fact ? [element("dt", {}, name), whole(fact)] : []));
  say($("#item h2"), `Item ${item.number} in ${keyText(item.queue.name)}`);
  $("#item dl").replaceChildren(...parts);
  $("#item").showModal();
  return "";
}

async function write(request) {
  const reply = await ask(request);
  if (!reply.ok) throw reply;
  return reply;
}

/** Show a copy of the table's `line`, and throw unless the visitor agrees. */
async function confirmed(verb, what, consequence, line) {
  const dialog = $("#destroy");
  const cells = [...line.cells].filter((cell) => cell.dataset.label && cell.textContent);
  const facts = cells.flatMap((cell) => [element("dt", {}, cell.dataset.label), element("dd", {}, cell.textContent)]);
  $("#destroy dl").replaceChildren(...facts);
  say($("#destroy h2"), `${verb} ${what}?`);
  say($("#destroy p"), consequence);
  say($("#destroy .main"), verb);
  dialog.returnValue = "";
  dialog.showModal();
  await new Promise((done) => dialog.addEventListener("close", done, { once: true }));
  if (dialog.returnValue !== "yes") throw new Error("Nothing was changed.");
}

async function retry({ queue, number }) {
  const { found } = await write({ op: "queue_retry", queue: queue.name, number });
  return `Item ${number} ${found ? "was requeued" : "is no longer in the failed state"}.`;
}

async function retryAll({ name }) {
  let [retried, start, upto] = [0];
  const progress = () => `Retried ${count(retried, "item")} in ${keyText(name)}`;
  isRetrying = $("#retry-all").ariaDisabled = true; // `disabled` would take the focus away
  view += 1;
  itemTable.reset(); // the items in it are the first to go
  try {
    do {
      say($("#work-told"), `${progress()} so far …`);
      const reply = await ask({ op: "queue_retry_all", queue: name, start, upto });
      if (!reply.ok) return retried ? `${progress()} before an error occurred. ${reply.message}` : reply.message;
      [retried, start, upto] = [retried + reply.retried, reply.next, reply.upto];
    } while (start !== null);
    return `${progress()}.`;
  } finally {
    isRetrying = $("#retry-all").ariaDisabled = false;
  }
}

async function drop({ queue, number, state, keys, unchanged }, line) {
  const consequence = `The item will be deleted if it is still ${state}.${state === "running" ? ` ${WHO_STOPS}` : ""}`;
  await confirmed("Drop", `this item from ${keyText(queue.name)}`, consequence, line);
  // `queue_drop` takes no condition. The claim goes first, or `ddb undo` would see a completion (queue_orders.py).
  const then = [keys.claim, keys.value, keys.info].map((key) => ({ op: "delete", key }));
  const { succeeded } = await write({ op: "txn", if: unchanged, then });
  return `Item ${number} ${succeeded ? "was dropped" : "has changed or no longer exists, so nothing was dropped"}.`;
}

async function free({ name, item: { key, rev } }, line) {
  const consequence = `The next waiter takes over immediately, even if the old holder is still running. ${WHO_STOPS}`;
  await confirmed("Release", keyText(name), consequence, line);
  const listed = await ask({ op: "lease_list", key }, true);
  if (!listed.ok && listed.error !== "forbidden") throw listed;
  const { applied } = await write({ op: "delete", key, if: { rev } });
  if (!applied) return "The holder has changed or is already gone, so nothing was released.";
  // Revoking the lease deletes a semaphore's key with the limit. If that fails, the key expires with the lease.
  const lease = listed.leases?.[0]?.lease;
  if (lease) await ask({ op: "lease_revoke", lease });
  return `Released ${keyText(name)}.`;
}

$("#retry-all").addEventListener("click", ({ detail: clicks }) => {
  if (clicks < 2 && !isRetrying) report(retryAll(opened.queue));
});
$("#work-refresh").addEventListener("click", showWork);
$("#work-find").addEventListener("input", () => {
  lists.forEach((table) => table.reset());
  showWork();
});
$("#items-close").addEventListener("click", () => {
  opened = null;
  $("#items").hidden = true;
  $("#queues h2").focus();
});
// A dialog returns the focus to the button that opened it, but that button's line may be gone by then.
for (const dialog of [$("#destroy"), $("#item")]) {
  dialog.addEventListener("close", () => $("#work").contains(document.activeElement) || actedIn.focus());
}

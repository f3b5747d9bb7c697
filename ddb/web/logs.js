// The logs side by side, as in figure 6 of the Raft paper: a row for each member, and a column for each index.

import { shortNames } from "./names.js";
import { $, element } from "./page.js";
import { isThere } from "./states.js";

const COLUMNS = 8; // a member reports this many entries of its log (ENTRIES in tracing/log_tail.py)
const KINDS = {
  write: "a write",
  noop: "a new leader's no-op",
  config: "a membership change",
  clock: "a clock update for key expiry",
  expiry: "expiry of keys, leases or sessions",
};

let shown = "";

/** `spoken` makes text for screen readers only, and `seen` makes text that screen readers skip. */
const spoken = (text) => element("span", { class: "spoken" }, text);
const seen = (attributes, ...parts) => element("span", { ...attributes, "aria-hidden": "true" }, ...parts);

/** The cell for the entry at `index` of `log`. */
function cell(log, index) {
  if (!log || index > log.last) return element("td", {}, spoken(log ? "no entry" : "unknown"));
  const [, term = "?", kind, was] = log.entries.find((entry) => entry[0] === index) ?? [];
  const saved = index <= log.persisted ? "saved" : "unsaved";
  const progress = index <= log.applied ? "applied" : index <= log.commit ? "committed" : "uncommitted";
  const words = [term === "?" ? "unknown term" : `term ${term}`, KINDS[kind], saved, progress];
  if (was) words.push(`replaced an entry of term ${was}`);
  const title = words.filter(Boolean).join(", ");
  const classes = `entry ${saved} ${progress} ${kind && kind !== "write" ? "internal" : ""}`;
  const box = seen({ class: classes, title }, `${term}`, was && element("s", {}, `${was}`));
  return element("td", {}, box, spoken(title));
}

/** Show the last entries of the longest log, and what each member has at these indexes. */
export function showLogs(members) {
  const key = JSON.stringify(members.map((member) => [member.name, isThere(member), member.log]));
  if (key === shown) return;
  shown = key;
  const first = Math.max(COLUMNS, ...members.map((member) => member.log?.last ?? 0)) - COLUMNS + 1;
  const indexes = Array.from({ length: COLUMNS }, (_, offset) => first + offset);
  const heads = indexes.map((index) => {
    const short = index < 10000 ? `${index}` : `…${`${index}`.slice(-3)}`;
    const isReplaced = members.some(({ log }) => log?.entries.some(([at, , , was]) => at === index && was));
    // The column of a replaced entry must be wider, because it shows the old and the new term.
    const attributes = { scope: "col", class: isReplaced && "replaced" };
    return element("th", attributes, seen({ title: index }, short), spoken(`${index}`));
  });
  $("#logs thead tr").replaceChildren(element("th", { scope: "col" }, "index"), ...heads);
  const labels = shortNames(members.map((member) => member.name));
  $("#logs").style.setProperty("--characters", Math.max(0, ...[...labels.values()].map((label) => label.length)));
  const rows = members.map((member) => {
    const { name, log } = member;
    const behind = log?.last < first && element("td", { colspan: COLUMNS }, `last seen at ${log.last}`);
    const cells = behind ? [behind] : indexes.map((index) => cell(log, index));
    const sign = isThere(member) ? [] : [seen({}, " ✕"), spoken(member.answers ? ", cut off" : ", last known state")];
    const label = labels.get(name) === name ? [name] : [spoken(name), seen({ title: name }, labels.get(name))];
    return element("tr", {}, element("th", { scope: "row" }, ...label, ...sign), ...cells);
  });
  $("#logs tbody").replaceChildren(...rows);
}

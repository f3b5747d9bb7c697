// The recent events on the Health tab. The nodes merge and explain them (tracing/timeline.py).

import { $, element, say } from "./page.js";
import { clock, date, moment } from "./words.js";

const SHOWN = 8; // older entries are folded away, except for outages
let timeline;
let isUnfolded = false;

const zone = (at) => new Date(at).toLocaleString("en-GB", { timeZoneName: "short" }).split(" ").at(-1);

/** Show and return the best timeline in the members' replies to `health`. One without a leader may have gaps. */
export function showTimeline(members) {
  if (!members.some((member) => member.ok)) return timeline;
  const timelines = members.flatMap((member) => member.timeline ?? []);
  timeline = timelines.find((one) => one.has_leader) ?? timelines[0];
  $("#timeline").hidden = !timeline;
  if (!timeline) return;
  const { entries, since, now } = timeline;
  const outages = entries.filter((entry) => entry.kind === "outage").length;
  const sentences = [
    `This record goes back to ${moment(since, now)}${date(since) === date(now) ? " today" : ""}.`,
    outages > 0 && `It includes ${outages === 1 ? "one outage" : `${outages} outages`}.`,
    `Times are in ${zone(now)}.`,
  ];
  say($("#timeline > p"), sentences.filter(Boolean).join(" "));
  showEntries();
  return timeline;
}

function showEntries() {
  const { entries, now } = timeline;
  const isFolded = (index) => index >= SHOWN && entries[index].kind !== "outage";
  const rows = entries.map((entry, index) => {
    if (isUnfolded || !isFolded(index)) return row(entry, now);
    return isFolded(index - 1) ? null : element("li", {}, element("p", {}, "Some events are hidden here."));
  });
  const list = element("ol", {}, ...rows);
  if (!list.isEqualNode($("#timeline ol"))) $("#timeline ol").replaceWith(list); // keep the visitor's selection
  $("#timeline button").hidden = !entries.some((_, index) => isFolded(index));
  say($("#timeline button"), isUnfolded ? "Show fewer events" : `Show all ${entries.length} events`);
}

function row({ at, until, kind, leaderless, text, details }, now) {
  const end = until === null || until - at < 3000 ? "" : ` – ${moment(until, at)}`;
  const day = date(at) === date(now) ? null : `${date(at)} `;
  const title = element("b", {}, kind === "outage" ? "Outage: " : "", text);
  return element(
    "li",
    { class: leaderless && until === null ? "ongoing" : kind },
    element("div", { class: "when" }, day, element("span", {}, clock(at) + end)),
    element("div", {}, title, ...details.map((sentence) => element("p", {}, sentence))),
  );
}

$("#timeline button").addEventListener("click", () => {
  isUnfolded = !isUnfolded;
  showEntries();
});

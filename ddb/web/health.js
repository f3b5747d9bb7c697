// The Health tab: the members, recent events, and plots of the last hour for problems that build up slowly.

import { ask } from "./connection.js";
import { showOverview } from "./overview.js";
import { $, element, say } from "./page.js";
import { plot, swatch } from "./plot.js";
import { leaderOf } from "./states.js";
import { showTimeline } from "./timeline.js";
import { storage } from "./token.js";
import { BYTES, duration, quantity, unitOf } from "./words.js";

const HOUR_MS = 3600000;
const SAMPLE_MS = 10000; // a node takes a sample this often
const OUTAGE_POLL_MS = 2000; // without a leader, the page asks more often, because the outage grows
const RECORDS = `ddb health ${location.pathname}`;

// The units of a quantity with their sizes, the largest first.
const TIME = [["s", 1000], ["ms", 1]];
const RATE = [["k/s", 1000], ["req/s", 1]];
const CHANGES = [["changes", 1]];

const mean = (numbers) => (numbers.length ? numbers.reduce((a, b) => a + b) / numbers.length : null);
const plots = [
  ["Requests", "per second, from clients", (sample) => sample.requests_per_s, RATE],
  ["Writes", "commit latency on the leader", (sample) => sample.commit_ms, TIME],
  ["Disk", "log fsync latency", (sample) => sample.fsync_ms, TIME],
  ["Network", "round trip to the others", (sample) => mean(Object.values(sample.latency_ms)), TIME],
  ["Leaders", "changes since startup", (sample) => sample.leader_changes, CHANGES],
  ["Memory", "used by the process", (sample) => sample.memory_bytes, BYTES],
  ["Free disk", "available for data", (sample) => sample.disk_free_bytes, BYTES],
];

let members = [];
// What the page has learned about each member, by id: its `status` and `samples`, which outlast the member, the time
// `heardAt` when it last answered, and how far its clock is ahead of the browser's. A dead member can't be asked
// again, so these records are collected on every tab, and survive a reload.
const records = new Map(JSON.parse(storage[RECORDS] ?? "[]"));
delete storage[RECORDS];
let [timer, polls, condition] = [0, 0, ""];

const isSeen = () => !document.hidden && !$("#health").hidden;

/** Take the `latest` members, each with the fields of a `state` event and of states.js. If none, show `excuse`. */
export function noteMembers(latest, excuse = "This node hasn't joined a cluster yet.") {
  members = latest;
  $("#health").classList.toggle("unavailable", !members.length);
  say($("#no-health"), excuse);
  for (const { id, answers, status } of members) {
    const record = records.get(id) ?? records.set(id, { samples: [], aheadMs: 0 }).get(id);
    record.status = status ?? record.status;
    if (answers) record.heardAt = Date.now();
  }
  const before = condition;
  condition = String([leaderOf(members)?.id, ...members.map(({ id, answers }) => answers && id)]);
  if (condition !== before) showHealth();
  else if (isSeen()) showMembers();
}

/** Say why the page gets no trace, if a node has sent the error reply `failure`. */
export function noteTrouble(failure) {
  if (failure) noteMembers([], failure.message);
  else noteMembers(members.map((member) => ({ ...member, answers: false })), "No member is responding.");
}

function showMembers() {
  showOverview(members.map((member) => ({ ...member, ...records.get(member.id), contact: lastContact(member) })));
}

/** When a member last answered the page, or the pings that the others send with each sample. */
function lastContact({ id, name, answers }) {
  if (answers) return "now";
  const ago = (at) => `${duration((Date.now() - at) / 1000)} ago`;
  const pings = [...records.values()].flatMap(({ samples, aheadMs }) =>
    samples.map((sample) => ({ at: sample.at - aheadMs, wasAnswered: Object.hasOwn(sample.latency_ms, name) })),
  );
  const pingedAt = Math.max(...pings.filter((ping) => ping.wasAnswered).map((ping) => ping.at));
  if (records.get(id).heardAt > pingedAt) return ago(records.get(id).heardAt);
  if (pingedAt > 0) return `about ${ago(pingedAt)}`;
  return pings.length ? `over ${ago(Math.min(...pings.map((ping) => ping.at)))}` : null;
}

/** Fetch the members' samples and events, and draw them. Repeats for as long as the page is visible. */
export async function showHealth() {
  clearTimeout(timer);
  if (document.hidden) return;
  showMembers();
  const mine = ++polls;
  const replies = await Promise.all(members.filter((member) => member.answers).map(fetchHealth));
  if (mine !== polls) return;
  timer = setTimeout(showHealth, leaderOf(members) || !isSeen() ? SAMPLE_MS : OUTAGE_POLL_MS);
  if (!isSeen()) return;
  const failure = replies.every((reply) => !reply.ok) && replies[0];
  say($("#outdated"), failure ? `Events and plots could not be updated. ${failure.message}` : "");
  showMembers();
  showPlots(showTimeline(replies));
}

document.addEventListener("visibilitychange", showHealth);
addEventListener("pagehide", () => {
  if (!document.body.hidden) storage[RECORDS] = JSON.stringify([...records]); // it is hidden after signing out
});

async function fetchHealth({ id, name }) {
  const reply = await ask({ op: "health", name, timeline: isSeen(), timeout: 2 }, true, JSON.parse);
  const record = records.get(id);
  if (reply.timeline) record.aheadMs = reply.timeline.now - Date.now();
  if (reply.samples?.length) {
    // A member that has restarted has lost its earlier samples.
    const isKept = ({ at }) => at < reply.samples[0].at && at > reply.samples.at(-1).at - HOUR_MS;
    record.samples = [...record.samples.filter(isKept), ...reply.samples];
  }
  return { name, ...reply };
}

// --- the plots

function showPlots(timeline) {
  const series = members.map(({ id, name }) => ({ name, samples: records.get(id).samples }));
  // The time range of all plots is that of the samples, but at least a minute and at most an hour.
  const times = series.flatMap(({ samples }) => samples.map((sample) => sample.at));
  if (!times.length) return;
  const last = Math.max(...times, timeline?.now ?? 0);
  const first = Math.max(last - HOUR_MS, Math.min(...times, last - 60000));
  const gaps = timeline?.entries.filter((entry) => entry.leaderless) ?? [];
  const shaded = gaps.map(({ at, until }) => [Math.max(at, first), until ?? last]).filter(([from, to]) => from < to);
  const legend = series.map(({ name, samples }, index) => {
    const remark = samples.length ? "" : " (no data)";
    return element("li", {}, swatch(index), element("span", {}, name + remark));
  });
  $("#legend").replaceChildren(...legend, element("li", {}, swatch(), "No leader"));
  $("#plots").replaceChildren(...plots.map((one) => draw(series, { first, last, shaded }, ...one)));
}

function draw(series, period, title, about, read, units) {
  const measured = series.map(({ samples }) => samples.filter((one) => one.at >= period.first && read(one) != null));
  const peak = Math.max(0, ...measured.flat().map(read));
  const [unit, size] = unitOf(peak, units);
  const isCount = units === CHANGES;
  const text = (value) => (isCount ? String(value) : quantity(value, units));
  const summary = `${about}; ${measured.flat().length ? `peak ${text(peak)}` : "no samples yet"}`;
  const lines = measured.map((samples, index) => ({
    points: samples.map((one) => [one.at, read(one) / size]),
    title: samples.length ? `${series[index].name}, last sample: ${text(read(samples.at(-1)))}` : "",
  }));
  const frame = { ...period, gapMs: 1.5 * SAMPLE_MS, unit, stepMin: isCount ? 1 : 0, description: summary };
  return element("section", {}, element("h3", {}, title), element("p", {}, summary), plot(lines, frame));
}

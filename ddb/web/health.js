// The Health view: recent events, and plots of the last hour for problems that build up slowly.

import { ask, names } from "./connection.js";
import { $, element } from "./page.js";
import { plot, swatch } from "./plot.js";
import { showTimeline } from "./timeline.js";

const HOUR_MS = 3600000;
const SAMPLE_MS = 10000; // a node takes a sample this often
let timer = 0;

// The units of a quantity with their sizes, the largest first.
const TIME = [["s", 1000], ["ms", 1]];
const BYTES = [["TiB", 2 ** 40], ["GiB", 2 ** 30], ["MiB", 2 ** 20]];
const RATE = [["k/s", 1000], ["req/s", 1]];
const CHANGES = [["changes", 1]];

const amount = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 }).format;
const mean = (numbers) => (numbers.length ? numbers.reduce((a, b) => a + b) / numbers.length : null);
const plots = [
  ["Requests", "per second, from clients", (sample) => sample.requests_per_s, RATE],
  ["Writes", "commit latency on the leader", (sample) => sample.commit_ms, TIME],
  ["Disk", "log fsync latency", (sample) => sample.fsync_ms, TIME],
  ["Network", "round-trip time to the other members", (sample) => mean(Object.values(sample.latency_ms)), TIME],
  ["Leaders", "changes since startup", (sample) => sample.leader_changes, CHANGES],
  ["Memory", "used by the process", (sample) => sample.memory_bytes, BYTES],
  ["Free disk", "available for data", (sample) => sample.disk_free_bytes, BYTES],
];

/** Fetch all members' samples and draw the plots. Repeats for as long as the view is visible. */
export async function showHealth() {
  if (document.hidden || $("#health").hidden) return;
  const request = { op: "health", timeline: true, timeout: 2 };
  const read = async (name) => ({ name, ...(await ask({ ...request, name }, true, JSON.parse)) });
  const members = (await Promise.all([...names].sort().map(read))).map((reply) => ({ samples: [], ...reply }));
  const isKnown = members.some(({ samples }) => samples.length);
  const shown = isKnown ? plots.map((one) => draw(members, ...one)) : [members[0]?.message ?? "…"];
  $("#plots").replaceChildren(...shown);
  showTimeline(members);
  clearTimeout(timer);
  timer = setTimeout(showHealth, names.length ? SAMPLE_MS : 500);
}

document.addEventListener("visibilitychange", showHealth);

/** The time range of all plots: that of the samples, but at least a minute and at most an hour. */
function period(members) {
  const times = members.flatMap(({ samples }) => samples.map((sample) => sample.at));
  const last = Math.max(...times);
  return { first: Math.max(last - HOUR_MS, Math.min(...times, last - 60000)), last };
}

function draw(members, title, about, read, units) {
  const { first, last } = period(members);
  const measured = members.map(({ samples }) => samples.filter((one) => one.at >= first && read(one) != null));
  const peak = Math.max(0, ...measured.flat().map(read));
  const [unit, size] = units.find(([, size]) => peak >= size) ?? units.at(-1);
  const isCount = units === CHANGES;
  const text = (value) => (isCount ? String(value) : `${amount(value / size)} ${unit}`);
  const legend = members.map(({ name, samples }, index) => {
    const latest = measured[index].at(-1);
    const isTooOld = samples.length && read(samples.at(-1)) === undefined;
    const absence = isTooOld ? ": requires a newer ddb version" : !samples.length && ": no data";
    const value = latest ? `: ${text(read(latest))}` : absence;
    return value ? element("li", {}, swatch(index), element("b", {}, name), value) : null;
  });
  const summary = `${about}; ${measured.flat().length ? `peak ${text(peak)}` : "no samples yet"}`;
  const lines = measured.map((samples) => samples.map((one) => [one.at, read(one) / size]));
  const frame = { first, last, gapMs: 1.5 * SAMPLE_MS, unit, stepMin: isCount ? 1 : 0, description: summary };
  const head = [element("h2", {}, title), element("p", {}, summary)];
  return element("section", {}, ...head, plot(lines, frame), element("ul", {}, ...legend));
}

// The last hour: one small plot for each thing that goes wrong slowly.

import { ask, names } from "./connection.js";
import { $, element, shape } from "./page.js";

const HOUR_MS = 3600000;
const REFRESH_MS = 10000;
let timer = 0;

const mean = (numbers) => (numbers.length ? numbers.reduce((a, b) => a + b) / numbers.length : null);
const ms = (value) => `${value.toFixed(value < 10 ? 1 : 0)} ms`;
const plots = [
  ["Writes", "time to commit", (sample) => sample.commit_ms, ms],
  ["Disk", "time per fsync of the log", (sample) => sample.fsync_ms, ms],
  ["Network", "round trip to the other members", (sample) => mean(Object.values(sample.latency_ms)), ms],
  ["Leaders", "changes since startup", (sample) => sample.leader_changes, (value) => value.toFixed(0)],
  ["Memory", "used by the process", (sample) => sample.memory_bytes, (value) => `${(value / 2 ** 20).toFixed(0)} MiB`],
  ["Free disk", "left for data", (sample) => sample.disk_free_bytes, (value) => `${(value / 2 ** 30).toFixed(1)} GiB`],
];

/** Draw the plots, and again and again while they are seen. */
export async function look() {
  const read = async (name) => [name, await ask({ op: "health", name, timeout: 2 }, true, JSON.parse)];
  const replies = await Promise.all(names.map(read));
  const members = replies.map(([name, reply]) => [name, reply.samples ?? []]);
  const isKnown = members.some(([, samples]) => samples.length);
  const shown = isKnown ? plots.map((plot) => draw(members, ...plot)) : [replies[0]?.[1].message ?? "…"];
  $("#health").replaceChildren(...shown);
  clearTimeout(timer);
  timer = setTimeout(() => $("#health").hidden || look(), names.length ? REFRESH_MS : 500);
}

function draw(members, title, about, read, show) {
  const points = (samples) => samples.map((one) => [one.at, read(one)]).filter(([, value]) => value !== null);
  const lines = members.map(([name, samples]) => [name, points(samples)]);
  const values = lines.flatMap(([, points]) => points.map(([, value]) => value));
  const most = Math.max(...values, 1e-9);
  const now = Math.max(...members.map(([, samples]) => samples.at(-1)?.at ?? 0));
  const first = Math.max(now - HOUR_MS, Math.min(...members.map(([, samples]) => samples[0]?.at ?? now), now - 60000));
  const drawn = lines.map(([, points], at) => {
    const places = points.map(([time, value]) => [(100 * (time - first)) / (now - first), 100 - (95 * value) / most]);
    return shape("polyline", { class: `line${at % 3}`, points: places.join(" ") });
  });
  const frame = { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" };
  const latest = lines.map(([name, points], at) => {
    const value = points.length ? show(points.at(-1)[1]) : !members[at][1].length && "is silent";
    return value ? element("span", { class: `line${at % 3}` }, `${name} ${value}`) : "";
  });
  const minutes = Math.max(1, Math.round((now - first) / 60000));
  const span = values.length ? `peak ${show(most)} in the last ${minutes} min` : "no samples yet";
  const head = [element("h2", {}, title), element("p", {}, `${about}; ${span}`)];
  return element("section", {}, ...head, shape("svg", frame, ...drawn), element("p", {}, ...latest));
}

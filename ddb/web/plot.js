// A plot of lines over time, with a value axis and a time axis.
//
// Positions are percentages, so the plot fits any width while its text keeps its size.

import { shape } from "./page.js";
import { clock } from "./words.js";

const STEPS_MAX = 4; // the most intervals on each axis; more would leave no room for the labels on a phone
// Each of these divides half an hour, so the ticks fall on round times even in a time zone with a half-hour offset.
const TIME_STEPS_S = [15, 30, 60, 120, 300, 600, 900];
const [COLORS, DASHES] = [6, 5]; // how many style.css defines; combined, they distinguish 30 lines

const tickText = new Intl.NumberFormat("en", { maximumSignificantDigits: 6 }).format;
const stroke = (index) => `series color${index % COLORS} dash${index % DASHES}`;

/** The ticks of the value axis: from 0 to `most` or just beyond, in steps of 1, 2 or 5 times a power of ten. */
export function valueTicks(most, stepMin) {
  const least = Math.max(stepMin, (most || 1) / STEPS_MAX);
  const power = 10 ** Math.floor(Math.log10(least));
  const step = [1, 2, 5, 10].map((factor) => factor * power).find((one) => one >= least);
  return Array.from({ length: Math.ceil((most || 1) / step) + 1 }, (_, n) => n * step);
}

/** The ticks of the time axis: round times between `first` and `last`, each as [time, label]. */
function timeTicks(first, last) {
  const step = 1000 * (TIME_STEPS_S.find((one) => 1000 * one * STEPS_MAX >= last - first) ?? TIME_STEPS_S.at(-1));
  const ticks = [];
  for (let time = Math.ceil(first / step) * step; time <= last; time += step) {
    ticks.push([time, clock(time).slice(0, step < 60000 ? 8 : 5)]);
  }
  return ticks;
}

/** A short sample of the line number `index`, in its colour and dashes, for the legend. */
export const swatch = (index) =>
  shape("svg", { class: "swatch", "aria-hidden": "true" }, shape("path", { class: stroke(index), d: "M0 5h22" }));

/**
 * Draw `lines`, each a list of [time, value], between the times `first` and `last`. Points that are more than `gapMs`
 * apart are not joined, because nothing was measured between them.
 */
export function plot(lines, { first, last, gapMs, unit, stepMin, description }) {
  const ticks = valueTicks(Math.max(0, ...lines.flat().map(([, value]) => value)), stepMin);
  const x = (time) => (100 * (time - first)) / (last - first);
  const y = (value) => 100 - (100 * value) / ticks.at(-1);
  const valueAxis = ticks.flatMap((value) => {
    const at = `${y(value)}%`;
    const label = shape("text", { class: "value", x: -8, y: at }, tickText(value));
    return [shape("line", { class: value ? "grid" : "axis", x1: -4, x2: "100%", y1: at, y2: at }), label];
  });
  const timeAxis = timeTicks(first, last).flatMap(([time, text]) => {
    const at = `${x(time)}%`;
    const label = shape("text", { class: "time", x: at, y: "100%", dy: 17 }, text);
    return [shape("line", { class: "grid", x1: at, x2: at, y1: 0, y2: "100%" }), label];
  });
  const paths = lines.flatMap((points, index) => {
    // Whether the point `at` is close enough in time to the previous one to be joined to it.
    const isJoined = (at) => points[at]?.[0] - points[at - 1]?.[0] <= gapMs;
    const places = points.map(([time, value]) => `${x(time)} ${y(value)}`);
    const line = places.map((place, at) => `${isJoined(at) ? "L" : "M"}${place}`);
    const dots = places.filter((_, at) => !isJoined(at) && !isJoined(at + 1)).map((place) => `M${place}h0`);
    return [
      shape("path", { class: stroke(index), d: line.join("") }),
      shape("path", { class: `${stroke(index)} dots`, d: dots.join("") }),
    ];
  });
  return shape(
    "svg",
    { class: "plot", role: "img", "aria-label": description },
    ...timeAxis,
    ...valueAxis,
    shape("line", { class: "axis", y2: "100%" }),
    shape("text", { class: "unit", y: -12 }, unit),
    shape("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, ...paths),
  );
}

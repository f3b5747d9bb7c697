// A plot of lines over time, with a value axis and a time axis.
//
// Positions are percentages, so the plot fits any width while its text keeps its size.

import { shape } from "./page.js";
import { clock } from "./words.js";

const STEPS_MAX = 4; // the most intervals on each axis; more would leave no room for the labels on a phone
// Each of these divides half an hour, so the ticks fall on round times even in a time zone with a half-hour offset.
const TIME_STEPS_S = [15, 30, 60, 120, 300, 600, 900];
const COLORS = 6; // how many style.css defines; combined with the markers, they distinguish 30 lines
const MARKERS = [
  "M-5 0a5 5 0 1 0 10 0a5 5 0 1 0-10 0", // a circle
  "M-4.5-4.5h9v9h-9z", // a square
  "M0-6.5l6 11h-12z", // a triangle
  "M0-6.5l6.5 6.5l-6.5 6.5l-6.5-6.5z", // a diamond
  "M-2-6h4v4h4v4h-4v4h-4v-4h-4v-4h4z", // a cross
];
const MARKERS_PER_LINE = 3;
const SHADE_PERCENT_MIN = 0.5; // so that a quick election is visible too

const tickText = new Intl.NumberFormat("en", { maximumSignificantDigits: 6 }).format;
const inColor = (index, ...children) => shape("g", { class: `color${index % COLORS}` }, ...children);
const marker = (index, x, y) =>
  shape("svg", { x, y }, shape("path", { class: "marker", d: MARKERS[index % MARKERS.length] }));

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

/** A sample for the legend: of the line number `index`, or without one, of a shaded period. */
export function swatch(index) {
  const line = () => inColor(index, shape("path", { class: "series", d: "M0 7h28" }), marker(index, 14, 7));
  const content = index === undefined ? shape("rect", { class: "shade", width: 28, height: 14 }) : line();
  return shape("svg", { class: "swatch", "aria-hidden": "true" }, content);
}

/**
 * Draw `lines` between the times `first` and `last`, and shade each [from, to] in `shaded`. A line has a `title`, and
 * its `points` as [time, value]. Points that are more than `gapMs` apart are not joined, because nothing was measured
 * between them.
 */
export function plot(lines, { first, last, shaded, gapMs, unit, stepMin, description }) {
  const ticks = valueTicks(Math.max(0, ...lines.flatMap(({ points }) => points.map(([, value]) => value))), stepMin);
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
  const shades = shaded.map(([from, to]) => {
    const width = Math.max(SHADE_PERCENT_MIN, x(to) - x(from));
    return shape("rect", { class: "shade", x: `${x(to) - width}%`, width: `${width}%`, height: "100%" });
  });
  const drawn = lines.map(({ points, title }, index) => {
    // Whether the point `at` is close enough in time to the previous one to be joined to it.
    const isJoined = (at) => points[at]?.[0] - points[at - 1]?.[0] <= gapMs;
    const steps = points.map(([time, value], at) => `${isJoined(at) ? "L" : "M"}${x(time)} ${y(value)}`);
    const path = shape("path", { class: "series", d: steps.join("") });
    // The lines take turns with their markers, so that each can be found even where they coincide.
    const stride = Math.ceil(points.length / MARKERS_PER_LINE / lines.length);
    const isMarked = (at) => at % (stride * lines.length) === (stride * index) % points.length;
    const markers = points
      .filter((_, at) => isMarked(at) || !(isJoined(at) || isJoined(at + 1)))
      .map(([time, value]) => marker(index, `${x(time)}%`, `${y(value)}%`));
    const stretched = shape("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, path);
    return [[stretched], markers].map((parts) => inColor(index, shape("title", {}, title), ...parts));
  });
  return shape(
    "svg",
    { class: "plot", role: "img", "aria-label": description },
    ...shades,
    ...timeAxis,
    ...valueAxis,
    shape("line", { class: "axis", y2: "100%" }),
    shape("text", { class: "unit", y: -12 }, unit),
    ...drawn.map(([line]) => line),
    ...drawn.map(([, markers]) => markers),
  );
}

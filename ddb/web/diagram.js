// The sequence diagram: each member has a column, time runs downwards, and messages are arrows.
//
// Each row of the recording is as high as its labels need, so that no two overlap. Its upper text lines hold the marks,
// which are the events at one member. Its lower lines hold the labels of the arrows that start in this row. Each label
// goes on the first line that has room at its position.

import { shape } from "./page.js";
import { isThere } from "./states.js";
import { label, pause } from "./words.js";

const LINE_MAX = 22; // the greatest height of a text line, in pixels
const LINE_BY_FONT = 1.25; // the least height of a text line, as a multiple of the font size
const BARE = 0.3; // the height, in lines, of the upper part of a row that has no marks
const CLEAR = 1; // replaces BARE if a label in the row is so wide that it would hide the start of its arrows
const GAP = 6; // pixels between two labels
const ROWS_BEYOND = 12; // this many rows above and below the view are laid out, for arrows that cross its edge
const IS_VOTE = /vote|election|timeout/;

const ruler = document.createElement("canvas").getContext("2d");

/** Set `half` of a label to half its width in pixels, and move its `x` so that it fits into `width`. */
function measured(one, width) {
  one.half = (ruler.measureText(one.words).width + GAP) / 2;
  one.x = Math.max(one.half, Math.min(width - one.half, one.x));
  return one;
}

/** Put each of `labels` on the first `line` where it overlaps no other. Returns the number of lines used. */
function stack(labels, width) {
  const lines = [];
  for (const one of labels) {
    measured(one, width);
    const isFree = (line) => line.every((other) => Math.abs(other.x - one.x) >= other.half + one.half);
    one.line = lines.some(isFree) ? lines.findIndex(isFree) : lines.push([]) - 1;
    lines[one.line].push(one);
  }
  return lines.length;
}

/**
 * Lay out the row `number`: returns its labels, and its height in lines. `x(name)` returns the position of a member's
 * column, or false if it has none.
 */
function layOut(recording, number, x, column, width) {
  const { arrows = [], marks = [], quiet, skipped } = recording.rows[number] ?? {};
  const mine = (event) => (recording.owns(event) ? "mine" : "");
  const notes = marks.filter((mark) => x(mark.node) && label(mark)).map((mark) => {
    const kind = mark.event === "role" || mark.why ? "vote" : mark.event;
    return { words: label(mark), x: x(mark.node), kind: `${kind} ${mine(mark)}` };
  });
  if (quiet) {
    const words = pause((quiet / 1000).toFixed(1), recording.membersAt(number), skipped);
    notes.push({ words, x: width / 2, kind: "quiet" });
  }
  const messages = new Map(); // arrows with the same sender, direction and text share one label
  for (const arrow of arrows.filter(({ from, to }) => x(from) && x(to))) {
    const [words, side] = [label(arrow.event), Math.sign(x(arrow.to) - x(arrow.from))];
    const kind = `${IS_VOTE.test(arrow.event.message) ? "vote" : ""} ${mine(arrow.event)}`;
    const key = JSON.stringify([arrow.from, side, words]);
    if (!messages.has(key)) messages.set(key, { words, kind, x: x(arrow.from) + (side * column) / 2, arrows: [] });
    messages.get(key).arrows.push(arrow);
  }
  const sent = [...messages.values()];
  const lower = stack(sent, width);
  const upper = stack(notes, width) || (sent.some((one) => 2 * one.half > column - 2 * GAP) ? CLEAR : BARE);
  return { number, notes, sent, quiet, upper, lines: upper + lower };
}

function drawArrow(points, kind, isLost) {
  const [[x1, y1], [x2, y2]] = points.slice(-2);
  const transform = `translate(${x2} ${y2}) rotate(${(Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI})`;
  const attributes = { class: `arrow ${kind} ${isLost ? "lost" : ""}` };
  const tip = shape("path", { ...attributes, d: isLost ? "M-4-4L4 4M-4 4L4-4" : "M0 0L-8-4L-8 4Z", transform });
  return [shape("polyline", { ...attributes, points: points.join(" ") }), tip];
}

/**
 * Draw the rows of `recording` up to `head`. If `head` has a fraction, the arrows are drawn partway.
 *
 * During the tour, the rows of the current `scene` are squeezed until they fit, and earlier rows are faded. `idle` is
 * an optional text below the last row.
 */
export function draw(svg, recording, head, scene, idle) {
  const { width, height } = svg.getBoundingClientRect();
  const { fontSize, fontFamily } = getComputedStyle(svg);
  ruler.font = `${fontSize} ${fontFamily}`;
  const now = Math.floor(head);
  const names = recording.membersAt(now).map((member) => member.name);
  const column = width / Math.max(1, names.length);
  const x = (name) => names.includes(name) && column * (names.indexOf(name) + 0.5);
  const laidOut = new Map();
  const row = (at) => laidOut.get(at) ?? laidOut.set(at, layOut(recording, at, x, column, width)).get(at);
  const lineMin = LINE_BY_FONT * parseFloat(fontSize);

  let lines = 1.5; // the height of the scene in text lines, starting with its margins
  for (let at = scene?.last; at >= scene?.first && lines * lineMin < height; at--) lines += row(at).lines;
  const line = Math.max(lineMin, Math.min(LINE_MAX, height / lines));

  // The diagram fills from the top. Once it is full, the head stays at the lower edge, and earlier rows scroll up.
  const room = height - line * (idle ? 2 : 1);
  let [first, above] = [now + 1, line * row(now + 1).lines * (head - now)];
  while (first > recording.first && above < room) above += line * row(--first).lines;
  let top = Math.min(line / 4, room - above + line / 4);
  for (let more = ROWS_BEYOND; more && first > recording.first; more--) top -= line * row(--first).lines;
  for (let at = first; at <= now + ROWS_BEYOND; top += line * row(at++).lines) row(at).top = top;
  const y = (at) => row(Math.min(at, now + ROWS_BEYOND)).top + (line * row(at).upper) / 2;

  const [lives, arrows, words, crosses] = [[], [], [], []]; // layers of shapes, from bottom to top
  const across = (x1, x2, y1, y2, kind) => lives.push(shape("line", { class: kind, x1, x2, y1, y2 }));
  const write = ({ words: text, kind, x, half }, y, more) => {
    if (y < lineMin / 2) return; // skip a label that the top edge would cut
    words.push(shape("rect", { x: x - half, y: y - lineMin / 2, width: 2 * half, height: lineMin }));
    words.push(shape("text", { class: `${kind} ${more}`, x, y }, text));
  };
  const absent = new Map(); // for each member that is dead or cut off, the y at which its absence began
  for (let at = first; at <= now; at++) {
    const { notes, sent, quiet, upper, top } = row(at);
    const age = at < scene?.first ? "earlier" : "";
    for (const member of recording.membersAt(at).filter(({ name }) => x(name))) {
      if (!isThere(member)) absent.set(member.name, absent.get(member.name) ?? y(at));
      else if (absent.has(member.name)) {
        across(x(member.name), x(member.name), absent.get(member.name), y(at), "absent");
        absent.delete(member.name);
      }
    }
    if (quiet) across(0, width, y(at), y(at), "quiet");
    notes.forEach((one) => write(one, top + line * (one.line + 0.5), age));
    for (const one of sent) {
      const middle = [one.x, top + line * (upper + one.line + 0.5)];
      for (const arrow of one.arrows) {
        const isLost = recording.isLost(arrow);
        const short = arrow.end === null ? Math.sign(x(arrow.to) - x(arrow.from)) * 14 : 0;
        const end = [x(arrow.to) - short, arrow.end === null ? middle[1] + line / 2 : y(arrow.end)];
        const flown = isLost ? 1 : Math.min(1, (head - at + 1) / ((arrow.end ?? at + 1) - at + 1));
        const tip = middle.map((from, axis) => from + (end[axis] - from) * flown);
        const [shaft, point] = drawArrow([[x(arrow.from), y(at)], middle, tip], `${one.kind} ${age}`, isLost);
        arrows.push(shaft);
        (isLost ? crosses : arrows).push(point);
      }
      write(one, middle[1], `label ${age}`);
    }
  }
  absent.forEach((since, name) => across(x(name), x(name), since, height, "absent"));
  if (idle) write(measured({ words: idle, x: width / 2, kind: "quiet" }, width), row(now + 1).top + line, "");
  const columns = names.map((name) => shape("line", { class: "life", x1: x(name), x2: x(name), y1: 0, y2: height }));
  svg.replaceChildren(...columns, ...lives, ...arrows, ...words, ...crosses);
}

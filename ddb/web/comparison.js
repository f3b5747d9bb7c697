// Draws the differences between two texts: the changed lines, a little context, and buttons that unfold the rest.
//
// Layout is the slow part, so everything that can be long is folded: the list of hunks, a run of lines, and one line.

import { changedCharacters, changedLines } from "./diff.js";
import { element } from "./page.js";
import { count } from "./words.js";

const CONTEXT_LINES = 3;
const CONTEXT_CHARACTERS = 80;
const FIRST_ITEMS = 20; // the number of hunks, or of lines on one side of a hunk, that are shown without a click
const MORE_ITEMS = 200;
const CHARACTERS_MAX = 10000; // one click unfolds about this much text
const NEARBY_CHARACTERS = 12; // changes in a line that are closer than this are highlighted as one
const INVISIBLE = /([\0-\x08\n-\x1f\x7f-\xa0\xad\u200b\u2028\u2029\u2060\ufeff\p{Bidi_Control}])/u;
const SIGNS = { del: "- ", ins: "+ ", span: "  " };
const NAMES = { "\r": "CR", "\n": "LF", "\ufeff": "BOM" };

const linesOf = (text) => text.match(/[^\r\n]*(?:\r\n?|\n)|[^\r\n]+$/gy) ?? [];
const block = (nodes) => element("div", { class: "diff" }, ...nodes);

/** An element that shows `text` without comparing it. */
export function listing(text) {
  const lines = linesOf(text);
  return block(folded(0, lines.length, FIRST_ITEMS, "more line", (at) => [row("span", at, lines[at])]));
}

/** An element that shows how `oldText` became `newText`. */
export function comparison(oldText, newText) {
  const [old, now] = [linesOf(oldText), linesOf(newText)];
  const hunks = changedLines(old, now);
  if (!hunks.length) return listing(newText);

  function unchanged(from, to) {
    const rows = (start, end, most) => folded(start, end, most, "unchanged line", (at) => [row("span", at, now[at])]);
    const start = from === 0 ? from : from + CONTEXT_LINES;
    const end = to === now.length ? to : to - CONTEXT_LINES;
    if (end - start < 2) return rows(from, to, Infinity);
    return [...rows(from, start, Infinity), ...rows(start, end, 0), ...rows(end, to, Infinity)];
  }

  function changed(index) {
    const { i, iEnd, j, jEnd } = hunks[index];
    const removed = (at) => [row("del", at, old[at], at - i + j < jEnd ? now[at - i + j] : undefined)];
    const added = (at) => [row("ins", at, now[at], at - j + i < iEnd ? old[at - j + i] : undefined)];
    return [
      ...folded(i, iEnd, FIRST_ITEMS, "more removed line", removed),
      ...folded(j, jEnd, FIRST_ITEMS, "more added line", added),
      ...unchanged(jEnd, hunks[index + 1]?.j ?? now.length),
    ];
  }

  return block([...unchanged(0, hunks[0].j), ...folded(0, hunks.length, FIRST_ITEMS, "more change", changed)]);
}

// --- folds

/** The nodes that `draw` returns for up to `most` indexes between `from` and `to`, and a button for the others. */
function folded(from, to, most, noun, draw) {
  const nodes = [];
  for (let room = CHARACTERS_MAX; from < to && most > 0 && room > 0; from++, most--) {
    for (const node of draw(from)) {
      nodes.push(node);
      room -= node.textContent.length;
    }
  }
  return from < to ? [...nodes, fold(count(to - from, noun), () => folded(from, to, MORE_ITEMS, noun, draw))] : nodes;
}

/** A button that replaces itself with the nodes from `unfold()`, and passes the focus to the first one. */
function fold(label, unfold) {
  const click = () => {
    const nodes = unfold();
    button.replaceWith(...nodes);
    nodes[0].tabIndex = -1;
    nodes[0].focus({ preventScroll: true });
  };
  const button = element("button", { type: "button", class: "fold", "aria-expanded": "false", click }, label);
  return button;
}

// --- one line

/** The line with this `index`. The parts that differ from the `other` side's line are highlighted. */
function row(tag, index, line, other = line) {
  const [[text, ending], [otherText, otherEnding]] = [line, other].map(textAndEnding);
  const parts = [SIGNS[tag]];
  let at = 0;
  for (const [from, to] of highlights(text, otherText)) {
    parts.push(...excerpt(slice(text, at, from)), mark(slice(text, from, to)));
    at = to;
  }
  parts.push(...excerpt(slice(text, at)), ending === otherEnding ? "" : mark(ending));
  return element(tag, { "data-line": index + 1 }, ...parts);
}

function textAndEnding(line) {
  const [ending] = line.slice(-2).match(/\r?\n?$/);
  return [line.slice(0, line.length - ending.length), ending];
}

function highlights(text, other) {
  const ranges = [];
  for (const { i, iEnd } of changedCharacters(text, other)) {
    if (ranges.length && i - ranges.at(-1)[1] < NEARBY_CHARACTERS) ranges.at(-1)[1] = iEnd;
    else ranges.push([i, iEnd]);
  }
  return ranges;
}

function mark(text) {
  const visible = text.trim() ? text : text.replaceAll(" ", "·").replaceAll("\t", "→");
  return text && element("mark", {}, ...excerpt(visible));
}

/** Like `text.slice`, but an index inside a surrogate pair moves to the start of the pair. */
const slice = (text, ...indexes) => text.slice(...indexes.map((at) => at - Number(text.codePointAt(at - 1) > 0xffff)));

/** The nodes for `text`. If it is long, everything between its `first` characters and its last few is folded. */
function excerpt(text, first = CONTEXT_CHARACTERS) {
  const end = text.length - CONTEXT_CHARACTERS;
  if (end - first < CONTEXT_CHARACTERS) return [spelled(text)];
  const button = fold(count(end - first, "more character"), () => excerpt(slice(text, first, end), CHARACTERS_MAX));
  return [spelled(slice(text, 0, first)), button, spelled(slice(text, end))];
}

/** An element for `text`, with a label in place of each invisible character. */
function spelled(text) {
  const name = (one) => NAMES[one] ?? `U+${one.charCodeAt(0).toString(16).toUpperCase().padStart(4, "0")}`;
  const parts = text.split(INVISIBLE).map((part, at) => (at % 2 ? element("abbr", {}, name(part)) : part));
  return element("span", {}, ...parts);
}

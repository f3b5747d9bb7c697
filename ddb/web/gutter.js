// The line numbers beside the editor's text field.
//
// A <textarea> doesn't tell where it wraps a long line. So an invisible copy of the text lies over it, with the same
// font and width and one numbered element for each line. That would slow down typing in a text with many lines. Such a
// text isn't wrapped, so all its lines are equally high, and only those in view need an element.

import { $, element } from "./page.js";

const WRAPPED_LINES_MAX = 500;

const [field, copy] = [$("#value"), $("#lines div")];
let [lines, marked] = [[], 0];

/** Update the numbers after the text has changed, and highlight the line `mistake`, counted from 1. */
export function showLineNumbers(mistake) {
  [lines, marked] = [field.value.split("\n"), mistake];
  field.wrap = lines.length > WRAPPED_LINES_MAX ? "off" : "soft";
  $("#code").style.setProperty("--digits", Math.max(2, String(lines.length).length));
  draw(true);
}

function draw(hasChanged) {
  const isWrapped = field.wrap !== "off";
  const lineHeight = parseFloat(getComputedStyle(field).lineHeight);
  const first = isWrapped ? 0 : Math.floor(field.scrollTop / lineHeight);
  copy.style.width = `${field.clientWidth}px`; // without the field's scrollbar
  copy.style.translate = `0 ${first * lineHeight - field.scrollTop}px`;
  if (isWrapped && !hasChanged) return;
  const texts = isWrapped ? lines : lines.slice(first, first + field.clientHeight / lineHeight + 2).fill("");
  const row = (text, number) => element("div", { "data-line": number, class: number === marked && "marked" }, text);
  copy.replaceChildren(...texts.map((text, at) => row(text, first + at + 1)));
}

field.addEventListener("scroll", () => draw(false));
new ResizeObserver(() => draw(false)).observe(field);

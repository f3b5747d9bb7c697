// Preserves line endings, which a <textarea> turns into LF.

import { changedLines } from "./diff.js";

const ENDING = /\r\n?|\n/g;

export const normalized = (text) => text.replace(/\r\n?/g, "\n");

/** Give each line of `edited` the ending that it had in `source`. A new line gets the most common ending. */
export function withEndingsOf(source, edited) {
  if (!source.includes("\r")) return edited;
  const endings = source.match(ENDING);
  const uses = (ending) => endings.filter((one) => one === ending).length;
  const [usual] = [...new Set(endings)].sort((a, b) => uses(b) - uses(a));
  const lines = edited.split("\n");
  const kept = []; // for each of `lines`, its ending in `source`, if any
  let at = 0;
  for (const { iEnd, jEnd } of changedLines(source.split(ENDING), lines)) {
    // Lines pair up through the end of the hunk, so an edited line keeps its ending too.
    for (; kept.length < jEnd; at++) kept.push(at < iEnd ? endings[at] : undefined);
    at = iEnd;
  }
  while (kept.length < lines.length) kept.push(endings[at++]);
  for (let n = 0; n < lines.length - 1; n++) {
    lines[n] += kept[n] ?? usual;
    if (lines[n] === "\n" && lines[n - 1]?.endsWith("\r")) lines[n] = "\r\n"; // or two endings would merge into one
  }
  return lines.join("");
}

// The events of the diagram as a table, the newest last.
//
// The order is the diagram's, in which causes come before their effects. Members work at the same time, so an event may
// have a later timestamp than one below it. Its time is left blank, so that the column never runs backwards.

import { $, element, unbroken } from "./page.js";
import { clock, sentence } from "./words.js";

const LINES = 40;

let shown = "";

/** Show the events of `recording` up to the row `last`. */
export function showStory(recording, last) {
  const key = `${last} ${recording.changes}`;
  if (key === shown) return;
  shown = key;
  const lines = [];
  let below = Infinity; // the earliest time in the lines so far
  for (let at = last; at >= recording.first && lines.length < LINES; at--) {
    const { base } = recording.rows[at];
    for (const event of recording.eventsAt(at).reverse()) {
      const words = sentence(event);
      if (!words) continue;
      below = Math.min(below, event.at);
      const time = event.at <= base ? clock(event.at) : `+${(event.at - base).toFixed(1)} ms`;
      const texts = [event.at > below ? "" : time, event.node, words];
      const cells = texts.map((text) => element("td", {}, ...unbroken(text)));
      lines.push(element("tr", { class: recording.owns(event) ? "mine" : "" }, ...cells));
    }
  }
  $("#story tbody").replaceChildren(...lines.slice(0, LINES).reverse());
}

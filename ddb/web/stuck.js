// The header's line about work that has failed, stalls or is overdue. Every user gets it, on every tab.

import { ask } from "./connection.js";
import { $, say } from "./page.js";
import { count } from "./words.js";

const POLL_MS = 5000;
const LAG_S_MAX = 10; // a node that is cut off must not go on reporting what it last knew
const TROUBLES = {
  failed: "failed item",
  failing: "failing item",
  stalled: "stalled queue",
  failed_jobs: "failed job",
  overdue_jobs: "overdue job",
};

let timer = 0;
let asked = 0;

function sentence(reply) {
  if (!reply.ok) return "Queue and job status is currently unavailable.";
  const found = Object.entries(TROUBLES).flatMap(([field, name]) => (reply[field] ? count(reply[field], name) : []));
  return found.length ? `${found.join(", ")}${reply.partial ? " (your permissions may hide others)" : ""}.` : "";
}

/** Update the line now, and then regularly while the document is visible. After a repair, pass `isExact`. */
export async function showStuck(isExact = false) {
  const mine = ++asked;
  clearTimeout(timer);
  let text = "";
  if (!document.hidden) {
    text = sentence(await ask({ op: "work_status", ...(isExact ? {} : { read: "stale", max_lag: LAG_S_MAX }) }, true));
    if (mine !== asked) return;
    timer = setTimeout(showStuck, POLL_MS);
  }
  say($("#stuck span"), text);
  $("#stuck").hidden = !text;
}

// Reads for the Keys and Work tabs. They are linearizable, unless the node has no leader. Then they come from the
// node's own copy of the data, the tabs are read-only, and a notice says how old the copy may be.
//
// A linearizable read would take 5 s to fail, so the page asks for `status`, which every user may do without a leader.

import { ask } from "./connection.js";
import { $, say } from "./page.js";
import { isUserKnown, readStatus } from "./user.js";
import { moment } from "./words.js";

const CHECK_MS = 1000;
const LAG_S_MAX = 2; // an ordinary election is over sooner, and reads simply wait for it

export let isStale = false; // the window gets the event "stale" whenever this changes
let isKnown = false; // whether `isStale` is current; it isn't checked while the visitor looks at something else
let checking = null;
let completeAt = Infinity; // every copy read during this outage has all writes before this time

/** Send a read, and return the reply. A reply that may be stale has the field `lag`. */
export async function read(request, decode) {
  if (!isKnown) await check();
  if (!isStale) {
    const reply = await ask(request, true, decode);
    if (reply.ok || !isStale) return reply;
  }
  return ask({ ...request, read: "stale" }, true, decode);
}

const check = () => (checking ??= findNotice().then(show));

function show(notice) {
  [checking, isKnown] = [null, true];
  say($("#stale span"), notice);
  if (isStale === !!notice) return;
  isStale = !isStale;
  if (!isStale) completeAt = Infinity;
  document.body.classList.toggle("stale", isStale);
  dispatchEvent(new Event("stale"));
}

/** The reason why the data may be stale, or "". */
async function findNotice() {
  const { ok, error, message, leader, lag = 0 } = await readStatus();
  if (!ok && !error) return message;
  if (error === "no_leader") return "There is no leader, and this node can't check your token without one.";
  if (lag !== null && lag < LAG_S_MAX) return "";
  const syncedAt = lag === null ? 0 : Date.now() - 1000 * lag;
  // A node still names a leader that froze or lost power. So try whether that one confirms a read.
  if (leader && (await ask({ op: "ready" }, true)).error !== "no_leader") return "";
  completeAt = Math.min(completeAt, syncedAt);
  const gap = completeAt ? `may lack changes made after ${moment(completeAt, Date.now())}` : "may be very old";
  return `There is no leader, so you see a surviving member's copy, which ${gap}.`;
}

setInterval(() => {
  if (document.hidden || ($("#keys").hidden && $("#work").hidden && isUserKnown())) isKnown = false;
  else check();
}, CHECK_MS);

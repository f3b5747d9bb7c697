// The page's entry point: it records the trace, and draws the moment that the visitor has selected in the player.

import { ask, barred, follow, server, serving } from "./connection.js";
import { draw } from "./diagram.js";
import { close, expiryOf } from "./editor.js";
import { showHeadline, showTrouble } from "./headline.js";
import { noteMembers, noteTrouble, showHealth } from "./health.js";
import { isText } from "./json.js";
import { find } from "./keys.js";
import { showLogs } from "./logs.js";
import { showMembers, tellMember } from "./members.js";
import { $, say } from "./page.js";
import { Player } from "./player.js";
import { Recording } from "./recording.js";
import { parts, save, saved } from "./save.js";
import { isThere, leaderOf } from "./states.js";
import { showStory } from "./story.js";
import { showStuck } from "./stuck.js";
import { headers, restart } from "./token.js";
import { Tour } from "./tour.js";
import { typeOf, valueIn } from "./values.js";
import { pause } from "./words.js";
import { showWork } from "./work.js";

const CHECK_MS = 500; // events get their rows at least this often, also while the trace is silent
const WRITE_ATTEMPTS = 3;
const TABS = ["#live", "#keys", "#work", "#health"];
const LIMITED_TABS = ["#keys", "#work"]; // for a user who is no administrator

const old = saved(); // the saved recording, if this page was opened from a downloaded file
const loaded = old ? null : parts();
const recording = old ?? new Recording();
const player = new Player(recording, !!old);
const tour = new Tour(recording, player, write);
let state = null; // the newest `state` event, unless the trace is lost
let firstTab = null; // the tab for an address that names none; no tab is shown until the cluster's condition is known
let drawn = "";
let isAnimating = false;

// --- the moment that is shown

function show() {
  const isSeen = !$("#live").hidden;
  const [head, scene, isLive] = [player.shown, player.scene, player.isLive];
  const row = isSeen ? Math.floor(head) : recording.end;
  const members = recording.membersAt(row);
  const at = recording.rows[row]?.at;
  if (state) showHeadline(members, isLive || !isSeen ? state : null, at);
  if (!isSeen) return;
  const quiet = isLive ? (Date.now() - Math.max(at, recording.since)) / 1000 : 0;
  const idle = quiet >= 2 ? pause(Math.floor(quiet), members, recording.skipped()) : "";
  const size = [$("#diagram").clientWidth, $("#diagram").clientHeight];
  const key = JSON.stringify([player.isPlaying, head, scene, recording.changes, members, idle, size]);
  if (key === drawn) return;
  drawn = key;
  showMembers(members);
  showLogs(members);
  draw($("#diagram"), recording, head, scene, idle);
  showStory(recording, row);
  player.show();
}

// --- what the visitor does

/** Send a put with these `fields` to `member`, and follow it in the picture. Returns the reply. */
async function write(fields, member = { name: serving }) {
  const row = recording.end;
  const reply = await ask({ op: "put", ...fields }, false, undefined, member.address);
  if (reply.ok && reply.applied !== false) {
    recording.follow(reply.rev, row);
    player.play();
    ask({ op: "trace", rev: reply.rev }, true, undefined, server);
  }
  return noteFailure(reply, member.name);
}

/** Mark the picture if `reply` says that the member `node` couldn't reach a majority. Returns `reply`. */
function noteFailure(reply, node) {
  if (["no_leader", "timeout"].includes(reply.error)) {
    recording.note({ event: "failed", node, at: Date.now(), error: reply.error });
  }
  return reply;
}

/**
 * Write the key in the form, and return a message about the result. An existing key keeps its type and expiry. The
 * form's example replaces no other value, so that a curious click never overwrites real data.
 */
async function submit(form) {
  const [key, text] = [form.key.value, form.value.value];
  const isExample = key === form.key.defaultValue && text === form.value.defaultValue;
  let reply = await ask({ op: "get", key, read: "stale" }, true); // a stale read works without a leader
  // If that read was out of date, the put's condition fails, and its reply has the current value.
  for (let attempt = 0; attempt < WRITE_ATTEMPTS; attempt++) {
    const { found, value: old, rev } = reply;
    const value = isText(old) && !isText(valueIn(text)) ? text : valueIn(text);
    const refusal = `Not written: “${key}”`;
    if (found && isExample && old !== value) return `${refusal} already exists. Enter a different key or value.`;
    if (found && typeOf(old) !== typeOf(value)) {
      return `${refusal} holds ${typeOf(old)}, but this is ${typeOf(value)}. Fix it, or change the type under Keys.`;
    }
    const expiry = found ? await expiryOf(key) : { ok: true };
    if (!expiry.ok) return noteFailure(expiry, serving).message;
    reply = await write({ key, value, ...expiry.fields, if: { rev: found ? rev : 0 } });
    if (!reply.ok) return reply.message;
    if (reply.applied) return `Written as revision ${reply.rev}. Stored as ${typeOf(value)}. Replaying in slow motion.`;
  }
  return `Not written: another client keeps changing “${key}”. Try again.`;
}

function hint(text) {
  const type = typeOf(valueIn(text));
  return type === "text" ? "" : `A new key stores this as ${type}. Add quotes to store text.`;
}

$("#write").addEventListener("submit", async (submitted) => {
  submitted.preventDefault();
  say($("#write output"), "…");
  say($("#write output"), await submit(submitted.target));
});
$("#write").addEventListener("input", (event) => say($("#write output"), hint(event.currentTarget.value.value)));
$("#save").addEventListener("click", () => save(recording, loaded));
$("#sign-out").addEventListener("click", () => close() && restart());

const tabOf = ({ hash }) => hash.split("/")[0]; // in "#keys/PREFIX", the part after the slash is for keys.js
const isTabBarred = () => $(".limited") && !LIMITED_TABS.includes(tabOf(location));

function turnTo() {
  if (isTabBarred()) history.replaceState(null, "", $("#to-keys").href);
  const name = old ? "#live" : TABS.includes(tabOf(location)) ? tabOf(location) : firstTab;
  drawn = "";
  document.querySelectorAll("main").forEach((one) => (one.hidden = `#${one.id}` !== name));
  document.querySelectorAll("nav a").forEach((one) => one.setAttribute("aria-current", tabOf(one) === name && "page"));
  if (name === "#keys") find();
  if (name === "#work") showWork();
  if (name === "#health") showHealth();
}

/** Choose the first tab. Only the first call counts, so that the tab never changes while somebody uses it. */
function openFirst(tab) {
  if (firstTab) return;
  firstTab = tab;
  if (!$("main:not([hidden])")) turnTo();
}

addEventListener("hashchange", turnTo);
turnTo();

// --- the animation loop and the trace

/** Bring the page up to date. It asks for an animation frame only while the visitor can see the head move. */
function update(now = performance.now()) {
  if (document.hidden) return;
  recording.settle(performance.now());
  tour.update(state);
  if ($("#live").hidden || !player.isMoving) {
    player.advance(Infinity);
    show();
  } else if (!isAnimating) {
    isAnimating = true;
    requestAnimationFrame((next) => {
      isAnimating = false;
      player.advance(Math.min(0.2, Math.max(0, next - now) / 1000));
      show();
      update(next);
    });
  }
}

function take(event) {
  recording.take(event);
  if (event.event !== "state") return;
  state = event;
  document.body.classList.remove("limited", "stranded");
  noteMembers(event.members.map((member, at) => ({ ...member, ...recording.present[at] })));
  tellMember(event);
  const hasLeader = !!leaderOf(recording.present);
  $("#write").classList.toggle("leaderless", !hasLeader);
  const isWell = (one) => isThere(one) && !one.status.read_only && !one.status.warnings?.length;
  openFirst(hasLeader && event.members.every(isWell) && !headers().Authorization ? "#live" : "#health");
  update();
}

function lose(failure) {
  state = null;
  const isLimited = failure && !failure.unchecked; // the user is no administrator
  if (isLimited) document.body.classList.add("limited");
  showTrouble(failure);
  noteTrouble(failure);
  $("#write").classList.add("leaderless");
  if (isTabBarred()) turnTo();
  openFirst("#health");
  // If the page may not try all members, it knows nothing about the cluster. The status bar links to the others.
  if (document.body.classList.toggle("stranded", !failure && barred.length > 0)) return;
  const members = recording.present.map((member) => ({ ...member, answers: false }));
  if (members.length) recording.take({ event: "state", at: Date.now(), members });
}

// These events reach the window after the controls have handled them.
for (const type of ["click", "input", "resize", "hashchange"]) addEventListener(type, () => update());
setInterval(update, CHECK_MS);
update();
if (old) {
  document.body.classList.add("old");
  $("#members").inert = true;
  say($("#headline"), "Saved recording");
  say($("#facts"), `${new Date(old.rows[old.first]?.at).toLocaleString()}. Step through it with the arrow keys.`);
} else {
  follow(take, lose);
  showStuck();
  document.addEventListener("visibilitychange", () => showStuck());
}

// The editor of one key.
//
// Every write is conditional: the key must still have the revision that the editor read, or must not exist if it is
// new. Only the button "… anyway" overwrites a value that the editor did not load.

import { clearChanges, showChanges } from "./changes.js";
import { ask } from "./connection.js";
import { describeDraft, draft, draftOf, isShown, showDraft, showMistake, valueOf } from "./draft.js";
import { format } from "./json.js";
import { $, say } from "./page.js";
import { isStale, read } from "./stale.js";
import { canWrite } from "./user.js";
import { keyIn, keyText, plainText, shortened, typeOf } from "./values.js";
import { dateAndTime, number, WHO_STOPS } from "./words.js";

const THEIRS_CHARACTERS = 20000;
const INVALID = "This is not valid JSON, so nothing was saved.";
const LEAVE_UNCONFIRMED = "Your last write is unconfirmed, and may still be applied. Discard the text in the editor?";
const UP_TO_DATE = /^(Saved|No changes to save)\. ?/; // the next edit makes these messages wrong
const DONE = { put: "saved", delete: "deleted" };
const UNCONFIRMED = [undefined, "timeout", "internal"]; // a write that fails with such an error may still be applied

// The key in the editor, as last read or saved; `rev` is 0 if it doesn't exist. If it couldn't be read, or only from a
// stale copy, its `doubt` is "unread" or "stale". `unconfirmed` lists the writes since then whose outcome is unknown.
let open = { key: "", rev: 0, value: "", draft: draftOf(""), unconfirmed: [] };
export let chosen = ""; // the key that is open or being opened; a change sends #editor the event "chosen"
let conflict = null; // if a write's condition failed: its `op`, and the `rev` and `type` that the key really had
let choice = 0; // incremented whenever a key is opened, so that a late reply for the previous key is ignored
let [isLoading, isWriting, isRefreshing] = [false, false, false];

const typedKey = () => keyIn($("#key").value);
const isNew = () => !open.rev || typedKey() !== open.key;
const isEdited = () => !isShown(open.draft);
const isInHistory = () => document.activeElement.closest("#history"); // loading it anew would take the focus away
const isInUse = () => isInHistory() || document.activeElement === $("#value"); // reloading would move the cursor
const isGone = () => (open.reported ?? open.rev) === 0;
export const isChosenGone = () => open.key === chosen && !open.doubt && isGone();
const leaving = () => (isWriting || open.unconfirmed.length ? LEAVE_UNCONFIRMED : "Discard your unsaved changes?");
const mayLeave = () => !isEdited() || confirm(leaving());
const isLocked = () => isStale || isLoading || open.doubt === "unread";
const tell = (text) => say($("#told"), text);

/** Open `key`. Returns false if the visitor prefers to keep unsaved changes. */
export function choose(key) {
  if (!mayLeave()) return false;
  readKey(key).then((isLatest) => isLatest && enter($("#doing")));
  return true;
}

function setChosen(key) {
  if (key === chosen) return;
  chosen = key;
  $("#editor").dispatchEvent(new Event("chosen"));
}

/** Close the editor. Returns false if the visitor prefers to keep unsaved changes. */
export function close() {
  if (!mayLeave()) return false;
  choice += 1;
  load({ key: "", rev: 0, value: "" }, "");
  $("#editor").hidden = true;
  setChosen("");
  return true;
}

/** Start editing a new key in `folder`. Returns false if the visitor prefers to keep unsaved changes. */
export function create(folder) {
  if (!close()) return false;
  load({ key: folder, rev: 0, value: "" }, "");
  enter($("#key"));
  // If the key is shown in quotes, put the cursor before the closing quote.
  const end = $("#key").value.length - (keyText(folder) === folder ? 0 : 1);
  $("#key").setSelectionRange(end, end);
  return true;
}

/** Treat the open key as a new one, and show the message `why`. Revisions of a replaced cluster are meaningless. */
export function forget(why) {
  open = { ...open, rev: 0, unconfirmed: [] };
  clearChanges();
  showState();
  tell(why);
}

/** Find out whether the key has changed, through an unconfirmed write or another client. Only then read its value. */
export async function refresh() {
  if (isLoading || isWriting || isRefreshing) return;
  // Try again after a failed read, and replace a stale copy when the outage is over.
  if ((open.doubt === "unread" || (open.doubt && !isStale)) && !isEdited()) return readKey(chosen);
  const [mine, key] = [open, typedKey()];
  const awaited = mine.unconfirmed.findLast(({ request }) => request.key === key)?.request;
  if (isStale || (!awaited && (isNew() || conflict))) return;
  isRefreshing = true;
  const { items } = await ask({ op: "scan", start: key, end: `${key}\0`, keys_only: true }, true);
  const isNews = items && (items[0]?.rev ?? 0) !== (awaited?.if.rev ?? mine.reported ?? mine.rev);
  const now = isNews && (await ask({ op: "get", key }, true));
  isRefreshing = false;
  if (!now?.ok || open !== mine || typedKey() !== key || isLoading || isWriting || recognize(key, now)) return;
  if (isNew() || conflict) return;
  mine.reported = now.found ? now.rev : 0;
  if (!now.found && mine.ttl) tell("This key has expired or been deleted.");
  else if (!now.found && mine.lease) tell("This key was deleted, or its lease expired or was revoked.");
  else if (!now.found) tell("Another client deleted this key.");
  else if (isEdited() || isInUse()) tell(`Another client changed this key at revision ${number(now.rev)}.`);
  else return load(now);
  if (!isInHistory()) showChanges(mine, putBack);
}

// --- reading

function enter(field) {
  $("#editor").hidden = false;
  field.focus({ preventScroll: true });
  $("#fields").scrollIntoView({ block: "nearest" });
}

/** Read `key`, and show it in the editor. Returns false if by then another key was opened. */
async function readKey(key) {
  const mine = ++choice;
  isLoading = true; // the reply replaces the fields, so they must not accept input
  showState();
  setChosen(key);
  const reply = await read({ op: "get", key });
  if (mine !== choice) return false;
  const doubt = !reply.ok ? "unread" : "lag" in reply && "stale";
  const absent = reply.message ?? (doubt ? "This copy doesn't have this key." : "This key doesn't exist.");
  load({ key, rev: 0, value: "", ...(reply.found && reply), doubt }, absent);
  return true;
}

/** Show a key. `absent` is the message for one that does not exist. */
function load({ key, rev, value, ttl, doubt }, absent) {
  $("#key").value = keyText(key);
  if (key !== open.key) $("#value").scrollTop = 0;
  open = { key, rev, ttl, value, doubt, draft: draftOf(value), unconfirmed: [] };
  showDraft(open.draft);
  [conflict, isLoading] = [null, false];
  showState();
  const expiry = ttl ? `. The key expires at ${dateAndTime(Date.now() + 1000 * ttl)}.` : "";
  tell(rev ? `Revision ${number(rev)}${expiry}` : absent);
  if ((rev || absent) && doubt !== "unread") loadDetails(open);
  else clearChanges(); // a key that is being created has no history to load
}

async function loadDetails(mine) {
  const { key, rev } = mine;
  showChanges(mine, putBack);
  if (isStale) return; // only a leader knows the leases
  mine.lease = (await ask({ op: "lease_list", key }, true)).leases?.[0]?.lease;
  if (open === mine && mine.lease) tell(`Revision ${number(rev)}. The key expires with its lease.`);
}

function showState() {
  if ($("#told").textContent.startsWith(INVALID)) tell(""); // the draft has changed since
  if (isEdited() || isNew()) tell($("#told").textContent.replace(UP_TO_DATE, ""));
  const isForbidden = !canWrite(typedKey());
  const isViewed = isLocked() || (isForbidden && !isNew());
  const unread = open.doubt === "unread" && "This key can't be read";
  const doing = isViewed ? "View key (read-only)" : isNew() ? "New key" : "Edit key";
  say($("#doing"), unread || (isLoading ? "Loading …" : doing));
  $("#editor").classList.toggle("unread", !!unread);
  $("#editor").classList.toggle("forbidden", isForbidden && !unread);
  $("#unsaved").hidden = !isEdited();
  $("#key").readOnly = isLocked();
  $("#editor").querySelectorAll(".writes").forEach((control) => (control.disabled = isLocked() || isForbidden));
  const newType = describeDraft(conflict ? conflict.type : !isNew() && typeOf(open.value), isViewed);
  const as = newType ? ` as ${newType}` : "";
  say($("#editor .main"), isNew() ? "Create" : `Save${as}`);
  say($("#editor [value=anyway]"), conflict?.op === "delete" ? "Delete anyway" : `Save mine${as} anyway`);
  $("#editor [value=delete]").hidden = isNew();
  $("#conflict").hidden = !conflict;
}

// --- writing

/** The `rev` of `key`, and the `fields` with which a put keeps its lease or remaining time. Or else a failed reply. */
export async function expiryOf(key) {
  const reply = await ask({ op: "lease_list", key }, true);
  if (!reply.ok) return reply;
  const now = await ask({ op: "scan", start: key, end: `${key}\0`, keys_only: true }, true);
  if (!now.ok) return now;
  const fields = { lease: reply.leases[0]?.lease, ttl: now.items[0]?.ttl };
  if (fields.ttl) fields.keep_ttl = true; // `ttl` then applies only if the key has just expired
  return { ok: true, rev: now.items[0]?.rev, fields };
}

// A key that is gone has no lease or time to keep. A lock that came back this way would be held forever.
const mayBePermanent = () => confirm("This key was set to expire. Create it again as a permanent key?");

/** Put or delete the key in the editor, if its revision is `rev`. */
async function write(op, rev) {
  const [key, sent, mine, from] = [typedKey(), draft(), choice, open];
  const request = { op, key, if: { rev } };
  const fail = ({ error, message }) => {
    const why = error === "no_leader" ? "The cluster has no leader." : message;
    tell(from.unconfirmed.length ? `The earlier write is still unconfirmed. ${why}` : `Not ${DONE[op]}. ${why}`);
  };
  tell(op === "put" ? "Saving …" : "Deleting …");
  if (op === "put") {
    request.value = valueOf(sent);
    const isCopy = from.rev && key !== from.key; // a copy expires together with its original
    const now = await expiryOf(isCopy ? from.key : key);
    // That is impossible if the original has expired already, or has another user's lease.
    const losesExpiry = isCopy && (now.ok ? !now.rev && (from.ttl || from.lease) : now.error === "forbidden");
    if (!now.ok && !losesExpiry) return fail(now);
    if (losesExpiry && !confirm("The copy can't keep the expiry. Make it permanent?")) return tell("Not saved.");
    const addsExpiry = isCopy && rev && (now.fields?.ttl || now.fields?.lease);
    if (addsExpiry && !confirm(`${keyText(key)} will then expire with the original. Save?`)) return tell("Not saved.");
    const isSame = !isCopy && now.rev === from.rev && format(request.value) === format(from.value);
    if (isSame && !from.unconfirmed.length) return tell(open === from ? "No changes to save." : "");
    Object.assign(request, now.fields, isCopy && { keep_ttl: undefined });
  }
  const reply = await ask(request);
  if (!reply.ok && !UNCONFIRMED.includes(reply.error)) return fail(reply);
  if (!reply.ok) {
    from.unconfirmed.push({ request, sent });
    const why = reply.error === "internal" ? reply.message : "The cluster didn't confirm it.";
    return tell(`${keyText(key)} may or may not have been ${DONE[op]}. ${why}`);
  }
  // Read the value back to show what was stored, because ddb may round a number.
  const stored = op === "put" && reply.applied && (await ask({ op: "get", key }, true));
  // If the visitor has opened another key in the meantime, only report the result.
  const hasLeft = typedKey() !== key || choice !== mine;
  if (hasLeft) return tell(`${keyText(key)} was ${reply.applied ? "" : "not "}${DONE[op]}.`);
  if (!reply.applied) return recognize(key, reply) || showConflict(op, rev, reply);
  showWritten({ request, sent }, stored.rev === reply.rev ? stored : { rev: reply.rev });
}

/** If an unconfirmed write explains the state `now` of `key`, report that write as done and return true. */
function recognize(key, now) {
  const rounded = (value) => JSON.stringify(JSON.parse(format(value))); // ddb may round a number
  const explains = ({ op, value, if: { rev } }) =>
    op === "delete" ? !now.found : now.found && now.rev !== rev && rounded(now.value) === rounded(value);
  const applied = open.unconfirmed.findLast(({ request }) => request.key === key && explains(request));
  if (applied) showWritten(applied, now.found ? now : {});
  return !!applied;
}

/** Show that `request`, made from the draft `sent`, was applied. `stored` has whatever is known about the result. */
function showWritten({ request, sent }, stored) {
  const { op, key, value, rev, ttl, lease } = { ...request, ...stored };
  setChosen(key);
  $("#editor").dispatchEvent(new CustomEvent("written", { detail: { event: op, key, rev } }));
  if (op === "delete") return load({ key, rev: 0, value: "" }, `Deleted${rev ? ` at revision ${number(rev)}` : ""}.`);
  if (isShown(sent)) {
    load({ key, rev, value, ttl });
    return tell(`Saved. ${$("#told").textContent}`);
  }
  [open, conflict] = [{ key, rev, value, ttl, lease, draft: sent, unconfirmed: [] }, null];
  showChanges(open, putBack);
  showState();
  tell(`Saved as revision ${number(rev)}. Your latest edits are still unsaved.`);
}

/** Write an old value of the open key, as if the visitor had typed and saved it. */
async function putBack({ value, ttl, leased }) {
  if (isWriting || isLocked() || !mayLeave()) return;
  if (isGone() && (ttl || leased) && !mayBePermanent()) return;
  $("#key").value = keyText(open.key);
  const [mine, before, restored] = [open, draft(), draftOf(value)];
  showDraft(restored);
  conflict = null;
  showState();
  enter($("#doing"));
  isWriting = true;
  await write("put", isGone() ? 0 : open.rev);
  isWriting = false;
  const hasFailed = open === mine && !conflict && !mine.unconfirmed.length;
  if (hasFailed && isShown(restored)) showDraft(before);
  showState();
}

function showConflict(op, expected, { found, value, rev }) {
  conflict = { op, rev: found ? rev : 0, type: found && typeOf(value) };
  showState();
  say($("#conflict p"), found ? `Current value (${conflict.type}):` : "Current value:");
  say($("#theirs"), found ? shortened(plainText(value), THEIRS_CHARACTERS) : "(deleted or expired)");
  if (!isNew()) showChanges(open, putBack); // the history shows which lines the other client changed
  if (!found) tell(`Not ${DONE[op]}: the key has expired or been deleted.`);
  else if (expected) tell(`Not ${DONE[op]}: another client changed the key first. The history below shows how.`);
  else tell("Not created: this key already exists.");
  $("#conflict").scrollIntoView({ block: "nearest" });
}

function act(action) {
  if (action === "theirs") return readKey(typedKey());
  if (action === "anyway" && conflict.op === "delete") return write("delete", conflict.rev);
  if (action === "delete") {
    const consequence = typedKey().startsWith("ddb/") ? `\n\n${WHO_STOPS}` : "";
    return confirm(`Delete ${$("#key").value}?${consequence}`) && write("delete", open.rev);
  }
  const mistake = showMistake();
  if (mistake) return tell(`${INVALID} See ${mistake}.`);
  if (action === "anyway" && !conflict.rev && (open.ttl || open.lease) && !mayBePermanent()) return;
  if (action === "anyway") return write("put", conflict.rev);
  return write("put", isNew() ? 0 : open.rev);
}

$("#editor").addEventListener("submit", async (event) => {
  event.preventDefault();
  if (isWriting) return; // the second write of a double click would conflict with the first
  isWriting = true;
  await act(event.submitter?.value);
  isWriting = false;
  // If the pressed button is hidden now, move the focus to the heading.
  if (event.submitter?.closest("[hidden]")) $("#doing").focus({ preventScroll: true });
});
addEventListener("beforeunload", (event) => isEdited() && !document.body.hidden && event.preventDefault());
for (const type of ["stale", "rights"]) addEventListener(type, showState);
$("#value").addEventListener("input", showState);
$("#switch").addEventListener("input", showState);
$("#key").addEventListener("input", () => {
  conflict = null; // the conflict was about the key that was in this field before
  showState();
});

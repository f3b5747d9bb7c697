// The value that is being edited: the text field, and the switch between Text and JSON.
//
// A draft has the field's `text`, the switch's position `asJson`, and the `source` text that the field was filled with.
// The switch only decides how the text is stored. It never changes the text, and typing never moves the switch.

import { normalized, withEndingsOf } from "./endings.js";
import { showLineNumbers } from "./gutter.js";
import { isText, parse } from "./json.js";
import { $, say } from "./page.js";
import { mistakeIn } from "./syntax.js";
import { plainText, shortened, typeOf } from "./values.js";

const [ROWS_MIN, ROWS_MAX] = [7, 200]; // style.css also limits the field to the window's height
const ROW_CHARACTERS = 50;
// A browser needs seconds to lay out a field with many more rows. So the field shows only the start of such a value,
// until the visitor asks for all of it.
const LARGE_ROWS = 5000;
const START_CHARACTERS = 3000;

const field = $("#value");
let source = "";
let withheld = null; // the whole text, while the field shows only its start

const withoutBom = (text) => text.replace(/^\ufeff/, "");
const isJsonFile = (text) => /^\s*[[{]/.test(text) && !mistakeIn(withoutBom(text));
const rowsOf = (text) => Math.max(text.split("\n", LARGE_ROWS).length + 1, text.length / ROW_CHARACTERS);

export const draft = () => ({ source, text: withheld ?? field.value, asJson: $("#as-json").checked });
export const isShown = (other) => Object.entries(draft()).every(([name, part]) => other[name] === part);

export function draftOf(value) {
  const source = plainText(value);
  return { source, text: normalized(source), asJson: !isText(value) };
}

/** The inverse of `draftOf`. */
export const valueOf = ({ source, text, asJson }) => (asJson ? parse(text) : withEndingsOf(source, text));

export function showDraft(next) {
  source = next.source;
  $(next.asJson ? "#as-json" : "#as-text").checked = true;
  // If the text is the same, keep the cursor and the undo history.
  if (draft().text !== next.text) fill(next.text, rowsOf(next.text) > LARGE_ROWS);
}

function fill(text, isPartial) {
  withheld = isPartial ? text : null;
  $("#large").hidden = !isPartial;
  field.value = isPartial ? shortened(text, START_CHARACTERS) : text;
  field.setSelectionRange(0, 0);
}

/** Say how the draft will be stored. Returns its type if that differs from `stored`, the type that it would replace. */
export function describeDraft(stored, isLocked) {
  field.readOnly = isLocked || withheld !== null;
  const { text, asJson } = draft();
  const mistake = mistakeIn(text);
  const jsonType = !mistake && typeOf(JSON.parse(text));
  const type = asJson ? jsonType : "text";
  const newType = stored && type !== stored && type;
  const notes = [];
  if (!type) notes.push(`Invalid JSON at ${mistake.message}.`);
  else if (newType) notes.push(`Saving changes the type from ${stored} to ${type}.`);
  else notes.push(`${stored ? "Stored" : "Will be stored"} as ${type}${type === "bytes" ? ", in base64" : ""}.`);
  if (!stored && jsonType && jsonType !== type) notes.push(`Choose JSON to store ${jsonType}.`);
  if (!asJson && source.includes("\r")) notes.push(`${source.includes("\r\n") ? "CRLF" : "CR"} line endings are kept.`);
  const broken = !asJson && mistake && isJsonFile(source) && mistakeIn(withoutBom(text));
  if (broken) notes.push(`The text is no longer valid JSON: see ${broken.message}.`);
  say($("#type"), notes.join(" "));
  $("#type").classList.toggle("warning", !type || !!newType || !!broken);
  field.setAttribute("aria-invalid", !type);
  field.rows = withheld ? ROWS_MIN : Math.max(ROWS_MIN, Math.min(rowsOf(text), ROWS_MAX));
  showLineNumbers(!withheld && ((asJson && mistake) || broken)?.line);
  return newType;
}

/** If the draft is invalid JSON, move the cursor to the mistake and return a message about it. */
export function showMistake() {
  const { text, asJson } = draft();
  const mistake = asJson && mistakeIn(text);
  if (!mistake) return "";
  field.blur(); // a field scrolls to its cursor only when it gets the focus
  field.setSelectionRange(mistake.at, mistake.at);
  field.focus();
  return mistake.message;
}

$("#large button").addEventListener("click", () => {
  fill(withheld, false);
  field.dispatchEvent(new Event("input"));
  field.focus();
});

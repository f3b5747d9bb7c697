// Converts keys and values to and from text. Where no type is shown beside it, a string gets quotes if it could be
// mistaken for JSON or has invisible characters.

import { format, isText, parse } from "./json.js";

const PREVIEW_CHARACTERS = 120;
const INVISIBLE = /[\p{Cc}\p{Zl}\p{Zp}\p{Bidi_Control}]/gu;

export function valueIn(text) {
  try {
    return parse(text);
  } catch {
    return text;
  }
}
const isJson = (text) => valueIn(text) !== text;

/** The inverse of `valueIn`. */
export function valueText(value) {
  const text = format(value, 2);
  return text[0] === '"' && !isJson(value) && !/[^\P{Cc}\n\t]/u.test(value) ? value : text;
}

/** The first `most` characters of `text`, and "…" if there are more. This never splits an emoji's surrogate pair. */
export function shortened(text, most) {
  const characters = [...text.slice(0, 2 * most + 1)];
  return characters.slice(0, most).join("") + (characters.length > most ? "…" : "");
}

/** The beginning of the value in the reply to a brief `get`, as one line. */
export function previewIn({ found, value, preview }) {
  if (!found) return "";
  const start = shortened(preview === undefined ? format(value) : `${preview}…`, PREVIEW_CHARACTERS);
  const bytes = start.match(/^\{"\$b64":"((?:[A-Za-z\d+/]{4})*)(?:([A-Za-z\d+/]{2}[A-Za-z\d+/=]=)?"\}$|.{0,5}…$)/);
  if (bytes) return `b"${bytesText(atob(bytes[1] + (bytes[2] ?? "")))}${start.endsWith("…") ? "…" : '"'}`;
  if (start[0] !== '"') return escaped(start);
  // `start` may end in the middle of an escape.
  const [, inside, quote] = start.match(/^"((?:[^"\\]|\\u[\da-f]{4}|\\["\\/bfnrt])*)("?)/i);
  const text = JSON.parse(`"${inside}"`).replace(/\p{Cs}?…?$/u, (end) => (quote ? end : "…"));
  const line = escaped(text.replace(/(\r\n?|\n)[ \t]*/g, "↵ ").replaceAll("\t", "→").replace(/↵ $/, "↵"));
  // A string gets quotes only if it is empty, has a space at either end, or looks like another type.
  return /^$|^[ "]| $/.test(text) || (quote ? isJson(text) : /^[[{]/.test(text)) ? `"${line}${quote}` : line;
}

const utf8 = (text) => String.fromCharCode(...new TextEncoder().encode(text));
export const byBytes = (a, b) => (utf8(a) > utf8(b)) - (utf8(a) < utf8(b));

const escaped = (text) => text.replace(INVISIBLE, (one) => `\\u${hex(one, 4)}`);
const hex = (character, digits) => character.charCodeAt(0).toString(16).padStart(digits, "0");
const bytesText = (bytes) => bytes.replace(/[^ -~]|["\\]/g, (one) => `\\x${hex(one, 2)}`); // as in Python

/** A string exactly as it is, and any other value as indented JSON. */
export const plainText = (value) => (isText(value) ? value : format(value, 2));

/** The type of `value`, in words that can follow "stored as". */
export function typeOf(value) {
  if (isText(value)) return "text";
  if (value === null) return "null";
  if (typeof value !== "object") return typeof value === "boolean" ? "a boolean" : "a number";
  if (Array.isArray(value)) return "a JSON array";
  const isBase64 = isText(value.$b64) && value.$b64.length % 4 === 0 && /^[A-Za-z\d+/]*={0,2}$/.test(value.$b64);
  return isBase64 && Object.keys(value).length === 1 ? "bytes" : "a JSON object";
}

/**
 * A key as one line of text. It is quoted as JSON if it starts with a quote, has a space at either end, or has a
 * control character. `keyIn` is the inverse.
 */
export const keyText = (key) => (/^["\s]|\s$|\p{Cc}/u.test(key) ? JSON.stringify(key) : key);
export const keyIn = (text) => (text[0] === '"' && isJson(text) ? JSON.parse(text) : text);

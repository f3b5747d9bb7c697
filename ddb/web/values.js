// Converts keys and values to and from the text in input fields. A string is shown without quotes, unless it could be
// mistaken for JSON or has invisible characters.

import { format, parse } from "./connection.js";

export function valueIn(text) {
  try {
    return parse(text);
  } catch {
    return text;
  }
}
export const isJson = (text) => valueIn(text) !== text;

/** The inverse of `valueIn`. */
export function valueText(value) {
  const text = format(value, 2);
  return text[0] === '"' && !isJson(value) && !/[^\P{Cc}\n\t]/u.test(value) ? value : text;
}

/** A warning if `text` will be stored as a JSON number, object or the like, instead of as a string. Otherwise "". */
export const hint = (text) =>
  isJson(text) && !/^\s*"/.test(text) ? `Stored as ${typeof JSON.parse(text)}. For text, put it in quotes.` : "";

/**
 * A key as one line of text. It is quoted as JSON if it starts with a quote, has a space at either end, or has a
 * control character. `keyIn` is the inverse.
 */
export const keyText = (key) => (/^["\s]|\s$|\p{Cc}/u.test(key) ? JSON.stringify(key) : key);
export const keyIn = (text) => (text[0] === '"' && isJson(text) ? JSON.parse(text) : text);

// Finds the first mistake in JSON. The errors of `JSON.parse` differ between browsers, and some lack a position.

const SPACE = /[ \t\n\r]*/y;
const LITERAL = /true|false|null|-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][-+]?\d+)?/y;
const STRING_PART = /[^"\\\0-\x1f]+|\\["\\/bfnrt]|\\u[\da-fA-F]{4}/y;
const DEPTH_MAX = 128; // as in strict_json.py

/**
 * The index `at` of the first mistake in `text`, its `line` and a `message`, or null if there is none. A repeated name
 * counts as a mistake, because the cluster would silently drop one of its values.
 */
export function mistakeIn(text) {
  let at = 0;

  function fail(reason) {
    throw new SyntaxError(reason);
  }

  function skip(pattern) {
    pattern.lastIndex = at;
    const isThere = pattern.test(text);
    if (isThere) at = pattern.lastIndex;
    return isThere;
  }

  function take(character) {
    skip(SPACE);
    const isThere = text[at] === character;
    if (isThere) at += 1;
    return isThere;
  }

  function restOfString() {
    while (skip(STRING_PART));
    if (text[at] === "\\") fail("unknown escape; write a backslash as \\\\");
    if (at === text.length || text[at] === "\n") fail("expected a closing quote");
    if (text[at] !== '"') fail("a tab or control character in a string must be escaped");
    at += 1;
  }

  function name(seen) {
    if (!take('"')) fail("expected a name in double quotes");
    const start = at - 1;
    restOfString();
    const found = JSON.parse(text.slice(start, at));
    if (seen.has(found)) {
      at = start;
      fail("this name appears twice in the object");
    }
    seen.add(found);
    if (!take(":")) fail("expected a colon");
  }

  function value(depth) {
    if (depth > DEPTH_MAX) fail("the value is nested too deeply");
    if (take('"')) return restOfString();
    const closing = (take("{") && "}") || (take("[") && "]");
    if (!closing) return skip(LITERAL) || fail(text[at] === "\ufeff" ? "delete the invisible BOM" : "expected a value");
    if (take(closing)) return;
    const seen = new Set();
    do {
      if (closing === "}") name(seen);
      value(depth + 1);
    } while (take(","));
    if (!take(closing)) fail(`expected a comma or “${closing}”`);
  }

  try {
    value(0);
    skip(SPACE);
    return at < text.length ? fail("unexpected text after the value") : null;
  } catch ({ message }) {
    const lines = text.slice(0, at).split("\n");
    if (/[^\S \t\n\r\ufeff]/.test(text.charAt(at))) message += ", but found a special kind of space";
    else if (/^(\/[/*]|#)/.test(text.slice(at))) message += "; JSON has no comments";
    else if (/[\]}]/.test(text.charAt(at)) && text.slice(0, at).trimEnd().endsWith(",")) message += " after the comma";
    const line = lines.length;
    return { at, line, message: `line ${line}, column ${[...lines.at(-1)].length + 1}: ${message}` };
  }
}

// Reads and writes JSON without changing it.
//
// JavaScript would change some numbers, such as 1.0 or an integer above 2^53, and would move names such as "80" to the
// front of their object. `parse` turns each of them into a string with a random prefix, and `format` turns it back.

const RANDOM = crypto.getRandomValues(new BigUint64Array(1))[0].toString(36);
const [NUMBER_MARK, NAME_MARK] = [`#${RANDOM}:`, `@${RANDOM}:`];
const MARKED = new RegExp(`"${NUMBER_MARK}([^"]+)"|${NAME_MARK}`, "g");
// Matches a name of digits, the opening quote of another string, or a number.
const TOKEN = /"(?:(?:\d|\\u003\d){1,10}"\s*:)?|-?\d[-+.\deE]*/g;

export function parse(text) {
  const plain = JSON.parse(text); // throws if the text is not valid JSON, for which TOKEN would not work
  const parts = [];
  let at = 0;
  for (let found; (found = TOKEN.exec(text)); ) {
    const token = found[0];
    if (token === '"') TOKEN.lastIndex = closingQuote(text, found.index) + 1;
    else if (String(Number(token)) !== token) {
      const marked = token[0] === '"' ? `"${NAME_MARK}${token.slice(1)}` : `"${NUMBER_MARK}${token}"`;
      parts.push(text.slice(at, found.index), marked);
      at = TOKEN.lastIndex;
    }
  }
  return at ? JSON.parse(parts.join("") + text.slice(at)) : plain;
}

function closingQuote(text, at) {
  do at += text[at] === "\\" ? 2 : 1;
  while (text[at] !== '"');
  return at;
}

export const format = (value, space) => JSON.stringify(value, null, space).replaceAll(MARKED, "$1");
export const isText = (value) => typeof value === "string" && !value.startsWith(NUMBER_MARK);

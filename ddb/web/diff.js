// Finds the differences between two lists of lines, or between two strings.
//
// A result is a list of hunks, in order. The hunk `{ i, iEnd, j, jEnd }` replaces `old.slice(i, iEnd)` with
// `now.slice(j, jEnd)`, and everything between the hunks is equal. The search has a limited number of steps. If they
// run out, the result is still correct, but a hunk may include unchanged items.

const STEPS_FOR_LINES = 500000; // enough for about 1,000 changed lines
const STEPS_FOR_PART = 5000;
const COMPARISONS_PER_STEP = 50;

const whole = (old, now) => ({ i: 0, iEnd: old.length, j: 0, jEnd: now.length });

export function changedLines(old, now) {
  const all = trimmed(old, now, whole(old, now));
  return shortest(old, now, all, STEPS_FOR_LINES) ?? split(old, now, all).flatMap((part) => refined(old, now, part));
}

export const changedCharacters = (old, now) => refined(old, now, whole(old, now));

function refined(old, now, hunk) {
  const part = trimmed(old, now, hunk);
  return shortest(old, now, part, STEPS_FOR_PART) ?? [part];
}

/** A hunk without the equal items at both of its ends. */
function trimmed(old, now, { i, iEnd, j, jEnd }) {
  while (i < iEnd && j < jEnd && old[i] === now[j]) i++, j++;
  while (i < iEnd && j < jEnd && old[iEnd - 1] === now[jEnd - 1]) iEnd--, jEnd--;
  return { i, iEnd, j, jEnd };
}

/** The hunks inside a trimmed `hunk` that change the fewest items (Myers 1986), or null if the `steps` run out. */
function shortest(old, now, hunk, steps) {
  const { iEnd, jEnd } = hunk;
  const size = iEnd - hunk.i + jEnd - hunk.j;
  if (hunk.i === iEnd || hunk.j === jEnd) return size ? [hunk] : [];
  steps += size / COMPARISONS_PER_STEP;
  // A path is the path `before` it, one deletion or insertion, and then some `equal` items, up to `i` and `j`.
  // Each round allows one more edit. `paths[n]` gets furthest among the paths that have n deletions.
  for (let paths = [{ i: hunk.i, j: hunk.j }]; steps > 0; ) {
    const longer = [];
    for (let n = 0; n <= paths.length && steps > 0; n++) {
      const deletes = n === paths.length || (n > 0 && paths[n - 1].i >= paths[n].i);
      const before = paths[deletes ? n - 1 : n];
      const path = { before, i: before.i + Number(deletes), j: before.j + Number(!deletes), equal: 0 };
      while (path.i < iEnd && path.j < jEnd && old[path.i] === now[path.j]) path.i++, path.j++, path.equal++;
      if (path.i === iEnd && path.j === jEnd) return hunksOf(path);
      steps -= 1 + path.equal / COMPARISONS_PER_STEP;
      longer.push(path);
    }
    paths = longer;
  }
  return null;
}

function hunksOf(path) {
  const hunks = [];
  for (; path.before; path = path.before) {
    if (path.equal || !hunks.length) hunks.push({ iEnd: path.i - path.equal, jEnd: path.j - path.equal });
    Object.assign(hunks.at(-1), { i: path.before.i, j: path.before.j });
  }
  return hunks.reverse();
}

/** Split a hunk at the longest chain of lines that occur once on each side, in the same order (patience diff). */
function split(old, now, { i, iEnd, j, jEnd }) {
  const inOld = places(old, i, iEnd);
  const chains = []; // for each length, the last link of the chain that ends earliest in `old`
  for (const [line, place] of places(now, j, jEnd)) {
    const link = { i: inOld.get(line) ?? -1, j: place };
    if (link.i < 0 || link.j < 0) continue;
    let [low, high] = [0, chains.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (chains[middle].i < link.i) low = middle + 1;
      else high = middle;
    }
    link.before = chains[low - 1];
    chains[low] = link;
  }
  const parts = [];
  for (let link = chains.at(-1); link; link = link.before) {
    parts.push({ i: link.i + 1, iEnd, j: link.j + 1, jEnd });
    [iEnd, jEnd] = [link.i, link.j];
  }
  return [{ i, iEnd, j, jEnd }, ...parts.reverse()];
}

/** The index of each line between `from` and `to`, or -1 if the line is repeated. */
function places(lines, from, to) {
  const found = new Map();
  for (let at = from; at < to; at++) found.set(lines[at], found.has(lines[at]) ? -1 : at);
  return found;
}

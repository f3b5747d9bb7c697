// Short forms of the members' names, for places where "build-server-17-8050-3fa9" doesn't fit.

const CHARACTERS_MAX = 10;
const DEFAULT = /^(.*)-(\d+)-([\da-f]{4})$/; // HOST-PORT-ID, the name of a node without --name

/** `names` without the words that all of them start or end with. `boundary` says where a word ends. */
function differences(names, boundary = /(?<=[-_.])|(?=[-_.])/) {
  const lists = names.map((name) => name.split(boundary));
  const isShared = (at) => lists.every((words) => words.length > 1 && words.at(at) === lists[0].at(at));
  while (lists.length && isShared(0)) lists.forEach((words) => words.shift());
  while (lists.length && isShared(-1)) lists.forEach((words) => words.pop());
  return lists.map((words) => words.join(""));
}

/** A map from each of `names` to a short part of it that tells it from the others, or else to the whole name. */
export function shortNames(names) {
  const part = (pattern) => names.map((name) => name.replace(DEFAULT, pattern));
  const [hosts, addresses, ids] = [part("$1"), part("$1-$2"), part("$3")];
  const ends = names.map((name) => [...name].slice(-CHARACTERS_MAX).join(""));
  const starts = differences(names, /(?:)/u).map((name) => [...name].slice(0, CHARACTERS_MAX).join(""));
  const fits = (forms) => new Set(forms).size === names.length && forms.every((one) => one.length <= CHARACTERS_MAX);
  const forms = [names, hosts, differences(hosts), differences(addresses), ids, starts, ends].find(fits) ?? names;
  return new Map(names.map((name, at) => [name, forms[at]]));
}

// Searches SECTIONS (see search.py) with MiniSearch, one result per section. Stemmer and stopwords come from Sphinx.
"use strict";
{
  const RESULTS_MAX = 30;
  const MESSAGE_WORDS_MIN = 6;
  const WORD = /[\p{L}\p{N}]+/gu; // so "dead-letter", "dead letter" and "dead_letter" are the same phrase
  const CLASSES = { db: "Client", tx: "Attempt", pipe: "Pipeline" }; // of the variables in the examples
  const PAGE_WEIGHTS = { "docs/troubleshooting.html": 1.5, "CHANGELOG.html": 0.4, "docs/upgrade-notes.html": 0.6 };
  const stemmer = new Stemmer();
  const stems = new Map();
  const words = (text) => text.toLowerCase().match(WORD) ?? [];
  const stem = (word) => stems.get(word) ?? stems.set(word, stemmer.stemWord(word)).get(word);
  const element = (tag, properties) => Object.assign(document.createElement(tag), properties);

  // MiniSearch ignores word order, so each pair of adjacent words is a term too. That ranks a quoted message above a
  // section that merely uses the same words. The leading space keeps pairs out of prefix matches.
  function terms(text) {
    const all = words(text);
    const pairs = all.slice(1).map((word, before) => ` ${stem(all[before])} ${stem(word)}`);
    return [...all.filter((word) => all.length === 1 || !stopwords.has(word)).map(stem), ...pairs];
  }

  const index = new MiniSearch({ fields: ["title", "heading", "text"], tokenize: terms });
  index.addAll(SECTIONS.map((section, id) => ({ ...section, id })));
  const vocabulary = new Set(stems.values());

  function search(query) {
    // The addresses, times and ids in a pasted message would match unrelated transcripts.
    const tokens = query.split(" ");
    const text = tokens
      .filter((token) => tokens.length < MESSAGE_WORDS_MIN || !/\d/.test(token))
      .join(" ")
      .replace(/^.*(?=ddb\.errors\.)/s, "") // of a traceback, only the last line matters
      .replace(/^.*"message": ?"/s, "") // and of a JSON reply, only the message
      .replace(/\b(db|tx|pipe)\./g, (_, variable) => `${CLASSES[variable]}.`);
    const last = stem(words(text).at(-1) ?? ""); // it may be unfinished
    return index.search(text, {
      tokenize: (text) => [...new Set(terms(text))],
      prefix: (term) => term === last && term.length > 2, // not the "s" of wait_s
      fuzzy: (term) => /^\p{L}{5,30}$/u.test(term) && !vocabulary.has(term) && 0.2,
      boost: { heading: 2 },
      boostDocument: (id) => PAGE_WEIGHTS[SECTIONS[id].page] ?? 1,
    });
  }

  // Shows the paragraph with the most matches, starting shortly before the first one.
  function excerpt(text, matched) {
    const hits = (text) => new Set(terms(text).filter((term) => matched.includes(term))).size;
    const best = text.split("\n").reduce((best, paragraph) => (hits(paragraph) > hits(best) ? paragraph : best));
    const parts = best.split(new RegExp(`(${WORD.source})`, "u"));
    const start = Math.max(0, parts.findIndex(hits) - 30);
    const shown = parts.slice(start, start + 80).map((part) => (hits(part) ? element("mark", { textContent: part }) : part));
    const result = element("p");
    result.append(start ? "… " : "", ...shown, start + shown.length < parts.length ? " …" : "");
    return result;
  }

  function show(query) {
    const seen = new Set(); // the rows of a table in the Python reference share their section's link
    const link = ({ id }) => `${SECTIONS[id].page}#${SECTIONS[id].anchor}`;
    const matches = search(query).filter((match) => !seen.has(link(match)) && seen.add(link(match)));
    const items = matches.slice(0, RESULTS_MAX).map((match) => {
      const { title, heading, text } = SECTIONS[match.id];
      const item = element("li");
      const textContent = heading === title ? title : `${title} › ${heading}`;
      item.append(element("a", { href: link(match), textContent }), excerpt(text, match.terms));
      return item;
    });
    let status = ["No results.", "1 result."][items.length] ?? `${items.length} results.`;
    if (matches.length > items.length) status = `The best ${status}`;
    if (!words(query).length) status = "Type a word, or paste an error message.";
    document.getElementById("status").textContent = status;
    document.getElementById("results").replaceChildren(...items);
  }

  const field = document.getElementById("query");
  field.value = new URLSearchParams(location.search).get("q") ?? "";
  field.addEventListener("input", () => {
    show(field.value);
    history.replaceState(null, "", `?${new URLSearchParams({ q: field.value })}`);
  });
  show(field.value);
}

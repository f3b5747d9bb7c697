// Shows one caption at a time, and plays its part of the recording. Only the reader turns the page.

const PUZZLES = "play#two-leaders";
const LEAD_MS = 1100; // to start reading before anything moves
const TRAVEL_MS = 1000; // of one message
const QUIET_RATE = 0.8; // virtual seconds in a real one, while no message is drawn

const { captions, scenes, travel_s } = JSON.parse(byId("data").textContent);
const runs = new Map(Object.entries(scenes).map(([key, { events }]) => [key, new Run(events)]));
const sources = document.body.dataset.sources.split(" ").filter(Boolean); // course.play fills these in
const python = document.body.dataset.python; // and this
const prefersStill = matchMedia("(prefers-reduced-motion: reduce)");
const guesses = new Map(); // by the index of the question
let [index, now, frame] = [0, 0, 0];

const COMMANDS = {
  next: () => index < captions.length - 1 && show(index + 1),
  back: () => show(index - 1, false),
  replay: () => show(index),
  go: (to) => show(Number(to)),
  guess(choice) {
    guesses.set(index, captions[index].choices[choice]);
    show(index + 1);
  },
  /** The player resumes the moves that it finds in the tab's storage; see session.js. */
  takeOver() {
    const { scene, ends_at } = captions[index];
    const moves = scenes[scene].moves.filter(({ at }) => at <= ends_at);
    try {
      sessionStorage.setItem(scene, JSON.stringify({ moves, now: ends_at }));
    } catch {
      alert("Your browser blocks site data, so the run starts from the beginning.");
    }
    location.assign(`play#${scene}`);
  },
};
const KEYS = {
  ArrowRight: "next",
  PageDown: "next",
  " ": "next",
  Enter: "next",
  ArrowLeft: "back",
  PageUp: "back",
  Home: "go 0",
  End: "go Infinity",
};

// --- time ------------------------------------------------------------------------------------------------------------

function show(wanted, animates = true) {
  index = clamp(wanted, 0, captions.length - 1);
  const { begins_at, ends_at } = captions[index];
  now = animates && !prefersStill.matches ? begins_at : ends_at;
  cancelAnimationFrame(frame);
  drawWords();
  animate(performance.now() + LEAD_MS);
  history.replaceState(null, "", `#${index + 1}`);
}

function animate(since_ms) {
  draw();
  if (now >= captions[index].ends_at) return;
  frame = requestAnimationFrame((time_ms) => {
    now = later(clamp(time_ms - since_ms, 0, 100));
    animate(Math.max(time_ms, since_ms));
  });
}

/** The virtual time after some real time. It slows down while a message travels, and never skips one. */
function later(passed_ms) {
  const messages = shownMessages();
  const isTravelling = messages.some(({ at, ended_at }) => at <= now && now < ended_at);
  const passed_s = passed_ms * (isTravelling ? travel_s / TRAVEL_MS : QUIET_RATE / 1000);
  return Math.min(now + passed_s, captions[index].ends_at, ...messages.map(({ at }) => at).filter((at) => at > now));
}

function shownMessages() {
  const { scene, recaps } = captions[index];
  const ids = [...recaps, 0].flatMap((offset) => captions[index + offset].messages);
  return ids.map((id) => runs.get(scene).messages[id]);
}

// --- drawing ---------------------------------------------------------------------------------------------------------

function draw() {
  const caption = captions[index];
  const [run, messages] = [runs.get(caption.scene), shownMessages()];
  byId("picture").dataset.shows = caption.shows.join(" ");
  const isLast = caption === captions.at(-1);
  patch(byId("picture"), isLast ? drawEnding(caption) : drawPicture({ caption, run, now, messages, travel_s }));
  highlight(caption, run, now);
}

function drawWords() {
  const caption = captions[index];
  const hadFocus = byId("buttons").contains(document.activeElement);
  patch(byId("top"), drawHeader(caption));
  patch(byId("caption"), drawCaption(caption));
  patch(byId("buttons"), drawButtons(caption));
  if (hadFocus && document.activeElement === document.body) document.querySelector("[data-do=next]")?.focus();
}

function drawHeader(caption) {
  const chapters = captions.map(({ chapter }) => chapter);
  const drawChapter = (chapter) => {
    const [first, last] = [chapters.indexOf(chapter), chapters.lastIndexOf(chapter)];
    return button(h("span", {}, chapter), {
      ...does("go", first),
      "aria-label": chapter,
      "aria-current": chapter === caption.chapter && "step",
      style: `--done: ${100 * clamp((index + 1 - first) / (last + 1 - first), 0, 1)}%`,
    });
  };
  return [
    h("h1", {}, document.title),
    h("nav", { "aria-label": "Chapters" }, [...new Set(chapters)].map(drawChapter)),
    sources.includes(caption.scene) &&
      button("Take over", { ...does("takeOver"), title: "Continue from this moment and cause the failures yourself" }),
    sources.length > 0 && h("a", { href: PUZZLES }, "Puzzles"),
  ];
}

function drawCaption({ text, question, answer }) {
  const guess = guesses.get(index - 1);
  const unbroken = text.replace(/ (?=\d)/g, "\u00a0"); // "term 2" stays on one line
  const [tone, reaction] = !guess ? ["", ""] : guess === answer ? ["right", " is right"] : ["wrong", ", actually"];
  return h(
    "span",
    { key: index },
    answer && h("b", { class: tone }, tone === "right" ? `✓ “${answer}”` : answer, reaction, ". "),
    unbroken.split("*").map((part, count) => (count % 2 ? h("dfn", {}, part) : part)),
    question && h("b.question", {}, " ", question),
  );
}

function drawButtons({ question, choices, begins_at, ends_at }) {
  const isStill = begins_at === ends_at || prefersStill.matches;
  const isLast = index === captions.length - 1;
  return [
    h(
      "div.choices",
      {},
      question && choices.map((choice, number) => button(choice, { ...does("guess", number), class: "main" })),
    ),
    button("← Back", { ...does("back"), "aria-disabled": index === 0 }),
    button("Replay", { ...does("replay"), class: isStill && "unseen" }),
    h("small", {}, `${index + 1} / ${captions.length}`),
    button(question ? "Skip →" : "Next →", { ...does("next"), class: !question && "main", "aria-disabled": isLast }),
  ];
}

/** The ways to continue. The file may have been sent alone, so it also says where the course is. */
function drawEnding({ scene }) {
  return h(
    "div.ending",
    {},
    h("p", {}, "Continue in a terminal, from the project’s top directory:"),
    h("p.command", {}, h("code", {}, `${python} -m course`), h("small", {}, "the whole course")),
    h("p.command", {}, h("code", {}, `${python} -m course raft`), h("small", {}, "only Raft")),
    h(
      "p.ways",
      {},
      h("a", { href: document.body.dataset.next, rel: "next" }, "Read chapter 1.0"),
      sources.length > 0 && h("a", { href: PUZZLES }, "Try a puzzle"),
      sources.includes(scene) && button("Take over", does("takeOver")),
      button("Watch again", does("go", 0)),
    ),
    h("small", {}, "The course comes with ddb, a database written in Python."),
  );
}

// --- input -----------------------------------------------------------------------------------------------------------

function command(line) {
  const [name, ...words] = line.split(" ");
  COMMANDS[name](...words);
}

/** The address names a caption by its number, or else a program or puzzle of the player. */
function followAddress() {
  const name = location.hash.slice(1);
  if (sources.includes(name)) location.replace(`play#${name}`);
  else show((parseInt(name, 10) || 1) - 1);
}

addEventListener("click", ({ target, detail }) => {
  const control = target.closest("button[data-do]");
  if (!control) return;
  if (detail) control.blur(); // after a click with the mouse, the space bar still means "next"
  command(control.dataset.do);
});
addEventListener("keydown", (event) => {
  const { target, key } = event;
  if (event.ctrlKey || event.metaKey || event.altKey || !KEYS[key]) return;
  if ([" ", "Enter"].includes(key) && target.matches("button, a")) return;
  event.preventDefault();
  command(KEYS[key]);
});
addEventListener("hashchange", followAddress);
addEventListener("resize", draw);

document.documentElement.classList.toggle("dark", matchMedia("(prefers-color-scheme: dark)").matches);
followAddress();

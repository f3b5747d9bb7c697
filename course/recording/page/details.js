// The right side: the details of whatever is selected, and the story up to the present.

const clockText = (at, source) => at.toFixed(source.travel_s < 0.001 ? 4 : 3);

function drawDetails(view) {
  const { selection, run } = view;
  if (view.error) return [h("h2", {}, "The run can't go on"), h("pre", {}, view.error)];
  if (selection?.row) return lineDetails(view, selection.row, selection.deed);
  if (selection?.node) return nodeDetails(view, selection.node);
  if (run.messages[selection?.message]) return messageDetails(view, run.messages[selection.message]);
  if (selection?.topic === "verdict" && run.end?.verdict) return verdictDetails(view);
  if (selection?.topic === "hints")
    return [
      heading("Hints"),
      h(
        "ol",
        {},
        view.source.hints.slice(0, view.hints).map((hint) => h("li", {}, hint)),
      ),
    ];
  if (selection?.topic === "differences") return differenceDetails(view);
  return selection?.topic === "help" && helpDetails();
}

function heading(...words) {
  return h("h2", {}, words, button("Close", { ...does("close"), title: "Escape" }));
}

function nodeDetails(view, name) {
  const state = view.run.stateAt(name, view.now);
  const [isDead, isFrozen] = [state.life === "dead", state.life === "frozen"];
  const cuts = view.run.cutsAt(view.now).filter((link) => link.includes(name)).length;
  const move = (label, kind, title, isPossible = !isDead) =>
    !view.source.barred?.includes(kind) &&
    button(label, { ...does("move", kind, name), title, disabled: !isPossible || !view.mayMove });
  const left_s = state.timer ? state.timer[1] - view.now : -1;
  const variables = drawVariables(view, name);
  const names = variables ? ["role"] : ["role", "term", "vote", "leader", "committed", "members", "data"];
  const fields = names.map((field) => [field, state[field]]);
  return [
    heading(
      name,
      h("small", {}, { up: "", played: "is played by the check" }[state.life] ?? `is ${state.life}`),
      drawReturn(view),
    ),
    view.source.takes_moves &&
      h(
        "p.buttons",
        {},
        move("Write", "write", "A client writes the next town into the key city"),
        move("Read", "read", "A client reads the key city"),
        move("Time out", "timeout", "Its clock jumps 4 seconds ahead"),
        move("Cut off", "isolate", "Cut its links to all other nodes", cuts < view.run.names.length - 1),
        move("Reconnect", "rejoin", "Mend all its links", cuts > 0),
        isFrozen
          ? move("Wake", "wake", "kill -CONT")
          : move("Freeze", "freeze", "kill -STOP: messages wait until it wakes"),
        move("Kill", "kill", "kill -9: its files stay"),
        move("Cut power", "power", "It dies, and loses all that no fsync has made safe"),
        move("Restart", "start", "A new process starts with its files", true),
        view.source.has_snapshots && move("Snapshot", "snapshot", "A client asks it to take a snapshot"),
      ),
    drawFields([...fields, ["timer", left_s >= 0 ? `${left_s.toFixed(2)} s left` : null]]),
    variables ?? (state.life !== "played" && drawWait(view)),
  ];
}

function drawFields(fields) {
  return h(
    "dl",
    {},
    fields.map(([name, value]) => isKnown(value) && h("div", {}, h("dt", {}, name), h("dd", {}, String(value)))),
  );
}

function messageDetails(view, message) {
  const { run, now, source } = view;
  const fate = run.fateAt(message, now);
  const sender = view.values.senders.get(message.id);
  const isOpen = ["under way", "held"].includes(fate);
  const move = (label, kind, isPossible, title) =>
    button(label, { ...does("carry", kind), title, disabled: !isPossible || !view.mayMove });
  return [
    heading(`${message.sender} → ${message.receiver}: ${message.label}`, h("small", {}, fate), drawReturn(view)),
    h(
      "p.buttons",
      {},
      source.takes_moves && [
        move("Deliver", "deliver", isOpen, "It arrives now"),
        move("Hold", "hold", fate === "under way", "It waits until you deliver or drop it"),
        move("Drop", "drop", isOpen, "It is lost, and its connection breaks"),
        move(
          "Repeat",
          "repeat",
          message.is_repeatable && now >= message.at,
          "A copy leaves now. Only for a node's own requests",
        ),
      ],
      !isOpen && button("Go to its sending", does("go", message.at)),
      now < message.ended_at && message.fate === "arrived" && button("Go to its arrival", does("go", message.ended_at)),
      sender && button("Lines that sent it", does("line", sender.number, asWord(`sent “${message.label}”`))),
      isKnown(message.answers) && button("Its request", does("message", message.answers)),
      run.messages[message.reply]?.at <= now && button("Its reply", does("message", message.reply)),
    ),
    message.text && h("p", {}, message.text),
    drawFields([...message.fields, ["sent by", message.place || null]]),
    drawLines(view, message, fate),
  ];
}

function verdictDetails({ run }) {
  const witnesses = run.end.witnesses.map((id) => run.messages[id]);
  return [
    heading("The verdict"),
    h(
      "p.buttons",
      {},
      witnesses.map((one) => button(`${one.sender} → ${one.receiver}: ${one.label}`, does("message", one.id))),
    ),
    Object.entries(run.end.verdict).map(([title, text]) => [h("h3", {}, title), h("pre", {}, text)]),
  ];
}

function differenceDetails({ differences: [before, here], source }) {
  const when = ({ at }) => `${clockText(at, source)} s`;
  return [
    heading("Where the runs part"),
    !before && !here && h("p", {}, "Both programs elect, commit and answer alike."),
    before &&
      h(
        "p",
        {},
        h("b", {}, "Only the puzzle's program: "),
        button(when(before), does("go", before.at)),
        ` ${before.text}`,
      ),
    before && !here && h("p", {}, `In ${source.title}, it does not.`),
    here && h("p", {}, h("b", {}, `Only ${source.title}: `), button(when(here), does("go", here.at)), ` ${here.text}`),
    source.lesson && [h("p", {}, source.lesson), h("pre", {}, source.difference)],
  ];
}

function helpDetails() {
  const lines = [
    "Click a node, a message, or the scissors on a link. A new move in the past replaces your later ones.",
    "The ring around a node is its election timer. ★ marks a leader, and ? a candidate.",
    "A filled box is a request, and a rounded one its reply. The dots are heartbeats and vain retries.",
    "Click a message that has arrived, in the story or the diagram, to see the lines that it has run.",
    "Click a node to see its variables. Click any value to jump to the line that last changed it.",
    "Play slows down while a box is under way.",
  ];
  const keys = {
    "→ ←": "step, back",
    P: "play, pause",
    "+ −": "speed",
    "1 to 5": "a node",
    M: "the next message",
    R: "return from a jump",
    U: "undo a move",
    "Tab, Enter": "any button",
  };
  return [
    heading("Help"),
    h(
      "ul",
      {},
      lines.map((line) => h("li", {}, line)),
    ),
    drawFields(Object.entries(keys)),
  ];
}

function drawStory({ run, now, source, storyLines }) {
  const count = countUntil(run.story, now);
  const first = Math.max(0, count - storyLines);
  const latest_at = lastUntil(run.steps, now)?.began_at;
  const lines = run.story.slice(first, count).map((line, index) =>
    h(
      "button.line",
      {
        ...(isKnown(line.message) ? does("message", line.message) : does("visit", line.at, line.node ?? "")),
        key: first + index,
        class: `${line.tone ?? ""} ${line.at >= latest_at ? "latest" : ""}`,
        tabindex: line.at >= latest_at ? 0 : -1,
      },
      source.has_clock && h("time", {}, clockText(line.at, source)),
      h("span", {}, line.text),
    ),
  );
  return [first > 0 && button(`${first} earlier lines`, does("earlier")), lines];
}

// The page of a script, which has threads instead of nodes: its source, and a column of lines for each thread.

const MAIN_THREAD = "MainThread";

const threadTitle = (name) => (name === MAIN_THREAD ? "Main thread" : `Thread ${name}`);
const threadColour = ({ threadNames }, name) => colourOf([...threadNames].indexOf(name));

/** The program, with a label at the line that each thread has reached. */
function drawSource({ run, now }) {
  const threads = lastUntil(run.threads, now)?.threads ?? [];
  const label = ({ name, state }) => h("span.thread", { class: threadColour(run, name) }, `◂ ${threadTitle(name)} ${state}`);
  const drawLine = (text, index) => {
    const here = threads.filter(({ line }) => line === index + 1);
    return h("tr", {}, h("th", {}, index + 1), h("td", {}, h("code", {}, text), here.map(label)));
  };
  return [h("h2", {}, "The program"), h("table.code", {}, run.script.lines.map(drawLine))];
}

/** The lines so far, from top to bottom in the order in which they ran. */
function drawTurns(view) {
  const { run, values, now, selection } = view;
  const names = [...run.threadNames].filter((name) => name !== MAIN_THREAD);
  const isShown = (row) =>
    row === selection?.row ||
    (names.includes(row.turn.thread) ? !/^\s*(global|nonlocal) /.test(row.code.source) : row.printed);
  const rows = values.rows.filter((row) => row.turn.at <= now && isShown(row));
  const drawTurn = (row) => {
    const column = names.indexOf(row.turn.thread) + 1;
    const isMarked = selection?.row ? row === selection.row : row.turn.at > 0 && row.turn.at === lastUntil(run.steps, now).at;
    const reads = drawReads(row, { now: row.turn.at, source: view.source });
    const isSecondHalf = row.began && !row.checks; // it read its values before it was paused
    return h(
      "div.turn",
      {},
      h(
        "div.code",
        { class: `${threadColour(run, row.turn.thread)} ${isMarked ? "marked" : ""}`, style: `grid-column: ${column || "1 / -1"}` },
        h("small", {}, `${row.code.line} `),
        h("code", { class: row.code.is_entry && "entry-line" }, row.code.source.trim()),
        drawSelf(row),
        h("span.values", {}, isSecondHalf ? h("small", {}, "continued ") : reads, drawChanges(row)),
        row.printed && h("samp", {}, row.printed.trimEnd()),
      ),
    );
  };
  return h(
    "div",
    { style: `--threads: ${names.length || 1}` },
    h("div.turn.titles", {}, names.map((name) => h("h2", { class: threadColour(run, name) }, threadTitle(name)))),
    rows.map(drawTurn),
    drawWait(view),
  );
}

/** Two threads may run the same method, so say which object a line means by `self`. */
function drawSelf({ code, call, tick }) {
  const self = code.source.includes("self.") && partAt(call, ".self", tick);
  const path = isObject(self) && pathsOf(self, tick, null, call.module)[0];
  return path && h("span.value.read", {}, `self: ${path.name}`);
}

function scriptDetails(view) {
  const { selection, run } = view;
  if (selection?.topic === "verdict" && run.end?.verdict) return verdictDetails(view);
  if (selection?.row) return heading(`Line ${selection.row.code.line} ${selection.deed}`, drawReturn(view));
  if (selection?.topic !== "help") return drawVariables(view, run.names[0]);
  return [
    heading("Help"),
    h("p", {}, "Press Step or → to run the next line, and ← to go back. Each line appears in its thread's column."),
    h("p", {}, "Beside it are the values that it read, and after → those that it wrote."),
  ];
}

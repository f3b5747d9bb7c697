// The lines that ran, with the values that each has read and changed.

const CARRIERS = ["talk", "refuse", "answer", "call", "ask"]; // the given functions that only pass a message on
const REPEATS_MAX = 3; // of one line, unless it is near the marked one, or runs or changes the node for the last time
const NEAR_ROWS = 12;
const ROWS_MAX = 1500;
const HELPER_ROWS_MAX = 4;
const CHANGES_SHOWN = 6; // of one line

/** A line that the user has jumped to, among the other lines of its message or its thread. */
function lineDetails(view, row, deed) {
  const { node, at } = row.turn;
  const message = view.run.messages[row.turn.message];
  const place = row.code.line
    ? `Line ${row.code.line}${row.code.file ? ` of ${row.code.file}` : ""}`
    : "An unknown line";
  const thread = `in ${threadName(row)}`;
  return [
    heading(
      h(
        "span",
        {},
        `${place} ${deed}`,
        h(
          "small.cause",
          {},
          `${node} ran it at ${clockText(at, view.source)} s, `,
          message
            ? ["after ", button(`“${message.label}” from ${message.sender}`, does("follow", message.id))]
            : thread,
        ),
      ),
      drawReturn(view),
    ),
    drawRows(view, node, message ? rowsOf(view, message) : row.turn.rows, row),
  ];
}

/** The line of the outermost call that has led to a row. That call stands for the thread. */
const outermost = (row) => (row.call?.caller ? outermost(row.call.caller) : row);

function threadName(row) {
  const { code, call } = outermost(row);
  if (code.function === "top level") return "its main thread";
  if (code.function === "talk") return "a thread that handles a request";
  const peer = call?.rows[0].changes.find(({ value }) => /^'.{1,24}'$/.test(value))?.value.slice(1, -1);
  return `the thread ${code.function}${peer ? ` (for ${peer})` : ""}`;
}

/** Put a mark before each line that ran in another thread than the line above. */
function withSwitches(rows) {
  let last;
  return rows.flatMap((row) => {
    const before = last;
    if (row.call) last = outermost(row).call;
    if (!before || before === last) return [row];
    return [{ code: {}, thread: threadName(row).replace(/^a thread/, "another thread") }, row];
  });
}

function drawReturn({ trail }) {
  return trail.length > 0 && button("↩ Return", { ...does("return"), title: "R: Return to where you clicked" });
}

/** The lines of a message. They lack their values until those have come. */
function rowsOf({ run, values, now }, message) {
  const traced = (values.rowsOfMessages.get(message.id) ?? []).filter((row) => row.turn.at <= now);
  const bare = message.lines.filter(({ at }) => values.until < at && at <= now).flatMap(({ lines }) => lines);
  return [...traced, ...bare.map((line) => ({ ...line, code: run.code.get(line) ?? line, changes: [] }))];
}

function drawLines(view, message, fate) {
  const rows = rowsOf(view, message);
  if (rows.length) return [drawRows(view, message.receiver, rows), drawWait(view)];
  const isProgram =
    view.source.has_clock && !["absent", "played"].includes(view.run.stateAt(message.receiver, view.now).life);
  return (
    isProgram &&
    fate !== "lost" &&
    h("p.minor", {}, `Once ${message.receiver} reads this message, the code that handles it appears here.`)
  );
}

function drawRows(view, node, all, marked) {
  const place = marked ? all.indexOf(marked) : -Infinity;
  const fewer = essentialRows(all, place);
  const start = Math.max(0, place - ROWS_MAX / 2);
  const chosen = view.showsCarriers || !fewer.length ? all.slice(start, start + ROWS_MAX) : fewer;
  const rows = withBranches(withSwitches(chosen));
  const indents = new Map(); // by function
  for (const { code } of rows.filter((row) => row.code.source))
    indents.set(code.function, Math.min(indents.get(code.function) ?? Infinity, code.source.search(/\S|$/)));
  const more = all.length > ROWS_MAX ? "More" : `All ${all.length}`;
  return [
    h(
      "h3",
      {},
      `Lines that ${node} ran`,
      all[0].turn &&
        h(
          "small",
          {},
          h("span.value.read", {}, "read"),
          h("span.value.set", {}, "→ set"),
          " Click a value to trace it back.",
        ),
      fewer.length < all.length && button(view.showsCarriers ? "Fewer" : more, does("carriers")),
    ),
    h(
      "table.code",
      {},
      rows.map((row, index) => [
        row.code.source && drawRow(view, row, rows[index - 1], indents.get(row.code.function), row === marked),
        row.thread && h("tr.switch", {}, h("td", { colspan: 2 }, `⇄ ${node} switches to ${row.thread}`)),
        row.note && h("tr", {}, h("td.warning", { colspan: 2 }, row.note)),
        row.skipped && h("tr", {}, h("td", {}), h("td.minor", {}, `… ${row.skipped} repeated lines`)),
      ]),
    ),
  ];
}

const changesState = (row) => row.changes.some(({ object }) => !object.isCall);

/** Whether a call only computes a result in a few lines. Then that result stands beside the line that asked for it. */
function isHelper(call) {
  if (!call?.caller || CARRIERS.includes(call.caller.code.function) || !call.parts.has(".return")) return false;
  const isQuiet = (row) => row.turn === call.caller.turn && !row.printed && !row.note && !changesState(row);
  return call.rows.length <= HELPER_ROWS_MAX && call.rows.every((row) => isQuiet(row) && row.calls.every(isHelper));
}

function drawResult(call) {
  const [entry, [result]] = [call.rows[0], call.parts.get(".return")];
  const given = entry.changes.filter(({ label }) => label !== ".self").map(({ value, at }) => textOf(value, at, 7));
  return h(
    "button.value.read",
    does("line", result.row.number, asWord(`returned from ${entry.code.function}`)),
    `${entry.code.function}(${given.join(", ")}): ${textOf(result.value, result.at, 36)}`,
  );
}

/** Leave out the carriers, the helpers, and the middle of long loops. */
function essentialRows(all, place) {
  const lastChanges = new Map(all.filter(changesState).map((row) => [row.code, row]));
  const lastRuns = new Map(all.map((row) => [row.code, row]));
  const [counts, rows] = [new Map(), []];
  all.forEach((row, index) => {
    const { code } = row;
    const matters = row.printed || row.note || lastChanges.get(code) === row || index === place;
    const isMinor =
      (CARRIERS.includes(code.function) || isHelper(row.call)) && !(row.call && row.call === all[place]?.call);
    if (!matters && (isMinor || (code.is_definition && !code.is_entry))) return;
    counts.set(code, (counts.get(code) ?? 0) + 1);
    const isFirstOrLast = counts.get(code) <= REPEATS_MAX || lastRuns.get(code) === row;
    if (matters || isFirstOrLast || Math.abs(index - place) <= NEAR_ROWS) rows.push(row);
    else if (rows.at(-1).skipped) rows.at(-1).skipped += 1;
    else rows.push({ code: {}, skipped: 1 });
  });
  return rows;
}

/** Put an `else` or the like before the first line that has run under it. */
function withBranches(rows) {
  const last = new Map(); // by function: the number of its last line
  return rows.flatMap((row) => {
    const { branch, line, function: name } = row.code;
    const isInside = last.get(name) >= branch?.line;
    last.set(name, line);
    return branch && !isInside ? [{ code: branch }, row] : [row];
  });
}

function drawRow(view, row, above, indent, isMarked) {
  const { code } = row;
  const isFirst = code.is_entry || code.function !== above?.code.function;
  const message = view.run.messages[view.selection.message];
  const mayPause =
    view.source.takes_moves &&
    view.run.code.get(code.id)?.spot &&
    message?.lines.some(({ lines }) => lines.includes(code.id));
  const title = "Go back and pause the thread before this line";
  const place = [!code.is_entry && code.function, code.file].filter(Boolean).join(", ");
  return h(
    "tr",
    { class: `${isFirst ? "first" : ""} ${isMarked ? "marked" : ""}`, tabindex: isMarked && -1 },
    h("th", {}, mayPause ? button(code.line, { ...does("pause", code.id), title }) : code.line),
    h(
      "td",
      {},
      isFirst && place && h("small.function", {}, place),
      h("code", { class: code.is_entry && "entry-line" }, withoutIndent(code.source, indent)),
      row.turn && h("span.values", {}, drawReads(row, view), drawChanges(row)),
      row.printed && h("samp", {}, row.printed.trimEnd()),
    ),
  );
}

function withoutIndent(source, indent) {
  return source.replace(new RegExp(`^[ \t]{${indent}}`, "gm"), "").replace(/^ +/gm, (all) => all.slice(all.length / 2));
}

/** Whether a value says something beside a line, as `self` or a lock does not. */
const isTelling = (name, value) =>
  name !== "self" && !isScope(value) && !/^</.test(value) && !(value?.base === "object" && value.parts.size > 8);

function checkLabel({ at }, { turn }, source) {
  const waited = at > turn.at ? `, after waiting since ${clockText(turn.at, source)} s` : "";
  return `Last check, at ${clockText(at, source)} s${waited}: `;
}

function drawReads(row, { now, source }) {
  const { code, call, began } = row;
  const check = lastUntil(row.checks ?? [], now); // `wait_for` reads its values again each time it wakes up
  const { tick } = check ?? began ?? row;
  const paths = code.reads.map((labels) => pathInCall(labels, call, tick)).filter(Boolean);
  const shown = paths.filter((path) => isTelling(path.name, valueAt(path, tick)));
  return [
    [...new Map(shown.map((path) => [path.name, path])).values()].map((path) =>
      h(
        "button.value.read",
        { ...findsOrigin(path, tick), title: textOf(valueAt(path, tick), tick, 1000) },
        `${path.name}: ${textOf(valueAt(path, tick), tick, 36)}`,
      ),
    ),
    began && h("button.value.read", does("line", began.number, asWord("started waiting")), check ? "after waiting" : "…then it waited"),
    !check?.text && row.calls.slice(-REPEATS_MAX).filter(isHelper).map(drawResult),
    check?.text && h("small.check", {}, checkLabel(check, began ?? row, source), withCode(check.text)),
  ];
}

function drawChanges(row) {
  const { code, call, changes } = row;
  const [{ object, at } = {}, second] = changes;
  if (second && changes.at(-1).at === at && object.base === "list" && !textOf(object, at, 90).includes("…"))
    return pathsOf(object, at, call).map((path, index) => drawChange(row, { path, tick: at, isAlias: index > 0 })); // as after `sort`
  const hidden = code.is_entry ? 0 : Math.max(0, changes.length - CHANGES_SHOWN);
  const shown = changes.filter((_, index) => index < CHANGES_SHOWN / 2 || index >= CHANGES_SHOWN / 2 + hidden);
  const named = shown.flatMap(({ object, label, at }) =>
    pathsOf(object, at, call).map((path, index) => ({ path: pathTo(path, label), tick: at, isAlias: index > 0 })),
  );
  const end = row.end ?? (call?.row === row && row.tick); // a line that still waits has assigned nothing
  const unchanged = (end && !changes.length ? code.writes.filter((labels) => labels.length > 1 || row.turn.thread) : [])
    .map((labels) => ({ path: pathInCall(labels, call, row.tick), tick: row.tick }))
    .filter(({ path, tick }) => path && !isObject(valueAt(path, tick)));
  return [
    named.map((change) => drawChange(row, change)),
    unchanged.map(({ path, tick }) =>
      h("button.value.read", findsOrigin(path, tick), `${path.name} stays ${textOf(valueAt(path, tick), tick, 36)}`),
    ),
    hidden > 0 && h("small", {}, ` and ${hidden} more`),
  ];
}

/** A click leads further back: to the change before this one, or from an argument to the call. */
function drawChange({ code, call }, { path, tick, isAlias }) {
  const [value, old] = [valueAt(path, tick), valueAt(path, tick - 1)];
  if (!isTelling(path.name, value) && (path.root.isCall || code.is_definition)) return null;
  const text = isKnown(value) && textOf(value, tick, 90);
  const holder = { ...path, labels: path.labels.slice(0, -1), name: path.name.slice(0, -path.labels.at(-1).length) };
  let words = text ? `${path.name} = ${text}` : `${path.name} is removed`;
  if (path.name === "return") words = `returns ${text}`;
  if (valueAt(holder, tick).base === "set")
    words = `${holder.name} ${text ? "gains" : "loses"} ${path.labels.at(-1).slice(1, -1)}`;
  const oldText = isKnown(old) && !path.root.isCall && textOf(old, tick - 1, 30);
  let jump = findsOrigin(isKnown(old) || !holder.labels.length ? path : holder, tick - 1);
  if ((code.is_entry || path.name === "return") && call.caller)
    jump = does("line", call.caller.number, asWord(`called ${code.function}`));
  else if (code.is_entry && isObject(value)) jump = findsOrigin(pathFrom(value, path.name), tick); // a thread has no caller
  return [
    h(
      "button.value.set",
      { ...jump, title: text && textOf(value, tick, 1000) },
      `→ ${isAlias ? "also " : ""}${words}`,
      oldText && h("small", {}, ` was ${oldText}`),
    ),
    !path.root.isCall && !isAlias && drawSharing(path, tick, call),
  ];
}

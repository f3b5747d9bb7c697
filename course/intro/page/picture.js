// The picture under a caption. stage.js, logs.js and diagram.js draw it, and intro.css hides the parts that the story
// has not reached yet. Each message leaves an arrow behind, so the last frame tells the caption's whole story.

const LANE = -9; // an arrow keeps this far to the left of its link
const LOG_COLUMNS = [1, 2, 3, 4, 5, 6].map((number) => [number, number]);

// The client talks only to n1 and n3, so no two routes cross.
const WIDE = { width: 540, height: 400, n1: [65, 150], n2: [270, 328], n3: [475, 150], client: [270, 24] };
const TALL = { width: 400, height: 430, n1: [60, 165], n2: [200, 356], n3: [340, 165], client: [200, 20] };
const SMALL = { width: 430, height: 300, n1: [56, 100], n2: [215, 230], n3: [374, 100], client: [215, 18] };
const ALONE = { width: 400, height: 250, n1: [330, 120], client: [50, 120] };

function drawPicture({ caption, run, now, messages, travel_s }) {
  const isTall = matchMedia("(orientation: portrait)").matches;
  if (caption.recaps.length) return drawRecap(run, messages, travel_s);
  const isSmall = innerHeight <= (isTall ? 780 : 520);
  const { width, height, ...points } = run.names.length === 1 ? ALONE : isSmall ? SMALL : isTall ? TALL : WIDE;
  const layout = { width, height, places: new Map(Object.entries(points)), lane: LANE, margin: NODE_RADIUS + 20 };
  const sent = messages.filter((message) => message.at < now);
  const view = { run, now, layout, messages: sent.filter((message) => now < message.ended_at), columns: LOG_COLUMNS };
  const { town } = run.stateAt("n1", now);
  const shift = caption.shows.includes("client") ? 0 : isSmall ? -15 : -45; // centers the nodes
  return [
    h(
      "div.cluster",
      { inert: "", key: caption.scene },
      h(
        "svg",
        { id: "stage", viewBox: `0 0 ${width} ${height}` },
        h(
          "g.scene",
          { style: `transform: translateY(${shift}px)` },
          sent.map((message) => drawTrail(message, now, layout.places)),
          drawStage(view),
          town && h("text.town", { x: points.n1[0], y: points.n1[1] + 62 }, `stores “${town}”`),
        ),
      ),
    ),
    caption.shows.includes("logs") &&
      h(
        "section",
        { id: "logs", "aria-label": "The logs" },
        drawLogs(view),
        h("p.legend", {}, h("i.entry.committed", {}), "committed", h("i.entry", {}), "this node isn’t sure yet"),
      ),
  ];
}

/** An arrow that grows behind a message, and takes over its label when it arrives or is lost. */
function drawTrail(message, now, places) {
  const [[x1, y1], [x2, y2]] = [message.sender, message.receiver].map((name) => places.get(name));
  const [angle, length] = [(Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI, Math.hypot(x2 - x1, y2 - y1)];
  const [start, gap] = [message.sender, message.receiver].map((name) => (name === "client" ? 36 : NODE_RADIUS + 12));
  const share = (Math.min(now, message.ended_at) - message.at) / (message.due_at - message.at);
  const tip = start + share * (length - start - gap);
  const isLost = message.fate === "lost" && now >= message.ended_at;
  const upright = `translate(${(start + length - gap) / 2} -14) rotate(${Math.abs(angle) > 90 ? 180 : 0})`;
  return h(
    "g.trail",
    {
      key: message.id,
      class: (isLost || message.is_refusal) && "bad",
      transform: `translate(${x1} ${y1}) rotate(${angle}) translate(0 ${LANE})`,
    },
    h("path", { d: `M${start} 0H${tip}${isLost ? "m0-6v12" : "m-8-5 8 5-8 5"}` }),
    now >= message.ended_at && h("text", { transform: upright }, message.label, isLost && ": lost"),
  );
}

/** The diagram of these messages alone. The leader's lane is next to the client's. */
function drawRecap(run, messages, travel_s) {
  const times = [...new Set(messages.flatMap(({ at, ended_at }) => [at, ended_at]))].sort((one, other) => one - other);
  const steps = times.filter((at, index) => !(times[index + 1] - at < SAME_STEP_S)).map((at) => ({ at }));
  const names = [...new Set([messages[0].receiver, ...run.names])];
  const roleOf = (name) => [{ at: 0, life: "up", role: run.stateAt(name, times[0]).role }];
  const histories = new Map(names.map((name) => [name, roleOf(name)]));
  const view = { run: { histories, messages, steps, names }, now: Infinity, source: { travel_s } };
  const stepWidth = Math.min(140, (innerWidth - 115) / (steps.length - 1));
  const sizes = { width: (steps.length - 1) * stepWidth + 44, stepWidth, laneHeight: Math.min(innerHeight / 9.5, 100) };
  return h("div.recap", { inert: "" }, drawLanes(view, steps, sizes), h("small", {}, "time →"));
}

/** Mark the nodes and log entries that a caption is about. An entry that it has erased stays visible, struck out. */
function highlight({ focus, begins_at }, run, now) {
  for (const element of document.querySelectorAll("[data-focus]")) delete element.dataset.focus;
  for (const [name, entry] of focus.map((part) => part.split(":"))) {
    const selector = entry ? `[data-log="${name}"] td:nth-of-type(${entry})` : `[data-do="node ${name}"]`;
    const [before, after] = [begins_at, now].map((at) => run.stateAt(name, at).log?.[entry - 1]?.[1]);
    document.querySelector(selector).dataset.focus = before && before !== after ? before : "";
  }
}

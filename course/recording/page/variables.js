// All variables of a node, as a tree. Each value is a button that jumps to the line that last changed it.

const PARTS_SHOWN = 20; // of an open list or dictionary, at first
const STEPS_BACK_MAX = 20; // in search of the latest changes
const UNNAMED_MAX = 5; // objects that no global variable reaches
const LAUNCHER = [".FIRST_PORT", ".PROCESSES", ".ERROR_THREADS"]; // global variables that no node uses

const asWord = (thing) => encodeURIComponent(JSON.stringify(thing));
const fromWord = (word) => JSON.parse(decodeURIComponent(word));

/** The attributes of a button that jumps to the last change of a path up to a tick. */
const findsOrigin = (path, tick) => ({
  ...does("origin", asWord({ ...path, root: path.root.number }), tick),
  key: path.name,
});

/** A sentence if the values of the present moment are missing. */
function drawWait({ values, now, source, sources }) {
  if (values.until >= now || !source.has_clock) return null;
  const progress = sources && values.until > 0 ? ` ${values.until.toFixed(0)} of ${now.toFixed(0)} s` : "";
  return h("p.minor", { role: "status" }, values.error || `Collecting values…${progress}`);
}

function drawVariables(view, node) {
  const { values, run, now } = view;
  const at = Math.min(now, values.until); // the old values stay until the new ones come, so that nothing flickers
  const tick = values.tickAt(at);
  const process = values.processAt(node, tick);
  if (!process || (at < now && (values.error || now - at > VALUES_S))) return null;
  const groups = groupsOf(process, tick);
  const all = groups.flatMap(({ object, parts }) => parts.map(([label]) => pathTo(pathFrom(object), label)));
  const earlier = run.steps
    .filter((step) => step.at < at && values.tickAt(step.at) > process.tick)
    .slice(-STEPS_BACK_MAX);
  const before = earlier.findLast((step) =>
    all.some((path) => hasChanged(path, { tick, since: values.tickAt(step.at) })),
  );
  const isDead = run.stateAt(node, now).life === "dead";
  const context = { view, tick, since: before ? values.tickAt(before.at) : tick };
  return h(
    "div.variables",
    { class: at < now && "stale" },
    h(
      "p.minor",
      {},
      isDead && h("b", {}, "This node is dead. These were its last values. "),
      at < now ? "Updating these values… " : "Click a value to see the line that last changed it. ",
      before && h("mark", {}, `● changed since ${clockText(before.at, view.source)} s`),
    ),
    groups.map(({ title, object, parts }) => {
      const paths = parts.map(([label]) => pathTo(pathFrom(object), label));
      const latest = new Map(
        paths.map((path) => [path, hasChanged(path, context) ? 2 : Number(hasVaried(path, tick))]),
      );
      paths.sort((one, other) => latest.get(other) - latest.get(one));
      return [
        h("h3", {}, title),
        h(
          "table",
          {},
          paths.map((path) => drawVariable(path, context)),
        ),
      ];
    }),
  );
}

/** The node's own objects, the largest first, and then the global variables of each file. */
function groupsOf({ modules, instances }, tick) {
  const files = partsAt(modules, tick).filter(([, module]) => isObject(module));
  const [objects, reached] = [new Map(), new Set()];
  const reach = (start) => {
    const queue = [start];
    for (const object of queue) {
      if (reached.has(object)) continue;
      reached.add(object);
      for (const [, part] of partsAt(object, tick)) if (isObject(part)) queue.push(part);
    }
  };
  for (const [label, value] of files.flatMap(([, module]) => partsAt(module, tick)))
    if (value.base === "object" && value.parts.size > 1) objects.set(value, label.slice(1));
  reach(modules);
  const alive = instances.filter((one) => one.tick <= tick && !(one.gone <= tick));
  const wanted = objects.size + UNNAMED_MAX;
  for (const object of alive.sort((one, other) => other.parts.size - one.parts.size))
    if (!reached.has(object) && objects.size < wanted) {
      objects.set(object, `a ${object.type}`);
      reach(object);
    }
  const isListed = ([, value]) =>
    !objects.has(value) && value.base !== "module" && !(isScope(value) && !partsAt(value, tick).length);
  return [
    ...[...objects]
      .map(([object, name]) => ({ title: `Attributes of ${name}`, object, parts: partsAt(object, tick) }))
      .sort((one, other) => other.parts.length - one.parts.length),
    ...files.map(([label, object]) => ({
      title: label === ".__main__" ? "Global variables" : `Global variables of ${label.slice(1)}`,
      object,
      parts: partsAt(object, tick).filter((part) => isListed(part) && !LAUNCHER.includes(part[0])),
    })),
  ].filter(({ parts }) => parts.length);
}

const hasChanged = (path, { tick, since }) =>
  path.root.tick <= since && !isEqual(valueAt(path, tick), tick, valueAt(path, since), since);

/** Whether a variable has changed since it was first set. The others are mostly settings. */
const hasVaried = (path, tick) => lastChange(path, tick).at > path.root.parts.get(path.labels[0])[0].at;

function drawVariable(path, context) {
  const { view, tick, since } = context;
  const [value, old] = [valueAt(path, tick), valueAt(path, since)];
  const parts = isObject(value) ? partsAt(value, tick) : [];
  const key = asWord([path.root.type, path.name]);
  const count = view.opened.get(key) ?? 0;
  const isChanged = hasChanged(path, context);
  const label = path.labels.at(-1).replace(/^\./, "");
  const text = textOf(value, tick, isObject(value) ? 44 : 250);
  const indent = (more) => ({ style: `padding-left: ${path.labels.length - 1 + more}rem` });
  const all = count ? parts.map(([part]) => pathTo(path, part)) : [];
  const changed = new Set(all.filter((part) => hasChanged(part, context)).slice(-count));
  const shown = all.filter(
    (part, index) => value.base === "object" || index >= all.length - count || changed.has(part),
  );
  return [
    h(
      "tr",
      { key, class: isChanged && "changed", "data-name": path.name },
      h(
        "th",
        indent(0),
        parts.length
          ? button(label, { ...does("unfold", key, count ? 0 : PARTS_SHOWN), key, "aria-expanded": `${count > 0}` })
          : h("span", {}, label),
      ),
      h(
        "td",
        {},
        h("button.value", findsOrigin(path, tick), text),
        isChanged && isKnown(old) && !isObject(old) && h("small", {}, ` was ${textOf(old, since, 24)}`),
        isChanged && !count && text.includes("…") && drawHiddenChange(path, tick),
        drawSharing(path, tick),
      ),
    ),
    shown.length < all.length &&
      h(
        "tr",
        { key: `${key} more` },
        h(
          "th",
          { ...indent(2), colspan: 2 },
          button(`${all.length - shown.length} more…`, does("unfold", key, 5 * count)),
        ),
      ),
    shown.map((part) => drawVariable(part, context)),
  ];
}

/** The latest change inside a value that is too long to show. */
function drawHiddenChange(path, tick) {
  const { object, label, value } = lastChange(path, tick);
  const whole = valueAt(path, tick);
  const inside = pathsOf(object, tick, null, whole).find(({ root }) => root === whole);
  const news = isKnown(value) ? `= ${textOf(value, tick, 24)}` : "is removed";
  return inside && h("small", {}, ` latest: ${inside.labels.join("")}${label} ${news}`);
}

/** The other names of an object that can change. Each is a button that jumps to the line that made them share it. */
function drawSharing(path, tick, call) {
  const value = valueAt(path, tick);
  if (!isObject(value) || isScope(value) || ["tuple", "frozenset"].includes(value.base)) return null;
  const holderOf = ({ root, labels }) =>
    changeAt(valueAt({ root, labels: labels.slice(0, -1) }, tick), labels.at(-1), tick);
  return pathsOf(value, tick, call, call ? call.module : path.root)
    .filter((other) => other.labels.length && !other.root.isCall && holderOf(other) !== holderOf(path))
    .map((other) => {
      const { row } = later(holderOf(path), holderOf(other));
      const words = asWord(`made ${path.name} and ${other.name} the same object`);
      return h("button.shared", row ? does("line", row.number, words) : {}, `same object as ${other.name}`);
    });
}

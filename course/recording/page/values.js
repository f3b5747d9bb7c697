// The lines that the nodes ran, and the history of each of their objects. tracer.py has the format.
//
// Many lines run at one virtual time, so a `tick` numbers all lines and changes in their order. A value is a text or an
// object. A `path` names a value: it has a `root` object, `labels` such as ".log" and "[3]", and a `name` to show.

const NAMES_MAX = 3; // of one object
const DEPTH_MAX = 12; // of a name or a text

const isObject = (value) => typeof value === "object" && value !== null;
const isScope = (value) => ["module", "type"].includes(value?.base);
const changeAt = (object, label, tick) => lastUntil(object?.parts?.get(label) ?? [], tick);
const partAt = (object, label, tick) => changeAt(object, label, tick)?.value ?? null;
const valueAt = ({ root, labels }, tick) => labels.reduce((value, label) => partAt(value, label, tick), root);
const pathFrom = (root, name = "") => ({ root, labels: [], name });
const pathTo = ({ root, labels, name }, label) => ({
  root,
  labels: [...labels, label],
  name: (name + label).replace(/^\./, ""),
});

/** The labels and values of an object's parts. Modules and classes omit their functions and imports. */
function partsAt(object, tick) {
  const changes = [...object.parts.values()].map((history) => lastUntil(history, tick)).filter(Boolean);
  if (object.base === "dict") changes.sort((one, other) => one.insertion - other.insertion);
  const parts = changes.map(({ label, value }) => [label, value]);
  return parts.filter(([, value]) => isKnown(value) && !(isScope(object) && /^</.test(value)));
}

class Values {
  pieces = []; // as they came, for the button Save
  until = -1;
  error = "";
  objects = []; // by number
  rows = []; // each is one line that ran once
  turns = [];
  processes = [];
  threads = {}; // by node: its sentences over time
  rowsOfMessages = new Map();
  senders = new Map(); // by message: the row that sent it
  #code = [];
  #tick = 0;
  #insertions = 0;

  async add(piece, run) {
    if (piece.turns && (piece.messages !== countUntil(run.messages, piece.until) || piece.until <= this.until))
      piece = { error: "The program behaved differently when replayed, so its values can't be shown." };
    if (piece.turns) {
      const bytes = Uint8Array.from(atob(piece.turns), (letter) => letter.charCodeAt(0));
      const text = await new Response(new Response(bytes).body.pipeThrough(new DecompressionStream("deflate"))).text();
      for (const line of text.split("\n").slice(0, -1)) for (const turn of JSON.parse(line)) this.#addTurn(turn);
      this.until = piece.until;
    }
    this.pieces.push(piece);
    this.error = piece.error;
  }

  tickAt(at) {
    return lastUntil(this.turns, at)?.tick ?? 0;
  }

  processAt(node, tick) {
    return this.processes.findLast((process) => process.node === node && process.tick <= tick);
  }

  #object(number) {
    return (this.objects[number] ??= { number, parts: new Map(), holders: [], tick: this.#tick });
  }

  #addTurn({ at, node, message, items, thread, threads }) {
    if (threads) (this.threads[node] ??= []).push({ at, texts: threads });
    const turn = { at, node, message, thread, rows: [] };
    let call, late;
    const newRow = (code, more) => {
      const row = { number: this.rows.length, turn, call, code, tick: this.#tick, changes: [], calls: [], ...more };
      this.rows.push(row);
      turn.rows.push(row);
      call?.rows.push(row);
      return row;
    };
    const presentRow = () => {
      if (late) return (late.row ??= newRow(late.code));
      if (call?.row && call.row.turn !== turn) call.row = newRow(call.row.code, { began: call.row.began ?? call.row });
      return call?.row;
    };
    for (const item of items) {
      const tick = ++this.#tick;
      const [kind, first, second, third, fourth] = Array.isArray(item) ? item : ["line", item];
      if (kind === "line") {
        const [last, code] = [call.row, this.#code[first]];
        const isFirstRound = last?.code === code && last.turn === turn && !last.changes.length; // of a `for`
        if (last) last.end = tick;
        if (!isFirstRound) call.row = newRow(code);
      } else if (kind === "in") [call, late] = [this.objects[first], null];
      else if (kind === "call") {
        const [module, caller] = [this.objects[second], this.objects[third]?.row];
        [call, late] = [Object.assign(this.#object(first), { isCall: true, module, caller, rows: [] }), null];
        caller?.calls.push(call);
      } else if (kind === "set") this.#set(this.#object(first), second, presentRow(), true);
      else if (kind === "new") {
        const object = Object.assign(this.#object(first), { type: third, base: fourth });
        if (object.base === "object") this.processAt(node, tick).instances.push(object);
        this.#set(object, second, presentRow(), false);
      } else if (kind === "gone") this.objects[first].gone = tick;
      else if (kind === "code") this.#code[first] = second;
      else if (kind === "late") [call, late] = [this.objects[first], { code: this.#code[second] ?? UNKNOWN_LINE }];
      else if (kind === "process") this.processes.push({ node, tick, modules: this.#object(first), instances: [] });
      else if (kind === "sent") this.senders.set(first, presentRow());
      else if (kind === "checked") {
        const row = presentRow();
        for (const one of new Set([row, row.began ?? row])) (one.checks ??= []).push({ at, tick, text: first });
      } else if (presentRow()) presentRow()[kind] = (presentRow()[kind] ?? "") + first; // printed, or a note
    }
    turn.tick = this.#tick;
    this.turns.push(turn);
    if (isKnown(message)) this.rowsOfMessages.set(message, (this.rowsOfMessages.get(message) ?? []).concat(turn.rows));
  }

  #set(object, parts, row, isShown) {
    for (const [label, part] of Object.entries(parts)) {
      const value = typeof part === "number" ? this.#object(part) : part;
      const before = object.parts.get(label)?.at(-1);
      const insertion = isKnown(before?.value) ? before.insertion : this.#insertions++;
      const change = { at: this.#tick, object, label, value, row, insertion };
      if (before) object.parts.get(label).push(change);
      else object.parts.set(label, [change]);
      if (isObject(value) && !object.isCall) value.holders.push(change);
      if (isShown) row?.changes.push(change);
    }
  }
}

const UNKNOWN_LINE = { function: "", line: "", source: "(an unknown earlier line)", reads: [], writes: [] };

// --- questions -------------------------------------------------------------------------------------------------------

const later = (one, other) => (!one || other?.at > one.at ? other : one);

/** The last change that made a path lead to its value. */
function lastAssignment({ root, labels }, tick) {
  let [value, last] = [root, undefined];
  for (const label of labels) {
    const change = changeAt(value, label, tick);
    [value, last] = [change?.value, later(last, change)];
  }
  return last;
}

/** The same, or a later change anywhere inside the value. */
function lastChange(path, tick) {
  let last = lastAssignment(path, tick);
  const reached = new Set([valueAt(path, tick)].filter(isObject));
  for (const object of reached)
    for (const history of object.parts.values()) {
      const change = lastUntil(history, tick);
      last = later(last, change);
      if (isObject(change?.value) && change.value !== path.root && !isScope(change.value)) reached.add(change.value);
    }
  return last;
}

/** Whether a value at one tick has the same content as another value at another tick. */
function isEqual(one, tick, other, otherTick) {
  const [pairs, seen] = [[[one, other]], new Set()];
  for (const [left, right] of pairs) {
    if (!isObject(left) || !isObject(right)) {
      if (left !== right) return false;
    } else if (!seen.has(left)) {
      seen.add(left);
      for (const label of new Set([...left.parts.keys(), ...right.parts.keys()]))
        pairs.push([partAt(left, label, tick), partAt(right, label, otherTick)]);
    }
  }
  return true;
}

/** A path into an instance begins there. So `self.term` leads to its last change, and not to where `self` was passed. */
function anchored(path, tick) {
  const value = valueAt(path, tick);
  return value?.base === "object" || isScope(value) ? pathFrom(value, path.name) : path;
}

/** The paths to an object, as a call would write them. Without a call, they begin at the attributes of `top`. */
function pathsOf(object, tick, call, top = call?.module) {
  const variables = call ? partsAt(call, tick).filter(([label]) => label !== ".return") : [];
  const [paths, queue] = [[], [[object, [], []]]];
  for (const [here, labels, below] of queue) {
    const add = (path) => paths.push(labels.reduce(pathTo, path));
    const names = variables.filter(([, value]) => value === here);
    for (const [label] of names) add(anchored(pathTo(pathFrom(call), label), tick));
    if (here === top || here === call) add(pathFrom(here));
    else if (here.base === "module") add(pathFrom(here, here.holders[0].label.slice(1)));
    else if (!(names.length && here.base === "object") && labels.length < DEPTH_MAX && queue.length < 5000) {
      const holders = here.holders.filter((one) => changeAt(one.object, one.label, tick) === one);
      const outer = holders.filter((one) => ![here, ...below].includes(one.object) && !(one.object.gone <= tick));
      for (const one of outer) queue.push([one.object, [one.label, ...labels], [here, ...below]]);
      if (!outer.length && here.base === "object") add(pathFrom(here, here.type));
    }
  }
  const lasting = paths.filter((path) => !path.root.isCall); // the node's state matters more than a local name for it
  return (lasting.length ? lasting : paths).slice(0, NAMES_MAX);
}

/** The path for one of the `reads` or `writes` of a line, as far as it leads. A method, for one, is no part. */
function pathInCall(labels, call, tick) {
  let path = pathFrom(call.parts.has(labels[0]) ? call : call.module);
  for (const written of labels) {
    const label = /^[.[]/.test(written) ? written : `[${partAt(call, `.${written}`, tick)}]`;
    const next = pathTo(anchored(path, tick), label);
    if (!isKnown(valueAt(next, tick))) break;
    path = next;
  }
  return path.labels.length ? path : null;
}

/** The last parts of a list and its length, without a walk through all of them. */
function endOfList(list, tick, wanted) {
  let length = 0;
  for (let stride = 2 ** Math.floor(Math.log2(list.parts.size)); stride >= 1; stride /= 2)
    if (isKnown(partAt(list, `[${length + stride - 1}]`, tick))) length += stride;
  const labels = Array.from({ length: Math.min(length, wanted) }, (_, index) => `[${length - 1 - index}]`).reverse();
  return [labels.map((label) => [label, partAt(list, label, tick)]), length];
}

/** A value as Python would write it, in about `room` characters. A long list keeps its end, where a log changes. */
function textOf(value, tick, room, around = []) {
  if (!isObject(value)) {
    const text = value.replace(/^(-?\d+\.\d{4})\d{3,}$/, room < 200 ? "$1…" : "$&");
    return text.length > Math.max(room, 24) ? `${text.slice(0, Math.max(room, 24))}…` : text;
  }
  const { type, base } = value;
  const [open, close] = { dict: "{}", set: "{}", frozenset: "{}", list: "[]", deque: "[]" }[base] ?? "()";
  const name = ["dict", "list", "tuple", "set"].includes(type) ? "" : type;
  const [parts, count = parts.length] = type === "list" ? endOfList(value, tick, room) : [partsAt(value, tick)];
  if (!count) return type === "set" ? "set()" : name + open + close;
  if (around.includes(value) || around.length > DEPTH_MAX || room < 8) return `${name}${open}…${close}`;
  const keepsEnd = open === "[";
  const texts = [];
  for (const [label, part] of keepsEnd ? parts.reverse() : parts) {
    if (room < (isObject(part) && texts.length ? 20 : 1)) break;
    const key = label[0] === "." ? `${label.slice(1)}=` : base === "dict" ? `${label.slice(1, -1)}: ` : "";
    texts.push(key + textOf(part, tick, room - key.length - 4, [...around, value]));
    room -= texts.at(-1).length + 2;
  }
  if (texts.length < count) texts.push(`…${count - texts.length} more`);
  return name + open + (keepsEnd ? texts.reverse() : texts).join(", ") + close;
}

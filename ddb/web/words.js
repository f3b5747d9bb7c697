// The wording of events: `label` gives the short text for the diagram, and `sentence` the long one for the table.

const range = (e) => (e.first === e.last ? `${e.last}` : `${e.first}–${e.last}`);
const revisions = (e) => `${e.first < e.last ? "revisions" : "revision"} ${range(e)}`;

// The singular, the plural and a remark for each `kind` of log entry. An event has no `kind` if its entries are of
// mixed kinds.
const kinds = {
  write: ["write", "writes"],
  noop: ["no-op", "no-ops", " (a new leader's no-op)"],
  config: ["config", "configs", " (a membership change)"],
  expiry: ["expiry", "expiries", " (expiry of keys, leases or sessions)"],
};
const entries = (e) => `${(kinds[e.kind] ?? ["entry", "entries"])[Number(e.first < e.last)]} ${range(e)}`;
const content = (e) => kinds[e.kind]?.[2] ?? "";

const answers = {
  leader: ["no, we have a leader", (to) => `tells ${to} that the leader is alive`],
  alive: ["no, I have priority", (to) => `tells ${to} to wait because it has priority`],
  yield: ["yes", (to) => `lets ${to} campaign`],
};

const messages = {
  append: [entries, (e, to) => `sends ${revisions(e)} to ${to}${content(e)}`],
  append_reply: [(e) => `have ${e.last}`, (e, to) => `tells ${to} that revision ${e.last} is on its disk`],
  commit: [(e) => `${e.last} is committed`, (e, to) => `tells ${to} that revision ${e.last} is committed`],
  append_refused: [
    (e) => (e.rejected ? `missing entry ${e.rejected}` : `term is now ${e.term}`),
    (e, to) =>
      `tells ${to} that ${e.rejected ? `it is missing the leader's entry ${e.rejected}` : `the term is now ${e.term}`}`,
  ],
  forward: [() => "client write", (_, to) => `forwards a client's write to ${to}, the leader`],
  forward_reply: [(e) => `done: ${range(e)}`, (e, to) => `tells ${to} that the write was committed as ${revisions(e)}`],
  election_request: [() => "may I lead?", (_, to) => `asks ${to} whether it may campaign`],
  election_reply: [(e) => answers[e.answer]?.[0], (e, to) => answers[e.answer]?.[1](to)],
  vote_request: [() => "vote for me", (e, to) => `asks ${to} for its vote in term ${e.term}`],
  vote_reply: [
    (e) => (e.granted ? "you have my vote" : "vote denied"),
    (e, to) => (e.granted ? `votes for ${to} in term ${e.term}` : `does not vote for ${to}`),
  ],
  timeout_now: [() => "take over", (_, to) => `hands leadership to ${to}`],
  install_snapshot: [() => "snapshot", (e, to) => `sends ${to} a snapshot up to revision ${e.index}`],
  snapshot_reply: [() => "snapshot received", (_, to) => `tells ${to} that it has the snapshot`],
};

const refusals = {
  leader: (e) => `ignores ${e.peer}: the leader ${e.leader} is alive`,
  term: (e) => `rejects ${e.peer}: stale term`,
  voted: (e) => `rejects ${e.peer}: already voted for ${e.vote}`,
  log: (e) => `rejects ${e.peer}: its own log is newer`,
};

function leaderless({ term, was }) {
  if (was.role === "leader") return "steps down";
  return was.term < term ? `enters term ${term}` : "has no leader";
}

const roles = {
  leader: (e) => `leads term ${e.term}`,
  candidate: (e) => `campaigns in term ${e.term}`,
  follower: (e) => (e.leader ? `follows ${e.leader}` : leaderless(e)),
  learner: (e) => (e.leader ? `learns from ${e.leader}` : leaderless(e)),
};

const marks = {
  appended: [(e) => `appends ${entries(e)}`, (e) => `appends ${revisions(e)} to its log${content(e)}`],
  saved: [(e) => `saved ${range(e)}`, (e) => `has ${revisions(e)} on disk`],
  committed: [(e) => `committed ${e.last}`, (e) => `commits revision ${e.last}: a majority has it on disk`],
  applied: [(e) => `applied ${range(e)}`, (e) => `applies ${revisions(e)} to its data`],
  role: [(e) => roles[e.role](e), (e) => roles[e.role](e)],
  connected: [(e) => `connected to ${e.peer}`, (e) => `connects to ${e.peer}`],
  disconnected: [(e) => `lost ${e.peer}`, (e) => `loses its connection to ${e.peer}`],
  replaced: [(e) => `replaces ${range(e)}`, (e) => `replaces its uncommitted ${entries(e)} with the leader's`],
  isolated: [() => "cut off", () => "is cut off from the others"],
  healed: [() => "reconnected", () => "is no longer cut off"],
  silent: [() => "goes silent", () => "stops responding"],
  back: [() => "is back", () => "is responding again"],
  failed: [
    (e) => (e.error === "timeout" ? "write timed out" : "write rejected"),
    (e) => (e.error === "timeout" ? "can't commit your write in time" : "rejects your write: no leader"),
  ],
  repeated: [
    (e) => `${count(e.rounds, "more round")} like this`,
    (e) => `keeps asking: ${count(e.rounds, "more round")} with the same result`,
  ],
  restored: [() => "restored", (e) => `restores the snapshot at revision ${e.rev}`],
  members: [() => "members changed", (e) => `updates the member list: ${e.members.map((m) => m.name).join(", ")}`],
};

/** A few words for an arrow or a mark. */
export function label(e) {
  if (e.event === "received") return refusals[e.why]?.(e) ?? "";
  return (e.event === "sent" ? messages[e.message]?.[0] : marks[e.event]?.[0])?.(e) ?? e.message ?? e.event;
}

/** The event as a sentence whose subject, the member's name, is left out. Empty if the event needs no line. */
export function sentence(e) {
  if (e.event === "received") return refusals[e.why]?.(e) ?? "";
  return (e.event === "sent" ? messages[e.message]?.[1](e, e.peer) : marks[e.event]?.[1](e)) ?? e.event;
}

const shapes = { leader: "◆", follower: "●", candidate: "▲", learner: "○", silent: "✕" };

/** A role as a shape and a word. */
export const shown = (role) => `${shapes[role] ?? "?"} ${role}`;

/** The label for a period without events, in which the log has grown by `skipped` entries. */
export function pause(seconds, members, skipped) {
  if (skipped) return `${count(skipped, "revision")} not shown`;
  const isLed = members.some((one) => one.answers && one.role === "leader"); // a follower still names a frozen one
  return `${seconds} s ${isLed ? "of heartbeats" : "without a leader"}`;
}
export const clock = (at) => new Date(at).toTimeString().slice(0, 8);
export const date = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" }).format;
export const dateAndTime = (at) => `${date(at)}, ${clock(at)}`;
/** The time `at`, with its date unless `other` is on the same day. */
export const moment = (at, other) => (date(at) === date(other) ? clock(at) : dateAndTime(at));
export const number = new Intl.NumberFormat("en").format;
export const count = (n, one) => `${number(n)} ${one}${n === 1 ? "" : "s"}`;
export const listed = (words) => new Intl.ListFormat("en-GB").format(words);

export const BYTES = [["TiB", 2 ** 40], ["GiB", 2 ** 30], ["MiB", 2 ** 20]];
const rounded = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 }).format;
/** The [name, size] of the unit for `value`. `units` lists them, the largest first. */
export const unitOf = (value, units) => units.find(([, size]) => value >= size) ?? units.at(-1);
export function quantity(value, units) {
  const [unit, size] = unitOf(value, units);
  return `${rounded(value / size)} ${unit}`;
}

export const UNITS_S = Object.entries({ d: 86400, h: 3600, min: 60 });
const ONE_UNIT_FROM = 50;
/** Add a second unit where one would be too coarse. */
export function duration(seconds) {
  const [units, wholeS] = [[...UNITS_S, ["s", 1]], Math.round(Math.max(0, seconds))];
  const first = UNITS_S.findIndex(([, unitS]) => wholeS >= 2 * unitS);
  if (first < 0) return `${wholeS} s`;
  const [[unit, unitS], [small, smallS]] = units.slice(first);
  const [amount, rest] = [Math.floor(wholeS / unitS), Math.floor((wholeS % unitS) / smallS)];
  return `${amount} ${unit}${rest && amount < ONE_UNIT_FROM ? ` ${rest} ${small}` : ""}`;
}

// As in tools/cli/console.py.
export const WHO_STOPS =
  "A Python program that loses its lock or queue item keeps running unless it checks for the loss. " +
  "“ddb lock”, “elect”, “once” and “queue work” kill their command within --ttl, unless ddb itself is suspended.";

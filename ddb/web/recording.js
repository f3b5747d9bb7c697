// The recording: events of all members, in an order in which causes come before their effects.
//
// Each row is one moment. The members' clocks differ, so timestamps alone can't order the events. Three rules do: a
// message is received in a later row than it was sent, a member follows a leader in a later row than that leader won,
// and the events of one member keep their order.

import { isThere, leaderOf, stateOf, States } from "./states.js";
import { label } from "./words.js";

// Each event waits this long for its row. The members are polled four times a second, so an effect may arrive before
// its cause.
const SETTLE_MS = 500;
const PAUSE_MS = 30; // after a gap this long, the next events start below all existing rows
const QUIET_MS = 1000; // a gap this long gets a row of its own, which shows its length
const FLIGHT_MS = 500; // a message that has not arrived after this long was probably lost and sent again
// Events count as part of the visitor's write for this long. Later ones with its revision come from a member that
// catches up.
const WRITE_MS = 2000;
const RECORD_MS = 10000; // the members keep recording this long for a page that reconnects (tracing/traces.py)
const BUSY_POLLS = 6; // the cluster is busy if it has applied over BUSY_REVISIONS during this many `state` events
const BUSY_REVISIONS = 3;
const ROWS_MAX = 40000;
const KEPT_MAX = 5000; // the size limit of the maps and sets that match events to each other
const QUESTIONS = { append_reply: "append", election_reply: "election_request", vote_reply: "vote_request" };
const ENDED = { role: "follower", leader: null, isolated: false }; // the state in which a dead member will restart
const GONE = { marks: [], arrows: [] };

export class Recording {
  rows = []; // { at, base, quiet?, skipped?, marks: [], arrows: [] }
  first = 0; // the first row that is still kept
  changes = 0; // grows whenever the rows may look different
  began = Infinity; // when all members had started to record; earlier events may be missing
  since = 0; // when the trace began, or resumed after a long break; events before that may be missing
  states = new States();
  present = []; // the members according to the newest `state` event, which is more recent than the last row
  mine = {}; // the visitor's latest write: its revision `rev`, its `first` and `last` row, and its start time `at`
  #queues = new Map(); // by member: events that are not placed yet
  #seen = new Map(); // by member: the numbers of the events received so far, to drop duplicates
  #latest = new Map(); // by member: the row and the kind of its latest event
  #sent = new Map(); // the arrows of messages that were sent but not yet received, by `keyOf`
  #orphans = new Map(); // `received` events whose `sent` event is missing, by `keyOf`
  #won = new Map(); // by leader and term: the row in which that leader won the election
  #drawn = Infinity; // the rows account for the log up to this index; a busy cluster traces only some of its writes
  #clocks = new Set(); // the indexes after `#drawn` whose entries only log the clock
  #gap = null; // the `row` of the latest gap, and the `last` index that it counts as skipped
  #applied = []; // how far the leader had applied in the latest `state` events, the newest first
  #election = null; // while only an election happens: the messages `sent`, those `folded`, and the count's `mark`
  #heardAt = 0; // the time of the newest event that came from a member
  #at = 0;
  #floor = 0;
  #base = 0; // the time of the first event after the last gap; story.js shows times relative to it

  /** Restore a recording from the output of `toJSON`. */
  static from({ states, ...rest }) {
    return Object.assign(new Recording(), rest, { states: new States(states) });
  }

  toJSON() {
    return { rows: this.rows, first: this.first, began: this.began, states: this.states };
  }

  /** The number of the newest row. */
  get end() {
    return this.rows.length - 1;
  }

  // --- receiving events

  /** Take an event of the trace. */
  take(event) {
    if (event.event === "state") this.#takeState(event);
    if (event.trace && event.at > this.#heardAt + RECORD_MS) this.since = event.at;
    if (event.node) this.#heardAt = Math.max(this.#heardAt, event.at);
    if (typeof event.n !== "number") return;
    // While any key has a `ttl`, the leader logs its clock every second. Like a heartbeat, that gets no row.
    if (event.kind === "clock") return this.#noteClock(event.last);
    const seen = this.#seen.get(event.node) ?? this.#seen.set(event.node, new Set()).get(event.node);
    if (seen.has(event.n)) return;
    seen.add(event.n);
    trim(seen);
    const queue = listIn(this.#queues, event.node);
    const place = queue.findLastIndex((earlier) => !(earlier.n > event.n)) + 1;
    queue.splice(place, 0, { ...event, came: performance.now() });
  }

  /** Add an event that the page has made up itself. It is queued after all events that its member has reported. */
  note(event) {
    const queue = listIn(this.#queues, event.node);
    queue.push({ ...event, n: queue.at(-1)?.n ?? 0, came: performance.now() });
  }

  #takeState({ at, members }) {
    const gone = this.present.filter(({ name }) => !members.some((member) => member.name === name));
    this.present = members.map((member) => stateOf(member, at));
    this.#measureLags();
    this.#drawn = Math.min(this.#drawn, leaderOf(this.present)?.log.last ?? Infinity);
    for (const [index, , kind] of this.present.flatMap(({ log }) => log?.entries ?? [])) {
      if (kind === "clock") this.#noteClock(index);
    }
    if (at < this.began) this.present.forEach((state) => this.states.change(state.name, -1, state));
    this.began = Math.min(this.began, at);
    for (const state of [...this.present, ...gone.map(({ name }) => ({ name, isGone: true }))]) {
      this.note({ event: "status", node: state.name, at, state });
    }
  }

  /**
   * The members report their logs at different moments, so in a busy cluster their difference is no lag. There, a
   * member's `lag` counts only what the leader had applied two polls earlier.
   */
  #measureLags() {
    this.#applied = [leaderOf(this.present)?.log.applied, ...this.#applied].slice(0, BUSY_POLLS);
    const isBusy = this.#applied[0] - this.#applied.at(-1) > BUSY_REVISIONS;
    for (const one of this.present) one.lag = isBusy ? Math.max(0, this.#applied[2] - one.log?.applied || 0) : null;
  }

  #noteClock(index) {
    if (index > this.#drawn) this.#clocks.add(index);
    trim(this.#clocks);
    while (this.#clocks.delete(this.#drawn + 1)) this.#drawn += 1;
  }

  /** Highlight the write with the revision `rev` as the visitor's own. It was sent when `row` was the newest row. */
  follow(rev, row) {
    this.mine = { rev };
    this.changes += 1;
    for (let at = row + 1; at <= this.end; at++) this.eventsAt(at).forEach((event) => this.#claim(event, at));
  }

  // --- assigning events to rows

  /**
   * Give a row to each queued event that arrived at least `wait` ms before `now`. By then, its cause should have
   * arrived, too.
   */
  settle(now, wait = SETTLE_MS) {
    const time = ([event, next]) => (event.event === "status" && next ? Math.min(event.at, next.at) : event.at);
    for (;;) {
      const heads = [...this.#queues.values()].filter((queue) => queue.length && queue[0].came <= now - wait);
      if (!heads.length) return;
      const free = heads.filter(([event]) => !this.#awaitsCause(event));
      if (!free.length && heads.every(([event]) => event.came > now - 4 * wait)) return;
      const event = (free.length ? free : heads).sort((a, b) => time(a) - time(b))[0].shift();
      if (event.event === "status") this.#placeStatus(event);
      else this.#place(event);
    }
  }

  /** Whether the cause of this event is still in a queue. */
  #awaitsCause(event) {
    const key = keyOf(event);
    const isComing = (name) => !!this.#queues.get(name)?.some((other) => keyOf(other) === key);
    if (event.event === "received") return !this.#underWay(event) && isComing(event.peer);
    return event.event === "role" && event.role !== "leader" && isComing(event.leader);
  }

  /** The oldest unfinished arrow that matches this `received` event, and was sent at most FLIGHT_MS before it. */
  #underWay(receipt) {
    return this.#sent.get(keyOf(receipt))?.find((arrow) => arrow.event.at > receipt.at - FLIGHT_MS);
  }

  /**
   * Apply a member's status, which gets no row of its own. It fills in changes that no event has reported, such as
   * writes that were not traced.
   */
  #placeStatus({ node, at, state: { answers, voter, isGone, lag, ...rest } }) {
    this.#noteAnswers(node, answers, at);
    // A silent member's status dates from before it fell silent.
    const isStale = this.states.latest(node)?.answers === false;
    // If events of this member are still queued, the status could show their effects before they appear.
    const isEarly = this.#queues.get(node).some(({ event }) => event !== "status");
    if (!this.states.change(node, this.end, { voter, isGone, lag, ...(isStale || isEarly ? {} : rest) })) return;
    this.changes += 1;
    this.#latest.set(node, { row: this.end });
  }

  /**
   * Add a mark if a member falls silent or comes back. An event such as a broken connection only suggests that, so the
   * newest `state` event must agree.
   */
  #noteAnswers(node, answers, at, fields = {}) {
    const isTrue = this.present.some((member) => member.name === node && member.answers === answers);
    if (!isTrue || this.states.latest(node)?.answers !== !answers) return;
    this.#passTime(at);
    const row = this.rows.length;
    this.#row(row, this.#at).marks.push({ event: answers ? "back" : "silent", node, at: this.#at });
    this.states.change(node, row, { answers, ...fields });
    [this.#floor, this.#election] = [row + 1, null];
  }

  /** Move on to an event at the time `at`, before which the log has reached the index `last`. */
  #passTime(at, last = this.#logged) {
    if (at > this.#at + PAUSE_MS) {
      const quiet = Math.max(PAUSE_MS, at - Math.max(this.#at, this.since));
      const skipped = this.skipped(last);
      const hasRow = this.#at && (quiet > QUIET_MS || skipped);
      this.#gap = hasRow ? { row: Object.assign(this.#row(this.rows.length, at), { quiet, skipped }), last } : null;
      if (skipped) this.#drawn = last;
      [this.#floor, this.#base] = [this.rows.length, at];
    }
    this.changes += 1;
    this.#at = Math.max(this.#at, at);
  }

  #place(event) {
    const { node, peer, at } = event;
    this.#noteAnswers(node, true, at);
    if (event.event === "connected") this.#noteAnswers(peer, true, at);
    if (event.event === "disconnected") this.#noteAnswers(peer, false, at, ENDED);
    if (this.#fold(event)) return;
    this.#passTime(at, event.first ? event.first - 1 : undefined);
    if (event.first) this.#drawn = Math.max(this.#drawn, event.last);
    if (event.event === "appended" && event.first <= this.#gap?.last) {
      // A forwarded write has ended the gap, but other writes were appended before it.
      this.#gap.row.skipped = Math.max(0, this.#gap.row.skipped - (this.#gap.last - event.first + 1));
      this.#gap.last = event.first - 1;
    }
    const key = keyOf(event);
    const latest = this.#latest.get(node);
    const isBroadcast = event.event === "sent" && latest?.event === "sent" && latest.message === event.message;
    let row = isBroadcast ? Math.max(latest.row, this.#floor) : this.#nextRow(node);
    if (event.event === "sent") {
      if (this.#orphans.get(key)?.pop()) return;
      const arrow = { event, from: node, to: peer, start: row, end: null };
      this.#row(row, at).arrows.push(arrow);
      const ends = [node, peer].map((name) => this.states.latest(name));
      if (ends.every((member) => !member || isThere(member))) listIn(this.#sent, key).push(arrow);
      else arrow.isLost = true;
    } else if (event.event === "received") {
      const arrow = this.#sending(event) ?? this.#inferSending(event, row);
      arrow.end = row = Math.max(row, arrow.start + 1);
    } else if (event.event === "role") {
      const { role, term } = this.states.latest(node) ?? {};
      event.was = { role, term };
      if (event.role === "leader") this.#won.set(key, row);
      else row = Math.max(row, (this.#won.get(key) ?? -1) + 1);
    }
    if (event.event !== "sent") this.#row(row, at).marks.push(event);
    this.#latest.set(node, { row, event: event.event, message: event.message });
    this.states.change(node, row, changesOf(event));
    delete event.log; // the states have it now
    this.#claim(event, row);
    [this.#sent, this.#orphans, this.#won].forEach((kept) => trim(kept));
    while (this.rows.length - this.first > ROWS_MAX) this.rows[this.first++] = GONE;
  }

  /**
   * Without a majority, the same round of an election repeats forever. Count such a repetition in one mark, and return
   * true, so that it gets no rows. Any other event ends the count.
   */
  #fold(event) {
    if (!/^(election|vote)_/.test(event.message)) {
      this.#election = null;
      return false;
    }
    const election = (this.#election ??= { sent: new Map(), folded: new Set() });
    if (event.event === "received") return election.folded.delete(keyOf(event));
    const { node, at } = event;
    const key = JSON.stringify([node, event.peer, event.term, label(event)]);
    const first = election.sent.get(key);
    if (!first) {
      election.sent.set(key, event);
      return false;
    }
    const rounds = (first.repeats = (first.repeats ?? 0) + 1);
    trim(election.folded.add(keyOf(event)));
    if (!election.mark) {
      this.#base = at;
      this.#row(this.rows.length, at).marks.push((election.mark = { event: "repeated", node, at, rounds }));
      this.#floor = this.rows.length;
    }
    election.mark.rounds = Math.max(election.mark.rounds, rounds);
    this.changes += 1;
    return true;
  }

  #nextRow(node) {
    return Math.max((this.#latest.get(node)?.row ?? -1) + 1, this.#floor);
  }

  /** Remove and return the unfinished arrow that this `received` event completes. */
  #sending(receipt) {
    const arrows = this.#sent.get(keyOf(receipt)) ?? [];
    // If all are too old, the index is -1: the newest.
    return arrows.splice(arrows.indexOf(this.#underWay(receipt)), 1)[0];
  }

  /** Make up the arrow for a `received` event in `row` or later, whose sender was not recording yet. */
  #inferSending(receipt, row) {
    const [from, to] = [receipt.peer, receipt.node];
    const answered = this.#sent.get(keyOf({ ...receipt, event: "sent", message: QUESTIONS[receipt.message] }))?.pop();
    const start = Math.max(row - 1, this.#nextRow(from), answered ? answered.start + 1 : 0);
    if (answered) answered.end = start;
    const arrow = { event: { ...receipt, event: "sent", node: from, peer: to, log: undefined }, from, to, start };
    this.#row(start, receipt.at).arrows.push(arrow);
    listIn(this.#orphans, keyOf(receipt)).push(receipt);
    return arrow;
  }

  #claim(event, row) {
    if (!this.owns(event)) return;
    this.mine.at ??= event.at;
    this.mine.first = Math.min(this.mine.first ?? row, row);
    this.mine.last = Math.max(this.mine.last ?? row, row);
  }

  #row(number, at) {
    while (this.rows.length <= number) this.rows.push({ at, base: this.#base, marks: [], arrows: [] });
    return this.rows[number];
  }

  // --- queries

  /** The highest index that any member has committed by the newest row. */
  get #logged() {
    return Math.max(0, ...this.membersAt(this.end).map(({ log }) => log?.commit ?? 0));
  }

  /** How many entries up to the index `last` have no row. Those that only log the clock don't count. */
  skipped(last = this.#logged) {
    const clocks = [...this.#clocks].filter((index) => this.#drawn < index && index <= last);
    return Math.max(0, last - this.#drawn - clocks.length);
  }

  /** The events of this row. */
  eventsAt(row) {
    const { marks, arrows } = this.rows[row];
    return [...marks, ...arrows.map((arrow) => arrow.event)];
  }

  /** The members as they were in this row, and until the next one. */
  membersAt(row) {
    return this.states.at(row);
  }

  /** Whether the event belongs to the visitor's latest write. */
  owns(event) {
    const { rev, at = event.at } = this.mine;
    return event.first <= rev && rev <= event.last && Math.abs(event.at - at) < WRITE_MS;
  }

  /** Whether this arrow will never arrive. */
  isLost({ isLost, start, end, event }) {
    const isKnown = event.at > this.began || event.repeats > 0; // earlier, the receiver may not have been recording
    return end === null && isKnown && (isLost || this.end > start + 1);
  }
}

const listIn = (lists, key) => lists.get(key) ?? lists.set(key, []).get(key);

/** Drop the oldest entry of a Map or Set that has grown beyond KEPT_MAX. */
function trim(kept) {
  if (kept.size > KEPT_MAX) kept.delete(kept.keys().next().value);
}

/** The fields of its member's state that an event changes. */
function changesOf({ event, at, role, term, leader, log }) {
  if (event === "isolated" || event === "healed") return { isolated: event === "isolated" };
  return { ...(event === "role" && { role, term, leader, since: at }), ...(log && { log }) };
}

/** The key that a cause and its effect share: both ends of a message, or a leader and its followers. */
function keyOf(event) {
  const [from, to] = event.event === "sent" ? [event.node, event.peer] : [event.peer, event.node];
  const { message, term, leader, last, ask, offset, rejected } = event;
  if (event.event === "role") return JSON.stringify([leader, term]);
  return event.event === "sent" || event.event === "received"
    ? JSON.stringify([from, to, message, term, last, ask, offset, rejected])
    : "";
}

// A guided tour. Its text is in index.html, and steps.js says what each step does and shows.
//
// The tour goes at the reader's pace. A step plays its events slowly, and explains them while the picture holds still.
// Faults last for as long as the tour is open, and heal when it ends.

import { ask } from "./connection.js";
import { act } from "./members.js";
import { shortNames } from "./names.js";
import { $, passFocus, say } from "./page.js";
import { isThere } from "./states.js";
import { steps } from "./steps.js";

const PROLONG_MS = 5000; // a fault heals 30 s after the last such request, so a closed page leaves none behind
const EFFECT_MS = 10000; // after an action, its button stays disabled this long, while the tour waits for the effect
const ROWS_SEARCHED = 1000;
const MEMBERS_MIN = 3; // with fewer, no majority survives a failure
const FAULTS = ["kill", "heal", "partition"];
const LABELS = {
  write: "Write",
  refusal: "Write",
  play: "Continue",
  back: "Step back",
  transfer: "Make # the leader",
  kill: "Kill #",
  partition: "Cut off # and write",
  heal: "Bring # back",
};

// The tour's writes go to a random key, so they replace nobody's value.
const KEY = `tour/${crypto.getRandomValues(new Uint32Array(1))[0].toString(36)}`;
const PUT = { key: KEY, value: "Written by the dashboard tour. You can delete it." };
const BRIEF = { ...PUT, timeout: 1 }; // for a write that is meant to fail, so that it fails quickly

const texts = [...document.querySelectorAll("#tour li")];

export class Tour {
  #recording;
  #player;
  #write;
  #state = null; // the newest `state` event
  #at = -1; // the index of the current step; -1 if the tour is closed
  #since = 0; // the step's scene is searched from this row on
  #searched = -1; // the value of `recording.changes` at the last search for the scene
  #pauses = 0; // the value of `player.pauses` when the step began
  #isWaiting = false; // the step continues the previous scene, and waits for the visitor's click to do so
  #isDone = false;
  #busyUntil = 0;
  #failure = ""; // why the last action has not worked

  /** `write(fields, member)` sends a put, and returns the reply. */
  constructor(recording, player, write) {
    [this.#recording, this.#player, this.#write] = [recording, player, write];
    $("#guide").addEventListener("click", () => {
      location.hash = "live";
      this.#go(0);
      scrollTo(0, 0);
      $("#next").focus({ preventScroll: true });
    });
    say($("#tour code"), KEY);
    // A button changes its meaning when it is pressed, so a double click or a held key counts once.
    $("#tour").addEventListener("click", (event) => event.detail > 1 && event.stopPropagation(), { capture: true });
    $("#tour").addEventListener("keydown", (event) => event.repeat && event.key === "Enter" && event.preventDefault());
    $("#next").addEventListener("click", () => (this.#isDone ? this.#go(this.#at + 1) : this.#act()));
    $("#skip").addEventListener("click", () => this.#go(steps.findIndex((step, at) => at > this.#at && step.begins)));
    $("#leave").addEventListener("click", () => this.#go(-1));
    setInterval(() => steps[this.#at] && this.#tellFaults("prolong"), PROLONG_MS);
  }

  #go(to) {
    const [step, player] = [steps[to], this.#player];
    [this.#at, this.#pauses, this.#searched, this.#busyUntil] = [to, player.pauses, -1, 0];
    [this.#isDone, this.#isWaiting, this.#failure] = [false, !step?.begins, ""];
    if (!step || step.begins) {
      [this.#since, player.scene] = [this.#recording.end + 1, null];
      player.play(this.#recording.end);
    }
    const focused = document.activeElement;
    $("#tour").hidden = !step;
    document.body.classList.toggle("touring", !!step);
    passFocus(focused, $("#guide"));
    say($("#write output"), ""); // clear the message, which may be about a fault that is healed now
    if (!step) return this.#tellFaults("heal");
    texts.forEach((text, at) => (text.hidden = at !== to));
    say($("#tour h2"), `Step ${to + 1} of ${steps.length}: ${texts[to].dataset.title}`);
    return this.update(this.#state);
  }

  #tellFaults(what) {
    const broken = this.#state?.faults ? this.#recording.present.filter((member) => !isThere(member)) : [];
    broken.forEach(({ name }) => ask({ op: "fault", name, do: what }, true));
  }

  // --- the action

  /** The action that the step offers now, and the names of its members. Empty if no member fits the action. */
  #offer() {
    const { present, states } = this.#recording;
    const [step, now] = [steps[this.#at], present.map((one) => ({ ...states.latest(one.name), ...one }))];
    const preparation = step.prepare?.(now);
    const [action, ...members] = preparation || step.offer(now);
    const isPossible = !LABELS[action].includes("#") || (members.length && members.every(Boolean));
    return isPossible ? { action, names: members.map((member) => member.name), isPreparation: !!preparation } : {};
  }

  async #act() {
    if ($("#next").ariaDisabled === "true") return;
    const [{ action, names }, player, at] = [this.#offer(), this.#player, this.#at];
    if (action === "back") return player.pauseAt(player.scene.last - 1);
    player.play(this.#isWaiting ? player.scene.last : player.head);
    [this.#isWaiting, this.#busyUntil, this.#failure] = [false, Infinity, ""];
    this.#show(); // a second click must find the button disabled
    const failure = await this.#do(action, names);
    if (at === this.#at) [this.#failure, this.#busyUntil] = [failure, failure ? 0 : Date.now() + EFFECT_MS];
  }

  /** Perform an action. Returns an error message if a reply was not the expected one, and otherwise "". */
  async #do(action, names) {
    if (action === "write") return surprise(await this.#write(PUT));
    if (action === "refusal") return surprise(await this.#write(BRIEF), "no_leader");
    if (action !== "partition") {
      const replies = await Promise.all(names.map((name) => act(action, name)));
      return replies.map((reply) => surprise(reply)).find(Boolean) ?? "";
    }
    // A leader that is cut off steps down within an election timeout, so the write must follow at once.
    const leader = this.#state.members.find((member) => member.name === names[0]);
    return surprise(await act("isolate", leader.name)) || surprise(await this.#write(BRIEF, leader), "timeout");
  }

  // --- the scene

  /** Search the recording for the step's scene, and update the tour's card. `state` is the newest `state` event. */
  update(state) {
    this.#state = state;
    const [step, player] = [steps[this.#at], this.#player];
    if (!step) return;
    if (!this.#isDone && !this.#isWaiting && this.#searched !== this.#recording.changes) this.#search(step);
    const hasSeen = !this.#isWaiting && player.head >= player.scene?.last;
    this.#isDone ||= step.ends ? hasSeen : player.pauses > this.#pauses;
    this.#show();
  }

  #search({ begins, ends }) {
    const [recording, player] = [this.#recording, this.#player];
    this.#searched = recording.changes;
    let [first, last] = [begins ? undefined : player.scene.first];
    let start = first === undefined ? null : this.#moment(first);
    const since = first ?? Math.max(this.#since, recording.end - ROWS_SEARCHED);
    for (let row = since; row <= recording.end && last === undefined; row++) {
      const moment = this.#moment(row);
      if (begins?.(moment)) [first, start] = [row, moment];
      if (start && ends(moment, start)) last = row;
    }
    if (begins && start && first !== player.scene?.first) player.play(first - 1);
    if (start) player.scene = { first, last };
    if (player.isPlaying && player.head > last) player.play(last);
  }

  #moment(row) {
    const recording = this.#recording;
    const [members, before] = [recording.membersAt(row), recording.membersAt(row - 1)];
    return { row, events: recording.eventsAt(row), members, before, mine: recording.mine };
  }

  #show() {
    const [task, lesson] = texts[this.#at].children;
    const { scene, head } = this.#player;
    const { action, names, isPreparation } = this.#offer();
    const isPlaying = scene && !this.#isWaiting && head < (scene.last ?? this.#recording.end);
    const isBusy = isPlaying || Date.now() < this.#busyUntil;
    const isBarred = FAULTS.includes(action) && !this.#state?.faults;
    const short = shortNames((this.#state?.members ?? []).map((member) => member.name));
    const listed = () => names.map((name) => short.get(name) ?? name).join(", ");
    let label = isBusy ? "Playing …" : (LABELS[action]?.replace("#", listed) ?? "Waiting …");
    if (this.#isDone) label = this.#at + 1 < steps.length ? "Next" : "Finish";
    say($("#next"), label);
    $("#next").ariaDisabled = String(!this.#isDone && (!action || isBusy || isBarred));
    if (this.#isDone && document.activeElement === $("#skip")) $("#next").focus({ preventScroll: true });
    [task.hidden, lesson.hidden, $("#skip").hidden] = [this.#isDone, !this.#isDone, this.#isDone];
    $("#barred").hidden = this.#isDone || !isBarred;
    $("#prepare").hidden = this.#isDone || !isPreparation || isBusy || isBarred;
    say($("#failure"), this.#isDone ? "" : this.#failure);
    const { length } = this.#recording.present;
    $("#tour").classList.toggle("too-few", length > 0 && length < MEMBERS_MIN);
  }
}

/** Returns "" if `reply` is as expected: the given `error`, or a success if none is given. Otherwise a message. */
function surprise(reply, error) {
  if (error ? reply.error === error : reply.ok) return "";
  return reply.message ?? "The write succeeded unexpectedly because the cluster's state changed.";
}

// The player, which pauses, steps and replays the recording. Its *head* is the number of the row that is shown.

import { $, say } from "./page.js";
import { clock } from "./words.js";

const ROWS_A_SECOND = 3; // in slow motion at 1×, so that the eye can follow
const noMotion = matchMedia("(prefers-reduced-motion: reduce)");

export class Player {
  head = -1; // the row that is shown; it has a fraction while it moves between two rows
  isPlaying = true;
  pauses = 0; // how often the visitor has paused at a row; the tour watches this
  scene = null; // the tour's rows { first, last }: the head goes through them slowly, and stays at the last one
  #recording;
  #isFile;
  #replaysTo = -1; // the visitor has asked for a replay up to this row

  /** `isFile` is true for a saved recording, to which no new rows are added. */
  constructor(recording, isFile) {
    [this.#recording, this.#isFile] = [recording, isFile];
    if (isFile) this.pauseAt(recording.end);
    const toggle = () => (this.#isRunning ? this.pauseAt(Math.round(this.head)) : this.#resume());
    $("#pause").addEventListener("click", toggle);
    $("#back").addEventListener("click", () => this.pauseAt(Math.ceil(this.head) - 1));
    $("#step").addEventListener("click", () => this.pauseAt(Math.floor(this.head) + 1));
    $("#scrub").addEventListener("input", () => this.pauseAt(Number($("#scrub").value)));
    $("#now").addEventListener("click", () => this.play(this.scene?.last ?? recording.end));
    addEventListener("keydown", pressButton);
  }

  /** Whether the head follows the present. */
  get isLive() {
    return this.#isRunning && this.head >= this.#recording.end;
  }

  /** Whether the head has rows to go through. */
  get isMoving() {
    return this.#isRunning && !this.isLive;
  }

  /** The head goes no further than this row. */
  get #stop() {
    return this.scene?.last ?? (this.#isFile ? this.#recording.end : Infinity);
  }

  get #isRunning() {
    return this.isPlaying && this.head < this.#stop;
  }

  /** Pause at this row. */
  pauseAt(row) {
    this.isPlaying = false;
    this.pauses += 1;
    this.#moveTo(row);
  }

  /** Play on from this row. */
  play(row = this.head) {
    [this.isPlaying, this.#replaysTo] = [true, -1];
    this.#moveTo(row);
  }

  #resume() {
    this.play(this.head < this.#stop ? this.head : (this.scene?.first ?? 0) - 1);
    this.#replaysTo = this.#recording.end;
  }

  #moveTo(row) {
    const { first, end } = this.#recording;
    this.head = Math.min(end, Math.max(first, row)); // the recording has dropped the rows before `first`
  }

  /**
   * Move the head by `seconds` of playing time. It goes slowly through a replay, a scene of the tour and the visitor's
   * own write, and quickly through everything else.
   */
  advance(seconds) {
    if (!this.#isRunning) return this.#moveTo(this.head);
    const { end, mine } = this.#recording;
    const { first, last = end } = this.scene ?? mine;
    const isReplay = this.head < this.#replaysTo;
    const isSlow = isReplay || (this.head >= first - 1 && this.head < last);
    const speed = isSlow ? ROWS_A_SECOND * $("#speed").value : Math.max(8, 2 * (end - this.head));
    const next = noMotion.matches && !isReplay ? end : this.head + speed * seconds;
    return this.#moveTo(Math.min(next, this.#stop, !isSlow && this.head < first - 1 ? first - 1 : end));
  }

  /** The head as it is drawn. If the visitor prefers reduced motion, it jumps from row to row. */
  get shown() {
    return noMotion.matches ? Math.floor(this.head) : this.head;
  }

  /** Bring the controls up to date. */
  show() {
    const { rows, first, end, present } = this.#recording;
    const at = rows[Math.max(0, Math.floor(this.head))]?.at;
    const now = !this.isLive ? "slow motion" : present.some((member) => member.answers) ? "live" : "waiting";
    say($("#pause"), this.#isRunning ? "Pause" : this.head < this.#stop ? "Resume" : "Replay");
    say($("#moment"), this.#isRunning ? now : at ? clock(at) : "");
    Object.assign($("#scrub"), { min: first, max: Math.max(0, end) });
    $("#scrub").value = Math.round(this.head);
  }
}

function pressButton(event) {
  // These elements use the key themselves, so it must not also control the player.
  const own = `input, textarea, select, dialog${event.key === " " ? ", button" : ""}`;
  if ($("#live").hidden || event.target.closest(own) || event.ctrlKey || event.metaKey || event.altKey) return;
  const button = { " ": "#pause", ArrowLeft: "#back", ArrowRight: "#step" }[event.key];
  if (!button) return;
  event.preventDefault();
  $(button).click();
}

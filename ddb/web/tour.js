// A guided tour. Its text is in index.html. Each step goes on when it has really happened in the cluster.

import { $, say } from "./page.js";

/** Whether a step has happened: how things are `now`, and how they were `then`, when the step began. */
const happened = [
  (now, then) => now.writes > then.writes,
  (now) => now.hasSeen,
  (now, then) => now.looks > then.looks,
  (now, then) => now.leader && now.leader !== then.leader,
  (now, then) => now.there < then.there,
  (now) => now.leader,
  (now, then) => now.writes > then.writes,
  (now) => 2 * now.there <= now.all,
  (now, then) => now.refusals > then.refusals,
  (now) => now.leader && now.there === now.all,
];

const steps = [...document.querySelectorAll("#tour li")];
let [step, then, latest] = [-1, {}, { writes: 0 }];

/** Tell the tour how things are `now`: who leads, how many members are `there` of `all`, and what the visitor did. */
export function notice(now) {
  latest = now;
  if (step === 8 && now.writes > then.writes) {
    go(7); // members come back by themselves
    say($("#tour h2"), "Your write succeeded because a majority was back. Try again, or skip this step.");
  }
  if (step < 0 || !steps[step].lastElementChild.hidden || !happened[step](now, then)) return;
  steps[step].lastElementChild.hidden = false;
  Object.assign($("#next"), { textContent: "Next", className: "main" });
}

function go(to) {
  [step, then] = [to < steps.length ? to : -1, latest];
  $("#tour").hidden = step < 0;
  Object.assign($("#next"), { textContent: "Skip", className: "" });
  steps.forEach((one, at) => {
    one.hidden = at !== step;
    one.lastElementChild.hidden = true;
  });
  say($("#tour h2"), `Step ${step + 1} of ${steps.length}`);
}

$("#guide").addEventListener("click", () => {
  location.hash = "live";
  go(0);
});
$("#next").addEventListener("click", () => go(step + 1));
$("#leave").addEventListener("click", () => go(steps.length));

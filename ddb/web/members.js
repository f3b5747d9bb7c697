// The heads of the columns, and what can be done with a member.

import { ask } from "./connection.js";
import { $, element, say } from "./page.js";
import { count, number, shown } from "./words.js";

let [chosen, latest] = ["", null];
const heads = new Map();

/** Show these members. Their elements stay the same, so that the keyboard does not lose its place. */
export function showMembers(members) {
  const names = members.map((member) => member.name);
  if ([...heads.keys()].join("\n") !== names.join("\n")) {
    heads.clear();
    names.forEach((name) => {
      const lines = [element("b", {}, name), element("span", { class: "role" }), element("span")];
      heads.set(name, element("button", { click: () => choose(name) }, ...lines));
    });
    $("#members").replaceChildren(...[...heads.values()].map((head) => element("li", {}, head)));
  }
  for (const member of members) {
    const head = heads.get(member.name);
    const role = member.answers ? member.role : "silent";
    if (head.className !== role) head.className = role;
    say(head.children[1], shown(role));
    const place = `term ${member.term}, revision ${number(member.applied ?? 0)}`;
    say(head.children[2], member.answers ? place : "does not answer");
  }
}

/** The `state` event has come: tell more about the chosen member. */
export function tellMember(state) {
  const { members, faults } = (latest = state);
  $("#faults").hidden = !faults;
  $("#whole").hidden = faults;
  const member = members.find((one) => one.name === chosen);
  if (!member || !$("#member").open) return;
  const status = member.answers && member.status;
  const about = status ? `version ${status.version}, ${count(status.keys, "key")}` : "does not answer";
  const sentTo = Object.entries(member.links).filter(([, now]) => now.appends);
  const sent = sentTo.map(([to, n]) => `, ${count(n.entries, "write")} to ${to} in ${count(n.appends, "append")}`);
  say($("#member p"), `${member.address}, ${about}${sent.join("")}`);
  $("#member [value=transfer]").disabled = !status || status.role === "leader" || !member.voter;
  ["snapshot", "kill", "freeze", "isolate"].forEach((one) => ($(`#member [value=${one}]`).disabled = !status));
}

function choose(name) {
  chosen = name;
  say($("#member h2"), name);
  say($("#member output"), "");
  $("#member input").value = "";
  $("#member").showModal();
  if (latest) tellMember(latest);
}

const done = {
  transfer: "is now the leader.",
  snapshot: "has updated its snapshot.",
  kill: "is dead for 30 s, unless you restart it.",
  freeze: "is frozen for 30 s. Its connections stay open.",
  isolate: "is cut off from the others for 30 s.",
  restart: "is restarting.",
  remove: "was removed.",
};

function act(action, name) {
  const { address } = latest.members.find((member) => member.name === name);
  if (action === "transfer") return ask({ op: "transfer", to: name });
  if (action === "snapshot") return ask({ op: "snapshot" }, false, undefined, address);
  return ask(action === "remove" ? { op: "member_remove", name } : { op: "fault", name, do: action });
}

$("#member").addEventListener("click", async (event) => {
  const action = event.target.value;
  if (!event.target.matches("button") || action === "close") return;
  event.preventDefault();
  const output = $("#member output");
  if (action === "remove" && $("#member input").value !== chosen) return say(output, `First type its name: ${chosen}.`);
  say(output, "…");
  const name = chosen;
  const reply = await act(action, name);
  if (!reply.ok) return name === chosen && say(output, reply.message);
  if (name === chosen) $("#member").close(); // what comes of it is worth seeing
  return say($("#write output"), `${name} ${done[action]}`);
});

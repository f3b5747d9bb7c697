// The members' headings above the diagram, and the dialog with the actions on one member.

import { ask, servers } from "./connection.js";
import { $, element, say } from "./page.js";
import { count, shown } from "./words.js";

let [chosen, latest] = ["", null];
const heads = new Map();

/** Show a heading for each member. The elements are reused, so that the keyboard focus stays where it is. */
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
    const role = member.answers ? (member.role ?? "follower") : "silent";
    if (head.className !== role) head.className = role;
    say(head.children[1], shown(role));
    const place = `term ${member.term ?? "?"}${member.isolated ? ", cut off" : ""}`;
    say(head.children[2], member.answers ? place : "not responding");
  }
}

/** Update the open dialog of a member from a new `state` event. */
export function tellMember(state) {
  const { members, faults } = (latest = state);
  $("#faults").hidden = !faults;
  $("#whole").hidden = faults;
  const member = members.find((one) => one.name === chosen);
  if (!member || !$("#member").open) return;
  const status = member.answers && member.status;
  const about = status ? `version ${status.version}, ${count(status.keys, "key")}` : "not responding";
  const sentTo = Object.entries(member.links).filter(([, now]) => now.appends);
  const sent = sentTo.map(([to, n]) => `, ${count(n.entries, "revision")} to ${to} in ${count(n.appends, "append")}`);
  say($("#member p"), `${member.address}, ${about}${sent.join("")}`);
  $("#member [value=transfer]").disabled = !status || status.role === "leader" || !member.voter;
  $("#member [value=heal]").disabled = !!status && !member.isolated;
  ["snapshot", "kill", "freeze", "isolate"].forEach((one) => ($(`#member [value=${one}]`).disabled = !status));
  $("#member [value=snapshot]").disabled ||= !servers.includes(member.address); // only the member takes this request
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
  kill: "was killed.",
  freeze: "was frozen. Its connections stay open.",
  isolate: "was cut off from the others.",
  heal: "was brought back.",
  restart: "is restarting.",
  remove: "was removed.",
};

function request(action, name) {
  const address = latest.members.find((member) => member.name === name)?.address;
  if (action === "transfer") return ask({ op: "transfer", to: name });
  if (action === "snapshot") return ask({ op: "snapshot" }, false, undefined, address);
  return ask(action === "remove" ? { op: "member_remove", name } : { op: "fault", name, do: action });
}

/** Perform `action` on the member `name`, and show the result. Returns the reply. */
export async function act(action, name) {
  const reply = await request(action, name);
  say($("#write output"), reply.ok ? `${name} ${done[action]}` : reply.message);
  return reply;
}

$("#member").addEventListener("click", async (event) => {
  const action = event.target.value;
  if (!event.target.matches("button") || action === "close") return;
  event.preventDefault();
  const output = $("#member output");
  if (action === "remove" && $("#member input").value !== chosen) return say(output, `Type ${chosen} to confirm.`);
  say(output, "…");
  const name = chosen;
  const reply = await act(action, name);
  if (name !== chosen) return;
  if (reply.ok) $("#member").close(); // close the dialog, so that the visitor sees the effect in the diagram
  else say(output, reply.message);
});

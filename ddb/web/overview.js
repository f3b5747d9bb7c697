// The table of members at the top of the Health tab, and the advice below it.

import { barred, isProxied } from "./connection.js";
import { $, element, say } from "./page.js";
import { isThere, lagOf, leaderOf, margin, voterWord } from "./states.js";
import { BYTES, count, quantity } from "./words.js";

const UNKNOWN = "–";
const HEADINGS = [...document.querySelectorAll("#overview th")].map((heading) => heading.textContent);

/**
 * Show `members`. Each has the fields of a `state` event and of states.js, its health `samples`, and the `contact` as
 * text. A member that doesn't answer has the `status` and samples that the page saw last, if any.
 */
export function showOverview(members) {
  const leader = leaderOf(members);
  const warningsOf = (member) => (member.answers && member.status.warnings) || [];
  const all = members.flatMap(warningsOf);
  const shared = new Set(all.filter((warning, at) => all.indexOf(warning) < at));
  const body = $("#overview tbody");
  while (body.rows.length > members.length) body.lastChild.remove();
  members.forEach((member, index) => {
    const own = warningsOf(member).filter((warning) => !shared.has(warning));
    const problems = [problemOf(member, leader), ...own].filter(Boolean);
    const row = body.rows[index] ?? body.insertRow();
    row.className = !member.answers ? "down" : problems.length ? "troubled" : "";
    cellsOf(member, leader, problems).forEach((content, at) => {
      const cell = element("td", { "data-label": HEADINGS[at] }, ...[content].flat());
      const old = row.cells[at] ?? row.insertCell();
      if (!cell.isEqualNode(old)) old.replaceWith(cell); // an unchanged cell keeps the focus and a selection
    });
  });
  say($("#shared"), [...shared].join("\n"));

  const isDown = members.some((member) => !member.answers);
  $("#no-majority").hidden = !isDown || margin(members) >= 0 || !members.some(isThere);
  $("#one-down").hidden = !isDown || !leader;
  say($("#no-majority b"), count(-margin(members), `more ${voterWord(members)}`));
}

function problemOf({ answers, isolated, status }, leader) {
  if (!answers) return "Not responding. Restart it, or check its network.";
  if (isolated) return "Cut off from the other members.";
  return (!leader || !status.leader) && "Running, but has no leader.";
}

function cellsOf(member, leader, problems) {
  const { name, address, answers, status, samples, contact } = member;
  const role = answers ? member.role : "unreachable";
  const isLinked = !isProxied && (answers || barred.includes(address)); // the page hasn't tried an IPv6 address
  const free = samples.at(-1)?.disk_free_bytes;
  return [
    name,
    element("span", { class: `role ${role}` }, role),
    isLinked ? element("a", { href: `//${address}/#health` }, address) : address,
    status?.version ?? UNKNOWN,
    leader ? lagText(member, leader) : UNKNOWN,
    free == null ? UNKNOWN : quantity(free, BYTES),
    contact ?? UNKNOWN,
    problems.length ? problems.map((problem) => element("p", {}, problem)) : "none",
  ];
}

function lagText(member, leader) {
  if (member.answers) return count(lagOf(member, leader), "revision");
  // A leader that was elected after the member died knows nothing about its log, and reports 0.
  const has = leader.status.members.find(({ id }) => id === member.id)?.match || member.status?.log.applied;
  return has && has < leader.log.applied ? count(leader.log.applied - has, "revision") : UNKNOWN;
}

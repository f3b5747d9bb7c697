// The status bar: the cluster's condition in a few words, and then what to do about it.

import { barred, servers } from "./connection.js";
import { shortNames } from "./names.js";
import { $, element, unbroken } from "./page.js";
import { isThere, lagOf, leaderOf, margin, voterWord } from "./states.js";
import { clock, count, listed, moment } from "./words.js";

const phone = matchMedia("(max-width: 52rem)"); // as in style.css
const PHONE_CHARACTERS = 80; // facts of this length fit two lines, even if a long name moves to the second one

/**
 * Sum up the health of `members` as [mood, headline, ...facts]. The newest `state` event, if given, adds the members'
 * warnings and the leader's own estimate, which also counts failures such as stalled disks. To save space, `isBrief`
 * leaves out what is least important, and `short` maps names to shorter forms.
 */
function judge(members, state, isBrief = false, short = new Map()) {
  const voters = members.filter((member) => member.voter);
  if (!voters.length) return ["bad", "No cluster yet.", "This node is waiting to join one."];
  const marked = (name, part = name) => (name.startsWith(part) ? part : `…${part}`);
  const names = (...some) => listed(some.map(({ name }) => marked(name, short.get(name))));
  const about = (some, one, several) => some.length && `${names(...some)} ${some.length > 1 ? several : one}`;
  const silent = members.filter((member) => !member.answers);
  const isolated = members.filter((member) => member.answers && member.isolated);
  const cutOff = about(isolated, "is cut off.", "are cut off.");
  if (margin(members) < 0) {
    const there = `${voters.filter(isThere).length} of ${count(voters.length, voterWord(members))}`;
    const remedy = silent.length && `Restart ${names(...silent)}${isBrief ? "" : ", or check the network"}.`;
    return ["bad", `Outage: only ${there} up.`, "Writes have stopped.", remedy, cutOff];
  }
  const absent = [about(silent, "is unreachable. Restart it.", "are unreachable. Restart them."), cutOff];
  const statusOf = ({ name }) => state?.members.find((one) => one.name === name && one.answers)?.status ?? {};
  // The recording lags behind `state`, so its leader may have stepped down.
  const leader = leaderOf(members.filter((member) => (statusOf(member).role ?? "leader") === "leader"));
  if (!leader) return ["warn", "No leader: writes are waiting.", "An election is in progress.", ...absent];

  const marginWithout = (some) => margin(members.map((one) => (some.includes(one) ? { ...one, answers: false } : one)));
  const full = members.filter((member) => statusOf(member).read_only);
  if (full.includes(leader) || marginWithout(full) < 0) {
    return ["bad", "Disk full: writes are rejected.", "Free some space, or delete keys.", ...absent];
  }
  const reports = statusOf(leader).members ?? [];
  const stalled = members.filter(({ name }) => reports.some((one) => one.name === name && one.stalled));
  if (marginWithout([...full, ...stalled]) < 0) {
    return ["bad", "Disk stalled: writes are waiting.", `Check the disk on ${names(...stalled)}.`, ...absent];
  }
  const warnings = new Set(members.flatMap((member) => statusOf(member).warnings ?? [])).size;
  const troubles = [...absent, warnings && `${count(warnings, "warning")}: see Health.`].filter(Boolean);
  const last = members.reduce((a, b) => (lagOf(b, leader) > lagOf(a, leader) ? b : a));
  const behind = lagOf(last, leader) && `${names(last)} is ${count(lagOf(last, leader), "revision")} behind.`;
  const facts = troubles.length
    ? ["Writes still work.", ...troubles, !isBrief && `Leader: ${names(leader)}.`, behind]
    : [`Leader: ${names(leader)}, since ${moment(leader.since, Date.now())}.`, behind || "No replication lag."];
  const survives = Math.min(margin(members), statusOf(leader).survives ?? Infinity);
  if (!survives) return ["warn", "At risk: one more failure stops writes.", ...facts];
  const condition = absent.some(Boolean) ? "Degraded" : warnings ? "Warning" : "Healthy";
  return [troubles.length ? "warn" : "good", `${condition}: can survive ${count(survives, "more failure")}.`, ...facts];
}

/** Show a `headline`, whose words up to the colon are bold. It links to the Health tab, if the user may see that. */
function show(mood, headline, ...facts) {
  if ($("#top").dataset.mood !== mood) $("#top").dataset.mood = mood;
  const [condition, ...rest] = headline.split(/(?<=:)/);
  const href = !$(".limited, .old") && "#health";
  const link = element("a", { href }, element("b", {}, condition), ...rest);
  if (!link.isEqualNode($("#headline").firstChild)) $("#headline").replaceChildren(link);
  const text = facts.filter(Boolean).join(" ");
  if ($("#facts").textContent !== text) $("#facts").replaceChildren(...unbroken(text));
}

/**
 * Show the condition of `members`. For the present, pass the newest `state` event. For an earlier moment, pass null and
 * the time `at`.
 */
export function showHeadline(members, state, at) {
  const when = !state && at && `Playback at ${clock(at)}.`;
  const isLong = ([, , ...facts]) =>
    phone.matches && [when, ...facts].filter(Boolean).join(" ").length > PHONE_CHARACTERS;
  let verdict = judge(members, state);
  if (isLong(verdict)) verdict = judge(members, state, true);
  if (isLong(verdict)) verdict = judge(members, state, true, shortNames(members.map(({ name }) => name)));
  const [mood, headline, ...facts] = verdict;
  show(mood, headline, when, ...facts);
}

/** Show why the page gets no trace: a node has sent the error reply `failure`, or else no node answers. */
export function showTrouble(failure) {
  if (failure?.unchecked) {
    return show("bad", "No leader: can't check your token.", failure.message, "To try another token, sign out.");
  }
  if (failure) return show("neutral", "Only the Keys and Work tabs are available.", "You are not an administrator.");
  if ($("#facts a")) return; // the message is shown already; rebuilding its links would disturb a click
  // Link to the other members' pages. If the node that served this page was removed, they refuse its requests.
  const link = (host) => element("a", { href: `//${host}/${location.hash}` }, host);
  const links = (hosts) => hosts.flatMap((host) => [" or ", link(host)]).slice(1);
  if (barred.length) {
    show("bad", "Offline: can't reach this node.", "The page can't switch to an IPv6 address by itself. Open ");
    return $("#facts").append(...links(barred));
  }
  show("bad", "Offline: can't reach any member.", "Check that the nodes are running.");
  const open = location.protocol === "https:" ? " To accept a node's certificate, open " : " You can also try ";
  if (servers.length > 1) $("#facts").append(open, ...links(servers));
}

// The headline: in five seconds, whether anything is wrong.

import { servers } from "./connection.js";
import { $, element, say } from "./page.js";
import { clock, count } from "./words.js";

/** The voters, those of them that answer, and the leader: the one in the highest term, if several say so. */
function survey(state) {
  const all = state.members.filter((member) => member.voter);
  const leaders = state.members.filter((member) => member.answers && member.status.role === "leader");
  const leader = leaders.sort((a, b) => b.status.term - a.status.term)[0];
  return { all, there: all.filter((member) => member.answers), leader };
}

/** Put a `state` event into a few words. Without one, no member answers this page, or a user may not see this. */
function judge(state, refusal) {
  if (refusal) return { mood: "warn", headline: "You can only see keys on this page.", facts: refusal };
  if (!state) return { mood: "bad", headline: "No member answers this page.", facts: "Still trying." };
  const { all: voters, there, leader } = survey(state);
  if (!voters.length) return { mood: "bad", headline: "No cluster yet.", facts: "This node is waiting to join one." };
  const silent = state.members.filter((member) => !member.answers).map((member) => member.name);
  const them = new Intl.ListFormat("en-GB").format(silent);
  if (2 * there.length <= voters.length) {
    const headline = `No majority: ${there.length} of ${voters.length} ${there.length === 1 ? "answers" : "answer"}.`;
    return { mood: "bad", headline, facts: `Writes have stopped. Restart ${them}.` };
  }
  if (!leader) return { mood: "warn", headline: "No leader.", facts: "The members are electing one." };
  const { survives, leader_age: age, log } = leader.status;
  const applied = (member) => (member.answers ? member.status.log.applied : Infinity);
  const last = state.members.reduce((a, b) => (applied(b) < applied(a) ? b : a));
  const lag = log.applied - applied(last);
  const facts = [
    `Leader since ${clock(state.at - 1000 * age)}`,
    silent.length ? `${them} ${silent.length === 1 ? "does" : "do"} not answer` : "all members answer",
    lag > 0 ? `${last.name} is ${count(lag, "revision")} behind` : "none is behind",
  ].join(", ");
  const more = survives && count(survives, "more failure");
  const safety = survives ? `The cluster survives ${more}` : "One more failure stops all writes";
  return { mood: survives ? "good" : "warn", headline: `${leader.name} leads. ${safety}.`, facts: `${facts}.` };
}

/** Show it, and return who is there. */
export function showHeadline(state, refusal) {
  const isLost = !state && !refusal;
  if (isLost && $("#facts a")) return state; // the links must stay, or nobody could click them
  const { mood, headline, facts } = judge(state, refusal);
  $("#top").dataset.mood = mood;
  say($("#headline"), headline);
  say($("#facts"), facts);
  if (isLost && servers.length > 1) {
    // If the node that gave this page was removed, the others don't answer the page, but they have their own.
    const open = location.protocol === "https:" ? " If your browser does not trust them yet, open " : " Or open ";
    $("#facts").append(open, ...servers.map((host) => element("a", { href: `//${host}` }, host, " ")));
  }
  const warnings = state?.members.flatMap((member) => (member.answers && member.status.warnings) || []) ?? [];
  say($("#warnings"), [...new Set(warnings)].join("\n"));
  return state && survey(state);
}

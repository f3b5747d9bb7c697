// The headline, which shows at a glance whether anything is wrong with the cluster.

import { servers } from "./connection.js";
import { $, element, say } from "./page.js";
import { isThere, leaderOf, margin } from "./states.js";
import { clock, count, moment } from "./words.js";

const listed = (members) => new Intl.ListFormat("en-GB").format(members.map((member) => member.name));

/** "n1 is …" or "n1 and n2 are …", or nothing if there are no such members. */
const about = (members, one, several) => members.length && `${listed(members)} ${members.length > 1 ? several : one}`;

/**
 * Sum up the health of `members` as { mood, headline, facts }. The newest `state` event, if given, has the leader's own
 * estimate, which also counts failures such as stalled disks.
 */
function judge(members, state) {
  const voters = members.filter((member) => member.voter);
  if (!voters.length) return { mood: "bad", headline: "No cluster yet.", facts: "This node is waiting to join one." };
  const silent = members.filter((member) => !member.answers);
  const isolated = members.filter((member) => member.answers && member.isolated);
  if (margin(members) < 0) {
    const there = voters.filter(isThere).length;
    const condition = isolated.length ? "reachable" : "responding";
    const facts = `Writes have stopped. Restart ${listed(members.filter((member) => !isThere(member)))}.`;
    return { mood: "bad", headline: `No majority: ${there} of ${voters.length} ${condition}.`, facts };
  }
  const leader = leaderOf(members);
  const cutOff = isolated.find((member) => member.role === "leader");
  if (!leader && cutOff) {
    return { mood: "warn", headline: `Leader ${cutOff.name} is cut off.`, facts: "It can't commit writes." };
  }
  if (!leader) return { mood: "warn", headline: "No leader.", facts: "An election is in progress." };
  const lagOf = ({ answers, log, lag }) => (answers && log ? (lag ?? leader.log?.applied - log.applied) : 0);
  const last = members.reduce((a, b) => (lagOf(b) > lagOf(a) ? b : a));
  const lag = lagOf(last);
  const absent = [about(silent, "is unreachable", "are unreachable"), about(isolated, "is cut off", "are cut off")];
  const health = absent.some(Boolean) ? absent : ["all members responding", lag > 0 ? "" : "no replication lag"];
  const behind = lag > 0 && `${last.name} is ${count(lag, "revision")} behind`;
  const facts = [`Leader since ${moment(leader.since, Date.now())}`, ...health, behind].filter(Boolean).join(", ");
  const reported = state?.members.find((member) => member.name === leader.name)?.status?.survives;
  const survives = Math.min(margin(members), reported ?? Infinity);
  const more = survives && count(survives, "more failure");
  const safety = survives ? `The cluster can survive ${more}` : "One more failure will stop writes";
  return { mood: survives ? "good" : "warn", headline: `Leader: ${leader.name}. ${safety}.`, facts: `${facts}.` };
}

function show({ mood, headline, facts }) {
  if ($("#top").dataset.mood !== mood) $("#top").dataset.mood = mood;
  say($("#headline"), headline);
  say($("#facts"), facts);
}

/**
 * Show the headline for `members`. For the present, pass the newest `state` event. For an earlier moment, pass null and
 * the time `at`.
 */
export function showHeadline(members, state, at) {
  const { facts, ...rest } = judge(members, state);
  show({ ...rest, facts: state || !at ? facts : `As of ${clock(at)}. ${facts}` });
}

/** Show the warnings of the members in a `state` event. */
export function showWarnings({ members }) {
  const warnings = members.flatMap((member) => (member.answers && member.status.warnings) || []);
  say($("#warnings"), [...new Set(warnings)].join("\n"));
}

/** Show why the page gets no trace: a node has refused it with the message `refusal`, or else no node answers. */
export function showTrouble(refusal) {
  say($("#warnings"), "");
  if (refusal) return show({ mood: "warn", headline: "Only the Keys and Work tabs are available.", facts: refusal });
  if ($("#facts a")) return; // the message is shown already; rebuilding its links would disturb a click
  show({ mood: "bad", headline: "The dashboard can't reach any member.", facts: "Retrying." });
  if (servers.length > 1) {
    // Link to the other members' pages. If the node that served this page was removed, they refuse its requests.
    const open = location.protocol === "https:" ? " To accept a node's certificate, open " : " You can also try ";
    $("#facts").append(open, ...servers.map((host) => element("a", { href: `//${host}` }, host, " ")));
  }
}

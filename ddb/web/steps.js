// The steps of the tour, in the order of their texts in index.html.
//
// `offer(members)` returns the name of one of the tour's actions, and the members to do it with. After a skipped step
// or a surprise, the cluster may not be ready for it. Then `prepare(members)` returns an action that must come first.
//
// A step is done when its scene has been shown. The scene ends in the first row for which `ends` holds, and begins in
// the last row before that for which `begins` holds. Both get a moment: the `row`, its `events`, the `members` in it,
// the members `before` it, and `mine`, the visitor's write. A step without `begins` continues the scene before it.

import { isThere, leaderOf, margin } from "./states.js";

const there = (members) => members.filter(isThere);
const dead = (members) => members.filter((member) => !member.answers);
const cutOff = (members) => members.find((member) => member.answers && member.isolated);
const followers = (members) => there(members).filter((member) => member.voter && member !== leaderOf(members));
const has = ({ log }, index) => log?.persisted >= index && log.applied >= index;
const hasUncommitted = (member) => member?.log?.persisted > member?.log?.commit;

/** Whether all reachable members are in the leader's term, and have saved and applied its whole log. */
function agree(members) {
  const leader = leaderOf(members);
  return !!leader && there(members).every((member) => member.term === leader.term && has(member, leader.log?.last));
}

/** Whether the leader has appended an entry of its own term, which a new leader does first (its no-op). */
const hasBegun = (leader) => !!leader && leader.log?.entries.at(-1)?.[1] === leader.term;

const myWrite = ({ row, mine }) => row === mine.first;
const allApplied = ({ members, mine }) => there(members).every((member) => has(member, mine.rev));
const oneLeaves = ({ members, before }) => dead(members).length > dead(before).length;
const oneReturns = ({ members, before }) => dead(members).length < dead(before).length;

const write = () => ["write"];
const play = () => ["play"];
const killLeader = (members) => ["kill", leaderOf(members)];
const killMajority = (members) => ["kill", ...followers(members).slice(0, margin(members) + 1)];
const partition = (members) => ["partition", leaderOf(members)];
const reconnect = (members) => ["heal", cutOff(members)];
const healAll = (members) => ["heal", ...members.filter((member) => !isThere(member))];

// Preparations for a step. Each returns the action that establishes what its name asks for, or false if that holds
// already.
const needMajority = (members) => margin(members) < 0 && healAll(members);
const needSpare = (members) => margin(members) < 1 && healAll(members);
const needMinority = (members) => margin(members) >= 0 && killMajority(members);
const needDead = (members) => !dead(members).length && (needSpare(members) || killLeader(members));
const needPartition = (members) => !cutOff(members) && (needSpare(members) || partition(members));

export const steps = [
  {
    prepare: needMajority,
    offer: write,
    begins: myWrite,
    ends: ({ members, mine }) => leaderOf(members)?.log?.commit >= mine.rev,
  },
  { prepare: needMajority, offer: play, ends: allApplied },
  { offer: () => ["back"] }, // this step has no scene, and is done once the visitor has moved to another row
  {
    prepare: needMajority,
    offer: (members) => ["transfer", followers(members)[0]],
    begins: ({ events }) => events.some((event) => event.event === "sent" && event.message === "timeout_now"),
    ends: ({ members }, { before }) => leaderOf(members)?.term > leaderOf(before)?.term && hasBegun(leaderOf(members)),
  },
  {
    prepare: needSpare,
    offer: killLeader,
    begins: ({ members, before }) => dead(members).some((member) => member.name === leaderOf(before)?.name),
    ends: ({ members }, { before }) => there(members).every((member) => member.leader !== leaderOf(before).name),
  },
  { prepare: needMajority, offer: play, ends: ({ members }) => leaderOf(members) },
  {
    prepare: (members) => needDead(members) || needMajority(members),
    offer: write,
    begins: (moment) => myWrite(moment) && dead(moment.members).length,
    ends: allApplied,
  },
  {
    prepare: needMajority,
    offer: killMajority,
    begins: oneLeaves,
    ends: ({ members }) => margin(members) < 0 && !leaderOf(members),
  },
  {
    prepare: needMinority,
    offer: () => ["refusal"],
    begins: ({ events }) => events.some((event) => event.error === "no_leader"),
    ends: () => true,
  },
  {
    prepare: needMinority,
    offer: (members) => ["heal", ...newest(members)],
    begins: (moment) => oneReturns(moment) && margin(moment.before) < 0,
    ends: ({ members }) => leaderOf(members),
  },
  {
    prepare: needDead,
    offer: (members) => ["heal", ...dead(members)],
    begins: (moment) => oneReturns(moment) && !dead(moment.members).length,
    ends: ({ members }) => agree(members),
  },
  {
    prepare: (members) => (cutOff(members) ? reconnect : needSpare)(members),
    offer: partition,
    begins: ({ members, before }) => cutOff(members) && !cutOff(before),
    ends: ({ members }) => hasUncommitted(cutOff(members)),
  },
  {
    prepare: (members) => needPartition(members) || needMajority(members),
    offer: play,
    ends: ({ members }) => hasBegun(leaderOf(members)) && cutOff(members)?.role === "follower",
  },
  {
    prepare: (members) => needPartition(members) || needMajority(members),
    offer: write,
    begins: (moment) => myWrite(moment) && cutOff(moment.members),
    ends: allApplied,
  },
  {
    prepare: needPartition,
    offer: reconnect,
    begins: ({ members, before }) => !cutOff(members) && hasUncommitted(cutOff(before)),
    ends: ({ members }) => agree(members),
  },
];

/** The dead voters to restart for a majority, longest logs first. The others stay dead, for a later step. */
function newest(members) {
  const voters = dead(members).filter((member) => member.voter);
  return voters.sort((a, b) => (b.log?.last ?? 0) - (a.log?.last ?? 0)).slice(0, -margin(members));
}

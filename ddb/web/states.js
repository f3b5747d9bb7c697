// The state of each member in each row of a recording. The headline, the columns and the logs all read it here, so
// they describe the same moment as the diagram.
//
// A state is { name, voter, answers, isolated, role, term, leader, since, log, lag }. `since` is when its leader
// changed. Only the members of a busy cluster have a `lag` (recording.js).

const VERSIONS_MAX = 40000; // of one member

export class States {
  #versions; // by name: { row, state }, in the order of their rows

  constructor(versions = []) {
    this.#versions = new Map(versions);
  }

  /** The last known state of this member. */
  latest(name) {
    return this.#versions.get(name)?.at(-1).state;
  }

  /** Record that these `fields` of a member apply from `row` on. Returns whether its state has changed. */
  change(name, row, fields) {
    const before = this.latest(name) ?? { name, voter: true, answers: true };
    const state = { ...before, ...fields };
    if (fields.log) state.log = withReplaced(fields.log, before.log);
    if (before.since && before.term === state.term && before.leader === state.leader) state.since = before.since;
    if (JSON.stringify(state) === JSON.stringify(this.latest(name))) return false;
    const versions = this.#versions.get(name) ?? this.#versions.set(name, []).get(name);
    versions.push({ row: Math.max(row, versions.at(-1)?.row ?? row), state });
    if (versions.length > VERSIONS_MAX) versions.shift();
    return true;
  }

  /** The states of all members in this row, sorted by name. */
  at(row) {
    const states = [...this.#versions.values()].map((versions) => {
      let [low, high] = [0, versions.length];
      while (low < high) {
        const middle = (low + high) >> 1;
        if (versions[middle].row <= row) low = middle + 1;
        else high = middle;
      }
      return versions[low - 1]?.state;
    });
    return states.filter((state) => state && !state.isGone).sort((a, b) => (a.name < b.name ? -1 : 1));
  }

  toJSON() {
    return [...this.#versions];
  }
}

/** Convert one member of a `state` event to a state. `at` is the time of that event. */
export function stateOf({ name, voter, answers, isolated = false, status, log }, at) {
  if (!answers || !status) return { name, voter, answers, isGone: false };
  const { role, term, leader, leader_age: age } = status;
  const since = at - 1000 * age;
  return { name, voter, answers, isGone: false, isolated, role, term, leader: leader?.name ?? null, since, log };
}

/** A copy of `log` in which each entry that has replaced one in `before` gets a fourth element: the old term. */
function withReplaced(log, before) {
  const entries = log.entries.map(([index, term, kind]) => {
    const old = before?.entries.find((entry) => entry[0] === index);
    const was = old && (old[1] === term ? old[3] : old[1]);
    return was ? [index, term, kind, was] : [index, term, kind];
  });
  return { ...log, entries };
}

/** Whether the member takes part in the cluster: it answers, and is not isolated. */
export const isThere = (member) => member.answers && !member.isolated;

/** The leader among the members that take part. If several claim to lead, the one with the highest term. */
export const leaderOf = (members) =>
  members.filter((member) => isThere(member) && member.role === "leader").sort((a, b) => b.term - a.term)[0];

/** How many revisions a member that answers is behind the `leader`. */
export const lagOf = ({ answers, log, lag }, leader) =>
  (answers && log && Math.max(0, lag ?? leader.log?.applied - log.applied)) || 0;

/** The word for a member that votes. Usually they all do. */
export const voterWord = (members) => (members.every((member) => member.voter) ? "member" : "voter");

/** How many more voters may fail before the majority is lost. Negative if it is lost already. */
export function margin(members) {
  const voters = members.filter((member) => member.voter);
  return voters.filter(isThere).length - Math.floor(voters.length / 2) - 1;
}

"""The invariant that a cluster heals without an operator, and the two situations in which it may need one.

The facts come from the nodes' files and logs, not from their rules, so that older releases can be judged too.
"""

from __future__ import annotations

from ddb.protocol.host_port import format_address
from ddb.tools.sim.invariants import Violation

HEALS = "if every member runs and no copy does, the cluster serves again without an operator"
HEAL_S = 45.0  # enough for old connections to time out, and for automatic addresses to change


def expect_healing(site):
    """Wait until every running member serves. Returns "", or else why it may need an operator."""
    if site.lan.wait(lambda: not _idle(site), HEAL_S):
        return ""
    running = _running(site)
    if not running or not _voters(running) <= running.keys():
        return "a voter is dead"
    if not _are_linked(site, running):
        return "the members don't know where the others are"
    if idle := _idle(site):
        raise Violation(HEALS, idle.name, idle.program.describe())
    return ""


def _running(site):
    """By id, the processes that run on a member's data, and have not found it outdated."""
    ours = [one for one in site.members if one.cluster == site.cluster and one.raft.config.members]
    return {one.raft.id: one for one in ours if not one.program.identity.data.identity.missing}


def _idle(site):
    """A member that doesn't serve, if there is one. It is asked on its Unix socket, because a new address may need a
    certificate from the registry."""
    running = _running(site).values()
    if site.leader is None:
        return next(iter(running), site.members[0])
    members = [one for one in running if site.leader.raft.config.member(one.raft.id)]
    return next((one for one in members if not site.serves(one, is_local=True)), None)


def _voters(running):
    """The voters of the latest configuration. Until that is committed, those that it drops still count."""
    rafts = [one.raft for one in running.values()]
    latest = max(rafts, key=lambda raft: (raft.log.last_term, raft.log.last_index)).config
    holders = [raft for raft in rafts if raft.config == latest and raft.id in latest.voters]
    if 2 * len(holders) > len(latest.voters):
        return set(latest.voters)
    return {voter for raft in rafts for voter in raft.config.voters}


def _are_linked(site, running):
    """Whether the addresses that the members know lead from each of them to all others. A member that is dialled
    learns the caller's address, so one side's knowledge is enough."""
    if all(one.program.cluster.contacts.is_registered() for one in running.values()):
        return True

    def knows(one, other):
        id = other.raft.id
        member = one.raft.config.member(id)
        _, seen_at = one.program.identity.data.identity.seen.get(id, (None, None))
        return member is not None and format_address(*other.address) in (member.address, seen_at)

    members = list(running.values())
    linked = members[:1]
    for one in linked:  # the list grows
        linked += [other for other in members if other not in linked and (knows(one, other) or knows(other, one))]
    return len(linked) == len(running)

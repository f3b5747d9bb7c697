"""Membership: which nodes belong to the cluster, and which of them vote.

The leader calls `next_change` again and again. It compares the configuration with what the leader knows of the nodes,
and returns one step towards the best configuration. It keeps no state, so a new leader can continue a half-done change.

An even number of voters survives no more failures than the odd number below it: four need a majority of three, so they
survive one failure, just as three do. So voters come and go in pairs: 1, 3, 5. A node that would make the number even
stays a learner. It is a *spare*: it has all data, and takes the place of a voter that dies. A single voter is an
exception: after a while a second one votes, too, so each write is on two disks.

Invariants:
- The log decides who is a member (Raft dissertation, "diss.", §4). The registry has no say in it.
- One voter comes or goes at a time (diss. §4.1), and only if a majority of the new configuration is alive.
- This module never takes three voters down to two, not even for one step. So each write is on two disks. Only a person
  who removes a member can change that.
- A member that was forgotten because it was silent may return, as a learner. One that a person removed may not.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from ddb.protocol.messages import Configuration, Contact, Member

VOTERS_MIN: Final = 3  # a cluster that has reached this many voters is never reduced below it automatically


@dataclass(frozen=True, slots=True)
class MemberHealth:
    """The leader's view of another member's health."""

    silent_s: float  # the time since its last answer, or since the election if it has not answered this leader yet
    caught_up: bool  # it has nearly all of the log on its disk, and is still saving new entries
    connected: bool = True  # there is a connection to it, and it has answered this leader
    present_s: float = 0.0  # for how long it has been connected
    leaving: bool = False  # it has said that it is about to stop
    stalled: bool = False  # it says that its disk does not finish a save
    has_applied: bool = True  # it has applied the log since it connected, so it can answer clients


@dataclass(frozen=True, slots=True)
class Timeouts:
    """How long the leader waits before it acts. All but the last are the seconds for which a member has been silent."""

    unsure_after_s: float = 0.5  # the member may have failed, so no change of the voters relies on it
    dead_after_s: float = 2.0  # the member is shown as dead
    replace_after_s: float = 30.0  # a voter loses its vote, if enough other voters remain
    drop_learner_after_s: float = 30.0  # a learner is dropped from the configuration, but may join again
    second_after_s: float = 10.0  # a learner must be connected this long before it becomes the second voter


def next_change(
    config: Configuration,
    leader: str,
    present: Mapping[str, Contact],
    health_by_id: Mapping[str, MemberHealth],
    timeouts: Timeouts,
) -> Configuration | None:
    """The configuration to propose next, or None if everything is as it should be.

    `present` are the nodes that have introduced themselves and can be reached, by id. `health_by_id` has all members
    but the `leader`.
    """
    return (
        _correct_address(config, present)
        or _add_learner(config, present)
        or _forget_learner(config, health_by_id, timeouts)
        or _change_voters(config, leader, health_by_id, timeouts)
    )


def failures_survived(
    config: Configuration, leader: str, health_by_id: Mapping[str, MemberHealth], timeouts: Timeouts
) -> int:
    """How many more voters of `config` may fail. Negative if there is no live majority, which could commit `config`.

    The count is cautious: a voter counts as failed even if it has only just fallen silent, or merely lags. A
    configuration is in force as soon as it is appended (diss. §4.1). If it has no working majority, the cluster can't
    commit anything, not even the change that would undo it.
    """
    able = {id for id, health in health_by_id.items() if health.caught_up and _is_alive(health, timeouts)}
    return sum(voter == leader or voter in able for voter in config.voters) - len(config.voters) // 2 - 1


def is_spare(member: Member, health: MemberHealth | None, timeouts: Timeouts) -> bool:
    """Whether `member` is a learner that is ready to become a voter.

    It must have caught up first (diss. §4.2.1). If D joined A, B and C with an empty log and C then failed, every
    commit would need D, and would have to wait until D had copied the whole log.
    """
    if member.voter or health is None or health.leaving:
        return False
    return health.caught_up and _is_alive(health, timeouts)


def _is_alive(health: MemberHealth | None, timeouts: Timeouts) -> bool:
    return health is not None and health.connected and health.silent_s < timeouts.unsure_after_s


def _correct_address(config: Configuration, present: Mapping[str, Contact]) -> Configuration | None:
    """Record the new address or name of a member that has changed it."""
    for member in config.members:
        contact = present.get(member.id)
        if contact is not None and (contact.address != member.address or contact.name != member.name):
            return config.with_member(replace(member, address=contact.address, name=contact.name))
    return None


def _add_learner(config: Configuration, present: Mapping[str, Contact]) -> Configuration | None:
    """Admit a new node. It begins as a learner, so that no majority depends on it while it copies the log."""
    for id, contact in sorted(present.items()):
        if config.member(id) is None and id not in config.removed:
            return config.with_member(Member(id, contact.name, contact.address, voter=False))
    return None


def _forget_learner(
    config: Configuration, health_by_id: Mapping[str, MemberHealth], timeouts: Timeouts
) -> Configuration | None:
    """Drop a learner that has been silent for too long."""
    for member in config.members:
        # A learner with a stalled disk is still running. It stays a member, so that `status` keeps reporting it.
        if member.voter or health_by_id[member.id].stalled:
            continue
        if health_by_id[member.id].silent_s >= timeouts.drop_learner_after_s:
            return _forget(config, member)
    return None


def _change_voters(
    config: Configuration, leader: str, health_by_id: Mapping[str, MemberHealth], timeouts: Timeouts
) -> Configuration | None:
    """The configuration with one voter more or less, or None if no such change is due. It demotes or drops a voter that
    has failed, or promotes a *spare*, which is a learner that has caught up."""

    def is_alive(member: Member) -> bool:
        return _is_alive(health_by_id[member.id], timeouts)

    def survives(step: Configuration) -> int:
        return failures_survived(step, leader, health_by_id, timeouts)

    others = sorted((m for m in config.members if m.id != leader), key=lambda m: (m.name, m.id))
    voters = [m for m in others if m.voter]
    live_addresses = {m.address for m in config.members if m.id == leader or is_alive(m)}
    voters_min = VOTERS_MIN if len(config.voters) >= VOTERS_MIN else 1

    def is_lost(voter: Member) -> bool:
        """Whether `voter` should lose its vote: it is stopping, can't save, was replaced, or is silent for too long."""
        health = health_by_id[voter.id]
        # One of only two voters keeps its vote when its disk stalls, or the leader would commit on a single disk.
        stalled = health.stalled and len(config.voters) > 2
        # If another member answers at the voter's address, the node has come back with an empty disk and a new id.
        replaced = voter.address in live_addresses and not is_alive(voter)
        return health.leaving or stalled or replaced or health.silent_s >= timeouts.replace_after_s

    spares = [m for m in others if is_spare(m, health_by_id[m.id], timeouts)]
    wanted = [_demote(config, m, health_by_id[m.id]) for m in voters if is_lost(m)]
    wanted += [config.with_member(replace(m, voter=True)) for m in spares]
    # Never go below three voters. To replace C among A, B and C, first promote the spare D, and only then drop C.
    steps = [step for step in wanted if len(step.voters) >= voters_min]

    is_even = len(config.voters) % 2 == 0
    if steps and (is_even or len(wanted) >= 2):
        # One step makes an even number of voters odd. An odd number changes only if a second step can follow.
        change = max(steps, key=survives)
    elif len(config.voters) == 1 and spares and health_by_id[spares[0].id].present_s >= timeouts.second_after_s:
        change = steps[0]  # a second copy of the data is worth more than the odd number
    elif (
        is_even and len(config.voters) > 2 and not any(_will_catch_up(m, health_by_id[m.id], timeouts) for m in others)
    ):
        # The number is even, and no learner is left to make it odd, for example because the second of two spares died
        # before its promotion. So demote one voter to a learner, preferably a silent one.
        last = max(voters, key=lambda m: (not is_alive(m), m.name, m.id))
        change = config.with_member(replace(last, voter=False))
    else:
        return None
    # A configuration without a live majority could commit nothing, not even its own undoing.
    return change if survives(change) >= 0 else None


def _will_catch_up(member: Member, health: MemberHealth, timeouts: Timeouts) -> bool:
    """Whether `member` is a learner that may soon be able to vote: it is not leaving, stalled or dead."""
    is_lost = health.leaving or health.stalled or health.silent_s >= timeouts.dead_after_s
    return not member.voter and not is_lost


def _demote(config: Configuration, voter: Member, health: MemberHealth) -> Configuration:
    """`config` with `voter` no longer voting. It becomes a learner if it is leaving or its disk has stalled, and is
    dropped otherwise."""
    is_running = health.leaving or health.stalled
    return config.with_member(replace(voter, voter=False)) if is_running else _forget(config, voter)


def _forget(config: Configuration, member: Member) -> Configuration:
    """`config` without `member`. Unlike `Configuration.without`, this lets the member join again later."""
    return replace(config, members=tuple(m for m in config.members if m != member))

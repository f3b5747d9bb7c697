"""Membership: which nodes belong to the cluster, and which of them vote.

The leader calls `next_change` again and again. It compares the configuration with what the leader knows of the nodes,
and names one step towards the best configuration. It remembers nothing, so a new leader simply goes on.

An even number of voters survives no more failures than the odd number below it. So voters come and go in pairs: 1, 3,
5. A node that would make the number even stays a learner. It is a *spare*: it has all data, and takes the place of a
voter that dies. A single voter is an exception: after a while a second one votes, too, so each write is on two disks.

Invariants:
- The log decides who is a member (Raft dissertation §4). The registry has no say in it.
- One voter comes or goes at a time (§4.1), and never into a configuration without a live majority.
- Three voters never become fewer here, not even for one step. So each write is on two disks. Only a person who removes
  a member can change that.
- A member that was forgotten because it was silent may return, as a learner. One that a person removed may not.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from ddb.protocol.messages import Configuration, Contact, Member

VOTERS_MIN: Final = 3  # once there are so many


@dataclass(frozen=True, slots=True)
class MemberHealth:
    """What the leader knows of another member."""

    silent_s: float  # since its last answer, or since the election if it has not answered this leader yet
    caught_up: bool  # its disk has nearly all of the log, and takes more
    connected: bool = True  # and has answered this leader
    present_s: float = 0.0  # for how long it has been connected
    leaving: bool = False  # it has said that it is about to stop
    stalled: bool = False  # it says that its disk does not finish a save


@dataclass(frozen=True, slots=True)
class Timeouts:
    """How many seconds of silence have which consequence."""

    unsure_after_s: float = 0.5  # it may be dying, so nobody counts on it
    dead_after_s: float = 2.0  # it is shown as dead
    replace_after_s: float = 30.0  # a voter loses its vote
    drop_learner_after_s: float = 30.0  # a learner is forgotten
    second_after_s: float = 10.0  # a second node must have been there this long before it votes beside a single voter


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

    A voter that has only just fallen silent counts as failed, and so does one that could not save a change at once:
    nobody could take the change back.
    """
    able = {id for id, health in health_by_id.items() if health.caught_up and _is_alive(health, timeouts)}
    return sum(voter == leader or voter in able for voter in config.voters) - len(config.voters) // 2 - 1


def is_spare(member: Member, health: MemberHealth | None, timeouts: Timeouts) -> bool:
    """Whether `member` is a learner that could vote at once."""
    if member.voter or health is None or health.leaving:
        return False
    return health.caught_up and _is_alive(health, timeouts)


def _is_alive(health: MemberHealth | None, timeouts: Timeouts) -> bool:
    return health is not None and health.connected and health.silent_s < timeouts.unsure_after_s


def _correct_address(config: Configuration, present: Mapping[str, Contact]) -> Configuration | None:
    for member in config.members:
        contact = present.get(member.id)
        if contact is not None and (contact.address != member.address or contact.name != member.name):
            return config.with_member(replace(member, address=contact.address, name=contact.name))
    return None


def _add_learner(config: Configuration, present: Mapping[str, Contact]) -> Configuration | None:
    for id, contact in sorted(present.items()):
        if config.member(id) is None and id not in config.removed:
            return config.with_member(Member(id, contact.name, contact.address, voter=False))
    return None


def _forget_learner(
    config: Configuration, health_by_id: Mapping[str, MemberHealth], timeouts: Timeouts
) -> Configuration | None:
    for member in config.members:
        if member.voter or health_by_id[member.id].stalled:  # that one is there, and `status` should go on naming it
            continue
        if health_by_id[member.id].silent_s >= timeouts.drop_learner_after_s:
            return _forget(config, member)
    return None


def _change_voters(
    config: Configuration, leader: str, health_by_id: Mapping[str, MemberHealth], timeouts: Timeouts
) -> Configuration | None:
    """Take the vote of a voter that is lost, or let a spare vote."""

    def is_alive(member: Member) -> bool:
        return _is_alive(health_by_id[member.id], timeouts)

    def survives(step: Configuration) -> int:
        return failures_survived(step, leader, health_by_id, timeouts)

    others = sorted((m for m in config.members if m.id != leader), key=lambda m: (m.name, m.id))
    voters = [m for m in others if m.voter]
    alive = {m.address for m in config.members if m.id == leader or is_alive(m)}
    voters_min = VOTERS_MIN if len(config.voters) >= VOTERS_MIN else 1

    def is_lost(voter: Member) -> bool:
        """Whether `voter` leaves, can't save, has been silent for too long, or has come back with an empty disk under a
        new id."""
        health = health_by_id[voter.id]
        stalled = health.stalled and len(config.voters) > 2  # else the leader would go on with a single disk
        replaced = voter.address in alive and not is_alive(voter)
        return health.leaving or stalled or replaced or health.silent_s >= timeouts.replace_after_s

    spares = [m for m in others if is_spare(m, health_by_id[m.id], timeouts)]
    wanted = [_take_vote(config, m, health_by_id[m.id]) for m in voters if is_lost(m)]
    wanted += [config.with_member(replace(m, voter=True)) for m in spares]
    # Beside three voters, a spare votes first. Only then does the voter go whose place it takes.
    steps = [step for step in wanted if len(step.voters) >= voters_min]

    is_even = len(config.voters) % 2 == 0
    if steps and (is_even or len(wanted) >= 2):
        change = max(steps, key=survives)
    elif len(config.voters) == 1 and spares and health_by_id[spares[0].id].present_s >= timeouts.second_after_s:
        change = steps[0]  # a second copy of the data is worth more than the odd number
    elif (
        is_even and len(config.voters) > 2 and not any(_will_catch_up(m, health_by_id[m.id], timeouts) for m in others)
    ):
        # The voter that would make the number odd again has died before it could vote. Instead, one voter becomes a
        # spare.
        last = max(voters, key=lambda m: (not is_alive(m), m.name, m.id))
        change = config.with_member(replace(last, voter=False))
    else:
        return None
    return change if survives(change) >= 0 else None


def _will_catch_up(member: Member, health: MemberHealth, timeouts: Timeouts) -> bool:
    """Whether `member` is a learner that will soon be able to vote."""
    is_lost = health.leaving or health.stalled or health.silent_s >= timeouts.dead_after_s
    return not member.voter and not is_lost


def _take_vote(config: Configuration, voter: Member, health: MemberHealth) -> Configuration:
    """`config` without the vote of `voter`. One that is still there stays a learner."""
    is_there = health.leaving or health.stalled
    return config.with_member(replace(voter, voter=False)) if is_there else _forget(config, voter)


def _forget(config: Configuration, member: Member) -> Configuration:
    """`config` without `member`, which may return."""
    return replace(config, members=tuple(m for m in config.members if m != member))

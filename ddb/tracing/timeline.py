"""Turns the members' events (events.py) into one timeline, for the dashboard and `ddb doctor`.

A term has one leader, so the cluster lacks a leader only in the *gap* between two terms. Each gap is one entry, however
many members saw it. So is each *absence* of a member, unless it is part of a gap.

Invariants:
- A gap counts as an outage only if the next leader or a majority confirms it. A member that was merely cut off sees a
  gap too, but the others were working.
- The length of an outage is stated as exact only if the old leader is known to have stopped leading at its start.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import Any, Final

from ddb.tracing.events import EVENTS_MAX, Event
from ddb.util.durations import duration
from ddb.util.plural import listed

OUTAGE_S: Final = 3.0  # a shorter gap is just an election
TOGETHER_S: Final = 3.0  # events within this time of each other belong together
SAME_MOMENT_S: Final = 0.5

_PAUSED: Final = "was frozen or overloaded"
# Why a term ended, by the `detail` of a "lost" event. The leader's own account comes first, if there is one.
_LEADERS_CAUSES: Final = {
    "shutdown": "{leader} handed over the leadership because it was shutting down.",
    "disk": "{leader} handed over the leadership because its disk was full or had stalled.",
    "damage": "{leader} stepped down because its data was damaged.",
    "paused": f"The leader, {{leader}}, {_PAUSED}.",
    "majority": "The leader, {leader}, lost contact with a majority of the voters and stepped down.",
}
_CAUSES: Final = {
    "handover": "{leader} handed over the leadership.",
    "connection": "{names} lost the connection to the leader, {leader}.",
    "silence": "{names} stopped hearing from the leader, {leader}.",
}


@dataclass
class Entry:
    """One row of the timeline."""

    at: float
    until: float  # `inf` if it has not ended
    kind: str
    text: str
    details: list[str] = field(default_factory=list)
    is_start_known: bool = True
    is_leaderless: bool = False  # the cluster, or the member that the text names, had no leader throughout

    def encoded(self, offset_ms: float) -> dict[str, Any]:
        until = None if self.until == inf else round(1000 * self.until + offset_ms)
        at = round(1000 * self.at + offset_ms)
        words = {"text": self.text, "details": self.details}
        return {"at": at, "until": until, "kind": self.kind, "leaderless": self.is_leaderless, **words}


@dataclass
class Absence:
    """A period in which one member was down or out of contact."""

    events: list[Event]
    at: float
    was_recording: bool  # if so, the member would have reported a clean shutdown
    until: float = inf
    is_start_known: bool = True

    def has(self, *kinds: str) -> bool:
        return any(event.kind in kinds for event in self.events)

    @property
    def name(self) -> str:
        return self.events[-1].name

    @property
    def how(self) -> str:
        """The member's own part in it, as the predicate of a sentence, or "" if only the network is to blame."""
        starts = sum(event.kind == "started" for event in self.events)
        restarted = "restarted" if starts == 1 else f"restarted {starts} times"
        if self.has("stopping"):
            return f"was shut down and later {restarted}" if starts else "was shut down"
        if starts and self.was_recording:
            return f"stopped with no clean shutdown on record (as in a crash or power failure) and later {restarted}"
        if starts:
            return restarted
        return _PAUSED if any(event.detail == "paused" for event in self.events) else ""


def timeline(
    events: Sequence[Event], own_id: str, members: Collection[str], now: float, wall_ms: int
) -> list[dict[str, Any]]:
    """The entries for the sorted `events`, newest first. `members` are the ids of the current members. The time of day
    is `wall_ms` when the events' clock shows `now`."""
    offset_ms = wall_ms - 1000 * now
    absences = _absences(events)
    gaps = []
    for old, new in pairwise([[], *_terms(events)]):
        if gap := _gap_between(old, new) if old else _first_gap(new, events, offset_ms):
            gap.is_leaderless = True
            absences = _absorb(gap, absences, members)
            if gap.kind == "outage":
                gap.details += _missing_voters(gap, events)
                gap.details.append(f"Writes and consistent reads were unavailable until {_elected(new[0])}.")
            gaps.append(gap)
    rest = [_ongoing(one, own_id, members, now) if one.until == inf else _finished(one) for one in absences]
    entries = sorted([*_membership_changes(events), *filter(None, rest), *gaps], key=lambda entry: entry.at)
    return [entry.encoded(offset_ms) for entry in reversed(entries)]


# --- elections and outages --------------------------------------------------------------------------------------


def _terms(events: Sequence[Event]) -> list[list[Event]]:
    """The events of each term that had a leader."""
    terms: dict[int, list[Event]] = {}
    for event in events:
        if event.kind in ("elected", "led", "lost"):
            terms.setdefault(event.term, []).append(event)
    return [terms[number] for number in sorted(terms)]


def _gap_between(old: list[Event], new: list[Event]) -> Entry:
    """The gap between two terms, given the events of each."""
    losses = _final_losses(old)
    own = _leaders_own(losses)
    victory = _first(new, "elected")
    until = (victory or new[0]).at
    skips_a_leader = victory is not None and victory.log_term > old[0].term  # one that nobody remembers
    at = min((own if own and not skips_a_leader else old[-1]).at, until)
    length = _length(until - at)
    if until - at < OUTAGE_S:
        return Entry(at, until, "election", _elected(new[0]), [*_cause(losses), f"There was no leader for {length}."])
    if not victory and not _is_majority([one for one in new if one.at < until + TOGETHER_S]):
        # The election may have taken place long before the member heard of it.
        name = new[0].name
        doubt = f"Either the cluster was down, or {name} was cut off. Most members have no record of this period."
        details = [*_cause(losses), doubt, f"At some point, {_elected(new[0])}."]
        return Entry(at, until, "absence", f"{name} had no leader for {length}", details, is_start_known=False)
    if (own and not skips_a_leader) or _is_majority(losses):
        return Entry(at, until, "outage", f"No leader for {length}", _cause(losses))
    # Only a minority remembers the start. If the winner's log is newer than theirs, the cluster had kept working.
    seen_ms = max(event.log_ms for event in old)
    if victory and victory.log_ms > seen_ms + 1000 * TOGETHER_S:
        unknown = "No member remembers when or why the previous leader was lost."
        return Entry(until, until, "election", _elected(new[0]), [unknown], is_start_known=False)
    if old[-1].detail == "connection" and not skips_a_leader:
        return Entry(at, until, "outage", f"No leader for {length}", _cause(losses))
    doubt = "The outage may have begun later: most members have no record of its start."
    return Entry(at, until, "outage", f"No leader for up to {length}", [*_cause(losses), doubt])


def _first_gap(new: list[Event], events: Sequence[Event], offset_ms: float) -> Entry | None:
    """The time before the first term on record: the cluster was founded, or all members had stopped."""
    if not (victory := _first(new, "elected")):
        return None
    start = events[0]
    is_full = len(events) >= EVENTS_MAX  # if so, the previous term may just have been dropped
    if start.kind != "started" or is_full:
        return Entry(victory.at, victory.at, "election", _elected(victory))
    details = ["No member remembers when or why they stopped, so check the nodes' logs."]
    if victory.log_ms and (idle_s := start.at - (victory.log_ms - offset_ms) / 1000) > 0:
        details.append(f"The last write was {_length(idle_s)} before {start.name} started.")
    return Entry(
        start.at, victory.at, "outage", "All members were down before this time", details, is_start_known=False
    )


def _elected(event: Event) -> str:
    return f"{event.leader} was elected leader (term {event.term})"


def _missing_voters(gap: Entry, events: Sequence[Event]) -> list[str]:
    during = [event for event in events if event.kind == "no_majority" and gap.at <= event.at <= gap.until]
    reports = {event.member: f"{event.name} got no response from {event.detail}" for event in reversed(during)}
    return [f"There was no majority to elect a leader: {'; '.join(sorted(reports.values()))}."] if reports else []


def _final_losses(term: list[Event]) -> list[Event]:
    """The "lost" events of the members that never regained contact in this term."""
    return sorted(event for event in {event.member: event for event in term}.values() if event.kind == "lost")


def _leaders_own(losses: list[Event]) -> Event | None:
    return next((loss for loss in losses if loss.name == loss.leader), None)


def _cause(losses: list[Event]) -> list[str]:
    own = _leaders_own(losses)
    if own and own.detail in _LEADERS_CAUSES:
        return [_LEADERS_CAUSES[own.detail].format(leader=own.leader)]
    for how, sentence in _CAUSES.items():
        if witnesses := [loss for loss in losses if loss.detail == how and loss.at > losses[-1].at - TOGETHER_S]:
            return [sentence.format(names=_names(witnesses), leader=witnesses[0].leader)]
    return []


# --- members ----------------------------------------------------------------------------------------------------


def _absences(events: Sequence[Event]) -> list[Absence]:
    absences = []
    current: dict[str, Absence] = {}
    recording = set[str]()
    for event in events:
        if event.kind in ("led", "elected"):
            recording.add(event.member)
        absence = current.get(event.member)
        if event.kind in ("lost", "silent", "stopping", "started", "no_majority"):
            if absence is None:
                absence = current[event.member] = Absence([], event.at, event.member in recording)
                absences.append(absence)
            absence.events.append(event)
        elif absence is not None:
            # Hearing the leader isn't enough if the leader has missed the member: a link may work in one direction.
            endings = ("responding",) if absence.has("silent", "stopping") else ("led", "elected")
            if event.kind in endings:
                current.pop(event.member).until = event.at
    return absences


def _absorb(gap: Entry, absences: list[Absence], members: Collection[str]) -> list[Absence]:
    """Add the `absences` that explain `gap` to its details. Returns those that still need their own entry, because
    they began earlier or ended later."""
    others = []
    names: dict[str, set[str]] = {}  # by predicate
    for absence in absences:
        if abs(absence.at - gap.until) < SAME_MOMENT_S and absence.events[0].kind == "silent":
            # A new leader can date a member's silence only from its own election.
            absence.at = gap.at if gap.is_start_known else absence.at
            absence.is_start_known = gap.is_start_known
        began_earlier = absence.at < gap.at - TOGETHER_S
        if began_earlier or absence.until > gap.until + TOGETHER_S:
            others.append(absence)
            overlaps = absence.at < gap.until and gap.at < absence.until
            if gap.kind != "outage" or not overlaps or absence.events[0].member not in members:
                continue
        if began_earlier:
            gap.details.insert(0, f"{absence.name} had already been unavailable for {_length(gap.at - absence.at)}.")
        if absence.how and f"The leader, {absence.name}, {absence.how}." not in gap.details:
            names.setdefault(absence.how, set()).add(absence.name)
    for how, who in names.items():
        gap.details.append(f"{listed(who)} {how.replace('was ', 'were ') if len(who) > 1 else how}.")
    return others


def _ongoing(absence: Absence, own_id: str, members: Collection[str], now: float) -> Entry | None:
    name, id = absence.name, absence.events[0].member
    if absence.has("silent", "stopping"):
        text = f"{name} was shut down" if absence.has("stopping") else f"{name} stopped responding"
        return Entry(
            absence.at,
            inf,
            "absence",
            text,
            ["It has not returned." if id in members else "It never returned with its data."],
        )
    if id != own_id or now - absence.at < OUTAGE_S:
        return None  # another member may have found a leader since it last reported to this one
    details = []
    if clue := _first(reversed(absence.events), "no_majority"):
        details = [f"It gets no response from {clue.detail}. Either the cluster is down, or {name} is cut off."]
    text = f"{name} has had no leader for {_length(now - absence.at)}"
    return Entry(absence.at, inf, "absence", text, details, is_leaderless=True)


def _finished(absence: Absence) -> Entry | None:
    if absence.until - absence.at < OUTAGE_S and not absence.has("started", "stopping"):
        return None
    name, how, first = absence.name, absence.how, absence.events[0]
    length = ("" if absence.is_start_known else "at least ") + _length(absence.until - absence.at)
    details = [f"It {how}."] if how else []
    if how == _PAUSED and first.voters == 1:  # the only voter keeps its term, so there is no gap
        text = f"The only voter, {name}, {how} for {length}"
        return Entry(absence.at, absence.until, "outage", text, is_leaderless=True)
    if first.kind == "started":
        text, details = f"{name} restarted", details if absence.was_recording else []
    elif absence.has("stopping"):
        text = f"{name} was down for {length}"
    elif absence.has("silent"):
        text = f"{name} was unreachable for {length}"
        if absence.has("lost") and not how:
            details = ["It kept running, but was cut off from the leader."]
    else:
        text = f"{name} was out of contact with the leader for {length}"
    return Entry(absence.at, absence.until, "absence", text, details)


def _membership_changes(events: Sequence[Event]) -> Iterator[Entry]:
    reported_at: dict[str, float] = {}
    ids: dict[str, list[str]] = {}  # by name, oldest first: a node that has lost its data returns with a new id
    for event in events:
        namesakes = ids.setdefault(event.name, [])
        if event.member not in namesakes:
            namesakes.append(event.member)
            if len(namesakes) > 1:
                yield Entry(event.at, event.at, "membership", f"A new node with no data took the name {event.name}")
        if event.kind == "membership":
            text = event.detail if event.member == namesakes[-1] else f"The previous {event.detail}"
            if event.at > reported_at.get(text, -inf) + TOGETHER_S:  # every member reports it
                yield Entry(event.at, event.at, "membership", text)
            reported_at[text] = event.at


# --- helpers ----------------------------------------------------------------------------------------------------


def _first(events: Iterable[Event], kind: str) -> Event | None:
    return next((event for event in events if event.kind == kind), None)


def _is_majority(events: list[Event]) -> bool:
    voters = {event.member for event in events if event.voters}
    return 2 * len(voters) > max((event.voters for event in events), default=0)


def _names(events: Iterable[Event]) -> str:
    return listed({event.name for event in events})


def _length(seconds: float) -> str:
    """An election may take a fraction of a second, which doesn't matter in an outage."""
    return duration(round(max(seconds, 0.1), 1 if seconds < OUTAGE_S else 0), is_prose=True)

"""Plans an undo or a revert of a folder from its past (past.py), in which changes may be missing.

Invariant: a key is written only if the past proves what it was. Other keys get the reason UNPROVED or UNRECORDED, and
a prefix that may hide further keys gets GAP.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence

from ddb.protocol.commands import WHOLE_MAX
from ddb.tools.cli.console import complain
from ddb.tools.cli.keys.past import Past, Unknown, is_permanent
from ddb.tools.cli.keys.undo_plan import (
    COMPLETED,
    GAP,
    HELD,
    UNKNOWN,
    UNPROVED,
    UNRECORDED,
    Change,
    Reversal,
    plan,
    return_to,
)


def best(pasts: Iterator[Past], plan_from: Callable[[Past], list[Reversal]]) -> tuple[Past, list[Reversal]]:
    """The first of the members' `pasts` whose plan leaves nothing unknown, or else the one that knows the most."""
    found = []
    for past in pasts:
        reversals = plan_from(past)
        for one in reversals:
            if one.reason != GAP and "leased" in past.now.get(one.key, {}):
                one.reason = HELD
        unknown = sum(one.reason in UNKNOWN for one in reversals)
        found.append((not unknown, len(reversals) - unknown, -unknown, past, reversals))
        if not unknown:
            break
    *_, past, reversals = max(found, key=lambda one: one[:3])
    if past.first <= past.floor:
        complain("This uses the keys' versions. If any keys had a TTL or a lease then, they aren't brought back.")
    return past, reversals


def reverting(past: Past) -> list[Reversal]:
    """Put each key back as it was at the revision R of `past`."""
    keys, gaps = past.changed(past.first)
    reversals = []
    for key in keys:
        old = past.state(key)
        if old in (Unknown.UNPROVED, Unknown.TEMPORARY):
            reversals.append(Reversal(key, None, reason=UNPROVED))
        else:
            asked_at = past.later[key][0]["asked_at"] if key in past.later else time.monotonic()
            reversals.append(return_to(key, old if isinstance(old, dict) else None, past.now.get(key), asked_at))
    return reversals + [Reversal(gap, None, reason=GAP) for gap in gaps]


def undoing(past: Past, revisions: Sequence[range]) -> list[Reversal]:
    """Undo the `revisions`, which `past` covers, by the same rules as with a complete history."""
    keys, gaps = past.changed(past.first - 1)
    changes: list[Change] = []
    unknown = []
    for key in keys:
        traced = _traced(past, key, lambda rev: any(rev in some for some in revisions))
        if isinstance(traced, str):
            unknown.append(Reversal(key, None, reason=traced))
        else:
            changes += traced
    staying = {change["rev"]: COMPLETED for change in changes if change.get("completes")}
    reversals = sorted(plan(changes, revisions, staying) + unknown, key=lambda one: one.key)
    return reversals + [Reversal(gap, None, reason=GAP) for gap in gaps]


def _traced(past: Past, key: str, is_chosen: Callable[[int], bool]) -> list[Change] | str:
    """The changes of `key` that decide its undo, or the reason why they are unknown.

    Each change names the write that it replaced, and so does the current item. If that write is not the change listed
    before it, then something is *hidden* between the two.
    """
    now = past.now.get(key)
    following, *rest = past.later.get(key) or [{"rev": WHOLE_MAX + 1, "previous": now}]
    traced: list[Change] = []
    is_open = False  # whether there is a change to undo
    for change in [*past.during.get(key, []), following]:
        known = traced[-1]["rev"] if traced else past.first - 1
        old = change.get("previous", {})  # empty if the node has not kept it
        if not old or old["rev"] > known:
            if past.may_lack(key, known):
                return UNPROVED
            if old is None:
                if is_open and traced[-1]["event"] == "put":  # a value with a TTL or a lease has gone, but how?
                    return UNPROVED
            elif is_chosen(old.get("rev", change["rev"])) and not (old and is_permanent(old)):
                return UNPROVED
            elif old and is_open:  # without a gap, a hidden write of a permanent value has changed nothing
                traced.append({**old, "event": "put", "key": key})
        if is_chosen(change["rev"]):
            if "completes" not in change:
                return UNRECORDED
            is_open = not change["completes"]
        if "event" in change:
            traced.append(change)
    traced += rest
    if now and traced and now["rev"] > max(traced[-1]["rev"], past.last):
        traced.append({**now, "event": "put", "key": key})
    return [one if "value" in one else {**one, "value": None, "ttl": 0} for one in traced]

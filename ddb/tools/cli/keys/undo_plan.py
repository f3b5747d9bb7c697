"""Decides what `ddb undo` does with each key, from the changes in the history. undo.py shows and writes the result.

A key goes back to what it was before its first change in the chosen revisions.

Invariants:
- A key that any other revision has changed since then is refused. Expiring does not count as such a change.
- A key that is already back needs no write. So an undo that was interrupted can run again.
- Locks and leases stand for running programs. An undo neither revives them nor takes their keys away.
- A revision in which a consumer has completed an item stays whole: the item stays gone, and its results stay.
- A key ends when its old value would have ended. If that time is over, the key is deleted.
- The keys of a queue, a counter, a job or a replicated object must fit together. An undo brings them back only if they
  were deleted, and then all or none. The cluster never reuses a number, so each item of a queue stands alone.
- An item that has moved to another folder was not deleted. A delayed item comes back even if it is due by now.
"""

from __future__ import annotations

import itertools
import re
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from ddb import strict_json
from ddb.client.recipe_keys import ROOT, is_held, value_to_copy
from ddb.errors import DdbError
from ddb.protocol.queue_keys import INFO, QUEUES, WITH_VALUE, counted_by, folder_of, parse
from ddb.state.queue_orders import Intent, intent_of
from ddb.tools.cli.keys.queue_items import is_delayed

Change = dict[str, Any]
"""One change in a reply to `history` (docs/protocol-watches.md). undo.py adds `asked_at`, a moment on the monotonic
clock before it asked for the change."""

# The reasons for which a key is not written.
CHANGED: Final = "changed since"
BACK: Final = "already as before"
REMEMBERED: Final = "the cluster remembers a queue's last number"
HELD: Final = "part of a lock or a lease"
EXPIRED: Final = "expired by now"
MANAGED: Final = "part of a queue, counter, job or replicated object"
ANEW: Final = "its recipe has since been recreated; `ddb get KEY --rev N` shows the old value"
USED: Final = "its replicated object was in use; to bring it back, undo only the deletion"
COMPLETED: Final = "a worker has completed a queue's item with it"
UNSURE: Final = "perhaps the result of a queue's item, which only a user who may read ddb/queue/ can tell"
UNPROVED: Final = "the state at that revision is no longer known"
GAP: Final = (
    "versions with this prefix were dropped, purged or are older than your user, so deleted keys may be missing"
)
UNRECORDED: Final = "stored by a release before 6.0, so perhaps the result of a queue's item; `ddb revert` ignores that"
UNKNOWN: Final = (UNPROVED, GAP, UNRECORDED)

TTL_OVER_S: Final = 0.001  # the history gives this `ttl` for a key whose time is over
_OWNER: Final = re.compile(f"{ROOT}(queue|counter|once|object)/[^/]+/")


@dataclass(slots=True)
class Reversal:
    """How to undo the changes to `key`.

    `old` is what the key was before them, or None if it did not exist. `rev` is the revision that the key must still
    have, and `ends_at` the moment on the monotonic clock at which `old` expires. `reason` is empty if the key is to be
    written. `changed_at` has the other revisions that have changed the key since and can be undone. Keys with the
    same `owner` come back together.
    """

    key: str
    old: dict[str, Any] | None
    rev: int = 0
    ends_at: float | None = None
    reason: str = ""
    changed_at: list[int] = field(default_factory=list)
    owner: str = ""

    def operation(self) -> dict[str, Any]:
        """The put or the delete that makes the key what it was. A key that expires gets the time that is left now."""
        if self.old is None:
            return {"op": "delete", "key": self.key}
        put = {"op": "put", "key": self.key, "value": self.old["value"]}
        if self.ends_at is not None:
            put["ttl"] = max(round(self.ends_at - time.monotonic(), 3), TTL_OVER_S)
        return put

    def check_time(self) -> None:
        """If the old value has expired by now, delete the value that the revisions have left in its place."""
        if self.ends_at is not None and self.ends_at - time.monotonic() <= TTL_OVER_S and not is_delayed(self.key):
            self.old = None
            if self.reason == CHANGED or not (self.reason or self.rev):
                self.reason = EXPIRED


def completions(changes: Iterable[Change]) -> dict[int, str]:
    """Find the revisions in which a consumer has removed an item from a queue, and give each the reason COMPLETED.
    Those that have moved an item to another folder get MANAGED."""
    found = {}
    of_queues = (change for change in changes if change["key"].startswith(QUEUES))
    for rev, revision in itertools.groupby(of_queues, lambda change: change["rev"]):
        if intent := intent_of(revision):
            found[rev] = COMPLETED if intent is Intent.CONSUMED else MANAGED
    return found


def plan(changes: Iterable[Change], revisions: Sequence[range], staying: Mapping[int, str]) -> list[Reversal]:
    """Return a Reversal for each key that the `revisions` have changed, sorted by key. `changes` is the history from
    the first of them until now. `staying` has the revisions that must not be undone, each with the reason. Raises
    DdbError if the history lacks a value that a change has replaced."""
    planner = _Planner(staying)
    for change in changes:
        planner.note_arrival(change)
        if any(change["rev"] in some for some in revisions):
            planner.note_chosen(change)
        else:
            planner.note_other(change)
    return planner.reversals()


def return_to(key: str, old: dict[str, Any] | None, now: dict[str, Any] | None, asked_at: float) -> Reversal:
    """How to make `key`, which is `now`, what it was as `old`. None means that it does not exist."""
    one = _reversal_of({"key": key, "previous": old, "asked_at": asked_at})
    one.rev = now["rev"] if now else 0
    if _is_lock(key, old or {}) or _is_lock(key, now or {}):
        one.reason = HELD
    elif _is_same(old, now) if now else old is None:
        one.reason = BACK
    one.check_time()
    return one


class _Planner:
    """What `plan` knows of each key while it reads the history in order."""

    def __init__(self, staying: Mapping[int, str]) -> None:
        self._staying = staying
        self._found: dict[str, Reversal] = {}
        self._kept: dict[str, str] = {}  # the keys with a change that stays, each with the reason
        self._is_back: dict[str, bool] = {}
        self._held: set[str] = set()
        self._anew: set[str] = set()  # the prefixes of recipes that were used again after a deletion

    def note_arrival(self, change: Change) -> None:
        """Refuse a deleted item if `change` brings it back in another folder."""
        item = parse(change["key"])
        if item and change["event"] == "put" and item.folder in WITH_VALUE:
            for other in self._found.keys() & {item.within(folder) for folder in WITH_VALUE} - {item.key}:
                self._found[other].reason = CHANGED

    def note_chosen(self, change: Change) -> None:
        """Note a change by one of the revisions to undo."""
        key = change["key"]
        if counted_by(key):
            self._kept[key] = REMEMBERED
        elif reason := _why_it_stays(change, self._staying):
            self._keep(key, reason)
        else:
            one = self._found.get(key) or self._add(change)
            # A put of the same value is still undone, because it may have given the key more time.
            self._follow(one, change, puts_back=False)
            if _is_lock(key, change) or _is_lock(key, one.old or {}):
                self._held.add(key)

    def note_other(self, change: Change) -> None:
        """Note a change by a revision that is not to be undone."""
        if one := self._found.get(change["key"]):
            self._follow(one, change, puts_back=change["event"] == "put" and _is_same(one.old, change))
            if change.get("reason") != "expired":
                one.reason = CHANGED
                one.changed_at += [] if _owner_of(one.key) else [change["rev"]]

    def reversals(self) -> list[Reversal]:
        """The plan, once all changes are noted."""
        found = list(self._found.values())
        for one in found:
            one.check_time()
            if self._is_back[one.key]:
                one.reason = BACK
            elif one.key in self._held:
                one.reason = HELD
        _leave_out_misfits(found, self._anew, set(map(_owner_of, self._kept)))
        refuse_together(found)
        kept = [Reversal(key, None, reason=reason) for key, reason in self._kept.items() if key not in self._found]
        return sorted(found + kept, key=lambda one: one.key)

    def _keep(self, key: str, reason: str) -> None:
        """A change that stays has replaced any earlier mistake. A later mistake is undone back to here."""
        self._kept[key] = reason
        self._held.discard(key)
        replaced = self._found.pop(key, None)
        if replaced and folder_of(key) != INFO:  # the cluster writes that key again for the same item
            self._anew.add(replaced.owner)

    def _add(self, change: Change) -> Reversal:
        one = _reversal_of(change)
        item = parse(one.key)
        one.owner = item.prefix + item.place if item else _owner_of(one.key)
        self._found[one.key] = one
        return one

    def _follow(self, one: Reversal, change: Change, puts_back: bool) -> None:
        is_put = change["event"] == "put"
        one.rev = change["rev"] if is_put else 0
        self._is_back[one.key] = puts_back if is_put else one.old is None


def _why_it_stays(change: Change, staying: Mapping[int, str]) -> str:
    """The reason for which `change` is never undone, or an empty string."""
    if change["event"] == "put" and _owner_of(change["key"]):
        return MANAGED
    if staying.get(change["rev"]) == MANAGED and not folder_of(change["key"]):
        return ""
    return "" if is_held(change["key"]) else staying.get(change["rev"], "")


def _leave_out_misfits(reversals: Iterable[Reversal], anew: set[str], used: set[str]) -> None:
    """Leave out the deleted keys of a recipe if they would not fit its other keys. `anew` and `used` have the prefixes
    of the recipes that the revisions have written after a deletion, and at all."""
    for owner, its in _by_owner(reversals).items():
        keys = {one.key for one in its}
        has_head = f"{owner}info/head" in keys
        if owner in anew:
            reason = ANEW
        elif owner in used and owner.startswith(f"{ROOT}object/"):  # an object in use deletes its own old calls
            reason = USED if has_head else MANAGED
        elif not has_head and any(key.startswith(f"{owner}log/") for key in keys):
            reason = MANAGED  # a call that is put back would count as older than the calls that stayed
        else:
            continue
        for one in its:
            one.reason = BACK if one.reason == BACK else reason


def refuse_together(reversals: Iterable[Reversal]) -> None:
    """If one key of a queue or a replicated object is refused, refuse its other keys too."""
    for its in _by_owner(reversals).values():
        if any(one.reason == CHANGED for one in its):
            for one in its:
                one.reason = one.reason or CHANGED


def _by_owner(reversals: Iterable[Reversal]) -> dict[str, list[Reversal]]:
    """Group the keys of queues, counters, jobs and replicated objects by their prefix. Their locks are left out."""
    groups = defaultdict(list)
    for one in reversals:
        if one.owner and one.reason != HELD:
            groups[one.owner].append(one)
    return groups


def _owner_of(key: str) -> str:
    """The prefix of the queue, counter, job or replicated object whose data `key` holds, or an empty string."""
    owner = _OWNER.match(key)
    return owner[0] if owner and not is_held(key) else ""


def _reversal_of(change: Change) -> Reversal:
    key = change["key"]
    if "previous" not in change and change.get("version") != 1:
        raise DdbError(
            f"Nothing was changed: the history does not tell what {key!r} was before revision {change['rev']}. "
            "That revision was written by an older version of ddb, or replaced more data than the history keeps. "
            f"`ddb get KEY --rev {change['rev'] - 1}` may still show the value."
        )
    old = change.get("previous")
    if old is None:
        return Reversal(key, None)
    old = {**old, "value": value_to_copy({**old, "event": "put", "key": key})}
    # A key must not expire late, and an item must not be due early.
    read_at = time.monotonic() if is_delayed(key) else change["asked_at"]
    return Reversal(key, old, ends_at=read_at + old["ttl"] if "ttl" in old else None)


def _is_lock(key: str, state: dict[str, Any]) -> bool:
    """Whether `key` belongs to a lock or a lease while it is in this `state`. The locks and sessions of Consul's
    clients have no lease of their own (tools/consul/layout.py)."""
    if "leased" in state or is_held(key) or key.startswith(("consul/session/", "consul/held/")):
        return True
    value = state.get("value")
    return key.startswith("consul/kv/") and isinstance(value, dict) and bool(value.get("session"))


def _is_same(old: dict[str, Any] | None, put: Change) -> bool:
    """Whether `put` has made its key what it was as `old`. This compares JSON, because Python takes True for 1."""
    if old is None or ("ttl" in old) != ("ttl" in put):
        return False
    return strict_json.encode(old["value"]) == strict_json.encode(put["value"])

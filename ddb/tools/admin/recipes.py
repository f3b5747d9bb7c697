"""Shared by the lists of locks, queues and jobs: the names that a user may see, and the age of a revision."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any, Final, NamedTuple

from ddb.client.generated.client import Client
from ddb.client.recipe_keys import ROOT
from ddb.errors import Compacted, DdbError
from ddb.state.queue_keys import escaped, folder_end
from ddb.state.rights import Rights

PAGE_KEYS: Final = 32  # a longer page would mostly hold further keys of the same recipe
_UNITS_S: Final = {"d": 86400, "h": 3600, "m": 60}


class Age(NamedTuple):
    """How long ago something happened. If the history no longer has it, `seconds` is a lower bound, or None."""

    seconds: float | None
    is_exact: bool

    def __str__(self) -> str:
        if self.seconds is None:
            return "?"
        unit, unit_s = next(
            ((unit, unit_s) for unit, unit_s in _UNITS_S.items() if self.seconds >= 2 * unit_s), ("s", 1)
        )
        return f"{'' if self.is_exact else '>'}{int(self.seconds // unit_s)}{unit}"


def readable(client: Client) -> tuple[str, ...]:
    """The prefixes that the user of `client` may read."""
    return Rights(client.status().get("allow", {"": "r"})).readable


def prefixes(client: Client, kind: str) -> dict[str, str]:
    """The prefix of each recipe of this `kind` that has keys, and that the user may read whole. Sorted by name."""
    root = f"{ROOT}{kind}/"
    found = {}
    for allowed in {
        max(root, one, key=len) for one in readable(client) if root.startswith(one) or one.startswith(root)
    }:
        request = {"op": "scan", "prefix": allowed, "keys_only": True, "limit": PAGE_KEYS}
        more = True
        while more:
            page = client.call(request)
            for item in page["items"]:
                part, slash, _ = item["key"].removeprefix(root).partition("/")
                prefix = root + part + slash
                name = part.replace("%2F", "/").replace("%25", "%")
                if name and slash and escaped(name) == part and prefix.startswith(allowed):
                    found[name] = prefix
                request["start"] = folder_end(prefix) if slash else prefix + "\0"
            more = page["more"]
    return dict(sorted(found.items()))


def ages(client: Client, revs: Mapping[str, int]) -> dict[str, Age]:
    """For each key in `revs`, the age of its change at that revision, by the cluster's clock."""
    if not revs:
        return {}
    changes = sorted((rev, key) for key, rev in revs.items())
    times_s = _times_s(client, changes)
    now_s = client.call({"op": "ping"})["time"]
    bound = Age(None, False)
    if None in times_s:  # such a change is older than all that the history has
        oldest = [{"op": "history", "prefix": prefix, "limit": 1} for prefix in readable(client)]
        if known_s := [at_s for outcome in client._call_many(oldest, None) if (at_s := _first_time_s(outcome))]:
            bound = Age(round(max(now_s - min(known_s), 0), 3), False)
    pairs = zip((key for _, key in changes), times_s, strict=True)
    return {key: bound if at_s is None else Age(round(max(now_s - at_s, 0), 3), True) for key, at_s in pairs}


def _times_s(client: Client, changes: list[tuple[int, str]]) -> list[float | None]:
    """The times of the sorted `changes`, to a second. Times grow with revisions, so this need not ask for the changes
    between two that are that close, or that the history has both lost."""

    @cache
    def time_s(index: int) -> float | None:
        rev, key = changes[index]
        return _first_time_s(*client._call_many([{"op": "history", "key": key, "from": rev, "to": rev}], None))

    def between(first: int, last: int) -> list[float | None]:
        if last - first <= 1 or abs((time_s(last) or 0) - (time_s(first) or 0)) < 1:
            return [time_s(first)] * (last - first)
        middle = (first + last) // 2
        return between(first, middle) + between(middle, last)

    return [*between(0, len(changes) - 1), time_s(len(changes) - 1)]


def _first_time_s(outcome: dict[str, Any] | DdbError) -> float | None:
    if isinstance(outcome, Compacted):
        return None
    if isinstance(outcome, DdbError):
        raise outcome
    return next((change["at"] / 1000 for change in outcome["changes"]), None)

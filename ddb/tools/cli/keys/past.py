"""Asks the nodes about the past of a key or a folder, for `ddb undo`, `ddb revert` and `ddb get --rev`.

A change shows the value that it replaced, and the revision that wrote that value. So the first change after a revision
R proves what the key was, if that value dates from R or earlier. The current value proves the same if no change is
listed.

Anything else needs a *complete* list: one for which the node reports no gap after R (docs/protocol-watches.md). Such a
list only lacks the writes that changed nothing, and the values with a TTL or lease.
"""

from __future__ import annotations

import argparse
import enum
import math
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from ddb.client.bare import Sender
from ddb.client.generated.client import Client
from ddb.errors import Compacted, Forbidden
from ddb.protocol.commands import END_OF_KEY
from ddb.protocol.recipe_lines import ROOT
from ddb.tools.cli import calls
from ddb.tools.cli.advice import command_line
from ddb.tools.cli.console import UsageError
from ddb.tools.cli.keys.leased_keys import leased_among

Item = dict[str, Any]


class Unknown(enum.Enum):
    """Why the value of a key at R is not known."""

    UNPROVED = "The versions that are kept don't prove what the key was then."
    TEMPORARY = "The key's value had a TTL or a lease, and such values aren't kept."
    NOT_PERMANENT = "The key didn't exist then, unless it had a TTL or a lease; such values aren't kept."


class When(NamedTuple):
    """The revisions from `first` to `last`. With `at_ms`, it is that time instead, and `first` is no later."""

    first: int
    last: int
    at_ms: int | None = None


class Past:
    """What `member` knows of the `key` or the `prefix` in `which`, from `when` on. `now` has the current items, and
    must have been read first. The history has every change after the revision `floor`.

    R is `first`. If `when` is a time, R is somewhere from `first` to `last`, and no change after `first` is listed.
    """

    def __init__(self, member: Sender, which: dict[str, Any], when: When, now: dict[str, Item]) -> None:
        self.now = now
        self.first = when.first
        self.last = when.last if when.at_ms is None else math.inf
        self.during: dict[str, list[Item]] = {}  # each key's changes from `first` to `last`
        self.later: dict[str, list[Item]] = {}  # each key's first two changes after those, and its latest
        self.gaps: dict[str, int] = {}  # as in storage/version_gaps.py
        self._trimmed: dict[str, float] = {}
        self._at_ms = when.at_ms
        key = which.get("key")
        request = {"op": "history", **which, "from": when.first, "previous": True, "versions": True, "gaps": True}
        asked_at = time.monotonic()
        for page in calls.pages(member.call, {**request, "limit": 1000 if key is None else 20}):
            self.floor = page["oldest"] - 1
            for gap in page["gaps"]:
                prefix = gap["prefix"] + END_OF_KEY * gap.get("exact", False)
                self.gaps[prefix] = max(gap["to"], self.gaps.get(prefix, 0))
            # A node that doesn't say which keys it has trimmed proves nothing about that.
            self._trimmed |= page.get("trimmed", {change["key"]: self.floor for change in page["changes"]})
            for change in page["changes"]:
                self._note({**change, "asked_at": asked_at})
            if key in self.later:
                break
            asked_at = time.monotonic()

    def _note(self, change: Item) -> None:
        key, rev = change["key"], change["rev"]
        if self._at_ms is not None:
            if change["at"] > self._at_ms:
                self.last = min(self.last, rev - 1)
            elif self.later:
                raise UsageError(
                    f"The cluster's clock was set back across that time, at revision {rev}. Give a revision."
                )
            else:
                self.first = rev
                return
        if rev <= self.last:
            self.during.setdefault(key, []).append(change)
        else:
            self.later[key] = [*self.later.get(key, [])[:2], change]

    def may_lack(self, key: str, after: int) -> bool:
        """Whether versions of `key` from later than the revision `after` may be missing."""
        ended = key + END_OF_KEY
        is_in_gap = any(upto > after and ended.startswith(prefix) for prefix, upto in self.gaps.items())
        return is_in_gap or self._trimmed.get(key, 0) > after or key.startswith(ROOT)

    def changed(self, after: int) -> tuple[list[str], list[str]]:
        """The keys that may have changed after the revision `after`, and the prefixes in which others may have been
        deleted. Both are sorted, and leave out the keys of recipes."""
        gaps = [prefix for prefix, upto in self.gaps.items() if upto > after]
        keys = {gap[:-1] for gap in gaps if gap.endswith(END_OF_KEY) and gap[:-1] not in self.now}
        keys |= {key for key, item in self.now.items() if item["rev"] > after} | self.later.keys()
        keys |= {key for key, changes in self.during.items() if changes[-1]["rev"] > after}
        prefixes = sorted(gap for gap in gaps if not gap.endswith(END_OF_KEY))
        return sorted(key for key in keys if not key.startswith(ROOT)), prefixes

    def state(self, key: str) -> Item | Unknown | None:
        """The item that `key` had at R, or None if it did not exist. An item has no `rev` and `version` if writes that
        changed nothing have hidden them."""
        following: Item = self.later[key][0] if key in self.later else {"previous": self.now.get(key)}
        old: Item | None = following.get("previous", {})  # empty if the node has not kept it
        if old and old["rev"] <= self.first:
            return old
        if key in self.during:
            last = self.during[key][-1]
            return None if last["event"] == "delete" else last if "value" in last else Unknown.TEMPORARY
        if self.first >= self.floor and old is None:
            return None
        if self.may_lack(key, self.first):
            return Unknown.UNPROVED
        if old is None or (old or following).get("created", 0) > self.last:
            return Unknown.NOT_PERMANENT
        if old and is_permanent(old):
            return {"value": old["value"], "created": old["created"]}
        return Unknown.UNPROVED


def is_permanent(item: Item) -> bool:
    """Whether `item` has neither a TTL nor a lease."""
    return "ttl" not in item and "leased" not in item


def of_folder(client: Client, args: argparse.Namespace, which: dict[str, Any], when: When) -> Iterator[Past]:
    """Yield the past of the `prefix` in `which`. If the caller wants more, ask the other members."""
    now: dict[str, Item] = {}
    for page in calls.pages(client.call, {"op": "scan", "prefix": which["prefix"]}):
        if when.last > page["rev"]:
            raise UsageError(f"There is no revision {when.last} yet; the latest is {page['rev']}.")
        now |= {one["key"]: one if one["rev"] >= when.first else {"rev": one["rev"]} for one in page["items"]}
    for key in leased_among(client, [key for key, item in now.items() if "value" in item]):
        now[key]["leased"] = True
    return calls.from_each_member(client, args, lambda member: Past(member, which, when, now))


def of_key(client: Sender, args: argparse.Namespace, key: str, when: When, reading: dict[str, Any]) -> Past:
    """The past of `key`, from the first member that can tell what it was."""
    now = client.call({"op": "get", "key": key, **reading})
    try:
        if now["found"] and client.call({"op": "lease_list", "key": key})["leases"]:
            now["leased"] = True
    except Forbidden:  # the lease is another user's
        now["leased"] = True
    which, items = {"key": key, **reading}, {key: now} if now["found"] else {}
    for past in calls.from_each_member(client, args, lambda member: Past(member, which, when, items)):
        if past.state(key) is not Unknown.UNPROVED:
            break
    return past


def get(client: Sender, args: argparse.Namespace, key: str, reading: dict[str, Any], error: Compacted) -> Item:
    """The reply to a `get` at `args.rev`, for which the history alone has failed with `error`."""
    old = of_key(client, args, key, When(args.rev, args.rev), reading).state(key)
    if isinstance(old, Unknown):
        raise Compacted(f"{error.message} {old.value} `{command_line(args, 'history', [key])}` lists its versions.")
    fields = old or {"value": None, "rev": 0, "created": 0, "version": 0}
    shown: Item = {name: fields[name] for name in ("value", "rev", "created", "version", "ttl") if name in fields}
    return {"ok": True, "found": old is not None, "key": key, **shown}

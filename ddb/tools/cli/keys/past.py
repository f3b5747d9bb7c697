"""Reconstructs the state of keys at a past revision R from one node's history and versions.

A change shows the value that it replaced, and the revision that wrote that value. So the first change after R proves
what the key was, if that value dates from R or earlier. The current value proves the same if no change is listed.

Anything else needs a *complete* list: one that has no gap after R (docs/protocol-watches.md). Such a list only lacks
the writes that changed nothing, and the values with a TTL or lease.
"""

from __future__ import annotations

import argparse
import enum
from collections import Counter
from typing import Any

from ddb import strict_json
from ddb.client.bare import Sender
from ddb.errors import Compacted, Forbidden
from ddb.protocol.recipe_lines import ROOT
from ddb.state.history import VERSIONS_MAX
from ddb.tools.cli import calls
from ddb.tools.cli.advice import command_line

Item = dict[str, Any]


class Unknown(enum.Enum):
    """Why the value of a key at R is not known."""

    UNPROVED = "The versions that are kept don't prove what the key was then."
    TEMPORARY = "The key's value had a TTL or a lease, and such values aren't kept."
    NOT_PERMANENT = "The key didn't exist then, unless it had a TTL or a lease; such values aren't kept."


class Past:
    """The changes that `client` lists after `rev`, for the `key` or the `prefix` in `which`. `now` has the current
    items, and must have been read first. `gaps` has the prefixes whose keys may lack versions after `rev`. The
    history has every change after the revision `floor`."""

    def __init__(self, client: Sender, which: dict[str, Any], rev: int, now: dict[str, Item]) -> None:
        self.now = now
        self.next: dict[str, Item] = {}  # each key's first change after `rev`
        self.written: dict[str, list[Item]] = {}  # each key's changes at `rev`
        self.gaps: set[str] = set()
        self._rev = rev
        # For each key, an upper bound on its versions after `rev`. Those that are listed may have displaced others.
        self._counts = Counter(key for key, item in now.items() if "leased" in item)
        key = which.get("key")
        request = {"op": "history", **which, "from": rev, "previous": True, "versions": True, "gaps": True}
        for page in calls.pages(client.call, {**request, "limit": 1000 if key is None else 20}):
            self.floor = page["oldest"] - 1
            self.gaps.update(gap["prefix"] for gap in page["gaps"] if gap["to"] > rev)
            for change in page["changes"]:
                self._note(change)
            if key in self.next and (self._has_held(self._old(key)) or self._counts[key] >= VERSIONS_MAX):
                break

    def _note(self, change: Item) -> None:
        key = change["key"]
        if change["rev"] == self._rev:
            self.written.setdefault(key, []).append(change)
            return
        self.next.setdefault(key, change)
        old = change.get("previous") or {}
        values = [
            strict_json.encode(item["value"]) for item in (old, change) if "value" in item and _is_permanent(item)
        ]
        is_unchanged = len(values) == 2 and values[0] == values[1]
        # A put that only added a lease looks unchanged, so it is counted when the lease shows.
        self._counts[key] += (not is_unchanged) + ("leased" in old)

    def state(self, key: str) -> Item | Unknown | None:
        """The item that `key` had at R, or None if it did not exist. An item has no `rev` and `version` if writes that
        changed nothing have hidden them."""
        old = self._old(key)
        if self._has_held(old):
            return old
        if key in self.written:
            last = self.written[key][-1]
            return None if last["event"] == "delete" else last if "value" in last else Unknown.TEMPORARY
        if self._rev >= self.floor and old is None:
            return None
        if self._counts[key] >= VERSIONS_MAX or key.startswith((ROOT, *self.gaps)):
            return Unknown.UNPROVED
        if old is None or (old or self.next[key]).get("created", 0) > self._rev:
            return Unknown.NOT_PERMANENT
        if old and _is_permanent(old):
            return {"value": old["value"], "created": old["created"]}
        return Unknown.UNPROVED

    def _old(self, key: str) -> Item | None:
        """What `key` was before its first listed change after R. The item is empty if the node has not kept that."""
        old: Item | None = self.next[key].get("previous", {}) if key in self.next else self.now.get(key)
        return old

    def _has_held(self, item: Item | None) -> bool:
        return bool(item and item["rev"] <= self._rev)


def _is_permanent(item: Item) -> bool:
    return "ttl" not in item and "leased" not in item


def of_key(client: Sender, args: argparse.Namespace, key: str, rev: int, reading: dict[str, Any]) -> Past:
    """The past of `key`, from the first member that can tell what it was at `rev`."""
    now = client.call({"op": "get", "key": key, **reading})
    try:
        if now["found"] and client.call({"op": "lease_list", "key": key})["leases"]:
            now["leased"] = True
    except Forbidden:  # the lease is another user's
        now["leased"] = True
    which, items = {"key": key, **reading}, {key: now} if now["found"] else {}
    for past in calls.from_each_member(client, args, lambda member: Past(member, which, rev, items)):
        if past.state(key) is not Unknown.UNPROVED:
            break
    return past


def get(client: Sender, args: argparse.Namespace, key: str, reading: dict[str, Any], error: Compacted) -> Item:
    """The reply to a `get` at `args.rev`, for which the history alone has failed with `error`."""
    old = of_key(client, args, key, args.rev, reading).state(key)
    if isinstance(old, Unknown):
        raise Compacted(f"{error.message} {old.value} `{command_line(args, 'history', [key])}` lists its versions.")
    fields = old or {"value": None, "rev": 0, "created": 0, "version": 0}
    shown: Item = {name: fields[name] for name in ("value", "rev", "created", "version", "ttl") if name in fields}
    return {"ok": True, "found": old is not None, "key": key, **shown}

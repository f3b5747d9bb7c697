"""Warns if a command has replaced a boolean or a number with text. Programs read the text "False" as true.

A reply does not say what a write has replaced, so each check costs a request. To keep imports and shell scripts fast,
the checks of a process share a time budget. Short text gets a larger share, because it is most likely a mistyped flag.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any, Final

from ddb.client.bare import Sender
from ddb.client.values import from_wire
from ddb.errors import DdbError
from ddb.tools.cli.console import complain, reads_as_json
from ddb.util.prefix import common_prefix

TIMEOUT_S: Final = 2.0  # how long a write that has succeeded may wait to learn what it replaced
FREE_S: Final = 0.05  # checks may take this long, plus a share of the time that the process has run
SHARES: Final = ((0.01, 10_000), (0.03, 8))  # each share, and the longest text that may use it
KINDS: Final = {bool: "a boolean", int: "a number", float: "a number"}
OTHER_KINDS: Final = {type(None): "null", list: "a list", dict: "an object", bytes: "bytes"}
OPTIONS: Final = {"a boolean": "-t json and true or false", "a number": "-t json and a number", "bytes": "-t bytes"}


class TypeWarning:
    """Checks the writes of one command, and warns at most once."""

    _began_at = time.monotonic()
    _spent_s = 0.0

    def __init__(self, client: Sender) -> None:
        self._client = client
        self._has_warned = False

    def check_put(self, put: dict[str, Any], rev: int, is_typed: bool) -> None:
        """Check a `ddb put`. Unless the user has named its type, text that looks like JSON is always suspect."""
        is_suspect = not is_typed and reads_as_json(put["value"])
        kinds = KINDS | OTHER_KINDS if is_suspect else KINDS
        for key, old in self._replaced([put["key"]] if is_suspect else self._affordable([put]), rev):
            if kind := kinds.get(type(from_wire(old["value"]))):
                self._warn(key, kind, f"repeat the put with {OPTIONS.get(kind, '-t json')}")

    def check(self, operations: Iterable[dict[str, Any]], rev: int) -> None:
        """Check the `operations` that made the revision `rev`."""
        for key, old in self._replaced(self._affordable(operations), rev):
            if kind := KINDS.get(type(old["value"])):
                self._warn(key, kind, f"see `ddb undo {rev} --dry-run`. Other keys may be affected too")

    def _affordable(self, operations: Iterable[dict[str, Any]]) -> list[str]:
        """The keys to which `operations` write text that the budget has room for."""
        run_s = time.monotonic() - self._began_at
        longest = max([length for share, length in SHARES if self._spent_s < FREE_S + share * run_s], default=0)
        if self._has_warned or not longest:
            return []
        puts = (one for one in operations if type(one.get("value")) is str)
        return [put["key"] for put in puts if len(put["value"]) <= longest]

    def _replaced(self, keys: list[str], rev: int) -> list[tuple[str, Any]]:
        """The keys that hold text after the revision `rev`, each with what it was before. `keys` limits the search."""
        if not keys:
            return []
        which = {"key": keys[0]} if len(keys) == 1 else {"prefix": common_prefix(keys)}
        request = {"op": "history", **which, "from": rev, "to": rev, "previous": True, "versions": True}
        asked_at = time.monotonic()
        try:
            changes = self._client.call(request, timeout_s=TIMEOUT_S)["changes"]
        except DdbError:
            return []  # the write has succeeded, even if the old values can't be read
        finally:
            TypeWarning._spent_s += time.monotonic() - asked_at
        before = {change["key"]: change.get("previous") for change in reversed(changes)}
        after = {change["key"]: change.get("value") for change in changes}
        return [(key, before[key]) for key, value in after.items() if before[key] and type(value) is str]

    def _warn(self, key: str, kind: str, advice: str) -> None:
        if not self._has_warned:
            complain(f"{key!r} held {kind}, and now holds text. If that was unintended, {advice}.")
        self._has_warned = True

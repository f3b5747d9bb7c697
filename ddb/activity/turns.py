"""Since when each lock, election and semaphore is held (client/recipe_keys.py describes their keys).

A contender puts its key when it begins to wait, and writes nothing when its turn comes. So the age of its key would
include the wait. This follows the lines of contenders, and notes the time at which a waiter becomes a holder.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from ddb.errors import CorruptStore
from ddb.protocol.recipe_lines import CONTENDER, given_limit, holders_among
from ddb.state.kv import Change
from ddb.state.queue_numbers import counter_value
from ddb.state.table import CREATED, ReadableTable


class Turns:
    """The lines among the `leased` keys of `table`. `began_ms` has the holders that had to wait, by their keys."""

    def __init__(self, table: ReadableTable, leased: Iterable[str], began_ms: Mapping[str, int]) -> None:
        self._table = table
        self._lines: dict[str, dict[str, int]] = {}  # for each prefix: the keys with their tokens, oldest first
        found = {key: match[1] for key in leased if (match := CONTENDER.fullmatch(key))}
        self._waiting = set(found)
        self.began_ms = {key: at_ms for key, at_ms in began_ms.items() if key in found}
        with suppress(CorruptStore):  # the next read or verification of the table reports the damage
            for token, key in sorted((row[CREATED], key) for key in found if (row := table.row(key))):
                self._lines.setdefault(found[key], {})[key] = token
            for prefix in self._lines:
                self._waiting.difference_update(self._holders(prefix))

    def take(self, changes: list[Change], at_ms: int) -> None:
        """Follow the `changes` of one batch. Raises CorruptStore."""
        prefixes = set()
        joined = set()
        for rev, key, row, old, *_ in changes:
            if (row and old) or not (match := CONTENDER.fullmatch(key)):
                continue
            prefixes.add(match[1])
            line = self._lines.setdefault(match[1], {})
            if row:
                line[key] = rev
                joined.add(key)
                self._waiting.add(key)
            else:
                line.pop(key, None)
                self._waiting.discard(key)
                self.began_ms.pop(key, None)
        for prefix in prefixes:
            if not self._lines[prefix]:
                del self._lines[prefix]
                continue
            for key in self._waiting.intersection(self._holders(prefix)):
                self._waiting.remove(key)
                if key not in joined:
                    self.began_ms[key] = at_ms

    def token(self, prefix: str) -> int | None:
        """The token of the first holder of the recipe at `prefix`."""
        return next(iter(self._lines.get(prefix, {}).values()), None)

    def _holders(self, prefix: str) -> Iterable[str]:
        line = self._lines[prefix]
        if len(line) == 1:
            return line
        return holders_among(line, given_limit(next(iter(line)), lambda key: counter_value(self._table.row(key))))

"""Finds the keys that an item may have. A command names an item by its number, but its keys begin with its priority.

Claims are few and in memory anyway, so each has an entry here. Other keys may be millions, so this only remembers which
priorities a folder has had.

Invariant: this is only a cache. Members may name different keys that don't exist, but they all name those that do, in
the same order: the default priority first, and then from the lowest.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from ddb.protocol.queue_keys import CLAIM, PRIORITY, PRIORITY_MAX, ItemKey, folder_end, parse, place_of
from ddb.state.table import ReadableTable

FOLDERS_MAX: Final = 1000  # with more folders in use, the one that was read first is forgotten


class Priorities:
    """The priorities in `table`, whose `leased` keys are given. Call `note` for each change to an item or a claim."""

    def __init__(self, table: ReadableTable, leased: Iterable[str]) -> None:
        self._table = table
        self._claims: dict[tuple[str, int], set[ItemKey]] = {}  # only copies of items share a number
        self._of_folder: dict[str, set[int]] = {}
        for item in filter(None, map(parse, leased)):
            self.note(item, exists=True)

    def note(self, item: ItemKey, exists: bool) -> None:
        """Note that the key `item` was put or deleted."""
        if item.folder == CLAIM:
            name = item.prefix, item.number
            if exists:
                self._claims.setdefault(name, set()).add(item)
            elif others := self._claims.pop(name, set()) - {item}:
                self._claims[name] = others
        elif exists and (known := self._of_folder.get(item.prefix + item.folder)) is not None:
            known.add(item.priority)

    def claims(self, prefix: str, number: int) -> list[ItemKey]:
        """The claims on the item `number`. Those without a lease may be missing."""
        return sorted(self._claims.get((prefix, number), ()), key=lambda claim: (claim.priority != PRIORITY, claim))

    def candidates(self, prefix: str, folders: tuple[str, ...], number: int) -> Iterator[ItemKey]:
        """The keys that the item `number` may have in `folders`. Raises CorruptStore."""
        for folder in folders:
            yield ItemKey(prefix, folder, place_of(PRIORITY, number))
        used = [(priority, n) for n, folder in enumerate(folders) for priority in self._in(prefix + folder)]
        for priority, n in sorted(used):
            if priority != PRIORITY:
                yield ItemKey(prefix, folders[n], place_of(priority, number))

    def _in(self, folder: str) -> set[int]:
        if folder not in self._of_folder:
            if len(self._of_folder) == FOLDERS_MAX:
                del self._of_folder[next(iter(self._of_folder))]
            self._of_folder[folder] = set(self._read(folder))
        return self._of_folder[folder]

    def _read(self, folder: str) -> Iterator[int]:
        """The priorities in `folder`. This reads only the first key of each."""
        end = folder_end(folder)
        key = ""
        for priority in range(PRIORITY_MAX + 1):
            start = f"{folder}{priority:02x}"
            if key < start:
                key, _ = next(self._table.rows(start, end), (end, None))
            if key.startswith(start):
                yield priority

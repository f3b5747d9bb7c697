"""Gaps: ranges in which a scan has found only deleted keys, so that later scans can jump over them.

A deleted key stays in the file and in a memtable until a checkpoint ends. A queue deletes its items from the front, and
scans from there for the next one. Without gaps, each of those scans would pass all items that are done.

Invariant: no key exists inside a gap. Only a new key can break that, and forgetting a gap is always safe.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable


class Gaps:
    """Ranges without keys. Each includes its start but not its end, and no two of them touch."""

    def __init__(self) -> None:
        self.bounds: list[str] = []  # start, end, start, end, ... in order, so an odd position is inside a gap

    def add(self, start: str, end: str) -> None:
        """Record that the range has no key. It is joined with the gaps that it touches."""
        first = bisect_left(self.bounds, start)
        last = bisect_right(self.bounds, end)
        self.bounds[first:last] = [bound for bound, position in ((start, first), (end, last)) if position % 2 == 0]

    def split(self, key: str, is_worth_keeping: Callable[[str, str], bool]) -> None:
        """Make room for the new `key`. If it is in a gap, each side of it stays a gap if it `is_worth_keeping`."""
        position = bisect_right(self.bounds, key)
        if position % 2:
            sides = (self.bounds[position - 1], key), (key + "\0", self.bounds[position])
            self.bounds[position - 1 : position + 1] = [
                bound for side in sides if is_worth_keeping(*side) for bound in side
            ]

    def prune(self, is_worth_keeping: Callable[[str, str], bool]) -> None:
        """Forget the gaps that save no work any more, because a checkpoint has removed their deleted keys."""
        gaps = zip(self.bounds[::2], self.bounds[1::2], strict=True)
        self.bounds = [bound for gap in gaps if is_worth_keeping(*gap) for bound in gap]

    def trim(self, start: str, end: str | None) -> tuple[str, str | None]:
        """The range without the gaps at its two ends. If nothing is left, its end is not above its start."""
        if (first := bisect_right(self.bounds, start)) % 2:
            start = self.bounds[first]
        if end is not None and (last := bisect_left(self.bounds, end)) % 2:
            end = self.bounds[last - 1]
        return start, end

    def cut(self, start: str, end: str | None, reverse: bool) -> str | None:
        """The key at which a scan of a trimmed range meets its first gap, or None if it meets none."""
        first = bisect_right(self.bounds, start)
        last = len(self.bounds) if end is None else bisect_left(self.bounds, end)
        if first >= last:
            return None
        return self.bounds[last - 1 if reverse else first]

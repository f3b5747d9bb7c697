"""Gaps: where versions were dropped early, so that a reader can tell "nothing changed" from "nothing was kept".

A gap is a prefix and a revision. The keys with that prefix may lack versions up to that revision. A gap may cover more
than was dropped, but never less. Each key counts as ending in END_OF_KEY, so a prefix can also stand for a single key.
A key that only exceeded its number of versions needs no gap, because the node can count them.

The table `gaps` has one row, in the format of sqlite_times.py. A checkpoint that adds no versions leaves the row as it
is, and so do older releases. So if the row is missing or behind the file, all keys have a gap.

A *loss* is a folder that got a gap for lack of space, and the time when it did. Losses are only for `ddb doctor`, and
have a table of the same kind.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_right
from collections.abc import Sequence
from itertools import chain, groupby
from typing import Final

from ddb.protocol.commands import END_OF_KEY
from ddb.storage import sqlite_times
from ddb.util.prefix import common_prefix, folder_of

GAPS_MAX: Final = 500
LOSSES_MAX: Final = 10
PREFIX_CHARACTERS_MAX: Final = 200

VersionGaps = dict[str, int]


def covering(keys: Sequence[str]) -> str:
    """The narrowest gap that has all `keys`."""
    return common_prefix([min(keys) + END_OF_KEY, max(keys) + END_OF_KEY])


def of_range(start: str, end: str | None) -> str:
    """The gap for a range that is one key or one prefix."""
    return end if end == start + END_OF_KEY else start


def add(gaps: VersionGaps, prefix: str, rev: int) -> None:
    """Note that the keys with `prefix` have lost versions up to the revision `rev`."""
    prefix = prefix[:PREFIX_CHARACTERS_MAX]
    gaps[prefix] = max(rev, gaps.get(prefix, 0))


def merged(*several: VersionGaps, most: int = GAPS_MAX) -> VersionGaps:
    """Combine `several` into at `most` so many gaps, by merging the prefixes that have the longest start in common."""
    pairs = sorted(pair for gaps in several for pair in gaps.items())
    lengths = range(1, PREFIX_CHARACTERS_MAX + 1)
    length = bisect_right(lengths, most, key=lambda length: len({prefix[:length] for prefix, _ in pairs}))
    result: VersionGaps = {}
    for _, group in groupby(pairs, lambda pair: pair[0][:length]):
        prefixes, revs = zip(*group, strict=True)
        add(result, common_prefix(prefixes), max(revs))
    return result


def losses(*several: VersionGaps, after_ms: int = -1) -> VersionGaps:
    """Combine gaps that have a time instead of a revision into a few losses, without those up to `after_ms`."""
    folders: VersionGaps = {}
    for prefix, at_ms in chain.from_iterable(gaps.items() for gaps in several):
        if at_ms > after_ms:
            add(folders, folder_of(prefix) or prefix.removesuffix(END_OF_KEY), at_ms)
    return merged(folders, most=LOSSES_MAX)


def read(connection: sqlite3.Connection, applied: int) -> VersionGaps:
    """The gaps of a file whose last checkpoint has the revision `applied`."""
    rev, gaps = sqlite_times.read(connection, "gaps")
    if rev < applied:
        return {"": applied}
    return {prefix: upto for prefix, upto in gaps.items() if gaps.get(prefix + END_OF_KEY) != upto}


def write(connection: sqlite3.Connection, applied: int, gaps: VersionGaps) -> None:
    """Replace the gaps, inside the open transaction of the checkpoint with the revision `applied`."""
    # 5.9.0 knows no END_OF_KEY, and must not overlook a gap after a rollback. So a single key is also stored as a
    # prefix, with the same revision, and `read` drops that twin. If the prefix has a gap of its own, only it stays.
    stored = {gap: upto for gap, upto in gaps.items() if not (gap.endswith(END_OF_KEY) and gap[:-1] in gaps)}
    for gap, upto in gaps.items():
        add(stored, gap.removesuffix(END_OF_KEY), upto)
    sqlite_times.write(connection, applied, stored, "gaps")

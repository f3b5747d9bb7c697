"""Gaps: where versions were dropped early, so that a reader can tell "nothing changed" from "nothing was kept".

A gap is a prefix and a revision. The keys with that prefix may lack versions up to that revision. A gap may cover more
than was dropped, but never less. A key that only exceeded its number of versions needs no gap, because a reader can
count them.

The table `gaps` has one row, in the format of sqlite_times.py. A checkpoint that adds no versions leaves the row as it
is, and so do older releases. So if the row is missing or behind the file, all keys have a gap.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_right
from collections.abc import Sequence
from itertools import groupby
from typing import Final

from ddb.storage import sqlite_times
from ddb.util.prefix import common_prefix

GAPS_MAX: Final = 500
PREFIX_CHARACTERS_MAX: Final = 200

VersionGaps = dict[str, int]


def add(gaps: VersionGaps, keys: Sequence[str], rev: int) -> None:
    """Note that `keys` have lost versions up to the revision `rev`."""
    prefix = common_prefix(keys)[:PREFIX_CHARACTERS_MAX]
    gaps[prefix] = max(rev, gaps.get(prefix, 0))


def merged(*several: VersionGaps) -> VersionGaps:
    """Combine `several` into at most GAPS_MAX gaps, by merging the prefixes that have the longest start in common."""
    pairs = sorted(pair for gaps in several for pair in gaps.items())
    lengths = range(1, PREFIX_CHARACTERS_MAX + 1)
    length = bisect_right(lengths, GAPS_MAX, key=lambda length: len({prefix[:length] for prefix, _ in pairs}))
    result: VersionGaps = {}
    for _, group in groupby(pairs, lambda pair: pair[0][:length]):
        prefixes, revs = zip(*group, strict=True)
        add(result, prefixes, max(revs))
    return result


def read(connection: sqlite3.Connection, applied: int) -> VersionGaps:
    """The gaps of a file whose last checkpoint has the revision `applied`."""
    rev, gaps = sqlite_times.read(connection, "gaps")
    return gaps if rev >= applied else {"": applied}


def write(connection: sqlite3.Connection, applied: int, gaps: VersionGaps) -> None:
    """Replace the gaps, inside the open transaction of the checkpoint with the revision `applied`."""
    sqlite_times.write(connection, applied, gaps, "gaps")

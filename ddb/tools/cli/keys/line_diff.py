"""The unified diff of two lists of lines, in time that is nearly linear in their length.

difflib's own search takes quadratic time or worse if many lines have changed, so it only groups the hunks here.

Invariants:
- The diff is always correct: applying it to the old lines gives the new ones.
- It is minimal if at most WINDOW lines lie between the first and the last change. Longer lists are cut where they
  clearly agree and compared window by window, so their diff may remove a line and add it again.
"""

from __future__ import annotations

import difflib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise, takewhile
from operator import eq
from typing import Any, Final

WINDOW: Final = 8192  # comparing two windows takes WINDOW² bits of memory
RUN: Final = 32  # this many equal lines in a row are hardly a coincidence


def hunks(old: list[str], new: list[str]) -> Iterator[str]:
    """Yield the lines of the unified diff, without the two that would name the files."""
    for group in _Matcher(None, old, new, autojunk=False).get_grouped_opcodes():
        yield f"@@ -{_span(group[0][1], group[-1][2])} +{_span(group[0][3], group[-1][4])} @@"
        for tag, i, i_end, j, j_end in group:
            yield from ((" " if tag == "equal" else "-") + line for line in old[i:i_end])
            if tag != "equal":
                yield from ("+" + line for line in new[j:j_end])


def _span(start: int, end: int) -> str:
    return str(end) if end - start == 1 else f"{start + (end > start)},{end - start}"


class _Matcher(difflib.SequenceMatcher[str]):
    a: list[str]
    b: list[str]

    def get_matching_blocks(self) -> list[difflib.Match]:
        a, b = self.a, self.b
        head = sum(takewhile(bool, map(eq, a, b)))
        tail = sum(takewhile(bool, map(eq, reversed(a[head:]), reversed(b[head:]))))
        a_end, b_end = len(a) - tail, len(b) - tail
        shared = set(a[head:a_end]) & set(b[head:b_end])  # no other line can match, and most changed lines are new
        in_a = [at for at in range(head, a_end) if a[at] in shared]
        in_b = [at for at in range(head, b_end) if b[at] in shared]
        old, new = [a[at] for at in in_a], [b[at] for at in in_b]
        blocks = [[0, 0, head]]
        for (i, j), (i_end, j_end) in pairwise([(0, 0), *_cuts(old, new), (len(old), len(new))]):
            for x, y in _common(old[i:i_end], new[j:j_end]):
                last = blocks[-1]
                if in_a[i + x] - last[0] == in_b[j + y] - last[1] == last[2]:
                    last[2] += 1
                else:
                    blocks.append([in_a[i + x], in_b[j + y], 1])
        return [*map(difflib.Match._make, blocks), difflib.Match(a_end, b_end, tail)]


def _cuts(old: list[str], new: list[str]) -> list[tuple[int, int]]:
    """Places at which long lists agree: the longest chain of runs that occur once on each side (patience diff)."""
    if max(len(old), len(new)) <= WINDOW:
        return []
    in_old = _unique_runs(old)
    chains: list[Any] = []  # for each length, the chain that ends earliest in `old`, as (i, j, the chain before)
    for run, j in _unique_runs(new).items():
        if (i := in_old.get(run)) is not None:
            length = bisect_left(chains, (i,))
            chains[length : length + 1] = [(i, j, chains[length - 1] if length else None)]
    cuts = []
    chain = chains[-1] if chains else None
    while chain:
        i, j, chain = chain
        cuts.append((i, j))
    return cuts[::-RUN]


def _unique_runs(lines: list[str]) -> dict[int, int]:
    """By its hash, the start of each run of RUN lines that occurs only once."""
    starts: dict[int, int] = {}
    for at in range(len(lines) - RUN + 1):
        run = hash(tuple(lines[at : at + RUN]))
        starts[run] = -1 if run in starts else at
    return {run: at for run, at in starts.items() if at >= 0}


def _common(old: list[str], new: list[str]) -> Iterator[tuple[int, int]]:
    """Yield the indexes of the lines that stay, in pairs."""
    rows: list[int] = []
    i = j = i_end = j_end = i_stop = j_stop = 0
    while i < len(old) and j < len(new):
        if old[i] == new[j]:
            yield i, j
            i, j = i + 1, j + 1
        elif i >= i_stop or j >= j_stop:
            i_end, j_end = min(i + WINDOW, len(old)), min(j + WINDOW, len(new))
            rows = _table(old[i:i_end], new[j:j_end])
            # The second half of a window is unreliable, because its lines may match those of the next one.
            i_stop = i_end if i_end == len(old) else i + WINDOW // 2
            j_stop = j_end if j_end == len(new) else j + WINDOW // 2
        elif rows[i_end - i - 1] >> (j_end - j - 1) & 1:
            j += 1
        else:
            i += 1


def _table(old: list[str], new: list[str]) -> list[int]:
    """The table for the longest common subsequence, with each row in one integer (Crochemore et al. 2001).

    Rows and bits count from the end. Bit j of row i is set if new[~j] can be skipped when old[~i] is next.
    """
    places: dict[str, int] = defaultdict(int)
    for bit, line in enumerate(reversed(new)):
        places[line] |= 1 << bit
    row = ones = (1 << len(new)) - 1
    rows = []
    for line in reversed(old):
        matches = row & places[line]
        row = ((row + matches) | (row ^ matches)) & ones
        rows.append(row)
    return rows

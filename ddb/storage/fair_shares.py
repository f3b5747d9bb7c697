"""Dividing limited space among the versions of keys, so that a flood under `user/` does not displace `config/`.

The keys form a tree. Each node of the tree divides its share of the space equally among its branches. A branch that
needs less leaves the rest to its siblings (max-min fairness).

For each part of a key between slashes, the tree branches first by the part's length, and then letter by letter. If the
tree branched by letters alone, random ids would claim a share for each first letter, and leave little for `config/`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Final

SHARES: Final = 128  # a share of at most 1/SHARES of the whole space is not divided further


def fitting(
    keys: Sequence[str],
    sizes: Sequence[int],
    bytes_max: int,
    *,
    drops_crowds: bool,
    on_dropped: Callable[[list[int]], None] = lambda positions: None,
) -> list[int]:
    """Choose the versions that fit into `bytes_max`, and return their positions in `keys` and `sizes`, oldest first.

    A branch that exceeds its share keeps only the newest versions that fit. With `drops_crowds`, such a branch keeps no
    versions at all, unless the branch is a single key. `on_dropped` gets the positions that each branch loses.
    """
    if sum(sizes) <= bytes_max:
        return list(range(len(keys)))
    paths = ["".join([chr(len(part)) + part for part in key.split("/")]) for key in keys]
    positions = sorted(range(len(keys)), key=paths.__getitem__)
    paths = list(map(paths.__getitem__, positions))
    totals = [0, *accumulate(map(sizes.__getitem__, positions))]
    chosen: list[int] = []
    unused = 0  # these bytes pass to the next branch, because a large version may not fit into any single share
    for first, end, share in _shares(paths, totals, bytes_max):
        if totals[end] - totals[first] <= share:
            chosen += positions[first:end]
            continue
        left = sorted(positions[first:end])
        if paths[first] == paths[end - 1] or not drops_crowds:
            unused += share
            while left and sizes[left[-1]] <= unused:
                unused -= sizes[left[-1]]
                chosen.append(left.pop())
        if left:
            on_dropped(left)
    return sorted(chosen)


def _shares(paths: Sequence[str], totals: Sequence[int], bytes_max: int) -> Iterator[tuple[int, int, int]]:
    """Yield ranges `(first, end, share)` that cover the sorted `paths`. `totals[i]` is the total size of the
    versions before position `i`."""
    nodes = [(0, len(paths), bytes_max, 0)]  # a stack, because keys may be longer than the recursion limit
    while nodes:
        first, end, share, length = nodes.pop()
        if totals[end] - totals[first] <= share or share * SHARES <= bytes_max or paths[first] == paths[end - 1]:
            yield first, end, share
            continue
        while paths[first][length : length + 1] == paths[end - 1][length : length + 1]:
            length += 1
        branch_of = itemgetter(slice(length + 1))
        branches = []
        while first < end:
            following = bisect_right(paths, branch_of(paths[first]), first, end, key=branch_of)
            branches.append((totals[following] - totals[first], first, following))
            first = following
        for served, (size, first, end) in enumerate(sorted(branches)):
            part = min(size, share // (len(branches) - served))
            share -= part
            nodes.append((first, end, part, length))

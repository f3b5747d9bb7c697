"""Dividing limited space among the versions of keys, so that a flood under `user/` does not displace `config/`.

The keys form a tree of prefixes. Each prefix divides its share equally among its branches, and a branch that needs less
leaves the rest to the others (max-min fairness). So the rule needs no idea of what a folder or a generated name is.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Any, Final

SHARES: Final = 128  # a share that is smaller than this fraction of the whole is not divided further


def fitting(
    keys: Sequence[str], sizes: Sequence[int], order: Callable[[int], Any], bytes_max: int, *, drops_crowds: bool
) -> list[int]:
    """Choose the versions that fit into `bytes_max`, and return their positions. They are sorted by `keys`, and
    `order(position)` is higher for a newer one.

    A branch that exceeds its share keeps its newest versions. With `drops_crowds`, one with several keys keeps none.
    """
    totals = [0, *accumulate(sizes)]
    chosen: list[int] = []
    left = 0  # carried from branch to branch, because a large version may not fit into any single share
    for first, end, share in _shares(keys, totals, bytes_max):
        if totals[end] - totals[first] <= share:
            chosen += range(first, end)
        elif keys[first] == keys[end - 1] or not drops_crowds:
            left += share
            for position in sorted(range(first, end), key=order, reverse=True):
                if sizes[position] > left:
                    break
                left -= sizes[position]
                chosen.append(position)
    return sorted(chosen)


def _shares(keys: Sequence[str], totals: Sequence[int], bytes_max: int) -> Iterator[tuple[int, int, int]]:
    """Yield ranges `(first, end, share)` that cover `keys`. `totals[i]` is the size of all versions before `i`."""
    prefixes = [(0, len(keys), bytes_max, 0)]  # a stack, because keys may be longer than the recursion limit
    while prefixes:
        first, end, share, length = prefixes.pop()
        if totals[end] - totals[first] <= share or share * SHARES <= bytes_max or keys[first] == keys[end - 1]:
            yield first, end, share
            continue
        while keys[first][length : length + 1] == keys[end - 1][length : length + 1]:
            length += 1
        branch_of = itemgetter(slice(length + 1))
        branches = []
        while first < end:
            following = bisect_right(keys, branch_of(keys[first]), first, end, key=branch_of)
            branches.append((totals[following] - totals[first], first, following))
            first = following
        for served, (size, first, end) in enumerate(sorted(branches)):
            part = min(size, share // (len(branches) - served))
            share -= part
            prefixes.append((first, end, part, length))
